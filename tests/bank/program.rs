//! The bank's program, as a user would write it.

use std::env;

use phalanx::entities::{Actors, BoxError, EntityOptions, PendingFilter, Repair};
use phalanx::{App, Operator, OperatorError, Postgres};
use serde::{Deserialize, Serialize};

use super::account::{Account, LIMIT_BYTES, Pay, Read};
use super::planted::Faulty;
use super::socket::{DATABASE, SOCKET, encode, list, serve};

/// The variable with the planted fault of the storage, as JSON.
pub const FAULT: &str = "BANK_FAULT";
/// Several for each member. Listing reads all of them.
const SHARDS: u16 = 12;

#[derive(Serialize, Deserialize)]
pub enum Request {
    Pay(Pay),
    Saved(usize),
    Balance(usize),
    Pending,
    /// Discards all sends of a message type.
    Discard(String),
}

/// Runs a member if the test started this process, and otherwise does nothing.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "child process"]
async fn member_process() -> Result<(), BoxError> {
    if env::var_os(SOCKET).is_none() {
        return Ok(());
    }

    let mut options = EntityOptions::default().shards(SHARDS).state_limit(LIMIT_BYTES).outbox_limit(LIMIT_BYTES);
    if let Ok(url) = env::var(DATABASE) {
        let inner = Postgres::connect(url).await?;
        options = match env::var(FAULT) {
            Ok(fault) => options.storage(Faulty { inner, fault: serde_json::from_str(&fault)? }),
            Err(_) => options.storage(inner),
        };
    }
    serve(App::new().entity_with::<Account>(options), answer).await
}

async fn answer(actors: Actors, operator: Operator, request: Request) -> Vec<u8> {
    match request {
        Request::Pay(pay) => encode(actors.get::<Account>(pay.from).ask(pay).idempotency_key(pay.id.to_string()).await),
        Request::Saved(key) => encode(actors.get::<Account>(key).saved().await.map(Option::unwrap_or_default)),
        Request::Balance(key) => encode(actors.get::<Account>(key).ask(Read).repeatable().await),
        Request::Pending => encode(list(&operator, PendingFilter::default()).await),
        Request::Discard(message) => encode(discard(&operator, message).await),
    }
}

async fn discard(operator: &Operator, message: String) -> Result<(), OperatorError> {
    for work in list(operator, PendingFilter::default().message(message)).await? {
        match operator.repair(&work.name, &work.key, work.id, Repair::Discard).await {
            // It may have arrived or been declined meanwhile.
            Ok(()) | Err(OperatorError::NotFound(_) | OperatorError::Invalid(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
