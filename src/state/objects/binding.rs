//! Binds pods to nodes, with many bindings in one log entry.
//!
//! Binding changes only one field, one condition, and the node's topology labels (see `topology`). So the fast path
//! scans the pod's stored text once and splices these in. The result is the same as decoding and encoding the whole
//! pod, for a fraction of the work. A pod that is not in the expected form, or whose binding adds more metadata, takes
//! the general path, which also reports errors.

use jiff::Timestamp;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use super::bulk::{BULK_TXNS_MAX, Item, Next, same_uid};
use super::topology::{Known, Place};
use super::{Registry, codec};
use phalanx_api::own_keys::{self, Writer};
use phalanx_api::{Kind, Object, Status, meta, validate_update};
use phalanx_store::{Consistency, Txn};

/// The bytes that binding adds to a pod's text, excluding the node name: one field, and a list with one condition.
const ADDED_BYTES: usize = 160;
/// The metadata fields that are copied from a binding to its pod.
const COPIED_FIELDS: [&str; 2] = ["annotations", "labels"];

/// The assignment of one pod to a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Binding {
    pub namespace: String,
    pub name: String,
    /// The UID of the pod that was scheduled. If empty, any pod with the name matches.
    pub uid: String,
    pub node: String,
    /// `labels` and `annotations` to set on the pod, overwriting those with the same keys. Null for none.
    pub metadata: Value,
}

impl Binding {
    /// The labels and annotations to copy to the pod, by field name.
    fn copied_metadata(&self) -> impl Iterator<Item = (&'static str, &Map<String, Value>)> {
        let maps = COPIED_FIELDS.into_iter().filter_map(move |field| Some((field, self.metadata[field].as_object()?)));
        maps.filter(|(_, map)| !map.is_empty())
    }
}

impl Registry {
    /// Assigns pods to nodes. The results are in the order of `bindings`.
    ///
    /// # Errors
    /// For each pod: 404; 409 if its UID differs, it is terminating, or it already has a node; 422 if the binding's
    /// metadata is not a valid update.
    pub async fn bind_many(&self, bindings: Vec<Binding>) -> Vec<Result<(), Status>> {
        let Some(kind) = self.kinds.by_kind("", "v1", "Pod").cloned() else {
            return bindings.iter().map(|_| Err(Status::unknown_resource())).collect();
        };
        let (now, places) = (meta::time(Timestamp::now()), self.places());
        let mut results = self.bind_waiting(&kind, &bindings, &places, &now).await;
        let left: Vec<usize> = (0..bindings.len()).filter(|&at| results[at].is_none()).collect();
        let items = left.iter().map(|&at| Item { namespace: &bindings[at].namespace, name: &bindings[at].name });
        let items: Vec<_> = items.collect();
        let next = |at: usize, pod: Object| {
            let binding = &bindings[left[at]];
            bind(&kind, pod, binding, places.get(&binding.node), &now).map(Next::Write)
        };
        let bound = self.write_many(&kind, &items, next).await;
        for (&at, result) in left.iter().zip(bound) {
            results[at] = Some(result.map(drop));
        }
        results.into_iter().flatten().collect()
    }

    /// Adds the topology labels to a new pod that already specifies its node.
    pub(super) fn add_topology_labels(&self, pod: &mut Object) {
        let Some(node) = pod["spec"]["nodeName"].as_str().filter(|node| !node.is_empty()) else { return };
        if let Some(place) = self.places().get(node) {
            extend_metadata(pod, "labels", place);
        }
    }

    /// The fast path: binds the pods that are pending as the scheduler expects. Leaves the others to the general path.
    async fn bind_waiting(
        &self,
        kind: &Kind,
        bindings: &[Binding],
        places: &Known,
        now: &str,
    ) -> Vec<Option<Result<(), Status>>> {
        let mut results: Vec<Option<Result<(), Status>>> = bindings.iter().map(|_| None).collect();
        let mut writes = Vec::with_capacity(bindings.len());
        for (at, binding) in bindings.iter().enumerate() {
            let key = kind.storage_key(&binding.namespace, &binding.name);
            let Ok((Some(kv), _)) = self.store.get(&key, Consistency::Local).await else { continue };
            if let Some(bound) = bound_text(&kv.value, binding, places.get(&binding.node), now) {
                writes.push((at, Txn::replace(key, bound, kv.mod_revision)));
            }
        }
        while !writes.is_empty() {
            let (places, txns): (Vec<_>, Vec<_>) = writes.drain(..writes.len().min(BULK_TXNS_MAX)).unzip();
            match self.store.txn_many(txns).await {
                Ok(answers) => {
                    for (at, _) in places.into_iter().zip(answers).filter(|(_, answer)| answer.succeeded) {
                        results[at] = Some(Ok(()));
                    }
                }
                Err(error) => {
                    let status = codec::store_status(error);
                    places.into_iter().for_each(|at| results[at] = Some(Err(status.clone())));
                }
            }
        }
        results
    }

    /// Checks whether a binding would succeed, without storing anything.
    ///
    /// # Errors
    /// As [`Registry::bind_many`].
    pub async fn can_bind(&self, binding: &Binding) -> Result<(), Status> {
        let kind = self.kinds.by_kind("", "v1", "Pod").cloned().ok_or_else(Status::unknown_resource)?;
        let pod = self.get(&kind, Some(&binding.namespace), &binding.name).await?;
        bind(&kind, pod, binding, self.places().get(&binding.node), &meta::time(Timestamp::now())).map(drop)
    }
}

/// Sets the pod's node, the topology labels in `place`, and the `PodScheduled` condition, like Kubernetes'
/// `BindingREST.setPodNodeAndMetadata`. `now` is an API timestamp.
fn bind(kind: &Kind, mut pod: Object, binding: &Binding, place: Option<&Place>, now: &str) -> Result<Object, Status> {
    let name = meta::name(&pod);
    same_uid(kind, &pod, &binding.uid)?;
    if meta::is_terminating(&pod) {
        let why = format!("pod {name} is being deleted, cannot be assigned to a host");
        return Err(Status::conflict(kind, name, &why));
    }
    let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
    if !node.is_empty() {
        let why = format!("pod {name} is already assigned to node {node:?}");
        return Err(Status::conflict(kind, name, &why));
    }
    if pod["spec"]["schedulingGates"].as_array().is_some_and(|gates| !gates.is_empty()) {
        let why = format!("pod {name} has non-empty .spec.schedulingGates");
        return Err(Status::conflict(kind, name, &why));
    }
    if binding.copied_metadata().next().is_some() {
        let before = pod.clone();
        binding.copied_metadata().for_each(|(field, entries)| extend_metadata(&mut pod, field, entries));
        // A binding may change no more than a user's update could.
        own_keys::enforce(kind, Writer::User, &before, &mut pod);
        let causes = validate_update(kind, "", &before, &pod);
        if !causes.is_empty() {
            return Err(Status::invalid(kind, meta::name(&pod), causes));
        }
    }
    if let Some(place) = place {
        extend_metadata(&mut pod, "labels", place);
    }
    meta::child_mut(&mut pod, "spec").insert("nodeName".to_owned(), binding.node.clone().into());
    note_scheduled(&mut pod, now);
    Ok(pod)
}

/// Sets labels or annotations on a pod, overwriting those with the same keys.
fn extend_metadata(pod: &mut Object, field: &str, entries: &Map<String, Value>) {
    meta::child_mut(&mut pod["metadata"], field).extend(entries.clone());
}

/// Sets the `PodScheduled` condition.
fn note_scheduled(pod: &mut Object, now: &str) {
    let condition = json!({
        "type": "PodScheduled",
        "status": "True",
        "lastProbeTime": null,
        "lastTransitionTime": now,
    });
    let status = meta::child_mut(pod, "status");
    status.remove("nominatedNodeName");
    let conditions = status.entry("conditions").or_insert_with(|| Value::Array(Vec::new()));
    if let Some(conditions) = conditions.as_array_mut() {
        conditions.retain(|condition| condition["type"] != "PodScheduled");
        conditions.push(condition);
    }
}

/// Like [`bind`], but works directly on the stored text. Returns `None` if the pod is not pending or its text is not in
/// canonical form.
fn bound_text(stored: &[u8], binding: &Binding, place: Option<&Place>, now: &str) -> Option<Vec<u8>> {
    if binding.copied_metadata().next().is_some() {
        return None;
    }
    let text = std::str::from_utf8(stored).ok()?;
    // The offset at which a suffix of the text starts.
    let at = |rest: &str| text.len() - rest.len();
    let (mut is_meant, mut waits) = (binding.uid.is_empty(), true);
    // Where to insert `nodeName`, and whether another field follows. Stored fields are sorted by name.
    let mut gap = None;
    let (mut labels, mut status) = (None, None);
    let behind = walk(text, &mut |name, value| match name {
        "metadata" => walk(value, &mut |name, value| {
            let behind = skip(value)?;
            match name {
                "labels" => labels = Some((at(value), at(behind))),
                "uid" => is_meant |= value[..value.len() - behind.len()].trim_matches('"') == binding.uid,
                "deletionTimestamp" => waits = false,
                _ => {}
            }
            Some(behind)
        }),
        "spec" => {
            let mut next = None;
            let behind = walk(value, &mut |name, value| {
                waits &= !matches!(name, "nodeName" | "schedulingGates");
                if next.is_none() && name > "nodeName" {
                    // The name is preceded by a quote, and followed by a quote and a colon.
                    next = Some(at(value) - name.len() - 3);
                }
                skip(value)
            })?;
            gap = Some(next.map_or((at(behind) - 1, false), |next| (next, true)));
            Some(behind)
        }
        "status" => {
            let behind = skip(value)?;
            status = Some((at(value), at(behind)));
            Some(behind)
        }
        _ => skip(value),
    })?;
    let ((gap, is_followed), (status_from, status_to)) = (gap?, status?);
    if !behind.is_empty() || !is_meant || !waits || gap > status_from {
        return None;
    }
    let mut part = Value::Null;
    part["status"] = serde_json::from_str(&text[status_from..status_to]).ok()?;
    note_scheduled(&mut part, now);
    let mut bound = Vec::with_capacity(stored.len() + binding.node.len() + ADDED_BYTES);
    let mut copied = 0;
    if let Some(place) = place {
        let (from, to) = labels.filter(|(_, to)| *to <= gap)?;
        let mut labels: Map<String, Value> = serde_json::from_str(&text[from..to]).ok()?;
        labels.extend(place.clone());
        bound.extend_from_slice(&stored[..from]);
        serde_json::to_writer(&mut bound, &labels).ok()?;
        copied = to;
    }
    bound.extend_from_slice(&stored[copied..gap]);
    if !is_followed {
        bound.push(b',');
    }
    bound.extend_from_slice(b"\"nodeName\":");
    serde_json::to_writer(&mut bound, &binding.node).ok()?;
    if is_followed {
        bound.push(b',');
    }
    bound.extend_from_slice(&stored[gap..status_from]);
    serde_json::to_writer(&mut bound, &part["status"]).ok()?;
    bound.extend_from_slice(&stored[status_to..]);
    Some(bound)
}

/// Visits the fields of the JSON object at the start of `text`, and returns the text after it. `each` receives a
/// field's name and the text from its value onward, and returns the text after the value. Returns `None` for an empty
/// object or one with whitespace.
fn walk<'a>(text: &'a str, each: &mut dyn FnMut(&'a str, &'a str) -> Option<&'a str>) -> Option<&'a str> {
    let mut rest = text.strip_prefix('{')?;
    loop {
        let behind = skip(rest)?;
        let name = rest[..rest.len() - behind.len()].strip_prefix('"')?.strip_suffix('"')?;
        let behind = each(name, behind.strip_prefix(':')?)?;
        match behind.strip_prefix(',') {
            Some(more) => rest = more,
            None => return behind.strip_prefix('}'),
        }
    }
}

/// Returns the text after the JSON value at the start of `text`.
fn skip(text: &str) -> Option<&str> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    text.get(values.byte_offset()..)
}

#[cfg(test)]
mod tests {
    use phalanx_api::Kinds;

    use super::*;

    const NOW: &str = "1970-01-01T00:00:00Z";

    fn binding(uid: &str) -> Binding {
        let (namespace, name) = ("default".to_owned(), "a".to_owned());
        Binding { namespace, name, uid: uid.to_owned(), node: "n\"1".to_owned(), metadata: Value::Null }
    }

    fn place() -> Place {
        Place::from_iter([("zone".to_owned(), json!("a"))])
    }

    /// Variations of a pending pod.
    fn pods() -> Vec<Value> {
        let odd = "} \"spec\":{\\ \u{e9}\u{1f980}\n,";
        let spec =
            json!({"containers": [{"name": "c", "args": [odd, ""], "n": [1, -2, 0.5, null, true, {}]}], odd: odd});
        let waiting = json!({"type": "PodScheduled", "status": "False", "message": odd});
        [
            json!({"spec": {"containers": []}, "status": {}}),
            json!({"spec": spec, "status": {"phase": "Pending", "conditions": [waiting, {"type": "Ready"}]}}),
            json!({"spec": {"a": 1, "zone": 2}, "status": {"nominatedNodeName": "n2", "conditions": []}, "zzz": 1}),
        ]
        .into_iter()
        .map(|mut pod| {
            pod["metadata"] = json!({"name": "a", "uid": "u", "annotations": {odd: odd}, "labels": {"app": "web"}});
            pod
        })
        .collect()
    }

    #[test]
    fn binding_serialized_pod_matches_binding_decoded_pod() {
        let kinds = Kinds::builtin();
        let (kind, place) = (kinds.by_kind("", "v1", "Pod").expect("a kind"), place());
        for pod in pods() {
            let stored = codec::encode(kind, &pod).expect("encoded");
            for (uid, place) in [("", None), ("u", None), ("u", Some(&place))] {
                let read = bind(kind, pod.clone(), &binding(uid), place, NOW).expect("bound");
                let labels = if place.is_some() { json!({"app": "web", "zone": "a"}) } else { json!({"app": "web"}) };
                assert_eq!(read["metadata"]["labels"], labels);
                let read = codec::encode(kind, &read).expect("encoded");
                let text = bound_text(&stored, &binding(uid), place, NOW).expect("as the registry writes it");
                assert_eq!(String::from_utf8_lossy(&text), String::from_utf8_lossy(&read), "{pod}");
            }
        }
    }

    #[test]
    fn binding_is_applied_unless_no_user_could_set_those_values() {
        let kinds = Kinds::builtin();
        let (kind, pod) = (kinds.by_kind("", "v1", "Pod").expect("a kind"), pods().remove(0));
        let with = |metadata: Value| Binding { metadata, ..binding("u") };
        let told = with(json!({"name": "a", "labels": {"zone": "b", "app": "other"}, "annotations": {"gpu": "1"}}));
        let bound = bind(kind, pod.clone(), &told, Some(&place()), NOW).expect("bound");
        assert_eq!(bound["metadata"]["labels"], json!({"app": "other", "zone": "a"}), "a node knows best where it is");
        assert_eq!(bound["metadata"]["annotations"]["gpu"], "1");
        let refused = bind(kind, pod.clone(), &with(json!({"labels": {"no label": ""}})), None, NOW).unwrap_err();
        assert_eq!(refused.http_code(), 422, "{refused}");

        let stored = codec::encode(kind, &pod).expect("encoded");
        assert_eq!(bound_text(&stored, &told, None, NOW), None, "the long way");
        assert!(bound_text(&stored, &with(json!({"name": "a", "labels": {}})), None, NOW).is_some());
    }

    #[test]
    fn unbindable_pod_is_left_to_the_full_binding_path() {
        let changed = |pointer: &str, field: &str, value: Value| {
            let mut pod = pods().remove(0);
            pod.pointer_mut(pointer).expect("a part")[field] = value;
            pod.to_string()
        };
        for text in [
            changed("/metadata", "uid", json!("another")),
            changed("/metadata", "deletionTimestamp", json!("2026-12-20T00:00:00Z")),
            changed("/spec", "nodeName", json!("n2")),
            changed("/spec", "schedulingGates", json!([{"name": "wait"}])),
            changed("", "status", json!(1)).replace("\"status\"", "\"state\""),
            serde_json::to_string_pretty(&pods()[0]).expect("text"),
            "{}".to_owned(),
            "{\"metadata\":".to_owned(),
        ] {
            assert_eq!(bound_text(text.as_bytes(), &binding("u"), None, NOW), None, "{text}");
        }
        let unlabelled = changed("/metadata", "labels", Value::Null);
        assert_eq!(bound_text(unlabelled.as_bytes(), &binding("u"), Some(&place()), NOW), None);
    }
}
