use std::convert::Infallible;

use bytes::Bytes;
use futures::StreamExt;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;

use super::super::registration::tests::register;
use super::*;
use crate::disk::Layout;
use phalanx_api::write_part;

const GPU: &str = "example.com/gpu";
const ROUND: Duration = Duration::from_secs(60);

fn framed(message: &[u8]) -> Result<Frame<Bytes>, Infallible> {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    Ok(Frame::data([&[0][..], &length[..], message].concat().into()))
}

/// Devices with their health, as a plugin lists them.
fn list(devices: &[(&str, &str)]) -> Vec<u8> {
    let mut list = Vec::new();
    for (id, health) in devices {
        let mut device = Vec::new();
        write_part(1, id.as_bytes(), &mut device);
        write_part(2, health.as_bytes(), &mut device);
        write_part(1, &device, &mut list);
    }
    list
}

/// A device plugin that records its calls. It prefers device `b` and returns an environment variable.
async fn answer(
    request: Request<Incoming>,
    lists: watch::Receiver<Vec<u8>>,
    asked: mpsc::UnboundedSender<String>,
) -> Result<Response<UnsyncBoxBody<Bytes, Infallible>>, hyper::Error> {
    let method = request.uri().path().trim_start_matches("/v1beta1.DevicePlugin/").to_owned();
    request.into_body().collect().await?;
    asked.send(method.clone()).unwrap();
    let (mut inner, mut message) = (Vec::new(), Vec::new());
    match &*method {
        "ListAndWatch" => {
            let lists = WatchStream::new(lists).map(|list| framed(&list));
            return Ok(Response::new(UnsyncBoxBody::new(StreamBody::new(lists))));
        }
        "GetDevicePluginOptions" => message = vec![0x08, 1, 0x10, 1],
        "GetPreferredAllocation" => {
            write_part(1, b"b", &mut inner);
            write_part(1, &inner, &mut message);
        }
        "Allocate" => {
            let mut env = Vec::new();
            write_part(1, b"GPU", &mut env);
            write_part(2, b"b", &mut env);
            write_part(1, &env, &mut inner);
            write_part(1, &inner, &mut message);
        }
        _ => {}
    }
    let trailers = hyper::HeaderMap::from_iter([("grpc-status".parse().unwrap(), "0".parse().unwrap())]);
    let frames = futures::stream::iter([framed(&message), Ok(Frame::trailers(trailers))]);
    Ok(Response::new(UnsyncBoxBody::new(StreamBody::new(frames))))
}

async fn serve(listener: UnixListener, lists: watch::Receiver<Vec<u8>>, asked: mpsc::UnboundedSender<String>) {
    let mut clients = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        let (lists, asked) = (lists.clone(), asked.clone());
        let service = hyper::service::service_fn(move |request| answer(request, lists.clone(), asked.clone()));
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        clients.spawn(async move { drop(server.serve_connection(TokioIo::new(client), service).await) });
    }
}

#[tokio::test]
async fn container_holds_plugin_devices_until_its_pod_terminates() {
    let (root, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let plugins = Arc::new(Plugins::new(root.path(), dir.path().to_owned()));
    let keeping = tokio::spawn({
        let plugins = plugins.clone();
        async move { plugins.keep(ROUND).await }
    });
    let socket = dir.path().join("kubelet.sock");
    while !socket.exists() {
        tokio::task::yield_now().await;
    }

    let (lists, followed) = watch::channel(list(&[("a", "Healthy"), ("b", "Healthy"), ("c", "Unhealthy")]));
    let (sender, mut asked) = mpsc::unbounded_channel();
    let plugin = tokio::spawn(serve(UnixListener::bind(dir.path().join("gpu.sock")).unwrap(), followed, sender));
    register(&socket, "v1beta1", "gpu.sock", GPU).await.unwrap();
    let until = async |amount| {
        while plugins.amounts().get(GPU) != Some(&amount) {
            plugins.changed().await;
        }
    };
    until((3, 2)).await;

    let pod = |uid: &str| -> Pod {
        let container = json!({"name": "c", "resources": {"limits": {GPU: "1", "cpu": "1"}}});
        serde_json::from_value(json!({"metadata": {"uid": uid}, "spec": {"containers": [container]}})).unwrap()
    };
    let assignments = Assignments::load(Layout::new(root.path().to_owned())).unwrap();
    for uid in ["p", "q"] {
        let known = json!({"pod": pod(uid), "ip": null, "accepted_at": "2026-01-01T00:00:00Z", "stop": null});
        assignments.put(serde_json::from_value(known).unwrap());
    }
    let start = async |plugins: &Plugins, uid: &str| {
        let pod = pod(uid);
        let container = &pod.spec.as_ref().unwrap().containers[0];
        plugins.prepare(&pod, container, &assignments).await.map(|plugged| plugged.env)
    };
    let env = vec![("GPU".to_owned(), "b".to_owned())];
    assert_eq!(start(&plugins, "p").await, Ok(env.clone()));
    for method in ["GetDevicePluginOptions", "ListAndWatch", "GetPreferredAllocation", "Allocate", "PreStartContainer"]
    {
        assert_eq!(asked.recv().await.as_deref(), Some(method));
    }
    assert_eq!(plugins.pool.lock().held("p", "c", GPU).unwrap().devices, ["b"]);

    // The other device fails and cannot be allocated.
    lists.send(list(&[("a", "Unhealthy"), ("b", "Healthy")])).unwrap();
    until((2, 1)).await;
    assert!(start(&plugins, "q").await.unwrap_err().contains("Requested: 1, Available: 0"));

    // The plugin and the agent exit. The next agent still knows the container's devices.
    plugin.abort();
    drop(lists);
    until((2, 0)).await;
    keeping.abort();
    let next = Plugins::new(root.path(), dir.path().to_owned());
    assert_eq!(next.awaited(), BTreeSet::from([GPU.to_owned()]));
    assert_eq!(start(&next, "p").await, Ok(env));
    assignments.remove("p");
    next.release_ended(&assignments);
    assert!(next.pool.lock().pods().is_empty());
}
