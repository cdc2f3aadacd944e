//! [`Actors`], a node's handle to the actors of its cluster, and [`ActorRef`], which follows one as it moves.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use phalanx_actors::{Erased, Handler, Message};
use phalanx_transport::{Packed, Remote, RemoteActor, RemoteRef, Transport};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, sleep};

use crate::call::{Style, Target};
use crate::cycles::WaitTable;
use crate::entity::{Entity, EntityRef, ShardStorage};
use crate::error::CallError;
use crate::history::Binding;
use crate::host;
use crate::pipe::dial::Pipe;
use crate::table::{Mode, SessionId, Table, name_of};
use crate::topics::Topics;

/// The default timeout of a call, including the time for which it waits while its actor moves.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How many calls of one node may wait for actors that are moving or unavailable. Further ones fail at once.
pub const CALLS_WAITING_MAX: usize = 10_000;
/// The maximum length of an entity's key.
pub const KEY_BYTES_MAX: usize = 128;
/// The maximum size of a message or a reply, encoded as MessagePack.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// How many calls of [`ActorRef::resolve`] are in flight; further ones wait.
const LOCATES_IN_FLIGHT_MAX: usize = 64;
/// How long a call still waits after its node's session has ended. The last replies of a node that leaves can arrive
/// after that news.
const LAST_REPLY_WAIT: Duration = Duration::from_millis(100);
/// The same for a node that has announced its leave, and so is probably still alive.
const LEAVING_REPLY_WAIT: Duration = Duration::from_secs(1);

/// A node's handle to the actors of its cluster. Cheap to clone.
#[derive(Clone)]
pub struct Actors {
    shared: Erased<Shared>,
    /// Whether this handle belongs to an actor; see [`Request::is_nested`](crate::wire::Request::is_nested).
    is_nested: bool,
    /// The shard whose own requests this handle makes. A program never gets such a handle, which could outlive it.
    sender: Option<Erased<Arc<Binding>>>,
}

struct Shared {
    routes: watch::Sender<Routes>,
    waiting: Semaphore,
    /// Rotates the calls over replicas.
    turn: AtomicUsize,
    locate_slots: Arc<Semaphore>,
    numbers: AtomicU64,
    topics: Topics,
    waits: WaitTable,
}

#[derive(Default)]
pub(crate) struct Routes {
    /// `None` while no host runs.
    pub local: Option<(Transport, Weak<host::Shared>)>,
    pub table: Arc<Table>,
    pub is_forbidden: bool,
    /// The pipe to each other host, and the session for which it was opened.
    pub pipes: BTreeMap<String, (SessionId, Arc<Pipe>)>,
    /// The sessions to which there is no pipe, and since when.
    unreached: BTreeMap<SessionId, Instant>,
    /// Why the table may be outdated.
    pub problem: Option<String>,
}

/// Where a shard or a singleton runs, as returned by [`Actors::shards`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
        let shared = Shared {
            routes: watch::Sender::default(),
            waiting: Semaphore::new(CALLS_WAITING_MAX),
            turn: 0.into(),
            locate_slots: Arc::new(Semaphore::new(LOCATES_IN_FLIGHT_MAX)),
            numbers: 0.into(),
            topics: Topics::default(),
            waits: WaitTable::default(),
        };
        Self { shared: Erased::new(shared), is_nested: false, sender: None }
    }
}

impl Actors {
    /// Returns a reference to the [`Entity`] with this key. The entity starts with its first call.
    pub fn get<E: Entity>(&self, key: impl fmt::Display) -> EntityRef<E> {
        EntityRef::new(Target::new(self.clone(), Mode::Sharded, E::NAME, key.to_string()))
    }

    /// Returns a reference to the sharded actor `key` of those registered as `name`. It starts with its first call.
    pub fn sharded<A: RemoteActor>(&self, name: &str, key: impl fmt::Display) -> ActorRef<A> {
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
        let shards = table.assignments().map(|(kind, shard, owner)| ShardInfo {
            name: name_of(kind).to_owned(),
            shard,
            node: owner.node.clone(),
            token: owner.token,
        });
        shards.collect()
    }

    fn reference<A>(&self, mode: Mode, name: &str, key: String) -> ActorRef<A> {
        ActorRef { target: Target::new(self.clone(), mode, name, key), actor: PhantomData }
    }

    pub(crate) fn nested(&self) -> Self {
        Self { is_nested: true, ..self.clone() }
    }

    pub(crate) fn unnested(&self) -> Self {
        Self { is_nested: false, ..self.clone() }
    }

    pub(crate) fn with_sender(self, sender: Option<Arc<Binding>>) -> Self {
        Self { sender: sender.map(Erased::new), ..self }
    }

    /// Returns the shard of entities on whose behalf a request is made now.
    pub(crate) fn sender(&self) -> Option<Arc<Binding>> {
        self.sender.as_deref().cloned().or_else(|| ShardStorage::binding_of_handler(self))
    }

    pub(crate) fn is_same_node(&self, other: &Self) -> bool {
        std::ptr::eq::<Shared>(&*self.shared, &*other.shared)
    }

    /// Returns a node that has shards, and to which this one has had no pipe for longer than `limit`.
    pub(crate) fn unreached_owner(&self, limit: Duration) -> Option<String> {
        let routes = self.shared.routes.borrow();
        let mut overdue = routes.unreached.iter().filter(|(_, since)| since.elapsed() > limit);
        let owner =
            overdue.find_map(|(session, _)| routes.table.assignments().find(|(.., owner)| owner.session == *session));
        owner.map(|(.., owner)| owner.node.clone())
    }

    /// Notes that this node tries to get a pipe to a session.
    pub(crate) fn note_unreached(&self, session: SessionId) {
        self.shared.routes.send_if_modified(|routes| {
            routes.unreached.entry(session).or_insert_with(Instant::now);
            false
        });
    }

    pub(crate) fn routes(&self) -> watch::Receiver<Routes> {
        self.shared.routes.subscribe()
    }

    pub(crate) fn table(&self) -> Arc<Table> {
        self.shared.routes.borrow().table.clone()
    }

    pub(crate) fn topics(&self) -> &Topics {
        &self.shared.topics
    }

    pub(crate) fn waits(&self) -> &WaitTable {
        &self.shared.waits
    }

    pub(crate) fn is_nested(&self) -> bool {
        self.is_nested
    }

    /// Returns a number that no other call or subscription of this node has.
    pub(crate) fn next_number(&self) -> u64 {
        self.shared.numbers.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn next_turn(&self) -> usize {
        self.shared.turn.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn locate_slots(&self) -> Arc<Semaphore> {
        self.shared.locate_slots.clone()
    }

    /// Takes a place among the waiting calls.
    pub(crate) fn begin_waiting(&self) -> Result<SemaphorePermit<'_>, CallError> {
        self.shared.waiting.try_acquire().map_err(|_| CallError::Overloaded)
    }

    /// Returns this node's name if it has no right to take part.
    pub(crate) fn forbidden_node(&self) -> Option<String> {
        let routes = self.shared.routes.borrow();
        let (transport, _) = routes.local.as_ref().filter(|_| routes.is_forbidden)?;
        Some(transport.node().to_string())
    }

    /// Resolves shortly after a session has left the table. That is earlier than its connection times out.
    pub(crate) async fn session_ended(&self, node: &str, session: SessionId) {
        let mut was_leaving = false;
        let has_ended = |routes: &Routes| {
            was_leaving |= routes.table.hosts.get(node).is_some_and(|host| host.is_leaving);
            !routes.table.has_session(node, session)
        };

        // The channel cannot close, because `self` holds its sender.
        let _ = self.routes().wait_for(has_ended).await;
        sleep(if was_leaving { LEAVING_REPLY_WAIT } else { LAST_REPLY_WAIT }).await;
    }

    pub(crate) fn connect(&self, host: Option<&Arc<host::Shared>>) {
        let local = host.map(|host| (host.link.transport.clone(), Arc::downgrade(host)));
        self.shared.routes.send_replace(Routes { local, ..Routes::default() });
    }

    pub(crate) fn set_table(&self, table: Table) {
        self.shared.routes.send_modify(|routes| {
            // A pipe to a session that has ended removes itself.
            routes.unreached.retain(|session, _| table.hosts.values().any(|host| host.session == *session));

            routes.table = Arc::new(table);
            routes.is_forbidden = false;
            routes.problem = None;
        });
    }

    pub(crate) fn set_forbidden(&self) {
        self.shared.routes.send_modify(|routes| (routes.table, routes.is_forbidden) = (Arc::default(), true));
    }

    /// Routes the calls to a host through a pipe, unless its session has ended.
    pub(crate) fn add_pipe(&self, node: &str, session: SessionId, pipe: Arc<Pipe>) {
        self.shared.routes.send_if_modified(|routes| {
            routes.unreached.remove(&session);
            let is_current = routes.table.has_session(node, session);
            if is_current {
                routes.pipes.insert(node.to_owned(), (session, pipe));
            }
            is_current
        });
    }

    pub(crate) fn remove_pipe(&self, node: &str, pipe: &Arc<Pipe>) {
        self.shared.routes.send_if_modified(|routes| {
            if routes.pipes.get(node).is_some_and(|(_, known)| Arc::ptr_eq(known, pipe)) {
                routes.pipes.remove(node);
            }
            // No waiting call can proceed because of this.
            false
        });
    }

    pub(crate) fn pipes(&self) -> Vec<Arc<Pipe>> {
        let routes = self.shared.routes.borrow();
        routes.pipes.values().map(|(_, pipe)| pipe.clone()).collect()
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
        let packed = Packed::new(&message);
        drop(message);

        self.target.call(packed, Style::Ask, timeout).await?.decode()
    }

    /// Sends a message, and returns when it is in the actor's queue. It is handled at most once, and after the messages
    /// that were queued before it. It is lost if the node fails or the shard stops before then.
    pub async fn tell<M>(&self, message: M) -> Result<(), CallError>
    where
        A: Handler<M>,
        M: Remote + Message<Reply = <M as Remote>::Reply>,
    {
        let packed = Packed::new(&message);
        drop(message);

        self.target.call(packed, Style::Tell, CALL_TIMEOUT).await.map(drop)
    }

    /// Starts the actor if necessary, and returns a reference to its current instance, for monitors and links.
    ///
    /// That reference does not follow the actor. Messages sent through it bypass the handover, and do not keep an
    /// entity from being stopped as idle.
    pub async fn resolve(&self) -> Result<RemoteRef<A>, CallError> {
        let (address, transport) = self.target.locate().await?;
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
