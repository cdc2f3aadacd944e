//! Unpacking layers: entries are created, whiteouts hide files, and each kind of escape attempt is rejected.

use std::fs::{self as files, Metadata};
use std::io::Write;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};

use nix::mount::{MsFlags, mount};
use rustix::fs::getxattr;
use tar::Header;
use tempfile::TempDir;

use super::*;
use crate::digest_of;
use crate::fixture::{Fixture, on_small_disk};

/// A layer builder that does not validate names.
struct Layer(tar::Builder<Vec<u8>>);

impl Layer {
    fn new() -> Self {
        Self(tar::Builder::new(vec![]))
    }

    fn entry(mut self, kind: EntryType, path: &str, link: &str, content: &[u8], set: impl Fn(&mut Header)) -> Self {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(if kind == EntryType::Directory { 0o755 } else { 0o644 });
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(1_000);
        header.set_size(content.len() as u64);
        // `Header::set_path` rejects the paths that these tests need.
        let old = header.as_old_mut();
        old.name[..path.len()].copy_from_slice(path.as_bytes());
        old.linkname[..link.len()].copy_from_slice(link.as_bytes());
        set(&mut header);
        header.set_cksum();
        self.0.append(&header, content).expect("memory");
        self
    }

    fn dir(self, path: &str) -> Self {
        self.entry(EntryType::Directory, path, "", b"", |_| {})
    }

    fn file(self, path: &str, text: &str) -> Self {
        self.entry(EntryType::Regular, path, "", text.as_bytes(), |_| {})
    }

    fn symlink(self, path: &str, to: &str) -> Self {
        self.entry(EntryType::Symlink, path, to, b"", |_| {})
    }

    fn link(self, path: &str, to: &str) -> Self {
        self.entry(EntryType::Link, path, to, b"", |_| {})
    }

    fn device(self, path: &str, kind: EntryType, major: u32, minor: u32) -> Self {
        self.entry(kind, path, "", b"", |header| {
            header.set_device_major(major).expect("a field");
            header.set_device_minor(minor).expect("a field");
        })
    }

    fn xattr(mut self, name: &str, value: &str) -> Self {
        self.0.append_pax_extensions([(&*format!("SCHILY.xattr.{name}"), value.as_bytes())]).expect("memory");
        self
    }

    fn unpack(self) -> (TempDir, Result<u64, ImageError>) {
        self.unpack_within(LAYER_BYTES_MAX)
    }

    fn unpack_within(self, most: u64) -> (TempDir, Result<u64, ImageError>) {
        let bytes = self.0.into_inner().expect("memory");
        let dir = tempfile::tempdir().expect("a directory");
        files::create_dir(dir.path().join("layer")).expect("writable");
        let (diff_id, layer) = (digest_of(&bytes).expect("SHA-256"), file(&bytes));
        let unpacked = unpack(layer, &diff_id, &dir.path().join("layer"), most);
        (dir, unpacked.map(|unpacked| unpacked.bytes))
    }

    /// Unpacks a valid layer and returns its directory.
    #[track_caller]
    fn whole(self) -> TempDir {
        let (dir, unpacked) = self.unpack();
        unpacked.expect("in order");
        dir
    }

    /// Asserts that the layer is rejected with a one-line message that contains `why`, and writes nothing outside its
    /// directory.
    #[track_caller]
    fn refused(self, why: &str) {
        let (dir, unpacked) = self.unpack();
        let error = unpacked.expect_err("refused");
        assert!(matches!(error, ImageError::Damaged { .. }), "{error:?}");
        let error = error.to_string();
        assert!(error.contains(why) && !error.contains('\n'), "{error}");
        assert_eq!(files::read_dir(dir.path()).expect("there").count(), 1, "something came out of it");
    }
}

fn file(bytes: &[u8]) -> File {
    use std::io::Seek;
    let mut file = tempfile::tempfile().expect("a file");
    file.write_all(bytes).and_then(|()| file.rewind()).expect("writable");
    file
}

fn at(dir: &TempDir, path: &str) -> PathBuf {
    dir.path().join("layer").join(path)
}

fn stat(dir: &TempDir, path: &str) -> Metadata {
    files::symlink_metadata(at(dir, path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn xattr(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = vec![0; 64];
    let length = getxattr(path, name, &mut value[..]).ok()?;
    value.truncate(length);
    Some(value)
}

#[track_caller]
fn assert_opaque(dir: &TempDir, path: &str, opaque: bool) {
    let path = at(dir, path);
    let found = OPAQUE_XATTRS.iter().any(|name| xattr(&path, name).as_deref() == Some(b"y"));
    assert_eq!(found, opaque, "{}", path.display());
}

fn is_whiteout(metadata: &Metadata) -> bool {
    metadata.file_type().is_char_device() && metadata.rdev() == 0
}

fn root() -> bool {
    nix::unistd::geteuid().is_root()
}

#[test]
fn unpacked_files_match_the_layer() {
    let dir = Layer::new()
        .entry(EntryType::Directory, "./", "", b"", |header| header.set_mode(0o711))
        .entry(EntryType::Directory, "closed/", "", b"", |header| header.set_mode(0o500))
        .file("closed/in", "kept")
        .xattr("user.colour", "green")
        .entry(EntryType::Regular, "/bin/su", "", b"#!", |header| {
            header.set_mode(0o4755);
            header.set_uid(7);
            header.set_gid(8);
        })
        .link("bin/also", "bin/su")
        .symlink("away", "/etc/passwd")
        .link("away too", "away")
        .entry(EntryType::Fifo, "pipe", "", b"", |header| header.set_mode(0o622))
        .file("twice", "first")
        .file("twice", "second")
        .link("twice", "twice")
        .whole();
    let mode = |path: &str| stat(&dir, path).permissions().mode() & 0o7777;
    assert_eq!((mode(""), mode("closed"), mode("bin"), mode("bin/su")), (0o711, 0o500, 0o755, 0o4755));
    assert_eq!((mode("pipe"), stat(&dir, "pipe").file_type().is_fifo()), (0o622, true));
    for path in ["", "closed", "closed/in", "bin/su", "away", "pipe"] {
        assert_eq!(stat(&dir, path).mtime(), 1_000, "{path}");
    }
    let su = stat(&dir, "bin/su");
    assert_eq!((su.ino(), su.nlink()), (stat(&dir, "bin/also").ino(), 2));
    if root() {
        assert_eq!((su.uid(), su.gid()), (7, 8));
    }
    assert_eq!(files::read_link(at(&dir, "away")).expect("a link"), Path::new("/etc/passwd"));
    assert_eq!(stat(&dir, "away too").ino(), stat(&dir, "away").ino());
    assert_eq!(files::read_to_string(at(&dir, "twice")).expect("a file"), "second");
    // Some file systems keep no attributes.
    if fs::setxattr(at(&dir, "twice"), "user.any", b"", XattrFlags::empty()).is_ok() {
        assert_eq!(xattr(&at(&dir, "bin/su"), "user.colour").as_deref(), Some(&b"green"[..]));
    }
    remove_tree(&at(&dir, "")).expect("removable regardless of its modes");
    assert!(!at(&dir, "").exists());
}

#[test]
fn whiteout_hides_lower_layers_but_not_its_own() {
    let dir = Layer::new()
        .file("etc/.wh.passwd", "")
        .dir("var/")
        .file("var/.wh..wh..opq", "")
        .file("var/own", "stays")
        // In either order.
        .file("new", "stays")
        .file(".wh.new", "")
        .file(".wh.old", "")
        .file("old", "stays")
        .dir("replaced/")
        .file(".wh.replaced", "")
        .file(".wh.again", "")
        .dir("again/")
        .file(".wh.implied", "")
        .file("implied/own", "stays")
        .file(".wh..wh.plnk", "")
        .whole();
    assert!(is_whiteout(&stat(&dir, "etc/passwd")));
    for path in ["var/own", "new", "old", "implied/own"] {
        assert_eq!(files::read_to_string(at(&dir, path)).expect("a file"), "stays", "{path}");
    }
    for (path, opaque) in [("var", true), ("replaced", true), ("again", true), ("implied", true), ("etc", false)] {
        assert_opaque(&dir, path, opaque);
    }
    assert_eq!(files::read_dir(at(&dir, "")).expect("there").count(), 7, "no whiteout is a file");
}

#[test]
fn irregular_archives_of_image_builders_are_unpacked() {
    let mut layer = Layer::new()
        .entry(EntryType::Directory, "d/", "", b"", |header| header.set_size(4_096))
        .file("d/x", "in")
        .entry(EntryType::Link, "same", "d/x", b"", |header| header.set_size(2))
        .file("was-directory", "in")
        .file("was-directory/.wh.x", "")
        .file("last", "in")
        .0
        .into_inner()
        .expect("memory");
    // Remove the end marker and the last padding.
    layer.truncate(layer.len() - 1_024 - 510);
    let dir = tempfile::tempdir().expect("a directory");
    unpack(file(&layer), &digest_of(&layer).expect("SHA-256"), dir.path(), u64::MAX).expect("in order");
    for path in ["d/x", "same", "was-directory", "last"] {
        assert_eq!(files::read_to_string(dir.path().join(path)).expect(path), "in");
    }
}

#[test]
fn absolute_path_stays_within_the_layer() {
    let dir = Layer::new().file("//etc//./x", "in").whole();
    assert_eq!(files::read_to_string(at(&dir, "etc/x")).expect("a file"), "in");
}

#[test]
fn parent_traversal_path_is_rejected() {
    for path in ["../out", "a/../../out", "..", "a/..", "/../out"] {
        Layer::new().file(path, "out").refused("points outside the layer");
    }
    Layer::new().dir("../out/").refused("points outside the layer");
}

#[test]
fn symbolic_links_in_a_path_are_resolved_within_the_layer() {
    let outside = tempfile::tempdir().expect("a directory");
    let absolute = outside.path().to_str().expect("UTF-8");
    for (to, within) in [("..", ""), ("./sub/../../sub", "sub"), ("new/dir", "new/dir"), (absolute, &absolute[1..])] {
        let layer = Layer::new().dir("sub/").symlink("way", to).symlink("sub/again", "/way");
        let layer = layer.file("way/out", "in").file("sub/again/deep/out", "in").link("same", "way/out");
        let dir = layer.dir("way/dir/").file("way/.wh.gone", "").whole();
        let found = |name: &str| files::symlink_metadata(at(&dir, within).join(name)).expect(to);
        assert!(found("deep/out").is_file() && found("dir").is_dir() && is_whiteout(&found("gone")), "{to}");
        assert_eq!(found("out").ino(), stat(&dir, "same").ino());
        assert_eq!(files::read_dir(dir.path()).expect("there").count(), 1, "something came out of it");
    }
    assert_eq!(files::read_dir(outside.path()).expect("there").count(), 0);
    Layer::new().symlink("a", "b").symlink("b", "a").file("a/x", "").refused("levels of symbolic links");
}

#[test]
fn omitted_directories_keep_the_metadata_of_lower_layers() {
    let fixture = Fixture::new();
    let unpack = |name: &str, lower: Layer| {
        let upper = Layer::new().file("home/me/x", "").file("tmp/x", "").file("way/x", "").dir("own/");
        let layers = [lower, upper].map(|layer| layer.0.into_inner().expect("memory"));
        fixture.index(name, &[(fixture.image(name, &layers), name)]);
        fixture.load(name).expect("whole");
        fixture.store.unpack(&fixture.store.find(name).expect("loaded")).expect("whole")
    };
    let mut lower = Layer::new().symlink("way", "tmp");
    for (path, mode) in [("home/", 0o711), ("home/me/", 0o755), ("tmp/", 0o1777), ("own/", 0o700)] {
        lower = lower.entry(EntryType::Directory, path, "", b"", |header| {
            header.set_mode(mode);
            header.set_uid(7);
        });
    }
    let layers = unpack("private", lower);
    let seen = |path: &str| layers.iter().rev().find_map(|dir| dir.join(path).symlink_metadata().ok()).expect(path);
    assert_eq!(["home", "tmp", "own", "way"].map(|path| seen(path).mode() & 0o7777), [0o711, 0o1777, 0o755, 0o755]);
    assert_eq!(seen("home/me").uid(), layers[0].join("home/me").metadata().expect("there").uid());
    // Another image shares the upper layer, and is not affected.
    assert_eq!(unpack("plain", Layer::new().dir("tmp/"))[1..], layers[1..2]);
    let locked = fixture.store.lock().expect("free");
    locked.remove("plain").expect("unused");
    assert!(layers[2].exists());
    locked.remove("private").expect("unused");
    assert_eq!(fixture.kept("layers"), Vec::<String>::new());
}

#[test]
fn file_or_directory_replaces_a_symlink_without_following_it() {
    let outside = tempfile::NamedTempFile::new().expect("a file");
    let to = outside.path().to_str().expect("UTF-8");
    let dir = Layer::new().symlink("a", to).file("a", "mine").symlink("b", "/").dir("b/").file("b/x", "mine").whole();
    assert_eq!(files::read_to_string(at(&dir, "a")).expect("a file"), "mine");
    assert_eq!(files::read_to_string(at(&dir, "b/x")).expect("a file"), "mine");
    assert_eq!(outside.as_file().metadata().expect("there").len(), 0);
}

#[test]
fn directory_replaced_by_symlink_does_not_apply_its_mode_to_target() {
    let outside = tempfile::tempdir().expect("a directory");
    let to = outside.path().to_str().expect("UTF-8");
    let before = outside.path().metadata().expect("there");
    Layer::new()
        .entry(EntryType::Directory, "d/", "", b"", |header| header.set_mode(0o777))
        .file("d/x", "")
        .symlink("d", to)
        .whole();
    let after = outside.path().metadata().expect("there");
    assert_eq!((after.mode(), after.mtime()), (before.mode(), before.mtime()));
}

#[test]
fn hard_link_may_only_target_a_file_in_the_layer() {
    Layer::new().link("x", "../../../../etc/passwd").refused("points outside the layer");
    // An absolute name is relative to the layer's root, which has no such file.
    Layer::new().link("x", "/etc/passwd").refused("not a file in this layer");
    Layer::new().symlink("way", "/etc").link("x", "way/passwd").refused("not a file in this layer");
    Layer::new().dir("d/").link("x", "d").refused("not a file in this layer");
    Layer::new().link("x", "").refused("not a file in this layer");
    Layer::new().link("x", "x").refused("not a file in this layer");
    Layer::new().file("d/x", "").link("d", "d/x").refused("not a file in this layer");
}

#[test]
fn hard_link_to_symlink_does_not_follow_it() {
    let outside = tempfile::NamedTempFile::new().expect("a file");
    let to = outside.path().to_str().expect("UTF-8");
    let dir = Layer::new().symlink("way", to).link("x", "way").file("x", "mine").whole();
    assert_eq!(files::read_to_string(at(&dir, "x")).expect("a file"), "mine");
    let found = outside.as_file().metadata().expect("there");
    assert_eq!((found.len(), found.nlink()), (0, 1));
}

#[test]
fn only_default_allowed_devices_are_created() {
    let dir = Layer::new()
        .device("null", EntryType::Char, 1, 3)
        .device("mem", EntryType::Char, 1, 1)
        .device("disk", EntryType::Block, 8, 0)
        // The block device of the same numbers is a RAM disk.
        .device("ram", EntryType::Block, 1, 3)
        .file("after", "")
        .whole();
    for left_out in ["mem", "disk", "ram"] {
        assert!(!at(&dir, left_out).exists(), "{left_out}");
    }
    assert!(at(&dir, "after").exists());
    // In a container, even root may be unable to create devices.
    if let Ok(null) = at(&dir, "null").metadata() {
        assert_eq!(null.rdev(), fs::makedev(1, 3));
    }
}

#[test]
fn overlayfs_xattrs_are_dropped() {
    let mut layer = Layer::new();
    let steering = ["trusted.overlay.redirect", "user.overlay.redirect", "trusted.overlay.metacopy", "trusted.any"];
    for name in steering {
        layer = layer.xattr(name, "/etc").dir("d/");
    }
    let dir = layer.xattr("user.overlay.metacopy", "").file("f", "").whole();
    for name in steering {
        assert_eq!(xattr(&at(&dir, "d"), name), None, "{name}");
    }
    assert_eq!(xattr(&at(&dir, "f"), "user.overlay.metacopy"), None);
}

#[test]
fn whiteout_cannot_hide_a_parent_directory() {
    Layer::new().file(".wh.", "").refused("whiteout without a valid name");
    Layer::new().file("a/.wh..", "").refused("whiteout without a valid name");
    Layer::new().file("a/.wh...", "").refused("whiteout without a valid name");
}

#[test]
fn invalid_file_names_are_reported_as_layer_errors() {
    let long = "n".repeat(300);
    let mut layer = Layer::new();
    layer.0.append_pax_extensions([("path", long.as_bytes())]).expect("memory");
    layer.file("x", "").refused("name too long");
    let mut layer = Layer::new();
    layer.0.append_pax_extensions([("path", &b"a\0b"[..])]).expect("memory");
    layer.file("x", "").refused("points outside the layer");
    Layer::new().file("f", "").file("f/x", "").refused("through a link or a file");
    Layer::new().file("./", "").entry(EntryType::Fifo, ".", "", b"", |_| {}).refused("replaces the root");
    Layer::new().symlink("x", "").refused("x");
    Layer::new().entry(EntryType::new(b'Z'), "x", "", b"", |_| {}).refused("type");
}

#[test]
fn decompression_bomb_is_aborted() {
    let zeros = "\0".repeat(200_000);
    let (_dir, unpacked) = Layer::new().file("zeros", &zeros).unpack_within(100_000);
    let error = unpacked.expect_err("refused").to_string();
    assert!(error.contains("more than 100000 bytes"), "{error}");
    // The digest also covers the bytes after the last entry.
    let mut layer = Layer::new().file("x", "").0.into_inner().expect("memory");
    layer.resize(200_000, 0);
    let (dir, diff_id) = (tempfile::tempdir().expect("a directory"), digest_of(&layer).expect("SHA-256"));
    let error = unpack(file(&layer), &diff_id, dir.path(), 100_000).expect_err("refused").to_string();
    assert!(error.contains("more than 100000 bytes"), "{error}");
    // A name that claims to be as long as a disk.
    let bomb = |header: &mut Header| header.set_size(1 << 40);
    let layer = Layer::new().entry(EntryType::GNULongName, "x", "", b"", bomb);
    layer.refused("an extended header of 1099511627776 bytes");
}

#[test]
fn layer_with_wrong_diff_id_is_rejected() {
    let layer = Layer::new().file("x", "").0.into_inner().expect("memory");
    let dir = tempfile::tempdir().expect("a directory");
    let other = digest_of(b"other").expect("SHA-256");
    let error = unpack(file(&layer), &other, dir.path(), u64::MAX).expect_err("refused").to_string();
    assert!(error.contains("its uncompressed digest is sha256:"), "{error}");
}

/// Checks the whiteouts with the real overlayfs: two layers are mounted in this thread's private mount namespace.
#[test]
fn overlayfs_merges_upper_and_lower_layers() {
    let lower = Layer::new()
        .file("kept", "lower")
        .file("gone", "lower")
        .file("emptied/old", "lower")
        .file("replaced/old", "lower")
        .file("merged/old", "lower")
        .whole();
    let upper = Layer::new()
        .file(".wh.gone", "")
        .file("emptied/.wh..wh..opq", "")
        .file(".wh.replaced", "")
        .file("replaced/new", "upper")
        .file("merged/new", "upper")
        .whole();
    on_small_disk(1 << 20, |on| {
        let layers = format!("lowerdir={}:{}", at(&upper, "").display(), at(&lower, "").display());
        mount(Some("overlay"), on, Some("overlay"), MsFlags::MS_RDONLY, Some(&*layers)).expect("overlayfs");
        let mut seen = vec![];
        for dir in ["", "emptied", "merged", "replaced"] {
            for entry in files::read_dir(on.join(dir)).expect("readable") {
                let path = entry.expect("readable").path();
                seen.push(path.strip_prefix(on).expect("below").display().to_string());
            }
        }
        seen.sort();
        // As a container would see it.
        assert_eq!(seen, ["emptied", "kept", "merged", "merged/new", "merged/old", "replaced", "replaced/new"]);
    });
}

/// Archives written by GNU tar in each sparse format: 30 segments of 4 KiB at 64 KiB intervals, then a hole up to 2
/// MiB.
#[test]
fn sparse_files_stay_sparse() {
    let mut layer = vec![];
    let packed = &include_bytes!("../testdata/sparse.tar.gz")[..];
    flate2::read::GzDecoder::new(packed).read_to_end(&mut layer).expect("gzip");
    let mut whole = vec![0; 2 << 20];
    for (n, letter) in (0..30).zip((b'A'..=b'Z').cycle()) {
        whole[n * (64 << 10) + (8 << 10)..][..4 << 10].fill(letter);
    }
    let dir = tempfile::tempdir().expect("a directory");
    let unpacked = unpack(file(&layer), &digest_of(&layer).expect("SHA-256"), dir.path(), u64::MAX).expect("in order");
    assert_eq!(unpacked.bytes, 4 * 30 * (4 << 10));
    for name in ["f-0.0", "f-0.1", "f-1.0", "f-gnu"] {
        let path = dir.path().join(name);
        assert!(files::read(&path).expect(name) == whole, "{name} has other content");
        assert!(files::metadata(&path).expect(name).blocks() * 512 < 1 << 20, "{name} has no holes");
    }
}

#[test]
fn the_paths_of_directories_are_limited_together() {
    let dir = tempfile::tempdir().expect("a directory");
    let layer = Layer::new().dir("first").dir("second").0.into_inner().expect("memory");
    let mut tree = Tree { room_bytes: 10, ..Tree::new(dir.path()).expect("opens") };
    let error = tree.fill(&mut Entries::new(&layer[..])).expect_err("11 bytes");
    assert!(error.to_string().contains("paths exceed"), "{error}");
}
