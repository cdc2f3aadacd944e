//! What a node's cleanup removes, on disks of a given size.

use std::sync::Arc;

use super::*;
use crate::fixture::{Fixture, on_small_disk};
use crate::load;

const GIB: u64 = 1 << 30;
const FULL: Disk = Disk { total: 4 * GIB, available: 0 };

/// A node whose pods name these images.
struct Node(&'static [&'static str]);

impl Demand for Node {
    fn reserve_bytes(&self, _: u64) -> u64 {
        GIB
    }

    fn reserve_inodes(&self, _: u64) -> u64 {
        50
    }

    fn images(&self) -> Vec<String> {
        self.0.iter().map(ToString::to_string).collect()
    }
}

fn start(fixture: &Fixture, node: Node) -> ImageService {
    let service = fixture.service();
    service.clean_for(Arc::new(node));
    service
}

fn removed(collected: Result<Collected, ImageError>) -> String {
    collected.unwrap().removed.join(" ").replace("docker.io/library/", "")
}

fn round(service: &ImageService, disk: Disk) -> String {
    removed(collect(service.store(), service.settings(), service.without_reserve(disk), &service.kept()))
}

#[test]
fn cleanup_starts_well_before_the_reserve_on_any_disk() {
    let fixture = Fixture::new();
    let service = start(&fixture, Node(&[]));

    for total in [2 * GIB, 8 * GIB, 1_000 * GIB] {
        fixture.used_at("old", 100);
        assert_eq!(round(&service, Disk { total, available: GIB + total / 6 }), "");
        assert_eq!(round(&service, Disk { total, available: GIB + total / 7 }), "old:latest");
    }
}

#[test]
fn a_shortage_of_inodes_removes_only_as_many_images_as_needed() {
    let fixture = Fixture::new();
    let service = start(&fixture, Node(&["db"]));
    for (name, seconds) in [("db", 100), ("first", 200), ("second", 300), ("third", 400)] {
        fixture.used_at(name, seconds);
    }

    for (total, available, expected) in [(0, 0, ""), (1_000, 200, ""), (1_000, 199, "first:latest second:latest")] {
        let collected = service.free_inodes(Collected::default(), |_| {
            let gone = 4 - fixture.store.list()?.len() as u64;
            Ok(Disk { total, available: available + 30 * gone })
        });
        assert_eq!(removed(collected), expected);
    }
}

#[test]
fn a_pull_makes_room_by_removing_earlier_releases_of_any_age() {
    let fixture = Fixture::new();
    let service = start(&fixture, Node(&[]));
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    for (name, age_s) in [("db:1", 4), ("web:1", 3), ("web:2", 2), ("web:3", 1)] {
        fixture.used_at(name, now_s - age_s);
    }

    let disk = Disk { available: GIB + GIB / 2, ..FULL };
    assert_eq!(round(&service, disk), "");
    assert_eq!(removed(service.make_room_on(disk, 1)), "");
    assert_eq!(removed(service.make_room_on(disk, GIB)), "web:1 web:2");
}

#[test]
fn a_node_that_was_off_for_years_keeps_the_images_of_its_pods() {
    let fixture = Fixture::new();
    for (name, seconds) in [("old", 100), ("assigned", 200), ("db:1", 9_000), ("db:2", 9_001)] {
        fixture.used_at(name, seconds);
    }

    assert_eq!(round(&start(&fixture, Node(&["assigned"])), FULL), "old:latest");
}

#[test]
fn the_age_of_an_image_starts_when_its_use_ends_and_never_in_the_future() {
    let fixture = Fixture::new();
    fixture.used_at("db", 100);
    fixture.used_at("future", u64::from(u32::MAX));
    round(&start(&fixture, Node(&["db"])), FULL);

    assert_eq!(round(&fixture.service(), FULL), "");
    assert!(fixture.store.last_use(&fixture.store.find("future").unwrap().digest) <= SystemTime::now());
}

#[test]
fn an_image_can_be_removed_from_a_disk_without_a_free_byte() {
    let fixture = Fixture::new();
    fixture.layout("web");

    on_small_disk(1 << 20, |disk| {
        let store = ImageStore::open(disk).unwrap();
        load::load(&store, &fixture.path("web"), None).unwrap();
        store.unpack(&store.find("web:1").unwrap()).unwrap();
        assert!(std::fs::write(disk.join("other"), vec![1; 1 << 20]).is_err());

        store.lock().unwrap().remove("web:1").unwrap();
    });
}
