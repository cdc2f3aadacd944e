//! Kills a pod whose processes may be stuck in frozen I/O, so that none of them sees that I/O complete.
//!
//! A process with SIGKILL pending never returns to user space, so nothing waits for the containers to end. Unlike the
//! runtime's other cleanup, this ignores no error: its caller thaws the I/O next.
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::ProcError;
use procfs::process::Process;
use serde::de::DeserializeOwned;

use super::cgroup::Cgroup;
use super::wire::{SANDBOX_FILE, SHIM_FILE, Shim, read_json};
use super::{DEPTH_MAX, END_POLL_MS, SHIM_END_MS_MAX, sandboxes};
use crate::{SandboxSpec, proc};

/// Returns once SIGKILL is pending for every process of the sandbox in `dir`, and none can start in it. Blocks.
///
/// # Errors
/// That cannot be verified, so some of them may still run.
pub fn kill_for_certain(dir: &Path) -> io::Result<()> {
    let Some(spec) = read_unless_torn::<SandboxSpec>(&dir.join(SANDBOX_FILE))? else { return Ok(()) };
    let shim = read_unless_torn::<Shim>(&dir.join(SHIM_FILE))?;

    // The helpers that start containers and commands are outside the cgroup, and die with the shim. So do the mounts
    // that it has staged, which would keep a device open.
    let ended = shim.filter(|shim| shim.boot_id == proc::boot_id()).map_or(Ok(()), |shim| end_shim(&shim));
    Cgroup::at(&spec.cgroup).kill_for_certain().and(ended)
}

/// Like [`kill_for_certain`], for every sandbox below a node's pods directory.
///
/// # Errors
/// As there. All sandboxes have been tried.
pub fn kill_all_for_certain(pods: &Path) -> io::Result<()> {
    let mut dirs = Vec::new();
    sandboxes(pods, DEPTH_MAX, &mut dirs);

    let results: Vec<_> = dirs.iter().map(|dir| kill_for_certain(dir)).collect();
    results.into_iter().collect()
}

/// These files are replaced atomically, so only a power failure tears one. No process has survived that.
fn read_unless_torn<T: DeserializeOwned>(file: &Path) -> io::Result<Option<T>> {
    match read_json(file) {
        Err(error) if error.get_ref().is_some_and(|why| why.is::<serde_json::Error>()) => Ok(None),
        read => read,
    }
}

/// Waits until the shim is a zombie at least. Only then has the kernel signaled its children.
fn end_shim(shim: &Shim) -> io::Result<()> {
    let give_up = Instant::now() + Duration::from_millis(SHIM_END_MS_MAX);
    loop {
        match Process::new(shim.pid).and_then(|process| process.stat()) {
            Err(ProcError::NotFound(_)) => return Ok(()),
            Ok(stat) if stat.starttime != shim.start_ticks || matches!(stat.state, 'Z' | 'X') => return Ok(()),
            Ok(_) => match kill(Pid::from_raw(shim.pid), Signal::SIGKILL) {
                Ok(()) | Err(Errno::ESRCH) => {}
                Err(errno) => return Err(errno.into()),
            },
            // The process may have ended while its file was being read.
            Err(error) => tracing::debug!(%error, pid = shim.pid, "cannot read the state of a shim"),
        }

        if Instant::now() > give_up {
            let why = format!("the pod's shim (process {}) has not exited after SIGKILL", shim.pid);
            return Err(io::Error::new(io::ErrorKind::TimedOut, why));
        }
        std::thread::sleep(Duration::from_millis(END_POLL_MS));
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};

    use phalanx_test_support::skip;
    use serde_json::json;

    use super::super::wire::write_json;
    use super::*;

    #[test]
    fn the_shim_and_all_containers_are_killed_even_if_one_cannot_end() {
        let dir = tempfile::tempdir().unwrap();
        let cgroup = format!("phalanx-test-certain-{}", std::process::id());
        let pod = Cgroup::at(Path::new(&cgroup));
        let container = pod.child("db-0");
        if container.create().is_err() {
            return skip("cgroups");
        }
        // They also end with their input, if the test fails.
        let [mut shim, mut main] = [(); 2].map(|()| Command::new("cat").stdin(Stdio::piped()).spawn().unwrap());
        let _inputs = [shim.stdin.take(), main.stdin.take()];
        container.enter(main.id()).unwrap();

        let pid = shim.id().cast_signed();
        let noted =
            json!({"pid": pid, "start_ticks": proc::stat(pid).unwrap().start_ticks, "boot_id": proc::boot_id()});
        write_json(&dir.path().join(SHIM_FILE), &noted).unwrap();
        let spec = SandboxSpec { cgroup: cgroup.into(), ..SandboxSpec::default() };
        write_json(&dir.path().join(SANDBOX_FILE), &spec).unwrap();

        // The freezer of cgroup v1 holds a killed process, as frozen I/O does.
        let freezer = container.freezer().filter(|(_, is_v2)| !is_v2).map(|(dir, _)| dir);
        if let Some(freezer) = &freezer {
            std::fs::create_dir_all(freezer).unwrap();
            std::fs::write(freezer.join("cgroup.procs"), main.id().to_string()).unwrap();
            std::fs::write(freezer.join("freezer.state"), "FROZEN").unwrap();
        }
        let killed = kill_for_certain(dir.path());
        if let Some(freezer) = &freezer {
            std::fs::write(freezer.join("freezer.state"), "THAWED").unwrap();
        }

        killed.unwrap();
        assert_eq!([shim.wait(), main.wait()].map(|exit| exit.unwrap().signal()), [Some(Signal::SIGKILL as i32); 2]);
        pod.destroy(Duration::from_secs(60)).unwrap();
    }

    #[test]
    fn a_sandbox_that_cannot_be_read_is_an_error_unless_it_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(SANDBOX_FILE);
        kill_for_certain(dir.path()).expect("there is no sandbox");

        std::fs::write(&file, "").unwrap();
        kill_for_certain(dir.path()).expect("the machine has lost power");

        std::fs::remove_file(&file).unwrap();
        std::fs::create_dir(&file).unwrap();
        assert!(kill_for_certain(dir.path()).is_err());
    }
}
