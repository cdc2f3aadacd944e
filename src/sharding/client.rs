//! Calls to a program's actors: [`Actors`] finds their nodes in the table, and [`ActorRef`] follows them as they move.
//!
//! A call is repeated only after a refusal that proves that it was not delivered, so delivery is at most once.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use phalanx_actors::{Backoff, Handler, Message};
use phalanx_transport::{AskError, Packed, Remote, RemoteActor, RemoteRef, Transport};
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::error::CallError;
use crate::table::{Mode, SessionId, Table};
use crate::wire::{Deliver, HOST_PATH, Locate, Refusal};

/// The default timeout of a call, including the time for which it waits while its actor moves.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How many calls of one node may wait for actors that are moving, busy or unavailable. Further ones fail at once.
pub const CALLS_WAITING_MAX: usize = 10_000;
/// The maximum length of an entity's key.
pub const KEY_BYTES_MAX: usize = 128;
/// How many calls to one node are in flight; further ones wait. Raft and the lease share the transport's limit of 512
/// requests for each peer, and must not queue behind slow actors. Calls from actors have as many slots again, because
/// the calls that hold the others may be waiting for them.
const CALLS_IN_FLIGHT_MAX: usize = 128;

/// The backoff before a refused call is repeated. A new table ends the delay.
const RETRY: Backoff = Backoff::doubling(Duration::from_millis(1), Duration::from_millis(100));
/// How long a call still waits after its node's session has ended. The last replies of a node that leaves can arrive
/// after that news.
const LAST_REPLY_WAIT: Duration = Duration::from_millis(100);
/// Longer timeouts are shortened to this, about 49 days.
const TIMEOUT_MAX: Duration = Duration::from_millis(u32::MAX as u64);

/// A node's handle to the actors of its cluster. Cheap to clone.
#[derive(Clone)]
pub struct Actors {
    shared: Arc<Shared>,
    /// Whether this handle belongs to an actor; see [`Deliver::is_nested`].
    is_nested: bool,
}

struct Shared {
    routes: watch::Sender<Routes>,
    waiting: Semaphore,
    /// Rotates the calls over replicas.
    turn: AtomicUsize,
}

#[derive(Default)]
pub(crate) struct Routes {
    /// `None` while no host runs.
    transport: Option<Transport>,
    pub table: Arc<Table>,
    pub is_forbidden: bool,
    /// The free slots for calls to each node of the table: from the program, and from its actors.
    slots: BTreeMap<String, Arc<[Semaphore; 2]>>,
    /// Why the table may be outdated.
    problem: Option<String>,
}

/// Where a shard or a singleton runs, as returned by [`Actors::shards`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardInfo {
    /// The registered name of the entities or the singleton.
    pub name: String,
    /// The number of the shard, from 0.
    pub shard: u16,
    /// The node that has the shard.
    pub node: String,
    /// The fencing token.
    pub token: u64,
}

impl Default for Actors {
    /// Returns a handle without a host. Its calls wait until one is started with it.
    fn default() -> Self {
        let waiting = Semaphore::new(CALLS_WAITING_MAX);
        Self {
            shared: Arc::new(Shared { routes: watch::Sender::default(), waiting, turn: 0.into() }),
            is_nested: false,
        }
    }
}

impl Actors {
    /// Returns a reference to the entity `key` of those registered as `name`. The entity starts with its first call.
    pub fn entity<A: RemoteActor>(&self, name: &str, key: impl fmt::Display) -> ActorRef<A> {
        self.reference(Mode::Sharded, name, key.to_string())
    }

    /// Returns a reference to the singleton that is registered as `name`.
    pub fn singleton<A: RemoteActor>(&self, name: &str) -> ActorRef<A> {
        self.reference(Mode::Singleton, name, String::new())
    }

    /// Returns a reference to the replicas that are registered as `name`. Calls go to the ready ones in turn.
    pub fn replicated<A: RemoteActor>(&self, name: &str) -> ActorRef<A> {
        self.reference(Mode::Replicated, name, String::new())
    }

    /// Returns the assigned shards and singletons, as this node last learned them from the leader.
    pub fn shards(&self) -> Vec<ShardInfo> {
        let table = self.table();
        let shards = table.assignments().map(|(kind, shard, owner)| {
            let name = kind.split_once('.').map_or(kind, |(_, name)| name).to_owned();
            ShardInfo { name, shard, node: owner.node.clone(), token: owner.token }
        });
        shards.collect()
    }

    fn reference<A>(&self, mode: Mode, name: &str, key: String) -> ActorRef<A> {
        ActorRef { target: Target { actors: self.clone(), mode, kind: mode.kind(name), key }, actor: PhantomData }
    }

    pub(crate) fn nested(&self) -> Self {
        Self { shared: self.shared.clone(), is_nested: true }
    }

    pub(crate) fn routes(&self) -> watch::Receiver<Routes> {
        self.shared.routes.subscribe()
    }

    pub(crate) fn table(&self) -> Arc<Table> {
        self.shared.routes.borrow().table.clone()
    }

    pub(crate) fn connect(&self, transport: Option<Transport>) {
        self.shared.routes.send_replace(Routes { transport, ..Routes::default() });
    }

    pub(crate) fn set_table(&self, table: Table) {
        self.shared.routes.send_modify(|routes| {
            routes.slots.retain(|node, _| table.hosts.contains_key(node));
            for node in table.hosts.keys() {
                let free = || Arc::new([CALLS_IN_FLIGHT_MAX; 2].map(Semaphore::new));
                routes.slots.entry(node.clone()).or_insert_with(free);
            }
            (routes.table, routes.is_forbidden, routes.problem) = (Arc::new(table), false, None);
        });
    }

    pub(crate) fn set_forbidden(&self) {
        self.shared.routes.send_modify(|routes| (routes.table, routes.is_forbidden) = (Arc::default(), true));
    }

    pub(crate) fn set_problem(&self, problem: String) {
        // It only explains errors, so waiting calls need not wake up.
        self.shared.routes.send_if_modified(|routes| {
            routes.problem = Some(problem);
            false
        });
    }
}

impl fmt::Debug for Actors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Actors").field("nodes", &self.table().hosts.keys()).finish()
    }
}

/// A reference to an entity, a singleton or a set of replicas, wherever it runs. It stays valid when the actor restarts
/// or moves.
pub struct ActorRef<A> {
    target: Target,
    actor: PhantomData<fn(A)>,
}

impl<A: RemoteActor> ActorRef<A> {
    /// Sends a message and waits up to [`CALL_TIMEOUT`] for the reply. The message is delivered at most once.
    pub async fn ask<M>(&self, message: M) -> Result<<M as Remote>::Reply, CallError>
    where
        A: Handler<M>,
        M: Remote + Message<Reply = <M as Remote>::Reply>,
    {
        self.ask_timeout(message, CALL_TIMEOUT).await
    }

    /// Like [`ActorRef::ask`], with another timeout.
    pub async fn ask_timeout<M>(&self, message: M, timeout: Duration) -> Result<<M as Remote>::Reply, CallError>
    where
        A: Handler<M>,
        M: Remote + Message<Reply = <M as Remote>::Reply>,
    {
        let target = &self.target;
        let message = Packed::new(&message).map_err(|error| target.bad_message(error))?;
        let (kind, key, is_nested) = (target.kind.clone(), target.key.clone(), target.actors.is_nested);
        let deliver = Deliver { kind, key, timeout_ms: 0, is_nested, message };
        let (reply, transport) = target.call(deliver, |deliver, ms| deliver.timeout_ms = ms, timeout).await?;
        transport.unpack_reply::<M>(&target.kind, &reply).map_err(|error| target.interrupted(error))
    }

    /// Starts the actor if necessary, and returns a reference to its current instance, for monitors and links.
    ///
    /// That reference does not follow the actor. Messages sent through it bypass the handover, and do not keep an
    /// entity from being stopped as idle.
    pub async fn resolve(&self) -> Result<RemoteRef<A>, CallError> {
        let locate = Locate { kind: self.target.kind.clone(), key: self.target.key.clone() };
        let (address, transport) = self.target.call(locate, |_, _| (), CALL_TIMEOUT).await?;
        Ok(transport.resolve(address))
    }
}

impl<A> Clone for ActorRef<A> {
    fn clone(&self) -> Self {
        Self { target: self.target.clone(), actor: PhantomData }
    }
}

impl<A> fmt::Debug for ActorRef<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ActorRef({})", self.target)
    }
}

/// The untyped part of an [`ActorRef`].
#[derive(Clone)]
struct Target {
    actors: Actors,
    mode: Mode,
    kind: String,
    key: String,
}

struct Route {
    transport: Transport,
    node: String,
    session: SessionId,
    slots: Arc<[Semaphore; 2]>,
}

/// Why one attempt of a call returned no reply.
enum Attempt {
    /// The message was not delivered.
    Retry(String),
    Failed(CallError),
}

impl From<CallError> for Attempt {
    fn from(error: CallError) -> Self {
        Self::Failed(error)
    }
}

impl Target {
    /// Sends a request to the actor's host, and repeats it while it is refused.
    async fn call<M, T>(
        &self,
        mut request: M,
        set_timeout_ms: fn(&mut M, u64),
        limit: Duration,
    ) -> Result<(T, Transport), CallError>
    where
        M: Remote<Reply = Result<T, Refusal>>,
    {
        if self.key.len() > KEY_BYTES_MAX {
            return Err(CallError::KeyTooLong(self.key.len()));
        }
        let deadline = Instant::now() + limit.min(TIMEOUT_MAX);
        let mut routes = self.actors.routes();
        let mut full_delays = 0_u32;
        let mut waiting = None;
        let mut turn = self.actors.shared.turn.fetch_add(usize::from(self.mode == Mode::Replicated), Ordering::Relaxed);
        loop {
            let route = self.route(&routes.borrow_and_update(), turn);
            let attempt = async {
                let route = route?;
                let slots = &route.slots[usize::from(self.actors.is_nested)];
                let _slot = match slots.try_acquire() {
                    Ok(slot) => slot,
                    Err(_) => {
                        self.begin_waiting(&mut waiting)?;
                        let busy = || Attempt::Retry(format!("too many calls to node {} are in flight", route.node));
                        let slot = timeout_at(deadline, slots.acquire()).await.ok().and_then(Result::ok);
                        // The actor may have moved, or its node died, in the meantime.
                        let is_current = route.transport.is_connected(&route.node)
                            && self.actors.table().has_session(&route.node, route.session);
                        slot.filter(|_| is_current).ok_or_else(busy)?
                    }
                };
                waiting = None;
                let left = deadline.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    return Err(Attempt::Retry("the timeout ended before the call was sent".into()));
                }
                set_timeout_ms(&mut request, left.as_millis() as u64);
                let reply = route.transport.ask(&route.node, HOST_PATH, &request, left);
                Ok((self.reply(&route, reply).await?, route.transport.clone()))
            };
            let reason = match attempt.await {
                Ok(done) => return Ok(done),
                Err(Attempt::Failed(error)) => return Err(error),
                Err(Attempt::Retry(reason)) => reason,
            };
            let delay = RETRY.delay(full_delays, 0.0);
            if Instant::now() + delay + RETRY.initial >= deadline {
                return Err(CallError::Unavailable { actor: self.to_string(), reason });
            }
            self.begin_waiting(&mut waiting)?;
            if timeout(delay, routes.changed()).await.is_err() {
                full_delays = full_delays.saturating_add(1);
            }
            turn = turn.wrapping_add(1);
        }
    }

    /// Takes a place among the waiting calls, unless this call has one.
    fn begin_waiting<'a>(&'a self, place: &mut Option<SemaphorePermit<'a>>) -> Result<(), CallError> {
        if place.is_none() {
            *place = Some(self.actors.shared.waiting.try_acquire().map_err(|_| CallError::Overloaded)?);
        }
        Ok(())
    }

    /// Waits for the host's reply, but not for long after its session has ended.
    async fn reply<T>(
        &self,
        route: &Route,
        reply: impl Future<Output = Result<Result<T, Refusal>, AskError>>,
    ) -> Result<T, Attempt> {
        let node = &route.node;
        let reply = tokio::select! {
            biased;
            reply = reply => reply,
            () = session_ended(&self.actors, node, route.session) => {
                return Err(self.interrupted(format_args!("node {node} was lost")).into());
            }
        };
        Err(Attempt::Failed(match reply {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(Refusal::Retry(reason))) => return Err(Attempt::Retry(reason)),
            Err(AskError::NoProc { .. }) => return Err(Attempt::Retry(format!("node {node} is restarting"))),
            Ok(Err(Refusal::Unreadable(reason))) => self.bad_message(reason),
            Err(error @ AskError::TooLarge { .. }) => self.bad_message(error),
            Ok(Err(Refusal::Exited(exit))) => CallError::Exited { actor: self.to_string(), exit },
            Ok(Err(Refusal::Timeout)) | Err(AskError::Timeout { .. }) => CallError::Timeout { actor: self.to_string() },
            Ok(Err(Refusal::Failed(reason))) => self.interrupted(reason),
            Err(error) => self.interrupted(error),
        }))
    }

    /// Returns the node to send to, or why the call must wait.
    fn route(&self, routes: &Routes, turn: usize) -> Result<Route, Attempt> {
        let transport = routes.transport.as_ref().ok_or_else(|| Attempt::Retry("this node is not running".into()))?;
        if routes.is_forbidden {
            return Err(CallError::Forbidden { node: transport.node().to_string() }.into());
        }
        let table = &routes.table;
        let found = if self.mode == Mode::Replicated {
            let replicas = table.hosts.iter().filter(|(node, host)| {
                !host.is_leaving && host.kinds.contains(&self.kind) && transport.is_connected(node)
            });
            let replicas: Vec<_> = replicas.map(|(node, host)| (node, host.session)).collect();
            turn.checked_rem(replicas.len()).map(|at| replicas[at])
        } else {
            table.shard(&self.kind, &self.key).and_then(|(_, owner)| owner).map(|owner| (&owner.node, owner.session))
        };
        Err(Attempt::Retry(match found.and_then(|(node, session)| Some((node, session, routes.slots.get(node)?))) {
            // Without a connection nothing is sent, so the call can wait for the next owner.
            Some((node, ..)) if !transport.is_connected(node) => format!("there is no connection to node {node}"),
            Some((node, session, slots)) => {
                return Ok(Route { transport: transport.clone(), node: node.clone(), session, slots: slots.clone() });
            }
            None if table.hosts.values().any(|host| host.kinds.contains(&self.kind)) => {
                "the nodes that have it are leaving, cordoned or unreachable".into()
            }
            None => routes.problem.clone().unwrap_or_else(|| "no running node has registered it".into()),
        }))
    }

    fn bad_message(&self, reason: impl fmt::Display) -> CallError {
        CallError::BadMessage { actor: self.to_string(), reason: reason.to_string() }
    }

    fn interrupted(&self, reason: impl fmt::Display) -> CallError {
        CallError::Interrupted { actor: self.to_string(), reason: reason.to_string() }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.kind.split_once('.').map_or("", |(_, name)| name);
        match self.mode {
            Mode::Sharded => write!(f, "the entity {name} {:?}", self.key),
            Mode::Singleton => write!(f, "the singleton {name}"),
            Mode::Replicated => write!(f, "the replicated actor {name}"),
        }
    }
}

/// Resolves shortly after the session has left the table. That is earlier than the connection times out.
async fn session_ended(actors: &Actors, node: &str, session: SessionId) {
    // The channel cannot close, because `actors` holds its sender.
    let _ = actors.routes().wait_for(|routes| !routes.table.has_session(node, session)).await;
    sleep(LAST_REPLY_WAIT).await;
}
