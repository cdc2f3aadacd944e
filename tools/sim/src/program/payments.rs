//! The storage and the customers of the bank's [`Wallet`]s, which report what they observe to the invariant.

mod operator;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use phalanx_sharding::{Actors, CALL_TIMEOUT, CallError, EntityOptions, Registrations};
use tokio::time::sleep;

use super::Program;
use super::callers::{IMPATIENT_MS, REPEAT_MAX, WINDOW};
use super::database::{Database, TAIL_WRITES_MAX};
use super::wallet::{ClearMemos, Environment, OlderWallet, Pay, STATE_LIMIT, Wallet};
use crate::chance::Chance;
use crate::clients::{CALM_PAUSE_MS, PAUSE_MS};
use crate::invariants::refunds::{Balance, FULL, Kind, RETIRED, Transfer};
use crate::notes::Notes;
use crate::world::World;

/// The time limit for each step after the last fault. It exceeds two of the longest delays between attempts.
pub const SETTLE_MAX: Duration = Duration::from_secs(150);

const PAYERS: [&str; 3] = ["w1", "w2", "w3"];
const PAYEES: [&str; 5] = ["w1", "w2", "w3", FULL, RETIRED];
/// All wallets. Most get only payouts.
const KEYS: [&str; 18] = [
    "w1", "w2", "w3", "w4", "w5", "w6", "w7", "w8", "w9", "w10", "w11", "w12", "w13", "w14", "w15", "w16", FULL,
    RETIRED,
];
const SHARDS: u16 = 4;
/// On some machines wallets are often loaded again, and on the others their memory can outlast a rewind.
const IDLE: [Duration; 2] = [Duration::from_millis(150), Duration::from_secs(10)];

const OUTBOX_LIMIT: usize = 64 << 10;
/// Two such transfers exceed that limit. A payout has one for each wallet, and so exceeds the 512 KiB of one write.
const LARGE_BYTES: usize = 36 << 10;
const LARGE_ONE_IN: u64 = 20;
const PAYOUT_ONE_IN: u64 = 40;

const CUSTOMERS: u64 = 2;
const ORDER_PAUSE_MS: RangeInclusive<u64> = 10..=400;
const REWIND_PAUSE_MS: RangeInclusive<u64> = 10..=6_000;

/// How the wallets are deployed.
#[derive(Clone, Default)]
pub struct Deployment {
    /// `None` is the built-in store.
    database: Option<Database>,
    /// Whether some boots still handle the retired message type.
    has_older_code: bool,
    /// A planted bug.
    skips_refunds: bool,
}

impl Deployment {
    /// Of four consecutive seeds, one has the built-in store, two a database with outboxes, and one a database without.
    pub fn of(notes: &Arc<Notes>, seed: u64) -> Self {
        let database = match seed % 4 {
            0 => None,
            rest => Some(Database::new(notes.clone(), Chance::of(seed, 800), rest < 3)),
        };
        Self { database, has_older_code: true, skips_refunds: false }
    }
}

impl Program {
    /// Registers the wallets for one boot of a machine.
    pub(super) fn register_wallets(&self, registrations: &mut Registrations) {
        let Some(Deployment { database, has_older_code, skips_refunds }) = self.wallets.lock().clone() else { return };
        let mut chance = Chance::of(self.seed, 801 + (self.notes.moment() << 32));
        let is_older = has_older_code && chance.below(3) == 0;

        let mut options = EntityOptions::default()
            .shards(SHARDS)
            .idle_timeout(chance.pick(&IDLE).unwrap_or_default())
            .idempotency_window(WINDOW)
            .state_limit(STATE_LIMIT)
            .outbox_limit(OUTBOX_LIMIT)
            .resource(Environment { notes: self.notes.clone(), chance: Mutex::new(chance), skips_refunds });
        if let Some(database) = database {
            options = options.storage(database);
        }

        if is_older {
            registrations.entity::<OlderWallet>(options);
        } else {
            registrations.entity::<Wallet>(options);
        }
    }

    fn database(&self) -> Option<Database> {
        self.wallets.lock().as_ref()?.database.clone()
    }

    /// Returns a transfer that has not been ordered yet.
    fn wallet_transfer(&self, from: &str, to: &str, kind: Kind, padding_bytes: usize) -> Transfer {
        let id = self.notes.moment();
        let cents = 1 + (id % 100) as i64;
        let transfer = Transfer { id, from: from.to_owned(), to: to.to_owned(), cents, kind, padding_bytes };
        self.notes.invariants.lock().refunds.created(transfer.clone());
        transfer
    }

    fn payout(&self, from: &str) -> Vec<Transfer> {
        self.notes.count("payouts");
        KEYS.iter().map(|to| self.wallet_transfer(from, to, Kind::Plain, LARGE_BYTES)).collect()
    }

    /// Orders transfers of one payer.
    async fn order(&self, through: &Actors, transfers: &[Transfer], limit: Duration) -> Result<(), CallError> {
        let _calling = self.calling.read().await;
        let first = &transfers[0];
        let asking = through.get::<Wallet>(&first.from).ask(Pay(transfers.to_vec()));
        let balance = asking.idempotency_key(first.id).timeout(limit).await?;

        self.notes.count("orders of wallets");
        self.observe(balance);
        Ok(())
    }

    async fn balance(&self, through: &Actors, key: &str) -> Result<Balance, CallError> {
        let balance = through.get::<Wallet>(key).saved().await?.unwrap_or_default().balance;
        self.observe(balance);
        Ok(balance)
    }

    fn observe(&self, balance: Balance) {
        let mut invariants = self.notes.invariants.lock();
        invariants.instances.mix((self.notes.elapsed(), balance.last_entry));
        invariants.refunds.observed(self.notes.moment(), balance);
    }

    /// Makes a request through a random machine. Returns `None` if its process ends first.
    async fn through_any<T>(&self, chance: &mut Chance, request: impl AsyncFnOnce(&Actors) -> T) -> Option<T> {
        let (node, actors) = chance.pick(&self.callers())?;
        let process = self.process(&node)?;
        tokio::select! {
            biased;
            () = process.ended() => None,
            reply = request(&actors) => Some(reply),
        }
    }
}

/// Runs the customers, the operator and the rewinds, until the clients are told to end.
pub async fn run(world: &World, seed: u64) {
    let Some(program) = world.program() else { return };
    tokio::join!(
        join_all((0..CUSTOMERS).map(|n| call(world, program, Chance::of(seed, 810 + n)))),
        operator::run(world, program, Chance::of(seed, 802)),
        rewind(world, program, Chance::of(seed, 803)),
    );
}

/// Waits before a client's next step, and returns whether there is one.
async fn pause(world: &World, chance: &mut Chance, pause_ms: RangeInclusive<u64>) -> bool {
    sleep(chance.ms(pause_ms)).await;
    world.pace.calm(chance.ms(CALM_PAUSE_MS)).await;
    !world.is_over()
}

async fn rewind(world: &World, program: &Program, mut chance: Chance) {
    let Some(database) = program.database() else { return };
    while pause(world, &mut chance, REWIND_PAUSE_MS).await {
        // Short tails end amid the deliveries that are still under way, and a failover may lose nothing.
        let writes_max = TAIL_WRITES_MAX as u64 >> chance.below(6);
        database.rewind(chance.within(0..=writes_max) as usize);
    }
}

/// Orders random transfers, and repeats each order until it is answered.
async fn call(world: &World, program: &Program, mut chance: Chance) {
    while pause(world, &mut chance, ORDER_PAUSE_MS).await {
        let Some((from, to)) = chance.pick(&PAYERS).zip(chance.pick(&PAYEES)) else { return };
        let transfers = match chance.below(PAYOUT_ONE_IN) {
            0 => program.payout(from),
            _ => (0..chance.within(1..=3)).map(|_| random_transfer(program, from, to, &mut chance)).collect(),
        };

        let end = world.elapsed() + REPEAT_MAX;
        while world.elapsed() < end && !world.is_over() {
            let limit = if chance.below(4) == 0 { chance.ms(IMPATIENT_MS) } else { CALL_TIMEOUT };
            let order = async |actors: &Actors| program.order(actors, &transfers, limit).await;
            if let Some(Ok(()) | Err(CallError::NotSaved { .. })) = program.through_any(&mut chance, order).await {
                break;
            }
            sleep(chance.ms(PAUSE_MS)).await;
        }

        let clear = async |actors: &Actors| actors.get::<Wallet>(FULL).ask(ClearMemos).await;
        let audit = async |actors: &Actors| program.balance(actors, to).await;
        match chance.below(16) {
            0 => _ = program.through_any(&mut chance, clear).await,
            1..=4 => _ = program.through_any(&mut chance, audit).await,
            _ => {}
        }
    }
}

fn random_transfer(program: &Program, from: &str, to: &str, chance: &mut Chance) -> Transfer {
    let kind = match chance.below(8) {
        0 => Kind::Unwanted,
        1 | 2 => Kind::Doubtful,
        3 | 4 if to == RETIRED => Kind::Voucher,
        _ => Kind::Plain,
    };
    program.wallet_transfer(from, to, kind, if chance.below(LARGE_ONE_IN) == 0 { LARGE_BYTES } else { 0 })
}

#[cfg(test)]
mod tests;
