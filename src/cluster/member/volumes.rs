//! Connects a member to `phalanx_volumes`: the node's worker, and the leader's controller.

use std::any::Any;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use phalanx_api::volume_data::DEFAULT_DIRECTORY;
use phalanx_node::Agent;
use phalanx_node::eviction::thresholds::{Signal, Threshold};
use phalanx_node::streams::PodRef;
use phalanx_runtime::ExecRequest;
use phalanx_transport::Gate;
use phalanx_volumes::leader::Cluster;
use phalanx_volumes::worker::{self, Execution, Machine, Reserve};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{MemberConfig, Shared};
use crate::layout::{self, LayoutError, NodeDir};
use crate::membership::roster::{Roster, is_among};

/// What stays free on a disk that has only volumes, unless that is more than a twentieth of it.
const RESERVE_BYTES: u64 = 1 << 30;
/// How much of a backup command's output is kept for its error message.
const OUTPUT_BYTES: usize = 500;

/// Returns the directory of the node's new volumes. Must be called before the agent's directory is created: a node
/// that has one but no record is from a version that always used the default, where a disk may be mounted for them.
/// It keeps the default unless it may not write there. Existing volumes have their own paths, and stay.
pub(super) fn directory(dir: &NodeDir, is_own_process: bool) -> Result<PathBuf, LayoutError> {
    let nearest = Path::new(DEFAULT_DIRECTORY).ancestors().find(|path| path.exists());
    let is_denied = nearest.is_some_and(|path| access(path, Access::WRITE_OK) == Err(Errno::ACCESS));
    choose(dir, is_own_process, is_denied)
}

fn choose(dir: &NodeDir, is_own_process: bool, is_default_denied: bool) -> Result<PathBuf, LayoutError> {
    let file = dir.0.join("volume-directory.json");
    let recorded: Option<bool> = layout::load(&file)?;
    let is_own = recorded.unwrap_or_else(|| is_own_process && (is_default_denied || !dir.agent().exists()));
    if !is_own {
        return Ok(DEFAULT_DIRECTORY.into());
    }
    if recorded.is_none() {
        layout::save(&file, &true)?;
    }

    // Backup tools can mount it only if it exists. If this fails, the first volume reports why.
    let own = dir.0.join("volumes");
    let _ = DirBuilder::new().mode(0o700).create(&own);

    // The API rejects a volume's path with `..`.
    let has_parent_step = own.components().any(|part| part == Component::ParentDir);
    let whole = if has_parent_step { own.canonicalize() } else { std::path::absolute(&own) };
    Ok(whole.unwrap_or(own))
}

/// Lets the leader run jobs on this node.
pub(super) fn serve(member: &Shared, agent: &Arc<Agent>, config: &MemberConfig) {
    let node = Node {
        agent: Arc::downgrade(agent),
        roster: member.roster.clone(),
        thresholds: config.eviction.thresholds.clone(),
    };
    worker::serve(&member.transport, agent.layout().root().to_owned(), Arc::new(node));
}

/// What the leader's controller needs from this server.
pub(super) fn cluster(member: &Shared) -> Cluster {
    Cluster::new(member.transport.clone(), crate::backup::volumes::vaults(member), member.me.takeover.epoch())
}

struct Node {
    /// Weak, because the agent holds the transport, which holds this.
    agent: Weak<Agent>,
    roster: Arc<Roster>,
    thresholds: Vec<Threshold>,
}

impl Node {
    fn agent(&self) -> io::Result<Arc<Agent>> {
        self.agent.upgrade().ok_or_else(|| io::Error::other("the node is stopping"))
    }
}

#[async_trait]
impl Machine for Node {
    fn is_server(&self, node: &str) -> bool {
        is_among(&self.roster.servers(), node)
    }

    fn connect(&self, node: &str) {
        self.roster.connect(node);
    }

    fn is_used(&self, namespace: &str, claim: &str) -> bool {
        self.agent.upgrade().is_none_or(|agent| agent.uses_claim(namespace, claim))
    }

    fn reserve(&self, directory: &Path) -> io::Result<Reserve> {
        // Within a directory that has a quota, the sizes are those of the quota.
        let directory = directory.parent().unwrap_or(directory);
        let disk = rustix::fs::statvfs(directory)?;
        let total_bytes = disk.f_blocks.saturating_mul(disk.f_frsize);
        let margin_bytes = RESERVE_BYTES.min(total_bytes / 20);
        if fs::metadata(directory)?.dev() != fs::metadata(self.agent()?.layout().root())?.dev() {
            return Ok(Reserve { eviction_bytes: 0, margin_bytes });
        }

        let is_of_disk = |one: &&Threshold| matches!(one.signal, Signal::NodefsAvailable | Signal::ImagefsAvailable);
        let evicting = self.thresholds.iter().filter(is_of_disk).map(|one| one.value.of(total_bytes)).max();
        Ok(Reserve { eviction_bytes: evicting.unwrap_or(0), margin_bytes })
    }

    fn check_image(&self, image: &str) -> io::Result<()> {
        let Some(isolated) = self.agent()?.isolated() else { return Ok(()) };
        phalanx_image::configuration::check_name(isolated.images.dir(), image).map_err(io::Error::other)
    }

    fn adopt(&self, directory: &Path, capacity_bytes: u64) -> io::Result<()> {
        self.agent()?.adopt_claim_directory(directory, capacity_bytes)
    }

    fn remove(&self, directory: &Path) -> io::Result<()> {
        self.agent()?.remove_claim_directory(directory)
    }

    async fn execute(&self, execution: &Execution) -> io::Result<(i32, String)> {
        let Execution { namespace, pod, uid, container, command } = execution.clone();
        let pod = PodRef { namespace, name: pod, uid };
        let command = vec!["sh".to_owned(), "-c".to_owned(), command];
        let request = ExecRequest { command, tty: false, stdin: false, size: None };
        let mut session = self.agent()?.open_exec(&pod, &container, request).await.map_err(io::Error::other)?;

        // Standard output is not reported, because it may be the dump itself.
        let (_, errors, status) = tokio::join!(
            last_output(session.stdout.take()),
            last_output(session.stderr.take()),
            session.control.wait()
        );
        Ok((status.code, errors))
    }

    async fn pause(&self, namespace: &str, claim: &str) -> io::Result<Box<dyn Any + Send>> {
        Ok(Box::new(self.agent()?.pause_claim(namespace, claim).await.map_err(io::Error::other)?))
    }
}

/// Reads a stream to its end, and returns the last of it.
async fn last_output(stream: Option<impl AsyncRead + Unpin>) -> String {
    let Some(mut stream) = stream else { return String::new() };
    let mut last = Vec::new();
    let mut piece = vec![0; 8 << 10];
    while let Ok(read @ 1..) = stream.read(&mut piece).await {
        last.extend_from_slice(&piece[..read]);
        last.drain(..last.len().saturating_sub(OUTPUT_BYTES));
    }

    String::from_utf8_lossy(&last).trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_keeps_volumes_in_its_own_directory_if_it_is_new_or_cannot_use_the_default() {
        let directory = |dir: &NodeDir, is_own_process| choose(dir, is_own_process, false);
        let place = tempfile::tempdir().unwrap();
        let node = |name: &str| {
            fs::create_dir(place.path().join(name)).unwrap();
            NodeDir(place.path().join(name))
        };
        let [new, upgraded, embedded] = ["new", "upgraded", "embedded"].map(node);
        fs::create_dir(upgraded.agent()).unwrap();

        assert_eq!(directory(&new, true).unwrap(), new.0.join("volumes"));
        fs::create_dir(new.agent()).unwrap();
        assert_eq!(directory(&new, true).unwrap(), new.0.join("volumes"));
        assert_eq!(directory(&upgraded, true).unwrap(), Path::new(DEFAULT_DIRECTORY));
        assert_eq!(directory(&embedded, false).unwrap(), Path::new(DEFAULT_DIRECTORY));
        assert_eq!(
            directory(&NodeDir(new.0.join("../new")), true).unwrap(),
            new.0.join("volumes").canonicalize().unwrap()
        );
        assert_eq!(choose(&upgraded, true, true).unwrap(), upgraded.0.join("volumes"));
    }
}
