//! Decides which snapshots a verified repository can do without. Pure.
//!
//! A snapshot goes only after `keep` intervals of the schedule have each added a newer one of the same data. So nothing
//! that a user, a fault or an empty directory causes in a short time can push it out.

use phalanx_api::volume_data::Snapshot;

use crate::vault::Verdict;

pub(super) struct Policy<'a> {
    pub keep: usize,
    pub every_s: i64,
    /// The ID of the volume's lineage.
    pub lineage: &'a str,
    /// The mark of a recent restore of the cluster. Backups from before it stay, because the wrong one may be in use.
    pub restored_at: Option<&'a str>,
}

/// Returns the IDs of the snapshots to remove. `latest` is the volume's last backup.
pub(super) fn expired(verdict: &Verdict, latest: &str, policy: &Policy<'_>) -> Vec<String> {
    match verdict.is_read && verdict.is_whole() {
        true => surplus(&verdict.snapshots, latest, policy),
        false => Vec::new(),
    }
}

/// The snapshots that would expire if all data were read back. Those with a later time than `latest` stay, because
/// either clock may have been wrong.
pub(super) fn surplus(oldest_first: &[Snapshot], latest: &str, policy: &Policy<'_>) -> Vec<String> {
    let own = oldest_first.iter().rev().filter(|snapshot| snapshot.lineage() == policy.lineage);

    let mut any = Intervals::default();
    let mut with_data = Intervals::default();
    let mut surplus = Vec::new();
    for snapshot in own.skip_while(|snapshot| snapshot.id != latest) {
        let newer = if snapshot.is_empty() { any.count } else { with_data.count };
        let is_spared = policy.restored_at.is_some_and(|mark| snapshot.restored_at != mark);
        if newer >= policy.keep.max(1) && !is_spared {
            surplus.push(snapshot.id.clone());
        }

        any.add(snapshot, policy.every_s);
        if !snapshot.is_empty() {
            with_data.add(snapshot, policy.every_s);
        }
    }
    surplus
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
mod tests {
    use super::*;

    const POLICY: Policy<'_> = Policy { keep: 2, every_s: 100, lineage: "own", restored_at: None };

    /// Each word is a time, followed by `x` for an extra snapshot, `e` for an empty one or `o` for another lineage.
    fn verdict(words: &str) -> Verdict {
        let snapshot = |word: &str| Snapshot {
            id: word.to_owned(),
            time_s: word.trim_end_matches(char::is_alphabetic).parse().unwrap(),
            is_extra: word.ends_with('x'),
            bytes: Some(u64::from(!word.ends_with('e'))),
            claim_uid: if word.ends_with('o') { "other" } else { "own" }.to_owned(),
            ..Snapshot::default()
        };
        Verdict { is_read: true, snapshots: words.split(' ').map(snapshot).collect(), ..Verdict::default() }
    }

    #[test]
    fn only_scheduled_backups_of_the_same_data_push_older_ones_out() {
        for (words, expected) in [
            ("0 50x 100 200", "50x 0"),
            ("0 100 200x 300x 400x", ""),
            ("0 100 105 110 115", ""),
            ("0 100e 200e 300e", "100e"),
            ("0o 100o 200o 300 400 500", "300"),
        ] {
            let latest = words.rsplit(' ').next().unwrap();
            assert_eq!(expired(&verdict(words), latest, &POLICY).join(" "), expected, "{words}");
        }
    }

    #[test]
    fn nothing_expires_without_proof() {
        let whole = verdict("0 100 200 900");
        assert_eq!(expired(&whole, "200", &POLICY), ["0"], "the last one is from a clock that was ahead");

        for verdict in [
            Verdict { is_read: false, ..whole.clone() },
            Verdict { needs_repair: Some("a pack is missing".to_owned()), ..whole.clone() },
            Verdict { broken: vec!["900".to_owned()], ..whole.clone() },
        ] {
            assert!(expired(&verdict, "200", &POLICY).is_empty(), "{verdict:?}");
        }
        assert!(expired(&whole, "unlisted", &POLICY).is_empty());
        assert!(expired(&whole, "200", &Policy { restored_at: Some("300/7"), ..POLICY }).is_empty());
    }
}
