//! Admission policies on a real store.

use serde_json::{Value, json};

use super::kinds::define_widgets;
use super::{Cluster, code, config_map, pod};
use crate::*;
use phalanx_api::webhook::{Asked, Operation};
use phalanx_api::{Patch, Reason, Status};
use phalanx_cel::{Decision, Question};

fn object(kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

fn for_config_maps(operations: &[&str]) -> Value {
    json!({"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": operations, "resources": ["configmaps"]}]})
}

/// Creates an object as a user.
pub(super) async fn make(registry: &Registry, object: Value) -> Result<Object, Status> {
    let kind = registry.kind_of(&object).unwrap();
    let user = WriteOptions { by_user: true, ..WriteOptions::default() };
    registry.create(&kind, kind.namespaced.then_some("default"), object, &user).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bound_policy_validates_writes() {
    let cluster = Cluster::start().await;
    let registry = &cluster.registry.asked_by(json!({"username": "ann"}));
    let spec = json!({
        "matchConstraints": for_config_maps(&["CREATE", "UPDATE", "DELETE"]),
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "matchConditions": [{"name": "not-the-rule", "expression": "request.name != 'rule'"}],
        "validations": [
            {"expression": "object == null || params == null || object.data.color == params.data.color", "message": "another color"},
            {"expression": "request.operation != 'DELETE' || request.userInfo.username == 'bob'", "message": "not yours", "reason": "Forbidden"},
        ],
    });
    make(registry, object("ValidatingAdmissionPolicy", "colors", spec)).await.unwrap();
    make(registry, config_map("red", json!({"color": "red"}))).await.unwrap();
    let parameters = json!({"name": "rule", "namespace": "default", "parameterNotFoundAction": "Deny"});
    let binding = json!({"policyName": "colors", "paramRef": parameters, "validationActions": ["Deny", "Audit"]});
    make(registry, object("ValidatingAdmissionPolicyBinding", "here", binding.clone())).await.unwrap();
    let before = make(registry, config_map("a", json!({"color": "blue"}))).await.unwrap_err();
    assert!(before.message.contains("no params found for policy binding"), "{before}");

    // As in Kubernetes, the parameter cannot be created while it is missing, so delete the binding first.
    let bindings = cluster.kind("validatingadmissionpolicybindings");
    registry.delete(&bindings, None, "here", &DeleteOptions::default()).await.unwrap();
    make(registry, config_map("rule", json!({"color": "blue"}))).await.unwrap();
    make(registry, object("ValidatingAdmissionPolicyBinding", "here", binding)).await.unwrap();
    make(registry, config_map("a", json!({"color": "blue"}))).await.unwrap();
    let refused = make(registry, config_map("b", json!({"color": "red"}))).await.unwrap_err();
    let why = "ValidatingAdmissionPolicy 'colors' with binding 'here' denied request: another color";
    assert_eq!(refused.message, format!("configmaps \"b\" is forbidden: {why}"));
    assert_eq!((refused.http_code(), refused.reason), (422, Some(Reason::Invalid)));
    assert!(registry.audit_annotations().contains_key("validation.policy.admission.k8s.io/validation_failure"));
    // The cluster's internal writes bypass policies. Its writes on behalf of users do not.
    cluster.create(config_map("c", json!({"color": "red"}))).await.unwrap();
    let mut owned = config_map("d", json!({"color": "red"}));
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "u", "controller": true});
    owned["metadata"]["ownerReferences"] = json!([owner]);
    assert_eq!(code(cluster.create(owned).await), 422);

    let maps = cluster.kind("configmaps");
    let delete = |registry: Registry| {
        let maps = Arc::clone(&maps);
        async move { registry.delete(&maps, Some("default"), "a", &DeleteOptions::default()).await }
    };
    assert_eq!(code(delete(registry.clone()).await), 403);
    delete(cluster.registry.asked_by(json!({"username": "bob"}))).await.unwrap();
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_can_warn_and_mutate() {
    let cluster = Cluster::start().await;
    let registry = &cluster.registry.asked_by(json!({"username": "ann"}));
    let warning = json!({
        "matchConstraints": for_config_maps(&["CREATE"]),
        "validations": [{"expression": "has(object.metadata.labels)", "message": "no labels"}],
    });
    make(registry, object("ValidatingAdmissionPolicy", "labels", warning)).await.unwrap();
    let binding = json!({"policyName": "labels", "validationActions": ["Warn"]});
    make(registry, object("ValidatingAdmissionPolicyBinding", "b", binding)).await.unwrap();
    make(registry, config_map("a", json!({}))).await.unwrap();
    let told = "Validation failed for ValidatingAdmissionPolicy 'labels' with binding 'b': no labels";
    assert_eq!(registry.warnings(), [told]);

    let expression = "Object{metadata: Object.metadata{labels: {'by': request.userInfo.username}}}";
    let change = json!({
        "matchConstraints": for_config_maps(&["CREATE", "UPDATE"]), "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}}],
    });
    make(registry, object("MutatingAdmissionPolicy", "sign", change)).await.unwrap();
    make(registry, object("MutatingAdmissionPolicyBinding", "b", json!({"policyName": "sign"}))).await.unwrap();
    let registry = &cluster.registry.asked_by(json!({"username": "bob"}));
    let made = make(registry, config_map("b", json!({}))).await.unwrap();
    assert_eq!(made["metadata"]["labels"], json!({"by": "bob"}));
    assert_eq!(registry.warnings(), [""; 0], "it is labelled before it is checked");
    let mut next = registry.get(&cluster.kind("configmaps"), Some("default"), "a").await.unwrap();
    next["data"] = json!({"k": "v"});
    let user = WriteOptions { by_user: true, ..WriteOptions::default() };
    let updated = registry.update(&cluster.kind("configmaps"), Some("default"), "a", None, next, &user).await.unwrap();
    assert_eq!((&updated["metadata"]["labels"], &updated["data"]), (&json!({"by": "bob"}), &json!({"k": "v"})));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_container_that_a_policy_adds_is_admitted_like_the_others() {
    let cluster = Cluster::start().await;
    let registry = &cluster.registry;
    let expression = "[JSONPatch{op: 'add', path: '/spec/containers/-', value: {'name': 'side', 'image': 'side'}}]";
    let change = json!({
        "matchConstraints": {"resourceRules": [
            {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]},
        ]},
        "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": expression}}],
    });
    make(registry, object("MutatingAdmissionPolicy", "side", change)).await.unwrap();
    make(registry, object("MutatingAdmissionPolicyBinding", "side", json!({"policyName": "side"}))).await.unwrap();
    let made = make(registry, pod("p")).await.unwrap();
    let mounts = |at: usize| &made["spec"]["containers"][at]["volumeMounts"];
    assert!(mounts(0).is_array() && mounts(0) == mounts(1), "{made}");
    cluster.end().await;
}

/// A guard that forbids granting read access to Secrets.
struct NoSecrets;

impl Guard for NoSecrets {
    fn write(&self, write: &Write<'_>) -> Result<(), String> {
        let gives = |role: &Object| role["rules"].to_string().contains("secrets");
        if write.new.is_some_and(gives) { Err("it is not yours to give".to_owned()) } else { Ok(()) }
    }

    fn token(&self, _order: &TokenOrder, _pod: Option<&Object>) -> Result<(), String> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutating_policy_cannot_escalate_the_requesters_privileges() {
    let cluster = Cluster::start().await;
    let registry = &cluster.registry;
    let rule = "{'apiGroups': [''], 'resources': ['secrets'], 'verbs': ['get']}";
    let expression = format!("[JSONPatch{{op: 'add', path: '/rules/-', value: {rule}}}]");
    let rules = json!([{
        "apiGroups": ["rbac.authorization.k8s.io"], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"], "resources": ["roles"],
    }]);
    let change = json!({
        "matchConstraints": {"resourceRules": rules}, "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": expression}}],
    });
    make(registry, object("MutatingAdmissionPolicy", "more", change)).await.unwrap();
    make(registry, object("MutatingAdmissionPolicyBinding", "more", json!({"policyName": "more"}))).await.unwrap();
    let role = |name: &str| {
        let rules = json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]);
        json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": name}, "rules": rules})
    };
    let made = make(registry, role("a")).await.unwrap();
    assert_eq!(made["rules"][1]["resources"], json!(["secrets"]));
    assert_eq!(code(make(&registry.guarded(Arc::new(NoSecrets)), role("b")).await), 403);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn namespace_sets_pod_security_level() {
    let cluster = Cluster::start().await;
    let ann = || cluster.registry.asked_by(json!({"username": "ann"}));
    let (namespaces, user) = (cluster.kind("namespaces"), WriteOptions { by_user: true, ..WriteOptions::default() });
    let label = async |registry: &Registry, labels: Value| {
        let patch = Patch::Merge(json!({"metadata": {"labels": labels}}));
        registry.patch(&namespaces, None, "default", None, &patch, &user).await
    };
    make(&ann(), pod("plain")).await.unwrap();
    let refused = label(&ann(), json!({"pod-security.kubernetes.io/enforce": "strict"})).await.unwrap_err();
    let why = "Invalid value: \"strict\": must be one of privileged, baseline, restricted";
    assert!(refused.message.ends_with(why) && refused.http_code() == 422, "{refused}");
    let registry = ann();
    label(&registry, json!({"pod-security.kubernetes.io/enforce": "restricted"})).await.unwrap();
    let told = [
        "existing pods in namespace \"default\" violate the new PodSecurity enforce level \"restricted:latest\"",
        "plain: allowPrivilegeEscalation != false, unrestricted capabilities, runAsNonRoot != true, seccompProfile",
    ];
    assert_eq!(registry.warnings(), told);

    let levels =
        json!({"pod-security.kubernetes.io/enforce": "baseline", "pod-security.kubernetes.io/warn": "restricted"});
    label(&ann(), levels).await.unwrap();
    let mut mighty = pod("mighty");
    mighty["spec"]["hostPID"] = true.into();
    let refused = make(&ann(), mighty.clone()).await.unwrap_err();
    let why = "pods \"mighty\" is forbidden: violates PodSecurity \"baseline:latest\": host namespaces (hostPID=true)";
    assert_eq!((refused.message.as_str(), refused.http_code()), (why, 403));
    assert_eq!(code(cluster.create(mighty.clone()).await), 403, "nor may the cluster's own controllers make it");
    let registry = ann();
    make(&registry, pod("warned")).await.unwrap();
    assert!(
        registry.warnings()[0].starts_with("would violate PodSecurity \"restricted:latest\": allowPrivilegeEscalation")
    );
    let spec = json!({"type": "LoadBalancer", "loadBalancerClass": "phalanx.dev/nodes", "ports": [{"port": 80}]});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec});
    assert_eq!(code(make(&ann(), service).await), 403, "it would get what a hostPort does");
    // A workload that would create such pods is admitted with a warning.
    let registry = ann();
    let template = json!({"metadata": {"labels": {"app": "web"}}, "spec": mighty["spec"]});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"},
        "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": template}});
    make(&registry, deployment).await.unwrap();
    assert!(registry.warnings()[0].contains("host namespaces (hostPID=true)"));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn questionable_writes_return_warnings() {
    let cluster = Cluster::start().await;
    define_widgets(&cluster, json!({"type": "object"})).await;
    let ann = || cluster.registry.asked_by(json!({"username": "ann"}));
    let mut odd = pod("odd");
    odd["spec"]["containers"][0]["env"] = json!([{"name": "A", "value": "1"}, {"name": "A", "value": "2"}]);
    let registry = ann();
    make(&registry, odd).await.unwrap();
    let told = "spec.containers[0].env[1]: hides previous definition of \"A\", which may be dropped when using apply";
    assert_eq!(registry.warnings(), [told]);

    let metadata = json!({"name": "w", "finalizers": ["resources-finalizer.example.org", "example.org/more"]});
    let registry = ann();
    let widget = json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": metadata});
    make(&registry, widget.clone()).await.unwrap();
    let told = registry.warnings();
    assert!(
        told.len() == 1 && told[0].starts_with("metadata.finalizers: \"resources-finalizer.example.org\": prefer"),
        "{told:?}"
    );
    // Violations that existed before are not reported again.
    let (registry, labels) = (ann(), Patch::Merge(json!({"metadata": {"labels": {"a": "b"}}})));
    let user = WriteOptions { by_user: true, ..WriteOptions::default() };
    let kind = registry.kind_of(&widget).unwrap();
    registry.patch(&kind, Some("default"), "w", None, &labels, &user).await.unwrap();
    assert_eq!(registry.warnings(), [""; 0]);
    cluster.end().await;
}

/// Creates a policy with one rule for one resource, and binds it as `binding` specifies.
async fn demand(registry: &Registry, name: &str, resource: &str, operation: &str, mut policy: Value, binding: Value) {
    let group = if resource == "widgets" { "example.org" } else { "" };
    let rule = json!({"apiGroups": [group], "apiVersions": ["v1"], "operations": [operation], "resources": [resource]});
    policy["matchConstraints"] = json!({"resourceRules": [rule]});
    make(registry, object("ValidatingAdmissionPolicy", name, policy)).await.unwrap();
    let mut spec = json!({"policyName": name, "validationActions": ["Deny"]});
    if !binding.is_null() {
        spec["paramRef"] = binding;
    }
    make(registry, object("ValidatingAdmissionPolicyBinding", name, spec)).await.unwrap();
}

fn rule(expression: &str) -> Value {
    json!({"validations": [{"expression": expression}]})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dry_run_lists_objects_a_new_policy_would_reject() {
    let cluster = Cluster::start().await;
    let registry = &cluster.registry.asked_by(json!({"username": "ann"}));
    for (name, color) in [("a", "red"), ("b", "blue")] {
        make(registry, config_map(name, json!({ "color": color }))).await.unwrap();
    }
    demand(registry, "blue", "configmaps", "UPDATE", rule("object.data.color == 'blue'"), Value::Null).await;
    let maps = cluster.kind("configmaps");
    let dry = WriteOptions { by_user: true, dry_run: true, ..WriteOptions::default() };
    let again = async |name: &str| {
        let as_it_is = registry.get(&maps, Some("default"), name).await.unwrap();
        registry.update(&maps, Some("default"), name, None, as_it_is, &dry).await
    };
    assert_eq!(code(again("a").await), 422);
    again("b").await.unwrap();
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_apply_to_evictions_connects_and_last_finalizer_removal() {
    let cluster = Cluster::start().await;
    let registry = &cluster.registry.asked_by(json!({"username": "ann"}));
    let eviction = rule("object.kind == 'Eviction' && request.name != 'keep'");
    demand(registry, "evictions", "pods/eviction", "CREATE", eviction, Value::Null).await;
    demand(registry, "deletions", "pods", "DELETE", rule("request.name == 'keep'"), Value::Null).await;
    let pods = cluster.kind("pods");
    for name in ["keep", "free"] {
        cluster.create(pod(name)).await.unwrap();
    }
    let now = &DeleteOptions::default();
    assert_eq!(code(registry.evict(&pods, "default", "keep", now).await), 422);
    registry.delete(&pods, Some("default"), "keep", now).await.unwrap();
    assert_eq!(code(registry.delete(&pods, Some("default"), "free", now).await), 422);
    registry.evict(&pods, "default", "free", now).await.unwrap();

    let shell = rule("request.kind.kind == 'PodExecOptions' && object.container == 'tools'");
    demand(registry, "shells", "pods/exec", "CONNECT", shell, Value::Null).await;
    let asked = Asked {
        kind: &pods,
        subresource: "exec",
        operation: Operation::Connect,
        namespace: "default",
        name: "p",
        old: None,
        manager: "",
        dry_run: false,
        user: &Value::Null,
    };
    let options = |container: &str| json!({"apiVersion": "v1", "kind": "PodExecOptions", "container": container});
    registry.ask_about(&asked, &options("tools")).await.unwrap();
    assert_eq!(code(registry.ask_about(&asked, &options("web")).await), 422);

    let mut held = config_map("held", json!({}));
    held["metadata"]["finalizers"] = json!(["example.org/hold"]);
    make(registry, held).await.unwrap();
    demand(
        registry,
        "holds",
        "configmaps",
        "UPDATE",
        rule("size(object.metadata.?finalizers.orValue([])) > 0"),
        Value::Null,
    )
    .await;
    let maps = cluster.kind("configmaps");
    let Deleted::Terminating(mut held) = registry.delete(&maps, Some("default"), "held", now).await.unwrap() else {
        panic!("it is held")
    };
    held["metadata"]["finalizers"] = json!([]);
    let user = WriteOptions { by_user: true, ..WriteOptions::default() };
    assert_eq!(code(registry.update(&maps, Some("default"), "held", None, held, &user).await), 422);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parameters_can_be_of_a_custom_kind_and_missing() {
    let cluster = Cluster::start().await;
    let schema = json!({"type": "object", "properties": {"most": {"type": "integer"}}});
    define_widgets(&cluster, schema).await;
    let registry = &cluster.registry.asked_by(json!({"username": "ann"}));
    let mut policy = rule("size(object.data) <= params.most");
    policy["paramKind"] = json!({"apiVersion": "example.org/v1", "kind": "Widget"});
    let parameters = json!({"selector": {}, "parameterNotFoundAction": "Allow"});
    demand(registry, "few", "configmaps", "CREATE", policy, parameters).await;
    let two = json!({"a": "1", "b": "2"});
    make(registry, config_map("free", two.clone())).await.unwrap();
    let widget = |most: u8| {
        let name = format!("most-{most}");
        json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {"name": name}, "most": most})
    };
    make(registry, widget(2)).await.unwrap();
    make(registry, config_map("two", two.clone())).await.unwrap();
    make(registry, widget(1)).await.unwrap();
    assert_eq!(code(make(registry, config_map("three", two)).await), 422);

    // A policy sees an object in the version that it names.
    demand(registry, "old", "widgets", "CREATE", rule("object.apiVersion == 'example.org/v1'"), Value::Null).await;
    let mut newer = widget(3);
    newer["apiVersion"] = "example.org/v2".into();
    make(registry, newer).await.unwrap();
    cluster.end().await;
}

/// May read all ConfigMaps, and the Secret `default/own`.
struct Reader;

impl Guard for Reader {
    fn write(&self, _write: &Write<'_>) -> Result<(), String> {
        Ok(())
    }

    fn token(&self, _order: &TokenOrder, _pod: Option<&Object>) -> Result<(), String> {
        Ok(())
    }

    fn decide(&self, question: &Question) -> Decision {
        let Question { verb, group, resource, namespace, name, .. } = question;
        let is_own = [verb, resource, namespace, name] == ["get", "secrets", "default", "own"];
        Decision { allowed: group.is_empty() && (resource == "configmaps" || is_own), ..Decision::default() }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parameters_need_the_right_to_read_them() {
    let cluster = Cluster::start().await;
    let eve = &cluster.registry.asked_by(json!({"username": "eve"})).guarded_by(Arc::new(Reader));
    let forbidden = |result: Result<Object, Status>, field: &str| {
        let status = result.unwrap_err();
        let expected = format!("{field}: Forbidden: user \"eve\" ");
        assert!(status.http_code() == 422 && status.message.contains(&expected), "{status}");
    };
    let patch = async |kind: &str, name: &str, patch: Value| {
        let kind = cluster.kind(&kind.to_lowercase());
        eve.patch(&kind, None, name, None, &Patch::Merge(patch), &WriteOptions::default()).await
    };
    let mutation = json!({"patchType": "JSONPatch", "jsonPatch": {"expression": "[]"}});
    for (kind, rules, actions) in [
        (
            "ValidatingAdmissionPolicy",
            json!({"validations": [{"expression": "true"}]}),
            json!({"validationActions": ["Deny"]}),
        ),
        ("MutatingAdmissionPolicy", json!({"mutations": [mutation], "reinvocationPolicy": "Never"}), json!({})),
    ] {
        let policy = |name: &str, param_kind: &str| {
            let mut spec = rules.clone();
            spec["matchConstraints"] = for_config_maps(&["CREATE"]);
            spec["paramKind"] = json!({"apiVersion": "v1", "kind": param_kind});
            object(kind, name, spec)
        };
        forbidden(make(eve, policy("secrets", "Secret")).await, "spec.paramKind");
        forbidden(make(eve, policy("later", "Unknown")).await, "spec.paramKind");
        make(eve, policy("maps", "ConfigMap")).await.unwrap();
        forbidden(patch(kind, "maps", json!({"spec": {"paramKind": {"kind": "Secret"}}})).await, "spec.paramKind");
        make(&cluster.registry, policy("secrets", "Secret")).await.unwrap();
        patch(kind, "secrets", json!({"metadata": {"labels": {"a": "b"}}})).await.unwrap();

        let kind = &format!("{kind}Binding");
        let binding = |name: &str, policy: &str, reference: Value| {
            let mut spec = actions.clone();
            (spec["policyName"], spec["paramRef"]) = (policy.into(), reference);
            spec["paramRef"]["parameterNotFoundAction"] = "Allow".into();
            object(kind, name, spec)
        };
        let named = |name: &str| json!({"namespace": "default", "name": name});
        for (policy, reference) in [
            ("secrets", named("other")),
            ("secrets", json!({"name": "own"})),
            ("secrets", json!({"namespace": "default", "selector": {"matchLabels": {"a": "b"}}})),
            ("missing", named("own")),
        ] {
            forbidden(make(eve, binding("b", policy, reference)).await, "spec.paramRef");
        }
        make(eve, binding("own", "secrets", named("own"))).await.unwrap();
        forbidden(patch(kind, "own", json!({"spec": {"paramRef": {"name": "other"}}})).await, "spec.paramRef");
        make(eve, binding("map", "maps", named("other"))).await.unwrap();
        forbidden(patch(kind, "map", json!({"spec": {"policyName": "secrets"}})).await, "spec.paramRef");
    }
    cluster.end().await;
}
