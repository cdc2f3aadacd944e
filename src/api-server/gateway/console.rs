//! `/console/`: the console's static files, served without authentication. They contain no cluster data; the page calls
//! the API with the user's token.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use axum::response::Response;

use super::{compress, respond};

pub async fn page(uri: Uri, headers: HeaderMap) -> Response {
    let Some(page) = phalanx_console::page(uri.path()) else { return respond::page_not_found() };
    let is_packed = compress::is_read(&headers);
    let body = if is_packed { Body::from(page.packed) } else { Body::from(page.text()) };
    let mut response = respond::of(200, page.media_type(), body);
    let response_headers = response.headers_mut();
    if is_packed {
        response_headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response_headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    for (name, value) in phalanx_console::HEADERS {
        response_headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;
    use http_body_util::BodyExt;

    use super::*;

    async fn asked(accepts: &'static str) -> (HeaderMap, Vec<u8>) {
        let headers = HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(accepts))]);
        let (head, body) = page(Uri::from_static("/console/main.js"), headers).await.into_parts();
        (head.headers, body.collect().await.unwrap().to_bytes().to_vec())
    }

    #[tokio::test]
    async fn pages_are_compressed_only_for_clients_that_accept_it() {
        let (packed_head, packed) = asked("gzip, deflate, br").await;
        let (plain_head, plain) = asked("identity").await;
        assert_eq!(packed_head[header::CONTENT_ENCODING], "gzip");
        assert!(!plain_head.contains_key(header::CONTENT_ENCODING));
        let mut text = Vec::new();
        GzDecoder::new(&packed[..]).read_to_end(&mut text).unwrap();
        assert!(text == plain && packed.len() < plain.len());
        for head in [packed_head, plain_head] {
            assert_eq!(head[header::VARY], "Accept-Encoding");
            assert_eq!(head[header::CONTENT_TYPE], "text/javascript; charset=utf-8");
            assert!(head.contains_key(header::CONTENT_SECURITY_POLICY));
        }
    }
}
