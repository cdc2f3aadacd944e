//! What the containers of an isolated pod stand on: images, volumes, the sandbox, an address. Made before the first of them starts, found
//! again by a later agent, made anew when the sandbox was lost, and taken back when nothing of the pod runs any more.
//!
//! ```text
//! image ─┐
//! volumes ─▶ sandbox ─▶ interface ─▶ containers        each step can be repeated; one that fails is tried again
//! ```
//! Must never decide whether a container runs. Called by containers that are about to start, and by the pod's actor at the end.
use std::collections::HashMap;
use std::error::Error;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use k8s_openapi::api::core::v1::{Container, Pod};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::control_plane::EventType;
use super::crash_loop::go_duration;
use super::devices::{Devices, Edits, Plugged};
use super::isolation::{self, Machine, Place};
use super::volumes::{Cause, PodFiles, PodVolumes, VolumeError, are_there};
use super::{Agent, Retry};
use phalanx_actors::Step;
use phalanx_image::{Credentials, ImageError, ImageService, Meter, Progress, PullPolicy, PullRequest, ReadyImage};
use phalanx_network::Protocol;
use phalanx_network::cni::{Attached, CniError, PluginNetworks, PluginPod};
use phalanx_network::dns::{ResolvConf, hosts};
use phalanx_network::pods::{Attachment, Claim, HostPort, NetworkError, NodeRoute, PodInterfaces, PodNetworkConfig};
use phalanx_pods::devices::device_claims;
use phalanx_pods::volumes::claim_of;
use phalanx_rootless as rootless;
use phalanx_runtime::{ContainerSpec, ImageFiles, Runtime, RuntimeError};
use phalanx_sys::errors::in_one_line;

/// When a container is to stop, once that is ordered. Nobody waits for a registry from then on.
type Stop = watch::Receiver<Option<tokio::time::Instant>>;

/// Kubernetes' reason of a container whose pod is not ready for it.
pub(crate) const CREATING: &str = "ContainerCreating";

/// What isolated pods need of this machine, beside a runtime.
#[derive(Debug)]
pub struct Isolated {
    pub images: ImageService,
    pub network: PodNetworkConfig,
    /// Who makes the pods' interfaces instead of `interfaces`.
    pub plugins: Option<PluginNetworks>,
    interfaces: tokio::sync::OnceCell<PodInterfaces>,
    /// Keeps other clusters on this machine away from the cluster's ranges.
    _claim: Claim,
}

impl Isolated {
    /// Touches nothing of the machine's network before the first pod needs it.
    pub fn new(images: ImageService, network: PodNetworkConfig, claim: Claim, plugins: Option<PluginNetworks>) -> Self {
        Self { images, network, plugins, interfaces: tokio::sync::OnceCell::new(), _claim: claim }
    }

    /// The pods' interfaces.
    ///
    /// # Errors
    /// The machine, or the user, does not allow them.
    pub async fn interfaces(&self) -> Result<&PodInterfaces, NetworkError> {
        self.interfaces.get_or_try_init(|| PodInterfaces::open(self.network.clone())).await
    }

    /// The other nodes whose pods are to be reached.
    pub async fn set_nodes(&self, nodes: Vec<NodeRoute>) -> Result<(), NetworkError> {
        self.interfaces().await?.set_nodes(nodes).await
    }

    /// The same, if somebody has needed them.
    pub fn opened(&self) -> Option<&PodInterfaces> {
        self.interfaces.get()
    }
}

/// Why something that a pod's containers shared is still there.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReleaseError {
    #[error(transparent)]
    Sandbox(#[from] RuntimeError),
    #[error(transparent)]
    Interface(#[from] NetworkError),
    #[error(transparent)]
    Plugins(#[from] CniError),
}

/// Whether a name means another image tomorrow.
fn is_latest(name: &str) -> bool {
    phalanx_image::reference(name).is_ok_and(|of| of.digest().is_none() && of.tag().is_none_or(|tag| tag == "latest"))
}

/// What is told where there is no image, in the words of a kubelet's `images`.
struct Trouble {
    /// The reason of the event, and what it says.
    event: &'static str,
    told: String,
    /// What the container's status says.
    message: String,
}

impl Trouble {
    fn of(image: &str, error: &ImageError) -> Self {
        let why = in_one_line(error);
        let alike = |event, message: String| Self { event, told: message.clone(), message };
        match error {
            ImageError::Name { why, .. } => {
                let why = in_one_line(&**why);
                let what = format!("couldn't parse image name {image:?}: {why}");
                alike("InspectFailed", format!("Failed to apply default image tag {image:?}: {what}"))
            }
            ImageError::NeverPulled(_) => alike(
                "ErrImageNeverPull",
                format!("Container image {image:?} is not present with pull policy of Never"),
            ),
            ImageError::Unsigned { .. } => Self {
                event: "Failed",
                told: format!("Failed to pull image {image:?}: {why}"),
                message: format!("image pull failed for {image} because the signature validation failed: {why}"),
            },
            _ => Self { event: "Failed", told: format!("Failed to pull image {image:?}: {why}"), message: why },
        }
    }
}

/// One that keeps its own images makes its containers by itself.
fn gives_devices(runtime: &dyn Runtime) -> Result<(), RuntimeError> {
    match runtime.images() {
        Some(_) => Err(RuntimeError::Config(format!("the runtime {} gives containers no devices", runtime.name()))),
        None => Ok(()),
    }
}

/// The container cannot run as it is written.
fn unusable(error: impl Error + 'static) -> RuntimeError {
    RuntimeError::Config(in_one_line(&error))
}

/// One pod's base.
pub(crate) struct Base {
    agent: Arc<Agent>,
    pod: Arc<Pod>,
    /// Held while it is being made, so that containers that start together make it once.
    volumes: tokio::sync::Mutex<Option<Arc<PodVolumes>>>,
    /// Once they are prepared. Held meanwhile.
    devices: tokio::sync::Mutex<Option<Arc<Devices>>>,
    /// What the containers were started from, by name: the `imageID` of their statuses.
    images: Mutex<HashMap<String, String>>,
    /// The sandbox is a new one, in which the init containers have not run.
    renewed: AtomicBool,
}

impl Base {
    pub(crate) fn new(agent: Arc<Agent>, pod: Arc<Pod>) -> Arc<Self> {
        Arc::new(Self {
            agent,
            pod,
            volumes: tokio::sync::Mutex::default(),
            devices: tokio::sync::Mutex::default(),
            images: Mutex::default(),
            renewed: AtomicBool::new(false),
        })
    }

    fn uid(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or_default()
    }

    /// The pod as it is now: its labels and annotations, and what it holds, may have changed since it was taken up.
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
            RuntimeError::Config(why.unwrap_or("this node keeps no images").to_owned())
        };
        self.agent.config.isolated.as_ref().ok_or_else(missing)
    }

    fn sandbox_dir(&self) -> PathBuf {
        self.agent.layout.sandbox(self.uid())
    }

    fn place<'a>(&'a self, cgroup: &'a Path) -> Place<'a> {
        let capacity = self.agent.allocatable().get("memory").map_or(0, phalanx_pods::requests::whole);
        let slot = match self.agent.assignments.find(self.uid()).and_then(|known| known.ip) {
            // The last parts of the address: no two pods of a cluster on one machine share them. The first parts keep clusters apart.
            Some(IpAddr::V4(address)) => (u32::from(address) ^ (u32::from(address) >> 16)) & 0xffff,
            _ => 0,
        };
        Place {
            cgroup,
            sandbox: self.sandbox_dir(),
            memory_capacity_bytes: capacity,
            slot,
            ids: rootless::ids(),
            seccomp: &self.agent.config.seccomp,
            machine: Machine::look(),
            domain: &self.agent.config.cluster_dns.domain,
        }
    }

    /// The image of a container, fetched if need be. `field`: where the pod says it, for events.
    pub(crate) async fn image_of(
        &self,
        container: &Container,
        field: &str,
        runtime: &dyn Runtime,
        stop: &Stop,
    ) -> Result<ReadyImage, RuntimeError> {
        let name = container.image.clone().unwrap_or_default();
        self.image(name, container.image_pull_policy.as_deref(), field, runtime, stop).await
    }

    /// Completes what the runtime is told of a container: from its image, and with what the pod has.
    pub(crate) async fn complete(
        &self,
        container: &Container,
        image: ReadyImage,
        field: &str,
        mut spec: ContainerSpec,
        runtime: &dyn Runtime,
        stop: &Stop,
    ) -> Result<ContainerSpec, RuntimeError> {
        let mut volumes = self.ready(runtime).await?;
        if !are_there(volumes.lasting(container)).await {
            // A disk has gone while the pod ran. Who mounts nothing of it does not wait.
            volumes = self.prepare_volumes().await?;
        }
        let mut mounts = volumes.mounts(container, &spec.env).map_err(unusable)?;
        let mut images = Vec::new();
        for (source, of) in volumes.images(container) {
            let policy = of.policy.as_deref().or(is_latest(&of.name).then_some("Always"));
            let image = self.image(of.name.clone(), policy, field, runtime, stop).await?;
            for mount in mounts.iter_mut().filter(|mount| mount.source == source) {
                mount.image = Some(ImageFiles { id: image.digest.clone(), layers: image.layers.clone() });
            }
            images.push(image);
        }
        let hostname = isolation::host_name(&self.pod, &self.agent.config.cluster_dns.domain)?;
        let working_dir = container.working_dir.as_deref();
        let plugged = self.plugged(container, runtime).await?;
        let env = plugged.env.into_iter().chain(spec.env).collect();
        let start = isolation::start(&image.config, spec.command, spec.args, env, working_dir, &hostname);
        if start.command.is_empty() && start.args.is_empty() {
            let why = format!("no command specified: neither {} nor the pod has one", image.name);
            return Err(RuntimeError::not_created(why));
        }
        let cgroup = self.agent.cgroup();
        let layers = image.layers.clone();
        let mut isolation =
            isolation::isolation(&self.pod, container, &image.config, layers, mounts, &self.place(&cgroup))?;
        isolation.processes_of = self.target(&container.name)?;
        isolation.block_volumes = volumes.block_volumes(container).map_err(unusable)?;
        let mut env = start.env;
        for edits in self.device_edits(container, runtime).await?.iter().chain(&plugged.edits) {
            edits.apply(&mut isolation, &mut env);
        }
        spec.isolation = Some(isolation);
        (spec.command, spec.args, spec.env) = (start.command, start.args, env);
        spec.working_dir = Some(start.working_dir);
        spec.stop_signal = spec.stop_signal.or_else(|| isolation::stop_signal(&image.config));
        if runtime.images().is_some() {
            // By its name it may be another by now.
            spec.image.clone_from(&image.digest);
        }
        self.images.lock().insert(container.name.clone(), image.id.clone());
        let dir = spec.dir.clone();
        let kept = tokio::task::spawn_blocking(move || {
            std::fs::create_dir_all(&dir).map_err(RuntimeError::io("cannot create", &dir))?;
            images.iter().chain([&image]).try_for_each(|image| image.keep_for(&dir)).map_err(unusable)
        });
        kept.await.map_err(unusable)??;
        Ok(spec)
    }

    /// What a container gets of the devices that the pod has claimed.
    async fn device_edits(&self, container: &Container, runtime: &dyn Runtime) -> Result<Option<Edits>, RuntimeError> {
        let count = device_claims(&self.pod).count();
        if count == 0 {
            return Ok(None);
        }
        gives_devices(runtime)?;
        let failed = |why: String| self.not_yet("FailedPrepareDynamicResources", why);
        let mut known = self.devices.lock().await;
        if known.is_none() {
            let claims = self.agent.control.device_claims(&self.pod).await;
            let claims = claims.map_err(|error| failed(in_one_line(&error)))?;
            if claims.len() < count {
                return Err(failed("a claim of the pod has no devices that are kept for it".to_owned()));
            }
            let prepared = self.agent.device_claims.prepare(self.uid(), &claims).await.map_err(failed)?;
            *known = Some(Arc::new(prepared));
        }
        known.as_ref().map(|devices| devices.edits(container)).transpose().map_err(failed)
    }

    /// What a container gets of the devices that plugins have.
    async fn plugged(&self, container: &Container, runtime: &dyn Runtime) -> Result<Plugged, RuntimeError> {
        let plugins = &self.agent.device_plugins;
        if plugins.asked(container).is_empty() {
            return Ok(Plugged::default());
        }
        gives_devices(runtime)?;
        let plugged = plugins.prepare(&self.pod, container, &self.agent.assignments).await;
        plugged.map_err(|why| self.not_yet("FailedAllocateDevices", why))
    }

    /// The state of the container whose processes an ephemeral one is to join (`targetContainerName`).
    fn target(&self, container: &str) -> Result<Option<PathBuf>, RuntimeError> {
        // It was added after the pod was taken up.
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

    /// Whether a container's image is here, though nobody may ask a registry now: it may have been loaded by hand.
    pub(crate) async fn has_image(&self, container: &Container, runtime: &dyn Runtime) -> bool {
        if container.image_pull_policy.as_deref() == Some("Always") {
            return false;
        }
        let image = container.image.clone().unwrap_or_default();
        let request = PullRequest { image, policy: PullPolicy::Never, ..PullRequest::default() };
        match (runtime.images(), self.isolated()) {
            (Some(images), _) => images.ensure(request).await.is_ok(),
            (None, Ok(isolated)) => isolated.images.ensure(request).await.is_ok(),
            (None, Err(_)) => false,
        }
    }

    /// An image that the pod names, for a container or as a volume. That may take long, and is given up when the container is to stop.
    async fn image(
        &self,
        name: String,
        policy: Option<&str>,
        field: &str,
        runtime: &dyn Runtime,
        stop: &Stop,
    ) -> Result<ReadyImage, RuntimeError> {
        let mut stop = stop.clone();
        tokio::select! {
            image = self.fetch(name, policy, field, runtime) => image,
            _ = stop.wait_for(Option::is_some) => Err(RuntimeError::Config("the pod is being stopped".to_owned())),
        }
    }

    async fn fetch(
        &self,
        name: String,
        policy: Option<&str>,
        field: &str,
        runtime: &dyn Runtime,
    ) -> Result<ReadyImage, RuntimeError> {
        let policy = match policy {
            Some("Always") => PullPolicy::Always,
            Some("Never") => PullPolicy::Never,
            _ => PullPolicy::IfNotPresent,
        };
        let (asked, pulling) = (Instant::now(), Arc::new(Mutex::new(None)));
        let (agent, pod, field) = (self.agent.clone(), self.pod.clone(), field.to_owned());
        let event = move |kind, reason: &'static str, message| {
            agent.recorder.pod(&pod, Some(field.clone()), kind, reason, message)
        };
        let failed = |error: ImageError| {
            let Trouble { event: reason, told, message } = Trouble::of(&name, &error);
            event(EventType::Warning, reason, told);
            RuntimeError::Waiting { reason: error.reason(), message }
        };
        let credentials = self.credentials().await.map_err(failed)?;
        let (began, tell, image) = (pulling.clone(), event.clone(), name.clone());
        let meter = Meter::new(move |now| {
            // Told twice of nothing: as it waits for its turn, and as it begins.
            if now == Progress::default() && began.lock().replace(Instant::now()).is_none() {
                tell(EventType::Normal, "Pulling", format!("Pulling image {image:?}"));
            }
        });
        let request = PullRequest { image: name.clone(), policy, credentials, meter };
        let own = &self.isolated()?.images;
        let step = Step::of_uuid(self.uid(), "image", &name);
        let ensured = match runtime.images() {
            Some(images) => images.ensure(request).await,
            None => own.ensure(request).await,
        };
        drop(step);
        let began: Option<Instant> = *pulling.lock();
        if let Some(began) = began {
            self.agent.counts.pull_image.ended(began.elapsed(), ensured.is_ok());
        }
        let ready = ensured.map_err(failed)?;
        let message = match began {
            Some(began) => format!(
                "Successfully pulled image {name:?} in {} ({} including waiting). Image size: {} bytes.",
                go_duration(began.elapsed()),
                go_duration(asked.elapsed()),
                ready.bytes
            ),
            None => format!("Container image {name:?} already present on machine and can be accessed by the pod"),
        };
        event(EventType::Normal, "Pulled", message);
        if let Some(why) = &ready.warning {
            let message = format!("the policy of this machine warns of image {name:?}: {why}");
            event(EventType::Warning, "PolicyViolation", message);
        }
        Ok(ready)
    }

    /// `imagePullSecrets`; one that is missing is left out, as the kubelet does.
    async fn credentials(&self) -> Result<Vec<Credentials>, ImageError> {
        let namespace = self.pod.metadata.namespace.as_deref().unwrap_or_default();
        let secrets = self.pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
        let mut all = Vec::new();
        for reference in secrets.filter(|reference| !reference.name.is_empty()) {
            let secret = self.agent.control.secret(namespace, &reference.name).await.unwrap_or(None);
            let data = secret.and_then(|secret| {
                let mut data = secret.data?;
                data.remove(".dockerconfigjson").or_else(|| data.remove(".dockercfg"))
            });
            let Some(data) = data else { continue };
            let what = format!("secret {namespace}/{}", reference.name);
            all.extend(Credentials::from_docker_config(&what, &data.0)?);
        }
        Ok(all)
    }

    /// Sees to it that the pod's addresses are known, which the environment of its containers may name: plugins choose them as they connect it.
    pub(crate) async fn has_addresses(base: Option<&Self>, runtime: &dyn Runtime) -> Result<(), RuntimeError> {
        match base {
            Some(base) if base.agent.plugins().is_some() => base.ready(runtime).await.map(drop),
            _ => Ok(()),
        }
    }

    /// Where the agent finds what is in an `emptyDir` of the pod; `None`: it has none of this name.
    pub(crate) async fn directory(&self, volume: &str, runtime: &dyn Runtime) -> Result<Option<PathBuf>, RuntimeError> {
        let Some((path, is_inside)) = self.ready(runtime).await?.empty_dir(volume) else { return Ok(None) };
        if !is_inside {
            return Ok(Some(path));
        }
        // The sandbox alone sees what it has mounted there.
        let sandbox = runtime.find_sandbox(&self.sandbox_dir()).await.and_then(|sandbox| sandbox.network_namespace);
        let process = sandbox.as_deref().and_then(|of| of.ancestors().nth(2)).map(|process| process.join("root"));
        Ok(Some(process.unwrap_or_default().join(path.strip_prefix("/").unwrap_or(&path))))
    }

    /// Volumes, sandbox and address, as they must be for a container to start.
    async fn ready(&self, runtime: &dyn Runtime) -> Result<Arc<PodVolumes>, RuntimeError> {
        let mut made = self.volumes.lock().await;
        self.has_init()?;
        // Until all of it is as it must be, everything is looked at again.
        let known = made.take();
        let _step = if known.is_none() { Step::of_uuid(self.uid(), "volumes, sandbox and address", "") } else { None };
        let mut volumes = match known.clone() {
            Some(volumes) => volumes,
            None => self.prepare_volumes().await?,
        };
        let cgroup = self.agent.cgroup();
        let mut spec = isolation::sandbox(&self.present(), &self.place(&cgroup))?;
        (spec.tmpfs, spec.nfs) = (volumes.tmpfs(), volumes.nfs());
        spec.address = self.addresses().first().copied();
        let asked = Instant::now();
        let sandbox = runtime.create_sandbox(spec).await;
        // One that was there already was not made.
        if sandbox.as_ref().map_or(true, |sandbox| sandbox.created) {
            self.agent.counts.run_sandbox.ended(asked.elapsed(), sandbox.is_ok());
        }
        let sandbox = sandbox.map_err(|error| match error {
            RuntimeError::Volume { volume, why } => {
                let error = VolumeError::SetUp { volume, cause: Cause::Mount(why) };
                self.not_yet("FailedMount", in_one_line(&error))
            }
            error => self.no_sandbox(&error),
        })?;
        self.renewed.store(sandbox.created && self.has_begun(), Ordering::Relaxed);
        self.has_init()?;
        if let Some(namespace) = sandbox.network_namespace
            && (sandbox.created || known.is_none())
        {
            let told = self.addresses();
            match &self.isolated()?.plugins {
                Some(plugins) => self.attach_by(plugins, &namespace, sandbox.created).await?,
                None => self.attach(namespace).await?,
            }
            self.obey_policies().await?;
            // The pod's own files name its addresses.
            if self.addresses() != told {
                volumes = self.prepare_volumes().await?;
            }
        }
        *made = Some(volumes.clone());
        Ok(volumes)
    }

    /// Whether init containers have run for it, by what they left on disk.
    fn has_begun(&self) -> bool {
        let mut init = self.pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
        init.any(|init| !self.agent.layout.attempts(self.uid(), &init.name).is_empty())
    }

    /// Nothing is started in a sandbox that the init containers have still to prepare: the Pod actor sees to that.
    fn has_init(&self) -> Result<(), RuntimeError> {
        match self.is_renewed() {
            true => Err(RuntimeError::Waiting { reason: CREATING, message: "the pod has a new sandbox".to_owned() }),
            false => Ok(()),
        }
    }

    pub(crate) fn is_renewed(&self) -> bool {
        self.renewed.load(Ordering::Relaxed)
    }

    /// The pod's containers begin anew.
    pub(crate) fn renewal_seen(&self) {
        self.renewed.store(false, Ordering::Relaxed);
    }

    async fn prepare_volumes(&self) -> Result<Arc<PodVolumes>, RuntimeError> {
        let facts = self.agent.facts(self.agent.pod_ips(self.uid()));
        let prepared = self.agent.volumes.prepare(&self.present(), &facts, self.files()).await;
        let prepared = prepared.map_err(|error| self.not_yet("FailedMount", in_one_line(&error)))?;
        for (volume, path) in prepared.unlimited() {
            let why = format!("the file system of {} has no project quotas", path.display());
            let message = format!("The size of volume {volume:?} is not enforced: {why}");
            self.agent.recorder.pod(&self.pod, None, EventType::Normal, "VolumeSizeNotEnforced", message);
        }
        Ok(Arc::new(prepared))
    }

    /// Gives the pod an interface of Phalanx's own.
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
            // The next try has another. A pod's address may change with its sandbox, and no container knows this one.
            self.agent.replace_address(self.uid());
        }
        attached.map_err(|error| self.no_sandbox(&error))
    }

    /// Has NetworkPolicies hold for the pod before anything begins in it: what is connected once stays connected.
    async fn obey_policies(&self) -> Result<(), RuntimeError> {
        let (services, own) = (&self.agent.services, self.pod.metadata.namespace.as_deref().unwrap_or_default());
        if !services.look(|of| of.policies.keys().any(|(namespace, _)| namespace == own)) {
            return Ok(());
        }
        services.enforce().await.map_err(|error| self.no_sandbox(&error))
    }

    /// Has plugins give the pod an interface, or look at the one that it has.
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

    /// What resolvers in the pod's containers read.
    fn files(&self) -> PodFiles {
        let machine = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let dns = &self.agent.config.cluster_dns;
        let resolv_conf = ResolvConf::for_pod(&self.pod, &ResolvConf::of_machine(machine), dns);
        PodFiles {
            hosts: Some(hosts(&self.pod, &self.addresses(), &machine("/etc/hosts"), &dns.domain)),
            // One that cannot be is refused by who makes the sandbox.
            hostname: isolation::host_name(&self.pod, &dns.domain).ok().map(|name| name + "\n"),
            resolv_conf: Some(resolv_conf.text()),
        }
    }

    /// In bits per second.
    fn bandwidth(&self, annotation: &str) -> Result<Option<u64>, RuntimeError> {
        let Some(text) = self.pod.metadata.annotations.as_ref().and_then(|all| all.get(annotation)) else {
            return Ok(None);
        };
        let rate =
            phalanx_api::quantity::Quantity::parse(text).ok().map(|quantity| quantity.value()).filter(|rate| *rate > 0);
        let bad =
            || RuntimeError::Config(format!("the annotation {annotation} is no rate in bits per second: {text:?}"));
        rate.map(i64::unsigned_abs).map(Some).ok_or_else(bad)
    }

    /// Takes back the sandbox and the address; the volumes stay, for whoever looks at what the pod did.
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
        if let Err(why) = self.ask_drivers().await {
            // The agent's rounds try again. The node says that it has the volumes, so nobody detaches them.
            tracing::warn!(pod = self.uid(), %why, "drivers have not taken back what a pod had; trying again");
        }
        *self.devices.lock().await = None;
        self.agent.device_plugins.release(self.uid());
        *made = None;
        self.images.lock().clear();
        Ok(())
    }

    /// Returns when drivers have taken back the devices and volumes of a pod of which nothing runs any more. Tells people what they wait for: who
    /// knows that a driver is gone for good deletes the pod by force.
    pub(crate) async fn taken_back(&self) {
        let mut volumes = self.pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let is_driven = volumes.any(|volume| volume.csi.is_some() || claim_of(&self.pod, volume).is_some());
        if !is_driven && device_claims(&self.pod).next().is_none() {
            return;
        }
        let (mut retry, mut told) = (Retry::default(), String::new());
        loop {
            // Whoever has just begun to mount something ends first.
            let made = self.volumes.lock().await;
            let Err(why) = self.ask_drivers().await else { return };
            drop(made);
            if why != told {
                let message = format!("{why}; if that driver is gone for good, delete the pod with --force");
                self.agent.recorder.pod(&self.pod, None, EventType::Warning, "FailedUnMount", message);
                told = why;
            }
            tokio::time::sleep(retry.next()).await;
        }
    }

    /// Has drivers take back the devices and volumes of the pod. Can be repeated.
    async fn ask_drivers(&self) -> Result<(), String> {
        let devices = self.agent.device_claims.release(self.uid()).await;
        let volumes = self.agent.volumes.drivers.release(self.uid()).await;
        let failed: Vec<String> = [devices, volumes].into_iter().filter_map(Result::err).collect();
        if failed.is_empty() { Ok(()) } else { Err(failed.join("; ")) }
    }
}

/// The ports of the machine that a pod asks for.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn people_are_told_what_a_kubelet_tells_of_an_image() {
        let told = |image: &str, error: ImageError| {
            let Trouble { event, told, message } = Trouble::of(image, &error);
            (error.reason(), event, told, message)
        };
        let (reason, event, text, message) = told("BusyBox", phalanx_image::full_name("BusyBox").unwrap_err());
        assert_eq!((reason, event, &text), ("InvalidImageName", "InspectFailed", &message));
        assert!(
            text.starts_with("Failed to apply default image tag \"BusyBox\": couldn't parse image name \"BusyBox\": ")
        );
        let (reason, event, text, message) = told("web:1", ImageError::NeverPulled("docker.io/library/web:1".into()));
        assert_eq!((reason, event, &text), ("ErrImageNeverPull", "ErrImageNeverPull", &message));
        assert_eq!(text, "Container image \"web:1\" is not present with pull policy of Never");
        let pull = ImageError::Pull { image: "docker.io/library/web:1".into(), why: "not found".into() };
        let (reason, event, text, message) = told("web:1", pull);
        assert_eq!((reason, event), ("ErrImagePull", "Failed"));
        assert_eq!(text, format!("Failed to pull image \"web:1\": {message}"));
    }
}
