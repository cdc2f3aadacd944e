//! Limits the growth of the state while a server is low on memory. Its owner measures the memory and sets the budget.
//!
//! As with a full disk, deletions and the small updates that precede them are never rejected. Only the leader's budget
//! rejects writes, because a follower must apply whatever is committed.

use std::sync::Arc;

use super::{Inner, ReplicatedStore};
use crate::disk::GROWTH_BYTES_MAX;
use crate::network::Refusal;
use crate::state::{Command, State};
use crate::{Op, StoreError};

/// What a server that is low on memory still accepts.
pub trait Budget: Send + Sync {
    /// Whether to accept a new or much larger value, after which the state would have `stored_bytes`.
    fn allows(&self, key: &str, value: &[u8], stored_bytes: u64) -> bool;

    /// The message for a rejected write.
    fn reason(&self) -> String;
}

impl ReplicatedStore {
    /// Sets or removes this server's budget. A write beyond it fails with [`StoreError::DiskFull`], which servers of
    /// all versions understand as a lack of space.
    pub fn set_budget(&self, budget: Option<Arc<dyn Budget>>) {
        *self.inner.budget.lock() = budget;
    }

    /// The bytes of all current keys and values.
    pub fn stored_bytes(&self) -> u64 {
        self.inner.replica.state().bytes()
    }

    /// Drops this server's oldest history beyond `bytes_max`. Watchers that still need it must list again.
    pub fn trim_history(&self, bytes_max: usize) {
        let is_longer = self.inner.replica.state().history_bytes() > bytes_max;
        if is_longer {
            self.inner.replica.forget(u64::MAX, bytes_max);
        }
    }
}

impl Inner {
    pub(super) fn check_budget(&self, command: &Command) -> Result<(), Refusal> {
        let Some(budget) = self.budget.lock().clone() else { return Ok(()) };
        if fits(&*budget, command, &self.replica.state()) {
            return Ok(());
        }

        Err(match self.leadership_now().in_office {
            true => Refusal::Final(StoreError::DiskFull { server: self.me.id, reason: budget.reason() }),
            false => Refusal::NotLeader { leader: None },
        })
    }
}

fn fits(budget: &dyn Budget, command: &Command, state: &State) -> bool {
    let Command::Txns { request, txns } = command else { return true };
    let mut stored_bytes = state.bytes();
    let is_allowed = |op: &Op| {
        let Op::Put { key, value } = op else { return true };
        let present = state.get(key).map(|kv| kv.size());
        let growth = (key.len() + value.len()).saturating_sub(present.unwrap_or(0));
        stored_bytes += growth as u64;
        (present.is_some() && growth <= GROWTH_BYTES_MAX) || budget.allows(key, value, stored_bytes)
    };

    // The retry of a command that was applied must get its result.
    txns.iter().flat_map(|txn| txn.success.iter().chain(&txn.failure)).all(is_allowed)
        || state.answer(request).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Store, Txn, store_of_one};

    struct AtMost(u64);

    impl Budget for AtMost {
        fn allows(&self, _: &str, _: &[u8], stored_bytes: u64) -> bool {
            stored_bytes <= self.0
        }

        fn reason(&self) -> String {
            "low on memory".to_owned()
        }
    }

    #[tokio::test]
    async fn a_budget_rejects_growth_until_a_deletion_makes_room() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let put = |key: &'static str, bytes| store.txn(Txn::put(key, vec![0; bytes]));
        put("a", 5_000).await.unwrap();
        store.set_budget(Some(Arc::new(AtMost(store.stored_bytes()))));

        assert_eq!(put("b", 1).await.unwrap_err().to_string(), "low on memory");
        put("a", 9_000).await.unwrap_err();
        put("a", 5_100).await.unwrap();

        store.txn(Txn::delete("a")).await.unwrap();
        put("b", 5_000).await.unwrap();
        put("c", 1).await.unwrap_err();

        store.set_budget(None);
        put("c", 1).await.unwrap();
        store.shutdown().await;
    }
}
