//! The member list that servers distribute, and the checksum that avoids resending it.
//!
//! Every member polls every two seconds. A server therefore caches the list until the store changes it, and sends it
//! only to members whose checksum differs. The checksum covers the contents instead of using a store revision, because
//! servers may lag and a restored cluster has a different history.
//!
//! In a large cluster, sending the list to every member after each join would cost the square of the members. There
//! they ask only for the records that have changed.

use std::collections::{BTreeMap, VecDeque};

use phalanx_security::fingerprint;
use phalanx_security::join::MemberRecord;
use phalanx_store::{Consistency, Watch, prefix_end};
use phalanx_transport::Remote;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, MutexGuard, watch};

use super::{MEMBERS_PREFIX, Membership, MembershipError, encoded};

/// The number of earlier lists that a server remembers. A member with an older one gets the whole list.
const HISTORY_MAX: usize = 1_024;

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

/// The records that differ between two lists, by name. `None` stands for a removed member.
pub type Difference = BTreeMap<String, Option<MemberRecord>>;

/// Asks a server how its list differs from the one with this checksum. Older versions do not know this request.
#[derive(Serialize, Deserialize)]
pub struct ChangesSince(pub String);

impl Remote for ChangesSince {
    const NAME: &'static str = "ChangesSince";
    /// `None` if the server does not remember that list, or the sender is not a member.
    type Reply = Option<Difference>;
}

/// Returns `members` with a difference applied, sorted by name.
pub fn patched(members: &[MemberRecord], difference: Difference) -> Vec<MemberRecord> {
    let kept = members.iter().filter(|member| !difference.contains_key(&member.name));
    let mut members: Vec<MemberRecord> = kept.cloned().collect();
    members.extend(difference.into_values().flatten());
    members.sort_by(|one, other| one.name.cmp(&other.name));
    members
}

/// A server's cached member list.
pub struct MemberList {
    membership: Membership,
    /// Locked during a read, so that a change causes only one, however many members poll.
    cached: Mutex<Cached>,
}

#[derive(Default)]
struct Cached {
    /// The watch that invalidates the list. `None` while the list is invalid.
    changes: Option<Watch>,
    /// Sorted by name.
    members: Vec<MemberRecord>,
    checksum: String,
    /// The checksums of earlier lists, oldest first, each with the names that changed next.
    history: VecDeque<(String, Vec<String>)>,
}

impl MemberList {
    /// Creates an empty cache.
    pub fn new(membership: Membership) -> Self {
        Self { membership, cached: Mutex::default() }
    }

    /// Returns the current list, or `None` if its checksum is `known`.
    pub async fn news(&self, known: Option<&str>) -> Result<Option<Vec<MemberRecord>>, MembershipError> {
        let list = self.current().await?;
        Ok((known != Some(&*list.checksum)).then(|| list.members.clone()))
    }

    /// Answers [`ChangesSince`] for the member `asker`.
    pub async fn changes(&self, asker: &str, known: &str) -> Result<Option<Difference>, MembershipError> {
        let list = self.current().await?;
        Ok(find(&list.members, asker).and_then(|_| list.since(known)))
    }

    async fn current(&self) -> Result<MutexGuard<'_, Cached>, MembershipError> {
        let mut cached = self.cached.lock().await;
        cached.changes.take_if(|changes| changes.try_next().is_some());
        if cached.changes.is_none() {
            // Start the watch first, so that a change during the read is not missed.
            let changes = self.membership.store.watch(MEMBERS_PREFIX.into(), prefix_end(MEMBERS_PREFIX), 0)?;
            let members = self.membership.members(Consistency::Local).await?;
            cached.replace(members);
            cached.changes = Some(changes);
        }
        Ok(cached)
    }
}

impl Cached {
    fn replace(&mut self, members: Vec<MemberRecord>) {
        let changed = members.iter().filter(|member| find(&self.members, &member.name) != Some(*member));
        let removed = self.members.iter().filter(|member| find(&members, &member.name).is_none());
        let names = changed.chain(removed).map(|member| member.name.clone()).collect();
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back((std::mem::replace(&mut self.checksum, checksum(&members)), names));
        self.members = members;
    }

    fn since(&self, known: &str) -> Option<Difference> {
        if known == self.checksum {
            return Some(Difference::new());
        }
        let from = self.history.iter().rposition(|(checksum, _)| checksum == known)?;
        let names = self.history.range(from..).flat_map(|(_, names)| names);
        Some(names.map(|name| (name.clone(), find(&self.members, name).cloned())).collect())
    }
}

fn find<'a>(sorted: &'a [MemberRecord], name: &str) -> Option<&'a MemberRecord> {
    sorted.get(sorted.binary_search_by(|member| member.name.as_str().cmp(name)).ok()?)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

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
        let (mut known, mut earlier): (Option<String>, Vec<Vec<MemberRecord>>) = (None, Vec::new());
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
            earlier.push(news.clone());
            for old in &earlier {
                let difference = list.changes("n1", &checksum(old)).await.expect("read").expect("remembered");
                assert!(difference.len() <= 1, "{difference:?}");
                assert_eq!(patched(old, difference), news);
                assert_eq!(list.changes("stranger", &checksum(old)).await.expect("read"), None);
            }
            assert_eq!(list.changes("n1", "unknown").await.expect("read"), None);
            assert_eq!(list.news(known.as_deref()).await.expect("read"), None);
            assert_eq!(list.news(None).await.expect("read"), Some(news), "earlier versions do not say what they have");
        }
    }
}
