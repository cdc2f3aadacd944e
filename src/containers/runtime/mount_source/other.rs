//! Replaces `mount_source` on systems other than Linux, which cannot confine the lookup of a path to a volume.
use std::os::fd::OwnedFd;

use super::{Mount, RuntimeError};

impl Mount {
    /// # Errors
    /// Always fails.
    pub fn find_source(&self) -> Result<Option<OwnedFd>, RuntimeError> {
        Err(RuntimeError::Config("reading a path in a volume requires a Linux node".to_owned()))
    }
}
