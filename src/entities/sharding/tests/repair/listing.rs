//! The list of pending work is complete, or an error.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn work_is_filtered_and_paged_also_for_deleted_senders_and_without_a_node() {
    let mut bank = Bank::new().await;
    let node = bank.node("a").await;
    for key in ["", "k", "k/1", "deleted"] {
        order(&node, key, Order::Give(vec![1; 6])).await;
        order(&node, key, Order::Remind(60)).await;
    }
    order(&node, "deleted", Order::Delete).await;
    until(|| gauges(&node) == [4, 20, 0]).await;

    node.host.stop().await;
    until(|| bank.world.stored("hosts") == 0).await;
    bank.skip(5);

    let filters = [
        (all(), 27),
        (all().message("Pay"), 24),
        (all().message("Order"), 0),
        (all().failing(), 4),
        (all().name("purse").key("k"), 7),
    ];
    for (filter, count) in filters {
        let mut page = bank.inspector.pending(&filter, None, 4).await.expect("a page");
        let mut items = page.items;
        while let Some(after) = page.next {
            page = bank.inspector.pending(&filter, Some(&after), 4).await.expect("a page");
            assert!((1..=4).contains(&page.items.len()));
            items.extend(page.items);
        }

        let ids: BTreeSet<WorkId> = items.iter().map(|work| work.id).collect();
        assert_eq!([items.len(), ids.len()], [count; 2], "{filter:?}");
    }

    let sends = bank.list(all().key("deleted")).await;
    assert!(
        sends[0].to_string().starts_with(r#"the entity purse "deleted" cannot deliver Pay to the entity purse "to": "#)
    );
    assert_eq!((sends[0].age_ms, sends[0].attempts), (5_000, 1));
    assert_eq!((sends[1].next_attempt_ms, sends[1].is_failing), (None, false));
    assert_error(bank.repair(&sends[0], Repair::Discard).await, "no node runs");
    assert_error(bank.inspector.pending(&all().name("purs"), None, 1).await, "no entity or singleton named");

    for key in ["k", "deleted"] {
        assert_eq!(bank.inspector.delete("purse", key).await, Ok(()));
    }
    assert_eq!([bank.list(all()).await.len(), bank.world.stored("parts")], [14, 12]);
    bank.world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_report_has_bounded_details_and_exact_totals() {
    let mut bank = Bank::new().await;
    let node = bank.node("a").await;
    for key in 0..25 {
        order(&node, &key.to_string(), Order::Remind(0)).await;
    }

    until(|| gauges(&node) == [0, 0, 25]).await;
    assert_eq!(node.host.report().failing.len(), 20);
    assert_eq!(bank.inspector.delete("purse", "0").await, Ok(()));
    assert_eq!(gauges(&node), [0, 0, 24]);

    let successor = bank.node("b").await;
    node.host.drain().await;
    bank.skip(1);
    until(|| gauges(&node) == [0, 0, 0] && gauges(&successor) == [0, 0, 24]).await;
    bank.world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wake_that_moves_behind_a_scan_is_listed_and_an_unreachable_shard_is_an_error() {
    let storage = Pausing::default();
    let filler = Record { wake_ms: Some(1_000_100_000), ..Record::default() };
    storage.records.lock().extend((0..PAGE_KEYS_MAX).map(|key| (format!("z{key}"), filler.clone())));

    let mut bank = Bank::new().await;
    let node = bank.node_with("a", EntityOptions::default().shards(1).storage(storage.clone())).await;
    order(&node, "k", Order::Remind(200)).await;
    order(&node, "zz", Order::Remind(200)).await;

    let moving = async {
        storage.paused.notified().await;
        order(&node, "k", Order::Remind(50)).await;
        until(|| node.unanswered() == 0).await;
        storage.resumed.send_replace(true);
    };
    let (listed, ()) = tokio::join!(bank.list(all()), moving);
    assert_eq!(Vec::from_iter(listed.iter().map(|work| &*work.key)), ["k", "zz"]);

    assert_error(bank.agent().await.pending(&all(), None, 1).await, "only servers");
    node.host.stop().await;
    assert!(matches!(bank.inspector.pending(&all(), None, 1).await, Err(InspectError::Unavailable(_))));

    until(|| bank.world.stored("hosts") == 0).await;
    assert_error(bank.inspector.pending(&all(), None, 1).await, "list the other entities by their names");
    bank.world.end().await;
}

/// The storage of one shard, which pauses before the second page of its wakes.
#[derive(Clone, Default)]
struct Pausing {
    records: Arc<Mutex<BTreeMap<String, Record>>>,
    paused: Arc<Notify>,
    resumed: tokio::sync::watch::Sender<bool>,
}

type Reply<'a, T> = BoxFuture<'a, Result<T, StorageError>>;

impl Storage for Pausing {
    fn name(&self) -> &str {
        "pausing"
    }

    fn state_bytes_max(&self) -> usize {
        1 << 20
    }

    fn claim<'a>(&'a self, _: &'a Claim) -> Reply<'a, ()> {
        Box::pin(ready(Ok(())))
    }

    fn load<'a>(&'a self, _: &'a Claim, key: &'a str) -> Reply<'a, Option<Record>> {
        Box::pin(ready(Ok(self.records.lock().get(key).cloned())))
    }

    fn load_part<'a>(&'a self, _: &'a Claim, _: &'a str, _: u64) -> Reply<'a, Option<Bytes>> {
        Box::pin(ready(Ok(None)))
    }

    fn save<'a>(&'a self, _: &'a Claim, write: &'a Write) -> Reply<'a, ()> {
        self.records.lock().insert(write.key.clone(), write.record.clone().unwrap_or_default());
        Box::pin(ready(Ok(())))
    }

    fn wakes<'a>(&'a self, _: &'a Claim, after: Option<&'a Wake>, limit: usize) -> Reply<'a, Vec<Wake>> {
        Box::pin(async move {
            if after.is_some() {
                self.paused.notify_one();
                drop(self.resumed.subscribe().wait_for(|is_resumed| *is_resumed).await);
            }

            let records = self.records.lock().clone();
            let wakes = records.into_iter().filter_map(|(key, record)| Some(Wake { at_ms: record.wake_ms?, key }));
            Ok(BTreeSet::from_iter(wakes).into_iter().filter(|wake| Some(wake) > after).take(limit).collect())
        })
    }

    fn keys<'a>(&'a self, _: &'a Claim, _: Option<&'a str>, _: usize) -> Reply<'a, Vec<(String, u64)>> {
        Box::pin(ready(Ok(Vec::new())))
    }
}
