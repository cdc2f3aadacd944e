//! ResourceQuotas: what a namespace has is counted in the transaction that writes, so that two requests cannot both take the last place.
//!
//! What takes more writes the quota's status with itself, and only if the quota is as it was read. What takes less writes nothing: a
//! controller counts anew ([`Registry::recount`]). What quotas say is in [`phalanx_api::quota`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::{Mutex, MutexGuard};

use super::{ListOptions, Registry, VersionMatch, codec};
use phalanx_api::quota::{self, Usage};
use phalanx_api::{Kind, Object, Status, meta};
use phalanx_store::{Compare, Consistency, Op, RangeRequest, Txn, Watch, WatchEvent, WatchEventKind};

/// Where all objects are.
const OBJECTS: (&str, &str) = ("/registry/", "/registry0");
/// Phases of pods that have ended, as they are stored.
const ENDED: [&[u8]; 2] = [b"\"phase\":\"Succeeded\"", b"\"phase\":\"Failed\""];
/// A pod that gets this field leaves the scope `NotTerminating`.
const DEADLINE: &[u8] = b"\"activeDeadlineSeconds\":";

/// Where writes wait for each other whose quota somebody else has changed first, by namespace. One after another each is written once; all at once, all
/// but one of them would be written in vain each time, and a set of five hundred pods would fill the log. Evictions wait here, too.
pub(super) type Turns = [Mutex<()>; 32];
/// Who has waited so long for his turn tries without: whoever has it may be waiting for a store that does not answer.
const TURN_WITHIN: Duration = Duration::from_secs(3);
/// How often a count is written before it is given up and taken anew. Each failure is the success of somebody who makes an object.
const CORRECTIONS_MAX: usize = 64;

impl Registry {
    /// The turn of a write in a namespace, for as long as the answer is kept.
    pub(super) async fn turn(&self, namespace: &str) -> Option<MutexGuard<'_, ()>> {
        let at = namespace.bytes().map(usize::from).sum::<usize>() % self.turns.len();
        tokio::time::timeout(TURN_WITHIN, self.turns[at].lock()).await.ok()
    }

    /// What a write adds to its transaction so that the quotas of its namespace know of it. `old` is the state it replaces.
    ///
    /// # Errors
    /// 403 in Kubernetes' words when there is no room.
    pub(super) async fn charge(
        &self,
        kind: &Kind,
        namespace: &str,
        old: Option<&Object>,
        new: &Object,
    ) -> Result<Txn, Status> {
        let mut txn = Txn::default();
        let Some(quotas) = self.quotas().filter(|_| quota::counts(kind)) else { return Ok(txn) };
        // Most namespaces have none, and each new object asks.
        let own = RangeRequest::prefix(&codec::prefix(&quotas, Some(namespace)));
        let own = self.store.range(own, Consistency::Local).await.map_err(codec::store_status)?.kvs;
        if own.is_empty() {
            return Ok(txn);
        }
        let mut found: Vec<Object> = own.iter().filter_map(|kv| codec::legible(&quotas, kv)).collect();
        let more = increase(kind, old, new);
        let (mut at, mut is_newest) = (0, false);
        while let Some(quota) = found.get_mut(at).map(Value::take) {
            match Box::pin(self.charge_one(&quotas, quota, kind, old, new, &more)).await {
                Ok(part) => {
                    txn.compares.extend(part.compares);
                    txn.success.extend(part.success);
                    at += 1;
                }
                // Refused only by the newest state's word.
                Err(status) if status.http_code() == 403 && !is_newest => {
                    found = self.list(&quotas, Some(namespace), &ListOptions::default()).await?.items;
                    (txn, at, is_newest) = (Txn::default(), 0, true);
                }
                Err(status) => return Err(status),
            }
        }
        Ok(txn)
    }

    async fn charge_one(
        &self,
        quotas: &Kind,
        mut quota: Object,
        kind: &Kind,
        old: Option<&Object>,
        new: &Object,
        more: &Usage,
    ) -> Result<Txn, Status> {
        // An update can move an object into the quota's scope: a pod by a deadline, a claim by a class of attributes. It is then charged in full.
        let was_counted = old.is_some_and(|old| quota::is_for(&quota, kind, old));
        let more = match old {
            Some(_) if !was_counted => quota::counted(&quota, &increase(kind, None, new)),
            _ => quota::counted(&quota, more),
        };
        if !quota::is_for(&quota, kind, new) || (more.is_empty() && (was_counted || !kind.is("", "Pod"))) {
            return Ok(Txn::default());
        }
        if !quota::is_counted(&quota) {
            quota["status"] = self.count(&quota, &ListOptions::default()).await?;
        }
        let used =
            quota::charge(&quota, kind, new, &more).map_err(|why| Status::forbidden(kind, meta::name(new), &why))?;
        if more.is_empty() {
            return Ok(Txn::default());
        }
        quota["status"] = quota::status(&quota, &used);
        let key = codec::key(quotas, Some(meta::namespace(&quota)), meta::name(&quota));
        let revision = meta::resource_version(&quota).unwrap_or(0);
        Ok(Txn {
            compares: vec![Compare::ModRevision { key: key.clone(), equals: revision }],
            success: vec![Op::Put { key, value: codec::encode(quotas, &quota)? }],
            failure: Vec::new(),
        })
    }

    fn quotas(&self) -> Option<Arc<Kind>> {
        self.kinds.by_kind("", "v1", "ResourceQuota").cloned()
    }

    /// The status of a quota by what there is, read as `options` say. Whatever is written after the quota was read changes the quota, too.
    async fn count(&self, quota: &Object, options: &ListOptions) -> Result<Value, Status> {
        let mut used = Usage::new();
        let (served, mut seen) = (self.served(), BTreeSet::new());
        // Versions of a custom kind have the same objects.
        for kind in served.iter().filter(|kind| quota::counts(kind) && seen.insert(kind.storage_prefix())) {
            // An object without anything says whether the quota counts its kind.
            let names = quota::usage(kind, &Value::Null);
            let storage = kind.is("", "PersistentVolumeClaim");
            if quota::counted(quota, &names).is_empty() && !kind.is("", "Pod") && !storage {
                continue;
            }
            let objects = self.list(kind, Some(meta::namespace(quota)), options).await?.items;
            for object in objects.iter().filter(|object| quota::is_for(quota, kind, object)) {
                for (name, amount) in quota::counted(quota, &quota::usage(kind, object)) {
                    let sum = used.get(&name).map_or(amount, |sum| sum.plus(&amount));
                    used.insert(name, sum);
                }
            }
        }
        Ok(quota::status(quota, &used))
    }

    /// Counts anew what is used of the quotas of a namespace; false when it has none.
    ///
    /// # Errors
    /// 409 when a quota was changed by somebody meanwhile: count again. Objects that are made meanwhile do no harm.
    pub async fn recount(&self, namespace: &str) -> Result<bool, Status> {
        let Some(kind) = self.quotas() else { return Ok(false) };
        let quotas = self.list(&kind, Some(namespace), &ListOptions::default()).await?;
        // All as it was at one moment, so that what is charged later can be told from what is counted here.
        let moment = ListOptions {
            resource_version: quotas.resource_version.to_string(),
            version_match: Some(VersionMatch::Exact),
            ..ListOptions::default()
        };
        for quota in &quotas.items {
            let status = self.count(quota, &moment).await?;
            if quota["status"] != status {
                self.correct(&kind, quota, &status).await?;
            }
        }
        Ok(!quotas.items.is_empty())
    }

    /// Writes what was counted of a quota as it was `read`, with what has been charged since.
    async fn correct(&self, kind: &Kind, read: &Object, counted: &Value) -> Result<(), Status> {
        let (namespace, name) = (meta::namespace(read), meta::name(read));
        // Who has lost against another writer waits, too; only those that come anew are in the way.
        let _turn = self.turn(namespace).await;
        for _ in 0..CORRECTIONS_MAX {
            let mut quota = self.get(kind, Some(namespace), name).await?;
            let Some(status) = quota::corrected(read, counted, &quota) else { break };
            let revision = meta::resource_version(&quota).unwrap_or(0);
            quota["status"] = status;
            let written = Txn::replace(codec::key(kind, Some(namespace), name), codec::encode(kind, &quota)?, revision);
            if self.store.txn(written).await.map_err(codec::store_status)?.succeeded {
                return Ok(());
            }
        }
        Err(Status::conflict(kind, name, Status::MODIFIED))
    }

    /// Follows in which namespaces quotas have to be counted anew.
    ///
    /// # Errors
    /// As [`Registry::list`].
    pub async fn quota_changes(&self) -> Result<QuotaChanges, Status> {
        let mut namespaces = BTreeSet::new();
        let mut from = self.store.revision();
        if let Some(kind) = self.quotas() {
            let list = self.list(&kind, None, &ListOptions::default()).await?;
            from = list.resource_version;
            namespaces.extend(list.items.iter().map(|quota| meta::namespace(quota).to_owned()));
        }
        let (start, end) = (OBJECTS.0.to_owned(), OBJECTS.1.to_owned());
        let watch = self.store.watch(start, end, from + 1).map_err(codec::store_status)?;
        Ok(QuotaChanges { first: Some(namespaces.clone()), namespaces, watch, kinds: Arc::clone(&self.kinds) })
    }
}

/// What a new state takes more than the old one.
fn increase(kind: &Kind, old: Option<&Object>, new: &Object) -> Usage {
    let before = old.map(|old| quota::usage(kind, old)).unwrap_or_default();
    let mut more = quota::usage(kind, new);
    more.retain(|name, amount| before.get(name).is_none_or(|before| *amount > *before));
    for (name, amount) in &mut more {
        if let Some(before) = before.get(name) {
            *amount = amount.minus(before);
        }
    }
    more.retain(|_, amount| !amount.is_zero());
    more
}

/// See [`Registry::quota_changes`].
pub struct QuotaChanges {
    first: Option<BTreeSet<String>>,
    /// Those with quotas.
    namespaces: BTreeSet<String>,
    watch: Watch,
    kinds: Arc<phalanx_api::Kinds>,
}

impl QuotaChanges {
    /// The next ones; first all that have quotas. `None` when the watch has ended: begin again.
    pub async fn next(&mut self) -> Option<BTreeSet<String>> {
        if let Some(first) = self.first.take() {
            return Some(first);
        }
        loop {
            let batch = self.watch.next().await?.ok()?;
            let found: BTreeSet<String> = batch.events.iter().filter_map(|event| self.concerns(event)).collect();
            if !found.is_empty() {
                return Some(found);
            }
        }
    }

    fn concerns(&mut self, event: &WatchEvent) -> Option<String> {
        // `/registry/PLURAL/NAMESPACE/NAME`, with the group before the plural if there is one.
        let mut parts = event.kv.key.rsplit('/').skip(1);
        let (namespace, plural) = (parts.next()?, parts.next()?);
        let is_core = parts.next() == Some("registry");
        if is_core && plural == "resourcequotas" && event.kind == WatchEventKind::Put {
            self.namespaces.insert(namespace.to_owned());
            let kind = self.kinds.by_kind("", "v1", "ResourceQuota")?;
            let quota = codec::legible(kind, &event.kv)?;
            return (!quota::is_counted(&quota)).then(|| namespace.to_owned());
        }
        let has = |value: &[u8], text: &[u8]| value.windows(text.len()).any(|part| part == text);
        let ended = |value: &[u8]| ENDED.iter().any(|phase| has(value, phase));
        let got_deadline =
            || has(&event.kv.value, DEADLINE) && event.prev.as_ref().is_some_and(|prev| !has(&prev.value, DEADLINE));
        let less = || match plural {
            _ if event.kind == WatchEventKind::Delete => true,
            "pods" => is_core && (ended(&event.kv.value) || got_deadline()),
            // One that was changed may have fewer ports, or have asked for less.
            "services" | "persistentvolumeclaims" => is_core && event.prev.is_some(),
            _ => false,
        };
        (self.namespaces.contains(namespace) && less()).then(|| namespace.to_owned())
    }
}
