//! An outbox and its formats, without a storage.

use bytes::Bytes;
use phalanx_transport::Packed;

use super::*;
use crate::entity::receipts::Receipts;
use crate::entity::record::{Layout, Ledger, Meta, Retention, Writes};
use crate::storage::{OutboxChanges, Record};

const LIMITS: Limits =
    Limits { receiver_bytes: 4 << 20, record_bytes: 2 << 20, is_inline: false, continues_work: false };

#[derive(Clone, Default)]
struct Disk {
    record: Record,
    outbox: BTreeMap<u64, Bytes>,
    written_bytes: usize,
}

impl Disk {
    fn load(&self) -> Ledger {
        let mut meta = Meta::decode(&self.record.meta).expect("a record");
        let records = self.outbox.clone().into_iter().filter(|_| meta.outbox_end > 0).collect();
        let outbox = Outbox::restore(&mut meta, records).expect("an outbox");
        Ledger::new(self.record.clone(), meta, Receipts::default(), outbox)
    }

    /// Returns what a crash can leave behind.
    fn save(&mut self, ledger: &mut Ledger, layout: Layout) -> Vec<Self> {
        let retention = Retention { expire_after_ms: None, receipts_from_ms: 0, has_save_in_doubt: false };
        let Writes { opening, outbox, last } = ledger.writes("k", layout, retention, 1_000);
        if let Some(opening) = opening {
            self.put(opening.record);
        }

        let mut crashed = Vec::new();
        for changes in outbox.staged {
            self.apply(changes);
            crashed.push(self.clone());
        }

        self.put(last.record);
        self.apply(outbox.with_write);
        crashed
    }

    fn put(&mut self, record: Option<Record>) {
        self.record = record.unwrap_or_default();
        self.written_bytes += self.record.state.len() + self.record.meta.len();
    }

    fn apply(&mut self, changes: OutboxChanges) {
        assert!(changes.put.len() + changes.delete.len() <= 1_000);
        self.written_bytes += changes.put.iter().map(|(_, record)| record.len()).sum::<usize>();
        self.outbox.extend(changes.put);
        for number in changes.delete {
            self.outbox.remove(&number);
        }
    }
}

fn message(id: u64, key: impl ToString, bytes: usize) -> Message {
    let content = Packed::named("Text", &"x".repeat(bytes)).expect("encoded");
    Message {
        id,
        to: Address("fan".into(), key.to_string()),
        stage: Stage::Sending,
        content,
        status: Status::default(),
    }
}

fn stages(outbox: &Outbox) -> BTreeMap<u64, Stage> {
    outbox.messages().map(|message| (message.id, message.stage)).collect()
}

fn next_ready(outbox: &Outbox) -> Option<QueueId> {
    [false, true].into_iter().find_map(|is_retry| Some(outbox.next_ready(Position { is_retry, turn: 0 })?.0))
}

/// Delivers the next batch, and returns its ids.
fn deliver(outbox: &mut Outbox, rejection: Option<Rejection>) -> Vec<u64> {
    let queue = next_ready(outbox).expect("a ready queue");
    let batch = outbox.begin_delivery(&queue, Address("show".into(), "k".into()), 1);
    let ids: Vec<u64> = batch.messages.iter().map(|(id, _)| *id).collect();

    let accepted = if rejection.is_none() { ids.clone() } else { Vec::new() };
    outbox.complete(&Delivery { queue, accepted, rejected: rejection.map(|rejection| (ids[0], rejection)) }, 0);
    ids
}

fn failure(blame: Blame) -> Option<Rejection> {
    Some(Rejection::Failed { error: Some("planned".into()), blame })
}

#[test]
fn a_fan_out_writes_each_message_once() {
    let mut disk = Disk::default();
    let mut ledger = disk.load();
    (0..10_000).for_each(|id| ledger.outbox.add(message(id, id, 1_000)));

    for id in 0..10_000 {
        if id % 100 == 0 {
            disk.save(&mut ledger, Layout::Records);
        }
        assert_eq!(deliver(&mut ledger.outbox, None), [id]);
    }
    disk.save(&mut ledger, Layout::Records);

    assert!((10_000_000..12_000_000).contains(&disk.written_bytes), "{}", disk.written_bytes);
    assert_eq!([disk.outbox.len(), ledger.outbox.bytes, ledger.outbox.schedule.len()], [0; 3]);
}

#[test]
fn a_staged_write_that_is_cut_off_sends_nothing_and_leaves_nothing() {
    for earlier in [Layout::Records, Layout::Inline { record_bytes: 1 << 20 }] {
        let mut disk = Disk::default();
        let mut ledger = disk.load();
        ledger.outbox.add(message(0, "a", 1));
        disk.save(&mut ledger, earlier);

        ledger.state = "debited".into();
        (1..=8).for_each(|id| ledger.outbox.add(message(id, id, 200_000)));
        let crashed = disk.save(&mut ledger, Layout::Records);
        assert_eq!([crashed.len(), disk.load().outbox.messages().count()], [3, 9]);

        for mut disk in crashed {
            let mut ledger = disk.load();
            ledger.outbox.add(message(9, "a", 1));
            disk.save(&mut ledger, Layout::Records);

            assert_eq!(Vec::from_iter(disk.load().outbox.messages().map(|message| message.id)), [0, 9]);
            assert_eq!([disk.outbox.len(), disk.record.state.len()], [2, 0]);
        }
    }
}

#[test]
fn a_declined_message_takes_none_of_its_receivers_room() {
    let mut outbox = Outbox::default();
    let overflows = |outbox: &Outbox| outbox.take_overflow(&mut vec![message(9, "a", 1 << 20)], LIMITS).len();
    (1..=3).for_each(|id| outbox.add(message(id, "a", 1 << 20)));
    assert_eq!(overflows(&outbox), 1);

    deliver(&mut outbox, Some(Rejection::Declined(DeclineReason::unknown())));
    assert_eq!(overflows(&outbox), 0);
}

#[test]
fn stages_survive_a_version_that_drops_the_statuses() {
    let mut disk = Disk::default();
    let mut ledger = disk.load();
    (1..=3).for_each(|id| ledger.outbox.add(message(id, "a", 1)));
    deliver(&mut ledger.outbox, Some(Rejection::Declined(DeclineReason::unknown())));
    assert!(ledger.outbox.withdraw(3));

    disk.save(&mut ledger, Layout::Inline { record_bytes: 0 });
    let expected = [(1, Stage::Declined), (2, Stage::Sending), (3, Stage::Withdrawing)];
    assert_eq!(stages(&disk.load().outbox), expected.into());
}

#[test]
fn the_fourth_format_is_read() {
    let record = b"\x85\xa2id\x07\xa2to\x92\xa3fan\xa1a\xa5stage\xa8Declined\
        \xa7content\x84\xa4name\xa3Run\xa7version\x01\xabversion_min\x01\xa4body\xc4\x01\x90\
        \xa6status\x84\xa7sent_ms\x05\xa7history\x06\xa8attempts\x02\xa6reason\x81\xa8Receiver\xa2no";
    let mut meta = Meta::decode(b"\xc1\xc1\x81\xaaoutbox_end\x02").expect("a record");
    let outbox = Outbox::restore(&mut meta, vec![(1, Bytes::from_static(record))]).expect("an outbox");

    let Message { stage, status, .. } = outbox.find(7).expect("pending");
    assert_eq!((*stage, status.sent_ms, status.history, status.attempts), (Stage::Declined, 5, Some(6), 2));
    assert_eq!(status.reason, Some(DeclineReason::Receiver("no".into())));
}

#[test]
fn after_a_crash_messages_go_alone_and_only_the_culprit_counts_attempts() {
    let mut outbox = Outbox::default();
    (1..=3).for_each(|id| outbox.add(message(id, "a", 1)));
    assert_eq!(deliver(&mut outbox, failure(Blame::Unknown)), [1, 2, 3]);
    assert!(next_ready(&outbox).is_none());

    outbox.release_due(1_000);
    assert_eq!([deliver(&mut outbox, None), deliver(&mut outbox, failure(Blame::Handler))], [[1], [2]]);
    assert_eq!(Vec::from_iter(outbox.messages().map(|message| message.status.attempts)), [1, 0]);
    assert!(outbox.may_repeat(1), "its removal is not saved yet");
}

#[test]
fn many_stuck_receivers_leave_room_for_the_others() {
    let mut outbox = Outbox::default();
    for id in 0..65 {
        outbox.add(message(id, id, 1 << 20));
        deliver(&mut outbox, failure(Blame::Handler));
    }

    let mut new = vec![message(100, 0, 1), message(101, "healthy", 1)];
    assert_eq!(Vec::from_iter(outbox.take_overflow(&mut new, LIMITS).iter().map(|message| message.id)), [100]);
    assert_eq!(outbox.check(&new, 0, LIMITS), Ok(()));
}

#[test]
fn a_retry_overtakes_neither_a_new_message_nor_an_earlier_retry() {
    let mut outbox = Outbox::default();
    (1..=3).for_each(|id| outbox.add(message(id, id, 1)));

    for expected in [1, 2, 3, 1, 2, 3] {
        assert_eq!(deliver(&mut outbox, failure(Blame::Handler)), [expected]);
        outbox.release_due(60_000);
    }
}

#[test]
fn a_receiver_without_pending_messages_is_never_full() {
    let mut new = vec![message(1, "a", 2_000), message(2, "a", 1)];
    let overflow = Outbox::default().take_overflow(&mut new, Limits { receiver_bytes: 1_000, ..LIMITS });
    assert_eq!([new[0].id, overflow[0].id], [1, 2]);
}
