//! What a driver of volumes is asked on its node: the service `Node` of the Container Storage Interface, version 1.
//!
//! Each call can be repeated. Pure but for the calls themselves, which go the way of those to drivers of devices.
use std::collections::BTreeMap;
use std::path::Path;

use crate::devices::driver::{call, fields, number_in, text};
use phalanx_agent_api::storage::StorageDriver;
use phalanx_api::{write_number, write_part};

const SERVICE: &str = "csi.v1.Node";

/// Texts by name, as volumes and secrets have them.
pub type Texts = BTreeMap<String, String>;

/// What a driver can do on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Able {
    /// A volume is mounted for the node first, and from there for its pods.
    pub stages: bool,
    pub expands: bool,
    /// It tells apart whether one pod of the node writes, or several.
    pub counts_writers: bool,
    /// It gives files to a group itself.
    pub gives_group: bool,
}

impl Able {
    fn of(answer: &[u8]) -> Result<Able, String> {
        let mut able = Able::default();
        for (_, capability) in fields(answer)?.into_iter().filter(|(number, _)| *number == 1) {
            for (_, rpc) in fields(capability)?.into_iter().filter(|(number, _)| *number == 1) {
                match number_in(rpc, 1)? {
                    1 => able.stages = true,
                    3 => able.expands = true,
                    5 => able.counts_writers = true,
                    6 => able.gives_group = true,
                    _ => {}
                }
            }
        }
        Ok(able)
    }
}

/// What a driver is told of a volume whenever it does something with it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Told {
    pub handle: String,
    /// How it will be used.
    pub capability: Vec<u8>,
    pub publish_context: Texts,
    pub context: Texts,
}

/// How a volume will be used. `mode`: a number of the interface's, see [`access_mode`].
pub fn capability(fs_type: &str, options: &[String], group: Option<u32>, mode: u64) -> Vec<u8> {
    let (mut mount, mut access, mut message) = (Vec::new(), Vec::new(), Vec::new());
    write_part(1, fs_type.as_bytes(), &mut mount);
    options.iter().for_each(|option| write_part(2, option.as_bytes(), &mut mount));
    if let Some(group) = group {
        write_part(3, group.to_string().as_bytes(), &mut mount);
    }
    write_number(1, mode, &mut access);
    write_part(2, &mount, &mut message);
    write_part(3, &access, &mut message);
    message
}

/// The same of a volume that is a block device.
pub fn capability_of_device(mode: u64) -> Vec<u8> {
    let (mut access, mut message) = (Vec::new(), Vec::new());
    write_number(1, mode, &mut access);
    write_part(1, &[], &mut message);
    write_part(3, &access, &mut message);
    message
}

/// The number of an access mode of Kubernetes.
pub fn access_mode(mode: &str, able: Able) -> u64 {
    match (mode, able.counts_writers) {
        ("ReadOnlyMany", _) => 3,
        ("ReadWriteMany", _) => 5,
        ("ReadWriteOncePod", true) => 6,
        (_, true) => 7,
        (_, false) => 1,
    }
}

fn put_texts(number: u32, texts: &Texts, message: &mut Vec<u8>) {
    for (key, value) in texts {
        let mut entry = Vec::new();
        write_part(1, key.as_bytes(), &mut entry);
        write_part(2, value.as_bytes(), &mut entry);
        write_part(number, &entry, message);
    }
}

fn put_path(number: u32, path: &Path, message: &mut Vec<u8>) {
    write_part(number, path.as_os_str().as_encoded_bytes(), message);
}

async fn ask(socket: &Path, method: &str, message: &[u8]) -> Result<Vec<u8>, String> {
    call(socket, &format!("{SERVICE}/{method}"), message).await
}

/// What a driver says of this node.
pub async fn info(socket: &Path, name: &str) -> Result<StorageDriver, String> {
    node_info(&ask(socket, "NodeGetInfo", &[]).await?, name)
}

fn node_info(answer: &[u8], name: &str) -> Result<StorageDriver, String> {
    let volumes_max = i32::try_from(number_in(answer, 2)?).unwrap_or(0);
    let mut driver = StorageDriver { name: name.to_owned(), volumes_max, ..StorageDriver::default() };
    for (number, value) in fields(answer)? {
        match number {
            1 => driver.node_id = text(value)?,
            3 => {
                for (_, segment) in fields(value)?.into_iter().filter(|(number, _)| *number == 1) {
                    let entry = fields(segment)?;
                    let part = |wanted: u32| entry.iter().find(|(number, _)| *number == wanted).map(|(_, part)| *part);
                    driver.topology.insert(text(part(1).unwrap_or_default())?, text(part(2).unwrap_or_default())?);
                }
            }
            _ => {}
        }
    }
    match driver.node_id.is_empty() {
        true => Err("it has no name for this node".to_owned()),
        false => Ok(driver),
    }
}

pub async fn able(socket: &Path) -> Result<Able, String> {
    Able::of(&ask(socket, "NodeGetCapabilities", &[]).await?)
}

/// Has a volume mounted for the node.
pub async fn stage(socket: &Path, told: &Told, staging: &Path, secrets: &Texts) -> Result<(), String> {
    let mut message = Vec::new();
    write_part(1, told.handle.as_bytes(), &mut message);
    put_texts(2, &told.publish_context, &mut message);
    put_path(3, staging, &mut message);
    write_part(4, &told.capability, &mut message);
    put_texts(5, secrets, &mut message);
    put_texts(6, &told.context, &mut message);
    ask(socket, "NodeStageVolume", &message).await.map(drop)
}

/// Has a volume mounted for a pod. `staging`: where it is mounted for the node, if it is.
pub async fn publish(
    socket: &Path,
    told: &Told,
    staging: Option<&Path>,
    target: &Path,
    read_only: bool,
    secrets: &Texts,
) -> Result<(), String> {
    let mut message = Vec::new();
    write_part(1, told.handle.as_bytes(), &mut message);
    put_texts(2, &told.publish_context, &mut message);
    if let Some(staging) = staging {
        put_path(3, staging, &mut message);
    }
    put_path(4, target, &mut message);
    write_part(5, &told.capability, &mut message);
    write_number(6, read_only.into(), &mut message);
    put_texts(7, secrets, &mut message);
    put_texts(8, &told.context, &mut message);
    ask(socket, "NodePublishVolume", &message).await.map(drop)
}

/// Has the file system of a mounted volume grow.
pub async fn expand(
    socket: &Path,
    told: &Told,
    staging: Option<&Path>,
    target: &Path,
    bytes: u64,
    secrets: &Texts,
) -> Result<(), String> {
    let (mut range, mut message) = (Vec::new(), Vec::new());
    write_number(1, bytes, &mut range);
    write_part(1, told.handle.as_bytes(), &mut message);
    put_path(2, target, &mut message);
    write_part(3, &range, &mut message);
    if let Some(staging) = staging {
        put_path(4, staging, &mut message);
    }
    write_part(5, &told.capability, &mut message);
    put_texts(6, secrets, &mut message);
    ask(socket, "NodeExpandVolume", &message).await.map(drop)
}

pub async fn unpublish(socket: &Path, handle: &str, target: &Path) -> Result<(), String> {
    undo(socket, "NodeUnpublishVolume", handle, target).await
}

pub async fn unstage(socket: &Path, handle: &str, staging: &Path) -> Result<(), String> {
    undo(socket, "NodeUnstageVolume", handle, staging).await
}

async fn undo(socket: &Path, method: &str, handle: &str, path: &Path) -> Result<(), String> {
    let mut message = Vec::new();
    write_part(1, handle.as_bytes(), &mut message);
    put_path(2, path, &mut message);
    ask(socket, method, &message).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_driver_says_of_the_node_is_read() {
        let (mut segment, mut topology, mut answer) = (Vec::new(), Vec::new(), Vec::new());
        write_part(1, b"zone", &mut segment);
        write_part(2, b"a", &mut segment);
        write_part(1, &segment, &mut topology);
        write_part(1, b"i-1", &mut answer);
        write_number(2, 25, &mut answer);
        write_part(3, &topology, &mut answer);
        let found = node_info(&answer, "disks.example.com").unwrap();
        assert_eq!((&*found.node_id, found.volumes_max, &*found.topology["zone"]), ("i-1", 25, "a"));
        assert!(node_info(&[], "disks.example.com").is_err());
    }

    #[test]
    fn modes_are_those_that_a_driver_knows() {
        let (mut rpc, mut capability, mut answer) = (Vec::new(), Vec::new(), Vec::new());
        write_number(1, 5, &mut rpc);
        write_part(1, &rpc, &mut capability);
        write_part(1, &capability, &mut answer);
        let able = Able::of(&answer).unwrap();
        assert_eq!(able, Able { counts_writers: true, ..Able::default() });
        let modes = ["ReadWriteOnce", "ReadOnlyMany", "ReadWriteMany", "ReadWriteOncePod"];
        assert_eq!(modes.map(|mode| access_mode(mode, Able::default())), [1, 3, 5, 1]);
        assert_eq!(modes.map(|mode| access_mode(mode, able)), [7, 3, 5, 6]);
    }
}
