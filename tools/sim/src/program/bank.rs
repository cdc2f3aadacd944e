//! The customers and the auditor of the bank's [`Account`]s, which report what they observe to the invariant.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use phalanx_sharding::{Actors, CALL_TIMEOUT, Entity, EntityOptions, Handle, HasMessage, Registrations};
use tokio::time::sleep;

use super::Program;
use super::account::{Account, Archive, OVERDRAFT_CENTS, OlderAccount, Pay};
use super::callers::{IMPATIENT_MS, REPEAT_MAX, WINDOW};
use crate::chance::Chance;
use crate::clients::{CALM_PAUSE_MS, PAUSE_MS};
use crate::invariants::bank::{Statement, Transfer};
use crate::world::World;

const KEYS: [&str; 4] = ["k1", "k2", "k3", "k4"];
const SHARDS: u16 = 4;
/// Accounts are often stopped, so that undelivered credits must wake them.
const IDLE: Duration = Duration::from_millis(150);
/// How many transfers of one pair a customer orders at once, and the pause before them.
const BURST: RangeInclusive<u64> = 1..=3;
const BURST_PAUSE_MS: RangeInclusive<u64> = 20..=500;
/// How far ahead a transfer is scheduled.
const DELAY_MS: RangeInclusive<u64> = 0..=500;
/// The first mail of one in this many transfers fails.
const FAILING_ONE_IN: u64 = 6;

/// Registers one edition of the account.
pub type Edition = fn(&mut Registrations, EntityOptions);

fn edition<E: Entity>(registrations: &mut Registrations, options: EntityOptions) {
    registrations.entity::<E>(options);
}

impl Program {
    /// Registers the accounts for one boot of a machine.
    pub(super) fn register_accounts(&self, node: &str, registrations: &mut Registrations) {
        let is_older = Chance::of(self.seed, 600 + (self.notes.moment() << 32)).below(2) == 0;
        let random: Edition = if is_older { edition::<OlderAccount> } else { edition::<Account> };
        let register = self.editions.lock().get(node).copied().unwrap_or(random);

        let options = EntityOptions::default().shards(SHARDS).idle_timeout(IDLE).idempotency_window(WINDOW);
        register(registrations, options.resource(self.mail.clone()));
    }

    /// Returns a transfer that has not been ordered yet.
    fn new_transfer(&self, from: &str, to: &str, cents: i64, delay: Option<Duration>) -> Transfer {
        let transfer = Transfer { id: self.notes.moment(), from: from.to_owned(), to: to.to_owned(), cents, delay };
        self.notes.invariants.lock().bank.created(transfer.clone());
        transfer
    }

    /// Orders a transfer through a machine. Returns whether it was accepted, or `None` if that is unknown.
    async fn pay<E>(&self, through: &str, transfer: &Transfer, limit: Duration) -> Option<bool>
    where
        E: Handle<Pay, Reply = Result<(), String>> + HasMessage<Pay>,
    {
        let _calling = self.calling.read().await;
        let process = self.process(through)?;

        let asking = process.actors.get::<E>(&transfer.from).ask(Pay(transfer.clone()));
        let is_accepted = tokio::select! {
            biased;
            () = process.ended() => return None,
            reply = asking.idempotency_key(transfer.id).timeout(limit) => reply.ok()?.is_ok(),
        };

        let mut invariants = self.notes.invariants.lock();
        invariants.instances.mix((self.notes.elapsed(), transfer.id, is_accepted));
        invariants.bank.replied(transfer.id, is_accepted);
        self.notes.count(match (is_accepted, transfer.delay) {
            (false, _) => "refused transfers",
            (true, None) => "transfers",
            (true, Some(_)) => "scheduled transfers",
        });
        Some(is_accepted)
    }

    /// Reads an account's saved state. Returns the number of its last entry, or `None` if the read fails.
    async fn audit<E: Entity + Into<Statement>>(&self, through: &Actors, key: &str) -> Option<u64> {
        let statement: Statement = through.get::<E>(key).saved().await.ok()?.unwrap_or_default().into();
        let booked = statement.booked;
        self.notes.invariants.lock().bank.read(key, statement);
        Some(booked)
    }

    /// Reads all accounts, and returns whether that succeeded.
    pub async fn audit_all(&self) -> bool {
        let Some((_, actors)) = self.callers().pop() else { return false };
        !join_all(KEYS.map(|key| self.audit::<Account>(&actors, key))).await.contains(&None)
    }
}

/// Orders transfers between random accounts, and sometimes audits one.
pub async fn call(world: Arc<World>, mut chance: Chance) {
    let Some(program) = world.program() else { return };
    loop {
        sleep(chance.ms(BURST_PAUSE_MS)).await;
        world.pace.calm(chance.ms(CALM_PAUSE_MS)).await;
        if world.is_over() {
            return;
        }

        let Some((from, to)) = chance.pick(&KEYS).zip(chance.pick(&KEYS)) else { return };
        let orders = (0..chance.within(BURST)).map(|n| Chance::of(chance.below(u64::MAX), n));
        join_all(orders.map(|chance| order(program, from, to, chance))).await;

        let Some((_, actors)) = chance.pick(&program.callers()).filter(|_| chance.below(4) == 0) else { continue };
        if let Some(booked) = program.audit::<Account>(&actors, to).await {
            // A later audit makes up for a failure.
            let _ = actors.get::<Account>(to).ask(Archive(booked)).await;
        }
    }
}

/// Orders one transfer, and repeats that through random machines until it is answered, and sometimes after that.
async fn order(program: &Program, from: &str, to: &str, mut chance: Chance) {
    // An alarm waits for the payee, so those transfers go in one direction, which avoids call cycles.
    let delay = (from < to && chance.below(2) == 0).then(|| chance.ms(DELAY_MS));
    let cents = i64::try_from(chance.within(1..=OVERDRAFT_CENTS.unsigned_abs())).expect("it is small");
    let transfer = program.new_transfer(from, to, cents, delay);
    if chance.below(FAILING_ONE_IN) == 0 {
        program.mail.failing.lock().insert(transfer.id);
    }

    let end = program.notes.elapsed() + REPEAT_MAX;
    while program.notes.elapsed() < end && !program.notes.is_over() {
        let Some((node, _)) = chance.pick(&program.callers()) else { return };
        let limit = if chance.below(4) == 0 { chance.ms(IMPATIENT_MS) } else { CALL_TIMEOUT };
        if program.pay::<Account>(&node, &transfer, limit).await.is_some() && chance.below(8) > 0 {
            return;
        }
        sleep(chance.ms(PAUSE_MS)).await;
    }
}

#[cfg(test)]
mod tests;
