//! Probes the storage of each entity type, so that a rewind or an outage is noticed without calls.
//!
//! Only the probe asks for the history, one request at a time, so that a late answer cannot replace a newer one.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::health::{Health, TOLERATED};
use super::{Period, Periods};
use crate::client::Actors;
use crate::clock::duration_ms;
use crate::host::Shared;
use crate::registry::Registrations;
use crate::report::{EntityFailure, FAILURE_REPORTED_FOR, HostProblem};
use crate::storage::{BUILT_IN, BuiltIn, Storage, StorageError};
use crate::table::name_of;

/// Why a storage is unavailable that returns no error either.
pub(crate) const NO_ANSWER: &str = "it does not answer";

const PROBE_EVERY: Duration = Duration::from_secs(1);
/// The least delay between two probes, when requests fail or wait for one.
const PROBE_DELAY_MIN: Duration = Duration::from_millis(100);
/// How often the probe of a working storage repeats a claim. That is a write, and changes nothing.
const CLAIM_EVERY: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

/// What this node knows about the storage of one entity type.
pub(crate) struct Monitor {
    kind: String,
    /// As it was registered, and so bound to no history.
    pub storage: Arc<dyn Storage>,
    periods: Arc<Periods>,
    state: Mutex<State>,
    wanted: Notify,
}

#[derive(Default)]
struct State {
    current: Option<Bound>,
    previous: Option<Arc<Period>>,
    health: Health,
    /// When the probe last claimed. `None` after a request has failed.
    claimed: Option<Instant>,
}

/// A storage within one period.
#[derive(Clone)]
pub(crate) struct Bound {
    pub period: Arc<Period>,
    pub storage: Arc<dyn Storage>,
}

/// Returns a monitor for each kind of entity.
pub(crate) fn monitors(
    registrations: &Registrations,
    built_in: &Arc<BuiltIn>,
    actors: &Actors,
) -> BTreeMap<String, Arc<Monitor>> {
    let periods = Arc::new(Periods { actors: actors.clone(), known: Mutex::default() });
    let monitors = registrations.0.iter().filter_map(|kind| {
        let monitor = Monitor {
            kind: kind.spec.kind.clone(),
            storage: kind.entity.as_ref()?.storage_or(built_in),
            periods: periods.clone(),
            state: Mutex::default(),
            wanted: Notify::new(),
        };
        Some((kind.spec.kind.clone(), Arc::new(monitor)))
    });
    monitors.collect()
}

/// Runs the probes of a host.
pub(crate) async fn probe_all(host: Arc<Shared>) {
    join_all(host.monitors.values().map(|monitor| monitor.run(&host))).await;
    std::future::pending().await
}

impl Monitor {
    /// Returns the storage in its current history, if that is known.
    pub(super) fn current(&self) -> Option<Bound> {
        self.state.lock().current.clone().filter(|bound| bound.period.error().is_none())
    }

    pub(super) fn probe_soon(&self) {
        self.wanted.notify_one();
    }

    /// Lets the probe find out whether a failure concerns the whole storage.
    pub fn note_failure(&self) {
        self.state.lock().claimed = None;
        // More probes would only add to the load of a storage that is known to fail.
        if self.probe_error().is_none() {
            self.probe_soon();
        }
    }

    pub fn note_write(&self, key: &str, result: &Result<(), StorageError>) {
        match result {
            Ok(()) => self.state.lock().health.note_saved(Instant::now()),
            Err(StorageError::Fenced | StorageError::Rewound(_)) => {}
            // A lost quorum is reported as such. And at the quota, members must stay ready for the calls that delete.
            Err(StorageError::Unavailable(_) | StorageError::Full(_)) if self.is_built_in() => {}
            Err(error) => self.state.lock().health.note_failed_write(key, error.clone(), Instant::now()),
        }
    }

    pub fn is_built_in(&self) -> bool {
        self.storage.name() == BUILT_IN
    }

    pub fn probe_error(&self) -> Option<StorageError> {
        self.state.lock().health.probe_error().cloned()
    }

    pub fn problem(&self) -> Option<HostProblem> {
        let reason = match self.state.lock().health.problem(Instant::now())? {
            StorageError::Unavailable(reason) => reason.clone(),
            StorageError::Fenced => "it has later fencing tokens than this cluster; stop any copy of the cluster, and \
                                     restore servers from a backup, not from a copy of their disks"
                .to_owned(),
            other => other.to_string(),
        };
        let entity = name_of(&self.kind).to_owned();
        Some(HostProblem::Storage { storage: self.storage.name().to_owned(), entity, reason })
    }

    /// Returns the end of the last history, if that is recent.
    pub fn recent_rewind(&self) -> Option<EntityFailure> {
        let previous = self.state.lock().previous.clone()?;
        let (at, error) = previous.end.get().filter(|(at, _)| at.elapsed() < FAILURE_REPORTED_FOR)?;

        let name = name_of(&self.kind).to_owned();
        let description = format!("each {name} was loaded again from {}, because {error}", self.storage.name());
        Some(EntityFailure { name, ago_ms: duration_ms(at.elapsed()), description, is_rewind: true })
    }

    async fn run(&self, host: &Shared) {
        let mut was_unusable = false;
        loop {
            self.probe(host).await;

            let problem = self.problem();
            match &problem {
                Some(problem) if !was_unusable => tracing::warn!("{problem}"),
                None if was_unusable => tracing::info!(actor = name_of(&self.kind), "its storage is usable again"),
                _ => {}
            }
            was_unusable = problem.is_some();

            sleep(PROBE_DELAY_MIN).await;
            let _ = timeout(PROBE_EVERY - PROBE_DELAY_MIN, self.wanted.notified()).await;
        }
    }

    async fn probe(&self, host: &Shared) {
        let begun = Instant::now();
        let mut probing = pin!(async {
            self.follow_history().await?;
            self.repeat_claim(host).await
        });

        // Silence is reported early, but a slow answer is still awaited.
        for limit in [TOLERATED, PROBE_TIMEOUT - TOLERATED] {
            let answer = timeout(limit, &mut probing).await.ok();
            let is_answered = answer.is_some();
            let result = answer.unwrap_or_else(|| Err(StorageError::Unavailable(NO_ANSWER.into())));
            self.state.lock().health.note_probe(result, begun);
            if is_answered {
                return;
            }
        }
    }

    async fn follow_history(&self) -> Result<(), StorageError> {
        let known = self.current().map(|bound| bound.period);
        let met = known.as_ref().map(|known| known.met()).unwrap_or_default();
        let history = self.storage.current_history().await?;
        let id = history.as_ref().map(|history| history.id);

        if let Some(known) = known {
            if known.id == id {
                known.confirm(&met);
                return Ok(());
            }
            known.end("it was restarted or restored, or has failed over");
        }

        let period = self.periods.find_or_begin(self.storage.name(), id);
        let storage = history.map_or_else(|| self.storage.clone(), |history| history.storage);
        let mut state = self.state.lock();
        // The saves that have failed end with their shards, and can no longer succeed.
        state.health = Health::default();
        state.previous = state.current.replace(Bound { period, storage }).map(|ended| ended.period);
        Ok(())
    }

    async fn repeat_claim(&self, host: &Shared) -> Result<(), StorageError> {
        let is_recent = self.state.lock().claimed.is_some_and(|at| at.elapsed() < CLAIM_EVERY);
        if is_recent && self.probe_error().is_none() {
            return Ok(());
        }

        let shards = host.session.read().as_ref().map(|session| session.shards()).unwrap_or_default();
        let shard = shards.into_iter().find(|shard| shard.site.shard.kind == self.kind && shard.site.may_run());
        let Some(storage) = shard.as_ref().and_then(|shard| shard.site.storage.as_ref()) else { return Ok(()) };

        self.state.lock().claimed = Some(Instant::now());
        storage.claim_again().await
    }
}
