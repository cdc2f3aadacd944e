//! Tests of the test kit: exact time, races found and replayed by seed, and probes with their failure messages.

use phalanx_actors::testkit::*;
use phalanx_actors::*;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use tokio::time::Instant;

/// A child that is not restarted, under a supervisor of its own.
async fn start<A: Actor>(sim: &Sim, id: &str, make: impl Fn() -> A + Send + Sync + 'static) -> Ref<A> {
    let child = ChildSpec::actor("it", make).restart(Restart::Temporary);
    sim.system().start(SupervisorSpec::new(id, Strategy::OneForOne).child(child)).await.expect("started");
    sim.system().lookup(&format!("{id}/it")).expect("runs")
}

// ---- a real race: a cache filled by readers and cleared by a writer, without versions --------------------

/// The source of truth: a value, and how often it was set.
struct Store(u64);
struct Cache {
    holds: Option<u64>,
    /// The fixed cache rejects values that were read before it was cleared.
    cleared: u64,
    mended: bool,
}
struct Reader(Ref<Store>, Ref<Cache>);
struct Writer(Ref<Store>, Ref<Cache>);

#[derive(Debug)]
struct Load;
struct Set(u64);
struct Look;
struct Fill(u64);
struct Clear(u64);
struct Get;
struct Update(u64);

messages!(Load => u64, Set, Look => Option<u64>, Fill, Clear, Get => u64, Update);

impl Actor for Store {}
impl Actor for Cache {}
impl Actor for Reader {}
impl Actor for Writer {}

impl Handler<Load> for Store {
    fn handle(&mut self, _: Load, _: &mut Ctx<Self>) -> Reply<u64> {
        self.0.into()
    }
}
impl Handler<Set> for Store {
    fn handle(&mut self, set: Set, _: &mut Ctx<Self>) -> Reply<()> {
        self.0 = set.0;
        ().into()
    }
}
impl Handler<Look> for Cache {
    fn handle(&mut self, _: Look, _: &mut Ctx<Self>) -> Reply<Option<u64>> {
        self.holds.into()
    }
}
impl Handler<Fill> for Cache {
    fn handle(&mut self, fill: Fill, _: &mut Ctx<Self>) -> Reply<()> {
        if !self.mended || fill.0 >= self.cleared {
            self.holds = Some(fill.0);
        }
        ().into()
    }
}
impl Handler<Clear> for Cache {
    fn handle(&mut self, clear: Clear, _: &mut Ctx<Self>) -> Reply<()> {
        (self.holds, self.cleared) = (None, clear.0);
        ().into()
    }
}
impl Handler<Get> for Reader {
    fn handle(&mut self, _: Get, ctx: &mut Ctx<Self>) -> Reply<u64> {
        let (reply, replier) = ctx.defer();
        let (store, cache) = (self.0.clone(), self.1.clone());
        ctx.spawn(async move {
            let value = match cache.ask(Look).await {
                Ok(Some(value)) => value,
                _ => {
                    let value = store.ask(Load).await.expect("a store");
                    cache.tell(Fill(value)).expect("a cache");
                    value
                }
            };
            replier.reply(value);
        });
        reply
    }
}
impl Handler<Update> for Writer {
    fn handle(&mut self, update: Update, _: &mut Ctx<Self>) -> Reply<()> {
        self.0.tell(Set(update.0)).expect("a store");
        self.1.tell(Clear(update.0)).expect("a cache");
        ().into()
    }
}

/// Runs a read concurrently with a write. Afterward the cache must not hold the old value.
async fn read_while_written(sim: Sim, mended: bool) {
    let store = start(&sim, "store", || Store(1)).await;
    let cache = start(&sim, "cache", move || Cache { holds: None, cleared: 0, mended }).await;
    let (s, c) = (store.clone(), cache.clone());
    let reader = start(&sim, "reader", move || Reader(s.clone(), c.clone())).await;
    let (s, c) = (store.clone(), cache.clone());
    let writer = start(&sim, "writer", move || Writer(s.clone(), c.clone())).await;

    reader.tell(Get).expect("room");
    writer.tell(Update(2)).expect("room");
    sim.settle().await;
    let held = cache.ask(Look).await.expect("a cache");
    sim.note(format_args!("the cache holds {held:?}"));
    assert_ne!(held, Some(1), "the cache holds a value that was replaced");
}

#[test]
fn a_race_is_found_within_a_hundred_seeds_and_its_seed_reproduces_it() {
    let racy = |sim| read_while_written(sim, false);
    let failure = first_failure(0..100, racy).expect("the race is found");
    assert!(failure.message.contains("a value that was replaced"), "{failure}");
    assert!(failure.journal.last().is_some_and(|line| line.contains("the cache holds Some(1)")), "{failure}");
    let again = first_failure(failure.seed..failure.seed + 1, racy).expect("found again");
    assert_eq!(failure, again);
    assert!(failure.to_string().ends_with(&format!("{SEED_VARIABLE}={}", failure.seed)), "{failure}");
}

#[test]
fn the_fixed_code_passes_with_every_seed() {
    explore(0..300, |sim| read_while_written(sim, true));
}

#[test]
fn without_a_seed_the_same_race_stays_hidden() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().expect("rt");
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let system = System::builder("t").local().build().expect("system");
        let spec = |id: &'static str, child: ChildSpec| SupervisorSpec::new(id, Strategy::OneForOne).child(child);
        system.start(spec("store", ChildSpec::actor("it", || Store(1)))).await.expect("started");
        let cache = ChildSpec::actor("it", || Cache { holds: None, cleared: 0, mended: false });
        system.start(spec("cache", cache)).await.expect("started");
        let store = system.lookup::<Store>("store/it").expect("store");
        let cache = system.lookup::<Cache>("cache/it").expect("cache");
        let (s, c) = (store.clone(), cache.clone());
        system
            .start(spec("reader", ChildSpec::actor("it", move || Reader(s.clone(), c.clone()))))
            .await
            .expect("started");
        let (s, c) = (store, cache.clone());
        system
            .start(spec("writer", ChildSpec::actor("it", move || Writer(s.clone(), c.clone()))))
            .await
            .expect("started");
        system.lookup::<Reader>("reader/it").expect("reader").tell(Get).expect("room");
        system.lookup::<Writer>("writer/it").expect("writer").tell(Update(2)).expect("room");
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_ne!(cache.ask(Look).await.expect("a cache"), Some(1));
        system.shutdown().await;
    });
}

// ---- order ----------------------------------------------------------------------------------------------------------------------

#[derive(Debug, PartialEq, Clone, Copy)]
struct Number(u32, u32);
messages!(Number);

/// Sends numbers to a probe, one per turn.
struct Counter(u32, Recipient<Number>);
struct Next(u32);
messages!(Next);
impl Actor for Counter {}
impl Handler<Next> for Counter {
    fn handle(&mut self, next: Next, ctx: &mut Ctx<Self>) -> Reply<()> {
        self.1.tell(Number(self.0, next.0)).expect("room");
        if next.0 < 20 {
            ctx.self_ref().tell(Next(next.0 + 1)).expect("room");
        }
        ().into()
    }
}

/// Returns the order in which the numbers of three senders arrive.
fn arrivals(seed: u64) -> (Vec<Number>, u64) {
    simulate(seed, |sim| async move {
        let mut probe = Probe::<Number>::start(sim.system(), "probe").await;
        let mut senders = Vec::new();
        for n in 0..3 {
            let to = probe.recipient();
            senders.push(start(&sim, &format!("counter{n}"), move || Counter(n, to.clone())).await);
        }
        senders.iter().for_each(|sender| sender.tell(Next(1)).expect("room"));
        let mut seen = Vec::new();
        for _ in 0..60 {
            seen.push(probe.expect_message().await);
        }
        sim.settle().await;
        probe.expect_nothing();
        (seen, sim.fingerprint())
    })
}

#[test]
fn the_seed_orders_different_senders_and_per_sender_order_is_preserved() {
    let mut orders = std::collections::HashSet::new();
    for seed in 0..20 {
        let (seen, fingerprint) = arrivals(seed);
        assert_eq!((seen.clone(), fingerprint), arrivals(seed), "seed {seed} gives two orders");
        for sender in 0..3 {
            let own: Vec<u32> = seen.iter().filter(|number| number.0 == sender).map(|number| number.1).collect();
            assert_eq!(own, (1..=20).collect::<Vec<_>>(), "seed {seed} reorders the messages of one sender");
        }
        orders.insert(format!("{seen:?}"));
    }
    assert!(orders.len() >= 15, "only {} orders of 20 seeds", orders.len());
}

#[test]
fn restarts_of_two_trees_are_shuffled_and_each_seed_repeats_its_journal() {
    let journal = |seed| {
        simulate(seed, |sim| async move {
            let crash = || ChildSpec::actor("it", || Crash);
            for id in ["a", "b"] {
                let spec = SupervisorSpec::new(id, Strategy::OneForAll).unlimited().child(crash());
                sim.system().start(spec).await.expect("started");
            }
            for id in ["a/it", "b/it"] {
                sim.system().named::<Crash>(id).tell(Boom).expect("room");
            }
            sim.settle().await;
            sim.journal().lines()
        })
    };
    let first_restart = |lines: &[String]| {
        let line = lines.iter().find(|line| line.contains("restarts in")).expect("a restart");
        line.contains("a/it")
    };
    let (mut a, mut b) = (0, 0);
    for seed in 0..30 {
        let lines = journal(seed);
        assert_eq!(lines, journal(seed));
        if first_restart(&lines) { a += 1 } else { b += 1 }
    }
    assert!(a > 0 && b > 0, "a first {a} times, b first {b} times");
}

struct Crash;
struct Boom;
messages!(Boom);
impl Actor for Crash {}
impl Handler<Boom> for Crash {
    fn handle(&mut self, _: Boom, _: &mut Ctx<Self>) -> Reply<()> {
        panic!("boom")
    }
}

// ---- time -----------------------------------------------------------------------------------------------------------------------

/// Reports the seconds since its start at each tick, yielding many times first.
struct Clock(Recipient<At>);
#[derive(Debug, PartialEq)]
struct At(u64);
messages!(At);
impl Actor for Clock {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        let began = Instant::now();
        ctx.interval(Duration::from_secs(10), move |clock, ctx| {
            let to = clock.0.clone();
            ctx.spawn(async move {
                // Yielding to the runtime must not advance the clock.
                for _ in 0..100 {
                    tokio::task::yield_now().await;
                }
                to.tell(At(began.elapsed().as_secs())).expect("room");
            });
        });
        Ok(())
    }
}

#[test]
fn advance_runs_due_timers_in_order_and_stops_at_the_exact_time() {
    explore(0..20, |sim| async move {
        let mut probe = Probe::<At>::start(sim.system(), "probe").await;
        let to = probe.recipient();
        start(&sim, "clock", move || Clock(to.clone())).await;
        sim.settle().await;
        assert_eq!(sim.elapsed(), Duration::ZERO);
        sim.advance(Duration::from_millis(9_999)).await;
        probe.expect_nothing();
        sim.advance(Duration::from_millis(1)).await;
        assert_eq!(sim.elapsed(), Duration::from_secs(10));
        assert_eq!(probe.expect_message().await, At(10));
        sim.advance(Duration::from_secs(35)).await;
        for at in [20, 30, 40] {
            assert_eq!(probe.expect_message().await, At(at));
        }
        probe.expect_nothing();
        assert_eq!(sim.elapsed(), Duration::from_secs(45));
        probe.expect_no_message(Duration::from_secs(4)).await;
        assert_eq!(probe.expect_message().await, At(50));
    });
}

#[test]
fn a_deadlocked_test_fails_instead_of_hanging() {
    let failure = first_failure(0..1, |_| std::future::pending()).expect("fails");
    assert!(failure.message.contains("it is probably deadlocked"), "{failure}");
    let short = || Simulation::new(0).limit(Duration::from_secs(5)).run(|_| tokio::time::sleep(Duration::from_secs(6)));
    assert!(catch_unwind(AssertUnwindSafe(short)).is_err());
    Simulation::new(0).limit(Duration::from_secs(7)).run(|_| tokio::time::sleep(Duration::from_secs(6)));
}

#[test]
fn a_simulation_leaves_nothing_of_its_systems_alive() {
    struct Held(#[allow(dead_code)] std::sync::Arc<()>);
    impl Actor for Held {}
    let held = std::sync::Arc::new(());
    for seed in 0..20 {
        let own = held.clone();
        let pid = simulate(seed, |sim| async move {
            let other = sim.node("other");
            let child = ChildSpec::actor("it", move || Held(own.clone()));
            other.start(SupervisorSpec::new("s", Strategy::OneForOne).child(child)).await.expect("started");
            other.whereis("s/it").expect("runs")
        });
        assert_eq!(pid.exit(), Some(Exit::Killed));
        assert_eq!(std::sync::Arc::strong_count(&held), 1);
    }
}

// ---- probes ---------------------------------------------------------------------------------------------------------------------

#[test]
fn a_probe_sees_messages_downs_and_exit_signals_in_order_and_answers() {
    explore(0..20, |sim| async move {
        let mut probe = Probe::<Number>::start(sim.system(), "probe").await;
        let crash = start(&sim, "crash", || Crash).await;
        let other = start(&sim, "other", || Crash).await;
        probe.monitor(&crash.pid()).await;
        probe.link(&other.pid()).await;
        probe.actor().tell(Number(1, 2)).expect("room");
        assert_eq!(probe.expect_message().await, Number(1, 2));
        crash.tell(Boom).expect("room");
        assert!(matches!(probe.expect_down(&crash.pid()).await, Exit::Panic { .. }));
        other.stop(Exit::Error("gone".into()));
        assert_eq!(probe.expect_exit_signal(&other.pid()).await, Exit::Error("gone".into()));
        assert_eq!(expect_exit(&other.pid()).await, Exit::Error("gone".into()));
        probe.expect_no_message(Duration::from_secs(60)).await;

        let mut oracle = Probe::<Load>::answering(sim.system(), "oracle", |_| 42).await;
        assert_eq!(oracle.recipient().ask(Load).await, Ok(42));
        assert!(matches!(oracle.expect_any().await, Seen::Message(Load)));
    });
}

#[test]
fn a_failed_expectation_reports_its_line_and_the_actual_value() {
    let waits = |sim: Sim| async move {
        Probe::<Number>::start(sim.system(), "probe").await.expect_message().await;
    };
    let failure = first_failure(0..1, waits).expect("fails");
    assert!(failure.message.contains("nothing reached the probe at `probe/probe`"), "{failure}");
    assert!(failure.message.contains("tests/testkit.rs:"), "{failure}");
    let gets = |sim: Sim| async move {
        let mut probe = Probe::<Number>::start(sim.system(), "probe").await;
        let crash = start(&sim, "crash", || Crash).await;
        probe.actor().tell(Number(7, 7)).expect("room");
        probe.expect_down(&crash.pid()).await;
    };
    let failure = first_failure(0..1, gets).expect("fails");
    assert!(failure.message.contains("got Message(Number(7, 7))"), "{failure}");
    let surprised = |sim: Sim| async move {
        let mut probe = Probe::<Number>::start(sim.system(), "probe").await;
        probe.actor().tell(Number(7, 7)).expect("room");
        sim.settle().await;
        probe.expect_nothing();
    };
    assert!(first_failure(0..1, surprised).is_some());
}

#[test]
fn a_non_reproducible_failure_is_reported_as_nondeterministic() {
    let message = |panic: Box<dyn std::any::Any + Send>| *panic.downcast::<String>().expect("a text");
    let runs = std::cell::Cell::new(0);
    let fickle = || {
        explore(0..3, |_| {
            runs.set(runs.get() + 1);
            let first = runs.get() == 1;
            async move { assert!(!first, "fickle") }
        });
    };
    // With a single seed from the environment, `explore` does not compare runs.
    if std::env::var(SEED_VARIABLE).is_err() {
        let text = message(catch_unwind(AssertUnwindSafe(fickle)).expect_err("fails"));
        assert!(text.contains("fickle") && text.contains("had a different result"), "{text}");
        let text = message(catch_unwind(|| explore(0..3, |_| async { panic!("always") })).expect_err("fails"));
        assert!(text.contains("always") && !text.contains("had a different result"), "{text}");
    }
}
