//! Fetches and caches an issuer's keys over HTTPS, through its discovery document (OpenID Connect Discovery 1.0).
//!
//! One fetch runs at a time, bounded by [`DEADLINE`], and all waiting requests share its result. Fetches are at least
//! [`PACE`] apart, whatever tokens arrive. Cached keys stay valid while the issuer is unreachable. Redirects are not
//! followed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::{Request, Uri, header};
use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use phalanx_sys::errors::in_one_line;
use rustls_pki_types::ServerName;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::task::AbortOnDropHandle;

use super::token::{KeySet, Token, Verification};
use crate::callout::trust;

/// Timeout for fetching both documents.
const DEADLINE: Duration = Duration::from_secs(3);
/// Minimum interval between fetches.
pub const PACE: Duration = Duration::from_secs(10);
/// The refresh interval, so that a withdrawn key does not stay valid forever.
const KEPT: Duration = Duration::from_secs(3_600);
/// Requests that may wait for keys. Further ones get 429.
const WAITING_MAX: usize = 64;
/// Size limit for a document.
const ANSWER_BYTES_MAX: usize = 1 << 20;
const HTTPS_PORT: u16 = 443;

/// The last fetch.
struct Tried {
    at: Instant,
    failed: Option<String>,
}

pub struct Keys {
    issuer: String,
    discovery: String,
    /// The CA bundle, PEM. If empty, the system's CAs are used.
    authorities: String,
    known: RwLock<KeySet>,
    tried: tokio::sync::Mutex<Option<Tried>>,
    waiting: Arc<Semaphore>,
    pace: Duration,
}

impl Keys {
    pub fn new(issuer: &str, discovery: &str, authorities: &str, pace: Duration) -> Keys {
        Keys {
            issuer: issuer.to_owned(),
            discovery: discovery.to_owned(),
            authorities: authorities.to_owned(),
            known: RwLock::default(),
            tried: tokio::sync::Mutex::default(),
            waiting: Arc::new(Semaphore::new(WAITING_MAX)),
            pace,
        }
    }

    pub fn verify_token(&self, token: &Token<'_>) -> Verification {
        self.known.read().verify_token(token)
    }

    /// A permit to wait for keys.
    pub fn place(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.waiting).try_acquire_owned().ok()
    }

    /// Refreshes the keys periodically, for as long as it is polled.
    pub async fn follow(self: &Arc<Self>) {
        loop {
            let pause = if self.renewed(None).await.is_ok() { KEPT } else { self.pace };
            tokio::time::sleep(pause).await;
        }
    }

    /// Fetches the keys, unless another fetch is running or has just finished. `place` is the permit of a waiting
    /// request.
    ///
    /// # Errors
    /// Why the fetch failed.
    pub async fn renewed(self: &Arc<Self>, place: Option<OwnedSemaphorePermit>) -> Result<(), String> {
        let (keys, wanted) = (Arc::clone(self), Instant::now());
        // A separate task, so that a canceled request neither aborts the fetch for others nor bypasses the rate limit.
        let asking = tokio::spawn(async move {
            let _place = place;
            keys.ask(wanted).await
        });
        asking.await.unwrap_or_else(|error| Err(error.to_string()))
    }

    async fn ask(&self, wanted: Instant) -> Result<(), String> {
        let mut tried = self.tried.lock().await;
        if let Some(last) = &*tried
            && (last.at >= wanted || last.at.elapsed() < self.pace)
        {
            return last.failed.clone().map_or(Ok(()), Err);
        }
        let fetched = tokio::time::timeout(DEADLINE, self.fetch()).await;
        let fetched = fetched.unwrap_or_else(|_| Err(format!("no response within {} s", DEADLINE.as_secs())));
        let failed = match fetched {
            Ok(keys) => {
                *self.known.write() = keys;
                None
            }
            Err(why) => {
                let why = format!("the keys of the issuer cannot be fetched: {why}");
                // Log only when the reason changes.
                if tried.as_ref().is_none_or(|last| last.failed.as_ref() != Some(&why)) {
                    tracing::warn!(issuer = self.issuer, why, "tokens of an issuer may be rejected");
                }
                Some(why)
            }
        };
        let result = failed.clone().map_or(Ok(()), Err);
        *tried = Some(Tried { at: Instant::now(), failed });
        result
    }

    async fn fetch(&self) -> Result<KeySet, String> {
        let about = document(&self.discovery, &self.authorities).await?;
        let named = about["issuer"].as_str().unwrap_or_default();
        if named != self.issuer {
            return Err(format!("{} names another issuer, {named:?}", self.discovery));
        }
        let keys = about["jwks_uri"].as_str().ok_or_else(|| format!("{} has no jwks_uri", self.discovery))?;
        KeySet::of(&document(keys, &self.authorities).await?).map_err(|why| format!("{keys}: {why}"))
    }
}

/// Fetches a JSON document.
async fn document(url: &str, authorities: &str) -> Result<Value, String> {
    let answer = get(url, authorities).await.map_err(|why| format!("{url}: {why}"))?;
    serde_json::from_slice(&answer).map_err(|error| format!("{url}: {error}"))
}

async fn get(url: &str, authorities: &str) -> Result<Bytes, String> {
    let uri = url.parse::<Uri>().map_err(|error| error.to_string())?;
    let (Some("https"), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
        return Err("it is not an https URL".to_owned());
    };
    let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
    let name = ServerName::try_from(host.clone()).map_err(|error| error.to_string())?;
    let connector = trust::connector(authorities.as_bytes())?;
    let port = authority.port_u16().unwrap_or(HTTPS_PORT);
    let stream = TcpStream::connect((host.as_str(), port)).await.map_err(|error| error.to_string())?;
    let stream = connector.connect(name, stream).await.map_err(|error| trust::in_words(&error, &host))?;
    let stream = TokioIo::new(stream);
    let connected = hyper::client::conn::http1::handshake::<_, Empty<Bytes>>(stream).await;
    let (mut sender, connection) = connected.map_err(|error| in_one_line(&error))?;
    // The connection is closed when this request ends, for any reason.
    let _driving = AbortOnDropHandle::new(tokio::spawn(async move { drop(connection.await) }));
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let request = Request::get(path)
        .header(header::HOST, authority.as_str())
        .header(header::ACCEPT, "application/json")
        .header(header::CONNECTION, "close")
        .body(Empty::new())
        .map_err(|error| error.to_string())?;
    let response = sender.send_request(request).await.map_err(|error| in_one_line(&error))?;
    if !response.status().is_success() {
        return Err(format!("the server returned {}", response.status()));
    }
    let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await;
    body.map(|body| body.to_bytes()).map_err(|error| in_one_line(&*error))
}
