//! Server-side apply: tracks field ownership, and merges an applied configuration into an object.
//!
//! ```text
//!   what was sent ──Intent::new──▶ merge ──▶ take out what this manager gave up ──▶ compare with the live object
//!                                                                                        │
//!                              409, cause by cause ◀── others own what changes ──────────┤
//!                                                       new object, new entries ◀────────┘
//! ```
//!
//! An owner is a manager (`fieldManager`, or the first word of the user agent) in one role: apply or update, through a
//! particular subresource. Several owners can share a field while they agree on its value. A field is removed when its
//! last owner omits it from an apply.
//!
//! What is tracked:
//! - **Users' objects**: every write by a user, and every write by the cluster that changes more than the status.
//! - **The cluster's own objects** (a ReplicaSet's pods, EndpointSlices, leases, events, nodes) have no entries, like
//!   objects that predate field tracking. So ten thousand pods cost nothing. As in Kubernetes, the first apply assigns
//!   all their fields to `before-first-apply`.
//! - **Statuses that the cluster reports** have no entries either, until another manager writes a part of one through
//!   `status`.
//!
//! Entries from another version of the kind use that version's field names. An apply compares the objects in each of
//! those versions (`views`). Other writes call no conversion webhook, and remove from such entries only the fields with
//! the same name. An owner may therefore keep a field for too long, and appear in a conflict next to the manager that
//! changed it.
//!
//! This module must not know any kind by name, or anything about the store.

mod client_side;
mod custom;
mod entries;
mod intent;
pub mod schema;
mod set;
mod views;
mod walk;

use std::borrow::Cow;
use std::sync::LazyLock;

use serde_json::{Value, json};

use self::entries::Entry;
pub use self::intent::Intent;
use self::schema::{Parts, Schema};
use self::set::{Encoded, FieldSet, Node, Tree};
pub use self::views::Views;
use self::walk::Changes;
use super::fields::{items, replace};
use super::{Cause, FieldValidation, Kind, Object, Status, conform_object, meta};

/// The owner of the fields that an object had before tracking started.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// Identity and system-managed fields, which have no owner.
static SYSTEM: LazyLock<FieldSet> = LazyLock::new(|| {
    FieldSet::from_value(&json!({
        "f:apiVersion": {},
        "f:kind": {},
        "f:status": {},
        "f:metadata": {
            ".": {}, "f:creationTimestamp": {}, "f:generation": {}, "f:managedFields": {}, "f:name": {}, "f:namespace": {},
            "f:resourceVersion": {}, "f:selfLink": {}, "f:uid": {},
        },
    }))
});

/// The field that holds the entries.
static ENTRIES: LazyLock<FieldSet> =
    LazyLock::new(|| FieldSet::from_value(&json!({"f:metadata": {"f:managedFields": {}}})));

/// The writer of a change.
#[derive(Clone, Copy, Debug)]
pub struct Author<'a> {
    /// Empty if unknown.
    pub manager: &'a str,
    /// The subresource that is written. Empty for the object itself.
    pub subresource: &'a str,
    /// The writer is an API user, not a cluster component.
    pub is_user: bool,
    pub now: jiff::Timestamp,
}

impl Author<'_> {
    fn entry<F>(&self, kind: &Kind, applies: bool, fields: F) -> Entry<F> {
        Entry {
            manager: if self.manager.is_empty() { "unknown" } else { self.manager }.to_owned(),
            applies,
            api_version: kind.api_version(),
            subresource: self.subresource.to_owned(),
            time: meta::time(self.now),
            fields,
        }
    }
}

fn schema_of(kind: &Kind) -> &dyn Schema {
    match &kind.custom {
        Some(custom) => custom.schema(),
        None => kind.schema.get(),
    }
}

/// Whether a top-level field can be written through this subresource. If there is a status subresource, only it writes
/// the status, and it writes nothing else.
fn is_writable(kind: &Kind, subresource: &str, field: &str) -> bool {
    match subresource {
        "status" => matches!(field, "apiVersion" | "kind" | "metadata" | "status"),
        _ => field != "status" || !kind.has_status || kind.rules.status_on_create,
    }
}

/// Keeps only the fields that can be written through this subresource.
fn writable<'a>(kind: &Kind, subresource: &str, object: &'a Object) -> Cow<'a, Object> {
    let fields = object.as_object().into_iter().flatten().map(|(field, _)| field.as_str());
    let others: Vec<&str> = fields.filter(|field| !is_writable(kind, subresource, field)).collect();
    if others.is_empty() { Cow::Borrowed(object) } else { Cow::Owned(meta::without(object, &others, &[])) }
}

/// The fields of an object that can be owned through this subresource.
fn fields_of<T: Tree>(kind: &Kind, subresource: &str, object: &Object) -> T {
    let schema = schema_of(kind);
    let system: &FieldSet = &SYSTEM;
    match (schema.parts(), object) {
        (Parts::Entries, Value::Object(map)) => {
            let fields = map.iter().filter(|(field, _)| is_writable(kind, subresource, field));
            walk::extract_entries(schema, fields, Some(system))
        }
        _ => T::default(),
    }
}

/// Records the creator as the owner of a new object's fields, including defaults. Fields that the system adds later
/// have no owner.
pub fn create(kind: &Kind, object: &mut Object, author: &Author<'_>) {
    if !author.is_user {
        return entries::write(object, Vec::new());
    }
    let fields = fields_of(kind, "", object);
    entries::write(object, vec![author.entry(kind, false, fields)]);
}

/// Records the writer as the owner of the fields that an update changes. Apart from this, `new` must be in its final
/// form.
///
/// A user may edit the entries themselves, as clients do when they migrate to server-side apply. A single empty entry
/// stops all tracking.
pub fn update(kind: &Kind, old: &Object, new: &mut Object, author: &Author<'_>) {
    let (recorded, sent) = (&old["metadata"]["managedFields"], &new["metadata"]["managedFields"]);
    let is_resent = sent == recorded;
    let may_edit = author.is_user && author.subresource.is_empty() && !sent.is_null() && !is_resent;
    let reports = !author.is_user && author.subresource == "status";
    let is_shared = || recorded.as_array().into_iter().flatten().any(|entry| entry["subresource"] == "status");
    let edited = if may_edit { edited_entries(new) } else { None };
    if edited.is_none() && !is_resent {
        replace(&mut new["metadata"], "managedFields", recorded.clone());
    }
    if edited.is_none() && (recorded.is_null() || reports && !is_shared()) {
        return;
    }
    let mut changes = walk::compare(schema_of(kind), old, new);
    changes.written.subtract(&SYSTEM);
    // The entries are as large as the rest of the object and a write changes few fields, so they are not parsed.
    let mut entries = edited.unwrap_or_else(|| entries::take(new));
    for entry in &mut entries {
        changes.written.subtract_from(&mut entry.fields);
        changes.removed.subtract_from(&mut entry.fields);
    }
    if !entries.is_empty() && !changes.written.is_empty() {
        let mut own = author.entry(kind, false, Encoded::new());
        match entries.iter_mut().find(|entry| entry.is_of(&own)) {
            Some(entry) => {
                changes.written.add_to(&mut entry.fields);
                entry.time = own.time;
            }
            None => {
                own.fields = changes.written.into_tree();
                entries.push(own);
            }
        }
        entries::limit(&mut entries);
    }
    entries::write(new, entries);
}

/// The entries that a user sent in place of the recorded ones. `None` if there are none, or any is invalid.
fn edited_entries(new: &Object) -> Option<Vec<Entry<Encoded>>> {
    let is_empty = |entry: &Value| entry.as_object().is_some_and(serde_json::Map::is_empty);
    if matches!(items(&new["metadata"]["managedFields"]), [one] if is_empty(one)) {
        return Some(Vec::new());
    }
    let sent = entries::read(new);
    (!sent.is_empty()).then(|| sent.into_iter().map(Entry::encoded).collect())
}

/// Applies a manager's intent, and returns the new object with its new owners. The result is not defaulted or
/// validated.
///
/// # Errors
/// 409 with a cause for each changed field that another manager owns, unless `force` takes those fields over. Also
/// fails if `views` lacks converted objects, in which case the caller must supply them and apply again.
pub fn apply(
    kind: &Kind,
    live: &Object,
    intent: &Intent,
    author: &Author<'_>,
    force: bool,
    views: &mut Views,
) -> Result<Object, Status> {
    let schema = schema_of(kind);
    let config = writable(kind, author.subresource, intent.object());
    let mut entries = entries::read(live);
    if entries.iter().all(|entry| (entry.subresource == "status") != (author.subresource == "status")) {
        let unknown = Author { manager: BEFORE_FIRST_APPLY, ..*author };
        let status = (author.subresource == "status").then(|| json!({"status": live["status"]}));
        let part = status.as_ref().unwrap_or(live);
        entries.push(unknown.entry(kind, false, fields_of(kind, author.subresource, part)));
    }
    let mut applied = walk::extract(schema, &config);
    applied.subtract(&SYSTEM);
    let mut own = author.entry(kind, true, FieldSet::default());
    let before = match entries.iter().position(|entry| entry.is_of(&own)) {
        Some(at) => entries.remove(at),
        None => Entry::default(),
    };

    // The entries are written anew below.
    let mut merged = meta::without(live, &[], &["managedFields"]);
    walk::merge(schema, &mut merged, &config);
    let mut claimed = applied.clone();
    claimed.put("f:metadata".to_owned(), Node::whole());
    entries.iter().for_each(|entry| claimed.add(&entry.fields));
    views.give_up(kind, &mut merged, &before, &claimed, &entries)?;
    let mut merged = conform_object(kind, merged, FieldValidation::Ignore)?.object;

    let mut changes = walk::compare(schema, live, &merged);
    changes.removed.subtract(&ENTRIES);
    let is_same = changes.is_empty();
    // An applied field that is missing now was set to its zero value, which is not stored.
    let mut taken = changes.written.shared_with(&applied);
    taken.add(&changes.removed.shared_with(&applied));
    let seen = views.compare(kind, live, &merged, Changes { written: taken, removed: changes.removed }, &entries)?;
    let lost: Vec<FieldSet> = entries.iter().map(|entry| entry.fields.shared_with(&seen.by(entry).written)).collect();
    let force = force || client_side::may_take(kind, schema, live, author, &lost);
    let conflicts: Vec<Cause> =
        entries.iter().zip(&lost).flat_map(|(entry, lost)| conflicts_with(entry, lost)).collect();
    if !force && !conflicts.is_empty() {
        return Err(Status::apply_conflict(conflicts));
    }
    for entry in &mut entries {
        let changes = seen.by(entry);
        entry.fields.subtract(&changes.written);
        entry.fields.subtract(&changes.removed);
    }
    own.fields = applied;
    if is_same && own.fields == before.fields && own.api_version == before.api_version {
        own.time = before.time;
    }
    entries.push(own);
    entries::write(&mut merged, entries.into_iter().map(Entry::encoded).collect());
    client_side::keep_up(&mut merged, intent, author);
    Ok(merged)
}

/// The object that an apply creates if it does not exist.
///
/// # Errors
/// 400 if the intent is not a valid object of this kind.
pub fn apply_new(kind: &Kind, intent: &Intent, author: &Author<'_>) -> Result<Object, Status> {
    let mut object = conform_object(kind, intent.object().clone(), FieldValidation::Ignore)?.object;
    let fields = fields_of(kind, author.subresource, intent.object());
    entries::write(&mut object, vec![author.entry(kind, true, fields)]);
    Ok(object)
}

/// Merges `change` into an object as an apply would, but records no owner. Used for mutating policies.
///
/// # Errors
/// A field is not in the object's type, or the change would modify an atomic value.
pub fn merge(kind: &Kind, object: &mut Object, change: &Value) -> Result<(), String> {
    let schema = schema_of(kind);
    let mut whole = Vec::new();
    walk::wholes(schema, change, "", &mut whole)?;
    if !whole.is_empty() {
        return Err(format!(
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}",
            whole.join(", ")
        ));
    }
    walk::merge(schema, object, change);
    Ok(())
}

/// Whether two states differ only in their `managedFields` timestamps, in which case nothing needs to be stored.
pub fn same_but_times(one: &Object, other: &Object) -> bool {
    one == other || meta::same_without(one, other, &[], &["managedFields"]) && entries::same_but_times(one, other)
}

fn conflicts_with(entry: &Entry, lost: &FieldSet) -> Vec<Cause> {
    let title = entry.title();
    let cause =
        |field| Cause { reason: "FieldManagerConflict".to_owned(), message: format!("conflict with {title}"), field };
    lost.paths().into_iter().map(cause).collect()
}

#[cfg(test)]
mod tests;
