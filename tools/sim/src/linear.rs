//! Whether a history of one key is linearizable: whether there is an order of its calls, each at one moment between its beginning and its end, in
//! which every answer is right. Pure: it asks nobody and reads no clock.
//!
//! The search is Wing and Gong's with Lowe's memory: calls are put in order one by one, a call without a place makes the last choice be taken back,
//! and what was tried before (the same calls done, the same value there) is not tried again. That takes time without a bound in the worst case, so it
//! ends after a number of steps and says that it does not know.

use std::collections::{HashMap, HashSet};

/// What a key has; `None` when it does not exist.
pub type Value = Option<u64>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    Write(Value),
    /// With what was found.
    Read(Value),
    /// Wrote `to`, since `from` was there.
    Swap {
        from: Value,
        to: Value,
    },
    /// Was to write if `from` was there, and found something else.
    Missed {
        from: Value,
        found: Value,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// Any clock will do that goes on with each beginning and end.
    pub began: u64,
    /// `None` when nobody heard of an end: it was done at any time after its beginning, or never.
    pub ended: Option<u64>,
    pub action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Holds,
    /// No order has a place for this call, nor for all those before it.
    Broken(Call),
    /// The steps were not enough.
    Undecided,
}

impl Call {
    /// What is there after this call, if it may come next where `value` is.
    fn after(&self, value: Value) -> Option<Value> {
        let (fits, after) = match self.action {
            Action::Write(to) => (true, to),
            Action::Read(found) => (found == value, value),
            Action::Swap { from, to } => (from == value, to),
            Action::Missed { from, found } => (found == value && from != value, value),
        };
        fits.then_some(after)
    }

    /// What it says was there.
    fn saw(&self) -> Option<Value> {
        match self.action {
            Action::Write(_) => None,
            Action::Read(found) | Action::Missed { found, .. } => Some(found),
            Action::Swap { from, .. } => Some(from),
        }
    }

    fn wrote(&self) -> Option<Value> {
        match self.action {
            Action::Write(to) | Action::Swap { to, .. } => Some(to),
            Action::Read(_) | Action::Missed { .. } => None,
        }
    }
}

/// Looks for an order of all calls that have ended, beginning with a key that does not exist. `steps_max` bounds the work, and the memory with it.
pub fn check(calls: &[Call], steps_max: u64) -> Verdict {
    let seen: HashSet<Value> = calls.iter().filter_map(Call::saw).collect();
    // What nobody saw of a call without an end makes no difference.
    let matters = |call: &&Call| call.ended.is_some() || call.wrote().is_some_and(|value| seen.contains(&value));
    let calls: Vec<Call> = calls.iter().filter(matters).copied().collect();
    let mut line = Line::of(&calls);
    let twins = line.twins(&calls);
    let mut done = vec![0_u64; calls.len().div_ceil(64)];
    let mut tried: HashSet<(Vec<u64>, Value)> = HashSet::new();
    let mut order: Vec<(usize, Value)> = Vec::new();
    let mut left = calls.iter().filter(|call| call.ended.is_some()).count();
    let (mut value, mut at, mut furthest) = (None, line.next[0], 0);
    for _ in 0..steps_max {
        if left == 0 {
            return Verdict::Holds;
        }
        // While a call that has ended is left, its end comes before the end of the line.
        let (is_end, call) = line.moments[at];
        if !is_end {
            at = line.next[at];
            if twins[call].is_some_and(|twin| done[twin / 64] & (1 << (twin % 64)) == 0) {
                continue;
            }
            let Some(after) = calls[call].after(value) else { continue };
            done[call / 64] ^= 1 << (call % 64);
            if !tried.insert((done.clone(), after)) {
                done[call / 64] ^= 1 << (call % 64);
                continue;
            }
            order.push((call, value));
            value = after;
            line.take(call);
            left -= usize::from(calls[call].ended.is_some());
            at = line.next[0];
            continue;
        }
        furthest = furthest.max(at);
        let Some((last, before)) = order.pop() else {
            return Verdict::Broken(calls[line.moments[furthest].1]);
        };
        done[last / 64] ^= 1 << (last % 64);
        value = before;
        line.put_back(last);
        left += usize::from(calls[last].ended.is_some());
        at = line.next[line.begins[last]];
    }
    Verdict::Undecided
}

/// Beginnings and ends in the order of time, as a ring of which calls are taken and put back. Place 0 is where it closes.
struct Line {
    /// Whether it is an end, and of which call.
    moments: Vec<(bool, usize)>,
    next: Vec<usize>,
    before: Vec<usize>,
    /// The place of each call's beginning.
    begins: Vec<usize>,
    /// And of its end, if it has one.
    ends: Vec<Option<usize>>,
}

impl Line {
    fn of(calls: &[Call]) -> Line {
        let begins = calls.iter().enumerate().map(|(n, call)| (call.began, false, n));
        let ends = calls.iter().enumerate().filter_map(|(n, call)| Some((call.ended?, true, n)));
        let mut moments: Vec<(u64, bool, usize)> = begins.chain(ends).collect();
        moments.sort_unstable();
        let places = moments.len() + 1;
        let mut line = Line {
            moments: vec![(false, 0)],
            next: (0..places).map(|place| (place + 1) % places).collect(),
            before: (0..places).map(|place| (place + places - 1) % places).collect(),
            begins: vec![0; calls.len()],
            ends: vec![None; calls.len()],
        };
        for (_, is_end, call) in moments {
            let place = line.moments.len();
            line.moments.push((is_end, call));
            match is_end {
                true => line.ends[call] = Some(place),
                false => line.begins[call] = place,
            }
        }
        line
    }

    /// For each call without an end the one like it that began last before it. That one goes first: where either may come next, it makes no difference
    /// which does, and a few lost deletions would else be tried in more ways than there are steps.
    fn twins(&self, calls: &[Call]) -> Vec<Option<usize>> {
        let (mut twins, mut last) = (vec![None; calls.len()], HashMap::new());
        for (is_end, call) in self.moments.iter().skip(1).copied() {
            if !is_end && calls[call].ended.is_none() {
                twins[call] = last.insert(calls[call].action, call);
            }
        }
        twins
    }

    fn take(&mut self, call: usize) {
        for place in [Some(self.begins[call]), self.ends[call]].into_iter().flatten() {
            let (before, next) = (self.before[place], self.next[place]);
            self.next[before] = next;
            self.before[next] = before;
        }
    }

    /// In the opposite order of [`Line::take`].
    fn put_back(&mut self, call: usize) {
        for place in [self.ends[call], Some(self.begins[call])].into_iter().flatten() {
            let (before, next) = (self.before[place], self.next[place]);
            self.next[before] = place;
            self.before[next] = place;
        }
    }
}

#[cfg(test)]
mod tests;
