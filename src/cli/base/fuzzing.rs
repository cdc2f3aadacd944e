//! The body of the fuzz target `templates` in `fuzz/`, also run on its seeds by the test below.

use serde_json::json;

use crate::template::{columns, go, json_path};

/// Renders a list with an output template in every language.
pub fn templates(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let pod = json!({
        "metadata": {"name": "w\u{e9}b", "labels": {"app": "web"}},
        "spec": {"priority": -3, "hostPID": true, "containers": [{"name": "a", "cpu": 0.5}, {"name": "b"}, null]},
    });
    let list = json!({"kind": "List", "items": [pod, {}]});
    let _ = go::render(&text, &list);
    for flag in [false, true] {
        let _ = json_path::render(&text, &list, flag);
        let _ = columns::render(&text, &list, flag);
    }
    let _ = columns::of_file(&text);
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_seeds_of_templates_pass() {
        for seed in
            std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fuzz/seeds/templates")).expect("seeds")
        {
            super::templates(&std::fs::read(seed.expect("a seed").path()).expect("readable"));
        }
    }
}
