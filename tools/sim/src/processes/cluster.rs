//! A cluster that `phalanx up` starts in the run's directory, with one client per server and fault injection.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use nix::sys::signal::Signal;
use phalanx_store::ServerId;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::guard;

const SERVERS: &str = "3";
/// The timeout for healing a server, generous enough for a busy machine.
const WELL_MAX: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_millis(50);

pub struct Cluster {
    program: PathBuf,
    dir: PathBuf,
    pub servers: Vec<Server>,
}

#[derive(Clone)]
pub struct Server {
    pub id: ServerId,
    pub name: String,
    /// A client for the server's own address, not the shared one.
    client: Client,
}

impl Server {
    pub fn config_maps(&self, namespace: &str) -> Api<ConfigMap> {
        Api::namespaced(self.client.clone(), namespace)
    }

    /// Returns the ConfigMap API for all namespaces.
    pub fn all_config_maps(&self) -> Api<ConfigMap> {
        Api::all(self.client.clone())
    }
}

impl Cluster {
    pub async fn start(program: &Path, dir: &Path) -> Result<Cluster, String> {
        let mut cluster = Cluster { program: program.to_owned(), dir: dir.to_owned(), servers: Vec::new() };
        // No pods run here, so the unprivileged runtime is enough.
        cluster
            .command(&["up", "--detach", "--runtime", "process", "--nodes", SERVERS, "--servers", SERVERS])
            .await
            .map_err(|why| format!("the cluster did not start: {why}"))?;
        let config = Kubeconfig::read_from(dir.join("kubeconfig")).map_err(|error| error.to_string())?;
        let status = cluster.status().await?;
        for (id, node) in (1..).zip(status["nodes"].as_array().into_iter().flatten()) {
            let (Some(name), Some(api)) = (node["name"].as_str(), node["api"].as_str()) else {
                return Err(format!("a server's status has no name or API address: {node}"));
            };
            let failed = |why: String| format!("cannot create a client for {name}: {why}");
            let options = KubeConfigOptions::default();
            let mut config = Config::from_custom_kubeconfig(config.clone(), &options)
                .await
                .map_err(|error| failed(error.to_string()))?;
            config.cluster_url =
                format!("https://{api}").parse().map_err(|_| failed(format!("{api} is not a valid address")))?;
            // A retry would hide the outcome of the first attempt.
            config.default_retry = false;
            let client = Client::try_from(config).map_err(|error| failed(error.to_string()))?;
            cluster.servers.push(Server { id, name: name.to_owned(), client });
        }
        match cluster.servers.is_empty() {
            true => Err("the cluster has no servers".to_owned()),
            false => Ok(cluster),
        }
    }

    /// Returns the leader, if there is one and it responds.
    pub async fn leader(&self) -> Option<String> {
        self.status().await.ok()?["leader"].as_str().map(str::to_owned)
    }

    async fn status(&self) -> Result<Value, String> {
        let output = self.run(&["status", "-o", "json"]).await?;
        // The command also fails if one node does not respond, but still prints the status.
        serde_json::from_slice(&output.stdout).map_err(|_| error_message(&output))
    }

    /// `phalanx chaos` with these arguments.
    pub async fn chaos(&self, args: &[&str]) -> Result<(), String> {
        self.command(&[&["chaos"][..], args].concat()).await
    }

    /// Signals a server's process. False when there is none.
    pub fn signal(&self, name: &str, signal: Signal) -> bool {
        let dir = self.dir.join("nodes").join(name);
        let is_it = |args: &[&str]| args.get(1) == Some(&"server") && args.iter().any(|arg| Path::new(arg) == dir);
        guard::signal(signal, is_it) > 0
    }

    /// Heals all faults of a server, and restarts it if necessary.
    pub async fn heal(&self, name: &str) -> Result<(), String> {
        let deadline = Instant::now() + WELL_MAX;
        loop {
            let done = match self.signal(name, Signal::SIGCONT) {
                true => self.chaos(&["heal", name]).await,
                false => self.chaos(&["start", name]).await,
            };
            match done {
                Err(why) if Instant::now() >= deadline => {
                    return Err(format!("the cluster converges: {name} did not recover within {WELL_MAX:?}: {why}"));
                }
                // A process that was just killed may still be listed.
                Err(_) => sleep(PAUSE).await,
                Ok(()) => return Ok(()),
            }
        }
    }

    async fn command(&self, args: &[&str]) -> Result<(), String> {
        let output = self.run(args).await?;
        if output.status.success() { Ok(()) } else { Err(error_message(&output)) }
    }

    async fn run(&self, args: &[&str]) -> Result<std::process::Output, String> {
        let mut command = Command::new(&self.program);
        command.args(args).arg("--dir").arg(&self.dir).stdin(Stdio::null());
        // Keeps Ctrl-C from interrupting the command, so that the run ends cleanly.
        command.process_group(0);
        command.output().await.map_err(|error| format!("cannot run {}: {error}", self.program.display()))
    }
}

/// Returns the error message of a failed command.
fn error_message(output: &std::process::Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    let error = stderr.lines().find_map(|line| line.strip_prefix("error: ")).or(stderr.lines().next_back());
    error.map_or_else(|| output.status.to_string(), str::to_owned)
}
