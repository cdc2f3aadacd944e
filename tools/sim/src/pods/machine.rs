//! The machine state that outlives an agent: the assignments on disk, the containers, and the lease files that shims
//! use to stop fenced containers.
//!
//! Containers start immediately and ignore SIGTERM, so each runs as long as possible. Every start, signal and exit is
//! reported to the invariant checks.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_api::failover::Fencing;
use phalanx_failover::pod_lease::{LeaseStep, PodLease};
use tokio::time::{Instant, sleep};

use super::agent::{Assigned, Report};
use super::workloads::Workload;
use crate::notes::Notes;

/// `terminationGracePeriodSeconds` of all pods.
const GRACE: Duration = Duration::from_secs(1);
/// The minimum and maximum interval between a shim's checks.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(5);
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(50);

pub struct Machine {
    name: String,
    notes: Arc<Notes>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    disk: Vec<Assigned>,
    containers: BTreeMap<String, Container>,
    node_lease: Option<Instant>,
    own_leases: BTreeMap<String, Instant>,
    /// Whether the agent holds the node's lease and has received assignments since it acquired the lease, or has
    /// received them while it needs no lease.
    has_session: bool,
}

struct Container {
    fencing: Fencing,
    /// When SIGKILL is due, if the container has received SIGTERM.
    killed_at: Option<Instant>,
}

impl State {
    /// Returns the remaining time of the lease that a pod depends on, if any.
    fn lease_left(&self, pod: &str, fencing: Fencing) -> Option<Duration> {
        match fencing {
            Fencing::Off => None,
            Fencing::NodeLease => Some(left(self.node_lease)),
            Fencing::Lease(_) => Some(left(self.own_leases.get(pod).copied())),
        }
    }
}

fn left(until: Option<Instant>) -> Duration {
    until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
}

impl Machine {
    /// Creates a machine. Its shims run until it is dropped.
    pub fn new(name: String, notes: Arc<Notes>) -> Arc<Machine> {
        let machine = Arc::new(Machine { name, notes, state: Mutex::default() });
        let weak = Arc::downgrade(&machine);
        tokio::spawn(async move {
            while let Some(pause) = Weak::upgrade(&weak).map(|machine| machine.run_shims()) {
                sleep(pause).await;
            }
        });
        machine
    }

    /// Simulates a power loss, which only the disk survives.
    pub fn lose_power(&self) {
        let mut state = self.state.lock();
        state.containers.keys().for_each(|pod| self.notes.invariants.lock().exclusive.end(pod));
        *state = State { disk: std::mem::take(&mut state.disk), ..State::default() };
    }

    pub fn hold_node_lease(&self, left: Duration) {
        self.state.lock().node_lease = Some(Instant::now() + left);
    }

    pub fn node_lease_left(&self) -> Duration {
        left(self.state.lock().node_lease)
    }

    pub fn needs_node_lease(&self) -> bool {
        self.state.lock().disk.iter().any(|pod| pod.fencing() == Fencing::NodeLease)
    }

    pub fn has_session(&self) -> bool {
        self.state.lock().has_session
    }

    /// Records that the assignments need no lease, because the node rests.
    pub fn rest(&self) {
        self.state.lock().has_session = true;
    }

    pub fn end_session(&self) {
        self.state.lock().has_session = false;
    }

    /// Starts the pods that need not wait for the control plane.
    pub fn start_from_disk(&self) {
        let mut state = self.state.lock();
        for pod in state.disk.clone().iter().filter(|pod| !pod.must_run_once) {
            self.start(&mut state, pod);
        }
    }

    /// Replaces the machine's pods. `holds_lease` is whether the node has held its lease since the session started.
    pub fn assign(&self, pods: &[Assigned], holds_lease: bool) {
        let mut state = self.state.lock();
        for gone in std::mem::replace(&mut state.disk, pods.to_vec()) {
            if pods.iter().all(|pod| pod.name != gone.name) {
                self.stop(&mut state, &gone.name, Duration::ZERO);
                state.own_leases.remove(&gone.name);
            }
        }
        state.has_session = holds_lease;
        for pod in pods {
            match pod.fencing() {
                _ if pod.is_terminating => self.stop(&mut state, &pod.name, GRACE),
                Fencing::Off => self.start(&mut state, pod),
                Fencing::NodeLease if holds_lease && !left(state.node_lease).is_zero() => self.start(&mut state, pod),
                Fencing::NodeLease | Fencing::Lease(_) => {}
            }
        }
    }

    /// Kills the containers that depend on the node's lease.
    pub fn fence(&self) {
        let mut state = self.state.lock();
        for pod in state.disk.clone().iter().filter(|pod| pod.fencing() == Fencing::NodeLease) {
            self.stop(&mut state, &pod.name, Duration::ZERO);
        }
    }

    /// Returns the per-pod leases.
    pub fn own_leases(&self) -> BTreeMap<String, PodLease> {
        let own = |pod: &Assigned| match pod.fencing() {
            Fencing::Lease(length) => Some((pod.name.clone(), PodLease(length))),
            Fencing::Off | Fencing::NodeLease => None,
        };
        self.state.lock().disk.iter().filter_map(own).collect()
    }

    pub fn extend(&self, pod: &str, until: Instant) {
        self.state.lock().own_leases.insert(pod.to_owned(), until);
    }

    /// Starts or stops the pods that have per-pod leases, depending on the remaining time.
    pub fn check_own_leases(&self) {
        let mut state = self.state.lock();
        for pod in state.disk.clone() {
            let Fencing::Lease(length) = pod.fencing() else { continue };
            match PodLease(length).step(left(state.own_leases.get(&pod.name).copied())) {
                LeaseStep::Run => self.start(&mut state, &pod),
                LeaseStep::Stop { grace } => self.stop(&mut state, &pod.name, grace),
            }
        }
    }

    pub fn report(&self) -> Report {
        let state = self.state.lock();
        let running = state.containers.iter().filter(|(_, container)| container.killed_at.is_none());
        let terminated =
            state.disk.iter().filter(|pod| pod.is_terminating && !state.containers.contains_key(&pod.name));
        Report {
            running: running.map(|(pod, _)| pod.clone()).collect(),
            terminated: terminated.map(|pod| pod.name.clone()).collect(),
        }
    }

    /// Kills the containers whose lease or grace period has expired, as shims do. Returns the delay until the next
    /// check.
    fn run_shims(&self) -> Duration {
        let mut state = self.state.lock();
        let time_left = |(pod, container): (&String, &Container)| {
            let grace = container.killed_at.map(|at| left(Some(at)));
            Some((pod.clone(), state.lease_left(pod, container.fencing).into_iter().chain(grace).min()?))
        };
        let limited: Vec<(String, Duration)> = state.containers.iter().filter_map(time_left).collect();
        for (pod, _) in limited.iter().filter(|(_, left)| left.is_zero()) {
            self.stop(&mut state, pod, Duration::ZERO);
        }
        let next = limited.iter().map(|(_, left)| *left + Duration::from_millis(1)).min();
        next.map_or(CHECK_INTERVAL_MAX, |next| next.clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX))
    }

    fn start(&self, state: &mut State, pod: &Assigned) {
        if pod.is_terminating || state.containers.contains_key(&pod.name) {
            return;
        }
        state.containers.insert(pod.name.clone(), Container { fencing: pod.fencing(), killed_at: None });
        self.notes.count("started containers");
        if Workload::numbered(pod.workload).must_run_once() {
            let at_ms = self.notes.elapsed().as_millis();
            self.notes.invariants.lock().exclusive.start(at_ms, &self.name, &pod.name, pod.workload);
        }
    }

    fn stop(&self, state: &mut State, pod: &str, grace: Duration) {
        let Some(container) = state.containers.get_mut(pod) else { return };
        let mut invariants = self.notes.invariants.lock();
        if container.killed_at.is_none() {
            container.killed_at = Some(Instant::now() + grace);
            self.notes.count(invariants.harm.stop(self.notes.elapsed(), pod));
        }
        if grace.is_zero() {
            state.containers.remove(pod);
            invariants.exclusive.end(pod);
        }
    }
}
