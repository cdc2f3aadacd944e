//! Compresses large responses for clients that accept gzip, as all Go clients do. A list of thousands of objects
//! shrinks to a tenth.
//!
//! Watches, logs, connections and proxied responses are never compressed. Called by `routes` for each response.

use std::io::Write;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::{TryStreamExt, stream};
use http_body_util::BodyExt;
use hyper::Method;
use hyper::body::Body as _;
use tokio::sync::Semaphore;

use super::{lists, protobuf};

/// Smaller responses are not compressed. The same as in Kubernetes.
const LEN_MIN: u64 = 128 << 10;
/// Responses that are compressed concurrently, each on its own CPU. Further ones are sent uncompressed instead of
/// waiting.
pub const PLACES: usize = 4;

/// Whether the response may be large and the client accepts gzip.
pub fn is_wanted(method: &Method, headers: &HeaderMap) -> bool {
    method == Method::GET && is_read(headers)
}

/// Whether the client accepts gzip.
pub fn is_read(headers: &HeaderMap) -> bool {
    let codings = headers.get_all(header::ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    let takes_gzip = |coding: &str| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        let weight = weight.trim().strip_prefix(['q', 'Q']).and_then(|weight| weight.strip_prefix('='));
        let weight = weight.and_then(|weight| weight.trim().parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("gzip") && weight.is_none_or(|weight| weight > 0.0)
    };
    codings.flat_map(|value| value.split(',')).any(takes_gzip)
}

/// Compresses a response if that is worthwhile.
pub async fn answer(response: Response, places: &Semaphore) -> Response {
    if response.extensions().get::<lists::Streamed>().is_some() {
        return labeled(response.map(pack_stream));
    }

    let headers = response.headers();
    let is_object = headers.get(header::CONTENT_TYPE).is_some_and(|of| of.as_bytes().starts_with(b"application/"));
    let is_own = !protobuf::is_of_others(&response) && !headers.contains_key(header::CONTENT_ENCODING);
    let is_long = response.body().size_hint().exact().is_some_and(|length| length >= LEN_MIN);
    if response.status() != StatusCode::OK || !is_object || !is_own || !is_long {
        return response;
    }
    let Ok(_place) = places.try_acquire() else { return response };
    let (head, body) = response.into_parts();
    let whole = body.collect().await.map_or_else(|_| Bytes::new(), |whole| whole.to_bytes());
    let text = whole.clone();
    // This takes a few milliseconds per megabyte, and must not block other requests.
    let packed = phalanx_sys::spawn_blocking(move || pack(&text)).await;
    let Ok(Ok(packed)) = packed else { return Response::from_parts(head, Body::from(whole)) };
    labeled(Response::from_parts(head, Body::from(packed)))
}

fn labeled(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    headers.remove(header::CONTENT_LENGTH);
    response
}

/// Compresses each chunk when the client asks for it. Chunks are small, so this needs no thread of its own.
fn pack_stream(body: Body) -> Body {
    let start = Some((body.into_data_stream(), GzEncoder::new(Vec::new(), Compression::fast())));
    Body::from_stream(stream::try_unfold(start, |state| async move {
        let Some((mut chunks, mut encoder)) = state else { return std::io::Result::Ok(None) };
        while let Some(chunk) = chunks.try_next().await.map_err(std::io::Error::other)? {
            encoder.write_all(&chunk)?;
            let packed = std::mem::take(encoder.get_mut());
            if !packed.is_empty() {
                return Ok(Some((packed, Some((chunks, encoder)))));
            }
        }

        Ok(Some((encoder.finish()?, None)))
    }))
}

fn pack(text: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut to = GzEncoder::new(Vec::new(), Compression::fast());
    to.write_all(text)?;
    to.finish()
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;

    use super::super::respond;
    use super::*;

    async fn is_packed(response: Response, places: &Semaphore) -> bool {
        answer(response, places).await.headers().contains_key(header::CONTENT_ENCODING)
    }

    #[test]
    fn gzip_support_is_detected_from_accept_encoding() {
        let wants = |accepts: &'static str| {
            let headers = HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(accepts))]);
            is_wanted(&Method::GET, &headers)
        };
        assert!(wants("gzip") && wants("deflate, GZIP;q=0.5") && wants("br , gzip; q=1"));
        assert!(!wants("identity") && !wants("gzip;q=0") && !wants("gzip;Q=0.0") && !wants("gzipped"));
        assert!(!is_wanted(&Method::GET, &HeaderMap::new()));
    }

    #[tokio::test]
    async fn only_large_local_responses_are_compressed() {
        let long = "[\"object\"]".repeat(20_000);
        let places = Semaphore::new(1);
        let packed = answer(respond::of(200, respond::JSON, long.clone()), &places).await;
        assert_eq!(packed.headers()[header::CONTENT_ENCODING], "gzip");
        let body = packed.into_body().collect().await.unwrap().to_bytes();
        let mut text = String::new();
        GzDecoder::new(&body[..]).read_to_string(&mut text).unwrap();
        assert!(text == long && body.len() < long.len() / 10);

        let own = || respond::of(200, respond::JSON, long.clone());
        assert!(!is_packed(respond::of(200, respond::JSON, "{}"), &places).await);
        assert!(!is_packed(respond::of(200, respond::TEXT, long.clone()), &places).await, "a log");
        assert!(!is_packed(protobuf::keep(own()), &places).await);
        assert!(!is_packed(own(), &Semaphore::new(0)).await, "nobody waits for a place");
        assert!(is_packed(own(), &places).await, "each place is given back");
    }
}
