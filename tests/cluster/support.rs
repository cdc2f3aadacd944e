//! A multi-process test cluster in a temporary directory. Dropping it cleans up everything, even after a panic.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use phalanx_launcher::{LocalCluster, processes};
use phalanx_test_support::Poller;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

use crate::ask::Asker;

pub const PHALANX: &str = env!("CARGO_BIN_EXE_phalanx");
/// The timeout for every wait.
pub const TIMEOUT: Duration = Duration::from_secs(60);
pub const POLLER: Poller = Poller::new(TIMEOUT, 50);

pub struct Cluster(tempfile::TempDir, Asker, Runtime);

/// Pod uids by node, either actual or desired.
pub type Placement = BTreeMap<String, BTreeSet<String>>;

impl Cluster {
    /// Creates the directory without starting a cluster.
    pub fn empty() -> Self {
        let dir = tempfile::tempdir().expect("tempdir");
        let asker = Asker::new(dir.path().join("kubeconfig"), None);
        Cluster(dir, asker, Builder::new_current_thread().enable_all().build().expect("a runtime"))
    }

    pub fn up(nodes: u32, servers: u32) -> Self {
        let cluster = Cluster::empty();
        let (nodes, servers) = (nodes.to_string(), servers.to_string());
        cluster.must(&["up", "--detach", "--runtime", "process", "--nodes", &nodes, "--servers", &servers]);
        cluster
    }

    pub fn dir(&self) -> &Path {
        self.0.path()
    }

    pub fn run(&self, args: &[&str]) -> Output {
        Command::new(PHALANX).args(args).arg("--dir").arg(self.dir()).output().expect("run")
    }

    pub fn must(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Asserts that a command fails, and returns its single error line.
    pub fn refused(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert_eq!(output.status.code(), Some(1), "{args:?} was not refused");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        let is_error = |line: &&str| line.starts_with("error: ") || line.starts_with("Error from server");
        let errors: Vec<&str> = stderr.lines().filter(is_error).collect();
        assert_eq!(errors.len(), 1, "expected one error line: {stderr}");
        errors[0].to_owned()
    }

    /// Returns the cluster status. Ignores the exit code, because the command fails if any node does not respond.
    pub fn status(&self) -> Value {
        let output = self.run(&["status", "-o", "json"]);
        let stderr = String::from_utf8_lossy(&output.stderr);
        serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("no status ({e}): {stderr}"))
    }

    /// Returns the same as `status` without spawning a process. See [`crate::ask`].
    fn status_in_process(&self) -> Value {
        let cluster = LocalCluster::open(self.dir()).expect("a cluster");
        self.2.block_on(cluster.status())
    }

    /// Waits until the status satisfies `wanted`, and confirms that with the `status` command.
    pub fn until(&self, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        let confirmed = || wanted(&self.status_in_process()).then(|| self.status()).filter(&wanted);
        POLLER.try_until_blocking(confirmed).unwrap_or_else(|_| panic!("never {what}: {:#}", self.status()))
    }

    pub fn all_ready(&self) -> Value {
        let ready = |s: &Value| s["nodes"].as_array().is_some_and(|n| n.iter().all(|n| n["state"] == "Ready"));
        // A new leader can report the nodes as ready before they have acknowledged its leadership.
        self.until("all ready", |s| ready(s) && s["leader"].is_string())
    }

    /// Starts a cluster and waits until all nodes are schedulable.
    pub fn with_nodes(nodes: u32, servers: u32) -> Self {
        let cluster = Cluster::up(nodes, servers);
        cluster.take_pods(nodes);
        cluster
    }

    /// Waits until this many nodes are schedulable.
    pub fn take_pods(&self, nodes: u32) {
        self.wait_for("all nodes registered and ready", || {
            let known = self.list("nodes").unwrap_or_default();
            let is_schedulable = |node: &&Value| is_ready(node) && node["spec"]["taints"].is_null();
            known.iter().filter(is_schedulable).count() == nodes as usize
        });
    }

    /// Writes a file next to the cluster's own files.
    pub fn file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.dir().join(name);
        std::fs::write(&path, text).expect("written");
        path
    }

    /// Applies a manifest, retrying while there is no leader.
    pub fn apply(&self, manifest: &str) {
        let file = self.file("manifest.yaml", manifest);
        let file = file.to_str().expect("UTF-8");
        self.wait_for("applied", || self.run(&["apply", "-f", file]).status.success());
    }

    pub fn wait_for(&self, what: &str, done: impl FnMut() -> bool) {
        assert!(POLLER.try_until_blocking(done).is_ok(), "never {what}: {}", self.explain());
    }

    fn explain(&self) -> String {
        let stdout = |args: &[&str]| String::from_utf8_lossy(&self.run(args).stdout).into_owned();
        format!("\n{}{}", stdout(&["status"]), stdout(&["get", "pods", "-o", "wide"]))
    }

    /// Lists all objects of a resource. Returns `None` if no server responds.
    pub fn list(&self, resource: &str) -> Option<Vec<Value>> {
        self.1.list(resource)
    }

    /// Lists all objects of a resource, retrying until a server responds. A busy machine can trigger an election at any
    /// time.
    pub fn listed(&self, resource: &str) -> Vec<Value> {
        POLLER.try_until_blocking(|| self.list(resource)).unwrap_or_else(|_| panic!("never a list: {}", self.explain()))
    }

    /// Waits until `replicas` pods are ready and exactly their containers run on their nodes.
    pub fn settled(&self, replicas: usize) -> Placement {
        let mut found = Placement::new();
        self.wait_for("as many containers as pods, each on its node", || {
            let Some(pods) = self.list("pods") else { return false };
            found = Placement::new();
            for pod in pods.iter().filter(|pod| is_ready(pod)) {
                let (node, uid) = (text(&pod["spec"]["nodeName"]), text(&pod["metadata"]["uid"]));
                found.entry(node).or_default().insert(uid);
            }
            let ready = pods.iter().filter(|pod| is_ready(pod)).count();
            pods.len() == replicas && ready == replicas && found == self.running()
        });
        found
    }

    /// Returns the placement according to the process table.
    pub fn running(&self) -> Placement {
        let mut running = Placement::new();
        for (node, uid, _) in self.shims() {
            running.entry(node).or_default().insert(uid);
        }
        running
    }

    /// Returns the pids of a pod's containers, which are the children of their shims.
    pub fn pids(&self, uid: &str) -> BTreeSet<i32> {
        let shims: BTreeSet<i32> =
            self.shims().into_iter().filter(|(_, of, _)| of == uid).map(|(_, _, pid)| pid).collect();
        processes::table().into_values().filter(|p| shims.contains(&p.parent)).map(|p| p.pid).collect()
    }

    /// Returns the node, pod uid and pid of each shim, parsed from its path
    /// `nodes/NODE/agent/containers/UID/NAME/ATTEMPT`.
    fn shims(&self) -> Vec<(String, String, i32)> {
        let nodes = self.dir().join("nodes");
        let shims = processes::table().into_values().filter(|p| p.args.get(1).is_some_and(|a| a == "shim"));
        shims
            .filter_map(|p| {
                let path = p.args.iter().find_map(|a| Path::new(a).strip_prefix(&nodes).ok().map(Path::to_owned))?;
                let parts: Vec<_> = path.iter().map(|part| part.to_string_lossy().into_owned()).collect();
                Some((parts.first()?.clone(), parts.get(3)?.clone(), p.pid))
            })
            .collect()
    }

    /// Sends SIGKILL to the node's process only, not to its containers.
    pub fn kill_process(&self, node: &str) {
        self.end_process(node, nix::sys::signal::Signal::SIGKILL);
    }

    /// Sends `signal` to the node's process only.
    pub fn end_process(&self, node: &str, signal: nix::sys::signal::Signal) {
        let status = self.status();
        let pid =
            node_of(&status, node)["pid"].as_i64().and_then(|pid| i32::try_from(pid).ok()).expect("a running node");
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal).expect("killed");
        self.wait_for("gone", || processes::process(pid).is_none());
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = self.run(&["down"]);
        assert_stopped(self.dir());
    }
}

/// Kills whatever still runs in the cluster directory `dir`, and fails the test if there was anything.
pub fn assert_stopped(dir: &Path) {
    let left = left_in(dir);
    for node in std::fs::read_dir(dir.join("nodes")).into_iter().flatten().flatten() {
        processes::kill_node(None, &node.path());
    }
    // Kill the commands that a failed test left running.
    for process in processes::table().into_values().filter(|process| has_arg_in(process, dir)) {
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(process.pid), nix::sys::signal::Signal::SIGKILL);
    }
    if !std::thread::panicking() {
        assert_eq!(left, Vec::<String>::new(), "processes left behind");
    }
}

/// Returns the command lines of what a command has left running in `dir`.
///
/// An ordinary user's pod host can end only after that command has, so it alone gets time to do so.
pub fn left_in(dir: &Path) -> Vec<String> {
    let is_only_pod_host = || matches!(&processes_in(dir)[..], [only] if only.contains(" pod-host "));
    let _ = POLLER.try_until_blocking(|| !is_only_pod_host());

    processes_in(dir)
}

/// Returns the command lines that contain `dir`.
pub fn processes_in(dir: &Path) -> Vec<String> {
    processes::table()
        .into_values()
        .filter(|process| has_arg_in(process, dir))
        .map(|process| process.args.join(" "))
        .collect()
}

fn has_arg_in(process: &processes::Process, dir: &Path) -> bool {
    process.args.iter().any(|word| Path::new(word).starts_with(dir))
}

pub fn node_of<'a>(status: &'a Value, node: &str) -> &'a Value {
    let nodes = status["nodes"].as_array().expect("nodes");
    nodes.iter().find(|n| n["name"] == node).expect("in the status")
}

pub fn state<'a>(status: &'a Value, node: &str) -> &'a Value {
    &node_of(status, node)["state"]
}

/// Returns whether a pod or node is Ready.
pub fn is_ready(object: &Value) -> bool {
    let conditions = object["status"]["conditions"].as_array();
    let ready = conditions.is_some_and(|all| all.iter().any(|c| c["type"] == "Ready" && c["status"] == "True"));
    ready && object["metadata"]["deletionTimestamp"].is_null()
}

pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
