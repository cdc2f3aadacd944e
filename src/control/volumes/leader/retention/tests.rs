//! Tests which snapshots expire, alone and in sets.

use phalanx_api::volume_data::BackupSet;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const HOUR_S: i64 = 3_600;

fn policy() -> Policy<'static> {
    Policy { keep: 2, every_s: 100 * HOUR_S, calendar: Calendar::default(), restored_at: None }
}

/// Each word is an hour, followed by `x` for an extra snapshot, `e` for an empty one, `o` for another lineage, or `s`
/// for one in a set of `data` and `wal`.
fn history(words: &str) -> History {
    let snapshot = |word: &str| {
        let time_s = word.trim_end_matches(char::is_alphabetic).parse::<i64>().unwrap() * HOUR_S;
        let set = BackupSet {
            id: time_s.to_string(),
            claims: vec!["data".to_owned(), "wal".to_owned()],
            time_s,
            left_out: Vec::new(),
        };
        Snapshot {
            id: word.to_owned(),
            time_s,
            is_extra: word.contains('x'),
            bytes: Some(u64::from(!word.contains('e'))),
            claim_uid: if word.contains('o') { "other" } else { "own" }.to_owned(),
            set: word.contains('s').then_some(set),
            ..Snapshot::default()
        }
    };
    History {
        snapshots: words.split_whitespace().map(snapshot).collect(),
        lineage: "own".to_owned(),
        latest: words.split_whitespace().next_back().map(str::to_owned),
    }
}

/// What the check of `data` removes from `data` and from `wal`.
fn removed(data: History, wal: Option<History>, policy: &Policy<'_>) -> [String; 2] {
    let mut histories = Histories::from([("data".to_owned(), data)]);
    histories.extend(wal.map(|wal| ("wal".to_owned(), wal)));

    let expired = expired("data", &histories, policy);
    ["data", "wal"].map(|claim| expired.get(claim).map(|ids| ids.join(" ")).unwrap_or_default())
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
        assert_eq!(removed(history(words), None, &policy())[0], expected, "{words}");
    }
}

#[test]
fn nothing_expires_without_proof() {
    let whole = Verdict { is_read: true, snapshots: history("0 100 200 900").snapshots, ..Verdict::default() };
    let after = |verdict: &Verdict, latest: &str, policy: &Policy<'_>| {
        let mut data = history("");
        data.latest = Some(latest.to_owned());
        data.accept(verdict);
        removed(data, None, policy).concat()
    };
    assert_eq!(after(&whole, "200", &policy()), "0", "the last one is from a clock that was ahead");

    for verdict in [
        Verdict { is_read: false, ..whole.clone() },
        Verdict { needs_repair: Some("a pack is missing".to_owned()), ..whole.clone() },
        Verdict { broken: vec!["900".to_owned()], ..whole.clone() },
    ] {
        assert_eq!(after(&verdict, "200", &policy()), "", "{verdict:?}");
    }
    assert_eq!(after(&whole, "unlisted", &policy()), "");
    assert_eq!(after(&whole, "200", &Policy { restored_at: Some("300/7"), ..policy() }), "");
}

#[test]
fn a_set_stays_or_goes_as_a_whole() {
    for (data, wal, expected, why) in [
        ("0s 100s 200s", "0s 100s 200s", ["0s", "0s"], "complete sets"),
        ("0s 100s 200s 300s", "0s 300s", ["", ""], "incomplete sets do not count"),
        ("0s 100s 200s", "100s 200s", ["0s", ""], "an interrupted removal"),
        ("0s 100s 200s 300s", "0s 100se 200se 300se", ["100s", "100se"], "the sibling's last data"),
        ("0s 100s 200s", "0so 100s 200s", ["", ""], "the sibling's earlier lineage"),
        ("0s 100 200 300", "0s", ["100", ""], "the sibling has left the pod"),
        ("0 100s 200s", "1 100s 200s", ["0", ""], "from before the upgrade"),
    ] {
        assert_eq!(removed(history(data), Some(history(wal)), &policy()), expected, "{why}");
    }
}

#[test]
fn a_set_with_a_damaged_or_unreadable_sibling_neither_counts_nor_expires() {
    for words in ["0 100s 200s 300s", "0s 100 200"] {
        for wal in [None, Some(History { latest: None, ..history(words) })] {
            assert_eq!(removed(history(words), wal, &policy()), ["", ""], "{words}");
        }
    }
}

#[test]
fn a_lesser_backup_does_not_take_the_place_of_a_days_last_good_one() {
    let daily = Policy { calendar: Calendar { daily: 3, ..Calendar::default() }, ..policy() };
    let data = history("0s 25s 26s 27sx 28s 29se 100s 200s");
    let wal = history("0s 25s 26s 27sx 29se 100s 200s");
    assert_eq!(removed(data, Some(wal), &daily), ["29se 25s 0s", "29se 25s 0s"]);
}

#[test]
fn sets_and_the_calendar_only_add_to_keep() {
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..300 {
        let mut hour = 0;
        let mut words = [String::new(), String::new()];
        for _ in 0..20 {
            hour += random.random_range(1..150);
            let kind = ["s", "s", "s", "sx", ""][random.random_range(0..5)];
            for own in &mut words {
                if let Some(state) = ["", "", "", "", "e", "o"].get(random.random_range(0..7_usize)) {
                    own.push_str(&format!("{hour}{kind}{state} "));
                }
            }
        }

        let [keep, daily, weekly, monthly] = [(); 4].map(|()| random.random_range(0..4_usize));
        let plain = Policy { keep, ..policy() };
        let calendar = Calendar { daily, weekly, monthly, ..Calendar::default() };
        let gone = removed(history(&words[0]), Some(history(&words[1])), &Policy { calendar, ..plain });

        let mut sets_gone = BTreeSet::new();
        let mut sets_left = BTreeSet::new();
        for (own, gone) in words.iter().zip(&gone) {
            let by_keep = removed(history(&own.replace('s', "")), None, &plain).concat();
            for snapshot in history(own).snapshots {
                let is_gone = gone.split(' ').any(|id| id == snapshot.id);
                assert!(!is_gone || by_keep.split(' ').any(|id| id == snapshot.id.replace('s', "")), "{words:?}");

                let sets = if is_gone { &mut sets_gone } else { &mut sets_left };
                sets.extend(snapshot.set.map(|set| set.id));
            }
        }
        assert!(sets_gone.is_disjoint(&sets_left), "{words:?}");
    }
}
