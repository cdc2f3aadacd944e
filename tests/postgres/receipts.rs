//! The contract of `ReceiptStorage`.

use bytes::Bytes;
use phalanx::Postgres;
use phalanx::entities::storage::{Claim, ReceiptRecord, ReceiptStorage, Storage, StorageError, Swept};

use super::claim;
use super::server::Server;

fn receipt(id: u64, expiry_ms: u64) -> ReceiptRecord {
    ReceiptRecord::new(id, expiry_ms, format!("{id} until {expiry_ms}").into())
}

async fn find(storage: &Postgres, key: &str, ids: &[u64]) -> Option<Vec<Bytes>> {
    storage.find_receipts(&claim(1), key, ids).await.expect("read")
}

async fn sweep(storage: &Postgres, claim: &Claim, now_ms: u64) -> Swept {
    loop {
        match storage.sweep_receipts(claim, now_ms).await.expect("swept") {
            Swept::Partly => {}
            swept => return swept,
        }
    }
}

#[tokio::test]
async fn receipts_are_found_by_key_and_deleted_by_time() {
    let Some(server) = Server::new().await else { return };
    let storage = server.storage().await;
    let owner = claim(1);
    storage.claim(&owner).await.expect("claimed");
    assert_eq!(find(&storage, "a\0", &[1]).await, None);
    assert_eq!(sweep(&storage, &owner, 0).await, Swept::Empty);

    let many: Vec<_> = (0..1_000).map(|id| receipt(id, 200)).collect();
    storage.add_receipts(&owner, "b", &many).await.expect("added");
    // The second attempt of the first write arrives after its id was used again.
    let first = [receipt(1, 100), receipt(u64::MAX, 300)];
    for receipts in [&first[..], &[receipt(1, 400)], &first] {
        storage.add_receipts(&owner, "a\0", receipts).await.expect("added");
    }
    assert_eq!(find(&storage, "a\0", &[2]).await, Some(Vec::new()));
    assert_eq!(find(&storage, "a\0", &[2, u64::MAX]).await, Some(vec![receipt(u64::MAX, 300).value]));

    assert_eq!(sweep(&storage, &owner, 301).await, Swept::Done);
    assert_eq!(find(&storage, "a\0", &[1, u64::MAX]).await, Some(vec![receipt(1, 400).value]));
    assert_eq!(find(&storage, "b", &[1]).await, None);

    storage.claim(&claim(2)).await.expect("claimed");
    assert_eq!(storage.add_receipts(&owner, "b", &many).await, Err(StorageError::Fenced));
    assert_eq!(storage.sweep_receipts(&owner, 401).await, Err(StorageError::Fenced));
    assert_eq!(sweep(&storage, &claim(2), 401).await, Swept::Empty);
    assert_eq!([find(&storage, "a\0", &[1]).await, find(&storage, "b", &[1]).await], [None, None]);
}
