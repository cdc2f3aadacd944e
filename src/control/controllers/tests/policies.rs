//! The type-checking status of a policy.

use phalanx_objects::WriteOptions;
use serde_json::{Value, json};

use super::{Cluster, WITHIN};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_policy_status_reports_expressions_that_fail_type_checking() {
    let cluster = Cluster::start(0).await;
    let rule =
        json!({"apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["deployments"]});
    let policy = |name: &str, expression: &str| {
        json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicy", "metadata": {"name": name},
            "spec": {"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": expression}]},
        })
    };
    for (name, expression, warnings) in
        [("fits", "object.spec.replicas > 1", 0), ("confused", "object.spec.replicas > '1'", 1)]
    {
        let policy = policy(name, expression);
        let kind = cluster.registry.kind_of(&policy).expect("served");
        cluster.registry.create(&kind, None, policy, &WriteOptions::default()).await.expect("created");
        let checked = async {
            loop {
                let mut changes =
                    cluster.registry.store().watch("/registry/".to_owned(), String::new(), 0).expect("open");
                let status = cluster.registry.get(&kind, None, name).await.expect("there")["status"].take();
                if status["typeChecking"].is_object() {
                    return status;
                }
                drop(changes.next().await);
            }
        };
        let status: Value = tokio::time::timeout(WITHIN, checked).await.expect("checked");
        assert_eq!(status["observedGeneration"], 1);
        let found = status["typeChecking"]["expressionWarnings"].as_array().map_or(0, Vec::len);
        assert_eq!(found, warnings, "{status}");
    }
    cluster.stop().await;
}
