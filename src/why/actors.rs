//! Explains what keeps the actors of an embedding program from running on a node.
//!
//! It says nothing if the cluster has no actors, if the server does not know the path, or if the user may not see them.

use std::time::Duration;

use phalanx_api::quantity::human_duration;
use serde_json::Value;

use crate::facts::{Facts, Finding};
use crate::gather::Api;
use crate::text::{list_at, str_at};

/// The API path of the overview that `phalanx actors` shows. It contains no keys.
pub const ACTORS_PATH: &str = "/phalanx/v1/actors";
/// The API path of the same overview with keys. Saved state is below it.
pub const ACTOR_STATE_PATH: &str = "/phalanx/v1/actor-state";

/// The entry of [`Facts::others`] with the node's report.
const REPORT: &str = "Actors";

/// Adds the report of a node to `facts`, or a line to `unseen` if it cannot be read.
pub(crate) async fn gather<A: Api>(api: &A, node: &str, facts: &mut Facts, unseen: &mut Vec<String>) {
    let overview = match api.get(ACTORS_PATH).await {
        Ok(overview) => overview,
        Err(error) if matches!(A::code(&error), Some(403 | 404)) => return,
        Err(error) => return unseen.push(format!("Actors were not checked: {error}")),
    };
    let Some(mut report) = report_of(&overview, node) else { return };

    if let Some(error) = report["error"].as_str() {
        if !list_at(&overview, "/names").is_empty() {
            unseen.push(format!("Actors were not checked: {error}"));
        }
        return;
    }

    // Few users may see keys, and the others still learn the name.
    if ["/stuck", "/failures"].iter().any(|list| !list_at(&report, list).is_empty())
        && let Ok(overview) = api.get(ACTOR_STATE_PATH).await
        && let Some(with_keys) = report_of(&overview, node).filter(|report| report["error"].is_null())
    {
        report = with_keys;
    }
    facts.others.insert(REPORT, vec![report]);
}

fn report_of(overview: &Value, node: &str) -> Option<Value> {
    list_at(overview, "/nodes").iter().find(|report| report["node"] == node).cloned()
}

pub(crate) fn findings(facts: &Facts) -> Vec<Finding> {
    let Some([report]) = facts.others(REPORT) else { return Vec::new() };
    let stuck = list_at(report, "/stuck").iter();
    let (blocking, waiting): (Vec<_>, Vec<_>) = stuck.partition(|actor| actor["blocksThread"] == true);

    let mut found = Vec::new();
    if report["lacksLease"] == true {
        let finding =
            Finding::new("It has no lease for its actors: it runs no entity or singleton, and can call none.");
        found.push(finding.helped_by("check its connection to the leader, and the leader's log"));
    } else if let Some(problem) = report["problem"].as_str().filter(|_| blocking.is_empty()) {
        found.push(Finding::new(format!("Its actors have a problem: {problem}.")));
    }

    found.extend(stuck_finding(&blocking, "fix the handler, and restart the program to free the thread"));
    found.extend(stuck_finding(&waiting, "check what it is waiting for, and give that a timeout in the handler"));
    found.extend(list_at(report, "/failures").iter().map(|failure| {
        let finding = Finding::new(format!("{} ago, {}.", age(&failure["agoMs"]), description(failure)));
        finding.helped_by("read the program's log on this node; `phalanx actors show` prints an entity's state")
    }));
    found
}

/// Names the first actor, and lists the others as evidence.
fn stuck_finding(actors: &[&Value], help: &str) -> Option<Finding> {
    let (first, others) = actors.split_first()?;

    let finding =
        Finding::new(format!("An actor has been stuck for {}: {}.", age(&first["forMs"]), description(first)));
    let others = others.iter().map(|actor| format!("also stuck for {}: {}", age(&actor["forMs"]), description(actor)));
    Some(finding.helped_by(help).by(others))
}

fn description(actor: &Value) -> &str {
    str_at(actor, "/description")
}

fn age(ms: &Value) -> String {
    let age = Duration::from_millis(ms.as_u64().unwrap_or_default());
    human_duration(i64::try_from(age.as_secs()).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use async_trait::async_trait;
    use serde_json::json;

    use super::*;

    /// A server with this overview, whose keys the user may not see.
    struct Server(Result<Value, u16>);

    #[async_trait]
    impl Api for Server {
        type Error = u16;

        async fn get(&self, path: &str) -> Result<Value, u16> {
            if path == ACTORS_PATH { self.0.clone() } else { Err(403) }
        }

        async fn text(&self, _: &str) -> Result<String, u16> {
            Err(403)
        }

        fn code(error: &u16) -> Option<u16> {
            Some(*error)
        }
    }

    /// Returns the warnings and findings for n1.
    fn lines(overview: Result<Value, u16>) -> Vec<String> {
        let server = Server(overview);
        let mut facts = Facts::default();
        let mut lines = Vec::new();
        let polled = pin!(gather(&server, "n1", &mut facts, &mut lines)).poll(&mut Context::from_waker(Waker::noop()));
        assert_eq!(polled, Poll::Ready(()));

        lines.extend(findings(&facts).iter().map(Finding::says));
        lines
    }

    fn lines_for(report: Value) -> Vec<String> {
        lines(Ok(json!({"names": [{"name": "wallet"}], "nodes": [report]})))
    }

    #[test]
    fn it_is_quiet_without_actors_permission_or_a_server_that_knows_them() {
        let unused = json!({"names": [], "nodes": [{"node": "n1", "error": "an old version"}]});
        for overview in [Err(403), Err(404), Ok(unused)] {
            assert!(lines(overview).is_empty());
        }
        assert!(lines_for(json!({"node": "n1"})).is_empty());
        assert!(lines_for(json!({"node": "n2", "lacksLease": true})).is_empty());
    }

    #[test]
    fn what_cannot_be_read_is_reported_as_unchecked() {
        assert_eq!(lines(Err(503)), ["Actors were not checked: 503"]);
        assert_eq!(lines_for(json!({"node": "n1", "error": "timeout"})), ["Actors were not checked: timeout"]);
    }

    #[test]
    fn a_recent_failure_of_an_entity_is_a_finding() {
        let found = lines_for(json!({"node": "n1", "failures": [{"agoMs": 3_000, "description": "it failed"}]}));
        assert!(matches!(&found[..], [line] if line.starts_with("3s ago, it failed.")), "{found:?}");
    }

    #[test]
    fn a_missing_lease_and_a_blocked_thread_are_each_one_finding() {
        let found = lines_for(json!({"node": "n1", "lacksLease": true, "problem": "no lease"}));
        assert!(matches!(&found[..], [line] if line.starts_with("It has no lease for its actors")), "{found:?}");

        let stuck = json!({"forMs": 7_000, "blocksThread": true, "description": "it blocks"});
        let found = lines_for(json!({"node": "n1", "problem": "blocked", "stuck": [stuck, stuck]}));
        let expected = "An actor has been stuck for 7s: it blocks. What would help: fix the handler";
        assert!(matches!(&found[..], [line] if line.starts_with(expected)), "{found:?}");
    }
}
