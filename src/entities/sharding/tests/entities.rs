//! What entities save: state, alarms and receipts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use phalanx_actors::{Actor, Ctx, Handler, Reply};
use phalanx_store::{Op, Store, Txn};
use serde::{Deserialize, Serialize};

use super::world::{Node, TIMEOUT, World, until};
use crate::storage::Batch;
use crate::wire::{COORDINATOR_PATH, Denial, Load, ShardToken};
use crate::*;

/// The key and name of each alarm that has fired.
#[derive(Clone, Default)]
struct Fired(Arc<Mutex<Vec<(String, String)>>>);

impl Fired {
    fn count(&self, name: &str) -> usize {
        self.0.lock().iter().filter(|(_, fired)| fired == name).count()
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Account {
    balance: u64,
    #[serde(default)]
    memo: String,
}

#[derive(Serialize, Deserialize)]
struct Add(u64);
#[derive(Serialize, Deserialize)]
struct Memo(usize);
/// Sets the alarm with this name in so many seconds, or cancels it.
#[derive(Serialize, Deserialize)]
struct Remind(String, Option<u64>);
#[derive(Serialize, Deserialize)]
struct Close;
#[derive(Serialize, Deserialize)]
struct Hang;

impl Entity for Account {
    const NAME: &'static str = "account";

    fn migrate(saved: SavedState) -> Result<Self, BoxError> {
        assert_eq!(saved.version(), 0);
        Ok(Self { balance: saved.decode()?, ..Self::default() })
    }

    async fn alarm(&mut self, name: &str, ctx: &mut Context) -> Result<(), BoxError> {
        let fired = ctx.resource::<Fired>().expect("registered");
        fired.0.lock().push((ctx.key().into(), name.into()));
        match name {
            "fails once" if fired.count(name) == 1 => {
                ctx.set_alarm(name, ctx.now() + Duration::from_secs(86_400));
                return Err("planned".into());
            }
            "always panics" => panic!("planned"),
            _ => self.balance += 100,
        }
        Ok(())
    }
}

handles!(Account { Add, Memo, Remind, Close, Hang });

impl Handle<Add> for Account {
    type Reply = u64;

    async fn handle(&mut self, Add(amount): Add, _: &mut Context) -> u64 {
        self.balance += amount;
        self.balance
    }
}

impl Handle<Memo> for Account {
    type Reply = String;

    async fn handle(&mut self, Memo(bytes): Memo, _: &mut Context) -> String {
        self.memo = "m".repeat(bytes);
        self.memo.clone()
    }
}

impl Handle<Remind> for Account {
    type Reply = ();

    async fn handle(&mut self, Remind(name, seconds): Remind, ctx: &mut Context) {
        match seconds {
            Some(seconds) => ctx.set_alarm(name, ctx.now() + Duration::from_secs(seconds)),
            None => assert!(ctx.cancel_alarm(&name)),
        }
    }
}

impl Handle<Close> for Account {
    type Reply = u64;

    async fn handle(&mut self, _: Close, ctx: &mut Context) -> u64 {
        ctx.delete();
        self.balance
    }
}

impl Handle<Hang> for Account {
    type Reply = ();

    async fn handle(&mut self, _: Hang, _: &mut Context) {
        self.balance += 1_000;
        std::future::pending().await
    }
}

fn options(fired: &Fired) -> EntityOptions {
    EntityOptions::default().shards(1).resource(fired.clone())
}

fn register(options: EntityOptions) -> impl FnOnce(&mut Registrations) {
    |registrations| registrations.entity::<Account>(options)
}

impl Node {
    fn account(&self, key: impl std::fmt::Display) -> EntityRef<Account> {
        self.actors.get(key)
    }

    async fn balance(&self, key: impl std::fmt::Display) -> u64 {
        self.account(key).ask(Add(0)).timeout(TIMEOUT).await.expect("a reply")
    }

    async fn remind(&self, key: impl std::fmt::Display, name: &str, seconds: u64) {
        self.account(key).ask(Remind(name.into(), Some(seconds))).timeout(TIMEOUT).await.expect("a reply");
    }
}

/// Moves the time of day ahead.
fn skip(world: &World, seconds: u64) {
    world.clock.time_of_day.fetch_add(seconds, Ordering::SeqCst);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_is_saved_before_the_reply_and_a_failed_turn_changes_nothing() {
    let mut world = World::new().await;
    let options = options(&Fired::default()).handler_timeout(Duration::from_millis(100));
    let node = world.node("a", register(options)).await;
    let account = node.account("a/b\0ü");
    assert_eq!(account.ask(Add(0)).await, Ok(0));
    assert_eq!(world.stored("state"), 0, "a new entity that has not changed");

    assert_eq!(account.ask(Add(5)).await, Ok(5));
    assert_eq!(world.stored("state"), 1);
    let revision = world.store.revision();
    assert_eq!(account.ask(Add(0)).await, Ok(5));
    assert_eq!(world.store.revision(), revision, "a read writes nothing");

    let large = account.ask(Memo(STATE_BYTES_MAX)).await.expect_err("too large");
    assert!(matches!(large, CallError::NotSaved { error: StateError::OverLimit { .. }, .. }), "{large}");
    let hung = account.ask(Hang).await.expect_err("canceled");
    assert!(hung.to_string().ends_with("its handler of Hang was canceled after 100ms"), "{hung}");
    assert_eq!(account.ask(Add(1)).await, Ok(6));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alarms_wake_idle_entities_and_survive_a_crash() {
    let mut world = World::new().await;
    let fired = Fired::default();
    let idle = || register(options(&fired).idle_timeout(Duration::ZERO));
    let first = world.node_with("a", idle(), |config| config.lease = LEASE_DEFAULT).await;
    for (name, seconds) in
        [("idle", 1_000), ("moved", 2_000), ("canceled", 500), ("postponed", 500), ("postponed", 9_000)]
    {
        first.remind("k", name, seconds).await;
    }
    first.account("k").ask(Remind("canceled".into(), None)).await.expect("a reply");
    until(|| first.host.report().actors[0].instances == 0).await;

    skip(&world, 1_500);
    until(|| fired.count("idle") > 0).await;
    assert_eq!(first.balance("k").await, 100);

    let second = world.node("b", idle()).await;
    first.kill();
    skip(&world, 1_000);
    until(|| fired.count("moved") > 0).await;
    assert_eq!(second.balance("k").await, 200);
    assert_eq!(fired.count("canceled") + fired.count("postponed"), 0);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_alarm_is_repeated_and_holds_up_no_other() {
    let mut world = World::new().await;
    let fired = Fired::default();
    let node = world.node("a", register(options(&fired))).await;
    node.remind("error", "fails once", 0).await;
    node.remind("panic", "always panics", 100).await;
    node.remind("panic", "later", 200).await;
    skip(&world, 300);

    until(|| fired.count("fails once") == 2 && fired.count("later") == 1 && fired.count("always panics") >= 2).await;
    assert_eq!([node.balance("error").await, node.balance("panic").await], [100, 100]);

    let report = node.host.report();
    assert!(report.actors[0].alarm_failures_total >= 2);
    let failure = &report.failures[0].description;
    assert!(failure.starts_with("the entity account ") && failure.contains("has an alarm that failed"), "{failure}");
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_alarm_is_repeated_after_the_clock_was_set_back() {
    let mut world = World::new().await;
    let fired = Fired::default();
    skip(&world, 86_400);
    let node = world.node("a", register(options(&fired))).await;
    node.remind("error", "fails once", 0).await;
    until(|| node.host.report().actors[0].alarm_failures_total > 0).await;

    world.clock.time_of_day.store(0, Ordering::SeqCst);
    until(|| fired.count("fails once") == 2).await;
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_alarms_than_a_shard_keeps_in_memory_all_fire_once() {
    const KEYS: u64 = 1_300;
    let mut world = World::new().await;
    let fired = Fired::default();
    let node = world.node("a", register(options(&fired))).await;
    stream::iter(0..KEYS).for_each_concurrent(200, |key| node.remind(key, "due", 10_000 - key)).await;
    assert_eq!(world.stored("wakes") as u64, KEYS);

    skip(&world, 20_000);
    until(|| world.stored("wakes") == 0).await;
    assert_eq!(fired.count("due") as u64, KEYS);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotent_calls_survive_a_crash_and_count_once() {
    const CALLS: u64 = 300;
    let mut world = World::new().await;
    let options = || register(options(&Fired::default()));
    let first = world.node_with("a", options(), |config| config.lease = LEASE_DEFAULT).await;
    assert_eq!(first.balance("k").await, 0);
    let second = world.node("b", options()).await;
    let account = second.account("k");
    let add = |id: u64| account.ask(Add(1)).idempotency_key(format!("request {id}")).timeout(TIMEOUT).into_future();

    let crash = async {
        until(|| world.stored("parts") > 0).await;
        first.kill();
    };
    let read =
        async { while account.ask(Add(0)).repeatable().timeout(TIMEOUT).await.expect("no read fails") < CALLS {} };
    let (replies, (), ()) = tokio::join!(join_all((0..CALLS).map(add)), crash, read);
    let mut balances: Vec<u64> = replies.iter().map(|reply| reply.clone().expect("no call fails")).collect();
    balances.sort_unstable();
    assert_eq!(balances, Vec::from_iter(1..=CALLS));
    assert_eq!(join_all((0..CALLS).map(add)).await, replies);

    // A key belongs to one type of message, and outlives the state.
    let close = || account.ask(Close).idempotency_key("request 0");
    assert_eq!([close().await, close().await], [Ok(CALLS), Ok(CALLS)]);
    assert_eq!(add(1).await, replies[1]);
    assert_eq!(second.balance("k").await, 0);

    // After the window, nothing of the entity is left.
    skip(&world, 90_000);
    until(|| ["state", "parts", "wakes"].map(|folder| world.stored(folder)) == [0, 0, 0]).await;
    assert_eq!(add(1).await, Ok(1));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reply_that_is_too_large_to_remember_is_not_produced_again() {
    let mut world = World::new().await;
    let node = world.node("a", register(options(&Fired::default()))).await;
    let memo = |bytes| node.account("k").ask(Memo(bytes)).idempotency_key(bytes);
    for _ in 0..2 {
        assert!(memo(REMEMBERED_REPLY_BYTES_MAX - 10).await.is_ok());
    }

    assert!(memo(REMEMBERED_REPLY_BYTES_MAX).await.is_ok());
    let repeated = memo(REMEMBERED_REPLY_BYTES_MAX).await.expect_err("forgotten");
    assert!(repeated.may_have_been_handled() && repeated.to_string().contains("it was handled before"), "{repeated}");

    // These exceed the room for large replies.
    for bytes in 48_000..48_710 {
        assert!(memo(bytes).timeout(TIMEOUT).await.is_ok());
    }
    assert!(memo(48_000).await.is_ok());
    assert_eq!(memo(48_709).await, Err(repeated));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unchanged_entities_expire_unless_they_have_an_alarm() {
    let mut world = World::new().await;
    let options = options(&Fired::default()).expire_after(Duration::from_secs(1_000));
    let node = world.node("a", register(options)).await;
    for key in ["old", "touched", "reminded"] {
        node.account(key).ask(Add(1)).await.expect("a reply");
    }
    node.remind("reminded", "far", 9_000).await;
    skip(&world, 600);
    node.account("touched").ask(Add(1)).await.expect("a reply");

    skip(&world, 600);
    until(|| world.stored("state") == 2).await;
    assert_eq!([node.balance("old").await, node.balance("touched").await, node.balance("reminded").await], [0, 2, 1]);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entity_from_before_the_expiry_counts_from_its_next_call() {
    let mut world = World::new().await;
    let node = world.node("a", register(options(&Fired::default()))).await;
    assert_eq!(node.account("k").ask(Add(1)).await, Ok(1));
    node.leave().await;

    skip(&world, 5_000);
    let node = world.node("b", register(options(&Fired::default()).expire_after(Duration::from_secs(1_000)))).await;
    assert_eq!(node.balance("k").await, 1);
    skip(&world, 1_001);
    until(|| world.stored("state") == 0).await;
    world.end().await;
}

/// The account as an earlier program had it.
struct Earlier(Instance);
remote_actor!(Earlier { Add => u64 });
impl Actor for Earlier {}

impl Handler<Add> for Earlier {
    fn handle(&mut self, Add(amount): Add, ctx: &mut Ctx<Self>) -> Reply<u64> {
        self.0.persist(ctx, &amount, amount)
    }
}

fn register_earlier(registrations: &mut Registrations) {
    registrations.sharded("account", ShardOptions::default().shards(1), Earlier);
}

/// The account as a later program has it.
#[derive(Default, Serialize, Deserialize)]
struct Later {
    cents: u64,
}

impl Entity for Later {
    const NAME: &'static str = "account";
    const VERSION: u32 = 2;

    fn migrate(saved: SavedState) -> Result<Self, BoxError> {
        Ok(Self { cents: saved.decode::<Account>()?.balance * 100 })
    }
}

handles!(Later { Add });

impl Handle<Add> for Later {
    type Reply = u64;

    async fn handle(&mut self, Add(cents): Add, _: &mut Context) -> u64 {
        self.cents += cents;
        self.cents
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_is_migrated_forward_and_never_misread_by_earlier_code() {
    let mut world = World::new().await;
    let node = world.node("a", register_earlier).await;
    assert_eq!(node.account("k").ask(Add(7)).await, Ok(7));
    let keyed = node.account("k").ask(Add(7)).idempotency_key(1).timeout(Duration::from_millis(300)).await;
    assert!(keyed.expect_err("refused").to_string().contains("cannot honor an idempotency key"));
    node.leave().await;

    let node = world.node("b", register(options(&Fired::default()))).await;
    assert_eq!([node.account("k").ask(Add(1)).await, node.account("read").ask(Add(1)).await], [Ok(8), Ok(1)]);
    node.leave().await;

    let node = world.node("c", |registrations| registrations.entity::<Later>(EntityOptions::default())).await;
    assert_eq!([node.account("k").ask(Add(1)).await, node.account("read").ask(Add(0)).await], [Ok(801), Ok(100)]);
    let unknown = node.account("k").ask(Close).await.expect_err("unknown");
    assert!(matches!(unknown, CallError::BadMessage { .. }), "{unknown}");
    node.leave().await;

    // After a rollback, what the later version has only read is still usable, and the rest can be deleted.
    let node = world.node("d", register(options(&Fired::default()))).await;
    assert_eq!(node.balance("read").await, 1);
    let refused = node.account("k").ask(Add(1)).await.expect_err("a later version");
    assert!(!refused.may_have_been_handled() && refused.to_string().contains("it has version 2"), "{refused}");
    assert!(node.host.report().failures[0].description.contains("\"k\" has failed a call: cannot decode"));
    let shard = ShardToken { kind: "sharded.account".into(), number: 0, token: node.actors.shards()[0].token };
    let by_instance = state::load(&world.store, "d", Load { shard, key: "k".into() }).await;
    assert!(matches!(by_instance, Err(Denial::Failed(_))), "{by_instance:?}");
    assert_eq!(world.inspector().delete("account", "k").await, Ok(()));
    assert_eq!(node.balance("k").await, 0);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn beyond_the_quota_state_can_only_shrink() {
    let mut world = World::new().await;
    world.store.txn(Txn::put("/registry/other", vec![0; 500_000])).await.expect("written");
    let register = |registrations: &mut Registrations| {
        registrations.entity::<Account>(options(&Fired::default()));
        registrations.singleton("earlier", Earlier);
    };
    let node = world.node_with("a", register, |config| config.state_quota = 100_000).await;

    let mut saved = 0;
    let error = loop {
        match node.account(saved).ask(Memo(30_000)).await {
            Ok(_) => saved += 1,
            Err(error) => break error,
        }
    };
    assert!(saved >= 4, "only the actors' own keys count");
    assert!(matches!(error, CallError::NotSaved { error: StateError::Full(_), .. }), "{error}");
    let earlier = node.actors.singleton::<Earlier>("earlier").ask(Add(1)).await.expect_err("full");
    assert!(earlier.to_string().contains("their quota is 100000"), "{earlier}");

    for key in 0..saved {
        node.account(key).ask(Memo(1)).await.expect("it shrinks");
    }
    while node.account("new").ask(Memo(30_000)).await.is_err() {}
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_server_lists_shows_and_deletes_state() {
    let mut world = World::new().await;
    let register = |registrations: &mut Registrations| {
        registrations.entity::<Account>(options(&Fired::default()).shards(4));
        registrations.singleton("earlier", Earlier);
    };
    let node = world.node("a", register).await;
    let inspector = world.inspector();
    for key in 0..10 {
        node.account(key).ask(Add(key + 1)).await.expect("a reply");
    }
    node.remind(3, "far", 9_000).await;
    node.actors.singleton::<Earlier>("earlier").ask(Add(1)).await.expect("a reply");

    let overview = inspector.overview().await.expect("an overview");
    assert_eq!(overview.names, BTreeMap::from([("account".into(), 4), ("earlier".into(), 1)]));
    assert_eq!(overview.nodes["a"].as_ref().expect("a report").actors[0].saves_total, 11);
    let saved = inspector.read("account", "3").await.expect("saved");
    assert_eq!(rmp_serde::from_slice::<Account>(&saved.state).expect("decoded").balance, 4);
    assert_eq!(Vec::from_iter(saved.alarms.keys()), ["far"]);

    // A node that may call actors may still not inspect them, and no node reaches the state of another's shards.
    let other = world.node("other", |_| ()).await;
    let intruder = Inspector::new(other.transport.clone(), Arc::new(world.store.clone()));
    assert!(intruder.overview().await.expect("read here").nodes["a"].is_err());
    assert!(intruder.delete("account", "3").await.expect_err("refused").to_string().contains("only servers"));
    let shard = node.actors.shards().remove(0);
    let load = (("account", shard.shard, shard.token, 4, 0), BTreeMap::from([("Load", "3")]));
    let batch: Batch = rmp_serde::from_slice(&rmp_serde::to_vec(&([load], 0)).expect("encoded")).expect("a batch");
    let answers: Result<_, Denial> =
        other.transport.ask("server", COORDINATOR_PATH, &batch, TIMEOUT).await.expect("sent");
    assert!(matches!(answers.as_deref(), Ok([Err(StorageError::Fenced)])));

    // A running actor forgets its state too. Without one, the store is enough.
    assert_eq!([inspector.delete("account", "0").await, inspector.delete("earlier", "").await], [Ok(()), Ok(())]);
    assert_eq!(node.balance(0).await, 0);
    assert!(matches!(inspector.read("earlier", "").await, Err(InspectError::NotSaved { .. })));
    node.leave().await;
    until(|| other.actors.table().hosts.len() == 1).await;
    assert_eq!(inspector.delete("account", "3").await, Ok(()));

    let mut page = inspector.keys("account", None, 3).await.expect("a page");
    let mut keys = page.keys;
    while let Some(after) = page.next {
        page = inspector.keys("account", Some(&after), 3).await.expect("a page");
        keys.extend(page.keys);
    }
    keys.sort();
    assert_eq!(keys.iter().map(|(key, _)| &**key).collect::<String>(), "12456789");
    assert_eq!(inspector.keys("acount", None, 3).await, Err(InspectError::UnknownName("acount".into())));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entities_of_the_second_format_are_read() {
    let state: &[u8] = b"\x81\xa7balance\x07";
    let meta: &[u8] = b"\x85\xa7version\x01\xaachanged_ms\x01\xa6alarms\x81\xa3due\x82\xa5at_ms\x02\xa8failures\x00\
        \xa8receipts\x91\x83\xa2id\xa5Add/b\xa8until_ms\xcf\x01\0\0\0\0\0\0\0\xa5reply\xc4\x01\x06\xa5parts\x92\x04\x05";
    let part: &[u8] = b"\x91\x83\xa2id\xa5Add/a\xa8until_ms\xcf\x01\0\0\0\0\0\0\0\xa5reply\xc4\x01\x05";
    let binary = |bytes: &[u8]| [&[0xc4, bytes.len() as u8], bytes].concat();
    let record =
        [b"\x85\xa5token\x01\xa5write\x01\xa5value", &*binary(state), b"\xa4meta", &binary(meta), b"\xa7wake_ms\x02"]
            .concat();
    let stored = [
        ("state/sharded.account/0/k", record),
        ("parts/sharded.account/0/4/k", part.into()),
        ("wakes/sharded.account/0/00000000000000000002/k", Vec::new()),
        ("storage/sharded.account", "built-in".into()),
        ("storage/sharded.later", "postgres".into()),
    ];

    let mut world = World::new().await;
    let put =
        |(key, value): (&str, Vec<u8>)| Op::Put { key: format!("/phalanx/actors/{key}"), value: Bytes::from(value) };
    world.store.txn(Txn { success: stored.map(put).into(), ..Txn::default() }).await.expect("written");
    let fired = Fired::default();
    let register = |registrations: &mut Registrations| {
        registrations.entity::<Account>(options(&fired));
        registrations.entity::<Elsewhere>(EntityOptions::default().shards(1));
    };
    let node = world.node("a", register).await;

    until(|| fired.count("due") == 1).await;
    let add = |id| node.account("k").ask(Add(1)).idempotency_key(id);
    assert_eq!([add("a").await, add("b").await, add("c").await], [Ok(5), Ok(6), Ok(108)]);

    let moved = node.actors.get::<Elsewhere>("k").ask(Close).await.expect_err("another storage").to_string();
    assert!(moved.contains("later keeps its state in the storage postgres, not in built-in"), "{moved}");
    world.end().await;
}

#[derive(Default, Serialize, Deserialize)]
struct Elsewhere;

impl Entity for Elsewhere {
    const NAME: &'static str = "later";
}

handles!(Elsewhere { Close });

impl Handle<Close> for Elsewhere {
    type Reply = ();

    async fn handle(&mut self, _: Close, _: &mut Context) {}
}
