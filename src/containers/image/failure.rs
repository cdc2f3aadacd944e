//! Classifies a failed registry request: its kind, the message for the user, and whether and when to retry.
//!
//! Does no I/O. A server error is never reported as a missing image, because the registry may still have it. Called by
//! `access`, `remote`, `download` and `referrers`.

use std::error::Error;
use std::io;
use std::time::Duration;

use jiff::fmt::{rfc2822, strtime};
use jiff::{Timestamp, tz::TimeZone};
use oci_spec::image::Digest;
use phalanx_sys::errors;
use reqwest::StatusCode;
use reqwest::header::{DATE, HeaderMap, HeaderName, RETRY_AFTER};
use rustls::{CertificateError, InvalidMessage};
use serde::Deserialize;

use super::{Credentials, IDENTITY_TOKEN, ImageError, REGISTRY_TOKEN};

/// Why a pull failed. "Registry" includes its token server and its storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PullFailure {
    /// The registry has no image with this name.
    NotFound,
    /// The registry denies access. Many also answer so for an image that does not exist.
    Denied,
    /// The registry's rate limit is exceeded.
    RateLimit,
    /// The registry returns a server error.
    Outage,
    /// The registry cannot be reached, or stays silent.
    Unreachable,
    /// The registry's certificate is not accepted.
    Certificate,
    /// The registry does not use TLS.
    WithoutTls,
    /// The image's index has no entry for this machine.
    WrongPlatform,
}

/// The reason why an attempt failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// A local error, which no other registry can fix.
    Local(ImageError),
    /// A registry error, so another registry may succeed.
    Registry(Fault),
}

#[derive(Debug)]
pub(super) struct Fault {
    /// `None` if the cause is unknown.
    pub kind: Option<PullFailure>,
    /// Names the host of the request that failed. `None` stands for the registry.
    pub host: Option<String>,
    pub why: String,
    /// The delay after which the request may be retried, or `None` if the failure is permanent.
    pub again: Option<Duration>,
}

/// What a registry has rejected.
#[derive(Clone, Copy)]
pub(super) enum Refusal {
    /// The credentials themselves.
    Login,
    /// Access to the repository.
    Access,
    /// An anonymous request, without asking for credentials.
    Unchallenged,
}

impl Failure {
    fn new(kind: Option<PullFailure>, why: impl ToString, again: Option<Duration>) -> Self {
        Failure::Registry(Fault { kind, host: None, why: why.to_string(), again })
    }

    pub(super) fn permanent(why: impl ToString) -> Self {
        Self::new(None, why, None)
    }

    /// Creates a failure that is usually transient.
    pub(super) fn transient(why: impl ToString) -> Self {
        Self::new(None, why, Some(Duration::ZERO))
    }

    /// Creates a transient failure that honors the `Retry-After` header.
    fn until(kind: PullFailure, why: &str, headers: &HeaderMap) -> Self {
        let wait = wait(headers, Timestamp::now());
        let detail = if wait.is_zero() { String::new() } else { format!(": retry in {} s", wait.as_secs()) };
        Self::new(Some(kind), format!("{why}{detail}"), Some(wait))
    }

    /// Explains a rejection. Registries do not reveal to unauthorized clients whether an image exists.
    pub(super) fn denied(login: Option<&Credentials>, refusal: Refusal, detail: &str) -> Self {
        let no_access = |whom: &str| {
            format!("no such image, or {whom} has no access to it: check the name, or use a pull secret with access")
        };
        let rejected = |what: &str| format!("the {what} was rejected: use a pull secret with a valid one");

        let why = match (login.map(|login| login.username.as_str()), refusal) {
            (None, _) => "no such image, or it is private: check the name, or add a pull secret".to_owned(),
            (Some(_), Refusal::Unchallenged) => {
                "no such image, or it is private: the registry did not ask for a login, so none was sent".to_owned()
            }
            (Some(IDENTITY_TOKEN | REGISTRY_TOKEN), Refusal::Login) => rejected("token"),
            (Some(IDENTITY_TOKEN | REGISTRY_TOKEN), Refusal::Access) => no_access("this token"),
            (Some(name), Refusal::Login) => rejected(&format!("password of {name}")),
            (Some(name), Refusal::Access) => no_access(name),
        };
        let why = if detail.is_empty() { why } else { format!("{why} (registry message: {detail})") };
        Self::new(Some(PullFailure::Denied), why, None)
    }

    /// Names the host that failed, unless one is already named.
    pub(super) fn at(self, host: String) -> Self {
        self.changed(|fault| fault.host = fault.host.take().or(Some(host)))
    }

    /// Adapts the failure to a request for a part of an image. If that is missing, the image's name is still right.
    pub(super) fn of_part(self, digest: &Digest) -> Self {
        self.changed(|fault| {
            if fault.kind.take_if(|kind| *kind == PullFailure::NotFound).is_some() {
                fault.why = format!("the image is incomplete: its part {digest} is missing");
            }
        })
    }

    /// Makes the failure permanent.
    pub(super) fn given_up(self) -> Self {
        self.changed(|fault| fault.again = None)
    }

    pub(super) fn kind(&self) -> Option<PullFailure> {
        match self {
            Failure::Local(_) => None,
            Failure::Registry(fault) => fault.kind,
        }
    }

    /// Returns the delay after which the request may be retried, if it may.
    pub(super) fn again(&self) -> Option<Duration> {
        match self {
            Failure::Local(_) => None,
            Failure::Registry(fault) => fault.again,
        }
    }

    fn changed(mut self, change: impl FnOnce(&mut Fault)) -> Self {
        if let Failure::Registry(fault) = &mut self {
            change(fault);
        }
        self
    }
}

impl From<ImageError> for Failure {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::Damaged { .. } | ImageError::Unsupported(_) => Failure::permanent(error),
            ImageError::WrongPlatform(why) => Failure::new(Some(PullFailure::WrongPlatform), why, None),
            error => Failure::Local(error),
        }
    }
}

/// A connection that failed or was interrupted.
impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        const TRUST: &str = "to trust its CA, set configs.HOST.tls.ca_file in the node's images/registries.yaml";
        const PLAIN: &str = "it does not use TLS: if that is intended, give it an http:// endpoint in registries.yaml";

        let why = root_cause(&error);
        if error.is_builder() {
            return Failure::permanent(why);
        }

        let (kind, why) = match tls_error(&error) {
            // The signature is bad if a trusted CA has the issuer's name but another key.
            Some(rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            )) => (Some(PullFailure::Certificate), format!("{why}: {TRUST}")),
            Some(rustls::Error::InvalidCertificate(_)) => (Some(PullFailure::Certificate), why),
            Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
                (Some(PullFailure::WithoutTls), PLAIN.to_owned())
            }
            None if error.is_connect() || error.is_timeout() => (Some(PullFailure::Unreachable), why),
            _ => (None, why),
        };
        Failure::new(kind, why, Some(Duration::ZERO))
    }
}

/// Finds a TLS error among the sources of an error.
fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    // The `source` of an I/O error skips the error that it wraps.
    let below = |error: &&'a (dyn Error + 'static)| match (*error).downcast_ref::<io::Error>() {
        Some(wrapper) => wrapper.get_ref().map(|inner| inner as &(dyn Error + 'static)),
        None => (*error).source(),
    };
    std::iter::successors(Some(error), below).find_map(|error| error.downcast_ref())
}

/// A registry's error response; see
/// <https://github.com/opencontainers/distribution-spec/blob/main/spec.md#error-codes>.
#[derive(Deserialize)]
struct ErrorResponse {
    errors: Vec<ErrorEntry>,
}

#[derive(Deserialize)]
struct ErrorEntry {
    /// A code from the specification, or a registry-specific one.
    code: String,
    #[serde(default)]
    message: String,
}

/// Classifies an unsuccessful response. Returns `Err` with the registry's message, which may be empty, if access was
/// denied.
pub(super) fn classify(status: StatusCode, headers: &HeaderMap, text: &[u8]) -> Result<Failure, String> {
    const NO_SUCH_IMAGE: &str = "no such image";
    const RATE_LIMITED: &str = "the pull rate limit is exceeded";
    let error = serde_json::from_slice::<ErrorResponse>(text).ok().and_then(|all| all.errors.into_iter().next());
    let detail = error.as_ref().map(|error| first_line(&error.message)).unwrap_or_default();
    let code = error.as_ref().map(|error| &*error.code);

    Ok(match (status.as_u16(), code) {
        (401, _) => return Err(String::new()),
        (429, _) | (_, Some("TOOMANYREQUESTS")) => Failure::until(PullFailure::RateLimit, RATE_LIMITED, headers),
        (408 | 500.., _) => Failure::until(PullFailure::Outage, &returned(status, text), headers),
        (403, _) | (_, Some("UNAUTHORIZED" | "DENIED")) => return Err(detail),
        (404, None)
        | (_, Some("MANIFEST_UNKNOWN" | "NAME_UNKNOWN" | "NOT_FOUND" | "BLOB_UNKNOWN" | "MANIFEST_BLOB_UNKNOWN")) => {
            Failure::new(Some(PullFailure::NotFound), NO_SUCH_IMAGE, None)
        }
        // Some registries send a code without a message.
        (_, Some(code)) if detail.is_empty() => Failure::permanent(format!("it returned the error {code}")),
        (_, Some(_)) => Failure::permanent(detail),
        (_, None) => Failure::permanent(returned(status, text)),
    })
}

/// Describes a response by its status and the start of its body.
pub(super) fn returned(status: StatusCode, text: &[u8]) -> String {
    // An HTML or JSON body is less useful than the status text.
    let words = first_line(&String::from_utf8_lossy(text));
    let is_useful = !words.is_empty() && !words.starts_with(['<', '{']);
    let words = if is_useful { &words } else { status.canonical_reason().unwrap_or_default() };
    format!("it returned {} {words}", status.as_u16()).trim_end().to_owned()
}

/// Parses `Retry-After` (RFC 9110, 10.2.3): a number of seconds, or a date on the registry's own clock.
fn wait(headers: &HeaderMap, now: Timestamp) -> Duration {
    let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok()).map(str::trim);
    let Some(after) = text(RETRY_AFTER).filter(|after| !after.is_empty()) else { return Duration::ZERO };
    if after.bytes().all(|byte| byte.is_ascii_digit()) {
        return Duration::from_secs(after.parse().unwrap_or(u64::MAX));
    }
    let now = text(DATE).and_then(moment).unwrap_or(now);
    moment(after).and_then(|at| Duration::try_from(at.duration_since(now)).ok()).unwrap_or_default()
}

/// Parses a date in any of the HTTP formats (RFC 9110, 5.6.7).
fn moment(text: &str) -> Option<Timestamp> {
    let older = |form: &&str| {
        let at = strtime::parse(form, text).ok()?.to_datetime().ok()?;
        Some(at.to_zoned(TimeZone::UTC).ok()?.timestamp())
    };
    let usual = rfc2822::DateTimeParser::new().parse_timestamp(text).ok();
    usual.or_else(|| ["%A, %d-%b-%y %H:%M:%S GMT", "%a %b %e %H:%M:%S %Y"].iter().find_map(older))
}

/// Maps a permanent registry failure to `None`. A transient failure stays an error, because the registry may have the
/// object.
pub(super) fn if_any<T>(asked: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match asked {
        Ok(found) => Ok(Some(found)),
        Err(Failure::Registry(Fault { again: None, .. })) => Ok(None),
        Err(failure) => Err(failure),
    }
}

pub(super) fn first_line(text: &str) -> String {
    text.lines().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default().chars().take(200).collect()
}

/// Returns the innermost error's message, which is clearer than those of its wrappers.
pub(super) fn root_cause(error: &(dyn Error + 'static)) -> String {
    first_line(&errors::root_cause(error).to_string())
}

/// Removes the query of each URL in a message, because it may be signed.
pub(super) fn without_queries(mut text: &str) -> String {
    let mut kept = String::new();
    while let Some(at) = text.find('?') {
        let (before, rest) = text.split_at(at);
        let end = rest.find(|c: char| c.is_whitespace() || matches!(c, '"' | '`')).unwrap_or(rest.len());
        let (query, after) = rest.split_at(end);

        kept.push_str(before);
        if !query.contains('=') {
            kept.push_str(query);
        }
        text = after;
    }
    kept + text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(all: &[(HeaderName, &str)]) -> HeaderMap {
        all.iter().map(|(name, value)| (name.clone(), value.parse().expect("ASCII"))).collect()
    }

    #[test]
    fn retry_after_is_parsed_as_seconds_or_date() {
        let now = Timestamp::from_second(784_111_777).expect("a time");
        for (after, seconds) in [
            ("120", 120),
            (" 0 ", 0),
            ("99999999999999999999999", u64::MAX),
            ("Sun, 06 Nov 1994 08:50:37 GMT", 60),
            ("Sunday, 06-Nov-94 08:50:37 GMT", 60),
            ("Sun Nov  6 08:50:37 1994", 60),
            // In the past.
            ("Sun, 06 Nov 1994 08:40:37 GMT", 0),
            ("-5", 0),
            ("1.5", 0),
            ("soon", 0),
            ("", 0),
        ] {
            assert_eq!(wait(&headers(&[(RETRY_AFTER, after)]), now).as_secs(), seconds, "{after}");
        }
        let by_its_clock = [(RETRY_AFTER, "Sun, 06 Nov 1994 08:50:37 GMT"), (DATE, "Sun, 06 Nov 1994 08:50:07 GMT")];
        assert_eq!(wait(&headers(&by_its_clock), now).as_secs(), 30);
        assert_eq!(wait(&HeaderMap::new(), now), Duration::ZERO);
    }

    #[test]
    fn a_message_loses_its_queries_and_keeps_its_questions() {
        let message = r#"Get "https://s.example/a?sig=1&b=2": EOF; is this a registry? /b?sig=2"#;
        assert_eq!(without_queries(message), r#"Get "https://s.example/a": EOF; is this a registry? /b"#);
    }

    #[test]
    fn response_determines_retryability_and_failure_reason() {
        let error =
            |code: &str, message: &str| format!(r#"{{"errors": [{{"code": "{code}", "message": "{message}"}}]}}"#);
        let none = String::new;
        for (status, after, text, why, again) in [
            (429, "", none(), "the pull rate limit is exceeded", Some(0)),
            (429, "7", none(), "the pull rate limit is exceeded: retry in 7 s", Some(7)),
            (400, "", error("TOOMANYREQUESTS", "enough"), "the pull rate limit is exceeded", Some(0)),
            (503, "9", "busy\n<html>".into(), "it returned 503 busy: retry in 9 s", Some(9)),
            (502, "", "<html><body>".into(), "it returned 502 Bad Gateway", Some(0)),
            (500, "", error("UNKNOWN", "unknown error"), "it returned 500 Internal Server Error", Some(0)),
            (404, "", error("MANIFEST_UNKNOWN", "no"), "no such image", None),
            (404, "", none(), "no such image", None),
            (400, "", error("NAME_INVALID", "no upper case"), "no upper case", None),
            (400, "", error("ARTIFACT_LOCKED", ""), "it returned the error ARTIFACT_LOCKED", None),
            (416, "", none(), "it returned 416 Range Not Satisfiable", None),
        ] {
            let status = StatusCode::from_u16(status).expect("a status");
            let Ok(Failure::Registry(Fault { why: detail, again: wait, .. })) =
                classify(status, &headers(&[(RETRY_AFTER, after)]), text.as_bytes())
            else {
                panic!("{status}: {text}")
            };
            assert_eq!((&*detail, wait.map(|wait| wait.as_secs())), (why, again));
        }
        for (status, text, detail) in [
            (401, error("UNAUTHORIZED", "authentication required"), ""),
            (403, error("DENIED", "ask the owner"), "ask the owner"),
            (404, error("DENIED", "ask the owner"), "ask the owner"),
            (403, "<html>".into(), ""),
        ] {
            let status = StatusCode::from_u16(status).expect("a status");
            assert!(classify(status, &HeaderMap::new(), text.as_bytes()).is_err_and(|why| why == detail), "{text}");
        }
    }
}
