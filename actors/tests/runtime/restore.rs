//! An actor that loads its state with `Ctx::restore`.

use phalanx_actors::testkit::{Sim, expect_exit, explore};
use phalanx_actors::*;
use std::time::Duration;
use tokio::time::sleep;

use crate::support::{Log, probe};

const LOAD: Duration = Duration::from_secs(10);

/// Logs each of its callbacks.
struct Loader {
    log: Log,
    /// What it does in `started`, given another actor.
    start: Start,
    other: Pid,
}

type Start = fn(&mut Ctx<Loader>, &Pid);

struct Note(&'static str);

impl Message for Note {
    type Reply = ();
}

impl Actor for Loader {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        (self.start)(ctx, &self.other);
        Ok(())
    }

    fn restored(&mut self, _: &mut Ctx<Self>) {
        self.log.push("restored");
    }

    fn down(&mut self, _: Down, _: &mut Ctx<Self>) {
        self.log.push("down");
    }

    fn exit_signal(&mut self, _: Pid, _: Exit, _: &mut Ctx<Self>) {
        self.log.push("exit");
    }
}

impl Handler<Note> for Loader {
    fn handle(&mut self, Note(text): Note, _: &mut Ctx<Self>) -> Reply<()> {
        self.log.push(text);
        ().into()
    }
}

fn load(ctx: &mut Ctx<Loader>) {
    ctx.restore(sleep(LOAD), |loader, (), _| loader.log.push("loaded"));
}

/// Returns a loader that has started, its log, and the other actor.
async fn start(sim: &Sim, start: Start) -> (Ref<Loader>, Log, Pid) {
    let top = sim.system().start(SupervisorSpec::new("s", Strategy::Dynamic)).await.expect("started");
    let other = top.start_child(probe("other", &Log::default()).restart(Restart::Temporary)).await.expect("started");

    let log = Log::default();
    let loader = Loader { log: log.clone(), start, other: other.clone() };
    top.start_child(ChildSpec::once("loader", move || loader)).await.expect("started");
    (sim.system().lookup("s/loader").expect("it runs"), log, other)
}

fn set_up_work(ctx: &mut Ctx<Loader>, other: &Pid) {
    ctx.send_after(Duration::ZERO, Note("timer"));
    ctx.interval(LOAD * 3 / 4, |loader, _| loader.log.push("tick"));
    ctx.pipe(async {}, |loader, (), _| loader.log.push("pipe"));
    ctx.wait(async {}, |loader, (), _| loader.log.push("wait"));
    ctx.attach(futures::stream::empty::<()>(), |loader, _, _| loader.log.push("stream"));

    ctx.trap_exit(true);
    ctx.link(other);
    ctx.monitor(other);
}

#[test]
fn nothing_runs_until_the_state_has_loaded() {
    let before: Start = |ctx, other| {
        set_up_work(ctx, other);
        load(ctx);
    };
    let after: Start = |ctx, other| {
        load(ctx);
        set_up_work(ctx, other);
    };

    for order in [before, after] {
        explore(0..20, |sim| async move {
            let (loader, log, other) = start(&sim, order).await;
            loader.tell(Note("message")).expect("queued");
            other.kill();

            sim.advance(LOAD - Duration::from_secs(1)).await;
            assert_eq!(log.take(), "");

            sim.advance(Duration::from_secs(2)).await;
            let log = log.take();
            let mut rest: Vec<_> = log.strip_prefix("loaded restored ").expect(&log).split(' ').collect();
            rest.sort_unstable();
            assert_eq!(rest, ["down", "exit", "message", "pipe", "stream", "tick", "timer", "wait"]);
        });
    }
}

#[test]
fn a_future_is_not_even_polled_during_the_load() {
    explore(0..5, |sim| async move {
        let (loader, _, _) = start(&sim, |ctx, _| {
            ctx.spawn(async { panic!("polled") });
            load(ctx);
        })
        .await;

        assert!(matches!(expect_exit(&loader.pid()).await, Exit::Panic { .. }));
        assert_eq!(sim.elapsed(), LOAD);
    });
}

#[test]
fn restored_follows_the_last_of_several_loads() {
    explore(0..5, |sim| async move {
        let (loader, log, _) = start(&sim, |ctx, _| {
            load(ctx);
            ctx.send_after(Duration::ZERO, Note("timer"));
            ctx.restore(sleep(2 * LOAD), |loader, (), _| loader.log.push("second"));
        })
        .await;

        loader.ask(Note("message")).await.expect("answered");
        assert_eq!(log.take(), "loaded second restored timer message");
    });
}

#[test]
fn timers_run_during_later_waits_and_loads() {
    explore(0..5, |sim| async move {
        let (loader, log, _) = start(&sim, |ctx, _| {
            ctx.restore(async {}, |_, (), ctx| {
                ctx.wait(sleep(LOAD), |_, (), ctx| ctx.restore(sleep(LOAD), |_, (), _| ()));
                ctx.interval(LOAD * 3 / 4, |loader, _| loader.log.push("tick"));
            });
        })
        .await;

        loader.ask(Note("message")).await.expect("answered");
        assert_eq!(log.take(), "restored tick tick restored message");
    });
}

#[test]
fn nothing_runs_after_a_failed_load() {
    explore(0..5, |sim| async move {
        let (loader, log, other) = start(&sim, |ctx, other| {
            set_up_work(ctx, other);
            ctx.restore(sleep(LOAD), |_, (), ctx| ctx.stop(Exit::Error("no state".into())));
        })
        .await;
        other.kill();

        assert_eq!(expect_exit(&loader.pid()).await, Exit::Error("no state".into()));
        assert_eq!(log.take(), "");
    });
}

#[test]
fn a_loading_actor_can_be_ended() {
    type End = fn(Pid, Pid);
    static ENDS: [(End, Exit); 3] = [
        (|loader, _| loader.stop(Exit::Normal), Exit::Normal),
        (|loader, _| loader.kill(), Exit::Killed),
        (|_, linked| linked.kill(), Exit::Killed),
    ];

    for (end, reason) in &ENDS {
        explore(0..20, |sim| async move {
            let (loader, log, other) = start(&sim, |ctx, other| {
                load(ctx);
                ctx.monitor(other);
                ctx.link(other);
            })
            .await;
            sim.settle().await;
            end(loader.pid(), other);

            assert_eq!(expect_exit(&loader.pid()).await, *reason);
            assert!(sim.elapsed() < LOAD);
            assert_eq!(log.take(), "");
        });
    }
}
