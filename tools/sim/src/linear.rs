//! Checks whether the history of one key is linearizable: whether each call can be placed at an instant between its
//! start and its end so that every result is correct.
//!
//! This is Wing and Gong's backtracking search with Lowe's memoization of visited states (the set of completed calls
//! and the value). The worst case is exponential, so the search stops after a number of steps and reports the history
//! as undecided.

use std::collections::{HashMap, HashSet};

/// A key's value, or `None` if it does not exist.
pub type Value = Option<u64>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    Write(Value),
    /// A read, with its result.
    Read(Value),
    /// A successful compare-and-swap.
    Swap {
        from: Value,
        to: Value,
    },
    /// A failed compare-and-swap, which expected `from`.
    Missed {
        from: Value,
        found: Value,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// A logical time that increases with every start and end of a call.
    pub began: u64,
    /// `None` if there was no response. The call may then take effect at any later time, or never.
    pub ended: Option<u64>,
    pub action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Holds,
    /// No valid order includes this call and all those before it.
    Broken(Call),
    /// The step budget was exhausted.
    Undecided,
}

impl Call {
    /// Returns the value after this call, if the call is valid when the key has `value`.
    fn after(&self, value: Value) -> Option<Value> {
        let (fits, after) = match self.action {
            Action::Write(to) => (true, to),
            Action::Read(found) => (found == value, value),
            Action::Swap { from, to } => (from == value, to),
            Action::Missed { from, found } => (found == value && from != value, value),
        };
        fits.then_some(after)
    }

    /// Returns the value that this call observed.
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

/// Searches for a valid order of all completed calls, starting from an absent key. `steps_max` bounds time and memory.
pub fn check(calls: &[Call], steps_max: u64) -> Verdict {
    let seen: HashSet<Value> = calls.iter().filter_map(Call::saw).collect();
    // An unfinished call whose write was never observed can be ignored.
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
        // While a completed call remains, its end is reached before the end of the list.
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

/// The starts and ends of calls in time order, as a circular linked list with a sentinel at index 0.
struct Line {
    /// Whether it is an end, and of which call.
    moments: Vec<(bool, usize)>,
    next: Vec<usize>,
    before: Vec<usize>,
    /// The place of each call's beginning.
    begins: Vec<usize>,
    /// The index of each call's end, if it has one.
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

    /// For each unfinished call, returns the previous identical one, which is always ordered first. The two are
    /// interchangeable, and without this rule a few lost deletions would exhaust the step budget.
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

    /// Undoes [`Line::take`]. Must be called in reverse order.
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
