//! Gives the lines on standard error their priority in systemd's journal, if that is where they go (sd-daemon(3)).

use std::borrow::Cow;
use std::io;
use std::sync::LazyLock;

/// Whether standard error is the journal. A child process inherits the variable, but may write somewhere else.
static IS_CONNECTED: LazyLock<bool> = LazyLock::new(|| {
    let Some(stream) = std::env::var_os("JOURNAL_STREAM") else { return false };
    rustix::fs::fstat(io::stderr()).is_ok_and(|own| *stream == *format!("{}:{}", own.st_dev, own.st_ino))
});

/// The syslog priorities that Phalanx uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    Error = 3,
    Warning = 4,
    Info = 6,
    Debug = 7,
}

/// Whether standard error is the journal.
pub fn is_connected() -> bool {
    *IS_CONNECTED
}

/// Returns text for standard error.
pub fn marked(priority: Priority, text: &str) -> Cow<'_, str> {
    if !is_connected() {
        return text.into();
    }

    // The journal makes an entry of each line.
    text.split_inclusive('\n').map(|line| format!("<{}>{line}", priority as u8)).collect()
}
