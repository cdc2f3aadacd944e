use phalanx_api::volume_data::{DATA_STATUS, TRANSFER};
use phalanx_pods::volumes::{LOCAL_PATH, PROVISIONED_BY};
use serde_json::{Value, from_value, json};

use super::*;

const NOW_S: i64 = 1_000_000;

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
        assert_eq!(switched(&volume, &to, &Arrival::Moved), None, "{phase:?}");
    }

    let (volume, to) = copying(Purpose::Move, Phase::Verified, true);
    assert_eq!(switched(&volume, &source(), &Arrival::Moved), None, "another copy");
    let mut canceled = volume.clone();
    annotate(&mut canceled.metadata, MOVE_TO, None);
    assert_eq!(switched(&canceled, &to, &Arrival::Moved), None);

    let moved = switched(&volume, &to, &Arrival::Moved).unwrap();
    assert_eq!(place_of(&moved).unwrap(), Place { node: "b".to_owned(), path: "/w/pvc-1_shop_db_1".to_owned() });
    assert_eq!(Transfer::of(&moved).unwrap().leftovers, [source()]);
    assert_eq!(annotation(&moved.metadata, PAUSED), None);
}

#[test]
fn a_restore_never_removes_an_earlier_directory() {
    let (mut volume, to) = copying(Purpose::Refill, Phase::Copying, true);
    Transfer { leftovers: vec![source()], ..Transfer::of(&volume).unwrap() }.write_to(&mut volume);
    let restored = switched(&volume, &to, &Arrival::Filled { lineage: new_lineage() }).unwrap();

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
    let step = |volume: &PersistentVolume, claim| next_step(volume, claim, Due::default(), NOW_S);
    let claim = claim(json!({}));
    let of = |phase, is_paused| copying(Purpose::Move, phase, is_paused).0;

    assert_eq!(step(&of(Phase::Verified, true), Some(&claim)), Some(Step::Resume));
    assert_eq!(step(&of(Phase::Verified, false), Some(&claim)), Some(Step::Abandon));
    assert_eq!(step(&of(Phase::Copying, false), None), Some(Step::Discard));
    assert_eq!(step(&of(Phase::Abandoned { until_s: NOW_S + 1 }, false), Some(&claim)), None);
    assert_eq!(step(&of(Phase::Abandoned { until_s: NOW_S }, false), Some(&claim)), Some(Step::Discard));
}

#[test]
fn a_claim_is_saved_while_it_is_being_deleted_but_not_without_its_data() {
    let step = |claim| next_step(&volume(), Some(&claim), Due { backup: Some(Work::Backup), ..Due::default() }, NOW_S);

    let mut deleted = claim(json!({}));
    deleted.metadata.deletion_timestamp = Some(Time(jiff::Timestamp::UNIX_EPOCH));
    assert_eq!(step(deleted), Some(Step::Save(Work::Backup)));
    assert_eq!(step(claim(json!({DATA_STATUS: json!({"state": "Missing", "message": ""}).to_string()}))), None);
}

#[test]
fn repeated_undos_reach_every_previous_directory() {
    let mut volume = volume();
    let mut replace = |lineage: &str, undone: Option<Place>| {
        let transfer = begun(&volume, Purpose::Refill, "a", "/v", &new_lineage());
        transfer.write_to(&mut volume);
        annotate(&mut volume.metadata, PAUSED, Some("restored".to_owned()));
        volume = switched(&volume, &transfer.to, &Arrival::Replaced { lineage: lineage.to_owned(), undone }).unwrap();
        Transfer::of(&volume).unwrap()
    };

    replace("monday", None);
    let last = replace("tuesday", None).previous.pop().unwrap();
    assert_eq!(last.lineage, "monday");

    let mut undone = replace(&last.lineage, Some(last.place.clone()));
    assert_eq!(undone.leftovers, [last.place], "it has been copied");
    assert_eq!(undone.previous.pop().unwrap().place, source());
    assert_eq!(undone.previous[0].lineage, "tuesday");
}

#[test]
fn the_record_of_format_1_opens() {
    let record = r#"{"purpose":"Move","phase":{"Abandoned":{"untilS":7}},"to":{"node":"b","path":"/w/x_y"},
        "leftovers":[{"node":"a","path":"/v/pvc-1_shop_db"}]}"#;
    let mut volume = volume();
    annotate(&mut volume.metadata, TRANSFER, Some(record.to_owned()));

    let to = Place { node: "b".to_owned(), path: "/w/x_y".to_owned() };
    let phase = Phase::Abandoned { until_s: 7 };
    assert_eq!(
        Transfer::of(&volume),
        Some(Transfer { leftovers: vec![source()], ..Transfer::new(Purpose::Move, phase, to) })
    );
}
