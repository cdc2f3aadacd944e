//! Converts between the node's pod and container specs and CRI messages.
//!
//! Does no I/O. A setting that CRI cannot express is rejected, never dropped. Used only by the `containerd` runtime.
use std::collections::HashMap;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use k8s_cri::v1::security_profile::ProfileType;
use k8s_cri::v1::{
    Capability, ContainerConfig, ContainerMetadata, ContainerStatus, Device, IdMapping, ImageSpec, Int64Value,
    KeyValue, LinuxContainerConfig, LinuxContainerResources, LinuxContainerSecurityContext, LinuxPodSandboxConfig,
    LinuxSandboxSecurityContext, Mount, MountPropagation, NamespaceMode, NamespaceOption, PodSandboxConfig,
    PodSandboxMetadata, SecurityProfile, UserNamespace,
};
use phalanx_api::cause::Cause;
use phalanx_runtime::oci::{MASKED, READ_ONLY};
use phalanx_runtime::shim::files::TERMINATION_LOG_FILE;
use phalanx_runtime::{
    AppArmor, ContainerSpec, ExitStatus, IdRange, Isolation, Propagation, Resources, RuntimeError, SandboxSpec,
    Seccomp, User, env_text,
};

use super::cni::ADDRESS;

/// The label that identifies a pod's agent by its directory.
pub const AGENT_LABEL: &str = "phalanx.dev/agent";
/// Records on a sandbox the agent's state directory for it.
pub const DIRECTORY: &str = "phalanx.dev/directory";
pub const ATTEMPT_LABEL: &str = "phalanx.dev/attempt";
/// The labels that the kubelet sets, which tools such as crictl display.
pub const POD_UID_LABEL: &str = "io.kubernetes.pod.uid";
pub const CONTAINER_LABEL: &str = "io.kubernetes.container.name";
const POD_LABEL: &str = "io.kubernetes.pod.name";
const NAMESPACE_LABEL: &str = "io.kubernetes.pod.namespace";

const CPU_PERIOD_US: i64 = 100_000;
const PING_GROUPS: &str = "net.ipv4.ping_group_range";
/// The reason that both containerd and Kubernetes use for an OOM kill.
const OOM_KILLED: &str = "OOMKilled";

/// Maps a node or pod cgroup to its path under containerd. It is separate from the cgroups of the `oci` runtime, which
/// removes any cgroup that none of its shims holds.
pub fn cgroup(group: &Path) -> PathBuf {
    let mut parts = group.iter();
    let top: PathBuf = parts.next().into_iter().collect();
    let node = parts.next().unwrap_or_default().to_string_lossy().into_owned();
    top.join(format!("containerd-{node}")).join(parts.as_path())
}

fn labels(uid: &str, pod: &str, namespace: &str, agent: &str) -> HashMap<String, String> {
    let all = [(POD_UID_LABEL, uid), (POD_LABEL, pod), (NAMESPACE_LABEL, namespace), (AGENT_LABEL, agent)];
    all.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn namespaces(pod: &SandboxSpec, target: Option<String>) -> NamespaceOption {
    let shared = |host: bool| if host { NamespaceMode::Node } else { NamespaceMode::Pod };
    let processes = match (&target, pod.host_pid, pod.share_processes) {
        (_, true, _) => NamespaceMode::Node,
        (_, _, true) => NamespaceMode::Pod,
        (Some(_), ..) => NamespaceMode::Target,
        _ => NamespaceMode::Container,
    };
    NamespaceOption {
        network: shared(pod.host_network) as i32,
        ipc: shared(pod.host_ipc) as i32,
        pid: processes as i32,
        target_id: target.filter(|_| processes == NamespaceMode::Target).unwrap_or_default(),
        userns_options: pod.user_ids.map(|range| UserNamespace {
            mode: NamespaceMode::Pod as i32,
            uids: vec![ids(range)],
            gids: vec![ids(range)],
        }),
    }
}

fn ids(range: IdRange) -> IdMapping {
    IdMapping { host_id: range.first, container_id: 0, length: range.count }
}

/// Adjusts the value of a sysctl, because the kernel rejects group IDs that are not mapped in the pod.
fn sysctl(pod: &SandboxSpec, name: &str, value: &str) -> String {
    match (pod.user_ids, value.split_ascii_whitespace().next()) {
        (Some(range), Some(first)) if name == PING_GROUPS => format!("{first} {}", range.count - 1),
        _ => value.to_owned(),
    }
}

/// Builds a pod's sandbox configuration. `privileged` must be set for a privileged container.
pub fn sandbox(pod: &SandboxSpec, agent: &str, privileged: bool) -> PodSandboxConfig {
    // The sandbox has no target container, and its own processes stay private.
    let security_context = LinuxSandboxSecurityContext {
        namespace_options: Some(namespaces(pod, None)),
        seccomp: Some(SecurityProfile::default()),
        privileged,
        ..LinuxSandboxSecurityContext::default()
    };
    let address = pod.address.filter(|_| !pod.host_network);
    PodSandboxConfig {
        metadata: Some(PodSandboxMetadata {
            name: pod.pod.clone(),
            uid: pod.pod_uid.clone(),
            namespace: pod.namespace.clone(),
            attempt: 0,
        }),
        hostname: if pod.host_network { String::new() } else { pod.hostname.clone() },
        // containerd writes no logs without a log directory. The containers' log paths are relative to it.
        log_directory: "/".to_owned(),
        labels: labels(&pod.pod_uid, &pod.pod, &pod.namespace, agent),
        annotations: address
            .into_iter()
            .map(|ip| (ADDRESS.to_owned(), ip.to_string()))
            .chain([(DIRECTORY.to_owned(), pod.dir.to_string_lossy().into_owned())])
            .collect(),
        linux: Some(LinuxPodSandboxConfig {
            cgroup_parent: Path::new("/").join(cgroup(&pod.cgroup)).to_string_lossy().into_owned(),
            security_context: Some(security_context),
            sysctls: pod.sysctls.iter().map(|(name, value)| (name.clone(), sysctl(pod, name, value))).collect(),
            ..LinuxPodSandboxConfig::default()
        }),
        ..PodSandboxConfig::default()
    }
}

/// Builds a container's configuration. `sources` has the host path of each mount. `target` is the container whose PID
/// namespace it joins.
///
/// # Errors
/// [`RuntimeError::Config`] if the spec is invalid or not supported.
pub fn container(
    spec: &ContainerSpec,
    isolation: &Isolation,
    pod: &SandboxSpec,
    sources: &[PathBuf],
    target: Option<String>,
    agent: &str,
) -> Result<ContainerConfig, RuntimeError> {
    let text = |path: &Path| path.to_string_lossy().into_owned();
    if pod.user_ids.is_some() && !isolation.block_volumes.is_empty() {
        let why =
            "the runtime containerd does not support block devices in a pod with a user namespace (hostUsers: false)";
        return Err(RuntimeError::Config(why.to_owned()));
    }
    let devices = isolation.block_volumes.iter().map(|volume| Device {
        container_path: text(&volume.path),
        host_path: text(&volume.source),
        permissions: if volume.read_only { "r" } else { "rwm" }.to_owned(),
    });
    // ID-map the mounts, so that files owned by root on disk are owned by root in the pod.
    let users: Vec<IdMapping> = pod.user_ids.into_iter().map(ids).collect();
    let mounts = isolation.mounts.iter().zip(sources).map(|(mount, source)| Mount {
        container_path: text(&mount.destination),
        host_path: if mount.image.is_some() { String::new() } else { text(source) },
        image: mount.image.as_ref().map(|image| ImageSpec { image: image.id.clone(), ..ImageSpec::default() }),
        readonly: mount.read_only,
        recursive_read_only: mount.recursive_read_only,
        propagation: match mount.propagation {
            Propagation::None => MountPropagation::PropagationPrivate,
            Propagation::HostToContainer => MountPropagation::PropagationHostToContainer,
            Propagation::Bidirectional => MountPropagation::PropagationBidirectional,
        } as i32,
        uid_mappings: users.clone(),
        gid_mappings: users.clone(),
        ..Mount::default()
    });
    let words = isolation.termination_log.iter().map(|inside| Mount {
        container_path: text(inside),
        host_path: text(&spec.dir.join(TERMINATION_LOG_FILE)),
        uid_mappings: users.clone(),
        gid_mappings: users.clone(),
        ..Mount::default()
    });
    let mut labels = labels(&spec.pod_uid, &spec.pod, &spec.namespace, agent);
    labels.insert(CONTAINER_LABEL.to_owned(), spec.container.clone());
    labels.insert(ATTEMPT_LABEL.to_owned(), spec.attempt.to_string());
    Ok(ContainerConfig {
        metadata: Some(ContainerMetadata { name: spec.container.clone(), attempt: spec.attempt }),
        image: Some(ImageSpec { image: spec.image.clone(), ..ImageSpec::default() }),
        // The spec already includes the image's entrypoint and arguments.
        command: spec.command.iter().chain(&spec.args).cloned().collect(),
        working_dir: spec.working_dir.as_deref().map(text).unwrap_or_default(),
        envs: spec
            .env
            .iter()
            .map(|(key, value)| KeyValue { key: key.clone(), value: env_text::lossy(value) })
            .collect(),
        mounts: mounts.chain(words).collect(),
        devices: devices.collect(),
        labels,
        log_path: text(&spec.log_path),
        stdin: spec.stdin,
        stdin_once: spec.stdin_once,
        tty: spec.tty,
        linux: Some(LinuxContainerConfig {
            resources: Some(resources(&isolation.resources)),
            security_context: Some(security(isolation, namespaces(pod, target))?),
        }),
        ..ContainerConfig::default()
    })
}

fn security(isolation: &Isolation, namespaces: NamespaceOption) -> Result<LinuxContainerSecurityContext, RuntimeError> {
    let (user, may) = (&isolation.user, &isolation.privileges);
    check_user(user)?;
    let id = |id: u32| Int64Value { value: i64::from(id) };
    // containerd rejects a group without a user, so pass the image's user, which defaults to root.
    let image = user.image.split(':').next().unwrap_or_default();
    let named = user.uid.is_none() && user.gid.is_some() && !image.is_empty();
    let root = user.uid.is_none() && user.gid.is_some() && image.is_empty();
    let masks = |paths: &[&str]| -> Vec<String> {
        let masked = !may.privileged && !may.unmasked_proc;
        paths.iter().filter(|_| masked).map(|path| (*path).to_owned()).collect()
    };
    Ok(LinuxContainerSecurityContext {
        capabilities: Some(Capability {
            add_capabilities: may.add_capabilities.clone(),
            drop_capabilities: may.drop_capabilities.clone(),
            ..Capability::default()
        }),
        privileged: may.privileged,
        namespace_options: Some(namespaces),
        run_as_user: user.uid.or(root.then_some(0)).map(id),
        run_as_username: if named { image.to_owned() } else { String::new() },
        run_as_group: user.gid.map(id),
        supplemental_groups: user.groups.iter().map(|group| i64::from(*group)).collect(),
        supplemental_groups_policy: i32::from(user.only_these_groups),
        readonly_rootfs: may.read_only_root,
        no_new_privs: may.no_new_privileges,
        masked_paths: masks(&MASKED),
        readonly_paths: masks(&READ_ONLY),
        seccomp: Some(seccomp(if may.privileged { &Seccomp::Unconfined } else { &may.seccomp })),
        apparmor: apparmor(&may.apparmor),
        ..LinuxContainerSecurityContext::default()
    })
}

/// Enforces `runAsNonRoot` with the kubelet's messages. containerd does not check it.
fn check_user(user: &User) -> Result<(), RuntimeError> {
    let image = user.image.split(':').next().unwrap_or_default();
    let refused = match (user.uid, image.parse::<u32>()) {
        _ if !user.never_root => return Ok(()),
        (Some(0), _) => "container's runAsUser breaks non-root policy".to_owned(),
        (Some(_), _) => return Ok(()),
        (None, Ok(0)) => "container has runAsNonRoot and image will run as root".to_owned(),
        (None, Ok(_)) => return Ok(()),
        (None, Err(_)) if image.is_empty() => "container has runAsNonRoot and image will run as root".to_owned(),
        (None, Err(_)) => format!(
            "container has runAsNonRoot and image has non-numeric user ({image}), cannot verify user is non-root"
        ),
    };
    let cause = if user.uid.is_some() { Cause::RunAsUserIsRoot } else { Cause::ImageRunsAsRoot };
    Err(RuntimeError::Config(cause.mark(&refused)))
}

fn apparmor(wanted: &AppArmor) -> Option<SecurityProfile> {
    let (kind, name) = match wanted {
        AppArmor::Unsaid => return None,
        AppArmor::Unconfined => (ProfileType::Unconfined, String::new()),
        AppArmor::RuntimeDefault => (ProfileType::RuntimeDefault, String::new()),
        AppArmor::Localhost(name) => (ProfileType::Localhost, name.clone()),
    };
    Some(SecurityProfile { profile_type: kind as i32, localhost_ref: name })
}

fn seccomp(wanted: &Seccomp) -> SecurityProfile {
    let (kind, path) = match wanted {
        Seccomp::Unconfined => (ProfileType::Unconfined, String::new()),
        Seccomp::RuntimeDefault => (ProfileType::RuntimeDefault, String::new()),
        Seccomp::Localhost(path) => (ProfileType::Localhost, path.to_string_lossy().into_owned()),
    };
    SecurityProfile { profile_type: kind as i32, localhost_ref: path }
}

/// Converts a container's limits. The PID limit is set on the pod.
pub fn resources(limits: &Resources) -> LinuxContainerResources {
    let number = |of: Option<u64>| of.map_or(0, |of| i64::try_from(of).unwrap_or(i64::MAX));
    LinuxContainerResources {
        cpu_period: CPU_PERIOD_US,
        cpu_quota: limits.cpu_quota_us.unwrap_or(0),
        cpu_shares: number(limits.cpu_shares),
        memory_limit_in_bytes: number(limits.memory_limit_bytes),
        oom_score_adj: i64::from(limits.oom_score_adj),
        ..LinuxContainerResources::default()
    }
}

/// Converts limits for an update of a running container, where 0 means "unchanged".
pub fn changed(limits: &Resources) -> LinuxContainerResources {
    let all = resources(limits);
    let or_none = |limit: i64| if limit == 0 { -1 } else { limit };
    LinuxContainerResources {
        cpu_quota: or_none(all.cpu_quota),
        memory_limit_in_bytes: or_none(all.memory_limit_in_bytes),
        ..all
    }
}

/// Converts a CRI timestamp in nanoseconds. Returns `None` if it is unset or invalid.
pub fn time(nanoseconds: i64) -> Option<Timestamp> {
    (nanoseconds > 0).then(|| Timestamp::from_nanosecond(nanoseconds.into()).ok()).flatten()
}

/// Converts the status of an exited container.
pub fn exit(status: &ContainerStatus) -> ExitStatus {
    let exit = ExitStatus {
        finished_at: time(status.finished_at).unwrap_or_else(Timestamp::now),
        ..ExitStatus::exited(status.exit_code)
    };
    match &*status.reason {
        OOM_KILLED => exit.because(OOM_KILLED, status.message.clone()),
        // The node derives other reasons from the exit code.
        _ => exit,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use phalanx_runtime::{BlockVolume, Privileges};

    fn pod() -> SandboxSpec {
        SandboxSpec {
            pod: "web".to_owned(),
            pod_uid: "u1".to_owned(),
            hostname: "web".to_owned(),
            cgroup: "phalanx/0a/burstable/podu1".into(),
            address: Some([10, 244, 1, 7].into()),
            ..SandboxSpec::default()
        }
    }

    fn made(user: User, privileges: Privileges, of: &SandboxSpec) -> Result<ContainerConfig, String> {
        let mounts = vec![phalanx_runtime::Mount { destination: "/data".into(), ..Default::default() }];
        let isolation = Isolation { user, privileges, mounts, ..Isolation::default() };
        let spec = ContainerSpec { command: vec!["sh".into()], args: vec!["-c".into()], ..ContainerSpec::default() };
        container(&spec, &isolation, of, &["/staged".into()], None, "/agent").map_err(|error| error.to_string())
    }

    fn context(config: &ContainerConfig) -> &LinuxContainerSecurityContext {
        config.linux.as_ref().unwrap().security_context.as_ref().unwrap()
    }

    #[test]
    fn a_sandbox_has_the_address_and_cgroup_assigned_by_the_node() {
        let made = sandbox(&pod(), "/agent", false);
        assert_eq!(made.annotations[ADDRESS], "10.244.1.7");
        assert_eq!(made.linux.unwrap().cgroup_parent, "/phalanx/containerd-0a/burstable/podu1");
        assert_eq!(made.labels[AGENT_LABEL], "/agent");
        let host = sandbox(&SandboxSpec { host_network: true, ..pod() }, "/agent", false);
        assert!(!host.annotations.contains_key(ADDRESS) && host.hostname.is_empty());
        assert_eq!(cgroup(Path::new("phalanx/0a")), Path::new("phalanx/containerd-0a"));
    }

    #[test]
    fn a_container_gets_the_confinement_specified_by_the_node() {
        let made = made(User::default(), Privileges { no_new_privileges: true, ..Default::default() }, &pod()).unwrap();
        assert_eq!(made.command, ["sh", "-c"]);
        assert_eq!((&*made.mounts[0].host_path, &*made.mounts[0].container_path), ("/staged", "/data"));
        let context = context(&made);
        assert!(context.no_new_privs && context.masked_paths.iter().any(|path| path == "/proc/kcore"));
        assert_eq!(context.namespace_options.as_ref().unwrap().pid, NamespaceMode::Container as i32);
        let privileged =
            super::tests::made(User::default(), Privileges { privileged: true, ..Default::default() }, &pod());
        assert!(super::tests::context(&privileged.unwrap()).masked_paths.is_empty());
    }

    #[test]
    fn a_block_device_is_passed_only_to_a_container_without_a_user_namespace() {
        let disk = BlockVolume { source: "/dev/sdb".into(), path: "/dev/xvda".into(), read_only: true };
        let isolation = Isolation { block_volumes: vec![disk], ..Isolation::default() };
        let made = |of: &SandboxSpec| container(&ContainerSpec::default(), &isolation, of, &[], None, "/agent");
        let device = made(&pod()).unwrap().devices.remove(0);
        let told = (&*device.host_path, &*device.container_path, &*device.permissions);
        assert_eq!(told, ("/dev/sdb", "/dev/xvda", "r"));
        let users = Some(IdRange { first: 65_536, count: 65_536 });
        assert!(made(&SandboxSpec { user_ids: users, ..pod() }).is_err());
    }

    #[test]
    fn run_as_non_root_is_enforced() {
        let of = |image: &str, uid: Option<u32>| {
            let user = User { image: image.to_owned(), uid, never_root: true, ..User::default() };
            made(user, Privileges::default(), &pod()).map(drop)
        };
        assert_eq!(of("web", Some(7)), Ok(()));
        assert_eq!(of("7:7", None), Ok(()));
        assert!(of("7", Some(0)).unwrap_err().contains("breaks non-root policy"));
        assert!(of("", None).unwrap_err().contains("image will run as root"));
        assert!(of("0:5", None).unwrap_err().contains("image will run as root"));
        assert!(of("web", None).unwrap_err().contains("non-numeric user (web)"));
    }

    #[test]
    fn setting_a_group_also_sets_a_user() {
        let of = |image: &str| {
            let user = User { image: image.to_owned(), gid: Some(9), ..User::default() };
            let made = made(user, Privileges::default(), &pod()).unwrap();
            (context(&made).run_as_username.clone(), context(&made).run_as_user.as_ref().map(|id| id.value))
        };
        assert_eq!(of("web:web"), ("web".to_owned(), None));
        assert_eq!(of(""), (String::new(), Some(0)));
    }

    #[test]
    fn container_exit_is_reported_as_containerd_saw_it() {
        let ended = |exit_code: i32, reason: &str| {
            exit(&ContainerStatus {
                exit_code,
                reason: reason.to_owned(),
                finished_at: 7,
                ..ContainerStatus::default()
            })
        };
        assert_eq!((ended(3, "Error").code, ended(3, "Error").reason), (3, None));
        assert_eq!(ended(137, "OOMKilled").reason.as_deref(), Some("OOMKilled"));
        assert_eq!(ended(0, "Completed").finished_at.as_nanosecond(), 7);
    }
}
