//! Tests of the framework, with a controller that only counts its passes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::stream;
use parking_lot::Mutex;
use phalanx_actors::System;
use phalanx_actors::testkit::simulate;
use tokio::sync::{mpsc, watch};

use super::*;

/// Which objects exist, how often each was reconciled, and whose next pass fails.
#[derive(Default)]
struct World {
    objects: Mutex<BTreeMap<String, u32>>,
    failing: Mutex<BTreeMap<&'static str, ReconcileError>>,
    passes: watch::Sender<BTreeMap<String, u32>>,
    events: Mutex<Option<mpsc::UnboundedReceiver<Vec<Key>>>>,
}

struct Counting(Arc<World>);

/// A controller that records for each pass whether it was ready.
struct Patient {
    knows_all: watch::Sender<bool>,
    looks: mpsc::UnboundedSender<(Key, bool)>,
}

const PRESENT: [&str; 3] = ["calm", "short", "default/calm"];

impl Reconciler for Patient {
    const NAME: &'static str = "patient";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (this, all) = (Arc::clone(self), PRESENT.map(Key::from).to_vec());
        let last = async move {
            this.knows_all.send_replace(true);
            Vec::new()
        };
        vec![stream::iter([all]).chain(stream::once(last)).chain(stream::pending()).boxed_local()]
    }

    fn exists(&self, _: &str) -> bool {
        true
    }

    fn ready(&self) -> Option<Ready> {
        let mut knows_all = self.knows_all.subscribe();
        Some(Box::pin(async move { drop(knows_all.wait_for(|all| *all).await) }))
    }

    fn urgency(&self, key: &str) -> Urgency {
        if key == "short" { Urgency::Now } else { Urgency::Later }
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let _ = self.looks.send((key, *self.knows_all.borrow()));
        Ok(Next::Settled)
    }
}

impl Reconciler for Counting {
    const NAME: &'static str = "counts";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let all: Vec<Key> = self.0.objects.lock().keys().map(|key| Key::from(key.as_str())).collect();
        let events = self.0.events.lock().take().unwrap();
        let events = futures::stream::unfold(events, |mut events| async move { Some((events.recv().await?, events)) });
        vec![futures::stream::iter([all]).chain(events).boxed_local()]
    }

    fn exists(&self, key: &str) -> bool {
        self.0.objects.lock().contains_key(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        if !self.exists(&key) {
            return Ok(Next::Gone);
        }
        self.0.passes.send_modify(|passes| *passes.entry(key.to_string()).or_default() += 1);
        match self.0.failing.lock().remove(&*key) {
            Some(error) => Err(error),
            None => Ok(Next::Settled),
        }
    }
}

/// A controller whose every pass is rejected.
struct Refused {
    looks: watch::Sender<u32>,
}

impl Reconciler for Refused {
    const NAME: &'static str = "refused";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        vec![stream::iter([vec![Key::from("default/web")]]).chain(stream::pending()).boxed_local()]
    }

    fn exists(&self, _: &str) -> bool {
        true
    }

    async fn reconcile(self: Arc<Self>, _: Key) -> Result<Next, ReconcileError> {
        self.looks.send_modify(|looks| *looks += 1);
        Err(ReconcileError::Refused("there is no room".to_owned()))
    }
}

struct Bench {
    system: System,
    world: Arc<World>,
    events: mpsc::UnboundedSender<Vec<Key>>,
    passes: watch::Receiver<BTreeMap<String, u32>>,
}

impl Bench {
    async fn start(keys: &[&str], fault: Option<Fault>) -> Bench {
        let (events, receiver) = mpsc::unbounded_channel();
        let world = Arc::new(World::default());
        let passes = world.passes.subscribe();
        world.objects.lock().extend(keys.iter().map(|key| ((*key).to_owned(), 0)));
        *world.events.lock() = Some(receiver);
        let system = System::builder("test").build().unwrap();
        let shared = Arc::clone(&world);
        let kind = kind_child(move || Counting(Arc::clone(&shared)), fault);
        system.start(SupervisorSpec::new("controllers", Strategy::OneForOne).child(kind)).await.unwrap();
        Bench { system, world, events, passes }
    }

    async fn passes(&mut self, key: &str, least: u32) {
        let reached = |passes: &BTreeMap<String, u32>| passes.get(key).is_some_and(|count| *count >= least);
        tokio::time::timeout(Duration::from_secs(60), self.passes.wait_for(reached)).await.expect("passes").unwrap();
    }

    fn event(&self, key: &str) {
        self.events.send(vec![Key::from(key)]).unwrap();
    }

    fn path(key: &str) -> String {
        object_path("controllers/counts", key)
    }

    async fn until(&self, mut holds: impl FnMut(&System) -> bool) {
        let mut tree = self.system.subscribe();
        tokio::time::timeout(Duration::from_secs(60), async {
            while !holds(&self.system) {
                // Lagging is fine: only that something changed matters.
                let _ = tokio::time::timeout(Duration::from_millis(200), tree.recv()).await;
            }
        })
        .await
        .expect("the tree comes to this state");
    }
}

#[tokio::test]
async fn every_object_has_an_actor_of_its_own_under_its_kind() {
    let mut bench = Bench::start(&["default/web", "node-1"], None).await;
    bench.passes("default/web", 1).await;
    bench.passes("node-1", 1).await;
    assert!(bench.system.whereis("controllers/counts/objects/default_web").is_some());
    assert!(bench.system.whereis("controllers/counts/objects/node-1").is_some());
    bench.event("default/web");
    bench.passes("default/web", 2).await;
    bench.system.shutdown().await;
}

#[tokio::test]
async fn a_reconciler_panic_is_retried_and_does_not_affect_other_objects() {
    let attempts = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&attempts);
    let fault: Fault = Arc::new(move |key| {
        if key == "default/bad" && seen.fetch_add(1, Ordering::SeqCst) < 3 {
            panic!("injected");
        }
    });
    let mut bench = Bench::start(&["default/bad", "default/good"], Some(fault)).await;
    bench.passes("default/good", 1).await;
    let good = bench.system.whereis(&Bench::path("default/good")).unwrap();
    let kind = bench.system.whereis("controllers/counts").unwrap();
    // While one object is in its backoff, the other is still reconciled.
    bench.event("default/good");
    bench.passes("default/good", 2).await;
    bench.passes("default/bad", 1).await;
    assert_eq!(attempts.load(Ordering::SeqCst), 4);
    let restarts = |path: &str| bench.system.tree().into_iter().find(|info| &*info.path == path).unwrap().restarts;
    assert_eq!(restarts(&Bench::path("default/bad")), 3);
    assert_eq!(restarts(&Bench::path("default/good")), 0);
    assert!(good.is_alive() && kind.is_alive());
    bench.system.shutdown().await;
}

#[tokio::test]
async fn the_actor_of_a_deleted_object_exits_and_a_recreated_object_gets_a_new_one() {
    let mut bench = Bench::start(&["default/web"], None).await;
    bench.passes("default/web", 1).await;
    let first = bench.system.whereis(&Bench::path("default/web")).unwrap();
    bench.world.objects.lock().clear();
    bench.event("default/web");
    bench.until(|system| system.whereis(&Bench::path("default/web")).is_none()).await;
    // Its path is free a moment before it counts as exited.
    first.exited().await;
    bench.world.objects.lock().insert("default/web".to_owned(), 0);
    bench.event("default/web");
    bench.passes("default/web", 2).await;
    bench.system.shutdown().await;
}

#[tokio::test]
async fn an_object_deleted_and_recreated_at_any_moment_is_reconciled() {
    let mut bench = Bench::start(&[], None).await;
    for round in 1..=50 {
        bench.world.objects.lock().insert("default/web".to_owned(), round);
        bench.event("default/web");
        if round % 3 == 0 {
            tokio::task::yield_now().await;
        }
        bench.world.objects.lock().clear();
        bench.event("default/web");
    }
    bench.world.objects.lock().insert("default/web".to_owned(), 99);
    let before = bench.passes.borrow().get("default/web").copied().unwrap_or(0);
    bench.event("default/web");
    bench.passes("default/web", before + 1).await;
    bench.system.shutdown().await;
}

#[tokio::test]
async fn a_failed_pass_is_tried_again_without_an_event() {
    let mut bench = Bench::start(&[], None).await;
    bench.world.failing.lock().insert("default/web", ReconcileError::Failed("no".to_owned()));
    bench.world.objects.lock().insert("default/web".to_owned(), 0);
    bench.event("default/web");
    bench.passes("default/web", 2).await;
    bench.system.shutdown().await;
}

#[test]
fn a_rejected_object_is_retried_only_when_quota_may_be_available() {
    simulate(0, |sim| async move {
        let (looks, room) = (watch::Sender::new(0), Room::default());
        let looked = looks.subscribe();
        let make = move || Refused { looks: looks.clone() };
        let kind = listening_child(make, None, &Metrics::default(), &room);
        sim.system().start(SupervisorSpec::new("controllers", Strategy::OneForOne).child(kind)).await.unwrap();
        // By then the backoff is half a minute, and the next pass is far off.
        sim.advance(Duration::from_secs(75)).await;
        let before = *looked.borrow();
        room.open("elsewhere");
        sim.advance(Duration::from_secs(1)).await;
        assert_eq!(*looked.borrow(), before);
        for _ in 0..9 {
            room.open("default");
            sim.advance(Duration::from_millis(500)).await;
        }
        assert_eq!(*looked.borrow(), before + 2, "at once, and an eighth of half a minute later");
    });
}

#[tokio::test]
async fn only_cluster_scoped_objects_are_retried_after_a_namespace_terminating_error() {
    let mut bench = Bench::start(&[], None).await;
    // The second fails later and is retried, since it may have work elsewhere. By then the first would have been
    // retried too.
    for (key, passes) in [("going/web", 1), ("node-1", 2)] {
        bench.world.failing.lock().insert(key, ReconcileError::NamespaceGoing);
        bench.world.objects.lock().insert(key.to_owned(), 0);
        bench.event(key);
        bench.passes(key, passes).await;
    }
    assert_eq!(bench.passes.borrow()["going/web"], 1);
    bench.system.shutdown().await;
}

#[tokio::test]
async fn a_kind_whose_watch_ends_is_restarted_and_stopping_leaves_nothing() {
    let mut bench = Bench::start(&["default/web"], None).await;
    bench.passes("default/web", 1).await;
    let kind = bench.system.whereis("controllers/counts").unwrap();
    let (events, receiver) = mpsc::unbounded_channel();
    *bench.world.events.lock() = Some(receiver);
    bench.events = events;
    kind.exited().await;
    bench.passes("default/web", 2).await;
    bench.system.shutdown().await;
    assert!(bench.system.tree().is_empty());
}

#[tokio::test]
async fn a_starting_controller_reconciles_each_object_after_the_initial_sync() {
    let (looks, mut looked) = mpsc::unbounded_channel();
    let make = move || Patient { knows_all: watch::Sender::new(false), looks: looks.clone() };
    let system = System::builder("test").build().unwrap();
    let spec = SupervisorSpec::new("controllers", Strategy::OneForOne).child(kind_child(make, None));
    system.start(spec).await.unwrap();
    let mut seen = BTreeMap::new();
    while seen.len() < PRESENT.len() {
        let look = tokio::time::timeout(Duration::from_secs(60), looked.recv()).await;
        seen.extend(look.expect("a look"));
    }
    assert_eq!(seen, BTreeMap::from(PRESENT.map(|key| (Key::from(key), true))));
    system.shutdown().await;
}

#[test]
fn retries_back_off_to_a_bound() {
    let waits_ms = [0, 1, 2, u32::MAX].map(|failures| RETRY.delay(failures, 0.0).as_millis());
    assert_eq!(waits_ms, [5, 10, 20, 30_000]);
}
