//! Replaces `shim` on systems other than Linux, where no runtime starts a shim.
pub mod bound;
#[doc(hidden)]
pub mod files;
pub mod running;

/// Returns at once.
pub fn run_shim_if_invoked() {}

#[doc(hidden)]
pub fn has_missed_call() -> bool {
    false
}
