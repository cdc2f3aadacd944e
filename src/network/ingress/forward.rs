//! Forwards one request to a pod and returns the response, streaming both.
//!
//! Must never send a request twice: another endpoint is tried only if hyper reports that nothing was sent. If
//! forwarding fails, the response explains why.
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue, LOCATION};
use hyper::http::uri::PathAndQuery;
use hyper::{Method, Request, Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio::time::Instant;

use super::annotations::{Options, ToHttps};
use super::headers::{self, Host, Speech};
use super::listener::Client;
use super::pool::{ConnectError, Pool};
use super::progress::{Progress, Upload};
use super::routes::CHALLENGES;
use super::table::{CLOSED, Found};
use super::{Shared, UPGRADED_IDLE_MS};
use crate::proxy::balancer::Via;

/// The default timeout for response headers, counted from the last byte of the request.
const ANSWER_MS: u64 = 60_000;
/// The number of endpoints to try for one request.
const ENDPOINT_TRIES: usize = 4;

/// A response from a pod or from the proxy itself.
pub type Answer = Response<Either<Incoming, Full<Bytes>>>;

/// An error response from the proxy.
struct Refusal(StatusCode, String);

pub async fn answer(shared: &Arc<Shared>, client: &Client, request: Request<Incoming>) -> Answer {
    match forward(shared, client, request).await {
        Ok(answer) => answer,
        Err(Refusal(status, why)) => {
            tracing::debug!(client = %client.origin.client, %status, why, "a request was not forwarded");
            from_here(status, &why)
        }
    }
}

fn from_here(status: StatusCode, why: &str) -> Answer {
    let mut answer = Response::new(Either::Right(Full::new(format!("{status}: {why}\n").into())));
    *answer.status_mut() = status;
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    answer
}

async fn forward(shared: &Arc<Shared>, client: &Client, mut request: Request<Incoming>) -> Result<Answer, Refusal> {
    let bad = |why: &str| Refusal(StatusCode::BAD_REQUEST, why.to_owned());
    if request.method() == Method::CONNECT {
        return Err(Refusal(StatusCode::METHOD_NOT_ALLOWED, "this is not a forward proxy".to_owned()));
    }
    let wanted = headers::upgrade_of(request.version(), request.headers());
    let mut upgrade = wanted.is_some().then(|| hyper::upgrade::on(&mut request));
    let (mut head, body) = request.into_parts();
    let host = Host::of(&head).map_err(bad)?;
    let path = headers::path_of(&head.uri).map_err(bad)?.to_owned();
    let trailers = headers::takes_trailers(&head.headers);
    headers::to_pod(&mut head, &host, client.origin, wanted);
    let asked = head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
    let progress = Progress::new();
    let too_much = || Refusal(StatusCode::PAYLOAD_TOO_LARGE, "the body is longer than its Ingress allows".to_owned());
    let mut request = Request::from_parts(head, Upload::new(body, progress.clone()));

    let (mut tried, mut reuse) = (Vec::new(), true);
    let mut last: Option<ConnectError> = None;
    loop {
        // Look up the route on each attempt: the failed endpoint may have been removed meanwhile.
        let Some(Found { upstream, options, rewritten, guards }) = shared.table().find(&host.name, &path) else {
            return Err(Refusal(StatusCode::NOT_FOUND, unknown(shared, &host.name, &path)));
        };
        admit(&guards.map_err(bad)?, client.origin.client.ip())?;
        if let Some(answer) = without_a_pod(shared, client, &options, &host, &asked)? {
            return Ok(answer);
        }
        if !request.body_mut().limit(options.body_bytes_max) {
            return Err(too_much());
        }
        let wanted = match rewritten {
            Some(path) => headers::rewritten(path, asked.query()).map_err(bad)?,
            None => asked.clone(),
        };
        let connecting = upstream.balancer.connecting();
        let chosen = upstream.balancer.choose(client.origin.client.ip(), Via::Cluster, &tried, Instant::now());
        let Some(endpoint) = chosen.filter(|_| tried.len() < ENDPOINT_TRIES) else {
            return Err(match last {
                None => Refusal(StatusCode::SERVICE_UNAVAILABLE, upstream.explain()),
                Some(error) => {
                    let silent = matches!(error, ConnectError::Silent);
                    let status = if silent { StatusCode::GATEWAY_TIMEOUT } else { StatusCode::BAD_GATEWAY };
                    Refusal(status, format!("no pod accepted the request; the last {error}"))
                }
            });
        };
        let speech = options.speech.unwrap_or(Speech { http2: upstream.http2(), tls: false });
        let pod_endpoint = (endpoint, speech);
        let pooled = shared.pool.take(pod_endpoint).filter(|_| reuse);
        let fresh = pooled.is_none();
        let mut sender = match pooled {
            Some(sender) => sender,
            None => match Pool::connect(&shared.pods, pod_endpoint).await {
                Ok(sender) => sender,
                Err(error) => {
                    tracing::debug!(%endpoint, %error, "cannot connect to a pod");
                    tried.push(endpoint);
                    last = Some(error);
                    continue;
                }
            },
        };
        // The guard is dropped when hyper writes the head. Withdrawing the endpoint waits for that, not for the
        // response.
        request.extensions_mut().insert(connecting);
        headers::speak(&mut request, options.host.as_ref().unwrap_or(&host), wanted, speech, trailers);
        let response_timeout = options.answer.unwrap_or(Duration::from_millis(ANSWER_MS));
        client.progress.extend_timeout(response_timeout);
        let sent = tokio::select! {
            sent = sender.try_send(request) => sent,
            () = progress.stalled(response_timeout) => {
                let why = format!("the pod has not answered within {} s", response_timeout.as_secs());
                return Err(Refusal(StatusCode::GATEWAY_TIMEOUT, why));
            }
        };
        let mut answer = match sent {
            Ok(answer) => answer,
            Err(mut error) => match error.take_message() {
                // The connection was closing, and nothing of the request was sent.
                Some(whole) => {
                    (request, reuse) = (whole, false);
                    request.extensions_mut().clear();
                    if fresh {
                        tried.push(endpoint);
                        last = Some(ConnectError::Ended);
                    }
                    continue;
                }
                None if progress.too_long() => return Err(too_much()),
                None => {
                    let why = format!("the connection to the pod failed: {}", error.into_error());
                    return Err(Refusal(StatusCode::BAD_GATEWAY, why));
                }
            },
        };
        *answer.version_mut() = Version::HTTP_11;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            shared.pool.give_back(pod_endpoint, sender);
            headers::end_with_connection(answer.headers_mut(), None);
            return Ok(answer.map(Either::Left));
        }
        let Some(from_client) = upgrade.take() else {
            let why = "the pod switched protocols without an upgrade request".to_owned();
            return Err(Refusal(StatusCode::BAD_GATEWAY, why));
        };
        let from_pod = hyper::upgrade::on(&mut answer);
        let (client, end) = (client.clone(), shared.end.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = connect(client, from_client, from_pod) => {}
                () = end.cancelled() => {}
            }
        });
        let protocol = answer.headers().get(hyper::header::UPGRADE).cloned();
        headers::end_with_connection(answer.headers_mut(), protocol);
        return Ok(answer.map(|_| Either::Right(Full::default())));
    }
}

/// Checks a client against the protections of these Ingresses.
fn admit(guards: &[Arc<Options>], client: IpAddr) -> Result<(), Refusal> {
    if guards.iter().any(|options| !options.unmet.is_empty()) {
        return Err(Refusal(StatusCode::SERVICE_UNAVAILABLE, CLOSED.to_owned()));
    }
    if !guards.iter().all(|options| options.admits(client)) {
        let why = format!("the Ingress does not allow the client {}", client.to_canonical());
        return Err(Refusal(StatusCode::FORBIDDEN, why));
    }
    Ok(())
}

/// Returns the redirect for a request that does not go to a pod, if any.
///
/// # Errors
/// The request must use HTTPS, and names no host to redirect to.
fn without_a_pod(
    shared: &Shared,
    client: &Client,
    options: &Options,
    host: &Host,
    asked: &PathAndQuery,
) -> Result<Option<Answer>, Refusal> {
    let origin = client.origin;
    // Challenges are not redirected, because there may be no certificate yet.
    let to_https = !origin.tls
        && !asked.path().starts_with(CHALLENGES)
        && match options.to_https {
            ToHttps::Never => false,
            ToHttps::WithCertificate => shared.has_certificate(&host.name),
            ToHttps::Always => true,
        };
    let to = match options.redirected(asked) {
        None if to_https => {
            let to = host.with_tls(asked, origin, shared.https_port.load(Ordering::Relaxed));
            let to = to.ok_or_else(|| Refusal(StatusCode::BAD_REQUEST, "this route requires HTTPS".to_owned()))?;
            Some((StatusCode::PERMANENT_REDIRECT, to))
        }
        to => to,
    };
    Ok(to.map(|(status, to)| {
        let mut answer = from_here(status, "the resource is at another location");
        answer.headers_mut().insert(LOCATION, to);
        answer
    }))
}

fn unknown(shared: &Shared, host: &str, path: &str) -> String {
    match shared.table().routes.knows(host) {
        true => format!("no Ingress has a rule for the path {path} of {host}"),
        false => format!("no Ingress has a rule for the host {host:?}"),
    }
}

/// Copies data in both directions of an upgraded connection, each until its own end.
async fn connect(client: Client, from_client: hyper::upgrade::OnUpgrade, from_pod: hyper::upgrade::OnUpgrade) {
    let Ok((from_client, from_pod)) = tokio::try_join!(from_client, from_pod) else { return };
    let (mut from_client, mut from_pod) = (TokioIo::new(from_client), TokioIo::new(from_pod));
    // The client's connection slot is held until then.
    tokio::select! {
        _ = tokio::io::copy_bidirectional(&mut from_client, &mut from_pod) => {}
        () = client.progress.stalled(Duration::from_millis(UPGRADED_IDLE_MS)) => {}
    }
}
