//! Locks that show whether a container or an exec is being started. The helper processes that do this write to the
//! pod's directories and join its cgroups, so the cleanup after a killed shim must wait for them.
//!
//! ```text
//! shim ──locks──> <sandbox>/making, <container>/making
//!   └──spawns, with both open──> launch, exec ──fork──> their helpers ──exec──> the container's program (locks closed)
//! ```
//! The shim takes the locks before it spawns the helper, and the kernel releases them when the last process closes the
//! files. If the helper took them itself, it would be invisible until then and could create its lock file in a
//! directory that is being removed. The descriptors must never reach a container's program, so `launch` and `exec` mark
//! them close-on-exec. `shim` takes the locks, and any code that tears down a pod or a container checks them.
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Command;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};

use super::wire::MAKING_FILE;

/// Marks the pod or container in `dir` as being created, for as long as this process or a child that inherits the file
/// keeps it open.
fn acquire(dir: &Path) -> io::Result<File> {
    let file = File::create(dir.join(MAKING_FILE))?;
    // `is_idle` briefly takes the lock exclusively, but only the shim calls it while the shim is alive.
    file.lock_shared()?;
    fcntl(&file, FcntlArg::F_SETFD(FdFlag::empty()))?;
    Ok(file)
}

/// Spawns a helper, holding the locks, for the container whose state is in `dir`. Only the shim may call this: its
/// working directory is the sandbox, and it has one thread, so no other child can inherit the locks.
pub fn spawn(command: &mut Command, dir: &Path) -> io::Result<i32> {
    let _pod = acquire(Path::new(""))?;
    let _container = acquire(dir)?;
    Ok(command.spawn()?.id() as i32)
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
        let guard = acquire(dir.path()).unwrap();
        // The child inherits the file and blocks on its stdin.
        let mut maker = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        drop(guard);
        assert!(!is_idle(dir.path()));
        // `wait` closes the child's stdin first.
        maker.wait().unwrap();
        // Blocks until every holder has closed the file. A child of another test may have inherited it too.
        File::open(dir.path().join(MAKING_FILE)).unwrap().lock().unwrap();
    }
}
