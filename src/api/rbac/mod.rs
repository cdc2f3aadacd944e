//! Roles (RBAC): what a rule allows, which rights some rules have that others lack, and which rules a ClusterRole gathers from others.
//!
//! Pure. Kubernetes' own are `plugin/pkg/auth/authorizer/rbac` and `component-helpers/auth/rbac`: what a rule allows there it allows here,
//! and nothing else. Must never know who is bound to a role: the gateway does (`gateway::rbac`). [`defaults`] has the roles that every cluster
//! has.

pub mod defaults;
pub(crate) mod form;

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde_json::{Map, Value, json};

use super::fields::{items, text};
use super::{LabelSelector, Object, meta};

/// The group of roles and their bindings.
pub const GROUP: &str = "rbac.authorization.k8s.io";
/// In a rule: every verb, group, resource or path.
pub const ALL: &str = "*";

/// Single rights into which the rules of one comparison are taken apart at most. What is left then counts as not held.
const RIGHTS_MAX: usize = 10_000;

/// One rule of a role: everything that its lists say together is allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PolicyRule {
    pub verbs: Vec<String>,
    /// An empty text is the core group.
    pub api_groups: Vec<String>,
    /// `pods`, `pods/log`, `*/scale`.
    pub resources: Vec<String>,
    /// Only these objects; without any, all.
    pub resource_names: Vec<String>,
    /// Paths that are no resource; one may end with `*`.
    pub non_resource_urls: Vec<String>,
}

/// What somebody wants to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask<'a> {
    Resource {
        verb: &'a str,
        group: &'a str,
        resource: &'a str,
        /// Empty for the object itself.
        subresource: &'a str,
        /// Empty at the cluster scope.
        namespace: &'a str,
        /// Empty for what has none: a collection, or a new object.
        name: &'a str,
    },
    Path {
        /// In small letters, such as `get`.
        verb: &'a str,
        path: &'a str,
    },
}

impl PolicyRule {
    /// From an object's `rules`. What is missing or of a wrong type allows nothing.
    pub fn of(rule: &Value) -> PolicyRule {
        let list =
            |field: &str| items(&rule[field]).iter().filter_map(Value::as_str).map(str::to_owned).collect::<Vec<_>>();
        PolicyRule {
            verbs: list("verbs"),
            api_groups: list("apiGroups"),
            resources: list("resources"),
            resource_names: list("resourceNames"),
            non_resource_urls: list("nonResourceURLs"),
        }
    }

    /// All of a role.
    pub fn all_of(role: &Object) -> Vec<PolicyRule> {
        items(&role["rules"]).iter().map(PolicyRule::of).collect()
    }

    /// As it stands in an object.
    pub fn to_value(&self) -> Value {
        let mut value = Map::new();
        for (field, list) in self.lists() {
            if !list.is_empty() || field == "verbs" {
                value.insert(field.to_owned(), json!(list));
            }
        }
        value.into()
    }

    /// In the order in which Kubernetes names them.
    fn lists(&self) -> [(&'static str, &Vec<String>); 5] {
        [
            ("apiGroups", &self.api_groups),
            ("resources", &self.resources),
            ("nonResourceURLs", &self.non_resource_urls),
            ("resourceNames", &self.resource_names),
            ("verbs", &self.verbs),
        ]
    }

    pub fn allows(&self, ask: &Ask<'_>) -> bool {
        match *ask {
            Ask::Resource { verb, group, resource, subresource, name, .. } => {
                has(&self.verbs, verb)
                    && has(&self.api_groups, group)
                    && self.resources.iter().any(|own| is_resource(own, resource, subresource))
                    && (self.resource_names.is_empty() || self.resource_names.iter().any(|own| own == name))
            }
            Ask::Path { verb, path } => {
                has(&self.verbs, verb) && self.non_resource_urls.iter().any(|own| is_path(own, path))
            }
        }
    }

    /// Whether whoever has this rule has all of `other`.
    fn covers(&self, other: &PolicyRule) -> bool {
        let resource = |wanted: &String| {
            let (resource, subresource) = wanted.split_once('/').unwrap_or((wanted, ""));
            // A wildcard is not one of the resources that it stands for.
            self.resources.iter().any(|own| own == wanted || is_resource(own, resource, subresource))
        };
        other.verbs.iter().all(|verb| has(&self.verbs, verb))
            && other.api_groups.iter().all(|group| has(&self.api_groups, group))
            && other.resources.iter().all(resource)
            && other.non_resource_urls.iter().all(|path| self.non_resource_urls.iter().any(|own| is_path(own, path)))
            && match other.resource_names.as_slice() {
                [] => self.resource_names.is_empty() || other.resources.is_empty(),
                names => self.resource_names.is_empty() || names.iter().all(|name| self.resource_names.contains(name)),
            }
    }

    /// How many single rights it is.
    fn rights(&self) -> usize {
        let resources = self.api_groups.len().saturating_mul(self.resources.len());
        let resources = resources.saturating_mul(self.resource_names.len().max(1));
        self.verbs.len().saturating_mul(resources.saturating_add(self.non_resource_urls.len()))
    }

    /// Each single right of it as a rule.
    fn apart(&self) -> impl Iterator<Item = PolicyRule> {
        let one = |text: &String| vec![text.clone()];
        let names: Vec<Vec<String>> = match self.resource_names.as_slice() {
            [] => vec![Vec::new()],
            names => names.iter().map(one).collect(),
        };
        self.verbs.iter().flat_map(move |verb| {
            let mut single = Vec::new();
            for group in &self.api_groups {
                for resource in &self.resources {
                    single.extend(names.iter().map(|name| PolicyRule {
                        verbs: one(verb),
                        api_groups: one(group),
                        resources: one(resource),
                        resource_names: name.clone(),
                        ..PolicyRule::default()
                    }));
                }
            }
            single.extend(self.non_resource_urls.iter().map(|path| PolicyRule {
                verbs: one(verb),
                non_resource_urls: one(path),
                ..PolicyRule::default()
            }));
            single
        })
    }
}

/// As Kubernetes prints a rule that somebody lacks.
impl std::fmt::Display for PolicyRule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let part = |(field, list): (&str, &Vec<String>)| {
            let (first, rest) = field.split_at(1);
            // Go's own names of the fields.
            let name = if field == "apiGroups" { "APIGroups".to_owned() } else { first.to_uppercase() + rest };
            format!("{name}:{}", quoted(list))
        };
        let parts: Vec<String> = self.lists().into_iter().filter(|(_, list)| !list.is_empty()).map(part).collect();
        write!(f, "{{{}}}", parts.join(", "))
    }
}

/// A list as Go prints it with `%q`.
pub fn quoted(list: &[String]) -> String {
    let quoted: Vec<String> = list.iter().map(|text| format!("{text:?}")).collect();
    format!("[{}]", quoted.join(" "))
}

fn has(own: &[String], wanted: &str) -> bool {
    own.iter().any(|own| own == ALL || own == wanted)
}

/// Whether `own`, from a rule, is this resource.
fn is_resource(own: &str, resource: &str, subresource: &str) -> bool {
    match own.split_once('/') {
        _ if own == ALL => true,
        None => subresource.is_empty() && own == resource,
        Some((of, part)) => !subresource.is_empty() && part == subresource && (of == ALL || of == resource),
    }
}

/// Whether `own`, from a rule, is this path.
fn is_path(own: &str, path: &str) -> bool {
    own == path || own.strip_suffix('*').is_some_and(|begin| path.starts_with(begin.trim_end_matches('*')))
}

/// All that there is.
pub fn full_authority() -> [PolicyRule; 2] {
    let all = || vec![ALL.to_owned()];
    [
        PolicyRule { verbs: all(), api_groups: all(), resources: all(), ..PolicyRule::default() },
        PolicyRule { verbs: all(), non_resource_urls: all(), ..PolicyRule::default() },
    ]
}

/// What of `wanted` the rules `own` do not allow; empty if they allow all of it.
pub fn missing(own: &[PolicyRule], wanted: &[PolicyRule]) -> Vec<PolicyRule> {
    let held = |rule: &PolicyRule| own.iter().any(|own| own.covers(rule));
    let mut left = RIGHTS_MAX;
    let mut missing = Vec::new();
    for rule in wanted.iter().filter(|rule| !held(rule)) {
        // Several rules may allow together what none does alone.
        match left.checked_sub(rule.rights()) {
            Some(rest) => {
                left = rest;
                missing.extend(rule.apart().filter(|right| !held(right)));
            }
            None => missing.push(rule.clone()),
        }
    }
    missing
}

/// The lines that tell people which rights are missing: those to the same resource are put together.
pub fn described(missing: Vec<PolicyRule>) -> Vec<String> {
    let mut verbs: BTreeMap<PolicyRule, Vec<String>> = BTreeMap::new();
    let mut whole = Vec::new();
    for mut rule in missing {
        if rule.non_resource_urls.is_empty() && rule.resources.len() == 1 && rule.api_groups.len() == 1 {
            let of = std::mem::take(&mut rule.verbs);
            let known = verbs.entry(rule).or_default();
            for verb in of {
                if !known.contains(&verb) {
                    known.push(verb);
                }
            }
        } else {
            whole.push(rule);
        }
    }
    whole.extend(verbs.into_iter().map(|(rule, verbs)| PolicyRule { verbs, ..rule }));
    let lines: BTreeSet<String> = whole.iter().map(ToString::to_string).collect();
    lines.into_iter().collect()
}

/// The rules that a ClusterRole gathers from those that it selects, in the order of its selectors and of their names, each once. `None` if it
/// has rules of its own.
pub fn aggregated(role: &Object, all: &[Object]) -> Option<Vec<Value>> {
    let selectors = role["aggregationRule"].as_object()?.get("clusterRoleSelectors");
    let mut named: Vec<&Object> = all.iter().filter(|other| meta::name(other) != meta::name(role)).collect();
    named.sort_by_key(|other| meta::name(other));
    let (mut rules, mut known) = (Vec::new(), HashSet::new());
    for selector in selectors.map(items).unwrap_or_default() {
        // One that cannot be read selects nothing.
        let Ok(selector) = LabelSelector::from_object(selector) else { continue };
        for other in named.iter().filter(|other| selector.matches(meta::labels(other))) {
            rules.extend(items(&other["rules"]).iter().filter(|rule| known.insert(rule.to_string())).cloned());
        }
    }
    Some(rules)
}

/// The user that a subject of a binding in `namespace` (empty: of all) is, or the group.
pub fn subject(subject: &Value, namespace: &str) -> Option<Subject> {
    let name = text(subject, "name");
    match text(subject, "kind") {
        "User" => Some(Subject::User(name.to_owned())),
        "Group" => Some(Subject::Group(name.to_owned())),
        "ServiceAccount" => {
            let own = text(subject, "namespace");
            let namespace = if own.is_empty() { namespace } else { own };
            (!namespace.is_empty()).then(|| Subject::User(format!("system:serviceaccount:{namespace}:{name}")))
        }
        _ => None,
    }
}

/// Whom a binding names.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    User(String),
    Group(String),
}

#[cfg(test)]
mod tests;
