//! The wallets' operator, who retries and discards sends at random, and audits and repairs all after the faults.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use phalanx_sharding::{
    Actors, BoxError, CALL_TIMEOUT, InspectError, Inspector, PendingFilter, PendingWork, Repair, WorkKind,
};
use tokio::time::{Instant, sleep, timeout};

use super::{KEYS, LARGE_BYTES, PAYERS, pause};
use crate::chance::Chance;
use crate::invariants::refunds::{Kind, Listed, Pair};
use crate::program::{Program, wallet};
use crate::world::World;

const REPAIR_PAUSE_MS: RangeInclusive<u64> = 20..=600;
const REPAIR_TIMEOUT: Duration = Duration::from_secs(1);
const AUDIT_PAUSE: Duration = Duration::from_millis(300);
/// Pages are short, so that ordinary listings have several.
const PAGE_ITEMS: usize = 16;

/// Repairs random sends, including healthy ones, whose delivery races with that.
pub async fn run(world: &World, program: &Program, mut chance: Chance) {
    while pause(world, &mut chance, REPAIR_PAUSE_MS).await {
        let Some(operator) = chance.pick(&program.operators()) else { continue };
        let repairing = async {
            let pending = operator.pending().await.unwrap_or_default();
            for _ in 0..chance.within(1..=3) {
                let repair = if chance.below(2) == 0 { Repair::Retry } else { Repair::Discard };
                if let Some(work) = chance.pick(&pending).filter(|_| !world.is_over()) {
                    operator.repair(&work, repair).await;
                }
            }
        };

        // The server may have crashed.
        let _ = timeout(REPAIR_TIMEOUT, repairing).await;
    }
}

impl Program {
    /// Judges the wallets, and waits up to `limit` for each step. The clients must have ended.
    pub async fn settle_wallets(&self, limit: Duration) {
        let wrong = match self.operators().pop() {
            Some(operator) => operator.settle(limit).await.err().unwrap_or_default(),
            None => vec!["no server runs".to_owned()],
        };
        self.notes.invariants.lock().refunds.broken.extend(wrong);
    }

    /// Returns an operator on each running server.
    fn operators(&self) -> Vec<Operator<'_>> {
        let running = self.running.lock();
        let operators = running.values().filter_map(|process| {
            Some(Operator {
                program: self,
                inspector: process.inspector.lock().clone()?,
                actors: process.actors.clone(),
            })
        });
        operators.collect()
    }
}

#[derive(Clone)]
struct Operator<'a> {
    program: &'a Program,
    inspector: Inspector,
    actors: Actors,
}

impl Operator<'_> {
    async fn settle(&self, limit: Duration) -> Result<(), Vec<String>> {
        eventually(limit, async || self.audit().await).await?;

        // What is stuck by now must take no room from a healthy payee.
        for from in PAYERS {
            let probe = [self.program.wallet_transfer(from, "w4", Kind::Probe, LARGE_BYTES)];
            let ordered = self.program.order(&self.actors, &probe, CALL_TIMEOUT).await;
            ordered.map_err(|error| vec![format!("{from} cannot pay a healthy payee: {error}")])?;
        }
        eventually(limit, async || self.audit().await).await?;

        eventually(limit, async || self.discard_all().await).await?;
        eventually(limit, async || self.audit().await).await
    }

    /// Compares all wallets with the inspector's list, and returns what is wrong.
    async fn audit(&self) -> Result<Vec<String>, BoxError> {
        let mut listed = BTreeMap::<Pair, Listed>::new();
        for work in self.pending().await? {
            let listed = listed.entry(pair_of(&work)).or_default();
            listed.sends += 1;
            if work.is_failing {
                listed.error = work.last_error;
            }
        }

        let balances = try_join_all(KEYS.map(|key| self.program.balance(&self.actors, key))).await?;
        Ok(self.program.notes.invariants.lock().refunds.unsettled(&balances, &listed))
    }

    /// Discards all sends, and returns what was left.
    async fn discard_all(&self) -> Result<Vec<String>, BoxError> {
        let pending = self.pending().await?;
        join_all(pending.iter().map(|work| self.repair(work, Repair::Discard))).await;

        let mut left: Vec<String> = pending.iter().map(|work| format!("a discard does not end {work:?}")).collect();
        let records = self.program.database().map_or(0, |database| database.outbox_records());
        if records > 0 {
            left.push(format!("{records} outbox records are never deleted"));
        }
        Ok(left)
    }

    async fn pending(&self) -> Result<Vec<PendingWork>, InspectError> {
        let filter = PendingFilter::default().name(wallet::NAME);
        let mut items = Vec::new();
        let mut after: Option<String> = None;
        loop {
            let page = self.inspector.pending(&filter, after.as_deref(), PAGE_ITEMS).await?;
            items.extend(page.items);
            after = page.next;
            if after.is_none() {
                return Ok(items);
            }
        }
    }

    /// Requests a repair. It can fail because of a fault, or because the send has ended.
    async fn repair(&self, work: &PendingWork, repair: Repair) {
        let notes = &self.program.notes;
        if repair == Repair::Discard {
            notes.invariants.lock().refunds.discarding(pair_of(work));
        }

        if self.inspector.repair(&work.name, &work.key, work.id, repair).await.is_ok() {
            notes.count(if repair == Repair::Discard { "discarded sends" } else { "retried sends" });
        }
    }
}

fn pair_of(work: &PendingWork) -> Pair {
    let WorkKind::Send { receiver_key, .. } = &work.kind else { panic!("wallets only send, but {work:?} is listed") };
    (work.key.clone(), receiver_key.clone())
}

/// Repeats `check` until it finds nothing wrong, or fails with its last findings.
async fn eventually(
    limit: Duration,
    check: impl AsyncFn() -> Result<Vec<String>, BoxError>,
) -> Result<(), Vec<String>> {
    let begun = Instant::now();
    loop {
        let wrong = check().await.unwrap_or_else(|error| vec![format!("the wallets cannot be inspected: {error}")]);
        if wrong.is_empty() {
            return Ok(());
        }
        if begun.elapsed() >= limit {
            return Err(wrong);
        }
        sleep(AUDIT_PAUSE.max(begun.elapsed() / 4)).await;
    }
}
