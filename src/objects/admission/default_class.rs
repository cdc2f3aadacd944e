//! DefaultStorageClass and DefaultIngressClass: what names no class gets the default one, if there is one. An empty name means that it
//! wants none.

use serde_json::Value;

use crate::Registry;
use phalanx_api::{Object, Status, meta};

/// A kind of classes, and where objects name theirs.
pub(super) struct Classes {
    group: &'static str,
    kind: &'static str,
    /// Marks the default one.
    annotation: &'static str,
    /// In the spec of what has a class.
    field: &'static str,
    /// How that named its class before there was a field for it.
    once: &'static str,
}

pub(super) const STORAGE: Classes = Classes {
    group: "storage.k8s.io",
    kind: "StorageClass",
    annotation: "storageclass.kubernetes.io/is-default-class",
    field: "storageClassName",
    once: "volume.beta.kubernetes.io/storage-class",
};
pub(super) const INGRESS: Classes = Classes {
    group: "networking.k8s.io",
    kind: "IngressClass",
    annotation: "ingressclass.kubernetes.io/is-default-class",
    field: "ingressClassName",
    once: "kubernetes.io/ingress.class",
};

pub(super) async fn admit(registry: &Registry, classes: &Classes, object: &mut Object) -> Result<(), Status> {
    if !object["spec"][classes.field].is_null() || meta::annotation(object, classes.once).is_some() {
        return Ok(());
    }
    let Some(kind) = registry.kinds.by_kind(classes.group, "v1", classes.kind) else { return Ok(()) };
    let found = registry.consult_all(kind, None).await?;
    let defaults = found.iter().filter(|class| meta::annotation(class, classes.annotation) == Some("true"));
    // Of several the newest, as Kubernetes does it.
    if let Some(class) = defaults.max_by_key(|class| (meta::creation_timestamp(class), meta::name(class))) {
        let name = Value::from(meta::name(class));
        meta::child_mut(object, "spec").insert(classes.field.to_owned(), name);
    }
    Ok(())
}
