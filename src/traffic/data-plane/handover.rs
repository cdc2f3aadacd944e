//! Passes the Ingress ports between the nodes of one cluster that share a machine.
//!
//! Only one of them can bind the ports. If it dies, its data plane would serve outdated routes for as long as it stays
//! away. So the others keep asking for the sockets, and the data plane yields them when it has no node. They ask on an
//! abstract socket, which moves along with the ports. Anyone can connect to that, so both sides check the other's user.
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::channel::Channel;
use crate::protocol::Role;

/// How long either side waits for the other.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
const MESSAGE_BYTES_MAX: usize = 4_096;

/// The socket's name. With the port in it, nodes that were given different ports do not take each other's.
pub fn name(cluster: &str, ip: IpAddr, http_port: u16) -> String {
    format!("phalanx/{cluster}/ingress/{ip}/{http_port}")
}

pub fn listen(name: &str) -> io::Result<OwnedFd> {
    let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?)?;
    listener.set_nonblocking(true)?;
    Ok(listener.into())
}

/// Asks for the sockets.
///
/// # Errors
/// Nobody of this user holds them, or their holder has a node.
pub async fn ask(name: &str, user: u32) -> io::Result<Vec<(Role, OwnedFd)>> {
    let mut channel = Channel(UnixStream::connect(format!("\0{name}")).await?);
    if !channel.is_of(user) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }

    let (roles, sockets): (Vec<Role>, _) = timeout(REPLY_TIMEOUT, channel.receive(MESSAGE_BYTES_MAX)).await??;
    channel.send(&(), &[]).await?;
    Ok(roles.into_iter().zip(sockets).collect())
}

/// Gives sockets to a node that has connected. Returns once it has them.
///
/// # Errors
/// It is not of this user, or it has given up.
pub async fn give(mut channel: Channel, user: u32, sockets: &[(Role, Arc<OwnedFd>)]) -> io::Result<()> {
    if !channel.is_of(user) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }

    let roles: Vec<Role> = sockets.iter().map(|(role, _)| *role).collect();
    let files: Vec<_> = sockets.iter().map(|(_, socket)| socket.as_fd()).collect();
    channel.send(&roles, &files).await?;
    timeout(REPLY_TIMEOUT, channel.receive::<()>(MESSAGE_BYTES_MAX)).await?.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sockets_pass_only_between_processes_of_one_user() {
        let ip = IpAddr::from([192, 0, 2, 1]);
        let name = name(&format!("test-{}", std::process::id()), ip, 80);
        let socket = Arc::new(listen(&name).unwrap());
        let listener = tokio::net::UnixListener::from_std(socket.try_clone().unwrap().into()).unwrap();
        let me = rustix::process::geteuid().as_raw();

        for (expected_giver, expected_taker, passes) in [(me, me, true), (me + 1, me, false), (me, me + 1, false)] {
            let giving = async {
                let channel = Channel(listener.accept().await.unwrap().0);
                give(channel, expected_taker, &[(Role::Handover(ip), socket.clone())]).await
            };
            let (given, taken) = tokio::join!(giving, ask(&name, expected_giver));
            assert_eq!((given.is_ok(), taken.is_ok_and(|sockets| sockets.len() == 1)), (passes, passes));
        }
    }
}
