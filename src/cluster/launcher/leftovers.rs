//! Cleans up the containers, mounts and network state that a stopped node left on its machine.
//!
//! Handles nodes of `up` and standalone servers and agents, and reports whatever it cannot remove. Never touches a
//! running node.
use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use phalanx_sys::errors::in_one_line;
use phalanx_sys::files::FileError;

use super::processes;
use super::{LocalCluster, LocalError};
use crate::isolated;
use phalanx_local::layout::{ClusterDir, LayoutError, NodeDir, NodeFile};
use phalanx_local::process;
use phalanx_node::has_isolated;
use phalanx_node::volumes::remove_tree;

/// A stopped standalone member (`phalanx server` or `phalanx agent`), whose containers may still be running.
#[derive(Debug)]
pub struct Ended {
    dir: NodeDir,
    node: NodeFile,
}

impl Ended {
    /// Finds the member in `dir`. Returns `None` if there is none, if it is running, or if `up` created it.
    pub fn find(dir: &Path) -> Option<Self> {
        let dir = NodeDir(dir.into());
        let node = dir.known().ok()??;
        let is_standalone = !dir.is_of_local_cluster() && matches!(ClusterDir(dir.0.clone()).load(), Ok(None));
        let has_ended = matches!(process::running(&dir), Ok(None));
        (is_standalone && has_ended).then_some(Self { dir, node })
    }

    /// Returns the member's name.
    pub fn name(&self) -> &str {
        &self.node.member.name
    }

    /// Kills the member's containers, and removes its mounts and network state. Its next start recreates its pods.
    pub async fn clear(&self) -> Result<(), LocalError> {
        let agent = self.dir.agent();
        if let Err(source) = std::fs::read_dir(&agent)
            && source.kind() == ErrorKind::PermissionDenied
        {
            return Err(LayoutError::from(FileError { verb: "clear", path: agent, source }).into());
        }
        processes::kill_node(None, &self.dir.0);
        match has_isolated(&agent) {
            true => clean_up(&self.dir, &self.node, &self.dir.0).await,
            false => Ok(()),
        }
    }
}

impl LocalCluster {
    /// Removes the pod state that an incomplete `rm -r` has left. With it, a new node would pass for one of an earlier
    /// version, and keep that version's defaults.
    pub(super) async fn clear_remains(&self) -> Result<(), LocalError> {
        for dir in self.file.nodes.iter().map(|node| self.dir.node(&node.name)) {
            // A link or a mounted disk was put there on purpose.
            let device = |path: &Path| path.symlink_metadata().ok().filter(Metadata::is_dir).map(|meta| meta.dev());
            let has_remains = device(&dir.agent()).is_some_and(|own| Some(own) == device(&dir.0));
            if !has_remains || dir.node_file().exists() {
                continue;
            }

            let agent = dir.agent();
            let removed = phalanx_sys::spawn_blocking(move || remove_tree(&agent.canonicalize()?)).await;
            if let Ok(Err(source)) = removed {
                return Err(LayoutError::from(FileError { verb: "remove", path: dir.agent(), source }).into());
            }
        }
        Ok(())
    }

    /// Removes a former member from `cluster.json`, even if its cleanup (`ended`) was incomplete. Otherwise the next
    /// `up` would fail on a node that the cluster rejects.
    pub(super) fn remove_from_file(&mut self, name: &str, ended: Result<(), LocalError>) -> Result<(), LocalError> {
        let remains = match ended {
            Err(LocalError::Left { why, .. }) => Some(why),
            ended => {
                ended?;
                None
            }
        };
        self.file.nodes.retain(|node| node.name != name);
        self.dir.save(&self.file)?;
        let Some(why) = remains else { return Ok(()) };
        Err(LocalError::Other(format!(
            "{name} has left the cluster, but its cleanup on this machine is incomplete: {why}; a reboot removes the rest"
        )))
    }

    /// Removes stopped nodes from `cluster.json` after a recovery. Kills their containers first, because their pods
    /// will be replaced and nothing would find them later.
    pub async fn give_up(&mut self, names: &[String]) -> Result<(), LayoutError> {
        for name in names.iter().filter(|name| self.node(name).is_ok()) {
            self.kill_processes(name);
            // The next agent cleans up whatever fails here.
            let _ = self.forget(name).await;
        }
        self.file.nodes.retain(|node| !names.contains(&node.name));
        self.dir.save(&self.file)
    }
}

/// Releases a node's replicated volumes, and removes its network state and pod mounts. `place` is the directory to pass
/// to `phalanx down`, for the error message.
pub(super) async fn clean_up(dir: &NodeDir, node: &NodeFile, place: &Path) -> Result<(), LocalError> {
    let released = isolated::release_copies(dir).await;
    let mut result = isolated::forget(&dir.0, node).await;
    if result.is_err() {
        // Retry once: nodes that stop concurrently race to remove shared state.
        result = isolated::forget(&dir.0, node).await;
    }
    let Err(why) = released.and(result) else { return Ok(()) };
    let (name, why) = (node.member.name.clone(), in_one_line(&*why));
    if !has_isolated(&dir.agent()) {
        // Without privileges, the node cannot have changed the network either.
        tracing::info!(node = name, why, "skipping the cleanup of a node that never isolated a pod");
        return Ok(());
    }
    Err(LocalError::Left { node: name, why, dir: place.to_owned() })
}

#[cfg(test)]
mod tests {
    use phalanx_local::layout::FORMAT;
    use phalanx_local::process::record_running;
    use phalanx_network::ClusterNetwork;
    use phalanx_security::join::MemberRecord;

    use super::super::{UpOptions, plan};
    use super::*;
    use crate::fake_shim::FakeShim;

    #[test]
    fn a_removed_node_is_not_restarted_even_if_leftovers_remain() {
        let place = tempfile::tempdir().expect("tempdir");
        let dir = place.path().to_owned();
        let planned = plan(&UpOptions::of_processes(dir.clone(), "c", 2, 1)).expect("planned");
        ClusterDir(dir.clone()).save(&planned).expect("saved");
        let known = || LocalCluster::open(&dir).expect("a cluster");
        let left = LocalError::Left { node: "n2".into(), why: "it is in use".into(), dir: dir.clone() };
        let error = known().remove_from_file("n2", Err(left)).expect_err("the cleanup is incomplete").to_string();
        assert!(error.contains(": it is in use; "), "{error}");
        assert_eq!(known().nodes().into_iter().map(|node| node.name).collect::<Vec<_>>(), ["n1"]);
        assert!(known().remove_from_file("n1", Err(LocalError::Other("it runs".into()))).is_err());
        assert_eq!(known().nodes().len(), 1, "a node that could not be stopped stays in the file");
    }

    #[tokio::test]
    async fn leftover_processes_of_a_standalone_node_are_killed_once_it_has_stopped() {
        let place = tempfile::tempdir().expect("tempdir");
        let dir = NodeDir(place.path().join("nodes/one"));
        std::fs::create_dir_all(dir.agent()).expect("made");
        assert!(Ended::find(&dir.0).is_none(), "the directory has no node");
        let member = MemberRecord { name: "w1".into(), index: 1, agent: true, ..MemberRecord::default() };
        let (cluster_id, cluster, network) = ("a".to_owned(), "c".to_owned(), ClusterNetwork::default());
        dir.save(&NodeFile { format: FORMAT, cluster_id, cluster, network, member }).expect("saved");
        record_running(&dir).expect("written");
        assert!(Ended::find(&dir.0).is_none(), "it runs");
        std::fs::remove_file(dir.run_file()).expect("removed");

        let cluster = ClusterDir(place.path().to_owned());
        cluster.save(&plan(&UpOptions::of_processes(cluster.0.clone(), "c", 1, 1)).expect("planned")).expect("saved");
        assert!(Ended::find(&dir.0).is_none(), "it belongs to the cluster of `up`");
        std::fs::remove_file(cluster.cluster_file()).expect("removed");

        let mut shim = FakeShim::start(&dir);
        let ended = Ended::find(&dir.0).expect("a stopped node");
        assert_eq!(ended.name(), "w1");
        let cleared = ended.clear().await;
        assert!(shim.was_killed());
        assert!(cleared.is_ok(), "{cleared:?}");
    }
}
