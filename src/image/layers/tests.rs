//! Layers on disk: each is unpacked once, stays while it is needed, and is right after every kind of end.

use std::os::unix::fs::MetadataExt;

use oci_spec::image::{Arch, MediaType, Os};
use serde_json::json;

use super::*;
use crate::fixture::{Scene, digest, layer_with, on_small_disk};
use crate::load;

impl Scene {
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
fn a_layer_is_unpacked_once_however_many_ask_for_it() {
    let scene = Scene::new();
    let image = scene.web();
    assert_eq!(scene.store.unpacked_bytes(&image), None);
    // Each opens the store for itself, as processes do.
    let ask = || {
        let store = ImageStore::open(scene.store.root()).expect("opens");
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
    assert_eq!(scene.store.unpacked_bytes(&image), Some(11));
}

#[test]
fn what_somebody_was_killed_over_is_unpacked_anew_or_collected() {
    let scene = Scene::new();
    let image = scene.web();
    let layers = scene.store.unpack(&image).expect("whole");
    // Killed before it was whole, and while that was written down.
    fs::remove_file(layers[0].with_extension("json")).expect("there");
    fs::remove_file(layers[0].join("etc/a")).expect("there");
    fs::write(layers[0].join("half"), "").expect("writable");
    fs::write(layers[1].with_extension("json"), r#"{"bytes":"#).expect("writable");
    assert_eq!(scene.store.unpacked_bytes(&image), None);
    // Nobody asks again.
    scene.store.lock().expect("free").sweep().expect("readable");
    assert_eq!(scene.kept("layers"), Vec::<String>::new());
    fs::create_dir(&layers[0]).expect("writable");
    fs::write(layers[0].join("half"), "").expect("writable");
    // Somebody does.
    let again = scene.store.unpack(&image).expect("whole");
    assert_eq!((read(&again, "etc/a").as_deref(), read(&again, "half")), (Some("first"), None));
}

#[test]
fn after_a_power_failure_only_what_is_on_disk_for_certain_counts() {
    let scene = Scene::new();
    let image = scene.web();
    let layers = scene.store.unpack(&image).expect("whole");
    let marks = || layers.iter().map(|layer| layer.with_extension("json"));
    let earlier = || {
        for mark in marks() {
            let text = fs::read_to_string(&mark).expect("there").replace(&boot().expect("Linux"), "another");
            fs::write(mark, text).expect("writable");
        }
    };
    earlier();
    fs::write(layers[0].join("etc/a"), "").expect("writable");
    assert_eq!(scene.store.unpacked_bytes(&image), None);
    assert_eq!(read(&scene.store.unpack(&image).expect("whole"), "etc/a").as_deref(), Some("first"));
    scene.store.settle().expect("a disk");
    earlier();
    assert_eq!(scene.store.unpacked_bytes(&image), Some(11));
}

#[test]
fn an_image_stays_for_as_long_as_it_is_used_or_a_container_of_it_exists() {
    let scene = Scene::new();
    let image = scene.web();
    let used = scene.store.begin_use(&image.digest).expect("there");
    scene.store.unpack(&image).expect("whole");
    let locked = scene.store.lock().expect("free");
    let refused = |name: &str| locked.remove(name).expect_err("in use").to_string();
    assert!(refused("web:1").contains("web:1 is in use"));
    // The name moves on; what runs does not.
    scene.layout("other");
    let other = scene.image("other", &[layer_with("c", "third")]);
    locked.name(&image.digest, None, ["docker.io/library/second:1".to_owned()]).expect("writable");
    locked.remove("second:1").expect("not the last name");
    let container = scene.path("container");
    assert!(used.keep_for(&container).is_err(), "there is no such directory");
    fs::create_dir(&container).expect("writable");
    used.keep_for(&container).expect("there");
    used.keep_for(&container).expect("twice is once");
    drop(used);
    assert!(refused(image.digest.as_ref()).contains("is in use"));
    drop(locked);
    scene.index("other", &[(other, "web:1")]);
    scene.load("other").expect("whole");
    let locked = scene.store.lock().expect("free");
    assert_eq!(locked.sweep().expect("readable"), 0, "it has no name, but a container");
    assert!(scene.store.unpacked_bytes(&image).is_some());
    fs::remove_dir(&container).expect("there");
    assert!(locked.sweep().expect("readable") > 11);
    assert_eq!((scene.kept("layers").len(), scene.kept("uses").len(), scene.kept("blobs/sha256").len()), (0, 1, 3));
}

#[test]
fn a_layer_that_was_damaged_since_is_refused_and_leaves_nothing() {
    let scene = Scene::new();
    let image = scene.web();
    let blob = scene.store.blob(image.manifest.layers()[1].digest()).expect("SHA-256");
    fs::set_permissions(&blob, Permissions::from_mode(0o600)).expect("ours");
    let mut bytes = fs::read(&blob).expect("there");
    bytes[600] ^= 1;
    fs::write(&blob, bytes).expect("writable");
    let error = scene.store.unpack(&image).expect_err("refused").to_string();
    assert!(error.contains("is damaged: unpacked it is sha256:"), "{error}");
    let diff_id = stack(&image.config).expect("digests")[0].digest().to_owned();
    assert!(scene.kept("layers").iter().all(|name| name.starts_with(&diff_id)), "{:?}", scene.kept("layers"));
}

#[test]
fn a_layer_that_an_image_has_twice_is_mounted_once_where_it_is_upper() {
    let scene = Scene::new();
    let (a, b) = (layer_with("x", "a"), layer_with("x", "b"));
    let image = scene.image("twice", &[a.clone(), b.clone(), a.clone()]);
    scene.index("twice", &[(image, "twice")]);
    scene.load("twice").expect("whole");
    let image = scene.store.find("twice").expect("loaded");
    assert_eq!(stack(&image.config).expect("digests"), [digest(&b), digest(&a)]);
    assert_eq!(read(&scene.store.unpack(&image).expect("whole"), "x").as_deref(), Some("a"));
}

#[test]
fn a_layer_packed_with_zstd_is_one_like_any() {
    let scene = Scene::new();
    let layer = layer_with("x", "packed");
    let config = json!({"architecture": Arch::default().to_string(), "os": Os::default().to_string(),
        "rootfs": {"type": "layers", "diff_ids": [digest(&layer).to_string()]}});
    let config = scene.put("zstd", MediaType::ImageConfig, config.to_string().as_bytes());
    let packed = ruzstd::encoding::compress_to_vec(&layer[..], ruzstd::encoding::CompressionLevel::Fastest);
    let layer = scene.put("zstd", MediaType::ImageLayerZstd, &packed);
    let manifest = json!({"schemaVersion": 2, "config": config, "layers": [layer]});
    let manifest = scene.put("zstd", MediaType::ImageManifest, manifest.to_string().as_bytes());
    scene.index("zstd", &[(manifest, "zstd")]);
    scene.load("zstd").expect("whole");
    let image = scene.store.find("zstd").expect("loaded");
    assert_eq!(read(&scene.store.unpack(&image).expect("whole"), "x").as_deref(), Some("packed"));
}

#[test]
fn a_full_disk_is_said_and_leaves_room() {
    let scene = Scene::new();
    let image = scene.image("large", &[layer_with("x", &"x".repeat(3 << 20))]);
    scene.index("large", &[(image, "large")]);
    scene.layout("web");
    on_small_disk(2 << 20, |disk| {
        let store = ImageStore::open(disk).expect("opens");
        // Packed it fits, unpacked it does not.
        load::load(&store, &scene.path("large"), None).expect("small enough");
        let error = store.unpack(&store.find("large").expect("loaded")).expect_err("no room").to_string();
        assert!(error.contains("No space left on device") && !error.contains('\n'), "{error}");
        load::load(&store, &scene.path("web"), None).expect("there is room");
        store.unpack(&store.find("web:1").expect("loaded")).expect("there is room");
    });
}
