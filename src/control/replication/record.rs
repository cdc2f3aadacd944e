//! The transitions of a volume's record. Pure.
//!
//! Each one makes a new version, even if nothing else changes. That cancels every write that is still on its way.

use std::mem;

use phalanx_api::replication::{Record, Replica, Request, State};
use serde::{Deserialize, Serialize};

/// What a node may write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// The primary continues without the standby.
    Alone,
    /// The primary has seen that the recorded attachment is current.
    Pair,
    /// The standby has begun to compare its copy in full.
    Compared,
    /// The primary has stepped down.
    Yield,
    /// Either node's copy has room for this capacity. The standby ends a resize with `None`.
    Reserved(Option<u64>),
    /// The file system has this size.
    Grown(u64),
    /// The standby has this attachment.
    Attach(String),
    /// The standby has none. Unless it `is_clean`, its disk may lack writes that it has confirmed.
    Detach {
        is_clean: bool,
    },
    /// The standby becomes the primary.
    TakeOver,
    /// Either node has seen the primary's disk fail.
    Fail,
    /// The copy that a person has chosen becomes the only one.
    Continue,
    Report(Option<String>),
    /// The node is finished with the copy that has this ID.
    Erased(String),
}

/// When a copy was last made the primary, or paired as one. Its node keeps this beside the copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lead {
    pub era: u64,
    pub version: u64,
    /// The node and ID of the standby at that time.
    pub standby: (String, String),
}

impl Lead {
    pub fn of(record: &Record) -> Self {
        Self { era: record.era, version: record.version, standby: identity(&record.standby) }
    }
}

/// The record of a new volume.
pub(crate) fn first(era: u64, slot: u16, primary: String, standby: String) -> Record {
    Record {
        era,
        version: 0,
        slot,
        bytes: 0,
        primary: Replica::new(primary, copy_id(era, 0)),
        standby: Replica::new(standby, copy_id(era, 0)),
        state: State::Alone,
        attachment: None,
        needs_comparison: false,
        request: None,
        alone_since_s: None,
        leftovers: Vec::new(),
    }
}

/// The record as a cluster of this era must read it. One from a backup may have missed any number of takeovers.
pub(crate) fn in_era(record: Record, era: u64) -> Record {
    if record.era == era {
        return record;
    }
    Record { era, state: State::Unknown, attachment: None, needs_comparison: true, request: None, ..record }
}

/// The record after a node's change, or `None` if that node may not make it.
pub(crate) fn changed(record: &Record, node: &str, change: Change, now_s: i64) -> Option<Record> {
    let is_known = record.state != State::Unknown;
    let is_primary = record.primary.node == node;
    let is_standby = record.standby.node == node;

    let mut next = successor(record);
    match change {
        Change::Alone if is_primary && is_known => {
            unpair(&mut next, now_s);
            next.request = None;
        }
        Change::Pair if is_primary && is_known && may_pair(record) => {
            next.state = State::Paired;
            next.alone_since_s = None;
        }
        Change::Compared if is_standby && is_known => next.needs_comparison = false,
        Change::Yield if is_primary && record.is_paired() && !record.is_in_doubt() => {
            next.request = Some(Request::Yielded);
        }
        Change::Reserved(bytes) if (is_primary || is_standby) && is_known => {
            let own = if is_primary { &mut next.primary } else { &mut next.standby };
            own.reserved_bytes = bytes;
            if resize_bytes(&next).is_some() {
                unpair(&mut next, now_s);
            }
        }
        Change::Grown(bytes) if is_primary => next.bytes = bytes,
        Change::Attach(id) if is_standby && is_known => {
            if record.attachment.as_ref() != Some(&id) {
                unpair(&mut next, now_s);
                next.needs_comparison |= next.attachment.replace(id).is_some();
            }
        }
        Change::Detach { is_clean } if is_standby && is_known => {
            unpair(&mut next, now_s);
            next.attachment = None;
            next.needs_comparison |= !is_clean;
        }
        Change::TakeOver if is_standby && record.is_paired() => {
            swap(&mut next, now_s);
            next.needs_comparison = record.is_in_doubt();
        }
        Change::Fail if (is_primary || is_standby) && is_known => next.request = Some(Request::Failed),
        Change::Continue if (is_primary || is_standby) && record.request == Some(Request::Choice(node.to_owned())) => {
            if is_standby {
                swap(&mut next, now_s);
            }
            let other = next.standby.node.clone();
            next = rebuilt(&next, other);
        }
        Change::Report(problem) if is_primary => next.primary.problem = problem,
        Change::Report(problem) if is_standby => next.standby.problem = problem,
        Change::Erased(id) => {
            let own = (node.to_owned(), id);
            next.leftovers.retain(|leftover| identity(leftover) != own);
            for replica in [&mut next.primary, &mut next.standby] {
                replica.is_erased |= identity(replica) == own;
            }
        }
        _ => return None,
    }
    Some(next)
}

/// The capacity to which the device is growing.
pub(crate) fn resize_bytes(record: &Record) -> Option<u64> {
    record.primary.reserved_bytes.filter(|bytes| record.standby.reserved_bytes == Some(*bytes))
}

/// Whether the primary may believe a standby that looks current. Rules 4 and 7.
pub(crate) fn may_pair(record: &Record) -> bool {
    record.attachment.is_some() && !record.needs_comparison && resize_bytes(record).is_none()
}

/// The capacity of a new copy. A volume may ask for more than its primary has found room for.
pub(crate) fn copy_bytes(record: &Record, capacity_bytes: u64) -> u64 {
    if record.is_new() { capacity_bytes } else { record.bytes.max(record.primary.reserved_bytes.unwrap_or(0)) }
}

/// The record with another request of the leader.
pub(crate) fn requested(record: &Record, request: Option<Request>) -> Record {
    Record { request, ..successor(record) }
}

/// The record with a person's choice. A primary in doubt must stay so, although the choice replaces that request.
pub(crate) fn chosen(record: &Record, node: &str) -> Record {
    let state = if record.is_in_doubt() { State::Unknown } else { record.state };
    Record { state, ..requested(record, Some(Request::Choice(node.to_owned()))) }
}

/// The record with an empty standby on `node`. The caller knows that the present one is not needed.
pub(crate) fn rebuilt(record: &Record, node: String) -> Record {
    let mut next = Record { state: State::Alone, attachment: None, needs_comparison: false, ..requested(record, None) };
    let fresh = Replica::new(node, copy_id(next.era, next.version));
    let replaced = mem::replace(&mut next.standby, fresh);

    // If that one was the primary when the device grew, only it has recorded the size that the new copy needs.
    next.primary.reserved_bytes = next.primary.reserved_bytes.max(replaced.reserved_bytes);
    next.leftovers.push(Replica { problem: None, ..replaced });
    next
}

/// Settles a record from a backup by what the two copies remember: the one that has led last is current. `None` if that
/// one has had another standby since, which may have taken over.
pub(crate) fn recovered(record: &Record, primary: Option<&Lead>, standby: Option<&Lead>, now_s: i64) -> Option<Record> {
    let time = |lead: Option<&Lead>| lead.map(|lead| (lead.era, lead.version));
    let is_swapped = time(standby) > time(primary);

    let mut next = requested(record, None);
    unpair(&mut next, now_s);
    if is_swapped {
        swap(&mut next, now_s);
    }

    let last = if is_swapped { standby } else { primary };
    last.map_or(record.is_new(), |lead| lead.standby == identity(&next.standby)).then_some(next)
}

/// The record without the work of nodes that have left the cluster, or `None` if it has none.
pub(crate) fn without_absent(record: &Record, is_deleted: bool, exists: impl Fn(&str) -> bool) -> Option<Record> {
    let mut next = record.clone();
    next.leftovers.retain(|leftover| exists(&leftover.node));

    // A current standby takes over first, so that the data of the deleted claim is kept.
    next.primary.is_erased |= is_deleted && !exists(&record.primary.node) && !record.is_paired();
    next.standby.is_erased |= is_deleted && !exists(&record.standby.node);
    next.primary.is_erased |= next.standby.is_erased && !exists(&record.primary.node);
    (next != *record).then(|| successor(&next))
}

fn successor(record: &Record) -> Record {
    Record { version: record.version + 1, ..record.clone() }
}

fn unpair(record: &mut Record, now_s: i64) {
    if record.is_paired() {
        record.alone_since_s = Some(now_s);
    }
    record.state = State::Alone;
    record.request.take_if(|request| matches!(request, Request::Takeover | Request::Handover | Request::Yielded));
}

fn swap(record: &mut Record, now_s: i64) {
    mem::swap(&mut record.primary, &mut record.standby);
    record.state = State::Alone;
    record.alone_since_s = Some(now_s);
    record.attachment = None;
    record.request = None;
}

fn identity(replica: &Replica) -> (String, String) {
    (replica.node.clone(), replica.id.clone())
}

fn copy_id(era: u64, version: u64) -> String {
    format!("{era}-{version}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paired() -> Record {
        let record = first(0, 3, "a".to_owned(), "b".to_owned());
        Record { state: State::Paired, attachment: Some("x".to_owned()), bytes: 1, ..record }
    }

    #[test]
    fn only_the_right_node_may_make_a_change() {
        let may = |node, change| changed(&paired(), node, change, 0).is_some();

        for change in [Change::Alone, Change::Pair, Change::Yield, Change::Grown(2)] {
            assert_eq!(["a", "b", "c"].map(|node| may(node, change.clone())), [true, false, false], "{change:?}");
        }
        for change in
            [Change::Attach("y".to_owned()), Change::Detach { is_clean: true }, Change::TakeOver, Change::Compared]
        {
            assert_eq!(["a", "b", "c"].map(|node| may(node, change.clone())), [false, true, false], "{change:?}");
        }
        assert!(!may("c", Change::Fail) && !may("c", Change::Report(None)));
        assert!(!may("a", Change::Continue) && !may("b", Change::Continue));
    }

    #[test]
    fn a_restarted_standby_cannot_take_over_and_is_compared() {
        let record = changed(&paired(), "b", Change::Attach("y".to_owned()), 7).unwrap();

        assert_eq!((record.state, record.needs_comparison, record.alone_since_s), (State::Alone, true, Some(7)));
        assert_eq!(changed(&record, "b", Change::TakeOver, 0), None);
        assert_eq!(changed(&record, "a", Change::Pair, 0), None);
    }

    #[test]
    fn a_choice_replaces_the_other_copy() {
        let chosen = chosen(&requested(&paired(), Some(Request::Failed)), "b");
        assert!(chosen.is_in_doubt());

        let record = changed(&chosen, "b", Change::Continue, 0).unwrap();

        assert_eq!((record.primary.node.as_str(), record.standby.node.as_str()), ("b", "a"));
        assert_eq!(record.leftovers, [paired().primary]);
        assert_ne!(record.standby.id, paired().primary.id);
        assert!(!record.is_in_doubt());
    }

    #[test]
    fn a_record_from_a_backup_follows_the_copy_that_has_led_last() {
        let record = in_era(paired(), 9);
        let lead = |version, node: &str| Lead { era: 0, version, standby: (node.to_owned(), "0-0".to_owned()) };
        let primary = |a: Option<Lead>, b: Option<Lead>| {
            recovered(&record, a.as_ref(), b.as_ref(), 0).map(|next| next.primary.node)
        };

        assert_eq!(changed(&record, "a", Change::Alone, 0), None);
        assert_eq!(primary(Some(lead(4, "b")), None).as_deref(), Some("a"));
        assert_eq!(primary(Some(lead(4, "b")), Some(lead(8, "a"))).as_deref(), Some("b"));
        assert_eq!(primary(Some(lead(9, "c")), Some(lead(8, "a"))), None);
        assert_eq!(primary(None, None), None);
    }

    #[test]
    fn a_deletion_does_not_wait_for_removed_nodes() {
        let erased = |record: &Record, exists: fn(&str) -> bool| {
            without_absent(record, true, exists).map(|next| (next.primary.is_erased, next.standby.is_erased))
        };
        let alone = Record { state: State::Alone, ..paired() };

        assert_eq!(erased(&paired(), |node| node == "b"), None);
        assert_eq!(erased(&alone, |node| node == "b"), Some((true, false)));
        assert_eq!(erased(&paired(), |_| false), Some((true, true)));
        assert_eq!(without_absent(&alone, false, |_| false), None);
    }
}
