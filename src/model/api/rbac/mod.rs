//! RBAC rules: what a rule allows, whether some rules cover others, and ClusterRole aggregation.
//!
//! Pure. A rule allows exactly what it does in Kubernetes (`plugin/pkg/auth/authorizer/rbac` and
//! `component-helpers/auth/rbac`). This module must never know who is bound to a role, which is the job of
//! `gateway::rbac`. [`defaults`] has the default roles.

pub mod defaults;
pub(crate) mod form;

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde_json::{Map, Value, json};

use super::fields::{items, text};
use super::{LabelSelector, Object, meta};

/// The API group of roles and bindings.
pub const GROUP: &str = "rbac.authorization.k8s.io";
/// The wildcard for any verb, group, resource or path.
pub const ALL: &str = "*";

/// The maximum number of single permissions that one comparison expands rules into. The remaining rules count as not
/// held.
const RIGHTS_MAX: usize = 10_000;

/// One rule of a role. It allows every combination of its lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PolicyRule {
    pub verbs: Vec<String>,
    /// An empty string is the core group.
    pub api_groups: Vec<String>,
    /// `pods`, `pods/log`, `*/scale`.
    pub resources: Vec<String>,
    /// Restricts the rule to these objects. Empty means all.
    pub resource_names: Vec<String>,
    /// Non-resource URL paths, which may end with `*`.
    pub non_resource_urls: Vec<String>,
}

/// An action to authorize.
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
        /// Empty for a collection or a new object.
        name: &'a str,
    },
    Path {
        /// In lowercase, such as `get`.
        verb: &'a str,
        path: &'a str,
    },
}

impl PolicyRule {
    /// Parses an entry of `rules`. Missing or mistyped fields allow nothing.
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

    /// All rules of a role.
    pub fn all_of(role: &Object) -> Vec<PolicyRule> {
        items(&role["rules"]).iter().map(PolicyRule::of).collect()
    }

    /// The rule as JSON.
    pub fn to_value(&self) -> Value {
        let mut value = Map::new();
        for (field, list) in self.lists() {
            if !list.is_empty() || field == "verbs" {
                value.insert(field.to_owned(), json!(list));
            }
        }
        value.into()
    }

    /// The rule's lists, in Kubernetes' order.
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

    /// Whether this rule allows everything that `other` does.
    fn covers(&self, other: &PolicyRule) -> bool {
        let resource = |wanted: &String| {
            let (resource, subresource) = wanted.split_once('/').unwrap_or((wanted, ""));
            // A specific resource does not cover a wildcard.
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

    /// The number of single permissions in the rule.
    fn rights(&self) -> usize {
        let resources = self.api_groups.len().saturating_mul(self.resources.len());
        let resources = resources.saturating_mul(self.resource_names.len().max(1));
        self.verbs.len().saturating_mul(resources.saturating_add(self.non_resource_urls.len()))
    }

    /// Expands the rule into one rule for each single permission.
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

/// Formats a missing rule as Kubernetes does.
impl std::fmt::Display for PolicyRule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let part = |(field, list): (&str, &Vec<String>)| {
            let (first, rest) = field.split_at(1);
            // Use Go's field names.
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

/// Whether the rule entry `own` matches this resource.
fn is_resource(own: &str, resource: &str, subresource: &str) -> bool {
    match own.split_once('/') {
        _ if own == ALL => true,
        None => subresource.is_empty() && own == resource,
        Some((of, part)) => !subresource.is_empty() && part == subresource && (of == ALL || of == resource),
    }
}

/// Whether the rule entry `own` matches this path.
fn is_path(own: &str, path: &str) -> bool {
    own == path || own.strip_suffix('*').is_some_and(|begin| path.starts_with(begin.trim_end_matches('*')))
}

/// Rules that allow everything.
pub fn full_authority() -> [PolicyRule; 2] {
    let all = || vec![ALL.to_owned()];
    [
        PolicyRule { verbs: all(), api_groups: all(), resources: all(), ..PolicyRule::default() },
        PolicyRule { verbs: all(), non_resource_urls: all(), ..PolicyRule::default() },
    ]
}

/// The parts of `wanted` that the rules `own` do not allow. Empty if they allow everything.
pub fn missing(own: &[PolicyRule], wanted: &[PolicyRule]) -> Vec<PolicyRule> {
    let held = |rule: &PolicyRule| own.iter().any(|own| own.covers(rule));
    let mut left = RIGHTS_MAX;
    let mut missing = Vec::new();
    for rule in wanted.iter().filter(|rule| !held(rule)) {
        // Several rules together may cover a rule that none covers alone.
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

/// Describes missing permissions, with one line for each resource.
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

/// The rules that an aggregated ClusterRole collects, without duplicates, ordered by selector and then by role name.
/// `None` if the role is not aggregated.
pub fn aggregated(role: &Object, all: &[Object]) -> Option<Vec<Value>> {
    let selectors = role["aggregationRule"].as_object()?.get("clusterRoleSelectors");
    let mut named: Vec<&Object> = all.iter().filter(|other| meta::name(other) != meta::name(role)).collect();
    named.sort_by_key(|other| meta::name(other));
    let (mut rules, mut known) = (Vec::new(), HashSet::new());
    for selector in selectors.map(items).unwrap_or_default() {
        // An invalid selector matches nothing.
        let Ok(selector) = LabelSelector::from_object(selector) else { continue };
        for other in named.iter().filter(|other| selector.matches(meta::labels(other))) {
            rules.extend(items(&other["rules"]).iter().filter(|rule| known.insert(rule.to_string())).cloned());
        }
    }
    Some(rules)
}

/// Resolves a binding's subject to a user or group. `namespace` is the binding's, and is empty for a
/// ClusterRoleBinding.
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

/// The subject of a binding.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    User(String),
    Group(String),
}

#[cfg(test)]
mod tests;
