//! Enforces ResourceQuotas. Usage is charged in the same transaction as the write, so two requests cannot both take the
//! last slot.
//!
//! A write that increases usage also updates the quota's status, on the condition that the quota is unchanged. A write
//! that decreases usage does not: a controller recounts afterwards ([`Registry::recount`]). The quota rules are in
//! [`phalanx_api::quota`].

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde_json::Value;
use tokio::sync::{Mutex, MutexGuard};

use super::{ListOptions, Registry, VersionMatch, codec};
use phalanx_api::quota::{self, Usage};
use phalanx_api::replicas::Candidate;
use phalanx_api::{Kind, Object, Status, meta};
use phalanx_store::{Compare, Consistency, Op, RangeRequest, Txn, Watch, WatchEvent, WatchEventKind};

/// The key range of all objects.
const OBJECTS: (&str, &str) = ("/registry/", "/registry0");

/// Locks, selected by namespace, that serialize writes after a conflict on a quota. Without them, all but one
/// concurrent write would fail in each round, and creating five hundred pods would flood the log. Evictions use these
/// locks too.
pub(super) type Turns = [Mutex<()>; 32];
/// After waiting this long, a write proceeds without the lock, because the holder may be blocked on an unresponsive
/// store.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of attempts to write a recount before it is discarded and redone. Each conflict means that a create
/// succeeded.
const CORRECTIONS_MAX: usize = 64;
/// For this long after a quota changes, creates cause a recount too. They may have been admitted without the change,
/// before it or on a lagging server, and so have not been charged.
const SETTLING_TIME: Duration = Duration::from_secs(15);

impl Registry {
    /// Takes the namespace's lock until the returned guard is dropped.
    pub(super) async fn turn(&self, namespace: &str) -> Option<MutexGuard<'_, ()>> {
        let at = namespace.bytes().map(usize::from).sum::<usize>() % self.turns.len();
        tokio::time::timeout(LOCK_TIMEOUT, self.turns[at].lock()).await.ok()
    }

    /// The transaction operations that charge a write to its namespace's quotas. `old` is the state being replaced.
    ///
    /// # Errors
    /// 403 if a quota would be exceeded.
    pub(super) async fn charge(
        &self,
        kind: &Kind,
        namespace: &str,
        old: Option<&Object>,
        new: &Object,
    ) -> Result<Txn, Status> {
        let mut txn = Txn::default();
        let Some(quotas) = self.quotas().filter(|_| quota::counts(kind)) else { return Ok(txn) };
        // Most namespaces have no quota, and every create checks, so keep this cheap.
        let own = RangeRequest::prefix(&codec::prefix(&quotas, Some(namespace)));
        let own = self.store.range(own, Consistency::Local).await.map_err(codec::store_status)?.kvs;
        if own.is_empty() {
            return Ok(txn);
        }
        let mut found: Vec<Object> = own.iter().filter_map(|kv| codec::legible(&quotas, kv)).collect();
        // An extra pod costs only what it adds to its replica.
        let copies = if old.is_none() { Box::pin(self.copies_of(kind, namespace, new)).await? } else { Vec::new() };
        let before: Vec<&Object> = old.into_iter().chain(&copies).collect();
        let (mut at, mut is_newest) = (0, false);
        while let Some(quota) = found.get_mut(at).map(Value::take) {
            match Box::pin(self.charge_one(&quotas, quota, kind, &before, new)).await {
                Ok(part) => {
                    txn.compares.extend(part.compares);
                    txn.success.extend(part.success);
                    at += 1;
                }
                // Confirm with a linearizable read before rejecting.
                Err(status) if status.http_code() == 403 && !is_newest => {
                    found = self.list(&quotas, Some(namespace), &ListOptions::default()).await?.items;
                    (txn, at, is_newest) = (Txn::default(), 0, true);
                }
                Err(status) => return Err(status),
            }
        }
        Ok(txn)
    }

    /// Fails if a quota would reject `new` once `old` is deleted.
    pub(super) async fn fits_instead_of(&self, kind: &Kind, old: &Object, new: &Object) -> Result<(), Status> {
        let Some(quotas) = self.quotas() else { return Ok(()) };
        let all = self.list(&quotas, Some(meta::namespace(old)), &ListOptions::default()).await?.items;

        for mut quota in all.into_iter().filter(|quota| quota::is_for(quota, kind, new)) {
            // A new quota may have no status yet.
            quota["status"] = self.count(&quota, &ListOptions::default()).await?;
            let freed = if quota::is_for(&quota, kind, old) { usage(kind, old) } else { Usage::new() };

            let mut more = quota::counted(&quota, &increase(kind, &[], new));
            for (name, amount) in &mut more {
                *amount = freed.get(name).map_or(*amount, |freed| amount.minus(freed));
            }
            quota::charge(&quota, kind, new, &more)?;
        }
        Ok(())
    }

    /// The stored pods with which `new` counts as one, if it is an extra pod. After a failover, the original is gone.
    async fn copies_of(&self, kind: &Kind, namespace: &str, new: &Object) -> Result<Vec<Object>, Status> {
        let Some(original) = meta::annotation(new, meta::REPLACES).filter(|_| kind.is("", "Pod")) else {
            return Ok(Vec::new());
        };

        // Usually the original exists and covers the extra pod, which saves reading the namespace.
        let covers = |pod: &Object| replica(pod) == replica(new) && increase(kind, &[pod], new).is_empty();
        if let Some(pod) = self.get_local(kind, Some(namespace), original).await.ok().filter(covers) {
            return Ok(vec![pod]);
        }

        let all = RangeRequest::prefix(&codec::prefix(kind, Some(namespace)));
        let all = self.store.range(all, Consistency::Local).await.map_err(codec::store_status)?.kvs;

        // Decoding a whole namespace for each pod of a lost node would delay the failover.
        let mentioning = all.iter().filter(|kv| str::from_utf8(&kv.value).is_ok_and(|text| text.contains(original)));
        let pods = mentioning.filter_map(|kv| codec::legible(kind, kv));
        Ok(pods.filter(|pod| replica(pod) == replica(new)).collect())
    }

    /// `before` is what `new` counts together with: its previous state, or the other pods of its replica.
    async fn charge_one(
        &self,
        quotas: &Kind,
        mut quota: Object,
        kind: &Kind,
        before: &[&Object],
        new: &Object,
    ) -> Result<Txn, Status> {
        // An update can move an object into the quota's scope: a pod by a deadline, a claim by a class of attributes. It is then charged in full.
        let counted: Vec<&Object> = before.iter().copied().filter(|old| quota::is_for(&quota, kind, old)).collect();
        let more = quota::counted(&quota, &increase(kind, &counted, new));
        let must_specify = || kind.is("", "Pod") && counted.iter().all(|old| quota::asks_again(old, new));
        if !quota::is_for(&quota, kind, new) || (more.is_empty() && !must_specify()) {
            return Ok(Txn::default());
        }

        // A kind that was not served during the last count has no usage, although it may have objects.
        let is_unknown = |name: &String| quota["status"]["used"][name].is_null();
        if !quota::is_counted(&quota) || more.keys().any(is_unknown) {
            quota["status"] = self.count(&quota, &ListOptions::default()).await?;
        }
        let used = quota::charge(&quota, kind, new, &more)?;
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

    /// Computes a quota's status from the existing objects, read with `options`. Any later write also changes the
    /// quota.
    async fn count(&self, quota: &Object, options: &ListOptions) -> Result<Value, Status> {
        let mut used = Usage::new();
        let (served, mut seen) = (self.served(), BTreeSet::new());
        // All versions of a kind share the same objects.
        let stored = served.iter().filter(|kind| !kind.is_another_version() && seen.insert(kind.storage_prefix()));
        for kind in stored {
            let names = quota::tracked(quota, kind);
            if names.is_empty() || !quota::counts(kind) {
                continue;
            }
            let objects = match kind.custom {
                // Only their number counts. A conversion webhook that is down must not block the whole quota.
                Some(_) => vec![Value::Null; self.stored_count(kind, meta::namespace(quota), options).await?],
                None => self.list(kind, Some(meta::namespace(quota)), options).await?.items,
            };
            let each = usages(kind, objects.iter().filter(|object| quota::is_for(quota, kind, object)));
            for usage in each.into_iter().chain([names]) {
                for (name, amount) in quota::counted(quota, &usage) {
                    let sum = used.get(&name).map_or(amount, |sum| sum.plus(&amount));
                    used.insert(name, sum);
                }
            }
        }
        Ok(quota::status(quota, &used))
    }

    /// Recounts the usage of a namespace's quotas. Returns false if it has none.
    ///
    /// # Errors
    /// 409 if a quota was modified in the meantime, in which case the caller should recount. Concurrent creates do not
    /// cause this.
    pub async fn recount(&self, namespace: &str) -> Result<bool, Status> {
        let Some(kind) = self.quotas() else { return Ok(false) };
        let quotas = self.list(&kind, Some(namespace), &ListOptions::default()).await?;
        // Read a consistent snapshot, so that later charges can be distinguished from what is counted here.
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

    /// Writes the usage that was counted for the quota as `read`, plus everything charged since.
    async fn correct(&self, kind: &Kind, read: &Object, counted: &Value) -> Result<(), Status> {
        let (namespace, name) = (meta::namespace(read), meta::name(read));
        // Writers that lost a conflict wait for this lock too, so only new requests can interfere.
        let _turn = self.turn(namespace).await;
        for _ in 0..CORRECTIONS_MAX {
            let mut quota = self.get(kind, Some(namespace), name).await?;
            // A write that adds a name has counted everything again, so the difference is more than its charge.
            let is_new = |name: &String| read["status"]["used"][name].is_null();
            if quota["status"]["used"].as_object().is_some_and(|used| used.keys().any(is_new)) {
                break;
            }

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

    /// Watches for namespaces whose quotas need a recount.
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
        Ok(QuotaChanges {
            first: Some(namespaces.clone()),
            namespaces,
            changed_at: HashMap::new(),
            watch,
            kinds: Arc::clone(&self.kinds),
        })
    }
}

fn usage(kind: &Kind, object: &Object) -> Usage {
    quota::usage_at(kind, object, Timestamp::now())
}

/// The usage of each object. A pod and its extra replicas count once, with the largest amount of each resource.
fn usages<'a>(kind: &Kind, objects: impl Iterator<Item = &'a Object>) -> Vec<Usage> {
    if !kind.is("", "Pod") {
        return objects.map(|object| usage(kind, object)).collect();
    }

    let mut pods: Vec<&Object> = objects.collect();
    let is_extra = |pod: &Object| meta::annotation(pod, meta::REPLACES).is_some();
    pods.sort_by_cached_key(|pod| (meta::creation_timestamp(pod), is_extra(pod)));

    let mut replicas: HashMap<(&str, &str), Usage> = HashMap::new();
    for pod in pods {
        // An original is older than its extra pods. A younger pod has only taken its name.
        let is_namesake = !is_extra(pod) && replicas.contains_key(&replica(pod));
        let key = if is_namesake { ("", meta::name(pod)) } else { replica(pod) };
        raise(replicas.entry(key).or_default(), usage(kind, pod));
    }
    replicas.into_values().collect()
}

/// Identifies the pods that count as one.
///
/// Only the control plane writes [`meta::REPLACES`], but users choose owners. So a pair counts once only under a
/// controller that will delete one of the two.
fn replica(pod: &Object) -> (&str, &str) {
    let is_replicated = meta::controller(pod).is_some_and(|owner| {
        matches!(
            (owner["apiVersion"].as_str(), owner["kind"].as_str()),
            (Some("apps/v1"), Some("ReplicaSet")) | (Some("v1"), Some("ReplicationController"))
        )
    });
    if is_replicated { Candidate::of(pod).replica() } else { ("", meta::name(pod)) }
}

/// Raises each amount of `largest` to at least that of `usage`.
fn raise(largest: &mut Usage, usage: Usage) {
    for (name, amount) in usage {
        if largest.get(&name).is_none_or(|known| amount > *known) {
            largest.insert(name, amount);
        }
    }
}

/// The usage that `new` adds to the objects with which it counts as one.
fn increase(kind: &Kind, counted: &[&Object], new: &Object) -> Usage {
    let mut before = Usage::new();
    for old in counted {
        raise(&mut before, usage(kind, old));
    }

    let mut more = usage(kind, new);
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
    /// The namespaces that have quotas.
    namespaces: BTreeSet<String>,
    /// When a quota last changed, by namespace.
    changed_at: HashMap<String, Instant>,
    watch: Watch,
    kinds: Arc<phalanx_api::Kinds>,
}

impl QuotaChanges {
    /// The next namespaces to recount, starting with all that have quotas. `None` means that the watch has ended and
    /// must be restarted.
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
        let states = |kind: &str| {
            let kind = self.kinds.by_kind("", "v1", kind)?;
            Some((kind, codec::legible(kind, event.prev.as_ref()?)?, codec::legible(kind, &event.kv)?))
        };
        if is_core && plural == "resourcequotas" && event.kind == WatchEventKind::Put {
            let is_current = states("ResourceQuota")
                .is_some_and(|(_, old, new)| old["spec"] == new["spec"] && quota::is_counted(&new));
            self.namespaces.insert(namespace.to_owned());
            if is_current {
                return None;
            }

            self.changed_at.retain(|_, at| at.elapsed() < SETTLING_TIME);
            self.changed_at.insert(namespace.to_owned(), Instant::now());
            return Some(namespace.to_owned());
        }
        let may_differ = || match plural {
            // No quota counts Events, and thousands expire at a time.
            "events" if is_core => false,
            _ if event.kind == WatchEventKind::Delete => true,
            _ if event.prev.is_none() => self.changed_at.get(namespace).is_some_and(|at| at.elapsed() < SETTLING_TIME),
            "pods" => is_core && states("Pod").is_some_and(|(kind, old, new)| counts_differently(kind, &old, &new)),
            // An update may have removed ports or lowered a request.
            "services" | "persistentvolumeclaims" => is_core,
            _ => false,
        };
        (self.namespaces.contains(namespace) && may_differ()).then(|| namespace.to_owned())
    }
}

/// Whether an update of a pod may have changed the usage of a quota.
fn counts_differently(kind: &Kind, old: &Object, new: &Object) -> bool {
    // The old state may have been counted before it was stuck in termination.
    quota::usage(kind, old) != usage(kind, new)
        || quota::asks_again(old, new)
        // A pod that leaves its controller may leave a pair, and then counts separately.
        || replica(old) != replica(new)
}

#[cfg(test)]
mod tests {
    use phalanx_api::Kinds;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_that_takes_the_name_of_a_replaced_one_counts_separately() {
        let kinds = Kinds::builtin();
        let kind = kinds.by_kind("", "v1", "Pod").unwrap();
        let pod = |name: &str, second: u8, annotations: Value| {
            let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "uid": "web", "controller": true});
            let created = format!("2026-01-01T00:00:0{second}Z");
            json!({"metadata": {
                "name": name, "creationTimestamp": created, "annotations": annotations, "ownerReferences": [owner],
            }})
        };

        for (second, replicas) in [(0, 1), (1, 1), (2, 2)] {
            let pods = [pod("extra", 1, json!({meta::REPLACES: "first"})), pod("first", second, json!({}))];
            assert_eq!(usages(kind, pods.iter()).len(), replicas, "{second}");
        }
    }
}
