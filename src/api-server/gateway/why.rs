//! `/phalanx/v1/why` before an object's path: explains what blocks the object, as `phalanx why` does.
//!
//! It reads through [`Own`], and so reveals nothing that the client could not read directly.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use phalanx_api::Status;
use serde_json::Value;
use tokio::time::Instant;

use super::negotiate::Encoding;
use super::own::Own;
use super::routes::{Gate, Peer};
use super::{flow, respond};

/// The prefix of the object's path.
const PATH: &str = "/phalanx/v1/why";
/// Total timeout for logs. An explanation without logs is better than none.
const LOG_DEADLINE: Duration = Duration::from_secs(3);
/// Timeout for one explanation, because a path may lead to a response that never ends.
const DEADLINE: Duration = Duration::from_secs(60);

pub async fn answer(
    State(gate): State<Arc<Gate>>,
    Extension(peer): Extension<Peer>,
    headers: HeaderMap,
    uri: Uri,
) -> Response {
    let Ok(Ok(_turn)) = tokio::time::timeout(flow::WAIT_MAX, gate.explaining.acquire()).await else {
        return respond::status(&flow::full());
    };
    let reader = Reader { own: Own::new(Arc::clone(&gate), peer, &headers), logs_until: OnceLock::new() };
    let path = uri.path().strip_prefix(PATH).unwrap_or_default();
    let facts = match tokio::time::timeout(DEADLINE, phalanx_why::ask(&reader, path)).await {
        Ok(Ok(facts)) => facts,
        Ok(Err(status)) => return respond::status(&status),
        Err(_) => return respond::status(&Status::timeout("the explanation timed out", 1)),
    };
    if phalanx_why::text::name(&facts.object).is_empty() {
        return respond::status(&Status::bad_request(format!("{path} is not the path of an object")));
    }
    respond::value(200, Encoding::Json, &phalanx_why::json(&facts))
}

/// Reads for one explanation.
struct Reader {
    own: Own,
    /// The deadline for logs, set when the first log is requested.
    logs_until: OnceLock<Instant>,
}

#[async_trait]
impl phalanx_why::Api for Reader {
    type Error = Status;

    async fn get(&self, path: &str) -> Result<Value, Status> {
        let body = self.own.read(path, respond::JSON).await?;
        serde_json::from_slice(&body).map_err(|_| Status::bad_request(format!("{path} is not the path of an object")))
    }

    async fn text(&self, path: &str) -> Result<String, Status> {
        let until = *self.logs_until.get_or_init(|| Instant::now() + LOG_DEADLINE);
        let read = tokio::time::timeout_at(until, self.own.read(path, "*/*")).await;
        let text = read.map_err(|_| Status::timeout("the node did not respond", 1))??;
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    fn code(error: &Status) -> Option<u16> {
        Some(error.http_code())
    }
}
