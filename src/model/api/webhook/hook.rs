//! One webhook of a configuration: which requests it matches, and how to reach it.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::fields::{has, items, text, text_or, words};
use crate::policy::Conditions;
use crate::{Kind, LabelSelector, Object, meta};

/// The default timeout, as in Kubernetes.
const TIMEOUT_S: u64 = 10;
/// The default Service port.
const HTTPS_PORT: u16 = 443;
/// The supported AdmissionReview versions.
const VERSIONS: [&str; 2] = ["v1", "v1beta1"];

/// An admission operation, as rules name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Create,
    Update,
    Delete,
    Connect,
}

impl Operation {
    pub fn as_str(self) -> &'static str {
        match self {
            Operation::Create => "CREATE",
            Operation::Update => "UPDATE",
            Operation::Delete => "DELETE",
            Operation::Connect => "CONNECT",
        }
    }

    /// The kind of the options that such a request has.
    pub(crate) fn options(self) -> Option<&'static str> {
        match self {
            Operation::Create => Some("CreateOptions"),
            Operation::Update => Some("UpdateOptions"),
            Operation::Delete => Some("DeleteOptions"),
            Operation::Connect => None,
        }
    }
}

/// The attributes of an admission request. The new object is passed separately, because webhooks may change it.
#[derive(Clone, Copy, Debug)]
pub struct Asked<'a> {
    pub kind: &'a Kind,
    /// Empty for the object itself.
    pub subresource: &'a str,
    pub operation: Operation,
    /// Empty for cluster-scoped objects.
    pub namespace: &'a str,
    pub name: &'a str,
    /// The current object.
    pub old: Option<&'a Object>,
    /// The `fieldManager` parameter; may be empty.
    pub manager: &'a str,
    pub dry_run: bool,
    /// Kubernetes' `UserInfo`.
    pub user: &'a Value,
}

impl Asked<'_> {
    fn is_namespace(&self) -> bool {
        self.kind.is("", "Namespace")
    }

    /// The request's namespace. For a Namespace, that is its own name.
    pub fn place(&self) -> &str {
        if self.is_namespace() { self.name } else { self.namespace }
    }
}

/// The address of a webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    Url(String),
    Service {
        namespace: String,
        name: String,
        port: u16,
        /// Starts with a slash, or is empty.
        path: String,
    },
}

/// A webhook's address, and the CAs that verify its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Client {
    pub target: Target,
    /// PEM. If empty, the system's trusted roots are used.
    pub authorities: Vec<u8>,
}

impl Client {
    /// Parses a `clientConfig`.
    pub fn of(config: &Value) -> Client {
        let service = &config["service"];
        let target = match config["url"].as_str() {
            Some(url) => Target::Url(url.to_owned()),
            None => {
                let port = service["port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or(HTTPS_PORT);
                let path = text(service, "path").trim_start_matches('/');
                let path = if path.is_empty() { String::new() } else { format!("/{path}") };
                let part = |field: &str| text(service, field).to_owned();
                Target::Service { namespace: part("namespace"), name: part("name"), port, path }
            }
        };
        // Validation rejects invalid base64. If it is stored anyway, it verifies no certificate.
        let authorities = text(config, "caBundle");
        let authorities = STANDARD.decode(authorities).unwrap_or_else(|_| authorities.as_bytes().to_vec());
        Client { target, authorities }
    }

    /// The URL for messages.
    pub fn url(&self) -> String {
        match &self.target {
            Target::Url(url) => url.clone(),
            Target::Service { namespace, name, port, path } => format!("https://{name}.{namespace}.svc:{port}{path}"),
        }
    }
}

/// `operations`, `apiGroups`, `apiVersions`, `resources` and `scope` of a rule.
#[derive(Clone, Debug)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    resources: Vec<String>,
    scope: String,
}

impl Rule {
    fn of(rule: &Value) -> Rule {
        Rule {
            operations: words(&rule["operations"]),
            groups: words(&rule["apiGroups"]),
            versions: words(&rule["apiVersions"]),
            resources: words(&rule["resources"]),
            scope: text_or(&rule["scope"], "*").to_owned(),
        }
    }

    /// Whether the rule would match the request if its kind were `kind`.
    fn is_for(&self, asked: &Asked<'_>, kind: &Kind) -> bool {
        let in_none = asked.is_namespace() || asked.namespace.is_empty();
        let in_scope = match self.scope.as_str() {
            "Namespaced" => !in_none,
            "Cluster" => in_none,
            _ => true,
        };
        let mut resources = self.resources.iter().map(|named| named.split_once('/').unwrap_or((named.as_str(), "")));
        in_scope
            && has(&self.operations, asked.operation.as_str())
            && has(&self.groups, &kind.group)
            && has(&self.versions, &kind.version)
            && resources.any(|(resource, part)| {
                (resource == "*" || resource == kind.plural) && (part == "*" || part == asked.subresource)
            })
    }
}

/// A parsed admission webhook.
#[derive(Clone, Debug)]
pub struct Hook {
    pub name: String,
    pub client: Client,
    pub timeout: Duration,
    /// `failurePolicy: Ignore`: the request proceeds if the webhook cannot be called.
    pub is_optional: bool,
    /// `reinvocationPolicy: IfNeeded`: the webhook is called again after later mutations.
    pub again: bool,
    /// The webhook may be called for dry runs.
    pub is_dry: bool,
    /// The first AdmissionReview version that both the webhook and this program support.
    pub version: &'static str,
    /// `matchConditions`. Validation rejects conditions that do not compile, so any such ones are omitted here.
    pub conditions: Arc<Conditions>,
    is_exact: bool,
    rules: Vec<Rule>,
    namespaces: LabelSelector,
    objects: LabelSelector,
}

impl Hook {
    /// The webhooks of a configuration, in their order.
    pub fn all(configuration: &Object) -> Vec<Arc<Hook>> {
        items(&configuration["webhooks"]).iter().map(|hook| Arc::new(Hook::of(hook))).collect()
    }

    fn of(hook: &Value) -> Hook {
        // A missing or invalid selector matches everything, so that the webhook is not bypassed.
        let selector = |field: &str| match &hook[field] {
            Value::Null => LabelSelector::default(),
            selector => LabelSelector::from_object(selector).unwrap_or_default(),
        };
        let spoken = words(&hook["admissionReviewVersions"]);
        let version = spoken.iter().find_map(|word| VERSIONS.into_iter().find(|version| version == word));
        Hook {
            name: text(hook, "name").to_owned(),
            client: Client::of(&hook["clientConfig"]),
            timeout: Duration::from_secs(hook["timeoutSeconds"].as_u64().unwrap_or(TIMEOUT_S)),
            is_optional: hook["failurePolicy"] == "Ignore",
            again: hook["reinvocationPolicy"] == "IfNeeded",
            is_dry: matches!(text(hook, "sideEffects"), "None" | "NoneOnDryRun"),
            version: version.unwrap_or(VERSIONS[0]),
            conditions: Arc::new(Conditions::new(&hook["matchConditions"], "matchConditions").0),
            is_exact: hook["matchPolicy"] == "Exact",
            rules: items(&hook["rules"]).iter().map(Rule::of).collect(),
            namespaces: selector("namespaceSelector"),
            objects: selector("objectSelector"),
        }
    }

    /// The version in which the request matches the webhook's rules, or `None` if it does not. `versions` are the
    /// kind's equivalent versions.
    pub fn wants<'k>(&self, asked: &Asked<'k>, versions: &'k [Arc<Kind>]) -> Option<&'k Kind> {
        let is_for = |kind: &Kind| self.rules.iter().any(|rule| rule.is_for(asked, kind));
        if is_for(asked.kind) {
            return Some(asked.kind);
        }
        if self.is_exact {
            return None;
        }
        versions.iter().map(|kind| &**kind).find(|kind| is_for(kind))
    }

    /// Whether the object selector matches the new or the old object.
    pub fn selects(&self, asked: &Asked<'_>, new: Option<&Object>) -> bool {
        let selects = |object: &Object| !object["metadata"].is_null() && self.objects.matches(meta::labels(object));
        self.objects.is_empty() || new.is_some_and(selects) || asked.old.is_some_and(selects)
    }

    /// Whether the namespace selector applies to the request. It never excludes cluster-scoped objects.
    pub fn minds_namespace(&self, asked: &Asked<'_>) -> bool {
        !self.namespaces.is_empty() && (asked.is_namespace() || !asked.namespace.is_empty())
    }

    /// Whether the namespace selector matches this namespace.
    pub fn selects_namespace(&self, namespace: &Object) -> bool {
        self.namespaces.matches(meta::labels(namespace))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Kinds;

    fn hook(change: Value) -> Hook {
        let mut hook = json!({
            "name": "a.example.org", "sideEffects": "None", "admissionReviewVersions": ["v2", "v1beta1", "v1"],
            "clientConfig": {"service": {"namespace": "ops", "name": "guard", "path": "/ask"}, "caBundle": "eA=="},
            "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}],
        });
        for (field, value) in change.as_object().expect("a map") {
            hook[field] = value.clone();
        }
        Hook::of(&hook)
    }

    fn rule(group: &str, version: &str, resource: &str, scope: &str) -> Value {
        json!({"rules": [{
            "operations": ["*"], "apiGroups": [group], "apiVersions": [version], "resources": [resource], "scope": scope,
        }]})
    }

    fn asked<'a>(kind: &'a Kind, subresource: &'a str, old: Option<&'a Object>) -> Asked<'a> {
        let namespace = if kind.namespaced { "default" } else { "" };
        let (operation, user) = (Operation::Create, &Value::Null);
        Asked { kind, subresource, operation, namespace, name: "x", old, manager: "", dry_run: false, user }
    }

    #[test]
    fn rules_match_resources_as_in_kubernetes() {
        let kinds = Kinds::builtin();
        for (resource, scope, kind, subresource, matches) in [
            ("pods", "*", "Pod", "", true),
            ("pods", "*", "Pod", "status", false),
            ("*", "*", "Pod", "", true),
            ("*", "*", "Pod", "exec", false),
            ("*/*", "*", "Pod", "exec", true),
            ("*/*", "*", "Pod", "", true),
            ("pods/*", "*", "Pod", "exec", true),
            ("*/exec", "*", "Pod", "exec", true),
            ("configmaps", "*", "Pod", "", false),
            ("*", "Namespaced", "Pod", "", true),
            ("*", "Cluster", "Pod", "", false),
            ("*", "Cluster", "Namespace", "", true),
            ("*", "Namespaced", "Namespace", "", false),
            ("*", "Namespaced", "Node", "", false),
        ] {
            let kind = kinds.by_kind("", "v1", kind).expect("served");
            let wanted = hook(rule("", "v1", resource, scope)).wants(&asked(kind, subresource, None), &[]).is_some();
            assert_eq!(wanted, matches, "{resource} {scope} {} {subresource}", kind.kind);
        }
    }

    #[test]
    fn equivalent_versions_match_unless_the_match_policy_is_exact() {
        let kinds = Kinds::builtin();
        let v1 = kinds.by_kind("autoscaling", "v1", "HorizontalPodAutoscaler").expect("served");
        let others = [kinds.by_kind("autoscaling", "v2", "HorizontalPodAutoscaler").expect("served").clone()];
        let mut rules = rule("autoscaling", "v2", "horizontalpodautoscalers", "*");
        let seen =
            |rules: &Value| hook(rules.clone()).wants(&asked(v1, "", None), &others).map(|kind| kind.version.clone());
        assert_eq!(seen(&rules).as_deref(), Some("v2"));
        rules["matchPolicy"] = "Exact".into();
        assert_eq!(seen(&rules), None);
    }

    #[test]
    fn the_object_selector_matches_old_or_new_labels() {
        let kinds = Kinds::builtin();
        let kind = kinds.by_kind("", "v1", "Pod").expect("served");
        let labelled = |value: &str| json!({"metadata": {"labels": {"app": value}}});
        let (web, db) = (labelled("web"), labelled("db"));
        let hook = hook(json!({"objectSelector": {"matchLabels": {"app": "web"}}}));
        assert!(hook.selects(&asked(kind, "", None), Some(&web)));
        assert!(!hook.selects(&asked(kind, "", None), Some(&db)));
        assert!(hook.selects(&asked(kind, "", Some(&web)), Some(&db)), "it was selected");
        assert!(!hook.selects(&asked(kind, "exec", None), Some(&json!({"command": ["sh"]}))), "it has no labels");
    }

    #[test]
    fn the_namespace_selector_ignores_cluster_scoped_objects() {
        let kinds = Kinds::builtin();
        let minds =
            |hook: &Hook, kind: &str| hook.minds_namespace(&asked(kinds.by_any_name(kind).expect("served"), "", None));
        let all = hook(json!({"namespaceSelector": {}}));
        assert!(!minds(&all, "pod"));
        let some =
            hook(json!({"namespaceSelector": {"matchExpressions": [{"key": "skip", "operator": "DoesNotExist"}]}}));
        assert!(minds(&some, "pod") && minds(&some, "namespace") && !minds(&some, "node"));
        assert!(some.selects_namespace(&json!({"metadata": {"name": "a"}})));
        assert!(!some.selects_namespace(&json!({"metadata": {"labels": {"skip": "yes"}}})));
    }

    #[test]
    fn omitted_webhook_fields_get_kubernetes_defaults() {
        let hook = hook(json!({}));
        assert_eq!(
            (hook.version, hook.timeout, hook.is_optional, hook.again),
            ("v1beta1", Duration::from_secs(10), false, false)
        );
        assert_eq!(hook.client.url(), "https://guard.ops.svc:443/ask");
        assert_eq!(hook.client.authorities, b"x");
        assert_eq!(Client::of(&json!({"url": "https://a.example/b"})).url(), "https://a.example/b");
    }
}
