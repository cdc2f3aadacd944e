//! Creating objects, and what all writes share. Every write is a compare-and-swap against the revision it was computed from. What exists is changed
//! by `update`.

use bytes::Bytes;
use futures::future::BoxFuture;
use jiff::Timestamp;
use serde_json::Value;

use super::admission::Written;
use super::webhooks::Rounds;
use super::{Registry, Write, WriteOptions, allocation, codec, spans};
use phalanx_actors::Step;
use phalanx_api::lifecycle::prepare_create_by;
use phalanx_api::managed::Author;
use phalanx_api::webhook::{Asked, Operation};
use phalanx_api::{
    Kind, NewObject, Object, Status, generate_name, meta, rbac, set_defaults, validate_create, validate_user,
};
use phalanx_store::{Compare, Consistency, KeyValue, Txn};

/// How often a write that does not name a `resourceVersion` is computed anew because another one came first.
pub(super) const WRITE_ATTEMPTS: usize = 16;
/// The same for a new object, whose addresses others may take first.
const CREATE_ATTEMPTS: usize = 256;
/// How often webhooks are asked to change one object: once, and once more for those that want to see what others have changed.
pub(super) const WEBHOOK_ROUNDS: usize = 2;
/// How often another random name is tried; Kubernetes' own figure.
const GENERATE_NAME_ATTEMPTS: usize = 8;

/// The state that a write is computed from.
pub(super) struct Current {
    pub object: Object,
    pub revision: u64,
    /// The revision that made it.
    pub created: u64,
    /// Read with a majority's word, or told by a transaction: a refusal based on it is final.
    pub fresh: bool,
}

impl Current {
    pub fn new(kind: &Kind, kv: &KeyValue, fresh: bool) -> Result<Current, Status> {
        let (revision, created) = (kv.mod_revision, kv.create_revision);
        Ok(Current { object: codec::decode(kind, kv)?, revision, created, fresh })
    }
}

pub(super) enum NamespaceState {
    Active { revision: u64 },
    Terminating,
    Missing,
}

impl NamespaceState {
    fn of(namespace: Option<KeyValue>) -> Result<NamespaceState, Status> {
        let Some(kv) = namespace else { return Ok(NamespaceState::Missing) };
        Ok(match may_go(&kv.value) && codec::is_going(&kv)? {
            true => NamespaceState::Terminating,
            false => NamespaceState::Active { revision: kv.mod_revision },
        })
    }
}

impl Registry {
    /// Stores a new object. Its name may come from `metadata.generateName`.
    ///
    /// # Errors
    /// 409 when it exists, 422 when it breaks a rule, 404 or 403 for a namespace that is missing or going.
    pub async fn create(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        object: Object,
        options: &WriteOptions,
    ) -> Result<Object, Status> {
        self.create_by(kind, namespace, object, options, Some(&author(options, ""))).await.map(|(object, _)| object)
    }

    /// The new object and the text that is stored of it, which is empty when nothing is. Without an author the object says itself who owns what.
    /// Not `async`, so that it is compiled here, and not by whoever awaits a new object.
    pub(super) fn create_by<'a>(
        &'a self,
        kind: &'a Kind,
        namespace: Option<&'a str>,
        object: Object,
        options: &'a WriteOptions,
        author: Option<&'a Author<'a>>,
    ) -> BoxFuture<'a, Result<(Object, Bytes), Status>> {
        Box::pin(self.create_new(kind, namespace, object, options, author))
    }

    async fn create_new(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        mut object: Object,
        options: &WriteOptions,
        author: Option<&Author<'_>>,
    ) -> Result<(Object, Bytes), Status> {
        if !meta::metadata_mut(&mut object).get("resourceVersion").is_none_or(is_empty_text) {
            return Err(Status::server_error("resourceVersion should not be set on objects to be created"));
        }
        let namespace = self.namespace_of(kind, namespace, &object)?;
        if !meta::name(&object).is_empty() || meta::generate_name(&object).is_empty() {
            return self.create_named(kind, &namespace, object, options, author).await;
        }
        let mut attempt = 1;
        loop {
            let mut next = object.clone();
            let name = generate_name(meta::generate_name(&object), &mut rand::rng());
            meta::set_text(&mut next, "name", &name);
            match self.create_named(kind, &namespace, next, options, author).await {
                Err(status) if status.http_code() == 409 && attempt < GENERATE_NAME_ATTEMPTS => attempt += 1,
                result => return result,
            }
        }
    }

    /// A new object with all that others add to it, after everybody who has a say in it was asked. Stores nothing.
    ///
    /// # Errors
    /// As [`Registry::create`], but for what only the store knows.
    pub(super) async fn complete_new(
        &self,
        kind: &Kind,
        namespace: &str,
        mut object: Object,
        options: &WriteOptions,
        author: Option<&Author<'_>>,
    ) -> Result<(Object, Option<Step>), Status> {
        self.ask_guard(&Write { kind, subresource: "", old: None, new: Some(&object) })?;
        let uid = options.uid.clone().unwrap_or_else(random_uid);
        let step = spans::creation(kind, namespace, &object, &uid, options.uid.is_some());
        let new = NewObject { now: Timestamp::now(), uid: &uid, namespace };
        prepare_create_by(kind, &mut object, &new, author);
        complete_defaults(kind, &mut object);
        self.name_requester(kind, &mut object);
        self.admit(kind, namespace, &mut object, options).await?;
        let WriteOptions { by_user, dry_run, .. } = *options;
        let (subresource, operation, old) = ("", Operation::Create, &Value::Null);
        let named = meta::name(&object).to_owned();
        let written = Written { kind, subresource, operation, namespace, name: &named, old, by_user, dry_run };
        if self.change_by_policies(&written, &mut object).await? {
            Box::pin(self.complete(kind, &new, &mut object, options)).await?;
        }
        let name = meta::name(&object).to_owned();
        let asked = Asked {
            kind,
            subresource,
            operation,
            namespace,
            name: &name,
            old: None,
            manager: options.field_manager.as_deref().unwrap_or_default(),
            dry_run,
            user: &Value::Null,
        };
        let mut rounds = Rounds::default();
        for _ in 0..WEBHOOK_ROUNDS {
            if !self.mutate(&asked, &mut object, &mut rounds).await? {
                break;
            }
            meta::set_text(&mut object, "name", &name);
            Box::pin(self.complete(kind, &new, &mut object, options)).await?;
        }
        let mut causes = validate_create(kind, &object);
        if options.by_user {
            causes.extend(validate_user(kind, None, &object));
        }
        if !causes.is_empty() {
            return Err(Status::invalid(kind, &name, causes));
        }
        if name.is_empty() {
            return Err(Status::bad_request("name or generateName is required"));
        }
        self.admit_as_it_is(kind, namespace, None, &object, options).await?;
        self.ask_policies(&written, &object).await?;
        self.validate(&asked, Some(&object)).await?;
        Ok((object, step))
    }

    async fn create_named(
        &self,
        kind: &Kind,
        namespace: &str,
        object: Object,
        options: &WriteOptions,
        author: Option<&Author<'_>>,
    ) -> Result<(Object, Bytes), Status> {
        let (mut object, step) = self.complete_new(kind, namespace, object, options, author).await?;
        let name = meta::name(&object).to_owned();
        let key = kind.storage_key(namespace, &name);
        let mut value = self.encode(kind, &object).await?;
        let wanted = allocation::holds(kind).then(|| object.clone());
        let mut attempt = 1;
        let mut is_charged = false;
        loop {
            let _turn = if is_charged { self.turn(namespace).await } else { None };
            if let Some(wanted) = &wanted {
                // What was chosen before may have been taken.
                object = wanted.clone();
                Box::pin(self.allocate(kind, None, &mut object)).await?;
                value = self.encode(kind, &object).await?;
            }
            let guard = match kind.namespaced {
                false => None,
                true => match self.namespace_state(namespace, attempt > 1).await? {
                    NamespaceState::Active { revision } => Some(revision),
                    NamespaceState::Terminating => {
                        return Err(Status::namespace_terminating(kind, &name, namespace));
                    }
                    NamespaceState::Missing => return Err(self.namespace_missing(namespace)),
                },
            };
            let charged = self.charge(kind, namespace, None, &object).await?;
            is_charged = !charged.compares.is_empty();
            if options.dry_run {
                let existing =
                    Box::pin(self.key_value(kind, Some(namespace), &name, Consistency::Linearizable)).await?;
                return match existing {
                    Some(_) => Err(Status::already_exists(kind, &name)),
                    None => Ok((object, Bytes::new())),
                };
            }
            let mut txn = Txn::create(key.clone(), value.clone());
            if let Some(revision) = guard {
                // Nothing is created in a namespace that went while this was under way.
                txn.compares.push(Compare::ModRevision { key: namespace_key(self, namespace), equals: revision });
            }
            allocation::keep_records(kind, &mut txn, None, Some(&object));
            txn.compares.extend(charged.compares);
            txn.success.extend(charged.success);
            let _step = spans::writing(step.as_ref().map(Step::trace));
            let result = self.store.txn(txn).await.map_err(codec::store_status)?;
            if result.succeeded {
                meta::set_text(&mut object, "resourceVersion", &result.revision.to_string());
                return Ok((object, value));
            }
            if result.first().is_some() {
                return Err(Status::already_exists(kind, &name));
            }
            // Each failure is somebody else's success: an address that was chosen is taken, or the namespace was written.
            if attempt >= CREATE_ATTEMPTS {
                return Err(Status::service_unavailable("too much is created at once; try again", 1));
            }
            attempt += 1;
        }
    }

    /// What policies or webhooks have made is a new object like any other: a container that was added needs its token, too.
    async fn complete(
        &self,
        kind: &Kind,
        new: &NewObject<'_>,
        object: &mut Object,
        options: &WriteOptions,
    ) -> Result<(), Status> {
        prepare_create_by(kind, object, new, None);
        complete_defaults(kind, object);
        self.name_requester(kind, object);
        self.admit(kind, new.namespace, object, options).await?;
        if kind.group == rbac::GROUP {
            // They give away no rights that who writes does not have.
            self.ask_guard(&Write { kind, subresource: "", old: None, new: Some(&*object) })?;
        }
        Ok(())
    }

    pub(super) async fn fresh(&self, kind: &Kind, namespace: &str, name: &str) -> Result<Current, Status> {
        match self.key_value(kind, Some(namespace), name, Consistency::Linearizable).await? {
            Some(kv) => Current::new(kind, &kv, true),
            None => Err(Status::not_found(kind, name)),
        }
    }

    /// The namespace to work in: that of the URL, which the object must not contradict.
    ///
    /// # Errors
    /// 400 in Kubernetes' words.
    pub fn namespace_of(&self, kind: &Kind, namespace: Option<&str>, object: &Object) -> Result<String, Status> {
        if !kind.namespaced {
            return Ok(String::new());
        }
        let own = meta::namespace(object);
        match namespace {
            Some(namespace) if own.is_empty() || own == namespace => Ok(namespace.to_owned()),
            Some(_) => Err(Status::bad_request(
                "the namespace of the provided object does not match the namespace sent on the request",
            )),
            None if own.is_empty() => Err(Status::bad_request("an empty namespace may not be set during creation")),
            None => Ok(own.to_owned()),
        }
    }

    pub(super) async fn namespace_state(&self, namespace: &str, fresh: bool) -> Result<NamespaceState, Status> {
        let key = namespace_key(self, namespace);
        if !fresh {
            let known = self.store.get(&key, Consistency::Local).await.map_err(codec::store_status)?.0;
            let known = NamespaceState::of(known)?;
            if matches!(known, NamespaceState::Active { .. }) {
                return Ok(known);
            }
        }
        // Refused only by the newest state's word: another one may have its name by now.
        NamespaceState::of(self.store.get(&key, Consistency::Linearizable).await.map_err(codec::store_status)?.0)
    }

    pub(super) fn namespace_missing(&self, namespace: &str) -> Status {
        match self.kinds.by_kind("", "v1", "Namespace") {
            Some(kind) => Status::not_found(kind, namespace),
            None => Status::unknown_resource(),
        }
    }
}

pub(super) fn namespace_key(registry: &Registry, namespace: &str) -> String {
    match registry.kinds.by_kind("", "v1", "Namespace") {
        Some(kind) => kind.storage_key("", namespace),
        None => format!("/registry/namespaces/{namespace}"),
    }
}

/// As [`uuid::Uuid::new_v4`], which asks the kernel each time.
pub(super) fn random_uid() -> String {
    uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string()
}

/// Whether the text of a namespace has a word that says that it goes. Each new object asks, and hardly any has to read more.
fn may_go(namespace: &[u8]) -> bool {
    let says = |text: &str| text.contains("deletionTimestamp") || text.contains("Terminating");
    !std::str::from_utf8(namespace).is_ok_and(|text| !says(text))
}

/// What the preparation of a new object has added may need defaults, too. A pod has all of its own by then, and most of what is made are pods.
fn complete_defaults(kind: &Kind, object: &mut Object) {
    if !kind.is("", "Pod") {
        set_defaults(kind, object);
    }
}

fn is_empty_text(value: &Value) -> bool {
    value.is_null() || value == ""
}

/// Whom a write makes the owner of what it changes.
pub(super) fn author<'a>(options: &'a WriteOptions, subresource: &'a str) -> Author<'a> {
    let manager = options.field_manager.as_deref().unwrap_or_default();
    Author { manager, subresource, is_user: options.by_user, now: Timestamp::now() }
}

/// What a write of a status is about: `prepare_update` takes all else from the present object, and need not be given a copy of it.
pub(super) fn status_part(metadata: &Value, status: Value) -> Object {
    Value::Object([("metadata".to_owned(), metadata.clone()), ("status".to_owned(), status)].into_iter().collect())
}

/// Whether nothing holds a terminating object any more, so that this write removes it.
pub(super) fn is_released(kind: &Kind, object: &Object) -> bool {
    let grace_over = !kind.graceful_delete || object["metadata"]["deletionGracePeriodSeconds"].as_i64() == Some(0);
    let namespace_held = kind.is("", "Namespace")
        && object["spec"]["finalizers"].as_array().is_some_and(|finalizers| !finalizers.is_empty());
    meta::is_terminating(object) && meta::finalizers(object).is_empty() && grace_over && !namespace_held
}

#[cfg(test)]
mod tests {
    use phalanx_api::Kinds;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_prepared_pod_has_all_its_defaults() {
        let kinds = Kinds::builtin();
        let kind = kinds.by_kind("", "v1", "Pod").expect("a kind");
        let limits = json!({"limits": {"cpu": "1", "memory": "1Gi"}});
        let containers = json!([{"name": "c", "image": "x", "ports": [{"containerPort": 80}], "resources": limits}]);
        let volumes = json!([{"name": "v"}, {"name": "w", "projected": {"sources": [{"serviceAccountToken": {}}]}}]);
        for more in [
            json!({}),
            json!({"hostNetwork": true, "terminationGracePeriodSeconds": -1, "serviceAccount": "a"}),
            json!({"resources": limits, "schedulingGates": [{"name": "wait"}], "serviceAccountName": ""}),
        ] {
            let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": more});
            pod["spec"]["containers"] = containers.clone();
            pod["spec"]["volumes"] = volumes.clone();
            let new = NewObject { now: Timestamp::UNIX_EPOCH, uid: "u", namespace: "default" };
            prepare_create_by(kind, &mut pod, &new, None);
            let prepared = pod.clone();
            set_defaults(kind, &mut pod);
            assert_eq!(pod, prepared);
        }
    }
}
