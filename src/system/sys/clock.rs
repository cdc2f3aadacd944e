//! The machine's two monotonic clocks, which all its processes share. They differ by the time spent suspended.

use nix::time::ClockId;

/// The clock that keeps running during a suspend.
#[cfg(target_os = "linux")]
pub const WITH_SUSPEND: ClockId = ClockId::CLOCK_BOOTTIME;
/// The clock that stops during a suspend, as [`std::time::Instant`] does.
#[cfg(target_os = "linux")]
pub const AWAKE: ClockId = ClockId::CLOCK_MONOTONIC;

/// The clock that keeps running during a suspend.
#[cfg(target_os = "macos")]
pub const WITH_SUSPEND: ClockId = ClockId::from_raw(nix::libc::CLOCK_MONOTONIC_RAW);
/// The clock that stops during a suspend, as [`std::time::Instant`] does. Here, `CLOCK_MONOTONIC` does not stop.
#[cfg(target_os = "macos")]
pub const AWAKE: ClockId = ClockId::from_raw(nix::libc::CLOCK_UPTIME_RAW);
