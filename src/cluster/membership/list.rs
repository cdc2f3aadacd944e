//! The member list that servers distribute, and the checksum that avoids resending it.
//!
//! Every member polls every two seconds. A server therefore caches the list until the store changes it, and sends it
//! only to members whose checksum differs. The checksum covers the contents instead of using a store revision, because
//! servers may lag and a restored cluster has a different history.

use std::sync::Arc;

use parking_lot::Mutex;
use phalanx_security::fingerprint;
use phalanx_security::join::MemberRecord;
use phalanx_store::{Consistency, Watch, prefix_end};
use tokio::sync::watch;

use super::{MEMBERS_PREFIX, Membership, MembershipError, encoded};

/// Returns the checksum of a list. Versions with different record fields compute different checksums, so the list is
/// then always sent.
pub fn checksum(members: &[MemberRecord]) -> String {
    fingerprint(&encoded(&members))
}

/// The cached checksum of a member's own list.
pub struct Known {
    members: watch::Receiver<Vec<MemberRecord>>,
    checksum: String,
}

impl Known {
    /// Tracks the list in `members`.
    pub fn new(mut members: watch::Receiver<Vec<MemberRecord>>) -> Self {
        members.mark_changed();
        Self { members, checksum: String::new() }
    }

    /// Returns the checksum of the current list.
    pub fn checksum(&mut self) -> String {
        if self.members.has_changed().unwrap_or_default() {
            self.checksum = checksum(&self.members.borrow_and_update());
        }
        self.checksum.clone()
    }
}

/// A server's cached member list.
pub struct MemberList {
    membership: Membership,
    /// The cached list, and the watch that invalidates it.
    latest: Mutex<Option<(Watch, Arc<Summed>)>>,
}

struct Summed {
    members: Vec<MemberRecord>,
    checksum: String,
}

impl MemberList {
    /// Creates an empty cache.
    pub fn new(membership: Membership) -> Self {
        Self { membership, latest: Mutex::default() }
    }

    /// Returns the current list, or `None` if its checksum is `known`.
    pub async fn news(&self, known: Option<&str>) -> Result<Option<Vec<MemberRecord>>, MembershipError> {
        let list = match self.latest() {
            Some(list) => list,
            None => self.read().await?,
        };
        Ok((known != Some(&*list.checksum)).then(|| list.members.clone()))
    }

    fn latest(&self) -> Option<Arc<Summed>> {
        let mut latest = self.latest.lock();
        if latest.as_mut().is_some_and(|(changes, _)| changes.try_next().is_some()) {
            // The event is consumed, so drop the cache before releasing the lock.
            *latest = None;
        }
        latest.as_ref().map(|(_, list)| list.clone())
    }

    async fn read(&self) -> Result<Arc<Summed>, MembershipError> {
        // Start the watch first, so that a change during the read is not missed.
        let changes = self.membership.store.watch(MEMBERS_PREFIX.into(), prefix_end(MEMBERS_PREFIX), 0)?;
        let members = self.membership.members(Consistency::Local).await?;
        let list = Arc::new(Summed { checksum: checksum(&members), members });
        *self.latest.lock() = Some((changes, list.clone()));
        Ok(list)
    }
}

#[cfg(test)]
mod tests {
    use phalanx_store::{Txn, store_of_one};

    use super::super::member_key;
    use super::*;

    fn member(name: &str, transport: &str) -> MemberRecord {
        let (name, transport) = (name.to_owned(), transport.to_owned());
        MemberRecord { name, index: 1, agent: true, transport, ..MemberRecord::default() }
    }

    #[test]
    fn lists_that_differ_in_anything_have_different_checksums() {
        let (one, other) = (member("n1", "192.0.2.1:1"), member("n2", "192.0.2.2:1"));
        let lists = [
            vec![],
            vec![one.clone()],
            vec![one.clone(), other.clone()],
            vec![other, one.clone()],
            vec![MemberRecord { index: 2, ..one.clone() }],
            vec![MemberRecord { server_id: Some(1), ..one.clone() }],
            vec![MemberRecord { agent: false, ..one.clone() }],
            vec![MemberRecord { transport: "192.0.2.1:2".into(), ..one.clone() }],
            vec![MemberRecord { api: Some("192.0.2.1:1".into()), ..one.clone() }],
            vec![MemberRecord { witness_id: Some(1), ..one }],
        ];
        for (n, list) in lists.iter().enumerate() {
            let same = lists.iter().position(|other| checksum(other) == checksum(list));
            assert_eq!(same, Some(n), "{list:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_member_list_is_resent_only_when_it_changed() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = store_of_one(dir.path()).await.expect("a store");
        let membership = Membership::new(Arc::new(store));
        let list = MemberList::new(membership.clone());
        let put = |member: MemberRecord| Txn::put(member_key(&member.name), encoded(&member));
        let mut known: Option<String> = None;
        for change in [
            put(member("n1", "192.0.2.1:1")),
            put(member("n2", "")),
            put(member("n2", "192.0.2.2:1")),
            Txn::delete(member_key("n2")),
        ] {
            membership.store.txn(change).await.expect("written");
            let news = list.news(known.as_deref()).await.expect("read").expect("it is another one");
            assert_eq!(news, membership.members(Consistency::Local).await.expect("read"));
            known = Some(checksum(&news));
            assert_eq!(list.news(known.as_deref()).await.expect("read"), None);
            assert_eq!(list.news(None).await.expect("read"), Some(news), "earlier versions do not say what they have");
        }
    }
}
