//! `metadata.managedFields`: who owns which fields, by manager, operation, subresource and, for updates, version.

use serde_json::{Map, Value};

use super::set::FieldSet;
use crate::{Object, meta};

/// Most entries of updates; the oldest above that are put together. Kubernetes' own figure.
const UPDATERS_MAX: usize = 10;
/// Who owns what the oldest updates wrote.
const ANCIENT: &str = "ancient-changes";

/// The fields of one manager.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub manager: String,
    /// By server-side apply, and not by another write.
    pub applies: bool,
    pub api_version: String,
    /// Through which path below the object; empty for the object itself.
    pub subresource: String,
    /// When a write last changed something here: RFC 3339, whole seconds.
    pub time: String,
    pub fields: FieldSet,
}

impl Entry {
    /// Whether both are of the same manager in the same role. One who applies has one entry for all versions.
    pub fn is_of(&self, other: &Entry) -> bool {
        self.manager == other.manager
            && self.applies == other.applies
            && self.subresource == other.subresource
            && (self.applies || self.api_version == other.api_version)
    }

    /// As messages about conflicts name it.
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

    /// With these `fieldsV1`, and not its own.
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
        let said =
            fields.into_iter().filter(|(field, value)| !matches!(*field, "subresource" | "time") || *value != "");
        Value::Object(said.map(|(field, value)| (field.to_owned(), value)).collect())
    }
}

/// The entries of an object; none if one of them cannot be read, as Kubernetes does it.
pub fn read(object: &Object) -> Vec<Entry> {
    let list = object["metadata"]["managedFields"].as_array();
    list.and_then(|list| list.iter().map(Entry::read).collect()).unwrap_or_default()
}

/// Puts the entries into an object, without those that own nothing.
pub fn write(object: &mut Object, mut entries: Vec<Entry>) {
    entries.retain(|entry| !entry.fields.is_empty());
    sort(&mut entries);
    put(object, entries.into_iter().map(Entry::write).collect());
}

/// Those who apply first, then the oldest.
fn sort(entries: &mut [Entry]) {
    fn place(entry: &Entry) -> (bool, [&String; 4]) {
        (!entry.applies, [&entry.time, &entry.manager, &entry.api_version, &entry.subresource])
    }
    entries.sort_by(|a, b| place(a).cmp(&place(b)));
}

/// Makes `entry` the only one of an object, unless it owns nothing. What it owns comes as `fieldsV1`, and not in the entry.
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

/// Puts the oldest updates together, so that an object with many writers does not grow without end.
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
            // The only one of its version stays: there are never more of those than versions.
            None => entries.push(oldest),
        }
    }
    entries.append(&mut updaters);
}

/// Whether both have the same owners of the same fields, whenever they wrote.
pub fn same_but_times(one: &Object, other: &Object) -> bool {
    let timeless = |object: &Object| {
        let mut entries = read(object);
        entries.iter_mut().for_each(|entry| entry.time.clear());
        sort(&mut entries);
        entries
    };
    timeless(one) == timeless(other)
}
