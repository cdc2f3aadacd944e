//! Client for device plugins (`v1beta1.DevicePlugin`). [`super::pool`] decides which container gets which device.
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::cdi::{self, Edits};
use crate::grpc::generated::device_plugin::device_plugin_client::DevicePluginClient;
use crate::grpc::generated::device_plugin::{
    AllocateRequest, AllocateResponse, ContainerPreference, DeviceIds, DeviceList, Empty, PreferredAllocationRequest,
};
use crate::grpc::{self, call};

/// The plugin type of device plugins in the registration directory, and the supported API version.
pub const KIND: &str = "DevicePlugin";
pub const VERSION: &str = "v1beta1";
const HEALTHY: &str = "Healthy";
/// The prefix of annotations that list CDI devices, separated by commas. Other annotations are ignored.
const CDI_ANNOTATION: &str = "cdi.k8s.io/";

/// The optional calls that a plugin asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// `PreStartContainer`, before each start of a container.
    pub before_starts: bool,
    /// `GetPreferredAllocation`.
    pub preferences: bool,
}

/// The result of `Allocate` for a container. It is persisted, so that a restarted container gets the same.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Given {
    /// Overrides the image's environment; the pod's environment overrides it.
    pub env: BTreeMap<String, String>,
    devices: Vec<Inside>,
    mounts: Vec<Inside>,
    cdi_ids: Vec<String>,
}

/// A host path that appears in the container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Inside {
    /// In the container.
    path: PathBuf,
    source: PathBuf,
    read_only: bool,
}

impl Given {
    /// # Errors
    /// No CDI file describes one of the CDI devices.
    pub fn edits(&self, cdi_dirs: &[PathBuf]) -> Result<Vec<Edits>, String> {
        let nodes = self.devices.iter().map(|of| json!({"path": of.path, "hostPath": of.source}));
        let mounts = self.mounts.iter().map(|of| {
            let options = if of.read_only { vec!["ro"] } else { Vec::new() };
            json!({"containerPath": of.path, "hostPath": of.source, "options": options})
        });
        let own = json!({"deviceNodes": nodes.collect::<Vec<_>>(), "mounts": mounts.collect::<Vec<_>>()});
        let own = phalanx_yaml::of_value(own).map_err(|error| error.to_string())?;
        Ok(vec![own, cdi::edits(cdi_dirs, &self.cdi_ids)?])
    }
}

pub async fn options(socket: &Path) -> Result<Options, String> {
    let rpc = |channel| async move { DevicePluginClient::new(channel).get_device_plugin_options(Empty {}).await };
    let options = call(socket, rpc).await?;
    Ok(Options { before_starts: options.pre_start_required, preferences: options.get_preferred_allocation_available })
}

/// Passes each device list (device ID to whether it is healthy) to `on_list`, until the plugin ends the stream.
pub async fn follow(socket: &Path, on_list: &mut (dyn FnMut(BTreeMap<String, bool>) + Send)) -> Result<(), String> {
    let mut client = DevicePluginClient::new(grpc::connect(socket).await?);
    let mut lists = client.list_and_watch(Empty {}).await.map_err(grpc::describe)?.into_inner();
    while let Some(list) = lists.message().await.map_err(grpc::describe)? {
        on_list(devices(list));
    }
    Ok(())
}

fn devices(list: DeviceList) -> BTreeMap<String, bool> {
    list.devices.into_iter().map(|device| (device.id, device.health == HEALTHY)).collect()
}

/// Returns the `count` devices that the plugin prefers among `available`. They must include `reused`.
pub async fn preferred(
    socket: &Path,
    available: &[String],
    reused: &[String],
    count: usize,
) -> Result<Vec<String>, String> {
    let container = ContainerPreference {
        available_ids: available.to_vec(),
        must_include_ids: reused.to_vec(),
        allocation_size: i32::try_from(count).unwrap_or(i32::MAX),
    };
    let request = PreferredAllocationRequest { container_requests: vec![container] };
    let rpc = |channel| async move { DevicePluginClient::new(channel).get_preferred_allocation(request).await };
    Ok(call(socket, rpc).await?.container_responses.into_iter().flat_map(|container| container.ids).collect())
}

/// Allocates these devices to a container.
pub async fn allocate(socket: &Path, ids: &[String]) -> Result<Given, String> {
    let request = AllocateRequest { container_requests: vec![DeviceIds { ids: ids.to_vec() }] };
    given(call(socket, |channel| async move { DevicePluginClient::new(channel).allocate(request).await }).await?)
}

/// Notifies the plugin that a container with these devices is about to start.
pub async fn before_start(socket: &Path, ids: &[String]) -> Result<(), String> {
    let request = DeviceIds { ids: ids.to_vec() };
    let rpc = |channel| async move { DevicePluginClient::new(channel).pre_start_container(request).await };
    call(socket, rpc).await.map(drop)
}

fn given(response: AllocateResponse) -> Result<Given, String> {
    let container = response.container_responses.into_iter().next();
    let container = container.ok_or("the plugin returned no allocation for the container")?;
    let annotations = container.annotations.iter().filter(|(name, _)| name.starts_with(CDI_ANNOTATION));
    let annotated = annotations.flat_map(|(_, ids)| ids.split(',')).map(|id| id.trim().to_owned());
    let mut cdi_ids: Vec<String> = annotated.chain(container.cdi_devices.into_iter().map(|cdi| cdi.name)).collect();
    // Some plugins name a device in both places.
    cdi_ids.sort();
    cdi_ids.dedup();
    let inside =
        |path: String, source: String, read_only| Inside { path: path.into(), source: source.into(), read_only };
    let devices = container.devices.into_iter().map(|device| inside(device.container_path, device.host_path, false));
    let mounts =
        container.mounts.into_iter().map(|mount| inside(mount.container_path, mount.host_path, mount.read_only));
    Ok(Given { env: container.envs, devices: devices.collect(), mounts: mounts.collect(), cdi_ids })
}

#[cfg(test)]
mod tests {
    use phalanx_api::{write_number, write_part};
    use phalanx_runtime::Isolation;
    use prost::Message;

    use super::*;

    /// Encodes a message of string fields.
    fn message(fields: &[(u32, &str)]) -> Vec<u8> {
        let mut message = Vec::new();
        fields.iter().for_each(|(number, text)| write_part(*number, text.as_bytes(), &mut message));
        message
    }

    #[test]
    fn container_gets_what_the_plugin_allocates() {
        let mut container = Vec::new();
        write_part(1, &message(&[(1, "GPU"), (2, "a")]), &mut container);
        let mut mount = message(&[(1, "/lib/gpu"), (2, "/usr/lib/gpu")]);
        write_number(3, 1, &mut mount);
        write_part(2, &mount, &mut container);
        write_part(3, &message(&[(1, "/dev/gpu"), (2, "/dev/gpu1"), (3, "rw")]), &mut container);
        write_part(4, &message(&[(1, "cdi.k8s.io/gpus"), (2, "v/c=1,v/c=0")]), &mut container);
        write_part(4, &message(&[(1, "example.com/other"), (2, "x")]), &mut container);
        write_part(5, &message(&[(1, "v/c=0")]), &mut container);
        let mut answer = Vec::new();
        write_part(1, &container, &mut answer);

        let mut given = given(AllocateResponse::decode(&*answer).unwrap()).unwrap();
        assert_eq!(given.env, BTreeMap::from([("GPU".to_owned(), "a".to_owned())]));
        assert_eq!(given.cdi_ids, ["v/c=0", "v/c=1"]);
        assert!(given.edits(&[]).unwrap_err().contains("v/c=0"), "no CDI file describes it");
        given.cdi_ids.clear();
        // The value survives a round trip through its stored form.
        let given: Given = serde_json::from_value(serde_json::to_value(&given).unwrap()).unwrap();
        let mut isolation = Isolation::default();
        given.edits(&[]).unwrap().iter().for_each(|edits| edits.apply(&mut isolation, &mut Vec::new()));
        let (mount, device) = (&isolation.mounts[0], &isolation.devices[0]);
        assert_eq!((mount.source.to_str(), mount.destination.to_str()), (Some("/usr/lib/gpu"), Some("/lib/gpu")));
        assert!(mount.read_only);
        assert_eq!((device.source.to_str(), device.path.to_str()), (Some("/dev/gpu1"), Some("/dev/gpu")));
        assert!(super::given(AllocateResponse::default()).is_err());
    }

    #[test]
    fn devices_are_healthy_only_if_the_plugin_reports_so() {
        let mut list = Vec::new();
        for device in [&[(1, "a"), (2, "Healthy")][..], &[(1, "b"), (2, "Unhealthy")], &[(1, "c")]] {
            write_part(1, &message(device), &mut list);
        }
        let found = devices(DeviceList::decode(&*list).unwrap());
        assert_eq!(
            found.into_iter().filter(|(_, is_healthy)| *is_healthy).collect::<Vec<_>>(),
            [("a".to_owned(), true)]
        );
    }
}
