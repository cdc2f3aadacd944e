//! A bank on real processes. Its transfers are declined, get stuck and are discarded, while members are killed and
//! frozen, or PostgreSQL goes back in time. The money must add up, and each transfer must end or be listed.
//!
//! A client repeats a transfer with its key until it has an answer, so the test knows what each account must contain.
//! [`manual`] judges the examples of the manual with the same harness.

mod account;
mod audit;
mod clients;
mod database;
mod load;
mod manual;
mod members;
mod planted;
mod printed;
mod program;
mod socket;

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use phalanx::actors::LEASE_DEFAULT;
use phalanx_test_support::Poller;

use self::account::{Account, Kind};
use self::audit::Violation;
use self::clients::{Bank, IDLE};
use self::database::{Database, Rewind};
use self::members::Store;
use self::planted::Fault;

const MEMBERS: usize = 3;
/// Outlasts the longest backoff of a send.
const POLLER: Poller = Poller::new(Duration::from_secs(120), 100);
/// How long transfers go on between two events. No assertion depends on it.
const LOAD_TIME: Duration = Duration::from_secs(1);

#[tokio::test]
#[ignore = "release-check bank"]
async fn each_transfer_ends_once_on_the_built_in_store() {
    kill_and_freeze(Store::BuiltIn).await;
}

#[tokio::test]
#[ignore = "release-check bank"]
async fn each_transfer_ends_once_on_postgresql() {
    let Some(database) = Database::new().await else { return };
    kill_and_freeze(Store::Postgres(database.url())).await;

    let count = "SELECT count(*)::text FROM phalanx_entities WHERE name = 'account'";
    assert_ne!(database.primary.select(count).await, "0");
}

#[tokio::test]
async fn stuck_transfers_are_listed_after_a_crash_and_refunded_once() {
    let bank = Bank::start(MEMBERS, Store::BuiltIn).await;
    bank.get_stuck().await;

    let events = async {
        keep_going(&bank).await;
        bank.members.crash_all();
    };
    bank.under_load(events).await;

    bank.close().await.expect("the money adds up");
}

#[tokio::test]
async fn a_failover_to_a_lagging_standby_loses_only_whole_transfers() {
    check_rewind(Rewind::Failover).await;
}

#[tokio::test]
async fn a_restored_dump_loses_only_whole_transfers() {
    check_rewind(Rewind::Restore).await;
}

#[tokio::test]
async fn the_audit_catches_a_storage_that_hides_a_failover() {
    let Some(mut database) = Database::new().await else { return };
    let bank = Bank::start(1, Store::Faulty(database.url(), Fault::HidesHistory)).await;

    go_back(&bank, &mut database, Rewind::Failover).await;

    let violation = bank.close().await.err();
    assert!(matches!(violation, Some(Violation::Created(_))), "{violation:?}");
}

#[tokio::test]
async fn the_audit_catches_a_storage_that_drops_a_save() {
    let Some(database) = Database::new().await else { return };
    let bank = Bank::start(1, Store::Faulty(database.url(), Fault::DropsSavesOf(IDLE))).await;
    bank.get_stuck().await;
    bank.under_load(keep_going(&bank)).await;
    let accounts = bank.close().await.expect("the money adds up until a save is dropped");

    let richest = (0..IDLE).max_by_key(|key| accounts[*key].cents).expect("an account");
    bank.transfer(Kind::Plain, richest, IDLE, 100).await;

    let violation = bank.close().await.err();
    assert!(matches!(violation, Some(Violation::Vanished(pay)) if pay.to == IDLE), "{violation:?}");
}

/// Hits each member in turn, which includes the leader.
async fn kill_and_freeze(store: Store) {
    let bank = Bank::start(MEMBERS, store).await;
    let members = &bank.members;
    bank.get_stuck().await;

    let faults = async {
        for member in members.all() {
            members.signal(member, Signal::SIGSTOP);
            bank.load.until_answered(Instant::now() + LEASE_DEFAULT).await;
            members.signal(member, Signal::SIGCONT);
            keep_going(&bank).await;
        }

        for member in members.all() {
            members.signal(member, Signal::SIGKILL);
            bank.load.until_answered(Instant::now()).await;
            members.restart(member);
            keep_going(&bank).await;
        }

        // No new transfer follows, so what is on its way must arrive by itself.
        bank.members.crash_all();
    };
    bank.under_load(faults).await;

    bank.close().await.expect("the money adds up");
}

async fn check_rewind(rewind: Rewind) {
    let Some(mut database) = Database::new().await else { return };
    let bank = Bank::start(MEMBERS, Store::Postgres(database.url())).await;

    go_back(&bank, &mut database, rewind).await;

    let accounts = bank.close().await.expect("the money adds up");
    assert_eq!(accounts[IDLE], Account::default(), "its transfer was among the lost writes");
}

/// Makes the database lose transfers, discards and refunds under load.
async fn go_back(bank: &Bank, database: &mut Database, rewind: Rewind) {
    bank.get_stuck().await;

    let lost = async {
        database.copy(rewind).await;
        // If all accounts wrote their memory over the database, it would be consistent again.
        bank.pay_from_idle().await;
        bank.discard_stuck().await;
        keep_going(bank).await;
        database.go_back(rewind).await;
    };
    let events = async {
        keep_going(bank).await;
        bank.losing_writes(lost).await;
        keep_going(bank).await;
    };
    bank.under_load(events).await;
}

async fn keep_going(bank: &Bank) {
    bank.members.until_all_serve().await;
    bank.load.until_answered(Instant::now() + LOAD_TIME).await;
}
