//! Restores the local claims of dead machines from their backups, with `phalanx volume restore` on a server.
//!
//! ```text
//! check (plan) ─▶ record ─▶ the plan's steps ─▶ restore ─▶ manifests ─▶ await_pods
//! ```
//! Once a node is removed, nothing shows whether its machine had died, or had left with its data. So `record` first puts
//! a [`Loss`] on each volume, and `await_pods` removes it. A later run restores only the volumes that have one.

mod scene;
mod survey;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use phalanx_cli_base::CliError;
use phalanx_cli_base::error::remark;
use phalanx_cli_base::text::harmless;

use self::scene::{LOSS, Loss, Scene};
pub use self::survey::Lost;
use self::survey::{Restore, Survey};
use crate::execute::Executor;
use crate::fleet::Fleet;
use crate::manifests::Manifest;
use crate::missing;
use crate::plan::Plan;
use crate::ssh::Call;

/// A restore takes as long as its data needs. ssh itself notices a dead connection.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
/// How long the controllers get to show the leader where a claim's pods can run.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const STORAGE: &str = "persistentvolumes,persistentvolumeclaims";

/// Adds the restores and their warnings to the plan. `server` is one that is healthy, and `to` the user's choice of a node.
pub async fn check(fleet: &Fleet<'_>, server: &str, to: Option<&str>, plan: &mut Plan) -> Result<(), CliError> {
    let scene = read(fleet, server, STORAGE).await?;

    let mut present = BTreeSet::new();
    for (node, paths) in survey::doubtful_directories(&scene, &fleet.facts, plan) {
        let absent = fleet.call(node, Call::new("absent").set("paths", &paths.join("\n"))).await?;
        present.extend(paths.into_iter().filter(|path| !absent.lines().any(|line| line == *path)));
    }

    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed();
    Survey { file: fleet.file, facts: &fleet.facts, scene: &scene, present, to, now_s }.add_to(plan);
    Ok(())
}

/// Records which volumes the user has given up, before their nodes are removed.
pub async fn record(fleet: &Fleet<'_>, executor: &Executor<'_>, lost: &Lost) -> Result<(), CliError> {
    if lost.restores.is_empty() && lost.returned.is_empty() {
        return Ok(());
    }

    let (server, _) = executor.healthy_cluster().await?;
    for volume in &lost.returned {
        annotate(fleet, &server, volume, None).await?;
    }
    for restore in &lost.restores {
        annotate(fleet, &server, &restore.volume, Some(&restore.loss)).await?;
    }
    Ok(())
}

/// Restores each claim that can be restored. `missing` reports the others.
pub async fn restore(
    fleet: &Fleet<'_>,
    executor: &Executor<'_>,
    plan: &Plan,
    manifests: &[Manifest],
) -> Result<(), CliError> {
    if plan.lost.restores.is_empty() {
        return Ok(());
    }
    let (server, _) = executor.healthy_cluster().await?;

    // A change may let a pod run elsewhere. All manifests are applied again later, which reports their errors.
    for manifest in manifests.iter().filter(|manifest| plan.manifests.contains(&manifest.source)) {
        let applied = manifest.apply(fleet, &server, Duration::ZERO);
        let _ = tokio::time::timeout(missing::APPLY_TIMEOUT, applied).await;
    }

    for restore in &plan.lost.restores {
        let what = format!("restore {}", restore.claim);
        if let Err(error) = executor.shown(&what, restore_claim(fleet, &server, restore)).await {
            remark(&format!("Warning: cannot {what}: {}", harmless(&error.to_string())));
        }
    }
    Ok(())
}

/// Tries one node after the other. The leader refuses a node that cannot run the claim's pods before it copies anything,
/// and restores the claim's whole set.
async fn restore_claim(fleet: &Fleet<'_>, server: &str, restore: &Restore) -> Result<(), CliError> {
    let mut settled_by = Instant::now() + SETTLE_TIMEOUT;
    let mut causes: Vec<String> = Vec::new();

    for node in &restore.nodes {
        // An interrupted run may have left a request, which another one would cancel.
        loop {
            let scene = read_with_pods(fleet, server).await?;
            let Some(volume) = scene.volume(&restore.volume) else { return Ok(()) };
            if volume.is_requested {
                settled_by = Instant::now() + SETTLE_TIMEOUT;
            } else if volume.is_restored() {
                return Ok(());
            } else if scene.can_place(volume, *node == volume.node) || Instant::now() >= settled_by {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let namespace = format!("--namespace={}", restore.claim.namespace);
        let call = Call::phalanx(&["volume", "restore", &restore.claim.name, &namespace, "--node", node]);
        let error = match fleet.call(server, call.within(RESTORE_TIMEOUT)).await {
            Ok(output) => {
                output.lines().for_each(|line| remark(&format!("{:8}{node}: {}", "", harmless(line))));
                return Ok(());
            }
            Err(error) => error.to_string(),
        };

        // The lines before the last show the progress. A cause that two nodes share does not depend on the node.
        let cause = error.lines().last().unwrap_or_default().trim().trim_start_matches(&format!("{server}: "));
        if causes.iter().any(|earlier| earlier == cause) {
            break;
        }
        causes.push(cause.to_owned());
    }
    Err(CliError::Message(causes.join("; ")))
}

/// Waits until the pods of the restored claims are ready, which ends the record of their loss.
pub async fn await_pods(fleet: &Fleet<'_>, server: &str, lost: &Lost, timeout: Duration) -> Result<(), CliError> {
    let volumes = lost.awaited_volumes();
    let deadline = Instant::now() + timeout;

    while let Some(pod) = read_with_pods(fleet, server).await?.unready_pod(&volumes) {
        if Instant::now() >= deadline {
            let namespace = format!("--namespace={}", pod.namespace);
            let why = fleet.call(server, Call::phalanx(&["why", &format!("pod/{}", pod.name), &namespace])).await;
            let why = why.unwrap_or_else(|error| error.to_string());
            return Err(CliError::Message(format!(
                "the data of the pod {pod} is restored, but it is not ready:\n{}",
                why.trim_end()
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    for volume in volumes {
        annotate(fleet, server, volume, None).await?;
    }
    Ok(())
}

async fn annotate(fleet: &Fleet<'_>, server: &str, volume: &str, loss: Option<&Loss>) -> Result<(), CliError> {
    let change = match loss {
        Some(loss) => format!("{LOSS}={}", serde_json::to_string(loss)?),
        None => format!("{LOSS}-"),
    };
    fleet.call(server, Call::phalanx(&["annotate", "--overwrite", "persistentvolume", volume, &change])).await.map(drop)
}

async fn read_with_pods(fleet: &Fleet<'_>, server: &str) -> Result<Scene, CliError> {
    read(fleet, server, &format!("{STORAGE},pods,statefulsets")).await
}

async fn read(fleet: &Fleet<'_>, server: &str, resources: &str) -> Result<Scene, CliError> {
    Ok(Scene::of(&missing::get(fleet, server, &[resources, "-A", "-o", "json"]).await?))
}
