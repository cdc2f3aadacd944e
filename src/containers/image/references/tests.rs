//! Which objects keep which images.

use serde_json::json;

use super::*;
use crate::full_name;

const HOUR: Duration = Duration::from_secs(3_600);
const NOW_MS: i64 = 1 << 40;

fn digest(digit: char) -> String {
    format!("sha256:{}", digit.to_string().repeat(64))
}

/// Each image is a name, the digit of its digest, and its age in minutes.
fn images(all: &[(&str, char, i64)]) -> Images {
    let image = |(name, digit, minutes): &(&str, char, i64)| {
        // As 0.1.11 stored it.
        let held =
            json!({"manifest": digest(*digit), "bytes": 1, "unpacked_bytes": 1, "platform": "", "public": false});
        let held = Held { loaded_ms: NOW_MS - minutes * 60_000, ..serde_json::from_value(held).unwrap() };
        (full_name(name).unwrap(), held)
    };
    all.iter().map(image).collect()
}

fn references(object: &Value) -> References {
    let mut references = References::default();
    references.add("an object", object);
    references
}

fn short<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    Vec::from_iter(names.into_iter().map(|name| name.trim_start_matches("docker.io/library/"))).join(" ")
}

#[test]
fn every_way_to_name_an_image_keeps_it() {
    let mut images = images(&[("app", 'a', 0)]);
    images.values_mut().for_each(|held| held.index = digest('b').parse().ok());

    for (object, is_used) in [
        (json!({"initContainers": [{"image": "app"}]}), true),
        (json!({"ephemeralContainers": [{"image": "index.docker.io/library/app:latest"}]}), true),
        (json!({"volumes": [{"image": {"reference": "library/app"}}]}), true),
        (json!({"image": format!("app:other@{}", digest('a'))}), true),
        (json!({"image": format!("other@{}", digest('b'))}), true),
        (json!({"imageID": format!("app@{}", digest('a'))}), true),
        (json!({"args": ["--sidecar=app:latest"]}), true),
        (json!({"data": {"config": "steps:\n- uses: [docker://app:latest]\n"}}), true),
        (json!({"imageID": format!("other@{}", digest('a'))}), false),
        (json!({"name": "app", "image": "app:latest-2", "args": ["team/app:latest"]}), false),
    ] {
        assert_eq!(references(&object).unused(&images, |_, _| true).is_empty(), is_used, "{object}");
    }
}

#[test]
fn a_tag_may_have_a_field_of_its_own() {
    let references = references(&json!({"image": {"repository": "app", "tag": "2"}}));
    let unused = references.unused(&images(&[("app:1", 'a', 0), ("app:2", 'b', 0)]), |_, _| true);
    assert_eq!(short(unused.keys()), "app:1");
}

#[test]
fn a_digest_keeps_one_name_of_its_repository() {
    let images = images(&["app:1", "app:2", "app:replaced-aaaaaaaaaaaa", "web:1"].map(|name| (name, 'a', 0)));
    let unused = references(&json!({"image": format!("app@{}", digest('a'))})).unused(&images, |_, _| true);
    assert_eq!(short(unused.keys()), "app:1 app:replaced-aaaaaaaaaaaa web:1");
}

#[test]
fn prune_keeps_what_may_be_about_to_be_deployed() {
    let images = images(&[
        ("app:earlier", 'a', 3),
        ("app:running", 'b', 2),
        ("app:next", 'b', 1),
        ("new:1", 'c', 59),
        ("old:1", 'd', 61),
        ("wrong-clock:1", 'e', -500_000),
    ]);
    let references = references(&json!({"image": "app:running"}));

    let pruned = references.prune(&images, HOUR, NOW_MS);
    assert_eq!(short(pruned.removed.keys()), "app:earlier old:1 wrong-clock:1");
    assert_eq!(short(&pruned.recent), "app:next new:1");
    assert_eq!(references.prune(&images, Duration::ZERO, NOW_MS).removed.len(), 5);
}
