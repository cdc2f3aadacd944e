//! The destination's side: leads each pass, makes it durable, and verifies the result.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::path::Path;

use rustix::fs::{self, OFlags};
use serde::{Deserialize, Serialize};

use super::blocks::{BLOCK_BYTES, Block};
use super::content::Content;
use super::error::{Side, TreeError};
use super::listing::{Listing, Stamp};
use super::progress::Progress;
use super::root::{Cursor, Root};
use super::scan::scan;
use super::space::Space;
use super::trust::{SINGLE_SYNCS_MAX, Trust};
use super::wire::{Reply, Request, UNEXPECTED, Wire};
use super::{metadata, names};

/// The result of one pass.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Pass {
    /// The file content that this pass transferred.
    pub sent_bytes: u64,
    /// The file content of the source, without holes.
    pub total_bytes: u64,
    /// The names in the source that are not directories.
    pub files: u64,
    /// The source did not change during the pass, and the copy is verified to equal it.
    pub is_exact: bool,
}

/// Keeps a directory equal to the one that [`send`](super::send) serves. Nothing else may write to the directory.
pub struct Receiver<R, W> {
    root: Root,
    reserve_bytes: u64,
    wire: Wire<R, W>,
    state: State,
}

impl<R: Read, W: Write> Receiver<R, W> {
    /// `root` exists, and is empty or holds what an interrupted copy has left. A pass fails with
    /// [`TreeError::NoSpace`] before it would leave less than `reserve_bytes` free, and when the disk is full.
    pub fn new(root: &Path, reserve_bytes: u64, input: R, output: W) -> Result<Self, TreeError> {
        let root = Root::open(root, Side::Destination)?;
        Ok(Self { root, reserve_bytes, wire: Wire::new(input, output), state: State::New })
    }

    /// Makes the copy equal to the source, durably. Calls `progress(done_bytes, total_bytes)` for every file and
    /// block; if it returns false, the pass ends with an error. After an error, only a new connection can continue.
    pub fn pass(&mut self, progress: &mut dyn FnMut(u64, u64) -> bool) -> Result<Pass, TreeError> {
        let (verified, is_first) = match std::mem::replace(&mut self.state, State::Broken) {
            State::New => (HashMap::new(), true),
            State::Synced(verified) => (verified, false),
            State::Broken => return Err(TreeError::Broken),
        };
        let mut progress = Progress::new(progress);
        let wire = &mut self.wire;

        wire.request(&Request::List)?;
        let found = scan(&self.root, &mut || progress.tick())?.listing;
        let wanted = receive_listing(wire, &mut progress)?;
        progress.total_bytes = wanted.files().map(|(_, entry)| entry.data_bytes()).fold(0, u64::saturating_add);

        let kept = names::pair(&wanted, &found);
        let is_stale =
            |(entry, old): (_, &Option<usize>)| old.is_some_and(|old| found[old].difference(entry).is_some());
        let mut update = Update {
            root: &self.root,
            wanted: &wanted,
            cursor: self.root.cursor(),
            touched: wanted.entries().iter().zip(&kept).map(is_stale).collect(),
            space: Space::new(&self.root, self.reserve_bytes),
            progress,
            buffer: vec![0; BLOCK_BYTES as usize],
        };
        let (unchanged, mut files) = update.sort_files(&found, &kept, verified)?;
        update.remove(&found, &kept)?;
        update.space.check(&wanted, &found, &kept)?;
        drop(found);

        update.create(&kept)?;
        let sent_bytes = update.fill(wire, &mut files)?;
        update.link(&kept)?;
        update.apply_metadata()?;

        let is_confirmed = files.iter().all(|file| file.trust != Trust::Changed) && update.confirm(wire, &files)?;
        wire.request(&Request::Check)?;
        update.sync(is_first)?;
        let copy = scan(&self.root, &mut || update.progress.tick())?.listing;
        let Reply::Still(is_still) = wire.reply()? else { return Err(UNEXPECTED) };
        let is_exact = is_confirmed && is_still;
        verify(&wanted, &copy, is_exact)?;

        let total_bytes = update.progress.total_bytes;
        update.progress.advance(total_bytes)?;
        self.state = State::Synced(remember(&wanted, &copy, unchanged.into_iter().chain(files)));

        let files = wanted.entries().iter().filter(|entry| !entry.is_directory()).count() as u64;
        Ok(Pass { sent_bytes, total_bytes, files, is_exact })
    }
}

enum State {
    New,
    /// The last pass succeeded. Holds the files of the copy by their stamps.
    Synced(HashMap<Stamp, Verified>),
    Broken,
}

/// What this connection knows about a file of the copy.
struct Verified {
    /// The stamp of the source file that it equals, if that stamp can be relied on.
    source: Option<Stamp>,
    blocks: Option<Vec<Block>>,
}

/// The changes of one pass to the copy. The modules `names` and `content` add further steps.
pub(super) struct Update<'a> {
    pub root: &'a Root,
    pub wanted: &'a Listing,
    pub cursor: Cursor<'a>,
    /// The wanted entries that need their metadata set, and a sync.
    pub touched: Vec<bool>,
    pub space: Space<'a>,
    pub progress: Progress<'a>,
    /// Holds one block.
    pub buffer: Vec<u8>,
}

impl Update<'_> {
    /// Divides the regular files into those that are known to be unchanged, and the others.
    fn sort_files(
        &mut self,
        found: &Listing,
        kept: &[Option<usize>],
        mut verified: HashMap<Stamp, Verified>,
    ) -> Result<(Vec<Content>, Vec<Content>), TreeError> {
        let mut unchanged = Vec::new();
        let mut others = Vec::new();
        for (index, entry) in self.wanted.files() {
            let stamp = kept[index].map(|old| found[old].stamp);
            let known = stamp.and_then(|stamp| verified.remove(&stamp));
            let is_unchanged = known.as_ref().is_some_and(|known| known.source == Some(entry.stamp));
            let old_size = stamp.map(|stamp| stamp.size);
            let blocks = known.and_then(|known| known.blocks);
            let content = Content { index, old_size, blocks, trust: Trust::Settled };

            if is_unchanged {
                self.progress.advance(entry.data_bytes())?;
                unchanged.push(content);
            } else {
                others.push(content);
            }
        }
        Ok((unchanged, others))
    }

    /// Children come first, because a directory's mode may bar the way to them.
    fn apply_metadata(&mut self) -> Result<(), TreeError> {
        for index in self.touched_inodes().into_iter().rev() {
            self.progress.tick()?;
            metadata::apply(&mut self.cursor, self.wanted, index)?;
        }
        Ok(())
    }

    fn sync(&mut self, is_first: bool) -> Result<(), TreeError> {
        let wanted = self.wanted;
        let touched = self.touched_inodes();

        // What an interrupted copy has left may not be on disk yet. Symlinks and special files have no `fsync`.
        let can_be_opened = |index: &usize| wanted[*index].is_file() || wanted[*index].is_directory();
        if is_first || touched.len() > SINGLE_SYNCS_MAX || !touched.iter().all(can_be_opened) {
            // Some file systems flush the disk's cache only for `fsync`.
            let synced = fs::syncfs(&self.root.fd).and_then(|()| fs::fsync(&self.root.fd));
            return synced.map_err(|cause| self.root.error("sync", cause));
        }

        for index in touched {
            self.progress.tick()?;
            let handle = self.cursor.locate(wanted, index).and_then(|place| place.hold(wanted[index].kind()));
            let synced = handle.and_then(|handle| handle.open(OFlags::RDONLY)?.sync_all());
            synced.map_err(|cause| wanted.error("sync", index, cause))?;
        }
        Ok(())
    }

    fn touched_inodes(&self) -> Vec<usize> {
        (0..self.touched.len())
            .filter(|index| self.touched[*index] && self.wanted[*index].first_link == *index)
            .collect()
    }
}

fn receive_listing(wire: &mut Wire<impl Read, impl Write>, progress: &mut Progress<'_>) -> Result<Listing, TreeError> {
    let mut listing = Listing::new(Side::Destination);
    loop {
        progress.tick()?;
        match wire.reply()? {
            Reply::Entry(entry) => listing.push(entry)?,
            Reply::Listed if !listing.entries().is_empty() => return Ok(listing),
            _ => return Err(UNEXPECTED),
        }
    }
}

/// Compares what was read back with what was wanted. The metadata of a changing source can contradict itself, as
/// when a mode and its ACL were read at different times, so it must match only if the source was still.
fn verify(wanted: &Listing, copy: &Listing, is_still: bool) -> Result<(), TreeError> {
    for (index, entry) in wanted.entries().iter().enumerate() {
        let copied = copy.entries().get(index).filter(|copied| copied.has_place_of(entry));
        let copied = copied.ok_or_else(|| wanted.differs(index, "name or hard links"))?;
        if let Some(what) = copied.difference(entry).filter(|_| is_still) {
            return Err(wanted.differs(index, what));
        }
    }

    let count = wanted.entries().len();
    if copy.entries().len() > count { Err(copy.differs(copy[count].parent, "list of files")) } else { Ok(()) }
}

fn remember(wanted: &Listing, copy: &Listing, files: impl Iterator<Item = Content>) -> HashMap<Stamp, Verified> {
    let intact = files.filter(|file| copy[file.index].difference(&wanted[file.index]).is_none());
    let verified = intact.map(|file| {
        let source = (file.trust == Trust::Settled).then_some(wanted[file.index].stamp);
        (copy[file.index].stamp, Verified { source, blocks: file.blocks })
    });
    verified.collect()
}
