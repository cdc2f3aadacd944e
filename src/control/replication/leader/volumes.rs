//! Carries out what [`moves`](super::moves) decides for one volume, replaces a lost standby, and tells both nodes about
//! each change of the record.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use parking_lot::Mutex;
use phalanx_api::Status;
use phalanx_api::failover::{self, REBUILD_AFTER_DEFAULT};
use phalanx_api::replication::{CONTINUE_ON, PROVISIONER, Record, Replica, State};
use phalanx_api::volume_data::{annotate, annotation};
use phalanx_controllers::reconcile::{Feed, Key, Next, Ready, ReconcileError, Reconciler};
use phalanx_controllers::watches::feed;
use phalanx_node_control::volumes::released;
use phalanx_objects::{DeleteOptions, EventType, InformerEvent};
use phalanx_pods::node_name;
use phalanx_pods::volumes::{capacity, is_replicated};
use tokio::time::Instant;

use super::moves::{Removal, Situation, User};
use super::{Cluster, claim_of, claims, fate, placement};
use crate::driver::file::file_bytes;
use crate::protocol::{PATH, Recall, Wake};
use crate::rules::Fate;
use crate::{desk, record};

/// How often a volume is looked at while the node of its primary is lost, while it has one current copy, and otherwise.
const LOST_POLL: Duration = Duration::from_millis(250);
const ALONE_POLL: Duration = Duration::from_secs(5);
const PAIRED_POLL: Duration = Duration::from_secs(60);
const RECALL_WITHIN: Duration = Duration::from_secs(5);
const GROW_WITHIN: Duration = Duration::from_secs(30);
/// The nodes are asked for a new standby at most this often.
const REBUILD_RETRY: Duration = Duration::from_secs(30);

pub(super) struct Volumes {
    cluster: Cluster,
    /// By volume. A new leader starts each wait again.
    timers: Mutex<HashMap<Key, Timers>>,
    /// Held while a standby is chosen, so that the volumes of a pod choose the same one.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Timers {
    primary_lost: Option<Instant>,
    standby_away: Option<Instant>,
    next_rebuild: Option<Instant>,
    small: Option<Instant>,
}

impl Volumes {
    pub fn new(cluster: Cluster) -> Self {
        Self { cluster, timers: Mutex::default(), turn: tokio::sync::Mutex::new(()) }
    }

    fn on_volume(&self, volume: &PersistentVolume, old: Option<&PersistentVolume>) {
        let Some(record) = Record::of(volume) else { return };
        self.wake(volume, &record);

        let Some(before) = old.and_then(Record::of).filter(|_| fate(volume) == Fate::InUse) else { return };
        let Record { primary, standby, .. } = &record;
        if before.primary.node != primary.node {
            let message = format!("The volume has moved from {} to {}", before.primary.node, primary.node);
            self.note(volume, EventType::Normal, "TakenOver", &message);
        } else if before.is_paired() && !record.is_paired() {
            let message = format!("Only the copy on {} is current, until {} has caught up", primary.node, standby.node);
            self.note(volume, EventType::Warning, "OneCopy", &message);
        } else if !before.is_paired() && record.is_paired() {
            let message = format!("The copies on {} and {} are current", primary.node, standby.node);
            self.note(volume, EventType::Normal, "Paired", &message);
        }
    }

    fn wake(&self, volume: &PersistentVolume, record: &Record) {
        let wake = Wake(volume.metadata.name.clone().unwrap_or_default());
        for copy in [&record.primary, &record.standby].into_iter().chain(&record.leftovers) {
            // The next pass repeats it, and a node that has a copy also asks by itself.
            let _ = self.cluster.transport.tell(&copy.node, PATH, &wake);
        }
    }

    /// The record that should replace this one, if any.
    async fn next_record(&self, key: &Key, volume: &PersistentVolume, situation: &Situation<'_>) -> Option<Record> {
        let record = situation.record;
        let members = self.cluster.machines.members();
        let is_member = |node: &str| members.iter().any(|member| member.name == node);
        let is_in_use = fate(volume) == Fate::InUse;

        if let Some(next) = record::without_absent(record, !is_in_use, is_member) {
            return Some(next);
        }
        if record.state == State::Unknown {
            return if record.request.is_none() { self.recover(key, record).await } else { None };
        }
        let request = situation.request();
        if request != record.request {
            return Some(record::requested(record, request));
        }

        let standby = &record.standby;
        let is_away = situation.is_lost(&standby.node) || standby.problem.is_some();
        let is_due = self.with_timers(key, |timers| {
            let away_for = since(&mut timers.standby_away, is_away && is_in_use && situation.can_spare_standby());
            let is_hopeless = !is_member(&standby.node) || record.is_new();
            let is_over = away_for.is_some_and(|time| time >= self.rebuild_after() || is_hopeless);
            is_over && timers.next_rebuild.is_none_or(|at| at <= Instant::now())
        });
        if is_due {
            self.with_timers(key, |timers| timers.next_rebuild = Some(Instant::now() + REBUILD_RETRY));
            Box::pin(self.rebuild(volume, situation)).await;
        }
        None
    }

    /// A volume that cannot grow still works, so that is no problem of its copies.
    fn watch_growth(&self, key: &Key, volume: &PersistentVolume, record: &Record) {
        let is_small = !record.is_new() && record.bytes < capacity(volume).unsigned_abs();
        if self.with_timers(key, |timers| since(&mut timers.small, is_small)).is_some_and(|time| time >= GROW_WITHIN) {
            let nodes = format!("{} and {}", record.primary.node, record.standby.node);
            let message = format!("The volume grows once both copies are current, and {nodes} have the space");
            self.note(volume, EventType::Warning, "VolumeResizeFailed", &message);
        }
    }

    async fn recover(&self, volume: &str, record: &Record) -> Option<Record> {
        let recall = |copy: &Replica| {
            let recall = Recall { volume: volume.to_owned(), copy: copy.id.clone() };
            self.cluster.transport.ask(&copy.node, PATH, &recall, RECALL_WITHIN)
        };
        let (primary, standby) = tokio::join!(recall(&record.primary), recall(&record.standby));

        record::recovered(record, primary.ok()?.as_ref(), standby.ok()?.as_ref(), Timestamp::now().as_second())
    }

    async fn rebuild(&self, volume: &PersistentVolume, situation: &Situation<'_>) {
        let Situation { record, users, .. } = situation;
        let class = volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
        let class = class.and_then(|name| self.cluster.watches.classes.informer().get(name));
        let is_wanted = |node: &Node| {
            let name = node.metadata.name.as_ref();
            let is_allowed = class.as_ref().is_none_or(|class| claims::allows(class, node));
            name == Some(&record.primary.node) || name != Some(&record.standby.node) && is_allowed
        };
        let pods: Vec<Arc<Pod>> = users.iter().map(|user| user.pod.clone()).collect();
        let mut sites = self.cluster.sites(&pods, is_wanted).await;
        let Some(at) = sites.iter().position(|site| site.name == record.primary.node) else { return };
        let primary = sites.remove(at);

        let _turn = self.turn.lock().await;
        let volumes = self.cluster.writer.registry().api::<PersistentVolume>();
        let names: Vec<String> = pods.iter().flat_map(|pod| self.cluster.volume_names(pod)).collect();
        let siblings = join_all(names.iter().map(|name| volumes.get(None, name))).await;
        let mut standbys = siblings.iter().flatten().filter_map(Record::of).map(|sibling| sibling.standby.node);
        let sibling = standbys.find(|node| *node != record.standby.node);

        let old = &record.standby.node;
        let replaced = record::rebuilt(record, old.clone());
        let bytes = file_bytes(record::copy_bytes(&replaced, capacity(volume).unsigned_abs()));
        let Some(site) = placement::standby(&sites, &primary, sibling.as_deref(), bytes, Some(record.slot)) else {
            let message = format!("No machine can replace the copy on {old}{}", placement::reasons(&sites, bytes));
            return self.note(volume, EventType::Warning, "OneCopy", &message);
        };
        match self.write(volume.clone(), &record::rebuilt(record, site.name.clone())).await {
            Ok(()) => {
                let message = format!("A new copy on {} replaces the one on {old}", site.name);
                self.note(volume, EventType::Normal, "Rebuilding", &message);
            }
            Err(error) => tracing::debug!(%error, "cannot record a new standby"),
        }
    }

    async fn choose(&self, volume: &PersistentVolume, situation: &Situation<'_>, node: &str) -> Result<(), Status> {
        let mut next = volume.clone();
        annotate(&mut next.metadata, CONTINUE_ON, None);

        let Some(why) = situation.refuse_choice(node) else {
            return self.write(next, &record::chosen(situation.record, node)).await;
        };
        self.note(volume, EventType::Warning, "ChoiceRefused", &format!("{CONTINUE_ON} was not applied: {why}"));
        self.write(next, situation.record).await
    }

    async fn remove_stranded(&self, volume: &PersistentVolume, situation: &Situation<'_>) -> Result<(), Status> {
        let writer = &self.cluster.writer;
        for User { pod, .. } in situation.users {
            let Some(removal) = situation.removal(pod) else { continue };

            // The cache may not have seen the volume return to this pod's node.
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            let current = Record::of(&writer.registry().api::<PersistentVolume>().get(None, name).await?);
            let Some(current) = current.filter(|record| Some(&*record.primary.node) != node_name(pod)) else {
                continue;
            };
            if record::in_era(current.clone(), self.cluster.era).state == State::Unknown {
                continue;
            }

            let grace_period_seconds = (removal == Removal::AtOnce).then_some(0);
            if writer
                .delete(&**pod, DeleteOptions { grace_period_seconds, ..DeleteOptions::default() })
                .await?
                .is_some()
            {
                let message = format!("Deleted, because its volume {name} has moved to {}", current.primary.node);
                writer.note(&**pod, EventType::Warning, "TakenOver", &message);
            }
        }
        Ok(())
    }

    /// Fails unless `volume` is current.
    async fn write(&self, mut volume: PersistentVolume, record: &Record) -> Result<(), Status> {
        desk::store(&mut volume, record);
        self.cluster.writer.update(&volume).await.map(drop)
    }

    fn users(&self, volume: &PersistentVolume) -> Vec<User> {
        let Some((namespace, claim)) = claim_of(volume) else { return Vec::new() };
        let user = |pod: Arc<Pod>| User { volumes: self.cluster.volumes(&pod), pod };

        // A new claim may have the name of the one that this volume was bound to.
        let is_own = |user: &User| user.volumes.iter().any(|used| used.metadata.name == volume.metadata.name);
        self.cluster.pods(namespace, claim).into_iter().map(user).filter(is_own).collect()
    }

    fn rebuild_after(&self) -> Duration {
        let settings = self.cluster.watches.failover_settings.informer().objects();
        let own =
            settings.iter().find_map(|settings| failover::replace_after(settings.data.as_ref()?.get("rebuildAfter")?));
        own.unwrap_or(REBUILD_AFTER_DEFAULT)
    }

    fn note(&self, volume: &PersistentVolume, event_type: EventType, reason: &str, message: &str) {
        let Cluster { watches, writer, .. } = &self.cluster;
        match claim_of(volume)
            .and_then(|(namespace, name)| watches.claims.informer().get(&format!("{namespace}/{name}")))
        {
            Some(claim) => writer.note(&*claim, event_type, reason, message),
            None => writer.note(volume, event_type, reason, message),
        }
    }

    fn with_timers<T>(&self, key: &Key, change: impl FnOnce(&mut Timers) -> T) -> T {
        change(self.timers.lock().entry(key.clone()).or_default())
    }
}

impl Reconciler for Volumes {
    const NAME: &'static str = "replicated-volumes";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let watches = &self.cluster.watches;

        let this = self.clone();
        let of_volumes = feed(watches.volumes.subscribe(), move |event: &InformerEvent<PersistentVolume>, keys| {
            let (volume, old) = match event {
                InformerEvent::Applied { new, old } => (new, old.as_deref()),
                InformerEvent::Deleted(old) => (old, None),
                InformerEvent::Resynced => return,
            };
            this.on_volume(volume, old);
            keys.extend(volume.metadata.name.as_deref().map(Key::from));
        });

        let this = self.clone();
        let of_pods = feed(watches.pods.subscribe(), move |event: &InformerEvent<Pod>, keys| {
            if let InformerEvent::Applied { new: pod, .. } | InformerEvent::Deleted(pod) = event {
                keys.extend(this.cluster.volume_names(pod).into_iter().map(Key::from));
            }
        });

        let volumes = watches.volumes.clone();
        let of_nodes = feed(watches.nodes.subscribe(), move |event: &InformerEvent<Node>, keys| {
            let node = match event {
                InformerEvent::Applied { new, old: Some(old) } if new.spec != old.spec => new,
                InformerEvent::Deleted(old) => old,
                _ => return,
            };
            let is_there = |copy: &Replica| node.metadata.name.as_ref() == Some(&copy.node);
            let has_copy = |volume: &PersistentVolume| {
                Record::of(volume).is_some_and(|record| is_there(&record.primary) || is_there(&record.standby))
            };
            keys.extend(
                volumes.informer().some(has_copy).iter().filter_map(|one| one.metadata.name.as_deref().map(Key::from)),
            );
        });
        vec![of_volumes, of_pods, of_nodes]
    }

    fn exists(&self, key: &str) -> bool {
        self.cluster.watches.volumes.informer().get(key).is_some_and(|volume| is_replicated(&volume))
    }

    fn ready(&self) -> Option<Ready> {
        Some(self.cluster.ready())
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let Cluster { watches, machines, writer, era, .. } = &self.cluster;
        let Some(volume) = watches.volumes.informer().get(&key) else {
            self.timers.lock().remove(&key);
            return Ok(Next::Gone);
        };
        let stored = Record::of(&volume);
        let is_over =
            |record: &Record| record.primary.is_erased && record.standby.is_erased && record.leftovers.is_empty();
        if fate(&volume) != Fate::InUse && stored.as_ref().is_none_or(is_over) {
            let metadata = released(&volume.metadata, PROVISIONER);
            if metadata != volume.metadata {
                writer.update(&PersistentVolume { metadata, ..PersistentVolume::clone(&volume) }).await?;
            }
            return Ok(Next::Settled);
        }

        let Some(record) = stored else { return Ok(Next::Settled) };
        if record.era != *era {
            self.write(PersistentVolume::clone(&volume), &record::in_era(record, *era)).await?;
            return Ok(Next::Settled);
        }

        let users = self.users(&volume);
        let names =
            users.iter().filter_map(|user| node_name(&user.pod)).chain([&*record.primary.node, &*record.standby.node]);
        let nodes: Vec<Arc<Node>> = names.filter_map(|name| watches.nodes.informer().get(name)).collect();
        let room = |node: &Node, pod: &Pod| self.cluster.room(node, pod);
        let mut situation = Situation { record: &record, users: &users, nodes: &nodes, lost_for: None, room: &room };
        let is_lost = situation.is_lost(&record.primary.node);
        let is_silent = is_lost && machines.has_majority();
        situation.lost_for = self.with_timers(&key, |timers| since(&mut timers.primary_lost, is_silent));

        self.remove_stranded(&volume, &situation).await?;
        if let Some(node) = annotation(&volume.metadata, CONTINUE_ON) {
            self.choose(&volume, &situation, node).await?;
        } else if let Some(next) = self.next_record(&key, &volume, &situation).await {
            self.write(PersistentVolume::clone(&volume), &next).await?;
        } else {
            // A node without a file, such as a reinstalled one, does not ask by itself.
            self.wake(&volume, &record);
            self.watch_growth(&key, &volume, &record);
        }

        Ok(Next::After(match record.is_paired() && !record.is_new() && fate(&volume) == Fate::InUse {
            true if is_lost => LOST_POLL,
            true => PAIRED_POLL,
            false => ALONE_POLL,
        }))
    }
}

/// How long a condition has held.
fn since(start: &mut Option<Instant>, holds: bool) -> Option<Duration> {
    *start = holds.then(|| start.unwrap_or_else(Instant::now));
    start.map(|start| start.elapsed())
}
