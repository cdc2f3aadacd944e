//! One running shard: the supervisor of its actors, and the gate through which calls reach them.
//!
//! The gate counts calls in flight. An actor is stopped, for a handover or because it is idle, only after the gate has
//! closed for it and its calls have completed. Later calls are refused before delivery, so their callers can retry.
//! A singleton or a replica is a shard with one permanent actor.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use phalanx_actors::{
    AnyRef, Backoff, ChildError, ChildSpec, Placement, Restart, Strategy, SupervisorRef, SupervisorSpec, System,
};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::client::Actors;
use crate::link::Link;
use crate::registry::{Kind, is_plain};
use crate::table::Mode;
use crate::wire::{Refusal, ShardToken};

/// How long a handover waits for calls in flight. Those that take longer fail.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// What the instances of one shard have in common.
pub(crate) struct Site {
    pub kind: Arc<Kind>,
    pub shard: ShardToken,
    pub link: Arc<Link>,
    pub actors: Actors,
    pub is_ready: AtomicBool,
    /// The keys and numbers of first saves that have an unanswered attempt, which may still reach the store.
    pub unanswered: Mutex<BTreeSet<(Arc<str>, u64)>>,
}

pub(crate) struct Shard {
    pub site: Arc<Site>,
    system: System,
    supervisor: SupervisorRef,
    gate: Mutex<Gate>,
    /// Notified when the last call leaves a closed gate.
    drained: Notify,
}

#[derive(Default)]
struct Gate {
    is_closed: bool,
    in_flight: usize,
    entities: HashMap<Arc<str>, Usage>,
}

struct Usage {
    last_call: Instant,
    in_flight: u32,
    is_stopping: bool,
}

/// A call in flight.
pub(crate) struct Permit {
    shard: Arc<Shard>,
    key: Arc<str>,
}

impl Shard {
    /// Starts the shard's supervisor below `parent`, on the thread `arbiter`.
    pub async fn start(
        site: Site,
        system: &System,
        parent: &SupervisorRef,
        arbiter: usize,
    ) -> Result<Arc<Self>, ChildError> {
        let id = format!("{}-{}", site.shard.kind, site.shard.number);
        let spec = SupervisorSpec::new(id.clone(), Strategy::Dynamic).unlimited();
        let child = ChildSpec::supervisor(id, move || spec.clone()).placement(Placement::Arbiter(arbiter));
        let pid = parent.start_child(child.restart(Restart::Temporary)).await?;
        let supervisor = system.supervisor(pid.path()).ok_or(ChildError::Stopped)?;
        let (site, system) = (Arc::new(site), system.guest_handle());
        Ok(Arc::new(Self { site, system, supervisor, gate: Mutex::default(), drained: Notify::new() }))
    }

    pub fn is_alive(&self) -> bool {
        self.supervisor.pid().is_alive()
    }

    pub async fn exited(&self) {
        self.supervisor.exited().await;
    }

    /// Admits a call to `key`, unless the shard or that entity is stopping.
    pub fn admit(self: &Arc<Self>, key: &str, is_nested: bool) -> Result<Permit, Refusal> {
        let mut gate = self.gate.lock();
        if gate.is_closed && !(is_nested && gate.in_flight > 0) {
            return Err(Refusal::Retry("it is moving to another node".into()));
        }
        let key = gate.entities.get_key_value(key).map_or_else(|| Arc::from(key), |(key, _)| key.clone());
        let unused = || Usage { last_call: Instant::now(), in_flight: 0, is_stopping: false };
        let usage = gate.entities.entry(key.clone()).or_insert_with(unused);
        if usage.is_stopping {
            return Err(Refusal::Retry("its idle instance is stopping".into()));
        }
        usage.in_flight += 1;
        gate.in_flight += 1;
        Ok(Permit { shard: self.clone(), key })
    }

    /// Starts the actor of a singleton or a replica, unless its supervisor has it already.
    pub async fn ensure_started(self: &Arc<Self>) {
        let Ok(permit) = self.admit("", false) else { return };
        if let Err(Refusal::Exited(exit)) = permit.actor().await {
            tracing::warn!(actor = self.site.kind.name, %exit, "an actor failed to start; retrying");
        }
    }

    /// Stops the entities that have had no call for the idle timeout.
    pub async fn stop_idle(&self) {
        let (now, mut idle) = (Instant::now(), Vec::new());
        for (key, usage) in &mut self.gate.lock().entities {
            if usage.in_flight == 0 && now.duration_since(usage.last_call) >= self.site.kind.idle_timeout {
                usage.is_stopping = true;
                idle.push(key.clone());
            }
        }
        // The order of a hash map would make simulations irreproducible.
        idle.sort_unstable();
        join_all(idle.into_iter().map(|key| async move {
            // An error means that the entity has exited already.
            let _ = self.supervisor.terminate_child(&child_id(&key)).await;
            self.gate.lock().entities.remove(&key);
        }))
        .await;
    }

    /// Refuses further calls. Returns false if it already did.
    pub fn close(&self) -> bool {
        !std::mem::replace(&mut self.gate.lock().is_closed, true)
    }

    /// Closes the gate, waits for the calls in flight, and stops all actors.
    pub async fn stop(&self) {
        self.close();
        if self.gate.lock().in_flight > 0 {
            let _ = timeout(DRAIN_TIMEOUT, self.drained.notified()).await;
        }
        self.supervisor.stop().await;
    }
}

impl Permit {
    /// Returns the actor, and starts it if necessary.
    pub async fn actor(&self) -> Result<AnyRef, Refusal> {
        let Shard { site, system, supervisor, .. } = &*self.shard;
        let id = child_id(&self.key);
        let path = format!("{}/{id}", supervisor.path());
        let mut found = system.find(&path);
        if found.is_none() {
            let spec = (site.kind.make)(id, site.clone(), self.key.clone());
            // A crashed entity needs no restart: its next message starts it.
            let spec = match site.kind.mode {
                Mode::Sharded => spec.restart(Restart::Temporary),
                Mode::Singleton | Mode::Replicated => spec.backoff(Backoff::default()),
            };
            if let Err(ChildError::StartFailed(exit)) = supervisor.start_child(spec).await {
                return Err(Refusal::Exited(exit));
            }
            found = system.find(&path);
        }
        if site.kind.mode == Mode::Replicated && !site.is_ready.load(Ordering::Relaxed) {
            return Err(Refusal::Retry("no replica is ready".into()));
        }
        found.ok_or_else(|| Refusal::Retry("it is restarting".into()))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut gate = self.shard.gate.lock();
        if let Some(usage) = gate.entities.get_mut(&self.key) {
            usage.in_flight -= 1;
            usage.last_call = Instant::now();
        }
        gate.in_flight -= 1;
        if gate.is_closed && gate.in_flight == 0 {
            self.shard.drained.notify_one();
        }
    }
}

/// Returns the id of a key's actor in the tree: the key, percent-encoded, since `/` separates the parts of a path.
fn child_id(key: &str) -> String {
    if key.is_empty() {
        return "@".into();
    }
    let mut id = String::with_capacity(key.len());
    for byte in key.bytes() {
        match is_plain(byte) {
            true => id.push(char::from(byte)),
            false => drop(write!(id, "%{byte:02X}")),
        }
    }
    id
}
