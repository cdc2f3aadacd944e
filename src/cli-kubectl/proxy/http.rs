//! Request checks and responses that `phalanx proxy` and `phalanx console` share.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;
use phalanx_api::Status;
use serde_json::Value;

/// Refuses pages of other sites, which any browser on this machine may show. `strangers`: what else a page may call itself.
///
/// # Errors
/// 400.
pub fn refuse_others(headers: &HeaderMap, hosts: &[String], strangers: &[&str]) -> Result<(), Status> {
    // A name that somebody else has pointed at this machine is not ours.
    let is_own = |name: &str| hosts.iter().any(|own| own == name);
    let host = text(headers, &header::HOST);
    if !is_own(host) {
        return Err(Status::bad_request(format!("this is {}, not {host:?}", hosts.join(" and "))));
    }
    let origin = text(headers, &header::ORIGIN);
    match strangers.contains(&origin) || origin.strip_prefix("http://").is_some_and(is_own) {
        true => Ok(()),
        false => Err(Status::bad_request(format!("pages of {origin:?} may not ask here"))),
    }
}

/// Returns the value of a header, or an empty string.
pub fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Returns a response with this content type.
pub fn with_type(media_type: &'static str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}

/// Returns a JSON response.
pub fn value(value: &Value) -> Response {
    with_type("application/json", value.to_string())
}

/// A refusal in Kubernetes' words, as the API's own are.
pub fn refusal(status: &Status) -> Response {
    let mut response = value(&status.to_value());
    *response.status_mut() = StatusCode::from_u16(status.http_code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
}
