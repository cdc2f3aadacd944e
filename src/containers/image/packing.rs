//! Layer compression: none, gzip or zstd. A compressed layer may consist of several frames, as seekable layers do.
//!
//! The format is detected from the first bytes, because older registries sometimes report the wrong media type. Called
//! by `load` and `unpack`.

use std::io::{self, BufRead, BufReader, Read};

use flate2::bufread::MultiGzDecoder;
use oci_spec::image::MediaType;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use super::ImageError;

const GZIP: [u8; 2] = [0x1f, 0x8b];
const ZSTD: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// The most that a zstd frame may make the decoder keep in memory. The format allows terabytes, and
/// `zstd --long` uses 128 MiB.
const WINDOW_BYTES_MAX: u64 = 512 << 20;

/// Rejects media types that are not readable layers. Docker's types are accepted, and so are non-distributable layers,
/// which registries usually serve like any other.
pub(crate) fn check_type(media_type: &MediaType) -> Result<(), ImageError> {
    let is_layer = match media_type {
        MediaType::ImageLayer | MediaType::ImageLayerGzip | MediaType::ImageLayerZstd => true,
        MediaType::ImageLayerNonDistributable
        | MediaType::ImageLayerNonDistributableGzip
        | MediaType::ImageLayerNonDistributableZstd => true,
        MediaType::Other(other) => ["diff.tar", "foreign.diff.tar"].iter().any(|kind| {
            other.strip_prefix("application/vnd.docker.image.rootfs.").is_some_and(|of| of.starts_with(kind))
        }),
        _ => false,
    };
    match is_layer {
        true => Ok(()),
        false => Err(ImageError::Unsupported(format!("it is not a container image: it contains {media_type}"))),
    }
}

/// Detects the media type of a layer or archive from its first bytes.
pub(crate) fn type_of(begin: &[u8]) -> MediaType {
    // pzstd starts with such a frame.
    let is_skippable_frame = matches!(begin, [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..]);
    if begin.starts_with(&GZIP) {
        MediaType::ImageLayerGzip
    } else if begin.starts_with(&ZSTD) || is_skippable_frame {
        MediaType::ImageLayerZstd
    } else {
        MediaType::ImageLayer
    }
}

/// Returns a reader for the decompressed content of a layer or archive.
pub(crate) fn unpacked(layer: impl Read + Send + 'static) -> io::Result<Box<dyn Read + Send>> {
    let mut layer = BufReader::with_capacity(super::store::PIECE_BYTES, layer);
    Ok(match type_of(layer.fill_buf()?) {
        MediaType::ImageLayerGzip => Box::new(MultiGzDecoder::new(layer)),
        MediaType::ImageLayerZstd => Box::new(Zstd { from: layer, frame: FrameDecoder::new(), within: false }),
        _ => Box::new(layer),
    })
}

/// Decodes all frames of a zstd stream, ignoring skippable frames (RFC 8878, 3.1.2).
struct Zstd<R> {
    from: R,
    frame: FrameDecoder,
    /// Whether the decoder is in the middle of a frame.
    within: bool,
}

impl<R: BufRead> Read for Zstd<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if into.is_empty() {
            return Ok(0);
        }
        loop {
            if !self.within {
                if self.from.fill_buf()?.is_empty() {
                    return Ok(0);
                }
                // A decoder that is used again allocates the whole window at once, even for a tiny frame.
                self.frame = FrameDecoder::new();
                self.frame.set_max_window_size(WINDOW_BYTES_MAX);
                match self.frame.reset(&mut self.from) {
                    Err(FrameDecoderError::WindowSizeTooBig { .. }) => {
                        let why = format!("its zstd window is larger than {} MiB", WINDOW_BYTES_MAX >> 20);
                        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
                    }
                    Ok(()) => self.within = true,
                    Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                        length, ..
                    })) => {
                        let length = u64::from(length);
                        if io::copy(&mut (&mut self.from).take(length), &mut io::sink())? < length {
                            return Err(io::ErrorKind::UnexpectedEof.into());
                        }
                        continue;
                    }
                    Err(error) => return Err(io::Error::new(io::ErrorKind::InvalidData, error)),
                }
            }
            while self.frame.can_collect() < into.len() && !self.frame.is_finished() {
                let more = BlockDecodingStrategy::UptoBytes(into.len() - self.frame.can_collect());
                let decoded = self.frame.decode_blocks(&mut self.from, more);
                decoded.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            }
            match self.frame.read(into)? {
                0 => self.within = false,
                read => return Ok(read),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    use super::*;

    fn read(layer: Vec<u8>) -> io::Result<Vec<u8>> {
        let mut all = vec![];
        unpacked(io::Cursor::new(layer))?.read_to_end(&mut all)?;
        Ok(all)
    }

    #[test]
    fn multi_part_compressed_layers_are_read_completely() {
        let pieces = [vec![b'a'; 300_000], b"b".to_vec(), (0..=255).cycle().take(100_000).collect()];
        let all = pieces.concat();
        assert_eq!(read(all.clone()).expect("plain"), all);
        let gzip = |piece: &Vec<u8>| {
            let mut gzip = flate2::write::GzEncoder::new(vec![], flate2::Compression::fast());
            gzip.write_all(piece).and_then(|()| gzip.finish()).expect("memory")
        };
        assert_eq!(read(pieces.each_ref().map(gzip).concat()).expect("gzip"), all);
        let mut zstd: Vec<u8> =
            pieces.iter().flat_map(|piece| compress_to_vec(&piece[..], CompressionLevel::Fastest)).collect();
        // Layers with a table of contents end with a skippable frame.
        zstd.extend([0x50, 0x2a, 0x4d, 0x18, 3, 0, 0, 0, 1, 2, 3]);
        assert_eq!(read(zstd.clone()).expect("zstd"), all);
        assert_eq!(read([&zstd[zstd.len() - 11..], &zstd[..]].concat()).expect("skippable frame first"), all);
        zstd.pop();
        assert!(read(zstd.clone()).is_err());
        zstd.truncate(zstd.len() / 2);
        assert!(read(zstd).is_err());
    }

    #[test]
    fn a_zstd_frame_with_a_huge_window_is_refused() {
        // The last block, which repeats `a` twice.
        let frame = |window_log: u8| [&ZSTD[..], &[0, (window_log - 10) << 3], &[0x13, 0, 0, b'a']].concat();
        assert_eq!(read(frame(27).repeat(2)).expect("as from `zstd --long`"), b"aaaa");
        assert_eq!(read(frame(29)).expect("the largest window"), b"aa");
        assert!(read(frame(34)).is_err_and(|error| error.to_string().contains("larger than 512 MiB")));
    }
}
