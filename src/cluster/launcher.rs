//! A whole cluster of separate processes on this machine, in one directory: what `phalanx up` makes.
//!
//! Each node is a process of this same binary, with its own directory, ports chosen by the system, and a log file. Must
//! never signal a process that is not a node of its directory. Called by the CLI, the demo and the benchmarks.

mod down;
mod leftovers;
pub(crate) mod node_set;
pub mod processes;
pub mod restart;
mod selection;
mod view;

use std::fs::OpenOptions;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpSocket;

pub use self::leftovers::Ended;
use super::admin::{self, AdminError, AdminRequest};
use super::launcher::node_set::{Impossible, Turn, starts};
pub use super::launcher::node_set::{NODES_MAX, SERVERS_MAX};
use super::layout::{ClusterDir, ClusterFile, ClusterNode, FORMAT, LayoutError, NodeDir, NodeFile, make_directory};
use super::member::containers::DefaultRuntime;
use super::member::identity;
use super::pki::credentials::write_kubeconfig;
use super::retry::retry;
use phalanx_network::ClusterNetwork;
use phalanx_network::ingress::IngressPorts;
use phalanx_network::load_balancer::AddressPool;
use phalanx_node::eviction::thresholds::HARD_LOCAL;
use phalanx_node::has_isolated;
use phalanx_security::TokenRole;
use phalanx_store::free_bytes;

/// A node must be ready within this time.
const READY_DEADLINE: Duration = Duration::from_secs(60);
/// One that was killed is gone within this time, or is not waited for.
const KILL_DEADLINE: Duration = Duration::from_secs(5);
/// A started cluster waits this long for its last node to be granted its lease.
const SETTLE_DEADLINE: Duration = Duration::from_secs(10);
const SETTLE_POLL: Duration = Duration::from_millis(10);
/// How long the tokens that `up` uses for its own nodes count, in seconds.
const OWN_TOKEN_TTL_S: u64 = 300;
/// Lines of a failed node's log that are shown.
const LOG_TAIL_LINES: usize = 5;
/// With less room than this on its disk, a log may lack what its node said last.
const LOG_ROOM_BYTES: u64 = 64 * 1024;

/// What to start.
#[derive(Clone, Debug)]
pub struct UpOptions {
    /// The cluster's directory.
    pub dir: PathBuf,
    /// All nodes. Ignored when the directory holds a cluster already.
    pub nodes: u32,
    /// Servers among them. Ignored likewise.
    pub servers: u32,
    /// Name of a new cluster.
    pub cluster: String,
    /// What runs the pods that name no runtime class. A cluster that the directory holds already keeps its own with `Auto`.
    pub runtime: DefaultRuntime,
    /// Ranges of addresses of a new cluster; `None`: the first usual ones that are free.
    pub network: Option<ClusterNetwork>,
    /// Where clients of Ingresses come in. Ignored likewise.
    pub ingress: IngressPorts,
    /// Where its first node answers as a kubelet does, and each other one port above the one before it. Ignored likewise.
    pub kubelet_port: Option<u16>,
    /// Addresses for services of type LoadBalancer; `None`: those that the cluster knows.
    pub load_balancer: Option<AddressPool>,
    /// Where its nodes send traces until it is started anew; `None`: where their environment says.
    pub traces: Option<String>,
    /// The binary to run; `None` is this one.
    pub binary: Option<PathBuf>,
}

impl UpOptions {
    /// A new cluster whose pods are processes, and which leaves the machine's network alone.
    pub fn of_processes(dir: PathBuf, cluster: &str, nodes: u32, servers: u32) -> UpOptions {
        UpOptions {
            dir,
            nodes,
            servers,
            cluster: cluster.to_owned(),
            runtime: DefaultRuntime::Process,
            network: None,
            ingress: IngressPorts::Off,
            kubelet_port: None,
            load_balancer: None,
            traces: None,
            binary: None,
        }
    }
}

/// What happens while the cluster starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpProgress {
    /// The directory holds a cluster, which is resumed.
    Resuming {
        /// Its nodes.
        nodes: usize,
    },
    /// A process is being started.
    Starting {
        /// Which node.
        node: String,
    },
    /// It is part of the cluster and serves.
    Ready {
        /// Which node.
        node: String,
    },
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalNode {
    /// Its name.
    pub name: String,
    /// Part of the control plane.
    pub server: bool,
    /// Its process; `None` while it does not run.
    pub pid: Option<i32>,
    /// Its directory.
    pub dir: PathBuf,
    /// `https://host:port`, servers only.
    pub api_url: Option<String>,
}

/// Why a local cluster did not do what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    /// The directory cannot be used.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// A node did not answer.
    #[error(transparent)]
    Admin(#[from] AdminError),
    /// A node did not start.
    #[error("node {node} did not start: {why} (its log: {})", log.display())]
    Start {
        /// Which node.
        node: String,
        /// What it said.
        why: String,
        /// Its log file.
        log: PathBuf,
    },
    /// Something that an ended node had of the machine cannot be taken back.
    #[error("{node} has ended, but something of it stays on this machine: {why}; once that is mended, `phalanx down --dir {}` removes it, and so does a restart of the machine", dir.display())]
    Left {
        /// Which node.
        node: String,
        /// What stays, and what the system said.
        why: String,
        /// Where it is looked for.
        dir: PathBuf,
    },
    /// The address that the servers share cannot be used.
    #[error("cannot listen on {addr}, where kubectl looks for this cluster: {source}; stop what has it")]
    Listen {
        /// Which address.
        addr: SocketAddr,
        /// What the system said.
        source: std::io::Error,
    },
    /// Nobody knows what to run for a node.
    #[error("cannot find the path of this program: {0}")]
    Binary(#[source] std::io::Error),
    /// Anything else; the text says it all.
    #[error("{0}")]
    Other(String),
}

impl LocalError {
    /// `up` stops what it has started when one node does not start; those who can do without that one are told how.
    fn of_several(self, several: bool) -> Self {
        match self {
            Self::Start { node, why, log } if several => {
                let why = format!(
                    "{why}; the others were stopped again, and `phalanx chaos start NODE` starts each by itself"
                );
                Self::Start { node, why, log }
            }
            error => error,
        }
    }
}

/// A cluster of processes on this machine.
#[derive(Clone, Debug)]
pub struct LocalCluster {
    dir: ClusterDir,
    file: ClusterFile,
    binary: PathBuf,
    /// What its servers are told of addresses when this starts them.
    load_balancer: Option<AddressPool>,
}

impl LocalCluster {
    /// Starts a new cluster, or resumes the one in the directory. When a node does not start, those that this call started
    /// are stopped again.
    pub async fn up(options: UpOptions, progress: impl Fn(UpProgress)) -> Result<Self, LocalError> {
        let dir = ClusterDir(options.dir.clone());
        let binary = match options.binary.clone() {
            Some(binary) => binary,
            None => own_binary()?,
        };
        // What cannot be is refused before anything is made.
        if dir.load()?.is_none() {
            plan(&options)?;
        }
        make_directory(&dir.0)?;
        let Some(mut turn) = Turn::take(&dir)? else {
            let dir = dir.0.display();
            return Err(LocalError::Other(format!(
                "the cluster in {dir} is being started, or run, by another process"
            )));
        };
        if let Some(left) = turn.left.clone() {
            Self { dir: dir.clone(), file: left, binary: binary.clone(), load_balancer: None }.vanish().await;
            turn.clear()?;
        }
        let resumed = turn.resumed.take();
        let mut file = match &resumed {
            Some(file) => file.clone(),
            None => plan(&options)?,
        };
        file.traces = options.traces;
        if options.runtime != DefaultRuntime::Auto {
            file.runtime = options.runtime;
        }
        let running = file.nodes.iter().any(|n| running(&dir.node(&n.name)).is_some());
        // Held until the servers listen, so that nobody else is given it.
        let _held = if running { None } else { Some(hold_api(&mut file)?) };
        let cluster = Self { dir, file, binary, load_balancer: options.load_balancer };
        if let Some(node) = cluster.nodes().into_iter().find(|n| n.pid.is_some()) {
            let pid = node.pid.unwrap_or_default();
            return Err(LocalError::Other(format!(
                "the cluster in {} is running already ({} is process {pid}); stop it with `phalanx down --dir {}`",
                cluster.dir.0.display(),
                node.name,
                cluster.dir.0.display()
            )));
        }
        let known = cluster.check_nodes(resumed.is_some())?;
        if resumed.is_some() {
            if options.network.is_some_and(|wanted| known.is_some_and(|known| wanted != known.network)) {
                let dir = cluster.dir.0.display();
                return Err(LocalError::Other(format!(
                    "the cluster in {dir} keeps the ranges that it began with; leave out --pod-cidr and --service-cidr"
                )));
            }
            progress(UpProgress::Resuming { nodes: cluster.file.nodes.len() });
        }
        if resumed.is_none() {
            cluster.dir.begin(&cluster.file)?;
        }
        let started = cluster.start_all(resumed.is_none(), &progress).await;
        if let Err(error) = started {
            cluster.vanish().await;
            return Err(error.of_several(resumed.is_some() && cluster.file.nodes.len() > 1));
        }
        cluster.dir.save(&cluster.file)?;
        cluster.settle().await;
        let kubeconfig = cluster.ask_server(&AdminRequest::Kubeconfig).await?;
        write_kubeconfig(&cluster.kubeconfig_path(), kubeconfig.as_str().unwrap_or_default())
            .map_err(LayoutError::from)?;
        Ok(cluster)
    }

    /// Ends what an `up` that was given up has started in a directory, as a power cut would.
    pub async fn abandon(dir: &Path) {
        let nodes = std::fs::read_dir(dir.join("nodes")).into_iter().flatten().flatten();
        for node in nodes {
            let dir = NodeDir(node.path());
            processes::kill_node(running(&dir), &dir.0);
        }
        if let Some(cluster) = Self::open(dir).ok().or_else(|| Self::unfinished(dir)) {
            cluster.vanish().await;
        }
    }

    /// Ends all nodes as a power cut would, and takes back what they have in the machine's network.
    async fn vanish(&self) {
        for node in &self.file.nodes {
            self.kill_processes(&node.name);
            // What cannot be taken back now, the next agent collects.
            let _ = self.forget(&node.name).await;
        }
    }

    /// What the first start of a cluster has left running in a directory, when it was killed before it was done.
    pub fn unfinished(dir: &Path) -> Option<Self> {
        let dir = ClusterDir(dir.into());
        let file = dir.begun().ok()??;
        Some(Self { dir, file, binary: own_binary().ok()?, load_balancer: None })
    }

    /// The cluster that `up` made in a directory.
    pub fn open(dir: &Path) -> Result<Self, LocalError> {
        let dir = ClusterDir(dir.into());
        let Some(file) = dir.load()? else {
            dir.refuse_member()?;
            return Err(LocalError::Other(format!(
                "there is no cluster in {}; make one with `phalanx up --dir {}`",
                dir.0.display(),
                dir.0.display()
            )));
        };
        Ok(Self { dir, file, binary: own_binary()?, load_balancer: None })
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.file.cluster
    }

    /// Its directory from the root, by which people tell it from others: most have the same name.
    pub fn place(&self) -> PathBuf {
        std::path::absolute(&self.dir.0).unwrap_or_else(|_| self.dir.0.clone())
    }

    /// `https://host:port` that all its servers answer together.
    pub fn shared_api_url(&self) -> Option<String> {
        self.file.api.map(|api| format!("https://{api}"))
    }

    /// Its kubeconfig.
    pub fn kubeconfig_path(&self) -> PathBuf {
        self.dir.kubeconfig()
    }

    /// A node's directory.
    pub fn node_dir(&self, name: &str) -> NodeDir {
        self.dir.node(name)
    }

    /// All nodes, as the directory and the process table know them.
    pub fn nodes(&self) -> Vec<LocalNode> {
        self.file.nodes.iter().map(|node| self.local(node)).collect()
    }

    /// One node.
    pub fn node(&self, name: &str) -> Result<LocalNode, LocalError> {
        let found = self.file.nodes.iter().find(|n| n.name == name).map(|n| self.local(n));
        found.ok_or_else(|| {
            let names: Vec<&str> = self.file.nodes.iter().map(|n| n.name.as_str()).collect();
            LocalError::Other(format!("there is no node {name} in this cluster; its nodes are {}", names.join(", ")))
        })
    }

    /// As [`LocalCluster::cut_power`], and leaves the cluster proof of it: all pods of the node are replaced as soon as it is lost.
    pub fn kill(&self, name: &str) -> Result<usize, LocalError> {
        self.cut_power(name).inspect(|_| self.dir.node(name).mark_killed())
    }

    /// SIGKILL to the node and everything that it runs, and nobody is told. Returns how many processes died.
    pub fn cut_power(&self, name: &str) -> Result<usize, LocalError> {
        self.node(name)?;
        self.check_power(name)?;
        Ok(self.kill_processes(name))
    }

    /// Takes back what a node that runs no more has of the machine, as its loss would: its part of the network, which other nodes use, too, and what is
    /// mounted for its pods.
    pub async fn forget(&self, name: &str) -> Result<(), LocalError> {
        let dir = self.dir.node(name);
        // It may have isolated its pods before it was started as it is now.
        if (self.file.runtime != DefaultRuntime::Process || has_isolated(&dir.agent()))
            && let Some(known) = dir.load(name)?
        {
            return leftovers::take_back(&dir, &known, &self.dir.0).await;
        }
        Ok(())
    }

    /// Starts a node that does not run.
    pub async fn restart(&self, name: &str) -> Result<(), LocalError> {
        let node = self.node(name)?;
        if let Some(pid) = node.pid {
            return Err(self.in_the_way(name, pid).await);
        }
        self.start(name, node.server, None).await
    }

    /// Takes a node out of the cluster for good, with what is left of it on this machine; with `force` also one that lives. Its directory stays.
    pub async fn remove(mut self, name: &str, force: bool) -> Result<(), LocalError> {
        let servers = self.nodes().into_iter().filter(|node| node.server);
        let (own, others): (Vec<LocalNode>, Vec<LocalNode>) = servers.partition(|node| node.name == name);
        // The only one says why it has to stay.
        let asked = if others.is_empty() { own } else { others };
        let request = AdminRequest::RemoveMember { name: name.to_owned(), force };
        admin::call_any(asked.into_iter().map(|node| NodeDir(node.dir)).collect(), &request).await?;
        // Others may have joined from elsewhere.
        if self.file.nodes.iter().any(|node| node.name == name) {
            let ended = self.stop(name).await;
            return self.strike_out(name, ended);
        }
        Ok(())
    }

    /// Asks one node something.
    pub async fn ask(&self, name: &str, request: &AdminRequest) -> Result<Value, LocalError> {
        self.node(name)?;
        Ok(admin::call(&self.dir.node(name), request).await?)
    }

    /// Waits a while until every node holds its lease, so that what is done next finds the cluster whole. One that takes longer
    /// is no reason to stop the others.
    async fn settle(&self) {
        let settled = async {
            loop {
                let status = self.status().await;
                let nodes = status["nodes"].as_array().into_iter().flatten();
                if nodes.map(|node| &node["state"]).all(|state| state == "Ready") {
                    return;
                }
                tokio::time::sleep(SETTLE_POLL).await;
            }
        };
        if tokio::time::timeout(SETTLE_DEADLINE, settled).await.is_err() {
            tracing::warn!("not every node holds its lease yet");
        }
    }

    fn local(&self, node: &ClusterNode) -> LocalNode {
        let dir = self.dir.node(&node.name);
        let known = dir.load(&node.name).ok().flatten();
        LocalNode {
            name: node.name.clone(),
            server: node.server,
            pid: running(&dir).map(|(pid, _)| pid),
            api_url: known.and_then(|k| k.member.api).map(|api| format!("https://{api}")),
            dir: dir.0,
        }
    }

    /// Refuses directories of nodes that are not of one cluster: such a node would run alone, and nobody would know.
    /// So is one that was emptied: its name is not given twice, and the first node would begin another cluster. Answers with the first that is known.
    fn check_nodes(&self, resumed: bool) -> Result<Option<NodeFile>, LocalError> {
        let mut first: Option<NodeFile> = None;
        let mut emptied = Vec::new();
        for (at, node) in self.file.nodes.iter().enumerate() {
            let dir = self.dir.node(&node.name);
            let Some(known) = dir.load(&node.name)? else {
                if resumed || at == 0 {
                    emptied.push((node, dir));
                }
                continue;
            };
            let ours = first.get_or_insert_with(|| known.clone());
            if known.cluster_id != ours.cluster_id || known.cluster != self.file.cluster {
                let other = LayoutError::Other {
                    path: dir.0,
                    found: format!("node {} of cluster {} ({})", node.name, known.cluster, known.cluster_id),
                    wanted: format!("cluster {} ({})", self.file.cluster, ours.cluster_id),
                };
                return Err(other.into());
            }
        }
        match emptied.into_iter().next() {
            Some((node, dir)) if resumed || first.is_some() => Err(LocalError::Other(format!(
                "{} no longer holds the node {}, whose name is given to no other; put that very directory back, or start the others with `phalanx chaos start NODE`",
                dir.0.display(),
                node.name
            ))),
            _ => Ok(first),
        }
    }

    /// Asks any server that runs. One that has much to do while the others start is given time.
    async fn ask_server(&self, request: &AdminRequest) -> Result<Value, LocalError> {
        let busy = |error: &AdminError| matches!(error, AdminError::NoAnswer { .. });
        let ask = || {
            let servers = self.nodes().into_iter().filter(|n| n.server && n.pid.is_some());
            admin::call_any(servers.map(|n| self.dir.node(&n.name)).collect(), request)
        };
        Ok(retry((READY_DEADLINE, SETTLE_POLL), busy, ask).await?)
    }

    fn kill_processes(&self, name: &str) -> usize {
        let dir = self.dir.node(name);
        processes::kill_node(running(&dir), &dir.0)
    }

    async fn start_all(&self, new: bool, progress: &impl Fn(UpProgress)) -> Result<(), LocalError> {
        for (at, group) in starts(&self.file.nodes, new).into_iter().enumerate() {
            let all = group.iter().map(|node| async move {
                progress(UpProgress::Starting { node: node.name.clone() });
                // Who begins a cluster needs no token, and neither does a machine that has joined before.
                let token = match self.dir.node(&node.name).load(&node.name)? {
                    None if at > 0 => Some(self.token(node.server).await?),
                    _ => None,
                };
                self.start(&node.name, node.server, token).await?;
                progress(UpProgress::Ready { node: node.name.clone() });
                Ok::<_, LocalError>(())
            });
            futures::future::try_join_all(all).await?;
        }
        Ok(())
    }

    async fn token(&self, for_server: bool) -> Result<String, LocalError> {
        let role = if for_server { TokenRole::Server } else { TokenRole::Agent };
        let answer = self.ask_server(&AdminRequest::Token { role, ttl_s: OWN_TOKEN_TTL_S }).await?;
        Ok(answer["token"].as_str().unwrap_or_default().to_owned())
    }

    /// Starts a node's process and waits for its word that it is ready.
    async fn start(&self, name: &str, server: bool, token: Option<String>) -> Result<(), LocalError> {
        let dir = self.dir.node(name);
        let log = dir.log();
        let failed = |why: String| LocalError::Start { node: name.into(), why, log: log.clone() };
        std::fs::create_dir_all(&dir.0).map_err(|e| failed(e.to_string()))?;
        let file = OpenOptions::new().create(true).append(true).open(&log).map_err(|e| failed(e.to_string()))?;
        let said_before = file.metadata().map(|m| m.len()).unwrap_or(0);
        let mut command = std::process::Command::new(&self.binary);
        command.arg(if server { "server" } else { "agent" });
        command.arg("--dir").arg(&dir.0).args(["--name", name, "--runtime", self.file.runtime.name()]);
        command.args(["--ingress-ports", &self.file.ingress.to_string()]);
        command.args(["--eviction-hard", HARD_LOCAL]);
        if let Some(port) = self.file.kubelet_port_of(name) {
            command.args(["--kubelet-port", &port.to_string()]);
        }
        if let Some(url) = &self.file.traces {
            command.args(["--traces", url]);
        }
        if server {
            command.args(["--cluster", &self.file.cluster]);
            if let Some(network) = self.file.network {
                let [pods, services] = network.texts();
                command.args(["--pod-cidr", &pods, "--service-cidr", &services]);
            }
            if let Some(api) = self.file.api {
                command.args(["--shared-api", &api.to_string()]);
            }
            if let Some(pool) = &self.load_balancer {
                command.args(["--load-balancer-addresses", &pool.to_string()]);
            }
        }
        if let Some(token) = token {
            // Not on the command line, which everybody on the machine can read.
            command.env("PHALANX_JOIN", token);
        }
        // A Ctrl-C at the terminal is for `up`, which stops its nodes in order. And where each session has its share of the processor, nodes do not
        // share that of whoever started them. Not on the command line either, where a program of an earlier version would refuse it.
        command.env("PHALANX_OWN_SESSION", "true").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(file);
        let mut command = tokio::process::Command::from(command);
        let mut child = command.spawn().map_err(|e| failed(format!("cannot run {}: {e}", self.binary.display())))?;
        let stdout = child.stdout.take();
        let first_line = async {
            let mut line = String::new();
            if let Some(stdout) = stdout {
                let _ = BufReader::new(stdout).read_line(&mut line).await;
            }
            line
        };
        let line = tokio::time::timeout(READY_DEADLINE, first_line).await;
        let word: Value = line.as_ref().ok().and_then(|line| serde_json::from_str(line).ok()).unwrap_or_default();
        if word["ready"] == true {
            // Reaped when it ends, for as long as this process lives; else by init.
            tokio::spawn(async move { child.wait().await });
            return Ok(());
        }
        let why = word["why"].as_str().map(str::to_owned);
        if why.is_some() {
            // It ends by itself, and its log is to have that, too.
            let _ = tokio::time::timeout(KILL_DEADLINE, child.wait()).await;
        }
        let _ = child.start_kill();
        // The kernel may take its time, too, with one that waits for a disk.
        let _ = tokio::time::timeout(KILL_DEADLINE, child.wait()).await;
        let said = why.or_else(|| log_tail(&log, said_before));
        Err(failed(match line {
            Ok(_) => said.unwrap_or_else(|| without_a_word(free_bytes(&dir.0))),
            Err(_) => {
                let last = said.map_or("it has said nothing".into(), |said| format!("it said last: {said}"));
                format!("it was not ready after {} s, and was killed; {last}", READY_DEADLINE.as_secs())
            }
        }))
    }
}

/// Chooses the address that the servers share, or sees that the known one is free.
fn hold_api(file: &mut ClusterFile) -> Result<TcpSocket, LocalError> {
    let wanted = file.api.unwrap_or(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    let held = || {
        if wanted.port() != 0 {
            // The servers' own sockets would share it with whoever has it.
            drop(std::net::TcpListener::bind(wanted)?);
        }
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.set_reuseport(true)?;
        socket.bind(wanted)?;
        Ok::<_, std::io::Error>((socket.local_addr()?, socket))
    };
    let (api, socket) = held().map_err(|source| LocalError::Listen { addr: wanted, source })?;
    file.api = Some(api);
    Ok(socket)
}

fn own_binary() -> Result<PathBuf, LocalError> {
    std::env::current_exe().map_err(LocalError::Binary)
}

fn running(dir: &NodeDir) -> Option<(i32, u64)> {
    identity::running(dir).ok()?
}

fn plan(options: &UpOptions) -> Result<ClusterFile, LocalError> {
    let (nodes, servers) = (options.nodes, options.servers);
    let nodes = node_set::plan(nodes, servers).map_err(|cannot_be| {
        LocalError::Other(match cannot_be {
            Impossible::Nodes => format!("--nodes must be 1 to {NODES_MAX}, not {nodes}"),
            Impossible::Servers { most } => format!("--servers must be 1 to {most}, not {servers}"),
        })
    })?;
    let (cluster, runtime, network) = (options.cluster.clone(), options.runtime, options.network);
    let (ingress, kubelet_port) = (options.ingress, options.kubelet_port);
    let highest = u32::from(u16::MAX) + 1 - options.nodes;
    if kubelet_port.is_some_and(|port| u32::from(port) > highest) {
        let why = format!("--kubelet-port must be at most {highest}: each further node has the next port");
        return Err(LocalError::Other(why));
    }
    let (format, api, traces) = (FORMAT, None, None);
    Ok(ClusterFile { format, cluster, api, runtime, network, ingress, kubelet_port, traces, nodes })
}

/// Why a node may have ended that said nothing: on a full disk its log takes no words.
fn without_a_word(free_bytes: Option<u64>) -> String {
    match free_bytes {
        Some(free) if free < LOG_ROOM_BYTES => {
            "it ended, and the disk of its log is too full for its words; make room there".into()
        }
        _ => "it ended without a word".into(),
    }
}

/// What a process said last, in one line; `None` when it said nothing.
fn log_tail(log: &Path, from: u64) -> Option<String> {
    let text = std::fs::read(log).unwrap_or_default();
    let from = usize::try_from(from).unwrap_or(usize::MAX).min(text.len());
    let text = String::from_utf8_lossy(&text[from..]).into_owned();
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|l| !l.is_empty()).collect();
    match lines.iter().rev().find_map(|l| l.strip_prefix("error: ")) {
        Some(error) => Some((*error).to_owned()),
        None if lines.is_empty() => None,
        None => Some(lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("; ")),
    }
}

#[cfg(test)]
mod tests {
    use phalanx_security::join::MemberRecord;
    use tokio::time::Instant;

    use super::*;

    fn options(nodes: u32, servers: u32) -> UpOptions {
        UpOptions::of_processes("/nowhere".into(), "c", nodes, servers)
    }

    /// A program for nodes that does what the script says, called as `phalanx` would be.
    fn node_program(dir: &Path, script: &str) -> PathBuf {
        let program = dir.join("node");
        // By another process: a child of another test may hold open what this one writes, and nobody could run it.
        let mut write = std::process::Command::new("sh");
        write.args(["-c", "printf '#!/bin/sh\\n%s\\n' \"$1\" > \"$0\" && chmod 755 \"$0\""]).arg(&program).arg(script);
        assert!(write.status().expect("run").success());
        program
    }

    // In virtual time: a runtime that only waits is at its next deadline at once.
    #[tokio::test(start_paused = true)]
    async fn a_node_that_hangs_at_its_start_is_given_up_and_named_with_its_log() {
        let place = tempfile::tempdir().expect("tempdir");
        let dir = place.path().join("c");
        let binary = Some(node_program(place.path(), "echo going to hang >&2; exec sleep 600"));
        let begun = Instant::now();
        let failed = LocalCluster::up(UpOptions { dir: dir.clone(), binary, ..options(3, 1) }, |_| ()).await;
        let why = failed.expect_err("hangs").to_string();
        assert!(begun.elapsed() < READY_DEADLINE + KILL_DEADLINE * 2, "{:?}", begun.elapsed());
        let log = dir.join("nodes/n1/log");
        assert!(why.starts_with("node n1 did not start: it was not ready after 60 s, and was killed; it "), "{why}");
        assert!(why.ends_with(&format!("(its log: {})", log.display())) && log.exists(), "{why}");
        let me = std::process::id().cast_signed();
        while processes::table().into_values().any(|p| p.parent == me && p.args == ["sleep", "600"]) {
            std::thread::yield_now();
        }
        // It is no cluster, and none is in the way of the next one, whose numbers may be others.
        assert!(LocalCluster::open(&dir).is_err());
        let binary = Some(place.path().join("node"));
        let failed = LocalCluster::up(UpOptions { dir: dir.clone(), binary, ..options(1, 1) }, |_| ()).await;
        assert!(failed.is_err_and(|why| why.to_string().starts_with("node n1 did not start: ")));
        assert_eq!(LocalCluster::unfinished(&dir).map(|left| left.nodes().len()), Some(1));
    }

    #[tokio::test]
    async fn a_node_that_ends_at_its_start_says_why() {
        let place = tempfile::tempdir().expect("tempdir");
        let binary = Some(node_program(place.path(), "echo error: no luck >&2"));
        let failed = LocalCluster::up(UpOptions { dir: place.path().join("c"), binary, ..options(1, 1) }, |_| ()).await;
        assert!(failed.expect_err("ends").to_string().starts_with("node n1 did not start: no luck (its log: "));
    }

    #[tokio::test]
    async fn a_node_whose_log_takes_nothing_says_why_all_the_same() {
        let place = tempfile::tempdir().expect("tempdir");
        let script = "echo INFO begins >&2; echo '{\"ready\": false, \"why\": \"no room\"}'";
        let binary = Some(node_program(place.path(), script));
        let failed = LocalCluster::up(UpOptions { dir: place.path().join("c"), binary, ..options(1, 1) }, |_| ()).await;
        assert!(failed.expect_err("ends").to_string().starts_with("node n1 did not start: no room (its log: "));
    }

    #[test]
    fn a_node_that_a_full_disk_keeps_from_saying_why_is_not_a_riddle() {
        for free in [0, LOG_ROOM_BYTES - 1] {
            let why = without_a_word(Some(free));
            assert!(why.ends_with("too full for its words; make room there"), "{why}");
        }
        assert_eq!([Some(LOG_ROOM_BYTES), None].map(without_a_word), ["it ended without a word"; 2]);
    }

    #[tokio::test]
    async fn nodes_are_told_where_traces_go_whenever_they_start() {
        let place = tempfile::tempdir().expect("tempdir");
        let (dir, traces) = (place.path().join("c"), Some("http://127.0.0.1:4318".to_owned()));
        let binary = node_program(place.path(), "echo \"error: called with $*\" >&2");
        let wanted = UpOptions { dir: dir.clone(), binary: Some(binary.clone()), traces, ..options(1, 1) };
        let first = LocalCluster::up(wanted, |_| ()).await.expect_err("ends");
        let left = LocalCluster::unfinished(&dir).expect("what was begun");
        let again = LocalCluster { binary, ..left }.restart("n1").await.expect_err("ends");
        for why in [first, again].map(|why| why.to_string()) {
            assert!(why.contains(" --traces http://127.0.0.1:4318 "), "{why}");
        }
    }

    #[tokio::test]
    async fn a_cluster_has_another_runtime_from_the_start_at_which_one_is_named() {
        let place = tempfile::tempdir().expect("tempdir");
        // There are no addresses for this number, so nobody looks in this machine's network for what it has left.
        let member = MemberRecord { name: "n1".into(), index: u32::MAX, ..Default::default() };
        let dir = ClusterDir(place.path().into());
        let binary = Some(node_program(place.path(), "echo \"error: called with $*\" >&2"));
        let with = |runtime| UpOptions { dir: dir.0.clone(), binary: binary.clone(), runtime, ..options(1, 1) };
        dir.save(&plan(&with(DefaultRuntime::Oci)).expect("planned")).expect("saved");
        let (cluster_id, cluster, network) = ("a".to_owned(), "c".to_owned(), ClusterNetwork::default());
        dir.node("n1").save(&NodeFile { format: FORMAT, cluster_id, cluster, network, member }).expect("saved");
        for (named, has) in [(DefaultRuntime::Auto, "oci"), (DefaultRuntime::Process, "process")] {
            let why = LocalCluster::up(with(named), |_| ()).await.expect_err("ends").to_string();
            assert!(why.contains(&format!(" --runtime {has} ")), "{why}");
        }
    }

    #[test]
    fn a_cluster_that_cannot_be_is_refused_with_the_flag_to_change() {
        for (nodes, servers, says) in [
            (0, 1, "--nodes must be 1 to 64, not 0"),
            (65, 1, "--nodes must be 1 to 64, not 65"),
            (2, 3, "--servers must be 1 to 2, not 3"),
            (9, 0, "--servers must be 1 to 7, not 0"),
        ] {
            assert_eq!(plan(&options(nodes, servers)).expect_err("refused").to_string(), says);
        }
        let file = plan(&options(5, 3)).expect("planned");
        assert_eq!(file.nodes.iter().filter(|n| n.server).count(), 3);
        assert_eq!(file.kubelet_port_of("n1"), None);
        let at = |port| plan(&UpOptions { kubelet_port: Some(port), ..options(5, 3) });
        assert_eq!(at(10_250).expect("planned").kubelet_port_of("n3"), Some(10_252));
        assert_eq!(at(65_531).expect("planned").kubelet_port_of("n5"), Some(u16::MAX));
        assert!(at(65_532).is_err_and(|why| why.to_string().starts_with("--kubelet-port must be at most 65531")));
    }

    #[test]
    fn the_reason_of_a_failed_start_is_its_error_line_of_this_start() {
        let dir = tempfile::tempdir().expect("tempdir");
        let log = dir.path().join("log");
        let before = "error: of an earlier start\n";
        std::fs::write(&log, format!("{before}INFO x\nerror: port in use\nbye\n")).expect("written");
        assert_eq!(log_tail(&log, before.len() as u64).as_deref(), Some("port in use"));
        assert_eq!(log_tail(&log, 10_000), None);
    }
}
