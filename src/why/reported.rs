//! Explains the problems that a node reports in the cluster status, which is read with the user's permissions.
//!
//! It says nothing if the server does not know the path, or if the user may not read it.

use phalanx_local::status::{ClusterStatus, Problem, Severity};

use crate::facts::{Facts, Finding, stated};
use crate::gather::{Api, STATUS_PATH};
use crate::text::{self, because};

/// Adds the problems of the object to `facts`, if it is a node.
pub(crate) async fn gather<A: Api>(api: &A, facts: &mut Facts) {
    // A lost node reports nothing, and the request would wait for it.
    let node = &facts.object;
    if node["kind"] != "Node" || stated(node, "Ready").is_none_or(|ready| ready["status"] == "Unknown") {
        return;
    }

    match api.get(STATUS_PATH).await.map(|status| ClusterStatus::read(&status)) {
        Ok(Ok(status)) => facts.reported = findings(&status, text::name(node)),
        Ok(Err(error)) => facts.malformed.push(Finding::malformed("The status of the cluster", &error)),
        Err(error) if matches!(A::code(&error), Some(403 | 404)) => {}
        Err(error) => facts.unseen.push(format!("The node's own status was not checked: {error}")),
    }
}

fn findings(status: &ClusterStatus, node: &str) -> Vec<Finding> {
    let is_shown = |problem: &Problem| {
        problem.kind.is_generic() && problem.severity != Severity::Note && problem.nodes.iter().any(|name| name == node)
    };
    let finding =
        |problem: Problem| Finding::new(because("It has a problem", &problem.cause)).helped_by(problem.remedy);
    status.problems().into_iter().filter(is_shown).map(finding).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_new_kind_is_explained_and_what_a_condition_shows_is_not_repeated() {
        let problem = json!({"kind": "Overheating", "severity": "warning", "cause": "it is hot", "remedy": "cool it"});
        let nodes = json!([{"name": "n1", "problems": [problem], "podNetwork": "blocked"}, {"name": "n2"}]);
        let status = ClusterStatus::read(&json!({"leader": "n1", "nodes": nodes})).expect("a status");

        assert_eq!(findings(&status, "n1"), [Finding::new("It has a problem: it is hot.").helped_by("cool it")]);
        assert!(findings(&status, "n2").is_empty());
    }
}
