//! The Container Device Interface (CDI): files on this machine that describe what a container needs to use a device.
//!
//! A driver names a device as `vendor.com/class=name`, and the files in [`DIRS`] define it. The machine's administrator
//! owns these files, so they are trusted. `intelRdt` and CDI network devices are not supported.
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use phalanx_runtime::{DeviceNode, Isolation, Mount};

/// The directories of CDI files. The last one takes precedence.
pub const DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];
/// Larger files are ignored.
const FILE_LEN_MAX: u64 = 4 << 20;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    /// `vendor.com/class`.
    kind: String,
    devices: Vec<Device>,
    /// Edits that apply to every device of this file.
    container_edits: Edits,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Device {
    name: String,
    container_edits: Edits,
}

/// Changes to a container's spec.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Edits {
    env: Vec<String>,
    device_nodes: Vec<Node>,
    mounts: Vec<Bind>,
    hooks: Vec<Hook>,
    additional_gids: Vec<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Node {
    path: PathBuf,
    host_path: Option<PathBuf>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Bind {
    host_path: PathBuf,
    container_path: PathBuf,
    options: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct Hook {
    #[serde(skip_serializing)]
    hook_name: String,
    path: PathBuf,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    args: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    env: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    timeout: Option<i64>,
}

impl Edits {
    fn extend(&mut self, more: &Edits) {
        self.env.extend(more.env.iter().cloned());
        self.device_nodes.extend(more.device_nodes.iter().cloned());
        self.mounts.extend(more.mounts.iter().cloned());
        self.hooks.extend(more.hooks.iter().cloned());
        self.additional_gids.extend(&more.additional_gids);
    }

    /// Applies the edits. As CDI specifies, its variables replace those of the image and the pod.
    pub fn apply(&self, isolation: &mut Isolation, env: &mut Vec<(String, String)>) {
        for (name, value) in self.env.iter().filter_map(|line| line.split_once('=')) {
            env.retain(|(known, _)| known != name);
            env.push((name.to_owned(), value.to_owned()));
        }
        let nodes = self.device_nodes.iter().map(|node| DeviceNode {
            source: node.host_path.clone().unwrap_or_else(|| node.path.clone()),
            path: node.path.clone(),
        });
        for node in nodes {
            // Devices may share a node, such as their driver's control device.
            if isolation.devices.iter().all(|known| known.path != node.path) {
                isolation.devices.push(node);
            }
        }
        isolation.mounts.extend(self.mounts.iter().map(|mount| Mount {
            source: mount.host_path.clone(),
            destination: mount.container_path.clone(),
            read_only: mount.options.iter().any(|option| option == "ro"),
            ..Mount::default()
        }));
        isolation.user.groups.extend(&self.additional_gids);
        let mut hooks = isolation.hooks.take().and_then(|hooks| hooks.as_object().cloned()).unwrap_or_default();
        for hook in &self.hooks {
            let list = hooks.entry(hook.hook_name.clone()).or_insert_with(|| Value::Array(Vec::new()));
            if let (Some(list), Ok(hook)) = (list.as_array_mut(), serde_json::to_value(hook)) {
                list.push(hook);
            }
        }
        isolation.hooks = Some(hooks).filter(|hooks: &Map<String, Value>| !hooks.is_empty()).map(Value::Object);
    }
}

fn read(path: &Path) -> Option<Spec> {
    let is_spec = path.extension().is_some_and(|end| end == "json" || end == "yaml" || end == "yml");
    if !is_spec || path.metadata().ok()?.len() > FILE_LEN_MAX {
        return None;
    }
    let (object, _) = phalanx_api::yaml::documents(&phalanx_yaml::file(path).ok()?).ok()?.into_iter().next()?;
    phalanx_yaml::of_value(object).ok()
}

/// Returns the edits for these devices.
///
/// # Errors
/// No CDI file describes one of them.
pub fn edits(dirs: &[PathBuf], ids: &[String]) -> Result<Edits, String> {
    let mut specs = Vec::new();
    for dir in dirs.iter().rev() {
        let mut files: Vec<PathBuf> =
            std::fs::read_dir(dir).into_iter().flatten().flatten().map(|file| file.path()).collect();
        files.sort();
        specs.extend(files.iter().filter_map(|file| read(file)));
    }
    let (mut edits, mut used) = (Edits::default(), Vec::new());
    for id in ids {
        let of = |spec: &Spec| {
            let name = id.strip_prefix(&spec.kind)?.strip_prefix('=')?;
            spec.devices.iter().position(|device| device.name == name)
        };
        let found = specs.iter().enumerate().find_map(|(at, spec)| Some((at, of(spec)?)));
        let (at, device) =
            found.ok_or_else(|| format!("no file in {} describes the CDI device {id}", DIRS.join(" or ")))?;
        edits.extend(&specs[at].devices[device].container_edits);
        if !used.contains(&at) {
            used.push(at);
            edits.extend(&specs[at].container_edits);
        }
    }
    Ok(edits)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPEC: &str = r#"{
        "cdiVersion": "0.6.0", "kind": "example.com/gpu",
        "containerEdits": {"mounts": [{"hostPath": "/usr/lib/gpu", "containerPath": "/lib/gpu", "options": ["ro", "bind"]}]},
        "devices": [
            {"name": "0", "containerEdits": {"env": ["GPU=0", "HOME=/gpu"], "deviceNodes": [{"path": "/dev/gpu0"}],
                "hooks": [{"hookName": "createContainer", "path": "/bin/hook", "args": ["hook", "link"]}]}},
            {"name": "1", "containerEdits": {"deviceNodes": [{"path": "/dev/gpu", "hostPath": "/dev/gpu1"}]}}
        ]
    }"#;

    #[test]
    fn a_container_gets_what_its_devices_need() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("gpu.json"), SPEC).unwrap();
        std::fs::write(dir.path().join("README"), "nothing").unwrap();
        let dirs = [dir.path().to_owned()];
        let both = edits(&dirs, &["example.com/gpu=0".to_owned(), "example.com/gpu=1".to_owned()]).unwrap();
        let (mut isolation, mut env) = (Isolation::default(), vec![("HOME".to_owned(), "/mine".to_owned())]);
        both.apply(&mut isolation, &mut env);
        assert_eq!(env, [("GPU".to_owned(), "0".to_owned()), ("HOME".to_owned(), "/gpu".to_owned())]);
        assert_eq!((isolation.mounts.len(), isolation.mounts[0].read_only), (1, true));
        let nodes: Vec<_> = isolation.devices.iter().map(|of| (of.source.to_str(), of.path.to_str())).collect();
        assert_eq!(nodes, [(Some("/dev/gpu0"), Some("/dev/gpu0")), (Some("/dev/gpu1"), Some("/dev/gpu"))]);
        let hooks = serde_json::json!({"createContainer": [{"path": "/bin/hook", "args": ["hook", "link"]}]});
        assert_eq!(isolation.hooks, Some(hooks));
        both.apply(&mut isolation, &mut env);
        assert_eq!(isolation.devices.len(), 2, "none comes twice");
        assert!(edits(&dirs, &["example.com/gpu=2".to_owned()]).unwrap_err().contains("example.com/gpu=2"));
    }
}
