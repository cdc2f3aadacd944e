//! What a shard does for its entities while they go on with their calls: it delivers their letters, and audits their
//! receipts. An errand makes one attempt and may be lost, because the entity's saved wake repeats it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use phalanx_transport::Packed;

use super::letters::{Accepted, Address, Cause, Letter, PARCEL, Parcel};
use super::record::Ledger;
use super::{ShardStorage, queries};
use crate::call::{Style, Target};
use crate::report::Failure;
use crate::shard::{Shard, Site};
use crate::table::Mode;
use crate::ticket::{Ticket, Work};

/// How many bytes the errands of a shard may have, and what each is charged besides its letters.
const BYTES_MAX: usize = 4 << 20;
const OVERHEAD_BYTES: usize = 4 << 10;
/// How many of them may go to one receiver, so that a stuck one leaves room for the others. Audits count as one receiver.
const PER_RECEIVER_MAX: usize = 64;
/// Further errands without room wait for their next attempt.
const WAITING_MAX: usize = 10_000;
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// An unreachable receiver is reported after this many failures, which take longer than a failover.
const FAILURES_TOLERATED: u32 = 3;
const AUDITED_AT_ONCE: usize = 16;

/// The errands of one shard that are under way.
#[derive(Default)]
pub(super) struct Errands {
    /// The keys that have one, by its receiver.
    running: BTreeMap<Option<Address>, BTreeSet<Arc<str>>>,
    bytes: usize,
    /// The keys whose errands had no room. One is woken whenever there is some again.
    waiting: BTreeSet<(Limit, Arc<str>)>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Limit {
    Bytes,
    Receiver(Option<Address>),
}

impl Errands {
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

/// An errand's entry in [`Errands`], which is removed on drop.
pub(crate) struct Errand {
    site: Arc<Site>,
    to: Option<Address>,
    key: Arc<str>,
    bytes: usize,
}

/// The result of an errand.
pub(crate) enum Finding {
    /// The letters to this entity have taken effect, up to the one with this id.
    Delivered(Address, u64),
    /// The ids of receipts, each with whether it may still be needed.
    Audited(Vec<(String, bool)>),
}

impl Errand {
    fn reserve(shard: &Shard, key: &Arc<str>, to: Option<Address>, bytes: usize) -> Option<Self> {
        let mut errands = ShardStorage::of(&shard.site).errands.lock();
        let reached = match errands.running.get(&to) {
            Some(keys) if keys.contains(key) => return None,
            Some(keys) if keys.len() >= PER_RECEIVER_MAX => Some(Limit::Receiver(to.clone())),
            _ => (errands.bytes >= BYTES_MAX).then_some(Limit::Bytes),
        };
        if let Some(limit) = reached {
            if errands.waiting.len() < WAITING_MAX {
                errands.waiting.insert((limit, key.clone()));
            }
            return None;
        }

        errands.waiting.remove(&(Limit::Receiver(to.clone()), key.clone()));
        errands.running.entry(to.clone()).or_default().insert(key.clone());
        let bytes = bytes + OVERHEAD_BYTES;
        errands.bytes += bytes;
        Some(Self { site: shard.site.clone(), to, key: key.clone(), bytes })
    }

    fn report(self, shard: &Arc<Shard>, finding: Finding) {
        let key = self.key.clone();
        let ticket = Ticket::new(None, Some(Box::new(drop)));
        // The entry lasts until the entity has the finding, or it would start the same errand again.
        let _ = shard.submit(&key, false, (ticket, Work::Returned(Box::new((finding, self)))));
    }
}

impl Drop for Errand {
    fn drop(&mut self) {
        let storage = ShardStorage::of(&self.site);
        let mut errands = storage.errands.lock();
        errands.bytes -= self.bytes;
        if errands.running.get_mut(&self.to).is_some_and(|keys| keys.remove(&self.key) && keys.is_empty()) {
            errands.running.remove(&self.to);
        }

        for limit in [Limit::Receiver(self.to.take()), Limit::Bytes] {
            if let Some(key) = errands.take_waiting(limit, &self.key) {
                storage.wakes.add(&key, 0);
            }
        }
    }
}

/// Starts the errands of an entity. All letters in its ledger must be saved.
pub(super) fn start(shard: &Arc<Shard>, key: &Arc<str>, ledger: &mut Ledger, now_ms: u64) {
    for (to, lane) in ledger.letters.ready() {
        if let Some(errand) = Errand::reserve(shard, key, Some(to.clone()), lane.parcel_bytes()) {
            let parcel = lane.begin_delivery(Address(shard.site.kind.name.clone(), key.to_string()));
            shard.spawn_linked(deliver(shard.clone(), errand, to.clone(), parcel));
        }
    }

    if ledger.receipts.needs_audit(now_ms)
        && let Some(errand) = Errand::reserve(shard, key, None, 0)
    {
        shard.spawn_linked(audit(shard.clone(), errand, ledger.receipts.to_audit(now_ms)));
    }
}

async fn deliver(shard: Arc<Shard>, errand: Errand, to: Address, parcel: Parcel) {
    let site = &shard.site;
    // Not as a nested call, which a shard that is moving would go on accepting.
    let target = Target::new(site.actors.unnested(), Mode::Sharded, &to.0, to.1.clone());
    let replied = target.call(Packed::named(PARCEL, &parcel), Style::Once, DELIVERY_TIMEOUT).await;
    let Accepted { count, problem } = replied.and_then(|replied| replied.decode()).unwrap_or_else(|error| Accepted {
        count: 0,
        problem: (parcel.failures >= FAILURES_TOLERATED).then(|| error.to_string()),
    });

    if let Some((problem, Letter(_, message))) = problem.zip(parcel.letters.get(count)) {
        let what = format!("cannot deliver {} to {to}, and keeps trying: {problem}", message.name());
        site.counters.note_failure(&site.shard.kind, &errand.key, Failure::Delivery, what);
    }
    if let Some(Letter(last, _)) = parcel.letters.iter().take(count).next_back() {
        errand.report(&shard, Finding::Delivered(to, *last));
    }
}

/// Asks the entities that have caused these receipts whether they may repeat their requests.
async fn audit(shard: Arc<Shard>, errand: Errand, receipts: Vec<(String, Cause)>) {
    let holders: BTreeSet<Address> = receipts.iter().map(|(_, Cause(holder, _))| holder.clone()).collect();
    let actors = &shard.site.actors;
    let answers = stream::iter(holders).map(|holder| async move {
        let pending = queries::pending(actors, &holder).await.ok();
        (holder, pending)
    });
    let pending: BTreeMap<_, _> = answers.buffered(AUDITED_AT_ONCE).collect().await;

    let is_needed = |Cause(holder, id): &Cause| pending[holder].as_ref().is_none_or(|ids| ids.contains(id));
    let verdicts = receipts.into_iter().map(|(id, cause)| (id, is_needed(&cause))).collect();
    errand.report(&shard, Finding::Audited(verdicts));
}
