//! The files of a copy, in the node's directory of volumes.
//!
//! ```text
//! VOLUME.ID.copy      an ext4 image, followed by DRBD's metadata
//! VOLUME.ID.partial   the same, until it is complete
//! VOLUME.ID.lead      a `Lead` or `null` as JSON, padded to one sector
//! ```

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use phalanx_sys::files::sync_directory;
use rustix::fs::{FallocateFlags, fallocate};

use super::drbd::{self, DRBDMETA};
use super::{DriverError, Program, blocking};
use crate::record::Lead;

const LOSETUP: Program = Program("losetup", "mount");
const COPY: &str = "copy";
const PARTIAL: &str = "partial";
const LEAD: &str = "lead";

/// A write of one sector is atomic, and needs no new space, so a full disk prevents no takeover.
const LEAD_BYTES: usize = 512;
const MIB: u64 = 1 << 20;
/// A smaller ext4 has no room for a journal.
const CAPACITY_MIN: u64 = 16 * MIB;
/// DRBD's superblock is the last 4 KiB of the file, and has this at byte 60. The next byte tells its variants apart.
const MAGIC: [u8; 3] = [0x83, 0x74, 0x02];
const MAGIC_FROM_END: u64 = 4_096 - 60;

/// The size of the file for a capacity. DRBD needs 36 KiB, and one bit for each 4 KiB.
pub(crate) fn file_bytes(capacity_bytes: u64) -> u64 {
    let data = capacity_bytes.max(CAPACITY_MIN);
    (data + data / 32_000 + MIB / 8).next_multiple_of(MIB)
}

/// All copies in a directory.
pub(crate) fn list(directory: &Path) -> Result<Vec<CopyFile>, DriverError> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(DriverError::at(directory))?,
    };

    let parse = |entry: &fs::DirEntry| {
        let name = entry.file_name();
        let (volume, id) = name.to_str()?.strip_suffix(COPY)?.strip_suffix('.')?.rsplit_once('.')?;
        entry.file_type().ok()?.is_file().then(|| CopyFile::new(directory, volume, id))
    };
    Ok(entries.iter().filter_map(parse).collect())
}

#[derive(Clone, Debug)]
pub(crate) struct CopyFile {
    pub directory: PathBuf,
    pub volume: String,
    pub id: String,
}

impl CopyFile {
    pub fn new(directory: &Path, volume: &str, id: &str) -> Self {
        Self { directory: directory.to_owned(), volume: volume.to_owned(), id: id.to_owned() }
    }

    /// Creates an empty copy, with all its space.
    pub async fn create(&self, slot: u16, capacity_bytes: u64, free_bytes: u64) -> Result<(), DriverError> {
        let partial = self.path(PARTIAL);
        let created = async {
            self.with(PARTIAL, |path| {
                fs::create_dir_all(path.with_file_name(""))?;
                File::options().write(true).create(true).truncate(true).mode(0o600).open(path).map(drop)
            })
            .await?;
            self.allocate(PARTIAL, capacity_bytes, free_bytes).await?;
            self.write_lead(None).await?;
            let path = partial.to_string_lossy();
            DRBDMETA.run(&["--force", &drbd::minor(slot), "v08", &path, "internal", "create-md"]).await?;

            self.with(PARTIAL, |path| {
                File::open(path)?.sync_all()?;
                fs::rename(path, path.with_extension(COPY))?;
                sync_directory(&path.with_file_name(""))
            })
            .await
        };

        let result = created.await;
        self.with(PARTIAL, remove).await?;
        result
    }

    /// Extends the file, and its loop device. DRBD then has to move its metadata to the new end.
    pub async fn extend(&self, capacity_bytes: u64, free_bytes: u64) -> Result<(), DriverError> {
        self.allocate(COPY, capacity_bytes, free_bytes).await?;
        LOSETUP.run_quickly(&["--set-capacity", &self.open_loop().await?]).await.map(drop)
    }

    /// Undoes an extension after which the metadata has not moved, because DRBD would not find it. Never cuts into a
    /// file system of `used_bytes`.
    pub async fn trim(&self, used_bytes: u64) -> Result<(), DriverError> {
        self.close_loops().await?;
        self.with(COPY, move |path| trim(path, file_bytes(used_bytes))).await
    }

    pub async fn flush(&self) -> Result<(), DriverError> {
        self.with(COPY, |path| File::open(path)?.sync_all()).await
    }

    pub async fn erase(&self) -> Result<(), DriverError> {
        self.close_loops().await?;
        self.with(COPY, |path| {
            [PARTIAL, LEAD, COPY].iter().try_for_each(|ending| remove(&path.with_extension(ending)))?;
            sync_directory(&path.with_file_name(""))
        })
        .await
    }

    pub async fn write_lead(&self, lead: Option<Lead>) -> Result<(), DriverError> {
        self.with(LEAD, move |path| {
            let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
            file.write_all_at(format!("{:LEAD_BYTES$}", serde_json::to_string(&lead)?).as_bytes(), 0)?;
            file.sync_all()
        })
        .await
    }

    pub async fn lead(&self) -> Result<Option<Lead>, DriverError> {
        self.with(COPY, |path| fs::metadata(path)).await?;
        self.with(LEAD, |path| Ok(serde_json::from_slice(&fs::read(path)?)?)).await
    }

    /// Returns the file's loop device, which it creates if there is none.
    pub(super) async fn open_loop(&self) -> Result<String, DriverError> {
        let path = self.path(COPY);
        let arguments = ["--find", "--show", "--nooverlap", "--direct-io=on", &path.to_string_lossy()];
        Ok(LOSETUP.run_quickly(&arguments).await?.trim().to_owned())
    }

    pub async fn close_loops(&self) -> Result<(), DriverError> {
        let path = self.path(COPY);
        let arguments = ["--associated", &path.to_string_lossy(), "--noheadings", "--output=NAME"];
        for device in LOSETUP.run_quickly(&arguments).await?.split_whitespace() {
            LOSETUP.run_quickly(&["--detach", device]).await?;
        }
        Ok(())
    }

    async fn allocate(&self, ending: &str, capacity_bytes: u64, free_bytes: u64) -> Result<(), DriverError> {
        let bytes = file_bytes(capacity_bytes);
        let needed_bytes = bytes.saturating_sub(self.with(ending, |path| fs::metadata(path)).await?.len());
        if needed_bytes > free_bytes {
            return Err(DriverError::NoSpace(needed_bytes));
        }

        self.with(ending, move |path| {
            let file = File::options().write(true).open(path)?;
            fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
            file.sync_all()
        })
        .await
    }

    async fn with<T: Send + 'static>(
        &self,
        ending: &str,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, DriverError> {
        let path = self.path(ending);
        blocking(move || work(&path).map_err(DriverError::at(&path))).await
    }

    fn path(&self, ending: &str) -> PathBuf {
        self.directory.join(format!("{}.{}.{ending}", self.volume, self.id))
    }
}

fn trim(path: &Path, least_bytes: u64) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let length = file.metadata()?.len();

    // An extension is all zeros, so the last superblock is the current one.
    for end in (least_bytes / MIB..=length / MIB).rev().map(|count| count * MIB) {
        let mut magic = [0; MAGIC.len()];
        file.read_exact_at(&mut magic, end - MAGIC_FROM_END)?;
        if magic == MAGIC {
            return if end < length { file.set_len(end) } else { Ok(()) };
        }
    }
    Ok(())
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_room_for_its_capacity_and_the_metadata() {
        for capacity in [1, 100_000_000, 1 << 30, (1 << 40) - 1, 1 << 44] {
            let bytes = file_bytes(capacity);
            let metadata = 36 * 1_024 + (bytes / 32_768).next_multiple_of(4_096) + 4_096;
            assert!(bytes - metadata >= capacity, "{capacity}");
        }
    }

    #[test]
    fn an_unfinished_extension_is_undone_but_no_data_is_cut() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pvc-1.0-0.copy");
        let trimmed_mib = |superblocks: &[u64], least_mib: u64| {
            let file = File::create(&path).unwrap();
            file.set_len(40 * MIB).unwrap();
            for end in superblocks {
                file.write_all_at(&MAGIC, end * MIB - MAGIC_FROM_END).unwrap();
            }
            trim(&path, least_mib * MIB).unwrap();
            file.metadata().unwrap().len() / MIB
        };

        assert_eq!(trimmed_mib(&[20, 40], 20), 40);
        assert_eq!(trimmed_mib(&[20, 30], 20), 30);
        assert_eq!(trimmed_mib(&[20], 30), 40);
        assert_eq!(list(directory.path()).unwrap()[0].path(COPY), path);
    }
}
