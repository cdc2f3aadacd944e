//! One node of the shop: what it runs in the cluster, its HTTP API, and its shutdown.
//!
//! | Variable | Meaning |
//! |---|---|
//! | `SHOP_DIR`, `SHOP_PEERS`, ... | The fields of [`MemberSettings`] |
//! | `SHOP_LEDGER` | The ledger file, which all nodes share |
//! | `SHOP_HTTP` | The address of the HTTP API. It has no authentication, so the default is `127.0.0.1:8080`. |
//! | `SHOP_VERSION` | The version that the node advertises. Defaults to that of the package. |

use std::env;
use std::error::Error;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, put};
use phalanx::actors::{Actors, CallError, Instance};
use phalanx::{App, Member, MemberSettings, TaskContext, TaskDeployment};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use super::billing::{Billing, Charge, Ledger};
use super::cart::{Add, Cart, List};

const REPORT_EVERY: Duration = Duration::from_secs(10);

/// Runs one node until it gets SIGTERM or SIGINT, or stops by itself.
pub async fn serve(app: App) -> Result<(), Box<dyn Error>> {
    let http = env::var("SHOP_HTTP").unwrap_or_else(|_| "127.0.0.1:8080".into());
    let member = Member::builder().settings(MemberSettings::from_env("SHOP")?).app(app).start().await?;

    let mut terminate = signal(SignalKind::terminate())?;
    let listener = TcpListener::bind(&http).await.map_err(|error| format!("cannot listen on {http}: {error}"))?;
    let (close, closed) = oneshot::channel::<()>();
    let server = axum::serve(listener, routes(member.actors())).with_graceful_shutdown(async move {
        let _ = closed.await;
    });
    let server = tokio::spawn(server.into_future());
    tracing::info!("{} serves http://{http}", member.name());

    tokio::select! {
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
        _ = member.stopped() => {}
    }
    // In this order no request fails: a drained node still calls the actors of other nodes, until it shuts down.
    member.drain().await;
    drop(close);
    server.await??;
    // This is an error if the member has failed, so that a service manager restarts the process.
    Ok(member.shutdown().await?)
}

/// Returns what the shop runs. A test can pass the same value to `Cluster::builder().app(..)`.
pub fn app() -> Result<App, Box<dyn Error>> {
    let ledger = Ledger(env::var_os("SHOP_LEDGER").ok_or("set SHOP_LEDGER to the path of the ledger")?.into());
    let version = env::var("SHOP_VERSION").unwrap_or_else(|_| env!("CARGO_PKG_VERSION").into());
    let reported = ledger.clone();
    Ok(App::new()
        .version(version)
        .sharded("cart", Cart::new)
        .singleton("billing", move |instance| Billing::new(instance, ledger.clone()))
        .task("worker", move |context| worker(context, reported.clone()))
        .deployment(TaskDeployment::new("worker").replicas(2).spread().reports_readiness()))
}

/// Reports the revenue in its pod's log: `kubectl logs deployment/worker`.
async fn worker(context: TaskContext, ledger: Ledger) -> std::io::Result<()> {
    loop {
        let ledger = ledger.clone();
        let entries = tokio::task::spawn_blocking(move || ledger.entries()).await??;
        let cents: u64 = entries.iter().map(|entry| u64::from(entry.cents)).sum();
        context.log(format!("{} payments, {cents} cents", entries.len()));
        context.set_ready(true);
        if tokio::time::timeout(REPORT_EVERY, context.stopped()).await.is_ok() {
            return Ok(());
        }
    }
}

/// A write that gets status 503 or no response may have been applied. The client chooses a `request` id for each, so
/// it can repeat the write on any node.
fn routes(actors: Actors) -> Router {
    Router::new()
        .route("/carts/{cart}", get(list_items))
        .route("/carts/{cart}/items/{request}", put(add_item))
        .route("/payments/{request}", put(pay))
        .route("/healthz", get(|| async { "ok" }))
        .with_state(actors)
}

type Failure = (StatusCode, String);

async fn list_items(State(actors): State<Actors>, Path(cart): Path<String>) -> Result<String, Failure> {
    json(&actors.sharded::<Cart>("cart", cart).ask(List).await.map_err(failure)?)
}

async fn add_item(
    State(actors): State<Actors>,
    Path((cart, request)): Path<(String, u64)>,
    item: String,
) -> Result<String, Failure> {
    json(&actors.sharded::<Cart>("cart", cart).ask(Add { request, item }).await.map_err(failure)?)
}

async fn pay(State(actors): State<Actors>, Path(request): Path<u64>, cents: String) -> Result<String, Failure> {
    let cents =
        cents.parse().map_err(|_| (StatusCode::BAD_REQUEST, "the body must be a number of cents".to_owned()))?;
    let charged = actors.singleton::<Billing>("billing").ask(Charge { request, cents }).await.map_err(failure)?;
    json(&charged.map_err(|reason| (StatusCode::SERVICE_UNAVAILABLE, reason))?)
}

fn json(value: &impl Serialize) -> Result<String, Failure> {
    serde_json::to_string(value).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

fn failure(error: CallError) -> Failure {
    match error {
        CallError::KeyTooLong(_) => (StatusCode::BAD_REQUEST, error.to_string()),
        _ => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}

/// Acknowledges a write, and names the instance that handled it.
#[derive(Serialize, Deserialize)]
pub struct Receipt {
    pub node: String,
    pub token: u64,
}

impl Receipt {
    pub fn of(instance: &Instance) -> Self {
        Self { node: instance.node().to_owned(), token: instance.token() }
    }
}

/// Logs an event in the life of an instance. Set `RUST_LOG=shop=debug` to watch the actors move.
pub fn trace(instance: &Instance, event: &str) {
    tracing::debug!(key = instance.key(), node = instance.node(), token = instance.token(), "{event}");
}
