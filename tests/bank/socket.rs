//! The process of a member. It answers one JSON request on each connection to its Unix socket.
//!
//! The release check also builds this file with the library of 0.1.12.

use std::fmt::Display;
use std::{env, io};

use phalanx::entities::{Actors, BoxError, PendingFilter, PendingWork};
use phalanx::{App, Member, MemberSettings, Operator, OperatorError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};

/// The variable with the socket's path. It is set only for a member.
pub const SOCKET: &str = "BANK_SOCKET";
/// The variable with the URL of PostgreSQL. It is unset for the built-in storage.
pub const DATABASE: &str = "BANK_DATABASE";

/// Runs a member until SIGTERM.
pub async fn serve<R, F>(app: App, answer: fn(Actors, Operator, R) -> F) -> Result<(), BoxError>
where
    R: DeserializeOwned + Send + 'static,
    F: Future<Output = Vec<u8>> + Send + 'static,
{
    tracing_subscriber::fmt().with_env_filter("warn,openraft=off").with_ansi(false).init();
    // The member ends with the test, even if that is killed.
    std::thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        std::process::exit(1);
    });

    let member = Member::builder().settings(MemberSettings::from_env("BANK")?).app(app).start().await?;
    let mut terminate = signal(SignalKind::terminate())?;
    let socket = env::var(SOCKET)?;
    let _ = std::fs::remove_file(&socket);
    let listener = UnixListener::bind(socket)?;

    loop {
        let (mut stream, _) = tokio::select! {
            accepted = listener.accept() => accepted?,
            _ = terminate.recv() => break,
        };

        let actors = member.actors();
        let operator = member.operator();
        tokio::spawn(async move {
            let mut request = Vec::new();
            stream.read_to_end(&mut request).await?;
            let reply = answer(actors, operator, serde_json::from_slice(&request)?).await;
            stream.write_all(&reply).await
        });
    }

    drop(listener);
    Ok(member.shutdown().await?)
}

pub async fn list(operator: &Operator, filter: PendingFilter) -> Result<Vec<PendingWork>, OperatorError> {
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

pub fn encode(result: Result<impl Serialize, impl Display>) -> Vec<u8> {
    serde_json::to_vec(&result.map_err(|error| error.to_string())).expect("JSON")
}
