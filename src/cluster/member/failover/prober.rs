//! Probes overdue nodes and their pods, because a silent agent is not a dead machine. Each node has one task, which
//! records what answers. [`phalanx_failover::replies`] interprets that record.
//!
//! Probing starts when a heartbeat is late, so the result is known when the node's timeout expires. Nothing waits for a
//! probe: a pod without an answer loses its traffic as soon as its node is suspect.

mod node;
mod sockets;
mod targets;

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_failover::taints::{is_not_ready, is_silent};
use phalanx_objects::InformerEvent;
use tokio::time::sleep;
use tokio_stream::{StreamExt, StreamMap};

use self::node::Probes;
pub(crate) use self::sockets::range_answers;
use self::targets::{SlicesByNode, targets};
use super::Detector;

/// Most late nodes answer the leader's ping within this time, and their pods are then left alone.
const GRACE: Duration = Duration::from_millis(15);
/// How often the state of the nodes is read while any is probed, and while none is.
const BUSY_POLL: Duration = Duration::from_millis(50);
const IDLE_POLL: Duration = Duration::from_secs(1);
/// These two bound the open sockets. Each applies once to the pods that may keep their traffic, and once to single
/// replicas. Further pods lose their traffic, and the single replicas of further nodes wait for their turn.
const NODES_MAX: usize = 16;
const PODS_MAX: usize = 128;

/// Keeps the answers and the single replicas of the controllers' watches current. Never returns.
pub(super) async fn run(detector: Detector) {
    let slices = Mutex::new(SlicesByNode::default());
    let mut events = detector.watches.endpoint_slices.subscribe();
    // A node's targets are found only once, so the caches must be complete.
    while let Some(event) = events.recv().await.filter(|event| !matches!(event, InformerEvent::Resynced)) {
        slices.lock().follow(&event);
    }

    let index = async {
        while let Some(event) = events.recv().await {
            slices.lock().follow(&event);
        }
    };
    tokio::join!(index, probe_overdue(&detector, &slices));
}

async fn probe_overdue(detector: &Detector, slices: &Mutex<SlicesByNode>) {
    let Detector { leases, watches, .. } = detector;
    watches.pods.informer().synced().await;
    watches.nodes.informer().synced().await;

    let mut probing = StreamMap::new();
    loop {
        let running: BTreeSet<String> = probing.keys().cloned().collect();
        let due = due(detector, &running);
        for node in running.difference(&due) {
            probing.remove(node);
        }
        for node in due.difference(&running) {
            let served = targets(watches, node, slices.lock().of(node));
            probing.insert(node.clone(), Box::pin(futures::stream::once(Probes::new(node, detector).run(served))));
        }

        let is_idle = probing.is_empty();
        let poll = if is_idle { IDLE_POLL } else { BUSY_POLL };
        tokio::select! {
            () = leases.node_became_overdue() => sleep(GRACE).await,
            () = watches.singles.until_wanted(), if is_idle => {}
            () = sleep(poll) => {}
            Some(_) = probing.next() => {}
        }
    }
}

/// The nodes to probe. Those that are `running` come first.
fn due(detector: &Detector, running: &BTreeSet<String>) -> BTreeSet<String> {
    let Detector { leases, watches, .. } = detector;
    let overdue = leases.overdue();

    // A returning node is probed until its return is stored, or its pods would lose their traffic in between.
    let may_serve = |name: &&String| {
        let node = watches.nodes.informer().get(name);
        node.is_some_and(|node| !is_not_ready(&node) && (is_silent(&node) || overdue.contains(name)))
    };
    let new = overdue.iter().filter(|name| !running.contains(*name));
    let serving = running.iter().chain(new).filter(may_serve).take(NODES_MAX).cloned();

    let mut with_singles = watches.singles.nodes();
    with_singles.sort_by_key(|name| !running.contains(name));
    serving.chain(with_singles.into_iter().take(NODES_MAX)).collect()
}
