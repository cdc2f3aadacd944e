//! An idempotency key lasts a day, and its receipt never takes room that state needs.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::future::join_all;
use phalanx_store::{Op, Store, Txn};
use serde::{Deserialize, Serialize};

use super::rewinding::Database;
use super::world::{Node, TIMEOUT, World, until};
use crate::storage::{AddReceipts, LookupBatch, SweepReceipts};
use crate::wire::{COORDINATOR_PATH, Denial};
use crate::*;

const TEN_MINUTES: u64 = 600;
const DAY: u64 = 86_400;

#[derive(Default, Serialize, Deserialize)]
struct Till {
    total: u64,
}

#[derive(Serialize, Deserialize)]
enum Do {
    Add(u64),
    /// Adds 1, and replies with this many bytes.
    Print(usize),
    /// Asks the till `inner` to add 1, and then panics unless its own total is above 0.
    Forward,
    Close,
}

impl Entity for Till {
    const NAME: &'static str = "till";
}

handles!(Till { Do });

impl Handle<Do> for Till {
    type Reply = (u64, String);

    async fn handle(&mut self, message: Do, ctx: &mut Context) -> Self::Reply {
        match message {
            Do::Add(amount) => self.total += amount,
            Do::Print(bytes) => {
                self.total += 1;
                return (self.total, "x".repeat(bytes));
            }
            Do::Forward => {
                let reply = ctx.get::<Till>("inner").ask(Do::Add(1)).timeout(TIMEOUT).await.expect("a reply");
                assert!(self.total > 0, "planned");
                return reply;
            }
            Do::Close => ctx.delete(),
        }
        (self.total, String::new())
    }
}

fn register(options: EntityOptions) -> impl FnOnce(&mut Registrations) {
    |registrations| registrations.entity::<Till>(options.shards(1))
}

async fn start(world: &mut World, name: &str) -> Node {
    world.node(name, register(EntityOptions::default())).await
}

async fn call(node: &Node, key: &str, id: impl std::fmt::Display, message: Do) -> Result<u64, CallError> {
    let reply = node.actors.get::<Till>(key).ask(message).idempotency_key(id).timeout(TIMEOUT).await;
    reply.map(|(total, _)| total)
}

fn skip(world: &World, seconds: u64) {
    world.clock.time_of_day.fetch_add(seconds, Ordering::SeqCst);
}

/// Waits until the entities have given up their receipts, and the archive has this many.
async fn until_archived(world: &World, count: usize) {
    until(|| world.stored("expiries") == count && world.stored("parts") == count && world.stored("wakes") == 0).await;
}

fn has_reported(node: &Node) -> bool {
    node.host.report().failures.iter().any(|failure| failure.description.contains("forgotten idempotency keys early"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_lasts_a_day_in_a_record_of_its_own() {
    const CALLS: usize = 700;
    let mut world = World::new().await;
    let first = start(&mut world, "a").await;
    let pay_all = async |node: &Node| join_all((0..CALLS).map(|id| call(node, "k", id, Do::Add(1)))).await;
    let replies = pay_all(&first).await;

    skip(&world, TEN_MINUTES);
    until_archived(&world, CALLS).await;
    assert_eq!(pay_all(&first).await, replies, "the instance had found its archive empty");
    first.leave().await;

    let second = start(&mut world, "b").await;
    skip(&world, DAY - 2 * TEN_MINUTES);
    assert_eq!(pay_all(&second).await, replies);
    assert!(matches!(call(&second, "k", 0, Do::Add(2)).await, Err(CallError::BadMessage { .. })));
    assert_eq!(call(&second, "other", 0, Do::Add(2)).await, Ok(2));

    skip(&world, 2 * TEN_MINUTES);
    assert_eq!(call(&second, "k", 0, Do::Add(1)).await, Ok(CALLS as u64 + 1));
    until(|| world.stored("expiries") == 1 && world.stored("parts") == 1).await;
    assert!(!has_reported(&second));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_outlives_its_entity() {
    let mut world = World::new().await;
    let node = start(&mut world, "a").await;
    assert_eq!([call(&node, "k", "pay", Do::Add(5)).await, call(&node, "k", "end", Do::Close).await], [Ok(5), Ok(5)]);

    skip(&world, TEN_MINUTES);
    until_archived(&world, 2).await;
    assert_eq!(call(&node, "k", "pay", Do::Add(5)).await, Ok(5));
    assert_eq!(world.stored("state"), 0);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_retry_repeats_no_ask_of_its_failed_attempt() {
    let mut world = World::new().await;
    let node = start(&mut world, "a").await;
    assert!(matches!(call(&node, "outer", "order", Do::Forward).await, Err(CallError::Exited { .. })));

    // Nobody can repeat a call without a key, so the receipt of its ask is not archived.
    let outer = node.actors.get::<Till>("outer");
    outer.ask(Do::Add(1)).timeout(TIMEOUT).await.expect("a reply");
    assert_eq!(outer.ask(Do::Forward).timeout(TIMEOUT).await.map(|(total, _)| total), Ok(2));

    skip(&world, TEN_MINUTES);
    until_archived(&world, 1).await;
    assert_eq!(call(&node, "outer", "order", Do::Forward).await, Ok(1));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_oldest_keys_give_way_when_room_is_short() {
    let mut world = World::new().await;
    let node = world.node_with("a", register(EntityOptions::default()), |config| config.state_quota = 150_000).await;
    for id in 1..=12 {
        assert_eq!(call(&node, &format!("k{id}"), id, Do::Print(10_000)).await, Ok(1));
        skip(&world, 10);
    }

    skip(&world, TEN_MINUTES);
    until(|| has_reported(&node) && world.stored("wakes") == 0).await;
    assert!(world.stored("expiries") < 10);
    assert_eq!(call(&node, "k12", 12, Do::Print(10_000)).await, Ok(1));
    assert_eq!(call(&node, "k1", 1, Do::Print(10_000)).await, Ok(2));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_an_archive_an_entity_holds_its_keys_up_to_a_limit() {
    const LARGE: usize = 40_000;
    let mut world = World::new().await;
    let database = Database::new();
    let node = world.node("a", register(EntityOptions::default().storage(database.clone()))).await;
    assert_eq!([call(&node, "k", "pay", Do::Add(5)).await, call(&node, "k", "end", Do::Close).await], [Ok(5), Ok(5)]);
    for id in 1..=450 {
        assert_eq!(call(&node, "busy", id, Do::Print(LARGE)).await, Ok(id));
    }
    assert!(!has_reported(&node));

    skip(&world, TEN_MINUTES);
    until(|| has_reported(&node)).await;
    assert_eq!(call(&node, "k", "pay", Do::Add(5)).await, Ok(5));
    assert_eq!(call(&node, "busy", 100, Do::Print(LARGE)).await, Ok(100));
    assert_eq!(call(&node, "busy", 1, Do::Print(LARGE)).await, Ok(451));

    skip(&world, DAY);
    until(|| !database.has_record("k")).await;
    world.end().await;
}

fn request<T: serde::de::DeserializeOwned>(fields: impl Serialize) -> T {
    rmp_serde::from_slice(&rmp_serde::to_vec(&fields).expect("encoded")).expect("a request")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_whose_clock_is_ahead_deletes_no_receipts() {
    let mut world = World::new().await;
    let register = |all: &mut Registrations| all.entity::<Till>(EntityOptions::default().shards(2));
    let nodes = [world.node("a", register).await, world.node("b", register).await];
    let shard_of = |node: &Node| node.actors.shards().into_iter().find(|shard| *shard.node == **node.transport.node());
    until(|| nodes.iter().all(|node| shard_of(node).is_some())).await;
    call(&nodes[0], "k", "pay", Do::Add(5)).await.expect("a reply");
    skip(&world, TEN_MINUTES);
    until_archived(&world, 1).await;

    for (node, now_ms) in nodes.iter().zip([0, u64::MAX]) {
        let shard = shard_of(node).expect("a shard");
        let sweep: SweepReceipts = request((("till", shard.shard, shard.token, 2, 0), now_ms, u64::MAX));
        assert_eq!(node.transport.ask("server", COORDINATOR_PATH, &sweep, TIMEOUT).await, Ok(Ok(Swept::Done)));
    }
    assert_eq!(world.stored("expiries"), 1);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_owner_of_a_shard_reaches_its_receipts() {
    let mut world = World::new().await;
    let node = start(&mut world, "a").await;
    call(&node, "k", "pay", Do::Add(5)).await.expect("a reply");
    let claim = ("till", 0, node.actors.shards()[0].token, 1, 0);
    let other = world.node("other", |_| ()).await.transport;

    let add: AddReceipts = request((claim, "k", [ReceiptRecord::new(1, 1, Bytes::new())]));
    assert_eq!(other.ask("server", COORDINATOR_PATH, &add, TIMEOUT).await, Ok(Err(Denial::Forbidden)));
    let sweep: SweepReceipts = request((claim, u64::MAX, 0));
    assert_eq!(other.ask("server", COORDINATOR_PATH, &sweep, TIMEOUT).await, Ok(Err(Denial::Forbidden)));

    let find: LookupBatch = request(([(claim, std::collections::BTreeMap::from([("FindReceipts", ("k", [1]))]))], 0));
    let answers = other.ask("server", COORDINATOR_PATH, &find, TIMEOUT).await.expect("sent");
    assert!(matches!(answers.as_deref(), Ok([Err(StorageError::Fenced)])));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archived_receipts_of_the_first_format_are_read() {
    // The call `Do/pay` to the till `k`, with the reply `(5, "")` and no digest.
    let value: &[u8] = b"\x94\xa6Do/pay\xcf\x01\0\0\0\0\0\0\0\xc4\x03\x92\x05\xa0\xc0";
    let key = "/phalanx/actors/parts/receipts/b18d18ddcebfedf4/d589a0911669a4cc/0100000000000000".to_owned();

    let mut world = World::new().await;
    let success = vec![Op::Put { key, value: value.into() }];
    world.store.txn(Txn { success, ..Txn::default() }).await.expect("written");
    let node = start(&mut world, "a").await;

    assert_eq!([call(&node, "k", "pay", Do::Add(1)).await, call(&node, "k", "new", Do::Add(1)).await], [Ok(5), Ok(1)]);
    world.end().await;
}
