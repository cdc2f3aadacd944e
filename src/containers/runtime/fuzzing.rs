//! The body of the fuzz target `spdy` in `fuzz/`, also run on its seeds by the test below.

use bytes::BytesMut;
use tokio_util::codec::Decoder as _;

use crate::attach;
use crate::spdy::{Decoder, Encoder, Frame, SpdyError};

/// Decodes SPDY and the frames of a session. The first byte selects a chunk size, on which SPDY's frames and errors
/// must not depend. They must also survive a round trip.
pub fn spdy(data: &[u8]) {
    let Some((cut, bytes)) = data.split_first() else { return };
    let whole = decode(bytes, usize::MAX);
    assert_eq!(whole, decode(bytes, usize::from(*cut) + 1), "splitting the input changed the decoded frames");

    let (mut encoder, mut encoded) = (Encoder::default(), BytesMut::new());
    for frame in &whole.0 {
        encoder.encode(frame, &mut encoded);
    }
    let again = decode(&encoded, usize::MAX);
    // Headers grow when their invalid UTF-8 is replaced.
    if again.1 != Some(SpdyError::HeadersTooLong) {
        assert_eq!(again, (whole.0, None), "the frames changed in a round trip");
    }

    let mut session = BytesMut::from(bytes);
    while let Ok(Some(frame)) = attach::Frames.decode(&mut session) {
        assert!(frame.payload.len() <= attach::FRAME_BYTES_MAX);
    }
}

/// The frames up to the first error.
fn decode(bytes: &[u8], chunk_bytes: usize) -> (Vec<Frame>, Option<SpdyError>) {
    let (mut decoder, mut frames) = (Decoder::default(), vec![]);
    for chunk in bytes.chunks(chunk_bytes) {
        decoder.push(chunk);
        loop {
            match decoder.next_frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => return (frames, Some(error)),
            }
        }
    }
    (frames, None)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_seeds_of_spdy_pass() {
        for seed in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fuzz/seeds/spdy")).expect("seeds")
        {
            super::spdy(&std::fs::read(seed.expect("a seed").path()).expect("readable"));
        }
    }
}
