//! Protobuf responses for clients that accept nothing else, such as the official Java client. They are converted from
//! JSON, so a client that accepts both gets JSON, which is cheaper.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Body as _;
use phalanx_api::{event_to_protobuf, to_protobuf};
use serde_json::Value;

use super::negotiate::{accept, clauses};
use super::respond;

pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";
/// The media type of a watch.
pub const EVENTS: &str = "application/vnd.kubernetes.protobuf;stream=watch";

/// Marks a proxied response, which must not be converted.
#[derive(Clone)]
struct Proxied;

/// Whether the client accepts no other served media type, or prefers protobuf for bare metadata. From JSON, Go's
/// metadata client would decode the same object differently in a list and on its own.
pub fn is_wanted(headers: &HeaderMap) -> bool {
    let mut is_named = false;
    for clause in clauses(accept(headers)) {
        match clause.media_type {
            MEDIA_TYPE if clause.kind.starts_with("PartialObjectMetadata") => return true,
            MEDIA_TYPE => is_named = true,
            "application/json" | "application/yaml" | "application/*" | "*/*" => return false,
            _ => {}
        }
    }
    is_named
}

/// Marks a response as proxied.
pub fn keep(mut response: Response) -> Response {
    response.extensions_mut().insert(Proxied);
    response
}

/// Whether a response is marked as proxied.
pub fn is_of_others(response: &Response) -> bool {
    response.extensions().get::<Proxied>().is_some()
}

/// Converts a response to protobuf. One without a protobuf form stays JSON, with that content type.
pub async fn answer(response: Response) -> Response {
    let is_json = response.headers().get(header::CONTENT_TYPE).is_some_and(|of| of == respond::JSON);
    if !is_json || is_of_others(&response) || response.body().size_hint().exact().is_none() {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let text = body.collect().await.map_or_else(|_| Bytes::new(), |whole| whole.to_bytes());
    let encoded = serde_json::from_slice::<Value>(&text).ok().and_then(|value| to_protobuf(&value));
    let Some(encoded) = encoded else { return Response::from_parts(head, Body::from(text)) };
    head.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(head, Body::from(encoded))
}

/// Converts complete lines of JSON watch events.
pub fn events(lines: &[u8]) -> Bytes {
    let lines = lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let events = lines.filter_map(|line| serde_json::from_slice::<Value>(line).ok());
    events.flat_map(|event| event_to_protobuf(&event)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAP: &str = "{\"apiVersion\":\"v1\",\"kind\":\"ConfigMap\",\"metadata\":{}}";

    #[tokio::test]
    async fn protobuf_is_used_only_if_client_needs_it() {
        for (accept, wanted) in [
            (MEDIA_TYPE, true),
            ("application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1", true),
            ("application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList,application/json", true),
            ("application/vnd.kubernetes.protobuf,application/json", false),
            ("application/vnd.kubernetes.protobuf, */*", false),
            ("", false),
        ] {
            let headers = HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(accept))]);
            assert_eq!(is_wanted(&headers), wanted, "{accept}");
        }
        let of = async |text: &'static str, keeps: bool| {
            let response = respond::of(200, respond::JSON, text);
            let response = answer(if keeps { keep(response) } else { response }).await;
            let is_protobuf = response.headers()[header::CONTENT_TYPE] == MEDIA_TYPE;
            (is_protobuf, response.into_body().collect().await.unwrap().to_bytes())
        };
        let (is_protobuf, body) = of(MAP, false).await;
        assert!(is_protobuf && body.starts_with(b"k8s\0"));
        assert_eq!(of(MAP, true).await, (false, Bytes::from_static(MAP.as_bytes())));
        assert!(!of("{\"apiVersion\":\"example.com/v1\",\"kind\":\"Widget\"}", false).await.0);
    }

    #[test]
    fn watch_events_are_length_prefixed() {
        let line = "{\"type\":\"ADDED\",\"object\":{\"apiVersion\":\"v1\",\"kind\":\"ConfigMap\",\"metadata\":{}}}\n";
        let one = events(line.as_bytes());
        let length = u32::from_be_bytes(one[..4].try_into().unwrap());
        assert_eq!(usize::try_from(length).unwrap(), one.len() - 4);
        assert_eq!(&one[4..11], b"\x0a\x05ADDED");
        assert_eq!(events(line.repeat(2).as_bytes()), [one.clone(), one].concat());
    }
}
