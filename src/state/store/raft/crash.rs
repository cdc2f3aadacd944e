//! Detects a panic in a server's Raft. Another server then becomes the leader, and this one is inactive until it
//! restarts.
//!
//! Raft's metrics report a fatal error, but not a panic: they keep their last values, possibly with this server as the
//! leader, and their channel closes. Any code that waits on them must record that here, or it would wait in vain
//! repeatedly. A panic while applying entries stops Raft at the next entry with a storage error, which `machine`
//! records.

use std::sync::atomic::Ordering;

use openraft::async_runtime::WatchReceiver;

use super::{Inner, ReplicatedStore};

impl ReplicatedStore {
    /// Resolves when a panic has stopped this server, which must then be restarted. Does not resolve after a shutdown
    /// or a disk failure.
    pub async fn crashed(&self) {
        let panics = self.inner.log.panics();
        tokio::select! {
            biased;
            () = panics.occurred() => {}
            () = self.raft_crashed() => {}
        }
    }

    async fn raft_crashed(&self) {
        let mut leadership = self.inner.leadership.clone();
        while leadership.changed().await.is_ok() {}
        let is_named = self.inner.raft.metrics().borrow_watched().running_state.is_err();
        let has_failed = is_named && !self.inner.replica.is_abandoned();
        if has_failed || self.inner.stopped.load(Ordering::SeqCst) {
            std::future::pending().await
        }
    }

    /// For tests: makes Raft panic.
    #[doc(hidden)]
    pub async fn crash(&self) {
        // This fails if Raft has already stopped.
        let _ = self.inner.raft.external_request(|_| panic!("a test has Raft panic")).await;
    }
}

impl Inner {
    /// Records that the channel of Raft's metrics has closed.
    pub fn note_end(&self) {
        self.ended.store(true, Ordering::SeqCst);
    }

    /// Why Raft has stopped, if it has.
    pub fn end_of_raft(&self) -> Option<String> {
        let error = self.raft.metrics().borrow_watched().running_state.as_ref().err().map(ToString::to_string);
        let is_fault = if error.is_some() { self.replica.is_abandoned() } else { self.ended.load(Ordering::SeqCst) };
        let fault = is_fault.then(|| "its Raft task panicked (see its log); restart the server".to_owned());
        fault.or(error)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use tokio::time::timeout;

    use crate::tests::simulation::three;
    use crate::{Consistency, MemoryNetwork, RangeRequest, Role, Store, StoreError, StoreFaults, Txn};

    #[tokio::test(start_paused = true)]
    async fn raft_panic_is_reported_and_other_servers_take_over() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = three(&network, dir.path(), &disk).await;
        let leader = stores.iter().position(|store| store.is_heard()).unwrap();
        let (broken, whole) = (&stores[leader], &stores[(leader + 1) % 3]);
        assert!(broken.crashed().now_or_never().is_none());
        broken.crash().await;

        let (read, written) = tokio::join!(
            broken.range(RangeRequest::prefix("a"), Consistency::Linearizable),
            broken.txn(Txn::put("a", "1")),
        );
        for refused in [read.map(drop), written.map(drop)] {
            assert!(matches!(refused, Err(StoreError::Corrupt { .. } | StoreError::Unknown { .. })), "{refused:?}");
        }
        timeout(Duration::from_secs(1), broken.crashed()).await.expect("it is over");
        let status = broken.status();
        assert_eq!((status.role, status.leader, status.is_stuck), (Role::Stopped, None, true));
        assert!(status.read_only.is_some_and(|why| why.contains("restart the server")));
        assert!(!broken.is_heard() && !broken.leadership().borrow().in_office);

        whole.txn(Txn::put("b", "1")).await.unwrap();
        for store in &stores {
            store.abort().await;
        }
        let ended = timeout(Duration::from_secs(60), whole.crashed()).await;
        assert!(ended.is_err(), "one that was stopped has not crashed");
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_while_applying_entries_is_also_reported_as_a_crash() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = three(&network, dir.path(), &disk).await;
        let leader = stores.iter().position(|store| store.is_heard()).unwrap();
        let (broken, whole) = (&stores[leader], &stores[(leader + 1) % 3]);
        let panics = broken.inner.raft.external_state_machine_request(|_| panic!("a test has the state panic"));
        panics.await.unwrap();

        let written = broken.txn(Txn::put("a", "1")).await;
        assert!(matches!(written, Err(StoreError::Corrupt { .. } | StoreError::Unknown { .. })), "{written:?}");
        timeout(Duration::from_secs(1), broken.crashed()).await.expect("it is over");
        assert!(broken.status().read_only.is_some_and(|why| why.contains("restart the server")));

        whole.txn(Txn::put("b", "1")).await.unwrap();
        for store in &stores {
            store.abort().await;
        }
    }
}
