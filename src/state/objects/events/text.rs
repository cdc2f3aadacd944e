//! A fast path that encodes new events directly in their stored form. When no guard, policy or webhook applies, the
//! result equals that of a normal create, for a fraction of the work. The scheduler records one event for each pod that
//! it binds.

use phalanx_api::validate::dns_subdomain;
use phalanx_api::{Status, meta};
use serde::Serialize;

use super::{Record, home, name};
use crate::bulk::NewText;
use crate::write::random_uid;

/// An initial capacity that fits most events.
const TEXT_BYTES: usize = 1_024;

/// The fields are sorted by name, as in the canonical encoding.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Event<'a> {
    api_version: &'a str,
    count: i64,
    event_time: (),
    first_timestamp: &'a str,
    involved_object: Reference<'a>,
    kind: &'a str,
    last_timestamp: &'a str,
    message: &'a str,
    metadata: Metadata<'a>,
    reason: &'a str,
    reporting_component: &'a str,
    reporting_instance: &'a str,
    source: Source<'a>,
    #[serde(rename = "type")]
    event_type: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Reference<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    api_version: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    field_path: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    kind: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    namespace: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    resource_version: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    uid: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Metadata<'a> {
    creation_timestamp: &'a str,
    name: &'a str,
    namespace: &'a str,
    uid: &'a str,
}

#[derive(Serialize)]
struct Source<'a> {
    component: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    host: &'a str,
}

/// Encodes a new event. `now` is an API timestamp.
///
/// # Errors
/// 400 if the involved object's name cannot be used in an event name.
pub(super) fn complete(record: &Record, now: &str) -> Result<NewText, Status> {
    let name = name(record);
    dns_subdomain(&name).map_err(Status::bad_request)?;
    let text = written(record, &name, &random_uid(), now)?;
    Ok(NewText { namespace: home(&record.about).to_owned(), name, text })
}

fn written(record: &Record, name: &str, uid: &str, now: &str) -> Result<Vec<u8>, Status> {
    let Record { about, event_type, reason, message, component, host, occurrences, .. } = record;
    let event = Event {
        api_version: "v1",
        count: occurrences.added_to(0),
        event_time: (),
        first_timestamp: &meta::time(occurrences.first_at),
        involved_object: Reference {
            api_version: &about.api_version,
            field_path: &about.field_path,
            kind: &about.kind,
            name: &about.name,
            namespace: &about.namespace,
            resource_version: &about.resource_version,
            uid: &about.uid,
        },
        kind: "Event",
        last_timestamp: &meta::time(occurrences.last_at),
        message,
        metadata: Metadata { creation_timestamp: now, name, namespace: home(about), uid },
        reason,
        reporting_component: component,
        reporting_instance: host,
        source: Source { component, host },
        event_type: event_type.as_str(),
    };
    let mut text = Vec::with_capacity(TEXT_BYTES);
    serde_json::to_writer(&mut text, &event).map_err(Status::internal)?;
    // The text stays in memory while it is stored.
    text.shrink_to_fit();
    Ok(text)
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use phalanx_api::lifecycle::prepare_create_by;
    use phalanx_api::{Kinds, NewObject, set_defaults, validate_create};

    use super::super::{EventType, ObjectRef, Occurrences, event, options};
    use super::*;
    use crate::codec;
    use crate::write::author;

    #[test]
    fn serialized_event_matches_registry_defaulting() {
        let kinds = Kinds::builtin();
        let kind = kinds.by_kind("", "v1", "Event").expect("a kind");
        let now = Timestamp::UNIX_EPOCH;
        let pod = ObjectRef {
            api_version: "v1".to_owned(),
            kind: "Pod".to_owned(),
            namespace: "apps".to_owned(),
            name: "web".to_owned(),
            uid: "u".to_owned(),
            ..ObjectRef::default()
        };
        let part = ObjectRef { resource_version: "7".to_owned(), ..pod.clone().part("spec.containers{a}") };
        let node = ObjectRef { kind: "Node".to_owned(), namespace: String::new(), ..pod.clone() };
        for (about, message, host) in [(pod, "assigned to n1", ""), (part, "\"\u{e9}\\\n", "n1"), (node, "", "n2")] {
            let record = Record::new(about, EventType::Warning, "Scheduled", message.to_owned(), "default-scheduler");
            let occurrences = Occurrences { count: 3, first_at: now, last_at: record.at };
            let record = Record { host: host.to_owned(), occurrences, ..record };
            let (name, options) = (name(&record), options(&record));
            let mut object = event(&record, &name);
            let new = NewObject { now, uid: "u-1", namespace: home(&record.about) };
            prepare_create_by(kind, &mut object, &new, Some(&author(&options, "")));
            set_defaults(kind, &mut object);
            assert!(validate_create(kind, &object).is_empty(), "{object}");
            let text = written(&record, &name, "u-1", &meta::time(now)).expect("written");
            let stored = codec::encode(kind, &object).expect("encoded");
            assert_eq!(String::from_utf8_lossy(&text), String::from_utf8_lossy(&stored));
        }
    }
}
