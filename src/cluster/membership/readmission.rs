//! Workers that the store does not know, since it was begun from a backup older than they are. They are taken back as what they were.
//!
//! In a cluster that was never restored there are none: who is let in is written down first, and who is removed has no certificate that counts.
//! Must never take back a server, whose store has another history, nor who has a name that was ever freed. Called by `roster`.

use phalanx_security::join::MemberRecord;
use phalanx_store::{Compare, Consistency, Op, Txn};

use super::{CLUSTER_KEY, Membership, MembershipError, departed, encoded, member_key};

impl Membership {
    /// A member says where it is, and by which index it knows itself.
    pub async fn greet(
        &self,
        name: &str,
        transport: &str,
        api: Option<&str>,
        index: Option<u32>,
    ) -> Result<(), MembershipError> {
        let told = self.update_addresses(name, transport, api).await.map(drop);
        match index {
            // Only servers have an HTTPS face.
            Some(index) if api.is_none() && matches!(told, Err(MembershipError::Refused(_))) => {
                if self.take_back(name, transport, index).await? { Ok(()) } else { told }
            }
            _ => told,
        }
    }

    /// False: it cannot be the member that it was, or somebody else wrote meanwhile; it says hello again.
    async fn take_back(&self, name: &str, transport: &str, index: u32) -> Result<bool, MembershipError> {
        let (mut cluster, revision) = self.cluster().await?;
        let members = self.members(Consistency::Linearizable).await?;
        let is_taken = members.iter().any(|member| member.index == index || member.name == name);
        if is_taken || index == 0 || cluster.network.node(index).is_none() {
            return Ok(false);
        }
        cluster.next_index = cluster.next_index.max(index.saturating_add(1));
        let member = MemberRecord {
            name: name.to_owned(),
            index,
            server_id: None,
            agent: true,
            transport: transport.to_owned(),
            api: None,
            witness_id: None,
        };
        let key = member_key(name);
        let txn = Txn {
            compares: vec![
                Compare::ModRevision { key: CLUSTER_KEY.into(), equals: revision },
                Compare::Absent { key: key.clone() },
                Compare::Absent { key: departed::key(name) },
            ],
            success: vec![
                Op::Put { key: CLUSTER_KEY.into(), value: encoded(&cluster) },
                Op::Put { key, value: encoded(&member) },
            ],
            failure: vec![],
        };
        let is_back = self.store.txn(txn).await?.succeeded;
        if is_back {
            tracing::info!(node = name, index, "joined after the backup that this cluster was begun from; taken back");
        }
        Ok(is_back)
    }
}
