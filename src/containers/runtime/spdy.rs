//! A sans-I/O codec for the subset of SPDY/3.1 that Kubernetes clients use to multiplex streams over one connection.
//!
//! ```text
//! control  1 | version 3 (15 bits) | type (16) | flags (8) | length (24) | type-specific payload
//! data     0 | stream (31 bits)                | flags (8) | length (24) | bytes
//! ```
//! Header compression keeps state for the whole connection, so every header block must pass through one [`Decoder`] in
//! order. Flow control is not implemented, because no client honors it. Every size that a peer controls is limited. The
//! gateway uses this codec as a server, and the CLI and `containerd` use it as clients.
use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress};

/// The maximum accepted frame size. Clients send one read at a time, which is tens of KiB.
pub const FRAME_BYTES_MAX: usize = 1024 * 1024;
/// Longest block of headers, decompressed.
pub const HEADERS_BYTES_MAX: usize = 64 * 1024;
const HEAD_BYTES: usize = 8;
const VERSION: u16 = 3;
const CONTROL: u16 = 0x8000;
const FIN: u8 = 1;
const LENGTH_MASK: u32 = 0x00ff_ffff;
const STREAM_MASK: u32 = 0x7fff_ffff;

const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const GOAWAY: u16 = 7;
const HEADERS: u16 = 8;

/// The RST_STREAM status for a rejected stream.
pub const REFUSED_STREAM: u32 = 3;
/// The RST_STREAM status for a stream that its sender cancels.
pub const CANCEL: u32 = 5;

/// Names in lower case.
pub type Headers = Vec<(String, String)>;

/// A SPDY frame, with its headers uncompressed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// Opens a stream.
    SynStream {
        /// The new stream's ID.
        stream: u32,
        /// This is the sender's last frame on the stream.
        fin: bool,
        /// They describe the purpose of the stream.
        headers: Headers,
    },
    /// Accepts a stream that the peer has opened.
    SynReply {
        /// The stream's ID.
        stream: u32,
        /// This is the sender's last frame on the stream.
        fin: bool,
        /// The headers of the response.
        headers: Headers,
    },
    /// Aborts a stream.
    Reset {
        /// The stream's ID.
        stream: u32,
        /// The reason, such as [`CANCEL`] or [`REFUSED_STREAM`].
        status: u32,
    },
    /// Asks the peer to return this ID, or returns it.
    Ping(u32),
    /// The sender accepts no more streams.
    GoAway,
    /// Adds headers to an open stream.
    Headers {
        /// The stream's ID.
        stream: u32,
        /// This is the sender's last frame on the stream.
        fin: bool,
        /// The additional headers.
        headers: Headers,
    },
    /// Carries a part of a stream's contents.
    Data {
        /// The stream's ID.
        stream: u32,
        /// This is the sender's last frame on the stream.
        fin: bool,
        /// The payload, which may be empty.
        bytes: Bytes,
    },
}

/// A peer sent invalid SPDY/3.1 or exceeded a limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpdyError {
    /// A control frame has this version instead of 3.
    #[error("SPDY version {0} is not supported, only 3")]
    Version(u16),
    /// A frame has this length, which exceeds [`FRAME_BYTES_MAX`].
    #[error("a SPDY frame of {0} bytes is longer than {FRAME_BYTES_MAX}")]
    FrameTooLong(usize),
    /// A frame's headers exceed [`HEADERS_BYTES_MAX`].
    #[error("SPDY headers are longer than {HEADERS_BYTES_MAX} bytes")]
    HeadersTooLong,
    /// A frame is malformed.
    #[error("a SPDY frame is malformed")]
    Damaged,
}

/// Decodes a peer's bytes into frames.
pub struct Decoder {
    buffer: BytesMut,
    inflate: Decompress,
}

impl Default for Decoder {
    fn default() -> Self {
        Self { buffer: BytesMut::new(), inflate: Decompress::new(true) }
    }
}

impl Decoder {
    /// Appends bytes from the connection, which may end within a frame.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next complete frame. Frames of unused types are skipped.
    ///
    /// # Errors
    /// The input is invalid, and the connection must be closed.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, SpdyError> {
        while let Some(head) = self.buffer.first_chunk::<HEAD_BYTES>() {
            let mut head = &head[..];
            let (first, flags_and_length) = (head.get_u32(), head.get_u32());
            let fin = (flags_and_length >> 24) as u8 & FIN != 0;
            let length = (flags_and_length & LENGTH_MASK) as usize;
            if length > FRAME_BYTES_MAX {
                return Err(SpdyError::FrameTooLong(length));
            }
            if self.buffer.len() < HEAD_BYTES + length {
                return Ok(None);
            }
            self.buffer.advance(HEAD_BYTES);
            let body = self.buffer.split_to(length).freeze();
            let (kind, version) = (first as u16, (first >> 16) as u16);
            if version & CONTROL == 0 {
                return Ok(Some(Frame::Data { stream: first, fin, bytes: body }));
            }
            if version != CONTROL | VERSION {
                return Err(SpdyError::Version(version & !CONTROL));
            }
            if let Some(frame) = self.control(kind, fin, body)? {
                return Ok(Some(frame));
            }
        }
        Ok(None)
    }

    fn control(&mut self, kind: u16, fin: bool, mut body: Bytes) -> Result<Option<Frame>, SpdyError> {
        let mut number = || body.try_get_u32().map_err(|_| SpdyError::Damaged);
        Ok(Some(match kind {
            SYN_STREAM => {
                let (stream, _associated) = (number()? & STREAM_MASK, number()?);
                let _priority_and_slot = body.try_get_u16().map_err(|_| SpdyError::Damaged)?;
                Frame::SynStream { stream, fin, headers: self.headers(&body)? }
            }
            SYN_REPLY => Frame::SynReply { stream: number()? & STREAM_MASK, fin, headers: self.headers(&body)? },
            HEADERS => Frame::Headers { stream: number()? & STREAM_MASK, fin, headers: self.headers(&body)? },
            RST_STREAM => Frame::Reset { stream: number()? & STREAM_MASK, status: number()? },
            PING => Frame::Ping(number()?),
            GOAWAY => Frame::GoAway,
            _ => return Ok(None),
        }))
    }

    fn headers(&mut self, packed: &[u8]) -> Result<Headers, SpdyError> {
        let plain = self.inflate(packed)?;
        let mut plain = &plain[..];
        let count = plain.try_get_u32().map_err(|_| SpdyError::Damaged)?;
        let mut text = || {
            let length = plain.try_get_u32().map_err(|_| SpdyError::Damaged)? as usize;
            let text = plain.get(..length).ok_or(SpdyError::Damaged)?;
            plain = &plain[length..];
            Ok(String::from_utf8_lossy(text).into_owned())
        };
        // Each header takes at least eight bytes, so an inflated count fails when the input runs out.
        (0..count).map(|_| Ok((text()?.to_ascii_lowercase(), text()?))).collect()
    }

    fn inflate(&mut self, mut packed: &[u8]) -> Result<Vec<u8>, SpdyError> {
        const ROOM_BYTES: usize = 4096;
        let mut plain = Vec::with_capacity(ROOM_BYTES);
        loop {
            let before = self.inflate.total_in();
            let done = self.inflate.decompress_vec(packed, &mut plain, FlushDecompress::Sync);
            packed = &packed[(self.inflate.total_in() - before) as usize..];
            match done {
                Err(error) if error.needs_dictionary().is_some() => {
                    self.inflate.set_dictionary(&dictionary()).map_err(|_| SpdyError::Damaged)?;
                }
                Err(_) => return Err(SpdyError::Damaged),
                Ok(_) if plain.len() > HEADERS_BYTES_MAX => return Err(SpdyError::HeadersTooLong),
                // Spare output capacity means that the decompressor has nothing more to emit.
                Ok(_) if plain.len() < plain.capacity() => {
                    return if packed.is_empty() { Ok(plain) } else { Err(SpdyError::Damaged) };
                }
                Ok(_) => plain.reserve(ROOM_BYTES),
            }
        }
    }
}

/// Encodes frames into bytes.
pub struct Encoder {
    deflate: Compress,
}

impl Default for Encoder {
    fn default() -> Self {
        let mut deflate = Compress::new(Compression::fast(), true);
        // This fails only in the middle of a stream. Peers could decode the headers even without the dictionary.
        let _ = deflate.set_dictionary(&dictionary());
        Self { deflate }
    }
}

impl Encoder {
    /// Appends a frame to `to`.
    pub fn encode(&mut self, frame: &Frame, to: &mut BytesMut) {
        match frame {
            Frame::Data { stream, fin, bytes } => {
                to.reserve(HEAD_BYTES + bytes.len());
                to.put_u32(stream & STREAM_MASK);
                to.put_u32(u32::from(if *fin { FIN } else { 0 }) << 24 | bytes.len() as u32 & LENGTH_MASK);
                to.put_slice(bytes);
            }
            Frame::SynStream { stream, fin, headers } => {
                let mut body = Vec::new();
                body.put_u32(*stream);
                body.put_u32(0);
                body.put_u16(0);
                self.headers(headers, &mut body);
                control(SYN_STREAM, *fin, &body, to);
            }
            Frame::SynReply { stream, fin, headers } | Frame::Headers { stream, fin, headers } => {
                let kind = if matches!(frame, Frame::SynReply { .. }) { SYN_REPLY } else { HEADERS };
                let mut body = Vec::new();
                body.put_u32(*stream);
                self.headers(headers, &mut body);
                control(kind, *fin, &body, to);
            }
            Frame::Reset { stream, status } => {
                control(RST_STREAM, false, &[stream.to_be_bytes(), status.to_be_bytes()].concat(), to);
            }
            Frame::Ping(id) => control(PING, false, &id.to_be_bytes(), to),
            Frame::GoAway => control(GOAWAY, false, &[0; 8], to),
        }
    }

    fn headers(&mut self, headers: &Headers, to: &mut Vec<u8>) {
        let mut plain = Vec::new();
        plain.put_u32(headers.len() as u32);
        for text in headers.iter().flat_map(|(name, value)| [name, value]) {
            plain.put_u32(text.len() as u32);
            plain.put_slice(text.as_bytes());
        }
        let mut rest = &plain[..];
        loop {
            to.reserve(plain.len() + 64);
            let before = self.deflate.total_in();
            let done = self.deflate.compress_vec(rest, to, FlushCompress::Sync);
            rest = &rest[(self.deflate.total_in() - before) as usize..];
            if done.is_err() || rest.is_empty() && to.len() < to.capacity() {
                return;
            }
        }
    }
}

fn control(kind: u16, fin: bool, body: &[u8], to: &mut BytesMut) {
    to.put_u16(CONTROL | VERSION);
    to.put_u16(kind);
    to.put_u32(u32::from(if fin { FIN } else { 0 }) << 24 | body.len() as u32 & LENGTH_MASK);
    to.put_slice(body);
}

/// The first part of the SPDY/3 header dictionary. Each word is preceded by its four-byte length.
const WORDS: &str = "options head post put delete trace accept accept-charset accept-encoding accept-language accept-ranges \
    age allow authorization cache-control connection content-base content-encoding content-language content-length \
    content-location content-md5 content-range content-type date etag expect expires from host if-match if-modified-since \
    if-none-match if-range if-unmodified-since last-modified location max-forwards pragma proxy-authenticate \
    proxy-authorization range referer retry-after server te trailer transfer-encoding upgrade user-agent vary via warning \
    www-authenticate method get status 200\u{a0}OK version HTTP/1.1 url public set-cookie keep-alive origin";
/// The rest of the dictionary, which has no length prefixes.
const REST: &str = "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505\
    203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 Forbidden\
    404 Not Found500 Internal Server Error501 Not Implemented503 Service Unavailable\
    Jan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMT\
    chunked,text/html,image/png,image/jpg,image/gif,application/xml,application/xhtml+xml,text/plain,text/javascript,\
    publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset=iso-8859-1,utf-,*,enq=0.";

fn dictionary() -> Vec<u8> {
    let mut bytes = Vec::new();
    for word in WORDS.split(' ') {
        let word = word.replace('\u{a0}', " ");
        bytes.put_u32(word.len() as u32);
        bytes.put_slice(word.as_bytes());
    }
    bytes.put_slice(REST.as_bytes());
    bytes
}

#[cfg(test)]
mod tests;
