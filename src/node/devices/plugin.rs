//! The words between a node and device plugins (`v1beta1.DevicePlugin`), the interface by which most devices reach pods.
//!
//! Says nothing of who gets which device: that is [`super::pool`]'s. What a plugin says is a stranger's, and what cannot be read is an error.
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::cdi::{self, Edits};
use super::driver::{call, fields, listen, number_in, text};
use phalanx_api::{write_number, write_part};

/// What plugins call themselves in the directory where all kinds of them register, and the words that are spoken here.
pub const KIND: &str = "DevicePlugin";
pub const VERSION: &str = "v1beta1";
const SERVICE: &str = "v1beta1.DevicePlugin";
const HEALTHY: &str = "Healthy";
/// Annotations by which a plugin names CDI devices to runtimes, with commas between them. Nobody here reads others.
const CDI_ANNOTATION: &str = "cdi.k8s.io/";

/// What a plugin wants to be asked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// `PreStartContainer`, before each start of a container.
    pub before_starts: bool,
    /// `GetPreferredAllocation`.
    pub preferences: bool,
}

/// What a container gets with its devices. It is kept, so that it starts anew with the same.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Given {
    /// Counts more than the image's environment, and less than the pod's.
    pub env: BTreeMap<String, String>,
    devices: Vec<Inside>,
    mounts: Vec<Inside>,
    cdi_ids: Vec<String>,
}

/// Something of the machine.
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
    /// Nothing on this machine says what one of its CDI devices is.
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

fn method(name: &str) -> String {
    format!("{SERVICE}/{name}")
}

pub async fn options(socket: &Path) -> Result<Options, String> {
    let answer = call(socket, &method("GetDevicePluginOptions"), &[]).await?;
    Ok(Options { before_starts: number_in(&answer, 1)? != 0, preferences: number_in(&answer, 2)? != 0 })
}

/// Hears of a plugin's devices, each time of all, with whether they are well. Ends with the plugin.
pub async fn follow(socket: &Path, hear: &mut (dyn FnMut(BTreeMap<String, bool>) + Send)) -> Result<(), String> {
    let mut each = |list: Vec<u8>| match devices(&list) {
        Ok(devices) => hear(devices),
        Err(why) => tracing::warn!(socket = %socket.display(), %why, "a list of devices is left out"),
    };
    listen(socket, &method("ListAndWatch"), &mut each).await
}

fn devices(list: &[u8]) -> Result<BTreeMap<String, bool>, String> {
    let mut devices = BTreeMap::new();
    for (_, device) in fields(list)?.into_iter().filter(|(number, _)| *number == 1) {
        let (mut id, mut is_healthy) = (String::new(), false);
        for (number, value) in fields(device)? {
            match number {
                1 => id = text(value)?,
                2 => is_healthy = value == HEALTHY.as_bytes(),
                _ => {}
            }
        }
        devices.insert(id, is_healthy);
    }
    Ok(devices)
}

/// A message about some devices of one container.
fn of_container(parts: &[(u32, &[String])], more: &[u8]) -> Vec<u8> {
    let (mut container, mut message) = (Vec::new(), Vec::new());
    for (number, ids) in parts {
        ids.iter().for_each(|id| write_part(*number, id.as_bytes(), &mut container));
    }
    container.extend_from_slice(more);
    write_part(1, &container, &mut message);
    message
}

/// Which `count` of the `available` devices the plugin would take, `reused` among them.
pub async fn preferred(
    socket: &Path,
    available: &[String],
    reused: &[String],
    count: usize,
) -> Result<Vec<String>, String> {
    let mut size = Vec::new();
    write_number(3, count as u64, &mut size);
    let message = of_container(&[(1, available), (2, reused)], &size);
    let answer = call(socket, &method("GetPreferredAllocation"), &message).await?;
    let mut ids = Vec::new();
    for (_, container) in fields(&answer)?.into_iter().filter(|(number, _)| *number == 1) {
        for (_, id) in fields(container)?.into_iter().filter(|(number, _)| *number == 1) {
            ids.push(text(id)?);
        }
    }
    Ok(ids)
}

/// Has the plugin give these devices to a container.
pub async fn allocate(socket: &Path, ids: &[String]) -> Result<Given, String> {
    given(&call(socket, &method("Allocate"), &of_container(&[(1, ids)], &[])).await?)
}

/// Tells the plugin that a container with these devices is about to start.
pub async fn before_start(socket: &Path, ids: &[String]) -> Result<(), String> {
    let mut message = Vec::new();
    ids.iter().for_each(|id| write_part(1, id.as_bytes(), &mut message));
    call(socket, &method("PreStartContainer"), &message).await.map(drop)
}

fn given(answer: &[u8]) -> Result<Given, String> {
    let answer = fields(answer)?;
    let container = answer.iter().find(|(number, _)| *number == 1);
    let (_, container) = container.ok_or("the plugin says nothing of the container")?;
    let mut given = Given::default();
    for (number, value) in fields(container)? {
        match number {
            1 => {
                let (name, value) = pair(value)?;
                given.env.insert(name, value);
            }
            2 => given.mounts.push(inside(value)?),
            // What the container may do with it is not looked at: it may read and write.
            3 => given.devices.push(inside(value)?),
            4 => {
                let (name, value) = pair(value)?;
                if name.starts_with(CDI_ANNOTATION) {
                    given.cdi_ids.extend(value.split(',').map(|id| id.trim().to_owned()));
                }
            }
            5 => given.cdi_ids.push(pair(value)?.0),
            _ => {}
        }
    }
    // Some plugins name them in both ways.
    given.cdi_ids.sort();
    given.cdi_ids.dedup();
    Ok(given)
}

/// The first two fields, both text.
fn pair(message: &[u8]) -> Result<(String, String), String> {
    let mut pair = (String::new(), String::new());
    for (number, value) in fields(message)? {
        match number {
            1 => pair.0 = text(value)?,
            2 => pair.1 = text(value)?,
            _ => {}
        }
    }
    Ok(pair)
}

fn inside(message: &[u8]) -> Result<Inside, String> {
    let (path, source) = pair(message)?;
    Ok(Inside { path: path.into(), source: source.into(), read_only: number_in(message, 3)? != 0 })
}

#[cfg(test)]
mod tests {
    use phalanx_runtime::Isolation;

    use super::*;

    /// A message of texts.
    fn message(fields: &[(u32, &str)]) -> Vec<u8> {
        let mut message = Vec::new();
        fields.iter().for_each(|(number, text)| write_part(*number, text.as_bytes(), &mut message));
        message
    }

    #[test]
    fn what_a_plugin_gives_a_container_is_what_it_gets() {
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

        let mut given = given(&answer).unwrap();
        assert_eq!(given.env, BTreeMap::from([("GPU".to_owned(), "a".to_owned())]));
        assert_eq!(given.cdi_ids, ["v/c=0", "v/c=1"]);
        assert!(given.edits(&[]).unwrap_err().contains("v/c=0"), "nobody describes it");
        given.cdi_ids.clear();
        // What is kept on disk means the same.
        let given: Given = serde_json::from_value(serde_json::to_value(&given).unwrap()).unwrap();
        let mut isolation = Isolation::default();
        given.edits(&[]).unwrap().iter().for_each(|edits| edits.apply(&mut isolation, &mut Vec::new()));
        let (mount, device) = (&isolation.mounts[0], &isolation.devices[0]);
        assert_eq!((mount.source.to_str(), mount.destination.to_str()), (Some("/usr/lib/gpu"), Some("/lib/gpu")));
        assert!(mount.read_only);
        assert_eq!((device.source.to_str(), device.path.to_str()), (Some("/dev/gpu1"), Some("/dev/gpu")));
        assert!(super::given(&[]).is_err());
    }

    #[test]
    fn devices_are_well_only_if_the_plugin_says_so() {
        let mut list = Vec::new();
        for device in [&[(1, "a"), (2, "Healthy")][..], &[(1, "b"), (2, "Unhealthy")], &[(1, "c")]] {
            write_part(1, &message(device), &mut list);
        }
        let found = devices(&list).unwrap();
        assert_eq!(
            found.into_iter().filter(|(_, is_healthy)| *is_healthy).collect::<Vec<_>>(),
            [("a".to_owned(), true)]
        );
    }
}
