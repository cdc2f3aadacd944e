//! Sends ARP announcements and receives those of other machines.
//!
//! Frames are built and parsed by pure functions; [`Arp`] does the I/O. Used only by the parent module.
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{LinkAddr, MsgFlags, bind, sendto};
use rustix::net::{RecvFlags, recv};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The EtherType of ARP.
const ETHERNET_ARP: u16 = 0x0806;
const FRAME_BYTES: usize = 42;
const REQUEST: u8 = 1;
const REPLY: u8 = 2;

pub type Mac = [u8; 6];

/// A received frame, with the MAC of its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heard {
    Claim(Ipv4Addr, Mac),
    /// With the note of [`Arp::probe_with`].
    Probe(Ipv4Addr, Mac, [u8; 6]),
    Other,
}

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

    /// Receives only the frames of one interface from now on.
    pub fn restrict_to(&self, link: &LinkAddr) -> io::Result<()> {
        Ok(bind(self.0.as_raw_fd(), link)?)
    }

    /// Asks which machine has an address. The answer is a claim.
    pub fn probe(&self, address: Ipv4Addr, link: &LinkAddr) -> io::Result<()> {
        self.probe_with(address, link, None, [0; 6])
    }

    /// Like [`Self::probe`], but asks only the machine `to` if there is one, and carries a note for other servers.
    pub fn probe_with(&self, address: Ipv4Addr, link: &LinkAddr, to: Option<Mac>, note: [u8; 6]) -> io::Result<()> {
        let frame = probe(address, link.addr().unwrap_or_default(), to, note);
        sendto(self.0.as_raw_fd(), &frame, link, MsgFlags::empty())?;
        Ok(())
    }

    /// Waits until a machine claims an address, and returns the address and that machine's MAC.
    pub async fn next_claim(&self) -> io::Result<(Ipv4Addr, Mac)> {
        loop {
            if let Heard::Claim(address, mac) = self.next().await? {
                return Ok((address, mac));
            }
        }
    }

    /// Waits for a frame.
    pub async fn next(&self) -> io::Result<Heard> {
        self.0.async_io(Interest::READABLE, |_| self.try_next()).await
    }

    /// Returns a frame that has already arrived.
    pub fn try_next(&self) -> io::Result<Heard> {
        let mut frame = [0; FRAME_BYTES];
        recv(self.0.get_ref(), &mut frame[..], RecvFlags::empty())?;
        Ok(parse(&frame).unwrap_or(Heard::Other))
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

/// An ARP probe (RFC 5227, 2.1.1), which has no sender address. The note is in the target MAC, which receivers ignore.
fn probe(address: Ipv4Addr, mac: Mac, to: Option<Mac>, note: [u8; 6]) -> [u8; FRAME_BYTES] {
    let mut frame = announcement(REQUEST, address, mac);
    frame[..6].copy_from_slice(&to.unwrap_or([0xff; 6]));
    frame[28..32].fill(0);
    frame[32..38].copy_from_slice(&note);
    frame
}

fn parse(frame: &[u8; FRAME_BYTES]) -> Option<Heard> {
    if frame[12..14] != ETHERNET_ARP.to_be_bytes() || frame[14..20] != [0, 1, 8, 0, 6, 4] {
        return None;
    }

    let mac = frame[22..28].try_into().ok()?;
    let sender = Ipv4Addr::new(frame[28], frame[29], frame[30], frame[31]);
    let target = Ipv4Addr::new(frame[38], frame[39], frame[40], frame[41]);
    if sender.is_unspecified() {
        return Some(Heard::Probe(target, mac, frame[32..38].try_into().ok()?));
    }

    Some(Heard::Claim(sender, mac))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arp_announcement_round_trips() {
        let (mac, address) = ([2, 0, 0, 0, 0, 7], Ipv4Addr::new(192, 168, 1, 240));
        for kind in [REQUEST, REPLY] {
            assert_eq!(parse(&announcement(kind, address, mac)), Some(Heard::Claim(address, mac)));
        }
        let mut answer = announcement(REPLY, address, mac);
        answer[38..].fill(0);
        assert_eq!(parse(&answer), Some(Heard::Claim(address, mac)));
        assert_eq!(parse(&probe(address, mac, None, [7; 6])), Some(Heard::Probe(address, mac, [7; 6])));
        assert_eq!(parse(&[0; FRAME_BYTES]), None);
    }
}
