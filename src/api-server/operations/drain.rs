//! The decisions of a drain: which pods leave a node, what is lost with them, and what stays behind.

pub mod eviction;
pub mod handover;

use phalanx_api::kinds::pod_has_ended;
use phalanx_api::meta::{self, MIRROR};
use phalanx_sys::percent;
use serde::Serialize;
use serde_json::Value;

use crate::text::{list_at, query, str_at};
use crate::volumes::{self, LocalVolume, some_of};
use crate::{Api, Error};

/// What a drain means for a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It stays, because its node runs it from a file.
    Mirror,
    /// It stays, because its DaemonSet would put it back.
    Daemon,
    Goes(Loss),
}

/// What is lost with a pod. The user must agree to each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Loss {
    /// It has an `emptyDir`.
    pub loses_data: bool,
    /// It has no controller.
    pub is_unreplaced: bool,
}

impl Fate {
    pub fn of(pod: &Value) -> Self {
        if !pod["metadata"]["annotations"][MIRROR].is_null() {
            return Self::Mirror;
        }
        if pod_has_ended(str_at(pod, "/status/phase")) {
            return Self::Goes(Loss::default());
        }

        let controller = meta::controller(pod);
        if controller.is_some_and(|owner| owner["kind"] == "DaemonSet") {
            return Self::Daemon;
        }
        let loses_data = list_at(pod, "/spec/volumes").iter().any(|volume| !volume["emptyDir"].is_null());
        Self::Goes(Loss { loses_data, is_unreplaced: controller.is_none() })
    }
}

/// The path of a node.
pub fn node_path(node: &str) -> String {
    format!("/api/v1/nodes/{}", percent::encode(node))
}

/// The path of a node's pods that match a label selector.
pub fn pods_path(node: &str, labels: &str) -> String {
    let on_node = format!("spec.nodeName={node}");
    format!("/api/v1/pods{}", query(&[("fieldSelector", &on_node), ("labelSelector", labels)]))
}

/// Whether a node is cordoned. A drain ends once it is not, because the evicted pods could return.
pub async fn is_cordoned(api: &dyn Api, node: &str) -> Result<bool, Error> {
    Ok(api.get(&node_path(node)).await?["spec"]["unschedulable"] == true)
}

/// Returns a warning if the node has local volumes. A user who may not read volumes can still drain.
pub async fn left_behind(api: &dyn Api, node: &str) -> Option<String> {
    let mut left = volumes::on_node(api, node).await.ok()?;
    left.retain(|volume| volume.claim.is_some());

    let names: Vec<String> = left.iter().map(LocalVolume::label).collect();
    (!names.is_empty()).then(|| {
        format!(
            "these local volumes stay on {node}, and their pods will wait until it is uncordoned: {}",
            some_of(&names)
        )
    })
}
