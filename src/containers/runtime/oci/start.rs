//! The last step in starting any process in a container: applies Landlock and the seccomp filter, then executes the
//! program.
//!
//! Runs inside the container, with the container's user and capabilities. Between the filter and exec, it makes only
//! system calls that any program needs. libcontainer calls it for main processes (as its [`Executor`]), and `exec`
//! calls it for all others.
use std::collections::{BTreeMap, HashMap};
use std::ffi::CString;
use std::io::{self, PipeWriter, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use libcontainer::workload::{Executor, ExecutorError, ExecutorSetEnvsError, ExecutorValidationError};
use nix::errno::Errno;
use nix::sys::signal::Signal;
use nix::unistd::execve;
use oci_spec::runtime::{Process, Spec};

use super::error::{Context, OciError};
use super::seccomp::{Filter, install::install};
use super::{interpreter, landlock, user};
use crate::{env_text, signal};
use phalanx_api::cause::Cause;
use phalanx_sys::landlock::Landlock;

/// Starts the main process of a container.
#[derive(Clone)]
pub struct Main {
    pub filter: Option<Arc<Filter>>,
    pub landlock: Option<Landlock>,
    /// See [`user::has_home`].
    pub has_home: bool,
    /// Receives the error if exec fails. The kernel closes it when exec succeeds.
    pub failure: Arc<PipeWriter>,
}

impl Executor for Main {
    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        // A container must not outlive its parent, the pod's shim. (The kernel clears this setting for setuid programs
        // and those with file capabilities. They are found through their cgroup.)
        let bound = nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).map_err(OciError::from);
        let Err(error) = bound.and_then(|()| {
            let mut process = spec.process().clone().ok_or("no command specified")?;
            if !self.has_home {
                user::set_home(&mut process);
            }
            take_over(&process, self.filter.as_deref(), self.landlock.as_ref())
        });
        let why = error.marked_message();
        let _ = (&*self.failure).write_all(why.as_bytes());
        Err(ExecutorError::Other(why))
    }

    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        let found = spec.process().as_ref().ok_or_else(|| OciError::from("no command specified")).and_then(program);
        found.map(|_| ()).map_err(|why| ExecutorValidationError::ArgValidationError(why.marked_message()))
    }

    /// The program gets its environment from [`take_over`].
    fn setup_envs(&self, _: HashMap<String, String>) -> Result<(), ExecutorSetEnvsError> {
        Ok(())
    }
}

/// Executes the program of `process`. Returns only on failure.
pub fn take_over(
    process: &Process,
    filter: Option<&Filter>,
    rules: Option<&Landlock>,
) -> Result<std::convert::Infallible, OciError> {
    let path = program(process)?;
    let words = process.args().as_deref().unwrap_or_default();
    let env = process.env().as_deref().unwrap_or_default().iter().filter_map(|entry| entry.split_once('='));
    // The last value of a variable wins.
    let env: BTreeMap<&str, &str> = env.collect();
    let text = |bytes: Vec<u8>| CString::new(bytes).context(|| "the command or its environment contains a NUL byte");
    let variable = |(name, value): (&str, &str)| [name.as_bytes(), b"=", env_text::os(value).as_bytes()].concat();
    let env = env.into_iter().map(variable).map(text).collect::<Result<Vec<_>, _>>()?;
    let args = words.iter().map(|word| text(word.clone().into_bytes())).collect::<Result<Vec<_>, _>>()?;
    // A script sees this path as `$0`, so a relative one stays as it was given.
    let given = Path::new(&words[0]);
    let file = text(if words[0].contains('/') { given } else { &path }.as_os_str().as_bytes().to_vec())?;
    signal::hear_broken_pipes();
    // Landlock comes first, because the filter may deny its system calls.
    if let Some(rules) = rules {
        landlock::confine(rules)?;
    }
    if let Some(filter) = filter {
        for program in &filter.programs {
            install(program, filter.flags).context(|| "cannot install the seccomp filter")?;
        }
    }
    // Exec drops the extra capability that confinement needed: the program gets only what its own sets allow.
    // `Command::exec` would pass a file of unknown format to a shell.
    let Err(errno) = execve(&file, &args, &env);
    let error = io::Error::from(errno);
    let denied = rules.is_some() && error.kind() == io::ErrorKind::PermissionDenied;
    let (hint, cause) = match interpreter::explain(&path, errno) {
        Some((cause, fault)) => (format!(" ({fault})"), Some(cause)),
        None if denied => (" (do the container's Landlock rules let it be read and executed?)".to_owned(), None),
        None => (String::new(), None),
    };
    let description = match errno {
        Errno::ENOEXEC => "exec format error".to_owned(),
        Errno::ENOENT => "no such file or directory".to_owned(),
        _ => error.to_string(),
    };
    let why = format!("exec: {:?}: {description}{hint}", words[0]);
    // For a script, the interpreter may be missing.
    Err(if errno == Errno::ENOENT { OciError::NotFound(why, cause) } else { OciError::NotExecutable(why, cause) })
}

/// Finds the program of a process. Errors match runc's messages.
fn program(process: &Process) -> Result<PathBuf, OciError> {
    let name = process.args().as_deref().unwrap_or_default().first().ok_or("no command specified")?;
    let path = process.env().as_deref().unwrap_or_default().iter().find_map(|entry| entry.strip_prefix("PATH="));
    find(name, path.unwrap_or_default(), process.cwd())
}

fn find(name: &str, path: &str, cwd: &Path) -> Result<PathBuf, OciError> {
    let runs =
        |file: &Path| file.metadata().is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0);
    let missing = |why: &str| OciError::NotFound(format!("exec: {name:?}: {why}"), Some(Cause::InvalidCommand));
    let denied = |why: &str| OciError::NotExecutable(format!("exec: {name:?}: {why}"), Some(Cause::InvalidCommand));

    if !name.contains('/') {
        let mut places = path.split(':').map(|dir| cwd.join(dir).join(name));
        return places.find(|file| runs(file)).ok_or_else(|| missing("executable file not found in $PATH"));
    }

    let file = cwd.join(name);
    match file.metadata() {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Err(denied(&format!("stat {name}: permission denied")))
        }
        Err(_) => Err(missing(&format!("stat {name}: no such file or directory"))),
        Ok(_) if !runs(&file) => Err(denied("permission denied")),
        Ok(_) => Ok(file),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_is_found_via_path_or_explicit_location() {
        let sh = find("sh", "/nowhere:/bin", Path::new("/")).unwrap();
        assert_eq!(sh, Path::new("/bin/sh"));
        assert_eq!(find("./sh", "", Path::new("/bin")).unwrap(), Path::new("/bin/./sh"));
        let fails = |name: &str, why: &str, is_there: bool| {
            let error = find(name, "/bin", Path::new("/")).unwrap_err();
            assert!(error.to_string().contains(why), "{error}");
            assert_eq!(matches!(error, OciError::NotExecutable(..)), is_there, "{name}");
            assert_eq!(error.marked_message(), format!("{error} [InvalidCommand]"));
        };
        fails("no-such-program", "executable file not found in $PATH", false);
        fails("/no/such/program", "no such file or directory", false);
        fails("/etc/passwd", "permission denied", true);
        fails("/etc", "permission denied", true);
    }
}
