//! The default roles and bindings, and their reconciliation in an existing cluster.
//!
//! The names and permissions are Kubernetes' (`bootstrappolicy`), because charts, operators and users refer to them.
//! The `system:controller:...` roles are omitted: the controllers are not API clients here, so those roles would only
//! grant permissions to unused accounts. The autoscaler is the exception, because it is a client of external metrics
//! API servers. `system:aggregated-metrics-reader` normally comes with metrics-server, which the cluster replaces.

use serde_json::{Value, json};

use super::{GROUP, PolicyRule, aggregated, missing};
use crate::fields::{entries, items};
use crate::kinds::{Access, BUILTIN, KindDef};
use crate::{Object, meta};

/// Set to `false`, this annotation stops a default role or binding from being reconciled.
pub const AUTO_UPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// A rule whose lists are space-separated words. An empty group is the core group.
struct Rule {
    verbs: &'static str,
    groups: &'static str,
    resources: &'static str,
    names: &'static str,
}

const fn rule(verbs: &'static str, groups: &'static str, resources: &'static str) -> Rule {
    Rule { verbs, groups, resources, names: "" }
}

const fn named(verbs: &'static str, groups: &'static str, resources: &'static str, names: &'static str) -> Rule {
    Rule { verbs, groups, resources, names }
}

/// A placeholder for a group whose kinds declare their own access ([`add_kinds`]).
const fn kinds(verbs: &'static str, group: &'static str) -> Rule {
    rule(verbs, group, "")
}

/// A rule for non-resource URLs.
const fn paths(verbs: &'static str, paths: &'static str) -> Rule {
    Rule { verbs, groups: PATHS, resources: paths, names: "" }
}

/// A sentinel group, meaning that the resources are non-resource URLs.
const PATHS: &str = "/";
const READ: &str = "get list watch";
const WRITE: &str = "create delete deletecollection patch update";
const READ_UPDATE: &str = "get list patch update watch";
const READ_WRITE: &str = "create delete deletecollection get list patch update watch";
const TOKEN_REVIEW: Rule = rule("create", "authentication.k8s.io", "tokenreviews");
const ACCESS_REVIEW: Rule = rule("create", "authorization.k8s.io", "subjectaccessreviews");
/// Events exist in both groups.
const CORE_AND_EVENTS: &str = " events.k8s.io";
const EVENTS: Rule = rule("create patch update", CORE_AND_EVENTS, "events");
const SIGNING: &str = "certificates.k8s.io";

/// The aggregated roles, each after the roles that it includes.
const GATHERING: [(&str, &str); 3] = [("view", "edit"), ("edit", "admin"), ("admin", "")];

/// Each role's name, which of `admin`, `edit` and `view` it aggregates into, and its rules.
const ROLES: &[(&str, &str, &[Rule])] = &[
    ("cluster-admin", "", &[rule("*", "*", "*"), paths("*", "*")]),
    (
        "system:discovery",
        "",
        &[paths(
            "get",
            "/.well-known /.well-known/* /api /api/* /apis /apis/* /healthz /livez /openapi /openapi/* /readyz /version /version/",
        )],
    ),
    ("system:public-info-viewer", "", &[paths("get", "/healthz /livez /readyz /version /version/")]),
    (
        "system:monitoring",
        "",
        &[paths("get", "/healthz /healthz/* /livez /livez/* /metrics /metrics/slis /readyz /readyz/*")],
    ),
    (
        "system:basic-user",
        "",
        &[
            rule("create", "authorization.k8s.io", "selfsubjectaccessreviews selfsubjectrulesreviews"),
            rule("create", "authentication.k8s.io", "selfsubjectreviews"),
        ],
    ),
    (
        "system:aggregate-to-admin",
        "admin",
        &[
            rule("create", "authorization.k8s.io", "localsubjectaccessreviews"),
            rule(READ_WRITE, GROUP, "rolebindings roles"),
        ],
    ),
    (
        "system:aggregate-to-edit",
        "edit",
        &[
            // Reading these allows changes or impersonation.
            rule(READ, "", "pods/attach pods/exec pods/portforward pods/proxy secrets services/proxy"),
            rule("impersonate", "", "serviceaccounts"),
            rule(WRITE, "", "pods pods/attach pods/exec pods/portforward pods/proxy"),
            rule("create", "", "pods/eviction serviceaccounts/token"),
            rule(
                WRITE,
                "",
                "configmaps persistentvolumeclaims replicationcontrollers replicationcontrollers/scale secrets serviceaccounts services services/proxy",
            ),
            rule(WRITE, CORE_AND_EVENTS, "events"),
            // The group's kinds are added to this rule.
            rule(WRITE, "apps", "deployments/rollback"),
            kinds(WRITE, "autoscaling"),
            kinds(WRITE, "batch"),
            rule(
                WRITE,
                "extensions",
                "daemonsets deployments deployments/rollback deployments/scale ingresses networkpolicies replicasets replicasets/scale replicationcontrollers/scale",
            ),
            kinds(WRITE, "policy"),
            kinds(WRITE, "networking.k8s.io"),
            rule(READ_WRITE, "coordination.k8s.io", "leases"),
            kinds(WRITE, "resource.k8s.io"),
        ],
    ),
    (
        "system:aggregate-to-view",
        "view",
        &[
            rule(
                READ,
                "",
                "configmaps endpoints persistentvolumeclaims persistentvolumeclaims/status pods replicationcontrollers replicationcontrollers/scale serviceaccounts services services/status",
            ),
            rule(
                READ,
                "",
                "bindings limitranges namespaces/status pods/log pods/status replicationcontrollers/status resourcequotas resourcequotas/status",
            ),
            // Within a namespace, this covers only that namespace.
            rule(READ, "", "namespaces"),
            rule(READ, CORE_AND_EVENTS, "events"),
            kinds(READ, "discovery.k8s.io"),
            kinds(READ, "apps"),
            kinds(READ, "autoscaling"),
            kinds(READ, "batch"),
            rule(
                READ,
                "extensions",
                "daemonsets daemonsets/status deployments deployments/scale deployments/status ingresses ingresses/status networkpolicies replicasets replicasets/scale replicasets/status replicationcontrollers/scale",
            ),
            kinds(READ, "policy"),
            kinds(READ, "networking.k8s.io"),
            kinds(READ, "resource.k8s.io"),
        ],
    ),
    ("system:aggregated-metrics-reader", "admin edit view", &[rule(READ, "metrics.k8s.io", "nodes pods")]),
    ("system:heapster", "", &[rule(READ, "", "events namespaces nodes pods"), rule(READ, "extensions", "deployments")]),
    ("system:auth-delegator", "", &[TOKEN_REVIEW, ACCESS_REVIEW]),
    ("system:kube-aggregator", "", &[rule(READ, "", "endpoints services")]),
    ("system:kube-dns", "", &[rule("list watch", "", "endpoints services")]),
    (
        "system:controller:horizontal-pod-autoscaler",
        "",
        &[rule("get list", "custom.metrics.k8s.io external.metrics.k8s.io", "*")],
    ),
    (
        "system:service-account-issuer-discovery",
        "",
        &[paths(
            "get",
            "/.well-known/openid-configuration /.well-known/openid-configuration/ /openid/v1/jwks /openid/v1/jwks/",
        )],
    ),
    // ---- nodes -----------------------------------------------------------------------------------------------------------------
    // Not bound to any subject: a node's permissions depend on its pods, which the node authorizer tracks.
    (
        "system:node",
        "",
        &[
            TOKEN_REVIEW,
            rule("create", "authorization.k8s.io", "localsubjectaccessreviews subjectaccessreviews"),
            rule(READ, "", "services"),
            rule("create get list watch", "", "nodes"),
            rule("patch update", "", "nodes nodes/status"),
            rule("create patch update", "", "events"),
            rule("create delete get list watch", "", "pods"),
            rule("patch update", "", "pods/status"),
            rule("create", "", "pods/eviction serviceaccounts/token"),
            rule(READ, "", "configmaps secrets"),
            rule("get", "", "endpoints persistentvolumeclaims persistentvolumes"),
            rule("get patch update", "", "persistentvolumeclaims/status"),
            rule("create get list watch", SIGNING, "certificatesigningrequests"),
            rule("create delete get patch update", "coordination.k8s.io", "leases"),
            rule("get", "storage.k8s.io", "volumeattachments"),
            rule(READ, "storage.k8s.io", "csidrivers"),
            rule("create delete get patch update", "storage.k8s.io", "csinodes"),
            rule(READ, "node.k8s.io", "runtimeclasses"),
        ],
    ),
    ("system:node-bootstrapper", "", &[rule("create get list watch", SIGNING, "certificatesigningrequests")]),
    ("system:node-problem-detector", "", &[rule("get", "", "nodes"), rule("patch", "", "nodes/status"), EVENTS]),
    (
        "system:node-proxier",
        "",
        &[
            rule("list watch", "", "endpoints services"),
            rule(READ, "", "nodes"),
            EVENTS,
            rule("list watch", "discovery.k8s.io", "endpointslices"),
            rule("list watch", "networking.k8s.io", "servicecidrs"),
        ],
    ),
    (
        "system:kubelet-api-admin",
        "",
        &[
            rule(READ, "", "nodes"),
            rule("proxy", "", "nodes"),
            rule("*", "", "nodes/configz nodes/healthz nodes/log nodes/metrics nodes/pods nodes/proxy nodes/stats"),
        ],
    ),
    // ---- certificates ----------------------------------------------------------------------------------------------------------
    (
        "system:certificates.k8s.io:certificatesigningrequests:nodeclient",
        "",
        &[rule("create", SIGNING, "certificatesigningrequests/nodeclient")],
    ),
    (
        "system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
        "",
        &[rule("create", SIGNING, "certificatesigningrequests/selfnodeclient")],
    ),
    (
        "system:certificates.k8s.io:legacy-unknown-approver",
        "",
        &[named("approve", SIGNING, "signers", "kubernetes.io/legacy-unknown")],
    ),
    (
        "system:certificates.k8s.io:kubelet-serving-approver",
        "",
        &[named("approve", SIGNING, "signers", "kubernetes.io/kubelet-serving")],
    ),
    (
        "system:certificates.k8s.io:kube-apiserver-client-approver",
        "",
        &[named("approve", SIGNING, "signers", "kubernetes.io/kube-apiserver-client")],
    ),
    (
        "system:certificates.k8s.io:kube-apiserver-client-kubelet-approver",
        "",
        &[named("approve", SIGNING, "signers", "kubernetes.io/kube-apiserver-client-kubelet")],
    ),
    // ---- external components ----
    (
        "system:kube-controller-manager",
        "",
        &[
            EVENTS,
            rule("create", "coordination.k8s.io", "leases"),
            named("get update", "coordination.k8s.io", "leases", "kube-controller-manager"),
            rule("create", "", "secrets serviceaccounts serviceaccounts/token"),
            rule("delete", "", "secrets"),
            rule("get", "", "configmaps namespaces secrets serviceaccounts"),
            rule("update", "", "secrets serviceaccounts"),
            TOKEN_REVIEW,
            ACCESS_REVIEW,
            rule("list watch", "*", "*"),
        ],
    ),
    // Custom schedulers are bound to these two roles.
    (
        "system:kube-scheduler",
        "",
        &[
            EVENTS,
            rule("create", "coordination.k8s.io", "leases"),
            named("get list update watch", "coordination.k8s.io", "leases", "kube-scheduler"),
            rule(READ_WRITE, "coordination.k8s.io", "leasecandidates"),
            rule(READ, "", "nodes"),
            rule("delete get list watch", "", "pods"),
            rule("create", "", "bindings pods/binding"),
            rule("patch update", "", "pods/status"),
            rule(READ, "", "namespaces persistentvolumeclaims persistentvolumes replicationcontrollers services"),
            rule(READ, "apps extensions", "replicasets"),
            rule(READ, "apps", "statefulsets"),
            rule(READ, "policy", "poddisruptionbudgets"),
            TOKEN_REVIEW,
            ACCESS_REVIEW,
            rule(READ, "storage.k8s.io", "csidrivers csinodes csistoragecapacities volumeattachments"),
            rule(READ, "resource.k8s.io", "deviceclasses resourceslices"),
            rule(READ_UPDATE, "resource.k8s.io", "resourceclaims resourceclaims/status"),
            rule(READ_UPDATE, "", "pods/finalizers"),
        ],
    ),
    (
        "system:volume-scheduler",
        "",
        &[
            rule(READ_UPDATE, "", "persistentvolumeclaims persistentvolumes"),
            rule(READ, "storage.k8s.io", "storageclasses"),
        ],
    ),
    (
        "system:persistent-volume-provisioner",
        "",
        &[
            rule("create delete get list watch", "", "persistentvolumes"),
            rule("get list update watch", "", "persistentvolumeclaims"),
            rule(READ, "storage.k8s.io", "storageclasses"),
            rule("watch", "", "events"),
            EVENTS,
        ],
    ),
];

/// A subject: its kind, its name, and for a ServiceAccount its namespace.
type Named = (&'static str, &'static str, &'static str);

/// ClusterRoles that are bound by default, and their subjects.
const BINDINGS: &[(&str, &[Named])] = &[
    ("cluster-admin", &[("Group", "system:masters", "")]),
    ("system:discovery", &[("Group", "system:authenticated", "")]),
    ("system:basic-user", &[("Group", "system:authenticated", "")]),
    ("system:public-info-viewer", &[("Group", "system:authenticated", ""), ("Group", "system:unauthenticated", "")]),
    ("system:monitoring", &[("Group", "system:monitoring", "")]),
    ("system:service-account-issuer-discovery", &[("Group", "system:serviceaccounts", "")]),
    ("system:node", &[]),
    ("system:node-proxier", &[("User", "system:kube-proxy", "")]),
    ("system:kube-controller-manager", &[("User", "system:kube-controller-manager", "")]),
    ("system:kube-scheduler", &[("User", "system:kube-scheduler", "")]),
    ("system:volume-scheduler", &[("User", "system:kube-scheduler", "")]),
    ("system:kube-dns", &[("ServiceAccount", "kube-dns", "kube-system")]),
    ("system:controller:horizontal-pod-autoscaler", &[("ServiceAccount", "horizontal-pod-autoscaler", "kube-system")]),
];

/// The ConfigMap from which extension API servers learn which CAs and headers to trust.
const AUTHENTICATION: &str = "extension-apiserver-authentication";

fn words(text: &str) -> Vec<String> {
    text.split(' ').map(str::to_owned).collect()
}

/// Like [`words`], but an empty string yields no words.
fn words_if_any(text: &str) -> Vec<String> {
    if text.is_empty() { Vec::new() } else { words(text) }
}

impl Rule {
    fn whole(&self) -> PolicyRule {
        if self.groups == PATHS {
            return PolicyRule {
                verbs: words(self.verbs),
                non_resource_urls: words(self.resources),
                ..PolicyRule::default()
            };
        }
        PolicyRule {
            verbs: words(self.verbs),
            api_groups: words(self.groups),
            resources: words_if_any(self.resources),
            resource_names: words_if_any(self.names),
            ..PolicyRule::default()
        }
    }
}

fn object(kind: &str, name: &str) -> Object {
    json!({
        "apiVersion": format!("{GROUP}/v1"),
        "kind": kind,
        "metadata": {
            "name": name,
            "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"},
            "annotations": {AUTO_UPDATE: "true"},
        },
    })
}

fn joins(object: &mut Object, roles: &str) {
    for role in roles.split(' ').filter(|role| !role.is_empty()) {
        object["metadata"]["labels"][format!("{GROUP}/aggregate-to-{role}")] = "true".into();
    }
}

/// Adds the kinds in `all` that `view` may read or `edit` may write, according to [`KindDef::access`]. Each joins its
/// group's rule with these verbs, or a new rule at the end.
fn add_kinds(rules: &mut Vec<PolicyRule>, verbs: &'static str, all: &[&KindDef]) {
    let is_reading = verbs == READ;
    let is_in = |access: Access| access == Access::Write || (is_reading && access == Access::Read);
    for kind in all.iter().filter(|kind| is_in(kind.access)) {
        let empty = kinds(verbs, kind.group).whole();
        let known = rules.iter().position(|rule| rule.verbs == empty.verbs && rule.api_groups == empty.api_groups);
        let at = known.unwrap_or_else(|| {
            rules.push(empty);
            rules.len() - 1
        });
        // Only controllers may write a status.
        let parts = [("", true), ("/scale", kind.has_scale), ("/status", kind.has_status && is_reading)];
        let resources = &mut rules[at].resources;
        resources.extend(parts.into_iter().filter(|(_, has)| *has).map(|(part, _)| [kind.plural, part].concat()));
        resources.sort();
        // Two versions of a kind are one resource.
        resources.dedup();
    }
}

/// All default roles and bindings, as they are created in a new cluster.
pub fn objects() -> Vec<Object> {
    let mut all: Vec<Object> = ROLES
        .iter()
        .map(|(name, joined, rules)| {
            let mut made = object("ClusterRole", name);
            joins(&mut made, joined);
            let mut rules: Vec<PolicyRule> = rules.iter().map(Rule::whole).collect();
            match *joined {
                "view" => add_kinds(&mut rules, READ, BUILTIN),
                "edit" => add_kinds(&mut rules, WRITE, BUILTIN),
                _ => {}
            }
            made["rules"] = rules.iter().map(PolicyRule::to_value).collect();
            made
        })
        .collect();
    for (name, joined) in GATHERING {
        let mut made = object("ClusterRole", name);
        joins(&mut made, joined);
        let label = format!("{GROUP}/aggregate-to-{name}");
        made["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {label: "true"}}]});
        // Aggregate the rules now. The controller maintains them afterwards.
        made["rules"] = aggregated(&made, &all).unwrap_or_default().into();
        all.push(made);
    }
    for (name, subjects) in BINDINGS {
        let mut made = object("ClusterRoleBinding", name);
        made["roleRef"] = json!({"apiGroup": GROUP, "kind": "ClusterRole", "name": name});
        if !subjects.is_empty() {
            made["subjects"] = subjects.iter().map(named_subject).collect();
        }
        all.push(made);
    }
    let reader = format!("{AUTHENTICATION}-reader");
    let mut made = object("Role", &reader);
    meta::set_text(&mut made, "namespace", "kube-system");
    made["rules"] = json!([named(READ, "", "configmaps", AUTHENTICATION).whole().to_value()]);
    all.push(made);
    let mut made = object("RoleBinding", &format!("system::{reader}"));
    meta::set_text(&mut made, "namespace", "kube-system");
    made["roleRef"] = json!({"apiGroup": GROUP, "kind": "Role", "name": reader});
    let users = ["system:kube-controller-manager", "system:kube-scheduler"];
    made["subjects"] = users.map(|user| named_subject(&("User", user, ""))).into();
    all.push(made);
    all
}

fn named_subject((kind, name, namespace): &Named) -> Value {
    match *kind {
        "ServiceAccount" => json!({"kind": kind, "name": name, "namespace": namespace}),
        _ => json!({"apiGroup": GROUP, "kind": kind, "name": name}),
    }
}

/// Adds what a default role or binding is missing, and keeps users' additions. Returns `None` if nothing is missing, if
/// it opts out, or if the binding now references another role, which the default subjects must not get.
pub fn updated(present: &Object, default: &Object) -> Option<Object> {
    if meta::annotation(present, AUTO_UPDATE) == Some("false") || meta::is_terminating(present) {
        return None;
    }
    if present["roleRef"] != default["roleRef"] {
        return None;
    }
    let mut next = present.clone();
    for field in ["annotations", "labels"] {
        let lacking: Vec<_> = entries(&default["metadata"][field])
            .iter()
            .filter(|(key, _)| present["metadata"][field].get(key).is_none())
            .collect();
        for (key, value) in lacking {
            next["metadata"][field][key] = value.clone();
        }
    }
    let mut add = |list: &str, lacking: Vec<Value>| {
        if !lacking.is_empty() {
            next[list] = items(&present[list]).iter().cloned().chain(lacking).collect();
        }
    };
    if default["roleRef"].is_object() {
        let known = items(&present["subjects"]);
        add("subjects", items(&default["subjects"]).iter().filter(|one| !known.contains(one)).cloned().collect());
    } else if default["aggregationRule"].is_null() {
        let lacking = missing(&PolicyRule::all_of(present), &PolicyRule::all_of(default));
        let lacks = |rule: &&Value| {
            let rule = PolicyRule::of(rule);
            lacking.iter().any(|right| missing(std::slice::from_ref(&rule), std::slice::from_ref(right)).is_empty())
        };
        // Add whole rules, so that they stay readable.
        add("rules", items(&default["rules"]).iter().filter(lacks).cloned().collect());
    } else if present["aggregationRule"].is_null() {
        next["aggregationRule"] = default["aggregationRule"].clone();
    }
    (next != *present).then_some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_of_a_new_api_group_get_an_appended_rule() {
        let boat = KindDef {
            access: Access::Write,
            has_status: true,
            has_scale: true,
            ..KindDef::new("example.org", "v1", "Boat", "boats")
        };
        let crew = KindDef { access: Access::Read, ..KindDef::new("example.org", "v1", "Crew", "crews") };
        let added = |verbs: &'static str| {
            let mut rules = vec![rule(verbs, "apps", "deployments").whole()];
            add_kinds(&mut rules, verbs, &[&crew, &boat]);
            rules.split_off(1)
        };
        assert_eq!(added(READ), [rule(READ, "example.org", "boats boats/scale boats/status crews").whole()]);
        assert_eq!(added(WRITE), [rule(WRITE, "example.org", "boats boats/scale").whole()]);
    }
}
