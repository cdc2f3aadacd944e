//! `phalanx rollout`: manages the rollouts of Deployments, DaemonSets and StatefulSets, with kubectl's messages.

mod revisions;

use std::convert::Infallible;
use std::time::Duration;

use clap::{Args, Subcommand};
use jiff::Timestamp;
use phalanx_cli_base::client::{ApiClient, JSON, MERGE_PATCH, STRATEGIC_PATCH};
use phalanx_cli_base::error::{print, println, remark};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global};
pub use phalanx_operations::rollout::REVISION;
use phalanx_operations::rollout::revisions::paused;
use phalanx_operations::rollout::{KINDS, MANAGER, restart_patch};
pub(crate) use phalanx_operations::rollout::{pods, rolled_back, status};
use revisions::{history, undo};
use serde_json::{Value, json};
use status::status_of;

use crate::discovery::{Resource, Resources, select_each, with_type};
use crate::manifest::Filename;
use crate::outcome::{Outcomes, Trial};
use crate::together::{self, Pace};

/// How often `status` looks for crashed pods.
const TROUBLE_POLL: Duration = Duration::from_millis(500);

/// Arguments of `phalanx rollout`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx rollout status deploy/web              Wait until the rollout completes
  phalanx rollout restart deploy/web             Replace its pods gradually
  phalanx rollout restart daemonset              Restart all DaemonSets in the namespace
  phalanx rollout history deploy/web
  phalanx rollout undo deploy/web --to-revision 2")]
pub struct RolloutArgs {
    /// The subcommand
    #[command(subcommand)]
    pub command: RolloutCommand,
}

/// The subcommands of `phalanx rollout`.
#[derive(Subcommand, Clone, Debug)]
pub enum RolloutCommand {
    /// Watch a rollout until it completes or fails
    Status {
        #[command(flatten)]
        what: What,
        /// Print the current status without waiting
        #[arg(long)]
        no_wait: bool,
        /// Wait until the rollout completes; --watch=false is the same as --no-wait
        #[arg(short, long, default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        watch: bool,
        /// How long to wait, such as 30 (seconds) or 5m; 0 waits indefinitely
        #[arg(long, value_name = "DURATION", default_value = "0", value_parser = text::span_s)]
        timeout: u64,
        /// Fail if a Deployment rolls out a different revision; 0 accepts any
        #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
        revision: u64,
    },
    /// List the revisions, or show one
    History {
        #[command(flatten)]
        what: What,
        /// Show the details of this revision
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
    },
    /// Roll back to an earlier revision
    Undo {
        #[command(flatten)]
        what: What,
        /// Revision to roll back to [default: the previous one]
        #[arg(long, value_name = "N")]
        to_revision: Option<u64>,
        #[command(flatten)]
        trial: Trial,
    },
    /// Restart all pods with a rolling update
    Restart {
        #[command(flatten)]
        what: What,
        #[command(flatten)]
        trial: Trial,
    },
    /// Pause a Deployment, so that changes start no rollout
    Pause {
        #[command(flatten)]
        what: What,
        #[command(flatten)]
        trial: Trial,
    },
    /// Resume a paused Deployment
    Resume {
        #[command(flatten)]
        what: What,
        #[command(flatten)]
        trial: Trial,
    },
}

/// The selected workloads.
#[derive(Args, Clone, Debug)]
pub struct What {
    /// The objects, as NAME..., TYPE NAME... or TYPE/NAME...
    #[arg(value_name = "RESOURCE", required_unless_present = "manifests")]
    pub words: Vec<String>,

    #[command(flatten)]
    pub files: Filename,

    /// Select workloads by label
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,
}

/// Runs the command.
pub async fn run(args: RolloutArgs, global: &Global) -> Result<(), CliError> {
    let is_status = matches!(args.command, RolloutCommand::Status { .. });
    let progress = Progress::start(if is_status { "Waiting for the rollout" } else { "Querying the server" });
    let mut client = ApiClient::connect(global).await?;
    let what = match &args.command {
        RolloutCommand::Status { what, .. }
        | RolloutCommand::History { what, .. }
        | RolloutCommand::Undo { what, .. }
        | RolloutCommand::Restart { what, .. }
        | RolloutCommand::Pause { what, .. }
        | RolloutCommand::Resume { what, .. } => what,
    };
    let resources = Resources::discover(&client).await?;
    let words = with_types(&client, &resources, &what.words).await;
    let targets = what.files.targets(&words, &resources, &mut client, global)?;
    // `undo` and `pause` need explicit names.
    let may_mean_all = !matches!(
        args.command,
        RolloutCommand::Undo { .. } | RolloutCommand::Pause { .. } | RolloutCommand::Resume { .. }
    );
    let mut found = Vec::new();
    for target in &targets {
        let kind = &target.resource;
        if kind.group != "apps" || !KINDS.contains(&kind.kind.as_str()) {
            let have = KINDS.join("s, ");
            return Err(CliError::new(format!("{} do not support rollouts; only {have}s do", kind.plural_group())));
        }
        let all = may_mean_all && target.names.is_empty();
        let namespace = Some(client.namespace.as_str());
        found.extend(select_each(&client, namespace, std::slice::from_ref(target), &what.selector, "", all).await?);
    }
    if found.is_empty() {
        return Err(CliError::new(format!("no matching resources found in {} namespace", client.namespace)));
    }

    let work = async |found: Result<(Resource, Value), CliError>| {
        let (resource, object) = found?;
        one(&client, &resource, &object, &args.command, global, &progress).await
    };
    // `status` prints while it waits.
    let pace = if is_status { Pace::OneByOne } else { Pace::of(&targets) };

    let mut outcomes = Outcomes::new(Trial::default(), global.output());
    together::run(found, pace, work, |done| {
        progress.suspend(|| done.and_then(|text| print(&text)).or_else(|error| outcomes.failed(error)))
    })
    .await?;
    outcomes.end()
}

/// Turns the bare names of workloads into TYPE/NAME. Arguments that have a meaning to kubectl keep it.
pub(crate) async fn with_types(client: &ApiClient, resources: &Resources, words: &[String]) -> Vec<String> {
    let has_pods = |kind: &Resource| kind.group == "apps" || kind.subresources.iter().any(|name| name == "scale");
    let is_typed = resources.targets(words).is_ok_and(|all| all.iter().any(|target| has_pods(&target.resource)));
    if is_typed || words.iter().any(|word| word.is_empty() || word.contains('/')) {
        return words.to_vec();
    }

    let mut typed = Vec::new();
    for word in words {
        match crate::pod::workload(client, word).await {
            Some(workload) => typed.push(phalanx_why::named(&workload)),
            None if typed.is_empty() => return words.to_vec(),
            // The server reports that this one is missing.
            None => typed.push(format!("deployment/{word}")),
        }
    }
    typed
}

/// Runs the subcommand on one workload, and returns the text to print.
async fn one(
    client: &ApiClient,
    resource: &Resource,
    object: &Value,
    command: &RolloutCommand,
    global: &Global,
    progress: &Progress,
) -> Result<String, CliError> {
    let path = resource.path(&client.namespace, text::name(object));
    let done = |verb: &str| format!("{} {verb}", resource.display(text::name(object)));
    let patched = async |trial: &Trial, media_type: &str, patch: Value, verb: &str| {
        let after = trial.patch(client, &path, object, (media_type, &patch), MANAGER).await;
        after.map(|_| done(&format!("{verb}{}", trial.dry_run.remark())))
    };
    let line = match command {
        RolloutCommand::Status { no_wait, watch, timeout, revision, .. } => {
            let follow = async {
                tokio::select! {
                    ended = follow(client, resource, object.clone(), *revision, *no_wait || !*watch, progress) => ended,
                    never = report_troubles(client, &path) => match never {},
                }
            };
            let late = |s: u64| Err(CliError::new(format!("timed out after {s} s waiting for the rollout")));
            match *timeout {
                0 => follow.await?,
                s => tokio::time::timeout(Duration::from_secs(s), follow).await.unwrap_or_else(|_| late(s))?,
            }
            return Ok(String::new());
        }
        RolloutCommand::History { revision, .. } => return history(client, resource, object, *revision, global).await,
        RolloutCommand::Undo { to_revision, trial, .. } => {
            let verb = undo(client, &path, object, *to_revision, *trial).await?;
            done(&format!("{verb}{}", trial.dry_run.remark()))
        }
        RolloutCommand::Restart { trial, .. } => {
            let patch = restart_patch(resource, object, Timestamp::now())?;
            crate::compose::warn_of_replaced_images(client, object).await;
            patched(trial, STRATEGIC_PATCH, patch, "restarted").await?
        }
        RolloutCommand::Pause { .. } | RolloutCommand::Resume { .. } if resource.kind != "Deployment" => {
            return Err(CliError::new(done("cannot be paused; only Deployments can")));
        }
        RolloutCommand::Pause { .. } if paused(object) => return Err(CliError::new(done("is already paused"))),
        RolloutCommand::Pause { trial, .. } => {
            patched(trial, MERGE_PATCH, json!({"spec": {"paused": true}}), "paused").await?
        }
        RolloutCommand::Resume { .. } if !paused(object) => return Err(CliError::new(done("is not paused"))),
        RolloutCommand::Resume { trial, .. } => {
            patched(trial, MERGE_PATCH, json!({"spec": {"paused": null}}), "resumed").await?
        }
    };
    Ok(line + "\n")
}

/// Checks that a Deployment is at the given revision, if there is one.
fn check_revision(workload: &Value, wanted: u64) -> Result<(), String> {
    let now = workload["metadata"]["annotations"][REVISION].as_str().and_then(|now| now.parse::<u64>().ok());
    match now {
        Some(now) if wanted > 0 && now != wanted => {
            Err(format!("desired revision ({wanted}) is different from the running revision ({now})"))
        }
        _ => Ok(()),
    }
}

/// Prints each change of the rollout's status until it completes.
async fn follow(
    client: &ApiClient,
    resource: &Resource,
    mut object: Value,
    revision: u64,
    no_wait: bool,
    progress: &Progress,
) -> Result<(), CliError> {
    let (objects, name) = (resource.list_path(Some(&client.namespace)), text::name(&object).to_owned());
    let mut version = text::str_at(&object, "/metadata/resourceVersion").to_owned();
    let (mut last_status, named) = (String::new(), format!("metadata.name={name}"));
    if let Some(why) = rolled_back::last(&object).filter(|_| !status::is_unseen(&object)) {
        remark(&text::harmless(&format!("Warning: the last new revision of {name} was rolled back: {why}")));
    }

    loop {
        if print_status(&object, revision, &mut last_status, progress)? || no_wait {
            return Ok(());
        }
        let parameters = query(&[("watch", "1"), ("fieldSelector", &named), ("resourceVersion", &version)]);
        match client.watch(&format!("{objects}{parameters}"), JSON).await {
            Ok(mut events) => {
                // When the watch ends or its version is too old, list again.
                while let Some(Ok((kind, changed))) = events.next().await {
                    if kind == "DELETED" {
                        return Err(CliError::new("object has been deleted"));
                    }
                    check_rollback(client, &object, &changed).await?;
                    object = changed;
                    if print_status(&object, revision, &mut last_status, progress)? || no_wait {
                        return Ok(());
                    }
                }
            }
            Err(CliError::Server { code: 410, .. }) => {}
            Err(error) => return Err(error),
        }
        let (now, from) = client.listed(&objects, &name).await?;
        let now = now.ok_or_else(|| CliError::new("object has been deleted"))?;
        let now = with_type(now, resource);
        check_rollback(client, &object, &now).await?;
        (object, version) = (now, from);
    }
}

async fn check_rollback(client: &ApiClient, before: &Value, now: &Value) -> Result<(), CliError> {
    match rolled_back::between(client, before, now).await {
        Some(why) => Err(CliError::new(rolled_back::message(now, &why))),
        None => Ok(()),
    }
}

/// Names the containers of the new revision that crash or cannot start, for as long as it is polled.
async fn report_troubles(client: &ApiClient, path: &str) -> Infallible {
    let mut last = String::new();
    let mut pause = TROUBLE_POLL;
    loop {
        tokio::time::sleep(pause).await;
        // A long rollout may have many pods to list.
        pause = (pause + pause / 10).min(TROUBLE_POLL * 10);

        // Watching a rollout needs no right to read pods.
        let Ok(workload) = client.get(path).await else { continue };
        let pods = pods::Pods::of(client, &workload).await.unwrap_or_default();
        if let Some(trouble) = pods.trouble().filter(|trouble| trouble.message != last) {
            let advice = format!("phalanx why -n {} pod/{}", client.namespace, text::name(trouble.pod));
            remark(&text::harmless(&format!("Warning: {}; see `{advice}`", trouble.message)));
            last = trouble.message;
        }
    }
}

/// Prints the rollout's status if it has changed. Returns whether the rollout is complete.
fn print_status(
    workload: &Value,
    revision: u64,
    last_status: &mut String,
    progress: &Progress,
) -> Result<bool, CliError> {
    check_revision(workload, revision).map_err(CliError::new)?;
    let (line, done) = status_of(workload).map_err(CliError::new)?;
    if line != *last_status {
        progress.suspend(|| println(&line))?;
        *last_status = line;
    }
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollout_of_another_revision_is_not_waited_for() {
        let web = json!({"metadata": {"annotations": {REVISION: "3"}}});
        assert_eq!(
            (check_revision(&web, 3), check_revision(&web, 0), check_revision(&json!({}), 2)),
            (Ok(()), Ok(()), Ok(()))
        );
        assert!(
            check_revision(&web, 2).is_err_and(|why| why.contains("(2) is different from the running revision (3)"))
        );
    }

    #[tokio::test]
    async fn a_long_stalled_rollout_can_be_watched() {
        let web = json!({"metadata": {"name": "web", "resourceVersion": "5", "generation": 1}});
        let (client, resources) = (crate::tests::compacted_server(web.clone()), crate::discovery::tests::some());
        let (deployments, progress) = (resources.resolve("deploy").expect("a type"), Progress::start("Waiting"));
        let ended = follow(&client, deployments, web, 0, false, &progress).await;
        assert_eq!(ended.map_err(|why| why.to_string()), Err("object has been deleted".to_owned()));
    }
}
