//! The `containerd` runtime: runs pods with this machine's containerd, through Kubernetes' Container Runtime Interface
//! (CRI).
//!
//! ```text
//! agent: CriRuntime, CriContainer ──containerd.sock──> containerd ──> shim, runc ──> the container
//!        StreamServer <──SPDY── exec, attach                  └── this binary as a CNI plugin, see `cni`
//! ```
//! containerd manages images, sandboxes, containers and their output, and keeps running without the agent. Ownership is
//! recorded in containerd labels, so a killed agent finds its pods again and nothing leaks between two steps. Objects
//! with another agent's label are never touched. `node` calls this like any other runtime. Code that runs before or
//! after an agent calls it through `AddedRuntime`.
//!
//! The crate is empty without the `cri` feature, because compiling the interface needs `protoc`, which not every
//! machine has.
#![cfg(feature = "cri")]
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod cni;
mod container;
mod convert;
mod guard;
mod images;
mod service;
mod staging;
mod streams;

use std::ffi::{OsStr, OsString};
use std::fs::{DirBuilder, OpenOptions, Permissions};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use k8s_cri::v1::{
    ContainerState, CreateContainerRequest, PodSandboxState, RunPodSandboxRequest, StartContainerRequest,
};
use phalanx_image::ImageService;
use phalanx_runtime::added::{self, AddedRuntime};
use phalanx_runtime::oci::cgroup::Cgroup;
use phalanx_runtime::oci::mount_volume;
use phalanx_runtime::shim::files::{TERMINATION_LOG_FILE, read_json, read_spec, write_json};
use phalanx_runtime::shim::prepare;
use phalanx_runtime::{Container, ContainerSpec, Images, Resources, Runtime, RuntimeError, Sandbox, SandboxSpec};
use phalanx_sys::errors::in_one_line;
use tokio::sync::watch;

use self::container::CriContainer;
use self::convert::{CONTAINER_LABEL, POD_UID_LABEL};
use self::guard::Guards;
use self::images::CriImages;
use self::service::{Found, Service};

/// containerd's default socket.
pub const SOCKET: &str = "/run/containerd/containerd.sock";
/// The name of the runtime, and of the RuntimeClass that selects it.
pub const NAME: &str = "containerd";
/// The sandbox spec, in the sandbox's directory. The name differs from that of `oci`, which would otherwise search for
/// a shim.
const SANDBOX_FILE: &str = "containerd.json";
/// How long to wait for all processes of a pod to die.
const END_MS_MAX: u64 = 15_000;
/// How many times, and at what interval, to check whether containerd has noticed that a pod was killed.
const ENDED_POLLS_MAX: usize = 100;
const ENDED_POLL: Duration = Duration::from_millis(50);
/// The retry interval while containerd does not respond during adoption.
const ANSWER_RETRY: Duration = Duration::from_secs(1);

/// Runs containers with containerd.
pub struct CriRuntime {
    service: Arc<Service>,
    images: CriImages,
    /// The binary that serves as containerd's CNI plugin and as the guard of exclusive pods.
    plugin: PathBuf,
    guards: Arc<Guards>,
    network: tokio::sync::OnceCell<()>,
    /// The directory in which subPath mounts are staged until a container has mounted them.
    staging: PathBuf,
}

impl CriRuntime {
    /// Creates the runtime for the agent whose directory is `agent`, using the containerd at `socket`. Does not contact
    /// containerd yet.
    ///
    /// `plugin` is a binary whose `main` first calls
    /// [`run_shim_if_invoked`](phalanx_runtime::shim::run_shim_if_invoked). `policy` decides which images may run. Call
    /// this on the tokio runtime that will drive the connection.
    ///
    /// # Errors
    /// The directory cannot be used.
    pub fn new(socket: &Path, agent: &Path, plugin: PathBuf, policy: ImageService) -> Result<Self, RuntimeError> {
        // An embedding program may pass this runtime to its cluster without calling `add`.
        add();
        let agent = absolute(agent)?;
        let staging = agent.join("containerd");
        // Remove mounts that a killed agent had staged.
        staging::clear(&staging)?;
        let service = Service::new(socket.to_owned(), agent);
        phalanx_sys::spawn(remove_leftovers(Arc::downgrade(&service)));
        let images = CriImages::new(service.clone(), policy);
        Ok(Self { service, images, plugin, guards: Arc::default(), network: tokio::sync::OnceCell::new(), staging })
    }

    /// Returns a pod's running sandbox with its network.
    async fn running_sandbox(&self, uid: &str) -> Result<Option<(String, Sandbox)>, RuntimeError> {
        let sandboxes = self.service.sandboxes(Some(uid)).await?;
        let Some(found) = sandboxes.into_iter().find(|of| of.state == PodSandboxState::SandboxReady as i32) else {
            return Ok(None);
        };
        let (_, network_namespace) = self.service.sandbox_network(&found.id).await?;
        Ok(Some((found.id, Sandbox { network_namespace, created: false })))
    }

    /// Kills a pod and removes it from containerd and the kernel.
    async fn clear(&self, spec: &SandboxSpec) -> Result<(), RuntimeError> {
        // Kill through the cgroup first, because containerd may hang or be starting a container.
        let group = Cgroup::at(&convert::cgroup(&spec.cgroup));
        blocking("kill a pod", move || {
            guard::close(&group);
            Ok(())
        })
        .await?;
        for sandbox in self.service.sandboxes(Some(&spec.pod_uid)).await? {
            self.service.remove_sandbox(&sandbox.id).await?;
        }
        let group = Cgroup::at(&convert::cgroup(&spec.cgroup));
        blocking("kill the remaining processes of a pod", move || {
            group.destroy(Duration::from_millis(END_MS_MAX))?;
            group.weigh_class();
            Ok(())
        })
        .await
    }
}

/// Kills every pod that containerd runs for an agent, as a machine failure would, and unmounts their volumes. `node` is
/// the agent's cgroup and `agent` its directory. containerd is not notified and detects the exits itself. Blocks.
pub fn kill_pods(node: &Path, agent: &Path) {
    let path = convert::cgroup(node);
    let group = Cgroup::at(&path);
    if group.exists() {
        let _ = group.destroy(Duration::from_millis(END_MS_MAX));
        // Remove the parent that all nodes share if this node was the last.
        Cgroup::at(path.parent().unwrap_or(&path)).remove_empty();
        staging::unmount_below(agent);
    }
}

/// Registers this runtime. Call it before [`run_shim_if_invoked`](phalanx_runtime::shim::run_shim_if_invoked).
pub fn add() {
    added::add(&Containerd);
}

/// The runtime before it is opened.
struct Containerd;

impl AddedRuntime for Containerd {
    fn name(&self) -> &'static str {
        NAME
    }

    fn run_if_called(&self) {
        cni::run_if_invoked();
    }

    fn run_if_invoked(&self, role: &OsStr, args: &mut dyn Iterator<Item = OsString>) {
        guard::run_if_invoked(role, args);
    }

    /// An explicitly configured socket is waited for. The default socket must already exist.
    fn open(
        &self,
        socket: Option<&Path>,
        agent: &Path,
        program: PathBuf,
        images: ImageService,
    ) -> Result<Option<Arc<dyn Runtime>>, RuntimeError> {
        let usual = Path::new(SOCKET);
        if socket.is_none() && !usual.exists() {
            tracing::info!(
                socket = SOCKET,
                "containerd not found: pods of the class containerd will run on other nodes"
            );
            return Ok(None);
        }
        Ok(Some(Arc::new(CriRuntime::new(socket.unwrap_or(usual), agent, program, images)?)))
    }

    fn kill_pods(&self, node: &Path, agent: &Path) {
        kill_pods(node, agent);
    }
}

#[async_trait]
impl Runtime for CriRuntime {
    fn name(&self) -> &'static str {
        NAME
    }

    fn isolates(&self) -> bool {
        true
    }

    fn images(&self) -> Option<&dyn Images> {
        Some(&self.images)
    }

    fn trouble(&self) -> Option<watch::Receiver<Option<String>>> {
        Some(self.service.trouble())
    }

    async fn create_sandbox(&self, mut spec: SandboxSpec) -> Result<Sandbox, RuntimeError> {
        if spec.user_ids.is_some() && !self.service.has_user_namespaces().await? {
            let why = "this containerd does not support user namespaces (hostUsers: false); that needs version 2 with runc 1.2";
            return Err(RuntimeError::Config(why.to_owned()));
        }
        if let Some(volume) = spec.nfs.first() {
            let why = "the runtime containerd does not support NFS volumes".to_owned();
            return Err(RuntimeError::Volume { volume: volume.volume.clone(), why });
        }
        if spec.address.is_none() && !spec.host_network {
            let why = "the runtime containerd needs Phalanx's own pod network, but this node uses CNI plugins";
            return Err(RuntimeError::Config(why.to_owned()));
        }
        if let Some((_, sandbox)) = self.running_sandbox(&spec.pod_uid).await? {
            return Ok(sandbox);
        }
        self.network.get_or_try_init(|| cni::install(&self.service, &self.plugin)).await?;
        // Clean up after a sandbox that was killed.
        self.clear(&spec).await?;
        spec.dir = absolute(&spec.dir)?;
        let dir = &spec.dir;
        DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(RuntimeError::io("cannot create", dir))?;
        let file = dir.join(SANDBOX_FILE);
        write_json(&file, &spec).map_err(RuntimeError::io("cannot write", &file))?;
        let (group, limits) = (Cgroup::at(&convert::cgroup(&spec.cgroup)), spec.resources.clone());
        blocking("create the pod's cgroup", move || {
            group.create()?;
            group.limit(&limits)?;
            group.weigh_class();
            group.weigh_all_pods();
            Ok(())
        })
        .await?;
        for volume in spec.tmpfs.iter().filter(|volume| !staging::is_mounted(&volume.path)) {
            mount_volume(volume).map_err(|error| RuntimeError::Start(in_one_line(&error)))?;
        }
        let request = RunPodSandboxRequest {
            config: Some(convert::sandbox(&spec, self.service.agent(), false)),
            ..RunPodSandboxRequest::default()
        };
        let id = self.service.run_sandbox(request).await?;
        let (address, network_namespace) = self.service.sandbox_network(&id).await?;
        if !spec.host_network && address != spec.address {
            self.service.remove_sandbox(&id).await?;
            return Err(RuntimeError::Start(format!(
                "containerd assigned the pod the address {}, which does not belong to this cluster: remove other networks from its CNI directory",
                address.map_or_else(|| "none".to_owned(), |ip| ip.to_string())
            )));
        }
        Ok(Sandbox { network_namespace, created: true })
    }

    async fn find_sandbox(&self, dir: &Path) -> Option<Sandbox> {
        let spec: SandboxSpec = read_json(&absolute(dir).ok()?.join(SANDBOX_FILE)).ok()??;
        self.running_sandbox(&spec.pod_uid).await.ok()?.map(|(_, sandbox)| sandbox)
    }

    async fn update_sandbox(&self, dir: &Path, limits: &Resources) -> Result<(), RuntimeError> {
        let spec: Option<SandboxSpec> = read_json(&absolute(dir)?.join(SANDBOX_FILE)).ok().flatten();
        let group = Cgroup::at(&convert::cgroup(&spec.ok_or(RuntimeError::NotRunning)?.cgroup));
        group.limit(limits).map_err(|error| RuntimeError::Config(error.to_string()))?;
        group.weigh_class();
        Ok(())
    }

    async fn remove_sandbox(&self, dir: &Path) -> Result<(), RuntimeError> {
        let dir = absolute(dir)?;
        let file = dir.join(SANDBOX_FILE);
        let known: Option<SandboxSpec> = read_json(&file).map_err(RuntimeError::io("cannot read", &file))?;
        let Some(spec) = known else { return Ok(()) };
        self.clear(&spec).await?;
        for volume in &spec.tmpfs {
            staging::unmount(&volume.path)?;
        }
        match tokio::fs::remove_dir_all(&dir).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(RuntimeError::io("cannot remove", &dir)(error))
            }
            _ => Ok(()),
        }
    }

    async fn start(&self, mut spec: ContainerSpec) -> Result<Arc<dyn Container>, RuntimeError> {
        let Some(isolation) = spec.isolation.clone() else {
            return Err(RuntimeError::Config("the runtime containerd needs an image and a sandbox".to_owned()));
        };
        let gone = || RuntimeError::Waiting {
            reason: "ContainerCreating",
            message: "the pod's sandbox has exited and is being recreated".to_owned(),
        };
        let pod: Option<SandboxSpec> = read_json(&absolute(&isolation.sandbox)?.join(SANDBOX_FILE)).ok().flatten();
        let pod = pod.ok_or_else(gone)?;
        let (sandbox, _) = self.running_sandbox(&spec.pod_uid).await?.ok_or_else(gone)?;
        spec.dir = absolute(&spec.dir)?;
        spec.log_path = absolute(&spec.log_path)?;
        prepare(&spec)?;
        make_termination_log(&spec.dir)?;
        let group = convert::cgroup(&pod.cgroup);
        if let Some(lock) = &spec.bound_to {
            self.guards.watch(&self.plugin, lock, spec.lease.as_deref(), &group).await?;
        }

        // Kubernetes keeps one exited attempt of each container. One with this attempt number was created but never
        // started.
        for known in
            self.service.containers(&[(POD_UID_LABEL, &spec.pod_uid), (CONTAINER_LABEL, &spec.container)]).await?
        {
            if known.attempt == spec.attempt || known.attempt + 1 < spec.attempt {
                self.service.remove_container(&known.id).await?;
            }
        }
        let target = match &isolation.processes_of {
            Some(dir) => Some(
                self.find(&absolute(dir)?)
                    .await?
                    .map(|(_, found)| found.id)
                    .ok_or_else(|| RuntimeError::Config("the target container is not running".to_owned()))?,
            ),
            None => None,
        };
        let staged = staging::stage(&self.staging, &spec.id, &isolation.mounts)?;
        let privileged = isolation.privileges.privileged;
        let request = CreateContainerRequest {
            pod_sandbox_id: sandbox,
            config: Some(convert::container(&spec, &isolation, &pod, staged.sources(), target, self.service.agent())?),
            sandbox_config: Some(convert::sandbox(&pod, self.service.agent(), privileged)),
        };
        let id = self.service.create_container(request).await?;
        let started = self.service.start_container(StartContainerRequest { container_id: id.clone() }).await;
        drop(staged);
        if let Err(error) = started {
            self.service.remove_container(&id).await?;
            return Err(error);
        }
        let status = self.service.container(&id).await?;
        let group = Cgroup::at(&group.join(&id));
        Ok(CriContainer::watch(self.service.clone(), spec, group, id, status.as_ref()))
    }

    async fn adopt(&self, dir: &Path) -> Result<Option<Arc<dyn Container>>, RuntimeError> {
        let dir = absolute(dir)?;
        loop {
            match self.take_up(&dir).await {
                // The container may be running, and treating it as lost would start it twice.
                Err(error @ RuntimeError::Waiting { .. }) => {
                    tracing::warn!(%error, "cannot adopt a container yet");
                    tokio::time::sleep(ANSWER_RETRY).await;
                }
                found => return found,
            }
        }
    }
}

impl CriRuntime {
    async fn take_up(&self, dir: &Path) -> Result<Option<Arc<dyn Container>>, RuntimeError> {
        let Some((spec, found)) = self.find(dir).await? else { return Ok(None) };
        if found.state == ContainerState::ContainerCreated as i32 {
            self.service.remove_container(&found.id).await?;
            return Ok(None);
        }
        let sandbox = spec.isolation.as_ref().map(|of| of.sandbox.join(SANDBOX_FILE)).unwrap_or_default();
        let pod: SandboxSpec = read_json(&sandbox).ok().flatten().unwrap_or_default();
        let group = convert::cgroup(&pod.cgroup);
        if spec.bound_to.is_some() && !self.guards.has(&group).await {
            // An earlier agent started this pod. Its guard is about to kill it, or was itself killed.
            let all = Cgroup::at(&group);
            blocking("kill an exclusive pod", move || {
                guard::close(&all);
                Ok(())
            })
            .await?;
            // Wait for containerd to notice, or it would start more containers in the sandbox.
            for _ in 0..ENDED_POLLS_MAX {
                if self.running_sandbox(&spec.pod_uid).await?.is_none() {
                    break;
                }
                tokio::time::sleep(ENDED_POLL).await;
            }
        }
        let group = Cgroup::at(&group.join(&found.id));
        let status = self.service.container(&found.id).await?;
        Ok(Some(CriContainer::watch(self.service.clone(), spec, group, found.id, status.as_ref())))
    }

    /// Finds the container whose state is in `dir`, if containerd has it.
    async fn find(&self, dir: &Path) -> Result<Option<(ContainerSpec, Found)>, RuntimeError> {
        let spec = read_spec(dir).map_err(RuntimeError::io("cannot read the spec in", dir))?;
        let Some(spec) = spec else { return Ok(None) };
        let of = [(POD_UID_LABEL, &*spec.pod_uid), (CONTAINER_LABEL, &*spec.container)];
        let found = self.service.containers(&of).await?.into_iter().find(|found| found.attempt == spec.attempt);
        Ok(found.map(|found| (spec, found)))
    }
}

/// Removes this agent's pods whose state directory no longer exists. The next agent with the same directory path does
/// this.
async fn remove_leftovers(service: Weak<Service>) {
    loop {
        let Some(service) = service.upgrade() else { return };
        let removed = async {
            for sandbox in service.sandboxes(None).await? {
                let known = sandbox.annotations.get(convert::DIRECTORY).map(|dir| Path::new(dir).join(SANDBOX_FILE));
                if known.is_some_and(|file| matches!(file.try_exists(), Ok(false))) {
                    tracing::info!(sandbox = sandbox.id, "removing an orphaned pod");
                    service.remove_sandbox(&sandbox.id).await?;
                }
            }
            Ok::<_, RuntimeError>(())
        };
        match removed.await {
            Ok(()) => return,
            Err(error) => {
                tracing::debug!(error = %in_one_line(&error), "cannot list orphaned pods yet")
            }
        }
        drop(service);
        tokio::time::sleep(ANSWER_RETRY).await;
    }
}

/// Creates the termination log, writable by whichever user the container runs as.
fn make_termination_log(dir: &Path) -> Result<(), RuntimeError> {
    let words = dir.join(TERMINATION_LOG_FILE);
    let made = OpenOptions::new().create(true).append(true).mode(0o666).open(&words);
    let made = made.and_then(|file| file.set_permissions(Permissions::from_mode(0o666)));
    made.map_err(RuntimeError::io("cannot create", &words))
}

fn absolute(path: &Path) -> Result<PathBuf, RuntimeError> {
    std::path::absolute(path).map_err(RuntimeError::io("cannot find", path))
}

async fn blocking(
    what: &'static str,
    work: impl FnOnce() -> std::io::Result<()> + Send + 'static,
) -> Result<(), RuntimeError> {
    let done = phalanx_sys::spawn_blocking(work).await.map_err(std::io::Error::other).and_then(|done| done);
    done.map_err(|error| RuntimeError::Start(format!("cannot {what}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adding_the_runtime_registers_it_by_name() {
        add();
        add();
        assert_eq!(added::runtime().map(|runtime| runtime.name()), Some(NAME));
    }
}
