//! Decides which ConfigMaps and Secrets a node may read, and reads them for it.
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use phalanx_agent_api::SourceKind;
use phalanx_agent_api::references::Referred;
use phalanx_api::Status;
use phalanx_api::names::ROOT_CERTIFICATE;
use phalanx_objects::ApiObject;

use super::super::certificates::{Access, ingress_secrets};
use super::Desk;

impl Desk {
    /// The ConfigMaps and Secrets that a node may read in one namespace: those that its pods reference (Kubernetes'
    /// node authorizer), and those of the Ingresses that it serves. Missing and forbidden objects are
    /// indistinguishable.
    async fn named(&self, node: &str, namespace: &str) -> Result<BTreeMap<(Referred, String), Access>, Status> {
        // Until then, a pod could get only the part of its Secret that an Ingress needs.
        self.assignments.synced().await;
        let of_pods = self.assignments.named(node, namespace);
        // Every pod gets the cluster's CA certificate.
        let given = of_pods.is_some().then(|| (Referred::ConfigMap, ROOT_CERTIFICATE.to_owned()));

        let mut named = BTreeMap::new();
        for (name, access) in ingress_secrets(&self.registry, node, namespace).await? {
            named.insert((Referred::Secret, name), access);
        }
        named.extend(of_pods.into_iter().flatten().chain(given).map(|object| (object, Access::Whole)));
        Ok(named)
    }

    /// Each node calls this every few seconds, so it scans the pods once and reads the leader's local state.
    pub(super) async fn source_versions(
        &self,
        node: &str,
        of: &[(SourceKind, String, String)],
    ) -> Result<Vec<Option<String>>, Status> {
        let mut named = BTreeMap::new();
        let mut versions = Vec::with_capacity(of.len());
        for (kind, namespace, name) in of {
            let named = match named.entry(namespace) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(free) => free.insert(self.named(node, namespace).await?),
            };
            let Some(access) = named.get(&((*kind).into(), name.clone())) else {
                versions.push(None);
                continue;
            };
            let found = match kind {
                SourceKind::ConfigMap => {
                    self.registry.api::<ConfigMap>().get_local(Some(namespace), name).await.map(|map| map.metadata)
                }
                SourceKind::Secret => {
                    self.registry.api::<Secret>().get_local(Some(namespace), name).await.map(|secret| secret.metadata)
                }
            };
            versions.push(match found {
                Ok(meta) => meta.resource_version.map(|version| access.version(version)),
                Err(status) if status.http_code() == 404 => None,
                Err(status) => return Err(status),
            });
        }
        Ok(versions)
    }

    pub(super) async fn fetch<K: ApiObject>(
        &self,
        node: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<(K, Access)>, Status> {
        let kind = if K::KIND == "ConfigMap" { Referred::ConfigMap } else { Referred::Secret };
        let Some(access) = self.named(node, namespace).await?.remove(&(kind, name.to_owned())) else {
            tracing::debug!(
                node,
                namespace,
                name,
                kind = K::KIND,
                "no pod or Ingress of the node references this object"
            );
            return Ok(None);
        };
        let found = Status::found(self.registry.api::<K>().get(Some(namespace), name).await)?;
        Ok(found.map(|object| (object, access)))
    }
}
