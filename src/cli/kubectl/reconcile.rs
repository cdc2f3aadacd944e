//! `phalanx auth reconcile`: adds missing rules and subjects from a manifest to the cluster's roles and bindings. Extra
//! ones are removed only on request.

use clap::Args;
use phalanx_api::rbac::defaults::{AUTO_UPDATE, updated};
use phalanx_api::rbac::{GROUP, PolicyRule, missing};
use phalanx_api::{Kinds, meta, set_defaults};
use phalanx_cli_base::client::{ApiClient, JSON, Payload};
use phalanx_cli_base::error::warn;
use phalanx_cli_base::text::{list_at, str_at};
use phalanx_cli_base::{CliError, Global};
use serde_json::{Value, json};

use crate::discovery::{Resource, Resources};
use crate::manifest::{Document, DryRun, Filename, Intent, at};
use crate::outcome::{Outcomes, Trial};

/// Maximum number of attempts when an update conflicts.
const TRIES: u32 = 3;
const SELECTORS: &str = "/aggregationRule/clusterRoleSelectors";

/// Arguments of `phalanx auth reconcile`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx auth reconcile -f roles.yaml --dry-run    Preview the changes
  phalanx auth reconcile -f roles.yaml --remove-extra-permissions --remove-extra-subjects")]
pub struct ReconcileArgs {
    #[command(flatten)]
    pub files: Filename,

    /// Remove permissions that are not in the manifest
    #[arg(long)]
    pub remove_extra_permissions: bool,

    /// Remove subjects that are not in the manifest
    #[arg(long)]
    pub remove_extra_subjects: bool,

    #[command(flatten)]
    pub trial: Trial,
}

/// Runs the command.
pub async fn run(client: &ApiClient, args: ReconcileArgs, global: &Global) -> Result<(), CliError> {
    if args.files.is_empty() {
        return Err(CliError::new("no manifest to reconcile: specify -f FILE, -f DIR, or -f - for standard input"));
    }
    let documents = args.files.documents()?;
    let resources = Resources::discover(client).await?;
    let (mut outcomes, mut found) = (Outcomes::new(args.trial, global.output()), false);
    for document in documents {
        let done = match document {
            Err(error) => Err(CliError::new(error)),
            // As in kubectl, skip other kinds.
            Ok(document) if !is_of_roles(&document.object) => continue,
            Ok(document) => one(client, &resources, &document, &args, global).await,
        };
        found = true;
        match done {
            Ok((resource, plan)) => {
                outcomes.done(&resource, plan.object, "reconciled")?;
                plan.remarks.iter().for_each(|line| warn(line));
            }
            Err(error) => outcomes.failed(error)?,
        }
    }
    if found { outcomes.end() } else { Err(args.files.empty("reconcile")) }
}

fn is_of_roles(object: &Value) -> bool {
    str_at(object, "/apiVersion").split('/').next() == Some(GROUP)
}

async fn one(
    client: &ApiClient,
    resources: &Resources,
    document: &Document,
    args: &ReconcileArgs,
    global: &Global,
) -> Result<(Resource, Plan), CliError> {
    let intent = Intent::of(document, resources, global.namespace.as_deref(), &client.namespace)?;
    if intent.name.is_empty() {
        return Err(CliError::new(format!("{}: metadata.name is missing", document.place)));
    }
    let what = format!("{} \"{}\"", intent.resource.kind, intent.name);
    let plan = execute(client, &intent, args).await.map_err(|error| at(&document.place, &what, error))?;
    Ok((intent.resource, plan))
}

/// The changes to make to a role or binding.
#[derive(Debug, PartialEq)]
struct Plan {
    step: Step,
    /// The resulting object.
    object: Value,
    /// The messages to print, worded as in kubectl.
    remarks: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Nothing,
    Create,
    Update,
    /// A binding cannot change its role.
    Recreate,
}

impl Plan {
    /// Computes the plan. With `removes`, it also removes what is not in `wanted`.
    fn of(present: Option<&Value>, wanted: &Value, removes: bool) -> Plan {
        let field = if wanted["roleRef"].is_object() { "subjects" } else { "rules" };
        let remarks = |step: &str, added: Vec<String>, removed: Vec<String>| {
            let mut lines = vec![format!("\treconciliation required {step}")];
            for (title, all) in [(format!("missing {field} added"), added), (format!("extra {field} removed"), removed)]
            {
                if !all.is_empty() {
                    lines.push(format!("\t{title}:"));
                    lines.extend(all.into_iter().map(|one| format!("\t\t{one}")));
                }
            }
            lines
        };
        let Some(present) = present else {
            let remarks = remarks("create", lacking(&Value::Null, wanted), Vec::new());
            return Plan { step: Step::Create, object: wanted.clone(), remarks };
        };
        if meta::annotation(present, AUTO_UPDATE) == Some("false") {
            let remarks = vec![format!("\tleft unchanged because of its annotation ({AUTO_UPDATE}: false)")];
            return Plan { step: Step::Nothing, object: present.clone(), remarks };
        }
        if present["roleRef"] != wanted["roleRef"] {
            let remarks = remarks("recreate", Vec::new(), Vec::new());
            return Plan { step: Step::Recreate, object: wanted.clone(), remarks };
        }
        let mut next = updated(present, wanted).unwrap_or_else(|| present.clone());
        let is_gathered = |role: &Value| role["aggregationRule"].is_object();
        let mut removed = Vec::new();
        if removes && !(is_gathered(present) && is_gathered(wanted)) {
            removed = lacking(wanted, present);
        }
        if !removed.is_empty() {
            next[field] = list_at(wanted, &format!("/{field}")).to_vec().into();
        }
        if is_gathered(present) && is_gathered(wanted) {
            let (own, new) = (list_at(present, SELECTORS), list_at(wanted, SELECTORS));
            let kept = own.iter().filter(|selector| !removes || new.contains(selector));
            let added = new.iter().filter(|selector| !own.contains(selector));
            next["aggregationRule"]["clusterRoleSelectors"] = kept.chain(added).cloned().collect();
        } else if let Some(next) = next.as_object_mut().filter(|_| !is_gathered(wanted)) {
            next.remove("aggregationRule");
        }
        if next == *present {
            return Plan { step: Step::Nothing, object: next, remarks: Vec::new() };
        }
        let remarks = remarks("update", lacking(present, wanted), removed);
        Plan { step: Step::Update, object: next, remarks }
    }
}

/// Formats a rule as kubectl does.
fn in_words(rule: &PolicyRule) -> String {
    let lists = [
        ("Verbs", &rule.verbs),
        ("APIGroups", &rule.api_groups),
        ("Resources", &rule.resources),
        ("ResourceNames", &rule.resource_names),
        ("NonResourceURLs", &rule.non_resource_urls),
    ];
    format!("{{{}}}", lists.map(|(name, list)| format!("{name}:[{}]", list.join(" "))).join(" "))
}

/// Returns the permissions or subjects that `wanted` has and `own` lacks.
fn lacking(own: &Value, wanted: &Value) -> Vec<String> {
    if !wanted["roleRef"].is_object() {
        let rules = PolicyRule::all_of(wanted);
        let rules = if own.is_null() { rules } else { missing(&PolicyRule::all_of(own), &rules) };
        return rules.iter().map(in_words).collect();
    }
    let known = list_at(own, "/subjects");
    let new = list_at(wanted, "/subjects").iter().filter(|subject| !known.contains(subject));
    new.map(|subject| {
        let field = |name: &str| subject[name].as_str().unwrap_or_default().to_owned();
        let (kind, group, name, namespace) = (field("kind"), field("apiGroup"), field("name"), field("namespace"));
        format!("{{Kind:{kind} APIGroup:{group} Name:{name} Namespace:{namespace}}}")
    })
    .collect()
}

/// Computes and executes the plan, and returns it.
async fn execute(client: &ApiClient, intent: &Intent, args: &ReconcileArgs) -> Result<Plan, CliError> {
    let mut wanted = intent.object.clone();
    if let Some(metadata) = wanted["metadata"].as_object_mut() {
        // In the output of `get -o yaml`, these belong to another object.
        metadata.retain(|field, _| !matches!(field.as_str(), "resourceVersion" | "uid"));
    }
    let kinds = Kinds::builtin();
    if let Some(kind) = kinds.of(&wanted) {
        // Apply the defaults, so that equal objects compare equal.
        set_defaults(kind, &mut wanted);
    }
    let is_binding = wanted["roleRef"].is_object();
    let removes = if is_binding { args.remove_extra_subjects } else { args.remove_extra_permissions };
    let (path, parameters) = (intent.path(), args.trial.parameters("reconcile"));
    let mut tries_left = TRIES;
    loop {
        let present = client.find(&path).await?;
        let plan = Plan::of(present.as_ref(), &wanted, removes);
        let written = match plan.step {
            Step::Nothing => return Ok(plan),
            _ if args.trial.dry_run == DryRun::Client => return Ok(plan),
            Step::Update => {
                let payload = Payload { media_type: JSON, body: serde_json::to_vec(&plan.object)? };
                client.request("PUT", &format!("{path}{parameters}"), JSON, payload).await
            }
            Step::Create => create(client, intent, args, &plan.object).await,
            Step::Recreate => {
                may_be_made(client, intent, &plan.object).await?;
                if args.trial.dry_run == DryRun::Server {
                    return Ok(plan);
                }
                let uid = present.as_ref().map(meta::uid);
                match client.delete(&path, &json!({"preconditions": {"uid": uid}})).await {
                    Err(error) if !error.is_not_found() => Err(error),
                    _ => create(client, intent, args, &plan.object).await,
                }
            }
        };
        match written {
            Err(CliError::Server { code: 404 | 409, .. }) if tries_left > 0 => tries_left -= 1,
            written => return Ok(Plan { object: written?, ..plan }),
        }
    }
}

/// Checks that the new binding can be created before the old one is deleted.
async fn may_be_made(client: &ApiClient, intent: &Intent, object: &Value) -> Result<(), CliError> {
    let trial = Trial { dry_run: DryRun::Server, ..Trial::default() };
    match client.post(&format!("{}{}", intent.list_path(), trial.parameters("reconcile")), object).await {
        // A conflict with the old binding is expected.
        Err(error) if !error.is_already_exists() => Err(error),
        _ => Ok(()),
    }
}

/// Creates the object, and its namespace if that is missing.
async fn create(client: &ApiClient, intent: &Intent, args: &ReconcileArgs, object: &Value) -> Result<Value, CliError> {
    let path = format!("{}{}", intent.list_path(), args.trial.parameters("reconcile"));
    match client.post(&path, object).await {
        Err(error) if error.is_not_found() && intent.resource.namespaced && args.trial.dry_run == DryRun::None => {
            let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": intent.namespace}});
            client.post("/api/v1/namespaces", &namespace).await?;
            client.post(&path, object).await
        }
        made => made,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn role(rules: Value) -> Value {
        json!({"kind": "Role", "metadata": {"name": "r"}, "rules": rules})
    }

    fn rule(verb: &str) -> Value {
        json!({"apiGroups": [""], "resources": ["pods"], "verbs": [verb]})
    }

    #[test]
    fn a_role_keeps_extra_permissions_unless_removal_is_requested() {
        let (present, wanted) = (role(json!([rule("get"), rule("list")])), role(json!([rule("get"), rule("watch")])));
        let plan = Plan::of(Some(&present), &wanted, false);
        assert_eq!(
            (plan.step, &plan.object["rules"]),
            (Step::Update, &json!([rule("get"), rule("list"), rule("watch")]))
        );
        assert!(plan.remarks.len() == 3 && plan.remarks[1] == "\tmissing rules added:", "{:?}", plan.remarks);
        assert_eq!(Plan::of(Some(&plan.object), &wanted, false).step, Step::Nothing);
        let plan = Plan::of(Some(&present), &wanted, true);
        assert_eq!((plan.remarks.len(), &plan.object["rules"]), (5, &wanted["rules"]));
        assert_eq!(Plan::of(None, &wanted, false).step, Step::Create);

        let mut left = present;
        left["metadata"]["annotations"] = json!({ AUTO_UPDATE: "false" });
        assert_eq!(Plan::of(Some(&left), &wanted, true).object, left);
    }

    #[test]
    fn an_aggregated_role_gains_selectors_and_its_rules_are_left_to_the_cluster() {
        let gathers = |labels: &[&str]| {
            let selectors: Vec<Value> = labels.iter().map(|label| json!({"matchLabels": { *label: "1" }})).collect();
            json!({"kind": "ClusterRole", "metadata": {"name": "r"}, "aggregationRule": {"clusterRoleSelectors": selectors}, "rules": []})
        };
        let mut present = gathers(&["a"]);
        present["rules"] = json!([rule("get")]);
        let plan = Plan::of(Some(&present), &gathers(&["b"]), false);
        assert_eq!(plan.object["aggregationRule"], gathers(&["a", "b"])["aggregationRule"]);
        let plan = Plan::of(Some(&present), &gathers(&["b"]), true);
        assert_eq!(plan.object["aggregationRule"], gathers(&["b"])["aggregationRule"]);
        assert_eq!(plan.object["rules"], present["rules"]);
        assert!(Plan::of(Some(&present), &role(json!([])), false).object.get("aggregationRule").is_none());
    }

    #[test]
    fn a_binding_gains_subjects_and_is_recreated_when_its_role_changes() {
        let binding = |role: &str, names: &[&str]| {
            let subjects: Vec<Value> = names.iter().map(|name| json!({"kind": "User", "name": name})).collect();
            json!({"kind": "RoleBinding", "metadata": {"name": "b"}, "roleRef": {"name": role}, "subjects": subjects})
        };
        let present = binding("view", &["ann", "bob"]);
        let step = |wanted: &Value, removes: bool| {
            let plan = Plan::of(Some(&present), wanted, removes);
            (plan.step, plan.object["subjects"].as_array().map_or(0, Vec::len))
        };
        assert_eq!(step(&binding("view", &["eve"]), false), (Step::Update, 3));
        assert_eq!(step(&binding("view", &["ann"]), false), (Step::Nothing, 2));
        assert_eq!(step(&binding("view", &["ann"]), true), (Step::Update, 1));
        assert_eq!(step(&binding("edit", &["ann"]), false), (Step::Recreate, 1));
    }
}
