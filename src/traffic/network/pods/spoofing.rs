//! The rules that keep a pod from sending under another address, because network policies identify pods by address.
//!
//! `rp_filter` is not enough: it does not cover IPv6, and a machine's loose mode overrides an interface's strict mode.
use super::{Node, egress, names};
use crate::nft::{Base, Batch, Field, Hook, Ip, Kind, Rule, Table, Value, Verdict};

const FORGED: &str = "forged-sources";
const TUNNELED: &str = "forged-tunnels";
/// The IP protocol number.
const UDP: u8 = 17;

/// Adds the rules to the node's table for this IP version.
pub(super) fn forbid(batch: &mut Batch, table: &Table, ip: Ip, node: &Node) {
    let prerouting = |priority| Some(Base { kind: Kind::Filter, hook: Hook::Prerouting, priority });
    let from_pod = Rule::new(ip).arrives_on(&names::host_ends(node.config.number));

    // This precedes conntrack, so that a forged packet cannot change the state of another pod's connection. The egress
    // proxy of a rootless node replies for all outside addresses.
    batch.add_chain(table, FORGED, prerouting(-300));
    let egress = Value::Interface(names::host_end(node.config.number, egress::UID));
    let forged = from_pod.clone().is_not(Field::InputInterface, egress).lacks_reverse_path();
    batch.add_rule(table, FORGED, &forged.verdict(&Verdict::Drop));

    // A node would unwrap such a packet and trust the addresses inside. This follows DNAT, which may change the port.
    if ip == Ip::V4 {
        batch.add_chain(table, TUNNELED, prerouting(0));
        let tunneled = from_pod
            .is(Field::Protocol, Value::Protocol(UDP))
            .is(Field::DestinationPort, Value::Port(names::VXLAN_PORT))
            .vxlan_id_within(node.config.cluster.pods);
        batch.add_rule(table, TUNNELED, &tunneled.verdict(&Verdict::Drop));
    }
}
