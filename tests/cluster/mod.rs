//! Tests the guarantees of `phalanx up` on real multi-process clusters, with real `kill -9`.
//!
//! Each test starts its own cluster.

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use phalanx_launcher::processes;
use phalanx_local::admin::{self, AdminRequest};
use phalanx_local::layout::NodeDir;

use phalanx_security::{ClientIdentity, Kubeconfig, render_kubeconfig};
use serde_json::{Value, json};

mod acme;
mod check;
mod demo;
mod embedded_member;
mod formats;
mod images;
mod into_containers;
mod life_cycle;
mod machine;
mod open_files;
mod permissions;
mod pods;
mod proof;
mod rootless;
mod services;
mod supervision;
pub mod support;

use crate::ask::connect;
use support::{Cluster, PHALANX, is_ready, left_in, node_of, processes_in, state, text};

/// The longest that an unresponsive node may delay a command on a busy machine. A command that waited for the node
/// would take a minute.
const HELD_UP_MAX: Duration = Duration::from_secs(30);

/// Keeps a node's process frozen until dropped, even if the test panics.
struct Frozen {
    pid: i32,
    start_ticks: u64,
}

fn pid_of(cluster: &Cluster, node: &str) -> i32 {
    let pid = node_of(&cluster.status(), node)["pid"].as_i64().and_then(|pid| i32::try_from(pid).ok());
    pid.expect("it runs")
}

impl Frozen {
    fn new(cluster: &Cluster, node: &str) -> Self {
        let pid = pid_of(cluster, node);
        let start_ticks = processes::process(pid).expect("it runs").start_ticks;
        kill(Pid::from_raw(pid), Signal::SIGSTOP).expect("frozen");
        Self { pid, start_ticks }
    }

    fn is_there(&self) -> bool {
        processes::process(self.pid).is_some_and(|p| p.start_ticks == self.start_ticks)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        if self.is_there() {
            let _ = kill(Pid::from_raw(self.pid), Signal::SIGCONT);
        }
    }
}

/// Runs a command that a frozen node must not delay.
fn at_once(cluster: &Cluster, args: &[&str]) -> Output {
    let begun = Instant::now();
    let output = cluster.run(args);
    assert!(begun.elapsed() < HELD_UP_MAX, "{args:?} took {:?}", begun.elapsed());
    output
}

#[test]
fn killed_node_and_leader_are_detected_and_rejoin() {
    let cluster = Cluster::up(5, 3);
    let first = cluster.all_ready()["leader"].as_str().expect("a leader").to_owned();

    cluster.must(&["chaos", "kill", "n5"]);
    cluster.until("n5 lost", |s| state(s, "n5") == "Lost");

    cluster.must(&["chaos", "kill", &first]);
    cluster.until("a new leader", |s| s["leader"].as_str().is_some_and(|l| l != first));
    cluster.until("the old leader lost", |s| state(s, &first) == "Lost");
    // The new leader knows which nodes were lost under the old leader.
    assert_eq!(state(&cluster.status(), "n5"), "Lost");

    cluster.must(&["chaos", "start", "n5"]);
    cluster.must(&["chaos", "start", &first]);
    // The leader is not checked, because a busy machine may trigger another election.
    cluster.all_ready();
    cluster.until("a leader", |s| s["leader"].is_string());
}

#[test]
fn partitioned_node_is_lost_and_fenced_until_healed() {
    let cluster = &Cluster::up(4, 3);
    cluster.all_ready();
    cluster.must(&["chaos", "partition", "n4"]);
    let fenced = |s: &Value| s["nodes"].as_array().is_some_and(|n| n.iter().any(|n| n["fenced"] == true));
    let status = cluster.until("n4 lost and fenced", |s| state(s, "n4") == "Lost" && fenced(s));
    assert_eq!(
        (&node_of(&status, "n4")["cutOff"], &node_of(&status, "n1")["cutOff"]),
        (&Value::Bool(true), &Value::Bool(false))
    );
    cluster.must(&["chaos", "heal", "n4"]);
    cluster.all_ready();
    cluster.until("nobody fenced", |s| !fenced(s));
}

#[test]
fn a_leader_cut_off_is_replaced_by_the_majority() {
    let cluster = &Cluster::up(4, 3);
    let first = cluster.all_ready()["leader"].as_str().expect("a leader").to_owned();
    cluster.must(&["chaos", "partition", &first]);
    cluster.until("a new leader", |s| s["leader"].as_str().is_some_and(|l| l != first) && state(s, &first) == "Lost");
    // The command must not ask the partitioned server, which would report a missing majority.
    let refused = cluster.refused(&["server", "promote", &first]);
    assert!(refused.contains(&format!("{first} is not running")), "{refused}");
    cluster.must(&["chaos", "heal", &first]);
    cluster.all_ready();
}

#[test]
fn removed_members_are_rejected_when_they_return() {
    let cluster = &Cluster::up(4, 3);
    cluster.all_ready();
    assert!(cluster.refused(&["node", "remove", "n4"]).contains("n4 is alive"));
    for (node, role) in [("n4", "agent"), ("n3", "server")] {
        cluster.must(&["chaos", "kill", node]);
        cluster.until("lost", |s| state(s, node) == "Lost");
        cluster.must(&["node", "remove", node]);
        let left = cluster.status();
        assert!(left["nodes"].as_array().is_some_and(|nodes| nodes.iter().all(|n| n["name"] != node)), "{left:#}");

        let dir = cluster.dir().join("nodes").join(node);
        let mut back = Command::new("timeout");
        back.args(["60", PHALANX, role, "--name", node, "--runtime", "process", "--dir"]).arg(dir);
        let back = back.output().expect("run");
        let said = String::from_utf8_lossy(&back.stderr);
        let told = said.lines().filter(|line| line.starts_with(&format!("error: {node} was removed from the cluster")));
        assert_eq!((back.status.code(), told.count()), (Some(1), 1), "{said}");
    }
    // Two servers are left, and both are needed.
    assert!(cluster.refused(&["node", "remove", "n2"]).contains("n2 is alive"));
    cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: after}}");
}

#[test]
fn a_stopped_cluster_resumes_with_its_members() {
    let cluster = &Cluster::up(4, 3);
    cluster.all_ready();
    cluster.must(&["config", "set-context", "annas", "--user", "anna"]);
    cluster.must(&["down"]);
    assert_eq!(left_in(cluster.dir()), Vec::<String>::new());
    // The existing directory takes precedence over the flags.
    cluster.must(&["up", "--detach", "--nodes", "1"]);
    let contexts = cluster.must(&["config", "get-contexts"]);
    assert!(contexts.contains("annas"), "what people have written into the kubeconfig stays: {contexts}");
    let status = cluster.all_ready();
    assert_eq!(status["nodes"].as_array().map(Vec::len), Some(4));
    assert!(status["nodes"].as_array().is_some_and(|n| n.iter().all(|n| n["incarnation"] == 2)));
}

#[test]
fn frozen_server_blocks_no_command_and_shows_in_status() {
    let cluster = &Cluster::with_nodes(3, 3);
    let frozen = cluster.all_ready()["leader"].as_str().expect("a leader").to_owned();
    cluster.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: one, annotations: {{phalanx.dev/exclusive: 'true'}}}}, spec: {{nodeName: {frozen}, \
         containers: [{{name: c, image: x, command: [sleep, '999']}}]}}}}"
    ));
    let runs = || cluster.running().contains_key(&frozen);
    cluster.wait_for("its exclusive pod runs", runs);
    let process = Frozen::new(cluster, &frozen);
    // A replacement may soon run elsewhere. The frozen agent can neither stop this pod nor release its lock.
    cluster.wait_for("its exclusive pod has ended", || !runs());
    assert!(process.is_there());

    let table = at_once(cluster, &["status"]);
    assert_eq!(table.status.code(), Some(1), "the exit status says so");
    let table = String::from_utf8_lossy(&table.stdout).into_owned();
    assert!(table.contains(",NotAnswering") && table.contains(&format!("{frozen} does not respond")), "{table}");
    let status = cluster.until("a new leader", |s| s["leader"].as_str().is_some_and(|l| l != frozen));
    let silent = |node: &&Value| node["answers"] == false;
    assert_eq!(status["nodes"].as_array().expect("nodes").iter().filter(silent).count(), 1, "{status:#}");

    let tree = at_once(cluster, &["tree", "-o", "json"]);
    let tree: Value = serde_json::from_slice(&tree.stdout).expect("JSON");
    for node in tree["nodes"].as_array().expect("nodes") {
        let shown = node["actors"].as_array().is_some_and(|actors| !actors.is_empty());
        assert_eq!(shown, node["node"] != frozen.as_str(), "{}: {}", node["node"], node["error"]);
    }
    assert!(at_once(cluster, &["token", "create"]).status.success());
    // The other servers take over connections to the frozen server's socket on the shared address.
    for _ in 0..6 {
        let listed = at_once(cluster, &["get", "nodes"]);
        assert!(listed.status.success(), "{}", String::from_utf8_lossy(&listed.stderr));
    }
    let refused = at_once(cluster, &["chaos", "delay", &frozen]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("did not answer: no response within 1 s"));

    // A frozen node is resumed so that it can shut down, both when it is stopped alone and when the cluster is stopped.
    cluster.must(&["chaos", "stop", &frozen]);
    assert!(!process.is_there());
    cluster.until("lost", |s| state(s, &frozen) == "Lost");
    cluster.must(&["chaos", "start", &frozen]);
    cluster.all_ready();
    let _process = Frozen::new(cluster, &frozen);
    cluster.must(&["down"]);
    assert_eq!(left_in(cluster.dir()), Vec::<String>::new());
}

#[test]
fn servers_are_restarted_one_after_the_other_and_no_request_fails() {
    let cluster = &Cluster::up(3, 3);
    cluster.all_ready();
    let (kubeconfig, over) = (cluster.dir().join("kubeconfig"), Arc::new(AtomicBool::new(false)));
    let ends = Arc::clone(&over);
    // Like kubectl, this client uses the address that all servers share. It never retries.
    let client = std::thread::spawn(move || {
        let runtime = tokio::runtime::Runtime::new().expect("runtime");
        runtime.block_on(async {
            let kept = connect(&kubeconfig).await.expect("a client");
            let (mut asked, mut failed) = (0, Vec::new());
            while !ends.load(Ordering::SeqCst) {
                let new = connect(&kubeconfig).await.expect("a client");
                for (connection, client) in [("kept", &kept), ("new", &new)] {
                    asked += 1;
                    let map = json!({"metadata": {"name": format!("made-{asked}")}}).to_string();
                    let request = axum::http::Request::post("/api/v1/namespaces/default/configmaps")
                        .header("content-type", "application/json")
                        .body(map.into_bytes())
                        .expect("a request");
                    if let Err(error) = client.request::<Value>(request).await {
                        failed.push(format!("{asked} over a {connection} connection: {error:?}"));
                    }
                }
            }
            (asked, failed)
        })
    });
    for node in ["n1", "n2", "n3"] {
        let pid = pid_of(cluster, node);
        kill(Pid::from_raw(pid), Signal::SIGTERM).expect("asked to stop");
        cluster.wait_for("stopped", || processes::process(pid).is_none());
        cluster.must(&["chaos", "start", node]);
        cluster.all_ready();
    }
    over.store(true, Ordering::SeqCst);
    let (asked, failed) = client.join().expect("ended");
    assert!(failed.is_empty(), "{} of {asked}: {failed:#?}", failed.len());
    let made =
        cluster.listed("configmaps").iter().filter(|map| text(&map["metadata"]["name"]).starts_with("made-")).count();
    assert_eq!(made, asked, "each was made once");
}

#[test]
fn open_requests_fail_over_when_server_is_killed() {
    let cluster = &Cluster::up(3, 3);
    cluster.all_ready();
    let make = |name: &str| {
        let metadata = format!("{{name: {name}, labels: {{seen: here}}}}");
        cluster.apply(&format!("{{apiVersion: v1, kind: ConfigMap, metadata: {metadata}}}"));
    };
    let start = |args: &[&str]| {
        let mut command = Command::new(PHALANX);
        command.args(args).arg("--dir").arg(cluster.dir()).stdout(Stdio::piped()).spawn().expect("spawned")
    };
    make("early");
    let mut waits = start(&["wait", "configmap/late", "--for=create", "--timeout=60s"]);
    let mut watches = start(&["get", "configmaps", "-l", "seen=here", "-o", "name", "-w"]);
    let mut seen = BufReader::new(watches.stdout.take().expect("stdout")).lines().map(|line| line.expect("UTF-8"));
    assert_eq!(seen.next().as_deref(), Some("configmap/early"));
    // Commands try n1 first.
    cluster.must(&["chaos", "kill", "n1"]);
    make("late");
    // No event is duplicated or missed.
    assert_eq!(seen.next().as_deref(), Some("configmap/late"));
    assert!(waits.wait().expect("ended").success());
    watches.kill().expect("killed");
    watches.wait().expect("reaped");
}

#[test]
fn clients_get_clear_error_without_a_leader() {
    let cluster = &Cluster::up(3, 3);
    cluster.all_ready();
    for node in ["n2", "n3"] {
        cluster.must(&["chaos", "kill", node]);
    }
    let mut get = Command::new(PHALANX);
    get.args(["get", "configmaps", "--dir"]).arg(cluster.dir()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut get = get.spawn().expect("spawned");
    let mut said = BufReader::new(get.stderr.take().expect("stderr")).lines().map(|line| line.expect("UTF-8"));
    assert!(said.any(|line| line.starts_with("no leader: 1 of 3 servers is responding")), "it says nothing of that");
    get.kill().expect("killed");
    get.wait().expect("reaped");
    // A client of the shared address, such as kubectl, gets the same error. The first response arrives long after the
    // last server has noticed the loss.
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let refused_after = |path: &str| {
        let begun = Instant::now();
        let answer = runtime.block_on(async {
            let client = connect(&cluster.dir().join("kubeconfig")).await.expect("a client");
            let request = axum::http::Request::get(path).body(Vec::new()).expect("a request");
            client.request_text(request).await
        });
        match answer {
            Err(phalanx::kube::Error::Api(status)) => {
                let says_why = status.message.contains("one needs more than half of the servers");
                assert!(status.code == 503 && says_why, "{path}: {status:?}");
            }
            other => panic!("{path}: {other:?}"),
        }
        begun.elapsed()
    };
    let path = "/api/v1/namespaces/default";
    refused_after(path);
    refused_after("/readyz");
    // Each request would take five seconds if the server still waited for a leader.
    cluster.wait_for("a refusal without a long look", || refused_after(path) < Duration::from_secs(3));
    for node in ["n2", "n3"] {
        cluster.must(&["chaos", "start", node]);
    }
    cluster.all_ready();
}

#[test]
fn up_recovers_from_killed_first_start() {
    let cluster = Cluster::empty();
    let up = ["up", "--detach", "--runtime", "process", "--nodes", "2", "--servers", "2", "--dir"];
    let mut command = Command::new(PHALANX);
    let mut begun = command.args(up).arg(cluster.dir()).stderr(Stdio::null()).spawn().expect("spawned");
    cluster.wait_for("the first node joined by the second", || cluster.dir().join("nodes/n2/pki/node.crt").exists());
    begun.kill().expect("killed");
    begun.wait().expect("reaped");
    assert!(!processes_in(cluster.dir()).is_empty(), "its nodes run on");

    cluster.must(&["up", "--detach", "--runtime", "process", "--nodes", "3", "--servers", "1"]);
    assert_eq!(cluster.all_ready()["nodes"].as_array().map(Vec::len), Some(3));
}

#[test]
fn a_server_without_its_store_is_refused_and_the_others_go_on() {
    let cluster = Cluster::up(3, 3);
    cluster.all_ready();
    cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: kept}}");
    cluster.must(&["down"]);
    let store = cluster.dir().join("nodes/n2/store");
    std::fs::rename(&store, cluster.dir().join("aside")).expect("moved");
    for args in [&["up", "--detach"][..], &["chaos", "start", "n2"]] {
        let refused = cluster.refused(args);
        assert!(refused.contains("node n2 did not start: ") && refused.contains("is damaged"), "{refused}");
        assert!(refused.contains("replace it, see `phalanx node remove --help`"), "{refused}");
        assert_eq!(refused.contains("`phalanx chaos start NODE`"), args[0] == "up", "{refused}");
    }
    // Follow the advice in the error message.
    cluster.must(&["chaos", "start", "n1"]);
    cluster.must(&["chaos", "start", "n3"]);
    cluster.wait_for("what was acknowledged", || cluster.run(&["get", "configmap", "kept"]).status.success());

    // A wiped server cannot reclaim its Raft membership, with or without its name.
    let wiped = cluster.dir().join("wiped");
    let token = cluster.must(&["token", "create", "--role", "server"]);
    let mut again = Command::new(PHALANX);
    again.args(["server", "--runtime", "process", "--name", "n2", "--join", token.trim(), "--dir"]).arg(&wiped);
    let said = again.output().expect("run");
    assert_eq!(said.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&said.stderr).contains("a node named n2 is a member already"));
    std::fs::remove_dir_all(cluster.dir().join("nodes/n2")).expect("removed");
    cluster.must(&["down"]);
    let refused = cluster.refused(&["up", "--detach"]);
    assert!(refused.contains("nodes/n2 no longer holds the node n2, whose name cannot be reused"), "{refused}");
}

#[test]
fn a_server_that_was_killed_while_it_joined_gets_its_vote_at_its_next_start() {
    let cluster = Cluster::up(1, 1);
    let first = cluster.dir().join("nodes/n1");
    let token = cluster.must(&["token", "create", "--role", "server"]);
    // A partitioned server still accepts joins over HTTPS, but cannot add a Raft member.
    cluster.must(&["chaos", "partition", "n1"]);
    let dir = cluster.dir().join("nodes/late");
    let server = || {
        let mut command = Command::new(PHALANX);
        command.args(["server", "--runtime", "process", "--name", "late", "--dir"]).arg(&dir).stderr(Stdio::null());
        command
    };
    let mut late = server().args(["--join", token.trim()]).spawn().expect("spawned");
    cluster.wait_for("let in", || dir.join("node.json").exists());
    late.kill().expect("killed");
    late.wait().expect("reaped");
    cluster.must(&["chaos", "heal", "n1"]);

    let mut late = server().stdout(Stdio::null()).spawn().expect("spawned");
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    cluster.wait_for("two voters", || {
        let status = runtime.block_on(admin::call(&NodeDir(first.clone()), &AdminRequest::Status));
        status.is_ok_and(|status| status["store"]["voters"] == 2)
    });
    a_server_from_elsewhere_that_leads_speaks_for_all(&cluster, "late");
    late.kill().expect("killed");
    late.wait().expect("reaped");
}

fn a_server_from_elsewhere_that_leads_speaks_for_all(cluster: &Cluster, server: &str) {
    // This leaves no other server that can become leader.
    cluster.wait_for("n1 without a vote", || cluster.run(&["server", "demote", "n1"]).status.success());
    let status = cluster.until("led from elsewhere", |s| s["leader"] == server && state(s, "n1") == "Ready");
    assert_eq!(status["elsewhere"][0]["name"], server, "{status:#}");
    assert!(status["advice"].to_string().contains("give n1 a vote"), "{status:#}");
}

#[test]
fn server_killed_during_bootstrap_resumes_its_cluster() {
    let cluster = Cluster::empty();
    let dir = cluster.dir().join("nodes/one");
    let start = || {
        let mut command = Command::new(PHALANX);
        command.args(["server", "--runtime", "process", "--name", "one", "--dir"]).arg(&dir);
        // Nothing may depend on writing the log, which fails here for lack of space.
        let full = std::fs::File::options().write(true).open("/dev/full").expect("Linux has it");
        command.stdout(Stdio::null()).stderr(full).spawn().expect("spawned")
    };
    let end = |mut server: std::process::Child| {
        server.kill().expect("killed");
        server.wait().expect("reaped");
    };
    let begun = start();
    cluster.wait_for("on disk who it is", || dir.join("node.json").exists());
    end(begun);
    let server = start();
    let listed = || {
        let mut command = Command::new(PHALANX);
        command.args(["get", "namespace", "default", "--kubeconfig"]).arg(dir.join("kubeconfig"));
        command.output().expect("run").status.success()
    };
    cluster.wait_for("served", listed);
    end(server);
}

#[test]
fn commands_prefer_running_server_in_former_up_directory() {
    let cluster = Cluster::up(1, 1);
    let remark = || String::from_utf8_lossy(&cluster.run(&["token", "create"]).stderr).into_owned();
    assert_eq!(remark(), "", "all of its nodes are on this machine");
    cluster.must(&["down"]);
    let mut server = Command::new(PHALANX);
    server.args(["server", "--runtime", "process", "--name", "alone", "--dir"]).arg(cluster.dir());
    let mut server = server.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("spawned");
    cluster.wait_for("a token of its own", || cluster.run(&["token", "create"]).status.success());
    assert!(remark().starts_with("This token works only on this machine"), "{}", remark());
    let shown = || String::from_utf8_lossy(&cluster.run(&["status"]).stdout).into_owned();
    cluster.wait_for("its status", || shown().contains("alone"));
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let (dir, stop) = (NodeDir(cluster.dir().into()), AdminRequest::Stop { pods: true, returns: false });
    runtime.block_on(admin::call(&dir, &stop)).expect("asked to stop");
    assert!(server.wait().expect("ended").success());
    assert!(shown().contains("Stopped"), "what `up` has made is still there: {}", shown());
}

#[test]
fn a_cluster_that_lost_all_its_servers_is_restored_and_runs_its_pods_again() {
    let cluster = Cluster::with_nodes(1, 1);
    cluster.apply(
        "{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {selector: {matchLabels: {app: web}}, template: \
         {metadata: {labels: {app: web}}, spec: {terminationGracePeriodSeconds: 1, containers: [{name: c, image: x, command: [sleep, '999']}]}}}}",
    );
    cluster.settled(1);
    let (file, dir) = (cluster.dir().join("backup"), cluster.dir().join("nodes/n1"));
    let passphrase = cluster.dir().join("passphrase");
    phalanx_security::write_secret(&passphrase, b"hush").expect("written");
    let key = format!("--passphrase-file={}", passphrase.display());
    cluster.must(&["backup", file.to_str().expect("UTF-8"), &key]);
    cluster.must(&["chaos", "kill", "n1"]);
    std::fs::remove_dir_all(&dir).expect("lost");

    let run = |args: &[&str]| Command::new(PHALANX).args(args).arg("--dir").arg(&dir).output().expect("run");
    let restored = run(&["restore", file.to_str().expect("UTF-8"), &key]);
    assert!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
    let mut server = Command::new(PHALANX);
    // Avoid evictions, however full this machine's disk is.
    server.args(["server", "--eviction-hard", "memory.available<1Mi", "--runtime", "process", "--name", "n1", "--dir"]);
    let mut server = server.arg(&dir).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("spawned");
    let mut line = String::new();
    let out = server.stdout.take().expect("stdout");
    std::io::BufRead::read_line(&mut std::io::BufReader::new(out), &mut line).expect("ready");
    assert!(line.contains("\"ready\":true"), "{line}");

    cluster.wait_for("read", || run(&["get", "deployment", "web"]).status.success());
    cluster.wait_for("written", || run(&["create", "configmap", "after", "--from-literal=a=b"]).status.success());
    cluster.wait_for("its pod runs", || {
        let pods: Value = serde_json::from_slice(&run(&["get", "pods", "-o", "json"]).stdout).unwrap_or_default();
        let pods = pods["items"].as_array().cloned().unwrap_or_default();
        let running = cluster.running().remove("n1").unwrap_or_default();
        let runs = |pod: &Value| is_ready(pod) && running.contains(&text(&pod["metadata"]["uid"]));
        pods.len() == 1 && runs(&pods[0])
    });
    let (runtime, stop) =
        (tokio::runtime::Runtime::new().expect("runtime"), AdminRequest::Stop { pods: true, returns: false });
    runtime.block_on(admin::call(&NodeDir(dir), &stop)).expect("asked to stop");
    assert!(server.wait().expect("ended").success());
}

#[test]
fn a_node_that_is_only_an_object_is_not_waited_for() {
    let cluster = Cluster::with_nodes(1, 1);
    cluster.apply("{apiVersion: v1, kind: Node, metadata: {name: ghost}}");
    cluster.apply(
        "{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {nodeName: ghost, containers: [{name: c, image: x}]}}",
    );

    for path in ["/phalanx/v1/ports/default/pods/web", "/api/v1/nodes/ghost/proxy/stats/summary"] {
        let refused = cluster.refused(&["get", "--raw", path]);
        assert!(refused.contains("node ghost is not a member of the cluster"), "{path}: {refused}");
    }
    cluster.must(&["get", "--raw", "/api/v1/nodes/n1/proxy/stats/summary"]);
}

#[test]
fn the_tree_shows_the_actors_of_every_node() {
    let cluster = &Cluster::up(2, 1);
    let paths = |node: usize| -> Vec<String> {
        let tree: Value = serde_json::from_str(&cluster.must(&["tree", "-o", "json"])).expect("JSON");
        let actors = tree["nodes"][node]["actors"].as_array().expect("actors");
        actors.iter().filter_map(|a| a["path"].as_str().map(str::to_owned)).collect()
    };
    // A node's actor starts with the node's first lease.
    cluster.wait_for("both nodes in the tree", || paths(0).iter().any(|p| p.ends_with("control/nodes/n2")));
    let (server, agent) = (paths(0), paths(1));
    for both in ["member", "member/membership", "agent", "agent/pods", "agent/sync"] {
        assert!(server.iter().any(|p| p == both) && agent.iter().any(|p| p == both), "{both}: {server:?} {agent:?}");
    }
    for control in ["scheduler", "controllers/deployments", "nodes/n1", "nodes/n2"] {
        let path = format!("member/leadership/control/{control}");
        assert!(server.contains(&path), "{path}: {server:?}");
    }
    assert!(!agent.iter().any(|p| p.starts_with("member/leadership")), "{agent:?}");
    assert!(cluster.must(&["tree", "member/leadership"]).contains("leadership"));
}

#[test]
fn a_machine_joins_with_a_token_and_a_false_one_is_refused() {
    let cluster = &Cluster::up(1, 1);
    let token = cluster.must(&["token", "create"]);
    let dir = cluster.dir().join("nodes").join("late");
    let mut agent = Command::new(PHALANX);
    agent.args(["agent", "--runtime", "process", "--name", "late", "--dir"]).arg(&dir);

    let attempt = |join: &str| {
        let mut command = Command::new(PHALANX);
        command.args(["agent", "--runtime", "process", "--name", "late", "--join", join, "--dir"]).arg(&dir);
        let output = command.output().expect("run");
        assert_eq!(output.status.code(), Some(1));
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        said.lines().find(|l| l.starts_with("error: ")).map(str::to_owned).unwrap_or(said)
    };
    assert!(attempt("phx1.nonsense").contains("the join token is not valid"));
    let mut parts = phalanx_security::JoinToken::parse(&token).expect("a token");
    parts.secret = "0".repeat(48);
    assert!(attempt(&parts.render()).contains("the cluster does not know this join token"));
    parts.ca_sha256 = "0".repeat(64);
    assert!(attempt(&parts.render()).contains("belongs to another cluster than the join token"));

    let mut child = agent.args(["--join", token.trim()]).stdout(std::process::Stdio::piped()).spawn().expect("spawned");
    let mut line = String::new();
    let out = child.stdout.take().expect("stdout");
    std::io::BufRead::read_line(&mut std::io::BufReader::new(out), &mut line).expect("ready");
    let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id()).expect("pid"));
    let ended = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM);
    let status = child.wait().expect("ended");
    assert!(line.contains("\"ready\":true"), "{line}");
    assert_eq!(ended, Ok(()));
    assert!(status.success(), "it stops in order: {status}");
}

#[test]
fn worker_certificate_grants_only_what_its_pods_need() {
    let cluster = &Cluster::up(2, 1);
    cluster.all_ready();
    let read = |path: &str| std::fs::read_to_string(cluster.dir().join(path)).expect("a file of the cluster");
    let admin: Value = serde_json::from_str(&read("kubeconfig")).expect("JSON");
    let pki = |file: &str| read(&format!("nodes/n2/pki/{file}"));
    let worker = render_kubeconfig(&Kubeconfig {
        cluster: "worker",
        server: admin["clusters"][0]["cluster"]["server"].as_str().expect("a server"),
        ca_pem: &read("nodes/n1/pki/ca.crt"),
        identity: &ClientIdentity { chain_pem: pki("node.crt"), key_pem: pki("node.key") },
    });
    let worker = cluster.file("worker.json", &worker);
    let worker = worker.to_str().expect("UTF-8");
    let secret = "apiVersion: v1\nkind: Secret\nmetadata: {name: key}\nstringData: {a: hush}\n";
    cluster.apply(secret);
    for (args, wanted) in [
        (&["get", "secrets"][..], "secrets is forbidden: User \"system:node:n2\" cannot list resource \"secrets\""),
        (&["get", "secret", "key"], "no relationship found between node 'n2' and this object"),
        (&["delete", "secret", "key"], "cannot delete resource \"secrets\""),
        (&["cordon", "n1"], "\"n1\""),
    ] {
        let said = cluster.refused(&[args, &["--kubeconfig", worker]].concat());
        assert!(said.contains(wanted), "{args:?}: {said}");
    }
    assert!(cluster.must(&["get", "node", "n2", "--kubeconfig", worker]).contains("Ready"));
    assert!(cluster.must(&["get", "secrets"]).contains("key"));
}

#[test]
fn bad_input_gets_one_clear_line() {
    let cluster = &Cluster::up(1, 1);
    assert!(cluster.refused(&["up"]).contains("is running already"));
    assert!(
        cluster.refused(&["chaos", "kill", "n9"]).contains("there is no node n9 in this cluster; its nodes are n1")
    );
    cluster.must(&["down"]);

    // A directory of another node, one of a newer version, and a corrupt one.
    let file = cluster.dir().join("nodes/n1/node.json");
    let original = std::fs::read_to_string(&file).expect("node.json");
    std::fs::write(&file, original.replace("\"n1\"", "\"n7\"")).expect("written");
    assert!(cluster.refused(&["up", "--detach"]).contains("belongs to node n7"));
    std::fs::write(&file, original.replace("\"format\": 1", "\"format\": 99")).expect("written");
    assert!(cluster.refused(&["up", "--detach"]).contains("newer Phalanx (format 99"));
    std::fs::write(&file, "{").expect("written");
    assert!(cluster.refused(&["up", "--detach"]).contains("is damaged"));
    std::fs::write(&file, &original).expect("written");

    // A port that another process has taken in the meantime.
    let member: Value = serde_json::from_str(&original).expect("JSON");
    let address = member["member"]["transport"].as_str().expect("address");
    let taken = std::net::UdpSocket::bind(address).expect("free while it is down");
    let said = cluster.refused(&["up", "--detach"]);
    assert!(said.contains(address) && said.contains("--listen"), "{said}");
    drop(taken);
    cluster.must(&["up", "--detach"]);
    cluster.all_ready();

    let nowhere = tempfile::tempdir().expect("tempdir");
    let output = Command::new(PHALANX).args(["status", "--dir"]).arg(nowhere.path()).output().expect("run");
    assert!(String::from_utf8_lossy(&output.stderr).contains("there is no cluster in"));
    let output =
        Command::new(PHALANX).args(["agent", "--name", "a", "--dir"]).arg(nowhere.path()).output().expect("run");
    assert!(String::from_utf8_lossy(&output.stderr).contains("belongs to no cluster: join one with --join TOKEN"));
}
