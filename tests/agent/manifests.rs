//! Static pods, defined by manifest files, with and without a control plane.
use std::fs;

use phalanx_node::{OtherNodes, ShutdownGrace};
use serde_json::json;

use super::{Control, Node, alive, kill};

fn manifest(name: &str, script: &str) -> String {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"terminationGracePeriodSeconds": 1, "containers": [{"name": "c", "image": "i", "command": ["sh", "-c", script]}]},
    })
    .to_string()
}

impl Node {
    fn manifests(&self) -> std::path::PathBuf {
        self.dir.path().join("manifests")
    }

    /// Returns the pid of a static pod, if it is running.
    fn process(&self, pod: &str) -> Option<i32> {
        let running = fs::read_dir(self.containers()).into_iter().flatten().flatten();
        running.filter_map(|entry| entry.file_name().into_string().ok()).find_map(|uid| {
            let attempts = (0..9).rev().find_map(|attempt| self.state(&uid, "c", attempt))?;
            let known = fs::read_to_string(self.dir.path().join("pods").join(format!("{uid}.json"))).ok()?;
            (known.contains(&format!("\"name\":\"{pod}\"")) && alive(attempts.pid)).then_some(attempts.pid)
        })
    }
}

#[tokio::test]
async fn static_pods_run_without_control_plane() {
    let mut node = Node::stopped();
    node.control.cut();
    fs::create_dir(node.manifests()).unwrap();
    fs::write(node.manifests().join("web.yaml"), manifest("web", "exec sleep 1001")).unwrap();
    fs::write(node.manifests().join("broken.yaml"), "kind: [").unwrap();
    node.boot().await;
    let web = node.control.until("it runs", |_| node.process("web-n1")).await;
    node.kill_agent();
    node.boot().await;
    fs::write(node.manifests().join("other.json"), manifest("other", "exec sleep 1002")).unwrap();
    let other = node.control.until("another one runs", |_| node.process("other-n1")).await;
    assert!(alive(web), "adopted");

    // An invalid file is ignored, a changed file replaces the pod, and a removed file stops it.
    fs::write(node.manifests().join("web.yaml"), "apiVersion: v1\nkind: Pod\n").unwrap();
    fs::remove_file(node.manifests().join("other.json")).unwrap();
    node.control.until("the other one has ended", |_| (!alive(other)).then_some(())).await;
    assert!(alive(web));
    fs::write(node.manifests().join("web.yaml"), manifest("web", "exec sleep 1003")).unwrap();
    let changed = node.control.until("it runs again", |_| node.process("web-n1").filter(|pid| *pid != web)).await;
    assert!(!alive(web), "never two of one name");

    kill(changed);
    node.control.until("restarted", |_| node.process("web-n1").filter(|pid| *pid != changed)).await;
    // A control plane that does not know the pod does not stop it.
    let last = node.process("web-n1").unwrap();
    node.control.heal();
    node.control.until("a session", |control| control.node()).await;
    let mistake = format!("{}: document 1, line 1, column ", node.manifests().join("broken.yaml").display());
    let is_told = |control: &Control| {
        let told = control.events("n1", "InvalidManifest");
        told.iter().any(|told| told.starts_with(&mistake)).then_some(())
    };
    node.control.until("the mistake is told", is_told).await;
    node.control.apply("api", "u1", super::sh(super::SLEEP));
    node.control.ready("u1").await;
    assert!(alive(last));
}

#[tokio::test]
async fn static_pod_restarts_after_reboot() {
    let mut node = Node::stopped();
    fs::create_dir(node.manifests()).unwrap();
    fs::write(node.manifests().join("web.yaml"), manifest("web", "exec sleep 1001")).unwrap();
    node.boot().await;
    let before = node.control.until("it runs", |_| node.process("web-n1")).await;
    let grace = ShutdownGrace { total_s: 12, critical_s: 10 };
    let ended = node.agent().shut_down(node.system(), grace, OtherNodes::Exist).await;
    assert_eq!((ended.pods, ended.late, alive(before)), (1, 0, false));
    node.kill_agent();
    node.boot().await;
    node.control.until("it runs again", |_| node.process("web-n1")).await;
}
