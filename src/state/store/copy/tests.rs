use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use super::*;
use crate::{Consistency, MemoryNetwork, ReplicatedStore, Store, StoreConfig, StoreError, Txn};

const SOON: Duration = Duration::from_secs(60);

async fn server(dir: &Path, known: bool) -> ReplicatedStore {
    let transport = MemoryNetwork::new().transport(1);
    let config = StoreConfig { known, ..StoreConfig::new("test", 1, "s1", "memory", dir, transport) };
    let store = ReplicatedStore::start(config).await.unwrap();
    if !known {
        store.bootstrap().await.unwrap();
    }
    store.wait_for_leader(SOON).await.unwrap();
    store
}

#[tokio::test]
async fn a_restored_copy_has_all_data_and_unused_revisions() {
    let place = tempfile::tempdir().unwrap();
    let (file, next) = (place.path().join("copy"), place.path().join("next"));
    let old = server(&place.path().join("old"), false).await;
    for txn in [Txn::put("a", "1"), Txn::put("b", "1"), Txn::put("b", "2"), Txn::delete("a"), Txn::put("c", "1")] {
        old.txn(txn).await.unwrap();
    }
    let mut copy = old.copy().await.unwrap();
    old.txn(Txn::put("later", "1")).await.unwrap();
    assert_eq!((copy.revision(), copy.keys(), copy.get("b").as_deref()), (5, 2, Some(&b"2"[..])));
    copy.put("c", "2".into());
    copy.put("d", "1".into());
    copy.delete("b");
    copy.write(&file).unwrap();
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(copy.write(&file).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
    assert_eq!(StoreCopy::read(&file).unwrap(), copy);

    let me = || Peer { id: 1, name: "s1".to_owned(), addr: "memory".to_owned() };
    let begins = StoreCopy::read(&file).unwrap().begin("test", me(), &next).await.unwrap();
    assert!(copy.begin("test", me(), &next).await.is_err(), "somebody is there");
    let mode = std::fs::metadata(&next).unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0, "nobody else reads it, also before its server starts");
    for _ in 0..2 {
        let store = server(&next, true).await;
        let (c, revision) = store.get("c", Consistency::Linearizable).await.unwrap();
        assert_eq!(c.unwrap().value, "2");
        assert!(revision >= begins && begins > old.revision() + 1_000_000);
        assert!(store.status().term > old.status().term + 1_000_000);
        assert!(store.get("b", Consistency::Local).await.unwrap().0.is_none());
        assert!(store.txn(Txn::put("e", "1")).await.unwrap().revision > revision);
        let past = store.watch("a".into(), String::new(), old.revision());
        assert!(matches!(past, Err(StoreError::Compacted { .. })), "who watched the old one lists again");
        store.shutdown().await;
    }
    old.shutdown().await;
}

#[tokio::test]
async fn killed_servers_data_is_read_with_its_journal_or_not_at_all() {
    let place = tempfile::tempdir().unwrap();
    let (dir, journal, aside) = (place.path(), place.path().join("log.journal"), place.path().join("aside"));
    let store = server(dir, false).await;
    store.txn(Txn::put("a", "1")).await.unwrap();
    store.abort().await;
    std::fs::rename(&journal, &aside).unwrap();
    assert!(matches!(Remains::of(dir).await, Err(StartError::Damaged { .. })));
    std::fs::rename(&aside, &journal).unwrap();
    assert_eq!(Remains::of(dir).await.unwrap().copy.get("a").as_deref(), Some(&b"1"[..]));

    let identity = std::fs::read_to_string(dir.join("identity.json")).unwrap();
    std::fs::write(dir.join("identity.json"), identity.replace("\"format\":", "\"format\":9")).unwrap();
    assert!(matches!(Remains::of(dir).await, Err(StartError::NewerFormat { .. })));
}

#[tokio::test]
async fn corrupt_or_invalid_copy_is_rejected() {
    let place = tempfile::tempdir().unwrap();
    let file = place.path().join("copy");
    StoreCopy::new(Image::default(), 1, 1).write(&file).unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[12] ^= 1;
    for text in [bytes, b"hello".to_vec(), Vec::new()] {
        std::fs::write(&file, text).unwrap();
        assert!(StoreCopy::read(&file).unwrap_err().to_string().starts_with("a damaged snapshot: "));
    }
    assert!(matches!(Remains::of(place.path()).await, Err(StartError::Damaged { .. })));
}

#[test]
fn copy_on_full_disk_leaves_nothing_behind() {
    let place = tempfile::tempdir().unwrap();
    let (file, mut copy) = (place.path().join("copy"), StoreCopy::new(Image::default(), 1, 1));
    let value = Bytes::from(vec![7_u8; 33 << 20]);
    copy.put("a", value.clone());
    copy.put("b", value);
    for least in [copy.bytes(), copy.bytes() / 2] {
        // The disk is full from the start, or only after half of the file is written.
        let room = |rest: u64| if rest > least { Ok(()) } else { Err(io::Error::from(io::ErrorKind::StorageFull)) };
        assert_eq!(copy.write_within(&file, room).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert!(!file.exists());
    }
}

#[test]
fn each_restore_from_one_copy_starts_at_a_higher_revision() {
    let (first, second) = (far_above(25, 1_797_795_355_000), far_above(25, 1_797_795_360_000));
    assert!(first > 25 + 1_000_000 && second > first + 1_000);
    assert!(far_above(second, 0) > second + 1_000_000, "a machine without a clock");
    assert!(far_above(59_000, 60_000) > 59_000 + 1_000_000, "one whose clock was never set, a minute after its start");
}
