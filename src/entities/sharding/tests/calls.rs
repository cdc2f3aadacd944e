//! Calls under load and faults: queues, cycles, panics, blocked threads, and the lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use phalanx_actors::{Actor, Ctx, Exit, Handler, Replier, Reply};
use phalanx_transport::{Packed, Remote};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::world::{TIMEOUT, World, until};
use crate::wire::{HOST_PATH, Outcome, Refusal};
use crate::*;

/// What a test shares with its actors.
#[derive(Clone, Default)]
struct Stage {
    /// How many handlers have begun to wait, and whether they may go on.
    held: watch::Sender<(usize, bool)>,
    /// A handler blocks its thread for as long as the test holds this.
    blocker: Arc<Mutex<()>>,
    ticks: Arc<AtomicU64>,
}

impl Stage {
    async fn hold(&self) {
        self.held.send_modify(|(waiting, _)| *waiting += 1);
        drop(self.held.subscribe().wait_for(|(_, is_released)| *is_released).await);
    }

    async fn until_held(&self, count: usize) {
        until(|| self.held.borrow().0 == count).await;
    }

    fn release(&self) {
        self.held.send_modify(|(_, is_released)| *is_released = true);
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Do {
    Nothing,
    Hold,
    Note(u32),
    Panic,
    Block,
    Reply(usize),
    Carry(Bytes),
    /// Holds if the flag is set, then calls the first key with the rest of the chain.
    Chain(bool, Vec<String>),
    Log,
    Park,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Done {
    notes: Vec<u32>,
    payload: Bytes,
    error: Option<CallError>,
}

#[derive(Default, Serialize, Deserialize)]
struct Worker {
    notes: Vec<u32>,
}

impl Entity for Worker {
    const NAME: &'static str = "worker";
}

handles!(Worker { Do });

impl Handle<Do> for Worker {
    type Reply = Done;

    async fn handle(&mut self, message: Do, ctx: &mut Context) -> Done {
        let stage = ctx.resource::<Stage>().expect("the stage").clone();
        let mut done = Done::default();
        match message {
            Do::Nothing | Do::Carry(_) | Do::Park => {}
            Do::Hold => stage.hold().await,
            Do::Note(note) => self.notes.push(note),
            Do::Panic => {
                self.notes.push(0);
                panic!("planned");
            }
            Do::Block => drop(stage.blocker.lock()),
            Do::Reply(bytes) => done.payload = vec![0; bytes].into(),
            Do::Chain(holds, keys) => {
                if holds {
                    stage.hold().await;
                }
                if let Some((next, rest)) = keys.split_first() {
                    let reply = ctx.get::<Worker>(next).ask(Do::Chain(false, rest.into())).timeout(TIMEOUT).await;
                    done.error = reply.map_or_else(Some, |done| done.error);
                }
            }
            Do::Log => tracing::error!("handled"),
        }
        Done { notes: self.notes.clone(), ..done }
    }
}

/// An actor that uses its `Instance`.
struct Plain {
    instance: Instance,
    stage: Stage,
    /// It is answered in `stopping`.
    parked: Option<Replier<Done>>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Contact {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    email: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    phone: Option<String>,
}

remote_actor!(Plain { Do => Done, Contact => Contact });

impl Actor for Plain {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        ctx.interval(Duration::from_millis(1), |plain, _| _ = plain.stage.ticks.fetch_add(1, Ordering::SeqCst));
        Ok(())
    }

    fn stopping(&mut self, _: &Exit, _: &mut Ctx<Self>) {
        self.parked.take().into_iter().for_each(|replier| replier.reply(Done::default()));
    }
}

impl Handler<Contact> for Plain {
    fn handle(&mut self, contact: Contact, _: &mut Ctx<Self>) -> Reply<Contact> {
        contact.into()
    }
}

impl Handler<Do> for Plain {
    fn handle(&mut self, message: Do, ctx: &mut Ctx<Self>) -> Reply<Done> {
        let (reply, replier) = ctx.defer();
        let stage = self.stage.clone();
        let actors = self.instance.actors().clone();
        match message {
            Do::Panic => panic!("planned"),
            Do::Hold => ctx.wait(async move { stage.hold().await }, |_, (), _| replier.reply(Done::default())),
            Do::Chain(_, keys) => {
                let call =
                    async move { actors.sharded::<Plain>("plain", &keys[0]).ask_timeout(Do::Nothing, TIMEOUT).await };
                ctx.wait(call, |_, reply, _| replier.reply(Done { error: reply.err(), ..Done::default() }));
            }
            Do::Park => self.parked = Some(replier),
            Do::Note(_) => stage.held.send_modify(|(notes, _)| *notes += 1),
            _ => replier.reply(Done::default()),
        }
        reply
    }
}

fn register(stage: &Stage, options: EntityOptions) -> impl FnOnce(&mut Registrations) + use<> {
    let stage = stage.clone();
    move |registrations| {
        registrations.entity::<Worker>(options.resource(stage.clone()));
        let make = move |instance| Plain { instance, stage: stage.clone(), parked: None };
        registrations.sharded("plain", ShardOptions::default().shards(1), make);
    }
}

fn one_shard() -> EntityOptions {
    EntityOptions::default().shards(1)
}

fn keys(keys: &[&str]) -> Vec<String> {
    keys.iter().map(ToString::to_string).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fields_keep_their_values() {
    let mut world = World::new().await;
    let stage = Stage::default();
    let _host = world.node("a", register(&stage, one_shard())).await;
    let contact = Contact { email: None, phone: Some("555".into()) };

    let plain = world.node("caller", |_| ()).await;
    let reference = plain.actors.sharded::<Plain>("plain", "k");
    assert_eq!(reference.ask(contact.clone()).await.as_ref(), Ok(&contact));
    assert_eq!(reference.resolve().await.expect("a reference").ask(contact.clone()).await.as_ref(), Ok(&contact));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_of_the_last_release_outside_a_pipe_may_be_repeated() {
    /// The kind, the key, the timeout, whether it is nested, and the message.
    #[derive(Serialize, Deserialize)]
    struct Deliver(String, String, u64, bool, Packed);

    impl Remote for Deliver {
        const NAME: &'static str = "Deliver";
        type Reply = Outcome;
    }

    let mut world = World::new().await;
    let _host = world.node("a", register(&Stage::default(), one_shard())).await;
    let caller = world.node("caller", |_| ()).await;

    let message = Packed::new(&Contact { email: None, phone: None }).expect("encoded");
    let deliver = Deliver("sharded.plain".into(), "k".into(), 9_000, false, message);
    let answer = caller.transport.ask("a", HOST_PATH, &deliver, TIMEOUT).await;
    assert_eq!(answer, Ok(Err(Refusal::Retry("node a: it has restarted".into()))));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overloaded_key_rejects_only_its_own_callers() {
    let mut world = World::new().await;
    let stage = Stage::default();
    let host = world.node("a", register(&stage, one_shard().queue(600))).await;
    let caller = world.node("caller", |_| ()).await;
    let [hot, heavy, idle] = ["hot", "heavy", "idle"].map(|key| caller.actors.get::<Worker>(key));

    let queued = join_all((0..600).map(|_| hot.ask(Do::Hold).timeout(TIMEOUT).into_future()));
    let others = async {
        until(|| host.unanswered() == 600).await;
        let busy = hot.ask(Do::Nothing).await.expect_err("busy");
        assert_eq!(busy.to_string(), "the entity worker \"hot\" is busy: it has 600 unanswered calls; retry later");
        assert!(!busy.may_have_been_handled());

        // The bytes are bounded too.
        let heavy = host.actors.get::<Worker>(heavy.key());
        let large = Do::Carry(vec![0; 3 << 20].into());
        heavy.tell(Do::Hold).await.expect("queued");
        for _ in 0..QUEUE_BYTES_MAX / (3 << 20) {
            heavy.tell(large.clone()).await.expect("queued");
        }
        assert!(matches!(heavy.tell(large).await, Err(CallError::Busy { .. })));

        assert_eq!(idle.ask(Do::Nothing).await, Ok(Done::default()));
        stage.release();
    };
    assert!(tokio::join!(queued, others).0.iter().all(Result::is_ok));
    until(|| host.unanswered() == 0).await;
    assert_eq!(host.host.report().actors[1].rejections_total, 2);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_caller_that_gives_up_frees_its_place_and_its_message_is_not_handled() {
    let mut world = World::new().await;
    let stage = Stage::default();
    let host = world.node("a", register(&stage, one_shard())).await;
    let caller = world.node("caller", |_| ()).await;
    let worker = caller.actors.get::<Worker>("k");

    worker.tell(Do::Hold).await.expect("queued");
    tokio::select! {
        reply = worker.ask(Do::Note(1)).timeout(TIMEOUT) => panic!("{reply:?}"),
        () = until(|| host.unanswered() == 2) => {}
    }
    until(|| host.unanswered() == 1).await;
    stage.release();
    assert_eq!(worker.ask(Do::Nothing).await, Ok(Done::default()));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_chains_of_calls_complete_and_only_a_cycle_fails() {
    let mut world = World::new().await;
    let stage = Stage::default();
    let options = || EntityOptions::default().shards(4);
    let node = world.node("a", register(&stage, options())).await;
    let _other = world.node("b", register(&stage, options())).await;
    until(|| node.actors.shards().iter().filter(|shard| shard.name == "worker" && shard.node == "b").count() == 2)
        .await;
    let chain = |key: &str, holds, rest| node.actors.get::<Worker>(key).ask(Do::Chain(holds, rest)).timeout(TIMEOUT);
    let cycle_of = |reply: Result<Done, CallError>| match reply.expect("a reply").error {
        Some(CallError::Cycle { actors }) => Some(actors.join(",").replace("the entity ", "").replace('"', "")),
        other => other.map(|error| error.to_string()),
    };

    assert_eq!(cycle_of(chain("x", false, keys(&["x"])).await).as_deref(), Some("worker x,worker x"));
    let long = cycle_of(chain("x", false, keys(&["y", "z", "w", "x"])).await);
    assert_eq!(long.as_deref(), Some("worker x,worker y,worker z,worker w,worker x"));
    let plain = node.actors.sharded::<Plain>("plain", "p").ask(Do::Chain(false, keys(&["p"]))).await;
    assert_eq!(cycle_of(plain).as_deref(), Some("plain p,plain p"));

    // 300 independent chains, and two requests that lock the same entities in opposite orders.
    let chains = (0..300).map(|n| chain(&format!("a{n}"), true, vec![format!("b{n}"), "shared".into()]).into_future());
    let crossed = [("x", "y"), ("y", "x")].map(|(first, second)| chain(first, true, keys(&[second])).into_future());
    let release = async {
        stage.until_held(302).await;
        stage.release();
    };
    let (chains, crossed, ()) = tokio::join!(join_all(chains), join_all(crossed), release);
    assert_eq!(chains.into_iter().filter_map(cycle_of).collect::<Vec<_>>(), Vec::<String>::new());
    let failed: Vec<_> = crossed.into_iter().filter_map(cycle_of).collect();
    assert!(failed == ["worker x,worker y,worker x"] || failed == ["worker y,worker x,worker y"], "{failed:?}");
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_fails_one_call_and_the_queue_keeps_its_order() {
    let mut world = World::new().await;
    let stage = Stage::default();
    let host = world.node("a", register(&stage, one_shard())).await;
    let caller = world.node("caller", |_| ()).await;

    let worker = caller.actors.get::<Worker>("k");
    for message in [Do::Hold, Do::Note(1), Do::Panic, Do::Note(2), Do::Panic, Do::Panic, Do::Note(3)] {
        worker.tell(message).await.expect("queued");
    }

    let plain = caller.actors.sharded::<Plain>("plain", "k");
    plain.tell(Do::Hold).await.expect("queued");
    let messages = std::iter::once(Do::Panic).chain(vec![Do::Nothing; 20]);
    let release = async {
        until(|| host.unanswered() == 7 + 22).await;
        stage.release();
    };
    let (replies, ()) = tokio::join!(join_all(messages.map(|message| plain.ask_timeout(message, TIMEOUT))), release);

    assert!(matches!(replies[0], Err(CallError::Exited { exit: Exit::Panic { .. }, .. })), "{:?}", replies[0]);
    assert!(replies[1..].iter().all(Result::is_ok), "{replies:?}");
    assert_eq!(worker.ask(Do::Nothing).await.expect("a reply").notes, [1, 2, 3]);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
// The guard is what blocks the handler.
#[allow(clippy::await_holding_lock)]
async fn a_blocked_thread_is_named_and_replaced() {
    let mut world = World::new().await;
    let stage = Stage::default();
    let limit = |config: &mut HostConfig| config.block_limit = Duration::from_secs(2);
    let node = world.node_with("a", register(&stage, one_shard()), limit).await;
    let [culprit, neighbor] = ["a/ü", "other"].map(|key| node.actors.get::<Worker>(key));
    neighbor.ask(Do::Note(1)).await.expect("a reply");
    assert_eq!(node.host.problem(), None);

    let blocker = stage.blocker.lock();
    let blocked = culprit.ask(Do::Block).idempotency_key(1).timeout(TIMEOUT);
    let behind = async {
        until(|| node.unanswered() == 1).await;
        neighbor.ask(Do::Note(2)).idempotency_key(1).timeout(TIMEOUT).await
    };
    let (blocked, behind) = tokio::join!(blocked, behind);
    assert!(matches!(blocked, Err(CallError::Exited { exit: Exit::ArbiterStuck { .. }, .. })), "{blocked:?}");
    assert_eq!(behind.expect("a reply").notes, [1, 2]);

    let problem = node.host.problem().expect("a problem");
    assert!(problem.to_string().starts_with("the entity worker \"a/ü\" blocks a thread"), "{problem}");
    assert!(!problem.is_fatal());
    let stuck = &node.host.report().stuck[0];
    assert_eq!((&*stuck.name, &*stuck.key, stuck.blocks_thread), ("worker", "a/ü", true));

    drop(blocker);
    until(|| node.host.problem().is_none()).await;
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_runs_after_a_suspend_until_the_lease_is_renewed() {
    let mut world = World::new().await;
    let stage = Stage::default();
    let lease = |config: &mut HostConfig| config.lease = LEASE_MAX;
    let node = world.node_with("a", register(&stage, one_shard()), lease).await;
    let plain = node.actors.sharded::<Plain>("plain", "k");
    plain.ask(Do::Nothing).await.expect("a reply");
    until(|| stage.ticks.load(Ordering::SeqCst) > 0).await;

    // Only the uptime includes the suspend, and the next renewal is minutes away.
    world.clock.uptime.store(2 * LEASE_MAX.as_secs(), Ordering::SeqCst);
    let ticks = stage.ticks.load(Ordering::SeqCst);
    let error = plain.ask_timeout(Do::Nothing, Duration::from_millis(300)).await.expect_err("no lease");
    assert!(error.to_string().ends_with("it has no lease, for lack of a leader with a quorum"), "{error}");
    assert!(stage.ticks.load(Ordering::SeqCst) <= ticks + 1, "one tick may have begun before");
    assert_eq!(node.host.problem(), Some(HostProblem::NoLease));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sizes_have_the_same_limits_on_every_node() {
    let mut world = World::new().await;
    let nodes = [world.node("a", register(&Stage::default(), one_shard())).await, world.node("caller", |_| ()).await];
    for node in &nodes {
        let worker = node.actors.get::<Worker>("k");
        let largest = MESSAGE_BYTES_MAX - 100;
        assert!(worker.ask(Do::Carry(vec![0; largest].into())).timeout(TIMEOUT).await.is_ok());
        assert!(worker.ask(Do::Reply(largest)).timeout(TIMEOUT).await.is_ok());

        let message = worker.ask(Do::Carry(vec![0; MESSAGE_BYTES_MAX].into())).await.expect_err("too large");
        assert!(matches!(message, CallError::BadMessage { .. }), "{message}");
        let reply = worker.ask(Do::Reply(MESSAGE_BYTES_MAX)).await.expect_err("too large");
        assert!(reply.to_string().ends_with("bytes, and the limit is 4194304"), "{reply}");
    }
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reply_from_stopping_reaches_its_caller_after_a_handover() {
    let mut world = World::new().await;
    let host = world.node("a", register(&Stage::default(), one_shard())).await;
    let caller = world.node("caller", |_| ()).await;
    let plain = caller.actors.sharded::<Plain>("plain", "k");

    let handover = async {
        until(|| host.unanswered() == 1).await;
        host.host.drain().await;
    };
    assert_eq!(tokio::join!(plain.ask_timeout(Do::Park, TIMEOUT), handover).0, Ok(Done::default()));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_way_messages_go_only_to_ready_replicas() {
    let mut world = World::new().await;
    let stage = Stage::default();
    let mut nodes = Vec::new();
    for name in ["ready", "unready"] {
        let stage = stage.clone();
        let make = move |instance: Instance| {
            instance.set_ready(name == "ready");
            Plain { instance, stage: stage.clone(), parked: None }
        };
        nodes.push(world.node(name, |registrations| registrations.replicated("plain", make)).await);
    }

    for note in 0..6 {
        nodes[1].actors.replicated::<Plain>("plain").tell(Do::Note(note)).await.expect("queued");
    }
    stage.until_held(6).await;
    world.end().await;
}

#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_span_of_the_caller_reaches_the_handler() {
    use tracing::Instrument;

    // It must be global, because handlers run on threads of their own.
    let lines = Lines::default();
    let writer = lines.clone();
    let filter = "error,phalanx_sharding::tests=info";
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_writer(move || writer.clone()).init();

    let mut world = World::new().await;
    let nodes = [world.node("a", register(&Stage::default(), one_shard())).await, world.node("caller", |_| ()).await];
    for (id, node) in nodes.iter().enumerate() {
        let call = node.actors.get::<Worker>("k").ask(Do::Log).into_future();
        call.instrument(tracing::info_span!("request", id)).await.expect("a reply");
    }

    let text = String::from_utf8_lossy(&lines.0.lock()).into_owned();
    assert!(text.contains(r#" request{id=0}:actor{name="worker" key="k" handles="Do"}: "#), "{text}");
    assert!(text.contains(r#" actor{name="worker" key="k" handles="Do" caller=request{id=1}}: "#), "{text}");
    world.end().await;
}
