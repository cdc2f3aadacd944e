//! What every cluster has from its first moment.

use futures::future::{BoxFuture, try_join_all};
use serde_json::json;

use super::ranges::FIRST_RANGE;
use super::{Registry, WriteOptions};
use phalanx_api::{Object, Status, flowcontrol, meta, priority, runtime_class};

/// The namespaces that Kubernetes creates.
const NAMESPACES: &[&str] = &["kube-system", "kube-public", "kube-node-lease"];
/// The namespace that is made last: who finds it finds all the others.
const LAST_NAMESPACE: &str = "default";

/// The runtimes that pods can ask for with `runtimeClassName`, if their nodes have them. See [`Registry::with_runtime`] for one more.
const RUNTIMES: &[&str] = &["oci", "process"];

/// The class of claims that name none: directories on the node of their pod.
fn storage_class() -> Object {
    json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "local-path", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "phalanx.dev/local-path",
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true,
    })
}

/// The class of Ingresses that name none: served by the cluster's own nodes.
fn ingress_class() -> Object {
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "IngressClass",
        "metadata": {"name": "phalanx", "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"}},
        "spec": {"controller": "phalanx.dev/ingress"},
    })
}

impl Registry {
    /// Creates what every cluster has. Repeating it changes nothing. Classes are made with a new cluster alone: who deletes one wants
    /// none.
    pub async fn ensure_bootstrap(&self) -> Result<(), Status> {
        let namespace = |name: &str| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        let last = namespace(LAST_NAMESPACE);
        let namespaces = self.kind_of(&last).ok_or_else(Status::unknown_resource)?;
        let is_new = match self.get(&namespaces, None, LAST_NAMESPACE).await {
            Err(status) if status.http_code() == 404 => true,
            found => found.map(|_| false)?,
        };
        let mut wanted = vec![self.service_range()];
        // Clusters that began before there were such have them from their next start on.
        wanted.extend(priority::system_classes());
        wanted.extend(NAMESPACES.iter().copied().map(namespace));
        if is_new {
            self.found_unfenced().await?;
            wanted.extend([storage_class(), ingress_class()]);
            wanted.extend(RUNTIMES.iter().copied().chain(self.runtime).map(runtime_class::named_as_its_handler));
        }
        // All at once: the store writes them to its disk together.
        try_join_all(wanted.into_iter().map(|object| self.ensure(object))).await?;
        self.ensure_roles().await?;
        self.ensure_priorities().await?;
        self.ensure(last).await?;
        self.ensure_addresses().await
    }

    /// Creates the FlowSchemas and PriorityLevelConfigurations that are missing of those that every cluster has. As in Kubernetes they come back when
    /// somebody deletes them: who wants none of one changes it.
    // Not `async`, so that it is compiled here, and not by whoever awaits it.
    pub fn ensure_priorities(&self) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            try_join_all(flowcontrol::levels().into_iter().map(|level| self.ensure(level))).await?;
            try_join_all(flowcontrol::schemas().into_iter().map(|schema| self.ensure_schema(schema))).await.map(drop)
        })
    }

    /// From where services have their addresses.
    fn service_range(&self) -> Object {
        let ranges = [Some(self.services.to_string()), self.services_v6.map(|range| range.to_string())];
        json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "ServiceCIDR",
            "metadata": {"name": FIRST_RANGE},
            "spec": {"cidrs": ranges.into_iter().flatten().collect::<Vec<_>>()},
        })
    }

    /// Lets pods ask for a runtime by its own name.
    pub async fn ensure_runtime_class(&self, runtime: &str) -> Result<(), Status> {
        self.ensure(runtime_class::named_as_its_handler(runtime)).await
    }

    /// A FlowSchema that says from its first moment that its level is there.
    async fn ensure_schema(&self, schema: Object) -> Result<(), Status> {
        let kind = self.kind_of(&schema).ok_or_else(Status::unknown_resource)?;
        let name = meta::name(&schema).to_owned();
        self.ensure(schema).await?;
        let present = self.get(&kind, None, &name).await?;
        if !present["status"]["conditions"].is_null() {
            return Ok(());
        }
        let judged = flowcontrol::judged(&present, &flowcontrol::levels(), jiff::Timestamp::now());
        let Some(judged) = judged else { return Ok(()) };
        match self.update(&kind, None, &name, Some("status"), judged, &WriteOptions::default()).await {
            // Another server was faster.
            Err(status) if status.http_code() < 500 => Ok(()),
            result => result.map(drop),
        }
    }

    async fn ensure(&self, object: Object) -> Result<(), Status> {
        let kind = self.kind_of(&object).ok_or_else(Status::unknown_resource)?;
        if self.get_local(&kind, None, meta::name(&object)).await.is_ok() {
            return Ok(());
        }
        match self.create(&kind, None, object, &WriteOptions::default()).await {
            Err(status) if status.http_code() == 409 => Ok(()),
            result => result.map(drop),
        }
    }
}
