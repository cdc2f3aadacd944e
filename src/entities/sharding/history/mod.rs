//! Memory never outlives the history of the storage that it came from.
//!
//! ```text
//!  monitor ── asks the storage for its history ──▶ Period ◀── is bound to ── shard ── stamp ──▶ another shard
//!                                                    └─ ends at another id, or at `Rewound`, and its shards with it
//! ```
//! Each node finds out by itself. Until it has, the storage refuses its writes, and other shards refuse its [`Stamp`].
//! The built-in store goes back only by a restore, which revokes the tokens instead ([`begin_history`]).

mod health;
mod monitor;
mod restore;
mod stamp;

use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub(crate) use self::monitor::{Monitor, NO_ANSWER, monitors, probe_all};
pub use self::restore::begin_history;
pub(crate) use self::restore::built_in_history;
pub(crate) use self::stamp::{Binding, Stamp};
use crate::client::Actors;
use crate::storage::StorageError;

/// How many histories of other storages a period remembers. A forgotten one costs another probe.
const OTHERS_MAX: usize = 16;

/// One history of a storage, as all entity types of this node share it.
pub(crate) struct Period {
    /// `None` if the storage never goes back in time.
    id: Option<u64>,
    storage_name: String,
    actors: Actors,
    end: OnceLock<(Instant, StorageError)>,
    ended: CancellationToken,
    /// The other histories that have been met, the latest last. Each has whether this one has been current since then,
    /// and so is not its predecessor.
    others: Mutex<Vec<(u64, bool)>>,
}

impl Period {
    /// Ends the period, and so its shards.
    pub fn end(&self, reason: &str) {
        if self.end.set((Instant::now(), StorageError::Rewound(reason.to_owned()))).is_err() {
            return;
        }

        tracing::warn!(
            storage = self.storage_name,
            reason,
            "a storage may have gone back in time; its entities start again from what it holds"
        );
        self.ended.cancel();
        self.actors.topics().report_loss(None);
    }

    /// Returns why the period has ended, if it has.
    pub fn error(&self) -> Option<&StorageError> {
        self.end.get().map(|(_, error)| error)
    }

    pub async fn ended(&self) -> StorageError {
        self.ended.cancelled().await;
        self.error().expect("it is set before the cancellation").clone()
    }

    /// Notes another history. Returns whether this one is known not to precede it.
    fn meet(&self, other: u64) -> bool {
        let mut others = self.others.lock();
        if let Some((_, is_confirmed)) = others.iter().find(|(id, _)| *id == other) {
            return *is_confirmed;
        }

        if others.len() >= OTHERS_MAX {
            others.remove(0);
        }
        others.push((other, false));
        false
    }

    fn met(&self) -> Vec<u64> {
        self.others.lock().iter().map(|(id, _)| *id).collect()
    }

    /// Notes that this history was still current after these had been met.
    fn confirm(&self, met: &[u64]) {
        for (id, is_confirmed) in self.others.lock().iter_mut() {
            *is_confirmed |= met.contains(id);
        }
    }

    fn confirmed(&self) -> Vec<u64> {
        self.others.lock().iter().filter(|(_, is_confirmed)| *is_confirmed).map(|(id, _)| *id).collect()
    }
}

/// The periods of one node. Only their ids show which entity types have the same storage.
struct Periods {
    actors: Actors,
    known: Mutex<Vec<Weak<Period>>>,
}

impl Periods {
    fn find_or_begin(&self, storage_name: &str, id: Option<u64>) -> Arc<Period> {
        let mut known = self.known.lock();
        known.retain(|period| period.upgrade().is_some_and(|period| period.error().is_none()));
        let is_wanted = |period: &Arc<Period>| period.id == id && period.storage_name == storage_name;
        if let Some(period) = known.iter().filter_map(Weak::upgrade).find(is_wanted) {
            return period;
        }

        let period = Arc::new(Period {
            id,
            storage_name: storage_name.to_owned(),
            actors: self.actors.clone(),
            end: OnceLock::new(),
            ended: CancellationToken::new(),
            others: Mutex::default(),
        });
        known.push(Arc::downgrade(&period));
        period
    }
}
