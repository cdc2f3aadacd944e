//! Reads a project, and carries out what [`core`](super::core) decides.
//!
//! It reads the store instead of caches, because a verdict must cover every write that came before the record's. Each
//! write is guarded by the resource version that it was decided on.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use parking_lot::Mutex;
use phalanx_api::release::{KINDS, RECORD, RECORD_SUFFIX, RELEASE, Record, State};
use phalanx_api::{Kind, LabelSelector, Object, Status, meta};
use phalanx_objects::{
    ApiObject, DeleteOptions, EventType, InformerEvent, InformerOptions, ListOptions, ObjectRef, Propagation,
};
use tokio::runtime::Handle;

use super::PROJECT;
use super::core::{self, Plan, View};
use super::faults::{Fault, NodePorts, Observer};
use super::member::{is_stopping, is_workload, named};
use crate::deployment::template::annotation;
use crate::index::Index;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::watches::{Hub, Watches, feed};
use crate::writer::Writer;

/// How often the pods of a release are read until its verdict is final.
const POLL: Duration = Duration::from_secs(1);

/// The version of a record and, once that is watched, the number of updated pods and whether one is stopping.
type Progress = (Option<u64>, Option<(u64, bool)>);
/// A value for each release, and since when it has been the same.
type Timers<T> = Mutex<HashMap<Key, (T, Instant)>>;

/// The release controller. Its keys are those of the records.
pub(crate) struct Releases {
    writer: Writer,
    watches: Watches,
    hub: Hub<ConfigMap>,
    records: Mutex<Index<ConfigMap>>,
    nodes: Option<Arc<dyn NodePorts>>,
    progress: Timers<Progress>,
    faults: Timers<Option<Fault>>,
}

impl Releases {
    pub fn new(writer: Writer, watches: Watches, nodes: Option<Arc<dyn NodePorts>>, runtime: &Handle) -> Self {
        let label = LabelSelector::parse(&format!("{RELEASE}={RECORD}")).expect("invariant: a constant selector");
        let hub = Hub::start_with(writer.registry(), runtime, InformerOptions { label, ..InformerOptions::default() });

        Self {
            writer,
            watches,
            hub,
            records: Mutex::default(),
            nodes,
            progress: Mutex::default(),
            faults: Mutex::default(),
        }
    }

    async fn pass(&self, key: &Key, namespace: &str, project: &str) -> Result<Next, Status> {
        let registry = self.writer.registry();
        let stored = self.read_record(namespace, project).await?;
        let record = Record::of(&stored);
        // It may be that of a later version.
        if record.is_none() && !stored.is_null() {
            return Ok(Next::Settled);
        }

        let label = LabelSelector::parse(&format!("{PROJECT}={project}"))?;
        let options = ListOptions { label, ..ListOptions::default() };
        let pods = registry.api::<Pod>().list(Some(namespace), &options).await?;
        let mut objects = Vec::new();
        for (group, name) in KINDS {
            objects.extend(registry.list(self.kind(group, name), Some(namespace), &options).await?.items);
        }
        // The objects of a release that has just begun would look like those of an earlier one.
        if self.read_record(namespace, project).await? != stored {
            return Ok(Next::After(Duration::ZERO));
        }

        let state = record.as_ref().map(|record| &record.state);
        let updated: u64 = objects.iter().filter_map(updated_pods).sum();
        let rollout = matches!(state, Some(State::Watched)).then_some((updated, is_stopping(&pods)));
        let quiet = age(&self.progress, key, (meta::resource_version(&stored), rollout));

        let observer = Observer { registry, nodes: self.nodes.as_deref(), objects: &objects, pods: &pods };
        let fault = match &record {
            Some(Record { id, state: State::Watched, timeout_seconds, .. }) => {
                observer.worst(id, timeout_seconds.is_some()).await
            }
            _ => None,
        };
        let fault_age = age(&self.faults, key, fault.clone());
        let fault = fault.map(|fault| (fault, fault_age));

        let view =
            View { record: record.as_ref(), objects: &objects, pods: &pods, quiet, fault, now: Timestamp::now() };
        let next = self.carry_out(core::plan(&view), state).await?;

        let Some(mut record) = record else { return Ok(Next::Settled) };
        if let Some(state) = next {
            tracing::debug!(namespace, project, ?state, "the release has a new state");
            let mut stored = stored;
            record.state = state;
            record.write_to(&mut stored);
            self.update(&stored).await?;
        } else if matches!(
            record.state,
            State::Kept { probation_until: None } | State::RolledBack { is_complete: true, .. }
        ) {
            if !objects.iter().any(is_workload) {
                self.delete(&stored).await?;
            }
            return Ok(Next::Settled);
        }
        Ok(Next::After(POLL))
    }

    /// Returns the state to record.
    async fn carry_out(&self, plan: Plan, state: Option<&State>) -> Result<Option<State>, Status> {
        for object in &plan.delete {
            self.delete(object).await?;
        }

        if let Some(State::RolledBack { outcome, .. }) = state {
            for object in &plan.restore {
                match self.update(object).await {
                    // Admission may no longer allow the earlier form. That must not hold up the other objects.
                    Err(status) if matches!(status.http_code(), 400 | 403 | 422) => {
                        let name = named(object);
                        let mut outcome = outcome.clone();
                        outcome.report = format!("{} But {name} could not return: {}.", outcome.report, status.message);
                        outcome.staying.push(name);
                        return Ok(Some(State::RolledBack { outcome, is_complete: false }));
                    }
                    result => result?,
                }

                let reason = format!("{}Rollback", meta::kind(object));
                self.writer.note_of(&ObjectRef::of(object), EventType::Warning, &reason, &outcome.report);
            }
        }

        for object in &plan.restamp {
            self.update(object).await?;
        }
        Ok(plan.state)
    }

    /// Returns null if there is none.
    async fn read_record(&self, namespace: &str, project: &str) -> Result<Object, Status> {
        let name = format!("{project}{RECORD_SUFFIX}");
        match self.writer.registry().get(self.kind("", "ConfigMap"), Some(namespace), &name).await {
            Err(status) if status.http_code() == 404 => Ok(Object::Null),
            found => found,
        }
    }

    async fn update(&self, object: &Object) -> Result<(), Status> {
        let registry = self.writer.registry();
        let kind = registry.kind_of(object).expect("invariant: a built-in kind");
        let namespace = Some(meta::namespace(object));

        registry.update(&kind, namespace, meta::name(object), None, object.clone(), &self.writer.options()).await?;
        Ok(())
    }

    async fn delete(&self, object: &Object) -> Result<(), Status> {
        let registry = self.writer.registry();
        let kind = registry.kind_of(object).expect("invariant: a built-in kind");
        let options = DeleteOptions {
            resource_version: meta::resource_version(object).map(|version| version.to_string()),
            // A workload then exists for as long as its pods do.
            propagation: (kind.group == "apps").then_some(Propagation::Foreground),
            ..DeleteOptions::default()
        };

        registry.delete(&kind, Some(meta::namespace(object)), meta::name(object), &options).await?;
        Ok(())
    }

    fn kind(&self, group: &str, name: &str) -> &Kind {
        self.writer.registry().kinds().by_kind(group, "v1", name).expect("invariant: a built-in kind")
    }
}

impl Reconciler for Releases {
    const NAME: &'static str = "releases";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let this = Arc::clone(self);
        vec![
            feed(self.hub.subscribe(), move |event, keys| {
                this.records.lock().follow(event, keys);
            }),
            feed(self.watches.deployments.subscribe(), on_object),
            feed(self.watches.stateful_sets.subscribe(), on_object),
            feed(self.watches.daemon_sets.subscribe(), on_object),
            feed(self.watches.services.subscribe(), on_object),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.records.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let next = match key.strip_suffix(RECORD_SUFFIX).and_then(|key| key.split_once('/')) {
            Some((namespace, project)) => self.pass(&key, namespace, project).await?,
            None => Next::Settled,
        };
        if self.exists(&key) {
            return Ok(next);
        }

        self.progress.lock().remove(&key);
        self.faults.lock().remove(&key);
        Ok(Next::Gone)
    }
}

/// Adds the key of an object's project, if the object is gone or its stamp has changed.
fn on_object<K: ApiObject>(event: &InformerEvent<K>, keys: &mut Vec<Key>) {
    let metadata = match event {
        InformerEvent::Applied { new, old } => {
            let before = old.as_ref().and_then(|old| annotation(old.metadata(), RELEASE));
            if before == annotation(new.metadata(), RELEASE) {
                return;
            }
            new.metadata()
        }
        InformerEvent::Deleted(old) => old.metadata(),
        InformerEvent::Resynced => return,
    };

    if let Some(project) = metadata.labels.as_ref().and_then(|labels| labels.get(PROJECT)) {
        let namespace = metadata.namespace.as_deref().unwrap_or_default();
        keys.push(format!("{namespace}/{project}{RECORD_SUFFIX}").into());
    }
}

/// Returns for how long a release has had this value.
fn age<T: PartialEq>(timers: &Timers<T>, key: &Key, value: T) -> Duration {
    let mut all = timers.lock();
    let known = all.get(key).filter(|(known, _)| *known == value);
    let since = known.map_or_else(Instant::now, |(_, since)| *since);

    all.insert(Arc::clone(key), (value, since));
    since.elapsed()
}

fn updated_pods(workload: &Object) -> Option<u64> {
    workload["status"]["updatedReplicas"].as_u64().or(workload["status"]["updatedNumberScheduled"].as_u64())
}
