//! What a container can do with devices and the kernel, on both versions of cgroups and beside runc.
use phalanx_runtime::{BlockVolume, DeviceNode};
use serde_json::{Value, json};

use super::*;

/// Set for the child test that runs with only cgroup v2.
const ONLY_V2: &str = "PHALANX_TEST_ONLY_V2";
/// No driver has this major number, so a permitted open fails with "No such device", and nothing is written.
const NO_DRIVER: &str = "600";
/// Prints what happens when each argument is opened for reading and for writing.
const TRY: &str = r#"try() { for node; do
    echo "$node" $( (: <$node) 2>&1 | sed 's/.*: //') / $( (: >>$node) 2>&1 | sed 's/.*: //')
done; }"#;
const DENIED: &str = "Operation not permitted";
const ALLOWED: &str = "No such device or address";

/// What a container sees of its own confinement. The sandbox's parts are left out, because runc does not create them.
const SURVEY: &str = r#"
grep -E '^(Uid|Gid|Groups|Umask|Cap|NoNewPrivs|Seccomp:|SigBlk)' /proc/self/status
ls /proc/self/fd /dev; cat /proc/self/personality
cut -d' ' -f2,4 /proc/mounts | grep -E '^/(proc|sys|dev)' | grep -vE '^/sys/fs/cgroup/|^/dev/(shm|termination-log)' |
    cut -d, -f1 | sort
for file in /sys/fs/cgroup/cgroup.procs /proc/sys/kernel/panic /proc/sysrq-trigger; do
    (: >>$file) 2>/dev/null && echo "writes $file"
done
cd /dev
for device in 1:1 1:3 1:5 1:7 1:8 1:9 1:11 4:1 5:0 10:200 10:229 10:232 10:237; do
    mknod c$device c ${device%:*} ${device#*:} && try c$device
done
mknod b7:0 b 7 0 && try b7:0
"#;

#[tokio::test]
async fn a_container_and_its_commands_open_only_their_own_devices() {
    let Some(node) = node() else { return };
    only_own_devices(&node, false).await;
}

#[tokio::test]
async fn a_container_can_do_what_it_can_under_runc() {
    let Some(node) = node() else { return };
    compare_with_runc(&node).await;
}

/// A machine with cgroup v1 usually has v2 beside it, without controllers. That is enough for devices.
#[test]
fn devices_are_restricted_on_cgroup_v2() {
    if node().is_none() {
        return;
    }
    let Some(v2) = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"]
        .into_iter()
        .find(|root| Path::new(root).join("cgroup.controllers").exists())
    else {
        return skip("a mounted cgroup v2");
    };

    let only_v2 = format!(
        "set -e; mount --bind {v2} /mnt; umount -l /sys/fs/cgroup; mount --move /mnt /sys/fs/cgroup; exec \"$0\" \"$@\""
    );
    let output = Command::new("unshare")
        .args(["--mount", "sh", "-c", &only_v2])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "oci_runtime::devices::with_only_cgroup_v2", "--ignored", "--nocapture"])
        .env(ONLY_V2, "1")
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.contains("it ran"), "{said}");
}

/// Run by the test above. Does nothing otherwise.
#[tokio::test]
#[ignore = "child process"]
async fn with_only_cgroup_v2() {
    let Some(node) = std::env::var_os(ONLY_V2).and_then(|_| node()) else { return };
    assert!(Cgroup::at(Path::new("")).is_unified());

    only_own_devices(&node, false).await;
    only_own_devices(&node, true).await;
    compare_with_runc(&node).await;
    println!("it ran");
}

#[tokio::test]
async fn each_pod_has_its_own_session_keyring() {
    let Some(node) = node() else { return };
    if !Path::new("/proc/keys").exists() {
        return skip("a kernel with keyrings");
    }

    // The machine's own Perl asks for the ID of the session keyring.
    let script = format!("chroot /host perl -e 'print syscall({}, 0, -3, 0)'", nix::libc::SYS_keyctl);
    let with_host = |_: &mut SandboxSpec, spec: &mut ContainerSpec| {
        let host = Mount { source: "/".into(), destination: "/host".into(), read_only: true, ..Mount::default() };
        spec.isolation.as_mut().unwrap().mounts = vec![host];
        spec.isolation.as_mut().unwrap().privileges.privileged = true;
    };
    let (_, first) = node.run(&script, with_host).await;
    let (_, second) = node.run(&script, with_host).await;
    assert!(first.trim().parse::<u32>().is_ok() && first != second, "{first} {second}");
}

/// With `has_old_shim`, the agent takes the shim for one of an earlier version, and applies the rules itself.
async fn only_own_devices(node: &Node, has_old_shim: bool) {
    let devices = node.dir.path().join("devices");
    std::fs::create_dir_all(&devices).unwrap();
    for (minor, name) in ["foreign", "assigned", "volume", "read-only"].into_iter().enumerate() {
        let numbers = ["b", NO_DRIVER, &minor.to_string()];
        let _ = std::fs::remove_file(devices.join(name));
        assert!(Command::new(BUSYBOX).arg("mknod").arg(devices.join(name)).args(numbers).status().unwrap().success());
    }

    let name = format!("devices-{has_old_shim}");
    let pod = node.pod(&name);
    node.runtime.create_sandbox(pod.clone()).await.unwrap();
    if has_old_shim {
        let file = pod.dir.join("shim.json");
        let record = std::fs::read_to_string(&file).unwrap();
        assert!(record.contains("device_rules"));
        std::fs::write(&file, record.replace("device_rules", "unknown")).unwrap();
    }

    let tries = format!("{TRY}; try /host/foreign /dev/made /dev/assigned /dev/volume /dev/read-only /dev/null");
    let mut spec = node.spec(&name, &name, &format!("mknod /dev/made b {NO_DRIVER} 0; {tries}; sleep 1000"));
    let isolation = spec.isolation.as_mut().unwrap();
    isolation.mounts =
        vec![Mount { source: devices.clone(), destination: "/host".into(), read_only: true, ..Mount::default() }];
    isolation.devices = vec![DeviceNode { source: devices.join("assigned"), path: "/dev/assigned".into() }];
    isolation.block_volumes = [("volume", false), ("read-only", true)]
        .map(|(name, read_only)| BlockVolume {
            source: devices.join(name),
            path: Path::new("/dev").join(name),
            read_only,
        })
        .into();
    let container = node.start(spec).await;

    let expected = format!(
        "/host/foreign {DENIED} / {DENIED}\n/dev/made {DENIED} / {DENIED}\n/dev/assigned {ALLOWED} / {ALLOWED}\n\
         /dev/volume {ALLOWED} / {ALLOWED}\n/dev/read-only {ALLOWED} / {DENIED}\n/dev/null /\n"
    );
    POLLER.until("the container has tried all", || node.log(&name, "stdout").contains("/dev/null")).await;
    assert_eq!(node.log(&name, "stdout"), expected);

    let command = container.exec(&["sh".into(), "-c".into(), tries], TIMEOUT).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&command.output), expected);
    node.runtime.remove_sandbox(&pod.dir).await.unwrap();
}

/// Runs [`SURVEY`] in a container, and then under runc with that container's configuration.
async fn compare_with_runc(node: &Node) {
    if Command::new("runc").arg("--version").output().is_err() {
        return skip("runc");
    }

    let pod = node.pod("peer");
    let spec = node.spec("peer", "peer", &format!("{TRY}\n{SURVEY}"));
    node.runtime.create_sandbox(pod.clone()).await.unwrap();
    node.start(spec.clone()).await.wait().await;
    let mut config: Value =
        serde_json::from_slice(&std::fs::read(spec.dir.join("bundle/config.json")).unwrap()).unwrap();
    node.runtime.remove_sandbox(&pod.dir).await.unwrap();

    // The sandbox has held the root and the sources of these mounts.
    config["root"]["path"] = json!(node.dir.path().join("layer"));
    for mount in config["mounts"].as_array_mut().unwrap().iter_mut().filter(|mount| mount["type"] == "bind") {
        mount["source"] = json!(if mount["destination"] == "/dev/shm" { "/dev/shm" } else { "/dev/null" });
    }
    config["linux"]["resources"] = json!({"devices": [{"allow": false, "access": "rwm"}]});

    let bundle = node.dir.path().join("runc");
    std::fs::create_dir_all(&bundle).unwrap();
    std::fs::write(bundle.join("config.json"), config.to_string()).unwrap();
    let runc = Command::new("runc")
        .arg("--root")
        .arg(bundle.join("state"))
        .args(["run", "peer"])
        .current_dir(&bundle)
        .output();
    let runc = runc.unwrap();

    let ours = node.log("peer", "stdout");
    assert!(ours.contains(&format!("b7:0 {DENIED}")), "{ours}");
    assert_eq!(ours, String::from_utf8_lossy(&runc.stdout), "{}", String::from_utf8_lossy(&runc.stderr));
}
