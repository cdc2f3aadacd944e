//! A database in memory that can fail, and go back in time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{Claim, History, Record, Storage, StorageError, Wake, Write};

static HISTORIES: AtomicU64 = AtomicU64::new(0);

type Answer<'a, T> = BoxFuture<'a, Result<T, StorageError>>;

/// The content of a database, by the names and numbers of the shards.
#[derive(Clone, Default)]
pub struct Backup(BTreeMap<(String, u16), Shard>);

#[derive(Clone, Default)]
struct Shard {
    token: u64,
    records: BTreeMap<String, Record>,
    parts: BTreeMap<(String, u64), Bytes>,
}

/// A client of a database. Its clones share its faults.
#[derive(Clone)]
pub struct Database {
    server: Arc<Mutex<(u64, Backup)>>,
    history: Option<u64>,
    pub faults: Arc<Faults>,
}

#[derive(Default)]
pub struct Faults {
    pub reads: Mutex<Option<StorageError>>,
    pub writes: Mutex<Option<StorageError>>,
    pub is_hanging: watch::Sender<bool>,
    /// Whether the next save fails, so that its caller cannot know if it will still arrive.
    pub loses_save: AtomicBool,
}

impl Database {
    pub fn new() -> Self {
        let server = Mutex::new((HISTORIES.fetch_add(1, Ordering::SeqCst), Backup::default()));
        Self { server: Arc::new(server), history: None, faults: Arc::default() }
    }

    /// Returns a client with faults of its own.
    pub fn connect(&self) -> Self {
        Self { faults: Arc::default(), ..self.clone() }
    }

    pub fn backup(&self) -> Backup {
        self.server.lock().1.clone()
    }

    pub fn restore(&self, backup: Backup) {
        *self.server.lock() = (HISTORIES.fetch_add(1, Ordering::SeqCst), backup);
    }

    pub fn restart(&self) {
        self.server.lock().0 = HISTORIES.fetch_add(1, Ordering::SeqCst);
    }

    pub fn has_record(&self, key: &str) -> bool {
        self.backup().0.values().any(|shard| shard.records.contains_key(key))
    }

    async fn reach(&self, fault: &Mutex<Option<StorageError>>) -> Result<(), StorageError> {
        let _ = self.faults.is_hanging.subscribe().wait_for(|is_hanging| !is_hanging).await;
        fault.lock().clone().map_or(Ok(()), Err)
    }

    fn request<'a, T: 'a>(
        &'a self,
        fault: &'a Mutex<Option<StorageError>>,
        claim: &'a Claim,
        apply: impl FnOnce(&mut Shard) -> T + Send + 'a,
    ) -> Answer<'a, T> {
        Box::pin(async move {
            self.reach(fault).await?;
            let (history, Backup(shards)) = &mut *self.server.lock();
            if self.history != Some(*history) {
                return Err(StorageError::Rewound("it was restored".into()));
            }

            let shard = shards.entry((claim.name.clone(), claim.shard)).or_default();
            if shard.token > claim.token { Err(StorageError::Fenced) } else { Ok(apply(shard)) }
        })
    }
}

impl Storage for Database {
    fn name(&self) -> &str {
        "memory"
    }

    fn state_bytes_max(&self) -> usize {
        1 << 20
    }

    fn claim<'a>(&'a self, claim: &'a Claim) -> Answer<'a, ()> {
        self.request(&self.faults.writes, claim, move |shard| shard.token = claim.token)
    }

    fn load<'a>(&'a self, claim: &'a Claim, key: &'a str) -> Answer<'a, Option<Record>> {
        self.request(&self.faults.reads, claim, move |shard| shard.records.get(key).cloned())
    }

    fn load_part<'a>(&'a self, claim: &'a Claim, key: &'a str, part: u64) -> Answer<'a, Option<Bytes>> {
        self.request(&self.faults.reads, claim, move |shard| shard.parts.get(&(key.to_owned(), part)).cloned())
    }

    fn save<'a>(&'a self, claim: &'a Claim, write: &'a Write) -> Answer<'a, ()> {
        if self.faults.loses_save.swap(false, Ordering::SeqCst) {
            return Box::pin(std::future::ready(Err(StorageError::Unavailable("the connection was lost".into()))));
        }

        self.request(&self.faults.writes, claim, move |shard| {
            let Write { key, record, put_part, delete_parts, .. } = write.clone();
            shard.parts.retain(|(owner, part), _| *owner != key || !delete_parts.contains(part));
            shard.parts.extend(put_part.map(|(part, value)| ((key.clone(), part), value)));
            shard.records.remove(&key);
            shard.records.extend(record.map(|record| (key, record)));
        })
    }

    fn wakes<'a>(&'a self, claim: &'a Claim, after: Option<&'a Wake>, limit: usize) -> Answer<'a, Vec<Wake>> {
        self.request(&self.faults.reads, claim, move |shard| {
            let all = shard
                .records
                .iter()
                .filter_map(|(key, record)| Some(Wake { at_ms: record.wake_ms?, key: key.clone() }));
            let mut wakes: Vec<Wake> = all.filter(|wake| Some(wake) > after).collect();
            wakes.sort();
            wakes.truncate(limit);
            wakes
        })
    }

    fn keys<'a>(&'a self, claim: &'a Claim, after: Option<&'a str>, limit: usize) -> Answer<'a, Vec<(String, u64)>> {
        self.request(&self.faults.reads, claim, move |shard| {
            let sizes = shard.records.iter().map(|(key, record)| (key.clone(), record.state.len() as u64));
            sizes.filter(|(key, bytes)| *bytes > 0 && Some(key.as_str()) > after).take(limit).collect()
        })
    }

    fn current_history(&self) -> Answer<'_, Option<History>> {
        Box::pin(async move {
            self.reach(&self.faults.reads).await?;
            let id = self.server.lock().0;
            Ok(Some(History::new(id, Self { history: Some(id), ..self.clone() })))
        })
    }
}
