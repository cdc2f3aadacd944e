//! Calls to a fake server that is built on hyper alone, so that its bytes do not come from tonic or prost.
use std::convert::Infallible;

use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use hyper::HeaderMap;
use hyper::body::{Frame, Incoming};
use hyper_util::rt::TokioExecutor;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::net::UnixListener;

use super::generated::plugin_registration::registration_client::RegistrationClient;
use super::generated::plugin_registration::{Empty, PluginInfo};
use super::*;

/// Runs `client` against a server that responds to one call with `message` and `trailers`. Returns the client's
/// result, the method's path and the request message.
pub(crate) async fn exchange<T>(
    message: &[u8],
    trailers: &[(&str, &str)],
    client: impl AsyncFnOnce(&Path) -> T,
) -> (T, String, Vec<u8>) {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("plugin.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let framed = Bytes::from([&[0], &length[..], message].concat());
    let trailers: HeaderMap =
        trailers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
    let received = std::sync::Arc::new(Mutex::new((String::new(), Vec::new())));
    let record = received.clone();
    let service = hyper::service::service_fn(move |request: hyper::Request<Incoming>| {
        let (record, frames) = (record.clone(), [Frame::data(framed.clone()), Frame::trailers(trailers.clone())]);
        async move {
            let path = request.uri().path().to_owned();
            let body = request.into_body().collect().await?.to_bytes();
            *record.lock() = (path, body[5..].to_vec());
            let frames = futures::stream::iter(frames.map(Ok::<_, Infallible>));
            Ok::<_, hyper::Error>(hyper::Response::new(StreamBody::new(frames)))
        }
    });
    let server = async {
        let (stream, _) = listener.accept().await.unwrap();
        let http2 = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        let _ = http2.serve_connection(TokioIo::new(stream), service).await;
    };
    // The server ends only when the client has closed its connection.
    let (result, ()) = tokio::join!(client(&socket), server);
    let (path, request) = received.lock().clone();
    (result, path, request)
}

/// The trailers of a successful call.
pub(crate) const OK: &[(&str, &str)] = &[("grpc-status", "0")];

/// Encodes a message of length-delimited fields.
pub(crate) fn message(fields: &[(u32, &[u8])]) -> Vec<u8> {
    let mut message = Vec::new();
    fields.iter().for_each(|(number, value)| phalanx_api::write_part(*number, value, &mut message));
    message
}

async fn get_info(timeout: Duration, socket: &Path) -> Result<PluginInfo, String> {
    let rpc = |channel| async move { RegistrationClient::new(channel).get_info(Empty {}).await };
    call_with_timeout(timeout, socket, rpc).await
}

async fn error(message: &[u8], trailers: &[(&str, &str)]) -> String {
    exchange(message, trailers, async |socket| get_info(CALL_TIMEOUT, socket).await).await.0.unwrap_err()
}

#[tokio::test]
async fn a_failed_call_reports_the_status_code_and_message() {
    assert_eq!(error(&[], &[("grpc-status", "5")]).await, "grpc-status 5");
    let trailers = [("grpc-status", "13"), ("grpc-message", "50%25 %E2%80%94 full")];
    assert_eq!(error(&[], &trailers).await, "grpc-status 13: 50% \u{2014} full");
}

#[tokio::test]
async fn an_incomplete_malformed_or_oversized_response_is_an_error() {
    assert!(error(&[], &[("other", "trailer")]).await.contains("missing"));
    assert!(error(&[0x0a, 5, b'a'], OK).await.contains("failed to decode"));
    assert!(error(&message(&[(1, &vec![b'a'; 4 << 20])]), OK).await.contains("too large"));
}

#[tokio::test]
async fn a_call_that_times_out_closes_its_connection() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("silent.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let error = get_info(Duration::from_millis(50), &socket).await.unwrap_err();
    assert!(error.contains("silent.sock did not respond within"), "{error}");
    let (mut stream, _) = listener.accept().await.unwrap();
    // Returns only at the end of the stream.
    stream.read_to_end(&mut Vec::new()).await.unwrap();
}
