//! The process that serves Ingress and DNS, while its node restarts, crashes and is upgraded.
use std::io::Read;
use std::process::{Child, Stdio};

use serde_json::{Value, json};

use crate::hosts::world::World;
use crate::hosts::{Callers, Page, SERVICE, ready, web};

/// Serves its own DNS lookups at `/lookups`, and at `/cgi-bin/slow` a download that ends when `/www/go` exists.
const SITE: &str = r#"
mkdir -p /www/cgi-bin; echo v1 > /www/index.html
printf '#!/bin/sh\necho; echo begun; until [ -e /www/go ]; do sleep 0.1; done; echo ended\n' > /www/cgi-bin/slow
chmod +x /www/cgi-bin/slow; trap 'exit 0' TERM; httpd -p 8080 -h /www
look_up() { nslookup -type=a -retry=1 -timeout=20 web.default.svc.cluster.local 2>&1 | grep -q '^Name:'; }
until look_up; do sleep 0.1; done
while :; do if look_up; then echo ok; else echo failed; fi >> /www/lookups; sleep 0.05; done & wait
"#;

pub fn ingress(port: u16) -> String {
    let backend = json!({"service": {"name": "web", "port": {"number": port}}});
    let spec = json!({"defaultBackend": backend});
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "web"}, "spec": spec})
        .to_string()
}

/// The ids of the machine's data plane processes, oldest first.
fn planes(world: &World) -> Vec<String> {
    let found = world.machines[0].sh("pgrep -f '^phalanx data-plane'").stdout;
    String::from_utf8(found).unwrap().lines().map(str::to_owned).collect()
}

fn get(world: &World, address: &str, path: &str) -> String {
    String::from_utf8(world.machines[0].sh(&format!("curl -sf -m 20 http://{address}{path}")).stdout).unwrap()
}

fn end_node(world: &mut World, signal: &str) {
    world.machines[0].must(&format!("kill -{signal} $(pgrep -f '[p]halanx server')"));
    world.running.pop().unwrap().wait().unwrap();
}

/// Ends the node's process, and waits until pods and visitors have been served without it.
fn interrupt(world: &mut World, signal: &str, callers: &Callers) {
    end_node(world, signal);

    let lookups = |world: &World| get(world, &world.machines[0].address, "/lookups").lines().count();
    let before = (callers.asked(), lookups(world));
    world.wait_for("requests and lookups", |world| callers.asked() > before.0 + 10 && lookups(world) > before.1 + 3);
}

fn begin_download(world: &World, address: &str) -> Child {
    let mut curl = world.machines[0].command("curl");
    let mut download =
        curl.args(["-sfN", &format!("http://{address}/cgi-bin/slow")]).stdout(Stdio::piped()).spawn().unwrap();
    download.stdout.as_mut().unwrap().read_exact(&mut [0; 6]).unwrap();
    download
}

#[test]
fn no_request_or_lookup_fails_while_the_node_restarts_crashes_and_is_upgraded() {
    let Some(mut world) = World::of(1) else { return };
    let address = world.machines[0].address.clone();
    world.found(1);
    world.load_busybox();
    let mut site: Value = serde_json::from_str(&web(1, "v1")).unwrap();
    site["spec"]["template"]["spec"]["containers"][0]["command"][2] = SITE.into();
    world.apply(&[SERVICE.to_owned(), site.to_string(), ingress(80)].join("\n---\n"));
    world.wait_for("the site", |world| !get(world, &address, "/lookups").is_empty());

    let first = planes(&world);
    assert_eq!(first.len(), 1);
    is_confined(&world, &first[0]);
    let download = begin_download(&world, &address);
    let callers = Callers::start(&world, 0, &Page::at(&address));

    for signal in ["TERM", "KILL"] {
        interrupt(&mut world, signal, &callers);
        world.start(0, "server", None);
        world.wait_for("the adopted process", |world| metrics(world).contains("phalanx_data_plane_processes 1"));
        assert_eq!(planes(&world), first, "after SIG{signal}");
    }

    // A copy of the binary counts as another build.
    world.machines[0].must(&format!("cp {} {}", world.program.display(), world.dir().display()));
    interrupt(&mut world, "TERM", &callers);
    world.program = world.dir().join("phalanx");
    world.start(0, "server", None);
    world.wait_for("a second process", |world| metrics(world).contains("phalanx_data_plane_processes 2"));

    let pod = ready(&world)[0]["metadata"]["name"].as_str().unwrap().to_owned();
    world.phalanx(0, &["exec", &pod, "--", "touch", "/www/go"]);
    let rest = download.wait_with_output().unwrap();
    assert!(rest.status.success() && rest.stdout == b"ended\n", "{rest:?}");
    world.wait_for("the old process to end", |world| planes(world).len() == 1 && planes(world) != first);

    let (asked, failed) = callers.finish(&world, 50);
    assert!(failed.is_empty(), "{} of {asked} failed: {failed:?}", failed.len());
    assert!(!get(&world, &address, "/lookups").contains("failed"));

    is_restarted_after_a_crash(&world, &address);
    follows_its_settings(&world, &address);

    world.phalanx(0, &["shutdown"]);
    end_node(&mut world, "TERM");
    assert_eq!(planes(&world), [""; 0]);
}

fn metrics(world: &World) -> String {
    String::from_utf8(world.run(0, &["get", "--raw", "/api/v1/nodes/h1/proxy/metrics"]).stdout).unwrap()
}

fn is_confined(world: &World, pid: &str) {
    let machine = &world.machines[0];
    let threads = machine.must(&format!("cat /proc/{pid}/task/*/status"));
    for expected in ["Uid:\t60900\t60900\t60900", "CapPrm:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2"] {
        assert_eq!(threads.matches(expected).count(), threads.matches("Name:").count(), "{expected} in {threads}");
    }
    assert!(machine.must(&format!("cat /proc/{pid}/cgroup")).contains(&format!(".data-plane/{pid}")));

    // Not even its own user can reach its control socket or the node's files.
    let as_its_user = "setpriv --reuid 60900 --regid 60900 --clear-groups";
    let listed = machine.sh(&format!("{as_its_user} ls {}/agent/data-plane", world.node_dir(0).display()));
    assert!(String::from_utf8_lossy(&listed.stderr).contains("Permission denied"), "{listed:?}");
}

fn is_restarted_after_a_crash(world: &World, address: &str) {
    let before = planes(world);
    world.machines[0].must(&format!("kill -KILL {0}; while [ -s /proc/{0}/cmdline ]; do :; done", before[0]));

    // The connection waits in the node's copy of the socket.
    assert_eq!(get(world, address, "/"), "v1\n");
    assert_ne!(planes(world), before);
    assert!(world.phalanx(0, &["tree"]).contains("data-plane"));
    assert!(world.log(0).contains("the data plane has ended: signal: 9"), "{}", world.log(0));
}

fn follows_its_settings(world: &World, address: &str) {
    let annotate = |setting: &str| world.run(0, &["annotate", "ingressclass", "phalanx", setting]);
    let misspelled = annotate("phalanx.dev/acess-log=true");
    assert!(String::from_utf8_lossy(&misspelled.stderr).contains("is not a setting"), "{misspelled:?}");

    assert!(annotate("phalanx.dev/access-log=true").status.success());
    let log = world.node_dir(0).join("agent/data-plane/access.log");
    world.wait_for("a line in the access log", |world| {
        get(world, address, "/index.html");
        std::fs::read_to_string(&log).is_ok_and(|lines| lines.contains(r#""path":"/index.html","status":200"#))
    });

    let series = r#"phalanx_ingress_requests_total{namespace="default",ingress="web",code="2xx"}"#;
    world.wait_for("the Ingress's metrics", |world| metrics(world).contains(series));
}

#[test]
fn a_data_plane_without_a_node_yields_its_ports_and_ends_with_its_directory() {
    let Some(world) = World::of(1) else { return };
    world.phalanx(0, &["up", "--detach", "--runtime", "process", "--nodes", "3"]);
    assert_eq!(planes(&world), [""; 0], "nothing needs one yet");

    world.apply(&ingress(80));
    let answer =
        |world: &World| String::from_utf8(world.machines[0].sh("curl -s -m 20 http://127.0.0.1/").stdout).unwrap();
    world.wait_for("an answer", |world| answer(world).contains("there is no service"));
    let first = planes(&world);
    world.machines[0].must(&format!("kill -KILL $(ps -o ppid= -p {})", first[0]));

    // Only a data plane with a node learns of the Service.
    world.wait_for("another node's data plane", |world| {
        assert!(answer(world).starts_with("503"));
        !planes(world).contains(&first[0])
    });
    world.wait_for("the Service", |world| {
        let _ = world.run(0, &["create", "service", "clusterip", "web", "--tcp", "80"]);
        answer(world).contains("no pod behind the service")
    });

    let directory =
        world.machines[0].must(&format!("tr '\\0' '\\n' < /proc/{}/cmdline | tail -n 1", planes(&world)[0]));
    world.machines[0].must("kill -STOP $(pgrep -f '[p]halanx (server|agent)')");
    world.machines[0].must(&format!("rm -r {directory}"));
    world.wait_for("no data plane", |world| planes(world).is_empty());
    world.machines[0].must("kill -CONT $(pgrep -f '[p]halanx (server|agent)')");
}
