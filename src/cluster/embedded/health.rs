//! What an embedded member reports about itself and its cluster, derived from its lease, roster and connections.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use phalanx_actors::ChildSpec;
use phalanx_runtime::task::TaskRuntime;
use tokio::sync::watch;

use super::member::Role;
use crate::member::roles::api_address;
use crate::member::{Shared, tree};

/// A lapsed lease starts to count as a lost quorum after a while, without an event.
const RECHECK_EVERY: Duration = Duration::from_millis(500);

/// The name of the leader.
pub(super) type Leader = watch::Receiver<Option<String>>;

/// The state of a member, as reported by [`Member::health`](super::Member::health).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Health {
    /// The member is in contact with a leader that has a quorum.
    Healthy,
    /// The member is partitioned, or too many servers are down. It recovers by itself.
    NoQuorum,
    /// The member was removed from its cluster, and stops. It can join again only with an empty directory.
    Removed,
    /// The member stops for this reason. Start it again, usually by exiting the process; its data is intact.
    Failed(String),
    /// The member stops at the request of the program or of `phalanx down`.
    Stopped,
}

impl Health {
    /// Returns whether the member is stopping or has stopped, so that its health no longer changes.
    pub fn is_final(&self) -> bool {
        !matches!(self, Self::Healthy | Self::NoQuorum)
    }
}

/// One member of the cluster, as reported by [`Member::members`](super::Member::members).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberInfo {
    /// The member's name.
    pub name: String,
    /// The member's role.
    pub role: Role,
    /// Whether this member has a connection to it, or is it.
    pub connected: bool,
    /// Whether it is the leader, as far as this member knows.
    pub leader: bool,
}

/// Keeps `health` and `members` current.
pub(super) async fn publish(
    member: &Shared,
    health: &watch::Sender<Health>,
    members: &watch::Sender<Vec<MemberInfo>>,
) -> Infallible {
    on_change(member, || refresh(member, health, members)).await
}

pub(super) fn refresh(member: &Shared, health: &watch::Sender<Health>, members: &watch::Sender<Vec<MemberInfo>>) {
    let leader = leader_of(member).filter(|_| !member.leases.is_cut_off());
    let records = member.roster.members().borrow().clone();
    let infos = records.iter().map(|record| MemberInfo {
        name: record.name.clone(),
        role: Role::of(record),
        connected: record.name == member.name() || member.transport.is_connected(&record.name),
        leader: leader.as_ref() == Some(&record.name),
    });
    update(members, infos.collect());
    update(health, if leader.is_some() { Health::Healthy } else { Health::NoQuorum });
}

/// Returns the child `member/endpoints`, which keeps the API servers current for the tasks' clients, and the leader for
/// the actors.
pub(super) fn endpoints(member: &Shared, tasks: &TaskRuntime) -> (ChildSpec, Leader) {
    let (apis, leader) = (watch::Sender::new(endpoints_of(member)), watch::Sender::new(leader_of(member)));
    tasks.set_api(apis.subscribe());
    let receiver = leader.subscribe();
    let child = tree::task("endpoints", (member.clone(), apis, leader), |(member, apis, leader)| async move {
        let changed = || {
            update(&apis, endpoints_of(&member));
            update(&leader, leader_of(&member));
        };
        match on_change(&member, changed).await {}
    });
    (child, receiver)
}

fn leader_of(member: &Shared) -> Option<String> {
    member.leases.status().borrow().leader.as_ref().map(|(name, _)| name.clone())
}

/// Returns the API servers: this node's first, and disconnected ones last.
fn endpoints_of(member: &Shared) -> Vec<SocketAddr> {
    let mut records = member.roster.members().borrow().clone();
    records.sort_by_cached_key(|record| (record.name != member.name(), !member.transport.is_connected(&record.name)));
    records.iter().filter_map(api_address).collect()
}

/// Calls `changed` now, and whenever the lease, the roster or a connection may have changed.
async fn on_change(member: &Shared, changed: impl Fn()) -> Infallible {
    let (mut lease, mut roster, mut links) =
        (member.leases.status(), member.roster.members(), member.transport.events());
    loop {
        changed();
        tokio::select! {
            Ok(()) = lease.changed() => {}
            Ok(()) = roster.changed() => {}
            Ok(_) = links.recv() => {}
            () = tokio::time::sleep(RECHECK_EVERY) => {}
        }
    }
}

fn update<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| {
        let differs = *current != value;
        *current = value;
        differs
    });
}
