//! Eviction decisions: which pressures to report, when to reclaim, and which pod to evict.
//!
//! ```text
//! observations ─▶ Watch::lacks_disk? ─▶ reclaim ─▶ Watch::update ─▶ pressures of the Node
//!                                                      └─▶ shortages ─▶ relief ─▶ victim ─▶ message
//! ```
//! Pure: it takes observations and a time, and returns decisions. The thresholds and the order of victims follow the
//! kubelet (`eviction_manager`). Driven by the actor.
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::Duration;

use super::thresholds::{Pressure, Settings, Signal, Threshold};

/// The observed amounts of one resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observed {
    pub available: u64,
    pub capacity: u64,
}

/// One observation of the machine. A signal that could not be read is absent and triggers nothing.
pub type Observations = BTreeMap<Signal, Observed>;

/// A threshold that has been crossed for longer than its grace period.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Shortage {
    pub threshold: Threshold,
    pub observed: Observed,
}

/// What the Node's conditions report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pressures {
    /// These keep new pods away.
    pub current: BTreeSet<Pressure>,
    /// These only make the scheduler prefer other nodes.
    pub recent: BTreeSet<Pressure>,
}

/// How long a pressure counts as recent (the kubelet's `evictionPressureTransitionPeriod`).
const RECENT: Duration = Duration::from_secs(300);

/// The state kept between observations.
#[derive(Debug)]
pub struct Watch {
    settings: Settings,
    /// When each threshold was crossed, by its index in the settings.
    since: BTreeMap<usize, Duration>,
    /// The thresholds that trigger eviction. They remain until enough has been reclaimed.
    driving: BTreeSet<usize>,
    /// When each pressure was last observed.
    seen: BTreeMap<Pressure, Duration>,
}

impl Watch {
    pub fn new(settings: Settings) -> Self {
        Self { settings, since: BTreeMap::new(), driving: BTreeSet::new(), seen: BTreeMap::new() }
    }

    /// Processes an observation and returns the shortages, the most urgent first. `now` is measured from any fixed point.
    pub fn update(&mut self, observed: &Observations, now: Duration) -> Vec<Shortage> {
        let thresholds = &self.settings.thresholds;
        let passed = self.passed(observed);
        self.since.retain(|at, _| passed.contains(at));
        for at in &passed {
            self.since.entry(*at).or_insert(now);
            self.seen.insert(thresholds[*at].signal.pressure(), now);
        }
        let ripe = |at: &usize| now.saturating_sub(self.since[at]) >= thresholds[*at].grace;
        self.driving = passed.into_iter().filter(ripe).collect();
        // The thresholds are sorted by priority.
        let driving = self.driving.iter().map(|at| thresholds[*at]);
        driving
            .filter_map(|threshold| Some(Shortage { threshold, observed: *observed.get(&threshold.signal)? }))
            .collect()
    }

    /// A pressure stays current for the transition period after it was last observed.
    pub fn pressures(&self, now: Duration) -> Pressures {
        let within = |period: Duration| {
            let seen = self.seen.iter().filter(|(_, at)| **at == now || now.saturating_sub(**at) < period);
            seen.map(|(pressure, _)| *pressure).collect()
        };
        Pressures { current: within(self.settings.transition), recent: within(RECENT) }
    }

    /// Whether this observation would cause disk pressure.
    pub fn lacks_disk(&self, observed: &Observations) -> bool {
        self.passed(observed).iter().any(|at| self.settings.thresholds[*at].signal.pressure() == Pressure::Disk)
    }

    /// Returns the indexes of the thresholds that are crossed.
    fn passed(&self, observed: &Observations) -> BTreeSet<usize> {
        let thresholds = &self.settings.thresholds;
        let is_passed = |at: &usize| {
            let of = &thresholds[*at];
            let Some(seen) = observed.get(&of.signal) else { return false };
            let more = of.reclaim.filter(|_| self.driving.contains(at)).map_or(0, |more| more.of(seen.capacity));
            of.applies(thresholds, seen.capacity) && seen.available < of.value.of(seen.capacity).saturating_add(more)
        };
        (0..thresholds.len()).filter(is_passed).collect()
    }

    /// The grace period, in seconds, of a pod that is evicted because of this threshold.
    pub fn grace_seconds(&self, of: &Threshold, own_seconds: u64) -> u64 {
        let soft = if of.grace.is_zero() { 0 } else { self.settings.soft_grace.as_secs() };
        soft.min(own_seconds).max(GRACE_SECONDS)
    }
}

/// The kubelet's grace period for an immediate eviction.
pub const GRACE_SECONDS: u64 = 1;

/// The usage and the request of one resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Use {
    pub used: u64,
    pub requested: u64,
}

/// One container's usage of the scarce memory or disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerUse {
    pub name: String,
    pub of: Use,
}

/// A pod that may be evicted, with its usage of the scarce resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub uid: String,
    pub priority: i32,
    /// Static and system-critical pods are never evicted.
    pub critical: bool,
    /// `None`: it cannot be measured.
    pub of: Option<Use>,
    /// What a replacement would rightly use again: the requested memory, or logs within the limits of their rotation.
    pub ordinary: u64,
    pub containers: Vec<ContainerUse>,
}

/// Selects the pod to evict: pods above their request first, then the lowest priority, then the largest excess. PIDs
/// have no requests, so for them the lowest priority goes first.
pub fn victim<'a>(signal: Signal, pods: &'a [Candidate]) -> Option<&'a Candidate> {
    let rank = |pod: &&'a Candidate| {
        let Use { used, requested } = pod.of.unwrap_or_default();
        let within = signal != Signal::PidAvailable && used <= requested;
        (pod.of.is_some(), within, pod.priority, Reverse(i128::from(used) - i128::from(requested)), &*pod.uid)
    };
    pods.iter().filter(|pod| !pod.critical).min_by_key(rank)
}

/// Why a pod was evicted, in Kubernetes' words.
pub fn message(shortage: &Shortage, pod: &Candidate) -> String {
    let (signal, Observed { available, capacity }) = (shortage.threshold.signal, shortage.observed);
    let (resource, threshold) = (signal.resource(), signal.quantity(shortage.threshold.value.of(capacity)));
    let available = signal.quantity(available);
    let mut message =
        format!("The node was low on resource: {resource}. Threshold quantity: {threshold}, available: {available}. ");
    for container in pod.containers.iter().filter(|container| container.of.used > container.of.requested) {
        let (used, requested) = (signal.quantity(container.of.used), signal.quantity(container.of.requested));
        let name = &container.name;
        // Writing to a String cannot fail.
        let _ = write!(
            message,
            "Container {name} was using {used}, request is {requested}, has larger consumption of {resource}. "
        );
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn watch(hard: &str, soft: &str, reclaim: &str) -> Watch {
        let period = if soft.is_empty() { "" } else { "memory.available=30s" };
        Watch::new(Settings::parse(hard, soft, period, reclaim, "60s", 5).unwrap())
    }

    fn seen(of: &[(Signal, u64)]) -> Observations {
        of.iter().map(|(signal, mib)| (*signal, Observed { available: mib * MIB, capacity: 1000 * MIB })).collect()
    }

    use Signal::{ImagefsAvailable, MemoryAvailable, NodefsAvailable, PidAvailable};

    #[test]
    fn a_hard_threshold_acts_at_once_and_memory_comes_first() {
        let mut watch = watch("nodefs.available<10%,memory.available<100Mi", "", "");
        assert_eq!(watch.update(&seen(&[(MemoryAvailable, 100), (NodefsAvailable, 100)]), at(0)), []);
        assert!(watch.pressures(at(0)).current.is_empty());
        let short = watch.update(&seen(&[(MemoryAvailable, 99), (NodefsAvailable, 99)]), at(1))[0];
        assert_eq!(short.threshold.signal, MemoryAvailable);
        assert_eq!(watch.pressures(at(1)).current, [Pressure::Memory, Pressure::Disk].into());
        let short = watch.update(&seen(&[(MemoryAvailable, 500), (NodefsAvailable, 99)]), at(2))[0];
        assert_eq!(short.threshold.signal, NodefsAvailable);
        assert_eq!(watch.update(&Observations::new(), at(3)), [], "what cannot be read is not short");
    }

    #[test]
    fn a_soft_threshold_waits_for_its_period_and_a_moment_of_relief_restarts_it() {
        let mut watch = watch("", "memory.available<200Mi", "");
        let (short, enough) = (seen(&[(MemoryAvailable, 150)]), seen(&[(MemoryAvailable, 250)]));
        assert_eq!(watch.update(&short, at(0)), []);
        assert_eq!(watch.pressures(at(0)).current, [Pressure::Memory].into(), "reported before any pod is evicted");
        assert_eq!(watch.update(&short, at(29)), []);
        assert_eq!(watch.update(&enough, at(30)), []);
        assert_eq!(watch.update(&short, at(31)), []);
        let threshold = watch.update(&short, at(61))[0].threshold;
        assert_eq!([3, 60].map(|own| watch.grace_seconds(&threshold, own)), [3, 5]);
        let hard = Threshold { grace: Duration::ZERO, ..threshold };
        assert_eq!(watch.grace_seconds(&hard, 60), 1);
    }

    #[test]
    fn pressure_ends_when_minimum_reclaim_is_reached() {
        let mut watch = watch("memory.available<100Mi", "", "memory.available=50Mi");
        let update =
            |watch: &mut Watch, mib, second| !watch.update(&seen(&[(MemoryAvailable, mib)]), at(second)).is_empty();
        assert!(!update(&mut watch, 120, 0), "nothing was short before");
        assert!(update(&mut watch, 90, 1));
        assert!(update(&mut watch, 149, 2));
        assert!(!update(&mut watch, 150, 3));
        assert!(!update(&mut watch, 120, 4));
    }

    #[test]
    fn pressure_condition_persists_for_the_transition_period() {
        let mut watch = watch("imagefs.available<15%", "", "");
        watch.update(&seen(&[(ImagefsAvailable, 100)]), at(10));
        watch.update(&seen(&[(ImagefsAvailable, 900)]), at(11));
        assert_eq!(watch.pressures(at(69)).current, [Pressure::Disk].into());
        assert!(watch.pressures(at(70)).current.is_empty());
    }

    #[test]
    fn by_default_a_moment_of_pressure_is_soon_only_recent() {
        let mut watch = Watch::new(Settings::default());
        watch.update(&seen(&[(MemoryAvailable, 50)]), at(0));

        assert_eq!(watch.pressures(at(10)), Pressures { current: [].into(), recent: [Pressure::Memory].into() });
        assert_eq!(watch.pressures(at(300)), Pressures::default());
    }

    #[test]
    fn a_shortage_that_reclaiming_ends_is_never_reported() {
        let mut watch = Watch::new(Settings::default());

        assert!(watch.lacks_disk(&seen(&[(ImagefsAvailable, 99)])));
        assert_eq!(watch.update(&seen(&[(ImagefsAvailable, 140)]), at(0)), []);
        assert_eq!(watch.pressures(at(0)), Pressures::default());
    }

    fn pod(uid: &str, priority: i32, used: u64, requested: u64) -> Candidate {
        let of = Use { used: used * MIB, requested: requested * MIB };
        let containers = vec![ContainerUse { name: "c".to_owned(), of }];
        Candidate { uid: uid.to_owned(), priority, critical: false, of: Some(of), ordinary: 0, containers }
    }

    /// The order in which the pods are evicted.
    fn order(signal: Signal, mut pods: Vec<Candidate>) -> Vec<String> {
        let mut gone = Vec::new();
        while let Some(next) = victim(signal, &pods).map(|pod| pod.uid.clone()) {
            pods.retain(|pod| pod.uid != next);
            gone.push(next);
        }
        gone
    }

    #[test]
    fn eviction_order_is_over_request_then_priority_then_usage() {
        let critical = Candidate { critical: true, ..pod("critical", i32::MAX, 900, 0) };
        let unknown = Candidate { of: None, ..pod("unknown", 9, 0, 0) };
        let pods = vec![
            pod("modest", -5, 100, 200),
            critical,
            pod("greedy-important", 9, 500, 100),
            pod("little-over", 0, 210, 200),
            pod("much-over", 0, 150, 50),
            pod("modest-important", 9, 10, 200),
            unknown,
        ];
        let gone = order(MemoryAvailable, pods);
        let expected = ["unknown", "much-over", "little-over", "greedy-important", "modest", "modest-important"];
        assert_eq!(gone, expected);
    }

    #[test]
    fn pid_pressure_evicts_lowest_priority_first() {
        let gone = order(PidAvailable, vec![pod("bomb", 1, 900, 0), pod("few", 0, 1, 0), pod("many", 0, 5, 0)]);
        assert_eq!(gone, ["many", "few", "bomb"]);
    }

    #[test]
    fn eviction_message_names_resource_and_consumer() {
        let threshold = watch("nodefs.available<10%", "", "").settings.thresholds[0];
        let shortage = Shortage { threshold, observed: Observed { available: 93_424 << 10, capacity: 1000 * MIB } };
        let mut evicted = pod("p", 0, 300, 0);
        evicted.containers.push(ContainerUse { name: "modest".to_owned(), of: Use { used: 1, requested: 2 } });
        let expected = "The node was low on resource: ephemeral-storage. Threshold quantity: 100Mi, available: 93424Ki. \
            Container c was using 300Mi, request is 0, has larger consumption of ephemeral-storage. ";
        assert_eq!(message(&shortage, &evicted), expected);
    }
}
