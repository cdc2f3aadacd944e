//! Entities on PostgreSQL, through the loss of a node, of the database, and of the whole cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use phalanx::entities::{BoxError, Context, Entity, EntityOptions, Handle};
use phalanx::{App, Cluster, Postgres};
use serde::{Deserialize, Serialize};

use super::server::Server;
use super::{POLLER, WITHIN, manual_sql};

const CARTS: usize = 6;
/// More than the built-in store accepts.
const NOTE_BYTES: usize = 100 << 10;

#[derive(Default, Serialize, Deserialize)]
struct Cart {
    items: u64,
    note: String,
}

/// Adds an item, and returns their number.
#[derive(Serialize, Deserialize)]
struct Add;

/// Sets an alarm.
#[derive(Serialize, Deserialize)]
struct Remind;

/// The carts whose alarms have fired. While it is `None`, alarms postpone themselves.
type Reminded = Arc<Mutex<Option<BTreeSet<String>>>>;

impl Entity for Cart {
    const NAME: &'static str = "cart";

    async fn alarm(&mut self, name: &str, ctx: &mut Context) -> Result<(), BoxError> {
        let reminded = ctx.resource::<Reminded>().expect("a resource").clone();
        match reminded.lock().as_mut() {
            Some(carts) => drop(carts.insert(ctx.key().to_owned())),
            None => ctx.set_alarm(name, ctx.now() + Duration::from_millis(500)),
        }
        Ok(())
    }
}

phalanx::handles!(Cart { Add, Remind });

impl Handle<Add> for Cart {
    type Reply = u64;

    async fn handle(&mut self, _: Add, _: &mut Context) -> u64 {
        self.note = "x".repeat(NOTE_BYTES);
        self.items += 1;
        self.items
    }
}

impl Handle<Remind> for Cart {
    type Reply = ();

    async fn handle(&mut self, _: Remind, ctx: &mut Context) {
        ctx.set_alarm("remind", ctx.now());
    }
}

async fn start(nodes: u32, storage: &Postgres, reminded: &Reminded) -> Cluster {
    let options = EntityOptions::default().shards(6).storage(storage.clone()).resource(reminded.clone());
    Cluster::builder().nodes(nodes).app(App::new().entity_with::<Cart>(options)).start().await.expect("started")
}

async fn add(cluster: &Cluster, cart: usize, item: u64) -> u64 {
    let cart = cluster.actors("n1").expect("a node").get::<Cart>(cart);
    cart.ask(Add).idempotency_key(item).timeout(WITHIN).await.expect("added")
}

async fn set_alarms(cluster: &Cluster, reminded: &Reminded) {
    *reminded.lock() = None;
    for cart in 0..CARTS {
        let cart = cluster.actors("n1").expect("a node").get::<Cart>(cart);
        let sets = async || cart.ask(Remind).await;
        POLLER.until_async("the alarm is set", sets).await;
    }
}

async fn await_alarms(reminded: &Reminded) {
    *reminded.lock() = Some(BTreeSet::new());
    POLLER.until("all alarms fire", || reminded.lock().as_ref().is_some_and(|carts| carts.len() == CARTS)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entities_survive_a_node_the_database_and_their_cluster() {
    let Some(mut server) = Server::new().await else { return };
    let storage = server.storage().await;
    let reminded = Reminded::default();
    let cluster = start(3, &storage, &reminded).await;
    set_alarms(&cluster, &reminded).await;

    let actors = cluster.actors("n1").expect("a node");
    assert_eq!(actors.keys::<Cart>("", Some("1"), 3).await.expect("listed"), ["2", "3", "4"]);
    assert_eq!(actors.keys::<Cart>("5", None, 3).await.expect("listed"), ["5"]);

    // Each cart is called without a pause, until the faults have set the last item.
    let added = AtomicU64::new(0);
    let last_item = AtomicU64::new(u64::MAX);
    let fill = async |cart| {
        let mut item = 0;
        while item < last_item.load(Ordering::SeqCst) {
            item += 1;
            assert_eq!(add(&cluster, cart, item).await, item);
            added.fetch_max(item, Ordering::SeqCst);
        }
    };
    let faults = async {
        POLLER.until("items are added", || added.load(Ordering::SeqCst) > 3).await;
        let owners = cluster.actors("n1").expect("a node");
        let on_n2 = || owners.shards().iter().any(|shard| shard.node == "n2");
        POLLER.until("n2 has a shard", on_n2).await;
        cluster.kill_node("n2").await.expect("killed");

        server.crash();
        server.start(&[]).await;
        last_item.store(added.load(Ordering::SeqCst) + 5, Ordering::SeqCst);
    };
    tokio::join!(join_all((0..CARTS).map(fill)), faults);
    await_alarms(&reminded).await;
    let large = format!("SELECT count(*)::text FROM phalanx_entities WHERE octet_length(state) > {NOTE_BYTES}");
    assert_eq!(server.select(&large).await, CARTS.to_string());

    set_alarms(&cluster, &reminded).await;
    cluster.shutdown().await.expect("shut down");
    // A cluster that has run for long has high tokens.
    server
        .execute("UPDATE phalanx_shards SET token = token + 1e9; UPDATE phalanx_entities SET token = token + 1e9")
        .await;

    let cluster = start(1, &storage, &reminded).await;
    let cart = cluster.actors("n1").expect("a node").get::<Cart>(0);
    let error = cart.ask(Add).timeout(WITHIN).await.expect_err("refused").to_string();
    assert!(error.contains("another cluster has claimed cart in PostgreSQL"), "{error}");
    cluster.shutdown().await.expect("shut down");

    server.execute(manual_sql("token = 0")).await;
    let cluster = start(1, &storage, &reminded).await;
    await_alarms(&reminded).await;
    for cart in 0..CARTS {
        assert_eq!(add(&cluster, cart, 1).await, 1, "the first call is remembered");
        assert_eq!(add(&cluster, cart, 0).await, last_item.load(Ordering::SeqCst) + 1);
    }
    cluster.shutdown().await.expect("shut down");
}
