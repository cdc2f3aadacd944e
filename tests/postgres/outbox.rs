//! The contract of `OutboxStorage`.

use bytes::Bytes;
use phalanx::Postgres;
use phalanx::entities::storage::{OutboxStorage, Storage, StorageError, Write};

use super::server::Server;
use super::{changes, claim, record, write};

#[tokio::test]
async fn outboxes_change_only_with_their_records() {
    let Some(server) = Server::new().await else { return };
    let storage = server.storage().await;
    storage.claim(&claim(1)).await.expect("claimed");

    outboxes_and_parts_stay_apart(&storage).await;
    pages_have_about_a_megabyte(&storage).await;
    late_changes_do_nothing(&server, &storage).await;
}

async fn numbers(storage: &Postgres, key: &str, first: u64) -> Vec<u64> {
    let page = storage.load_outbox(&claim(1), key, first).await.expect("loaded");
    page.into_iter().map(|(number, _)| number).collect()
}

async fn outboxes_and_parts_stay_apart(storage: &Postgres) {
    const LAST: u64 = (1 << 62) - 1;
    let owner = claim(1);

    let first = Write { put_part: Some((0, "part".into())), ..write("a", 1, record("one")) };
    storage.save_with_outbox(&owner, &first, &changes(&[LAST, 0, 1, 2], &[])).await.expect("saved");
    assert_eq!(storage.load_outbox(&owner, "a", 0).await, Ok(changes(&[0, 1, 2, LAST], &[]).put));
    assert!(numbers(storage, "a", LAST + 1).await.is_empty());
    assert!(numbers(storage, "other", 0).await.is_empty());

    storage.stage_outbox(&owner, "a", 1, &changes(&[3], &[9, 0, 2])).await.expect("staged");
    assert_eq!(storage.load_part(&owner, "a", 0).await, Ok(Some("part".into())));
    assert_eq!(storage.load(&owner, "a").await, Ok(record("one")));

    storage.save(&owner, &Write { delete_parts: 0..u64::MAX, ..write("a", 2, record("two")) }).await.expect("saved");
    assert_eq!(storage.load_part(&owner, "a", 0).await, Ok(None));
    assert_eq!(numbers(storage, "a", 0).await, [1, 3, LAST]);

    storage.save_with_outbox(&owner, &write("a", 3, None), &changes(&[], &[1, 3, LAST])).await.expect("deleted");
    assert!(numbers(storage, "a", 0).await.is_empty());
}

async fn pages_have_about_a_megabyte(storage: &Postgres) {
    let mut large = changes(&[], &[]);
    for (number, size) in [(0, 2 << 20), (1, 600 << 10), (2, 600 << 10), (3, 1)] {
        large.put.push((number, Bytes::from(vec![7_u8; size])));
    }
    storage.save_with_outbox(&claim(1), &write("large", 1, record("one")), &large).await.expect("saved");

    assert_eq!(numbers(storage, "large", 0).await, [0]);
    assert_eq!(numbers(storage, "large", 1).await, [1, 2]);
    assert_eq!(numbers(storage, "large", 3).await, [3]);
}

async fn late_changes_do_nothing(server: &Server, storage: &Postgres) {
    let owner = claim(1);
    let late = changes(&[1], &[0]);
    storage.save_with_outbox(&owner, &write("b", 2, record("one")), &changes(&[0], &[])).await.expect("saved");

    for (sequence, expected) in [(2, Ok(())), (1, Err(StorageError::Fenced))] {
        assert_eq!(storage.save_with_outbox(&owner, &write("b", sequence, record("late")), &late).await, expected);
    }
    for (key, sequence) in [("b", 1), ("b", 3), ("absent", 2)] {
        assert_eq!(storage.stage_outbox(&owner, key, sequence, &late).await, Err(StorageError::Fenced));
    }

    // The next save commits after the statement has taken its snapshot.
    let saver = server.session().await;
    saver.batch_execute("BEGIN; UPDATE phalanx_entities SET sequence = 3 WHERE key = 'b'").await.expect("saved");
    let commit = async {
        server.wait_for_blocked_sessions(1).await;
        saver.batch_execute("COMMIT").await.expect("committed");
    };
    assert_eq!(tokio::join!(storage.stage_outbox(&owner, "b", 2, &late), commit).0, Err(StorageError::Fenced));

    storage.claim(&claim(2)).await.expect("claimed");
    for token in [1, 2] {
        assert_eq!(storage.stage_outbox(&claim(token), "b", 3, &late).await, Err(StorageError::Fenced));
    }
    assert_eq!(storage.save_with_outbox(&owner, &write("b", 4, None), &late).await, Err(StorageError::Fenced));
    assert_eq!(numbers(storage, "b", 0).await, [0]);
}
