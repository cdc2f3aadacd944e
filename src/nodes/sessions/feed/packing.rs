//! The frames of a batch as they are sent: each with its length, in chunks that are compressed once for all agents.
//! Does no I/O.
//!
//! A packed frame is [`PACKED`] followed by a deflated chunk. Nodes and endpoints resemble each other, so that saves
//! about nine tenths of a snapshot.
use std::io::{self, Read, Write};
use std::ops::{Deref, Range};
use std::sync::OnceLock;

use bytes::{Buf, BufMut, Bytes};
use flate2::Compression;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;

use super::FRAME_BYTES_MAX;

/// How a packed frame begins. All other frames are JSON.
pub(crate) const PACKED: &[u8] = b"\0";
/// A chunk ends with the frame that makes it this large.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;
/// A smaller chunk is not worth compressing.
const PACKED_BYTES_MIN: usize = 256;
const LENGTH_BYTES: usize = size_of::<u32>();
const UNPACKED_BYTES_MAX: usize = CHUNK_BYTES + LENGTH_BYTES + FRAME_BYTES_MAX;

/// Frames that several agents may share.
#[derive(Debug)]
pub struct Frames {
    frames: Vec<Bytes>,
    chunks: Vec<Chunk>,
}

#[derive(Debug)]
struct Chunk {
    frames: Range<usize>,
    /// Computed for the first agent that needs it, outside the hub's lock.
    packed: OnceLock<Bytes>,
}

impl Frames {
    /// The bytes to send, chunk by chunk.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = Bytes> {
        self.chunks
            .iter()
            .map(move |chunk| chunk.packed.get_or_init(|| packed(joined(&self.frames[chunk.frames.clone()]))).clone())
    }
}

impl FromIterator<Bytes> for Frames {
    fn from_iter<I: IntoIterator<Item = Bytes>>(frames: I) -> Self {
        let frames: Vec<Bytes> = frames.into_iter().collect();
        let mut chunks = Vec::new();
        let mut start = 0;
        let mut bytes = 0;

        for (at, frame) in frames.iter().enumerate() {
            bytes += LENGTH_BYTES + frame.len();
            if bytes >= CHUNK_BYTES || at + 1 == frames.len() {
                chunks.push(Chunk { frames: start..at + 1, packed: OnceLock::new() });
                start = at + 1;
                bytes = 0;
            }
        }
        Self { frames, chunks }
    }
}

impl Deref for Frames {
    type Target = [Bytes];

    fn deref(&self) -> &[Bytes] {
        &self.frames
    }
}

/// Returns the frames, each preceded by its length.
pub(crate) fn joined(frames: &[Bytes]) -> Bytes {
    let mut joined = Vec::with_capacity(frames.iter().map(|frame| LENGTH_BYTES + frame.len()).sum());
    for frame in frames {
        joined.put_u32(frame.len() as u32);
        joined.put_slice(frame);
    }
    joined.into()
}

/// Returns a chunk as one packed frame, unless that would not be smaller.
fn packed(chunk: Bytes) -> Bytes {
    if chunk.len() < PACKED_BYTES_MIN {
        return chunk;
    }

    let mut encoder = DeflateEncoder::new(PACKED.to_vec(), Compression::new(2));
    match encoder.write_all(&chunk).and_then(|()| encoder.finish()) {
        Ok(frame) if LENGTH_BYTES + frame.len() < chunk.len().min(FRAME_BYTES_MAX) => joined(&[frame.into()]),
        _ => chunk,
    }
}

/// Returns the frames in a packed one, given without its [`PACKED`].
pub(crate) fn unpacked(deflated: &[u8]) -> io::Result<Vec<Bytes>> {
    let mut chunk = Vec::new();
    DeflateDecoder::new(deflated).take(UNPACKED_BYTES_MAX as u64 + 1).read_to_end(&mut chunk)?;
    if chunk.len() > UNPACKED_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }

    let mut rest = Bytes::from(chunk);
    let mut frames = Vec::new();
    while !rest.is_empty() {
        let length = rest.try_get_u32()? as usize;
        if length > rest.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        frames.push(rest.split_to(length));
    }
    Ok(frames)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn received(frames: &Frames) -> Vec<Bytes> {
        let mut received = Vec::new();
        for mut chunk in frames.chunks() {
            while !chunk.is_empty() {
                let length = chunk.get_u32() as usize;
                let frame = chunk.split_to(length);
                assert!(frame.len() <= FRAME_BYTES_MAX);
                match frame.strip_prefix(PACKED) {
                    Some(deflated) => received.extend(unpacked(deflated).unwrap()),
                    None => received.push(frame),
                }
            }
        }
        received
    }

    #[test]
    fn frames_of_any_size_arrive_unchanged() {
        let mut random = StdRng::seed_from_u64(1);
        let noise: Bytes = std::iter::once(b'{').chain((0..CHUNK_BYTES).map(|_| random.random())).collect();
        let text = |bytes: usize| Bytes::from(vec![b'x'; bytes]);
        let largest = [text(CHUNK_BYTES - LENGTH_BYTES - 1), text(FRAME_BYTES_MAX)];

        for sent in [&[][..], &[text(1)], &[noise, text(300), text(0)], &largest] {
            let frames: Frames = sent.iter().cloned().collect();
            assert!(received(&frames) == sent);
        }
    }

    #[test]
    fn similar_objects_shrink_and_are_compressed_once() {
        let node =
            |number| format!(r#"{{"applied":{{"kind":"Node","object":{{"metadata":{{"name":"n{number}"}}}}}}}}"#);
        let frames: Frames = (0..5_000).map(|number| Bytes::from(node(number))).collect();
        let size: usize = frames.chunks().map(|chunk| chunk.len()).sum();

        assert!(size * 10 < joined(&frames.frames).len());
        assert!(frames.chunks().zip(frames.chunks()).all(|(one, other)| one.as_ptr() == other.as_ptr()));
    }

    #[test]
    fn damaged_and_oversized_chunks_are_refused() {
        let deflated = |chunk: Vec<u8>| packed(chunk.into()).slice(LENGTH_BYTES + PACKED.len()..);

        assert!(unpacked(b"not deflated").is_err());
        assert!(unpacked(&deflated(vec![1; 1_000])).is_err(), "a frame is longer than its chunk");
        assert!(unpacked(&deflated(vec![0; UNPACKED_BYTES_MAX + LENGTH_BYTES])).is_err());
    }
}
