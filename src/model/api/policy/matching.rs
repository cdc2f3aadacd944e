//! Matches writes against a policy's `matchConstraints` or a binding's `matchResources`.

use std::sync::Arc;

use serde_json::Value;

use super::Call;
use crate::fields::{has, items, text_or, words};
use crate::{Kind, LabelSelector, Object, meta};

/// Parsed `matchConstraints` or `matchResources`.
#[derive(Clone, Debug)]
pub struct Constraints {
    rules: Vec<Rule>,
    excluded: Vec<Rule>,
    /// `matchPolicy: Exact`: rules match only the versions that they list, not equivalent ones.
    is_exact: bool,
    namespaces: LabelSelector,
    objects: LabelSelector,
}

#[derive(Clone, Debug)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    resources: Vec<String>,
    /// Empty matches any name.
    names: Vec<String>,
    scope: String,
}

impl Constraints {
    /// Parses constraints. Missing constraints match everything.
    pub fn new(of: &Value) -> Constraints {
        let rules = |list: &str| items(&of[list]).iter().map(Rule::new).collect();
        // An invalid selector matches everything, so that the policy is not bypassed.
        let selector = |field: &str| match &of[field] {
            Value::Null => LabelSelector::default(),
            selector => LabelSelector::from_object(selector).unwrap_or_default(),
        };
        Constraints {
            rules: rules("resourceRules"),
            excluded: rules("excludeResourceRules"),
            is_exact: of["matchPolicy"] == "Exact",
            namespaces: selector("namespaceSelector"),
            objects: selector("objectSelector"),
        }
    }

    /// The version in which a write matches, or `None` if it does not. `object` is the new object, or null for a
    /// delete. `versions` are the kind's equivalent versions.
    pub fn wants<'k>(&self, call: &Call<'k>, object: &Object, versions: &'k [Arc<Kind>]) -> Option<&'k Kind> {
        let any = |rules: &[Rule], kind: &Kind| rules.iter().any(|rule| rule.is_for(call, object, kind));
        let all = || [call.kind].into_iter().chain(versions.iter().map(|kind| &**kind).filter(|_| !self.is_exact));
        let seen = match self.rules.as_slice() {
            [] => Some(call.kind),
            rules => all().find(|&kind| any(rules, kind)),
        }?;
        if all().any(|kind| any(&self.excluded, kind)) {
            return None;
        }
        // A request body without metadata has no labels to match.
        let selected = |object: &Object| !object["metadata"].is_null() && self.objects.matches(meta::labels(object));
        let is_selected = self.objects.is_empty() || selected(object) || selected(call.old);
        (is_selected && self.is_place(call, object)).then_some(seen)
    }

    /// Matches the namespace selector. Cluster-scoped objects always match, except that a Namespace is matched by its
    /// own labels.
    fn is_place(&self, call: &Call<'_>, object: &Object) -> bool {
        let place = match call.kind.is("", "Namespace") {
            true if object.is_null() => call.old,
            true => object,
            false => call.place,
        };
        self.namespaces.is_empty() || place.is_null() || self.namespaces.matches(meta::labels(place))
    }
}

impl Rule {
    fn new(rule: &Value) -> Rule {
        Rule {
            operations: words(&rule["operations"]),
            groups: words(&rule["apiGroups"]),
            versions: words(&rule["apiVersions"]),
            resources: words(&rule["resources"]),
            names: words(&rule["resourceNames"]),
            scope: text_or(&rule["scope"], "*").to_owned(),
        }
    }

    /// Whether the rule would match the write if its kind were `kind`.
    fn is_for(&self, call: &Call<'_>, object: &Object, kind: &Kind) -> bool {
        let in_scope = match self.scope.as_str() {
            "Namespaced" => call.kind.namespaced,
            "Cluster" => !call.kind.namespaced,
            _ => true,
        };
        let name = if call.name.is_empty() { meta::name(object) } else { call.name };
        let mut resources = self.resources.iter().map(|named| named.split_once('/').unwrap_or((named.as_str(), "")));
        in_scope
            && has(&self.operations, call.operation.as_str())
            && has(&self.groups, &kind.group)
            && has(&self.versions, &kind.version)
            && (self.names.is_empty() || self.names.iter().any(|known| known == name))
            && resources.any(|(resource, part)| {
                (resource == "*" || resource == kind.plural) && (part == "*" || part == call.subresource)
            })
    }
}
