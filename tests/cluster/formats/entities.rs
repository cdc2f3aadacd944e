//! The state of actors in each record format, in the store and in PostgreSQL, as the libraries of releases have saved it.
#[path = "../../formats/programs/invoices.rs"]
mod invoices;
#[path = "../../formats/programs/ledger.rs"]
mod ledger;

use phalanx_test_support::Poller;

use self::ledger::{Account, DEPOSITS, OWNERS, PLAIN_DEPOSITS, TIMEOUT};
use super::unpacked;
use crate::postgres::server::Server;

#[test]
fn format_1_has_the_state_of_a_singleton() {
    let Some(stored) = unpacked("invoices-55252c87.tar.xz") else { return };
    let dir = stored.dir().join("built-in");

    let runtime = tokio::runtime::Runtime::new().unwrap();
    assert_eq!(runtime.block_on(invoices::run(dir.to_str().unwrap())), 2);
}

#[test]
fn format_2_has_alarms_and_receipts() {
    opens_whole("ledger-ae132e89.tar.xz", DEPOSITS, 0);
}

#[test]
fn format_3_has_sends() {
    opens_whole("ledger-441a0afe.tar.xz", DEPOSITS, 21);
}

#[test]
fn format_4_has_outbox_records() {
    opens_whole("ledger-f05dc0d5.tar.xz", DEPOSITS, 21);
}

#[test]
fn entities_that_were_not_transactional_keep_their_alarms_sends_and_several_parts_of_receipts() {
    opens_whole("ledger-plain-f05dc0d5.tar.xz", PLAIN_DEPOSITS, 21);
}

/// `fees` is the sum of the pending sends.
fn opens_whole(archive: &str, deposits: u64, fees: u64) {
    let Some(stored) = unpacked(archive) else { return };
    let dir = |name: &str| stored.dir().join(name).display().to_string();

    tokio::runtime::Runtime::new().unwrap().block_on(async {
        goes_on(&dir("built-in"), None, deposits, fees).await;

        let Some(server) = Server::new().await else { return };
        server.add_file("tables.sql", &std::fs::read_to_string(dir("tables.sql")).unwrap());
        server.run_client("psql --set=ON_ERROR_STOP=1 --file=data/tables.sql");
        goes_on(&dir("postgres"), Some(server.url("postgres")), deposits, fees).await;
    });
}

async fn goes_on(dir: &str, url: Option<String>, deposits: u64, fees: u64) {
    let member = ledger::start(dir, url, false).await;
    let wait_for = async |key: &str, expected: Account| {
        let is_saved = async || match member.actors().get::<Account>(key).saved().await.map(Option::unwrap_or_default) {
            Ok(saved) if saved == expected => Ok(()),
            other => Err(format!("{key}: {other:?}")),
        };
        Poller::new(TIMEOUT, 20).until_async("the expected state", is_saved).await;
    };
    let settled = async || {
        for owner in OWNERS {
            wait_for(owner, Account { cents: 10 * deposits, alarms: vec!["remind".to_owned()] }).await;
        }
        wait_for("bank", Account { cents: fees, alarms: Vec::new() }).await;
    };

    // Alarms and sends go on without a call.
    settled().await;
    ledger::book(&member, deposits).await;
    settled().await;
    member.shutdown().await.unwrap();
}
