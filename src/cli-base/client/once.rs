//! Has a request carried out once, also when the server that was asked is lost before it answers. `repeat` decides, from what another server says of
//! the object in question.

use std::time::Duration;

use axum::http::{Request, Response, StatusCode, header};
use bytes::Bytes;
use http_body_util::BodyExt;
use kube::client::Body;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::repeat::{self, Again, Deletion};
use super::servers::Lost;
use super::{ApiClient, JSON};
use crate::CliError;

/// A write that no server has answered for so long is given up.
const DOUBT_MAX: Duration = Duration::from_secs(30);

impl ApiClient {
    /// Has a request carried out once, by whichever server is there.
    pub(super) async fn carry_out(&self, mut request: Request<Bytes>) -> Result<(usize, Response<Body>), CliError> {
        let begun = Instant::now();
        let again = repeat::again(&request);
        let mut is_doubtful = false;
        loop {
            let answer = self.servers.ask(&request, again == Again::Harmless).await;
            let lost = match answer {
                Ok((at, answer)) if is_doubtful => return self.second_answer(at, answer, &again, request.body()).await,
                Ok(answer) => return Ok(answer),
                Err(Lost { perhaps_done: true, error }) if self.servers.goes_on() => error,
                Err(Lost { error, .. }) => return Err(error),
            };
            is_doubtful = true;
            if begun.elapsed() >= DOUBT_MAX {
                return Err(doubt(lost));
            }
            match &again {
                Again::Harmless => return Err(lost),
                Again::Harmful => return Err(doubt(lost)),
                Again::Made { path } => {
                    let Ok((at, _, found)) = self.look(path).await else { return Err(doubt(lost)) };
                    if let Some(found) = found.filter(|found| repeat::is_made(found, request.body())) {
                        return Ok((at, answer_of(&found)?));
                    }
                }
                Again::Deleted { path, uid } => {
                    let Ok((at, date, found)) = self.look(path).await else { return Err(doubt(lost)) };
                    let since_s = i64::try_from(begun.elapsed().as_secs()).unwrap_or(i64::MAX);
                    let age_s = found.as_ref().and_then(|found| repeat::age_s(found, date.as_deref(), since_s));
                    match repeat::deletion(found, age_s, uid) {
                        Deletion::Done(said) => return Ok((at, answer_of(&said)?)),
                        Deletion::Again(uid) => {
                            let mut options: Value = serde_json::from_slice(request.body()).unwrap_or_default();
                            options["preconditions"]["uid"] = uid.into();
                            *request.body_mut() = serde_json::to_vec(&options)?.into();
                        }
                        Deletion::Unclear => return Err(doubt(lost)),
                    }
                }
            }
        }
    }

    /// What the answer to a second attempt means: the first may have been carried out in the meantime.
    async fn second_answer(
        &self,
        at: usize,
        answer: Response<Body>,
        again: &Again,
        sent: &Bytes,
    ) -> Result<(usize, Response<Body>), CliError> {
        match (again, answer.status()) {
            (Again::Deleted { .. }, StatusCode::NOT_FOUND | StatusCode::CONFLICT) => {
                Ok((at, answer_of(&json!({"kind": "Status", "status": "Success"}))?))
            }
            (Again::Made { path }, StatusCode::CONFLICT) => match self.look(path).await {
                Ok((at, _, Some(found))) if repeat::is_made(&found, sent) => Ok((at, answer_of(&found)?)),
                _ => Ok((at, answer)),
            },
            _ => Ok((at, answer)),
        }
    }

    /// What a path has now, with the answer's `Date`.
    pub(super) async fn look(&self, path: &str) -> Result<(usize, Option<String>, Option<Value>), CliError> {
        let request = Request::get(path).header(header::ACCEPT, JSON).body(Bytes::new());
        let request = request.map_err(|e| CliError::new(format!("{path}: {e}")))?;
        let (at, answer) = self.servers.ask(&request, true).await.map_err(|lost| lost.error)?;
        let (head, body) = answer.into_parts();
        let date = head.headers.get(header::DATE).and_then(|date| date.to_str().ok()).map(str::to_owned);
        let body = body.collect().await.map_err(|e| self.servers.broke_off(at, &e))?.to_bytes();
        match head.status {
            StatusCode::NOT_FOUND => Ok((at, date, None)),
            status if status.is_success() => Ok((at, date, Some(serde_json::from_slice(&body)?))),
            status => Err(CliError::from_answer(status.as_u16(), &body)),
        }
    }
}

/// Of a write that must not be done twice.
fn doubt(error: CliError) -> CliError {
    let why = match error {
        CliError::Unreachable { server, why } => format!("{server} did not answer: {why}"),
        other => other.to_string(),
    };
    CliError::new(format!("{why}; this may have been done nevertheless: look before you run the command again"))
}

/// An answer that says what was found out otherwise.
fn answer_of(value: &Value) -> Result<Response<Body>, CliError> {
    Ok(Response::new(Body::from(serde_json::to_vec(value)?)))
}
