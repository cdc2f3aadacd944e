//! The words between a node and the drivers of devices: gRPC over a Unix socket, as a kubelet speaks it. Device plugins (`plugin`) and drivers of
//! volumes (`volumes/csi`) are called by the same [`call`].
//!
//! Four calls with a few fields each. What a driver says is a stranger's, and what cannot be read is an error.
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use hyper::http::request::Builder;
use tokio::net::UnixStream;

use crate::grpc;
use phalanx_api::{Status, read_number, read_parts, write_part};

/// As long as a kubelet waits for a driver.
const WITHIN: Duration = Duration::from_secs(45);
/// As long as it waits until a plugin has said who it is, and has heard whether it is known. All plugins are asked, and one that hangs holds up others.
const INFO_WITHIN: Duration = Duration::from_secs(1);
const NOTICE_WITHIN: Duration = Duration::from_secs(5);
/// A driver that is needed now may take longer to say that it is there.
const FOUND_WITHIN: Duration = Duration::from_secs(10);
const ANSWER_BYTES_MAX: usize = 4 << 20;

/// A claim, as drivers know it.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ClaimRef {
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

/// A device that a driver has prepared.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Prepared {
    /// The requests that it is for; all of the claim where there is none.
    pub requests: Vec<String>,
    pub cdi_ids: Vec<String>,
}

/// Who answers at a socket of the directory where plugins register.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plugin {
    pub kind: String,
    pub name: String,
    /// Where it takes calls.
    pub endpoint: String,
    pub versions: Vec<String>,
}

const DRIVER: &str = "k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin";

pub async fn info(socket: &Path) -> Result<Plugin, String> {
    info_within(INFO_WITHIN, socket).await
}

/// The plugin of this kind and name, with its socket, if it answers at one of these. All are asked at once, and one that hangs is waited for only
/// where no other is meant.
pub async fn find(sockets: Vec<PathBuf>, kind: &str, name: &str) -> Option<(PathBuf, Plugin)> {
    let ask = |socket: PathBuf| async move {
        // One that is gone leaves its socket behind.
        let plugin = info_within(FOUND_WITHIN, &socket).await.ok()?;
        Some((socket, plugin))
    };
    let mut asked: FuturesUnordered<_> = sockets.into_iter().map(ask).collect();
    while let Some(answer) = asked.next().await {
        let meant = answer.filter(|(_, plugin)| plugin.kind == kind && plugin.name == name);
        if meant.is_some() {
            return meant;
        }
    }
    None
}

async fn info_within(within: Duration, socket: &Path) -> Result<Plugin, String> {
    let answer = call_within(within, socket, "pluginregistration.Registration/GetInfo", &[]).await?;
    let mut plugin = Plugin::default();
    for (number, value) in fields(&answer)? {
        match number {
            1 => plugin.kind = text(value)?,
            2 => plugin.name = text(value)?,
            3 => plugin.endpoint = text(value)?,
            4 => plugin.versions.push(text(value)?),
            _ => {}
        }
    }
    Ok(plugin)
}

/// Tells a plugin that it is known here.
pub async fn welcome(socket: &Path) -> Result<(), String> {
    // `plugin_registered: true`.
    notify(socket, &[0x08, 1]).await
}

/// Tells a plugin why it is not known here, for its own log. Most end then, and begin anew.
pub async fn refuse(socket: &Path, why: &str) {
    let mut status = Vec::new();
    write_part(2, why.as_bytes(), &mut status);
    // Who does not hear it is asked again all the same.
    let _ = notify(socket, &status).await;
}

async fn notify(socket: &Path, status: &[u8]) -> Result<(), String> {
    let method = "pluginregistration.Registration/NotifyRegistrationStatus";
    call_within(NOTICE_WITHIN, socket, method, status).await.map(drop)
}

pub async fn prepare(socket: &Path, claim: &ClaimRef) -> Result<Vec<Prepared>, String> {
    let answer = of_claim(socket, "NodePrepareResources", claim).await?;
    let mut devices = Vec::new();
    for (number, value) in fields(&answer)? {
        match number {
            1 => {
                let mut device = Prepared::default();
                for (number, value) in fields(value)? {
                    match number {
                        1 => device.requests.push(text(value)?),
                        4 => device.cdi_ids.push(text(value)?),
                        _ => {}
                    }
                }
                devices.push(device);
            }
            2 if !value.is_empty() => return Err(text(value)?),
            _ => {}
        }
    }
    Ok(devices)
}

pub async fn unprepare(socket: &Path, claim: &ClaimRef) -> Result<(), String> {
    let answer = of_claim(socket, "NodeUnprepareResources", claim).await?;
    match fields(&answer)?.into_iter().find(|(number, value)| *number == 1 && !value.is_empty()) {
        Some((_, why)) => Err(text(why)?),
        None => Ok(()),
    }
}

/// The driver's answer about one claim.
async fn of_claim(socket: &Path, method: &str, claim: &ClaimRef) -> Result<Vec<u8>, String> {
    let (mut asked, mut request) = (Vec::new(), Vec::new());
    for (number, value) in [(1, &claim.namespace), (2, &claim.uid), (3, &claim.name)] {
        write_part(number, value.as_bytes(), &mut asked);
    }
    write_part(1, &asked, &mut request);
    let answer = call(socket, &format!("{DRIVER}/{method}"), &request).await?;
    for (_, entry) in fields(&answer)?.into_iter().filter(|(number, _)| *number == 1) {
        let entry = fields(entry)?;
        let part = |wanted: u32| entry.iter().find(|(number, _)| *number == wanted).map(|(_, value)| *value);
        if part(1) == Some(claim.uid.as_bytes()) {
            return Ok(part(2).unwrap_or_default().to_vec());
        }
    }
    Err(format!("the driver says nothing of the claim {}/{}", claim.namespace, claim.name))
}

/// Asks the program behind a socket, and gives its answer.
pub async fn call(socket: &Path, method: &str, message: &[u8]) -> Result<Vec<u8>, String> {
    call_within(WITHIN, socket, method, message).await
}

async fn call_within(within: Duration, socket: &Path, method: &str, message: &[u8]) -> Result<Vec<u8>, String> {
    let exchange = async {
        let (stream, head) = reach(socket, method).await?;
        grpc::call(stream, head, message, ANSWER_BYTES_MAX).await.map_err(|error| error.to_string())
    };
    let answer = tokio::time::timeout(within, exchange).await;
    answer.map_err(|_| format!("{} does not answer within {} s", socket.display(), within.as_secs()))?
}

/// A call without a message, and with answers until the other side has no more or is gone.
pub async fn listen(socket: &Path, method: &str, hear: &mut (dyn FnMut(Vec<u8>) + Send)) -> Result<(), String> {
    let (stream, head) = reach(socket, method).await?;
    grpc::listen(stream, head, &[], ANSWER_BYTES_MAX, hear).await.map_err(|error| error.to_string())
}

async fn reach(socket: &Path, method: &str) -> Result<(UnixStream, Builder), String> {
    let stream = UnixStream::connect(socket).await.map_err(|error| format!("{}: {error}", socket.display()))?;
    Ok((stream, hyper::Request::post(format!("http://localhost/{method}"))))
}

pub fn text(value: &[u8]) -> Result<String, String> {
    String::from_utf8(value.to_vec()).map_err(|_| "the answer is no text".to_owned())
}

/// The fields of a message that have a length, by their numbers.
pub fn fields(message: &[u8]) -> Result<Vec<(u32, &[u8])>, String> {
    read_parts(message).map_err(not_understood)
}

/// The number in a field; 0 where there is none.
pub fn number_in(message: &[u8], field: u32) -> Result<u64, String> {
    read_number(message, field).map_err(not_understood)
}

fn not_understood(_: Status) -> String {
    "the answer is not understood".to_owned()
}
