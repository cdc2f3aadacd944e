//! Explains why a deleted object still exists: which finalizer blocks it, and what should remove that finalizer.
//!
//! Pure.

use phalanx_api::lifecycle::{PV_PROTECTION, PVC_PROTECTION, SERVICE_CIDR_PROTECTION, VAC_PROTECTION};
use phalanx_api::meta;
use serde_json::Value;

use crate::facts::{Facts, Finding, argument, condition, named, written};
use crate::text::{self, because, list_at, listed, str_at};
use crate::{advice, pod};

/// The finalizer of an owner that waits for its dependents.
pub use phalanx_objects::FOREGROUND;
/// The key in [`Facts::others`] of a dependent that blocks the object's deletion.
pub const DEPENDENT: &str = "Dependent";

/// Whether `dependent` delays the foreground deletion of `owner`.
pub fn blocks(dependent: &Value, owner: &Value) -> bool {
    let mut references = meta::owner_references(dependent).iter();
    references.any(|reference| reference["uid"] == meta::uid(owner) && reference["blockOwnerDeletion"] == true)
}

/// The finding for a deleted object that has no finalizers.
pub fn unheld() -> Finding {
    Finding::new("It is being deleted and has no finalizers.")
}

/// Explains which finalizer blocks the deletion. Returns `None` if there are no finalizers.
pub fn ending(object: &Value, facts: &Facts) -> Option<Finding> {
    let finalizers = meta::finalizers(object);
    let first = *finalizers.first()?;
    let held = |why: String| Finding::new(format!("Its deletion is pending: {why}"));
    let found = match first {
        FOREGROUND => match facts.others(DEPENDENT).and_then(<[Value]>::first) {
            Some(dependent) => {
                let shown = named(dependent);
                let own = meta::finalizers(dependent).into_iter().find(|own| *own != FOREGROUND);
                let own = own.map_or_else(String::new, |own| format!(", which has the finalizer {own}"));
                held(format!("its dependents must be deleted first, such as {shown}{own}."))
                    .helped_by(format!("run `phalanx why {}`", argument(dependent)))
            }
            None => held("its dependents must be deleted first.".to_owned()),
        },
        "orphan" => held("its dependents must be orphaned first.".to_owned()),
        "batch.kubernetes.io/job-tracking" => held("its Job has not counted it yet.".to_owned()),
        PVC_PROTECTION => {
            let users = facts.pods.iter().filter(|pod| pod::uses(pod, text::name(object)));
            let users: Vec<String> = users.map(named).collect();
            match users.is_empty() {
                true => held("the cluster is checking that no pod uses it.".to_owned()),
                false => {
                    let verb = if users.len() == 1 { "uses" } else { "use" };
                    held(format!("{} {verb} it.", listed(&users))).helped_by("delete these pods")
                }
            }
        }
        PV_PROTECTION => {
            let claim = &object["spec"]["claimRef"];
            let claim = format!("{}/{}", str_at(claim, "/namespace"), str_at(claim, "/name"));
            held(format!("it is bound to the claim {claim}.")).helped_by("delete that claim")
        }
        VAC_PROTECTION => held("claims or volumes still reference it.".to_owned())
            .helped_by("change the class of these claims (see `phalanx get pvc -A`), or delete them"),
        SERVICE_CIDR_PROTECTION => held("Services still use addresses that no other range covers.".to_owned())
            .helped_by(
                "delete these Services (see `phalanx get ipaddresses`), or create another ServiceCIDR that covers them",
            ),
        "customresourcecleanup.apiextensions.k8s.io" => {
            let cleanup = condition(object, "Terminating");
            let finding = match cleanup.filter(|cleanup| cleanup["reason"] == "InstanceDeletionFailed") {
                Some(failed) => {
                    let why = str_at(failed, "/message");
                    held(text::sentence(why)).maybe_helped_by(advice::for_message(why))
                }
                None => held("its objects must be deleted first.".to_owned())
                    .helped_by(format!("ask about the objects in `phalanx get {} -A`", text::name(object))),
            };
            finding.by(cleanup.map(written))
        }
        _ => {
            let by = setter(object, first).map_or_else(String::new, |manager| format!(", which {manager} set"));
            let all = finalizers.join(", ");
            let verb = if finalizers.len() == 1 { "is" } else { "are" };
            held(format!("{all} {verb} still among its finalizers{by}.")).helped_by(format!(
                "check that the controller for {first} is running; if it was uninstalled, remove the finalizer with `phalanx edit {}`", argument(object)
            ))
        }
    };
    let since = str_at(object, "/metadata/deletionTimestamp");
    Some(found.by([format!("deleted at {since}, finalizers {}", finalizers.join(", "))]))
}

/// The field manager that added a finalizer, according to `managedFields`.
fn setter<'a>(object: &'a Value, finalizer: &str) -> Option<&'a str> {
    let field = format!("v:{}", Value::from(finalizer));
    let mut entries = list_at(object, "/metadata/managedFields").iter();
    let entry = entries.find(|entry| !entry["fieldsV1"]["f:metadata"]["f:finalizers"][&field].is_null())?;
    Some(str_at(entry, "/manager")).filter(|manager| !manager.is_empty())
}

/// Explains why a deleted namespace still exists, from the conditions that the namespace controller sets.
pub fn namespace(object: &Value) -> Vec<Finding> {
    let of = |(kind, help): &(&str, Option<&str>)| {
        let cause = condition(object, kind)?;
        let why = because("Its deletion is pending", str_at(cause, "/message"));
        let finding = Finding::new(why).maybe_helped_by(*help);
        let rest = condition(object, "NamespaceContentRemaining").map(written);
        Some(finding.by([written(cause)]).by(rest))
    };
    let failure = condition(object, "NamespaceDeletionContentFailure").map_or("", |cause| str_at(cause, "/message"));
    let causes = [
        ("NamespaceDeletionDiscoveryFailure", Some("check that this API is available, or delete its APIService")),
        ("NamespaceDeletionContentFailure", advice::for_message(failure)),
        (
            "NamespaceFinalizersRemaining",
            Some(
                "check that the controllers for these finalizers are running; if they were uninstalled, remove the \
                 finalizers from those objects",
            ),
        ),
    ];
    let found: Vec<Finding> = causes.iter().filter_map(of).collect();
    if !found.is_empty() {
        return found;
    }
    let rest = condition(object, "NamespaceContentRemaining");
    let why = rest.map_or("its contents are being deleted", |left| str_at(left, "/message"));
    vec![Finding::new(because("Its deletion is pending", why)).by(rest.map(written))]
}
