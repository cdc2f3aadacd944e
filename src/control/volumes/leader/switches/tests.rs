use phalanx_api::volume_data::{Lineage, Place, Previous, Purpose, annotation};
use phalanx_node_control::volumes::place_at;
use phalanx_pods::volumes::{LOCAL_PATH, MADE, PROVISIONED_BY};
use serde_json::{from_value, json};

use super::*;

fn place(path: &str) -> Place {
    Place { node: "a".to_owned(), path: path.to_owned() }
}

fn set(id: &str) -> RestoreSet {
    RestoreSet { id: id.to_owned(), ..RestoreSet::default() }
}

fn prepare(volume: &mut PersistentVolume, id: &str, arrival: Arrival) {
    let switch = Some(Switch { set: set(id), arrival, restored_at: None });
    Transfer { switch, ..core::begun(volume, Purpose::Refill, "a", "/v", id) }.write_to(volume);
    annotate(&mut volume.metadata, PAUSED, Some("restored".to_owned()));
}

fn prepared() -> PersistentVolume {
    let metadata = json!({"name": "pv", "annotations": {PROVISIONED_BY: LOCAL_PATH, MADE: "true"}});
    let spec = json!({"claimRef": {"namespace": "shop", "name": "db", "uid": "today"}});
    let mut volume = from_value(json!({"metadata": metadata, "spec": spec})).unwrap();

    place_at(&mut volume, &place("/v/pv_shop_db"));
    prepare(&mut volume, "1", Arrival::Replaced { lineage: "monday".to_owned(), undone: None });
    volume
}

#[test]
fn a_volume_switches_once_and_stays_paused_until_it_is_released() {
    let mut volume = prepared();
    assert!(!apply(&mut volume, &set("other")));
    assert!(apply(&mut volume, &set("1")));
    assert!(!apply(&mut volume, &set("1")));
    assert!(has_switched(&volume, &set("1")) && annotation(&volume.metadata, PAUSED).is_some());

    release(&mut volume, &set("1"), None);
    assert_eq!(annotation(&volume.metadata, PAUSED), None);
    assert_eq!(core::place_of(&volume), Some(place("/v/pv_shop_db_1")));
    assert!(Transfer::of(&volume).unwrap().leftovers.is_empty());
}

#[test]
fn a_released_volume_cannot_switch_and_only_a_restored_cluster_keeps_its_copy() {
    for mark in [None, Some("7/2")] {
        let mut volume = prepared();
        release(&mut volume, &set("1"), mark);

        assert!(!apply(&mut volume, &set("1")) && !has_switched(&volume, &set("1")));
        assert_eq!(Transfer::of(&volume).unwrap().leftovers.contains(&place("/v/pv_shop_db_1")), mark.is_none());
    }
}

#[test]
fn an_undo_removes_neither_directory_however_it_ends() {
    let original = place("/v/pv_shop_db");
    assert_eq!(core::unrenamed(&core::renamed(&original)), original);

    let mut volume = prepared();
    apply(&mut volume, &set("1"));
    release(&mut volume, &set("1"), None);
    prepare(&mut volume, "2", Arrival::Returned { place: original.clone(), has_data: true });

    let mut canceled = volume.clone();
    release(&mut canceled, &set("2"), None);
    let transfer = Transfer::of(&canceled).unwrap();
    assert_eq!(transfer.previous[0].place, original);
    assert!(!transfer.leftovers.contains(&original));

    apply(&mut volume, &set("2"));
    release(&mut volume, &set("2"), None);
    assert_eq!(core::place_of(&volume), Some(original));
    assert_eq!(Lineage::of(&volume).id, "today");

    let transfer = Transfer::of(&volume).unwrap();
    let lineage = "monday".to_owned();
    let left = Previous { place: place("/v/pv_shop_db_1"), lineage, is_renamed: false, set: Some(set("2")) };
    assert_eq!(transfer.previous, [left]);
    assert_eq!(transfer.leftovers, [place("/v/.pv_shop_db_2.partial")]);
}
