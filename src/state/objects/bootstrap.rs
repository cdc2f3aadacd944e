//! Creates the objects that every cluster starts with.

use futures::future::{BoxFuture, try_join_all};
use serde_json::json;

use super::ranges::FIRST_RANGE;
use super::{Registry, WriteOptions};
use phalanx_api::{Object, Status, flowcontrol, meta, priority, replication, runtime_class};

/// The namespaces that Kubernetes creates.
const NAMESPACES: &[&str] = &["kube-system", "kube-public", "kube-node-lease"];
/// The namespace that is created last. If it exists, so do all the others.
const LAST_NAMESPACE: &str = "default";

/// The runtimes that pods can select with `runtimeClassName`, on nodes that have them. [`Registry::with_runtime`] adds
/// one more.
const RUNTIMES: &[&str] = &["oci", "process"];

/// The default StorageClass: directories on the pod's node.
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

/// The default IngressClass, served by the cluster's own nodes.
fn ingress_class() -> Object {
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "IngressClass",
        "metadata": {"name": "phalanx", "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"}},
        "spec": {"controller": "phalanx.dev/ingress"},
    })
}

impl Registry {
    /// Creates the objects that every cluster has. Idempotent. Classes are created only in a new cluster, so that a
    /// deleted class stays deleted.
    pub async fn ensure_bootstrap(&self) -> Result<(), Status> {
        let namespace = |name: &str| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        let last = namespace(LAST_NAMESPACE);
        let namespaces = self.kind_of(&last).ok_or_else(Status::unknown_resource)?;
        let is_new = match self.get(&namespaces, None, LAST_NAMESPACE).await {
            Err(status) if status.http_code() == 404 => true,
            found => found.map(|_| false)?,
        };
        let mut wanted = vec![self.service_cidr()];
        // Older clusters get these on their next start.
        wanted.extend(priority::system_classes());
        wanted.extend(NAMESPACES.iter().copied().map(namespace));
        if is_new {
            self.found_unfenced().await?;
            wanted.extend([storage_class(), replication::class(), ingress_class()]);
            wanted.extend(RUNTIMES.iter().copied().chain(self.runtime).map(runtime_class::named_as_its_handler));
        }
        // Concurrently, so that the store writes them to disk in one batch.
        try_join_all(wanted.into_iter().map(|object| self.ensure(object))).await?;
        self.ensure_roles().await?;
        self.ensure_priorities().await?;
        self.ensure(last).await
    }

    /// Creates the missing default FlowSchemas and PriorityLevelConfigurations. As in Kubernetes, deleted ones are
    /// recreated, so disable one by editing it.
    // Not `async`, so that it is compiled once here instead of in each caller.
    pub fn ensure_priorities(&self) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            try_join_all(flowcontrol::levels().into_iter().map(|level| self.ensure(level))).await?;
            try_join_all(flowcontrol::schemas().into_iter().map(|schema| self.ensure_schema(schema))).await.map(drop)
        })
    }

    /// The ServiceCIDR for the cluster's initial Service range.
    fn service_cidr(&self) -> Object {
        let ranges = [Some(self.services.to_string()), self.services_v6.map(|range| range.to_string())];
        json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "ServiceCIDR",
            "metadata": {"name": FIRST_RANGE},
            "spec": {"cidrs": ranges.into_iter().flatten().collect::<Vec<_>>()},
        })
    }

    /// Creates a RuntimeClass with the same name as the runtime, if it is missing.
    pub async fn ensure_runtime_class(&self, runtime: &str) -> Result<(), Status> {
        self.ensure(runtime_class::named_as_its_handler(runtime)).await
    }

    /// Creates the StorageClass of replicated volumes, unless one has its name.
    pub async fn ensure_replicated_class(&self) -> Result<(), Status> {
        self.ensure(replication::class()).await
    }

    /// Creates a FlowSchema whose status already reports that its priority level exists.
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
            // Another server created it first.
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
