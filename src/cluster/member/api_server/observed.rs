//! The requests by which a server asks a node about the ports of a pod or Service. Only servers may send them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use phalanx_api::Status;
use phalanx_api::reports::{FailedBind, PodPorts, Protocol};
use phalanx_controllers::NodePorts;
use phalanx_gateway::NodeAccess;
use phalanx_membership::roster::{MEMBERSHIP_PATH, for_servers};
use phalanx_node::Agent;
use phalanx_transport::{Remote, Transport};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;

use super::View;

const TIMEOUT: Duration = Duration::from_secs(3);

type Report<'a, T> = BoxFuture<'a, Result<T, Status>>;

#[derive(Serialize, Deserialize)]
pub(super) enum PortsRequest {
    Pod { uid: String, ports: BTreeSet<(Protocol, u16)> },
    Service { namespace: String, name: String },
}

impl PortsRequest {
    /// Its error asks for no retry, because a silent node would time out again.
    pub(super) async fn ask<T: DeserializeOwned>(self, transport: &Transport, node: &str) -> Result<T, Status> {
        let answer = transport.ask(node, MEMBERSHIP_PATH, &self, TIMEOUT).await;
        let text = answer.map_err(|error| Status::server_error(format!("node {node} did not report them: {error}")))?;
        serde_json::from_str(&text).map_err(Status::internal)
    }
}

impl Remote for PortsRequest {
    const NAME: &'static str = "Ports";
    /// JSON, so that versions with different fields stay compatible.
    type Reply = String;
}

impl NodePorts for View {
    fn of_pod<'a>(&'a self, node: &'a str, uid: &'a str, ports: BTreeSet<(Protocol, u16)>) -> Report<'a, PodPorts> {
        self.pod_ports(node, uid, ports)
    }

    fn of_service<'a>(&'a self, node: &'a str, namespace: &'a str, name: &'a str) -> Report<'a, Vec<FailedBind>> {
        self.failed_binds(node, namespace, name)
    }
}

pub(super) fn serve(transport: &Transport, agent: Arc<Agent>, servers: watch::Receiver<Vec<String>>) {
    transport.serve(MEMBERSHIP_PATH, move |peer, request: PortsRequest| {
        let allowed = for_servers(&servers, &peer.node);
        let agent = agent.clone();
        async move {
            allowed?;
            let report = match request {
                PortsRequest::Pod { uid, ports } => {
                    json!(agent.observe_pod(&uid, ports).await.ok_or("the pod is not running there")?)
                }
                PortsRequest::Service { namespace, name } => {
                    json!(agent.services().failed_binds(&namespace, &name).await)
                }
            };
            Ok(report.to_string())
        }
    });
}
