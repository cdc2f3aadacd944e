//! Tests with shell script plugins that log their calls. Tests with real plugins are in `tests/hosts`.

use crate::cni::*;
use crate::tests::namespace::Namespace;

/// Behaves according to its file name, and logs its name, command, pod and input.
const PLUGIN: &str = r#"#!/bin/sh
input=$(cat)
name=${0##*/}
previous=no; case "$input" in *prevResult*) previous=yes;; esac
echo "$CNI_COMMAND $name netns=${CNI_NETNS:-none} previous=$previous" >> "${0%/*}/../calls"
[ "$CNI_COMMAND" = GC ] && echo "$input" > "${0%/*}/../collected"
[ "$CNI_COMMAND" = ADD ] || exit 0
case $name in
    first) echo '{"cniVersion": "1.1.0", "ips": [{"address": "10.9.0.7/24"}]}';;
    broken) printf %s '{"code": 11, "msg": "no room", "details": "all\ntaken"}'; exit 1;;
    second) ;;
esac
"#;

struct Site(tempfile::TempDir);

impl Site {
    fn new(plugins: &[&str]) -> Self {
        let site = Self(tempfile::tempdir().unwrap());
        for name in ["bin", "networks"] {
            std::fs::create_dir(site.0.path().join(name)).unwrap();
        }
        for name in ["first", "second", "broken"] {
            // Write it in another process. A concurrent fork of this one would hold the file open, and executing it
            // would fail.
            let mut write = std::process::Command::new("sh");
            write.args(["-c", "printf %s \"$1\" > \"$0\" && chmod 755 \"$0\""]);
            assert!(write.arg(site.0.path().join("bin").join(name)).arg(PLUGIN).status().unwrap().success());
        }
        site.configure(plugins);
        site
    }

    fn configure(&self, plugins: &[&str]) {
        let plugins: Vec<Value> = plugins.iter().map(|kind| json!({"type": kind})).collect();
        let list = json!({"cniVersion": "1.1.0", "name": "net", "plugins": plugins});
        std::fs::write(self.0.path().join("networks/10-net.conflist"), list.to_string()).unwrap();
    }

    /// Each call simulates a new agent.
    fn networks(&self) -> PluginNetworks {
        let dir = |name: &str| self.0.path().join(name);
        let (networks, plugins, records) = (dir("networks"), dir("bin"), dir("records"));
        PluginNetworks::new(PluginConfig { networks, plugins, records, ranges: vec![] })
    }

    /// Takes the calls logged so far.
    fn calls(&self) -> Vec<String> {
        let path = self.0.path().join("calls");
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let _ = std::fs::remove_file(path);
        text.lines().map(str::to_owned).collect()
    }

    fn records(&self) -> usize {
        std::fs::read_dir(self.0.path().join("records")).map_or(0, Iterator::count)
    }
}

fn pod(uid: &str) -> PluginPod {
    let (namespace, name) = ("shop".to_owned(), uid.to_owned());
    PluginPod { uid: uid.to_owned(), namespace, name, host_ports: vec![], ingress_bps: None, egress_bps: None }
}

#[tokio::test]
async fn plugins_run_in_order_and_in_reverse_on_delete() {
    let site = Site::new(&["first", "second"]);
    let attached = site.networks().attach(&pod("a"), Path::new("/ns"), true).await.unwrap();
    assert_eq!(attached.ips, ["10.9.0.7".parse::<IpAddr>().unwrap()]);
    assert_eq!(site.calls(), ["ADD first netns=/ns previous=no", "ADD second netns=/ns previous=yes"]);
    // The next agent checks the network using the record, not the changed configuration.
    site.configure(&["broken"]);
    let attached = site.networks().attach(&pod("a"), Path::new("/ns"), false).await.unwrap();
    assert_eq!((attached.ips.len(), attached.complaint.is_none()), (1, true));
    assert_eq!(site.calls(), ["CHECK first netns=/ns previous=yes", "CHECK second netns=/ns previous=yes"]);
    for _ in 0..2 {
        site.networks().detach("a", Some(Path::new("/ns"))).await.unwrap();
    }
    assert_eq!(site.calls(), ["DEL second netns=/ns previous=yes", "DEL first netns=/ns previous=yes"]);
    assert_eq!(site.records(), 0);
}

#[tokio::test]
async fn failed_plugin_add_is_rolled_back() {
    let site = Site::new(&["first", "broken"]);
    let refused = site.networks().attach(&pod("a"), Path::new("/ns"), true).await.unwrap_err().to_string();
    assert_eq!(refused, "plugin broken of the network \"net\" failed to ADD: no room; all taken");
    assert_eq!(site.calls()[2..], ["DEL broken netns=/ns previous=no", "DEL first netns=/ns previous=no"]);
    assert_eq!(site.records(), 0);
    site.configure(&["second"]);
    let refused = site.networks().attach(&pod("a"), Path::new("/ns"), true).await.unwrap_err();
    assert!(matches!(refused, CniError::NoAddress(_)), "{refused}");
}

#[tokio::test]
async fn crash_leftovers_are_cleaned_up() {
    let site = Site::new(&["first"]);
    for uid in ["known", "gone"] {
        site.networks().attach(&pod(uid), Path::new("/ns"), true).await.unwrap();
    }
    site.calls();
    site.networks().collect(|uid| uid == "known").await;
    assert_eq!(site.calls(), ["DEL first netns=none previous=yes", "GC first netns=none previous=no"]);
    let told: Value = serde_json::from_slice(&std::fs::read(site.0.path().join("collected")).unwrap()).unwrap();
    assert_eq!(told["cni.dev/valid-attachments"], json!([{"containerID": "known", "ifname": "eth0"}]));
    // The pod's sandbox was lost, and with it the namespace.
    site.networks().attach(&pod("known"), Path::new("/new"), true).await.unwrap();
    assert_eq!(site.calls(), ["DEL first netns=none previous=yes", "ADD first netns=/new previous=no"]);
}

#[tokio::test]
async fn leftovers_of_a_removed_agent_are_cleaned_up_with_its_own_plugins() {
    let site = Site::new(&["first", "second"]);
    for uid in ["a", "b"] {
        site.networks().attach(&pod(uid), Path::new("/ns"), true).await.unwrap();
    }
    site.calls();
    // The configuration has changed since.
    site.configure(&["first"]);
    let records = site.0.path().join("records");
    forget(&records).await.unwrap();
    let mut calls = site.calls();
    calls.sort();
    let [first, second] = ["DEL first netns=none previous=yes", "DEL second netns=none previous=yes"];
    assert_eq!(calls, [first, first, second, second]);
    assert_eq!(site.records(), 0);

    // A failed teardown is reported, and its record is kept.
    site.networks().attach(&pod("a"), Path::new("/ns"), true).await.unwrap();
    std::fs::remove_file(site.0.path().join("bin/first")).unwrap();
    let refused = forget(&records).await.unwrap_err().to_string();
    assert!(refused.starts_with("plugin first of the network \"net\" failed to DEL: cannot run "), "{refused}");
    assert_eq!(site.records(), 1);
}

#[tokio::test]
async fn a_pod_is_reattached_if_its_new_sandbox_has_no_interface() {
    let Some(namespace) = Namespace::new() else { return };
    let site = Site::new(&["first"]);
    site.networks().attach(&pod("a"), Path::new("/ns"), true).await.unwrap();
    site.calls();
    let path = namespace.path();
    let attach = async || site.networks().attach(&pod("a"), Path::new(&path), false).await.unwrap();
    attach().await;
    let made = format!("ADD first netns={path} previous=no");
    assert_eq!(site.calls(), ["DEL first netns=none previous=yes", made.as_str()]);
    namespace.ip("link add eth0 type veth peer name other");
    attach().await;
    assert_eq!(site.calls(), [format!("CHECK first netns={path} previous=yes")]);
}
