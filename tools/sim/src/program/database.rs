//! An external storage for one kind of entity, which takes the liberties that [`Storage`] allows.
//!
//! Requests and answers are delayed, answers are lost, and an attempt that has failed arrives later, even after its
//! process has ended. A *rewind* returns to the state before one of the last writes, including the shards' tokens.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use phalanx_sharding::{Claim, History, OutboxChanges, OutboxStorage, Record, Storage, StorageError, Wake, Write};
use tokio::time::sleep;

use crate::chance::Chance;
use crate::notes::Notes;

/// How many writes a rewind can undo.
pub const TAIL_WRITES_MAX: usize = 128;
/// Each of the four faults of a request occurs once in this many.
const FAULT_ONE_IN: u64 = 60;
const LATENCY_MS: RangeInclusive<u64> = 0..=3;
const SLOW_MS: RangeInclusive<u64> = 10..=200;
/// A late attempt can outlast a lease.
const LATE_MS: RangeInclusive<u64> = 5..=1_500;
/// Pages are short, so that ordinary outboxes have several.
const PAGE_RECORDS: usize = 5;
/// The documented limit of [`OutboxChanges`].
const CHANGES_MAX: usize = 1_000;

type Answer<'a, T> = BoxFuture<'a, Result<T, StorageError>>;

/// A handle of the database.
#[derive(Clone)]
pub struct Database {
    server: Arc<Mutex<Server>>,
    has_outboxes: bool,
    /// The history to which this handle is bound.
    history: Option<u64>,
}

impl Database {
    pub fn new(notes: Arc<Notes>, mut chance: Chance, has_outboxes: bool) -> Self {
        let history = chance.below(u64::MAX);
        let server = Server { notes, chance, history, tables: Tables::default(), earlier: VecDeque::new() };
        Self { server: Arc::new(Mutex::new(server)), has_outboxes, history: None }
    }

    /// Undoes up to this many writes, and begins a new history.
    pub fn rewind(&self, writes: usize) {
        self.undo(writes);
        self.begin_history();
    }

    /// Undoes up to this many writes. Without a new history, that is a planted bug.
    pub fn undo(&self, writes: usize) {
        let mut server = self.server.lock();
        let kept = server.earlier.len().saturating_sub(writes);
        let Some((moment, tables)) = server.earlier.split_off(kept).pop_front() else { return };
        server.tables = tables;

        let tail = moment..server.notes.moment();
        server.notes.strike("rewinds", format_args!("the database loses the writes of the moments {tail:?}"));
        server.notes.invariants.lock().refunds.rewound(tail);
    }

    /// Plants a bug: the last record of an outbox disappears.
    #[cfg(test)]
    pub fn drop_outbox_record(&self, key: &str) {
        let mut server = self.server.lock();
        Arc::make_mut(server.tables.rows.get_mut(key).unwrap()).outbox.pop_last().unwrap();
        drop(server);

        // Otherwise the sender would deliver it from memory.
        self.begin_history();
    }

    pub fn outbox_records(&self) -> usize {
        self.server.lock().tables.rows.values().map(|row| row.outbox.len()).sum()
    }

    fn begin_history(&self) {
        let mut server = self.server.lock();
        server.history = server.chance.below(u64::MAX);
    }

    /// Sends a request, which continues if the future is dropped. The faults end with the clients.
    fn request<T: Send + 'static>(
        &self,
        execute: impl FnOnce(&mut Server) -> Result<T, StorageError> + Send + 'static,
    ) -> Answer<'_, T> {
        Box::pin(async move {
            let mut chance = Chance::of(self.server.lock().chance.below(u64::MAX), 0);
            let has_faults = !self.server.lock().notes.is_over();
            let [is_late, is_slow, is_answer_slow, is_answer_lost] =
                [(); 4].map(|()| has_faults && chance.below(FAULT_ONE_IN) == 0);
            let delay = chance.ms(match (is_late, is_slow) {
                (true, _) => LATE_MS,
                (false, true) => SLOW_MS,
                (false, false) => LATENCY_MS,
            });

            let handle = self.clone();
            let attempt = tokio::spawn(async move {
                sleep(delay).await;
                let mut server = handle.server.lock();
                if handle.history.is_some_and(|history| history != server.history) {
                    return Err(StorageError::Rewound("the database was restored".to_owned()));
                }
                execute(&mut server)
            });

            let answer = if is_late { None } else { attempt.await.ok().filter(|_| !is_answer_lost) };
            sleep(chance.ms(if is_answer_slow { SLOW_MS } else { LATENCY_MS })).await;
            answer.unwrap_or_else(|| Err(StorageError::Unavailable("the connection was reset".to_owned())))
        })
    }

    fn read_row<T: Send + 'static>(&self, key: &str, read: impl FnOnce(&Row) -> T + Send + 'static) -> Answer<'_, T> {
        let key = key.to_owned();
        self.request(move |server| Ok(read(&server.row(&key))))
    }

    /// Returns the first `limit` of the items that `select` finds in a shard's records.
    fn scan<T: Ord + Send + 'static>(
        &self,
        shard: u16,
        limit: usize,
        select: impl Fn(&str, &Record) -> Option<T> + Send + 'static,
    ) -> Answer<'_, Vec<T>> {
        self.request(move |server| {
            let rows = server.tables.rows.iter().filter(|(_, row)| row.shard == shard);
            let items: BTreeSet<T> = rows.filter_map(|(key, row)| select(key, row.record.as_ref()?)).collect();
            Ok(items.into_iter().take(limit).collect())
        })
    }

    fn write(&self, claim: Claim, write: Write, changes: OutboxChanges) -> Answer<'_, ()> {
        self.request(move |server| server.save(&claim, write, changes))
    }
}

impl Storage for Database {
    fn name(&self) -> &str {
        "simulated"
    }

    fn state_bytes_max(&self) -> usize {
        4 << 20
    }

    fn claim<'a>(&'a self, claim: &'a Claim) -> Answer<'a, ()> {
        let claim = claim.clone();
        self.request(move |server| {
            server.check_token(&claim)?;
            server.change().tokens.insert(claim.shard, claim.token);
            Ok(())
        })
    }

    fn load<'a>(&'a self, _: &'a Claim, key: &'a str) -> Answer<'a, Option<Record>> {
        self.read_row(key, |row| row.record.clone())
    }

    fn load_part<'a>(&'a self, _: &'a Claim, key: &'a str, part: u64) -> Answer<'a, Option<Bytes>> {
        self.read_row(key, move |row| row.parts.get(&part).cloned())
    }

    fn save<'a>(&'a self, claim: &'a Claim, write: &'a Write) -> Answer<'a, ()> {
        self.write(claim.clone(), write.clone(), OutboxChanges::default())
    }

    fn wakes<'a>(&'a self, claim: &'a Claim, after: Option<&'a Wake>, limit: usize) -> Answer<'a, Vec<Wake>> {
        let after = after.cloned();
        self.scan(claim.shard, limit, move |key, record| {
            let wake = Wake { at_ms: record.wake_ms?, key: key.to_owned() };
            (Some(&wake) > after.as_ref()).then_some(wake)
        })
    }

    fn keys<'a>(&'a self, claim: &'a Claim, after: Option<&'a str>, limit: usize) -> Answer<'a, Vec<(String, u64)>> {
        let after = after.map(str::to_owned);
        self.scan(claim.shard, limit, move |key, record| {
            let is_listed = Some(key) > after.as_deref() && !record.state.is_empty();
            is_listed.then(|| (key.to_owned(), record.state.len() as u64))
        })
    }

    fn outbox_storage(&self) -> Option<&dyn OutboxStorage> {
        if self.has_outboxes { Some(self) } else { None }
    }

    fn current_history(&self) -> Answer<'_, Option<History>> {
        let handle = self.clone();
        self.request(move |server| {
            Ok(Some(History::new(server.history, Self { history: Some(server.history), ..handle })))
        })
    }
}

impl OutboxStorage for Database {
    fn load_outbox<'a>(&'a self, _: &'a Claim, key: &'a str, first: u64) -> Answer<'a, Vec<(u64, Bytes)>> {
        self.read_row(key, move |row| {
            row.outbox.range(first..).take(PAGE_RECORDS).map(|(number, record)| (*number, record.clone())).collect()
        })
    }

    fn save_with_outbox<'a>(
        &'a self,
        claim: &'a Claim,
        write: &'a Write,
        changes: &'a OutboxChanges,
    ) -> Answer<'a, ()> {
        self.write(claim.clone(), write.clone(), changes.clone())
    }

    fn stage_outbox<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        sequence: u64,
        changes: &'a OutboxChanges,
    ) -> Answer<'a, ()> {
        let claim = claim.clone();
        let key = key.to_owned();
        let changes = changes.clone();
        self.request(move |server| {
            server.check_token(&claim)?;
            if server.row(&key).written != Some((claim.token, sequence)) {
                return Err(StorageError::Fenced);
            }

            server.notes.count("staged writes");
            server.change_row(key, changes);
            Ok(())
        })
    }
}

struct Server {
    notes: Arc<Notes>,
    chance: Chance,
    history: u64,
    tables: Tables,
    /// The moment of each recent write, with the state before it.
    earlier: VecDeque<(u64, Tables)>,
}

impl Server {
    fn save(&mut self, claim: &Claim, write: Write, changes: OutboxChanges) -> Result<(), StorageError> {
        self.check_token(claim)?;
        let written = Some((claim.token, write.sequence));
        let stored = self.row(&write.key).written;
        if stored >= written {
            return if stored == written { Ok(()) } else { Err(StorageError::Fenced) };
        }

        let row = self.change_row(write.key, changes);
        row.shard = claim.shard;
        row.written = written.filter(|_| write.record.is_some());
        row.record = write.record;
        row.parts.retain(|number, _| !write.delete_parts.contains(number));
        row.parts.extend(write.put_part);
        Ok(())
    }

    /// Begins a write of a row, and changes its outbox.
    fn change_row(&mut self, key: String, changes: OutboxChanges) -> &mut Row {
        let count = changes.put.len() + changes.delete.len();
        let numbers: BTreeSet<&u64> = changes.put.iter().map(|(number, _)| number).chain(&changes.delete).collect();
        if count > numbers.len().min(CHANGES_MAX) {
            let violation = format!("a write of {key} has {count} changes of {} outbox records", numbers.len());
            self.notes.invariants.lock().refunds.broken.insert(violation);
        }

        let row = Arc::make_mut(self.change().rows.entry(key).or_default());
        row.outbox.retain(|number, _| !changes.delete.contains(number));
        row.outbox.extend(changes.put);
        row
    }

    /// Begins a write.
    fn change(&mut self) -> &mut Tables {
        if self.earlier.len() == TAIL_WRITES_MAX {
            self.earlier.pop_front();
        }
        self.earlier.push_back((self.notes.moment(), self.tables.clone()));
        &mut self.tables
    }

    fn check_token(&self, claim: &Claim) -> Result<(), StorageError> {
        if self.tables.tokens.get(&claim.shard) > Some(&claim.token) { Err(StorageError::Fenced) } else { Ok(()) }
    }

    fn row(&self, key: &str) -> Arc<Row> {
        self.tables.rows.get(key).cloned().unwrap_or_default()
    }
}

#[derive(Clone, Default)]
struct Tables {
    tokens: BTreeMap<u16, u64>,
    rows: BTreeMap<String, Arc<Row>>,
}

#[derive(Clone, Default)]
struct Row {
    shard: u16,
    /// The token and the sequence number of the record.
    written: Option<(u64, u64)>,
    record: Option<Record>,
    parts: BTreeMap<u64, Bytes>,
    outbox: BTreeMap<u64, Bytes>,
}
