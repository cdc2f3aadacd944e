//! Identifies the current boot. Processes recorded during another boot no longer exist, whatever a file claims.

/// The kernel's boot ID, or an empty string if it is unavailable.
#[cfg(target_os = "linux")]
pub fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").map(|id| id.trim().to_owned()).unwrap_or_default()
}

/// The kernel's boot ID, or an empty string if it is unavailable.
#[cfg(target_os = "macos")]
pub fn boot_id() -> String {
    crate::sysctl::BOOT_ID.clone().unwrap_or_default()
}
