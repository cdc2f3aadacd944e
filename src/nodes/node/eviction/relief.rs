//! Decides which pods are worth evicting. Pure.
//!
//! A volume, a file of the host or a process outside the pods can cause a shortage too, and then an eviction only adds
//! an outage. So pods are evicted only if together they hold a substantial amount beyond their ordinary use.
use super::core::{Candidate, Observed, Shortage};
use super::thresholds::{Pressure, Signal};

/// Returns the pods whose eviction would relieve the shortage.
pub fn worth_evicting(shortage: &Shortage, mut pods: Vec<Candidate>) -> Vec<Candidate> {
    let Observed { available, capacity } = shortage.observed;
    let signal = shortage.threshold.signal;
    let threshold = shortage.threshold.value.of(capacity);
    let is_disk = signal.pressure() == Pressure::Disk;
    pods.retain(|pod| !pod.critical);

    // Whoever wants more free memory than the machine has wants no pods on it.
    if signal == Signal::MemoryAvailable && threshold > capacity {
        return pods;
    }

    let logs_fill_the_disk = is_disk && total(&pods, |pod| pod.ordinary) >= capacity / LOGS_SHARE;
    let excess = |pod: &Candidate| {
        let used = pod.of.map_or(0, |of| of.used);
        if logs_fill_the_disk { used } else { used.saturating_sub(pod.ordinary) }
    };

    let substantial = match signal {
        Signal::NodefsInodesFree | Signal::ImagefsInodesFree => SUBSTANTIAL_COUNT,
        Signal::PidAvailable => SUBSTANTIAL_COUNT.min(threshold),
        Signal::MemoryAvailable => SUBSTANTIAL_BYTES,
        // A growing volume crosses the threshold by a few bytes, which any pod's cache would cover for a moment.
        Signal::NodefsAvailable | Signal::ImagefsAvailable => {
            (threshold / 2).clamp(SUBSTANTIAL_BYTES, SUBSTANTIAL_BYTES_MAX)
        }
    };
    let substantial = substantial.min(capacity / SUBSTANTIAL_SHARE);
    pods.retain(|pod| excess(pod) > substantial / POD_SHARE);

    // The evictions must end the shortage, or at least double what is left.
    let needed = threshold.saturating_sub(available).min(available);
    if total(&pods, excess) < needed.max(substantial) {
        pods.clear();
    }
    pods
}

fn total(pods: &[Candidate], amount: impl Fn(&Candidate) -> u64) -> u64 {
    pods.iter().map(amount).fold(0, u64::saturating_add)
}

/// The least that evictions must free, however small the shortage is.
const SUBSTANTIAL_BYTES: u64 = 64 << 20;
/// The same for inodes and processes.
const SUBSTANTIAL_COUNT: u64 = 1_000;
/// This much of a disk is substantial, however high the threshold is.
const SUBSTANTIAL_BYTES_MAX: u64 = 512 << 20;
/// Of a small capacity, this fraction (1/n) is substantial.
const SUBSTANTIAL_SHARE: u64 = 20;
/// A pod counts only if it holds more than this fraction (1/n) of a substantial amount.
const POD_SHARE: u64 = 10;
/// Rotated logs count once they take this fraction (1/n) of the disk.
const LOGS_SHARE: u64 = 4;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::core::Use;
    use super::super::thresholds::{Amount, Threshold};
    use super::*;

    const KIB: u64 = 1 << 10;
    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    fn short(signal: Signal, available: u64, threshold: u64, capacity: u64) -> Shortage {
        let threshold = Threshold { signal, value: Amount::Units(threshold), grace: Duration::ZERO, reclaim: None };
        Shortage { threshold, observed: Observed { available, capacity } }
    }

    fn pod(used: u64, ordinary: u64) -> Candidate {
        let of = Some(Use { used, requested: 0 });
        Candidate { uid: String::new(), priority: 0, critical: false, of, ordinary, containers: Vec::new() }
    }

    #[test]
    fn small_pods_and_ordinary_logs_stay_while_something_else_fills_the_disk() {
        let pods = [vec![pod(24 * KIB, 0); 100], vec![pod(40 * MIB, 40 * MIB); 5]].concat();

        for (reserve, capacity) in [(100 * MIB, GIB), (GIB, 100 * GIB), (GIB, 10_000 * GIB)] {
            for available in [reserve - 4 * KIB, reserve / 2, 4 * KIB, 0] {
                let shortage = short(Signal::NodefsAvailable, available, reserve, capacity);
                assert_eq!(worth_evicting(&shortage, pods.clone()), [], "{shortage:?}");
            }
        }
    }

    #[test]
    fn pods_with_caches_stay_while_a_volume_grows_through_the_reserve() {
        for available in [GIB - 4 * KIB, GIB / 2, 0] {
            let shortage = short(Signal::NodefsAvailable, available, GIB, 100 * GIB);
            assert_eq!(worth_evicting(&shortage, vec![pod(100 * MIB, 0); 4]), []);
            assert_eq!(worth_evicting(&shortage, vec![pod(600 * MIB, 0)]).len(), 1);
        }
    }

    #[test]
    fn pods_that_fill_the_disk_alone_or_together_are_evicted() {
        let shortage = short(Signal::NodefsAvailable, 50 * MIB, 100 * MIB, GIB);
        let too_deep_to_measure = vec![pod(u64::MAX, 0); 2];
        let logs = vec![pod(40 * MIB, 40 * MIB); 20];

        for large in [vec![pod(800 * MIB, 0)], vec![pod(20 * MIB, 0); 40], too_deep_to_measure, logs] {
            let all = [large.clone(), vec![pod(24 * KIB, 0)]].concat();
            assert_eq!(worth_evicting(&shortage, all), large);
        }
    }

    #[test]
    fn a_pod_that_cannot_end_the_shortage_stays_until_it_holds_more_than_is_left() {
        let evicted = |available| {
            let critical = Candidate { critical: true, ..pod(50 * GIB, 0) };
            let shortage = short(Signal::NodefsAvailable, available, 15 * GIB, 100 * GIB);
            worth_evicting(&shortage, vec![pod(GIB, 0), critical]).len()
        };

        assert_eq!([10 * GIB, GIB / 2].map(evicted), [0, 1]);
    }

    #[test]
    fn memory_inodes_and_pids_that_are_taken_outside_the_pods_evict_nothing() {
        for (shortage, modest, greedy) in [
            (short(Signal::MemoryAvailable, 99 * MIB, 100 * MIB, 8 * GIB), pod(GIB, GIB), pod(200 * MIB, 0)),
            (short(Signal::NodefsInodesFree, 0, 5_000, 100_000), pod(30, 0), pod(4_000, 0)),
            (short(Signal::PidAvailable, 999, 1_000, 32_768), pod(50, 0), pod(4_000, 0)),
        ] {
            let mut pods = vec![modest, Candidate { of: None, ..pod(0, 0) }];
            assert_eq!(worth_evicting(&shortage, pods.clone()), []);

            pods.push(greedy.clone());
            assert_eq!(worth_evicting(&shortage, pods), [greedy]);
        }
    }
}
