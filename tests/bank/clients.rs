//! [`Bank`]: the clients and the operator, and what they know.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures::future::try_join_all;
use phalanx::entities::{BoxError, DeclineReason, PendingWork};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::POLLER;
use super::account::{Account, Kind, OPENING_CENTS, Pay, TooLittle};
use super::audit::{Snapshot, Transfer, Violation, pair};
use super::load::{CLIENTS, Load};
use super::members::{Members, Store};
use super::program::Request;

/// The accounts below this number pay each other. Each has two clients, so that calls queue.
const BUSY_ACCOUNTS: usize = 6;
/// It gets the statements.
const FULL: usize = 6;
/// It gets the vouchers.
const UPGRADED: usize = 7;
/// No client uses it.
pub const IDLE: usize = 8;

const DISCARD_PAUSE: Duration = Duration::from_millis(500);

pub struct Bank {
    pub members: Members,
    pub load: Load,
    transfers: RefCell<Vec<Transfer>>,
    /// The first transfer that the storage must keep, if it is answered now. `None` while writes may get lost.
    durable_from: Cell<Option<usize>>,
}

impl Bank {
    pub async fn start(members: usize, store: Store) -> Self {
        Self {
            members: Members::start(members, store).await,
            load: Load::default(),
            transfers: RefCell::default(),
            durable_from: Cell::new(Some(0)),
        }
    }

    /// Runs `events` while the clients transfer money, and the operator discards offers.
    pub async fn under_load(&self, events: impl Future<Output = ()>) {
        let stop = CancellationToken::new();
        let operator = async {
            while !stop.is_cancelled() {
                let _ = self.discard("Offer").await;
                sleep(DISCARD_PAUSE).await;
            }
        };
        let events = async {
            events.await;
            stop.cancel();
        };

        tokio::join!(self.load.run(async |client| self.transfer_at_random(client).await, events), operator);
    }

    /// Allows the storage to lose the transfers that overlap with `events`, each as a whole.
    pub async fn losing_writes(&self, events: impl Future<Output = ()>) {
        self.durable_from.set(None);
        events.await;
        self.durable_from.set(Some(self.transfers.borrow().len()));
    }

    /// Causes a decline, fills a receiver and an outbox, and queues a credit behind a retired message.
    pub async fn get_stuck(&self) {
        self.transfer(Kind::Unwanted, 0, 1, 1).await;
        self.transfer(Kind::Voucher, 1, UPGRADED, 1).await;
        self.transfer(Kind::Plain, 1, UPGRADED, 1).await;

        let fill = async || -> Result<(), BoxError> {
            self.transfer(Kind::Statement, 0, FULL, 1).await;

            let listed = self.listed().await?;
            let has_error = |to: usize, text: &str| {
                let mut errors = listed.iter().filter(|work| pair(work).1 == to).flat_map(|work| &work.last_error);
                errors.any(|error| error.contains(text))
            };
            let is_refunded = self.saved(0).await?.refunded.iter().any(|(_, reason)| *reason == DeclineReason::Full);
            let is_stuck = has_error(FULL, "limit") && has_error(UPGRADED, "does not know the message Voucher");
            require(is_refunded && is_stuck, &listed)
        };
        POLLER.until_async("an outbox is full, and the stuck sends are listed with their causes", fill).await;
    }

    /// Makes the idle account pay a busy one, and waits until it has nothing more to save.
    pub async fn pay_from_idle(&self) {
        self.transfer(Kind::Plain, IDLE, 0, 100).await;

        let is_done = async || -> Result<(), BoxError> {
            let listed = self.listed().await?;
            require(listed.iter().all(|work| pair(work).0 != IDLE), &listed)
        };
        POLLER.until_async("the idle account's transfer ends", is_done).await;
    }

    pub async fn discard_stuck(&self) {
        for message in ["Voucher", "Statement"] {
            POLLER.until_async("the operator discards", async || self.discard(message).await).await;
        }
    }

    /// Checks that only the stuck transfers remain, and that all end after the operator's discard. Returns the accounts.
    pub async fn close(&self) -> Result<Vec<Account>, Violation> {
        let stuck = self.until_settled(&[FULL, UPGRADED]).await?.listed.len();
        self.discard_stuck().await;
        let accounts = self.until_settled(&[]).await?.accounts;

        let arrived: usize = accounts.iter().map(|account| account.received.len()).sum();
        let refunded: usize = accounts.iter().map(|account| account.refunded.len()).sum();
        let all = self.transfers.borrow().len();
        println!("of {all} transfers, {arrived} arrived and {refunded} were refunded; {stuck} had been stuck");
        assert!(all > CLIENTS && arrived > 0 && refunded > 0 && stuck > 0);
        Ok(accounts)
    }

    /// Audits until the list has exactly the open transfers, and those only wait for the `stuck` accounts.
    async fn until_settled(&self, stuck: &[usize]) -> Result<Snapshot, Violation> {
        let settled = async || -> Result<Result<Snapshot, Violation>, BoxError> {
            let snapshot = self.snapshot().await?;
            let audited = snapshot.audit(&self.transfers.borrow());
            let open = match audited {
                Ok(open) => open,
                Err(violation) => return Ok(Err(violation)),
            };

            let listed = &snapshot.listed;
            let is_stuck = |pay: &Pay| {
                stuck.contains(&pay.to) && listed.iter().any(|work| work.is_failing && pair(work) == (pay.from, pay.to))
            };
            require(open.len() == listed.len() && open.iter().all(is_stuck), listed)?;

            // Only now, because a call would wake an entity that must resume by itself.
            for (key, saved) in snapshot.accounts.iter().enumerate() {
                let cents: u64 = self.members.request(Request::Balance(key)).await?;
                if cents != saved.cents {
                    return Err(format!("account {key} has {cents} cents in memory, and {} saved", saved.cents).into());
                }
            }
            Ok(Ok(snapshot))
        };
        POLLER.until_async("each transfer has ended or is listed as stuck", settled).await
    }

    async fn snapshot(&self) -> Result<Snapshot, BoxError> {
        let read_all = || try_join_all((0..=IDLE).map(|key| self.saved(key)));
        let accounts = read_all().await?;
        let listed = self.listed().await?;

        if read_all().await? != accounts {
            return Err("the accounts still change".into());
        }
        Ok(Snapshot { accounts, listed })
    }

    async fn transfer_at_random(&self, client: usize) {
        let from = client % BUSY_ACCOUNTS;
        let to = rand::random_range(0..BUSY_ACCOUNTS);
        let cents = rand::random_range(1..OPENING_CENTS / 4);

        match rand::random_range(0..40_u32) {
            0 => self.transfer(Kind::Statement, from, FULL, 1).await,
            1 => self.transfer(Kind::Voucher, from, UPGRADED, 1).await,
            2..6 => self.transfer(Kind::Unwanted, from, to, cents).await,
            6..16 => self.transfer(Kind::Offer, from, to, cents).await,
            _ => self.transfer(Kind::Plain, from, to, cents).await,
        }
    }

    pub async fn transfer(&self, kind: Kind, from: usize, to: usize, cents: u64) {
        let id = self.transfers.borrow().len();
        let pay = Pay { id, kind, from, to, cents };
        self.transfers.borrow_mut().push(Transfer { pay, is_paid: None });

        let is_paid = self.pay(pay).await;
        if self.durable_from.get().is_none_or(|first| id < first) {
            return;
        }

        self.transfers.borrow_mut()[id].is_paid = Some(is_paid);
        if rand::random_ratio(1, 8) {
            assert_eq!(self.pay(pay).await, is_paid, "{pay:?} has another answer when it is repeated");
        }
    }

    async fn pay(&self, pay: Pay) -> bool {
        self.members.until_answered::<Result<(), TooLittle>>(Request::Pay(pay)).await.is_ok()
    }

    async fn saved(&self, key: usize) -> Result<Account, BoxError> {
        self.members.request(Request::Saved(key)).await
    }

    async fn listed(&self) -> Result<Vec<PendingWork>, BoxError> {
        self.members.request(Request::Pending).await
    }

    async fn discard(&self, message: &str) -> Result<(), BoxError> {
        self.members.request(Request::Discard(message.to_owned())).await
    }
}

/// Fails with the list, which a timeout then shows.
pub fn require(holds: bool, listed: &[PendingWork]) -> Result<(), BoxError> {
    if holds { Ok(()) } else { Err(listed.iter().map(PendingWork::to_string).collect::<Vec<_>>().join("\n").into()) }
}
