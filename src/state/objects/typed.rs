//! Objects as Rust types, for controllers, the scheduler and the embedding program.

use std::any::TypeId;
use std::marker::PhantomData;
use std::sync::Arc;

use futures::FutureExt;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::cached::Decoded;
use super::lean::lean;
use super::{
    DeleteOptions, Deleted, Derived, ListOptions, ObjectEvent, ObjectWatch, Registry, WatchOptions, WriteOptions, codec,
};
use phalanx_api::{Kind, Object, Patch, Status};
use phalanx_store::{Consistency, KeyValue};

/// The field that holds a condition's transition time.
const SINCE: &str = "lastTransitionTime";
/// The placeholder for a missing time in types that require one.
const UNDATED: &str = "1970-01-01T00:00:00Z";

/// A Rust type for a Kubernetes kind that the API serves.
pub trait ApiObject:
    k8s_openapi::Resource
    + k8s_openapi::Metadata<Ty = ObjectMeta>
    + Serialize
    + DeserializeOwned
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<K> ApiObject for K where
    K: k8s_openapi::Resource
        + k8s_openapi::Metadata<Ty = ObjectMeta>
        + Serialize
        + DeserializeOwned
        + Clone
        + Send
        + Sync
        + 'static
{
}

/// The operations of [`Registry`] on one type.
pub struct Api<K> {
    registry: Registry,
    /// `None` if this cluster does not serve the kind. Every call then returns 404.
    kind: Option<Arc<Kind>>,
    _type: PhantomData<fn() -> K>,
}

impl<K> Clone for Api<K> {
    fn clone(&self) -> Self {
        Api { registry: self.registry.clone(), kind: self.kind.clone(), _type: PhantomData }
    }
}

/// A typed event.
#[derive(Clone, Debug)]
pub enum TypedEvent<K> {
    Added(K),
    Modified(K),
    Deleted(K),
    /// All changes up to this `resourceVersion` have been sent.
    Bookmark(u64),
    /// The final event. List again and restart the watch from there.
    Error(Status),
}

/// A typed [`ObjectWatch`].
pub struct TypedWatch<K> {
    watch: ObjectWatch,
    _type: PhantomData<fn() -> K>,
}

impl<K: ApiObject> TypedWatch<K> {
    /// The next event, or `None` after an error. Cancel safe. States that cannot be decoded are skipped. If a deleted
    /// object's last state cannot be decoded, the event has only its metadata.
    pub async fn next(&mut self) -> Option<TypedEvent<K>> {
        loop {
            let event = match self.watch.next().await? {
                ObjectEvent::Added(object) => legible(&object).map(TypedEvent::Added),
                ObjectEvent::Modified(object) => legible(&object).map(TypedEvent::Modified),
                ObjectEvent::Deleted(object) => {
                    let metadata = || json!({"metadata": object["metadata"]});
                    legible(&object).or_else(|| legible(&metadata())).map(TypedEvent::Deleted)
                }
                ObjectEvent::Bookmark(object) => {
                    Some(TypedEvent::Bookmark(phalanx_api::meta::resource_version(&object).unwrap_or(0)))
                }
                ObjectEvent::Error(status) => Some(TypedEvent::Error(status)),
            };
            if event.is_some() {
                return event;
            }
        }
    }
}

impl Registry {
    /// Returns the typed API for `K`.
    pub fn api<K: ApiObject>(&self) -> Api<K> {
        let kind = self.served().by_kind(K::GROUP, K::VERSION, K::KIND).cloned();
        Api { registry: self.clone(), kind, _type: PhantomData }
    }
}

impl<K: ApiObject> Api<K> {
    /// The kind behind the type.
    ///
    /// # Errors
    /// 404 when this cluster does not serve it.
    pub fn kind(&self) -> Result<&Arc<Kind>, Status> {
        self.kind.as_ref().ok_or_else(Status::unknown_resource)
    }

    /// The kind as it is served now.
    fn current(&self) -> Result<Arc<Kind>, Status> {
        served_now(&self.registry, self.kind.as_ref(), (K::GROUP, K::VERSION, K::KIND))
    }

    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Creates an object. `namespace` may be `None` if the object specifies its own or is cluster-scoped.
    pub async fn create(&self, namespace: Option<&str>, object: &K, options: &WriteOptions) -> Result<K, Status> {
        from_object(&self.registry.create(&*self.current()?, namespace, to_object(object)?, options).await?)
    }

    pub async fn get(&self, namespace: Option<&str>, name: &str) -> Result<K, Status> {
        self.read(namespace, name, Consistency::Linearizable).await
    }

    /// Reads an object from the local replica, which may be stale.
    pub async fn get_local(&self, namespace: Option<&str>, name: &str) -> Result<K, Status> {
        self.read(namespace, name, Consistency::Local).await
    }

    /// Like [`Api::get_local`], for synchronous callers. Returns `None` if the object does not exist or cannot be read.
    pub fn get_at_once(&self, namespace: Option<&str>, name: &str) -> Option<K> {
        // A read from the local replica never blocks.
        self.get_local(namespace, name).now_or_never()?.ok()
    }

    /// The `resourceVersion` of a stored object in the local replica, without decoding the object.
    pub async fn version_local(&self, namespace: Option<&str>, name: &str) -> Result<Option<String>, Status> {
        let found = self.registry.key_value(&*self.current()?, namespace, name, Consistency::Local).await?;
        Ok(found.map(|kv| kv.mod_revision.to_string()))
    }

    /// Applies `derive` to a stored object in the local replica, unless `cache` has the result for its revision.
    pub async fn derive_local<T: Clone>(
        &self,
        namespace: Option<&str>,
        name: &str,
        cache: &Derived<T>,
        derive: fn(&K) -> T,
    ) -> Result<Option<T>, Status> {
        let kind = self.current()?;
        let found = self.registry.key_value(&kind, namespace, name, Consistency::Local).await?;
        found.map(|kv| cache.of(&kv, || Ok(derive(&stored(&kind, &kv)?)))).transpose()
    }

    async fn read(&self, namespace: Option<&str>, name: &str, consistency: Consistency) -> Result<K, Status> {
        let kind = self.current()?;
        if Registry::is_view(&kind) {
            return from_object(&self.registry.get(&kind, namespace, name).await?);
        }
        match self.registry.key_value(&kind, namespace, name, consistency).await? {
            Some(kv) => stored(&kind, &kv),
            None => Err(Status::not_found(&kind, name)),
        }
    }

    /// Lists objects. One that cannot be decoded is logged and skipped.
    pub async fn list(&self, namespace: Option<&str>, options: &ListOptions) -> Result<Vec<K>, Status> {
        let kind = self.current()?;
        if Registry::is_view(&kind) {
            let list = self.registry.list(&kind, namespace, options).await?;
            return Ok(list.items.iter().filter_map(legible).collect());
        }
        let mut items = Vec::new();
        let mut take = |kv: &KeyValue| {
            let is_wanted = !options.is_selective() || options.selected(&kind, kv).is_some();
            let object = if is_wanted { legible_stored(&kind, kv) } else { None };
            let is_taken = object.is_some();
            items.extend(object);
            is_taken
        };
        self.registry.select(&kind, namespace, options, &mut take).await?;
        Ok(items)
    }

    /// Replaces the object with the same name. If `object` has a `resourceVersion`, it is a precondition.
    pub async fn update(&self, object: &K, options: &WriteOptions) -> Result<K, Status> {
        self.replace(None, object, options).await
    }

    /// Replaces the status of the object of the same name.
    pub async fn update_status(&self, object: &K, options: &WriteOptions) -> Result<K, Status> {
        self.replace(Some("status"), object, options).await
    }

    /// Like [`Api::update_status`], but does not return the object, so no decoder is compiled for the caller.
    pub async fn write_status(&self, object: &K, options: &WriteOptions) -> Result<(), Status> {
        let (name, namespace) = names(object);
        let kind = self.current()?;
        self.registry.update(&kind, namespace, name, Some("status"), to_object(object)?, options).await.map(drop)
    }

    /// Like [`Api::patch`], but does not return the object.
    pub async fn write_patch(
        &self,
        namespace: Option<&str>,
        name: &str,
        subresource: Option<&str>,
        patch: &Patch,
        options: &WriteOptions,
    ) -> Result<(), Status> {
        self.registry.patch(&*self.current()?, namespace, name, subresource, patch, options).await.map(drop)
    }

    async fn replace(&self, subresource: Option<&str>, object: &K, options: &WriteOptions) -> Result<K, Status> {
        let (name, namespace) = names(object);
        let written =
            self.registry.update(&*self.current()?, namespace, name, subresource, to_object(object)?, options).await?;
        from_object(&written)
    }

    pub async fn patch(
        &self,
        namespace: Option<&str>,
        name: &str,
        subresource: Option<&str>,
        patch: &Patch,
        options: &WriteOptions,
    ) -> Result<K, Status> {
        let patched = self.registry.patch(&*self.current()?, namespace, name, subresource, patch, options).await?;
        from_object(&patched)
    }

    pub async fn delete(
        &self,
        namespace: Option<&str>,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<Deleted, Status> {
        self.registry.delete(&*self.current()?, namespace, name, options).await
    }

    pub async fn watch(&self, namespace: Option<&str>, options: &WatchOptions) -> Result<TypedWatch<K>, Status> {
        let watch = self.registry.watch(&*self.current()?, namespace, options).await?;
        Ok(TypedWatch { watch, _type: PhantomData })
    }
}

/// Group, version and kind.
pub(super) type Name = (&'static str, &'static str, &'static str);

/// The kind as it is currently served. Its definition may have been created, changed or deleted since it was `known`.
pub(super) fn served_now(registry: &Registry, known: Option<&Arc<Kind>>, name: Name) -> Result<Arc<Kind>, Status> {
    match known {
        Some(kind) if kind.custom.is_none() => Ok(Arc::clone(kind)),
        _ => {
            let (group, version, kind) = name;
            registry.served().by_kind(group, version, kind).cloned().ok_or_else(Status::unknown_resource)
        }
    }
}

/// The operations that type-erased code needs for a type. Only this trait is compiled for each type.
pub(super) trait Model: Sync {
    fn id(&self) -> TypeId;

    fn name(&self) -> Name;

    /// As [`legible_stored`].
    fn stored(&self, kind: &Kind, kv: &KeyValue) -> Option<Decoded>;

    /// As [`legible`].
    fn served(&self, object: &Object) -> Option<Decoded>;

    /// `None` for an object of another type.
    fn metadata<'a>(&self, object: &'a Decoded) -> Option<&'a ObjectMeta>;
}

/// The `Model` of type `K`.
pub(super) fn model<K: ApiObject>() -> &'static dyn Model {
    &Of::<K>(PhantomData)
}

struct Of<K>(PhantomData<fn() -> K>);

impl<K: ApiObject> Model for Of<K> {
    fn id(&self) -> TypeId {
        TypeId::of::<K>()
    }

    fn name(&self) -> Name {
        (K::GROUP, K::VERSION, K::KIND)
    }

    fn stored(&self, kind: &Kind, kv: &KeyValue) -> Option<Decoded> {
        Some(compact(&legible_stored::<K>(kind, kv)?))
    }

    fn served(&self, object: &Object) -> Option<Decoded> {
        Some(compact(&legible::<K>(object)?))
    }

    fn metadata<'a>(&self, object: &'a Decoded) -> Option<&'a ObjectMeta> {
        Some(object.downcast_ref::<K>()?.metadata())
    }
}

/// The `Model` of [lean](super::lean) pods.
pub(super) struct LeanPods;

impl Model for LeanPods {
    fn id(&self) -> TypeId {
        TypeId::of::<LeanPods>()
    }

    fn name(&self) -> Name {
        model::<Pod>().name()
    }

    fn stored(&self, kind: &Kind, kv: &KeyValue) -> Option<Decoded> {
        let shorter = phalanx_api::stored::without_managed_fields(&kv.value);
        let shorter = shorter.map(|text| KeyValue { value: text.into(), ..kv.clone() });
        Some(compact(&lean(legible_stored(kind, shorter.as_ref().unwrap_or(kv))?)))
    }

    fn served(&self, object: &Object) -> Option<Decoded> {
        Some(compact(&lean(legible(object)?)))
    }

    fn metadata<'a>(&self, object: &'a Decoded) -> Option<&'a ObjectMeta> {
        model::<Pod>().metadata(object)
    }
}

/// Copies an object for a cache. The lists of a copy have no spare capacity, which is a quarter of a decoded pod.
fn compact<K: ApiObject>(object: &K) -> Decoded {
    Arc::new(object.clone())
}

fn names<K: ApiObject>(object: &K) -> (&str, Option<&str>) {
    let metadata = object.metadata();
    (metadata.name.as_deref().unwrap_or_default(), metadata.namespace.as_deref())
}

/// Converts a typed object to a generic [`Object`].
///
/// # Errors
/// 500 if it cannot be serialized as JSON.
pub fn to_object<K: ApiObject>(object: &K) -> Result<Object, Status> {
    let object = phalanx_api::untyped(object).map_err(Status::internal)?;
    Ok(of_kind(without_dates(object), K::API_VERSION, K::KIND))
}

/// Sets `apiVersion` and `kind`, which types with a derived serializer omit.
fn of_kind(mut object: Object, api_version: &str, kind: &str) -> Object {
    if let Some(fields) = object.as_object_mut() {
        for (field, value) in [("apiVersion", api_version), ("kind", kind)] {
            if !fields.contains_key(field) {
                fields.insert(field.to_owned(), value.into());
            }
        }
    }
    object
}

/// Converts a generic [`Object`] to its type.
///
/// # Errors
/// 500 if it does not match the type.
pub fn from_object<K: ApiObject>(object: &Object) -> Result<K, Status> {
    let read = phalanx_api::typed_of(object);
    let read = read.or_else(|error| with_dates(object).map_or(Err(error), |object| phalanx_api::typed_of(&object)));
    read.map_err(|error| type_mismatch(K::KIND, phalanx_api::meta::name(object), &error))
}

/// Adds a placeholder time to each condition that has none. Go clients write `null` there, which Kubernetes accepts for
/// most kinds but the `k8s-openapi` types do not. Returns `None` if no time was missing.
#[cold]
fn with_dates(object: &Object) -> Option<Object> {
    let is_undated = |condition: &Object| condition.is_object() && condition[SINCE].is_null();
    object["status"]["conditions"].as_array().filter(|all| all.iter().any(is_undated))?;
    let mut object = object.clone();
    for condition in object["status"]["conditions"].as_array_mut()?.iter_mut().filter(|condition| is_undated(condition))
    {
        condition[SINCE] = json!(UNDATED);
    }
    Some(object)
}

/// Reverses [`with_dates`] before a write, so that users never see a transition time of 1970.
fn without_dates(mut object: Object) -> Object {
    let conditions = object.pointer_mut("/status/conditions").and_then(Object::as_array_mut);
    for condition in conditions.into_iter().flatten().filter(|condition| condition[SINCE] == UNDATED) {
        condition[SINCE] = Object::Null;
    }
    object
}

/// Decodes a stored value into its type, in one pass if the kind is served as stored. Otherwise, or if that fails,
/// decodes through the generic [`Object`], with the same result.
pub(super) fn stored<K: ApiObject>(kind: &Kind, kv: &KeyValue) -> Result<K, Status> {
    if kind.is_served_as_stored()
        && let Ok(mut object) = phalanx_api::typed::<K>(&kv.value)
    {
        object.metadata_mut().resource_version = Some(kv.mod_revision.to_string());
        return Ok(object);
    }
    from_object(&codec::decode(kind, kv)?)
}

#[cold]
fn type_mismatch(kind: &str, name: &str, error: &serde_json::Error) -> Status {
    Status::internal(format!("{kind} {name:?} does not match its type: {error}"))
}

/// Decodes one object of a list. An object that does not match its type (another version may have stored it) is logged
/// and skipped, so that it does not hide the others.
fn legible<K: ApiObject>(object: &Object) -> Option<K> {
    from_object(object).map_err(|status| log_skipped(K::KIND, phalanx_api::meta::namespace(object), &status)).ok()
}

/// Like [`legible`], for a stored value.
fn legible_stored<K: ApiObject>(kind: &Kind, kv: &KeyValue) -> Option<K> {
    stored(kind, kv).map_err(|status| log_skipped(K::KIND, namespace_of(kind, &kv.key), &status)).ok()
}

/// The namespace in a store key. Empty for cluster-scoped kinds.
fn namespace_of<'a>(kind: &Kind, key: &'a str) -> &'a str {
    key.rsplit('/').nth(1).filter(|_| kind.namespaced).unwrap_or_default()
}

#[cold]
fn log_skipped(kind: &str, namespace: &str, status: &Status) {
    tracing::warn!(kind, namespace, %status, "skipped an object that cannot be decoded; correct or delete it");
}
