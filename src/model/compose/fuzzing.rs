//! The body of the fuzz target `compose` in `fuzz/`, also run on its seeds by the test below.
//!
//! A project can name any file of the machine, so everything that could lead out of its directory is left out.

use serde_json::Value;

use crate::key::Report;
use crate::mounts::LOCAL;
use crate::{Variables, layer, load, project};

/// Converts a project: a Compose file, its override and `.env`, separated by lines of `===`.
///
/// # Panics
/// The temporary directory is not writable.
pub fn compose(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let parts: Vec<&str> = text.split("\n===\n").collect();
    let mut layers = vec![];
    for part in parts.iter().take(2) {
        let Ok(own) = layer::parse("compose.yaml", part) else { return };
        layers.extend(own);
    }
    layers.iter_mut().for_each(|layer| remove_files(&mut layer.document));
    let directory = tempfile::tempdir().expect("a temporary directory");
    std::fs::write(directory.path().join(".env"), parts.get(2).unwrap_or(&"")).expect("writable");

    let report = Report::new(String::new());
    let Ok(loaded) = load::of_layers(layers, directory.path(), &Variables::new(), &report) else { return };
    if may_leave(&loaded.document) {
        return;
    }
    let root = report.root(&loaded.document);
    let Ok((objects, _)) = project::objects(&root, &loaded, directory.path(), &crate::Options::default()) else {
        return;
    };
    root.warn_of_unread();
    assert!(objects.iter().all(|object| object["kind"].is_string() && object["metadata"]["name"].is_string()));
}

/// Removes the keys that name a file.
fn remove_files(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_files),
        Value::Object(map) => {
            map.retain(|key, _| !key.contains("include") && !key.replace("profiles", "").contains("file"));
            map.values_mut().for_each(remove_files);
        }
        _ => {}
    }
}

/// Whether a string could be the source of a mount outside the project's directory.
fn may_leave(value: &Value) -> bool {
    match value {
        Value::String(text) => text.contains("..") || text.contains('~') || text.contains(LOCAL),
        Value::Array(items) => items.iter().any(may_leave),
        Value::Object(map) => map.values().any(may_leave),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_seeds_of_compose_pass() {
        for seed in
            std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fuzz/seeds/compose")).expect("seeds")
        {
            super::compose(&std::fs::read(seed.expect("a seed").path()).expect("readable"));
        }
    }
}
