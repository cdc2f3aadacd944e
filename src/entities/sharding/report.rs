//! What a host reports about its actors, for its health, its metrics and `phalanx why`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_actors::{Current, STUCK_THREADS};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::clock::{duration_ms, now_ms};
use crate::cycles;
use crate::host::Shared;
use crate::inspect::PendingWork;
use crate::shard::{Shard, actor_at};
use crate::table::{Mode, describe, name_of};

/// An actor counts as stuck if it has calls, and has begun none for this long.
const STALL_LIMIT: Duration = Duration::from_secs(5);
/// A report lists at most this many stuck actors, and as many failing sends and alarms, the oldest first.
pub(crate) const STUCK_LISTED_MAX: usize = 20;
/// A failure is reported for this long, which exceeds the longest delay before an alarm is repeated.
pub(crate) const FAILURE_REPORTED_FOR: Duration = Duration::from_secs(330);
/// The failures of one name are logged at most this often.
const FAILURE_LOGGED_EVERY: Duration = Duration::from_secs(1);
/// A lease may lapse for this long before that is a problem, because an election takes less.
const LAPSE_TOLERATED: Duration = Duration::from_secs(3);

/// The state of one node's actors.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HostReport {
    /// The text of the node's [`HostProblem`].
    pub problem: Option<String>,
    /// Whether that problem is [`HostProblem::NoLease`].
    pub lacks_lease: bool,
    /// One entry for each registration.
    pub actors: Vec<ActorReport>,
    /// The actors that make no progress, the oldest first.
    pub stuck: Vec<StuckActor>,
    /// For each name, the latest recent failures to load or save an entity, to run its alarm, and to deliver its sends.
    pub failures: Vec<EntityFailure>,
    /// The node's subscriptions to topics.
    pub subscribers: u64,
    /// Whether the problem is [`HostProblem::Unreachable`].
    pub lacks_link: bool,
    /// Whether the problem is [`HostProblem::Storage`].
    pub lacks_storage: bool,
    /// Up to 20 failing sends and alarms, the oldest first. Each [`ActorReport`] has the totals. After a shard has moved,
    /// its work appears with the next attempt.
    pub failing: Vec<PendingWork>,
    /// The singletons, replicas and trees that keep failing.
    pub failing_actors: Vec<FailingActor>,
}

/// The actors of one name on one node. The totals count from the node's start.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ActorReport {
    /// The registered name.
    pub name: String,
    /// `sharded`, `singleton` or `replicated`.
    pub placement: String,
    /// The running shards.
    pub shards: u64,
    /// The keys that are not idle.
    pub instances: u64,
    /// The calls that are queued or being handled.
    pub unanswered: u64,
    /// The calls that were admitted and have ended.
    pub calls_total: u64,
    /// Those of them that got no reply.
    pub failures_total: u64,
    /// The time from their arrival to their end.
    pub call_seconds_total: f64,
    /// The calls that were rejected as busy.
    pub rejections_total: u64,
    /// The saves of entities.
    pub saves_total: u64,
    /// The alarms that have fired, including repetitions.
    pub alarms_total: u64,
    /// The failed attempts to run an alarm.
    pub alarm_failures_total: u64,
    /// The failed attempts to deliver a send.
    pub delivery_failures_total: u64,
    /// The sends that were declined.
    pub declines_total: u64,
    /// The sends whose last attempt has failed.
    pub failing_sends: u64,
    /// The sends that wait behind those.
    pub blocked_sends: u64,
    /// The alarms whose last attempt has failed.
    pub failing_alarms: u64,
}

/// A failure that needs an operator, because it repeats or no caller sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EntityFailure {
    /// The registered name.
    pub name: String,
    /// How long ago it happened.
    pub ago_ms: u64,
    /// What has failed, as a sentence that names the entity and its key.
    pub description: String,
    /// Whether its storage may have gone back in time.
    pub is_rewind: bool,
}

/// A singleton, a replica or a tree that keeps failing. It is no [`HostProblem`], because all other actors work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FailingActor {
    /// The registered name, or the id of the tree.
    pub name: String,
    /// That name with its sort, such as "the singleton invoices".
    pub actor: String,
    /// How long ago it last failed.
    pub ago_ms: u64,
    /// What has failed, as a sentence. It can contain the program's text.
    pub description: String,
}

/// An actor that makes no progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StuckActor {
    /// The registered name.
    pub name: String,
    /// Empty for a singleton or a replica.
    pub key: String,
    /// For how long it has been stuck.
    pub for_ms: u64,
    /// What is wrong, as a sentence that names the actor.
    pub description: String,
    /// Whether it blocks a thread. Otherwise it awaits something.
    pub blocks_thread: bool,
}

/// What keeps a node from running or calling actors.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HostProblem {
    /// A handler does not return. The other actors of its thread have started again on a new one.
    #[error("{actor} blocks a thread in {doing}; fix the handler, and restart the program to free the thread")]
    Blocked {
        /// The actor's name and key.
        actor: String,
        /// The type of its message, or its other activity.
        doing: String,
    },
    /// So many handlers do not return that no further thread can be replaced.
    #[error("{STUCK_THREADS} threads are blocked by handlers, one by {actor}; restart the program")]
    OutOfThreads {
        /// The name and key of one of the actors.
        actor: String,
    },
    /// The leader grants no lease, so the node runs no entity or singleton, and cannot call any actor.
    #[error("this node gets no lease for its actors; check its connection to the leader, and the leader's log")]
    NoLease,
    /// Another node runs actors and reaches the leader, but this one has no connection to it.
    #[error("this node cannot reach the actors on node {node}; check the network and the firewalls between the two")]
    Unreachable {
        /// The other node.
        node: String,
    },
    /// A storage is down, accepts no writes, or refuses this cluster. The node recovers when the storage does.
    #[error("the storage {storage} of the entity {entity} is unusable: {reason}")]
    #[non_exhaustive]
    Storage {
        /// The storage's [name](crate::Storage::name).
        storage: String,
        /// The name of one entity type that uses it.
        entity: String,
        /// The storage's error.
        reason: String,
    },
}

impl HostProblem {
    /// Returns whether the node must be restarted.
    pub fn is_fatal(&self) -> bool {
        matches!(self, Self::OutOfThreads { .. })
    }
}

/// The sorts of [`EntityFailure`]. They are kept apart, so that a frequent one does not hide a rare one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Failure {
    SetAside,
    Delivery,
    Alarm,
    Call,
    Forgetting,
}

/// The totals of one name on one node.
#[derive(Default)]
pub(crate) struct Counters {
    calls: AtomicU64,
    failures: AtomicU64,
    call_micros: AtomicU64,
    rejections: AtomicU64,
    saves: AtomicU64,
    alarms: AtomicU64,
    alarm_failures: AtomicU64,
    delivery_failures: AtomicU64,
    declines: AtomicU64,
    latest_failures: Mutex<BTreeMap<Failure, LatestFailure>>,
}

struct LatestFailure {
    key: String,
    description: String,
    at: Instant,
    /// When a failure of its sort was last logged.
    logged: Instant,
}

impl Counters {
    pub fn count_call(&self, has_replied: bool, took: Duration) {
        self.calls.fetch_add(1, Relaxed);
        self.failures.fetch_add(u64::from(!has_replied), Relaxed);
        self.call_micros.fetch_add(took.as_micros() as u64, Relaxed);
    }

    pub fn count_rejection(&self) {
        self.rejections.fetch_add(1, Relaxed);
    }

    pub fn count_save(&self) {
        self.saves.fetch_add(1, Relaxed);
    }

    pub fn count_alarm(&self) {
        self.alarms.fetch_add(1, Relaxed);
    }

    pub fn count_alarm_failure(&self) {
        self.alarm_failures.fetch_add(1, Relaxed);
    }

    pub fn count_delivery_failure(&self) {
        self.delivery_failures.fetch_add(1, Relaxed);
    }

    pub fn count_decline(&self) {
        self.declines.fetch_add(1, Relaxed);
    }

    /// Records a failure for reports, and logs it.
    pub fn note_failure(&self, kind: &str, key: &str, failure: Failure, what: impl Display) {
        self.note(key, failure, format!("{} {what}", describe(kind, key)));
    }

    /// Like [`Counters::note_failure`], with the whole sentence.
    pub fn note(&self, key: &str, failure: Failure, description: String) {
        let now = Instant::now();

        let mut latest = self.latest_failures.lock();
        let logged =
            latest.get(&failure).map(|latest| latest.logged).filter(|logged| now - *logged < FAILURE_LOGGED_EVERY);
        let noted = LatestFailure {
            key: key.to_owned(),
            description: description.clone(),
            at: now,
            logged: logged.unwrap_or(now),
        };
        latest.insert(failure, noted);
        drop(latest);

        if logged.is_none() {
            tracing::warn!("{description}");
        }
    }

    /// Forgets the failures of an entity that was repaired. One that persists is noted again.
    pub fn clear_failures(&self, key: &str) {
        self.latest_failures.lock().retain(|_, latest| latest.key != key);
    }

    fn recent_failures(&self, report: &ActorReport) -> Vec<EntityFailure> {
        let latest = self.latest_failures.lock();
        let unresolved =
            latest.iter().filter(|(failure, _)| **failure != Failure::Delivery || report.failing_sends > 0);
        let recent = unresolved.filter(|(_, latest)| latest.at.elapsed() < FAILURE_REPORTED_FOR);

        let failures = recent.map(|(_, latest)| EntityFailure {
            name: report.name.clone(),
            ago_ms: duration_ms(latest.at.elapsed()),
            description: latest.description.clone(),
            is_rewind: false,
        });
        failures.collect()
    }

    fn report(&self, kind: &str) -> ActorReport {
        ActorReport {
            name: name_of(kind).to_owned(),
            placement: kind.split('.').next().unwrap_or_default().to_owned(),
            calls_total: self.calls.load(Relaxed),
            failures_total: self.failures.load(Relaxed),
            call_seconds_total: Duration::from_micros(self.call_micros.load(Relaxed)).as_secs_f64(),
            rejections_total: self.rejections.load(Relaxed),
            saves_total: self.saves.load(Relaxed),
            alarms_total: self.alarms.load(Relaxed),
            alarm_failures_total: self.alarm_failures.load(Relaxed),
            delivery_failures_total: self.delivery_failures.load(Relaxed),
            declines_total: self.declines.load(Relaxed),
            ..ActorReport::default()
        }
    }
}

impl Shared {
    pub fn problem(&self) -> Option<HostProblem> {
        let stuck = self.stuck();
        if let Some((path, current)) = stuck.last() {
            let actor = actor_at(path).map_or_else(|| path.clone(), |(kind, key)| describe(kind, &key));
            if stuck.len() >= STUCK_THREADS {
                return Some(HostProblem::OutOfThreads { actor });
            }
            return Some(HostProblem::Blocked { actor, doing: current.doing.clone() });
        }

        // A node that may not take part, or that has never used actors, lacks nothing.
        let lapsed_for = match &*self.session.read() {
            _ if self.actors.forbidden_node().is_some() => return None,
            Some(session) => session.lease.lapsed_for(),
            None if self.kinds.is_empty() => return None,
            None => self.started.elapsed().saturating_sub(self.lease),
        };
        if lapsed_for > LAPSE_TOLERATED {
            return Some(HostProblem::NoLease);
        }

        if let Some(problem) = self.monitors.values().find_map(|monitor| monitor.problem()) {
            return Some(problem);
        }

        // A node that is dead loses its session sooner, and must not make all the others look unwell.
        self.actors.unreached_owner(self.lease + LAPSE_TOLERATED).map(|node| HostProblem::Unreachable { node })
    }

    pub fn failing_actors(&self) -> Vec<FailingActor> {
        let mut shards = self.live_shards();
        shards.retain(|shard| shard.site.kind.mode != Mode::Sharded);

        let sites = shards.iter().map(|shard| &shard.site);
        let failing = sites.filter_map(|site| site.crashes.report(&site.kind.name, &describe(&site.shard.kind, "")));
        failing.chain(self.trees.iter().flat_map(|trees| trees.failing())).collect()
    }

    pub fn report(&self) -> HostReport {
        let shards = self.live_shards();

        let counters = self.counters.iter();
        let mut actors: BTreeMap<_, _> = counters.map(|(kind, counters)| (kind, counters.report(kind))).collect();
        let mut failing = Vec::new();
        for shard in &shards {
            let Some(report) = actors.get_mut(&shard.site.shard.kind) else { continue };
            if let Some(storage) = &shard.site.storage {
                failing.extend(storage.backlog.report(report, now_ms(&*self.clock)));
            }

            let gate = shard.gate.lock();
            report.shards += 1;
            report.instances += gate.instances() as u64;
            report.unanswered += gate.in_flight() as u64;
        }

        failing.sort_by_key(|work| std::cmp::Reverse(work.age_ms));
        failing.truncate(STUCK_LISTED_MAX);

        let mut stuck = self.blocking_actors();
        stuck.extend(shards.iter().flat_map(|shard| stalled_actors(shard)));
        stuck.sort_by_key(|actor| std::cmp::Reverse((actor.blocks_thread, actor.for_ms)));
        stuck.truncate(STUCK_LISTED_MAX);

        let rewinds = self.monitors.values().filter_map(|monitor| monitor.recent_rewind());
        let failures = actors.iter().flat_map(|(kind, report)| self.counters[*kind].recent_failures(report));
        let problem = self.problem();
        HostReport {
            lacks_lease: problem == Some(HostProblem::NoLease),
            lacks_storage: matches!(problem, Some(HostProblem::Storage { .. })),
            lacks_link: matches!(problem, Some(HostProblem::Unreachable { .. })),
            problem: problem.map(|problem| problem.to_string()),
            failures: rewinds.chain(failures).collect(),
            actors: actors.into_values().collect(),
            stuck,
            failing,
            failing_actors: self.failing_actors(),
            subscribers: self.actors.topics().subscriber_count() as u64,
        }
    }

    fn live_shards(&self) -> Vec<Arc<Shard>> {
        let mut shards: Vec<Arc<Shard>> = self.replicas.read().values().cloned().collect();
        shards.extend(self.session.read().iter().flat_map(|session| session.shards()));
        shards.retain(|shard| shard.is_alive());
        shards
    }

    /// Returns the path and the activity of each actor that blocks a thread.
    fn stuck(&self) -> Vec<(String, Current)> {
        let mut stuck = self.system.stuck();
        for (path, current) in &mut stuck {
            // To the actor system, every handler of an entity is a task.
            if actor_at(path).and_then(|(kind, _)| self.kinds.get(kind)).is_some_and(|kind| kind.entity.is_some()) {
                current.doing = "a handler or an alarm".into();
            }
        }
        stuck
    }

    fn blocking_actors(&self) -> Vec<StuckActor> {
        let blocking = self.stuck().into_iter().filter_map(|(path, current)| {
            let (kind, key) = actor_at(&path)?;
            Some(StuckActor {
                name: name_of(kind).to_owned(),
                description: format!("{} blocks a thread in {}", describe(kind, &key), current.doing),
                key,
                for_ms: current.for_ms,
                blocks_thread: true,
            })
        });
        blocking.collect()
    }
}

fn stalled_actors(shard: &Shard) -> Vec<StuckActor> {
    let site = &shard.site;
    let stalled = shard.gate.lock().stalled(STALL_LIMIT, site.storage.is_some(), Instant::now());

    let stuck = stalled.into_iter().map(|stalled| {
        let awaited = cycles::waits_of(shard, &stalled.key).first().map(|wait| describe(&wait.kind, &wait.key));
        let awaited = awaited.unwrap_or_else(|| "its storage, or something in its own code".into());
        let actor = describe(&site.shard.kind, &stalled.key);
        StuckActor {
            name: site.kind.name.clone(),
            key: stalled.key.to_string(),
            for_ms: duration_ms(stalled.since.elapsed()),
            description: format!("{actor} is waiting for {awaited}; unanswered calls: {}", stalled.calls),
            blocks_thread: false,
        }
    });
    stuck.collect()
}
