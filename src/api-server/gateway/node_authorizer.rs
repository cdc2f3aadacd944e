//! The Kubernetes node authorizer: which API requests a node may make. Pure.
//!
//! It never inspects the content of a write; `NodeRestriction` does that. A decision that depends on the node's pods is
//! returned as a condition, which `authorize` evaluates.
use super::request::{ResourceRequest, Verb};
use phalanx_agent_api::references::Referred;
use phalanx_api::FieldSelector;

/// The namespace of node Leases.
const LEASES: &str = "kube-node-lease";

/// What every node may do: group, resource and verbs. These are the rules of `system:node`, plus the endpoint rules of
/// `system:node-proxier`, because a node is also its own service proxy.
const COMMON_RULES: [(&str, &str, &[Verb]); 5] = [
    ("", "endpoints", &[Verb::Get, Verb::List, Verb::Watch]),
    ("", "events", &[Verb::Create, Verb::Update, Verb::Patch]),
    ("", "services", &[Verb::Get, Verb::List, Verb::Watch]),
    ("discovery.k8s.io", "endpointslices", &[Verb::Get, Verb::List, Verb::Watch]),
    ("node.k8s.io", "runtimeclasses", &[Verb::Get, Verb::List, Verb::Watch]),
];

/// The decision, as far as it follows from the request alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rule {
    Allowed,
    /// With the reason, which may be empty.
    Refused(String),
    /// Allowed if a pod of the node refers to this object.
    Named(Referred, String),
    /// Allowed if a pod of the node uses the claim bound to this PersistentVolume.
    Claimed(String),
    /// Allowed if this pod is bound to the node.
    Bound(String),
}

/// The single object that a request targets, from its path or from the field selector of a list or watch. Selectors are
/// ignored for other verbs: whatever the URL contains, a create has no name that a permission could be limited to.
pub fn name_of<'a>(request: &'a ResourceRequest, field: &'a FieldSelector) -> &'a str {
    match (request.name.as_str(), request.verb) {
        ("", Verb::List | Verb::Watch) => field.required("metadata.name").unwrap_or_default(),
        (name, _) => name,
    }
}

/// `field`: the field selector of a list or a watch.
pub fn rule(node: &str, request: &ResourceRequest, field: &FieldSelector) -> Rule {
    let (group, resource) = (request.kind.group.as_str(), request.kind.plural.as_str());
    let (verb, subresource, name) = (request.verb, request.subresource.as_str(), name_of(request, field));
    let refused = |why: &str| Rule::Refused(why.to_owned());
    let reads = matches!(verb, Verb::Get | Verb::List | Verb::Watch);
    let one = |rule: Rule| if name.is_empty() { refused("No Object name found") } else { rule };
    match (group, resource, subresource) {
        ("", "secrets" | "configmaps", "") => {
            let kind = if resource == "secrets" { Referred::Secret } else { Referred::ConfigMap };
            match (reads, &request.namespace) {
                (false, _) => refused("can only read resources of this type"),
                (true, None) => refused("can only read namespaced object of this type"),
                (true, Some(_)) => one(Rule::Named(kind, name.to_owned())),
            }
        }
        ("", "persistentvolumeclaims" | "persistentvolumes" | "serviceaccounts", "") if verb != Verb::Get => {
            refused("can only get individual resources of this type")
        }
        ("", "persistentvolumeclaims", "") => Rule::Named(Referred::Claim, name.to_owned()),
        ("", "persistentvolumes", "") => Rule::Claimed(name.to_owned()),
        ("", "serviceaccounts", "") => Rule::Named(Referred::Account, name.to_owned()),
        ("", "serviceaccounts", "token") => Rule::Named(Referred::Account, name.to_owned()),
        ("coordination.k8s.io", "leases", "") => match verb {
            Verb::List | Verb::Watch | Verb::DeleteCollection => {
                refused("can only get, create, update, patch, or delete a node lease")
            }
            _ if request.namespace.as_deref() != Some(LEASES) => {
                Rule::Refused(format!("can only access leases in the {LEASES:?} system namespace"))
            }
            // The name is in the body, which is checked later.
            Verb::Create => Rule::Allowed,
            _ if name == node => Rule::Allowed,
            _ => refused("can only access node lease with the same name as the requesting node"),
        },
        ("", "nodes", "") => match verb {
            Verb::Create => Rule::Allowed,
            Verb::Delete | Verb::DeleteCollection => refused(""),
            _ if name == node => Rule::Allowed,
            _ if name.is_empty() => {
                Rule::Refused(format!("node '{node}' cannot read all nodes, only its own Node object"))
            }
            _ if reads => Rule::Refused(format!("node '{node}' cannot read '{name}', only its own Node object")),
            _ => Rule::Refused(format!("node {node:?} is not allowed to modify node {name:?}")),
        },
        ("", "nodes", "status") if matches!(verb, Verb::Update | Verb::Patch) && name == node => Rule::Allowed,
        ("", "pods", "") => match verb {
            Verb::List | Verb::Watch if field.required("spec.nodeName") == Some(node) => Rule::Allowed,
            Verb::List | Verb::Watch if name.is_empty() || request.namespace.is_none() => {
                refused("can only list/watch pods with spec.nodeName field selector")
            }
            Verb::Get | Verb::List | Verb::Watch => Rule::Bound(name.to_owned()),
            // The pod itself is checked later.
            Verb::Create | Verb::Delete => Rule::Allowed,
            _ => refused(""),
        },
        ("", "pods", "status") if matches!(verb, Verb::Update | Verb::Patch) => Rule::Allowed,
        ("", "pods", "eviction") => Rule::Allowed,
        (_, _, "") if COMMON_RULES.iter().any(|row| row.0 == group && row.1 == resource && row.2.contains(&verb)) => {
            Rule::Allowed
        }
        _ => refused(""),
    }
}

#[cfg(test)]
mod tests {
    use hyper::Method;

    use super::super::metrics;
    use super::super::request::{Query, Target, target};
    use super::*;
    use phalanx_api::Kinds;

    /// Parses a line such as `GET pods?watch=1` into a request and its selector.
    fn asked(line: &str) -> (ResourceRequest, FieldSelector) {
        let (method, url) = line.split_once(' ').unwrap();
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        let query = Query::parse(Some(query));
        let kinds = metrics::beside(&Kinds::builtin());
        let grouped = path.split('/').nth(1) == Some("v1") || path.starts_with(metrics::GROUP);
        let path = if grouped { format!("/apis/{path}") } else { format!("/api/v1/{path}") };
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        let Ok(Target::Resource(request)) = target(&kinds, &method, &path, &query) else {
            panic!("{line}: not served")
        };
        let field = FieldSelector::parse(&request.kind, query.text("fieldSelector")).unwrap();
        (request, field)
    }

    fn of(line: &str) -> Rule {
        let (request, field) = asked(line);
        rule("n2", &request, &field)
    }

    #[test]
    fn selector_names_an_object_only_for_list_requests() {
        for (line, name) in [
            ("GET namespaces/a/secrets?fieldSelector=metadata.name%3Ds", "s"),
            ("GET namespaces/a/secrets?watch=1&fieldSelector=metadata.name%3Ds", "s"),
            ("GET namespaces/a/secrets/t?fieldSelector=metadata.name%3Ds", "t"),
            // Full permissions on `s` alone do not allow creating or deleting other objects.
            ("POST namespaces/a/secrets?fieldSelector=metadata.name%3Ds", ""),
            ("DELETE namespaces/a/secrets?fieldSelector=metadata.name%3Ds", ""),
        ] {
            let (request, field) = asked(line);
            assert_eq!(name_of(&request, &field), name, "{line}");
        }
    }

    #[test]
    fn permissions_common_to_all_nodes_and_limited_to_own_node() {
        for line in [
            "GET services",
            "GET services?watch=1",
            "GET namespaces/a/endpoints/web",
            "GET discovery.k8s.io/v1/endpointslices?watch=1",
            "GET node.k8s.io/v1/runtimeclasses",
            "POST namespaces/a/events",
            "PATCH namespaces/a/events/e",
            "POST nodes",
            "GET nodes/n2",
            "GET nodes?fieldSelector=metadata.name%3Dn2&watch=1",
            "PUT nodes/n2",
            "PATCH nodes/n2/status",
            "GET pods?fieldSelector=spec.nodeName%3Dn2",
            "GET namespaces/a/pods?watch=1&fieldSelector=status.phase!%3DFailed,spec.nodeName%3Dn2",
            "POST namespaces/a/pods",
            "DELETE namespaces/a/pods/p",
            "PUT namespaces/a/pods/p/status",
            "POST namespaces/a/pods/p/eviction",
            "POST coordination.k8s.io/v1/namespaces/kube-node-lease/leases",
            "GET coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n2",
            "PUT coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n2",
        ] {
            assert_eq!(of(line), Rule::Allowed, "{line}");
        }
    }

    #[test]
    fn permissions_that_depend_on_the_nodes_pods() {
        let named = |kind: Referred, name: &str| Rule::Named(kind, name.to_owned());
        for (line, rule) in [
            ("GET namespaces/a/secrets/s", named(Referred::Secret, "s")),
            ("GET namespaces/a/secrets?fieldSelector=metadata.name%3Ds", named(Referred::Secret, "s")),
            ("GET namespaces/a/configmaps?watch=1&fieldSelector=metadata.name%3Dm", named(Referred::ConfigMap, "m")),
            ("GET namespaces/a/persistentvolumeclaims/c", named(Referred::Claim, "c")),
            ("GET persistentvolumes/v", Rule::Claimed("v".to_owned())),
            ("GET namespaces/a/serviceaccounts/r", named(Referred::Account, "r")),
            ("POST namespaces/a/serviceaccounts/r/token", named(Referred::Account, "r")),
            ("GET namespaces/a/pods/p", Rule::Bound("p".to_owned())),
            ("GET namespaces/a/pods?fieldSelector=metadata.name%3Dp", Rule::Bound("p".to_owned())),
        ] {
            assert_eq!(of(line), rule, "{line}");
        }
    }

    #[test]
    fn requests_denied_to_every_node() {
        for line in [
            "GET secrets",
            "GET namespaces/a/secrets",
            "GET secrets?fieldSelector=metadata.name%3Ds",
            "GET namespaces/a/secrets?fieldSelector=metadata.name!%3Ds",
            "GET namespaces/a/secrets?fieldSelector=type%3DOpaque",
            "GET secrets?watch=1",
            "POST namespaces/a/secrets",
            "PATCH namespaces/a/secrets/s",
            "DELETE namespaces/a/secrets/s",
            "DELETE namespaces/a/secrets",
            "GET configmaps",
            "PUT namespaces/a/configmaps/m",
            "GET persistentvolumeclaims",
            "GET persistentvolumes",
            "PATCH persistentvolumes/v",
            "PATCH namespaces/a/persistentvolumeclaims/c/status",
            "GET namespaces/a/serviceaccounts",
            "POST namespaces/a/serviceaccounts",
            "GET nodes",
            "GET nodes/n1",
            "PUT nodes/n1",
            "PATCH nodes/n1/status",
            "DELETE nodes/n2",
            "DELETE nodes",
            "GET nodes/n2/proxy/stats/summary",
            "GET pods",
            "GET pods?fieldSelector=spec.nodeName%3Dn1",
            "GET pods?fieldSelector=spec.nodeName!%3Dn2",
            "GET pods?fieldSelector=metadata.name%3Dp",
            "PUT namespaces/a/pods/p",
            "PATCH namespaces/a/pods/p",
            "DELETE namespaces/a/pods",
            "DELETE namespaces/a/pods?fieldSelector=spec.nodeName%3Dn2",
            "GET namespaces/a/pods/p/log",
            "GET namespaces/a/pods/p/exec",
            "POST namespaces/a/pods/p/exec",
            "POST namespaces/a/pods/p/attach",
            "POST namespaces/a/pods/p/portforward",
            "POST namespaces/a/pods/p/binding",
            "PATCH namespaces/a/pods/p/resize",
            "PATCH namespaces/a/pods/p/ephemeralcontainers",
            "GET namespaces/a/pods/p/status",
            "GET coordination.k8s.io/v1/namespaces/kube-node-lease/leases",
            "GET coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n1",
            "DELETE coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n1",
            "POST coordination.k8s.io/v1/namespaces/kube-system/leases",
            "GET namespaces",
            "POST namespaces",
            "PATCH namespaces/a/services/s",
            "GET namespaces/a/events",
            "DELETE namespaces/a/events/e",
            "GET apps/v1/deployments",
            "GET networking.k8s.io/v1/ingresses",
            "GET storage.k8s.io/v1/storageclasses",
            "GET metrics.k8s.io/v1beta1/nodes",
            "GET metrics.k8s.io/v1beta1/pods",
        ] {
            assert!(matches!(of(line), Rule::Refused(_)), "{line}: {:?}", of(line));
        }
    }
}
