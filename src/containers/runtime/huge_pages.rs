//! Lets containers use transparent huge pages.
//!
//! The binary's allocator disables them for its process, where they would multiply the memory of each shim. Child
//! processes inherit that setting, and must not: databases and JVMs rely on huge pages.

use nix::sys::prctl::{get_thp_disable, set_thp_disable};

/// Allows huge pages for this process, which is about to become or to start a container's process.
pub(crate) fn allow() {
    // Where a sandbox forbids this call, it has also kept the allocator from disabling them.
    let _ = set_thp_disable(false);
}

/// Allows huge pages only for the processes that `spawn` starts. For single-threaded processes.
pub(crate) fn allow_for<T>(spawn: impl FnOnce() -> T) -> T {
    let were_disabled = get_thp_disable().unwrap_or(false);
    allow();
    let spawned = spawn();
    let _ = set_thp_disable(were_disabled);
    spawned
}
