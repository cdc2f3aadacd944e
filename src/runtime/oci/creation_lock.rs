//! Who is making something of a pod: a container, or a command in one. They write to the pod's directories and enter its control groups, so whoever
//! ends what a killed shim has left, and removes it, waits for them.
//!
//! ```text
//! shim ──locks──> <sandbox>/making, <container>/making
//!   └──spawns, with both open──> launch, exec ──fork──> what helps them ──exec──> the container's program, without them
//! ```
//! The locks are there before the process is, and the kernel takes them back with the last one that has the files open. A process that took them for
//! itself would be known to nobody until then, and make its file where all others are just being removed. Must never reach a program of the
//! container's: see `launch` and `exec`, which keep the files to themselves. Called by `shim`; asked by whoever ends a pod or a container.
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Command;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};

use super::wire::MAKING_FILE;

/// Says that something is being made in `dir`, of a pod or of a container, for as long as this process, or one that it starts meanwhile, has the file
/// open.
fn say(dir: &Path) -> io::Result<File> {
    let file = File::create(dir.join(MAKING_FILE))?;
    // Whoever asks holds it alone for a moment; but while the shim lives, nobody else asks.
    file.lock_shared()?;
    fcntl(&file, FcntlArg::F_SETFD(FdFlag::empty()))?;
    Ok(file)
}

/// Starts a process that makes something of the container whose state is in `dir`. For the shim alone: it stands in its pod's sandbox, and has one
/// thread, so that nothing else that it starts gets the files.
pub fn spawn(command: &mut Command, dir: &Path) -> io::Result<i32> {
    let _pod = say(Path::new(""))?;
    let _container = say(dir)?;
    Ok(command.spawn()?.id() as i32)
}

/// Whether nothing is being made in `dir`, of a pod or of a container. Once its shim is dead, or told of the end, this stays so.
pub fn is_made(dir: &Path) -> bool {
    File::open(dir.join(MAKING_FILE)).map_or(true, |file| file.try_lock().is_ok())
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;

    #[test]
    fn a_process_says_that_it_makes_something_from_its_first_moment_to_its_end() {
        let dir = tempfile::tempdir().unwrap();
        assert!(is_made(dir.path()), "nothing has begun");
        let said = say(dir.path()).unwrap();
        // It knows nothing of the file, and waits for its input.
        let mut maker = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        drop(said);
        assert!(!is_made(dir.path()));
        // Closes its input first.
        maker.wait().unwrap();
        // Returns when nobody has the file open any more: a child of another test may have been born with it, too.
        File::open(dir.path().join(MAKING_FILE)).unwrap().lock().unwrap();
    }
}
