//! The default FlowSchemas and PriorityLevelConfigurations, the same as Kubernetes'
//! (`k8s.io/apiserver/pkg/apis/flowcontrol/bootstrap`).
//!
//! Pure. The object registry creates them, and the gateway uses them until it has read the stored ones.

use serde_json::{Value, json};

use super::{Object, meta};

const GROUP_VERSION: &str = "flowcontrol.apiserver.k8s.io/v1";

/// Name, concurrency shares, lendable percent, and optionally (queues, hand size, queue length limit). Without queues,
/// excess requests are rejected immediately.
type Level = (&'static str, u32, u32, Option<(u32, u32, u32)>);

const LEVELS: [Level; 7] = [
    ("catch-all", 5, 0, None),
    ("system", 30, 33, Some((64, 6, 50))),
    ("node-high", 40, 25, Some((64, 6, 50))),
    ("leader-election", 10, 0, Some((16, 4, 50))),
    ("workload-high", 40, 50, Some((128, 6, 50))),
    ("workload-low", 100, 90, Some((128, 6, 50))),
    ("global-default", 20, 50, Some((128, 6, 50))),
];

fn labelled(kind: &str, name: &str, spec: &Value) -> Object {
    let annotations = json!({"apf.kubernetes.io/autoupdate-spec": "true"});
    json!({"apiVersion": GROUP_VERSION, "kind": kind, "metadata": {"name": name, "annotations": annotations}, "spec": spec})
}

/// The default PriorityLevelConfigurations.
pub fn levels() -> Vec<Object> {
    let exempt = json!({"type": "Exempt", "exempt": {"nominalConcurrencyShares": 0, "lendablePercent": 0}});
    let limited = LEVELS.iter().map(|(name, shares, lendable, queuing)| {
        let response = match queuing {
            None => json!({"type": "Reject"}),
            Some((queues, hand, longest)) => {
                let queuing = json!({"queues": queues, "handSize": hand, "queueLengthLimit": longest});
                json!({"type": "Queue", "queuing": queuing})
            }
        };
        let limited =
            json!({"nominalConcurrencyShares": shares, "lendablePercent": lendable, "limitResponse": response});
        labelled("PriorityLevelConfiguration", name, &json!({"type": "Limited", "limited": limited}))
    });
    std::iter::once(labelled("PriorityLevelConfiguration", "exempt", &exempt)).chain(limited).collect()
}

fn groups(names: &[&str]) -> Vec<Value> {
    names.iter().map(|name| json!({"kind": "Group", "group": {"name": name}})).collect()
}

fn users(names: &[&str]) -> Vec<Value> {
    names.iter().map(|name| json!({"kind": "User", "user": {"name": name}})).collect()
}

fn accounts() -> Value {
    json!({"kind": "ServiceAccount", "serviceAccount": {"name": "*", "namespace": "kube-system"}})
}

fn resources(verbs: &[&str], group: &str, resources: &[&str], cluster: bool) -> Value {
    let mut rule = json!({"verbs": verbs, "apiGroups": [group], "resources": resources, "namespaces": ["*"]});
    if cluster {
        rule["clusterScope"] = true.into();
    }
    rule
}

/// The default FlowSchemas.
pub fn schemas() -> Vec<Object> {
    let everybody = || groups(&["system:unauthenticated", "system:authenticated"]);
    let all = |subjects: Vec<Value>| {
        let paths = json!({"verbs": ["*"], "nonResourceURLs": ["*"]});
        json!({"subjects": subjects, "resourceRules": [resources(&["*"], "*", &["*"], true)], "nonResourceRules": [paths]})
    };
    let managers = ["system:kube-controller-manager", "system:kube-scheduler"];
    let mut electors = users(&managers);
    electors.push(accounts());
    let leases = |verbs: &[&str]| resources(verbs, "coordination.k8s.io", &["leases"], false);
    let health = json!({"verbs": ["get"], "nonResourceURLs": ["/healthz", "/readyz", "/livez"]});
    let nodes = resources(&["*"], "", &["nodes", "nodes/status"], true);
    [
        ("exempt", "exempt", 1, "", all(groups(&["system:masters"]))),
        ("probes", "exempt", 2, "", json!({"subjects": everybody(), "nonResourceRules": [health]})),
        (
            "system-leader-election",
            "leader-election",
            100,
            "ByUser",
            json!({"subjects": electors, "resourceRules": [leases(&["get", "create", "update"])]}),
        ),
        (
            "system-node-high",
            "node-high",
            400,
            "ByUser",
            json!({"subjects": groups(&["system:nodes"]), "resourceRules": [nodes, leases(&["*"])]}),
        ),
        ("system-nodes", "system", 500, "ByUser", all(groups(&["system:nodes"]))),
        ("kube-controller-manager", "workload-high", 800, "ByNamespace", all(users(&managers[..1]))),
        ("kube-scheduler", "workload-high", 800, "ByNamespace", all(users(&managers[1..]))),
        ("kube-system-service-accounts", "workload-high", 900, "ByNamespace", all(vec![accounts()])),
        ("service-accounts", "workload-low", 9_000, "ByUser", all(groups(&["system:serviceaccounts"]))),
        ("global-default", "global-default", 9_900, "ByUser", all(everybody())),
        ("catch-all", "catch-all", 10_000, "ByUser", all(everybody())),
    ]
    .into_iter()
    .map(|(name, level, precedence, flows, rule)| {
        let mut spec =
            json!({"matchingPrecedence": precedence, "priorityLevelConfiguration": {"name": level}, "rules": [rule]});
        if !flows.is_empty() {
            spec["distinguisherMethod"] = json!({ "type": flows });
        }
        labelled("FlowSchema", name, &spec)
    })
    .collect()
}

/// Sets a FlowSchema's `Dangling` condition, which reports whether its priority level is missing. Returns `None` if the
/// condition is already correct.
pub fn judged(schema: &Object, levels: &[Object], now: jiff::Timestamp) -> Option<Object> {
    let level = schema["spec"]["priorityLevelConfiguration"]["name"].as_str().unwrap_or_default();
    let (status, reason, found) = match levels.iter().any(|known| meta::name(known) == level) {
        true => ("False", "Found", "and it exists"),
        false => ("True", "NotFound", "but there is no such object"),
    };
    let old = schema["status"]["conditions"].as_array().cloned().unwrap_or_default();
    if old.iter().any(|condition| condition["type"] == "Dangling" && condition["status"] == status) {
        return None;
    }
    let mut conditions: Vec<Value> = old.into_iter().filter(|condition| condition["type"] != "Dangling").collect();
    let named = format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?}");
    conditions.push(json!({
        "type": "Dangling", "status": status, "reason": reason, "message": format!("{named} {found}"),
        "lastTransitionTime": meta::time(now),
    }));
    let mut judged = schema.clone();
    judged["status"] = json!({ "conditions": conditions });
    Some(judged)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kinds, set_defaults, validate_create};

    #[test]
    fn default_objects_are_valid_and_each_flow_schema_has_its_priority_level() {
        let (kinds, levels, schemas) = (Kinds::builtin(), levels(), schemas());
        for object in levels.iter().chain(&schemas) {
            let mut object = object.clone();
            let kind = kinds.of(&object).expect("served");
            set_defaults(kind, &mut object);
            assert_eq!(validate_create(kind, &object), [], "{object}");
        }
        let name = |object: &Object| object["metadata"]["name"].clone();
        for schema in &schemas {
            let level = &schema["spec"]["priorityLevelConfiguration"]["name"];
            assert!(levels.iter().any(|known| name(known) == *level), "{schema}");
        }
        assert_eq!((levels.len(), schemas.len()), (8, 11));
    }

    #[test]
    fn a_flow_schema_reports_a_missing_priority_level() {
        let (schema, now) = (&schemas()[0], jiff::Timestamp::UNIX_EPOCH);
        let found = judged(schema, &levels(), now).expect("news");
        assert_eq!(found["status"]["conditions"][0]["status"], "False");
        assert_eq!(judged(&found, &levels(), now), None);
        let missing = judged(&found, &[], now).expect("news");
        assert_eq!(missing["status"]["conditions"][0]["reason"], "NotFound");
    }
}
