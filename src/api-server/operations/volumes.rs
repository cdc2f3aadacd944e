//! The volumes that keep their data on a node, which a drain must account for.

use phalanx_api::meta;
use phalanx_api::replication::Record;
use phalanx_api::volume_data::{MOVE_TO, TRANSFER, Transfer};
use phalanx_pods::volumes::{MADE, PROVISIONED_BY, is_built_in};
use serde::Serialize;
use serde_json::Value;

use crate::text::{list_at, str_at};
use crate::{Api, Error};

pub const VOLUMES_PATH: &str = "/api/v1/persistentvolumes";
/// A line names at most this many claims.
pub const NAMED_MAX: usize = 5;

/// A volume of a built-in provisioner.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalVolume {
    pub name: String,
    /// For a replicated volume, that of its primary copy.
    pub node: String,
    /// Whether its directory was ever created.
    pub is_made: bool,
    pub move_to: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<Record>,
    #[serde(skip)]
    pub transfer: Option<Transfer>,
    /// The namespace and name of its claim, while it is bound.
    #[serde(skip)]
    pub claim: Option<(String, String)>,
}

impl LocalVolume {
    /// Returns `None` for a volume of another provisioner.
    pub fn of(volume: &Value) -> Option<Self> {
        if !meta::annotation(volume, PROVISIONED_BY).is_some_and(is_built_in) {
            return None;
        }

        let node = str_at(volume, "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0");
        let claim = (str_at(volume, "/spec/claimRef/namespace"), str_at(volume, "/spec/claimRef/name"));
        let is_bound = str_at(volume, "/status/phase") == "Bound";
        Some(Self {
            name: meta::name(volume).to_owned(),
            node: node.to_owned(),
            is_made: meta::annotation(volume, MADE).is_some(),
            move_to: meta::annotation(volume, MOVE_TO).filter(|node| !node.is_empty()).map(str::to_owned),
            replication: Record::of_object(volume),
            transfer: meta::annotation(volume, TRANSFER).and_then(|text| serde_json::from_str(text).ok()),
            claim: is_bound.then(|| (claim.0.to_owned(), claim.1.to_owned())),
        })
    }

    /// Returns the volume's claim as `NAMESPACE/NAME`, or its own name if it has none.
    pub fn label(&self) -> String {
        match &self.claim {
            Some((namespace, name)) => format!("{namespace}/{name}"),
            None => format!("{} (no claim)", self.name),
        }
    }
}

/// Reads the volumes whose only directory is on a node. Replicated ones are not among them.
pub async fn on_node(api: &dyn Api, node: &str) -> Result<Vec<LocalVolume>, Error> {
    let all = api.get(VOLUMES_PATH).await?;
    let local = list_at(&all, "/items").iter().filter_map(LocalVolume::of);
    Ok(local.filter(|volume| volume.node == node && volume.is_made && volume.replication.is_none()).collect())
}

/// Joins the first few names, and counts the others.
pub fn some_of(names: &[String]) -> String {
    match names.split_at_checked(NAMED_MAX) {
        Some((first, others)) if !others.is_empty() => format!("{} and {} more", first.join(", "), others.len()),
        _ => names.join(", "),
    }
}
