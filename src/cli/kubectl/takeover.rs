//! Migrates field ownership from client-side to server-side apply.
//!
//! Otherwise each field would have two owners, and removing it from the manifest would never remove it from the object.
//! As in kubectl (k8s.io/client-go/util/csaupgrade), the client-side managers are those that own the last-applied
//! annotation.

use phalanx_api::patch::three_way::LAST_APPLIED;
use phalanx_api::release::CONTROLLER;
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::{APPLY_PATCH, ApiClient, JSON, JSON_PATCH, Payload};
use phalanx_cli_base::text::{list_at, query, str_at};
use serde_json::{Map, Value, json};

/// The manager that keeps the annotation, so that a client can return to client-side apply (kubectl's name).
const KEEPER: &str = "kubectl-last-applied";
/// Maximum number of attempts when an update conflicts, as in kubectl.
const TRIES_MAX: usize = 5;

/// Transfers the fields to `manager`, whose apply has just returned `object`. Returns whether any were transferred; the
/// caller must then apply again to remove the fields dropped since. With `keeps_note`, the annotation is kept, because
/// the server maintains it for this manager.
///
/// # Errors
/// The server rejects the update, or it keeps conflicting. The apply itself stays in effect.
pub async fn take_over(
    client: &ApiClient,
    path: &str,
    mut object: Value,
    manager: &str,
    keeps_note: bool,
) -> Result<bool, CliError> {
    let note = object["metadata"]["annotations"][LAST_APPLIED].clone();
    if keeps_note && note.is_string() && !list_at(&object, "/metadata/managedFields").iter().any(keeps) {
        let just_that = json!({
            "apiVersion": object["apiVersion"], "kind": object["kind"],
            "metadata": {"name": object["metadata"]["name"], "annotations": {LAST_APPLIED: note}},
        });
        let payload = Payload { media_type: APPLY_PATCH, body: serde_json::to_vec(&just_that)? };
        object = client.request("PATCH", &format!("{path}{}", by(KEEPER)), JSON, payload).await?;
    }
    for _ in 0..TRIES_MAX {
        let Some(entries) = entries_after(list_at(&object, "/metadata/managedFields"), manager) else {
            return Ok(false);
        };
        let patch = json!([
            {"op": "replace", "path": "/metadata/managedFields", "value": entries},
            // Fail if the object was modified in the meantime.
            {"op": "replace", "path": "/metadata/resourceVersion", "value": object["metadata"]["resourceVersion"]},
        ]);
        match client.patch(&format!("{path}{}", by(manager)), JSON_PATCH, &patch).await {
            Ok(_) => return Ok(true),
            Err(CliError::Server { code: 409, .. }) => object = client.get(path).await?,
            Err(error) => return Err(error),
        }
    }
    Err(CliError::new("the object keeps being modified concurrently"))
}

/// Whether an entry has the fields that the rollback of a release has restored. They are still the applier's.
pub fn is_rollback(entry: &Value) -> bool {
    entry["manager"] == CONTROLLER
}

fn by(manager: &str) -> String {
    query(&[("fieldManager", manager)])
}

fn is_of_object(entry: &Value, operation: &str) -> bool {
    entry["operation"] == operation && str_at(entry, "/subresource").is_empty()
}

/// Whether the annotation is among an entry's fields.
fn has_note(entry: &Value) -> bool {
    !entry["fieldsV1"]["f:metadata"]["f:annotations"][format!("f:{LAST_APPLIED}").as_str()].is_null()
}

fn keeps(entry: &Value) -> bool {
    is_of_object(entry, "Apply") && has_note(entry)
}

/// Returns the managed fields after `manager` has taken over from the client-side managers, or `None` if there are
/// none.
fn entries_after(entries: &[Value], manager: &str) -> Option<Vec<Value>> {
    let name = |entry: &Value| str_at(entry, "/manager").to_owned();
    let clients: Vec<String> = entries
        .iter()
        .filter(|entry| is_of_object(entry, "Update") && (has_note(entry) || is_rollback(entry)))
        .map(name)
        .collect();
    let is_clients = |entry: &Value| is_of_object(entry, "Update") && clients.contains(&name(entry));
    let is_own = |entry: &Value| is_of_object(entry, "Apply") && str_at(entry, "/manager") == manager;
    let first = entries.iter().find(|entry| is_clients(entry))?;
    let mut own = entries.iter().find(|entry| is_own(entry)).unwrap_or(first).clone();
    own["manager"] = manager.into();
    own["operation"] = "Apply".into();
    // Field names may differ between API versions.
    let version = own["apiVersion"].clone();
    for more in entries.iter().filter(|entry| is_clients(entry) && entry["apiVersion"] == version) {
        if let (Some(fields), Some(more)) = (own["fieldsV1"].as_object_mut(), more["fieldsV1"].as_object()) {
            add(fields, more);
        }
    }
    let mut after: Vec<Value> = entries.iter().filter(|entry| !is_clients(entry) && !is_own(entry)).cloned().collect();
    after.push(own);
    Some(after)
}

/// Merges two `FieldsV1` trees.
fn add(fields: &mut Map<String, Value>, more: &Map<String, Value>) {
    for (name, below) in more {
        if let Some(below) = below.as_object()
            && let Some(known) = fields.get_mut(name).and_then(Value::as_object_mut)
        {
            // An empty map stands for the field itself. Next to child entries, that is written as `.`.
            if known.is_empty() != below.is_empty() {
                known.insert(".".to_owned(), json!({}));
            }
            add(known, below);
        } else {
            fields.insert(name.clone(), below.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(manager: &str, operation: &str, fields: Value) -> Value {
        json!({"manager": manager, "operation": operation, "apiVersion": "v1", "fieldsType": "FieldsV1", "fieldsV1": fields})
    }

    fn noted(mut fields: Value) -> Value {
        let note = format!("f:{LAST_APPLIED}");
        fields["f:metadata"] = json!({"f:annotations": {".": {}, note: {}}});
        fields
    }

    #[test]
    fn client_side_apply_fields_move_to_the_current_field_manager() {
        let client =
            entry("kubectl-client-side-apply", "Update", noted(json!({"f:data": {".": {}, "f:a": {}, "f:old": {}}})));
        let own = entry("phalanx", "Apply", json!({"f:data": {"f:a": {}, "f:b": {}}}));
        let other = entry("phalanx-label", "Update", json!({"f:metadata": {"f:labels": {"f:x": {}}}}));
        let mut status = client.clone();
        status["subresource"] = "status".into();
        let entries = [client.clone(), other.clone(), own, status.clone()];
        let after = entries_after(&entries, "phalanx").expect("there is one");
        let all = noted(json!({"f:data": {".": {}, "f:a": {}, "f:b": {}, "f:old": {}}}));
        assert_eq!(after, [other.clone(), status, entry("phalanx", "Apply", all)]);
        assert_eq!(entries_after(&after, "phalanx"), None, "once is enough");
        assert_eq!(entries_after(std::slice::from_ref(&other), "phalanx"), None);
        // A manager without an entry takes over the existing one.
        let after = entries_after(&[client, other], "phalanx").expect("there is one");
        assert_eq!((&after[1]["manager"], &after[1]["operation"]), (&json!("phalanx"), &json!("Apply")));
    }

    #[test]
    fn merging_field_sets_keeps_a_field_and_its_subfields() {
        let mut fields = json!({"f:a": {}, "f:b": {"f:c": {}}});
        let more = json!({"f:a": {"f:x": {}}, "f:b": {}});
        if let (Some(fields), Some(more)) = (fields.as_object_mut(), more.as_object()) {
            add(fields, more);
        }
        assert_eq!(fields, json!({"f:a": {".": {}, "f:x": {}}, "f:b": {".": {}, "f:c": {}}}));
    }
}
