//! Identifies the current boot. Processes recorded during another boot no longer exist, whatever a file claims.

/// The kernel's boot ID, or an empty string if it is unavailable.
pub fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").map(|id| id.trim().to_owned()).unwrap_or_default()
}
