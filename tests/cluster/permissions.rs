//! What other users of a machine can read in a cluster's directory.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::cluster::support::Cluster;

const NOBODY: u32 = 65_534;
const PRIVATE: [&str; 5] = ["images", "nodes/n1/agent", "nodes/n1/log", "nodes/n1/manifests", "nodes/n1/store"];

#[test]
fn other_users_cannot_read_images_manifests_or_logs_even_in_existing_directories() {
    let cluster = Cluster::with_nodes(1, 1);
    let open = |name: &str| fs::set_permissions(cluster.dir().join(name), Permissions::from_mode(0o755)).expect(name);
    open("");
    cluster.must(&["image", "ls"]);
    assert_private(&cluster);

    cluster.must(&["down"]);
    PRIVATE.into_iter().for_each(open);
    cluster.must(&["up", "--detach"]);
    cluster.all_ready();
    assert_private(&cluster);
}

fn assert_private(cluster: &Cluster) {
    for name in PRIVATE {
        let path = cluster.dir().join(name);
        cluster.wait_for(name, || path.exists());
        assert_eq!(path.metadata().expect(name).permissions().mode() & 0o077, 0, "{name}");
    }

    if nix::unistd::geteuid().is_root() {
        let listed = Command::new("ls").arg(cluster.dir().join("images/blobs")).uid(NOBODY).gid(NOBODY).output();
        assert!(!listed.expect("ls runs").status.success());
    }
}
