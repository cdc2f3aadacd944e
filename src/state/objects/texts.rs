//! Serves objects as text. Most objects are served exactly as they are stored, so they need no decoding.
//!
//! A list of thousands of objects takes little more memory than its own text. [`phalanx_api::stored`] inserts the
//! `resourceVersion` into a text.

use bytes::Bytes;

use super::read::Collector;
use super::write::author;
use super::{ListOptions, ObjectList, Registry, WriteOptions, codec};
use phalanx_api::stored::Canonical;
use phalanx_api::{Kind, Object, Status, to_text};
use phalanx_store::{Consistency, KeyValue};

/// Space for the `resourceVersion` field and a separator.
const INSERTED_BYTES_MAX: usize = 48;

impl Registry {
    /// Whether all objects of a kind are served as stored, apart from their `resourceVersion`. Custom resources are
    /// checked one by one, because they may have been written in another version or under another schema.
    pub fn shows_as_stored(kind: &Kind) -> bool {
        kind.is_served_as_stored() && !Self::is_view(kind)
    }

    /// Like [`Registry::get`], for a kind whose objects are stored. Returns the object as a line of JSON.
    ///
    /// # Errors
    /// 404, or 500 for a corrupt value.
    pub async fn get_json(&self, kind: &Kind, namespace: Option<&str>, name: &str) -> Result<Vec<u8>, Status> {
        let found = self.key_value(kind, namespace, name, Consistency::Linearizable).await?;
        let kv = found.ok_or_else(|| Status::not_found(kind, name))?;
        let mut out = Vec::with_capacity(kv.value.len() + INSERTED_BYTES_MAX);
        write(kind, &kv, Canonical::of(kind, &kv.value), false, &mut out)?;
        out.push(b'\n');
        Ok(out)
    }

    /// Like [`Registry::create`], but also returns the stored text, which is empty if nothing was stored.
    ///
    /// # Errors
    /// As [`Registry::create`].
    pub async fn create_with_text(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        object: Object,
        options: &WriteOptions,
    ) -> Result<(Object, Bytes), Status> {
        self.create_by(kind, namespace, object, options, Some(&author(options, ""))).await
    }

    /// Like [`Registry::list`], for a kind whose objects are stored. Appends them to `out`, separated by commas. As in
    /// Kubernetes, only custom objects keep their `apiVersion` and `kind`. The returned list has no items.
    ///
    /// # Errors
    /// As [`Registry::list`]. Anything already appended stays in `out`.
    pub async fn list_text(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        options: &ListOptions,
        out: &mut Vec<u8>,
    ) -> Result<ObjectList, Status> {
        self.select(kind, namespace, options, &mut Items::new(kind, options, out)).await
    }
}

/// Returns these objects as the items of a list, separated by commas.
pub(super) fn joined(kind: &Kind, kvs: &[KeyValue]) -> Vec<u8> {
    let all = ListOptions::default();
    let mut out = Vec::new();
    let mut items = Items::new(kind, &all, &mut out);

    items.reserve(kvs);
    for kv in kvs {
        items.offer(kv);
    }
    out
}

/// The text of a list's items.
pub(super) struct Items<'a> {
    kind: &'a Kind,
    options: &'a ListOptions,
    /// Where the first item starts in `out`.
    start: usize,
    out: &'a mut Vec<u8>,
}

impl<'a> Items<'a> {
    pub fn new(kind: &'a Kind, options: &'a ListOptions, out: &'a mut Vec<u8>) -> Self {
        Items { kind, options, start: out.len(), out }
    }
}

impl Collector for Items<'_> {
    fn reserve(&mut self, kvs: &[KeyValue]) {
        self.out.reserve(kvs.iter().map(|kv| kv.value.len() + INSERTED_BYTES_MAX).sum());
    }

    fn offer(&mut self, kv: &KeyValue) -> bool {
        let canonical = Canonical::of(self.kind, &kv.value);
        if !self.options.selects(self.kind, kv, canonical.as_ref()) {
            return false;
        }
        let before = self.out.len();
        if before > self.start {
            self.out.push(b',');
        }
        let written = write(self.kind, kv, canonical, self.kind.custom.is_none(), self.out);
        if let Err(status) = &written {
            tracing::error!(%status, "skipped an object that cannot be decoded");
            self.out.truncate(before);
        }
        written.is_ok()
    }
}

/// Appends one object, which is decoded only if it has no `canonical` text. `omit_type` omits `apiVersion` and `kind`.
pub(super) fn write(
    kind: &Kind,
    kv: &KeyValue,
    canonical: Option<Canonical<'_>>,
    omit_type: bool,
    out: &mut Vec<u8>,
) -> Result<(), Status> {
    if let Some(canonical) = canonical {
        canonical.write(kv.mod_revision, omit_type, out);
        return Ok(());
    }
    let mut object = codec::decode(kind, kv)?;
    if let Some(fields) = object.as_object_mut().filter(|_| omit_type) {
        fields.remove("apiVersion");
        fields.remove("kind");
    }
    out.extend_from_slice(&to_text(&object).map_err(Status::internal)?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::tests::{Cluster, config_map};
    use phalanx_api::{FieldSelector, LabelSelector, meta, stored};
    use phalanx_store::{Store, Txn};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn serialized_results_match_decoded_objects() {
        let cluster = Cluster::start().await;
        let (registry, kind, namespace) = (&cluster.registry, &cluster.kind("configmap"), Some("default"));
        let options = WriteOptions { by_user: true, ..WriteOptions::default() };
        let told = |text: &[u8], revision| {
            let mut told = Vec::new();
            assert!(stored::tell(text, revision, false, &mut told));
            String::from_utf8(told).unwrap()
        };
        for (name, labels) in [("a", json!({"x": "1"})), ("b", json!({"x": "2"})), ("c", json!({}))] {
            let mut object = config_map(name, json!({"metadata": "}{\"\\"}));
            object["metadata"]["labels"] = labels;
            let (made, text) = registry.create_with_text(kind, namespace, object, &options).await.unwrap();
            assert_eq!(told(&text, meta::resource_version(&made).unwrap()), made.to_string());

            let mut next = made.clone();
            next["data"]["more"] = "x".into();
            let (made, text) = registry.update_with_text(kind, namespace, name, None, next, &options).await.unwrap();
            assert_eq!(told(&text, meta::resource_version(&made).unwrap()), made.to_string());
        }
        // One value in non-canonical form, and one corrupt value.
        let old = r#"{"metadata":{"resourceVersion":"1","name":"old"},"kind":"ConfigMap","apiVersion":"v1"}"#;
        for (name, text) in [("old", old), ("damaged", r#"{"kind":"ConfigMap","metadata":{"name":"damaged"},"#)] {
            cluster.store.txn(Txn::put(kind.storage_key("default", name), text)).await.unwrap();
        }
        assert_eq!(registry.get_json(kind, namespace, "damaged").await.unwrap_err().http_code(), 500);
        for name in ["a", "old"] {
            let line = format!("{}\n", registry.get(kind, namespace, name).await.unwrap());
            assert_eq!(registry.get_json(kind, namespace, name).await.unwrap(), line.as_bytes());
        }

        for (label, field) in [("", ""), ("x=1", ""), ("!x", ""), ("", "metadata.name=b"), ("x", "metadata.name!=a")] {
            for limit in [0, 1, 2] {
                let (label, field) = (LabelSelector::parse(label).unwrap(), FieldSelector::parse(kind, field).unwrap());
                let options = ListOptions { label, field, limit, ..ListOptions::default() };
                let mut objects = registry.list(kind, namespace, &options).await.unwrap();
                for object in &mut objects.items {
                    let fields = object.as_object_mut().unwrap();
                    fields.remove("apiVersion");
                    fields.remove("kind");
                }
                let mut text = b"[".to_vec();
                let list = registry.list_text(kind, namespace, &options, &mut text).await.unwrap();
                text.push(b']');
                assert_eq!(String::from_utf8(text).unwrap(), Value::Array(objects.items).to_string());
                assert_eq!((list.resource_version, list.remaining), (objects.resource_version, objects.remaining));
                assert_eq!(list.continue_token.is_empty(), objects.continue_token.is_empty());
            }
        }
        cluster.end().await;
    }
}
