//! Replaces `kernel` on systems other than Linux, where only the size of the memory is known.
use jiff::Timestamp;
use serde_json::Value;

pub(crate) fn memory_bytes() -> Option<u64> {
    *phalanx_sys::sysctl::MEMORY_BYTES
}

pub(crate) fn cpu_ns() -> Option<u64> {
    None
}

pub(crate) fn booted_at() -> Option<Timestamp> {
    None
}

pub(crate) fn processes() -> Option<(u64, u64)> {
    None
}

pub(crate) fn psi(_: &Option<String>) -> Option<Value> {
    None
}
