use phalanx_api::replication::{PROVISIONER, Replica, State};
use phalanx_api::volume_data::{
    Arrival, DATA_STATUS, DataState, DataStatus, Phase, Purpose, RESTORE, Transfer, annotate,
};
use phalanx_node_control::volumes::on_node;
use phalanx_pods::volumes::{MADE, PROVISIONED_BY, is_made};
use serde_json::{from_value, json};

use super::super::core::{self, Due, Step};
use super::*;

/// A volume with copies on `a` and `b`.
fn volume(primary: &str, change: impl FnOnce(&mut Record)) -> PersistentVolume {
    let copy = |node: &str| Replica::new(node.to_owned(), "0-0".to_owned());
    let mut record = Record {
        era: 0,
        version: 1,
        slot: 0,
        bytes: 1 << 30,
        primary: copy(primary),
        standby: copy(if primary == "a" { "b" } else { "a" }),
        state: State::Paired,
        attachment: None,
        needs_comparison: false,
        request: None,
        alone_since_s: None,
        leftovers: Vec::new(),
    };
    change(&mut record);

    let metadata = json!({"name": "pvc-1", "annotations": {PROVISIONED_BY: PROVISIONER, MADE: "true"}});
    let spec = json!({
        "local": {"path": format!("{MOUNTS}/pvc-1/pvc-1_shop_db")},
        "claimRef": {"namespace": "shop", "name": "db"},
        "nodeAffinity": on_node(primary),
    });
    let mut volume = from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
    record.write_to(&mut volume);
    volume
}

fn on(primary: &str) -> PersistentVolume {
    volume(primary, |_| {})
}

fn leaving(primary: &str) -> PersistentVolume {
    volume(primary, |record| record.request = Some(Request::Handover))
}

fn begin_fill(volume: &mut PersistentVolume) -> Transfer {
    let transfer = core::begun(volume, Purpose::Fill, "a", &file_system(volume).unwrap(), "1");
    transfer.write_to(volume);
    transfer
}

#[test]
fn a_job_ends_for_a_new_primary_or_request_but_not_for_a_lost_standby() {
    assert!(is_relocated(&on("a"), &on("b")));
    assert!(is_relocated(&on("a"), &leaving("a")));
    assert!(!is_relocated(&leaving("a"), &on("a")));
    assert!(!is_relocated(&on("a"), &volume("a", |record| record.state = State::Alone)));
}

#[test]
fn a_set_stays_whole_while_its_volumes_change_nodes() {
    assert!(are_together(&leaving("a"), &on("b")) && are_together(&on("b"), &leaving("a")));
    assert!(!are_together(&on("a"), &on("b")));
}

#[test]
fn a_fill_waits_for_the_file_system_and_follows_the_primary() {
    let mut claim = PersistentVolumeClaim::default();
    annotate(&mut claim.metadata, SELECTED_NODE, Some("a".to_owned()));
    assert_eq!(filling_node(&on("b"), &claim), Some("b"));

    annotate(&mut claim.metadata, RESTORE, Some("latest".to_owned()));
    let step = |bytes| {
        let mut volume = volume("a", |record| record.bytes = bytes);
        begin_fill(&mut volume);
        core::next_step(&volume, Some(&claim), Due { fill: true, probe: true, ..Due::default() }, 0)
    };
    assert_eq!([step(0), step(1)], [None, Some(Step::Refill)]);
}

#[test]
fn a_switch_before_a_takeover_is_not_repeated_after_it() {
    let to = core::place_of(&on("a"));
    let status = DataStatus { to, ..DataStatus::new(DataState::Copying, String::new()) };
    let mut claim = PersistentVolumeClaim::default();
    annotate(&mut claim.metadata, DATA_STATUS, Some(json!(status).to_string()));

    assert!(core::is_unreported(&on("b"), &claim));
}

#[test]
fn an_empty_directory_counts_as_made_and_a_failed_copy_frees_its_space() {
    let mut volume = on("a");
    let transfer = begin_fill(&mut volume);
    let arrival = Arrival::Empty { lineage: "new".to_owned(), screened: None };
    let switched = core::switched(&volume, &transfer.to, &arrival).unwrap();
    assert!(is_made(&switched) && transfer.to.path.starts_with(&format!("{MOUNTS}/pvc-1/")));

    let dropped = core::dropped(transfer.clone());
    assert_eq!((dropped.phase, dropped.leftovers.len()), (Phase::Waiting, 2));
    assert_eq!(core::unused_copy(&dropped), Some(&transfer.to));

    let finished = Transfer { phase: Phase::Finished, ..transfer };
    assert_eq!(core::dropped(finished.clone()), finished, "the volume uses it");
}
