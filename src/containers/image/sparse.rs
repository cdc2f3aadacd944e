//! Sparse files in tar archives. An archive stores only the data between the holes, and a map of its offsets.
//!
//! ```text
//! GNU's own header     the map in the header, and in blocks that follow it
//! pax, GNU 0.0, 0.1    the map in extended headers
//! pax, GNU 1.0         the map before the content, in whole blocks
//! ```
//! The formats are described in the GNU tar manual ("Storing Sparse Files"), and Go's `archive/tar` reads the same
//! ones. A map is untrusted: it must be ordered and must match the size of the content. Called by `archive` and
//! `unpack`.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use tar::{GnuExtSparseHeader, GnuSparseHeader, Header};

use super::archive::{invalid, number};

/// The maximum number of data segments in one file.
const PIECES_MAX: usize = 1 << 16;
/// A map before the content is padded to this block size.
const BLOCK_BYTES: usize = 512;
/// The maximum length of a number in such a map, including its newline.
const LINE_BYTES_MAX: usize = 21;

/// The data segments of a sparse file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Map {
    /// The offset and length of each segment.
    pieces: Vec<(u64, u64)>,
    /// The file size, including holes.
    bytes: u64,
}

/// The sparse file records of the extended headers.
#[derive(Debug, Default)]
pub(super) struct Records {
    /// Alternating offsets and lengths.
    numbers: Vec<u64>,
    bytes: Option<u64>,
    major: u64,
    /// The real file name. The entry's path is only for readers that do not support sparse files.
    pub(super) name: Option<Vec<u8>>,
}

impl Records {
    /// Reads the record `GNU.sparse.<key>`.
    pub(super) fn read(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        match key {
            b"name" => self.name = Some(value.to_vec()),
            b"size" | b"realsize" => self.bytes = Some(number(value)?),
            b"major" => self.major = number(value)?,
            b"offset" | b"numbytes" => self.numbers.push(number(value)?),
            b"map" => {
                let numbers = value.split(|byte| *byte == b',').filter(|digits| !digits.is_empty());
                self.numbers = numbers.map(number).collect::<io::Result<_>>()?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the file's map, reading it from `content` if needed, or `None` if the file is not sparse.
    pub(super) fn map(&self, content: &mut impl Read) -> io::Result<Option<Map>> {
        let Some(bytes) = self.bytes else { return Ok(None) };
        let numbers = if self.major == 0 { self.numbers.clone() } else { before(content)? };
        let pieces = numbers.chunks(2).map(|pair| (pair[0], pair.get(1).copied().unwrap_or(0))).collect();
        Ok(Some(Map { pieces, bytes }))
    }
}

/// Reads the map that precedes the content: the segment count and then the segments, one number per line.
fn before(content: &mut impl Read) -> io::Result<Vec<u64>> {
    let mut block = [0; BLOCK_BYTES];
    let mut unread: Vec<u8> = vec![];
    let mut line = || loop {
        if let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
            let read = number(&unread[..end]);
            unread.drain(..=end);
            return read;
        }
        if unread.len() > LINE_BYTES_MAX {
            return Err(invalid("the map of a sparse file is unterminated"));
        }
        content.read_exact(&mut block)?;
        unread.extend(block);
    };
    let pieces: usize = usize::try_from(line()?).unwrap_or(usize::MAX);
    if pieces > PIECES_MAX {
        return Err(too_many());
    }
    (0..2 * pieces).map(|_| line()).collect()
}

fn too_many() -> io::Error {
    invalid(format!("a sparse file has more than {PIECES_MAX} segments"))
}

impl Map {
    /// Reads the map from a GNU header and the extension blocks that follow it.
    pub(super) fn of_gnu(header: &Header, from: &mut impl Read) -> io::Result<Self> {
        let gnu = header.as_gnu().ok_or_else(|| invalid("a sparse file has no map"))?;
        let (mut pieces, mut more) = (vec![], gnu.is_extended());
        let mut add = |all: &[GnuSparseHeader]| {
            for piece in all.iter().take_while(|piece| !piece.is_empty()) {
                pieces.push((piece.offset()?, piece.length()?));
            }
            if pieces.len() > PIECES_MAX { Err(too_many()) } else { Ok(()) }
        };
        add(&gnu.sparse)?;
        while more {
            let mut block = GnuExtSparseHeader::new();
            from.read_exact(block.as_mut_bytes())?;
            add(block.sparse())?;
            more = block.is_extended();
        }
        Ok(Self { pieces, bytes: gnu.real_size()? })
    }

    /// Rejects a map that is out of order or whose segments do not add up to `content` bytes.
    pub(super) fn check(&self, content: u64) -> io::Result<()> {
        let (mut end, mut sum) = (0, 0u64);
        for (from, bytes) in &self.pieces {
            let after = from.checked_add(*bytes).filter(|after| *from >= end && *after <= self.bytes);
            end = after.ok_or_else(|| invalid("the map of a sparse file is out of order"))?;
            sum += bytes;
        }
        match sum == content {
            true => Ok(()),
            false => {
                Err(invalid(format!("the map of a sparse file covers {sum} bytes, but the content has {content}")))
            }
        }
    }

    /// Writes each segment at its offset and returns the number of bytes written.
    pub(super) fn write(&self, content: &mut impl Read, file: &mut File) -> io::Result<u64> {
        // First, so that an impossible size is reported as such, and not as a failed seek.
        file.set_len(self.bytes)?;
        let mut written = 0;
        for (from, bytes) in &self.pieces {
            file.seek(SeekFrom::Start(*from))?;
            written += io::copy(&mut content.take(*bytes), file)?;
        }
        Ok(written)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_that_is_out_of_order_is_refused() {
        let check = |pieces: &[(u64, u64)], bytes, content| Map { pieces: pieces.into(), bytes }.check(content);
        check(&[(0, 5), (5, 1), (9, 0)], 9, 6).expect("whole");
        check(&[], 1 << 40, 0).expect("nothing but a hole");
        for (pieces, bytes, content) in [
            (&[(0, 5), (4, 1)][..], 9, 6),
            (&[(5, 1), (0, 5)], 9, 6),
            (&[(5, 5)], 9, 5),
            (&[(1, u64::MAX)], u64::MAX, 0),
            (&[(0, 5)], 9, 4),
            (&[], 9, 4),
        ] {
            assert!(check(pieces, bytes, content).is_err(), "{pieces:?}");
        }
    }

    #[test]
    fn leading_sparse_map_is_block_aligned_and_bounded() {
        let text = |lines: &str| [lines.as_bytes(), &vec![0; 512 - lines.len() % 512][..], b"content"].concat();
        let map = |text: &[u8]| {
            let mut records = Records::default();
            records.read(b"major", b"1").and_then(|()| records.read(b"realsize", b"100")).expect("numbers");
            let mut left = text;
            let map = records.map(&mut left)?.map(|map| map.pieces);
            Ok::<_, io::Error>((map, String::from_utf8_lossy(left).into_owned()))
        };
        assert_eq!(map(&text("2\n0\n3\n10\n4\n")).expect("whole"), (Some(vec![(0, 3), (10, 4)]), "content".into()));
        for broken in ["", "3\n0\n1\n", "x\n", "99999999999\n", "1\n0\n-1\n"] {
            assert!(map(&text(broken)).is_err(), "{broken}");
        }
        assert!(map(&vec![b'1'; 4096]).is_err_and(|error| error.to_string().contains("unterminated")));
    }
}
