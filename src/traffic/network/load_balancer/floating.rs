//! An address that one of the servers holds: the virtual IP of the API, or the public address of the Ingress. `sticky`
//! decides, and this module executes.
//!
//! The address outlives the node's process for its lifetime on the interface. Any machine on its network can disturb it
//! with ARP. Pods cannot, because only that interface is heard.
use std::io;
use std::net::Ipv4Addr;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{Fuse, FusedFuture};
use nix::sys::socket::LinkAddr;
use parking_lot::Mutex;
use phalanx_sys::spawn_blocking;
use tokio::time::MissedTickBehavior;

use super::arp::{Arp, Heard, Mac};
use super::liveness::is_abandoned;
use super::networks::{lent_on, macs, vacant_on};
use super::public_filter;
use super::sticky::{Candidate, Frame, Holder, Mark, Purpose, SECOND, TICK};
use crate::nft::NftError;
use crate::pods::netlink::Netlink;

/// The Node condition that shows whether a server can hold the public address. It exists only while one is in use.
pub const PUBLIC_ADDRESS_READY: &str = "PublicAddressReady";
/// The limit of frames that are read ahead of a tick. A full socket has fewer.
const BACKLOG_MAX: usize = 1_024;
/// How long another holder has to answer the probe before an announcement. Only a network that returns within this time
/// lets a wrong announcement through.
const LAST_CHECK: Duration = Duration::from_millis(2);
/// The time for closing the connections to an address before its removal, after which the kernel can send nothing.
const CLOSING: Duration = Duration::from_millis(20);
/// After a longer pause, another server may have taken over.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Keeps a renewal whose task was canceled from undoing a release.
static CHANGING: Mutex<()> = Mutex::new(());

/// Why this machine cannot hold the address.
#[derive(Debug, thiserror::Error)]
pub enum FloatingIpError {
    #[error(transparent)]
    Network(#[from] io::Error),
    #[error("cannot send ARP ({0}); run the server as root")]
    Arp(io::Error),
    #[error("cannot close the machine's own ports at the address")]
    Filter(#[from] NftError),
    #[error("its network interface has changed")]
    Replaced,
}

/// An address that this machine is able to hold. It stays on the interface when this is dropped.
pub struct FloatingIp {
    place: Place,
    arp: Arp,
    /// The MACs of this machine. With two interfaces on one network, it answers its own probes.
    own: Vec<Mac>,
}

#[derive(Clone, Copy)]
struct Place {
    address: Ipv4Addr,
    link: LinkAddr,
    purpose: Purpose,
}

impl FloatingIp {
    /// Prepares to hold `address`. For the Ingress, only its ports will answer there. Blocks, and needs a tokio runtime.
    ///
    /// # Errors
    /// The address is the machine's own or on none of its networks, or the user may not change the network.
    pub fn open(address: Ipv4Addr, purpose: Purpose) -> Result<Self, FloatingIpError> {
        let link = vacant_on(address)?;
        let arp = Arp::open().map_err(FloatingIpError::Arp)?;
        arp.restrict_to(&link)?;
        if let Purpose::Ingress(ports) = purpose {
            public_filter::install(address, ports)?;
        }

        Ok(Self { place: Place { address, link, purpose }, arp, own: macs()? })
    }

    /// Returns whether `address` is on an interface in the way that a holder adds it. Blocks.
    ///
    /// # Errors
    /// The interfaces cannot be listed.
    pub fn is_here(address: Ipv4Addr) -> io::Result<bool> {
        Ok(lent_on(address)?.is_some())
    }

    /// Removes the address and its packet filter, as far as they exist. Blocks.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn release(address: Ipv4Addr) -> Result<(), FloatingIpError> {
        let _changing = CHANGING.lock();
        remove(address)?;
        Ok(public_filter::remove(address)?)
    }

    /// Takes and releases the address, or keeps one that an earlier process has left. Reports each change to `changed`.
    /// `rank` returns the server's position among the servers, and `is_in_touch` whether it has contact with a leader.
    /// When `leave` resolves, hands the address to the other servers and returns.
    ///
    /// # Errors
    /// The interface is down or gone. The address may still be on it.
    pub async fn hold(
        &self,
        rank: impl Fn() -> u64,
        is_in_touch: impl Fn() -> bool,
        changed: impl Fn(Holder),
        leave: impl Future<Output = ()>,
    ) -> Result<(), FloatingIpError> {
        let place = self.place;
        let mut is_added = blocking(move || place.renew()).await?;
        let mut candidate = Candidate::new(place.purpose, place.link.addr().unwrap_or_default(), is_added);
        let mut holder = Holder::Unknown;
        let mut count = 0;
        let mut awake_at = Instant::now();
        let mut check = pin!(Fuse::terminated());
        let mut leave = pin!(leave);
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                heard = self.arp.next() => {
                    notice_pause(&mut awake_at, &mut candidate);
                    self.hear(heard?, &mut candidate);
                    continue;
                }
                Some(mac) = &mut check => {
                    candidate.abandoned_by(mac);
                    continue;
                }
                () = &mut leave => break,
                _ = ticks.tick() => count += 1,
            }

            match candidate.silent_holder() {
                Some(mac) if check.is_terminated() => {
                    check.set(
                        async move { is_abandoned(place.address, place.purpose.ports()).await.then_some(mac) }.fuse(),
                    );
                }
                Some(_) => {}
                None => check.set(Fuse::terminated()),
            }

            // It has expired if this process was frozen, and may have moved.
            if count % SECOND == 0 && !blocking(move || place.renew()).await? && std::mem::take(&mut is_added) {
                candidate.stand_by();
            }
            notice_pause(&mut awake_at, &mut candidate);
            self.hear_backlog(&mut candidate);

            let mut frame = candidate.tick(rank(), is_in_touch());
            if frame == Some(Frame::Announcement) && self.finds_rival(&mut candidate).await {
                frame = None;
            }

            if candidate.holder() != holder {
                holder = candidate.holder();
                changed(holder);
            }
            if candidate.holds() != is_added {
                is_added = candidate.holds();
                place.set(is_added).await?;
            }
            // A full queue is no reason to move the address, and a probe that was not sent proves nothing.
            if self.send(frame).is_err() && !is_added {
                candidate.stand_by();
            }
        }

        if is_added {
            candidate.stand_by();
            changed(candidate.holder());
            place.set(false).await?;
            // Without it, the others need a few more probes.
            let _ = self.send(Some(candidate.probe()));
        }
        Ok(())
    }

    /// Probes once more. An announcement beside a working holder would make this machine reset its connections.
    async fn finds_rival(&self, candidate: &mut Candidate) -> bool {
        if self.send(Some(candidate.probe())).is_ok() {
            tokio::time::sleep(LAST_CHECK).await;
        }
        self.hear_backlog(candidate);
        candidate.has_new_rival()
    }

    fn hear_backlog(&self, candidate: &mut Candidate) {
        for heard in std::iter::from_fn(|| self.arp.try_next().ok()).take(BACKLOG_MAX) {
            self.hear(heard, candidate);
        }
    }

    fn hear(&self, heard: Heard, candidate: &mut Candidate) {
        match heard {
            Heard::Claim(address, mac) if self.is_rival(address, mac) => candidate.claimed(mac),
            Heard::Probe(address, mac, note) if self.is_rival(address, mac) => {
                // If the answer is lost, that server checks the port.
                let _ = self.send(Mark::decode(note).and_then(|mark| candidate.probed(mac, mark)));
            }
            _ => {}
        }
    }

    fn is_rival(&self, address: Ipv4Addr, mac: Mac) -> bool {
        address == self.place.address && !self.own.contains(&mac)
    }

    fn send(&self, frame: Option<Frame>) -> io::Result<()> {
        let Place { address, link, .. } = &self.place;
        match frame {
            Some(Frame::Announcement) => self.arp.announce(*address, link),
            Some(Frame::Probe(to, mark)) => self.arp.probe_with(*address, link, to, mark.encode()),
            None => Ok(()),
        }
    }
}

impl Place {
    /// Checks the interface and the filter, and renews the address if it is there. Returns whether it is.
    fn renew(self) -> Result<bool, FloatingIpError> {
        let _changing = CHANGING.lock();
        let link = vacant_on(self.address)?;
        if link.ifindex() != self.link.ifindex() || link.addr() != self.link.addr() {
            return Err(FloatingIpError::Replaced);
        }

        // The reload of a firewall deletes it.
        if let Purpose::Ingress(ports) = self.purpose
            && !public_filter::exists(self.address)?
        {
            public_filter::install(self.address, ports)?;
        }

        let is_here = lent_on(self.address)?.is_some();
        if is_here {
            self.lend()?;
        }
        Ok(is_here)
    }

    async fn set(self, is_held: bool) -> Result<(), FloatingIpError> {
        if !is_held {
            tokio::time::sleep(CLOSING).await;
        }

        blocking(move || {
            let _changing = CHANGING.lock();
            Ok(if is_held { self.lend() } else { remove(self.address) }?)
        })
        .await
    }

    fn lend(self) -> io::Result<()> {
        at_once(Netlink::open()?.lend_address(
            self.link.ifindex() as u32,
            self.address.into(),
            self.purpose.lifetime_s(),
        ))
    }
}

fn notice_pause(awake_at: &mut Instant, candidate: &mut Candidate) {
    if std::mem::replace(awake_at, Instant::now()).elapsed() > PAUSE_MAX {
        candidate.paused();
    }
}

pub(super) fn remove(address: Ipv4Addr) -> io::Result<()> {
    let Some(link) = lent_on(address)? else { return Ok(()) };
    at_once(Netlink::open()?.remove_address(link.ifindex() as u32, address.into()))
}

/// Netlink calls block instead of waiting, so their futures are ready at once.
fn at_once(call: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    call.now_or_never().unwrap_or_else(|| Err(io::ErrorKind::WouldBlock.into()))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, FloatingIpError> + Send + 'static,
) -> Result<T, FloatingIpError> {
    spawn_blocking(work).await.map_err(io::Error::from)?
}
