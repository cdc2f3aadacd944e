//! Automatic rollback to the last revision that reached all nodes, if an updated pod crashes or does not become ready,
//! and the DaemonSet opts in.
//!
//! Pure. A complete revision is never rolled back; `revisions/probation` decides when it is complete.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::PodTemplateSpec;

use crate::revisions::core::{name, template};
use crate::revisions::probation::{last_good, was_complete};
use crate::revisions::rollback::is_wanted;

/// A possible rollback, from the newest revision to the last good one, both by name.
#[derive(Clone, Debug, PartialEq)]
pub struct Way {
    pub from: String,
    pub to: String,
    /// The template of `to`.
    pub template: PodTemplateSpec,
}

/// The possible rollback, if the DaemonSet opts in. `known` are its revisions, with or without the newest.
pub fn way(set: &DaemonSet, newest: &ControllerRevision, known: &[Arc<ControllerRevision>]) -> Option<Way> {
    let good = last_good(newest, known).filter(|_| is_wanted(&set.metadata))?;
    Some(Way { from: name(newest).to_owned(), to: name(good).to_owned(), template: template(good)? })
}

/// Whether the newest revision has reached all nodes, and is not marked as complete yet.
pub fn is_complete(set: &DaemonSet, newest: &ControllerRevision, status: &DaemonSetStatus) -> bool {
    let wanted = Some(status.desired_number_scheduled).filter(|wanted| *wanted > 0);
    let is_everywhere = status.updated_number_scheduled == wanted && status.number_available == wanted;
    is_wanted(&set.metadata) && wanted.is_some() && is_everywhere && !was_complete(&newest.metadata)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn revision(number: i64, annotations: Value) -> Arc<ControllerRevision> {
        let template = json!({"spec": {"template": {"metadata": {"labels": {"v": number.to_string()}}}}});
        let metadata = json!({"name": format!("d-{number}"), "annotations": annotations});
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "revision": number, "data": template})).unwrap())
    }

    #[test]
    fn rollback_targets_the_last_revision_that_reached_all_nodes() {
        let good = || json!({"phalanx.dev/complete": "true"});
        let known = [revision(1, good()), revision(2, good()), revision(3, json!({})), revision(4, json!({}))];
        let mut set = DaemonSet::default();
        assert_eq!(way(&set, &known[3], &known), None, "nobody asked");
        set.metadata.annotations = Some([("phalanx.dev/auto-rollback".to_owned(), "true".to_owned())].into());
        let found = way(&set, &known[3], &known).unwrap();
        assert_eq!((&*found.from, &*found.to), ("d-4", "d-2"));
        assert_eq!(found.template.metadata.unwrap().labels.unwrap()["v"], "2");
        assert_eq!(way(&set, &known[1], &known), None, "it was good itself");
        let status = |available: i32| DaemonSetStatus {
            desired_number_scheduled: 2,
            updated_number_scheduled: Some(2),
            number_available: Some(available),
            ..DaemonSetStatus::default()
        };
        assert!(is_complete(&set, &known[3], &status(2)) && !is_complete(&set, &known[3], &status(1)));
        assert!(!is_complete(&set, &known[1], &status(2)), "it says so already");
        assert!(!is_complete(&set, &known[3], &DaemonSetStatus::default()), "no node has it");
    }
}
