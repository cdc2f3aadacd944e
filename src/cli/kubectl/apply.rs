//! `phalanx apply`: creates or updates the objects in a manifest, one document at a time.
//!
//! As in kubectl's client-side apply, a missing object is created with the last-applied annotation, and an existing one
//! gets a three-way patch (see [`three_way`]). `--server-side` lets the server merge; [`take_over`] migrates field
//! ownership to it. A failed document does not stop the others: each failure is reported, and the exit code is 1.
//! Only a Compose project that asks for rollback stops at the first failure, and returns as a whole (`attempt`).

pub(crate) mod attempt;
mod earlier;
mod nodes;
mod pass;
mod release;
mod scope;
mod urls;
mod verdict;

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use clap::Args;
use phalanx_api::patch::three_way::{self, LAST_APPLIED};
use phalanx_api::release::Membership;
use phalanx_cli_base::client::{APPLY_PATCH, ApiClient, JSON, MERGE_PATCH, Payload, STRATEGIC_PATCH};
use phalanx_cli_base::error::{remark, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global};
use phalanx_compose::{Need, live};
use serde_json::Value;

use self::earlier::Earlier;
use self::pass::Pass;
use self::release::Release;
use self::scope::Scope;
use crate::compose::Projects;
use crate::discovery::{Resource, Resources};
use crate::last_applied::ApplyCommand;
use crate::manifest::{Chosen, DryRun, Intent, Place, Validation, at};
use crate::outcome::{Outcomes, Trial};
use crate::replace::Removal;
use crate::takeover::{is_rollback, take_over};
use crate::{last_applied, refusal, replace};

/// The default field manager.
pub(crate) const FIELD_MANAGER: &str = "phalanx-client-side-apply";
const FIELD_MANAGER_SERVER_SIDE: &str = "phalanx";

/// `replace` shares `--timeout`, but waits only for deletions.
const TIMEOUT_HELP: &str = "How long to wait, such as 30s or 10m [default: 5m for --progress, or longer for a Compose \
                            release with rollback; no limit for a deletion]";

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

/// Arguments of `phalanx apply`.
#[derive(Args, Clone, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    mut_arg("timeout", |flag| flag.help(TIMEOUT_HELP)),
    after_help = "Examples:
  phalanx apply -f web.yaml                     Apply a file with any number of documents
  phalanx apply -f deploy/ -R                   Apply a directory recursively
  phalanx apply -f compose.yaml                 Run a Compose project or a Swarm stack
  phalanx apply -f web.yaml --progress          Wait until it is up, and print its URLs
  phalanx apply -k overlays/prod                Apply a kustomization
  phalanx apply -f web.yaml --dry-run=server    Preview the changes
  phalanx apply -f deploy/ --prune -l app=web   Also delete objects no longer in the manifests
  phalanx apply view-last-applied deploy/web    Show the last-applied configuration
  cat web.yaml | phalanx apply -f -             Read from standard input"
)]
pub struct ApplyArgs {
    /// An operation on the last-applied configuration
    #[command(subcommand)]
    pub command: Option<Box<ApplyCommand>>,

    #[command(flatten)]
    pub manifests: Chosen,

    /// Show what would happen without changing anything: `server` submits the request, `client` does not
    #[arg(long, value_enum, value_name = "MODE", default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    pub dry_run: DryRun,

    /// Use server-side apply, in which the server merges fields and tracks their owners
    #[arg(long)]
    pub server_side: bool,

    /// Take ownership of conflicting fields; requires --server-side
    #[arg(long, requires = "server_side")]
    pub force_conflicts: bool,

    /// Delete and re-create objects that cannot be updated in place, and replace Compose pods whose data has no claim
    #[arg(long, conflicts_with = "server_side")]
    pub force: bool,

    #[command(flatten)]
    pub removal: Removal,

    /// Subresource to apply to, such as status; requires --server-side
    #[arg(long, value_name = "SUBRESOURCE", requires = "server_side")]
    pub subresource: Option<String>,

    /// Keep managedFields in JSON and YAML output
    #[arg(long)]
    pub show_managed_fields: bool,

    /// Name of the field manager [default: phalanx-client-side-apply; phalanx with --server-side]
    #[arg(long, value_name = "NAME")]
    pub field_manager: Option<String>,

    /// Delete previously applied objects that are no longer in the manifests; requires -l or --all
    #[arg(long)]
    pub prune: bool,

    /// Prune only this kind, such as core/v1/ConfigMap; can be repeated
    #[arg(long, value_name = "GROUP/VERSION/KIND", requires = "prune")]
    pub prune_allowlist: Vec<String>,

    /// Wait until pruned objects are gone
    #[arg(long)]
    pub wait: bool,

    /// Prune among all applied objects, regardless of their labels
    #[arg(long, requires = "prune", conflicts_with = "selector")]
    pub all: bool,

    /// Treat the manifests as all objects of their Compose project; set by `cluster apply`
    #[arg(long, hide = true)]
    pub whole_project: bool,

    #[command(flatten)]
    pub validation: Validation,

    /// Wait until the new pods stay up and listen, and print the URLs or why they do not [default: true for a Compose
    /// project that you apply at a terminal, that has `build` without `image`, or that renames a published service]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub progress: Option<bool>,

    /// Mount a Compose file's relative paths, such as ./src, instead of copying them; needs a local cluster, and lasts
    /// until the project is deleted
    #[arg(long)]
    pub mount_source: bool,
}

/// Runs the command.
pub async fn run(args: ApplyArgs, global: &Global) -> Result<(), CliError> {
    if let Some(command) = &args.command {
        return last_applied::run(command, global).await;
    }
    if args.manifests.files.is_empty() {
        return Err(CliError::new("no manifest to apply: specify -f FILE, -f DIR, or -f - for standard input"));
    }
    if args.server_side && args.dry_run == DryRun::Client {
        return Err(CliError::new("--server-side cannot be combined with a client dry run: use --dry-run=server"));
    }
    if args.prune && args.manifests.selector.is_empty() && !args.all {
        return Err(CliError::new("--prune requires a label selector (-l) or --all"));
    }
    let (documents, outline) = args.manifests.documents_and_outline(args.mount_source, global).await?;
    if documents.is_empty() {
        return Err(args.manifests.empty("apply"));
    }
    let progress = Progress::start("Applying");
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let trial = Trial { dry_run: args.dry_run, show_managed_fields: args.show_managed_fields, ..Trial::default() };
    let mut outcomes = Outcomes::new(trial, global.output());
    let mut projects = Projects::find(&client, &resources, &documents, global).await?;
    let is_compose = projects.is_whole;
    let is_real = args.dry_run == DryRun::None;
    projects.declared = outline.services;
    projects.may_pass_ports = args.progress != Some(false);
    // Scripts rely on `apply` returning at once, but no earlier version accepted these projects.
    let lacks_image = outline.builds.iter().any(|build| build.need == Need::OnlySource);
    let passes_port = projects.superseded().next().is_some();
    let waits = is_real && args.progress.unwrap_or_else(|| is_compose && (is_typed() || lacks_image || passes_port));

    projects.is_whole |= args.whole_project;
    projects.check(&client).await?;
    if is_real && documents.iter().flatten().any(|document| nodes::needs_containers(&document.object)) {
        nodes::warn_without_containers(&client).await;
    }
    projects.resolve_images(&client, &outline.builds, args.dry_run, &progress).await?;
    if !args.force {
        projects.check_claims()?;
    }
    if is_real {
        projects.make_way(&client).await?;
    }

    let timeout = Some(Duration::from_secs(args.removal.timeout)).filter(|timeout| waits && !timeout.is_zero());
    projects.deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    let mut release = Release::new(&client, projects.deadline);
    let earlier = Earlier::read(&client, projects.namespaces()).await;
    if is_real {
        projects.begin_release(&client, waits.then_some(args.removal.timeout), &progress).await?;
    }

    release.scope = projects.attempt.as_ref().map(|attempt| Scope::new(attempt.membership(false).id));

    let mut pass = Pass {
        client: &client,
        args: &args,
        global,
        projects: &mut projects,
        progress: &progress,
        resources,
        earlier,
        release: &mut release,
        outcomes: &mut outcomes,
        waits,
        has_changed: false,
    };
    pass.run(documents).await?;
    let has_changed = pass.has_changed;

    if waits {
        drop(progress);
        release.report(global.output.is_some()).await?;
    } else if is_compose && is_real && has_changed && args.progress.is_none() {
        remark("To wait until the services are up and see their URLs, add --progress.");
    }
    outcomes.end()
}

/// Whether a person typed the command. Unlike a script, an interactive shell starts it in a process group of its own.
fn is_typed() -> bool {
    std::io::stdout().is_terminal()
        && std::io::stderr().is_terminal()
        && nix::unistd::getpgrp() == nix::unistd::getpid()
}

async fn one(
    client: &ApiClient,
    resources: &Resources,
    document: &crate::manifest::Document,
    args: &ApplyArgs,
    global: &Global,
    projects: &Projects,
    progress: &Progress,
) -> Result<(Intent, Value, &'static str), CliError> {
    let intent = projects.adapt(Intent::of(document, resources, global.namespace.as_deref(), &client.namespace)?);
    let (object, done) = match projects.prepare(client, &intent, args.dry_run, progress).await? {
        Some(live) => (live, "unchanged"),
        None if args.dry_run != DryRun::None && projects.reruns(&intent) => (intent.object.clone(), "configured"),
        None => {
            let membership = projects.enlist(client, &intent).await?;
            write(client, &intent, &document.place, args, membership.as_ref()).await?
        }
    };
    Ok((intent, object, done))
}

/// Applies one object. Returns the result and the action taken.
pub async fn applied(
    client: &ApiClient,
    intent: &Intent,
    place: &Place,
    args: &ApplyArgs,
) -> Result<(Value, &'static str), CliError> {
    write(client, intent, place, args, None).await
}

async fn write(
    client: &ApiClient,
    intent: &Intent,
    place: &Place,
    args: &ApplyArgs,
    release: Option<&Membership>,
) -> Result<(Value, &'static str), CliError> {
    let named = |error| at(place, &format!("{} \"{}\"", intent.resource.kind, intent.name), error);
    if intent.name.is_empty() {
        return Err(named(CliError::new("metadata.name is required by apply; `phalanx create -f` can generate one")));
    }
    let applied = match args.server_side {
        true => server_side(client, intent, args, release).await,
        false => client_side(client, intent, args, release).await,
    };
    applied.map_err(|error| named(explained(error)))
}

/// Adds advice to errors that are caused by how `apply` works rather than by the manifest.
fn explained(error: CliError) -> CliError {
    match error {
        CliError::Server { code, reason, message } if message.starts_with("Apply failed with ") => {
            let help = "use --force-conflicts to take ownership, or remove these fields from the manifest";
            CliError::Server { code, reason, message: format!("{}; {help}", conflicts(&message)) }
        }
        CliError::Server { code, reason, message } if message.contains("metadata.annotations: Too long") => {
            let help = "`apply` stores a copy of the object in an annotation; `phalanx create -f` does not";
            CliError::Server { code, reason, message: format!("{message}; {help}") }
        }
        other => other,
    }
}

/// Joins the server's multi-line list of conflicts into one line.
fn conflicts(message: &str) -> String {
    message.lines().fold(String::new(), |joined, line| match line.strip_prefix("- ") {
        _ if joined.is_empty() => line.to_owned(),
        Some(field) if joined.ends_with(':') => format!("{joined} {field}"),
        Some(field) => format!("{joined}, {field}"),
        None => format!("{joined}; {line}"),
    })
}

/// Creates or patches the object, and returns which it did.
async fn client_side(
    client: &ApiClient,
    intent: &Intent,
    args: &ApplyArgs,
    release: Option<&Membership>,
) -> Result<(Value, &'static str), CliError> {
    let wanted = Wanted::of(intent);
    let live = match client.find(&intent.path()).await? {
        Some(live) => live,
        None if args.dry_run == DryRun::Client => return Ok((wanted.object, "created")),
        None => {
            match client.post(&format!("{}{}", intent.list_path(), parameters(args, release)), &wanted.object).await {
                // The object was created concurrently, so patch it.
                Err(error) if error.is_already_exists() => client.get(&intent.path()).await?,
                other => return Ok((other?, "created")),
            }
        }
    };
    match patch(client, intent, &wanted, live, args, release).await {
        // The manifest is outdated (409 Conflict) or a field is immutable (422 Invalid). An object with a field of the
        // wrong type could not be re-created either.
        Err(CliError::Server { code: 409 | 422, message, .. })
            if args.force && args.dry_run == DryRun::None && refusal::of_patch(&message).is_none() =>
        {
            let release = release.map(|release| Membership { replaces: true, ..release.clone() });
            let parameters = parameters(args, release.as_ref());
            let recreate = replace::recreate(client, intent, &wanted.object, &parameters, &args.removal).await;
            Ok((recreate?, "configured"))
        }
        patched => patched,
    }
}

fn parameters(args: &ApplyArgs, release: Option<&Membership>) -> String {
    let manager = if args.server_side { FIELD_MANAGER_SERVER_SIDE } else { FIELD_MANAGER };
    query(&[
        ("fieldManager", args.field_manager.as_deref().unwrap_or(manager)),
        ("fieldValidation", args.validation.parameter()),
        ("force", if args.force_conflicts { "true" } else { "" }),
        ("dryRun", args.dry_run.parameter()),
        ("release", release.map_or("", |release| release.id.as_str())),
        ("releaseReplaces", if release.is_some_and(|release| release.replaces) { "true" } else { "" }),
    ])
}

/// The desired state from a manifest, without server-managed fields.
struct Wanted {
    /// The object, with the last-applied annotation.
    object: Value,
    /// The manifest's `resourceVersion`, or empty. The live object must not be newer.
    version: String,
}

impl Wanted {
    /// Strips server-managed fields, so that the output of `get -o yaml` can be applied again, even after a deletion.
    fn of(intent: &Intent) -> Self {
        let mut object = intent.object.clone();
        let version = version(&object).to_owned();
        // kubectl keeps `null` and `{}` in the annotation, so drop those only after writing it.
        let is_meaningful = |value: &Value| !value.is_null() && value.as_object().is_none_or(|map| !map.is_empty());
        drop_servers_part(&mut object, &intent.resource, is_meaningful);
        // Such a copy is never updated, and may be larger than an annotation.
        if !live::is_copy(&object) {
            object = three_way::with_last_applied(&object);
        }
        drop_servers_part(&mut object, &intent.resource, |_| true);
        Self { object, version }
    }

    /// Adds a precondition to a patch, so that it fails if the manifest is older than the live object.
    fn checked(&self, mut change: Value, live: &Value) -> Value {
        if !self.version.is_empty() && self.version != version(live) {
            change["metadata"]["resourceVersion"] = self.version.as_str().into();
        }
        change
    }
}

/// Returns an object as `apply` creates it, with the last-applied annotation.
pub(crate) fn noted(intent: &Intent) -> Value {
    Wanted::of(intent).object
}

/// Removes the server-managed fields whose values satisfy `drops`.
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
    release: Option<&Membership>,
) -> Result<(Value, &'static str), CliError> {
    let mut last = three_way::last_applied(&live);
    if let Some(last) = &mut last {
        drop_servers_part(last, &intent.resource, |_| true);
    } else if args.dry_run == DryRun::None {
        warn(&format!(
            "Warning: resource {}/{} is missing the {LAST_APPLIED} annotation, which apply needs to detect removed fields; it has been added",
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
    let path = format!("{}{}", intent.path(), parameters(args, release));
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
    // The server normalizes values such as `cpu: 0.5` and `hostNetwork: false`, so a patch may change nothing.
    let is_same = if args.dry_run == DryRun::None { version(&changed) == version(&live) } else { changed == live };
    Ok((changed, if is_same { "unchanged" } else { "configured" }))
}

fn version(object: &Value) -> &str {
    text::str_at(object, "/metadata/resourceVersion")
}

async fn server_side(
    client: &ApiClient,
    intent: &Intent,
    args: &ApplyArgs,
    release: Option<&Membership>,
) -> Result<(Value, &'static str), CliError> {
    let path = format!("{}{}", intent.path_of(args.subresource.as_deref()), parameters(args, release));
    let send = async || {
        let payload = Payload { media_type: APPLY_PATCH, body: serde_json::to_vec(&intent.object)? };
        client.request("PATCH", &path, JSON, payload).await
    };
    let manager = args.field_manager.as_deref().unwrap_or(FIELD_MANAGER_SERVER_SIDE);
    // The server maintains the last-applied annotation only for the default field managers.
    let keeps_note = args.field_manager.is_none();

    if release.is_some()
        && let Some(live) = client.find(&intent.path()).await?
        && text::list_at(&live, "/metadata/managedFields").iter().any(is_rollback)
    {
        take_over(client, &intent.path(), live, manager, keeps_note).await?;
    }

    let mut applied = send().await?;
    if args.dry_run == DryRun::None && args.subresource.is_none() {
        match take_over(client, &intent.path(), applied.clone(), manager, keeps_note).await {
            Ok(false) => {}
            // Apply again to remove the fields that were dropped from the manifest.
            Ok(true) => applied = send().await?,
            Err(error) => warn(&format!(
                "Warning: {} was applied, but fields from an earlier client-side apply may remain: {error}",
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
    fn conflicts_are_reported_in_one_line() {
        let one = "Apply failed with 1 conflict: conflict with \"kubectl\" using v1: .data.a";
        assert_eq!(conflicts(one), one);
        let two = "Apply failed with 3 conflicts: conflicts with \"a\":\n- .data.x\n- .data.y\nconflicts with \"b\":\n- .data.z";
        let said =
            "Apply failed with 3 conflicts: conflicts with \"a\": .data.x, .data.y; conflicts with \"b\": .data.z";
        assert_eq!(conflicts(two), said);
    }
}
