//! Executes a request exactly once, even if its server is lost before it responds. `repeat` decides whether to retry,
//! based on the state of the object on another server.

use std::time::Duration;

use axum::http::{Request, Response, StatusCode, header};
use bytes::Bytes;
use http_body_util::BodyExt;
use kube::client::Body;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::repeat::{self, Deletion, RetryEffect};
use super::servers::Lost;
use super::{ApiClient, JSON};
use crate::CliError;

/// A write fails if no server has responded to it within this time.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

impl ApiClient {
    /// Executes a request exactly once, on any available server.
    pub(super) async fn execute(&self, mut request: Request<Bytes>) -> Result<(usize, Response<Body>), CliError> {
        let begun = Instant::now();
        let again = repeat::again(&request);
        let mut is_doubtful = false;
        loop {
            let answer = self.servers.ask(&request, again == RetryEffect::Harmless).await;
            let lost = match answer {
                Ok((at, answer)) if is_doubtful => return self.second_answer(at, answer, &again, request.body()).await,
                Ok(answer) => return Ok(answer),
                Err(Lost { perhaps_done: true, error }) if self.servers.goes_on() => error,
                Err(Lost { error, .. }) => return Err(error),
            };
            is_doubtful = true;
            if begun.elapsed() >= WRITE_TIMEOUT {
                return Err(outcome_unknown(lost));
            }
            match &again {
                RetryEffect::Harmless => return Err(lost),
                RetryEffect::Harmful => return Err(outcome_unknown(lost)),
                RetryEffect::Made { path } => {
                    let Ok((at, _, found)) = self.current_object(path).await else { return Err(outcome_unknown(lost)) };
                    if let Some(found) = found.filter(|found| repeat::is_made(found, request.body())) {
                        return Ok((at, answer_of(&found)?));
                    }
                }
                RetryEffect::Deleted { path, uid } => {
                    let Ok((at, date, found)) = self.current_object(path).await else {
                        return Err(outcome_unknown(lost));
                    };
                    let since_s = i64::try_from(begun.elapsed().as_secs()).unwrap_or(i64::MAX);
                    let age_s = found.as_ref().and_then(|found| repeat::age_s(found, date.as_deref(), since_s));
                    match repeat::deletion(found, age_s, uid) {
                        Deletion::Done(outcome) => return Ok((at, answer_of(&outcome)?)),
                        Deletion::Again(uid) => {
                            let mut options: Value = serde_json::from_slice(request.body()).unwrap_or_default();
                            options["preconditions"]["uid"] = uid.into();
                            *request.body_mut() = serde_json::to_vec(&options)?.into();
                        }
                        Deletion::Unclear => return Err(outcome_unknown(lost)),
                    }
                }
            }
        }
    }

    /// Interprets the response to a retry, given that the first attempt may have succeeded in the meantime.
    async fn second_answer(
        &self,
        at: usize,
        answer: Response<Body>,
        again: &RetryEffect,
        sent: &Bytes,
    ) -> Result<(usize, Response<Body>), CliError> {
        match (again, answer.status()) {
            (RetryEffect::Deleted { .. }, StatusCode::NOT_FOUND | StatusCode::CONFLICT) => {
                Ok((at, answer_of(&json!({"kind": "Status", "status": "Success"}))?))
            }
            (RetryEffect::Made { path }, StatusCode::CONFLICT) => match self.current_object(path).await {
                Ok((at, _, Some(found))) if repeat::is_made(&found, sent) => Ok((at, answer_of(&found)?)),
                _ => Ok((at, answer)),
            },
            _ => Ok((at, answer)),
        }
    }

    /// Returns the current object at a path, with the `Date` of the response.
    pub(super) async fn current_object(&self, path: &str) -> Result<(usize, Option<String>, Option<Value>), CliError> {
        let request = Request::get(path).header(header::ACCEPT, JSON).body(Bytes::new());
        let request = request.map_err(|e| CliError::new(format!("{path}: {e}")))?;
        let (at, answer) = self.servers.ask(&request, true).await.map_err(|lost| lost.error)?;
        let (head, body) = answer.into_parts();
        let date = head.headers.get(header::DATE).and_then(|date| date.to_str().ok()).map(str::to_owned);
        let body = body.collect().await.map_err(|e| self.servers.truncated(at, &e))?.to_bytes();
        match head.status {
            StatusCode::NOT_FOUND => Ok((at, date, None)),
            status if status.is_success() => Ok((at, date, Some(serde_json::from_slice(&body)?))),
            status => Err(CliError::from_answer(status.as_u16(), &body)),
        }
    }
}

/// Rewords the error of a write whose outcome is unknown.
fn outcome_unknown(error: CliError) -> CliError {
    let why = match error {
        CliError::Unreachable { server, why } => format!("{server} did not respond: {why}"),
        other => other.to_string(),
    };
    CliError::new(format!("{why}; the request may still have succeeded: check before you run the command again"))
}

/// Builds a successful response from an outcome that was determined by reading.
fn answer_of(value: &Value) -> Result<Response<Body>, CliError> {
    Ok(Response::new(Body::from(serde_json::to_vec(value)?)))
}
