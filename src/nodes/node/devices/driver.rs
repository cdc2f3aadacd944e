//! Client for the kubelet's plugin registration API, which all kinds of plugins serve, and for DRA drivers.
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};

use crate::grpc::generated::dra::dra_plugin_client::DraPluginClient;
use crate::grpc::generated::dra::{Claim, ClaimsRequest};
use crate::grpc::generated::plugin_registration::registration_client::RegistrationClient;
use crate::grpc::generated::plugin_registration::{Empty, RegistrationStatus};
use crate::grpc::{call, call_with_timeout};

/// The kubelet's timeout for `GetInfo`. It is short because plugins are queried in turn, so one that hangs delays the
/// others.
const INFO_TIMEOUT: Duration = Duration::from_secs(1);
/// The kubelet's timeout for `NotifyRegistrationStatus`.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for `GetInfo` when a pod is waiting for the driver.
const FIND_TIMEOUT: Duration = Duration::from_secs(10);

/// Identifies a ResourceClaim to a driver.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ClaimRef {
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

/// A device that a driver has prepared.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Prepared {
    /// The claim's requests that the device is for. Empty means all of them.
    pub requests: Vec<String>,
    pub cdi_ids: Vec<String>,
}

/// The plugin behind a socket in the registration directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plugin {
    pub kind: String,
    pub name: String,
    /// The socket of the plugin's own service. Empty if that is the registration socket.
    pub endpoint: String,
    pub versions: Vec<String>,
}

pub async fn info(socket: &Path) -> Result<Plugin, String> {
    info_with_timeout(INFO_TIMEOUT, socket).await
}

/// Finds the plugin of this kind and name among `sockets`. They are queried concurrently, so a plugin that hangs delays
/// the result only if no other matches.
pub async fn find(sockets: Vec<PathBuf>, kind: &str, name: &str) -> Option<(PathBuf, Plugin)> {
    let query = |socket: PathBuf| async move {
        // A plugin that has exited leaves its socket behind.
        let plugin = info_with_timeout(FIND_TIMEOUT, &socket).await.ok()?;
        Some((socket, plugin))
    };
    let mut queries: FuturesUnordered<_> = sockets.into_iter().map(query).collect();
    while let Some(response) = queries.next().await {
        let found = response.filter(|(_, plugin)| plugin.kind == kind && plugin.name == name);
        if found.is_some() {
            return found;
        }
    }
    None
}

async fn info_with_timeout(timeout: Duration, socket: &Path) -> Result<Plugin, String> {
    let rpc = |channel| async move { RegistrationClient::new(channel).get_info(Empty {}).await };
    let info = call_with_timeout(timeout, socket, rpc).await?;
    Ok(Plugin { kind: info.r#type, name: info.name, endpoint: info.endpoint, versions: info.supported_versions })
}

/// Notifies a plugin that it is registered.
pub async fn accept(socket: &Path) -> Result<(), String> {
    notify(socket, RegistrationStatus { plugin_registered: true, error: String::new() }).await
}

/// Notifies a plugin why its registration failed. Most plugins log the reason and restart.
pub async fn reject(socket: &Path, why: &str) {
    // The notification is only for the plugin's log, so a failure changes nothing.
    let _ = notify(socket, RegistrationStatus { plugin_registered: false, error: why.to_owned() }).await;
}

async fn notify(socket: &Path, status: RegistrationStatus) -> Result<(), String> {
    let rpc = |channel| async move { RegistrationClient::new(channel).notify_registration_status(status).await };
    call_with_timeout(NOTIFY_TIMEOUT, socket, rpc).await.map(drop)
}

pub async fn prepare(socket: &Path, claim: &ClaimRef) -> Result<Vec<Prepared>, String> {
    let rpc = |channel| async move { DraPluginClient::new(channel).node_prepare_resources(request(claim)).await };
    let result = call(socket, rpc).await?.claims.remove(&claim.uid).ok_or_else(|| no_result(claim))?;
    if !result.error.is_empty() {
        return Err(result.error);
    }
    let devices = result.devices.into_iter();
    Ok(devices.map(|device| Prepared { requests: device.request_names, cdi_ids: device.cdi_device_ids }).collect())
}

pub async fn unprepare(socket: &Path, claim: &ClaimRef) -> Result<(), String> {
    let rpc = |channel| async move { DraPluginClient::new(channel).node_unprepare_resources(request(claim)).await };
    let result = call(socket, rpc).await?.claims.remove(&claim.uid).ok_or_else(|| no_result(claim))?;
    if result.error.is_empty() { Ok(()) } else { Err(result.error) }
}

fn request(claim: &ClaimRef) -> ClaimsRequest {
    let ClaimRef { namespace, name, uid } = claim.clone();
    ClaimsRequest { claims: vec![Claim { namespace, uid, name }] }
}

fn no_result(claim: &ClaimRef) -> String {
    format!("the driver returned no result for claim {}/{}", claim.namespace, claim.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::tests::{OK, exchange, message};

    fn claim() -> ClaimRef {
        ClaimRef { namespace: "n".into(), name: "c".into(), uid: "u".into() }
    }

    fn response(uid: &str, result: &[u8]) -> Vec<u8> {
        message(&[(1, &message(&[(1, uid.as_bytes()), (2, result)]))])
    }

    #[tokio::test]
    async fn preparing_a_claim_returns_its_devices_or_the_error_of_the_driver() {
        let call = async |response: Vec<u8>| exchange(&response, OK, async |at| prepare(at, &claim()).await).await;
        let device = message(&[(1, b"gpu"), (2, b"pool"), (3, b"gpu-0"), (4, b"v/c=0")]);
        let (devices, path, request) = call(response("u", &message(&[(1, &device)]))).await;
        assert_eq!(devices, Ok(vec![Prepared { requests: vec!["gpu".into()], cdi_ids: vec!["v/c=0".into()] }]));
        assert_eq!(path, "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodePrepareResources");
        assert_eq!(request, message(&[(1, &message(&[(1, b"n"), (2, b"u"), (3, b"c")]))]));
        assert_eq!(call(response("u", &message(&[(1, &device), (2, b"busy")]))).await.0, Err("busy".into()));
        assert_eq!(call(response("other", &[])).await.0, Err("the driver returned no result for claim n/c".into()));
    }

    #[tokio::test]
    async fn unpreparing_a_claim_accepts_an_entry_without_a_value() {
        let call = async |response: Vec<u8>| exchange(&response, OK, async |at| unprepare(at, &claim()).await).await;
        let (result, path, _) = call(message(&[(1, &message(&[(1, b"u")]))])).await;
        assert_eq!((result, &*path), (Ok(()), "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodeUnprepareResources"));
        assert_eq!(call(response("u", &message(&[(1, b"busy")]))).await.0, Err("busy".into()));
        assert!(call(Vec::new()).await.0.is_err());
    }
}
