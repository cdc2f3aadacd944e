//! [`Ctx`]: a running actor's access to its timers, futures, monitors, links and subtrees.
//!
//! A context never outlives its actor. Handlers borrow it mutably, so no other code can use it.

use crate::actor::{Actor, Handler, Message, Replier, Reply};
use crate::exit::Exit;
use crate::far_future::later;
use crate::observe::Measure;
use crate::panic::drop_guarded;
use crate::pid::{MonitorRef, Pid, doing};
use crate::refs::{Inbox, Ref};
use crate::shell::{ExitGuard, Report, Reporter};
use crate::spec::{Mailbox, SupervisorSpec};
use crate::supervisor::{SupervisorRef, launch};
use crate::system::{Inner, System};
use crate::trace::{Scope, Trace};
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use futures::{FutureExt, Stream, StreamExt};
use std::cell::Cell;
use std::collections::HashSet;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::time::{Instant, Interval, MissedTickBehavior};

/// How many results of futures and timers an actor handles before it yields to other actors on its arbiter.
const TURN_EFFECTS: u32 = 64;
/// The minimum period of an interval, in milliseconds. A period of zero would starve other actors.
const INTERVAL_MIN_MS: u64 = 1;

/// The context of a running actor.
///
/// Futures and timers run concurrently with message handling and are dropped when the actor exits. A panic in one of
/// them ends the actor.
/// ```
/// use phalanx_actors::testkit::simulate;
/// use phalanx_actors::*;
/// use std::time::Duration;
///
/// #[derive(Default)]
/// struct Boiler {
///     degrees: u32,
///     log: Vec<String>,
/// }
/// impl Actor for Boiler {
///     fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
///         // A periodic timer.
///         ctx.interval(Duration::from_secs(1), |boiler, _| boiler.degrees += 10);
///         // A delayed message to itself.
///         let alarm = ctx.send_after(Duration::from_secs(60), Note("too long"));
///         // A future, and a callback for its result.
///         ctx.pipe(tokio::time::sleep(Duration::from_millis(8_500)), move |boiler, (), _| {
///             boiler.log.push(format!("{} degrees", boiler.degrees));
///             alarm.cancel();
///         });
///         // A future without a result.
///         ctx.spawn(async { tokio::task::yield_now().await });
///         // A future that pauses message handling until it completes.
///         ctx.wait(tokio::time::sleep(Duration::from_secs(1)), |boiler, (), _| boiler.log.push("warm".into()));
///         Ok(())
///     }
/// }
/// struct Note(&'static str);
/// impl Message for Note {
///     type Reply = Vec<String>;
/// }
/// impl Handler<Note> for Boiler {
///     fn handle(&mut self, note: Note, _: &mut Ctx<Self>) -> Reply<Vec<String>> {
///         self.log.push(note.0.into());
///         self.log.clone().into()
///     }
/// }
///
/// simulate(0, |sim| async move {
///     let boiler = ChildSpec::actor("boiler", Boiler::default);
///     sim.system().start(SupervisorSpec::new("house", Strategy::OneForOne).child(boiler)).await.unwrap();
///     let boiler = sim.system().named::<Boiler>("house/boiler");
///     boiler.tell(Note("hello")).unwrap();
///     sim.advance(Duration::from_secs(100)).await; // of simulated time
///     assert_eq!(boiler.ask(Note("bye")).await.unwrap(), ["warm", "hello", "80 degrees", "bye"]);
/// });
/// ```
///
/// An actor can monitor other actors, link to them, and supervise children of its own:
/// ```
/// use phalanx_actors::testkit::{Probe, expect_exit, simulate};
/// use phalanx_actors::*;
///
/// #[derive(Clone, Copy)]
/// enum Tie {
///     Monitor,
///     Link,
///     LinkAndTrap,
/// }
/// struct Guard(Pid, Tie, Recipient<News>);
/// struct News(String);
/// impl Message for News {
///     type Reply = ();
/// }
/// impl Actor for Guard {
///     fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
///         match self.1 {
///             Tie::Monitor => drop(ctx.monitor(&self.0)),
///             Tie::Link => ctx.link(&self.0),
///             Tie::LinkAndTrap => {
///                 ctx.trap_exit(true);
///                 ctx.link(&self.0);
///             }
///         }
///         // Runs at `<path>/own` and never outlives this actor.
///         let own = SupervisorSpec::new("own", Strategy::Dynamic);
///         assert_eq!(ctx.supervise(own).path(), format!("{}/own", ctx.path()));
///         Ok(())
///     }
///     fn down(&mut self, down: Down, _: &mut Ctx<Self>) {
///         self.2.tell(News(format!("down: {}", down.reason))).unwrap();
///     }
///     fn exit_signal(&mut self, _: Pid, reason: Exit, _: &mut Ctx<Self>) {
///         self.2.tell(News(format!("signal: {reason}"))).unwrap();
///     }
/// }
/// struct Patient;
/// impl Actor for Patient {}
///
/// # impl std::fmt::Debug for News {
/// #     fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
/// #         f.write_str(&self.0)
/// #     }
/// # }
/// simulate(0, |sim| async move {
///     let mut probe = Probe::<News>::start(sim.system(), "probe").await;
///     let top = sim.system().start(SupervisorSpec::new("ward", Strategy::Dynamic)).await.unwrap();
///     let patient = top.start_child(ChildSpec::once("patient", || Patient)).await.unwrap();
///     let mut guards = Vec::new();
///     for (id, tie) in [("a", Tie::Monitor), ("b", Tie::LinkAndTrap), ("c", Tie::Link)] {
///         let (patient, news) = (patient.clone(), probe.recipient());
///         guards.push(top.start_child(ChildSpec::once(id, move || Guard(patient, tie, news))).await.unwrap());
///     }
///     patient.kill();
///     let mut news = [probe.expect_message().await.0, probe.expect_message().await.0];
///     news.sort();
///     assert_eq!(news, ["down: killed", "signal: killed"]);
///     assert_eq!(expect_exit(&guards[2]).await, Exit::Killed); // linked, and does not trap exits
///     assert!(guards[0].is_alive() && guards[1].is_alive());
/// });
/// ```
pub struct Ctx<A: Actor> {
    pid: Pid,
    system: Arc<Inner>,
    me: Ref<A>,
    tasks: Option<Box<Tasks<A>>>,
    #[allow(clippy::box_collection)] // few actors have monitors, and there may be one actor per pod
    monitors: Option<Box<HashSet<MonitorRef>>>,
    stop: Option<Box<Exit>>,
    subtrees: Option<Box<Subtrees>>,
    /// How many more messages this turn may handle. Zero while the actor stops or waits, so that one check covers all
    /// cases.
    pub(crate) left: u32,
    traps: bool,
    /// Whether [`Actor::started`] has returned.
    pub(crate) has_started: bool,
    /// The number of pending [`Ctx::wait`] calls.
    waits: u32,
}

/// The subtrees that the actor supervises.
#[derive(Default)]
struct Subtrees {
    alive: Vec<(u64, Pid)>,
    next: u64,
}

/// A handle to a future, timer or stream started through a [`Ctx`]. Dropping the handle does not cancel the task.
#[derive(Clone)]
pub struct TaskRef(Arc<Cancel>);

/// A handle to a timer.
pub type TimerRef = TaskRef;

impl TaskRef {
    /// Cancels the task. Callbacks that have not run yet never will.
    pub fn cancel(&self) {
        self.0.cancel();
    }
}

thread_local! {
    /// The deadline of the request that this thread is handling. Thread-local to keep each context small.
    pub(crate) static DEADLINE: Cell<Option<Instant>> = const { Cell::new(None) };
    /// Whether this thread is polling the future of a [`Ctx::wait`].
    static IS_WAITING: Cell<bool> = const { Cell::new(false) };
}

/// Sets `IS_WAITING` until it is dropped, which a panic also does.
struct Waiting(bool);

impl Waiting {
    fn enter() -> Self {
        Self(IS_WAITING.replace(true))
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        IS_WAITING.set(self.0);
    }
}

impl Pid {
    /// Returns the actor that handles no message until the calling future has completed; see [`Ctx::wait`].
    #[doc(hidden)]
    pub fn waiting() -> Option<Pid> {
        IS_WAITING.get().then(Pid::current).flatten()
    }
}

impl<A: Actor> Ctx<A> {
    pub(crate) fn new(pid: Pid, system: Arc<Inner>, me: Ref<A>) -> Self {
        Ctx {
            pid,
            system,
            me,
            tasks: None,
            monitors: None,
            stop: None,
            subtrees: None,
            left: 0,
            traps: false,
            has_started: false,
            waits: 0,
        }
    }

    /// Returns a reference to this incarnation.
    pub fn self_ref(&self) -> Ref<A> {
        self.me.clone()
    }

    /// Returns the pid of this incarnation (OTP `self()`).
    pub fn pid(&self) -> Pid {
        self.pid.clone()
    }

    /// Returns the actor's path in the tree.
    pub fn path(&self) -> &str {
        self.pid.path()
    }

    /// Returns the actor's system. The handle does not keep the system alive.
    pub fn system(&self) -> System {
        System::guest(self.system.clone())
    }

    /// Stops the actor with this reason after the current call returns. Queued messages are dropped. If it is called
    /// more than once, the first reason is used.
    pub fn stop(&mut self, reason: Exit) {
        self.stop.get_or_insert_with(|| Box::new(reason));
        self.left = 0;
    }

    /// Returns the deadline of the request being handled, as set by [`Ref::ask_until`] or [`Ref::ask_timeout`].
    ///
    /// Returns `None` for other messages, and in code that runs after the handler has returned. Read it in the handler
    /// to pass it on, for example to [`Ref::ask_until`].
    pub fn deadline(&self) -> Option<Instant> {
        DEADLINE.get()
    }

    /// Runs a future concurrently with message handling. The future is dropped when the actor exits, and a panic in it
    /// ends the actor. It inherits the current [`Trace`], as do [`Ctx::pipe`] and [`Ctx::send_after`].
    pub fn spawn(&mut self, future: impl Future<Output = ()> + 'static) -> TaskRef {
        self.run(Work::once(Box::pin(async move {
            future.await;
            None
        })))
    }

    /// Runs a future concurrently with message handling, then calls `then` with the actor and the future's output.
    pub fn pipe<F, T>(&mut self, future: F, then: impl FnOnce(&mut A, T, &mut Ctx<A>) + 'static) -> TaskRef
    where
        F: Future<Output = T> + 'static,
        T: 'static,
    {
        self.run(Work::piped(future, then))
    }

    /// Like [`Ctx::pipe`], but handles no message until `then` has run.
    ///
    /// Incoming messages stay in the mailbox, and once it is full, callers of [`Ref::send`] wait. This provides
    /// backpressure: a slow actor slows its senders down instead of using more memory. Signals, timers and the actor's
    /// other futures continue.
    pub fn wait<F, T>(&mut self, future: F, then: impl FnOnce(&mut A, T, &mut Ctx<A>) + 'static)
    where
        F: Future<Output = T> + 'static,
        T: 'static,
    {
        let work = self.begin_wait(future, then);
        self.run(work);
    }

    /// Loads the actor's state: awaits `load`, passes its output to `apply`, and then calls [`Actor::restored`], unless
    /// `apply` has stopped the actor.
    ///
    /// If it is called in [`Actor::started`], no message, timer, future, stream or signal of the actor runs until then,
    /// whether it was set up before or after this call. So `load` must not depend on any of them. A stop, a kill, or the
    /// untrapped exit of a linked actor still ends the actor. A later call holds back only messages, like [`Ctx::wait`].
    pub fn restore<F, T>(&mut self, load: F, apply: impl FnOnce(&mut A, T, &mut Ctx<A>) + 'static)
    where
        F: Future<Output = T> + 'static,
        T: 'static,
    {
        let work = self.begin_wait(load, |actor, loaded, ctx| {
            apply(actor, loaded, ctx);
            if ctx.stop.is_none() && !ctx.is_loading() {
                ctx.pid.repeat_signals();
                actor.restored(ctx);
            }
        });

        if self.has_started {
            // A future that has begun may hold a lock that the load needs, so it must go on.
            self.run(work);
        } else {
            self.tasks.get_or_insert_default().loads.push(Task { work: Some(work), cancel: Arc::default() });
        }
    }

    /// Holds back messages until the returned work has completed.
    fn begin_wait<F, T>(&mut self, future: F, then: impl FnOnce(&mut A, T, &mut Ctx<A>) + 'static) -> Work<A>
    where
        F: Future<Output = T> + 'static,
        T: 'static,
    {
        self.waits += 1;
        self.left = 0;
        let mut future = Box::pin(future);
        let waited = poll_fn(move |cx| {
            let _waiting = Waiting::enter();
            future.as_mut().poll(cx)
        });
        Work::piped(waited, |actor: &mut A, output, ctx: &mut Ctx<A>| {
            ctx.waits -= 1;
            then(actor, output, ctx);
        })
    }

    /// Handles `message` after `delay`, ahead of any messages queued at that time (OTP `send_after`).
    pub fn send_after<M: Message>(&mut self, delay: Duration, message: M) -> TimerRef
    where
        A: Handler<M>,
    {
        self.pipe(tokio::time::sleep(delay), move |actor, (), ctx| actor.handle(message, ctx).resolve(None))
    }

    /// Calls `tick` every `period`, starting after one period. Missed ticks are skipped.
    pub fn interval(&mut self, period: Duration, tick: impl FnMut(&mut A, &mut Ctx<A>) + 'static) -> TimerRef {
        let period = period.max(Duration::from_millis(INTERVAL_MIN_MS));
        let mut ticker = tokio::time::interval_at(later(Instant::now(), period), period);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
        self.run(Work::Source(Box::new(Every { ticker, tick })))
    }

    /// Calls `each` with every item of a stream, and once with `None` when the stream ends.
    ///
    /// The next item is polled only after the previous one was handled, so nothing is buffered and a slow actor slows
    /// its stream down. The stream is dropped when the actor exits, and a panic in it ends the actor.
    /// ```
    /// use phalanx_actors::testkit::simulate;
    /// use phalanx_actors::*;
    /// struct Sum(u64);
    /// impl Actor for Sum {
    ///     fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
    ///         ctx.attach(futures::stream::iter([1, 2, 3]), |sum, number, ctx| match number {
    ///             Some(number) => sum.0 += number,
    ///             None => ctx.stop(Exit::ShutdownWith(sum.0.to_string())),
    ///         });
    ///         Ok(())
    ///     }
    /// }
    /// simulate(0, |sim| async move {
    ///     let sum = ChildSpec::actor("sum", || Sum(0)).restart(Restart::Transient);
    ///     sim.system().start(SupervisorSpec::new("top", Strategy::OneForOne).child(sum)).await.unwrap();
    ///     sim.settle().await;
    ///     let row = sim.system().tree().into_iter().find(|row| row.path == "top/sum").unwrap();
    ///     assert_eq!(row.last_exit, Some(Exit::ShutdownWith("6".into())));
    /// });
    /// ```
    pub fn attach<S>(&mut self, stream: S, each: impl FnMut(&mut A, Option<S::Item>, &mut Ctx<A>) + 'static) -> TaskRef
    where
        S: Stream + 'static,
    {
        self.run(Work::Source(Box::new(Items { stream: Box::pin(stream), next: None, each })))
    }

    fn run(&mut self, work: Work<A>) -> TaskRef {
        let cancel = Arc::<Cancel>::default();
        self.push(Task { work: Some(work), cancel: cancel.clone() });
        TaskRef(cancel)
    }

    fn push(&mut self, task: Task<A>) {
        self.tasks.get_or_insert_default().running.push(task);
    }

    /// Monitors `pid`: [`Actor::down`] is called once when it exits, or promptly if it has already exited.
    pub fn monitor(&mut self, pid: &Pid) -> MonitorRef {
        let monitor = pid.monitored_by(&self.pid);
        self.monitors.get_or_insert_default().insert(monitor.clone());
        monitor
    }

    /// Removes a monitor. Its `down` is not delivered after this call, even if it was already queued (OTP `demonitor`
    /// with `flush`).
    pub fn demonitor(&mut self, monitor: &MonitorRef) {
        if self.expects(monitor) {
            monitor.cancel();
        }
    }

    /// Links this actor to `pid` (OTP `link`). When either exits with a reason other than [`Exit::Normal`], the other
    /// exits too, unless it traps exits.
    pub fn link(&mut self, pid: &Pid) {
        self.pid.link(pid);
    }

    /// Removes a link. After this call, an exit of `pid` neither ends this actor nor reaches [`Actor::exit_signal`],
    /// even if the signal was already queued (OTP `unlink` plus a flush).
    pub fn unlink(&mut self, pid: &Pid) {
        self.pid.unlink(pid);
    }

    /// Sets whether exits of linked actors are delivered to [`Actor::exit_signal`] instead of ending this actor (OTP
    /// `trap_exit`). Off by default.
    pub fn trap_exit(&mut self, on: bool) {
        self.traps = on;
    }

    /// Defers the reply to the current message. Return the [`Reply`] from the handler, and reply later through the
    /// [`Replier`].
    /// ```
    /// use phalanx_actors::*;
    /// struct Sensor;
    /// impl Actor for Sensor {}
    /// struct Measure;
    /// impl Message for Measure {
    ///     type Reply = f64;
    /// }
    /// async fn measured() -> f64 {
    ///     21.5
    /// }
    /// impl Handler<Measure> for Sensor {
    ///     fn handle(&mut self, _: Measure, ctx: &mut Ctx<Self>) -> Reply<f64> {
    ///         let (reply, replier) = ctx.defer();
    ///         // Other messages are handled meanwhile.
    ///         ctx.pipe(measured(), |_, degrees, _| replier.reply(degrees));
    ///         reply
    ///     }
    /// }
    /// ```
    pub fn defer<R>(&mut self) -> (Reply<R>, Replier<R>) {
        Reply::later(self.pid.clone())
    }

    /// Starts a subtree owned by this actor at `<path>/<id>`.
    ///
    /// The subtree starts in the background on this actor's thread, and is stopped before this actor's exit is
    /// reported. If the subtree gives up or fails to start, this actor exits with the same reason.
    pub fn supervise(&mut self, spec: SupervisorSpec) -> SupervisorRef {
        let subtrees = self.subtrees.get_or_insert_default();
        let subtree = subtrees.next;
        subtrees.next += 1;
        let path: Arc<str> = format!("{}/{}", self.pid.path(), spec.id()).into();
        let pid = self.system.pid(path, Mailbox::NONE);
        pid.set_fence(self.pid.fence());
        let owner = self.pid.clone();
        let reporter = Reporter::new(move |report| {
            if let Report::Exited(exit) = report {
                owner.subtree_exited(subtree, exit);
            }
        });
        self.subtrees.get_or_insert_default().alive.push((subtree, pid.clone()));
        let exit = ExitGuard::new(pid.clone(), self.system.clone(), reporter).rootless();
        launch(spec, pid, self.system.clone(), exit, false)
    }

    // ---- for the shell -----------------------------------------------------------------------------------------------------

    pub(crate) fn pid_ref(&self) -> &Pid {
        &self.pid
    }

    pub(crate) fn inbox(&self) -> Arc<Inbox<A>> {
        self.me.inbox().clone()
    }

    /// Returns whether messages must stay in the mailbox.
    pub(crate) fn holds(&self) -> bool {
        self.waits() || self.stop.is_some()
    }

    /// Returns whether a [`Ctx::wait`] is pending.
    pub(crate) fn waits(&self) -> bool {
        self.waits > 0
    }

    /// Returns whether a [`Ctx::restore`] from [`Actor::started`] is pending.
    pub(crate) fn is_loading(&self) -> bool {
        self.tasks.as_ref().is_some_and(|tasks| !tasks.loads.is_empty())
    }

    pub(crate) fn take_stop(&mut self) -> Option<Exit> {
        self.stop.take().map(|reason| *reason)
    }

    pub(crate) fn traps_exits(&self) -> bool {
        self.traps
    }

    /// Removes the monitor and returns whether it was still active, so that each `down` is delivered once.
    pub(crate) fn expects(&mut self, monitor: &MonitorRef) -> bool {
        self.monitors.as_mut().is_some_and(|monitors| monitors.remove(monitor))
    }

    /// Removes an exited actor's monitors from their targets.
    pub(crate) fn cancel_monitors(&mut self) {
        for monitor in self.monitors.take().into_iter().flat_map(|monitors| *monitors) {
            monitor.cancel();
        }
    }

    /// Polls the woken tasks and delivers their results to the actor.
    pub(crate) fn pump(&mut self, actor: &mut A, cx: &mut Context<'_>) {
        for _ in 0..TURN_EFFECTS {
            if self.stop.is_some() || self.pid.claimed() || self.pid.pauses() {
                return;
            }
            let Some(tasks) = &mut self.tasks else { return };
            if self.pid.watched() {
                crate::arbiter::note_progress();
            }
            match tasks.poll_next(cx) {
                Poll::Ready(Some(Effect::None)) => {}
                Poll::Ready(Some(Effect::Apply(apply))) => {
                    let _measure = self.measure();
                    let waited = self.waits();
                    apply(actor, self);
                    if waited && !self.waits() {
                        // Messages were polled before the futures in this turn and were held back, so request another
                        // turn.
                        cx.waker().wake_by_ref();
                    }
                }
                Poll::Ready(Some(Effect::Deliver(mut task))) => {
                    let _measure = self.measure();
                    if let Some(Work::Source(source)) = &mut task.work
                        && source.deliver(actor, self)
                    {
                        self.push(task);
                    }
                }
                Poll::Ready(None) | Poll::Pending => return,
            }
        }
        cx.waker().wake_by_ref();
    }

    fn measure(&self) -> Option<Measure> {
        self.pid.observed().then(|| Measure::new(&self.pid, doing::task(), Duration::ZERO))
    }

    pub(crate) fn take_subtrees(&mut self) -> Vec<(u64, Pid)> {
        self.subtrees.as_mut().map(|subtrees| std::mem::take(&mut subtrees.alive)).unwrap_or_default()
    }

    pub(crate) fn subtree_gone(&mut self, subtree: u64) {
        if let Some(subtrees) = &mut self.subtrees {
            subtrees.alive.retain(|(id, _)| *id != subtree);
        }
    }
}

/// An actor's futures, timers and streams.
struct Tasks<A: Actor> {
    /// The pending loads of its state. They run in order, and before any other task.
    loads: Vec<Task<A>>,
    /// A task is polled only when it was woken, however many tasks there are.
    running: FuturesUnordered<Task<A>>,
}

impl<A: Actor> Tasks<A> {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Effect<A>>> {
        let Some(load) = self.loads.first_mut() else { return self.running.poll_next_unpin(cx) };

        let effect = ready!(load.poll_unpin(cx));
        self.loads.remove(0);
        Poll::Ready(Some(effect))
    }
}

impl<A: Actor> Default for Tasks<A> {
    fn default() -> Self {
        Self { loads: Vec::new(), running: FuturesUnordered::new() }
    }
}

/// A cancellation flag, shared between a task and its [`crate::TaskRef`] and checked before the task runs.
#[derive(Default)]
struct Cancel {
    cancelled: AtomicBool,
    waker: AtomicWaker,
}

impl Cancel {
    fn cancel(&self) {
        self.cancelled.store(true, SeqCst);
        self.waker.wake();
    }

    /// Returns whether the task is canceled. If not, registers `waker` to be woken on cancellation.
    fn poll(&self, waker: &Waker) -> bool {
        self.waker.register(waker);
        self.cancelled.load(SeqCst)
    }
}

/// The work that a ready task has for its actor.
enum Effect<A: Actor> {
    None,
    Apply(Apply<A>),
    /// Carries the whole task, so that it is dropped under a panic guard even if the delivery panics.
    Deliver(Task<A>),
}

type Apply<A> = Box<dyn FnOnce(&mut A, &mut Ctx<A>)>;
/// A future that produces one result.
type Once<A> = LocalBoxFuture<'static, Option<Apply<A>>>;

/// A task that produces results repeatedly: an interval or a stream.
trait Source<A: Actor> {
    /// Ready when there is something to deliver.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()>;
    /// Delivers the pending result. Returns false if it was the last one.
    fn deliver(&mut self, actor: &mut A, ctx: &mut Ctx<A>) -> bool;
}

struct Every<F> {
    ticker: Interval,
    tick: F,
}

impl<A: Actor, F: FnMut(&mut A, &mut Ctx<A>)> Source<A> for Every<F> {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.ticker.poll_tick(cx).map(drop)
    }
    fn deliver(&mut self, actor: &mut A, ctx: &mut Ctx<A>) -> bool {
        (self.tick)(actor, ctx);
        true
    }
}

struct Items<S: Stream, F> {
    stream: Pin<Box<S>>,
    /// The stream's latest item, until it is delivered.
    next: Option<S::Item>,
    each: F,
}

impl<A: Actor, S: Stream, F: FnMut(&mut A, Option<S::Item>, &mut Ctx<A>)> Source<A> for Items<S, F> {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.stream.as_mut().poll_next(cx).map(|next| self.next = next)
    }
    fn deliver(&mut self, actor: &mut A, ctx: &mut Ctx<A>) -> bool {
        let next = self.next.take();
        let more = next.is_some();
        (self.each)(actor, next, ctx);
        more
    }
}

enum Work<A: Actor> {
    Once(Once<A>),
    Source(Box<dyn Source<A>>),
}

impl<A: Actor> Work<A> {
    /// Runs the future in the caller's trace. It is already boxed, so that it is not compiled twice (traced and
    /// untraced).
    fn once(future: Once<A>) -> Self {
        Self::Once(match Trace::current() {
            Some(trace) => Box::pin(trace.scope_async(future)),
            None => future,
        })
    }

    fn piped<F, T>(future: F, then: impl FnOnce(&mut A, T, &mut Ctx<A>) + 'static) -> Self
    where
        F: Future<Output = T> + 'static,
        T: 'static,
    {
        let trace = Trace::current();
        Self::once(Box::pin(async move {
            let output = future.await;
            let apply: Apply<A> = Box::new(move |actor, ctx| {
                let _entered = trace.map(|trace| Scope::enter(Some(trace)));
                then(actor, output, ctx);
            });
            Some(apply)
        }))
    }
}

/// A future, timer, interval or stream. It holds user values, so it is dropped under a panic guard.
struct Task<A: Actor> {
    work: Option<Work<A>>,
    cancel: Arc<Cancel>,
}

impl<A: Actor> Unpin for Task<A> {}

impl<A: Actor> Future for Task<A> {
    type Output = Effect<A>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Effect<A>> {
        if self.cancel.poll(cx.waker()) {
            return Poll::Ready(Effect::None);
        }
        match &mut self.work {
            None => Poll::Ready(Effect::None),
            Some(Work::Once(future)) => future.as_mut().poll(cx).map(|apply| apply.map_or(Effect::None, Effect::Apply)),
            Some(Work::Source(source)) => {
                if source.poll(cx).is_pending() {
                    return Poll::Pending;
                }
                Poll::Ready(Effect::Deliver(Task { work: self.work.take(), cancel: self.cancel.clone() }))
            }
        }
    }
}

impl<A: Actor> Drop for Task<A> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take() {
            drop_guarded(work);
        }
    }
}
