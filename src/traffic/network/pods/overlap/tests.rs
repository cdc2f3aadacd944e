//! Tests which routes keep a new cluster from its ranges, and which a running node reports.
use super::*;

const ROUTER: &str = "192.0.2.254";
const PEER: &str = "192.0.2.2";

fn config() -> PodNetworkConfig {
    let cluster = ClusterNetwork::parse(Some("10.244.0.0/14,fd00:1::/64"), Some("10.96.0.0/12,fd00:2::/108")).unwrap();
    let node_ip = [192, 0, 2, 1].into();
    PodNetworkConfig { cluster, number: 1, node_ip, mtu: None, overlay: Overlay::Auto, plugins: false }
}

fn connected(to: &str) -> Route {
    Route { ours: false, ..Route::new(to.parse().unwrap(), Some(2)) }
}

fn routed(to: &str, via: &str) -> Route {
    Route { via: Some(via.parse().unwrap()), ..connected(to) }
}

#[test]
fn only_a_network_inside_a_range_takes_it_and_only_harm_is_reported() {
    let config = config();
    let nodes = [NodeRoute { number: 2, address: PEER.parse().unwrap() }];

    for (route, is_taken, is_reported) in [
        (connected("0.0.0.0/1"), false, false),
        (routed("10.0.0.0/8", ROUTER), false, false),
        (connected("fd00::/8"), false, false),
        (connected("172.17.0.0/16"), false, false),
        (connected("fd00:1::200/128"), false, false),
        (Route { ours: true, ..connected("10.244.2.0/24") }, false, false),
        (routed("10.96.0.0/12", ROUTER), true, false),
        (routed("10.244.0.0/14", ROUTER), true, false),
        (routed("10.244.2.0/24", PEER), true, false),
        (connected("10.246.0.0/16"), true, false),
        (routed("10.246.0.0/16", ROUTER), true, true),
        (connected("10.244.2.0/24"), true, true),
        (connected("10.100.0.0/16"), true, true),
        (connected("fd00:2::/112"), true, true),
        (routed("0.0.0.0/0", "10.100.0.1"), true, true),
        (Route { source: Some([10, 100, 0, 5].into()), ..connected("10.0.0.0/8") }, true, true),
    ] {
        assert_eq!(refuse_taken(&[route], &config.cluster, config.cluster.pods()).is_err(), is_taken, "{route:?}");
        assert_eq!(harmful(&[route], &config, &nodes).len(), usize::from(is_reported), "{route:?}");
    }
}

#[test]
fn routes_that_routers_or_plugins_provide_for_pods_are_not_reported() {
    let routes = [routed("10.244.2.0/24", ROUTER)];
    assert_eq!(harmful(&routes, &PodNetworkConfig { overlay: Overlay::Routes, ..config() }, &[]), []);
    assert_eq!(harmful(&routes, &PodNetworkConfig { plugins: true, ..config() }, &[]), []);
}

#[test]
fn a_node_does_not_lock_out_its_own_machine() {
    assert!(refuse_lockout(&config()).is_ok());
    assert!(refuse_lockout(&PodNetworkConfig { node_ip: [10, 100, 0, 5].into(), ..config() }).is_err());
}

#[test]
fn connected_network_inside_the_pod_range_is_found() {
    let pods = ClusterNetwork::default().pods;
    let lan = connected("10.244.0.0/23");
    assert_eq!(network_inside(&[lan], pods), Some(lan.to));
    assert_eq!(network_inside(&[routed("10.244.0.0/23", ROUTER), Route { ours: true, ..lan }], pods), None);
    assert_eq!(network_inside(&[connected("192.0.2.0/24")], pods), None);
}
