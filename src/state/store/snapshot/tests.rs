use openraft::LogId;

use super::*;
use crate::state::Response;
use crate::types::CommittedLeaderId;

fn meta(index: u64) -> SnapshotMeta {
    let last_log_id = Some(LogId::new(CommittedLeaderId { term: 1, node_id: 1 }, index));
    SnapshotMeta { last_log_id, last_membership: Default::default() }
}

fn image(keys: u64) -> Image {
    let kv = |n| Packed::new(&format!("k{n:05}"), &[7; 100], n, n, 1);
    let mut image = Image { revision: keys, kvs: (0..keys).map(kv).collect(), ..Image::default() };
    image.sessions.entry(u128::MAX).or_default().answers.insert(7, Arc::new(Response::Expired));
    image
}

#[test]
fn snapshots_round_trip_and_only_newest_two_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = SnapshotDir::open(dir.path(), StoreFaults::default()).unwrap();
    for index in 1..=4 {
        snapshots.write(meta(index), &image(index)).unwrap();
    }
    let opened = SnapshotDir::open(dir.path(), StoreFaults::default()).unwrap();
    let current = opened.current().unwrap();
    assert_eq!(read(&current.path).unwrap(), (meta(4), image(4)));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), SNAPSHOTS_KEPT);
}

#[test]
fn a_damaged_or_torn_snapshot_falls_back_to_the_one_before() {
    for damage in [
        |bytes: &mut Vec<u8>| bytes[500] ^= 1,
        |bytes: &mut Vec<u8>| bytes.truncate(900),
        |bytes: &mut Vec<u8>| bytes.clear(),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = SnapshotDir::open(dir.path(), StoreFaults::default()).unwrap();
        snapshots.write(meta(1), &image(10)).unwrap();
        let newest = snapshots.write(meta(2), &image(20)).unwrap();
        let mut bytes = fs::read(&newest.path).unwrap();
        damage(&mut bytes);
        fs::write(&newest.path, bytes).unwrap();
        fs::write(snapshots.temporary(), "left over").unwrap();

        let opened = SnapshotDir::open(dir.path(), StoreFaults::default()).unwrap();
        assert_eq!(opened.current().map(|file| file.meta), Some(meta(1)));
        let has = |ending: &str| {
            fs::read_dir(dir.path()).unwrap().any(|file| file.unwrap().path().extension().unwrap() == ending)
        };
        assert!(!has("tmp") && !has("damaged"), "who needs it may find it whole at the next start");
        opened.set_aside().unwrap();
        assert!(has("damaged"));
        opened.write(meta(3), &image(5)).unwrap();
        assert!(!has("damaged"), "it would lie there for ever");
    }
}

#[test]
fn a_full_disk_leaves_the_old_snapshot_and_no_half_file() {
    let dir = tempfile::tempdir().unwrap();
    let faults = StoreFaults::default();
    let snapshots = SnapshotDir::open(dir.path(), faults.clone()).unwrap();
    snapshots.write(meta(1), &image(10)).unwrap();
    faults.disk_full(true);
    assert_eq!(snapshots.write(meta(2), &image(20)).unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert_eq!(snapshots.current().map(|file| file.meta), Some(meta(1)));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn witness_position_survives_restart_and_is_not_an_empty_state() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = SnapshotDir::open(dir.path(), StoreFaults::default()).unwrap();
    let written = snapshots.write_position(meta(7)).unwrap();
    let opened = SnapshotDir::open(dir.path(), StoreFaults::default()).unwrap();
    assert_eq!(opened.current().map(|file| file.meta), Some(meta(7)));
    assert!(read(&written.path).is_err() && check(&written.path).is_err());
}

#[test]
fn snapshot_read_at_startup_is_not_reread_or_duplicated_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    SnapshotDir::open(dir.path(), StoreFaults::default()).unwrap().write(meta(1), &image(3)).unwrap();
    let opened = SnapshotDir::open(dir.path(), StoreFaults::default()).unwrap();
    let path = opened.current().unwrap().path;
    let received = opened.temporary();
    fs::rename(&path, &received).unwrap();
    assert_eq!(opened.load(&path).unwrap(), (meta(1), image(3)), "its file is gone");
    assert!(opened.load(&path).is_err(), "it is given away once");

    let mut present = image(3).kvs;
    present[1] = Packed::new("k00001", b"older", 1, 1, 1);
    let known = |kv: &Packed| present.iter().find(|present| *present == kv).cloned();
    let (_, found) = opened.adopt(&received, known).unwrap();
    assert_eq!(found, image(3));
    let shared = |at: usize| found.kvs[at].value().as_ptr() == present[at].value().as_ptr();
    assert_eq!([0, 1, 2].map(shared), [true, false, true]);
}

#[test]
fn a_snapshot_stays_needed_until_one_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = SnapshotDir::open(dir.path(), StoreFaults::default()).unwrap();
    assert!(!snapshots.is_needed());

    snapshots.need();
    assert_eq!([(); 2].map(|()| snapshots.is_needed()), [true; 2]);

    snapshots.write(meta(1), &image(1)).unwrap();
    assert!(!snapshots.is_needed());
}
