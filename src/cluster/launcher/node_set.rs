//! What the nodes of one directory have in common, whether each is a process (`local`) or all live in this one (`embedded`): how many
//! there may be, who starts and stops before whom, and what becomes of a first start that fails.
//!
//! Must never know how a node is started. Called by both.

use std::fs::File;

use crate::layout::{ClusterDir, ClusterFile, ClusterNode, LayoutError, NodeDir};

/// Most nodes: each has several threads.
pub const NODES_MAX: u32 = 64;
/// Most servers: Raft gains nothing from more.
pub const SERVERS_MAX: u32 = 7;

/// A cluster that cannot be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Impossible {
    /// So many nodes.
    Nodes,
    /// So many servers; at most this many.
    Servers { most: u32 },
}

/// The nodes of a new cluster, the servers first.
pub fn plan(nodes: u32, servers: u32) -> Result<Vec<ClusterNode>, Impossible> {
    let most = nodes.min(SERVERS_MAX);
    match (nodes, servers) {
        (0, _) => Err(Impossible::Nodes),
        (nodes, _) if nodes > NODES_MAX => Err(Impossible::Nodes),
        (_, servers) if servers == 0 || servers > most => Err(Impossible::Servers { most }),
        _ => Ok((1..=nodes).map(|i| ClusterNode { name: format!("n{i}"), server: i <= servers }).collect()),
    }
}

/// A directory whose cluster is being started by this process.
pub struct Turn {
    dir: ClusterDir,
    /// The cluster that was there.
    pub resumed: Option<ClusterFile>,
    /// What the first start of a cluster has left that was broken off.
    pub left: Option<ClusterFile>,
    lock: File,
}

impl Turn {
    /// Takes a directory that exists; `None` while another process has it. That of a restored server is refused before its first start: people would
    /// take the empty cluster that begins there for theirs, and their data for lost.
    pub fn take(dir: &ClusterDir) -> Result<Option<Self>, LayoutError> {
        if dir.load()?.is_none() && !NodeDir(dir.0.clone()).agent().exists() {
            dir.refuse_member()?;
        }
        let Some(lock) = dir.lock()? else { return Ok(None) };
        let resumed = dir.load()?;
        let left = if resumed.is_some() { None } else { dir.begun()? };
        Ok(Some(Self { dir: dir.clone(), resumed, left, lock }))
    }

    /// Makes room for a new cluster: what was left, and runs no more, has none to return to.
    pub fn clear(&mut self) -> Result<(), LayoutError> {
        let mut left = self.left.take().into_iter().flat_map(|left| left.nodes);
        left.try_for_each(|node| self.dir.node(&node.name).forget_member())
    }

    /// Its directory stays taken for as long as this is held.
    pub fn into_lock(self) -> File {
        self.lock
    }
}

/// Who starts at once, one group after the other: the first node of a new cluster lets in the others, and the servers of one that
/// is resumed need each other.
pub fn starts<N>(nodes: &[N], new: bool) -> [&[N]; 2] {
    let (first, rest) = nodes.split_at(nodes.len().min(usize::from(new)));
    [first, rest]
}

/// Who stops at once, one group after the other: agents tell a server how their pods end.
pub fn stops<N>(nodes: impl IntoIterator<Item = N>, is_server: impl Fn(&N) -> bool) -> [Vec<N>; 2] {
    let (servers, agents) = nodes.into_iter().partition(is_server);
    [agents, servers]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::FORMAT;
    use crate::member::containers::DefaultRuntime;
    use phalanx_network::ingress::IngressPorts;

    #[test]
    fn servers_come_first_and_go_last() {
        let nodes = plan(5, 3).expect("planned");
        let names = |nodes: &[ClusterNode]| nodes.iter().map(|n| n.name.clone()).collect::<Vec<_>>().join(" ");
        assert_eq!(starts(&nodes, true).map(names), ["n1", "n2 n3 n4 n5"]);
        assert_eq!(starts(&nodes, false).map(names), ["", "n1 n2 n3 n4 n5"]);
        assert_eq!(stops(nodes, |n| n.server).map(|group| names(&group)), ["n4 n5", "n1 n2 n3"]);
    }

    #[test]
    fn what_cannot_be_says_what_can() {
        assert_eq!(plan(0, 1), Err(Impossible::Nodes));
        assert_eq!(plan(65, 1), Err(Impossible::Nodes));
        assert_eq!(plan(2, 3), Err(Impossible::Servers { most: 2 }));
        assert_eq!(plan(9, 0), Err(Impossible::Servers { most: 7 }));
    }

    #[test]
    fn a_first_start_that_was_broken_off_leaves_room_and_a_cluster_that_began_is_kept() {
        let place = tempfile::tempdir().expect("tempdir");
        let dir = ClusterDir(place.path().into());
        let file = |nodes| ClusterFile {
            format: FORMAT,
            cluster: "c".into(),
            api: None,
            runtime: DefaultRuntime::Process,
            network: None,
            ingress: IngressPorts::Off,
            kubelet_port: None,
            traces: None,
            nodes: plan(nodes, 1).expect("planned"),
        };
        let take = || Turn::take(&dir).expect("readable");
        let store = dir.node("n1").store();

        let turn = take().expect("free");
        assert!(take().is_none(), "one at a time");
        dir.begin(&file(3)).expect("begun");
        std::fs::create_dir_all(&store).expect("made");
        drop(turn);
        let mut turn = take().expect("free again");
        assert_eq!((turn.resumed.as_ref(), turn.left.as_ref()), (None, Some(&file(3))));
        turn.clear().expect("cleared");
        assert!(!store.exists());
        dir.begin(&file(1)).expect("begun anew");

        std::fs::create_dir_all(&store).expect("made");
        dir.save(&file(1)).expect("it is a cluster now");
        drop(turn);
        let turn = take().expect("free again");
        assert_eq!((turn.resumed, turn.left), (Some(file(1)), None));
        // Without its file nobody can say whose the nodes are, so none is thrown away.
        std::fs::remove_file(dir.cluster_file()).expect("lost");
        dir.begin(&file(1)).expect("nothing is recorded");
        drop(turn.lock);
        assert_eq!(take().expect("free again").left, None);
    }
}
