//! Fetches and caches an issuer's keys over HTTPS, through its discovery document (OpenID Connect Discovery 1.0).
//!
//! One fetch runs at a time, bounded by [`DEADLINE`], and all waiting requests share its result. Fetches are at least
//! [`PACE`] apart, whatever tokens arrive. Cached keys stay valid while the issuer is unreachable. Redirects are
//! followed only to HTTPS URLs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::{Request, Response, Uri, header};
use parking_lot::RwLock;
use phalanx_security::http;
use phalanx_sys::errors::in_one_line;
use rustls_pki_types::ServerName;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use url::{Position, Url};

use super::groups::Groups;
use super::token::{KeySet, Token, Verification};
use crate::callout::{trust, tunnel};

/// Timeout for fetching both documents, or a distributed claim. The same as in Kubernetes.
const DEADLINE: Duration = Duration::from_secs(30);
/// Minimum interval between fetches.
pub const PACE: Duration = Duration::from_secs(10);
/// The refresh interval, so that a withdrawn key does not stay valid forever.
const KEPT: Duration = Duration::from_secs(3_600);
/// Requests that may wait for keys. Further ones get 429.
const WAITING_MAX: usize = 64;
/// Size limit for a document.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// As many as Go's client follows.
const REDIRECTS_MAX: usize = 10;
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
    /// The distributed groups that this issuer's tokens refer to.
    pub groups: Groups,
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
            groups: Groups::default(),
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

    /// Fetches the token that holds a distributed claim, trusting the same CAs as for the keys. Has no deadline.
    ///
    /// # Errors
    /// Why the fetch failed.
    pub async fn claim_token(&self, endpoint: &str, access_token: Option<&str>) -> Result<String, String> {
        let body = get(endpoint, &self.authorities, access_token).await?;
        Ok(String::from_utf8_lossy(&body).trim().to_owned())
    }

    async fn ask(&self, wanted: Instant) -> Result<(), String> {
        let mut tried = self.tried.lock().await;
        if let Some(last) = &*tried
            && (last.at >= wanted || last.at.elapsed() < self.pace)
        {
            return last.failed.clone().map_or(Ok(()), Err);
        }
        let failed = match within_deadline(self.fetch()).await {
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

pub async fn within_deadline<T>(fetch: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let fetched = tokio::time::timeout(DEADLINE, fetch).await;
    fetched.unwrap_or_else(|_| Err(format!("no response within {} s", DEADLINE.as_secs())))
}

/// Fetches a JSON document.
async fn document(url: &str, authorities: &str) -> Result<Value, String> {
    let answer = get(url, authorities, None).await.map_err(|why| format!("{url}: {why}"))?;
    serde_json::from_slice(&answer).map_err(|error| format!("{url}: {error}"))
}

/// Follows redirects. The `bearer` token is dropped once a redirect leaves the origin.
async fn get(url: &str, authorities: &str, mut bearer: Option<&str>) -> Result<Bytes, String> {
    let mut url = Url::parse(url).map_err(|error| error.to_string())?;
    for _ in 0..=REDIRECTS_MAX {
        let response = get_once(&url[..Position::AfterQuery], authorities, bearer).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(response.into_body());
        }
        let location = response.headers().get(header::LOCATION).filter(|_| status.is_redirection());
        let next = location.and_then(|location| url.join(location.to_str().ok()?).ok());
        let next = next.ok_or_else(|| format!("the server returned {status}"))?;
        if next.scheme() != "https" {
            return Err(format!("it redirects to {next}, which is not an https URL"));
        }
        bearer = bearer.filter(|_| next.origin() == url.origin());
        url = next;
    }
    Err(format!("more than {REDIRECTS_MAX} redirects"))
}

async fn get_once(url: &str, authorities: &str, bearer: Option<&str>) -> Result<Response<Bytes>, String> {
    let uri = url.parse::<Uri>().map_err(|error| error.to_string())?;
    let (Some("https"), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
        return Err("it is not an https URL".to_owned());
    };
    let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
    let name = ServerName::try_from(host.clone()).map_err(|error| error.to_string())?;
    let connector = trust::connector(authorities.as_bytes())?;
    let port = authority.port_u16().unwrap_or(HTTPS_PORT);
    let stream = match tunnel::proxy_for(url) {
        Some(proxy) => tunnel::open(&proxy, &uri).await?,
        None => TcpStream::connect((host.as_str(), port)).await.map_err(|error| error.to_string())?,
    };
    let stream = connector.connect(name, stream).await.map_err(|error| trust::in_words(&error, &host))?;

    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let mut request = Request::get(path)
        .header(header::HOST, authority.as_str())
        .header(header::USER_AGENT, concat!("phalanx/", env!("CARGO_PKG_VERSION")))
        .header(header::ACCEPT, "application/json, */*")
        .header(header::CONNECTION, "close");
    if let Some(token) = bearer {
        request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
    }
    let request = request.body(Empty::<Bytes>::new()).map_err(|error| error.to_string())?;

    let (response, _connection) = http::send(stream, request).await.map_err(|error| in_one_line(&error))?;
    let (head, body) = response.into_parts();
    let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(|error| in_one_line(&*error))?;
    Ok(Response::from_parts(head, body.to_bytes()))
}
