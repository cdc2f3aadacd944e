//! The shim's state for one container: copies its output to the log and to attached clients, and keeps its stdin for
//! them.
//!
//! Never blocks. The container's output waits for a slow client, but a client that has stopped reading is dropped and
//! the container keeps running. Driven by `shim`.
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use nix::fcntl::{FcntlArg, fcntl};
use rustix::io::ioctl_fionread;

use super::cgroup::Cgroup;
use super::wire::{self, Answer, Main};
use crate::attach::AWAIT_ATTACH;
use crate::container_log::{Lines, LogFile, Rotation, Stream, record_time};
use crate::{ContainerSpec, ExitStatus, terminal};

/// The maximum output to drain after all writers have exited.
const DRAIN_BYTES_MAX: usize = 4 * 1024 * 1024;
/// How long a container's output waits for a client that does not read.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

pub enum Phase {
    /// `launch` is running.
    Starting,
    Running(Main),
    /// The main process has exited, and the remaining processes are being killed.
    Ending {
        exit: ExitStatus,
        since: Instant,
        /// If the container never started, the answer to send instead of an exit status.
        refusal: Option<Answer>,
    },
}

pub struct Held {
    pub spec: ContainerSpec,
    pub phase: Phase,
    pub group: Cgroup,
    pub stdout: Option<Source>,
    pub stderr: Option<Source>,
    /// The write end of the container's stdin, or its terminal.
    pub input: Option<OwnedFd>,
    /// The socket on which the terminal is received.
    pub console: Option<UnixListener>,
    pub followers: Vec<Follower>,
    /// The clients that have missed output, and have not been notified yet.
    pub dropped: Vec<u64>,
    /// When SIGKILL was first sent to the whole container.
    pub killed_at: Option<Instant>,
    /// The end of its grace period, once the shim itself has asked it to stop.
    pub stops_by: Option<Instant>,
    /// Whether a client has ever attached.
    pub was_attached: bool,
    log: LogFile,
    records: Vec<u8>,
}

/// An output of the container.
pub struct Source {
    from: File,
    lines: Lines,
}

impl Source {
    pub fn new(from: OwnedFd, stream: Stream) -> io::Result<Self> {
        Ok(Self { from: File::from(nonblocking(from)?), lines: Lines::new(stream) })
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.from.as_fd()
    }
}

/// An attached client.
pub struct Follower {
    pub client: u64,
    pub stdout: Option<File>,
    pub stderr: Option<File>,
    /// Since when the client has had too much unread output.
    pub behind_since: Option<Instant>,
}

impl Follower {
    /// Records whether one of the client's pipes is a quarter full. The remaining room is for the output that is
    /// drained when the container exits, and for partly filled pages.
    pub fn measure(&mut self) {
        let is_behind = |pipe: &File| {
            let capacity = fcntl(pipe, FcntlArg::F_GETPIPE_SZ).map_or(0, i32::unsigned_abs);
            ioctl_fionread(pipe).is_ok_and(|unread| unread > u64::from(capacity / 4))
        };
        let behind = self.stdout.iter().chain(&self.stderr).any(is_behind);
        self.behind_since = behind.then(|| self.behind_since.unwrap_or_else(Instant::now));
    }
}

/// Makes a descriptor non-blocking.
pub fn nonblocking(file: OwnedFd) -> io::Result<OwnedFd> {
    terminal::set_nonblocking(&file)?;
    Ok(file)
}

impl Held {
    pub fn new(spec: ContainerSpec, group: Cgroup) -> Self {
        Self {
            log: LogFile::open(&spec.log_path, Rotation::default()),
            spec,
            phase: Phase::Starting,
            group,
            stdout: None,
            stderr: None,
            input: None,
            console: None,
            followers: Vec::new(),
            dropped: Vec::new(),
            killed_at: None,
            stops_by: None,
            was_attached: false,
            records: Vec::new(),
        }
    }

    pub fn main_pid(&self) -> Option<i32> {
        match &self.phase {
            Phase::Running(main) => Some(main.pid),
            _ => None,
        }
    }

    /// Whether the output must not be read until a client has caught up.
    pub fn is_paused(&self) -> bool {
        let mut behind = self.followers.iter().filter_map(|follower| follower.behind_since);
        self.awaits_client() || behind.any(|since| since.elapsed() < STALL_TIMEOUT || self.is_for_client())
    }

    /// Whether the output and the exit are held back for the first client. A failed start has neither.
    pub fn awaits_client(&self) -> bool {
        let has_failed = matches!(&self.phase, Phase::Ending { exit, .. } if exit.reason.is_some());
        self.is_for_client() && !self.was_attached && self.killed_at.is_none() && !has_failed
    }

    fn is_for_client(&self) -> bool {
        self.spec.stdin_once && self.spec.env.iter().any(|(name, _)| name == AWAIT_ATTACH)
    }

    /// Receives the main process's terminal, which was sent before the process became ready.
    pub fn take_terminal(&mut self) -> io::Result<()> {
        let Some(console) = self.console.take() else { return Ok(()) };
        let (stream, _) = console.accept()?;
        let mut files = Vec::new();
        wire::receive(&stream, &mut [0; 256], &mut files)?;
        let terminal = files.pop().ok_or_else(|| io::Error::other("the container did not send its terminal"))?;
        self.input = Some(terminal.try_clone()?);
        self.stdout = Some(Source::new(terminal, Stream::Stdout)?);
        Ok(())
    }

    /// Reads once from an output stream and forwards the data. Returns the byte count, or 0 at EOF or if no data is
    /// ready.
    pub fn read(&mut self, stream: Stream, buffer: &mut [u8]) -> usize {
        let slot = match stream {
            Stream::Stdout => &mut self.stdout,
            Stream::Stderr => &mut self.stderr,
        };
        let Some(source) = slot.as_mut() else { return 0 };
        let count = match source.from.read(buffer) {
            Ok(count) => count,
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => return 0,
            // The other side of the terminal is closed.
            Err(_) => 0,
        };
        if count == 0 {
            source.lines.finish(&record_time(Timestamp::now()), &mut self.records);
            *slot = None;
            self.flush();
            return 0;
        }
        source.lines.push(&record_time(Timestamp::now()), &buffer[..count], &mut self.records);
        self.flush();
        self.followers.retain_mut(|follower| {
            let to = match stream {
                Stream::Stdout => &mut follower.stdout,
                Stream::Stderr => &mut follower.stderr,
            };
            // Drop the client after a partial write too, since its stream would have a gap.
            let stays =
                to.as_mut().is_none_or(|to| matches!(to.write(&buffer[..count]), Ok(written) if written == count));
            if !stays {
                self.dropped.push(follower.client);
            }
            stays
        });
        count
    }

    /// Reads the remaining output after all processes have exited.
    pub fn drain(&mut self, buffer: &mut [u8]) {
        let mut total = 0;
        while total < DRAIN_BYTES_MAX {
            let read = self.read(Stream::Stdout, buffer) + self.read(Stream::Stderr, buffer);
            if read == 0 {
                break;
            }
            total += read;
        }
        let now = record_time(Timestamp::now());
        for source in [&mut self.stdout, &mut self.stderr].into_iter().flatten() {
            source.lines.finish(&now, &mut self.records);
        }
        self.flush();
        self.followers.clear();
    }

    fn flush(&mut self) {
        self.log.write(&self.records);
        self.records.clear();
    }

    /// Returns the path of a file in the container's state directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.spec.dir.join(name)
    }
}
