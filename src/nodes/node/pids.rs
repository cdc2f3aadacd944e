//! The limits of processes and threads, and the event for a pod that reaches one.
//!
//! Kubernetes has no limit by default, so one pod can leave a machine unable to start any program. Here, all pods
//! together leave a tenth of the machine's maximum to the machine, and each leaves a tenth of the rest to the others.
#[cfg(feature = "containers")]
pub(crate) mod refusals;

use crate::AgentOptions;
use crate::kernel::processes;
use crate::reserved::{PID, Reserved};

/// The limit of all pods together, on a machine that allows `capacity`.
pub(crate) fn of_all_pods(reserved: &Reserved, capacity: u64) -> u64 {
    reserved.limit(PID, capacity).unwrap_or(less_a_tenth(capacity))
}

/// The limit of each pod on this machine.
pub(crate) fn of_each_pod(options: &AgentOptions) -> Option<u64> {
    of_each_pod_within(options, processes()?.1)
}

fn of_each_pod_within(options: &AgentOptions, capacity: u64) -> Option<u64> {
    match options.pod_pids_max {
        None => Some(less_a_tenth(of_all_pods(&options.reserved, capacity))),
        Some(..=0) => None,
        // The kernel rejects a limit beyond its largest process ID.
        Some(given) => Some(given.unsigned_abs().min(capacity)),
    }
}

fn less_a_tenth(amount: u64) -> u64 {
    amount - amount / 10
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_follow_the_machine_unless_they_are_set() {
        let limits = |reserved: &str, pod_pids_max| {
            let options = AgentOptions { reserved: reserved.parse().unwrap(), pod_pids_max, ..AgentOptions::default() };
            (of_all_pods(&options.reserved, 100_000), of_each_pod_within(&options, 100_000))
        };

        assert_eq!(limits("", None), (90_000, Some(81_000)));
        assert_eq!(limits("pid=1000", None), (99_000, Some(89_100)));
        assert_eq!(limits("", Some(50)), (90_000, Some(50)));
        assert_eq!(limits("", Some(-1)), (90_000, None));
        assert_eq!(limits("", Some(i64::MAX)), (90_000, Some(100_000)));
    }
}
