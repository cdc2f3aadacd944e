//! A member's ports: they are chosen at the first start, and every later one binds the same, since the others look for it there. A machine may
//! have another address by then, or its user want another port: what the flags say is done, and the member tells the others where it is.
//!
//! Who joins a cluster of other machines without being told an address listens on the one from which it reaches them, at the default
//! ports unless they are taken. Everybody else begins on 127.0.0.1, at ports that the system chooses.
//!
//! Must never take another port than the one that is known, unless it is told to: others may look for the member in vain. Called by `member`.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use phalanx_transport::{StartError, Transport, TransportConfig};

use crate::layout::NodeFile;
use crate::member::{MemberConfig, MemberError};
use crate::membership::enroll::Entry;
use crate::pki::credentials::Credentials;
use crate::retry::retry;
use phalanx_security::certificates;
use phalanx_security::join::{JoinRequest, MemberRecord};
use phalanx_security::renewal::RENEW_AFTER;

/// The default UDP port of a member's transport.
pub const TRANSPORT_PORT: u16 = 7443;
/// The default TCP port of a server's API.
pub const API_PORT: u16 = 6443;
/// How long a join waits for the addresses of a name.
const RESOLVE_DEADLINE: Duration = Duration::from_secs(10);
/// How long a process that was killed may hold its ports.
const LAST_LIFE_MAX: Duration = Duration::from_secs(3);
const LISTEN_RETRY: Duration = Duration::from_millis(10);
/// This machine alone, at a port that the system chooses.
const HERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Where a member listens, by its record and its flags: its transport, and the HTTPS face that it has as a server.
pub(crate) fn places(config: &MemberConfig, member: &MemberRecord) -> [SocketAddr; 2] {
    let known = |at: &str| at.parse::<SocketAddr>().ok();
    let api = member.api.as_deref().and_then(known);
    [place(known(&member.transport), config.transport), place(api, config.api)]
}

/// Where to listen, by what is known from before and what the flag says. To name [`HERE`] says nothing.
fn place(known: Option<SocketAddr>, said: Option<SocketAddr>) -> SocketAddr {
    match (known, said) {
        (Some(known), Some(said)) if said.port() == 0 && said.ip().is_loopback() => known,
        (Some(known), Some(said)) if said.port() == 0 => SocketAddr::new(said.ip(), known.port()),
        (known, said) => said.or(known).unwrap_or(HERE),
    }
}

/// The address behind the `host:port` of a join token that this machine has a route to; IPv4 if there is a choice. Empty if there is none, which the
/// join then reports.
pub(crate) async fn resolve(server: &str) -> String {
    let found = tokio::time::timeout(RESOLVE_DEADLINE, tokio::net::lookup_host(server)).await;
    let routed = found.into_iter().flatten().flatten().filter(|at| way_to(*at).is_some());
    routed.min_by_key(SocketAddr::is_ipv6).map(|at| at.to_string()).unwrap_or_default()
}

/// The [`places`] of a member that joins for the first time through this `server`. Once it has been let in, it also knows the `members`.
pub(crate) fn first_places(config: &MemberConfig, server: &str, members: &[MemberRecord]) -> [SocketAddr; 2] {
    let [transport, api] = facing(server, members, way_to);
    let transport = at_default(transport, TRANSPORT_PORT, members.iter().map(|member| member.transport.as_str()));
    let api = at_default(api, API_PORT, members.iter().filter_map(|member| member.api.as_deref()));
    [config.transport.unwrap_or(transport), config.api.unwrap_or(api)]
}

/// The default `port` of an address that other machines reach, unless another member has it there: that one may be stopped now, and needs it back.
fn at_default<'a>(at: SocketAddr, port: u16, mut taken: impl Iterator<Item = &'a str>) -> SocketAddr {
    let default = SocketAddr::new(at.ip(), port);
    if at.ip().is_loopback() || taken.any(|taken| taken.parse() == Ok(default)) { at } else { default }
}

/// The source addresses that this machine's routes choose for a member that had the address `old`: towards the servers, towards that address, and by
/// default.
pub(crate) fn sources(old: IpAddr, members: &[MemberRecord]) -> Vec<IpAddr> {
    let servers = members.iter().filter(|member| member.server_id.is_some());
    let targets =
        servers.filter_map(|server| server.transport.parse().ok()).chain([SocketAddr::new(old, TRANSPORT_PORT)]);
    targets.filter_map(way_to).chain(way_out()).collect()
}

fn way_to(to: SocketAddr) -> Option<IpAddr> {
    way(if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }, to)
}

/// Where who joins listens unless it is told: its HTTPS face where it reaches the one that the token names from, and its transport where it reaches
/// those of the servers from, which may be on another network.
fn facing(token: &str, members: &[MemberRecord], way_to: impl Fn(SocketAddr) -> Option<IpAddr>) -> [SocketAddr; 2] {
    let way_to = |at: &str| at.parse::<SocketAddr>().ok().and_then(&way_to);
    let Some(api) = way_to(token).filter(|own| !own.is_loopback()) else { return [HERE; 2] };
    let servers = members.iter().filter(|member| member.server_id.is_some());
    // Some of them may listen on this machine alone, where it is theirs.
    let transport = servers.filter_map(|server| way_to(&server.transport)).min_by_key(IpAddr::is_loopback);
    [transport.unwrap_or(api), api].map(|own| SocketAddr::new(own, 0))
}

/// The address of this machine from which who listens on `any` of them reaches another machine, by the routes. Nothing is sent to find that out.
fn way(any: IpAddr, to: SocketAddr) -> Option<IpAddr> {
    if to.ip().is_unspecified() {
        return None;
    }
    let towards = UdpSocket::bind((any, 0)).ok()?;
    towards.connect(to).ok()?;
    towards.local_addr().ok().map(|here| here.ip())
}

/// Whether an address is another machine's. Where this one lets its programs listen at addresses that it does not have, none is.
pub(crate) fn is_elsewhere(ip: IpAddr) -> bool {
    let here = UdpSocket::bind((ip.to_canonical(), 0));
    here.is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// Why a machine cannot take part that asks the server `own` from elsewhere: its transport, or those of all servers, can only be reached from the
/// machine that they are on. `None` also where that is not certain.
pub(crate) fn apart(request: &JoinRequest, own: &MemberRecord, members: &[MemberRecord]) -> Option<String> {
    if let [transport, _] = request.addresses[..]
        && transport.is_loopback()
    {
        return Some(format!(
            "{} is to listen on {transport}, where other machines do not reach it; leave out --listen, or name an address of its machine",
            request.node
        ));
    }
    let ip = |member: &MemberRecord| Some(member.transport.parse::<SocketAddr>().ok()?.ip());
    let mut servers = members.iter().filter(|member| member.server_id.is_some()).filter_map(ip);
    let are_near = ip(own)?.is_loopback() && servers.all(|ip| ip.is_loopback());
    are_near.then(|| {
        format!(
            "the server {} listens on {}, where other machines do not reach it; start it again with --listen ADDR:PORT, an address of its machine",
            own.name, own.transport
        )
    })
}

/// Where others may reach who listens on this address; `None` where it listens on all and the machine has no way out.
pub(crate) fn reached(bound: SocketAddr) -> Option<IpAddr> {
    let ip = bound.ip();
    if ip.is_unspecified() { way_out().filter(|own| own.is_ipv4() == ip.is_ipv4()) } else { Some(ip) }
}

/// This machine's address on the interface that its default route leads through, as Kubernetes chooses one.
fn way_out() -> Option<IpAddr> {
    let routes = std::fs::read_to_string("/proc/self/net/route").ok()?;
    let interface = default_interface(&routes)?;
    let mut all = nix::ifaddrs::getifaddrs().ok()?.filter(|of| of.interface_name == interface);
    all.find_map(|of| Some(IpAddr::V4(of.address?.as_sockaddr_in()?.ip())))
}

/// Of the kernel's table of routes: the interface of the default one, and of several the one that it prefers.
fn default_interface(routes: &str) -> Option<&str> {
    let routes = routes.lines().skip(1).filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [interface, to, _, _, _, _, metric, mask, ..] = fields[..] else { return None };
        let is_default = [to, mask].iter().all(|part| part.bytes().all(|digit| digit == b'0'));
        is_default.then_some((metric.parse::<u32>().ok()?, interface))
    });
    routes.min_by_key(|(metric, _)| *metric).map(|(_, interface)| interface)
}

/// What the others are told of a member that listens there. One that listens on all addresses is reached where it reaches the servers, by the machine's
/// routes; nothing is sent to find that out. The first server reaches none, and is [where others reach it](reached).
pub(crate) fn told(bound: SocketAddr, members: &[MemberRecord]) -> SocketAddr {
    told_by(bound, members, reached)
}

fn told_by(bound: SocketAddr, members: &[MemberRecord], reached: impl Fn(SocketAddr) -> Option<IpAddr>) -> SocketAddr {
    let reaches = |server: &MemberRecord| way(bound.ip(), server.transport.parse().ok()?);
    let mut servers = members.iter().filter(|member| member.server_id.is_some());
    match bound.ip().is_unspecified() {
        true => {
            let own = servers.find_map(reaches).or_else(|| reached(bound));
            SocketAddr::new(own.unwrap_or(bound.ip()), bound.port())
        }
        false => bound,
    }
}

/// Binds a port; at a later start for a while: a process that was killed holds its ports until its last thread has ended, and so does a child
/// that it was just starting.
/// A member that joins takes a free port where the default one is in use, and no flag has `named` it.
async fn listen<T>(
    entry: Entry,
    (at, named): (SocketAddr, bool),
    on: impl Fn(SocketAddr) -> Result<T, MemberError>,
) -> Result<T, MemberError> {
    let patience = if entry == Entry::Returns { LAST_LIFE_MAX } else { Duration::ZERO };
    let taken = |error: &MemberError| matches!(error, MemberError::Listen { .. });
    match retry((patience, LISTEN_RETRY), taken, || std::future::ready(on(at))).await {
        Err(MemberError::Listen { source, .. })
            if entry == Entry::Joins && !named && source.kind() == ErrorKind::AddrInUse =>
        {
            tracing::warn!(%at, "the default port is in use; taking a free one, which firewalls must allow");
            on(SocketAddr::new(at.ip(), 0))
        }
        bound => bound,
    }
}

/// Starts the transport where the others look for it.
pub(crate) async fn transport(
    config: &MemberConfig,
    node: &NodeFile,
    entry: Entry,
    incarnation: u64,
    credentials: &Credentials,
) -> Result<Transport, MemberError> {
    let [at, _] = places(config, &node.member);
    let start = |bind| {
        let (quic, trust) = (credentials.quic()?, certificates(&credentials.trusted().borrow())?);
        let name = node.member.name.as_str();
        let mut settings = TransportConfig::new(node.cluster.as_str(), name, incarnation, bind, quic, trust);
        settings.clock = credentials.clock.clone();
        let started = Transport::start(settings).inspect(|transport| transport.set_renew_after(RENEW_AFTER));
        started.map_err(|error| match error {
            StartError::Bind { addr, source } => {
                let is_foreign = source.kind() == ErrorKind::AddrNotAvailable;
                let flag = if is_foreign {
                    "--listen (an address that only leads here, as with NAT, belongs in --advertise-address)"
                } else {
                    "--listen"
                };
                MemberError::Listen { addr, what: "transport", source, flag }
            }
            other => other.into(),
        })
    };
    listen(entry, (at, config.transport.is_some()), start).await
}

/// Binds a server's HTTPS face.
pub(crate) async fn https(
    config: &MemberConfig,
    node: &NodeFile,
    entry: Entry,
) -> Result<(SocketAddr, TcpListener), MemberError> {
    let [_, at] = places(config, &node.member);
    let bind = |addr: SocketAddr| {
        let bound = TcpListener::bind(addr).and_then(|listener| {
            listener.set_nonblocking(true)?;
            Ok((listener.local_addr()?, listener))
        });
        bound.map_err(|source| MemberError::Listen { addr, what: "HTTPS", source, flag: "--api" })
    };
    listen(entry, (at, config.api.is_some()), bind).await
}

#[cfg(test)]
mod tests {
    use phalanx_security::{JoinToken, TokenRole};

    use super::*;
    use crate::member::Member;
    use crate::pki::renewal::tests::{World, token};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_that_listens_on_all_addresses_names_one_of_them_to_who_joins() {
        let world = World::new();
        let config =
            MemberConfig { api: Some(([0, 0, 0, 0], 0).into()), ..world.config("n1", TokenRole::Server, None) };
        let server = Member::start_by(config, world.clock()).await.expect("a new cluster");
        let join = JoinToken::parse(&token(&server, TokenRole::Agent, 1).await).expect("a token");
        assert!(join.address.starts_with("127.0.0.1:"), "{join:?}");
        let kubeconfig = server.shared().kubeconfig().expect("a kubeconfig");
        assert!(kubeconfig.contains(&format!("https://{}", join.address)), "another address than {join:?}");
        server.stop(true).await;
    }

    fn servers(transports: &[&str]) -> Vec<MemberRecord> {
        let server = |transport: &&str| MemberRecord {
            name: "n1".into(),
            index: 1,
            server_id: Some(1),
            agent: true,
            transport: (*transport).to_owned(),
            ..MemberRecord::default()
        };
        transports.iter().map(server).collect()
    }

    #[test]
    fn who_joins_a_cluster_elsewhere_listens_where_it_reaches_it() {
        // It has the address 9 in each network, and no way to one of them.
        let way_to = |to: SocketAddr| match to.ip() {
            IpAddr::V4(to) => Some(to.octets()[0]).filter(|of| *of != 198).map(|of| IpAddr::from([of, 0, 0, 9])),
            IpAddr::V6(_) => Some(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 9).into()),
        };
        let at = |token: &str, transports: &[&str]| {
            facing(token, &servers(transports), way_to).map(|at| at.to_string()).join(" ")
        };
        assert_eq!(at("192.0.2.1:6443", &[]), "192.0.0.9:0 192.0.0.9:0");
        assert_eq!(at("[fd00::1]:6443", &["[fd00::1]:5"]), "[fd00::9]:0 [fd00::9]:0");
        assert_eq!(at("192.0.2.1:6443", &["", "127.0.0.1:5", "10.0.0.1:5"]), "10.0.0.9:0 192.0.0.9:0", "two networks");
        assert_eq!(at("192.0.2.1:6443", &["198.51.100.1:5"]), "192.0.0.9:0 192.0.0.9:0");
        for token in ["127.0.0.1:6443", "198.51.100.1:6443", "localhost:6443"] {
            assert_eq!(at(token, &["10.0.0.1:5"]), "127.0.0.1:0 127.0.0.1:0", "{token}");
        }
    }

    #[test]
    fn the_default_port_is_taken_on_other_machines_unless_a_member_has_it() {
        let at = |own: &str, taken: &str| {
            at_default(own.parse().expect("an address"), TRANSPORT_PORT, ["", taken].into_iter()).to_string()
        };
        assert_eq!(at("192.0.2.2:0", "192.0.2.1:7443"), "192.0.2.2:7443");
        assert_eq!(at("192.0.2.2:0", "192.0.2.2:7443"), "192.0.2.2:0");
        assert_eq!(at("127.0.0.1:0", ""), "127.0.0.1:0");
    }

    #[test]
    fn a_machine_elsewhere_is_refused_only_where_it_could_never_take_part() {
        let why = |addresses: &[&str], transports: &[&str]| {
            let request = JoinRequest {
                token_id: String::new(),
                token_secret: String::new(),
                node: "w1".into(),
                role: TokenRole::Agent,
                csr_pem: String::new(),
                addresses: addresses.iter().map(|ip| ip.parse().expect("an address")).collect(),
                clock_s: 0,
            };
            let servers = servers(transports);
            apart(&request, &servers[0], &servers).unwrap_or_default()
        };
        let (near, far) = (["127.0.0.1", "192.0.2.2"], ["192.0.2.2", "127.0.0.1"]);
        let said = why(&near, &["192.0.2.1:5"]);
        assert!(said.starts_with("w1 is to listen on 127.0.0.1,") && said.contains("leave out --listen"), "{said}");
        let said = why(&far, &["127.0.0.1:5", "127.0.0.1:6", ""]);
        assert!(said.starts_with("the server n1 listens on 127.0.0.1:5,") && said.contains("with --listen"), "{said}");
        assert_eq!(why(&far, &["192.0.2.1:5"]), "", "an agent has no HTTPS face");
        assert_eq!(why(&far, &["127.0.0.1:5", "192.0.2.1:5"]), "", "it reaches another server");
        assert_eq!(why(&near[..1], &["192.0.2.1:5"]), "", "its transport may listen on all addresses");
        assert!(!is_elsewhere([127, 0, 0, 1].into()));
    }

    #[test]
    fn who_listens_everywhere_is_known_by_where_it_reaches_the_servers() {
        let all = servers(&["", "0.0.0.0:5", "127.0.0.1:5"]);
        let told = |bound: &str, members, own: Option<&str>| {
            let own = own.map(|own| own.parse().expect("an address"));
            told_by(bound.parse().expect("an address"), members, |_| own).to_string()
        };
        assert_eq!(told("0.0.0.0:7", &all, Some("192.0.2.9")), "127.0.0.1:7");
        assert_eq!(told("0.0.0.0:7", &all[..2], Some("192.0.2.9")), "192.0.2.9:7", "the first server");
        assert_eq!(told("0.0.0.0:7", &all[..2], None), "0.0.0.0:7");
        assert_eq!(told("192.0.2.1:7", &all, None), "192.0.2.1:7");
    }

    #[test]
    fn the_way_out_of_a_machine_is_its_preferred_default_route() {
        let head = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n";
        let near = "br0\t000200C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n";
        let [slow, fast] = [("wlan0", 600), ("eth0", 100)]
            .map(|(name, metric)| format!("{name}\t00000000\t010200C0\t0003\t0\t0\t{metric}\t00000000\t0\t0\t0\n"));
        assert_eq!(default_interface(&format!("{head}{near}{slow}{fast}")), Some("eth0"));
        assert_eq!(default_interface(&format!("{head}{near}")), None);
        assert_eq!(default_interface(""), None);
    }

    #[test]
    fn a_member_stays_where_it_is_known_until_it_is_told_otherwise() {
        let at = |text: &str| text.parse::<SocketAddr>().expect("an address");
        for (known, said, place) in [
            (None, None, "127.0.0.1:0"),
            (None, Some("192.0.2.1:0"), "192.0.2.1:0"),
            (Some("192.0.2.1:7"), None, "192.0.2.1:7"),
            (Some("127.0.0.1:7"), Some("127.0.0.1:0"), "127.0.0.1:7"),
            (Some("192.0.2.1:7"), Some("127.0.0.1:0"), "192.0.2.1:7"),
            (Some("192.0.2.1:7"), Some("192.0.2.1:0"), "192.0.2.1:7"),
            (Some("192.0.2.1:7"), Some("192.0.2.2:0"), "192.0.2.2:7"),
            (Some("192.0.2.1:7"), Some("192.0.2.1:8"), "192.0.2.1:8"),
            (Some("127.0.0.1:7"), Some("192.0.2.1:0"), "192.0.2.1:7"),
        ] {
            assert_eq!(super::place(known.map(at), said.map(at)), at(place), "{known:?} {said:?}");
        }
    }
}
