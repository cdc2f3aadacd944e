//! The machines of a cluster that `phalanx up` made here: what they say of themselves, and faults on purpose.
//!
//! Each fault is `phalanx chaos`, run as the user would. Must never touch another cluster than the one that the console shows.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use phalanx_api::Status;
use phalanx_cli_base::{CliError, Global, own};
use phalanx_cluster::launcher::LocalCluster;
use serde_json::{Value, json};
use tokio::process::Command;

/// What may be done to a machine: the words of `phalanx chaos`.
const FAULTS: [&str; 6] = ["kill", "stop", "start", "partition", "delay", "heal"];
/// The same to a pod.
const CRASH: &str = "crash";

/// Where they are, if they are here.
pub struct Machines {
    dir: Option<PathBuf>,
}

impl Machines {
    /// Those of the cluster that `server` is of.
    pub fn near(global: &Global, server: &str) -> Self {
        let kubeconfigs = global.kubeconfigs();
        let beside = kubeconfigs.iter().filter_map(|file| file.parent()).map(Path::to_owned);
        let dirs = beside.chain([global.directory()]);
        let is_its = |dir: &PathBuf| {
            LocalCluster::open(dir).is_ok_and(|cluster| {
                let own = cluster.nodes().into_iter().filter_map(|node| node.api_url);
                own.chain(cluster.shared_api_url()).any(|url| url == server.trim_end_matches('/'))
            })
        };
        // The command that does the harm may stand elsewhere.
        Self { dir: dirs.filter_map(|dir| std::path::absolute(dir).ok()).find(is_its) }
    }

    fn cluster(&self) -> Result<LocalCluster, Status> {
        let dir = self.dir.as_ref().ok_or_else(Status::unknown_resource)?;
        LocalCluster::open(dir).map_err(|error| Status::service_unavailable(CliError::new(error).to_string(), 1))
    }

    /// As `phalanx status` has it, with what may be done.
    ///
    /// # Errors
    /// 404 when the machines are not here.
    pub async fn status(&self) -> Result<Value, Status> {
        let mut status = self.cluster()?.status().await;
        let faults: Vec<&str> = FAULTS.into_iter().chain([CRASH]).collect();
        status["faults"] = json!(faults);
        Ok(status)
    }

    /// Does harm to a machine, or mends it.
    ///
    /// # Errors
    /// 404 for an unknown machine or word, 400 with what the command said when it failed.
    pub async fn harm(&self, name: &str, fault: &str) -> Result<Value, Status> {
        let known = self.cluster()?.nodes().into_iter().any(|node| node.name == name);
        match known && FAULTS.contains(&fault) {
            true => self.call(&["chaos", fault, name]).await,
            false => Err(Status::unknown_resource()),
        }
    }

    /// Kills the containers of a pod.
    ///
    /// # Errors
    /// As [`Machines::harm`].
    pub async fn crash(&self, namespace: &str, pod: &str) -> Result<Value, Status> {
        // What stands behind -- is no flag, whatever it looks like.
        self.call(&["chaos", CRASH, &format!("--namespace={namespace}"), "--", pod]).await
    }

    async fn call(&self, words: &[&str]) -> Result<Value, Status> {
        let dir = self.dir.as_ref().ok_or_else(Status::unknown_resource)?;
        let failed = |why: String| Status::bad_request(why.trim().trim_start_matches("error: "));
        let its = Global { dir: Some(dir.clone()), ..Global::default() };
        let call = own::call(words, &its).map_err(|error| failed(error.to_string()))?;
        let output =
            Command::from(call).stdin(Stdio::null()).output().await.map_err(|error| failed(error.to_string()))?;
        match output.status.success() {
            true => Ok(json!({ "done": String::from_utf8_lossy(&output.stdout).trim() })),
            false => Err(failed(String::from_utf8_lossy(&output.stderr).into_owned())),
        }
    }
}
