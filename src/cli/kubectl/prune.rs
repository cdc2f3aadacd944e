//! `phalanx apply --prune`: deletes previously applied objects that are no longer in the manifests.
//!
//! As in kubectl, it considers a fixed list of kinds, in the namespaces just applied to, with the labels of `-l`.
//! Objects made by controllers or by `create` were never applied and are not deleted.
//!
//! Like Docker's `--remove-orphans`, it never deletes a Compose project's data. The objects that were applied do not tell
//! which volumes the file declares: those of inactive profiles, unused and external ones are not among them.

use std::collections::{BTreeSet, HashSet};

use phalanx_api::patch::three_way::LAST_APPLIED;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{println, remark};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text;
use phalanx_cli_base::{CliError, Global, Output};
use phalanx_compose::{PROJECT, live};
use serde_json::{Value, json};

use crate::apply::ApplyArgs;
use crate::delete::volume_is_kept;
use crate::discovery::{Resource, Resources, Target, select_in};
use crate::manifest::{DryRun, Intent};
use crate::outcome::Outcomes;
use crate::wait::{Wanted, until};

/// The kinds to prune, in order.
const KINDS: [&str; 16] = [
    "configmaps",
    "endpoints",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "secrets",
    "services",
    "jobs.batch",
    "cronjobs.batch",
    "ingresses.networking.k8s.io",
    "daemonsets.apps",
    "deployments.apps",
    "replicasets.apps",
    "statefulsets.apps",
    "persistentvolumes",
    "namespaces",
];
/// The default field managers of server-side apply: this program's and kubectl's.
const APPLIERS: [&str; 2] = ["phalanx", "kubectl"];

/// Deletes the objects left over from earlier runs of `apply`.
pub async fn run(
    client: &ApiClient,
    resources: &Resources,
    applied: &[Intent],
    args: &ApplyArgs,
    global: &Global,
    progress: &Progress,
    outcomes: &mut Outcomes,
) -> Result<(), CliError> {
    let mut options = args.removal.options();
    if args.dry_run == DryRun::Server {
        options["dryRun"] = json!(["All"]);
    }
    for (resource, object) in not_applied(client, resources, applied, args, global).await? {
        if is_spared(&resource, &object, applied) {
            if resource.namespaced {
                remark(&volume_is_kept(text::namespace(&object), text::name(&object)));
            }
            continue;
        }

        let deleted = match args.dry_run {
            DryRun::Client => Ok(Value::Null),
            _ => client.delete(&resource.path_of(&object), &options).await,
        };
        match deleted {
            Ok(_) => {
                if args.wait && args.dry_run == DryRun::None {
                    let (namespace, name) = (text::namespace(&object), text::name(&object));
                    let uid = text::str_at(&object, "/metadata/uid");
                    let wanted = Wanted::Delete;
                    args.removal.wait(until(client, &resource, namespace, name, uid, &wanted)).await?;
                }
                let name = resource.display(text::name(&object));
                let line = match global.output() {
                    Output::Text | Output::Wide => format!("{name} pruned{}", args.dry_run.remark()),
                    Output::Name => name,
                    // These formats print whole objects, and this one no longer exists.
                    _ => continue,
                };
                progress.suspend(|| println(&line))?;
            }
            Err(error) if error.is_not_found() => {}
            Err(error) => progress.suspend(|| outcomes.failed(error))?,
        }
    }
    Ok(())
}

/// Returns the objects that [`run`] deletes.
///
/// # Errors
/// A list fails, or an allowed kind is unknown.
pub async fn left_over(
    client: &ApiClient,
    resources: &Resources,
    applied: &[Intent],
    args: &ApplyArgs,
    global: &Global,
) -> Result<Vec<(Resource, Value)>, CliError> {
    let mut all = not_applied(client, resources, applied, args, global).await?;
    all.retain(|(resource, object)| !is_spared(resource, object, applied));
    Ok(all)
}

/// Whether an object may hold a Compose project's data.
fn is_spared(resource: &Resource, object: &Value, applied: &[Intent]) -> bool {
    let is_compose = || applied.iter().any(|intent| live::project(&intent.object).is_some());

    match resource.kind.as_str() {
        "PersistentVolumeClaim" => object["metadata"]["labels"][PROJECT].is_string() || is_compose(),
        "Namespace" | "PersistentVolume" => is_compose(),
        _ => false,
    }
}

/// Returns the previously applied objects that were not applied now.
async fn not_applied(
    client: &ApiClient,
    resources: &Resources,
    applied: &[Intent],
    args: &ApplyArgs,
    global: &Global,
) -> Result<Vec<(Resource, Value)>, CliError> {
    let kept: HashSet<String> = applied.iter().map(Intent::path).collect();
    let of_namespaces = applied.iter().filter(|intent| intent.resource.namespaced);
    let namespaces: BTreeSet<&str> = of_namespaces.map(|intent| intent.namespace.as_str()).collect();
    // Suppress deprecation warnings for kinds that the user did not name.
    let unwarned = client.unwarned();
    let asker = if args.prune_allowlist.is_empty() { &unwarned } else { client };
    let mut all = Vec::new();
    for resource in allowed(resources, &args.prune_allowlist)? {
        let target = Target::new(resource, Vec::new());
        let places: Vec<Option<&str>> = match target.resource.namespaced {
            true => namespaces.iter().copied().map(Some).collect(),
            // With an explicit namespace, leave cluster-scoped objects alone.
            false if global.namespace.is_some() => Vec::new(),
            false => vec![None],
        };
        for place in places {
            let mut found =
                select_in(asker, place, std::slice::from_ref(&target), &args.manifests.selector, "", args.all).await?;
            found.retain(|(resource, object)| {
                !kept.contains(&resource.path_of(object)) && is_left_over(object, args.field_manager.as_deref())
            });
            all.extend(found);
        }
    }
    Ok(all)
}

/// Returns the kinds to prune: those given as GROUP/VERSION/KIND, or the defaults.
fn allowed(resources: &Resources, named: &[String]) -> Result<Vec<Resource>, CliError> {
    if named.is_empty() {
        return KINDS.iter().map(|kind| Ok(resources.resolve(kind)?.clone())).collect();
    }
    let one = |name: &String| {
        let (api_version, kind) = name.rsplit_once('/').unwrap_or_default();
        let found = resources.of_manifest(api_version.trim_start_matches("core/"), kind);
        found.cloned().ok_or_else(|| {
            CliError::new(format!(
                "--prune-allowlist {name}: the server has no such kind; expected a value such as core/v1/ConfigMap"
            ))
        })
    };
    named.iter().map(one).collect()
}

/// Returns whether an object was applied and is not already being deleted.
fn is_left_over(object: &Value, manager: Option<&str>) -> bool {
    let metadata = &object["metadata"];
    let mut managers = metadata["managedFields"].as_array().into_iter().flatten();
    let has_applied = |entry: &Value| {
        let name = entry["manager"].as_str().unwrap_or_default();
        entry["operation"] == "Apply" && (APPLIERS.contains(&name) || manager == Some(name))
    };
    // A rollback needs the earlier Secrets of a Compose service. `apply` deletes them once no revision names them.
    let is_copy = object["immutable"] == true && metadata["labels"][PROJECT].is_string();
    metadata["deletionTimestamp"].is_null()
        && !is_copy
        && (metadata["annotations"][LAST_APPLIED].is_string() || managers.any(has_applied))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discovery::tests::some;

    #[test]
    fn only_listed_kinds_are_pruned() {
        let plurals = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            allowed(&some(), &names).map(|all| all.into_iter().map(|kind| kind.plural).collect::<Vec<_>>())
        };
        assert_eq!(plurals(&["core/v1/Pod", "apps/v1/Deployment"]).expect("known"), ["pods", "deployments"]);
        assert!(plurals(&["Pod"]).is_err() && plurals(&["v2/Pod"]).is_err());
    }

    #[test]
    fn only_previously_applied_objects_are_pruned() {
        let by =
            |manager: &str, operation: &str| json!({"managedFields": [{"manager": manager, "operation": operation}]});
        for (metadata, expected) in [
            (json!({}), false),
            (json!({"annotations": {LAST_APPLIED: "{}"}}), true),
            (json!({"annotations": {LAST_APPLIED: "{}"}, "deletionTimestamp": "2026-01-01T00:00:00Z"}), false),
            (by("phalanx", "Apply"), true),
            (by("phalanx", "Update"), false),
            (by("helm", "Apply"), false),
            (by("mine", "Apply"), true),
        ] {
            assert_eq!(is_left_over(&json!({ "metadata": metadata }), Some("mine")), expected, "{metadata}");
        }
    }
}
