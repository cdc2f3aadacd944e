//! `phalanx volume move`: requests moves, and waits until the pods are ready on the target.

use std::time::Duration;

use clap::Args;
use phalanx_api::meta;
use phalanx_api::volume_data::{DataState, MOVE_TO, Phase, Purpose};
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{println, remark, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::list_at;
use phalanx_cli_base::volumes::{LocalVolume, VOLUMES_PATH};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::request::{self, POLL, Requests};
use super::{claim_name, claim_path, fail_for, named_claims, node_name, pods_of, uses};

/// How long the pods of a moved volume may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the command waits for the removal of the old directories.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The annotation of an empty claim that keeps a Compose service on the node whose paths it has written to.
const NODE_PATHS: &str = "phalanx.dev/node-paths";

#[derive(Args, Clone, Debug)]
#[command(
    after_help = "The data is copied while the pods run. Then they are stopped, the rest is copied and verified, and \
they start on the target. The old directory is deleted last. After a failure, the pods run where they did.

A move continues if this command is interrupted. Repeat the command to wait again.

Examples:
  phalanx volume move data --to n2           Move the volume of the claim data
  phalanx volume move --from n1 --to n2      Move all volumes of n1
  phalanx volume move data --cancel          Cancel a move"
)]
pub(super) struct MoveArgs {
    /// Names of the claims. The local claims of one pod must move together
    #[arg(value_name = "CLAIM", required_unless_present = "from", value_parser = claim_name)]
    claims: Vec<String>,

    /// Move all volumes of this node, in all namespaces
    #[arg(long, value_name = "NODE", conflicts_with = "claims", value_parser = node_name)]
    from: Option<String>,

    /// The target node
    #[arg(long, value_name = "NODE", required_unless_present = "cancel", value_parser = node_name)]
    to: Option<String>,

    /// Cancel the moves of these volumes
    #[arg(long, conflicts_with = "to")]
    cancel: bool,
}

/// A bound volume and its claim.
struct Selected {
    volume: LocalVolume,
    namespace: String,
    claim: String,
}

impl Selected {
    fn path(&self) -> String {
        format!("{VOLUMES_PATH}/{}", self.volume.name)
    }

    async fn current(&self, client: &ApiClient) -> Result<LocalVolume, CliError> {
        Ok(LocalVolume::of(&request::get(client, &self.path()).await?).unwrap_or_default())
    }
}

pub(super) async fn run(client: &ApiClient, args: MoveArgs) -> Result<(), CliError> {
    if args.from.is_some() && args.from == args.to {
        return Err(CliError::new("--from and --to name the same node"));
    }

    let selected = select(client, &args).await?;
    if let Some(from) = args.from.as_ref().filter(|_| selected.is_empty()) {
        // A mistyped name must not look like an empty node.
        client.get(&format!("/api/v1/nodes/{from}")).await?;
        return println(&format!("{from} has no volumes to move"));
    }

    match args.to.filter(|_| !args.cancel) {
        Some(to) => move_all(client, &selected, &to).await,
        None => cancel(client, &selected).await,
    }
}

async fn select(client: &ApiClient, args: &MoveArgs) -> Result<Vec<Selected>, CliError> {
    let all = client.get(VOLUMES_PATH).await?;
    let mut volumes = Vec::new();
    if let Some(from) = &args.from {
        let local = list_at(&all, "/items").iter().filter_map(LocalVolume::of);
        volumes.extend(local.filter(|volume| is_from(volume, from, args.to.as_deref())));
    } else {
        for claim in named_claims(client, &args.claims).await? {
            let unbound = || CliError::new(format!("the claim {} has no volume yet", claim.name));
            volumes.push(claim.volume.clone().filter(|volume| volume.claim.is_some()).ok_or_else(unbound)?);
        }
    }

    let mut selected = Vec::new();
    for volume in volumes {
        let is_filling =
            volume.transfer.as_ref().is_some_and(|of| of.purpose == Purpose::Fill && of.phase != Phase::Finished);
        match volume.claim.clone() {
            _ if volume.replication.is_some() && args.from.is_some() => {
                warn(&format!(
                    "Note: {} is replicated, and was skipped; `phalanx drain` hands it over",
                    volume.label()
                ));
            }
            _ if volume.replication.is_some() => {
                return Err(CliError::new(format!(
                    "{} is replicated, so nothing was moved; `phalanx drain {}` hands it over to its standby, and \
                     `phalanx volume restore --into` with --storage-class copies it into another class",
                    volume.label(),
                    volume.node
                )));
            }
            Some(_) if is_filling => {
                let label = volume.label();
                return Err(CliError::new(format!(
                    "{label} is still waiting for its data; let that finish, or delete the claim"
                )));
            }
            Some((namespace, claim)) => selected.push(Selected { volume, namespace, claim }),
            None => warn(&format!("Warning: the volume {} has no claim, and stays on {}", volume.name, volume.node)),
        }
    }
    Ok(selected)
}

/// Whether `--from` selects a volume. A repeated command also waits for the volumes that have just arrived at `to`.
fn is_from(volume: &LocalVolume, from: &str, to: Option<&str>) -> bool {
    let has_arrived = to == Some(volume.node.as_str()) && old_node(volume) == Some(from);
    volume.node == from || has_arrived
}

/// The node that still has the old directory of a moved volume.
fn old_node(volume: &LocalVolume) -> Option<&str> {
    let transfer = volume.transfer.as_ref()?;
    let has_moved = transfer.purpose == Purpose::Move && transfer.phase == Phase::Finished;
    let last = transfer.leftovers.iter().rfind(|place| place.node != volume.node)?;
    has_moved.then_some(last.node.as_str())
}

async fn cancel(client: &ApiClient, selected: &[Selected]) -> Result<(), CliError> {
    for one in selected {
        let label = one.volume.label();
        if one.volume.move_to.is_none() {
            println(&format!("{label} is not being moved, and is on {}", one.volume.node))?;
            continue;
        }

        request::annotate(client, &one.path(), json!({MOVE_TO: null})).await?;
        let now = one.current(client).await?;
        match one.volume.move_to.as_ref() == Some(&now.node) {
            true => println(&format!("{label} has already moved to {}", now.node))?,
            false => println(&format!("{label}: move canceled"))?,
        }
    }
    Ok(())
}

async fn move_all(client: &ApiClient, selected: &[Selected], to: &str) -> Result<(), CliError> {
    // Fails for an unknown node, before any request is set.
    client.get(&format!("/api/v1/nodes/{to}")).await?;

    let mut has_pods = Vec::new();
    for one in selected {
        if let Some(other) = one.volume.move_to.as_ref().filter(|other| *other != to) {
            let label = one.volume.label();
            return Err(CliError::new(format!("{label} is being moved to {other}; wait for that, or use --cancel")));
        }
        if one.volume.node != to {
            let claim = client.find(&claim_path(&one.namespace, &one.claim)).await?.unwrap_or_default();
            refuse_node_paths(&claim, to)?;
        }
        has_pods.push(!pods_of(client, &one.namespace, &one.claim).await?.is_empty());
    }

    let elsewhere = selected.iter().filter(|one| one.volume.node != to);
    let requests = elsewhere.map(|one| (one.path(), json!({MOVE_TO: to}))).collect();
    let requests = Requests::set(client, MOVE_TO, requests).await?;

    let paths: Vec<_> = selected.iter().map(|one| (one.path(), claim_path(&one.namespace, &one.claim))).collect();
    let claims = requests.served(&paths, "Moving").await?;

    let mut failures = Vec::new();
    let mut moved = Vec::new();
    for ((one, claim), has_pods) in selected.iter().zip(claims).zip(has_pods) {
        let node = one.current(client).await?.node;
        if node == to {
            let result = if one.volume.node == to { "is already on" } else { "moved to" };
            println(&format!("{} {result} {to}", claim.key()))?;
            moved.push((one, has_pods));
        } else if let Some(why) = claim.message_if(DataState::Failed).or(claim.message_if(DataState::Missing)) {
            failures.push(format!("{}: {why}", claim.key()));
        } else {
            failures.push(format!("{}: the move was canceled, and the volume stays on {node}", claim.key()));
        }
    }

    let progress = Progress::start("Waiting for the pods");
    let deadline = Instant::now() + READY_TIMEOUT;
    for (one, _) in moved.iter().filter(|(_, has_pods)| *has_pods) {
        failures.extend(wait_for_pods(client, one, to, deadline, &progress).await?);
    }

    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    for (one, _) in &moved {
        wait_for_removal(client, one, deadline, &progress).await?;
    }

    drop(progress);
    fail_for(&failures)
}

/// Moving such a claim would start its service with empty directories.
fn refuse_node_paths(claim: &Value, to: &str) -> Result<(), CliError> {
    let Some(paths) = meta::annotation(claim, NODE_PATHS) else { return Ok(()) };
    let name = meta::name(claim);
    Err(CliError::new(format!(
        "the claim {name} only keeps a Compose service with {paths} on its node, so nothing was moved; stop the \
         service, copy that to {to}, apply it with the constraint `node.hostname == {to}`, and delete the claim"
    )))
}

/// Returns a failure if the claim's pods are not ready in time.
async fn wait_for_pods(
    client: &ApiClient,
    one: &Selected,
    to: &str,
    deadline: Instant,
    progress: &Progress,
) -> Result<Option<String>, CliError> {
    let label = one.volume.label();
    loop {
        let pods = request::get(client, &format!("/api/v1/namespaces/{}/pods", one.namespace)).await?;
        let Some(awaited) = awaited(list_at(&pods, "/items"), &one.claim, to) else { return Ok(None) };
        if Instant::now() >= deadline {
            let why = format!("phalanx why -n {} {awaited}", one.namespace);
            return Ok(Some(format!("{label} is on {to}, but its pods are not ready; run `{why}`")));
        }

        progress.set(format!("Waiting for the pods of {label}"));
        sleep(POLL).await;
    }
}

/// Names a pod of the claim that is not ready on the target, or the claim itself while it has no pod.
fn awaited(pods: &[Value], claim: &str, to: &str) -> Option<String> {
    let users: Vec<&Value> = pods.iter().filter(|pod| uses(pod, claim)).collect();
    if users.is_empty() {
        return Some(format!("pvc/{claim}"));
    }

    let is_ready = |pod: &Value| {
        let mut conditions = list_at(pod, "/status/conditions").iter();
        pod["spec"]["nodeName"] == to && conditions.any(|one| one["type"] == "Ready" && one["status"] == "True")
    };
    users.into_iter().find(|pod| !is_ready(pod)).map(|pod| format!("pod/{}", meta::name(pod)))
}

/// The old node is often retired next, which would leave the directory there.
async fn wait_for_removal(
    client: &ApiClient,
    one: &Selected,
    deadline: Instant,
    progress: &Progress,
) -> Result<(), CliError> {
    let label = one.volume.label();
    loop {
        let volume = one.current(client).await?;
        let Some(node) = old_node(&volume) else { return Ok(()) };
        if Instant::now() >= deadline {
            remark(&format!("Warning: {node} has not yet deleted the old directory of {label}"));
            return Ok(());
        }

        progress.set(format!("Deleting the old directory of {label} on {node}"));
        sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use phalanx_api::volume_data::{Place, Transfer};

    use super::*;

    #[test]
    fn a_repeated_command_selects_the_volumes_that_are_still_arriving() {
        let place = |node: &str| Place { node: node.to_owned(), path: String::new() };
        let volume = |node: &str, phase| LocalVolume {
            node: node.to_owned(),
            transfer: Some(Transfer {
                leftovers: vec![place("n1")],
                ..Transfer::new(Purpose::Move, phase, place("n2"))
            }),
            ..LocalVolume::default()
        };

        assert!(is_from(&volume("n1", Phase::Abandoned { until_s: 1 }), "n1", Some("n2")));
        assert!(is_from(&volume("n2", Phase::Finished), "n1", Some("n2")));
        assert!(!is_from(&volume("n2", Phase::Finished), "n1", Some("n3")), "it must not move a second time");
        assert!(!is_from(&LocalVolume { transfer: None, ..volume("n2", Phase::Finished) }, "n1", Some("n2")));
    }

    #[test]
    fn a_claim_that_stands_for_paths_on_its_node_is_not_moved() {
        let claim = json!({"metadata": {"name": "a", "annotations": {NODE_PATHS: "/srv/db"}}});
        assert!(refuse_node_paths(&claim, "n2").is_err_and(|error| error.to_string().contains("/srv/db")));
        assert!(refuse_node_paths(&json!({"metadata": {"name": "a"}}), "n2").is_ok());
    }

    #[test]
    fn only_ready_pods_on_the_target_end_the_wait() {
        let pod = |node: &str, ready: &str| {
            json!({
                "metadata": {"name": "db-0"},
                "spec": {"nodeName": node, "volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            })
        };

        assert_eq!(awaited(&[], "data", "n2").as_deref(), Some("pvc/data"));
        assert_eq!(awaited(&[pod("n1", "True")], "data", "n2").as_deref(), Some("pod/db-0"));
        assert_eq!(awaited(&[pod("n2", "True"), pod("n2", "False")], "data", "n2").as_deref(), Some("pod/db-0"));
        assert_eq!(awaited(&[pod("n2", "True")], "data", "n2"), None);
    }
}
