//! Message guarantees, with one test for each guarantee in `docs/runtime-semantics.md`.
//!
//! The tests run on one thread in simulated time. No actor runs until the test yields, so the contents of each mailbox
//! are known exactly. Multi-threaded tests are in `threads.rs`.

mod threads;

use crate::support::simulated;
use futures::poll;
use phalanx_actors::*;
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, advance};

/// The messages that all incarnations handled, in order.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u32>>>);

impl Log {
    fn push(&self, n: u32) {
        self.0.lock().expect("not poisoned").push(n);
    }
    fn take(&self) -> Vec<u32> {
        std::mem::take(&mut *self.0.lock().expect("not poisoned"))
    }
}

const DOWN: u32 = 1_000_001;
const EXIT: u32 = 1_000_002;
const STOPPING: u32 = 1_000_003;

/// Records the notes that it receives.
struct Clerk {
    log: Log,
    /// Deferred replies.
    owed: Vec<Replier<u32>>,
}

impl Actor for Clerk {
    fn stopping(&mut self, _: &Exit, _: &mut Ctx<Self>) {
        self.log.push(STOPPING);
    }
    fn down(&mut self, _: Down, _: &mut Ctx<Self>) {
        self.log.push(DOWN);
    }
    fn exit_signal(&mut self, _: Pid, _: Exit, _: &mut Ctx<Self>) {
        self.log.push(EXIT);
    }
}

struct Note(u32);
impl Message for Note {
    type Reply = u32;
}
impl Handler<Note> for Clerk {
    fn handle(&mut self, note: Note, _: &mut Ctx<Self>) -> Reply<u32> {
        self.log.push(note.0);
        note.0.into()
    }
}

/// Crashes the clerk.
struct Crash;
impl Message for Crash {
    type Reply = u32;
}
impl Handler<Crash> for Clerk {
    fn handle(&mut self, _: Crash, _: &mut Ctx<Self>) -> Reply<u32> {
        panic!("asked to")
    }
}

/// A request that the clerk defers and never answers.
struct Owe;
impl Message for Owe {
    type Reply = u32;
}
impl Handler<Owe> for Clerk {
    fn handle(&mut self, _: Owe, ctx: &mut Ctx<Self>) -> Reply<u32> {
        let (reply, replier) = ctx.defer();
        self.owed.push(replier);
        reply
    }
}

/// Runs a piece of code in the clerk.
type Code = Box<dyn FnOnce(&mut Clerk, &mut Ctx<Clerk>) + Send>;
struct Run(Code);
impl Message for Run {
    type Reply = ();
}
impl Handler<Run> for Clerk {
    fn handle(&mut self, run: Run, ctx: &mut Ctx<Self>) -> Reply<()> {
        (run.0)(self, ctx);
        ().into()
    }
}
fn code(f: impl FnOnce(&mut Clerk, &mut Ctx<Clerk>) + Send + 'static) -> Run {
    Run(Box::new(f))
}

fn clerk(id: &str, log: &Log) -> ChildSpec {
    let log = log.clone();
    ChildSpec::actor(id, move || Clerk { log: log.clone(), owed: Vec::new() })
}

const CLERK: &str = "s/clerk";

async fn start(system: &System, clerk: ChildSpec) -> (SupervisorRef, Ref<Clerk>) {
    let spec = SupervisorSpec::new("s", Strategy::OneForOne).unlimited().child(clerk);
    let supervisor = system.start(spec).await.expect("started");
    (supervisor, system.lookup(CLERK).expect("runs"))
}

fn info(system: &System) -> ActorInfo {
    system.tree().into_iter().find(|info| info.path == CLERK).expect("known")
}

/// Waits until the next incarnation runs. In simulated time, a sleep lets all other tasks run first.
async fn reborn(system: &System, old: &Ref<Clerk>) -> Ref<Clerk> {
    old.pid().exited().await;
    loop {
        if let Some(new) = system.lookup::<Clerk>(CLERK).filter(|new| new.pid() != old.pid()) {
            return new;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

fn panic_of(error: Result<u32, AskError>) -> bool {
    matches!(error, Err(AskError::Exited(Exit::Panic { message, .. })) if message == "asked to")
}

// ---- full mailboxes ----------------------------------------------------------------------------------------------------------

#[test]
fn a_full_mailbox_rejects_tell_and_blocks_send_and_ask() {
    simulated(|system| async move {
        let log = Log::default();
        let (_s, clerk) = start(&system, clerk("clerk", &log).mailbox(2)).await;
        clerk.tell(Note(1)).expect("room");
        clerk.tell(Note(2)).expect("room");
        assert_eq!(clerk.tell(Note(9)), Err(SendError::Full));
        let mut sent = pin!(clerk.send(Note(3)));
        let mut asked = pin!(clerk.ask(Note(4)));
        assert!(poll!(&mut sent).is_pending());
        assert!(poll!(&mut asked).is_pending());
        assert_eq!((info(&system).queue_len, info(&system).queue_max), (2, 2), "who waits is not in the mailbox");
        assert_eq!(sent.await, Ok(()));
        assert_eq!(asked.await, Ok(4));
        assert_eq!(log.take(), [1, 2, 3, 4]);
        assert_eq!(info(&system).dropped, 0);
    });
}

#[test]
fn a_fail_when_full_mailbox_rejects_all_senders_immediately() {
    simulated(|system| async move {
        let log = Log::default();
        let (_s, clerk) = start(&system, clerk("clerk", &log).mailbox(1).overflow(Overflow::Fail)).await;
        clerk.tell(Note(1)).expect("room");
        assert_eq!(clerk.tell(Note(9)), Err(SendError::Full));
        assert_eq!(clerk.send(Note(9)).await, Err(SendError::Full));
        assert_eq!(clerk.ask(Note(9)).await, Err(AskError::Full));
        assert_eq!(clerk.ask_timeout(Note(9), Duration::from_secs(1)).await, Err(AskError::Full));
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(clerk.ask(Note(2)).await, Ok(2), "there is room again");
        assert_eq!(log.take(), [1, 2]);
        assert_eq!(info(&system).dropped, 0, "what was refused was never accepted");
    });
}

#[test]
fn a_drop_oldest_mailbox_keeps_the_newest_and_notifies_the_asker() {
    simulated(|system| async move {
        let log = Log::default();
        let (_s, clerk) = start(&system, clerk("clerk", &log).mailbox(3).overflow(Overflow::DropOldest)).await;
        let mut lost = pin!(clerk.ask(Note(1)));
        assert!(poll!(&mut lost).is_pending());
        clerk.tell(Note(2)).expect("accepted");
        assert_eq!(clerk.send(Note(3)).await, Ok(()), "waits for nothing");
        clerk.tell(Note(4)).expect("accepted");
        assert_eq!(lost.await, Err(AskError::Dropped));
        clerk.tell(Note(5)).expect("accepted");
        assert_eq!(clerk.ask(Note(6)).await, Ok(6));
        assert_eq!(log.take(), [4, 5, 6]);
        let info = info(&system);
        assert_eq!((info.dropped, info.messages, info.queue_len), (3, 3, 0));
    });
}

/// Counts its live instances.
#[allow(dead_code)] // it is there to be dropped
struct Counted(Arc<()>);
impl Message for Counted {
    type Reply = ();
}
impl Handler<Counted> for Clerk {
    fn handle(&mut self, _: Counted, _: &mut Ctx<Self>) -> Reply<()> {
        self.log.push(0);
        ().into()
    }
}

#[test]
fn a_drop_oldest_mailbox_stays_bounded_while_its_actor_is_stuck() {
    simulated(|system| async move {
        let log = Log::default();
        let (_s, clerk) = start(&system, clerk("clerk", &log).mailbox(8).overflow(Overflow::DropOldest)).await;
        let seen = system.clone();
        let stuck = clerk.ask(code(move |_, ctx| {
            let alive = Arc::new(());
            for _ in 0..10_000 {
                ctx.self_ref().tell(Counted(alive.clone())).expect("accepted");
                assert!(Arc::strong_count(&alive) <= 1 + 8, "no more than the mailbox holds");
            }
            assert_eq!(info(&seen).queue_len, 8);
        }));
        stuck.await.expect("no assertion failed");
        clerk.ask(Note(1)).await.expect("answered");
        assert_eq!(log.take(), [0, 0, 0, 0, 0, 0, 0, 0, 1]);
        assert_eq!(info(&system).dropped, 9_992);
    });
}

#[test]
fn a_sender_waiting_for_capacity_learns_that_the_actor_exited() {
    simulated(|system| async move {
        let (_s, clerk) = start(&system, clerk("clerk", &Log::default()).mailbox(1)).await;
        clerk.tell(Crash).expect("room");
        let mut sent = pin!(clerk.send(Note(1)));
        let mut asked = pin!(clerk.ask(Note(2)));
        assert!(poll!(&mut sent).is_pending() && poll!(&mut asked).is_pending());
        clerk.kill();
        assert_eq!(sent.await, Err(SendError::Closed));
        assert!(matches!(asked.await, Err(AskError::NoProc | AskError::Exited(Exit::Killed))));
    });
}

// ---- signals -----------------------------------------------------------------------------------------------------------------

/// Fills the mailbox while the actor is in a handler. The handler then calls `f` with the pid of an exited process.
/// Returns the messages that were handled afterward.
fn behind_a_full_mailbox(f: impl FnOnce(&mut Ctx<Clerk>, &Pid) + Send + 'static) -> Vec<u32> {
    let log = Log::default();
    let written = log.clone();
    simulated(|system| async move {
        let (supervisor, clerk) = start(&system, clerk("clerk", &log).mailbox(8).restart(Restart::Temporary)).await;
        let other = self::clerk("other", &Log::default()).restart(Restart::Temporary);
        let dead = supervisor.start_child(other).await.expect("started");
        dead.kill();
        dead.exited().await;
        let stuck = code(move |_, ctx| {
            for n in 1..=8 {
                ctx.self_ref().tell(Note(n)).expect("room");
            }
            assert_eq!(ctx.self_ref().tell(Note(9)), Err(SendError::Full));
            f(ctx, &dead);
        });
        clerk.tell(stuck).expect("room");
        // In simulated time, all ready work finishes before the sleep does.
        tokio::time::sleep(Duration::from_secs(1)).await;
    });
    written.take()
}

#[test]
fn stop_and_kill_overtake_queued_messages_in_a_full_mailbox() {
    assert_eq!(behind_a_full_mailbox(|ctx, _| ctx.pid().stop(Exit::Shutdown)), [STOPPING]);
    assert_eq!(behind_a_full_mailbox(|ctx, _| ctx.stop(Exit::Normal)), [STOPPING]);
    assert_eq!(behind_a_full_mailbox(|ctx, _| ctx.pid().kill()), [0_u32; 0]);
    assert_eq!(behind_a_full_mailbox(|_, _| {}), [1, 2, 3, 4, 5, 6, 7, 8], "else all of it is handled");
}

#[test]
fn down_and_exit_signals_overtake_queued_messages_in_a_full_mailbox() {
    let down = behind_a_full_mailbox(|ctx, dead| drop(ctx.monitor(dead)));
    assert_eq!(down, [DOWN, 1, 2, 3, 4, 5, 6, 7, 8]);
    let trapped = behind_a_full_mailbox(|ctx, dead| {
        ctx.trap_exit(true);
        ctx.link(dead);
    });
    assert_eq!(trapped, [EXIT, 1, 2, 3, 4, 5, 6, 7, 8]);
    assert_eq!(behind_a_full_mailbox(|ctx, dead| ctx.link(dead)), [0_u32; 0], "not trapped, it ends the actor");
}

#[test]
fn a_timer_that_is_due_is_handled_before_messages_that_come_later() {
    simulated(|system| async move {
        let log = Log::default();
        let (_s, clerk) = start(&system, clerk("clerk", &log)).await;
        clerk.ask(code(|_, ctx| drop(ctx.send_after(Duration::from_secs(1), Note(100))))).await.expect("set");
        tokio::time::sleep(Duration::from_millis(1_001)).await;
        clerk.ask(Note(1)).await.expect("answered");
        assert_eq!(log.take(), [100, 1]);
    });
}

// ---- the end of an incarnation -----------------------------------------------------------------------------------------------

#[test]
fn a_crash_drops_and_counts_queued_messages_and_askers_get_the_exit() {
    simulated(|system| async move {
        let log = Log::default();
        let (_s, old) = start(&system, clerk("clerk", &log)).await;
        old.tell(Note(1)).expect("room");
        old.tell(Crash).expect("room");
        let mut asked = pin!(old.ask(Note(2)));
        assert!(poll!(&mut asked).is_pending());
        old.tell(Note(3)).expect("room");
        assert!(panic_of(asked.await));
        let new = reborn(&system, &old).await;
        assert_eq!(new.ask(Note(4)).await, Ok(4));
        assert_eq!(log.take(), [1, 4]);
        let info = info(&system);
        assert_eq!((info.dropped, info.messages, info.restarts), (2, 1, 1));
        assert_eq!((old.tell(Note(5)), old.ask(Note(5)).await), (Err(SendError::Closed), Err(AskError::NoProc)));
    });
}

#[test]
fn a_graceful_exit_drops_and_counts_queued_messages() {
    simulated(|system| async move {
        let log = Log::default();
        let (supervisor, clerk) = start(&system, clerk("clerk", &log)).await;
        clerk.tell(code(|_, ctx| ctx.stop(Exit::Normal))).expect("room");
        clerk.tell(Note(1)).expect("room");
        let mut asked = pin!(clerk.ask(Note(2)));
        assert!(poll!(&mut asked).is_pending());
        assert_eq!(asked.await, Err(AskError::Exited(Exit::Normal)));
        supervisor.terminate_child("clerk").await.expect("terminated");
        assert_eq!(log.take(), [STOPPING, STOPPING], "it was restarted, being permanent, and terminated");
        assert_eq!(info(&system).dropped, 2);
    });
}

#[test]
fn a_kept_mailbox_delivers_in_order_after_restart_except_the_crashing_message() {
    simulated(|system| async move {
        let log = Log::default();
        let (_s, old) = start(&system, clerk("clerk", &log).keep_mailbox().mailbox(4)).await;
        let mut crashed = pin!(old.ask(Crash));
        assert!(poll!(&mut crashed).is_pending());
        old.tell(Note(1)).expect("room");
        let mut asked = pin!(old.ask(Note(2)));
        assert!(poll!(&mut asked).is_pending());
        assert_eq!(old.send(Note(3)).await, Ok(()));
        assert_eq!(old.tell(Note(9)), Err(SendError::Full));
        assert!(panic_of(crashed.await), "it is not asked again");
        assert_eq!(asked.await, Ok(2), "who asked waits on");
        let new = reborn(&system, &old).await;
        assert_eq!(new.ask(Note(4)).await, Ok(4));
        assert_eq!(log.take(), [1, 2, 3, 4]);
        let info = info(&system);
        assert_eq!((info.dropped, info.messages, info.queue_len, info.restarts), (0, 4, 0, 1));
        assert_eq!(old.tell(Note(5)), Err(SendError::Closed), "the old reference stays dead");
        assert_eq!(old.ask(Note(5)).await, Err(AskError::NoProc));
    });
}

/// Sends itself a note when it starts.
struct Greeter(Log);
impl Actor for Greeter {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        self.0.push(if ctx.self_ref().tell(Note(10)) == Err(SendError::Full) { 100 } else { 200 });
        Ok(())
    }
}
impl Handler<Note> for Greeter {
    fn handle(&mut self, note: Note, ctx: &mut Ctx<Self>) -> Reply<u32> {
        self.0.push(note.0);
        if note.0 == 0 {
            for n in 1..=3 {
                ctx.self_ref().tell(Note(n)).expect("room");
            }
            panic!("with a full mailbox");
        }
        note.0.into()
    }
}

#[test]
fn a_kept_mailbox_stays_bounded_after_a_restart() {
    simulated(|system| async move {
        let log = Log::default();
        let written = log.clone();
        let child = ChildSpec::actor("clerk", move || Greeter(written.clone())).keep_mailbox().mailbox(3);
        system.start(SupervisorSpec::new("s", Strategy::OneForOne).child(child)).await.expect("started");
        system.named::<Greeter>(CLERK).tell(Note(0)).expect("room");
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(log.take(), [200, 10, 0, 100, 1, 2, 3]);
        assert_eq!(system.named::<Greeter>(CLERK).ask(Note(4)).await, Ok(4));
    });
}

#[test]
fn a_kept_mailbox_survives_backoff_and_failed_starts() {
    simulated(|system| async move {
        let log = Log::default();
        let starts = Arc::new(AtomicU32::new(0));
        let written = log.clone();
        let child = ChildSpec::actor("clerk", move || {
            let start = starts.fetch_add(1, SeqCst);
            assert!(!(1..4).contains(&start), "starts 1, 2 and 3 fail");
            Clerk { log: written.clone(), owed: Vec::new() }
        });
        let second = Duration::from_secs(1);
        let backoff = Backoff { initial: second, step: second, factor: 1.0, jitter: 0.0, ..Backoff::default() };
        let (_s, old) = start(&system, child.keep_mailbox().backoff(backoff)).await;
        old.tell(Crash).expect("room");
        let mut asked = pin!(old.ask(Note(1)));
        assert!(poll!(&mut asked).is_pending());
        let began = Instant::now();
        assert_eq!(asked.await, Ok(1));
        assert_eq!(began.elapsed().as_secs(), 4, "three starts failed and one did not, a second apart");
        assert_eq!(info(&system).dropped, 0);
    });
}

/// Sends the clerk 1,000 notes when it is stopped.
struct LastWords;
impl Actor for LastWords {
    fn stopping(&mut self, _: &Exit, ctx: &mut Ctx<Self>) {
        if let Some(clerk) = ctx.system().lookup::<Clerk>(CLERK) {
            (0..1_000).for_each(|n| clerk.tell(Note(n)).expect("room"));
        }
    }
}

#[test]
fn a_kept_mailbox_survives_a_group_restart() {
    simulated(|system| async move {
        let log = Log::default();
        let spec = SupervisorSpec::new("s", Strategy::OneForAll)
            .unlimited()
            .child(clerk("clerk", &log).keep_mailbox())
            .child(ChildSpec::actor("last", || LastWords))
            .child(clerk("crashes", &Log::default()));
        system.start(spec).await.expect("started");
        let old = system.lookup::<Clerk>(CLERK).expect("runs");
        // Children stop in reverse: `last` fills the clerk's mailbox, and the clerk is asked to stop before it has
        // drained it.
        system.whereis("s/crashes").expect("runs").kill();
        let new = reborn(&system, &old).await;
        assert_eq!(new.ask(Note(1_000)).await, Ok(1_000));
        let mut handled = log.take();
        let stopped = handled.iter().position(|n| *n == STOPPING).expect("stopped in order");
        assert!(stopped < 1_000, "there was something to keep");
        handled.remove(stopped);
        assert_eq!(handled, (0..=1_000).collect::<Vec<u32>>());
        assert_eq!(info(&system).dropped, 0);
    });
}

/// Queues two notes and a request for a clerk that is waiting for its restart, then calls `f`. Returns the result of
/// the request.
fn left_behind<F: Future<Output = ()>>(f: impl FnOnce(System, SupervisorRef) -> F) -> Result<u32, AskError> {
    let mut learnt = None;
    simulated(|system| {
        let learnt = &mut learnt;
        async move {
            let log = Log::default();
            let backoff = Backoff { initial: Duration::from_secs(3_600), ..Backoff::default() };
            let child = clerk("clerk", &log).keep_mailbox().backoff(backoff);
            let (supervisor, clerk) = start(&system, child).await;
            clerk.tell(Crash).expect("room");
            clerk.tell(Note(1)).expect("room");
            clerk.tell(Note(2)).expect("room");
            let mut asked = pin!(clerk.ask(Note(3)));
            assert!(poll!(&mut asked).is_pending());
            clerk.pid().exited().await;
            tokio::time::sleep(Duration::from_millis(1)).await;
            assert!(poll!(&mut asked).is_pending(), "the message is kept, and so is the asker");
            f(system, supervisor).await;
            *learnt = Some(asked.await);
            assert_eq!(log.take(), [0_u32; 0]);
        }
    });
    learnt.expect("ran")
}

#[test]
fn a_kept_mailbox_is_dropped_and_counted_when_its_child_is_terminated() {
    let learnt = left_behind(|system, supervisor| async move {
        supervisor.terminate_child("clerk").await.expect("terminated");
        assert_eq!(info(&system).dropped, 3);
        supervisor.restart_child("clerk").await.expect("restarted");
        assert_eq!(system.named::<Clerk>(CLERK).ask(Crash).await.err().map(|e| panic_of(Err(e))), Some(true));
        assert_eq!(info(&system).dropped, 3, "nothing comes back");
    });
    assert!(panic_of(learnt), "its asker learns why the incarnation ended");
}

#[test]
fn a_kept_mailbox_is_dropped_when_its_supervisor_exits() {
    assert!(panic_of(left_behind(|_, supervisor| async move {
        supervisor.stop().await;
    })));
    assert!(panic_of(left_behind(|_, supervisor| async move {
        supervisor.pid().kill();
        supervisor.exited().await;
    })));
    assert!(panic_of(left_behind(|system, _| async move { system.kill() })));
}

#[test]
fn a_kept_mailbox_is_dropped_when_its_child_exits_permanently() {
    for restart in [Restart::Transient, Restart::Temporary] {
        simulated(|system| async move {
            let log = Log::default();
            let (_s, clerk) = start(&system, clerk("clerk", &log).keep_mailbox().restart(restart)).await;
            clerk.tell(code(|_, ctx| ctx.stop(Exit::Normal))).expect("room");
            let mut asked = pin!(clerk.ask(Note(1)));
            assert!(poll!(&mut asked).is_pending());
            assert_eq!(asked.await, Err(AskError::Exited(Exit::Normal)));
            if restart == Restart::Transient {
                assert_eq!(info(&system).dropped, 1);
            }
        });
    }
}

#[test]
fn a_kept_ask_gets_the_exit_of_the_incarnation_that_handled_it() {
    simulated(|system| async move {
        let log = Log::default();
        let (_s, old) = start(&system, clerk("clerk", &log).keep_mailbox()).await;
        old.tell(Crash).expect("room");
        let mut owed = pin!(old.ask(Owe));
        assert!(poll!(&mut owed).is_pending());
        let new = reborn(&system, &old).await;
        new.ask(Note(1)).await.expect("answered");
        assert!(poll!(&mut owed).is_pending(), "the next incarnation took it, and owes the answer");
        new.stop(Exit::Error("has enough".into()));
        assert_eq!(owed.await, Err(AskError::Exited(Exit::Error("has enough".into()))));
    });
}

#[test]
fn a_kept_drop_oldest_mailbox_still_drops_its_oldest() {
    simulated(|system| async move {
        let log = Log::default();
        let child = clerk("clerk", &log).keep_mailbox().mailbox(3).overflow(Overflow::DropOldest);
        let (_s, old) = start(&system, child).await;
        old.tell(code(|_, ctx| {
            for n in 1..=5 {
                ctx.self_ref().tell(Note(n)).expect("accepted");
            }
            panic!("asked to");
        }))
        .expect("accepted");
        let new = reborn(&system, &old).await;
        new.ask(Note(6)).await.expect("answered");
        assert_eq!(log.take(), [3, 4, 5, 6]);
        assert_eq!(info(&system).dropped, 2);
    });
}

// ---- deadlines and cancellation ----------------------------------------------------------------------------------------------

#[test]
fn an_ask_past_its_deadline_is_not_handled() {
    for keep in [false, true] {
        simulated(|system| async move {
            let log = Log::default();
            let child = clerk("clerk", &log);
            let (_s, clerk) = start(&system, if keep { child.keep_mailbox() } else { child }).await;
            // Queued and never polled again, so only the receiver's deadline check can detect the timeout.
            let mut asked = pin!(clerk.ask_timeout(Note(1), Duration::from_secs(1)));
            assert!(poll!(&mut asked).is_pending());
            advance(Duration::from_secs(2)).await;
            assert_eq!(clerk.ask(Note(2)).await, Ok(2));
            assert_eq!(asked.await, Err(AskError::Timeout));
            assert_eq!(log.take(), [2]);
            assert_eq!((info(&system).messages, info(&system).dropped), (1, 1));
            let late = clerk.ask_until(Note(3), Instant::now()).await;
            assert_eq!((late, info(&system).dropped), (Err(AskError::Timeout), 1), "one that is late is not even sent");
        });
    }
}

#[test]
fn ask_due_checks_the_deadline_only_when_the_actor_dequeues_it() {
    simulated(|system| async move {
        let log = Log::default();
        let (_s, clerk) = start(&system, clerk("clerk", &log)).await;
        let deadline = Instant::now() + Duration::from_secs(1);
        let mut owed = pin!(clerk.ask_due(Owe, deadline));
        let mut asked = pin!(clerk.ask_due(Note(1), deadline));
        assert!(poll!(&mut owed).is_pending());
        clerk.ask(Note(2)).await.expect("answered");
        assert!(poll!(&mut asked).is_pending());
        advance(Duration::from_secs(2)).await;
        clerk.ask(Note(3)).await.expect("answered");
        assert_eq!(asked.await, Err(AskError::Timeout), "too late when its turn came");
        assert_eq!(log.take(), [2, 3]);
        assert!(poll!(&mut owed).is_pending(), "it was in time, and nobody has answered it");
    });
}

#[test]
fn an_ask_times_out_while_waiting_for_capacity_or_for_the_reply() {
    simulated(|system| async move {
        let log = Log::default();
        let (_s, clerk) = start(&system, clerk("clerk", &log).mailbox(1)).await;
        let began = Instant::now();
        assert_eq!(clerk.ask_timeout(Owe, Duration::from_secs(7)).await, Err(AskError::Timeout));
        assert_eq!(began.elapsed().as_secs(), 7);
        clerk.tell(Note(1)).expect("room");
        let mut waits = pin!(clerk.ask_timeout(Note(2), Duration::from_secs(1)));
        assert!(poll!(&mut waits).is_pending());
        advance(Duration::from_secs(2)).await;
        // Capacity and the deadline arrive together. Either result is valid, but a late request must not be handled.
        let answer = waits.await;
        clerk.ask(Note(3)).await.expect("answered");
        match answer {
            Ok(2) => assert_eq!(log.take(), [1, 2, 3]),
            Err(AskError::Timeout) => assert_eq!(log.take(), [1, 3]),
            other => panic!("{other:?}"),
        }
    });
}

#[test]
fn a_handler_can_read_and_propagate_the_ask_deadline() {
    simulated(|system| async move {
        let (supervisor, clerk) = start(&system, clerk("clerk", &Log::default())).await;
        supervisor.start_child(self::clerk("other", &Log::default())).await.expect("started");
        let other = system.lookup::<Clerk>("s/other").expect("runs");
        let began = Instant::now();
        let (gave_up, learnt) = tokio::sync::oneshot::channel();
        let ask = code(move |_, ctx| {
            assert_eq!(ctx.deadline(), Some(began + Duration::from_secs(10)));
            let deadline = ctx.deadline();
            ctx.pipe(async move { other.ask_until(Owe, deadline).await }, move |_, answer, ctx| {
                assert_eq!(ctx.deadline(), None, "the question is handled");
                let _ = gave_up.send((answer, Instant::now()));
            });
        });
        clerk.ask_timeout(ask, Duration::from_secs(10)).await.expect("handled");
        let (answer, at) = learnt.await.expect("told");
        assert_eq!(answer, Err(AskError::Timeout));
        assert_eq!((at - began).as_secs(), 10);
        clerk.ask(code(|_, ctx| assert_eq!(ctx.deadline(), None))).await.expect("none without one");
        let crash = code(|_, ctx| panic!("{:?}", ctx.deadline()));
        assert!(clerk.ask_timeout(crash, Duration::from_secs(1)).await.is_err());
        let new = reborn(&system, &clerk).await;
        new.ask(code(|_, ctx| assert_eq!(ctx.deadline(), None))).await.expect("nor after a crash with one");
    });
}

#[test]
fn dropping_an_ask_cancels_its_message() {
    for keep in [false, true] {
        simulated(|system| async move {
            let log = Log::default();
            let child = clerk("clerk", &log).mailbox(2);
            let (_s, clerk) = start(&system, if keep { child.keep_mailbox() } else { child }).await;
            let alive = Arc::new(());
            {
                let mut asked = pin!(clerk.ask(Counted(alive.clone())));
                assert!(poll!(&mut asked).is_pending());
            }
            assert_eq!(clerk.ask(Note(1)).await, Ok(1));
            assert_eq!(log.take(), [1]);
            assert_eq!(Arc::strong_count(&alive), 1, "the message is gone");
            assert_eq!((info(&system).messages, info(&system).dropped), (1, 1));
        });
    }
}

#[test]
fn an_ask_dropped_while_waiting_for_capacity_releases_it_to_others() {
    simulated(|system| async move {
        let log = Log::default();
        let (_s, clerk) = start(&system, clerk("clerk", &log).mailbox(1)).await;
        clerk.tell(Note(1)).expect("room");
        let mut next = pin!(clerk.send(Note(3)));
        {
            let mut dropped = pin!(clerk.ask(Note(2)));
            assert!(poll!(&mut dropped).is_pending());
            assert!(poll!(&mut next).is_pending());
        }
        assert_eq!(next.await, Ok(()));
        assert_eq!(clerk.ask(Note(4)).await, Ok(4));
        assert_eq!(log.take(), [1, 3, 4]);
        assert_eq!(info(&system).dropped, 0, "it was never accepted");
    });
}
