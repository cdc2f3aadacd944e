//! One running shard: the supervisor of its actors, its gate, and the dispatcher between the two.
//!
//! A singleton or a replica is a shard with one permanent actor.

mod handover;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, percent_decode_str, utf8_percent_encode};
use phalanx_actors::__private::Fence;
use phalanx_actors::{
    AnyRef, Backoff, ChildError, ChildSpec, Exit, ExitWatch, MAILBOX_MAX_MESSAGES, Placement, Ref, Restart, Strategy,
    SupervisorRef, SupervisorSpec, System,
};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use self::handover::Handover;
use crate::client::Actors;
use crate::crashes::Crashes;
use crate::dispatch::{Dispatch, Dispatcher, Spawn};
use crate::entity::{ShardStorage, outage, run_alarms, sweep_receipts};
use crate::gate::Gate;
use crate::host::Shared;
use crate::lease::Validity;
use crate::link::Link;
use crate::registry::{Kind, PLAIN_PUNCTUATION};
use crate::report::Counters;
use crate::storage::StorageError;
use crate::table::Mode;
use crate::ticket::{Ticket, Work};
use crate::wire::{Refusal, ShardToken};

/// How long a closed shard waits for calls that may never end. New calls wait too, so it is half of their timeout.
const CLOSED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it then waits for the calls of the stopped actors to end.
const LAST_REPLIES_TIMEOUT: Duration = Duration::from_millis(250);
/// The id of the dispatcher among the shard's actors. No key has it.
const DISPATCHER: &str = "@calls";
/// What is escaped in the id of a key's actor.
const NOT_PLAIN: &AsciiSet = &phalanx_sys::percent::all_except(PLAIN_PUNCTUATION);
/// An actor that has this many stuck threads is not started again until one of them ends.
const STUCK_INSTANCES_MAX: usize = 3;

/// What the instances of one shard have in common.
pub(crate) struct Site {
    pub kind: Arc<Kind>,
    pub shard: ShardToken,
    pub link: Arc<Link>,
    /// For the shard's own requests. In a shard of entities it stamps them, so they fail once the shard has ended.
    pub actors: Actors,
    /// For handlers, which may keep it.
    pub program_actors: Actors,
    pub counters: Arc<Counters>,
    /// `None` for a replica.
    pub lease: Option<Arc<Validity>>,
    /// `None` unless the actors are [entities](crate::Entity).
    pub storage: Option<ShardStorage>,
    pub is_ready: AtomicBool,
    /// Only those of a singleton or a replica are counted.
    pub crashes: Crashes,
    /// The keys and numbers of first saves that have an unanswered attempt, which may still reach the store.
    pub unanswered: Mutex<BTreeSet<(Arc<str>, u64)>>,
}

impl Site {
    pub fn new(host: &Shared, kind: Arc<Kind>, shard: ShardToken, lease: Option<Arc<Validity>>) -> Self {
        let storage = kind.entity.as_ref().map(|entity| ShardStorage::new(host, entity.clone(), &shard));
        Self {
            actors: host.actors.nested().with_sender(storage.as_ref().map(|storage| storage.binding.clone())),
            storage,
            counters: host.counters[&shard.kind].clone(),
            kind,
            shard,
            link: host.link.clone(),
            program_actors: host.actors.nested(),
            lease,
            is_ready: true.into(),
            crashes: Crashes::default(),
            unanswered: Mutex::default(),
        }
    }

    pub fn may_run(&self) -> bool {
        self.lease.as_ref().is_none_or(|lease| lease.is_open()) && self.rewound().is_none()
    }

    /// Returns why the history of the shard's storage has ended, if it has.
    pub fn rewound(&self) -> Option<&StorageError> {
        self.storage.as_ref()?.binding.error()
    }
}

pub(crate) struct Shard {
    pub site: Arc<Site>,
    pub gate: Mutex<Gate>,
    pub system: System,
    supervisor: SupervisorRef,
    dispatcher: Ref<Dispatcher>,
    dispatcher_exit: OnceLock<Option<ExitWatch>>,
    /// Canceled when a handover begins.
    pub closed: CancellationToken,
    handover: OnceLock<Handover>,
    /// See [`HostConfig::grace`](crate::HostConfig::grace).
    grace: Duration,
    is_stop_claimed: AtomicBool,
    /// The drain is over, and no actor is started any more.
    is_stopping: AtomicBool,
    /// Notified when the last call leaves a closed gate.
    drained: Notify,
    thread_abandoned: Arc<Notify>,
}

impl Shard {
    /// Starts the shard's supervisor below `parent`, on the thread `arbiter`.
    pub async fn start(
        site: Site,
        host: &Shared,
        parent: &SupervisorRef,
        arbiter: usize,
    ) -> Result<Arc<Self>, ChildError> {
        let id = format!("{}-{}", site.shard.kind, site.shard.number);
        // Its mailbox has at most one message for each key, outgoing request and query.
        let dispatcher = ChildSpec::actor(DISPATCHER, || Dispatcher).mailbox(MAILBOX_MAX_MESSAGES);
        let mut spec = SupervisorSpec::new(id.clone(), Strategy::Dynamic).unlimited();
        if let Some(lease) = &site.lease {
            spec = spec.fence(lease.clone());
        }
        let child = ChildSpec::supervisor(id, move || spec.clone()).placement(Placement::Arbiter(arbiter));

        let pid = parent.start_child(child.restart(Restart::Temporary)).await?;
        let supervisor = host.system.supervisor(pid.path()).ok_or(ChildError::Stopped)?;
        let started = supervisor.start_child(dispatcher.restart(Restart::Temporary)).await;
        let Some(dispatcher) = started.ok().and_then(|pid| host.system.lookup(pid.path())) else {
            supervisor.stop().await;
            return Err(ChildError::Stopped);
        };

        let shard = Arc::new(Self {
            gate: Mutex::new(Gate::new(site.kind.options.queue, site.storage.is_some(), host.queued_bytes.clone())),
            site: Arc::new(site),
            system: host.system.clone(),
            supervisor,
            dispatcher,
            dispatcher_exit: OnceLock::new(),
            closed: CancellationToken::new(),
            handover: OnceLock::new(),
            grace: host.grace,
            is_stop_claimed: false.into(),
            is_stopping: false.into(),
            drained: Notify::new(),
            thread_abandoned: host.thread_abandoned.clone(),
        });
        // The watch holds the shard until the dispatcher has exited.
        let watching = shard.clone();
        shard.dispatcher_exit.get_or_init(|| shard.dispatcher.pid().on_exit(move |exit| watching.end(exit)));
        if shard.site.storage.is_some() {
            // An alarm that has begun goes on. The others are left to the next host, where they have time.
            let alarms = shard.closed.clone().run_until_cancelled_owned(run_alarms(shard.clone()));
            shard.spawn_linked(alarms.map(drop));
            shard.spawn_linked(outage::watch(shard.clone()));
            shard.spawn_linked(sweep_receipts(shard.clone()));
        }
        Ok(shard)
    }

    /// Runs a future on the shard's thread. It is dropped when the shard ends, and its panic ends the shard.
    pub fn spawn_linked(&self, future: impl Future<Output = ()> + Send + 'static) {
        let _ = self.dispatcher.tell(Spawn(Box::pin(future)));
    }

    pub fn is_alive(&self) -> bool {
        self.dispatcher.pid().is_alive()
    }

    pub async fn exited(&self) {
        self.supervisor.exited().await;
    }

    /// Queues a call, unless the shard or that entity is stopping or has too many.
    pub fn submit(self: &Arc<Self>, key: &str, is_nested: bool, call: (Arc<Ticket>, Work)) -> Result<(), Refusal> {
        // Its caller can still choose another replica, which that of a queued one-way message cannot.
        if self.site.kind.mode == Mode::Replicated && call.0.is_one_way() && !self.is_replica_ready() {
            return Err(Refusal::Retry("no replica is ready".into()));
        }
        if !is_nested && self.is_waiting_for(key) {
            return Err(Refusal::Retry("it is moving to another node".into()));
        }

        let undispatched = self.gate.lock().admit(key, is_nested, call, Instant::now())?;
        if let Some(key) = undispatched {
            // If it fails, the dispatcher is exiting, which answers the call.
            let _ = self.dispatcher.tell(Dispatch(self.clone(), key));
        }
        Ok(())
    }

    fn is_replica_ready(&self) -> bool {
        self.site.is_ready.load(Ordering::Relaxed) && self.system.whereis(&self.path_of("")).is_some()
    }

    /// Removes a call from the gate.
    pub fn finish(&self, key: &str, number: u64) {
        self.remove_calls(|gate| gate.finish(key, number, Instant::now()));
    }

    pub fn drop_canceled(&self, key: &str) {
        self.remove_calls(|gate| gate.drop_canceled(key, Instant::now()));
    }

    fn remove_calls(&self, remove: impl FnOnce(&mut Gate)) {
        let mut gate = self.gate.lock();
        remove(&mut gate);
        if gate.is_drained() {
            self.drained.notify_one();
        }
    }

    /// Returns the actor of a key for use outside the gate, and starts it if necessary.
    pub async fn locate(&self, key: &str) -> Result<AnyRef, Refusal> {
        let key = self.gate.lock().touch(key, false, Instant::now())?;
        let actor = self.actor(&key).await?;

        // It may have counted as idle while it started.
        self.gate.lock().touch(&key, false, Instant::now())?;
        Ok(actor)
    }

    /// Returns the actor of a key, and starts it if necessary.
    pub async fn actor(&self, key: &Arc<str>) -> Result<AnyRef, Refusal> {
        let path = self.path_of(key);
        let mut found = self.system.find(&path);
        if found.is_none() {
            self.start_actor(key).await?;
            found = self.system.find(&path);
        }

        if self.site.kind.mode == Mode::Replicated && !self.site.is_ready.load(Ordering::Relaxed) {
            return Err(Refusal::Retry("no replica is ready".into()));
        }
        found.ok_or_else(|| Refusal::Retry("it is restarting".into()))
    }

    async fn start_actor(&self, key: &Arc<str>) -> Result<(), Refusal> {
        if self.is_stopping.load(Ordering::Relaxed) {
            return Err(Refusal::Retry("it is moving to another node".into()));
        }
        if self.stuck_instances(key) >= STUCK_INSTANCES_MAX {
            let node = self.site.link.transport.node();
            return Err(Refusal::Unavailable(format!(
                "its handlers have blocked {STUCK_INSTANCES_MAX} threads of node {node}; fix them, and restart the node"
            )));
        }

        let spec = (self.site.kind.make)(child_id(key), self.site.clone(), key.clone());
        // A crashed entity needs no restart: its next message starts it.
        let spec = match self.site.kind.mode {
            Mode::Sharded => spec.restart(Restart::Temporary),
            Mode::Singleton | Mode::Replicated => spec.backoff(Backoff::default()),
        };
        match self.supervisor.start_child(spec).await {
            Err(ChildError::StartFailed(exit)) if exit != Exit::Killed => Err(Refusal::Exited(exit)),
            _ => Ok(()),
        }
    }

    /// Returns how many earlier instances of a key still block a thread of this node.
    pub fn stuck_instances(&self, key: &str) -> usize {
        self.system.stuck().iter().filter(|(path, _)| *path == self.path_of(key)).count()
    }

    pub fn path_of(&self, key: &str) -> String {
        format!("{}/{}", self.supervisor.path(), child_id(key))
    }

    /// Starts the actor of a singleton or a replica, unless its supervisor has it already.
    pub async fn ensure_started(&self) {
        if let Err(Refusal::Exited(exit)) = self.locate("").await {
            tracing::warn!(actor = self.site.kind.name, %exit, "an actor failed to start; retrying");
        }
    }

    /// Stops the entities that have had no call for the idle timeout.
    pub async fn stop_idle(&self) {
        let idle = self.gate.lock().take_idle(self.site.kind.options.idle_timeout, Instant::now());
        join_all(idle.into_iter().map(|key| async move {
            // An error means that the entity has exited already.
            let _ = self.supervisor.terminate_child(&child_id(&key)).await;
            self.gate.lock().forget(&key);
        }))
        .await;
    }

    /// Returns true to the first caller, which must then stop the shard or hand it over.
    pub fn claim_stop(&self) -> bool {
        !self.is_stop_claimed.swap(true, Ordering::Relaxed)
    }

    /// Refuses further calls.
    pub fn close(&self) {
        self.gate.lock().close();
        self.closed.cancel();
    }

    /// Stops a shard that can no longer save, so that a grace period would be of no use.
    pub async fn stop(&self) {
        self.close();
        let _ = timeout(CLOSED_TIMEOUT, self.until_drained()).await;
        self.stop_actors().await;
    }

    /// Stops all actors of a closed shard. The calls in flight fail.
    async fn stop_actors(&self) {
        if !self.gate.lock().is_drained() {
            // An actor may reply in `stopping`, and the dispatcher must still run to pass that on.
            self.is_stopping.store(true, Ordering::Relaxed);
            let busy: Vec<String> = self.gate.lock().busy_keys().iter().map(|key| child_id(key)).collect();
            join_all(busy.iter().map(|id| self.supervisor.terminate_child(id))).await;
            let _ = timeout(LAST_REPLIES_TIMEOUT, self.until_drained()).await;
        }

        self.supervisor.stop().await;
        // In case the dispatcher exited before it was watched.
        self.end(&Exit::Shutdown);
    }

    async fn until_drained(&self) {
        while !self.gate.lock().is_drained() {
            self.drained.notified().await;
        }
    }

    /// Stops the shard without a drain, and answers all calls. Those that have not begun can be sent again.
    pub fn end(&self, exit: &Exit) {
        self.supervisor.pid().stop(Exit::Shutdown);
        if matches!(exit, Exit::ArbiterStuck { .. }) {
            self.thread_abandoned.notify_one();
        }

        let calls = self.gate.lock().end();
        self.drained.notify_one();
        let lost = calls.iter().filter(|(_, ticket)| ticket.is_one_way()).count();
        if lost > 0 {
            tracing::warn!(actor = self.site.kind.name, lost, %exit, "a shard has stopped with one-way messages unhandled");
        }

        let mut has_interrupted = false;
        for (key, ticket) in calls {
            let is_withdrawn = ticket.delivery.withdraw();
            has_interrupted |= !is_withdrawn;
            ticket.answer(Err(match exit {
                _ if is_withdrawn => Refusal::Retry("its shard has stopped".into()),
                Exit::ArbiterStuck { path, .. } if **path != self.path_of(&key) => Refusal::Failed(exit.to_string()),
                _ => match self.site.rewound() {
                    Some(error) => Refusal::Failed(error.to_string()),
                    None => Refusal::Exited(exit.clone()),
                },
            }));
        }

        // An entity may have saved its state without publishing its events.
        if has_interrupted && self.site.storage.is_some() {
            self.site.actors.topics().report_loss(None);
        }
    }
}

/// Returns the id of a key's actor in the tree: the key, percent-encoded, since `/` separates the parts of a path.
fn child_id(key: &str) -> String {
    if key.is_empty() {
        return "@".into();
    }
    utf8_percent_encode(key, NOT_PLAIN).collect()
}

/// Returns the kind and the key of the actor at or above a path in the tree.
pub(crate) fn actor_at(path: &str) -> Option<(&str, String)> {
    let mut parts = path.split_once("/shards/")?.1.split('/');
    let (kind, _) = parts.next()?.rsplit_once('-')?;

    let id = parts.next()?;
    let key = if id.starts_with('@') { "" } else { id };
    Some((kind, percent_decode_str(key).decode_utf8().ok()?.into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_read_back_from_its_path() {
        for (key, id) in [("", "@"), ("a-_.1", "a-_.1"), ("@a/ü%~", "%40a%2F%C3%BC%25%7E")] {
            assert_eq!(child_id(key), id);
            assert_eq!(actor_at(&format!("/app/shards/cart-3/{id}/child")), Some(("cart", key.to_owned())));
        }
    }
}
