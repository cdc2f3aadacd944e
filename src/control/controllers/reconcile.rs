//! The framework that runs every controller: one kind actor, and below it one supervised actor per object.
//!
//! ```text
//!   informers --feeds--> KindActor --Reconcile--> ObjectActor(default/web) --reconcile--> store
//!                           |                         |  panics: restarted with backoff, alone
//!                           +--- objects (dynamic) ---+  object gone: Gone(key), and its actor is ended
//! ```
//!
//! Level-triggered: an event only names an object to reconcile, and the pass decides from the informers' state at that
//! moment. Events that arrive during a pass are coalesced into one more pass. A restarted kind actor creates a new
//! [`Reconciler`] and starts from the informers, never from the old one's state. At the start, objects with pending
//! work are reconciled first and unchanged ones a few at a time, because a new leader has thousands of them and
//! one thread.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::LocalBoxFuture;
use futures::stream::LocalBoxStream;
use futures::{FutureExt, StreamExt};
use phalanx_actors::{
    Actor, Backoff, ChildError, ChildSpec, Ctx, Exit, Handler, Message, Ref, Reply, Restart, SendError, Shutdown,
    Strategy, SupervisorRef, SupervisorSpec, TimerRef,
};
use phalanx_sys::metrics::Metrics;

use super::backlog::Backlog;
pub use super::backlog::Urgency;
use super::quota_wakeup::{Listener, Room};
use super::workqueue_metrics::{Passes, Waiting};

/// The backoff after consecutive failed passes. An event ends the wait, and so does [`Room`] after a rejection.
const RETRY: Backoff = Backoff::doubling(Duration::from_millis(5), Duration::from_secs(30));
/// The backoff of a [`Feed`] that cannot start its watch.
pub(crate) const WATCH_BACKOFF: Backoff =
    Backoff { jitter: 0.25, ..Backoff::doubling(Duration::from_millis(100), Duration::from_secs(2)) };
/// The minimum requeue delay, so that a controller that always requeues at once cannot spin.
const SOONEST: Duration = Duration::from_millis(5);
/// The maximum requeue delay, because timers do not notice a clock change or a suspend.
const LATEST: Duration = Duration::from_secs(300);
/// How often an event about a lasting problem is repeated. Events expire, and `phalanx why` relies on them.
pub(crate) const REMIND: Duration = LATEST;
/// The pause between two batches of unchanged objects, which lets other work go first.
const REST: Duration = Duration::from_millis(1);
/// Restarts of one object's actor after a panic.
const RESTART_BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(50),
    step: Duration::from_millis(100),
    factor: 2.0,
    max: Duration::from_secs(30),
    reset_after: Duration::from_secs(60),
    jitter: 0.1,
};
/// All messages to an object's actor mean "reconcile again", so a full mailbox loses nothing.
const OBJECT_MAILBOX: usize = 2;
/// How long a running pass may take to finish when leadership is lost.
const STOP_WITHIN: Duration = Duration::from_millis(500);

/// `namespace/name`, or `name`.
pub type Key = Arc<str>;

/// A stream of keys to reconcile. A feed updates its controller's indexes before it yields a key.
pub type Feed = LocalBoxStream<'static, Vec<Key>>;

/// Resolves when a controller's caches are synced.
pub type Ready = LocalBoxFuture<'static, ()>;

/// Called with the key before each pass; a test makes it panic.
pub type Fault = Arc<dyn Fn(&str) + Send + Sync>;

/// A controller: reconciles the objects of one kind.
pub trait Reconciler: Send + Sync + 'static {
    /// The name of the kind's actor, such as `deployments`.
    const NAME: &'static str;

    /// Starts watching. Each feed begins with all existing objects. A feed that ends restarts the kind actor.
    fn feeds(self: &Arc<Self>) -> Vec<Feed>;

    /// Whether the object exists, as far as the informers know.
    fn exists(&self, key: &str) -> bool;

    /// Resolves when the feeds have delivered their initial lists; no object is reconciled before. Called after
    /// [`Reconciler::feeds`]. With `None`, each object is reconciled as soon as a feed yields it.
    fn ready(&self) -> Option<Ready> {
        None
    }

    /// How soon to reconcile an object that existed before the controller started. Called once it is ready.
    fn urgency(&self, _key: &str) -> Urgency {
        Urgency::Later
    }

    /// Runs one pass, which moves an object toward its desired state.
    fn reconcile(self: Arc<Self>, key: Key) -> impl Future<Output = Result<Next, ReconcileError>> + 'static;
}

/// A type-erased [`Reconciler`], so that the actors need not be generic.
trait Controller: Send + Sync {
    fn name(&self) -> &'static str;
    fn watch(self: Arc<Self>) -> Vec<Feed>;
    fn has(&self, key: &str) -> bool;
    fn readiness(&self) -> Option<Ready>;
    fn weigh(&self, key: &str) -> Urgency;
    fn pass(self: Arc<Self>, key: Key) -> LocalBoxFuture<'static, Result<Next, ReconcileError>>;
}

impl<R: Reconciler> Controller for R {
    fn name(&self) -> &'static str {
        R::NAME
    }

    fn watch(self: Arc<Self>) -> Vec<Feed> {
        self.feeds()
    }

    fn has(&self, key: &str) -> bool {
        self.exists(key)
    }

    fn readiness(&self) -> Option<Ready> {
        self.ready()
    }

    fn weigh(&self, key: &str) -> Urgency {
        self.urgency(key)
    }

    fn pass(self: Arc<Self>, key: Key) -> LocalBoxFuture<'static, Result<Next, ReconcileError>> {
        self.reconcile(key).boxed_local()
    }
}

/// When to reconcile again without an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Not before the next event.
    Settled,
    After(Duration),
    /// The object does not exist, so its actor can stop.
    Gone,
}

/// Why a pass failed. It is retried where that may help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReconcileError {
    /// Another writer came first; the next pass sees its change.
    #[error("{0}")]
    Conflict(String),
    /// The namespace is terminating and accepts no new objects. An object in that namespace is not retried before its
    /// next event. A cluster-scoped one is, since it may have work in other namespaces.
    #[error("the namespace is being deleted")]
    NamespaceGoing,
    /// A creation was forbidden, usually by a quota.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Failed(String),
}

/// A kind actor as a child of `controllers`. `make` runs again after each restart.
pub fn kind_child<R: Reconciler>(make: impl Fn() -> R + Send + Sync + 'static, fault: Option<Fault>) -> ChildSpec {
    counted_child(make, fault, &Metrics::default())
}

/// Like [`kind_child`], and records the controller's work in metrics.
pub fn counted_child<R: Reconciler>(
    make: impl Fn() -> R + Send + Sync + 'static,
    fault: Option<Fault>,
    collector: &Metrics,
) -> ChildSpec {
    listening_child(make, fault, collector, &Room::default())
}

/// Like [`counted_child`], and `room` wakes objects whose writes were rejected.
pub(crate) fn listening_child<R: Reconciler>(
    make: impl Fn() -> R + Send + Sync + 'static,
    fault: Option<Fault>,
    collector: &Metrics,
    room: &Room,
) -> ChildSpec {
    let (passes, room) = (Passes::of(collector, R::NAME), room.clone());
    ChildSpec::actor(R::NAME, move || KindActor {
        controller: Arc::new(make()),
        passes: Arc::clone(&passes),
        room: room.clone(),
        fault: fault.clone(),
        objects: None,
        backlog: Backlog::default(),
        leaving: HashMap::new(),
    })
    .shutdown(Shutdown::Timeout(STOP_WITHIN * 2))
    .backoff(Backoff { initial: Duration::ZERO, ..RESTART_BACKOFF })
}

/// Watches one kind and keeps an actor for each of its objects.
pub struct KindActor {
    controller: Arc<dyn Controller>,
    passes: Arc<Passes>,
    room: Room,
    fault: Option<Fault>,
    objects: Option<SupervisorRef>,
    /// The objects that existed when the actor started.
    backlog: Backlog,
    /// The objects whose actor is being stopped, and whether they need a new one.
    leaving: HashMap<Key, bool>,
}

impl Actor for KindActor {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        self.objects = Some(ctx.supervise(SupervisorSpec::new("objects", Strategy::Dynamic).unlimited()));
        for feed in Arc::clone(&self.controller).watch() {
            pump(feed, ctx);
        }
        match self.controller.readiness() {
            Some(ready) => drop(ctx.pipe(ready, |kind, (), ctx| kind.begin(ctx))),
            None => self.backlog.open(),
        }
        Ok(())
    }
}

/// Reads batches of keys from a feed, one after the other.
fn pump(feed: Feed, ctx: &mut Ctx<KindActor>) {
    ctx.pipe(feed.into_future(), |kind, (keys, feed), ctx| match keys {
        Some(keys) => {
            for key in keys {
                if let Some(key) = kind.backlog.named(key) {
                    kind.wake(key, ctx);
                }
            }
            pump(feed, ctx);
        }
        None => ctx.stop(Exit::Error(format!("{}: the watch ended", kind.controller.name()))),
    });
}

impl KindActor {
    /// Starts reconciling, once the caches are synced.
    fn begin(&mut self, ctx: &mut Ctx<Self>) {
        self.backlog.open();
        self.catch_up(ctx);
    }

    /// Reconciles the backlog, one batch at a time.
    fn catch_up(&mut self, ctx: &mut Ctx<Self>) {
        let controller = Arc::clone(&self.controller);
        for key in self.backlog.turn(|key| controller.weigh(key)) {
            self.wake(key, ctx);
        }
        if !self.backlog.is_empty() {
            ctx.pipe(tokio::time::sleep(REST), |kind, (), ctx| kind.catch_up(ctx));
        }
    }

    /// Reconciles an object now, or as soon as its running pass has finished.
    fn wake(&mut self, key: Key, ctx: &mut Ctx<Self>) {
        if let Some(again) = self.leaving.get_mut(&key) {
            *again = true;
            return;
        }
        let path = format!("{}/objects/{}", ctx.path(), id_of(&key));
        if let Some(object) = ctx.system().lookup::<ObjectActor>(&path) {
            match object.tell(Reconcile(Some(self.passes.wait()))) {
                // A full mailbox holds the same message.
                Ok(()) | Err(SendError::Full) => return,
                Err(SendError::Closed | SendError::NoProc) => {}
            }
        }
        if self.controller.has(&key) {
            self.start(key, ctx);
        }
    }

    fn start(&mut self, key: Key, ctx: &mut Ctx<Self>) {
        let Some(objects) = self.objects.clone() else { return };
        let (controller, fault, kind) = (Arc::clone(&self.controller), self.fault.clone(), ctx.self_ref());
        let (passes, room) = (Arc::clone(&self.passes), self.room.clone());
        let id = id_of(&key);
        let spec = ChildSpec::actor(id, move || ObjectActor {
            key: Arc::clone(&key),
            controller: Arc::clone(&controller),
            passes: Arc::clone(&passes),
            room: room.clone(),
            fault: fault.clone(),
            kind: kind.clone(),
            running: false,
            again: None,
            failures: 0,
            timer: None,
        })
        .restart(Restart::Transient)
        .backoff(RESTART_BACKOFF)
        .mailbox(OBJECT_MAILBOX)
        .shutdown(Shutdown::Timeout(STOP_WITHIN));
        ctx.pipe(async move { objects.start_child(spec).await }, |kind, started, ctx| match started {
            // An actor that exists or is about to restart reconciles the object when it starts.
            Ok(_) | Err(ChildError::AlreadyStarted | ChildError::AlreadyPresent | ChildError::Restarting) => {}
            Err(ChildError::StartFailed(exit)) => {
                tracing::warn!(controller = kind.controller.name(), %exit, "an object's actor failed to start");
            }
            Err(error) => ctx.stop(Exit::Error(format!("{}: {error}", kind.controller.name()))),
        });
    }
}

/// An object's actor reports that the object no longer exists.
struct Gone(Key);

impl Message for Gone {
    type Reply = ();
}

impl Handler<Gone> for KindActor {
    fn handle(&mut self, Gone(key): Gone, ctx: &mut Ctx<Self>) -> Reply<()> {
        let Some(objects) = self.objects.clone() else { return ().into() };
        if self.controller.has(&key) {
            self.wake(key, ctx);
            return ().into();
        }
        if self.leaving.insert(Arc::clone(&key), false).is_some() {
            return ().into();
        }
        let id = id_of(&key);
        ctx.pipe(async move { objects.terminate_child(&id).await }, move |kind, _, ctx| {
            if kind.leaving.remove(&key) == Some(true) {
                kind.wake(key, ctx);
            }
        });
        ().into()
    }
}

/// Reconciles one object.
pub struct ObjectActor {
    key: Key,
    controller: Arc<dyn Controller>,
    passes: Arc<Passes>,
    room: Room,
    fault: Option<Fault>,
    kind: Ref<KindActor>,
    running: bool,
    /// An event arrived during the running pass.
    again: Option<Waiting>,
    failures: u32,
    timer: Option<TimerRef>,
}

/// Requests a pass. Carries the queue-time metric, unless it comes from a timer.
struct Reconcile(Option<Waiting>);

impl Message for Reconcile {
    type Reply = ();
}

impl Actor for ObjectActor {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        // Through a timer, so that a panic in the first pass is a crash of a running actor and not a failed start.
        self.timer = Some(ctx.send_after(Duration::ZERO, Reconcile(None)));
        Ok(())
    }
}

impl Handler<Reconcile> for ObjectActor {
    fn handle(&mut self, Reconcile(waiting): Reconcile, ctx: &mut Ctx<Self>) -> Reply<()> {
        // Keep the earlier request, which has waited longer.
        let waiting = self.again.take().or(waiting).unwrap_or_else(|| self.passes.wait());
        if self.running {
            self.again = Some(waiting);
        } else {
            self.begin(waiting, ctx);
        }
        ().into()
    }
}

impl ObjectActor {
    fn begin(&mut self, waiting: Waiting, ctx: &mut Ctx<Self>) {
        if let Some(timer) = self.timer.take() {
            timer.cancel();
        }
        self.running = true;
        let began = waiting.begin();
        if let Some(fault) = &self.fault {
            fault(&self.key);
        }
        // Subscribe first, so that a wakeup during this pass counts. After the first rejection, the retry comes at once
        // anyway.
        let listener = (self.failures > 0).then(|| self.room.listen(&self.key));
        let pass = Arc::clone(&self.controller).pass(Arc::clone(&self.key));
        ctx.pipe(pass, move |object, result, ctx| object.done(began, listener, result, ctx));
    }

    fn done(
        &mut self,
        began: Instant,
        listener: Option<Listener>,
        result: Result<Next, ReconcileError>,
        ctx: &mut Ctx<Self>,
    ) {
        self.running = false;
        let result = match result {
            Err(ReconcileError::NamespaceGoing) if self.key.contains('/') => Ok(Next::Settled),
            result => result,
        };
        self.passes.done(began.elapsed(), result.is_err());
        match result {
            Ok(next) => {
                self.failures = 0;
                if let Some(waiting) = self.again.take() {
                    return self.begin(waiting, ctx);
                }
                match next {
                    Next::Settled => {}
                    Next::After(delay) => {
                        self.timer = Some(ctx.send_after(delay.clamp(SOONEST, LATEST), Reconcile(None)));
                    }
                    Next::Gone => {
                        if self.kind.tell(Gone(Arc::clone(&self.key))).is_err() {
                            // The kind actor is busy, so retry shortly.
                            self.timer = Some(ctx.send_after(RETRY.initial, Reconcile(None)));
                        }
                    }
                }
            }
            Err(error) => {
                let delay = RETRY.delay(self.failures, 0.0);
                self.failures = self.failures.saturating_add(1);
                if matches!(error, ReconcileError::Failed(_) | ReconcileError::Refused(_)) {
                    tracing::warn!(controller = self.controller.name(), key = &*self.key, %error, ?delay, "reconciliation failed; retrying");
                } else {
                    tracing::debug!(controller = self.controller.name(), key = &*self.key, %error, "reconciling again");
                }
                self.timer = Some(match listener.filter(|_| matches!(error, ReconcileError::Refused(_))) {
                    Some(listener) => ctx.pipe(listener.wait(delay), |object, (), ctx| {
                        object.timer = Some(ctx.send_after(Duration::ZERO, Reconcile(None)));
                    }),
                    None => ctx.send_after(delay, Reconcile(None)),
                });
            }
        }
    }
}

/// The path of an object's actor, given the path of its kind actor.
pub fn object_path(kind_path: &str, key: &str) -> String {
    format!("{kind_path}/objects/{}", id_of(key))
}

/// An actor name for a key. Object names contain no underscore, so there are no collisions.
fn id_of(key: &str) -> String {
    key.replace('/', "_")
}

#[cfg(test)]
mod tests;
