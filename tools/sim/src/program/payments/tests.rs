//! Scenarios of the wallets, and planted bugs that the invariant must find.

use super::*;
use crate::program::tests::{SECOND, assert_has, scenario};

/// A seed for each storage; see [`Deployment::of`].
const BUILT_IN: u64 = 0;
const WITH_OUTBOXES: u64 = 1;
const WITHOUT_OUTBOXES: u64 = 3;

/// Runs a scenario on a server and a node, which have both retired the voucher.
fn wallets(seed: u64, skips_refunds: bool, play: impl AsyncFnOnce(&World, &Program)) -> String {
    let configure = |program: &Program| {
        let deployment = Deployment { has_older_code: false, skips_refunds, ..Deployment::of(&program.notes, seed) };
        *program.wallets.lock() = Some(deployment);
    };
    scenario(1, configure, play)
}

async fn order(program: &Program, transfers: &[Transfer]) {
    program.order(&program.process("s1").unwrap().actors, transfers, CALL_TIMEOUT).await.unwrap();
}

async fn pay(program: &Program, to: &str, kind: Kind) {
    order(program, &[program.wallet_transfer("w1", to, kind, 0)]).await;
}

#[test]
fn declined_and_stuck_transfers_are_refunded_on_each_storage() {
    for seed in [BUILT_IN, WITH_OUTBOXES, WITHOUT_OUTBOXES] {
        let broken = wallets(seed, false, async |world, program| {
            pay(program, "w2", Kind::Unwanted).await;
            pay(program, "w2", Kind::Plain).await;
            pay(program, RETIRED, Kind::Voucher).await;
            pay(program, RETIRED, Kind::Plain).await;

            // Two fill the payee, the third is stuck, and the fourth exceeds the outbox's limit.
            let sizes = [0, 0, LARGE_BYTES, LARGE_BYTES];
            order(program, &sizes.map(|bytes| program.wallet_transfer("w1", FULL, Kind::Plain, bytes))).await;
            program.settle_wallets(10 * SECOND).await;
            assert_eq!(world.invariants.lock().check().0, [""; 0], "seed {seed}");

            let counts = world.counts();
            assert_eq!(counts["refunds after a decline"], 1);
            assert_eq!(counts["refunds for a full outbox"], 1);
            // The credit behind the voucher races with its own discard.
            assert!((2..=3).contains(&counts["refunds after a discard"]), "{counts:?}");
        });
        assert_eq!(broken, "");
    }
}

#[test]
fn payout_that_is_rewound_to_its_staged_records_pays_nobody() {
    let broken = wallets(WITH_OUTBOXES, false, async |world, program| {
        let database = program.database().unwrap();
        let payout = program.payout("w1");
        order(program, &payout).await;
        assert!(world.counts().contains_key("staged writes"));

        while database.outbox_records() >= payout.len() {
            database.rewind(1);
        }
        assert!(database.outbox_records() > 0);
        program.settle_wallets(10 * SECOND).await;
    });
    assert_eq!(broken, "");
}

#[test]
fn storage_that_hides_its_rewind_is_detected() {
    let run = |rewind: fn(&Database, usize), limit: Duration| {
        wallets(WITH_OUTBOXES, false, async |world, program| {
            // Without the database's delays, the payer stays in memory.
            world.end_clients();
            pay(program, "w2", Kind::Plain).await;
            sleep(SECOND / 10).await;

            rewind(&program.database().unwrap(), TAIL_WRITES_MAX);
            pay(program, "w3", Kind::Plain).await;
            program.settle_wallets(limit).await;
        })
    };

    assert_eq!(run(Database::rewind, 10 * SECOND), "");
    assert_has(&run(Database::undo, Duration::ZERO), "has outlived its history");
}

#[test]
fn storage_that_drops_an_outbox_record_is_detected() {
    let broken = wallets(WITH_OUTBOXES, false, async |_, program| {
        pay(program, RETIRED, Kind::Voucher).await;
        pay(program, RETIRED, Kind::Voucher).await;
        program.database().unwrap().drop_outbox_record("w1");

        // This save notices the new history.
        pay(program, "w2", Kind::Plain).await;
        program.settle_wallets(SECOND).await;
    });
    assert_has(&broken, "2 transfers from w1 to retired are open, and 1 are listed");
}

#[test]
fn sender_that_does_not_refund_is_detected() {
    let broken = wallets(BUILT_IN, true, async |_, program| {
        pay(program, "w2", Kind::Unwanted).await;
        program.settle_wallets(SECOND).await;
    });
    assert_has(&broken, "1 transfers from w1 to w2 are open, and 0 are listed");
}

/// With one server and no other clients, a storm costs a fraction of a whole simulation.
#[test]
#[ignore = "release-check long"]
fn wallets_survive_a_storm() {
    let seed: u64 = std::env::var("PHALANX_SIM_SEED").map_or(WITH_OUTBOXES, |seed| seed.parse().unwrap());
    let configure = |program: &Program| *program.wallets.lock() = Some(Deployment::of(&program.notes, seed));

    let broken = scenario(2, configure, async |world, program| {
        tokio::join!(run(world, seed), async {
            let mut chance = Chance::of(seed, 2);
            for round in 0..6 {
                // Then the later faults meet the audits of the first receipts.
                if round == 3 && seed % 5 == 1 {
                    world.set_calm(true);
                    sleep(60 * SECOND).await;
                    world.set_calm(false);
                }

                sleep(2 * SECOND).await;
                crate::faults::storm(world, &mut chance, world.elapsed() + SECOND).await.unwrap();
            }
            world.end_clients();
        });

        program.settle_wallets(SETTLE_MAX).await;
        println!("{}\nafter {:?}: {:?}", world.story().join("\n"), world.elapsed(), world.counts());
    });
    assert!(broken.is_empty(), "seed {seed}:\n{broken}");
}
