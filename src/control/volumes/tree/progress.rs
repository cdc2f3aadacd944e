//! Reports a pass's progress, and lets the caller cancel it.

use super::error::TreeError;

pub(super) struct Progress<'a> {
    callback: &'a mut dyn FnMut(u64, u64) -> bool,
    pub done_bytes: u64,
    /// Zero until the source is listed.
    pub total_bytes: u64,
}

impl<'a> Progress<'a> {
    pub fn new(callback: &'a mut dyn FnMut(u64, u64) -> bool) -> Self {
        Self { callback, done_bytes: 0, total_bytes: 0 }
    }

    pub fn advance(&mut self, bytes: u64) -> Result<(), TreeError> {
        self.done_bytes = self.done_bytes.saturating_add(bytes).min(self.total_bytes);
        self.tick()
    }

    pub fn tick(&mut self) -> Result<(), TreeError> {
        if (self.callback)(self.done_bytes, self.total_bytes) { Ok(()) } else { Err(TreeError::Cancelled) }
    }
}
