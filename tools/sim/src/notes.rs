//! The record of a run: invariants, counters and the event log.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::invariants::Invariants;

pub struct Notes {
    pub invariants: Mutex<Invariants>,
    begun: Instant,
    /// A logical clock for the starts and ends of requests, since many share one instant of virtual time.
    moments: AtomicU64,
    /// Tells clients to finish their current request and exit.
    over: AtomicBool,
    story: Mutex<Vec<String>>,
    counts: Mutex<BTreeMap<&'static str, u64>>,
    faults: Mutex<BTreeMap<&'static str, u64>>,
}

impl Notes {
    /// Starts the record of a run.
    pub fn begin() -> Notes {
        Notes {
            invariants: Mutex::default(),
            begun: Instant::now(),
            moments: AtomicU64::new(0),
            over: AtomicBool::new(false),
            story: Mutex::default(),
            counts: Mutex::default(),
            faults: Mutex::default(),
        }
    }

    /// Time since the beginning: virtual, unless the servers are real processes.
    pub fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Advances and returns the logical clock.
    pub fn moment(&self) -> u64 {
        self.moments.fetch_add(1, Ordering::Relaxed)
    }

    pub fn end_clients(&self) {
        self.over.store(true, Ordering::Relaxed);
    }

    pub fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    /// Adds a line to the event log.
    pub fn log(&self, what: impl Display) {
        self.story.lock().push(format!("{:>7} ms  {what}", self.elapsed().as_millis()));
    }

    pub fn count(&self, what: &'static str) {
        *self.counts.lock().entry(what).or_default() += 1;
    }

    /// Counts and logs a fault.
    pub fn strike(&self, kind: &'static str, what: impl Display) {
        self.log(what);
        *self.faults.lock().entry(kind).or_default() += 1;
    }

    pub fn story(&self) -> Vec<String> {
        self.story.lock().clone()
    }

    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.counts.lock().clone()
    }

    /// How many faults there were of each kind.
    pub fn faults(&self) -> BTreeMap<&'static str, u64> {
        self.faults.lock().clone()
    }
}
