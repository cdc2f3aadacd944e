//! Describes this machine as a Node object, and contains the actor that keeps its status up to date.
//!
//! All values are read from the system, and unknown ones are omitted. Node liveness is decided elsewhere, by the lease
//! in `phalanx_failover`.
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints, NodeRuntimeHandler, NodeSpec, NodeStatus,
    NodeSystemInfo,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use phalanx_actors::{Actor, Ctx, Exit};
use tokio::sync::{Notify, watch};

use super::ControlPlaneError;
use super::control_plane::{ControlPlane, EventType};
use super::devices::Plugins;
use super::disk::Layout;
use super::disk::health::DiskHealth;
use super::env::NodeFacts;
use super::eviction::{Pressure, Pressures};
use super::images::Images;
use super::ingress::Openings;
use super::report::Recorder;
use super::status::kube_time;
use super::tasks;
use super::volumes::csi::Drivers;
use super::{AgentConfig, AgentOptions, Fallback};
pub use phalanx_agent_api::keep_transitions;
use phalanx_api::discovery::go_arch;
use phalanx_api::failover::{CONFIRMS_FEATURE, RANGE_ANSWERS_FEATURE, RESETS_FEATURE};
use phalanx_api::ingress::{INGRESS_LABEL, INGRESS_READY, IngressPorts};
use phalanx_api::meta::{NODE_LABEL_FLAGS, STARTED_BY};
use phalanx_api::runtime_class;
use phalanx_api::service::ANNOUNCED_FEATURE;
use phalanx_api::volume_data;
use phalanx_ingress::CHALLENGES_FEATURE;
use phalanx_network::encryption::POD_TRAFFIC_ENCRYPTED;
use phalanx_network::load_balancer::{Networks, ON_NETWORKS, PUBLIC_ADDRESS_READY};
use phalanx_network::paths::{self, POD_NETWORK_READY};
use phalanx_pods::needs::{CONTAINERS_LABEL, NO_CONTAINERS, Need};
use phalanx_pods::requests::RECENT_PRESSURE;
use phalanx_runtime::Runtimes;
use phalanx_runtime::privileges::Feature;

/// The reported kubelet version: the Kubernetes version that the agent implements, and the Phalanx version.
pub const KUBELET_VERSION: &str = concat!("v1.36.0+phalanx", ".", env!("CARGO_PKG_VERSION"));
/// The interval between status checks. The status is reported when it changes, and at least every [`HEARTBEAT_MS`].
const POLL_MS: u64 = 10_000;
/// kubelet's `nodeStatusReportFrequency`.
const HEARTBEAT_MS: u64 = 300_000;
/// A buffer size above that of `/proc/meminfo`. A larger file takes a second read.
const MEMINFO_BYTES: usize = 4_096;

fn first_line(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default().lines().next().unwrap_or_default().trim().to_owned()
}

/// A field of `/proc/meminfo`.
pub(super) fn meminfo_bytes(field: &str) -> Option<u64> {
    bytes_in(&meminfo()?, field)
}

/// Reads all of `/proc/meminfo`. The file reports a size of zero, so without preallocation it would be read in many
/// small pieces.
pub(super) fn meminfo() -> Option<String> {
    let mut text = String::with_capacity(MEMINFO_BYTES);
    File::open("/proc/meminfo").ok()?.read_to_string(&mut text).ok()?;
    Some(text)
}

/// Parses one field. `procfs` is not used because it fails if any field that it knows is missing, as on sandbox
/// kernels.
pub(super) fn bytes_in(meminfo: &str, field: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
}

fn os_image() -> String {
    let text = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let name = text.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.map_or_else(|| std::env::consts::OS.to_owned(), |name| name.trim_matches('"').to_owned())
}

/// The operating system under Go's name, which Kubernetes uses.
fn operating_system() -> &'static str {
    match std::env::consts::OS {
        "macos" => "darwin",
        other => other,
    }
}

/// The machine's CPUs and memory, and the size of the disk that `disk` is on.
pub(super) fn machine_capacity(disk: &Path) -> BTreeMap<String, Quantity> {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let mut capacity = BTreeMap::from([("cpu".to_owned(), Quantity(cpus.to_string()))]);
    if let Some(bytes) = crate::kernel::memory_bytes() {
        capacity.insert("memory".to_owned(), Quantity(format!("{}Ki", bytes / 1024)));
    }
    if let Ok(disk) = rustix::fs::statvfs(disk) {
        let bytes = disk.f_blocks * disk.f_frsize;
        capacity.insert("ephemeral-storage".to_owned(), Quantity(format!("{}Ki", bytes / 1024)));
    }
    capacity
}

/// The node's properties and reported state.
pub(crate) struct NodeInfo {
    config: Arc<AgentConfig>,
    pub(super) options: AgentOptions,
    pub(super) runtimes: Runtimes,
    images: Arc<Images>,
    devices: Arc<Plugins>,
    storage: Arc<Drivers>,
    /// A path on the disk that pods use.
    disk: PathBuf,
    pub(super) disk_health: Arc<DiskHealth>,
    /// The current and recent pressures, from the `eviction` actor.
    pub(super) pressures: watch::Sender<Pressures>,
    /// The warnings about filling disks, from the same actor.
    pub(super) filling_disks: Mutex<Vec<String>>,
    pub(super) openings: Arc<Openings>,
    /// Notified when a registration may have overwritten a newer status.
    overwritten: Notify,
    /// Whether pod traffic passes between this node and others, once that is known.
    pub(super) pod_paths: watch::Sender<Option<paths::Condition>>,
    /// `None` while the cluster does not encrypt pod traffic.
    pub(super) pod_encryption: watch::Sender<Option<paths::Condition>>,
    shutdown_began: OnceLock<Timestamp>,
    /// Whether the node is about to stop together with its pods.
    halts: watch::Sender<bool>,
}

impl NodeInfo {
    pub(super) fn new(
        config: Arc<AgentConfig>,
        options: AgentOptions,
        runtimes: Runtimes,
        images: Arc<Images>,
        devices: Arc<Plugins>,
        storage: Arc<Drivers>,
        layout: Layout,
    ) -> Self {
        Self {
            config,
            options,
            runtimes,
            images,
            devices,
            storage,
            disk: layout.root().to_owned(),
            disk_health: Arc::new(DiskHealth::new(layout)),
            pressures: watch::Sender::default(),
            filling_disks: Mutex::default(),
            openings: Arc::default(),
            overwritten: Notify::new(),
            pod_paths: watch::Sender::default(),
            pod_encryption: watch::Sender::default(),
            shutdown_began: OnceLock::new(),
            halts: watch::Sender::default(),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.config.node
    }

    /// Records that the machine is shutting down, and returns since when.
    pub(super) fn begin_shutdown(&self) -> Timestamp {
        *self.shutdown_began.get_or_init(Timestamp::now)
    }

    /// Whether the machine is shutting down.
    pub(super) fn is_shutting_down(&self) -> bool {
        self.shutdown_began.get().is_some()
    }

    /// Records that the node is about to stop together with its pods, so that their replacements are scheduled
    /// elsewhere.
    pub(super) fn begin_halt(&self) {
        self.halts.send_if_modified(|halts| !std::mem::replace(halts, true));
    }

    pub(super) fn pressures(&self) -> BTreeSet<Pressure> {
        self.pressures.borrow().current.clone()
    }

    /// Whether `phalanx up` or an embedding program has started the node.
    pub(super) fn shares_its_machine(&self) -> bool {
        self.config.labels.contains_key(STARTED_BY)
    }

    /// The Node object to register.
    pub(super) fn object(&self) -> Node {
        let config = &self.config;
        let mut labels = self.options.labels.clone();
        let flags: Vec<String> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let annotations = (!flags.is_empty()).then(|| BTreeMap::from([(NODE_LABEL_FLAGS.to_owned(), flags.join(","))]));
        labels.extend(config.labels.clone());
        for (key, value) in [
            ("kubernetes.io/hostname", &*config.node),
            ("kubernetes.io/os", operating_system()),
            ("kubernetes.io/arch", go_arch()),
            // Older charts select these, and the kubelet still sets them.
            ("beta.kubernetes.io/os", operating_system()),
            ("beta.kubernetes.io/arch", go_arch()),
            ("phalanx.dev/runtime", self.runtimes.default_name()),
            // The control plane sends Ingress certificates only to nodes with this label.
            (INGRESS_LABEL, if config.ingress == IngressPorts::Off { "false" } else { "true" }),
        ] {
            labels.insert(key.to_owned(), value.to_owned());
        }
        for runtime in self.runtimes.names().filter(|name| self.options.offers(name)) {
            labels.insert(format!("{}{runtime}", runtime_class::NODE_LABEL_PREFIX), "true".to_owned());
        }
        if self.options.fallback == Some(Fallback::Refused) {
            labels.insert(CONTAINERS_LABEL.to_owned(), "false".to_owned());
        }
        let network = config.isolated.as_ref().map(|isolated| &isolated.network);
        let ranges: Vec<String> =
            network.into_iter().flat_map(|of| of.ranges()).map(|range| range.to_string()).collect();
        let mut node = Node {
            metadata: ObjectMeta {
                name: Some(config.node.clone()),
                labels: Some(labels),
                annotations,
                ..ObjectMeta::default()
            },
            spec: Some(NodeSpec {
                taints: (!config.taints.is_empty()).then(|| config.taints.clone()),
                provider_id: self.options.provider_id.clone(),
                pod_cidr: ranges.first().cloned(),
                pod_cidrs: (!ranges.is_empty()).then_some(ranges),
                ..NodeSpec::default()
            }),
            status: Some(self.status()),
        };
        tasks::advertised(&self.runtimes).write_to(&mut node);
        let volumes = self.options.volume_directory.as_ref().and_then(|directory| directory.to_str());
        volume_data::annotate(&mut node.metadata, volume_data::NODE_DIRECTORY, volumes.map(str::to_owned));
        node
    }

    pub(super) fn capacity(&self) -> BTreeMap<String, Quantity> {
        let mut capacity = machine_capacity(&self.disk);
        capacity.insert("pods".to_owned(), Quantity(self.config.pods_max.to_string()));
        capacity.extend(self.config.capacity.iter().map(|(name, value)| (name.clone(), Quantity(value.clone()))));
        let devices = self.devices.amounts().into_iter();
        capacity.extend(devices.map(|(name, (all, _))| (name, Quantity(all.to_string()))));
        capacity
    }

    /// The allocatable resources: the capacity less what is reserved, counting only healthy devices.
    pub(crate) fn allocatable(&self) -> BTreeMap<String, Quantity> {
        let mut allocatable = self.options.reserved.allocatable(self.capacity(), &self.config.eviction);
        let devices = self.devices.amounts().into_iter();
        allocatable.extend(devices.map(|(name, (_, usable))| (name, Quantity(usable.to_string()))));
        allocatable
    }

    /// The downward API values for a pod with these addresses.
    pub(crate) fn facts(&self, pod_ips: Vec<IpAddr>) -> NodeFacts {
        NodeFacts {
            node_name: self.config.node.clone(),
            host_ip: self.config.node_ip().to_string(),
            pod_ips,
            allocatable: self.allocatable(),
        }
    }

    /// The node's status now.
    pub(super) fn status(&self) -> NodeStatus {
        let address = |kind: &str, address: String| NodeAddress { type_: kind.to_owned(), address };
        NodeStatus {
            addresses: Some(vec![
                address("InternalIP", self.config.node_ip().to_string()),
                address("Hostname", self.config.node.clone()),
            ]),
            allocatable: Some(self.allocatable()),
            capacity: Some(self.capacity()),
            conditions: Some(self.conditions()),
            declared_features: Some(
                [CHALLENGES_FEATURE, ANNOUNCED_FEATURE, CONFIRMS_FEATURE, volume_data::PAUSES_FEATURE]
                    .into_iter()
                    .chain([volume_data::SETS_FEATURE, volume_data::MOMENT_FEATURE])
                    .chain(self.options.completes_resets.then_some(RESETS_FEATURE))
                    .chain(self.answers_in_range().then_some(RANGE_ANSWERS_FEATURE))
                    .map(str::to_owned)
                    .collect(),
            ),
            node_info: Some(NodeSystemInfo {
                architecture: go_arch().to_owned(),
                boot_id: phalanx_sys::boot_id(),
                container_runtime_version: format!("{}://{}", self.runtimes.default_name(), env!("CARGO_PKG_VERSION")),
                kernel_version: first_line("/proc/sys/kernel/osrelease"),
                kube_proxy_version: String::new(),
                kubelet_version: KUBELET_VERSION.to_owned(),
                machine_id: first_line("/etc/machine-id"),
                operating_system: operating_system().to_owned(),
                os_image: os_image(),
                system_uuid: first_line("/etc/machine-id"),
                ..NodeSystemInfo::default()
            }),
            daemon_endpoints: self
                .config
                .kubelet_port
                .map(|port| NodeDaemonEndpoints { kubelet_endpoint: Some(DaemonEndpoint { port: port.into() }) }),
            images: Some(self.images.largest()).filter(|images| !images.is_empty()),
            runtime_handlers: Some(
                self.runtimes
                    .names()
                    .filter(|name| self.options.offers(name))
                    .map(|name| NodeRuntimeHandler { name: Some(name.to_owned()), ..NodeRuntimeHandler::default() })
                    .collect(),
            ),
            volumes_in_use: self.storage.in_use(),
            ..NodeStatus::default()
        }
    }

    /// Plugins manage the pod range themselves, and that of a rootless node is apart from the machine's network.
    fn answers_in_range(&self) -> bool {
        let has_own_range = self.config.isolated.as_ref().is_some_and(|isolated| !isolated.network.plugins);
        has_own_range && !self.config.pod_reach.is_apart()
    }

    fn conditions(&self) -> Vec<NodeCondition> {
        let pressures = self.pressures.borrow().clone();
        let now = kube_time(Timestamp::now());
        let condition = |kind: &str, holds: bool, reason: &str, message: &str| NodeCondition {
            type_: kind.to_owned(),
            status: if holds { "True" } else { "False" }.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_heartbeat_time: Some(now.clone()),
            last_transition_time: Some(now.clone()),
        };
        let pressure = |kind: Pressure, yes: (&str, &str), no: (&str, &str)| {
            let holds = pressures.current.contains(&kind);
            let (reason, message) = match holds {
                true => yes,
                false if pressures.recent.contains(&kind) => {
                    (RECENT_PRESSURE, "the pressure has ended, but new pods still prefer other nodes")
                }
                false => no,
            };
            condition(kind.condition(), holds, reason, message)
        };
        let ingress = self.openings.state().map(|state| match state {
            Ok(at) => condition(INGRESS_READY, true, "Listening", &at),
            Err(why) => condition(INGRESS_READY, false, "CannotListen", &why),
        });
        let isolates = self.runtimes.select(None).is_some_and(|default| default.isolates());
        let mut conditions = vec![
            pressure(
                Pressure::Memory,
                ("KubeletHasInsufficientMemory", "kubelet has insufficient memory available"),
                ("KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
            ),
            match self.disk_health.fault() {
                // This condition only keeps new pods away. `Ready=False` would also evict the running ones.
                Some(fault) => condition(Pressure::Disk.condition(), true, fault.reason, &fault.message),
                None => pressure(
                    Pressure::Disk,
                    ("KubeletHasDiskPressure", "kubelet has disk pressure"),
                    ("KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
                ),
            },
            pressure(
                Pressure::Pid,
                ("KubeletHasInsufficientPID", "kubelet has insufficient PID available"),
                ("KubeletHasSufficientPID", "kubelet has sufficient PID available"),
            ),
            match (&self.config.not_isolated, &self.config.isolated) {
                (Some(why), _) if isolates => condition("PodsIsolated", false, "Refused", why),
                (Some(why), _) => {
                    let reason = match self.options.fallback {
                        Some(Fallback::Refused) => NO_CONTAINERS,
                        Some(Fallback::Kept) => "Fallback",
                        None => "PlainProcesses",
                    };
                    condition("PodsIsolated", false, reason, why)
                }
                (None, Some(_)) => {
                    let reason = if self.config.pod_reach.is_apart() { "Rootless" } else { "Isolated" };
                    let limits = self.config.privileges.lack(Feature::Limits).is_none();
                    let own = if limits { "networks, files and limits" } else { "networks and files" };
                    condition("PodsIsolated", true, reason, &format!("pods have their own {own}"))
                }
                (None, None) => condition("PodsIsolated", false, "OtherRuntimes", "an embedding program runs the pods"),
            },
        ];
        // `NetworkUnavailable` is not used: if a firewall blocked all paths, its taint would leave no node for any pod.
        if let Some(paths) = &*self.pod_paths.borrow() {
            conditions.push(condition(POD_NETWORK_READY, paths.is_ready, paths.reason, &paths.message));
        }
        if let Some(state) = &*self.pod_encryption.borrow() {
            conditions.push(condition(POD_TRAFFIC_ENCRYPTED, state.is_ready, state.reason, &state.message));
        }
        conditions.extend(self.openings.public().map(|state| match state {
            Ok(()) => condition(PUBLIC_ADDRESS_READY, true, "CanHold", "the server can hold the public address"),
            Err(why) => condition(PUBLIC_ADDRESS_READY, false, "CannotHold", &why),
        }));
        // A node that can announce load balancer addresses reports its networks.
        let can_answer = self.config.isolated.is_some() && !self.config.pod_reach.is_apart();
        if let Some(networks) = can_answer.then(Networks::here).and_then(Result::ok) {
            conditions.push(condition(ON_NETWORKS, true, "Attached", &networks.to_string()));
        }
        for (feature, kind, reason) in [
            (Feature::Limits, "PodsLimited", "NoControlGroups"),
            (Feature::Users, Need::Users.condition(), "NoSubordinateIds"),
            (Feature::Machine, Need::Machine.condition(), "NotRoot"),
            (Feature::Landlock, Need::Landlock.condition(), "NoLandlock"),
        ] {
            conditions.extend(self.config.privileges.lack(feature).map(|why| condition(kind, false, reason, why)));
        }
        conditions.extend(self.config.not_isolated.as_ref().map(|why| match isolates {
            // Pods scheduled here would only wait.
            true => condition("NetworkUnavailable", true, "PodsNotIsolated", why),
            false => {
                let why = "pods on this node run as plain processes without isolation";
                condition(Need::Landlock.condition(), false, "PlainProcesses", why)
            }
        }));
        conditions.push(match self.is_shutting_down() || *self.halts.borrow() {
            true => condition("Ready", false, "KubeletNotReady", phalanx_pods::NODE_SHUTTING_DOWN),
            false => condition("Ready", true, "KubeletReady", "kubelet is posting ready status"),
        });
        ingress.into_iter().chain(conditions).collect()
    }
}

/// Reports the node's status to the control plane.
#[derive(Clone)]
pub struct NodeActor {
    pub(crate) node: Arc<NodeInfo>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) control: Arc<dyn ControlPlane>,
}

impl NodeInfo {
    /// Registers the node. That also writes its status, which the actor reports again if it has changed meanwhile.
    pub(super) async fn register(&self, control: &dyn ControlPlane) -> Result<(), ControlPlaneError> {
        let node = self.object();
        let sent = node.status.clone().unwrap_or_default();
        let registered = control.register(node).await;

        if has_significant_change(&self.status(), &sent) {
            self.overwritten.notify_one();
        }
        registered
    }
}

impl Actor for NodeActor {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        for runtime in self.node.runtimes.all() {
            if let Some(trouble) = runtime.trouble() {
                ctx.spawn(report_runtime_state(self.recorder.clone(), runtime.name(), trouble));
            }
        }
        let disk_health = self.node.disk_health.clone();
        let mut disk_faults = disk_health.subscribe();
        ctx.spawn(async move { disk_health.monitor().await });
        let (node, control) = (self.node.clone(), self.control.clone());
        ctx.spawn(async move {
            let mut reported: Option<(tokio::time::Instant, NodeStatus)> = None;
            let (mut pressures, mut halts) = (node.pressures.subscribe(), node.halts.subscribe());
            let (mut pod_paths, mut pod_encryption) = (node.pod_paths.subscribe(), node.pod_encryption.subscribe());
            let mut advertised = tasks::advertised(&node.runtimes);
            let mut is_overwritten = false;
            loop {
                // Report at once any change that should move pods or clients elsewhere.
                tokio::select! {
                    () = tokio::time::sleep(Duration::from_millis(POLL_MS)) => {}
                    _ = pressures.changed() => {}
                    _ = disk_faults.changed() => {}
                    _ = halts.changed() => {}
                    _ = pod_paths.changed() => {}
                    _ = pod_encryption.changed() => {}
                    () = node.openings.changed() => {}
                    () = node.overwritten.notified() => is_overwritten = true,
                    () = node.devices.changed() => {}
                    () = node.images.changed() => {}
                    () = node.storage.released() => {}
                }
                // A program may register tasks while its node runs.
                let current = tasks::advertised(&node.runtimes);
                if current != advertised && node.register(&*control).await.is_ok() {
                    advertised = current;
                }
                let mut status = node.status();
                let due = match &reported {
                    None => true,
                    Some((at, before)) => {
                        keep_transitions(&mut status, before);
                        at.elapsed() >= Duration::from_millis(HEARTBEAT_MS) || has_significant_change(&status, before)
                    }
                };
                if due || is_overwritten {
                    match control.node_status(node.name(), status.clone()).await {
                        Ok(()) => {
                            reported = Some((tokio::time::Instant::now(), status));
                            is_overwritten = false;
                        }
                        Err(error) => tracing::debug!(%error, "the node's status could not be reported"),
                    }
                }
            }
        });
        Ok(())
    }
}

/// Records an event when a runtime becomes unavailable, and another when it recovers.
async fn report_runtime_state(
    recorder: Arc<Recorder>,
    runtime: &'static str,
    mut trouble: watch::Receiver<Option<String>>,
) {
    while trouble.changed().await.is_ok() {
        let (kind, reason, message) = match trouble.borrow_and_update().clone() {
            Some(why) => {
                let message =
                    format!("{why}. Pods of the runtime {runtime} keep running, but none can start or stop meanwhile");
                (EventType::Warning, "ContainerRuntimeNotReady", message)
            }
            None => (EventType::Normal, "ContainerRuntimeReady", format!("The runtime {runtime} is available again")),
        };
        recorder.node(kind, reason, message);
    }
}

fn has_significant_change(status: &NodeStatus, before: &NodeStatus) -> bool {
    let states = |of: &NodeStatus| -> Vec<(String, String, Option<String>)> {
        of.conditions.iter().flatten().map(|of| (of.type_.clone(), of.status.clone(), of.message.clone())).collect()
    };
    states(status) != states(before)
        || status.capacity != before.capacity
        || status.allocatable != before.allocatable
        || status.addresses != before.addresses
        || status.images != before.images
        || status.volumes_in_use != before.volumes_in_use
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_status_that_changes_during_a_registration_is_reported_again() {
        let dir = tempfile::tempdir().unwrap();
        let control = Arc::new(crate::volumes::tests::Objects::default());
        let runtimes = Runtimes::new(Arc::new(phalanx_runtime::sim::SimRuntime::default()));
        let agent = crate::Agent::new(AgentConfig::new("n1", dir.path()), runtimes, control.clone()).unwrap();
        let node = &agent.node;
        let is_overwritten = || futures::FutureExt::now_or_never(node.overwritten.notified()).is_some();

        node.register(&*control).await.unwrap();
        assert!(!is_overwritten());

        let (registered, ()) = futures::join!(node.register(&*control), async { node.begin_halt() });
        assert!(registered.is_ok() && is_overwritten());
    }

    #[test]
    fn meminfo_fields_match_by_full_name() {
        let text = "MemTotal:       24683724 kB\nMemFree:        21412780 kB\nHugePages_Total:       0\n";
        let found = ["MemTotal", "MemFree", "Mem", "MemAvailable"].map(|field| bytes_in(text, field));
        assert_eq!(found, [Some(24_683_724 * 1024), Some(21_412_780 * 1024), None, None]);
        assert!(meminfo().is_some_and(|text| text.ends_with('\n')), "all of it is read");
    }

    #[test]
    fn unchanged_condition_keeps_its_transition_time() {
        let status = |second: i64, disk: &str| -> NodeStatus {
            let at = kube_time(Timestamp::from_second(second).expect("a time"));
            let condition = |kind: &str, status: &str| NodeCondition {
                type_: kind.to_owned(),
                status: status.to_owned(),
                last_heartbeat_time: Some(at.clone()),
                last_transition_time: Some(at.clone()),
                ..NodeCondition::default()
            };
            let conditions = vec![condition("Ready", "True"), condition("DiskPressure", disk)];
            NodeStatus { conditions: Some(conditions), ..NodeStatus::default() }
        };
        let mut now = status(20, "True");
        keep_transitions(&mut now, &status(10, "False"));
        let seconds: Vec<_> = now
            .conditions
            .iter()
            .flatten()
            .map(|c| (c.last_heartbeat_time.as_ref(), c.last_transition_time.as_ref()))
            .map(|(beat, turn)| (beat.map(|t| t.0.as_second()), turn.map(|t| t.0.as_second())))
            .collect();
        assert_eq!(seconds, [(Some(20), Some(10)), (Some(20), Some(20))]);
    }
}
