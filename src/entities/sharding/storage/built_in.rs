//! The host's side of the built-in storage. It sends the requests of all entities to the leader in batches, so that
//! many saves share one request and one entry of the log.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::{BoxFuture, join3};
use futures::stream::FuturesUnordered;
use tokio::sync::{Mutex, mpsc, oneshot};

use super::server::{Answer, Batch, LookupBatch, Operation};
use super::{
    AddReceipts, Claim, OutboxChanges, OutboxStorage, ReceiptRecord, ReceiptStorage, Record, Storage, StorageError,
    SweepReceipts, Swept, Wake, Write,
};
use crate::link::Link;
use crate::wire::Denial;

/// The [name](Storage::name) of the built-in storage.
pub const BUILT_IN: &str = "built-in";
/// The largest [state limit](crate::EntityOptions::state_limit). A batch with such a write fits an entry of the log.
pub(crate) const STATE_LIMIT_MAX: usize = 1 << 20;
/// The limit for that together with the messages that are part of the record.
pub(super) const RECORD_BYTES_MAX: usize = STATE_LIMIT_MAX + (512 << 10);

/// How many reads, and again writes, may be queued. Further ones wait; an entity has one write at a time.
const QUEUED_MAX: usize = 1_024;
const BATCH_OPERATIONS_MAX: usize = 256;
/// A batch is closed once it has this many bytes.
const BATCH_BYTES: usize = 512 << 10;
/// How many batches of reads, and again of writes, are in flight. Fewer would leave the leader idle between them.
const BATCHES_MAX: usize = 2;
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);

type Queued = (Claim, Operation, oneshot::Sender<Result<Answer, StorageError>>);

pub(crate) struct BuiltIn {
    link: Arc<Link>,
    /// Reads are apart from writes, because they need not wait for a disk.
    reads: Queue,
    writes: Queue,
    /// Lists of keys are apart too, so that a long one delays no load.
    lists: Queue,
    /// Lookups of receipts, which are sent as a [`LookupBatch`].
    lookups: Queue,
}

struct Queue {
    sender: mpsc::Sender<Queued>,
    /// Held by the supervised task that sends the batches.
    receiver: Mutex<mpsc::Receiver<Queued>>,
}

impl Queue {
    fn new() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        Self { sender, receiver: Mutex::new(receiver) }
    }

    async fn request(&self, claim: &Claim, operation: Operation) -> Result<Answer, StorageError> {
        let (reply_to, answer) = oneshot::channel();
        // The receiver lives as long as the sender.
        let _ = self.sender.send((claim.clone(), operation, reply_to)).await;
        answer.await.unwrap_or_else(|_| Err(StorageError::Unavailable("the request was dropped".into())))
    }

    async fn send_batches(&self, link: &Link) {
        let mut receiver = self.receiver.lock().await;
        let mut in_flight = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = in_flight.next() => {}
                Some(first) = receiver.recv(), if in_flight.len() < BATCHES_MAX => {
                    in_flight.push(send(link, fill(first, &mut receiver)));
                }
            }
        }
    }
}

/// Returns a batch of `first` and of what is queued behind it.
fn fill(first: Queued, receiver: &mut mpsc::Receiver<Queued>) -> Vec<Queued> {
    let mut bytes = first.1.bytes();
    let mut batch = vec![first];
    while batch.len() < BATCH_OPERATIONS_MAX
        && bytes < BATCH_BYTES
        && let Ok(next) = receiver.try_recv()
    {
        bytes += next.1.bytes();
        batch.push(next);
    }
    batch
}

async fn send(link: &Link, queued: Vec<Queued>) {
    let split = queued.into_iter().map(|(claim, operation, reply_to)| ((claim, operation), reply_to));
    let (operations, reply_to): (Vec<_>, Vec<_>) = split.unzip();

    let is_lookup = matches!(operations.first(), Some((_, Operation::FindReceipts(..))));
    let batch = Batch { operations, quota: link.quota };
    let answers = if is_lookup { look_up(link, batch).await } else { link.ask(&batch, BATCH_TIMEOUT).await };

    let answers = answers.unwrap_or_else(|denial| vec![Err(denial.into()); reply_to.len()]);
    for (reply_to, answer) in reply_to.into_iter().zip(answers) {
        // The entity may have been stopped.
        let _ = reply_to.send(answer);
    }
}

async fn look_up(link: &Link, batch: Batch) -> Result<Vec<Result<Answer, StorageError>>, Denial> {
    let count = batch.operations.len();
    let answers = link.ask_if_known(&LookupBatch(batch), BATCH_TIMEOUT).await?;

    // While a server of 0.1.12 leads, keys last as long as they did in that version. The next leader may have some.
    Ok(answers.unwrap_or_else(|| vec![Ok(Answer::Receipts(Some(Vec::new()))); count]))
}

impl BuiltIn {
    pub fn new(link: Arc<Link>) -> Self {
        Self { link, reads: Queue::new(), writes: Queue::new(), lists: Queue::new(), lookups: Queue::new() }
    }

    pub async fn send_reads(&self) {
        let link = &self.link;
        join3(self.reads.send_batches(link), self.lists.send_batches(link), self.lookups.send_batches(link)).await;
    }

    pub async fn send_writes(&self) {
        self.writes.send_batches(&self.link).await;
    }

    /// Succeeds if the entities have only ever run on a storage with this name. Returns [`Claim::cluster`].
    pub async fn choose(&self, claim: &Claim, storage: &str) -> Result<u64, StorageError> {
        match self.reads.request(claim, Operation::Choose(storage.to_owned())).await? {
            Answer::Cluster(cluster) => Ok(cluster),
            other => unexpected(other),
        }
    }
}

fn unexpected<T>(_: Answer) -> Result<T, StorageError> {
    Err(StorageError::Failed("the leader has answered another request".into()))
}

impl Storage for BuiltIn {
    fn name(&self) -> &str {
        BUILT_IN
    }

    fn state_bytes_max(&self) -> usize {
        RECORD_BYTES_MAX
    }

    /// The store has recorded the token when it assigned the shard.
    fn claim<'a>(&'a self, _: &'a Claim) -> BoxFuture<'a, Result<(), StorageError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn load<'a>(&'a self, claim: &'a Claim, key: &'a str) -> BoxFuture<'a, Result<Option<Record>, StorageError>> {
        Box::pin(async move {
            match self.reads.request(claim, Operation::Load(key.to_owned())).await? {
                Answer::Record(record) => Ok(record),
                other => unexpected(other),
            }
        })
    }

    fn load_part<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        part: u64,
    ) -> BoxFuture<'a, Result<Option<Bytes>, StorageError>> {
        Box::pin(async move {
            match self.reads.request(claim, Operation::LoadPart(key.to_owned(), part)).await? {
                Answer::Part(part) => Ok(part),
                other => unexpected(other),
            }
        })
    }

    fn save<'a>(&'a self, claim: &'a Claim, write: &'a Write) -> BoxFuture<'a, Result<(), StorageError>> {
        Box::pin(async move { self.writes.request(claim, Operation::Save(write.clone())).await.map(drop) })
    }

    fn wakes<'a>(
        &'a self,
        claim: &'a Claim,
        after: Option<&'a Wake>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<Wake>, StorageError>> {
        Box::pin(async move {
            match self.reads.request(claim, Operation::Wakes(after.cloned(), limit)).await? {
                Answer::Wakes(wakes) => Ok(wakes),
                other => unexpected(other),
            }
        })
    }

    fn keys<'a>(
        &'a self,
        claim: &'a Claim,
        after: Option<&'a str>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<(String, u64)>, StorageError>> {
        Box::pin(async move {
            match self.lists.request(claim, Operation::Keys(after.map(str::to_owned), limit)).await? {
                Answer::Keys(keys) => Ok(keys),
                other => unexpected(other),
            }
        })
    }

    fn outbox_storage(&self) -> Option<&dyn OutboxStorage> {
        Some(self)
    }

    fn receipt_storage(&self) -> Option<&dyn ReceiptStorage> {
        Some(self)
    }
}

impl ReceiptStorage for BuiltIn {
    fn add_receipts<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        receipts: &'a [ReceiptRecord],
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        Box::pin(async move {
            let _slot = self.link.state_slots.acquire().await;
            let request = AddReceipts { claim: claim.clone(), key: key.to_owned(), receipts: receipts.to_vec() };
            let added = self.link.ask_if_known(&request, BATCH_TIMEOUT).await?;
            added.ok_or_else(|| StorageError::Failed("the leader runs an earlier version of Phalanx".into()))
        })
    }

    fn find_receipts<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        ids: &'a [u64],
    ) -> BoxFuture<'a, Result<Option<Vec<Bytes>>, StorageError>> {
        Box::pin(async move {
            match self.lookups.request(claim, Operation::FindReceipts(key.to_owned(), ids.to_vec())).await? {
                Answer::Receipts(values) => Ok(values),
                other => unexpected(other),
            }
        })
    }

    fn sweep_receipts<'a>(&'a self, claim: &'a Claim, now_ms: u64) -> BoxFuture<'a, Result<Swept, StorageError>> {
        Box::pin(async move {
            let _slot = self.link.state_slots.acquire().await;
            let request = SweepReceipts { claim: claim.clone(), now_ms, quota: self.link.quota };
            Ok(self.link.ask_if_known(&request, BATCH_TIMEOUT).await?.unwrap_or(Swept::Done))
        })
    }
}

impl OutboxStorage for BuiltIn {
    fn load_outbox<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        first: u64,
    ) -> BoxFuture<'a, Result<Vec<(u64, Bytes)>, StorageError>> {
        Box::pin(async move {
            match self.reads.request(claim, Operation::LoadOutbox(key.to_owned(), first)).await? {
                Answer::Outbox(page) => Ok(page),
                other => unexpected(other),
            }
        })
    }

    fn save_with_outbox<'a>(
        &'a self,
        claim: &'a Claim,
        write: &'a Write,
        changes: &'a OutboxChanges,
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        // A plain save spares the leader the checks of an outbox.
        if changes.put.is_empty() && changes.delete.is_empty() {
            return self.save(claim, write);
        }

        let operation = Operation::SaveWithOutbox(write.clone(), changes.clone());
        Box::pin(async move { self.writes.request(claim, operation).await.map(drop) })
    }

    fn stage_outbox<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        sequence: u64,
        changes: &'a OutboxChanges,
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        let operation = Operation::StageOutbox(key.to_owned(), sequence, changes.clone());
        Box::pin(async move { self.writes.request(claim, operation).await.map(drop) })
    }
}
