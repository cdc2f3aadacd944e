//! The leader's controller of volume data: one actor for each volume runs its jobs, one at a time.
//!
//! ```text
//! core      what to do next (pure)          moves     to another node
//! records   reads and conditional writes    fills     clones and restores
//! nodes     jobs on the nodes               backups
//! pods      stops them                      earlier   what a claim has left behind
//! placement whether they can follow         upkeep    leftovers, and missing directories
//! ```

mod backups;
mod core;
mod earlier;
mod error;
mod fills;
mod moves;
mod nodes;
mod placement;
mod pods;
mod records;
mod upkeep;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use parking_lot::Mutex;
use phalanx_actors::ChildSpec;
use phalanx_api::volume_data::wants_backups;
use phalanx_controllers::reconcile::{Feed, Key, Next, Ready, ReconcileError, Reconciler, counted_child};
use phalanx_controllers::watches::{Synced, Watches, feed};
use phalanx_controllers::writer::Writer;
use phalanx_node_control::volumes::node_of;
use phalanx_objects::{ApiObject, Hub, InformerEvent, Recorder, Registry};
use phalanx_pods::volumes::is_provisioned;
use phalanx_transport::Transport;

use self::core::Step;
use self::nodes::Nodes;
use self::records::Subject;
use crate::vault::Vaults;

const COMPONENT: &str = "volume-data-controller";
/// How often a volume with backups or open work is looked at.
const TICK: Duration = Duration::from_secs(10);
/// How often a running job checks that it is still wanted.
const WANTED_POLL: Duration = Duration::from_millis(500);

/// The dependencies of the controller that outlive a term.
#[derive(Clone)]
pub struct Cluster {
    pub transport: Transport,
    pub vaults: Vaults,
    /// The first Raft term of a restored cluster, or 0.
    pub first_term: u64,
}

/// The controller, as a child of the leader's supervisor.
pub fn child(cluster: Cluster, registry: &Registry, recorder: &Recorder, watches: &Watches) -> ChildSpec {
    // Webhooks may run in the very pods that wait for a volume.
    let writer = Writer::new(registry.clone(), recorder.clone(), COMPONENT).unasked();
    let watches = watches.clone();
    let evictions = registry.clone();

    let make = move || VolumeData {
        writer: writer.clone(),
        evictions: evictions.clone(),
        watches: watches.clone(),
        nodes: Nodes::new(cluster.transport.clone(), watches.nodes.clone()),
        vaults: cluster.vaults.clone(),
        first_term: cluster.first_term,
        memory: Mutex::default(),
        synced: Synced::of(4),
    };
    counted_child(make, None, registry.metrics())
}

struct VolumeData {
    writer: Writer,
    /// Unlike the writer's registry, this one asks webhooks and policies.
    evictions: Registry,
    watches: Watches,
    nodes: Nodes,
    vaults: Vaults,
    first_term: u64,
    /// By volume.
    memory: Mutex<HashMap<String, Memory>>,
    synced: Synced,
}

/// When to repeat work. A new leader repeats it at once.
#[derive(Default)]
struct Memory {
    next_probe: Option<Instant>,
    next_removal: Option<Instant>,
    next_fill: Option<Instant>,
    failed_fills: u32,
}

impl Reconciler for VolumeData {
    const NAME: &'static str = "volume-data";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let marked = stream::once(self.clone().mark_restored()).map(|()| Vec::new());
        vec![
            self.follow(&self.watches.volumes, 0, |_, volume: &PersistentVolume, _| {
                volume.metadata.name.iter().map(|name| Key::from(name.as_str())).collect()
            }),
            self.follow(&self.watches.claims, 1, |_, claim, _| core::volume_names(claim).map(Key::from).collect()),
            self.follow(&self.watches.classes, 2, Self::on_class),
            self.follow(&self.watches.nodes, 3, Self::on_node),
            marked.chain(stream::pending()).boxed_local(),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.watches.volumes.informer().get(key).is_some()
    }

    fn ready(&self) -> Option<Ready> {
        Some(self.synced.complete())
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let Some(cached) = self.cached(&key) else {
            self.memory.lock().remove(&*key);
            return Ok(Next::Gone);
        };

        // The cache may lack this actor's own last write.
        if self.step(&cached).await.is_some()
            && let Some(subject) = self.read(&key).await?
            && let Some(step) = self.step(&subject).await
        {
            Box::pin(self.take(step, &subject)).await?;
            return Ok(Next::After(Duration::ZERO));
        }

        if is_provisioned(&cached.volume) || self.wants_backups(&cached) {
            return Ok(Next::After(TICK));
        }
        Ok(Next::Settled)
    }
}

impl VolumeData {
    /// Turns changes into keys. `keys` gets the object and, after an update, its previous state.
    fn follow<K: ApiObject>(
        self: &Arc<Self>,
        hub: &Hub<K>,
        number: u32,
        keys: fn(&Self, &K, Option<&K>) -> Vec<Key>,
    ) -> Feed {
        let this = self.clone();
        feed(hub.subscribe(), move |event: &InformerEvent<K>, all| match event {
            InformerEvent::Applied { new, old } => all.extend(keys(&this, new, old.as_deref())),
            InformerEvent::Deleted(old) => all.extend(keys(&this, old, None)),
            InformerEvent::Resynced => this.synced.mark(number),
        })
    }

    fn on_class(&self, class: &StorageClass, _: Option<&StorageClass>) -> Vec<Key> {
        self.volumes_with(|volume| {
            volume.spec.as_ref().is_some_and(|spec| spec.storage_class_name == class.metadata.name)
        })
    }

    /// A node that has restarted, returned or left may have other directories than before.
    fn on_node(&self, node: &Node, old: Option<&Node>) -> Vec<Key> {
        if old.is_some_and(|old| core::presence(old) == core::presence(node)) {
            return Vec::new();
        }

        let keys = self.volumes_with(|volume| node_of(volume) == node.metadata.name.as_deref());
        for key in &keys {
            self.remember(key, |memory| memory.next_probe = None);
        }
        keys
    }

    fn volumes_with(&self, is_wanted: impl Fn(&PersistentVolume) -> bool) -> Vec<Key> {
        let volumes = self.watches.volumes.informer().some(is_wanted);
        volumes.iter().filter_map(|volume| volume.metadata.name.as_deref()).map(Key::from).collect()
    }

    fn remember<T>(&self, volume: &str, change: impl FnOnce(&mut Memory) -> T) -> T {
        change(self.memory.lock().entry(volume.to_owned()).or_default())
    }

    fn class_of(&self, claim: &PersistentVolumeClaim) -> Option<Arc<StorageClass>> {
        self.watches.classes.informer().get(claim.spec.as_ref()?.storage_class_name.as_deref()?)
    }

    fn wants_backups(&self, subject: &Subject) -> bool {
        let Some(claim) = &subject.claim else { return false };
        wants_backups(claim, self.class_of(claim).as_deref()) == Some(true)
    }

    async fn step(&self, subject: &Subject) -> Option<Step> {
        let every_s = match self.wants_backups(subject) {
            // The attempt reports why there is no schedule.
            true => Some(self.vaults.interval_s().await.ok().flatten().unwrap_or(0)),
            false => None,
        };

        let is_due = |at: Option<Instant>| at.is_none_or(|at| at <= Instant::now());
        let due = self.remember(subject.name(), |memory| core::Due {
            probe: is_due(memory.next_probe),
            removal: is_due(memory.next_removal),
            fill: is_due(memory.next_fill),
        });
        core::next_step(&subject.volume, subject.claim.as_deref(), every_s, due, now_s())
    }

    async fn take(&self, step: Step, subject: &Subject) -> Result<(), ReconcileError> {
        let name = subject.name();
        let taken = match (step, &subject.claim) {
            (Step::Resume, _) => self.resume(name).await,
            (Step::Discard, _) => self.discard(subject).await,
            (Step::Abandon, Some(claim)) => self.cancel(subject, claim).await,
            (Step::RemoveLeftovers, _) => self.remove_leftovers(subject).await,
            (Step::Move(target), Some(claim)) => self.move_to(subject, claim, &target).await,
            (Step::Move(_), None) => self.refuse_move(subject).await,
            (Step::Fill, Some(claim)) => self.fill(subject, claim).await,
            (Step::Refill, Some(claim)) => self.refill(subject, claim).await,
            (Step::Probe, Some(claim)) => self.probe(subject, claim).await,
            (Step::Backup, Some(claim)) => self.back_up(subject, claim).await,
            (_, None) => Ok(()),
        };
        Ok(taken?)
    }

    /// Runs a job until it ends, or the cached volume and claim no longer want it.
    async fn while_wanted<T>(
        &self,
        volume: &str,
        is_wanted: impl Fn(&PersistentVolume, &PersistentVolumeClaim) -> bool,
        job: impl Future<Output = Result<T, error::Failure>>,
    ) -> Result<T, error::Failure> {
        let unwanted = async {
            loop {
                tokio::time::sleep(WANTED_POLL).await;
                let holds =
                    |subject: &Subject| subject.claim.as_ref().is_some_and(|claim| is_wanted(&subject.volume, claim));
                if self.cached(volume).is_some_and(|subject| holds(&subject)) {
                    continue;
                }
                // The cache may be behind the read that started the job.
                if self.read(volume).await.is_ok_and(|subject| subject.is_none_or(|subject| !holds(&subject))) {
                    return;
                }
            }
        };

        tokio::select! {
            result = Box::pin(job) => result,
            () = unwanted => Err(error::Failure::Canceled),
        }
    }
}

fn now_s() -> i64 {
    jiff::Timestamp::now().as_second()
}
