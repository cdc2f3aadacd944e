//! Explains the problems that a node reports in the cluster status, which is read with the user's permissions.
//!
//! It says nothing if the server does not know the path, or if the user may not read it.

use phalanx_local::status::{ClusterStatus, Kind, Problem, Severity};

use crate::facts::{Facts, Finding, stated};
use crate::gather::{Api, STATUS_PATH};
use crate::text::{self, because, query};

/// The kinds that other modules explain from the node's conditions.
const IN_CONDITIONS: [Kind; 8] = [
    Kind::DiskFault,
    Kind::IngressFiltered,
    Kind::NoContainers,
    Kind::PodNetwork,
    Kind::PodsPlain,
    Kind::PodsWait,
    Kind::Pressure,
    Kind::ShutDown,
];

/// Adds the problems of the object to `facts`, if it is a node.
pub(crate) async fn gather<A: Api>(api: &A, facts: &mut Facts) {
    // A lost node reports nothing, and the request would wait for it.
    let node = &facts.object;
    if node["kind"] != "Node" || stated(node, "Ready").is_none_or(|ready| ready["status"] == "Unknown") {
        return;
    }

    let path = format!("{STATUS_PATH}{}", query(&[("node", text::name(node))]));
    match api.get(&path).await.map(serde_json::from_value::<ClusterStatus>) {
        Ok(Ok(status)) => facts.reported = findings(&status, text::name(node)),
        Ok(Err(error)) => facts.malformed.push(Finding::malformed("The status of the cluster", &error)),
        Err(error) if matches!(A::code(&error), Some(403 | 404)) => {}
        Err(error) => facts.unseen.push(format!("The node's own status was not checked: {error}")),
    }
}

fn findings(status: &ClusterStatus, node: &str) -> Vec<Finding> {
    status
        .nodes
        .iter()
        .filter(|row| row.name == node)
        .flat_map(|row| row.problems.iter())
        .filter(|problem| problem.severity != Severity::Note && !IN_CONDITIONS.contains(&problem.kind))
        .map(|Problem { cause, remedy, .. }| Finding::new(because("It has a problem", cause)).helped_by(remedy.clone()))
        .collect()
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

    #[test]
    fn an_earlier_versions_problem_without_a_condition_is_explained() {
        let status = json!({"nodes": [{"name": "n1", "invalidFiles": ["backup.yaml is empty"]}]});
        let expected = Finding::new("It has a problem: backup.yaml is empty.").helped_by("correct the file");

        assert_eq!(findings(&serde_json::from_value(status).expect("a status"), "n1"), [expected]);
    }
}
