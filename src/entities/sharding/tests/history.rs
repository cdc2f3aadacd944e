//! Storages that go back in time or fail, and requests of shards that are no longer current.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use phalanx_actors::Exit;
use phalanx_test_support::Poller;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::rewinding::Database;
use super::world::{Node, TIMEOUT, World, until};
use crate::call::{Style, Target};
use crate::shard::Shard;
use crate::table::Mode;
use crate::*;

#[derive(Default)]
struct Outside {
    is_open: watch::Sender<bool>,
    waits: AtomicUsize,
}

#[derive(Serialize, Deserialize)]
enum Change {
    Add(u64),
    /// Sends the balance to the payee with the same key.
    Pay,
    /// Adds 1 when the test allows it.
    Wait,
    Delete,
}

macro_rules! account {
    ($entity:ident, $name:literal) => {
        #[derive(Default, Serialize, Deserialize)]
        struct $entity {
            balance: u64,
        }

        handles!($entity { Change });

        impl Entity for $entity {
            const NAME: &'static str = $name;
        }

        impl Handle<Change> for $entity {
            type Reply = u64;

            async fn handle(&mut self, change: Change, ctx: &mut Context) -> u64 {
                apply(&mut self.balance, change, ctx).await;
                self.balance
            }
        }
    };
}

account!(Payer, "payer");
account!(Payee, "payee");

async fn apply(balance: &mut u64, change: Change, ctx: &mut Context) {
    let key = ctx.key().to_owned();
    match change {
        Change::Add(amount) => *balance += amount,
        Change::Pay => ctx.send::<Payee>(key, Change::Add(std::mem::take(balance))),
        Change::Wait => {
            let outside = ctx.resource::<Arc<Outside>>().expect("registered").clone();
            outside.waits.fetch_add(1, Ordering::SeqCst);
            let _ = outside.is_open.subscribe().wait_for(|is_open| *is_open).await;
            *balance += 1;
        }
        Change::Delete => ctx.delete(),
    }
}

fn options(database: &Database) -> EntityOptions {
    EntityOptions::default().shards(1).handler_timeout(2 * TIMEOUT).storage(database.clone())
}

/// Starts a node for the payers, and one for the payees.
async fn start(payers: &Database, payees: &Database) -> (World, Node, Node) {
    let mut world = World::new().await;
    let a = world.node("a", |registrations| registrations.entity::<Payer>(options(payers))).await;
    let b = world.node("b", |registrations| registrations.entity::<Payee>(options(payees))).await;
    assert_eq!(balances(&a).await, [0, 0]);
    assert_eq!(balances(&b).await, [0, 0]);
    (world, a, b)
}

fn payer(node: &Node, change: Change) -> Ask<u64> {
    node.actors.get::<Payer>("ada").ask(change).timeout(TIMEOUT)
}

async fn balances(node: &Node) -> [u64; 2] {
    let payee = node.actors.get::<Payee>("ada").ask(Change::Add(0)).timeout(TIMEOUT);
    [payer(node, Change::Add(0)).repeatable().await.expect("read"), payee.repeatable().await.expect("read")]
}

async fn until_balances(node: &Node, expected: [u64; 2]) {
    Poller::new(TIMEOUT, 2).until_async("the balances", async || balances(node).await == expected).await;
}

fn shard(node: &Node, name: &str) -> Arc<Shard> {
    let (_, host) = node.actors.routes().borrow().local.clone().expect("a host");
    host.upgrade().expect("running").shard(Mode::Sharded.kind(name), "ada").expect("a shard")
}

fn has_noticed(node: &Node) -> bool {
    node.host.report().failures.iter().any(|failure| failure.description.contains("gone back in time"))
}

/// Asserts that an entity refuses a request of this shard because of its stamp.
async fn assert_refused(from: &Shard, to: &str) {
    let target = Target::new(from.site.actors.clone(), Mode::Sharded, to, "ada".into());
    let called = target.call(phalanx_transport::Packed::named("Change", &Change::Add(1)), Style::Once, TIMEOUT).await;

    let error = called.map(drop).expect_err("refused");
    assert!(!error.may_have_been_handled() && error.to_string().contains("its sender has just moved"), "{error}");
}

#[tokio::test]
async fn all_nodes_start_again_from_a_restored_storage_without_a_call() {
    let database = Database::new();
    let (world, a, b) = start(&database, &database.connect()).await;
    assert_eq!(payer(&a, Change::Add(100)).await, Ok(100));
    let backup = database.backup();
    assert_eq!(payer(&a, Change::Pay).await, Ok(0));
    until_balances(&a, [0, 100]).await;
    let mut events = a.actors.subscribe::<u64>("events").await.expect("subscribed");

    database.restore(backup);
    until(|| has_noticed(&a) && has_noticed(&b)).await;
    assert_eq!(balances(&a).await, [100, 0]);
    assert_eq!(events.recv().await, Err(TopicError::Missed));
    world.end().await;
}

#[tokio::test]
async fn a_send_that_is_pending_again_is_delivered_again() {
    let database = Database::new();
    let payees = database.connect();
    let (world, a, b) = start(&database, &payees).await;
    payees.faults.is_hanging.send_replace(true);
    assert_eq!([payer(&a, Change::Add(100)).await, payer(&a, Change::Pay).await], [Ok(100), Ok(0)]);
    let backup = database.backup();
    payees.faults.is_hanging.send_replace(false);
    until_balances(&a, [0, 100]).await;

    database.restore(backup);
    until(|| has_noticed(&a) && has_noticed(&b)).await;
    until_balances(&a, [0, 100]).await;
    world.end().await;
}

#[tokio::test]
async fn a_send_that_only_its_senders_storage_brings_back_waits_for_an_operator() {
    let payers = Database::new();
    let payees = Database::new();
    let (world, a, b) = start(&payers, &payees).await;
    payees.faults.is_hanging.send_replace(true);
    assert_eq!([payer(&a, Change::Add(100)).await, payer(&a, Change::Pay).await], [Ok(100), Ok(0)]);
    let backup = payers.backup();
    payees.faults.is_hanging.send_replace(false);
    until_balances(&a, [0, 100]).await;

    let has_dropped_receipt = async || {
        world.clock.time_of_day.fetch_add(100, Ordering::SeqCst);
        let record = shard(&b, "payee").site.storage.as_ref().expect("an entity").load("ada").await;
        record.expect("read").is_some_and(|record| record.wake_ms.is_none())
    };
    Poller::new(TIMEOUT, 100).until_async("the audit", has_dropped_receipt).await;

    payers.restore(backup);
    let held = || {
        let mut failing = a.host.report().failing.into_iter();
        failing.find(|work| work.last_error.as_ref().is_some_and(|error| error.contains("may have been restored")))
    };
    until(|| held().is_some()).await;
    assert_eq!(balances(&a).await, [0, 100]);

    let id = held().expect("listed").id;
    world.inspector().repair("payer", "ada", id, Repair::Retry).await.expect("retried");
    let failures = || a.host.report().actors[0].delivery_failures_total;
    let before = failures();
    until(|| failures() > before).await;

    world.inspector().repair("payer", "ada", id, Repair::ForceRetry).await.expect("released");
    until_balances(&a, [0, 200]).await;
    world.end().await;
}

#[tokio::test]
async fn no_request_passes_between_two_histories_before_a_node_has_noticed() {
    let database = Database::new();
    let payees = database.connect();
    let (world, a, b) = start(&database, &payees).await;

    payees.faults.is_hanging.send_replace(true);
    database.restart();
    assert_eq!(payer(&b, Change::Add(5)).idempotency_key(1).await, Ok(5));
    let [new, old] = [shard(&a, "payer"), shard(&b, "payee")];
    tokio::join!(assert_refused(&new, "payee"), assert_refused(&old, "payer"));

    payees.faults.is_hanging.send_replace(false);
    assert_eq!(balances(&a).await, [5, 0]);
    world.end().await;
}

#[tokio::test]
async fn sends_pass_between_two_storages_also_after_one_has_restarted() {
    let payers = Database::new();
    let (world, a, _b) = start(&payers, &Database::new()).await;

    for round in 1..=2 {
        assert_eq!(payer(&a, Change::Add(5)).idempotency_key(round).await, Ok(5));
        assert_eq!(payer(&a, Change::Pay).await, Ok(0));
        until_balances(&a, [0, 5 * round]).await;
        payers.restart();
    }
    world.end().await;
}

#[tokio::test]
async fn an_earlier_owner_is_refused_but_a_handle_that_its_handler_kept_works() {
    let database = Database::new();
    let (world, a, b) = start(&database, &database).await;
    let earlier = shard(&a, "payer");

    earlier.end(&Exit::Shutdown);
    until(|| b.actors.shards().iter().any(|shard| shard.name == "payer" && shard.token > earlier.site.shard.token))
        .await;
    assert_refused(&earlier, "payee").await;
    assert_eq!(earlier.site.program_actors.get::<Payee>("ada").ask(Change::Add(2)).await, Ok(2));
    world.end().await;
}

#[tokio::test]
async fn an_idempotent_call_that_restarts_keep_cutting_off_is_not_set_aside() {
    let database = Database::new();
    let outside = Arc::new(Outside::default());
    let mut world = World::new().await;
    let options = options(&database).resource(outside.clone());
    let node = world.node("a", |registrations| registrations.entity::<Payer>(options)).await;

    let call = tokio::spawn(payer(&node, Change::Wait).idempotency_key(1));
    for waits in 1..=4 {
        until(|| outside.waits.load(Ordering::SeqCst) >= waits).await;
        database.restart();
        node.actors.get::<Payer>("other").saved().await.expect("read");
    }
    outside.is_open.send_replace(true);
    assert_eq!(call.await.expect("no panic"), Ok(1));
    world.end().await;
}

#[tokio::test]
async fn a_send_whose_saves_exceed_the_quota_is_not_set_aside() {
    let mut world = World::new().await;
    let options = || EntityOptions::default().shards(1);
    let a = world.node("a", |registrations| registrations.entity::<Payer>(options())).await;
    let register_payee = |registrations: &mut Registrations| registrations.entity::<Payee>(options());
    let _b = world.node_with("b", register_payee, |config| config.state_quota = 0).await;
    assert_eq!(payer(&a, Change::Add(5)).await, Ok(5));
    assert_eq!(payer(&a, Change::Pay).await, Ok(0));

    let has_failed_often = || {
        world.clock.time_of_day.fetch_add(1, Ordering::SeqCst);
        a.host.report().failing.iter().any(|work| work.attempts >= 5)
    };
    Poller::new(TIMEOUT, 100).until("five attempts", has_failed_often).await;

    let work = a.host.report().failing.remove(0).to_string();
    assert!(work.contains("actor_state_quota"), "{work}");
    world.end().await;
}

#[tokio::test]
async fn calls_and_health_name_a_storage_that_is_down() {
    let database = Database::new();
    let (world, a, b) = start(&database, &Database::new()).await;
    let set_fault = |fault: Option<StorageError>| {
        database.faults.reads.lock().clone_from(&fault);
        *database.faults.writes.lock() = fault;
    };
    set_fault(Some(StorageError::Unavailable("connection refused".into())));

    // The host is called directly, since a caller's own timeout could come first on a busy machine.
    let call = |key: &str| {
        let (_, host) = a.actors.routes().borrow().local.clone().expect("a host");
        let request = wire::Request {
            kind: Mode::Sharded.kind("payer"),
            key: key.to_owned(),
            timeout_ms: 3_000,
            is_nested: false,
            is_blocking: false,
            is_one_way: false,
            idempotency_key: None,
            span: None,
            trace: None,
            message: phalanx_transport::Packed::named("Change", &Change::Add(1)).expect("encoded"),
            origin: wire::Origin::default(),
            stamp: None,
        };
        let (ticket, answer) = ticket::Ticket::awaited(None);
        host.upgrade().expect("running").submit("b", request, spans::Caller::None, ticket).expect("queued");
        answer
    };
    let (saving, loading) = tokio::join!(call("ada"), call("new"));
    assert!(matches!(&saving, Err(wire::Refusal::BadReply(why)) if why.contains("connection refused")), "{saving:?}");
    for unhandled in [loading, call("ada").await] {
        let is_named = matches!(&unhandled, Err(wire::Refusal::Unavailable(why)) if why.contains("connection refused"));
        assert!(is_named, "{unhandled:?}");
    }

    let problem = a.host.problem().expect("a problem");
    assert_eq!(problem.to_string(), "the storage memory of the entity payer is unusable: connection refused");
    assert_eq!((problem.is_fatal(), b.host.problem()), (false, None));

    set_fault(None);
    until(|| a.host.problem().is_none()).await;
    assert_eq!(balances(&b).await, [1, 0]);
    assert!(!database.has_record("new"));
    world.end().await;
}

#[tokio::test]
async fn a_storage_that_refuses_writes_or_hangs_is_a_problem_without_calls() {
    let database = Database::new();
    *database.faults.writes.lock() = Some(StorageError::Failed("another cluster".into()));
    let mut world = World::new().await;
    let node = world.node("a", |registrations| registrations.entity::<Payer>(options(&database))).await;
    let reports = |text: &str| node.host.problem().is_some_and(|problem| problem.to_string().contains(text));

    until(|| reports("another cluster")).await;
    *database.faults.writes.lock() = None;
    until(|| node.host.problem().is_none()).await;
    database.faults.is_hanging.send_replace(true);
    until(|| reports("it does not answer")).await;
    world.end().await;
}

#[tokio::test]
async fn a_deleted_record_stays_for_as_long_as_a_lost_save_could_arrive() {
    let database = Database::new();
    let (world, a, _b) = start(&database, &database).await;
    let skip_a_day = async || {
        world.clock.time_of_day.fetch_add(86_400, Ordering::SeqCst);
        a.actors.catch_up(&["payer".into()], world.clock.now()).await.expect("caught up");
    };

    database.faults.loses_save.store(true, Ordering::SeqCst);
    for key in ["ada", "bob"] {
        for change in [Change::Add(1), Change::Delete] {
            assert_eq!(a.actors.get::<Payer>(key).ask(change).await, Ok(1));
        }
    }
    skip_a_day().await;
    assert_eq!(["ada", "bob"].map(|key| database.has_record(key)), [true, false]);

    database.restart();
    a.actors.get::<Payer>("ada").saved().await.expect("read");
    skip_a_day().await;
    assert!(!database.has_record("ada"));
    world.end().await;
}

#[tokio::test]
async fn each_restore_of_the_store_has_its_own_history_and_revokes_the_tokens() {
    let database = Database::new();
    let (world, _a, _b) = start(&database, &database).await;
    let mut copies = [world.store.copy().await.expect("a copy"), world.store.copy().await.expect("a copy")];

    copies.iter_mut().for_each(begin_history);
    assert_ne!(copies[0].get(records::HISTORY_KEY), copies[1].get(records::HISTORY_KEY));
    let shards = copies[0].prefix(records::SHARDS).map(|stored| records::decode::<records::ShardRecord>(&stored));
    assert_eq!(shards.map(|shard| shard.expect("decoded").session).collect::<Vec<_>>(), [0, 0]);
    world.end().await;
}
