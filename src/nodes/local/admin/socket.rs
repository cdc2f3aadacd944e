//! Opens private Unix sockets at paths of any length. `socket/other.rs` replaces this module outside Linux.

use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, fchmod};
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use tokio::net::UnixListener;

/// The listen backlog, which the kernel caps at `net.core.somaxconn`.
const BACKLOG: i32 = i32::MAX;

pub(super) fn listen(path: &Path) -> io::Result<UnixListener> {
    let (_open, short) = short_path(path)?;
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    // Linux creates the file with the socket's mode, so other users never have access.
    fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    net::bind(&socket, &SocketAddrUnix::new(&short)?)?;
    net::listen(&socket, BACKLOG)?;
    UnixListener::from_std(socket.into())
}

/// Returns a path through `/proc/self/fd`, because socket paths are limited to 107 bytes (unix(7)). The path is valid
/// until the returned file is dropped.
pub fn short_path(path: &Path) -> io::Result<(std::fs::File, PathBuf)> {
    let dir = std::fs::File::open(path.parent().unwrap_or(Path::new(".")))?;
    let name = path.file_name().unwrap_or_default();
    let short = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name);
    Ok((dir, short))
}
