//! The volume backups of a release must restore with their contents, owners, modes and links.
use super::world::World;

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/volume-backup-ae132e89.tar.xz");

#[test]
fn fourth_release_backups_restore_a_lost_cluster_with_its_volume() {
    let Some(mut world) = World::with(&["restic", "xz"], 1) else { return };
    // The backup's server had this name, and its volume was in /srv/node.
    world.machines[0].name = "one".to_owned();
    world.machines[0].must(&format!("mount -t tmpfs tmpfs /srv && tar -xf '{ARCHIVE}' -C /srv --strip-components=1"));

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
}
