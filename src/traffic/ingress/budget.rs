//! Divides the proxy's memory. A connection or a request is charged for a buffer before that can fill.
//!
//! A party may grow only while it holds less than a multiple of the *free* memory. So it can use most of the budget while
//! it is alone, always leaves some for others, and is the first to be refused.
//!
//! A charge that does not fit dismisses the oldest `idle` connections, and is refused only if that cannot help. It gets a
//! little of their memory in advance, so only a burst has to wait until they have closed.
//!
//! *Spare* memory only makes things faster. Whoever gets none does without.
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::idle::{Idle, ROOM_POLL, ROOM_TIMEOUT};
use super::refusals::{Limit, Refusals};
use super::traffic::Site;

/// The sixteenths of the memory limit for charges, and for spare memory. The rest is for routes, DNS and the allocator.
const CHARGED_SIXTEENTHS: u64 = 10;
const SPARE_SIXTEENTHS: u64 = 2;
/// While less than this fraction is in use, nobody can be refused, and a charge takes no lock.
const UNCONTESTED_FRACTION: u64 = 16;
/// The limit of a proxy that runs in the node's own process.
const DEFAULT_LIMIT: u64 = 1 << 30;
/// The fraction of the limit that may still be charged once the measured memory is short.
const LAST_FRACTION: u64 = 16;
/// The fraction of the capacity that is given out before dismissed connections have freed it.
const ADVANCE_FRACTION: u64 = 16;
/// By how much the last charge of a party may exceed its share.
const EXCESS_BYTES_MAX: u64 = 1 << 20;

pub struct Budget {
    pub idle: Arc<Idle>,
    pub refusals: Refusals,
    limit: AtomicU64,
    /// The lower capacity that applies while the measured memory is short.
    held_at: AtomicU64,
    used: AtomicU64,
    /// The most that was used since the memory was last measured.
    peak: AtomicU64,
    spare: AtomicU64,
    /// The sum of the charges that wait for dismissed connections.
    awaited: AtomicU64,
    hasher: RandomState,
    holdings: Mutex<HashMap<Party, u64>>,
}

/// Who is charged.
#[derive(Clone, Default)]
pub struct Payer {
    /// `None` for a trusted proxy, which stands for many visitors.
    visitor: Option<IpAddr>,
    site: Option<Arc<Site>>,
    /// The hash of a request's path.
    path: Option<u64>,
}

/// Who has a share. The numbers are keyed hashes of names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Party {
    /// One visitor of one path.
    PathVisit(IpAddr, u64),
    /// One visitor of one Ingress.
    Visit(IpAddr, u64),
    /// One path of one Ingress. Streams and long polls look like any other request, but pile up at their paths.
    Path(u64),
    Visitor(IpAddr),
    Site(u64),
    Namespace(u64),
}

/// How a charge asks for memory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    /// It can do without, so what its parties hold counts twice.
    Modest,
    /// It can wait, and so gets only half the advance.
    Patient,
    /// Like `Patient`, for what queues until its shares have room. So only the share of its namespace can refuse it.
    Queued,
    Urgent,
}

/// What must be freed before a charge fits.
#[derive(Clone, Copy)]
struct Shortfall {
    bytes: u64,
    /// Set if this visitor holds most of the memory, so that its own connections close first.
    visitor: Option<IpAddr>,
}

/// A part of [`Budget::awaited`].
struct Awaited<'a> {
    budget: &'a Budget,
    bytes: u64,
}

/// Memory that is in use until this is dropped.
pub struct Charge {
    budget: Arc<Budget>,
    payer: Payer,
    bytes: u64,
    /// The part that is in the holdings of its parties.
    attributed: u64,
}

/// Spare memory that is in use until this is dropped.
pub struct Spare {
    budget: Arc<Budget>,
    bytes: u64,
}

/// There is no memory for the payer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the Ingress has too many requests at once")]
pub struct Exhausted;

impl Default for Budget {
    fn default() -> Self {
        Self {
            idle: Arc::default(),
            refusals: Refusals::default(),
            limit: AtomicU64::new(DEFAULT_LIMIT),
            held_at: AtomicU64::new(u64::MAX),
            used: AtomicU64::default(),
            peak: AtomicU64::default(),
            spare: AtomicU64::default(),
            awaited: AtomicU64::default(),
            hasher: RandomState::new(),
            holdings: Mutex::default(),
        }
    }
}

impl Budget {
    pub fn set_limit(&self, bytes: u64) {
        self.limit.store(bytes, Ordering::Relaxed);
    }

    /// The memory limit of the whole process.
    pub fn limit(&self) -> u64 {
        self.limit.load(Ordering::Relaxed)
    }

    /// Keeps the charges near the level that made the memory short, or lets them grow again. What they free meanwhile
    /// can be charged again, because the allocator keeps it for reuse, and so the measured memory need not fall.
    pub fn hold(&self, is_held: bool) {
        let used = self.used.load(Ordering::Relaxed);
        let peak = self.peak.swap(used, Ordering::Relaxed).max(used);

        if !is_held {
            self.held_at.store(u64::MAX, Ordering::Relaxed);
        } else if self.held_at.load(Ordering::Relaxed) == u64::MAX {
            self.held_at.store(peak + self.limit() / LAST_FRACTION, Ordering::Relaxed);
        }
    }

    /// An empty charge.
    pub fn account(self: &Arc<Self>, payer: Payer) -> Charge {
        Charge { budget: self.clone(), payer, bytes: 0, attributed: 0 }
    }

    /// Returns `None` if more than `percent` of the spare memory would be in use.
    pub fn spare(self: &Arc<Self>, bytes: u64, percent: u64) -> Option<Spare> {
        let is_held = self.held_at.load(Ordering::Relaxed) != u64::MAX;
        let most = self.limit() / 16 * SPARE_SIXTEENTHS / 100 * percent;
        let add = |spare: u64| Some(spare + bytes).filter(|spare| *spare <= most && !is_held);

        self.spare.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        Some(Spare { budget: self.clone(), bytes })
    }

    fn capacity(&self) -> u64 {
        (self.limit() / 16 * CHARGED_SIXTEENTHS).min(self.held_at.load(Ordering::Relaxed))
    }
}

impl Payer {
    pub fn new(visitor: Option<IpAddr>, site: Option<Arc<Site>>) -> Self {
        // One subscriber has a whole /64.
        let visitor = visitor.map(|address| match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        });
        Self { visitor, site, path: None }
    }

    fn parties(&self, hasher: &RandomState) -> impl Iterator<Item = Party> + Clone + use<> {
        let name = self.site.as_ref().map(|site| &site.name);
        let site = name.map(|name| hasher.hash_one(name));
        let path = site.zip(self.path).map(|(site, path)| site ^ path);
        let parties = [
            self.visitor.zip(path).map(|(visitor, path)| Party::PathVisit(visitor, path)),
            self.visitor.zip(site).map(|(visitor, site)| Party::Visit(visitor, site)),
            path.map(Party::Path),
            self.visitor.map(Party::Visitor),
            site.map(Party::Site),
            name.map(|(namespace, _)| Party::Namespace(hasher.hash_one(namespace))),
        ];
        parties.into_iter().flatten()
    }
}

impl Party {
    /// How many eighths of the free memory it may hold. Alone, that is 47%, 50%, 75%, 80% and 90% of the budget.
    fn eighths(self) -> u64 {
        match self {
            Self::PathVisit(..) => 7,
            Self::Visit(..) => 8,
            Self::Path(_) => 24,
            Self::Visitor(_) | Self::Site(_) => 32,
            Self::Namespace(_) => 72,
        }
    }
}

impl Shortfall {
    /// `used` includes the `bytes` of the charge, and `holdings` do not.
    fn of(bytes: u64, used: u64, capacity: u64, holdings: impl Iterator<Item = (Party, u64)>) -> Self {
        let mut shortfall = Self { bytes: used.saturating_sub(capacity), visitor: None };
        for (party, held) in holdings {
            let left_free = (held + bytes.saturating_sub(EXCESS_BYTES_MAX)) * 8 / party.eighths();
            let lacking = (used + left_free).saturating_sub(capacity);
            shortfall.bytes = shortfall.bytes.max(lacking);

            if let Party::Visitor(visitor) = party
                && held > capacity / 2
            {
                shortfall.visitor = Some(visitor);
            }
        }
        shortfall
    }
}

impl Charge {
    /// Makes an empty charge count toward the share of a path too.
    pub fn at_path(mut self, path: &str) -> Self {
        self.payer.path = Some(self.budget.hasher.hash_one(path));
        self
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Takes over a sibling.
    pub fn absorb(&mut self, mut sibling: Self) {
        self.bytes += std::mem::take(&mut sibling.bytes);
        self.attributed += std::mem::take(&mut sibling.attributed);
    }

    /// An empty charge to the same payer.
    pub fn sibling(&self) -> Self {
        Self { budget: self.budget.clone(), payer: self.payer.clone(), bytes: 0, attributed: 0 }
    }

    /// Passes it to the payer of `other`, if that can afford it.
    pub fn pass_to(&mut self, other: &Self) -> Result<(), Exhausted> {
        let mut passed = other.sibling();
        passed.grow_now(self.bytes)?;
        *self = passed;
        Ok(())
    }

    /// Waits for dismissed connections if necessary.
    pub fn grow(&mut self, bytes: u64) -> impl Future<Output = Result<(), Exhausted>> {
        self.grow_or_wait(bytes, Need::Patient)
    }

    /// For a request that is about to wait for its shares, which may already be used up.
    pub fn grow_queued(&mut self, bytes: u64) -> impl Future<Output = Result<(), Exhausted>> {
        self.grow_or_wait(bytes, Need::Queued)
    }

    pub fn grow_now(&mut self, bytes: u64) -> Result<(), Exhausted> {
        self.try_grow(bytes, 0, Need::Urgent).map_err(|_| self.refuse())
    }

    /// For memory that the payer can do without. It is refused well before the payer's requests would be.
    pub fn grow_modestly(&mut self, bytes: u64) -> Result<(), Exhausted> {
        self.try_grow(bytes, 0, Need::Modest).map_err(|_| Exhausted)
    }

    /// Grows only if the payer could then still get `headroom`. Returns whether it did.
    pub fn grow_leaving(&mut self, bytes: u64, headroom: u64) -> bool {
        self.try_grow(bytes, headroom, Need::Patient).is_ok()
    }

    /// Records that the payer is turned away.
    pub fn refuse(&self) -> Exhausted {
        self.budget.refusals.record(Limit::Memory, self.payer.site.as_deref());
        Exhausted
    }

    async fn grow_or_wait(&mut self, bytes: u64, need: Need) -> Result<(), Exhausted> {
        match self.try_grow(bytes, 0, need) {
            Ok(()) => Ok(()),
            // Boxed, because it is rare.
            Err(shortfall) => Box::pin(self.wait_for(bytes, need, shortfall)).await,
        }
    }

    async fn wait_for(&mut self, bytes: u64, need: Need, mut shortfall: Shortfall) -> Result<(), Exhausted> {
        let budget = self.budget.clone();
        let deadline = Instant::now() + ROOM_TIMEOUT;
        budget.awaited.fetch_add(bytes, Ordering::Relaxed);
        let _awaited = Awaited { budget: &budget, bytes };

        // Closing connections must cover all that wait, which also bounds their number.
        let others = || budget.awaited.load(Ordering::Relaxed) - bytes;
        while Instant::now() < deadline && budget.idle.free_bytes(shortfall.bytes + others(), shortfall.visitor) {
            sleep(ROOM_POLL).await;
            match self.try_grow(bytes, 0, need) {
                Ok(()) => return Ok(()),
                Err(remaining) => shortfall = remaining,
            }
        }
        self.try_grow(bytes, 0, need).map_err(|_| self.refuse())
    }

    fn try_grow(&mut self, bytes: u64, headroom: u64, need: Need) -> Result<(), Shortfall> {
        let budget = &*self.budget;
        let capacity = budget.capacity();
        let add = |used: u64| Some(used + bytes).filter(|used| *used <= capacity / UNCONTESTED_FRACTION);
        if bytes == 0 || budget.used.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok() {
            self.bytes += bytes;
            return Ok(());
        }

        let parties = self.payer.parties(&budget.hasher);
        let limiting = parties.clone().filter(|party| need != Need::Queued || matches!(party, Party::Namespace(_)));
        let times = if need == Need::Modest { 2 } else { 1 };
        let mut holdings = budget.holdings.lock();
        let shortfall_of = |bytes: u64| {
            let held = limiting.clone().map(|party| (party, holdings.get(&party).map_or(0, |held| held * times)));
            Shortfall::of(bytes, budget.used.load(Ordering::Relaxed) + bytes, capacity, held)
        };

        let shortfall = shortfall_of(bytes);
        if headroom > 0 && shortfall_of(bytes + headroom).bytes > budget.idle.bytes() {
            return Err(shortfall);
        }
        let advance = capacity / ADVANCE_FRACTION / if matches!(need, Need::Patient | Need::Queued) { 2 } else { 1 };
        let is_covered = shortfall.bytes == 0 || budget.idle.free_bytes(shortfall.bytes, shortfall.visitor);
        if !is_covered || shortfall.bytes > advance {
            return Err(shortfall);
        }

        let before = budget.used.fetch_add(bytes, Ordering::Relaxed);
        budget.peak.fetch_max(before + bytes, Ordering::Relaxed);
        for party in parties {
            *holdings.entry(party).or_default() += bytes;
        }
        self.bytes += bytes;
        self.attributed += bytes;
        Ok(())
    }

    /// Gives back all but `bytes`.
    pub fn shrink_to(&mut self, bytes: u64) {
        let freed = self.bytes.saturating_sub(bytes);
        self.bytes -= freed;
        self.budget.used.fetch_sub(freed, Ordering::Relaxed);

        let freed = self.attributed.saturating_sub(bytes);
        if freed == 0 {
            return;
        }

        self.attributed -= freed;
        let parties = self.payer.parties(&self.budget.hasher);
        let mut holdings = self.budget.holdings.lock();
        for party in parties {
            if let Entry::Occupied(mut held) = holdings.entry(party) {
                *held.get_mut() -= freed;
                if *held.get() == 0 {
                    held.remove();
                }
            }
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.budget.awaited.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Drop for Spare {
    fn drop(&mut self) {
        self.budget.spare.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn budget() -> Arc<Budget> {
        let budget = Arc::new(Budget::default());
        budget.set_limit(1_600 * MIB);
        budget
    }

    fn payer(visitor: &str, namespace: &str, ingress: &str) -> Payer {
        Payer::new(visitor.parse().ok(), Some(Arc::new(Site::new((namespace.to_owned(), ingress.to_owned())))))
    }

    fn charge(budget: &Arc<Budget>, payer: Payer) -> Result<Charge, Exhausted> {
        let mut charge = budget.account(payer);
        charge.grow_now(MIB)?;
        Ok(charge)
    }

    /// Charges one MiB after the other, for as long as that works.
    fn fill(budget: &Arc<Budget>, payer: impl Fn(usize) -> Payer) -> Vec<Charge> {
        (0..).map_while(|turn| charge(budget, payer(turn)).ok()).collect()
    }

    #[test]
    fn whoever_takes_all_that_it_can_leaves_room_for_the_others() {
        let budget = budget();
        let visitor = fill(&budget, |turn| payer(&format!("2001:db8::{turn}"), "shop", "a"));
        assert_eq!(visitor.len(), 531);
        assert!(charge(&budget, payer("2001:db8::1", "shop", "b")).is_ok());

        let site = fill(&budget, |turn| payer(&format!("2001:db9:{turn}::1"), "shop", "a"));
        assert_eq!(visitor.len() + site.len(), 812);

        let namespace = fill(&budget, |turn| payer("a proxy", "shop", &turn.to_string()));
        assert_eq!(visitor.len() + site.len() + namespace.len(), 906);
        assert!(charge(&budget, payer("192.0.2.1", "blog", "a")).is_ok());

        drop((visitor, site, namespace));
        assert!(budget.used.load(Ordering::Relaxed) == 0 && budget.holdings.lock().is_empty());
    }

    #[test]
    fn streams_at_one_path_leave_room_for_the_pages_of_their_site() {
        for visitor in ["192.0.2.1", "a proxy"] {
            let budget = budget();
            let at = |path| Payer { path: Some(path), ..payer(visitor, "shop", "a") };
            let _streams = fill(&budget, |_| at(1));
            assert!(fill(&budget, |_| at(2)).len() >= 30);
        }
    }

    #[test]
    fn freed_memory_can_be_charged_again_while_the_measured_memory_stays_short() {
        let budget = budget();
        budget.account(Payer::default()).grow_now(500 * MIB).unwrap();
        for _ in 0..3 {
            budget.hold(true);
            assert_eq!(fill(&budget, |_| Payer::default()).len(), 600);
        }
    }

    #[test]
    fn nothing_grows_while_the_measured_memory_is_short() {
        let budget = budget();
        budget.hold(true);
        assert_eq!(fill(&budget, |_| Payer::default()).len(), 100);
        assert!(budget.spare(1, 100).is_none());

        budget.hold(false);
        assert_eq!(fill(&budget, |_| Payer::default()).len(), 1_000);
        assert!(budget.spare(150 * MIB, 100).is_some() && budget.spare(150 * MIB, 50).is_none());
    }
}
