//! The node's side of its lease: a pure core that decides when to renew, with which server, and when the node must
//! fence itself.
//!
//! Fencing is what makes it safe to replace exclusive pods: a node that gets no grant for the time to live stops them
//! itself, before the leader may replace them. The time to live counts from when the *request* was sent, not from when
//! the grant arrived, since the leader's timer started no earlier than that. [`crate::lease`] has the whole argument.
//! In a large cluster, a node without exclusive pods holds no lease and renews rarely (`rest`).
//!
//! Never reads a clock. Driven by `endpoint`.

use std::collections::VecDeque;

use crate::lease::{EARLY_MS, LeaseTimes, Millis};
use crate::promise::BRIDGE_MS;
use crate::rest::{Pace, Resting};
use crate::wire::NO_LEASE;

/// The number of unanswered requests to remember. Covers 1.3 s at one request every [`EAGER_MS`], and otherwise more
/// than a whole lease.
const OUTSTANDING_MAX: usize = 64;
/// The minimum interval between renewals, in milliseconds, until the first grant after the node's start or from a new
/// leader.
const EAGER_MS: Millis = 20;
/// The longest interval between ticks, in milliseconds. Timers stop while a machine is suspended, and the node must
/// notice a lapse as soon as its shims do.
const REST_MS_MAX: Millis = 50;
/// The same for a resting node, which has no lease that could lapse.
const RESTING_TICK_MS: Millis = 500;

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
    /// When the last grant arrived, however late. A resting node expects the next one later, and adds that time.
    answered: Option<Millis>,
    /// The newest grant shows that the leader is too far from its quorum, not this node from the leader.
    is_leader_far: bool,
    /// The newest grant was relayed by another server.
    is_passed: bool,
    resting: Resting,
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
            resting: Resting::default(),
        }
    }

    /// Sets whether exclusive pods are assigned to this node. Takes effect at the next tick.
    pub fn need(&mut self, is_needed: bool) {
        self.is_needed = is_needed;
    }

    /// Sets the pace that the leader of `term` asks for. Returns whether that starts or ends the rest.
    pub(crate) fn set_pace(&mut self, pace: Option<Pace>, term: u64) -> bool {
        let had_pace = self.has_pace();
        if term >= self.term {
            self.resting.set_pace(pace, term);
        }
        self.has_pace() != had_pace
    }

    /// Sets whether a neighbor would report this node's silence.
    pub(crate) fn set_watched(&mut self, is_watched: bool) {
        self.resting.set_watched(is_watched);
    }

    /// Sets a number that differs between nodes, to spread their renewals.
    pub(crate) fn set_spread(&mut self, spread: u64) {
        self.resting.set_spread(spread);
    }

    /// Whether a new connection to `node` may lead to the leader, which has not heard from this node for a while.
    pub(crate) fn seeks_leader(&self, node: &str, now: Millis) -> bool {
        self.leader() == Some(node) || self.resting.awaits_answer() || !self.is_in_touch(now)
    }

    /// Whether a silent connection to `server` should be closed soon. A resting node can wait, unless a relay works
    /// where that connection does not: under overload, thousands of new connections would only add to the load.
    pub(crate) fn doubts_connection(&self, server: &str) -> bool {
        !self.rests() || (self.is_passed && self.leader() == Some(server))
    }

    /// Makes a resting node renew now, and lose touch as soon as any other node would unless the leader answers.
    pub(crate) fn doubt_contact(&mut self, now: Millis) {
        if self.rests() {
            self.answered = self.answered.map(|at| at.min(now));
            self.resting.cut_short(&self.times);
        }
    }

    pub(crate) fn has_pace(&self) -> bool {
        self.resting.has_pace()
    }

    /// Whether the node's renewals are rare, and extend no lease.
    pub(crate) fn rests(&self) -> bool {
        self.has_pace() && !self.is_needed
    }

    /// Returns the sequence number of a renewal for a server that has pinged this node, if it rests.
    pub(crate) fn answer_ping(&mut self, now: Millis) -> Option<u64> {
        self.rests().then(|| self.resting.answer_ping(&self.times).mark(self.next_seq(now)))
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
        if self.rests() {
            self.resting.period_ms(&self.times)
        } else if self.resting.has_announced() {
            // The rest has just ended, and a fenced pod may be waiting.
            0
        } else if self.first_answered.is_none() {
            // A node that is starting probably has no connection yet.
            EAGER_MS
        } else if self.is_needed && !self.fenced {
            self.times.renew_needed_ms
        } else {
            self.times.renew_ms
        }
    }

    /// Whether the node must assume that it has been declared lost.
    pub fn fenced(&self) -> bool {
        self.fenced
    }

    /// The milliseconds until the next [`RenewalEvent::Tick`] is due, unless another event comes first.
    pub fn rest_ms(&self, now: Millis) -> Millis {
        let Some(sent) = self.last_sent else { return 0 };
        let eager = sent.saturating_add(EAGER_MS);
        let mut due = sent.saturating_add(self.period_ms());
        if !self.fenced {
            due = due.min(self.held_until().unwrap_or_default());
        }
        if self.is_own && !self.fenced {
            due = due.min(eager.max(self.granted.saturating_add(self.times.renew_ms)));
        }
        let most_ms = if self.rests() && self.fenced { RESTING_TICK_MS } else { REST_MS_MAX };
        due.saturating_sub(now).min(most_ms)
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
                // Thousands of resting nodes would overload a new leader that way.
                let may_repeat = !self.rests() && self.last_sent.is_none_or(|at| now.saturating_sub(at) >= EAGER_MS);
                if self.follow(leader, term, &mut out) || (ungranted && (is_first || may_repeat)) {
                    self.renew(true, now, &mut out);
                }
            }
            RenewalEvent::Granted { term, .. } | RenewalEvent::Passed { term, .. } if term < self.term => {}
            RenewalEvent::Passed { leader, term, seq } => {
                // Unless the leader's direct answer, or another server's, arrived first.
                let is_first = self.sent.iter().any(|(sent, _)| *sent == seq) || self.resting.awaits_answer();
                self.is_passed |= is_first;
                self.follow(leader, term, &mut out);
                self.take_grant(term, seq, None, now, &mut out);
            }
            RenewalEvent::Granted { leader, term, seq, heard } => {
                self.follow(leader, term, &mut out);
                self.is_passed = false;
                self.resting.granted_in(term);
                self.take_grant(term, seq, heard, now, &mut out);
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
                let period = if self.is_late(now) { EAGER_MS } else { self.period_ms() };
                if self.last_sent.is_none_or(|at| now.saturating_sub(at) >= period) {
                    self.renew(false, now, &mut out);
                }
            }
        }
        out
    }

    fn take_grant(&mut self, term: u64, seq: u64, heard: Option<Millis>, now: Millis, out: &mut Vec<RenewalAction>) {
        self.resting.answered();
        self.granted_term = term;
        self.answered = Some(now + self.resting.answer_lasts_ms(&self.times));
        self.first_answered.get_or_insert(now);
        self.is_leader_far = seq == NO_LEASE || heard.is_some_and(|at| at + self.times.renew_ms < now);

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
        self.term = term;
        self.leader = Some(leader.clone());
        out.push(RenewalAction::Follow { leader, term });
        true
    }

    fn next_seq(&mut self, now: Millis) -> u64 {
        self.seq += 1;
        self.last_sent = Some(now);
        self.seq
    }

    /// `is_announced`: a server has just named the leader.
    fn renew(&mut self, is_announced: bool, now: Millis, out: &mut Vec<RenewalAction>) {
        let seq = self.next_seq(now);
        if self.rests() {
            // Not recorded in `sent`, so its grant extends no lease.
            let silent = self.is_passed || (self.resting.awaits_answer() && !is_announced);
            let seq = self.resting.renew(is_announced, &self.times).mark(seq);
            out.push(match self.leader.clone().filter(|_| !silent) {
                Some(to) => RenewalAction::Renew { to, seq },
                None => RenewalAction::RenewAll { seq },
            });
            return;
        }

        self.resting.wake();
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
            Some(leader) if !silent => out.push(RenewalAction::Renew { to: leader.clone(), seq: self.seq }),
            _ => out.push(RenewalAction::RenewAll { seq: self.seq }),
        }
    }
}

#[cfg(test)]
mod tests;
