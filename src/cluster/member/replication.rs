//! Connects a member to `phalanx_replication`: the node's copies, a server's desk, and the leader's controllers.

use std::any::Any;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use k8s_openapi::api::core::v1::PersistentVolume;
use phalanx_actors::{Backoff, ChildSpec};
use phalanx_local::layout::entries::VOLUMES;
use phalanx_membership::roster::Roster;
use phalanx_node::Agent;
use phalanx_node::eviction::thresholds::{Signal, Threshold, reserve};
use phalanx_objects::Recorder;
use phalanx_replication::leader::{self, Machines, Member};
use phalanx_replication::node::{Copies, Machine};
use phalanx_store::Store;
use phalanx_sys::errors::in_one_line;
use phalanx_transport::{Gate, Transport};

use super::failover::Detector;
use super::server::Server;
use super::tree::task;
use super::{MemberConfig, Shared};

/// Returns the node's copies, and `member/copies`, which drives them.
pub(super) fn copies(member: &Shared, agent: &Arc<Agent>, config: &MemberConfig) -> (Copies, ChildSpec) {
    // In a directory that nodes share, the cleanup of one would release the copies of another, under its running pods.
    let own = member.me.dir.0.join(VOLUMES).canonicalize().ok();
    let directory =
        own.filter(|own| agent.volume_directory().and_then(|used| used.canonicalize().ok()).as_ref() == Some(own));

    let node = Node {
        agent: Arc::downgrade(agent),
        roster: member.roster.clone(),
        directory,
        thresholds: config.eviction.thresholds.clone(),
    };
    let copies = Copies::new(member.name().to_owned(), member.transport.clone(), Arc::new(node));
    (copies.clone(), task("copies", copies, Copies::run).backoff(Backoff::default()))
}

/// Lets nodes read and change the records through this server.
pub(super) fn serve(member: &Shared) {
    let server = member.server.as_ref().map(Arc::downgrade).unwrap_or_default();
    let registry = move || Some(server.upgrade()?.registry());
    phalanx_replication::desk::serve(&member.transport, member.me.takeover.epoch(), registry);
}

/// What the leader's controllers need from this server.
#[derive(Clone)]
pub(super) struct Leader {
    transport: Transport,
    era: u64,
}

impl Leader {
    pub fn of(member: &Shared) -> Self {
        Self { transport: member.transport.clone(), era: member.me.takeover.epoch() }
    }

    pub fn children(&self, detector: &Detector, server: &Arc<Server>, recorder: &Recorder) -> [ChildSpec; 2] {
        let machines = Arc::new(Cluster { detector: detector.clone(), server: server.clone() });
        leader::children(self.transport.clone(), machines, self.era, &detector.registry, recorder, &detector.watches)
    }
}

struct Cluster {
    detector: Detector,
    server: Arc<Server>,
}

impl Machines for Cluster {
    fn members(&self) -> Vec<Member> {
        let raft = self.server.store.status().members;
        let members = self.detector.members.borrow();
        let members = members.iter().map(|member| Member {
            name: member.name.clone(),
            is_server: member.server_id.is_some(),
            is_voter: raft.iter().any(|one| one.voter && Some(one.id) == member.raft_id()),
        });
        members.collect()
    }

    fn has_majority(&self) -> bool {
        self.detector.has_majority()
    }
}

struct Node {
    /// Weak, because the agent holds the transport, which holds this.
    agent: Weak<Agent>,
    roster: Arc<Roster>,
    /// `None` if the node's volumes are outside its own directory.
    directory: Option<PathBuf>,
    thresholds: Vec<Threshold>,
}

impl Node {
    fn agent(&self) -> io::Result<Arc<Agent>> {
        self.agent.upgrade().ok_or_else(|| io::Error::other("the node is stopping"))
    }
}

#[async_trait]
impl Machine for Node {
    fn servers(&self) -> Vec<String> {
        self.roster.servers().borrow().clone()
    }

    fn directory(&self) -> Option<PathBuf> {
        self.directory.clone()
    }

    fn free_bytes(&self, directory: &Path) -> io::Result<u64> {
        let disk = rustix::fs::statvfs(directory)?;
        let total_bytes = disk.f_blocks.saturating_mul(disk.f_frsize);
        let is_nodes_disk =
            rustix::fs::stat(directory)?.st_dev == rustix::fs::stat(self.agent()?.layout().root())?.st_dev;

        let signals = [Signal::NodefsAvailable, Signal::ImagefsAvailable];
        let reserved_bytes = if is_nodes_disk { reserve(&self.thresholds, &signals, total_bytes) } else { 0 };
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(reserved_bytes))
    }

    async fn guard_ports(&self) -> io::Result<()> {
        let lacks = |what: &str| Err(io::Error::new(io::ErrorKind::Unsupported, what));
        if !nix::unistd::geteuid().is_root() || phalanx_sys::is_rootless() {
            return lacks("the node does not run as root");
        }
        let Some(isolated) = self.agent()?.isolated() else { return lacks("the node does not isolate its pods") };
        if isolated.network.plugins {
            return lacks("the node uses CNI plugins (--cni) instead of the built-in pod network");
        }
        if self.directory.is_none() {
            return lacks("the node's volumes are outside its directory; start it with --own-volume-directory");
        }

        // The address and the rules are part of every pod network, and are repaired with it.
        isolated.interfaces().await.map(drop).map_err(|error| io::Error::other(in_one_line(&error)))
    }

    fn is_used(&self, namespace: &str, claim: &str) -> bool {
        self.agent.upgrade().is_none_or(|agent| agent.uses_claim(namespace, claim))
    }

    async fn kill_users(&self, namespace: &str, claim: &str) -> io::Result<Box<dyn Any + Send>> {
        Ok(Box::new(self.agent()?.kill_claim_users(namespace, claim).await?))
    }

    fn mounted(&self, namespace: &str, claim: &str) {
        if let Some(agent) = self.agent.upgrade() {
            agent.retry_claim_users(namespace, claim);
        }
    }

    fn keep_deleted(&self, volume: &PersistentVolume) -> io::Result<()> {
        self.agent()?.keep_replicated_data(volume)
    }
}
