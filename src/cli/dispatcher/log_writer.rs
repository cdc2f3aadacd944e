//! Writes log events to standard error, each with its priority if that is systemd's journal.

use std::io::{self, Write};

use phalanx_sys::journal::{self, Priority};
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Standard error, for events of one priority.
#[derive(Clone, Copy)]
pub(super) struct LogWriter(Priority);

impl Default for LogWriter {
    fn default() -> Self {
        Self(Priority::Info)
    }
}

impl MakeWriter<'_> for LogWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        *self
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        Self(match *event.level() {
            Level::ERROR => Priority::Error,
            Level::WARN => Priority::Warning,
            Level::INFO => Priority::Info,
            _ => Priority::Debug,
        })
    }
}

impl Write for LogWriter {
    /// The subscriber passes a whole event in one call.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        io::stderr().write_all(journal::marked(self.0, &String::from_utf8_lossy(event)).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}
