//! Where backups are kept, a file or an object of a store, and the way there and back.
//!
//! Must never leave a backup where it was only on its way. Called by the CLI and by `schedule`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use phalanx_sys::files::is_everybodys;
use tempfile::TempDir;

use super::s3::{S3, is_s3};
use super::{failed, keep, refuse_full, refused};
use crate::layout::{NodeDir, make_directory};
use crate::member::MemberError;

/// See the module.
#[derive(Clone, Debug)]
pub enum Place {
    /// A file of this machine.
    File(PathBuf),
    /// An object in S3 or its like.
    Store(Box<S3>),
}

/// A backup that was fetched from a store. Its file goes with this.
pub struct Fetched {
    /// Where it is.
    pub file: PathBuf,
    _dir: TempDir,
}

impl Place {
    /// As a person names it: `s3://BUCKET/KEY`, with the address of the store if it is not AWS's, or a path.
    ///
    /// # Errors
    /// It is a directory, or names no object, or the environment has no keys for it.
    pub fn open(named: &Path, endpoint: Option<&str>) -> Result<Self, MemberError> {
        match named.to_str().filter(|named| is_s3(named)) {
            Some(url) => Self::object(url, S3::open(url, endpoint).map_err(|error| refused(error.to_string()))?),
            None if named.is_dir() => Err(refused(format!("{} is a directory; name a file in it", named.display()))),
            None => Ok(Self::File(std::path::absolute(named).map_err(failed("find", named))?)),
        }
    }

    /// What `url` names in its store, unless that is for several: each backup would replace the one before.
    fn object(url: &str, store: S3) -> Result<Self, MemberError> {
        let above = url.trim_end_matches('/');
        match store.has_key() {
            false => Err(refused(format!("{url} has no key; name one: {above}/KEY"))),
            true if above != url => Err(refused(format!("{url} is a folder; name an object in it: {above}/KEY"))),
            true => Ok(Self::Store(Box::new(store))),
        }
    }
}

/// Takes the file that a server has written to where it is to be kept, closed by a passphrase if there is one. What is there is replaced once the
/// new one is whole.
///
/// # Errors
/// One of the files cannot be read or written, or the store does not take it. The server's own is gone in any case.
pub async fn store_at(made: PathBuf, place: Place, passphrase: Option<Vec<u8>>) -> Result<(), MemberError> {
    let file = match &place {
        Place::File(file) => file.clone(),
        // Beside the server's own, where its next start removes what ends so.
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
        // While this was on its way for long the server has made another one, and removed what seemed abandoned.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(failed("remove", &file)),
    }
}

/// Fetches a backup for a server that is to begin in `dir`.
///
/// # Errors
/// Something is there already, or the store does not give it, or the disk does not take it.
pub async fn fetch(store: &S3, dir: &NodeDir) -> Result<Fetched, MemberError> {
    refuse_full(dir)?;
    let beside = dir.0.parent().unwrap_or(Path::new("."));
    make_directory(beside)?;
    let place = tempfile::Builder::new().prefix(".restore-").tempdir_in(beside).map_err(failed("write to", beside))?;
    let file = place.path().join("backup");
    store.download(&file).await.map_err(|error| refused(error.to_string()))?;
    Ok(Fetched { file, _dir: place })
}

/// Reads the passphrase of backups from a file, without the line feed that editors put behind it.
///
/// # Errors
/// One line for people.
pub fn passphrase(file: &Path) -> Result<Vec<u8>, String> {
    let place = file.display();
    let text = fs::read(file).map_err(|error| format!("cannot read {place}: {error}"))?;
    if is_everybodys(file).unwrap_or_default() {
        return Err(format!(
            "everybody on this machine can read {place}; chmod 600, or give a copy that only you can read"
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
    fn a_passphrase_that_everybody_can_read_is_none() {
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
    fn a_passphrase_is_what_people_typed() {
        for (text, passphrase) in [("a b\n", "a b"), ("a b\r\n", "a b"), (" a\n\n", " a\n"), ("\n", ""), ("", "")] {
            assert_eq!(without_line_feed(text.as_bytes()), passphrase.as_bytes(), "{text:?}");
        }
    }

    #[tokio::test]
    async fn a_backup_is_one_object_and_no_folder() {
        let mock = Mock::start().await;
        let open = |url: &str| Place::object(url, mock.place(url)).map_err(|error| error.to_string());
        for (url, why) in [
            ("s3://bucket", "s3://bucket has no key; name one: s3://bucket/KEY"),
            ("s3://bucket/", "s3://bucket/ has no key; name one: s3://bucket/KEY"),
            ("s3://bucket/a/b/", "s3://bucket/a/b/ is a folder; name an object in it: s3://bucket/a/b/KEY"),
        ] {
            assert_eq!(open(url).expect_err("refused"), why);
        }
        assert!(open("s3://bucket/a/b").is_ok());
    }

    #[tokio::test]
    async fn what_was_only_on_its_way_to_a_store_is_gone() {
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
