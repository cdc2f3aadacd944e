//! Receives the kernel's notifications about changes to links, addresses, routes and nftables tables.
//!
//! Does not interpret them. Used by `drift`.
use std::io;
use std::os::fd::OwnedFd;

use nix::errno::Errno;
use rustix::net::{RecvFlags, recv};
use tokio::io::unix::AsyncFd;

use crate::kernel::{self, SockProtocol};

/// The receive buffer. On overflow, notifications are lost and the reader is informed.
const UNREAD_BYTES_MAX: usize = 1024 * 1024;
/// The largest datagram that the kernel sends.
const DATAGRAM_BYTES_MAX: usize = 64 * 1024;

/// A subscription to notifications in the network namespace where it was opened.
pub(crate) struct Notices {
    socket: AsyncFd<OwnedFd>,
    buffer: Vec<u8>,
}

impl Notices {
    /// Subscribes to these multicast groups (1 to 32) of a protocol.
    ///
    /// # Errors
    /// This process may not subscribe to them.
    pub fn of(protocol: SockProtocol, groups: &[u32]) -> io::Result<Self> {
        let groups = groups.iter().fold(0, |all, group| all | 1 << (group - 1));
        let fd = kernel::subscribe(protocol, UNREAD_BYTES_MAX, groups)?;
        Ok(Self { socket: readable(fd)?, buffer: vec![0; DATAGRAM_BYTES_MAX] })
    }

    /// Waits for notifications and passes on all that are pending. Returns `false` if some were lost.
    ///
    /// # Errors
    /// Only permanent socket errors.
    pub async fn receive(&mut self, mut of: impl FnMut(&[u8])) -> io::Result<bool> {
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

/// The non-deprecated function is unsafe only if the descriptor can be closed elsewhere, and this one is owned.
#[expect(deprecated, reason = "the replacement is unsafe")]
fn readable(socket: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::new(socket)
}
