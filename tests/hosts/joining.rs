//! Machines that join without explicit addresses, and the errors for addresses that cannot work.
use super::World;
use super::world::PHALANX;

/// Returns the error of an agent on the second machine that fails to join.
fn refused(world: &World, token: &str, more: &[&str]) -> String {
    let mut agent = world.machines[1].command("timeout");
    agent.args(["60", PHALANX, "agent", "--name", "h2", "--join", token, "--dir"]).arg(world.node_dir(1));
    let output = agent.args(more).output().expect("coreutils");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{said}");
    said
}

/// Restarts the first machine's server with extra flags, and returns a join token.
fn again(world: &mut World, more: &[&str]) -> String {
    if let Some(mut server) = world.running.pop() {
        world.machines[0].must("pkill -TERM -f '[s]erver --name h1'");
        server.wait().expect("it ends");
    }
    world.start_alone(0, "server", None, more);
    world.phalanx(0, &["token", "create", "--role", "server"]).trim().to_owned()
}

#[test]
fn machines_join_without_addresses_and_unusable_ones_are_reported() {
    let Some(mut world) = World::of(3) else { return };
    let token = again(&mut world, &[]);
    let said = refused(&world, &token, &[]);
    assert!(said.contains("cannot reach the cluster at 127.0.0.1:") && said.contains("--api ADDR:PORT"), "{said}");
    let token = again(&mut world, &["--api", "10.20.0.1:0"]);
    let said = refused(&world, &token, &[]);
    assert!(said.contains("the server h1 listens on 127.0.0.1:") && said.contains("--listen ADDR:PORT"), "{said}");
    let token = again(&mut world, &["--listen", "10.20.0.1:0"]);
    let said = refused(&world, &token, &["--listen", "127.0.0.1:0"]);
    assert!(said.contains("h2 would listen on 127.0.0.1, ") && said.contains("omit --listen"), "{said}");

    world.start_alone(1, "agent", Some(&token), &[]);
    world.start_alone(2, "server", Some(&token), &[]);
    world.wait_for_nodes();
    let nodes = world.list("nodes");
    for machine in &world.machines {
        let node = nodes.iter().find(|node| node["metadata"]["name"] == machine.name.as_str()).expect("a node");
        assert_eq!(node["status"]["addresses"][0]["address"], machine.address.as_str());
    }
    let kubeconfig = std::fs::read_to_string(world.node_dir(2).join("kubeconfig")).expect("a server has one");
    assert!(kubeconfig.contains("https://10.20.0.3:"), "{kubeconfig}");
}
