use serde_json::json;

use super::defaults::{objects, updated};
use super::*;
use crate::{Kinds, set_defaults, validate_create};

fn rule(value: Value) -> PolicyRule {
    PolicyRule::of(&value)
}

/// `get pods/log a`: verb, resource and name, of the core group in `default`.
fn ask(line: &str) -> Ask<'_> {
    let mut words = line.split(' ');
    let (verb, resource) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    let name = words.next().unwrap_or_default();
    Ask::Resource { verb, group: "", resource, subresource, namespace: "default", name }
}

#[test]
fn a_rule_allows_the_cross_product_of_its_lists() {
    let read = rule(json!({"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods", "*/status"]}));
    for line in ["get pods", "get pods a", "list pods", "get nodes/status n"] {
        assert!(read.allows(&ask(line)), "{line}");
    }
    for line in ["delete pods", "get pods/log a", "get secrets", "get status", "get pods/status/more a"] {
        assert!(!read.allows(&ask(line)), "{line}");
    }
    let other =
        Ask::Resource { verb: "get", group: "apps", resource: "pods", subresource: "", namespace: "", name: "" };
    assert!(!read.allows(&other));
    let one = rule(json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "resourceNames": ["a"]}));
    assert!(one.allows(&ask("get pods/log a")) && !one.allows(&ask("get pods b")));
    assert!(!one.allows(&ask("list pods")), "a list is of all");
    assert!(!one.allows(&Ask::Path { verb: "get", path: "a" }), "a path is no resource");
    assert!(!rule(json!({"verbs": null, "resources": 1})).allows(&ask("get pods")));
}

#[test]
fn a_path_may_end_with_a_star() {
    let paths = rule(json!({"verbs": ["get"], "nonResourceURLs": ["/healthz", "/api/*"]}));
    for (path, allowed) in
        [("/healthz", true), ("/healthz/x", false), ("/api/", true), ("/api/v1", true), ("/api", false)]
    {
        assert_eq!(paths.allows(&Ask::Path { verb: "get", path }), allowed, "{path}");
        assert!(!paths.allows(&Ask::Path { verb: "post", path }));
    }
}

#[test]
fn permissions_can_be_covered_by_several_rules_and_missing_ones_are_reported() {
    let own = [
        rule(json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods", "secrets"]})),
        rule(json!({"verbs": ["list", "watch"], "apiGroups": [""], "resources": ["pods"]})),
        rule(json!({"verbs": ["get"], "apiGroups": [""], "resources": ["nodes"], "resourceNames": ["a"]})),
        rule(json!({"verbs": ["get"], "nonResourceURLs": ["/api/*"]})),
    ];
    for held in [
        json!({"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods"]}),
        json!({"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["x"]}),
        json!({"verbs": ["get"], "apiGroups": [""], "resources": ["nodes"], "resourceNames": ["a"]}),
        json!({"verbs": ["get"], "nonResourceURLs": ["/api/v1", "/api/v1/*"]}),
        json!({"verbs": []}),
    ] {
        assert_eq!(missing(&own, &[rule(held.clone())]), [], "{held}");
    }
    for (wanted, lines) in [
        (
            json!({"verbs": ["get", "list", "delete"], "apiGroups": ["", "apps"], "resources": ["secrets"]}),
            vec![
                r#"{APIGroups:[""], Resources:["secrets"], Verbs:["list" "delete"]}"#,
                r#"{APIGroups:["apps"], Resources:["secrets"], Verbs:["get" "list" "delete"]}"#,
            ],
        ),
        (
            json!({"verbs": ["get"], "apiGroups": [""], "resources": ["nodes"], "resourceNames": ["a", "b"]}),
            vec![r#"{APIGroups:[""], Resources:["nodes"], ResourceNames:["b"], Verbs:["get"]}"#],
        ),
        (
            json!({"verbs": ["get"], "apiGroups": [""], "resources": ["nodes"]}),
            vec![r#"{APIGroups:[""], Resources:["nodes"], Verbs:["get"]}"#],
        ),
        (json!({"verbs": ["*"], "nonResourceURLs": ["*"]}), vec![r#"{NonResourceURLs:["*"], Verbs:["*"]}"#]),
        (
            json!({"verbs": ["get"], "apiGroups": ["*"], "resources": ["*"]}),
            vec![r#"{APIGroups:["*"], Resources:["*"], Verbs:["get"]}"#],
        ),
    ] {
        assert_eq!(described(missing(&own, &[rule(wanted)])), lines);
    }
    assert_eq!(missing(&full_authority(), &own), []);
    assert_eq!(missing(&own[..1], &full_authority()).len(), 2);
}

#[test]
fn a_huge_rule_is_rejected_immediately_unless_fully_covered() {
    let many = |what: &str| (0..10_000).map(|n| format!("{what}{n}")).collect::<Vec<_>>();
    let giant = PolicyRule {
        verbs: many("v"),
        api_groups: many("g"),
        resources: many("r"),
        resource_names: many("n"),
        ..PolicyRule::default()
    };
    let giant = [giant];
    assert_eq!(missing(&[], &giant), giant);
    assert_eq!(missing(&full_authority(), &giant), []);
}

#[test]
fn a_cluster_role_aggregates_the_rules_of_selected_roles() {
    let role = |name: &str, label: &str, verb: &str| json!({"metadata": {"name": name, "labels": {label: "true"}}, "rules": [{"verbs": [verb]}]});
    let all = [role("c", "x", "get"), role("b", "y", "list"), role("a", "x", "watch"), role("d", "x", "get")];
    let mut gathering = role("a", "x", "old");
    assert_eq!(aggregated(&gathering, &all), None);
    let selector = |label: &str| json!({"matchLabels": {label: "true"}});
    gathering["aggregationRule"] = json!({"clusterRoleSelectors": [selector("y"), selector("x")]});
    // A role does not aggregate its own rules, because they could never be removed.
    assert_eq!(aggregated(&gathering, &all), Some(vec![json!({"verbs": ["list"]}), json!({"verbs": ["get"]})]));
    gathering["aggregationRule"] = json!({"clusterRoleSelectors": []});
    assert_eq!(aggregated(&gathering, &all), Some(vec![]));
}

fn default(kind: &str, name: &str) -> Object {
    let found = objects().into_iter().find(|object| object["kind"] == kind && meta::name(object) == name);
    found.unwrap_or_else(|| panic!("no {kind} {name}"))
}

#[test]
fn the_default_roles_are_valid_and_grow_from_viewer_to_administrator() {
    let kinds = Kinds::builtin();
    for mut object in objects() {
        let kind = kinds.of(&object).expect("a kind that is served");
        let whole = object.clone();
        set_defaults(kind, &mut object);
        assert_eq!(object, whole, "defaults change nothing, so a second start writes nothing");
        assert_eq!(validate_create(kind, &object), [], "{}", meta::name(&object));
        for rule in PolicyRule::all_of(&object) {
            for (_, list) in rule.lists() {
                assert!(list.is_sorted(), "{}: {list:?}", meta::name(&object));
            }
        }
    }
    let rules = |name: &str| PolicyRule::all_of(&default("ClusterRole", name));
    let (view, edit, admin) = (rules("view"), rules("edit"), rules("admin"));
    assert_eq!(missing(&edit, &view), []);
    assert_eq!(missing(&admin, &edit), []);
    assert_eq!(missing(&rules("cluster-admin"), &admin), []);
    let may = |rules: &[PolicyRule], line: &str| rules.iter().any(|rule| rule.allows(&ask(line)));
    assert!(may(&view, "get pods") && may(&view, "get pods/log a") && may(&view, "get namespaces default"));
    // Reading any of these would allow privilege escalation.
    for line in ["get secrets", "get pods/exec a", "get pods/portforward a", "get services/proxy a", "create pods"] {
        assert!(!may(&view, line) && (may(&edit, line) || may(&admin, line)), "{line}");
    }
    for line in ["create serviceaccounts/token a", "delete pods", "impersonate serviceaccounts a"] {
        assert!(may(&edit, line), "{line}");
    }
    for line in ["create nodes", "get nodes", "create resourcequotas", "delete namespaces", "impersonate users a"] {
        assert!(!may(&admin, line), "{line}");
    }
}

#[test]
fn kind_definitions_determine_the_view_and_edit_role_rules() {
    let apps = |role: &str| {
        let rules = PolicyRule::all_of(&default("ClusterRole", role)).into_iter();
        let resources = rules.filter(|rule| rule.api_groups == ["apps"]).flat_map(|rule| rule.resources);
        resources.collect::<Vec<_>>().join(" ")
    };
    let read = "controllerrevisions daemonsets daemonsets/status deployments deployments/scale deployments/status replicasets replicasets/scale replicasets/status statefulsets statefulsets/scale statefulsets/status";
    assert_eq!(apps("system:aggregate-to-view"), read);
    let written = "daemonsets deployments deployments/rollback deployments/scale replicasets replicasets/scale statefulsets statefulsets/scale";
    assert_eq!(apps("system:aggregate-to-edit"), written);
}

#[test]
fn default_roles_gain_missing_rules_and_keep_user_added_ones() {
    let expected = default("ClusterRole", "system:basic-user");
    assert_eq!(updated(&expected, &expected), None);
    let mut present = expected.clone();
    let own = json!({"apiGroups": ["example.com"], "resources": ["things"], "verbs": ["get"]});
    present["rules"] = json!([own, expected["rules"][0]]);
    present["metadata"]["labels"] = json!({"team": "a"});
    let next = updated(&present, &expected).expect("a change");
    assert_eq!(next["rules"], json!([own, expected["rules"][0], expected["rules"][1]]));
    assert_eq!(next["metadata"]["labels"], json!({"team": "a", "kubernetes.io/bootstrapping": "rbac-defaults"}));
    assert_eq!(updated(&next, &expected), None);
    present["metadata"]["annotations"]["rbac.authorization.kubernetes.io/autoupdate"] = "false".into();
    assert_eq!(updated(&present, &expected), None, "it wants to be left alone");

    let expected = default("ClusterRoleBinding", "system:discovery");
    let mut present = expected.clone();
    let eve = json!({"apiGroup": GROUP, "kind": "User", "name": "eve"});
    present["subjects"] = json!([eve]);
    assert_eq!(updated(&present, &expected).expect("a change")["subjects"], json!([eve, expected["subjects"][0]]));
    present["roleRef"]["name"] = "view".into();
    assert_eq!(updated(&present, &expected), None, "not everybody is to have that role");

    // The controller maintains its rules.
    let expected = default("ClusterRole", "admin");
    let mut present = expected.clone();
    present["rules"] = json!([]);
    assert_eq!(updated(&present, &expected), None);
}

#[test]
fn a_subject_is_a_user_or_a_group() {
    let of = |value: Value, namespace: &str| subject(&value, namespace);
    let user = |name: &str| Some(Subject::User(name.to_owned()));
    let account = json!({"kind": "ServiceAccount", "name": "a", "namespace": "b"});
    assert_eq!(of(account, "c"), user("system:serviceaccount:b:a"));
    assert_eq!(of(json!({"kind": "ServiceAccount", "name": "a"}), "c"), user("system:serviceaccount:c:a"));
    assert_eq!(of(json!({"kind": "ServiceAccount", "name": "a"}), ""), None);
    assert_eq!(of(json!({"kind": "User", "name": "a"}), "c"), user("a"));
    assert_eq!(of(json!({"kind": "Group", "name": "a"}), "c"), Some(Subject::Group("a".to_owned())));
    assert_eq!(of(json!({"kind": "Robot", "name": "a"}), "c"), None);
}
