//! Batches concurrent writes into one log entry.
//!
//! An entry costs about the same whether it carries one transaction or a hundred: it is sent, written, applied and
//! acknowledged once, and wakes each watcher once. While [`UNDER_WAY_MAX`] entries are in flight, new writes therefore
//! wait for one to finish and then go together. A lone writer never waits.
//!
//! Each transaction succeeds or fails independently and gets its own revision. It waits at most [`WAIT_MAX`] for
//! stalled entries, and is never rejected because another transaction needs too much space.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{ENTRY_BYTES_MAX, ENTRY_TXNS_MAX, ReplicatedStore};
use crate::{StoreError, Txn, TxnResult};

/// Entries of one server in flight before writes are batched. An entry needs a few sequential disk writes, each of
/// which can carry another entry.
const UNDER_WAY_MAX: usize = 4;
/// Longer than an entry takes on a healthy disk, and much shorter than an election.
const WAIT_MAX: Duration = Duration::from_millis(50);

type Answer = Result<TxnResult, StoreError>;

/// The batches of all handles that share this value.
#[derive(Default)]
pub struct Groups(Mutex<State>);

#[derive(Default)]
struct State {
    /// The waiting batch. It fits into one entry, and is sent as soon as a transaction does not fit.
    waiting: Group,
    /// The number of batches sent, which is also the number of the waiting one.
    gone: u64,
    under_way: usize,
}

#[derive(Default)]
struct Group {
    txns: Vec<Txn>,
    askers: Vec<oneshot::Sender<Answer>>,
    bytes: usize,
}

impl State {
    /// Adds a transaction. Returns the number of its batch if that waits, and any batch to send now.
    fn add(&mut self, txn: Txn, bytes: usize, asker: oneshot::Sender<Answer>) -> (Option<u64>, Option<Group>) {
        let count = self.waiting.txns.len();
        let is_full = count > 0 && (count == ENTRY_TXNS_MAX || self.waiting.bytes + bytes > ENTRY_BYTES_MAX);
        let full = if is_full { Some(self.go()) } else { None };
        self.waiting.txns.push(txn);
        self.waiting.askers.push(asker);
        self.waiting.bytes += bytes;
        if full.is_none() && self.under_way < UNDER_WAY_MAX {
            return (None, Some(self.go()));
        }
        (Some(self.gone), full)
    }

    fn go(&mut self) -> Group {
        self.gone += 1;
        self.under_way += 1;
        std::mem::take(&mut self.waiting)
    }

    /// Takes the batch with this number, if it is still waiting.
    fn late(&mut self, number: u64) -> Option<Group> {
        if self.gone == number { Some(self.go()) } else { None }
    }

    /// Records that a batch has finished, and returns the next one.
    fn ended(&mut self) -> Option<Group> {
        self.under_way -= 1;
        if self.under_way < UNDER_WAY_MAX && !self.waiting.txns.is_empty() { Some(self.go()) } else { None }
    }
}

impl ReplicatedStore {
    /// Writes a transaction of `bytes` bytes, batched with concurrent ones. The result contains values as stored.
    pub(super) async fn write_with_others(&self, txn: Txn, bytes: usize) -> Answer {
        let (asker, mut answer) = oneshot::channel();
        let (waits, group) = self.groups.0.lock().add(txn, bytes, asker);
        if let Some(group) = group {
            self.carry(group);
        }
        if let Some(number) = waits {
            if let Ok(answered) = timeout(WAIT_MAX, &mut answer).await {
                return answered.unwrap_or_else(|_| Err(self.inner.unknown()));
            }
            let late = self.groups.0.lock().late(number);
            if let Some(group) = late {
                self.carry(group);
            }
        }
        answer.await.unwrap_or_else(|_| Err(self.inner.unknown()))
    }

    /// Writes a batch, and then those that waited for it. Runs on the store's runtime, because the first caller may be
    /// canceled while others wait.
    fn carry(&self, group: Group) {
        let store = self.clone();
        self.inner.runtime.spawn(async move {
            let mut next = Some(group);
            while let Some(group) = next {
                store.write_group(group).await;
                next = store.groups.0.lock().ended();
            }
        });
    }

    async fn write_group(&self, group: Group) {
        let txns: Arc<[Txn]> = group.txns.into();
        let answers: Vec<Answer> = match self.write(Arc::clone(&txns)).await {
            Ok(results) => results.into_iter().map(Ok).collect(),
            Err(StoreError::DiskFull { .. }) if txns.len() > 1 => {
                // Nothing was written. Retry individually, so that a deletion succeeds regardless of the rest of its
                // batch.
                let mut alone = Vec::with_capacity(txns.len());
                for txn in txns.iter() {
                    alone.push(self.write_alone(txn.clone()));
                }
                join_all(alone).await
            }
            Err(error) => vec![Err(error); txns.len()],
        };
        for (asker, answer) in group.askers.into_iter().zip(answers) {
            // A caller that has gone away does not undo its write.
            let _ = asker.send(answer);
        }
    }

    async fn write_alone(&self, txn: Txn) -> Answer {
        let results = self.write(Arc::from([txn])).await?;
        results.into_iter().next().ok_or_else(|| self.inner.unknown())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(state: &mut State, bytes: usize) -> (Option<u64>, Option<usize>) {
        let (waits, group) = state.add(Txn::put("a", "1"), bytes, oneshot::channel().0);
        (waits, group.map(|group| group.txns.len()))
    }

    fn count(group: Option<Group>) -> Option<usize> {
        group.map(|group| group.askers.len())
    }

    #[test]
    fn writes_are_batched_when_enough_entries_are_in_flight() {
        let mut state = State::default();
        for _ in 0..UNDER_WAY_MAX {
            assert_eq!(add(&mut state, 1), (None, Some(1)));
        }
        let number = UNDER_WAY_MAX as u64;
        for _ in 0..3 {
            assert_eq!(add(&mut state, 1), (Some(number), None));
        }
        assert_eq!(count(state.ended()), Some(3));
        assert_eq!(count(state.late(number)), None, "it has gone");
        for _ in 0..UNDER_WAY_MAX {
            assert_eq!(count(state.ended()), None);
        }
        assert_eq!(add(&mut state, 1), (None, Some(1)));
    }

    #[test]
    fn batch_is_flushed_on_timeout_or_when_full() {
        let mut state = State::default();
        for _ in 0..UNDER_WAY_MAX {
            add(&mut state, 1);
        }
        let (waits, _) = add(&mut state, 1);
        assert_eq!(count(state.late(waits.expect("it waits"))), Some(1));
        assert_eq!(add(&mut state, ENTRY_BYTES_MAX).1, None);
        let (waits, full) = add(&mut state, 1);
        assert_eq!((waits.is_some(), full), (true, Some(1)));
        for _ in 1..ENTRY_TXNS_MAX {
            assert_eq!(add(&mut state, 0).1, None);
        }
        assert_eq!(add(&mut state, 0).1, Some(ENTRY_TXNS_MAX));
    }
}
