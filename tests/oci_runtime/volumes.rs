//! Volumes in real containers: data persists, updates arrive, size limits hold, and `subPath` cannot escape its volume.
//!
//! Requires root, cgroups and `busybox-static`. Each test cleans up, even after a panic.
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use parking_lot::Mutex;
use phalanx::k8s_openapi::api::core::v1::{ConfigMap, Node, NodeStatus, PersistentVolume, Pod, Secret};
use phalanx_node::env::NodeFacts;
use phalanx_node::volumes::{PodFiles, PodVolumes, Volumes, memory};
use phalanx_node::{AssignmentEvent, ControlPlane, ControlPlaneError, EventRecord, PodReport, ReportOutcome};
use phalanx_runtime::oci::{OciRuntime, cgroup::Cgroup, kill_node_sandboxes};
use phalanx_runtime::{Container, ContainerSpec, IdRange, Isolation, Runtime, RuntimeError, SandboxSpec};
use phalanx_test_support::skip;
use serde_json::{Value, json};
use tokio::sync::mpsc;

const BUSYBOX: &str = "/bin/busybox";
const TIMEOUT: Duration = Duration::from_secs(60);
const UID: &str = "volumes-pod";

type Answer<T> = Result<T, ControlPlaneError>;

/// A control plane that serves one ConfigMap with this greeting.
struct Greeting(Mutex<&'static str>);

#[async_trait]
impl ControlPlane for Greeting {
    async fn register(&self, _: Node) -> Answer<()> {
        Ok(())
    }
    async fn assignments(&self) -> Answer<mpsc::Receiver<AssignmentEvent>> {
        Err(ControlPlaneError("it assigns nothing".to_owned()))
    }
    async fn report(&self, _: Vec<PodReport>) -> Answer<Vec<ReportOutcome>> {
        Ok(Vec::new())
    }
    async fn node_status(&self, _: &str, _: NodeStatus) -> Answer<()> {
        Ok(())
    }
    async fn pod_terminated(&self, _: &str, _: &str, _: &str) -> Answer<()> {
        Ok(())
    }
    async fn config_map(&self, _: &str, _: &str) -> Answer<Option<ConfigMap>> {
        let map = json!({"data": {"greeting": format!("{}\n", self.0.lock())}});
        serde_json::from_value(map).map(Some).map_err(|error| ControlPlaneError(error.to_string()))
    }
    async fn secret(&self, _: &str, _: &str) -> Answer<Option<Secret>> {
        let secret = serde_json::from_value(json!({"data": {"key": "aHVzaAo="}}));
        secret.map(Some).map_err(|error| ControlPlaneError(error.to_string()))
    }
    async fn record(&self, _: Vec<EventRecord>) -> Answer<()> {
        Ok(())
    }
    /// A claim's name is its path: either a 4 MiB directory created for it, or an existing device.
    async fn claimed_volume(&self, _: &str, claim: &str) -> Answer<Option<PersistentVolume>> {
        if std::fs::metadata(claim).is_ok_and(|about| about.file_type().is_block_device()) {
            let volume =
                json!({"metadata": {"name": "disk"}, "spec": {"volumeMode": "Block", "local": {"path": claim}}});
            return serde_json::from_value(volume).map(Some).map_err(|error| ControlPlaneError(error.to_string()));
        }
        let name = Path::new(claim).file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let provisioned = json!({"pv.kubernetes.io/provisioned-by": "phalanx.dev/local-path"});
        let volume = json!({"metadata": {"name": name.trim_end_matches("_claim"), "annotations": provisioned},
                            "spec": {"capacity": {"storage": "4Mi"}, "hostPath": {"path": claim}}});
        serde_json::from_value(volume).map(Some).map_err(|error| ControlPlaneError(error.to_string()))
    }
}

/// A machine with one pod that cleans up on drop.
struct Machine {
    dir: tempfile::TempDir,
    cgroup: PathBuf,
    runtime: OciRuntime,
    control: Arc<Greeting>,
    volumes: Volumes,
}

impl Drop for Machine {
    fn drop(&mut self) {
        kill_node_sandboxes(&self.dir.path().join("pods"));
        let ended = Cgroup::at(&self.cgroup).destroy(TIMEOUT);
        memory::forget(self.dir.path());
        if !std::thread::panicking() {
            ended.expect("nothing is left");
        }
    }
}

/// Returns `None` and logs a skip if this machine cannot run the test.
fn machine() -> Option<Machine> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let missing = match () {
        () if !status.lines().any(|line| line.starts_with("Uid:\t0\t0")) => "root",
        () if !Path::new(BUSYBOX).exists() => "busybox-static",
        () => {
            let dir = tempfile::tempdir().unwrap();
            let layer = dir.path().join("layer");
            std::fs::create_dir_all(layer.join("bin")).unwrap();
            // Copy in a child process. Otherwise another test's child could inherit the open file and make it
            // unexecutable (ETXTBSY).
            assert!(Command::new("cp").arg(BUSYBOX).arg(layer.join("bin/busybox")).status().unwrap().success());
            let listed = Command::new(BUSYBOX).arg("--list").output().unwrap();
            for applet in String::from_utf8(listed.stdout).unwrap().lines().filter(|applet| *applet != "busybox") {
                std::os::unix::fs::symlink("busybox", layer.join("bin").join(applet)).unwrap();
            }
            let control = Arc::new(Greeting(Mutex::new("hello")));
            return Some(Machine {
                // Use a separate cgroup. Under a shared parent, one test's cleanup could remove what another has just
                // created.
                cgroup: format!("phalanx-test-{}", dir.path().file_name().unwrap().display()).into(),
                runtime: OciRuntime::with_binary(env!("CARGO_BIN_EXE_phalanx").into()),
                volumes: Volumes::new(dir.path().to_owned(), dir.path().join("volumes"), control.clone()),
                control,
                dir,
            });
        }
    };
    skip(missing);
    None
}

impl Machine {
    fn sandbox(&self) -> SandboxSpec {
        SandboxSpec {
            namespace: "default".into(),
            pod: "p".into(),
            pod_uid: UID.into(),
            dir: self.dir.path().join("pods").join(UID).join("sandbox"),
            hostname: "p".into(),
            cgroup: self.cgroup.join("pod"),
            ..SandboxSpec::default()
        }
    }

    async fn start(
        &self,
        volumes: &PodVolumes,
        name: &str,
        mounts: Value,
        script: &str,
    ) -> Result<Arc<dyn Container>, RuntimeError> {
        let of = mounts.as_array().unwrap().iter();
        let (devices, mounts): (Vec<&Value>, Vec<&Value>) = of.partition(|of| of["devicePath"].is_string());
        let container = json!({"name": name, "volumeMounts": mounts, "volumeDevices": devices});
        let container = serde_json::from_value(container).unwrap();
        let spec = ContainerSpec {
            id: format!("{UID}_{name}_0"),
            namespace: "default".into(),
            pod: "p".into(),
            pod_uid: UID.into(),
            container: name.into(),
            command: ["/bin/sh", "-c", script].map(String::from).to_vec(),
            dir: self.dir.path().join("pods").join(UID).join("containers").join(name),
            log_path: self.log_path(name),
            image: "busybox".into(),
            isolation: Some(Isolation {
                sandbox: self.sandbox().dir,
                layers: vec![self.dir.path().join("layer")],
                mounts: volumes.mounts(&container, &[]).unwrap(),
                block_volumes: volumes.block_volumes(&container).unwrap(),
                ..Isolation::default()
            }),
            ..ContainerSpec::default()
        };
        self.runtime.start(spec).await
    }

    fn log_path(&self, container: &str) -> PathBuf {
        self.dir.path().join("logs").join(format!("{container}.log"))
    }

    /// Returns a container's output without timestamps and stream names.
    fn said(&self, container: &str) -> String {
        let text = std::fs::read_to_string(self.log_path(container)).unwrap_or_default();
        text.lines().filter_map(|line| Some(format!("{}\n", line.splitn(4, ' ').nth(3)?))).collect()
    }

    async fn ended(&self, name: &str, container: &Arc<dyn Container>) -> String {
        let exit = tokio::time::timeout(TIMEOUT, container.wait()).await.expect("it ends");
        assert_eq!(exit.code, 0, "{}", self.said(name));
        self.said(name)
    }
}

fn facts() -> NodeFacts {
    NodeFacts {
        node_name: "n1".into(),
        host_ip: "10.0.0.1".into(),
        pod_ips: vec!["10.1.0.7".parse().unwrap()],
        allocatable: Default::default(),
    }
}

#[tokio::test]
async fn containers_get_their_volumes_and_cannot_escape_them() {
    let Some(machine) = machine() else { return };
    let all = json!([{"name": "scratch", "mountPath": "/scratch"}, {"name": "memory", "mountPath": "/memory"},
                     {"name": "conf", "mountPath": "/conf"}, {"name": "hidden", "mountPath": "/hidden"}]);
    let nested = json!([{"name": "conf", "mountPath": "/conf"}, {"name": "hidden", "mountPath": "/conf/tls/x"}]);
    let pod: Pod = serde_json::from_value(json!({
        "metadata": {"name": "p", "namespace": "default", "uid": UID},
        "spec": {"containers": [{"name": "a", "volumeMounts": all}, {"name": "nested", "volumeMounts": nested}], "volumes": [
            {"name": "scratch", "emptyDir": {}}, {"name": "memory", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}},
            {"name": "conf", "configMap": {"name": "cm"}}, {"name": "hidden", "secret": {"secretName": "s"}}]},
    }))
    .unwrap();
    let pod = Arc::new(pod);
    let facts = facts();
    let files = PodFiles { hosts: Some("127.0.0.1\tlocalhost\n".into()), ..PodFiles::default() };
    let volumes = machine.volumes.prepare(&pod, &facts, files).await.unwrap();
    machine.runtime.create_sandbox(SandboxSpec { tmpfs: volumes.tmpfs(), ..machine.sandbox() }).await.unwrap();

    let script = "echo kept > /scratch/file; ln -s / /scratch/out; ln -s ../.. /scratch/up
        dd if=/dev/zero of=/memory/big bs=1024 count=2048 2>/dev/null || echo full; rm /memory/big; echo m > /memory/m
        touch /conf/new 2>/dev/null || echo read-only
        cat /etc/hosts /hidden/key /conf/greeting
        until grep -q changed /conf/greeting; do sleep 0.05; done; cat /conf/greeting";
    let first = machine.start(&volumes, "a", all, script).await.unwrap();
    let start = Instant::now();
    while !machine.said("a").contains("hello") {
        assert!(start.elapsed() < TIMEOUT, "{}", machine.said("a"));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    *machine.control.0.lock() = "changed";
    assert!(machine.volumes.refresh(&pod, &facts).await.is_empty());
    assert_eq!(machine.ended("a", &first).await, "full\nread-only\n127.0.0.1\tlocalhost\nhush\nhello\nchanged\n");

    let inner = machine.start(&volumes, "nested", nested, "cat /conf/greeting /conf/tls/x/key").await.unwrap();
    assert_eq!(machine.ended("nested", &inner).await, "changed\nhush\n");

    // The first container left symlinks that would escape if they were resolved on the host.
    for trap in ["out/etc", "up", "out"] {
        let mounts = json!([{"name": "scratch", "mountPath": "/data", "subPath": trap}]);
        let refused = machine.start(&volumes, "trap", mounts, "ls /data").await.err().expect("refused").to_string();
        assert!(refused.contains("points outside its volume"), "{refused}");
    }
    let parts = json!([{"name": "scratch", "mountPath": "/data", "subPath": "made/here"},
                       {"name": "scratch", "mountPath": "/file", "subPath": "file", "readOnly": true},
                       {"name": "memory", "mountPath": "/m", "subPath": "m"},
                       {"name": "conf", "mountPath": "/greeting", "subPath": "greeting"}]);
    let second =
        machine.start(&volumes, "b", parts, "cat /file /m /greeting; echo x > /data/x; ls /data").await.unwrap();
    assert_eq!(machine.ended("b", &second).await, "kept\nm\nchanged\nx\n");
    let disk = machine.dir.path().join("volumes").join(UID);
    assert!(disk.join("scratch/made/here/x").exists());
    assert_eq!(std::fs::read_dir(disk.join("memory")).unwrap().count(), 0, "memory is the sandbox's alone");

    for container in [first, inner, second] {
        container.cleanup().await.unwrap();
    }
    machine.runtime.remove_sandbox(&machine.sandbox().dir).await.unwrap();
    machine.volumes.remove(UID);
    assert!(!disk.exists());
}

/// Skipped if even root cannot create block device nodes, as in many containers.
#[tokio::test]
async fn block_volume_is_writable_only_when_permitted() {
    let Some(machine) = machine() else { return };
    let disk = machine.dir.path().join("disk");
    // No driver has a major number above 511, so a permitted open fails with "No such device" and nothing is written.
    let made = Command::new(BUSYBOX).arg("mknod").arg(&disk).args(["b", "600", "300"]).output().unwrap();
    if !made.status.success() {
        return skip("to create nodes of block devices");
    }
    let claim = |read_only: bool| json!({"claimName": disk, "readOnly": read_only});
    let used = json!([{"name": "disk", "devicePath": "/dev/xvda"}, {"name": "kept", "devicePath": "/dev/xvdb"}]);
    let pod: Pod = serde_json::from_value(json!({
        "metadata": {"name": "p", "namespace": "default", "uid": UID},
        "spec": {"containers": [{"name": "a", "volumeDevices": used}], "volumes": [
            {"name": "disk", "persistentVolumeClaim": claim(false)}, {"name": "kept", "persistentVolumeClaim": claim(true)}]},
    }))
    .unwrap();
    let volumes = machine.volumes.prepare(&Arc::new(pod), &facts(), PodFiles::default()).await.unwrap();
    let script = "stat -c %u:%t:%T /dev/xvda; dd if=/dev/null of=/dev/xvda 2>&1; true";
    for user_ids in [None, Some(IdRange { first: 300_000, count: 65_536 })] {
        machine.runtime.create_sandbox(SandboxSpec { user_ids, ..machine.sandbox() }).await.unwrap();
        for (volume, why) in [("disk", "No such device or address"), ("kept", "Operation not permitted")] {
            let _ = std::fs::remove_file(machine.log_path(volume));
            let devices = json!([{"name": volume, "devicePath": "/dev/xvda"}]);
            let container = machine.start(&volumes, volume, devices, script).await.unwrap();
            let said = format!("0:258:12c\ndd: can't open '/dev/xvda': {why}\n");
            assert_eq!(machine.ended(volume, &container).await, said, "{user_ids:?}");
            container.cleanup().await.unwrap();
        }
        machine.runtime.remove_sandbox(&machine.sandbox().dir).await.unwrap();
    }
    machine.volumes.remove(UID);
}

/// Requires project quotas, which not every kernel and disk has. `tests/vm/run` provides them.
#[tokio::test]
#[ignore = "release-check kernel"]
async fn full_volume_rejects_writes_without_affecting_others() {
    let Some(machine) = machine() else { return };
    let claim = |name: &str| json!({"claimName": machine.dir.path().join(format!("{name}_claim"))});
    let mounts = json!([{"name": "small", "mountPath": "/small"}, {"name": "other", "mountPath": "/other"}]);
    let pod: Pod = serde_json::from_value(json!({
        "metadata": {"name": "p", "namespace": "default", "uid": UID},
        "spec": {"containers": [{"name": "a", "volumeMounts": mounts}], "volumes": [
            {"name": "small", "persistentVolumeClaim": claim("pvc-1")}, {"name": "other", "persistentVolumeClaim": claim("pvc-2")}]},
    }))
    .unwrap();
    let volumes = machine.volumes.prepare(&Arc::new(pod), &facts(), PodFiles::default()).await.unwrap();
    if let Some((_, path)) = volumes.unlimited().next() {
        return skip(format_args!("project quotas in {}", path.display()));
    }
    machine.runtime.create_sandbox(machine.sandbox()).await.unwrap();
    let script = "df -k /small | awk 'END { print $2 }'
        dd if=/dev/zero of=/small/x bs=1024 count=8192 2>/dev/null || echo full
        dd if=/dev/zero of=/other/x bs=1024 count=2048 2>/dev/null && echo room
        rm /small/x; echo kept > /small/y; cat /small/y";
    let container = machine.start(&volumes, "a", mounts, script).await.unwrap();
    assert_eq!(machine.ended("a", &container).await, "4096\nfull\nroom\nkept\n");
    container.cleanup().await.unwrap();
    machine.runtime.remove_sandbox(&machine.sandbox().dir).await.unwrap();
    machine.volumes.remove(UID);
}
