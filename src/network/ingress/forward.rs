//! Routes one request, checks it against the protections of its route, and returns a pod's response or its own.
//!
//! Bodies are streamed. If forwarding fails, the response explains why.
use std::borrow::Cow;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hyper::body::{Body, Incoming};
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderValue, LOCATION, TRANSFER_ENCODING, UPGRADE};
use hyper::http::request::Parts;
use hyper::http::uri::PathAndQuery;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode, Version};
use hyper_util::rt::TokioIo;

use super::annotations::{Options, ToHttps};
use super::bodies::{Download, Upload};
use super::client::{Busy, Client};
use super::exchange::{Call, Reply};
use super::headers::{self, Host, Origin, Speech, Visitor};
use super::notices::Notice;
use super::protections::{Check, Extras, Permit};
use super::routes::CHALLENGES;
use super::table::Found;
use super::traffic::Record;
use super::{Shared, proxies};

/// The default timeout for response headers, counted from the last byte of the request.
pub const ANSWER: Duration = Duration::from_secs(60);
/// The idle timeout of an upgraded connection, such as a WebSocket.
const UPGRADED_IDLE: Duration = Duration::from_secs(3_600);

/// A response from a pod or from the proxy itself.
pub type Answer = Response<Download>;

/// An error response from the proxy.
pub struct Refusal(pub StatusCode, pub String);

impl Refusal {
    pub fn bad(why: &str) -> Self {
        Self(StatusCode::BAD_REQUEST, why.to_owned())
    }

    pub fn too_long() -> Self {
        Self(StatusCode::PAYLOAD_TOO_LARGE, "the body is longer than its Ingress allows".to_owned())
    }
}

pub async fn answer(busy: Busy, request: Request<Incoming>) -> Result<Answer, Infallible> {
    let client = busy.client().clone();
    let (head, body) = request.into_parts();
    if !body.is_end_stream() {
        client.activity.begin_body();
    }

    let is_http2 = head.version == Version::HTTP_2;
    let visitor = visitor_of(&client, &head);
    let origin = visitor.origin;
    let mut record = Record::begin(busy, &head, origin.client.ip(), origin.tls);

    let mut extras = Extras::default();
    let forwarded = forward(&client, &visitor, head, body, &mut record, &mut extras).await;
    let mut answer = forwarded.unwrap_or_else(|Refusal(status, why)| {
        tracing::debug!(client = %origin.client, %status, why, "a request was not forwarded");
        from_here(status, &why)
    });
    extras.add_to(&mut answer);

    // Closing an idle connection instead would lose a request that the client sends at that moment.
    if !is_http2 && answer.status() != StatusCode::SWITCHING_PROTOCOLS && client.retiring.is_cancelled() {
        answer.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    record.answered(answer.status());
    answer.body_mut().record = Some(record);
    Ok(answer)
}

fn visitor_of<'a>(client: &'a Client, head: &Parts) -> Cow<'a, Visitor> {
    if !client.is_proxy {
        return Cow::Borrowed(&client.visitor);
    }

    let table = client.shared.table.read();
    let proxy = client.visitor.origin;
    // The settings may have changed since the connection was accepted.
    let is_trusted = table.settings.trusts(proxy.client.ip());
    Cow::Owned(if is_trusted { proxies::origin_of(&head.headers, proxy, &table.settings) } else { proxy }.into())
}

pub fn from_here(status: StatusCode, why: &str) -> Answer {
    let mut answer = Response::new(Download::whole(format!("{status}: {why}\n")));
    *answer.status_mut() = status;
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    answer
}

pub fn redirect(status: StatusCode, to: HeaderValue) -> Answer {
    let mut answer = from_here(status, "the resource is at another location");
    answer.headers_mut().insert(LOCATION, to);
    answer
}

async fn forward(
    client: &Arc<Client>,
    visitor: &Visitor,
    mut head: Parts,
    body: Incoming,
    record: &mut Record,
    extras: &mut Extras,
) -> Result<Answer, Refusal> {
    let shared = &client.shared;
    let origin = visitor.origin;
    if head.method == Method::CONNECT {
        return Err(Refusal(StatusCode::METHOD_NOT_ALLOWED, "this is not a forward proxy".to_owned()));
    }

    let host = Host::of(&head).map_err(Refusal::bad)?;
    let path = headers::path_of(&head.uri).map_err(Refusal::bad)?;
    if path.starts_with(CHALLENGES)
        && let Some(answer) = shared.table.read().challenges.answer(path)
    {
        return Ok(answer);
    }

    let found = shared.table.read().find(&host.name, path);
    let Some(Found { upstream, site, options, rewritten, guards }) = found else {
        return Err(Refusal(StatusCode::NOT_FOUND, unknown(shared, &host.name, path)));
    };
    record.site = Some(site.clone());
    if !record.is_admitted {
        shared.notices.give(Notice::Overloaded, origin.client);
        return Err(Refusal(StatusCode::SERVICE_UNAVAILABLE, "the Ingress has too many requests at once".to_owned()));
    }

    let protocol = headers::upgrade_of(head.version, &head.headers);
    let upgrade = head.extensions.remove::<OnUpgrade>().filter(|_| protocol.is_some());
    let trailers = headers::takes_trailers(&head.headers);
    let asked = head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
    headers::introduce(&mut head, &host, visitor, protocol);

    let guards = guards.map_err(Refusal::bad)?;
    let check = Check { client, origin, host: &host, asked: &asked, guards: &guards, namespace: &site.name.0 };
    if let Some(answer) = check.identify(&mut head)? {
        return Ok(answer);
    }
    if let Some(preflight) = options.cors.as_ref().and_then(|cors| cors.apply(&head, extras)) {
        return Ok(preflight);
    }
    check.filter_address()?;
    // Before the login, so that no password is asked for over plain HTTP.
    if let Some(answer) = without_a_pod(shared, origin, &options, &host, &asked)? {
        return Ok(answer);
    }
    // Boxed, because most requests have no guard.
    if !guards.is_empty()
        && let Some(answer) = Box::pin(check.admit(&mut head, extras)).await?
    {
        return Ok(answer);
    }

    let affinity = options.affinity.as_ref().map(|affinity| (affinity, asked.clone()));
    let preferred = affinity.as_ref().and_then(|(affinity, _)| affinity.endpoint(&head.headers, &upstream));

    let body = Upload::new(body, options.body_bytes_max, client).ok_or_else(Refusal::too_long)?;
    let speech = options.speech.unwrap_or(Speech { http2: upstream.http2(), tls: false });
    // Without this header, hyper sends no body of unknown length with GET.
    if !speech.http2 && body.size_hint().exact().is_none() {
        head.headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    let target = match rewritten {
        Some(path) => headers::rewritten(path, asked.query()).map_err(Refusal::bad)?,
        None => asked,
    };
    let mut request = Request::from_parts(head, body);
    headers::speak(&mut request, options.host.as_ref().unwrap_or(&host), target, speech, trailers);

    let timeout = options.answer.unwrap_or(ANSWER);
    client.activity.extend_timeout(timeout);
    let visitor = origin.client.ip();
    let call = Call { client, visitor, upstream: &upstream, preferred, speech, timeout, site: &site };
    let Reply { response, endpoint } = call.send(request).await?;
    record.forwarded_to(endpoint);

    if let Some((affinity, asked)) = affinity.filter(|_| preferred != Some(endpoint)) {
        let table = shared.table();
        let rule = table.routes.rule(&host.name, asked.path()).and_then(|(path, _)| path);
        affinity.remember(endpoint, rule, origin.tls, extras);
    }
    relay(client, response, upgrade, extras)
}

/// Turns a pod's response into the client's, and connects the two if they have switched protocols.
fn relay(
    client: &Arc<Client>,
    mut answer: Answer,
    from_client: Option<OnUpgrade>,
    extras: &mut Extras,
) -> Result<Answer, Refusal> {
    *answer.version_mut() = Version::HTTP_11;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        headers::end_with_connection(answer.headers_mut(), None);
        return Ok(answer);
    }

    let Some(from_client) = from_client else {
        let why = "the pod switched protocols without an upgrade request".to_owned();
        return Err(Refusal(StatusCode::BAD_GATEWAY, why));
    };
    let permits = std::mem::take(&mut extras.permits);
    tokio::spawn(tunnel(client.clone(), from_client, hyper::upgrade::on(&mut answer), permits));

    let protocol = answer.headers().get(UPGRADE).cloned();
    headers::end_with_connection(answer.headers_mut(), protocol);
    Ok(answer)
}

/// Returns the redirect for a request that does not go to a pod, if any.
///
/// # Errors
/// The request must use HTTPS, and names no host to redirect to.
fn without_a_pod(
    shared: &Shared,
    origin: Origin,
    options: &Options,
    host: &Host,
    asked: &PathAndQuery,
) -> Result<Option<Answer>, Refusal> {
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
    Ok(to.map(|(status, to)| redirect(status, to)))
}

fn unknown(shared: &Shared, host: &str, path: &str) -> String {
    match shared.table().routes.knows(host) {
        true => format!("no Ingress has a rule for the path {path} of {host}"),
        false => format!("no Ingress has a rule for the host {host:?}"),
    }
}

/// Copies data in both directions of an upgraded connection, each until its own end.
async fn tunnel(client: Arc<Client>, from_client: OnUpgrade, from_pod: OnUpgrade, _permits: Vec<Permit>) {
    let Ok((from_client, from_pod)) = tokio::try_join!(from_client, from_pod) else { return };
    let mut from_client = TokioIo::new(from_client);
    let mut from_pod = TokioIo::new(from_pod);

    tokio::select! {
        _ = tokio::io::copy_bidirectional(&mut from_client, &mut from_pod) => {}
        () = client.activity.stalled(UPGRADED_IDLE) => {}
        () = client.ended() => {}
    }
}
