//! Decides whether a server still applies the log. A heartbeat does not prove that.
//!
//! ```text
//!   every server   once a second: ask the leader for its position, and wait until that is applied here ──▶ `Stale`
//!   the leader     once a second: which servers have neither responded nor stored new entries? ──▶ `lagging`
//! ```
//! The leader's view needs nothing from the affected server, which may be cut off. Both count
//! checks instead of time, so a pause of this process is not mistaken for a fault. Changes nothing in Raft.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::{Inner, ReplicatedStore};
use crate::ServerId;
use crate::types::{log_index, votes_alone};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time that a server has for one check of itself.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// A server is stale after this many failed checks in a row. That is longer than any election.
const FAILURES_MAX: u32 = 3;
/// A follower lags after this many of the leader's checks. That is slightly sooner than it notices itself, so that its
/// clients do not reconnect to it.
const LAG_CHECKS_MAX: u32 = 4;

/// Why a server's state may be outdated. Clients should use another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Stale {
    #[error("it cannot reach a leader (one needs more than half of the servers)")]
    Leaderless,
    #[error("it is several seconds behind the leader")]
    Behind,
    #[error("its disk hangs or fails")]
    Disk,
}

/// The results of the checks.
#[derive(Default)]
pub(super) struct Health {
    pub stale: watch::Sender<Option<Stale>>,
    pub lagging: watch::Sender<BTreeSet<ServerId>>,
}

impl ReplicatedStore {
    /// Subscribes to the servers that have not kept up with this leader for several seconds. Empty on a follower.
    pub fn lagging(&self) -> watch::Receiver<BTreeSet<ServerId>> {
        self.inner.health.lagging.subscribe()
    }
}

impl Inner {
    /// Keeps [`Health::stale`] current.
    pub(super) async fn check_self(&self) -> Infallible {
        if self.is_witness() {
            std::future::pending::<()>().await;
        }

        let mut failures = 0;
        loop {
            let deadline = Instant::now() + CHECK_TIMEOUT + self.distance.timeout();
            match self.check(deadline).await {
                Ok(()) => {
                    failures = 0;
                    self.set_stale(None);
                    sleep(CHECK_INTERVAL).await;
                }
                Err(stale) => {
                    failures += 1;
                    if failures >= FAILURES_MAX {
                        self.set_stale(Some(stale));
                    }
                    sleep_until(deadline).await;
                }
            }
        }
    }

    async fn check(&self, deadline: Instant) -> Result<(), Stale> {
        // Nothing is committed without a cluster's only voter, whatever its disk does.
        if votes_alone(&self.raft.server_metrics().borrow_watched().membership_config, self.me.id) {
            return Ok(());
        }

        // A leader with such a disk stays in office only if no other server is fitter.
        let has_bad_disk = self.log.failure().is_some() || self.log.hangs();
        if has_bad_disk && !self.leadership_now().in_office {
            return Err(Stale::Disk);
        }

        let index = self.read_index(deadline).await.map_err(|_| Stale::Leaderless)?;
        match timeout_at(deadline, self.wait_applied(index)).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(Stale::Behind),
        }
    }

    pub(super) fn set_stale(&self, stale: Option<Stale>) {
        if !self.health.stale.send_if_modified(|known| std::mem::replace(known, stale) != stale) {
            return;
        }
        match stale {
            Some(reason) => tracing::warn!(%reason, "this server is stale; sending its clients to other servers"),
            None => tracing::info!("this server is up to date again"),
        }
    }

    /// Keeps [`ReplicatedStore::lagging`] current.
    pub(super) async fn check_followers(&self) -> Infallible {
        let mut followers: BTreeMap<ServerId, Lag> = BTreeMap::new();
        loop {
            sleep(CHECK_INTERVAL).await;

            let metrics = self.raft.metrics().borrow_watched().clone();
            let committed = log_index(metrics.last_applied).unwrap_or(0);
            let replication = metrics.replication.iter().flatten().filter(|(id, _)| **id != self.me.id);
            let checked = replication.map(|(id, matched)| {
                let stored = self.has_answered(&metrics, *id).then(|| log_index(*matched).unwrap_or(0));
                (*id, followers.get(id).copied().unwrap_or_default().after(stored, committed))
            });
            followers = checked.collect();

            let lagging: BTreeSet<_> = followers.iter().filter(|(_, lag)| lag.is_lagging).map(|(id, _)| *id).collect();
            self.health.lagging.send_if_modified(|known| std::mem::replace(known, lagging) != *known);
        }
    }
}

/// How well one follower keeps up.
#[derive(Clone, Copy, Debug, Default)]
struct Lag {
    /// The log index that it must reach next.
    target: u64,
    /// The checks since that index was committed.
    checks: u32,
    is_lagging: bool,
}

impl Lag {
    /// The state after a check. `stored` is the follower's last index, or `None` if it does not respond.
    fn after(self, stored: Option<u64>, committed: u64) -> Lag {
        if stored < Some(self.target) {
            let checks = self.checks.saturating_add(1);
            return Lag { checks, is_lagging: self.is_lagging || checks >= LAG_CHECKS_MAX, ..self };
        }

        // A follower that is always equally far behind reaches each target, but late.
        let is_lagging = self.checks >= LAG_CHECKS_MAX && stored < Some(committed);
        Lag { target: committed, checks: 0, is_lagging }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use crate::tests::simulation::{on_disks, several};
    use crate::{MemoryNetwork, Store, StoreFaults, Txn};

    const SOON: Duration = Duration::from_secs(9);

    async fn becomes<T: PartialEq + std::fmt::Debug>(mut value: watch::Receiver<T>, expected: T) {
        let _ = timeout(SOON, value.wait_for(|value| *value == expected)).await;
        assert_eq!(*value.borrow(), expected);
    }

    #[test]
    fn a_follower_lags_only_while_it_is_several_checks_behind() {
        let lagging = |delay: u64| {
            let states = (20..60).scan(Lag::default(), |lag, now| {
                *lag = lag.after(Some(100 * (now - delay)), 100 * now);
                Some(lag.is_lagging)
            });
            states.skip(10).filter(|is_lagging| *is_lagging).count()
        };
        assert_eq!([0, 1, 3, 6, 20].map(lagging), [0, 0, 0, 30, 30]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_partitioned_follower_is_stale_and_lagging_until_it_returns() {
        let dir = tempfile::tempdir().unwrap();
        let network = MemoryNetwork::new();
        let stores = several(3, &network, dir.path(), &StoreFaults::default()).await;

        let lagging = stores[0].lagging();
        let staleness = stores[2].staleness();
        network.cut(3, [1, 2]);
        sleep(Duration::from_millis(2_500)).await;
        network.heal();
        sleep(SOON).await;
        assert!(!lagging.has_changed().unwrap() && !staleness.has_changed().unwrap(), "a short cut changes nothing");

        network.cut(3, [1, 2]);
        becomes(stores[0].lagging(), BTreeSet::from([3])).await;
        becomes(stores[2].staleness(), Some(Stale::Leaderless)).await;
        assert_eq!(*stores[1].staleness().borrow(), None);

        network.heal();
        becomes(stores[2].staleness(), None).await;
        becomes(stores[0].lagging(), BTreeSet::new()).await;
        for store in stores {
            store.abort().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_that_responds_but_stores_nothing_is_stale_and_lagging() {
        let dir = tempfile::tempdir().unwrap();
        let disks: [StoreFaults; 3] = Default::default();
        let network = MemoryNetwork::new();
        let stores = on_disks(&disks, &network, dir.path()).await;

        disks[2].slow_disk(2 * SOON);
        // Slightly more than `LOG_QUEUE_MAX`. The follower keeps applying entries until its log queue is full.
        for n in 0..1_100 {
            stores[0].txn(Txn::put("a", n.to_string())).await.unwrap();
        }
        becomes(stores[0].lagging(), BTreeSet::from([3])).await;
        becomes(stores[2].staleness(), Some(Stale::Behind)).await;

        disks[2].slow_disk(Duration::ZERO);
        sleep(2 * SOON).await;
        becomes(stores[2].staleness(), None).await;
        becomes(stores[0].lagging(), BTreeSet::new()).await;
        for store in stores {
            store.abort().await;
        }
    }
}
