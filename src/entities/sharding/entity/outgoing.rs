//! The requests that a shard makes for its entities while they go on with their calls: it delivers their messages, and
//! audits their receipts. A request makes one attempt and may be lost, because the entity's saved wake repeats it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use phalanx_actors::{Exit, Trace};
use phalanx_transport::Packed;

use super::message::{Acknowledgment, Address, Batch, Cause, QueueId, Stage, shortened};
use super::outbox::{Blame, Delivery, Position, Rejection};
use super::receipts::Receipt;
use super::record::Ledger;
use super::{ShardStorage, archive, queries};
use crate::call::{Style, Target};
use crate::error::CallError;
use crate::report::Failure;
use crate::shard::{Shard, Site};
use crate::table::Mode;
use crate::ticket::{Ticket, Work};

/// How many bytes the requests in one [`Lane`] may have, and what each is charged besides its messages.
const BYTES_MAX: usize = 4 << 20;
const OVERHEAD_BYTES: usize = 4 << 10;
const SMALL_BYTES_MAX: usize = 64 << 10;
/// How much may go to one receiver, so that a stuck one leaves room for the others. Audits count as one receiver.
const RECEIVER_BYTES_MAX: usize = 64 * OVERHEAD_BYTES;
/// No request is charged more, or a single message could fill its lane.
const CHARGE_MAX: usize = BYTES_MAX / 4;
/// Further requests without room wait for their next attempt.
const WAITING_MAX: usize = 10_000;
/// It exceeds the default timeout of a handler, so that the sender learns of that.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(35);
/// An unreachable receiver is reported after this many failures, which take longer than a failover.
const FAILURES_TOLERATED: u32 = 3;
const AUDITED_AT_ONCE: usize = 16;

/// The requests of one shard that are under way.
#[derive(Default)]
pub(super) struct Outgoing {
    /// The charge of each, by its receiver and its sender's key.
    running: BTreeMap<Option<QueueId>, BTreeMap<Arc<str>, usize>>,
    bytes: BTreeMap<Lane, usize>,
    /// The keys whose requests had no room. One is woken whenever there is some again.
    waiting: BTreeSet<(Limit, Arc<str>)>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Limit {
    Lane(Lane),
    Receiver(Option<QueueId>),
}

/// Requests that share their room. Neither retries nor a few large messages may hold up all the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Lane {
    is_retry: bool,
    is_large: bool,
}

impl Outgoing {
    /// Enters a request, or else notes that its sender is waiting.
    fn begin(&mut self, key: &Arc<str>, to: &Option<QueueId>, bytes: usize, is_retry: bool) -> Result<Lane, Limit> {
        let lane = Lane { is_retry, is_large: bytes > SMALL_BYTES_MAX };
        let lane_bytes = self.bytes.entry(lane).or_default();
        let receiver = Limit::Receiver(to.clone());

        let reached = match self.running.get(to) {
            Some(charges) if charges.contains_key(key) => return Err(receiver),
            Some(charges) if charges.values().sum::<usize>() >= RECEIVER_BYTES_MAX => Some(receiver.clone()),
            _ => (*lane_bytes >= BYTES_MAX).then_some(Limit::Lane(lane)),
        };
        if let Some(limit) = reached {
            if self.waiting.len() < WAITING_MAX {
                self.waiting.insert((limit.clone(), key.clone()));
            }
            return Err(limit);
        }

        let charge = (bytes + OVERHEAD_BYTES).min(CHARGE_MAX);
        *lane_bytes += charge;
        self.waiting.remove(&(receiver, key.clone()));
        self.running.entry(to.clone()).or_default().insert(key.clone(), charge);
        Ok(lane)
    }

    fn end(&mut self, key: &str, to: &Option<QueueId>, lane: Lane) {
        let Some(charges) = self.running.get_mut(to) else { return };
        *self.bytes.entry(lane).or_default() -= charges.remove(key).unwrap_or(0);

        if charges.is_empty() {
            self.running.remove(to);
        }
    }

    /// Removes the key that follows `previous` among those that wait for this limit, so that all get their turn.
    fn take_waiting(&mut self, limit: Limit, previous: &Arc<str>) -> Option<Arc<str>> {
        let first_from = |key| self.waiting.range((limit.clone(), key)..).next().filter(|(found, _)| *found == limit);
        let next = first_from(previous.clone()).or_else(|| first_from(Arc::default()))?.clone();
        self.waiting.take(&next).map(|(_, key)| key)
    }

    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }
}

/// A request's entry in [`Outgoing`], which is removed on drop.
pub(crate) struct Permit {
    site: Arc<Site>,
    to: Option<QueueId>,
    key: Arc<str>,
    lane: Lane,
}

/// The result of a request.
pub(crate) enum Completion {
    Delivered(Delivery),
    Audited {
        /// The ids of receipts with a cause, each with whether it may still be needed.
        verdicts: Vec<(String, bool)>,
        /// The ids of the receipts that are now in the archive. `None` if that has failed.
        archived: Option<Vec<String>>,
    },
}

impl Permit {
    fn reserve(
        shard: &Shard,
        key: &Arc<str>,
        to: Option<QueueId>,
        bytes: usize,
        is_retry: bool,
    ) -> Result<Self, Limit> {
        let lane = ShardStorage::of(&shard.site).outgoing.lock().begin(key, &to, bytes, is_retry)?;
        Ok(Self { site: shard.site.clone(), to, key: key.clone(), lane })
    }

    fn report(self, shard: &Arc<Shard>, completion: Completion) {
        let key = self.key.clone();
        let ticket = Ticket::new(None, Some(Box::new(drop)));
        // The entry lasts until the entity has the completion, or it would start the same request again.
        let _ = shard.submit(&key, false, (ticket, Work::Returned(Box::new((completion, self)))));
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let storage = ShardStorage::of(&self.site);
        let mut outgoing = storage.outgoing.lock();
        outgoing.end(&self.key, &self.to, self.lane);

        for limit in [Limit::Receiver(self.to.take()), Limit::Lane(self.lane)] {
            if let Some(key) = outgoing.take_waiting(limit, &self.key) {
                storage.wakes.add(&key, 0);
            }
        }
    }
}

/// Starts the requests of an entity. All messages in its outbox must be saved.
pub(super) fn start(shard: &Arc<Shard>, key: &Arc<str>, ledger: &mut Ledger, now_ms: u64) {
    let storage = ShardStorage::of(&shard.site);
    let outbox = &mut ledger.outbox;
    outbox.release_due(now_ms);
    if let Some(retry_ms) = outbox.next_retry_ms().filter(|retry_ms| Some(*retry_ms) < ledger.wake_ms) {
        storage.wakes.add(key, retry_ms);
    }

    for is_retry in [false, true] {
        let mut position = Position { is_retry, turn: 0 };
        while let Some((queue, next)) = outbox.next_ready(position) {
            position = next;
            let bytes = outbox.next_batch_bytes(&queue);
            let permit = match Permit::reserve(shard, key, Some(queue.clone()), bytes, is_retry) {
                Ok(permit) => permit,
                Err(Limit::Lane(lane)) if !lane.is_large => break,
                Err(_) => continue,
            };

            let sender = Address(shard.site.kind.name.clone(), key.to_string());
            let batch = outbox.begin_delivery(&queue, sender, storage.history());
            let trace = batch.statuses[0].trace;
            shard.spawn_linked(Trace::replace_async(trace, deliver(shard.clone(), permit, queue, batch)));
        }
    }

    if ledger.receipts.needs_audit(now_ms)
        && let Ok(permit) = Permit::reserve(shard, key, None, 0, false)
    {
        let receipts = &ledger.receipts;
        shard.spawn_linked(audit(shard.clone(), permit, receipts.to_audit(now_ms), receipts.to_archive(now_ms)));
    }
}

async fn deliver(shard: Arc<Shard>, permit: Permit, queue: QueueId, batch: Batch) {
    let site = &shard.site;
    let (name, key) = match queue.stage {
        Stage::Sending | Stage::Withdrawing => (&queue.to.0, queue.to.1.clone()),
        Stage::Declined => (&site.kind.name, permit.key.to_string()),
    };

    // Not as a nested call, which a shard that is moving would go on accepting.
    let target = Target::new(site.actors.unnested(), Mode::Sharded, name, key);
    let replied = target.call(Packed::named(queue.stage.call(), &batch), Style::Once, DELIVERY_TIMEOUT).await;
    let (count, rejection) = match replied.and_then(|replied| replied.decode::<Acknowledgment>()) {
        Ok(reply) => (reply.count, rejection_in(reply)),
        Err(error) => (0, Some(rejection_by(&error, &batch))),
    };

    let rejected = batch.messages.get(count).zip(rejection);
    match &rejected {
        Some((_, Rejection::Declined(_))) => site.counters.count_decline(),
        Some(((_, message), Rejection::Failed { error: Some(error), .. })) => {
            let verb = match queue.stage {
                Stage::Sending => "deliver",
                Stage::Withdrawing => "discard",
                Stage::Declined => "take back its declined",
            };
            let what = format!("cannot {verb} {} to {}, and keeps trying: {error}", message.name(), queue.to);
            site.counters.count_delivery_failure();
            site.counters.note_failure(&site.shard.kind, &permit.key, Failure::Delivery, what);
        }
        _ => {}
    }

    let accepted = batch.messages.iter().take(count).map(|(id, _)| *id).collect();
    let rejected = rejected.map(|((id, _), rejection)| (*id, rejection));
    permit.report(&shard, Completion::Delivered(Delivery { queue, accepted, rejected }));
}

fn rejection_in(Acknowledgment { count, problem, has_run, declined }: Acknowledgment) -> Option<Rejection> {
    let blame = if has_run { Blame::Handler } else { Blame::Nobody };
    let has_failed = problem.is_some() || count == 0;
    declined.map(Rejection::Declined).or(has_failed.then_some(Rejection::Failed { error: problem, blame }))
}

fn rejection_by(error: &CallError, batch: &Batch) -> Rejection {
    let has_handler_failed =
        matches!(error, CallError::Exited { exit: Exit::Panic { .. }, .. } | CallError::Timeout { .. });
    let blame = match batch.messages.len() {
        1 if has_handler_failed => Blame::Handler,
        2.. if error.may_have_been_handled() => Blame::Unknown,
        _ => Blame::Nobody,
    };

    let is_stuck = blame == Blame::Handler || batch.statuses[0].failures >= FAILURES_TOLERATED;
    Rejection::Failed { error: is_stuck.then(|| shortened(error)), blame }
}

/// Asks the entities that have caused these receipts whether they may repeat their requests, and archives the others.
async fn audit(shard: Arc<Shard>, permit: Permit, receipts: Vec<(String, Cause)>, of_calls: Vec<Receipt>) {
    let archived = archive::add(ShardStorage::of(&shard.site), &permit.key, of_calls).await.inspect_err(|error| {
        tracing::debug!(actor = shard.site.kind.name, key = &*permit.key, %error, "cannot archive receipts; retrying");
    });

    let mut holders: BTreeMap<Address, BTreeSet<u64>> = BTreeMap::new();
    for (_, Cause(holder, id)) in &receipts {
        holders.entry(holder.clone()).or_default().insert(*id);
    }

    let actors = &shard.site.actors;
    let answers = stream::iter(holders).map(|(holder, ids)| async move {
        let pending = queries::pending(actors, &holder, ids).await.ok();
        (holder, pending)
    });
    let pending: BTreeMap<_, _> = answers.buffered(AUDITED_AT_ONCE).collect().await;

    let is_needed = |Cause(holder, id): &Cause| pending[holder].as_ref().is_none_or(|ids| ids.contains(id));
    let verdicts = receipts.into_iter().map(|(id, cause)| (id, is_needed(&cause))).collect();
    permit.report(&shard, Completion::Audited { verdicts, archived: archived.ok() });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begins(outgoing: &mut Outgoing, sender: usize, receiver: usize, bytes: usize) -> bool {
        let to = QueueId { to: Address("fan".into(), receiver.to_string()), stage: Stage::Sending };
        outgoing.begin(&sender.to_string().into(), &Some(to), bytes, false).is_ok()
    }

    #[test]
    fn one_hanging_receiver_leaves_room_for_others() {
        for bytes in [0, SMALL_BYTES_MAX, 512 << 10, BYTES_MAX] {
            let mut outgoing = Outgoing::default();
            assert!(!(0..100).all(|sender| begins(&mut outgoing, sender, 0, bytes)));
            assert!(begins(&mut outgoing, 0, 1, bytes));
        }
    }

    #[test]
    fn large_messages_leave_room_for_small_ones() {
        let mut outgoing = Outgoing::default();
        assert!(!(1..100).all(|receiver| begins(&mut outgoing, 0, receiver, 1 << 20)));
        assert!(begins(&mut outgoing, 0, 0, 100));
    }
}
