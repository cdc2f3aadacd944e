//! The shim's end of attached sessions: copies a container's output to all attached clients, and their input to the
//! container.
//!
//! Never blocks and never makes the container wait for a client: a client that falls too far behind is dropped. The
//! shim's poll loop gets the descriptors to poll from [`Fanout`] and [`Stdin`], and reports back which are ready.
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio_util::codec::Decoder;

use super::{Channel, Frame, Frames, put};

/// Output that a client may leave unread before it is dropped.
pub const CLIENT_WAITING_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Input that a container may leave unread before clients have to wait.
pub const STDIN_WAITING_BYTES_MAX: usize = 256 * 1024;
const READ_BYTES: usize = 64 * 1024;

/// The attached clients.
#[derive(Default)]
pub struct Fanout {
    clients: Vec<Client>,
}

struct Client {
    stream: UnixStream,
    /// Frames not yet written to the client.
    out: BytesMut,
    /// An incomplete frame from the client.
    input: BytesMut,
    /// Whether the client's input goes to the container.
    stdin: bool,
}

impl Fanout {
    /// Adds a client, which receives the container's output from now on. `begun` holds the bytes that it has already
    /// sent.
    ///
    /// # Errors
    /// The connection cannot be made non-blocking.
    pub fn add(&mut self, stream: UnixStream, begun: &[u8], stdin: bool) -> io::Result<()> {
        stream.set_nonblocking(true)?;
        self.clients.push(Client { stream, out: BytesMut::new(), input: begun.into(), stdin });
        Ok(())
    }

    /// Returns the number of attached clients.
    pub fn len(&self) -> usize {
        self.clients.len()
    }

    /// Returns whether no client is attached.
    pub fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    /// Returns one descriptor per client to poll. The order is stable until the next call that takes `&mut self`. Input
    /// is polled only if `room_for_input` is set.
    pub fn interests(&self, room_for_input: bool) -> impl Iterator<Item = (BorrowedFd<'_>, PollFlags)> {
        self.clients.iter().map(move |client| {
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::POLLIN, room_for_input || !client.stdin);
            flags.set(PollFlags::POLLOUT, !client.out.is_empty());
            (client.stream.as_fd(), flags)
        })
    }

    /// Sends output to all clients.
    pub fn send(&mut self, channel: Channel, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        self.clients.retain_mut(|client| {
            put(channel, bytes, &mut client.out);
            client.write() && client.out.len() <= CLIENT_WAITING_BYTES_MAX
        });
    }

    /// Serves the clients marked in `ready`, which is in the order of [`Fanout::interests`], and calls `frame` for each
    /// frame received. Returns whether a client that was connected to the container's stdin has disconnected.
    pub fn turn(&mut self, ready: &[bool], mut frame: impl FnMut(Frame)) -> bool {
        let (mut index, mut left) = (0, false);
        self.clients.retain_mut(|client| {
            let is_ready = ready.get(index).copied().unwrap_or(false);
            index += 1;
            let stays = !is_ready || client.write() && client.read(&mut frame);
            left |= !stays && client.stdin;
            stays
        });
        left
    }

    /// Sends the container's exit `status` to all clients, and waits up to `timeout` for them to read the remaining
    /// output.
    pub fn finish(mut self, status: &[u8], timeout: Duration) {
        self.send(Channel::Status, status);
        let until = Instant::now() + timeout;
        loop {
            self.clients.retain_mut(|client| client.write() && !client.out.is_empty());
            let left = until.saturating_duration_since(Instant::now());
            // Polling no descriptors would sleep for the whole timeout.
            if self.clients.is_empty() || left.is_zero() {
                return;
            }
            let mut fds: Vec<PollFd<'_>> =
                self.clients.iter().map(|client| PollFd::new(client.stream.as_fd(), PollFlags::POLLOUT)).collect();
            if poll(&mut fds, PollTimeout::try_from(left).unwrap_or(PollTimeout::ZERO)).is_err() {
                return;
            }
        }
    }
}

impl Client {
    /// Writes as much as the client accepts. Returns false if it has disconnected.
    fn write(&mut self) -> bool {
        while !self.out.is_empty() {
            match self.stream.write(&self.out) {
                Ok(0) => return false,
                Ok(count) => self.out.advance(count),
                Err(error) => return is_passing(&error),
            }
        }
        true
    }

    /// Reads once. Returns false if the client has disconnected or sent an invalid frame.
    fn read(&mut self, frame: &mut impl FnMut(Frame)) -> bool {
        let mut chunk = [0; READ_BYTES];
        match self.stream.read(&mut chunk) {
            Ok(0) => return false,
            Ok(count) => self.input.extend_from_slice(&chunk[..count]),
            Err(error) => return is_passing(&error),
        }
        loop {
            match Frames.decode(&mut self.input) {
                Ok(Some(got)) if self.stdin || got.channel == Channel::Resize => frame(got),
                Ok(Some(_)) => {}
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }
}

fn is_passing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}

/// The container's stdin (a pipe or a terminal) and the input that is buffered for it.
#[derive(Default)]
pub struct Stdin {
    /// Non-blocking. `None`: closed.
    to: Option<File>,
    waiting: BytesMut,
    closing: bool,
}

impl Stdin {
    /// `to` must be non-blocking.
    pub fn new(to: Option<File>) -> Self {
        Self { to, waiting: BytesMut::new(), closing: false }
    }

    /// Returns whether less than [`STDIN_WAITING_BYTES_MAX`] is buffered.
    pub fn has_room(&self) -> bool {
        self.waiting.len() < STDIN_WAITING_BYTES_MAX
    }

    /// Returns the descriptor to poll for writability, or `None` if no input is buffered.
    pub fn interest(&self) -> Option<(BorrowedFd<'_>, PollFlags)> {
        self.to.as_ref().filter(|_| !self.waiting.is_empty()).map(|to| (to.as_fd(), PollFlags::POLLOUT))
    }

    /// Writes input, and buffers what the process does not accept yet. Input after closing is discarded.
    pub fn push(&mut self, bytes: &[u8]) {
        if self.to.is_some() && !self.closing {
            self.waiting.extend_from_slice(bytes);
            self.write();
        }
    }

    /// Closes stdin once the buffered input has been written.
    pub fn close(&mut self) {
        self.closing = true;
        self.write();
    }

    /// Writes as much as the container accepts.
    pub fn write(&mut self) {
        while let Some(to) = self.to.as_mut().filter(|_| !self.waiting.is_empty()) {
            match to.write(&self.waiting) {
                Ok(count @ 1..) => self.waiting.advance(count),
                Err(error) if is_passing(&error) => return,
                // The container has closed its stdin.
                _ => {
                    self.to = None;
                    self.waiting.clear();
                }
            }
        }
        if self.closing {
            self.to = None;
        }
    }
}
