//! One call of gRPC, with one answer or with many, over a connection that is there for it alone.
//!
//! Written and read by hand: a gRPC library would weigh more than the agent. What answers is a stranger's, and what cannot be read is an error.
//! Called by probes, and for device plugins and the drivers of devices and volumes.
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::HeaderMap;
use hyper::http::request::Builder;
use hyper_util::rt::{TokioExecutor, TokioIo};

use phalanx_sys::errors::in_one_line;
use phalanx_sys::percent;
use tokio::io::{AsyncRead, AsyncWrite};

/// What stands before a message: whether it is compressed, in one byte, and its length in four.
const FRAME_LEN: usize = 5;

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The server's own word.
    #[error("grpc-status {status}{}", if message.is_empty() { String::new() } else { format!(": {message}") })]
    Refused {
        /// The number of a status of gRPC.
        status: String,
        message: String,
    },
    #[error("{0}")]
    Broken(String),
}

/// Sends a message, and gives the one that comes back. `head`: a POST to the URL of the method, with the headers that other calls do not need.
///
/// # Errors
/// The server refuses, is not understood, or answers with more than `answer_bytes_max`.
pub async fn call(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    head: Builder,
    message: &[u8],
    answer_bytes_max: usize,
) -> Result<Vec<u8>, CallError> {
    let mut answer = None;
    listen(stream, head, message, answer_bytes_max, &mut |message: Vec<u8>| answer = Some(message)).await?;
    answer.ok_or_else(|| CallError::Broken("the answer is not understood".to_owned()))
}

/// As [`call`], for a method with any number of answers: `hear` has each when it is whole, until the server has no more.
///
/// # Errors
/// As of [`call`], or the server is gone.
pub async fn listen(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    head: Builder,
    message: &[u8],
    answer_bytes_max: usize,
    hear: &mut (dyn FnMut(Vec<u8>) + Send),
) -> Result<(), CallError> {
    let broken = |error: hyper::Error| CallError::Broken(in_one_line(&error));
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.map_err(broken)?;
    let request = head
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Full::new(framed(message)))
        .map_err(|error| CallError::Broken(error.to_string()))?;
    let exchange = async {
        let mut response = sender.send_request(request).await.map_err(broken)?;
        let (mut about, mut came) = (response.headers().clone(), Vec::new());
        while let Some(frame) = response.body_mut().frame().await {
            match frame.map_err(broken)?.into_data() {
                Ok(data) if came.len() + data.len() <= answer_bytes_max => {
                    came.extend_from_slice(&data);
                    while let Some(answer) = first(&mut came) {
                        hear(answer);
                    }
                }
                Ok(_) => return Err(CallError::Broken("the answer is too long".to_owned())),
                Err(frame) => about.extend(frame.trailers_ref().cloned().unwrap_or_default()),
            }
        }
        outcome(&about)
    };
    tokio::select! {
        result = exchange => result,
        Err(error) = connection => Err(broken(error)),
    }
}

/// What the headers and trailers of an answer say of the call.
fn outcome(about: &HeaderMap) -> Result<(), CallError> {
    let told = |name: &str| about.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match told("grpc-status") {
        "0" => Ok(()),
        "" => Err(CallError::Refused { status: "missing".to_owned(), message: String::new() }),
        // A message may say more than a header may hold, and is coded for that.
        status => Err(CallError::Refused { status: status.to_owned(), message: percent::decode(told("grpc-message")) }),
    }
}

/// Takes an answer that has come whole.
fn first(came: &mut Vec<u8>) -> Option<Vec<u8>> {
    let length = u32::from_be_bytes(came.get(1..FRAME_LEN)?.try_into().ok()?) as usize;
    (came.len() - FRAME_LEN >= length).then(|| came.drain(..FRAME_LEN + length).skip(FRAME_LEN).collect())
}

fn framed(message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX).to_be_bytes();
    [&[0], &length[..], message].concat().into()
}

#[cfg(test)]
mod tests {
    use hyper::header::{HeaderName, HeaderValue};

    use super::*;

    #[test]
    fn a_message_comes_behind_its_length() {
        assert_eq!(&framed(b"")[..], [0; FRAME_LEN]);
        assert_eq!(&framed(&[7; 300])[..6], [0, 0, 0, 1, 0x2c, 7]);
    }

    #[test]
    fn of_many_answers_each_is_taken_when_it_is_whole() {
        let mut came = vec![0, 0, 0, 0, 2, b'a', b'b', 0, 0, 0, 0];
        assert_eq!(first(&mut came).as_deref(), Some(&b"ab"[..]));
        assert_eq!(first(&mut came), None);
        came.push(0);
        assert_eq!(first(&mut came).as_deref(), Some(&b""[..]));
        assert!(came.is_empty());
    }

    #[test]
    fn a_refusal_says_its_status_and_what_the_server_says() {
        let refused = |message: &str| CallError::Refused { status: "5".to_owned(), message: message.to_owned() };
        assert_eq!(refused("").to_string(), "grpc-status 5");
        assert_eq!(refused("no such claim").to_string(), "grpc-status 5: no such claim");
        let header =
            |name: &'static str, value: &'static str| (HeaderName::from_static(name), HeaderValue::from_static(value));
        let said = [header("grpc-status", "13"), header("grpc-message", "50%25 %E2%80%94 full")];
        let why = outcome(&HeaderMap::from_iter(said)).unwrap_err();
        assert_eq!(why.to_string(), "grpc-status 13: 50% \u{2014} full");
        assert!(outcome(&HeaderMap::new()).unwrap_err().to_string().contains("missing"));
    }
}
