//! The virtual IP of the API, as a client outside the cluster sees it while servers fail.
use std::time::Instant;

use phalanx_security::JoinToken;
use serde_json::Value;

use crate::hosts::faults::freeze;
use crate::hosts::load_balancer::{SERVICE, holders};
use crate::hosts::world::World;

const ADDRESS: &str = "10.20.0.100";

/// Waits until exactly one of the machines other than `lost` holds the address, and returns it.
fn holder(world: &World, lost: Option<usize>) -> usize {
    let mut found = Vec::new();
    world.wait_for("exactly one holder", |world| {
        found = holders(world, ADDRESS);
        found.retain(|machine| Some(*machine) != lost);
        found.len() == 1
    });
    found[0]
}

#[test]
fn virtual_ip_survives_the_loss_of_its_holder_and_of_the_quorum() {
    let Some(mut world) = World::of(3) else { return };
    world.outside("ip addr add 10.20.0.200/24 dev br0");
    for (taken, why) in [("10.20.0.1", "is the address of the node h1"), ("10.20.0.200", "another machine has")] {
        let refused = world.run(0, &["server", "--name", "h1", "--listen", "10.20.0.1:0", "--virtual-ip", taken]);
        let said = String::from_utf8_lossy(&refused.stderr);
        assert!(said.contains(why), "{said}");
    }

    // Only the first server has the flag. The second listens on all addresses, and the third on another port.
    let first = ["--listen", "10.20.0.1", "--api", "10.20.0.1", "--virtual-ip", ADDRESS];
    world.start_alone(0, "server", None, &[&first[..], &["--load-balancer-addresses", "10.20.0.100/31"]].concat());
    let token = world.phalanx(0, &["token", "create", "--role", "server"]);
    assert_eq!(JoinToken::parse(token.trim()).expect("a token").address, format!("{ADDRESS}:6443"));
    world.start_alone(1, "server", Some(token.trim()), &["--listen", "0.0.0.0", "--api", "0.0.0.0"]);
    world.start(2, "server", Some(token.trim()));
    world.wait_for_nodes();
    let kubeconfig = world.node_dir(2).join("kubeconfig");
    let is_named = || std::fs::read_to_string(&kubeconfig).is_ok_and(|text| text.contains(&format!("{ADDRESS}:6443")));
    world.wait_for("the address in the kubeconfig of a later server", |_| is_named());
    world.wait_for("the holder in the status", |world| {
        let status = String::from_utf8_lossy(&world.run(2, &["status"]).stdout).into_owned();
        status.contains(&format!("virtual IP {ADDRESS}:6443 is held by h{}", holder(world, None) + 1))
    });
    world.apply(SERVICE);
    let given = |service: &Value| service["status"]["loadBalancer"]["ingress"][0]["ip"] == "10.20.0.101";
    world.wait_for("the pool's other address for the Service", |world| world.list("services").iter().any(given));

    let pki = world.node_dir(0).join("pki").display().to_string();
    let curl =
        format!("curl -s --connect-timeout 0.3 -m 10 --cacert {pki}/ca.crt https://{ADDRESS}:6443/api/v1/nodes/h1");
    let ask = |world: &World| world.outside(&format!("{curl} --cert {pki}/node.crt --key {pki}/node.key || true"));
    let answers = |world: &World| ask(world).contains("kubeletVersion");
    world.wait_for("an answer", answers);
    assert!(!world.outside(&format!("{curl} || true")).contains("kubeletVersion"), "an anonymous client reads a Node");

    // A client that only waits learns of the move from the hung holder's kernel.
    let events = world.dir().join("events");
    let watch = format!(
        "curl -sN --no-keepalive --cacert {pki}/ca.crt --cert {pki}/node.crt --key {pki}/node.key \
         'https://{ADDRESS}:6443/api/v1/services?watch=1'"
    );
    world.outside(&format!("({watch}; echo ENDED) > {} 2>&1 &", events.display()));
    let has = |text: &str| std::fs::read_to_string(&events).is_ok_and(|all| all.contains(text));
    world.wait_for("an event", |_| has("ADDED"));
    let hung = freeze(&world, holder(&world, None));
    world.wait_for("the end of the watch", |_| has("ENDED"));
    drop(hung);
    world.wait_for("an answer after the hang", answers);

    let unplugged = holder(&world, None);
    world.cable(unplugged, false);
    let began = Instant::now();
    world.wait_for("an answer of another server", answers);
    println!("the address answered again after {:.2?}", began.elapsed());
    holder(&world, Some(unplugged));
    world.cable(unplugged, true);
    world.wait_for("the returning server to release the address", |world| holders(world, ADDRESS).len() == 1);

    let last = holder(&world, None);
    world.machines[last].kill();
    world.machines[(last + 1) % 3].kill();
    world.wait_for("an error that names the cause", |world| ask(world).contains("leader"));
}
