//! Explains what keeps the actors of an embedding program from running on a node.
//!
//! It says nothing if the cluster has no actors, if the server does not know the path, or if the user may not see them.

use std::time::Duration;

use phalanx_api::quantity::human_duration;
use phalanx_api::reports::{ActorsOverview, NodeActors, StuckActor};

use crate::facts::{Facts, Finding};
use crate::gather::Api;

/// The API path of the overview that `phalanx actors` shows. It contains no keys.
pub const ACTORS_PATH: &str = "/phalanx/v1/actors";
/// The API path of the same overview with keys. Saved state is below it.
pub const ACTOR_STATE_PATH: &str = "/phalanx/v1/actor-state";

/// Adds the report of a node to `facts`, or a line to `unseen` if it cannot be read.
pub(crate) async fn gather<A: Api>(api: &A, node: &str, facts: &mut Facts, unseen: &mut Vec<String>) {
    let overview = match api.get(ACTORS_PATH).await {
        Ok(overview) => overview,
        Err(error) if matches!(A::code(&error), Some(403 | 404)) => return,
        Err(error) => return unseen.push(format!("Actors were not checked: {error}")),
    };
    let overview: ActorsOverview = match serde_json::from_value(overview) {
        Ok(overview) => overview,
        Err(error) => return facts.malformed.push(Finding::malformed("The report about its actors", &error)),
    };

    let has_actors = !overview.names.is_empty();
    let mut report = match report_of(overview, node) {
        Some(NodeActors::Reported(report)) => report,
        Some(NodeActors::Silent { error, .. }) if has_actors => {
            return unseen.push(format!("Actors were not checked: {error}"));
        }
        _ => return,
    };

    // Few users may see keys, and the others still learn the name.
    if !(report.problem.is_none() && report.stuck.is_empty() && report.failures.is_empty())
        && let Ok(Ok(overview)) = api.get(ACTOR_STATE_PATH).await.map(serde_json::from_value)
        && let Some(NodeActors::Reported(with_keys)) = report_of(overview, node)
    {
        report = with_keys;
    }
    facts.actors = Some(report);
}

fn report_of(overview: ActorsOverview, name: &str) -> Option<NodeActors> {
    overview.nodes.into_iter().find(|report| match report {
        NodeActors::Silent { node, .. } => node == name,
        NodeActors::Reported(report) => report.node == name,
    })
}

pub(crate) fn findings(facts: &Facts) -> Vec<Finding> {
    let Some(report) = &facts.actors else { return Vec::new() };
    let (blocking, waiting): (Vec<_>, Vec<_>) = report.stuck.iter().partition(|actor| actor.blocks_thread);

    let mut found = Vec::new();
    if report.lacks_lease {
        let finding =
            Finding::new("It has no lease for its actors: it runs no entity or singleton, and can call none.");
        found.push(finding.helped_by("check its connection to the leader, and the leader's log"));
    } else if let Some(problem) = report.problem.as_ref().filter(|_| blocking.is_empty()) {
        found.push(Finding::new(format!("Its actors have a problem: {problem}.")));
    }

    found.extend(stuck_finding(&blocking, "fix the handler, and restart the program to free the thread"));
    let help = match &report.problem {
        Some(_) if blocking.is_empty() => "solve the problem of its node first",
        _ => "check what it is waiting for, and give that a timeout in the handler",
    };
    found.extend(stuck_finding(&waiting, help));
    found.extend(report.failures.iter().map(|failure| {
        let finding = Finding::new(format!("{} ago, {}.", age(failure.ago_ms), failure.description));
        finding.helped_by("read the program's log on this node; `phalanx actors show` prints an entity's state")
    }));
    found
}

/// Names the first actor, and lists the others as evidence.
fn stuck_finding(actors: &[&StuckActor], help: &str) -> Option<Finding> {
    let (first, others) = actors.split_first()?;

    let finding = Finding::new(format!("An actor has been stuck for {}: {}.", age(first.for_ms), first.description));
    let others = others.iter().map(|actor| format!("also stuck for {}: {}", age(actor.for_ms), actor.description));
    Some(finding.helped_by(help).by(others))
}

fn age(ms: u64) -> String {
    let age = Duration::from_millis(ms);
    human_duration(i64::try_from(age.as_secs()).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use async_trait::async_trait;
    use phalanx_api::reports::ActorHealth;
    use serde_json::{Value, json};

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

        lines.extend(findings(&facts).iter().chain(&facts.malformed).map(Finding::says));
        lines
    }

    fn lines_for(fields: Value) -> Vec<String> {
        let mut report = json!(ActorHealth::default());
        report.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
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
    fn a_renamed_field_is_a_finding() {
        for field in ["problem", "lacksLease", "stuck"] {
            let report = json!({"names": [], "nodes": [ActorHealth::default()]}).to_string().replace(field, "renamed");
            assert!(lines(Ok(report.parse().unwrap())).concat().contains("cannot be read"), "{field}");
        }
    }

    #[test]
    fn a_recent_failure_of_an_entity_is_a_finding() {
        let found = lines_for(
            json!({"node": "n1", "failures": [{"name": "wallet", "agoMs": 3_000, "description": "it failed"}]}),
        );
        assert!(matches!(&found[..], [line] if line.starts_with("3s ago, it failed.")), "{found:?}");
    }

    #[test]
    fn a_missing_lease_and_a_blocked_thread_are_each_one_finding() {
        let found = lines_for(json!({"node": "n1", "lacksLease": true, "problem": "no lease"}));
        assert!(matches!(&found[..], [line] if line.starts_with("It has no lease for its actors")), "{found:?}");

        let stuck = json!({"name": "wallet", "forMs": 7_000, "blocksThread": true, "description": "it blocks"});
        let found = lines_for(json!({"node": "n1", "problem": "blocked", "stuck": [stuck, stuck]}));
        let expected = "An actor has been stuck for 7s: it blocks. What would help: fix the handler";
        assert!(matches!(&found[..], [line] if line.starts_with(expected)), "{found:?}");
    }
}
