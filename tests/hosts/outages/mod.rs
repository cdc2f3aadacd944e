//! Node, server and network outages that Kubernetes tolerates must not lose a pod, data or a database request here
//! either.
//!
//! Three servers and three agents run real containers. Each scenario injects a fault, heals it, and waits for recovery; [`Cluster::survives`] checks
//! the rest. A sleep here is the duration of a fault: no check depends on how fast the cluster reacts. `--nocapture` shows the scenarios as they run.
mod client;
mod cluster;

use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;

use self::cluster::{Cluster, MACHINES, SERVERS, VICTIM};
use crate::hosts::faults::{self, apart, between, cut, freeze, leader};
use crate::hosts::switch::Weather;
use crate::hosts::world::World;

const AGENTS: [usize; 3] = [VICTIM, NEIGHBOUR, OTHER];
const NEIGHBOUR: usize = 4;
const OTHER: usize = 5;
/// The machines that run clients: a server, the database's own machine, and another agent.
const CLIENTS: [usize; 3] = [0, VICTIM, OTHER];

/// The victim's agent is frozen while its pods keep serving.
fn pause(cluster: &mut Cluster, duration: Duration) {
    cluster.survives("pause", &CLIENTS, &[], |cluster| {
        let _frozen = freeze(&cluster.world, VICTIM);
        cluster.wait_until_suspect(&[VICTIM]);
        sleep(duration);
    });
}

fn pause_leader(cluster: &mut Cluster, duration: Duration) {
    cluster.survives("pause-leader", &CLIENTS, &[], |cluster| {
        let leader = leader(&cluster.world);
        let _frozen = freeze(&cluster.world, leader);
        cluster.wait_until_suspect(&[leader]);
        sleep(duration);
    });
}

/// The victim's link is down until its Deployment has an extra pod elsewhere.
fn cut_link(cluster: &mut Cluster, duration: Duration) {
    cluster.survives("cut", &[VICTIM], &[0, OTHER], |cluster| {
        let _cut = apart(&cluster.world, &[VICTIM]);
        cluster.wait_for_replacement("web");
        sleep(duration);
    });
}

/// The switch forwards nothing.
fn blink(cluster: &mut Cluster, duration: Duration) {
    cluster.survives("blink", &[VICTIM], &[0, OTHER], |cluster| {
        let _cut = cut(&cluster.world, |_, _| true);
        sleep(duration);
    });
}

/// Like [`blink`], but the agents' ports come back only after the servers have noticed their absence.
fn blink_uneven(cluster: &mut Cluster, duration: Duration) {
    cluster.survives("blink-uneven", &[VICTIM], &[0, OTHER], |cluster| {
        let servers = cut(&cluster.world, |_, _| true);
        let _agents = cut(&cluster.world, |from, to| from >= SERVERS || to >= SERVERS);
        sleep(duration);
        drop(servers);
        leader(&cluster.world);
        sleep(duration);
    });
}

/// The leader and one more server are killed. Their machines and the network are fine.
fn quorum(cluster: &mut Cluster, duration: Duration) {
    cluster.survives("quorum", &CLIENTS, &[], |cluster| {
        let leader = leader(&cluster.world);
        let down = [leader, (leader + 1) % SERVERS];
        faults::stop(&mut cluster.world, &down, Signal::SIGKILL);
        sleep(duration);
        faults::start_again(&mut cluster.world, &down, "server");
    });
}

/// Two agents are cut off together.
fn zone(cluster: &mut Cluster, duration: Duration) {
    cluster.survives("zone", &[VICTIM, NEIGHBOUR], &[0, OTHER], |cluster| {
        let _cut = apart(&cluster.world, &[VICTIM, NEIGHBOUR]);
        cluster.wait_until_suspect(&[VICTIM, NEIGHBOUR]);
        sleep(duration);
    });
}

/// All agents lose all servers.
fn uplink(cluster: &mut Cluster, duration: Duration) {
    cluster.survives("uplink", &AGENTS, &[0], |cluster| {
        let _cut = apart(&cluster.world, &AGENTS);
        cluster.wait_until_suspect(&AGENTS);
        sleep(duration);
    });
}

/// The victim reaches every node except the leader, and still receives and reports pods.
fn no_leader(cluster: &mut Cluster, duration: Duration) {
    cluster.survives("no-leader", &[VICTIM, OTHER], &[], |cluster| {
        let leader = leader(&cluster.world);
        let _cut = between(&cluster.world, VICTIM, |other| other == leader);
        sleep(duration);
        cluster.runs_a_new_pod();
    });
}

/// Every member is restarted, in the order that the manual recommends.
fn upgrade(cluster: &mut Cluster) {
    cluster.survives("upgrade", &CLIENTS, &[], |cluster| {
        for (machine, role) in faults::upgrade_order(&cluster.world, SERVERS) {
            faults::restart(&mut cluster.world, machine, role);
            cluster.world.wait_for_nodes();
        }
    });
}

/// The victim's cable is unplugged for one second in five.
fn flap(cluster: &mut Cluster, times: usize) {
    cluster.survives("flap", &[VICTIM], &[0, OTHER], |cluster| {
        for _ in 0..times {
            cluster.world.cable(VICTIM, false);
            sleep(Duration::from_secs(1));
            cluster.world.cable(VICTIM, true);
            sleep(Duration::from_secs(4));
        }
    });
}

/// The switch drops every tenth IP packet. ARP is spared: three lost requests in a row would fail a connection with any orchestrator.
fn loss(cluster: &mut Cluster, duration: Duration) {
    cluster.survives("loss", &CLIENTS, &[], |cluster| {
        let _loss = faults::drop_frames(&cluster.world, ["ether type ip numgen random mod 10 == 0".to_owned()]);
        sleep(duration);
    });
}

/// The victim loses power. Only its Deployment replica is replaced immediately. The other pods wait until its death is
/// confirmed.
fn death(mut cluster: Cluster) {
    println!("death");
    cluster.world.cable(VICTIM, false);
    cluster.world.machines[VICTIM].kill();
    cluster.wait_for_replacement("web");
    cluster.assert_unharmed("death");

    faults::declare_dead(&cluster.world, VICTIM);
    cluster.wait_for_replacement("job");
    cluster.wait_for_replacement("recreate");
    cluster.world.wait_for("no pod on the dead machine", |world| {
        let pods = world.list("pods");
        let replicas = pods.iter().filter(|pod| pod["metadata"]["labels"]["app"] == "web").count();
        replicas == 1 && pods.iter().all(|pod| pod["spec"]["nodeName"] != *world.machines[VICTIM].name)
    });
}

fn each_outage(cluster: &mut Cluster, duration: Duration) {
    for scenario in [cut_link, pause, pause_leader, blink, blink_uneven, quorum, zone, uplink, no_leader] {
        scenario(cluster, duration);
    }
    upgrade(cluster);
}

#[test]
fn short_outages_harm_no_pod_and_a_dead_machines_pods_are_replaced() {
    let Some(world) = World::with(&["nft"], MACHINES) else { return };
    // Cap the timeout, which would otherwise grow because each fault is a false alarm.
    let mut cluster = Cluster::start(world, &json!({"suspectAfterMax": "500ms"}));
    each_outage(&mut cluster, Duration::from_secs(1));
    death(cluster);
}

#[test]
#[ignore = "release-check long"]
fn long_outages_a_flapping_link_and_packet_loss_harm_no_pod() {
    let Some(world) = World::with(&["nft"], MACHINES) else { return };
    let mut cluster = Cluster::start(world, &json!({}));
    flap(&mut cluster, 4);
    loss(&mut cluster, Duration::from_secs(20));
    each_outage(&mut cluster, Duration::from_secs(10));
    death(cluster);
}

#[test]
#[ignore = "release-check long"]
fn a_distant_agent_joins_and_keeps_its_pods_when_its_latency_changes() {
    let away =
        |round_trip_ms| Weather { distant: Some((VICTIM, Duration::from_millis(round_trip_ms))), ..Weather::default() };
    let Some(world) = World::under(away(500), 7, MACHINES) else { return };
    let mut cluster = Cluster::start(world, &json!({}));
    for (name, round_trip_ms) in [("far", 500), ("near", 0), ("delay", 500)] {
        cluster.survives(name, &CLIENTS, &[], |cluster| {
            cluster.world.weather(away(round_trip_ms));
            sleep(Duration::from_secs(10));
            cluster.runs_a_new_pod();
        });
    }
}
