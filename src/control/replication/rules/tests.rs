//! Judges the rules against a model of DRBD, under seeded faults. `PHALANX_MODEL_SEEDS=0..100000` runs more seeds, and a
//! failure prints its history.

mod kernel;
mod world;

use std::collections::BTreeSet;
use std::ops::Range;

use self::world::{Violation, Without, World};
use super::*;
use crate::record;

const SEEDS: Range<u64> = 0..400;

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("PHALANX_MODEL_SEEDS") else { return SEEDS };
    let (first, end) = text.split_once("..").expect("PHALANX_MODEL_SEEDS is FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

#[test]
fn no_acknowledged_write_is_lost_and_the_copies_end_up_equal() {
    let mut reached = BTreeSet::new();
    let mut acknowledged = 0;
    for seed in seeds() {
        let mut world = World::new(seed, None);
        let result = world.run();

        assert_eq!(result, Ok(()), "seed {seed}:\n{}", world.history.join("\n"));
        acknowledged += world.acknowledged();
        reached.append(&mut world.reached);
    }

    assert!(acknowledged > seeds().count(), "only {acknowledged} writes");
    for step in
        ["TakeOver", "Yield", "Fail", "Compared", "Thaw", "Release", "PromoteAlone", "Stop", "Erased", "Recovered"]
    {
        assert!(reached.iter().any(|one| one.contains(step)), "no seed has reached {step}");
    }
}

#[test]
fn each_rule_is_needed() {
    use Without::*;

    for rule in [
        WriteBeforeThaw,
        SeeingBeforePairing,
        OwnAttachment,
        Comparison,
        KillBeforeThaw,
        MeetingAfterRestart,
        ArmingBeforePairing,
    ] {
        let loses = |seed: &u64| {
            matches!(World::new(*seed, Some(rule)).run(), Err(Violation::LostWrite | Violation::StaleStandby))
        };
        let seed = (0..5 * SEEDS.end).find(loses);
        println!("without {rule:?}: seed {seed:?}");
        assert!(seed.is_some(), "no write is lost without {rule:?}");
    }
}

fn alone() -> Record {
    Record { bytes: 1, ..record::first(0, 0, "a".to_owned(), "b".to_owned()) }
}

fn seen(is_primary: bool, disk: Disk, link: Link) -> Seen {
    let status = Status { is_primary, disk, link, is_peer_primary: false, peer_disk: Disk::Unknown, is_frozen: false };
    let device =
        Device { copy: "0-0".to_owned(), attachment: "x".to_owned(), partner: None, bytes: 1, is_armed: false, status };
    Seen {
        files: vec!["0-0".to_owned()],
        device: Some(device),
        is_mounted: is_primary,
        link_down_for: Duration::from_secs(3_600),
        capacity_bytes: 1,
        ..Seen::default()
    }
}

#[test]
fn a_takeover_waits_until_the_link_has_been_down_for_five_seconds() {
    let request = Some(Request::Takeover);
    let record = Record { state: State::Paired, attachment: Some("x".to_owned()), request, ..alone() };
    let takes_over = |link, millis| {
        let seen = Seen { link_down_for: Duration::from_millis(millis), ..seen(false, Disk::UpToDate, link) };
        steps("b", &record, &seen, &Memory::default()) == [Step::Write(Change::TakeOver)]
    };

    assert!(takes_over(Link::Off, 5_000));
    assert!(!takes_over(Link::Off, 4_999));
    assert!(!takes_over(Link::Connected, 5_000));
}

#[test]
fn a_primary_that_goes_on_alone_is_disarmed_and_disconnected_before_it_thaws() {
    let record = Record { attachment: Some("x".to_owned()), ..alone() };
    let first = |is_settled, is_armed, link| {
        let mut seen = seen(true, Disk::UpToDate, link);
        let device = seen.device.as_mut().unwrap();
        device.partner = record.attachment.clone();
        device.is_armed = is_armed;
        device.status.is_frozen = true;
        steps("a", &record, &seen, &Memory { is_settled, ..Memory::default() }).remove(0)
    };

    assert_eq!(first(false, true, Link::Waiting), Step::Write(Change::Alone));
    assert_eq!(first(true, true, Link::Waiting), Step::Arm(false));
    assert_eq!(first(true, false, Link::Waiting), Step::Disconnect);
    assert_eq!(first(true, false, Link::Off), Step::Thaw);
    assert_eq!(first(true, false, Link::Closing), Step::Thaw, "a disconnect could wait for the frozen writes");
}

#[test]
fn a_copy_that_may_be_stale_waits_for_a_person() {
    let settled = Memory { is_settled: true, ..Memory::default() };
    let whole = seen(false, Disk::Consistent, Link::Off);
    let failed = Record { request: Some(Request::Failed), ..alone() };
    let chosen = Record { request: Some(Request::Choice("b".to_owned())), ..alone() };

    assert_eq!(steps("a", &alone(), &whole, &settled), [Step::PromoteAlone]);
    assert_eq!(steps("a", &failed, &whole, &settled), []);
    assert_eq!(steps("a", &record::in_era(alone(), 1), &whole, &settled), []);
    assert_eq!(steps("b", &chosen, &whole, &settled), [Step::Write(Change::Continue)]);

    let incomplete = seen(false, Disk::Incomplete, Link::Off);
    assert_eq!(steps("b", &chosen, &incomplete, &settled), []);
    assert_eq!(obstacle("b", &chosen, &incomplete, &settled), Some("its copy is incomplete"));
}

#[test]
fn a_missing_primary_is_never_created_again() {
    let empty = Seen::default();

    assert_eq!(steps("a", &alone(), &empty, &Memory::default()), []);
    assert_eq!(obstacle("a", &alone(), &empty, &Memory::default()), Some("the file of its copy is missing"));
    assert_eq!(steps("a", &Record { bytes: 0, ..alone() }, &empty, &Memory::default()), [Step::Create]);
}

#[test]
fn a_standby_whose_disk_has_failed_has_a_problem_until_it_is_paired() {
    let attached = seen(false, Disk::Consistent, Link::Off);
    let mut memory = Memory::default();
    memory.observe(&alone(), &seen(false, Disk::Failed, Link::Connected));
    memory.note(&Step::Attach, true);
    memory.observe(&alone(), &attached);
    assert_eq!(obstacle("b", &alone(), &attached, &memory), Some("its disk has failed"));

    memory.observe(&Record { state: State::Paired, ..alone() }, &attached);
    assert_eq!(obstacle("b", &alone(), &attached, &memory), None);
}

#[test]
fn a_device_grows_only_while_the_standby_cannot_take_over() {
    let mirrored = |is_primary: bool, bytes| {
        let mut seen = Seen { capacity_bytes: 9, ..seen(is_primary, Disk::UpToDate, Link::Connected) };
        let device = seen.device.as_mut().unwrap();
        device.bytes = bytes;
        device.is_armed = true;
        device.partner = Some("x".to_owned());
        device.status = Status { is_peer_primary: !is_primary, peer_disk: Disk::UpToDate, ..device.status };
        seen
    };
    let extended = Memory { reserved_bytes: 9, fitted_bytes: 9, ..Memory::default() };
    let next = |node, record: &Record, bytes| steps(node, record, &mirrored(node == "a", bytes), &extended);
    let paired = Record { state: State::Paired, attachment: Some("x".to_owned()), ..alone() };

    assert_eq!(steps("b", &paired, &mirrored(false, 1), &Memory::default()), [Step::Reserve(9)]);
    assert_eq!(next("b", &paired, 1), [Step::Write(Change::Reserved(Some(9)))]);

    // The primary may never find the room, so the volume stays protected until it has.
    let half = record::changed(&paired, "b", Change::Reserved(Some(9)), 0).unwrap();
    assert!(half.is_paired() && next("b", &half, 1).is_empty());
    assert_eq!(record::copy_bytes(&half, 9), 1);

    let both = record::changed(&half, "a", Change::Reserved(Some(9)), 0).unwrap();
    assert!(!both.is_paired() && next("a", &both, 1).is_empty(), "it stays armed until it has grown");
    assert_eq!(next("b", &both, 1), [Step::Resize]);
    assert!(!next("a", &both, 9).contains(&Step::Write(Change::Pair)));
    assert_eq!(next("b", &both, 9), []);
    assert_eq!(
        steps("b", &both, &Seen { same_size_for: GROW_WITHIN, ..mirrored(false, 9) }, &extended),
        [Step::Disconnect]
    );
    let relinked = Memory { unsynced_bytes: 9, ..extended.clone() };
    assert_eq!(steps("b", &both, &mirrored(false, 9), &relinked), [Step::Write(Change::Reserved(None))]);

    let done = record::changed(&both, "b", Change::Reserved(None), 0).unwrap();
    assert!(next("a", &done, 9).contains(&Step::Write(Change::Pair)) && next("b", &done, 9).is_empty());

    // The primary dies before it has recorded the new size, and its copy is replaced.
    let mut taken = Record { state: State::Paired, ..done };
    taken = record::changed(&taken, "b", Change::TakeOver, 0).unwrap();
    assert_eq!(record::copy_bytes(&record::rebuilt(&taken, "c".to_owned()), 99), 9);

    // It dies before the standby has found the room, which must not cost the takeover.
    let waiting = record::changed(&paired, "a", Change::Reserved(Some(9)), 0).unwrap();
    let mut cut_off = mirrored(false, 1);
    cut_off.device.as_mut().unwrap().status.link = Link::Waiting;
    assert_eq!(steps("b", &waiting, &cut_off, &extended), []);

    let full = Memory { cannot_reserve: true, ..Memory::default() };
    assert_eq!(steps("b", &both, &mirrored(false, 1), &full), [Step::Write(Change::Reserved(None))]);
}

#[test]
fn a_replaced_copy_stays_until_there_are_two_current_ones() {
    let record = record::rebuilt(&alone(), "c".to_owned());
    let detached = Seen { device: None, ..seen(false, Disk::Consistent, Link::Off) };
    let paired = Record { state: State::Paired, ..record.clone() };

    assert_eq!(steps("b", &record, &detached, &Memory::default()), []);
    assert_eq!(steps("b", &paired, &detached, &Memory::default()), [Step::Erase("0-0".to_owned())]);
}

#[test]
fn a_deleted_volume_is_erased_only_after_its_data_is_kept() {
    let deleted = |seen: Seen| Seen { fate: Fate::Deleted, ..seen };
    let mounted = deleted(seen(true, Disk::UpToDate, Link::Off));
    let detached = Seen { device: None, is_mounted: false, ..mounted.clone() };
    let kept = Memory { is_kept: true, ..Memory::default() };
    let erase = [Step::Erase("0-0".to_owned())];

    assert_eq!(steps("a", &alone(), &mounted, &Memory::default()), [Step::Keep]);
    assert_eq!(steps("a", &alone(), &mounted, &kept), [Step::Unmount]);
    assert_eq!(steps("a", &alone(), &detached, &Memory::default()), [Step::Attach]);
    assert_eq!(steps("a", &alone(), &detached, &kept), erase);

    let paired = Record { state: State::Paired, ..alone() };
    let emptied = Seen { files: Vec::new(), ..detached.clone() };
    assert_eq!(steps("a", &paired, &emptied, &Memory::default()), [Step::Write(Change::Fail)]);

    let mut record = alone();
    assert_eq!(steps("b", &record, &detached, &kept), [Step::Attach]);
    record.primary.is_erased = true;
    assert_eq!(steps("b", &record, &detached, &kept), erase);
    let retained = Seen { fate: Fate::Retained, ..detached };
    assert_eq!(steps("b", &record, &retained, &kept), [Step::Write(Change::Erased("0-0".to_owned()))]);
}
