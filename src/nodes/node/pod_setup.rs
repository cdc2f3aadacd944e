//! Prepares what the containers of an isolated pod need: images, volumes, the sandbox and an address. These are set up
//! before the first container starts, adopted by a later agent, recreated if the sandbox is lost, and released after
//! the last container has exited.
//!
//! ```text
//! volumes ─▶ sandbox ─▶ interface ─▶ image ─▶ container        each step is idempotent, and retried if it fails
//! ```
//! Must never decide whether a container runs. Called before each container start, and by the Pod actor at the end.
mod docker;
mod host;
mod image_volumes;
mod limits;
#[cfg(feature = "containers")]
mod pull;
mod renewal;

use std::collections::HashMap;
use std::error::Error;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::{Container, Pod, VolumeMountStatus};
use parking_lot::Mutex;
use tokio::sync::watch;

pub(crate) use self::pull::has_own_images;
use self::pull::is_latest;
use self::renewal::Renewal;
use super::control_plane::EventType;
use super::devices::{Devices, Edits, Plugged};
use super::isolation::{self, ImageDefaults, Machine, Place};
use super::metrics::UserNamespacedStart;
use super::volumes::{Cause, PodFiles, PodVolumes, VolumeError, are_there};
use super::{Agent, RETRY_BACKOFF};
use phalanx_actors::{Retry, Step};
use phalanx_network::Protocol;
use phalanx_network::cni::{Attached, CniError, PluginNetworks, PluginPod};
use phalanx_network::dns::{ResolvConf, hosts};
use phalanx_network::pods::{
    Attachment, Claim, Gate, HostPort, NetworkError, NodeRoute, PodInterfaces, PodNetworkConfig,
};
use phalanx_pods::devices::device_claims;
use phalanx_pods::volumes::claim_of;
use phalanx_runtime::{ContainerSpec, ImageFiles, Mount, Runtime, RuntimeError, capabilities};
use phalanx_sys::errors::in_one_line;

/// The container's stop deadline, once it is set. That cancels an image pull.
type Stop = watch::Receiver<Option<tokio::time::Instant>>;

/// Kubernetes' waiting reason for a container whose pod is not set up yet.
pub(crate) const CREATING: &str = "ContainerCreating";

/// What isolated pods need on this machine in addition to a runtime: images and networking.
#[derive(Debug)]
pub struct Isolated {
    #[cfg(feature = "containers")]
    pub images: phalanx_image::ImageService,
    pub network: PodNetworkConfig,
    /// The CNI plugins, if they create the pods' interfaces instead of `interfaces`.
    pub plugins: Option<PluginNetworks>,
    gate: Option<Gate>,
    interfaces: tokio::sync::OnceCell<PodInterfaces>,
    /// Reserves the cluster's address ranges against other clusters on this machine.
    _claim: Claim,
}

impl Isolated {
    /// Does not change the machine's network until the first pod needs it.
    #[cfg(feature = "containers")]
    pub fn new(
        images: phalanx_image::ImageService,
        network: PodNetworkConfig,
        claim: Claim,
        plugins: Option<PluginNetworks>,
    ) -> Self {
        Self { images, network, plugins, gate: None, interfaces: tokio::sync::OnceCell::new(), _claim: claim }
    }

    /// Restricts which other hosts can connect to pods and cluster IPs.
    #[must_use]
    pub fn behind(self, gate: Option<Gate>) -> Self {
        Self { gate, ..self }
    }

    /// The gate that the node has started with.
    pub fn gate(&self) -> Option<&Gate> {
        self.gate.as_ref()
    }

    /// Returns the manager of the pods' interfaces, and opens it on first use.
    ///
    /// # Errors
    /// The kernel or the user's privileges do not allow it.
    pub async fn interfaces(&self) -> Result<&PodInterfaces, NetworkError> {
        self.interfaces.get_or_try_init(|| PodInterfaces::open_behind(self.network.clone(), self.gate.clone())).await
    }

    /// Sets the other nodes whose pods must be reachable.
    pub async fn set_nodes(&self, nodes: Vec<NodeRoute>) -> Result<(), NetworkError> {
        self.interfaces().await?.set_nodes(nodes).await
    }

    /// Like [`interfaces`](Self::interfaces), but returns `None` instead of opening it.
    pub fn opened(&self) -> Option<&PodInterfaces> {
        self.interfaces.get()
    }
}

/// Why a pod's sandbox or network could not be released.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReleaseError {
    #[error(transparent)]
    Sandbox(#[from] RuntimeError),
    #[error(transparent)]
    Interface(#[from] NetworkError),
    #[error(transparent)]
    Plugins(#[from] CniError),
}

/// An image whose layers can be mounted. It is not removed while this value exists.
pub(crate) struct Image {
    /// The full form of the requested name.
    name: String,
    digest: String,
    /// The `imageID` for a container's status.
    id: String,
    layers: Vec<PathBuf>,
    defaults: ImageDefaults,
    keep_for: KeepFor,
}

/// Keeps an image for as long as a container's directory exists. Blocks.
type KeepFor = Box<dyn Fn(&Path) -> Result<(), RuntimeError> + Send>;

/// Fails for a runtime with its own image store: it builds containers itself, so devices cannot be added.
fn check_device_support(runtime: &dyn Runtime) -> Result<(), RuntimeError> {
    match has_own_images(runtime) {
        true => Err(RuntimeError::Config(format!("the runtime {} does not support devices", runtime.name()))),
        false => Ok(()),
    }
}

/// Wraps an error as an invalid container configuration.
fn unusable(error: impl Error + 'static) -> RuntimeError {
    RuntimeError::Config(in_one_line(&error))
}

/// The shared resources of one isolated pod.
pub(crate) struct Base {
    agent: Arc<Agent>,
    pod: Arc<Pod>,
    /// Locked during setup, so that containers that start together set up only once.
    volumes: tokio::sync::Mutex<Option<Arc<PodVolumes>>>,
    /// The prepared DRA devices. Locked during preparation.
    devices: tokio::sync::Mutex<Option<Arc<Devices>>>,
    /// The image that each container was started from, by name. This is the `imageID` in its status.
    images: Mutex<HashMap<String, String>>,
    /// The `VOLUME` paths that no mount of a Compose pod covers, by container name.
    image_volumes: Mutex<HashMap<String, Vec<VolumeMountStatus>>>,
    /// The volume's image that a container could not get at its last attempt, by container name.
    missing_volume_images: Mutex<HashMap<String, String>>,
    /// The images for the starts after a pause, each with its name in the spec, by container name.
    reserved_images: Mutex<HashMap<String, (String, Image)>>,
    renewal: Renewal,
    pub(crate) user_namespaced: UserNamespacedStart,
}

impl Base {
    pub(crate) fn new(agent: Arc<Agent>, pod: Arc<Pod>) -> Arc<Self> {
        let dir = agent.layout.pod_containers(pod.metadata.uid.as_deref().unwrap_or_default());
        Arc::new(Self {
            agent,
            pod,
            volumes: tokio::sync::Mutex::default(),
            devices: tokio::sync::Mutex::default(),
            images: Mutex::default(),
            image_volumes: Mutex::default(),
            missing_volume_images: Mutex::default(),
            reserved_images: Mutex::default(),
            renewal: Renewal::new(dir.join(".new-sandbox")),
            user_namespaced: UserNamespacedStart::default(),
        })
    }

    fn uid(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or_default()
    }

    /// The current pod. Its labels, annotations and resources may have changed since admission.
    fn present(&self) -> Arc<Pod> {
        let known = self.agent.assignments.find(self.uid());
        known.map_or_else(|| self.pod.clone(), |known| known.allocated_pod())
    }

    /// The pod's own addresses; none on the host's network.
    fn addresses(&self) -> Vec<IpAddr> {
        self.agent.assignments.find(self.uid()).map(|known| self.agent.own_ips(&known)).unwrap_or_default()
    }

    fn isolated(&self) -> Result<&Arc<Isolated>, RuntimeError> {
        let missing = || {
            let why = self.agent.config.not_isolated.as_deref();
            RuntimeError::Config(why.unwrap_or("this node has no image store").to_owned())
        };
        self.agent.config.isolated.as_ref().ok_or_else(missing)
    }

    fn sandbox_dir(&self) -> PathBuf {
        self.agent.layout.sandbox(self.uid())
    }

    fn place<'a>(&'a self, cgroup: &'a Path) -> Place<'a> {
        let capacity = self.agent.memory_capacity_bytes();
        let slot = match self.agent.assignments.find(self.uid()).and_then(|known| known.ip) {
            // The low bits of the address are unique among a cluster's pods on one machine. The high bits separate
            // clusters.
            Some(IpAddr::V4(address)) => (u32::from(address) ^ (u32::from(address) >> 16)) & 0xffff,
            _ => 0,
        };
        Place {
            cgroup,
            sandbox: self.sandbox_dir(),
            memory_capacity_bytes: capacity,
            slot,
            ids: phalanx_sys::ids(),
            seccomp: &self.agent.config.seccomp,
            machine: Machine::detect(),
            domain: &self.agent.config.cluster_dns.domain,
        }
    }

    /// Returns a container's image, and pulls it if necessary. `field` is the container's field path, for events.
    pub(crate) async fn image_of(
        &self,
        container: &Container,
        field: &str,
        runtime: &dyn Runtime,
        stop: &Stop,
    ) -> Result<Image, RuntimeError> {
        self.missing_volume_images.lock().remove(&container.name);
        let name = container.image.clone().unwrap_or_default();
        self.image(name, container.image_pull_policy.as_deref(), field, runtime, stop).await
    }

    /// Gets a container's image for its next start, without a pull if it is here. That start then depends on neither
    /// a registry nor the image policy.
    pub(crate) async fn reserve_image(
        &self,
        container: &Container,
        field: &str,
        runtime: &dyn Runtime,
        stop: &Stop,
    ) -> Result<(), RuntimeError> {
        let name = container.image.clone().unwrap_or_default();
        let policy = container.image_pull_policy.as_deref().filter(|policy| *policy == "Never");
        let image = self.image(name.clone(), policy, field, runtime, stop).await?;
        self.reserved_images.lock().insert(container.name.clone(), (name, image));
        Ok(())
    }

    /// Ends the reservation of a container, and returns the image unless the container now has another.
    pub(crate) fn take_reserved_image(&self, container: &Container) -> Option<Image> {
        let (name, image) = self.reserved_images.lock().remove(&container.name)?;
        (container.image.as_ref() == Some(&name)).then_some(image)
    }

    /// The image of a volume, if the last attempt to create this container failed for lack of it.
    pub(crate) fn missing_volume_image(&self, container: &str) -> Option<String> {
        self.missing_volume_images.lock().get(container).cloned()
    }

    /// Completes a container's runtime spec from its image and the pod's resources.
    pub(crate) async fn complete(
        &self,
        container: &Container,
        image: Image,
        field: &str,
        mut spec: ContainerSpec,
        runtime: &dyn Runtime,
        stop: &Stop,
    ) -> Result<ContainerSpec, RuntimeError> {
        // Again, because the sandbox may have ended during a long pull.
        let mut volumes = self.ready(runtime).await?;
        if !volumes.suffice_for(container) || !are_there(volumes.persistent_paths(container)).await {
            // A volume was unused, or became unavailable while the pod ran. Only containers that mount it wait.
            volumes = self.prepare_volumes().await?;
        }
        let mut mounts = volumes.mounts(container, &spec.env).map_err(unusable)?;
        if has_own_images(runtime) && mounts.iter().any(Mount::is_replicated) {
            let name = runtime.name();
            return Err(RuntimeError::Config(format!("the runtime {name} does not support replicated volumes")));
        }
        let mut images = Vec::new();
        for (source, of) in volumes.images(container) {
            let policy = of.policy.as_deref().or(is_latest(&of.name).then_some("Always"));
            let image = self.image(of.name.clone(), policy, field, runtime, stop).await.inspect_err(|_| {
                self.missing_volume_images.lock().insert(container.name.clone(), of.name.clone());
            })?;
            for mount in mounts.iter_mut().filter(|mount| mount.source == source) {
                mount.image = Some(ImageFiles { id: image.digest.clone(), layers: image.layers.clone() });
            }
            images.push(image);
        }
        let hostname = isolation::host_name(&self.pod, &self.agent.config.cluster_dns.domain)?;
        let working_dir = container.working_dir.as_deref();
        let plugged = self.plugged(container, runtime).await?;
        let env = plugged.env.into_iter().chain(spec.env).collect();
        let start = isolation::start(&image.defaults, spec.command, spec.args, env, working_dir, &hostname);
        if start.command.is_empty() && start.args.is_empty() {
            let why = format!("no command specified: neither {} nor the pod has one", image.name);
            return Err(RuntimeError::not_created(why));
        }
        let cgroup = self.agent.cgroup();
        let layers = image.layers.clone();
        let mut isolation =
            isolation::isolation(&self.present(), container, &image.defaults, layers, mounts, &self.place(&cgroup))?;
        for name in capabilities::ignored(&isolation.privileges) {
            let message = format!("Ignoring {name:?} in capabilities.add, because Linux has no such capability");
            self.agent.recorder.pod(
                &self.pod,
                Some(field.to_owned()),
                EventType::Warning,
                "UnknownCapability",
                message,
            );
        }
        isolation.processes_of = self.target(&container.name)?;
        isolation.block_volumes = volumes.block_volumes(container).map_err(unusable)?;
        let mut env = start.env;
        for edits in self.device_edits(container, runtime).await?.iter().chain(&plugged.edits) {
            edits.apply(&mut isolation, &mut env);
        }
        if let Some(user) = docker::user(&self.pod, has_own_images(runtime))? {
            user.clone_into(&mut isolation.user.image);
        }
        isolation.ulimits = docker::ulimits(&self.pod, &container.name)?;
        if !isolation.ulimits.is_empty() && has_own_images(runtime) {
            let message = "Ignoring the container's ulimits, which need the oci runtime".to_owned();
            self.agent.recorder.pod(&self.pod, Some(field.to_owned()), EventType::Warning, "UlimitsIgnored", message);
        }
        let mut filled = self.keep_image_volumes(&container.name, &mut isolation, runtime).await?;
        filled.extend(docker::filled_mounts(&self.pod, container));
        spec.isolation = Some(isolation);
        (spec.command, spec.args, spec.env) = (start.command, start.args, env);
        spec.working_dir = Some(start.working_dir);
        spec.stop_signal = spec.stop_signal.or_else(|| isolation::stop_signal(&image.defaults));
        if has_own_images(runtime) {
            // Pin the digest, because the tag may have moved by now.
            spec.image.clone_from(&image.digest);
        }
        self.images.lock().insert(container.name.clone(), image.id.clone());
        let dir = spec.dir.clone();
        let kept = phalanx_sys::spawn_blocking(move || {
            std::fs::create_dir_all(&dir).map_err(RuntimeError::io("cannot create", &dir))?;
            if !filled.is_empty() {
                let (file, list) = (dir.join(phalanx_runtime::FILLED_MOUNTS_FILE), serde_json::json!(filled));
                std::fs::write(&file, list.to_string()).map_err(RuntimeError::io("cannot write", &file))?;
            }
            images.iter().chain([&image]).try_for_each(|image| (image.keep_for)(&dir))
        });
        kept.await.map_err(unusable)??;

        // The lock keeps another container from finding a new sandbox meanwhile.
        let _setup = self.volumes.lock().await;
        self.renewal.container_starts().await;
        Ok(spec)
    }

    /// The edits for the container's DRA devices.
    async fn device_edits(&self, container: &Container, runtime: &dyn Runtime) -> Result<Option<Edits>, RuntimeError> {
        let count = device_claims(&self.pod).count();
        if count == 0 {
            return Ok(None);
        }
        check_device_support(runtime)?;
        let failed = |why: String| self.not_yet("FailedPrepareDynamicResources", why);
        let mut known = self.devices.lock().await;
        if known.is_none() {
            let claims = self.agent.control.device_claims(&self.pod).await;
            let claims = claims.map_err(|error| failed(in_one_line(&error)))?;
            if claims.len() < count {
                return Err(failed("a claim of the pod has no devices reserved for it".to_owned()));
            }
            let prepared = self.agent.device_claims.prepare(self.uid(), &claims).await.map_err(failed)?;
            *known = Some(Arc::new(prepared));
        }
        known.as_ref().map(|devices| devices.edits(container)).transpose().map_err(failed)
    }

    /// The environment and edits for the container's device plugin devices.
    async fn plugged(&self, container: &Container, runtime: &dyn Runtime) -> Result<Plugged, RuntimeError> {
        let plugins = &self.agent.device_plugins;
        if plugins.asked(container).is_empty() {
            return Ok(Plugged::default());
        }
        check_device_support(runtime)?;
        let plugged = plugins.prepare(&self.pod, container, &self.agent.assignments).await;
        plugged.map_err(|why| self.not_yet("FailedAllocateDevices", why))
    }

    /// The state directory of the container whose process namespace an ephemeral container joins
    /// (`targetContainerName`).
    fn target(&self, container: &str) -> Result<Option<PathBuf>, RuntimeError> {
        // The ephemeral container was added after admission.
        let known = self.agent.assignments.find(self.uid());
        let spec = known.as_ref().and_then(|known| known.pod.spec.as_ref());
        let ephemeral =
            spec.and_then(|spec| spec.ephemeral_containers.iter().flatten().find(|of| of.name == container));
        let target = ephemeral.and_then(|of| of.target_container_name.as_deref()).filter(|name| !name.is_empty());
        let Some(target) = target else { return Ok(None) };
        let attempt = self.agent.layout.attempts(self.uid(), target).into_iter().next_back();
        let attempt =
            attempt.ok_or_else(|| RuntimeError::Config(format!("unable to find target container {target}")))?;
        Ok(Some(self.agent.layout.attempt(self.uid(), target, attempt)))
    }

    /// The image that a container was started from, by its digest.
    pub(crate) fn image_id(&self, container: &str) -> Option<String> {
        self.images.lock().get(container).cloned()
    }

    /// Returns an image for a container or a volume. A pull can take long, and is canceled when the container must
    /// stop.
    async fn image(
        &self,
        name: String,
        policy: Option<&str>,
        field: &str,
        runtime: &dyn Runtime,
        stop: &Stop,
    ) -> Result<Image, RuntimeError> {
        let mut stop = stop.clone();
        tokio::select! {
            image = self.fetch(name, policy, field, runtime) => image,
            _ = stop.wait_for(Option::is_some) => Err(RuntimeError::Config("the pod is being stopped".to_owned())),
        }
    }

    /// Sets up the pod's volumes, sandbox and addresses. As under a kubelet, a container's environment and image come
    /// later: CNI plugins choose the addresses, and a CSI driver may create a Secret when it mounts a volume.
    pub(crate) async fn set_up(&self, runtime: &dyn Runtime) -> Result<(), RuntimeError> {
        self.check_memory_limits()?;
        self.ready(runtime).await.map(drop)
    }

    /// The path at which the agent can read an `emptyDir` of the pod, or `None` if there is no such volume.
    pub(crate) async fn directory(&self, volume: &str, runtime: &dyn Runtime) -> Result<Option<PathBuf>, RuntimeError> {
        let Some((path, is_inside)) = self.ready(runtime).await?.empty_dir(volume) else { return Ok(None) };
        if !is_inside {
            return Ok(Some(path));
        }
        // A mount made by the sandbox is visible only in its mount namespace.
        let sandbox = runtime.find_sandbox(&self.sandbox_dir()).await.and_then(|sandbox| sandbox.network_namespace);
        let process = sandbox.as_deref().and_then(|of| of.ancestors().nth(2)).map(|process| process.join("root"));
        Ok(Some(process.unwrap_or_default().join(path.strip_prefix("/").unwrap_or(&path))))
    }

    /// Sets up the volumes, sandbox and address that a container needs to start.
    async fn ready(&self, runtime: &dyn Runtime) -> Result<Arc<PodVolumes>, RuntimeError> {
        let mut made = self.volumes.lock().await;
        self.has_init()?;
        // Clear the cache, so that after a failure everything is checked again.
        let known = made.take();
        let _step = if known.is_none() { Step::of_uuid(self.uid(), "volumes, sandbox and address", "") } else { None };
        let mut volumes = match known.clone() {
            Some(volumes) => volumes,
            None => self.prepare_volumes().await?,
        };
        let cgroup = self.agent.cgroup();
        let mut spec = isolation::sandbox(&self.present(), &self.place(&cgroup))?;
        (spec.tmpfs, spec.nfs) = (volumes.tmpfs(), volumes.nfs());
        spec.resources.pids_max = self.agent.pod_pids_max;
        spec.address = self.addresses().first().copied();
        let asked = Instant::now();
        let sandbox = if self.has_begun() {
            self.renewal.create_sandbox(runtime, spec).await
        } else {
            runtime.create_sandbox(spec).await
        };
        // An existing sandbox does not count as an operation.
        if sandbox.as_ref().map_or(true, |sandbox| sandbox.created) {
            self.agent.counts.run_sandbox.ended(asked.elapsed(), sandbox.is_ok());
            if self.pod.spec.as_ref().is_some_and(|spec| spec.host_users == Some(false)) {
                self.user_namespaced.began(&self.agent.counts, sandbox.is_ok());
            }
        }
        let sandbox = sandbox.map_err(|error| match error {
            RuntimeError::Volume { volume, why } => {
                let error = VolumeError::SetUp { volume, cause: Cause::Mount(why) };
                self.not_yet("FailedMount", in_one_line(&error))
            }
            error => self.no_sandbox(&error),
        })?;
        self.has_init()?;
        if sandbox.created {
            self.warn_of_ignored_limits();
        }
        if let Some(namespace) = sandbox.network_namespace
            && (sandbox.created || known.is_none())
        {
            let ports = host_ports(&self.pod);
            self.agent.services.check_host_ports(&ports).await.map_err(|error| self.no_sandbox(&error))?;
            // Unlike Kubernetes, Docker lets no host port take a program's visitors. A pod that has run keeps its ports.
            if !ports.is_empty() && docker::is_compose(&self.pod) && !self.has_run() {
                self.agent.services.check_host_ports_are_free(&ports).await.map_err(|error| self.no_sandbox(&error))?;
            }
            let old_addresses = self.addresses();
            match &self.isolated()?.plugins {
                Some(plugins) => self.attach_by(plugins, &namespace, sandbox.created).await?,
                None => self.attach(namespace.clone()).await?,
            }
            docker::serve_resolver(&self.pod, namespace, &self.addresses(), &self.agent.config.cluster_dns.addresses)
                .await;
            self.apply_policies().await?;
            self.agent.services.await_own_name(&self.pod, &self.addresses()).await;
            // The pod's generated files contain its addresses.
            if self.addresses() != old_addresses {
                volumes = self.prepare_volumes().await?;
            }
        }
        *made = Some(volumes.clone());
        Ok(volumes)
    }

    /// Whether init containers have run in this pod, according to their state on disk.
    fn has_begun(&self) -> bool {
        let mut init = self.pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
        init.any(|init| !self.agent.layout.attempts(self.uid(), &init.name).is_empty())
    }

    /// Whether any container of this pod has been started, according to its state on disk.
    fn has_run(&self) -> bool {
        let mut containers = self.pod.spec.iter().flat_map(|spec| &spec.containers);
        self.has_begun() || containers.any(|main| !self.agent.layout.attempts(self.uid(), &main.name).is_empty())
    }

    /// Fails while the init containers have yet to run in a new sandbox. The Pod actor restarts them.
    fn has_init(&self) -> Result<(), RuntimeError> {
        match self.is_renewed() {
            true => Err(RuntimeError::Waiting { reason: CREATING, message: "the pod has a new sandbox".to_owned() }),
            false => Ok(()),
        }
    }

    pub(crate) fn is_renewed(&self) -> bool {
        self.renewal.is_due()
    }

    /// Records that the pod's containers are restarting for the new sandbox.
    pub(crate) fn renewal_seen(&self) {
        self.renewal.seen();
    }

    async fn prepare_volumes(&self) -> Result<Arc<PodVolumes>, RuntimeError> {
        let facts = self.agent.facts(self.agent.pod_ips(self.uid()));
        let prepared = self.agent.volumes.prepare(&self.present(), &facts, self.files()).await;
        let prepared = prepared.map_err(|error| self.not_yet("FailedMount", error.marked_message()))?;
        for (volume, path) in prepared.unlimited() {
            let why = format!("the file system of {} has no project quotas", path.display());
            let message = format!("The size of volume {volume:?} is not enforced: {why}");
            self.agent.recorder.pod(&self.pod, None, EventType::Normal, "VolumeSizeNotEnforced", message);
        }
        Ok(Arc::new(prepared))
    }

    /// Gives the pod an interface in Phalanx's built-in network.
    async fn attach(&self, namespace: PathBuf) -> Result<(), RuntimeError> {
        let Some(IpAddr::V4(address)) = self.addresses().first().copied() else { return Ok(()) };
        let attachment = Attachment {
            uid: self.uid().to_owned(),
            namespace,
            address,
            host_ports: host_ports(&self.pod),
            ingress_bps: self.bandwidth("kubernetes.io/ingress-bandwidth")?,
            egress_bps: self.bandwidth("kubernetes.io/egress-bandwidth")?,
        };
        let interfaces = self.isolated()?.interfaces().await.map_err(|error| self.no_sandbox(&error))?;
        let attached = interfaces.attach(&attachment).await;
        if let Err(NetworkError::AddressTaken(_)) = &attached {
            // Retry with another address. A pod's address may change with its sandbox, and no container has seen this
            // one.
            self.agent.replace_address(self.uid());
        }
        attached.map_err(|error| self.no_sandbox(&error))
    }

    /// Applies NetworkPolicies before any container starts, because established connections are not cut later.
    async fn apply_policies(&self) -> Result<(), RuntimeError> {
        let (services, own) = (&self.agent.services, self.pod.metadata.namespace.as_deref().unwrap_or_default());
        if !services.look(|of| of.has_isolation() || of.policies.keys().any(|(namespace, _)| namespace == own)) {
            return Ok(());
        }
        services.enforce().await.map_err(|error| self.no_sandbox(&error))
    }

    /// Calls the CNI plugins to add the pod's interface, or to check the existing one.
    async fn attach_by(&self, plugins: &PluginNetworks, namespace: &Path, is_new: bool) -> Result<(), RuntimeError> {
        let text = |of: &Option<String>| of.clone().unwrap_or_default();
        let pod = PluginPod {
            uid: self.uid().to_owned(),
            namespace: text(&self.pod.metadata.namespace),
            name: text(&self.pod.metadata.name),
            host_ports: host_ports(&self.pod),
            ingress_bps: self.bandwidth("kubernetes.io/ingress-bandwidth")?,
            egress_bps: self.bandwidth("kubernetes.io/egress-bandwidth")?,
        };
        let attached = plugins.attach(&pod, namespace, is_new).await;
        let Attached { ips, complaint } = attached.map_err(|error| self.no_sandbox(&error))?;
        self.agent.keep_plugin_ips(self.uid(), ips);
        if let Some(complaint) = complaint {
            let (kind, message) = (EventType::Warning, in_one_line(&complaint));
            self.agent.recorder.pod(&self.pod, None, kind, "FailedNetworkCheck", message);
        }
        Ok(())
    }

    fn no_sandbox(&self, error: &(dyn Error + 'static)) -> RuntimeError {
        self.not_yet("FailedCreatePodSandBox", format!("Failed to create pod sandbox: {}", in_one_line(error)))
    }

    fn not_yet(&self, event: &'static str, message: String) -> RuntimeError {
        self.agent.recorder.pod(&self.pod, None, EventType::Warning, event, message.clone());
        RuntimeError::Waiting { reason: CREATING, message }
    }

    /// The name resolution files for the pod's containers.
    fn files(&self) -> PodFiles {
        let machine = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let dns = &self.agent.config.cluster_dns;
        let resolv_conf = ResolvConf::for_pod(&self.pod, &ResolvConf::of_machine(machine), dns);
        let aliased = host::address(&self.agent.config).map(|address| host::with_aliases(&self.pod, address));
        PodFiles {
            hosts: Some(hosts(
                aliased.as_ref().unwrap_or(&self.pod),
                &self.addresses(),
                &machine("/etc/hosts"),
                &dns.domain,
            )),
            // An invalid hostname is rejected when the sandbox is created.
            hostname: isolation::host_name(&self.pod, &dns.domain).ok().map(|name| name + "\n"),
            resolv_conf: Some(resolv_conf.text()),
        }
    }

    /// Reads a bandwidth annotation of the pod, in bits per second.
    fn bandwidth(&self, annotation: &str) -> Result<Option<u64>, RuntimeError> {
        let Some(text) = self.pod.metadata.annotations.as_ref().and_then(|all| all.get(annotation)) else {
            return Ok(None);
        };
        let rate =
            phalanx_api::quantity::Quantity::parse(text).ok().map(|quantity| quantity.value()).filter(|rate| *rate > 0);
        let bad =
            || RuntimeError::Config(format!("the annotation {annotation} is not a rate in bits per second: {text:?}"));
        rate.map(i64::unsigned_abs).map(Some).ok_or_else(bad)
    }

    /// Releases the sandbox and the address. The volumes are kept for inspection.
    pub(crate) async fn release(&self, runtime: &dyn Runtime) -> Result<(), ReleaseError> {
        let mut made = self.volumes.lock().await;
        if let Some(plugins) = self.agent.plugins() {
            let sandbox = runtime.find_sandbox(&self.sandbox_dir()).await;
            let namespace = sandbox.and_then(|sandbox| sandbox.network_namespace);
            plugins.detach(self.uid(), namespace.as_deref()).await?;
        }
        runtime.remove_sandbox(&self.sandbox_dir()).await?;
        if let Some(interfaces) = self.agent.config.isolated.as_ref().and_then(|isolated| isolated.opened()) {
            interfaces.detach(self.uid()).await?;
        }
        if let Err(why) = self.request_release().await {
            // The periodic tasks retry. The node still reports the volumes as in use, so they are not detached.
            tracing::warn!(pod = self.uid(), %why, "cannot release the volumes or devices of a pod; retrying");
        }
        *self.devices.lock().await = None;
        self.agent.device_plugins.release(self.uid());
        *made = None;
        self.images.lock().clear();
        Ok(())
    }

    /// Waits until drivers have released the devices and volumes of a stopped pod. Events name the driver, so that a
    /// user can force-delete the pod if that driver is gone permanently.
    pub(crate) async fn wait_for_release(&self) {
        let mut volumes = self.pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let is_driven = volumes.any(|volume| volume.csi.is_some() || claim_of(&self.pod, volume).is_some());
        if !is_driven && device_claims(&self.pod).next().is_none() {
            return;
        }
        let mut retry = Retry::new(&RETRY_BACKOFF);
        let mut last_reported = String::new();
        loop {
            // Wait for a mount that is in progress.
            let made = self.volumes.lock().await;
            let Err(why) = self.request_release().await else { return };
            drop(made);
            if why != last_reported {
                let message = format!("{why}; if that driver is gone permanently, delete the pod with --force");
                self.agent.recorder.pod(&self.pod, None, EventType::Warning, "FailedUnMount", message);
                last_reported = why;
            }
            tokio::time::sleep(retry.next_delay()).await;
        }
    }

    /// Asks the drivers to release the pod's devices and volumes. Idempotent.
    async fn request_release(&self) -> Result<(), String> {
        let devices = self.agent.device_claims.release(self.uid()).await;
        let volumes = self.agent.volumes.drivers.release(self.uid()).await;
        let failed: Vec<String> = [devices, volumes].into_iter().filter_map(Result::err).collect();
        if failed.is_empty() { Ok(()) } else { Err(failed.join("; ")) }
    }
}

/// The host ports of a pod.
pub(super) fn host_ports(pod: &Pod) -> Vec<HostPort> {
    let containers = pod.spec.iter().flat_map(|spec| {
        let sidecars =
            spec.init_containers.iter().flatten().filter(|init| init.restart_policy.as_deref() == Some("Always"));
        spec.containers.iter().chain(sidecars)
    });
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    ports
        .filter_map(|port| {
            let number = |port: i32| u16::try_from(port).ok().filter(|port| *port > 0);
            Some(HostPort {
                protocol: match port.protocol.as_deref() {
                    Some("UDP") => Protocol::Udp,
                    Some("SCTP") => Protocol::Sctp,
                    _ => Protocol::Tcp,
                },
                host_ip: port
                    .host_ip
                    .as_deref()
                    .and_then(|ip| ip.parse().ok())
                    .filter(|ip: &IpAddr| !ip.is_unspecified()),
                host_port: number(port.host_port?)?,
                container_port: number(port.container_port)?,
            })
        })
        .collect()
}

/// Without the feature `containers` there are no images, so the pods of a custom isolating runtime report an error.
#[cfg(not(feature = "containers"))]
mod pull {
    use super::{Base, Container, Image, Runtime, RuntimeError};

    pub(crate) fn has_own_images(_: &dyn Runtime) -> bool {
        false
    }

    pub(super) fn is_latest(_: &str) -> bool {
        false
    }

    impl Base {
        pub(crate) async fn known_digest(&self, _: &Container, _: &dyn Runtime) -> Option<String> {
            None
        }

        pub(crate) async fn has_image(&self, _: &Container, _: &dyn Runtime) -> bool {
            false
        }

        pub(super) async fn fetch(
            &self,
            name: String,
            _: Option<&str>,
            _: &str,
            _: &dyn Runtime,
        ) -> Result<Image, RuntimeError> {
            let why = "this node was built without the feature `containers` of `phalanx`";
            Err(RuntimeError::Config(format!("cannot use the image {name:?}: {why}")))
        }
    }
}
