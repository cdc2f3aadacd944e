//! `metadata.managedFields`: the owned fields for each manager, operation, subresource and, for updates, version.

use serde_json::{Map, Value};

use super::set::FieldSet;
use crate::{Object, meta};

/// The maximum number of update entries, as in Kubernetes. Older ones are merged.
const UPDATERS_MAX: usize = 10;
/// The manager name for merged old updates.
const ANCIENT: &str = "ancient-changes";

/// The fields of one manager.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub manager: String,
    /// The operation is `Apply`, not `Update`.
    pub applies: bool,
    pub api_version: String,
    /// The subresource that was written. Empty for the object itself.
    pub subresource: String,
    /// The time of this manager's last change, in RFC 3339 with whole seconds.
    pub time: String,
    pub fields: FieldSet,
}

impl Entry {
    /// Whether both entries have the same manager and role. An applier has one entry for all versions.
    pub fn is_of(&self, other: &Entry) -> bool {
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

    fn read(value: &Value) -> Option<Entry> {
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
            fields: FieldSet::from_value(&value["fieldsV1"]),
        };
        (!entry.api_version.is_empty() && value["fieldsType"] == "FieldsV1").then_some(entry)
    }

    fn write(mut self) -> Value {
        let fields = std::mem::take(&mut self.fields).into_value();
        self.write_with(fields)
    }

    /// Serializes the entry with `fields` as its `fieldsV1`.
    fn write_with(self, fields: Value) -> Value {
        let operation = if self.applies { "Apply" } else { "Update" };
        let fields: [(&str, Value); 7] = [
            ("apiVersion", self.api_version.into()),
            ("fieldsType", "FieldsV1".into()),
            ("fieldsV1", fields),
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
    list.and_then(|list| list.iter().map(Entry::read).collect()).unwrap_or_default()
}

/// Writes the entries to an object, omitting empty ones.
pub fn write(object: &mut Object, mut entries: Vec<Entry>) {
    entries.retain(|entry| !entry.fields.is_empty());
    sort(&mut entries);
    put(object, entries.into_iter().map(Entry::write).collect());
}

/// Sorts apply entries first, then by time.
fn sort(entries: &mut [Entry]) {
    fn place(entry: &Entry) -> (bool, [&String; 4]) {
        (!entry.applies, [&entry.time, &entry.manager, &entry.api_version, &entry.subresource])
    }
    entries.sort_by(|a, b| place(a).cmp(&place(b)));
}

/// Makes `entry` an object's only entry, unless it owns nothing. Its fields are passed separately, as `fieldsV1`.
pub fn write_only(object: &mut Object, entry: Entry, fields: Map<String, Value>) {
    let entries = match fields.is_empty() {
        true => Vec::new(),
        false => vec![entry.write_with(Value::Object(fields))],
    };
    put(object, entries);
}

fn put(object: &mut Object, entries: Vec<Value>) {
    let metadata = meta::metadata_mut(object);
    if entries.is_empty() {
        metadata.remove("managedFields");
    } else {
        metadata.insert("managedFields".to_owned(), Value::Array(entries));
    }
}

/// Merges the oldest updates, so that an object with many writers does not grow without bound.
pub fn limit(entries: &mut Vec<Entry>) {
    let (mut updaters, appliers) = std::mem::take(entries).into_iter().partition::<Vec<_>, _>(|entry| !entry.applies);
    *entries = appliers;
    updaters.sort_by(|a, b| (&a.time, &a.manager).cmp(&(&b.time, &b.manager)));
    while updaters.len() > UPDATERS_MAX {
        let oldest = updaters.remove(0);
        let of_its_version = |entry: &Entry| entry.api_version == oldest.api_version;
        let ancient = updaters.iter().position(|entry| of_its_version(entry) && entry.manager == ANCIENT);
        match ancient.or_else(|| updaters.iter().position(of_its_version)) {
            Some(at) => {
                let next = &mut updaters[at];
                next.fields.add(&oldest.fields);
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
