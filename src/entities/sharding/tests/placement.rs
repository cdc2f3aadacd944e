//! The placement core, the mapping of keys, and the stored format.

use std::collections::BTreeMap;

use phalanx_store::{Op, Store, Txn, store_of_one};

use crate::placement::{Change, Placement};
use crate::records::{self, HostRecord, ShardRecord, StateRecord};
use crate::table::{KindSpec, shard_of};
use crate::wire::{Renew, ShardToken};

const KIND: &str = "sharded.cart";
const LEASE_MS: u64 = 1_000;

fn record(serial: u64) -> HostRecord {
    HostRecord {
        incarnation: 1,
        serial,
        lease_ms: LEASE_MS,
        kinds: vec![KindSpec { kind: KIND.into(), shards: 60, version: 0 }],
    }
}

#[derive(Default)]
struct World {
    placement: Placement,
    revision: u64,
    now_ms: u64,
    log: Vec<(Change, u64)>,
}

impl World {
    fn with(nodes: &[&str]) -> Self {
        let mut world = Self::default();
        for node in nodes {
            world.join(node);
            while world.release_moving() > 0 {}
        }
        world
    }

    fn settle(&mut self) {
        loop {
            let changes = self.placement.plan(self.now_ms);
            if changes.is_empty() {
                return;
            }
            self.revision += 1;
            for change in changes {
                self.log.push((change.clone(), self.revision));
                self.placement.apply(change, self.revision, self.now_ms);
            }
        }
    }

    fn join(&mut self, node: &str) {
        assert_eq!(self.placement.open(node, record(0), false, self.now_ms), None);
        self.settle();
        assert!(self.placement.open(node, record(0), false, self.now_ms).is_some());
        self.settle();
    }

    fn renew(&mut self, node: &str, renew: Renew, is_cordoned: bool) {
        let renew = Renew { session: self.placement.table().hosts[node].session, ..renew };
        assert!(self.placement.renew(node, &renew, is_cordoned, self.now_ms).is_some());
        self.settle();
    }

    /// Lets every host release its moving shards, and returns their number.
    fn release_moving(&mut self) -> usize {
        let table = self.placement.table();
        let moving: Vec<_> = table.assignments().filter(|(.., owner)| owner.is_moving).collect();
        for (kind, number, owner) in &moving {
            let released = vec![ShardToken { kind: (*kind).into(), number: *number, token: owner.token }];
            self.renew(&owner.node, Renew { released, ..Renew::default() }, owner.node == "cordoned");
        }
        moving.len()
    }

    fn loads(&self) -> Vec<(String, usize)> {
        let mut loads = BTreeMap::new();
        for (.., owner) in self.placement.table().assignments() {
            *loads.entry(owner.node.clone()).or_default() += 1;
        }
        loads.into_iter().collect()
    }
}

fn loads(expected: &[(&str, usize)]) -> Vec<(String, usize)> {
    expected.iter().map(|(node, load)| ((*node).to_owned(), *load)).collect()
}

#[test]
fn a_new_host_gets_its_share_only_as_shards_are_released() {
    let mut world = World::with(&["a", "b"]);
    world.join("c");
    assert_eq!(world.loads(), loads(&[("a", 30), ("b", 30)]));
    let moved: Vec<usize> = std::iter::repeat_with(|| world.release_moving()).take_while(|moved| *moved > 0).collect();
    assert_eq!(moved, [16, 4], "no more shards move than necessary, and few at a time");
    assert_eq!(world.loads(), loads(&[("a", 20), ("b", 20), ("c", 20)]));
}

#[test]
fn a_silent_host_keeps_its_shards_until_its_lease_ends() {
    let mut world = World::with(&["a", "b"]);
    let (before, session) = (world.placement.table(), world.placement.table().hosts["b"].session);
    world.now_ms = LEASE_MS - 1;
    world.renew("a", Renew::default(), false);
    assert_eq!(world.placement.table(), before);

    world.now_ms = LEASE_MS;
    world.settle();
    assert_eq!(world.loads(), loads(&[("a", 60)]));
    assert_eq!(world.placement.renew("b", &Renew { session, ..Renew::default() }, false, LEASE_MS), None);
    for ((.., old), (.., new)) in before.assignments().zip(world.placement.table().assignments()) {
        assert_eq!(new.token > old.token, old.node == "b", "exactly the moved shards have greater tokens");
    }
}

#[test]
fn a_second_session_of_a_node_waits_for_the_end_of_the_first() {
    let mut world = World::with(&["a"]);
    let first = world.placement.table();
    assert_eq!(world.placement.open("a", record(1), false, 0), None);
    world.settle();
    assert_eq!(world.placement.table(), first);

    world.placement.close("a", first.hosts["a"].session);
    world.settle();
    assert!(world.placement.open("a", record(1), false, 0) > Some(first.hosts["a"].session));
}

#[test]
fn sessions_that_are_requested_together_get_different_ids() {
    let mut world = World::default();
    for node in ["a", "b"] {
        assert_eq!(world.placement.open(node, record(0), false, 0), None);
    }
    world.settle();
    let hosts = world.placement.table().hosts;
    assert_ne!(hosts["a"].session, hosts["b"].session);
}

#[test]
fn a_release_counts_only_from_the_owner_and_with_the_current_token() {
    let mut world = World::with(&["a", "b"]);
    let before = world.placement.table();
    let (_, number, owner) = before.assignments().find(|(.., owner)| owner.node == "a").expect("a shard");
    for (node, token) in [("b", owner.token), ("a", owner.token - 1)] {
        let released = vec![ShardToken { kind: KIND.into(), number, token }];
        world.renew(node, Renew { released, ..Renew::default() }, false);
    }
    assert_eq!(world.placement.table(), before);
}

#[test]
fn a_cordoned_host_keeps_its_shards_until_another_can_take_them() {
    let mut world = World::with(&["cordoned"]);
    world.renew("cordoned", Renew::default(), true);
    assert_eq!(world.release_moving(), 0);
    world.join("b");
    assert_eq!(world.release_moving(), 60);
    assert_eq!(world.loads(), loads(&[("b", 60)]));
}

#[test]
fn a_new_coordinator_waits_a_whole_lease_and_assigns_nothing_to_hosts_that_it_has_not_heard() {
    let old = World::with(&["a", "b", "c"]);
    let mut world = World { revision: old.revision, ..World::default() };
    old.log.into_iter().for_each(|(change, revision)| world.placement.apply(change, revision, 0));
    world.now_ms = LEASE_MS - 1;
    world.settle();
    assert_eq!(world.placement.table(), old.placement.table());

    world.renew("a", Renew::default(), false);
    world.renew("b", Renew { is_leaving: true, ..Renew::default() }, false);
    world.release_moving();
    assert_eq!(world.loads(), loads(&[("a", 40), ("c", 20)]));
}

#[test]
fn the_shard_of_a_key_never_changes_and_keys_spread_evenly() {
    assert_eq!(["", "user-1", "ü/☃"].map(|key| shard_of(key, 64)), [1, 62, 58]);
    let mut counts = [0; 64];
    (0..64_000).for_each(|n| counts[usize::from(shard_of(&format!("user-{n}"), 64))] += 1);
    assert!(counts.iter().all(|count| (850..1_150).contains(count)), "{counts:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_of_the_first_format_are_read() {
    let kind = b"\x82\xa4kind\xacsharded.cart\xa6shards\x3c";
    let host =
        [b"\x84\xabincarnation\x01\xa6serial\x00\xa8lease_ms\xcd\x03\xe8\xa5kinds\x91".as_slice(), kind].concat();
    let stored = [
        ("hosts/a", host),
        ("kinds/sharded.cart", kind.to_vec()),
        ("shards/sharded.cart/7", b"\x84\xa4kind\xacsharded.cart\xa6number\x07\xa4node\xa1a\xa7session\x05".to_vec()),
        ("state/sharded.cart/7/k", b"\x83\xa5token\x06\xa5write\x02\xa5value\xc4\x01\x2a".to_vec()),
    ];
    let dir = tempfile::tempdir().expect("a directory");
    let store = store_of_one(dir.path()).await.expect("a store");
    let put = |(key, value): (&str, Vec<u8>)| Op::Put { key: format!("/phalanx/actors/{key}"), value: value.into() };
    store.txn(Txn { success: stored.map(put).into(), ..Txn::default() }).await.expect("written");

    let read: Vec<Change> = records::read(&store).await.expect("read").into_iter().map(|(change, _)| change).collect();
    let shard = ShardRecord { kind: KIND.into(), number: 7, node: "a".into(), session: 5, version: 0 };
    assert_eq!(
        read,
        [Change::Open("a".into(), record(0)), Change::AddKind(record(0).kinds[0].clone()), Change::Assign(shard)]
    );
    let key = records::state_key(&ShardToken { kind: KIND.into(), number: 7, token: 6 }, "k");
    let (state, _) = store.get(&key, phalanx_store::Consistency::Local).await.expect("read");
    let state: StateRecord = records::decode(&state.expect("present")).expect("decoded");
    assert_eq!(
        state,
        StateRecord { token: 6, write: 2, value: vec![42].into(), meta: Default::default(), wake_ms: None }
    );
    store.shutdown().await;
}

#[test]
fn a_shard_returns_to_an_earlier_version_only_while_there_is_no_other() {
    let mut world = World::with(&["a", "b"]);
    let shards_on = |world: &World, node: &str| {
        let table = world.placement.table();
        Vec::from_iter(table.assignments().filter(|(.., owner)| owner.node == node).map(|(_, number, _)| number))
    };
    let join_upgraded = |world: &mut World, node| {
        world.join(node);
        world.renew(node, Renew { versions: vec![2], ..Renew::default() }, false);
        while world.release_moving() > 0 {}
    };
    let leave = |world: &mut World, node| {
        world.renew(node, Renew { is_leaving: true, ..Renew::default() }, false);
        while world.release_moving() > 0 {}
    };

    join_upgraded(&mut world, "c");
    let upgraded = shards_on(&world, "c");
    assert_eq!(upgraded.len(), 20);
    leave(&mut world, "c");
    assert_eq!(world.loads(), loads(&[("a", 30), ("b", 30)]));

    join_upgraded(&mut world, "d");
    assert!(upgraded.iter().all(|number| shards_on(&world, "d").contains(number)));

    join_upgraded(&mut world, "e");
    let upgraded = [shards_on(&world, "d"), shards_on(&world, "e")].concat();
    leave(&mut world, "d");
    assert!(upgraded.iter().all(|number| shards_on(&world, "e").contains(number)));
}
