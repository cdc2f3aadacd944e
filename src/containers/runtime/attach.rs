//! Multiplexes the live streams of a process over one connection: the frame format, the shim's end and the agent's end.
//!
//! ```text
//! container ──> shim: Fanout ──frames──> agent: session() ──> Session ──frames──> server ──> client
//!     stdin <── shim: Stdin  <──frames── agent            <── Session <──frames── server <── client
//! ```
//! A frame consists of a channel (one byte), the payload length (four bytes, big-endian) and the payload. The channels
//! are those of Kubernetes' `v5.channel.k8s.io`. Frames are not acknowledged: the connection provides flow control.
//! [`Fanout`] and [`Stdin`] are meant for the poll loop of a single-threaded shim. They never block, and a container
//! never waits for a client.
mod client;
mod fanout;

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio_util::codec::{Decoder, Encoder};

pub use client::{SESSION_LOST, session};
pub use fanout::{CLIENT_WAITING_BYTES_MAX, Fanout, STDIN_WAITING_BYTES_MAX, Stdin};

/// With this variable and `stdinOnce`, the `oci` runtime holds back a container's output and exit until a client has
/// attached, and never drops that client for being slow.
pub const AWAIT_ATTACH: &str = "PHALANX_AWAIT_ATTACH";
/// Longest payload of a frame.
pub const FRAME_BYTES_MAX: usize = 64 * 1024;
const HEAD_BYTES: usize = 5;

/// The stream that a frame belongs to, numbered as in Kubernetes' remote command protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    /// Input for the process.
    Stdin = 0,
    /// The process's standard output.
    Stdout = 1,
    /// The process's standard error.
    Stderr = 2,
    /// The exit status, as JSON. This is the last frame of a session.
    Status = 3,
    /// [`TerminalSize`](super::TerminalSize), as JSON.
    Resize = 4,
    /// Closes the channel whose number is the one-byte payload.
    Close = 255,
}

impl Channel {
    /// Returns `None` if no channel has this number.
    pub fn of(number: u8) -> Option<Self> {
        [Self::Stdin, Self::Stdout, Self::Stderr, Self::Status, Self::Resize, Self::Close]
            .into_iter()
            .find(|channel| *channel as u8 == number)
    }
}

/// One message between a shim and an attached client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// Determines the meaning of the payload.
    pub channel: Channel,
    /// At most [`FRAME_BYTES_MAX`].
    pub payload: Bytes,
}

impl Frame {
    /// Creates a frame that carries `payload` on `channel`.
    pub fn new(channel: Channel, payload: impl Into<Bytes>) -> Self {
        Self { channel, payload: payload.into() }
    }

    /// Creates a frame that closes one channel and leaves the others open.
    pub fn end_of(channel: Channel) -> Self {
        Self::new(Channel::Close, vec![channel as u8])
    }

    /// Whether this frame closes `channel`.
    pub fn ends(&self, channel: Channel) -> bool {
        self.channel == Channel::Close && self.payload.first() == Some(&(channel as u8))
    }
}

/// The frame codec. It needs no async runtime.
#[derive(Clone, Copy, Debug, Default)]
pub struct Frames;

impl Decoder for Frames {
    type Item = Frame;
    type Error = io::Error;

    fn decode(&mut self, from: &mut BytesMut) -> io::Result<Option<Frame>> {
        let Some(&[channel, a, b, c, d]) = from.first_chunk::<HEAD_BYTES>() else { return Ok(None) };
        let invalid = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
        let channel = Channel::of(channel).ok_or_else(|| invalid(format!("unknown session channel {channel}")))?;
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(invalid(format!("a frame of {length} bytes is longer than {FRAME_BYTES_MAX}")));
        }
        if from.len() < HEAD_BYTES + length {
            from.reserve(HEAD_BYTES + length - from.len());
            return Ok(None);
        }
        from.advance(HEAD_BYTES);
        Ok(Some(Frame { channel, payload: from.split_to(length).freeze() }))
    }
}

impl Encoder<Frame> for Frames {
    type Error = io::Error;

    fn encode(&mut self, frame: Frame, to: &mut BytesMut) -> io::Result<()> {
        match frame.payload.is_empty() {
            true => head(frame.channel, 0, to),
            false => put(frame.channel, &frame.payload, to),
        }
        Ok(())
    }
}

/// Appends `bytes` to `to` as frames of `channel`, splitting them as needed. Appends nothing for empty input.
pub fn put(channel: Channel, bytes: &[u8], to: &mut BytesMut) {
    for piece in bytes.chunks(FRAME_BYTES_MAX) {
        head(channel, piece.len(), to);
        to.put_slice(piece);
    }
}

fn head(channel: Channel, length: usize, to: &mut BytesMut) {
    to.reserve(HEAD_BYTES + length);
    to.put_u8(channel as u8);
    to.put_u32(length as u32);
}

#[cfg(test)]
mod tests;
