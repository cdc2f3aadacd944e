//! Tests of `.ci/cache`, with real builds of a small crate.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use tempfile::{TempDir, tempdir};

use crate::{cargo, output, root};

/// A crate that prints `text`, with a source that is older than any build.
fn checkout(text: &str) -> TempDir {
    let dir = tempdir().unwrap();
    let main = dir.path().join("src/main.rs");
    fs::create_dir(dir.path().join("src")).unwrap();
    fs::write(dir.path().join("Cargo.toml"), "[package]\nname = 'small'\nedition = '2024'\n[workspace]").unwrap();
    fs::write(&main, format!("fn main() {{ print!({text:?}) }}")).unwrap();
    File::open(main).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    dir
}

fn run_from(checkout: &TempDir, cache: &Path) -> String {
    output(Command::new(root().join(".ci/cache")).arg("update").arg(cache).current_dir(checkout)).unwrap();
    output(cargo("run").current_dir(cache.join("source")).env("CARGO_TARGET_DIR", cache.join("target"))).unwrap()
}

#[test]
fn the_cache_reuses_only_builds_of_the_same_contents_and_is_bounded() {
    if !crate::dist::is_installed("rsync") {
        return phalanx_test_support::skip("rsync");
    }
    let dir = tempdir().unwrap();
    let cache = dir.path();
    let built_at = || fs::metadata(cache.join("target/debug/small")).unwrap().modified().unwrap();

    let first = checkout("one");
    fs::write(first.path().join("deleted later"), "").unwrap();
    assert_eq!(run_from(&first, cache), "one");
    let before = built_at();

    assert_eq!(run_from(&checkout("one"), cache), "one");
    assert_eq!(built_at(), before);
    assert!(!cache.join("source/deleted later").exists());

    assert_eq!(run_from(&checkout("two"), cache), "two");

    output(Command::new(root().join(".ci/cache")).arg("trim").arg(cache).env("PHALANX_CI_CACHE_MIB", "0")).unwrap();
    assert!(!cache.join("target").exists());
}
