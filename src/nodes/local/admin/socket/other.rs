//! Replaces `socket` on systems other than Linux, where a socket's path cannot be shortened.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixSocket};

/// The default of `kern.ipc.somaxconn`.
const BACKLOG: u32 = 128;
/// The size of `sun_path` on macOS, less the terminating NUL.
const PATH_BYTES_MAX: usize = 103;

pub(super) fn listen(path: &Path) -> io::Result<UnixListener> {
    let (_open, path) = short_path(path)?;
    let socket = UnixSocket::new_stream()?;
    socket.bind(&path)?;

    // Nobody can connect before `listen`, so other users never have access.
    fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    socket.listen(BACKLOG)
}

/// Returns the socket's directory and its unchanged path.
///
/// # Errors
/// The path is too long for a socket.
pub fn short_path(path: &Path) -> io::Result<(File, PathBuf)> {
    if path.as_os_str().len() > PATH_BYTES_MAX {
        let path = path.display();
        let why = format!("the socket path {path} is longer than {PATH_BYTES_MAX} bytes; use a shorter directory");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }

    let dir = File::open(path.parent().unwrap_or(Path::new(".")))?;
    Ok((dir, path.to_owned()))
}
