//! Explains what keeps the actors of an embedding program from running on a node.
//!
//! For a single node, it says nothing if the cluster has no actors, if the server does not know the path, or if the
//! user may not see them.

use std::time::Duration;

use phalanx_api::quantity::human_duration;
use phalanx_api::reports::{ActorHealth, ActorsOverview, NodeActors, StuckActor};

use crate::facts::{Facts, Finding, Told};
use crate::gather::Api;
use crate::text::escaped;

/// The API path of the overview that `phalanx actors` shows. It contains no keys.
pub const ACTORS_PATH: &str = "/phalanx/v1/actors";
/// The API path of the same overview with keys. Saved state is below it.
pub const ACTOR_STATE_PATH: &str = "/phalanx/v1/actor-state";

/// Adds the report of a node to `facts`, or a line to `unseen` if it cannot be read.
pub(crate) async fn gather<A: Api>(api: &A, node: &str, facts: &mut Facts, unseen: &mut Vec<String>) {
    facts.actors = reports(api, Some(node), facts, unseen).await.pop();
}

/// Adds the problems of all nodes' actors to those of a namespace or the cluster. They do not show in any object.
pub(crate) async fn survey<A: Api>(api: &A, facts: &mut Facts, unseen: &mut Vec<String>) {
    for report in reports(api, None, facts, unseen).await {
        let told = |finding| Told { objects: vec![format!("node/{}", report.node)], finding };
        facts.inside.extend(findings_of(&report).into_iter().map(told));
    }
}

/// Returns the report of one node, or those of all.
async fn reports<A: Api>(api: &A, only: Option<&str>, facts: &mut Facts, unseen: &mut Vec<String>) -> Vec<ActorHealth> {
    let mut overview = match api.get(ACTORS_PATH).await.map(serde_json::from_value::<ActorsOverview>) {
        Ok(Ok(overview)) => overview,
        Ok(Err(error)) => {
            facts.malformed.push(Finding::malformed("The report about its actors", &error));
            return Vec::new();
        }
        Err(error) => {
            match A::code(&error) {
                Some(404) => {}
                // Most clusters have no actors, so this is noted only if a survey would otherwise seem complete.
                Some(403) if only.is_some() || !unseen.is_empty() => {}
                _ => unseen.push(format!("Actors were not checked: {error}")),
            }
            return Vec::new();
        }
    };

    // Few users may see keys, and the others still learn names and counts.
    let is_wanted = |node: &str| only.is_none_or(|only| only == node);
    let is_troubled = |node: &NodeActors| match node {
        NodeActors::Reported(report) => is_wanted(&report.node) && !findings_of(report).is_empty(),
        NodeActors::Silent { .. } => false,
    };
    let any_troubled = overview.nodes.iter().any(is_troubled);
    if any_troubled && let Ok(Ok(with_keys)) = api.get(ACTOR_STATE_PATH).await.map(serde_json::from_value) {
        overview = with_keys;
    }

    let mut reports = Vec::new();
    for node in overview.nodes {
        match node {
            NodeActors::Reported(report) if is_wanted(&report.node) => reports.push(report),
            NodeActors::Silent { node, error } if is_wanted(&node) && !overview.names.is_empty() => {
                unseen.push(format!("Actors were not checked: {error}"));
            }
            _ => {}
        }
    }
    reports
}

pub(crate) fn findings(facts: &Facts) -> Vec<Finding> {
    facts.actors.iter().flat_map(findings_of).collect()
}

fn findings_of(report: &ActorHealth) -> Vec<Finding> {
    let (blocking, waiting): (Vec<_>, Vec<_>) = report.stuck.iter().partition(|actor| actor.blocks_thread);

    let mut found = Vec::new();
    if report.lacks_lease {
        let finding =
            Finding::new("It has no lease for its actors: it runs no entity or singleton, and can call none.");
        found.push(finding.helped_by("check its connection to the leader, and the leader's log"));
    } else if let Some(problem) = report.problem.as_ref().filter(|_| blocking.is_empty()) {
        let finding = Finding::new(format!("Its actors have a problem: {problem}."));
        let help = "repair the storage or the connection to it, then run `phalanx actors pending --failing`";
        found.push(if report.lacks_storage { finding.helped_by(help) } else { finding });
    }

    found.extend(stuck_finding(&blocking, "fix the handler, and restart the program to free the thread"));
    let help = match &report.problem {
        Some(_) if blocking.is_empty() => "solve the problem of its node first",
        _ => "check what it is waiting for, and give that a timeout in the handler",
    };
    found.extend(stuck_finding(&waiting, help));

    // No command has a key in it, because a key can be any text.
    found.extend(report.failing.iter().map(|work| {
        let help = "run `phalanx actors pending --failing`; then fix the cause, or use `phalanx actors discard`";
        Finding::new(format!("The entity {}.", work.description)).helped_by(help).by(work.oldest.iter().cloned())
    }));
    found.extend(report.failures.iter().map(|failure| {
        let finding = Finding::new(format!("{} ago, {}.", age(failure.ago_ms), failure.description));
        finding.helped_by(if failure.is_rewind {
            "check whether the latest changes were lost, and run `phalanx actors pending --failing` for held sends"
        } else {
            "read the program's log on this node; `phalanx actors show` prints an entity's state and sends"
        })
    }));

    // Keys and errors come from the program's users.
    for finding in &mut found {
        finding.obstacle = escaped(&finding.obstacle);
        finding.evidence.iter_mut().for_each(|line| *line = escaped(line));
    }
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
    fn stuck_work_an_unusable_storage_and_a_rewind_each_name_the_next_command() {
        let found = lines_for(json!({
            "node": "n1", "problem": "it is\ndown", "lacksStorage": true,
            "failing": [{"name": "wallet", "description": "wallet has 1 failing send", "oldest": []}],
            "failures": [{"name": "wallet", "agoMs": 0, "description": "it went back", "isRewind": true}],
        }));

        assert_eq!(found.len(), 3);
        assert!(found.iter().all(|line| line.contains("`phalanx actors pending --failing`") && !line.contains('\n')));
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
