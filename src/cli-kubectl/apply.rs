//! `phalanx apply`: what a manifest says becomes so, document by document.
//!
//! As kubectl's client-side apply: what is missing is created with the last-applied annotation, what is there gets a
//! three-way patch (see [`three_way`]). `--server-side` leaves that to the server; [`take_over`] is the way there. A document
//! that fails does not stop those after it; all failures are named, and the exit code is 1.

use clap::Args;
use phalanx_api::patch::three_way::{self, LAST_APPLIED};
use phalanx_cli_base::client::{APPLY_PATCH, ApiClient, JSON, MERGE_PATCH, Payload, STRATEGIC_PATCH};
use phalanx_cli_base::error::warn;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global};
use serde_json::Value;

use crate::discovery::{Resource, Resources};
use crate::last_applied::ApplyCommand;
use crate::manifest::{Chosen, DryRun, Intent, Place, Validation, at};
use crate::outcome::{Outcomes, Trial};
use crate::prune;
use crate::replace::Removal;
use crate::takeover::take_over;
use crate::{last_applied, refusal, replace};

/// Who owns the fields that are applied, if nobody else is named.
const FIELD_MANAGER: &str = "phalanx-client-side-apply";
const FIELD_MANAGER_SERVER_SIDE: &str = "phalanx";

/// Metadata that only a server writes.
pub(crate) const SERVERS_METADATA: [&str; 8] = [
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "generation",
    "managedFields",
    "resourceVersion",
    "selfLink",
    "uid",
];

/// Creates what a manifest says, or changes what is there to match it.
#[derive(Args, Clone, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:
  phalanx apply -f web.yaml                     one file, any number of documents
  phalanx apply -f deploy/ -R                   a directory and all below it
  phalanx apply -k overlays/prod                what a kustomization makes
  phalanx apply -f web.yaml --dry-run=server    what would change
  phalanx apply -f deploy/ --prune -l app=web   deletes what was left out since
  phalanx apply view-last-applied deploy/web    what was applied last; also edit-last-applied
  cat web.yaml | phalanx apply -f -             standard input"
)]
pub struct ApplyArgs {
    /// What else there is to do with what was applied
    #[command(subcommand)]
    pub command: Option<Box<ApplyCommand>>,

    #[command(flatten)]
    pub manifests: Chosen,

    /// Only say what would be done: `server` asks the server, `client` sends nothing
    #[arg(long, value_enum, value_name = "WHERE", default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    pub dry_run: DryRun,

    /// Let the server merge and own fields (server-side apply)
    #[arg(long)]
    pub server_side: bool,

    /// Take over fields that others own; only with --server-side
    #[arg(long, requires = "server_side")]
    pub force_conflicts: bool,

    /// Delete what cannot be changed in place, and create it anew
    #[arg(long, conflicts_with = "server_side")]
    pub force: bool,

    #[command(flatten)]
    pub removal: Removal,

    /// Apply only to a part of the objects, such as status; only with --server-side
    #[arg(long, value_name = "PART", requires = "server_side")]
    pub subresource: Option<String>,

    /// With -o json or yaml: also who owns which fields
    #[arg(long)]
    pub show_managed_fields: bool,

    /// Who owns the fields from now on [default: phalanx-client-side-apply; with --server-side phalanx]
    #[arg(long, value_name = "NAME")]
    pub field_manager: Option<String>,

    /// Delete what was applied before and is not in the manifest any more; with -l or --all
    #[arg(long)]
    pub prune: bool,

    /// With --prune: only objects of these kinds, such as core/v1/ConfigMap; may be given several times
    #[arg(long, value_name = "GROUP/VERSION/KIND", requires = "prune")]
    pub prune_allowlist: Vec<String>,

    /// With --prune: wait until what is deleted is gone
    #[arg(long)]
    pub wait: bool,

    /// --prune looks at all that was applied, whatever its labels
    #[arg(long, requires = "prune", conflicts_with = "selector")]
    pub all: bool,

    #[command(flatten)]
    pub validation: Validation,
}

/// Runs the command.
pub async fn run(args: ApplyArgs, global: &Global) -> Result<(), CliError> {
    if let Some(command) = &args.command {
        return last_applied::run(command, global).await;
    }
    if args.manifests.files.is_empty() {
        return Err(CliError::new("what to apply? Give a manifest with -f FILE, -f DIR, or -f - for standard input"));
    }
    if args.server_side && args.dry_run == DryRun::Client {
        return Err(CliError::new("only a server knows what --server-side would do: --dry-run=server asks it"));
    }
    if args.prune && args.manifests.selector.is_empty() && !args.all {
        return Err(CliError::new(
            "what may --prune delete? Give the labels of what belongs together with -l, or --all",
        ));
    }
    let documents = args.manifests.documents()?;
    if documents.is_empty() {
        return Err(args.manifests.empty("apply"));
    }
    let progress = Progress::start("Applying");
    let client = ApiClient::connect(global).await?;
    let mut resources = Resources::discover(&client).await?;
    let trial = Trial { dry_run: args.dry_run, show_managed_fields: args.show_managed_fields, ..Trial::default() };
    let mut outcomes = Outcomes::new(trial, global.output());
    let mut applied = Vec::new();
    for document in documents {
        let result = match document {
            Err(error) => Err(CliError::new(error)),
            Ok(document) => {
                // A definition applied before may have brought the kind.
                if resources
                    .of_manifest(text::str_at(&document.object, "/apiVersion"), text::str_at(&document.object, "/kind"))
                    .is_none()
                {
                    resources = Resources::discover(&client).await?;
                }
                one(&client, &resources, &document, &args, global).await
            }
        };
        progress.suspend(|| match result {
            Ok((intent, object, done)) => {
                outcomes.done(&intent.resource, object, done)?;
                applied.push(intent);
                Ok(())
            }
            Err(error) => outcomes.failed(error),
        })?;
    }
    // What could not be applied may be what would else be missed.
    if args.prune && outcomes.are_good() {
        prune::run(&client, &resources, &applied, &args, global, &progress, &mut outcomes).await?;
    }
    outcomes.end()
}

async fn one(
    client: &ApiClient,
    resources: &Resources,
    document: &crate::manifest::Document,
    args: &ApplyArgs,
    global: &Global,
) -> Result<(Intent, Value, &'static str), CliError> {
    let intent = Intent::of(document, resources, global.namespace.as_deref(), &client.namespace)?;
    let (object, done) = applied(client, &intent, &document.place, args).await?;
    Ok((intent, object, done))
}

/// Applies one object: gives what it is now, and what was done.
pub async fn applied(
    client: &ApiClient,
    intent: &Intent,
    place: &Place,
    args: &ApplyArgs,
) -> Result<(Value, &'static str), CliError> {
    let named = |error| at(place, &format!("{} \"{}\"", intent.resource.kind, intent.name), error);
    if intent.name.is_empty() {
        return Err(named(CliError::new("metadata.name is needed to apply; `phalanx create -f` can generate one")));
    }
    let applied = match args.server_side {
        true => server_side(client, intent, args).await,
        false => client_side(client, intent, args).await,
    };
    applied.map_err(|error| named(explained(error)))
}

/// What to do about refusals that come of the way in which `apply` works, and of nothing that a manifest says.
fn explained(error: CliError) -> CliError {
    match error {
        CliError::Server { code, reason, message } if message.starts_with("Apply failed with ") => {
            let help = "--force-conflicts takes over what others own; or leave it out of the manifest";
            CliError::Server { code, reason, message: format!("{}; {help}", conflicts(&message)) }
        }
        CliError::Server { code, reason, message } if message.contains("metadata.annotations: Too long") => {
            let help = "`apply` keeps a copy of the object there; `phalanx create -f` makes one without";
            CliError::Server { code, reason, message: format!("{message}; {help}") }
        }
        other => other,
    }
}

/// The owners and their fields in one line, which a server writes one below the other.
fn conflicts(message: &str) -> String {
    message.lines().fold(String::new(), |said, line| match line.strip_prefix("- ") {
        _ if said.is_empty() => line.to_owned(),
        Some(field) if said.ends_with(':') => format!("{said} {field}"),
        Some(field) => format!("{said}, {field}"),
        None => format!("{said}; {line}"),
    })
}

/// Creates or patches the object; says which.
async fn client_side(client: &ApiClient, intent: &Intent, args: &ApplyArgs) -> Result<(Value, &'static str), CliError> {
    let wanted = Wanted::of(intent);
    let live = match client.find(&intent.path()).await? {
        Some(live) => live,
        None if args.dry_run == DryRun::Client => return Ok((wanted.object, "created")),
        None => match client.post(&format!("{}{}", intent.list_path(), parameters(args)), &wanted.object).await {
            // Someone was faster: then it is there to be patched.
            Err(error) if error.is_already_exists() => client.get(&intent.path()).await?,
            other => return Ok((other?, "created")),
        },
    };
    match patch(client, intent, &wanted, live, args).await {
        // The manifest is older than what is there (409 Conflict), or a field cannot be changed (422 Invalid). What is mistyped cannot be made anew
        // either.
        Err(CliError::Server { code: 409 | 422, message, .. })
            if args.force && args.dry_run == DryRun::None && refusal::of_patch(&message).is_none() =>
        {
            let anew = replace::anew(client, intent, &wanted.object, &parameters(args), &args.removal).await;
            Ok((anew?, "configured"))
        }
        patched => patched,
    }
}

fn parameters(args: &ApplyArgs) -> String {
    let manager = if args.server_side { FIELD_MANAGER_SERVER_SIDE } else { FIELD_MANAGER };
    query(&[
        ("fieldManager", args.field_manager.as_deref().unwrap_or(manager)),
        ("fieldValidation", args.validation.parameter()),
        ("force", if args.force_conflicts { "true" } else { "" }),
        ("dryRun", args.dry_run.parameter()),
    ])
}

/// What a manifest wants, without what the server alone writes.
struct Wanted {
    /// With the annotation of what is applied.
    object: Value,
    /// The `resourceVersion` that the manifest names; empty if none. What is to be changed must not be newer.
    version: String,
}

impl Wanted {
    /// A manifest that `get -o yaml` printed has more than its author wants: it may be applied again, and after a deletion.
    fn of(intent: &Intent) -> Self {
        let mut object = intent.object.clone();
        let version = version(&object).to_owned();
        // `null` and `{}` say nothing. kubectl remembers them, so they are remembered, and then left out, too.
        let says_something = |value: &Value| !value.is_null() && value.as_object().is_none_or(|map| !map.is_empty());
        drop_servers_part(&mut object, &intent.resource, says_something);
        object = three_way::with_last_applied(&object);
        drop_servers_part(&mut object, &intent.resource, |_| true);
        Self { object, version }
    }

    /// A change, to be refused if the manifest is older than what is there.
    fn checked(&self, mut change: Value, live: &Value) -> Value {
        if !self.version.is_empty() && self.version != version(live) {
            change["metadata"]["resourceVersion"] = self.version.as_str().into();
        }
        change
    }
}

/// An object as `apply` creates it: with a note of what was applied.
pub(crate) fn noted(intent: &Intent) -> Value {
    Wanted::of(intent).object
}

/// Leaves out what only the server writes, where `drops` says so of its value.
fn drop_servers_part(object: &mut Value, resource: &Resource, drops: impl Fn(&Value) -> bool) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|name, value| !SERVERS_METADATA.contains(&name.as_str()) || !drops(value));
    }
    if resource.subresources.iter().any(|name| name == "status")
        && let Some(object) = object.as_object_mut()
    {
        object.retain(|name, value| name != "status" || !drops(value));
    }
}

async fn patch(
    client: &ApiClient,
    intent: &Intent,
    wanted: &Wanted,
    live: Value,
    args: &ApplyArgs,
) -> Result<(Value, &'static str), CliError> {
    let mut last = three_way::last_applied(&live);
    if let Some(last) = &mut last {
        drop_servers_part(last, &intent.resource, |_| true);
    } else if args.dry_run == DryRun::None {
        warn(&format!(
            "Warning: resource {}/{} is missing the {LAST_APPLIED} annotation, which apply needs to know what to remove; it is set now",
            intent.resource.plural, intent.name
        ));
    }
    let Some(change) = three_way::strategic(last.as_ref(), &wanted.object, &live) else {
        return Ok((live, "unchanged"));
    };
    if !text::str_at(&live, "/metadata/deletionTimestamp").is_empty() {
        warn(&format!(
            "Warning: Detected changes to resource {} which is currently being deleted.",
            intent.resource.display(&intent.name)
        ));
    }
    if args.dry_run == DryRun::Client {
        return Ok((wanted.object.clone(), "configured"));
    }
    let path = format!("{}{}", intent.path(), parameters(args));
    let changed = match client.patch(&path, STRATEGIC_PATCH, &wanted.checked(change, &live)).await {
        // Custom resources have no merge keys (415 UnsupportedMediaType).
        Err(CliError::Server { code: 415, .. }) => {
            let Some(change) = three_way::merge(last.as_ref(), &wanted.object, &live) else {
                return Ok((live, "unchanged"));
            };
            client.patch(&path, MERGE_PATCH, &wanted.checked(change, &live)).await?
        }
        other => other?,
    };
    // A value may be written in another way than the server keeps it: `cpu: 0.5`, `hostNetwork: false`.
    let is_same = if args.dry_run == DryRun::None { version(&changed) == version(&live) } else { changed == live };
    Ok((changed, if is_same { "unchanged" } else { "configured" }))
}

fn version(object: &Value) -> &str {
    text::str_at(object, "/metadata/resourceVersion")
}

async fn server_side(client: &ApiClient, intent: &Intent, args: &ApplyArgs) -> Result<(Value, &'static str), CliError> {
    let path = format!("{}{}", intent.path_of(args.subresource.as_deref()), parameters(args));
    let send = async || {
        let payload = Payload { media_type: APPLY_PATCH, body: serde_json::to_vec(&intent.object)? };
        client.request("PATCH", &path, JSON, payload).await
    };
    let mut applied = send().await?;
    if args.dry_run == DryRun::None && args.subresource.is_none() {
        let manager = args.field_manager.as_deref().unwrap_or(FIELD_MANAGER_SERVER_SIDE);
        // The server keeps the copy of what was applied last for the usual managers alone.
        let keeps_note = args.field_manager.is_none();
        match take_over(client, &intent.path(), applied.clone(), manager, keeps_note).await {
            Ok(false) => {}
            // Now what was left out since goes, too.
            Ok(true) => applied = send().await?,
            Err(error) => warn(&format!(
                "Warning: {} was applied, but fields that were applied without --server-side before may stay: {error}",
                intent.resource.display(&intent.name)
            )),
        }
    }
    Ok((applied, "serverside-applied"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicts_are_said_in_one_line() {
        let one = "Apply failed with 1 conflict: conflict with \"kubectl\" using v1: .data.a";
        assert_eq!(conflicts(one), one);
        let two = "Apply failed with 3 conflicts: conflicts with \"a\":\n- .data.x\n- .data.y\nconflicts with \"b\":\n- .data.z";
        let said =
            "Apply failed with 3 conflicts: conflicts with \"a\": .data.x, .data.y; conflicts with \"b\": .data.z";
        assert_eq!(conflicts(two), said);
    }
}
