//! Reads a directory of manifests and watches it for changes.
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use jiff::Timestamp;

use super::core::{self, Files};
use super::inotify::Watch;

/// Files with other extensions, such as editor backups, are ignored.
const EXTENSIONS: [&str; 3] = ["json", "yaml", "yml"];
/// Larger than any object that the API takes.
const FILE_BYTES_MAX: u64 = 4 << 20;

pub(super) struct Directory {
    path: PathBuf,
    watch: Watch,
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
        Ok(Self { path: path.to_owned(), watch: Watch::open(path)? })
    }

    /// Reads all manifests. Also returns the problems found, by path.
    pub(super) async fn read(&self, node: &str) -> io::Result<(Files, BTreeMap<PathBuf, String>)> {
        let (path, node) = (self.path.clone(), node.to_owned());
        let read = phalanx_sys::spawn_blocking(move || {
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

    /// Resolves when the manifests should be read again.
    pub(super) async fn changed(&mut self) -> io::Result<()> {
        self.watch.changed().await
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
