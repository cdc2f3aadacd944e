//! `phalanx drain`: cordons a node and evicts its pods, respecting disruption budgets.

mod handover;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use phalanx_api::kinds::pod_has_ended;
use phalanx_api::meta::{self, MIRROR};
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{println, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, list_at, query, str_at};
use phalanx_cli_base::volumes::{self, LocalVolume, some_of};
use phalanx_cli_base::{CliError, Global};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use self::handover::Handover;
use crate::cordon::{self, CordonArgs};
use crate::discovery::{Resource, Resources, select};
use crate::manifest::DryRun;
use crate::outcome::{Outcomes, Trial};
use crate::wait::{Wanted, until};

/// Delay before retrying an eviction that a disruption budget blocked, as in kubectl.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// Arguments of `phalanx drain`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx drain n1 --ignore-daemonsets
  phalanx drain n1 --ignore-daemonsets --delete-emptydir-data --force --timeout 5m
  phalanx uncordon n1                     Make n1 schedulable after the maintenance")]
pub struct DrainArgs {
    /// Node names, with or without the prefix node/
    #[arg(value_name = "NODE", required_unless_present = "selector")]
    pub nodes: Vec<String>,

    /// Select nodes by label
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,

    /// Ignore DaemonSet-managed pods
    #[arg(long)]
    pub ignore_daemonsets: bool,

    /// Also evict pods with emptyDir volumes, whose data is lost
    #[arg(long)]
    pub delete_emptydir_data: bool,

    /// Also evict pods that no controller would replace
    #[arg(long)]
    pub force: bool,

    /// Delete pods instead of evicting them, bypassing disruption budgets
    #[arg(long)]
    pub disable_eviction: bool,

    /// Termination grace period in seconds; -1 uses each pod's own
    #[arg(long, value_name = "SECONDS", default_value_t = -1, allow_negative_numbers = true)]
    pub grace_period: i64,

    /// How long to keep trying, such as 5m; 0 waits indefinitely
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = text::span_s)]
    pub timeout: u64,

    /// Evict only pods with these labels
    #[arg(long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub pod_selector: String,

    /// Do not wait for pods whose deletion timestamp is older than this many seconds; 0 waits for all
    #[arg(long, value_name = "SECONDS", default_value_t = 0, hide_default_value = true)]
    pub skip_wait_for_delete_timeout: i64,

    #[command(flatten)]
    pub trial: Trial,
}

/// What the drain does with a pod.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    Stays,
    /// The pod belongs to a DaemonSet and stays.
    Ignored,
    Goes,
    /// The pod is evicted, and no controller replaces it.
    Unreplaced,
    Refused(&'static str),
}

fn action(pod: &Value, args: &DrainArgs, now: Timestamp) -> Action {
    if !pod["metadata"]["annotations"][MIRROR].is_null() {
        return Action::Stays;
    }
    let (timeout_s, ends) = (args.skip_wait_for_delete_timeout, &pod["metadata"]["deletionTimestamp"]);
    if timeout_s > 0 && text::parse_time(ends).is_some_and(|ends| now.as_second() - ends.as_second() > timeout_s) {
        return Action::Stays;
    }
    let is_over = pod_has_ended(str_at(pod, "/status/phase"));
    let controller = list_at(pod, "/metadata/ownerReferences").iter().find(|owner| owner["controller"] == true);
    if !is_over && controller.is_some_and(|owner| owner["kind"] == "DaemonSet") {
        let refused = Action::Refused("cannot delete DaemonSet-managed Pods (use --ignore-daemonsets to ignore)");
        return if args.ignore_daemonsets { Action::Ignored } else { refused };
    }
    let has_data = list_at(pod, "/spec/volumes").iter().any(|volume| !volume["emptyDir"].is_null());
    if !is_over && has_data && !args.delete_emptydir_data {
        return Action::Refused("cannot delete Pods with local storage (use --delete-emptydir-data to override)");
    }
    match (is_over || controller.is_some(), args.force) {
        (true, _) => Action::Goes,
        (false, true) => Action::Unreplaced,
        (false, false) => Action::Refused("cannot delete Pods that declare no controller (use --force to override)"),
    }
}

/// Runs the command.
pub async fn run(args: DrainArgs, global: &Global) -> Result<(), CliError> {
    let cordoned = CordonArgs { nodes: args.nodes.clone(), selector: args.selector.clone(), trial: args.trial };
    cordon::run(cordoned, true, global).await?;
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let pods = resources.resolve("pods")?;
    let mut words = vec!["nodes".to_owned()];
    words.extend(args.nodes.iter().map(|node| node.rsplit('/').next().unwrap_or_default().to_owned()));
    let nodes = select(&client, &resources.targets(&words)?, &args.selector, "", false).await?;
    let mut outcomes = Outcomes::new(args.trial, global.output());
    for (_, node) in nodes {
        let name = text::name(&node);
        if let Some(warning) = left_behind(&client, name).await {
            warn(&warning);
        }
        match one(&client, pods, name, &args).await {
            Ok(()) => println(&format!("node/{name} drained{}", args.trial.dry_run.remark()))?,
            Err(error) => outcomes.failed(error)?,
        }
    }
    outcomes.end()
}

/// Returns a warning if the node has local volumes. A user who may not read volumes can still drain.
async fn left_behind(client: &ApiClient, node: &str) -> Option<String> {
    let mut left = volumes::on_node(client, node).await.ok()?;
    left.retain(|volume| volume.claim.is_some());

    let names: Vec<String> = left.iter().map(LocalVolume::label).collect();
    (!names.is_empty()).then(|| {
        format!(
            "Warning: these local volumes stay on {node}, and their pods will wait until it is uncordoned: {}. \
             To move them: phalanx volume move --from {node} --to NODE",
            some_of(&names)
        )
    })
}

/// Drains one node: first of its pods, and then of its replicated volumes.
async fn one(client: &ApiClient, pods: &Resource, node: &str, args: &DrainArgs) -> Result<(), CliError> {
    let seconds = args.timeout;
    let deadline = Instant::now().checked_add(Duration::from_secs(seconds)).filter(|_| seconds > 0);

    let evictions = evict_all(client, pods, node, args);
    let handover = match deadline {
        None => evictions.await?,
        Some(deadline) => timeout_at(deadline, evictions).await.map_err(|_| {
            CliError::new(format!("unable to drain node \"{node}\": its pods did not terminate within {seconds} s"))
        })??,
    };

    if let Some(warning) = handover.wait(client, node, deadline).await? {
        warn(&warning);
    }
    Ok(())
}

/// No pod is evicted unless all can be.
async fn evict_all(client: &ApiClient, pods: &Resource, node: &str, args: &DrainArgs) -> Result<Handover, CliError> {
    let on_node = format!("spec.nodeName={node}");
    let parameters = query(&[("fieldSelector", &on_node), ("labelSelector", &args.pod_selector)]);
    let list = client.get(&format!("{}{parameters}", pods.list_path(None))).await?;
    let now = Timestamp::now();
    let (mut going, mut refused) = (Vec::new(), Vec::<(&str, Vec<String>)>::new());
    let (mut ignored, mut unreplaced) = (Vec::new(), Vec::new());
    for pod in list_at(&list, "/items") {
        let shown = format!("{}/{}", text::namespace(pod), text::name(pod));
        match action(pod, args, now) {
            Action::Stays => {}
            Action::Ignored => ignored.push(shown),
            Action::Goes => going.push(pod),
            Action::Unreplaced => {
                unreplaced.push(shown);
                going.push(pod);
            }
            Action::Refused(why) => match refused.iter_mut().find(|(known, _)| *known == why) {
                Some((_, names)) => names.push(shown),
                None => refused.push((why, vec![shown])),
            },
        }
    }
    if !refused.is_empty() {
        let why: Vec<String> = refused.iter().map(|(why, names)| format!("{why}: {}", names.join(", "))).collect();
        return Err(CliError::new(format!("unable to drain node \"{node}\": {}", why.join("; "))));
    }
    let handover = Handover::plan(client, node, &going).await?;
    for (what, names) in
        [("ignoring DaemonSet-managed Pods", ignored), ("deleting Pods that declare no controller", unreplaced)]
    {
        if !names.is_empty() {
            warn(&format!("Warning: {what}: {}", names.join(", ")));
        }
    }
    if args.trial.dry_run != DryRun::None {
        let lines = going.iter().map(|pod| {
            let (namespace, name) = (text::namespace(pod), text::name(pod));
            println(&format!("evicting pod {namespace}/{name}{}", args.trial.dry_run.remark()))
        });
        return lines.collect::<Result<(), _>>().map(|()| Handover::default());
    }
    let progress = &Progress::start(format!("Draining {node}"));
    let has_warned = &AtomicBool::new(false);
    // Evict all pods concurrently, so that a blocked one does not delay the others.
    let evictions = going.into_iter().map(|pod| evict(client, pods, pod, args, progress, has_warned));
    let ended = futures::future::join_all(evictions).await;
    let mut left = Vec::new();
    for result in ended {
        match result {
            Ok(()) => {}
            Err(error) if error.ends_all() => return Err(error),
            Err(error) => left.push(error.to_string()),
        }
    }
    if left.is_empty() {
        return Ok(handover);
    }
    Err(CliError::new(format!("unable to drain node \"{node}\": {}", left.join("; "))))
}

/// The outcome of an eviction request.
#[derive(Debug, PartialEq, Eq)]
enum Answer {
    /// The pod is terminating.
    Ends,
    /// A disruption budget blocks the eviction for now.
    Later,
    /// The pod was replaced or modified concurrently, and must be read again.
    Changed,
    Failed,
}

fn answer_of(answer: &Result<Value, CliError>) -> Answer {
    match answer {
        Ok(_) | Err(CliError::Server { code: 404, .. }) => Answer::Ends,
        Err(CliError::Server { code: 429, .. }) => Answer::Later,
        Err(CliError::Server { code: 409, .. }) => Answer::Changed,
        // A terminating namespace rejects evictions, but deletes its pods anyway.
        Err(CliError::Server { code: 403, message, .. }) if message.contains("being terminated") => Answer::Ends,
        Err(_) => Answer::Failed,
    }
}

/// Returns whether `waiting` has the same controller as `pod` and can only start on its node, because of a local
/// volume.
fn is_tied(waiting: &Value, pod: &Value) -> bool {
    let makers = meta::controller(waiting).zip(meta::controller(pod));
    makers.is_some_and(|(one, other)| one["uid"] == other["uid"])
        && list_at(waiting, "/spec/volumes").iter().any(|volume| !volume["persistentVolumeClaim"].is_null())
        && phalanx_why::tied_to(waiting) == Some(str_at(pod, "/spec/nodeName"))
}

/// Returns a warning if the disruption budget that blocks a pod appears to do so permanently.
async fn deadlock(client: &ApiClient, pods: &Resource, pod: &Value) -> Option<String> {
    let pending = query(&[("fieldSelector", "status.phase=Pending")]);
    let list = client.get(&format!("{}{pending}", pods.list_path(Some(text::namespace(pod))))).await.ok()?;
    let tied = text::name(list_at(&list, "/items").iter().find(|waiting| is_tied(waiting, pod))?);
    let node = str_at(pod, "/spec/nodeName");
    Some(format!(
        "Warning: {node} cannot be drained while {tied} has its volume there: {tied} cannot start elsewhere, \
         so the disruption budget blocks the eviction; relax the budget, or add --disable-eviction"
    ))
}

/// Evicts one pod. `has_warned` records that a [`deadlock`] warning was printed.
async fn evict(
    client: &ApiClient,
    pods: &Resource,
    pod: &Value,
    args: &DrainArgs,
    progress: &Progress,
    has_warned: &AtomicBool,
) -> Result<(), CliError> {
    let (namespace, name) = (text::namespace(pod), text::name(pod));
    let path = pods.path(namespace, name);
    let mut options = json!({"preconditions": {"uid": pod["metadata"]["uid"]}});
    if args.grace_period >= 0 {
        options["gracePeriodSeconds"] = args.grace_period.into();
    }
    let eviction = json!({
        "apiVersion": "policy/v1", "kind": "Eviction",
        "metadata": {"name": name, "namespace": namespace}, "deleteOptions": options,
    });
    let (doing, done) = if args.disable_eviction { ("deleting", "deleted") } else { ("evicting", "evicted") };
    progress.suspend(|| println(&format!("{doing} pod {namespace}/{name}")))?;
    loop {
        let answer = match args.disable_eviction {
            true => client.delete(&path, &options).await,
            false => client.post(&format!("{path}/eviction"), &eviction).await,
        };
        let named = format!("pods/\"{name}\" -n \"{namespace}\"");
        let why = match (answer_of(&answer), answer) {
            (Answer::Ends, _) | (_, Ok(_)) => break,
            (Answer::Failed, Err(error @ CliError::Server { .. })) => {
                return Err(CliError::new(format!("error when evicting {named}: {error}")));
            }
            (Answer::Failed, Err(error)) => return Err(error),
            (Answer::Changed, Err(error)) => {
                let now = client.find(&path).await?;
                if now.is_none_or(|now| now["metadata"]["uid"] != pod["metadata"]["uid"]) {
                    break;
                }
                error
            }
            (Answer::Later, Err(error)) => {
                if !has_warned.load(Ordering::Relaxed)
                    && let Some(why) = deadlock(client, pods, pod).await
                    && !has_warned.swap(true, Ordering::Relaxed)
                {
                    progress.suspend(|| warn(&why));
                }
                error
            }
        };
        let again_s = RETRY_AFTER.as_secs();
        progress.suspend(|| warn(&format!("error when evicting {named} (will retry after {again_s}s): {why}")));
        tokio::time::sleep(RETRY_AFTER).await;
    }
    until(client, pods, namespace, name, str_at(pod, "/metadata/uid"), &Wanted::Delete).await?;
    progress.suspend(|| println(&format!("pod/{name} {done}")))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn args(line: &str) -> DrainArgs {
        match crate::tests::Cli::try_parse_from(line.split(' ')).expect("parsed").command {
            crate::tests::Command::Drain(args) => args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_pod_is_evicted_only_if_any_loss_was_allowed_by_flags() {
        let owned = |kind: &str| json!({"metadata": {"ownerReferences": [{"kind": kind, "controller": true}]}});
        let plain = args("phalanx drain n1");
        let all = args("phalanx drain n1 --force --ignore-daemonsets --delete-emptydir-data");
        let mut with_data = owned("ReplicaSet");
        with_data["spec"]["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
        let now: Timestamp = "2026-01-01T00:01:00Z".parse().expect("a time");
        let mirror = json!({"metadata": {"annotations": {MIRROR: "x"}}});
        let over = json!({"metadata": {}, "status": {"phase": "Succeeded"}});
        for (pod, usually, with_flags) in [
            (owned("ReplicaSet"), Some(Action::Goes), Action::Goes),
            (owned("DaemonSet"), None, Action::Ignored),
            (with_data, None, Action::Goes),
            (json!({"metadata": {}}), None, Action::Unreplaced),
            (mirror, Some(Action::Stays), Action::Stays),
            (over, Some(Action::Goes), Action::Goes),
        ] {
            match usually {
                Some(fated) => assert_eq!(action(&pod, &plain, now), fated, "{pod}"),
                None => assert!(matches!(action(&pod, &plain, now), Action::Refused(_)), "{pod}"),
            }
            assert_eq!(action(&pod, &all, now), with_flags, "{pod}");
        }
        let mut late = owned("ReplicaSet");
        late["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        for (timeout_s, fated) in [("0", Action::Goes), ("30", Action::Stays), ("90", Action::Goes)] {
            let flags = args(&format!("phalanx drain n1 --skip-wait-for-delete-timeout {timeout_s}"));
            assert_eq!(action(&late, &flags, now), fated, "{timeout_s}");
        }
    }

    #[test]
    fn a_pod_that_can_only_run_on_the_drained_node_is_detected() {
        let pod = |maker: &str, volume: &str, message: &str| {
            let maker = json!({"kind": "StatefulSet", "uid": maker, "controller": true});
            let scheduled = json!({"type": "PodScheduled", "status": "False", "message": message});
            json!({"metadata": {"ownerReferences": [maker]}, "spec": {"volumes": [{"name": "v", volume: {}}]},
                "status": {"conditions": [scheduled]}})
        };
        let left = json!({"metadata": pod("db", "", "")["metadata"], "spec": {"nodeName": "n2"}});
        let tied_to = |node: &str| {
            format!("0/3 nodes are available: 3 Too many pods. It is tied to {node}: node(s) were unschedulable.")
        };
        let (claim, tied, elsewhere) = ("persistentVolumeClaim", tied_to("n2"), tied_to("n20"));
        assert!(is_tied(&pod("db", claim, &tied), &left));
        for (maker, volume, message) in [
            ("web", claim, tied.as_str()),
            ("db", "emptyDir", tied.as_str()),
            ("db", claim, "0/3 nodes are available: 3 Insufficient cpu."),
            ("db", claim, elsewhere.as_str()),
        ] {
            assert!(!is_tied(&pod(maker, volume, message), &left), "{maker} {volume} {message}");
        }
    }

    #[test]
    fn only_a_deleted_or_terminating_pod_counts_as_evicted() {
        let refused = |code: u16, message: &str| {
            answer_of(&Err(CliError::Server { code, reason: String::new(), message: message.to_owned() }))
        };
        assert_eq!(answer_of(&Ok(json!({}))), Answer::Ends);
        assert_eq!(refused(404, "not found"), Answer::Ends);
        assert_eq!(refused(429, "Cannot evict pod as it would violate the pod's disruption budget."), Answer::Later);
        assert_eq!(refused(409, "the object has been modified"), Answer::Changed);
        assert_eq!(refused(403, "... because it is being terminated"), Answer::Ends);
        assert_eq!(refused(403, "may not"), Answer::Failed);
        assert_eq!(refused(500, "This pod has more than one PodDisruptionBudget"), Answer::Failed);
    }
}
