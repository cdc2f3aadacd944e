//! Actors that use an [`Instance`], on hosts that come and go.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use parking_lot::Mutex;
use phalanx_actors::{Actor, Ctx, Exit, Handler, Reply};
use phalanx_store::Store;
use phalanx_transport::{AskError, Direction, Target};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::sync::watch;

use super::world::{Node, TIMEOUT, World, until};
use crate::wire::{COORDINATOR_PATH, Denial, HOST_PATH, Load, Locate, Refusal, Save, ShardToken};
use crate::*;

#[derive(Serialize, Deserialize)]
struct Add(u64);
#[derive(Serialize, Deserialize)]
struct Where;
#[derive(Serialize, Deserialize)]
struct Crash;
#[derive(Serialize, Deserialize)]
struct SaveBytes(usize);
/// Waits until the census is released, then asks this entity where it is.
#[derive(Serialize, Deserialize)]
struct Relay(String);

/// The live instances, by key. Records a key that has two.
#[derive(Clone, Default)]
pub(super) struct Census {
    live: Arc<Mutex<HashMap<String, Instance>>>,
    pub doubled: Arc<Mutex<Vec<String>>>,
    /// How many `Relay` messages have arrived, and whether they may go on.
    relays: watch::Sender<(usize, bool)>,
}

impl Census {
    fn instance(&self, key: &str) -> Option<Instance> {
        self.live.lock().get(key).cloned()
    }
}

struct Counter {
    instance: Instance,
    count: u64,
    census: Option<Census>,
}

remote_actor!(Counter { Add => u64, Where => (String, u64), Crash => (), SaveBytes => (), Relay => bool });

impl Actor for Counter {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        if let Some(census) = &self.census {
            let key = self.instance.key().to_owned();
            if census.live.lock().insert(key.clone(), self.instance.clone()).is_some() {
                census.doubled.lock().push(key);
            }
            self.instance.restore(ctx, |counter, count| counter.count = count);
        }
        Ok(())
    }
}

impl Drop for Counter {
    fn drop(&mut self) {
        if let Some(census) = &self.census {
            census.live.lock().remove(self.instance.key());
        }
    }
}

impl Handler<Add> for Counter {
    fn handle(&mut self, Add(n): Add, ctx: &mut Ctx<Self>) -> Reply<u64> {
        self.count += n;
        self.instance.persist(ctx, &self.count, self.count)
    }
}

impl Handler<Where> for Counter {
    fn handle(&mut self, _: Where, _: &mut Ctx<Self>) -> Reply<(String, u64)> {
        (self.instance.node().to_owned(), self.instance.token()).into()
    }
}

impl Handler<Crash> for Counter {
    fn handle(&mut self, _: Crash, _: &mut Ctx<Self>) -> Reply<()> {
        panic!("planned");
    }
}

impl Handler<SaveBytes> for Counter {
    fn handle(&mut self, SaveBytes(n): SaveBytes, ctx: &mut Ctx<Self>) -> Reply<()> {
        self.instance.persist(ctx, &"x".repeat(n), ())
    }
}

impl Handler<Relay> for Counter {
    fn handle(&mut self, Relay(key): Relay, ctx: &mut Ctx<Self>) -> Reply<bool> {
        let ((reply, replier), actors) = (ctx.defer(), self.instance.actors().clone());
        let census = self.census.clone().expect("an entity");
        ctx.spawn(async move {
            census.relays.send_modify(|(waiting, _)| *waiting += 1);
            drop(census.relays.subscribe().wait_for(|(_, is_released)| *is_released).await);
            replier.reply(actors.sharded::<Counter>("counter", key).ask(Where).await.is_ok());
        });
        reply
    }
}

impl World {
    /// Starts a node that has the test's actors, with a lease that a busy machine does not lose.
    async fn host(&mut self, name: &str) -> Node {
        let node = self.start(name, self.registrations(), Duration::from_secs(30)).await;
        assert!(node.host.ready().await);
        node
    }

    fn registrations(&self) -> Registrations {
        let census = self.census.clone();
        let counted = move |instance| Counter { instance, count: 0, census: Some(census.clone()) };
        let mut registrations = Registrations::default();
        registrations.sharded("counter", ShardOptions::default().shards(8), counted.clone());
        registrations.sharded("brief", ShardOptions::default().idle_timeout(Duration::ZERO), counted.clone());
        registrations.singleton("one", counted);
        registrations.replicated("many", |instance: Instance| {
            instance.set_ready(instance.node() != "unready");
            Counter { instance, count: 0, census: None }
        });
        registrations
    }
}

impl Node {
    fn counter(&self, key: impl std::fmt::Display) -> ActorRef<Counter> {
        self.actors.sharded("counter", key)
    }

    fn shards_on(&self, node: &str) -> usize {
        self.actors.shards().iter().filter(|shard| shard.name == "counter" && shard.node == node).count()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_fails_while_hosts_join_and_leave() {
    let mut world = World::new().await;
    let (first, caller) = (world.host("a").await, world.caller("caller").await);
    let is_done = watch::Sender::new(false);
    let count = |key: usize| {
        let (counter, is_done) = (caller.counter(key), &is_done);
        async move {
            let mut expected = 0;
            while !*is_done.borrow() {
                expected += 1;
                assert_eq!(counter.ask(Add(1)).await, Ok(expected));
            }
        }
    };
    let replace = async {
        let second = world.host("b").await;
        until(|| caller.shards_on("b") == 4).await;
        first.host.drain().await;
        first.host.stop().await;
        until(|| caller.shards_on("b") == 8).await;
        is_done.send_replace(true);
        second
    };
    let (_, _second) = tokio::join!(join_all((0..16).map(count)), replace);
    assert_eq!(caller.actors.singleton::<Counter>("one").ask(Where).await.expect("a reply").0, "b");
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_host_stops_its_actors_before_they_start_elsewhere_and_is_fenced() {
    let mut world = World::new().await;
    let isolated = world.start("a", world.registrations(), LEASE_DEFAULT).await;
    let one = isolated.actors.singleton::<Counter>("one");
    assert_eq!(one.ask_timeout(Add(5), TIMEOUT).await, Ok(5));
    let other = world.host("b").await;
    let (old, one) = (world.census.instance("").expect("it runs"), other.actors.singleton::<Counter>("one"));
    let monitored = one.resolve().await.expect("a reference").pid();

    isolated.transport.faults().cut(Target::All, Direction::Both);
    until(|| other.actors.shards().iter().all(|shard| shard.node == "b")).await;
    assert_eq!(monitored.exited().await, Exit::NoConnection);
    assert_eq!(one.ask(Add(1)).await, Ok(6));
    assert!(one.ask(Where).await.expect("a reply").1 > old.token());

    isolated.transport.faults().heal(Target::All);
    assert_eq!(old.save(&100).await, Err(StateError::Fenced));
    until(|| other.shards_on("a") == 4).await;
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_activation_writes_nothing_and_any_text_is_a_key() {
    let mut world = World::new().await;
    let node = world.host("a").await;
    until(|| node.actors.shards().len() == 8 + 64 + 1).await;
    let (revision, longest) = (world.store.revision(), "k".repeat(KEY_BYTES_MAX));
    let keys = ["a/b", "a%2Fb", "@", "..", "ü ☃\0\n", &longest];
    for key in keys {
        node.counter(key).ask(Where).await.expect("a reply");
    }
    assert_eq!(world.store.revision(), revision);
    for key in keys {
        assert_eq!(node.counter(key).ask(Add(1)).await, Ok(1), "{key}");
    }
    assert_eq!(node.counter(longest + "k").ask(Where).await, Err(CallError::KeyTooLong(KEY_BYTES_MAX + 1)));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_or_crashed_entity_starts_again_from_its_saved_state() {
    let mut world = World::new().await;
    let (_host, caller) = (world.host("a").await, world.caller("caller").await);
    let brief = caller.actors.sharded::<Counter>("brief", "idle");
    for expected in 1..=5 {
        assert_eq!(brief.ask(Add(1)).await, Ok(expected));
        until(|| world.census.instance("idle").is_none()).await;
    }

    for actor in [caller.counter("crashed"), caller.actors.singleton("one")] {
        assert_eq!(actor.ask(Add(1)).await, Ok(1));
        let error = actor.ask(Crash).await.expect_err("a crash");
        assert!(matches!(error, CallError::Exited { exit: Exit::Panic { .. }, .. }), "{error}");
        assert!(error.may_have_been_handled());
        assert_eq!(actor.ask(Add(1)).await, Ok(2));
    }
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_that_is_too_large_or_was_not_loaded_is_not_saved() {
    let mut world = World::new().await;
    let node = world.host("a").await;
    let counter = node.counter("k");
    assert_eq!(counter.ask(Add(1)).await, Ok(1));
    let earlier = world.census.instance("k").expect("it runs");
    let error = counter.ask(SaveBytes(STATE_BYTES_MAX)).await.expect_err("too large").to_string();
    assert!(error.contains("the limit is 65536; keep larger state in your own database"), "{error}");

    assert_eq!(counter.ask(Add(1)).await, Ok(2));
    assert_eq!(earlier.save(&7).await, Err(StateError::Conflict));
    assert!(matches!(earlier.load::<Vec<u64>>().await, Err(StateError::Encoding(_))));
    assert_eq!(earlier.load().await, Ok(Some(2)));
    assert_eq!(earlier.delete().await, Ok(()));
    assert_eq!(earlier.load::<u64>().await, Ok(None));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_attempt_of_a_first_save_does_not_undo_a_delete() {
    use phalanx_store::Consistency;

    let mut world = World::new().await;
    let node = world.host("a").await;
    assert_eq!(node.counter("k").ask(Add(1)).await, Ok(1));
    let instance = world.census.instance("k").expect("it runs");
    let site = instance.site();
    assert_eq!(instance.delete().await, Ok(()));
    let (stored, _) = world.store.get(&records::state_key(&site.shard, "k"), Consistency::Local).await.expect("read");
    assert!(stored.is_none(), "an answered save needs no tombstone");

    // This save is abandoned, and arrives after the delete.
    let write = site.link.writes.load(std::sync::atomic::Ordering::Relaxed);
    let slots = site.link.state_slots.acquire_many(link::STATE_REQUESTS_MAX as u32).await.expect("open");
    assert_eq!(instance.save(&2_u64).now_or_never(), None);
    drop(slots);
    assert_eq!(instance.delete().await, Ok(()));
    let late = Save {
        shard: site.shard.clone(),
        key: "k".into(),
        expected: 0,
        write,
        value: Some(vec![2].into()),
        quota: None,
    };
    assert_eq!(state::save(&world.store, "a", late.clone()).await, Err(Denial::Conflict));
    assert_eq!(instance.load::<u64>().await, Ok(None));

    // A later save replaces the tombstone, and the next delete leaves one again.
    assert_eq!(instance.restarted().save(&3_u64).await, Ok(()));
    assert_eq!(instance.load().await, Ok(Some(3_u64)));
    assert_eq!(instance.delete().await, Ok(()));
    assert_eq!(state::save(&world.store, "a", late).await, Err(Denial::Conflict));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_save_recognizes_only_its_own_write() {
    let mut world = World::new().await;
    let node = world.host("a").await;
    until(|| node.shards_on("a") == 8).await;
    let token = node.actors.shards().iter().find(|shard| shard.name == "counter").expect("a shard").token;
    let shard = ShardToken { kind: "sharded.counter".into(), number: 0, token };
    let save = |write| Save {
        shard: shard.clone(),
        key: "k".into(),
        expected: 0,
        write,
        value: Some(vec![1].into()),
        quota: None,
    };
    let first = state::save(&world.store, "a", save(1)).await.expect("saved");
    assert_eq!(state::save(&world.store, "a", save(1)).await, Ok(first));
    assert_eq!(state::save(&world.store, "a", save(2)).await, Err(Denial::Conflict));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_are_balanced_over_ready_replicas_even_without_a_leader() {
    let mut world = World::new().await;
    let hosts = [world.host("a").await, world.host("b").await, world.host("unready").await];
    let many = hosts[0].actors.replicated::<Counter>("many");
    until(|| hosts.iter().all(|node| node.actors.table().hosts.len() == 3 && node.transport.is_connected("a"))).await;
    world.transports[0].abort();
    let mut nodes = BTreeSet::new();
    for _ in 0..6 {
        nodes.insert(many.ask(Where).await.expect("a reply").0);
    }
    assert_eq!(Vec::from_iter(nodes), ["a", "b"]);
    assert!(many.ask(Add(1)).await.expect_err("no state").to_string().contains("has no saved state"));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_from_a_later_version_is_an_error_for_its_sender() {
    #[derive(Serialize, Deserialize)]
    struct Reset;
    #[derive(Serialize, Deserialize)]
    struct Add(String);
    struct Later;
    impl Actor for Later {}
    remote_actor!(Later { Reset => (), Add => () });
    impl<M: phalanx_actors::Message<Reply = ()>> Handler<M> for Later {
        fn handle(&mut self, _: M, _: &mut Ctx<Self>) -> Reply<()> {
            ().into()
        }
    }

    let mut world = World::new().await;
    let (_host, caller) = (world.host("a").await, world.caller("caller").await);
    let instance = caller.counter("k").resolve().await.expect("a reference");
    let later = caller.actors.sharded::<Later>("counter", "k");
    let unknown = later.ask(Reset).await.expect_err("unknown");
    assert!(unknown.to_string().contains("on node a does not know the message Reset in version 1"), "{unknown}");
    assert!(matches!(later.ask(Add("one".into())).await, Err(CallError::BadMessage { .. })));
    assert!(!unknown.may_have_been_handled());
    assert!(instance.ask(Where).await.is_ok(), "the same instance still runs");
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_the_right_reaches_neither_actors_nor_state() {
    let mut world = World::new().await;
    let (node, outsider) = (world.host("a").await, world.caller("outsider").await);
    let instance = node.actors.singleton::<Counter>("one").resolve().await.expect("a reference");
    assert!(!outsider.host.ready().await);
    assert_eq!(outsider.counter("k").ask(Where).await, Err(CallError::Forbidden { node: "outsider".into() }));

    // It gets no further by sending the requests itself.
    let (transport, address) = (&outsider.transport, instance.address());
    if let Ok((_send, mut receive)) = transport.open_stream("a", pipe::PATH, bytes::Bytes::new()).await {
        assert!(receive.read_u8().await.is_err(), "its pipe gets no welcome");
    }
    let locate = Locate { kind: "singleton.one".into(), key: String::new() };
    let refusal = Refusal::Retry("node a: the calling node has no session".into());
    assert_eq!(transport.ask("a", HOST_PATH, &locate, TIMEOUT).await, Ok(Err(refusal)));
    assert!(matches!(transport.lookup::<Counter>("a", &address.path).await, Err(AskError::NoProc { .. })));
    let guessed = transport.resolve::<Counter>(address);
    guessed.tell(Crash).expect("queued");
    guessed.kill().expect("queued");
    assert_eq!(guessed.pid().exited().await, Exit::NoProc);
    assert!(matches!(guessed.ask(Where).await, Err(AskError::NoProc { .. })));
    let (_, token) = instance.ask(Where).await.expect("it still runs");

    let shard = ShardToken { kind: "singleton.one".into(), number: 0, token };
    let load = Load { shard: shard.clone(), key: String::new() };
    let save = Save { shard, key: String::new(), expected: 0, write: 0, value: None, quota: None };
    assert_eq!(transport.ask("server", COORDINATOR_PATH, &load, TIMEOUT).await, Ok(Err(Denial::Forbidden)));
    assert_eq!(transport.ask("server", COORDINATOR_PATH, &save, TIMEOUT).await, Ok(Err(Denial::Forbidden)));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_wait_for_a_host_in_a_bounded_buffer() {
    let mut world = World::new().await;
    let caller = world.caller("caller").await;
    assert!(caller.host.ready().await);
    let counter = caller.counter("k");
    let error = counter.ask_timeout(Where, Duration::from_millis(20)).await.expect_err("no host").to_string();
    assert_eq!(error, "the entity counter \"k\" is unavailable: no running node has registered it");

    let mut waiting: Vec<_> = (0..CALLS_WAITING_MAX).map(|_| Box::pin(counter.ask_timeout(Where, TIMEOUT))).collect();
    assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
    assert_eq!(counter.ask(Where).await, Err(CallError::Overloaded));
    waiting.truncate(10);
    let _host = world.host("a").await;
    assert!(join_all(waiting).await.iter().all(Result::is_ok));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_calls_leave_room_for_other_requests_to_their_node() {
    let mut world = World::new().await;
    let (_host, caller) = (world.host("a").await, world.caller("caller").await);
    let counter = caller.counter("k");
    let calls = join_all((0..600).map(|_| counter.ask_timeout(Relay("other".into()), TIMEOUT)));
    let other = async {
        until(|| world.census.relays.borrow().0 == 600).await;
        let lookup = caller.transport.lookup::<Counter>("a", "nothing").await;
        assert!(matches!(lookup, Err(AskError::NoProc { .. })), "{lookup:?}");
        world.census.relays.send_modify(|(waiting, is_released)| *is_released = *waiting == 600);
    };
    assert!(tokio::join!(calls, other).0.iter().all(|relayed| *relayed == Ok(true)));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_from_actors_do_not_wait_for_the_slots_of_their_callers() {
    let mut world = World::new().await;
    let node = world.host("a").await;
    let counter = node.counter("k");
    let calls = join_all((0..600).map(|_| counter.ask_timeout(Relay("other".into()), TIMEOUT)));
    let release = async {
        until(|| world.census.relays.borrow().0 == 600).await;
        world.census.relays.send_modify(|(_, is_released)| *is_released = true);
    };
    assert!(tokio::join!(calls, release).0.iter().all(|relayed| *relayed == Ok(true)));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_save_from_before_the_load_does_not_replace_the_loaded_state() {
    let mut world = World::new().await;
    let node = world.host("a").await;
    assert_eq!(node.counter("k").ask(Add(7)).await, Ok(7));
    let fresh = world.census.instance("k").expect("it runs").restarted();
    let early = fresh.save(&0_u64);
    assert_eq!(fresh.load::<u64>().await, Ok(Some(7)));
    assert_eq!(early.await, Err(StateError::Conflict));
    assert_eq!(fresh.save(&8_u64).await, Ok(()));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_in_flight_can_call_its_own_shard_during_a_handover() {
    let mut world = World::new().await;
    let (node, caller) = (world.host("a").await, world.caller("caller").await);
    let counter = caller.counter("k");
    let release = async {
        until(|| caller.shards_on("a") == 1).await;
        world.census.relays.send_modify(|(_, is_released)| *is_released = true);
    };
    let drain = async {
        until(|| world.census.relays.borrow().0 == 1).await;
        tokio::join!(node.host.drain(), release);
    };
    assert_eq!(tokio::join!(counter.ask(Relay("k".into())), drain).0, Ok(true));
    world.end().await;
}

#[test]
fn invalid_registrations_are_named() {
    let problem = |names: &[&str], shards| {
        let mut registrations = Registrations::default();
        for name in names {
            let options = ShardOptions::default().shards(shards);
            registrations.sharded(*name, options, |instance| Counter { instance, count: 0, census: None });
        }
        registrations.check().expect_err("invalid").to_string()
    };
    assert!(problem(&["a/b"], 1).starts_with("\"a/b\" is not a valid actor name"));
    assert_eq!(problem(&["a", "a"], 1), "the actor a is registered twice");
    assert_eq!(problem(&["a"], 0), "a must have 1 to 1024 shards, not 0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_that_is_on_its_way_when_its_host_stops_is_refused_and_not_lost() {
    let mut world = World::new().await;
    let host = world.host("a").await;
    let caller = world.caller("caller").await;
    assert_eq!(caller.counter("k").ask_timeout(Add(1), TIMEOUT).await, Ok(1));

    // No frame is written, so the host never reads this call.
    let sent = caller.actors.pipes()[0].request(caller.actors.next_number(), Default::default(), None);
    host.host.drain().await;
    until(|| caller.actors.table().hosts["a"].is_leaving).await;
    host.host.stop().await;

    let answer = sent.expect("an open pipe").answer().await;
    assert_eq!(answer, Some(Err(wire::Refusal::Retry("node a has stopped".into()))));
    world.end().await;
}
