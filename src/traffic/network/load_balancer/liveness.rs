//! Checks whether the holder of an address still serves it, although its node is silent.
//!
//! Moving an address cuts its connections, so suspicion alone must not do that.
use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;
use std::time::Duration;

use futures::future::join_all;
use phalanx_sys::spawn_blocking;
use tokio::net::TcpStream;
use tokio::runtime::Builder;
use tokio::time::timeout;

use super::arp::Arp;
use super::networks::{macs, vacant_on};
use crate::reaction;

const PROBES: u32 = 3;
const PROBE_TIMEOUT: Duration = Duration::from_millis(50);
const PORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether another machine answers ARP for `address`. False if this machine cannot ask, as from another network.
pub async fn is_answered(address: Ipv4Addr) -> bool {
    // Listing the interfaces and closing a packet socket both block. The caller's runtime may end meanwhile.
    let answered = spawn_blocking(move || Builder::new_current_thread().enable_all().build()?.block_on(ask(address)));
    matches!(answered.await, Ok(Ok(true)))
}

async fn ask(address: Ipv4Addr) -> io::Result<bool> {
    let link = vacant_on(address)?;
    let own = macs()?;
    let arp = Arp::open()?;
    arp.restrict_to(&link)?;

    for _ in 0..PROBES {
        arp.probe(address, &link)?;
        let answer = async {
            while !matches!(arp.next_claim().await?, (claimed, mac) if claimed == address && !own.contains(&mac)) {}
            Ok(true)
        };
        if let Ok(answer) = timeout(PROBE_TIMEOUT, answer).await {
            return answer;
        }
    }
    Ok(false)
}

/// Whether no program serves any of the TCP `ports`. Dropped packets prove nothing, because a firewall may drop them.
pub(super) async fn is_abandoned(address: Ipv4Addr, ports: &[u16]) -> bool {
    !join_all(ports.iter().map(|port| is_dead(address, *port))).await.contains(&false)
}

async fn is_dead(address: Ipv4Addr, port: u16) -> bool {
    match timeout(PORT_TIMEOUT, TcpStream::connect((address, port))).await {
        Ok(Ok(mut stream)) => timeout(PORT_TIMEOUT, reaction(&mut stream)).await.is_err(),
        Ok(Err(error)) => error.kind() == ErrorKind::ConnectionRefused,
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn an_address_is_abandoned_unless_a_program_serves_one_of_its_ports() {
        let here = Ipv4Addr::LOCALHOST;
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind((here, 0).into()).unwrap();
        let listener = TcpListener::bind((here, 0)).await.unwrap();
        let ports = [closed.local_addr().unwrap().port(), listener.local_addr().unwrap().port()];

        let serve_once = async { drop(listener.accept().await) };
        assert!(!tokio::join!(is_abandoned(here, &ports), serve_once).0);
        assert!(is_abandoned(here, &ports).await);
    }
}
