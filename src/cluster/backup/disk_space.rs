//! The room that backups leave on the disk of a server, whose store refuses writes where it has too little.
//!
//! Must never refuse what goes to another disk: that one may be filled up. Used by `backup`.

use std::fs::Metadata;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;

use phalanx_store::{LAST_RESERVE_BYTES, RESERVE_BYTES};

/// What is left for deletions where the store takes nothing else any more. A backup is wanted most then, and a small one does no harm.
const FULL_BYTES_LEFT: u64 = 8 << 20;

/// So much is written between two looks at the disk.
const LOOK_BYTES: usize = 8 << 20;

/// Refuses to write so many bytes more to the disk of a store that has so many `free`, if the store would take less than it does now.
pub(super) fn leave(free: Option<u64>, bytes: u64) -> io::Result<()> {
    let left = match free {
        None | Some(RESERVE_BYTES..) => RESERVE_BYTES,
        Some(LAST_RESERVE_BYTES..) => LAST_RESERVE_BYTES,
        Some(_) => FULL_BYTES_LEFT,
    };
    let needed = bytes.saturating_add(left);
    match free {
        Some(free) if free < needed => {
            let (free, needed) = (free >> 20, needed.div_ceil(1 << 20));
            let why = format!(
                "its disk has {free} MiB free, and needs {needed} for the backup and the server's store; make room there"
            );
            Err(io::Error::new(io::ErrorKind::StorageFull, why))
        }
        // What cannot be asked is taken for room: the write itself will tell.
        _ => Ok(()),
    }
}

/// Whether two files lie on one disk.
pub(super) fn is_one_disk(one: &Metadata, other: &Metadata) -> bool {
    one.dev() == other.dev()
}

/// Reads what is written elsewhere, for as long as there is room for the rest of it.
pub(super) struct Sparing<R, F> {
    from: R,
    /// Bytes that are still to come.
    rest: u64,
    /// Bytes until the next look.
    unasked: usize,
    /// Refuses so many bytes if they do not fit.
    room: F,
}

impl<R: Read, F: Fn(u64) -> io::Result<()>> Sparing<R, F> {
    pub(super) fn new(from: R, bytes: u64, room: F) -> Self {
        Self { from, rest: bytes, unasked: 0, room }
    }
}

impl<R: Read, F: Fn(u64) -> io::Result<()>> Read for Sparing<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unasked == 0 {
            (self.room)(self.rest)?;
            self.unasked = LOOK_BYTES;
        }
        let wanted = buffer.len().min(self.unasked);
        let count = self.from.read(&mut buffer[..wanted])?;
        self.unasked -= count;
        self.rest = self.rest.saturating_sub(count as u64);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_leaves_the_store_what_it_needs() {
        let mib = |count: u64| count << 20;
        assert!(leave(Some(mib(132)), mib(100)).is_ok() && leave(None, mib(100)).is_ok());
        let why = leave(Some(mib(132) - 1), mib(100)).expect_err("refused").to_string();
        assert!(why.starts_with("its disk has 131 MiB free, and needs 132 for "), "{why}");
        // Where nothing new can be written already, small changes go on, and then deletions.
        assert!(leave(Some(mib(31)), mib(15)).is_ok() && leave(Some(mib(31)), mib(16)).is_err());
        assert!(leave(Some(mib(15)), mib(7)).is_ok() && leave(Some(mib(15)), mib(8)).is_err());
    }

    #[test]
    fn what_is_copied_stops_when_somebody_else_fills_the_disk() {
        let (text, mut to) = (vec![7_u8; 3 * LOOK_BYTES], Vec::<u8>::new());
        let room = |rest: u64| leave(Some(if rest > LOOK_BYTES as u64 { u64::MAX } else { 0 }), rest);
        let copied = io::copy(&mut Sparing::new(&text[..], text.len() as u64, room), &mut to);
        assert_eq!(copied.expect_err("stopped").kind(), io::ErrorKind::StorageFull);
        assert_eq!(to.len(), 2 * LOOK_BYTES);
    }
}
