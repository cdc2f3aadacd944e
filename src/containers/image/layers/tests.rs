//! Layers on disk: each is unpacked once, is kept while it is needed, and is intact after any kind of crash.

use std::os::unix::fs::MetadataExt;

use oci_spec::image::{Arch, MediaType, Os};
use serde_json::json;

use super::*;
use crate::fixture::{Fixture, digest, layer_with, on_small_disk};
use crate::load;

impl Fixture {
    fn web(&self) -> Image {
        self.layout("web");
        self.load("web").expect("whole");
        self.store.find("web:1").expect("loaded")
    }
}

fn read(layers: &[PathBuf], path: &str) -> Option<String> {
    layers.iter().rev().find_map(|layer| fs::read_to_string(layer.join(path)).ok())
}

#[test]
fn concurrent_requests_unpack_a_layer_once() {
    let fixture = Fixture::new();
    let image = fixture.web();
    assert_eq!(fixture.store.unpacked_bytes(&image), None);
    // Each caller opens its own store, as separate processes would.
    let ask = || {
        let store = ImageStore::open(fixture.store.root()).expect("opens");
        let layers = store.unpack(&image).expect("whole");
        assert_eq!(
            (read(&layers, "etc/a").as_deref(), read(&layers, "etc/b").as_deref()),
            (Some("first"), Some("second"))
        );
        layers.iter().map(|layer| layer.metadata().expect("there").ino()).collect::<Vec<u64>>()
    };
    let found: Vec<Vec<u64>> = std::thread::scope(|scope| {
        let all: Vec<_> = (0..8).map(|_| scope.spawn(ask)).collect();
        all.into_iter().map(|one| one.join().expect("no panic")).collect()
    });
    assert!(found.iter().all(|inodes| inodes.len() == 2 && *inodes == found[0]), "{found:?}");
    assert_eq!(fixture.store.unpacked_bytes(&image), Some(11));
}

#[test]
fn interrupted_unpack_is_redone_or_garbage_collected() {
    let fixture = Fixture::new();
    let image = fixture.web();
    let layers = fixture.store.unpack(&image).expect("whole");
    // Simulate a kill before the layer was complete, and one while its marker was written.
    fs::remove_file(layers[0].with_extension("json")).expect("there");
    fs::remove_file(layers[0].join("etc/a")).expect("there");
    fs::write(layers[0].join("half"), "").expect("writable");
    fs::write(layers[1].with_extension("json"), r#"{"bytes":"#).expect("writable");
    assert_eq!(fixture.store.unpacked_bytes(&image), None);
    // If the layer is not requested again, it is collected.
    fixture.store.lock().expect("free").sweep().expect("readable");
    assert_eq!(fixture.kept("layers"), Vec::<String>::new());
    fs::create_dir(&layers[0]).expect("writable");
    fs::write(layers[0].join("half"), "").expect("writable");
    // If it is requested again, it is unpacked again.
    let again = fixture.store.unpack(&image).expect("whole");
    assert_eq!((read(&again, "etc/a").as_deref(), read(&again, "half")), (Some("first"), None));
}

#[test]
fn only_synced_layers_count_after_power_failure() {
    let fixture = Fixture::new();
    let image = fixture.web();
    let layers = fixture.store.unpack(&image).expect("whole");
    let marks = || layers.iter().map(|layer| layer.with_extension("json"));
    let earlier = || {
        for mark in marks() {
            let text = fs::read_to_string(&mark).expect("there").replace(&boot().expect("Linux"), "another");
            fs::write(mark, text).expect("writable");
        }
    };
    earlier();
    fs::write(layers[0].join("etc/a"), "").expect("writable");
    assert_eq!(fixture.store.unpacked_bytes(&image), None);
    assert_eq!(read(&fixture.store.unpack(&image).expect("whole"), "etc/a").as_deref(), Some("first"));
    fixture.store.settle().expect("a disk");
    earlier();
    assert_eq!(fixture.store.unpacked_bytes(&image), Some(11));
}

#[test]
fn image_is_kept_while_in_use_or_referenced_by_a_container() {
    let fixture = Fixture::new();
    let image = fixture.web();
    let used = fixture.store.begin_use(&image.digest).expect("there");
    fixture.store.unpack(&image).expect("whole");
    let locked = fixture.store.lock().expect("free");
    let refused = |name: &str| locked.remove(name).expect_err("in use").to_string();
    assert!(refused("web:1").contains("web:1 is in use"));
    // The name moves to another image, but the running image is kept.
    fixture.layout("other");
    let other = fixture.image("other", &[layer_with("c", "third")]);
    locked.name(&image.digest, None, ["docker.io/library/second:1".to_owned()]).expect("writable");
    locked.remove("second:1").expect("not the last name");
    let container = fixture.path("container");
    assert!(used.keep_for(&container).is_err(), "there is no such directory");
    fs::create_dir(&container).expect("writable");
    used.keep_for(&container).expect("there");
    used.keep_for(&container).expect("twice is once");
    drop(used);
    assert!(refused(image.digest.as_ref()).contains("is in use"));
    drop(locked);
    fixture.index("other", &[(other, "web:1")]);
    fixture.load("other").expect("whole");
    let locked = fixture.store.lock().expect("free");
    assert_eq!(locked.sweep().expect("readable"), 0, "it has no name, but a container");
    assert!(fixture.store.unpacked_bytes(&image).is_some());
    fs::remove_dir(&container).expect("there");
    assert!(locked.sweep().expect("readable") > 11);
    assert_eq!(
        (fixture.kept("layers").len(), fixture.kept("uses").len(), fixture.kept("blobs/sha256").len()),
        (0, 1, 3)
    );
}

#[test]
fn corrupted_layer_is_rejected_without_leftovers() {
    let fixture = Fixture::new();
    let image = fixture.web();
    let blob = fixture.store.blob(image.manifest.layers()[1].digest()).expect("SHA-256");
    fs::set_permissions(&blob, Permissions::from_mode(0o600)).expect("ours");
    let mut bytes = fs::read(&blob).expect("there");
    bytes[600] ^= 1;
    fs::write(&blob, bytes).expect("writable");
    let error = fixture.store.unpack(&image).expect_err("refused").to_string();
    assert!(error.contains("is damaged: its uncompressed digest is sha256:"), "{error}");
    let diff_id = stack(&image.config).expect("digests")[0].digest().to_owned();
    assert!(fixture.kept("layers").iter().all(|name| name.starts_with(&diff_id)), "{:?}", fixture.kept("layers"));
}

#[test]
fn duplicate_layer_is_mounted_once_at_its_topmost_position() {
    let fixture = Fixture::new();
    let (a, b) = (layer_with("x", "a"), layer_with("x", "b"));
    let image = fixture.image("twice", &[a.clone(), b.clone(), a.clone()]);
    fixture.index("twice", &[(image, "twice")]);
    fixture.load("twice").expect("whole");
    let image = fixture.store.find("twice").expect("loaded");
    assert_eq!(stack(&image.config).expect("digests"), [digest(&b), digest(&a)]);
    assert_eq!(read(&fixture.store.unpack(&image).expect("whole"), "x").as_deref(), Some("a"));
}

#[test]
fn zstd_layer_is_unpacked() {
    let fixture = Fixture::new();
    let layer = layer_with("x", "packed");
    let config = json!({"architecture": Arch::default().to_string(), "os": Os::default().to_string(),
        "rootfs": {"type": "layers", "diff_ids": [digest(&layer).to_string()]}});
    let config = fixture.put("zstd", MediaType::ImageConfig, config.to_string().as_bytes());
    let packed = ruzstd::encoding::compress_to_vec(&layer[..], ruzstd::encoding::CompressionLevel::Fastest);
    let layer = fixture.put("zstd", MediaType::ImageLayerZstd, &packed);
    let manifest = json!({"schemaVersion": 2, "config": config, "layers": [layer]});
    let manifest = fixture.put("zstd", MediaType::ImageManifest, manifest.to_string().as_bytes());
    fixture.index("zstd", &[(manifest, "zstd")]);
    fixture.load("zstd").expect("whole");
    let image = fixture.store.find("zstd").expect("loaded");
    assert_eq!(read(&fixture.store.unpack(&image).expect("whole"), "x").as_deref(), Some("packed"));
}

#[test]
fn full_disk_is_reported_and_space_is_freed() {
    let fixture = Fixture::new();
    let image = fixture.image("large", &[layer_with("x", &"x".repeat(3 << 20))]);
    fixture.index("large", &[(image, "large")]);
    fixture.layout("web");
    on_small_disk(2 << 20, |disk| {
        let store = ImageStore::open(disk).expect("opens");
        // The layer fits on the disk only while it is compressed.
        load::load(&store, &fixture.path("large"), None).expect("small enough");
        let error = store.unpack(&store.find("large").expect("loaded")).expect_err("no room").to_string();
        assert!(error.contains("No space left on device") && !error.contains('\n'), "{error}");
        load::load(&store, &fixture.path("web"), None).expect("there is room");
        store.unpack(&store.find("web:1").expect("loaded")).expect("there is room");
    });
}
