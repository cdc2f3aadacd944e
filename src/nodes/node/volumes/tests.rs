//! Tests that create, adopt, change, measure and remove pod volumes in temporary directories.
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Node, NodeStatus, PersistentVolume, Pod, Secret};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};

use super::refresher::Stamps;
use super::{PodFiles, PodVolumes, UNREACHABLE_TIMEOUT, VolumeError, Volumes, are_there, memory, provisioned};
use crate::env::{NodeFacts, SourceKind};
use crate::eviction::limits;
use crate::eviction::measure::PodDisk;
use crate::{
    Agent, AgentConfig, Assignment, AssignmentEvent, ControlPlane, ControlPlaneError, EventRecord, IssuedToken,
    PodReport, PodTokenRequest, ReportOutcome,
};
use phalanx_agent_api::storage::{DrivenVolume, StorageDriver, VolumeOf};
use phalanx_pods::volumes::MADE;
use phalanx_runtime::sim::SimRuntime;
use phalanx_runtime::{Mount, NfsMount, Runtimes};

type Answer<T> = Result<T, ControlPlaneError>;

/// A fake control plane that serves objects and ignores pods.
#[derive(Default)]
pub(crate) struct Objects {
    /// How often a node has registered.
    pub(crate) registered: watch::Sender<u32>,
    silent: Mutex<bool>,
    maps: Mutex<BTreeMap<String, Value>>,
    /// The number of requests for an object, and for versions.
    fetched: Mutex<(u32, u32)>,
    tokens: Mutex<Vec<PodTokenRequest>>,
    /// The prefix of new tokens.
    beginning: Mutex<Option<String>>,
}

impl Objects {
    fn check(&self) -> Answer<()> {
        if *self.silent.lock() { Err(ControlPlaneError("no server answers".to_owned())) } else { Ok(()) }
    }

    fn object<T: serde::de::DeserializeOwned>(&self, name: &str) -> Answer<Option<T>> {
        self.check()?;
        self.fetched.lock().0 += 1;
        Ok(self.maps.lock().get(name).map(|object| serde_json::from_value(object.clone()).unwrap()))
    }

    pub(crate) fn put(&self, name: &str, object: Value) {
        self.maps.lock().insert(name.to_owned(), object);
    }
}

#[async_trait]
impl ControlPlane for Objects {
    async fn register(&self, _: Node) -> Answer<()> {
        // A real request takes time.
        tokio::task::yield_now().await;
        self.registered.send_modify(|count| *count += 1);
        self.check()
    }
    async fn assignments(&self) -> Answer<mpsc::Receiver<AssignmentEvent>> {
        Err(ControlPlaneError("it assigns nothing".to_owned()))
    }
    async fn report(&self, _: Vec<PodReport>) -> Answer<Vec<ReportOutcome>> {
        Ok(Vec::new())
    }
    async fn node_status(&self, _: &str, _: NodeStatus) -> Answer<()> {
        self.check()
    }
    async fn pod_terminated(&self, _: &str, _: &str, _: &str) -> Answer<()> {
        self.check()
    }
    /// It has one namespace.
    async fn mirror(&self, pod: Arc<Pod>) -> Answer<()> {
        if pod.metadata.namespace.as_deref() != Some("default") {
            return Err(ControlPlaneError("there is no such namespace".to_owned()));
        }
        self.put(&format!("mirror {}", pod.metadata.name.as_deref().unwrap_or_default()), json!({}));
        Ok(())
    }
    async fn config_map(&self, _: &str, name: &str) -> Answer<Option<ConfigMap>> {
        self.object(name)
    }
    async fn secret(&self, _: &str, name: &str) -> Answer<Option<Secret>> {
        self.object(name)
    }
    async fn record(&self, _: Vec<EventRecord>) -> Answer<()> {
        self.check()
    }
    async fn source_versions(&self, of: &[(SourceKind, String, String)]) -> Answer<Vec<Option<String>>> {
        self.check()?;
        self.fetched.lock().1 += 1;
        let maps = self.maps.lock();
        let version = |name: &str| Some(maps.get(name)?["metadata"]["resourceVersion"].as_str()?.to_owned());
        Ok(of.iter().map(|(_, _, name)| version(name)).collect())
    }
    async fn versions_and_tokens(
        &self,
        of: &[(SourceKind, String, String)],
    ) -> Answer<(Vec<Option<String>>, Option<String>)> {
        Ok((self.source_versions(of).await?, self.beginning.lock().clone()))
    }
    async fn service_account_token(&self, request: PodTokenRequest) -> Answer<IssuedToken> {
        self.check()?;
        let expires_at = Timestamp::now() + jiff::Span::new().seconds(request.expiration_seconds);
        let mut tokens = self.tokens.lock();
        tokens.push(request);
        Ok(IssuedToken { token: format!("token {}", tokens.len()), expires_at })
    }
    async fn claimed_volume(&self, _: &str, claim: &str) -> Answer<Option<PersistentVolume>> {
        self.object(claim)
    }
    async fn driven_volume(&self, of: &VolumeOf) -> Answer<DrivenVolume> {
        Ok(self.object(&of.volume)?.unwrap_or_default())
    }
    async fn volume_expanded(&self, of: &VolumeOf) -> Answer<()> {
        self.put(&format!("{} expanded", of.volume), json!({}));
        Ok(())
    }
    async fn storage_drivers(&self, drivers: Vec<StorageDriver>) -> Answer<()> {
        for driver in drivers {
            self.put(&format!("driver {}", driver.name), json!({"metadata": {"name": driver.node_id}}));
        }
        Ok(())
    }
    async fn doomed_volumes(&self) -> Answer<Vec<PersistentVolume>> {
        Ok(self.object("doomed")?.into_iter().collect())
    }
    async fn made_volumes(&self) -> Answer<Vec<PersistentVolume>> {
        Ok(self.object("data")?.into_iter().collect())
    }
    async fn volume_made(&self, _: &str, claim: &str) -> Answer<()> {
        self.maps.lock().get_mut(claim).unwrap()["metadata"]["annotations"][MADE] = "true".into();
        self.check()
    }
    async fn volume_removed(&self, _: &str) -> Answer<()> {
        self.maps.lock().remove("doomed");
        self.check()
    }
}

/// A node's volumes, which are removed on drop.
struct Place {
    dir: tempfile::TempDir,
    control: Arc<Objects>,
    volumes: Volumes,
}

impl Place {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let control = Arc::new(Objects::default());
        let volumes = Volumes::new(dir.path().to_owned(), dir.path().join("volumes"), control.clone());
        Self { dir, control, volumes }
    }

    async fn prepare(&self, pod: &Arc<Pod>) -> Result<PodVolumes, VolumeError> {
        let files = PodFiles { hosts: Some("127.0.0.1\tlocalhost\n".to_owned()), ..PodFiles::default() };
        self.volumes.prepare(pod, &facts(), files).await
    }

    async fn refused(&self, pod: &Arc<Pod>) -> String {
        self.prepare(pod).await.unwrap_err().to_string()
    }

    fn on_disk(&self) -> PathBuf {
        self.dir.path().join("volumes")
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        memory::forget(self.dir.path());
    }
}

fn facts() -> NodeFacts {
    NodeFacts {
        node_name: "n1".into(),
        host_ip: "10.0.0.1".into(),
        pod_ips: vec!["10.1.0.7".parse().unwrap()],
        allocatable: serde_json::from_value(json!({"memory": "1Gi"})).unwrap(),
    }
}

/// A pod whose one container mounts all of its volumes on `/NAME`.
fn pod(uid: &str, volumes: Value) -> Arc<Pod> {
    let names = volumes.as_array().unwrap().iter().map(|volume| volume["name"].as_str().unwrap());
    let mounts: Vec<_> = names.map(|name| json!({"name": name, "mountPath": format!("/{name}")})).collect();
    let pod = json!({"metadata": {"name": "web", "namespace": "shop", "uid": uid, "labels": {"app": "web"}},
                     "spec": {"volumes": volumes, "containers": [{"name": "c", "volumeMounts": mounts}]}});
    Arc::new(serde_json::from_value(pod).unwrap())
}

/// The host path of the container's mount at `/PATH`.
fn source(volumes: &PodVolumes, pod: &Pod, path: &str) -> PathBuf {
    let mounts = volumes.mounts(&pod.spec.as_ref().unwrap().containers[0], &[]).unwrap();
    let path = Path::new("/").join(path);
    let below = |mount: &Mount| {
        Some(mount.source.components().chain(path.strip_prefix(&mount.destination).ok()?.components()).collect())
    };
    mounts.iter().find_map(below).expect("mounted")
}

fn read(path: PathBuf) -> String {
    fs::read_to_string(path).unwrap()
}

#[tokio::test]
async fn a_pod_has_its_volumes_from_its_start_to_its_end() {
    let node = Place::new();
    node.control.put("cm", json!({"data": {"greeting": "hello"}}));
    node.control.put("sec", json!({"data": {"key": "aHVzaA=="}}));
    let pod = pod(
        "u1",
        json!([{"name": "scratch", "emptyDir": {}}, {"name": "conf", "configMap": {"name": "cm"}},
               {"name": "hidden", "secret": {"secretName": "sec"}},
               {"name": "access", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}}]),
    );
    let volumes = node.prepare(&pod).await.unwrap();
    let at = |name: &str| source(&volumes, &pod, name);
    assert_eq!(fs::metadata(at("scratch")).unwrap().mode() & 0o7777, 0o777);
    assert_eq!(fs::metadata(node.on_disk().join("u1")).unwrap().mode() & 0o7777, 0o700);
    assert_eq!((read(at("conf/greeting")), read(at("hidden/key"))), ("hello".to_owned(), "hush".to_owned()));
    assert_eq!((read(at("access/token")), read(at("etc/hosts"))), ("token 1".into(), "127.0.0.1\tlocalhost\n".into()));
    let request = node.control.tokens.lock()[0].clone();
    assert_eq!((&*request.service_account, &*request.pod_uid, request.expiration_seconds), ("default", "u1", 3600));
    // A container's files outlive it, and an agent that finds no control plane finds the volumes.
    fs::write(at("scratch").join("work"), "done").unwrap();
    *node.control.silent.lock() = true;
    assert_eq!(node.prepare(&pod).await.unwrap(), volumes);
    assert!(node.volumes.refresh(&pod, &facts()).await.is_empty());
    *node.control.silent.lock() = false;
    node.control.put("cm", json!({"data": {"greeting": "changed"}}));
    assert!(node.volumes.refresh(&pod, &facts()).await.is_empty());
    assert_eq!((read(at("conf/greeting")), read(at("scratch/work"))), ("changed".to_owned(), "done".to_owned()));
    assert_eq!(node.control.tokens.lock().len(), 1, "a token that holds is kept");
    // A ConfigMap is deleted. The pod keeps its files, and the error is reported.
    node.control.maps.lock().remove("cm");
    let wrong = node.volumes.refresh(&pod, &facts()).await;
    assert_eq!(wrong[0].to_string(), "MountVolume.SetUp failed for volume \"conf\" : configmap \"cm\" not found");
    assert_eq!(read(at("conf/greeting")), "changed");

    let secrets = at("hidden").parent().unwrap().to_owned();
    assert!(!secrets.starts_with(node.on_disk()) && !fs::read_dir(at("conf")).unwrap().any(|of| of.is_err()));
    symlink("/", at("scratch").join("out")).unwrap();
    node.volumes.remove("u1");
    node.volumes.remove("u1");
    assert!(node.volumes.refresh(&pod, &facts()).await.is_empty());
    assert!(!secrets.exists() && fs::read_dir(node.on_disk()).unwrap().next().is_none());
}

#[tokio::test]
async fn setup_errors_match_kubelet_messages() {
    let node = Place::new();
    let missing = node.dir.path().join("missing");
    let disk = json!({"volumeMode": "Block", "local": {"path": "/dev/sdb"}});
    node.control.put("disk", json!({"metadata": {"name": "pv"}, "spec": disk}));
    for (volume, why) in [
        (json!({"name": "v", "secret": {"secretName": "no"}}), "secret \"no\" not found".to_owned()),
        (
            json!({"name": "v", "hostPath": {"path": missing, "type": "Directory"}}),
            format!("hostPath type check failed: {} is not a directory", missing.display()),
        ),
        (
            json!({"name": "v", "iscsi": {"iqn": "x", "lun": 0, "targetPortal": "x"}}),
            "this node does not support the volume type iscsi".to_owned(),
        ),
        (
            json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}}),
            "persistentvolumeclaim \"data\" does not exist or is not bound".to_owned(),
        ),
        (
            json!({"name": "v", "persistentVolumeClaim": {"claimName": "disk"}}),
            "volume v has volumeMode Block, but is specified in volumeMounts [BlockVolumeMounted]".to_owned(),
        ),
    ] {
        let error_text = node.refused(&pod("u1", json!([volume]))).await;
        assert_eq!(error_text, format!("MountVolume.SetUp failed for volume \"v\" : {why}"));
    }
    *node.control.silent.lock() = true;
    let error_text = node.refused(&pod("u1", json!([{"name": "v", "configMap": {"name": "cm"}}]))).await;
    assert!(error_text.ends_with("a request to the control plane failed: no server answers"), "{error_text}");
    assert!(node.refused(&pod("../u1", json!([]))).await.contains("not a valid pod UID"));
    assert!(node.refused(&pod("u1", json!([{"name": "../v", "emptyDir": {}}]))).await.contains("invalid volume name"));
}

#[tokio::test]
async fn claim_mounts_its_bound_directory() {
    let node = Place::new();
    let kept = node.dir.path().join("kept");
    fs::create_dir(&kept).unwrap();
    fs::write(kept.join("row"), "1").unwrap();
    node.control.put("data", json!({"metadata": {"name": "pv"}, "spec": {"local": {"path": kept}}}));
    let pod = pod("u1", json!([{"name": "db", "persistentVolumeClaim": {"claimName": "data"}}]));
    let volumes = node.prepare(&pod).await.unwrap();
    assert_eq!(source(&volumes, &pod, "db"), kept);
    node.volumes.remove("u1");
    assert_eq!(read(kept.join("row")), "1");
}

#[tokio::test]
async fn memory_volume_uses_smallest_limit_and_is_mounted_by_sandbox() {
    let node = Place::new();
    let tmpfs = async |limit: Value, of_container: Value| {
        let mut pod = pod("u1", json!([{"name": "m", "emptyDir": {"medium": "Memory", "sizeLimit": limit}}]));
        let spec = Arc::make_mut(&mut pod).spec.as_mut().unwrap();
        spec.containers[0].resources = serde_json::from_value(json!({"limits": of_container})).unwrap();
        let mut tmpfs = node.prepare(&pod).await.unwrap().tmpfs();
        assert_eq!(tmpfs.len(), 1);
        tmpfs.remove(0)
    };
    let small = tmpfs(json!("1Mi"), json!({"memory": "64Mi"})).await;
    assert_eq!((small.size_bytes, small.mode, small.path), (Some(1 << 20), 0o1777, node.on_disk().join("u1/m")));
    assert_eq!(tmpfs(json!("1Gi"), json!({"memory": "64Mi"})).await.size_bytes, Some(64 << 20));
    assert_eq!(tmpfs(Value::Null, json!({})).await.size_bytes, Some(1 << 30));
}

#[tokio::test]
async fn a_directory_over_its_limit_is_found() {
    let node = Place::new();
    let pod = pod("u1", json!([{"name": "a", "emptyDir": {"sizeLimit": "1Mi"}}, {"name": "b", "emptyDir": {}}]));
    let volumes = node.prepare(&pod).await.unwrap();
    let exceeded = || {
        let volumes = node.volumes.disk_usage(&pod);
        limits::exceeded(&pod, &PodDisk { volumes, ..PodDisk::default() })
    };
    assert_eq!(exceeded(), None);
    for name in ["a", "b"] {
        let path = source(&volumes, &pod, name).join("big");
        fs::write(&path, vec![1; 2 << 20]).unwrap();
        fs::File::open(path).unwrap().sync_all().unwrap();
    }
    assert_eq!(
        exceeded().as_deref(),
        Some("Usage of EmptyDir volume \"a\" exceeds the limit \"1Mi\". [EmptyDirLimit]")
    );
    assert!(node.volumes.disk_usage(&pod).values().all(|used| used.bytes >= 2 << 20 && used.inodes == 1));
}

#[tokio::test]
async fn volumes_of_unknown_pods_are_garbage_collected() {
    let node = Place::new();
    node.control.put("sec", json!({"data": {"key": "aHVzaA=="}}));
    let volumes = json!([{"name": "d", "emptyDir": {}}, {"name": "s", "secret": {"secretName": "sec"}}]);
    let (left, kept) = (pod("left", volumes.clone()), pod("kept", volumes));
    let of_left = node.prepare(&left).await.unwrap();
    let of_kept = node.prepare(&kept).await.unwrap();
    // An agent died while it removed another one.
    let half = node.on_disk().join(".removed-half/d/deep");
    fs::create_dir_all(&half).unwrap();
    fs::set_permissions(&half, fs::Permissions::from_mode(0o000)).unwrap();
    node.volumes.collect(|uid| uid == "kept");
    for name in ["d", "s"] {
        assert!(source(&of_kept, &kept, name).exists() && !source(&of_left, &left, name).exists());
    }
    assert_eq!(fs::read_dir(node.on_disk()).unwrap().count(), 1);
    assert_eq!(read(source(&of_kept, &kept, "s").join("key")), "hush");
}

#[tokio::test]
async fn a_running_pod_is_rewritten_when_something_of_it_changed_and_only_then() {
    let node = Place::new();
    let map = |version: &str, text: &str| json!({"metadata": {"resourceVersion": version}, "data": {"greeting": text}});
    node.control.put("cm", map("1", "hello"));
    let runtimes = Runtimes::new(Arc::new(SimRuntime::default()));
    let agent = Agent::new(AgentConfig::new("n1", node.dir.path()), runtimes, node.control.clone()).unwrap();
    let app = json!({"path": "app", "fieldRef": {"fieldPath": "metadata.labels['app']"}});
    let access = json!({"sources": [{"serviceAccountToken": {"path": "token"}}]});
    let pod = pod(
        "u1",
        json!([{"name": "conf", "configMap": {"name": "cm"}}, {"name": "info", "downwardAPI": {"items": [app]}},
               {"name": "access", "projected": access}]),
    );
    let assigned = |pod: &Arc<Pod>| Assignment {
        pod: pod.clone(),
        ip: None,
        plugin_ips: vec![],
        accepted_at: Timestamp::now(),
        stop: None,
        resize: None,
        manifest: None,
    };
    agent.assignments.put(assigned(&pod));
    let (refresher, mut stamps) = (agent.refresher(), Stamps::new());
    refresher.refresh_changed(&mut stamps).await.unwrap();
    assert_eq!(*node.control.fetched.lock(), (0, 0), "nothing of it was made yet");
    let made = agent.volumes.prepare(&pod, &facts(), PodFiles::default()).await.unwrap();
    let at = |path: &str| read(source(&made, &pod, path));
    for _ in 0..3 {
        refresher.refresh_changed(&mut stamps).await.unwrap();
    }
    assert_eq!(*node.control.fetched.lock(), (2, 3), "once to make it, once because an agent begins without knowledge");
    node.control.put("cm", map("2", "changed"));
    refresher.refresh_changed(&mut stamps).await.unwrap();
    assert_eq!((at("conf/greeting"), at("info/app")), ("changed".to_owned(), "web".to_owned()));
    let mut labelled = Pod::clone(&pod);
    labelled.metadata.labels = Some(BTreeMap::from([("app".to_owned(), "shop".to_owned())]));
    agent.assignments.put(assigned(&Arc::new(labelled)));
    refresher.refresh_changed(&mut stamps).await.unwrap();
    assert_eq!(at("info/app"), "shop");
    // Another key signs tokens.
    for (beginning, token) in [("token 1", "token 1"), ("token 2", "token 2"), ("token 2", "token 2")] {
        *node.control.beginning.lock() = Some(beginning.to_owned());
        refresher.refresh_changed(&mut stamps).await.unwrap();
        assert_eq!(at("access/token"), token);
    }
    assert_eq!(node.control.tokens.lock().len(), 2);
    // The next token has another prefix than the last one that the control plane reports.
    for beginning in [Some("of another key".to_owned()), None, None] {
        *node.control.beginning.lock() = beginning;
        refresher.refresh_changed(&mut stamps).await.unwrap();
        assert_eq!(at("access/token"), "token 3", "it is not replaced again and again");
    }
    *node.control.silent.lock() = true;
    assert!(refresher.refresh_changed(&mut stamps).await.is_err());
    assert_eq!(at("conf/greeting"), "changed");
}

/// A volume for the claim `data`, as it is provisioned.
fn volume(name: &str, path: &Path) -> Value {
    let claim = json!({"namespace": "shop", "name": "data"});
    let spec = json!({
        "capacity": {"storage": "1Gi"}, "claimRef": claim, "hostPath": {"path": path, "type": "DirectoryOrCreate"},
    });
    let provisioned = json!({"pv.kubernetes.io/provisioned-by": "phalanx.dev/local-path"});
    json!({"metadata": {"name": name, "annotations": provisioned}, "spec": spec, "status": {"phase": "Bound"}})
}

#[tokio::test]
async fn claim_directory_is_created_once_and_pods_wait_if_it_is_missing() {
    let node = Place::new();
    let (disk, away) = (node.dir.path().join("disk"), node.dir.path().join("away"));
    let path = disk.join("pvc-1_shop_data");
    node.control.put("data", volume("pvc-1", &path));
    let (conf, db) = (
        json!({"name": "conf", "configMap": {"name": "cm"}}),
        json!({"name": "db", "persistentVolumeClaim": {"claimName": "data"}}),
    );
    assert!(node.refused(&pod("u1", json!([conf, db]))).await.contains("configmap"));
    assert!(!path.exists(), "it was asked for, and not made yet");
    let pod = pod("u2", json!([db]));
    node.prepare(&pod).await.unwrap();
    fs::write(path.join("row"), "1").unwrap();

    // A disk that is not mounted, or another machine of this name.
    fs::rename(&disk, &away).unwrap();
    let why = format!(
        "MountVolume.SetUp failed for volume \"db\" : the data of the claim data is not on this machine: there is no {}. \
         What would help: mount the disk that has it, or run `phalanx volume restore data`, with --empty to begin \
         without that data",
        path.display()
    );
    assert_eq!(node.refused(&pod).await, why);
    assert!(!disk.exists());
    fs::rename(&away, &disk).unwrap();
    let made = node.prepare(&pod).await.unwrap();
    assert_eq!(read(source(&made, &pod, "db").join("row")), "1");
}

#[tokio::test]
async fn replicated_volume_is_never_created_or_taken_from_the_disk_below_its_mount() {
    let node = Place::new();
    let path = node.dir.path().join("mounts/pvc-1/pvc-1_shop_data");
    let mut replicated = volume("pvc-1", &path);
    replicated["metadata"]["annotations"]["pv.kubernetes.io/provisioned-by"] = "phalanx.dev/replicated".into();
    node.control.put("data", replicated);
    let pod = pod("u1", json!([{"name": "db", "persistentVolumeClaim": {"claimName": "data"}}]));

    assert!(node.refused(&pod).await.contains("has not mounted the replicated volume of the claim data"));
    assert!(!node.dir.path().join("mounts").exists());

    fs::create_dir_all(&path).unwrap();
    assert!(node.refused(&pod).await.contains("has not mounted"));

    // The link stands in for a mount.
    let Ok(mounted) = tempfile::tempdir_in("/dev/shm") else { return phalanx_test_support::skip("/dev/shm") };
    if fs::metadata(mounted.path()).unwrap().dev() == fs::metadata(&path).unwrap().dev() {
        return phalanx_test_support::skip("a temporary directory outside /dev/shm");
    }
    fs::remove_dir(&path).unwrap();
    symlink(mounted.path(), &path).unwrap();
    assert_eq!(source(&node.prepare(&pod).await.unwrap(), &pod, "db"), path);
}

#[tokio::test]
async fn only_claim_directories_from_older_versions_are_marked() {
    let node = Place::new();
    let path = node.dir.path().join("made/pvc-1_shop_data");
    node.control.put("data", volume("pvc-1", &path));
    provisioned::mark(node.dir.path()).unwrap();
    for is_there in [false, true] {
        if is_there {
            fs::create_dir_all(&path).unwrap();
        }
        provisioned::resize(node.dir.path(), &*node.control, &mut provisioned::Sizes::new()).await.unwrap();
        assert_eq!(node.control.maps.lock()["data"]["metadata"]["annotations"][MADE].is_string(), is_there);
    }
}

#[tokio::test]
async fn lost_disk_affects_only_containers_that_mount_it() {
    let node = Place::new();
    let (claimed, host) = (node.dir.path().join("disk/pvc-1_shop_data"), node.dir.path().join("host"));
    fs::create_dir(&host).unwrap();
    node.control.put("data", volume("pvc-1", &claimed));
    let volumes = json!([{"name": "db", "persistentVolumeClaim": {"claimName": "data"}},
        {"name": "host", "hostPath": {"path": host}}, {"name": "scratch", "emptyDir": {}}]);
    let made = node.prepare(&pod("u1", volumes)).await.unwrap();
    let has_all = async |names: &[&str]| {
        let mounts: Vec<_> = names.iter().map(|name| json!({"name": name, "mountPath": "/in"})).collect();
        let container = serde_json::from_value(json!({"name": "c", "volumeMounts": mounts})).unwrap();
        are_there(made.persistent_paths(&container)).await
    };
    assert!(has_all(&["db", "host", "scratch"]).await);
    fs::remove_dir(&claimed).unwrap();
    assert!(!has_all(&["scratch", "db"]).await && has_all(&["scratch", "host"]).await);
    fs::remove_dir(&host).unwrap();
    assert!(!has_all(&["host"]).await && has_all(&["scratch"]).await && has_all(&[]).await);
}

#[tokio::test]
async fn claim_directory_is_world_writable_and_deleted_with_its_volume() {
    let node = Place::new();
    let path = node.dir.path().join("made/pvc-1_shop_data");
    node.control.put("data", volume("pvc-1", &path));
    let pod = pod("u1", json!([{"name": "db", "persistentVolumeClaim": {"claimName": "data"}}]));
    let made = node.prepare(&pod).await.unwrap();
    assert_eq!(source(&made, &pod, "db"), path);
    assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, 0o777);
    fs::write(path.join("row"), "1").unwrap();
    let mut sizes = provisioned::Sizes::new();
    for (size, bytes) in [("1Gi", 1 << 30), ("2Gi", 2 << 30)] {
        let mut volume = volume("pvc-1", &path);
        volume["spec"]["capacity"]["storage"] = size.into();
        node.control.put("data", volume);
        provisioned::resize(node.dir.path(), &*node.control, &mut sizes).await.unwrap();
        assert_eq!(sizes.get("pvc-1"), Some(&bytes));
    }
    node.volumes.remove("u1");
    provisioned::clear(node.dir.path(), &*node.control).await.unwrap();
    assert_eq!(read(path.join("row")), "1", "its deletion was not reported");
    // A directory that is not named after the volume is never removed.
    node.control.put("doomed", volume("pvc-2", &path));
    provisioned::clear(node.dir.path(), &*node.control).await.unwrap();
    assert!(path.exists() && node.control.maps.lock().contains_key("doomed"));
    node.control.put("doomed", volume("pvc-1", &path));
    provisioned::clear(node.dir.path(), &*node.control).await.unwrap();
    assert!(!path.exists() && !node.control.maps.lock().contains_key("doomed"));
}

#[tokio::test]
async fn remote_directory_is_mounted_by_the_sandbox() {
    let node = Place::new();
    let nfs = json!({"server": "s", "path": "/exports"});
    node.control
        .put("data", json!({"metadata": {"name": "pv"}, "spec": {"nfs": nfs, "mountOptions": ["hard,vers=4.1"]}}));
    let claim = json!({"claimName": "data", "readOnly": true});
    let pod = pod("u1", json!([{"name": "a", "nfs": nfs}, {"name": "b", "persistentVolumeClaim": claim}]));
    if !nix::unistd::geteuid().is_root() {
        assert!(node.refused(&pod).await.ends_with("mount failed: only a node that runs as root can mount NFS"));
        return;
    }
    let made = node.prepare(&pod).await.unwrap();
    let mount = |volume: &str, read_only, options: &[&str]| NfsMount {
        volume: volume.to_owned(),
        path: node.on_disk().join("u1").join(volume),
        server: "s".to_owned(),
        export: "/exports".to_owned(),
        read_only,
        options: options.iter().map(|option| (*option).to_owned()).collect(),
    };
    assert_eq!(made.nfs(), [mount("a", false, &[]), mount("b", true, &["hard,vers=4.1"])]);
    assert!(made.nfs().iter().all(|mount| fs::read_dir(&mount.path).unwrap().next().is_none()));

    // An ephemeral container must not get the empty mount point.
    let mut debugged = Pod::clone(&pod);
    let spec = debugged.spec.as_mut().unwrap();
    let late = spec.containers.remove(0);
    spec.ephemeral_containers = serde_json::from_value(json!([late])).unwrap();
    let made = node.prepare(&Arc::new(debugged)).await.unwrap();
    assert_eq!(made.nfs(), []);
    assert!(made.mounts(&late, &[]).unwrap_err().to_string().contains("the first to mount the NFS volume"));
}

#[tokio::test]
async fn pod_restarts_without_token_if_none_is_issued_and_gets_it_later() {
    let node = Place::new();
    let name = json!([{"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}]);
    let pod = pod(
        "u1",
        json!([{"name": "about", "downwardAPI": {"items": name}},
               {"name": "kube-api-access-x", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}}]),
    );
    *node.control.silent.lock() = true;
    assert!(node.refused(&pod).await.contains("a request to the control plane failed"), "it may be back in a moment");
    *node.volumes.silent_since.lock() = Some(Instant::now() - UNREACHABLE_TIMEOUT);
    let volumes = node.prepare(&pod).await.unwrap();
    let at = |file: &str| source(&volumes, &pod, &format!("kube-api-access-x/{file}"));
    assert!(!at("token").exists());
    *node.control.silent.lock() = false;
    assert!(node.volumes.refresh(&pod, &facts()).await.is_empty());
    assert_eq!(read(at("token")), "token 1");
}

#[tokio::test]
async fn only_volumes_that_a_container_uses_are_prepared() {
    let node = Place::new();
    let volumes = json!([
        {"name": "tls", "secret": {"secretName": "absent"}}, {"name": "disk", "iscsi": {"iqn": "x", "lun": 0, "targetPortal": "x"}},
        {"name": "host", "hostPath": {"path": node.dir.path().join("host")}}, {"name": "files", "emptyDir": {}},
        {"name": "memory", "emptyDir": {"medium": "Memory"}},
    ]);
    let with = |list: &str, container: Value| {
        let mut spec = json!({"volumes": volumes, "containers": [{"name": "c"}]});
        spec[list] = json!([container]);
        Arc::new(serde_json::from_value::<Pod>(json!({"metadata": {"uid": "u1"}, "spec": spec})).unwrap())
    };
    let mounts_tls = json!({"name": "d", "volumeMounts": [{"name": "tls", "mountPath": "/tls"}]});

    let file = json!({"fileKeyRef": {"volumeName": "files", "path": "env", "key": "A"}});
    let idle = with("containers", json!({"name": "c", "env": [{"name": "A", "valueFrom": file}]}));
    let made = node.prepare(&idle).await.unwrap();
    assert!(node.volumes.refresh(&idle, &facts()).await.is_empty());
    assert!(!node.dir.path().join("host").exists());
    assert!(made.empty_dir("files").is_some());
    assert_eq!(made.tmpfs().len(), 1, "an ephemeral container may mount it");
    assert!(!made.suffice_for(&serde_json::from_value(mounts_tls.clone()).unwrap()));

    for list in ["containers", "initContainers", "ephemeralContainers"] {
        assert!(node.refused(&with(list, mounts_tls.clone())).await.contains("\"absent\" not found"), "{list}");
    }
    let device = json!({"name": "c", "volumeDevices": [{"name": "disk", "devicePath": "/dev/x"}]});
    assert!(node.refused(&with("containers", device)).await.contains("iscsi"));
}

#[tokio::test]
async fn unused_claim_gets_its_directory_but_never_blocks_the_pod() {
    let node = Place::new();
    let path = node.dir.path().join("made/pvc-1_shop_data");
    node.control.put("data", volume("pvc-1", &path));
    let mut pod = pod("u1", json!([{"name": "db", "persistentVolumeClaim": {"claimName": "data"}}]));
    Arc::make_mut(&mut pod).spec.as_mut().unwrap().containers[0].volume_mounts = None;

    node.prepare(&pod).await.unwrap();
    assert!(node.control.maps.lock()["data"]["metadata"]["annotations"][MADE].is_string());

    fs::remove_dir(&path).unwrap();
    node.prepare(&pod).await.unwrap();
    assert!(!path.exists(), "lost data is not replaced by an empty directory");
}
