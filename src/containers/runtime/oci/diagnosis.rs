//! Finds the path and the cause of a failure in libcontainer.
//!
//! libcontainer's processes send each other messages without paths, such as "failed to prepare rootfs: syscall", and log
//! the rest. [`ErrorLog`] collects those events in a memory file that the forked processes share. Used by `launch`.
use std::fmt::{Debug, Write as _};
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use nix::errno::Errno;
use rustix::fs::{MemfdFlags, memfd_create};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// How much of the log is read.
const LOG_BYTES_MAX: usize = 16 << 10;
/// The highest error number of Linux.
const ERRNO_MAX: i32 = 133;
/// What precedes an error of the container's process.
const PROCESS_FAILED: &str = "exec process failed with error ";

/// Records error events, one per line.
#[derive(Clone)]
pub struct ErrorLog(Arc<File>);

impl ErrorLog {
    pub fn new() -> io::Result<Self> {
        Ok(Self(Arc::new(memfd_create("errors", MemfdFlags::CLOEXEC)?.into())))
    }

    /// Adds what was logged to libcontainer's message `why`. `cwd` is the container's working directory.
    pub fn explain(&self, mut why: String, cwd: &Path) -> String {
        // Its cleanup always fails without real cgroups, and the shim cleans up anyway.
        why.truncate(why.find(". error during cleanup: ").unwrap_or(why.len()));

        let mut log = vec![0; LOG_BYTES_MAX];
        let length = self.0.read_at(&mut log, 0).unwrap_or(0);
        match detail(&String::from_utf8_lossy(&log[..length]), cwd) {
            // Errors about the program are our own, and complete.
            Some(detail) if !why.contains("exec: ") => format!("{}: {detail}", without_causes(&why)),
            _ => why,
        }
    }
}

impl Subscriber for ErrorLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() == Level::ERROR
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ = match field.name() {
                "message" => write!(line, "{value:?} "),
                name => write!(line, "{name}={value:?} "),
            };
        });
        let _ = writeln!(&*self.0, "{}", line.trim_end().replace('\n', " "));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// Cuts off the causes of an error of the container's process, which [`detail`] would repeat.
fn without_causes(why: &str) -> &str {
    let end = why.find(PROCESS_FAILED).and_then(|start| Some(start + why[start..].find(": ")?));
    &why[..end.unwrap_or(why.len())]
}

fn detail(log: &str, cwd: &Path) -> Option<String> {
    let log = log.split("failed to remove cgroup").next()?;
    let innermost = log.lines().next()?;
    let errno = log.lines().rev().find_map(errno);
    let mount = log.split_once("destination: \"").and_then(|(_, rest)| rest.split('"').next());
    let what = match mount {
        Some(path) => format!("cannot mount {path}"),
        None if innermost.starts_with("failed to chdir") => {
            format!("cannot enter the working directory {}", cwd.display())
        }
        None => innermost.to_owned(),
    };
    let Some(errno) = errno else {
        return Some(if mount.is_some() { innermost.to_owned() } else { what });
    };
    let hint = match errno {
        _ if mount.is_none() => "",
        Errno::EROFS => " (the mount point does not exist, and cannot be created in a read-only volume)",
        Errno::ENOTDIR | Errno::EINVAL => " (is a directory mounted on a file, or a file on a directory?)",
        _ => "",
    };
    Some(format!("{what}: {}{hint}", errno.desc()))
}

/// Finds an error number in the debug form of an [`io::Error`] or an [`Errno`].
fn errno(line: &str) -> Option<Errno> {
    let code = line.split_once("Os { code: ").and_then(|(_, rest)| rest.split(',').next()?.parse().ok());
    code.map(Errno::from_raw).or_else(|| {
        let words: Vec<&str> = line.split(|letter: char| !letter.is_ascii_alphanumeric()).collect();
        (1..=ERRNO_MAX).map(Errno::from_raw).find(|errno| words.contains(&format!("{errno:?}").as_str()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logged_errors_supply_path_and_cause() {
        let log = ErrorLog::new().unwrap();
        let cwd = Path::new("/srv");
        assert_eq!(log.explain("failed".into(), cwd), "failed");
        tracing::subscriber::with_default(log.clone(), || {
            tracing::error!("failed to mount Mount {{ destination: \"/a/b\", typ: None }}: syscall");
            tracing::error!(err = ?io::Error::from(Errno::EACCES), "failed to prepare rootfs");
        });
        assert_eq!(log.explain("failed".into(), cwd), "failed: cannot mount /a/b: Permission denied");
        let outermost = format!("failed to create container: {PROCESS_FAILED}failed to prepare rootfs");
        let explained = log.explain(format!("{outermost}: syscall: EACCES: Permission denied"), cwd);
        assert_eq!(explained, format!("{outermost}: cannot mount /a/b: Permission denied"));
        let noisy = "exec: not found. error during cleanup: /sys/fs/cgroup/pids/none: could not delete";
        assert_eq!(log.explain(noisy.into(), cwd), "exec: not found");
        let chdir = detail("failed to chdir e=ENOTDIR", cwd).unwrap();
        assert_eq!(chdir, "cannot enter the working directory /srv: Not a directory");
    }
}
