//! Scenarios of the bank, on the server `s1` and the node `n1`.

use super::*;
use crate::invariants::bank::every_transfer_ends;
use crate::nodes::NODE_IDS;
use crate::program::account::{CarelessAccount, ForeignAccount, RaisedAccount};
use crate::program::tests::{SECOND, SERVER, assert_has, scenario};

const NODE: u64 = NODE_IDS + 1;
const DAY: Duration = Duration::from_secs(86_400);

fn bank(on_server: Edition, on_node: Edition, play: impl AsyncFnOnce(&World, &Program)) -> String {
    scenario(1, |program| program.editions.lock().extend([("s1", on_server), ("n1", on_node)]), play)
}

/// Lets each account pay the next one.
async fn pay_around(program: &Program) {
    for (from, to) in KEYS.iter().zip(KEYS.iter().cycle().skip(1)) {
        let transfer = program.new_transfer(from, to, 1, None);
        assert_eq!(program.pay::<Account>("s1", &transfer, CALL_TIMEOUT).await, Some(true));
    }
}

/// Waits until the first credit is being handled.
async fn first_credit(world: &World) {
    let deadline = world.elapsed() + CALL_TIMEOUT;
    while !world.counts().contains_key("credits") {
        assert!(world.elapsed() < deadline, "no credit arrives");
        sleep(Duration::from_millis(1)).await;
    }
}

/// Crashes a payer while its payee handles the credit, and starts it again a day later.
fn long_outage(delay: Option<Duration>) -> String {
    bank(edition::<Account>, edition::<ForeignAccount>, async |world, program| {
        let transfer = program.new_transfer("payer", "k1", 7, delay);
        tokio::join!(program.pay::<ForeignAccount>("n1", &transfer, CALL_TIMEOUT), async {
            first_credit(world).await;
            world.crash(NODE).await;
        });
        sleep(SECOND / 10).await;
        assert_eq!(program.audit::<Account>(&program.process("s1").unwrap().actors, "k1").await, Some(1));

        // The clock can jump only while no machine runs.
        world.crash(SERVER).await;
        tokio::time::advance(DAY).await;
        world.start_again(SERVER).await.unwrap();

        // The payee asks in vain whether its receipt is still needed, and then saves without what has expired.
        sleep(CALL_TIMEOUT + 3 * SECOND).await;
        pay_around(program).await;

        world.start_again(NODE).await.unwrap();
        // This one follows the repetition of the first, so that has happened when it has ended.
        let transfer = program.new_transfer("payer", "k1", 7, delay);
        assert_eq!(program.pay::<ForeignAccount>("n1", &transfer, CALL_TIMEOUT).await, Some(true));

        let actors = &program.process("n1").unwrap().actors;
        let audit =
            async || program.audit::<ForeignAccount>(actors, "payer").await.is_some() && program.audit_all().await;
        every_transfer_ends(world, audit).await;
    })
}

#[test]
fn sent_credit_is_booked_once_after_a_long_outage_of_the_payer() {
    assert_eq!(long_outage(None), "");
}

#[test]
fn asked_credit_is_booked_once_after_a_long_outage_of_the_payer() {
    assert_eq!(long_outage(Some(Duration::ZERO)), "");
}

#[test]
fn only_accounts_that_stay_in_their_transactions_survive_their_own_errors() {
    let run = |edition| {
        bank(edition, edition, async |world, program| {
            let scheduled = program.new_transfer("k1", "k2", 10, Some(Duration::ZERO));
            let sent = program.new_transfer("k2", "k3", 20, None);
            let excessive = program.new_transfer("k3", "k4", 2 * OVERDRAFT_CENTS, None);
            program.mail.failing.lock().extend([scheduled.id, sent.id]);
            for transfer in [scheduled, sent, excessive] {
                program.pay::<Account>("s1", &transfer, CALL_TIMEOUT).await.unwrap();
            }

            // The second attempts follow after a second.
            sleep(SECOND * 3 / 2).await;
            judge_now(world, program).await;
        })
    };

    assert_eq!(run(edition::<Account>), "");
    let broken = run(edition::<CarelessAccount>);
    assert_has(&broken, "from k1 to k2 is accepted, with 2 debits and 2 credits");
    assert_has(&broken, "from k3 to k4 is refused, with 0 debits and 1 credits");
}

#[test]
fn crash_changes_the_total_of_careless_accounts() {
    let broken = bank(edition::<CarelessAccount>, edition::<CarelessAccount>, async |world, program| {
        let orders = KEYS.map(|from| KEYS.map(|to| program.new_transfer(from, to, 7, None)));
        let paying = orders.iter().flatten().map(|transfer| program.pay::<Account>("s1", transfer, CALL_TIMEOUT));
        tokio::join!(join_all(paying), async {
            first_credit(world).await;
            world.crash(NODE).await;
        });

        sleep(SECOND).await;
        judge_now(world, program).await;
    });
    assert_has(&broken, "the balances add up to");
}

/// Judges without waiting for transfers to end, which a broken bank would do up to the time limit.
async fn judge_now(world: &World, program: &Program) {
    assert!(program.audit_all().await);
    let bank = &mut world.invariants.lock().bank;
    bank.broken.extend(bank.unsettled());
}

#[test]
fn older_code_keeps_the_added_field() {
    let broken = bank(edition::<OlderAccount>, edition::<Account>, async |world, program| {
        pay_around(program).await;
        world.crash(NODE).await;
        pay_around(program).await;
        every_transfer_ends(world, async || program.audit_all().await).await;
    });
    assert_eq!(broken, "");
}

#[test]
fn accounts_with_a_raised_version_do_not_move_to_older_code() {
    let broken = bank(edition::<RaisedAccount>, edition::<OlderAccount>, async |world, program| {
        pay_around(program).await;
        world.crash(NODE).await;
        pay_around(program).await;

        // The shards of the other actors spread in the meantime.
        world.start_again(NODE).await.unwrap();
        sleep(SECOND).await;
        pay_around(program).await;

        let actors = &program.process("s1").unwrap().actors;
        let audit =
            async || !join_all(KEYS.map(|key| program.audit::<RaisedAccount>(actors, key))).await.contains(&None);
        every_transfer_ends(world, audit).await;
    });
    assert_eq!(broken, "");
}
