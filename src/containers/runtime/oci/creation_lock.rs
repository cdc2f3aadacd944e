//! Locks that show whether a container or an exec is being started. The helper processes that do this write to the
//! pod's directories and join its cgroups, so the cleanup after a killed shim must wait for them.
//!
//! ```text
//! shim ──locks──> <sandbox>/making, <container>/making
//!   └──starts, with both open──> launch, exec ──fork──> their helpers ──exec──> the container's program (locks closed)
//! ```
//! The shim takes the locks before it starts the helper, and the kernel releases them when the last process closes the
//! files. If the helper took them itself, it would be invisible until then and could create its lock file in a
//! directory that is being removed. The descriptors must never reach a container's program, so they are close-on-exec
//! in the helpers. `shim` takes the locks, and any code that tears down a pod or a container checks them.
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Child, Command};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};

use super::wire::MAKING_FILE;

/// Marks the pod or container in `dir` as being created, for as long as this process or a child that inherits the file
/// keeps it open.
fn acquire(dir: &Path) -> io::Result<File> {
    // Truncating would change the file's times, and so write to the disk for every exec probe.
    let file = File::options().write(true).create(true).truncate(false).open(dir.join(MAKING_FILE))?;
    // `is_idle` briefly takes the lock exclusively, but only the shim calls it while the shim is alive.
    file.lock_shared()?;
    Ok(file)
}

/// Takes the locks for a helper of the container whose state is in `dir`. Only the shim may call this, because its
/// working directory is the sandbox.
pub fn acquire_both(dir: &Path) -> io::Result<[File; 2]> {
    Ok([acquire(Path::new(""))?, acquire(dir)?])
}

/// Spawns a helper that holds `locks`. The shim has one thread, so no other child can inherit them.
pub fn spawn(command: &mut Command, locks: &[File]) -> io::Result<Child> {
    for lock in locks {
        fcntl(lock, FcntlArg::F_SETFD(FdFlag::empty()))?;
    }
    command.spawn()
}

/// Whether no helper is running for the pod or container in `dir`. Once the shim is dead or is tearing it down, a true
/// result stays true.
pub fn is_idle(dir: &Path) -> bool {
    File::open(dir.join(MAKING_FILE)).map_or(true, |file| file.try_lock().is_ok())
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;

    #[test]
    fn creation_lock_is_held_for_the_whole_life_of_the_child() {
        let dir = tempfile::tempdir().unwrap();
        assert!(is_idle(dir.path()), "nothing has begun");
        let guard = [acquire(dir.path()).unwrap()];
        // The child inherits the file and blocks on its stdin.
        let mut maker = spawn(Command::new("cat").stdin(Stdio::piped()), &guard).unwrap();
        drop(guard);
        assert!(!is_idle(dir.path()));
        // `wait` closes the child's stdin first.
        maker.wait().unwrap();
        // Blocks until every holder has closed the file. A child of another test may have inherited it too.
        File::open(dir.path().join(MAKING_FILE)).unwrap().lock().unwrap();
    }
}
