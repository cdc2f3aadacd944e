//! Matches FlowSchemas to find a request's priority level and flow. Pure.

use std::hash::{DefaultHasher, Hash, Hasher};

use axum::http::HeaderValue;
use serde::Deserialize;

use crate::user::{ACCOUNT_USER, User};
use phalanx_api::rbac::Ask;
use phalanx_api::{Object, meta};

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    matching_precedence: i64,
    priority_level_configuration: Named,
    distinguisher_method: Option<Method>,
    rules: Vec<Rule>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Named {
    name: String,
    /// Only for service accounts.
    namespace: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Method {
    r#type: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Rule {
    subjects: Vec<Subject>,
    resource_rules: Vec<Resources>,
    non_resource_rules: Vec<Paths>,
}

/// Exactly one field is set.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Subject {
    user: Option<Named>,
    group: Option<Named>,
    service_account: Option<Named>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Resources {
    verbs: Vec<String>,
    api_groups: Vec<String>,
    resources: Vec<String>,
    cluster_scope: bool,
    namespaces: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Paths {
    verbs: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
}

/// A FlowSchema.
#[derive(Clone, Debug)]
pub struct Schema {
    pub name: String,
    /// The UIDs of the schema and of its priority level. The built-in defaults have none.
    pub uids: Option<[HeaderValue; 2]>,
    spec: Spec,
}

impl Schema {
    /// The name of its priority level.
    pub fn level(&self) -> &str {
        &self.spec.priority_level_configuration.name
    }
}

/// All FlowSchemas, in matching order.
#[derive(Clone, Debug, Default)]
pub struct Schemas(Vec<Schema>);

impl Schemas {
    pub fn of(objects: &[Object], levels: &[Object]) -> Schemas {
        let uid = |object: &Object| HeaderValue::from_str(meta::uid(object)).ok().filter(|uid| !uid.is_empty());
        let read = |object: &Object| {
            let spec = Spec::deserialize(&object["spec"]).ok()?;
            let level = levels.iter().find(|level| meta::name(level) == spec.priority_level_configuration.name);
            let uids = uid(object).zip(level.and_then(uid)).map(<[HeaderValue; 2]>::from);
            Some(Schema { name: meta::name(object).to_owned(), uids, spec })
        };
        let mut schemas: Vec<Schema> = objects.iter().filter_map(read).collect();
        schemas.sort_by(|a, b| {
            a.spec.matching_precedence.cmp(&b.spec.matching_precedence).then_with(|| a.name.cmp(&b.name))
        });
        Schemas(schemas)
    }

    /// The schema of a request, and its flow; `None` when no schema matches.
    pub fn classify(&self, user: &User, ask: &Ask<'_>) -> Option<(&Schema, u64)> {
        let matches = |schema: &&Schema| schema.spec.rules.iter().any(|rule| rule.matches(user, ask));
        let schema = self.0.iter().find(matches)?;
        let whose = match (schema.spec.distinguisher_method.as_ref().map(|of| of.r#type.as_str()), *ask) {
            (Some("ByUser"), _) => user.name.as_str(),
            (Some("ByNamespace"), Ask::Resource { namespace, .. }) => namespace,
            _ => "",
        };
        // The hash is local to this process, so servers need not agree on it.
        let mut flow = DefaultHasher::new();
        (&schema.name, whose).hash(&mut flow);
        Some((schema, flow.finish()))
    }
}

fn has(list: &[String], word: &str) -> bool {
    list.iter().any(|known| known == "*" || known == word)
}

impl Rule {
    fn matches(&self, user: &User, ask: &Ask<'_>) -> bool {
        self.subjects.iter().any(|subject| subject.is(user))
            && match *ask {
                Ask::Path { verb, path } => self.non_resource_rules.iter().any(|rule| {
                    let is = |url: &String| match url.strip_suffix('*') {
                        Some(beginning) => path.starts_with(beginning),
                        None => url == path,
                    };
                    has(&rule.verbs, verb) && rule.non_resource_urls.iter().any(is)
                }),
                Ask::Resource { verb, group, resource, subresource, namespace, .. } => {
                    let part = (!subresource.is_empty()).then(|| format!("{resource}/{subresource}"));
                    let whole = part.as_deref().unwrap_or(resource);
                    self.resource_rules.iter().any(|rule| {
                        let there =
                            if namespace.is_empty() { rule.cluster_scope } else { has(&rule.namespaces, namespace) };
                        there && has(&rule.verbs, verb) && has(&rule.api_groups, group) && has(&rule.resources, whole)
                    })
                }
            }
    }
}

impl Subject {
    fn is(&self, asker: &User) -> bool {
        let named = |wanted: &Named, name: &str| wanted.name == "*" || wanted.name == name;
        if let Some(user) = &self.user {
            return named(user, &asker.name);
        }
        if let Some(group) = &self.group {
            return asker.groups.iter().any(|of| named(group, of));
        }
        let account = asker.name.strip_prefix(ACCOUNT_USER).and_then(|account| account.split_once(':'));
        match (&self.service_account, account) {
            (Some(wanted), Some((namespace, name))) => wanted.namespace == namespace && named(wanted, name),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use phalanx_api::flowcontrol;

    use super::*;

    #[test]
    fn requests_get_kubernetes_default_priority_levels() {
        let schemas = Schemas::of(&flowcontrol::schemas(), &[]);
        let user = |name: &str, group: &str| {
            User { name: name.to_owned(), groups: vec![group.to_owned()], ..User::default() }.known()
        };
        let of = |user: &User, verb: &str, group: &str, whole: &str, namespace: &str| {
            let (resource, subresource) = whole.split_once('/').unwrap_or((whole, ""));
            let ask = Ask::Resource { verb, group, resource, subresource, namespace, name: "" };
            schemas.classify(user, &ask).map(|(schema, flow)| (schema.level().to_owned(), flow)).unwrap()
        };
        let node = user("system:node:n1", "system:nodes");
        assert_eq!(of(&node, "update", "", "nodes/status", "").0, "node-high");
        assert_eq!(of(&node, "get", "", "secrets", "a").0, "system");
        let account = user("system:serviceaccount:kube-system:dns", "system:serviceaccounts");
        assert_eq!(of(&account, "update", "coordination.k8s.io", "leases", "a").0, "leader-election");
        assert_eq!(of(&account, "list", "", "pods", "a").0, "workload-high");
        let account = user("system:serviceaccount:a:b", "system:serviceaccounts");
        assert_eq!(of(&account, "list", "", "pods", "").0, "workload-low");
        assert_eq!(of(&user("admin", "system:masters"), "list", "", "pods", "").0, "exempt");
        let (jane, john) = (user("jane", "people"), user("john", "people"));
        assert_eq!(of(&jane, "list", "", "pods", "").0, "global-default");
        assert_eq!(of(&jane, "list", "", "pods", ""), of(&jane, "get", "apps", "deployments", "b"));
        assert_ne!(of(&jane, "list", "", "pods", ""), of(&john, "list", "", "pods", ""));
        let path = schemas.classify(&jane, &Ask::Path { verb: "get", path: "/readyz" }).unwrap();
        assert_eq!(path.0.level(), "exempt");
        assert!(Schemas::default().classify(&jane, &Ask::Path { verb: "get", path: "/readyz" }).is_none());
    }
}
