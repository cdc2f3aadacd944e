//! Which nodes run a version without outbox records. Such a host refuses an entity that has any, and such a server
//! cannot read or write them.
//!
//! A node is *outdated* from when it is seen with such a version until it is seen with a later one, or is removed. The
//! list is stored, so neither a restart nor a new leader changes it. An earlier coordinator keeps no list, so after one
//! all nodes begin as outdated.
//!
//! Hosts report their version with each renewal. A server need not have a host, so the coordinator probes the servers.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use phalanx_store::{Compare, Consistency, Member, Store, Txn, is_witness};
use phalanx_transport::{AskError, Transport};
use serde::{Deserialize, Serialize};

use crate::placement::Change;
use crate::records::{self, EPOCH_KEY, RecordError, UPGRADE_KEY};
use crate::storage::OutboxBatch;
use crate::wire::COORDINATOR_PATH;

/// The value of [`EPOCH_KEY`]. Earlier coordinators leave it empty.
pub(crate) const EPOCH_VALUE: &str = "outboxes";
/// The delay between two probes of the servers, and the timeout of one.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The progress of the cluster's upgrade. The default is that of a new cluster. Pure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Upgrade {
    pub outdated: BTreeSet<String>,
    /// It has never been complete, so no entity has outbox records.
    pub is_first: bool,
}

impl Upgrade {
    /// Notes the version of a node, and returns whether that is news. A removed node counts as upgraded.
    pub fn note(&mut self, node: &str, is_upgraded: bool) -> bool {
        let is_news = if is_upgraded { self.outdated.remove(node) } else { self.outdated.insert(node.to_owned()) };
        self.is_first &= !self.is_complete();
        is_news
    }

    pub fn is_complete(&self) -> bool {
        self.outdated.is_empty()
    }

    /// Returns whether some entities may have been saved in a way that the node refuses.
    pub fn has_passed(&self, node: &str) -> bool {
        !self.is_first && self.outdated.contains(node)
    }
}

/// Lists all servers and hosts as outdated, if the last coordinator kept no list. It must precede a new epoch.
pub(crate) async fn take_over(store: &dyn Store) -> Result<(), RecordError> {
    // A leader in office has applied all that its predecessors wrote.
    let (epoch, _) = store.get(EPOCH_KEY, Consistency::Local).await?;
    if epoch.is_none_or(|epoch| !epoch.value.is_empty()) {
        return Ok(());
    }

    let outdated = servers(store).into_iter().map(|server| server.name).collect();
    let mut upgrade = Upgrade { outdated, is_first: true };
    let mut listed_at = 0;
    for (change, revision) in records::read(store).await? {
        match change {
            Change::Open(node, _) => _ = upgrade.outdated.insert(node),
            Change::Upgrade(earlier) => {
                upgrade.outdated.extend(earlier.outdated);
                upgrade.is_first = earlier.is_first;
                listed_at = revision;
            }
            _ => {}
        }
    }

    // This server may be deposed, and must not overwrite what its successor has learned.
    let compares = vec![Compare::ModRevision { key: UPGRADE_KEY.into(), equals: listed_at }];
    let success = vec![records::op(&Change::Upgrade(upgrade))];
    store.txn(Txn { compares, success, failure: Vec::new() }).await?;
    Ok(())
}

/// Calls `note` for each server that answers, with its name and whether it is upgraded.
pub(crate) async fn probe_servers(store: &dyn Store, transport: &Transport, note: &(dyn Fn(&str, bool) + Sync)) {
    let own_id = store.status().server_id;
    let probe = |server: Member| async move {
        if server.id == own_id {
            return note(&server.name, true);
        }

        let empty = OutboxBatch::default();
        match transport.ask(&server.name, COORDINATOR_PATH, &empty, PROBE_INTERVAL).await {
            Ok(_) => note(&server.name, true),
            Err(AskError::UnknownMessage { .. }) => note(&server.name, false),
            Err(_) => {}
        }
    };
    join_all(servers(store).into_iter().map(probe)).await;
}

/// Returns the servers that can lead, now or once they have caught up.
fn servers(store: &dyn Store) -> Vec<Member> {
    store.status().members.into_iter().filter(|server| !is_witness(server.id)).collect()
}
