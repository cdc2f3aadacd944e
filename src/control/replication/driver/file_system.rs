//! The ext4 file system on a primary's device. Everything but [`FileSystem::is_mounted`] waits while that is frozen.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use phalanx_api::replication::MOUNTS;
use phalanx_sys::files::sync_directory;

use super::{DriverError, Program, blocking};

const MKFS: Program = Program("mkfs.ext4", "e2fsprogs");
const RESIZE2FS: Program = Program("resize2fs", "e2fsprogs");
const MOUNT: Program = Program("mount", "mount");
const UMOUNT: Program = Program("umount", "mount");

const MOUNT_TABLE: &str = "/proc/self/mounts";
/// `mkfs.ext4` writes this last.
const MAGIC: [u8; 2] = [0x53, 0xef];
const MAGIC_AT: u64 = 1_080;

pub(crate) struct FileSystem(String);

impl FileSystem {
    pub fn of(volume: &str) -> Self {
        Self(format!("{MOUNTS}/{volume}"))
    }

    pub fn is_mounted(&self) -> Result<bool, DriverError> {
        let table = fs::read(MOUNT_TABLE).map_err(DriverError::at(MOUNT_TABLE.as_ref()))?;
        Ok(String::from_utf8_lossy(&table).lines().any(|line| line.split(' ').nth(1) == Some(&self.0)))
    }

    /// Makes the file system, unless the device has one.
    pub async fn make(&self, device: &str) -> Result<(), DriverError> {
        let path = PathBuf::from(device);
        let magic = blocking(move || {
            let mut magic = [0; MAGIC.len()];
            File::open(&path)
                .and_then(|file| file.read_exact_at(&mut magic, MAGIC_AT))
                .map_err(DriverError::at(&path))?;
            Ok(magic)
        });
        if magic.await? == MAGIC {
            return Ok(());
        }

        // A discard, or the kernel's later zeroing of inode tables, would give reserved space away.
        MKFS.run(&["-q", "-m0", "-b4096", "-I256", "-E", "nodiscard,lazy_itable_init=0", device]).await.map(drop)
    }

    pub async fn mount(&self, device: &str) -> Result<(), DriverError> {
        let path = Path::new(&self.0);
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(DriverError::at(path))?;

        let mounted = MOUNT.run(&["-t", "ext4", "-o", "errors=remount-ro", device, &self.0]).await;
        if mounted.is_err() {
            self.remove_mount_point()?;
        }
        mounted.map(drop)
    }

    /// Creates the directory of a new volume. Any user of any container may write to it, as to a local one.
    pub async fn make_directory(&self, directory: PathBuf) -> Result<(), DriverError> {
        let make = |path: &Path| -> io::Result<()> {
            if !path.try_exists()? {
                fs::create_dir(path)?;
            }
            fs::set_permissions(path, Permissions::from_mode(0o777))?;
            sync_directory(path)
        };
        blocking(move || make(&directory).map_err(DriverError::at(&directory))).await
    }

    pub async fn grow(&self, device: &str) -> Result<(), DriverError> {
        RESIZE2FS.run(&[device]).await.map(drop)
    }

    /// Fails while a process of this mount namespace uses the file system.
    pub async fn unmount(&self) -> Result<(), DriverError> {
        UMOUNT.run(&[&self.0]).await?;
        self.remove_mount_point()
    }

    /// Takes the file system away from all that have yet to open it.
    pub async fn detach(&self) -> Result<(), DriverError> {
        if self.is_mounted()? {
            UMOUNT.run_quickly(&["-l", &self.0]).await?;
        }
        self.remove_mount_point()
    }

    /// This also detaches the mounts that other namespaces have inherited, which would keep the device open.
    fn remove_mount_point(&self) -> Result<(), DriverError> {
        // A restore may have gone on to write there, into memory.
        let removed = if self.is_mounted()? { fs::remove_dir(&self.0) } else { fs::remove_dir_all(&self.0) };
        match removed {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(DriverError::at(self.0.as_ref())),
        }
    }
}
