//! Removes the agents of machines that an autoscaler has deleted.
//!
//! ```text
//!   a Node with a provider ID is deleted ─▶ mark ─▶ lost and without a Node for GRACE ─▶ removal
//!                                            └─▶ the Node exists again ─▶ the mark is deleted
//! ```
//! A live agent registers again at once, and so does one that returns in time. Each leader restarts the timer, on its
//! own clock. If a deletion is missed during a leader change, the agent stays until `phalanx node remove`.
//!
//! Must never remove a server, a witness, or an agent that holds its lease.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use phalanx_objects::{InformerEvent, InformerEvents};
use phalanx_store::{Compare, Consistency, KeyValue, Op, RangeRequest, Revision, Txn};
use phalanx_sys::errors::in_one_line;
use tokio::time::{Instant, sleep};

use super::removal::Removal;
use super::{Membership, MembershipError, decoded, encoded};
use crate::member::Shared;

/// Followed by the agent's name. The value is its index, which tells it from a later machine with that name.
const DELETED_PREFIX: &str = "/phalanx/deleted/";
/// By default, Cluster Autoscaler itself deletes a machine that has had no Node for this long.
const GRACE: Duration = Duration::from_secs(15 * 60);
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Marks the agents whose Node is deleted while it has a provider ID. Runs on the leader, until the events end.
pub(crate) async fn mark(membership: Membership, mut nodes: InformerEvents<Node>) {
    while let Some(event) = nodes.recv().await {
        let InformerEvent::Deleted(node) = event else { continue };
        let provider_id = node.spec.as_ref().and_then(|spec| spec.provider_id.as_deref());
        if provider_id.is_none_or(str::is_empty) {
            continue;
        }

        let name = node.metadata.name.as_deref().unwrap_or_default();
        if let Err(error) = membership.mark_deleted(name).await {
            let error = in_one_line(&error);
            tracing::warn!(node = name, error, "cannot record that a Node was deleted; use `phalanx node remove`");
        }
    }
}

/// Removes the marked agents whose time is over, while this server is the leader.
pub(crate) async fn follow(member: Shared) {
    let Some(server) = &member.server else { return };
    let mut sweeper = Sweeper::new(server.removal(member.name(), &member.me.credentials));

    loop {
        sleep(CHECK_INTERVAL).await;
        sweeper.sweep(Instant::now()).await;
    }
}

impl Membership {
    async fn mark_deleted(&self, name: &str) -> Result<(), MembershipError> {
        if let Some(agent) = self.member(name).await?.filter(|member| member.raft_id().is_none()) {
            self.store.txn(Txn::put(format!("{DELETED_PREFIX}{name}"), encoded(&agent.index))).await?;
        }
        Ok(())
    }

    async fn deletion_marks(&self) -> Result<Vec<KeyValue>, MembershipError> {
        Ok(self.store.range(RangeRequest::prefix(DELETED_PREFIX), Consistency::Local).await?.kvs)
    }

    /// Deletes a mark, unless a later deletion has renewed it.
    async fn unmark(&self, mark: &KeyValue) -> Result<(), MembershipError> {
        let txn = Txn {
            compares: vec![Compare::ModRevision { key: mark.key.to_string(), equals: mark.mod_revision }],
            success: vec![Op::Delete { key: mark.key.to_string() }],
            failure: vec![],
        };
        self.store.txn(txn).await?;
        Ok(())
    }
}

struct Sweeper {
    removal: Removal,
    /// Since when every check has found an agent lost and without a Node, by the revision of its mark.
    gone_since: BTreeMap<Revision, Instant>,
}

impl Sweeper {
    fn new(removal: Removal) -> Self {
        Self { removal, gone_since: BTreeMap::new() }
    }

    async fn sweep(&mut self, now: Instant) {
        let before = std::mem::take(&mut self.gone_since);
        if !self.removal.store.is_heard() {
            return;
        }

        // A local read fails only if the store has stopped.
        for mark in self.removal.membership.deletion_marks().await.unwrap_or_default() {
            let since = before.get(&mark.mod_revision).copied().unwrap_or(now);
            match self.check(&mark, now - since >= GRACE).await {
                Ok(true) => drop(self.gone_since.insert(mark.mod_revision, since)),
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(key = &*mark.key, error = in_one_line(&error), "cannot remove a deleted agent")
                }
            }
        }
    }

    /// Returns whether the agent is lost and has no Node. If so, removes it when that `is_due`.
    async fn check(&self, mark: &KeyValue, is_due: bool) -> Result<bool, MembershipError> {
        let Removal { membership, registry, .. } = &self.removal;
        let name = mark.key.strip_prefix(DELETED_PREFIX).unwrap_or_default();
        let index: u32 = decoded(&mark.key, &mark.value)?;

        let is_agent = membership.member(name).await?.is_some_and(|now| now.index == index && now.raft_id().is_none());
        if !is_agent || registry.api::<Node>().get(None, name).await.is_ok() {
            membership.unmark(mark).await?;
            return Ok(false);
        }

        let is_lost = membership.lost().await?.iter().any(|lost| lost == name);
        if is_lost && is_due {
            // This checks both conditions again. The next sweep deletes the mark.
            self.removal.give_way(name).await?;
        }
        Ok(is_lost)
    }
}

#[cfg(test)]
mod tests {
    use phalanx_api::Patch;
    use phalanx_objects::{DeleteOptions, WriteOptions};
    use phalanx_security::TokenRole;
    use serde_json::json;

    use super::*;
    use crate::pki::renewal::tests::{World, eventually, token};

    #[tokio::test(flavor = "multi_thread")]
    async fn only_a_lost_agent_with_a_provider_id_and_no_node_is_removed() {
        let world = World::new();
        let server = world.found("n1").await;
        let shared = server.shared();
        let removal = || shared.as_server().expect("a server").removal("n1", &shared.me.credentials);
        let Removal { membership, registry, .. } = removal();
        let nodes = registry.api::<Node>();
        let is_registered = async |name: &str| nodes.get(None, name).await.is_ok();

        let mut agents = Vec::new();
        for name in ["plain", "gone", "returns", "alive"] {
            let join = token(&server, TokenRole::Agent, 1).await;
            agents.push(world.start(name, TokenRole::Agent, Some(&join)).await.expect("joins"));
            eventually("it is registered", || is_registered(name)).await;
        }
        for name in ["n1", "gone", "returns", "alive"] {
            let id = Patch::Merge(json!({"spec": {"providerID": format!("test://{name}")}}));
            nodes.patch(None, name, None, &id, &WriteOptions::default()).await.expect("patched");
        }

        let alive = agents.pop().expect("an agent");
        for agent in agents {
            agent.stop(true).await;
        }
        let are_lost = || async {
            let mut lost = membership.lost().await.expect("read");
            lost.retain(|name| name != "alive");
            lost.len() == 3
        };
        eventually("three are lost", are_lost).await;
        for name in ["n1", "plain", "gone", "returns", "alive"] {
            nodes.delete(None, name, &DeleteOptions::default()).await.expect("deleted");
        }
        let marks = || async { membership.deletion_marks().await.expect("read").len() };
        eventually("the agents with an ID are marked", || async { marks().await == 3 }).await;
        eventually("the live agent is registered again", || is_registered("alive")).await;

        let mut sweeper = Sweeper::new(removal());
        let begun = Instant::now();
        sweeper.sweep(begun).await;
        sweeper.sweep(begun + GRACE - CHECK_INTERVAL).await;
        assert!(membership.member("gone").await.expect("read").is_some(), "its time is not over");

        let returned = world.start("returns", TokenRole::Agent, None).await.expect("returns");
        eventually("it is registered again", || is_registered("returns")).await;
        sweeper.sweep(begun + GRACE).await;
        sweeper.sweep(begun + 2 * GRACE).await;

        let members = membership.members(Consistency::Linearizable).await.expect("read");
        let mut names: Vec<String> = members.into_iter().map(|member| member.name).collect();
        names.sort();
        assert_eq!(names, ["alive", "n1", "plain", "returns"]);
        assert_eq!(marks().await, 0);
        for member in [returned, alive, server] {
            member.stop(true).await;
        }
    }
}
