//! Client for the `Node` service of the Container Storage Interface, version 1. Every call is idempotent.
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use crate::grpc::call_with_timeout;
use crate::grpc::generated::csi::node_client::NodeClient;
use crate::grpc::generated::csi::volume_capability::AccessType;
use crate::grpc::generated::csi::{
    AccessMode, CapacityRange, Empty, ExpandRequest, Mode, MountVolume, NodeCapabilities, NodeInfo, PublishRequest,
    RpcType, StageRequest, UnmountRequest, VolumeCapability,
};
use phalanx_agent_api::storage::StorageDriver;

/// The kubelet's timeout for a CSI call, which may have to format or check a disk.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The type of volume contexts and secrets.
pub type StringMap = BTreeMap<String, String>;

/// The node capabilities of a driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// A volume is first mounted once for the node, and from there for each pod.
    pub stages: bool,
    pub expands: bool,
    /// The driver distinguishes a single writer on the node from several.
    pub counts_writers: bool,
    /// The driver applies the pod's `fsGroup` itself.
    pub applies_group: bool,
}

impl Capabilities {
    fn of(response: &NodeCapabilities) -> Self {
        let has = |wanted| response.capabilities.iter().filter_map(|one| one.rpc).any(|rpc| rpc.r#type() == wanted);
        Self {
            stages: has(RpcType::StageUnstageVolume),
            expands: has(RpcType::ExpandVolume),
            counts_writers: has(RpcType::SingleNodeMultiWriter),
            applies_group: has(RpcType::VolumeMountGroup),
        }
    }
}

/// The parameters that the calls for one volume share.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VolumeParams {
    pub handle: String,
    pub capability: VolumeCapability,
    pub publish_context: StringMap,
    pub context: StringMap,
}

/// The capability of a volume that is mounted as a file system.
pub fn mount_capability(fs_type: &str, options: &[String], group: Option<u32>, mode: Mode) -> VolumeCapability {
    let mount = MountVolume {
        fs_type: fs_type.to_owned(),
        mount_flags: options.to_vec(),
        volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
    };
    VolumeCapability {
        access_type: Some(AccessType::Mount(mount)),
        access_mode: Some(AccessMode { mode: mode.into() }),
    }
}

/// The capability of a raw block volume.
pub fn block_capability(mode: Mode) -> VolumeCapability {
    VolumeCapability {
        access_type: Some(AccessType::Block(Empty {})),
        access_mode: Some(AccessMode { mode: mode.into() }),
    }
}

/// Maps a Kubernetes access mode to the CSI mode that the driver supports.
pub fn access_mode(mode: &str, capabilities: Capabilities) -> Mode {
    match (mode, capabilities.counts_writers) {
        ("ReadOnlyMany", _) => Mode::MultiNodeReaderOnly,
        ("ReadWriteMany", _) => Mode::MultiNodeMultiWriter,
        ("ReadWriteOncePod", true) => Mode::SingleNodeSingleWriter,
        (_, true) => Mode::SingleNodeMultiWriter,
        (_, false) => Mode::SingleNodeWriter,
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Returns the driver's ID, volume limit and topology for this node.
pub async fn info(socket: &Path, name: &str) -> Result<StorageDriver, String> {
    node_info(
        call_with_timeout(
            TIMEOUT,
            socket,
            |channel| async move { NodeClient::new(channel).node_get_info(Empty {}).await },
        )
        .await?,
        name,
    )
}

fn node_info(info: NodeInfo, name: &str) -> Result<StorageDriver, String> {
    if info.node_id.is_empty() {
        return Err("the driver returned an empty node ID".to_owned());
    }
    Ok(StorageDriver {
        name: name.to_owned(),
        node_id: info.node_id,
        volumes_max: i32::try_from(info.max_volumes_per_node.max(0)).unwrap_or(0),
        topology: info.accessible_topology.unwrap_or_default().segments,
    })
}

pub async fn capabilities(socket: &Path) -> Result<Capabilities, String> {
    let rpc = |channel| async move { NodeClient::new(channel).node_get_capabilities(Empty {}).await };
    Ok(Capabilities::of(&call_with_timeout(TIMEOUT, socket, rpc).await?))
}

/// Mounts a volume once for the node.
pub async fn stage(socket: &Path, volume: &VolumeParams, staging: &Path, secrets: &StringMap) -> Result<(), String> {
    let request = StageRequest {
        volume_id: volume.handle.clone(),
        publish_context: volume.publish_context.clone(),
        staging_target_path: text(staging),
        volume_capability: Some(volume.capability.clone()),
        secrets: secrets.clone(),
        volume_context: volume.context.clone(),
    };
    call_with_timeout(
        TIMEOUT,
        socket,
        |channel| async move { NodeClient::new(channel).node_stage_volume(request).await },
    )
    .await
    .map(drop)
}

/// Mounts a volume for a pod. `staging` is set if the volume is staged.
pub async fn publish(
    socket: &Path,
    volume: &VolumeParams,
    staging: Option<&Path>,
    target: &Path,
    read_only: bool,
    secrets: &StringMap,
) -> Result<(), String> {
    let request = PublishRequest {
        volume_id: volume.handle.clone(),
        publish_context: volume.publish_context.clone(),
        staging_target_path: staging.map(text).unwrap_or_default(),
        target_path: text(target),
        volume_capability: Some(volume.capability.clone()),
        readonly: read_only,
        secrets: secrets.clone(),
        volume_context: volume.context.clone(),
    };
    call_with_timeout(
        TIMEOUT,
        socket,
        |channel| async move { NodeClient::new(channel).node_publish_volume(request).await },
    )
    .await
    .map(drop)
}

/// Grows the file system of a mounted volume to `bytes`.
pub async fn expand(
    socket: &Path,
    volume: &VolumeParams,
    staging: Option<&Path>,
    target: &Path,
    bytes: u64,
    secrets: &StringMap,
) -> Result<(), String> {
    let request = ExpandRequest {
        volume_id: volume.handle.clone(),
        volume_path: text(target),
        capacity_range: Some(CapacityRange { required_bytes: i64::try_from(bytes).unwrap_or(i64::MAX) }),
        staging_target_path: staging.map(text).unwrap_or_default(),
        volume_capability: Some(volume.capability.clone()),
        secrets: secrets.clone(),
    };
    call_with_timeout(
        TIMEOUT,
        socket,
        |channel| async move { NodeClient::new(channel).node_expand_volume(request).await },
    )
    .await
    .map(drop)
}

pub async fn unpublish(socket: &Path, handle: &str, target: &Path) -> Result<(), String> {
    let request = UnmountRequest { volume_id: handle.to_owned(), path: text(target) };
    call_with_timeout(TIMEOUT, socket, |channel| async move {
        NodeClient::new(channel).node_unpublish_volume(request).await
    })
    .await
    .map(drop)
}

pub async fn unstage(socket: &Path, handle: &str, staging: &Path) -> Result<(), String> {
    let request = UnmountRequest { volume_id: handle.to_owned(), path: text(staging) };
    call_with_timeout(
        TIMEOUT,
        socket,
        |channel| async move { NodeClient::new(channel).node_unstage_volume(request).await },
    )
    .await
    .map(drop)
}

#[cfg(test)]
mod tests {
    use phalanx_api::{write_number, write_part};
    use prost::Message;

    use super::*;
    use crate::grpc::tests::{OK, exchange, message};

    #[tokio::test]
    async fn requests_use_the_field_numbers_of_the_specification() {
        let map = |key: &str| StringMap::from([(key.to_owned(), "v".to_owned())]);
        let entry = |key: &str| message(&[(1, key.as_bytes()), (2, b"v")]);
        let capability = mount_capability("ext4", &["noatime".to_owned()], Some(7), Mode::MultiNodeMultiWriter);
        let volume = VolumeParams { handle: "h".into(), capability, publish_context: map("p"), context: map("c") };
        let capability = message(&[(2, &message(&[(1, b"ext4"), (2, b"noatime"), (3, b"7")])), (3, &[0x08, 5])]);
        let (staging, target, secrets) = (Path::new("/s"), Path::new("/t"), map("s"));

        let (result, path, request) = exchange(&[], OK, async |at| stage(at, &volume, staging, &secrets).await).await;
        assert_eq!((result, &*path), (Ok(()), "/csi.v1.Node/NodeStageVolume"));
        let tail = message(&[(4, &capability), (5, &entry("s")), (6, &entry("c"))]);
        assert_eq!(request, [message(&[(1, b"h"), (2, &entry("p")), (3, b"/s")]), tail].concat());

        let client = async |at: &Path| publish(at, &volume, Some(staging), target, true, &secrets).await;
        let mut expected = message(&[(1, b"h"), (2, &entry("p")), (3, b"/s"), (4, b"/t"), (5, &capability)]);
        write_number(6, 1, &mut expected);
        expected.extend(message(&[(7, &entry("s")), (8, &entry("c"))]));
        assert_eq!(exchange(&[], OK, client).await.2, expected);

        let client = async |at: &Path| expand(at, &volume, Some(staging), target, 9, &secrets).await;
        let expected =
            message(&[(1, b"h"), (2, b"/t"), (3, &[0x08, 9]), (4, b"/s"), (5, &capability), (6, &entry("s"))]);
        assert_eq!(exchange(&[], OK, client).await.2, expected);

        let request = exchange(&[], OK, async |at| unstage(at, "h", staging).await).await.2;
        assert_eq!(request, message(&[(1, b"h"), (2, b"/s")]));
    }

    #[test]
    fn driver_node_info_is_parsed() {
        let (mut segment, mut topology, mut answer) = (Vec::new(), Vec::new(), Vec::new());
        write_part(1, b"zone", &mut segment);
        write_part(2, b"a", &mut segment);
        write_part(1, &segment, &mut topology);
        write_part(1, b"i-1", &mut answer);
        write_number(2, 25, &mut answer);
        write_part(3, &topology, &mut answer);
        let found = node_info(NodeInfo::decode(&*answer).unwrap(), "disks.example.com").unwrap();
        assert_eq!((&*found.node_id, found.volumes_max, &*found.topology["zone"]), ("i-1", 25, "a"));
        assert!(node_info(NodeInfo::default(), "disks.example.com").is_err());
    }

    #[test]
    fn access_modes_map_to_those_the_driver_supports() {
        let (mut rpc, mut capability, mut answer) = (Vec::new(), Vec::new(), Vec::new());
        write_number(1, 5, &mut rpc);
        write_part(1, &rpc, &mut capability);
        write_part(1, &capability, &mut answer);
        let capabilities = Capabilities::of(&NodeCapabilities::decode(&*answer).unwrap());
        assert_eq!(capabilities, Capabilities { counts_writers: true, ..Capabilities::default() });
        let modes = ["ReadWriteOnce", "ReadOnlyMany", "ReadWriteMany", "ReadWriteOncePod"];
        assert_eq!(modes.map(|mode| access_mode(mode, Capabilities::default()) as i32), [1, 3, 5, 1]);
        assert_eq!(modes.map(|mode| access_mode(mode, capabilities) as i32), [7, 3, 5, 6]);
    }
}
