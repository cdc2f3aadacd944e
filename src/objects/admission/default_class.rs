//! DefaultStorageClass and DefaultIngressClass: an object that specifies no class gets the default class, if there is
//! one. An empty class name opts out.

use serde_json::Value;

use crate::Registry;
use phalanx_api::{Object, Status, meta};

/// A class kind, and where objects reference it.
pub(super) struct Classes {
    group: &'static str,
    kind: &'static str,
    /// The annotation that marks the default class.
    annotation: &'static str,
    /// The spec field that references the class.
    field: &'static str,
    /// The legacy annotation that referenced the class before the field existed.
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
    // If there are several defaults, use the newest, as Kubernetes does.
    if let Some(class) = defaults.max_by_key(|class| (meta::creation_timestamp(class), meta::name(class))) {
        let name = Value::from(meta::name(class));
        meta::child_mut(object, "spec").insert(classes.field.to_owned(), name);
    }
    Ok(())
}
