//! The leader's table of node leases: a pure core, driven by renewals, probe results and ticks.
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
//! *Away* is a guess, based on a timeout that adapts to each node (`timeout`); users see it as "suspect". Only
//! reversible actions may follow from it. *Lost* is a fact: the node has stopped the pods that are fenced by its lease.
//! It proves nothing about the node's other pods.
//!
//! Probing starts before the timeout, so that the result is known when the timeout expires. A node that some peer still
//! reaches keeps its lease for [`VOUCHED_MS`], because the fault is then in the link to the leader.
//!
//! **Large clusters.** A node without exclusive pods may announce a silence of some seconds (`rest`). Its timeout then
//! counts from the end of that silence, or from a neighbor's report (`resting`). All timeouts grow while the silence may
//! be the leader's own (`overload`). Both only ever make a silence shorter than the time since the last renewal.
//!
//! **Why an exclusive pod never runs twice.** A node sends a renewal at time `s` (in milliseconds). Its lease ends at
//! `s + 440`, which its shims enforce even if its agent is frozen (`renewal`, and `shim::bound` in `phalanx-runtime`).
//! Let `a` be the send time of the last message that the leader's quorum acknowledged. The leader grants only before `a
//! + 160`, and no other leader is elected before then. So `s < a + 160`, and a pod is replaced at the earliest:
//!
//! | replaced by | pod on | counting from | at |
//! |---|---|---|---|
//! | the leader that granted | any node | the arrival of the renewal | `s + 450` |
//! | a later leader | any node | its own start, `a + 160` or later | `a + 610` |
//! | the leader of the next term | the old leader's node | 160 ms before its start | `a + 450` |
//! | a leader that took over by transfer at `h` | the old leader's node | 160 ms before `h` | `h + 290` |
//!
//! For the last two rows, a leader's grant to its own node counts from `a` if that is before `s`, and a leader that
//! transfers leadership first revokes its grants to itself of the last 160 ms. The remaining 10 ms ([`EARLY_MS`]) cover
//! rounding (3), a shim's polling interval (4), and a clock drift of 0.05% (less than 1). If the shim is frozen too
//! while its container runs, nothing stops the container. `lease/tests/fencing.rs` simulates all of this under seeded
//! faults.
//!
//! **Why an election stops nothing on healthy nodes.** A node with fenced pods renews every 50 ms, and asks all servers
//! directly when the leader is silent. So it keeps its lease while it reaches a majority of them (`promise`). Other
//! nodes renew every 150 ms, because a leader may have thousands.
//!
//! **Restarts.** A node announces a graceful shutdown, and keeps its pods until its restart is overdue; its containers
//! keep running. After its first renewal it gets some extra time (`SETTLE_MS`), because a new process stalls while it
//! is paged in from a busy disk.
//!
//! **Power failures.** Some machines boot more slowly than others. So a leader that has seen no other leader since its
//! process started gives all nodes [`RESTART_MS`] for their first renewal, and then the same extra time. A node that is
//! silent for `SETTLE_MS` is away and gets no traffic: nodes that kept running have found the new leader by then. Nodes
//! that were already lost stay lost. A later leader gives the remaining time only to the nodes that are away.
//!
//! Never reads a clock: time is an argument, in milliseconds of any monotonic clock. Must never declare a node lost
//! that renewed within the time to live, any node right after the leader itself was paused, or many nodes at once
//! before the quorum has confirmed the leader. Driven by `endpoint`.

mod peers;
mod resting;

use std::collections::{BTreeMap, HashMap};

use phalanx_api::failover::HEARTBEATS_PER_SECOND_DEFAULT;

use crate::overload::Overload;
use crate::promise::{PROMISED_MS_MAX, Rounds};
use crate::rest::Rest;
use crate::timeout::{Timeout, TimeoutRange};

/// A monotonic time, in milliseconds.
pub type Millis = u64;

/// The timings of the failure detector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseTimes {
    /// The interval between a node's renewals.
    pub renew_ms: Millis,
    /// The interval while the node has exclusive pods.
    pub renew_needed_ms: Millis,
    /// The silence after which a node on a quiet local network is away.
    pub suspect_ms: Millis,
    /// The upper limit of that timeout on a slow or unreliable link.
    pub suspect_max_ms: Millis,
    /// The silence after which a lease lapses. The node itself treats it as lapsed [`EARLY_MS`] earlier.
    pub ttl_ms: Millis,
    /// An unanswered probe counts as failed after this long, plus the round trip to the node.
    pub probe_ms: Millis,
    /// If the leader's thread was paused for this long, the leader restarts every lease.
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

impl LeaseTimes {
    /// The silence after which a node on a quiet local network is probed.
    pub(crate) fn overdue_ms(&self) -> Millis {
        self.suspect_ms.saturating_sub(self.probe_ms).max(self.renew_ms + TICK_MS)
    }
}

/// How much earlier than the leader a node treats its lease as lapsed, in milliseconds. See the module documentation.
pub const EARLY_MS: Millis = 10;
/// How long the pods of a node that shut down gracefully wait for its restart, in milliseconds from its last
/// announcement. Long enough for a restart by systemd or an upgrade.
pub const RETURN_MS: Millis = 10_000;
/// The time that nodes have for their first renewal after the whole control plane was down, in milliseconds. Their
/// machines may still be booting.
pub const RESTART_MS: Millis = 30_000;
/// How long after its last renewal a node keeps its lease because peers reach it, in milliseconds. Longer than the
/// transport's maximum reconnect delay.
pub const VOUCHED_MS: Millis = 5_000;
/// How long an awaited node may be silent after its first renewal, in milliseconds; a real failure at that moment is
/// detected this much later. Also the silence before that renewal after which it is away, unless it announced a
/// shutdown.
const SETTLE_MS: Millis = 2_000;
/// The tick interval while a node is suspect, in milliseconds. This is the detector's resolution.
const TICK_MS: Millis = 15;
/// How many peers are asked to probe a suspect node.
pub const PROBERS_MAX: usize = 3;
/// Up to this many members are all connected to each other. In a larger cluster, only voters are connected to all.
pub const MESH_NODES_MAX: usize = 64;
/// When more than one in this many nodes lapses together, the leader asks for confirmation first.
const DOUBT_ONE_IN: usize = 3;
/// Fewer nodes than this are never "many": in a cluster of three, one dead node is one in three.
const DOUBT_NODES_MIN: usize = 2;
/// How many overdue nodes one tick probes. The others wait, so that an overloaded leader does not add much to its load.
const PROBES_PER_TICK_MAX: usize = 32;
/// How much longer a resting node may miss its renewal while its neighbors report nothing, in milliseconds.
const UNREPORTED_MS: Millis = 500;

/// The milliseconds until the next tick while an answer is awaited. Ticks are aligned to fixed times, so that nodes
/// that lapse almost together are detected together and count as many.
pub fn next_tick_ms(now: Millis) -> Millis {
    TICK_MS - now % TICK_MS
}

/// An input of the lease table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseEvent {
    /// A node renewed, or registered.
    Renewed {
        /// The node's name.
        node: String,
        /// The node's incarnation, which increases with each start. A renewal from an older one is ignored.
        incarnation: u64,
    },
    /// The link to a node closed: a hint that starts the probe at once.
    LinkClosed {
        /// The node's name.
        node: String,
    },
    /// A peer's answer to [`LeaseAction::Probe`].
    Probed {
        /// The node that was probed.
        node: String,
        /// The peer that probed it.
        by: String,
        /// Whether the node answered.
        reached: bool,
    },
    /// The result of [`LeaseAction::Confirm`].
    Confirmed {
        /// Whether a majority of servers follows this leader.
        majority: bool,
    },
    /// A server's answer to [`LeaseAction::Inquire`].
    PromiseExpired {
        /// The node that had the promise.
        node: String,
        /// The server.
        by: String,
        /// The inquiry's round.
        round: Millis,
        /// How long before its answer the promise expired.
        expired_ms: Millis,
    },
    /// A node that is away is proven dead, so the leader need not wait for promises to it to expire.
    Dead {
        /// The node's name.
        node: String,
    },
    /// The node has been removed from the cluster.
    Removed {
        /// The node's name.
        node: String,
    },
    /// The leader can grant leases again. Since no node could renew meanwhile, all count as renewed now.
    Resumed,
    /// Time passed. Due after [`LeaseTable::rest_ms`] at the latest.
    Tick,
}

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseAction {
    /// Probe `node` directly, and through each of `via`.
    Probe {
        /// The suspect.
        node: String,
        /// Other nodes whose leases are held.
        via: Vec<String>,
    },
    /// The node is lost: its lease is over, and the pods that were fenced by it have stopped.
    Lost {
        /// The node's name.
        node: String,
        /// The incarnation that is lost.
        incarnation: u64,
        /// The time since its last renewal.
        silent_ms: Millis,
    },
    /// The node is silent, but may be alive. Send it no pods and no traffic.
    Away {
        /// The node's name.
        node: String,
    },
    /// A node that was away or lost renews again.
    Back {
        /// The node's name.
        node: String,
        /// The node's incarnation.
        incarnation: u64,
    },
    /// Ask the other servers whether they follow this leader; answer with [`LeaseEvent::Confirmed`].
    Confirm,
    /// Ask all servers whether their promises to a node have expired; answer with [`LeaseEvent::PromiseExpired`].
    Inquire {
        /// The node's name.
        node: String,
        /// Echoed in the answers.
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

/// How a node renews.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cadence {
    /// It has not renewed with this leader.
    Unknown,
    Fast,
    Resting(Rest),
}

#[derive(Debug)]
struct Lease {
    incarnation: u64,
    renewed: Millis,
    cadence: Cadence,
    /// The part of the time since `renewed` that is not silence, because the node rests.
    excused_ms: Millis,
    /// When the silence begins. Ignores probes, and is shifted by the time for which the leader was paused.
    spoke: Millis,
    state: LeaseState,
    /// The peers that were asked in the current round and have not answered yet.
    asked: Vec<String>,
    /// When the current round began.
    round: Millis,
    /// When the leader last pinged the node.
    pinged: Millis,
    /// The second of the node's last report about a neighbor, and how many it made in that second.
    reports: (Millis, u8),
    /// Whether the current round has ended without any peer reaching the node.
    unreached: bool,
    /// Whether a peer of the current round has reached the node although it is lost.
    is_reached: bool,
    /// Whether [`LeaseAction::Away`] was reported for the node.
    is_away: bool,
    /// How often this leader has declared the node lost.
    losses: u32,
    /// The incarnation that announced a restart (0 if none did), and the deadline for the node's return.
    returns: Option<(u64, Millis)>,
    timeout: Timeout,
    /// Inquiries about promises since its lease lapsed.
    inquiries: Rounds,
    /// Whether all promises to the node have expired.
    is_unpromised: bool,
}

/// All leases of the cluster.
#[derive(Debug)]
pub struct LeaseTable {
    times: LeaseTimes,
    me: String,
    nodes: BTreeMap<String, Lease>,
    last_tick: Millis,
    /// When the pending confirmation was requested.
    confirming: Option<Millis>,
    /// When the last confirmation expires.
    confirmed_until: Millis,
    overload: Overload,
    heartbeats_per_second: u32,
    /// How many nodes rested without a watching neighbor at the last tick.
    unwatched: usize,
    /// False if no lease is suspect, which spares a tick most of its passes.
    has_suspects: bool,
    /// How many servers and witnesses may make promises.
    voters: usize,
    /// The nodes that are connected to all others, however large the cluster is.
    hubs: Vec<String>,
}

impl LeaseTable {
    /// A new leader's table: every known node is granted a lease now. `me` is the leader's own node.
    pub fn new(me: &str, times: LeaseTimes, nodes: impl IntoIterator<Item = (String, u64)>, now: Millis) -> Self {
        let mut granted = BTreeMap::new();
        for (name, incarnation) in nodes {
            granted.insert(name, Lease::granted(incarnation, now));
        }
        Self {
            times,
            me: me.into(),
            nodes: granted,
            last_tick: now,
            confirming: None,
            confirmed_until: 0,
            overload: Overload::default(),
            heartbeats_per_second: HEARTBEATS_PER_SECOND_DEFAULT,
            unwatched: 0,
            has_suspects: false,
            voters: 0,
            hubs: Vec::new(),
        }
    }

    /// Sets how many servers and witnesses may make promises. Until this is called, the table ignores promises.
    pub fn set_voters(&mut self, voters: usize) {
        self.voters = voters;
    }

    /// Sets the nodes that probe suspects in a cluster of more than [`MESH_NODES_MAX`].
    pub(crate) fn set_hubs(&mut self, hubs: Vec<String>) {
        self.hubs = hubs;
    }

    /// Whether the cluster has more than [`MESH_NODES_MAX`] nodes.
    pub(crate) fn is_large(&self) -> bool {
        self.nodes.len() > MESH_NODES_MAX
    }

    /// Sets the measured round trip to a node, and the configured range of its timeout.
    pub fn tune(&mut self, node: &str, round_trip_ms: Option<Millis>, range: Option<TimeoutRange>) {
        if let Some(Lease { timeout, .. }) = self.nodes.get_mut(node) {
            let measured_ms = round_trip_ms.unwrap_or(timeout.round_trip_ms);
            let least_ms = measured_ms.saturating_sub(self.overload.queued_ms());
            timeout.round_trip_ms = timeout.round_trip_ms.clamp(least_ms, measured_ms);
            timeout.range = range;
        }
    }

    /// The silence after which a node is away, and whether the node is away now.
    pub fn timeout(&self, node: &str, now: Millis) -> Option<(Millis, bool)> {
        let Lease { timeout, is_away, .. } = self.nodes.get(node)?;
        Some((timeout.ms(&self.times, now), *is_away))
    }

    /// How much longer than their timeouts nodes may be silent at the moment, at most.
    pub(crate) fn delay_ms(&self) -> Millis {
        self.overload.delay_ms(Millis::MAX)
    }

    /// Like [`LeaseEvent::Tick`], with the age of the backlog in the leader's socket, and how late this tick is.
    pub(crate) fn on_tick(&mut self, backlog_ms: Millis, late_ms: Millis, now: Millis) -> Vec<LeaseAction> {
        self.overload.fade(now.saturating_sub(self.last_tick).min(self.times.pause_ms));
        self.overload.note_backlog(backlog_ms, late_ms, &self.times);

        let mut out = Vec::new();
        self.tick(now, &mut out);
        out
    }

    /// Shortens by `silent_ms` the lease of the node that led in the previous term, which could not grant itself a
    /// lease for that long. The counterpart of [`crate::renewal::RenewalEvent::Deposed`].
    pub fn deposed(&mut self, node: &str, silent_ms: Millis) {
        if let Some(lease) = self.nodes.get_mut(node) {
            lease.renewed = lease.renewed.saturating_sub(silent_ms);
            lease.spoke = lease.renewed;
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

    /// The nodes for which `holds` is true, given their state and whether they are away.
    pub(crate) fn names_where(&self, holds: impl Fn(LeaseState, bool) -> bool) -> Vec<String> {
        self.nodes.iter().filter(|(_, lease)| holds(lease.state, lease.is_away)).map(|(name, _)| name.clone()).collect()
    }

    /// How often the node was lost under this leader, including a loss that the leader inherited. The node may not have
    /// noticed.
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

    /// Gives all nodes that are not known to be lost time to boot. For use when no server has led since this one
    /// started, so all machines may have been down. Records in `awaited` the arguments for
    /// [`LeaseTable::await_return`], in case this server starts another term meanwhile.
    pub fn await_restart(&mut self, awaited: &mut HashMap<String, (u64, Millis)>, now: Millis) {
        for (name, lease) in &mut self.nodes {
            if *name != self.me && lease.state != LeaseState::Lost {
                let known = awaited.entry(name.clone()).or_default();
                known.1 = known.1.max(now + RESTART_MS);
                lease.returns = Some(*known);
            }
        }
    }

    /// Records that this incarnation shuts down gracefully and leaves its containers to the next one. The node is not
    /// lost before `until`. With an `incarnation` of 0, no shutdown is known and any incarnation counts as the next.
    pub fn await_return(&mut self, node: &str, incarnation: u64, until: Millis) {
        if let Some(lease) = self.nodes.get_mut(node) {
            lease.returns = Some((incarnation, until));
        }
    }

    /// The milliseconds until the next [`LeaseEvent::Tick`] is due, unless another event comes first: until a node
    /// becomes suspect, or [`next_tick_ms`] while one is.
    pub fn rest_ms(&self, now: Millis) -> Millis {
        let rest_ms = |lease: &Lease| match lease.state {
            // A node that is already overdue waits for its turn to be probed.
            LeaseState::Held => match lease.probe_at(&self.times, now) {
                at if at <= self.last_tick => Some(next_tick_ms(now)),
                at => Some(at.saturating_sub(now)),
            },
            LeaseState::Suspect => Some(next_tick_ms(now)),
            LeaseState::Lost => None,
        };
        // No longer, because a late tick is how the leader detects that it was paused.
        let most_ms = self.times.renew_ms.div_ceil(4);
        if self.pace().is_some() {
            // Among so many nodes one is always almost due, and finding it would double the cost of a tick.
            return next_tick_ms(now) + if self.has_suspects { 0 } else { TICK_MS };
        }
        self.nodes.values().filter_map(rest_ms).min().map_or(most_ms, |first_ms| first_ms.min(most_ms))
    }

    /// Handles one event and returns the actions to perform.
    pub fn on_event(&mut self, event: LeaseEvent, now: Millis) -> Vec<LeaseAction> {
        let mut out = Vec::new();
        match event {
            LeaseEvent::Renewed { node, incarnation } => self.renewed(node, incarnation, None, now, &mut out),
            LeaseEvent::LinkClosed { node } => self.suspect(&node, now, &mut out),
            LeaseEvent::Probed { node, by, reached } => self.probed(&node, &by, reached, now),
            LeaseEvent::Confirmed { majority } => {
                self.confirming = None;
                // Without a majority nothing is replaced, because another server may already lead.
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
            LeaseEvent::Resumed => self.restart_leases(now),
            LeaseEvent::Tick => return self.on_tick(0, 0, now),
        }
        out
    }

    fn renewed(&mut self, node: String, incarnation: u64, rest: Option<Rest>, now: Millis, out: &mut Vec<LeaseAction>) {
        let Some(lease) = self.nodes.get_mut(&node) else {
            let mut lease = Lease::granted(incarnation, now);
            lease.announce(rest, &self.times);
            self.nodes.insert(node.clone(), lease);
            out.push(LeaseAction::Back { node, incarnation });
            return;
        };
        if incarnation < lease.incarnation {
            return;
        }

        if lease.is_expected(now) && now > lease.spoke + lease.probe_after_ms(&self.times, now) {
            let late_ms = now.saturating_sub(lease.spoke + lease.allowed_ms(&self.times, now));
            self.overload.note_late_answer(late_ms);
        } else if lease.is_expected(now) && lease.cadence != Cadence::Unknown {
            self.overload.note_renewal(now.saturating_sub(lease.spoke + self.times.renew_ms));
        }

        let back = lease.state == LeaseState::Lost || lease.is_away || incarnation > lease.incarnation;
        if incarnation > lease.incarnation {
            lease.timeout.interrupt();
        }
        lease.timeout.excuse(lease.excused_ms + self.overload.queued_ms().min(self.overload.delay_ms(0)));
        lease.timeout.renewed(&self.times, lease.is_away, now);
        *lease = lease.again(incarnation, now);
        lease.announce(rest, &self.times);

        if back {
            out.push(LeaseAction::Back { node, incarnation });
        }
    }

    fn suspect(&mut self, node: &str, now: Millis, out: &mut Vec<LeaseAction>) {
        let via: Vec<String> = self.probers(node).take(PROBERS_MAX).cloned().collect();
        let me = self.me.clone();
        let Some(lease) = self.nodes.get_mut(node) else { return };
        if lease.state != LeaseState::Held {
            return;
        }
        lease.state = LeaseState::Suspect;
        self.has_suspects = true;
        lease.begin_round(&me, &via, now);
        out.push(LeaseAction::Probe { node: node.into(), via });
    }

    fn probed(&mut self, node: &str, by: &str, reached: bool, now: Millis) {
        let Some(lease) = self.nodes.get_mut(node) else { return };
        // Accept answers only from the peers that were asked in this round.
        if lease.state == LeaseState::Held || !lease.asked.iter().any(|peer| peer == by) {
            return;
        }
        if lease.state == LeaseState::Lost {
            lease.is_reached |= reached;
            return;
        }
        if reached && now.saturating_sub(lease.spoke) < VOUCHED_MS {
            // A peer reaches the node, so only its link to the leader is at fault. Restart its lease.
            lease.state = LeaseState::Held;
            lease.renewed = now;
            (lease.inquiries, lease.is_unpromised) = (Rounds::default(), false);
            return;
        }
        lease.asked.retain(|peer| peer != by);
        lease.unreached |= lease.asked.is_empty();
    }

    fn restart_leases(&mut self, now: Millis) {
        let away_ms = now.saturating_sub(self.last_tick);
        self.last_tick = now;
        for lease in self.nodes.values_mut().filter(|lease| lease.state != LeaseState::Lost) {
            // Shift instead of resetting, because a busy leader is paused often.
            let excused_ms = (lease.renewed + lease.excused_ms).saturating_sub(now);
            let spoke = (now + excused_ms).min(lease.spoke.saturating_add(away_ms));
            if !lease.is_away {
                lease.timeout.interrupt();
            }
            *lease = Lease { spoke, excused_ms, is_away: lease.is_away, ..lease.again(lease.incarnation, now) };
        }
    }

    fn tick(&mut self, now: Millis, out: &mut Vec<LeaseAction>) {
        if now.saturating_sub(self.last_tick) > self.times.pause_ms {
            // The leader was paused, not the nodes: their renewals are waiting in the socket.
            self.restart_leases(now);
            return;
        }
        self.last_tick = now;

        let mut silent = Vec::new();
        let mut overdue = 0;
        self.unwatched = 0;
        self.has_suspects = false;
        for (name, lease) in self.nodes.iter_mut().filter(|(_, lease)| lease.state != LeaseState::Lost) {
            self.unwatched += usize::from(matches!(lease.cadence, Cadence::Resting(rest) if !rest.is_watched));
            if lease.state == LeaseState::Suspect {
                self.has_suspects = true;
                lease.unreached |= now.saturating_sub(lease.round) >= lease.probe_ms(&self.times);
            } else if now < lease.spoke + self.times.renew_ms {
                // Most leases end here, before the costlier calculation of their timeouts.
                continue;
            } else if now < lease.probe_at(&self.times, now) {
                overdue += usize::from(lease.rests_too_long(&self.times, now));
                continue;
            } else if silent.len() < PROBES_PER_TICK_MAX {
                silent.push(name.clone());
            }
            overdue += usize::from(lease.is_expected(now));
        }
        self.overload.note_overdue(overdue, &self.times);

        for node in silent {
            self.suspect(&node, now, out);
        }
        if self.has_suspects {
            self.declare(now, out);
        }
    }

    fn declare(&mut self, now: Millis, out: &mut Vec<LeaseAction>) {
        let mut lapsed = Vec::new();
        for (name, lease) in &mut self.nodes {
            if lease.state != LeaseState::Suspect || !lease.unreached {
                continue;
            }

            let silent_ms = now.saturating_sub(lease.renewed + lease.excused_ms);
            let awaited = lease.awaited(now);
            let allowed_ms = lease.allowed_ms(&self.times, now);
            let room_ms = lease.timeout.max_ms(&self.times).saturating_sub(lease.timeout.ms(&self.times, now));
            // The delay counts from `spoke`, because each pause of an overloaded leader resets `renewed`.
            let unheard_ms = now.saturating_sub(lease.spoke);
            let is_overdue = lease.is_expected(now)
                && silent_ms >= allowed_ms
                && unheard_ms >= allowed_ms + self.overload.delay_after_ms(unheard_ms, room_ms);
            if is_overdue {
                lease.is_away = true;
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
            // Repeat an unanswered request after one time to live.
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
            cadence: Cadence::Unknown,
            excused_ms: 0,
            spoke: now,
            state: LeaseState::Held,
            asked: Vec::new(),
            round: now,
            pinged: now,
            reports: (0, 0),
            unreached: false,
            is_reached: false,
            is_away: false,
            losses: 0,
            returns: None,
            timeout: Timeout::default(),
            inquiries: Rounds::default(),
            is_unpromised: false,
        }
    }

    /// The expected return of a node that restarts, unless its deadline has passed.
    fn awaited(&self, now: Millis) -> Option<(u64, Millis)> {
        self.returns.filter(|(_, until)| now < *until)
    }

    /// Records what a renewal announced.
    fn announce(&mut self, rest: Option<Rest>, times: &LeaseTimes) {
        self.cadence = rest.map_or(Cadence::Fast, Cadence::Resting);
        self.excused_ms = rest.map_or(0, |rest| rest.next_ms.saturating_sub(times.renew_ms));
        self.spoke = self.renewed + self.excused_ms;
    }

    /// Whether the node's silence would be news: it is neither away nor lost, and has announced no shutdown.
    fn is_expected(&self, now: Millis) -> bool {
        self.state != LeaseState::Lost && !self.is_away && self.awaited(now).is_none_or(|(ended, _)| ended == 0)
    }

    /// The silence after which the node is away, unless the leader is overloaded.
    fn allowed_ms(&self, times: &LeaseTimes, now: Millis) -> Millis {
        let is_watched = matches!(self.cadence, Cadence::Resting(rest) if rest.is_watched);
        let timeout_ms = self.timeout.ms(times, now) + if is_watched { UNREPORTED_MS } else { 0 };
        if self.awaited(now).is_some() { timeout_ms.max(SETTLE_MS) } else { timeout_ms }
    }

    fn probe_ms(&self, times: &LeaseTimes) -> Millis {
        times.probe_ms + self.timeout.round_trip_ms
    }

    /// When to probe, so that the result is known when the timeout expires.
    fn probe_at(&self, times: &LeaseTimes, now: Millis) -> Millis {
        self.renewed + self.excused_ms + self.probe_after_ms(times, now)
    }

    /// The silence after which the node is overdue.
    fn probe_after_ms(&self, times: &LeaseTimes, now: Millis) -> Millis {
        self.timeout.ms(times, now).saturating_sub(self.probe_ms(times)).max(times.renew_ms + TICK_MS)
    }

    fn again(&self, incarnation: u64, now: Millis) -> Self {
        // Do not compare with the last incarnation seen, because a new leader has seen none.
        let returns = self.returns.map(|(ended, until)| match incarnation > ended {
            true => (ended, until.min(now + SETTLE_MS)),
            false => (ended, until),
        });
        Self {
            losses: self.losses,
            cadence: self.cadence,
            reports: self.reports,
            returns,
            timeout: self.timeout.clone(),
            ..Self::granted(incarnation, now)
        }
    }

    fn begin_round(&mut self, me: &str, via: &[String], now: Millis) {
        self.asked = via.to_vec();
        self.asked.push(me.into());
        self.round = now;
        self.pinged = now;
        self.unreached = false;
    }
}

#[cfg(test)]
mod tests;
