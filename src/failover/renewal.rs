//! The node's side of its lease: a pure core that decides when to renew, with which server, and when the node must
//! fence itself.
//!
//! Fencing is what makes it safe to replace exclusive pods: a node that gets no grant for the time to live stops them
//! itself, before the leader may replace them. The time to live counts from when the *request* was sent, not from when
//! the grant arrived, since the leader's timer started no earlier than that. [`crate::lease`] has the whole argument.
//! Never reads a clock. Driven by `endpoint`.

use std::collections::VecDeque;

use crate::lease::{EARLY_MS, LeaseTimes, Millis, VOUCHED_MS};
use crate::promise::BRIDGE_MS;
use crate::wire::NO_LEASE;

/// The number of unanswered requests to remember. Covers 1.3 s at one request every [`EAGER_MS`], and otherwise more
/// than a whole lease.
const OUTSTANDING_MAX: usize = 64;
/// The minimum interval between renewals, in milliseconds, until the first grant after the node's start or from a new
/// leader.
const EAGER_MS: Millis = 20;
/// The longest interval between ticks, in milliseconds. Timers stop while a machine is suspended, and the node must
/// notice a lapse as soon as its shims do. Also bounds the delay of the first renewal after the lease becomes needed.
const REST_MS_MAX: Millis = 50;

/// An input of the node's core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RenewalEvent {
    /// The leader granted request `seq`.
    Granted {
        /// The leader's node.
        leader: String,
        /// The leader's Raft term. A grant from an older term is ignored.
        term: u64,
        /// The request's sequence number.
        seq: u64,
        /// If this node is the leader: the time of its quorum's last response. The lease counts from then, because the
        /// next leader assumes so.
        heard: Option<Millis>,
    },
    /// The leader granted request `seq`, and another server relayed the grant.
    Passed {
        /// The leader's node.
        leader: String,
        /// The leader's Raft term.
        term: u64,
        /// The request's sequence number.
        seq: u64,
    },
    /// The leader has declared this node lost. The node's own clock may show no lapse, because a virtual machine's
    /// clocks stop while it is paused.
    Lapsed {
        /// The leader's Raft term.
        term: u64,
        /// How often in this term; at least 1.
        times: u32,
    },
    /// A server names the leader: itself, or the one that it follows.
    Leader {
        /// The leader's node.
        leader: String,
        /// The leader's Raft term.
        term: u64,
        /// The message comes from the leader itself, which grants leases from now on.
        begins: bool,
    },
    /// This node has stopped leading. Its grants to itself in the last `silent_ms` are void: it may already have lost
    /// its quorum, and its successor assumes so (see [`crate::lease::LeaseTable::deposed`]).
    Deposed {
        /// How long a leader may continue without a response from its quorum, in milliseconds.
        silent_ms: Millis,
    },
    /// A majority of servers has promised the lease. This extends a lease that is still held, but never revives one.
    Promised {
        /// When the promise expires.
        until: Millis,
    },
    /// The node's previous process left a lease.
    Inherited {
        /// When that lease expires.
        until: Millis,
    },
    /// Time passed.
    Tick,
}

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RenewalAction {
    /// Send a renewal to one node.
    Renew {
        /// The leader as this node knows it.
        to: String,
        /// Echoed in the grant.
        seq: u64,
    },
    /// The leader is unknown or silent: send a renewal to every server.
    RenewAll {
        /// Echoed in the grant.
        seq: u64,
    },
    /// The lease has lapsed: stop exclusive pods now.
    Fence,
    /// The lease is held again.
    Unfence,
    /// Another node leads now: open the session with it.
    Follow {
        /// The leader's node.
        leader: String,
        /// The leader's Raft term.
        term: u64,
    },
}

/// The node's view of its own lease.
#[derive(Debug)]
pub struct Renewal {
    times: LeaseTimes,
    leader: Option<String>,
    term: u64,
    seq: u64,
    sent: VecDeque<(u64, Millis)>,
    /// The time from which the newest grant counts; normally when its request was sent.
    granted: Millis,
    last_sent: Option<Millis>,
    /// The node has pods that must not outlive the lease.
    is_needed: bool,
    /// The newest term whose leader has announced itself.
    begun_term: u64,
    /// The newest term in which a lease was granted.
    granted_term: u64,
    /// When this incarnation of the node was first granted its lease.
    since: Option<Millis>,
    /// The newest grant came from this node itself.
    is_own: bool,
    fenced: bool,
    /// The term and count of the newest [`RenewalEvent::Lapsed`].
    lapsed: (u64, u32),
    /// The node noticed the lapse itself and has had at most one grant since, so the leader's report of it is
    /// redundant.
    noticed: bool,
    /// Until when promises hold the lease, regardless of grants.
    promised_until: Millis,
    /// When the first grant arrived, even if it extended no lease.
    first_answered: Option<Millis>,
    /// When the last grant arrived, however late.
    answered: Option<Millis>,
    /// The newest grant shows that the leader is too far from its quorum, not this node from the leader.
    is_leader_far: bool,
    /// The newest grant was relayed by another server.
    is_passed: bool,
    /// Set only by the deprecated [`Renewal::await_leader`].
    awaits_leader: bool,
    /// Until then, renewals go only to the leader, even if it is silent. Zero unless `awaits_leader` has been set.
    leader_alone_until: Millis,
}

impl Renewal {
    /// Starts without a lease: exclusive pods wait for the first grant.
    pub fn new(times: LeaseTimes, now: Millis) -> Self {
        Self {
            times,
            leader: None,
            term: 0,
            seq: 0,
            sent: VecDeque::new(),
            granted: now,
            last_sent: None,
            is_needed: false,
            begun_term: 0,
            granted_term: 0,
            since: None,
            is_own: false,
            fenced: true,
            lapsed: (0, 0),
            noticed: true,
            promised_until: 0,
            first_answered: None,
            answered: None,
            is_leader_far: false,
            is_passed: false,
            awaits_leader: false,
            leader_alone_until: 0,
        }
    }

    /// Sets whether exclusive pods are assigned to this node. Takes effect at the next tick.
    pub fn need(&mut self, is_needed: bool) {
        self.is_needed = is_needed;
    }

    /// Sets whether pods on this node wait for a session with the leader. While they do, the node ignores relayed
    /// grants, and after each one renews only with the leader until the lease would be over.
    #[deprecated(note = "no longer needed: agents reach the leader through any server")]
    pub fn await_leader(&mut self, awaits: bool) {
        self.awaits_leader = awaits;
    }

    /// Whether promises from the servers are needed now, and would be valid.
    pub fn may_ask_servers(&self, now: Millis) -> bool {
        self.is_needed && !self.fenced && self.since.is_some() && now.saturating_sub(self.granted) < BRIDGE_MS
    }

    /// Whether the node needs its lease and several renewals have gone unanswered.
    pub fn is_overdue(&self, now: Millis) -> bool {
        now.saturating_sub(self.granted) >= self.times.renew_ms
    }

    /// Whether the lease has lapsed in a way that matters. On a distant node every grant arrives too late, which is
    /// harmless while no pod needs the lease.
    pub fn is_cut_off(&self, now: Millis) -> bool {
        self.fenced
            && ((self.is_needed && !self.is_leader_far)
                || self.answered.is_none_or(|at| now.saturating_sub(at) >= self.times.suspect_ms))
    }

    /// Whether a leader with a quorum answers this node. Over long distances it may do so without granting a lease.
    pub(crate) fn is_in_touch(&self, now: Millis) -> bool {
        self.leader.is_some() && (!self.fenced || self.answered_until().is_some_and(|until| now < until))
    }

    /// Until when the last grant shows that there is a leader.
    pub(crate) fn answered_until(&self) -> Option<Millis> {
        self.answered.map(|at| at.saturating_add(self.lasts_ms()))
    }

    /// Whether the node has pods that cannot run, because its leader is too far from its quorum to grant leases.
    pub(crate) fn is_denied(&self, now: Millis) -> bool {
        self.fenced && self.is_needed && self.is_leader_far && self.is_in_touch(now)
    }

    /// When a leader first answered this incarnation of the node, if ever.
    pub(crate) fn first_answered(&self) -> Option<Millis> {
        self.first_answered
    }

    /// The leader, as far as this node knows.
    pub fn leader(&self) -> Option<&str> {
        self.leader.as_deref()
    }

    /// When this incarnation of the node was first granted its lease, if ever.
    pub fn since(&self) -> Option<Millis> {
        self.since
    }

    /// Until when the lease is held if nothing more is granted; `None` before the first grant.
    pub fn held_until(&self) -> Option<Millis> {
        let granted = self.since.map(|_| self.granted.saturating_add(self.lasts_ms()));
        granted.max((self.promised_until > 0).then_some(self.promised_until))
    }

    fn is_held(&self, now: Millis) -> bool {
        self.held_until().is_some_and(|until| now < until)
    }

    fn lasts_ms(&self) -> Millis {
        self.times.ttl_ms.saturating_sub(EARLY_MS)
    }

    /// The renewal interval. A fenced node uses the long one: its exclusive pods have already stopped, and there may be
    /// no leader for a long time.
    fn period_ms(&self) -> Millis {
        if self.is_needed && !self.fenced { self.times.renew_needed_ms } else { self.times.renew_ms }
    }

    /// Whether the node must assume that it has been declared lost.
    pub fn fenced(&self) -> bool {
        self.fenced
    }

    /// The milliseconds until the next [`RenewalEvent::Tick`] is due, unless another event comes first.
    pub fn rest_ms(&self, now: Millis) -> Millis {
        let Some(sent) = self.last_sent else { return 0 };
        let eager = sent.saturating_add(EAGER_MS);
        let mut due = if self.first_answered.is_some() { sent.saturating_add(self.period_ms()) } else { eager };
        if !self.fenced {
            due = due.min(self.held_until().unwrap_or_default());
        }
        if self.is_own && !self.fenced {
            due = due.min(eager.max(self.granted.saturating_add(self.times.renew_ms)));
        }
        due.saturating_sub(now).min(REST_MS_MAX)
    }

    /// Handles one event and returns the actions to perform.
    pub fn on_event(&mut self, event: RenewalEvent, now: Millis) -> Vec<RenewalAction> {
        let mut out = Vec::new();
        // Check this first: a grant that arrives after the lapse must not hide it.
        if !self.fenced && !self.is_held(now) {
            (self.fenced, self.noticed) = (true, true);
            out.push(RenewalAction::Fence);
        }
        match event {
            RenewalEvent::Leader { leader, term, begins } => {
                // Raft tells a follower about a new leader before that leader grants anything. So renew again when the
                // leader announces itself, without waiting for the next interval.
                let ungranted = term == self.term && self.granted_term < term;
                // Renew at once on its first announcement only. Otherwise each response would trigger the next request
                // without a pause.
                let is_first = begins && self.begun_term < term;
                if is_first {
                    self.begun_term = term;
                }
                let rested = is_first || self.last_sent.is_none_or(|at| now.saturating_sub(at) >= EAGER_MS);
                if self.follow(leader, term, &mut out) || (ungranted && rested) {
                    self.renew(now, &mut out);
                }
            }
            RenewalEvent::Granted { term, .. } | RenewalEvent::Passed { term, .. } if term < self.term => {}
            RenewalEvent::Passed { leader, term, .. } if self.awaits_leader => {
                self.follow(leader, term, &mut out);
                // Until peers can no longer vouch for the node, and the last lease that they obtained has expired.
                self.leader_alone_until = now.saturating_add(VOUCHED_MS + 2 * self.times.ttl_ms);
            }
            RenewalEvent::Passed { leader, term, seq } => {
                // Unless the leader's direct answer, or another server's, arrived first.
                let is_passed = self.is_passed || self.sent.iter().any(|(sent, _)| *sent == seq);
                out.extend(self.on_event(RenewalEvent::Granted { leader, term, seq, heard: None }, now));
                self.is_passed = is_passed;
            }
            RenewalEvent::Granted { leader, term, seq, heard } => {
                self.follow(leader, term, &mut out);
                (self.granted_term, self.answered, self.is_passed) = (term, Some(now), false);
                self.first_answered.get_or_insert(now);
                self.is_leader_far = seq == NO_LEASE || heard.is_some_and(|at| at + self.times.renew_ms < now);
                self.leader_alone_until = 0;
                if let Some(at) = self.sent.iter().find(|(s, _)| *s == seq).map(|(_, at)| *at) {
                    self.granted = self.granted.max(heard.map_or(at, |heard| heard.min(at)));
                    self.sent.retain(|(s, _)| *s > seq);
                    (self.since, self.is_own) = (self.since.or(Some(now)), heard.is_some());
                }
                if !self.fenced {
                    self.noticed = false;
                } else if self.is_held(now) {
                    self.fenced = false;
                    out.push(RenewalAction::Unfence);
                }
            }
            RenewalEvent::Lapsed { term, times } => {
                if term < self.term || (term, times) <= self.lapsed {
                    return out;
                }
                self.lapsed = (term, times);
                if !self.noticed && !self.fenced {
                    (self.fenced, self.noticed) = (true, true);
                    self.granted = self.granted.min(now.saturating_sub(self.times.ttl_ms));
                    self.promised_until = 0;
                    out.push(RenewalAction::Fence);
                }
            }
            RenewalEvent::Deposed { silent_ms } => {
                let heard = now.saturating_sub(silent_ms);
                self.granted = self.granted.min(heard);
                // A grant to itself that is still in flight must not undo this.
                self.sent.clear();
            }
            RenewalEvent::Promised { until } => {
                if !self.fenced {
                    self.promised_until = self.promised_until.max(until);
                }
            }
            RenewalEvent::Inherited { until } => {
                if now < until {
                    self.promised_until = self.promised_until.max(until);
                    if std::mem::take(&mut self.fenced) {
                        out.push(RenewalAction::Unfence);
                    }
                }
            }
            RenewalEvent::Tick => {
                // A node that is starting probably has no connection yet.
                let is_eager = self.first_answered.is_none() || self.is_late(now);
                let period = if is_eager { EAGER_MS } else { self.period_ms() };
                if self.last_sent.is_none_or(|at| now.saturating_sub(at) >= period) {
                    self.renew(now, &mut out);
                }
            }
        }
        out
    }

    /// Whether a leader should renew its own lease early. If its quorum responds late, its grant to itself counts from
    /// well before the request, and a single request during a gap in the quorum would cost a busy leader its lease.
    /// Compares with the long interval, because the quorum's response is often as old as the short one.
    fn is_late(&self, now: Millis) -> bool {
        self.is_own && !self.fenced && now.saturating_sub(self.granted) >= self.times.renew_ms
    }

    /// Follows `leader`. Returns whether it is a new leader.
    fn follow(&mut self, leader: String, term: u64, out: &mut Vec<RenewalAction>) -> bool {
        if term < self.term || (term == self.term && self.leader.is_some()) {
            return false;
        }
        (self.term, self.leader_alone_until) = (term, 0);
        self.leader = Some(leader.clone());
        out.push(RenewalAction::Follow { leader, term });
        true
    }

    fn renew(&mut self, now: Millis, out: &mut Vec<RenewalAction>) {
        self.seq += 1;
        self.last_sent = Some(now);
        if self.sent.len() == OUTSTANDING_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((self.seq, now));
        // One unanswered renewal may be a lost datagram; a second suggests that the leader is gone. Use the long
        // interval even when renewing at the short one: on a slow network some renewals are always in flight, and each
        // broadcast costs a dozen datagrams. While grants are relayed, broadcast every renewal, or one late answer
        // would end the lease.
        let silent = self.is_passed || now.saturating_sub(self.granted) >= self.times.renew_ms * 2;
        match &self.leader {
            Some(leader) if !silent || now < self.leader_alone_until => {
                out.push(RenewalAction::Renew { to: leader.clone(), seq: self.seq })
            }
            _ => out.push(RenewalAction::RenewAll { seq: self.seq }),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn granted(term: u64, seq: u64) -> RenewalEvent {
        RenewalEvent::Granted { leader: format!("n{term}"), term, seq, heard: None }
    }

    /// Ticks every 25 ms until `to`, and grants each request.
    fn settle(r: &mut Renewal, to: Millis) {
        for now in (0..=to).step_by(25) {
            for action in r.on_event(RenewalEvent::Tick, now) {
                if let RenewalAction::Renew { seq, .. } | RenewalAction::RenewAll { seq } = action {
                    r.on_event(granted(1, seq), now);
                }
            }
        }
    }

    /// The timed actions of a node whose leader is partitioned at `cut` and whose next leader starts at `begins`. `latency`
    /// is the one-way latency.
    fn change(is_needed: bool, latency: Millis, cut: Millis, begins: Millis) -> Vec<(Millis, RenewalAction)> {
        let mut r = Renewal::new(LeaseTimes::default(), 0);
        r.need(is_needed);
        let mut answers: BTreeMap<Millis, RenewalEvent> = BTreeMap::new();
        let (mut next_tick, mut done) = (0, Vec::new());
        for now in 0..begins + 500 {
            let mut events: Vec<RenewalEvent> = answers.remove(&now).into_iter().collect();
            if now == begins + latency {
                events.push(RenewalEvent::Leader { leader: "n2".into(), term: 2, begins: true });
            }
            let is_due = now >= next_tick;
            if is_due {
                events.push(RenewalEvent::Tick);
            }
            for event in events {
                for action in r.on_event(event, now) {
                    let answered = now + 2 * latency;
                    let term = if answered < cut { 1 } else { 2 };
                    if let RenewalAction::Renew { seq, .. } | RenewalAction::RenewAll { seq } = action
                        && (term == 1 || now >= begins + latency)
                    {
                        answers.insert(answered, granted(term, seq));
                    }
                    done.push((now, action));
                }
            }
            if is_due {
                next_tick = now + r.rest_ms(now).max(1);
            }
        }
        done
    }

    #[test]
    fn a_leader_change_fences_no_node_and_a_slow_one_spares_nodes_needing_their_lease() {
        const USUAL_MS: Millis = 270;
        const LATE_MS: Millis = 370;
        let fenced = |is_needed: bool, silent_ms: Millis| {
            let mut cuts = 1_000..1_000 + LeaseTimes::default().renew_ms;
            let is_fence = |(_, action): &(Millis, RenewalAction)| *action == RenewalAction::Fence;
            cuts.find(|cut| change(is_needed, 1, *cut, cut + silent_ms).iter().any(is_fence))
        };
        assert_eq!([fenced(false, USUAL_MS), fenced(true, LATE_MS)], [None; 2]);
        assert!(fenced(false, LATE_MS).is_some(), "others have nothing that would end");
    }

    #[test]
    fn high_latency_grants_count_and_frequent_renewals_are_not_broadcast() {
        const END: Millis = 3_000;
        for is_needed in [false, true] {
            let mut done = change(is_needed, 100, END, END);
            done.retain(|(now, _)| (500..END).contains(now));
            let count = |is: fn(&RenewalAction) -> bool| done.iter().filter(|(_, action)| is(action)).count();
            assert_eq!(count(|action| *action == RenewalAction::Fence), 0);
            if is_needed {
                assert_eq!(count(|action| matches!(action, RenewalAction::Renew { .. })), done.len());
                assert_eq!(done.len(), 50, "one each 50 ms");
            }
        }
    }

    #[test]
    fn a_new_leader_is_asked_immediately_despite_a_recent_request() {
        let mut r = Renewal::new(LeaseTimes::default(), 0);
        settle(&mut r, 300);
        let leads = |begins| RenewalEvent::Leader { leader: "n2".into(), term: 2, begins };
        // Other servers announce the leader before it can grant anything.
        assert_eq!(r.on_event(leads(false), 310).len(), 2, "followed, and asked");
        assert_eq!(r.on_event(leads(false), 311), []);
        assert!(matches!(r.on_event(leads(true), 312)[..], [RenewalAction::Renew { .. }]));
        assert_eq!(r.on_event(leads(true), 313), [], "an answer does not lead to the next question");
    }

    /// The request that is sent at `now`, and whether it goes to every server.
    fn ask(r: &mut Renewal, now: Millis) -> (u64, bool) {
        match r.on_event(RenewalEvent::Tick, now).last() {
            Some(RenewalAction::RenewAll { seq }) => (*seq, true),
            Some(RenewalAction::Renew { seq, .. }) => (*seq, false),
            other => panic!("{other:?} at {now}"),
        }
    }

    fn passed(seq: u64) -> RenewalEvent {
        RenewalEvent::Passed { leader: "n1".into(), term: 1, seq }
    }

    /// A node that got a direct grant at 0, and a relayed one at `now`.
    fn passed_at(now: Millis) -> Renewal {
        let mut r = Renewal::new(LeaseTimes::default(), 0);
        settle(&mut r, 0);
        let (seq, _) = ask(&mut r, now);
        r.on_event(passed(seq), now);
        r
    }

    #[test]
    fn a_node_with_a_relayed_lease_asks_all_servers_until_the_leader_answers_directly() {
        let mut r = passed_at(400);
        assert_eq!(r.held_until(), Some(840));
        let (seq, asks_all) = ask(&mut r, 550);
        assert!(asks_all);
        r.on_event(granted(1, seq), 551);
        r.on_event(passed(seq), 552);
        assert!(!ask(&mut r, 700).1);
        assert!(!passed_at(1_000).fenced(), "also after a lapse");
    }

    #[test]
    #[allow(deprecated)]
    fn a_node_that_awaits_the_leader_ignores_relayed_grants() {
        let mut r = Renewal::new(LeaseTimes::default(), 0);
        settle(&mut r, 0);
        r.await_leader(true);
        let (seq, _) = ask(&mut r, 1_000);
        r.on_event(passed(seq), 1_000);
        assert!(r.fenced());
        let lost_by = 1_000 + VOUCHED_MS + LeaseTimes::default().ttl_ms;
        assert_eq!([1_150, lost_by, lost_by + 1_000].map(|now| ask(&mut r, now).1), [false, false, true]);
    }

    #[test]
    fn a_promise_extends_a_held_lease_but_does_not_revive_an_expired_one() {
        let mut r = Renewal::new(LeaseTimes::default(), 0);
        r.need(true);
        settle(&mut r, 0);
        r.on_event(RenewalEvent::Promised { until: 800 }, 400);
        r.on_event(RenewalEvent::Deposed { silent_ms: 160 }, 500);
        assert_eq!((r.held_until(), r.fenced(), r.may_ask_servers(500)), (Some(800), false, true));
        assert!(!r.may_ask_servers(BRIDGE_MS));
        assert_eq!(r.on_event(RenewalEvent::Promised { until: 1_200 }, 800), [RenewalAction::Fence]);
        assert_eq!((r.held_until(), r.may_ask_servers(800)), (Some(800), false));
    }

    #[test]
    fn a_restarted_node_keeps_an_inherited_lease_until_its_first_grant() {
        let mut r = Renewal::new(LeaseTimes::default(), 0);
        assert_eq!(r.on_event(RenewalEvent::Inherited { until: 0 }, 0), []);
        assert_eq!(r.on_event(RenewalEvent::Inherited { until: 3_000 }, 0), [RenewalAction::Unfence]);
        let (seq, _) = ask(&mut r, 2_900);
        assert!(!r.on_event(granted(1, seq), 2_901).contains(&RenewalAction::Fence));
        assert_eq!(r.held_until(), Some(3_340));
    }

    #[test]
    fn a_distant_node_is_not_cut_off_unless_a_pod_needs_its_lease() {
        let mut r = Renewal::new(LeaseTimes::default(), 0);
        let (seq, _) = ask(&mut r, 0);
        r.on_event(granted(1, seq), 500);
        assert_eq!((r.fenced(), r.is_cut_off(600), r.is_cut_off(1_000)), (true, false, true));
        r.need(true);
        assert!(r.is_cut_off(600));
    }

    #[test]
    fn a_new_node_asks_all_servers_and_then_only_the_leader() {
        let mut r = Renewal::new(LeaseTimes::default(), 0);
        assert_eq!(r.on_event(RenewalEvent::Tick, 0), [RenewalAction::RenewAll { seq: 1 }]);
        assert!(r.fenced(), "not held before it is granted");
        let follow = RenewalAction::Follow { leader: "n1".into(), term: 1 };
        assert_eq!(r.on_event(granted(1, 1), 5), [follow, RenewalAction::Unfence]);
        assert_eq!(r.on_event(RenewalEvent::Tick, 100), []);
        assert_eq!(r.on_event(RenewalEvent::Tick, 150), [RenewalAction::Renew { to: "n1".into(), seq: 2 }]);
    }

    #[test]
    fn a_node_is_fenced_one_ttl_after_its_last_granted_request() {
        let mut r = Renewal::new(LeaseTimes::default(), 0);
        settle(&mut r, 900);
        let mut fenced_at = None;
        for now in (925..2_000).step_by(25) {
            if r.on_event(RenewalEvent::Tick, now).contains(&RenewalAction::Fence) {
                assert_eq!(fenced_at.replace(now), None, "once");
            }
        }
        assert_eq!(fenced_at, Some(1_350), "the last granted request went out at 900");
    }

    #[test]
    fn a_node_sleeps_exactly_until_its_next_deadline() {
        for is_needed in [false, true] {
            let mut r = Renewal::new(LeaseTimes::default(), 0);
            r.need(is_needed);
            let mut ticks = 0;
            // First granted at once; then by itself, as a leader whose quorum responds late; then not at all, until
            // after it is fenced.
            for now in 0..3_000 {
                let rest_ms = r.rest_ms(now);
                ticks += u64::from(rest_ms == 0);
                let actions = r.on_event(RenewalEvent::Tick, now);
                assert_eq!(rest_ms == 0, !actions.is_empty(), "{now} ms: {actions:?}");
                for action in actions {
                    if let RenewalAction::Renew { seq, .. } | RenewalAction::RenewAll { seq } = action
                        && now < 2_000
                    {
                        let heard = (now >= 1_000).then(|| now - 140);
                        r.on_event(RenewalEvent::Granted { leader: "n1".into(), term: 1, seq, heard }, now);
                    }
                }
            }
            assert!(r.fenced());
            assert!(ticks < 3_000 / EAGER_MS, "{ticks} ticks");
        }
    }

    #[test]
    fn a_grant_that_comes_too_late_does_not_lift_the_fence() {
        let mut r = Renewal::new(LeaseTimes::default(), 0);
        r.on_event(RenewalEvent::Tick, 0);
        r.on_event(RenewalEvent::Tick, 450);
        assert!(r.fenced());
        r.on_event(granted(1, 1), 600);
        assert!(r.fenced(), "request 1 went out 600 ms ago");
        assert!(r.on_event(granted(1, 2), 610).contains(&RenewalAction::Unfence));
    }

    #[test]
    fn a_deposed_leader_is_fenced_before_its_successor_may_replace_it() {
        use crate::lease::{LeaseAction, LeaseEvent, LeaseTable};
        let times = LeaseTimes::default();
        let mut r = Renewal::new(times.clone(), 0);
        settle(&mut r, 900);
        // It lost its quorum at 700 and notices at 900, when its successor may already have been elected.
        r.on_event(RenewalEvent::Deposed { silent_ms: 200 }, 900);
        r.on_event(granted(1, 7), 901);
        let mut table = LeaseTable::new("n2", times, [("n1".to_owned(), 1), ("n2".to_owned(), 1)], 900);
        table.deposed("n1", 200);
        let (mut fenced, mut lost) = (None, None);
        for now in (915..2_000).step_by(15) {
            if r.on_event(RenewalEvent::Tick, now).contains(&RenewalAction::Fence) {
                fenced = fenced.or(Some(now));
            }
            table.on_event(LeaseEvent::Renewed { node: "n2".into(), incarnation: 1 }, now);
            for action in table.on_event(LeaseEvent::Tick, now) {
                match action {
                    LeaseAction::Probe { node, .. } => {
                        table.on_event(LeaseEvent::Probed { node, by: "n2".into(), reached: false }, now);
                    }
                    LeaseAction::Lost { .. } => lost = lost.or(Some(now)),
                    _ => {}
                }
            }
        }
        assert_eq!((fenced, lost), (Some(1_140), Some(1_155)), "counted from 700, and not from the election");
    }

    #[test]
    fn a_leader_with_a_slow_quorum_renews_its_own_lease_early() {
        let own = |seq, heard| RenewalEvent::Granted { leader: "n1".into(), term: 1, seq, heard: Some(heard) };
        let mut r = Renewal::new(LeaseTimes::default(), 0);
        r.on_event(RenewalEvent::Tick, 1_000);
        r.on_event(own(1, 860), 1_000);
        assert_eq!(r.held_until(), Some(1_300));
        assert_eq!(r.on_event(RenewalEvent::Tick, 1_015), [], "asked a moment ago");
        assert_eq!(r.on_event(RenewalEvent::Tick, 1_030), [RenewalAction::Renew { to: "n1".into(), seq: 2 }]);
        r.on_event(own(2, 1_005), 1_030);
        assert_eq!(r.held_until(), Some(1_445));
        assert_eq!(r.on_event(RenewalEvent::Tick, 1_150), []);
    }

    #[test]
    fn a_grant_between_two_ticks_does_not_hide_that_the_lease_had_lapsed() {
        let mut r = Renewal::new(LeaseTimes::default(), 0);
        r.on_event(RenewalEvent::Tick, 0);
        r.on_event(granted(1, 1), 1);
        r.on_event(RenewalEvent::Tick, 430);
        assert_eq!(r.on_event(granted(1, 2), 455), [RenewalAction::Fence, RenewalAction::Unfence]);
    }

    #[test]
    fn a_node_whose_clocks_paused_learns_it_was_replaced_and_is_not_fenced_twice() {
        let lapsed = |times| RenewalEvent::Lapsed { term: 1, times };
        let mut r = Renewal::new(LeaseTimes::default(), 0);
        settle(&mut r, 900);
        assert_eq!(r.held_until(), Some(1_340));
        // After this the node is paused for a minute, without noticing.
        let [RenewalAction::Renew { seq, .. }] = r.on_event(RenewalEvent::Tick, 1_050)[..] else {
            panic!("no renewal")
        };
        assert_eq!(r.on_event(lapsed(1), 1_060), [RenewalAction::Fence]);
        assert!(r.held_until().is_some_and(|until| until <= 1_060), "its shims hear it, too");
        assert_eq!(r.on_event(granted(1, seq), 1_061), [RenewalAction::Unfence]);
        assert_eq!(r.on_event(lapsed(1), 1_200), [], "told with each grant");

        // Partitioned for a second. The node notices that itself, whichever event comes first.
        r.on_event(RenewalEvent::Tick, 2_200);
        assert!(r.fenced());
        assert_eq!(r.on_event(granted(1, r.seq), 2_201), [RenewalAction::Unfence]);
        assert_eq!(r.on_event(lapsed(2), 2_202), []);
    }

    #[test]
    fn a_new_leader_is_followed_and_asked_at_once_and_an_old_one_is_not() {
        let mut r = Renewal::new(LeaseTimes::default(), 0);
        settle(&mut r, 300);
        let actions = r.on_event(RenewalEvent::Leader { leader: "n2".into(), term: 2, begins: false }, 310);
        assert_eq!(actions.len(), 2);
        assert!(matches!(&actions[1], RenewalAction::Renew { to, .. } if to == "n2"));
        assert_eq!(r.on_event(RenewalEvent::Leader { leader: "n1".into(), term: 1, begins: false }, 320), []);
        let again = || RenewalEvent::Leader { leader: "n2".into(), term: 2, begins: false };
        assert_eq!(r.on_event(again(), 325), [], "asked a moment ago");
        assert!(matches!(r.on_event(again(), 331)[..], [RenewalAction::Renew { .. }]), "nothing was granted yet");
        r.on_event(granted(2, 5), 340);
        assert_eq!(r.on_event(again(), 400), []);
        assert_eq!(r.leader(), Some("n2"));
        assert_eq!(r.on_event(granted(1, 99), 330), []);
    }
}
