//! Keeps the process's messages until the node fetches them, so that they appear in the node's own log.
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::{Level, Metadata};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::prelude::*;

/// The number of messages that are kept. Older ones are dropped.
const MESSAGES_MAX: usize = 256;
const MESSAGE_BYTES_MAX: usize = 2_048;

/// Each message, with whether it is a warning.
#[derive(Clone, Default)]
pub struct Log(Arc<Mutex<VecDeque<(bool, String)>>>);

pub struct Writer<'a> {
    log: &'a Log,
    is_warning: bool,
}

impl Log {
    /// Collects all messages and panics of this process.
    pub fn install(is_verbose: bool) -> Self {
        let log = Self::default();
        let filter = Targets::new().with_target("phalanx", if is_verbose { Level::DEBUG } else { Level::INFO });
        let format = tracing_subscriber::fmt::layer().without_time().with_level(false).with_target(false);
        tracing_subscriber::registry().with(format.with_ansi(false).with_writer(log.clone())).with(filter).init();

        std::panic::set_hook(Box::new(|panic| tracing::error!("{panic}")));
        log
    }

    pub fn take(&self) -> Vec<(bool, String)> {
        self.0.lock().drain(..).collect()
    }
}

impl<'a> MakeWriter<'a> for Log {
    type Writer = Writer<'a>;

    fn make_writer(&'a self) -> Writer<'a> {
        Writer { log: self, is_warning: false }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Writer<'a> {
        Writer { log: self, is_warning: *metadata.level() <= Level::WARN }
    }
}

impl Write for Writer<'_> {
    /// The subscriber writes each message in one piece.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(&bytes[..bytes.len().min(MESSAGE_BYTES_MAX)]);
        let mut messages = self.log.0.lock();
        if messages.len() == MESSAGES_MAX {
            messages.pop_front();
        }

        messages.push_back((self.is_warning, text.trim().to_owned()));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
