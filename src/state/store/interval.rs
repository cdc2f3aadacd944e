//! How much log a server accumulates between snapshots. Each snapshot writes the whole state, so a larger state has a
//! longer interval.
//!
//! Startup reads the newest snapshot and replays at most half its size in log, or 64 MiB. The log reaches back to the
//! previous snapshot. With two snapshots kept and one being written, the disk holds about four times the state. A
//! follower that missed less than this log catches up without a snapshot, and up to five intervals are kept for a slow
//! one.
//!
//! Pure; used by `raft/upkeep` and `machine`. Must never change the behavior for small states.

/// The minimum log size between snapshots. Below it, the size of the state is not consulted.
pub const LOG_BYTES_MIN: u64 = 64 * 1024 * 1024;
const LOG_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// Low disk space never shortens the interval below this.
const SCARCE_LOG_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// Otherwise, the interval is the state's size divided by this.
const STATE_PART: u64 = 2;
/// It is also limited to the space left after the next snapshot divided by this, because two intervals of log are kept
/// and the disk has other uses.
const ROOM_PART: u64 = 8;
/// A state up to this size costs no more to write than the entries between two of Raft's requests.
const SMALL_STATE_BYTES: u64 = 8 * 1024 * 1024;

/// The log bytes between snapshots, for this state size and free space.
pub fn log_bytes(state_bytes: u64, free_bytes: u64) -> u64 {
    let room = free_bytes.saturating_sub(state_bytes) / ROOM_PART;
    (state_bytes / STATE_PART).clamp(LOG_BYTES_MIN, room.clamp(SCARCE_LOG_BYTES_MAX, LOG_BYTES_MAX))
}

/// Raft also requests a snapshot after a fixed number of entries, however small they are. Returns whether the log that
/// it would replace is worth writing the state.
pub fn is_worthwhile(state_bytes: u64, log_bytes: u64) -> bool {
    state_bytes <= SMALL_STATE_BYTES || log_bytes >= state_bytes / STATE_PART
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_interval_grows_with_state_size() {
        let of_mib = |state: u64| log_bytes(state << 20, u64::MAX) >> 20;
        assert_eq!([0, 100, 200, 500, 1_000, 9_000].map(of_mib), [64, 64, 100, 250, 500, 1_024]);
    }

    #[test]
    fn many_small_entries_do_not_rewrite_a_large_state() {
        let cases = [(8, 0), (9, 4), (100, 49), (100, 50)];

        assert_eq!(cases.map(|(state, log)| is_worthwhile(state << 20, log << 20)), [true, false, false, true]);
    }

    #[test]
    fn low_disk_space_shortens_the_log() {
        let with_free = |state: u64, free: u64| log_bytes(state << 20, free << 20) >> 20;
        assert_eq!(
            [(9_000, 13_000), (9_000, 100), (100, 0)].map(|(state, free)| with_free(state, free)),
            [500, 256, 64]
        );
    }
}
