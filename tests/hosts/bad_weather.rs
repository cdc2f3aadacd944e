//! Clusters on a network with delay, packet loss and one-way links.
use std::time::Duration;

use serde_json::{Value, json};

use super::switch::Weather;
use super::world::World;
use super::{Callers, Page, SERVICE, faults, ready, web};

/// The conditions of a busy network between two buildings.
fn bad() -> Weather {
    Weather { delay: Duration::from_millis(5), lost: 2, ..Weather::default() }
}

fn on(world: &World, machine: &str) -> usize {
    ready(world).iter().filter(|pod| pod["spec"]["nodeName"] == machine).count()
}

fn uids(world: &World) -> Vec<Value> {
    world.list("pods").iter().map(|pod| pod["metadata"]["uid"].clone()).collect()
}

/// Waits until one pod runs on each machine, rebalancing if a node was suspect during scheduling, which can happen
/// under load.
fn spread(world: &World) {
    world.wait_for("one on each machine", |world| {
        let is_spread = ["h1", "h2", "h3"].iter().all(|machine| on(world, machine) == 1);
        if !is_spread && ready(world).len() == 3 {
            // Scaling down removes pods that share a machine first.
            for replicas in [2, 3] {
                world.phalanx(0, &["scale", "deployment/web", "--replicas", &replicas.to_string()]);
                world.wait_for("as many as wanted", |world| ready(world).len() == replicas);
            }
        }
        is_spread && uids(world).len() == 3
    });
}

#[test]
fn cluster_tolerates_lossy_network_and_detects_one_way_links() {
    let Some(mut world) = World::under(bad(), 7, 3) else { return };
    world.found(1);
    faults::configure(&world, &json!({"suspectAfterMax": "1s"}));
    world.load_busybox();
    world.apply(&web(3, "v1"));
    world.apply(SERVICE);
    spread(&world);
    let services = world.list("services");
    let service = services.iter().find(|service| service["metadata"]["name"] == "web").expect("a service");
    let page = Page::at(service["spec"]["clusterIP"].as_str().expect("an address"));

    // A pod is Ready before the other machines have heard of it.
    world.wait_for("the Service's rules", |world| {
        let rules = world.machines[1].must("nft list ruleset");
        let addresses: Vec<_> = ready(world).iter().map(|pod| pod["status"]["podIP"].clone()).collect();
        addresses
            .iter()
            .all(|address| address.as_str().is_some_and(|address| rules.contains(&format!("{address} . 8080"))))
    });

    // Delayed and lost frames slow things down, but must not lose a response, a node or a pod.
    let before = uids(&world);
    let (asked, failed) = Callers::start(&world, 1, &page).finish(&world, 200);
    assert!(failed.is_empty(), "{} of {asked} failed: {failed:?}", failed.len());
    world.wait_for("the same pods", |world| uids(world) == before);

    // First a machine that cannot send, then one that cannot receive. Both become suspect.
    for (mute, deaf) in [(vec![2], vec![]), (vec![], vec![2])] {
        world.weather(Weather { mute, deaf, ..bad() });
        world.wait_for("replaced on the others", |world| on(world, "h3") == 0 && ready(world).len() == 3);
        let (asked, failed) = Callers::start(&world, 1, &page).finish(&world, 20);
        assert!(failed.is_empty(), "{} of {asked} failed beside a lost machine: {failed:?}", failed.len());
        world.weather(bad());
        world.wait_for_nodes();
        world.wait_for("the same pods as before", |world| uids(world) == before && ready(world).len() == 3);
        world.wait_for("the extra pod has ended", |world| {
            world.machines.iter().all(|machine| machine.must("pgrep -f '[p]od-shim' | wc -l") == "1\n")
        });
    }
}
