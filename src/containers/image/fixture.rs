//! Test fixtures: a store, and layouts that tests can load into it or corrupt.

use std::collections::HashMap;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use oci_spec::image::{Arch, Descriptor, Digest, MediaType, Os};
use phalanx_test_support::skip;
use serde_json::json;
use tempfile::TempDir;

use super::load::{Loaded, load};
use super::{ImageError, ImageStore, digest_of};

/// A temporary directory with a store and a test's own files.
pub(super) struct Fixture {
    pub dir: TempDir,
    pub store: ImageStore,
}

pub(super) fn packed(bytes: &[u8]) -> Vec<u8> {
    let mut gzip = GzEncoder::new(vec![], Compression::fast());
    gzip.write_all(bytes).expect("memory");
    gzip.finish().expect("memory")
}

pub(super) fn layer_with(path: &str, text: &str) -> Vec<u8> {
    let mut tar = tar::Builder::new(vec![]);
    let mut header = tar::Header::new_ustar();
    header.set_size(text.len() as u64);
    header.set_mode(0o644);
    tar.append_data(&mut header, path, text.as_bytes()).expect("memory");
    tar.into_inner().expect("memory")
}

pub(super) fn digest(bytes: &[u8]) -> Digest {
    digest_of(bytes).expect("SHA-256")
}

impl Fixture {
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let store = ImageStore::open(&dir.path().join("store")).expect("opens");
        Self { dir, store }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn blob(&self, layout: &str, digest: &Digest) -> PathBuf {
        self.path(layout).join("blobs/sha256").join(digest.digest())
    }

    pub(super) fn put(&self, layout: &str, media_type: MediaType, bytes: &[u8]) -> Descriptor {
        let digest = digest(bytes);
        let path = self.blob(layout, &digest);
        fs::create_dir_all(path.parent().expect("a parent")).expect("writable");
        fs::write(path, bytes).expect("writable");
        Descriptor::new(media_type, bytes.len() as u64, digest)
    }

    /// Writes an image from uncompressed layers. The first layer is stored compressed.
    pub(super) fn image(&self, layout: &str, layers: &[Vec<u8>]) -> Descriptor {
        let diff_ids: Vec<String> = layers.iter().map(|layer| digest(layer).to_string()).collect();
        let config = json!({"architecture": Arch::default().to_string(), "os": Os::default().to_string(),
            "config": {"Cmd": ["sh"]}, "rootfs": {"type": "layers", "diff_ids": diff_ids}});
        let config = self.put(layout, MediaType::ImageConfig, config.to_string().as_bytes());
        let layers: Vec<Descriptor> = layers
            .iter()
            .enumerate()
            .map(|(n, layer)| match n {
                0 => self.put(layout, MediaType::ImageLayerGzip, &packed(layer)),
                _ => self.put(layout, MediaType::ImageLayer, layer),
            })
            .collect();
        let manifest = json!({"schemaVersion": 2, "mediaType": MediaType::ImageManifest.to_string(), "config": config,
            "layers": layers});
        self.put(layout, MediaType::ImageManifest, manifest.to_string().as_bytes())
    }

    pub(super) fn index(&self, layout: &str, manifests: &[(Descriptor, &str)]) {
        let manifests: Vec<Descriptor> = manifests
            .iter()
            .map(|(manifest, name)| {
                let mut manifest = manifest.clone();
                let names = HashMap::from([("io.containerd.image.name".to_owned(), (*name).to_owned())]);
                manifest.set_annotations((!name.is_empty()).then_some(names));
                manifest
            })
            .collect();
        let index = json!({"schemaVersion": 2, "manifests": manifests});
        fs::write(self.path(layout).join("index.json"), index.to_string()).expect("writable");
        fs::write(self.path(layout).join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).expect("writable");
    }

    /// A layout with one image, called `web:1`.
    pub(super) fn layout(&self, layout: &str) -> Descriptor {
        let manifest = self.image(layout, &[layer_with("etc/a", "first"), layer_with("etc/b", "second")]);
        self.index(layout, &[(manifest.clone(), "web:1")]);
        manifest
    }

    pub(super) fn load(&self, name: &str) -> Result<Vec<Loaded>, ImageError> {
        load(&self.store, &self.path(name), None)
    }

    /// Lists the file names in a directory of the store.
    pub(super) fn kept(&self, dir: &str) -> Vec<String> {
        let entries = fs::read_dir(self.store.root().join(dir)).expect("there");
        let mut names: Vec<String> =
            entries.map(|entry| entry.expect("readable").file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }
}

/// Runs a test on a tmpfs of this size, in a private mount namespace that disappears afterwards. Returns `None` if this
/// machine does not allow that.
pub(super) fn on_small_disk<T: Send>(bytes: usize, test: impl FnOnce(&Path) -> T + Send) -> Option<T> {
    use nix::mount::{MsFlags, mount};
    use nix::sched::{CloneFlags, unshare};
    let dir = tempfile::tempdir().expect("a directory");
    let none: Option<&str> = None;
    let mounted = |path: &Path| -> nix::Result<()> {
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
        mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), Some(&*format!("size={bytes}")))
    };
    std::thread::scope(|scope| {
        let done = scope.spawn(|| match mounted(dir.path()) {
            Ok(()) => Some(test(dir.path())),
            Err(error) => {
                skip(format_args!("to mount a tmpfs ({error})"));
                None
            }
        });
        done.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
