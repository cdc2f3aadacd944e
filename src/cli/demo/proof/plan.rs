//! Decides the order of the nodes, how long each stays unplugged, and when the next one may follow. Does no I/O.

use std::collections::BTreeSet;
use std::time::Duration;

use phalanx_api::meta::{DISPLACED, REPLACES, SUSPECT};
use phalanx_cli_base::text::{list_at, str_at};
use phalanx_forecast::{Forecast, Loss, Outcome};
use serde_json::Value;

use super::log::STEADY;

/// The proof does not wait for the end of an outage that is forecast to be longer.
const SHORT_OUTAGE_MAX: Duration = Duration::from_secs(60);
/// The time that the URLs get beyond twice the forecast, which cannot know how fast a program starts.
const MARGIN: Duration = Duration::from_secs(20);

/// How long a node stays unplugged. Between the two limits, it returns once all URLs answer steadily.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hold {
    pub min: Duration,
    pub max: Duration,
}

impl Hold {
    pub fn of(loss: &Loss) -> Self {
        let outage = short_outage(loss);
        // The effects of a lasting outage can begin late, as when a lease or a cache expires.
        let short = Outcome::DownFor { seconds: SHORT_OUTAGE_MAX.as_secs() };
        let floor = if loss.lines.iter().any(|line| line.outcome > short) { MARGIN } else { Duration::ZERO };

        Self { min: floor.max(outage + STEADY), max: outage * 2 + MARGIN }
    }
}

/// Puts the nodes last whose loss moves pods for good, or the leadership. The others are then measured as the user
/// left them, instead of repeating the outage of a pod that has just moved there.
pub(super) fn order(mut nodes: Vec<String>, forecast: &Forecast, leader: &str) -> Vec<String> {
    let outage = |node: &str| forecast.nodes.iter().find(|loss| loss.name == node).map(short_outage);
    nodes.sort_by_key(|node| (outage(node), node == leader));
    nodes
}

/// Returns the longest outage that is worth waiting for, or zero.
fn short_outage(loss: &Loss) -> Duration {
    let outages = loss.lines.iter().filter_map(|line| match line.outcome {
        Outcome::DownFor { seconds } => Some(Duration::from_secs(seconds)),
        _ => None,
    });
    outages.filter(|outage| *outage <= SHORT_OUTAGE_MAX).max().unwrap_or_default()
}

/// Returns the workloads with a pod that is not Ready.
pub(super) fn broken(pods: &[Value]) -> BTreeSet<String> {
    pods.iter().filter(|pod| should_serve(pod) && !is_ready(pod)).map(workload).collect()
}

/// Returns a pod that is not Ready or is still failing over, unless its workload was already `broken`.
pub(super) fn recovering(pods: &[Value], broken: &BTreeSet<String>) -> Option<String> {
    let fails_over = |pod: &Value| {
        let annotations = &pod["metadata"]["annotations"];
        // A replacement keeps its annotation after the original is gone.
        let is_original = |other: &Value| other["metadata"]["name"] == annotations[REPLACES] && should_serve(other);

        condition(pod, SUSPECT).is_some_and(|status| status != "False")
            || annotations[DISPLACED].is_string()
            || pods.iter().any(is_original)
    };

    let mut awaited = pods.iter().filter(|pod| should_serve(pod) && !broken.contains(&workload(pod)));
    awaited.find(|pod| !is_ready(pod) || fails_over(pod)).map(|pod| qualified(pod, &pod["metadata"]))
}

fn should_serve(pod: &Value) -> bool {
    pod["metadata"]["deletionTimestamp"].is_null()
        && !matches!(str_at(pod, "/status/phase"), "Succeeded" | "Failed")
        && str_at(pod, "/metadata/ownerReferences/0/kind") != "Job"
}

fn is_ready(pod: &Value) -> bool {
    condition(pod, "Ready") == Some("True")
}

fn condition<'a>(pod: &'a Value, kind: &str) -> Option<&'a str> {
    list_at(pod, "/status/conditions").iter().find(|condition| condition["type"] == kind)?["status"].as_str()
}

fn workload(pod: &Value) -> String {
    qualified(pod, list_at(pod, "/metadata/ownerReferences").first().unwrap_or(&pod["metadata"]))
}

fn qualified(pod: &Value, named: &Value) -> String {
    format!("{}/{}", str_at(pod, "/metadata/namespace"), str_at(named, "/name"))
}

#[cfg(test)]
mod tests {
    use phalanx_forecast::{Cause, Line, Subject};
    use serde_json::json;

    use super::*;

    const SHORT: Outcome = Outcome::DownFor { seconds: 15 };
    const LONG: Outcome = Outcome::DownFor { seconds: 350 };

    fn loss(node: &str, outcomes: &[Outcome]) -> Loss {
        let line = |outcome: &Outcome| Line {
            subject: Subject { namespace: "shop".into(), name: "web".into(), kind: "Deployment".into() },
            outcome: *outcome,
            cause: Cause::Class,
            reason: String::new(),
            remedy: None,
        };
        Loss { name: node.into(), lines: outcomes.iter().map(line).collect() }
    }

    fn pod(name: &str, owner: &str, ready: &str) -> Value {
        json!({
            "metadata": {"namespace": "shop", "name": name, "ownerReferences": [{"name": owner}]},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        })
    }

    #[test]
    fn only_a_short_outage_is_waited_for() {
        assert_eq!(Hold::of(&loss("n1", &[Outcome::DownUntilReturn, Outcome::Unknown, LONG])).max, MARGIN);
        assert_eq!(Hold::of(&loss("n1", &[Outcome::DownUntilReturn])).min, MARGIN);

        let hold = Hold::of(&loss("n1", &[LONG, SHORT]));
        assert_eq!((hold.min.as_secs(), hold.max.as_secs()), (20, 50));
    }

    #[test]
    fn the_leader_and_nodes_whose_pods_move_come_last() {
        let nodes = vec![loss("n1", &[SHORT]), loss("n2", &[]), loss("n3", &[LONG])];
        let names = nodes.iter().map(|loss| loss.name.clone()).collect();

        assert_eq!(order(names, &Forecast { nodes, ..Forecast::default() }, "n2"), ["n3", "n2", "n1"]);
    }

    #[test]
    fn only_workloads_that_were_ready_must_recover() {
        let before = broken(&[pod("web-a", "web", "True"), pod("bug-a", "bug", "False")]);
        let mut extra = pod("web-b", "web", "True");
        extra["metadata"]["annotations"][REPLACES] = "web-a".into();

        assert_eq!(recovering(&[pod("web-b", "web", "True"), pod("bug-b", "bug", "False")], &before), None);
        assert_eq!(recovering(&[pod("web-a", "web", "False")], &before).as_deref(), Some("shop/web-a"));

        let pair = [pod("web-a", "web", "True"), extra];
        assert_eq!(recovering(&pair, &before).as_deref(), Some("shop/web-b"));
        assert_eq!(recovering(&pair[1..], &before), None);
    }
}
