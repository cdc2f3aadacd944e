//! Decides which snapshots verified repositories can do without. Pure.
//!
//! A claim needs a snapshot until `keep` intervals of the schedule have each added a newer one of the same data, in a
//! complete set that was read back, and for as long as the calendar keeps it. So nothing that a user, a fault or an
//! empty directory causes in a short time can push it out. A set goes when none of its claims needs it.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_api::backup_calendar::Calendar;
use phalanx_api::volume_data::Snapshot;

use crate::vault::Verdict;

pub(super) struct Policy<'a> {
    pub keep: usize,
    pub every_s: i64,
    pub calendar: Calendar,
    /// The mark of a recent restore of the cluster. Backups from before it stay, because the wrong one may be in use.
    pub restored_at: Option<&'a str>,
}

/// The backups of a claim.
#[derive(Default)]
pub(super) struct History {
    /// Oldest first.
    pub snapshots: Vec<Snapshot>,
    /// The ID of the volume's lineage.
    pub lineage: String,
    /// The volume's last backup, if it can be relied on. Otherwise none of the snapshots counts or expires.
    pub latest: Option<String>,
}

/// By claim. One whose repository cannot be listed is absent.
pub(super) type Histories = BTreeMap<String, History>;
/// The IDs of snapshots, by claim.
pub(super) type Expired = BTreeMap<String, Vec<String>>;

impl History {
    pub fn accept(&mut self, verdict: &Verdict) {
        self.snapshots.clone_from(&verdict.snapshots);
        if !verdict.is_read || !verdict.is_whole() {
            self.latest = None;
        }
    }

    /// The claims in any of its sets.
    pub fn siblings(&self) -> BTreeSet<String> {
        self.snapshots.iter().flat_map(claims_of).cloned().collect()
    }

    /// The claims in the set of its last backup.
    pub fn current_siblings(&self) -> &[String] {
        let latest = self.snapshots.iter().find(|snapshot| self.latest.as_ref() == Some(&snapshot.id));
        latest.map(claims_of).unwrap_or_default()
    }

    fn in_set_of(&self, other: &Snapshot) -> Option<&Snapshot> {
        let set = other.set.as_ref()?;
        self.snapshots.iter().find(|snapshot| snapshot.set.as_ref().is_some_and(|own| own.id == set.id))
    }
}

/// Returns the snapshots of `claim` to remove, with the rest of their sets.
pub(super) fn expired(claim: &str, histories: &Histories, policy: &Policy<'_>) -> Expired {
    let unneeded: BTreeMap<&str, Vec<&Snapshot>> =
        histories.iter().map(|(name, history)| (name.as_str(), surplus(history, histories, policy))).collect();

    let mut expired = Expired::new();
    for &snapshot in unneeded.get(claim).into_iter().flatten() {
        if !claims_of(snapshot).iter().all(|name| histories.contains_key(name)) {
            continue;
        }

        let mut members = vec![(claim, snapshot)];
        for name in claims_of(snapshot).iter().filter(|name| *name != claim) {
            members.extend(histories[name].in_set_of(snapshot).map(|member| (name.as_str(), member)));
        }

        if members.iter().all(|(name, member)| unneeded[*name].iter().any(|other| other.id == member.id)) {
            for (name, member) in members {
                expired.entry(name.to_owned()).or_default().push(member.id.clone());
            }
        }
    }
    expired
}

/// The snapshots that one claim does not need. Those with a later time than its last backup stay, because either clock
/// may have been wrong.
fn surplus<'a>(history: &'a History, histories: &Histories, policy: &Policy<'_>) -> Vec<&'a Snapshot> {
    let own = history.snapshots.iter().rev().filter(|snapshot| snapshot.lineage() == history.lineage);
    let own: Vec<&Snapshot> = own.skip_while(|snapshot| history.latest.as_ref() != Some(&snapshot.id)).collect();
    let kept = kept_by_calendar(own.clone(), histories, &policy.calendar);

    let mut any = Intervals::default();
    let mut with_data = Intervals::default();
    let mut surplus = Vec::new();
    for snapshot in own {
        let newer = if snapshot.is_empty() { any.count } else { with_data.count };
        let is_spared = policy.restored_at.is_some_and(|mark| snapshot.restored_at != mark);
        if newer >= policy.keep.max(1) && !is_spared && !kept.contains(&began_s(snapshot)) {
            surplus.push(snapshot);
        }

        if is_restorable(snapshot, histories) {
            any.add(snapshot, policy.every_s);
            if !snapshot.is_empty() {
                with_data.add(snapshot, policy.every_s);
            }
        }
    }
    surplus
}

/// The last backup of a period may be incomplete or requested. It is then kept in addition to the better one before it.
fn kept_by_calendar(mut snapshots: Vec<&Snapshot>, histories: &Histories, calendar: &Calendar) -> BTreeSet<i64> {
    let select = |among: &[&Snapshot]| calendar.kept(among.iter().copied().map(began_s));

    snapshots.retain(|snapshot| !snapshot.is_empty());
    let mut kept = select(&snapshots);

    snapshots.retain(|snapshot| is_restorable(snapshot, histories));
    kept.extend(select(&snapshots));

    snapshots.retain(|snapshot| !snapshot.is_extra);
    kept.extend(select(&snapshots));
    kept
}

fn is_restorable(snapshot: &Snapshot, histories: &Histories) -> bool {
    let has_member = |history: &History| history.latest.is_some() && history.in_set_of(snapshot).is_some();
    claims_of(snapshot).iter().all(|name| histories.get(name).is_some_and(has_member))
}

fn claims_of(snapshot: &Snapshot) -> &[String] {
    snapshot.set.as_ref().map(|set| set.claims.as_slice()).unwrap_or_default()
}

/// A set belongs to one day, even if it was made across midnight.
fn began_s(snapshot: &Snapshot) -> i64 {
    snapshot.set.as_ref().map_or(snapshot.time_s, |set| set.time_s)
}

/// Counts the intervals that have a scheduled snapshot, going back in time.
#[derive(Default)]
struct Intervals {
    count: usize,
    last_s: i64,
}

impl Intervals {
    fn add(&mut self, snapshot: &Snapshot, every_s: i64) {
        // A backup may have waited for its turn, which brings it closer to the next one.
        let is_apart = self.count == 0 || self.last_s - snapshot.time_s >= every_s / 4 * 3;
        if is_apart && !snapshot.is_extra {
            self.count += 1;
            self.last_s = snapshot.time_s;
        }
    }
}

#[cfg(test)]
mod tests;
