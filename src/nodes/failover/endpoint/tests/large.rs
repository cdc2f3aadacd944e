//! A large cluster of real lease endpoints and transports, in virtual time. No live node may ever be suspected.
//!
//! `PHALANX_TEST_NODES` sets the size, and `--nocapture` prints the timings.

mod cluster;
mod network;

use std::time::Duration;

use cluster::{Cluster, PACKET_COST, SERVERS, name};
use phalanx_api::failover::HEARTBEATS_PER_SECOND_DEFAULT;

use crate::endpoint::millis;
use crate::lease::{LeaseTimes, Millis};
use crate::rest::Pace;

const NODES_DEFAULT: usize = 200;
/// How soon a death must be found beside an idle leader. A resting node's own heartbeats would take longer.
const FOUND_MS: Millis = 500;
/// How long the cluster may take to recover from a fault.
const RECOVERY_MS: Millis = 10_000;
/// The CPU time of a packet on an overloaded leader, which then reads fewer packets than it has asked for heartbeats.
const OVERLOADED_PACKET_COST: Duration = Duration::from_micros(2_500);

/// One test, because most of the cost of a short scenario would be the handshakes.
#[test]
fn a_large_cluster_finds_each_death_and_suspects_no_live_node() {
    let size = std::env::var("PHALANX_TEST_NODES").map_or(NODES_DEFAULT, |size| size.parse().unwrap());
    let mut cluster = Cluster::start(size);
    let cluster = &mut cluster;
    settle(cluster);

    idle_leader_gets_few_packets_evenly(cluster);
    death_is_found_fast(cluster, SERVERS + 15);
    fenced_pod_gets_a_lease_at_once(cluster, SERVERS + 5);
    agent_that_is_cut_from_the_leader_renews_through_a_relay(cluster, SERVERS + 10);

    overloaded_leader_finds_only_the_dead_node(cluster, SERVERS + 20);
    death_is_found_fast(cluster, SERVERS + 25);

    many_deaths_are_found(cluster);
    all_follow_the_successor_of_a_dead_leader(cluster);
    congested_network_raises_no_suspicion(cluster);
}

fn settle(cluster: &mut Cluster) {
    cluster.within(RECOVERY_MS, "all agents are connected", |cluster| {
        cluster.all_agents(|agent| (0..SERVERS).all(|server| agent.transport.is_connected(&name(server))))
    });
    cluster.elect(0, 1);
    cluster.within(RECOVERY_MS, "all agents rest", |cluster| cluster.all_agents(|agent| agent.leases.is_resting()));

    // The first leader allows each node two seconds after its first renewal. Renewals spread out in three intervals.
    cluster.pass(2_000.max(3 * pace_ms(cluster)));
}

fn idle_leader_gets_few_packets_evenly(cluster: &mut Cluster) {
    let eighth_ms = pace_ms(cluster) / 8;
    let parts = [eighth_ms; 8].map(|ms| arrivals(cluster, ms));
    let total: usize = parts.iter().sum();
    let per_second = total as u64 * 1_000 / (8 * eighth_ms);
    println!("{:>6} ms: the idle leader gets {per_second} packets per second: {parts:?}", cluster.now);

    // A heartbeat, the acknowledgment of its answer, and some room for the servers.
    assert!(per_second < 3 * u64::from(HEARTBEATS_PER_SECOND_DEFAULT));
    assert!(parts.iter().all(|part| (total / 24..total / 4).contains(part)), "{parts:?}");
}

fn death_is_found_fast(cluster: &mut Cluster, victim: usize) {
    cluster.kill(victim);
    cluster.within(FOUND_MS, "a dead node is away", |cluster| cluster.away.contains(&victim));
    cluster.within(FOUND_MS, "it is lost", |cluster| cluster.lost.contains(&victim));
}

fn fenced_pod_gets_a_lease_at_once(cluster: &mut Cluster, node: usize) {
    let status = cluster.on(node, |agent| agent.leases.status());
    assert!(status.borrow().fenced, "a resting node holds no lease");

    cluster.on(node, |agent| agent.leases.need(true));
    cluster.within(10, "a node that needs a lease holds it", |_| !status.borrow().fenced);
    let held = status.borrow().clone();
    cluster.pass(600);
    assert_eq!(*status.borrow(), held);

    cluster.on(node, |agent| agent.leases.need(false));
    assert!(cluster.on(node, |agent| agent.leases.is_resting()));
}

fn agent_that_is_cut_from_the_leader_renews_through_a_relay(cluster: &mut Cluster, node: usize) {
    let leader = name(cluster.leader);
    let is_connected = |cluster: &Cluster| cluster.on(node, |agent| agent.transport.is_connected(&leader));

    cluster.wires.lock().cut = Some([cluster.leader, node]);
    cluster.within(2 * pace_ms(cluster) + 1_500, "a cut connection is closed", |cluster| !is_connected(cluster));
    cluster.pass(2 * pace_ms(cluster));

    let leases = cluster.on(cluster.leader, |leader| leader.leases.leases());
    let lease = leases.iter().find(|lease| lease.node == name(node)).unwrap();
    assert!(lease.age_ms <= pace_ms(cluster) + 10, "{lease:?}");
    assert!(cluster.on(node, |agent| agent.leases.is_resting()));

    cluster.wires.lock().cut = None;
    cluster.within(RECOVERY_MS, "it is connected again", is_connected);
}

fn overloaded_leader_finds_only_the_dead_node(cluster: &mut Cluster, victim: usize) {
    let leader = cluster.leader;
    let dropped = |cluster: &Cluster| cluster.wires.lock().hosts[leader].dropped;
    let dropped_before = dropped(cluster);

    cluster.wires.lock().hosts[leader].packet_cost = OVERLOADED_PACKET_COST;
    cluster.within(RECOVERY_MS, "the leader drops packets", |cluster| dropped(cluster) > dropped_before);
    cluster.kill(victim);
    cluster.pass(3_000);

    cluster.wires.lock().hosts[leader].packet_cost = PACKET_COST;
    cluster.within(RECOVERY_MS, "the node that died meanwhile is lost", |cluster| cluster.lost.contains(&victim));
    recover(cluster);
}

/// A tenth of the nodes die, in groups of three. So the neighbors of each third one are dead too.
fn many_deaths_are_found(cluster: &mut Cluster) {
    let victims = (SERVERS + 30..cluster.size()).filter(|node| node % 24 < 3);
    for victim in victims.take(cluster.size() / 10) {
        cluster.kill(victim);
    }

    cluster.within(pace_ms(cluster) + 2_000, "a tenth of the nodes are lost", |cluster| cluster.lost == cluster.dead);
    recover(cluster);
}

fn congested_network_raises_no_suspicion(cluster: &mut Cluster) {
    let congest = |cluster: &Cluster, loss_percent, queue_ms| {
        let mut wires = cluster.wires.lock();
        wires.loss_percent = loss_percent;
        wires.queue_ms = queue_ms;
    };

    congest(cluster, 50, 400);
    cluster.pass(1_500);
    assert!(!overload_delay(cluster).is_zero());

    congest(cluster, 0, 0);
    recover(cluster);
}

fn all_follow_the_successor_of_a_dead_leader(cluster: &mut Cluster) {
    let dead = cluster.leader;
    let round_trip = |node| cluster.on(node, |agent| agent.transport.round_trip(&name(dead)));
    // The agents still remember the overload, and wait three round trips longer.
    let slowest = (SERVERS..cluster.size()).filter_map(round_trip).max().unwrap();
    let closed_ms = 1_250 + 3 * millis(slowest);

    cluster.kill(dead);
    // An election takes about this long.
    cluster.pass(200);
    cluster.elect(1, 2);
    let elected = cluster.now;

    cluster.within(50, "all follow the new leader", |cluster| {
        cluster.all_agents(|agent| agent.leases.status().borrow().leader == Some((name(1), 2)))
    });
    cluster.within(closed_ms, "all have closed their connection to the old one", |cluster| {
        cluster.all_agents(|agent| !agent.transport.is_connected(&name(dead)))
    });
    cluster.within(FOUND_MS, "the old leader is lost", |cluster| cluster.lost.contains(&dead));
    recover(cluster);

    // All have renewed at the same moment, and need two intervals to get out of step.
    cluster.pass((elected + 2 * pace_ms(cluster)).saturating_sub(cluster.now));
    idle_leader_gets_few_packets_evenly(cluster);
}

/// Waits until nothing is left of a fault, other than its dead.
#[track_caller]
fn recover(cluster: &mut Cluster) {
    cluster.within(RECOVERY_MS, "the cluster has recovered", |cluster| {
        let is_anybody_late =
            || cluster.on(cluster.leader, |leader| leader.leases.overdue().len() > cluster.dead.len());
        overload_delay(cluster).is_zero() && !is_anybody_late() && cluster.all_agents(|agent| agent.leases.is_resting())
    });
    assert_eq!([&cluster.away, &cluster.lost], [&cluster.dead; 2]);
}

/// Counts the packets that reach the leader in the next `ms`.
fn arrivals(cluster: &mut Cluster, ms: Millis) -> usize {
    let arrived = |cluster: &Cluster| cluster.wires.lock().hosts[cluster.leader].arrived;
    let before = arrived(cluster);
    cluster.pass(ms);
    arrived(cluster) - before
}

fn overload_delay(cluster: &Cluster) -> Duration {
    cluster.on(cluster.leader, |leader| leader.leases.overload_delay()).unwrap()
}

/// The interval between the heartbeats of a resting node.
fn pace_ms(cluster: &Cluster) -> Millis {
    let pace = Pace::of(cluster.size(), 0, HEARTBEATS_PER_SECOND_DEFAULT, &LeaseTimes::default());
    pace.expect("the cluster is large enough to rest").watched_ms
}
