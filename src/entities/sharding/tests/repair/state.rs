//! Replacing the state of an entity.

use std::collections::BTreeMap;

use bytes::Bytes;
use phalanx_store::{Consistency, RangeRequest, Store, Txn};

use super::*;
use crate::records::{self, StateRecord, encode};

fn field(name: &str, value: impl Serialize) -> Bytes {
    encode(&BTreeMap::from([(name, value)]))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_unchanged_state_is_replaced_and_only_by_one_that_loads() {
    let mut bank = Bank::new().await;
    let node = bank.node("a").await;
    let give = || node.actors.get::<Purse>("k").ask(Order::Give(vec![1])).idempotency_key(1);
    order(&node, "k", Order::Remind(60)).await;
    let outdated = bank.inspector.read("purse", "k").await.expect("saved").revision;
    assert_eq!(give().await, Ok(-1));
    until(|| gauges(&node) == [1, 0, 0]).await;

    let pending = bank.list(all()).await;
    let revision = bank.inspector.read("purse", "k").await.expect("saved").revision;
    let good = field("balance", 50);
    assert_error(bank.inspector.replace("purse", "k", &outdated, good.clone()).await, "has changed");
    assert_error(bank.inspector.replace("purse", "absent", &revision, good.clone()).await, "has changed");
    assert_error(bank.agent().await.replace("purse", "k", &revision, good.clone()).await, "only servers");

    let bad = [
        (Bytes::new(), "one MessagePack value"),
        (Bytes::from(good.repeat(2)), "one MessagePack value"),
        (field("balance", "50"), "cannot load the new state"),
        (field("ballance", 50), "does not know the field ballance"),
        (field("note", "x".repeat(STATE_BYTES_MAX)), "limit"),
    ];
    for (state, expected) in bad {
        assert_error(bank.inspector.replace("purse", "k", &revision, state).await, expected);
    }

    assert_eq!(bank.inspector.replace("purse", "k", &revision, good.clone()).await, Ok(()));
    assert_eq!(bank.inspector.read("purse", "k").await.expect("saved").state, good);
    assert_eq!(give().await, Ok(-1), "its receipt stays");
    assert_eq!(order(&node, "k", Order::Read).await, 50);
    assert_eq!(bank.list(all()).await, pending);
    bank.world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undecodable_state_shows_in_its_alarm_and_can_be_replaced() {
    let mut bank = Bank::new().await;
    let node = bank.node("a").await;
    order(&node, "k", Order::Remind(60)).await;
    node.host.stop().await;

    let states = RangeRequest::prefix(&records::states_of("sharded.purse"));
    let stored = bank.world.store.range(states, Consistency::Local).await.expect("read").kvs.remove(0);
    let damaged = StateRecord { value: field("balance", "many"), ..records::decode(&stored).expect("a record") };
    bank.world.store.txn(Txn::put(stored.key.to_string(), encode(&damaged))).await.expect("written");

    bank.open();
    bank.skip(60);
    let node = bank.node("b").await;
    let is_failing = || {
        bank.skip(1);
        gauges(&node) == [0, 0, 1]
    };
    until(is_failing).await;
    let alarm = bank.list(all().failing()).await.remove(0);
    assert!(alarm.to_string().contains("cannot decode its saved state"), "{alarm}");

    let revision = bank.inspector.read("purse", "k").await.expect("saved").revision;
    assert_eq!(bank.inspector.replace("purse", "k", &revision, field("balance", 5)).await, Ok(()));
    until(|| !is_failing()).await;
    assert_eq!(order(&node, "k", Order::Read).await, 105);
    bank.world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_actor_that_is_no_entity_is_not_repaired() {
    struct Plain;
    impl phalanx_actors::Actor for Plain {}
    remote_actor!(Plain {});

    let mut bank = Bank::new().await;
    let node = bank.world.node("a", |registrations| registrations.singleton("plain", |_| Plain)).await;
    until(|| node.host.report().actors[0].shards == 1).await;

    assert_error(bank.inspector.replace("plain", "", "", field("balance", 5)).await, "does not implement `Entity`");
    assert!(bank.list(all().name("plain")).await.is_empty());
    bank.world.end().await;
}
