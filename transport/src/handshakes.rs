//! Admission control for inbound handshakes: the total and per-address limits, and when a dialer must validate its
//! address. Unvalidated addresses may be spoofed, so they never get more than half of the slots. Used by the accept
//! loop; does no I/O.

use std::{collections::HashMap, net::IpAddr, sync::Arc};

use parking_lot::Mutex;

#[derive(Debug)]
pub(crate) struct Handshakes {
    max: usize,
    max_per_address: usize,
    taken: Arc<Mutex<Taken>>,
}

#[derive(Debug, Default)]
struct Taken {
    all: usize,
    by_address: HashMap<IpAddr, usize>,
}

/// What to do with a connection attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Make the dialer validate its address (RFC 9000, section 8.1.2). No state is kept in the meantime.
    Prove,
    Refuse,
    Take,
}

/// A handshake slot, released on drop.
#[derive(Debug)]
pub(crate) struct Place {
    from: IpAddr,
    taken: Arc<Mutex<Taken>>,
}

impl Handshakes {
    pub(crate) fn new(max: usize, max_per_address: usize) -> Self {
        Self { max, max_per_address, taken: Arc::default() }
    }

    /// An unvalidated address may use only half of the total and per-address slots, so that spoofed packets cannot lock
    /// out the real owner or anyone else.
    pub(crate) fn admission(&self, from: IpAddr, is_proven: bool) -> Admission {
        let taken = self.taken.lock();
        let here = taken.by_address.get(&from).copied().unwrap_or(0);
        let is_full =
            |share: usize| taken.all >= self.max.div_ceil(share) || here >= self.max_per_address.div_ceil(share);
        match is_proven {
            true if is_full(1) => Admission::Refuse,
            false if is_full(2) => Admission::Prove,
            _ => Admission::Take,
        }
    }

    pub(crate) fn take(&self, from: IpAddr) -> Place {
        let mut taken = self.taken.lock();
        taken.all += 1;
        *taken.by_address.entry(from).or_default() += 1;
        Place { from, taken: self.taken.clone() }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.taken.lock();
        taken.all -= 1;
        if let Some(here) = taken.by_address.get_mut(&self.from) {
            *here -= 1;
            if *here == 0 {
                taken.by_address.remove(&self.from);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    #[test]
    fn handshakes_per_address_are_limited() {
        let handshakes = Handshakes::new(8, 4);
        let mut held: Vec<_> = (0..2).map(|_| handshakes.take(address(1))).collect();
        assert_eq!(handshakes.admission(address(1), false), Admission::Prove);
        held.extend((0..2).map(|_| handshakes.take(address(1))));
        assert_eq!(handshakes.admission(address(1), true), Admission::Refuse);
        // Another address is unaffected until half of all slots are taken.
        assert_eq!(handshakes.admission(address(2), true), Admission::Take);
        assert_eq!(handshakes.admission(address(2), false), Admission::Prove);
        held.pop();
        assert_eq!(handshakes.admission(address(2), false), Admission::Take);
        assert_eq!(handshakes.admission(address(1), true), Admission::Take);
    }

    #[test]
    fn spoofed_addresses_take_only_half_the_slots() {
        let handshakes = Handshakes::new(8, 4);
        let mut held = vec![];
        for n in 0..100 {
            if handshakes.admission(address(n), false) == Admission::Take {
                held.push(handshakes.take(address(n)));
            }
        }
        assert_eq!(held.len(), 4);
        assert_eq!(handshakes.admission(address(200), true), Admission::Take);
        held.clear();
        assert!(handshakes.taken.lock().by_address.is_empty());
    }
}
