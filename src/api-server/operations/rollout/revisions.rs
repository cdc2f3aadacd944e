//! Reads the revisions of a workload, and plans the return to one.
//!
//! A Deployment stores its revisions in ReplicaSets; DaemonSets and StatefulSets use ControllerRevisions.

use phalanx_sys::percent;
use serde_json::{Map, Value, json};

use crate::text::{self, query, selector_text};
use crate::{Api, Error};

/// Kubernetes' annotation of a ReplicaSet's and a Deployment's revision.
pub const REVISION: &str = "deployment.kubernetes.io/revision";
pub const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";
const TEMPLATE_HASH: &str = "pod-template-hash";
/// Annotations that belong to one object and are not rolled back with a template (kubectl's list).
const ANNOTATIONS_TO_SKIP: [&str; 6] = [
    phalanx_api::patch::three_way::LAST_APPLIED,
    REVISION,
    "deployment.kubernetes.io/revision-history",
    "deployment.kubernetes.io/desired-replicas",
    "deployment.kubernetes.io/max-replicas",
    "deprecated.deployment.rollback.to",
];

/// Returns whether a Deployment is paused.
pub fn paused(deployment: &Value) -> bool {
    deployment["spec"]["paused"].as_bool().unwrap_or(false)
}

/// The revisions of a workload, oldest first.
pub async fn revisions(api: &dyn Api, workload: &Value) -> Result<Vec<(u64, Value)>, Error> {
    let kept_in = if workload["kind"] == "Deployment" { "replicasets" } else { "controllerrevisions" };
    let selector = selector_text(&workload["spec"]["selector"]).unwrap_or_default();
    let path = format!(
        "/apis/apps/v1/namespaces/{}/{kept_in}{}",
        percent::encode(text::namespace(workload)),
        query(&[("labelSelector", &selector)])
    );
    let list = api.get(&path).await?;
    Ok(owned_revisions(text::list_at(&list, "/items"), text::str_at(workload, "/metadata/uid")))
}

fn owned_revisions(keepers: &[Value], uid: &str) -> Vec<(u64, Value)> {
    let is_own = |keeper: &&Value| {
        text::list_at(keeper, "/metadata/ownerReferences").iter().any(|owner| text::str_at(owner, "/uid") == uid)
    };
    let mut revisions: Vec<(u64, Value)> =
        keepers.iter().filter(is_own).map(|keeper| (revision(keeper), keeper.clone())).collect();
    revisions.sort_by_key(|(number, _)| *number);
    revisions
}

/// Returns the revision number of a ReplicaSet or ControllerRevision.
fn revision(keeper: &Value) -> u64 {
    let noted = keeper["metadata"]["annotations"][REVISION].as_str().and_then(|number| number.parse().ok());
    keeper["revision"].as_u64().or(noted).unwrap_or_default()
}

/// How to restore the pod template of an earlier revision.
pub enum Undo {
    /// Nothing needs to change. Holds the outcome to report.
    Skipped(String),
    /// The operations of a JSON patch.
    Patch(Vec<Value>),
}

impl Undo {
    /// Plans the return to the revision `wanted`, or else to the previous one.
    pub async fn plan(api: &dyn Api, workload: &Value, wanted: Option<u64>) -> Result<Self, Error> {
        if paused(workload) {
            return Err(Error::new(format!(
                "deployment \"{}\" is paused; resume it first (phalanx rollout resume)",
                text::name(workload)
            )));
        }
        let revisions = revisions(api, workload).await?;
        let keeper = revision_to_undo(&revisions, wanted).map_err(Error::new)?;
        let template = template_of(&keeper);
        if template == template_of(workload) {
            let number = revision(&keeper);
            return Ok(Self::Skipped(format!("skipped rollback (current template already matches revision {number})")));
        }
        let mut patch = vec![json!({"op": "replace", "path": "/spec/template", "value": template})];
        if workload["kind"] == "Deployment" {
            let annotations = annotations_after(workload, &keeper);
            patch.push(json!({"op": "add", "path": "/metadata/annotations", "value": annotations}));
        }
        Ok(Self::Patch(patch))
    }
}

/// Returns a Deployment's annotations after a rollback: its own, plus those saved in the ReplicaSet.
fn annotations_after(deployment: &Value, set: &Value) -> Map<String, Value> {
    let of = |object: &Value, is_skipped: bool| {
        let all = object["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
        all.into_iter().filter(move |(key, _)| ANNOTATIONS_TO_SKIP.contains(&key.as_str()) == is_skipped)
    };
    of(deployment, true).chain(of(set, false)).collect()
}

/// The error for a revision that is not kept.
pub fn no_revision(revisions: &[(u64, Value)], wanted: u64) -> String {
    let kept: Vec<String> = revisions.iter().map(|(n, _)| n.to_string()).collect();
    format!("unable to find specified revision {wanted} in history; available: {}", kept.join(", "))
}

/// Returns the requested revision, or else the previous one.
fn revision_to_undo(revisions: &[(u64, Value)], wanted: Option<u64>) -> Result<Value, String> {
    let found = match wanted.filter(|n| *n > 0) {
        Some(n) => revisions.iter().find(|(r, _)| *r == n).ok_or_else(|| no_revision(revisions, n))?,
        None if revisions.len() < 2 => {
            return Err("no rollout history found: there is no revision to roll back to".into());
        }
        None => &revisions[revisions.len() - 2],
    };
    Ok(found.1.clone())
}

/// Returns the pod template of a workload or revision, without the fields that its controller added.
pub fn template_of(object: &Value) -> Value {
    let kept = object.pointer("/data/spec/template").unwrap_or(&object["spec"]["template"]);
    let mut template = kept.clone();
    if let Some(labels) = template.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
        labels.remove(TEMPLATE_HASH);
    }
    if let Some(fields) = template.as_object_mut() {
        // A ControllerRevision is a patch.
        fields.remove("$patch");
    }
    template
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(n: u64, uid: &str) -> Value {
        json!({"metadata": {"annotations": {REVISION: n.to_string()}, "ownerReferences": [{"uid": uid}]}})
    }

    #[test]
    fn undo_picks_the_previous_revision_of_the_same_owner() {
        let sets = [set(10, "u"), set(2, "u"), set(9, "u"), set(11, "other")];
        let revisions = owned_revisions(&sets, "u");
        assert_eq!(revisions.iter().map(|r| r.0).collect::<Vec<_>>(), [2, 9, 10]);
        assert_eq!(revision(&revision_to_undo(&revisions, None).expect("before")), 9);
        assert_eq!(revision(&revision_to_undo(&revisions, Some(2)).expect("that")), 2);
        assert!(revision_to_undo(&revisions, Some(3)).is_err());
        assert!(revision_to_undo(&revisions[..1], None).is_err());
    }

    #[test]
    fn templates_are_compared_without_the_hash() {
        let template =
            |hash: &str| json!({"spec": {"template": {"metadata": {"labels": {"a": "b", TEMPLATE_HASH: hash}}}}});
        assert_eq!(template_of(&template("x")), template_of(&template("y")));
        let mut kept = template("x")["spec"].take();
        kept["template"]["$patch"] = "replace".into();
        let kept = json!({"kind": "ControllerRevision", "revision": 4, "data": {"spec": kept}});
        assert_eq!((template_of(&kept), revision(&kept)), (template_of(&template("x")), 4));
    }

    #[test]
    fn undo_restores_annotations_except_object_specific_ones() {
        let with = |annotations: Value| json!({"metadata": {"annotations": annotations}});
        let deployment = with(json!({REVISION: "3", "note": "new"}));
        let set = with(json!({REVISION: "1", "note": "old", CHANGE_CAUSE: "x"}));
        let after = Value::Object(annotations_after(&deployment, &set));
        assert_eq!(after, json!({REVISION: "3", "note": "old", CHANGE_CAUSE: "x"}));
    }
}
