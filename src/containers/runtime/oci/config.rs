//! Builds the OCI runtime configuration (`config.json`) of one container.
//!
//! Does no I/O: all facts about the host come in as a [`Place`]. `launch` calls this and passes the result to
//! libcontainer. The configuration has no seccomp section, which libcontainer would ignore; see `seccomp`.
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::apparmor;
use super::error::OciError;
use super::late;
use super::sandbox::{CGROUPS, NO_CGROUP};
use super::user::Identity;
use crate::capabilities::Capabilities;
use crate::{ContainerSpec, Isolation, Mount, Propagation};

/// The `PATH` of a container that sets none, as in containerd.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Paths that expose host information or could be used to harm the host.
pub const MASKED: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
/// Paths that control the kernel, which a container may only read.
pub const READ_ONLY: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The host-specific inputs of the configuration.
#[derive(Clone, Debug, Default)]
pub struct Place {
    /// The mounted root file system.
    pub root: PathBuf,
    /// The cgroup path, relative to the root of each hierarchy. `None` if cgroups are unavailable.
    pub cgroup: Option<PathBuf>,
    /// The pod has only one user (0) and one group.
    pub alone: bool,
    /// The cgroup hierarchies below `/sys/fs/cgroup` in the container. libcontainer leaves v1 hierarchies writable.
    pub hierarchies: Vec<PathBuf>,
    /// With cgroup v1, the container's directory in each hierarchy, by its name below `/sys/fs/cgroup`.
    pub own_cgroups: Vec<(String, PathBuf)>,
    /// Whether the machine has only cgroup v2, where `devices` restricts devices instead of libcontainer.
    pub unified: bool,
    pub processes: Processes,
    /// The pod's own user namespace.
    pub user_namespace: Option<PathBuf>,
    /// The pod's shared memory.
    pub shm: PathBuf,
    /// The staging path of each entry of [`Isolation::mounts`].
    pub volumes: Vec<PathBuf>,
    /// The staging path of each entry of [`Isolation::image_volumes`].
    pub own: Vec<PathBuf>,
    pub termination_log: PathBuf,
    /// Host devices: all of them for a privileged container, otherwise the assigned ones.
    pub devices: Vec<Device>,
    /// The devices that are mounted, including [`Isolation::block_volumes`].
    pub disks: Vec<Disk>,
    pub hostname: String,
    /// Whether a seccomp filter or Landlock rules are applied just before the program is executed.
    pub confined: bool,
}

/// The PID namespace of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Processes {
    #[default]
    Own,
    Host,
    /// Joins an existing namespace.
    Of(PathBuf),
}

/// A device node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    pub path: PathBuf,
    pub block: bool,
    pub major: u64,
    pub minor: u64,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

/// A device that is mounted: a block volume, or an assigned device for which no node can be created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    /// The staging path of its device node.
    pub node: PathBuf,
    /// The device as the container sees it.
    pub device: Device,
    pub read_only: bool,
}

/// A bind mount of a staged path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bind {
    pub source: PathBuf,
    pub destination: PathBuf,
    pub access: Access,
    pub propagation: Propagation,
    /// Whether submounts are included.
    pub recursive: bool,
    /// Every container gets it, whether or not the pod asks.
    pub implicit: bool,
}

/// Whether a mount can be written to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    #[default]
    Writable,
    ReadOnly,
    RecursiveReadOnly,
}

/// Returns the content of `config.json`. libcontainer reads that file, so this module does not need its types.
///
/// # Errors
/// The container has no command, or a mount is invalid.
pub fn config(
    spec: &ContainerSpec,
    user: &Identity,
    capabilities: &Capabilities,
    place: &Place,
) -> Result<Value, OciError> {
    let isolation = spec.isolation.as_ref().ok_or("a container of this runtime needs an image and a sandbox")?;
    let privileges = &isolation.privileges;
    if spec.command.is_empty() && spec.args.is_empty() {
        let why = format!("no command specified: neither container {:?} nor its image has one", spec.container);
        return Err(why.into());
    }
    let args: Vec<&String> = spec.command.iter().chain(&spec.args).collect();
    let names = |set: &Capabilities| set.iter().map(|name| format!("CAP_{name}")).collect::<Vec<_>>();
    // Without no_new_privs, installing a seccomp filter or Landlock rules needs CAP_SYS_ADMIN. It is added only to sets
    // that do not survive exec.
    let mut during_start = capabilities.clone();
    if place.confined && !privileges.no_new_privileges {
        during_start.insert("SYS_ADMIN");
    }
    let masks = !privileges.privileged && !privileges.unmasked_proc;
    let read_only = READ_ONLY.iter().filter(|_| masks).map(PathBuf::from);
    let is_writable = |path: &Path| volume_over(isolation, path).is_some_and(|volume| !volume.read_only);
    let groups = place.hierarchies.iter().filter(|path| !privileges.privileged && !is_writable(path)).cloned();
    let read_only: Vec<PathBuf> = read_only.chain(groups).collect();
    let mut linux = json!({
        "namespaces": namespaces(place, privileges.privileged),
        "maskedPaths": if masks { &MASKED[..] } else { &[] },
        "readonlyPaths": read_only,
    });
    if let Some(cgroup) = &place.cgroup {
        linux["cgroupsPath"] = json!(Path::new("/").join(cgroup));
        if !place.unified {
            let mut rules = vec![json!({ "allow": privileges.privileged, "access": "rwm" })];
            let disks = place.disks.iter().map(|disk| allowed(&disk.device, if disk.read_only { "r" } else { "rw" }));
            let devices = place.devices.iter().map(|device| allowed(device, "rw"));
            rules.extend(devices.chain(disks).filter(|_| !privileges.privileged));
            linux["resources"] = json!({ "devices": rules });
        }
    } else {
        linux["cgroupsPath"] = json!(Path::new("/").join(NO_CGROUP));
    }
    if isolation.mounts.iter().any(|mount| mount.propagation == Propagation::Bidirectional) {
        // Otherwise libcontainer stops the container's mounts from propagating.
        linux["rootfsPropagation"] = json!("shared");
    }
    // A volume shows its own nodes. libcontainer would fail on those that exist, and create the others in the volume.
    let nodes = place.devices.iter().filter(|device| volume_over(isolation, &device.path).is_none());
    let nodes: Vec<Value> = nodes.map(device).collect();
    if !nodes.is_empty() {
        linux["devices"] = Value::Array(nodes);
    }
    let mut config = json!({
        "ociVersion": "1.1.0",
        "root": { "path": place.root, "readonly": privileges.read_only_root },
        "mounts": mounts(isolation, place)?,
        "process": {
            "terminal": spec.tty,
            "user": { "uid": user.uid, "gid": user.gid, "additionalGids": if place.alone { &[][..] } else { &user.groups[..] } },
            "args": args,
            "env": environment(spec, user, place),
            "cwd": spec.working_dir.as_deref().unwrap_or(Path::new("/")),
            "noNewPrivileges": privileges.no_new_privileges,
            "apparmorProfile": apparmor::profile(privileges),
            "capabilities": {
                "bounding": names(capabilities),
                "effective": names(&during_start),
                "permitted": names(&during_start),
                "inheritable": [],
                "ambient": [],
            },
        },
        "linux": linux,
    });
    if let Some(hooks) = &isolation.hooks {
        config["hooks"] = hooks.clone();
    }
    Ok(config)
}

/// Returns the volume that the container sees at `path`.
fn volume_over<'a>(isolation: &'a Isolation, path: &Path) -> Option<&'a Mount> {
    isolation.mounts.iter().rfind(|mount| path.starts_with(&mount.destination))
}

/// The shim is already in the pod's network, IPC and UTS namespaces, so the container inherits them.
fn namespaces(place: &Place, privileged: bool) -> Value {
    let mut namespaces = vec![json!({ "type": "mount" })];
    // As with containerd, privileged containers see the host's cgroups, which node agents rely on.
    if !privileged {
        namespaces.push(json!({ "type": "cgroup" }));
    }
    match &place.processes {
        Processes::Own => namespaces.push(json!({ "type": "pid" })),
        Processes::Of(path) => namespaces.push(json!({ "type": "pid", "path": path })),
        Processes::Host => {}
    }
    if let Some(path) = &place.user_namespace {
        namespaces.push(json!({ "type": "user", "path": path }));
    }
    Value::Array(namespaces)
}

fn mounts(isolation: &Isolation, place: &Place) -> Result<Value, String> {
    let system = |destination: &str, kind: &str, options: &[&str]| json!({ "destination": destination, "type": kind, "source": kind, "options": options });
    let bind = |source: &Path, destination: &Path, options: &[&str]| json!({ "destination": destination, "type": "bind", "source": source, "options": options });
    // The last one is the group `tty`.
    let terminals = ["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"];
    let changeable = if isolation.privileges.privileged { "rw" } else { "ro" };
    let mut mounts = vec![
        system("/proc", "proc", &["nosuid", "noexec", "nodev"]),
        system("/dev", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        system("/dev/pts", "devpts", &terminals[..if place.alone { 5 } else { 6 }]),
        system("/dev/mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
        system("/sys", "sysfs", &["nosuid", "noexec", "nodev", changeable]),
    ];
    let cgroups = Path::new(CGROUPS);
    if place.cgroup.is_some() && volume_over(isolation, cgroups).is_none() {
        let options = ["nosuid", "noexec", "nodev", "relatime", changeable];
        if place.unified && isolation.privileges.privileged {
            // A new mount in the host's cgroup namespace would reset the host's mount options, such as nsdelegate.
            mounts.push(bind(cgroups, cgroups, &["rbind", "rw"]));
        } else if !place.unified && matches!(place.processes, Processes::Of(_)) {
            // libcontainer would look itself up in the host's /proc, using its PID from the namespace that it joined.
            mounts.push(system(CGROUPS, "tmpfs", &["nosuid", "noexec", "nodev", "mode=755"]));
            let options = [&["bind"][..], &options[..]].concat();
            mounts.extend(place.own_cgroups.iter().map(|(name, own)| bind(own, &cgroups.join(name), &options)));
        } else {
            mounts.push(system(CGROUPS, "cgroup", &options));
        }
    }
    for early in late::split(binds(isolation, place)?).0 {
        let access = match early.access {
            Access::Writable => "rw",
            Access::ReadOnly => "ro",
            Access::RecursiveReadOnly => "rro",
        };
        let kind = if early.recursive { "rbind" } else { "bind" };
        mounts.push(bind(&early.source, &early.destination, &[kind, access]));
    }
    Ok(Value::Array(mounts))
}

/// Returns a container's bind mounts in mount order.
///
/// # Errors
/// A destination is invalid.
pub fn binds(isolation: &Isolation, place: &Place) -> Result<Vec<Bind>, String> {
    let file = |source: &Path, destination: &Path| Bind {
        source: source.to_owned(),
        destination: destination.to_owned(),
        ..Bind::default()
    };
    let tree = |source: &Path, destination: &Path| Bind { recursive: true, ..file(source, destination) };
    let shm = Path::new("/dev/shm");
    let mut binds = vec![Bind { implicit: true, ..tree(&place.shm, shm) }];
    // Image volumes come first, since none of the pod's mounts is above them.
    for (inside, source) in isolation.image_volumes.iter().zip(&place.own) {
        binds.push(tree(source, inside));
    }
    let check = |inside: &Path| match inside.is_absolute() && inside != Path::new("/") {
        true => Ok(()),
        false => Err(format!("{} is not a valid mount point", inside.display())),
    };
    for (mount, source) in isolation.mounts.iter().zip(&place.volumes) {
        check(&mount.destination)?;
        let access = match (mount.read_only, mount.recursive_read_only) {
            (_, true) => Access::RecursiveReadOnly,
            (true, false) => Access::ReadOnly,
            (false, false) => Access::Writable,
        };
        binds.push(Bind { access, propagation: mount.propagation, ..tree(source, &mount.destination) });
    }
    // Device nodes are created only below /dev, and none at all in a user namespace.
    for disk in &place.disks {
        check(&disk.device.path)?;
        binds.push(file(&disk.node, &disk.device.path));
    }
    if let Some(inside) = &isolation.termination_log {
        binds.push(Bind { implicit: true, ..file(&place.termination_log, inside) });
    }
    Ok(binds)
}

/// The pod's variables override the defaults.
///
/// `HOME` must never be missing or empty. libcontainer would look it up through NSS, which loads libraries from the
/// container before it is confined.
fn environment(spec: &ContainerSpec, user: &Identity, place: &Place) -> Vec<String> {
    let own = spec.env.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let own = own.filter(|variable| *variable != ("HOME", ""));
    let asked = |name: &str| own.clone().any(|(known, _)| known == name);

    let home = user.home.to_string_lossy();
    let given = [("PATH", DEFAULT_PATH), ("HOME", &*home), ("HOSTNAME", &*place.hostname)].into_iter();
    let terminal = spec.tty.then_some(("TERM", "xterm"));
    let given = given.chain(terminal).filter(|(name, value)| !asked(name) && !value.is_empty());
    given.chain(own.clone()).map(|(name, value)| format!("{name}={value}")).collect()
}

/// Returns a cgroup rule that allows `access` (`r` or `rw`) to a device, but not mknod.
fn allowed(device: &Device, access: &str) -> Value {
    let kind = if device.block { "b" } else { "c" };
    json!({ "allow": true, "type": kind, "major": device.major, "minor": device.minor, "access": access })
}

fn device(device: &Device) -> Value {
    json!({
        "path": device.path,
        "type": if device.block { "b" } else { "c" },
        "major": device.major,
        "minor": device.minor,
        "fileMode": device.mode,
        "uid": device.uid,
        "gid": device.gid,
    })
}

#[cfg(test)]
mod tests {
    use oci_spec::runtime::Spec;

    use super::*;
    use crate::Privileges;

    fn place() -> Place {
        Place {
            root: "/c/root".into(),
            cgroup: Some("phalanx/n/pod1/c".into()),
            hierarchies: vec!["/sys/fs/cgroup/pids".into()],
            shm: "/s/shm".into(),
            termination_log: "/c/termination-log".into(),
            hostname: "web-0".into(),
            ..Place::default()
        }
    }

    fn spec(privileges: Privileges) -> ContainerSpec {
        let isolation =
            Isolation { privileges, termination_log: Some("/dev/termination-log".into()), ..Isolation::default() };
        ContainerSpec {
            command: vec!["sh".into()],
            args: vec!["-c".into()],
            isolation: Some(isolation),
            ..ContainerSpec::default()
        }
    }

    fn written(spec: &ContainerSpec, place: &Place) -> Value {
        let user = Identity { uid: 7, gid: 8, groups: vec![8, 9], home: "/srv".into() };
        let config = config(spec, &user, &Capabilities::from(["KILL"]), place).unwrap();
        serde_json::from_value::<Spec>(config.clone()).expect("what libcontainer can read");
        config
    }

    fn options<'a>(config: &'a Value, destination: &str) -> Vec<&'a str> {
        let mounts = config["mounts"].as_array().unwrap();
        let found = mounts.iter().find(|mount| mount["destination"] == destination).unwrap();
        found["options"].as_array().unwrap().iter().filter_map(Value::as_str).collect()
    }

    #[test]
    fn plain_container_has_own_namespaces_and_pod_network() {
        let config = written(&spec(Privileges::default()), &place());
        let kinds: Vec<&Value> =
            config["linux"]["namespaces"].as_array().unwrap().iter().map(|ns| &ns["type"]).collect();
        assert_eq!(kinds, ["mount", "cgroup", "pid"]);
        assert_eq!(config["process"]["args"], json!(["sh", "-c"]));
        assert_eq!(config["process"]["user"], json!({ "uid": 7, "gid": 8, "additionalGids": [8, 9] }));
        assert_eq!(config["linux"]["cgroupsPath"], "/phalanx/n/pod1/c");
        assert_eq!(config["linux"]["resources"]["devices"][0]["allow"], false);
        assert!(options(&config, "/sys").contains(&"ro") && options(&config, "/sys/fs/cgroup").contains(&"ro"));
        assert!(config["linux"]["maskedPaths"].as_array().unwrap().contains(&json!("/proc/kcore")));
        assert!(config["linux"]["readonlyPaths"].as_array().unwrap().contains(&json!("/sys/fs/cgroup/pids")));
        assert_eq!(options(&config, "/dev/termination-log"), ["bind", "rw"]);
        assert_eq!(config["linux"]["seccomp"], Value::Null, "libcontainer would ignore it");
    }

    #[test]
    fn a_privileged_container_is_not_masked_and_sees_the_machines_devices() {
        let mut place = place();
        place.devices =
            vec![Device { path: "/dev/sda".into(), block: true, major: 8, minor: 0, mode: 0o660, uid: 0, gid: 6 }];
        place.processes = Processes::Host;
        let config = written(&spec(Privileges { privileged: true, ..Privileges::default() }), &place);
        assert_eq!(config["linux"]["maskedPaths"].as_array().map_or(0, Vec::len), 0);
        assert_eq!(config["linux"]["devices"][0]["type"], "b");
        assert_eq!(config["linux"]["resources"]["devices"][0]["allow"], true);
        assert!(options(&config, "/sys").contains(&"rw"));
        assert_eq!(config["linux"]["namespaces"], json!([{ "type": "mount" }]));
    }

    #[test]
    fn a_volume_replaces_the_devices_and_cgroups_below_it() {
        let mut place = place();
        place.devices =
            vec![Device { path: "/dev/net/tun".into(), block: false, major: 10, minor: 200, mode: 0, uid: 0, gid: 0 }];
        place.volumes = vec!["/c/mounts/0".into(), "/c/mounts/1".into()];
        let mut spec = spec(Privileges::default());
        let mount = |at: &str| Mount { destination: at.into(), ..Mount::default() };
        spec.isolation.as_mut().unwrap().mounts = vec![mount("/dev/net"), mount("/sys/fs/cgroup")];
        let config = written(&spec, &place);
        assert_eq!(config["linux"]["devices"], Value::Null);
        assert_eq!(config["linux"]["resources"]["devices"][1]["minor"], 200, "it may still be opened");
        assert_eq!(options(&config, "/sys/fs/cgroup"), ["rbind", "rw"]);
        assert_eq!(config["linux"]["readonlyPaths"], json!(READ_ONLY));
    }

    #[test]
    fn a_container_has_the_devices_that_it_was_given_and_no_others() {
        let mut place = place();
        place.devices =
            vec![Device { path: "/dev/gpu0".into(), block: false, major: 195, minor: 0, mode: 0o666, uid: 0, gid: 0 }];
        let mut spec = spec(Privileges::default());
        let hook = json!({ "createContainer": [{ "path": "/bin/hook" }] });
        spec.isolation.as_mut().unwrap().hooks = Some(hook);
        let config = written(&spec, &place);
        let rules = &config["linux"]["resources"]["devices"];
        assert_eq!(
            (&rules[0]["allow"], &rules[1]["allow"], &rules[1]["major"]),
            (&json!(false), &json!(true), &json!(195))
        );
        assert_eq!(config["linux"]["devices"][0]["path"], "/dev/gpu0");
        assert_eq!(config["hooks"]["createContainer"][0]["path"], "/bin/hook");
    }

    #[test]
    fn block_device_is_at_requested_path_and_may_be_read_only() {
        let mut place = place();
        let disk = |path: &str, minor: u64, read_only| Disk {
            node: format!("/c/disks/{minor}").into(),
            device: Device { path: path.into(), block: true, major: 8, minor, mode: 0o660, uid: 0, gid: 6 },
            read_only,
        };
        place.disks = vec![disk("/dev/xvda", 0, false), disk("/data", 16, true)];
        let config = written(&spec(Privileges::default()), &place);
        let rules = config["linux"]["resources"]["devices"].as_array().unwrap();
        let rule = |minor: u64, access: &str| json!({"allow": true, "type": "b", "major": 8, "minor": minor, "access": access});
        assert_eq!(rules[1..], [rule(0, "rw"), rule(16, "r")]);
        assert_eq!(
            (options(&config, "/dev/xvda"), options(&config, "/data")),
            (vec!["bind", "rw"], vec!["bind", "rw"])
        );
        assert_eq!(config["linux"]["devices"], Value::Null, "they are mounted");
        place.disks = vec![disk("data", 0, false)];
        let relative = super::config(&spec(Privileges::default()), &Identity::default(), &Capabilities::new(), &place);
        assert!(relative.is_err());
    }

    #[test]
    fn capability_for_installing_seccomp_filter_does_not_survive_exec() {
        let mut place = place();
        place.confined = true;
        let sets = |privileges| written(&spec(privileges), &place)["process"]["capabilities"].clone();
        let open = sets(Privileges::default());
        assert_eq!(open["bounding"], json!(["CAP_KILL"]));
        assert!(open["permitted"].as_array().unwrap().contains(&json!("CAP_SYS_ADMIN")));
        for outliving in ["bounding", "inheritable", "ambient"] {
            assert!(
                !open[outliving].as_array().is_some_and(|set| set.contains(&json!("CAP_SYS_ADMIN"))),
                "{outliving}"
            );
        }
        let closed = sets(Privileges { no_new_privileges: true, ..Privileges::default() });
        assert_eq!(closed["permitted"], json!(["CAP_KILL"]));
    }

    #[test]
    fn pod_env_overrides_default_env() {
        let mut spec = spec(Privileges::default());
        spec.tty = true;
        spec.env = vec![("HOME".into(), "/mine".into()), ("A".into(), "b=c".into())];
        let config = written(&spec, &place());
        let env: Vec<&str> = config["process"]["env"].as_array().unwrap().iter().filter_map(Value::as_str).collect();
        assert_eq!(env, [&format!("PATH={DEFAULT_PATH}"), "HOSTNAME=web-0", "TERM=xterm", "HOME=/mine", "A=b=c"]);

        spec.env = vec![("HOME".into(), String::new()), ("PATH".into(), String::new())];
        let env = &written(&spec, &place())["process"]["env"];
        assert_eq!(*env, json!(["HOME=/srv", "HOSTNAME=web-0", "TERM=xterm", "PATH="]));
    }

    #[test]
    fn mounts_use_their_pinned_sources() {
        let mut spec = spec(Privileges::default());
        let mount = |destination: &str, read_only, recursive_read_only| Mount {
            source: "/host".into(),
            destination: destination.into(),
            read_only,
            recursive_read_only,
            ..Mount::default()
        };
        let mut place = place();
        place.volumes = vec!["/c/mounts/0".into(), "/c/mounts/1".into()];
        spec.isolation.as_mut().unwrap().mounts = vec![mount("/data", false, false), mount("/conf", true, true)];
        let config = written(&spec, &place);
        assert_eq!((options(&config, "/data"), options(&config, "/conf")), (vec!["rbind", "rw"], vec!["rbind", "rro"]));
        assert!(!config.to_string().contains("/host"), "the path may lead elsewhere by now");
        spec.isolation.as_mut().unwrap().image_volumes = vec!["/cache".into()];
        place.own = vec!["/c/mounts/3".into()];
        let config = written(&spec, &place);
        let last = &config["mounts"].as_array().unwrap()[7..9];
        assert_eq!((&last[0]["source"], &last[1]["destination"]), (&json!("/c/mounts/3"), &json!("/data")));
        spec.isolation.as_mut().unwrap().mounts = vec![mount("/", false, false)];
        assert!(super::config(&spec, &Identity::default(), &Capabilities::new(), &place).is_err());
        spec.command.clear();
        spec.args.clear();
        let refused = super::config(&spec, &Identity::default(), &Capabilities::new(), &place);
        assert!(refused.is_err_and(|why| why.to_string().contains("no command")));
    }
}
