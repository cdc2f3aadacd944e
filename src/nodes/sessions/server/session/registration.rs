//! Writes a node's registration and status to its Node.
//!
//! Every node registers with each new leader. If its Node is already as it wants, that takes one local read and no
//! write.

use k8s_openapi::api::core::v1::{Node, NodeStatus};
use phalanx_agent_api::{keep_extended, keep_transitions};
use phalanx_api::{Status, typed_of};
use phalanx_objects::Api;
use phalanx_pods::tasks::{self, NodeTasks};

use super::super::node::{LeasePeriod, renew};
use super::super::restriction::{keeps_nodes_apart, reported_status};
use super::super::{labels, provider};
use super::{Desk, OPEN_DEADLINE, SERVER_LABEL, WRITE_TRIES, options};

/// What a registration has to write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    Nothing,
    Update,
    Creation,
}

impl Desk {
    /// Removes from a node's own description what it may not set, and remembers the rest.
    pub(super) fn accept(&self, name: &str, mut wanted: Node) -> Result<Node, Status> {
        wanted.metadata.name = Some(name.to_owned());
        let is_server = (self.is_server)(name);
        if let Some(labels) = &mut wanted.metadata.labels {
            // Kubernetes' NodeRestriction: scheduling depends on these labels, so no node may set them on itself.
            labels.retain(|label, _| match label.split_once('/').map(|(prefix, _)| prefix) {
                Some("node-role.kubernetes.io") => is_server && label == SERVER_LABEL,
                _ => !keeps_nodes_apart(label),
            });
        }
        labels::drop_forbidden(self.registry.api::<Node>().kind()?, &mut wanted.metadata);

        self.registered.lock().insert(name.to_owned(), wanted.clone());
        Ok(wanted)
    }

    /// Compares an accepted description with the Node. A leader's replica has every acknowledged write, and a deposed
    /// leader's answer is harmless, because it opens no session.
    pub(super) fn due(&self, name: &str, wanted: &Node) -> Due {
        let Some(mut known) = self.registry.api::<Node>().get_at_once(None, name) else { return Due::Creation };
        let known_status = known.status.take().unwrap_or_default();
        let mut status = merged(wanted.status.clone().unwrap_or_default(), &known_status);

        // The node's periodic report advances the heartbeats.
        for (new, old) in status.conditions.iter_mut().flatten().zip(known_status.conditions.iter().flatten()) {
            new.last_heartbeat_time.clone_from(&old.last_heartbeat_time);
        }

        // The RuntimeClass of a node's tasks may be missing.
        let has_tasks = !NodeTasks::of(wanted).names.is_empty();
        let is_same = !has_tasks && status == known_status && self.updated(name, &known, wanted) == known;
        if is_same { Due::Nothing } else { Due::Update }
    }

    pub(super) async fn register(&self, name: &str, wanted: Node) -> Result<(), Status> {
        self.write_node(name, self.accept(name, wanted)?).await
    }

    /// Creates or updates the Node from an accepted description.
    pub(super) async fn write_node(&self, name: &str, wanted: Node) -> Result<(), Status> {
        // A cluster that the `phalanx` binary founded has no such class.
        if !NodeTasks::of(&wanted).names.is_empty()
            && let Err(status) = Box::pin(self.registry.unasked().ensure_runtime_class(tasks::RUNTIME)).await
        {
            tracing::warn!(node = name, %status, "cannot create the RuntimeClass for a node's tasks");
        }

        let nodes: Api<Node> = self.registry.api();
        for _ in 0..WRITE_TRIES {
            let known = match Status::found(nodes.get(None, name).await)? {
                Some(known) => known,
                None => match self.create(name, &wanted).await {
                    Err(status) if status.http_code() == 409 => continue,
                    created => created?,
                },
            };

            let next = self.updated(name, &known, &wanted);
            if next.metadata != known.metadata || next.spec != known.spec {
                // A known node must be able to return while webhooks are down.
                match self.registry.unasked().api::<Node>().update(&next, &options()).await {
                    Ok(_) => {}
                    Err(status) if status.http_code() == 409 => continue,
                    Err(status) => return Err(status),
                }
            }
            return self.node_status(name, wanted.status.unwrap_or_default()).await;
        }
        Err(Status::conflict(nodes.kind()?, name, Status::MODIFIED))
    }

    async fn create(&self, name: &str, wanted: &Node) -> Result<Node, Status> {
        self.made().await?;
        let created = self.registry.api::<Node>().create(None, wanted, &options()).await?;

        // Tools treat a node without a Lease as dead. Skip webhooks, which may be waiting for this very node.
        let period = LeasePeriod::of(&self.standings);
        if let Err(status) = Box::pin(renew(&self.registry.unasked(), name, period)).await {
            // The node's actor creates it with the next renewal.
            tracing::debug!(node = name, %status, "a new node has no Lease object yet");
        }
        Ok(created)
    }

    /// Keeps what others have set on the node, and updates what the agent owns.
    fn updated(&self, name: &str, known: &Node, wanted: &Node) -> Node {
        let mut next = known.clone();
        labels::update(&mut next.metadata, &wanted.metadata);
        if !(self.is_server)(name) {
            labels::keep_ingress_off(&mut next.metadata, &known.metadata);
        }
        NodeTasks::of(wanted).write_to(&mut next);
        if !provider::set_id(&mut next, wanted) {
            tracing::warn!(node = name, "--provider-id is ignored, because the Node has another; delete the Node");
        }
        next
    }

    /// Waits until the bootstrap objects exist. A client that sees a node may rely on them, for example on the
    /// namespace `default`.
    async fn made(&self) -> Result<(), Status> {
        let mut is_made = self.is_made.clone();
        let made = tokio::time::timeout(OPEN_DEADLINE, is_made.wait_for(|made| *made)).await;
        match made {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Status::service_unavailable("the cluster's bootstrap objects have not been created yet", 1)),
        }
    }

    pub(super) async fn node_status(&self, name: &str, reported: NodeStatus) -> Result<(), Status> {
        let kind = self.registry.api::<Node>().kind()?.clone();
        let written =
            self.registry.update_status_from(&kind, "", name, |node| match typed_of::<NodeStatus>(&node["status"]) {
                Ok(known) => reported_status(&merged(reported.clone(), &known)),
                Err(_) => reported_status(&reported),
            });
        written.await.map(drop)
    }
}

/// Adds to a reported status what the agent does not know.
fn merged(mut status: NodeStatus, known: &NodeStatus) -> NodeStatus {
    // An agent that has restarted, or has a new leader, does not know the transition times.
    keep_transitions(&mut status, known);
    keep_extended(&mut status, known);
    provider::keep_addresses(&mut status, known);
    // The attach controller owns this field.
    status.volumes_attached.clone_from(&known.volumes_attached);
    status
}
