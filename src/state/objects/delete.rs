//! Deletes objects: preconditions, finalizers, pod grace periods and namespace termination.

use futures::StreamExt;
use futures::future::BoxFuture;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::admission::Written;
use super::write::{Current, WRITE_ATTEMPTS, holds_of, is_released};
use super::{ListOptions, ObjectList, Registry, Selection, Write, allocation, codec, selection, spans};
use phalanx_api::kinds::pod_has_ended;
use phalanx_api::priority::SYSTEM_CLASSES;
use phalanx_api::webhook::{Asked, Operation};
use phalanx_api::{Kind, Object, Status, meta};
use phalanx_store::{Compare, Consistency, OpResponse, Revision, Txn};

/// The default grace period of a pod, as in Kubernetes.
const POD_GRACE_S: i64 = 30;
/// Namespaces that cannot be deleted (Kubernetes' NamespaceLifecycle admission plugin).
const IMMORTAL_NAMESPACES: &[&str] = &["default", "kube-system", "kube-public"];
/// The page size of a deletecollection.
const COLLECTION_PAGE: usize = 500;
/// The number of concurrent deletions in a deletecollection.
pub(super) const COLLECTION_CONCURRENCY: usize = 64;
/// Kubernetes' warning for a Job that is deleted without a propagation policy.
const PODS_PRESERVED: &str = "child pods are preserved by default when jobs are deleted; set \
    propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress this warning";

/// The finalizer that orphans an object's dependents.
pub const ORPHAN: &str = "orphan";
/// The finalizer that waits until an object's dependents are deleted.
pub const FOREGROUND: &str = "foregroundDeletion";

/// The `propagationPolicy`: what happens to the deleted object's dependents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Propagation {
    /// The dependents stay and lose their owner reference.
    Orphan,
    /// The garbage collector deletes the dependents afterwards.
    Background,
    /// The dependents are deleted first.
    Foreground,
}

/// Options for a deletion.
#[derive(Clone, Debug, Default)]
pub struct DeleteOptions {
    pub grace_period_seconds: Option<i64>,
    /// Precondition: the object has this UID.
    pub uid: Option<String>,
    /// Precondition: the object has this `resourceVersion`.
    pub resource_version: Option<String>,
    /// Precondition: another object, on which the decision was based, is unchanged. Holds its store key and its last
    /// modification revision.
    pub decided_by: Option<(String, Revision)>,
    pub propagation: Option<Propagation>,
    pub dry_run: bool,
}

/// The outcome of a deletion.
#[derive(Clone, Debug, PartialEq)]
pub enum Deleted {
    /// The object was removed. Holds its last state, with the revision of the deletion.
    Removed(Object),
    /// The object is marked for deletion. It is removed once its finalizers are done or its node has stopped it.
    Terminating(Object),
}

impl Deleted {
    pub fn object(&self) -> &Object {
        match self {
            Deleted::Removed(object) | Deleted::Terminating(object) => object,
        }
    }
}

/// The next step of a deletion, computed from one state of the object.
#[derive(Debug, PartialEq)]
enum Step {
    Remove,
    Mark(Object),
    /// The deletion is already in progress and nothing changes.
    Keep,
}

impl Registry {
    /// Deletes an object, or marks it for deletion.
    ///
    /// # Errors
    /// 404; 409 if a precondition fails; 403 for system namespaces and system priority classes.
    // Not `async`, so that it is compiled once here instead of in each caller.
    pub fn delete<'a>(
        &'a self,
        kind: &'a Kind,
        namespace: Option<&'a str>,
        name: &'a str,
        options: &'a DeleteOptions,
    ) -> BoxFuture<'a, Result<Deleted, Status>> {
        Box::pin(self.delete_one(kind, namespace, name, options))
    }

    async fn delete_one(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<Deleted, Status> {
        if let Some(why) = immortal(kind, name) {
            return Err(Status::forbidden(kind, name, why));
        }
        self.check_address(kind, name).await?;
        let namespace = namespace.filter(|_| kind.namespaced).unwrap_or_default();
        let key = kind.storage_key(namespace, name);
        let mut current = match self.key_value(kind, Some(namespace), name, Consistency::Local).await? {
            Some(kv) => Current::new(kind, &kv, false)?,
            None => self.fresh(kind, namespace, name).await?,
        };
        let (mut attempt, mut asked) = (1, false);
        loop {
            let write = Write { kind, subresource: "", old: Some(&current.object), new: None };
            let orphaning = self.orphaning(kind, &current.object, options);
            let step = self
                .ask_guard(&write)
                .and_then(|()| check(kind, &current.object, options))
                .map(|()| decide(kind, &current.object, orphaning.as_ref().unwrap_or(options), Timestamp::now()));
            let (mut txn, next) = match step {
                Ok(Step::Remove) => (Txn::remove(key.clone(), current.revision), None),
                Ok(Step::Mark(next)) => {
                    (Txn::replace(key.clone(), self.encode(kind, &next).await?, current.revision), Some(next))
                }
                // A rejection or a no-op must be confirmed against the latest state.
                undecided => {
                    if !current.fresh {
                        current = self.fresh(kind, namespace, name).await?;
                        continue;
                    }
                    undecided?;
                    return Ok(Deleted::Terminating(current.object));
                }
            };
            let (operation, old, by_user) = (Operation::Delete, &current.object, self.user.is_some());
            let written =
                Written { kind, subresource: "", operation, namespace, name, old, by_user, dry_run: options.dry_run };
            self.validate_by_policies(&written, &Value::Null).await?;
            if !std::mem::replace(&mut asked, true) {
                let asked = Asked {
                    kind,
                    subresource: "",
                    operation: Operation::Delete,
                    namespace,
                    name,
                    old: Some(&current.object),
                    manager: "",
                    dry_run: options.dry_run,
                    user: &Value::Null,
                };
                self.ask_webhooks(&asked, None).await?;
            }
            if options.dry_run {
                return Ok(match next {
                    Some(next) => Deleted::Terminating(next),
                    None => Deleted::Removed(current.object),
                });
            }
            allocation::keep_records(kind, &mut txn, Some(&current.object), next.as_ref());
            if let Some((key, revision)) = &options.decided_by {
                txn.compares.push(Compare::ModRevision { key: key.clone(), equals: *revision });
            }
            let _step = spans::writing(None);
            let result = match &next {
                Some(next) => self.commit_change(kind, &current.object, Some(next), txn).await,
                None => self.replace_and_keep(kind, &current, None, "", txn).await,
            };
            let result = result.map_err(codec::store_status)?;
            if result.succeeded {
                let removed = next.is_none();
                let mut object = next.unwrap_or(current.object);
                meta::set_text(&mut object, "resourceVersion", &result.revision.to_string());
                return Ok(if removed { Deleted::Removed(object) } else { Deleted::Terminating(object) });
            }
            if attempt >= WRITE_ATTEMPTS {
                return Err(Status::conflict(kind, name, Status::MODIFIED));
            }
            attempt += 1;
            current = match result.responses.first() {
                Some(OpResponse::Get { kv: Some(kv) })
                    if options.decided_by.is_some() && kv.mod_revision == current.revision =>
                {
                    let why = "the object on which this deletion was based has been modified";
                    return Err(Status::precondition_failed(kind, name, why));
                }
                Some(OpResponse::Get { kv: Some(kv) }) => {
                    Current::new(kind, &self.one_in_version(kind, kv.clone()).await?, true)?
                }
                _ => return Err(Status::not_found(kind, name)),
            };
        }
    }

    /// The options that apply instead if an API client deletes a Job or ReplicationController without a propagation
    /// policy: Kubernetes then orphans the pods. For callers within the process, the default is the same for all kinds.
    fn orphaning(&self, kind: &Kind, object: &Object, options: &DeleteOptions) -> Option<DeleteOptions> {
        let is_job = kind.is("batch", "Job");
        if self.user.is_none() || options.propagation.is_some() || !(is_job || kind.is("", "ReplicationController")) {
            return None;
        }
        // The object's own finalizer takes precedence over the default.
        if meta::finalizers(object).contains(&FOREGROUND) {
            return None;
        }
        if is_job {
            self.warn(PODS_PRESERVED.to_owned());
        }
        Some(DeleteOptions { propagation: Some(Propagation::Orphan), ..options.clone() })
    }

    /// Deletes all objects that a list would return, and returns their previous states. An object that is already gone
    /// is not an error. With a `limit`, deletes one page.
    pub async fn delete_collection(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        list: &ListOptions,
        options: &DeleteOptions,
    ) -> Result<Vec<Object>, Status> {
        self.delete_list(kind, namespace, list, options).await.map(|deleted| deleted.items)
    }

    /// Like [`Registry::delete_collection`], but also returns the continue token.
    pub async fn delete_list(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        list: &ListOptions,
        options: &DeleteOptions,
    ) -> Result<ObjectList, Status> {
        let (page, deleted) = self.delete_selected(kind, namespace, list, options).await?;
        Ok(ObjectList { items: deleted.objects(kind), ..page })
    }

    /// Like [`Registry::delete_list`], but returns the objects in their stored form, so that it needs little memory.
    pub async fn delete_selected(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        list: &ListOptions,
        options: &DeleteOptions,
    ) -> Result<(ObjectList, Selection), Status> {
        let mut deleted = Selection::default();
        let mut page = ListOptions { limit: if list.limit > 0 { list.limit } else { COLLECTION_PAGE }, ..list.clone() };
        loop {
            let (objects, selected) = self.list_bounded(kind, namespace, &page, 0, None).await?;
            let stored = selected.unwrap_or_default().stored;

            // Concurrently, so that the store can batch many deletions into one log entry.
            let concurrency = selection::concurrency(&stored, COLLECTION_CONCURRENCY);
            let deletions = futures::stream::iter(stored).map(|kv| async move {
                let object = codec::legible(kind, &kv).filter(|object| immortal(kind, meta::name(object)).is_none())?;
                let own = Some(meta::namespace(&object)).filter(|namespace| !namespace.is_empty());
                Some(self.delete(kind, own, meta::name(&object), options).await.map(|_| kv))
            });
            let mut deletions = deletions.buffered(concurrency);
            while let Some(result) = deletions.next().await {
                match result {
                    Some(Ok(kv)) => deleted.stored.push(kv),
                    Some(Err(status)) if status.http_code() != 404 => return Err(status),
                    _ => {}
                }
            }

            if list.limit > 0 || objects.continue_token.is_empty() {
                return Ok((objects, deleted));
            }
            page.continue_token = objects.continue_token;
            page.resource_version.clear();
            page.version_match = None;
        }
    }
}

/// The rejection message if this is a system object that must not be deleted.
fn immortal(kind: &Kind, name: &str) -> Option<&'static str> {
    if kind.is("", "Namespace") {
        return IMMORTAL_NAMESPACES.contains(&name).then_some("this namespace may not be deleted");
    }
    let is_system = kind.is("scheduling.k8s.io", "PriorityClass") && SYSTEM_CLASSES.iter().any(|class| class.0 == name);
    is_system.then_some("this is a system priority class and cannot be deleted")
}

/// Checks the UID and `resourceVersion` preconditions.
pub(super) fn check(kind: &Kind, object: &Object, options: &DeleteOptions) -> Result<(), Status> {
    let name = meta::name(object);
    let own = meta::uid(object);
    if let Some(uid) = options.uid.as_deref().filter(|uid| *uid != own) {
        let why = format!(
            "the UID in the precondition ({uid}) does not match the UID in record ({own}). The object might have been deleted and then recreated"
        );
        return Err(Status::precondition_failed(kind, name, &why));
    }
    let version = object["metadata"]["resourceVersion"].as_str().unwrap_or_default();
    if let Some(wanted) = options.resource_version.as_deref().filter(|wanted| *wanted != version) {
        let why = format!(
            "the ResourceVersion in the precondition ({wanted}) does not match the ResourceVersion in record ({version}). The object might have been modified"
        );
        return Err(Status::precondition_failed(kind, name, &why));
    }
    Ok(())
}

fn decide(kind: &Kind, object: &Object, options: &DeleteOptions, now: Timestamp) -> Step {
    // Most objects are removed at once, which can be decided without copying them.
    if is_released(kind, &marked(kind, object, holds_of(object), options, now)) {
        return Step::Remove;
    }
    let next = marked(kind, object, object.clone(), options, now);
    if next == *object { Step::Keep } else { Step::Mark(next) }
}

/// Adds the effects of a deletion request to `next`, which is a copy of `object` or of a part of it.
fn marked(kind: &Kind, object: &Object, mut next: Object, options: &DeleteOptions, now: Timestamp) -> Object {
    // The garbage collector does not watch Events, so it would never remove its finalizers from one.
    let is_event = kind.is("", "Event") || kind.is("events.k8s.io", "Event");
    set_finalizers(&mut next, if is_event { Some(Propagation::Background) } else { options.propagation });
    if !meta::is_terminating(object) {
        kind.prepare_delete(&mut next, now);
        let grace = grace_seconds(kind, object, options);
        mark(&mut next, after(now, grace), grace);
        if meta::generation(object) > 0 {
            let generation = meta::generation(object) + 1;
            meta::metadata_mut(&mut next).insert("generation".to_owned(), generation.into());
        }
    } else if kind.graceful_delete {
        shorten(&mut next, options, now);
    }
    if kind.is("", "Namespace") {
        meta::child_mut(&mut next, "status").insert("phase".to_owned(), "Terminating".into());
    }
    next
}

/// A later delete can only shorten the grace period, counted from the first request (Kubernetes' `rest.BeforeDelete`).
fn shorten(object: &mut Object, options: &DeleteOptions, now: Timestamp) {
    let held = object["metadata"]["deletionGracePeriodSeconds"].as_i64();
    let grace = match (held, options.grace_period_seconds.map(not_negative)) {
        (None, _) => 0,
        (Some(held), Some(wanted)) if wanted < held => wanted,
        _ => return,
    };
    let asked = meta::deletion_timestamp(object)
        .and_then(|until| until.checked_sub(SignedDuration::from_secs(held.unwrap_or(0))).ok())
        .unwrap_or(now);
    mark(object, after(asked, grace), grace);
}

/// Adds seconds to a timestamp, saturating at the maximum.
fn after(from: Timestamp, seconds: i64) -> Timestamp {
    from.checked_add(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MAX)
}

/// A negative grace period means one second.
fn not_negative(grace: i64) -> i64 {
    if grace < 0 { 1 } else { grace }
}

fn mark(object: &mut Object, until: Timestamp, grace: i64) {
    let metadata = meta::metadata_mut(object);
    metadata.insert("deletionTimestamp".to_owned(), meta::time(until).into());
    metadata.insert("deletionGracePeriodSeconds".to_owned(), grace.into());
}

/// The grace period in seconds. It is 0 for everything except pods that are active on a node
/// (`podStrategy.CheckGracefulDelete`).
fn grace_seconds(kind: &Kind, object: &Object, options: &DeleteOptions) -> i64 {
    if !kind.graceful_delete {
        return 0;
    }
    let unbound = object["spec"]["nodeName"].as_str().unwrap_or_default().is_empty();
    let finished = object["status"]["phase"].as_str().is_some_and(pod_has_ended);
    if unbound || finished {
        return 0;
    }
    let own = object["spec"]["terminationGracePeriodSeconds"].as_i64().unwrap_or(POD_GRACE_S);
    not_negative(options.grace_period_seconds.unwrap_or(own))
}

fn set_finalizers(object: &mut Object, propagation: Option<Propagation>) {
    let wanted = match propagation {
        None => return,
        Some(Propagation::Background) => None,
        Some(Propagation::Orphan) => Some(ORPHAN),
        Some(Propagation::Foreground) => Some(FOREGROUND),
    };
    let mut finalizers: Vec<Value> = meta::finalizers(object)
        .into_iter()
        .filter(|finalizer| *finalizer != ORPHAN && *finalizer != FOREGROUND)
        .map(Value::from)
        .collect();
    finalizers.extend(wanted.map(Value::from));
    let metadata = meta::metadata_mut(object);
    if finalizers.is_empty() {
        metadata.remove("finalizers");
    } else {
        metadata.insert("finalizers".to_owned(), finalizers.into());
    }
}

#[cfg(test)]
mod tests {
    use phalanx_api::Kinds;
    use serde_json::json;

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + second).unwrap()
    }

    /// A pod with this spec and phase. A finalizer keeps it, so that each step can be observed.
    fn pod(spec: Value, phase: &str) -> Object {
        json!({"metadata": {"name": "p", "generation": 1, "finalizers": ["example.org/hold"]}, "spec": spec,
            "status": {"phase": phase}})
    }

    /// Deletes the pod with this grace period. Returns its deadline in seconds from the start, and its resulting grace
    /// period.
    fn deleted(pod: &mut Object, grace: Option<i64>, now: i64) -> (i64, i64) {
        let kinds = Kinds::builtin();
        let kind = kinds.by_any_name("pod").unwrap();
        let options = DeleteOptions { grace_period_seconds: grace, ..DeleteOptions::default() };
        if let Step::Mark(next) = decide(kind, pod, &options, at(now)) {
            *pod = next;
        }
        let until = meta::deletion_timestamp(pod).unwrap().as_second() - at(0).as_second();
        (until, pod["metadata"]["deletionGracePeriodSeconds"].as_i64().unwrap())
    }

    #[test]
    fn first_delete_sets_the_grace_period() {
        let own = |seconds: i64| json!({"nodeName": "n1", "terminationGracePeriodSeconds": seconds});
        for (spec, phase, asked, grace) in [
            (own(45), "Running", None, 45),
            (json!({"nodeName": "n1"}), "Running", None, 30),
            (own(45), "Running", Some(5), 5),
            (own(45), "Running", Some(90), 90),
            (own(45), "Running", Some(0), 0),
            (own(0), "Running", None, 0),
            // A negative grace period means one second.
            (own(45), "Running", Some(-7), 1),
            (own(-1), "Running", None, 1),
            // The pod has no node, so there is nothing to stop.
            (json!({"terminationGracePeriodSeconds": 45}), "Pending", Some(45), 0),
            (own(45), "Succeeded", None, 0),
            (own(45), "Failed", Some(45), 0),
        ] {
            assert_eq!(deleted(&mut pod(spec.clone(), phase), asked, 0), (grace, grace), "{spec} {phase} {asked:?}");
        }
    }

    #[test]
    fn a_later_delete_only_shortens_the_wait() {
        let mut pod = pod(json!({"nodeName": "n1", "terminationGracePeriodSeconds": 30}), "Running");
        assert_eq!(deleted(&mut pod, Some(20), 0), (20, 20));
        for same in [None, Some(20), Some(30), Some(i64::MAX)] {
            assert_eq!(deleted(&mut pod, same, 5), (20, 20), "{same:?}");
        }
        assert_eq!(deleted(&mut pod, Some(10), 5), (10, 10), "from when it was deleted first");
        // The node confirms termination after the deadline. That does not move the deadline.
        assert_eq!(deleted(&mut pod, Some(0), 12), (0, 0));
        assert_eq!(deleted(&mut pod, None, 60), (0, 0));
        assert_eq!(pod["metadata"]["generation"], 2, "told once");
    }

    #[test]
    fn huge_grace_period_saturates() {
        let mut pod = pod(json!({"nodeName": "n1", "terminationGracePeriodSeconds": i64::MAX}), "Running");
        let (until, grace) = deleted(&mut pod, None, 0);
        assert!(until > 1_000_000_000 && grace == i64::MAX);
        assert_eq!(deleted(&mut pod, Some(0), 5).1, 0);
    }
}
