//! Interaction between a container and its host: stop signals and mount propagation.
use std::process::Command;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use phalanx_runtime::{IdRange, Mount, Privileges, Propagation};

use super::*;

/// Waits until a container has printed `word`.
async fn said(node: &Node, container: &str, word: &str) {
    let printed =
        || if node.log(container, "stdout").contains(word) { Ok(()) } else { Err(node.log(container, "stderr")) };
    POLLER.until(&format!("{container} prints {word:?}"), printed).await;
}

/// Runs this shell line before each new shim of the node, so that the shim inherits its effects.
fn begin_shims_with(node: &mut Node, line: &str) {
    // Write in a child process. Otherwise another test's child could inherit the open file and make it unexecutable
    // (ETXTBSY).
    let script = node.dir.path().join("begin");
    let write =
        format!("printf '#!/bin/sh\n{line}\nexec {} \"$@\"\n' >\"$1\"; chmod +x \"$1\"", env!("CARGO_BIN_EXE_phalanx"));
    assert!(Command::new("sh").args(["-c", &write, "sh"]).arg(&script).status().unwrap().success());
    node.runtime = OciRuntime::with_binary(script);
}

#[tokio::test]
async fn container_receives_its_configured_stop_signal() {
    let Some(mut node) = node() else { return };
    // An agent started with `&` ignores some signals. Its containers must not inherit that.
    begin_shims_with(&mut node, "trap \"\" QUIT");
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let script = "trap 'exit 3' QUIT; trap 'exit 15' TERM; trap 'exit 37' 37; echo up; while :; do sleep 0.01; done";
    for (number, wanted) in [None, Some(3), Some(37)].into_iter().enumerate() {
        let name = format!("c{number}");
        let spec = ContainerSpec { stop_signal: wanted, ..node.spec("p", &name, script) };
        let container = node.start(spec).await;
        said(&node, &name, "up").await;
        container.ask_to_end().await.unwrap();
        assert_eq!(container.wait().await.code, wanted.unwrap_or(15));
    }
}

#[tokio::test]
async fn volumes_are_accessible_to_any_user_despite_agent_umask() {
    let Some(mut node) = node() else { return };
    begin_shims_with(&mut node, "umask 077");
    let volume = node.dir.path().canonicalize().unwrap().join("volume");
    std::fs::create_dir(&volume).unwrap();
    let own_users = Some(IdRange { first: 300_000, count: 65_536 });
    for (pod, user_ids) in [("machine", None), ("own", own_users)] {
        let sandbox = SandboxSpec { user_ids, share_processes: true, ..node.pod(pod) };
        node.runtime.create_sandbox(sandbox).await.unwrap();
        let mut spec = node.spec(pod, pod, "ls /made/for && umask; sleep 1000");
        let isolation = spec.isolation.as_mut().unwrap();
        isolation.user.uid = Some(1000);
        isolation.mounts =
            vec![Mount { source: volume.clone(), destination: "/made/for/him".into(), ..Mount::default() }];
        let container = node.start(spec).await;
        said(&node, pod, "him\n0022\n").await;
        let command = ["sh", "-c", "umask"].map(String::from);
        assert_eq!(container.exec(&command, TIMEOUT).await.unwrap().output, b"0022\n", "{pod}");
    }
}

/// A host directory that is its own mount point.
struct Mounted(PathBuf);

impl Mounted {
    fn new(at: PathBuf, kind: MsFlags) -> Self {
        std::fs::create_dir_all(&at).unwrap();
        mount(Some("tmpfs"), &at, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        mount(None::<&str>, &at, None::<&str>, kind, None::<&str>).unwrap();
        Self(at)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

#[tokio::test]
async fn privileged_container_mounts_propagate_to_host_on_request() {
    let Some(node) = node() else { return };
    let shared = Mounted::new(node.dir.path().join("shared"), MsFlags::MS_SHARED);
    let private = Mounted::new(node.dir.path().join("private"), MsFlags::MS_PRIVATE);
    std::fs::create_dir(shared.0.join("disk")).unwrap();
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let with = |name: &str, source: &Path, propagation, script| {
        let mut spec = node.spec("p", name, script);
        let isolation = spec.isolation.as_mut().unwrap();
        isolation.privileges = Privileges { privileged: true, ..Privileges::default() };
        isolation.mounts =
            vec![Mount { source: source.into(), destination: "/data".into(), propagation, ..Mount::default() }];
        spec
    };
    let refused = node.runtime.start(with("refused", &private.0, Propagation::Bidirectional, "true")).await;
    let why = refused.err().map(|error| error.to_string()).unwrap_or_default();
    assert!(why.contains("private but it is not a shared mount"), "{why}");

    let watch = "until [ -e /data/disk/here ]; do sleep 0.01; done; echo seen; sleep 1000; true";
    let watcher = node.start(with("watcher", &shared.0, Propagation::HostToContainer, watch)).await;
    let script = "mount -t tmpfs none /data/disk && touch /data/disk/here && echo mounted; sleep 1000; true";
    let mounter = node.start(with("mounter", &shared.0, Propagation::Bidirectional, script)).await;
    said(&node, "mounter", "mounted").await;
    assert!(shared.0.join("disk/here").exists(), "the machine sees it");
    said(&node, "watcher", "seen").await;
    // The mounts outlive the container, as storage drivers require.
    mounter.kill().await.unwrap();
    mounter.wait().await;
    mounter.cleanup().await.unwrap();
    assert!(shared.0.join("disk/here").exists());
    watcher.kill().await.unwrap();
    watcher.wait().await;

    // Without propagation, a mount stays private to the container.
    std::fs::create_dir(shared.0.join("own")).unwrap();
    let script = "mount -t tmpfs none /data/own && touch /data/own/here && echo mounted";
    let alone = node.start(with("alone", &shared.0, Propagation::None, script)).await;
    alone.wait().await;
    said(&node, "alone", "mounted").await;
    assert!(!shared.0.join("own/here").exists());
    node.runtime.remove_sandbox(&node.pod("p").dir).await.unwrap();
    assert!(shared.0.join("disk/here").exists());
}
