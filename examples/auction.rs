//! An auction house: auctions and wallets are durable entities, alarms close and settle, and viewers get live updates.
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
//! No write spans two entities, and a node can fail between any two. The money still adds up, because:
//! - A wallet saves a hold, and an alarm to settle it, *before* the auction gets the bid.
//! - A wallet pays and releases in one write, after it has read that the auction is closed. That is final.
//! - Wallets only read auctions, and auctions call nobody. So a lost handler leaves no trace, and no calls deadlock.

use std::collections::BTreeMap;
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
    is_covered: bool,
}

#[derive(Serialize, Deserialize)]
struct Read;

phalanx::handles!(Auction { Open, Bid, Read });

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
    type Reply = Result<(), Error>;

    async fn handle(&mut self, bid: Bid, ctx: &mut Context) -> Self::Reply {
        // An alarm can be late, for example after a failover.
        if ctx.now() >= self.ends_at.ok_or(Error::Unknown)? || self.is_closed {
            return Err(Error::Closed);
        }
        if bid.cents <= self.price {
            return Err(Error::TooLow(self.price));
        }
        if !bid.is_covered {
            return Err(Error::NotCovered);
        }

        self.bids += 1;
        self.price = bid.cents;
        self.leader = Some(bid.user);
        ctx.publish(topic(ctx.key()), self);
        Ok(())
    }
}

impl Handle<Read> for Auction {
    type Reply = Self;

    async fn handle(&mut self, _: Read, _: &mut Context) -> Self {
        self.clone()
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Wallet {
    /// Includes what is held.
    cents: u64,
    /// The user's highest bid in each auction that is not settled yet. Each has an alarm with the auction's name.
    holds: BTreeMap<String, u64>,
}

#[derive(Serialize, Deserialize)]
struct Deposit(u32);

/// Raises the hold for an auction to `cents`, so it is harmless to repeat. Returns whether that much is held.
#[derive(Serialize, Deserialize)]
struct Hold {
    auction: String,
    cents: u64,
}

phalanx::handles!(Wallet { Deposit, Hold, Read });

impl Entity for Wallet {
    const NAME: &'static str = "wallet";

    /// Settles the hold for one auction. After an error or a crash, the alarm fires again.
    async fn alarm(&mut self, name: &str, ctx: &mut Context) -> Result<(), BoxError> {
        let auction = ctx.get::<Auction>(name).ask(Read).repeatable().await?;
        if !auction.is_closed {
            ctx.set_alarm(name, ctx.now() + Duration::from_secs(1));
            return Ok(());
        }

        self.holds.remove(name);
        if auction.leader.as_deref() == Some(ctx.key()) {
            self.cents -= auction.price;
        }
        Ok(())
    }
}

impl Handle<Deposit> for Wallet {
    type Reply = ();

    async fn handle(&mut self, Deposit(cents): Deposit, _: &mut Context) {
        self.cents += u64::from(cents);
    }
}

impl Handle<Hold> for Wallet {
    type Reply = Result<bool, CallError>;

    async fn handle(&mut self, Hold { auction: name, cents }: Hold, ctx: &mut Context) -> Self::Reply {
        // A new hold for a closed auction would make its winner pay twice.
        let auction = ctx.get::<Auction>(&name).ask(Read).repeatable().await?;
        let Some(ends_at) = auction.ends_at.filter(|_| !auction.is_closed) else { return Ok(false) };

        let held = self.holds.get(&name).copied().unwrap_or(0);
        let free = self.cents - self.holds.values().sum::<u64>();
        if cents <= auction.price || cents > held + free {
            return Ok(false);
        }

        self.holds.insert(name.clone(), cents.max(held));
        ctx.set_alarm(name, ends_at);
        Ok(true)
    }
}

impl Handle<Read> for Wallet {
    type Reply = Self;

    async fn handle(&mut self, _: Read, _: &mut Context) -> Self {
        self.clone()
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
    let wallet = service.actors.get::<Wallet>(user).ask(Read).repeatable().await?;
    Ok(json!(wallet).to_string())
}

async fn deposit(
    State(service): State<Service>,
    Path((user, cents)): Path<(String, u32)>,
    headers: HeaderMap,
) -> Result<(), Error> {
    Ok(service.actors.get::<Wallet>(user).ask(Deposit(cents)).idempotency_key(key(&headers)?).await?)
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
    Path((name, user, cents)): Path<(String, String, u64)>,
    headers: HeaderMap,
) -> Result<(), Error> {
    // Two users may choose the same key.
    let key = format!("{user}/{}", key(&headers)?);

    // A hold is harmless to repeat. With a key, a repeated request would get a remembered error.
    let hold = Hold { auction: name.clone(), cents };
    let is_covered = service.actors.get::<Wallet>(&user).ask(hold).repeatable().await??;

    // The auction decides even if the bid is not covered, so that all requests with this key get the same answer.
    service.actors.get::<Auction>(name).ask(Bid { user, cents, is_covered }).idempotency_key(key).await?
}

/// Sends the auction's state now, and whenever it changes, until it is closed.
async fn watch(State(service): State<Service>, Path(name): Path<String>) -> Result<Response, Error> {
    // Subscribe before reading, or a change in between would be lost.
    let events = service.actors.subscribe::<Auction>(topic(&name)).await?;
    let auction = service.actors.get::<Auction>(name);
    let first = auction.ask(Read).repeatable().await?;
    first.ends_at.ok_or(Error::Unknown)?;

    let later = stream::unfold((first.clone(), events, auction), |(shown, mut events, auction)| async move {
        if shown.is_closed {
            return None;
        }
        loop {
            let state = match events.recv().await {
                Ok(state) => state,
                Err(_missed) => auction.ask(Read).repeatable().await.ok()?,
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
    headers.get("idempotency-key").and_then(|key| key.to_str().ok()).filter(|key| !key.is_empty()).ok_or(Error::NoKey)
}

#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
enum Error {
    #[error("set the header Idempotency-Key to a value that is unique for this request")]
    NoKey,
    #[error("there is no such auction")]
    Unknown,
    #[error("the auction exists already")]
    Exists,
    #[error("the auction is closed")]
    Closed,
    #[error("bid more than {0} cents")]
    TooLow(u64),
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
            Self::NoKey | Self::Call(CallError::KeyTooLong(_)) | Self::Topic(TopicError::NameTooLong(_)) => {
                StatusCode::BAD_REQUEST
            }
            Self::Unknown => StatusCode::NOT_FOUND,
            Self::Exists | Self::Closed | Self::TooLow(_) | Self::NotCovered => StatusCode::CONFLICT,
            Self::Call(_) | Self::Topic(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        (status, self.to_string()).into_response()
    }
}
