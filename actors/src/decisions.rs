//! What supervisors decided after recent exits, and how many restarts they have left.
//!
//! A restart takes microseconds, and a supervisor that gives up takes its rows out of the tree. So a reader of
//! snapshots needs this log to tell a crash from its consequences.

use crate::core::intensity::Intensity;
use crate::core::supervisor::Verdict;
use crate::exit::Exit;
use crate::inspect::{ActorInfo, Kind, ms};
use crate::system::System;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::borrow::Borrow;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How many decisions a system keeps. A further one displaces the oldest.
const DECISIONS_KEPT: usize = 32;

/// An [`ActorInfo`] with additional fields. Each deserializes from the other's JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeRow {
    /// The actor or supervisor.
    #[serde(flatten)]
    pub info: ActorInfo,
    /// The restart intensity of a running supervisor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub budget: Option<Budget>,
    /// On a root: the recent decisions of all supervisors in its tree, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub decisions: Vec<Decision>,
}

impl TreeRow {
    /// Returns a snapshot like [`System::tree`].
    pub fn all(system: &System) -> Vec<TreeRow> {
        // Read them first, so that no row is older than a decision about it.
        let decisions = system.inner.decisions.list();
        let mut rows: Vec<TreeRow> = system.tree().into_iter().map(TreeRow::new).collect();

        for row in rows.iter_mut().filter(|row| row.info.kind == Kind::Supervisor) {
            row.budget = system.supervisor(&row.info.path).map(|supervisor| supervisor.budget());
        }

        for decision in decisions {
            let root = decision.supervisor.split('/').next();
            if let Some(row) = rows.iter_mut().find(|row| Some(row.info.path.as_str()) == root) {
                row.decisions.push(decision);
            }
        }
        rows
    }

    /// Creates a row without the additional fields.
    pub fn new(info: ActorInfo) -> Self {
        TreeRow { info, budget: None, decisions: Vec::new() }
    }
}

impl Borrow<ActorInfo> for TreeRow {
    fn borrow(&self) -> &ActorInfo {
        &self.info
    }
}

/// How often a supervisor may still restart its children.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Budget {
    /// It never gives up.
    Unlimited,
    /// It gives up when a child needs a restart and none is left.
    Limited {
        /// The restarts that it may make now.
        left: u32,
        /// The restarts that it may make within a period.
        limit: u32,
        /// The period, in milliseconds.
        period_ms: u64,
    },
}

/// A supervisor's response to the exit of a child that needs a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// Counts the system's decisions, from 1.
    pub number: u64,
    /// Milliseconds since the decision.
    pub ago_ms: u64,
    /// The supervisor's path.
    pub supervisor: String,
    /// The child's id.
    pub child: String,
    /// The child's exit reason.
    pub exit: Exit,
    /// The ids of the siblings that are restarted with it, in start order. A very long list is truncated.
    pub siblings: Vec<String>,
    /// Whether the supervisor exits instead of restarting the child.
    pub gave_up: bool,
}

/// A system's recent decisions.
#[derive(Default)]
pub(crate) struct Decisions(Mutex<VecDeque<Entry>>);

struct Entry {
    number: u64,
    at: Instant,
    supervisor: Arc<str>,
    verdict: Verdict,
}

impl Decisions {
    pub(crate) fn record(&self, supervisor: Arc<str>, verdict: Verdict, at: Instant) {
        let mut entries = self.0.lock();
        let number = entries.back().map_or(1, |last| last.number + 1);

        if entries.len() == DECISIONS_KEPT {
            entries.pop_front();
        }
        entries.push_back(Entry { number, at, supervisor, verdict });
    }

    fn list(&self) -> Vec<Decision> {
        let describe = |entry: &Entry| Decision {
            number: entry.number,
            ago_ms: ms(entry.at.elapsed()),
            supervisor: entry.supervisor.to_string(),
            child: entry.verdict.child.to_string(),
            exit: entry.verdict.exit.clone(),
            siblings: entry.verdict.siblings.iter().map(ToString::to_string).collect(),
            gave_up: entry.verdict.gave_up,
        };
        self.0.lock().iter().map(describe).collect()
    }
}

/// A copy of a supervisor's restart intensity, which can be read even while the supervisor's thread is blocked.
pub(crate) struct Meter {
    limit: u32,
    period: Duration,
    epoch: Instant,
    intensity: Mutex<Intensity>,
}

impl Meter {
    pub(crate) fn new(limit: u32, period: Duration) -> Self {
        Meter { limit, period, epoch: Instant::now(), intensity: Mutex::new(Intensity::new(Some((limit, period)))) }
    }

    pub(crate) fn count(&self, at: Instant) {
        self.intensity.lock().allow(at.saturating_duration_since(self.epoch));
    }

    pub(crate) fn budget(&self) -> Budget {
        let used = self.intensity.lock().used(self.epoch.elapsed());
        let left = self.limit.saturating_sub(u32::try_from(used).unwrap_or(u32::MAX));
        Budget::Limited { left, limit: self.limit, period_ms: ms(self.period) }
    }
}
