//! Derives election timings from the latency of disks and of the network.
//!
//! A vote is persisted before it is sent, so the election timeout must exceed the time of a write. Must never return
//! shorter timings than [`ElectionTimings::default`], because other servers' leases rely on them. Used when a server
//! starts; `LogStore::awaits_election` covers disks that slow down later.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use super::ElectionTimings;

/// The longest round-trip time that [`ElectionTimings::for_pace`] allows for, in milliseconds. A running store adapts
/// to longer ones by itself.
pub const ROUND_TRIP_MS_MAX: u64 = 50;
/// The cap for the measured sync time. A server withholds its vote for the whole leader timeout, so one slow
/// measurement at startup must not delay all elections until the next restart.
const SYNC_MS_MAX: u64 = 150;
/// The default timings suffice up to this sync time and round-trip time.
const USUAL_SYNC_MS: u64 = 30;
const USUAL_WAY_MS: u64 = 10;
/// The margin of the heartbeat interval over the round-trip time.
const HEARTBEAT_SLACK_MS: u64 = 20;
/// The fastest of this many writes is used, because others may be slowed by unrelated load.
const SYNCS: usize = 5;
/// The measurement stops after a write that is this fast.
const QUICK_SYNC: Duration = Duration::from_millis(10);
const PAGE_BYTES: usize = 4_096;

impl ElectionTimings {
    /// The timings for a disk sync time of `sync` and a network round-trip time of `round_trip`.
    pub fn for_pace(sync: Duration, round_trip: Duration) -> ElectionTimings {
        let ms = |of: Duration, most: u64| u64::try_from(of.as_millis()).unwrap_or(u64::MAX).min(most);
        let (sync_ms, way_ms) = (ms(sync, SYNC_MS_MAX), ms(round_trip, ROUND_TRIP_MS_MAX));
        // The candidate and the voter write in sequence, and there are two round trips (pre-vote and vote).
        let is_usual = sync_ms <= USUAL_SYNC_MS && way_ms <= USUAL_WAY_MS;
        let more_ms = if is_usual { 0 } else { 2 * (sync_ms + way_ms) };
        let usual = ElectionTimings::default();
        ElectionTimings {
            heartbeat_ms: usual.heartbeat_ms.max(way_ms + HEARTBEAT_SLACK_MS),
            min_ms: usual.min_ms + more_ms,
            max_ms: usual.max_ms + 2 * more_ms,
        }
    }
}

/// Measures the time to sync a small write in `dir`. Blocking.
///
/// # Errors
/// The directory cannot be written.
pub fn sync_time(dir: &Path) -> io::Result<Duration> {
    let path = dir.join("pace.tmp");
    let measured = File::create(&path).and_then(|mut file| {
        let mut quickest = Duration::MAX;
        for _ in 0..SYNCS {
            let begun = Instant::now();
            file.write_all(&[0; PAGE_BYTES])?;
            file.sync_data()?;
            quickest = quickest.min(begun.elapsed());
            if quickest <= QUICK_SYNC {
                break;
            }
        }
        Ok(quickest)
    });
    // A leftover file is overwritten at the next start.
    let _ = std::fs::remove_file(&path);
    measured
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_machines_get_longer_vote_timeouts_and_others_the_defaults() {
        let of =
            |sync_ms, way_ms| ElectionTimings::for_pace(Duration::from_millis(sync_ms), Duration::from_millis(way_ms));
        for (sync_ms, way_ms) in [(0, 0), (5, 1), (30, 10)] {
            assert_eq!(of(sync_ms, way_ms), ElectionTimings::default());
        }
        assert!(of(60_000, 0).max_ms < 1_000, "one bad moment of a disk makes no long elections");
        for (sync_ms, way_ms) in [(70, 0), (0, 25), (0, 50), (70, 50), (60_000, 60_000)] {
            let (sync, way) = (sync_ms.min(SYNC_MS_MAX), way_ms.min(ROUND_TRIP_MS_MAX));
            let timings = of(sync_ms, way_ms);
            assert!(timings.min_ms > sync + way && timings.heartbeat_ms > way, "{timings:?}");
            assert!(timings.heartbeat_ms + way < ElectionTimings::default().max_ms, "{timings:?}");
            let config = openraft::Config {
                heartbeat_interval: timings.heartbeat_ms,
                election_timeout_min: timings.min_ms,
                election_timeout_max: timings.max_ms,
                ..openraft::Config::default()
            };
            config.validate().expect("Raft takes them");
        }
    }

    #[test]
    fn disk_measurement_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        assert!(sync_time(dir.path()).unwrap() < Duration::from_secs(60));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(sync_time(&dir.path().join("missing")).is_err());
    }
}
