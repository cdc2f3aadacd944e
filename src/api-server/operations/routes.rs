//! Answers `POST /phalanx/v1/operations/NAME` for the console, with JSON in and out, within fixed limits.
//!
//! The caller has authenticated the request and checked its origin. No state is kept between requests.

mod apply;
mod drain;
mod edit;
mod history;
mod path;
mod seen;
mod workloads;

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, Method, Request, header};
use axum::response::Response;
use futures::future::BoxFuture;
use phalanx_api::Status;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::Api;
use crate::api::JSON;

/// The prefix of an operation's name.
pub const PATH: &str = "/phalanx/v1/operations/";

/// The largest request. Argo CD's manifest, with its CRDs, has half of that.
const BODY_BYTES_MAX: usize = 4 * 1024 * 1024;
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Concurrent requests. Further ones wait.
const REQUESTS_MAX: usize = 64;
/// Concurrent requests that parse YAML, which can take many times the memory of its text.
const PARSING_MAX: usize = 4;
/// How long a request waits for its turn before it gets 429.
const WAIT_MAX: Duration = Duration::from_secs(15);
/// Timeout for an operation other than `apply`, which has its own.
const DEADLINE: Duration = Duration::from_secs(60);
/// How often a write is sent while only the object's `resourceVersion` keeps changing.
const TRIES_MAX: usize = 8;

/// The console's operations on one cluster, and their limits.
pub struct Routes {
    requests: Arc<Semaphore>,
    parsing: Arc<Semaphore>,
}

impl Default for Routes {
    fn default() -> Self {
        Self { requests: Arc::new(Semaphore::new(REQUESTS_MAX)), parsing: Arc::new(Semaphore::new(PARSING_MAX)) }
    }
}

impl Routes {
    /// Runs the operation that the request names. `api` must keep its warnings, and serve only this request.
    pub fn answer(&self, api: Box<dyn Api + Send>, request: Request<Body>) -> BoxFuture<'_, Result<Response, Status>> {
        Box::pin(async move {
            let (head, body) = request.into_parts();
            if head.method != Method::POST {
                return Err(Status::method_not_allowed());
            }
            // A page of another site cannot send this type without the server's consent.
            let media_type = head.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
            let media_type = media_type.and_then(|value| value.split(';').next()).unwrap_or_default();
            if !media_type.trim().eq_ignore_ascii_case(JSON) {
                return Err(Status::unsupported_media_type(&[JSON]));
            }

            let turn = Turn::take(&self.requests).await?;
            let body = timeout(BODY_TIMEOUT, axum::body::to_bytes(body, BODY_BYTES_MAX)).await;
            let body = body.map_err(|_| Status::bad_request("the body of the request did not arrive in time"))?;
            let body = body.map_err(|_| Status::request_entity_too_large(BODY_BYTES_MAX))?;

            let name = head.uri.path().strip_prefix(PATH).unwrap_or_default();
            if name == "apply" {
                let turn = Turn::take(&self.parsing).await?;
                // A browser aborts its requests when a network interface appears, as for a pod that this has just made.
                let applying = tokio::spawn(async move {
                    let applied = apply::apply(&*api, &turn, turn.parse(body).await?).await?;
                    turn.run(move || reply(&applied)).await?
                });
                return applying.await.map_err(Status::internal)?;
            }
            let late = |_| Status::timeout(format!("{name} did not finish in time, but may have taken effect"), 1);
            timeout(DEADLINE, self.run(&*api, name, &turn, body)).await.map_err(late)?
        })
    }

    async fn run(&self, api: &dyn Api, name: &str, turn: &Turn, body: Bytes) -> Result<Response, Status> {
        match name {
            "show" => reply(&edit::show(api, turn, turn.parse(body).await?).await?),
            "edit" => {
                let turn = Turn::take(&self.parsing).await?;
                reply(&edit::edit(api, &turn, turn.parse(body).await?).await?)
            }
            "history" => reply(&history::history(api, turn, turn.parse(body).await?).await?),
            "rollout" => reply(&workloads::rollout(api, turn.parse(body).await?).await?),
            "revisions" => reply(&workloads::revisions(api, turn.parse(body).await?).await?),
            "undo" => reply(&workloads::undo(api, turn.parse(body).await?).await?),
            "restart" => reply(&workloads::restart(api, turn.parse(body).await?).await?),
            "run" => reply(&workloads::run(api, turn.parse(body).await?).await?),
            "drain-plan" => reply(&drain::plan(api, turn.parse(body).await?).await?),
            "drain" => reply(&drain::round(api, turn.parse(body).await?).await?),
            _ => Err(Status::unknown_resource()),
        }
    }
}

/// A request's place among the concurrent ones.
#[derive(Clone)]
struct Turn {
    _permit: Arc<OwnedSemaphorePermit>,
}

impl Turn {
    async fn take(places: &Arc<Semaphore>) -> Result<Self, Status> {
        match timeout(WAIT_MAX, Arc::clone(places).acquire_owned()).await {
            Ok(Ok(permit)) => Ok(Self { _permit: Arc::new(permit) }),
            _ => Err(Status::too_many_requests("too many operations are running; try again", 1)),
        }
    }

    /// Computes on a blocking thread, which keeps the place even if the client leaves.
    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
        let turn = self.clone();
        let done = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            work()
        });
        done.await.map_err(Status::internal)
    }

    async fn parse<T: DeserializeOwned + Send + 'static>(&self, body: Bytes) -> Result<T, Status> {
        let parsed = self.run(move || serde_json::from_slice(&body)).await?;
        parsed.map_err(|error| Status::bad_request(format!("invalid request: {error}")))
    }
}

fn reply(answer: &impl Serialize) -> Result<Response, Status> {
    let mut response = Response::new(Body::from(serde_json::to_vec(answer).map_err(Status::internal)?));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(JSON));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}
