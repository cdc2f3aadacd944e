//! A node's configuration file, and `phalanx doctor`. `install` needs a machine of its own.

use std::io::{BufRead, BufReader};
use std::net::UdpSocket;
use std::process::{Command, Stdio};

use serde_json::Value;

use super::support::{Cluster, PHALANX};

#[test]
fn a_node_starts_from_a_configuration_file_and_doctor_reaches_it() {
    let place = tempfile::tempdir().expect("a directory");
    let config = place.path().join("config.yaml");
    let server = || {
        let mut command = Command::new(PHALANX);
        command.args(["server", "--name", "typed", "--config"]).arg(&config);
        command
    };
    std::fs::write(&config, "runtme: process\n").expect("written");
    let refused = server().output().expect("run");
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("config.yaml: runtme: unknown setting; did you mean runtime?"), "{said}");

    let settings = "dir: state\nname: stored\nruntime: process\nkubelet-port: off\ningress-ports: off\n";
    std::fs::write(&config, settings).expect("written");
    let mut node = server().stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("spawned");
    let mut ready = String::new();
    let _ = BufReader::new(node.stdout.take().expect("piped")).read_line(&mut ready);
    let token = Command::new(PHALANX).args(["token", "create", "--dir"]).arg(place.path().join("state")).output();
    let token = token.map(|token| String::from_utf8_lossy(&token.stdout).into_owned()).unwrap_or_default();
    let taken = UdpSocket::bind("127.0.0.1:0").expect("a port");
    let listen = taken.local_addr().expect("an address").to_string();
    let doctor = ["doctor", "agent", "--runtime", "process", "--listen", &listen, "--join", token.trim(), "-o", "json"];
    let checked = Cluster::empty().run(&doctor);
    node.kill().expect("killed");
    node.wait().expect("ended");

    assert!(ready.contains(r#""name":"typed""#), "{ready}");
    let report: Value = serde_json::from_slice(&checked.stdout).expect("JSON");
    let findings = report["findings"].as_array().expect("findings");
    let has = |check: &str, level: &str| findings.iter().any(|one| one["check"] == check && one["level"] == level);
    assert!(has("peers", "ok") && has("ports", "failed") && !has("clock", "skipped"), "{report:#}");
    assert_eq!(checked.status.code(), Some(1));
}
