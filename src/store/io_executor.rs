//! Who does the store's work on files: threads that may wait for the disk, or, in virtual time, whoever needs it done.
//!
//! Virtual time goes on while everybody waits, so it would not wait for another thread, and what threads do has another order each time. Must never
//! do the work in place of a thread elsewhere: all that the server does would wait for its disk. Used by whoever touches a file while a server runs.

use std::fs::File;
use std::io::{self, Cursor, Seek, SeekFrom, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::task::JoinHandle;

use super::StoreFaults;
use super::network::SnapshotBody;

/// So much of a snapshot is received at a time.
const PIECE_BYTES: usize = 64 * 1024;

impl StoreFaults {
    /// Does what may take a while.
    pub(super) fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        match self.is_virtual_time() {
            true => tokio::spawn(async move { work() }),
            false => tokio::task::spawn_blocking(work),
        }
    }

    /// The body of a snapshot that is sent from a file, without its first `from` bytes.
    pub(super) async fn read(&self, path: &Path, from: u64) -> io::Result<SnapshotBody> {
        if self.is_virtual_time() {
            let mut file = Cursor::new(std::fs::read(path)?);
            file.set_position(from);
            return Ok(Box::new(file));
        }
        let mut file = tokio::fs::File::open(path).await?;
        file.seek(SeekFrom::Start(from)).await?;
        Ok(Box::new(file))
    }

    /// Writes the body of a snapshot that is received into `part`, behind its first `from` bytes, and calls that file `whole` once all has come:
    /// whoever sends it again must not write over what is being installed. What came before the connection broke off is there still.
    ///
    /// # Errors
    /// It breaks off, or is being received already. It cannot be written: then nothing of it stays, for others need the room.
    pub(super) async fn receive(
        &self,
        part: &Path,
        from: u64,
        body: &mut SnapshotBody,
        whole: &Path,
    ) -> io::Result<()> {
        let (part, whole) = (part.to_owned(), whole.to_owned());
        let at = part.clone();
        let mut file = self.blocking(move || behind(&at, from)).await??;
        // Nobody else gets it before it has its other name.
        let held = file.try_clone()?;
        let written = if self.is_virtual_time() {
            let mut bytes = Vec::new();
            let came = body.read_to_end(&mut bytes).await;
            file.write_all(&bytes).map(|()| came.map(drop))
        } else {
            copy(body, tokio::fs::File::from_std(file)).await
        };
        let settle = move || {
            let settled = match written {
                Ok(Ok(())) => std::fs::rename(&part, &whole),
                Ok(Err(broken_off)) => Err(broken_off),
                Err(unwritten) => {
                    // The first error is the one to tell.
                    let _ = std::fs::remove_file(&part);
                    Err(unwritten)
                }
            };
            drop(held);
            settled
        };
        self.blocking(settle).await?
    }
}

/// What the disk says, and in it what the connection says.
async fn copy(body: &mut SnapshotBody, mut file: tokio::fs::File) -> io::Result<io::Result<()>> {
    let mut piece = vec![0; PIECE_BYTES];
    let came = loop {
        match body.read(&mut piece).await {
            Ok(0) => break Ok(()),
            Ok(count) => file.write_all(&piece[..count]).await?,
            Err(error) => break Err(error),
        }
    };
    file.flush().await?;
    Ok(came)
}

/// A file to write on behind its first `from` bytes. Nobody else gets it meanwhile.
fn behind(path: &Path, from: u64) -> io::Result<File> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.try_lock().map_err(|_| io::Error::other("it is being received already"))?;
    let found = file.metadata()?;
    // Who had it until now may just have given it another name.
    if !std::fs::metadata(path).is_ok_and(|named| (named.dev(), named.ino()) == (found.dev(), found.ino())) {
        return Err(io::Error::other("it has just been received"));
    }
    if found.len() < from {
        return Err(io::Error::other("what came of it before is gone"));
    }
    file.set_len(from)?;
    file.seek(SeekFrom::Start(from))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_snapshot_that_has_come_is_not_written_over_by_who_sends_it_again() {
        let dir = tempfile::tempdir().unwrap();
        let [part, first, second] = ["one.part", "1.tmp", "2.tmp"].map(|name| dir.path().join(name));
        let body = |bytes: &'static [u8]| -> SnapshotBody { Box::new(bytes) };
        let disk = StoreFaults::default();
        disk.receive(&part, 0, &mut body(b"state"), &first).await.unwrap();
        disk.receive(&part, 0, &mut body(b"st"), &second).await.unwrap();
        assert_eq!([&first, &second].map(|path| std::fs::read(path).unwrap()), [b"state".to_vec(), b"st".to_vec()]);
        assert!(!part.exists());

        let held = behind(&part, 0).unwrap();
        let refused = disk.receive(&part, 0, &mut body(b"state"), &second).await;
        assert!(refused.unwrap_err().to_string().contains("already"));
        drop(held);
        assert!(disk.receive(&part, 5, &mut body(b"more"), &second).await.is_err(), "nothing of it is there");
    }
}
