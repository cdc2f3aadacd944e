//! Decides which ConfigMaps and Secrets a node may read, and reads them for it.
//!
//! A node may read those that its pods reference (Kubernetes' node authorizer), and the Secrets of the Ingresses that it
//! serves. Missing and forbidden objects are indistinguishable.
use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use phalanx_agent_api::SourceKind;
use phalanx_agent_api::references::Referred;
use phalanx_api::Status;
use phalanx_api::names::ROOT_CERTIFICATE;

use super::super::certificates::{Access, IngressSecrets};
use super::super::secret_references::SecretReferences;
use super::Desk;

/// Serves one request of a node. It remembers what it has looked up, so it must not outlive that request.
pub(super) struct Sources<'a> {
    desk: &'a Desk,
    node: &'a str,
    /// By namespace.
    of_pods: BTreeMap<String, BTreeSet<(Referred, String)>>,
    of_ingresses: IngressSecrets<'a>,
}

impl<'a> Sources<'a> {
    pub fn new(desk: &'a Desk, references: &'a SecretReferences, node: &'a str) -> Self {
        let of_ingresses = IngressSecrets::new(&desk.registry, references, node);
        Self { desk, node, of_pods: BTreeMap::new(), of_ingresses }
    }

    pub async fn config_map(mut self, namespace: &str, name: &str) -> Result<Option<ConfigMap>, Status> {
        if !self.is_of_pod(Referred::ConfigMap, namespace, name).await {
            tracing::debug!(node = self.node, namespace, name, "no pod of the node references this ConfigMap");
            return Ok(None);
        }
        Status::found(self.desk.registry.api::<ConfigMap>().get(Some(namespace), name).await)
    }

    pub async fn secret(mut self, namespace: &str, name: &str) -> Result<Option<Secret>, Status> {
        let Some(access) = self.access(namespace, name).await? else {
            tracing::debug!(node = self.node, namespace, name, "no pod or Ingress of the node references this Secret");
            return Ok(None);
        };
        let secret = Status::found(self.desk.registry.api::<Secret>().get(Some(namespace), name).await)?;
        Ok(secret.map(|secret| access.restrict(secret)))
    }

    /// Each node calls this every few seconds, so it reads the leader's local state.
    pub async fn versions(mut self, of: &[(SourceKind, String, String)]) -> Result<Vec<Option<String>>, Status> {
        let mut versions = Vec::with_capacity(of.len());
        for (kind, namespace, name) in of {
            versions.push(match kind {
                SourceKind::ConfigMap => self.config_map_version(namespace, name).await?,
                SourceKind::Secret => self.secret_version(namespace, name).await?,
            });
        }
        Ok(versions)
    }

    async fn config_map_version(&mut self, namespace: &str, name: &str) -> Result<Option<String>, Status> {
        if !self.is_of_pod(Referred::ConfigMap, namespace, name).await {
            return Ok(None);
        }
        self.desk.registry.api::<ConfigMap>().version_local(Some(namespace), name).await
    }

    async fn secret_version(&mut self, namespace: &str, name: &str) -> Result<Option<String>, Status> {
        let Some(access) = self.access(namespace, name).await? else { return Ok(None) };
        let version = self.desk.registry.api::<Secret>().version_local(Some(namespace), name).await?;
        Ok(version.map(|version| access.version(version)))
    }

    async fn access(&mut self, namespace: &str, secret: &str) -> Result<Option<Access>, Status> {
        if self.is_of_pod(Referred::Secret, namespace, secret).await {
            return Ok(Some(Access::Whole));
        }
        self.of_ingresses.access(namespace, secret).await
    }

    async fn is_of_pod(&mut self, kind: Referred, namespace: &str, name: &str) -> bool {
        // Until then, a pod could get only the part of its Secret that an Ingress needs.
        self.desk.assignments.synced().await;

        let named = self.of_pods.entry(namespace.to_owned()).or_insert_with(|| {
            let Some(mut named) = self.desk.assignments.named(self.node, namespace) else { return BTreeSet::new() };
            // Every pod gets the cluster's CA certificate.
            named.insert((Referred::ConfigMap, ROOT_CERTIFICATE.to_owned()));
            named
        });
        named.contains(&(kind, name.to_owned()))
    }
}
