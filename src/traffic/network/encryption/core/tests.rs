//! Tests the planner against a model of the kernel's interface.
use super::*;
use crate::pods::NodeRoute;

const ALL: [&str; 2] = ["10.244.0.0/14", "fd00::/64"];

struct Node {
    planner: Planner,
    key: KeyPair,
    device: Device,
    now: Instant,
}

impl Node {
    fn new(is_server: bool) -> Self {
        let cluster = ClusterNetwork::parse(Some(&ALL.join(",")), Some("10.96.0.0/12,fd01::/108")).unwrap();
        let planner = Planner::new(cluster, is_server);
        Self { planner, key: pair(200), device: Device::default(), now: Instant::now() }
    }

    /// Plans, and applies the changes as the kernel does.
    fn update(&mut self, peers: &[Peer]) -> (Vec<DeviceChange>, Vec<Reach>) {
        let (changes, reaches) = self.planner.plan(&self.key, peers, &self.device, self.now);
        for change in changes.clone() {
            match change {
                DeviceChange::Key(key) => self.device.key = Some(key.public),
                DeviceChange::Port(port) => self.device.port = port,
                DeviceChange::Remove(key) => drop(self.device.peers.remove(&key)),
                DeviceChange::Peer { key, endpoint, ranges, keepalive_s } => {
                    for other in self.device.peers.values_mut() {
                        other.ranges.retain(|range| ranges.as_ref().is_none_or(|moved| !moved.contains(range)));
                    }
                    let peer = self.device.peers.entry(key).or_default();
                    (peer.endpoint, peer.keepalive_s) = (endpoint.or(peer.endpoint), keepalive_s);
                    peer.ranges = ranges.unwrap_or_else(|| peer.ranges.clone());
                }
            }
        }
        (changes, reaches)
    }

    fn handshake(&mut self, key: u8, from: &str) {
        let peer = self.device.peers.get_mut(&[key; 32]).unwrap();
        (peer.endpoint, peer.handshake_s) = (from.parse().ok(), Some(peer.handshake_s.unwrap_or(0) + 1));
    }

    fn ranges(&self, key: u8) -> Vec<String> {
        self.device.peers[&[key; 32]].ranges.iter().map(ToString::to_string).collect()
    }

    fn endpoint(&self, key: u8) -> String {
        self.device.peers[&[key; 32]].endpoint.unwrap().to_string()
    }
}

fn pair(key: u8) -> KeyPair {
    KeyPair { private: [77; 32], public: [key; 32] }
}

fn peer(number: u8, is_server: bool) -> Peer {
    let route = NodeRoute { number: number.into(), address: [192, 0, 2, number].into() };
    Peer { route, key: [number; 32], next_key: None, is_server, is_connected: true }
}

#[test]
fn peers_get_only_their_own_ranges_and_removed_ones_are_dropped() {
    let (mut node, peers) = (Node::new(true), [peer(1, true), peer(2, false)]);
    node.update(&peers);
    node.handshake(1, "192.0.2.1:7445");
    assert_eq!(node.update(&peers), (Vec::new(), vec![Reach::Direct, Reach::Unreached]), "servers use no relay");
    assert_eq!(node.ranges(2), ["10.244.2.0/24", "fd00::200/120"]);
    assert_eq!(node.update(&peers[..1]).0, [DeviceChange::Remove([2; 32])]);
    assert!(!format!("{:?}", node.key).contains("77"), "the private key is never printed");
}

#[test]
fn learned_endpoint_is_kept_while_there_is_a_session_even_across_a_restart() {
    let (mut node, peers) = (Node::new(true), [peer(2, false)]);
    node.update(&peers);
    node.handshake(2, "198.51.100.7:40000");
    let mut node = Node { device: node.device, ..Node::new(true) };
    assert_eq!(node.update(&peers).0, []);
    node.now += SESSION_MAX;
    assert_eq!(node.update(&peers).1, [Reach::Unreached]);
    assert_eq!(node.endpoint(2), "192.0.2.2:7445");
}

#[test]
fn agents_without_a_session_meet_at_the_first_connected_server() {
    let (mut node, mut peers) = (Node::new(false), [peer(1, true), peer(2, true), peer(3, false)]);
    assert_eq!(node.update(&peers).1, [Reach::Unreached; 3]);
    node.handshake(1, "192.0.2.1:7445");
    node.handshake(2, "192.0.2.2:7445");
    assert_eq!(node.update(&peers).1, [Reach::Direct, Reach::Direct, Reach::Relayed]);
    let relays = |node: &Node, key| ALL.iter().all(|all| node.ranges(key).iter().any(|range| range == all));
    assert!(relays(&node, 1) && !relays(&node, 2) && node.ranges(3).is_empty());

    peers[0].is_connected = false;
    node.update(&peers);
    assert!(relays(&node, 2) && !relays(&node, 1));
    peers[1].is_connected = false;
    assert_eq!(node.update(&peers).1[2], Reach::Relayed, "the kernel relays without the control plane");

    node.handshake(3, "192.0.2.3:7445");
    assert_eq!(node.update(&peers).1[2], Reach::Direct);
    assert_eq!(node.ranges(3).len(), 2);
}

#[test]
fn range_moves_to_an_announced_key_with_its_first_handshake() {
    let (mut node, mut peers) = (Node::new(true), [peer(2, false)]);
    node.update(&peers);
    node.handshake(2, "198.51.100.7:40000");
    peers[0].next_key = Some([22; 32]);
    node.update(&peers);
    assert!(node.planner.expects_new_key(node.now) && !node.planner.expects_new_key(node.now + EXPECTED_MAX));
    assert_eq!((node.ranges(2).len(), node.ranges(22).len()), (2, 0));

    node.handshake(22, "198.51.100.7:40000");
    let (changes, reaches) = node.update(&peers);
    assert_eq!((changes.last(), reaches[0]), (Some(&DeviceChange::Remove([2; 32])), Reach::Direct));
    assert!(node.ranges(22).len() == 2 && !node.planner.expects_new_key(node.now));
    (peers[0].key, peers[0].next_key) = ([22; 32], None);
    assert_eq!(node.update(&peers).0, []);

    peers[0].key = [23; 32];
    node.update(&peers);
    assert_eq!(node.endpoint(23), "198.51.100.7:40000", "an unannounced key inherits the endpoint");
}

#[test]
fn own_new_key_starts_a_handshake_with_every_peer() {
    let (mut node, peers) = (Node::new(true), [peer(2, false)]);
    node.update(&peers);
    node.key = pair(201);
    let keepalive = |keepalive_s| DeviceChange::Peer { key: [2; 32], endpoint: None, ranges: None, keepalive_s };
    assert_eq!(node.update(&peers).0, [DeviceChange::Key(pair(201)), keepalive(0), keepalive(KEEPALIVE_S)]);
}
