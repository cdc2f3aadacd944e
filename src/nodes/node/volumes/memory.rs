//! The directory for files that must not be on disk: Secrets, service account tokens, and the node's lease deadline.
//!
//! If the agent's own directory is in memory, they are stored there. Otherwise the agent uses a directory on a tmpfs
//! (`/run`, else `/dev/shm`) whose name is derived from its own, so that the next agent finds it and containers can
//! keep reading it. Without a writable tmpfs, they are stored in the agent's directory and a warning is logged once.
//! A root node mounts a tmpfs of its own there, which is never swapped.
//! [`forget`] removes the directory, as a power failure would, and [`collect`] removes orphaned ones.
use std::fs::{DirBuilder, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use phalanx_runtime::{MEMORY_BASES, MEMORY_PREFIX};

use super::atomic::Files;
use super::kernel::{self, is_memory};
use super::{is_root, tree};

/// A symlink in the directory that points to its agent's directory.
const OWNER: &str = ".owner";
/// The options of the node's own tmpfs. It has the size that systemd gives to `/run`.
const OPTIONS: &str = "mode=700,size=20%";
/// A pod with no more than this may use the last quarter of the tmpfs. The volumes of larger pods fail instead.
const SMALL_POD_BYTES: u64 = 2 << 20;

/// The in-memory directory of an agent, whether or not it exists.
pub fn directory(agent: &Path) -> PathBuf {
    let own = agent.join("secrets");
    if is_memory(agent) {
        return own;
    }
    elsewhere(agent).unwrap_or(own)
}

fn elsewhere(agent: &Path) -> Option<PathBuf> {
    let agent = agent.canonicalize().unwrap_or_else(|_| agent.to_owned());
    bases().next().map(|base| base.join(directory_name(&agent)))
}

fn directory_name(agent: &Path) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, agent.as_os_str().as_encoded_bytes());
    format!("{MEMORY_PREFIX}{}", hex::encode(&hash.as_ref()[..8]))
}

fn bases() -> impl Iterator<Item = PathBuf> {
    let usable = |base: &PathBuf| {
        let access = nix::unistd::AccessFlags::W_OK | nix::unistd::AccessFlags::X_OK;
        is_memory(base) && nix::unistd::access(base, access).is_ok()
    };
    MEMORY_BASES.into_iter().map(PathBuf::from).filter(usable)
}

/// Creates and returns the directory, or returns `None` if it would be on disk.
pub fn in_memory(agent: &Path) -> io::Result<Option<PathBuf>> {
    let directory = directory(agent);
    match directory.parent().is_some_and(is_memory) {
        true => make(&directory, agent).map(|()| Some(directory)),
        false => Ok(None),
    }
}

/// Creates the directory. Fails if it exists and belongs to another user.
pub fn make(directory: &Path, agent: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(directory) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Ok(()) if !directory.parent().is_some_and(is_memory) => {
            tracing::warn!(dir = %directory.display(), "no writable tmpfs on this machine; secrets are stored on disk");
        }
        made => made?,
    }
    let found = std::fs::symlink_metadata(directory)?;
    if !found.is_dir() || !is_ours(&found) || found.mode() & 0o077 != 0 {
        let message = format!("{} is not a private directory of this user; remove it", directory.display());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }
    if directory.starts_with(agent) {
        return Ok(());
    }
    match symlink(agent.canonicalize()?, directory.join(OWNER)) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Mounts a tmpfs on the directory, unless that would hide the files of running pods. Must be called before sandboxes
/// are created, because a later mount may not propagate to them.
pub(crate) fn mount_own(agent: &Path) -> io::Result<()> {
    let directory = directory(agent);
    let Some(base) = directory.parent().filter(|_| is_root() && !directory.starts_with(agent)) else { return Ok(()) };
    make(&directory, agent)?;
    let is_mounted = directory.metadata()?.dev() != base.metadata()?.dev();
    if is_mounted || directory.read_dir()?.flatten().any(|entry| entry.file_name() != OWNER) {
        return Ok(());
    }

    let with = |options: &str| kernel::mount_tmpfs(&directory, options);
    // `noswap` needs Linux 6.4.
    with(&format!("{OPTIONS},noswap")).or_else(|_| with(OPTIONS))?;
    make(&directory, agent)
}

/// Fails if writing `files` to a volume in the directory `pod` would take the space that other pods or the machine need.
pub(super) fn check_space(pod: &Path, volume: &Path, files: &Files) -> io::Result<()> {
    let space = rustix::fs::statvfs(pod)?;
    let needed: u64 = files.values().map(|file| (file.data.len() as u64).next_multiple_of(space.f_frsize.max(1))).sum();
    let spare = space.f_bavail.saturating_sub(space.f_blocks / 4) * space.f_frsize;
    // A tmpfs without a limit reports no blocks.
    if needed <= spare || space.f_blocks == 0 || !is_memory(pod) {
        return Ok(());
    }

    let growth = needed.saturating_sub(tree::usage(volume).map_or(0, |used| used.bytes));
    if growth == 0 || tree::usage(pod)?.bytes.saturating_add(growth) <= SMALL_POD_BYTES {
        return Ok(());
    }
    let message = format!("{needed} bytes would use up this node's memory for Secrets; mount fewer or smaller ones");
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}

fn remove(directory: &Path) -> io::Result<()> {
    // This fails if the directory has no tmpfs of its own.
    let _ = kernel::detach(directory);
    tree::remove(directory)
}

fn is_ours(found: &Metadata) -> bool {
    found.uid() == nix::unistd::geteuid().as_raw()
}

/// Removes an agent's in-memory files, after all of the node's containers have stopped.
pub fn forget(agent: &Path) {
    let Some(directory) = elsewhere(agent) else { return };
    let known = std::fs::symlink_metadata(&directory).is_ok_and(|found| found.is_dir() && is_ours(&found));
    if known && let Err(error) = remove(&directory) {
        tracing::warn!(dir = %directory.display(), %error, "cannot remove the secrets of a node that has ended");
    }
}

/// Removes the in-memory directories of agents whose own directory no longer exists.
pub fn collect() {
    for entry in bases().filter_map(|base| std::fs::read_dir(base).ok()).flatten().flatten() {
        let named = entry.file_name().to_string_lossy().starts_with(MEMORY_PREFIX);
        let ours = entry.metadata().is_ok_and(|found| found.is_dir() && is_ours(&found));
        let orphaned = || {
            let owner = std::fs::read_link(entry.path().join(OWNER));
            owner.is_ok_and(|owner| matches!(owner.try_exists(), Ok(false)))
        };
        if named && ours && orphaned() {
            let removed = remove(&entry.path());
            tracing::info!(dir = %entry.path().display(), ?removed, "removed secrets of an agent that no longer exists");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    use phalanx_test_support::skip;

    #[test]
    fn secrets_are_in_memory_and_vanish_with_their_agent() {
        // The directory for temporary files may be in memory itself.
        let dir = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
        let agent = dir.path().join("agent");
        std::fs::create_dir(&agent).unwrap();
        let secrets = directory(&agent);
        if secrets.starts_with(&agent) {
            return skip("a writable tmpfs, and a build directory on a disk");
        }
        assert!(is_memory(secrets.parent().unwrap()));
        make(&secrets, &agent).unwrap();
        make(&secrets, &agent).unwrap();
        std::fs::write(secrets.join("secret"), "hush").unwrap();
        assert_eq!(std::fs::metadata(&secrets).unwrap().mode() & 0o777, 0o700);
        collect();
        assert!(secrets.join("secret").exists(), "the agent's directory exists");
        std::fs::set_permissions(&secrets, PermissionsExt::from_mode(0o755)).unwrap();
        assert!(make(&secrets, &agent).unwrap_err().to_string().contains("not a private directory"));
        std::fs::remove_dir(&agent).unwrap();
        collect();
        assert!(!secrets.exists());
        std::fs::create_dir(&agent).unwrap();
        make(&secrets, &agent).unwrap();
        forget(&agent);
        assert!(!secrets.exists());
    }

    /// Running containers have mounted files from it.
    #[test]
    fn the_name_of_the_directory_never_changes() {
        assert_eq!(directory_name(Path::new("/var/lib/phalanx/agent")), "phalanx-f3b836164d24d0cc");
    }
}
