//! An auction house: auctions and wallets are entities, an alarm ends the bidding, and viewers get live updates.
//!
//!     AUCTION_DIR=auction-state cargo run --example auction
//!
//!     curl -X POST -H 'Idempotency-Key: 1' localhost:8080/wallets/ada/deposit/500   # cents
//!     curl -X POST -H 'Idempotency-Key: 2' localhost:8080/auctions/vase/open/30     # seconds
//!     curl -X POST -H 'Idempotency-Key: 3' localhost:8080/auctions/vase/bid/ada/120
//!     curl localhost:8080/auctions/vase                                             # server-sent events
//!     curl localhost:8080/wallets/ada
//!
//! On three machines, add `AUCTION_PEERS=a:7443,b:7443,c:7443` and `AUCTION_SECRET_FILE`. `AUCTION_HTTP` sets the
//! address of the API, which has no authentication. After status 503 or no response, repeat a request with its key.
//!
//! A bid carries its money from the wallet to the auction, which keeps the highest bid and refunds all others. Each
//! handler is a transaction, and what it sends arrives exactly once, so the money adds up after any failure. Status 202
//! means that a bid is on its way. The auction's events show whether it leads.

use std::env;
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures::{StreamExt, stream};
use phalanx::entities::{Actors, BoxError, CallError, Context, Entity, Handle, TopicError};
use phalanx::{App, Member, MemberSettings};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

#[tokio::main]
pub async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_env_filter("warn,openraft=error,auction=info").init();
    let http = env::var("AUCTION_HTTP").unwrap_or_else(|_| "127.0.0.1:8080".into());

    let app = App::new().entity::<Auction>().entity::<Wallet>();
    let member = Member::builder().settings(MemberSettings::from_env("AUCTION")?).app(app).start().await?;

    let closing = CancellationToken::new();
    let routes = Router::new()
        .route("/wallets/{user}", get(balance))
        .route("/wallets/{user}/deposit/{cents}", post(deposit))
        .route("/auctions/{name}", get(watch))
        .route("/auctions/{name}/open/{seconds}", post(open))
        .route("/auctions/{name}/bid/{user}/{cents}", post(bid))
        .with_state(Service { actors: member.actors(), closing: closing.clone() });

    let mut terminate = signal(SignalKind::terminate())?;
    let server = axum::serve(TcpListener::bind(&http).await?, routes);
    let server = tokio::spawn(server.with_graceful_shutdown(closing.clone().cancelled_owned()).into_future());
    tracing::info!("{} serves http://{http}", member.name());

    tokio::select! {
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
        _ = member.stopped() => {}
    }

    // In this order no request fails: a drained node still calls the entities of other nodes.
    member.drain().await;
    closing.cancel();
    // A client that has stopped reading must not prevent the shutdown.
    let _ = tokio::time::timeout(Duration::from_secs(20), server).await;
    Ok(member.shutdown().await?)
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Auction {
    /// `None` until it is opened.
    ends_at: Option<SystemTime>,
    is_closed: bool,
    bids: u64,
    price: u64,
    leader: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct Open(Duration);

#[derive(Serialize, Deserialize)]
struct Bid {
    user: String,
    cents: u64,
}

phalanx::handles!(Auction { Open, Bid });

impl Entity for Auction {
    const NAME: &'static str = "auction";

    async fn alarm(&mut self, _: &str, ctx: &mut Context) -> Result<(), BoxError> {
        self.is_closed = true;
        ctx.publish(topic(ctx.key()), self);
        Ok(())
    }
}

impl Handle<Open> for Auction {
    type Reply = Result<(), Error>;

    async fn handle(&mut self, Open(duration): Open, ctx: &mut Context) -> Self::Reply {
        if self.ends_at.is_some() {
            return Err(Error::Exists);
        }

        let ends_at = ctx.now() + duration;
        self.ends_at = Some(ends_at);
        ctx.set_alarm("close", ends_at);
        Ok(())
    }
}

impl Handle<Bid> for Auction {
    type Reply = ();

    async fn handle(&mut self, bid: Bid, ctx: &mut Context) {
        // An alarm can be late, for example after a failover.
        let is_open = !self.is_closed && self.ends_at.is_some_and(|ends_at| ctx.now() < ends_at);
        if !is_open || bid.cents <= self.price {
            ctx.send::<Wallet>(&bid.user, Deposit(bid.cents));
            return;
        }

        if let Some(outbid) = self.leader.replace(bid.user) {
            ctx.send::<Wallet>(&outbid, Deposit(self.price));
        }
        self.bids += 1;
        self.price = bid.cents;
        ctx.publish(topic(ctx.key()), self);
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Wallet {
    cents: u64,
}

#[derive(Serialize, Deserialize)]
struct Deposit(u64);

#[derive(Serialize, Deserialize)]
struct PlaceBid {
    auction: String,
    cents: u64,
}

phalanx::handles!(Wallet { Deposit, PlaceBid });

impl Entity for Wallet {
    const NAME: &'static str = "wallet";
}

impl Handle<Deposit> for Wallet {
    type Reply = ();

    async fn handle(&mut self, Deposit(cents): Deposit, _: &mut Context) {
        self.cents += cents;
    }
}

impl Handle<PlaceBid> for Wallet {
    type Reply = Result<(), Error>;

    async fn handle(&mut self, PlaceBid { auction, cents }: PlaceBid, ctx: &mut Context) -> Self::Reply {
        self.cents = self.cents.checked_sub(cents).ok_or(Error::NotCovered)?;
        ctx.send::<Auction>(&auction, Bid { user: ctx.key().to_owned(), cents });
        Ok(())
    }
}

fn topic(auction: &str) -> String {
    format!("auctions/{auction}")
}

#[derive(Clone)]
struct Service {
    actors: Actors,
    /// Ends the live updates at a shutdown. Their clients connect to another node.
    closing: CancellationToken,
}

async fn balance(State(service): State<Service>, Path(user): Path<String>) -> Result<String, Error> {
    let wallet = service.actors.get::<Wallet>(user).saved().await?.unwrap_or_default();
    Ok(json!(wallet).to_string())
}

async fn deposit(
    State(service): State<Service>,
    Path((user, cents)): Path<(String, u32)>,
    headers: HeaderMap,
) -> Result<(), Error> {
    Ok(service.actors.get::<Wallet>(user).ask(Deposit(cents.into())).idempotency_key(key(&headers)?).await?)
}

async fn open(
    State(service): State<Service>,
    Path((name, seconds)): Path<(String, u32)>,
    headers: HeaderMap,
) -> Result<(), Error> {
    let open = Open(Duration::from_secs(seconds.into()));
    service.actors.get::<Auction>(name).ask(open).idempotency_key(key(&headers)?).await?
}

async fn bid(
    State(service): State<Service>,
    Path((auction, user, cents)): Path<(String, String, u64)>,
    headers: HeaderMap,
) -> Result<StatusCode, Error> {
    service.actors.get::<Auction>(&auction).saved().await?.ok_or(Error::Unknown)?;

    service.actors.get::<Wallet>(user).ask(PlaceBid { auction, cents }).idempotency_key(key(&headers)?).await??;
    Ok(StatusCode::ACCEPTED)
}

/// Sends the auction's state now, and whenever it changes, until it is closed.
async fn watch(State(service): State<Service>, Path(name): Path<String>) -> Result<Response, Error> {
    // Subscribe before reading, or a change in between would be lost.
    let events = service.actors.subscribe::<Auction>(topic(&name)).await?;
    let auction = service.actors.get::<Auction>(name);
    let first = auction.saved().await?.ok_or(Error::Unknown)?;

    let later = stream::unfold((first.clone(), events, auction), |(shown, mut events, auction)| async move {
        if shown.is_closed {
            return None;
        }
        loop {
            let state = match events.recv().await {
                Ok(state) => state,
                Err(_missed) => auction.saved().await.ok()??,
            };
            // An event can be older than what was read.
            if state.bids > shown.bids || state.is_closed {
                return Some((state.clone(), (state, events, auction)));
            }
        }
    });

    let states = stream::iter([first]).chain(later).take_until(service.closing.cancelled_owned());
    let updates = states.map(|state| serde_json::to_string(&state).map(|json| Event::default().data(json)));
    Ok(Sse::new(updates).keep_alive(KeepAlive::default()).into_response())
}

fn key(headers: &HeaderMap) -> Result<&str, Error> {
    headers.get("idempotency-key").and_then(|key| key.to_str().ok()).ok_or(Error::NoKey)
}

#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
enum Error {
    #[error("set the header Idempotency-Key to a value that is unique for this request")]
    NoKey,
    #[error("there is no such auction")]
    Unknown,
    #[error("the auction exists already")]
    Exists,
    #[error("the wallet does not cover the bid")]
    NotCovered,
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Topic(#[from] TopicError),
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let status = match self {
            Self::NoKey
            | Self::Call(CallError::KeyTooLong(_) | CallError::BadMessage { .. })
            | Self::Topic(TopicError::NameTooLong(_)) => StatusCode::BAD_REQUEST,
            Self::Unknown => StatusCode::NOT_FOUND,
            Self::Exists | Self::NotCovered => StatusCode::CONFLICT,
            Self::Call(_) | Self::Topic(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        (status, self.to_string()).into_response()
    }
}
