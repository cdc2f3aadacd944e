//! Compares the addresses in the file with those that a machine's node remembers. Does no I/O.

use std::net::{IpAddr, SocketAddr};

use phalanx_cli_cluster::config::Settings;
use phalanx_security::TokenRole as Role;

use crate::file::{ClusterFile, Host};
use crate::machine::Machine;

/// The setting with a node's address hints.
pub const PEER: &str = "peer";

/// Returns whether `machine` remembers `host` at another address than the file gives it.
pub fn has_moved(file: &ClusterFile, host: &Host, machine: &Machine) -> bool {
    // Versions up to 0.1.11 may not have saved a node's own address in its list.
    let own = machine.identity.as_ref().filter(|node| node.member.name == host.name);
    let bound = own.and_then(|node| node.member.transport.parse::<SocketAddr>().ok());

    machine.address_of(&host.name).or(bound.map(|at| at.ip())).is_some_and(|known| known != address(file, host))
}

/// Returns the new addresses of the other voters, if the host has moved too. A member that has stayed needs none,
/// because those that have moved connect to it.
pub fn hints(file: &ClusterFile, host: &Host, machine: &Machine) -> Option<Vec<String>> {
    let voters = file.hosts.iter().filter(|other| other.role != Role::Agent && other.name != host.name);
    let moved = voters.filter(|other| has_moved(file, other, machine));
    let hints: Vec<String> = moved.map(|other| address(file, other).to_string()).collect();

    (has_moved(file, host, machine) && !hints.is_empty()).then_some(hints)
}

/// Returns the address at which other members reach a host.
fn address(file: &ClusterFile, host: &Host) -> IpAddr {
    let settings = file.settings_of(host);
    ["advertise-address", "listen"].into_iter().find_map(|key| given_ip(&settings, key)).unwrap_or(host.address)
}

/// Returns the address in a setting, unless it is a wildcard.
pub fn given_ip(settings: &Settings, key: &str) -> Option<IpAddr> {
    let text = settings.text(key)?;
    let ip = text.parse::<IpAddr>().or_else(|_| text.parse::<SocketAddr>().map(|at| at.ip()));
    ip.ok().filter(|ip| !ip.is_unspecified())
}
