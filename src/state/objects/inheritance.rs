//! Objects that a controller creates from a template that an earlier release stored.
//!
//! Such a template may lack today's defaults, or break one of today's rules. Its copies must do the same: otherwise a
//! lost pod is not replaced, and an old leader does not recognize a ReplicaSet and repeats its rollout. Users' requests
//! never get here.

use super::Registry;
use phalanx_api::{Cause, Kind, Object, meta, set_defaults, validate_create};

const POD_SPEC: &str = "/spec/template/spec";

impl Registry {
    /// Removes the `causes` that the new object's workload has too, and gives a ReplicaSet its Deployment's pod spec as
    /// it is stored.
    pub(super) async fn inherit(&self, kind: &Kind, namespace: &str, object: &mut Object, causes: &mut Vec<Cause>) {
        let Some(reference) = meta::controller(object) else { return };
        let Some(owner_kind) = self.kinds.of(reference).filter(|owner| is_workload(owner)) else { return };
        let name = reference["name"].as_str().unwrap_or_default();
        let Ok(stored) = self.get_local(owner_kind, Some(namespace), name).await else { return };
        if reference["uid"] != meta::uid(&stored) {
            return;
        }
        let mut owner = stored.clone();
        set_defaults(owner_kind, &mut owner);
        if !causes.is_empty() {
            let mut inherited = validate_create(owner_kind, &owner);
            // Earlier releases did not validate a StatefulSet's template, so any other error may be one that they
            // rejected in its pods.
            if owner_kind.is("apps", "StatefulSet") {
                inherited.retain(|cause| cause.message.starts_with("Invalid value: \"\""));
            }
            causes.retain(|cause| !inherited.iter().any(|of_owner| is_same(of_owner, cause)));
        }
        if kind.is("apps", "ReplicaSet")
            && object.pointer(POD_SPEC) == owner.pointer(POD_SPEC)
            && let (Some(spec), Some(original)) = (object.pointer_mut(POD_SPEC), stored.pointer(POD_SPEC))
        {
            spec.clone_from(original);
        }
    }
}

fn is_workload(kind: &Kind) -> bool {
    matches!(&*kind.group, "apps" | "batch") || kind.is("", "ReplicationController")
}

/// Whether an error in a template is this error in its copy. Indexes are ignored, because admission can insert items.
fn is_same(of_template: &Cause, of_copy: &Cause) -> bool {
    let path = |cause: &Cause| {
        cause.field.replace(|c: char| c.is_ascii_digit(), "").replace("metadata.annotations", "annotations")
    };
    of_template.message == of_copy.message && path(of_template).ends_with(&path(of_copy))
}
