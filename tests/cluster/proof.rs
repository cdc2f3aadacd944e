//! Tests `phalanx drill --prove`: what it refuses, what it measures, and that it restores the cluster.

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::support::{Cluster, PHALANX, node_of, text};

const TIMING: &str = "phalanx.dev/not-ready-at-once";

/// Returns a URL that answers while the only server runs. It has a path, and a certificate from a private CA.
fn url(cluster: &Cluster) -> String {
    let kubeconfig = std::fs::read(cluster.dir().join("kubeconfig")).expect("a kubeconfig");
    let kubeconfig: Value = serde_json::from_slice(&kubeconfig).expect("JSON");
    format!("{}/livez", text(&kubeconfig["clusters"][0]["cluster"]["server"]))
}

fn timing(cluster: &Cluster) -> Vec<String> {
    cluster.listed("nodes").iter().map(|node| text(&node["metadata"]["annotations"][TIMING])).collect()
}

fn pid(cluster: &Cluster, node: &str) -> i64 {
    node_of(&cluster.status(), node)["pid"].as_i64().expect("the node runs")
}

fn healthy(nodes: u32) -> Cluster {
    let cluster = Cluster::with_nodes(nodes, 1);
    let url = url(&cluster);
    // The confirmation comes after all other checks.
    cluster
        .wait_for("asked to confirm", || cluster.refused(&["drill", "--prove", &url]).contains("confirm with --yes"));
    cluster
}

#[test]
fn a_refused_proof_changes_nothing() {
    let cluster = healthy(2);
    let url = url(&cluster);
    let before = pid(&cluster, "n1");
    let refuses = |flags: &[&str], cause: &str| {
        let args = [&["drill", "n1", "--prove", url.as_str(), "--yes"][..], flags].concat();
        // On a busy machine, a node that is briefly suspect can be the first cause.
        cluster.wait_for(cause, || cluster.refused(&args).contains(cause));
    };

    refuses(&["--prove", &url.replace("livez", "api/v1/secrets")], "does not answer");

    let other = Cluster::with_nodes(1, 1);
    let kubeconfig = other.dir().join("kubeconfig");
    refuses(&["--kubeconfig", kubeconfig.to_str().expect("UTF-8")], "is not the cluster in");

    cluster.apply(
        "{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: reader}, \
         rules: [{apiGroups: ['*'], resources: ['*'], verbs: [get, list]}]}",
    );
    cluster.must(&["create", "clusterrolebinding", "reader", "--clusterrole=reader", "--user=reader"]);
    refuses(&["--as", "reader"], "cannot patch");

    cluster.must(&["chaos", "kill", "n2"]);
    refuses(&[], "n2 is down");

    assert_eq!(pid(&cluster, "n1"), before);
    assert_eq!(timing(&cluster), ["true", "true"]);
}

#[test]
fn the_outage_of_the_only_server_is_measured_without_waiting_for_its_end() {
    let cluster = healthy(1);
    let before = pid(&cluster, "n1");

    let output = cluster.must(&["drill", "--prove", &url(&cluster), "--yes", "-o", "json"]);
    let report: Value = serde_json::from_str(&output).expect("JSON");

    let measured = &report["proof"]["nodes"][0]["urls"][0];
    assert_eq!((&measured["service"], &measured["recovered"]), (&json!("down"), &json!(false)), "{output}");
    assert!(measured["failed"].as_u64() > Some(0), "{output}");
    assert_ne!(pid(&cluster, "n1"), before);
    assert_eq!(timing(&cluster), ["true"]);
}

#[test]
fn repeated_signals_and_a_closed_pipe_still_restore_the_node_and_the_timing() {
    let cluster = healthy(2);
    cluster.must(&["annotate", "node", "n2", "--overwrite", &format!("{TIMING}=false")]);
    let url = url(&cluster);

    for (signal, code) in [(Signal::SIGINT, 130), (Signal::SIGTERM, 143)] {
        cluster.wait_for("healthy", || cluster.refused(&["drill", "--prove", &url]).contains("confirm with --yes"));
        let before = pid(&cluster, "n1");

        let mut command = Command::new(PHALANX);
        command.args(["drill", "n1", "--prove", &url, "--yes", "--dir"]).arg(cluster.dir());
        let mut drill = command.process_group(0).stderr(Stdio::piped()).spawn().expect("spawned");
        let group = Pid::from_raw(i32::try_from(drill.id()).expect("a pid"));

        let mut lines = BufReader::new(drill.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
        for step in ["sending requests", "starting n1 again"] {
            assert!(lines.any(|line| line.contains(step)), "it never printed {step:?}");
            killpg(group, signal).expect("sent");
        }
        drop(lines);

        assert_eq!(drill.wait().expect("ended").code(), Some(code));
        assert_ne!(pid(&cluster, "n1"), before);
        assert_eq!(timing(&cluster), ["true", "false"]);
    }
}
