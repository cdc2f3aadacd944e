//! Limits the concurrent requests of each priority level, and queues the rest. Pure.
//!
//! Each level gets seats in proportion to its shares, and borrows the idle seats that others lend. A waiting request
//! joins the shortest of a few queues assigned to its flow (shuffle sharding), and queues are served round-robin. No
//! flow holds more seats of a level than remain free in it, so a flooding or slow flow leaves capacity for the others.

use std::collections::{BTreeMap, HashMap, VecDeque};

use serde_json::Value;

use phalanx_api::{Object, meta};

/// A waiting request.
pub trait Ticket {
    /// Whether the request has given up.
    fn is_gone(&self) -> bool;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Queuing {
    queues: u64,
    hand: u64,
    longest: usize,
}

/// A PriorityLevelConfiguration.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Spec {
    exempt: bool,
    shares: usize,
    lendable_percent: usize,
    /// `None` means no limit on borrowing.
    borrowing_percent: Option<usize>,
    /// `None` means that a request without a seat is rejected.
    queuing: Option<Queuing>,
}

impl Spec {
    fn of(object: &Object) -> Spec {
        let spec = &object["spec"];
        let exempt = spec["type"] == "Exempt";
        let limits = if exempt { &spec["exempt"] } else { &spec["limited"] };
        let size = |value: &Value| value.as_u64().and_then(|size| usize::try_from(size).ok());
        let queuing = &limits["limitResponse"]["queuing"];
        Spec {
            exempt,
            shares: size(&limits["nominalConcurrencyShares"]).unwrap_or(if exempt { 0 } else { 30 }),
            lendable_percent: size(&limits["lendablePercent"]).unwrap_or(0).min(100),
            borrowing_percent: size(&limits["borrowingLimitPercent"]),
            queuing: queuing.is_object().then(|| Queuing {
                queues: queuing["queues"].as_u64().unwrap_or(64).max(1),
                hand: queuing["handSize"].as_u64().unwrap_or(8),
                longest: size(&queuing["queueLengthLimit"]).unwrap_or(50),
            }),
        }
    }
}

struct Level<T> {
    spec: Spec,
    /// Its own seats.
    nominal: usize,
    running: usize,
    /// Seats of each flow that has any.
    flows: HashMap<u64, usize>,
    /// The non-empty queues, by number.
    queues: BTreeMap<u64, VecDeque<(u64, T)>>,
    /// The queue that was served last.
    last: u64,
}

/// The result of trying to take a seat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// The request needs no seat.
    Exempt,
    Seat,
    Full,
}

/// All seats of a server.
pub struct Seats<T> {
    total: usize,
    levels: BTreeMap<String, Level<T>>,
}

impl<T: Ticket> Seats<T> {
    pub fn new(total: usize) -> Seats<T> {
        Seats { total, levels: BTreeMap::new() }
    }

    /// Applies these PriorityLevelConfigurations. Running requests keep their seats.
    pub fn arrange(&mut self, objects: &[Object]) {
        let specs: BTreeMap<String, Spec> =
            objects.iter().map(|object| (meta::name(object).to_owned(), Spec::of(object))).collect();
        let sum: usize = specs.values().map(|spec| spec.shares).sum();
        self.levels.retain(|name, level| specs.contains_key(name) || level.running > 0 || !level.queues.is_empty());
        for (name, spec) in specs {
            let nominal = (self.total * spec.shares).div_ceil(sum.max(1));
            match self.levels.get_mut(&name) {
                Some(level) => (level.spec, level.nominal) = (spec, nominal),
                None => {
                    let (flows, queues) = (HashMap::new(), BTreeMap::new());
                    self.levels.insert(name, Level { spec, nominal, running: 0, flows, queues, last: 0 });
                }
            }
        }
    }

    /// Each level's name and its own seats.
    pub fn nominal(&self) -> impl Iterator<Item = (&str, usize)> {
        self.levels.iter().map(|(name, level)| (name.as_str(), level.nominal))
    }

    pub fn has(&self, level: &str) -> bool {
        self.levels.contains_key(level)
    }

    /// The seats that a level could still fill, including borrowed ones.
    fn free(&self, level: &Level<T>) -> usize {
        let mut lent = 0;
        let mut borrowed = 0;
        for other in self.levels.values() {
            borrowed += other.running.saturating_sub(other.nominal);
            if !std::ptr::eq(other, level) {
                let lendable = other.nominal * other.spec.lendable_percent / 100;
                lent += lendable.min(other.nominal.saturating_sub(other.running));
            }
        }
        let own = level.running.saturating_sub(level.nominal);
        let limit = level.spec.borrowing_percent.map_or(usize::MAX, |percent| level.nominal * percent / 100);
        level.nominal.saturating_sub(level.running) + lent.saturating_sub(borrowed).min(limit.saturating_sub(own))
    }

    fn can_take_seat(&self, level: &Level<T>, flow: u64) -> bool {
        level.flows.get(&flow).copied().unwrap_or(0) < self.free(level)
    }

    /// Takes a seat if the flow may have one now.
    pub fn take(&mut self, name: &str, flow: u64) -> Found {
        match self.levels.get(name) {
            None => return Found::Full,
            Some(level) if level.spec.exempt => return Found::Exempt,
            Some(level) if !self.can_take_seat(level, flow) => return Found::Full,
            Some(_) => {}
        }
        self.sit(name, flow);
        Found::Seat
    }

    fn sit(&mut self, name: &str, flow: u64) {
        if let Some(level) = self.levels.get_mut(name) {
            level.running += 1;
            *level.flows.entry(flow).or_default() += 1;
        }
    }

    /// Queues a request. Returns false if the queue is full.
    pub fn wait(&mut self, name: &str, flow: u64, ticket: T) -> bool {
        let Some(level) = self.levels.get_mut(name) else { return false };
        let Some(queuing) = level.spec.queuing else { return false };
        let mut shortest: Option<(usize, u64)> = None;
        for queue in hand(flow, queuing) {
            let length = level.queues.get_mut(&queue).map_or(0, |waiting| {
                waiting.retain(|(_, ticket)| !ticket.is_gone());
                waiting.len()
            });
            if shortest.is_none_or(|(least, _)| length < least) {
                shortest = Some((length, queue));
            }
        }
        match shortest {
            Some((length, queue)) if length < queuing.longest => {
                level.queues.entry(queue).or_default().push_back((flow, ticket));
                true
            }
            _ => false,
        }
    }

    /// Releases a seat. Returns the level, flow and ticket of each request that gets a seat as a result.
    pub fn leave(&mut self, name: &str, flow: u64) -> Vec<(String, u64, T)> {
        if let Some(level) = self.levels.get_mut(name) {
            level.running = level.running.saturating_sub(1);
            if let Some(seats) = level.flows.get_mut(&flow) {
                *seats -= 1;
                if *seats == 0 {
                    level.flows.remove(&flow);
                }
            }
        }
        let waiting = self.levels.iter().filter(|(_, level)| !level.queues.is_empty());
        let waiting: Vec<String> = waiting.map(|(name, _)| name.clone()).collect();
        let mut seated = Vec::new();
        for name in waiting {
            while let Some((flow, ticket)) = self.next(&name) {
                self.sit(&name, flow);
                seated.push((name.clone(), flow, ticket));
            }
        }
        seated
    }

    /// The next waiting request of a level that may take a seat.
    fn next(&mut self, name: &str) -> Option<(u64, T)> {
        let level = self.levels.get_mut(name)?;
        for waiting in level.queues.values_mut() {
            while waiting.front().is_some_and(|(_, ticket)| ticket.is_gone()) {
                waiting.pop_front();
            }
        }
        level.queues.retain(|_, waiting| !waiting.is_empty());
        let level = self.levels.get(name)?;
        let (before, after): (Vec<u64>, Vec<u64>) = level.queues.keys().partition(|queue| **queue <= level.last);
        let first = |queue: &u64| level.queues.get(queue).and_then(VecDeque::front).map(|(flow, _)| *flow);
        let queue = after
            .into_iter()
            .chain(before)
            .find(|queue| first(queue).is_some_and(|flow| self.can_take_seat(level, flow)))?;
        let level = self.levels.get_mut(name)?;
        level.last = queue;
        let waiting = level.queues.get_mut(&queue)?;
        let next = waiting.pop_front();
        if waiting.is_empty() {
            level.queues.remove(&queue);
        }
        next
    }
}

/// The distinct queues of a flow, selected by its hash.
fn hand(flow: u64, queuing: Queuing) -> Vec<u64> {
    let (mut rest, mut dealt) = (flow, Vec::new());
    for card in 0..queuing.hand.min(queuing.queues) {
        let left = queuing.queues - card;
        let mut queue = rest % left;
        rest /= left;
        // Convert an index among the remaining queues to an index among all queues.
        let place = dealt.iter().position(|other| {
            let is_before = *other <= queue;
            queue += u64::from(is_before);
            !is_before
        });
        dealt.insert(place.unwrap_or(dealt.len()), queue);
    }
    dealt
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use phalanx_api::flowcontrol;
    use serde_json::json;

    use super::*;

    impl Ticket for (u32, bool) {
        fn is_gone(&self) -> bool {
            self.1
        }
    }

    fn level(name: &str, shares: u32, lendable: u32, queuing: Value) -> Object {
        let response = json!({ "queuing": queuing });
        let limited =
            json!({"nominalConcurrencyShares": shares, "lendablePercent": lendable, "limitResponse": response});
        json!({"metadata": {"name": name}, "spec": {"type": "Limited", "limited": limited}})
    }

    fn seats(total: usize, levels: &[Object]) -> Seats<(u32, bool)> {
        let mut seats = Seats::new(total);
        seats.arrange(levels);
        seats
    }

    #[test]
    fn shuffle_sharding_deals_distinct_queues_and_differs_per_flow() {
        let queuing = Queuing { queues: 16, hand: 4, longest: 1 };
        let hands: HashSet<Vec<u64>> =
            (0..500_u64).map(|flow| hand(flow.wrapping_mul(0x9e37_79b9_7f4a_7c15), queuing)).collect();
        for dealt in &hands {
            assert!(dealt.len() == 4 && dealt.is_sorted_by(|a, b| a < b) && dealt[3] < 16, "{dealt:?}");
        }
        assert!(hands.len() > 100, "{}", hands.len());
        assert_eq!(hand(7, Queuing { queues: 2, hand: 9, longest: 1 }), [0, 1]);
    }

    #[test]
    fn flooding_flow_does_not_starve_others_in_its_level() {
        let queuing = json!({"queues": 64, "handSize": 6, "queueLengthLimit": 10});
        let mut seats = seats(16, &[level("a", 1, 0, queuing)]);
        let taken = (0..100).filter(|_| seats.take("a", 1) == Found::Seat).count();
        assert_eq!(taken, 8);
        assert_eq!(seats.take("a", 2), Found::Seat);
        // It can wait only until its own queues are full.
        let waiting = (0..100).filter(|of| seats.wait("a", 1, (*of, false))).count();
        assert_eq!(waiting, 60);
        assert!(seats.leave("a", 2).is_empty());
        let seated = seats.leave("a", 1);
        assert_eq!(seated.len(), 1);
        assert_eq!((seated[0].0.as_str(), seated[0].1), ("a", 1));
    }

    #[test]
    fn idle_seats_are_lent_and_cancelled_waiters_are_skipped() {
        let queuing = json!({"queues": 1, "handSize": 1, "queueLengthLimit": 2});
        let levels = [level("a", 1, 50, Value::Null), level("b", 1, 0, queuing)];
        let mut seats = seats(8, &levels);
        // Four own seats and two borrowed ones.
        let taken = (0..10).filter(|flow| seats.take("b", *flow) == Found::Seat).count();
        assert_eq!(taken, 6);
        // The lending level still gets its own seats.
        assert_eq!((0..10).filter(|flow| seats.take("a", *flow) == Found::Seat).count(), 4);
        assert!(!seats.wait("a", 1, (0, false)));
        assert!(seats.wait("b", 10, (1, true)) && seats.wait("b", 11, (2, false)) && seats.wait("b", 12, (3, false)));
        assert!(!seats.wait("b", 13, (4, false)));
        let seated: Vec<u32> =
            (0..6).flat_map(|flow| seats.leave("b", flow)).map(|(_, _, (ticket, _))| ticket).collect();
        assert_eq!(seated, [2, 3]);
    }

    #[test]
    fn every_level_of_a_new_cluster_has_seats() {
        let seats = seats(600, &flowcontrol::levels());
        let nominal = |name: &str| seats.levels[name].nominal;
        assert_eq!((nominal("exempt"), nominal("catch-all"), nominal("workload-low")), (0, 13, 245));
    }
}
