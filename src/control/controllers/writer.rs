//! The writes of controllers: the registry's operations with shared options, events and error classes.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::json;

use super::ownership::{controller_reference, is_controlled_by};
use super::reconcile::ReconcileError;
use super::replicaset::core::Failure;
use phalanx_api::{Object, Patch, Status};
use phalanx_objects::{ApiObject, DeleteOptions, Deleted, EventType, ObjectRef, Recorder, Registry, WriteOptions};

/// Writes on behalf of one controller.
#[derive(Clone)]
pub struct Writer {
    registry: Registry,
    recorder: Recorder,
    /// The event source and field manager, such as `replicaset-controller`.
    component: &'static str,
}

impl Writer {
    pub fn new(registry: Registry, recorder: Recorder, component: &'static str) -> Writer {
        Writer { registry, recorder, component }
    }

    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    pub fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    /// The same writer, without admission webhooks.
    pub fn unasked(&self) -> Writer {
        Writer { registry: self.registry.unasked(), ..self.clone() }
    }

    pub fn options(&self) -> WriteOptions {
        WriteOptions { field_manager: Some(self.component.to_owned()), ..WriteOptions::default() }
    }

    /// Records an event about an object.
    pub fn note<K: ApiObject>(&self, about: &K, event_type: EventType, reason: &str, message: &str) {
        self.note_of(&ObjectRef::of_typed(about), event_type, reason, message);
    }

    /// Like [`Writer::note`], for an object of any kind.
    pub fn note_of(&self, about: &ObjectRef, event_type: EventType, reason: &str, message: &str) {
        self.recorder.record(about, event_type, reason, message, self.component);
    }

    /// Records a normal event that will not be repeated, such as one that names a pod with a generated name. The
    /// recorder then need not search the object's earlier events, of which a large workload has thousands.
    pub(crate) fn note_once<K: ApiObject>(&self, about: &K, reason: &str, message: String) {
        self.recorder.record_once(
            vec![(ObjectRef::of_typed(about), message)],
            EventType::Normal,
            reason,
            self.component,
        );
    }

    /// The events that this controller recorded about an object, under any leader, in order of creation.
    pub async fn noted<K: ApiObject>(&self, about: &K) -> Result<Vec<Object>, Status> {
        let mut events = self.registry.events_about(&ObjectRef::of_typed(about)).await?;
        events.retain(|event| event["source"]["component"] == self.component);
        Ok(events)
    }

    /// Records an event that is kept for as long as the object exists.
    pub fn remember<K: ApiObject>(&self, about: &K, event_type: EventType, reason: &str, message: &str) {
        self.recorder.remember_own(about, event_type, reason, message, self.component);
    }

    pub async fn create<K: ApiObject>(&self, namespace: Option<&str>, object: &K) -> Result<K, Status> {
        self.registry.api::<K>().create(namespace, object, &self.options()).await
    }

    /// Creates a child of `owner` with a fixed name, and leaves it alone if it already exists. Afterwards `object` has
    /// `owner` as its controller and only owner, ready for [`Writer::ensure`].
    ///
    /// Every call attempts a write. If passes are frequent, check an `Index` first.
    ///
    /// # Errors
    /// 409 if an object with this name has another owner.
    pub async fn create_own<O: ApiObject, K: ApiObject>(&self, owner: &O, object: &mut K) -> Result<(), Status> {
        let owner = owner.metadata();
        object.metadata_mut().owner_references = Some(vec![controller_reference(O::API_VERSION, O::KIND, owner)]);
        let object = &*object;
        let meta = object.metadata();
        let (namespace, name) = (meta.namespace.as_deref(), meta.name.as_deref().unwrap_or_default());
        match self.create(namespace, object).await {
            Err(status) if status.http_code() == 409 => {
                let api = self.registry.api::<K>();
                let known = api.get(namespace, name).await?;
                if is_controlled_by(known.metadata(), owner.uid.as_deref().unwrap_or_default()) {
                    return Ok(());
                }
                let own = owner.name.as_deref().unwrap_or_default();
                Err(Status::conflict(api.kind()?, name, &format!("it does not belong to {own}")))
            }
            made => made.map(drop),
        }
    }

    pub async fn update<K: ApiObject>(&self, object: &K) -> Result<K, Status> {
        self.registry.api::<K>().update(object, &self.options()).await
    }

    pub async fn update_status<K: ApiObject>(&self, object: &K) -> Result<K, Status> {
        self.registry.api::<K>().update_status(object, &self.options()).await
    }

    /// Creates or updates an object, unless the stored one is the `same`. Overwrites any object with this name; if that
    /// may have another owner, call [`Writer::create_own`] first.
    pub async fn ensure<K: ApiObject>(&self, wanted: &K, same: impl Fn(&K, &K) -> bool) -> Result<(), Status> {
        let meta = wanted.metadata();
        let (namespace, name) = (meta.namespace.as_deref(), meta.name.as_deref().unwrap_or_default());
        match self.registry.api::<K>().get_local(namespace, name).await {
            Ok(known) if same(&known, wanted) => Ok(()),
            Ok(_) => self.update(wanted).await.map(drop),
            Err(status) if status.http_code() == 404 => self.create(namespace, wanted).await.map(drop),
            Err(status) => Err(status),
        }
    }

    /// Deletes the object with this UID. Returns `None` if it is already gone, or a precondition does not hold.
    pub async fn delete<K: ApiObject>(&self, object: &K, options: DeleteOptions) -> Result<Option<Deleted>, Status> {
        let meta = object.metadata();
        let options = DeleteOptions { uid: meta.uid.clone(), ..options };
        let name = meta.name.as_deref().unwrap_or_default();
        match self.registry.api::<K>().delete(meta.namespace.as_deref(), name, &options).await {
            Ok(deleted) => Ok(Some(deleted)),
            // The object is gone, or a precondition failed.
            Err(status) if matches!(status.http_code(), 404 | 409) => Ok(None),
            Err(status) => Err(status),
        }
    }

    /// Fails if `owner` is gone or being deleted. Reads the store, since adopted objects would otherwise get a dead
    /// owner.
    pub async fn still_exists<K: ApiObject>(&self, owner: &K) -> Result<(), Status> {
        let meta = owner.metadata();
        let name = meta.name.as_deref().unwrap_or_default();
        let live = self.registry.api::<K>().get(meta.namespace.as_deref(), name).await?;
        if live.metadata().uid != meta.uid || live.metadata().deletion_timestamp.is_some() {
            let kind = self.registry.api::<K>();
            return Err(Status::conflict(kind.kind()?, name, "the owner is being deleted"));
        }
        Ok(())
    }

    /// Makes `owner` the controller of `object`.
    pub async fn adopt<O: ApiObject, K: ApiObject>(&self, owner: &O, object: &K) -> Result<K, Status> {
        let mut owners = object.metadata().owner_references.clone().unwrap_or_default();
        owners.push(controller_reference(O::API_VERSION, O::KIND, owner.metadata()));
        self.set_owners(object, &owners).await
    }

    /// Removes `owner` from the owner references of `object`.
    pub async fn release<K: ApiObject>(&self, owner: &ObjectMeta, object: &K) -> Result<K, Status> {
        let mut owners = object.metadata().owner_references.clone().unwrap_or_default();
        owners.retain(|reference| Some(&reference.uid) != owner.uid.as_ref());
        self.set_owners(object, &owners).await
    }

    async fn set_owners<K: ApiObject>(&self, object: &K, owners: &[OwnerReference]) -> Result<K, Status> {
        let meta = object.metadata();
        let patch = Patch::Merge(json!({"metadata": {
            "uid": meta.uid,
            "resourceVersion": meta.resource_version,
            "ownerReferences": owners,
        }}));
        let name = meta.name.as_deref().unwrap_or_default();
        self.registry.api::<K>().patch(meta.namespace.as_deref(), name, None, &patch, &self.options()).await
    }
}

impl From<Status> for ReconcileError {
    fn from(status: Status) -> ReconcileError {
        match status.http_code() {
            _ if is_namespace_terminating(&status) => ReconcileError::NamespaceGoing,
            403 => ReconcileError::Refused(status.message),
            404 | 409 => ReconcileError::Conflict(status.message),
            _ => ReconcileError::Failed(status.message),
        }
    }
}

impl From<Failure> for ReconcileError {
    fn from(failure: Failure) -> ReconcileError {
        match failure.reason {
            "FailedCreate" => ReconcileError::Refused(failure.message),
            _ => ReconcileError::Failed(failure.message),
        }
    }
}

/// The time from `now` to `at`; zero if that is in the past.
pub fn until(at: Timestamp, now: Timestamp) -> Duration {
    Duration::try_from(at.duration_since(now)).unwrap_or(Duration::ZERO)
}

/// Whether a write failed because its namespace is being deleted. A pass for a namespaced object that ends with this
/// error is not retried, so only callers that report errors to users, and controllers of cluster-scoped objects, need
/// to check.
pub fn is_namespace_terminating(status: &Status) -> bool {
    let causes = status.details.as_ref().map(|details| details.causes.as_slice()).unwrap_or_default();
    causes.iter().any(|cause| cause.reason == "NamespaceTerminating")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::api::core::v1::ConfigMap;
    use phalanx_api::Kinds;
    use phalanx_store::store_of_one;

    use super::*;

    const NAMESPACE: &str = "default";

    fn map(name: &str) -> ConfigMap {
        let (name, namespace) = (Some(name.to_owned()), Some(NAMESPACE.to_owned()));
        ConfigMap { metadata: ObjectMeta { name, namespace, ..ObjectMeta::default() }, ..ConfigMap::default() }
    }

    #[tokio::test]
    async fn create_own_is_idempotent_and_rejects_an_object_of_another_owner() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let writer = Writer::new(registry.clone(), Recorder::start(registry), "tester");
        let owner = writer.create(Some(NAMESPACE), &map("owner")).await.unwrap();
        let other = writer.create(Some(NAMESPACE), &map("other")).await.unwrap();
        let mut own = map("own");
        for _ in 0..2 {
            writer.create_own(&owner, &mut own).await.unwrap();
        }
        own.data = Some([("a".to_owned(), "b".to_owned())].into());
        writer.ensure(&own, |known, wanted| known.data == wanted.data).await.unwrap();
        let known: ConfigMap = writer.registry().api().get(Some(NAMESPACE), "own").await.unwrap();
        assert_eq!(known.data, own.data);
        assert!(is_controlled_by(&known.metadata, owner.metadata.uid.as_deref().unwrap()));
        let refused = writer.create_own(&other, &mut map("own")).await.unwrap_err();
        assert!(refused.http_code() == 409 && refused.message.ends_with("it does not belong to other"), "{refused}");
        store.shutdown().await;
    }

    #[test]
    fn only_a_terminating_namespace_error_is_final() {
        let kinds = Kinds::builtin();
        let kind = kinds.by_kind("", "v1", "ConfigMap").unwrap();
        let going = Status::namespace_terminating(kind, "a", "n");
        assert_eq!(ReconcileError::from(going), ReconcileError::NamespaceGoing);
        assert!(matches!(ReconcileError::from(Status::forbidden(kind, "a", "no")), ReconcileError::Refused(_)));
    }

    #[test]
    fn failed_create_maps_to_refused_and_failed_delete_to_failed() {
        let error = |reason| ReconcileError::from(Failure { reason, message: "no".to_owned() });
        assert_eq!(error("FailedCreate"), ReconcileError::Refused("no".to_owned()));
        assert_eq!(error("FailedDelete"), ReconcileError::Failed("no".to_owned()));
    }
}
