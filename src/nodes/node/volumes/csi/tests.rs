//! Tests of pod volumes with a fake driver that records its calls, on a socket in a temporary directory.
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::api::core::v1::{Pod, Volume};
use serde_json::json;
use tokio::net::UnixListener;

use super::{Drivers, Kept, Registered};
use crate::disk::{Assignments, Layout};
use crate::pod_setup::Base;
use crate::volumes::tests::Objects;
use crate::{Agent, AgentConfig, ControlPlane};
use phalanx_api::{read_parts, write_number, write_part};
use phalanx_runtime::Runtimes;
use phalanx_runtime::sim::SimRuntime;

type Asked = Arc<parking_lot::Mutex<Vec<String>>>;

/// The response of driver `d`. It creates and removes the directories that it would mount on.
fn answer(method: &str, asked: &[u8]) -> Vec<u8> {
    let path = |wanted: u32| {
        let path = read_parts(asked).unwrap().into_iter().find(|(number, _)| *number == wanted).map(|(_, path)| path);
        PathBuf::from(str::from_utf8(path.unwrap()).unwrap())
    };
    let mut message = Vec::new();
    match method {
        "GetInfo" => {
            write_part(1, b"CSIPlugin", &mut message);
            write_part(2, b"d", &mut message);
        }
        "NodeGetInfo" => write_part(1, b"i-1", &mut message),
        "NodeGetCapabilities" => {
            for able in [1, 3] {
                let (mut rpc, mut capability) = (Vec::new(), Vec::new());
                write_number(1, able, &mut rpc);
                write_part(1, &rpc, &mut capability);
                write_part(1, &capability, &mut message);
            }
        }
        "NodeStageVolume" => assert!(path(3).is_dir()),
        "NodePublishVolume" => {
            let capability = read_parts(asked).unwrap().into_iter().find(|(number, _)| *number == 5).unwrap().1;
            match read_parts(capability).unwrap()[0].0 {
                1 => std::fs::File::create_new(path(4)).map(drop).unwrap(),
                _ => std::fs::create_dir(path(4)).unwrap(),
            }
        }
        "NodeUnpublishVolume" if path(2).is_dir() => std::fs::remove_dir(path(2)).unwrap(),
        "NodeUnpublishVolume" => std::fs::remove_file(path(2)).unwrap(),
        _ => {}
    }
    message
}

async fn serve(listener: UnixListener, asked: Asked) {
    while let Ok((stream, _)) = listener.accept().await {
        let asked = asked.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let asked = asked.clone();
            async move {
                let method = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
                let body = request.into_body().collect().await.unwrap().to_bytes();
                let message = answer(&method, &body[5..]);
                asked.lock().push(method);
                let mut framed = vec![0];
                framed.extend(u32::try_from(message.len()).unwrap().to_be_bytes());
                framed.extend(message);
                let response = Response::builder().header("grpc-status", "0").body(Full::new(Bytes::from(framed)));
                Ok::<_, Infallible>(response.unwrap())
            }
        });
        let connection = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service);
        tokio::spawn(connection);
    }
}

/// The kubelet's directory, with the driver in it.
fn install(root: &Path) -> (PathBuf, Asked) {
    let (kubelet, asked) = (root.join("kubelet"), Asked::default());
    std::fs::create_dir_all(kubelet.join("plugins_registry")).unwrap();
    let listener = UnixListener::bind(kubelet.join("plugins_registry/d-reg.sock")).unwrap();
    tokio::spawn(serve(listener, asked.clone()));
    (kubelet, asked)
}

fn pod(uid: &str) -> Pod {
    serde_json::from_value(json!({"metadata": {"name": uid, "namespace": "n", "uid": uid}})).unwrap()
}

/// Takes the volume calls that the driver has received so far.
fn calls(asked: &Asked) -> Vec<String> {
    let mut calls = std::mem::take(&mut *asked.lock());
    calls.retain(|method| method.ends_with("Volume"));
    calls
}

#[tokio::test]
async fn volume_is_published_per_pod_and_staged_until_the_last_pod_ends() {
    let dir = tempfile::tempdir().unwrap();
    let (root, control) = (dir.path(), Arc::new(Objects::default()));
    let (kubelet, asked) = install(root);
    let spec = json!({"csi": {"driver": "d", "volumeHandle": "h"}, "accessModes": ["ReadWriteMany"]});
    let mut found = json!({"driver": "d", "volume": {"metadata": {"name": "pv"}, "spec": spec}, "grownBytes": 5});
    control.put("v", found.clone());
    let volume: Volume =
        serde_json::from_value(json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}})).unwrap();
    let drivers = Drivers::new(root, kubelet.clone(), control.clone());
    let mounted = drivers.mount(&pod("a"), &volume).await.unwrap();
    assert_eq!(mounted.path, kubelet.join("pods/a/volumes/kubernetes.io~csi/pv/mount"));
    assert!(mounted.path.with_file_name("vol_data.json").exists());
    assert_eq!(calls(&asked), ["NodeStageVolume", "NodePublishVolume", "NodeExpandVolume"]);
    assert!(control.config_map("n", "v expanded").await.unwrap().is_some());
    found["grownBytes"] = json!(null);
    control.put("v", found);
    drivers.mount(&pod("b"), &volume).await.unwrap();
    assert_eq!(calls(&asked), ["NodeStageVolume", "NodePublishVolume"]);

    // Another agent of the same directory.
    let drivers = Drivers::new(root, kubelet.clone(), control);
    assert_eq!(drivers.in_use(), Some(vec!["kubernetes.io/csi/d^h".to_owned()]));
    drivers.release("a").await.unwrap();
    assert_eq!(calls(&asked), ["NodeUnpublishVolume"]);
    drivers.release("b").await.unwrap();
    drivers.release("b").await.unwrap();
    assert_eq!(calls(&asked), ["NodeUnpublishVolume", "NodeUnstageVolume"]);
    assert_eq!((drivers.in_use(), kubelet.join("pods/a").exists()), (None, false));
    assert!(!root.join("storage/b").exists());
}

#[tokio::test]
async fn block_volume_is_published_expanded_and_unpublished() {
    let dir = tempfile::tempdir().unwrap();
    let (root, control) = (dir.path(), Arc::new(Objects::default()));
    let (kubelet, asked) = install(root);
    let spec = json!({"csi": {"driver": "d", "volumeHandle": "h"}, "volumeMode": "Block"});
    control.put("v", json!({"driver": "d", "volume": {"metadata": {"name": "pv"}, "spec": spec}, "grownBytes": 5}));
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "c", "readOnly": true}});
    let volume: Volume = serde_json::from_value(volume).unwrap();
    let drivers = Drivers::new(root, kubelet.clone(), control);
    let mounted = drivers.mount(&pod("a"), &volume).await.unwrap();
    assert_eq!(mounted.path, kubelet.join("plugins/kubernetes.io/csi/volumeDevices/publish/pv/a"));
    assert!(mounted.is_block && mounted.read_only && mounted.path.is_file());
    assert!(kubelet.join("plugins/kubernetes.io/csi/volumeDevices/staging/pv").is_dir());
    assert_eq!(calls(&asked), ["NodeStageVolume", "NodePublishVolume", "NodeExpandVolume"]);
    drivers.release("a").await.unwrap();
    assert_eq!(calls(&asked), ["NodeUnpublishVolume", "NodeUnstageVolume"]);
    assert!(!kubelet.join("plugins/kubernetes.io").exists(), "nothing is left");
}

#[tokio::test]
async fn node_shutdown_with_its_pods_releases_all_volumes() {
    let dir = tempfile::tempdir().unwrap();
    let (root, control) = (dir.path(), Arc::new(Objects::default()));
    let (kubelet, asked) = install(root);
    let spec = json!({"csi": {"driver": "d", "volumeHandle": "h"}, "accessModes": ["ReadWriteMany"]});
    control.put("v", json!({"driver": "d", "volume": {"metadata": {"name": "pv"}, "spec": spec}}));
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}});
    let volume: Volume = serde_json::from_value(volume).unwrap();
    let drivers = Drivers::new(root, kubelet.clone(), control);
    for uid in ["a", "b"] {
        drivers.mount(&pod(uid), &volume).await.unwrap();
    }
    calls(&asked);
    let path = kubelet.join("plugins_registry/");
    let brings = json!({"containers": [], "volumes": [{"name": "r", "hostPath": {"path": path}}]});
    let driver: Pod = serde_json::from_value(json!({"metadata": {"name": "driver"}, "spec": brings})).unwrap();
    assert!(drivers.need(&driver) && !drivers.need(&pod("a")));
    drivers.release_all().await;
    assert!(!drivers.need(&driver));
    assert_eq!(calls(&asked), ["NodeUnpublishVolume", "NodeUnpublishVolume", "NodeUnstageVolume"]);
    assert_eq!(drivers.in_use(), None);
}

#[tokio::test]
async fn pod_termination_waits_for_volume_unpublish() {
    let dir = tempfile::tempdir().unwrap();
    // A record of an earlier agent, except that it is a directory, so removing it as a file fails.
    let volume = dir.path().join("storage/a/v");
    std::fs::create_dir_all(&volume).unwrap();
    let runtimes = Runtimes::new(Arc::new(SimRuntime::default()));
    let control = Arc::new(Objects::default());
    let agent = Agent::new(AgentConfig::new("n1", dir.path()), runtimes, control).unwrap();
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
    let pod = json!({"metadata": {"name": "a", "namespace": "n", "uid": "a"}, "spec": {"containers": [], "volumes": volumes}});
    let base = Base::new(agent, Arc::new(serde_json::from_value(pod).unwrap()));
    assert!(base.wait_for_release().now_or_never().is_none());
    std::fs::remove_dir(&volume).unwrap();
    base.wait_for_release().await;
    assert!(!dir.path().join("storage/a").exists());
}

#[tokio::test]
async fn mounted_filesystem_is_expanded_once() {
    let dir = tempfile::tempdir().unwrap();
    let (root, control) = (dir.path(), Arc::new(Objects::default()));
    let (kubelet, asked) = install(root);
    let hold = |size: &str, grown: Option<u64>| {
        let spec = json!({"csi": {"driver": "d", "volumeHandle": "h"}, "capacity": {"storage": size}});
        let volume = json!({"metadata": {"name": "pv"}, "spec": spec});
        control.put("c", volume.clone());
        control.put("v", json!({"driver": "d", "volume": volume, "grownBytes": grown}));
    };
    hold("1Ki", None);
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
    let pod = json!({"metadata": {"name": "a", "namespace": "n", "uid": "a"}, "spec": {"containers": [], "volumes": volumes}});
    let assignment = json!({"pod": pod, "ip": null, "accepted_at": "2026-01-01T00:00:00Z", "stop": null});
    let assignments = Assignments::load(Layout::new(root.to_owned())).unwrap();
    assignments.put(serde_json::from_value(assignment).unwrap());
    let pod = assignments.find("a").unwrap().pod;
    let drivers = Drivers::new(root, kubelet, control.clone());
    drivers.mount(&pod, &pod.spec.as_ref().unwrap().volumes.as_ref().unwrap()[0]).await.unwrap();
    drivers.maintain(&assignments).await;
    assert_eq!(calls(&asked), ["NodeStageVolume", "NodePublishVolume"]);
    for grown in [Some(2048), None] {
        hold("2Ki", grown);
        drivers.maintain(&assignments).await;
    }
    assert_eq!(calls(&asked), ["NodeExpandVolume"]);
}

#[tokio::test]
async fn driver_is_registered_and_notified() {
    let dir = tempfile::tempdir().unwrap();
    let control = Arc::new(Objects::default());
    let (kubelet, asked) = install(dir.path());
    let drivers = Drivers::new(dir.path(), kubelet, control.clone());
    let (mut known, mut reported) = (Registered::new(), None);
    drivers.register_drivers(&mut known, &mut reported).await;
    drivers.register_drivers(&mut known, &mut reported).await;
    let node = control.config_map("", "driver d").await.unwrap().unwrap();
    assert_eq!(node.metadata.name.as_deref(), Some("i-1"));
    assert_eq!(*asked.lock(), ["GetInfo", "NodeGetInfo", "NotifyRegistrationStatus"]);
    let missing = drivers.endpoint("other").await.unwrap_err();
    assert_eq!(missing, "driver name other not found in the list of registered CSI drivers");
}

#[tokio::test]
async fn hung_plugin_does_not_block_other_drivers() {
    let dir = tempfile::tempdir().unwrap();
    let (kubelet, _) = install(dir.path());
    let _silent =
        ["a.sock", "z.sock"].map(|name| UnixListener::bind(kubelet.join("plugins_registry").join(name)).unwrap());
    let drivers = Drivers::new(dir.path(), kubelet, Arc::new(Objects::default()));
    let found = tokio::time::timeout(Duration::from_secs(8), drivers.endpoint("d")).await;
    assert!(found.unwrap().unwrap().ends_with("d-reg.sock"));
}

/// The driver has mounted the volumes of running pods there.
#[test]
fn the_staging_path_never_changes() {
    let kept = Kept { driver: "d".to_owned(), handle: "h".to_owned(), ..Kept::default() };
    let hash = "aaa9402664f1a41f40ebbc52c9993eb66aeb366602958fdfaa283b71e64db123";
    let expected = format!("/kubelet/plugins/kubernetes.io/csi/d/{hash}/globalmount");
    assert_eq!(kept.staging(Path::new("/kubelet")), Path::new(&expected));
}
