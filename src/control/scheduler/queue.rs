//! The queue of pending pods: which to try now, which later, and what triggers a retry.
//!
//! ```text
//!   add --> active --pop--> (tried) --placed--> gone
//!             ^                |
//!             |             failed(causes)
//!             |                v
//!             +-- backoff <-- eased(cause) <-- unschedulable   (also after FLUSH_AFTER_MS, whatever happens)
//! ```
//!
//! Pure: time is an argument, in milliseconds of a monotonic clock. The actor removes pods that were bound or deleted,
//! so the queue is bounded by the number of unbound pods in the store.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use phalanx_actors::Backoff;

use super::fit::Causes;
use super::gangs::GangId;
use super::remedies::is_tied;
use super::requests::PodInfo;

/// The backoff after the first failure; it doubles with each further one. Kubernetes starts at one second, which alone
/// would exceed the time allowed for replacing a lost node.
pub const BACKOFF_INITIAL_MS: u64 = 50;
pub const BACKOFF_MAX_MS: u64 = 10_000;
/// An unschedulable pod is tried again after this time even when nothing seems to have changed, as in Kubernetes.
pub const FLUSH_AFTER_MS: u64 = 300_000;
/// The queue shrinks its allocation when it is mostly empty and has capacity for more than this many pods.
const ROOM_PODS: usize = 4_096;

/// A pod's UID.
pub type Uid = Arc<str>;

#[derive(Debug, Default)]
pub struct Queue {
    entries: HashMap<Uid, Entry>,
    /// By priority, then in order of arrival. May contain stale entries, which have an outdated ticket.
    active: BinaryHeap<(i32, Reverse<u64>, Uid)>,
    /// By the time at which they become active.
    backoff: BTreeSet<(u64, Uid)>,
    /// By the time at which they are flushed.
    unschedulable: BTreeSet<(u64, Uid)>,
    /// The pods of each gang, which are tried together.
    gangs: HashMap<GangId, BTreeSet<Uid>>,
    tickets: u64,
    /// The last pod that was added. The next one usually has the same template.
    newest: Option<Uid>,
}

#[derive(Debug)]
struct Entry {
    /// Boxed, so that the hash table's unused slots stay small.
    pod: Box<PodInfo>,
    attempts: u32,
    place: Place,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Active {
        ticket: u64,
    },
    Backoff {
        until_ms: u64,
    },
    Unschedulable {
        causes: Causes,
        flush_at_ms: u64,
        backoff_until_ms: u64,
    },
    /// Popped, with no outcome yet. `changed` is set if the pod's requirements change meanwhile.
    InFlight {
        changed: bool,
    },
}

impl Queue {
    pub fn new() -> Queue {
        Queue::default()
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Pods that were tried and fit nowhere.
    pub fn unschedulable_len(&self) -> usize {
        self.unschedulable.len()
    }

    /// The number of pods in backoff.
    pub fn backoff_len(&self) -> usize {
        self.backoff.len()
    }

    pub fn contains(&self, uid: &str) -> bool {
        self.entries.contains_key(uid)
    }

    /// A queued pod, by UID.
    pub fn get(&self, uid: &str) -> Option<&PodInfo> {
        self.entries.get(uid).map(|entry| &*entry.pod)
    }

    /// The UIDs of all queued pods.
    pub fn uids(&self) -> impl Iterator<Item = &Uid> {
        self.entries.keys()
    }

    /// Adds or updates a pending pod. If its requirements are unchanged it keeps its place, so a status update, such as
    /// the scheduler's own condition, causes no retry.
    pub fn add(&mut self, mut pod: PodInfo) {
        let uid = Arc::clone(&pod.uid);
        if let Some(newest) = self.newest.as_ref().and_then(|newest| self.entries.get(newest)) {
            pod.share(&newest.pod);
        }
        self.newest = Some(Arc::clone(&uid));
        let before = self.entries.get(&uid).and_then(|entry| GangId::of(&entry.pod.peer));
        let gang = GangId::of(&pod.peer);
        if before != gang {
            self.quit(before, &uid);
            if let Some(gang) = gang {
                self.gangs.entry(gang).or_default().insert(Arc::clone(&uid));
            }
        }
        match self.entries.get_mut(&uid) {
            Some(entry) if *entry.pod == pod => {}
            Some(entry) if matches!(entry.place, Place::InFlight { .. }) => {
                *entry.pod = pod;
                entry.place = Place::InFlight { changed: true };
            }
            Some(entry) => {
                *entry.pod = pod;
                self.leave(&uid);
                self.activate(&uid);
            }
            None => {
                let entry = Entry { pod: Box::new(pod), attempts: 0, place: Place::Active { ticket: 0 } };
                self.entries.insert(Arc::clone(&uid), entry);
                self.activate(&uid);
            }
        }
    }

    /// Removes a pod that was bound or deleted, or belongs to another scheduler.
    pub fn remove(&mut self, uid: &str) {
        let Some((uid, _)) = self.entries.get_key_value(uid) else { return };
        let uid = Arc::clone(uid);
        self.leave(&uid);
        let entry = self.entries.remove(&uid);
        self.quit(entry.and_then(|entry| GangId::of(&entry.pod.peer)), &uid);
        // Release the memory after a burst of pods.
        let room = self.entries.capacity();
        if room > ROOM_PODS && self.entries.len() < room / 8 {
            self.entries.shrink_to(room / 4);
        }
    }

    fn quit(&mut self, gang: Option<GangId>, uid: &Uid) {
        let Some(gang) = gang else { return };
        if let Some(mates) = self.gangs.get_mut(&gang) {
            mates.remove(uid);
            if mates.is_empty() {
                self.gangs.remove(&gang);
            }
        }
    }

    /// Replaces a pod with the version that was reread before placing it. Later changes are compared with this one.
    pub fn renew(&mut self, pod: &PodInfo) {
        if let Some(entry) = self.entries.get_mut(&pod.uid) {
            entry.pod.constraints = Arc::clone(&pod.constraints);
            entry.pod.volumes = pod.volumes.clone();
        }
    }

    /// Moves the active pods whose volumes tie them to a node ahead of the others of their priority.
    pub(super) fn prefer_tied_by_volumes(&mut self) {
        for (uid, entry) in &mut self.entries {
            if matches!(entry.place, Place::Active { .. }) && !entry.pod.volumes.placed.is_empty() {
                entry.place = Place::Active { ticket: 0 };
                self.active.push((entry.pod.priority, Reverse(0), Arc::clone(uid)));
            }
        }
    }

    /// Takes up to `most` pods to try, in order. The first pod of a gang is followed by all the others, from any
    /// sub-queue and even beyond `most`. Report each one's outcome with `remove`, [`Queue::failed`], [`Queue::refused`]
    /// or [`Queue::again`].
    pub fn pop(&mut self, most: usize, now_ms: u64) -> Vec<PodInfo> {
        self.wake(now_ms);
        let mut popped = Vec::new();
        while popped.len() < most {
            let Some((_, Reverse(ticket), uid)) = self.active.pop() else { break };
            let Some(entry) = self.entries.get_mut(&uid) else { continue };
            if entry.place != (Place::Active { ticket }) {
                continue;
            }
            entry.place = Place::InFlight { changed: false };
            popped.push(PodInfo::clone(&entry.pod));
            let gang = GangId::of(&entry.pod.peer).and_then(|gang| self.gangs.get(&gang));
            for mate in gang.cloned().unwrap_or_default() {
                self.leave(&mate);
                if let Some(entry) = self.entries.get_mut(&mate)
                    && !matches!(entry.place, Place::InFlight { .. })
                {
                    entry.place = Place::InFlight { changed: false };
                    popped.push(PodInfo::clone(&entry.pod));
                }
            }
        }
        popped
    }

    /// Reports that a pod fits nowhere. It waits until one of the causes eases.
    pub fn failed(&mut self, uid: &str, causes: Causes, now_ms: u64) {
        let Some(entry) = self.entries.get_mut(uid) else { return };
        let uid = Arc::clone(&entry.pod.uid);
        let Place::InFlight { changed } = entry.place else { return };
        entry.attempts = entry.attempts.saturating_add(1);
        let backoff_until_ms = now_ms + backoff_ms(entry.attempts);
        if changed {
            self.back_off(&uid, backoff_until_ms);
            return;
        }
        let flush_at_ms = now_ms + FLUSH_AFTER_MS;
        entry.place = Place::Unschedulable { causes, flush_at_ms, backoff_until_ms };
        self.unschedulable.insert((flush_at_ms, uid));
    }

    /// Reports that a pod's binding failed. It is retried after a backoff.
    pub fn refused(&mut self, uid: &str, now_ms: u64) {
        let Some(entry) = self.entries.get_mut(uid) else { return };
        if matches!(entry.place, Place::InFlight { .. }) {
            entry.attempts = entry.attempts.saturating_add(1);
            let until_ms = now_ms + backoff_ms(entry.attempts);
            let uid = Arc::clone(&entry.pod.uid);
            self.back_off(&uid, until_ms);
        }
    }

    /// Reports that a pod's preemption search is unfinished. It is retried shortly, without a growing backoff.
    pub fn again(&mut self, uid: &str, now_ms: u64) {
        let Some(entry) = self.entries.get(uid) else { return };
        if matches!(entry.place, Place::InFlight { .. }) {
            let uid = Arc::clone(&entry.pod.uid);
            self.back_off(&uid, now_ms + BACKOFF_INITIAL_MS);
        }
    }

    /// Reports a cluster change that may remove rejections for these causes.
    pub fn eased(&mut self, causes: Causes, now_ms: u64) {
        if !causes.is_empty() {
            self.wake_those(now_ms, |_, own| own.meets(causes));
        }
    }

    /// Reports a deleted node. Pods that were tied to it still fit nowhere, but their failure message is outdated.
    pub fn node_gone(&mut self, node: &str, now_ms: u64) {
        self.wake_those(now_ms, |pod, _| is_tied(pod, node));
    }

    /// Linear in the number of pending pods. Called when a node changes or a pod ends while some are pending.
    fn wake_those(&mut self, now_ms: u64, is_meant: impl Fn(&PodInfo, Causes) -> bool) {
        let mut moved = Vec::new();
        for (_, uid) in &self.unschedulable {
            let Some(Entry { pod, place: Place::Unschedulable { causes, backoff_until_ms, .. }, .. }) =
                self.entries.get(uid)
            else {
                continue;
            };
            if is_meant(pod, *causes) {
                moved.push((Arc::clone(uid), *backoff_until_ms));
            }
        }
        for (uid, until_ms) in moved {
            self.leave(&uid);
            if until_ms > now_ms {
                self.back_off(&uid, until_ms);
            } else {
                self.activate(&uid);
            }
        }
    }

    /// When `pop` will return a pod without any further event: at once (0), at a given time, or never.
    pub fn next_ms(&self) -> Option<u64> {
        if !self.active.is_empty() {
            return Some(0);
        }
        let backoff = self.backoff.first().map(|(at, _)| *at);
        let flush = self.unschedulable.first().map(|(at, _)| *at);
        backoff.into_iter().chain(flush).min()
    }

    fn wake(&mut self, now_ms: u64) {
        while let Some((at, uid)) = self.backoff.first().cloned() {
            if at > now_ms {
                break;
            }
            self.leave(&uid);
            self.activate(&uid);
        }
        while let Some((at, uid)) = self.unschedulable.first().cloned() {
            if at > now_ms {
                break;
            }
            self.leave(&uid);
            self.activate(&uid);
        }
    }

    fn activate(&mut self, uid: &Uid) {
        self.tickets += 1;
        let ticket = self.tickets;
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.place = Place::Active { ticket };
            self.active.push((entry.pod.priority, Reverse(ticket), Arc::clone(uid)));
        }
    }

    fn back_off(&mut self, uid: &Uid, until_ms: u64) {
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.place = Place::Backoff { until_ms };
            self.backoff.insert((until_ms, Arc::clone(uid)));
        }
    }

    /// Removes the pod from the timed sets. Its entries in `active` become stale.
    fn leave(&mut self, uid: &Uid) {
        match self.entries.get(uid).map(|entry| entry.place) {
            Some(Place::Backoff { until_ms }) => {
                self.backoff.remove(&(until_ms, Arc::clone(uid)));
            }
            Some(Place::Unschedulable { flush_at_ms, .. }) => {
                self.unschedulable.remove(&(flush_at_ms, Arc::clone(uid)));
            }
            _ => {}
        }
    }
}

fn backoff_ms(attempts: u32) -> u64 {
    const PAUSES: Backoff =
        Backoff::doubling(Duration::from_millis(BACKOFF_INITIAL_MS), Duration::from_millis(BACKOFF_MAX_MS));
    PAUSES.delay(attempts.saturating_sub(1), 0.0).as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::super::peers::Peer;
    use super::super::requests::{Constraints, Requests};
    use super::*;

    fn pod(uid: &str, priority: i32) -> PodInfo {
        PodInfo {
            uid: Arc::from(uid),
            namespace: Arc::from("default"),
            name: Arc::from(uid),
            requests: Requests::default(),
            constraints: Arc::new(Constraints::default()),
            group: None,
            peer: Default::default(),
            priority,
            preempts: true,
            images: Default::default(),
            volumes: Default::default(),
            profile: 0,
        }
    }

    fn names(pods: &[PodInfo]) -> Vec<&str> {
        pods.iter().map(|pod| &*pod.name).collect()
    }

    #[test]
    fn pods_come_out_by_priority_and_then_in_order_of_arrival() {
        let mut queue = Queue::new();
        for (uid, priority) in [("a", 0), ("b", 10), ("c", 0), ("d", 10)] {
            queue.add(pod(uid, priority));
        }
        assert_eq!(names(&queue.pop(3, 0)), ["b", "d", "a"]);
        assert_eq!(names(&queue.pop(3, 0)), ["c"]);
        assert!(queue.pop(3, 0).is_empty());
    }

    #[test]
    fn an_unschedulable_pod_waits_for_a_change_that_matters() {
        let mut queue = Queue::new();
        queue.add(pod("a", 0));
        queue.pop(1, 0);
        queue.failed("a", Causes::RESOURCES, 0);
        queue.eased(Causes::TAINT, 10_000);
        assert!(queue.pop(1, 10_000).is_empty());
        queue.eased(Causes::RESOURCES, 10_000);
        assert_eq!(names(&queue.pop(1, 10_000)), ["a"]);
    }

    #[test]
    fn change_during_backoff_is_handled_when_backoff_ends() {
        let mut queue = Queue::new();
        queue.add(pod("a", 0));
        queue.pop(1, 0);
        queue.failed("a", Causes::TAINT, 0);
        queue.eased(Causes::TAINT, 1);
        assert!(queue.pop(1, 1).is_empty());
        assert_eq!(queue.next_ms(), Some(BACKOFF_INITIAL_MS));
        assert_eq!(names(&queue.pop(1, BACKOFF_INITIAL_MS)), ["a"]);
    }

    #[test]
    fn backoff_doubles_to_its_bound() {
        assert_eq!(backoff_ms(1), BACKOFF_INITIAL_MS);
        assert_eq!(backoff_ms(2), 2 * BACKOFF_INITIAL_MS);
        assert_eq!(backoff_ms(60), BACKOFF_MAX_MS);
    }

    #[test]
    fn an_unschedulable_pod_is_flushed_in_the_end() {
        let mut queue = Queue::new();
        queue.add(pod("a", 0));
        queue.pop(1, 0);
        queue.failed("a", Causes::RESOURCES, 7);
        assert_eq!(queue.next_ms(), Some(7 + FLUSH_AFTER_MS));
        assert!(queue.pop(1, FLUSH_AFTER_MS).is_empty());
        assert_eq!(names(&queue.pop(1, 7 + FLUSH_AFTER_MS)), ["a"]);
    }

    #[test]
    fn a_status_update_of_a_waiting_pod_is_no_reason_to_try_again() {
        let mut queue = Queue::new();
        queue.add(pod("a", 0));
        queue.pop(1, 0);
        queue.failed("a", Causes::RESOURCES, 0);
        queue.add(pod("a", 0));
        assert!(queue.pop(1, 1_000).is_empty());
        queue.add(pod("a", 5));
        assert_eq!(names(&queue.pop(1, 1_000)), ["a"]);
    }

    #[test]
    fn pod_is_retried_when_its_requirements_revert() {
        let mut queue = Queue::new();
        queue.add(pod("a", 0));
        let mut waits = queue.pop(1, 0).remove(0);
        waits.volumes.waits = Some("its claim is being written".to_owned());
        queue.renew(&waits);
        queue.failed("a", Causes::NONE, 0);
        queue.add(pod("a", 0));
        assert_eq!(names(&queue.pop(1, 0)), ["a"]);
    }

    #[test]
    fn pods_of_one_template_share_it() {
        let mut queue = Queue::new();
        let labelled = |uid: &str, value: &str| {
            let labels = [("app".to_owned(), value.to_owned())].into();
            PodInfo { peer: Arc::new(Peer { labels, ..Peer::default() }), ..pod(uid, 0) }
        };
        for pod in [labelled("a", "x"), labelled("b", "x"), labelled("c", "y")] {
            queue.add(pod);
        }
        let pods = queue.pop(3, 0);
        assert_eq!(names(&pods), ["a", "b", "c"]);
        assert!(Arc::ptr_eq(&pods[0].peer, &pods[1].peer) && !Arc::ptr_eq(&pods[1].peer, &pods[2].peer));
        assert_eq!(pods[2].peer.labels["app"], "y");
        assert!(Arc::ptr_eq(&pods[0].constraints, &pods[2].constraints));
    }

    #[test]
    fn gang_is_popped_together_from_all_queues() {
        let mut queue = Queue::new();
        let member = |uid: &str, gang: &str| {
            let labels = [("phalanx.dev/gang".to_owned(), gang.to_owned())].into();
            PodInfo { peer: Arc::new(Peer { labels, ..Peer::default() }), ..pod(uid, 0) }
        };
        queue.add(member("a", "g"));
        assert_eq!(names(&queue.pop(9, 0)), ["a"]);
        queue.failed("a", Causes::NONE, 0);
        for pod in [pod("x", 1), member("b", "g"), pod("y", 0), member("c", "g")] {
            queue.add(pod);
        }
        assert_eq!(names(&queue.pop(2, 0)), ["x", "b", "a", "c"]);
        assert_eq!(names(&queue.pop(9, 0)), ["y"], "nobody is out twice");
        queue.refused("a", 0);
        queue.add(member("a", "other"));
        for uid in ["b", "c"] {
            queue.remove(uid);
        }
        assert_eq!(queue.gangs.len(), 1, "only the other one is left");
    }

    #[test]
    fn unfinished_search_is_not_a_failure() {
        let mut queue = Queue::new();
        queue.add(pod("a", 0));
        for turn in 0..9 {
            let now_ms = turn * BACKOFF_INITIAL_MS;
            assert_eq!(queue.pop(1, now_ms).len(), 1);
            queue.again("a", now_ms);
            assert!(queue.pop(1, now_ms).is_empty());
        }
    }

    #[test]
    fn pod_is_never_in_flight_twice() {
        let mut queue = Queue::new();
        queue.add(pod("a", 0));
        assert_eq!(queue.pop(1, 0).len(), 1);
        queue.add(pod("a", 3));
        assert!(queue.pop(1, 0).is_empty());
        queue.refused("a", 0);
        assert_eq!(queue.pop(1, BACKOFF_INITIAL_MS).len(), 1);
    }

    #[test]
    fn a_removed_pod_leaves_nothing_behind() {
        let mut queue = Queue::new();
        for uid in ["a", "b", "c"] {
            queue.add(pod(uid, 0));
        }
        queue.pop(2, 0);
        queue.failed("a", Causes::PORTS, 0);
        queue.refused("b", 0);
        for uid in ["a", "b", "c"] {
            queue.remove(uid);
        }
        assert!(queue.is_empty() && queue.backoff.is_empty() && queue.unschedulable.is_empty());
        assert!(queue.pop(9, u64::MAX).is_empty());
        let many: Vec<String> = (0..2 * ROOM_PODS).map(|uid| uid.to_string()).collect();
        many.iter().for_each(|uid| queue.add(pod(uid, 0)));
        many.iter().for_each(|uid| queue.remove(uid));
        assert!(queue.entries.capacity() <= ROOM_PODS, "nor room for many");
    }
}
