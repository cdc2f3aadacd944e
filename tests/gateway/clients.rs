//! Tests with the official Python and JavaScript clients, whose scripts are in `tests/clients/`, and with other kubectl
//! versions. `.ci/run` installs the clients and passes their locations in environment variables.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use futures::future::join_all;
use phalanx_test_support::skip;
use tokio::process::Command;

use crate::gateway::fixture::Server;
use crate::gateway::kubectl::{DEPLOYMENT, Kubectl};

/// The timeout for a whole script. Most of the time goes to starting the interpreter and the client.
const SESSION_MAX: Duration = Duration::from_secs(180);

/// Returns the client location in `variable`, or logs a skip if it is unset. Panics instead if `PHALANX_REQUIRE_ALL=1`.
fn place(variable: &str) -> Option<OsString> {
    let named = std::env::var_os(variable);
    if named.is_none() {
        skip(format_args!("{variable} to be set; see .ci/run"));
    }
    named
}

/// Runs a script and asserts that it exits with 0.
async fn passes(session: &mut Command) {
    let ended = session.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(SESSION_MAX, ended).await.expect("it ends in time").expect("it starts");
    let said = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&said));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn python_client_works() {
    let Some(client) = place("PHALANX_PYTHON_CLIENT") else { return };
    let server = Server::start().await;
    server.node_and_pod().await;
    let mut session = Command::new("python3");
    session.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/session.py")).arg(server.kubeconfig());
    // The client writes certificates and its discovery cache to temporary files.
    passes(session.env("PYTHONPATH", client).env("TMPDIR", server.dir.path())).await;
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn javascript_client_works() {
    let Some(client) = place("PHALANX_JAVASCRIPT_CLIENT") else { return };
    let server = Server::start().await;
    server.node_and_pod().await;
    let mut session = Command::new("node");
    session.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/session.mjs")).arg(client);
    passes(session.arg(server.kubeconfig())).await;
    server.end().await;
}

/// Exercises what differs between kubectl versions: discovery, apply, explain and exec.
async fn session(program: PathBuf) {
    let server = Server::start().await;
    server.node_and_pod().await;
    let kubectl = Kubectl::at(program, &server);
    let apply = format!("apply -f {}", kubectl.file("web.yaml", DEPLOYMENT));
    let by_server = format!("{apply} --server-side --force-conflicts");
    for (line, expected) in [
        ("version", "Server Version: v1."),
        (apply.as_str(), "deployment.apps/web created"),
        (apply.as_str(), "deployment.apps/web unchanged"),
        (by_server.as_str(), "serverside-applied"),
        ("get deployment web -o wide", "nginx:1"),
        ("explain deployment.spec.replicas", "FIELD: replicas"),
        ("scale deployment web --replicas=3", "scaled"),
        ("wait --for=jsonpath={.spec.replicas}=3 deployment/web --timeout=30s", "condition met"),
        ("logs p1 --tail=3", "n1 p1 c Some(3)"),
        ("exec p1 -- greet 0", "greet 0"),
        ("auth can-i --list", "*.*"),
        ("delete deployment web", "\"web\" deleted"),
    ] {
        kubectl.says(line, expected).await;
    }
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_kubectl_versions_work() {
    let Some(programs) = place("PHALANX_KUBECTLS") else { return };
    join_all(std::env::split_paths(&programs).map(session)).await;
}
