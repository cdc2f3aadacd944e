//! Environment variables from files (`fileKeyRef`) that an earlier container of the pod wrote to an `emptyDir`.
//!
//! The file format is a subset of shell syntax that allows only `NAME='value'` (KEP-3721). The values are inserted into
//! the container's own `env` list, so the `env` module does not deal with files. Must never follow a symlink out of the
//! volume or block on a FIFO. Called by `container::spec` before the environment is built.
use std::io::Read;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, FileKeySelector};

use super::pod_setup::Base;
use phalanx_runtime::{Mount, Runtime, RuntimeError};

/// Larger files are rejected: they would not fit in an environment.
const BYTES_MAX: u64 = 1 << 20;

/// Returns the value of `name` in a file's text, or `None` if it is not set.
///
/// # Errors
/// The first invalid line, up to and including the one that sets `name`.
fn find(text: &str, name: &str) -> Result<Option<String>, String> {
    let blank = [' ', '\t'];
    let mut lines = text.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let line = line.trim_start_matches(blank);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let wrong = |why: &str| Err(format!("line {number}: {why}"));
        let Some((key, value)) = line.split_once('=') else { return wrong("it has no '='") };
        if key.is_empty() || key.ends_with(blank) {
            return wrong("a name must come directly before the '='");
        }
        let is_over = |rest: &str| {
            let after = rest.trim_start_matches(blank);
            after.is_empty() || after.starts_with('#') && after != rest
        };
        let mut found = String::new();
        if value.is_empty() || !value.starts_with(blank) || !is_over(value) {
            let Some(mut rest) = value.strip_prefix('\'') else { return wrong("the value must be in single quotes") };
            let after = loop {
                if let Some((end, after)) = rest.split_once('\'') {
                    found += end;
                    break after;
                }
                found += rest;
                found.push('\n');
                let Some((next, _)) = lines.next() else { return wrong("its quote is never closed") };
                rest = next;
            };
            if !is_over(after) {
                return wrong("unexpected text after the closing quote");
            }
        }
        if key == name {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Returns the container with each `fileKeyRef` replaced by its value. Optional variables that are missing are omitted.
pub(crate) async fn fill(
    mut container: Container,
    base: Option<&Base>,
    runtime: &dyn Runtime,
) -> Result<Container, RuntimeError> {
    let Some(vars) = &mut container.env else { return Ok(container) };
    let mut known = Vec::with_capacity(vars.len());
    for mut var in std::mem::take(vars) {
        let file = var.value_from.as_ref().and_then(|source| source.file_key_ref.as_ref());
        let Some(file) = file.filter(|_| var.value.as_deref().unwrap_or_default().is_empty()) else {
            known.push(var);
            continue;
        };
        let refused = |why: String| {
            RuntimeError::Config(format!(
                "cannot read the variable {:?} from {}/{}: {why}",
                var.name, file.volume_name, file.path
            ))
        };
        let value = match base {
            Some(base) => value(file, base, runtime).await?.map_err(refused)?,
            None => return Err(refused(format!("the runtime {:?} does not support volumes", runtime.name()))),
        };
        if let Some(value) = value {
            // Escape `$`, so that the value is not expanded.
            (var.value, var.value_from) = (Some(value.replace('$', "$$")), None);
            known.push(var);
        }
    }
    container.env = Some(known);
    Ok(container)
}

async fn value(
    file: &FileKeySelector,
    base: &Base,
    runtime: &dyn Runtime,
) -> Result<Result<Option<String>, String>, RuntimeError> {
    let Some(volume) = base.directory(&file.volume_name, runtime).await? else {
        return Ok(Err("the pod has no emptyDir volume with that name".to_owned()));
    };
    let (path, key, optional) = (PathBuf::from(&file.path), file.key.clone(), file.optional == Some(true));
    let read = phalanx_sys::spawn_blocking(move || match read(&volume, path)? {
        Some(text) => match find(&text, &key)? {
            None if !optional => Err(format!("it does not set {key}")),
            found => Ok(found),
        },
        None if optional => Ok(None),
        None => Err("there is no such file".to_owned()),
    });
    Ok(read.await.unwrap_or_else(|error| Err(error.to_string())))
}

/// Reads a file in a volume. Returns `None` if it does not exist.
fn read(volume: &Path, path: PathBuf) -> Result<Option<String>, String> {
    let mount = Mount { source: volume.to_owned(), sub_path: Some(path), ..Mount::default() };
    let found = match mount.find_source() {
        Ok(Some(found)) => std::fs::File::from(found),
        Ok(None) => return Ok(None),
        Err(error) => return Err(error.to_string()),
    };
    let error_text = |error: std::io::Error| error.to_string();
    let about = found.metadata().map_err(error_text)?;
    if !about.is_file() || about.len() > BYTES_MAX {
        return Err(format!("it is not a regular file of at most {BYTES_MAX} bytes"));
    }
    let mut text = String::new();
    let file = std::fs::File::open(format!("/proc/self/fd/{}", found.as_raw_fd())).map_err(error_text)?;
    file.take(BYTES_MAX).read_to_string(&mut text).map_err(error_text)?;
    Ok(Some(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_file_is_parsed_like_a_shell() {
        let text = "# made by init\n  A='1' # one\n\nB='two\n lines'\t# and a comment\nC=''\nD= # nothing\nE='$A #x'\n";
        for (name, value) in [
            ("A", Some("1")),
            ("B", Some("two\n lines")),
            ("C", Some("")),
            ("D", Some("")),
            ("E", Some("$A #x")),
            ("F", None),
        ] {
            assert_eq!(find(text, name), Ok(value.map(str::to_owned)), "{name}");
        }
    }

    #[test]
    fn syntax_a_shell_would_interpret_differently_is_rejected() {
        for (text, why) in [
            ("A=1", "line 1: the value must be in single quotes"),
            ("A=", "line 1: the value must be in single quotes"),
            ("A=\"1\"", "line 1: the value must be in single quotes"),
            ("A= '1'", "line 1: the value must be in single quotes"),
            ("B='1'\nA ='1'", "line 2: a name must come directly before the '='"),
            ("='1'", "line 1: a name must come directly before the '='"),
            ("export", "line 1: it has no '='"),
            ("A='1'#x", "line 1: unexpected text after the closing quote"),
            ("A='1''2'", "line 1: unexpected text after the closing quote"),
            ("B='1\n\nA=2", "line 1: its quote is never closed"),
        ] {
            assert_eq!(find(text, "A"), Err(why.to_owned()), "{text}");
        }
    }

    #[test]
    fn env_file_is_read_only_within_its_volume() {
        let dir = tempfile::tempdir().unwrap();
        let (volume, outside) = (dir.path().join("volume"), dir.path().join("outside"));
        std::fs::create_dir(&volume).unwrap();
        std::fs::write(&outside, "A='hush'").unwrap();
        std::fs::write(volume.join("env"), "A='1'").unwrap();
        std::os::unix::fs::symlink(&outside, volume.join("link")).unwrap();
        nix::unistd::mkfifo(&volume.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(read(&volume, "env".into()), Ok(Some("A='1'".to_owned())));
        assert_eq!(read(&volume, "missing".into()), Ok(None));
        for path in ["link", "pipe", "."] {
            assert!(read(&volume, path.into()).is_err(), "{path}");
        }
    }
}
