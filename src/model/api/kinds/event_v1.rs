//! Event in `events.k8s.io`: the same objects as in `event`, with different field names.

use serde_json::{Map, Value};

use super::{KindDef, Rules, Stored, event};
use crate::Object;
use crate::fields::{absent, replace, text};
use crate::table::{Column, Row, number};
use crate::validate::Causes;

pub static KIND: KindDef = KindDef {
    short_names: &["ev"],
    selectable_fields: &[
        "reason",
        "regarding.apiVersion",
        "regarding.fieldPath",
        "regarding.kind",
        "regarding.name",
        "regarding.namespace",
        "regarding.resourceVersion",
        "regarding.uid",
        "reportingController",
        "type",
    ],
    example: "{metadata: {name: newer}, eventTime: '2026-01-02T03:04:05.000006Z', regarding: {kind: Pod, name: a, \
              namespace: default}, reportingController: example.org/a, reportingInstance: a, action: Try, reason: R, \
              type: Normal}",
    rules: Rules {
        defaults: |object| {
            let Some(event) = object.as_object_mut() else { return };
            for field in ["eventTime", "deprecatedFirstTimestamp", "deprecatedLastTimestamp"] {
                absent(event, field, Value::Null);
            }
            absent(event, "deprecatedSource", Map::new());
        },
        validate: |object, causes| (event::KIND.rules.validate)(&older(object), causes),
        validate_create,
        validate_update,
        stored: Some(Stored { group: "", read: from_stored, write: to_stored }),
        columns: &[
            Column::text("Last Seen", "The time at which the most recent occurrence of this event was recorded."),
            Column::text("Type", "Event.type"),
            Column::text("Reason", "Event.reason"),
            Column::text("Object", "Event.regarding"),
            Column::text("Subobject", "ObjectReference.fieldPath").wide(),
            Column::text("Source", "Event.reportingController").wide(),
            Column::text("Message", "Event.note"),
            Column::text("First Seen", "The time at which the event was first recorded.").wide(),
            Column::text("Count", "The number of times this event has occurred.").wide(),
            Column::text("Name", "ObjectMeta.name").wide(),
        ],
        cells: |row| (event::KIND.rules.cells)(&Row { object: &older(row.object), now: row.now }),
        is_report: true,
        ..Rules::NONE
    },
    ..KindDef::new("events.k8s.io", "v1", "Event", "events")
};

/// Each field's name in this version and in the storage version.
const NAMES: [(&str, &str); 7] = [
    ("deprecatedCount", "count"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedSource", "source"),
    ("note", "message"),
    ("regarding", "involvedObject"),
    ("reportingController", "reportingComponent"),
];

fn older(object: &Object) -> Object {
    let mut older = object.clone();
    to_stored(&mut older);
    older
}

fn to_stored(object: &mut Object) {
    rename(object, "v1", NAMES);
    // Fields that Go always writes in that version.
    let Some(event) = object.as_object_mut() else { return };
    absent(event, "involvedObject", Map::new());
    absent(event, "reportingComponent", "");
    absent(event, "reportingInstance", "");
}

fn from_stored(object: &mut Object) {
    rename(object, "events.k8s.io/v1", NAMES.map(|(here, stored)| (stored, here)));
    let Some(event) = object.as_object_mut() else { return };
    event.retain(|_, value| value != "");
}

fn rename(object: &mut Object, version: &str, names: [(&str, &str); 7]) {
    replace(object, "apiVersion", version.into());
    let Some(event) = object.as_object_mut() else { return };
    for (from, to) in names {
        if let Some(value) = event.remove(from) {
            event.insert(to.to_owned(), value);
        }
    }
}

/// A new event must set `eventTime` and must not use the deprecated fields.
fn validate_create(object: &Object, causes: &mut Causes) {
    if object["eventTime"].is_null() {
        causes.required("eventTime", "");
    }
    series(&object["series"], causes);
    let kind = text(object, "type");
    if !matches!(kind, "Normal" | "Warning") {
        causes.invalid("type", &"".into(), &format!("has invalid value: {kind}"));
    }
    let source = &object["deprecatedSource"];
    for (field, given) in [
        ("firstTimestamp", !object["deprecatedFirstTimestamp"].is_null()),
        ("lastTimestamp", !object["deprecatedLastTimestamp"].is_null()),
        ("count", number(&object["deprecatedCount"]) != 0),
        ("source", !text(source, "component").is_empty() || !text(source, "host").is_empty()),
    ] {
        if given {
            causes.invalid(field, &"".into(), "needs to be unset");
        }
    }
}

fn series(series: &Value, causes: &mut Causes) {
    if series.is_null() {
        return;
    }
    if number(&series["count"]) < 2 {
        causes.invalid("series.count", &"".into(), "should be at least 2");
    }
    if series["lastObservedTime"].is_null() {
        causes.required("series.lastObservedTime", "");
    }
}

/// In this group, only an event's series and metadata may change. Errors use the storage version's field names.
fn validate_update(old: &Object, new: &Object, causes: &mut Causes) {
    if old["series"] != new["series"] {
        series(&new["series"], causes);
    }
    let [old, new] = [old, new].map(older);
    let same_names = ["action", "eventTime", "reason", "related", "reportingInstance", "type"];
    for field in NAMES.into_iter().map(|(_, stored)| stored).chain(same_names) {
        let path = if field == "reportingComponent" { "reportingController" } else { field };
        causes.immutable(path, &old[field], &new[field]);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_event_is_the_same_in_both_api_groups() {
        let stored = json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": "e"}, "involvedObject": {"kind": "Pod", "name": "p"},
            "message": "m", "reason": "R", "source": {"component": "c"}, "count": 2, "eventTime": null, "firstTimestamp": null,
            "lastTimestamp": null, "reportingComponent": "", "reportingInstance": "", "type": "Normal"});
        let mut event = stored.clone();
        from_stored(&mut event);
        assert_eq!((text(&event, "note"), text(&event["regarding"], "name")), ("m", "p"));
        assert!(event.get("message").is_none() && event.get("reportingController").is_none());
        to_stored(&mut event);
        assert_eq!(event, stored);
    }
}
