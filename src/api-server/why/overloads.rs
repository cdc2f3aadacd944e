//! Explains an Ingress whose clients were turned away at a limit. The nodes report that in the cluster status.

use phalanx_local::status::{ClusterStatus, Kind, Problem};

use crate::facts::{Facts, Finding, Role};
use crate::gather::{Api, STATUS_PATH};
use crate::ingress::is_built_in;
use crate::text::{self, because};

/// Returns the overloads of all nodes, or none if the user cannot read the status.
pub(crate) async fn fetch<A: Api>(api: &A) -> Vec<Problem> {
    let status = api.get(STATUS_PATH).await.ok().and_then(|status| ClusterStatus::read(&status).ok());
    let problems = status.map(|status| status.problems()).unwrap_or_default();
    problems.into_iter().filter(|problem| problem.kind == Kind::IngressOverloaded).collect()
}

pub(crate) fn findings(overloads: &[Problem], facts: &Facts) -> Vec<Finding> {
    let object = &facts.object;
    let applies = |problem: &&Problem| match &problem.ingress {
        _ if object["kind"] != "Ingress" => false,
        Some((namespace, name)) => namespace == text::namespace(object) && name == text::name(object),
        None => is_built_in(object, facts),
    };

    let finding = |problem: &Problem| {
        let what = format!("A limit was reached on {}", problem.nodes.join(", "));
        Finding::new(because(&what, &problem.cause)).helped_by(problem.remedy.clone()).with_role(Role::SharedCause)
    };
    overloads.iter().filter(applies).map(finding).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_ingress_is_not_blamed_for_the_refusals_of_another() {
        let mut requests = Problem::new(Kind::IngressOverloaded, "requests");
        requests.ingress = Some(("shop".to_owned(), "web".to_owned()));
        let overloads = [requests, Problem::new(Kind::IngressOverloaded, "connections")];
        let count = |namespace: &str, class: &str| {
            let metadata = json!({"namespace": namespace, "name": "web"});
            let object = json!({"kind": "Ingress", "metadata": metadata, "spec": {"ingressClassName": class}});
            findings(&overloads, &Facts { object, ..Facts::default() }).len()
        };

        assert_eq!([count("shop", "phalanx"), count("blog", "phalanx"), count("blog", "other")], [2, 1, 0]);
    }
}
