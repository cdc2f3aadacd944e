//! After the last fault, the cluster converges within a bounded time: every server accepts writes and has the same
//! state, nodes hold their leases or rest, and each workload runs exactly its pods. The servers then tolerate the loss of their
//! leader.

use std::time::Duration;

use phalanx_store::{Consistency, KeyValue, RangeRequest, ServerId, Store, Txn};
use tokio::time::{Instant, sleep, timeout_at};

use crate::world::World;

/// The time limit after the last fault, in virtual time. An election takes under a second, and a redial several
/// seconds.
const CALM_MAX: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(10);

/// Waits until every server has accepted a write.
pub async fn take_writes(world: &World, key: &str) -> Result<(), String> {
    let deadline = Instant::now() + CALM_MAX;
    for (id, store) in world.servers.running() {
        let mut last = "no response".to_owned();
        while let Ok(answer) = timeout_at(deadline, store.txn(Txn::put(key, id.to_string()))).await {
            let Err(error) = answer else {
                last.clear();
                break;
            };
            last = error.to_string();
            sleep(PAUSE).await;
        }
        if !last.is_empty() {
            return Err(format!(
                "the cluster converges: server {id} accepts no writes {CALM_MAX:?} after the last fault: {last}"
            ));
        }
    }
    Ok(())
}

/// Crashes the leader, and waits until each other server has accepted a write.
pub async fn lose_leader(world: &World) -> Result<(), String> {
    // With a damaged server, the quorum may have no spare.
    if world.servers.is_one_spoiled() {
        return Ok(());
    }
    if let Some((id, _)) = world.servers.running().into_iter().find(|(_, store)| store.is_heard()) {
        world.log(format_args!("server {id} crashes; the others must keep accepting writes"));
        world.crash(id).await;
    }
    take_writes(world, "without the leader").await
}

/// Waits until each machine holds its lease or rests, and each workload runs exactly its pods. Does nothing without
/// nodes.
pub async fn run_pods(world: &World) -> Result<(), String> {
    let Some(nodes) = &world.nodes else { return Ok(()) };
    let deadline = Instant::now() + CALM_MAX;
    loop {
        match nodes.cluster.unsettled() {
            None => return Ok(()),
            Some(what) if Instant::now() >= deadline => {
                return Err(format!("the cluster converges: after {CALM_MAX:?} without faults, {what}"));
            }
            Some(_) => sleep(PAUSE).await,
        }
    }
}

/// Waits until all servers have the same state, and returns each one's. There must be no concurrent writes.
pub async fn agree(world: &World) -> Result<Vec<(ServerId, Vec<KeyValue>)>, String> {
    let deadline = Instant::now() + CALM_MAX;
    loop {
        let (mut revisions, mut found) = (Vec::new(), Vec::new());
        for (id, store) in world.servers.running() {
            let all = store.range(RangeRequest::prefix(""), Consistency::Local).await;
            let all = all.map_err(|error| format!("the cluster converges: server {id} cannot be read: {error}"))?;
            revisions.push((id, all.revision));
            found.push((id, all.kvs));
        }
        let is_same = revisions.windows(2).all(|pair| pair[0].1 == pair[1].1);
        if is_same && found.windows(2).all(|pair| pair[0].1 == pair[1].1) {
            return Ok(found);
        }
        if Instant::now() >= deadline {
            let what = if is_same { "differ at the same revision" } else { "are at different revisions" };
            return Err(format!(
                "the cluster converges: {CALM_MAX:?} after the last write, servers {what}: {revisions:?}"
            ));
        }
        sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Plan;
    use crate::servers::WITNESS;

    #[tokio::test(start_paused = true)]
    async fn two_servers_go_on_without_their_leader_only_where_a_witness_votes() {
        for votes in [true, false] {
            let world = World::new(&Plan::new(1, Duration::ZERO)).unwrap();
            crate::found(&world, 2).await.unwrap();
            crate::join(&world, WITNESS).await.unwrap();
            take_writes(&world, "before").await.unwrap();
            if !votes {
                world.crash(WITNESS).await;
            }
            let lost = lose_leader(&world).await;
            assert_eq!(lost.is_ok(), votes, "{lost:?}");
            world.end().await;
        }
    }
}
