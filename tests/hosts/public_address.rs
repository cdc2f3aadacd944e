//! The public address of the Ingress, as a client outside the cluster sees it while servers restart and fail.
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Instant;

use serde_json::{Value, json};

use crate::hosts::load_balancer::holders;
use crate::hosts::world::{TIMEOUT, World};
use crate::hosts::{SERVICE, ready, web};

const ADDRESS: &str = "10.20.0.80";
/// The address of the client, which is not a server.
const FOREIGN: &str = "10.20.0.200";

#[test]
fn the_public_address_stays_through_a_restart_and_moves_when_its_machine_dies() {
    let Some(mut world) = World::with(&["nft"], 3) else { return };
    world.outside(&format!("ip addr add {FOREIGN}/24 dev br0"));
    world.found_with(3, &["--load-balancer-addresses", "10.20.0.80/31"]);
    world.load_busybox();
    set(&world, FOREIGN);
    let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "web"},
        "spec": {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}});
    world.apply(&[SERVICE.to_owned(), web(3, "v1"), ingress.to_string()].join("\n---\n"));

    for command in [&["status"][..], &["why", "ingress/web"]] {
        world.wait_for("an explanation", |world| said(world, 0, command).contains(&format!("answers for {FOREIGN}")));
    }
    assert!(holders(&world, FOREIGN).is_empty());

    set(&world, ADDRESS);
    world.wait_for("ready pods and an answer", |world| ready(world).len() == 3 && answers(world));
    let holder = sole_holder(&world, None);
    let held = format!("public address {ADDRESS} is held by h{}", holder + 1);
    world.wait_for("the holder in the status", |world| said(world, 0, &["status"]).contains(&held));
    world.wait_for("the address in the Ingress", |world| {
        published(&world.list("ingresses.networking.k8s.io")) == [ADDRESS]
    });

    // Neither a Service nor the machine's own ports are reachable at the address.
    let claim = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "claim"},
        "spec": {"type": "LoadBalancer", "externalIPs": [ADDRESS], "ports": [{"port": 80}]}});
    world.apply(&claim.to_string());
    world.wait_for("the pool's other address", |world| published(&world.list("services")) == ["10.20.0.81"]);
    world.wait_for("a refusal", |world| said(world, 0, &["events"]).contains("the public address of the Ingress"));
    assert!(answers(&world));
    world.machines[holder].must("busybox httpd -p 2222 -h /mnt >/dev/null 2>&1");
    let is_open = |ip: &str| world.outside(&format!("curl -s -m 10 -o /dev/null http://{ip}:2222/; echo $?")) == "0\n";
    assert!(is_open(&world.machines[holder].address) && !is_open(ADDRESS));

    // A connection outlives the node's process. A new holder would reset it.
    let client = (holder + 1) % 3;
    let enter = world.machines[client].network();
    let connect = std::thread::spawn(move || {
        enter();
        TcpStream::connect((ADDRESS, 80)).unwrap()
    });
    let mut connection = connect.join().unwrap();
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    kill_node(&mut world, holder);
    write!(connection, "GET / HTTP/1.1\r\nHost: web\r\n").unwrap();
    assert!(answers(&world));
    world.running[holder] = world.launch(holder, "server", None, &[]);
    world.wait_for("the same holder", |world| said(world, holder, &["status"]).contains(&held));
    write!(connection, "\r\n").unwrap();
    let response = BufReader::new(connection).lines().next().unwrap().unwrap();
    assert_eq!((response.as_str(), holders(&world, ADDRESS)), ("HTTP/1.1 200 OK", vec![holder]));

    world.cable(holder, false);
    let began = Instant::now();
    let successor = sole_holder(&world, Some(holder));
    println!("the address moved after {:.2?}", began.elapsed());
    world.wait_for("an answer of another server", answers);
    world.cable(holder, true);
    let last = sole_holder(&world, None);
    println!("h{} took over, and h{} holds it after the partition", successor + 1, last + 1);

    // `down` releases the address of a dead node, long before it would expire.
    kill_node(&mut world, last);
    world.phalanx(last, &["down"]);
    assert!(!holders(&world, ADDRESS).contains(&last) && !has_filter(&world, last));
    let survivor = sole_holder(&world, None);

    world.wait_for("a write", |world| {
        world.run(survivor, &["annotate", "ingressclass", "phalanx", "phalanx.dev/public-address-"]).status.success()
    });
    world.wait_for("nothing to be left", |world| {
        holders(world, ADDRESS).is_empty() && !(0..3).any(|machine| has_filter(world, machine))
    });
}

fn set(world: &World, address: &str) {
    let setting = format!("phalanx.dev/public-address={address}");
    world.phalanx(0, &["annotate", "--overwrite", "ingressclass", "phalanx", &setting]);
}

fn said(world: &World, machine: usize, command: &[&str]) -> String {
    String::from_utf8_lossy(&world.run(machine, command).stdout).into_owned()
}

fn answers(world: &World) -> bool {
    world.outside(&format!("curl -s --connect-timeout 2 -m 20 http://{ADDRESS}/ || true")).starts_with("v1 web-")
}

/// Waits until exactly one of the machines other than `lost` holds the address, and returns it.
fn sole_holder(world: &World, lost: Option<usize>) -> usize {
    let mut found = Vec::new();
    world.wait_for("exactly one holder", |world| {
        found = holders(world, ADDRESS);
        found.retain(|machine| Some(*machine) != lost);
        found.len() == 1
    });
    found[0]
}

/// The addresses in the status of these objects.
fn published(objects: &[Value]) -> Vec<&str> {
    let entries = objects.iter().filter_map(|object| object["status"]["loadBalancer"]["ingress"].as_array());
    entries.flatten().filter_map(|entry| entry["ip"].as_str()).collect()
}

/// Kills only the node's own process.
fn kill_node(world: &mut World, machine: usize) {
    let run: Value = serde_json::from_slice(&std::fs::read(world.node_dir(machine).join("run.json")).unwrap()).unwrap();
    world.machines[machine].must(&format!("kill -KILL {}", run["pid"]));
    world.running[machine].wait().unwrap();
}

fn has_filter(world: &World, machine: usize) -> bool {
    world.machines[machine].must("nft list tables").contains("phalanx-public-")
}
