//! Divides a file into blocks, skips its holes, and hashes the rest.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use ring::digest::{Context, SHA256};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// A block that is not entirely a hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Block {
    pub number: u64,
    /// One bit for each page that is not a hole.
    pub pages: u32,
    #[serde(with = "serde_bytes")]
    pub hash: Hash,
}

impl Block {
    pub fn offset(&self) -> u64 {
        self.number * BLOCK_BYTES
    }

    /// Its length in a file of this size.
    pub fn length(&self, file_size: u64) -> usize {
        (file_size - self.offset()).min(BLOCK_BYTES) as usize
    }

    /// Its byte ranges in a file of this size, in order, each with whether it is data and not a hole.
    pub fn runs(&self, file_size: u64) -> impl Iterator<Item = (Range<usize>, bool)> + use<> {
        let length = self.length(file_size);
        let pages = self.pages;
        let mut start = 0;
        std::iter::from_fn(move || {
            if start == length {
                return None;
            }

            let rest = pages >> (start / PAGE_BYTES);
            let is_data = rest & 1 == 1;
            let count = if is_data { rest.trailing_ones() } else { rest.trailing_zeros() };
            let run = start..length.min(start + count as usize * PAGE_BYTES);
            start = run.end;
            Some((run, is_data))
        })
    }

    pub fn data_bytes(&self, file_size: u64) -> u64 {
        self.runs(file_size).filter(|(_, is_data)| *is_data).map(|(run, _)| run.len() as u64).sum()
    }

    pub fn is_zero(&self) -> bool {
        self.hash == ZERO_HASH
    }
}

/// Hashes a block's content. Pages of zeros count only by their position, so that holes cost nothing, and so that
/// the result does not depend on where a file system reports holes.
pub(super) fn hash(content: &[u8]) -> Hash {
    let mut context = Context::new(&SHA256);
    let mut hashed_pages = 0u32;
    for (position, page) in content.chunks(PAGE_BYTES).enumerate() {
        if page != &ZERO_PAGE[..page.len()] {
            context.update(page);
            hashed_pages |= 1 << position;
        }
    }

    let mut hash = ZERO_HASH;
    if hashed_pages != 0 {
        context.update(&hashed_pages.to_le_bytes());
        context.update(&(content.len() as u32).to_le_bytes());
        hash.copy_from_slice(context.finish().as_ref());
    }
    hash
}

pub(super) fn block_count(file_size: u64) -> u64 {
    file_size.div_ceil(BLOCK_BYTES)
}

/// Reads the blocks of the first `size` bytes of a file.
pub(super) struct BlockReader<'a> {
    file: &'a File,
    size: u64,
    /// The offset of the last search, and the data that it found. `SEEK_HOLE` can take as long as the file is.
    found: (u64, Range<u64>),
}

impl<'a> BlockReader<'a> {
    pub fn new(file: &'a File, size: u64) -> Self {
        Self { file, size, found: (0, 0..0) }
    }

    /// Reads the first block among `numbers` into `buffer`, and advances `numbers` past it.
    pub fn next(&mut self, numbers: &mut Range<u64>, buffer: &mut [u8]) -> io::Result<Option<Block>> {
        self.next_with(numbers, buffer, hash)
    }

    /// Like `next`, with another way to obtain the same hash.
    pub fn next_with(
        &mut self,
        numbers: &mut Range<u64>,
        buffer: &mut [u8],
        hash: impl FnOnce(&[u8]) -> Hash,
    ) -> io::Result<Option<Block>> {
        if numbers.is_empty() {
            return Ok(None);
        }
        let mut data = self.data_from(numbers.start * BLOCK_BYTES)?;
        let mut block = Block { number: data.start / BLOCK_BYTES, pages: 0, hash: ZERO_HASH };
        if data.is_empty() || block.number >= numbers.end {
            return Ok(None);
        }
        numbers.start = block.number + 1;

        let offset = block.offset();
        let length = block.length(self.size);
        let end = offset + length as u64;
        while data.start < end {
            let first_page = (data.start - offset) as usize / PAGE_BYTES;
            let end_page = ((data.end.min(end) - offset) as usize).div_ceil(PAGE_BYTES);
            block.pages |= ((1u64 << end_page) - (1u64 << first_page)) as u32;
            if data.end >= end {
                break;
            }
            data = self.data_from(data.end)?;
        }

        for (run, is_data) in block.runs(self.size) {
            let position = offset + run.start as u64;
            if is_data {
                self.file.read_exact_at(&mut buffer[run], position)?;
            } else {
                buffer[run].fill(0);
            }
        }
        block.hash = hash(&buffer[..length]);
        Ok(Some(block))
    }

    /// The first range of data at or after `offset`, or `size..size`.
    fn data_from(&mut self, offset: u64) -> io::Result<Range<u64>> {
        if !(self.found.0..self.found.1.end).contains(&offset) {
            let found = seek(self.file, SeekFrom::Data(offset))
                .and_then(|start| Ok(start..seek(self.file, SeekFrom::Hole(start))?.max(start + 1)));
            let data = match found {
                Err(Errno::NXIO) => self.size..self.size,
                found => found?,
            };
            self.found = (offset, data);
        }

        let data = &self.found.1;
        Ok(data.start.max(offset).min(self.size)..data.end.min(self.size))
    }
}

pub(super) type Hash = [u8; 32];

pub(super) const PAGE_BYTES: usize = 4096;
pub(super) const BLOCK_BYTES: u64 = PAGE_BYTES as u64 * u32::BITS as u64;
const ZERO_HASH: Hash = [0; 32];
static ZERO_PAGE: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

#[cfg(test)]
mod tests {
    use super::*;

    /// The receiver verifies the sender's hash, and may run another version.
    #[test]
    fn the_hash_of_a_block_never_changes() {
        let content = [&ZERO_PAGE[..], &b"one"[..]].concat();
        assert_eq!(hex::encode(hash(&content)), "3f8598f3ea5d669b813007f72760edfa56c4421c91c7cdbdadd4d03eef7b34f0");
    }
}
