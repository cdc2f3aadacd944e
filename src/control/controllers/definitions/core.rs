//! Decides which names a CustomResourceDefinition gets. Pure; the rules and messages are Kubernetes'
//! (`pkg/controller/status` of apiextensions-apiserver).

use std::collections::HashSet;

use jiff::Timestamp;
use serde_json::{Value, json};

use phalanx_api::{Kinds, Object, meta};

/// A definition without its schemas, which are most of its size and are not needed here.
pub fn without_schemas(mut definition: Object) -> Object {
    if let Some(spec) = definition["spec"].as_object_mut() {
        spec.remove("versions");
    }
    if let Some(metadata) = definition["metadata"].as_object_mut() {
        metadata.remove("managedFields");
        metadata.remove("annotations");
    }
    definition
}

fn words<'a>(names: &'a Value, fields: &[&str]) -> impl Iterator<Item = &'a str> {
    fields.iter().filter_map(|field| names[*field].as_str()).collect::<Vec<_>>().into_iter()
}

fn short_names(names: &Value) -> impl Iterator<Item = &str> {
    names["shortNames"].as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// A definition's status with the names that `others` leave free; `None` if the status is up to date.
pub fn accepted<'a>(
    definition: &Object,
    others: impl Iterator<Item = &'a Object>,
    fixed: &Kinds,
    now: Timestamp,
) -> Option<Value> {
    let group = &definition["spec"]["group"];
    let (mut resources, mut kinds): (HashSet<&str>, HashSet<&str>) = Default::default();
    for other in others.filter(|other| other["spec"]["group"] == *group) {
        let names = &other["status"]["acceptedNames"];
        resources.extend(words(names, &["plural", "singular"]).chain(short_names(names)));
        kinds.extend(words(names, &["kind", "listKind"]));
    }
    for kind in fixed.iter().filter(|kind| *group == *kind.group) {
        resources.extend([kind.plural.as_str(), kind.singular.as_str()]);
        resources.extend(kind.short_names.iter().map(String::as_str));
        kinds.insert(&kind.kind);
    }
    let (asked, had) = (&definition["spec"]["names"], &definition["status"]["acceptedNames"]);
    let mut names = had.as_object().cloned().unwrap_or_default();
    let mut refused = None;
    let known: HashSet<&str> = short_names(had).collect();
    let taken: Vec<String> = short_names(asked)
        .filter(|name| !known.contains(name) && resources.contains(name))
        .map(|name| format!("{name:?} is already in use"))
        .collect();
    // Of several conflicts, the last is reported.
    for (field, used, reason) in [
        ("plural", &resources, "PluralConflict"),
        ("singular", &resources, "SingularConflict"),
        ("shortNames", &resources, "ShortNamesConflict"),
        ("kind", &kinds, "KindConflict"),
        ("listKind", &kinds, "ListKindConflict"),
    ] {
        let why = match asked[field].as_str() {
            Some(name) => {
                (asked[field] != had[field] && used.contains(name)).then(|| format!("{name:?} is already in use"))
            }
            None if field == "shortNames" => match taken.as_slice() {
                [] => None,
                [one] => Some(one.clone()),
                many => Some(format!("[{}]", many.join(", "))),
            },
            None => None,
        };
        match why {
            Some(why) => refused = Some((reason, why)),
            None => drop(names.insert(field.to_owned(), asked[field].clone())),
        }
    }
    names.insert("categories".to_owned(), asked["categories"].clone());
    names.retain(|_, value| !value.is_null());

    let mut conditions = definition["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let established =
        conditions.iter().any(|condition| condition["type"] == "Established" && condition["status"] == "True");
    let (free, reason, message) = match refused {
        None => ("True", "NoConflicts", "no conflicts found".to_owned()),
        Some((reason, message)) => ("False", reason, message),
    };
    set(&mut conditions, ["NamesAccepted", free, reason, &message], now);
    if free == "True" {
        let message = "the initial names have been accepted";
        set(&mut conditions, ["Established", "True", "InitialNamesAccepted", message], now);
    } else if !established {
        set(&mut conditions, ["Established", "False", "NotAccepted", "not all names are accepted"], now);
    }
    let status = json!({"acceptedNames": names, "conditions": conditions});
    let same = status["acceptedNames"] == *had && status["conditions"] == definition["status"]["conditions"];
    (!same).then_some(status)
}

/// The conditions of a definition whose objects remain after a sweep; `None` if they are up to date.
pub fn terminating(definition: &Object, failure: Option<&str>, now: Timestamp) -> Option<Vec<Value>> {
    let old = definition["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let (reason, message) = match failure {
        Some(why) => ("InstanceDeletionFailed", format!("could not delete all instances: {why}")),
        None => ("InstanceDeletionInProgress", "CustomResource deletion is in progress".to_owned()),
    };
    let mut conditions = old.clone();
    set(&mut conditions, ["Terminating", "True", reason, &message], now);
    (conditions != old).then_some(conditions)
}

/// Sets a condition by type, status, reason and message. Its time changes only with its status.
fn set(conditions: &mut Vec<Value>, [kind, status, reason, message]: [&str; 4], now: Timestamp) {
    let old = conditions.iter().position(|condition| condition["type"] == kind);
    let since = old.map(|at| &conditions[at]).filter(|old| old["status"] == status);
    let since = since.map_or_else(|| meta::time(now).into(), |old| old["lastTransitionTime"].clone());
    let condition =
        json!({"type": kind, "status": status, "reason": reason, "message": message, "lastTransitionTime": since});
    match old {
        Some(at) => conditions[at] = condition,
        None => conditions.push(condition),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Timestamp {
        "2026-01-01T01:00:00Z".parse().unwrap()
    }

    fn definition(plural: &str, kind: &str, short: &str) -> Object {
        let names = json!({"plural": plural, "singular": kind.to_lowercase(), "kind": kind, "listKind": format!("{kind}List"), "shortNames": [short]});
        json!({"metadata": {"name": format!("{plural}.example.org")}, "spec": {"group": "example.org", "names": names}})
    }

    fn with_status(mut definition: Object, status: Value) -> Object {
        definition["status"] = status;
        definition
    }

    fn condition<'a>(status: &'a Value, kind: &str) -> &'a Value {
        status["conditions"].as_array().unwrap().iter().find(|condition| condition["type"] == kind).unwrap()
    }

    #[test]
    fn free_names_are_accepted_once_and_for_all() {
        let new = definition("widgets", "Widget", "wd");
        let status = accepted(&new, [].into_iter(), &Kinds::builtin(), now()).unwrap();
        assert_eq!(status["acceptedNames"], new["spec"]["names"]);
        assert_eq!(condition(&status, "Established")["status"], "True");
        assert_eq!(condition(&status, "NamesAccepted")["reason"], "NoConflicts");
        let known = with_status(new, status);
        assert_eq!(accepted(&known, [].into_iter(), &Kinds::builtin(), "2027-01-01T00:00:00Z".parse().unwrap()), None);
    }

    #[test]
    fn conflicting_names_are_rejected_until_the_other_crd_is_deleted() {
        let fixed = Kinds::builtin();
        let first = definition("widgets", "Widget", "wd");
        let status = accepted(&first, [].into_iter(), &fixed, now()).unwrap();
        let first = with_status(first, status);
        let second = definition("gadgets", "Widget", "wd");
        let status = accepted(&second, [&first].into_iter(), &fixed, now()).unwrap();
        assert_eq!(condition(&status, "Established")["status"], "False");
        assert_eq!(condition(&status, "NamesAccepted")["message"], "\"WidgetList\" is already in use");
        assert_eq!(status["acceptedNames"], json!({"plural": "gadgets"}));
        let second = with_status(second, status);
        let status = accepted(&second, [].into_iter(), &fixed, now()).unwrap();
        assert_eq!(condition(&status, "Established")["status"], "True");
    }

    #[test]
    fn builtin_kinds_keep_their_names() {
        let mut own = definition("leases", "Lease", "l");
        own["spec"]["group"] = "coordination.k8s.io".into();
        let status = accepted(&own, [].into_iter(), &Kinds::builtin(), now()).unwrap();
        assert_eq!(condition(&status, "NamesAccepted")["status"], "False");
    }
}
