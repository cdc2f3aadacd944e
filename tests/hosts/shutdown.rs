//! Graceful shutdown of a machine.
use super::{Callers, Page, SERVICE, World, condition, ready, web};

#[test]
fn a_machine_that_is_switched_off_hands_over_its_pods_and_drops_no_request() {
    let Some(mut world) = World::of(2) else { return };
    world.found(1);
    world.load_busybox();
    world.apply(&web(4, "v1"));
    world.apply(SERVICE);
    let victim = world.machines[1].name.clone();
    let on = |world: &World, node: &str| ready(world).iter().filter(|pod| pod["spec"]["nodeName"] == *node).count();
    world.wait_for("two pods on each machine", |world| on(world, &victim) == 2 && ready(world).len() == 4);
    let services = world.list("services");
    let service = services.iter().find(|service| service["metadata"]["name"] == "web").expect("a service");
    let address = service["spec"]["clusterIP"].as_str().expect("an address").to_owned();
    world.wait_for("an answer", |world| {
        let answer = world.machines[0].sh(&format!("curl -s -m 3 http://{address}/"));
        String::from_utf8_lossy(&answer.stdout).starts_with("v1 web-")
    });

    let callers = Callers::start(&world, 0, &Page::at(&address));
    let said = world.phalanx(1, &["shutdown"]);
    assert_eq!(said, "2 pods have terminated; the machine can be powered off\n");
    world.wait_for("replaced", |world| ready(world).len() == 4 && on(world, &victim) == 0);
    let (asked, failed) = callers.finish(&world, 20);
    assert!(failed.is_empty(), "{} of {asked} failed: {:?}", failed.len(), &failed[..failed.len().min(5)]);
    world.wait_for("the node says that it is not ready", |world| {
        world.list("nodes").iter().any(|node| node["metadata"]["name"] == *victim && !condition(node, "Ready"))
    });
    let ended: Vec<_> = world.list("pods").into_iter().filter(|pod| pod["status"]["reason"] == "Terminated").collect();
    assert_eq!(ended.len(), 2);
}
