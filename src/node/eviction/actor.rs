//! The actor `eviction`: looks at the machine and at pods with limits, and has done what the core decides.
//!
//! Holds nothing that a successor would miss for long: it sees again what is short. Must never stop a container: a pod that has to
//! go is told so, and ends itself.
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Container;
use phalanx_actors::{Actor, Ctx, Exit, System};
use tokio::sync::watch;
use tokio::time::Instant;

use super::core::{Candidate, ContainerUse, GRACE_SECONDS, Observations, Shortage, Use, Watch, message, victim};
use super::limits::{exceeded, has_limits};
use super::measure::PodDisk;
use super::observe::observe;
use super::thresholds::{Pressure, Settings, Signal};
use super::{EVICTED, is_critical};
use crate::disk::{Assignments, containers};
use crate::housekeeping::{remove_dead_containers, remove_forgotten};
use crate::images::Images;
use crate::pod::{Fail, PodActor};
use crate::report::Recorder;
use crate::status::Failure;
use crate::streams::Doors;
use crate::sync::own_grace;
use crate::usage::stats;
use crate::volumes::Volumes;
use crate::{Assignment, EventType};
use phalanx_pods::requests::{Requests, whole};
use phalanx_runtime::{Runtimes, Stats};

/// How often the machine is looked at (kubelet: 10 s, and woken by the kernel for memory). A disk fills fast, and a look is cheap.
const LOOK: Duration = Duration::from_secs(1);
/// When nothing could be done about a full disk, this passes before images and pods are gone through again.
const FRUITLESS: Duration = Duration::from_secs(10);
/// kubelet's `podCleanupTimeout`: nobody else has to go until the one who was told has gone, or this has passed.
const GONE_WITHIN: Duration = Duration::from_secs(30);
const GONE_LOOK: Duration = Duration::from_millis(100);
/// How often a pod with limits is measured, at most.
const MEASURE: Duration = Duration::from_secs(1);
/// Measuring a pod takes at most one part in so many of a processor's time: who has many files is measured less often, and by that
/// nobody else is.
const MEASURE_SHARE: u32 = 20;
/// Not even then less often.
const MEASURE_PAUSE_MAX: Duration = Duration::from_secs(60);

/// See the module.
#[derive(Clone)]
pub struct EvictionActor {
    pub(crate) settings: Settings,
    pub(crate) assignments: Arc<Assignments>,
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) runtimes: Runtimes,
    pub(crate) images: Arc<Images>,
    pub(crate) doors: Arc<Doors>,
    pub(crate) recorder: Arc<Recorder>,
    /// What the machine is short of, told by this actor alone.
    pub(crate) pressures: watch::Sender<BTreeSet<Pressure>>,
}

impl Actor for EvictionActor {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        let parent = ctx.path().rsplit_once('/').map_or("", |(parent, _)| parent);
        let evictor = Evictor { here: self.clone(), system: ctx.system(), pods: format!("{parent}/pods") };
        ctx.spawn(keep_limits(evictor.clone()));
        ctx.spawn(keep_watch(evictor));
        Ok(())
    }
}

#[derive(Clone)]
struct Evictor {
    here: EvictionActor,
    system: System,
    /// The path of the pods' actors.
    pods: String,
}

/// Deals with shortages of the machine, one after the other.
async fn keep_watch(evictor: Evictor) {
    let (here, started) = (&evictor.here, Instant::now());
    remove_forgotten(&here.assignments, &here.runtimes).await;
    let mut watch = Watch::new(here.settings.clone());
    loop {
        let now = started.elapsed();
        let shortage = watch.look(&here.observe(), now);
        here.tell_pressures(watch.pressures(now));
        let pause = match shortage {
            Some(shortage) => evictor.relieve(&watch, &shortage).await,
            None => LOOK,
        };
        tokio::time::sleep(pause).await;
    }
}

/// Ends pods that take more of the disk than their own limits allow.
async fn keep_limits(evictor: Evictor) {
    // When each is to be measured next, by uid.
    let mut due: HashMap<String, Instant> = HashMap::new();
    loop {
        let mut pods = evictor.here.assignments.all();
        pods.retain(|of| has_limits(&of.pod) && !is_critical(&of.pod) && evictor.here.is_active(of));
        due.retain(|uid, _| pods.iter().any(|known| known.uid() == uid));
        for known in pods {
            let began = Instant::now();
            if due.get(known.uid()).is_some_and(|at| *at > began) {
                continue;
            }
            let Some(used) = evictor.here.measured(&known).await else { continue };
            let pause = (began.elapsed() * MEASURE_SHARE).clamp(MEASURE, MEASURE_PAUSE_MAX);
            // A little early, so that a pause is no longer than the next look.
            due.insert(known.uid().to_owned(), began + pause - MEASURE / 10);
            if let Some(message) = exceeded(&known.pod, &used) {
                evictor.evict(&known, message, false, GRACE_SECONDS);
            }
        }
        tokio::time::sleep(MEASURE).await;
    }
}

impl Evictor {
    /// What is not needed goes first, then a pod. Gives when to look again.
    async fn relieve(&self, watch: &Watch, shortage: &Shortage) -> Duration {
        let (here, signal) = (&self.here, shortage.threshold.signal);
        let is_disk = signal.pressure() == Pressure::Disk;
        if is_disk {
            here.reclaim_disk().await;
            if watch.is_over(&here.observe()) {
                return LOOK;
            }
        }
        let mut pods = here.assignments.all();
        pods.retain(|known| here.is_active(known));
        let candidates = here.candidates(signal, &pods).await;
        let Some(chosen) = victim(signal, &candidates) else {
            tracing::debug!(signal = signal.name(), "the node is short, and there is no pod that could go");
            return if is_disk { FRUITLESS } else { LOOK };
        };
        let message = format!("Attempting to reclaim {}", signal.resource());
        here.recorder.node(EventType::Warning, "EvictionThresholdMet", message);
        let Some(known) = pods.iter().find(|known| known.uid() == chosen.uid) else { return LOOK };
        let grace = watch.grace_seconds(&shortage.threshold, own_grace(&known.pod));
        self.evict(known, self::message(shortage, chosen), true, grace);
        let deadline = Instant::now() + GONE_WITHIN;
        while Instant::now() < deadline && !here.is_cleared(known) {
            tokio::time::sleep(GONE_LOOK).await;
        }
        LOOK
    }

    fn evict(&self, known: &Assignment, message: String, disruption: bool, grace_seconds: u64) {
        tracing::info!(pod = known.key(), why = message, "evicted");
        let failure = Failure { reason: EVICTED.to_owned(), message, disruption };
        let order = Fail { uid: known.uid().to_owned(), failure, grace_seconds };
        // One that is just being restarted is told after the next look.
        let _ = self.system.named::<PodActor>(&format!("{}/{}", self.pods, known.key())).tell(order);
    }
}

impl EvictionActor {
    fn observe(&self) -> Observations {
        observe(self.assignments.layout().root(), self.images.dir())
    }

    fn tell_pressures(&self, now: BTreeSet<Pressure>) {
        let before = self.pressures.borrow().clone();
        if before != now {
            // Whoever waits for a change is woken by nothing else.
            self.pressures.send_replace(now.clone());
        }
        for changed in before.symmetric_difference(&now) {
            let reason = match (changed, now.contains(changed)) {
                (Pressure::Memory, true) => "NodeHasInsufficientMemory",
                (Pressure::Memory, false) => "NodeHasSufficientMemory",
                (Pressure::Disk, true) => "NodeHasDiskPressure",
                (Pressure::Disk, false) => "NodeHasNoDiskPressure",
                (Pressure::Pid, true) => "NodeHasInsufficientPID",
                (Pressure::Pid, false) => "NodeHasSufficientPID",
            };
            let message = format!("Node {} status is now: {reason}", self.recorder.node_name());
            self.recorder.node(EventType::Normal, reason, message);
        }
    }

    /// Whether a pod runs or is to run, and nobody has told it to stop.
    fn is_active(&self, known: &Assignment) -> bool {
        known.stop.is_none()
            && known.pod.metadata.deletion_timestamp.is_none()
            && !self.assignments.layout().is_over(known.uid())
    }

    async fn measured(&self, known: &Assignment) -> Option<PodDisk> {
        let (layout, volumes, known) = (self.assignments.layout().clone(), self.volumes.clone(), known.clone());
        tokio::task::spawn_blocking(move || PodDisk::of(&known, &layout, &volumes)).await.ok()
    }

    /// Whether nothing is left of a pod that was evicted.
    fn is_cleared(&self, known: &Assignment) -> bool {
        let (uid, layout) = (known.uid(), self.assignments.layout());
        let left = [layout.pod_containers(uid), layout.pod_logs(known.namespace(), known.name(), uid)];
        !left.iter().any(|dir| dir.exists()) && !self.volumes.is_prepared(uid)
    }

    /// What containers that have ended left, and images that nobody needs.
    async fn reclaim_disk(&self) {
        let assignments = self.assignments.clone();
        let _ = tokio::task::spawn_blocking(move || remove_dead_containers(&assignments)).await;
        self.images.collect(true).await;
    }

    /// What each pod uses of what is short.
    async fn candidates(&self, signal: Signal, pods: &[Assignment]) -> Vec<Candidate> {
        let stats = match signal.pressure() {
            Pressure::Disk => HashMap::new(),
            _ => stats(&self.doors).await,
        };
        let mut candidates = Vec::new();
        for known in pods {
            let disk = match signal.pressure() {
                Pressure::Disk => self.measured(known).await,
                _ => None,
            };
            candidates.push(candidate(signal, known, disk.as_ref(), &stats));
        }
        candidates
    }
}

type ContainerStats = HashMap<(String, String), Option<Stats>>;

fn candidate(signal: Signal, known: &Assignment, disk: Option<&PodDisk>, stats: &ContainerStats) -> Candidate {
    let (uid, spec) = (known.uid(), known.pod.spec.clone().unwrap_or_default());
    let requests = Requests::of(&spec);
    let requested = match signal {
        Signal::MemoryAvailable => requests.memory_bytes,
        Signal::NodefsAvailable | Signal::ImagefsAvailable => {
            requests.extended.iter().find(|(name, _)| **name == *signal.resource()).map_or(0, |(_, bytes)| *bytes)
        }
        _ => 0,
    };
    // `None`: it runs and cannot be measured.
    let used = |container: &Container| -> Option<u64> {
        if let Some(disk) = disk {
            let total = disk.containers.get(&container.name).map(|of| of.total()).unwrap_or_default();
            return Some(amount(signal, total.bytes, total.inodes));
        }
        let Some(stats) = stats.get(&(uid.to_owned(), container.name.clone())) else { return Some(0) };
        match signal {
            Signal::PidAvailable => stats.as_ref()?.processes,
            _ => stats.as_ref()?.memory_working_set_bytes,
        }
    };
    let total = match disk.map(PodDisk::total) {
        Some(total) => Some(amount(signal, total.bytes, total.inodes)),
        None => containers(&known.pod).map(used).sum(),
    };
    let described = containers(&known.pod).filter(|_| matches!(signal.resource(), "memory" | "ephemeral-storage"));
    Candidate {
        uid: uid.to_owned(),
        priority: spec.priority.unwrap_or(0),
        critical: is_critical(&known.pod),
        of: total.map(|used| Use { used, requested: u64::try_from(requested).unwrap_or(0) }),
        containers: described
            .filter_map(|container| {
                let of = Use { used: used(container)?, requested: request(container, signal.resource()) };
                Some(ContainerUse { name: container.name.clone(), of })
            })
            .collect(),
    }
}

fn amount(signal: Signal, bytes: u64, inodes: u64) -> u64 {
    match signal {
        Signal::NodefsInodesFree | Signal::ImagefsInodesFree => inodes,
        _ => bytes,
    }
}

fn request(container: &Container, resource: &str) -> u64 {
    let requests = container.resources.as_ref().and_then(|of| of.requests.as_ref());
    requests.and_then(|of| of.get(resource)).map_or(0, |of| u64::try_from(whole(of)).unwrap_or(0))
}
