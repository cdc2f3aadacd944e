//! Addresses of services of type LoadBalancer on the local network: which there are, and the one node that answers for each.
//!
//! ```text
//!   nodes ── the networks that they are on ──▶ controller ── annotations of the Service ──▶ feed ──▶ the node's services
//!                                                                  on the interface, and announced: hold ◀──┘
//! ```
//! An address is lent to the interface for three seconds ([`LENT_S`]) and lent again while it is to be held: an agent that is killed does not leave
//! it behind, the kernel takes it back. A node that is out of touch with the control plane goes on answering, since it may be the only one,
//! until it hears another one announce the address. What comes in is sent on by the services' packet filter, as on every node.
//! Started by `cluster` where the node may change the machine's network.
mod arp;
mod networks;
mod pool;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use nix::sys::socket::LinkAddr;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use self::arp::{Arp, Mac};
use self::networks::interface_for;
pub use self::networks::{Networks, ON_NETWORKS};
pub use self::pool::AddressPool;
use super::catalog::ServiceKey;
use super::pods::netlink::Netlink;

/// How long the kernel leaves an address with a node that says nothing more, in seconds.
const LENT_S: u32 = 3;
/// The pause between two loans, in milliseconds.
const LEND_MS: u64 = 1_000;
/// How often an address is announced, a loan apart: neighbours may have just learned another one, and do not change it within a second.
const ANNOUNCEMENTS: u32 = 4;
/// How long an address is left to another node that announced it while this one was out of touch, in milliseconds from the time that it is
/// back: what it knows of who holds it is new by then.
const LEFT_MS: u64 = 3_000;

/// The addresses that a node is to answer for, by service.
pub type Held = BTreeMap<ServiceKey, Ipv4Addr>;

/// Holds addresses for as long as `wanted` lives. `in_touch` says whether the node hears from the control plane. Runs on a thread of its
/// own, since the kernel makes who asks it wait.
///
/// # Errors
/// There is no such thread.
pub fn hold(
    node_ip: IpAddr,
    wanted: watch::Receiver<Held>,
    in_touch: impl Fn() -> bool + Send + 'static,
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::Builder::new().name("load-balancer".into()).spawn(move || {
        runtime.block_on(async {
            let mut wanted = wanted;
            // Most clusters have none.
            while wanted.wait_for(|held| !held.is_empty()).await.is_ok() {
                match Holder::open(node_ip) {
                    Ok(holder) => match holder.run(&mut wanted, &in_touch).await {
                        Ok(()) => return,
                        Err(error) => tracing::warn!(%error, "addresses of load balancers are not held; trying again"),
                    },
                    Err(error) => {
                        tracing::warn!(%error, "this node cannot answer for addresses of load balancers; trying again")
                    }
                }
                sleep(Duration::from_millis(LEND_MS)).await;
            }
        });
    })?;
    Ok(())
}

/// An address that this node answers for.
struct Loan {
    /// `None`: there is nobody to announce it to.
    over: Option<LinkAddr>,
    /// How often it is still to be announced.
    announcements: u32,
}

impl Loan {
    /// The index of its interface. Loopback is the first of every network; nodes that share a machine have no other in common.
    fn link(&self) -> u32 {
        self.over.map_or(1, |over| over.ifindex() as u32)
    }
}

struct Holder {
    node_ip: IpAddr,
    netlink: Netlink,
    /// `None`: nodes share this machine.
    arp: Option<Arp>,
    held: BTreeMap<Ipv4Addr, Loan>,
    /// Those that another node has announced, and since when this one is in touch again.
    left: BTreeMap<Ipv4Addr, Option<Instant>>,
}

impl Holder {
    fn open(node_ip: IpAddr) -> io::Result<Self> {
        let arp = if node_ip.is_loopback() { None } else { Some(Arp::open()?) };
        Ok(Self { node_ip, netlink: Netlink::open()?, arp, held: BTreeMap::new(), left: BTreeMap::new() })
    }

    /// Returns when nobody wants anything any more.
    async fn run(mut self, wanted: &mut watch::Receiver<Held>, in_touch: &impl Fn() -> bool) -> io::Result<()> {
        let mut due = Instant::now();
        loop {
            if due <= Instant::now() {
                let now = wanted.borrow_and_update().values().copied().collect();
                self.lend(&now, in_touch()).await?;
                due = Instant::now() + Duration::from_millis(LEND_MS);
            }
            let heard = async {
                match &self.arp {
                    Some(arp) => arp.heard().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                changed = wanted.changed() => match changed {
                    Ok(()) => due = Instant::now(),
                    Err(_) => return self.lend(&BTreeSet::new(), true).await,
                },
                () = sleep_until(due) => {}
                claim = heard => self.contested(claim?, in_touch()).await?,
            }
        }
    }

    async fn lend(&mut self, wanted: &BTreeSet<Ipv4Addr>, in_touch: bool) -> io::Result<()> {
        let now = Instant::now();
        self.left.retain(|address, since| {
            *since = in_touch.then(|| since.unwrap_or(now));
            wanted.contains(address) && since.is_none_or(|since| now - since < Duration::from_millis(LEFT_MS))
        });
        let gone: Vec<Ipv4Addr> = self.held.keys().filter(|address| !wanted.contains(address)).copied().collect();
        for address in gone {
            self.give_up(address).await?;
        }
        for address in wanted.iter().filter(|address| !self.left.contains_key(address)) {
            let loan = match self.held.entry(*address) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    let over = interface_for(*address, self.node_ip)?;
                    new.insert(Loan { over, announcements: ANNOUNCEMENTS })
                }
            };
            self.netlink.lend_address(loan.link(), (*address).into(), LENT_S).await?;
            if loan.announcements > 0 {
                loan.announcements -= 1;
                if let (Some(arp), Some(over)) = (&self.arp, &loan.over) {
                    arp.announce(*address, over)?;
                }
            }
        }
        Ok(())
    }

    async fn give_up(&mut self, address: Ipv4Addr) -> io::Result<()> {
        let Some(loan) = self.held.remove(&address) else { return Ok(()) };
        tracing::info!(%address, "this node does not answer for the address of a load balancer any more");
        self.netlink.remove_address(loan.link(), address.into()).await
    }

    /// A machine says that it has an address. It may be this one.
    async fn contested(&mut self, (address, mac): (Ipv4Addr, Mac), in_touch: bool) -> io::Result<()> {
        let Some(loan) = self.held.get_mut(&address) else { return Ok(()) };
        if loan.over.and_then(|over| over.addr()) == Some(mac) {
            return Ok(());
        }
        if in_touch {
            // The other hears of it with the next loan, not at once: two that are both sure would drown the network.
            loan.announcements = ANNOUNCEMENTS;
            return Ok(());
        }
        self.left.insert(address, None);
        self.give_up(address).await
    }
}
