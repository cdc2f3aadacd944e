//! The node agent, Phalanx's equivalent of the kubelet. It runs on every machine that runs pods.
//!
//! ```text
//! agent (rest_for_one)
//! ├── reporter                     statuses and events to the control plane
//! ├── pods (dynamic)
//! │   └── <namespace>_<pod>        the pod: order of its containers, status, termination
//! │       └── containers (one_for_one; restartPolicy is the restart type, CrashLoopBackOff its backoff)
//! │           └── <container>      one run of a container: start, probes, hooks, end
//! ├── node                         the Node's status and conditions, and the health of its disk
//! ├── periodic                     log rotation, device plugins and storage drivers
//! ├── eviction                     evicts pods under resource pressure
//! ├── volumes                      mounted ConfigMaps, Secrets and tokens, kept fresh
//! ├── sync                         assignments from the control plane, and from disk before there is one
//! ├── manifests                    static pods from files on this machine
//! ├── services                     Services, DNS and network policies for the node's network
//! ├── ingress                      the node's ports for Ingresses, and their certificates
//! ├── listeners                    restarts a Service, egress, Ingress, health check or DNS listener after a panic
//! └── data-plane                   the process that serves Ingress and DNS, if the node has one
//! ```
//! Data flows one way: `sync` receives assignments and saves them, Pod actors realize them, and `reporter` sends
//! statuses and events. The agent must never stop a container because the control plane is unreachable, because one of
//! its actors failed, or because it exits: containers outlive it, and the next agent adopts them. Called by `member`,
//! which implements [`ControlPlane`].
//!
//! In a system with several threads, `node`, `services`, `ingress` and `listeners` run on the first, and never write to
//! a disk there. All others share the second, on which runtimes and drivers still write small files without fsync.
// Unsafe code is allowed in one module, whose header gives the reason: `volumes::quota::kernel`.
#![deny(unsafe_code)]

mod addresses;
mod admission;
mod claim_directories;
mod config;
mod container;
mod container_id;
pub mod crash_loop;
mod data_plane;
mod devices;
mod disk;
pub mod env;
mod env_files;
pub mod eviction;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
mod grpc;
mod halt;
mod housekeeping;
mod images;
mod ingress;
mod isolation;
#[cfg_attr(not(target_os = "linux"), path = "kernel/other.rs")]
mod kernel;
mod leftovers;
mod limits;
mod log_links;
pub mod logs;
pub mod manifests;
mod metrics;
pub mod node_info;
mod periodic;
mod pids;
mod pod;
mod pod_leases;
mod pod_setup;
pub mod probe;
mod prober;
mod report;
mod reserved;
mod resize;
mod resource_totals;
mod services;
mod shutdown;
pub mod status;
pub mod streams;
mod summary;
mod sync;
mod tasks;
mod termination;
mod unisolated;
pub mod usage;
pub mod volumes;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, Stream};
use k8s_openapi::api::core::v1::Pod;
use phalanx_actors::{Actor, Backoff, ChildSpec, Erased, Placement, Strategy, SupervisorSpec, System};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::watch;

pub use addresses::PodNetwork;
pub use config::{AgentConfig, AgentOptions, PODS_MAX};
pub use container::{Bar, ContainerActor, Freeze, FreezeError, Pause, PauseError};
pub use crash_loop::CrashLoopTimes;
pub use disk::{Assignment, Layout};
pub use halt::Ending;
pub use leftovers::{cgroup_of, data_plane_cgroup, forget_pods, has_isolated, keep_cgroups_in};
pub use node_info::{KUBELET_VERSION, NodeActor};
pub use phalanx_agent_api::{
    AssignmentEvent, ControlPlane, ControlPlaneError, EventRecord, EventType, Feed, FeedEvent, IssuedToken, PodId,
    PodReport, PodTokenRequest, ReportOutcome, references,
};
pub use pod::PodActor;
pub use pod_setup::Isolated;
pub use prober::remote::{passes_readiness_probes, readiness_port};
pub use report::{EVENTS_WAITING_MAX, Reporter};
pub use reserved::{Reserved, ReservedError};
pub use services::{Services, ServicesActor};
pub use shutdown::{OfflineError, OtherNodes, ShutdownGrace, ShutdownReport, shut_down_offline};
pub use sync::{Fence, SyncActor, Unfence, is_exclusive};
pub use unisolated::Fallback;

use self::addresses::PodAddresses;
use self::data_plane::DataPlaneActor;
use self::disk::Assignments;
use self::env::NodeFacts;
use self::eviction::EvictionActor;
use self::halt::Halt;
use self::images::Images;
use self::ingress::IngressActor;
pub use self::ingress::PublicAddress;
use self::logs::{LogError, LogRequest};
use self::manifests::{ManifestsActor, Mirrors};
use self::metrics::Counts;
use self::node_info::NodeInfo;
use self::periodic::Rounds;
use self::pod::Wake;
use self::pod_leases::PodLeases;
use self::report::{Recorder, StatusBoard};
use self::services::ListenersActor;
use self::streams::{PodDialer, PodRef, RunningContainers, StreamError};
use self::summary::{Disks, Summaries};
use self::sync::own_grace;
use self::usage::{Meter, NodeUsage, PastUsage};
use self::volumes::{Refresher, Volumes};
use phalanx_agent_api as control_plane;
use phalanx_network::ServicePort;
use phalanx_network::cni::PluginNetworks;
use phalanx_network::dns::DomainError;
use phalanx_network::pods::PodReach;
use phalanx_network::policies::PolicyFilter;
use phalanx_pods::needs::handler;
use phalanx_runtime::shim::bound::LeaseFile;
use phalanx_runtime::{Container, ExecRequest, Runtime, Runtimes, Session};
use phalanx_sys::files::keep_private;

const URGENT_THREAD: Placement = Placement::Arbiter(0);
/// The actors on this thread update assignments without a lock between the read and the write.
const POD_THREAD: Placement = Placement::Arbiter(1);

/// Why an agent cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("cannot use the agent's directory {dir}")]
    Dir { dir: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Domain(#[from] DomainError),
}

/// A node's agent: the shared state of its components, and the definition of their supervision tree.
///
/// Each actor gets only the components that it uses; the Pod actors and `sync` get all of them. The agent holds no
/// actor, and outlives their restarts.
pub struct Agent {
    pub(crate) config: Arc<AgentConfig>,
    pub(crate) runtimes: Runtimes,
    pub(crate) control: Arc<dyn ControlPlane>,
    pub(crate) layout: Layout,
    pub(crate) assignments: Arc<Assignments>,
    pub(crate) device_claims: Arc<devices::Claims>,
    pub(crate) device_plugins: Arc<devices::Plugins>,
    pub(crate) addresses: Arc<PodAddresses>,
    pub(crate) board: Arc<StatusBoard>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) mirrors: Arc<Mirrors>,
    pub(crate) node: Arc<NodeInfo>,
    pub(crate) services: Erased<Arc<Services>>,
    pub(crate) volumes: Erased<Arc<Volumes>>,
    pub(crate) running_containers: Arc<RunningContainers>,
    pub(crate) halt: Halt,
    /// The limit of processes and threads of each pod.
    pub(crate) pod_pids_max: Option<u64>,
    pub(crate) pauses: container::Pauses,
    pub(crate) counts: Counts,
    pub(crate) leases: PodLeases,
    images: Arc<Images>,
    log_watcher: Arc<logs::Watcher>,
    summaries: Erased<Arc<Summaries>>,
    /// Holds the lock of [`Layout::lock`] until the last actor of this agent's pods is gone.
    _lock: std::fs::File,
}

impl Agent {
    /// Loads the state that an earlier agent left in the directory, without starting anything. Call it on the tokio
    /// runtime that should carry Service connections.
    pub fn new(
        config: AgentConfig,
        runtimes: Runtimes,
        control: Arc<dyn ControlPlane>,
    ) -> Result<Arc<Self>, AgentError> {
        Self::with_options(config, AgentOptions::default(), runtimes, control)
    }

    /// Like [`Agent::new`], with further settings.
    pub fn with_options(
        config: AgentConfig,
        options: AgentOptions,
        runtimes: Runtimes,
        control: Arc<dyn ControlPlane>,
    ) -> Result<Arc<Self>, AgentError> {
        let failed = |source| AgentError::Dir { dir: config.dir.clone(), source };
        let layout = Layout::new(std::path::absolute(&config.dir).map_err(failed)?);
        std::fs::create_dir_all(layout.root()).map_err(failed)?;
        // The directory holds container logs and the lock. Another user who could open the lock could hold it, and then
        // exclusive containers would not end with their agent.
        if let Err(error) = keep_private(layout.root()) {
            tracing::warn!(dir = %layout.root().display(), %error, "cannot restrict access to the agent's directory; other users may be able to read container logs");
        }
        let lock = std::fs::File::create(layout.lock()).map_err(failed)?;
        // This waits while a shim tests the lock, and for an offline shutdown, which changes the statuses.
        lock.lock_shared().map_err(failed)?;
        phalanx_runtime::freeze::continue_recorded(&layout.paused());
        let assignments = Arc::new(Assignments::load(layout.clone()).map_err(failed)?);
        if config.isolated.is_some()
            && let Err(error) = volumes::memory::mount_own(layout.root())
        {
            tracing::warn!(%error, "cannot mount a tmpfs for Secrets; they can be swapped to disk");
        }
        let config = Arc::new(config);
        let mirrors = Arc::new(Mirrors::new(assignments.clone()));
        let running_containers =
            Arc::new(RunningContainers::new(assignments.clone(), mirrors.clone(), runtimes.clone()));
        let images = Arc::new(Images::new(&config, &runtimes, &assignments));
        let volumes = Arc::new(Volumes::new(layout.root().to_owned(), layout.volumes(), control.clone()));
        let summaries = Summaries {
            node: config.node.clone(),
            meter: Meter::new(running_containers.clone(), mirrors.clone()),
            assignments: assignments.clone(),
            mirrors: mirrors.clone(),
            runtimes: runtimes.clone(),
            images: images.clone(),
            volumes: volumes.clone(),
            disks: Disks::default(),
        };
        let device_plugins = Arc::new(devices::Plugins::new(layout.root(), devices::DEVICE_PLUGINS.into()));
        let pod_pids_max = pids::of_each_pod(&options);
        let plane = options.data_plane.clone();
        let listeners = options.service_listeners;
        let node = NodeInfo::new(
            config.clone(),
            options,
            runtimes.clone(),
            images.clone(),
            device_plugins.clone(),
            volumes.drivers.clone(),
            layout.clone(),
        );
        let addresses = Arc::new(PodAddresses::new(&config, assignments.clone()));
        let recorder = Arc::new(Recorder::new(config.node.clone()));
        let services = Services::new(config.clone(), addresses.clone(), recorder.clone(), &layout, plane, listeners)?;
        Ok(Arc::new(Self {
            services: Erased::new(Arc::new(services)),
            addresses,
            board: Arc::default(),
            recorder,
            node: Arc::new(node),
            leases: PodLeases::new(layout.root().to_owned(), volumes.clone()),
            counts: Counts::of(&config.figures),
            device_claims: Arc::new(devices::Claims::new(layout.root())),
            device_plugins,
            summaries: Erased::new(Arc::new(summaries)),
            config,
            runtimes,
            control,
            layout,
            assignments,
            mirrors,
            volumes: Erased::new(volumes),
            running_containers,
            halt: Halt::default(),
            pod_pids_max,
            pauses: container::Pauses::default(),
            images,
            log_watcher: Arc::default(),
            _lock: lock,
        }))
    }

    /// The agent's supervision tree, to start as the top-level supervisor `agent` or as a child.
    ///
    /// `sync` starts after the pods' supervisor, so that it exists before any pod is assigned. If the reporter fails,
    /// the Pod actors restart too, adopt their containers and report again.
    pub fn tree(self: &Arc<Self>) -> SupervisorSpec {
        let agent = self.clone();
        let rounds = Rounds {
            assignments: self.assignments.clone(),
            device_claims: self.config.isolated.is_some().then(|| self.device_claims.clone()),
            device_plugins: self.device_plugins.clone(),
            images: self.images.clone(),
            running_containers: self.running_containers.clone(),
            recorder: self.recorder.clone(),
            #[cfg(feature = "containers")]
            isolates: self.config.isolated.is_some(),
            past: self.summaries.meter.past.clone(),
            storage: self.config.isolated.is_some().then(|| self.volumes.drivers.clone()),
        };
        let tree = SupervisorSpec::new("agent", Strategy::RestForOne)
            .unlimited()
            .child(child(
                "reporter",
                Reporter {
                    assignments: self.assignments.clone(),
                    disk_health: self.node.disk_health.clone(),
                    board: self.board.clone(),
                    recorder: self.recorder.clone(),
                    mirrors: self.mirrors.clone(),
                    control: self.control.clone(),
                },
            ))
            .child(
                ChildSpec::supervisor("pods", || SupervisorSpec::new("pods", Strategy::Dynamic).unlimited())
                    .placement(POD_THREAD),
            )
            .child(urgent(
                "node",
                NodeActor { node: self.node.clone(), recorder: self.recorder.clone(), control: self.control.clone() },
            ))
            .child(child("periodic", rounds))
            .child(child(
                "eviction",
                EvictionActor {
                    settings: self.config.eviction.clone(),
                    #[cfg(feature = "containers")]
                    all_pods: self.config.isolated.is_some().then(|| {
                        eviction::AllPods::new(&self.cgroup(), &self.node.options.reserved, &self.config.privileges)
                    }),
                    assignments: self.assignments.clone(),
                    volumes: Arc::clone(&self.volumes),
                    runtimes: self.runtimes.clone(),
                    images: self.images.clone(),
                    running_containers: self.running_containers.clone(),
                    recorder: self.recorder.clone(),
                    node: self.node.clone(),
                },
            ))
            .child(child("volumes", self.refresher()))
            .child(
                ChildSpec::actor("sync", move || SyncActor::new(agent.clone()))
                    .backoff(Backoff::default())
                    .placement(POD_THREAD),
            )
            .child(child(
                "manifests",
                ManifestsActor {
                    node: self.config.node.clone(),
                    dir: self.config.manifests.clone(),
                    mirrors: self.mirrors.clone(),
                    recorder: self.recorder.clone(),
                    control: self.control.clone(),
                },
            ))
            .child(urgent(
                "services",
                ServicesActor { services: Arc::clone(&self.services), control: self.control.clone() },
            ))
            .child(urgent(
                "ingress",
                IngressActor {
                    host_ip: self.config.host_ip,
                    addresses: self.node.options.ingress_addresses.clone(),
                    narrowed: None,
                    ports: self.config.ingress,
                    services: Arc::clone(&self.services),
                    openings: self.node.openings.clone(),
                    control: self.control.clone(),
                },
            ))
            .child(urgent("listeners", ListenersActor(Arc::clone(&self.services))));

        let Some(plane) = self.services.plane.clone() else { return tree };
        let actor = DataPlaneActor { plane, runtime: self.services.runtime.clone(), recorder: self.recorder.clone() };
        // Without the process, pods resolve no names, so it is restarted sooner than other actors.
        tree.child(urgent("data-plane", actor).backoff(Backoff { max: Duration::from_secs(2), ..Backoff::default() }))
    }

    pub(crate) fn refresher(&self) -> Refresher {
        Refresher {
            volumes: Arc::clone(&self.volumes),
            assignments: self.assignments.clone(),
            addresses: self.addresses.clone(),
            node: self.node.clone(),
            recorder: self.recorder.clone(),
            control: self.control.clone(),
        }
    }
}

/// The interface for `member`.
impl Agent {
    /// The node's view of the cluster's Services.
    pub fn services(&self) -> &Services {
        &self.services
    }

    /// The node's address.
    pub fn host_ip(&self) -> IpAddr {
        self.config.host_ip
    }

    /// The node's published address: [`host_ip`](Self::host_ip), or an address that only the machine and its pods can
    /// reach.
    pub fn node_ip(&self) -> IpAddr {
        self.config.node_ip()
    }

    /// Fetches the labels of this node's Node. Returns `None` if it is not registered, or there is no leader.
    pub async fn labels(&self) -> Option<std::collections::BTreeMap<String, String>> {
        self.control.node_labels().await.ok()
    }

    /// Records a warning event for this node.
    pub fn warn(&self, reason: &'static str, message: String) {
        self.recorder.node(EventType::Warning, reason, message);
    }

    /// Fetches new tokens for all pods now. Call it when a change of the signing key may have invalidated them.
    pub fn renew_tokens(&self) {
        self.volumes.request_refresh();
    }

    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Writes the pods' queued assignments and statuses. Blocks. Call it after stopping the agent's tree.
    pub fn flush(&self) {
        self.layout.flush();
    }

    /// Describes the fault of the agent's disk, if it hangs or fails.
    pub fn disk_fault(&self) -> Option<String> {
        self.node.disk_health.fault().map(|fault| fault.message)
    }

    /// Describes each of the node's disks that is running out of space or inodes.
    pub fn filling_disks(&self) -> Vec<String> {
        self.node.filling_disks.lock().clone()
    }

    /// The pressures that keep new pods away.
    pub fn pressures(&self) -> BTreeSet<eviction::Pressure> {
        self.node.pressures()
    }

    /// The lease file that fences exclusive pods while the agent is stalled. The task that renews the node's lease
    /// updates it.
    pub fn lease(&self) -> Arc<LeaseFile> {
        self.leases.node.clone()
    }

    /// Whether any pod that is fenced by the node's lease is assigned here.
    pub fn exclusive(&self) -> watch::Receiver<bool> {
        self.assignments.exclusive()
    }

    /// The address of the node's DNS server, or `None` if it has not started.
    pub fn resolver(&self) -> Option<SocketAddr> {
        self.services.dns()
    }

    /// Whether a Service at the cluster's DNS address has endpoints, which pods must use instead of the node's server.
    pub fn is_dns_replaced(&self) -> bool {
        self.services.is_dns_replaced()
    }

    /// The filter that enforces NetworkPolicies on the node's pods.
    pub fn policies(&self) -> Option<&PolicyFilter> {
        self.config.policies.as_ref()
    }

    /// The host ports of the node's isolated pods, each represented as a Service port.
    pub fn host_service_ports(&self) -> Vec<ServicePort> {
        let isolated = |known: &Assignment| known.ip.filter(|ip| !ip.is_loopback());
        let pods = self.assignments.all().into_iter().filter_map(|known| Some((isolated(&known)?, known)));
        pods.flat_map(|(ip, known)| {
            pod_setup::host_ports(&known.pod).into_iter().map(move |port| port.service_port(ip))
        })
        .collect()
    }

    /// The configured ports of the node's Ingress.
    pub fn ingress_ports(&self) -> phalanx_api::ingress::IngressPorts {
        self.config.ingress
    }

    /// Whether the node listens on its Ingress ports.
    pub fn serves_ingress(&self) -> bool {
        self.node.openings.state().is_some_and(|state| state.is_ok())
    }

    /// How the agent connects to its pods.
    pub fn pod_reach(&self) -> &PodReach {
        &self.config.pod_reach
    }

    /// The image store and network of isolated pods, if the node supports them.
    pub fn isolated(&self) -> Option<Arc<Isolated>> {
        self.config.isolated.clone()
    }

    /// The path of an isolated pod's network namespace, while it exists.
    pub async fn network_namespace(&self, uid: &str) -> Option<PathBuf> {
        let known = self.assignments.find(uid)?;
        self.runtime_of(&known.pod)?.find_sandbox(&self.layout.sandbox(uid)).await?.network_namespace
    }

    /// Removes the networks that CNI plugins created for pods of earlier agents. Call it before the tree starts.
    pub async fn collect_networks(&self) {
        if let Some(plugins) = self.plugins() {
            plugins.collect(|uid| self.assignments.find(uid).is_some()).await;
        }
    }

    /// Removes what earlier agents left of isolated pods that no longer exist, and of pods whose runtime has changed.
    /// Blocks. Call it only while the tree is not running.
    pub fn remove_leftovers(&self) {
        self.kill_pods_of_other_runtimes();
        #[cfg(feature = "containers")]
        if self.config.isolated.is_some() {
            let found = phalanx_runtime::oci::remove_leftovers(&self.cgroup(), &self.layout.containers());
            if !found.is_empty() {
                tracing::info!(groups = found.len(), "removed leftover cgroups of pods");
            }
        }
    }

    /// Stops all containers of this node, for a machine that is being switched off. SIGKILL follows SIGTERM after the
    /// pod's grace period, capped at `grace`.
    ///
    /// Stop the agent's tree first, or it restarts the containers. The pods stay assigned and run again at the next
    /// start.
    pub async fn stop_containers(&self, grace: Duration) {
        leftovers::stop_containers(&self.assignments, &self.runtimes, self.plugins(), grace).await;
        // After the containers, which may resolve names until they end.
        self.services.stop_data_plane().await;
        self.remove_leftovers();
        self.volumes.drivers.release_all().await;
        if let Some(added) = phalanx_runtime::added::runtime() {
            added.kill_pods(&self.cgroup(), self.layout.root());
        }
        // As after a power failure, the contents are fetched again at the next start.
        volumes::memory::forget(self.layout.root());
    }

    /// Stops all pods in parallel, each within its grace period or at once, because the node is about to stop. They
    /// stay assigned and run again at the next start.
    ///
    /// Returns the pods that are still running. Call it repeatedly until none is left.
    pub fn halt(&self, system: &System, at_once: bool) -> Vec<Ending> {
        self.node.begin_halt();
        self.halt.order(at_once);
        let mut left = BTreeSet::new();
        let runs = |container: &Arc<dyn Container>| container.wait().now_or_never().is_none();
        let running = self.running_containers.running().into_iter().filter(|(_, container)| runs(container));
        let running: BTreeSet<String> = running.map(|((uid, _), _)| uid).collect();
        for known in self.assignments.all() {
            // A full mailbox already holds a `Wake`, and a starting actor checks for a halt anyway.
            let _ = system.named::<PodActor>(&format!("agent/pods/{}", known.key())).tell(Wake);
            if running.contains(known.uid()) {
                let grace_seconds = if at_once { 0 } else { own_grace(&known.pod) };
                let (namespace, name) = (known.namespace().to_owned(), known.name().to_owned());
                left.insert(Ending { namespace, name, grace_seconds });
            }
        }
        left.into_iter().collect()
    }

    /// After a [`halt`](Self::halt), waits briefly until the pods' final statuses are on disk. Call it before stopping
    /// the agent's tree.
    pub async fn halted(&self, system: &System) {
        if self.halt.is_ordered() {
            halt::kept(system, &self.assignments).await;
        }
    }

    /// Waits until the control plane has the final statuses too; otherwise it would consider the pods lost with their
    /// node. This may never finish, so apply a timeout.
    pub async fn halt_told(&self, system: &System) {
        self.halted(system).await;
        self.board.delivered().await;
    }

    /// Kills one or all containers of a pod to simulate a crash, and returns their names. The restart policy decides
    /// what follows.
    pub async fn crash(&self, namespace: &str, pod: &str, container: Option<&str>) -> Vec<String> {
        let all = self.assignments.all();
        let Some(known) = all.iter().find(|known| known.namespace() == namespace && known.name() == pod) else {
            return Vec::new();
        };
        let mut killed = Vec::new();
        for ((uid, name), running) in self.running_containers.running() {
            let is_meant = uid == known.uid() && container.is_none_or(|wanted| wanted == name);
            if is_meant && running.kill().await.is_ok() {
                killed.push(name);
            }
        }
        killed
    }

    /// Stops all pods in order. Without other nodes, pods that always restart run again at the next start.
    pub async fn shut_down(&self, system: &System, grace: ShutdownGrace, others: OtherNodes) -> ShutdownReport {
        shutdown::shut_down(self, system, grace, others).await
    }

    /// Like [`Agent::shut_down`], but first keeps the ready pods of ReplicaSets running until they are replaced, for at
    /// most `handover`. That time is part of `grace`.
    pub async fn drain(&self, system: &System, grace: Duration, handover: Duration) {
        shutdown::drain(self, system, grace, handover).await;
    }

    /// Updates the images in the node's status now.
    pub async fn report_images(&self) {
        let images = self.images.clone();
        let _ = phalanx_sys::spawn_blocking(move || images.list()).await;
    }

    /// The pods that are assigned to this node.
    pub fn assigned_pods(&self) -> Vec<Arc<Pod>> {
        self.assignments.all().into_iter().map(|known| known.pod).collect()
    }

    /// Removes unused images: all of them with `all`, otherwise only while the disk is too full.
    pub async fn collect_images(&self, all: bool) {
        self.images.collect(all).await;
    }

    /// The node's current resource usage. Takes half a second if it was not requested in the last minute.
    pub async fn usage(&self) -> NodeUsage {
        self.summaries.meter.usage().await
    }

    /// The machine's resource usage in the last hour.
    pub fn past_usage(&self) -> Vec<PastUsage> {
        self.summaries.meter.past.all()
    }

    /// The current usage in the format of the kubelet's `Summary`. Takes at most about two seconds.
    pub async fn summary(&self) -> Value {
        self.summaries.summary().await
    }

    /// Opens the log of a pod's container.
    pub fn open_logs(
        &self,
        namespace: &str,
        pod: &str,
        request: LogRequest,
    ) -> Result<impl Stream<Item = io::Result<Bytes>> + Send + use<>, LogError> {
        logs::open_logs(&self.assignments, &self.log_watcher, namespace, pod, request)
    }

    /// Runs a command in a container, after any pause for a backup. The command ends with the session.
    pub async fn open_exec(&self, pod: &PodRef, name: &str, request: ExecRequest) -> Result<Session, StreamError> {
        let uid = self.running_containers.local_uid(pod);
        let _hold = self.thawed(&uid).await;
        self.running_containers.open_exec(pod, name, request).await
    }

    /// Connects to the main process of a container.
    pub async fn attach(&self, pod: &PodRef, name: &str) -> Result<Session, StreamError> {
        self.running_containers.attach(pod, name).await
    }

    /// Connects to a port of a pod.
    pub async fn dial(&self, pod: &PodRef, port: u16) -> Result<TcpStream, StreamError> {
        self.running_containers.dial(pod, port).await
    }

    /// Sets how to connect to a port from inside an isolated pod's network namespace. Without it, the pod's address is
    /// used. Only the first call has an effect.
    pub fn dial_pods_with(&self, dialer: PodDialer) {
        self.running_containers.dial_pods_with(dialer);
    }
}

/// Helpers for the Pod and Container actors.
impl Agent {
    /// The runtime of a pod, if this node has it.
    pub(crate) fn runtime_of(&self, pod: &Pod) -> Option<Arc<dyn Runtime>> {
        self.assignments.runtime_of(&self.runtimes, pod)
    }

    /// See [`PodAddresses::assign`].
    pub(crate) fn assign_address(&self, pod: &Pod) -> Option<IpAddr> {
        self.addresses.assign(pod, self.runtime_of(pod).is_some_and(|of| of.isolates()))
    }

    pub(crate) fn own_ips(&self, known: &Assignment) -> Vec<IpAddr> {
        self.addresses.own(known)
    }

    /// The addresses in a pod's status.
    #[doc(hidden)]
    pub fn pod_ips(&self, uid: &str) -> Vec<IpAddr> {
        self.addresses.of(uid)
    }

    pub(crate) fn keep_plugin_ips(&self, uid: &str, ips: Vec<IpAddr>) {
        self.addresses.keep_from_plugins(uid, ips);
    }

    pub(crate) fn replace_address(&self, uid: &str) {
        self.addresses.replace(uid);
    }

    pub(crate) fn plugins(&self) -> Option<&PluginNetworks> {
        self.config.plugins()
    }

    pub(crate) fn memory_capacity_bytes(&self) -> i64 {
        self.node.capacity().get("memory").map_or(0, phalanx_pods::requests::whole)
    }

    pub(crate) fn facts(&self, pod_ips: Vec<IpAddr>) -> NodeFacts {
        self.node.facts(pod_ips)
    }

    pub(crate) fn remove_content(&self, of: &Assignment) {
        housekeeping::remove_content(of, &self.layout, &self.volumes);
    }

    /// The node's cgroup, relative to the root of each hierarchy. It is derived from the directory, because other nodes
    /// on the machine may have the same name.
    pub(crate) fn cgroup(&self) -> PathBuf {
        cgroup_of(self.layout.root())
    }
}

/// The child spec of a stateless actor: each incarnation starts as a clone of `actor`.
fn child<A: Actor + Clone + Send + Sync>(id: &str, actor: A) -> ChildSpec {
    ChildSpec::actor(id, move || actor.clone()).backoff(Backoff::default()).placement(POD_THREAD)
}

/// Like [`child`], for an actor that must keep working while the disk hangs.
fn urgent<A: Actor + Clone + Send + Sync>(id: &str, actor: A) -> ChildSpec {
    child(id, actor).placement(URGENT_THREAD)
}

/// The backoff between retries of a remote call.
const RETRY_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(50), Duration::from_secs(5));
