//! Builds HTTP responses.

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use serde_json::Value;

use super::negotiate::Encoding;
use phalanx_api::{Status, stored, to_text};

pub const JSON: &str = "application/json";
pub const TEXT: &str = "text/plain; charset=utf-8";

/// A body of a media type.
pub fn of(code: u16, media_type: &'static str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}

/// A value, as JSON or YAML.
pub fn value(code: u16, encoding: Encoding, value: &Value) -> Response {
    let encoded = match encoding {
        Encoding::Json => to_text(value).map_err(|e| e.to_string()),
        Encoding::Yaml => serde_saphyr::to_string(value).map(String::into_bytes).map_err(|e| e.to_string()),
    };
    match encoded {
        Ok(mut body) => {
            if encoding == Encoding::Json {
                body.push(b'\n');
                of(code, JSON, body)
            } else {
                of(code, "application/yaml", body)
            }
        }
        Err(error) => status(&Status::internal(error)),
    }
}

/// Sends an object that was just written, as JSON. Returns `None` if the stored text must be decoded first.
pub fn stored(code: u16, text: &[u8], revision: u64) -> Option<Response> {
    /// Space for the revision field and the final newline.
    const MORE_BYTES: usize = 48;
    let mut body = Vec::with_capacity(text.len() + MORE_BYTES);
    stored::Canonical::of_encoded(text)?.write(revision, false, &mut body);
    body.push(b'\n');
    Some(of(code, JSON, body))
}

/// A `metav1.Status`, with `Retry-After` where it has one.
pub fn status(status: &Status) -> Response {
    let body = serde_json::to_vec(status).unwrap_or_default();
    let mut response = of(status.http_code(), JSON, body);
    if let Some(seconds) = status.retry_after_seconds() {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// The Kubernetes response for an unknown path.
pub fn page_not_found() -> Response {
    of(404, TEXT, "404 page not found\n")
}

/// Total characters in a response's warnings. The same as in Kubernetes; clients may not accept more.
const WARNINGS_LEN_MAX: usize = 4096;
/// The length to which each warning is cut if the total is exceeded.
const WARNING_LEN_MAX: usize = 256;

/// Adds `Warning` headers (RFC 7234, code 299: miscellaneous persistent warning).
pub fn warn(mut response: Response, warnings: &[String]) -> Response {
    let length = |warning: &String| warning.chars().count();
    let is_long = warnings.iter().map(length).sum::<usize>() > WARNINGS_LEN_MAX;
    let (most, mut room) = (if is_long { WARNING_LEN_MAX } else { usize::MAX }, WARNINGS_LEN_MAX);
    for warning in warnings {
        if room == 0 {
            break;
        }
        let shown: String = warning.chars().take(most).collect();
        room = room.saturating_sub(length(&shown));
        let quoted = shown.replace('\\', "\\\\").replace('"', "\\\"");
        // A warning may contain non-ASCII text.
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{quoted}\"").as_bytes()) {
            response.headers_mut().append(header::WARNING, value);
        }
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_quoted_and_size_limited() {
        let shown = |warnings: &[String]| -> Vec<String> {
            let response = warn(page_not_found(), warnings);
            let each = response.headers().get_all(header::WARNING).iter();
            each.map(|value| String::from_utf8(value.as_bytes().to_vec()).expect("UTF-8")).collect()
        };
        assert_eq!(shown(&["für \"a\"".to_owned()]), ["299 - \"für \\\"a\\\"\""]);
        let many = shown(&vec!["x".repeat(5000); 1000]);
        assert!(!many.is_empty() && many.concat().len() < 2 * WARNINGS_LEN_MAX, "{}", many.len());
    }
}
