use openraft::storage::RaftLogStorageExt;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, StorageError};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redb::{BackendError, CompactionMode};
use tokio::sync::watch;

use super::writer::COMPACT_FILE_BYTES_MIN;
use super::*;
use crate::HistoryLimits;
use crate::machine::Machine;
use crate::snapshot::SnapshotDir;
use crate::state::{Command, State};
use crate::types::CommittedLeaderId;
use crate::watch::Replica;

/// Builds a log on disk or in memory, with or without a journal.
struct Build(fn() -> StoreFaults, bool);

fn in_memory() -> StoreFaults {
    let disk = StoreFaults::default();
    disk.log_in_memory();
    disk
}

impl StoreBuilder<TypeConfig, LogStore, Machine, tempfile::TempDir> for Build {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, Machine), StorageError<TypeConfig>> {
        let dir = place(self.1);
        let log = LogStore::open(&dir.path().join("log.redb"), (self.0)()).unwrap();
        let machine = Machine {
            is_witness: false,
            replica: Replica::new(State::new(HistoryLimits::default())),
            snapshots: SnapshotDir::open(&dir.path().join("snapshots"), StoreFaults::default()).unwrap(),
            log: log.clone(),
            last_applied: None,
            membership: Default::default(),
            applied: watch::channel(0).0,
        };
        Ok((dir, log, machine))
    }
}

/// Runs the test for all variants concurrently. Each gets a thread, because they mostly wait for the disk and opening a
/// log blocks.
fn side_by_side<T: Send>(all: impl IntoIterator<Item = T>, test: impl AsyncFn(T) + Sync) {
    let test = &test;
    std::thread::scope(|scope| {
        for one in all {
            scope.spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                runtime.block_on(test(one));
            });
        }
    });
}

#[test]
fn log_and_state_machine_pass_the_openraft_suite() {
    let builds = [Build(StoreFaults::default, false), Build(StoreFaults::default, true), Build(in_memory, false)];
    side_by_side(builds, async |build: Build| Suite::test_all(build).await.unwrap());
}

fn id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId { term: 1, node_id: 1 }, index)
}

fn entry(index: u64, bytes: usize) -> Entry {
    let txn = crate::Txn::put("k", vec![index as u8; bytes]);
    let request = crate::state::RequestId { session: 1, seq: index, oldest_open: index };
    Entry { log_id: id(index), payload: EntryPayload::Normal(Command::Txns { request, txns: [txn].into() }) }
}

#[tokio::test]
async fn everything_acknowledged_is_there_after_a_kill_at_any_step() {
    for (disk, has_journal) in disks() {
        kill_at_any_step(disk, has_journal).await;
    }
}

/// The variants: redb alone, redb with a journal, and in memory.
fn disks() -> [(StoreFaults, bool); 3] {
    [(StoreFaults::default(), false), (StoreFaults::default(), true), (in_memory(), false)]
}

fn place(has_journal: bool) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    if has_journal {
        journal::make(dir.path()).unwrap();
    }
    dir
}

async fn kill_at_any_step(disk: StoreFaults, has_journal: bool) {
    let dir = place(has_journal);
    let path = dir.path().join("log.redb");
    let open = || LogStore::open(&path, disk.clone()).unwrap();

    let mut log = open();
    log.blocking_append((1..=10).map(|index| entry(index, 10))).await.unwrap();
    log.save_vote(&Vote::new_committed(3, 2)).await.unwrap();
    log.kill().await;
    assert!(log.blocking_append([entry(11, 10)]).await.is_err(), "a dead log takes nothing");

    let mut log = open();
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(id(10)));
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new_committed(3, 2)));
    log.truncate_after(Some(id(7))).await.unwrap();
    log.kill().await;

    let mut log = open();
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(id(7)));
    log.blocking_append([entry(8, 20)]).await.unwrap();
    log.save_committed(Some(id(8))).await.unwrap();
    log.purge(id(3)).await.unwrap();
    // A later write confirms that the purge is done.
    log.save_vote(&Vote::new_committed(3, 2)).await.unwrap();
    log.kill().await;

    let mut log = open();
    let state = log.get_log_state().await.unwrap();
    assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(id(3)), Some(id(8))));
    assert_eq!(log.read_committed().await.unwrap(), Some(id(8)), "written along with the purge");
    let entries = log.try_get_log_entries(..).await.unwrap();
    assert_eq!(entries, (4..=7).map(|index| entry(index, 10)).chain([entry(8, 20)]).collect::<Vec<_>>());
    log.blocking_append([entry(9, 10)]).await.unwrap();
    log.save_committed(Some(id(9))).await.unwrap();
    log.close().await;

    let mut log = open();
    assert_eq!(log.read_committed().await.unwrap(), Some(id(9)), "an orderly end writes what is pending");
    log.save_committed(Some(id(10))).await.unwrap();
    log.close().await;

    let mut log = open();
    assert_eq!(log.read_committed().await.unwrap(), Some(id(9)), "never behind the end of the log");
    log.truncate_after(None).await.unwrap();
    log.close().await;

    let mut log = open();
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(id(3)), "what was purged stays the end");
    log.close().await;
}

#[test]
fn acknowledged_entries_survive_any_order_of_writes_and_shutdowns() {
    side_by_side(0..12_u64, any_order);
}

async fn any_order(seed: u64) {
    let mut chance = StdRng::seed_from_u64(seed);
    let dir = place(true);
    let path = dir.path().join("log.redb");
    let open = || LogStore::open(&path, StoreFaults::default()).unwrap();
    let end = |entries: &[Entry], purged: Option<LogId>| entries.last().map(|entry| entry.log_id).or(purged);
    let (mut log, mut entries, mut purged) = (open(), Vec::<Entry>::new(), None::<LogId>);
    for term in 1..=30 {
        match chance.random_range(0..12) {
            0..6 => {
                let from = log_index(end(&entries, purged)).map_or(0, |last| last + 1);
                let (count, bytes) =
                    (chance.random_range(1..4_u64), [10, 10_000, 150_000][chance.random_range(0..3_usize)]);
                let id = |index| LogId::new(CommittedLeaderId { term, node_id: 1 }, index);
                let new = (from..from + count).map(|index| Entry { log_id: id(index), ..entry(index, bytes) });
                let new: Vec<Entry> = new.collect();
                log.blocking_append(new.clone()).await.unwrap();
                entries.extend(new);
            }
            6 | 7 => {
                entries.truncate(chance.random_range(0..=entries.len()));
                log.truncate_after(end(&entries, purged)).await.unwrap();
            }
            8 => {
                let count = chance.random_range(0..=entries.len());
                let last = entries.drain(..count).next_back();
                if let Some(last) = last {
                    purged = Some(last.log_id);
                    log.purge(last.log_id).await.unwrap();
                }
            }
            9 => log.rest(),
            10 => {
                log.kill().await;
                log = open();
            }
            _ => {
                assert!(log.close().await);
                log = open();
            }
        }
        // Force reads from the disk.
        log.shared.tail.lock().shrink(0);
        // This flushes the writes that are not awaited.
        log.save_vote(&Vote::new(term, 1)).await.unwrap();
        assert!(log.try_get_log_entries(..).await.unwrap() == entries, "step {term} of seed {seed}");
        let state = log.get_log_state().await.unwrap();
        let ends = (state.last_purged_log_id, state.last_log_id);
        assert_eq!(ends, (purged, end(&entries, purged)), "step {term} of seed {seed}");
        assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(term, 1)));
    }
    log.close().await;
}

#[tokio::test]
async fn committed_vote_is_written_with_next_entry_and_never_over_newer_vote() {
    for (disk, has_journal) in disks() {
        let dir = place(has_journal);
        let path = dir.path().join("log.redb");
        let open = || LogStore::open(&path, disk.clone()).unwrap();
        let (given, won, newer) = (Vote::new(3, 2), Vote::new_committed(3, 2), Vote::new(4, 1));

        let mut log = open();
        log.save_vote(&given).await.unwrap();
        log.save_vote(&won).await.unwrap();
        assert_eq!(log.read_vote().await.unwrap(), Some(won));
        log.kill().await;

        let mut log = open();
        assert_eq!(log.read_vote().await.unwrap(), Some(given), "nothing was written after it");
        log.save_vote(&won).await.unwrap();
        log.blocking_append([entry(1, 10)]).await.unwrap();
        log.kill().await;

        let mut log = open();
        assert_eq!(log.read_vote().await.unwrap(), Some(won));
        log.save_vote(&newer).await.unwrap();
        log.save_vote(&Vote::new_committed(4, 1)).await.unwrap();
        log.save_vote(&Vote::new(5, 2)).await.unwrap();
        log.kill().await;

        let mut log = open();
        assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(5, 2)));
        log.close().await;
    }
}

#[tokio::test]
async fn small_writes_go_to_the_journal_and_into_redb_together_when_it_is_full() {
    let dir = place(true);
    let path = dir.path().join("log.redb");
    let mut log = LogStore::open(&path, StoreFaults::default()).unwrap();
    let count = 300;
    let all: Vec<Entry> = (1..=count).map(|index| entry(index, 10)).collect();
    for entry in &all {
        log.blocking_append([entry.clone()]).await.unwrap();
    }
    let taken = log.shared.tail.lock().taken.unwrap();
    assert!((200..count).contains(&taken) && log.flushed() == count, "{taken}");
    log.shared.tail.lock().shrink(0);
    assert_eq!(log.shared.tail.lock().entries.keys().next(), Some(&(taken + 1)), "what redb lacks stays");
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), all);
    log.kill().await;

    let mut log = LogStore::open(&path, StoreFaults::default()).unwrap();
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), all);
    log.rest();
    // This is written after it, or in the same group.
    log.save_vote(&Vote::new(1, 1)).await.unwrap();
    assert_eq!(log.shared.tail.lock().taken, Some(count));
    assert!(log.close().await);

    std::fs::remove_file(dir.path().join(JOURNAL)).unwrap();
    let mut log = LogStore::open(&path, StoreFaults::default()).unwrap();
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), all);
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(1, 1)));
    log.close().await;
}

#[tokio::test]
async fn the_very_first_entry_stays_in_memory_until_redb_has_it() {
    let dir = place(true);
    let mut log = LogStore::open(&dir.path().join("log.redb"), StoreFaults::default()).unwrap();
    let all: Vec<Entry> = (0..3).map(|index| entry(index, 10)).collect();
    log.blocking_append(all.clone()).await.unwrap();
    log.shared.tail.lock().shrink(0);
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), all);
    log.close().await;
}

#[tokio::test]
async fn old_entries_leave_memory_and_are_read_from_disk_in_bounded_pieces() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = LogStore::open(&dir.path().join("log.redb"), StoreFaults::default()).unwrap();
    let count = 40;
    for index in 1..=count {
        log.blocking_append([entry(index, 1024 * 1024)]).await.unwrap();
    }
    assert!(log.shared.tail.lock().bytes <= TAIL_BYTES_MAX + 2 * 1024 * 1024);
    let piece = log.limited_get_log_entries(1, count + 1).await.unwrap();
    assert_eq!(piece.len(), 2, "what fits into {APPEND_BYTES_MAX} bytes");
    let all: Vec<Entry> = log.entries_stream(1..=count).await.try_collect().await.unwrap();
    assert_eq!(all, (1..=count).map(|index| entry(index, 1024 * 1024)).collect::<Vec<_>>());
    log.close().await;
}

#[tokio::test]
async fn latest_fully_replicated_entries_stay_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = LogStore::open(&dir.path().join("log.redb"), StoreFaults::default()).unwrap();
    let entries: Vec<Entry> = (1..=60).map(|index| entry(index, 100_000)).collect();
    log.blocking_append(entries.clone()).await.unwrap();
    for (settled, first) in [(0, 1), (20, 21), (60, 45)] {
        log.settle(settled);
        let tail = log.shared.tail.lock();
        assert_eq!(tail.entries.keys().next(), Some(&first));
        assert!((6_000_000..6_100_000).contains(&tail.log_bytes()), "{}", tail.log_bytes());
    }
    assert_eq!(log.try_get_log_entries(1..).await.unwrap(), entries);
    log.close().await;
}

#[tokio::test]
async fn full_disk_blocks_until_space_or_shutdown_without_data_loss() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log.redb");
    let faults = StoreFaults::default();
    let mut log = LogStore::open(&path, faults.clone()).unwrap();
    let watched = log.clone();
    let full = async || {
        while watched.failure().is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(watched.failure().unwrap().disk_full);
    };
    log.blocking_append([entry(1, 10)]).await.unwrap();
    faults.disk_full(true);
    let room = async {
        full().await;
        assert_eq!(watched.shared.read_again(1, 2, 1_000).unwrap(), [entry(1, 10)], "reads go on");
        faults.disk_full(false);
    };
    let (written, ()) = tokio::join!(log.blocking_append([entry(2, 10)]), room);
    written.unwrap();
    assert_eq!(watched.failure(), None, "it goes on by itself");
    log.save_vote(&Vote::new(9, 9)).await.unwrap();

    faults.disk_full(true);
    let end = async {
        full().await;
        watched.close().await;
    };
    let (written, ()) = tokio::join!(log.blocking_append([entry(3, 10)]), end);
    assert!(written.is_err());

    let mut log = LogStore::open(&path, faults).unwrap();
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(id(2)));
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(9, 9)));
    log.close().await;
}

#[tokio::test]
async fn log_stays_locked_until_the_last_step_of_close() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log.redb");
    let open = |path: &Path| LogStore::open(path, StoreFaults::default());
    let (log, place, (tell, told)) = (open(&path).unwrap(), path.clone(), oneshot::channel());
    let last = move || tell.send(matches!(open(&place), Err(OpenError::InUse))).unwrap();
    assert!(log.close_after(last).await);
    assert!(told.await.unwrap());
    assert!(log.while_open(|| Ok(())).is_err(), "somebody else may have it now");
    open(&path).unwrap().close().await;
}

#[tokio::test]
async fn nothing_is_lost_when_transaction_persists_despite_disk_full_error() {
    let dir = place(true);
    let path = dir.path().join("log.redb");
    let faults = StoreFaults::default();
    let mut log = LogStore::open(&path, faults.clone()).unwrap();
    log.blocking_append([entry(1, 10)]).await.unwrap();
    // redb merges the journal, but the writer does not learn of it.
    let before = Journal::open(&dir.path().join(JOURNAL), 0).unwrap();
    log.truncate_after(Some(id(1))).await.unwrap();
    *log.shared.journal.lock() = before;

    faults.disk_full(true);
    let watched = log.clone();
    let room = async {
        while watched.failure().is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        faults.disk_full(false);
    };
    let (written, ()) = tokio::join!(log.blocking_append([entry(2, 10)]), room);
    written.unwrap();
    log.blocking_append([entry(3, 10)]).await.unwrap();
    log.kill().await;

    let mut log = LogStore::open(&path, faults).unwrap();
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), [1, 2, 3].map(|index| entry(index, 10)));
    log.close().await;
}

#[tokio::test]
async fn a_log_that_is_deleted_to_free_space_is_not_recreated() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log.redb");
    let faults = StoreFaults::default();
    let mut log = LogStore::open(&path, faults.clone()).unwrap();
    log.blocking_append([entry(1, 10)]).await.unwrap();
    faults.disk_full(true);
    std::fs::remove_file(&path).unwrap();
    assert!(log.blocking_append([entry(2, 10)]).await.is_err());
    assert!(!log.failure().unwrap().disk_full && !path.exists());
    log.close().await;
}

#[tokio::test]
async fn entries_from_before_restart_count_toward_next_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log.redb");
    let mut log = LogStore::open(&path, StoreFaults::default()).unwrap();
    log.blocking_append((1..=10).map(|index| entry(index, 10_000))).await.unwrap();
    log.close().await;
    let log = LogStore::open(&path, StoreFaults::default()).unwrap();
    log.grown_since(6);
    assert!((40_000..50_000).contains(&log.grown_bytes()), "{}", log.grown_bytes());
    log.grown_since(10);
    assert_eq!(log.grown_bytes(), 0);
    log.close().await;
}

#[tokio::test]
async fn the_file_shrinks_when_most_of_it_is_free_and_keeps_every_entry() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log.redb");
    let mut log = LogStore::open(&path, StoreFaults::default()).unwrap();
    let length = || std::fs::metadata(&path).unwrap().len();
    let count = 48;
    log.blocking_append((1..=count).map(|index| entry(index, 1024 * 1024))).await.unwrap();
    assert!(length() > COMPACT_FILE_BYTES_MIN);
    log.purge(id(count - 2)).await.unwrap();
    // The next write waits for the compaction.
    log.blocking_append([entry(count + 1, 10)]).await.unwrap();
    assert!(length() < COMPACT_FILE_BYTES_MIN / 2, "{} bytes", length());
    log.kill().await;
    let mut log = LogStore::open(&path, StoreFaults::default()).unwrap();
    let kept = [entry(count - 1, 1024 * 1024), entry(count, 1024 * 1024), entry(count + 1, 10)];
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), kept);
    log.close().await;
}

#[tokio::test]
async fn long_purge_interleaves_with_writes_and_each_step_leaves_valid_log() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log.redb");
    let mut log = LogStore::open(&path, StoreFaults::default()).unwrap();
    log.blocking_append((1..=36).map(|index| entry(index, 1024 * 1024))).await.unwrap();
    let purge = Job::Purge { upto: 34, position: encode(&id(34)).unwrap(), is_long: true };
    log.queue.send(purge).await.unwrap();
    log.blocking_append([entry(37, 10)]).await.unwrap();
    log.kill().await;

    let mut log = LogStore::open(&path, StoreFaults::default()).unwrap();
    let purged = log_index(log.purged()).unwrap();
    assert!((16..=34).contains(&purged), "{purged}");
    let entries = log.shared.read_disk(0, u64::MAX, usize::MAX).unwrap();
    assert!(entries.iter().map(|entry| entry.log_id.index).eq(purged + 1..=37), "nothing is between");
    // The next purge does the rest.
    log.purge(id(36)).await.unwrap();
    log.save_vote(&Vote::new(1, 1)).await.unwrap();
    assert_eq!(log.shared.read_disk(0, u64::MAX, usize::MAX).unwrap(), [entry(37, 10)]);
    log.close().await;
}

/// An in-memory file that records every operation.
#[derive(Clone, Debug, Default)]
struct Recorded {
    bytes: Arc<Mutex<Vec<u8>>>,
    steps: Arc<Mutex<Vec<FileStep>>>,
}

#[derive(Clone, Debug)]
enum FileStep {
    Length(u64),
    Write(u64, Vec<u8>),
}

impl FileStep {
    fn take(&self, bytes: &mut Vec<u8>) {
        match self {
            FileStep::Length(length) => bytes.resize(*length as usize, 0),
            FileStep::Write(at, data) => bytes[*at as usize..][..data.len()].copy_from_slice(data),
        }
    }
}

impl Recorded {
    fn step(&self, step: FileStep) {
        step.take(&mut self.bytes.lock());
        self.steps.lock().push(step);
    }
}

impl redb::StorageBackend for Recorded {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.bytes.lock().len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let bytes = self.bytes.lock();
        let found = bytes.get(offset as usize..offset as usize + out.len());
        out.copy_from_slice(found.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.step(FileStep::Length(len));
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.step(FileStep::Write(offset, data.to_vec()));
        Ok(())
    }
}

type Rows<'a> = redb::Table<'a, u64, &'static [u8]>;

#[test]
fn log_survives_a_crash_at_any_step_of_shrinking() {
    let file = Recorded::default();
    let mut database = Database::builder().create_with_backend(file.clone()).unwrap();
    let write = |database: &Database, change: &dyn Fn(&mut Rows<'_>)| {
        let write = database.begin_write().unwrap();
        change(&mut write.open_table(LOG).unwrap());
        write.commit().unwrap();
    };
    let row = |index: u64| vec![index as u8; 3_000];
    write(&database, &|log| (0..200).for_each(|index| drop(log.insert(index, row(index).as_slice()).unwrap())));
    write(&database, &|log| log.retain_in(..190, |_, _| false).unwrap());
    let before = file.bytes.lock().clone();
    file.steps.lock().clear();
    database.compact(CompactionMode::Balanced).unwrap();
    assert!(file.bytes.lock().len() < before.len());
    let steps = file.steps.lock().clone();
    let mut reached = before;
    for step in steps {
        step.take(&mut reached);
        let found = Recorded { bytes: Arc::new(Mutex::new(reached.clone())), ..Recorded::default() };
        let found = Database::builder().create_with_backend(found).unwrap();
        let log = found.begin_read().unwrap().open_table(LOG).unwrap();
        let rows = redb::ReadableTable::iter(&log)
            .unwrap()
            .map(|found| found.map(|(index, bytes)| (index.value(), bytes.value().to_vec())));
        assert_eq!(
            rows.collect::<Result<Vec<_>, _>>().unwrap(),
            (190..200).map(|at| (at, row(at))).collect::<Vec<_>>()
        );
    }
}

#[tokio::test]
async fn in_memory_log_with_flipped_bit_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log.redb");
    let disk = in_memory();
    assert!(!disk.damage_log(7), "there is nothing yet");
    let mut log = LogStore::open(&path, disk.clone()).unwrap();
    log.blocking_append((1..=5).map(|index| entry(index, 10))).await.unwrap();
    log.save_vote(&Vote::new_committed(3, 2)).await.unwrap();
    log.kill().await;
    for which in 0..500 {
        assert!(disk.damage_log(which));
        assert!(matches!(LogStore::open(&path, disk.clone()), Err(OpenError::Damaged(_))), "{which}");
        // Flip the same bit back.
        assert!(disk.damage_log(which));
    }
    LogStore::open(&path, disk).unwrap().close().await;
}

#[tokio::test]
async fn missing_or_misindexed_entry_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log.redb");
    let open = || LogStore::open(&path, StoreFaults::default());
    let change = |how: &dyn Fn(&mut Rows<'_>)| {
        let database = Database::create(&path).unwrap();
        let write = database.begin_write().unwrap();
        how(&mut write.open_table(LOG).unwrap());
        write.commit().unwrap();
    };
    let mut log = open().unwrap();
    log.blocking_append((1..=20).map(|index| entry(index, 1024 * 1024))).await.unwrap();
    log.close().await;

    // This entry is older than those that are read at startup.
    change(&|log| drop(log.remove(3_u64).unwrap()));
    let mut log = open().unwrap();
    for start in [1, 3] {
        assert!(log.try_get_log_entries(start..).await.is_err(), "from {start} on");
    }
    assert_eq!(log.try_get_log_entries(4..).await.unwrap().len(), 17);
    log.close().await;

    // Simulate one flipped bit.
    change(&|log| {
        let row = log.remove(18_u64).unwrap().expect("it is there").value().to_vec();
        drop(log.insert(18_u64 ^ 64, row.as_slice()).unwrap());
    });
    assert!(matches!(open(), Err(OpenError::Damaged(_))));
}

#[test]
fn full_or_read_only_disk_is_not_reported_as_corruption() {
    use nix::errno::Errno;
    let of = |errno: Errno| OpenError::from(io::Error::from_raw_os_error(errno as i32));
    for errno in [Errno::ENOSPC, Errno::EDQUOT, Errno::EACCES, Errno::EPERM, Errno::EROFS] {
        assert!(matches!(of(errno), OpenError::Refused(_)), "{errno}");
    }
    assert!(matches!(of(Errno::EIO), OpenError::Damaged(_)));
}
