//! Cgroups addressed by a single path, whether the machine mounts cgroup v1, v2 or both.
//!
//! Sets limits, reads usage and OOM kills, and kills all processes in a cgroup. Never changes an ancestor cgroup,
//! except to enable controllers for its children and to weigh those that hold only pods. The shim, its helpers and the
//! agent all use this module and see the same files.
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{AccessFlags, Pid, access};
use procfs::process::MountInfo;
use procfs::{CurrentSI, KernelStats};

use crate::{CgroupCounters, Resources, Stats, proc};
use phalanx_rootless as rootless;

/// The period of `cpu_quota_us`.
const CPU_PERIOD_US: u64 = 100_000;
/// The controllers that limits and metrics need.
const CONTROLLERS: [&str; 4] = ["cpu", "cpuacct", "memory", "pids"];
/// The v1 controllers in which libcontainer gives a container its own cgroup.
const JOINED: [&str; 12] = [
    "blkio",
    "cpu",
    "cpuacct",
    "cpuset",
    "devices",
    "freezer",
    "hugetlb",
    "memory",
    "net_cls",
    "net_prio",
    "perf_event",
    "pids",
];
/// The v2 controllers that are enabled for child cgroups, if the kernel has them.
const DELEGATED: [&str; 5] = ["cpu", "cpuset", "io", "memory", "pids"];
/// The poll interval while a cgroup is being emptied.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How many times to move or kill the processes of a cgroup while new ones keep arriving.
const MOVES_MAX: usize = 100;
/// The range of v1's `cpu.shares`.
const CPU_SHARES_MIN: u64 = 2;
const CPU_SHARES_MAX: u64 = 262_144;
/// How many times to recompute the weight of a QoS class while its pods keep changing.
const WEIGHINGS_MAX: usize = 10;
/// The cgroup that holds the pods of all nodes.
const ALL_PODS: &str = "phalanx";
/// The v1 value for no limit.
const V1_UNLIMITED: &str = "-1";
/// The v2 value for no limit.
const UNLIMITED: &str = "max";
const V2_MEMORY_LIMIT: &str = "memory.max";

/// One mounted hierarchy.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Hierarchy {
    root: PathBuf,
    /// Empty for v2.
    controllers: BTreeSet<String>,
}

impl Hierarchy {
    fn is_v2(&self) -> bool {
        self.controllers.is_empty()
    }
}

/// Returns the distinct hierarchies among these mounts.
fn hierarchies(mounts: impl Iterator<Item = MountInfo>) -> Vec<Hierarchy> {
    let mut found: Vec<Hierarchy> = Vec::new();
    for mount in mounts.filter(|mount| matches!(&*mount.fs_type, "cgroup" | "cgroup2")) {
        // For v2 these are only mount options, not controllers.
        let options = mount.super_options.into_iter().filter(|_| mount.fs_type == "cgroup");
        let named = options.filter(|(name, _)| !matches!(&**name, "rw" | "ro" | "xattr" | "clone_children"));
        let controllers = named.map(|(name, value)| match value {
            Some(value) => format!("{name}={value}"),
            None => name,
        });
        let controllers = controllers.collect();
        if !found.iter().any(|known| known.controllers == controllers) {
            found.push(Hierarchy { root: mount.mount_point, controllers });
        }
    }
    found
}

/// Speeds up an upcoming cgroup migration. The first migration after an idle period waits for an RCU grace period (5 to
/// 10 ms), but one that follows right away does not. This process therefore pays that cost early by moving itself into
/// its current cgroup. Blocks.
pub fn expect_moves() {
    let found = hierarchies(proc::mounts());
    let mut files = proc::own_groups().into_iter().filter_map(|group| {
        let controllers: BTreeSet<String> = group.controllers.into_iter().collect();
        let hierarchy = found.iter().find(|hierarchy| hierarchy.controllers == controllers)?;
        Some(hierarchy.root.join(group.pathname.trim_start_matches('/')).join("cgroup.procs"))
    });
    if let Some(file) = files.find(|file| file.exists()) {
        let _ = fs::write(file, std::process::id().to_string());
    }
}

/// A cgroup, identified by its path relative to the root of each hierarchy.
#[derive(Clone, Debug)]
pub struct Cgroup {
    path: PathBuf,
    hierarchies: Vec<Hierarchy>,
}

impl Cgroup {
    /// Returns the cgroup at `path`, which need not exist.
    pub fn at(path: &Path) -> Self {
        let path = path.strip_prefix("/").unwrap_or(path).to_owned();
        Self { path, hierarchies: hierarchies(proc::mounts()) }
    }

    /// Returns the child cgroup `name`.
    pub fn child(&self, name: &str) -> Self {
        Self { path: self.path.join(name), hierarchies: self.hierarchies.clone() }
    }

    /// Returns the cgroup's path within each hierarchy.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether no v1 hierarchy is mounted.
    pub fn is_unified(&self) -> bool {
        self.hierarchies.iter().all(Hierarchy::is_v2)
    }

    /// Returns the mount points of the hierarchies.
    pub fn roots(&self) -> Vec<PathBuf> {
        self.hierarchies.iter().map(|hierarchy| hierarchy.root.clone()).collect()
    }

    /// Returns a container's v1 directories, each under the name of its hierarchy and under those of its controllers.
    pub(super) fn v1_dirs(&self) -> Vec<(String, PathBuf)> {
        let mut dirs = BTreeSet::new();
        for hierarchy in &self.hierarchies {
            let joined = hierarchy.controllers.iter().filter(|name| JOINED.contains(&name.as_str()));
            let mounted_as = joined.clone().next().and(hierarchy.root.file_name());
            let names = joined.cloned().chain(mounted_as.map(|name| name.to_string_lossy().into_owned()));
            dirs.extend(names.map(|name| (name, hierarchy.root.join(&self.path))));
        }
        dirs.into_iter().collect()
    }

    /// Lets any user pass through the cgroup's ancestors, which were created with the agent's umask.
    pub(super) fn open_ancestors(&self) -> io::Result<()> {
        for controller in CONTROLLERS {
            let Some((dir, _)) = self.dir(controller) else { continue };
            for above in dir.ancestors().skip(1).take(self.path.iter().count().saturating_sub(1)) {
                let mode = above.metadata()?.permissions().mode();
                if mode & 0o001 == 0 {
                    fs::set_permissions(above, fs::Permissions::from_mode(mode | 0o011))?;
                }
            }
        }
        Ok(())
    }

    /// Whether an ancestor is delegated to the current non-root user, who can therefore create this cgroup (v2 only).
    pub fn is_delegated(&self) -> bool {
        let dir = self.dirs().next().filter(|_| self.is_unified());
        let above = dir.and_then(|dir| dir.ancestors().find(|dir| dir.exists()).map(Path::to_owned));
        above.is_some_and(|dir| access(&dir.join("cgroup.subtree_control"), AccessFlags::W_OK).is_ok())
    }

    /// Moves this cgroup's own processes into its child `name`. In v2, only the machine's root cgroup can both contain
    /// processes and limit its children.
    pub fn vacate(&self, name: &str) -> io::Result<()> {
        let (Some(dir), home) = (self.dirs().next(), self.child(name)) else { return Ok(()) };
        let is_first = || !dir.join("cgroup.type").exists();
        for _ in 0..MOVES_MAX {
            let inside = fs::read_to_string(dir.join("cgroup.procs"))?;
            if inside.is_empty() || is_first() {
                return Ok(());
            }
            fs::create_dir_all(dir.join(name))?;
            let moved = inside.lines().try_for_each(|pid| match fs::write(dir.join(name).join("cgroup.procs"), pid) {
                // The process has exited.
                Err(error) if error.raw_os_error() == Some(Errno::ESRCH as i32) => Ok(()),
                moved => moved,
            });
            if let Err(error) = moved {
                home.remove_empty();
                return Err(error);
            }
        }
        Err(io::Error::new(io::ErrorKind::ResourceBusy, "new processes keep entering the cgroup"))
    }

    /// Whether the cgroup exists.
    pub fn exists(&self) -> bool {
        self.limited().iter().any(|dir| dir.exists())
    }

    /// Returns the controllers that apply to this cgroup if it exists: the mounted ones in v1, the enabled ones in v2.
    pub fn controllers(&self) -> BTreeSet<String> {
        let unified = || {
            let dir = self.hierarchies.iter().find(|h| h.is_v2())?.root.join(&self.path);
            let listed = fs::read_to_string(dir.join("cgroup.controllers"));
            Some(listed.ok()?.split_ascii_whitespace().map(str::to_owned).collect::<Vec<_>>())
        };
        let legacy =
            self.hierarchies.iter().flat_map(|h| h.controllers.clone()).filter(|name| !name.starts_with("name="));
        legacy.chain(unified().unwrap_or_default()).collect()
    }

    fn dirs(&self) -> impl Iterator<Item = PathBuf> + '_ {
        self.hierarchies.iter().map(|hierarchy| hierarchy.root.join(&self.path))
    }

    /// Returns this cgroup's directory for `controller`, and whether it is a v2 directory.
    fn dir(&self, controller: &str) -> Option<(PathBuf, bool)> {
        let legacy = self.hierarchies.iter().find(|h| h.controllers.contains(controller));
        let found = legacy.or_else(|| self.hierarchies.iter().find(|h| h.is_v2()).filter(|_| self.is_unified()))?;
        Some((found.root.join(&self.path), found.is_v2()))
    }

    /// Returns the directory with this cgroup's freezer, and whether it is a v2 directory.
    pub(crate) fn freezer(&self) -> Option<(PathBuf, bool)> {
        self.dir("freezer")
    }

    /// Returns the distinct directories that hold limits.
    fn limited(&self) -> BTreeSet<PathBuf> {
        CONTROLLERS.iter().filter_map(|controller| Some(self.dir(controller)?.0)).collect()
    }

    /// Creates the cgroup and its ancestors.
    pub fn create(&self) -> io::Result<()> {
        if self.limited().is_empty() {
            return Err(io::Error::new(io::ErrorKind::Unsupported, "no cgroups are mounted"));
        }
        for dir in self.limited() {
            fs::create_dir_all(&dir).map_err(|error| named(&dir, error))?;
        }
        if self.is_unified() {
            self.enable_controllers();
        }
        Ok(())
    }

    /// Enables the v2 controllers in every ancestor. A controller that the kernel lacks is reported later, when a limit
    /// needs it.
    fn enable_controllers(&self) {
        let listed = |dir: &Path, file| fs::read_to_string(dir.join(file)).unwrap_or_default();
        let has = |list: &str, name: &str| list.split_ascii_whitespace().any(|word| word == name);
        for hierarchy in &self.hierarchies {
            let mut at = hierarchy.root.clone();
            for part in self.path.iter() {
                let (had, given) = (listed(&at, "cgroup.controllers"), listed(&at, "cgroup.subtree_control"));
                // Skip redundant writes: every write waits for cgroups that are being removed.
                for controller in DELEGATED.iter().filter(|name| has(&had, name) && !has(&given, name)) {
                    let _ = fs::write(at.join("cgroup.subtree_control"), format!("+{controller}"));
                }
                at.push(part);
            }
        }
    }

    /// Sets all limits and lifts those that are `None`. A non-root user gets only the limits of the delegated
    /// controllers.
    pub fn limit(&self, wanted: &Resources) -> io::Result<()> {
        for (controller, file, value, must) in settings(wanted, self.dir("cpu").is_some_and(|(_, v2)| v2)) {
            // A v2 controller that is not enabled has no files.
            let Some(file) = self.dir(controller).map(|(dir, _)| dir.join(file)).filter(|file| file.exists()) else {
                if must && !rootless::is_rootless() {
                    return Err(io::Error::new(
                        io::ErrorKind::Unsupported,
                        format!("a limit needs the cgroup controller {controller:?}, which is not available"),
                    ));
                }
                continue;
            };
            let set =
                if file.ends_with(V2_MEMORY_LIMIT) { set_memory(&file, &value) } else { fs::write(&file, &value) };
            if let Err(error) = set
                && must
            {
                return Err(refused(format!("cannot set {} to {value}", file.display()), error));
            }
        }
        Ok(())
    }

    /// Sets the CPU weight of this pod's QoS class as the kubelet does: the sum of its pods for `burstable`, and the
    /// minimum for `besteffort`. Call it after every change to the pods.
    pub fn weigh_class(&self) {
        let Some(class) = self.path.parent().map(|path| Self { path: path.to_owned(), ..self.clone() }) else { return };
        let Some((dir, v2)) = class.dir("cpu") else { return };
        let file = if v2 { "cpu.weight" } else { "cpu.shares" };
        let read = |dir: &Path| fs::read_to_string(dir.join(file)).ok()?.trim().parse::<u64>().ok();
        let together = || match class.path.file_name()?.to_str()? {
            "burstable" => {
                Some(children(&dir).iter().filter_map(|pod| read(pod)).map(|of| if v2 { shares(of) } else { of }).sum())
            }
            "besteffort" => Some(CPU_SHARES_MIN),
            _ => None,
        };
        // Recount after each write, because two concurrent callers may each have missed the other's pod.
        for _ in 0..WEIGHINGS_MAX {
            let Some(shares) = together().map(|shares: u64| shares.clamp(CPU_SHARES_MIN, CPU_SHARES_MAX)) else {
                return;
            };
            let wanted = if v2 { weight(shares) } else { shares };
            if read(&dir) == Some(wanted) || fs::write(dir.join(file), wanted.to_string()).is_err() {
                return;
            }
        }
    }

    /// Weighs the ancestor that holds all pods by the number of CPUs, as the kubelet does with `kubepods`. Otherwise
    /// all pods together would get as much CPU time as one busy service of the machine.
    pub fn weigh_all_pods(&self) {
        let Some(all) = self.path.ancestors().find(|path| path.ends_with(ALL_PODS)) else { return };
        let Some((dir, v2)) = Self { path: all.to_owned(), ..self.clone() }.dir("cpu") else { return };
        let Ok(machine) = KernelStats::current() else { return };
        let (file, value) = weight_of_cpus(machine.cpu_time.len() as u64, v2);
        let _ = fs::write(dir.join(file), value.to_string());
    }

    /// Makes an OOM kill take the whole cgroup instead of one process (v2 only).
    pub fn end_together(&self) {
        if let Some((dir, true)) = self.dir("memory") {
            let _ = fs::write(dir.join("memory.oom.group"), "1");
        }
    }

    /// Moves a process into the cgroup.
    pub fn enter(&self, pid: u32) -> io::Result<()> {
        // With v1, libcontainer keeps a container's device rules in a hierarchy of their own.
        let devices = self.dir("devices").map(|(dir, _)| dir).filter(|dir| dir.exists());
        let mut dirs = self.limited();
        dirs.extend(devices);

        for dir in dirs {
            fs::write(dir.join("cgroup.procs"), pid.to_string()).map_err(|error| named(&dir, error))?;
        }
        Ok(())
    }

    /// Returns the live processes in the cgroup and its descendants.
    pub fn processes(&self) -> BTreeSet<i32> {
        let mut found = BTreeSet::new();
        let mut dirs: Vec<PathBuf> = self.dirs().collect();
        while let Some(dir) = dirs.pop() {
            let listed = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
            found.extend(listed.lines().filter_map(|pid| pid.parse::<i32>().ok()).filter(|pid| *pid > 0));
            dirs.extend(children(&dir));
        }
        found
    }

    /// Sends SIGKILL to every process in the cgroup. Returns true if there were any, in which case the caller should
    /// call it again.
    pub fn kill(&self) -> bool {
        for dir in self.dirs() {
            let _ = fs::write(dir.join("cgroup.kill"), "1");
        }
        let found = self.processes();
        for pid in &found {
            let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
        // In v1, a frozen process dies only when it is thawed.
        if let Some((dir, false)) = self.freezer() {
            let _ = fs::write(dir.join("freezer.state"), "THAWED");
        }
        !found.is_empty()
    }

    /// Returns once SIGKILL is pending for every process in the cgroup, without waiting for their end. Blocks.
    pub(super) fn kill_for_certain(&self) -> io::Result<()> {
        if self.limited().is_empty() {
            return Err(io::Error::new(io::ErrorKind::Unsupported, "no cgroups are mounted"));
        }
        // This is atomic, but needs v2 and Linux 5.14. The list below decides.
        for dir in self.dirs() {
            let _ = fs::write(dir.join("cgroup.kill"), "1");
        }

        // A killed process cannot fork, but a child that it has just forked may appear a moment later.
        let mut killed = BTreeSet::new();
        for _ in 0..MOVES_MAX {
            let mut found = BTreeSet::new();
            self.dirs().try_for_each(|dir| list_all(&dir, &mut found).map_err(|error| named(&dir, error)))?;
            if found.is_subset(&killed) {
                return Ok(());
            }

            for pid in &found - &killed {
                match kill(Pid::from_raw(pid), Signal::SIGKILL) {
                    Ok(()) | Err(Errno::ESRCH) => killed.insert(pid),
                    Err(errno) => return Err(errno.into()),
                };
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Err(io::Error::new(io::ErrorKind::ResourceBusy, "new processes keep entering the cgroup"))
    }

    /// Removes the cgroup if it has no processes and no children.
    pub fn remove_empty(&self) {
        for dir in self.dirs() {
            // The kernel refuses to remove a cgroup that is in use.
            let _ = fs::remove_dir(dir);
        }
    }

    /// Removes the cgroup and its descendants. Fails while they contain processes, including dying ones.
    pub fn remove(&self) -> io::Result<()> {
        let mut failed = Ok(());
        for dir in self.dirs() {
            if let Err(error) = remove_tree(&dir) {
                failed = Err(named(&dir, error));
            }
        }
        failed
    }

    /// Kills everything in the cgroup and removes it, retrying until `timeout` expires. Blocks.
    pub fn destroy(&self, timeout: Duration) -> io::Result<()> {
        let give_up = Instant::now() + timeout;
        loop {
            let left = self.kill();
            match self.remove() {
                Ok(()) if !left => return Ok(()),
                Err(error) if Instant::now() > give_up => return Err(error),
                _ => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// Returns the direct children in all hierarchies.
    pub fn below(&self) -> Vec<Self> {
        let names: BTreeSet<PathBuf> =
            self.dirs().flat_map(|dir| children(&dir)).filter_map(|dir| dir.file_name().map(PathBuf::from)).collect();
        names.iter().filter_map(|name| Some(self.child(name.to_str()?))).collect()
    }

    /// Returns the number of OOM kills in the cgroup.
    pub fn oom_kills(&self) -> u64 {
        let Some((dir, v2)) = self.dir("memory") else { return 0 };
        let file = dir.join(if v2 { "memory.events" } else { "memory.oom_control" });
        fs::read_to_string(file).ok().and_then(|text| field(&text, "oom_kill")).unwrap_or(0)
    }

    /// Returns the limit of processes and threads, if there is one.
    pub fn pids_max(&self) -> Option<u64> {
        self.read_pids("pids.max")?.trim().parse().ok()
    }

    /// Returns a number that grows when this cgroup or a child reaches a limit of processes and threads.
    pub fn pids_limit_hits(&self) -> u64 {
        let Some((dir, _)) = self.dir("pids") else { return 0 };
        // Depending on the kernel, a refusal counts where the limit is or where the process is.
        let groups = children(&dir).into_iter().chain([dir]);
        let refusals = groups.filter_map(|group| field(&fs::read_to_string(group.join("pids.events")).ok()?, "max"));

        // The peak outlasts a child that has crashed at the limit.
        let peak = self.read_pids("pids.peak").and_then(|text| text.trim().parse::<u64>().ok());
        let was_reached = peak.zip(self.pids_max()).is_some_and(|(peak, limit)| peak >= limit);
        refusals.sum::<u64>() + u64::from(was_reached)
    }

    fn read_pids(&self, file: &str) -> Option<String> {
        self.read("pids", file, file)
    }

    /// Returns the peak memory usage. Cgroup v2 reports it since Linux 5.19.
    pub fn memory_peak_bytes(&self) -> Option<u64> {
        let (dir, v2) = self.dir("memory")?;
        let file = dir.join(if v2 { "memory.peak" } else { "memory.max_usage_in_bytes" });
        fs::read_to_string(file).ok()?.trim().parse().ok()
    }

    /// Reads a controller's file, given its names in v1 and v2.
    fn read(&self, controller: &str, v1: &str, v2: &str) -> Option<String> {
        let (dir, unified) = self.dir(controller)?;
        fs::read_to_string(dir.join(if unified { v2 } else { v1 })).ok()
    }

    /// Returns the throttling, cache and I/O counters.
    pub fn counters(&self) -> CgroupCounters {
        super::cgroup_counters::counters(|controller, v1, v2| self.read(controller, v1, v2))
    }

    /// Returns the current resource usage.
    pub fn stats(&self) -> Stats {
        let text = |controller: &str, v1: &str, v2: &str| self.read(controller, v1, v2);
        let number = |text: Option<String>| text?.trim().parse::<u64>().ok();
        let cpu_ns = match self.dir("cpuacct") {
            Some((_, false)) => number(text("cpuacct", "cpuacct.usage", "")),
            _ => text("cpu", "cpu.stat", "cpu.stat").and_then(|text| field(&text, "usage_usec")).map(|us| us * 1000),
        };
        let usage = number(text("memory", "memory.usage_in_bytes", "memory.current"));
        let details = text("memory", "memory.stat", "memory.stat").unwrap_or_default();
        let either = |v1: &str, v2: &str| field(&details, v1).or_else(|| field(&details, v2));
        Stats {
            at: Timestamp::now(),
            cpu_ns,
            memory_usage_bytes: usage,
            memory_working_set_bytes: usage
                .map(|usage| usage.saturating_sub(either("total_inactive_file", "inactive_file").unwrap_or(0))),
            memory_rss_bytes: either("total_rss", "anon"),
            processes: number(text("pids", "pids.current", "pids.current")),
            pressures: ["cpu", "memory", "io"].map(|of| {
                let (dir, unified) = self.dir(of)?;
                unified.then(|| fs::read_to_string(dir.join(format!("{of}.pressure"))).ok())?
            }),
        }
    }
}

/// Returns `(controller, file, value, required)` for each setting. A limit that the pod requested is required: failing
/// to set it is an error.
fn settings(wanted: &Resources, v2: bool) -> Vec<(&'static str, &'static str, String, bool)> {
    let or = |value: Option<u64>, none: &str| value.map_or_else(|| none.to_owned(), |value| value.to_string());
    let quota = wanted.cpu_quota_us.filter(|quota| *quota > 0).and_then(|quota| u64::try_from(quota).ok());
    if v2 {
        let weight = wanted.cpu_shares.map(weight);
        vec![
            ("cpu", "cpu.weight", or(weight, "100"), weight.is_some()),
            ("cpu", "cpu.max", format!("{} {CPU_PERIOD_US}", or(quota, UNLIMITED)), quota.is_some()),
            ("memory", V2_MEMORY_LIMIT, or(wanted.memory_limit_bytes, UNLIMITED), wanted.memory_limit_bytes.is_some()),
            // As with the kubelet, containers do not swap: their memory holds Secrets.
            ("memory", "memory.swap.max", "0".to_owned(), false),
            ("pids", "pids.max", or(wanted.pids_max, UNLIMITED), wanted.pids_max.is_some()),
        ]
    } else {
        vec![
            ("cpu", "cpu.shares", or(wanted.cpu_shares, "1024"), wanted.cpu_shares.is_some()),
            ("cpu", "cpu.cfs_period_us", CPU_PERIOD_US.to_string(), quota.is_some()),
            ("cpu", "cpu.cfs_quota_us", or(quota, V1_UNLIMITED), quota.is_some()),
            (
                "memory",
                "memory.limit_in_bytes",
                or(wanted.memory_limit_bytes, V1_UNLIMITED),
                wanted.memory_limit_bytes.is_some(),
            ),
            ("memory", "memory.swappiness", "0".to_owned(), false),
            ("pids", "pids.max", or(wanted.pids_max, UNLIMITED), wanted.pids_max.is_some()),
        ]
    }
}

/// Sets the v2 memory limit. For a limit below the current usage, v1 returns an error but v2 OOM-kills, so this
/// reclaims memory first.
fn set_memory(file: &Path, value: &str) -> io::Result<()> {
    let number = |text: &str| text.trim().parse::<u64>().ok();
    let used = || fs::read_to_string(file.with_file_name("memory.current")).ok().and_then(|text| number(&text));
    let is_above = |used: &u64| number(value).is_some_and(|limit| *used > limit);
    let soft = file.with_file_name("memory.high");
    if used().is_some_and(|used| is_above(&used)) {
        // The soft limit kills nothing, and throttles allocations until it is lifted.
        fs::write(&soft, value)?;
    }
    let set = match used().filter(is_above) {
        Some(used) => Err(io::Error::new(io::ErrorKind::ResourceBusy, format!("{used} bytes are in use"))),
        None => fs::write(file, value),
    };
    // This also lifts a soft limit left by an agent that was killed in this function.
    fs::write(&soft, UNLIMITED).and(set)
}

/// Returns the file and value that give a cgroup the weight of `cpus` CPUs, but never less than the default.
fn weight_of_cpus(cpus: u64, v2: bool) -> (&'static str, u64) {
    let shares = (cpus * 1024).clamp(1024, CPU_SHARES_MAX);
    if v2 { ("cpu.weight", weight(shares).max(100)) } else { ("cpu.shares", shares) }
}

/// Converts v1 shares to a v2 weight (1 to 10,000), as the OCI runtimes do.
fn weight(shares: u64) -> u64 {
    1 + (shares.clamp(CPU_SHARES_MIN, CPU_SHARES_MAX) - CPU_SHARES_MIN) * 9999 / (CPU_SHARES_MAX - CPU_SHARES_MIN)
}

/// Returns the smallest number of shares that converts to this weight.
fn shares(weight: u64) -> u64 {
    CPU_SHARES_MIN + (weight.max(1) - 1).saturating_mul(CPU_SHARES_MAX - CPU_SHARES_MIN).div_ceil(9999)
}

/// Returns the value of `name` in a file of `name number` lines.
pub(super) fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
}

fn children(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()).collect()
}

/// Adds the processes in a cgroup and its descendants. Fails instead of missing any.
fn list_all(dir: &Path, found: &mut BTreeSet<i32>) -> io::Result<()> {
    let mut list = || {
        let listed = fs::read_to_string(dir.join("cgroup.procs"))?;
        found.extend(listed.lines().filter_map(|pid| pid.parse::<i32>().ok()).filter(|pid| *pid > 0));
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                list_all(&entry.path(), found)?;
            }
        }
        Ok::<_, io::Error>(())
    };

    // Only an empty cgroup can be removed, and the processes of a threaded one are listed above it.
    let harmless = [Errno::ENOENT, Errno::ENODEV, Errno::EOPNOTSUPP].map(|errno| Some(errno as i32));
    list().or_else(|error| if harmless.contains(&error.raw_os_error()) { Ok(()) } else { Err(error) })
}

fn remove_tree(dir: &Path) -> io::Result<()> {
    for child in children(dir) {
        remove_tree(&child)?;
    }
    match fs::remove_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Includes its cause in its message, because many callers print only the message of the `io::Error` that wraps it.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {source}")]
struct Refused {
    what: String,
    source: io::Error,
}

fn refused(what: String, source: io::Error) -> io::Error {
    io::Error::new(source.kind(), Refused { what, source })
}

fn named(dir: &Path, error: io::Error) -> io::Error {
    refused(format!("cgroup {}", dir.display()), error)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "\
32 23 0:29 / /sys/fs/cgroup rw,relatime - tmpfs tmpfs rw,mode=755
33 32 0:30 / /sys/fs/cgroup/cpu,cpuacct rw,relatime shared:4 - cgroup cgroup rw,cpu,cpuacct
36 32 0:33 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory
36 32 0:33 / /elsewhere rw,relatime - cgroup cgroup rw,memory
41 32 0:38 / /sys/fs/cgroup/systemd rw,relatime - cgroup cgroup rw,xattr,name=systemd
42 32 0:39 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw
";

    fn group(mountinfo: &str) -> Cgroup {
        Cgroup { path: "phalanx/n/pod1".into(), hierarchies: hierarchies(proc::read_mounts(mountinfo.as_bytes())) }
    }

    #[test]
    fn controllers_are_found_where_they_are_mounted() {
        let hybrid = group(HYBRID);
        assert_eq!(hybrid.hierarchies.len(), 4, "{hybrid:?}");
        assert!(!hybrid.is_unified());
        let cpu = PathBuf::from("/sys/fs/cgroup/cpu,cpuacct/phalanx/n/pod1");
        assert_eq!(hybrid.dir("cpu"), Some((cpu.clone(), false)));
        assert_eq!(hybrid.dir("pids"), None, "v2 beside v1 holds none of the controllers that are missing in v1");
        assert_eq!(hybrid.limited(), BTreeSet::from([cpu, "/sys/fs/cgroup/memory/phalanx/n/pod1".into()]));
        let unified = group("29 23 0:25 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw,nsdelegate\n");
        assert!(unified.is_unified());
        assert_eq!(unified.dir("pids"), Some(("/sys/fs/cgroup/phalanx/n/pod1".into(), true)));
        assert_eq!(group("").dir("cpu"), None);
    }

    #[test]
    fn limits_are_written_per_cgroup_version_and_never_lifted() {
        let wanted = Resources {
            cpu_shares: Some(1024),
            cpu_quota_us: Some(20_000),
            memory_limit_bytes: Some(1 << 20),
            pids_max: None,
            oom_score_adj: 0,
        };
        let text = |v2| {
            settings(&wanted, v2).into_iter().map(|(_, file, value, must)| (file, value, must)).collect::<Vec<_>>()
        };
        let is = |file: &'static str, value: &str, must| (file, value.to_owned(), must);
        assert_eq!(
            text(true),
            [
                is("cpu.weight", "39", true),
                is("cpu.max", "20000 100000", true),
                is("memory.max", "1048576", true),
                is("memory.swap.max", "0", false),
                is("pids.max", "max", false),
            ]
        );
        assert_eq!(
            text(false)[2..4],
            [is("cpu.cfs_quota_us", "20000", true), is("memory.limit_in_bytes", "1048576", true)]
        );
        assert_eq!(settings(&Resources::default(), false)[3].2, "-1");
        assert_eq!(settings(&Resources::default(), true)[3].2, "0", "no swap without a limit either");
        assert_eq!((weight(0), weight(2), weight(262_144)), (1, 1, 10_000));
        assert!([1, 4, 39, 10_000].iter().all(|of| weight(shares(*of)) == *of));
    }

    #[test]
    fn all_pods_together_weigh_as_much_as_the_machines_cpus() {
        assert_eq!(weight_of_cpus(16, false), ("cpu.shares", 16_384));
        assert_eq!([1, 16, 512].map(|cpus| weight_of_cpus(cpus, true).1), [100, 625, 10_000]);
    }

    #[test]
    fn a_field_is_found_by_its_whole_name() {
        let text = "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n";
        assert_eq!(field(text, "oom_kill"), Some(3));
        assert_eq!(field(text, "oom"), None);
    }
}
