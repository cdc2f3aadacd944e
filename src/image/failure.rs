//! Why a registry does not give what it was asked for, in words, and when to ask it again.
//!
//! Pure but for reading an answer to its end. Must never call something missing that a registry may have: one that is out of order says
//! nothing of what it has. Called by `access`, `remote` and `referrers`.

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

/// Why an attempt came to nothing.
#[derive(Debug)]
pub(super) enum Failure {
    /// No registry can help.
    Here(ImageError),
    /// Another registry may do better, or the same one when so much time has passed. `None`: not this one.
    There { why: String, again: Option<Duration> },
}

impl Failure {
    pub(super) fn there(why: impl ToString) -> Self {
        Failure::There { why: why.to_string(), again: None }
    }

    /// Something that passes, as a rule.
    pub(super) fn passing(why: impl ToString) -> Self {
        Failure::There { why: why.to_string(), again: Some(Duration::ZERO) }
    }

    /// The same of a registry that may have said how long it wants to be left alone.
    pub(super) fn until(why: &str, headers: &HeaderMap) -> Self {
        let wait = wait(headers, Timestamp::now());
        let said = if wait.is_zero() { String::new() } else { format!(": ask again in {} s", wait.as_secs()) };
        Failure::There { why: format!("{why}{said}"), again: Some(wait) }
    }
}

impl From<ImageError> for Failure {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::Damaged { .. } | ImageError::Unsupported(_) => Failure::there(error),
            error => Failure::Here(error),
        }
    }
}

/// A connection that came to nothing, or broke.
impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        match error.is_builder() {
            true => Failure::there(root_cause(&error)),
            false => Failure::passing(root_cause(&error)),
        }
    }
}

impl From<SendError> for Failure {
    fn from(error: SendError) -> Self {
        match error {
            SendError::Http(error) => error.into(),
            SendError::Redirect(why) => Failure::there(why),
        }
    }
}

/// What a registry says is wrong, by <https://github.com/opencontainers/distribution-spec/blob/main/spec.md#error-codes>.
#[derive(Deserialize)]
struct Complaints {
    errors: Vec<Complaint>,
}

#[derive(Deserialize)]
struct Complaint {
    /// One of the specification's, or of the registry's own.
    code: String,
    #[serde(default)]
    message: String,
}

/// What an answer means that gives nothing. `Err`: the registry does not let us in; what it says of that, which is little.
pub(super) fn judge(status: StatusCode, headers: &HeaderMap, text: &[u8]) -> Result<Failure, String> {
    const NOTHING: &str = "it has no such image";
    const ENOUGH: &str = "it allows no more pulls for now";
    let error = serde_json::from_slice::<Complaints>(text).ok().and_then(|all| all.errors.into_iter().next());
    let said = error.as_ref().map(|error| first_line(&error.message)).unwrap_or_default();
    let code = error.as_ref().map(|error| &*error.code);
    let answers = || {
        // Pages for people say less than the number.
        let words = Some(first_line(&String::from_utf8_lossy(text))).filter(|line| !line.starts_with(['<', '{']));
        let words = words.filter(|line| !line.is_empty());
        let words = words.unwrap_or_else(|| status.canonical_reason().unwrap_or_default().to_owned());
        format!("it answers {} {words}", status.as_u16()).trim_end().to_owned()
    };
    Ok(match (status.as_u16(), code) {
        (401, _) => return Err(String::new()),
        (429, _) | (_, Some("TOOMANYREQUESTS")) => Failure::until(ENOUGH, headers),
        (408 | 500.., _) => Failure::until(&answers(), headers),
        (403, _) | (_, Some("UNAUTHORIZED" | "DENIED")) => return Err(said),
        (404, None)
        | (_, Some("MANIFEST_UNKNOWN" | "NAME_UNKNOWN" | "NOT_FOUND" | "BLOB_UNKNOWN" | "MANIFEST_BLOB_UNKNOWN")) => {
            Failure::there(NOTHING)
        }
        // Some have a code and no words for it.
        (_, Some(code)) if said.is_empty() => Failure::there(format!("it refuses: {code}")),
        (_, Some(_)) => Failure::there(said),
        (_, None) => Failure::there(answers()),
    })
}

/// How long a registry wants to be left alone (RFC 9110, 10.2.3): some seconds, or up to a moment by its own clock.
fn wait(headers: &HeaderMap, now: Timestamp) -> Duration {
    let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok()).map(str::trim);
    let Some(after) = text(RETRY_AFTER).filter(|after| !after.is_empty()) else { return Duration::ZERO };
    if after.bytes().all(|byte| byte.is_ascii_digit()) {
        return Duration::from_secs(after.parse().unwrap_or(u64::MAX));
    }
    let now = text(DATE).and_then(moment).unwrap_or(now);
    moment(after).and_then(|at| Duration::try_from(at.duration_since(now)).ok()).unwrap_or_default()
}

/// A date in any of the forms that HTTP has had (RFC 9110, 5.6.7).
fn moment(text: &str) -> Option<Timestamp> {
    let older = |form: &&str| {
        let at = strtime::parse(form, text).ok()?.to_datetime().ok()?;
        Some(at.to_zoned(TimeZone::UTC).ok()?.timestamp())
    };
    let usual = rfc2822::DateTimeParser::new().parse_timestamp(text).ok();
    usual.or_else(|| ["%A, %d-%b-%y %H:%M:%S GMT", "%a %b %e %H:%M:%S %Y"].iter().find_map(older))
}

/// All of a small answer, of no more bytes than this.
pub(super) async fn body(mut answer: Response, most: u64) -> Result<Vec<u8>, Failure> {
    let mut all = vec![];
    while let Some(piece) = answer.chunk().await? {
        all.extend_from_slice(&piece);
        if all.len() as u64 > most {
            return Err(Failure::there(format!("its answer has more than {most} bytes")));
        }
    }
    Ok(all)
}

/// What a registry does not have, or does not know of, is not there; one that is out of order may have it.
pub(super) fn if_any<T>(asked: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match asked {
        Ok(found) => Ok(Some(found)),
        Err(Failure::There { again: None, .. }) => Ok(None),
        Err(failure) => Err(failure),
    }
}

pub(super) fn first_line(text: &str) -> String {
    text.lines().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default().chars().take(200).collect()
}

/// What all that wraps it says less clearly.
pub(super) fn root_cause(error: &(dyn Error + 'static)) -> String {
    let cause = first_line(&errors::root_cause(error).to_string());
    match cause.contains("InvalidContentType") {
        true => "it does not speak TLS: if that is right, give it an endpoint of http:// in registries.yaml".to_owned(),
        false => cause,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(all: &[(HeaderName, &str)]) -> HeaderMap {
        all.iter().map(|(name, value)| (name.clone(), value.parse().expect("ASCII"))).collect()
    }

    #[test]
    fn a_registry_says_in_seconds_or_by_a_date_how_long_it_wants_to_be_left_alone() {
        let now = Timestamp::from_second(784_111_777).expect("a time");
        for (after, seconds) in [
            ("120", 120),
            (" 0 ", 0),
            ("99999999999999999999999", u64::MAX),
            ("Sun, 06 Nov 1994 08:50:37 GMT", 60),
            ("Sunday, 06-Nov-94 08:50:37 GMT", 60),
            ("Sun Nov  6 08:50:37 1994", 60),
            // Over already.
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
    fn an_answer_says_whether_to_ask_again_and_why_there_is_nothing() {
        let error =
            |code: &str, message: &str| format!(r#"{{"errors": [{{"code": "{code}", "message": "{message}"}}]}}"#);
        let none = String::new;
        for (status, after, text, why, again) in [
            (429, "", none(), "it allows no more pulls for now", Some(0)),
            (429, "7", none(), "it allows no more pulls for now: ask again in 7 s", Some(7)),
            (400, "", error("TOOMANYREQUESTS", "enough"), "it allows no more pulls for now", Some(0)),
            (503, "9", "busy\n<html>".into(), "it answers 503 busy: ask again in 9 s", Some(9)),
            (502, "", "<html><body>".into(), "it answers 502 Bad Gateway", Some(0)),
            (500, "", error("UNKNOWN", "unknown error"), "it answers 500 Internal Server Error", Some(0)),
            (404, "", error("MANIFEST_UNKNOWN", "no"), "it has no such image", None),
            (404, "", none(), "it has no such image", None),
            (400, "", error("NAME_INVALID", "no upper case"), "no upper case", None),
            (400, "", error("ARTIFACT_LOCKED", ""), "it refuses: ARTIFACT_LOCKED", None),
            (416, "", none(), "it answers 416 Range Not Satisfiable", None),
        ] {
            let status = StatusCode::from_u16(status).expect("a status");
            let Ok(Failure::There { why: said, again: wait }) =
                judge(status, &headers(&[(RETRY_AFTER, after)]), text.as_bytes())
            else {
                panic!("{status}: {text}")
            };
            assert_eq!((&*said, wait.map(|wait| wait.as_secs())), (why, again));
        }
        for (status, text, said) in [
            (401, error("UNAUTHORIZED", "authentication required"), ""),
            (403, error("DENIED", "ask the owner"), "ask the owner"),
            (404, error("DENIED", "ask the owner"), "ask the owner"),
            (403, "<html>".into(), ""),
        ] {
            let status = StatusCode::from_u16(status).expect("a status");
            assert!(judge(status, &HeaderMap::new(), text.as_bytes()).is_err_and(|why| why == said), "{text}");
        }
    }
}
