//! Watchdog tests. They supply the time themselves, so a loaded machine cannot cause false detections.

use super::*;
use crate::actor::{Actor, Down, Handler, Message, Reply};
use crate::ctx::Ctx;
use crate::error::AskError;
use crate::refs::{Named, Ref};
use crate::spec::{ChildSpec, Placement, Strategy, SupervisorSpec};
use crate::system::System;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::mpsc as blocking;
use tokio::sync::mpsc;

const LIMIT: Duration = Duration::from_secs(10);
const LONG: Duration = Duration::from_secs(60);

// ---- what it decides -----------------------------------------------------------------------------------------------------------

fn s(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
fn a_thread_in_one_turn_for_the_whole_limit_is_reported_stuck_once() {
    let mut watch = Watch::new(s(8));
    assert_eq!(watch.interval(), s(1));
    let mut told = Vec::new();
    for now in 0..100 {
        told.extend(watch.check(s(now), [2, 7, 7 + 2 * now]).into_iter().map(|overdue| (now, overdue)));
    }
    assert_eq!(told, [(8, Overdue { arbiter: 1, turn: 7, busy: s(8) })]);
}

#[test]
fn an_idle_or_progressing_thread_is_never_stuck() {
    let mut watch = Watch::new(s(8));
    for now in 0..100 {
        assert_eq!(watch.check(s(now), [4, 1 + 2 * (now / 8)]), []);
    }
}

#[test]
fn a_process_wide_pause_marks_no_thread_as_stuck() {
    let mut watch = Watch::new(s(8));
    assert_eq!(watch.check(s(0), [1]), []);
    // A gap of an hour is a pause of the process, and counts as two seconds.
    assert_eq!(watch.check(s(3600), [1]), []);
    assert_eq!(watch.check(s(3605), [1]), []);
    assert_eq!(watch.check(s(3606), [1]), []);
    assert_eq!(watch.check(s(3607), [1]), []);
    assert_eq!(watch.check(s(3608), [1]), []);
    assert_eq!(watch.check(s(3609), [1]), [Overdue { arbiter: 0, turn: 1, busy: s(8) }]);
}

#[test]
fn a_replacement_thread_starts_with_a_fresh_timer() {
    let mut watch = Watch::new(s(8));
    for now in 0..8 {
        assert_eq!(watch.check(s(now), [1]), []);
    }
    watch.replaced(0);
    for now in 8..16 {
        assert_eq!(watch.check(s(now), [1]), [], "{now}");
    }
    assert_eq!(watch.check(s(16), [1]).len(), 1);
}

// ---- what it does --------------------------------------------------------------------------------------------------------------

/// Counts an actor's incarnations and the callbacks that ran.
#[derive(Default)]
struct Tally {
    started: AtomicU64,
    stopping: AtomicU64,
    handled: AtomicU64,
    dropped: AtomicU64,
}

struct Worker {
    tally: Arc<Tally>,
    told: mpsc::UnboundedSender<Exit>,
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.tally.dropped.fetch_add(1, SeqCst);
    }
}

impl Actor for Worker {
    fn started(&mut self, _: &mut Ctx<Self>) -> Result<(), Exit> {
        self.tally.started.fetch_add(1, SeqCst);
        Ok(())
    }
    fn stopping(&mut self, _: &Exit, _: &mut Ctx<Self>) {
        self.tally.stopping.fetch_add(1, SeqCst);
    }
    fn down(&mut self, down: Down, _: &mut Ctx<Self>) {
        let _ = self.told.send(down.reason);
    }
}

/// Asks for the actor's thread.
struct Where;
impl Message for Where {
    type Reply = std::thread::ThreadId;
}
impl Handler<Where> for Worker {
    fn handle(&mut self, _: Where, _: &mut Ctx<Self>) -> Reply<std::thread::ThreadId> {
        self.tally.handled.fetch_add(1, SeqCst);
        std::thread::current().id().into()
    }
}

struct Monitor(Pid);
impl Message for Monitor {
    type Reply = ();
}
impl Handler<Monitor> for Worker {
    fn handle(&mut self, monitor: Monitor, ctx: &mut Ctx<Self>) -> Reply<()> {
        ctx.monitor(&monitor.0);
        ().into()
    }
}

/// Blocks the handler until the test releases it.
struct Block {
    entered: blocking::Sender<()>,
    until: blocking::Receiver<()>,
    then_panic: bool,
}
impl Message for Block {
    type Reply = ();
}
impl Handler<Block> for Worker {
    fn handle(&mut self, block: Block, _: &mut Ctx<Self>) -> Reply<()> {
        let _ = block.entered.send(());
        let _ = block.until.recv();
        assert!(!block.then_panic, "asked to");
        ().into()
    }
}

struct House {
    system: System,
    told: mpsc::UnboundedReceiver<Exit>,
    tally: Arc<Tally>,
    tell: mpsc::UnboundedSender<Exit>,
    /// The actors that the test is blocking.
    blocked: Vec<Pid>,
    now: Duration,
}

impl House {
    fn new(arbiters: usize) -> Self {
        House::of(System::builder("t").arbiters(arbiters).watchdog(LIMIT).watched_by_hand().build().expect("system"))
    }

    fn of(system: System) -> Self {
        let (tell, told) = mpsc::unbounded_channel();
        House { system, told, tally: Arc::default(), tell, blocked: Vec::new(), now: Duration::ZERO }
    }

    fn child(&self, id: &str, arbiter: usize) -> ChildSpec {
        let (tally, told) = (self.tally.clone(), self.tell.clone());
        ChildSpec::actor(id, move || Worker { tally: tally.clone(), told: told.clone() })
            .placement(Placement::Arbiter(arbiter))
    }

    fn worker(&self, path: &str) -> Named<Worker> {
        self.system.named(path)
    }

    fn live(&self, path: &str) -> Ref<Worker> {
        self.system.lookup(path).expect("lives")
    }

    /// Waits until an incarnation other than `old` runs at `path`, and returns its thread.
    async fn again(&self, path: &str, old: &Pid) -> std::thread::ThreadId {
        let again = async {
            loop {
                if self.system.whereis(path).is_some_and(|pid| pid != *old)
                    && let Ok(thread) = self.worker(path).ask(Where).await
                {
                    return thread;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(LONG, again).await.expect("it is started again")
    }

    /// Blocks an actor in its handler until the returned sender is dropped.
    fn block(&mut self, path: &str, then_panic: bool) -> blocking::Sender<()> {
        let (entered, inside) = blocking::channel();
        let (free, until) = blocking::channel();
        let actor = self.live(path);
        self.blocked.push(actor.pid());
        actor.tell(Block { entered, until, then_panic }).expect("told");
        inside.recv().expect("it is in its handler");
        free
    }

    /// Advances the time, with a watchdog check at each interval.
    fn look(&mut self) -> Vec<Condemned> {
        let mut condemned = Vec::new();
        for _ in 0..=CHECKS {
            self.settle();
            condemned.extend(look(&self.system.inner, self.now));
            self.now += LIMIT / CHECKS;
        }
        condemned
    }

    /// Waits for every unblocked actor to finish its turn, because test time passes faster than an actor can work.
    fn settle(&self) {
        let began = Instant::now();
        for arbiter in self.system.inner.arbiters() {
            while let Some(running) = arbiter.heartbeat.snapshot().1 {
                if self.blocked.iter().any(|pid| pid.id() == running) {
                    break;
                }
                assert!(began.elapsed() < LONG, "only who is to block blocks");
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    }

    async fn replace(&mut self) {
        let condemned = self.look();
        assert_eq!(condemned.len(), 1, "one thread is stuck");
        for one in condemned {
            tokio::time::timeout(LONG, one.carry_out()).await.expect("ends");
        }
    }

    fn counts(&self) -> [u64; 3] {
        [&self.tally.started, &self.tally.stopping, &self.tally.dropped].map(|count| count.load(SeqCst))
    }
}

async fn until(what: impl Fn() -> bool) {
    let wait = async {
        while !what() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(LONG, wait).await.expect("it comes true");
}

fn top() -> SupervisorSpec {
    SupervisorSpec::new("s", Strategy::OneForOne).intensity(10, LONG)
}

#[tokio::test]
async fn a_single_threaded_system_recovers_when_an_actor_blocks_it() {
    let mut house = House::new(1);
    let spec = top().child(house.child("slow", 0)).child(house.child("beside", 0));
    let supervisor = house.system.start(spec).await.expect("started");
    let (slow, beside) = (house.live("s/slow").pid(), house.live("s/beside").pid());
    let mut events = house.system.subscribe();
    let free = house.block("s/slow", false);
    // Sent before the detection, and never handled.
    let waiting = tokio::spawn({
        let beside = house.live("s/beside");
        async move { beside.ask(Where).await }
    });
    until(|| house.system.tree().iter().any(|row| row.path == "s/beside" && row.queue_len == 1)).await;
    let current = |system: &System, path: &str| {
        system.tree().into_iter().find(|row| row.path == path).and_then(|row| row.current)
    };
    let seen = current(&house.system, "s/slow").expect("in a handler");
    assert!(seen.doing.ends_with("::Block"), "{seen:?}");
    assert_eq!(current(&house.system, "s/beside"), None);

    house.replace().await;
    let exit = slow.exit().expect("ended");
    let Exit::ArbiterStuck { path, doing } = &exit else { panic!("{exit:?}") };
    assert_eq!(&**path, "s/slow");
    assert!(doing.ends_with("::Block"), "{doing}");
    assert_eq!((beside.exit(), supervisor.exited().await), (Some(exit.clone()), exit.clone()));
    assert_eq!(waiting.await.expect("joined"), Err(AskError::Exited(exit.clone())), "an asker learns it");
    assert_eq!(supervisor.count_children().await, Err(crate::ChildError::SupervisorDown));
    // Everything runs again on another thread while the handler is still blocked.
    let there = house.worker("s/slow").ask(Where).await.expect("answered");
    assert_eq!(house.worker("s/beside").ask(Where).await, Ok(there));
    assert_eq!(house.counts(), [4, 0, 0]);
    let rows = house.system.tree();
    let row = |path: &str| rows.iter().find(|row| row.path == path).expect("in the tree");
    assert!(row("s/slow").stuck.as_ref().is_some_and(|stuck| stuck.doing.ends_with("::Block")));
    assert_eq!((row("s").restarts, row("s").last_exit.clone()), (1, Some(exit.clone())));
    assert_eq!(house.system.arbiters().len(), 1);
    assert!(house.system.arbiters()[0].alive);

    // When the handler finally returns, the old thread runs nothing more and drops its actors.
    drop(free);
    until(|| house.counts()[2] == 2).await;
    assert_eq!(house.counts(), [4, 0, 2]);
    until(|| house.system.tree().iter().all(|row| row.stuck.is_none())).await;
    house.system.shutdown().await;
    assert_eq!(house.counts(), [4, 2, 4]);

    // Each incarnation exited once, and the stuck one was reported before its exit.
    let mut exits = Vec::new();
    let mut stuck = Vec::new();
    while let Ok(event) = events.try_recv() {
        match event {
            TreeEvent::Exited { pid, .. } => exits.push(pid),
            TreeEvent::Stuck { pid, doing, .. } => {
                assert!(exits.is_empty() && doing.ends_with("::Block"));
                stuck.push(pid);
            }
            _ => {}
        }
    }
    assert_eq!(stuck, [slow]);
    let all = exits.len();
    exits.sort_by_key(Pid::id);
    exits.dedup();
    assert_eq!((all, exits.len()), (6, 6));
}

#[tokio::test]
async fn actors_of_a_stuck_thread_restart_on_another_and_monitors_fire_once() {
    let mut house = House::new(2);
    let spec = top().child(house.child("slow", 1)).child(house.child("beside", 1)).child(house.child("other", 0));
    let supervisor = house.system.start(spec).await.expect("started");
    let other = house.live("s/other");
    let pids = [house.live("s/slow").pid(), house.live("s/beside").pid()];
    let before = house.worker("s/beside").ask(Where).await.expect("answered");
    for pid in &pids {
        other.ask(Monitor(pid.clone())).await.expect("monitored");
    }
    let free = house.block("s/slow", true);
    house.replace().await;
    for pid in &pids {
        assert!(matches!(house.told.recv().await, Some(Exit::ArbiterStuck { .. })));
        assert_ne!(house.again(pid.path(), pid).await, before);
    }
    assert!(supervisor.pid().is_alive() && other.pid().is_alive(), "who was not on the thread lives on");
    // The handler's late panic causes no exit.
    drop(free);
    until(|| house.counts()[2] == 2).await;
    assert!(house.told.try_recv().is_err());
    assert!(pids.iter().all(|pid| matches!(pid.exit(), Some(Exit::ArbiterStuck { .. }))));
    assert_eq!(house.counts()[1], 0);
    house.system.shutdown().await;
}

#[tokio::test]
async fn children_of_a_lost_supervisor_on_other_threads_exit_before_it_restarts() {
    let mut house = House::new(2);
    let (near, far) = (house.child("near", 1), house.child("far", 0));
    let sub = move || SupervisorSpec::new("sub", Strategy::OneForOne).child(near.clone()).child(far.clone());
    let sub = ChildSpec::supervisor("sub", sub).placement(Placement::Arbiter(1));
    house.system.start(top().child(house.child("first", 0)).child(sub)).await.expect("started");
    let far = house.live("s/sub/far").pid();
    let near = house.live("s/sub/near").pid();
    let free = house.block("s/sub/near", false);
    house.replace().await;
    assert_eq!(far.exit(), Some(Exit::Killed), "it was ended before its supervisor was reported");
    house.again("s/sub/near", &near).await;
    house.again("s/sub/far", &far).await;
    let rows = house.system.tree();
    let restarts = |path: &str| rows.iter().find(|row| row.path == path).expect("in the tree").restarts;
    assert_eq!(restarts("s/sub"), 1, "one restart was enough: nothing was in its way");
    drop(free);
    house.system.shutdown().await;
    until(|| house.counts()[2] == house.counts()[0]).await;
}

#[tokio::test]
async fn a_kept_mailbox_passes_to_the_next_incarnation_and_closes_with_a_lost_supervisor() {
    let mut house = House::new(2);
    let kept = house.child("kept", 1).keep_mailbox();
    let sub = move || SupervisorSpec::new("sub", Strategy::OneForOne).child(kept.clone());
    let sub = ChildSpec::supervisor("sub", sub).placement(Placement::Arbiter(1));
    let spec = top().child(house.child("first", 0)).child(house.child("kept", 1).keep_mailbox()).child(sub);
    house.system.start(spec).await.expect("started");
    let asked = ["s/kept", "s/sub/kept"].map(|path| (path, house.live(path)));
    let free = house.block("s/kept", false);
    let waiting = asked.each_ref().map(|(_, kept)| {
        let kept = kept.clone();
        tokio::spawn(async move { kept.ask(Where).await })
    });
    let queued = |system: &System| system.tree().iter().map(|row| row.queue_len).sum::<usize>();
    until(|| queued(&house.system) == 2).await;
    house.replace().await;
    let [next, lost] = waiting;
    let there = house.worker("s/first").ask(Where).await.expect("answered");
    let answered = tokio::time::timeout(LONG, next).await.expect("answered").expect("joined");
    assert_ne!(answered.expect("by the next incarnation"), there);
    let lost = tokio::time::timeout(LONG, lost).await.expect("told").expect("joined");
    assert!(matches!(lost, Err(AskError::Exited(Exit::ArbiterStuck { .. }))), "{lost:?}");
    drop(free);
    house.system.shutdown().await;
    until(|| house.counts()[2] == house.counts()[0]).await;
}

#[tokio::test]
async fn an_ask_to_a_kept_mailbox_gets_the_exit_of_the_incarnation_that_took_it() {
    let mut house = House::new(2);
    let spec = top().child(house.child("first", 0)).child(house.child("kept", 1).keep_mailbox());
    house.system.start(spec).await.expect("started");
    let kept = house.live("s/kept");
    let (entered, inside) = blocking::channel();
    let (free, until_free) = blocking::channel();
    house.blocked.push(kept.pid());
    let asked = tokio::spawn({
        let kept = kept.clone();
        async move { kept.ask(Block { entered, until: until_free, then_panic: false }).await }
    });
    tokio::task::spawn_blocking(move || inside.recv()).await.expect("joined").expect("in its handler");
    house.replace().await;
    let lost = tokio::time::timeout(LONG, asked).await.expect("told").expect("joined");
    assert!(matches!(lost, Err(AskError::Exited(Exit::ArbiterStuck { .. }))), "{lost:?}");
    // The old incarnation's late cleanup does not close the new one's mailbox.
    house.again("s/kept", &kept.pid()).await;
    drop(free);
    until(|| house.counts()[2] == 1).await;
    house.worker("s/kept").ask(Where).await.expect("answered");
    house.system.shutdown().await;
}

#[tokio::test]
async fn two_stuck_threads_that_supervise_each_other_are_both_replaced() {
    let mut house = House::new(3);
    let (a, b) = (house.child("a", 1), house.child("b", 0));
    let inner = move || SupervisorSpec::new("inner", Strategy::OneForOne).child(a.clone());
    let inner = ChildSpec::supervisor("inner", inner).placement(Placement::Arbiter(0));
    let outer = move || SupervisorSpec::new("outer", Strategy::OneForOne).child(inner.clone()).child(b.clone());
    let outer = ChildSpec::supervisor("outer", outer).placement(Placement::Arbiter(1));
    let spec = SupervisorSpec::new("t", Strategy::OneForOne).intensity(10, LONG);
    house.system.start(spec.child(outer)).await.expect("started");
    let (a, b) = (house.live("t/outer/inner/a").pid(), house.live("t/outer/b").pid());
    let free = [house.block("t/outer/inner/a", false), house.block("t/outer/b", false)];
    let condemned = house.look();
    assert_eq!(condemned.len(), 2);
    let both = futures::future::join_all(condemned.into_iter().map(Condemned::carry_out));
    tokio::time::timeout(LONG, both).await.expect("neither waits for the other for ever");
    house.again(a.path(), &a).await;
    house.again(b.path(), &b).await;
    drop(free);
    house.system.shutdown().await;
    until(|| house.counts()[2] == house.counts()[0]).await;
}

#[tokio::test]
async fn a_blocking_factory_is_detected_and_the_pending_start_fails() {
    let mut house = House::new(2);
    let supervisor = house.system.start(top()).await.expect("started");
    let (entered, inside) = blocking::channel();
    let (free, until_free) = blocking::channel::<()>();
    let until_free = Arc::new(Mutex::new(until_free));
    let first = Arc::new(AtomicU64::new(0));
    let spec = SupervisorSpec::new("blocked", Strategy::OneForOne).intensity(10, LONG);
    let make = move || {
        if first.fetch_add(1, SeqCst) == 0 {
            let _ = entered.send(());
            let _ = until_free.lock().recv();
        }
        spec.clone()
    };
    let child = ChildSpec::supervisor("blocked", make).placement(Placement::Arbiter(1));
    let start = tokio::spawn({
        let supervisor = supervisor.clone();
        async move { supervisor.start_child(child).await }
    });
    tokio::task::spawn_blocking(move || inside.recv()).await.expect("joined").expect("it blocks");
    house.blocked.push(house.system.whereis("s/blocked").expect("in the tree"));
    house.replace().await;
    let failed = start.await.expect("joined");
    let Err(crate::ChildError::StartFailed(Exit::ArbiterStuck { path, doing })) = failed else { panic!("{failed:?}") };
    assert_eq!((&*path, &*doing), ("s/blocked", "its start"));
    drop(free);
    house.system.shutdown().await;
}

#[tokio::test]
async fn a_root_supervisor_lost_too_often_is_not_restarted() {
    let mut house = House::new(1);
    let spec = top().intensity(1, LONG).child(house.child("slow", 0));
    house.system.start(spec).await.expect("started");
    let mut blocked = vec![house.block("s/slow", false)];
    house.replace().await;
    blocked.push(house.block("s/slow", false));
    house.replace().await;
    assert_eq!(house.system.whereis("s"), None);
    assert_eq!(house.system.tree(), [], "it left nothing behind");
    drop(blocked);
    until(|| house.counts()[2] == 2).await;
    // The system itself is still usable.
    house.system.start(top().child(house.child("slow", 0))).await.expect("started");
    house.worker("s/slow").ask(Where).await.expect("answered");
    house.system.shutdown().await;
}

#[tokio::test]
async fn a_handler_that_returns_just_as_it_is_detected_is_left_alone() {
    let mut house = House::new(1);
    house.system.start(top().child(house.child("slow", 0))).await.expect("started");
    let slow = house.live("s/slow");
    let free = house.block("s/slow", false);
    let arbiter = house.system.inner.arbiters().remove(0);
    let (turn, Some(_)) = arbiter.heartbeat.snapshot() else { panic!("in a turn") };
    drop(free);
    house.blocked.clear();
    slow.ask(Where).await.expect("it moves on");
    until(|| arbiter.heartbeat.snapshot().0 != turn).await;
    let watchdog = house.system.inner.watchdog.as_ref().expect("watched");
    let late = Overdue { arbiter: 0, turn, busy: LIMIT };
    assert!(condemn(&house.system.inner, watchdog, late, &arbiter).is_none());
    assert!(slow.pid().is_alive() && house.look().is_empty());
    house.system.shutdown().await;
    assert_eq!(house.counts(), [1, 1, 1]);
}

#[tokio::test]
async fn abandoned_threads_do_not_exceed_the_limit() {
    let mut house = House::new(1);
    house.system.start(top().unlimited().child(house.child("slow", 0))).await.expect("started");
    let mut blocked = Vec::new();
    for _ in 0..STUCK_THREADS {
        blocked.push(house.block("s/slow", false));
        house.replace().await;
    }
    let last = house.block("s/slow", false);
    assert!(house.look().is_empty(), "it stays where it is");
    let slow = house.live("s/slow").pid();
    drop(last);
    house.worker("s/slow").ask(Where).await.expect("answered");
    assert!(slow.is_alive());
    drop(blocked);
    house.system.shutdown().await;
    until(|| house.counts()[2] == house.counts()[0]).await;
}

/// Uses the real watchdog thread. On a loaded machine an innocent actor may also exceed the limit and be restarted, so
/// the test does not depend on which is detected first.
#[tokio::test]
async fn the_watchdog_detects_a_stuck_actor_automatically() {
    let system = System::builder("t").watchdog(Duration::from_secs(1)).build().expect("system");
    let house = House::of(system);
    while house.system.start(top().unlimited().child(house.child("slow", 0))).await.is_err() {}
    let (slow, _free) = loop {
        let (entered, inside) = blocking::channel();
        let (free, until) = blocking::channel::<()>();
        if let Some(slow) = house.system.lookup::<Worker>("s/slow")
            && slow.tell(Block { entered, until, then_panic: false }).is_ok()
            && inside.recv().is_ok()
        {
            break (slow.pid(), free);
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    };
    let exit = tokio::time::timeout(LONG, slow.exited()).await.expect("found");
    assert!(matches!(exit, Exit::ArbiterStuck { .. }), "{exit:?}");
    house.again("s/slow", &slow).await;
    house.system.shutdown().await;
}

/// Records the turn count, and sends itself the next message of the same turn.
struct Count(Vec<u64>, mpsc::UnboundedSender<Vec<u64>>);
impl Message for Count {
    type Reply = ();
}
impl Handler<Count> for Worker {
    fn handle(&mut self, Count(mut turns, done): Count, ctx: &mut Ctx<Self>) -> Reply<()> {
        turns.push(ctx.system().arbiters()[0].turns);
        if turns.len() < 3 {
            ctx.self_ref().tell(Count(turns, done)).expect("queued");
        } else {
            done.send(turns).expect("the test is waiting");
        }
        ().into()
    }
}

#[tokio::test]
async fn each_message_of_one_turn_counts_as_progress() {
    let system = System::builder("t").watchdog(LIMIT).watched_by_hand().build().expect("a system");
    let make = || Worker { tally: Arc::default(), told: mpsc::unbounded_channel().0 };
    system.start(top().child(ChildSpec::actor("worker", make))).await.expect("started");

    let (done, mut turns) = mpsc::unbounded_channel();
    system.named::<Worker>("s/worker").tell(Count(Vec::new(), done)).expect("queued");
    let turns = turns.recv().await.expect("the counts");
    assert!(turns.is_sorted_by(|before, after| before < after) && turns.iter().all(|turn| turn % 2 == 1), "{turns:?}");
    system.shutdown().await;
}
