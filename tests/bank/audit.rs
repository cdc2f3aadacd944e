//! Compares the accounts with the clients' answers and the operator's list. Pure.
//!
//! The money adds up if each balance matches its log, and each debit has exactly one credit, refund or listed send.

use std::collections::BTreeMap;

use phalanx::entities::{DeclineReason, PendingWork, WorkKind};

use super::account::{Account, Kind, OPENING_CENTS, Pay};

/// What a client knows. Its position among all transfers is its ID.
pub struct Transfer {
    pub pay: Pay,
    /// `None` if the answer may depend on writes that the storage has lost.
    pub is_paid: Option<bool>,
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Violation {
    #[error("{0:?} was debited {1} times, which contradicts its answer")]
    Debits(Pay, usize),
    #[error("{0:?} was credited or refunded more often than it was debited")]
    Created(Pay),
    #[error("{0:?}, or another transfer between these accounts, has neither ended nor is it listed")]
    Vanished(Pay),
    #[error("{0:?} must not end with the refund {1:?}")]
    WrongEnd(Pay, Option<DeclineReason>),
    #[error("the transfers from {0} to {1} have arrived in another order")]
    Order(usize, usize),
    #[error("the balance of account {0} does not match its transfers")]
    Balance(usize),
}

/// The saved accounts, and what was listed while none of them changed.
pub struct Snapshot {
    pub accounts: Vec<Account>,
    pub listed: Vec<PendingWork>,
}

impl Snapshot {
    /// Returns the transfers that have not ended.
    pub fn audit(&self, transfers: &[Transfer]) -> Result<Vec<Pay>, Violation> {
        let mut open = Vec::new();
        for transfer in transfers {
            if self.is_open(transfer)? {
                open.push(transfer.pay);
            }
        }

        let mut counts: BTreeMap<(usize, usize), usize> = BTreeMap::new();
        for pay in &open {
            let count = counts.entry((pay.from, pay.to)).or_default();
            *count += 1;
            if *count > self.listed.iter().filter(|work| pair(work) == (pay.from, pay.to)).count() {
                return Err(Violation::Vanished(*pay));
            }
        }

        for key in 0..self.accounts.len() {
            self.check_account(key, transfers)?;
        }
        Ok(open)
    }

    fn is_open(&self, &Transfer { pay, is_paid }: &Transfer) -> Result<bool, Violation> {
        let sender = &self.accounts[pay.from];
        let debits = sender.sent.iter().filter(|id| **id == pay.id).count();
        if debits > 1 || is_paid == Some(debits == 0) {
            return Err(Violation::Debits(pay, debits));
        }

        let credits = self.accounts[pay.to].received.iter().filter(|id| **id == pay.id).map(|_| None);
        let refunds = sender.refunded.iter().filter(|(id, _)| *id == pay.id).map(|(_, reason)| Some(reason));
        let ends: Vec<Option<&DeclineReason>> = credits.chain(refunds).collect();
        if ends.len() > debits {
            return Err(Violation::Created(pay));
        }

        let Some(&refund) = ends.first() else { return Ok(debits == 1) };
        match (pay.kind, refund) {
            (Kind::Plain | Kind::Offer | Kind::Statement, None)
            | (Kind::Unwanted | Kind::Offer, Some(DeclineReason::Receiver(_)))
            | (Kind::Offer | Kind::Statement | Kind::Voucher, Some(DeclineReason::Discarded))
            | (Kind::Statement, Some(DeclineReason::Full)) => Ok(false),
            _ => Err(Violation::WrongEnd(pay, refund.cloned())),
        }
    }

    fn check_account(&self, key: usize, transfers: &[Transfer]) -> Result<(), Violation> {
        let account = &self.accounts[key];
        let sent = account.sent.iter().map(|id| transfers[*id].pay);
        let received = account.received.iter().map(|id| transfers[*id].pay).filter(|pay| pay.to == key);
        let refunded = account.refunded.iter().map(|(id, _)| transfers[*id].pay).filter(|pay| pay.from == key);

        let spent: u64 = sent.map(|pay| pay.cents).sum();
        let earned: u64 = received.clone().chain(refunded).map(|pay| pay.cents).sum();
        if account.cents + spent != OPENING_CENTS + earned {
            return Err(Violation::Balance(key));
        }

        for (from, sender) in self.accounts.iter().enumerate() {
            let mut later = sender.sent.iter();
            if !received.clone().filter(|pay| pay.from == from).all(|pay| later.any(|id| *id == pay.id)) {
                return Err(Violation::Order(from, key));
            }
        }
        Ok(())
    }
}

/// Returns the sender and the receiver of a listed send.
pub fn pair(work: &PendingWork) -> (usize, usize) {
    let WorkKind::Send { receiver_key, .. } = &work.kind else { panic!("accounts have no alarms, but {work}") };
    (work.key.parse().expect("a number"), receiver_key.parse().expect("a number"))
}

mod tests {
    use super::*;

    const PAY: Pay = Pay { id: 0, kind: Kind::Plain, from: 0, to: 1, cents: 5 };

    /// Audits two transfers that have arrived, after a change of their sender and their receiver.
    fn audit(change: impl FnOnce(&mut Account, &mut Account)) -> Result<Vec<Pay>, Violation> {
        let transfers = [0, 1].map(|id| Transfer { pay: Pay { id, ..PAY }, is_paid: Some(true) });
        let mut sender = Account { cents: OPENING_CENTS - 10, sent: vec![0, 1], ..Account::default() };
        let mut receiver = Account { cents: OPENING_CENTS + 10, received: vec![0, 1], ..Account::default() };

        change(&mut sender, &mut receiver);
        Snapshot { accounts: vec![sender, receiver], listed: Vec::new() }.audit(&transfers)
    }

    #[test]
    fn each_violation_is_found() {
        assert_eq!(audit(|_, _| ()), Ok(Vec::new()));
        assert_eq!(audit(|from, _| from.sent.clear()), Err(Violation::Debits(PAY, 0)));
        assert_eq!(audit(|from, _| from.sent.push(0)), Err(Violation::Debits(PAY, 2)));
        assert_eq!(audit(|from, _| from.refunded.push((0, DeclineReason::Full))), Err(Violation::Created(PAY)));
        assert_eq!(audit(|_, to| to.received.push(0)), Err(Violation::Created(PAY)));
        assert_eq!(audit(|_, to| to.received.clear()), Err(Violation::Vanished(PAY)));
        assert_eq!(audit(|_, to| to.received.reverse()), Err(Violation::Order(0, 1)));
        assert_eq!(audit(|_, to| to.cents += 1), Err(Violation::Balance(1)));

        let refunded = audit(|from, to| from.refunded.push((to.received.remove(0), DeclineReason::Full)));
        assert_eq!(refunded, Err(Violation::WrongEnd(PAY, Some(DeclineReason::Full))));
    }
}
