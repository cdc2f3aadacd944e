//! The addresses that a member advertises from behind NAT or a load balancer, and how it follows a change of its
//! machine's address. Both are stored in `addresses.json`, so later starts need no flags.
//!
//! A member moves only to another address of the same interface, so that a VPN that comes up late does not move it to
//! the machine's public address. It never leaves an address that the machine still has, or one that was set by a flag.

pub mod ports;
pub(crate) mod reachability;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::sys::socket::SockaddrStorage;
use phalanx_security::fingerprint;
use phalanx_security::join::MemberRecord;
use rustls::pki_types::DnsName;
use serde::{Deserialize, Serialize};

use super::layout::{self, LayoutError, NodeDir};
use super::member::MemberConfig;
use super::member::identity::NodeIdentity;
use super::membership::roster::Roster;

pub use super::addresses::ports::{API_PORT, TRANSPORT_PORT};

/// How often a running member checks that the machine still has its address.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// The addresses at which others reach a member, if they differ from those that it listens on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Advertised {
    /// The address that other nodes connect to. The ports are those that the member listens on.
    pub address: Option<IpAddr>,
    /// The API endpoint written to kubeconfigs and join tokens. Servers only.
    pub api: Option<ApiEndpoint>,
    /// Additional names and addresses for a server's certificate, as returned by [`parse_san`].
    pub tls_sans: Vec<String>,
}

impl Advertised {
    /// Returns what the member in `dir` advertised at its last start.
    pub fn of(dir: &NodeDir) -> Result<Self, LayoutError> {
        Ok(AddressFile::load(dir)?.advertised)
    }

    /// The advertised names and addresses that a server's certificate must contain.
    pub(super) fn names(&self) -> Vec<String> {
        let (address, api) = (self.address.map(|ip| ip.to_string()), self.api.as_ref().map(|api| api.host.clone()));
        address.into_iter().chain(api).chain(self.tls_sans.iter().cloned()).collect()
    }

    /// Returns the record that other members see: `local`, with the advertised address in place of the bound one.
    pub(super) fn record(&self, local: &MemberRecord) -> MemberRecord {
        let outside = |at: &String| match (self.address, at.parse::<SocketAddr>()) {
            (Some(ip), Ok(at)) => SocketAddr::new(ip, at.port()).to_string(),
            _ => at.clone(),
        };
        MemberRecord { transport: outside(&local.transport), api: local.api.as_ref().map(outside), ..local.clone() }
    }
}

/// A DNS name or address at which clients reach the API, such as that of a load balancer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiEndpoint {
    host: String,
    /// `None`: the port that the server listens on.
    port: Option<u16>,
}

impl ApiEndpoint {
    /// `host:port`, for a server that listens on `own_port`.
    pub(super) fn authority(&self, own_port: u16) -> String {
        let port = self.port.unwrap_or(own_port);
        match self.host.parse::<IpAddr>() {
            Ok(ip) => SocketAddr::new(ip, port).to_string(),
            Err(_) => format!("{}:{port}", self.host),
        }
    }
}

/// Why a text is not a valid name or address for a server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError {
    #[error("expected HOST or HOST:PORT, such as api.example.org:443")]
    InvalidEndpoint,
    #[error("{0} is not the address of a host")]
    NotAHost(IpAddr),
    #[error("names that end in .phalanx are reserved for nodes")]
    Reserved,
    #[error("expected an IP address or a DNS name, without a port")]
    InvalidName,
}

impl std::str::FromStr for ApiEndpoint {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let invalid = || AddressError::InvalidEndpoint;
        let (host, port) = match text.rsplit_once(':').filter(|_| text.parse::<IpAddr>().is_err()) {
            Some((host, port)) => (host, Some(port.parse().ok().filter(|port| *port != 0).ok_or_else(invalid)?)),
            None => (text, None),
        };
        let host = parse_san(host.trim_matches(['[', ']'])).ok().filter(|host| !host.starts_with('*'));
        Ok(Self { host: host.ok_or_else(invalid)?, port })
    }
}

/// Checks a subject alternative name of a certificate, and returns its canonical form.
///
/// # Errors
/// Fails if `text` is neither a host address nor a DNS name, or if the name is reserved.
pub fn parse_san(text: &str) -> Result<String, AddressError> {
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    match name.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() || ip.is_multicast() => Err(AddressError::NotAHost(ip)),
        Ok(ip) => Ok(ip.to_string()),
        // The transport derives a node's identity from such a name.
        Err(_) if name.ends_with(".phalanx") => Err(AddressError::Reserved),
        Err(_) if DnsName::try_from(name.strip_prefix("*.").unwrap_or(&name)).is_ok() => Ok(name),
        Err(_) => Err(AddressError::InvalidName),
    }
}

/// `addresses.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct AddressFile {
    pub advertised: Advertised,
    /// The interface that had the member's address at its last start.
    interface: Option<Interface>,
    /// SHA-256 of the machine's id at that start.
    machine: Option<String>,
}

impl AddressFile {
    pub(super) fn load(dir: &NodeDir) -> Result<Self, LayoutError> {
        Ok(layout::load(&dir.addresses())?.unwrap_or_default())
    }

    /// Records the advertised addresses, interface and machine of this start. `local` has the bound addresses.
    pub(super) fn record(dir: &NodeDir, advertised: Advertised, local: &MemberRecord) -> Result<Self, LayoutError> {
        let own = local.transport.parse::<SocketAddr>().ok().map(|at| at.ip()).filter(|ip| !ip.is_loopback());
        let interface = own.and_then(|own| assigned().into_iter().find(|(ip, _)| *ip == own));
        // The nodes of `up` always get explicit names, and never move to another machine.
        let machine = machine().filter(|_| !dir.is_of_local_cluster());
        let file = Self { advertised, interface: interface.map(|(_, interface)| interface), machine };
        if file != Self::load(dir)? {
            layout::save(&dir.addresses(), &file)?;
        }
        Ok(file)
    }

    fn is_of_another_machine(&self) -> bool {
        self.machine.is_some() && machine().is_some_and(|here| Some(&here) != self.machine.as_ref())
    }

    /// Moves a starting member from an address that its machine no longer has to the address that replaced it.
    pub(super) fn follow(&self, member: &mut MemberRecord, members: &[MemberRecord]) {
        let Ok(old) = member.transport.parse::<SocketAddr>().map(|at| at.ip()) else { return };
        // A cloned machine must not take over the node of its original.
        if !ports::is_elsewhere(old) || self.is_of_another_machine() {
            return;
        }
        let Some(new) = self.successor(old, members) else { return };
        tracing::info!(%old, %new, "the address of this machine has changed");
        for place in [Some(&mut member.transport), member.api.as_mut()].into_iter().flatten() {
            if let Some(at) = place.parse::<SocketAddr>().ok().filter(|at| at.ip() == old) {
                *place = SocketAddr::new(new, at.port()).to_string();
            }
        }
    }

    fn successor(&self, old: IpAddr, members: &[MemberRecord]) -> Option<IpAddr> {
        let routed = ports::sources(old, members);
        // An IPv6 address cannot be bound until duplicate address detection has finished.
        successor(old, self.interface.as_ref(), &assigned(), &routed).filter(|new| !ports::is_elsewhere(*new))
    }
}

/// Returns whether the member in `dir` last ran on another machine, according to `/etc/machine-id`.
pub fn is_of_another_machine(dir: &NodeDir) -> bool {
    AddressFile::load(dir).is_ok_and(|file| file.is_of_another_machine())
}

fn machine() -> Option<String> {
    let id = std::fs::read_to_string("/etc/machine-id").ok().filter(|id| !id.trim().is_empty())?;
    Some(fingerprint(id.trim().as_bytes()))
}

/// How an address is assigned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Interface {
    name: String,
    /// An IPv4 address with a /32 mask. Load balancer addresses have one, and a node must not adopt those.
    single: bool,
}

/// The addresses of this machine at which other machines may reach it.
fn assigned() -> Vec<(IpAddr, Interface)> {
    let ip = |address: Option<&SockaddrStorage>| match address?.as_sockaddr_in() {
        Some(v4) => Some(IpAddr::V4(v4.ip())),
        None => Some(IpAddr::V6(address?.as_sockaddr_in6()?.ip())),
    };
    let is_global = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    };
    let assignment = |of: InterfaceAddress| {
        let single = ip(of.netmask.as_ref()) == Some([u8::MAX; 4].into());
        Some((ip(of.address.as_ref()).filter(is_global)?, Interface { name: of.interface_name, single }))
    };
    getifaddrs().into_iter().flatten().filter_map(assignment).collect()
}

/// Returns the first address in the family of `any`, preferring those that cannot be a load balancer's.
fn first_address(any: IpAddr, assigned: &[(IpAddr, Interface)]) -> Option<IpAddr> {
    let fitting = assigned.iter().filter(|(ip, _)| ip.is_ipv4() == any.is_ipv4());
    fitting.min_by_key(|(_, on)| on.single).map(|(ip, _)| *ip)
}

/// Returns the address that replaces `old`. `routed` has the source addresses that the routing table selects, best
/// first. They break ties between the addresses of the interface, and are the only candidates if the interface is
/// unknown.
fn successor(
    old: IpAddr,
    interface: Option<&Interface>,
    assigned: &[(IpAddr, Interface)],
    routed: &[IpAddr],
) -> Option<IpAddr> {
    if assigned.iter().any(|(ip, _)| *ip == old) {
        return None;
    }
    let fitting =
        assigned.iter().filter(|(ip, on)| ip.is_ipv4() == old.is_ipv4() && interface.is_none_or(|was| was == on));
    let fitting: Vec<IpAddr> = fitting.map(|(ip, _)| *ip).collect();
    routed.iter().find(|ip| fitting.contains(ip)).or(interface.and(fitting.first())).copied()
}

/// The addresses that were set by the member's flags.
pub(super) fn pinned(config: &MemberConfig) -> Vec<IpAddr> {
    [config.transport, config.api, config.shared_api].into_iter().flatten().map(|at| at.ip()).collect()
}

/// Resolves when the member's address has been replaced by one that a restart would move to.
pub(super) async fn moved(me: &NodeIdentity, roster: &Roster) -> IpAddr {
    let own = me.node.member.transport.parse::<SocketAddr>().ok().map(|at| at.ip());
    let Some(old) = own.filter(|ip| !ip.is_loopback() && !ip.is_unspecified()) else {
        return std::future::pending().await;
    };
    let mut was_gone = false;
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let is_gone = ports::is_elsewhere(old);
        let pinned = me.pinned.iter().find(|ip| is_gone && ports::is_elsewhere(**ip));
        if is_gone
            && pinned.is_none()
            && let Some(new) = me.addresses.successor(old, &roster.members().borrow())
        {
            return new;
        }
        match (std::mem::replace(&mut was_gone, is_gone), is_gone, pinned) {
            (false, true, Some(named)) => tracing::error!(
                "this machine no longer has the address {named} given in --listen or --api; restart the node with its new address, or with 0.0.0.0 to follow such changes"
            ),
            (false, true, None) => {
                tracing::warn!("this machine no longer has the address {old}; waiting for its interface to get one");
            }
            (true, false, _) => tracing::info!("this machine has the address {old} again"),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
