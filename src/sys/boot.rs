//! Which start of the machine this is: what lived before another one is gone, whatever files say.

/// The kernel's own name for it; empty where it does not say.
pub fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").map(|id| id.trim().to_owned()).unwrap_or_default()
}
