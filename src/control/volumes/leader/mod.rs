//! The leader's controller of volume data: one actor for each volume runs its jobs, one at a time. An actor that
//! saves or restores a set holds the turns of all its volumes.
//!
//! ```text
//! pure                                            steps
//! core        what to do next, and the switch     moves         to another node
//! schedule    when to save and to verify          fills         clones, and restores into a new claim
//! retention   which backups expire                restores      `sources`, `plans`, `switches`
//! placement   whether pods can follow             backups       `members`, `commands`, `saving`, `verification`
//! labels      what a snapshot records             earlier       what a claim has left before a restore
//! sets        which claims are saved together     upkeep        leftovers, and missing directories
//!                                                 defaults      claims that have not asked give way
//!                                                 deleted       the data of deleted claims
//!                                                 replicated    what differs for that class
//! shared
//! records     reads and conditional writes        pods          evicts them
//! nodes       jobs on the nodes, in `turns`       replacements  whether they would return
//! edge        the seam for the model `tests`      stops         whether they have returned
//! ```

mod backups;
mod commands;
mod core;
mod defaults;
mod deleted;
mod earlier;
mod edge;
mod error;
mod fills;
mod labels;
mod members;
mod moves;
mod nodes;
mod placement;
mod plans;
mod pods;
mod records;
mod replacements;
mod replicated;
mod restores;
mod retention;
mod saving;
mod schedule;
mod sets;
mod sources;
mod stops;
mod switches;
#[cfg(test)]
mod tests;
mod turns;
mod upkeep;
mod verification;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use phalanx_actors::ChildSpec;
use phalanx_api::Status;
use phalanx_api::volume_data::{
    BackupStatus, RESTORED_AT, StoppedPods, Work, annotate, annotation, awaits_screening, wants_backups,
};
use phalanx_controllers::reconcile::{Feed, Key, Next, Ready, ReconcileError, Reconciler, counted_child};
use phalanx_controllers::watches::{Synced, Watches, feed};
use phalanx_controllers::writer::Writer;
use phalanx_node_control::volumes::node_of;
use phalanx_objects::{ApiObject, Hub, InformerEvent, Recorder, Registry, WriteOptions};
use phalanx_pods::volumes::{is_made, is_provisioned};
use phalanx_transport::Transport;
use tokio::time::{Instant, sleep};

use self::core::Step;
use self::edge::{Repositories, Workers};
use self::error::Failure;
use self::nodes::Nodes;
use self::records::Subject;
use self::turns::{Turn, Turns};
use crate::jobs::Cause;
use crate::vault::Vaults;

const COMPONENT: &str = "volume-data-controller";
/// How often a volume with backups or open work is looked at.
const TICK: Duration = Duration::from_secs(10);
/// How often a running job checks that it is still wanted, and how often pods that were stopped are checked.
const WANTED_POLL: Duration = Duration::from_millis(500);

/// The delays between the attempts of a job whose connections are cut.
const CUT_DELAYS: [Duration; 4] =
    [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(4), Duration::from_secs(8)];
const RECORD_RETRY: Duration = Duration::from_secs(1);

/// Returns the seconds since the epoch.
type Clock = Arc<dyn Fn() -> i64 + Send + Sync>;

/// The dependencies of the controller that outlive a term.
#[derive(Clone)]
pub struct Cluster {
    workers: Arc<dyn Workers>,
    vaults: Arc<dyn Repositories>,
    first_term: u64,
    clock: Clock,
}

impl Cluster {
    /// `first_term` is the first Raft term of a restored cluster, or 0.
    pub fn new(transport: Transport, vaults: Vaults, first_term: u64) -> Self {
        let clock = Arc::new(|| jiff::Timestamp::now().as_second());
        Self { workers: Arc::new(transport), vaults: Arc::new(vaults), first_term, clock }
    }

    /// Records when this cluster was restored, if it was. No node may get a new volume before this returns.
    pub async fn record_restore(&self, registry: &Registry) {
        while let Err(error) = self.try_record_restore(registry).await {
            tracing::debug!(%error, "cannot record the restore; retrying");
            sleep(RECORD_RETRY).await;
        }
    }

    async fn try_record_restore(&self, registry: &Registry) -> Result<(), Status> {
        if self.first_term == 0 {
            return Ok(());
        }

        let namespaces = registry.api::<Namespace>();
        let mut system = namespaces.get(None, "kube-system").await?;
        if !records_restore(&system.metadata, self.first_term) {
            annotate(&mut system.metadata, RESTORED_AT, Some(format!("{}/{}", (self.clock)(), self.first_term)));
            namespaces.update(&system, &WriteOptions::default()).await?;
        }
        Ok(())
    }
}

fn records_restore(system: &ObjectMeta, first_term: u64) -> bool {
    annotation(system, RESTORED_AT).is_some_and(|mark| mark.ends_with(&format!("/{first_term}")))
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
        nodes: Nodes::new(cluster.workers.clone(), watches.nodes.clone()),
        vaults: cluster.vaults.clone(),
        first_term: cluster.first_term,
        clock: cluster.clock.clone(),
        turns: Turns::default(),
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
    vaults: Arc<dyn Repositories>,
    first_term: u64,
    clock: Clock,
    turns: Turns,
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
    next_pod_check: Option<Instant>,
    failed_fills: u32,
    failed_commit: Option<Instant>,
    /// Whether the backups of the other claims in its set do without it, until its own next attempt.
    is_left_out: bool,
}

impl Reconciler for VolumeData {
    const NAME: &'static str = "volume-data";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        vec![
            self.follow(&self.watches.volumes, 0, Self::on_volume),
            self.follow(&self.watches.claims, 1, Self::on_claim),
            self.follow(&self.watches.classes, 2, Self::on_class),
            self.follow(&self.watches.nodes, 3, Self::on_node),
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

        if self.step(&cached).await.is_some() {
            // The cache may lack the last write of whoever had the turn.
            let turn = self.turns.volume(&key).await;
            if let Some(subject) = self.read(&key).await?
                && let Some(step) = self.step(&subject).await
            {
                Box::pin(self.take(step, &subject, turn)).await?;
                return Ok(Next::After(Duration::ZERO));
            }
        }

        let claim = cached.any_claim();
        if claim.and_then(StoppedPods::of).is_some_and(|stopped| self.now_s() < stopped.due_s) {
            return Ok(Next::After(WANTED_POLL));
        }
        if is_provisioned(&cached.volume) || claim.is_some_and(|claim| self.wants_backups(claim)) {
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

    /// What has failed on the last primary of a replicated volume is worth another attempt on the next.
    fn on_volume(&self, volume: &PersistentVolume, old: Option<&PersistentVolume>) -> Vec<Key> {
        let name = records::name(volume);
        if old.is_some_and(|old| replicated::is_relocated(old, volume) && node_of(old) != node_of(volume)) {
            self.remember(name, |memory| *memory = Memory::default());
        }
        vec![Key::from(name)]
    }

    /// The checks of the other claims in its set may have waited for it.
    fn on_claim(&self, claim: &PersistentVolumeClaim, _: Option<&PersistentVolumeClaim>) -> Vec<Key> {
        let set = BackupStatus::of(claim).set;
        let members = set.iter().filter_map(|member| self.volume_of(records::namespace(claim), member));
        core::volume_names(claim).map(Key::from).chain(members.map(|member| Key::from(member.name()))).collect()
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

    fn wants_backups(&self, claim: &PersistentVolumeClaim) -> bool {
        wants_backups(claim, self.class_of(claim).as_deref()) == Some(true)
    }

    fn now_s(&self) -> i64 {
        (self.clock)()
    }

    async fn step(&self, subject: &Subject) -> Option<Step> {
        let backup = match subject.any_claim() {
            Some(claim) => {
                let due = self.situation(subject, claim).await.due(&BackupStatus::of(claim));
                due.filter(|work| work.saves() || !self.is_awaited(claim))
            }
            None => None,
        };
        let screening = !is_made(&subject.volume) && awaits_screening(&subject.volume, &self.system().await);

        let is_due = |at: Option<Instant>| at.is_none_or(|at| at <= Instant::now());
        let due = self.remember(subject.name(), |memory| core::Due {
            probe: is_due(memory.next_probe),
            removal: is_due(memory.next_removal),
            fill: is_due(memory.next_fill),
            pods: is_due(memory.next_pod_check),
            screening,
            backup,
        });
        core::next_step(&subject.volume, subject.any_claim(), due, self.now_s())
    }

    async fn take(&self, step: Step, subject: &Subject, turn: Turn) -> Result<(), ReconcileError> {
        // These steps take the turns of a whole set.
        let is_for_set = matches!(step, Step::Refill | Step::Save(Work::Backup | Work::Repair));
        let _turn = turn.filter(|_| !is_for_set);

        let name = subject.name();
        let taken = match (step, subject.any_claim()) {
            (Step::Resume, _) => self.resume(name).await,
            (Step::Discard, _) => self.discard(subject).await,
            (Step::RemoveLeftovers, _) => self.remove_leftovers(subject).await,
            (Step::Move(target), Some(claim)) if subject.claim.is_some() => self.move_to(subject, claim, &target).await,
            (Step::Move(_), _) => self.refuse_move(subject).await,
            (_, None) => Ok(()),
            (Step::Abandon, Some(claim)) => self.cancel(subject, claim).await,
            (Step::Fill, Some(claim)) => self.fill(subject, claim).await,
            (Step::Refill, _) => self.refill(subject).await,
            (Step::Probe, Some(claim)) => self.probe(subject, claim).await,
            (Step::Screen, Some(claim)) => self.screen(subject, claim).await,
            (Step::Save(Work::Backup | Work::Repair), _) => self.back_up(subject).await,
            (Step::Save(work), Some(claim)) => self.check_backups(subject, claim, work).await,
            (Step::CancelBackup, _) => self.cancel_backup(subject).await,
            (Step::AwaitPods, Some(claim)) => {
                let settled = self.settle_stop(claim).await;
                self.remember(name, |memory| memory.next_pod_check = Some(Instant::now() + WANTED_POLL));
                settled
            }
        };
        Ok(taken?)
    }

    /// Runs a job until it ends, the cached volume and claim no longer want it, the claim's deletion begins, or a
    /// replicated volume changes nodes.
    async fn while_wanted<T>(
        &self,
        subject: &Subject,
        is_wanted: impl Fn(&PersistentVolume, &PersistentVolumeClaim) -> bool,
        job: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let holds = |current: &Subject| {
            let is_same = current.claim.is_some() == subject.claim.is_some();
            let stays = !replicated::is_relocated(&subject.volume, &current.volume);
            is_same && stays && current.any_claim().is_some_and(|claim| is_wanted(&current.volume, claim))
        };
        let unwanted = async {
            loop {
                sleep(WANTED_POLL).await;
                let Some(cached) = self.cached(subject.name()).filter(holds) else {
                    // The cache may be behind the read that started the job.
                    match self.read(subject.name()).await {
                        Ok(current) if !current.as_ref().is_some_and(holds) => return,
                        _ => continue,
                    }
                };

                // Pods from an earlier stop may return during a long job. The next round repeats this if it fails.
                let is_free = |claim: &&PersistentVolumeClaim| StoppedPods::of(claim).is_some_and(|pods| !pods.is_held);
                if let Some(claim) = cached.any_claim().filter(is_free) {
                    let _ = self.settle_stop(claim).await;
                }
            }
        };

        let result = tokio::select! {
            result = Box::pin(job) => result,
            () = unwanted => Err(Failure::Canceled),
        };
        self.blame_takeover(subject, result).await
    }
}

/// Repeats a job that fails because a connection is cut, for a few seconds.
async fn through_cuts<T>(job: impl AsyncFn() -> Result<T, Failure>) -> Result<T, Failure> {
    for delay in CUT_DELAYS {
        match Box::pin(job()).await {
            Err(failure) if failure.cause() == Cause::Connection => sleep(delay).await,
            result => return result,
        }
    }
    Box::pin(job()).await
}
