//! Writes keys and certificates atomically and durably. Must never leave a secret readable by other users.

use std::fs;
use std::path::{Path, PathBuf};

pub use phalanx_sys::files::{FileError, read_to_string};
use phalanx_sys::files::{Survives, replace, sync_directory};

/// How often a certificate and key that do not match are reread, because a write may be in progress.
const READS_MAX: u32 = 3;

/// Replaces `path` with `bytes` so that a reader, also after a crash, sees the old content or the new, never a part.
pub fn write_atomic(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    replace(path, bytes, 0o644, Survives::PowerCut)
}

/// As [`write_atomic`], readable by the owner only.
pub fn write_secret(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    replace(path, bytes, 0o600, Survives::PowerCut)
}

/// Writes `<name>.crt` and `<name>.key`, so that [`read_pair`] finds a matching pair after a crash at any point. Only
/// the owner can read the key.
pub fn write_pair(dir: &Path, name: &str, cert: &str, key: &str) -> Result<(), FileError> {
    let next = next_key(dir, name);
    write_secret(&next, key.as_bytes())?;
    write_atomic(&dir.join(format!("{name}.crt")), cert.as_bytes())?;
    take_next(&next, &dir.join(format!("{name}.key")))
}

/// Reads the pair that [`write_pair`] wrote, even during a write. `fits` checks whether a key matches a certificate.
pub fn read_pair(dir: &Path, name: &str, fits: impl Fn(&str, &str) -> bool) -> Result<(String, String), FileError> {
    let (certificate, path, next) =
        (dir.join(format!("{name}.crt")), dir.join(format!("{name}.key")), next_key(dir, name));
    let mut tries = 1;
    loop {
        let cert = read_to_string(&certificate)?;
        // The writer crashed after the certificate and before the key.
        if let Ok(key) = fs::read_to_string(&next)
            && fits(&cert, &key)
        {
            take_next(&next, &path)?;
            return Ok((cert, key));
        }
        let key = read_to_string(&path)?;
        if tries == READS_MAX || fits(&cert, &key) {
            return Ok((cert, key));
        }
        tries += 1;
    }
}

/// Stores a key whose certificate has not arrived yet. [`write_pair`] later stores both.
pub fn keep_key(dir: &Path, name: &str, key: &str) -> Result<(), FileError> {
    write_secret(&next_key(dir, name), key.as_bytes())
}

/// The stored keys, with or without a certificate, newest first.
pub fn kept_keys(dir: &Path, name: &str) -> Vec<String> {
    [next_key(dir, name), dir.join(format!("{name}.key"))]
        .iter()
        .filter_map(|path| fs::read_to_string(path).ok())
        .collect()
}

fn next_key(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.key.next"))
}

fn take_next(next: &Path, path: &Path) -> Result<(), FileError> {
    match fs::rename(next, path) {
        // A reader and the writer may race to do this.
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
            Err(FileError { verb: "rename", path: path.into(), source })
        }
        _ => {
            let dir = path.parent().unwrap_or(path);
            sync_directory(dir).map_err(|source| FileError { verb: "flush", path: dir.into(), source })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_and_key_stay_paired_when_writer_is_killed() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        // In this test, a key matches the certificate with the same number.
        let fits = |cert: &str, key: &str| cert.trim_start_matches("cert") == key.trim_start_matches("key");
        let read = || read_pair(dir, "node", fits).expect("a pair");
        write_pair(dir, "node", "cert1", "key1").expect("written");
        assert_eq!(read(), ("cert1".into(), "key1".into()));
        // The next key was written, but its certificate was not.
        write_secret(&dir.join("node.key.next"), b"key2").expect("written");
        assert_eq!(read(), ("cert1".into(), "key1".into()));
        // The writer crashed after writing the certificate.
        write_atomic(&dir.join("node.crt"), b"cert2").expect("written");
        assert_eq!(read(), ("cert2".into(), "key2".into()));
        assert!(!dir.join("node.key.next").exists());
        assert_eq!(fs::read_to_string(dir.join("node.key")).expect("a key"), "key2", "as older versions look for it");
    }
}
