//! Sends ARP announcements and receives those of other machines.
//!
//! Frames are built and parsed by pure functions; [`Arp`] does the I/O. Used only by the parent module.
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{LinkAddr, MsgFlags, sendto};
use rustix::net::{RecvFlags, recv};
use tokio::io::unix::AsyncFd;

/// The EtherType of ARP.
const ETHERNET_ARP: u16 = 0x0806;
const FRAME_BYTES: usize = 42;
const REQUEST: u8 = 1;
const REPLY: u8 = 2;

pub type Mac = [u8; 6];

/// An ARP socket on all interfaces of this machine.
pub struct Arp(AsyncFd<OwnedFd>);

impl Arp {
    /// # Errors
    /// The user lacks the privilege to open a packet socket.
    pub fn open() -> io::Result<Self> {
        Ok(Self(readable(crate::kernel::packet_socket(ETHERNET_ARP)?)?))
    }

    /// Announces an address on an interface, so that neighbors send its traffic there.
    pub fn announce(&self, address: Ipv4Addr, link: &LinkAddr) -> io::Result<()> {
        let mac = link.addr().unwrap_or_default();
        // Some devices accept only one of the two kinds.
        for kind in [REQUEST, REPLY] {
            sendto(self.0.as_raw_fd(), &announcement(kind, address, mac), link, MsgFlags::empty())?;
        }
        Ok(())
    }

    /// Asks which machine has an address. The answer is a claim.
    pub fn probe(&self, address: Ipv4Addr, link: &LinkAddr) -> io::Result<()> {
        let mut frame = announcement(REQUEST, address, link.addr().unwrap_or_default());
        // Without a sender address (RFC 5227, 2.1.1).
        frame[28..32].fill(0);
        sendto(self.0.as_raw_fd(), &frame, link, MsgFlags::empty())?;
        Ok(())
    }

    /// Waits until a machine claims an address, and returns the address and that machine's MAC.
    pub async fn next_claim(&self) -> io::Result<(Ipv4Addr, Mac)> {
        let mut frame = [0; FRAME_BYTES];
        loop {
            let mut ready = self.0.readable().await?;
            let received = ready.try_io(|socket| Ok(recv(socket.get_ref(), &mut frame[..], RecvFlags::empty())?.0));
            match received {
                Ok(received) => {
                    received?;
                    if let Some(claim) = claimed(&frame) {
                        return Ok(claim);
                    }
                }
                Err(_) => continue,
            }
        }
    }
}

/// The non-deprecated function is unsafe only if the descriptor can be closed elsewhere, and this one is owned.
#[expect(deprecated, reason = "the replacement is unsafe")]
fn readable(socket: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::new(socket)
}

/// An ARP announcement (RFC 5227, 3), in which the sender and target addresses are equal.
fn announcement(kind: u8, address: Ipv4Addr, mac: Mac) -> [u8; FRAME_BYTES] {
    let mut frame = [0; FRAME_BYTES];
    frame[..6].fill(0xff);
    frame[6..12].copy_from_slice(&mac);
    frame[12..14].copy_from_slice(&ETHERNET_ARP.to_be_bytes());
    // Ethernet and IPv4, with addresses of six and four bytes.
    frame[14..22].copy_from_slice(&[0, 1, 8, 0, 6, 4, 0, kind]);
    frame[22..28].copy_from_slice(&mac);
    frame[28..32].copy_from_slice(&address.octets());
    frame[32..38].copy_from_slice(if kind == REPLY { &mac } else { &[0; 6] });
    frame[38..42].copy_from_slice(&address.octets());
    frame
}

/// The address and MAC that a frame's sender claims.
fn claimed(frame: &[u8; FRAME_BYTES]) -> Option<(Ipv4Addr, Mac)> {
    let is_arp = frame[12..14] == ETHERNET_ARP.to_be_bytes() && frame[14..20] == [0, 1, 8, 0, 6, 4];
    let address = Ipv4Addr::new(frame[28], frame[29], frame[30], frame[31]);
    let mac = frame[22..28].try_into().ok()?;
    // An ARP probe has no sender address.
    (is_arp && !address.is_unspecified()).then_some((address, mac))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arp_announcement_round_trips() {
        let (mac, address) = ([2, 0, 0, 0, 0, 7], Ipv4Addr::new(192, 168, 1, 240));
        for kind in [REQUEST, REPLY] {
            assert_eq!(claimed(&announcement(kind, address, mac)), Some((address, mac)));
        }
        assert_eq!(claimed(&announcement(REQUEST, Ipv4Addr::UNSPECIFIED, mac)), None);
        assert_eq!(claimed(&[0; FRAME_BYTES]), None);
    }
}
