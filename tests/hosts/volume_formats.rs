//! The volume backups of a release must restore with their contents, owners, modes and links.
use serde_json::{Value, json};

use super::world::World;

const FORMATS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats");

#[test]
fn fourth_release_backups_restore_a_lost_cluster_with_its_volume() {
    restores("volume-backup-ae132e89.tar.xz");
}

#[test]
fn fifth_release_backups_restore_a_lost_cluster_and_describe_its_claim() {
    let Some(world) = restores("volume-backup-441a0afe.tar.xz") else { return };

    let backups = world.phalanx(0, &["volume", "backups", "-n", "shop", "-o", "json"]);
    let backups: Value = serde_json::from_str(&backups).unwrap();
    // The schedule may have added another one.
    let backup = backups["items"].as_array().unwrap().iter().find(|backup| backup["id"] == "59f87a51").unwrap();

    assert_eq!(backup["bytes"], 48_894);
    assert_eq!(backup["lineage"], "a99e2ede-4fdc-4425-afb4-00b50487383b");
    assert_eq!(backup["settings"]["accessModes"], json!(["ReadWriteOnce"]));
    assert_eq!(backup["settings"]["labels"], json!({"tier": "one"}));
    assert_eq!(backup["settings"]["annotations"]["phalanx.dev/backup"], "true");
}

#[test]
fn sixth_release_backups_restore_a_lost_cluster_with_its_volume() {
    restores("volume-backup-f05dc0d5.tar.xz");
}

/// Returns the restored cluster, or `None` if the test is skipped.
fn restores(archive: &str) -> Option<World> {
    let mut world = World::with(&["restic", "xz"], 1)?;
    // The backup's server had this name, and its volume was in /srv/node.
    world.machines[0].name = "one".to_owned();
    world.machines[0]
        .must(&format!("mount -t tmpfs tmpfs /srv && tar -xf '{FORMATS}/{archive}' -C /srv --strip-components=1"));

    let backup = world.machines[0].must("ls /srv/destination/*.backup");
    for command in ["rehearse", "restore"] {
        world.phalanx(0, &[command, backup.trim(), "--passphrase-file", "/srv/passphrase"]);
    }

    let dir = world.node_dir(0);
    std::fs::write(dir.join("backup.yaml"), "to: /srv/destination\npassphraseFile: /srv/passphrase\n").unwrap();
    world.start_alone(0, "server", None, &["--listen", "127.0.0.1", "--api", "127.0.0.1", "--runtime", "process"]);
    world.wait_for("the volume reported as missing", |world| {
        String::from_utf8_lossy(&world.run(0, &["volume", "list", "-n", "shop"]).stdout).contains("Missing")
    });
    world.phalanx(0, &["volume", "restore", "--missing", "-A"]);

    let path = world.phalanx(0, &["get", "pv", "-o", "jsonpath={.items[0].spec.local.path}"]);
    let in_volume = |command: &str| world.machines[0].must(&format!("cd '{}' && {command}", path.trim()));
    let orders: String = (1..=10_000).map(|number| format!("{number}\n")).collect();
    assert_eq!(in_volume("test -L latest && cat latest"), orders);
    assert_eq!(in_volume("stat -c %u:%g:%a orders"), "999:999:640\n");
    Some(world)
}
