//! Converts between objects and stored bytes, and from store errors to Kubernetes statuses.

use std::cell::RefCell;

use bytes::Bytes;
use serde::Deserialize;
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::{Map, Value};

use phalanx_api::{FieldSelector, Kind, Object, Status, from_text, is_too_deep, meta, stored};
use phalanx_store::{KeyValue, StoreError, WatchError};

/// The `Retry-After` in seconds when no leader could be reached.
const RETRY_AFTER_S: u32 = 1;
/// The `Retry-After` in seconds for a full disk, which needs an operator.
const RETRY_AFTER_DISK_FULL_S: u32 = 10;
/// The capacity of each thread's encoding buffer. Few objects are larger.
const WRITING_BYTES_KEPT: usize = 64 * 1024;

thread_local! {
    /// The buffer that an object is encoded into before its length is known.
    static WRITING: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Encodes an object for the store: canonical JSON (sorted keys), without `resourceVersion`, in the kind's storage
/// version.
///
/// # Errors
/// 400 if the object is nested too deeply to be decoded again, which would make it impossible to read or delete. Note
/// that `managedFields` is nested more deeply than the fields that it describes.
pub fn encode(kind: &Kind, object: &Object) -> Result<Bytes, Status> {
    if is_too_deep(object) {
        return Err(Status::bad_request(format!(
            "{} {:?} nests maps and lists too deeply",
            kind.kind,
            meta::name(object)
        )));
    }
    let encoded = if kind.is_another_version() {
        let mut bare = object.clone();
        meta::metadata_mut(&mut bare).remove("resourceVersion");
        kind.write(&mut bare);
        text(&bare)
    } else {
        text(&Bare(object))
    };
    encoded.map_err(Status::internal)
}

/// Encodes JSON into an allocation of exactly its size, because it stays in memory while it is stored. Growing a new
/// buffer each time would cost as much as the encoding itself.
fn text(value: &impl Serialize) -> serde_json::Result<Bytes> {
    WRITING.with_borrow_mut(|buffer| {
        buffer.clear();
        let written = serde_json::to_writer(&mut *buffer, value);
        let text = written.map(|()| Bytes::copy_from_slice(buffer));
        // The object may be a Secret, so leave no copy behind.
        buffer.fill(0);
        buffer.truncate(WRITING_BYTES_KEPT);
        buffer.shrink_to(WRITING_BYTES_KEPT);
        text
    })
}

/// Serializes an object without its `resourceVersion`, avoiding a copy.
struct Bare<'a>(&'a Object);

impl Serialize for Bare<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Some(fields) = self.0.as_object() else { return self.0.serialize(serializer) };
        let mut map = serializer.serialize_map(Some(fields.len()))?;
        for (name, value) in fields {
            match value.as_object() {
                Some(metadata) if name == "metadata" => map.serialize_entry(name, &Unnumbered(metadata))?,
                _ => map.serialize_entry(name, value)?,
            }
        }
        map.end()
    }
}

struct Unnumbered<'a>(&'a Map<String, Value>);

impl Serialize for Unnumbered<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().filter(|(name, _)| *name != "resourceVersion"))
    }
}

/// Decodes a stored object in the version of `kind`, with the key's revision as its `resourceVersion`.
pub fn decode(kind: &Kind, kv: &KeyValue) -> Result<Object, Status> {
    decode_at(kind, kv, kv.mod_revision)
}

/// Like [`decode`], for one object of a list. A corrupt value is logged and skipped, so that it does not hide the
/// others.
pub fn legible(kind: &Kind, kv: &KeyValue) -> Option<Object> {
    decode(kind, kv).inspect_err(|status| tracing::error!(%status, "skipped an object that cannot be decoded")).ok()
}

/// Like [`decode`], with an explicit revision. A deleted object carries the revision of its deletion.
pub fn decode_at(kind: &Kind, kv: &KeyValue, revision: u64) -> Result<Object, Status> {
    let mut object = from_text(&kv.value).map_err(|error| invalid_json(kv, &error))?;
    kind.read(&mut object);
    meta::set_text(&mut object, "resourceVersion", &revision.to_string());
    Ok(object)
}

/// The fields that an outline keeps.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Outline {
    deletion_timestamp: Value,
    finalizers: Value,
    name: Value,
    namespace: Value,
    owner_references: Value,
    uid: Value,
}

#[derive(Deserialize)]
struct Outlined {
    #[serde(default)]
    metadata: Outline,
}

/// Like [`decode_at`], but decodes only the object's identity, owners, deletion state and finalizers.
pub fn outline_at(kv: &KeyValue, revision: u64) -> Result<Object, Status> {
    let Outlined { metadata: of } = serde_json::from_slice(&kv.value).map_err(|error| invalid_json(kv, &error))?;
    let fields = [
        ("deletionTimestamp", of.deletion_timestamp),
        ("finalizers", of.finalizers),
        ("name", of.name),
        ("namespace", of.namespace),
        ("ownerReferences", of.owner_references),
        ("resourceVersion", revision.to_string().into()),
        ("uid", of.uid),
    ];
    let fields = fields.into_iter().filter(|(_, value)| !value.is_null());
    let metadata = Value::Object(fields.map(|(name, value)| (name.to_owned(), value)).collect());
    Ok(Value::Object([("metadata".to_owned(), metadata)].into_iter().collect()))
}

/// The fields that show whether a namespace is terminating.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Going {
    metadata: Outline,
    status: Value,
}

/// Whether a namespace is terminating. Decodes nothing else, because every create checks this.
pub fn is_going(namespace: &KeyValue) -> Result<bool, Status> {
    let going: Going = serde_json::from_slice(&namespace.value).map_err(|error| invalid_json(namespace, &error))?;
    let is_deleted = going.metadata.deletion_timestamp.as_str().is_some_and(|time| !time.is_empty());
    Ok(is_deleted || going.status["phase"] == "Terminating")
}

fn invalid_json(kv: &KeyValue, error: &serde_json::Error) -> Status {
    Status::internal(format!("the store holds invalid JSON at {}: {error}", kv.key))
}

/// Converts a store error to the status that the client receives.
pub fn store_status(error: StoreError) -> Status {
    match error {
        // The client can retry on another server.
        StoreError::Closed | StoreError::Corrupt { .. } => {
            Status::service_unavailable(error.to_string(), RETRY_AFTER_S)
        }
        // The store has already waited for a leader, so report the outage now.
        StoreError::Unavailable { .. } => Status::service_unavailable(error.to_string(), RETRY_AFTER_S).in_text_alone(),
        StoreError::DiskFull { .. } => {
            Status::service_unavailable(error.to_string(), RETRY_AFTER_DISK_FULL_S).in_text_alone()
        }
        // The outcome is unknown. An automatic retry could create a duplicate, or conflict with the client's own write.
        StoreError::Unknown { .. } => Status::timeout(error, RETRY_AFTER_S).in_text_alone(),
        StoreError::Compacted { wanted, oldest } => Status::gone(wanted, oldest),
        StoreError::FutureRevision { wanted, current } => Status::resource_version_too_large(wanted, current),
        StoreError::TooLarge { limit, .. } => Status::request_entity_too_large(limit),
        StoreError::Invalid { .. } | StoreError::Encrypted { .. } => Status::internal(error),
    }
}

pub fn watch_status(error: WatchError) -> Status {
    match error {
        WatchError::Lagged { wanted, oldest } | WatchError::Compacted { wanted, oldest } => {
            Status::gone(wanted, oldest)
        }
        WatchError::Closed => Status::service_unavailable(error.to_string(), RETRY_AFTER_S),
    }
}

/// Whether the status means that this server's store is closed, which is normal during shutdown.
pub fn is_closed(status: &Status) -> bool {
    status.message == StoreError::Closed.to_string()
}

/// The selectable fields that name another object, and so are stored as strings.
const NAMING_FIELDS: [&str; 3] = ["spec.nodeName", "involvedObject.name", "involvedObject.uid"];

/// A cheap pre-filter on the key and the raw text: returns false if the object cannot match the field selector. It
/// avoids decoding ten thousand objects to find one by name, one object's events, or one node's pods, as many agents
/// do on every node.
pub fn may_be_selected(kind: &Kind, field: &FieldSelector, kv: &KeyValue) -> bool {
    let is_named = field.required("metadata.name").is_none_or(|name| kv.key.rsplit('/').next() == Some(name));
    let mut names = NAMING_FIELDS.iter().filter_map(|name| field.required(name));
    is_named && (!kind.is_served_as_stored() || names.all(|name| stored::may_say(&kv.value, name)))
}

/// The key prefix for all objects of `kind`, or for those in one namespace.
pub fn prefix(kind: &Kind, namespace: Option<&str>) -> String {
    match namespace.filter(|_| kind.namespaced) {
        Some(namespace) => kind.storage_key(namespace, ""),
        None => kind.storage_prefix(),
    }
}

/// The key of one object; `namespace` is ignored for cluster-scoped kinds.
pub fn key(kind: &Kind, namespace: Option<&str>, name: &str) -> String {
    kind.storage_key(namespace.unwrap_or_default(), name)
}

#[cfg(test)]
mod tests {
    use phalanx_api::Kinds;
    use serde_json::json;

    use super::*;

    #[test]
    fn server_shutdown_is_distinguished_from_store_errors() {
        assert!(is_closed(&store_status(StoreError::Closed)) && is_closed(&watch_status(WatchError::Closed)));
        let reason = "the disk is gone".to_owned();
        assert!(!is_closed(&store_status(StoreError::Corrupt { server: 1, reason })));
    }

    #[test]
    fn clients_auto_retry_only_errors_another_server_may_handle() {
        let reason = || "r".to_owned();
        for (error, is_repeated) in [
            (StoreError::Closed, true),
            (StoreError::Unavailable { reason: reason() }, false),
            (StoreError::DiskFull { server: 1, reason: reason() }, false),
            (StoreError::Unknown { deadline_ms: 5_000 }, false),
        ] {
            let status = store_status(error);
            assert_eq!(status.retry_after_seconds().is_some(), is_repeated, "{status}");
            let text = status.to_value();
            assert!(text["details"]["retryAfterSeconds"].as_u64() > Some(0), "who reads it knows when: {text}");
        }
    }

    #[test]
    fn stored_object_omits_only_its_revision() {
        let kinds = Kinds::builtin();
        let kind = kinds.by_kind("", "v1", "ConfigMap").expect("a kind");
        let inner = json!({"resourceVersion": "5"});
        for metadata in
            [json!({"name": "a", "resourceVersion": "7", "uid": "u"}), json!({"resourceVersion": "7"}), json!({})]
        {
            let object = json!({"kind": "ConfigMap", "metadata": metadata, "data": inner, "resourceVersion": "6"});
            let mut bare = object.clone();
            meta::metadata_mut(&mut bare).remove("resourceVersion");
            let stored = encode(kind, &object).expect("encoded");
            assert_eq!(stored, serde_json::to_vec(&bare).expect("encoded"));
        }
        // Also after an object that was larger than the retained buffer.
        for data in ["x".repeat(2 * WRITING_BYTES_KEPT), "y".to_owned()] {
            let object = json!({ "data": data });
            assert_eq!(encode(kind, &object).expect("encoded"), object.to_string());
            assert!(WRITING.with_borrow(|buffer| buffer.capacity() <= WRITING_BYTES_KEPT));
            assert!(WRITING.with_borrow(|buffer| buffer.iter().all(|byte| *byte == 0)), "no Secret stays there");
        }
    }

    #[test]
    fn object_key_contains_its_name() {
        let kinds = Kinds::builtin();
        for (kind, namespace) in [("ConfigMap", "b"), ("Node", "")] {
            let kind = kinds.by_kind("", "v1", kind).expect("a kind");
            let key = kind.storage_key(namespace, "a").into();
            let kv = KeyValue { key, value: Bytes::new(), create_revision: 1, mod_revision: 1, version: 1 };
            for (selector, may_be) in
                [("", true), ("metadata.name=a", true), ("metadata.name=b", false), ("metadata.name!=b", true)]
            {
                let field = FieldSelector::parse(kind, selector).expect("one");
                assert_eq!(may_be_selected(kind, &field, &kv), may_be, "{} {selector}", kv.key);
            }
        }
    }

    #[test]
    fn filtering_pods_by_node_skips_decoding_others() {
        let kinds = Kinds::builtin();
        let pods = kinds.by_kind("", "v1", "Pod").expect("a kind");
        for (selector, node, may_be) in [
            ("spec.nodeName=n1", "n1", true),
            ("spec.nodeName=n1", "n12", false),
            ("spec.nodeName=n1,status.phase!=Failed", "n2", false),
            ("spec.nodeName!=n1", "n2", true),
            // Pods without a node, whether the field is absent or empty.
            ("spec.nodeName=", "", true),
        ] {
            let field = FieldSelector::parse(pods, selector).expect("one");
            let value = encode(pods, &json!({"metadata": {"name": "a"}, "spec": {"nodeName": node}})).expect("encoded");
            let kv = KeyValue { key: "/a".into(), value, create_revision: 1, mod_revision: 1, version: 1 };
            assert_eq!(may_be_selected(pods, &field, &kv), may_be, "{selector} {node}");
        }
    }

    #[test]
    fn filtering_events_by_their_object_skips_decoding_others() {
        let kinds = Kinds::builtin();
        let events = kinds.by_kind("", "v1", "Event").expect("a kind");
        let event = json!({"metadata": {"name": "a"}, "involvedObject": {"name": "web", "uid": "u-1"}});
        let value = encode(events, &event).expect("encoded");
        let kv = KeyValue { key: "/a".into(), value, create_revision: 1, mod_revision: 1, version: 1 };

        for (selector, may_be) in [
            ("involvedObject.name=web,involvedObject.uid=u-1", true),
            ("involvedObject.name=web,involvedObject.uid=u-2", false),
            ("involvedObject.name=we", false),
            ("involvedObject.name!=db", true),
            ("involvedObject.uid=", true),
        ] {
            let field = FieldSelector::parse(events, selector).expect("one");
            assert_eq!(may_be_selected(events, &field, &kv), may_be, "{selector}");
        }
    }

    #[test]
    fn outline_has_object_identity_and_deletion_state() {
        let kinds = Kinds::builtin();
        let kind = kinds.by_kind("", "v1", "ConfigMap").expect("a kind");
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "o"});
        let known = json!({"name": "a", "namespace": "b", "uid": "u", "ownerReferences": [owner], "finalizers": ["f"],
            "deletionTimestamp": "2026-01-01T00:00:00Z"});
        for mut metadata in [known, json!({"name": "a", "uid": "u"})] {
            let mut object = json!({"kind": "ConfigMap", "metadata": metadata, "data": {"metadata": "x"}});
            object["metadata"]["labels"] = json!({"uid": "other"});
            let value = encode(kind, &object).expect("encoded");
            let kv = KeyValue { key: "/a".into(), value, create_revision: 1, mod_revision: 2, version: 1 };
            metadata["resourceVersion"] = "7".into();
            assert_eq!(outline_at(&kv, 7).expect("read"), json!({ "metadata": metadata }));
        }
    }
}
