//! When a cluster counts as upgraded, and which shards an outdated host gets.

use phalanx_store::{Store, Txn};

use super::world::{TIMEOUT, World, until};
use crate::placement::{Change, Placement};
use crate::records::{self, EPOCH_KEY, HostRecord};
use crate::table::KindSpec;
use crate::upgrade::{Upgrade, take_over};
use crate::wire::{COORDINATOR_PATH, Renew};

fn host() -> HostRecord {
    let kinds = vec![KindSpec { kind: "sharded.cart".into(), shards: 2, version: 1 }];
    HostRecord { incarnation: 1, serial: 0, lease_ms: 1_000, kinds }
}

/// Returns the owners of two shards, if the node `old` is outdated.
fn owners(nodes: &[&str], is_first: bool) -> Vec<String> {
    let mut placement = Placement::default();
    placement.apply(Change::Upgrade(Upgrade { outdated: ["old".to_owned()].into(), is_first }), 1, 0);
    placement.apply(Change::AddKind(host().kinds.remove(0)), 2, 0);
    for (session, node) in (3..).zip(nodes) {
        placement.apply(Change::Open((*node).to_owned(), host()), session, 0);
        placement.open(node, host(), false, 0);
    }

    for change in placement.plan(0) {
        placement.apply(change, 9, 0);
    }
    placement.table().assignments().map(|(.., owner)| owner.node.clone()).collect()
}

async fn stored(world: &World) -> Upgrade {
    let mut placement = Placement::default();
    for (change, revision) in records::read(&world.store).await.expect("read") {
        placement.apply(change, revision, 0);
    }
    placement.upgrade().clone()
}

#[test]
fn after_the_upgrade_an_outdated_host_gets_entities_only_if_there_is_no_other() {
    assert_eq!(owners(&["new", "old"], true), ["new", "old"]);
    assert_eq!(owners(&["new", "old"], false), ["new", "new"]);
    assert_eq!(owners(&["old"], false), ["old", "old"]);
}

#[tokio::test]
async fn a_new_cluster_is_upgraded_except_while_it_has_an_outdated_node() {
    let mut world = World::new().await;
    let node = world.node("a", |_| ()).await;
    assert!(node.actors.table().is_upgraded);

    let outsider = world.caller("outsider").await;
    let reply = outsider.transport.ask("server", COORDINATOR_PATH, &Renew::default(), TIMEOUT).await;
    assert!(reply.expect("sent").is_err());

    // This node has no session, like one that is restarting.
    for is_upgraded in [false, true] {
        let renew = Renew { is_upgraded, ..Renew::default() };
        let _ = world.transports[0].ask("server", COORDINATOR_PATH, &renew, TIMEOUT).await.expect("sent");

        until(|| node.actors.table().is_upgraded == is_upgraded).await;
        assert_eq!(stored(&world).await.outdated.len(), usize::from(!is_upgraded));
    }

    take_over(&world.store).await.expect("read");
    assert_eq!(stored(&world).await, Upgrade::default(), "the next leader continues with the list");
    world.end().await;
}

#[tokio::test]
async fn after_an_earlier_coordinator_each_node_must_be_upgraded_or_removed() {
    let mut world = World::new().await;
    let mut txn = Txn::put(EPOCH_KEY, "");
    txn.success.extend(["b", "outsider"].map(|node| records::op(&Change::Open(node.into(), host()))));
    world.store.txn(txn).await.expect("written");

    take_over(&world.store).await.expect("written");
    let outdated = ["b", "outsider", "s1"].map(str::to_owned).into();
    assert_eq!(stored(&world).await, Upgrade { outdated, is_first: true });

    let node = world.node("a", |_| ()).await;
    until(|| node.actors.table().hosts.len() == 1).await;
    assert!(!node.actors.table().is_upgraded);

    let _upgraded = world.node("b", |_| ()).await;
    until(|| node.actors.table().is_upgraded).await;
    assert_eq!(stored(&world).await, Upgrade::default());
    world.end().await;
}
