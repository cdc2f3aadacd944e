//! The bank's program, as a user would write it. A member answers one JSON request on each connection to its Unix socket.

use std::fmt::Display;
use std::{env, io};

use phalanx::entities::{Actors, BoxError, EntityOptions, PendingFilter, PendingWork, Repair};
use phalanx::{App, Member, MemberSettings, Operator, OperatorError, Postgres};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use super::account::{Account, LIMIT_BYTES, Pay, Read};
use super::planted::{Fault, Faulty};

/// Several for each member. Listing reads all of them.
const SHARDS: u16 = 12;

#[derive(Serialize, Deserialize)]
pub enum Store {
    BuiltIn,
    Postgres(String),
    Faulty(String, Fault),
}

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
    let Some(socket) = env::var_os("BANK_SOCKET") else { return Ok(()) };
    tracing_subscriber::fmt().with_env_filter("warn,openraft=off").with_ansi(false).init();
    // The member ends with the test, even if that is killed.
    std::thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        std::process::exit(1);
    });

    let options = EntityOptions::default().shards(SHARDS).state_limit(LIMIT_BYTES).outbox_limit(LIMIT_BYTES);
    let store: Store = serde_json::from_str(&env::var("BANK_DATABASE")?)?;
    let options = match store {
        Store::BuiltIn => options,
        Store::Postgres(url) => options.storage(Postgres::connect(url).await?),
        Store::Faulty(url, fault) => options.storage(Faulty { inner: Postgres::connect(url).await?, fault }),
    };
    let app = App::new().entity_with::<Account>(options);
    let member = Member::builder().settings(MemberSettings::from_env("BANK")?).app(app).start().await?;

    let _ = std::fs::remove_file(&socket);
    let listener = UnixListener::bind(socket)?;
    loop {
        let (stream, _) = listener.accept().await?;
        tokio::spawn(answer(member.actors(), member.operator(), stream));
    }
}

async fn answer(actors: Actors, operator: Operator, mut stream: UnixStream) -> io::Result<()> {
    let mut request = Vec::new();
    stream.read_to_end(&mut request).await?;

    let reply = match serde_json::from_slice(&request)? {
        Request::Pay(pay) => encode(actors.get::<Account>(pay.from).ask(pay).idempotency_key(pay.id.to_string()).await),
        Request::Saved(key) => encode(actors.get::<Account>(key).saved().await.map(Option::unwrap_or_default)),
        Request::Balance(key) => encode(actors.get::<Account>(key).ask(Read).repeatable().await),
        Request::Pending => encode(list(&operator, PendingFilter::default()).await),
        Request::Discard(message) => encode(discard(&operator, message).await),
    };
    stream.write_all(&reply).await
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

async fn list(operator: &Operator, filter: PendingFilter) -> Result<Vec<PendingWork>, OperatorError> {
    let mut items = Vec::new();
    let mut after: Option<String> = None;

    loop {
        let page = operator.pending(&filter, after.as_deref()).await?;
        items.extend(page.items);
        after = page.next;
        if after.is_none() {
            return Ok(items);
        }
    }
}

fn encode(result: Result<impl Serialize, impl Display>) -> Vec<u8> {
    serde_json::to_vec(&result.map_err(|error| error.to_string())).expect("JSON")
}
