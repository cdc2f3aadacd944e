//! Batching of concurrent writes, on complete servers.

use futures::future::join_all;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_share_entries_with_individual_results() {
    let servers = Servers::start(3).await;
    for id in 1..=3 {
        let before = servers[id].status().last_log_index;
        // Each key twice.
        let writes = (0..200).map(|n| servers[id].txn(Txn::create(format!("{id}/{}", n % 100), n.to_string())));
        let done: Vec<TxnResult> = join_all(writes).await.into_iter().map(|done| done.unwrap()).collect();
        let made: BTreeSet<Revision> =
            done.iter().filter(|result| result.succeeded).map(|result| result.revision).collect();
        assert_eq!(made.len(), 100);
        for (n, result) in done.iter().enumerate() {
            assert_eq!(*result.first().unwrap().key, format!("{id}/{}", n % 100));
        }
        let entries = servers[id].status().last_log_index - before;
        assert!(entries < 100, "{entries}");
    }
    converged(&servers).await;
    servers.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_is_not_rejected_because_of_its_batch() {
    let servers = Servers::start(1).await;
    servers[1].txn(Txn::put("old", "1")).await.unwrap();
    servers.faults[&1].low_disk(true);
    let mut tried = 0;
    while servers[1].txn(Txn::create(format!("new/{tried}"), "1")).await.is_ok() {
        tried += 1;
    }
    let new = (0..8).map(|n| Txn::create(format!("newer/{n}"), "1"));
    let mut done = join_all(new.chain([Txn::delete("old")]).map(|txn| servers[1].txn(txn))).await;
    assert!(done.pop().unwrap().unwrap().succeeded);
    assert!(done.iter().all(|refused| matches!(refused, Err(StoreError::DiskFull { .. }))), "{done:?}");
    assert!(keys(&servers[1], "old").await.is_empty());
    servers.end().await;
}
