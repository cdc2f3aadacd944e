//! `phalanx drain`: cordons a node and evicts its pods, respecting disruption budgets.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{println, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, list_at, str_at};
use phalanx_cli_base::{CliError, Global};
use phalanx_operations::Error;
use phalanx_operations::drain::eviction::{self, Outcome, Removal};
use phalanx_operations::drain::handover::Handover;
use phalanx_operations::drain::{self, Fate};
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use crate::cordon::{self, CordonArgs};
use crate::discovery::{Resource, Resources, select};
use crate::manifest::DryRun;
use crate::outcome::{Outcomes, Trial};
use crate::wait::{Wanted, until};

/// Delay before retrying an eviction that a disruption budget blocked, as in kubectl.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// How often a drain checks that its node is still cordoned.
const CORDON_POLL: Duration = Duration::from_secs(1);
const UNCORDONED: &str = "it was uncordoned";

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
    let (timeout_s, ends) = (args.skip_wait_for_delete_timeout, &pod["metadata"]["deletionTimestamp"]);
    if timeout_s > 0 && text::parse_time(ends).is_some_and(|ends| now.as_second() - ends.as_second() > timeout_s) {
        return Action::Stays;
    }

    match Fate::of(pod) {
        Fate::Mirror => Action::Stays,
        Fate::Daemon if args.ignore_daemonsets => Action::Ignored,
        Fate::Daemon => Action::Refused("cannot delete DaemonSet-managed Pods (use --ignore-daemonsets to ignore)"),
        Fate::Goes(loss) if loss.loses_data && !args.delete_emptydir_data => {
            Action::Refused("cannot delete Pods with local storage (use --delete-emptydir-data to override)")
        }
        Fate::Goes(loss) if !loss.is_unreplaced => Action::Goes,
        Fate::Goes(_) if args.force => Action::Unreplaced,
        Fate::Goes(_) => Action::Refused("cannot delete Pods that declare no controller (use --force to override)"),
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
        if let Some(warning) = drain::left_behind(&client, name).await {
            warn(&format!("Warning: {warning}. To move them: phalanx volume move --from {name} --to NODE"));
        }
        match while_cordoned(&client, pods, name, &args).await {
            Ok(()) => println(&format!("node/{name} drained{}", args.trial.dry_run.remark()))?,
            Err(error) => outcomes.failed(error)?,
        }
    }
    outcomes.end()
}

/// Drains one node, unless it is uncordoned meanwhile.
async fn while_cordoned(client: &ApiClient, pods: &Resource, node: &str, args: &DrainArgs) -> Result<(), CliError> {
    let uncordoned = async {
        loop {
            tokio::time::sleep(CORDON_POLL).await;
            if is_uncordoned(client, node).await {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        ended = one(client, pods, node, args) => ended,
        // A dry run has not cordoned the node.
        () = uncordoned, if args.trial.dry_run == DryRun::None => {
            Err(CliError::new(format!("unable to drain node \"{node}\": {UNCORDONED}")))
        }
    }
}

/// A node that cannot be read does not end the drain.
async fn is_uncordoned(client: &ApiClient, node: &str) -> bool {
    drain::is_cordoned(client, node).await.is_ok_and(|is_cordoned| !is_cordoned)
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

    if !handover.is_needed() {
        return Ok(());
    }
    let progress = Progress::start(format!("Handing over the volumes of {node}"));
    let warning =
        handover.wait(client, node, deadline, |awaited| progress.set(format!("Handing over {awaited}"))).await?;
    drop(progress);
    if let Some(warning) = warning {
        warn(&warning);
    }
    Ok(())
}

/// No pod is evicted unless all can be.
async fn evict_all(client: &ApiClient, pods: &Resource, node: &str, args: &DrainArgs) -> Result<Handover, CliError> {
    let list = client.get(&drain::pods_path(node, &args.pod_selector)).await?;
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
    left.dedup();
    if left.is_empty() {
        return Ok(handover);
    }
    Err(CliError::new(format!("unable to drain node \"{node}\": {}", left.join("; "))))
}

/// Evicts one pod. `has_warned` records that a [deadlock](eviction::deadlock) warning was printed.
async fn evict(
    client: &ApiClient,
    pods: &Resource,
    pod: &Value,
    args: &DrainArgs,
    progress: &Progress,
    has_warned: &AtomicBool,
) -> Result<(), CliError> {
    let (namespace, name) = (text::namespace(pod), text::name(pod));
    let removal = Removal { grace_period_s: u64::try_from(args.grace_period).ok(), deletes: args.disable_eviction };
    let (doing, done) = if args.disable_eviction { ("deleting", "deleted") } else { ("evicting", "evicted") };
    progress.suspend(|| println(&format!("{doing} pod {namespace}/{name}")))?;
    loop {
        let named = format!("pods/\"{name}\" -n \"{namespace}\"");
        let why = match eviction::request(client, pod, removal).await {
            Ok(Outcome::Ends) => break,
            Ok(Outcome::Changed(error)) => error,
            Ok(Outcome::Blocked(error)) => {
                if !has_warned.load(Ordering::Relaxed)
                    && let Some(why) = eviction::deadlock(client, pod).await
                    && !has_warned.swap(true, Ordering::Relaxed)
                {
                    progress.suspend(|| warn(&format!("Warning: {why}, or add --disable-eviction")));
                }
                error
            }
            Err(error @ Error::Server { .. }) => {
                return Err(CliError::new(format!("error when evicting {named}: {error}")));
            }
            Err(error) => return Err(error.into()),
        };
        let again_s = RETRY_AFTER.as_secs();
        progress.suspend(|| warn(&format!("error when evicting {named} (will retry after {again_s}s): {why}")));
        tokio::time::sleep(RETRY_AFTER).await;

        // Uncordoning may be what has freed the budget.
        if is_uncordoned(client, str_at(pod, "/spec/nodeName")).await {
            return Err(CliError::new(UNCORDONED));
        }
    }
    until(client, pods, namespace, name, str_at(pod, "/metadata/uid"), &Wanted::Delete).await?;
    progress.suspend(|| println(&format!("pod/{name} {done}")))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use phalanx_api::meta::MIRROR;
    use serde_json::json;

    use super::*;

    fn args(line: &str) -> DrainArgs {
        match crate::tests::Cli::try_parse_from(line.split(' ')).expect("parsed").command {
            crate::tests::Command::Drain(args) => args,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_that_waits_for_a_budget_ends_when_its_node_is_uncordoned() {
        use axum::http::{Method, StatusCode, Uri};

        let client = ApiClient::in_memory(axum::Router::new().fallback(|method: Method, uri: Uri| {
            let metadata = json!({"name": "web", "namespace": "a", "ownerReferences": [{"controller": true}]});
            let (code, body) = match uri.path() {
                _ if method == Method::POST => (StatusCode::TOO_MANY_REQUESTS, json!({"kind": "Status"})),
                "/api/v1/pods" => {
                    (StatusCode::OK, json!({"items": [{"metadata": metadata, "spec": {"nodeName": "n1"}}]}))
                }
                _ => (StatusCode::OK, json!({})),
            };
            std::future::ready((code, body.to_string()))
        }));
        let error = while_cordoned(&client, &Resource::default(), "n1", &args("phalanx drain n1")).await.unwrap_err();
        assert_eq!(error.to_string(), "unable to drain node \"n1\": it was uncordoned");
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
}
