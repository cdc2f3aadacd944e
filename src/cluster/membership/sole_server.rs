//! The members' records in a store that is begun anew with one server, since the others are gone for good.
//!
//! The others stay members without a vote, and are lost from the beginning, so that their pods are replaced at once. Their certificates count no more:
//! a machine that comes back after all is told so, and ends. Agents are as they were. Pure. Called by `backup`.

use phalanx_security::join::MemberRecord;
use phalanx_security::last_beginning_s;
use phalanx_store::StoreCopy;

use super::departed::{self, RemovedRecord};
use super::{
    CLUSTER_KEY, ClusterRecord, LOST_PREFIX, MEMBERS_PREFIX, MembershipError, decoded, encoded, member_key, votes,
};

/// More members than have joined since the copy was made, most likely: nobody else may have their numbers.
const NUMBERS_AHEAD: u32 = 100;

/// Everybody, after the change.
pub struct Alone {
    pub members: Vec<MemberRecord>,
    pub me: MemberRecord,
    /// Who was a server or a witness beside it.
    pub gone: Vec<String>,
}

/// Leaves `name` the only server.
///
/// # Errors
/// It was none, or a record is damaged.
pub fn leave_alone(copy: &mut StoreCopy, name: &str, now_s: i64) -> Result<Alone, MembershipError> {
    let mut members = members(copy)?;
    let servers: Vec<String> =
        members.iter().filter(|one| one.server_id.is_some()).map(|one| one.name.clone()).collect();
    let Some(me) = members.iter().find(|one| one.name == name && one.server_id.is_some()).cloned() else {
        let why = format!("{name} was no server of this cluster; its servers were {}", servers.join(", "));
        return Err(MembershipError::Refused(why));
    };
    let voted = members.iter().filter(|one| one.raft_id().is_some() && one.name != name);
    let gone: Vec<String> = voted.map(|one| one.name.clone()).collect();
    for member in members.iter_mut().filter(|one| gone.contains(&one.name)) {
        (member.server_id, member.witness_id, member.api) = (None, None, None);
        copy.put(&member_key(&member.name), encoded(member));
        // Else the first leader would give them time to start. Nobody asks which boot that was.
        copy.put(&format!("{LOST_PREFIX}{}", member.name), encoded(&0_u64));
        cast_out(copy, &member.name, now_s)?;
    }
    let cluster = copy.get(CLUSTER_KEY).ok_or(MembershipError::Missing { key: CLUSTER_KEY })?;
    let mut cluster: ClusterRecord = decoded(CLUSTER_KEY, &cluster)?;
    cluster.next_index = cluster.next_index.saturating_add(NUMBERS_AHEAD);
    copy.put(CLUSTER_KEY, encoded(&cluster));
    // It votes alone now, also if somebody had taken its vote.
    copy.delete(&votes::key(name));
    Ok(Alone { members, me, gone })
}

/// The members as a copy has them.
pub fn members(copy: &StoreCopy) -> Result<Vec<MemberRecord>, MembershipError> {
    copy.prefix(MEMBERS_PREFIX).map(|kv| decoded(&kv.key, &kv.value)).collect()
}

/// From now on certificates of this name count no more that begin up to the second which is returned.
pub fn cast_out(copy: &mut StoreCopy, name: &str, now_s: i64) -> Result<i64, MembershipError> {
    let key = departed::key(name);
    let last = copy.get(&key).map(|value| decoded::<RemovedRecord>(&key, &value)).transpose()?.unwrap_or_default();
    let until_s = last_beginning_s(now_s).max(last.until_s.saturating_add(1));
    copy.put(&key, encoded(&RemovedRecord { until_s }));
    Ok(until_s)
}
