//! Replaces `proc` on systems other than Linux. No process is visible, so none is ever signaled.
mod fields;

pub use self::fields::{NS_PER_TICK, Stat};

pub fn stat(_pid: i32) -> Option<Stat> {
    None
}

pub fn processes() -> impl Iterator<Item = Stat> {
    std::iter::empty()
}

pub fn is_alive(_pid: i32, _start_ticks: u64) -> bool {
    false
}

pub fn arguments(_pid: i32) -> Vec<String> {
    Vec::new()
}
