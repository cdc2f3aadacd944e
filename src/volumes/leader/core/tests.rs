use phalanx_api::volume_data::{DATA_STATUS, TRANSFER};
use phalanx_pods::volumes::{LOCAL_PATH, MADE, PROVISIONED_BY};
use serde_json::{Value, from_value, json};

use super::*;

const NOW_S: i64 = 1_000_000;
const NOTHING_DUE: Due = Due { probe: false, removal: false, fill: false };

fn source() -> Place {
    Place { node: "a".to_owned(), path: "/v/pvc-1_shop_db".to_owned() }
}

fn volume() -> PersistentVolume {
    let metadata = json!({"name": "pvc-1", "annotations": {PROVISIONED_BY: LOCAL_PATH, MADE: "true"}});
    let spec = json!({"hostPath": {"path": ""}, "claimRef": {"namespace": "shop", "name": "db"}});
    let mut volume = from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
    place_at(&mut volume, &source());
    volume
}

fn copying(purpose: Purpose, phase: Phase, is_paused: bool) -> (PersistentVolume, Place) {
    let mut volume = volume();
    let transfer = Transfer { phase, ..begun(&volume, purpose, "b", "/w/", "1") };
    transfer.write_to(&mut volume);
    annotate(&mut volume.metadata, PAUSED, is_paused.then(|| "moved".to_owned()));
    annotate(&mut volume.metadata, MOVE_TO, (purpose == Purpose::Move && is_paused).then(|| "b".to_owned()));
    (volume, transfer.to)
}

fn claim(annotations: Value) -> PersistentVolumeClaim {
    from_value(json!({"metadata": {"name": "db", "annotations": annotations}})).unwrap()
}

#[test]
fn a_move_switches_only_while_it_is_paused_and_verified() {
    for (phase, is_paused) in [(Phase::Verified, false), (Phase::Copied, true), (Phase::Abandoned { until_s: 1 }, true)]
    {
        let (volume, to) = copying(Purpose::Move, phase, is_paused);
        assert_eq!(switched(&volume, &to), None, "{phase:?}");
    }

    let (volume, to) = copying(Purpose::Move, Phase::Verified, true);
    assert_eq!(switched(&volume, &source()), None, "another copy");
    let mut canceled = volume.clone();
    annotate(&mut canceled.metadata, MOVE_TO, None);
    assert_eq!(switched(&canceled, &to), None);

    let moved = switched(&volume, &to).unwrap();
    assert_eq!(place_of(&moved).unwrap(), Place { node: "b".to_owned(), path: "/w/pvc-1_shop_db_1".to_owned() });
    assert_eq!(Transfer::of(&moved).unwrap().leftovers, [source()]);
    assert_eq!(annotation(&moved.metadata, PAUSED), None);
}

#[test]
fn a_restore_never_removes_an_earlier_directory() {
    let (mut volume, to) = copying(Purpose::Refill, Phase::Copying, true);
    Transfer { leftovers: vec![source()], ..Transfer::of(&volume).unwrap() }.write_to(&mut volume);
    let restored = switched(&volume, &to).unwrap();

    assert_eq!(Transfer::of(&restored), None);
    assert!(!restored.metadata.finalizers.unwrap().contains(&TRANSFER.to_owned()));
}

/// A cluster may be restored from a backup that was made during a move. The copy is the only data then.
#[test]
fn giving_up_removes_only_the_partial_copy() {
    let (volume, _) = copying(Purpose::Move, Phase::Verified, true);
    let transfer = Transfer::of(&volume).unwrap();
    let partial = [Place { node: "b".to_owned(), path: "/w/.pvc-1_shop_db_1.partial".to_owned() }];

    assert_eq!(abandoned(transfer.clone(), false, NOW_S).leftovers, partial);
    assert_eq!(begun(&volume, Purpose::Move, "c", "/w", "2").leftovers, partial);
    assert_eq!(begun(&volume, Purpose::Move, "b", "/w", "2").to, transfer.to, "the same target continues");

    let mut moved = volume.clone();
    discarded(transfer.clone(), true).write_to(&mut moved);
    assert_ne!(begun(&moved, Purpose::Move, "b", "/w", "2").to, transfer.to, "a leftover is never used again");
}

#[test]
fn a_new_volume_stays_unbound_after_a_failure() {
    let (mut volume, _) = copying(Purpose::Fill, Phase::Copying, false);
    for is_resumable in [true, false, false] {
        abandoned(Transfer::of(&volume).unwrap(), is_resumable, NOW_S).write_to(&mut volume);
        assert!(is_being_filled(&volume));
    }
}

#[test]
fn a_new_leader_first_undoes_what_the_last_one_has_left() {
    let step = |volume: &PersistentVolume, claim| next_step(volume, claim, None, NOTHING_DUE, NOW_S);
    let claim = claim(json!({}));
    let of = |phase, is_paused| copying(Purpose::Move, phase, is_paused).0;

    assert_eq!(step(&of(Phase::Verified, true), Some(&claim)), Some(Step::Resume));
    assert_eq!(step(&of(Phase::Verified, false), Some(&claim)), Some(Step::Abandon));
    assert_eq!(step(&of(Phase::Copying, false), None), Some(Step::Discard));
    assert_eq!(step(&of(Phase::Abandoned { until_s: NOW_S + 1 }, false), Some(&claim)), None);
    assert_eq!(step(&of(Phase::Abandoned { until_s: NOW_S }, false), Some(&claim)), Some(Step::Discard));
}

#[test]
fn backups_follow_the_schedule_and_skip_a_claim_without_its_data() {
    let is_due = |ago_s: i64, failure: &str, mut annotations: Value| {
        let at_s = NOW_S - ago_s;
        let status = json!({"madeS": at_s, "triedS": at_s, "failure": failure, "everyS": 7_200});
        annotations[BACKUP_STATUS] = status.to_string().into();
        next_step(&volume(), Some(&claim(annotations)), Some(7_200), NOTHING_DUE, NOW_S) == Some(Step::Backup)
    };

    assert!(!is_due(7_199, "", json!({})) && is_due(7_200, "", json!({})));
    assert!(is_due(-5, "", json!({})), "a clock was ahead");
    assert!(!is_due(299, "broken", json!({})) && is_due(300, "broken", json!({})));
    assert!(!is_due(300, "broken", json!({BACKUP_STOP: "true"})));
    assert!(is_due(1, "", json!({BACKUP_NOW: "1"})));
    assert!(!is_due(9_000, "", json!({DATA_STATUS: json!({"state": "Missing", "message": ""}).to_string()})));
}

#[test]
fn a_restore_makes_only_a_failed_backup_due() {
    for (failure, step) in [("node a is unreachable", Some(Step::Backup)), ("", None)] {
        let status = json!({"madeS": NOW_S, "triedS": NOW_S, "failure": failure, "everyS": 7_200});
        let mut claim = claim(json!({BACKUP_STATUS: status.to_string()}));
        retry_backup(&mut claim);

        assert_eq!(next_step(&volume(), Some(&claim), Some(7_200), NOTHING_DUE, NOW_S), step);
    }
}

#[test]
fn the_record_of_format_1_opens() {
    let record = r#"{"purpose":"Move","phase":{"Abandoned":{"untilS":7}},"to":{"node":"b","path":"/w/x_y"},
        "leftovers":[{"node":"a","path":"/v/pvc-1_shop_db"}]}"#;
    let mut volume = volume();
    annotate(&mut volume.metadata, TRANSFER, Some(record.to_owned()));

    let to = Place { node: "b".to_owned(), path: "/w/x_y".to_owned() };
    let phase = Phase::Abandoned { until_s: 7 };
    assert_eq!(Transfer::of(&volume), Some(Transfer { purpose: Purpose::Move, phase, to, leftovers: vec![source()] }));
}
