//! Indents JSON responses for `pretty=true`, curl, and a browser's address bar.
//!
//! Only whitespace changes, so the JSON is not parsed. Programs, including the console, get the compact form. Called by
//! `routes`.
use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use axum::response::Response;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Body as _;

use super::request::Query;
use super::{protobuf, respond};

/// Larger responses are not indented.
pub const LEN_MAX: u64 = 4 << 20;
/// Maximum indentation level. Deeply nested JSON would otherwise be mostly spaces.
const DEPTH_MAX: usize = 16;

/// Whether the client requests indentation or is probably a person.
pub fn is_wanted(headers: &HeaderMap, uri: &Uri) -> bool {
    if let Some(query) = uri.query().filter(|query| query.contains("pretty=")) {
        return Query::parse(Some(query)).flag("pretty");
    }
    let text = |name: HeaderName| headers.get(name).map_or(&b""[..], HeaderValue::as_bytes);
    let agent = text(header::USER_AGENT);
    // Requests from scripts in a page do not accept HTML.
    agent.starts_with(b"curl") || agent.starts_with(b"Wget") || text(header::ACCEPT).starts_with(b"text/html")
}

/// Indents a response if it is JSON from this server.
pub async fn answer(response: Response) -> Response {
    let is_json = response.headers().get(header::CONTENT_TYPE).is_some_and(|of| of == respond::JSON);
    // An empty body, such as that of a 304, stays empty.
    let is_short = response.body().size_hint().exact().is_some_and(|length| (1..=LEN_MAX).contains(&length));
    if !is_json || !is_short || protobuf::is_of_others(&response) {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let text = body.collect().await.map_or_else(|_| Bytes::new(), |whole| whole.to_bytes());
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(head, Body::from(spread(&text)))
}

fn spread(text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len() * 2);
    let (mut depth, mut quoted, mut escaped) = (0_usize, false, false);
    let line = |out: &mut Vec<u8>, depth: usize| {
        out.push(b'\n');
        out.resize(out.len() + 2 * depth.min(DEPTH_MAX), b' ');
    };
    for byte in text.iter().copied() {
        if quoted {
            out.push(byte);
            quoted = escaped || byte != b'"';
            escaped = !escaped && byte == b'\\';
            continue;
        }
        let is_first = matches!(out.last(), Some(b'{' | b'['));
        match byte {
            b' ' | b'\n' | b'\r' | b'\t' => continue,
            b'}' | b']' => {
                depth = depth.saturating_sub(1);
                if !is_first {
                    line(&mut out, depth);
                }
            }
            _ if is_first => line(&mut out, depth),
            _ => {}
        }
        out.push(byte);
        match byte {
            b'"' => quoted = true,
            b'{' | b'[' => depth += 1,
            b',' => line(&mut out, depth),
            b':' => out.push(b' '),
            _ => {}
        }
    }
    out.push(b'\n');
    out
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_blanks_change() {
        let value = json!({"a": [1, {"b": "x{\"\\,:"}, [], {}], "c": null, "d": {"e": [[-1.5e3]], "f": "\\"}});
        let expected = format!("{}\n", serde_json::to_string_pretty(&value).expect("JSON"));
        assert_eq!(String::from_utf8(spread(value.to_string().as_bytes())).expect("UTF-8"), expected);
        assert_eq!(spread(expected.as_bytes()), expected.as_bytes(), "what is so already stays so");
        let deep = format!("{}1{}", "[".repeat(100), "]".repeat(100));
        let spread = spread(deep.as_bytes());
        assert!(spread.len() < 200 * (2 * DEPTH_MAX + 3), "{}", spread.len());
        assert!(serde_json::from_slice::<Value>(&spread).is_ok());
    }

    #[test]
    fn human_clients_are_distinguished_from_programs() {
        let wants = |name: &'static str, value: &'static str, uri: &'static str| {
            let value = HeaderValue::from_static(value);
            let headers = HeaderMap::from_iter([(HeaderName::from_static(name), value)]);
            is_wanted(&headers, &Uri::from_static(uri))
        };
        assert!(wants("user-agent", "curl/8.5.0", "/version") && wants("accept", "text/html,*/*", "/version"));
        assert!(wants("user-agent", "kubectl", "/version?pretty=true"));
        assert!(!wants("user-agent", "curl/8.5.0", "/version?pretty=false"));
        assert!(!wants("user-agent", "Mozilla/5.0", "/version") && !wants("accept", "application/json", "/version"));
    }
}
