//! A `Member` in this process together with the `phalanx` binary: as its server, as its agent, and with its commands.

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use phalanx::actors::{Actor, CallError, Ctx, Handler, Instance, Reply};
use phalanx::{App, Member, MemberBuilder, Role, TaskContext, TaskDeployment};
use phalanx_test_support::skip;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::ask::Asker;
use crate::cluster::support::{Cluster, PHALANX, POLLER, TIMEOUT, is_ready, node_of};

/// The name of the member.
const NAME: &str = "app";

struct Entity(Instance);

/// Returns the node that runs the entity.
#[derive(Serialize, Deserialize)]
struct Locate;

phalanx::remote_actor!(Entity { Locate => String });

impl Actor for Entity {}

impl Handler<Locate> for Entity {
    fn handle(&mut self, _: Locate, _: &mut Ctx<Self>) -> Reply<String> {
        self.0.node().to_owned().into()
    }
}

async fn worker(context: TaskContext) -> Result<(), String> {
    context.log("working");
    context.stopped().await;
    Ok(())
}

/// Kills its process when it is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn builder(dir: &Path) -> MemberBuilder {
    let app = App::new().task("worker", worker).deployment(TaskDeployment::new("worker").spread());
    let builder = Member::builder().name(NAME).dir(dir).listen("127.0.0.1:0").start_timeout(TIMEOUT);
    builder.app(app.sharded("entity", Entity))
}

/// Runs the binary with a member's directory, and returns its output.
fn run(dir: &Path, line: &str) -> String {
    stdout(line, Command::new(PHALANX).args(line.split(' ')).arg("--dir").arg(dir).output().expect("run"))
}

fn stdout(line: &str, output: Output) -> String {
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn a_binary_agent_joins_a_member_and_gets_no_task_pod() {
    let (place, runtime) = (tempfile::tempdir().expect("tempdir"), Runtime::new().expect("runtime"));
    let (dir, agent_dir) = (place.path().join(NAME), place.path().join("plain"));
    let member = runtime.block_on(builder(&dir).start()).expect("started");
    let token = runtime.block_on(member.create_token(Role::Agent)).expect("a token");
    let mut agent = Command::new(PHALANX);
    agent.args(["agent", "--name", "plain", "--runtime", "process", "--listen", "127.0.0.1:0", "--dir"]);
    agent.arg(&agent_dir).env("PHALANX_JOIN", token).stdout(Stdio::null());
    let agent = Process(agent.spawn().expect("spawned"));

    assert!(dir.join("kubeconfig").exists(), "a server writes a kubeconfig to its directory");
    let api = Asker::new(dir.join("kubeconfig"), None);
    let ready = |resource: &str| -> Vec<Value> { api.list(resource).into_iter().flatten().filter(is_ready).collect() };
    POLLER.until_blocking("both nodes ready", || ready("nodes").len() == 2);
    // The Deployment prefers the node with fewer pods, which is the agent.
    run(&dir, "scale deployment/worker --replicas=3");
    POLLER.until_blocking("three pods ready", || ready("pods").len() == 3);
    assert!(ready("pods").iter().all(|pod| pod["spec"]["nodeName"] == NAME));

    run(&dir, "run lost --image=task/missing");
    POLLER.until_blocking("the missing task explained", || {
        let why = Command::new(PHALANX).args(["why", "lost", "--dir"]).arg(&dir).output().expect("run");
        String::from_utf8_lossy(&why.stdout).contains("start a node whose program registers the task missing")
    });

    drop(agent);
    phalanx_node::forget_pods(&agent_dir.join("agent"));
    runtime.block_on(member.shutdown()).expect("shut down");
}

#[test]
fn a_member_joins_a_binary_server_and_hosts_entities_once_labeled() {
    let cluster = Cluster::with_nodes(1, 1);
    let (dir, runtime) = (tempfile::tempdir().expect("tempdir"), Runtime::new().expect("runtime"));
    let token = cluster.must(&["token", "create"]);
    let member = runtime.block_on(builder(dir.path()).role(Role::Agent).join(token).start()).expect("joined");

    cluster
        .apply("{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {containers: [{name: c, image: task/worker}]}}");
    cluster.wait_for("the task's log", || cluster.run(&["logs", "p"]).stdout == b"working\n");
    assert_eq!(cluster.listed("pods")[0]["spec"]["nodeName"], NAME);

    let entity = member.actors().sharded::<Entity>("entity", "a");
    let refused = runtime.block_on(entity.ask(Locate));
    assert!(matches!(refused, Err(CallError::Forbidden { .. })), "{refused:?}");
    cluster.must(&["label", "node", NAME, "node-restriction.kubernetes.io/phalanx-actors=true"]);
    cluster.wait_for("the entity hosted", || runtime.block_on(entity.ask(Locate)).is_ok_and(|node| node == NAME));
    runtime.block_on(member.shutdown()).expect("shut down");
}

#[test]
fn status_tree_and_kubectl_work_against_a_member() {
    let (place, runtime) = (tempfile::tempdir().expect("tempdir"), Runtime::new().expect("runtime"));
    let dir = place.path().join(NAME);
    let member = runtime.block_on(builder(&dir).start()).expect("started");

    let status: Value = serde_json::from_str(&run(&dir, "status -o json")).expect("JSON");
    assert!(status["leader"] == NAME && node_of(&status, NAME)["state"] == "Ready", "{status:#}");
    POLLER.until_blocking("the worker in the tree", || run(&dir, "tree").contains("default_worker-"));

    if Command::new("kubectl").args(["version", "--client"]).output().is_ok_and(|output| output.status.success()) {
        let (config, cache) = (place.path().join("kubeconfig"), place.path().join("cache"));
        std::fs::write(&config, member.kubeconfig().expect("a server")).expect("written");
        let kubectl = |line: &str| {
            let mut command = Command::new("kubectl");
            command.arg("--kubeconfig").arg(&config).arg("--cache-dir").arg(&cache);
            stdout(line, command.args(line.split(' ')).output().expect("run"))
        };
        assert_eq!(kubectl("get nodes -o name"), format!("node/{NAME}\n"));
        kubectl("rollout status deployment/worker --timeout=60s");
        POLLER.until_blocking("the task's log", || kubectl("logs deployment/worker") == "working\n");
    } else {
        skip("kubectl on the PATH");
    }
    runtime.block_on(member.shutdown()).expect("shut down");
}
