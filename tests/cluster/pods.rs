//! Pod placement on real multi-process clusters before and after `kill -9`, checked against both the API and the
//! process table.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use phalanx_test_support::skip;
use serde_json::{Value, json};

mod all_rollouts;
mod console;

use crate::cluster::support::{self, Cluster, PHALANX, is_ready, left_in, state, text};

/// Returns a Deployment whose containers log their start and exit promptly on SIGTERM.
fn deployment(replicas: u32) -> String {
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web", "labels": {"app": "web"}},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"runtimeClassName": "process", "terminationGracePeriodSeconds": 5, "containers": [{
                    "name": "web",
                    "image": "nginx:1",
                    "command": ["sh", "-c", "echo it begins; exec sleep 1000"],
                }]},
            },
        },
    })
    .to_string()
}

fn pod(name: &str, spec: Value) -> String {
    let mut pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name},
        "spec": {"terminationGracePeriodSeconds": 1, "containers": [{
            "name": "c", "image": "x", "command": ["sleep", "1000"],
        }]},
    });
    for (field, value) in spec.as_object().expect("fields") {
        pod["spec"][field] = value.clone();
    }
    pod.to_string()
}

/// Returns an agent node that runs pods. The first `servers` nodes are servers.
fn an_agent_of(placement: &support::Placement, servers: u32) -> String {
    let mut agents = placement.keys().filter(|node| **node > format!("n{servers}"));
    agents.next().expect("pods are spread over all nodes").clone()
}

#[test]
fn pods_of_a_killed_node_are_replaced_on_the_others() {
    let cluster = Cluster::with_nodes(5, 3);
    cluster.apply(&deployment(8));
    let before = cluster.settled(8);
    let victim = an_agent_of(&before, 3);
    cluster.must(&["chaos", "kill", &victim]);
    cluster.until("lost", |s| state(s, &victim) == "Lost");
    let after = cluster.settled(8);
    assert!(!after.contains_key(&victim), "{after:?}");
    let gone = &before[&victim];
    assert!(after.values().all(|uids| uids.is_disjoint(gone)), "new pods, not the old ones: {after:?}");
    cluster.wait_for("told why", || {
        let events = cluster.list("events").unwrap_or_default();
        let told = |kind: &str| {
            let is = |e: &&Value| e["reason"] == "NodeNotReady" && e["involvedObject"]["kind"] == kind;
            events.iter().find(is).is_some()
        };
        told("Node") && told("Pod")
    });
    // The Deployment keeps this information longer than the events of its pods are kept.
    let remembered = "was removed because the node was lost";
    cluster.wait_for("remembered", || cluster.must(&["why", "deploy/web"]).contains(remembered));
    // Removing the node would be permanent.
    let (node, back) = (format!("node/{victim}"), format!("`phalanx chaos start {victim}`"));
    cluster.wait_for("how it comes back", || cluster.must(&["why", &node]).contains(&back));
    assert!(cluster.must(&["status"]).contains(&back));
}

#[test]
fn a_node_that_comes_back_keeps_its_pods_unless_they_were_removed() {
    let cluster = &Cluster::with_nodes(4, 1);
    cluster.apply(&deployment(6));
    let before = cluster.settled(6);
    let victim = an_agent_of(&before, 1);
    // The containers keep running, but to the other nodes the machine appears dead.
    cluster.kill_process(&victim);
    stand_ins_are_ready(cluster, &victim, 6);
    assert_eq!(cluster.running()[&victim], before[&victim], "nobody was there to stop them");
    cluster.must(&["chaos", "start", &victim]);
    assert_eq!(cluster.settled(6), before, "the originals stay, and the stand-ins go");

    cluster.kill_process(&victim);
    let taint = "node.kubernetes.io/out-of-service:NoExecute";
    cluster.must(&["taint", "node", &victim, taint]);
    cluster.wait_for("removed on proof", || {
        cluster.list("pods").is_some_and(|pods| pods.iter().all(|pod| pod["spec"]["nodeName"] != *victim))
    });
    stand_ins_are_ready(cluster, &victim, 6);
    cluster.must(&["taint", "node", &victim, &format!("{taint}-")]);
    cluster.must(&["chaos", "start", &victim]);
    let after = cluster.settled(6);
    assert!(!after.contains_key(&victim), "{after:?}");
}

#[test]
fn an_unplugged_node_closes_no_connection_and_its_processes_never_run_again() {
    let cluster = &Cluster::with_nodes(3, 3);
    cluster.apply(&deployment(3));
    let before = cluster.settled(3);
    let victim = an_agent_of(&before, 1);
    let uid = before[&victim].first().expect("a pod");
    let pids = cluster.pids(uid);
    let api = text(&support::node_of(&cluster.all_ready(), &victim)["api"]);
    let client = std::net::TcpStream::connect(api).expect("connected");
    client.set_nonblocking(true).expect("set");

    cluster.must(&["chaos", "unplug", &victim]);
    stand_ins_are_ready(cluster, &victim, 3);
    assert_eq!(client.peek(&mut [0]).expect_err("silent").kind(), std::io::ErrorKind::WouldBlock);
    assert!(cluster.refused(&["chaos", "unplug", &victim]).contains("was not running"));

    cluster.must(&["chaos", "start", &victim]);
    assert_eq!(cluster.settled(3), before, "without proof, the originals stay");
    assert!(cluster.pids(uid).is_disjoint(&pids));

    cluster.must(&["chaos", "unplug", &victim]);
    cluster.must(&["down"]);
    assert_eq!(left_in(cluster.dir()), Vec::<String>::new());
}

fn stand_ins_are_ready(cluster: &Cluster, silent: &str, replicas: usize) {
    cluster.wait_for("all replicas are ready elsewhere", || {
        let pods = cluster.list("pods").unwrap_or_default();
        let ready = pods.iter().filter(|pod| is_ready(pod));
        ready.clone().count() == replicas && ready.clone().all(|pod| pod["spec"]["nodeName"] != silent)
    });
}

#[test]
fn a_node_cut_off_and_healed_ends_up_with_exactly_its_pods() {
    let cluster = &Cluster::with_nodes(4, 1);
    cluster.apply(&deployment(6));
    let before = cluster.settled(6);
    let victim = an_agent_of(&before, 1);
    cluster.must(&["chaos", "partition", &victim]);
    stand_ins_are_ready(cluster, &victim, 6);
    assert_eq!(cluster.running()[&victim], before[&victim], "what is not exclusive goes on");
    // Give the node both pods to start and pods to stop when it returns.
    cluster.apply(&deployment(3));
    cluster.must(&["chaos", "heal", &victim]);
    cluster.all_ready();
    cluster.settled(3);
    cluster.apply(&deployment(12));
    let after = cluster.settled(12);
    assert!(after.contains_key(&victim), "it takes pods again: {after:?}");
}

#[test]
fn a_killed_agent_process_adopts_its_containers() {
    let cluster = &Cluster::with_nodes(2, 1);
    // Keep the pod even if the node is declared lost: a slow machine may take that long to restart the agent.
    cluster.apply(&pod(
        "pinned",
        json!({
            "nodeSelector": {"kubernetes.io/hostname": "n2"},
            "tolerations": [{"key": "node.kubernetes.io/unreachable", "operator": "Exists"}],
        }),
    ));
    let before = cluster.settled(1);
    let uid = before["n2"].first().expect("one pod").clone();
    let pids = cluster.pids(&uid);
    assert_eq!(pids.len(), 1);
    cluster.kill_process("n2");
    assert_eq!(cluster.pids(&uid), pids, "they go on");
    cluster.must(&["chaos", "start", "n2"]);
    cluster.until("back", |s| state(s, "n2") == "Ready" && support::node_of(s, "n2")["incarnation"] == 2);
    assert_eq!(cluster.settled(1), before);
    assert_eq!(cluster.pids(&uid), pids, "the same processes");
    let pods = cluster.listed("pods");
    assert_eq!(pods[0]["status"]["containerStatuses"][0]["restartCount"], 0);
    // A node that stops gracefully gets time to return, even for pods that do not tolerate its loss.
    cluster.apply(&pod("plain", json!({"nodeSelector": {"kubernetes.io/hostname": "n2"}})));
    let before = cluster.settled(2);
    cluster.end_process("n2", nix::sys::signal::Signal::SIGTERM);
    cluster.must(&["chaos", "start", "n2"]);
    cluster.until("back", |s| state(s, "n2") == "Ready" && support::node_of(s, "n2")["incarnation"] == 3);
    assert_eq!(cluster.settled(2), before);
    assert_eq!(cluster.pids(&uid), pids, "the same processes");
    // The adopted containers are still supervised.
    cluster.must(&["delete", "pod", "pinned", "plain"]);
    cluster.settled(0);
}

#[test]
fn no_acknowledged_write_is_lost_when_the_leader_is_killed() {
    let cluster = &Cluster::up(3, 3);
    let leader = text(&cluster.all_ready()["leader"]);
    // Copy it out of the cluster's directory, which lists the other servers: the address in the file must be enough.
    let elsewhere = tempfile::tempdir().expect("tempdir");
    let kubeconfig = elsewhere.path().join("kubeconfig");
    std::fs::copy(cluster.dir().join("kubeconfig"), &kubeconfig).expect("copied");
    let mut acknowledged = BTreeSet::new();
    let mut write = |number: u32| {
        let name = format!("c{number}");
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"a": "b"}});
        let file = cluster.file("map.json", &map.to_string());
        let mut apply = Command::new(PHALANX);
        apply.args(["apply", "-f"]).arg(file).arg("--kubeconfig").arg(&kubeconfig);
        let written = apply.output().expect("run").status.success();
        if written {
            acknowledged.insert(name);
        }
        written
    };
    let mut numbers = 0..;
    let mut next = || numbers.next().expect("endless");
    for _ in 0..5 {
        write(next());
    }
    cluster.must(&["chaos", "kill", &leader]);
    let mut after = 0;
    cluster.wait_for("written under a new leader", || {
        after += u32::from(write(next()));
        after == 10
    });
    cluster.must(&["chaos", "start", &leader]);
    cluster.all_ready();
    let maps = cluster.listed("configmaps");
    let there: BTreeSet<String> = maps.iter().map(|map| text(&map["metadata"]["name"])).collect();
    assert!(acknowledged.is_subset(&there), "lost: {:?}", acknowledged.difference(&there).collect::<Vec<_>>());
}

/// Tries to stop the cluster as another user who can read its directory. The command must fail immediately and stop
/// nothing.
fn nobody_may_stop(cluster: &Cluster) {
    const NOBODY: u32 = 65_534;
    let dir = cluster.dir();
    std::fs::set_permissions(dir, PermissionsExt::from_mode(0o755)).expect("opened");
    let program = dir.join("phalanx");
    // Copy in a child process. Otherwise another test's child could inherit the open file and make it unexecutable
    // (ETXTBSY).
    assert!(Command::new("cp").arg(PHALANX).arg(&program).status().expect("run").success());
    let refused = |args: &[&str], why: &str| {
        let mut command = Command::new(&program);
        let tried = command.args(args).arg("--dir").arg(dir).uid(NOBODY).gid(NOBODY).current_dir("/").output();
        let tried = tried.expect("run");
        let said = String::from_utf8_lossy(&tried.stderr);
        assert_eq!((tried.status.code(), said.lines().count()), (Some(1), 1), "{args:?}: {said}");
        assert!(said.contains(why) && said.contains("do it as that user, or as root"), "{args:?}: {said}");
    };
    for args in [&["down"][..], &["chaos", "kill", "n1"], &["chaos", "stop", "n1"]] {
        refused(args, "error: n1 runs as another user (process ");
    }
    for args in [&["authority", "replace-token-key", "--now"][..], &["chaos", "crash-actor", "n1", "agent"]] {
        refused(args, "is another user's, and you may not ask it");
    }
    for args in [&["image", "ls"][..], &["kubeconfig"], &["get", "pods"], &["up"]] {
        refused(args, " is another user's, and you may not ");
    }
    cluster.all_ready();
}

#[test]
fn down_stops_every_container_and_up_runs_them_again() {
    let cluster = &Cluster::with_nodes(3, 1);
    cluster.apply(&deployment(5));
    let before = cluster.settled(5);
    // More pods than the Job's backoffLimit allows to fail.
    let container = json!({"name": "c", "image": "x", "command": ["sleep", "1000"]});
    let spec = json!({"parallelism": 8, "template": {"spec": {"restartPolicy": "Never", "containers": [container]}}});
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "sum"}, "spec": spec});
    cluster.apply(&job.to_string());
    let uids = |of: &support::Placement| of.values().flatten().cloned().collect::<BTreeSet<_>>();
    let known = uids(&cluster.settled(5 + 8));
    if nix::unistd::geteuid().is_root() {
        nobody_may_stop(cluster);
    }
    cluster.must(&["down"]);
    assert_eq!(left_in(cluster.dir()), Vec::<String>::new());
    cluster.must(&["up", "--detach"]);
    cluster.wait_for("the job goes on with other pods", || {
        let pods = cluster.list("pods").unwrap_or_default();
        let is_next = |pod: &&Value| {
            let is_its = pod["metadata"]["labels"]["batch.kubernetes.io/job-name"] == "sum";
            is_its && is_ready(pod) && !known.contains(&text(&pod["metadata"]["uid"]))
        };
        pods.iter().filter(is_next).count() == 8
    });
    cluster.must(&["delete", "job", "sum"]);
    let after = cluster.settled(5);
    assert_eq!(uids(&after).len(), uids(&before).len());
}

#[test]
fn unschedulable_pod_reports_why_and_is_scheduled_once_it_fits() {
    let cluster = &Cluster::with_nodes(2, 1);
    cluster.apply(&pod("picky", json!({"nodeSelector": {"disk": "ssd"}})));
    let why = "0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector. \
               What would help: label one of 2 nodes disk=ssd.";
    cluster.wait_for("told why", || {
        let events = cluster.list("events").unwrap_or_default();
        events.iter().any(|e| e["reason"] == "FailedScheduling" && e["message"] == why)
    });
    let pods = cluster.listed("pods");
    assert_eq!(pods[0]["status"]["phase"], "Pending");
    assert!(pods[0]["spec"]["nodeName"].is_null());
    cluster.apply(
        &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n2", "labels": {"disk": "ssd"}}}).to_string(),
    );
    let placed = cluster.settled(1);
    assert_eq!(placed.keys().collect::<Vec<_>>(), ["n2"]);
    cluster.must(&["delete", "pod", "picky"]);
    cluster.settled(0);
}

/// A kubectl for one cluster.
struct Kubectl(PathBuf);

impl Kubectl {
    /// Returns `None` and logs a skip if kubectl is missing. Panics instead if `PHALANX_REQUIRE_ALL=1`.
    fn of(cluster: &Cluster) -> Option<Kubectl> {
        let found = Command::new("kubectl").args(["version", "--client"]).output();
        if found.is_ok_and(|output| output.status.success()) {
            return Some(Kubectl(cluster.dir().join("kubeconfig")));
        }
        skip("kubectl on the PATH");
        None
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("kubectl");
        command.arg("--kubeconfig").arg(&self.0).arg("--cache-dir").arg(self.0.with_file_name("cache"));
        command.args(line.split_whitespace());
        command
    }

    /// Runs a command, split at spaces, and asserts that it succeeds.
    fn run(&self, line: &str) -> String {
        let output = self.command(line).output().expect("run");
        assert!(output.status.success(), "kubectl {line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

#[test]
fn a_deployment_is_rolled_out_undone_restarted_scaled_and_read_with_kubectl() {
    let cluster = &Cluster::with_nodes(3, 1);
    let Some(kubectl) = Kubectl::of(cluster) else { return };
    let manifest = cluster.file("web.yaml", &deployment(3));
    kubectl.run(&format!("apply -f {}", manifest.display()));
    let rolled_out = || {
        let said = kubectl.run("rollout status deploy/web --timeout=60s");
        assert!(said.contains("successfully rolled out"), "{said}");
    };
    rolled_out();
    // The pods are ready as soon as they run, so their output may come later.
    let says = || kubectl.command("logs deploy/web").output().expect("run").stdout == b"it begins\n";
    cluster.wait_for("its first words", says);

    kubectl.run("set image deploy/web web=nginx:2");
    rolled_out();
    let history = kubectl.run("rollout history deploy/web");
    assert_eq!(history.lines().filter(|l| l.starts_with(|c: char| c.is_ascii_digit())).count(), 2, "{history}");
    kubectl.run("rollout undo deploy/web");
    rolled_out();
    let image = "get deploy web -o jsonpath={.spec.template.spec.containers[0].image}";
    assert_eq!(kubectl.run(image), "nginx:1");
    kubectl.run("rollout restart deploy/web");
    rolled_out();
    kubectl.run("scale deploy/web --replicas=5");
    rolled_out();
    cluster.settled(5);

    // Drain a node. No pod returns to it until it is uncordoned.
    kubectl.run("drain n3 --ignore-daemonsets --timeout=60s");
    assert!(!cluster.settled(5).contains_key("n3"));
    assert!(kubectl.run("get nodes").contains("Ready,SchedulingDisabled"));
    kubectl.run("uncordon n3");

    kubectl.run("delete deploy web");
    cluster.settled(0);
}

#[test]
fn top_shows_node_and_container_usage() {
    let cluster = &Cluster::with_nodes(2, 1);
    // One pod that uses all the CPU it can get, and one that sleeps.
    let busy = json!({"nodeSelector": {"kubernetes.io/hostname": "n2"}, "containers": [
        {"name": "busy", "image": "x", "command": ["sh", "-c", "while :; do :; done"]},
        {"name": "idle", "image": "x", "command": ["sleep", "1000"]},
    ]});
    cluster.apply(&pod("works", busy));
    cluster.settled(1);
    let millicores = |rows: &str, container: &str| -> u64 {
        let row = rows.lines().find(|row| row.contains(container)).unwrap_or_else(|| panic!("no {container}: {rows}"));
        let cpu = row.split_whitespace().find_map(|cell| cell.strip_suffix('m')).expect("CPU");
        cpu.parse().expect("a number")
    };
    let rows = cluster.must(&["top", "pods", "-A", "--containers"]);
    assert!(millicores(&rows, "busy") > 10 * millicores(&rows, "idle").max(1), "{rows}");
    let nodes = cluster.must(&["top", "nodes"]);
    assert!(millicores(&nodes, "n2") > 0 && !nodes.contains("<unknown>"), "{nodes}");

    let Some(kubectl) = Kubectl::of(cluster) else { return };
    let summary: Value = serde_json::from_str(&kubectl.run("get --raw /api/v1/nodes/n2/proxy/stats/summary")).unwrap();
    let of = |name: &str| {
        let mut containers = summary["pods"][0]["containers"].as_array().into_iter().flatten();
        containers.find(|container| container["name"] == name).unwrap_or_else(|| panic!("no {name}: {summary:#}"))
    };
    let used = |name: &str| of(name)["cpu"]["usageNanoCores"].as_u64().expect("CPU");
    assert!(used("busy") > 10 * used("idle"), "{summary:#}");
    assert!(of("busy")["memory"]["workingSetBytes"].as_u64() > Some(0) && !of("busy")["logs"].is_null());
    assert!(summary["node"]["fs"]["availableBytes"].as_u64() > Some(0), "{summary:#}");
    for (path, names) in [
        ("/api/v1/nodes/n2/proxy/metrics", &["kubelet_node_name{node=\"n2\"} 1", "phalanx_lease_held 1"][..]),
        (
            "/metrics",
            &[
                "apiserver_request_total{",
                "etcd_disk_wal_fsync_duration_seconds_count ",
                "etcd_server_has_leader 1",
                "phalanx_actors_running{",
                "phalanx_leases{state=\"held\"} 2",
                "process_open_fds ",
                "scheduler_schedule_attempts_total{",
                "workqueue_depth{name=\"deployments\"} ",
            ],
        ),
    ] {
        // Some metrics appear only after an event, and a lease may be lost briefly.
        cluster.wait_for(&format!("{path} has all of {names:?}"), || {
            let text = kubectl.run(&format!("get --raw {path}"));
            names.iter().all(|name| text.contains(&format!("\n{name}")))
        });
    }
    let columns =
        |rows: &str| rows.lines().next().map(|line| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>());
    let theirs = kubectl.run("top pods -A --containers");
    assert!(millicores(&theirs, "busy") > 10 * millicores(&theirs, "idle").max(1), "{theirs}");
    assert_eq!(columns(&theirs), columns(&rows));
    let theirs = kubectl.run("top nodes");
    assert!(millicores(&theirs, "n2") > 0, "{theirs}");
    assert_eq!(columns(&theirs), columns(&nodes));

    // An unresponsive node does not hide the others.
    cluster.must(&["chaos", "kill", "n2"]);
    let left = cluster.must(&["top", "nodes"]);
    assert!(millicores(&left, "n1") > 0 && left.contains("<unknown>"), "{left}");
}

#[test]
fn static_pod_is_independent_of_control_plane_and_mirror_pod() {
    let cluster = &Cluster::with_nodes(2, 1);
    let file = cluster.dir().join("nodes/n2/manifests/web.yaml");
    let manifest = pod("web", json!({"runtimeClassName": "process"}));
    std::fs::write(&file, manifest.replace("[\"sleep\"", "[\"sh\",\"-c\",\"echo it begins; exec sleep 1000\""))
        .expect("written");
    let shown = |cluster: &Cluster| {
        let pods = cluster.list("pods").unwrap_or_default();
        pods.into_iter().find(|pod| pod["metadata"]["name"] == "web-n2" && is_ready(pod))
    };
    cluster.wait_for("shown", || shown(cluster).is_some());
    let mirror = shown(cluster).expect("one pod");
    let annotations = &mirror["metadata"]["annotations"];
    assert_eq!(annotations["kubernetes.io/config.source"], "file");
    let hash = text(&annotations["kubernetes.io/config.mirror"]);
    assert_eq!(text(&annotations["kubernetes.io/config.hash"]), hash);
    assert_eq!(mirror["metadata"]["ownerReferences"][0]["kind"], "Node");
    let before = cluster.pids(&hash);
    assert_eq!(before.len(), 1);
    cluster.wait_for("its first words", || cluster.run(&["logs", "web-n2"]).stdout == b"it begins\n");
    let mut exec = Command::new(PHALANX);
    exec.arg("--dir").arg(cluster.dir()).args(["exec", "web-n2", "--", "echo", "inside"]);
    assert_eq!(exec.output().expect("run").stdout, b"inside\n");

    // Deleting the mirror pod does not stop the static pod.
    cluster.must(&["delete", "pod", "web-n2"]);
    cluster.wait_for("shown again", || {
        shown(cluster).is_some_and(|pod| pod["metadata"]["uid"] != mirror["metadata"]["uid"])
    });
    assert_eq!(cluster.pids(&hash), before);

    // Simulate a power failure after which only this node returns.
    cluster.must(&["chaos", "kill", "n2"]);
    cluster.must(&["chaos", "kill", "n1"]);
    assert!(cluster.pids(&hash).is_empty());
    cluster.must(&["chaos", "start", "n2"]);
    cluster.wait_for("it runs without a server", || !cluster.pids(&hash).is_empty());
    cluster.must(&["chaos", "start", "n1"]);
    cluster.wait_for("shown by a server that is back", || shown(cluster).is_some());
    std::fs::remove_file(&file).expect("removed");
    cluster.wait_for("gone with its file", || {
        cluster.list("pods").is_some_and(|pods| pods.is_empty()) && cluster.pids(&hash).is_empty()
    });
}
