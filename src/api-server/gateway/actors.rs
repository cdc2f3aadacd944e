//! The actors of embedding programs, and their saved state.
//!
//! ```text
//! request                                              verb      response
//! GET    /phalanx/v1/actors                            get       names, shards and problems, without any key
//! GET    /phalanx/v1/actor-state                       inspect   the same, with the keys of stuck actors
//! GET    /phalanx/v1/actor-state/NAME?after=&limit=    inspect   a page of keys
//! GET    /phalanx/v1/actor-state/NAME?key=             inspect   the state of one key
//! DELETE /phalanx/v1/actor-state/NAME?key=             delete
//! GET    /phalanx/v1/actor-state/NAME/pending          inspect   a page of sends and alarms
//! POST   /phalanx/v1/actor-state/NAME?key=&action=     inspect and repair
//! ```
//! Keys and state are as private as Secrets. Reading them has a verb of its own, because many read-only roles allow
//! `get` on all paths. A key is a parameter, since it can be any text. Pending work has its own path, because it
//! reveals the keys of other names. The audit log gets the URL, and never a body.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Path, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;
use bytes::Bytes;
use phalanx_api::Status;
use phalanx_sys::percent;
pub use phalanx_why::{ACTOR_STATE_PATH as STATE_PATH, ACTORS_PATH as PATH};
use serde_json::Value;

use super::flow::Place;
use super::origin;
use super::request::{self, Query};
use super::routes::{Gate, Peer, allowed, allowed_with_query, answer_value};

/// The verb that allows reading keys and state.
const INSPECT: &str = "inspect";
/// The verb that allows retrying and discarding work, and replacing state.
const REPAIR: &str = "repair";

/// An authorized request about the actors of embedding programs.
#[derive(Clone, Debug)]
pub enum ActorsRequest {
    /// Returns the names, shards and problems. Only `with_keys` may the response contain a key.
    Overview { with_keys: bool },
    /// Returns a page of the keys that have saved state.
    Keys { name: String, after: Option<String>, limit: Option<usize> },
    /// Returns the saved state of a key.
    Read { name: String, key: String },
    /// Deletes the saved state of a key.
    Delete { name: String, key: String },
    /// Returns a page of the sends and alarms that have not ended.
    Pending {
        name: String,
        key: Option<String>,
        message: Option<String>,
        failing_only: bool,
        after: Option<String>,
        limit: Option<usize>,
    },
    /// Retries or discards a send or an alarm.
    Repair { name: String, key: String, id: String, action: String },
    /// Replaces the saved state of a key, unless it has changed.
    Replace { name: String, key: String, body: Bytes },
}

pub async fn overview(State(gate): State<Arc<Gate>>, Extension(peer): Extension<Peer>, headers: HeaderMap) -> Response {
    let answer = async {
        let _permit = allowed(&gate, &peer, &headers, "get", PATH).await?;
        gate.cluster_view.actors(ActorsRequest::Overview { with_keys: false }).await
    };
    uncached(answer.await)
}

pub async fn overview_with_keys(
    State(gate): State<Arc<Gate>>,
    Extension(peer): Extension<Peer>,
    headers: HeaderMap,
) -> Response {
    let answer = async {
        let _permit = allowed(&gate, &peer, &headers, INSPECT, STATE_PATH).await?;
        gate.cluster_view.actors(ActorsRequest::Overview { with_keys: true }).await
    };
    uncached(answer.await)
}

pub async fn read(
    State(gate): State<Arc<Gate>>,
    Extension(peer): Extension<Peer>,
    Path(name): Path<String>,
    head: Parts,
) -> Response {
    let answer = async {
        let _permit = allowed_for_name(&gate, &peer, &head, INSPECT, &name).await?;

        let query = Query::parse(head.uri.query());
        let request = match parameter(&query, "key") {
            Some(key) => ActorsRequest::Read { name, key },
            None => ActorsRequest::Keys { name, after: parameter(&query, "after"), limit: limit(&query)? },
        };
        gate.cluster_view.actors(request).await
    };
    uncached(answer.await)
}

pub async fn delete(
    State(gate): State<Arc<Gate>>,
    Extension(peer): Extension<Peer>,
    Path(name): Path<String>,
    head: Parts,
) -> Response {
    let answer = async {
        if peer.client.is_some() {
            origin::check(&head)?;
        }
        let _permit = allowed_for_name(&gate, &peer, &head, "delete", &name).await?;

        let query = Query::parse(head.uri.query());
        if query.has("dryRun") {
            return Err(Status::bad_request("saved state cannot be deleted as a dry run"));
        }
        let missing = || Status::bad_request("the parameter `key` is required; that of a singleton is empty");
        let key = parameter(&query, "key").ok_or_else(missing)?;
        gate.cluster_view.actors(ActorsRequest::Delete { name, key }).await
    };
    uncached(answer.await)
}

pub async fn pending(
    State(gate): State<Arc<Gate>>,
    Extension(peer): Extension<Peer>,
    Path(name): Path<String>,
    head: Parts,
) -> Response {
    let answer = async {
        let path = format!("{STATE_PATH}/{}/pending", percent::encode(&name));
        let _permit = allowed_with_query(&gate, &peer, &head.headers, INSPECT, &path, head.uri.query()).await?;

        let query = Query::parse(head.uri.query());
        let request = ActorsRequest::Pending {
            name,
            key: parameter(&query, "key"),
            message: parameter(&query, "message"),
            failing_only: query.flag("failing"),
            after: parameter(&query, "after"),
            limit: limit(&query)?,
        };
        gate.cluster_view.actors(request).await
    };
    uncached(answer.await)
}

pub async fn repair(
    State(gate): State<Arc<Gate>>,
    Extension(peer): Extension<Peer>,
    Path(name): Path<String>,
    request: Request,
) -> Response {
    let (head, body) = request.into_parts();
    let answer = async {
        if peer.client.is_some() {
            origin::check(&head)?;
        }
        // The error of a repair can quote the state.
        drop(allowed_for_name(&gate, &peer, &head, INSPECT, &name).await?);
        let _permit = allowed_for_name(&gate, &peer, &head, REPAIR, &name).await?;

        let query = Query::parse(head.uri.query());
        if query.has("dryRun") {
            return Err(Status::bad_request("a repair cannot be a dry run"));
        }
        let key = required(&query, "key")?;
        let action = required(&query, "action")?;

        let request = if action == "replace" {
            ActorsRequest::Replace { name, key, body: request::body(body).await? }
        } else {
            ActorsRequest::Repair { name, key, id: required(&query, "id")?, action }
        };
        gate.cluster_view.actors(request).await
    };
    uncached(answer.await)
}

/// Authorizes the canonical path, so that another spelling of the name cannot evade an audit policy.
async fn allowed_for_name(gate: &Gate, peer: &Peer, head: &Parts, verb: &str, name: &str) -> Result<Place, Status> {
    let path = format!("{STATE_PATH}/{}", percent::encode(name));
    allowed_with_query(gate, peer, &head.headers, verb, &path, head.uri.query()).await
}

/// Returns a parameter, which differs from a missing one even if it is empty.
fn parameter(query: &Query, name: &str) -> Option<String> {
    query.all(name).next().map(str::to_owned)
}

fn required(query: &Query, name: &str) -> Result<String, Status> {
    parameter(query, name).ok_or_else(|| Status::bad_request(format!("the parameter `{name}` is required")))
}

fn limit(query: &Query) -> Result<Option<usize>, Status> {
    let limit = query.number("limit")?.filter(|limit| *limit != 0).map(usize::try_from);
    limit.transpose().map_err(|_| Status::bad_request("limit must not be negative"))
}

fn uncached(answer: Result<Value, Status>) -> Response {
    let mut response = answer_value(answer);
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
