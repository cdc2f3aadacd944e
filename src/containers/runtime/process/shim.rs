//! The shim: the small process that holds one container, so that the container outlives the agent.
//!
//! ```text
//! agent ──spawns──> shim (own session, subreaper, one thread, no async runtime)
//!                    ├── stdout, stderr of the container ──> log file
//!                    ├── shim.sock <── status, signal, kill, wait, attach
//!                    └── the container's main process (own process group) and all that descend from it
//! ```
//! The shim never starts the actor system or an async runtime, and never decides whether to restart a container. It
//! records itself on disk before it starts the program, and exits only after all of the container's processes are dead
//! and the exit file is written. Called by [`run_shim_if_invoked`].
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::signalfd::SignalFd;
use nix::unistd::Pid;

use super::exec;
use super::protocol::*;
use crate::attach::{Channel, Fanout, Frame, Stdin};
use crate::container_log::{Lines, LogFile, Rotation, Stream, record_time};
use crate::env_text;
use crate::reap::{self, Child};
use crate::shim::bound::Bound;
#[doc(hidden)]
pub use crate::shim::run_shim_if_invoked;
use crate::shim::{grace, report_startup, signals};
use crate::{ContainerSpec, ExitStatus, START_ERROR_EXIT_CODE, huge_pages, proc, signal, terminal};
use phalanx_api::cause::Cause;

/// The subcommand that makes this binary a shim.
pub const SHIM_COMMAND: &str = "shim";
/// How long to wait for processes that survive SIGKILL because they are stuck in the kernel.
const LEFTOVERS_MS_MAX: u64 = 5_000;
const LEFTOVERS_POLL_MS: u16 = 10;
/// The maximum output to drain after all writers have exited.
const DRAIN_BYTES_MAX: usize = 4 * 1024 * 1024;
const READ_BYTES: usize = 64 * 1024;
/// How long attached clients get to read the remaining output.
const LAST_OUTPUT_MS_MAX: u64 = 5_000;

/// Runs a container until it exits. The only argument is its state directory.
pub fn shim_main(mut args: impl Iterator<Item = OsString>) -> ExitCode {
    let Some(dir) = args.next() else {
        eprintln!("phalanx shim: the directory of the container is missing");
        return ExitCode::FAILURE;
    };
    match run(Path::new(&dir)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("phalanx shim: {}: {error}", Path::new(&dir).display());
            ExitCode::FAILURE
        }
    }
}

fn run(dir: &Path) -> io::Result<()> {
    let _ = nix::unistd::setsid(); // fails only for a session leader, which is what we want to be
    // Use relative paths from here on: a socket path is limited to 107 bytes, and the absolute path is longer.
    std::env::set_current_dir(dir)?;
    let lock = File::create(LOCK_FILE)?;
    lock.try_lock().map_err(|_| io::Error::other("another shim holds this container"))?;
    let Some(spec) = read_spec(Path::new(""))? else {
        return Err(io::Error::other("the container was removed before it started"));
    };
    if Path::new(EXIT_FILE).exists() {
        return Err(io::Error::other("the container has already exited"));
    }
    nix::sys::prctl::set_child_subreaper(true)?;
    let (watched, signals) = signals()?;
    let _ = std::fs::remove_file(SOCKET_FILE);
    let listener = UnixListener::bind(SOCKET_FILE)?;
    listener.set_nonblocking(true)?;

    let log = LogFile::open(&spec.log_path, Rotation::default());
    let me = std::process::id() as i32;
    let start_ticks = proc::stat(me).map_or(0, |stat| stat.start_ticks);
    let state = State {
        shim_pid: me,
        shim_start_ticks: start_ticks,
        pid: 0,
        start_ticks,
        boot_id: proc::boot_id(),
        started_at: Timestamp::now(),
    };
    // Record the shim first. If it is killed while starting the program, the agent searches its session.
    write_json(Path::new(STATE_FILE), &state)?;
    // The child must not inherit the blocked signals. The first `reap` finds any exit that happens meanwhile.
    watched.thread_unblock()?;
    let started = start(&spec);
    watched.thread_block()?;
    match started {
        Ok((child, streams)) => {
            let start_ticks = proc::stat(child).map_or(start_ticks, |stat| stat.start_ticks);
            let state = State { pid: child, start_ticks, started_at: Timestamp::now(), ..state };
            // If the disk is full, the first record is enough to find the program.
            let _ = write_json(Path::new(STATE_FILE), &state);
            report_startup(&Started::Running(state.clone()));
            Shim {
                state,
                signals,
                listener,
                clients: Vec::new(),
                stdout: Pipe::new(Some(streams.stdout), Stream::Stdout)?,
                stderr: Pipe::new(streams.stderr, Stream::Stderr)?,
                stdin: Stdin::new(streams.stdin),
                takes_stdin: spec.stdin,
                stdin_once: spec.stdin_once,
                terminal: streams.terminal,
                attached: Fanout::default(),
                log,
                records: Vec::new(),
                main_exit: None,
                bound_to: spec.bound_to.clone(),
                lease: spec.lease.clone(),
                leaving: false,
                stop_signal: grace::stop_signal(&spec),
                stops_by: None,
            }
            .hold()
        }
        Err(error) => {
            let exit = ExitStatus::exited(START_ERROR_EXIT_CODE).because("StartError", start_failure(&spec, &error));
            let file = write_json(Path::new(EXIT_FILE), &exit)?;
            // No process was started.
            let _ = std::fs::remove_file(STATE_FILE);
            report_startup(&Started::Failed(exit));
            file.sync_all()
        }
    }
}

/// Formats a start error like containerd and runc, so that users can search for it.
fn start_failure(spec: &ContainerSpec, error: &io::Error) -> String {
    let program = spec.command.iter().chain(&spec.args).next().map_or("", String::as_str);
    let lost = spec.working_dir.as_deref().filter(|dir| !dir.is_dir());
    let invalid = |why: &str| Cause::InvalidCommand.mark(&format!("exec: {program:?}: {why}"));

    match (error.kind(), lost) {
        (io::ErrorKind::NotFound, Some(dir)) => {
            format!("failed to start container: the working directory {} does not exist", dir.display())
        }
        (io::ErrorKind::NotFound, None) if program.contains('/') => {
            invalid(&format!("stat {program}: no such file or directory"))
        }
        (io::ErrorKind::NotFound, None) => invalid("executable file not found in $PATH"),
        (io::ErrorKind::PermissionDenied, None) => invalid(&error.to_string()),
        _ => format!("exec: {program:?}: {error}"),
    }
}

/// The shim's ends of a container's stdio.
struct Streams {
    /// Non-blocking.
    stdin: Option<File>,
    stdout: File,
    /// `None` with a terminal, which carries both stdout and stderr.
    stderr: Option<File>,
    terminal: Option<File>,
}

fn start(spec: &ContainerSpec) -> io::Result<(i32, Streams)> {
    Bound::of(spec).allows_start()?;
    let mut words = spec.command.iter().chain(&spec.args).map(String::as_str);
    let program = words.next().ok_or_else(|| io::Error::other("no command"))?;
    let mut command = match spec.tty {
        // The program needs its own session to get a controlling terminal.
        true => {
            exec::find(program, spec).map_err(|_| io::Error::from(io::ErrorKind::NotFound))?;
            let mut command = Command::new("/proc/self/exe");
            command.args(exec::in_own_session(true, [program].into_iter().chain(words)));
            command
        }
        false => {
            let mut command = Command::new(program);
            command.args(words).process_group(0);
            command
        }
    };
    command.env_clear().envs(spec.env.iter().map(|(name, value)| (name, env_text::os(value))));
    if let Some(dir) = &spec.working_dir {
        command.current_dir(dir);
    }
    if spec.tty {
        let (master, process) = terminal::open(None)?;
        command.stdin(process.try_clone()?).stdout(process.try_clone()?).stderr(process);
        let stdin = if spec.stdin { Some(master.try_clone()?) } else { None };
        let streams = Streams { stdin, stdout: master.try_clone()?, stderr: None, terminal: Some(master) };
        // Spawn last, because a later error would leave the process running.
        return Ok((command.spawn()?.id() as i32, streams));
    }
    command.stdin(if spec.stdin { Stdio::piped() } else { Stdio::null() });
    let mut child = huge_pages::allow_for(|| command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn())?;
    let stdin = child.stdin.take().map(|stdin| File::from(OwnedFd::from(stdin)));
    if let Some(stdin) = &stdin {
        terminal::set_nonblocking(stdin)?;
    }
    match (child.stdout.take(), child.stderr.take()) {
        (Some(stdout), Some(stderr)) => {
            let (stdout, stderr) = (File::from(OwnedFd::from(stdout)), File::from(OwnedFd::from(stderr)));
            Ok((child.id() as i32, Streams { stdin, stdout, stderr: Some(stderr), terminal: None }))
        }
        _ => Err(io::Error::other("the container's output could not be connected")),
    }
}

/// One output of the container.
struct Pipe {
    from: Option<File>,
    stream: Stream,
    lines: Lines,
}

impl Pipe {
    fn new(from: Option<File>, stream: Stream) -> io::Result<Self> {
        if let Some(from) = &from {
            terminal::set_nonblocking(from)?;
        }
        Ok(Self { from, stream, lines: Lines::new(stream) })
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.from.as_ref().map(AsFd::as_fd)
    }

    /// Reads once and forwards the data to the log and attached clients. Returns the byte count, or 0 at EOF or if no
    /// data is ready.
    fn read(&mut self, buffer: &mut [u8], records: &mut Vec<u8>, attached: &mut Fanout) -> usize {
        let Some(from) = self.from.as_mut() else {
            return 0;
        };
        match from.read(buffer) {
            Ok(0) => {
                self.from = None;
                0
            }
            Ok(count) => {
                self.lines.push(&record_time(Timestamp::now()), &buffer[..count], records);
                let channel = if self.stream == Stream::Stdout { Channel::Stdout } else { Channel::Stderr };
                attached.send(channel, &buffer[..count]);
                count
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => 0,
            Err(_) => {
                self.from = None;
                0
            }
        }
    }
}

struct Client {
    stream: UnixStream,
    input: Vec<u8>,
    waits: bool,
    /// Set if the client requested to attach. The value is whether it wants stdin.
    attaches: Option<bool>,
}

struct Shim {
    state: State,
    signals: SignalFd,
    listener: UnixListener,
    clients: Vec<Client>,
    stdout: Pipe,
    stderr: Pipe,
    stdin: Stdin,
    takes_stdin: bool,
    stdin_once: bool,
    terminal: Option<File>,
    attached: Fanout,
    log: LogFile,
    records: Vec<u8>,
    main_exit: Option<ExitStatus>,
    bound_to: Option<PathBuf>,
    lease: Option<PathBuf>,
    /// The container is being killed.
    leaving: bool,
    stop_signal: i32,
    /// The end of its grace period, once the shim itself was asked to stop.
    stops_by: Option<Instant>,
}

impl Shim {
    /// Serves requests until the main process exits, then kills the remaining processes and reports the exit.
    fn hold(mut self) -> io::Result<()> {
        let mut buffer = vec![0; READ_BYTES];
        self.reap();
        while self.main_exit.is_none() {
            let poll_ms = self.bound().next_look_ms().or(self.stops_by.map(|_| grace::POLL_MS));
            self.turn(poll_ms.map_or(PollTimeout::NONE, PollTimeout::from), &mut buffer)?;
            let is_late = self.stops_by.is_some_and(|at| at <= Instant::now());
            if !self.leaving && (is_late || self.bound().is_over()) {
                self.leaving = true;
                self.kill_all();
            }
        }
        let give_up = Instant::now() + Duration::from_millis(LEFTOVERS_MS_MAX);
        while self.kill_all() && Instant::now() < give_up {
            self.turn(PollTimeout::from(LEFTOVERS_POLL_MS), &mut buffer)?;
        }
        self.drain(&mut buffer);

        let exit = self.main_exit.take().unwrap_or_else(|| ExitStatus::signalled(Signal::SIGKILL as i32));
        let exit = if self.stops_by.is_some() { grace::interrupted(exit) } else { exit };
        let written = write_json(Path::new(EXIT_FILE), &exit);
        // Answer before the file is synced: a restart need not wait for that, and after a power failure no containers
        // are left anyway. Answer even if the disk is full, or the agent would assume that the container was killed.
        for client in &mut self.clients {
            if client.waits {
                answer(&mut client.stream, &Answer::Exited(exit.clone()));
            }
        }
        drop(self.clients);
        let kept = written.and_then(|file| file.sync_all()).and_then(|()| File::open(".")?.sync_all());
        self.attached.finish(&serde_json::to_vec(&exit)?, Duration::from_millis(LAST_OUTPUT_MS_MAX));
        kept
    }

    /// Sends a signal to the container's process group.
    fn signal(&self, signal: i32) -> io::Result<()> {
        // A process with a terminal briefly has no process group of its own.
        signal::send(-self.state.pid, signal).or_else(|_| signal::send(self.state.pid, signal))
    }

    fn bound(&self) -> Bound<'_> {
        Bound { lock: self.bound_to.as_deref(), lease: self.lease.as_deref() }
    }

    /// Runs one iteration of the poll loop.
    fn turn(&mut self, timeout: PollTimeout, buffer: &mut [u8]) -> io::Result<()> {
        let (stdout, stderr, attached, ready) = {
            let mut fds = vec![
                PollFd::new(self.signals.as_fd(), PollFlags::POLLIN),
                PollFd::new(self.listener.as_fd(), PollFlags::POLLIN),
            ];
            fds.extend(self.clients.iter().map(|client| PollFd::new(client.stream.as_fd(), PollFlags::POLLIN)));
            let outputs = fds.len();
            fds.extend(self.stdout.fd().map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
            fds.extend(self.stderr.fd().map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
            let attached = fds.len();
            let clients = self.attached.interests(self.stdin.has_room());
            fds.extend(clients.chain(self.stdin.interest()).map(|(fd, flags)| PollFd::new(fd, flags)));
            match poll(&mut fds, timeout) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
            let ready: Vec<bool> = fds.iter().map(|fd| fd.any().unwrap_or(true)).collect();
            let mut outputs = ready[outputs..].iter().copied();
            let stdout = self.stdout.from.is_some() && outputs.next().unwrap_or(false);
            (stdout, self.stderr.from.is_some() && outputs.next().unwrap_or(false), attached, ready)
        };
        // Serve these first, while they are still in the order in which they were polled.
        self.serve_attached(&ready[attached..]);
        if stdout {
            self.stdout.read(buffer, &mut self.records, &mut self.attached);
        }
        if stderr {
            self.stderr.read(buffer, &mut self.records, &mut self.attached);
        }
        self.flush();
        for index in (0..self.clients.len()).rev() {
            if ready[index + 2] && !self.serve(index) {
                let client = self.clients.swap_remove(index);
                if let Some(stdin) = client.attaches {
                    // A client that cannot be made non-blocking is dropped.
                    let _ = self.attached.add(client.stream, &client.input, stdin);
                }
            }
        }
        if ready[1] {
            self.accept();
        }
        if ready[0] {
            while let Ok(Some(info)) = self.signals.read_signal() {
                if info.ssi_signo != Signal::SIGCHLD as u32 && self.stops_by.is_none() && self.main_exit.is_none() {
                    // It may have exited just now.
                    let _ = self.signal(self.stop_signal);
                    self.stops_by = Some(grace::deadline(Path::new(".")));
                }
            }
            self.reap();
        }
        if self.leaving {
            self.kill_all();
        }
        Ok(())
    }

    fn serve_attached(&mut self, ready: &[bool]) {
        let (stdin, terminal, once) = (&mut self.stdin, &self.terminal, self.stdin_once);
        stdin.write();
        let gone = self.attached.turn(ready, |frame: Frame| match frame.channel {
            Channel::Stdin => stdin.push(&frame.payload),
            Channel::Close if once && frame.ends(Channel::Stdin) => stdin.close(),
            Channel::Resize => {
                if let (Some(terminal), Ok(size)) = (terminal, serde_json::from_slice(&frame.payload)) {
                    let _ = terminal::resize(terminal, size);
                }
            }
            _ => {}
        });
        if gone && once {
            self.stdin.close();
        }
    }

    fn flush(&mut self) {
        self.log.write(&self.records);
        self.records.clear();
    }

    fn accept(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            if self.clients.len() < CLIENTS_MAX && stream.set_nonblocking(true).is_ok() {
                self.clients.push(Client { stream, input: Vec::new(), waits: false, attaches: None });
            }
        }
    }

    /// Handles a client's requests. Returns false if the connection is closed or is switching to attach mode.
    fn serve(&mut self, index: usize) -> bool {
        let mut chunk = [0; 1024];
        let client = &mut self.clients[index];
        match client.stream.read(&mut chunk) {
            Ok(0) => return false,
            Ok(count) => client.input.extend_from_slice(&chunk[..count]),
            Err(error) => {
                return matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted);
            }
        }
        while let Some(end) = self.clients[index].input.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.clients[index].input.drain(..=end).collect();
            let reply = match serde_json::from_slice(&line) {
                Ok(request) => self.request(index, request),
                Err(error) => Some(Answer::Error(format!("invalid request: {error}"))),
            };
            if let Some(reply) = reply
                && !answer(&mut self.clients[index].stream, &reply)
            {
                self.clients[index].attaches = None;
                return false;
            }
            if self.clients[index].attaches.is_some() {
                return false;
            }
        }
        self.clients[index].input.len() <= REQUEST_BYTES_MAX
    }

    fn request(&mut self, index: usize, request: Request) -> Option<Answer> {
        match request {
            Request::Status => Some(Answer::Running(self.state.clone())),
            Request::Wait => {
                self.clients[index].waits = true;
                None
            }
            Request::Signal { signal } => Some(match self.main_exit.is_none().then(|| self.signal(signal)) {
                Some(Err(error)) if error.kind() == io::ErrorKind::InvalidInput => {
                    Answer::Error(format!("{signal} is not a signal"))
                }
                _ => Answer::Done,
            }),
            Request::Attach { stdin: _ } if self.attached.len() >= ATTACHED_MAX => {
                Some(Answer::Error(format!("{ATTACHED_MAX} clients are attached to the container already")))
            }
            Request::Attach { stdin } => {
                let stdin = stdin && self.takes_stdin;
                self.clients[index].attaches = Some(stdin);
                Some(Answer::Attached { stdin, tty: self.terminal.is_some() })
            }
            Request::Kill | Request::Shutdown => {
                self.kill_all();
                Some(Answer::Done)
            }
        }
    }

    /// Sends SIGKILL to the process group and to every orphan reparented to the shim. Returns true while any child
    /// remains.
    ///
    /// Descendants outside the group become the shim's children when their parent dies, so repeated calls kill them
    /// all.
    fn kill_all(&mut self) -> bool {
        if self.main_exit.is_none() {
            let _ = killpg(Pid::from_raw(self.state.pid), Signal::SIGKILL);
        }
        let children = proc::children(self.state.shim_pid);
        for child in &children {
            let _ = kill(Pid::from_raw(*child), Signal::SIGKILL);
        }
        self.reap()
    }

    /// Reaps exited children. Returns true while any child remains.
    fn reap(&mut self) -> bool {
        loop {
            match reap::next() {
                Child::Ended(pid, exit) if pid == self.state.pid && self.main_exit.is_none() => {
                    self.main_exit = Some(exit);
                }
                Child::Ended(..) => {}
                Child::Lives => return true,
                Child::Gone => return false,
            }
        }
    }

    /// Reads the remaining output after all processes have exited.
    fn drain(&mut self, buffer: &mut [u8]) {
        let mut total = 0;
        while total < DRAIN_BYTES_MAX {
            let read = self.stdout.read(buffer, &mut self.records, &mut self.attached)
                + self.stderr.read(buffer, &mut self.records, &mut self.attached);
            self.flush();
            if read == 0 {
                break;
            }
            total += read;
        }
        let now = record_time(Timestamp::now());
        self.stdout.lines.finish(&now, &mut self.records);
        self.stderr.lines.finish(&now, &mut self.records);
        self.flush();
    }
}

/// Never blocks: an answer is small and a client that does not read loses its connection.
fn answer(stream: &mut UnixStream, answer: &Answer) -> bool {
    serde_json::to_vec(answer).is_ok_and(|mut line| {
        line.push(b'\n');
        stream.write_all(&line).is_ok()
    })
}
