//! Makes the content of the copy's regular files equal to the source's.

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::{self, FallocateFlags, FileType, Mode, OFlags};

use super::blocks::{BLOCK_BYTES, Block, BlockReader, PAGE_BYTES, block_count, hash};
use super::error::TreeError;
use super::receiver::Update;
use super::root::unlocked;
use super::trust::Trust;
use super::wire::{Reply, Request, SPANS_MAX, Span, UNEXPECTED, Wire};

/// A regular file of the copy, during a pass.
pub(super) struct Content {
    /// Its index in the wanted listing.
    pub index: usize,
    /// Its size before this pass, if it existed.
    pub old_size: Option<u64>,
    /// Its blocks in order, if this connection has verified them.
    pub blocks: Option<Vec<Block>>,
    pub trust: Trust,
}

impl Update<'_> {
    /// Updates `files`, which are sorted by index. Returns the number of bytes received.
    pub fn fill(&mut self, wire: &mut Wire<impl Read, impl Write>, files: &mut [Content]) -> Result<u64, TreeError> {
        let mut received_bytes = 0;
        for files in files.chunks_mut(SPANS_MAX) {
            let differing = self.find_differing(wire, files)?;
            received_bytes += self.fetch(wire, files, &differing)?;
        }

        for blocks in files.iter_mut().filter_map(|content| content.blocks.as_mut()) {
            blocks.sort_by_key(|block| block.number);
            blocks.shrink_to_fit();
        }
        Ok(received_bytes)
    }

    /// Whether the files whose stamps prove nothing still have the content that was copied.
    pub fn confirm(&mut self, wire: &mut Wire<impl Read, impl Write>, files: &[Content]) -> Result<bool, TreeError> {
        let doubtful: Vec<_> = files.iter().filter(|content| content.trust == Trust::Unreliable).collect();
        let mut is_same = true;
        for files in doubtful.chunks(SPANS_MAX) {
            let spans: Vec<_> = files.iter().map(|content| self.whole(content.index)).collect();
            wire.request(&Request::Hash(spans.clone()))?;

            for (content, span) in files.iter().zip(spans) {
                // Zeros and holes are the same content, and which one is reported can change without a write.
                let mut copied = content.blocks.iter().flatten().filter(|block| !block.is_zero());
                let mut numbers = span.blocks;
                let mut trust = content.trust;
                while let Some(block) = next_block(wire, &mut numbers, &mut trust)? {
                    self.progress.tick()?;
                    is_same &= block.is_zero()
                        || copied.next().is_some_and(|ours| ours.number == block.number && ours.hash == block.hash);
                }
                is_same &= copied.next().is_none() && trust != Trust::Changed;
            }
        }
        Ok(is_same)
    }

    /// Returns the spans to fetch, in order, and leaves in each file's `blocks` only those outside them.
    fn find_differing(
        &mut self,
        wire: &mut Wire<impl Read, impl Write>,
        files: &mut [Content],
    ) -> Result<Vec<Span>, TreeError> {
        let wanted = self.wanted;
        let common = |content: &Content| {
            let size = content.old_size?.min(wanted[content.index].stamp.size);
            Some(Span { index: content.index, blocks: 0..block_count(size) })
        };
        let spans: Vec<_> = files.iter().filter_map(common).collect();
        if !spans.is_empty() {
            wire.request(&Request::Hash(spans))?;
        }

        let mut differing = Vec::new();
        for content in files {
            match common(content) {
                Some(span) => self.compare(wire, content, span.blocks, &mut differing)?,
                None => differing.push(self.whole(content.index)),
            }
        }
        Ok(differing)
    }

    /// Compares the sender's hashes of one file, as they arrive, with ours.
    fn compare(
        &mut self,
        wire: &mut Wire<impl Read, impl Write>,
        content: &mut Content,
        mut numbers: Range<u64>,
        differing: &mut Vec<Span>,
    ) -> Result<(), TreeError> {
        let wanted = self.wanted;
        let index = content.index;
        let size = wanted[index].stamp.size;
        let old_size = content.old_size.unwrap_or(0);
        let unreadable = |cause| wanted.error("read", index, cause);

        let file = content.blocks.is_none().then(|| self.open_to_read(index)).transpose().map_err(unreadable)?;
        let mut reader = file.as_ref().map(|file| BlockReader::new(file, old_size));
        let mut known = content.blocks.take().into_iter().flatten();
        let mut unread = numbers.clone();
        let mut next_ours = || match &mut reader {
            Some(reader) => reader.next(&mut unread, &mut self.buffer).map_err(unreadable),
            None => Ok(known.next()),
        };

        // Only an equal block ends a span, so the sender cannot cause more spans than we have blocks.
        let mut equal = Vec::new();
        let mut start = 0;
        let mut differs = false;
        let mut ours = next_ours()?;
        while let Some(theirs) = next_block(wire, &mut numbers, &mut content.trust)? {
            let mut is_equal = false;
            while let Some(block) = ours.filter(|block| block.number <= theirs.number) {
                is_equal = block == theirs;
                differs |= !is_equal;
                ours = next_ours()?;
                self.progress.tick()?;
            }
            if !is_equal {
                differs = true;
                self.progress.tick()?;
                continue;
            }

            if differs {
                differing.push(Span { index, blocks: start..theirs.number });
            }
            differs = false;
            start = theirs.number + 1;
            equal.push(theirs);
            self.progress.advance(theirs.data_bytes(size))?;
        }

        if differs || ours.is_some() || old_size != size {
            differing.push(Span { index, blocks: start..block_count(size) });
        }
        content.blocks = Some(equal);
        Ok(())
    }

    fn fetch(
        &mut self,
        wire: &mut Wire<impl Read, impl Write>,
        mut files: &mut [Content],
        spans: &[Span],
    ) -> Result<u64, TreeError> {
        let mut received_bytes = 0;
        for spans in spans.chunks(SPANS_MAX) {
            wire.request(&Request::Read(spans.to_vec()))?;

            for spans in spans.chunk_by(|a, b| a.index == b.index) {
                let index = spans[0].index;
                let position = files.partition_point(|content| content.index < index);
                files = &mut files[position..];
                let content = &mut files[0];

                // A new file has a single span, so it is created only once.
                let is_new = content.old_size.is_none();
                if is_new {
                    self.add_name(index)?;
                }
                self.touched[index] = true;
                let file =
                    self.open_to_write(index, is_new).map_err(|cause| self.wanted.error("write", index, cause))?;
                for span in spans {
                    received_bytes += self.receive(wire, &file, content, span.blocks.clone())?;
                }
            }
        }
        Ok(received_bytes)
    }

    /// Writes one span and reads it back. What the sender leaves out becomes a hole.
    fn receive(
        &mut self,
        wire: &mut Wire<impl Read, impl Write>,
        file: &File,
        content: &mut Content,
        mut numbers: Range<u64>,
    ) -> Result<u64, TreeError> {
        let wanted = self.wanted;
        let index = content.index;
        let size = wanted[index].stamp.size;
        let old_size = content.old_size.unwrap_or(0).min(size);
        let unwritable = |cause| wanted.error("write", index, cause);
        let unreadable = |cause| wanted.error("read back", index, cause);
        let mut received_bytes = 0;

        loop {
            let start = numbers.start;
            let block = next_block(wire, &mut numbers, &mut content.trust)?;

            let mut gap = start..block.map_or(numbers.end, |block| block.number);
            punch(file, gap.start * BLOCK_BYTES..gap.end * BLOCK_BYTES, old_size).map_err(unwritable)?;
            let mut reader = BlockReader::new(file, size);
            while let Some(left) = reader.next(&mut gap, &mut self.buffer).map_err(unreadable)? {
                if !left.is_zero() {
                    return Err(wanted.differs(index, "content"));
                }
            }
            let Some(block) = block else { return Ok(received_bytes) };

            let data_bytes = block.data_bytes(size);
            self.space.take(data_bytes)?;
            for (run, is_data) in block.runs(size) {
                let offset = block.offset() + run.start as u64;
                if is_data {
                    wire.read_bytes(&mut self.buffer[run.clone()])?;
                    file.write_all_at(&self.buffer[run], offset).map_err(unwritable)?;
                } else {
                    punch(file, offset..offset + run.len() as u64, old_size).map_err(unwritable)?;
                }
            }

            let written = &mut self.buffer[..block.length(size)];
            file.read_exact_at(written, block.offset()).map_err(unreadable)?;
            if hash(written) != block.hash {
                return Err(wanted.differs(index, "content"));
            }

            content.blocks.get_or_insert_default().push(block);
            received_bytes += data_bytes;
            self.progress.advance(data_bytes)?;
        }
    }

    fn open_to_read(&mut self, index: usize) -> io::Result<File> {
        Ok(self.cursor.locate(self.wanted, index)?.hold(FileType::RegularFile)?.open(OFlags::RDONLY)?)
    }

    /// Opens or creates a file, and sets its size.
    fn open_to_write(&mut self, index: usize, is_new: bool) -> io::Result<File> {
        let place = self.cursor.locate(self.wanted, index)?;
        let file = if is_new {
            let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            let create = || fs::openat(place.directory, place.name, flags, Mode::RUSR | Mode::WUSR);
            File::from(unlocked(place.directory, create)?)
        } else {
            let handle = place.hold(FileType::RegularFile)?;
            unlocked(&handle, || handle.open(OFlags::RDWR))?
        };

        file.set_len(self.wanted[index].stamp.size)?;
        Ok(file)
    }

    fn whole(&self, index: usize) -> Span {
        Span { index, blocks: 0..block_count(self.wanted[index].stamp.size) }
    }
}

/// Reads the next block of a span and advances `numbers` past it. At the span's end, lowers `trust` to the sender's.
fn next_block(
    wire: &mut Wire<impl Read, impl Write>,
    numbers: &mut Range<u64>,
    trust: &mut Trust,
) -> Result<Option<Block>, TreeError> {
    match wire.reply()? {
        Reply::Block(block) if numbers.contains(&block.number) && block.pages != 0 => {
            numbers.start = block.number + 1;
            Ok(Some(block))
        }
        Reply::Done(reported) => {
            *trust = reported.min(*trust);
            Ok(None)
        }
        _ => Err(UNEXPECTED),
    }
}

/// Makes a hole of those `bytes` that lie within `old_size`. Beyond it, the file has no data.
fn punch(file: &File, bytes: Range<u64>, old_size: u64) -> io::Result<()> {
    if bytes.is_empty() || bytes.start >= old_size {
        return Ok(());
    }

    // A last page is freed only if the hole covers all of it.
    let end = bytes.end.min(old_size).next_multiple_of(PAGE_BYTES as u64);
    Ok(fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, bytes.start, end - bytes.start)?)
}
