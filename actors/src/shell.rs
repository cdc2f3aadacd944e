//! The shell: the future that runs one incarnation of an actor. It polls the actix mailbox under a panic guard, handles
//! signals out of band, and always reports at most one start and exactly one exit.
//!
//! ```text
//!   New ──started──▶ Running ──stop, escalation, link──▶ Ending (own subtrees end) ──stopping──▶ gone
//!                      └──────── panic, kill ──────────▶ Ending (subtrees are killed) ─────────▶ gone
//! ```
//! The shell uses actix's channel and mailbox, but not its `ContextFut`. That type is larger than everything else
//! together, and polls the actor once more on drop, even after a panic has left the state inconsistent. The shell never
//! runs an actor's callbacks after a panic. It is created by [`WorkerFactory`] and spawned on an arbiter.

use crate::actor::{Actor, MessageTo};
use crate::arbiter::{self, Arbiter, Heartbeat, Turn};
use crate::ctx::{Ctx, DEADLINE};
use crate::error::AskError;
use crate::exit::Exit;
use crate::inspect::Kind;
use crate::inspect::TreeEvent;
use crate::mailbox::{Parcel, Question, Ring};
use crate::note::{Instrumented, Note};
use crate::panic::{drop_guarded, guarded, guarded_inside, take_drop_panic};
use crate::pid::{Entered, KILL, Name, Pid, ROOM, Registered, SIGNAL, STOP, SUBTREE, Signal, doing};
use crate::refs::{Inbox, Ref};
use crate::supervisor::ChildReporter;
use crate::system::Inner;
use actix::dev::channel::{AddressReceiver, channel};
use actix::dev::{Envelope, Mailbox, ToEnvelope};
use actix::{ActorContext, ActorState, AsyncContext, SpawnHandle};
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::time::Instant;

/// How many messages an actor handles before it yields. Equal to tokio's budget per task.
const TURN_MESSAGES: u32 = 128;
/// How many signals an actor handles per turn. An actor that keeps monitoring a dead process always has another one.
const TURN_SIGNALS: u32 = 64;

/// A report from an incarnation to its starter.
#[derive(Debug)]
pub(crate) enum Report {
    Started,
    Exited(Exit),
}

/// The destination of reports, if any.
#[derive(Default)]
pub(crate) enum Reporter {
    #[default]
    None,
    /// The child's supervisor. Not a boxed closure, because there may be one child per pod.
    Child(ChildReporter),
    Call(Box<dyn FnMut(Report) + Send>),
}

impl Reporter {
    pub(crate) fn new(f: impl FnMut(Report) + Send + 'static) -> Self {
        Reporter::Call(Box::new(f))
    }

    pub(crate) fn tell(&mut self, report: Report) {
        match self {
            Reporter::None => {}
            Reporter::Child(child) => child.tell(report),
            Reporter::Call(f) => f(report),
        }
    }
}

/// Reports the exit of one incarnation exactly once: to the registry, then the watchers, then the starter. If it is
/// dropped without a report, it reports that the thread is gone, so no exit is ever lost.
pub(crate) struct ExitGuard {
    pid: Pid,
    system: Arc<Inner>,
}

impl ExitGuard {
    pub(crate) fn new(pid: Pid, system: Arc<Inner>, reporter: Reporter) -> Self {
        pid.set_reporter(reporter);
        ExitGuard { pid, system }
    }

    /// Creates the guard for a pid that already has its reporter.
    pub(crate) fn of(pid: Pid, system: Arc<Inner>) -> Self {
        ExitGuard { pid, system }
    }

    /// Marks a process that has no supervisor, so that its exit also removes it from the tree.
    pub(crate) fn rootless(self) -> Self {
        self.pid.set_rootless(true);
        self
    }

    pub(crate) fn started(&mut self) {
        if self.pid.claimed() {
            return;
        }
        self.pid.set_up();
        self.system.event(|| TreeEvent::Started { path: self.pid.path().to_owned(), pid: self.pid.clone() });
        self.pid.report_started();
    }

    pub(crate) fn exited(&mut self, exit: Exit) {
        // The claim fails if the thread was abandoned. The watchdog reports the exit in that case.
        if self.pid.claim() {
            finish(&self.system, &self.pid, exit);
        }
    }
}

/// Reports an exit. The caller must have claimed the pid.
pub(crate) fn finish(system: &Inner, pid: &Pid, exit: Exit) {
    pid.set_ending();
    pid.close_backlog();
    let (path, id, dropped) = (pid.path(), pid.id(), pid.dropped());
    match &exit {
        Exit::ArbiterStuck { .. } => {
            // There may be many such exits, and one log line has already covered them all.
            tracing::debug!(path, pid = id, %exit, dropped, "actor exited");
        }
        exit if exit.is_abnormal() && *exit != Exit::Killed => {
            tracing::warn!(path, pid = id, %exit, dropped, "actor exited");
        }
        _ => {}
    }
    system.registry.leave(pid, &exit);
    system.event(|| TreeEvent::Exited { path: path.to_owned(), pid: pid.clone(), exit: exit.clone() });
    if pid.rootless() {
        system.registry.forget(path);
    }
    pid.set_exit(&exit);
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.exited(if self.system.killed() { Exit::Killed } else { Exit::ArbiterGone });
    }
}

/// Creates the incarnations of one child.
pub(crate) trait Factory: Send + Sync {
    /// Starts an incarnation on an arbiter. The outcome is reported through `exit`.
    fn start(self: Arc<Self>, pid: Pid, system: Arc<Inner>, arbiter: &Arbiter, exit: ExitGuard, restart: bool);
}

pub(crate) struct WorkerFactory<F>(F);

impl<F> WorkerFactory<F> {
    pub(crate) fn new(make: F) -> Self {
        WorkerFactory(make)
    }
}

/// Creates an actor's state.
trait Make<A>: Send + Sync {
    fn make(&self) -> A;
}

impl<A, F: Fn() -> A + Send + Sync> Make<A> for WorkerFactory<F> {
    fn make(&self) -> A {
        (self.0)()
    }
}

impl<A: Actor, F: Fn() -> A + Send + Sync + 'static> Factory for WorkerFactory<F> {
    fn start(self: Arc<Self>, pid: Pid, system: Arc<Inner>, arbiter: &Arbiter, exit: ExitGuard, restart: bool) {
        // Compiled once per actor type rather than once per factory closure.
        Worker::<A>(self).start(pid, system, arbiter, exit, restart);
    }
}

struct Worker<A>(Arc<dyn Make<A>>);

impl<A: Actor> Worker<A> {
    fn start(self, pid: Pid, system: Arc<Inner>, arbiter: &Arbiter, mut exit: ExitGuard, restart: bool) {
        // actix's capacity is irrelevant, because the pid's accounting enforces the bound first.
        let (sender, receiver) = channel::<Host<A>>(16);
        let ring = pid.mailbox().has_ring().then(|| ring::<A>(&pid));
        let inbox = Arc::new(Inbox::new(pid.clone(), actix::Addr::new(sender), ring));
        let type_name = std::any::type_name::<A>();
        if !system.registry.enter(&pid, Some(inbox.clone()), Kind::Worker, type_name, restart) {
            return exit.exited(Exit::Error(format!("`{}` is already running", pid.path())));
        }
        // Check after registering, so that either this check sees the abandonment or the watchdog sees the actor.
        if arbiter::abandoned() {
            return exit.exited(Exit::ArbiterGone);
        }
        arbiter.run(move || {
            pid.doing(doing::start);
            let heartbeat = system.heartbeat();
            let turn = Turn::new(&heartbeat, &pid);
            let entered = Entered::with(pid.clone());
            let may_start = !system.killed() && pid.closed_fence().is_none();
            let made = if may_start { guarded(|| self.0.make()) } else { Err(Exit::Killed) };
            let own = entered.leave();
            drop(turn);
            match made {
                Ok(actor) => {
                    let ctx = Ctx::new(pid, system, Ref::from_inbox(inbox));
                    tokio::task::spawn_local(Shell::new(actor, ctx, own, heartbeat, receiver, exit));
                }
                Err(panic) => exit.exited(panic),
            }
        });
    }
}

/// Returns the previous incarnation's ring, or a new one.
fn ring<A: Actor>(pid: &Pid) -> Arc<Ring<A>> {
    if let Some(kept) = pid.backlog()
        && let Ok(ring) = kept.into_any().downcast()
    {
        return ring;
    }
    let ring = Arc::new(Ring::new());
    pid.set_backlog(ring.clone());
    ring
}

// ---- actix's side ------------------------------------------------------------------------------------------------------------

/// The actor type that actix sees. The real state is in the context, where the shell can reach it too.
pub(crate) struct Host<A>(PhantomData<fn(A)>);

impl<A: Actor> actix::Actor for Host<A> {
    type Context = Engine<A>;
}

/// The context type that actix sees.
pub(crate) struct Engine<A: Actor> {
    /// `None` only after the state was dropped.
    actor: Option<Box<A>>,
    ctx: Ctx<A>,
    /// A handler's panic. It is caught close to the handler, because unwinding through actix costs more than the rest
    /// of a restart.
    panicked: Option<Box<Exit>>,
}

impl<A: Actor> Engine<A> {
    /// Returns whether message handling must pause: the turn is over, the actor is waiting or stopping, a signal is
    /// pending, or the thread was abandoned.
    #[inline]
    pub(crate) fn busy(&self) -> bool {
        self.ctx.left == 0 || self.ctx.pid_ref().interrupted()
    }

    pub(crate) fn pid(&self) -> &Pid {
        self.ctx.pid_ref()
    }

    pub(crate) fn inbox(&self) -> Arc<Inbox<A>> {
        self.ctx.inbox()
    }

    /// Delivers a message to the actor.
    #[inline]
    pub(crate) fn deliver<M: MessageTo<A>>(
        &mut self,
        question: &mut Question<M>,
        deadline: Option<Instant>,
        note: Option<Box<Note>>,
    ) {
        self.ctx.left = self.ctx.left.saturating_sub(1);
        let pid = self.ctx.pid_ref();
        pid.release();
        if question.given_up() {
            return pid.count_dropped(1);
        }
        if let Some(deadline) = deadline {
            return self.deliver_until(question, deadline, note);
        }
        self.hand_over(question, note);
    }

    #[inline(never)]
    fn deliver_until<M: MessageTo<A>>(
        &mut self,
        question: &mut Question<M>,
        deadline: Instant,
        note: Option<Box<Note>>,
    ) {
        if deadline <= Instant::now() {
            // The caller's own timer would report this too, but it may not be polled for a while.
            question.refuse(AskError::Timeout);
            return self.ctx.pid_ref().count_dropped(1);
        }
        DEADLINE.set(Some(deadline));
        self.hand_over(question, note);
        DEADLINE.set(None);
    }

    #[inline]
    fn hand_over<M: MessageTo<A>>(&mut self, question: &mut Question<M>, note: Option<Box<Note>>) {
        let Engine { actor: Some(actor), ctx, panicked } = self else { return };
        let pid = ctx.pid_ref();
        if note.as_ref().is_some_and(|note| !note.begin()) {
            return pid.count_dropped(1);
        }
        let (Some(message), asker) = question.take() else { return };
        pid.count_handled();
        if pid.watched() {
            arbiter::note_progress();
        }
        pid.doing(std::any::type_name::<M>);
        let instrumented = match Instrumented::wanted(pid, &note) {
            false => None,
            true => Some(Instrumented::enter(pid, note, std::any::type_name::<M>())),
        };
        if let Some(panic) = guarded_inside(|| message.handled_by(actor, ctx).resolve(asker)) {
            *panicked = Some(panic);
            // Handle no further messages.
            ctx.left = 0;
        }
        if let Some(instrumented) = instrumented {
            instrumented.leave(ctx.waits());
        }
    }
}

/// Required by actix but unused. An actor's futures are run by its own [`Ctx`].
impl<A: Actor> ActorContext for Engine<A> {
    fn stop(&mut self) {}
    fn terminate(&mut self) {}
    fn state(&self) -> ActorState {
        ActorState::Running
    }
}

impl<A: Actor> AsyncContext<Host<A>> for Engine<A> {
    fn spawn<F: actix::ActorFuture<Host<A>, Output = ()> + 'static>(&mut self, _: F) -> SpawnHandle {
        SpawnHandle::default()
    }
    fn wait<F: actix::ActorFuture<Host<A>, Output = ()> + 'static>(&mut self, _: F) {}
    fn waiting(&self) -> bool {
        // The only method that matters: actix's mailbox calls it before taking each message.
        self.busy()
    }
    fn cancel_future(&mut self, _: SpawnHandle) -> bool {
        false
    }
    fn address(&self) -> actix::Addr<Host<A>> {
        self.inbox().address()
    }
}

/// Exists only to satisfy trait bounds. The envelope in a parcel dispatches itself.
impl<A: Actor> actix::Handler<Parcel<A>> for Host<A> {
    type Result = ();

    fn handle(&mut self, parcel: Parcel<A>, engine: &mut Engine<A>) {
        actix::dev::EnvelopeProxy::handle(&mut parcel.into_envelope(), self, engine);
    }
}

impl<A: Actor> ToEnvelope<Host<A>, Parcel<A>> for Engine<A> {
    fn pack(parcel: Parcel<A>, _: Option<tokio::sync::oneshot::Sender<()>>) -> Envelope<Host<A>> {
        parcel.into_envelope()
    }
}

// ---- the shell ---------------------------------------------------------------------------------------------------------------

enum Phase {
    New,
    Running,
    Ending(Box<Ending>),
}

/// The actor's subtrees are stopping. Afterward, `stopping` runs if `in_order` is set.
struct Ending {
    exit: Exit,
    in_order: bool,
    /// The subtrees that have not exited yet.
    subtrees: Vec<(u64, Pid)>,
}

/// The shell's state until the actor has exited.
struct Run<A: Actor> {
    engine: Engine<A>,
    mailbox: Mailbox<Host<A>>,
}

struct Shell<A: Actor> {
    /// Moved into the thread's current pid for each turn, and back afterward.
    pid: Option<Pid>,
    registered: Registered,
    run: Option<Run<A>>,
    heartbeat: Arc<Heartbeat>,
    phase: Phase,
    exit: ExitGuard,
}

impl<A: Actor> Shell<A> {
    fn new(
        actor: A,
        ctx: Ctx<A>,
        pid: Option<Pid>,
        heartbeat: Arc<Heartbeat>,
        receiver: AddressReceiver<Host<A>>,
        exit: ExitGuard,
    ) -> Self {
        let engine = Engine { actor: Some(Box::new(actor)), ctx, panicked: None };
        let run = Some(Run { engine, mailbox: Mailbox::new(receiver) });
        Shell { pid, registered: Registered::default(), run, heartbeat, phase: Phase::New, exit }
    }

    /// Runs user code other than a message handler. A panic ends the actor.
    fn with(&mut self, doing: Name, f: impl FnOnce(&mut A, &mut Ctx<A>)) {
        if self.exit.pid.claimed() {
            return;
        }
        self.exit.pid.doing(doing);
        let Some(Run { engine, .. }) = &mut self.run else { return };
        let Some(actor) = &mut engine.actor else { return };
        if let Err(panic) = guarded(|| f(actor, &mut engine.ctx)) {
            self.end(panic, false);
        }
    }

    /// Handles pending signals, which may end the actor.
    fn signals(&mut self) {
        let requests = self.exit.pid.take_requests();
        if requests == 0 {
            return;
        }
        if requests & ROOM != 0 {
            self.exit.pid.offer_all_room();
        }
        // Handle these before a kill, which would otherwise wait for subtrees that have already exited.
        if requests & SUBTREE != 0 {
            while let Some((subtree, exit)) = self.exit.pid.next_subtree_exit() {
                self.subtree_exited(subtree, exit);
            }
        }
        if requests & KILL != 0 {
            return self.end(Exit::Killed, false);
        }
        if !matches!(self.phase, Phase::New | Phase::Running) {
            return;
        }
        if requests & SIGNAL != 0 {
            let mut left = TURN_SIGNALS;
            while let Some(signal) = self.next_signal() {
                left -= 1;
                match signal {
                    Signal::Down(down) => self.with(doing::signal, |actor, ctx| {
                        if ctx.expects(&down.monitor) {
                            actor.down(down, ctx);
                        }
                    }),
                    Signal::Exit { from, reason } => self.link_exited(from, reason),
                }
                if !matches!(self.phase, Phase::New | Phase::Running) {
                    return;
                }
                if left == 0 || self.exit.pid.pauses() {
                    // Leave the rest for the next turn. A stop must not wait for them, or it could wait forever.
                    self.exit.pid.raise(SIGNAL);
                    break;
                }
            }
        }
        if requests & STOP != 0 {
            // An actor that never started does not run `stopping`.
            let started = matches!(self.phase, Phase::Running);
            self.end(self.exit.pid.stop_reason(), started);
        }
    }

    /// Takes the next signal. While the actor loads its state, those that would run its code stay queued.
    fn next_signal(&self) -> Option<Signal> {
        match self.run.as_ref().map(|run| &run.engine.ctx).filter(|ctx| ctx.is_loading()) {
            None => self.exit.pid.next_signal(),
            Some(ctx) if ctx.traps_exits() => None,
            Some(_) => self.exit.pid.next_link_exit(),
        }
    }

    fn link_exited(&mut self, from: Pid, reason: Exit) {
        let traps = self.run.as_ref().is_some_and(|run| run.engine.ctx.traps_exits());
        if traps {
            self.with(doing::signal, |actor, ctx| actor.exit_signal(from, reason, ctx));
        } else if reason != Exit::Normal {
            // OTP: an exit signal that is not trapped ends the process at once, without `terminate`.
            self.end(reason, false);
        }
    }

    fn subtree_exited(&mut self, subtree: u64, exit: Exit) {
        if let Some(run) = &mut self.run {
            run.engine.ctx.subtree_gone(subtree);
        }
        if let Phase::Ending(ending) = &mut self.phase {
            ending.subtrees.retain(|(id, _)| *id != subtree);
        }
        // Ignore a subtree that was stopped manually. One that gave up ends its owner.
        if matches!(self.phase, Phase::New | Phase::Running) && exit.is_abnormal() {
            self.end(exit, true);
        }
    }

    /// Begins the exit: closes the mailbox and stops or kills the subtrees, newest first.
    fn end(&mut self, exit: Exit, in_order: bool) {
        // A kill or a panic overrides a graceful stop. Nothing overrides those two.
        let mut subtrees = match std::mem::replace(&mut self.phase, Phase::New) {
            Phase::Ending(ending) if !ending.in_order => return self.phase = Phase::Ending(ending),
            Phase::Ending(ending) => ending.subtrees,
            Phase::New | Phase::Running => Vec::new(),
        };
        self.exit.pid.set_ending();
        self.exit.system.registry.stopping(&self.exit.pid);
        if let Some(run) = &mut self.run {
            subtrees.extend(run.engine.ctx.take_subtrees());
        }
        let exit = if in_order { exit } else { self.drop_state(exit) };
        for (_, pid) in subtrees.iter().rev() {
            if in_order {
                pid.stop(Exit::Shutdown);
            } else {
                pid.kill();
            }
        }
        self.phase = Phase::Ending(Box::new(Ending { exit, in_order, subtrees }));
    }

    /// Drops the actor's state. A panic in `Drop` replaces a graceful exit reason, but never an abnormal one.
    fn drop_state(&mut self, exit: Exit) -> Exit {
        if let Some(Run { mut engine, mailbox }) = self.run.take() {
            engine.ctx.cancel_monitors();
            let _entered = Entered::new(&self.exit.pid);
            self.exit.pid.doing(doing::stop);
            // Drop one value at a time: two panics in one unwinding would abort the process.
            drop_guarded(engine.actor.take());
            drop_guarded(engine);
            drop_guarded(mailbox);
            self.exit.pid.close_backlog();
            // Take the panic now, because other actors run on this thread before this one finishes exiting.
            if let Some(panic) = take_drop_panic().filter(|_| !exit.is_abnormal()) {
                return panic;
            }
        }
        exit
    }

    /// Completes the exit after all subtrees have exited.
    fn finish(&mut self) {
        let Phase::Ending(ending) = std::mem::replace(&mut self.phase, Phase::New) else { return };
        let Ending { mut exit, in_order, .. } = *ending;
        self.exit.pid.doing(doing::stop);
        if in_order
            && !self.exit.pid.claimed()
            && let Some(Run { engine, .. }) = &mut self.run
        {
            if let Some(actor) = &mut engine.actor
                && let Err(panic) = guarded(|| actor.stopping(&exit, &mut engine.ctx))
            {
                exit = panic;
            }
            // Subtrees that were started in `stopping` no longer have an owner.
            for (_, pid) in engine.ctx.take_subtrees() {
                pid.kill();
            }
        }
        let exit = self.drop_state(exit);
        self.exit.exited(exit);
    }

    /// Runs one turn: first messages, then the results of the actor's futures.
    fn turn(&mut self, cx: &mut Context<'_>) {
        let Some(Run { engine, mailbox }) = &mut self.run else { return };
        let turn = match &self.exit.system.schedule {
            None => TURN_MESSAGES,
            Some(schedule) => schedule.messages(TURN_MESSAGES),
        };
        engine.ctx.left = if engine.ctx.holds() { 0 } else { turn };
        // Discard a `Drop` panic left by another actor on this thread.
        take_drop_panic();
        let result = guarded(|| {
            mailbox.poll(&mut Host(PhantomData), engine, cx);
            // Run nothing after a panic.
            if let Some(actor) = engine.actor.as_mut().filter(|_| engine.panicked.is_none()) {
                engine.ctx.pid_ref().doing(doing::task);
                engine.ctx.pump(actor, cx);
            }
        });
        if let Err(panic) = result {
            return self.end(panic, false);
        }
        if let Some(panic) = engine.panicked.take() {
            return self.end(*panic, false);
        }
        // A waiting actor is woken by the future that it waits for.
        if engine.ctx.left == 0 && !engine.ctx.waits() {
            cx.waker().wake_by_ref();
        }
        // A user `Drop`, such as a message's, panicked inside a guarded drop.
        if let Some(panic) = take_drop_panic() {
            return self.end(panic, false);
        }
        if let Some(reason) = engine.ctx.take_stop() {
            self.end(reason, true);
        }
    }
}

impl<A: Actor> Future for Shell<A> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        // On an abandoned thread, the shell only needs to be dropped.
        if this.heartbeat.abandoned() {
            return Poll::Ready(());
        }
        if let Some(schedule) = &this.exit.system.schedule
            && schedule.passes(this.exit.pid.id())
        {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let entered = match this.pid.take() {
            Some(pid) => Entered::with(pid),
            None => Entered::new(&this.exit.pid),
        };
        let outer = this.heartbeat.enter(&this.exit.pid);
        let done = this.advance(cx);
        this.heartbeat.leave(outer);
        this.pid = entered.leave();
        if this.heartbeat.abandoned() { Poll::Ready(()) } else { done }
    }
}

impl<A: Actor> Shell<A> {
    /// Handles signals, then messages, then as much of the exit as is possible without waiting.
    fn advance(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.registered.renew(&self.exit.pid, cx.waker());
        if self.exit.system.killed() {
            self.end(Exit::Killed, false);
        }
        if let Some(fence) = self.exit.pid.closed_fence() {
            if !self.exit.pid.is_asked_to_end() && !matches!(self.phase, Phase::Ending(_)) {
                fence.wake_when_open(cx.waker());
                return Poll::Pending;
            }
            self.end(Exit::Killed, false);
        }
        self.signals();
        if matches!(self.phase, Phase::New) {
            self.phase = Phase::Running;
            let mut failed = None;
            self.with(doing::start, |actor, ctx| {
                failed = actor.started(ctx).err();
                ctx.has_started = true;
            });
            match (failed, &self.phase) {
                (Some(exit), _) => self.end(exit, false),
                (None, Phase::Running) => self.exit.started(),
                _ => {}
            }
        }
        if matches!(self.phase, Phase::Running) {
            self.turn(cx);
        }
        if matches!(self.phase, Phase::Ending(_)) {
            // Handle subtree exits that arrived in the meantime.
            self.signals();
            if matches!(&self.phase, Phase::Ending(ending) if ending.subtrees.is_empty()) {
                self.finish();
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }
}

impl<A: Actor> Drop for Shell<A> {
    fn drop(&mut self) {
        // The arbiter is gone or the system was killed. The subtrees may be on threads that are still running.
        let mut subtrees = match std::mem::replace(&mut self.phase, Phase::New) {
            Phase::Ending(ending) => ending.subtrees,
            Phase::New | Phase::Running => Vec::new(),
        };
        if let Some(run) = &mut self.run {
            subtrees.extend(run.engine.ctx.take_subtrees());
        }
        for (_, pid) in subtrees {
            pid.kill();
        }
        // The exit guard, which drops next, reports the reason.
        self.drop_state(Exit::ArbiterGone);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Idle;
    impl Actor for Idle {}

    /// tokio rounds a task's size up to a multiple of 128 bytes. With tokio's overhead, the shell is just below 256.
    #[test]
    fn the_shell_of_an_actor_stays_small() {
        assert!(size_of::<Shell<Idle>>() <= 152, "{}", size_of::<Shell<Idle>>());
    }
}
