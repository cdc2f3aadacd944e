//! Stores backups in, and fetches them from, a local file or an S3 object.
//!
//! Temporary copies are always deleted.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use phalanx_sys::files::is_everybodys;
use tempfile::TempDir;

use super::s3::{S3, is_s3};
use super::{failed, keep, refused, require_empty};
use crate::layout::{NodeDir, make_directory};
use crate::member::MemberError;

/// The location of a backup.
#[derive(Clone, Debug)]
pub enum Place {
    /// A local file.
    File(PathBuf),
    /// An object in an S3-compatible store.
    Store(Box<S3>),
}

/// A backup downloaded from an object store. Dropping this value deletes the file.
pub struct Fetched {
    /// The path of the downloaded file.
    pub file: PathBuf,
    _dir: TempDir,
}

impl Place {
    /// Parses a path or `s3://BUCKET/KEY`. `endpoint` is the URL of an object store other than AWS S3.
    ///
    /// # Errors
    /// Fails if `named` is a directory, has no object key, or no S3 credentials are configured.
    pub fn open(named: &Path, endpoint: Option<&str>) -> Result<Self, MemberError> {
        match named.to_str().filter(|named| is_s3(named)) {
            Some(url) => Self::object(url, S3::open(url, endpoint).map_err(|error| refused(error.to_string()))?),
            None if named.is_dir() => Err(refused(format!("{} is a directory; specify a file in it", named.display()))),
            None => Ok(Self::File(std::path::absolute(named).map_err(failed("find", named))?)),
        }
    }

    /// Rejects a bucket or folder URL, where each backup would overwrite the previous one.
    fn object(url: &str, store: S3) -> Result<Self, MemberError> {
        let above = url.trim_end_matches('/');
        match store.has_key() {
            false => Err(refused(format!("{url} has no key; specify one: {above}/KEY"))),
            true if above != url => Err(refused(format!("{url} is a folder; specify an object in it: {above}/KEY"))),
            true => Ok(Self::Store(Box::new(store))),
        }
    }
}

/// Moves the backup that a server wrote to `made` to `place`, and encrypts it if a passphrase is given. An existing
/// backup is replaced only once the new one is complete.
///
/// # Errors
/// Fails if a file cannot be read or written, or the upload fails. `made` is deleted in any case.
pub async fn store_at(made: PathBuf, place: Place, passphrase: Option<Vec<u8>>) -> Result<(), MemberError> {
    let file = match &place {
        Place::File(file) => file.clone(),
        // In the server's snapshot directory, where its next start deletes `*.tmp`.
        Place::Store(_) => made.with_extension(format!("{}.tmp", uuid::Uuid::new_v4())),
    };
    let to = file.clone();
    let kept = tokio::task::spawn_blocking(move || keep(&made, &to, passphrase.as_deref()));
    kept.await.map_err(|error| refused(error.to_string()))??;
    let Place::Store(store) = place else { return Ok(()) };
    let sent = store.upload(&file).await;
    let removed = fs::remove_file(&file);
    sent.map_err(|error| refused(error.to_string()))?;
    match removed {
        // During a long upload, another backup may have deleted the file as abandoned.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(failed("remove", &file)),
    }
}

/// Downloads a backup that will be restored into `dir`.
///
/// # Errors
/// Fails if `dir` is not empty, the download fails, or the disk cannot be written.
pub async fn fetch(store: &S3, dir: &NodeDir) -> Result<Fetched, MemberError> {
    require_empty(dir)?;
    let beside = dir.0.parent().unwrap_or(Path::new("."));
    make_directory(beside)?;
    let place = tempfile::Builder::new().prefix(".restore-").tempdir_in(beside).map_err(failed("write to", beside))?;
    let file = place.path().join("backup");
    store.download(&file).await.map_err(|error| refused(error.to_string()))?;
    Ok(Fetched { file, _dir: place })
}

/// Reads a backup passphrase from a file, without its trailing newline.
///
/// # Errors
/// Returns a one-line message if the file is unreadable, world-readable or empty.
pub fn passphrase(file: &Path) -> Result<Vec<u8>, String> {
    let place = file.display();
    let text = fs::read(file).map_err(|error| format!("cannot read {place}: {error}"))?;
    if is_everybodys(file).unwrap_or_default() {
        return Err(format!(
            "every user on this machine can read {place}; run chmod 600 on it, or use a copy that only you can read"
        ));
    }
    match without_line_feed(&text) {
        [] => Err(format!("{place} is empty; write a passphrase into it")),
        passphrase => Ok(passphrase.to_vec()),
    }
}

fn without_line_feed(text: &[u8]) -> &[u8] {
    let text = text.strip_suffix(b"\n").unwrap_or(text);
    text.strip_suffix(b"\r").unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::s3::tests::Mock;

    #[test]
    fn a_world_readable_passphrase_file_is_rejected() {
        use std::os::unix::fs::PermissionsExt;
        let place = tempfile::tempdir().expect("tempdir");
        let file = place.path().join("passphrase");
        fs::write(&file, "hush\n").expect("written");
        fs::set_permissions(&file, PermissionsExt::from_mode(0o644)).expect("changed");
        assert!(passphrase(&file).expect_err("refused").contains("chmod 600"));
        fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).expect("changed");
        assert_eq!(passphrase(&file).expect("read"), b"hush");
    }

    #[test]
    fn one_trailing_newline_is_stripped_from_a_passphrase() {
        for (text, passphrase) in [("a b\n", "a b"), ("a b\r\n", "a b"), (" a\n\n", " a\n"), ("\n", ""), ("", "")] {
            assert_eq!(without_line_feed(text.as_bytes()), passphrase.as_bytes(), "{text:?}");
        }
    }

    #[tokio::test]
    async fn a_backup_location_must_be_an_object_not_a_folder() {
        let mock = Mock::start().await;
        let open = |url: &str| Place::object(url, mock.place(url)).map_err(|error| error.to_string());
        for (url, why) in [
            ("s3://bucket", "s3://bucket has no key; specify one: s3://bucket/KEY"),
            ("s3://bucket/", "s3://bucket/ has no key; specify one: s3://bucket/KEY"),
            ("s3://bucket/a/b/", "s3://bucket/a/b/ is a folder; specify an object in it: s3://bucket/a/b/KEY"),
        ] {
            assert_eq!(open(url).expect_err("refused"), why);
        }
        assert!(open("s3://bucket/a/b").is_ok());
    }

    #[tokio::test]
    async fn temporary_files_are_removed_after_upload_and_download() {
        let (mock, dir) = (Mock::start().await, tempfile::tempdir().expect("tempdir"));
        let store = mock.place("s3://bucket/cluster");
        let made = dir.path().join("made.tmp");
        fs::write(&made, "all").expect("written");
        store_at(made, Place::Store(Box::new(store.clone())), None).await.expect("stored");
        assert_eq!(mock.objects(), ["bucket/cluster"]);
        assert_eq!(fs::read_dir(dir.path()).expect("read").count(), 0);

        let new = NodeDir(dir.path().join("deep/new"));
        let fetched = fetch(&store, &new).await.expect("fetched");
        assert_eq!(fs::read(&fetched.file).expect("read"), b"all");
        drop(fetched);
        assert_eq!(fs::read_dir(dir.path().join("deep")).expect("read").count(), 0);
        fs::create_dir_all(new.0.join("full")).expect("made");
        assert!(fetch(&store, &new).await.is_err_and(|error| error.to_string().contains("is not empty")));
    }
}
