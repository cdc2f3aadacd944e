//! Resolves `web-1`, `pod/web-1`, `web`, `deploy/web` or `svc/web` to a pod, and selects one of its containers.
//!
//! Shared by `logs`, `exec`, `attach`, `cp`, `run`, `debug` and `port-forward`, so that all accept the same names.

use std::fs::File;
use std::os::fd::AsFd;
use std::time::Duration;

use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::warn;
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global};
use phalanx_sys::percent;
pub use phalanx_why::text::selector_text;
use serde_json::Value;
use tokio::time::Instant;

use crate::discovery::{Resources, Target, select};

/// Polling interval while waiting for a pod.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node may take to report that a container has exited.
pub(crate) const EXIT_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The groups and resources that a name is looked up in if no pod has it.
const WORKLOADS: [(&str, &str); 4] =
    [("apps", "deployments"), ("apps", "statefulsets"), ("apps", "daemonsets"), ("batch", "jobs")];
/// kubectl's annotation for a pod's default container.
const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";
/// A pod's container lists, with the suffixes that kubectl adds to their names.
const CONTAINERS: [(&str, &str); 3] =
    [("/spec/containers", ""), ("/spec/ephemeralContainers", " (ephem)"), ("/spec/initContainers", " (init)")];
/// A pod's lists of container statuses.
const STATUSES: [&str; 3] =
    ["/status/containerStatuses", "/status/ephemeralContainerStatuses", "/status/initContainerStatuses"];

/// Options for finding a pod.
#[derive(Clone, Copy, Debug, Default)]
pub struct Search {
    /// How long to wait for a pod, in seconds.
    pub patience_s: u64,
    /// Whether to suppress the message about which pod was chosen.
    pub is_quiet: bool,
}

/// A pod, and the object that it was found through.
pub struct Chosen {
    pub pod: Value,
    /// The object that was named: the pod itself, a Deployment, a Service.
    pub named: Value,
}

/// Connects, and finds the pod.
pub async fn connect(global: &Global, what: &str, search: Search) -> Result<(ApiClient, Chosen), CliError> {
    let client = ApiClient::connect(global).await?;
    let chosen = choose(&client, what, search).await?;
    Ok((client, chosen))
}

/// Resolves POD or TYPE/NAME to one pod, preferring a ready one.
pub async fn choose(client: &ApiClient, what: &str, search: Search) -> Result<Chosen, CliError> {
    let begun = Instant::now();
    let (pods, named) = loop {
        let found = all(client, what).await?;
        if !found.0.is_empty() || begun.elapsed().as_secs() >= search.patience_s {
            break found;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    if pods.len() > 1 && !search.is_quiet {
        warn(&format!("Found {} pods, using pod/{}", pods.len(), text::name(&pods[0])));
    }
    let pod = pods.into_iter().next().ok_or_else(|| CliError::new(format!("{what} currently has no pods")))?;
    Ok(Chosen { pod, named })
}

/// Returns all pods of POD or TYPE/NAME, ready ones first, and the named object.
pub async fn all(client: &ApiClient, what: &str) -> Result<(Vec<Value>, Value), CliError> {
    if what.is_empty() || what.ends_with('/') {
        return Err(CliError::new("resource name may not be empty"));
    }
    let pods_path = format!("/api/v1/namespaces/{}/pods", percent::encode(&client.namespace));
    let named = match what.split_once('/') {
        None => match client.get(&format!("{pods_path}/{}", percent::encode(what))).await {
            Ok(pod) => return Ok((vec![pod.clone()], pod)),
            Err(error) if error.is_not_found() => workload(client, what).await.ok_or(error)?,
            Err(error) => return Err(error),
        },
        Some((kind, name)) => {
            let resources = Resources::discover(client).await?;
            let target = Target::new(resources.resolve(kind)?.clone(), vec![name.to_owned()]);
            let mut found = select(client, std::slice::from_ref(&target), "", "", false).await?;
            found.pop().ok_or_else(|| CliError::new(format!("{what} not found")))?.1
        }
    };
    if named["kind"] == "Pod" {
        return Ok((vec![named.clone()], named));
    }
    let selector = selector_text(&named["spec"]["selector"])
        .ok_or_else(|| CliError::new(format!("{what} does not select pods")))?;
    let list = client.get(&format!("{pods_path}{}", query(&[("labelSelector", &selector)]))).await?;
    let mut pods = text::list_at(&list, "/items").to_vec();
    pods.sort_by_key(usefulness);
    Ok((pods, named))
}

/// Finds the workload of this name, among the kinds that the user may read.
pub(crate) async fn workload(client: &ApiClient, name: &str) -> Option<Value> {
    let namespace = percent::encode(&client.namespace);
    // The Compose service `my_db` is the workload `my-db`.
    let name = name.replace('_', "-");

    for (group, plural) in WORKLOADS {
        let path = format!("/apis/{group}/v1/namespaces/{namespace}/{plural}/{}", percent::encode(&name));
        if let Ok(workload) = client.get(&path).await {
            return Some(workload);
        }
    }
    None
}

/// Warns that attaching failed, unless the new container has merely exited. A short command usually has, and its
/// node then reports an internal error, as a kubelet does.
pub(crate) async fn warn_unless_exited(client: &ApiClient, name: &str, container: &str, error: &str) {
    let pods = format!("/api/v1/namespaces/{}/pods", percent::encode(&client.namespace));
    let has_exited = |now: &Value| ends(now, container).next().is_some();

    let exited = tokio::time::timeout(EXIT_REPORT_TIMEOUT, crate::run::once(client, &pods, name, has_exited)).await;
    if !matches!(exited, Ok(Ok(_))) {
        warn(&format!("warning: couldn't attach to pod/{name}, falling back to its log: {error}"));
    }
}

/// Warns if standard input is a file with data. A script's commands often inherit a pipe, so that is no sign.
pub(crate) fn warn_of_unread_input() {
    let about = std::io::stdin().as_fd().try_clone_to_owned().and_then(|input| File::from(input).metadata());
    if about.is_ok_and(|about| about.is_file() && about.len() > 0) {
        warn("Warning: standard input is a file, which the command does not get; to pass it, add -i");
    }
}

/// Selects a container: the named one, else the annotated default, else the first (with a notice if there are others).
///
/// # Errors
/// The pod has no container of this name.
pub fn container<'a>(pod: &'a Value, named: &'a str, is_quiet: bool) -> Result<&'a str, CliError> {
    let of = |(list, mark): (&'static str, &'static str)| {
        text::list_at(pod, list).iter().map(move |container| (text::str_at(container, "/name"), mark))
    };
    let all: Vec<(&str, &str)> = CONTAINERS.into_iter().flat_map(of).collect();
    let has = |name: &str| all.iter().any(|(known, _)| *known == name);
    let shown = || all.iter().map(|(name, mark)| format!("{name}{mark}")).collect::<Vec<_>>().join(", ");
    let annotated = pod["metadata"]["annotations"][DEFAULT_CONTAINER].as_str().filter(|name| has(name));
    match (annotated, all.first()) {
        _ if has(named) => Ok(named),
        (Some(annotated), _) if named.is_empty() => Ok(annotated),
        (None, Some((first, _))) if named.is_empty() => {
            if all.len() > 1 && !is_quiet {
                warn(&format!("Defaulted container \"{first}\" out of: {}", shown()));
            }
            Ok(first)
        }
        _ => Err(CliError::new(format!("container {named} is not in pod {}; available: {}", text::name(pod), shown()))),
    }
}

/// Whether a container runs on when the input of an attached client ends, which then ends the session.
pub fn keeps_stdin_open(pod: &Value, container: &str) -> bool {
    let mut all = CONTAINERS.into_iter().flat_map(|(list, _)| text::list_at(pod, list));
    all.any(|of| of["name"] == container && of["stdin"] == true && (of["stdinOnce"] != true || of["tty"] == true))
}

/// Reports a remote command's exit code and makes it this program's.
///
/// # Errors
/// [`CliError::Exit`], unless the exit code is 0.
pub fn ended(code: i64) -> Result<(), CliError> {
    if code == 0 {
        return Ok(());
    }
    warn(&format!("command terminated with exit code {code}"));
    Err(CliError::Exit(u8::try_from(code).unwrap_or(u8::MAX)))
}

/// Returns the code of a container's first exit since the state `before`. A deleted pod counts as a success, as in
/// kubectl.
pub fn exit_code(before: &Value, now: Option<&Value>, container: &str) -> Option<i64> {
    // Another pod may have taken its name.
    let Some(now) = now.filter(|now| now["metadata"]["uid"] == before["metadata"]["uid"]) else { return Some(0) };
    let is_new = |end: &&Value| ends(before, container).all(|known| known["containerID"] != end["containerID"]);
    ends(now, container).find(is_new).map(|end| text::int_at(end, "/exitCode"))
}

/// Returns a container's last two terminations, the earlier one first.
fn ends<'a>(pod: &'a Value, container: &str) -> impl Iterator<Item = &'a Value> {
    let status = STATUSES.iter().flat_map(|list| text::list_at(pod, list)).find(|status| status["name"] == container);
    ["/lastState/terminated", "/state/terminated"].into_iter().filter_map(move |end| status?.pointer(end))
}

/// Returns a sort key that puts running pods before others, and ready pods before starting ones.
fn usefulness(pod: &Value) -> (bool, bool, bool) {
    let is_ready =
        text::list_at(pod, "/status/conditions").iter().any(|c| c["type"] == "Ready" && c["status"] == "True")
            && !phalanx_api::failover::is_suspect(pod);
    (text::str_at(pod, "/status/phase") != "Running", !pod["metadata"]["deletionTimestamp"].is_null(), !is_ready)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn container_precedence_is_flag_then_annotation_then_first() {
        let mut pod = json!({"metadata": {"name": "p"}, "spec": {"initContainers": [{"name": "i"}],
            "containers": [{"name": "a"}, {"name": "b"}], "ephemeralContainers": [{"name": "debugger"}]}});
        let of = |pod: &Value, named: &str| container(pod, named, true).map(str::to_owned).map_err(|e| e.to_string());
        assert_eq!(of(&pod, ""), Ok("a".to_owned()));
        for named in ["b", "i", "debugger"] {
            assert_eq!(of(&pod, named), Ok(named.to_owned()));
        }
        let missing = "container x is not in pod p; available: a, b, debugger (ephem), i (init)";
        assert_eq!(of(&pod, "x"), Err(missing.to_owned()));
        for (annotated, expected) in [("b", "b"), ("gone", "a")] {
            pod["metadata"]["annotations"][DEFAULT_CONTAINER] = annotated.into();
            assert_eq!(of(&pod, ""), Ok(expected.to_owned()), "{annotated}");
        }
    }

    #[test]
    fn the_exit_code_comes_from_the_first_new_termination() {
        let pod = |last: Value, now: Value| {
            let other = json!({"name": "b", "state": {"terminated": {"containerID": "9", "exitCode": 9}}});
            json!({"status": {"containerStatuses": [other, {"name": "a", "lastState": last, "state": now}]}})
        };
        let ended = |run: &str, code: i64| json!({"terminated": {"containerID": run, "exitCode": code}});
        let runs = || json!({"running": {}});
        let before = pod(ended("1", 1), runs());
        for (now, expected) in [
            (before.clone(), None),
            (pod(ended("1", 1), ended("2", 2)), Some(2)),
            (pod(ended("2", 2), runs()), Some(2)),
            (pod(ended("2", 2), ended("3", 3)), Some(2)),
            (json!({}), None),
        ] {
            assert_eq!(exit_code(&before, Some(&now), "a"), expected, "{now}");
        }
        assert_eq!(exit_code(&pod(json!({}), runs()), Some(&pod(json!({}), ended("1", 0))), "a"), Some(0));
        let mut another = before.clone();
        another["metadata"]["uid"] = "2".into();
        assert_eq!((exit_code(&before, None, "a"), exit_code(&before, Some(&another), "a")), (Some(0), Some(0)));
    }

    #[test]
    fn a_ready_pod_is_preferred_among_several() {
        let pod = |name: &str, phase: &str, ready: &str, leaves: Option<&str>| {
            json!({"metadata": {"name": name, "deletionTimestamp": leaves},
                "status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]}})
        };
        let mut pods = [
            pod("waits", "Pending", "False", None),
            pod("leaves", "Running", "True", Some("2026-01-01T00:00:00Z")),
            pod("begins", "Running", "False", None),
            pod("serves", "Running", "True", None),
        ];
        pods.sort_by_key(usefulness);
        assert_eq!(pods.map(|pod| text::name(&pod).to_owned()), ["serves", "begins", "leaves", "waits"]);
    }
}
