//! The HTTP request of a probe or hook: which headers are sent, and which redirects are followed.
//!
//! The rules are those of the kubelet's `pkg/probe/http` and of Go's HTTP client. The parent module interprets the
//! response.
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::{http1, http2};
use hyper::header::{HeaderName, HeaderValue};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use percent_encoding::{AsciiSet, utf8_percent_encode};
use url::{Position, Url};

use super::lenient::Lenient;
use super::{Dialer, error_text, in_url};
use phalanx_network::any_certificate;
use phalanx_sys::percent::all_except;
use tokio::io::{AsyncRead, AsyncWrite};

/// The redirect limit of Go's `http.Client`.
const REDIRECTS_MAX: usize = 10;
/// The maximum number of body bytes to read.
const BODY_BYTES_MAX: usize = 10 * 1024;
/// Go has no such limit. hyper needs one, and its table of headers can panic above 6,553.
const HEADERS_MAX: usize = 6_000;
/// Headers that Go's client always writes itself.
const OWN_HEADERS: [&str; 5] = ["host", "user-agent", "content-length", "transfer-encoding", "trailer"];
/// The characters that are not allowed in a request's target.
const ESCAPED: &AsciiSet = &all_except(b"!#$%&'()*+,-./:;=?@[]_~");
/// The same for a value that is taken literally as a path.
const ESCAPED_IF_RAW: &AsciiSet = &ESCAPED.add(b'%').add(b'?').add(b'#');

/// The target of an HTTP probe or hook.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub tls: bool,
    pub host: String,
    pub port: u16,
    /// In the form that [`request_target`] returns.
    pub path: String,
    pub headers: Vec<(String, String)>,
    /// A hook falls back to plain HTTP if the server does not speak TLS. A probe does not.
    pub is_hook: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Answer {
    pub status: u16,
    pub body: String,
}

impl Target {
    /// Sends the request and follows redirects to the same host. A redirect to another host is returned as the
    /// response. `answered` is set once the final response begins, even if its body is then truncated.
    pub async fn get(mut self, dialer: &Dialer<'_>, answered: &AtomicBool) -> Result<Answer, String> {
        for _ in 0..REDIRECTS_MAX {
            let failed = |error| format!("Get {:?}: {error}", self.url());
            match self.ask(dialer, answered).await.map_err(failed)? {
                Asked::Answer(answer) => return Ok(answer),
                Asked::Redirect(next) => self = *next,
            }
        }
        Err(format!("Get {:?}: stopped after {REDIRECTS_MAX} redirects", self.url()))
    }

    pub fn url(&self) -> String {
        let scheme = if self.tls { "https" } else { "http" };
        format!("{scheme}://{}{}", self.authority(), self.path)
    }

    fn authority(&self) -> String {
        format!("{}:{}", in_url(&self.host), self.port)
    }

    /// The target of a redirect, if it is on the same host.
    fn redirected(&self, location: &str) -> Option<Self> {
        let from = Url::parse(&self.url()).ok()?;
        let to = from.join(location).ok().filter(|to| to.host() == from.host())?;
        let tls = to.scheme() == "https";
        let port = to.port_or_known_default().filter(|_| tls || to.scheme() == "http")?;
        let mut next = self.clone();
        (next.tls, next.port, next.path) = (tls, port, to[Position::BeforePath..Position::AfterQuery].to_owned());
        if Url::parse(location).is_ok() {
            // The redirect URL names its own host.
            next.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("host"));
        }
        Some(next)
    }

    async fn ask(&self, dialer: &Dialer<'_>, answered: &AtomicBool) -> Result<Asked, String> {
        let stream = dialer.connect(&self.host, self.port).await?;
        if !self.tls {
            return self.exchange(stream, false, answered).await;
        }
        let connector = any_certificate::connector().map_err(error_text)?;
        let stream = match connector.connect(any_certificate::name(&self.host), stream).await {
            Err(error) if self.is_hook && speaks_no_tls(&error) => {
                let mut plain = Self { tls: false, ..self.clone() };
                plain.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("authorization"));
                return Ok(Asked::Redirect(Box::new(plain)));
            }
            connected => connected.map_err(error_text)?,
        };
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(any_certificate::HTTP2);
        self.exchange(stream, is_http2, answered).await
    }

    async fn exchange(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        is_http2: bool,
        answered: &AtomicBool,
    ) -> Result<Asked, String> {
        let request = self.request(is_http2)?;
        if is_http2 {
            let (mut sender, connection) =
                http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.map_err(error_text)?;
            let exchange = async { self.read(sender.send_request(request).await.map_err(error_text)?, answered).await };
            return driven(connection, exchange).await;
        }

        // The status decides, so an untidy header must not fail the probe.
        let handshake = http1::Builder::new()
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .ignore_invalid_headers_in_responses(true)
            .max_headers(HEADERS_MAX)
            .title_case_headers(true)
            .handshake(TokioIo::new(Lenient::new(stream)));
        let (mut sender, connection) = handshake.await.map_err(error_text)?;
        let exchange = async { self.read(sender.send_request(request).await.map_err(error_text)?, answered).await };
        driven(connection, exchange).await
    }

    async fn read(&self, response: Response<hyper::body::Incoming>, answered: &AtomicBool) -> Result<Asked, String> {
        let status = response.status().as_u16();
        let location = response.headers().get("location").map(|value| String::from_utf8_lossy(value.as_bytes()));
        let location = location.filter(|location| !location.is_empty());
        let location = location.filter(|_| matches!(status, 301 | 302 | 303 | 307 | 308));
        if let Some(next) = location.and_then(|location| self.redirected(&location)) {
            return Ok(Asked::Redirect(Box::new(next)));
        }
        answered.store(true, Ordering::Relaxed);
        let (mut body, mut read) = (response.into_body(), Vec::new());
        while read.len() < BODY_BYTES_MAX
            && let Some(frame) = body.frame().await
        {
            if let Ok(data) = frame.map_err(error_text)?.into_data() {
                read.extend_from_slice(&data);
            }
        }
        read.truncate(BODY_BYTES_MAX);
        Ok(Asked::Answer(Answer { status, body: String::from_utf8_lossy(&read).into_owned() }))
    }

    fn request(&self, is_http2: bool) -> Result<Request<Empty<Bytes>>, String> {
        let given = |name: &str| self.headers.iter().find(|(header, _)| header.eq_ignore_ascii_case(name));
        let host = given("host").map(|(_, host)| host.clone()).filter(|host| !host.is_empty());
        let host = host.unwrap_or_else(|| self.authority());
        let mut request = match is_http2 {
            true => Request::get(format!("https://{host}{}", self.path)),
            false => Request::get(&self.path).header("host", text(&host)?),
        };
        if !is_http2 && given("connection").is_none() {
            request = request.header("connection", "close");
        }
        let own_agent = if self.is_hook { "kube-lifecycle/1.36" } else { "kube-probe/1.36" };
        // Only the first agent is sent. An empty first value omits `User-Agent` or `Accept`.
        let agent = given("user-agent").map_or(own_agent, |(_, agent)| agent);
        if !agent.is_empty() {
            request = request.header("user-agent", text(agent)?);
        }
        if given("accept").is_none() {
            request = request.header("accept", "*/*");
        }
        let omits_accept = given("accept").is_some_and(|(_, value)| value.is_empty());

        for (name, value) in &self.headers {
            let is_omitted = omits_accept && name.eq_ignore_ascii_case("accept");
            if !is_omitted && !OWN_HEADERS.iter().any(|own| name.eq_ignore_ascii_case(own)) {
                let name = HeaderName::from_bytes(name.as_bytes()).map_err(error_text)?;
                request = request.header(name, text(value)?);
            }
        }
        request.body(Empty::new()).map_err(error_text)
    }
}

enum Asked {
    Answer(Answer),
    Redirect(Box<Target>),
}

fn speaks_no_tls(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    matches!(cause, Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)))
}

/// A header value that may contain non-ASCII characters. As in Go, it is trimmed.
fn text(value: &str) -> Result<HeaderValue, String> {
    HeaderValue::from_bytes(value.trim_ascii().as_bytes()).map_err(error_text)
}

/// Awaits an exchange while driving its connection.
async fn driven<T>(
    connection: impl Future<Output = hyper::Result<()>>,
    exchange: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let mut exchange = std::pin::pin!(exchange);
    tokio::select! {
        result = &mut exchange => result,
        // The response may be complete all the same, if the fault is in bytes that follow it.
        Err(error) = connection => exchange.await.map_err(|_| error_text(error)),
    }
}

/// Converts a probe's `path` to a request's path and query: removes any host and fragment, and escapes characters that
/// are not allowed. As with Go's `url.Parse`, a value with an invalid escape is taken literally as a path.
pub(super) fn request_target(given: &str) -> String {
    let bytes = given.as_bytes();
    let is_escape =
        |at: usize| bytes[at + 1..].first_chunk::<2>().is_some_and(|two| two.iter().all(u8::is_ascii_hexdigit));
    let is_scheme = |of: &str| !of.is_empty() && of.bytes().all(|letter| letter.is_ascii_alphanumeric());
    let query_at = given.find(['?', '#']).unwrap_or(given.len());
    let is_raw = (0..query_at).any(|at| bytes[at] == b'%' && !is_escape(at)) || bytes.iter().any(u8::is_ascii_control);
    let text = if is_raw { given } else { given.split('#').next().unwrap_or_default() };
    let text = match text.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) {
        Some((_, rest)) if !is_raw => rest.find(['/', '?']).map_or("", |at| &rest[at..]),
        _ if !is_raw && text.starts_with("//") => text[2..].find(['/', '?']).map_or("", |at| &text[2 + at..]),
        _ => text,
    };

    let slash = if text.starts_with('/') { "" } else { "/" };
    format!("{slash}{}", utf8_percent_encode(text, if is_raw { ESCAPED_IF_RAW } else { ESCAPED }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_encoded_as_in_go() {
        for (given, asked) in [
            ("", "/"),
            ("healthz", "/healthz"),
            ("/healthz?deep=1&x=%20#top", "/healthz?deep=1&x=%20"),
            ("?x=1", "/?x=1"),
            ("/a b/\u{e9}", "/a%20b/%C3%A9"),
            ("/a%2Fb/../c", "/a%2Fb/../c"),
            ("/100%?x#y", "/100%25%3Fx%23y"),
            ("http://elsewhere:1/up?a", "/up?a"),
            ("//elsewhere/up", "/up"),
            ("/a/http://b", "/a/http://b"),
            ("/{x}|\"<>^`\\", "/%7Bx%7D%7C%22%3C%3E%5E%60%5C"),
        ] {
            assert_eq!(request_target(given), asked, "{given}");
        }
    }

    #[test]
    fn only_same_host_redirects_are_followed() {
        let headers = vec![("Host".to_owned(), "me".to_owned()), ("X".to_owned(), "y".to_owned())];
        let from =
            Target { tls: false, host: "fd00::1".into(), port: 80, path: "/a/b".into(), headers, is_hook: false };
        let to = |location: &str| {
            let next = from.redirected(location)?;
            Some((next.url(), next.headers.len()))
        };
        assert_eq!(to("c?d#e"), Some(("http://[fd00::1]:80/a/c?d".into(), 2)));
        assert_eq!(to("https://[fd00::1]:8443/"), Some(("https://[fd00::1]:8443/".into(), 1)));
        assert_eq!(to("http://me/"), None);
        assert_eq!(to("ftp://[fd00::1]/"), None);
    }

    #[test]
    fn headers_are_sent_as_go_sends_them() {
        let headers = [("host", ""), ("Accept", ""), ("Content-Length", "9"), ("X-City", " Z\u{fc}rich\t")];
        let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
        let target = Target { tls: false, host: "h".into(), port: 8, path: "/".into(), headers, is_hook: false };
        let request = target.request(false).unwrap();
        let sent = |name: &str| {
            request.headers().get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
        };
        assert_eq!(
            ["host", "accept", "content-length", "x-city", "user-agent", "connection"].map(sent),
            [Some("h:8"), None, None, Some("Z\u{fc}rich"), Some("kube-probe/1.36"), Some("close")]
                .map(|of| of.map(str::to_owned))
        );
        let request = target.request(true).unwrap();
        assert_eq!((request.uri().to_string(), request.headers().contains_key("host")), ("https://h:8/".into(), false));
    }

    #[test]
    fn first_value_decides_about_accept_and_user_agent() {
        for (name, given, sent) in [
            ("accept", ["", "a"], &[][..]),
            ("accept", ["a", ""], &["a", ""]),
            ("user-agent", ["", "a"], &[]),
            ("user-agent", ["a", "b"], &["a"]),
        ] {
            let headers = given.map(|value| (name.to_owned(), value.to_owned())).to_vec();
            let target = Target { tls: false, host: "h".into(), port: 8, path: "/".into(), headers, is_hook: false };

            let request = target.request(false).unwrap();

            assert_eq!(Vec::from_iter(request.headers().get_all(name)), sent, "{name}: {given:?}");
        }
    }

    /// The status that a probe sees if the server answers before it has been asked, and with a byte too many.
    async fn status_of(head: &str) -> Option<u16> {
        let target =
            Target { tls: false, host: "h".into(), port: 8, path: "/".into(), headers: vec![], is_hook: false };
        let (client, mut server) = tokio::io::duplex(1 << 20);
        let answer = format!("{head}\r\nContent-Length: 2\r\n\r\nok\n");
        tokio::io::AsyncWriteExt::write_all(&mut server, answer.as_bytes()).await.unwrap();

        match target.exchange(client, false, &AtomicBool::new(false)).await {
            Ok(Asked::Answer(answer)) if answer.body == "ok" => Some(answer.status),
            _ => None,
        }
    }

    #[tokio::test]
    async fn untidy_header_does_not_hide_the_status() {
        let many = ["Set-Cookie: a=1"; 2_000].join("\r\n");
        let long = format!("X-Long: {}", "a".repeat(100_000));
        for headers in ["Content-Type : text/plain", "X: a;\r\n b", "My Header: 1", &many, &long] {
            assert_eq!(status_of(&format!("HTTP/1.1 200 OK\r\n{headers}")).await, Some(200), "{headers:.40}");
        }
    }

    #[tokio::test]
    async fn status_line_is_read_as_in_go() {
        for line in ["HTTP/1.0 503", "HTTP/1.1  503  Busy ", "HTTP/2.0 503 Busy", "HTTP/1.1 503 \u{1b}[31mBusy"] {
            assert_eq!(status_of(line).await, Some(503), "{line}");
        }
        for line in ["200 OK", "HTTP/1.1 OK", "HTTP/1.1 2000", "SSH-2.0 200", ""] {
            assert_eq!(status_of(line).await, None, "{line}");
        }
    }
}
