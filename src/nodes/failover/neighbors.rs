//! An agent's watch over its two neighbors in a large cluster: a pure core. See [`crate::rest`].
//!
//! One beat and its answer serve both sides. A report only makes the leader probe the node, so a wrong or malicious one
//! costs a few datagrams. A missing one delays the detection until the node's own renewal is due.

use crate::lease::{LeaseTimes, Millis};

/// How much later the neighbor with the greater name asks, so that usually only one of the two does.
const YIELD_MS: Millis = 15;
/// How often a silent neighbor is asked before it is reported.
const ASKS: Millis = 3;
/// The interval between beats to a neighbor that is reported, or has never answered.
const SILENT_ASK_MS: Millis = 1_000;
/// For how long a beat shows that its sender watches this node.
const WATCHED_MS: Millis = 1_000;
/// The limit of the time that a slow link adds before a report, and the least that one late beat may add.
const TOLERANCE_MS_MAX: Millis = 2_000;
const TOLERANCE_STEP_MS: Millis = 100;
/// Each beat removes `1 / FADE` of that time, which halves it in about seven seconds.
const FADE: Millis = 64;

/// A datagram between neighbors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Beat {
    /// The receiver should answer with a beat.
    pub asks: bool,
    /// The sender would report the receiver's silence.
    pub watches: bool,
}

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NeighborAction {
    Send { to: String, beat: Beat },
    Report { node: String },
}

#[derive(Debug)]
pub(crate) struct Neighbors {
    times: LeaseTimes,
    me: String,
    all: Vec<Neighbor>,
    /// Whether the leader has set a pace. Otherwise this node only answers.
    is_active: bool,
    /// Until then, a neighbor watches this one.
    watched_until: Millis,
}

#[derive(Debug, Default)]
struct Neighbor {
    name: String,
    /// When its last beat arrived; `None` before the first, and once it is reported.
    heard: Option<Millis>,
    /// When it was last asked, unless it has been heard since.
    asked: Option<Millis>,
    /// The previous value of `heard` while it is reported.
    reported_after: Option<Millis>,
    tolerance_ms: Millis,
}

impl Neighbors {
    pub fn new(me: &str, times: LeaseTimes) -> Self {
        Self { times, me: me.to_owned(), all: Vec::new(), is_active: false, watched_until: 0 }
    }

    /// Sets the nodes to watch. One that stays keeps its state.
    pub fn set(&mut self, names: Vec<String>) {
        self.all.retain(|neighbor| names.contains(&neighbor.name));
        for name in names {
            if name != self.me && self.all.iter().all(|neighbor| neighbor.name != name) {
                self.all.push(Neighbor { name, ..Neighbor::default() });
            }
        }
    }

    pub fn set_active(&mut self, is_active: bool) {
        if std::mem::replace(&mut self.is_active, is_active) != is_active {
            for neighbor in &mut self.all {
                *neighbor = Neighbor { name: std::mem::take(&mut neighbor.name), ..Neighbor::default() };
            }
        }
    }

    pub fn is_watched(&self, now: Millis) -> bool {
        now < self.watched_until
    }

    /// Reports that this node could not listen for `ms`. That time is nobody's silence.
    pub fn was_paused(&mut self, ms: Millis, now: Millis) {
        if self.watched_until > now.saturating_sub(ms) {
            self.watched_until += ms;
        }
        for heard in self.all.iter_mut().filter_map(|neighbor| neighbor.heard.as_mut()) {
            *heard = now.min(*heard + ms);
        }
    }

    /// Handles a beat from any node, and returns the answer.
    pub fn on_beat(&mut self, from: &str, beat: Beat, now: Millis) -> Option<Beat> {
        let neighbor = self.all.iter_mut().find(|neighbor| neighbor.name == from).filter(|_| self.is_active);
        let watches = neighbor.is_some();
        if let Some(neighbor) = neighbor {
            neighbor.hear(&self.times, now);
            if beat.watches {
                self.watched_until = now + WATCHED_MS;
            }
        }

        beat.asks.then_some(Beat { asks: false, watches })
    }

    pub fn tick(&mut self, now: Millis) -> Vec<NeighborAction> {
        let mut actions = Vec::new();
        for neighbor in self.all.iter_mut().filter(|_| self.is_active) {
            if neighbor.report_at(&self.times).is_some_and(|at| now >= at) {
                neighbor.reported_after = neighbor.heard.take();
                actions.push(NeighborAction::Report { node: neighbor.name.clone() });
            }
            if now >= neighbor.ask_at(&self.me, &self.times) {
                neighbor.asked = Some(now);
                let beat = Beat { asks: true, watches: neighbor.heard.is_some() };
                actions.push(NeighborAction::Send { to: neighbor.name.clone(), beat });
            }
        }
        actions
    }

    /// The milliseconds until the next tick is due, if any is.
    pub fn rest_ms(&self, now: Millis) -> Option<Millis> {
        let due = |neighbor: &Neighbor| {
            neighbor.ask_at(&self.me, &self.times).min(neighbor.report_at(&self.times).unwrap_or(Millis::MAX))
        };
        // Bounded, because the first beat of a silent neighbor brings the deadline forward.
        let first = self.all.iter().filter(|_| self.is_active).map(due).min()?;
        Some(first.saturating_sub(now).min(self.times.renew_ms))
    }
}

impl Neighbor {
    fn hear(&mut self, times: &LeaseTimes, now: Millis) {
        if let Some(last) = self.heard.or(self.reported_after) {
            let late_ms = now.saturating_sub(last + times.renew_ms + YIELD_MS);
            // An outage says little about the next gap, so the tolerance grows in steps.
            let wanted_ms = (2 * late_ms).min(2 * self.tolerance_ms + TOLERANCE_STEP_MS).min(TOLERANCE_MS_MAX);
            self.tolerance_ms = wanted_ms.max(self.tolerance_ms - self.tolerance_ms.div_ceil(FADE));
        }

        self.heard = Some(now);
        self.asked = None;
        self.reported_after = None;
    }

    /// The silence after which it is reported.
    fn silence_ms(&self, times: &LeaseTimes) -> Millis {
        times.overdue_ms() + self.tolerance_ms
    }

    /// `None` until it has been asked, so that a late tick cannot report a neighbor that had no chance to answer.
    fn report_at(&self, times: &LeaseTimes) -> Option<Millis> {
        self.asked.and(self.heard).map(|heard| heard + self.silence_ms(times))
    }

    fn ask_at(&self, me: &str, times: &LeaseTimes) -> Millis {
        match (self.heard, self.asked) {
            (Some(heard), None) => heard + times.renew_ms + if me < self.name.as_str() { 0 } else { YIELD_MS },
            (Some(_), Some(asked)) => asked + (self.silence_ms(times) - times.renew_ms).div_ceil(ASKS),
            (None, Some(asked)) => asked + SILENT_ASK_MS,
            (None, None) => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two neighbors whose beats arrive at once, unless they are lost.
    struct Pair {
        sides: [Neighbors; 2],
        now: Millis,
        beats: usize,
        reports: Vec<(Millis, String)>,
    }

    impl Pair {
        fn new() -> Self {
            let sides = [("a", "b"), ("b", "a")].map(|(me, other)| {
                let mut side = Neighbors::new(me, LeaseTimes::default());
                side.set(vec![other.to_owned()]);
                side.set_active(true);
                side
            });
            Self { sides, now: 0, beats: 0, reports: Vec::new() }
        }

        fn run(&mut self, until: Millis, is_lost: impl Fn(Millis) -> bool) {
            while self.now < until {
                self.now += 1;
                for me in 0..2 {
                    let is_due = self.sides[me].rest_ms(self.now) == Some(0);
                    let actions = self.sides[me].tick(self.now);
                    assert_eq!(is_due, !actions.is_empty(), "at {}", self.now);
                    for action in actions {
                        match action {
                            NeighborAction::Report { node } => self.reports.push((self.now, node)),
                            NeighborAction::Send { .. } if is_lost(self.now) => {}
                            NeighborAction::Send { beat, .. } => self.deliver(me, beat),
                        }
                    }
                }
            }
        }

        fn deliver(&mut self, from: usize, beat: Beat) {
            self.beats += 1;
            if let Some(answer) = self.sides[1 - from].on_beat(["a", "b"][from], beat, self.now) {
                self.deliver(1 - from, answer);
            }
        }
    }

    #[test]
    fn one_exchange_serves_both_neighbors() {
        let mut pair = Pair::new();
        pair.run(1_500, |_| false);

        assert_eq!((pair.beats, pair.reports.len()), (20, 0));
        assert!(pair.sides.iter().all(|side| side.is_watched(1_500)));
    }

    #[test]
    fn silence_is_reported_once_when_the_leader_itself_would_probe() {
        let mut pair = Pair::new();
        pair.run(5_000, |now| now > 301);

        assert_eq!(pair.reports, [(491, "b".to_owned()), (491, "a".to_owned())]);
        assert!(!pair.sides[0].is_watched(5_000));
    }

    #[test]
    fn a_lost_beat_is_repeated_instead_of_reported() {
        let mut pair = Pair::new();
        pair.run(5_000, |now| (451..470).contains(&now));

        assert_eq!(pair.reports, []);
    }

    #[test]
    fn a_node_that_was_paused_reports_nobody() {
        let mut pair = Pair::new();
        pair.run(455, |now| now > 450);

        pair.now = 3_000;
        pair.sides.iter_mut().for_each(|side| side.was_paused(3_000 - 455, 3_000));
        assert!(pair.sides[0].is_watched(3_000));
        pair.run(4_000, |_| false);

        assert_eq!(pair.reports, []);
    }

    #[test]
    fn a_node_does_not_claim_to_watch_one_that_it_would_not_report() {
        let asks = Beat { asks: true, watches: true };
        let mut pair = Pair::new();
        assert_eq!(pair.sides[0].on_beat("other", asks, 0), Some(Beat { asks: false, watches: false }));
        assert!(!pair.sides[0].is_watched(0), "and believes only its own neighbors");

        pair.sides[0].set_active(false);
        assert_eq!(pair.sides[0].on_beat("b", asks, 0), Some(Beat { asks: false, watches: false }));
    }
}
