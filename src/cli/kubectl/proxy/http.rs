//! Request checks and responses that `phalanx proxy` and `phalanx console` share.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;
use phalanx_api::Status;
use serde_json::Value;

/// Rejects requests that another website makes through a local browser. `extra_origins` are further accepted `Origin`
/// values.
///
/// # Errors
/// 400 Bad Request, if the `Host` or `Origin` is not ours.
pub fn check_origin(headers: &HeaderMap, hosts: &[String], extra_origins: &[&str]) -> Result<(), Status> {
    // Checking the host prevents DNS rebinding.
    let is_own = |name: &str| hosts.iter().any(|own| own == name);
    let host = text(headers, &header::HOST);
    if !is_own(host) {
        return Err(Status::bad_request(format!("the host must be {}, not {host:?}", hosts.join(" or "))));
    }
    let origin = text(headers, &header::ORIGIN);
    match extra_origins.contains(&origin) || origin.strip_prefix("http://").is_some_and(is_own) {
        true => Ok(()),
        false => Err(Status::bad_request(format!("requests from the origin {origin:?} are not allowed"))),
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

/// Returns an error response in the API's `Status` format.
pub fn error_response(status: &Status) -> Response {
    let mut response = value(&status.to_value());
    *response.status_mut() = StatusCode::from_u16(status.http_code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
}
