//! Batches many small writes into one log entry: status reports from nodes, and new Events. Bindings are in `binding`.

use std::collections::HashMap;

use jiff::Timestamp;

use super::write::{NamespaceState, author, namespace_key, status_part};
use super::{Registry, WriteOptions, codec};
use phalanx_api::kinds::pod_has_ended;
use phalanx_api::managed::{self, Author};
use phalanx_api::{Kind, Object, Status, meta, prepare_update};
use phalanx_store::{Compare, Consistency, OpResponse, Txn, TxnResult};

/// The maximum number of transactions submitted to the store at once.
pub(super) const BULK_TXNS_MAX: usize = 1_024;
/// The number of attempts for a write that conflicts with others.
const BULK_ROUNDS: usize = 8;

/// The field manager of reported statuses.
const REPORTER: &str = "kubelet";

/// One object's new status.
#[derive(Clone, Debug, PartialEq)]
pub struct StatusReport {
    /// Empty for cluster-scoped kinds.
    pub namespace: String,
    pub name: String,
    /// The object's UID. Another object with the same name is not touched. If empty, any object with the name matches.
    pub uid: String,
    /// The new `.status`.
    pub status: Object,
}

/// One write in a batch.
pub(super) struct Item<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
}

/// A complete new object in its stored form.
pub(super) struct NewText {
    pub namespace: String,
    pub name: String,
    pub text: Vec<u8>,
}

impl Registry {
    /// Replaces the status of many objects. The results are in the order of `reports`. Unchanged statuses are not
    /// written.
    pub async fn update_status_many(&self, kind: &Kind, reports: Vec<StatusReport>) -> Vec<Result<Object, Status>> {
        self.update_status_many_while(kind, reports, || Ok(())).await
    }

    /// Like [`Registry::update_status_many`], but only while `still` allows it. `still` is called before each write is
    /// computed, including retries after a conflict.
    pub async fn update_status_many_while(
        &self,
        kind: &Kind,
        reports: Vec<StatusReport>,
        still: impl Fn() -> Result<(), Status> + Send + Sync,
    ) -> Vec<Result<Object, Status>> {
        let items: Vec<_> = reports.iter().map(|r| Item { namespace: &r.namespace, name: &r.name }).collect();
        let now = Timestamp::now();
        self.write_many(kind, &items, |at, object| {
            let report = &reports[at];
            still()?;
            same_uid(kind, &object, &report.uid)?;
            if revives_pod(kind, &object, &report.status) {
                return Ok(Next::Keep(object));
            }
            Ok(with_status(kind, object, report.status.clone(), now))
        })
        .await
    }

    /// Replaces an object's status with the result of `status`, which is called again with the latest state after a
    /// conflict.
    pub async fn update_status_from(
        &self,
        kind: &Kind,
        namespace: &str,
        name: &str,
        status: impl Fn(&Object) -> Result<Object, Status> + Send + Sync,
    ) -> Result<Object, Status> {
        let (item, now) = ([Item { namespace, name }], Timestamp::now());
        let next = |_, object: Object| status(&object).map(|status| with_status(kind, object, status, now));
        let mut written = self.write_many(kind, &item, next).await;
        written.pop().unwrap_or_else(|| Err(Status::not_found(kind, name)))
    }

    /// Creates objects that specify their namespace and need no quota or allocation. The results are in the order of
    /// `objects`.
    ///
    /// # Errors
    /// For each object, as [`Registry::create`], and 503 if it cannot be batched. Creating it on its own may then
    /// succeed.
    pub(super) async fn create_many(
        &self,
        kind: &Kind,
        objects: Vec<(Object, WriteOptions)>,
    ) -> Vec<Result<(), Status>> {
        let mut results: Vec<Option<Result<(), Status>>> = objects.iter().map(|_| None).collect();
        let (mut writes, mut namespaces) = (Vec::with_capacity(objects.len()), HashMap::new());
        for (at, (object, options)) in objects.into_iter().enumerate() {
            match self.prepare_new(kind, object, &options, &mut namespaces).await {
                Ok((name, txn)) => writes.push(((at, name), txn)),
                Err(status) => results[at] = Some(Err(status)),
            }
        }
        self.store_new(kind, writes, &mut results).await;
        results.into_iter().flatten().collect()
    }

    /// Like [`Registry::create_many`], for objects that are already encoded. Not for kinds that quotas count.
    pub(super) async fn create_texts(
        &self,
        kind: &Kind,
        objects: Vec<Result<NewText, Status>>,
    ) -> Vec<Result<(), Status>> {
        let mut results: Vec<Option<Result<(), Status>>> = objects.iter().map(|_| None).collect();
        let (mut writes, mut namespaces) = (Vec::with_capacity(objects.len()), HashMap::new());
        for (at, object) in objects.into_iter().enumerate() {
            let prepared = match object {
                Ok(object) => self.prepare_text(kind, object, &mut namespaces).await,
                Err(status) => Err(status),
            };
            match prepared {
                Ok((name, txn)) => writes.push(((at, name), txn)),
                Err(status) => results[at] = Some(Err(status)),
            }
        }
        self.store_new(kind, writes, &mut results).await;
        results.into_iter().flatten().collect()
    }

    /// Whether no guard, policy or webhook currently applies to new objects of a kind.
    pub(super) fn needs_no_admission(&self, kind: &Kind) -> bool {
        self.guard.is_none() && matches!((self.has_policies(), self.has_webhooks(kind)), (Ok(false), Ok(false)))
    }

    /// Writes new objects, each given with its name and its index in the results.
    async fn store_new(
        &self,
        kind: &Kind,
        mut writes: Vec<((usize, String), Txn)>,
        results: &mut [Option<Result<(), Status>>],
    ) {
        while !writes.is_empty() {
            let (places, txns): (Vec<_>, Vec<_>) = writes.drain(..writes.len().min(BULK_TXNS_MAX)).unzip();
            match self.store.txn_many(txns).await {
                Ok(answers) => {
                    for ((at, name), answer) in places.into_iter().zip(answers) {
                        results[at] = Some(match answer.first() {
                            _ if answer.succeeded => Ok(()),
                            Some(_) => Err(Status::already_exists(kind, &name)),
                            None => Err(Status::service_unavailable(
                                "the namespace was modified concurrently; try again",
                                1,
                            )),
                        });
                    }
                }
                Err(error) => {
                    let status = codec::store_status(error);
                    places.into_iter().for_each(|(at, _)| results[at] = Some(Err(status.clone())));
                }
            }
        }
    }

    /// Returns a new object's name and the transaction that creates it.
    async fn prepare_new(
        &self,
        kind: &Kind,
        object: Object,
        options: &WriteOptions,
        namespaces: &mut HashMap<String, u64>,
    ) -> Result<(String, Txn), Status> {
        let namespace = self.namespace_of(kind, None, &object)?;
        let (object, _step) = self.complete_new(kind, &namespace, object, options, Some(&author(options, ""))).await?;
        let name = meta::name(&object).to_owned();
        let is_there = self.takes_new(kind, &namespace, &name, namespaces).await?;
        let charged = self.charge(kind, &namespace, None, &object).await?;
        let mut txn = Txn::create(kind.storage_key(&namespace, &name), self.encode(kind, &object).await?);
        txn.compares.push(is_there);
        txn.compares.extend(charged.compares);
        txn.success.extend(charged.success);
        Ok((name, txn))
    }

    async fn prepare_text(
        &self,
        kind: &Kind,
        NewText { namespace, name, text }: NewText,
        namespaces: &mut HashMap<String, u64>,
    ) -> Result<(String, Txn), Status> {
        let is_there = self.takes_new(kind, &namespace, &name, namespaces).await?;
        let mut txn = Txn::create(kind.storage_key(&namespace, &name), text);
        txn.compares.push(is_there);
        Ok((name, txn))
    }

    /// The precondition that keeps an object from being created in a namespace that was deleted in the meantime.
    /// `known` caches the revisions of namespaces that were found to exist.
    async fn takes_new(
        &self,
        kind: &Kind,
        namespace: &str,
        name: &str,
        known: &mut HashMap<String, u64>,
    ) -> Result<Compare, Status> {
        let revision = match known.get(namespace) {
            Some(revision) => *revision,
            None => {
                let revision = match self.namespace_state(namespace, false).await? {
                    NamespaceState::Active { revision } => revision,
                    NamespaceState::Terminating => return Err(Status::namespace_terminating(kind, name, namespace)),
                    NamespaceState::Missing => return Err(self.namespace_missing(namespace)),
                };
                known.insert(namespace.to_owned(), revision);
                revision
            }
        };
        Ok(Compare::ModRevision { key: namespace_key(self, namespace), equals: revision })
    }

    pub(super) async fn write_many(
        &self,
        kind: &Kind,
        items: &[Item<'_>],
        next: impl Fn(usize, Object) -> Result<Next, Status> + Send + Sync,
    ) -> Vec<Result<Object, Status>> {
        let mut results: Vec<Option<Result<Object, Status>>> = items.iter().map(|_| None).collect();
        // The state that each write is computed from. A failed transaction returns the current one.
        let mut newest: Vec<Option<Object>> = items.iter().map(|_| None).collect();
        for _ in 0..BULK_ROUNDS {
            let mut writes = Vec::new();
            for (at, item) in items.iter().enumerate().filter(|(at, _)| results[*at].is_none()).collect::<Vec<_>>() {
                match self.prepare_one(kind, item, newest[at].take(), |object| next(at, object)).await {
                    Ok((object, None)) => results[at] = Some(Ok(object)),
                    Ok((object, Some(txn))) => writes.push((at, object, txn)),
                    Err(status) => results[at] = Some(Err(status)),
                }
            }
            if writes.is_empty() {
                break;
            }
            while !writes.is_empty() {
                let chunk = writes.drain(..writes.len().min(BULK_TXNS_MAX));
                let (chunk, txns): (Vec<_>, Vec<_>) = chunk.map(|(at, object, txn)| ((at, object), txn)).unzip();
                let answers = self.commit_changes(kind, chunk.iter().map(|(_, object)| object).collect(), txns).await;
                for ((at, object), answer) in chunk.into_iter().zip(answers) {
                    match answer.and_then(|answer| settle_one(kind, &items[at], object, &answer)) {
                        Ok(Settled::Written(object)) => results[at] = Some(Ok(object)),
                        Ok(Settled::Stale(object)) => newest[at] = Some(object),
                        Err(status) => results[at] = Some(Err(status)),
                    }
                }
            }
        }
        results
            .into_iter()
            .zip(items)
            .map(|(result, item)| result.unwrap_or_else(|| Err(Status::conflict(kind, item.name, Status::MODIFIED))))
            .collect()
    }

    /// Computes one write's new object and its transaction. There is no transaction if nothing changes.
    async fn prepare_one(
        &self,
        kind: &Kind,
        item: &Item<'_>,
        newest: Option<Object>,
        next: impl Fn(Object) -> Result<Next, Status>,
    ) -> Result<(Object, Option<Txn>), Status> {
        let namespace = Some(item.namespace);
        let local = match &newest {
            Some(_) => None,
            None => self.key_value(kind, namespace, item.name, Consistency::Local).await?,
        };
        let may_be_old = local.is_some();
        let current = match (newest, local) {
            (Some(object), _) => object,
            (None, Some(kv)) => codec::decode(kind, &kv)?,
            (None, None) => self.get(kind, namespace, item.name).await?,
        };
        let mut revision = meta::resource_version(&current).unwrap_or(0);
        let mut wanted = next(current);
        if may_be_old && !matches!(wanted, Ok(Next::Write(_))) {
            // A rejection or a no-op must be confirmed against the latest state.
            let current = self.get(kind, namespace, item.name).await?;
            revision = meta::resource_version(&current).unwrap_or(0);
            wanted = next(current);
        }
        match wanted? {
            Next::Keep(object) => Ok((object, None)),
            Next::Write(object) => {
                let key = kind.storage_key(item.namespace, item.name);
                let txn = Txn::replace(key, codec::encode(kind, &object)?, revision);
                Ok((object, Some(txn)))
            }
        }
    }
}

fn with_status(kind: &Kind, object: Object, status: Object, now: Timestamp) -> Next {
    let mut next = status_part(&object["metadata"], status);
    meta::child_mut(&mut next, "metadata");
    prepare_update(kind, "status", &object, &mut next, now);
    // This is cheap unless a user owns a part of the status.
    let author = Author { manager: REPORTER, subresource: "status", is_user: false, now };
    managed::update(kind, &object, &mut next, &author);
    if next == object { Next::Keep(object) } else { Next::Write(next) }
}

/// Whether a report, which must be a late one, would undo the end of a pod. Only a static pod may start again.
fn revives_pod(kind: &Kind, object: &Object, status: &Object) -> bool {
    let has_ended = |status: &Object| status["phase"].as_str().is_some_and(pod_has_ended);
    kind.kind == "Pod"
        && has_ended(&object["status"])
        && !has_ended(status)
        && meta::annotation(object, meta::MIRROR).is_none()
}

/// The outcome of computing one write.
pub(super) enum Next {
    Write(Object),
    /// The object is unchanged.
    Keep(Object),
}

enum Settled {
    Written(Object),
    Stale(Object),
}

fn settle_one(kind: &Kind, item: &Item<'_>, mut object: Object, answer: &TxnResult) -> Result<Settled, Status> {
    if answer.succeeded {
        meta::set_text(&mut object, "resourceVersion", &answer.revision.to_string());
        return Ok(Settled::Written(object));
    }
    match answer.responses.first() {
        Some(OpResponse::Get { kv: Some(kv) }) => codec::decode(kind, kv).map(Settled::Stale),
        _ => Err(Status::not_found(kind, item.name)),
    }
}

pub(super) fn same_uid(kind: &Kind, object: &Object, uid: &str) -> Result<(), Status> {
    let own = meta::uid(object);
    if uid.is_empty() || uid == own {
        return Ok(());
    }
    let why = format!("Precondition failed: UID in precondition: {uid}, UID in object meta: {own}");
    Err(Status::conflict(kind, meta::name(object), &why))
}
