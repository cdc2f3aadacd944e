//! `phalanx apply`: creates or updates the objects in a manifest, one document at a time.
//!
//! As in kubectl's client-side apply, a missing object is created with the last-applied annotation, and an existing one
//! gets a three-way patch (see [`apply::client_side`]). `--server-side` lets the server merge; [`take_over`] migrates field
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
use phalanx_api::release::Membership;
use phalanx_cli_base::client::{APPLY_PATCH, ApiClient, JSON, Payload};
use phalanx_cli_base::error::{remark, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global};
use phalanx_compose::Need;
use phalanx_operations::Error;
use phalanx_operations::apply::{self, FIELD_MANAGER, Failure, Mode, Options, check_name, explain};
pub(crate) use phalanx_operations::apply::{SERVERS_METADATA, noted};
use serde_json::Value;

use self::earlier::Earlier;
use self::pass::Pass;
use self::release::Release;
use self::scope::Scope;
use crate::compose::Projects;
use crate::discovery::Resources;
use crate::last_applied::ApplyCommand;
use crate::manifest::{Chosen, DryRun, Intent, Place, Validation};
use crate::outcome::{Outcomes, Trial};
use crate::replace::Removal;
use crate::takeover::{is_rollback, take_over};
use crate::{last_applied, refusal, replace};

const FIELD_MANAGER_SERVER_SIDE: &str = "phalanx";

/// `replace` shares `--timeout`, but waits only for deletions.
const TIMEOUT_HELP: &str = "How long to wait, such as 30s or 10m [default: 5m for --progress, or longer for a Compose \
                            release with rollback; no limit for a deletion]";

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
    check_name(intent, place)?;
    let applied = match args.server_side {
        true => server_side(client, intent, args, release).await,
        false => client_side(client, intent, args, release).await,
    };
    applied.map_err(|error| explain(intent, place, error.into()).into())
}

/// Creates or patches the object, and returns which it did.
async fn client_side(
    client: &ApiClient,
    intent: &Intent,
    args: &ApplyArgs,
    release: Option<&Membership>,
) -> Result<(Value, &'static str), CliError> {
    let mode = match args.dry_run {
        DryRun::None => Mode::Real,
        DryRun::Server => Mode::ServerDryRun,
        DryRun::Client => Mode::ClientDryRun,
    };
    let options = Options { parameters: parameters(args, release), mode, is_pinned: false };
    let live = client.find(&intent.path()).await?;

    match apply::client_side(client, intent, live, &options).await {
        Ok((object, action)) => Ok((object, action.word())),
        // The manifest is outdated (409 Conflict) or a field is immutable (422 Invalid). An object with a field of the
        // wrong type could not be re-created either.
        Err(Failure::Patch(Error::Server { code: 409 | 422, message, .. }))
            if args.force && args.dry_run == DryRun::None && refusal::of_patch(&message).is_none() =>
        {
            let release = release.map(|release| Membership { replaces: true, ..release.clone() });
            let parameters = parameters(args, release.as_ref());
            let recreate = replace::recreate(client, intent, &noted(intent), &parameters, &args.removal).await;
            Ok((recreate?, "configured"))
        }
        Err(Failure::Create(error) | Failure::Patch(error)) => Err(error.into()),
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
