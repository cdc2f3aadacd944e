//! Classifies a failed registry request: the message for the user, and whether and when to retry.
//!
//! The only I/O is reading a response body. A server error is never reported as a missing image, because the registry
//! may still have it. Called by `access`, `remote` and `referrers`.

use std::error::Error;
use std::time::Duration;

use jiff::fmt::{rfc2822, strtime};
use jiff::{Timestamp, tz::TimeZone};
use phalanx_sys::errors;
use reqwest::header::{DATE, HeaderMap, HeaderName, RETRY_AFTER};
use reqwest::{Response, StatusCode};
use serde::Deserialize;

use super::ImageError;
use super::redirects::SendError;

/// The reason why an attempt failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// A local error, which no other registry can fix.
    Local(ImageError),
    /// A registry error, so another registry may succeed. `again` is the delay after which this one may be retried, or
    /// `None` if the failure is permanent.
    Registry { why: String, again: Option<Duration> },
}

impl Failure {
    pub(super) fn permanent(why: impl ToString) -> Self {
        Failure::Registry { why: why.to_string(), again: None }
    }

    /// Creates a failure that is usually transient.
    pub(super) fn transient(why: impl ToString) -> Self {
        Failure::Registry { why: why.to_string(), again: Some(Duration::ZERO) }
    }

    /// Creates a transient failure that honors the `Retry-After` header.
    pub(super) fn until(why: &str, headers: &HeaderMap) -> Self {
        let wait = wait(headers, Timestamp::now());
        let detail = if wait.is_zero() { String::new() } else { format!(": retry in {} s", wait.as_secs()) };
        Failure::Registry { why: format!("{why}{detail}"), again: Some(wait) }
    }
}

impl From<ImageError> for Failure {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::Damaged { .. } | ImageError::Unsupported(_) => Failure::permanent(error),
            error => Failure::Local(error),
        }
    }
}

/// A connection that failed or was interrupted.
impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        match error.is_builder() {
            true => Failure::permanent(root_cause(&error)),
            false => Failure::transient(root_cause(&error)),
        }
    }
}

impl From<SendError> for Failure {
    fn from(error: SendError) -> Self {
        match error {
            SendError::Http(error) => error.into(),
            SendError::Redirect(why) => Failure::permanent(why),
        }
    }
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
    let answers = || {
        // An HTML or JSON body is less useful than the status text.
        let words = Some(first_line(&String::from_utf8_lossy(text))).filter(|line| !line.starts_with(['<', '{']));
        let words = words.filter(|line| !line.is_empty());
        let words = words.unwrap_or_else(|| status.canonical_reason().unwrap_or_default().to_owned());
        format!("it returned {} {words}", status.as_u16()).trim_end().to_owned()
    };
    Ok(match (status.as_u16(), code) {
        (401, _) => return Err(String::new()),
        (429, _) | (_, Some("TOOMANYREQUESTS")) => Failure::until(RATE_LIMITED, headers),
        (408 | 500.., _) => Failure::until(&answers(), headers),
        (403, _) | (_, Some("UNAUTHORIZED" | "DENIED")) => return Err(detail),
        (404, None)
        | (_, Some("MANIFEST_UNKNOWN" | "NAME_UNKNOWN" | "NOT_FOUND" | "BLOB_UNKNOWN" | "MANIFEST_BLOB_UNKNOWN")) => {
            Failure::permanent(NO_SUCH_IMAGE)
        }
        // Some registries send a code without a message.
        (_, Some(code)) if detail.is_empty() => Failure::permanent(format!("it returned the error {code}")),
        (_, Some(_)) => Failure::permanent(detail),
        (_, None) => Failure::permanent(answers()),
    })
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

/// Reads a whole response body of at most `most` bytes.
pub(super) async fn body(mut answer: Response, most: u64) -> Result<Vec<u8>, Failure> {
    let mut all = vec![];
    while let Some(piece) = answer.chunk().await? {
        all.extend_from_slice(&piece);
        if all.len() as u64 > most {
            return Err(Failure::permanent(format!("its response is larger than {most} bytes")));
        }
    }
    Ok(all)
}

/// Maps a permanent registry failure to `None`. A transient failure stays an error, because the registry may have the
/// object.
pub(super) fn if_any<T>(asked: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match asked {
        Ok(found) => Ok(Some(found)),
        Err(Failure::Registry { again: None, .. }) => Ok(None),
        Err(failure) => Err(failure),
    }
}

pub(super) fn first_line(text: &str) -> String {
    text.lines().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default().chars().take(200).collect()
}

/// Returns the innermost error's message, which is clearer than those of its wrappers.
pub(super) fn root_cause(error: &(dyn Error + 'static)) -> String {
    let cause = first_line(&errors::root_cause(error).to_string());
    if cause.contains("InvalidContentType") {
        return "it does not use TLS: if that is intended, give it an http:// endpoint in registries.yaml".to_owned();
    }
    // The signature is bad if a trusted CA has the issuer's name but another key.
    if cause.contains("certificate: UnknownIssuer") || cause.contains("certificate: BadSignature") {
        return format!("{cause}: to trust its CA, set configs.HOST.tls.ca_file in the node's images/registries.yaml");
    }
    cause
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
            let Ok(Failure::Registry { why: detail, again: wait }) =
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
