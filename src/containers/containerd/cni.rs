//! The pod network as containerd sees it: this binary acts as a CNI plugin that returns the address chosen by the
//! agent.
//!
//! ```text
//! agent: sandbox with the annotation ADDRESS ──> containerd: a network namespace ──ADD──> plugin: "eth0 has ADDRESS"
//! agent: interface, routes and loopback in that namespace (`network::pods`, as for any pod) ──> containers start
//! ```
//! The agent creates and repairs the interface in the same way for every runtime, and no container starts before that.
//! The plugin therefore needs neither a running agent nor its own state. DEL does nothing, because a pod's interface is
//! removed with its namespace. The plugin rejects sandboxes that do not belong to Phalanx.
use std::io::{Read, Write};
use std::net::IpAddr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_cri::v1::StatusRequest;
use phalanx_runtime::RuntimeError;
use phalanx_sys::files::{Survives, replace};
use serde_json::{Value, json};

use super::service::{ANSWER_TIMEOUT, Service, ask};

/// The sandbox annotation with the pod's address.
pub const ADDRESS: &str = "phalanx.dev/address";
/// The CNI capability through which containerd passes a sandbox's annotations to a plugin.
const ANNOTATIONS: &str = "io.kubernetes.cri.pod-annotations";
/// The names of this plugin and of the loopback plugin, which containerd calls first for every namespace.
const PLUGIN: &str = "phalanx-cni";
const LOOPBACK: &str = "loopback";
/// The name sorts first, because containerd uses the first configuration file.
const NETWORK_FILE: &str = "00-phalanx.conflist";
const COMMAND: &str = "CNI_COMMAND";
const VERSION: &str = "1.0.0";
const VERSIONS: [&str; 3] = ["0.3.1", "0.4.0", VERSION];
/// The size limit for a network configuration.
const CONFIG_BYTES_MAX: u64 = 1 << 20;
/// How long containerd may take to load a new configuration.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// If this process was started as a CNI plugin, handles the request and does not return. See
/// [`run_shim_if_invoked`](phalanx_runtime::shim::run_shim_if_invoked).
pub(crate) fn run_if_invoked() {
    let name =
        std::env::args_os().next().map(PathBuf::from).and_then(|path| path.file_name()?.to_str().map(str::to_owned));
    let Some(command) = std::env::var(COMMAND).ok().filter(|_| matches!(name.as_deref(), Some(PLUGIN | LOOPBACK)))
    else {
        return;
    };
    let mut text = String::new();
    let _ = std::io::stdin().take(CONFIG_BYTES_MAX).read_to_string(&mut text);
    let config = serde_json::from_str(&text).unwrap_or_default();
    let variable = |name: &str| std::env::var(name).unwrap_or_default();
    let (answer, done) = match answer(&command, &config, &variable("CNI_IFNAME"), &variable("CNI_NETNS")) {
        Ok(answer) => (answer, true),
        Err(why) => (json!({"cniVersion": version(&config), "code": 100, "msg": why}), false),
    };
    if !answer.is_null() {
        let _ = std::io::stdout().write_all(answer.to_string().as_bytes());
    }
    std::process::exit(i32::from(!done));
}

fn version(config: &Value) -> &str {
    config["cniVersion"].as_str().unwrap_or(VERSION)
}

/// Returns the plugin's result. `Null` means no output.
fn answer(command: &str, config: &Value, interface: &str, namespace: &str) -> Result<Value, String> {
    match command {
        "VERSION" => Ok(json!({"cniVersion": VERSION, "supportedVersions": VERSIONS})),
        "DEL" | "CHECK" | "GC" | "STATUS" => Ok(Value::Null),
        "ADD" => {
            let address: IpAddr = if config["type"] == LOOPBACK {
                [127, 0, 0, 1].into()
            } else {
                let given = &config["runtimeConfig"][ANNOTATIONS][ADDRESS];
                let missing = "the sandbox does not belong to Phalanx, and this network serves only Phalanx pods";
                given.as_str().and_then(|text| text.parse().ok()).ok_or(missing)?
            };
            let bits = match address {
                IpAddr::V4(of) if of.is_loopback() => 8,
                IpAddr::V4(_) => 32,
                IpAddr::V6(_) => 128,
            };
            let mut ip = json!({"interface": 0, "address": format!("{address}/{bits}")});
            if version(config).starts_with("0.") {
                ip["version"] = if address.is_ipv4() { "4" } else { "6" }.into();
            }
            Ok(json!({
                "cniVersion": version(config),
                "interfaces": [{"name": interface, "sandbox": namespace}],
                "ips": [ip],
                "dns": {},
            }))
        }
        other => Err(format!("{other:?} is not a CNI command")),
    }
}

/// Returns containerd's CNI configuration directory and plugin directory.
fn directories(config: &Value) -> Option<(PathBuf, PathBuf)> {
    let cni = &config["cni"];
    let path = |of: &Value| of.as_str().filter(|path| !path.is_empty()).map(PathBuf::from);
    // containerd 2.1 accepts several plugin directories.
    let plugins = path(&cni["binDir"]).or_else(|| path(&cni["binDirs"][0]))?;
    Some((path(&cni["confDir"])?, plugins))
}

/// Installs the plugin, a link to `program`, and its network configuration for containerd. Idempotent.
pub async fn install(service: &Service, program: &Path) -> Result<(), RuntimeError> {
    let status = async || {
        let answer = service.runtime().status(ask(StatusRequest { verbose: true }, ANSWER_TIMEOUT)).await;
        Ok::<_, RuntimeError>(answer.map_err(service.failed("get containerd's settings"))?.into_inner())
    };
    let info = status().await?.info;
    let config: Value = info.get("config").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    let unknown = || RuntimeError::Start("containerd does not report its CNI plugin directory".to_owned());
    let (networks, plugins) = directories(&config).ok_or_else(unknown)?;
    for dir in [&networks, &plugins] {
        std::fs::create_dir_all(dir).map_err(RuntimeError::io("cannot create", dir))?;
    }
    link(program, &plugins.join(PLUGIN))?;
    let loopback = plugins.join(LOOPBACK);
    // An existing loopback plugin works just as well.
    if std::fs::symlink_metadata(&loopback).is_err() || std::fs::read_link(&loopback).is_ok_and(|to| !to.exists()) {
        link(program, &loopback)?;
    }
    let network = json!({
        "cniVersion": VERSION,
        "name": "phalanx",
        "plugins": [{"type": PLUGIN, "capabilities": {ANNOTATIONS: true}}],
    });
    let (file, text) = (networks.join(NETWORK_FILE), network.to_string());
    if std::fs::read_to_string(&file).ok().as_ref() != Some(&text) {
        // Replace the file atomically, because containerd reloads it on every change.
        let written = replace(&file, text.as_bytes(), 0o644, Survives::Process).map_err(|error| error.source);
        written.map_err(RuntimeError::io("cannot write", &file))?;
    }
    let seen = async {
        loop {
            let conditions = status().await?.status.unwrap_or_default().conditions;
            if conditions.iter().any(|of| of.r#type == "NetworkReady" && of.status) {
                return Ok::<_, RuntimeError>(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let late = |_| RuntimeError::Start(format!("containerd did not load the network in {}", file.display()));
    tokio::time::timeout(RELOAD_TIMEOUT, seen).await.map_err(late)?
}

fn link(program: &Path, at: &Path) -> Result<(), RuntimeError> {
    if std::fs::read_link(at).is_ok_and(|to| to == program) {
        return Ok(());
    }
    // Agents that share a containerd may do this concurrently.
    let new = at.with_extension(format!("new-{}", std::process::id()));
    let _ = std::fs::remove_file(&new);
    let linked = symlink(program, &new).and_then(|()| std::fs::rename(&new, at));
    linked.map_err(RuntimeError::io("cannot link the CNI plugin at", at))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(config: Value) -> Result<Value, String> {
        answer("ADD", &config, "eth0", "/run/netns/a")
    }

    #[test]
    fn a_sandbox_has_the_address_that_its_agent_chose() {
        let config =
            json!({"cniVersion": "1.0.0", "type": PLUGIN, "runtimeConfig": {ANNOTATIONS: {ADDRESS: "10.244.1.7"}}});
        let made = add(config.clone()).unwrap();
        assert_eq!(made["ips"], json!([{"interface": 0, "address": "10.244.1.7/32"}]));
        assert_eq!(made["interfaces"], json!([{"name": "eth0", "sandbox": "/run/netns/a"}]));
        assert_eq!(answer("DEL", &config, "eth0", ""), Ok(Value::Null));
        assert!(answer("VERSION", &Value::Null, "", "").unwrap()["supportedVersions"].is_array());
    }

    #[test]
    fn the_loopback_result_uses_the_format_of_the_requested_cni_version() {
        let made = add(json!({"cniVersion": "0.3.1", "type": LOOPBACK})).unwrap();
        assert_eq!(made["ips"], json!([{"interface": 0, "address": "127.0.0.1/8", "version": "4"}]));
    }

    #[test]
    fn requests_not_belonging_to_phalanx_are_rejected() {
        assert!(add(json!({"type": PLUGIN})).unwrap_err().contains("does not belong to Phalanx"));
        assert!(add(json!({"type": PLUGIN, "runtimeConfig": {ANNOTATIONS: {ADDRESS: "ten"}}})).is_err());
        assert!(answer("MAKE", &Value::Null, "", "").is_err());
    }

    #[test]
    fn the_plugin_directory_is_read_from_containerd_as_a_string_or_a_list() {
        let both = Some((PathBuf::from("/etc/cni"), PathBuf::from("/opt/cni")));
        assert_eq!(directories(&json!({"cni": {"confDir": "/etc/cni", "binDir": "/opt/cni"}})), both);
        assert_eq!(directories(&json!({"cni": {"confDir": "/etc/cni", "binDirs": ["/opt/cni", "/b"]}})), both);
        assert_eq!(directories(&json!({})), None);
    }
}
