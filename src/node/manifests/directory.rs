//! Reads a directory of manifests and watches it for changes.
use std::collections::BTreeMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::core::{self, Files};

/// Files with other extensions, such as editor backups, are ignored.
const EXTENSIONS: [&str; 3] = ["json", "yaml", "yml"];
/// Larger than any object that the API takes.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Files are read after this long without a write, so that a writer can finish.
const QUIET: Duration = Duration::from_millis(100);
/// The buffer size for inotify events.
const EVENTS_BYTES: usize = 4_096;

pub(super) struct Directory {
    path: PathBuf,
    watch: AsyncFd<OwnedFd>,
}

impl Directory {
    /// Opens the directory, and creates it if necessary so that it can be watched.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        if !path.is_dir() {
            std::fs::create_dir_all(path)?;
            // A static pod cannot refer to a Secret, so its manifest may contain one.
            if let Err(error) = phalanx_sys::files::keep_private(path) {
                tracing::warn!(dir = %path.display(), %error, "other users may be able to read the static pods");
            }
        }
        let watch = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        let changes = WatchFlags::CREATE
            | WatchFlags::MODIFY
            | WatchFlags::CLOSE_WRITE
            | WatchFlags::MOVE
            | WatchFlags::DELETE
            | WatchFlags::DELETE_SELF
            | WatchFlags::MOVE_SELF;
        inotify::add_watch(&watch, path, changes | WatchFlags::ONLYDIR)?;
        #[expect(
            deprecated,
            reason = "the replacement is unsafe because some types can close their descriptor; this one cannot"
        )]
        let watch = AsyncFd::with_interest(watch, Interest::READABLE)?;
        Ok(Self { path: path.to_owned(), watch })
    }

    /// Reads all manifests. Also returns the problems found, by path.
    pub(super) async fn read(&self, node: &str) -> io::Result<(Files, BTreeMap<PathBuf, String>)> {
        let (path, node) = (self.path.clone(), node.to_owned());
        let read = tokio::task::spawn_blocking(move || {
            let (mut files, mut faults) = (Files::new(), BTreeMap::new());
            for entry in std::fs::read_dir(&path)? {
                let path = entry?.path();
                let known = path.extension().and_then(|of| of.to_str()).is_some_and(|of| EXTENSIONS.contains(&of));
                let Some(name) = path.file_name().and_then(|name| name.to_str()).filter(|_| known) else { continue };
                if name.starts_with('.') {
                    continue;
                }
                let mut warnings = Vec::new();
                let pods = text(&path).and_then(|text| core::read(name, &text, &node, Timestamp::now(), &mut warnings));
                let refused = pods.as_ref().err().map(|why| format!("{why}; running pods from this file are kept"));
                let passed_over = || format!("{}; ignored, the pod runs anyway", warnings.join(", "));
                let fault = refused.or_else(|| (!warnings.is_empty()).then(passed_over));
                files.insert(name.to_owned(), pods);
                faults.extend(fault.map(|fault| (path, fault)));
            }
            Ok((files, faults))
        });
        read.await.map_err(io::Error::other)?
    }

    /// Resolves after a change, once the directory is quiet again.
    pub(super) async fn changed(&mut self) -> io::Result<()> {
        self.events().await?;
        while let Ok(more) = tokio::time::timeout(QUIET, self.events()).await {
            more?;
        }
        Ok(())
    }

    /// Waits for inotify events and consumes them.
    async fn events(&mut self) -> io::Result<()> {
        loop {
            let mut ready = self.watch.readable().await?;
            let taken = ready.try_io(|watch| {
                let mut buffer = [MaybeUninit::uninit(); EVENTS_BYTES];
                let mut events = inotify::Reader::new(watch.get_ref(), &mut buffer);
                let mut event = events.next()?.events();
                while !events.is_buffer_empty() {
                    event |= events.next()?.events();
                }
                Ok(event)
            });
            match taken {
                Ok(Ok(events))
                    if events.intersects(ReadFlags::DELETE_SELF | ReadFlags::MOVE_SELF | ReadFlags::IGNORED) =>
                {
                    return Err(io::Error::new(io::ErrorKind::NotFound, "the directory was removed"));
                }
                Ok(taken) => return taken.map(drop),
                Err(_) => {}
            }
        }
    }
}

fn text(path: &Path) -> Result<String, String> {
    let size = std::fs::metadata(path).map_err(|error| error.to_string())?.len();
    if size > FILE_BYTES_MAX {
        return Err(format!("the file is larger than {} MiB", FILE_BYTES_MAX >> 20));
    }
    phalanx_yaml::file(path).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn windows_manifest_is_parsed() {
        let dir = tempfile::tempdir().unwrap();
        let text = "\u{feff}apiVersion: v1\r\nkind: Pod\r\nmetadata: {name: web}\r\nspec: {containers: [{name: c, image: i}]}\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(dir.path().join("web.yaml"), utf16).unwrap();
        let (files, faults) = Directory::open(dir.path()).unwrap().read("n1").await.unwrap();
        assert_eq!((files["web.yaml"].as_ref().map(Vec::len), faults.len()), (Ok(1), 0));
    }
}
