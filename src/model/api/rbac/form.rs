//! Defaults, validation and columns shared by Role, ClusterRole, RoleBinding and ClusterRoleBinding.

use serde_json::Value;

use super::GROUP;
use crate::Object;
use crate::fields::{absent, each, items, text};
use crate::meta::child_mut;
use crate::table::{AGE, Column, NAME, Row};
use crate::validate::{Causes, dns_subdomain, names};

pub const ROLE_COLUMNS: &[Column] = &[NAME, Column::of("date", "Created At", "ObjectMeta.creationTimestamp")];

pub fn role_cells(row: &Row<'_>) -> Vec<Value> {
    vec![row.name(), text(&row.object["metadata"], "creationTimestamp").into()]
}

/// Validates the rules of a role. `everywhere` means that it is a ClusterRole.
pub fn rules(role: &Object, everywhere: bool, causes: &mut Causes) {
    for (at, rule) in items(&role["rules"]).iter().enumerate() {
        let path = format!("rules[{at}]");
        let none = |field: &str| items(&rule[field]).is_empty();
        if none("verbs") {
            causes.required(format!("{path}.verbs"), "verbs must contain at least one value");
        }
        if !none("nonResourceURLs") {
            let (path, urls) = (format!("{path}.nonResourceURLs"), &rule["nonResourceURLs"]);
            if !everywhere {
                causes.invalid(&path, urls, "namespaced rules cannot apply to non-resource URLs");
            }
            if !(none("apiGroups") && none("resources") && none("resourceNames")) {
                causes.invalid(&path, urls, "rules cannot apply to both regular resources and non-resource URLs");
            }
            continue;
        }
        if none("apiGroups") {
            causes.required(format!("{path}.apiGroups"), "resource rules must supply at least one api group");
        }
        if none("resources") {
            causes.required(format!("{path}.resources"), "resource rules must supply at least one resource");
        }
    }
}

pub fn binding_defaults(binding: &mut Object) {
    absent(child_mut(binding, "roleRef"), "apiGroup", GROUP);
    let Some(binding) = binding.as_object_mut() else { return };
    for subject in each(binding, "subjects") {
        if subject.get("kind").is_some_and(|kind| kind == "User" || kind == "Group") {
            absent(subject, "apiGroup", GROUP);
        }
    }
}

/// Validates a binding. `everywhere` means that it is a ClusterRoleBinding.
pub fn binding(binding: &Object, everywhere: bool, causes: &mut Causes) {
    let role = &binding["roleRef"];
    if text(role, "apiGroup") != GROUP {
        causes.not_supported("roleRef.apiGroup", text(role, "apiGroup"), &[GROUP]);
    }
    let kinds: &[&str] = if everywhere { &["ClusterRole"] } else { &["Role", "ClusterRole"] };
    if !kinds.contains(&text(role, "kind")) {
        causes.not_supported("roleRef.kind", text(role, "kind"), kinds);
    }
    causes.required_form("roleRef.name", text(role, "name"), names::path_segment);
    for (at, subject) in items(&binding["subjects"]).iter().enumerate() {
        let path = format!("subjects[{at}]");
        let (name, group) = (text(subject, "name"), text(subject, "apiGroup"));
        if name.is_empty() {
            causes.required(format!("{path}.name"), "");
        }
        match text(subject, "kind") {
            "ServiceAccount" => {
                causes.form(format!("{path}.name"), name, dns_subdomain);
                if !group.is_empty() {
                    causes.not_supported(format!("{path}.apiGroup"), group, &[""]);
                }
                if everywhere && text(subject, "namespace").is_empty() {
                    causes.required(format!("{path}.namespace"), "");
                }
            }
            "User" | "Group" if group == GROUP => {}
            "User" | "Group" => causes.not_supported(format!("{path}.apiGroup"), group, &[GROUP]),
            kind => causes.not_supported(format!("{path}.kind"), kind, &["ServiceAccount", "User", "Group"]),
        }
    }
}

pub fn binding_update(old: &Object, new: &Object, causes: &mut Causes) {
    if old["roleRef"] != new["roleRef"] {
        causes.invalid("roleRef", &new["roleRef"], "cannot change roleRef");
    }
}

pub const fn binding_columns(role: &'static str, whose: [&'static str; 3]) -> [Column; 6] {
    [
        NAME,
        Column::text("Role", role),
        AGE,
        Column::text("Users", whose[0]).wide(),
        Column::text("Groups", whose[1]).wide(),
        Column::text("ServiceAccounts", whose[2]).wide(),
    ]
}

pub fn binding_cells(row: &Row<'_>) -> Vec<Value> {
    let binding = row.object;
    let role = &binding["roleRef"];
    let subjects = |kind: &str| -> Value {
        let of_kind = items(&binding["subjects"]).iter().filter(|subject| text(subject, "kind") == kind);
        let names: Vec<String> = of_kind
            .map(|subject| match kind {
                "ServiceAccount" => format!("{}/{}", text(subject, "namespace"), text(subject, "name")),
                _ => text(subject, "name").to_owned(),
            })
            .collect();
        names.join(", ").into()
    };
    let role = format!("{}/{}", text(role, "kind"), text(role, "name"));
    vec![row.name(), role.into(), row.age(), subjects("User"), subjects("Group"), subjects("ServiceAccount")]
}
