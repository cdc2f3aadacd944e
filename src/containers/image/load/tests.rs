//! Loading intact and corrupt layouts and archives: a loaded image is complete, and a failed load leaves nothing.

use std::fs;
use std::path::{Path, PathBuf};

use oci_spec::image::{Arch, Os, Platform, PlatformBuilder};
use ruzstd::encoding::{CompressionLevel, compress_to_vec};
use serde_json::{Value, json};

use super::*;
use crate::fixture::{Fixture, digest, layer_with, packed};

const NAME: &str = "docker.io/library/web:1";

impl Fixture {
    /// Archives a layout, with `begun` as the prefix of every entry name.
    fn archive(&self, layout: &str, begun: &str) -> Vec<u8> {
        let mut tar = tar::Builder::new(vec![]);
        tar.append_dir_all(begun, self.path(layout)).expect("readable");
        tar.into_inner().expect("memory")
    }

    /// Counts the stored blobs.
    fn blobs(&self) -> usize {
        fs::read_dir(self.path("store/blobs/sha256")).expect("there").count()
    }

    /// Asserts that loading fails for this reason and leaves nothing behind.
    fn refuses(&self, name: &str, why: &str) {
        let before = self.blobs();
        let error = self.load(name).expect_err("refused").to_string();
        assert!(error.contains(why), "{error}");
        assert!(!error.contains('\n'), "one line: {error}");
        assert_eq!(self.blobs(), before, "{error}");
        assert_eq!(fs::read_dir(self.store.incoming()).expect("there").count(), 0);
    }
}

#[test]
fn layout_loads_from_directory_archive_and_compressed_archive() {
    let fixture = Fixture::new();
    let manifest = fixture.layout("web");
    fs::write(fixture.path("web.tar"), fixture.archive("web", "")).expect("writable");
    fs::write(fixture.path("dot.tar"), fixture.archive("web", "./")).expect("writable");
    fs::write(fixture.path("web.tgz"), packed(&fixture.archive("web", ""))).expect("writable");
    let zstd = compress_to_vec(&fixture.archive("web", "")[..], CompressionLevel::Fastest);
    fs::write(fixture.path("web.tar.zst"), zstd).expect("writable");
    let expected = vec![Loaded { names: vec![NAME.into()], digest: manifest.digest().clone(), index: None }];
    for from in ["web", "web.tar", "dot.tar", "web.tgz", "web.tar.zst"] {
        assert_eq!(fixture.load(from).expect("whole"), expected, "{from}");
        // Manifest, configuration, two layers: each once.
        assert_eq!(fixture.blobs(), 4);
    }
    let image = fixture.store.find("web:1").expect("loaded");
    assert_eq!(image.config.config().as_ref().and_then(|config| config.cmd().clone()), Some(vec!["sh".to_owned()]));
    let digits = manifest.digest().digest();
    for name in [NAME, manifest.digest().as_ref(), digits, &digits[..6]] {
        assert_eq!(fixture.store.find(name).expect("loaded").digest, *manifest.digest(), "{name}");
    }
    for name in ["web", "web:2", &digits[..5]] {
        assert!(matches!(fixture.store.find(name), Err(ImageError::NotFound(_))), "{name}");
    }
}

#[test]
fn shared_layers_are_deleted_with_their_last_image() {
    let fixture = Fixture::new();
    let (shared, own) = (layer_with("base", "base"), layer_with("own", "own"));
    let small = fixture.image("two", std::slice::from_ref(&shared));
    let large = fixture.image("two", &[shared, own.clone()]);
    fixture.index("two", &[(small, "small"), (large.clone(), "large"), (large, "also:large")]);
    assert_eq!(fixture.load("two").expect("whole").len(), 2);
    let locked = fixture.store.lock().expect("free");
    // Two manifests, two configurations, two layers.
    assert_eq!(fixture.blobs(), 6);
    assert_eq!(fixture.store.find("large").expect("loaded").names.len(), 2);
    let (gone, freed) = locked.remove("large").expect("there");
    assert_eq!((gone, freed, fixture.blobs()), (vec!["docker.io/library/large:latest".to_owned()], 0, 6));
    let (_, freed) = locked.remove("also:large").expect("there");
    assert!(freed > own.len() as u64 && fixture.blobs() == 3, "{freed} {}", fixture.blobs());
    assert!(matches!(locked.remove("large"), Err(ImageError::NotFound(_))));
    // Removing by digest removes all names.
    let digest = fixture.store.find("small").expect("loaded").digest;
    locked.remove(digest.as_ref()).expect("there");
    assert_eq!((fixture.blobs(), fixture.store.list().expect("readable").len()), (0, 0));
}

#[test]
fn a_name_moves_to_the_image_that_is_loaded_last() {
    let fixture = Fixture::new();
    let first = fixture.layout("first");
    fixture.load("first").expect("whole");
    let second = fixture.image("second", &[layer_with("c", "third")]);
    fixture.index("second", &[(second.clone(), "web:1")]);
    fixture.load("second").expect("whole");
    assert_eq!(fixture.store.find("web:1").expect("loaded").digest, *second.digest());
    assert!(fixture.store.find(first.digest().as_ref()).is_err());
}

#[test]
fn docker_save_archive_loads_with_a_generated_manifest() {
    let fixture = Fixture::new();
    let layers = [layer_with("etc/a", "first"), layer_with("etc/b", "second")];
    let diff_ids = layers.each_ref().map(|layer| digest(layer).to_string());
    let config = json!({"architecture": Arch::default().to_string(), "os": "linux", "config": {},
        "rootfs": {"type": "layers", "diff_ids": diff_ids}})
    .to_string();
    let saved = json!([{"Config": "c.json", "RepoTags": ["web:1", "host:5000/web"],
        "Layers": ["x/layer.tar", "y/layer.tar"]}]);
    let archive = |saved: &Value, second: &[u8]| {
        let mut tar = tar::Builder::new(vec![]);
        let mut put = |path: &str, bytes: &[u8]| {
            let mut header = tar::Header::new_ustar();
            header.set_size(bytes.len() as u64);
            tar.append_data(&mut header, path, bytes).expect("memory");
        };
        put("c.json", config.as_bytes());
        put("manifest.json", saved.to_string().as_bytes());
        put("z/layer.tar", second);
        put("x/layer.tar", &layers[0]);
        // Older Docker versions write a shared layer as a link.
        let mut link = tar::Header::new_ustar();
        link.set_entry_type(tar::EntryType::Symlink);
        link.set_size(0);
        tar.append_link(&mut link, "y/layer.tar", "../z/layer.tar").expect("memory");
        tar.into_inner().expect("memory")
    };
    fs::write(fixture.path("web.tar"), archive(&saved, &layers[1])).expect("writable");
    let loaded = fixture.load("web.tar").expect("whole");
    assert_eq!(loaded[0].names, [NAME, "host:5000/web:latest"]);
    let image = fixture.store.find("web:1").expect("loaded");
    assert_eq!((image.manifest.layers().len(), fixture.blobs()), (2, 4));
    // Loading it again yields the same image.
    assert_eq!(fixture.load("web.tar").expect("whole"), loaded);

    fs::write(fixture.path("bad.tar"), archive(&saved, &layers[0])).expect("writable");
    fixture.refuses("bad.tar", "its uncompressed digest is sha256:");
    let nameless = json!([{"Config": "c.json", "RepoTags": null, "Layers": ["x/layer.tar", "y/layer.tar"]}]);
    fs::write(fixture.path("nameless.tar"), archive(&nameless, &layers[1])).expect("writable");
    fixture.refuses("nameless.tar", "give one with --name");
    let named = load(&fixture.store, &fixture.path("nameless.tar"), Some("mine")).expect("whole");
    assert_eq!(named[0].names, ["docker.io/library/mine:latest"]);
    fs::write(fixture.path("mixed.tar"), archive(&json!([nameless[0], saved[0]]), &layers[1])).expect("writable");
    assert_eq!(fixture.load("mixed.tar").expect("one has a name"), loaded);
    let outside = json!([{"Config": "../../etc/passwd", "RepoTags": ["web:1"], "Layers": []}]);
    fs::write(fixture.path("outside.tar"), archive(&outside, &layers[1])).expect("writable");
    fixture.refuses("outside.tar", "is missing");
}

#[test]
fn multi_platform_index_loads_the_host_platform_image() {
    let fixture = Fixture::new();
    let platform = |arch: Arch| -> Platform {
        PlatformBuilder::default().os(Os::default()).architecture(arch).build().expect("whole")
    };
    let (mut ours, mut other) = (fixture.image("all", &[layer_with("a", "ours")]), fixture.layout("all"));
    ours.set_platform(Some(platform(Arch::default())));
    other.set_platform(Some(platform(Arch::s390x)));
    let index = json!({"schemaVersion": 2, "manifests": [other.clone(), ours.clone()]});
    let index = fixture.put("all", MediaType::ImageIndex, index.to_string().as_bytes());
    fixture.index("all", &[(index, "web:1")]);
    assert_eq!(fixture.load("all").expect("whole")[0].digest, *ours.digest());
    let index = json!({"schemaVersion": 2, "manifests": [other]});
    let index = fixture.put("all", MediaType::ImageIndex, index.to_string().as_bytes());
    fixture.index("all", &[(index, "web:1")]);
    fixture.refuses("all", "but for linux/s390x");
}

#[test]
fn layout_skips_unnamed_images_and_other_platforms_of_a_name() {
    let fixture = Fixture::new();
    let image = |arch: Arch| {
        let mut image = fixture.image("all", &[layer_with("a", &arch.to_string())]);
        image.set_platform(PlatformBuilder::default().os(Os::default()).architecture(arch).build().ok());
        image
    };
    let (ours, unnamed) = (image(Arch::default()), fixture.layout("all"));
    fixture.index("all", &[(ours.clone(), "web:1"), (image(Arch::s390x), "web:1"), (unnamed, "")]);
    let expected = [Loaded { names: vec![NAME.into()], digest: ours.digest().clone(), index: None }];
    assert_eq!(fixture.load("all").expect("whole"), expected);
}

#[test]
fn docker_archive_with_an_empty_index_loads_from_a_pipe() {
    let fixture = Fixture::new();
    fixture.layout("web");
    let saved = json!([{"Config": "c.json", "RepoTags": ["web:1"], "Layers": []}]).to_string();
    for (name, text) in [("index.json", r#"{"manifests": null}"#), ("manifest.json", &*saved), ("c.json", "{}")] {
        fs::write(fixture.path("web").join(name), text).expect("writable");
    }
    let (pipe, archive) = (fixture.path("pipe"), fixture.archive("web", ""));
    rustix::fs::mknodat(rustix::fs::CWD, &pipe, rustix::fs::FileType::Fifo, rustix::fs::Mode::RWXU, 0).expect("a pipe");
    std::thread::scope(|scope| {
        scope.spawn(|| fs::write(&pipe, &archive).expect("read to the end"));
        assert_eq!(fixture.load("pipe").expect("whole")[0].names, [NAME]);
    });
}

#[test]
fn index_without_platforms_selects_image_by_config() {
    let fixture = Fixture::new();
    let ours = fixture.image("all", &[layer_with("a", "ours")]);
    let config = json!({"os": "linux", "architecture": "s390x", "rootfs": {"type": "layers", "diff_ids": []}});
    let config = fixture.put("all", MediaType::ImageConfig, config.to_string().as_bytes());
    let other = json!({"schemaVersion": 2, "config": config, "layers": []});
    let other = fixture.put("all", MediaType::ImageManifest, other.to_string().as_bytes());
    // One entry that is not an image, and one that is missing.
    let note = json!({"schemaVersion": 2, "config": fixture.put("all", MediaType::EmptyJSON, b"{}"),
        "layers": [fixture.put("all", "application/vnd.in-toto+json".into(), b"{}")]});
    let note = fixture.put("all", MediaType::ImageManifest, note.to_string().as_bytes());
    let gone = Descriptor::new(MediaType::ImageManifest, 1, digest(b"gone"));
    for (manifests, is_there) in [(json!([gone, note, other, ours]), true), (json!([gone, note, other]), false)] {
        let index = json!({"schemaVersion": 2, "manifests": manifests});
        let index = fixture.put("all", MediaType::ImageIndex, index.to_string().as_bytes());
        fixture.index("all", &[(index, "web:1")]);
        match is_there {
            true => assert_eq!(fixture.load("all").expect("whole")[0].digest, *ours.digest()),
            false => fixture.refuses("all", "is not for linux/"),
        }
    }
}

#[test]
fn corrupt_input_is_rejected_in_one_line_without_leftovers() {
    let fixture = Fixture::new();
    let manifest = fixture.layout("web");
    let blobs: Vec<PathBuf> = fs::read_dir(fixture.path("web/blobs/sha256"))
        .expect("there")
        .map(|entry| entry.expect("readable").path())
        .collect();
    for blob in &blobs {
        let whole = fs::read(blob).expect("readable");
        let mut flipped = whole.clone();
        flipped[whole.len() / 2] ^= 1;
        let longer = [&whole[..], b" "].concat();
        for bad in [&flipped[..], &whole[..whole.len() - 1], &longer, b""] {
            fs::write(blob, bad).expect("writable");
            fixture.refuses("web", "is damaged");
        }
        fs::remove_file(blob).expect("there");
        fixture.refuses("web", "is missing");
        fs::write(blob, whole).expect("writable");
    }
    let archive = fixture.archive("web", "");
    for cut in [archive.len() / 3, archive.len() / 2] {
        fs::write(fixture.path("cut.tar"), &archive[..cut]).expect("writable");
        assert!(fixture.load("cut.tar").is_err());
        fs::write(fixture.path("cut.tgz"), &packed(&archive)[..cut / 10]).expect("writable");
        assert!(fixture.load("cut.tgz").is_err());
    }
    fs::write(fixture.path("text"), "no archive").expect("writable");
    fixture.refuses("text", "is neither an OCI layout nor a `docker save` archive");
    fs::write(fixture.path("long"), "FROM busybox\n".repeat(100)).expect("writable");
    fixture.refuses("long", "is neither an OCI layout nor a `docker save` archive");
    fs::create_dir(fixture.path("empty")).expect("writable");
    fixture.refuses("empty", "is neither an OCI layout nor a `docker save` archive");
    fixture.refuses("nothing", "No such file");
    fs::write(fixture.path("web/oci-layout"), r#"{"imageLayoutVersion":"2.0.0"}"#).expect("writable");
    fixture.refuses("web", "layout of version 2.0.0");
    fs::write(fixture.path("web/oci-layout"), "{").expect("writable");
    fixture.refuses("web", "EOF while parsing an object at line 1 column 1");
    fixture.index("web", &[(manifest.clone(), "")]);
    fixture.refuses("web", "without a full name");
    fixture.index("web", &[]);
    let error = load(&fixture.store, &fixture.path("web"), Some("mine")).expect_err("no image").to_string();
    assert!(error.contains("has 0 images, but --name needs exactly one"), "{error}");
    fixture.index("web", &[(manifest.clone(), "UPPER:1")]);
    fixture.refuses("web", "without a full name");
    // The image loads again once its files are repaired.
    fixture.index("web", &[(manifest, "web:1")]);
    fixture.load("web").expect("whole");
}

#[test]
fn path_like_digests_and_invalid_layers_are_rejected() {
    let fixture = Fixture::new();
    let secret = fixture.path("secret");
    fs::write(&secret, "secret").expect("writable");
    fixture.layout("web");
    let index = fs::read_to_string(fixture.path("web/index.json")).expect("readable");
    let index: Value = serde_json::from_str(&index).expect("JSON");
    for digest in
        ["sha256:../../../secret", "../secret", "sha256:", "sha512:00", "md5:d41d8cd98f00b204e9800998ecf8427e"]
    {
        let mut index = index.clone();
        index["manifests"][0]["digest"] = digest.into();
        fs::write(fixture.path("web/index.json"), index.to_string()).expect("writable");
        assert!(fixture.load("web").is_err(), "{digest}");
        assert_eq!(fixture.blobs(), 0);
    }
    let layer = fixture.put("far", "application/vnd.cncf.helm.chart.content.v1.tar+gzip".into(), b"whatever");
    let config = json!({"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": []}});
    let config = fixture.put("far", MediaType::ImageConfig, config.to_string().as_bytes());
    let manifest = json!({"schemaVersion": 2, "config": config, "layers": [layer]});
    let manifest = fixture.put("far", MediaType::ImageManifest, manifest.to_string().as_bytes());
    fixture.index("far", &[(manifest, "web:1")]);
    fixture
        .refuses("far", "it is not a container image: it contains application/vnd.cncf.helm.chart.content.v1.tar+gzip");
}

#[test]
fn archive_links_resolve_only_within_the_archive() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = ImageStore::open(&dir.path().join("store")).expect("opens");
    let mut tar = tar::Builder::new(vec![]);
    let mut link = |from: &str, to: &str| {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        tar.append_link(&mut header, from, to).expect("memory");
    };
    link("oci-layout", "/etc/passwd");
    link("manifest.json", "manifest.json");
    link("a/b", "../../../../etc/hostname");
    let path = dir.path().join("links.tar");
    fs::write(&path, tar.into_inner().expect("memory")).expect("writable");
    let source = Source::open(&store, &path).expect("an archive");
    assert!(source.file("oci-layout").expect("no error").is_none());
    assert!(source.file("a/b").expect("no error").is_none());
    assert!(
        source.file("manifest.json").err().is_some_and(|error| error.to_string().contains("too many levels of links"))
    );
    assert!(source.file("../etc/passwd").expect("no error").is_none());
}

/// Equivalent entry names are normalized to the same name.
#[test]
fn entry_names_are_normalized() {
    for (name, called) in [("a/b", "a/b"), ("./a/./b", "a/b"), ("/a/b", "a/b"), ("../a/b", "a/b"), ("a/../b", "b")] {
        assert_eq!(entry_name(name), called);
        assert_eq!(joined(Path::new(name)), called);
    }
}

#[test]
fn endless_input_and_oversized_names_are_refused_without_reading_them() {
    let fixture = Fixture::new();
    fixture.refuses("/dev/zero", "is neither an OCI layout nor a `docker save` archive");
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(EntryType::GNULongName);
    header.set_size(1 << 30);
    header.set_cksum();
    fs::write(fixture.path("long.tar"), header.as_bytes()).expect("writable");
    fixture.refuses("long.tar", "an extended header of 1073741824 bytes");
}
