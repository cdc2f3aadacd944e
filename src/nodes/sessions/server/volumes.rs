//! Serves agents' requests and reports about PersistentVolumes.
//!
//! A node sees the volumes that its pods use, and removes only directories on its own disk. Must never release a
//! volume's object while its node may still have the directory.
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, Pod};

use super::session::{Desk, WRITE_TRIES, options};
use phalanx_api::Status;
use phalanx_api::volume_data::awaits_screening;
use phalanx_node_control::volumes::{DIRECTORY, held, is_doomed, node_of, refers_to, released};
use phalanx_pods::volumes::{claims_of, is_made, is_provisioned, is_replicated, pause_of};

impl Desk {
    /// The volume of a claim that a pod of the node uses, once claim and volume are bound to each other. `made` reports
    /// that the node has the volume's directory, whether or not a pod uses it.
    pub(super) async fn claimed_volume(
        &self,
        node: &str,
        namespace: &str,
        claim: &str,
        made: bool,
    ) -> Result<Option<PersistentVolume>, Status> {
        let uses = |pod: &Arc<Pod>| {
            pod.metadata.namespace.as_deref() == Some(namespace) && claims_of(pod).any(|used| used == claim)
        };
        if !made && !self.assignments.pods(node).iter().any(uses) {
            tracing::debug!(node, namespace, claim, "no pod of the node uses this claim");
            return Ok(None);
        }
        let found = async {
            let claim = self.registry.api::<PersistentVolumeClaim>().get(Some(namespace), claim).await?;
            let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.clone()).unwrap_or_default();
            let volume = self.registry.api::<PersistentVolume>().get(None, &name).await?;
            if let Some(pause) = pause_of(&volume).filter(|_| !made && refers_to(&volume, &claim)) {
                return Err(Status::bad_request(pause));
            }
            if !made && refers_to(&volume, &claim) {
                require_primary(&volume, node)?;
                self.require_screening(&volume).await?;
            }
            match refers_to(&volume, &claim) && (!made || node_of(&volume) == Some(node)) {
                true => self.kept(volume, made).await.map(Some),
                false => Ok(None),
            }
        };
        match found.await {
            Err(status) if status.http_code() == 404 => Ok(None),
            found => found,
        }
    }

    /// Fails if the node would create an empty directory for a claim that may have had data before a restore.
    async fn require_screening(&self, volume: &PersistentVolume) -> Result<(), Status> {
        if !is_provisioned(volume) || is_made(volume) {
            return Ok(());
        }

        // A restore is recorded together with the bootstrap objects.
        let is_recorded = *self.is_made.borrow();
        if is_recorded {
            let system = self.registry.api::<Namespace>().get(None, "kube-system").await?;
            if !awaits_screening(volume, &system.metadata) {
                return Ok(());
            }
        }
        Err(Status::bad_request("the claim gets no empty directory while it may have earlier data; see `phalanx why`"))
    }

    /// Records that the node may have a directory for a provisioned volume or, with `made`, that it has one.
    async fn kept(&self, mut volume: PersistentVolume, made: bool) -> Result<PersistentVolume, Status> {
        // Skip webhooks, which may run in the very pod that waits for this.
        let volumes = self.registry.unasked().api::<PersistentVolume>();
        for _ in 0..WRITE_TRIES {
            let Some(next) = held(&volume, made) else { return Ok(volume) };
            match volumes.update(&next, &options()).await {
                Err(status) if status.http_code() == 409 => {
                    volume = volumes.get(None, volume.metadata.name.as_deref().unwrap_or_default()).await?;
                }
                written => return written,
            }
        }
        Err(busy(volume.metadata.name.as_deref().unwrap_or_default()))
    }

    /// The cached volumes that a node may ask for. Thousands of nodes poll thousands of volumes every few seconds, so
    /// this avoids the store.
    fn known_volumes(
        &self,
        is_wanted: impl Fn(&PersistentVolume) -> bool,
    ) -> Result<Vec<Arc<PersistentVolume>>, Status> {
        match self.volumes.is_synced() {
            true => Ok(self.volumes.some(is_wanted)),
            false => Err(Status::service_unavailable("the volumes are still being read", 1)),
        }
    }

    pub(super) async fn doomed_volumes(&self, node: &str) -> Result<Vec<PersistentVolume>, Status> {
        let (volumes, mut doomed) = (self.registry.api::<PersistentVolume>(), Vec::new());
        for known in self.known_volumes(|volume| is_doomed(volume, node))? {
            // Removing a directory cannot be undone, so check the store.
            let name = known.metadata.name.as_deref().unwrap_or_default();
            doomed.extend(Status::found(volumes.get(None, name).await)?.filter(|volume| is_doomed(volume, node)));
        }
        Ok(doomed)
    }

    /// The volumes that were provisioned on the node's disk and are not being deleted.
    pub(super) fn made_volumes(&self, node: &str) -> Result<Vec<PersistentVolume>, Status> {
        let made = self.known_volumes(|volume| {
            is_provisioned(volume) && node_of(volume) == Some(node) && volume.metadata.deletion_timestamp.is_none()
        })?;
        Ok(made.into_iter().map(Arc::unwrap_or_clone).collect())
    }

    pub(super) async fn volume_removed(&self, node: &str, name: &str) -> Result<(), Status> {
        let volumes = self.registry.api::<PersistentVolume>();
        for _ in 0..WRITE_TRIES {
            let volume = match volumes.get(None, name).await {
                Err(status) if status.http_code() == 404 => return Ok(()),
                found => found?,
            };
            if node_of(&volume) != Some(node) {
                return Ok(());
            }
            let metadata = released(&volume.metadata, DIRECTORY);
            match volumes.update(&PersistentVolume { metadata, ..volume }, &options()).await {
                Err(status) if status.http_code() == 409 => {}
                Err(status) if status.http_code() == 404 => return Ok(()),
                written => return written.map(drop),
            }
        }
        Err(busy(name))
    }
}

/// Fails unless a volume is not replicated, or the node has the copy that pods use.
fn require_primary(volume: &PersistentVolume, node: &str) -> Result<(), Status> {
    match node_of(volume).filter(|primary| is_replicated(volume) && *primary != node) {
        Some(primary) => Err(Status::bad_request(format!(
            "the replicated volume is served by {primary}, not by this node; see `phalanx why`"
        ))),
        None => Ok(()),
    }
}

fn busy(volume: &str) -> Status {
    Status::internal(format!("too many conflicts while updating volume {volume:?}"))
}

#[cfg(test)]
mod tests {
    use phalanx_api::replication::PROVISIONER;
    use phalanx_node_control::volumes::on_node;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_primary_gets_a_replicated_volume() {
        let volume = |provisioner: &str| -> PersistentVolume {
            let metadata = json!({"annotations": {"pv.kubernetes.io/provisioned-by": provisioner}});
            serde_json::from_value(json!({"metadata": metadata, "spec": {"nodeAffinity": on_node("n1")}})).unwrap()
        };

        assert!(require_primary(&volume(PROVISIONER), "n1").is_ok());
        assert!(require_primary(&volume(PROVISIONER), "n2").unwrap_err().to_string().contains("served by n1"));
        assert!(require_primary(&volume("example.com/disks"), "n2").is_ok());
    }
}
