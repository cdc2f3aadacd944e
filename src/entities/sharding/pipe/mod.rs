//! A pipe: one stream from a node to a host, which carries all its calls and subscriptions.
//!
//! The transport allows only a few hundred requests to a peer at a time, and Raft needs them. A call that waits for a
//! slow actor holds nothing of a pipe, so any number can. The stream has a lower priority than Raft's requests, and its
//! end tells both sides exactly which calls and events may be lost.
//!
//! Both ends run on the transport's thread, which saves each call thread switches. They only move bytes there, and
//! run none of the program's code.
//!
//! A frame is its length in four bytes, then MessagePack. New fields go at the end, with defaults. New variants need a
//! new [`PATH`].

pub(crate) mod dial;
pub(crate) mod order;
mod outbox;
pub(crate) mod serve;

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use phalanx_transport::{RecvStream, Transport};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

pub(crate) use self::outbox::Outbox;
use crate::client::MESSAGE_BYTES_MAX;
use crate::wire::{Outcome, Request};

/// The path at which a host accepts pipes.
pub(crate) const PATH: &str = "sharding/pipe";
/// The largest message, with room for its envelope.
const FRAME_BYTES_MAX: usize = MESSAGE_BYTES_MAX + (64 << 10);
const LENGTH_BYTES: usize = 4;
/// The number in a host's last answer, which stands for all calls that it has not read.
const ALL_UNREAD: u64 = u64::MAX;
/// How long a host that stops may take to write its last answers.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
pub(crate) enum ToHost<R = Request> {
    Call(u64, R),
    /// The caller no longer waits.
    Cancel(u64),
    /// The host confirms it with an answer to the number, or without one, with a [`ToCaller::Loss`].
    Subscribe(Option<u64>, String),
    Unsubscribe(String),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum ToCaller {
    /// The first frame: the host has accepted the pipe.
    Welcome,
    Answer(u64, Outcome),
    Event(String, Bytes),
    /// Events of this topic, or of any, may have been lost.
    Loss(Option<String>),
}

pub(crate) fn encode(frame: &impl Serialize) -> Bytes {
    let mut bytes = Vec::with_capacity(256);
    bytes.resize(LENGTH_BYTES, 0);
    rmp_serde::encode::write(&mut bytes, frame).expect("frames consist of strings, numbers and bytes");

    // The reader refuses a frame that is too long.
    let length = u32::try_from(bytes.len() - LENGTH_BYTES).unwrap_or(u32::MAX);
    bytes[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
    bytes.into()
}

struct Frames {
    stream: FramedRead<RecvStream, LengthDelimitedCodec>,
    transport: Transport,
}

impl Frames {
    fn new(stream: RecvStream, transport: Transport) -> Self {
        Self { stream: LengthDelimitedCodec::builder().max_frame_length(FRAME_BYTES_MAX).new_read(stream), transport }
    }

    /// Returns the next frame, or `None` if the stream has ended or is unreadable.
    async fn next<T: DeserializeOwned>(&mut self) -> Option<T> {
        // A burst of buffered frames must not delay the lease's datagrams.
        tokio::task::coop::consume_budget().await;

        let frame = self.stream.next().await?.ok()?;
        let decoded = self.transport.unpack(&frame);
        decoded.inspect_err(|error| tracing::warn!(%error, "a node sent an unreadable frame to the actors")).ok()
    }
}
