//! What an embedded member reports about itself and its cluster, derived from its lease, roster, connections, peers
//! and actors.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_actors::ChildSpec;
use phalanx_runtime::task::TaskRuntime;
use phalanx_sharding::{FailingActor, Host, HostProblem};
use phalanx_store::{Stale, Store};
use tokio::sync::watch;

use super::discovery::{Peers, Split};
use super::member::Role;
use phalanx_local::layout::api_address;
use phalanx_member::{MemberHandle, tree};
use phalanx_membership::pki::token_key::TokenKeyProblem;
use phalanx_membership::roster::MEMBERSHIP_PATH;

/// A lapsed lease starts to count as a lost quorum after a while, without an event.
const RECHECK_EVERY: Duration = Duration::from_millis(500);
/// How often a member checks that it can get tokens, and the timeout of that check.
const TOKEN_CHECK_EVERY: Duration = Duration::from_secs(2);

/// The name of the leader.
pub(super) type Leader = watch::Receiver<Option<String>>;

/// The state of a member, as reported by [`Member::health`](super::Member::health).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Health {
    /// The member is in contact with a leader that has a quorum.
    Healthy,
    /// The member has a leader, but something needs attention: for example, its tasks cannot start, its actors get no
    /// lease, a singleton or a tree keeps failing, or a peer belongs to another cluster. The text has the cause and the
    /// remedy. [`Member::readiness`](super::Member::readiness) says whether it should still get requests.
    Degraded(String),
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
        !matches!(self, Self::Healthy | Self::Degraded(_) | Self::NoQuorum)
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

/// What the program can subscribe to.
pub(super) struct Outputs {
    pub health: watch::Sender<Health>,
    pub readiness: watch::Sender<bool>,
    pub members: watch::Sender<Vec<MemberInfo>>,
}

impl Outputs {
    pub fn new(member: &MemberHandle) -> Self {
        Self {
            health: watch::Sender::new(Health::NoQuorum),
            readiness: watch::Sender::new(false),
            members: watch::Sender::new(list(member)),
        }
    }

    pub fn set_health(&self, health: Health, is_ready: bool) {
        // First, so that whoever waits for the health finds the readiness that goes with it.
        update(&self.readiness, is_ready);
        update(&self.health, health);
    }
}

/// Keeps the outputs current.
pub(super) async fn publish(
    member: &MemberHandle,
    host: &Host,
    peers: Option<&Peers>,
    outputs: &Outputs,
) -> Infallible {
    // The health while there is a leader. It is not `Healthy` before the first check.
    let with_leader = Mutex::new(Health::NoQuorum);
    let refresh = || {
        update(&outputs.members, list(member));
        let of_actors = || host.problem().map(|problem| Health::Degraded(problem.to_string()));
        let led = || {
            store_health(member)
                .or_else(of_actors)
                .or_else(|| key_health(member))
                .unwrap_or_else(|| with_leader.lock().clone())
        };
        let own = working_leader(member).map_or(Health::NoQuorum, |_| led());
        let (health, is_ready) = assess(own, peers.map_or(Split::None, |peers| peers.split(member)), &host.failing());
        outputs.set_health(health, is_ready);
    };
    let checked = |result| {
        *with_leader.lock() = result;
        refresh();
    };

    let on_blocked_thread = async {
        loop {
            host.thread_abandoned().await;
            refresh();
        }
    };

    let on_peers = async {
        match peers {
            Some(peers) => peers.on_news(&refresh).await,
            None => std::future::pending().await,
        }
    };

    tokio::select! {
        never = on_change(member, &refresh) => never,
        never = on_peers => never,
        never = on_blocked_thread => never,
        never = check_tokens(member, checked) => never,
    }
}

/// Returns a member's health and readiness. `own` is the health of its node, without which it cannot serve.
///
/// The same bug fails on every member, so failing work must not take any of them out of service.
fn assess(own: Health, split: Split, failing: &[FailingActor]) -> (Health, bool) {
    let mut causes = Vec::new();
    let mut is_ready = true;
    match split {
        Split::Unknown => return (Health::NoQuorum, false),
        Split::None => {}
        Split::Found { description, is_stray } => {
            causes.push(description);
            is_ready = !is_stray;
        }
    }

    match own {
        Health::Healthy => {}
        Health::Degraded(cause) => {
            causes.push(cause);
            is_ready = false;
        }
        other => return (other, false),
    }

    if !failing.is_empty() {
        causes.extend(failing.iter().map(|actor| actor.description.clone()));
        causes.push("see the program's log, and fix the cause".into());
    }
    (if causes.is_empty() { Health::Healthy } else { Health::Degraded(causes.join("; ")) }, is_ready)
}

/// Resolves when the actors have a problem that only a restart of the program repairs.
pub(super) async fn fatal_problem(host: &Host) -> HostProblem {
    loop {
        if let Some(problem) = host.problem().filter(HostProblem::is_fatal) {
            return problem;
        }
        tokio::time::sleep(RECHECK_EVERY).await;
    }
}

/// The health of a server whose store is stale.
fn store_health(member: &MemberHandle) -> Option<Health> {
    let stale = (*member.server()?.store.staleness().borrow())?;
    Some(match stale {
        Stale::Leaderless => Health::NoQuorum,
        _ => Health::Degraded(format!("this member's store is outdated: {stale}; check its disk and its network")),
    })
}

/// The health of a server that could not read Secrets or the actors' state if it were the leader.
fn key_health(member: &MemberHandle) -> Option<Health> {
    let key = member.server()?.store.lacking_key()?;
    let remedy = "copy encryption.yaml and the key that it refers to from another server";
    Some(Health::Degraded(format!("this server lacks the encryption key {key}; {remedy}")))
}

/// Checks periodically that the member's tasks can get tokens.
async fn check_tokens(member: &MemberHandle, checked: impl Fn(Health)) -> Infallible {
    let _ = member.leases().status().wait_for(|lease| lease.leader.is_some()).await;

    let mut problem = None;
    loop {
        let server = leader_of(member).filter(|_| member.server().is_none()).unwrap_or_else(|| member.name().into());
        let answer = member.transport().ask(&server, MEMBERSHIP_PATH, &TokenKeyProblem, TOKEN_CHECK_EVERY).await;
        // Without an answer, the last result stands.
        if let Ok(found) = answer
            && found != problem
        {
            problem = found.inspect(|why| tracing::error!("tasks cannot start: {why}"));
        }

        checked(problem.clone().map_or(Health::Healthy, Health::Degraded));
        tokio::time::sleep(TOKEN_CHECK_EVERY).await;
    }
}

/// Returns the members of the cluster, as this one sees them.
fn list(member: &MemberHandle) -> Vec<MemberInfo> {
    let leader = working_leader(member);
    let records = member.roster().members().borrow().clone();
    let infos = records.iter().map(|record| MemberInfo {
        name: record.name.clone(),
        role: Role::of(record),
        connected: record.name == member.name() || member.transport().is_connected(&record.name),
        leader: leader.as_ref() == Some(&record.name),
    });
    infos.collect()
}

fn working_leader(member: &MemberHandle) -> Option<String> {
    leader_of(member).filter(|_| !member.leases().is_cut_off())
}

/// Returns the child `member/endpoints`, which keeps the API servers current for the tasks' clients, and the leader for
/// the actors.
pub(super) fn endpoints(member: &MemberHandle, tasks: &TaskRuntime) -> (ChildSpec, Leader) {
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

fn leader_of(member: &MemberHandle) -> Option<String> {
    member.leases().status().borrow().leader.as_ref().map(|(name, _)| name.clone())
}

/// Returns the API servers: this node's first, and disconnected ones last.
fn endpoints_of(member: &MemberHandle) -> Vec<SocketAddr> {
    let mut records = member.roster().members().borrow().clone();
    records.sort_by_cached_key(|record| (record.name != member.name(), !member.transport().is_connected(&record.name)));
    records.iter().filter_map(api_address).collect()
}

/// Calls `changed` now, and whenever the lease, the roster or a connection may have changed.
async fn on_change(member: &MemberHandle, changed: impl Fn()) -> Infallible {
    let (mut lease, mut roster, mut links) =
        (member.leases().status(), member.roster().members(), member.transport().events());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fault_of_the_member_itself_ends_its_readiness() {
        let failing = [FailingActor { description: "it fails".into(), ..FailingActor::default() }];
        let split = |is_stray| Split::Found { description: "a split".into(), is_stray };
        let degraded = |text: &str| Health::Degraded(text.into());

        let (health, is_ready) = assess(Health::Healthy, Split::None, &failing);
        assert!(is_ready && matches!(health, Health::Degraded(why) if why.starts_with("it fails")));

        for (own, split, expected) in [
            (Health::Healthy, Split::None, (Health::Healthy, true)),
            (Health::Healthy, Split::Unknown, (Health::NoQuorum, false)),
            (Health::Healthy, split(false), (degraded("a split"), true)),
            (Health::Healthy, split(true), (degraded("a split"), false)),
            (degraded("no lease"), split(false), (degraded("a split; no lease"), false)),
            (Health::NoQuorum, split(false), (Health::NoQuorum, false)),
        ] {
            assert_eq!(assess(own, split, &[]), expected);
        }
    }
}
