//! The next step for a namespace that is being deleted, and the conditions that report its progress.
//!
//! Pure. Types, reasons, messages and the order are Kubernetes' (KEP-5080).

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition, NamespaceStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use phalanx_api::Kind;
use phalanx_api::cause::Cause;

/// The finalizer in `spec.finalizers` that this controller removes.
pub const FINALIZER: &str = "kubernetes";

/// What a sweep over the content of a namespace found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remains {
    /// The number of remaining objects by resource, such as `deployments.apps`.
    pub objects: BTreeMap<String, usize>,
    /// Objects that wait for a finalizer, by finalizer.
    pub finalizers: BTreeMap<String, usize>,
    /// The deletions that were rejected.
    pub failures: Vec<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Next {
    /// The namespace is not being deleted, or no longer has this controller's finalizer.
    Nothing,
    /// Delete all content, then call [`after_sweep`].
    Sweep,
}

#[derive(Clone, Debug, PartialEq)]
pub enum AfterSweep {
    /// Everything is gone: remove [`FINALIZER`] from `spec.finalizers`.
    Finalize,
    /// Something remains. Holds the new status, if it differs from the stored one.
    Wait(Option<NamespaceStatus>),
}

/// The order in which kinds are deleted. Pods go first, so that their configuration, Services and policies still exist
/// while they terminate. They are not recreated, because the namespace rejects new objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Turn {
    Pods,
    Others,
    /// Last, because deletions create events.
    Events,
}

impl Turn {
    pub fn of(kind: &Kind) -> Turn {
        match (kind.group.as_str(), kind.kind.as_str()) {
            ("", "Pod") => Turn::Pods,
            ("", "Event") => Turn::Events,
            _ => Turn::Others,
        }
    }
}

pub fn next(namespace: &Namespace) -> Next {
    let finalizers = namespace.spec.as_ref().and_then(|spec| spec.finalizers.as_deref()).unwrap_or_default();
    let ours = finalizers.iter().any(|finalizer| finalizer == FINALIZER);
    if namespace.metadata.deletion_timestamp.is_some() && ours { Next::Sweep } else { Next::Nothing }
}

pub fn after_sweep(namespace: &Namespace, remains: &Remains, now: Timestamp) -> AfterSweep {
    if remains.objects.is_empty() && remains.failures.is_empty() {
        return AfterSweep::Finalize;
    }
    let old = namespace.status.clone().unwrap_or_default();
    let mut conditions = old.conditions.clone().unwrap_or_default();
    let counted = |counts: &BTreeMap<String, usize>, what: &str, each: &str| {
        let parts: Vec<String> =
            counts.iter().map(|(name, count)| format!("{name} {each} {count} resource instances")).collect();
        format!("Some {what}: {}", parts.join(", "))
    };
    let mut set = |type_: &str, failing: bool, reason: &str, message: String| {
        let status = if failing { "True" } else { "False" };
        let old = conditions.iter().position(|condition| condition.type_ == type_);
        let since = match old {
            Some(at) if conditions[at].status == status => conditions[at].last_transition_time.clone(),
            _ => Some(Time(now)),
        };
        let condition = NamespaceCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: since,
        };
        match old {
            Some(at) => conditions[at] = condition,
            None => conditions.push(condition),
        }
    };
    set(
        "NamespaceDeletionDiscoveryFailure",
        false,
        "ResourcesDiscovered",
        "All resources successfully discovered".to_owned(),
    );
    set(
        "NamespaceDeletionGroupVersionParsingFailure",
        false,
        "ParsedGroupVersions",
        "All legacy kube types successfully parsed".to_owned(),
    );
    if remains.failures.is_empty() {
        let message = "All content successfully deleted, may be waiting on finalization".to_owned();
        set("NamespaceDeletionContentFailure", false, "ContentDeleted", message);
    } else {
        let (texts, causes): (Vec<_>, Vec<_>) = remains.failures.iter().map(|failure| Cause::split(failure)).unzip();
        let message = format!("Failed to delete all resource types, {} remaining: {}", texts.len(), texts.join(", "));
        let message = Cause::mark_if_known(causes.into_iter().flatten().next(), &message);
        set("NamespaceDeletionContentFailure", true, "ContentDeletionFailed", message);
    }
    if remains.objects.is_empty() {
        set("NamespaceContentRemaining", false, "ContentRemoved", "All content successfully removed".to_owned());
    } else {
        let message = {
            // Kubernetes names a resource with its group after a dot, also when the group is empty.
            let dotted = remains.objects.iter().map(|(name, count)| {
                let name = if name.contains('.') { name.clone() } else { format!("{name}.") };
                (name, *count)
            });
            counted(&dotted.collect(), "resources are remaining", "has")
        };
        set("NamespaceContentRemaining", true, "SomeResourcesRemain", message);
    }
    if remains.finalizers.is_empty() {
        let message = "All content-preserving finalizers finished".to_owned();
        set("NamespaceFinalizersRemaining", false, "ContentHasNoFinalizers", message);
    } else {
        let message = counted(&remains.finalizers, "content in the namespace has finalizers remaining", "in");
        set("NamespaceFinalizersRemaining", true, "SomeFinalizersRemain", message);
    }
    let status = NamespaceStatus { phase: Some("Terminating".to_owned()), conditions: Some(conditions) };
    AfterSweep::Wait((status != old).then_some(status))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn namespace(deleting: bool) -> Namespace {
        let mut value = json!({"metadata": {"name": "n"}, "spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Terminating"}});
        if deleting {
            value["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn only_a_namespace_that_is_being_deleted_is_swept() {
        assert_eq!(next(&namespace(false)), Next::Nothing);
        assert_eq!(next(&namespace(true)), Next::Sweep);
    }

    #[test]
    fn pods_are_deleted_first_and_events_last() {
        let kinds = phalanx_api::Kinds::builtin();
        let mut names = ["events", "configmaps", "pods", "secrets"];
        names.sort_by_key(|name| Turn::of(kinds.by_any_name(name).unwrap()));
        assert_eq!(names, ["pods", "configmaps", "secrets", "events"]);
    }

    #[test]
    fn it_is_finalized_when_nothing_remains() {
        assert_eq!(after_sweep(&namespace(true), &Remains::default(), Timestamp::now()), AfterSweep::Finalize);
    }

    #[test]
    fn remaining_content_is_reported_once() {
        let remains = Remains {
            objects: BTreeMap::from([("pods".to_owned(), 2)]),
            finalizers: BTreeMap::from([("example.com/x".to_owned(), 1)]),
            failures: Vec::new(),
        };
        let mut namespace = namespace(true);
        let AfterSweep::Wait(Some(status)) = after_sweep(&namespace, &remains, Timestamp::now()) else {
            panic!("must wait")
        };
        let message = |type_: &str| {
            let all = status.conditions.as_deref().unwrap();
            all.iter().find(|condition| condition.type_ == type_).unwrap().message.clone().unwrap()
        };
        assert_eq!(
            message("NamespaceContentRemaining"),
            "Some resources are remaining: pods. has 2 resource instances"
        );
        assert_eq!(
            message("NamespaceFinalizersRemaining"),
            "Some content in the namespace has finalizers remaining: example.com/x in 1 resource instances"
        );
        namespace.status = Some(status.clone());
        assert_eq!(after_sweep(&namespace, &remains, Timestamp::now()), AfterSweep::Wait(None));
    }
}
