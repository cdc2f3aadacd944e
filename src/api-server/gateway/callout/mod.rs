//! The webhook client: HTTPS to a URL or to a Service of the cluster.
//!
//! ```text
//!   Client ── url ───────▶ its host, or a proxy (tunnel) ────────────────────┐
//!          ── service ───▶ endpoints ──▶ its pods, over their nodes ─────────┴─ TLS (trust) ── POST, once
//! ```
//! Concurrent calls per webhook ([`CALLS_MAX`]) and the response size ([`ANSWER_BYTES_MAX`]) are limited. Each call,
//! including its wait for a slot, must finish within the webhook's timeout. Redirects are not followed. Errors use the
//! messages of the Kubernetes client.

pub(super) mod trust;
pub(super) mod tunnel;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::{Request, Response, StatusCode, Uri, header};
use parking_lot::Mutex;
use phalanx_security::http;
use phalanx_sys::errors::{in_one_line, root_cause};
use rustls_pki_types::ServerName;
use tokio::sync::Semaphore;
use tokio_util::either::Either;

use super::{NodeAccess, Streams, endpoints};
use phalanx_api::webhook::{Client, Target};
use phalanx_objects::{Caller, Registry};

/// Concurrent calls to one webhook. Further calls wait, within their timeout. A slow webhook does not delay others.
const CALLS_MAX: usize = 128;
/// Size limit for a response, which may hold a patch of a whole object in base64.
const ANSWER_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The default port of a URL.
const HTTPS_PORT: u16 = 443;
/// The error message for a timeout.
const TIMED_OUT: &str = "context deadline exceeded";
/// How many characters of an error response are reported.
const REFUSAL_CHARS_MAX: usize = 512;

/// The client for admission and conversion webhooks.
pub struct Callout {
    /// Used to look up Services and their endpoints.
    registry: Registry,
    access: Arc<dyn NodeAccess>,
    /// The slots of each webhook with calls in flight, by URL.
    turns: Mutex<HashMap<String, Arc<Semaphore>>>,
}

impl Callout {
    pub fn new(registry: Registry, access: Arc<dyn NodeAccess>) -> Callout {
        Callout { registry, access, turns: Mutex::default() }
    }

    fn turns(&self, url: &str) -> Arc<Semaphore> {
        let mut turns = self.turns.lock();
        // Drop the entries of idle webhooks.
        turns.retain(|_, of| Arc::strong_count(of) > 1);
        Arc::clone(turns.entry(url.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(CALLS_MAX))))
    }

    async fn post(&self, client: &Client, review: Bytes, within: Duration) -> Result<Bytes, String> {
        let url = client.url();
        let _turn = self.turns(&url).acquire_owned().await.map_err(|error| error.to_string())?;
        let uri: Uri = url.parse().map_err(|error| format!("parse {url:?}: {error}"))?;
        let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']').to_owned();
        let connector = trust::connector(&client.authorities)?;
        let name = ServerName::try_from(host.clone()).map_err(|error| format!("{host}: {error}"))?;
        let direct = |(from, to): Streams| Either::Left(tokio::io::join(from, to));
        let stream = match &client.target {
            Target::Url(_) => match tunnel::proxy_for(&url) {
                Some(proxy) => Either::Right(tunnel::open(&proxy, &uri).await?),
                None => direct(endpoints::dial(&host, uri.port_u16().unwrap_or(HTTPS_PORT)).await?),
            },
            Target::Service { namespace, name, port, .. } => direct(self.connect(namespace, name, *port).await?),
        };
        let stream = connector.connect(name, stream).await.map_err(|error| trust::in_words(&error, &host))?;

        let request = request(&uri, within, review)?;
        let (response, _connection) = http::send(stream, request).await.map_err(|error| in_one_line(&error))?;
        read(response).await
    }

    async fn connect(&self, namespace: &str, name: &str, port: u16) -> Result<Streams, String> {
        let places = endpoints::places(&self.registry, namespace, name, &port.to_string()).await;
        let places = places.map_err(|status| match status.http_code() {
            404 => format!("service {name:?} not found"),
            _ => status.message,
        })?;
        endpoints::connect(&*self.access, places).await
    }
}

impl Caller for Callout {
    fn call<'a>(&'a self, client: &'a Client, review: Bytes, within: Duration) -> BoxFuture<'a, Result<Bytes, String>> {
        Box::pin(async move {
            let answer = tokio::time::timeout(within, self.post(client, review, within)).await;
            answer.unwrap_or_else(|_| Err(TIMED_OUT.to_owned()))
        })
    }
}

/// Builds the connection's only request, which passes the timeout to the webhook.
fn request(uri: &Uri, within: Duration, review: Bytes) -> Result<Request<Full<Bytes>>, String> {
    let path = format!("{}?timeout={}s", uri.path(), within.as_secs());
    let host = uri.authority().map_or("", |authority| authority.as_str());
    let request = Request::post(path)
        .header(header::HOST, host)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::ACCEPT, "application/json")
        .header(header::USER_AGENT, "kube-apiserver-admission")
        .header(header::CONNECTION, "close");
    request.body(Full::new(review)).map_err(|error| error.to_string())
}

async fn read<B>(response: Response<B>) -> Result<Bytes, String>
where
    B: hyper::body::Body<Data = Bytes>,
    B::Error: Into<phalanx_sys::errors::Cause>,
{
    let code = response.status();
    let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await;
    let body = body.map_err(|error| match root_cause(&*error).is::<LengthLimitError>() {
        true => format!("the response is larger than {ANSWER_BYTES_MAX} bytes"),
        false => in_one_line(&*error),
    })?;
    let body = body.to_bytes();
    match code {
        code if code.is_success() => Ok(body),
        StatusCode::NOT_FOUND => Err("the server could not find the requested resource".to_owned()),
        code => {
            let excerpt: String = String::from_utf8_lossy(&body).trim().chars().take(REFUSAL_CHARS_MAX).collect();
            let excerpt = if excerpt.is_empty() { format!("unknown ({code})") } else { excerpt };
            Err(format!("an error on the server ({excerpt:?}) has prevented the request from succeeding"))
        }
    }
}

#[cfg(test)]
mod tests;
