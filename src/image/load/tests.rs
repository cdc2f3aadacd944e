//! Images out of layouts and archives, whole and damaged: what is loaded is all there, and what is not leaves nothing.

use std::fs;
use std::path::{Path, PathBuf};

use oci_spec::image::{Arch, Os, Platform, PlatformBuilder};
use ruzstd::encoding::{CompressionLevel, compress_to_vec};
use serde_json::{Value, json};

use super::*;
use crate::fixture::{Scene, digest, layer_with, packed};

const NAME: &str = "docker.io/library/web:1";

impl Scene {
    /// The layout in an archive, with every name begun so.
    fn archive(&self, layout: &str, begun: &str) -> Vec<u8> {
        let mut tar = tar::Builder::new(vec![]);
        tar.append_dir_all(begun, self.path(layout)).expect("readable");
        tar.into_inner().expect("memory")
    }

    /// How many blobs are kept.
    fn blobs(&self) -> usize {
        fs::read_dir(self.path("store/blobs/sha256")).expect("there").count()
    }

    /// It is refused for this reason, and nothing of it stays.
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
fn a_layout_is_loaded_as_a_directory_an_archive_and_a_packed_one() {
    let scene = Scene::new();
    let manifest = scene.layout("web");
    fs::write(scene.path("web.tar"), scene.archive("web", "")).expect("writable");
    fs::write(scene.path("dot.tar"), scene.archive("web", "./")).expect("writable");
    fs::write(scene.path("web.tgz"), packed(&scene.archive("web", ""))).expect("writable");
    let zstd = compress_to_vec(&scene.archive("web", "")[..], CompressionLevel::Fastest);
    fs::write(scene.path("web.tar.zst"), zstd).expect("writable");
    let expected = vec![Loaded { names: vec![NAME.into()], digest: manifest.digest().clone(), index: None }];
    for from in ["web", "web.tar", "dot.tar", "web.tgz", "web.tar.zst"] {
        assert_eq!(scene.load(from).expect("whole"), expected, "{from}");
        // Manifest, configuration, two layers: each once.
        assert_eq!(scene.blobs(), 4);
    }
    let image = scene.store.find("web:1").expect("loaded");
    assert_eq!(image.config.config().as_ref().and_then(|config| config.cmd().clone()), Some(vec!["sh".to_owned()]));
    let digits = manifest.digest().digest();
    for name in [NAME, manifest.digest().as_ref(), digits, &digits[..6]] {
        assert_eq!(scene.store.find(name).expect("loaded").digest, *manifest.digest(), "{name}");
    }
    for name in ["web", "web:2", &digits[..5]] {
        assert!(matches!(scene.store.find(name), Err(ImageError::NotFound(_))), "{name}");
    }
}

#[test]
fn layers_are_shared_and_go_with_the_last_image_that_has_them() {
    let scene = Scene::new();
    let (shared, own) = (layer_with("base", "base"), layer_with("own", "own"));
    let small = scene.image("two", std::slice::from_ref(&shared));
    let large = scene.image("two", &[shared, own.clone()]);
    scene.index("two", &[(small, "small"), (large.clone(), "large"), (large, "also:large")]);
    assert_eq!(scene.load("two").expect("whole").len(), 2);
    let locked = scene.store.lock().expect("free");
    // Two manifests, two configurations, two layers.
    assert_eq!(scene.blobs(), 6);
    assert_eq!(scene.store.find("large").expect("loaded").names.len(), 2);
    let (gone, freed) = locked.remove("large").expect("there");
    assert_eq!((gone, freed, scene.blobs()), (vec!["docker.io/library/large:latest".to_owned()], 0, 6));
    let (_, freed) = locked.remove("also:large").expect("there");
    assert!(freed > own.len() as u64 && scene.blobs() == 3, "{freed} {}", scene.blobs());
    assert!(matches!(locked.remove("large"), Err(ImageError::NotFound(_))));
    // By digest all names go.
    let digest = scene.store.find("small").expect("loaded").digest;
    locked.remove(digest.as_ref()).expect("there");
    assert_eq!((scene.blobs(), scene.store.list().expect("readable").len()), (0, 0));
}

#[test]
fn a_name_moves_to_the_image_that_is_loaded_last() {
    let scene = Scene::new();
    let first = scene.layout("first");
    scene.load("first").expect("whole");
    let second = scene.image("second", &[layer_with("c", "third")]);
    scene.index("second", &[(second.clone(), "web:1")]);
    scene.load("second").expect("whole");
    assert_eq!(scene.store.find("web:1").expect("loaded").digest, *second.digest());
    assert!(scene.store.find(first.digest().as_ref()).is_err());
}

#[test]
fn an_archive_of_docker_save_is_loaded_with_a_manifest_made_for_it() {
    let scene = Scene::new();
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
        // As older ones write a layer that two images share.
        let mut link = tar::Header::new_ustar();
        link.set_entry_type(tar::EntryType::Symlink);
        link.set_size(0);
        tar.append_link(&mut link, "y/layer.tar", "../z/layer.tar").expect("memory");
        tar.into_inner().expect("memory")
    };
    fs::write(scene.path("web.tar"), archive(&saved, &layers[1])).expect("writable");
    let loaded = scene.load("web.tar").expect("whole");
    assert_eq!(loaded[0].names, [NAME, "host:5000/web:latest"]);
    let image = scene.store.find("web:1").expect("loaded");
    assert_eq!((image.manifest.layers().len(), scene.blobs()), (2, 4));
    // The same again is the same image.
    assert_eq!(scene.load("web.tar").expect("whole"), loaded);

    fs::write(scene.path("bad.tar"), archive(&saved, &layers[0])).expect("writable");
    scene.refuses("bad.tar", "unpacked it is sha256:");
    let nameless = json!([{"Config": "c.json", "RepoTags": null, "Layers": ["x/layer.tar", "y/layer.tar"]}]);
    fs::write(scene.path("nameless.tar"), archive(&nameless, &layers[1])).expect("writable");
    scene.refuses("nameless.tar", "give one with --name");
    let named = load(&scene.store, &scene.path("nameless.tar"), Some("mine")).expect("whole");
    assert_eq!(named[0].names, ["docker.io/library/mine:latest"]);
    let outside = json!([{"Config": "../../etc/passwd", "RepoTags": ["web:1"], "Layers": []}]);
    fs::write(scene.path("outside.tar"), archive(&outside, &layers[1])).expect("writable");
    scene.refuses("outside.tar", "is missing");
}

#[test]
fn of_an_index_for_several_machines_the_image_for_this_one_is_loaded() {
    let scene = Scene::new();
    let platform = |arch: Arch| -> Platform {
        PlatformBuilder::default().os(Os::default()).architecture(arch).build().expect("whole")
    };
    let (mut ours, mut other) = (scene.image("all", &[layer_with("a", "ours")]), scene.layout("all"));
    ours.set_platform(Some(platform(Arch::default())));
    other.set_platform(Some(platform(Arch::s390x)));
    let index = json!({"schemaVersion": 2, "manifests": [other.clone(), ours.clone()]});
    let index = scene.put("all", MediaType::ImageIndex, index.to_string().as_bytes());
    scene.index("all", &[(index, "web:1")]);
    assert_eq!(scene.load("all").expect("whole")[0].digest, *ours.digest());
    let index = json!({"schemaVersion": 2, "manifests": [other]});
    let index = scene.put("all", MediaType::ImageIndex, index.to_string().as_bytes());
    scene.index("all", &[(index, "web:1")]);
    scene.refuses("all", "but for linux/s390x");
}

#[test]
fn of_an_index_without_platforms_the_configurations_tell_which_image_is_for_this_machine() {
    let scene = Scene::new();
    let ours = scene.image("all", &[layer_with("a", "ours")]);
    let config = json!({"os": "linux", "architecture": "s390x", "rootfs": {"type": "layers", "diff_ids": []}});
    let config = scene.put("all", MediaType::ImageConfig, config.to_string().as_bytes());
    let other = json!({"schemaVersion": 2, "config": config, "layers": []});
    let other = scene.put("all", MediaType::ImageManifest, other.to_string().as_bytes());
    // What is not an image, and what is not even there.
    let note = json!({"schemaVersion": 2, "config": scene.put("all", MediaType::EmptyJSON, b"{}"),
        "layers": [scene.put("all", "application/vnd.in-toto+json".into(), b"{}")]});
    let note = scene.put("all", MediaType::ImageManifest, note.to_string().as_bytes());
    let gone = Descriptor::new(MediaType::ImageManifest, 1, digest(b"gone"));
    for (manifests, is_there) in [(json!([gone, note, other, ours]), true), (json!([gone, note, other]), false)] {
        let index = json!({"schemaVersion": 2, "manifests": manifests});
        let index = scene.put("all", MediaType::ImageIndex, index.to_string().as_bytes());
        scene.index("all", &[(index, "web:1")]);
        match is_there {
            true => assert_eq!(scene.load("all").expect("whole")[0].digest, *ours.digest()),
            false => scene.refuses("all", "is not for linux/"),
        }
    }
}

#[test]
fn whatever_is_damaged_is_refused_in_one_line_and_leaves_nothing() {
    let scene = Scene::new();
    let manifest = scene.layout("web");
    let blobs: Vec<PathBuf> = fs::read_dir(scene.path("web/blobs/sha256"))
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
            scene.refuses("web", "is damaged");
        }
        fs::remove_file(blob).expect("there");
        scene.refuses("web", "is missing");
        fs::write(blob, whole).expect("writable");
    }
    let archive = scene.archive("web", "");
    for cut in [archive.len() / 3, archive.len() / 2] {
        fs::write(scene.path("cut.tar"), &archive[..cut]).expect("writable");
        assert!(scene.load("cut.tar").is_err());
        fs::write(scene.path("cut.tgz"), &packed(&archive)[..cut / 10]).expect("writable");
        assert!(scene.load("cut.tgz").is_err());
    }
    fs::write(scene.path("text"), "no archive").expect("writable");
    scene.refuses("text", "is neither an OCI layout nor an archive");
    fs::write(scene.path("long"), "FROM busybox\n".repeat(100)).expect("writable");
    scene.refuses("long", "is neither an OCI layout nor an archive");
    fs::create_dir(scene.path("empty")).expect("writable");
    scene.refuses("empty", "is neither an OCI layout nor an archive");
    scene.refuses("nothing", "No such file");
    fs::write(scene.path("web/oci-layout"), r#"{"imageLayoutVersion":"2.0.0"}"#).expect("writable");
    scene.refuses("web", "layout of version 2.0.0");
    fs::write(scene.path("web/oci-layout"), "{").expect("writable");
    scene.refuses("web", "EOF while parsing an object at line 1 column 1");
    scene.index("web", &[(manifest.clone(), "")]);
    scene.refuses("web", "without a full name");
    scene.index("web", &[]);
    let error = load(&scene.store, &scene.path("web"), Some("mine")).expect_err("no image").to_string();
    assert!(error.contains("has 0 images, and --name is the name of one"), "{error}");
    scene.index("web", &[(manifest.clone(), "UPPER:1")]);
    scene.refuses("web", "without a full name");
    // An image is whole again as soon as its files are.
    scene.index("web", &[(manifest, "web:1")]);
    scene.load("web").expect("whole");
}

#[test]
fn digests_that_are_paths_and_layers_that_are_none_are_refused() {
    let scene = Scene::new();
    let secret = scene.path("secret");
    fs::write(&secret, "secret").expect("writable");
    scene.layout("web");
    let index = fs::read_to_string(scene.path("web/index.json")).expect("readable");
    let index: Value = serde_json::from_str(&index).expect("JSON");
    for digest in
        ["sha256:../../../secret", "../secret", "sha256:", "sha512:00", "md5:d41d8cd98f00b204e9800998ecf8427e"]
    {
        let mut index = index.clone();
        index["manifests"][0]["digest"] = digest.into();
        fs::write(scene.path("web/index.json"), index.to_string()).expect("writable");
        assert!(scene.load("web").is_err(), "{digest}");
        assert_eq!(scene.blobs(), 0);
    }
    let layer = scene.put("far", "application/vnd.cncf.helm.chart.content.v1.tar+gzip".into(), b"whatever");
    let config = json!({"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": []}});
    let config = scene.put("far", MediaType::ImageConfig, config.to_string().as_bytes());
    let manifest = json!({"schemaVersion": 2, "config": config, "layers": [layer]});
    let manifest = scene.put("far", MediaType::ImageManifest, manifest.to_string().as_bytes());
    scene.index("far", &[(manifest, "web:1")]);
    scene.refuses("far", "it is no image of a container: it holds application/vnd.cncf.helm.chart.content.v1.tar+gzip");
}

#[test]
fn a_link_in_an_archive_leads_to_its_entries_and_never_out_of_it() {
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
    assert!(source.file("manifest.json").err().is_some_and(|error| error.to_string().contains("in circles")));
    assert!(source.file("../etc/passwd").expect("no error").is_none());
}

/// The path that one gives on a command line, for names that mean the same.
#[test]
fn entries_are_called_the_same_however_they_are_written() {
    for (name, called) in [("a/b", "a/b"), ("./a/./b", "a/b"), ("/a/b", "a/b"), ("../a/b", "a/b"), ("a/../b", "b")] {
        assert_eq!(entry_name(name), called);
        assert_eq!(joined(Path::new(name)), called);
    }
}
