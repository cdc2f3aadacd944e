//! `phalanx rollout`: shows and steers the rollouts of Deployments, DaemonSets and StatefulSets, worded as kubectl words it.

mod revisions;
mod status;

use std::time::Duration;

use clap::{Args, Subcommand};
use jiff::Timestamp;
use phalanx_cli_base::client::{ApiClient, JSON, MERGE_PATCH, STRATEGIC_PATCH};
use phalanx_cli_base::error::{print, println};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global};
pub use revisions::REVISION;
use revisions::{history, paused, undo};
use serde_json::{Value, json};
pub use status::deployment_status;
use status::status_of;

use crate::discovery::{Resource, Resources, select_each, with_type};
use crate::manifest::Filename;
use crate::outcome::{Outcomes, Trial};

/// Who owns what a rollout changes, behind `phalanx-`.
const MANAGER: &str = "rollout";
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
/// What has rollouts.
const KINDS: [&str; 3] = ["Deployment", "DaemonSet", "StatefulSet"];

/// Shows and steers the rollout of a Deployment, a DaemonSet or a StatefulSet.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx rollout status deploy/web              wait until it is done
  phalanx rollout restart deploy/web             new pods, a few at a time
  phalanx rollout restart daemonset              all of the namespace
  phalanx rollout history deploy/web
  phalanx rollout undo deploy/web --to-revision 2")]
pub struct RolloutArgs {
    /// What to do
    #[command(subcommand)]
    pub command: RolloutCommand,
}

/// What to do with a rollout.
#[derive(Subcommand, Clone, Debug)]
pub enum RolloutCommand {
    /// Follows the rollout until it is done or has failed
    Status {
        #[command(flatten)]
        what: What,
        /// Only say how it stands
        #[arg(long)]
        no_wait: bool,
        /// Wait until it is done; --watch=false is --no-wait
        #[arg(short, long, default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        watch: bool,
        /// How long to wait, such as 30 (seconds) or 5m; 0 is for ever
        #[arg(long, value_name = "SPAN", default_value = "0", value_parser = text::span_s)]
        timeout: u64,
        /// Of a Deployment: fail when another revision than this one is rolled out; 0 is any
        #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
        revision: u64,
    },
    /// Lists the revisions, or shows one
    History {
        #[command(flatten)]
        what: What,
        /// Show this one
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
    },
    /// Goes back to an earlier revision
    Undo {
        #[command(flatten)]
        what: What,
        /// Which one [default: the one before]
        #[arg(long, value_name = "N")]
        to_revision: Option<u64>,
        #[command(flatten)]
        trial: Trial,
    },
    /// Replaces all pods, a few at a time
    Restart {
        #[command(flatten)]
        what: What,
        #[command(flatten)]
        trial: Trial,
    },
    /// Changes start no rollout until it is resumed
    Pause {
        #[command(flatten)]
        what: What,
        #[command(flatten)]
        trial: Trial,
    },
    /// Ends a pause
    Resume {
        #[command(flatten)]
        what: What,
        #[command(flatten)]
        trial: Trial,
    },
}

/// Which workloads.
#[derive(Args, Clone, Debug)]
pub struct What {
    /// TYPE NAME..., or TYPE/NAME...
    #[arg(value_name = "RESOURCE", required_unless_present = "manifests")]
    pub words: Vec<String>,

    #[command(flatten)]
    pub files: Filename,

    /// All with these labels
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,
}

/// Runs the command.
pub async fn run(args: RolloutArgs, global: &Global) -> Result<(), CliError> {
    let progress = Progress::start("Asking the server");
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
    let targets = what.files.targets(&what.words, &resources, &mut client, global)?;
    // To go back or to stand still is asked for by name.
    let may_mean_all = !matches!(
        args.command,
        RolloutCommand::Undo { .. } | RolloutCommand::Pause { .. } | RolloutCommand::Resume { .. }
    );
    let mut found = Vec::new();
    for target in &targets {
        let kind = &target.resource;
        if kind.group != "apps" || !KINDS.contains(&kind.kind.as_str()) {
            let have = KINDS.join("s, ");
            return Err(CliError::new(format!("{} have no rollouts; {have}s have", kind.plural_group())));
        }
        let all = may_mean_all && target.names.is_empty();
        let namespace = Some(client.namespace.as_str());
        found.extend(select_each(&client, namespace, std::slice::from_ref(target), &what.selector, "", all).await?);
    }
    if found.is_empty() {
        return Err(CliError::new(format!("no matching resources found in {} namespace", client.namespace)));
    }
    let mut outcomes = Outcomes::new(Trial::default(), global.output());
    for found in found {
        let done = match found {
            Ok((resource, object)) => one(&client, &resource, &object, &args.command, global, &progress).await,
            Err(error) => Err(error),
        };
        if let Err(error) = done {
            progress.suspend(|| outcomes.failed(error))?;
        }
    }
    outcomes.end()
}

/// Does to one workload what is to be done, and says so.
async fn one(
    client: &ApiClient,
    resource: &Resource,
    object: &Value,
    command: &RolloutCommand,
    global: &Global,
    progress: &Progress,
) -> Result<(), CliError> {
    let path = resource.path(&client.namespace, text::name(object));
    let done = |verb: &str| format!("{} {verb}", resource.display(text::name(object)));
    let patched = async |trial: &Trial, media_type: &str, patch: Value, verb: &str| {
        let after = trial.patch(client, &path, object, (media_type, &patch), MANAGER).await;
        after.map(|_| done(&format!("{verb}{}", trial.dry_run.remark())))
    };
    let line = match command {
        RolloutCommand::Status { no_wait, watch, timeout, revision, .. } => {
            let follow = follow(client, resource, object.clone(), *revision, *no_wait || !*watch, progress);
            let late = |s: u64| Err(CliError::new(format!("timed out after {s} s waiting for the rollout")));
            return match *timeout {
                0 => follow.await,
                s => tokio::time::timeout(Duration::from_secs(s), follow).await.unwrap_or_else(|_| late(s)),
            };
        }
        RolloutCommand::History { revision, .. } => {
            let text = history(client, resource, object, *revision, global).await?;
            return progress.suspend(|| print(&text));
        }
        RolloutCommand::Undo { to_revision, trial, .. } => {
            let verb = undo(client, &path, object, *to_revision, *trial).await?;
            done(&format!("{verb}{}", trial.dry_run.remark()))
        }
        RolloutCommand::Restart { .. } if paused(object) => {
            return Err(CliError::new(done("is paused; resume it first (phalanx rollout resume)")));
        }
        RolloutCommand::Restart { trial, .. } => {
            // One second is Kubernetes' resolution here: two restarts within it are one.
            let now = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
            let patch = json!({"spec": {"template": {"metadata": {"annotations": {RESTARTED_AT: now}}}}});
            patched(trial, STRATEGIC_PATCH, patch, "restarted").await?
        }
        RolloutCommand::Pause { .. } | RolloutCommand::Resume { .. } if resource.kind != "Deployment" => {
            return Err(CliError::new(done("cannot be paused; Deployments can")));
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
    progress.suspend(|| println(&line))
}

/// Whether a Deployment is at this revision, if one is named.
fn check_revision(workload: &Value, wanted: u64) -> Result<(), String> {
    let now = workload["metadata"]["annotations"][REVISION].as_str().and_then(|now| now.parse::<u64>().ok());
    match now {
        Some(now) if wanted > 0 && now != wanted => {
            Err(format!("desired revision ({wanted}) is different from the running revision ({now})"))
        }
        _ => Ok(()),
    }
}

/// Says how it stands, each time that this changes, until it is done.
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
    let (mut said, named) = (String::new(), format!("metadata.name={name}"));
    loop {
        if say(&object, revision, &mut said, progress)? || no_wait {
            return Ok(());
        }
        let parameters = query(&[("watch", "1"), ("fieldSelector", &named), ("resourceVersion", &version)]);
        match client.watch(&format!("{objects}{parameters}"), JSON).await {
            Ok(mut events) => {
                // Ends when the server ends it, or with a version that is too old: then look again.
                while let Some(Ok((kind, changed))) = events.next().await {
                    if kind == "DELETED" {
                        return Err(CliError::new("object has been deleted"));
                    }
                    object = changed;
                    if say(&object, revision, &mut said, progress)? || no_wait {
                        return Ok(());
                    }
                }
            }
            Err(CliError::Server { code: 410, .. }) => {}
            Err(error) => return Err(error),
        }
        let (now, from) = client.listed(&objects, &name).await?;
        let now = now.ok_or_else(|| CliError::new("object has been deleted"))?;
        (object, version) = (with_type(now, resource), from);
    }
}

/// Says how the rollout stands, if that is new; true when it is done.
fn say(workload: &Value, revision: u64, said: &mut String, progress: &Progress) -> Result<bool, CliError> {
    check_revision(workload, revision).map_err(CliError::new)?;
    let (line, done) = status_of(workload).map_err(CliError::new)?;
    if line != *said {
        progress.suspend(|| println(&line))?;
        *said = line;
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
    async fn a_rollout_that_has_stood_still_for_long_is_watched() {
        let web = json!({"metadata": {"name": "web", "resourceVersion": "5", "generation": 1}});
        let (client, resources) = (crate::tests::compacted_server(web.clone()), crate::discovery::tests::some());
        let (deployments, progress) = (resources.resolve("deploy").expect("a type"), Progress::start("Waiting"));
        let ended = follow(&client, deployments, web, 0, false, &progress).await;
        assert_eq!(ended.map_err(|why| why.to_string()), Err("object has been deleted".to_owned()));
    }
}
