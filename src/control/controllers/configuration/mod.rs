//! Rolls out workloads again when their ConfigMaps or Secrets change, if they opt in. [`core`] makes the decision.
//!
//! Deployments, StatefulSets and DaemonSets each have an actor for this. Nothing is watched until a workload opts in.

pub mod core;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::core::Contents;
use crate::index::Index;
use crate::ownership::key_of;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::watches::{Hub, Watches, feed};
use crate::writer::Writer;
use phalanx_api::{Object, Patch, Status, meta};
use phalanx_objects::{ApiObject, EventType, InformerEvent, ObjectEvent, ObjectWatch, WatchOptions};

/// The delay before a failed watch is restarted.
const WATCH_AGAIN: Duration = Duration::from_millis(100);

/// A kind whose objects may follow their configuration.
pub trait Configured: ApiObject {
    /// The name of this controller's actor for the kind.
    const ACTOR: &'static str;

    fn hub(watches: &Watches) -> &Hub<Self>;

    fn template(&self) -> Option<&PodTemplateSpec>;
}

impl Configured for Deployment {
    const ACTOR: &'static str = "configfollowers";

    fn hub(watches: &Watches) -> &Hub<Deployment> {
        &watches.deployments
    }

    fn template(&self) -> Option<&PodTemplateSpec> {
        self.spec.as_ref().map(|spec| &spec.template)
    }
}

impl Configured for StatefulSet {
    const ACTOR: &'static str = "statefulconfigfollowers";

    fn hub(watches: &Watches) -> &Hub<StatefulSet> {
        &watches.stateful_sets
    }

    fn template(&self) -> Option<&PodTemplateSpec> {
        self.spec.as_ref().map(|spec| &spec.template)
    }
}

impl Configured for DaemonSet {
    const ACTOR: &'static str = "daemonconfigfollowers";

    fn hub(watches: &Watches) -> &Hub<DaemonSet> {
        &watches.daemon_sets
    }

    fn template(&self) -> Option<&PodTemplateSpec> {
        self.spec.as_ref().map(|spec| &spec.template)
    }
}

/// The controller of one kind's configuration.
pub struct ConfigFollowers<K> {
    writer: Writer,
    watches: Watches,
    /// The workloads that have opted in.
    workloads: Mutex<Index<K>>,
    is_asked: watch::Sender<bool>,
}

/// The ConfigMaps and Secrets that a workload's containers use, by kind and name.
fn named<K: Configured>(workload: &K) -> Vec<(&'static str, String)> {
    workload.template().map(core::named).unwrap_or_default()
}

impl<K: Configured> ConfigFollowers<K> {
    pub fn new(writer: Writer, watches: Watches) -> ConfigFollowers<K> {
        ConfigFollowers { writer, watches, workloads: Mutex::default(), is_asked: watch::Sender::new(false) }
    }

    fn on_workload(&self, event: &InformerEvent<K>, keys: &mut Vec<Key>) {
        let (workload, follows) = match event {
            InformerEvent::Applied { new, .. } => (new, core::follows(new.metadata())),
            InformerEvent::Deleted(old) => (old, false),
            InformerEvent::Resynced => return,
        };
        let key: Key = key_of(workload.metadata()).into();
        let mut workloads = self.workloads.lock();
        if follows {
            workloads.applied(workload);
            self.is_asked.send_replace(true);
        } else if workloads.contains(&key) {
            workloads.deleted(workload);
        } else {
            return;
        }
        keys.push(key);
    }

    /// Waits for the next change of a kind, and returns the affected workloads.
    async fn next(&self, kind: &'static str, changes: &mut Option<ObjectWatch>) -> Vec<Key> {
        if changes.is_none() {
            // The sender is in `self`.
            let _ = self.is_asked.subscribe().wait_for(|is_asked| *is_asked).await;
            match self.watch(kind).await {
                Ok(watch) => *changes = Some(watch),
                Err(status) => self.pause(kind, &status).await,
            }
        }
        let Some(watch) = changes else { return Vec::new() };
        match watch.next().await {
            Some(ObjectEvent::Added(object) | ObjectEvent::Modified(object) | ObjectEvent::Deleted(object)) => {
                self.followers(kind, &object)
            }
            Some(ObjectEvent::Bookmark(_)) => Vec::new(),
            Some(ObjectEvent::Error(status)) => {
                *changes = None;
                self.pause(kind, &status).await;
                Vec::new()
            }
            None => {
                *changes = None;
                Vec::new()
            }
        }
    }

    /// Starts with all existing objects, so nothing is missed between two watches.
    async fn watch(&self, kind: &str) -> Result<ObjectWatch, Status> {
        let registry = self.writer.registry();
        let kind = registry.kinds().by_kind("", "v1", kind).ok_or_else(Status::unknown_resource)?;
        registry.watch(kind, None, &WatchOptions::default()).await
    }

    async fn pause(&self, kind: &str, status: &Status) {
        tracing::debug!(kind, %status, "restarting the watch of workload configuration");
        tokio::time::sleep(WATCH_AGAIN).await;
    }

    fn followers(&self, kind: &str, object: &Object) -> Vec<Key> {
        let near = self.workloads.lock().in_namespace(meta::namespace(object));
        let names_it = |near: &K| named(near).iter().any(|(of, name)| *of == kind && name == meta::name(object));
        near.iter().filter(|near| names_it(near)).map(|near| key_of(near.metadata()).into()).collect()
    }

    async fn contents(&self, workload: &K) -> Result<Contents, Status> {
        let registry = self.writer.registry();
        let mut contents = Contents::new();
        for (of, name) in named(workload) {
            let kind = registry.kinds().by_kind("", "v1", of).ok_or_else(Status::unknown_resource)?;
            match registry.get_local(kind, workload.metadata().namespace.as_deref(), &name).await {
                Ok(object) => drop(contents.insert(format!("{of}/{name}"), core::content(of, &object))),
                Err(status) if status.http_code() == 404 => {}
                Err(status) => return Err(status),
            }
        }
        Ok(contents)
    }
}

impl<K: Configured> Reconciler for ConfigFollowers<K> {
    const NAME: &'static str = K::ACTOR;

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let this = Arc::clone(self);
        let mut feeds = vec![feed(K::hub(&self.watches).subscribe(), move |event, keys| this.on_workload(event, keys))];
        for kind in ["ConfigMap", "Secret"] {
            let changes = futures::stream::unfold((Arc::clone(self), None), move |(this, mut changes)| async move {
                let keys = this.next(kind, &mut changes).await;
                Some((keys, (this, changes)))
            });
            feeds.push(changes.boxed_local());
        }
        feeds
    }

    fn exists(&self, key: &str) -> bool {
        self.workloads.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let Some(workload) = self.workloads.lock().get(&key).cloned() else { return Ok(Next::Gone) };
        let Some(template) = workload.template() else { return Ok(Next::Settled) };
        let (about, contents) = (workload.metadata(), self.contents(&workload).await?);
        let Some(note) = core::note(about, template, &contents) else { return Ok(Next::Settled) };
        let (namespace, name) = (about.namespace.as_deref(), about.name.as_deref().unwrap_or_default());
        let api = self.writer.registry().api::<K>();
        api.patch(namespace, name, None, &Patch::Merge(note.patch), &self.writer.options()).await?;
        if !note.changed.is_empty() {
            let message = format!("{} changed: starting a new rollout", note.changed.join(", "));
            self.writer.note(&*workload, EventType::Normal, "ConfigChanged", &message);
        }
        Ok(Next::Settled)
    }
}
