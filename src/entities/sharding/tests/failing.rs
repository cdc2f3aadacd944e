//! Singletons, replicas and trees that keep failing, and what a host reports about them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use phalanx_actors::{
    Actor, AutoShutdown, Backoff, ChildSpec, Ctx, Exit, Handler, Reply, Restart, State, Strategy, SupervisorSpec,
};
use serde::{Deserialize, Serialize};

use super::world::{Node, World, until};
use crate::trees::Trees;
use crate::*;

/// Fails to start while the flag is set.
#[derive(Clone, Default)]
struct Fragile(Arc<AtomicBool>);

#[derive(Serialize, Deserialize)]
struct Crash;

remote_actor!(Fragile { Crash => () });

impl Actor for Fragile {
    fn started(&mut self, _: &mut Ctx<Self>) -> Result<(), Exit> {
        if self.0.load(Ordering::SeqCst) { Err(Exit::Error("no database".into())) } else { Ok(()) }
    }
}

impl Handler<Crash> for Fragile {
    fn handle(&mut self, _: Crash, _: &mut Ctx<Self>) -> Reply<()> {
        panic!("planned");
    }
}

impl Fragile {
    fn set_broken(&self, is_broken: bool) {
        self.0.store(is_broken, Ordering::SeqCst);
    }

    fn child(&self) -> ChildSpec {
        let fragile = self.clone();
        ChildSpec::actor("worker", move || fragile.clone())
    }
}

fn tree(id: &str, child: ChildSpec) -> SupervisorSpec {
    SupervisorSpec::new(id, Strategy::OneForOne).child(child)
}

fn failing(node: &Node) -> Vec<String> {
    let mut actors: Vec<String> = node.host.failing().into_iter().map(|failing| failing.actor).collect();
    actors.sort();
    actors
}

#[tokio::test(flavor = "multi_thread")]
async fn work_that_keeps_failing_is_reported_until_it_stays_up() {
    let mut world = World::new().await;
    let fragile = Fragile::default();
    let unborn = Fragile(Arc::new(true.into()));

    let register = |registrations: &mut Registrations| {
        let (for_singleton, for_replica) = (unborn.clone(), fragile.clone());
        registrations.singleton("one", move |_| for_singleton.clone());
        registrations.replicated("many", move |_| for_replica.clone());
    };
    let patient = tree("patient", fragile.child().backoff(Backoff::default())).unlimited();
    let trees = vec![tree("unborn", unborn.child()), patient, tree("sound", Fragile::default().child())];
    let node = world.node_with("a", register, |config| config.trees = trees).await;

    let system = node.actors.system().expect("it has trees");
    until(|| system.whereis("patient/worker").is_some()).await;
    let replica = node.actors.replicated::<Fragile>("many");
    replica.resolve().await.expect("it runs");
    fragile.set_broken(true);
    replica.ask(Crash).await.expect_err("it panics");
    system.named::<Fragile>("patient/worker").ask(Crash).await.expect_err("it panics");

    let all = ["the replicated actor many", "the singleton one", "the tree patient", "the tree unborn"];
    until(|| failing(&node) == all && node.host.failing().iter().all(|one| one.description.contains("no database")))
        .await;
    assert_eq!((node.host.problem(), node.host.report().failing_actors.len()), (None, all.len()));
    let rows = node.host.trees();
    assert!(rows.iter().any(|row| row.path == "unborn" && row.restarts >= 2 && row.last_exit.is_some()), "{rows:?}");

    fragile.set_broken(false);
    unborn.set_broken(false);
    until(|| failing(&node).is_empty()).await;
    assert!(system.whereis("unborn/worker").is_some());

    node.leave().await;
    assert_eq!(system.whereis("sound"), None);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_crashes_of_one_key_are_not_reported_as_failing_work() {
    let mut world = World::new().await;
    let node = world.node("a", |all| all.sharded("keyed", ShardOptions::default(), |_| Fragile::default())).await;

    for _ in 0..5 {
        node.actors.sharded::<Fragile>("keyed", "ada").ask(Crash).await.expect_err("it panics");
    }
    assert!(node.host.failing().is_empty() && node.actors.system().is_none());
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tree_is_restarted_if_it_gives_up_but_not_if_it_is_done() {
    let mut world = World::new().await;
    let job = Fragile::default().child().restart(Restart::Transient).significant(true);
    let pool = tree("pool", Fragile::default().child()).intensity(0, Duration::from_secs(1));
    let trees = vec![pool, tree("batch", job).auto_shutdown(AutoShutdown::AnySignificant)];
    let node = world.node_with("a", |_| (), |config| config.trees = trees).await;
    let system = node.actors.system().expect("it has trees");
    let row =
        |path: &str| node.host.trees().into_iter().find(|row| row.path == path).map(|row| (row.state, row.restarts));

    until(|| row("batch") == Some((State::Running, 0))).await;
    system.named::<Fragile>("pool/worker").ask(Crash).await.expect_err("it panics");
    system.named::<Fragile>("batch/worker").stop(Exit::Normal);

    until(|| row("pool") == Some((State::Running, 1)) && row("batch") == Some((State::Stopped, 0))).await;
    assert!(failing(&node).is_empty());
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tree_that_blocks_its_thread_is_reported_and_is_no_problem_of_the_host() {
    let mut world = World::new().await;
    let (release, released) = std::sync::mpsc::channel::<()>();
    let blocker = ChildSpec::once("worker", move || {
        let _ = released.recv();
        Fragile::default()
    });
    let configure = |config: &mut HostConfig| {
        config.trees = vec![tree("slow", blocker)];
        config.block_limit = Duration::from_secs(1);
    };
    let node = world.node_with("a", |_| (), configure).await;

    until(|| node.host.failing().iter().any(|one| one.description.contains("slow/worker has blocked a thread"))).await;
    assert_eq!(node.host.problem(), None);

    drop(release);
    until(|| failing(&node).is_empty()).await;
    world.end().await;
}

#[test]
fn trees_need_distinct_and_plain_ids() {
    for (ids, expected) in [(["a", "a"], "two trees"), (["a", "b/c"], "not a valid id")] {
        let specs = ids.map(|id| SupervisorSpec::new(id, Strategy::OneForOne)).into();
        let Err(error) = Trees::new("a", specs, 1, BLOCK_LIMIT_DEFAULT) else { panic!("{ids:?} were accepted") };
        assert!(error.to_string().contains(expected), "{error}");
    }
}
