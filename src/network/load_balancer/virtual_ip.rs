//! The virtual IP of the API: an address that moves between servers. `election` decides, and this module executes.
//!
//! Like a load balancer address, it expires on the interface unless it is renewed, so a killed or frozen server loses
//! it. Any machine on the network can send ARP, and so disturb the address; TLS keeps it from impersonating a server.
use std::convert::Infallible;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use futures::FutureExt;
use nix::sys::socket::LinkAddr;
use tokio::time::{Instant, MissedTickBehavior};

use super::arp::{Arp, Mac};
use super::election::{Election, Frame};
use super::networks::{macs, vacant_on};
use super::{ADDRESS_LIFETIME_S, RENEW_MS};
use crate::pods::netlink::Netlink;

/// How often the server checks whether it leads.
const TICK: Duration = Duration::from_millis(25);
/// The time for closing the connections to an address before its removal, after which the kernel can send nothing.
const CLOSING: Duration = Duration::from_millis(20);
/// How long another machine has to answer a probe for its address.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(300);

/// An address that this machine is able to hold. Dropping it removes the address from the interface.
pub struct VirtualIp {
    address: Ipv4Addr,
    link: LinkAddr,
    arp: Arp,
    /// The MACs of this machine. With two interfaces on one network, it answers its own probes.
    own: Vec<Mac>,
    /// When the address was last renewed, if it is on the interface.
    renewed: Option<Instant>,
}

impl VirtualIp {
    /// Checks that this machine can hold `address`, without taking it.
    ///
    /// # Errors
    /// The address is the machine's own or on none of its networks, or the user may not send ARP.
    pub fn open(address: Ipv4Addr) -> io::Result<Self> {
        let link = vacant_on(address)?;
        let needs_root =
            |error: io::Error| io::Error::other(format!("cannot send ARP ({error}); run the server as root"));
        Ok(Self { address, link, arp: Arp::open().map_err(needs_root)?, own: macs()?, renewed: None })
    }

    /// Returns whether another machine answers for the address.
    pub async fn is_in_use(&self) -> bool {
        let answer = async {
            self.arp.probe(self.address, &self.link)?;
            while !self.is_rival(self.arp.next_claim().await?) {}
            io::Result::Ok(())
        };
        matches!(tokio::time::timeout(ANSWER_TIMEOUT, answer).await, Ok(Ok(())))
    }

    /// Takes and releases the address as the election decides, and reports each change to `held`. `leads` returns
    /// whether this server leads with a quorum at that very moment. `turn` is a number that differs between servers.
    ///
    /// # Errors
    /// The interface is down or gone.
    pub async fn hold(mut self, turn: u32, leads: impl Fn() -> bool, held: impl Fn(bool)) -> io::Result<Infallible> {
        let (mut election, start, mut ticks) = (Election::new(turn), Instant::now(), tokio::time::interval(TICK));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let claim = tokio::select! {
                claim = self.arp.next_claim() => Some(claim?),
                _ = ticks.tick() => None,
            };
            let (now_ms, is_leader) = (u64::try_from(start.elapsed().as_millis()).unwrap_or_default(), leads());
            if claim.is_some_and(|claim| self.is_rival(claim)) {
                election.claimed(now_ms, is_leader);
            }
            let frame = election.tick(now_ms, is_leader);
            if election.holds != self.renewed.is_some() {
                held(election.holds);
            }
            if election.holds && self.renewed.is_none_or(|at| at.elapsed() >= Duration::from_millis(RENEW_MS)) {
                self.renewed = Some(Instant::now());
                self.set(true).await?;
            } else if !election.holds && self.renewed.is_some() {
                tokio::time::sleep(CLOSING).await;
                self.set(false).await?;
                self.renewed = None;
            }
            match frame {
                // The server may have been frozen since it decided.
                Some(Frame::Announcement) if is_leader && !leads() => {}
                Some(Frame::Announcement) => self.arp.announce(self.address, &self.link)?,
                Some(Frame::Probe) => self.arp.probe(self.address, &self.link)?,
                None => {}
            }
        }
    }

    fn is_rival(&self, (address, mac): (Ipv4Addr, Mac)) -> bool {
        address == self.address && !self.own.contains(&mac)
    }

    async fn set(&self, is_held: bool) -> io::Result<()> {
        let (link, address) = (self.link, self.address);
        phalanx_sys::spawn_blocking(move || set(&link, address, is_held)).await?
    }
}

impl Drop for VirtualIp {
    fn drop(&mut self) {
        if self.renewed.is_some() {
            // If this fails, the address expires.
            let _ = set(&self.link, self.address, false);
        }
    }
}

/// Adds, renews or removes the address. Netlink calls block instead of waiting, so their futures are ready at once.
fn set(link: &LinkAddr, address: Ipv4Addr, is_held: bool) -> io::Result<()> {
    let (netlink, link) = (Netlink::open()?, link.ifindex() as u32);
    let done = match is_held {
        true => netlink.lend_address(link, address.into(), ADDRESS_LIFETIME_S).now_or_never(),
        false => netlink.remove_address(link, address.into()).now_or_never(),
    };
    done.unwrap_or_else(|| Err(io::ErrorKind::WouldBlock.into()))
}
