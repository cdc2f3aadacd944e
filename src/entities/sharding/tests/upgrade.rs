//! What the hosts and the coordinator of 0.1.12 need from this version.

use std::collections::BTreeSet;

use phalanx_store::{Consistency, Store, Txn};
use serde::Serialize;

use super::world::{TIMEOUT, World};
use crate::records::{self, EPOCH_KEY};
use crate::storage::OutboxBatch;
use crate::wire::COORDINATOR_PATH;

#[tokio::test]
async fn outbox_records_are_announced_whatever_an_earlier_coordinator_has_stored() {
    #[derive(Serialize)]
    struct Upgrade {
        outdated: BTreeSet<&'static str>,
        is_first: bool,
    }

    let mut world = World::new().await;
    let upgrade = records::encode(&Upgrade { outdated: ["a", "gone"].into(), is_first: true });
    world.store.txn(Txn::put("/phalanx/actors/upgrade", upgrade)).await.expect("written");
    world.store.txn(Txn::put(EPOCH_KEY, "")).await.expect("written");

    let node = world.node("a", |_| ()).await;
    assert!(node.actors.table().is_upgraded);

    let (epoch, _) = world.store.get(EPOCH_KEY, Consistency::Linearizable).await.expect("read");
    assert_eq!(epoch.expect("an epoch").value, "outboxes");

    let probe = OutboxBatch::default();
    assert!(node.transport.ask("server", COORDINATOR_PATH, &probe, TIMEOUT).await.is_ok());
    world.end().await;
}
