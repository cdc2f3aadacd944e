//! The directory for files that must not be on disk: Secrets, service account tokens, and the node's lease deadline.
//!
//! If the agent's own directory is in memory, they are stored there. Otherwise the agent uses a directory on a tmpfs
//! (`/run`, else `/dev/shm`) whose name is derived from its own, so that the next agent finds it and containers can
//! keep reading it. Without a writable tmpfs, they are stored in the agent's directory and a warning is logged once.
//! [`forget`] removes the directory, as a power failure would, and [`collect`] removes orphaned ones.
use std::fs::{DirBuilder, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use phalanx_runtime::{MEMORY_BASES, MEMORY_PREFIX};

use super::tree;

/// A symlink in the directory that points to its agent's directory.
const OWNER: &str = ".owner";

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
    let hash = ring::digest::digest(&ring::digest::SHA256, agent.as_os_str().as_encoded_bytes());
    let name: String = hash.as_ref().iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    bases().next().map(|base| base.join(format!("{MEMORY_PREFIX}{name}")))
}

fn bases() -> impl Iterator<Item = PathBuf> {
    let usable = |base: &PathBuf| {
        let access = nix::unistd::AccessFlags::W_OK | nix::unistd::AccessFlags::X_OK;
        is_memory(base) && nix::unistd::access(base, access).is_ok()
    };
    MEMORY_BASES.into_iter().map(PathBuf::from).filter(usable)
}

#[cfg(target_os = "linux")]
fn is_memory(path: &Path) -> bool {
    nix::sys::statfs::statfs(path).is_ok_and(|of| of.filesystem_type() == nix::sys::statfs::TMPFS_MAGIC)
}

#[cfg(not(target_os = "linux"))]
fn is_memory(_: &Path) -> bool {
    false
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

fn is_ours(found: &Metadata) -> bool {
    found.uid() == nix::unistd::geteuid().as_raw()
}

/// Removes an agent's in-memory files, after all of the node's containers have stopped.
pub fn forget(agent: &Path) {
    let Some(directory) = elsewhere(agent) else { return };
    let known = std::fs::symlink_metadata(&directory).is_ok_and(|found| found.is_dir() && is_ours(&found));
    if known && let Err(error) = tree::remove(&directory) {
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
            let removed = tree::remove(&entry.path());
            tracing::info!(dir = %entry.path().display(), ?removed, "removed secrets of an agent that no longer exists");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn secrets_are_in_memory_and_vanish_with_their_agent() {
        let dir = tempfile::tempdir().unwrap();
        let agent = dir.path().join("agent");
        std::fs::create_dir(&agent).unwrap();
        let secrets = directory(&agent);
        if secrets.starts_with(&agent) {
            let all = std::env::var_os("PHALANX_REQUIRE_ALL").is_some_and(|all| all == "1");
            assert!(!all || bases().next().is_some(), "no tmpfs can be written");
            return eprintln!("skipped: temporary files lie in memory themselves, or no tmpfs can be written");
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
}
