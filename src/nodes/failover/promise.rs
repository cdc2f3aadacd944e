//! Leases that a majority of servers grants directly, without a leader: pure cores for the node, each server, and the
//! leader.
//!
//! ```text
//!   node ── Ask ──▶ every server        the leader is silent, or the node or its only server is about to restart
//!        ◀─ Promise ──                  from a majority: the lease is extended
//!   leader ── Inquire ──▶ every server  before it declares a node lost
//!          ◀─ Expired ──                from a majority: the lease is over
//! ```
//! **Why this is safe.** A promise only extends a lease that is still held; it never revives one. A leader that
//! inquires at `q` needs a majority whose promises had all expired by `q`. That majority shares a server with any
//! majority that promised, so the node's lease was over by `q`. A server that restarts has forgotten its promises, and
//! assumes that it made the longest one to every node.
//!
//! Majorities of different memberships need not share a server. So the others assume the same of a server that is
//! removed, and a leader never lets newly added servers outvote its own promise. That leaves a gap if two servers are
//! added during a promise, and a server without it leads.
//!
//! Promises count only for [`BRIDGE_MS`] after a leader's last grant. So a leader that gets no majority of answers
//! waits for [`PROMISED_MS_MAX`] instead.

use std::collections::{BTreeSet, HashMap, VecDeque};

use crate::lease::{EARLY_MS, Millis, RETURN_MS};

/// For how long after a leader's last grant a node may ask for promises.
pub const BRIDGE_MS: Millis = 5_000;
/// How long after a leader's last grant promises can keep a lease, at most.
pub const PROMISED_MS_MAX: Millis = BRIDGE_MS + RETURN_MS;
/// The time between two requests of a node, and between two inquiries of a leader.
const REPEAT_MS: Millis = 50;
/// The maximum number of rounds that wait for answers. A new round replaces the oldest.
const ROUNDS_MAX: usize = 32;

/// Requests to all servers. Each has its send time, the servers that agreed, and the number of voters.
#[derive(Debug, Default)]
pub(crate) struct Rounds(VecDeque<(Millis, BTreeSet<String>, usize)>);

impl Rounds {
    /// Begins a round, unless the last one has just begun.
    pub fn begin(&mut self, now: Millis) -> bool {
        if self.0.back().is_some_and(|(at, ..)| now < at + REPEAT_MS) {
            return false;
        }
        if self.0.len() == ROUNDS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((now, BTreeSet::new(), 0));
        true
    }

    /// Records that a server agreed. Returns whether a majority of `voters` has, in this round.
    pub fn agree(&mut self, round: Millis, server: &str, voters: usize) -> bool {
        let Some((_, agreed, most)) = self.0.iter_mut().find(|(at, ..)| *at == round) else { return false };
        agreed.insert(server.to_owned());
        // During a membership change, servers disagree on the number of voters.
        *most = voters.max(*most);
        agreed.len() * 2 > *most
    }
}

/// Until when a node may rely on a promise of `for_ms` that it requested at `asked`. Allows for a clock drift of 0.1%.
pub(crate) fn counts_until(asked: Millis, for_ms: Millis) -> Millis {
    (asked + for_ms).saturating_sub(EARLY_MS + for_ms / 1_000)
}

/// What one server has promised.
#[derive(Debug, Default)]
pub(crate) struct Promises {
    /// The latest expiry of a promise that the server may have made before it restarted.
    forgotten_until: Millis,
    /// One entry for each node that has asked.
    until: HashMap<String, Millis>,
    servers: Vec<String>,
}

impl Promises {
    /// Assumes that every node has a promise until `until`.
    pub fn assume(&mut self, until: Millis) {
        self.forgotten_until = self.forgotten_until.max(until);
    }

    /// Follows the list of servers. One that leaves it takes its promises along.
    pub fn observe(&mut self, servers: &[String], now: Millis) {
        if self.servers.iter().any(|server| !servers.contains(server)) {
            self.assume(now + RETURN_MS);
        }
        servers.clone_into(&mut self.servers);
    }

    /// Whether this server remembers a promise to the node that still holds.
    pub fn holds(&self, node: &str, now: Millis) -> bool {
        self.until.get(node).is_some_and(|until| now < *until)
    }

    /// Promises a node its lease. Returns the promise's duration.
    pub fn promise(&mut self, node: &str, for_ms: Millis, now: Millis) -> Millis {
        let for_ms = for_ms.min(RETURN_MS);
        let until = self.until.entry(node.to_owned()).or_default();
        *until = (now + for_ms).max(*until);
        for_ms
    }

    /// How long ago the last promise to a node expired; `None` while one holds.
    pub fn expired_ms(&self, node: &str, now: Millis) -> Option<Millis> {
        now.checked_sub(self.until.get(node).copied().unwrap_or(0).max(self.forgotten_until))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_promises_of_a_removed_server_are_waited_for() {
        let servers = ["s1", "s2", "s3", "s4"].map(str::to_owned);
        let mut promises = Promises::default();
        promises.observe(&servers[..3], 0);
        promises.observe(&servers, 10);
        assert!(promises.expired_ms("n1", 10).is_some());

        promises.observe(&servers[1..], 20);
        promises.observe(&servers[1..], 30);
        assert_eq!([19, 20].map(|ms| promises.expired_ms("n1", ms + RETURN_MS)), [None, Some(0)]);
    }

    #[test]
    fn a_majority_must_agree_in_one_round() {
        let mut rounds = Rounds::default();
        assert_eq!([0, 10, 50].map(|now| rounds.begin(now)), [true, false, true]);
        let agreed = [(0, "a"), (0, "a"), (50, "b"), (10, "b"), (0, "c")];
        assert_eq!(agreed.map(|(round, server)| rounds.agree(round, server, 3)), [false, false, false, false, true]);
    }

    #[test]
    fn a_server_keeps_its_longest_promise_and_those_that_it_may_have_forgotten() {
        let mut promises = Promises::default();
        assert_eq!(promises.promise("n1", Millis::MAX, 0), RETURN_MS);
        promises.promise("n1", 450, 100);
        assert_eq!([9_999, 10_020].map(|now| promises.expired_ms("n1", now)), [None, Some(20)]);
        promises.assume(500);
        assert_eq!([499, 500].map(|now| promises.expired_ms("n2", now)), [None, Some(0)]);
    }
}
