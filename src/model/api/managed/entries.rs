//! `metadata.managedFields`: the owned fields for each manager, operation, subresource and, for updates, version.

use serde_json::Value;

use super::set::{Encoded, FieldSet};
use crate::{Object, meta};

/// The maximum number of update entries, as in Kubernetes. Older ones are merged.
const UPDATERS_MAX: usize = 10;
/// The manager name for merged old updates.
const ANCIENT: &str = "ancient-changes";

/// The fields of one manager, parsed or [`Encoded`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry<F = FieldSet> {
    pub manager: String,
    /// The operation is `Apply`, not `Update`.
    pub applies: bool,
    pub api_version: String,
    /// The subresource that was written. Empty for the object itself.
    pub subresource: String,
    /// The time of this manager's last change, in RFC 3339 with whole seconds.
    pub time: String,
    pub fields: F,
}

impl<F> Entry<F> {
    /// Whether both entries have the same manager and role. An applier has one entry for all versions.
    pub fn is_of(&self, other: &Entry<F>) -> bool {
        self.manager == other.manager
            && self.applies == other.applies
            && self.subresource == other.subresource
            && (self.applies || self.api_version == other.api_version)
    }

    /// The entry's name in conflict messages.
    pub fn title(&self) -> String {
        let mut title = format!("{:?}", self.manager);
        if !self.subresource.is_empty() {
            title = format!("{title} with subresource {:?}", self.subresource);
        }
        if self.applies { title } else { format!("{title} using {}", self.api_version) }
    }

    /// Reads everything except `fieldsV1`.
    fn read(value: &Value, fields: F) -> Option<Entry<F>> {
        let text = |field: &str| value[field].as_str().unwrap_or_default().to_owned();
        let applies = match value["operation"].as_str()? {
            "Apply" => true,
            "Update" => false,
            _ => return None,
        };
        let entry = Entry {
            manager: text("manager"),
            applies,
            api_version: text("apiVersion"),
            subresource: text("subresource"),
            time: text("time"),
            fields,
        };
        (!entry.api_version.is_empty() && value["fieldsType"] == "FieldsV1").then_some(entry)
    }
}

impl Entry {
    pub fn encoded(self) -> Entry<Encoded> {
        let Entry { manager, applies, api_version, subresource, time, fields } = self;
        Entry { manager, applies, api_version, subresource, time, fields: fields.into_tree() }
    }
}

impl Entry<Encoded> {
    fn write(self) -> Value {
        let operation = if self.applies { "Apply" } else { "Update" };
        let fields: [(&str, Value); 7] = [
            ("apiVersion", self.api_version.into()),
            ("fieldsType", "FieldsV1".into()),
            ("fieldsV1", Value::Object(self.fields)),
            ("manager", self.manager.into()),
            ("operation", operation.into()),
            ("subresource", self.subresource.into()),
            ("time", self.time.into()),
        ];
        let present =
            fields.into_iter().filter(|(field, value)| !matches!(*field, "subresource" | "time") || *value != "");
        Value::Object(present.map(|(field, value)| (field.to_owned(), value)).collect())
    }
}

/// Parses an object's entries. As in Kubernetes, returns none if any of them is invalid.
pub fn read(object: &Object) -> Vec<Entry> {
    let list = object["metadata"]["managedFields"].as_array();
    let entry = |value: &Value| Entry::read(value, FieldSet::from_value(&value["fieldsV1"]));
    list.and_then(|list| list.iter().map(entry).collect()).unwrap_or_default()
}

/// Like [`read`], but moves the entries out of the object and leaves their fields encoded.
pub fn take(object: &mut Object) -> Vec<Entry<Encoded>> {
    let Some(Value::Array(list)) = meta::metadata_mut(object).remove("managedFields") else { return Vec::new() };
    let entry = |mut value: Value| {
        let fields = value.get_mut("fieldsV1").and_then(Value::as_object_mut).map(std::mem::take);
        Entry::read(&value, fields.unwrap_or_default())
    };
    list.into_iter().map(entry).collect::<Option<Vec<_>>>().unwrap_or_default()
}

/// Writes the entries to an object, omitting empty ones.
pub fn write(object: &mut Object, mut entries: Vec<Entry<Encoded>>) {
    entries.retain(|entry| !entry.fields.is_empty());
    sort(&mut entries);
    let metadata = meta::metadata_mut(object);
    if entries.is_empty() {
        metadata.remove("managedFields");
    } else {
        metadata.insert("managedFields".to_owned(), Value::Array(entries.into_iter().map(Entry::write).collect()));
    }
}

/// Sorts apply entries first, then by time.
fn sort<F>(entries: &mut [Entry<F>]) {
    fn place<F>(entry: &Entry<F>) -> (bool, [&String; 4]) {
        (!entry.applies, [&entry.time, &entry.manager, &entry.api_version, &entry.subresource])
    }
    entries.sort_by(|a, b| place(a).cmp(&place(b)));
}

/// Merges the oldest updates, so that an object with many writers does not grow without bound.
pub fn limit(entries: &mut Vec<Entry<Encoded>>) {
    let (mut updaters, appliers) = std::mem::take(entries).into_iter().partition::<Vec<_>, _>(|entry| !entry.applies);
    *entries = appliers;
    updaters.sort_by(|a, b| (&a.time, &a.manager).cmp(&(&b.time, &b.manager)));
    while updaters.len() > UPDATERS_MAX {
        let oldest = updaters.remove(0);
        let of_its_version = |entry: &Entry<Encoded>| entry.api_version == oldest.api_version;
        let ancient = updaters.iter().position(|entry| of_its_version(entry) && entry.manager == ANCIENT);
        match ancient.or_else(|| updaters.iter().position(of_its_version)) {
            Some(at) => {
                let next = &mut updaters[at];
                FieldSet::from_value(&Value::Object(oldest.fields)).add_to(&mut next.fields);
                next.manager = ANCIENT.to_owned();
                next.subresource.clear();
            }
            // The only entry of its version is kept. There cannot be more of those than versions.
            None => entries.push(oldest),
        }
    }
    entries.append(&mut updaters);
}

/// Whether both objects have the same field ownership, ignoring timestamps.
pub fn same_but_times(one: &Object, other: &Object) -> bool {
    let timeless = |object: &Object| {
        let mut entries = read(object);
        entries.iter_mut().for_each(|entry| entry.time.clear());
        sort(&mut entries);
        entries
    };
    timeless(one) == timeless(other)
}
