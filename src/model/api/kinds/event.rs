//! Event: a report of something that happened to an object.

use serde_json::{Map, Value, json};

use super::{KindDef, Rules};
use crate::fields::{absent, text, text_or};
use crate::quantity::age;
use crate::table::{Column, Row, number};
use crate::validate::{Causes, names};
use crate::{Object, meta};

pub static KIND: KindDef = KindDef {
    short_names: &["ev"],
    selectable_fields: &[
        "involvedObject.apiVersion",
        "involvedObject.fieldPath",
        "involvedObject.kind",
        "involvedObject.name",
        "involvedObject.namespace",
        "involvedObject.resourceVersion",
        "involvedObject.uid",
        "reason",
        "reportingComponent",
        "source",
        "type",
    ],
    example: "{involvedObject: {kind: Pod, name: a, namespace: default}, reason: R, message: m, type: Normal}",
    rules: Rules {
        // Clients name an event after its object, such as the role `system:viewer`.
        name: names::path_segment,
        defaults,
        validate,
        columns: &[
            Column::text("Last Seen", "Event.lastTimestamp"),
            Column::text("Type", "Event.type"),
            Column::text("Reason", "Event.reason"),
            Column::text("Object", "Event.involvedObject"),
            Column::text("Subobject", "ObjectReference.fieldPath").wide(),
            Column::text("Source", "Event.source").wide(),
            Column::text("Message", "Event.message"),
            Column::text("First Seen", "Event.firstTimestamp").wide(),
            Column::text("Count", "Event.count").wide(),
            Column::text("Name", "ObjectMeta.name").wide(),
        ],
        cells,
        field: |event, field| {
            let source = || text_or(&event["source"]["component"], text(event, "reportingComponent")).to_owned();
            (field == "source").then(source)
        },
        is_report: true,
        ..Rules::NONE
    },
    ..KindDef::new("", "v1", "Event", "events")
};

/// Fields of an Event that Go always writes.
fn defaults(obj: &mut Object) {
    let Some(map) = obj.as_object_mut() else { return };
    for field in ["eventTime", "firstTimestamp", "lastTimestamp"] {
        absent(map, field, Value::Null);
    }
    for field in ["reportingComponent", "reportingInstance"] {
        absent(map, field, "");
    }
    absent(map, "source", Map::new());
}

fn validate(obj: &Object, causes: &mut Causes) {
    let namespace = meta::namespace(obj);
    let about = text(&obj["involvedObject"], "namespace");
    let new_way = !obj["eventTime"].is_null();
    // Events about cluster-scoped objects live in `default`.
    let fits = match about {
        "" => namespace == "default" || namespace == "kube-system",
        about => new_way || about == namespace,
    };
    if !fits {
        causes.invalid("involvedObject.namespace", &about.into(), "does not match event.namespace");
    }
    if !new_way {
        return;
    }
    let reporter = text(obj, "reportingComponent");
    causes.required_form("reportingController", reporter, names::qualified_name);
    for (field, max) in [("reportingInstance", 128), ("action", 128), ("reason", 128), ("message", 1024)] {
        let value = text(obj, field);
        if value.is_empty() && field != "message" {
            causes.required(field, "");
        }
        if value.len() > max {
            causes.invalid(field, &"".into(), &format!("can have at most {max} characters"));
        }
    }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let (object, now) = (row.object, row.now);
    let time = |value: &Value| value.as_str().and_then(|text| text.parse::<jiff::Timestamp>().ok());
    let series = &object["series"];
    let first = time(&object["firstTimestamp"]).or(time(&object["eventTime"]));
    let mut last = time(&object["lastTimestamp"]).or(first);
    let mut times = number(&object["count"]).max(1);
    if !series.is_null() {
        last = time(&series["lastObservedTime"]).or(last);
        times = number(&series["count"]);
    }
    let about = &object["involvedObject"];
    let kind = text_or(&about["kind"], "").to_ascii_lowercase();
    let target = match text_or(&about["name"], "") {
        "" => kind,
        name => format!("{kind}/{name}"),
    };
    let component = text_or(&object["source"]["component"], text_or(&object["reportingComponent"], ""));
    let source = match text_or(&object["source"]["host"], text_or(&object["reportingInstance"], "")) {
        "" => component.to_owned(),
        host => format!("{component}, {host}"),
    };
    vec![
        age(last, now).into(),
        object["type"].clone(),
        object["reason"].clone(),
        target.into(),
        text_or(&about["fieldPath"], "").into(),
        source.into(),
        text_or(&object["message"], "").trim().into(),
        age(first, now).into(),
        json!(times),
        row.name(),
    ]
}
