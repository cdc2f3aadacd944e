//! A cluster that `phalanx up` created, as a client sees it: its nodes, and the status that they report. Also
//! the status of any cluster as one local node sees it.
//!
//! The leader may be on another machine. A node that was not queried is never reported as unresponsive.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::admin::{self, AdminError, AdminRequest};
use crate::layout::{ClusterDir, ClusterFile, ClusterNode, LayoutError, NodeDir};
use crate::process;
use crate::status::{ClusterStatus, NodeAnswer, NodeStatus, led_from_elsewhere};

/// A local cluster, without the means to start or stop its nodes.
#[derive(Clone, Debug)]
pub struct ClusterView {
    /// The cluster's directory.
    pub dir: ClusterDir,
    /// Its `cluster.json`.
    pub file: ClusterFile,
}

impl ClusterView {
    /// Opens the cluster that `up` created in `dir`, if any.
    pub fn open(dir: &Path) -> Result<Option<Self>, LayoutError> {
        let dir = ClusterDir(dir.into());
        Ok(dir.load()?.map(|file| Self { dir, file }))
    }

    /// Returns the API URL (`https://host:port`) that all servers share.
    pub fn shared_api_url(&self) -> Option<String> {
        self.file.api.map(|api| format!("https://{api}"))
    }

    /// Returns all nodes, according to the directory and the process table.
    pub fn nodes(&self) -> Vec<LocalNode> {
        self.file.nodes.iter().map(|node| LocalNode::of(&self.dir, node)).collect()
    }

    /// Returns [`Self::report`] as JSON.
    pub async fn status(&self) -> Value {
        self.report().await.to_json()
    }

    /// Returns the status of the local nodes and of the members on other machines.
    ///
    /// Nodes that the current user may not query are marked `hidden`. If no node is running, `start` holds the command
    /// that starts them.
    pub async fn report(&self) -> ClusterStatus {
        let queries = self.nodes().into_iter().map(|node| async move {
            let dir = self.dir.node(&node.name);
            let (mut pid, mut answer, mut is_hidden) = (node.pid, None, false);
            if pid.is_some() {
                let response = admin::call(&dir, &AdminRequest::Status).await;
                is_hidden = matches!(response, Err(AdminError::Refused(_)));
                answer = response.ok();
            }
            if answer.is_none() {
                // The node may have exited in the meantime.
                pid = pid.filter(|pid| running_pid(&dir) == Some(*pid));
            }
            let node = NodeAnswer {
                name: node.name,
                server: node.server,
                running: (!is_hidden).then_some(pid.is_some()),
                pid: pid.map(i64::from),
                answer,
            };
            (node, is_hidden)
        });
        let (mut nodes, hidden): (Vec<_>, Vec<_>) = futures::future::join_all(queries).await.into_iter().unzip();
        let leader = self.remote_leader(&nodes).await;
        nodes.extend(leader);
        // Use `cluster.json`, not the directories: a removed node's directory remains, and its name may be reused.
        let is_elsewhere = |name: &str| self.file.nodes.iter().all(|node| node.name != name);
        let mut status = ClusterStatus::merge(&self.file.cluster, &nodes, &is_elsewhere);
        for (row, _) in status.nodes.iter_mut().zip(hidden).filter(|(_, hidden)| *hidden) {
            // It is unknown whether a hidden node would respond.
            row.answers = None;
            row.hidden = true;
        }
        if nodes.iter().all(|node| node.running == Some(false)) {
            status.start = Some(format!("phalanx up --dir {}", self.dir.0.display()));
        }
        status
    }

    /// Queries a leader on another machine through a local node. Returns `None` if there is no such leader.
    async fn remote_leader(&self, nodes: &[NodeAnswer]) -> Option<NodeAnswer> {
        let relay = self.dir.node(led_from_elsewhere(nodes)?);
        let answer = admin::call(&relay, &AdminRequest::Leader).await.ok()?;
        // A local node may have become the leader in the meantime.
        let name = NodeStatus::read(&answer).name;
        let is_remote = !name.is_empty() && nodes.iter().all(|node| node.name != name);
        is_remote.then_some(NodeAnswer { name, server: true, running: None, pid: None, answer: Some(answer) })
    }
}

/// Returns the status that the node in `dir` can collect without the API.
pub async fn seen_from(dir: &NodeDir) -> Result<ClusterStatus, AdminError> {
    let mut answers = vec![admin::call(dir, &AdminRequest::Status).await?];
    let own = NodeStatus::read(&answers[0]);

    let mut unreached = own.unreached().to_vec();
    if let Ok(leader) = admin::call(dir, &AdminRequest::Leader).await {
        // Two agents need no connection to each other, so the leader knows better who is missing.
        unreached = NodeStatus::read(&leader).unreached().to_vec();
        answers.extend(leader["peers"].as_array().into_iter().flatten().cloned());
        answers.push(leader);
    }

    let mut nodes = Vec::new();
    for member in &own.members {
        let answer = answers.iter().find(|answer| answer["name"] == member.name).cloned();
        if answer.is_some() || unreached.contains(&member.name) {
            let pid = answer.as_ref().and_then(|answer| answer["pid"].as_i64());
            let server = member.server_id.is_some();
            nodes.push(NodeAnswer { name: member.name.clone(), server, running: None, pid, answer });
        }
    }

    let mut status = ClusterStatus::merge(&own.cluster, &nodes, &|name| nodes.iter().all(|node| node.name != name));
    status.seen_from = Some(own.name);
    Ok(status)
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalNode {
    /// The node's name.
    pub name: String,
    /// Whether the node is part of the control plane.
    pub server: bool,
    /// The node's process ID, if it is running.
    pub pid: Option<i32>,
    /// The node's directory.
    pub dir: PathBuf,
    /// `https://host:port`, servers only.
    pub api_url: Option<String>,
}

impl LocalNode {
    /// Reads the current state of a node of `cluster`.
    pub fn of(cluster: &ClusterDir, node: &ClusterNode) -> Self {
        let dir = cluster.node(&node.name);
        let known = dir.load(&node.name).ok().flatten();

        Self {
            name: node.name.clone(),
            server: node.server,
            pid: running_pid(&dir),
            api_url: known.and_then(|known| known.member.api).map(|api| format!("https://{api}")),
            dir: dir.0,
        }
    }
}

fn running_pid(dir: &NodeDir) -> Option<i32> {
    process::running(dir).ok()?.map(|(pid, _)| pid).filter(|_| !dir.unplugged_file().exists())
}
