//! A bank that is written in the obvious way is correct, judged only by replies and by the accounts' saved state.
//!
//! - An accepted transfer is debited and credited once, a refused one never, and any other either once or never.
//! - A payee books the credits that a payer has sent in the order of that payer's debits.
//! - After the faults every transfer ends, without further messages to its accounts, and the balances add up to zero.
//! - No saved entry changes, and older code never erases the field that newer code has added.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::world::World;

/// The time limit after the last fault. It exceeds the longest delay between two attempts of a send.
const CALM_MAX: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone, Serialize, Deserialize)]
pub struct Transfer {
    /// Unique in the run, and the idempotency key.
    pub id: u64,
    pub from: String,
    pub to: String,
    pub cents: i64,
    /// With a delay, an alarm makes the transfer with a nested call. Otherwise the credit is a durable send.
    pub delay: Option<Duration>,
}

/// A credit or, if negative, a debit.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    pub id: u64,
    pub cents: i64,
    /// Whether the newer code made it.
    pub is_stamped: bool,
}

/// The saved state of an account.
#[derive(Default)]
pub struct Statement {
    pub cents: i64,
    /// How many transfers wait for their alarms.
    pub scheduled: usize,
    /// The number of the last entry.
    pub booked: u64,
    pub entries: BTreeMap<u64, Entry>,
    /// The added field: the number of stamped entries.
    pub stamps: u64,
}

#[derive(Default)]
pub struct Bank {
    transfers: BTreeMap<u64, Transfer>,
    /// Whether each answered transfer was accepted.
    replies: BTreeMap<u64, bool>,
    /// The statement that was read last, with all entries that were ever read.
    accounts: BTreeMap<String, Statement>,
    pub broken: BTreeSet<String>,
}

impl Bank {
    pub fn created(&mut self, transfer: Transfer) {
        self.transfers.insert(transfer.id, transfer);
    }

    pub fn replied(&mut self, id: u64, is_accepted: bool) {
        if self.replies.insert(id, is_accepted) == Some(!is_accepted) {
            self.broken.insert(format!("transfer {id} is both accepted and refused"));
        }
    }

    pub fn read(&mut self, key: &str, statement: Statement) {
        let mut entries = self.accounts.remove(key).unwrap_or_default().entries;
        for (number, entry) in &statement.entries {
            if let Some(other) = entries.insert(*number, *entry).filter(|other| other != entry) {
                self.broken.insert(format!("entry {number} of {key} changes from {other:?} to {entry:?}"));
            }
        }

        let booked = || entries.range(..=statement.booked).map(|(_, entry)| entry);
        if booked().map(|entry| entry.cents).sum::<i64>() != statement.cents {
            self.broken.insert(format!("the balance of {key} is not the sum of its entries"));
        }
        if booked().filter(|entry| entry.is_stamped).count() as u64 != statement.stamps {
            self.broken.insert(format!("the added field of {key} has lost its value"));
        }
        self.accounts.insert(key.to_owned(), Statement { entries, ..statement });
    }

    /// Returns what is wrong if no transfer is under way.
    pub fn unsettled(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        let total: i64 = self.accounts.values().map(|account| account.cents).sum();
        if total != 0 {
            wrong.push(format!("the balances add up to {total} cents"));
        }

        // Each has the debits first, and then the credits.
        let mut counts = BTreeMap::<u64, [u64; 2]>::new();
        let mut pairs = BTreeMap::<_, [Vec<u64>; 2]>::new();
        for (key, account) in &self.accounts {
            if account.scheduled > 0 {
                wrong.push(format!("{} scheduled transfers of {key} never end", account.scheduled));
            }
            for entry in account.entries.values() {
                let Transfer { id, from, to, delay, .. } = &self.transfers[&entry.id];
                let side = usize::from(entry.cents > 0);
                counts.entry(*id).or_default()[side] += 1;
                if key != [from, to][side] {
                    wrong.push(format!("transfer {id} from {from} to {to} is booked by {key}"));
                }
                if delay.is_none() {
                    pairs.entry((from, to)).or_default()[side].push(*id);
                }
            }
        }

        for Transfer { id, from, to, delay, .. } in self.transfers.values() {
            let [debits, credits] = counts.get(id).copied().unwrap_or_default();
            let (outcome, expected) = match self.replies.get(id) {
                Some(true) => ("accepted", 1),
                Some(false) => ("refused", 0),
                None => ("unanswered", debits.min(1)),
            };
            if debits != expected || credits != expected {
                let kind = if delay.is_some() { "scheduled transfer" } else { "transfer" };
                let what = format!("{kind} {id} from {from} to {to}");
                wrong.push(format!("{what} is {outcome}, with {debits} debits and {credits} credits"));
            }
        }

        for ((from, to), [debits, credits]) in pairs {
            if let Some((debit, credit)) = debits.iter().zip(&credits).find(|(debit, credit)| debit != credit) {
                wrong.push(format!("{to} books transfer {credit} when {debit} is the next from {from}"));
            }
        }
        wrong
    }
}

/// Waits until every transfer has ended. The clients must have ended. `audit` reads all accounts, and returns whether
/// that succeeded.
pub async fn every_transfer_ends(world: &World, audit: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + CALM_MAX;
    loop {
        let wrong = match audit().await {
            true => world.invariants.lock().bank.unsettled(),
            false => vec!["an account cannot be read".to_owned()],
        };
        if wrong.is_empty() || Instant::now() >= deadline {
            return world.invariants.lock().bank.broken.extend(wrong);
        }
        sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn statement(ids: [u64; 2], cents: i64) -> Statement {
        let entries = (1..).zip(ids.map(|id| Entry { id, cents, is_stamped: true })).collect();
        Statement { cents: 2 * cents, scheduled: 0, booked: 2, entries, stamps: 2 }
    }

    #[test]
    fn wrong_order_and_erased_field_are_detected() {
        let mut bank = Bank::default();
        for id in [1, 2] {
            bank.created(Transfer { id, from: "a".to_owned(), to: "b".to_owned(), cents: 5, delay: None });
        }

        bank.read("a", statement([1, 2], -5));
        bank.read("b", Statement { stamps: 0, ..statement([2, 1], 5) });
        assert_eq!(bank.unsettled(), ["b books transfer 2 when 1 is the next from a"]);
        assert_eq!(Vec::from_iter(bank.broken), ["the added field of b has lost its value"]);
    }
}
