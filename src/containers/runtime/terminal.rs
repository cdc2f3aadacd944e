//! Pseudo-terminals for containers: opening, resizing, and async I/O on the master side.
//!
//! All descriptors are close-on-exec, so none leaks to an unrelated child. A process gets the slave side as its stdio.
//! It becomes the controlling terminal when a session leader opens it (see `process::exec`).
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::pty::{grantpt, posix_openpt, ptsname_r, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::unix::pipe;

use super::TerminalSize;

/// Opens a terminal. Returns the non-blocking master side and the process's side.
///
/// # Errors
/// The system has no free terminals.
pub fn open(size: Option<TerminalSize>) -> io::Result<(File, File)> {
    let master = posix_openpt(OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC)?;
    grantpt(&master)?;
    unlockpt(&master)?;
    let name = ptsname_r(&master)?;
    let flags = OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
    let process = File::from(nix::fcntl::open(name.as_str(), flags, nix::sys::stat::Mode::empty())?);
    let master = File::from(OwnedFd::from(master));
    if let Some(size) = size {
        resize(&master, size)?;
    }
    set_nonblocking(&master)?;
    Ok((master, process))
}

/// Sets the size. The terminal's foreground process group gets SIGWINCH.
///
/// # Errors
/// The descriptor is not a terminal.
pub fn resize(terminal: impl AsFd, size: TerminalSize) -> io::Result<()> {
    let size = Winsize { ws_row: size.height, ws_col: size.width, ws_xpixel: 0, ws_ypixel: 0 };
    Ok(tcsetwinsize(terminal, size)?)
}

/// # Errors
/// The descriptor's flags cannot be read or set.
pub fn set_nonblocking(of: impl AsFd) -> io::Result<()> {
    let flags = OFlag::from_bits_retain(fcntl(of.as_fd(), FcntlArg::F_GETFL)?);
    fcntl(of, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
    Ok(())
}

/// Returns async output and input streams for a terminal. Call this on a tokio runtime, with a non-blocking terminal.
///
/// # Errors
/// The terminal cannot be registered with the runtime.
pub fn streams(master: &File) -> io::Result<(Screen, pipe::Sender)> {
    Ok((screen(master)?, keys(master)?))
}

pub(crate) fn screen(master: &File) -> io::Result<Screen> {
    Ok(Screen(pipe::Receiver::from_file_unchecked(master.try_clone()?)?))
}

pub(crate) fn keys(master: &File) -> io::Result<pipe::Sender> {
    pipe::Sender::from_file_unchecked(master.try_clone()?)
}

/// A terminal's output. It reaches EOF when no process has the other side open.
pub struct Screen(pipe::Receiver);

impl AsyncRead for Screen {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match ready!(Pin::new(&mut self.0).poll_read(cx, into)) {
            // Linux returns EIO once the other side is closed.
            Err(error) if error.raw_os_error() == Some(Errno::EIO as i32) => Poll::Ready(Ok(())),
            done => Poll::Ready(done),
        }
    }
}
