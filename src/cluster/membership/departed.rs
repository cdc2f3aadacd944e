//! Machines that have left for good: who may be removed, and how long their certificates would have counted.
//!
//! ```text
//!   may_go ──▶ cast_out: its certificate counts no more ──▶ strike: its name is free
//!              /phalanx/removed/<name>                      /phalanx/members/<name>
//! ```
//! A name is known by its certificates, and two machines may have it one after the other. So of each name is written down the last second in which a
//! certificate of a machine that is gone may begin; its next machine has one that begins later. That second only grows: whoever hears of it late, or
//! twice, makes no mistake. Must never free a name whose certificates still count. Called by `removal`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{JOINING_PREFIX, LOST_PREFIX, Membership, MembershipError, decoded, encoded, member_key, votes};
use phalanx_security::join::MemberRecord;
use phalanx_security::last_beginning_s;
use phalanx_store::{Compare, Consistency, Op, RangeRequest, Revision, Txn};

pub const REMOVED_PREFIX: &str = "/phalanx/removed/";
/// How often a write that met another is tried again.
const TRIES_MAX: usize = 32;

/// By the name of a node: certificates that begin up to this second (since the epoch) are those of machines that are gone.
pub type Outdated = BTreeMap<String, i64>;

/// `/phalanx/removed/<name>`. Kept when the name has another machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RemovedRecord {
    pub(super) until_s: i64,
}

/// What is known of the machines that had a name before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Last {
    /// See [`Outdated`].
    pub until_s: i64,
    /// When it was written; 0: never.
    pub revision: Revision,
}

impl Last {
    /// Refuses a name whose next certificate would not count yet: it has to begin after those of the machine that was removed, and that was done by a
    /// clock that is ahead of this one.
    pub(super) fn check_free(self, name: &str, now_s: i64) -> Result<(), MembershipError> {
        if self.until_s < now_s {
            return Ok(());
        }
        let free = jiff::Timestamp::from_second(self.until_s.saturating_add(1)).unwrap_or_default();
        Err(MembershipError::Refused(format!(
            "the last node named {name} was removed while a clock was ahead, so that nobody can have its name before {free}; choose another with --name"
        )))
    }
}

pub(super) fn key(name: &str) -> String {
    format!("{REMOVED_PREFIX}{name}")
}

/// Whether a member may be removed, and which it is. `lost` are those that the leader has declared so; a member that has never said where it is
/// has not come yet. `voteless` are those [without a vote](votes::without_vote): no majority needs them.
///
/// # Errors
/// Why not, and what to do.
pub fn may_go<'a>(
    name: &str,
    members: &'a [MemberRecord],
    voteless: &[String],
    lost: &[String],
    force: bool,
) -> Result<&'a MemberRecord, String> {
    let names = |of: &[&MemberRecord]| of.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ");
    let Some(member) = members.iter().find(|member| member.name == name) else {
        let all: Vec<&MemberRecord> = members.iter().collect();
        return Err(format!("there is no member {name}; the cluster has {}", names(&all)));
    };
    let lives = |member: &MemberRecord| lives(member, lost);
    let votes = |one: &&MemberRecord| one.raft_id().is_some() && !voteless.contains(&one.name);
    if votes(&member) {
        let others: Vec<&MemberRecord> = members.iter().filter(|other| other.name != name).filter(votes).collect();
        let (living, dead): (Vec<&MemberRecord>, Vec<&MemberRecord>) = others.iter().partition(|other| lives(other));
        // Witnesses know nothing of what is stored.
        if others.iter().all(|other| other.server_id.is_none()) {
            return Err(format!(
                "{name} is the only server that votes, and nothing can be written without it. Add another one first, or give one its vote back with `phalanx server promote`"
            ));
        }
        if living.len() * 2 <= others.len() {
            return Err(format!(
                "without {name} too few servers live: {} of {}, and the cluster accepts writes while more than half do; start {} again first, or remove what is gone for good",
                living.len(),
                others.len(),
                names(&dead)
            ));
        }
    }
    if lives(member) && !force {
        return Err(format!(
            "{name} lives, or still has time to come back. Have its pods end in order, with `phalanx shutdown` on its machine, stop its process, and remove it once `phalanx status` calls it Lost; --force removes it at once, and its pods are replaced as if it had died"
        ));
    }
    Ok(member)
}

/// Whether a member counts as alive.
pub fn lives(member: &MemberRecord, lost: &[String]) -> bool {
    !member.transport.is_empty() && !lost.contains(&member.name)
}

impl Membership {
    /// Whose certificates count no more.
    pub async fn outdated(&self) -> Result<Outdated, MembershipError> {
        let range = self.store.range(RangeRequest::prefix(REMOVED_PREFIX), Consistency::Local).await?;
        let read = |kv: &phalanx_store::KeyValue| {
            let name = kv.key.strip_prefix(REMOVED_PREFIX).unwrap_or_default().to_owned();
            Ok((name, decoded::<RemovedRecord>(&kv.key, &kv.value)?.until_s))
        };
        range.kvs.iter().map(read).collect()
    }

    /// The members whose certificates count no more: servers of before the cluster was begun anew without them, and those whose removal was
    /// interrupted.
    pub async fn outcasts(&self) -> Result<Vec<String>, MembershipError> {
        let removed = self.store.range(RangeRequest::prefix(REMOVED_PREFIX), Consistency::Local).await?;
        let mut outcasts = Vec::new();
        for last in removed.kvs {
            let name = last.key.strip_prefix(REMOVED_PREFIX).unwrap_or_default();
            let key = member_key(name);
            // Another machine that has the name by now has joined after that.
            let (member, _) = self.store.get(&key, Consistency::Local).await?;
            let Some(member) = member.filter(|member| member.create_revision <= last.mod_revision) else { continue };
            // Who began the cluster anew has a certificate that counts, and so may a server that is still being removed.
            if decoded::<MemberRecord>(&key, &member.value)?.raft_id().is_none() {
                outcasts.push(name.to_owned());
            }
        }
        Ok(outcasts)
    }

    /// Why a machine that joins does not get the name of a member.
    pub async fn why_taken(&self, name: String) -> MembershipError {
        match self.outcasts().await {
            Ok(outcasts) if outcasts.contains(&name) => MembershipError::Refused(format!(
                "the last node named {name} can never come back, and still has its name; run `phalanx node remove {name}` on a server first, or choose another with --name"
            )),
            _ => MembershipError::Taken(name),
        }
    }

    /// What is known of the machines that had this name.
    pub async fn last_of(&self, name: &str) -> Result<Last, MembershipError> {
        let found = self.read::<RemovedRecord>(&key(name)).await?;
        Ok(found
            .map_or(Last { until_s: 0, revision: 0 }, |(record, revision)| Last { until_s: record.until_s, revision }))
    }

    /// Refuses who has a certificate of this name that begins at `begins_s`, if that is another machine's than the one which has the name now.
    pub async fn check_holder(&self, name: &str, begins_s: i64) -> Result<(), MembershipError> {
        match self.last_of(name).await?.until_s {
            until_s if begins_s > until_s => Ok(()),
            _ => Err(MembershipError::Refused(format!(
                "{name} was removed from this cluster; join with an empty directory, as a new node"
            ))),
        }
    }

    /// From now on the certificates of this member count no more. False: it has left already.
    pub async fn cast_out(&self, member: &MemberRecord, now_s: i64) -> Result<bool, MembershipError> {
        for _ in 0..TRIES_MAX {
            let Some(revision) = self.still(member).await? else { return Ok(false) };
            let last = self.last_of(&member.name).await?;
            // Its own may begin right after those of the one before it.
            let until_s = last_beginning_s(now_s).max(last.until_s.saturating_add(1));
            let txn = Txn {
                compares: vec![
                    Compare::ModRevision { key: member_key(&member.name), equals: revision },
                    Compare::ModRevision { key: key(&member.name), equals: last.revision },
                ],
                success: vec![Op::Put { key: key(&member.name), value: encoded(&RemovedRecord { until_s }) }],
                failure: vec![],
            };
            if self.store.txn(txn).await?.succeeded {
                return Ok(true);
            }
        }
        Err(changing(&member.name))
    }

    /// Frees the name of a member that was cast out.
    pub async fn strike(&self, member: &MemberRecord) -> Result<(), MembershipError> {
        for _ in 0..TRIES_MAX {
            let Some(revision) = self.still(member).await? else { return Ok(()) };
            let name = &member.name;
            let key = member_key(name);
            let txn = Txn {
                compares: vec![Compare::ModRevision { key: key.clone(), equals: revision }],
                success: [key, format!("{LOST_PREFIX}{name}"), format!("{JOINING_PREFIX}{name}"), votes::key(name)]
                    .map(|key| Op::Delete { key })
                    .into(),
                failure: vec![],
            };
            if self.store.txn(txn).await?.succeeded {
                return Ok(());
            }
        }
        Err(changing(&member.name))
    }

    /// The revision of the member's record, if the name is still its own: another machine of the same name has another index or number.
    async fn still(&self, member: &MemberRecord) -> Result<Option<Revision>, MembershipError> {
        let found = self.read::<MemberRecord>(&member_key(&member.name)).await?;
        let same = |now: &MemberRecord| (now.index, now.raft_id()) == (member.index, member.raft_id());
        Ok(found.filter(|(now, _)| same(now)).map(|(_, revision)| revision))
    }
}

fn changing(name: &str) -> MembershipError {
    MembershipError::Refused(format!("the record of {name} keeps changing; try again"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, server: bool) -> MemberRecord {
        let index = name[1..].parse().expect("a number");
        let server_id = server.then_some(u64::from(index));
        let transport = "127.0.0.1:1".into();
        MemberRecord { name: name.into(), index, server_id, agent: true, transport, ..MemberRecord::default() }
    }

    fn judge(servers: usize, lost: &[&str], name: &str, force: bool) -> Result<(), String> {
        judge_without(&[], servers, lost, name, force)
    }

    fn judge_without(voteless: &[&str], servers: usize, lost: &[&str], name: &str, force: bool) -> Result<(), String> {
        let members: Vec<MemberRecord> = (1..=servers + 1).map(|n| member(&format!("n{n}"), n <= servers)).collect();
        let [voteless, lost] = [voteless, lost].map(|of| of.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>());
        may_go(name, &members, &voteless, &lost, force).map(|found| assert_eq!(found.name, name))
    }

    #[test]
    fn who_lives_stays_and_no_majority_is_given_away() {
        for (servers, lost, name, force, says) in [
            (3, vec![], "n9", true, "there is no member n9; the cluster has n1, n2, n3, n4"),
            (1, vec![], "n2", false, "n2 lives, or still has time to come back"),
            (3, vec![], "n3", false, "n3 lives"),
            (1, vec![], "n1", true, "n1 is the only server"),
            (2, vec!["n2"], "n1", true, "without n1 too few servers live: 0 of 1"),
            (3, vec!["n3"], "n2", true, "start n3 again first"),
            (5, vec!["n4", "n5"], "n1", true, "2 of 4"),
        ] {
            let why = judge(servers, &lost, name, force).expect_err("refused");
            assert!(why.contains(says) && !why.contains('\n'), "{why}");
        }
        for (servers, lost, name, force) in [
            (1, vec!["n2"], "n2", false),
            (1, vec![], "n2", true),
            (2, vec!["n2"], "n2", false),
            (2, vec![], "n2", true),
            (3, vec!["n3"], "n3", false),
            (5, vec!["n4", "n5"], "n5", false),
            (4, vec!["n4"], "n4", false),
        ] {
            assert_eq!(judge(servers, &lost, name, force), Ok(()), "{servers} servers without {lost:?}: {name}");
        }
    }

    #[test]
    fn who_has_no_vote_counts_for_no_majority_and_may_always_go() {
        let why = judge_without(&["n4", "n5"], 5, &["n3"], "n2", true).expect_err("n1 would be alone with n3");
        assert!(why.contains("1 of 2") && why.contains("start n3 again first"), "{why}");
        let why = judge_without(&["n2"], 2, &[], "n1", true).expect_err("nobody would vote");
        assert!(why.contains("`phalanx server promote`"), "{why}");
        for name in ["n2", "n3"] {
            assert_eq!(judge_without(&["n2", "n3"], 3, &["n2", "n3"], name, false), Ok(()), "{name}");
        }
    }

    #[test]
    fn a_witness_counts_and_is_no_server() {
        let witness = MemberRecord { witness_id: Some(3), ..member("n3", false) };
        let members = [member("n1", true), member("n2", true), witness];
        let may = |name: &str, lost: &[&str]| {
            let lost: Vec<String> = lost.iter().map(ToString::to_string).collect();
            may_go(name, &members, &[], &lost, true).map(|found| found.name.clone())
        };
        for (name, lost) in [("n1", &[][..]), ("n1", &["n1"]), ("n3", &[]), ("n3", &["n3"])] {
            assert_eq!(may(name, lost), Ok(name.into()), "without {lost:?}");
        }
        assert!(may("n3", &["n2"]).unwrap_err().contains("1 of 2"));
        assert!(may("n1", &["n2"]).unwrap_err().contains("1 of 2"));
        let few = [members[0].clone(), members[2].clone()];
        assert!(may_go("n1", &few, &[], &[], true).unwrap_err().contains("is the only server"));
    }

    #[test]
    fn the_range_of_a_member_that_is_gone_is_given_again_when_there_is_no_other() {
        let index =
            |next, taken: &[u32]| super::super::index_of(next, &taken.iter().copied().collect(), |index| index <= 3);
        assert_eq!((index(3, &[1]), index(4, &[1, 3]), index(9, &[3])), (3, 2, 1));
        assert_eq!(index(4, &[1, 2, 3]), 4, "it has none, and is told so");
    }

    #[test]
    fn who_was_let_in_and_never_came_may_go() {
        let mut members = vec![member("n1", true), member("n2", false)];
        assert!(may_go("n2", &members, &[], &[], false).is_err());
        members[1].transport.clear();
        assert!(may_go("n2", &members, &[], &[], false).is_ok());
    }
}
