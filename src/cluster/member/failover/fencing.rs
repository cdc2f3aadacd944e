//! A member's reactions to the state of its lease: it stops and starts its exclusive pods, and an isolated server stops
//! serving the shared API address. See [`phalanx_failover`] for the whole design.
//!
//! A server that has had no leader for two seconds leaves the shared address to the servers that have one. If none has,
//! it keeps serving, because an error tells clients more than a refused connection.
//!
//! Never decides whether the lease is held; the lease endpoint does.
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_actors::System;
use tokio::sync::watch;

use crate::api_server::shared_address::Sockets;
use crate::api_server::usable::Usable;
use phalanx_failover::endpoint::{LeaseEndpoint, LeaseStatus};
use phalanx_membership::roster::watched_by;
use phalanx_node::{Fence, SyncActor, Unfence};
use phalanx_runtime::shim::bound::LeaseFile;
use phalanx_security::join::MemberRecord;

/// The delay before fencing is retried if the agent's `sync` actor is not running, in milliseconds.
const FENCE_RETRY_MS: u64 = 20;
/// How long a server may be without a leader before it leaves the shared address to others, in milliseconds. Longer
/// than any election.
const LEADERLESS_MS: u64 = 2_000;
/// How often it then checks whether other servers answer, in milliseconds.
const OTHERS_POLL_MS: u64 = 1_000;

/// Lets exclusive pods run only while the node holds its lease: without it, the node may be declared lost at any time.
#[derive(Clone)]
pub(crate) struct Fencer {
    system: System,
    lease: watch::Receiver<LeaseStatus>,
    shims: Arc<LeaseFile>,
    /// The number of lapses that the agent has been fenced for. Shared by all clones, so that a restart neither fences again nor misses a lapse.
    handled_lapses: Arc<Mutex<Option<u64>>>,
}

impl Fencer {
    pub(crate) fn new(system: &System, lease: watch::Receiver<LeaseStatus>, shims: Arc<LeaseFile>) -> Self {
        // Pods left by an earlier agent may keep running only if the lease was held without a gap.
        let lapses = lease.borrow().lapses;
        let handled = (shims.is_inherited() && !shims.is_over()).then_some(lapses);
        Self { system: system.guest_handle(), lease, shims, handled_lapses: Arc::new(Mutex::new(handled)) }
    }

    /// Fences and unfences the agent's `sync` actor as the lease changes, and again whenever that actor restarts.
    pub(crate) async fn run(self) {
        let Self { system, mut lease, shims, handled_lapses } = self;
        let sync = system.named::<SyncActor>("agent/sync");
        loop {
            let (fenced, lapses) = {
                let status = lease.borrow_and_update();
                (status.fenced, status.lapses)
            };
            let mut sent = Ok(());
            // Also for a lapse that has ended: the pods may have been replaced in the meantime.
            let has_lapsed = *handled_lapses.lock() != Some(lapses);
            if fenced || has_lapsed {
                sent = sync.ask(Fence).await.map(|pods| {
                    if pods > 0 {
                        tracing::warn!(pods, "stopping exclusive pods: this node may have been declared lost");
                    }
                });
            }
            if sent.is_ok() && !fenced {
                shims.settle();
                sent = sync.ask(Unfence).await;
            }
            let Some(pid) = sync.resolve().map(|sync| sync.pid()).filter(|_| sent.is_ok()) else {
                tokio::time::sleep(Duration::from_millis(FENCE_RETRY_MS)).await;
                continue;
            };
            *handled_lapses.lock() = Some(lapses);
            tokio::select! {
                changed = lease.wait_for(|status| status.fenced != fenced || status.lapses != lapses) => if changed.is_err() {
                    return;
                },
                // The shims saw the lease expire just before its renewal and killed the exclusive pods. Treat that as a lapse.
                () = shims.held_again(), if !fenced => *handled_lapses.lock() = None,
                // A restarted actor launches no exclusive pod until it is unfenced.
                _ = pid.exited() => {}
            }
        }
    }
}

/// Renews the lease more often while this node has exclusive pods, so that they survive a leader change.
pub(crate) async fn need_lease(leases: LeaseEndpoint, mut exclusive: watch::Receiver<bool>) {
    loop {
        let is_needed = *exclusive.borrow_and_update();
        leases.need(is_needed);
        if exclusive.changed().await.is_err() {
            return;
        }
    }
}

/// Lets a machine that is suspended together with all servers, such as a laptop, keep its exclusive pods when it
/// resumes.
pub(crate) async fn share_sleep(leases: LeaseEndpoint, me: String, mut members: watch::Receiver<Vec<MemberRecord>>) {
    loop {
        leases.share_sleep(are_all_voters_local(&me, &members.borrow_and_update()));
        if members.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps the agents that this one watches in a large cluster up to date.
pub(crate) async fn choose_neighbors(
    leases: LeaseEndpoint,
    me: String,
    mut members: watch::Receiver<Vec<MemberRecord>>,
) {
    loop {
        let neighbors = watched_by(&me, &members.borrow_and_update());
        leases.watch_neighbors(neighbors);
        if members.changed().await.is_err() {
            return;
        }
    }
}

/// Whether all voters are on this machine: each is `me`, or listens on a loopback address.
fn are_all_voters_local(me: &str, members: &[MemberRecord]) -> bool {
    let is_here = |one: &MemberRecord| {
        one.name == me || one.transport.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_loopback())
    };
    let mut voters = members.iter().filter(|one| one.raft_id().is_some()).peekable();
    voters.peek().is_some() && voters.all(is_here)
}

/// Sets `serving` to false while this server has been unusable for [`LEADERLESS_MS`], as during a partition, and a
/// usable one answers on the shared address.
pub(crate) async fn withdraw_while_unusable(mut usable: Usable, serving: watch::Sender<bool>, sockets: Arc<Sockets>) {
    // Begins with the current state: after a restart of this loop, `serving` may be false although the lease is back.
    loop {
        let mut timeout_ms = LEADERLESS_MS;
        while tokio::time::timeout(Duration::from_millis(timeout_ms), usable.becomes(true)).await.is_err() {
            // Before asking the others: if two servers lose their leader together, at least one then sees that the
            // other has none either, and keeps serving.
            sockets.set_can_serve(false);
            serving.send_replace(!sockets.others_can_serve().await);
            timeout_ms = OTHERS_POLL_MS;
        }
        sockets.set_can_serve(true);
        serving.send_replace(true);
        usable.becomes(false).await;
    }
}

#[cfg(test)]
mod tests {
    use phalanx_local::layout::NodeDir;

    use super::*;
    use crate::tests::{World, eventually};

    #[tokio::test(flavor = "multi_thread")]
    async fn exclusive_pods_can_restart_after_a_lease_lapse_seen_only_by_shims() {
        let world = World::new();
        let server = world.found("n1").await;
        let lease = server.agent().lease();
        lease.hold_until(1);
        eventually("that is settled", || async { !lease.is_over() }).await;
        server.stop(true).await;
    }

    #[test]
    fn suspend_counts_as_cluster_wide_only_if_all_voters_are_on_this_machine() {
        let voter = |name: &str, transport: &str| MemberRecord {
            name: name.into(),
            index: 1,
            server_id: Some(1),
            agent: true,
            transport: transport.into(),
            ..MemberRecord::default()
        };
        let (near, here) = (voter("n1", "127.0.0.1:1"), voter("n2", "192.0.2.2:1"));
        let (far, coming) = (voter("n3", "192.0.2.3:1"), voter("n4", ""));
        let all_here = |members: &[&MemberRecord]| {
            are_all_voters_local("n2", &members.iter().map(|one| (*one).clone()).collect::<Vec<_>>())
        };
        assert!(all_here(&[&near, &here]) && all_here(&[&near]) && all_here(&[&here]));
        assert!(!all_here(&[&near, &here, &far]) && !all_here(&[&here, &coming]) && !all_here(&[]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_leaderless_server_releases_the_shared_address_only_if_others_serve() {
        let root = tempfile::tempdir().unwrap();
        // It was killed.
        std::fs::create_dir_all(root.path().join("nodes/n2")).unwrap();
        for (dir, stays) in [("nodes/n1", true), ("one-server/nodes/n1", true), ("others-are-elsewhere", false)] {
            let sockets = Sockets::new(&NodeDir(root.path().join(dir)), SocketAddr::from(([127, 0, 0, 1], 1)));
            let (lease, serving) = (watch::Sender::new(false), watch::Sender::new(true));
            let stale = watch::Sender::new(None);
            let usable = Usable { in_touch: lease.subscribe(), stale: stale.subscribe() };
            let mut served = serving.subscribe();
            let keeping = tokio::spawn(withdraw_while_unusable(usable, serving, sockets));
            tokio::time::sleep(Duration::from_millis(2 * LEADERLESS_MS)).await;
            assert_eq!(*served.borrow(), stays, "{dir}");
            lease.send_replace(true);
            assert!(served.wait_for(|served| *served).await.is_ok());

            stale.send_replace(Some(phalanx_store::Stale::Disk));
            tokio::time::sleep(Duration::from_millis(2 * LEADERLESS_MS)).await;
            assert_eq!(*served.borrow(), stays, "{dir}, stale");
            keeping.abort();
        }
    }
}
