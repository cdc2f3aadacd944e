//! Strategic merge patch: a merge patch that knows which lists are merged by which key.
//!
//! The directives are `$patch: replace|delete|merge`, `$setElementOrder/<list>`, `$deleteFromPrimitiveList/<list>` and
//! `$retainKeys`. The schema specifies whether each list is merged (`patch_merge`), and by which key (`merge_key`).
//!
//! A merge key may repeat, such as port 53 for both UDP and TCP. Kubernetes then changes the first element with that
//! key. Here, the list's other keys and the number of occurrences in `$setElementOrder` determine which element is
//! meant, and whether it is new.

use serde_json::{Map, Value};

use super::DEPTH_MAX;
use crate::schema::{Field, Form, ListType, Shape, TypeId};
use crate::{Object, Status};

pub(super) const PATCH: &str = "$patch";
pub(super) const RETAIN_KEYS: &str = "$retainKeys";
pub(super) const SET_ORDER: &str = "$setElementOrder/";
pub(super) const DELETE_FROM: &str = "$deleteFromPrimitiveList/";

/// Applies a strategic merge patch to `current`.
///
/// # Errors
/// 500 with Kubernetes' text for an unknown directive or an item without its merge key.
pub fn merge(ty: TypeId, current: &Object, patch: &Value) -> Result<Object, Status> {
    let (Value::Object(current), Value::Object(patch)) = (current, patch) else {
        return Err(Status::bad_request("a strategic merge patch must be an object"));
    };
    maps(Some(ty), current.clone(), patch, 0).map(|merged| Value::Object(merged.unwrap_or_default()))
}

/// A list element after its patch, or `None` if the patch does not apply.
pub(super) fn merged_element(ty: Option<TypeId>, element: Value, patch: &Map<String, Value>) -> Option<Value> {
    let Value::Object(element) = element else { return None };
    maps(ty, element, patch, 0).ok().flatten().map(Value::Object)
}

/// The type of a map's values by field name, if the schema knows it.
pub(super) fn field_of(ty: Option<TypeId>, name: &str) -> Option<&'static Field> {
    ty?.get().field(name)
}

/// The type of a shape that is a struct.
pub(super) fn struct_of(shape: &Shape) -> Option<TypeId> {
    match shape {
        Shape::Type(id) if id.get().form == Form::Object => Some(*id),
        Shape::List(item) | Shape::Map(item) => struct_of(item),
        _ => None,
    }
}

/// Merges a map. None means that the patch deletes it.
fn maps(
    ty: Option<TypeId>,
    mut current: Map<String, Value>,
    patch: &Map<String, Value>,
    depth: usize,
) -> Result<Option<Map<String, Value>>, Status> {
    if depth > DEPTH_MAX {
        return Err(Status::bad_request("the patch is nested too deeply"));
    }
    match patch.get(PATCH).map(|directive| directive.as_str().unwrap_or_default()) {
        Some("replace") => {
            let mut replaced = patch.clone();
            replaced.remove(PATCH);
            return Ok(Some(without_directives(replaced)));
        }
        Some("delete") => return Ok(None),
        Some("merge") | None => {}
        Some(other) => return Err(unknown_directive(other, patch)),
    }
    if let Some(keys) = patch.get(RETAIN_KEYS) {
        let Some(keys) = keys.as_array() else {
            return Err(Status::server_error("invalid patch format of retainKeys"));
        };
        current.retain(|key, _| keys.iter().any(|keep| keep == key));
    }
    for (name, value) in patch {
        if is_directive(name) {
            continue;
        }
        let field = field_of(ty, name);
        let merged = match (value, current.remove(name)) {
            (Value::Null, _) => None,
            (value, None) => match (new(value), patch.get(&format!("{SET_ORDER}{name}"))) {
                (Some(Value::Array(items)), Some(Value::Array(order))) => {
                    Some(Value::Array(ordered(field.and_then(|field| field.merge_key), items, order, &[])))
                }
                (value, _) => value,
            },
            (Value::Object(inner), before) => {
                let before = match before {
                    Some(Value::Object(before)) => before,
                    _ => Map::new(),
                };
                let inner_ty = field.and_then(|field| struct_of(&field.shape));
                maps(inner_ty, before, inner, depth + 1)?.map(Value::Object)
            }
            (Value::Array(items), before) => {
                let before = match before {
                    Some(Value::Array(before)) => before,
                    _ => Vec::new(),
                };
                let order = patch.get(&format!("{SET_ORDER}{name}"));
                Some(Value::Array(lists(field, before, items, order, depth + 1)?))
            }
            (value, _) => Some(value.clone()),
        };
        if let Some(merged) = merged {
            current.insert(name.clone(), merged);
        }
    }
    directives_on_lists(ty, &mut current, patch)?;
    Ok(Some(current))
}

/// `$deleteFromPrimitiveList/x`, and `$setElementOrder/x` where the patch has no `x` itself.
fn directives_on_lists(
    ty: Option<TypeId>,
    current: &mut Map<String, Value>,
    patch: &Map<String, Value>,
) -> Result<(), Status> {
    for (name, value) in patch {
        if let Some(list) = name.strip_prefix(DELETE_FROM) {
            let doomed = value.as_array().map(Vec::as_slice).unwrap_or_default();
            if let Some(Value::Array(items)) = current.get_mut(list) {
                items.retain(|item| !doomed.contains(item));
            }
        }
    }
    for (name, order) in patch {
        let Some(list) = name.strip_prefix(SET_ORDER) else { continue };
        let Some(order) = order.as_array() else {
            return Err(Status::server_error(format!("invalid patch format of {SET_ORDER}{list}")));
        };
        // If the patch changes the list, the merge has already ordered it.
        if let Some(Value::Array(items)) = current.get_mut(list).filter(|_| !patch.contains_key(list)) {
            let key = field_of(ty, list).and_then(|field| field.merge_key);
            *items = ordered(key, items.clone(), order, items);
        }
    }
    Ok(())
}

fn lists(
    field: Option<&'static Field>,
    current: Vec<Value>,
    patch: &[Value],
    order: Option<&Value>,
    depth: usize,
) -> Result<Vec<Value>, Status> {
    let Some(field) = field.filter(|field| field.patch_merge) else {
        return Ok(patch.iter().cloned().map(clean).collect());
    };
    let of_maps = patch.iter().chain(&current).any(Value::is_object);
    let order = order.and_then(Value::as_array).map_or(patch, Vec::as_slice);
    if !of_maps {
        let mut merged = current.clone();
        for item in patch {
            if !merged.contains(item) {
                merged.push(item.clone());
            }
        }
        return Ok(ordered(None, merged, order, &current));
    }
    let Some(key) = field.merge_key else {
        return Ok(patch.iter().cloned().map(clean).collect());
    };
    // One `$patch: replace` item replaces the whole list with the others.
    let directive = |item: &Value| item.get(PATCH).and_then(Value::as_str).map(str::to_owned);
    if patch.iter().any(|item| directive(item).as_deref() == Some("replace")) {
        let keep = patch.iter().filter(|item| directive(item).is_none());
        return Ok(keep.cloned().map(clean).collect());
    }
    let ty = struct_of(&field.shape);
    let mut merged = current.clone();
    for item in patch {
        let Value::Object(map) = item else {
            return Err(Status::server_error("the elements of a merged list must be maps"));
        };
        match directive(item).as_deref() {
            None | Some("merge" | "delete") => {}
            Some(other) => return Err(unknown_directive(other, map)),
        }
        let Some(id) = map.get(key) else {
            return Err(Status::server_error(format!(
                "map: {} does not contain declared merge key: {key}",
                go_map(map)
            )));
        };
        let has_id = |element: &Value| element.get(key) == Some(id);
        let is_deleted = directive(item).as_deref() == Some("delete");
        // The number of elements with this key in the final order.
        let wanted = order.iter().filter(|element| has_id(element) && element.get(PATCH).is_none()).count();
        if is_deleted {
            let mut kept = 0;
            merged.retain(|old| {
                kept += usize::from(has_id(old));
                !has_id(old) || kept <= wanted
            });
            continue;
        }
        let same = merged.iter().position(|old| has_id(old) && is_same(field, old, map));
        let at = same.or_else(|| {
            let is_more = wanted > merged.iter().filter(|old| has_id(old)).count();
            merged.iter().position(has_id).filter(|_| !is_more)
        });
        match at {
            Some(at) => {
                if let Value::Object(old) = merged[at].take() {
                    let next = maps(ty, old, map, depth + 1)?;
                    merged[at] = Value::Object(next.unwrap_or_default());
                }
            }
            None => merged.push(Value::Object(maps(ty, Map::new(), map, depth + 1)?.unwrap_or_default())),
        }
    }
    Ok(ordered(Some(key), merged, order, &current))
}

/// Whether an element matches all list keys that the patch specifies.
fn is_same(field: &Field, element: &Value, patch: &Map<String, Value>) -> bool {
    let Some(ListType::Map(keys)) = &field.list else { return true };
    let ty = struct_of(&field.shape);
    let default = |key: &str| serde_json::from_str(field_of(ty, key)?.default?).ok();
    keys.iter().all(|key| {
        let wanted = patch.get(*key);
        wanted.is_none() || wanted.cloned() == element.get(*key).cloned().or_else(|| default(key))
    })
}

/// Orders a merged list. Elements in `order` follow that order, and the others keep their order from `before`. An
/// unlisted element precedes a listed one only if both existed before in that order, so new elements come first.
fn ordered(key: Option<&str>, merged: Vec<Value>, order: &[Value], before: &[Value]) -> Vec<Value> {
    let id = |item: &Value| match key {
        Some(key) => item.get(key).cloned().unwrap_or_default(),
        None => item.clone(),
    };
    let place = |list: &[Value], item: &Value| {
        let wanted = id(item);
        list.iter().position(|other| id(other) == wanted)
    };
    let mut named = Vec::new();
    let mut others = Vec::new();
    for item in merged {
        match place(order, &item) {
            Some(rank) => named.push((rank, item)),
            None => others.push((place(before, &item), item)),
        }
    }
    named.sort_by_key(|(rank, _)| *rank);
    others.sort_by_key(|(rank, _)| *rank);
    let mut result = Vec::with_capacity(named.len() + others.len());
    let mut others = others.into_iter().peekable();
    for (_, item) in named {
        let at = place(before, &item);
        while let Some((_, other)) = others.next_if(|(other, _)| other.is_some() && at.is_some() && *other < at) {
            result.push(other);
        }
        result.push(item);
    }
    result.extend(others.map(|(_, other)| other));
    result
}

/// A value that has no current counterpart, taken from the patch without merging. `None` if the patch only deletes.
fn new(value: &Value) -> Option<Value> {
    let directive = |value: &Value| value.get(PATCH).and_then(Value::as_str).map(str::to_owned);
    if directive(value).as_deref() == Some("delete") {
        return None;
    }
    Some(match value {
        Value::Array(items) => {
            let has_content =
                |item: &&Value| directive(item).is_none() || item.as_object().is_some_and(|map| map.len() > 1);
            Value::Array(items.iter().filter(has_content).filter_map(new).collect())
        }
        Value::Object(map) => {
            let fields = map.iter().filter(|(name, value)| !value.is_null() && !is_directive(name));
            Value::Object(fields.filter_map(|(name, value)| Some((name.clone(), new(value)?))).collect())
        }
        other => other.clone(),
    })
}

fn is_directive(name: &str) -> bool {
    name == PATCH || name == RETAIN_KEYS || name.starts_with(SET_ORDER) || name.starts_with(DELETE_FROM)
}

/// A replacement value, with its directives removed.
fn clean(value: Value) -> Value {
    match value {
        Value::Object(map) => Value::Object(without_directives(map)),
        Value::Array(items) => Value::Array(items.into_iter().map(clean).collect()),
        other => other,
    }
}

fn without_directives(map: Map<String, Value>) -> Map<String, Value> {
    map.into_iter()
        .filter(|(key, value)| !value.is_null() && !is_directive(key))
        .map(|(key, value)| (key, clean(value)))
        .collect()
}

fn unknown_directive(directive: &str, map: &Map<String, Value>) -> Status {
    Status::server_error(format!("unknown patch type: {directive} in map: {}", go_map(map)))
}

/// A map as Go prints it: `map[image:x]`.
fn go_map(map: &Map<String, Value>) -> String {
    fn print(value: &Value) -> String {
        match value {
            Value::Object(map) => go_map(map),
            Value::Array(items) => format!("[{}]", items.iter().map(print).collect::<Vec<_>>().join(" ")),
            Value::String(text) => text.clone(),
            Value::Null => "<nil>".to_owned(),
            other => other.to_string(),
        }
    }
    let entries: Vec<String> = map.iter().map(|(key, value)| format!("{key}:{}", print(value))).collect();
    format!("map[{}]", entries.join(" "))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::schema::type_of_kind;

    fn deployment_patched(current: Value, patch: Value) -> Result<Value, Status> {
        let ty = type_of_kind("apps", "v1", "Deployment").expect("in the table");
        let wrap = |spec: Value| json!({"spec": {"template": {"spec": spec}}});
        merge(ty, &wrap(current), &wrap(patch)).map(|merged| merged["spec"]["template"]["spec"].clone())
    }

    #[test]
    fn lists_with_a_merge_key_are_merged_by_it() {
        let merged = deployment_patched(
            json!({"containers": [{"name": "a", "image": "x:1", "env": [{"name": "A", "value": "1"}], "args": ["1"]}, {"name": "b", "image": "y"}]}),
            json!({"containers": [{"name": "a", "image": "x:2", "env": [{"name": "B", "value": "2"}], "args": ["2"]}, {"name": "c", "image": "z"}]}),
        );
        assert_eq!(
            merged,
            Ok(json!({"containers": [
                {"name": "a", "image": "x:2", "env": [{"name": "B", "value": "2"}, {"name": "A", "value": "1"}], "args": ["2"]},
                {"name": "c", "image": "z"}, {"name": "b", "image": "y"}]}))
        );
    }

    #[test]
    fn new_elements_come_first_and_existing_ones_keep_their_order() {
        let list =
            |names: &str| json!({"containers": names.split(' ').map(|name| json!({"name": name})).collect::<Vec<_>>()});
        for (current, patch, order, merged) in [
            ("a b", "c", "", "c a b"),
            ("a b c", "c x", "", "a b c x"),
            ("a b c d", "d b", "", "a c d b"),
            ("a b", "c", "a c", "a c b"),
            ("a b c", "x", "c x a", "b c x a"),
            ("a b c", "a", "c a", "b c a"),
        ] {
            let mut patch = list(patch);
            if !order.is_empty() {
                patch["$setElementOrder/containers"] = list(order)["containers"].clone();
            }
            assert_eq!(deployment_patched(list(current), patch.clone()), Ok(list(merged)), "{current}, {patch}");
        }
    }

    #[test]
    fn the_right_element_is_patched_when_merge_keys_are_duplicated() {
        let ty = type_of_kind("", "v1", "Service").expect("in the table");
        let patched = |ports: Value, order: &[u16], patch: Value| {
            let order: Vec<Value> = order.iter().map(|port| json!({"port": port})).collect();
            let patch = json!({"spec": {"$setElementOrder/ports": order, "ports": patch}});
            merge(ty, &json!({"spec": {"ports": ports}}), &patch).map(|merged| merged["spec"]["ports"].clone())
        };
        let (udp, tcp) = (json!({"port": 53, "protocol": "UDP"}), json!({"port": 53, "protocol": "TCP"}));
        // The patches that kubectl sends to add a second port 53, to add both, and to remove one.
        assert_eq!(patched(json!([udp]), &[53, 53], json!([tcp])), Ok(json!([udp, tcp])));
        assert_eq!(patched(json!([]), &[53, 53], json!([udp, tcp])), Ok(json!([udp, tcp])));
        let gone = json!({"port": 53, "$patch": "delete"});
        assert_eq!(patched(json!([udp, tcp]), &[53], json!([gone])), Ok(json!([udp])));
        assert_eq!(patched(json!([udp, tcp]), &[], json!([gone])), Ok(json!([])));
        let named = json!({"port": 53, "protocol": "TCP", "name": "t"});
        assert_eq!(patched(json!([udp, tcp]), &[53, 53], json!([named])), Ok(json!([udp, named])));
        // Changing the protocol of a single port does not add a port.
        assert_eq!(patched(json!([udp]), &[53], json!([tcp])), Ok(json!([tcp])));
    }

    #[test]
    fn a_newly_added_list_is_taken_without_merging() {
        let env = json!([{"name": "A", "value": "1"}, {"name": "B", "value": "$(A)"}, {"name": "A", "value": "2"}]);
        let container = json!({"name": "a", "env": env});
        let wanted = Ok(json!({"containers": [container]}));
        assert_eq!(deployment_patched(json!({}), json!({"containers": [container]})), wanted);
        assert_eq!(
            deployment_patched(json!({"containers": [{"name": "a"}]}), json!({"containers": [container]})),
            wanted
        );
        assert_eq!(deployment_patched(json!({"containers": []}), json!({"containers": [container]})), wanted);
        let directives = json!({"containers": [{"name": "b", "$patch": "delete"}, {"$patch": "replace"}, container]});
        assert_eq!(deployment_patched(json!({}), directives), wanted);
    }

    #[test]
    fn directives_delete_replace_and_order() {
        let two = json!({"containers": [{"name": "a", "image": "x"}, {"name": "b", "image": "y"}]});
        assert_eq!(
            deployment_patched(two.clone(), json!({"containers": [{"name": "a", "$patch": "delete"}]})),
            Ok(json!({"containers": [{"name": "b", "image": "y"}]}))
        );
        assert_eq!(
            deployment_patched(
                two.clone(),
                json!({"containers": [{"$patch": "replace"}, {"name": "c", "image": "z"}]})
            ),
            Ok(json!({"containers": [{"name": "c", "image": "z"}]}))
        );
        assert_eq!(
            deployment_patched(
                two.clone(),
                json!({"$setElementOrder/containers": [{"name": "c"}, {"name": "b"}, {"name": "a"}], "containers": [{"name": "c", "image": "z"}]})
            ),
            Ok(
                json!({"containers": [{"name": "c", "image": "z"}, {"name": "b", "image": "y"}, {"name": "a", "image": "x"}]})
            )
        );
        assert_eq!(
            deployment_patched(
                json!({"securityContext": {"runAsUser": 1, "fsGroup": 2}}),
                json!({"securityContext": {"$patch": "replace", "runAsUser": 3}})
            ),
            Ok(json!({"securityContext": {"runAsUser": 3}}))
        );
    }

    #[test]
    fn retained_keys_drop_the_others() {
        let ty = type_of_kind("apps", "v1", "Deployment").expect("in the table");
        let current = json!({"spec": {"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}}});
        let patch = json!({"spec": {"strategy": {"$retainKeys": ["type"], "type": "Recreate"}}});
        assert_eq!(merge(ty, &current, &patch), Ok(json!({"spec": {"strategy": {"type": "Recreate"}}})));
        assert_eq!(
            deployment_patched(
                json!({"volumes": [{"name": "v", "emptyDir": {}}]}),
                json!({"volumes": [{"$retainKeys": ["configMap", "name"], "name": "v", "configMap": {"name": "c"}}]})
            ),
            Ok(json!({"volumes": [{"name": "v", "configMap": {"name": "c"}}]}))
        );
    }

    #[test]
    fn scalar_lists_with_a_merge_strategy_are_merged_as_sets() {
        let ty = type_of_kind("", "v1", "Pod").expect("in the table");
        let current = json!({"metadata": {"finalizers": ["a", "b"]}});
        let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["a"], "finalizers": ["c"], "$setElementOrder/finalizers": ["c", "b"]}});
        assert_eq!(merge(ty, &current, &patch), Ok(json!({"metadata": {"finalizers": ["c", "b"]}})));
        // Tolerations have no merge key: the list is replaced.
        let current = json!({"spec": {"tolerations": [{"key": "a"}]}});
        let patch = json!({"spec": {"tolerations": [{"key": "b"}]}});
        assert_eq!(merge(ty, &current, &patch), Ok(patch));
    }

    #[test]
    fn nulls_delete_and_labels_merge() {
        let ty = type_of_kind("", "v1", "ConfigMap").expect("in the table");
        let current = json!({"data": {"a": "1", "b": "2"}, "metadata": {"labels": {"x": "y"}}});
        let patch = json!({"data": {"a": null}, "metadata": {"labels": {"z": "w"}, "annotations": null}});
        assert_eq!(
            merge(ty, &current, &patch),
            Ok(json!({"data": {"b": "2"}, "metadata": {"labels": {"x": "y", "z": "w"}}}))
        );
    }

    #[test]
    fn invalid_patches_get_kubernetes_error_messages() {
        let message =
            |patch: Value| deployment_patched(json!({"containers": [{"name": "a"}]}), patch).expect_err("bad").message;
        assert_eq!(
            message(json!({"containers": [{"$patch": "explode"}]})),
            "unknown patch type: explode in map: map[$patch:explode]"
        );
        assert_eq!(
            message(json!({"containers": [{"image": "x"}]})),
            "map: map[image:x] does not contain declared merge key: name"
        );
    }

    fn arbitrary_json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            (0..4i64).prop_map(Value::from),
            "[ab]{1}".prop_map(Value::from)
        ];
        let key = prop_oneof![
            Just("name".to_owned()),
            Just("containers".to_owned()),
            Just("spec".to_owned()),
            Just("metadata".to_owned()),
            Just("finalizers".to_owned()),
            Just("$patch".to_owned()),
            Just("$retainKeys".to_owned()),
            Just("$setElementOrder/containers".to_owned()),
            Just("env".to_owned()),
        ];
        leaf.prop_recursive(5, 48, 5, move |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                prop::collection::btree_map(key.clone(), inner, 0..4)
                    .prop_map(|map| Value::Object(map.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn no_patch_panics_and_an_empty_one_changes_nothing(current in arbitrary_json(), patch in arbitrary_json()) {
            let ty = type_of_kind("", "v1", "Pod").expect("in the table");
            let _ = merge(ty, &current, &patch);
            if current.is_object() {
                prop_assert_eq!(merge(ty, &current, &json!({})), Ok(current.clone()));
            }
        }
    }
}
