//! Detects that a thread is waiting for a disk. Linux only: elsewhere no thread ever appears to wait.

use std::path::{Path, PathBuf};

/// The `stat` file of one thread in `/proc`.
pub(crate) struct ThreadStat(PathBuf);

impl ThreadStat {
    /// Returns the file of the calling thread.
    pub(crate) fn current() -> Option<Self> {
        let thread = std::fs::read_link("/proc/thread-self").ok()?;
        Some(Self(Path::new("/proc").join(thread).join("stat")))
    }

    /// Whether the thread is in uninterruptible sleep.
    pub(crate) fn is_in_io_wait(&self) -> bool {
        self.state() == Some('D')
    }

    fn state(&self) -> Option<char> {
        // The state follows the thread's name, which is in parentheses and may contain any character.
        std::fs::read_to_string(&self.0).ok()?.rsplit_once(") ")?.1.chars().next()
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn the_state_is_read_whatever_the_thread_is_named() {
        let thread = std::thread::Builder::new().name("a) D (b".into());
        let state = thread.spawn(|| ThreadStat::current()?.state()).expect("a thread").join();
        assert_eq!(state.expect("no panic"), Some('R'));
    }
}
