//! One informer that is shared by many subscribers, so that each object is decoded once.
//!
//! A hub passes each event to all subscribers, in order. Queues are bounded; a full one blocks the hub and behind it
//! the informer, whose buffer is the store's history. A closed subscriber is dropped.
//!
//! A new subscriber first gets all existing objects, then `Resynced`, then each change. New subscribers are served one
//! at a time in order of arrival, so on a new leader the scheduler has all pods before the controllers do; existing
//! subscribers keep getting events meanwhile.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, LocalBoxFuture};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use phalanx_api::FieldSelector;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::AbortHandle;

use crate::typed::{LeanPods, Model, model};
use crate::{AnyEvent, AnyInformer, ApiObject, Informer, InformerEvents, InformerOptions, Registry};

/// The capacity of one subscriber's queue.
const QUEUE_EVENTS: usize = 1_024;
/// How many events are buffered for a new subscriber during its initial list. Beyond that, all subscribers wait until
/// it has caught up.
const MISSED_EVENTS_MAX: usize = 65_536;

/// The shared watch of one kind. It ends when its last clone is dropped.
pub struct Hub<K> {
    shared: Arc<Shared>,
    informer: Informer<K>,
    _task: Arc<Abort>,
}

struct Shared {
    /// The subscribers that wait for their initial list; at most one per starting actor.
    joining: Mutex<VecDeque<mpsc::Sender<AnyEvent>>>,
    joined: Notify,
}

impl Shared {
    fn join(&self) -> mpsc::Receiver<AnyEvent> {
        let (sender, receiver) = mpsc::channel(QUEUE_EVENTS);
        self.joining.lock().push_back(sender);
        self.joined.notify_one();
        receiver
    }
}

struct Abort(AbortHandle);

impl Drop for Abort {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl<K> Clone for Hub<K> {
    fn clone(&self) -> Self {
        Hub { shared: Arc::clone(&self.shared), informer: self.informer.clone(), _task: Arc::clone(&self._task) }
    }
}

impl<K: ApiObject> Hub<K> {
    pub fn start(registry: &Registry, runtime: &Handle) -> Hub<K> {
        Hub::start_with(registry, runtime, InformerOptions::default())
    }

    /// Only objects of one name, in all namespaces.
    pub fn start_named(registry: &Registry, runtime: &Handle, name: &str) -> Hub<K> {
        Hub::start_with(
            registry,
            runtime,
            InformerOptions { field: FieldSelector::name(name), ..InformerOptions::default() },
        )
    }

    /// Only the objects that `options` select.
    pub fn start_with(registry: &Registry, runtime: &Handle, options: InformerOptions) -> Hub<K> {
        Hub::start_as(registry, runtime, model::<K>(), options)
    }

    fn start_as(registry: &Registry, runtime: &Handle, model: &'static dyn Model, options: InformerOptions) -> Hub<K> {
        let _entered = runtime.enter();
        let (informer, events) = Informer::start_as(registry, model, options);
        let (shared, task) = begin(informer.untyped(), events.untyped(), runtime);
        Hub { shared, informer, _task: task }
    }

    /// Subscribes to all existing objects, then `Resynced`, then each change.
    pub fn subscribe(&self) -> InformerEvents<K> {
        InformerEvents::of(self.shared.join())
    }

    /// Whether both are clones of one hub.
    pub fn is_same(&self, other: &Hub<K>) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    /// The underlying cache.
    pub fn informer(&self) -> &Informer<K> {
        &self.informer
    }
}

impl Hub<Pod> {
    /// All pods, without their `managedFields` and, in most cases, without their token volume. Pass a pod through
    /// [`whole_pod`](crate::whole_pod) before it is run.
    pub fn lean_pods(registry: &Registry, runtime: &Handle) -> Hub<Pod> {
        Hub::start_as(registry, runtime, &LeanPods, InformerOptions::default())
    }
}

// The code below passes events on without knowing their type. Subscribers restore it.

/// Starts forwarding an informer's events to subscribers.
fn begin(informer: &AnyInformer, events: mpsc::Receiver<AnyEvent>, runtime: &Handle) -> (Arc<Shared>, Arc<Abort>) {
    let shared = Arc::new(Shared { joining: Mutex::default(), joined: Notify::new() });
    let task = phalanx_actors::spawn_linked(runtime, spread(informer.clone(), events, Arc::clone(&shared)));
    (shared, Arc::new(Abort(task.abort_handle())))
}

/// The delivery of events to a new subscriber. Yields its sender when it has received them all, unless it is closed.
type Newcomer = BoxFuture<'static, Option<mpsc::Sender<AnyEvent>>>;

/// The events for a new subscriber, produced lazily.
type Replay = Box<dyn Iterator<Item = AnyEvent> + Send>;

fn send_replay(newcomer: mpsc::Sender<AnyEvent>, events: Replay) -> Newcomer {
    Box::pin(async move {
        for event in events {
            newcomer.send(event).await.ok()?;
        }
        Some(newcomer)
    })
}

async fn spread(informer: AnyInformer, mut events: mpsc::Receiver<AnyEvent>, shared: Arc<Shared>) {
    let mut subscribers: Vec<mpsc::Sender<AnyEvent>> = Vec::new();
    let mut newcomer: Option<Newcomer> = None;
    let mut missed: Vec<AnyEvent> = Vec::new();
    loop {
        if newcomer.is_none() && informer.is_synced() {
            let next = shared.joining.lock().pop_front();
            newcomer = next.map(|next| {
                // Events that are still queued repeat what the cache already has; receivers compare revisions. This
                // order groups similar pods, which spares the scheduler a scan of all nodes for each.
                let present = informer.in_order().map(|new| AnyEvent::Applied { new, old: None });
                send_replay(next, Box::new(present.chain([AnyEvent::Resynced])))
            });
        }
        let replaying = async {
            match &mut newcomer {
                Some(newcomer) => newcomer.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            event = events.recv(), if missed.len() < MISSED_EVENTS_MAX => {
                let Some(event) = event else { return };
                for subscriber in &subscribers {
                    // A closed subscriber is dropped below.
                    let _ = subscriber.send(event.clone()).await;
                }
                subscribers.retain(|subscriber| !subscriber.is_closed());
                if newcomer.is_some() {
                    missed.push(event);
                }
            }
            replayed = replaying => {
                let missed = mem::take(&mut missed);
                newcomer = match replayed {
                    Some(subscriber) if missed.is_empty() => {
                        subscribers.push(subscriber);
                        None
                    }
                    Some(subscriber) => Some(send_replay(subscriber, Box::new(missed.into_iter()))),
                    None => None,
                };
            }
            () = shared.joined.notified() => {}
        }
    }
}

/// Delays work until every feed of events has delivered its initial list. With an incomplete cache, a controller would create
/// pods that already exist.
pub struct Synced {
    feeds: u32,
    done: watch::Sender<u32>,
}

impl Synced {
    /// Waits for `feeds` feeds, numbered from 0.
    pub fn of(feeds: u32) -> Synced {
        Synced { feeds, done: watch::Sender::new(0) }
    }

    pub fn mark(&self, feed: u32) {
        self.done.send_if_modified(|done| {
            let before = *done;
            *done |= 1 << feed;
            *done != before
        });
    }

    pub async fn wait(&self) {
        // The sender is in `self`, so this ends only with all feeds complete.
        until(self.done.subscribe(), self.feeds).await;
    }

    /// Like [`Synced::wait`], but as an owned future, which also resolves if this value is dropped.
    pub fn complete(&self) -> LocalBoxFuture<'static, ()> {
        until(self.done.subscribe(), self.feeds).boxed_local()
    }
}

/// Resolves when all feeds are complete, or when the sender is dropped.
async fn until(mut done: watch::Receiver<u32>, feeds: u32) {
    drop(done.wait_for(|done| *done == (1 << feeds) - 1).await);
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::time::Duration;

    use futures::future::try_join_all;
    use k8s_openapi::api::core::v1::ConfigMap;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use phalanx_api::Kinds;
    use phalanx_store::store_of_one;

    use super::*;
    use crate::{InformerEvent, WriteOptions};

    const WITHIN: Duration = Duration::from_secs(60);

    async fn make(registry: &Registry, names: impl Iterator<Item = String>) {
        let (maps, options) = (&registry.api::<ConfigMap>(), &WriteOptions::default());
        let made = names.map(|name| async move {
            let metadata = ObjectMeta { name: Some(name), ..ObjectMeta::default() };
            maps.create(Some("default"), &ConfigMap { metadata, ..ConfigMap::default() }, options).await
        });
        try_join_all(made).await.unwrap();
    }

    /// The names that a subscriber receives up to `last`. The empty name stands for `Resynced`.
    async fn told(subscriber: &mut InformerEvents<ConfigMap>, last: &str) -> HashSet<String> {
        let mut names = HashSet::new();
        while !names.contains(last) {
            let event = tokio::time::timeout(WITHIN, subscriber.recv()).await.expect("an event").expect("a hub");
            names.extend(match event {
                InformerEvent::Applied { new, .. } => new.metadata.name.clone(),
                InformerEvent::Deleted(_) => None,
                InformerEvent::Resynced => Some(String::new()),
            });
        }
        names
    }

    #[tokio::test]
    async fn a_subscriber_slow_on_the_initial_list_blocks_no_others_and_misses_no_events() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        make(&registry, (0..=QUEUE_EVENTS).map(|number| format!("old-{number}"))).await;
        let hub = Hub::<ConfigMap>::start(&registry, &Handle::current());
        let mut quick = hub.subscribe();
        let all = told(&mut quick, "").await;
        make(&registry, ["first".to_owned()].into_iter()).await;
        told(&mut quick, "first").await;
        let slow = hub.subscribe().untyped();
        let is_full = async {
            while slow.len() < QUEUE_EVENTS {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(WITHIN, is_full).await.expect("it is being told");
        make(&registry, ["news".to_owned()].into_iter()).await;
        told(&mut quick, "news").await;
        assert_eq!(told(&mut InformerEvents::of(slow), "news").await.len(), all.len() + 2);
        store.shutdown().await;
    }
}
