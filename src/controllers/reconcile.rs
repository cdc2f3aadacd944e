//! The frame that every controller runs in: one kind actor, and below it one supervised actor for each object.
//!
//! ```text
//!   informers --feeds--> KindActor --Reconcile--> ObjectActor(default/web) --reconcile--> store
//!                           |                         |  panics: restarted with backoff, alone
//!                           +--- objects (dynamic) ---+  object gone: Gone(key), and its actor is ended
//! ```
//!
//! Level-triggered: an event only says which object to look at; what is to be done is decided on what the informers show
//! at that moment. While an object is being reconciled further events fold into one more pass. A kind actor that is
//! restarted makes a new [`Reconciler`] and starts from the informers, never from what the old one knew. When it starts, objects that lack
//! something come first, and those to which nothing has happened a few at a time: a new leader has thousands of them, and one thread.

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

/// Waits after failed passes in a row. An event ends the wait, and so does [`Room`] for who was refused.
const RETRY: Backoff = Backoff::doubling(Duration::from_millis(5), Duration::from_secs(30));
/// Who asks for the next pass at once gets it after this: he may do so for ever.
const SOONEST: Duration = Duration::from_millis(5);
/// Who waits for a time looks at the clock this often: timers do not notice that it was set, or that the machine slept.
const LATEST: Duration = Duration::from_secs(300);
/// Between two turns of objects to which nothing has happened: whatever else is to be done comes first.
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
/// Messages to an object's actor all mean "look again", so a full mailbox loses nothing.
const OBJECT_MAILBOX: usize = 2;
/// How long a pass that is under way may take to end when leadership is lost.
const STOP_WITHIN: Duration = Duration::from_millis(500);

/// `namespace/name`, or `name`.
pub type Key = Arc<str>;

/// A stream of objects to look at. Whoever makes it brings its indices up to date before it names a key.
pub type Feed = LocalBoxStream<'static, Vec<Key>>;

/// Ends when a controller knows all that there is.
pub type Ready = LocalBoxFuture<'static, ()>;

/// Called with the key before each pass; a test makes it panic.
pub type Fault = Arc<dyn Fn(&str) + Send + Sync>;

/// What a controller does for one object.
pub trait Reconciler: Send + Sync + 'static {
    /// The name of the kind's actor, such as `deployments`.
    const NAME: &'static str;

    /// Begins to watch. Each feed starts with every object there is. Must not fail: a feed that ends restarts the kind.
    fn feeds(self: &Arc<Self>) -> Vec<Feed>;

    /// Whether the object exists, as far as the informers know.
    fn exists(&self, key: &str) -> bool;

    /// Ends when the feeds have told everything there is, and no object is looked at before. Asked after [`Reconciler::feeds`]. Without it each
    /// object is looked at as soon as it is named.
    fn ready(&self) -> Option<Ready> {
        None
    }

    /// How soon an object is to be looked at that was there before this began. Asked when it is ready.
    fn urgency(&self, _key: &str) -> Urgency {
        Urgency::Later
    }

    /// Brings one object closer to what it asks for.
    fn reconcile(self: Arc<Self>, key: Key) -> impl Future<Output = Result<Next, ReconcileError>> + 'static;
}

/// A controller whose type is forgotten: the frame is compiled once, and not for each of them.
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

/// When to look again without an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Not before something happens.
    Settled,
    After(Duration),
    /// The object does not exist: its actor may end.
    Gone,
}

/// A pass that could not be finished; it is tried again where that may help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReconcileError {
    /// Somebody else wrote first; the next pass sees what.
    #[error("{0}")]
    Conflict(String),
    /// Nothing can be made there any more. For an object that lies there itself nothing is left to do before something happens; what is of the whole
    /// cluster may have more to do in other namespaces, and is tried again.
    #[error("the namespace is being deleted")]
    NamespaceGoing,
    /// Something may not be made there as things are, mostly for a quota.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Failed(String),
}

/// A kind actor as a child of `controllers`. `make` is run for each of its incarnations.
pub fn kind_child<R: Reconciler>(make: impl Fn() -> R + Send + Sync + 'static, fault: Option<Fault>) -> ChildSpec {
    counted_child(make, fault, &Metrics::default())
}

/// The same, with its work counted in `figures`.
pub fn counted_child<R: Reconciler>(
    make: impl Fn() -> R + Send + Sync + 'static,
    fault: Option<Fault>,
    figures: &Metrics,
) -> ChildSpec {
    listening_child(make, fault, figures, &Room::default())
}

/// The same. Objects that were refused hear of `room`.
pub(crate) fn listening_child<R: Reconciler>(
    make: impl Fn() -> R + Send + Sync + 'static,
    fault: Option<Fault>,
    figures: &Metrics,
    room: &Room,
) -> ChildSpec {
    let (passes, room) = (Passes::of(figures, R::NAME), room.clone());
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
    /// Objects that were there when it began.
    backlog: Backlog,
    /// Objects whose actor is being ended, and whether they are wanted again.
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

/// Takes one batch of keys after the other from a feed.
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
    /// All is known.
    fn begin(&mut self, ctx: &mut Ctx<Self>) {
        self.backlog.open();
        self.catch_up(ctx);
    }

    /// Has those looked at that were there before, one turn after the other.
    fn catch_up(&mut self, ctx: &mut Ctx<Self>) {
        let controller = Arc::clone(&self.controller);
        for key in self.backlog.turn(|key| controller.weigh(key)) {
            self.wake(key, ctx);
        }
        if !self.backlog.is_empty() {
            ctx.pipe(tokio::time::sleep(REST), |kind, (), ctx| kind.catch_up(ctx));
        }
    }

    /// Has the object looked at, now or as soon as the pass under way is over.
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
            // One that is there, or is waiting for its restart, looks at the object when it starts.
            Ok(_) | Err(ChildError::AlreadyStarted | ChildError::AlreadyPresent | ChildError::Restarting) => {}
            Err(ChildError::StartFailed(exit)) => {
                tracing::warn!(controller = kind.controller.name(), %exit, "an object's actor failed to start");
            }
            Err(error) => ctx.stop(Exit::Error(format!("{}: {error}", kind.controller.name()))),
        });
    }
}

/// The object does not exist any more, said its actor.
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

/// Looks after one object.
pub struct ObjectActor {
    key: Key,
    controller: Arc<dyn Controller>,
    passes: Arc<Passes>,
    room: Room,
    fault: Option<Fault>,
    kind: Ref<KindActor>,
    running: bool,
    /// Something happened while a pass was under way.
    again: Option<Waiting>,
    failures: u32,
    timer: Option<TimerRef>,
}

/// Look at the object. It has waited for that, unless this comes from a timer.
struct Reconcile(Option<Waiting>);

impl Message for Reconcile {
    type Reply = ();
}

impl Actor for ObjectActor {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        // Through the timer, so that a panic in the first pass is the exit of an actor that was up.
        self.timer = Some(ctx.send_after(Duration::ZERO, Reconcile(None)));
        Ok(())
    }
}

impl Handler<Reconcile> for ObjectActor {
    fn handle(&mut self, Reconcile(waiting): Reconcile, ctx: &mut Ctx<Self>) -> Reply<()> {
        // One that waits already has waited longer.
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
        // Room that comes while this pass is being refused counts. After a first refusal the next pass comes at once.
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
                            // The kind is busy: asked again in a moment.
                            self.timer = Some(ctx.send_after(RETRY.initial, Reconcile(None)));
                        }
                    }
                }
            }
            Err(error) => {
                let delay = RETRY.delay(self.failures, 0.0);
                self.failures = self.failures.saturating_add(1);
                if matches!(error, ReconcileError::Failed(_) | ReconcileError::Refused(_)) {
                    tracing::warn!(controller = self.controller.name(), key = &*self.key, %error, ?delay, "a pass failed; trying again");
                } else {
                    tracing::debug!(controller = self.controller.name(), key = &*self.key, %error, "looking again");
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

/// The object's actor, by the path of its kind's actor.
pub fn object_path(kind_path: &str, key: &str) -> String {
    format!("{kind_path}/objects/{}", id_of(key))
}

/// A name of the tree: no object's name has an underscore, so none collide.
fn id_of(key: &str) -> String {
    key.replace('/', "_")
}

#[cfg(test)]
mod tests;
