//! Runs the store's file I/O: on blocking threads, or inline in simulations.
//!
//! Virtual time advances whenever all tasks wait, so it would not wait for another thread, and threads are not
//! deterministic. Must never run I/O inline outside simulations, because the whole server would wait for its disk. Used
//! for all file access while a server runs.

use std::fs::File;
use std::io::{self, Cursor, Seek, SeekFrom, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::task::JoinHandle;

use super::StoreFaults;
use super::network::SnapshotBody;

/// The chunk size for receiving a snapshot.
const PIECE_BYTES: usize = 64 * 1024;

impl StoreFaults {
    /// Runs blocking work.
    pub(super) fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        match self.is_virtual_time() {
            true => tokio::spawn(async move { work() }),
            false => tokio::task::spawn_blocking(work),
        }
    }

    /// Streams a snapshot file, skipping its first `from` bytes.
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

    /// Receives a snapshot into `part` at the offset `from`, and renames the file to `whole` when it is complete, so
    /// that a retransmission cannot overwrite a snapshot that is being installed. Data received before a disconnect is
    /// kept.
    ///
    /// # Errors
    /// The connection breaks, the snapshot is already being received, or a write fails. After a failed write the file
    /// is removed to free its space.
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
        // Keep the lock until the file is renamed.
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
                    // Report the first error.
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

/// The outer result is the disk's, and the inner one is the connection's.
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

/// Opens and locks a file for writing at the offset `from`.
fn behind(path: &Path, from: u64) -> io::Result<File> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.try_lock().map_err(|_| io::Error::other("this snapshot is already being received"))?;
    let found = file.metadata()?;
    // The previous holder of the lock may just have renamed the file.
    if !std::fs::metadata(path).is_ok_and(|named| (named.dev(), named.ino()) == (found.dev(), found.ino())) {
        return Err(io::Error::other("this snapshot has just been received"));
    }
    if found.len() < from {
        return Err(io::Error::other("the part that was received earlier is gone"));
    }
    file.set_len(from)?;
    file.seek(SeekFrom::Start(from))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn received_snapshot_is_not_overwritten_by_a_resend() {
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
