//! Divides the proxy's memory. A connection or a request is charged for a buffer before that can fill.
//!
//! A party may grow only while it holds less than a multiple of the *free* memory. So it can use most of the budget while
//! it is alone, always leaves some for others, and is the first to be refused.
//!
//! *Spare* memory only makes things faster. Whoever gets none does without.
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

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

pub struct Budget {
    limit: AtomicU64,
    /// The lower capacity that applies while the measured memory is short.
    held_at: AtomicU64,
    used: AtomicU64,
    spare: AtomicU64,
    holdings: Mutex<HashMap<Party, u64>>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// The right to go on reading a large body while memory is short. If all did that at once, none would fit.
pub type Turn = OwnedMutexGuard<()>;

/// Who is charged.
#[derive(Clone, Default)]
pub struct Payer {
    /// `None` for a trusted proxy, which stands for many visitors.
    visitor: Option<IpAddr>,
    site: Option<Arc<Site>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Party {
    /// One visitor of one Ingress.
    Visit(IpAddr, (String, String)),
    Visitor(IpAddr),
    Site((String, String)),
    Namespace(String),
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
            limit: AtomicU64::new(DEFAULT_LIMIT),
            held_at: AtomicU64::new(u64::MAX),
            used: AtomicU64::default(),
            spare: AtomicU64::default(),
            holdings: Mutex::default(),
            turn: Arc::default(),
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

    /// Keeps the charges from growing, or allows that again.
    pub fn hold(&self, is_held: bool) {
        if is_held {
            self.held_at.fetch_min(self.used.load(Ordering::Relaxed) + self.limit() / LAST_FRACTION, Ordering::Relaxed);
        } else {
            self.held_at.store(u64::MAX, Ordering::Relaxed);
        }
    }

    /// Whether idle connections should make room. One visitor or site alone never causes that.
    pub fn is_crowded(&self) -> bool {
        self.used.load(Ordering::Relaxed) > self.capacity() / 8 * 7
    }

    pub fn charge(self: &Arc<Self>, payer: Payer, bytes: u64) -> Result<Charge, Exhausted> {
        let mut charge = Charge { budget: self.clone(), payer, bytes: 0, attributed: 0 };
        charge.grow(bytes)?;
        Ok(charge)
    }

    /// Returns `None` if more than `percent` of the spare memory would be in use.
    pub fn spare(self: &Arc<Self>, bytes: u64, percent: u64) -> Option<Spare> {
        let is_held = self.held_at.load(Ordering::Relaxed) != u64::MAX;
        let most = self.limit() / 16 * SPARE_SIXTEENTHS / 100 * percent;
        let add = |spare: u64| Some(spare + bytes).filter(|spare| *spare <= most && !is_held);

        self.spare.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        Some(Spare { budget: self.clone(), bytes })
    }

    pub async fn turn(&self) -> Turn {
        self.turn.clone().lock_owned().await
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
        Self { visitor, site }
    }

    fn parties(&self) -> impl Iterator<Item = Party> {
        let name = self.site.as_ref().map(|site| &site.name);
        let parties = [
            self.visitor.zip(name).map(|(visitor, name)| Party::Visit(visitor, name.clone())),
            self.visitor.map(Party::Visitor),
            name.cloned().map(Party::Site),
            name.map(|(namespace, _)| Party::Namespace(namespace.clone())),
        ];
        parties.into_iter().flatten()
    }
}

impl Party {
    /// How many times the free memory it may hold. Alone, that is 50%, 80% and 90% of the budget.
    fn weight(&self) -> u64 {
        match self {
            Self::Visit(..) => 1,
            Self::Visitor(_) | Self::Site(_) => 4,
            Self::Namespace(_) => 9,
        }
    }
}

impl Charge {
    /// An empty charge to the same payer.
    pub fn sibling(&self) -> Self {
        Self { budget: self.budget.clone(), payer: self.payer.clone(), bytes: 0, attributed: 0 }
    }

    /// Passes it to the payer of `other`, if that can afford it.
    pub fn pass_to(&mut self, other: &Self) -> Result<(), Exhausted> {
        let mut passed = other.sibling();
        passed.grow(self.bytes)?;
        *self = passed;
        Ok(())
    }

    pub fn grow(&mut self, bytes: u64) -> Result<(), Exhausted> {
        self.grow_counting(bytes, 1)
    }

    /// For memory that the payer can do without. It is refused well before the payer's requests would be.
    pub fn grow_modestly(&mut self, bytes: u64) -> Result<(), Exhausted> {
        self.grow_counting(bytes, 2)
    }

    /// Counts what each party holds `times` times.
    fn grow_counting(&mut self, bytes: u64, times: u64) -> Result<(), Exhausted> {
        let budget = &*self.budget;
        let capacity = budget.capacity();
        let used = budget.used.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if bytes == 0 || used <= capacity / UNCONTESTED_FRACTION {
            self.bytes += bytes;
            return Ok(());
        }

        let parties: Vec<Party> = self.payer.parties().collect();
        let mut holdings = budget.holdings.lock();
        let free = capacity.saturating_sub(used);
        let is_fair = |party: &Party| holdings.get(party).is_none_or(|held| held * times / party.weight() <= free);
        if used > capacity || !parties.iter().all(is_fair) {
            budget.used.fetch_sub(bytes, Ordering::Relaxed);
            return Err(Exhausted);
        }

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
        let parties: Vec<Party> = self.payer.parties().collect();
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

    /// Charges one MiB after the other, for as long as that works.
    fn fill(budget: &Arc<Budget>, payer: impl Fn(usize) -> Payer) -> Vec<Charge> {
        (0..).map_while(|turn| budget.charge(payer(turn), MIB).ok()).collect()
    }

    #[test]
    fn whoever_takes_all_that_it_can_leaves_room_for_the_others() {
        let budget = budget();
        let visitor = fill(&budget, |turn| payer(&format!("2001:db8::{turn}"), "shop", "a"));
        assert_eq!(visitor.len(), 531);
        assert!(budget.charge(payer("2001:db8::1", "shop", "b"), MIB).is_ok());

        let site = fill(&budget, |turn| payer(&format!("2001:db9:{turn}::1"), "shop", "a"));
        assert_eq!(visitor.len() + site.len(), 812);

        let namespace = fill(&budget, |turn| payer("a proxy", "shop", &turn.to_string()));
        assert_eq!(visitor.len() + site.len() + namespace.len(), 906);
        assert!(budget.is_crowded() && budget.charge(payer("192.0.2.1", "blog", "a"), MIB).is_ok());

        drop((visitor, site, namespace));
        assert!(budget.used.load(Ordering::Relaxed) == 0 && budget.holdings.lock().is_empty());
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
