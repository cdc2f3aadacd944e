//! Leases of nodes, as the leader keeps them: a pure core, driven by renewals, probe answers and ticks.
//!
//! ```text
//!            renewal, or a probe that reached it
//!      ┌───────────────────────┐
//!      ▼                       │
//!   ┌──────┐   overdue    ┌─────────┐  timeout, and no probe   ┌──────┐  lease over, and no  ┌──────┐
//!   │ Held │ ───────────▶ │ Suspect │ ────── reached it ─────▶ │ Away │ ── promise holds ──▶ │ Lost │
//!   └──────┘              └─────────┘                          └──────┘                      └──────┘
//!      ▲                                 renewal (Back)            │                             │
//!      └───────────────────────────────────────────────────────────┴─────────────────────────────┘
//! ```
//! *Away* is a guess, by a timeout that adapts to each node (`timeout`), and users see it as "suspect". Only reversible actions may follow from it.
//! *Lost* is a fact: the node has stopped the pods that are fenced by its lease. It proves nothing about the node's other pods.
//!
//! Probing starts before the timeout, so that the answer is there when it ends. A node that some peer still reaches keeps its lease for
//! [`VOUCHED_MS`]: then the link to the leader is at fault, not the node.
//!
//! **Why nothing exclusive runs twice.** A node asks at `s`. Its lease ends at `s + 440`, and its shims know that by themselves, also when its agent
//! stands still (`renewal`, `runtime/shim/bound`). A leader grants only while what its quorum answered last was sent less than 160 ms ago, at `a`,
//! and nobody else is elected before `a + 160` (`store`). So `s < a + 160`, and a pod is replaced at the earliest:
//!
//! | by | of | which counts from | at |
//! |---|---|---|---|
//! | the leader that granted | any node | when it was asked | `s + 450` |
//! | a later leader | any node | its own beginning, `a + 160` or later | `a + 610` |
//! | the leader of the next term | the old leader's node | 160 ms before its beginning | `a + 450` |
//! | one that was given the lead at `h` | the old leader's node | 160 ms before `h` | `h + 290` |
//!
//! For the last two, what a leader grants to its own node counts from `a` where that is before `s`, and who gives the lead away first takes back what
//! it granted itself in the last 160 ms. The 10 ms that are left each time ([`EARLY_MS`]) are for rounding (3), a shim's look at the time (4), and
//! clocks that run 0.05 % apart (less than 1). A shim that is frozen, too, while its container runs on ends nothing. `fencing_test` plays all
//! of it under faults from a seed.
//!
//! **Why an election stops nothing on healthy nodes.** A node with fenced pods renews every 50 ms, and asks all servers directly when the leader is
//! silent. So it keeps its lease while it reaches a majority of them (`promise`). Other nodes renew every 150 ms: a leader may have thousands.
//!
//! A node that ends in order says so, and keeps its pods until its next start is overdue: its containers run on meanwhile. That start has a moment more
//! (`SETTLE_MS`): a new program stands still while it is read from a busy disk.
//!
//! After a power cut some machines start more slowly than others. So a leader that has heard of no other since its own process began gives all nodes
//! [`RESTART_MS`] for their first renewal, and then the same moment more. Whoever has said nothing for `SETTLE_MS` is away, and nobody is sent there:
//! nodes that ran all the time have found their new leader by then. Whoever was lost before stays so. Another leader leaves those that are away the
//! time that they have left, and nobody else.
//!
//! Must never read a clock (time is an argument, milliseconds of any monotonic clock), and never declare lost: a node
//! that renewed within the time to live; anybody right after the leader itself stood still; many at once before the
//! leader's own view has been confirmed by its quorum. Called by `endpoint`.

use std::collections::{BTreeMap, HashMap};

use crate::promise::{PROMISED_MS_MAX, Rounds};
use crate::timeout::{Timeout, TimeoutRange};

/// A monotonic time, in milliseconds.
pub type Millis = u64;

/// The times of the failure detector. Defaults are the design's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseTimes {
    /// A node renews this often.
    pub renew_ms: Millis,
    /// And this often while it has something that must not run twice.
    pub renew_needed_ms: Millis,
    /// Without a renewal for this long a node on a quiet local network is away.
    pub suspect_ms: Millis,
    /// The longest that this timeout grows on a slow or unreliable link.
    pub suspect_max_ms: Millis,
    /// Without a renewal for this long a lease has lapsed. The node itself knows it [`EARLY_MS`] before.
    pub ttl_ms: Millis,
    /// An unanswered probe counts as failed after this long, plus the round trip to the node.
    pub probe_ms: Millis,
    /// If the leader was not scheduled for this long it doubts its own clock and grants every lease anew.
    pub pause_ms: Millis,
}

impl Default for LeaseTimes {
    fn default() -> Self {
        Self {
            renew_ms: 150,
            renew_needed_ms: 50,
            suspect_ms: 250,
            suspect_max_ms: 5_000,
            ttl_ms: 450,
            probe_ms: 60,
            pause_ms: 200,
        }
    }
}

/// So much before its leader does a node take its lease for over, in milliseconds: see the module.
pub const EARLY_MS: Millis = 10;
/// So long the pods of a node that ended in order wait for its next start, in milliseconds, from its last word on. Enough for systemd, and for a new
/// program.
pub const RETURN_MS: Millis = 10_000;
/// So long nodes have for their first renewal where the whole control plane was down, in milliseconds: their machines may still be starting.
pub const RESTART_MS: Millis = 30_000;
/// So long after its last renewal a node keeps its lease by the word of peers that reach it, in milliseconds. Longer than the transport may wait before
/// it dials a server again.
pub const VOUCHED_MS: Millis = 5_000;
/// So long a node that was awaited may still be silent after its first word, in milliseconds. A real failure just then is noticed so much later.
/// And so long one may be silent before that word, if it has not said that it ends, until it counts as away.
const SETTLE_MS: Millis = 2_000;
/// How often a node is looked after that is suspect, in milliseconds: it is the detector's coarseness.
const TICK_MS: Millis = 15;
/// How many peers are asked to probe a suspect node.
pub const PROBERS_MAX: usize = 3;
/// When more than one in this many nodes lapses together, the leader asks for confirmation first.
const DOUBT_ONE_IN: usize = 3;
/// Fewer nodes than this are never "many": in a cluster of three, one dead node is one in three.
const DOUBT_NODES_MIN: usize = 2;

/// For how many milliseconds to rest at this time while an answer is awaited. Such ticks come at the same times whatever is awaited, and since when: nodes
/// that lapse almost together are found together, and are many.
pub fn next_tick_ms(now: Millis) -> Millis {
    TICK_MS - now % TICK_MS
}

/// What happens to the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseEvent {
    /// A node renewed, or registered.
    Renewed {
        /// Which node.
        node: String,
        /// Its boot. An older boot's renewal is ignored.
        incarnation: u64,
    },
    /// The link to a node closed: a hint that starts the probe at once.
    LinkClosed {
        /// Which node.
        node: String,
    },
    /// A peer's answer to [`LeaseAction::Probe`].
    Probed {
        /// Who was probed.
        node: String,
        /// Who probed.
        by: String,
        /// Whether it answered.
        reached: bool,
    },
    /// The other servers confirmed that they, too, see this server as leader (or did not).
    Confirmed {
        /// Whether a majority did.
        majority: bool,
    },
    /// A server's answer to [`LeaseAction::Inquire`].
    PromiseExpired {
        /// Whom it had promised a lease.
        node: String,
        /// The server.
        by: String,
        /// Of the inquiry.
        round: Millis,
        /// How long before its answer the promise expired.
        expired_ms: Millis,
    },
    /// Nothing runs on a node that is away, so no promise to it needs to be waited out.
    Dead {
        /// Which node.
        node: String,
    },
    /// The node has left the cluster for good.
    Removed {
        /// Which node.
        node: String,
    },
    /// The leader grants leases again after it could not: what nobody could renew counts as renewed now.
    Resumed,
    /// Time passed. Due after [`LeaseTable::rest_ms`] at the latest.
    Tick,
}

/// What the driver must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseAction {
    /// Ask each of `via` (and try yourself) whether `node` answers.
    Probe {
        /// The suspect.
        node: String,
        /// Other nodes whose leases are held.
        via: Vec<String>,
    },
    /// The node is lost: its lease is over, and the pods that were fenced by it have stopped.
    Lost {
        /// Which node.
        node: String,
        /// The boot that is lost.
        incarnation: u64,
        /// How long ago it renewed for the last time.
        silent_ms: Millis,
    },
    /// The node is silent, and may be alive: send nobody there.
    Away {
        /// Which node.
        node: String,
    },
    /// A node that was away or lost renews again.
    Back {
        /// Which node.
        node: String,
        /// Its boot.
        incarnation: u64,
    },
    /// Ask the other servers whether they follow this leader; answer with [`LeaseEvent::Confirmed`].
    Confirm,
    /// Ask all servers whether their promises to a node have expired; answer with [`LeaseEvent::PromiseExpired`].
    Inquire {
        /// Which node.
        node: String,
        /// To be repeated in the answers.
        round: Millis,
    },
}

/// The state of one lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseState {
    /// Renewed in time.
    Held,
    /// Silent: being probed, or away.
    Suspect,
    /// Declared lost.
    Lost,
}

#[derive(Debug)]
struct Lease {
    incarnation: u64,
    renewed: Millis,
    /// The same without the word of peers, and later by the time for which the leader did not listen.
    spoke: Millis,
    state: LeaseState,
    /// Peers asked in the current round and not heard yet.
    asked: Vec<String>,
    /// When the current round began.
    round: Millis,
    /// Whether the current round has ended with nobody reaching the node.
    unreached: bool,
    /// Whether [`LeaseAction::Away`] was said of it.
    is_away: bool,
    /// How often this leader has found it lost.
    losses: u32,
    /// The boot that said that the next one follows, or 0 where none did, and until when the node has time to be back.
    returns: Option<(u64, Millis)>,
    timeout: Timeout,
    /// Inquiries about promises since its lease lapsed.
    inquiries: Rounds,
    /// Whether no promise keeps its lease any more.
    is_unpromised: bool,
}

/// All leases of the cluster.
#[derive(Debug)]
pub struct LeaseTable {
    times: LeaseTimes,
    me: String,
    nodes: BTreeMap<String, Lease>,
    last_tick: Millis,
    /// `Some` while a confirmation is awaited; what time it was asked.
    confirming: Option<Millis>,
    /// Until when the last confirmation counts.
    confirmed_until: Millis,
    /// How many servers and witnesses may make promises.
    voters: usize,
}

impl LeaseTable {
    /// A new leader's table: every known node is granted a lease now. `me` is the leader's own node.
    pub fn new(me: &str, times: LeaseTimes, nodes: impl IntoIterator<Item = (String, u64)>, now: Millis) -> Self {
        let mut granted = BTreeMap::new();
        for (name, incarnation) in nodes {
            granted.insert(name, Lease::granted(incarnation, now));
        }
        Self { times, me: me.into(), nodes: granted, last_tick: now, confirming: None, confirmed_until: 0, voters: 0 }
    }

    /// Sets how many servers and witnesses may make promises. Until then none are waited out.
    pub fn set_voters(&mut self, voters: usize) {
        self.voters = voters;
    }

    /// Sets the measured round trip to a node, and the configured range of its timeout.
    pub fn tune(&mut self, node: &str, round_trip_ms: Option<Millis>, range: Option<TimeoutRange>) {
        if let Some(Lease { timeout, .. }) = self.nodes.get_mut(node) {
            timeout.round_trip_ms = round_trip_ms.unwrap_or(timeout.round_trip_ms);
            timeout.range = range;
        }
    }

    /// The silence after which a node is away, and whether it is.
    pub fn timeout(&self, node: &str, now: Millis) -> Option<(Millis, bool)> {
        self.nodes.get(node).map(|lease| (lease.timeout.ms(&self.times, now), lease.is_away))
    }

    /// The node that led in the term right before this one has had no lease to grant itself for `silent_ms`, so that much
    /// of its own lease is over (see [`crate::renewal::RenewalEvent::Deposed`], its counterpart).
    pub fn deposed(&mut self, node: &str, silent_ms: Millis) {
        if let Some(lease) = self.nodes.get_mut(node) {
            lease.renewed = lease.renewed.saturating_sub(silent_ms);
        }
    }

    /// The state of a node's lease and the milliseconds since it renewed.
    pub fn state(&self, node: &str, now: Millis) -> Option<(LeaseState, Millis)> {
        self.nodes.get(node).map(|lease| (lease.state, now.saturating_sub(lease.renewed)))
    }

    /// Every node with its state and the milliseconds since it renewed.
    pub fn iter(&self, now: Millis) -> impl Iterator<Item = (&str, LeaseState, Millis)> {
        self.nodes.iter().map(move |(name, lease)| (name.as_str(), lease.state, now.saturating_sub(lease.renewed)))
    }

    /// How often the node was lost, under this leader or when it began. The node may not know it.
    pub fn losses(&self, node: &str) -> u32 {
        self.nodes.get(node).map_or(0, |lease| lease.losses)
    }

    /// Marks a node that was lost under an earlier leader, so that its return is seen as such.
    pub fn mark_lost(&mut self, node: &str) {
        if let Some(lease) = self.nodes.get_mut(node) {
            lease.state = LeaseState::Lost;
            lease.losses += 1;
        }
    }

    /// No server has led since this one was started: all machines may have been down, and nodes that are not known to be lost have time to start. Notes
    /// in `awaited` what [`LeaseTable::await_return`] is to be told of each, should this server begin another term by then.
    pub fn await_restart(&mut self, awaited: &mut HashMap<String, (u64, Millis)>, now: Millis) {
        for (name, lease) in &mut self.nodes {
            if *name != self.me && lease.state != LeaseState::Lost {
                let known = awaited.entry(name.clone()).or_default();
                known.1 = known.1.max(now + RESTART_MS);
                lease.returns = Some(*known);
            }
        }
    }

    /// This boot of the node ends in order, and leaves its containers to the next one: the node is not lost before `until`. Where it is 0 nobody knows
    /// of an end, and any boot is the next one.
    pub fn await_return(&mut self, node: &str, incarnation: u64, until: Millis) {
        if let Some(lease) = self.nodes.get_mut(node) {
            lease.returns = Some((incarnation, until));
        }
    }

    /// For how many milliseconds no [`LeaseEvent::Tick`] is due, unless something else happens first: until the moment at which a node becomes suspect,
    /// and while one is, see [`next_tick_ms`].
    pub fn rest_ms(&self, now: Millis) -> Millis {
        let rest_ms = |lease: &Lease| match lease.state {
            LeaseState::Held => Some(lease.probe_at(&self.times, now).saturating_sub(now)),
            LeaseState::Suspect => Some(next_tick_ms(now)),
            LeaseState::Lost => None,
        };
        // Not for longer: whoever is late for this takes it that the leader stood still.
        let most_ms = self.times.renew_ms.div_ceil(4);
        self.nodes.values().filter_map(rest_ms).min().map_or(most_ms, |first_ms| first_ms.min(most_ms))
    }

    /// Takes one event in; what must be done comes out.
    pub fn on_event(&mut self, event: LeaseEvent, now: Millis) -> Vec<LeaseAction> {
        let mut out = Vec::new();
        match event {
            LeaseEvent::Renewed { node, incarnation } => self.renewed(node, incarnation, now, &mut out),
            LeaseEvent::LinkClosed { node } => self.suspect(&node, now, &mut out),
            LeaseEvent::Probed { node, by, reached } => self.probed(&node, &by, reached, now),
            LeaseEvent::Confirmed { majority } => {
                self.confirming = None;
                // Without a majority nothing is replaced: somebody else may be leading already.
                self.confirmed_until = if majority { now + self.times.ttl_ms } else { 0 };
            }
            LeaseEvent::PromiseExpired { node, by, round, expired_ms } => {
                // The promise must have expired before the inquiry was sent, however long the answer took.
                if let Some(lease) = self.nodes.get_mut(&node).filter(|_| expired_ms >= now.saturating_sub(round)) {
                    lease.is_unpromised |= lease.inquiries.agree(round, &by, self.voters);
                }
            }
            LeaseEvent::Dead { node } => {
                if let Some(lease) = self.nodes.get_mut(&node).filter(|lease| lease.is_away) {
                    lease.is_unpromised = true;
                }
            }
            LeaseEvent::Removed { node } => {
                self.nodes.remove(&node);
            }
            LeaseEvent::Resumed => self.grant_anew(now),
            LeaseEvent::Tick => self.tick(now, &mut out),
        }
        out
    }

    fn renewed(&mut self, node: String, incarnation: u64, now: Millis, out: &mut Vec<LeaseAction>) {
        let Some(lease) = self.nodes.get_mut(&node) else {
            self.nodes.insert(node.clone(), Lease::granted(incarnation, now));
            out.push(LeaseAction::Back { node, incarnation });
            return;
        };
        if incarnation < lease.incarnation {
            return;
        }
        let back = lease.state == LeaseState::Lost || lease.is_away || incarnation > lease.incarnation;
        if incarnation > lease.incarnation {
            lease.timeout.interrupt();
        }
        lease.timeout.renewed(&self.times, lease.is_away, now);
        *lease = lease.again(incarnation, now);
        if back {
            out.push(LeaseAction::Back { node, incarnation });
        }
    }

    fn suspect(&mut self, node: &str, now: Millis, out: &mut Vec<LeaseAction>) {
        let via: Vec<String> = self
            .nodes
            .iter()
            .filter(|(name, lease)| *name != node && **name != self.me && lease.state == LeaseState::Held)
            .map(|(name, _)| name.clone())
            .take(PROBERS_MAX)
            .collect();
        let me = self.me.clone();
        let Some(lease) = self.nodes.get_mut(node) else { return };
        if lease.state != LeaseState::Held {
            return;
        }
        lease.state = LeaseState::Suspect;
        lease.begin_round(&me, &via, now);
        out.push(LeaseAction::Probe { node: node.into(), via });
    }

    fn probed(&mut self, node: &str, by: &str, reached: bool, now: Millis) {
        let Some(lease) = self.nodes.get_mut(node) else { return };
        // Only who was asked in this round is believed.
        if lease.state != LeaseState::Suspect || !lease.asked.iter().any(|peer| peer == by) {
            return;
        }
        if reached && now.saturating_sub(lease.spoke) < VOUCHED_MS {
            // Somebody reaches it: only the link to us is at fault. The node keeps its lease from now on.
            lease.state = LeaseState::Held;
            lease.renewed = now;
            (lease.inquiries, lease.is_unpromised) = (Rounds::default(), false);
            return;
        }
        lease.asked.retain(|peer| peer != by);
        lease.unreached |= lease.asked.is_empty();
    }

    fn grant_anew(&mut self, now: Millis) {
        let away_ms = now.saturating_sub(self.last_tick);
        self.last_tick = now;
        for lease in self.nodes.values_mut().filter(|lease| lease.state != LeaseState::Lost) {
            // Not anew: a busy leader stands still often.
            let spoke = now.min(lease.spoke.saturating_add(away_ms));
            if !lease.is_away {
                lease.timeout.interrupt();
            }
            *lease = Lease { spoke, is_away: lease.is_away, ..lease.again(lease.incarnation, now) };
        }
    }

    fn tick(&mut self, now: Millis, out: &mut Vec<LeaseAction>) {
        if now.saturating_sub(self.last_tick) > self.times.pause_ms {
            // The renewals are waiting in a socket that nobody read: we were away, not they.
            self.grant_anew(now);
            return;
        }
        self.last_tick = now;
        let silent: Vec<String> = self
            .nodes
            .iter()
            .filter(|(_, l)| l.state == LeaseState::Held && now >= l.probe_at(&self.times, now))
            .map(|(name, _)| name.clone())
            .collect();
        for node in silent {
            self.suspect(&node, now, out);
        }
        for lease in self.nodes.values_mut().filter(|lease| lease.state == LeaseState::Suspect) {
            lease.unreached |= now.saturating_sub(lease.round) >= lease.probe_ms(&self.times);
        }
        self.declare(now, out);
    }

    fn declare(&mut self, now: Millis, out: &mut Vec<LeaseAction>) {
        let mut lapsed = Vec::new();
        for (name, lease) in &mut self.nodes {
            let silent_ms = now.saturating_sub(lease.renewed);
            if lease.state != LeaseState::Suspect || !lease.unreached {
                continue;
            }
            let awaited = lease.returns.filter(|(_, until)| now < *until);
            let is_overdue = silent_ms >= lease.timeout.ms(&self.times, now)
                && awaited.is_none_or(|(ended, _)| ended == 0 && silent_ms >= SETTLE_MS);
            if is_overdue && !std::mem::replace(&mut lease.is_away, true) {
                out.push(LeaseAction::Away { node: name.clone() });
            }
            if !lease.is_away || awaited.is_some() || silent_ms < self.times.ttl_ms {
                continue;
            }
            if self.voters == 0 || lease.is_unpromised || silent_ms >= PROMISED_MS_MAX + self.times.ttl_ms {
                lapsed.push(name.clone());
            } else if lease.inquiries.begin(now) {
                out.push(LeaseAction::Inquire { node: name.clone(), round: now });
            }
        }
        if lapsed.is_empty() {
            return;
        }
        let alive = self.nodes.values().filter(|lease| lease.state != LeaseState::Lost).count();
        let many = lapsed.len() >= DOUBT_NODES_MIN && lapsed.len() * DOUBT_ONE_IN > alive;
        if many && now >= self.confirmed_until {
            // A question that got no answer is asked again after a time to live.
            if self.confirming.is_none_or(|asked| now.saturating_sub(asked) >= self.times.ttl_ms) {
                self.confirming = Some(now);
                out.push(LeaseAction::Confirm);
            }
            return;
        }
        for node in lapsed {
            let Some(lease) = self.nodes.get_mut(&node) else { continue };
            lease.state = LeaseState::Lost;
            lease.losses += 1;
            let silent_ms = now.saturating_sub(lease.renewed);
            out.push(LeaseAction::Lost { incarnation: lease.incarnation, node, silent_ms });
        }
    }
}

impl Lease {
    fn granted(incarnation: u64, now: Millis) -> Self {
        Self {
            incarnation,
            renewed: now,
            spoke: now,
            state: LeaseState::Held,
            asked: Vec::new(),
            round: now,
            unreached: false,
            is_away: false,
            losses: 0,
            returns: None,
            timeout: Timeout::default(),
            inquiries: Rounds::default(),
            is_unpromised: false,
        }
    }

    fn probe_ms(&self, times: &LeaseTimes) -> Millis {
        times.probe_ms + self.timeout.round_trip_ms
    }

    /// When to probe, so that the answer is there when the timeout ends.
    fn probe_at(&self, times: &LeaseTimes, now: Millis) -> Millis {
        self.renewed + self.timeout.ms(times, now).saturating_sub(self.probe_ms(times)).max(times.renew_ms + TICK_MS)
    }

    fn again(&self, incarnation: u64, now: Millis) -> Self {
        // Not by the boot that was seen last: a new leader has seen none.
        let returns = self.returns.map(|(ended, until)| match incarnation > ended {
            true => (ended, until.min(now + SETTLE_MS)),
            false => (ended, until),
        });
        Self { losses: self.losses, returns, timeout: self.timeout.clone(), ..Self::granted(incarnation, now) }
    }

    fn begin_round(&mut self, me: &str, via: &[String], now: Millis) {
        self.asked = via.to_vec();
        self.asked.push(me.into());
        self.round = now;
        self.unreached = false;
    }
}

#[cfg(test)]
mod tests;
