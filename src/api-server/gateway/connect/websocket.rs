//! The WebSocket protocols of `kubectl exec`, `attach` and other clients, in which each message starts with a channel
//! number.
use std::future::ready;
use std::io;

use axum::extract::ws::{CloseFrame, Message, WebSocket, close_code};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{Sink, SinkExt, Stream, StreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::readiness::Readiness;
use super::{CLOSE_TIMEOUT, Connection, PING, Wanted, wait_for_close};
use crate::{Destination, Streams, Way};
use phalanx_api::Status;
use phalanx_runtime::TerminalSize;
use phalanx_runtime::attach::{Channel, FRAME_BYTES_MAX, Frame};

/// Messages buffered for a client or a pod's port. When the buffer is full, the sender waits.
const MESSAGES_WAITING: usize = 16;

/// Adapts a WebSocket to the byte stream that it tunnels.
pub fn bytes(
    socket: WebSocket,
) -> (impl Sink<Bytes, Error = axum::Error> + Unpin + Send, impl Stream<Item = io::Result<Bytes>> + Unpin + Send) {
    let (to, from) = socket.split();
    let from = from.filter_map(|message| {
        ready(match message {
            Ok(Message::Binary(bytes)) => Some(Ok(bytes)),
            Ok(Message::Close(_)) => Some(Err(io::ErrorKind::UnexpectedEof.into())),
            Ok(_) => None,
            Err(error) => Some(Err(io::Error::other(error))),
        })
    });
    (to.with(|bytes: Bytes| ready(Ok(Message::Binary(bytes)))), from)
}

/// The message format of one of the kubelet's `remotecommand` protocols.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dialect {
    /// Text messages for browsers without binary support: the channel's digit, then the bytes in base64.
    is_text: bool,
    /// From version 4, the protocol reports the exit status. Earlier versions report only a failure, as text.
    reports_exit: bool,
}

impl Dialect {
    pub fn of(protocol: &str) -> Self {
        Self { is_text: protocol.contains("base64."), reports_exit: protocol.starts_with('v') }
    }

    fn message(self, frame: Frame) -> Message {
        let payload = match frame.channel {
            Channel::Status if !self.reports_exit => failure(&frame.payload),
            _ => frame.payload,
        };
        if payload.is_empty() {
            // The node's heartbeat, or an exit that this protocol does not report. The ping also detects a disconnected
            // client.
            return Message::Ping(Bytes::new());
        }
        let channel = frame.channel as u8;
        match self.is_text {
            true => Message::Text(format!("{channel}{}", STANDARD.encode(&payload)).into()),
            false => Message::Binary([&[channel], &payload[..]].concat().into()),
        }
    }

    /// Converts a client message to the binary format. An invalid message is ignored.
    fn read(self, message: Message) -> Bytes {
        let bytes = payload(message);
        let Some((channel, payload)) = bytes.split_first().filter(|_| self.is_text) else { return bytes };
        match STANDARD.decode(payload) {
            Ok(payload) if channel.is_ascii_digit() => [&[channel - b'0'], &payload[..]].concat().into(),
            _ => Bytes::new(),
        }
    }
}

/// A message's payload. As in Kubernetes, the protocol decides the encoding, not the message type: the Python client
/// sends plain text in text messages.
fn payload(message: Message) -> Bytes {
    match message {
        Message::Binary(bytes) => bytes,
        Message::Text(text) => text.into(),
        _ => Bytes::new(),
    }
}

/// The failure message of a command; empty if it succeeded.
fn failure(status: &[u8]) -> Bytes {
    let status: serde_json::Value = serde_json::from_slice(status).unwrap_or_default();
    let failed = status["status"] != "Success";
    status["message"].as_str().filter(|_| failed).unwrap_or_default().to_owned().into()
}

/// Serves all remote command protocols. Only `v5.channel.k8s.io` can close stdin separately.
pub async fn remote_command(
    connection: Connection,
    socket: WebSocket,
    wanted: Wanted,
    dialect: Dialect,
    readiness: &Readiness,
) {
    let (mut to, from) = socket.split();
    if !readiness.is_ready() && to.send(Message::Ping(Bytes::new())).await.is_err() {
        return;
    }

    let mut from = from
        .take_while(|message| ready(matches!(message, Ok(message) if !matches!(message, Message::Close(_)))))
        .filter_map(|message| ready(message.ok()))
        .inspect(|message| readiness.observe(message))
        .flat_map(move |message| futures::stream::iter(frames(dialect.read(message))));
    let to_client = (&mut to).with(move |frame: Frame| async move {
        readiness.wait().await;
        Ok::<_, axum::Error>(dialect.message(frame))
    });

    if connection.relay(wanted, &mut from, Box::pin(to_client)).await {
        wait_for_close(&connection.stopping, close(to, from)).await;
    }
}

/// Closes the WebSocket, and waits briefly for the client to do the same.
pub async fn good_bye<T>(to: impl Sink<Message> + Unpin, from: impl Stream<Item = T> + Unpin) {
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, close(to, from)).await;
}

/// Closes the WebSocket and waits for the client to do the same. Unread input would otherwise reset the connection.
async fn close<T>(mut to: impl Sink<Message> + Unpin, mut from: impl Stream<Item = T> + Unpin) {
    let normal = CloseFrame { code: close_code::NORMAL, reason: "".into() };
    let _ = to.send(Message::Close(Some(normal))).await;
    while from.next().await.is_some() {}
}

/// Converts a client message to frames for the container.
fn frames(mut bytes: Bytes) -> Vec<Frame> {
    if bytes.is_empty() {
        return Vec::new();
    }
    match Channel::of(bytes.split_to(1)[0]) {
        Some(Channel::Stdin) => {
            let mut pieces = Vec::new();
            while !bytes.is_empty() {
                let piece = bytes.split_to(bytes.len().min(FRAME_BYTES_MAX));
                pieces.push(Frame::new(Channel::Stdin, piece));
            }
            pieces
        }
        Some(Channel::Resize) => resize(&bytes).into_iter().collect(),
        Some(Channel::Close) if bytes.first() == Some(&(Channel::Stdin as u8)) => vec![Frame::end_of(Channel::Stdin)],
        _ => Vec::new(),
    }
}

/// Parses `{"Width":80,"Height":25}`, also with the lowercase keys that the JavaScript client sends.
pub fn resize(json: &[u8]) -> Option<Frame> {
    let size: serde_json::Map<String, serde_json::Value> = serde_json::from_slice(json).ok()?;
    let side = |name: &str| {
        let (_, length) = size.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
        length.as_u64().and_then(|length| u16::try_from(length).ok())
    };
    let size = TerminalSize { width: side("Width")?, height: side("Height")? };
    Some(Frame::new(Channel::Resize, serde_json::to_vec(&size).ok()?))
}

/// Serves the legacy port-forward protocol. Port i of the URL uses channel 2i for data and 2i + 1 for errors, and the
/// first message on each names the port. Neither side can half-close.
pub async fn forward_ports(connection: Connection, socket: WebSocket, ports: Vec<u16>) {
    let (mut to, mut from) = socket.split();
    let (replies, mut waiting) = mpsc::channel::<Vec<u8>>(MESSAGES_WAITING);
    let mut tasks = JoinSet::new();
    let mut inputs = Vec::new();
    for (index, port) in ports.into_iter().enumerate() {
        let (input, bytes) = mpsc::channel(MESSAGES_WAITING);
        inputs.push(input);
        let way = Way { to: Destination::Port(port), ..connection.way.clone() };
        let (access, node, replies) = (connection.access.clone(), connection.node.clone(), replies.clone());
        // `ports` is bounded far below 128.
        let channel = 2 * index as u8;
        tasks.spawn(async move {
            for channel in [channel, channel + 1] {
                let _ = replies.send([&[channel][..], &port.to_le_bytes()].concat()).await;
            }
            let done = match access.open(&node, way).await {
                Ok(streams) => port_bytes(streams, channel, bytes, &replies).await,
                Err(status) => Err(status),
            };
            if let Err(status) = done {
                let _ = replies.send([&[channel + 1], status.message.as_bytes()].concat()).await;
            }
        });
    }
    drop(replies);
    let up = async {
        while let Some(Ok(message)) = from.next().await {
            let mut bytes = payload(message);
            let Some(channel) = bytes.first().copied() else { continue };
            if let Some(input) = inputs.get(usize::from(channel / 2)).filter(|_| channel % 2 == 0) {
                // Data for a closed port is discarded.
                let _ = input.send(bytes.split_off(1)).await;
            }
        }
        false
    };
    let down = async {
        let mut ping = tokio::time::interval(PING);
        loop {
            let message = tokio::select! {
                reply = waiting.recv() => match reply {
                    Some(reply) => Message::Binary(reply.into()),
                    None => return true,
                },
                _ = ping.tick() => Message::Ping(Bytes::new()),
            };
            if to.send(message).await.is_err() {
                return false;
            }
        }
    };
    let finished = tokio::select! {
        finished = up => finished,
        finished = down => finished,
        () = connection.stopping.cancelled() => false,
    };
    if finished {
        wait_for_close(&connection.stopping, close(to, from)).await;
    }
}

async fn port_bytes(
    (mut output, mut input): Streams,
    channel: u8,
    mut bytes: mpsc::Receiver<Bytes>,
    replies: &mpsc::Sender<Vec<u8>>,
) -> Result<(), Status> {
    let up = async {
        while let Some(piece) = bytes.recv().await {
            // A pod that has stopped reading may still send.
            let _ = input.write_all(&piece).await;
        }
        std::future::pending::<()>().await;
    };
    let down = async {
        let mut message = vec![0; FRAME_BYTES_MAX];
        message[0] = channel;
        while let Ok(count @ 1..) = output.read(&mut message[1..]).await {
            if replies.send(message[..=count].to_vec()).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        () = up => {}
        () = down => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_become_frames_and_meaningless_ones_are_dropped() {
        let of = |bytes: &[u8]| frames(Bytes::copy_from_slice(bytes));
        let long = of(&[&[0][..], &vec![1; FRAME_BYTES_MAX + 1]].concat());
        assert_eq!(long.iter().map(|frame| frame.payload.len()).collect::<Vec<_>>(), [FRAME_BYTES_MAX, 1]);
        let size = of(b"\x04{\"Width\":90,\"Height\":30}");
        let size: TerminalSize = serde_json::from_slice(&size[0].payload).expect("a size");
        assert_eq!(size, TerminalSize { width: 90, height: 30 });
        assert_eq!(of(b"\x04{\"height\":30,\"width\":90}"), of(b"\x04{\"Width\":90,\"Height\":30}"));
        assert!(of(&[255, 0])[0].ends(Channel::Stdin));
        for nothing in
            [&b""[..], b"\x00", b"\x01out", b"\x04{}", b"\x04{\"Width\":99999,\"Height\":1}", b"\x09", b"\xff\x01"]
        {
            assert_eq!(of(nothing), [], "{nothing:?}");
        }
    }

    #[test]
    fn older_protocols_report_only_failures_and_may_use_text() {
        let done = || Frame::new(Channel::Status, r#"{"metadata":{},"status":"Success"}"#);
        let failed = || Frame::new(Channel::Status, r#"{"status":"Failure","message":"no"}"#);
        let binary = |bytes: &'static [u8]| Message::Binary(Bytes::from_static(bytes));
        for new in ["v5.channel.k8s.io", "v4.channel.k8s.io"].map(Dialect::of) {
            assert_eq!(new.message(done()), binary(b"\x03{\"metadata\":{},\"status\":\"Success\"}"));
            for message in [binary(b"\x00in"), Message::Text("\0in".into())] {
                assert_eq!(frames(new.read(message)), [Frame::new(Channel::Stdin, "in")]);
            }
        }
        let old = Dialect::of("channel.k8s.io");
        assert_eq!(old.message(Frame::new(Channel::Stdout, "out")), binary(b"\x01out"));
        assert_eq!(old.message(done()), Message::Ping(Bytes::new()));
        assert_eq!(old.message(failed()), binary(b"\x03no"));
        let text = |text: &str| Message::Text(text.to_owned().into());
        let old = Dialect::of("base64.channel.k8s.io");
        assert_eq!(old.message(failed()), text("3bm8="));
        assert_eq!(old.read(text("0bm8=")), b"\x00no"[..]);
        for nothing in ["", "0", "x", "\u{e9}", "0?"].map(text) {
            assert_eq!(frames(old.read(nothing.clone())), [], "{nothing:?}");
        }
        assert_eq!(Dialect::of("v4.base64.channel.k8s.io"), Dialect { is_text: true, reports_exit: true });
    }
}
