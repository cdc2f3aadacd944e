//! One request: from its client to a pod, and the answer back, both as they come.
//!
//! Must never send a request twice: another endpoint is tried only while nothing of it has left, which hyper tells. A request that cannot be
//! answered gets an answer that says why.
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
use super::table::Found;
use super::{Shared, UPGRADED_IDLE_MS};
use crate::proxy::balancer::Via;

/// How long a pod may take to begin its answer after the last byte of the request, in milliseconds, unless its Ingress says otherwise.
const ANSWER_MS: u64 = 60_000;
/// Where those who give out certificates look (RFC 8555, 8.3): nobody is sent from there to TLS, for which there may be none yet.
const CHALLENGES: &str = "/.well-known/acme-challenge/";
/// Endpoints that are tried for one request.
const ENDPOINT_TRIES: usize = 4;

/// From a pod, or from here.
pub type Answer = Response<Either<Incoming, Full<Bytes>>>;

/// Why a request is not answered by a pod.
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
        return Err(Refusal(StatusCode::METHOD_NOT_ALLOWED, "this is no proxy for other places".to_owned()));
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
        // Anew for each try: the one that did not answer may be known to be gone by now.
        let Some(Found { upstream, options, rewritten }) = shared.table().find(&host.name, &path) else {
            return Err(Refusal(StatusCode::NOT_FOUND, unknown(shared, &host.name, &path)));
        };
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
        let way = (endpoint, speech);
        let pooled = shared.pool.take(way).filter(|_| reuse);
        let fresh = pooled.is_none();
        let mut sender = match pooled {
            Some(sender) => sender,
            None => match Pool::connect(&shared.pods, way).await {
                Ok(sender) => sender,
                Err(error) => {
                    tracing::debug!(%endpoint, %error, "a pod does not take a request");
                    tried.push(endpoint);
                    last = Some(error);
                    continue;
                }
            },
        };
        // Dropped when hyper writes the head: whoever withdraws the endpoint waits for that, and not for the answer.
        request.extensions_mut().insert(connecting);
        headers::speak(&mut request, options.host.as_ref().unwrap_or(&host), wanted, speech, trailers);
        let patience = options.answer.unwrap_or(Duration::from_millis(ANSWER_MS));
        client.progress.bear(patience);
        let sent = tokio::select! {
            sent = sender.try_send(request) => sent,
            () = progress.stalled(patience) => {
                let why = format!("the pod has not answered within {} s", patience.as_secs());
                return Err(Refusal(StatusCode::GATEWAY_TIMEOUT, why));
            }
        };
        let mut answer = match sent {
            Ok(answer) => answer,
            Err(mut error) => match error.take_message() {
                // The connection was at its end, and the request is still whole.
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
                    let why = format!("the pod broke off: {}", error.into_error());
                    return Err(Refusal(StatusCode::BAD_GATEWAY, why));
                }
            },
        };
        *answer.version_mut() = Version::HTTP_11;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            shared.pool.give_back(way, sender);
            headers::end_with_connection(answer.headers_mut(), None);
            return Ok(answer.map(Either::Left));
        }
        let Some(from_client) = upgrade.take() else {
            let why = "the pod changed the protocol, which nobody had asked for".to_owned();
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

/// What a request is answered with of which no pod is to hear: where to ask instead.
///
/// # Errors
/// The client may not come in.
fn without_a_pod(
    shared: &Shared,
    client: &Client,
    options: &Options,
    host: &Host,
    asked: &PathAndQuery,
) -> Result<Option<Answer>, Refusal> {
    let origin = client.origin;
    if !options.admits(origin.client.ip()) {
        let why = format!("its Ingress does not let {} in", origin.client.ip().to_canonical());
        return Err(Refusal(StatusCode::FORBIDDEN, why));
    }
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
            to.map(|to| (StatusCode::PERMANENT_REDIRECT, to))
        }
        to => to,
    };
    Ok(to.map(|(status, to)| {
        let mut answer = from_here(status, "what you ask for is at another place");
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

/// Copies both ways between two sides that have left HTTP, each way until its own end.
async fn connect(client: Client, from_client: hyper::upgrade::OnUpgrade, from_pod: hyper::upgrade::OnUpgrade) {
    let Ok((from_client, from_pod)) = tokio::try_join!(from_client, from_pod) else { return };
    let (mut from_client, mut from_pod) = (TokioIo::new(from_client), TokioIo::new(from_pod));
    // The client's place is held until then.
    tokio::select! {
        _ = tokio::io::copy_bidirectional(&mut from_client, &mut from_pod) => {}
        () = client.progress.stalled(Duration::from_millis(UPGRADED_IDLE_MS)) => {}
    }
}
