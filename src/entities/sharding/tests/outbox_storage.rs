//! The outbox records of the built-in storage, without an entity.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join;
use phalanx_store::{Store, Txn};
use tokio::sync::watch;

use super::world::{Node, World};
use crate::client::KEY_BYTES_MAX;
use crate::link::Link;
use crate::placement::Change;
use crate::records::{self, ShardRecord};
use crate::storage::{BuiltIn, Claim, OutboxChanges, OutboxStorage, Record, Storage, StorageError, Write};
use crate::table::Mode;

/// A node's access to one shard.
struct Client {
    storage: Arc<BuiltIn>,
    claim: Claim,
}

impl Client {
    fn new(node: &Node, claim: &Claim, quota: u64) -> Self {
        let leader = watch::channel(Some("server".to_owned())).1;
        let link = Arc::new(Link::new(node.transport.clone(), leader, quota));
        let storage = Arc::new(BuiltIn::new(link));

        let sender = storage.clone();
        tokio::spawn(async move { join(sender.send_reads(), sender.send_writes()).await });
        Self { storage, claim: claim.clone() }
    }

    async fn save(&self, key: &str, sequence: u64, changes: OutboxChanges) -> Result<(), StorageError> {
        self.storage.save_with_outbox(&self.claim, &write(key, sequence, b""), &changes).await
    }

    async fn stage(&self, key: &str, sequence: u64, changes: OutboxChanges) -> Result<(), StorageError> {
        self.storage.stage_outbox(&self.claim, key, sequence, &changes).await
    }

    /// Returns the numbers and sizes of the records on a page.
    async fn page(&self, key: &str, first: u64) -> Vec<(u64, usize)> {
        let page = self.storage.load_outbox(&self.claim, key, first).await.expect("a page");
        page.into_iter().map(|(number, record)| (number, record.len())).collect()
    }
}

async fn start() -> (World, Node, Client) {
    let mut world = World::new().await;
    let node = world.node("a", |_| ()).await;
    let client = Client::new(&node, &assign(&world, &node).await, u64::MAX);
    (world, node, client)
}

/// Gives the node `a` a shard of an entity with the longest name, under a new token.
async fn assign(world: &World, node: &Node) -> Claim {
    let name = "n".repeat(63);
    let session = node.actors.table().hosts["a"].session;
    let shard = ShardRecord { kind: Mode::Sharded.kind(&name), number: 0, node: "a".into(), session, version: 1 };

    let txn = Txn { success: vec![records::op(&Change::Assign(shard))], ..Txn::default() };
    let token = world.store.txn(txn).await.expect("written").revision;
    Claim { name, shard: 0, token, shards: 1, cluster: 0 }
}

fn write(key: &str, sequence: u64, meta: &[u8]) -> Write {
    let record = Record { state: "s".into(), meta: Bytes::copy_from_slice(meta), wake_ms: None };
    Write { key: key.into(), sequence, record: Some(record), put_part: None, delete_parts: 0..0 }
}

fn put(numbers: Range<u64>, bytes: usize) -> OutboxChanges {
    OutboxChanges { put: numbers.map(|number| (number, vec![7; bytes].into())).collect(), delete: Vec::new() }
}

fn delete(number: u64) -> OutboxChanges {
    OutboxChanges { put: Vec::new(), delete: vec![number] }
}

#[tokio::test]
async fn each_key_has_its_own_records_in_order() {
    let (world, _node, client) = start().await;
    let keys = ["", "/", "a", "a/", "a\0", "a/00000000000000000009", "1/a", "\u{10ffff}"];

    for (bytes, key) in (1..).zip(keys) {
        assert_eq!(client.save(key, 1, put(9..11, bytes)).await, Ok(()));
    }
    for (bytes, key) in (1..).zip(keys) {
        assert_eq!(client.page(key, 0).await, [(9, bytes), (10, bytes)], "{key:?}");
        assert_eq!(client.page(key, 10).await, [(10, bytes)]);
        assert!(client.page(key, 11).await.is_empty());
    }
    assert_eq!(world.stored("parts"), 16, "encryption at rest covers this prefix");
    world.end().await;
}

#[tokio::test]
async fn repeated_and_late_requests_change_nothing() {
    let (world, node, client) = start().await;
    assert_eq!(client.stage("k", 0, put(0..1, 1)).await, Err(StorageError::Fenced));

    assert_eq!(client.save("k", 1, put(1..3, 1)).await, Ok(()));
    for _ in 0..2 {
        assert_eq!(client.stage("k", 1, delete(1)).await, Ok(()));
        assert_eq!(client.save("k", 1, put(1..3, 1)).await, Ok(()));
    }

    assert_eq!(client.save("k", 2, OutboxChanges { delete: vec![2], ..put(3..4, 1) }).await, Ok(()));
    assert_eq!(client.save("k", 1, put(1..3, 1)).await, Err(StorageError::Fenced));
    for sequence in [1, 3] {
        assert_eq!(client.stage("k", sequence, delete(3)).await, Err(StorageError::Fenced));
    }

    let successor = Client::new(&node, &assign(&world, &node).await, u64::MAX);
    assert_eq!(client.stage("k", 2, delete(3)).await, Err(StorageError::Fenced));
    assert_eq!(successor.stage("k", 2, delete(3)).await, Err(StorageError::Fenced));
    assert_eq!(successor.page("k", 0).await, [(3, 1)]);
    world.end().await;
}

#[tokio::test]
async fn only_the_owner_reaches_an_outbox() {
    let (mut world, _node, client) = start().await;
    assert_eq!(client.save("k", 1, put(0..1, 1)).await, Ok(()));

    for name in ["other", "outsider"] {
        let node = world.caller(name).await;
        let other = Client::new(&node, &client.claim, u64::MAX);
        assert_eq!(other.storage.load_outbox(&other.claim, "k", 0).await, Err(StorageError::Fenced));
        assert_eq!(other.stage("k", 1, delete(0)).await, Err(StorageError::Fenced));
        assert_eq!(other.save("k", 2, delete(0)).await, Err(StorageError::Fenced));
    }
    assert_eq!(client.page("k", 0).await, [(0, 1)]);
    world.end().await;
}

#[tokio::test]
async fn the_largest_writes_fit_and_an_invalid_one_fails_alone() {
    let (world, _node, client) = start().await;
    let key = "k".repeat(KEY_BYTES_MAX);
    let record_bytes = client.storage.state_bytes_max() + (8 << 10);

    let part = Some((64, vec![0; 128 << 10].into()));
    let largest = Write { put_part: part, delete_parts: 0..64, ..write(&key, 1, &vec![0; record_bytes]) };
    assert_eq!(client.storage.save_with_outbox(&client.claim, &largest, &put(0..1_000, 524)).await, Ok(()));
    assert_eq!(client.stage(&key, 1, put(1_000..1_001, record_bytes)).await, Ok(()));
    assert_eq!(client.page(&key, 0).await.len(), 1_000);
    assert_eq!(client.page(&key, 1_000).await, [(1_000, record_bytes)]);

    let twice = OutboxChanges { delete: vec![0], ..put(0..1, 1) };
    for (sequence, invalid) in (1..).zip([twice, put(0..1_001, 1), put(0..3, 1 << 20)]) {
        let results = join(client.save("valid", sequence, put(0..1, 1)), client.save("invalid", 1, invalid)).await;
        assert!(matches!(results, (Ok(()), Err(StorageError::Failed(_)))), "{results:?}");
    }
    world.end().await;
}

#[tokio::test]
async fn outboxes_drain_in_a_full_store() {
    let (world, node, client) = start().await;
    let full = Client::new(&node, &client.claim, 0);
    assert_eq!(client.save("k", 1, put(0..2, 70_000)).await, Ok(()));

    assert!(matches!(full.save("k", 2, put(2..3, 1)).await, Err(StorageError::Full(_))));
    assert!(matches!(full.stage("k", 1, put(2..3, 1)).await, Err(StorageError::Full(_))));
    assert_eq!(full.save("k", 2, put(0..1, 71_000)).await, Ok(()));
    assert_eq!(full.save("k", 3, delete(1)).await, Ok(()));
    assert_eq!(full.page("k", 0).await, [(0, 71_000)]);

    // A small outbox can still pass messages on.
    assert_eq!(full.save("k", 4, OutboxChanges { delete: vec![0], ..put(2..3, 100) }).await, Ok(()));

    // Messages of format 3 are about to become records.
    let queues = b"\xa7letters\x81\x92\xa1n\xa1k\x83\xa5at_ms\x02\xa8failures\x00\xa7letters\x90";
    let inline = write("old", 1, &[b"\xc1\xc1\x82\xaaoutbox_end\x01".as_slice(), queues].concat());
    assert_eq!(client.storage.save(&client.claim, &inline).await, Ok(()));
    assert_eq!(full.stage("old", 1, put(0..1, 70_000)).await, Ok(()));
    assert_eq!(full.save("old", 2, put(1..2, 70_000)).await, Ok(()));
    assert!(matches!(full.save("old", 3, put(2..3, 1)).await, Err(StorageError::Full(_))));
    world.end().await;
}
