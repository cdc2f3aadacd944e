//! Aborts other programs' TCP connections, as `ss --kill` does. Unlike a packet filter rule, this also reaches a client
//! that only waits for data. Needs a kernel with `CONFIG_INET_DIAG_DESTROY`.
//!
//! The message formats are those of `sock_diag(7)`.
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use nix::errno::Errno;
use serde::{Deserialize, Serialize};

use crate::kernel::SockProtocol;
use crate::nft::{ACKNOWLEDGE, Attributes, Connection, Message, NftError, Socket, Writer};

/// The IP protocol number of TCP.
pub const TCP: u8 = 6;
const IPV4: u8 = 2;
const IPV6: u8 = 10;
const ESTABLISHED: u8 = 1;
/// The program has closed the socket, for example after a timeout, but the peer may not know that.
const FIN_WAIT_1: u8 = 4;
const FIND: u16 = 20;
const DESTROY: u16 = 21;
/// The attribute that holds `tcp_info`.
const INFO: u16 = 2;
/// Matches any socket with the given addresses.
const NO_COOKIE: [u8; 8] = [0xff; 8];

/// One side of a connection, with the addresses that its socket has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Side {
    pub local: SocketAddr,
    pub remote: SocketAddr,
}

impl Side {
    pub fn client(connection: &Connection) -> Self {
        Self { local: connection.from, remote: connection.to }
    }

    pub fn server(connection: &Connection) -> Self {
        Self { local: connection.answers, remote: connection.client }
    }
}

/// The recent traffic of a socket.
#[derive(Clone, Copy, Debug)]
pub struct Activity {
    pub has_unacknowledged_data: bool,
    pub since_sent: Duration,
    pub since_received: Duration,
}

/// Aborts those of the `sides` that are in the calling thread's network namespace and `is_due`.
/// Returns their number.
///
/// # Errors
/// The kernel does not support this, or the process lacks `CAP_NET_ADMIN`.
pub fn abort(sides: &[Side], mut is_due: impl FnMut(Side, Activity) -> bool) -> Result<usize, NftError> {
    let mut socket = Socket::to(SockProtocol::NetlinkSockDiag)?;
    let mut aborted = 0;
    for &side in sides {
        let mut ask = |kind, cookie| {
            let body = |writer: &mut Writer| writer.0.extend(request(side.local, side.remote, cookie));
            let read = |message: &Message<'_>, into: &mut Vec<_>| into.extend(established(message.body));
            match socket.ask("to abort a connection", kind, ACKNOWLEDGE, body, read) {
                Err(NftError::Refused { errno: Errno::ENOENT | Errno::ESTALE, .. }) => Ok(None),
                result => result.map(|(mut found, _)| found.pop()),
            }
        };

        // Without a match, the kernel takes a listener on the local port. The state and the cookie rule that out.
        if let Some((cookie, activity)) = ask(FIND, NO_COOKIE)?
            && is_due(side, activity)
        {
            ask(DESTROY, cookie)?;
            aborted += 1;
        }
    }
    Ok(aborted)
}

/// Whether [`abort`] works here. Tries it on the loopback interface, because a kernel without the module reports only
/// that it finds no socket. Blocks.
pub fn is_supported() -> bool {
    let trial = || -> Result<usize, NftError> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let remote = listener.local_addr()?;
        let client = TcpStream::connect_timeout(&remote, Duration::from_secs(1))?;

        abort(&[Side { local: client.local_addr()?, remote }], |_, _| true)
    };
    matches!(trial(), Ok(1))
}

/// Encodes `inet_diag_req_v2`.
fn request(from: SocketAddr, to: SocketAddr, cookie: [u8; 8]) -> Vec<u8> {
    let all_states = [0xff; 4];
    let any_interface = [0; 4];
    let family = if to.is_ipv4() { IPV4 } else { IPV6 };

    let mut bytes = vec![family, TCP, 1 << (INFO - 1), 0];
    bytes.extend(all_states);
    bytes.extend(from.port().to_be_bytes());
    bytes.extend(to.port().to_be_bytes());
    for end in [from, to] {
        match end.ip() {
            IpAddr::V4(ip) => bytes.extend(ip.octets().into_iter().chain([0; 12])),
            IpAddr::V6(ip) => bytes.extend(ip.octets()),
        }
    }
    bytes.extend(any_interface);
    bytes.extend(cookie);
    bytes
}

/// Decodes `inet_diag_msg` and `tcp_info` into the cookie and the activity of a socket whose peer sees it as established.
fn established(body: &[u8]) -> Option<([u8; 8], Activity)> {
    let number = |bytes: &[u8], at: usize| Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
    let state = *body.get(1)?;
    let cookie = *body.get(44..)?.first_chunk()?;
    let info = Attributes(body.get(72..)?).find(INFO)?;

    let activity = Activity {
        has_unacknowledged_data: number(body, 60)? > 0,
        since_sent: Duration::from_millis(number(info, 44)?.into()),
        since_received: Duration::from_millis(number(info, 52)?.into()),
    };
    matches!(state, ESTABLISHED | FIN_WAIT_1).then_some((cookie, activity))
}
