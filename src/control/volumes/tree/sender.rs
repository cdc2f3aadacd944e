//! The source's side: answers requests, and changes nothing.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use rustix::fs::{FileType, OFlags};

use super::blocks::{BLOCK_BYTES, BlockReader, block_count};
use super::error::{Side, TreeError};
use super::hash_cache::HashCache;
use super::listing::{Listing, Stamp};
use super::root::{Cursor, Root, is_gone};
use super::scan::scan;
use super::trust::{Judge, Trust};
use super::wire::{Reply, Request, Span, UNEXPECTED, Wire};

/// Serves passes until `input` ends cleanly between two passes. Fails if `root` does not exist.
pub fn send(root: &Path, input: impl Read, output: impl Write) -> Result<(), TreeError> {
    let mut wire = Wire::new(input, output);
    let result = serve(root, &mut wire);

    if let Err(error) = &result
        && !matches!(error, TreeError::Stream(_))
    {
        // The caller needs the first error, even if the receiver can no longer be told.
        let _ = wire.write(&Reply::Failed(error.to_string())).and_then(|()| wire.flush());
    }
    result
}

fn serve(path: &Path, wire: &mut Wire<impl Read, impl Write>) -> Result<(), TreeError> {
    // Fail only after the first request, or the receiver would see a closed stream instead of the reason.
    let root = Root::open(path, Side::Source);
    let mut has_ended = wire.has_ended()?;
    let root = root?;

    let mut hashes = HashCache::new();
    while !has_ended {
        let Request::List = wire.read()? else { return Err(UNEXPECTED) };
        serve_pass(&root, &mut hashes, wire)?;
        has_ended = wire.has_ended()?;
    }
    Ok(())
}

fn serve_pass(root: &Root, hashes: &mut HashCache, wire: &mut Wire<impl Read, impl Write>) -> Result<(), TreeError> {
    let listed = scan(root, &mut || Ok(()))?;
    let listing = &listed.listing;
    for entry in listing.entries() {
        wire.write(&Reply::Entry(entry.clone()))?;
    }
    wire.write(&Reply::Listed)?;
    wire.flush()?;

    let mut files = Files {
        listing,
        cursor: root.cursor(),
        judge: Judge::new(root, listing),
        hashes,
        buffer: vec![0; BLOCK_BYTES as usize],
        unflushed_blocks: 0,
    };
    loop {
        let (spans, with_data) = match wire.read()? {
            Request::Hash(spans) => (spans, false),
            Request::Read(spans) => (spans, true),
            Request::Check => break,
            Request::List => return Err(UNEXPECTED),
        };

        let by_file = spans.chunk_by(|a, b| a.index == b.index);
        files.judge.expect(root, by_file.clone().count());
        for spans in by_file {
            files.send(wire, spans, with_data)?;
        }
        wire.flush()?;
    }

    let is_still = scan(root, &mut || Ok(()))?.is_same_as(&listed);
    wire.write(&Reply::Still(is_still))?;
    wire.flush()
}

/// Reads the files of one listing.
struct Files<'a> {
    listing: &'a Listing,
    cursor: Cursor<'a>,
    judge: Judge,
    hashes: &'a mut HashCache,
    buffer: Vec<u8>,
    unflushed_blocks: usize,
}

impl Files<'_> {
    /// Answers spans that all belong to one file. A file that has changed is still sent, up to its listed size,
    /// because most of it will be of use to the next pass.
    fn send(
        &mut self,
        wire: &mut Wire<impl Read, impl Write>,
        spans: &[Span],
        with_data: bool,
    ) -> Result<(), TreeError> {
        let index = spans[0].index;
        let entry = self.listing.entries().get(index).filter(|entry| entry.is_file());
        let size = entry.ok_or(TreeError::Protocol("a request for what is not a file"))?.stamp.size;
        if spans.iter().any(|span| span.blocks.end > block_count(size)) {
            return Err(TreeError::Protocol("a request beyond the end of a file"));
        }

        let (file, mut trust) = match self.open(index) {
            Ok(opened) => opened,
            Err(cause) if is_gone(&cause) => {
                return spans.iter().try_for_each(|_| wire.write(&Reply::Done(Trust::Changed)));
            }
            Err(cause) => return Err(self.listing.error("open", index, cause)),
        };

        let mut reader = BlockReader::new(&file, size);
        for span in spans {
            let mut numbers = span.blocks.clone();
            loop {
                let block = match reader.next_with(&mut numbers, &mut self.buffer, |content| self.hashes.hash(content))
                {
                    Ok(Some(block)) => block,
                    Ok(None) => break,
                    Err(cause) if cause.kind() == io::ErrorKind::UnexpectedEof => {
                        trust = Trust::Changed;
                        break;
                    }
                    Err(cause) => return Err(self.listing.error("read", index, cause)),
                };

                wire.write(&Reply::Block(block))?;
                for (run, _) in block.runs(size).filter(|(_, is_data)| with_data && *is_data) {
                    wire.write_bytes(&self.buffer[run])?;
                }

                // Hashes alone would take long to fill the buffer, while the receiver waits to compare them.
                self.unflushed_blocks = (self.unflushed_blocks + 1) % UNFLUSHED_BLOCKS_MAX;
                if self.unflushed_blocks == 0 {
                    wire.flush()?;
                }
            }
            wire.write(&Reply::Done(trust))?;
        }
        Ok(())
    }

    fn open(&mut self, index: usize) -> io::Result<(File, Trust)> {
        let handle = self.cursor.locate(self.listing, index)?.hold(FileType::RegularFile)?;
        let file = handle.open(OFlags::RDONLY)?;

        let stamp = Stamp::from(&handle.status);
        let is_as_listed = stamp == self.listing[index].stamp;
        let trust = if is_as_listed { self.judge.prepare(index, &file, &stamp) } else { Trust::Changed };
        Ok((file, trust))
    }
}

const UNFLUSHED_BLOCKS_MAX: usize = 64;
