//! Builds the runtime's spec of a container from its manifest, its pod and this node.
//!
//! Fails if something is missing that may still appear. Must never start anything. Called by the Container actor before
//! each run.
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::Container as ContainerV1;

use super::Slot;
use crate::env::{self, SourceKind, Sources};
use crate::env_files;
use crate::pod_setup::has_own_images;
use crate::sync::own_grace;
use crate::{EventType, Fallback, tasks, unisolated, volumes};
use phalanx_api::cause::Cause;
use phalanx_api::landlock::{self, Landlock};
use phalanx_api::runtime_class::{PROCESS, TASK};
use phalanx_api::{typed, typed_text};
use phalanx_pods::failover::Fencing;
use phalanx_runtime::blocking::blocking;
use phalanx_runtime::signal;
use phalanx_runtime::{ContainerSpec, DEFAULT_GRACE_S, GRACE_FILE, Isolation, RuntimeError};
use phalanx_sys::errors::in_one_line;

impl Slot {
    /// Builds the spec for one run of the container with this manifest.
    pub(super) async fn container_spec(
        &self,
        attempt: u32,
        container: ContainerV1,
    ) -> Result<ContainerSpec, RuntimeError> {
        match self.agent.fallback_for(self.runtime.name(), &self.pod, &container) {
            Some((Fallback::Refused, why)) => return Err(RuntimeError::Config(why)),
            Some((Fallback::Kept, why)) => {
                let message = format!("The command runs directly on the machine, without its image, because {why}");
                self.event(EventType::Warning, "NotIsolated", message);
            }
            None => {}
        }

        let is_task = self.runtime.tasks().is_some();
        // This error is clearer than that of a container whose files are missing.
        let mounts = self.spec.volume_mounts.iter().flatten().filter(|mount| !is_task && !volumes::is_automatic(mount));
        let mounts = mounts.map(|mount| (&mount.name, &mount.mount_path));
        let devices = self.spec.volume_devices.iter().flatten().map(|device| (&device.name, &device.device_path));
        if let Some((volume, path)) = mounts.chain(devices).next().filter(|_| !self.runtime.isolates()) {
            return Err(RuntimeError::Config(format!(
                "container {:?} mounts volume {volume:?} at {path}, but the runtime {:?} does not support volumes",
                self.name(),
                self.runtime.name()
            )));
        }
        let landlock = self.landlock()?;
        self.check_unisolated().await?;
        if let Some(known) = self.agent.assignments.find(self.uid()) {
            self.agent.services.check_policies(&known).await?;
        }
        if let Some(base) = &self.base {
            base.set_up(&*self.runtime).await?;
        }
        let facts = self.agent.facts(self.agent.pod_ips(self.uid()));
        let container = env_files::fill(container, self.base.as_deref(), &*self.runtime).await?;
        let sources = self.sources().await?;
        let links = self.agent.services.variables(&self.pod, self.runtime.isolates()).await;
        // The pod's labels, annotations and resources may have changed since it was admitted.
        let pod =
            self.agent.assignments.find(self.uid()).map_or_else(|| self.pod.clone(), |known| known.allocated_pod());
        let env = env::resolve_with(links, &pod, &container, &facts, &sources)
            .map_err(|error| RuntimeError::Config(Cause::mark_if_known(error.cause(), &in_one_line(&error))))?;
        let working_dir = match &self.spec.working_dir {
            Some(dir) => Some(PathBuf::from(dir)),
            None if self.runtime.isolates() => None,
            None => {
                let dir = self.agent.layout.pod_work(self.uid()).join(self.name());
                tokio::fs::create_dir_all(&dir).await.map_err(RuntimeError::io("cannot create", &dir))?;
                Some(dir)
            }
        };
        let port = self.spec.ports.iter().flatten().next().and_then(|port| u16::try_from(port.container_port).ok());
        let spec = ContainerSpec {
            id: format!("{}_{}_{attempt}", self.uid(), self.name()),
            namespace: self.namespace().to_owned(),
            pod: self.pod_name().to_owned(),
            pod_uid: self.uid().to_owned(),
            container: self.name().to_owned(),
            attempt,
            command: env::expand_all(self.spec.command.as_ref(), &env),
            args: env::expand_all(self.spec.args.as_ref(), &env),
            env,
            working_dir,
            dir: self.dir(attempt),
            log_path: self.log_path(attempt),
            image: container.image.clone().unwrap_or_default(),
            pod_ip: self.pod_ip(),
            port,
            bound_to: (self.fencing() != Fencing::Off).then(|| self.agent.layout.lock()),
            lease: self.lease()?,
            tty: self.spec.tty == Some(true),
            stdin: self.spec.stdin == Some(true),
            stdin_once: self.spec.stdin_once == Some(true),
            stop_signal: self.stop_signal()?,
            private_dir: self.private_dir()?,
            ..ContainerSpec::default()
        };
        let mut spec = match &self.base {
            Some(base) => {
                let field = self.field();
                let image = match base.take_reserved_image(&container) {
                    Some(image) => image,
                    None => base.image_of(&container, &field, &*self.runtime, &self.stop).await?,
                };
                base.complete(&container, image, &field, spec, &*self.runtime, &self.stop).await?
            }
            None => spec,
        };
        if is_task {
            tasks::check_version(&self.agent.runtimes, &container)?;
            let mounts = tasks::mounts(&self.agent, &pod, &container, &facts, &spec.env).await?;
            spec.isolation = Some(Isolation { mounts, ..Isolation::default() });
        }
        if let Some((isolation, mut rules)) = spec.isolation.as_mut().zip(landlock) {
            // The pod itself asks for the termination message, so its file is always writable.
            if let Some(write) = &mut rules.write {
                write.extend(isolation.termination_log.clone());
            }
            isolation.privileges.landlock = Some(rules);
        }
        self.record_grace(spec.dir.clone()).await?;
        Ok(spec)
    }

    /// Leaves the pod's grace period for a shim that is stopped while no agent runs.
    async fn record_grace(&self, dir: PathBuf) -> Result<(), RuntimeError> {
        let grace_s = own_grace(&self.pod);
        let has_shim = matches!(self.runtime.name(), "oci" | PROCESS);
        if grace_s == DEFAULT_GRACE_S || !has_shim {
            return Ok(());
        }

        blocking(move || {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            let written = created.and_then(|()| std::fs::write(dir.join(GRACE_FILE), grace_s.to_string()));
            written.map_err(RuntimeError::io("cannot write to", &dir))
        })
        .await
    }

    /// Fails if the running container could not start again, and reserves its image for that start. Unlike
    /// [`Self::container_spec`], it leaves no trace of a new run, which the next agent would adopt instead of this one.
    pub(super) async fn prepare_restart(&self) -> Result<(), RuntimeError> {
        let container = self.manifest();
        let container = env_files::fill(container, self.base.as_deref(), &*self.runtime).await?;
        let facts = self.agent.facts(self.agent.pod_ips(self.uid()));
        let links = self.agent.services.variables(&self.pod, self.runtime.isolates()).await;
        env::resolve_with(links, &self.pod, &container, &facts, &self.sources().await?)
            .map_err(|error| RuntimeError::Config(in_one_line(&error)))?;

        match &self.base {
            Some(base) => base.reserve_image(&container, &self.field(), &*self.runtime, &self.stop).await,
            None => Ok(()),
        }
    }

    /// Fails if the container needs something that a runtime without isolation cannot provide.
    async fn check_unisolated(&self) -> Result<(), RuntimeError> {
        let runtime = self.runtime.name();
        if !matches!(runtime, PROCESS | TASK) {
            return Ok(());
        }

        let admitted = unisolated::Host::of(&self.agent, runtime).await.admit(&self.pod, &self.spec);
        let missing = admitted.map_err(|refusal| RuntimeError::Config(format!("the runtime {runtime:?} {refusal}")))?;
        if !missing.is_empty() {
            let message = format!("This node's runtime {runtime:?} does not apply {}", missing.join(", "));
            self.event(EventType::Warning, "NotIsolated", message);
        }
        Ok(())
    }

    /// The Landlock rules that the pod has for this container.
    fn landlock(&self) -> Result<Option<Landlock>, RuntimeError> {
        // The rules of an ephemeral container are added after the pod was admitted.
        let known = self.agent.assignments.find(self.uid());
        let pod = known.as_ref().map_or(&self.pod, |known| &known.pod);
        let name = format!("{}{}", landlock::PREFIX, self.name());
        let Some(text) = pod.metadata.annotations.as_ref().and_then(|all| all.get(&name)) else { return Ok(None) };
        if self.runtime.name() != "oci" {
            let runtime = self.runtime.name();
            return Err(RuntimeError::Config(format!(
                "the annotation {name} requests Landlock, which the runtime {runtime:?} does not support"
            )));
        }
        let rules = Landlock::parse(text);
        rules.map(Some).map_err(|why| RuntimeError::Config(format!("the annotation {name} is invalid: {why}")))
    }

    /// The lease file that fences an exclusive container while this agent is stalled. There is none without a tmpfs,
    /// because renewing the lease must not wait for a disk.
    fn lease(&self) -> Result<Option<PathBuf>, RuntimeError> {
        self.agent.leases.bind(self.uid(), self.fencing()).map_err(|error| RuntimeError::Config(in_one_line(&error)))
    }

    /// The directory for the command line, the environment and their sources. It is in memory if they include Secrets.
    fn private_dir(&self) -> Result<Option<PathBuf>, RuntimeError> {
        if env::references(&self.spec).iter().all(|(kind, _)| *kind != SourceKind::Secret) {
            return Ok(None);
        }
        let volumes = &self.agent.volumes;
        volumes.make_private(self.uid()).map_err(|error| RuntimeError::Config(in_one_line(&error)))?;
        Ok(Some(volumes.private_dir(self.uid(), self.name())))
    }

    /// Fetches the ConfigMaps and Secrets of the environment. Uses the last known ones if the control plane is
    /// unreachable.
    async fn sources(&self) -> Result<Sources, RuntimeError> {
        let references = env::references(&self.spec);
        if references.is_empty() {
            return Ok(Sources::new());
        }
        let on_disk = self.agent.layout.pod_containers(self.uid()).join(format!("{}.sources.json", self.name()));
        let private = self.private_dir()?;
        let kept = private.as_ref().map_or_else(|| on_disk.clone(), |dir| dir.join("sources.json"));
        let mut sources = Sources::new();
        for (kind, name) in references {
            match self.agent.control.variables(kind, self.namespace(), &name).await {
                Ok(source) => {
                    sources.insert((kind, name), source);
                }
                Err(error) => {
                    // Earlier versions kept all of them on disk.
                    let known = blocking(move || std::fs::read(kept).or_else(|_| std::fs::read(on_disk))).await.ok();
                    let known: Option<Vec<_>> = known.and_then(|bytes| typed(&bytes).ok());
                    return match known {
                        Some(known) => Ok(known.into_iter().collect()),
                        None => {
                            Err(RuntimeError::Config(format!("cannot read {kind:?} {name:?}: {}", in_one_line(&error))))
                        }
                    };
                }
            }
        }
        let list: Vec<_> = sources.iter().collect();
        let bytes = typed_text(&list);
        let save = phalanx_sys::spawn_blocking(move || {
            if private.is_some() {
                let _ = std::fs::remove_file(&on_disk);
            }
            crate::disk::replace(&kept, &bytes?, false)
        });
        if let Ok(Err(error)) = save.await {
            tracing::warn!(pod = self.of_pod(), %error, "cannot save a container's environment for offline restarts");
        }
        Ok(sources)
    }

    /// The manifest's `lifecycle.stopSignal`, if set.
    fn stop_signal(&self) -> Result<Option<i32>, RuntimeError> {
        let Some(name) = self.spec.lifecycle.as_ref().and_then(|of| of.stop_signal.as_deref()) else { return Ok(None) };
        if has_own_images(&*self.runtime) {
            let runtime = self.runtime.name();
            let why = format!(
                "lifecycle.stopSignal is not supported by the runtime {runtime:?}, which uses only the image's stop signal"
            );
            return Err(RuntimeError::Config(why));
        }
        let unknown = || RuntimeError::Config(format!("lifecycle.stopSignal {name:?} is not a known signal"));
        signal::number(name).map(Some).ok_or_else(unknown)
    }
}
