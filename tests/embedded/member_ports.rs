//! The ports that a member opens in its program. Each test has a process of its own, so that it can list them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use phalanx::{App, Member, TaskContext, TaskDeployment};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::member::{Peers, eventually};

const ALONE: &str = "PHALANX_TEST_ALONE";
/// On another node, these would open a proxy, node ports, health checks and the ports of the Ingress.
const EXPOSED: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: exposed}
spec: {defaultBackend: {service: {name: exposed, port: {number: 8080}}}}
---
apiVersion: v1
kind: Service
metadata: {name: exposed}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  ports: [{name: tcp, port: 8080}, {name: udp, port: 8080, protocol: UDP}]
";

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_tasks_opens_only_its_configured_ports() {
    if has_run_in_child("a_member_without_tasks_opens_only_its_configured_ports") {
        return;
    }

    let peers = Peers::new(2);
    let builder = peers.listed(0).peers(&peers.addresses[..1]).api(&peers.addresses[1]);
    let member = builder.app(App::new().manifest(EXPOSED)).start().await.expect("started");
    until_applied(&member, "healthCheckNodePort").await;

    let listen = port_of(&peers.addresses[0]);
    let api = port_of(&peers.addresses[1]);
    assert_eq!(listeners(), BTreeSet::from([("tcp", listen), ("udp", listen), ("tcp", api)]));
    member.shutdown().await.expect("shut down");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_tasks_takes_only_the_port_numbers_of_declared_services() {
    if has_run_in_child("a_member_with_tasks_takes_only_the_port_numbers_of_declared_services") {
        return;
    }

    let (set_api, api) = watch::channel(None);
    let task = move |context: TaskContext| {
        let set_api = set_api.clone();
        async move {
            let host = context.env("KUBERNETES_SERVICE_HOST").ok_or("no host")?;
            let port = context.env("KUBERNETES_SERVICE_PORT").ok_or("no port")?;
            set_api.send_replace(Some(format!("{host}:{port}")));
            context.stopped().await;
            Ok::<(), &'static str>(())
        }
    };
    let peers = Peers::new(1);
    let declared = port_of(&peers.addresses[0]);
    let app = App::new().task("web", task).deployment(TaskDeployment::new("web").port(declared));
    let member = peers.unlisted("n1").app(app).start().await.expect("started");

    eventually("the task runs", async || api.borrow().is_some()).await;
    eventually("its Service listens", async || listeners().contains(&("tcp", declared))).await;
    let open = listeners();
    assert!(open.iter().all(|(_, port)| ![53, 443].contains(port)), "{open:?}");

    let api = api.borrow().clone().expect("an address");
    assert!(api.starts_with("127.") && open.contains(&("tcp", port_of(&api))), "{api}");
    TcpStream::connect(api).await.expect("the proxy accepts connections");
    member.shutdown().await.expect("shut down");
}

/// Runs a test of this file in a new process. Returns false in that process.
fn has_run_in_child(test: &str) -> bool {
    if env::var_os(ALONE).is_some() {
        return false;
    }

    let mut child = Command::new(env::current_exe().expect("this binary"));
    child.arg("--exact").arg(format!("embedded::member_ports::{test}")).env(ALONE, "1");
    let output = child.output().expect("it runs");

    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}");
    true
}

/// Waits until the node has saved a Service with this text, which it does after it has opened the ports.
async fn until_applied(member: &Member, text: &str) {
    let catalog = member.dir().join("agent/services.json");
    eventually("the node has the Service", async || fs::read_to_string(&catalog).is_ok_and(|all| all.contains(text)))
        .await;
}

/// Returns the protocol and port of this process's listening TCP sockets and unconnected UDP sockets.
fn listeners() -> BTreeSet<(&'static str, u16)> {
    let descriptors = fs::read_dir("/proc/self/fd").expect("readable").flatten();
    let own: BTreeSet<PathBuf> = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()).collect();

    let mut found = BTreeSet::new();
    for (protocol, listening) in [("tcp", "0A"), ("udp", "07")] {
        for version in ["", "6"] {
            let table = fs::read_to_string(format!("/proc/self/net/{protocol}{version}")).unwrap_or_default();
            for line in table.lines().skip(1) {
                let fields: Vec<&str> = line.split_whitespace().collect();
                if fields[3] == listening && own.contains(&PathBuf::from(format!("socket:[{}]", fields[9]))) {
                    let (_, port) = fields[1].split_once(':').expect("an address");
                    found.insert((protocol, u16::from_str_radix(port, 16).expect("a port")));
                }
            }
        }
    }
    found
}

fn port_of(address: &str) -> u16 {
    address.parse::<std::net::SocketAddr>().expect("an address").port()
}
