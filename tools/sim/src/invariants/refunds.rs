//! Transfers between wallets end well although receivers decline them or are stuck, and the storage goes back in time.
//!
//! - Each debit is credited once, refunded once, or listed by the inspector. The money adds up.
//! - A refund has a true reason, and a payee books the credits of a payer in the order of their debits.
//! - Nothing stays pending for a healthy payee, and what stays pending for another is listed with its error.
//! - A rewind loses all that was booked in its tail, and nothing else.
//!
//! A wallet's state has only the number of its last entry, and each entry here refers to the one before. So a saved state
//! identifies its whole statement, whatever was rolled back or rewound.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;
use std::ops::Range;

use serde::{Deserialize, Serialize};

/// The wallet whose state grows with each credit, up to its limit.
pub const FULL: &str = "full";
/// The only wallet that is sent the retired message type.
pub const RETIRED: &str = "retired";

/// A payer and a payee.
pub type Pair = (String, String);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Transfer {
    /// The moment of its creation.
    pub id: u64,
    pub from: String,
    pub to: String,
    pub cents: i64,
    pub kind: Kind,
    pub padding_bytes: usize,
}

impl Transfer {
    fn pair(&self) -> Pair {
        (self.from.clone(), self.to.clone())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Kind {
    Plain,
    /// The payee declines it.
    Unwanted,
    /// Each attempt is accepted, is declined or fails, at random. Its refund can fail too.
    Doubtful,
    /// It is sent as the retired message type.
    Voucher,
    /// Nothing else is pending for its payee, so the outbox must have room for it.
    Probe,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Booking {
    Debit,
    Credit,
    Refund(Reason),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Reason {
    Declined,
    Full,
    Discarded,
}

/// What a handler has booked, whether or not it was saved. Its number is the moment of that.
pub struct Entry {
    pub previous: Option<u64>,
    pub transfer: u64,
    pub booking: Booking,
}

/// The state of a wallet.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct Balance {
    pub cents: i64,
    pub last_entry: Option<u64>,
}

/// What the inspector lists for a [`Pair`].
#[derive(Clone, Default)]
pub struct Listed {
    pub sends: usize,
    pub error: Option<String>,
}

/// The saved entries of each transfer, with their numbers.
type Bookings = BTreeMap<u64, Vec<(u64, Booking)>>;

#[derive(Default)]
pub struct Refunds {
    transfers: BTreeMap<u64, Transfer>,
    entries: BTreeMap<u64, Entry>,
    /// The moment at which each entry was first known to be saved.
    confirmed: BTreeMap<u64, u64>,
    /// The moments between the state to which the storage has returned, and that return.
    tails: Vec<Range<u64>>,
    discarded: BTreeSet<Pair>,
    pub broken: BTreeSet<String>,
}

impl Refunds {
    pub fn created(&mut self, transfer: Transfer) {
        self.transfers.insert(transfer.id, transfer);
    }

    pub fn booked(&mut self, moment: u64, entry: Entry) {
        self.entries.insert(moment, entry);
    }

    /// Records that a reply or a read has shown a balance.
    pub fn observed(&mut self, moment: u64, balance: Balance) {
        let statement = self.statement(balance);
        let new: Vec<u64> = statement.take_while(|number| !self.confirmed.contains_key(number)).collect();
        self.confirmed.extend(new.into_iter().map(|number| (number, moment)));
    }

    pub fn rewound(&mut self, tail: Range<u64>) {
        self.tails.push(tail);
    }

    pub fn discarding(&mut self, pair: Pair) {
        self.discarded.insert(pair);
    }

    /// Returns what is wrong if no transfer is making progress. `balances` are those of all wallets.
    pub fn unsettled(&self, balances: &[Balance], listed: &BTreeMap<Pair, Listed>) -> Vec<String> {
        let saved: BTreeSet<u64> = balances.iter().flat_map(|balance| self.statement(*balance)).collect();
        let mut bookings = Bookings::new();
        for number in &saved {
            let entry = &self.entries[number];
            bookings.entry(entry.transfer).or_default().push((*number, entry.booking));
        }

        let mut wrong = self.check_tails(&saved);
        wrong.extend(self.check_order(&bookings));

        let mut total: i64 = balances.iter().map(|balance| balance.cents).sum();
        let mut open: BTreeMap<Pair, usize> = listed.keys().map(|pair| (pair.clone(), 0)).collect();
        for (id, entries) in &bookings {
            let transfer = &self.transfers[id];
            match entries[..] {
                [(_, Booking::Debit), (_, Booking::Credit)] if transfer.kind != Kind::Unwanted => {}
                [(_, Booking::Debit), (_, Booking::Refund(reason))] if self.is_justified(transfer, reason) => {}
                [(_, Booking::Debit)] => {
                    total += transfer.cents;
                    *open.entry(transfer.pair()).or_default() += 1;
                }
                _ => wrong.push(format!("{transfer:?} has the entries {entries:?}")),
            }
        }
        if total != 0 {
            wrong.push(format!("the balances and the open transfers add up to {total} cents"));
        }

        for (pair, count) in open {
            let Listed { sends, error } = listed.get(&pair).cloned().unwrap_or_default();
            let (from, to) = pair;
            if sends != count {
                wrong.push(format!("{count} transfers from {from} to {to} are open, and {sends} are listed"));
            } else if to != FULL && to != RETIRED {
                wrong.push(format!("{count} transfers from {from} to the healthy {to} are blocked: {error:?}"));
            } else if error.is_none() {
                wrong.push(format!("{count} transfers from {from} to {to} are listed without an error"));
            }
        }
        wrong
    }

    /// Returns the numbers of a wallet's entries, the last one first.
    fn statement(&self, balance: Balance) -> impl Iterator<Item = u64> {
        successors(balance.last_entry, |number| self.entries[number].previous)
    }

    fn is_justified(&self, transfer: &Transfer, reason: Reason) -> bool {
        match reason {
            Reason::Declined => matches!(transfer.kind, Kind::Unwanted | Kind::Doubtful),
            Reason::Full => transfer.kind != Kind::Probe,
            Reason::Discarded => self.discarded.contains(&transfer.pair()),
        }
    }

    fn check_tails(&self, saved: &BTreeSet<u64>) -> Vec<String> {
        let describe = |number: u64| {
            let entry = &self.entries[&number];
            format!("entry {number}, the {:?} of {:?},", entry.booking, self.transfers[&entry.transfer])
        };

        let mut wrong = Vec::new();
        for number in self.tails.iter().flat_map(|tail| saved.range(tail.clone())) {
            wrong.push(format!("{} has outlived its history", describe(*number)));
        }

        // An entry was saved at some moment between its booking and its confirmation.
        for (number, confirmed) in &self.confirmed {
            let may_be_lost = self.tails.iter().any(|tail| *number < tail.end && tail.start < *confirmed);
            if !may_be_lost && !saved.contains(number) {
                wrong.push(format!("{} is lost outside a rewound tail", describe(*number)));
            }
        }
        wrong
    }

    fn check_order(&self, bookings: &Bookings) -> Vec<String> {
        // By the number of the debit. An open transfer can be credited only after all that have been.
        let mut credits = BTreeMap::new();
        for (id, entries) in bookings {
            match entries[..] {
                [(debit, Booking::Debit), (credit, Booking::Credit)] => credits.insert(debit, (credit, *id)),
                [(debit, Booking::Debit)] => credits.insert(debit, (u64::MAX, *id)),
                _ => None,
            };
        }

        let mut wrong = Vec::new();
        let mut latest = BTreeMap::<Pair, (u64, u64)>::new();
        for (credit, id) in credits.into_values() {
            let transfer = &self.transfers[&id];
            let previous = latest.insert(transfer.pair(), (credit, id));
            if let Some((_, earlier)) = previous.filter(|(other, _)| *other > credit) {
                wrong.push(format!("transfer {id} from {} to {} overtakes {earlier}", transfer.from, transfer.to));
            }
        }
        wrong
    }
}

#[cfg(test)]
mod tests;
