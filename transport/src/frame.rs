//! The frame codec. It does no I/O, must never panic, and never allocates based on a length that a peer only announces.
//!
//! ```text
//!  u32 big endian: bytes that follow │ version u8 │ kind u8 │ payload: MessagePack array
//! ```

use bytes::{Buf, Bytes, BytesMut};
use phalanx_actors::TRACEPARENT_LEN;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{decode, flow::Letter, remote::Envelope};

/// The newest protocol version. It defines the frames that follow the hello. Two nodes use the newest version that both
/// support.
pub const PROTOCOL_VERSION: u8 = 3;

/// The oldest supported version.
pub(crate) const PROTOCOL_VERSION_MIN: u8 = 3;

/// The version of frame and datagram headers. It is the same for all protocol versions, because the hello itself is a
/// frame.
pub(crate) const FRAME_VERSION: u8 = 1;

/// The default of `Limits::frame_bytes`.
pub const MAX_FRAME_BYTES: usize = 4 << 20;

/// The size limit of a hello, which is sent before the peer is admitted.
pub(crate) const MAX_HELLO_BYTES: usize = 4 << 10;

/// The maximum length of a path or message name, in bytes. It bounds the memory that a peer can use besides bodies.
pub(crate) const NAME_BYTES_MAX: usize = 512;

/// A payload up to this size is copied out of the receive buffer. A larger one gets its own buffer.
const LARGE_FRAME_BYTES: usize = 32 << 10;

/// Length, version and kind.
pub(crate) const HEADER_BYTES: usize = 6;

/// The header bytes that the length field includes: version and kind.
const COUNTED_HEADER_BYTES: usize = 2;

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    Hello = 1,
    Welcome = 2,
    Monitor = 3,
    Demonitor = 4,
    Down = 5,
    Tell = 6,
    Ask = 7,
    Reply = 8,
    Open = 9,
    Identity = 10,
    Signal = 11,
    Route = 12,
    Routed = 13,
    RoutedTraced = 14,
}

impl Kind {
    fn parse(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Hello,
            2 => Self::Welcome,
            3 => Self::Monitor,
            4 => Self::Demonitor,
            5 => Self::Down,
            6 => Self::Tell,
            7 => Self::Ask,
            8 => Self::Reply,
            9 => Self::Open,
            10 => Self::Identity,
            11 => Self::Signal,
            12 => Self::Route,
            13 => Self::Routed,
            14 => Self::RoutedTraced,
            _ => return None,
        })
    }
}

/// A one-way message.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Tell<'a> {
    pub(crate) path: &'a str,
    pub(crate) name: &'a str,
    pub(crate) version: u16,
    #[serde(borrow, with = "serde_bytes")]
    pub(crate) body: &'a [u8],
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    pub(crate) more: Option<More<'a>>,
}

/// The optional fields of a message. It is omitted if all have their defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct More<'a> {
    /// The oldest message version that can read this one. Defaults to the message's own version.
    pub(crate) version_min: u16,
    /// The target incarnation. Defaults to the current one.
    pub(crate) pid: Option<u64>,
    /// The sender's span, as a W3C `traceparent`. An invalid one is ignored.
    pub(crate) trace: Option<&'a str>,
}

impl<'a> More<'a> {
    /// Returns `None` if all fields have their defaults.
    pub(crate) fn new(message: Envelope<'_>, pid: Option<u64>, trace: Option<&'a str>) -> Option<Self> {
        let is_needed = pid.is_some() || trace.is_some() || message.version_min != message.version;
        is_needed.then_some(Self { version_min: message.version_min, pid, trace })
    }
}

/// Defines the destination of the tells that carry this number. Numbers count up from 0 on each lane.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Route<'a> {
    pub(crate) number: u32,
    pub(crate) path: &'a str,
    pub(crate) name: &'a str,
    pub(crate) version: u16,
    pub(crate) version_min: u16,
    pub(crate) pid: Option<u64>,
}

/// A one-way message on a numbered route. These are frequent, so they skip MessagePack:
/// ```text
///  u32 big endian: number of the route │ traceparent, 55 bytes, if the kind is `RoutedTraced` │ body
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Routed<'a> {
    pub(crate) number: u32,
    pub(crate) trace: Option<&'a str>,
    pub(crate) body: &'a [u8],
}

impl<'a> Routed<'a> {
    /// Parses a payload. Returns `None` if it is too short or of a different kind.
    pub(crate) fn parse(kind: Kind, payload: &'a [u8]) -> Option<Self> {
        let (number, rest) = payload.split_first_chunk::<4>()?;
        let (trace, body) = match kind {
            Kind::Routed => (None, rest),
            Kind::RoutedTraced => {
                let (trace, body) = rest.split_at_checked(TRACEPARENT_LEN)?;
                // An invalid trace is ignored.
                (std::str::from_utf8(trace).ok(), body)
            }
            _ => return None,
        };
        Some(Self { number: u32::from_be_bytes(*number), trace, body })
    }
}

/// A request, sent on its own stream.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Ask<'a> {
    pub(crate) path: &'a str,
    pub(crate) name: &'a str,
    pub(crate) version: u16,
    /// The time remaining until the caller's deadline.
    pub(crate) deadline_ms: u64,
    #[serde(borrow, with = "serde_bytes")]
    pub(crate) body: &'a [u8],
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    pub(crate) more: Option<More<'a>>,
}

/// The reply to an ask or an open.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Reply<'a> {
    pub(crate) status: u8,
    /// The encoded reply, or the error's text.
    #[serde(borrow, with = "serde_bytes")]
    pub(crate) body: &'a [u8],
}

/// Values of `Reply::status`.
pub(crate) mod status {
    pub(crate) const OK: u8 = 0;
    pub(crate) const NO_PROC: u8 = 1;
    pub(crate) const UNKNOWN_MESSAGE: u8 = 2;
    pub(crate) const BAD_MESSAGE: u8 = 3;
    pub(crate) const FAILED: u8 = 4;
    pub(crate) const TIMEOUT: u8 = 5;
    /// For asks with a pid. The body is the exit reason.
    pub(crate) const EXITED: u8 = 6;
    /// For asks with a pid.
    pub(crate) const NO_REPLY: u8 = 7;
}

/// The header of a stream. Raw bytes follow once the other side has replied.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Open<'a> {
    pub(crate) path: &'a str,
    #[serde(borrow, with = "serde_bytes")]
    pub(crate) header: &'a [u8],
}

/// Monitors a path. Answered by one `Down` with the same id.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MonitorPath<'a> {
    pub(crate) id: u64,
    pub(crate) path: &'a str,
    /// The target incarnation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pid: Option<u64>,
}

/// A signal that bypasses an actor's mailbox.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Signal<'a> {
    pub(crate) path: &'a str,
    /// The target incarnation, or `None` for the current one.
    pub(crate) pid: Option<u64>,
    /// The sending actor, for link signals.
    pub(crate) from: Option<(&'a str, u64)>,
    /// One of the constants in `signal`. Other values are ignored.
    pub(crate) what: u8,
    /// The encoded reason of a stop or an exit. Otherwise empty.
    #[serde(borrow, with = "serde_bytes")]
    pub(crate) reason: &'a [u8],
}

/// Values of `Signal::what`.
pub(crate) mod signal {
    pub(crate) const STOP: u8 = 0;
    pub(crate) const KILL: u8 = 1;
    pub(crate) const LINK: u8 = 2;
    pub(crate) const UNLINK: u8 = 3;
    /// `from` has exited.
    pub(crate) const EXIT: u8 = 4;
}

/// A protocol violation in a frame. It closes the connection.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub(crate) enum FrameError {
    #[error("frame of {bytes} bytes announced, the limit is {limit}")]
    TooLarge { bytes: usize, limit: usize },
    #[error("frame of {0} bytes announced, which is too short")]
    TooShort(usize),
    #[error("frame of version {0}, expected {FRAME_VERSION}")]
    Version(u8),
    #[error("unknown frame kind {0}")]
    Kind(u8),
    #[error("a {0:?} frame is not allowed here")]
    Unexpected(Kind),
    #[error("{kind:?} frame cannot be read: {reason}")]
    Payload { kind: Kind, reason: String },
    #[error("the certificate presented on the open connection is invalid: {0}")]
    Identity(String),
    #[error("path or message name of {0} bytes, the limit is {NAME_BYTES_MAX}")]
    NameTooLong(usize),
    #[error("route {0} is unknown, out of sequence, or over the limit")]
    Route(u32),
    #[error("more than {0} links to actors on this node")]
    Links(usize),
    #[error("a link from an actor with a path of {bytes} bytes, the limit is {limit}")]
    LinkPath { bytes: usize, limit: usize },
    #[error("stream ended inside a frame")]
    Truncated,
}

/// Rejects paths and names that are too long.
pub(crate) fn check_names<const N: usize>(names: [&str; N]) -> Result<(), FrameError> {
    match names.into_iter().map(str::len).max() {
        Some(longest) if longest > NAME_BYTES_MAX => Err(FrameError::NameTooLong(longest)),
        _ => Ok(()),
    }
}

/// Why a message could not be encoded as a frame.
#[derive(Debug)]
pub(crate) enum EncodeError {
    TooLarge { bytes: usize, limit: usize },
    Unencodable(String),
}

/// A parsed header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) kind: Kind,
    pub(crate) payload_bytes: usize,
}

impl Header {
    /// Parses and validates a header before any payload is read.
    pub(crate) fn parse(bytes: [u8; HEADER_BYTES], limit: usize) -> Result<Self, FrameError> {
        let [a, b, c, d, version, kind] = bytes;
        let announced = u32::from_be_bytes([a, b, c, d]) as usize;
        if announced > limit {
            return Err(FrameError::TooLarge { bytes: announced, limit });
        }
        let payload_bytes = announced.checked_sub(COUNTED_HEADER_BYTES).ok_or(FrameError::TooShort(announced))?;
        if version != FRAME_VERSION {
            return Err(FrameError::Version(version));
        }
        let kind = Kind::parse(kind).ok_or(FrameError::Kind(kind))?;
        Ok(Self { kind, payload_bytes })
    }
}

/// One frame. Its payload does not share an allocation with other data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) kind: Kind,
    pub(crate) payload: Bytes,
}

impl Frame {
    /// Reads the payload as a `T` that borrows from it.
    pub(crate) fn read<'a, T: Deserialize<'a>>(&'a self) -> Result<T, FrameError> {
        read_payload(self.kind, &self.payload)
    }
}

fn read_payload<'a, T: Deserialize<'a>>(kind: Kind, payload: &'a [u8]) -> Result<T, FrameError> {
    decode::from_slice(payload).map_err(|e| FrameError::Payload { kind, reason: e.to_string() })
}

/// Encodes one frame, at most `limit` bytes after the length field.
pub(crate) fn encode<T: Serialize>(kind: Kind, payload: &T, limit: usize) -> Result<Vec<u8>, EncodeError> {
    let mut out = vec![];
    put(&mut out, kind, payload, limit)?;
    Ok(out)
}

/// Appends one frame of at most `limit` bytes after the length field. Appends nothing on error.
fn put<T: Serialize>(out: &mut Vec<u8>, kind: Kind, payload: &T, limit: usize) -> Result<(), EncodeError> {
    let begins = out.len();
    out.extend_from_slice(&[0, 0, 0, 0, FRAME_VERSION, kind as u8]);
    let written = rmp_serde::encode::write(out, payload).map_err(|e| EncodeError::Unencodable(e.to_string()));
    let counted = out.len() - begins - (HEADER_BYTES - COUNTED_HEADER_BYTES);
    let sized = written.and_then(|()| {
        let length = u32::try_from(counted).ok().filter(|_| counted <= limit);
        length.ok_or(EncodeError::TooLarge { bytes: counted, limit })
    });
    match sized {
        Ok(length) => out[begins..begins + 4].copy_from_slice(&length.to_be_bytes()),
        Err(_) => out.truncate(begins),
    }
    sized.map(drop)
}

/// Rejects an outgoing path or name that the peer would reject.
pub(crate) fn check_sent(path: &str, name: &str) -> Result<(), EncodeError> {
    let bytes = path.len().max(name.len());
    if bytes > NAME_BYTES_MAX {
        return Err(EncodeError::TooLarge { bytes, limit: NAME_BYTES_MAX });
    }
    Ok(())
}

/// Appends a message with its full route.
pub(crate) fn put_tell(out: &mut Vec<u8>, letter: &Letter<'_>, limit: usize) -> Result<(), EncodeError> {
    let Letter { path, message, pid, trace, body } = *letter;
    check_sent(path, message.name)?;
    let more = More::new(message, pid, trace);
    let tell = Tell { path, name: message.name, version: message.version, body, more };
    put(out, Kind::Tell, &tell, limit)
}

/// The maximum size of a route frame, excluding its strings.
pub(crate) const ROUTE_HEAD_BYTES: usize = 48;

/// Appends the frame that announces a route's number. The caller must ensure that it fits the frame limit.
pub(crate) fn put_route(out: &mut Vec<u8>, number: u32, letter: &Letter<'_>) {
    let Letter { path, message, pid, .. } = *letter;
    let Envelope { name, version, version_min } = message;
    let route = Route { number, path, name, version, version_min, pid };
    // Encoding numbers and strings cannot fail.
    let _ = put(out, Kind::Route, &route, usize::MAX);
}

/// Appends a message on a numbered route.
pub(crate) fn put_routed(out: &mut Vec<u8>, number: u32, letter: &Letter<'_>, limit: usize) -> Result<(), EncodeError> {
    let trace = letter.trace.filter(|trace| trace.len() == TRACEPARENT_LEN);
    let kind = if trace.is_some() { Kind::RoutedTraced } else { Kind::Routed };
    let counted = COUNTED_HEADER_BYTES + 4 + trace.map_or(0, str::len) + letter.body.len();
    let length = u32::try_from(counted).ok().filter(|_| counted <= limit);
    let [a, b, c, d] = length.ok_or(EncodeError::TooLarge { bytes: counted, limit })?.to_be_bytes();
    let [e, f, g, h] = number.to_be_bytes();
    out.extend_from_slice(&[a, b, c, d, FRAME_VERSION, kind as u8, e, f, g, h]);
    out.extend_from_slice(trace.unwrap_or_default().as_bytes());
    out.extend_from_slice(letter.body);
    Ok(())
}

/// Splits a lane's bytes into frames, however they are chunked. Each payload owns only its own bytes, so that a small
/// message waiting for a slow handler does not retain a large receive buffer.
#[derive(Debug)]
pub(crate) struct Decoder {
    /// The reusable buffer for small frames.
    buffer: BytesMut,
    /// The bytes at the start of the buffer that were already returned as a frame.
    given: usize,
    /// The large frame being received. The buffer stays empty until it is complete.
    large: Option<Large>,
    limit: usize,
}

/// A frame that may borrow from a decoder.
#[derive(Debug)]
pub(crate) enum View<'a> {
    /// The kind and payload, valid until the decoder is used again.
    Small(Kind, &'a [u8]),
    Large(Frame),
}

impl View<'_> {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Self::Small(kind, _) => *kind,
            Self::Large(frame) => frame.kind,
        }
    }

    pub(crate) fn payload(&self) -> &[u8] {
        match self {
            Self::Small(_, payload) => payload,
            Self::Large(frame) => &frame.payload,
        }
    }

    /// Reads the payload as a `T` that borrows from it.
    pub(crate) fn read<'a, T: Deserialize<'a>>(&'a self) -> Result<T, FrameError> {
        read_payload(self.kind(), self.payload())
    }
}

/// A frame over `LARGE_FRAME_BYTES`, collected in its own buffer.
#[derive(Debug)]
struct Large {
    header: Header,
    payload: Vec<u8>,
}

impl Decoder {
    pub(crate) fn new(limit: usize) -> Self {
        Self { buffer: BytesMut::new(), given: 0, large: None, limit }
    }

    /// Adds received bytes. If the caller drains all frames after each push, the decoder holds at most one frame plus
    /// this piece.
    pub(crate) fn push(&mut self, piece: &[u8]) {
        let rest = match &mut self.large {
            Some(large) => large.take(piece),
            None => piece,
        };
        self.buffer.extend_from_slice(rest);
    }

    /// Like `view`, but returns an owned frame.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(crate) fn next(&mut self) -> Result<Option<Frame>, FrameError> {
        Ok(self.view()?.map(|frame| match frame {
            View::Small(kind, payload) => Frame { kind, payload: Bytes::copy_from_slice(payload) },
            View::Large(frame) => frame,
        }))
    }

    /// Returns the next complete frame, or `None` if more bytes are needed. A small frame is not copied.
    pub(crate) fn view(&mut self) -> Result<Option<View<'_>>, FrameError> {
        self.buffer.advance(std::mem::take(&mut self.given));
        if self.large.is_none() {
            let Some(header) = self.buffer.first_chunk::<HEADER_BYTES>() else {
                return Ok(None);
            };
            let header = Header::parse(*header, self.limit)?;
            if header.payload_bytes <= LARGE_FRAME_BYTES {
                let end = HEADER_BYTES + header.payload_bytes;
                let Some(payload) = self.buffer.get(HEADER_BYTES..end) else {
                    return Ok(None);
                };
                self.given = end;
                return Ok(Some(View::Small(header.kind, payload)));
            }
            self.buffer.advance(HEADER_BYTES);
            let mut large = Large { header, payload: Vec::new() };
            let taken = self.buffer.len() - large.take(&self.buffer).len();
            self.buffer.advance(taken);
            self.large = Some(large);
        }
        match self.large.take_if(|large| large.missing() == 0) {
            Some(Large { header, payload }) => {
                Ok(Some(View::Large(Frame { kind: header.kind, payload: payload.into_boxed_slice().into() })))
            }
            None => Ok(None),
        }
    }

    /// Returns whether the input so far ends at a frame boundary.
    pub(crate) fn is_at_boundary(&self) -> bool {
        self.buffer.len() == self.given && self.large.is_none()
    }

    /// Returns the number of bytes buffered for incomplete frames.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(crate) fn held_bytes(&self) -> usize {
        self.buffer.len() - self.given + self.large.as_ref().map_or(0, |large| large.payload.len())
    }
}

impl Large {
    fn missing(&self) -> usize {
        self.header.payload_bytes - self.payload.len()
    }

    /// Consumes the bytes that belong to this frame and returns the rest. Memory grows with the bytes received, not
    /// with the announced length.
    fn take<'a>(&mut self, piece: &'a [u8]) -> &'a [u8] {
        let (own, rest) = piece.split_at(piece.len().min(self.missing()));
        self.payload.extend_from_slice(own);
        rest
    }
}

#[cfg(test)]
mod tests;
