//! The identity of a StatefulSet's pod: its name, hostname, labels and claims.
//!
//! Pure.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::core::Revision;
use super::storage::with_claims;
use crate::ownership::controller_reference;
use crate::pods::STATEFUL_NAME;
use crate::revisions::core::POD_REVISION;

const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

/// The ordinal in a pod's name, if the name belongs to this set. `db-01` does not, or two pods could share an ordinal.
pub fn ordinal_of(set: &StatefulSet, pod: &Pod) -> Option<i32> {
    let text = pod.metadata.name.as_deref()?.strip_prefix(set.metadata.name.as_deref()?)?.strip_prefix('-')?;
    let ordinal: i32 = text.parse().ok()?;
    (ordinal >= 0 && ordinal.to_string() == text).then_some(ordinal)
}

fn label<'a>(pod: &'a Pod, key: &str) -> &'a str {
    let labels = pod.metadata.labels.as_ref();
    labels.and_then(|labels| labels.get(key)).map(String::as_str).unwrap_or_default()
}

/// The name of the pod's revision; empty where it has none.
pub fn revision_of(pod: &Pod) -> &str {
    label(pod, POD_REVISION)
}

/// Whether a pod has the label with its own name, by which a Service can select it.
pub fn has_identity(pod: &Pod) -> bool {
    Some(label(pod, STATEFUL_NAME)) == pod.metadata.name.as_deref()
}

pub fn with_identity(pod: &Pod) -> Pod {
    let mut pod = pod.clone();
    let name = pod.metadata.name.clone().unwrap_or_default();
    pod.metadata.labels.get_or_insert_default().insert(STATEFUL_NAME.to_owned(), name);
    pod
}

/// The new pod of an ordinal.
pub fn new_pod(set: &StatefulSet, revision: &Revision, ordinal: i32) -> Pod {
    let of = set.metadata.name.as_deref().unwrap_or_default();
    let name = format!("{of}-{ordinal}");
    let meta = revision.template.metadata.clone().unwrap_or_default();
    let mut labels = meta.labels.unwrap_or_default();
    labels.insert(STATEFUL_NAME.to_owned(), name.clone());
    labels.insert(POD_INDEX.to_owned(), ordinal.to_string());
    labels.insert(POD_REVISION.to_owned(), revision.name.clone());
    let mut spec = revision.template.spec.clone().unwrap_or_default();
    spec.hostname = Some(name.clone());
    spec.subdomain = set.spec.as_ref().and_then(|spec| spec.service_name.clone()).filter(|service| !service.is_empty());
    spec.volumes = with_claims(set, ordinal, spec.volumes);
    Pod {
        metadata: ObjectMeta {
            name: Some(name),
            generate_name: Some(format!("{of}-")),
            namespace: set.metadata.namespace.clone(),
            labels: Some(labels),
            annotations: meta.annotations,
            finalizers: meta.finalizers,
            owner_references: Some(vec![controller_reference("apps/v1", "StatefulSet", &set.metadata)]),
            ..ObjectMeta::default()
        },
        spec: Some(spec),
        status: None,
    }
}
