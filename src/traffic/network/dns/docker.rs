//! Serves Docker's resolver address inside a pod. Configuration files name it, as with nginx's `resolver 127.0.0.11`.
//!
//! The rules are in the pod's own network namespace, and end with it.
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use futures::FutureExt;

use crate::nft::{Base, Batch, Family, Field, Hook, Ip, Kind, Rule, Socket, Table, Value};
use crate::pods::PodSide;
use crate::pods::links::Route;
use crate::pods::netlink::Netlink;

const RESOLVER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));
const PORT: u16 = 53;
/// The IP protocol numbers of TCP and UDP.
const PROTOCOLS: [u8; 2] = [6, 17];
/// The index of the loopback interface in every network namespace.
const LOOPBACK: u32 = 1;
const OUTPUT: &str = "output";

/// Sends the queries of the pod with the address `pod` to `server`. Blocks.
///
/// # Errors
/// The namespace cannot be entered, or the kernel rejected a change.
pub fn redirect(namespace: &Path, pod: Ipv4Addr, server: Ipv4Addr) -> io::Result<()> {
    PodSide::new(File::open(namespace)?).run(|| {
        // A query with a loopback source could leave the pod only with `route_localnet`, which would let neighbors
        // reach the pod's loopback interface.
        let route = Route { local: true, source: Some(pod.into()), ..Route::host(RESOLVER, LOOPBACK) };
        let netlink = Netlink::open()?;
        netlink.replace_route(route).now_or_never().unwrap_or_else(|| Err(io::ErrorKind::WouldBlock.into()))?;

        Socket::open().and_then(|mut socket| socket.commit(rules(server))).map_err(io::Error::other)
    })?
}

fn rules(server: Ipv4Addr) -> Batch {
    let table = Table::new(Family::Ipv4, "phalanx-resolver".to_owned());
    let mut batch = Batch::new();
    batch.add_table(&table);
    batch.add_chain(&table, OUTPUT, Some(Base { kind: Kind::Nat, hook: Hook::Output, priority: -100 }));
    batch.flush_chain(&table, OUTPUT);

    for protocol in PROTOCOLS {
        let query = Rule::new(Ip::V4)
            .is(Field::Destination, Value::Ip(RESOLVER))
            .is(Field::Protocol, Value::Protocol(protocol))
            .is(Field::DestinationPort, Value::Port(PORT));
        batch.add_rule(&table, OUTPUT, &query.dnat_to(SocketAddr::from((server, PORT))));
    }
    batch
}
