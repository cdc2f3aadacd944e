//! Relays the live streams of a containerd process between containerd's SPDY streaming server and the agent's
//! [`attach`] frames.
//!
//! ```text
//! Session ──frames── relay ──SPDY: error, stdin, stdout, stderr, resize── containerd ── process
//! ```
//! One stream never blocks another, except through the flow control of the shared connection.
use std::io;

use bytes::{Bytes, BytesMut};
use futures::{SinkExt, StreamExt};
use http_body_util::Empty;
use hyper::header::{CONNECTION, HOST, UPGRADE};
use hyper::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use phalanx_runtime::attach::{self, Channel, Frames, session};
use phalanx_runtime::spdy::{Decoder, Encoder, Frame};
use phalanx_runtime::{ExitStatus, START_ERROR_EXIT_CODE, Session};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::TcpStream;
use tokio_util::codec::{FramedRead, FramedWrite};

/// The subprotocol for exec and attach.
const PROTOCOL: &str = "v4.channel.k8s.io";
const READ_BYTES: usize = 32 * 1024;
const PIPE_BYTES: usize = 64 * 1024;
/// Streams that a client opens have odd IDs.
const ERROR: u32 = 1;
const STDIN: u32 = 3;
const STDOUT: u32 = 5;
const STDERR: u32 = 7;
const RESIZE: u32 = 9;

/// Connects to a streaming URL that containerd returned.
pub async fn open(url: &str, stdin: bool, tty: bool) -> io::Result<Session> {
    let connection = connect(url).await?;
    let (near, far) = tokio::io::duplex(PIPE_BYTES);
    let streams = [(ERROR, "error", true), (STDIN, "stdin", stdin), (STDOUT, "stdout", true)];
    let streams = streams.into_iter().chain([(STDERR, "stderr", !tty), (RESIZE, "resize", tty)]);
    let streams: Vec<(u32, &'static str)> =
        streams.filter(|(_, _, wanted)| *wanted).map(|(stream, kind, _)| (stream, kind)).collect();
    phalanx_sys::spawn(async move {
        if let Err(error) = relay(connection, far, &streams).await {
            tracing::debug!(%error, "a connection to a container was lost");
        }
    });
    Ok(session(near, stdin, tty))
}

async fn connect(url: &str) -> io::Result<impl AsyncRead + AsyncWrite + Send + use<>> {
    let uri: Uri = url.parse().map_err(io::Error::other)?;
    let authority = uri.authority().ok_or_else(|| io::Error::other(format!("{url} has no host")))?.to_string();
    let stream = TcpStream::connect(&authority).await?;
    let request = Request::post(uri.path())
        .header(HOST, authority)
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, "SPDY/3.1")
        .header("X-Stream-Protocol-Version", PROTOCOL)
        .body(Empty::<Bytes>::new())
        .map_err(io::Error::other)?;
    let (response, _connection) = phalanx_security::http::send(stream, request).await.map_err(io::Error::other)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(io::Error::other(format!("containerd rejected the stream request: {}", response.status())));
    }
    Ok(TokioIo::new(hyper::upgrade::on(response).await.map_err(io::Error::other)?))
}

async fn relay(
    connection: impl AsyncRead + AsyncWrite,
    near: DuplexStream,
    streams: &[(u32, &'static str)],
) -> io::Result<()> {
    let (mut from, mut to) = tokio::io::split(connection);
    let (from_session, to_session) = tokio::io::split(near);
    let (mut typed, mut shown) = (FramedRead::new(from_session, Frames), FramedWrite::new(to_session, Frames));
    let mut encoder = Encoder::default();
    let mut bytes = BytesMut::new();
    for (stream, kind) in streams {
        let headers = vec![("streamtype".to_owned(), (*kind).to_owned())];
        encoder.encode(&Frame::SynStream { stream: *stream, fin: false, headers }, &mut bytes);
    }
    to.write_all(&bytes.split()).await?;
    to.flush().await?;
    let up = async {
        while let Some(frame) = typed.next().await {
            let frame = frame?;
            let (stream, fin) = match frame.channel {
                Channel::Stdin => (STDIN, false),
                Channel::Resize => (RESIZE, false),
                Channel::Close if frame.ends(Channel::Stdin) => (STDIN, true),
                _ => continue,
            };
            if !streams.iter().any(|(open, _)| *open == stream) {
                continue;
            }
            let payload = if fin { Bytes::new() } else { frame.payload };
            encoder.encode(&Frame::Data { stream, fin, bytes: payload }, &mut bytes);
            if to.write_all(&bytes.split()).await.is_err() || to.flush().await.is_err() {
                // Keep reading the output that containerd has already sent.
                std::future::pending::<()>().await;
            }
        }
        // The client has disconnected.
        Ok::<_, io::Error>(())
    };
    let down = async {
        let (mut decoder, mut end) = (Decoder::default(), Vec::new());
        let mut piece = vec![0; READ_BYTES];
        loop {
            let count = from.read(&mut piece).await?;
            decoder.push(&piece[..count]);
            while let Some(frame) = decoder.next_frame().map_err(io::Error::other)? {
                let Frame::Data { stream, bytes, .. } = frame else { continue };
                let channel = match stream {
                    STDOUT => Channel::Stdout,
                    STDERR => Channel::Stderr,
                    ERROR => {
                        end.extend_from_slice(&bytes);
                        continue;
                    }
                    _ => continue,
                };
                for piece in bytes.chunks(attach::FRAME_BYTES_MAX) {
                    shown.send(attach::Frame::new(channel, piece.to_vec())).await?;
                }
            }
            // containerd sends the exit status after all output.
            if let Some(exit) = exit(&end) {
                return shown.send(attach::Frame::new(Channel::Status, serde_json::to_vec(&exit)?)).await;
            }
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    };
    tokio::select! {
        done = up => done,
        done = down => done,
    }
}

/// Parses the exit status from the `error` stream. Returns `None` while it is incomplete.
fn exit(error_stream: &[u8]) -> Option<ExitStatus> {
    let status: Value = serde_json::from_slice(error_stream).ok()?;
    if status["status"] == "Success" {
        return Some(ExitStatus::exited(0));
    }
    let mut causes = status["details"]["causes"].as_array().into_iter().flatten();
    let code = causes.find(|cause| cause["reason"] == "ExitCode").and_then(|cause| cause["message"].as_str());
    Some(match code.and_then(|code| code.parse().ok()) {
        Some(code) => ExitStatus::exited(code),
        None => {
            let why = status["message"].as_str().unwrap_or("containerd gave no reason");
            ExitStatus::exited(START_ERROR_EXIT_CODE).because("StartError", why)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exit_status_is_parsed_only_once_complete() {
        let error_stream =
            br#"{"status":"Failure","message":"m","details":{"causes":[{"reason":"ExitCode","message":"7"}]}}"#;
        assert_eq!(exit(error_stream).map(|exit| exit.code), Some(7));
        assert_eq!(exit(&error_stream[..20]), None);
        assert_eq!(exit(br#"{"metadata":{},"status":"Success"}"#).map(|exit| exit.code), Some(0));
        let failed = exit(br#"{"status":"Failure","message":"no such program"}"#).unwrap();
        assert_eq!((failed.code, failed.message.as_deref()), (128, Some("no such program")));
    }
}
