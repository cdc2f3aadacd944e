//! The copies of replicated claims, as `volume list` and `status` show them.

use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::text::{harmless, list_at};
use phalanx_cli_base::volumes::{LocalClaim, LocalVolume};
use phalanx_why::copies::Copies;
use serde_json::Value;

/// The nodes that have the copies. Unknown unless a volume is replicated, and the user may list them.
#[derive(Default)]
pub(crate) struct Machines(Option<Vec<Value>>);

impl Machines {
    pub(crate) async fn read<'a>(client: &ApiClient, volumes: impl IntoIterator<Item = &'a LocalVolume>) -> Self {
        if volumes.into_iter().all(|volume| volume.replication.is_none()) {
            return Self::default();
        }
        Self(client.get("/api/v1/nodes").await.ok().map(|list| list_at(&list, "/items").to_vec()))
    }

    /// Returns `None` for a local volume, and for one that has no data yet.
    pub(crate) fn copies(&self, volume: &LocalVolume) -> Option<Copies> {
        let record = volume.replication.clone().filter(|record| !record.is_new())?;
        Some(Copies::new(record, self.0.as_deref()))
    }

    /// The number of a replicated claim's usable copies.
    pub(crate) fn usable(&self, claim: &LocalClaim) -> Option<usize> {
        Some(self.copies(claim.volume.as_ref()?)?.usable())
    }

    /// The line about a replicated claim that has fewer than two usable copies.
    pub(crate) fn shortfall(&self, claim: &LocalClaim, now_s: i64) -> Option<String> {
        let shortfall = self.copies(claim.volume.as_ref()?)?.shortfall(now_s)?;
        Some(format!(
            "the claim {} {}; `phalanx why pvc/{} -n {}` shows what to do",
            claim.key(),
            harmless(&shortfall),
            claim.name,
            claim.namespace
        ))
    }
}

/// A volume with its primary on n1, and its standby on n2.
#[cfg(test)]
pub(crate) fn replicated(state: &str) -> LocalVolume {
    let record = serde_json::json!({
        "era": 0, "version": 1, "slot": 0, "bytes": 1, "state": state, "needsComparison": false, "leftovers": [],
        "primary": {"node": "n1", "id": "a"}, "standby": {"node": "n2", "id": "b"}, "aloneSinceS": 40,
    });
    LocalVolume {
        name: "pv".to_owned(),
        node: "n1".to_owned(),
        is_made: true,
        replication: Some(serde_json::from_value(record).unwrap()),
        ..LocalVolume::default()
    }
}
