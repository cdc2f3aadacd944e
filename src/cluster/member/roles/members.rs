//! Keeps a server's roster in line with its store.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use phalanx_actors::{Message, Ref};
use phalanx_failover::endpoint::LeaseEndpoint;
use phalanx_failover::lease::MESH_NODES_MAX;
use phalanx_security::join::MemberRecord;
use phalanx_store::{Consistency, Store, prefix_end};
use tokio::time::sleep;

use super::Leadership;
use super::refresh::HELLO_RETRY;
use crate::member::server::Server;
use crate::membership::roster::Roster;
use crate::membership::{MEMBERS_PREFIX, Membership};

/// The pause after an update, for each member beyond those of a small cluster. An update costs as much as the cluster
/// has members, so this keeps a wave of joins from taking more than a few percent of a core.
const PAUSE_PER_MEMBER: Duration = Duration::from_micros(200);

/// The members' records have changed.
pub(super) struct Learned {
    /// The nodes that have a lease, but are no longer members.
    pub departed: Vec<String>,
}

impl Message for Learned {
    type Reply = ();
}

/// Updates the roster after each change, and notifies `leadership`. Returns when the store or that actor has stopped.
pub(super) async fn follow(
    server: Arc<Server>,
    roster: Arc<Roster>,
    leases: LeaseEndpoint,
    leadership: Ref<Leadership>,
) {
    let membership = server.membership();
    loop {
        let Ok(mut watch) = server.store.watch(MEMBERS_PREFIX.into(), prefix_end(MEMBERS_PREFIX), 0) else { return };
        loop {
            // The leases first: a node that joins during the read must not count as departed.
            let mut departed: HashSet<String> = leases.leases().into_iter().map(|lease| lease.node).collect();
            let members = present(&membership).await;
            for member in &members {
                departed.remove(&member.name);
            }

            let pause = PAUSE_PER_MEMBER.mul_f64(members.len().saturating_sub(MESH_NODES_MAX) as f64);
            roster.update(members);
            if leadership.send(Learned { departed: departed.into_iter().collect() }).await.is_err() {
                return;
            }
            if !pause.is_zero() {
                sleep(pause).await;
            }

            // One read covers every change so far.
            let mut change = watch.next().await;
            while let Some(Ok(_)) = change
                && let Some(next) = watch.try_next()
            {
                change = Some(next);
            }
            if !matches!(change, Some(Ok(_))) {
                break;
            }
        }
        sleep(HELLO_RETRY).await;
    }
}

/// Returns the current members, with a linearizable read. A lagging store could return an old list without the servers
/// that it needs to catch up.
async fn present(membership: &Membership) -> Vec<MemberRecord> {
    loop {
        match membership.members(Consistency::Linearizable).await {
            Ok(members) if !members.is_empty() => return members,
            _ => sleep(HELLO_RETRY).await,
        }
    }
}
