//! What the kernel says by itself when links, addresses, routes or tables of the packet filter change, whoever changed them.
//!
//! Must never decide what a change means. Used by `keeper`.
use std::io;
use std::os::fd::OwnedFd;

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, setsockopt, socket, sockopt,
};
use rustix::net::{RecvFlags, recv};
use tokio::io::unix::AsyncFd;

/// Room for notices that nobody has read yet, in bytes. What does not fit is lost, and the reader hears that something was.
const UNREAD_BYTES_MAX: usize = 1024 * 1024;
/// What the kernel sends at once at most, in bytes.
const DATAGRAM_BYTES_MAX: usize = 64 * 1024;

/// Notices about the network namespace in which it was opened.
pub(crate) struct Notices {
    socket: AsyncFd<OwnedFd>,
    buffer: Vec<u8>,
}

impl Notices {
    /// Hears these groups of a protocol, by their numbers from 1 to 32.
    ///
    /// # Errors
    /// This process may not hear them.
    pub fn of(protocol: SockProtocol, groups: &[u32]) -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
        // Without the right to this there is less room.
        let _ = setsockopt(&fd, sockopt::RcvBufForce, &UNREAD_BYTES_MAX);
        let groups = groups.iter().fold(0, |all, group| all | 1 << (group - 1));
        bind(std::os::fd::AsRawFd::as_raw_fd(&fd), &NetlinkAddr::new(0, groups))?;
        Ok(Self { socket: readable(fd)?, buffer: vec![0; DATAGRAM_BYTES_MAX] })
    }

    /// Waits for notices and hands over all that are there. `false`: some were lost.
    ///
    /// # Errors
    /// None that goes away by itself.
    pub async fn heard(&mut self, mut of: impl FnMut(&[u8])) -> io::Result<bool> {
        let (mut whole, mut any) = (true, false);
        loop {
            let mut ready = self.socket.readable().await?;
            loop {
                let buffer = &mut self.buffer[..];
                match ready.try_io(|socket| Ok(recv(socket.get_ref(), &mut *buffer, RecvFlags::empty())?.0)) {
                    Ok(Ok(length)) => {
                        any = true;
                        of(&self.buffer[..length]);
                    }
                    Ok(Err(error)) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => {
                        (whole, any) = (false, true)
                    }
                    Ok(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                    Ok(Err(error)) => return Err(error),
                    Err(_nothing_more) => break,
                }
            }
            if any {
                return Ok(whole);
            }
        }
    }
}

/// The replacement is unsafe only for who could close the descriptor behind its back, and this one is owned.
#[expect(deprecated, reason = "the replacement is unsafe")]
fn readable(socket: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::new(socket)
}
