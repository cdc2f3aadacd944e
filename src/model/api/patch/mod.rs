//! Patches: JSON patch (RFC 6902), merge patch (RFC 7386), strategic merge patch, server-side apply.
//!
//! The result of a patch is conformed, defaulted and validated by the caller, exactly as a whole new object would be.

mod strategic;
pub mod three_way;

use std::borrow::Cow;

use json_patch::jsonptr::{Pointer, PointerBuf};
use json_patch::{AddOperation, PatchOperation};
use serde_json::Value;

use super::{Kind, Object, Status, is_too_deep, yaml};

/// Media types of patches.
pub const JSON_PATCH: &str = "application/json-patch+json";
pub const MERGE_PATCH: &str = "application/merge-patch+json";
pub const STRATEGIC_MERGE_PATCH: &str = "application/strategic-merge-patch+json";
pub const APPLY_PATCH: &str = "application/apply-patch+yaml";

/// The patch types for custom kinds, which do not support strategic merge.
const OF_CUSTOM_KINDS: &[&str] = &[JSON_PATCH, MERGE_PATCH, APPLY_PATCH];

/// The maximum number of operations in a JSON patch, as in Kubernetes.
const OPERATIONS_MAX: usize = 10_000;

/// The maximum total size that a JSON patch may copy, as in Kubernetes. Each copy can include the previous one, so
/// without a limit a short patch could exhaust memory.
const COPIED_BYTES_MAX: usize = 3 * 1024 * 1024;

/// The maximum nesting depth of a patch, the same as serde_json's limit.
const DEPTH_MAX: usize = 128;

/// A parsed patch body.
#[derive(Clone, Debug, PartialEq)]
pub enum Patch {
    Json(json_patch::Patch),
    Merge(Value),
    Strategic(Value),
    /// Server-side apply: the whole intent of one field manager.
    Apply(Value),
}

/// Checks that a kind supports this patch type. As in Kubernetes, this happens before the object is looked up.
///
/// # Errors
/// 415 with the media types that a custom kind supports.
pub fn check_patch_type(kind: &Kind, media_type: &str) -> Result<(), Status> {
    match kind.custom.is_none() || OF_CUSTOM_KINDS.contains(&media_type) {
        true => Ok(()),
        false => Err(Status::unsupported_media_type(OF_CUSTOM_KINDS)),
    }
}

/// Parses the body of a PATCH by its Content-Type.
///
/// # Errors
/// 415 for an unknown media type, 400 for a malformed patch, and 413 for too many operations.
pub fn parse_patch(media_type: &str, body: &[u8]) -> Result<Patch, Status> {
    let essence = media_type.split(';').next().unwrap_or_default().trim();
    let object = |body: &[u8]| -> Result<Value, Status> {
        let value: Value =
            serde_json::from_slice(body).map_err(|e| Status::bad_request(format!("error decoding patch: {e}")))?;
        if value.is_object() {
            Ok(value)
        } else {
            Err(Status::bad_request(
                "error decoding patch: json: cannot unmarshal into Go value of type map[string]interface {}",
            ))
        }
    };
    match essence {
        JSON_PATCH => {
            let value: Value =
                serde_json::from_slice(body).map_err(|e| Status::bad_request(format!("error decoding patch: {e}")))?;
            if value.is_object() {
                return Err(Status::bad_request(
                    "error decoding patch: json: cannot unmarshal object into Go value of type []handlers.jsonPatchOp",
                ));
            }
            let patch: json_patch::Patch =
                serde_json::from_value(value).map_err(|e| Status::bad_request(format!("error decoding patch: {e}")))?;
            if patch.0.len() > OPERATIONS_MAX {
                let (status, count) = (Status::request_entity_too_large(OPERATIONS_MAX), patch.0.len());
                let why = format!("The allowed maximum operations in a JSON patch is {OPERATIONS_MAX}, got {count}");
                return Err(Status { message: format!("Request entity too large: {why}"), ..status });
            }
            Ok(Patch::Json(patch))
        }
        MERGE_PATCH => object(body).map(Patch::Merge),
        // Normalize numbers as for a whole object. A merge patch keeps them as written.
        STRATEGIC_MERGE_PATCH => object(body).map(yaml::whole).map(Patch::Strategic),
        APPLY_PATCH => {
            let text = yaml::text(body).map_err(|e| Status::bad_request(format!("error decoding YAML: {e}")))?;
            let value = yaml::documents(&text).map_err(|e| {
                // Use Go's message, because clients match on it.
                Status::bad_request(match e.repeated_key() {
                    Some(key) => format!("error strict decoding YAML: line {}: key {key:?} already set in map", e.line),
                    None => format!("error decoding YAML: {e}"),
                })
            })?;
            match <[_; 1]>::try_from(value) {
                Ok([(value, _)]) if value.is_object() => Ok(Patch::Apply(value)),
                _ => Err(Status::bad_request("an apply patch must hold one object")),
            }
        }
        _ => Err(Status::unsupported_media_type(&[JSON_PATCH, MERGE_PATCH, STRATEGIC_MERGE_PATCH, APPLY_PATCH])),
    }
}

fn shallow(object: &Object) -> Result<(), Status> {
    match is_too_deep(object) {
        true => Err(Status::bad_request("the patch would nest maps and lists too deeply")),
        false => Ok(()),
    }
}

/// Whether `path` names a missing member of an existing map.
fn lacks(object: &Object, path: &Pointer) -> bool {
    let parent = path.parent().and_then(|parent| object.pointer(parent.as_str()));
    parent.is_some_and(Value::is_object) && object.pointer(path.as_str()).is_none()
}

/// Replaces the negative list indexes in a path, which count from the end. If the operation `inserts`, a final -1
/// appends. An index that is out of range stays, and fails the operation.
fn count_from_end(object: &Object, path: &mut PointerBuf, inserts: bool) {
    let mut resolved = String::new();
    let mut tokens = path.as_str().split('/').skip(1).peekable();
    while let Some(token) = tokens.next() {
        let room = usize::from(inserts && tokens.peek().is_none());
        let back = token.strip_prefix('-').and_then(|digits| digits.parse::<usize>().ok()).filter(|back| *back > 0);
        let index = back.and_then(|back| (object.pointer(&resolved)?.as_array()?.len() + room).checked_sub(back));
        resolved.push('/');
        resolved.push_str(&index.map_or_else(|| token.to_owned(), |index| index.to_string()));
    }
    if let Ok(resolved) = PointerBuf::parse(resolved) {
        *path = resolved;
    }
}

/// The operation without negative list indexes.
fn with_plain_indexes<'a>(object: &Object, operation: &'a PatchOperation) -> Cow<'a, PatchOperation> {
    let has_source = matches!(operation, PatchOperation::Copy(_) | PatchOperation::Move(_));
    if !has_source && !operation.path().as_str().contains("/-") {
        return Cow::Borrowed(operation);
    }
    let mut operation = operation.clone();
    match &mut operation {
        PatchOperation::Add(add) => count_from_end(object, &mut add.path, true),
        PatchOperation::Remove(remove) => count_from_end(object, &mut remove.path, false),
        PatchOperation::Replace(replace) => count_from_end(object, &mut replace.path, false),
        PatchOperation::Test(test) => count_from_end(object, &mut test.path, false),
        PatchOperation::Copy(copy) => {
            count_from_end(object, &mut copy.from, false);
            count_from_end(object, &mut copy.path, true);
        }
        PatchOperation::Move(moved) => {
            count_from_end(object, &mut moved.from, false);
            // A move within one list keeps its length.
            let inserts = moved.from.parent() != moved.path.parent();
            count_from_end(object, &mut moved.path, inserts);
        }
    }
    Cow::Owned(operation)
}

/// Applies a JSON patch in order. As in Kubernetes, and unlike RFC 6902, a missing member can be tested against null
/// and can be replaced, and a list index can be negative.
///
/// # Errors
/// 422 if an operation fails, 413 if too much is copied, and 400 if the result is nested deeply enough to risk a stack
/// overflow.
fn operate(object: &mut Object, operations: &[PatchOperation]) -> Result<(), Status> {
    // An operation deepens the object by at most the length of its path.
    let (mut copied, mut steps) = (0, 0);
    for operation in operations {
        let plain = with_plain_indexes(object, operation);
        let operation = &*plain;
        if let PatchOperation::Copy(copy) = operation
            && let Some(source) = object.pointer(copy.from.as_str())
        {
            copied += serde_json::to_vec(source).map_or(0, |text| text.len());
            if copied > COPIED_BYTES_MAX {
                return Err(Status::request_entity_too_large(COPIED_BYTES_MAX));
            }
        }
        let added;
        let operation = match operation {
            // A missing member equals null in a test. Operators use this to check that there are no finalizers before
            // they add one.
            PatchOperation::Test(test) if test.value.is_null() && lacks(object, &test.path) => continue,
            PatchOperation::Replace(replace) if lacks(object, &replace.path) => {
                added = PatchOperation::Add(AddOperation { path: replace.path.clone(), value: replace.value.clone() });
                &added
            }
            _ => operation,
        };
        json_patch::patch(object, std::slice::from_ref(operation)).map_err(|_| Status::unprocessable())?;
        steps += operation.path().as_str().matches('/').count();
        if steps > DEPTH_MAX {
            shallow(object)?;
            steps = 0;
        }
    }
    shallow(object)
}

/// Returns the patched object, which is not conformed, defaulted or validated.
///
/// # Errors
/// 422 if a JSON patch fails, 500 with Kubernetes' message for a bad strategic merge patch, and 415 for
/// [`Patch::Apply`].
pub fn apply_patch(kind: &Kind, current: &Object, patch: &Patch) -> Result<Object, Status> {
    match patch {
        Patch::Json(operations) => {
            let mut next = current.clone();
            operate(&mut next, operations)?;
            Ok(next)
        }
        Patch::Merge(merge) => {
            let mut next = current.clone();
            json_patch::merge(&mut next, merge);
            Ok(next)
        }
        Patch::Strategic(_) if kind.custom.is_some() => Err(Status::unsupported_media_type(OF_CUSTOM_KINDS)),
        Patch::Strategic(merge) => {
            let mut next = strategic::merge(kind.schema, current, merge)?;
            super::defaults::remove_account_alias(kind, current, merge, &mut next);
            Ok(next)
        }
        Patch::Apply(_) => Err(Status::unsupported_media_type(&[JSON_PATCH, MERGE_PATCH, STRATEGIC_MERGE_PATCH])),
    }
}

#[cfg(test)]
mod tests {
    mod apply;

    use serde_json::json;

    use super::*;
    use crate::Kinds;

    #[test]
    fn json_and_merge_patches_apply() {
        let kinds = Kinds::builtin();
        let kind = kinds.by_kind("", "v1", "ConfigMap").expect("served");
        let current = json!({"data": {"a": "1", "b": "2"}});
        let patch = parse_patch(MERGE_PATCH, br#"{"data": {"a": null, "c": "3"}}"#).expect("good");
        assert_eq!(apply_patch(kind, &current, &patch), Ok(json!({"data": {"b": "2", "c": "3"}})));
        let patch = parse_patch(
            "application/json-patch+json; charset=utf-8",
            br#"[{"op": "replace", "path": "/data/a", "value": "x"}]"#,
        )
        .expect("good");
        assert_eq!(apply_patch(kind, &current, &patch), Ok(json!({"data": {"a": "x", "b": "2"}})));
    }

    #[test]
    fn a_missing_member_is_treated_as_null_and_can_be_replaced() {
        let kinds = Kinds::builtin();
        let kind = kinds.by_kind("", "v1", "ConfigMap").expect("served");
        let after = |operations: Value| {
            let patch = parse_patch(JSON_PATCH, operations.to_string().as_bytes()).expect("good");
            apply_patch(kind, &json!({"metadata": {"name": "a"}}), &patch).map_err(|status| status.code)
        };
        let path = "/metadata/finalizers";
        let add = json!({"op": "add", "path": path, "value": ["example.com/hold"]});
        let held = Ok(json!({"metadata": {"name": "a", "finalizers": ["example.com/hold"]}}));
        assert_eq!(after(json!([{"op": "test", "path": path, "value": null}, add])), held);
        assert_eq!(after(json!([{"op": "replace", "path": path, "value": ["example.com/hold"]}])), held);
        for unfit in [
            json!([add, {"op": "test", "path": path, "value": null}]),
            json!([{"op": "test", "path": path, "value": []}]),
            json!([{"op": "test", "path": "/data/a", "value": null}]),
            json!([{"op": "replace", "path": "/data/a", "value": "1"}]),
        ] {
            assert_eq!(after(unfit.clone()), Err(422), "{unfit}");
        }
    }

    #[test]
    fn negative_indexes_count_from_the_end() {
        for (operation, list) in [
            (json!({"op": "add", "path": "/-1/-1", "value": 3}), Some(json!([1, 2, 3]))),
            (json!({"op": "add", "path": "/-1/-3", "value": 3}), Some(json!([3, 1, 2]))),
            (json!({"op": "replace", "path": "/-1/-2", "value": 3}), Some(json!([3, 2]))),
            (json!({"op": "test", "path": "/-1/-1", "value": 2}), Some(json!([1, 2]))),
            (json!({"op": "move", "from": "/-1/-2", "path": "/-1/-1"}), Some(json!([2, 1]))),
            (json!({"op": "copy", "from": "/-1/-2", "path": "/-1/-1"}), Some(json!([1, 2, 1]))),
            (json!({"op": "remove", "path": "/-1/-1"}), Some(json!([1]))),
            (json!({"op": "remove", "path": "/-1/-3"}), None),
        ] {
            // In an object, -1 is an ordinary key.
            let mut object = json!({"-1": [1, 2]});
            let done = operate(&mut object, &[serde_json::from_value(operation.clone()).expect("good")]);
            assert_eq!(done.ok().map(|()| object["-1"].take()), list, "{operation}");
        }
    }

    #[test]
    fn a_small_patch_cannot_create_an_unbounded_object() {
        let kinds = Kinds::builtin();
        let kind = kinds.by_kind("", "v1", "ConfigMap").expect("served");
        let refused = |operations: Vec<Value>| {
            let patch = parse_patch(JSON_PATCH, Value::Array(operations).to_string().as_bytes()).expect("good");
            apply_patch(kind, &json!({"data": {"a": "1"}}), &patch).expect_err("too much").code
        };
        let doubling = (0..64).map(|at| json!({"op": "copy", "from": "/data", "path": format!("/data/{at}")}));
        assert_eq!(refused(doubling.collect()), 413);
        let deep = (0..100).fold(json!({}), |below, _| json!({"a": below}));
        let path = format!("/x{}", "/a".repeat(100));
        let copy = json!({"op": "copy", "from": "/x", "path": format!("{path}/b")});
        assert_eq!(refused(vec![json!({"op": "add", "path": "/x", "value": deep}), copy]), 400);
    }

    #[test]
    fn invalid_patches_are_rejected_with_kubernetes_messages() {
        let kinds = Kinds::builtin();
        let kind = kinds.by_kind("", "v1", "ConfigMap").expect("served");
        let refused = |media: &str, body: &str| {
            let status = parse_patch(media, body.as_bytes())
                .and_then(|patch| apply_patch(kind, &json!({"data": {"a": "1"}}), &patch))
                .expect_err("bad");
            (status.code, status.message)
        };
        let unfit = (422, "the server rejected our request due to an error in our request".to_owned());
        assert_eq!(refused(JSON_PATCH, r#"[{"op": "test", "path": "/data/a", "value": "no"}]"#), unfit);
        assert_eq!(refused(JSON_PATCH, r#"[{"op": "remove", "path": "/data/zzz"}]"#), unfit);
        assert_eq!(
            refused(JSON_PATCH, r#"{"a": 1}"#),
            (
                400,
                "error decoding patch: json: cannot unmarshal object into Go value of type []handlers.jsonPatchOp"
                    .to_owned()
            )
        );
        assert_eq!(
            refused(APPLY_PATCH, "\nkind: A\nspec:\n  foo: a\n  foo: b\n"),
            (400, "error strict decoding YAML: line 5: key \"foo\" already set in map".to_owned())
        );
        let one = r#"{"op": "test", "path": "/data/a", "value": "1"}"#;
        let many = format!("[{}{one}]", format!("{one},").repeat(OPERATIONS_MAX));
        let why = "Request entity too large: The allowed maximum operations in a JSON patch is 10000, got 10001";
        assert_eq!(refused(JSON_PATCH, &many), (413, why.to_owned()));
        assert_eq!(refused("application/nope", "{}").0, 415);
        assert_eq!(refused(MERGE_PATCH, "[1]").0, 400);
    }
}
