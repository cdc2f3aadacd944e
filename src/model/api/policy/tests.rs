use std::sync::Arc;

use phalanx_cel::{Authorizer, Decision, Question};
use serde_json::{Value, json};

use super::*;
use crate::Kinds;
use crate::webhook::Operation;

/// An authorizer that allows only `get`.
struct Reader;

impl Authorizer for Reader {
    fn check(&self, question: &Question) -> Decision {
        Decision { allowed: question.verb == "get", ..Decision::default() }
    }
}

fn deployment(replicas: i64) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "namespace": "shop", "labels": {"app": "web"}},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": "web"}}, "template": {
            "metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": "nginx"}]}}},
    })
}

fn policy(mut spec: Value) -> Policy {
    spec["matchConstraints"] = json!({"resourceRules": [{"apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"], "resources": ["deployments"]}]});
    let policy = Policy::new(&json!({"metadata": {"name": "p"}, "spec": spec}));
    assert_eq!(policy.wrong, []);
    policy
}

/// Runs `look` on a new Deployment, or on an update of one that had `old` replicas.
fn with<T>(replicas: i64, old: Option<i64>, look: impl FnOnce(&Call<'_>, Facts<'_>) -> T) -> T {
    let kinds = Kinds::builtin();
    let (object, old) = (deployment(replicas), old.map_or(Value::Null, deployment));
    let place = json!({"metadata": {"name": "shop", "labels": {"tier": "test"}}});
    let user = json!({"username": "ann", "groups": ["dev"]});
    let call = Call {
        kind: kinds.of(&object).expect("served"),
        subresource: "",
        operation: if old.is_null() { Operation::Create } else { Operation::Update },
        namespace: "shop",
        name: "web",
        old: &old,
        place: &place,
        user: &user,
        dry_run: false,
    };
    let (request, parameters) = (call.request(call.kind), json!({"most": 5}));
    let facts = Facts {
        object: &object,
        old: &old,
        request: &request,
        parameters: &parameters,
        namespace: &place,
        authorizer: &Reader,
    };
    look(&call, facts)
}

fn told(policy: &Policy, replicas: i64, old: Option<i64>) -> Vec<String> {
    let verdict = with(replicas, old, |_, facts| policy.validate(facts));
    verdict.denials.into_iter().map(|denial| format!("{}: {}", denial.reason, denial.message)).collect()
}

#[test]
fn a_policy_reports_why_it_denies_a_write() {
    let policy = policy(json!({
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "matchConditions": [{"name": "not-ann", "expression": "request.userInfo.username == 'ann'"}],
        "variables": [
            {"name": "count", "expression": "object.spec.replicas"},
            {"name": "most", "expression": "params.most"},
            {"name": "fits", "expression": "variables.count <= variables.most"},
        ],
        "validations": [
            {"expression": "variables.fits == true", "messageExpression": "'at most ' + string(params.most)", "reason": "Forbidden"},
            {"expression": "oldObject == null || object.spec.replicas >= oldObject.spec.replicas", "message": "never fewer"},
            {"expression": "namespaceObject.metadata.labels['tier'] == 'test' && request.operation in ['CREATE', 'UPDATE']"},
            {"expression": "request.namespace == 'shop' && request.__namespace__ == object.metadata.namespace"},
            {"expression": "authorizer.requestResource.check('get').allowed() && !authorizer.group('').resource('pods').check('create').allowed()"},
        ],
        "auditAnnotations": [{"key": "count", "valueExpression": "'has ' + string(variables.count)"}],
    }));
    assert_eq!(told(&policy, 3, None), [""; 0]);
    assert_eq!(told(&policy, 3, Some(4)), ["Invalid: never fewer"]);
    assert_eq!(told(&policy, 6, None), ["Forbidden: at most 5"]);
    let notes = with(3, None, |_, facts| policy.validate(facts).notes);
    assert_eq!(notes, [("count".to_owned(), "has 3".to_owned())]);
}

#[test]
fn an_evaluation_error_denies_unless_the_failure_policy_is_ignore() {
    let spec =
        |failure: &str| json!({"failurePolicy": failure, "validations": [{"expression": "object.spec.missing == 1"}]});
    let why = "Invalid: expression 'object.spec.missing == 1' resulted in error: no such key: missing";
    assert_eq!(told(&policy(spec("Fail")), 1, None), [why]);
    assert_eq!(told(&policy(spec("Ignore")), 1, None), [""; 0]);
    let variable = policy(json!({
        "variables": [{"name": "v", "expression": "object.spec.missing"}], "validations": [{"expression": "variables.v == 1"}],
    }));
    let told = told(&variable, 1, None);
    assert!(told[0].ends_with("composited variable \"v\" fails to evaluate: no such key: missing"), "{told:?}");
}

#[test]
fn variables_may_be_many_and_build_on_each_other() {
    let chain = |count: usize, next: fn(String) -> String| {
        let variable = |n: usize| {
            let expression = if n == 0 { "0".to_owned() } else { next(format!("variables.v{}", n - 1)) };
            json!({"name": format!("v{n}"), "expression": expression})
        };
        (0..count).map(variable).collect::<Vec<Value>>()
    };
    let sum = chain(1_000, |last| format!("{last} + 1"));
    let policy = policy(json!({"variables": sum, "validations": [{"expression": "variables.v999 == 999"}]}));
    assert_eq!(told(&policy, 1, None), [""; 0]);
    // Traversing a list nested this deeply would overflow the stack.
    let lists = chain(1_000, |last| format!("[dyn({last})]"));
    let policy = Policy::new(&json!({"metadata": {"name": "p"}, "spec": {"variables": lists}}));
    assert!(policy.fault().is_some_and(|why| why.contains("values are nested deeper than")));
}

#[test]
fn match_constraints_select_by_rule_label_and_scope() {
    let rule =
        json!({"apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["deployments"]});
    let other = |field: &str, value: Value| {
        let mut rule = rule.clone();
        rule[field] = value;
        json!({"resourceRules": [rule]})
    };
    for (constraints, is_for) in [
        (json!({"resourceRules": [rule]}), true),
        (Value::Null, true),
        (other("operations", json!(["UPDATE"])), false),
        (other("resources", json!(["*"])), true),
        (other("resources", json!(["deployments/status"])), false),
        (other("resourceNames", json!(["web"])), true),
        (other("resourceNames", json!(["other"])), false),
        (other("scope", json!("Cluster")), false),
        (json!({"resourceRules": [rule], "excludeResourceRules": [rule]}), false),
        (json!({"resourceRules": [rule], "objectSelector": {"matchLabels": {"app": "web"}}}), true),
        (json!({"resourceRules": [rule], "objectSelector": {"matchLabels": {"app": "db"}}}), false),
        (json!({"resourceRules": [rule], "namespaceSelector": {"matchLabels": {"tier": "live"}}}), false),
    ] {
        let found =
            with(1, None, |call, facts| Constraints::new(&constraints).wants(call, facts.object, &[]).is_some());
        assert_eq!(found, is_for, "{constraints}");
    }
}

#[test]
fn rules_match_equivalent_versions_unless_the_match_policy_is_exact() {
    let kinds = Kinds::builtin();
    let v1 = kinds.by_kind("autoscaling", "v1", "HorizontalPodAutoscaler").expect("served");
    let others = [Arc::clone(kinds.by_kind("autoscaling", "v2", "HorizontalPodAutoscaler").expect("served"))];
    let rule = json!({
        "apiGroups": ["autoscaling"], "apiVersions": ["v2"], "operations": ["CREATE"], "resources": ["horizontalpodautoscalers"],
    });
    let seen = |constraints: Value| {
        with(1, None, |call, facts| {
            let call = Call { kind: v1, ..*call };
            let seen =
                Constraints::new(&constraints).wants(&call, facts.object, &others).map(|kind| kind.version.clone());
            seen.map(|version| (version, call.request(&others[0])["requestKind"]["version"].clone()))
        })
    };
    assert_eq!(seen(json!({"resourceRules": [rule]})), Some(("v2".to_owned(), json!("v1"))));
    assert_eq!(seen(json!({"resourceRules": [rule], "matchPolicy": "Exact"})), None);
    assert_eq!(seen(json!({"excludeResourceRules": [rule]})), None);
}

#[test]
fn a_mutating_policy_changes_only_the_fields_it_names() {
    let change = |mutations: Value| {
        let policy = policy(json!({"mutations": mutations}));
        with(1, None, |call, facts| policy.mutate(call, facts))
    };
    let apply =
        |expression: &str| json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}});
    let patch = |expression: &str| json!({"patchType": "JSONPatch", "jsonPatch": {"expression": expression}});
    let changed = change(json!([
        apply(
            "Object{metadata: Object.metadata{labels: {'by': 'policy'}}, spec: Object.spec{replicas: object.spec.replicas + 1}}"
        ),
        apply(
            "Object{spec: Object.spec{template: Object.spec.template{spec: Object.spec.template.spec{containers: [Object.spec.template.spec.containers{name: 'side', image: 'proxy'}]}}}}"
        ),
        patch(
            "[JSONPatch{op: 'add', path: '/metadata/annotations', value: {'replicas': string(object.spec.replicas)}}]"
        ),
    ]));
    let changed = changed.expect("changed");
    assert_eq!(changed["metadata"]["labels"], json!({"app": "web", "by": "policy"}));
    assert_eq!(
        (&changed["spec"]["replicas"], &changed["metadata"]["annotations"]["replicas"]),
        (&json!(2), &json!("2"))
    );
    let containers = changed["spec"]["template"]["spec"]["containers"].as_array().expect("a list");
    assert_eq!(containers.len(), 2);
    for (mutation, why) in [
        (apply("Object{spec: Object.spec{nope: 1}}"), ".spec.nope: field not declared in schema"),
        (
            apply("Object{spec: Object.spec{selector: Object.spec.selector{matchLabels: {'a': 'b'}}}}"),
            "may not mutate atomic",
        ),
        (patch("[JSONPatch{op: 'remove', path: '/metadata/nope'}]"), "JSON Patch: "),
        (
            apply("Object{metadata: Object.metadata{namespace: 'other'}}"),
            "error applying patch: /metadata/namespace cannot be changed",
        ),
    ] {
        let told = change(json!([mutation])).expect_err("refused");
        assert!(told.contains(why), "{told}");
    }
    let mutations =
        json!([patch("[JSONPatch{op: 'remove', path: '/nope'}]"), apply("Object{spec: Object.spec{replicas: 7}}")]);
    let optional = policy(json!({"failurePolicy": "Ignore", "mutations": mutations}));
    let changed = with(1, None, |call, facts| optional.mutate(call, facts)).expect("what works");
    assert_eq!(changed["spec"]["replicas"], 7);
    let unchanged = change(json!([patch(
        "[JSONPatch{op: 'test', path: '/spec/replicas', value: 9}, JSONPatch{op: 'remove', path: '/metadata/labels'}]"
    )]));
    assert_eq!(unchanged.expect("as it was")["metadata"]["labels"], json!({"app": "web"}));
}

#[test]
fn expressions_that_do_not_type_check_against_a_kind_are_reported() {
    let checked = |rules: Value, validations: Value| {
        let variables = json!([{"name": "count", "expression": "object.spec.replicas"}]);
        let spec =
            json!({"matchConstraints": {"resourceRules": rules}, "variables": variables, "validations": validations});
        type_check(&json!({"spec": spec}), &Kinds::builtin())
    };
    let rule = |resources: &[&str]| json!([{"apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["*"], "resources": resources}]);
    let fine = json!([
        {"expression": "object.spec.replicas > 1 && object.metadata.labels['app'] == 'web' && variables.count > 1"},
        {"expression": "object.spec.template.spec.containers.all(c, c.image.startsWith('a') && c.ports.all(p, p.containerPort > 1))"},
        {"expression": "object.metadata.namespace == request.namespace"},
    ]);
    assert_eq!(checked(rule(&["deployments"]), fine), json!({}));
    let confused = json!([
        {"expression": "object.spec.replicas > '1'", "messageExpression": "'wants more than ' + variables.count"},
        {"expression": "object.spec.nope == 1"},
    ]);
    assert_eq!(checked(rule(&["*"]), confused.clone()), json!({}));
    let found = checked(rule(&["replicasets", "deployments", "deployments/status"]), confused);
    let warnings = found["expressionWarnings"].as_array().expect("warnings");
    let fields: Vec<&str> = warnings.iter().filter_map(|warning| warning["fieldRef"].as_str()).collect();
    let [own, message, other] =
        ["spec.validations[0].expression", "spec.validations[0].messageExpression", "spec.validations[1].expression"];
    assert_eq!(fields, [own, message, other]);
    let told = warnings[0]["warning"].as_str().expect("a text");
    assert!(
        told.starts_with("apps/v1, Kind=Deployment: ERROR: <input>:1:22: found no matching overload for '_>_'"),
        "{told}"
    );
    assert!(told.contains("applied to '(int, string)'") && told.contains("apps/v1, Kind=ReplicaSet: "), "{told}");
}

#[test]
fn a_policy_with_invalid_expressions_is_rejected() {
    let mut causes = Causes::default();
    let spec = json!({
        "matchConditions": [{"name": "a", "expression": "variables.v"}], "variables": [{"name": "v", "expression": "1 +"}],
        "validations": [{"expression": "variables.v > 0"}, {"expression": "params.a"}, {"expression": "1"}],
        "auditAnnotations": [{"key": "k", "valueExpression": "2"}],
    });
    check(&json!({"metadata": {"name": "p"}, "spec": spec}), &mut causes);
    let told: Vec<(String, String)> =
        causes.into_list().into_iter().map(|cause| (cause.field, cause.message)).collect();
    let fields: Vec<&str> = told.iter().map(|(field, _)| field.as_str()).collect();
    assert_eq!(
        fields,
        [
            "spec.matchConditions[0].expression",
            "spec.variables[0].expression",
            "spec.validations[1].expression",
            "spec.validations[2].expression",
            "spec.auditAnnotations[0].valueExpression",
        ],
        "{told:?}"
    );
    assert!(told[2].1.contains("undeclared reference to 'params'"), "{told:?}");
    assert_eq!(told[3].1, "Invalid value: \"1\": must evaluate to bool");
}
