//! The shim of a pod: the small process that holds the pod's namespaces, mounts and containers, so that they outlive the agent.
//!
//! ```text
//! agent ──spawns──> shim (own session, subreaper, one thread, no async runtime; in the pod's namespaces)
//!                    ├── shim.sock <── start, find, wait, signal, kill, exec, attach
//!                    ├── launch, exec (short-lived) ──> the processes of containers, which become the shim's children
//!                    └── their output ──> log files, attached clients
//! ```
//! The shim never blocks on a peer, never decides whether to restart a container, and never exits before all processes
//! in the pod are dead. If it is killed, the kernel kills the containers' main processes and releases the namespaces
//! and mounts. The agent then kills the rest through the cgroup.
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::signalfd::SignalFd;
use nix::unistd::Pid;

use super::cgroup::Cgroup;
use super::error::OciError;
use super::exec::{self, Report, Reports};
use super::held::{Follower, Held, Phase, Source, nonblocking};
use super::launch::{self, CONSOLE_FILE, Launched, RESULT_FILE};
use super::wire::{self, *};
use super::{EXECUTABLE, Role, creation_lock, end_group, nfs, root, sandbox};
use crate::container_log::Stream;
use crate::reap::{self, Child};
use crate::shim::bound::Bound;
use crate::shim::{grace, report_startup, signals};
use crate::{ExitStatus, START_ERROR_EXIT_CODE, SandboxSpec, proc, signal};
use phalanx_rootless as rootless;
use phalanx_sys::errors::in_one_line;
use phalanx_sys::priority;

/// Connections beyond this number are closed immediately.
const CLIENTS_MAX: usize = 256;
/// How long to wait for processes that survive SIGKILL because they are stuck in the kernel.
const LEFTOVERS_TIMEOUT: Duration = Duration::from_secs(5);
const LEFTOVERS_POLL_MS: u16 = 5;
/// The poll interval for processes that survive SIGKILL because an NFS server does not respond, and the interval
/// between forced unmounts.
const STUCK_POLL_MS: u16 = 1_000;
/// The poll interval while a container's output waits for an attached client.
const PAUSED_POLL_MS: u16 = 5;
const READ_BYTES: usize = 32 * 1024;

/// Runs the shim for the sandbox in `dir` until it is shut down. `users` is the lock file that keeps the [`rootless`]
/// namespaces in use.
pub fn run(dir: &Path, users: Option<&Path>) -> io::Result<()> {
    priority::hold_pod();
    let users = users.map(File::open).transpose()?;
    users.as_ref().map_or(Ok(()), File::lock_shared)?;
    let _ = nix::unistd::setsid(); // fails only for a session leader, which is what we want to be
    std::env::set_current_dir(dir)?;
    let lock = File::create(LOCK_FILE)?;
    lock.try_lock().map_err(|_| io::Error::other("another shim holds this sandbox"))?;
    let Some(spec) = read_json::<SandboxSpec>(Path::new(SANDBOX_FILE))? else {
        return Err(io::Error::other("the sandbox was removed before it started"));
    };
    nix::sys::prctl::set_child_subreaper(true)?;
    // Mount before leaving the host's network namespace, from which the servers are reachable.
    let failed = |error: OciError| Ready::Failed(in_one_line(&error));
    let mounted = sandbox::become_root().map_err(failed).and_then(|()| {
        nfs::mount_all(&spec.nfs).map_err(|nfs::NoVolume { volume, why }| Ready::NoVolume { volume, why })
    });
    let held = match mounted.and_then(|()| sandbox::enter(dir, &spec).map_err(failed)) {
        Ok(entered) => entered,
        Err(why) => {
            let _ = Cgroup::at(&spec.cgroup).destroy(LEFTOVERS_TIMEOUT);
            report_startup(&why);
            return Ok(());
        }
    };
    let (_, signals) = signals()?;
    let _ = fs::remove_file(SOCKET_FILE);
    let listener = UnixListener::bind(SOCKET_FILE)?;
    listener.set_nonblocking(true)?;
    let pid = std::process::id() as i32;
    let me = wire::Shim {
        pid,
        start_ticks: proc::stat(pid).map_or(0, |stat| stat.start_ticks),
        boot_id: proc::boot_id(),
        alone: rootless::ids() == 1,
        rootless: rootless::is_rootless(),
        limited: held.limited,
        machine_mounts: held.machine_mounts(),
        user_namespace: held.user_namespace(),
        pid_namespace: held.pid_namespace(),
        apparmor: true,
        block_volumes: true,
        private_specs: true,
        device_rules: true,
        takes_console: true,
    };
    write_json(Path::new(SHIM_FILE), &me)?;
    report_startup(&Ready::Serving(me));
    let cgroup = Cgroup::at(&spec.cgroup);
    let mut shim = Shim {
        signals,
        listener,
        clients: Vec::new(),
        clients_seen: 0,
        containers: BTreeMap::new(),
        ended: BTreeMap::new(),
        launches: Vec::new(),
        execs: Vec::new(),
        strays: Vec::new(),
        leaving: None,
        gave_up_at: None,
        pod: spec,
    };
    shim.serve()?;
    drop(held);
    end_group(dir, &cgroup, LEFTOVERS_TIMEOUT)
}

struct Client {
    id: u64,
    stream: UnixStream,
    inbox: Inbox,
    waits: Vec<Wait>,
}

/// The event that a client is waiting for.
#[derive(Clone, PartialEq, Eq)]
enum Wait {
    Start(PathBuf),
    End(PathBuf),
}

/// A short-lived helper that starts a container or an exec.
struct Launch {
    pid: i32,
    of: Of,
}

enum Of {
    Container(PathBuf),
    /// An exec for a client.
    Exec(u64, Reports),
}

/// A command that runs in a container, for a client.
struct Exec {
    client: u64,
    pid: i32,
    /// Contains an error message if the command could not start.
    refusal: Report,
}

struct Shim {
    pod: SandboxSpec,
    signals: SignalFd,
    listener: UnixListener,
    clients: Vec<Client>,
    clients_seen: u64,
    /// By state directory.
    containers: BTreeMap<PathBuf, Held>,
    /// Exit statuses that could not be written to disk.
    ended: BTreeMap<PathBuf, ExitStatus>,
    launches: Vec<Launch>,
    execs: Vec<Exec>,
    /// Exited children whose PID a launch helper may still report.
    strays: Vec<(i32, ExitStatus)>,
    leaving: Option<Leaving>,
    /// When requests to an unresponsive NFS server were last aborted.
    gave_up_at: Option<Instant>,
}

/// How a shim that is about to exit ends its containers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Leaving {
    /// After a signal.
    Gracefully,
    /// At the agent's request.
    AtOnce,
}

/// A descriptor that is ready for reading.
enum Event {
    Signals,
    Listener,
    Client(u64),
    Output(PathBuf, Stream),
}

impl Shim {
    fn serve(&mut self) -> io::Result<()> {
        let mut buffer = vec![0; READ_BYTES];
        self.reap();
        while self.leaving.is_none() || !self.containers.is_empty() || !self.launches.is_empty() {
            for event in self.wait()? {
                match event {
                    Event::Signals => self.take_signals(),
                    Event::Listener => self.accept(),
                    Event::Client(id) => self.listen(id),
                    Event::Output(dir, stream) => {
                        if let Some(held) = self.containers.get_mut(&dir) {
                            held.read(stream, &mut buffer);
                        }
                    }
                }
            }
            self.check_followers();
            self.enforce_fencing();
            self.abort_stuck_nfs();
            self.end_all();
            self.finish_exited(&mut buffer);
        }
        Ok(())
    }

    /// Waits until something is ready or due.
    fn wait(&self) -> io::Result<Vec<Event>> {
        let held = || self.containers.values();
        let reading: Vec<(&PathBuf, &Held)> = self.containers.iter().filter(|(_, held)| !held.is_paused()).collect();
        let is_ending = held().any(|held| matches!(held.phase, Phase::Ending { .. }));
        let timeout = if self.leaving == Some(Leaving::AtOnce) || is_ending {
            PollTimeout::from(LEFTOVERS_POLL_MS)
        } else if reading.len() < self.containers.len() {
            PollTimeout::from(PAUSED_POLL_MS)
        } else if self.leaving.is_some() {
            PollTimeout::from(grace::POLL_MS)
        } else if let Some(poll_ms) = held().filter_map(|held| Bound::of(&held.spec).next_look_ms()).min() {
            PollTimeout::from(poll_ms)
        } else if !self.pod.nfs.is_empty() && held().any(|held| held.killed_at.is_some()) {
            PollTimeout::from(STUCK_POLL_MS)
        } else {
            PollTimeout::NONE
        };
        let mut known: Vec<(Event, BorrowedFd<'_>)> =
            vec![(Event::Signals, self.signals.as_fd()), (Event::Listener, self.listener.as_fd())];
        known.extend(self.clients.iter().map(|client| (Event::Client(client.id), client.stream.as_fd())));
        for (dir, held) in reading {
            let outputs = [(Stream::Stdout, &held.stdout), (Stream::Stderr, &held.stderr)];
            known.extend(
                outputs
                    .into_iter()
                    .filter_map(|(stream, source)| Some((Event::Output(dir.clone(), stream), source.as_ref()?.fd()))),
            );
        }
        let mut fds: Vec<PollFd<'_>> = known.iter().map(|(_, fd)| PollFd::new(*fd, PollFlags::POLLIN)).collect();
        match poll(&mut fds, timeout) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        let ready: Vec<bool> = fds.iter().map(|fd| fd.any().unwrap_or(true)).collect();
        Ok(known.into_iter().zip(ready).filter(|(_, ready)| *ready).map(|((event, _), _)| event).collect())
    }

    fn take_signals(&mut self) {
        while let Ok(Some(info)) = self.signals.read_signal() {
            if info.ssi_signo != Signal::SIGCHLD as u32 {
                self.leaving.get_or_insert(Leaving::Gracefully);
            }
        }
        self.reap();
    }

    // ---- clients -----------------------------------------------------------------------------------------------------------------

    fn accept(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            if self.clients.len() < CLIENTS_MAX && stream.set_nonblocking(true).is_ok() {
                self.clients_seen += 1;
                self.clients.push(Client { id: self.clients_seen, stream, inbox: Inbox::default(), waits: Vec::new() });
            }
        }
    }

    fn listen(&mut self, id: u64) {
        let Some(client) = self.clients.iter_mut().find(|client| client.id == id) else { return };
        let open = match client.inbox.fill(&client.stream) {
            Ok(open) => open,
            Err(error) => matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted),
        };
        if !open {
            return self.forget_client(id);
        }
        loop {
            let Some(client) = self.clients.iter_mut().find(|client| client.id == id) else { return };
            let Some(request) = client.inbox.next::<Request>() else { return };
            let files = std::mem::take(&mut client.inbox.files);
            match request {
                Ok(request) => {
                    if let Some((answer, file)) = self.request(id, request, files) {
                        self.answer(id, &answer, file.as_ref());
                    }
                }
                Err(error) => self.answer(id, &Answer::Failed(format!("invalid request: {error}")), None),
            }
        }
    }

    fn forget_client(&mut self, id: u64) {
        self.clients.retain(|client| client.id != id);
        for held in self.containers.values_mut() {
            held.followers.retain(|follower| follower.client != id);
        }
        for exec in self.execs.iter().filter(|exec| exec.client == id) {
            end_session(exec.pid);
        }
    }

    /// Answers are small, so a client whose socket buffer is full is disconnected.
    fn answer(&mut self, id: u64, answer: &Answer, file: Option<&OwnedFd>) {
        let Some(client) = self.clients.iter().find(|client| client.id == id) else { return };
        let files: Vec<BorrowedFd<'_>> = file.iter().map(|file| file.as_fd()).collect();
        let sent = line(answer).and_then(|line| Ok(send(&client.stream, &line, &files)? == line.len()));
        if !sent.unwrap_or(false) {
            self.forget_client(id);
        }
    }

    /// Measures how far attached clients are behind, and notifies those that have missed output.
    fn check_followers(&mut self) {
        let mut dropped = Vec::new();
        for held in self.containers.values_mut() {
            held.followers.iter_mut().for_each(Follower::measure);
            dropped.append(&mut held.dropped);
        }
        for id in dropped {
            let why = "the output is incomplete, because the client stopped reading it; see the container's log";
            self.answer(id, &Answer::Failed(why.to_owned()), None);
        }
    }

    /// Answers all clients that are waiting for this event.
    fn notify(&mut self, wait: &Wait, answer: &Answer) {
        let waiting: Vec<u64> = self
            .clients
            .iter_mut()
            .filter_map(|client| {
                let before = client.waits.len();
                client.waits.retain(|waits| waits != wait);
                (client.waits.len() < before).then_some(client.id)
            })
            .collect();
        for id in waiting {
            self.answer(id, answer, None);
        }
    }

    /// Returns `None` if the request will be answered later.
    fn request(&mut self, id: u64, request: Request, files: Vec<OwnedFd>) -> Option<(Answer, Option<OwnedFd>)> {
        let done = |answer| Some((answer, None));
        match request {
            Request::Start { dir } | Request::Find { dir } if self.containers.contains_key(&dir) => {
                match &self.containers[&dir].phase {
                    Phase::Running(main) => return done(Answer::Running(main.clone())),
                    _ => self.wait_for(id, Wait::Start(dir)),
                }
                None
            }
            Request::Find { dir } => done(self.exit_of(&dir).map_or(Answer::Unknown, Answer::Exited)),
            Request::Start { dir } => {
                if let Some(exit) = self.exit_of(&dir) {
                    return done(Answer::Exited(exit));
                }
                if self.leaving.is_some() {
                    return done(Answer::Failed("the sandbox is being removed".to_owned()));
                }
                match self.start(&dir) {
                    Ok(()) => self.wait_for(id, Wait::Start(dir)),
                    Err(error) => return done(Answer::Failed(format!("failed to start container: {error}"))),
                }
                None
            }
            Request::Wait { dir } if self.containers.contains_key(&dir) => {
                self.wait_for(id, Wait::End(dir));
                None
            }
            Request::Wait { dir } => done(self.exit_of(&dir).map_or(Answer::Unknown, Answer::Exited)),
            Request::Signal { dir, signal } => {
                let main = self.containers.get(&dir).and_then(Held::main_pid);
                done(match main.map(|pid| signal::send(pid, signal)) {
                    Some(Err(error)) if error.kind() == io::ErrorKind::InvalidInput => {
                        Answer::Failed(format!("{signal} is not a signal"))
                    }
                    _ => Answer::Done,
                })
            }
            Request::Kill { dir } => {
                self.end(&dir);
                done(Answer::Done)
            }
            Request::Exec { dir, exec } => match self.exec(id, &dir, &exec, files) {
                Ok(()) => None,
                Err(error) => done(Answer::Failed(format!("exec failed: {error}"))),
            },
            Request::Attach { dir } => Some(match self.attach(id, &dir, files) {
                Ok(input) => (Answer::Done, input),
                Err(error) => (Answer::Failed(error.to_string()), None),
            }),
            Request::Forget { dir } => {
                self.ended.remove(&dir);
                root::release(&dir);
                done(Answer::Done)
            }
            Request::Shutdown => {
                self.leaving = Some(Leaving::AtOnce);
                None
            }
        }
    }

    fn wait_for(&mut self, id: u64, wait: Wait) {
        if let Some(client) = self.clients.iter_mut().find(|client| client.id == id) {
            client.waits.push(wait);
        }
    }

    fn exit_of(&self, dir: &Path) -> Option<ExitStatus> {
        self.ended.get(dir).cloned().or_else(|| read_json(&dir.join(EXIT_FILE)).ok().flatten())
    }

    // ---- containers --------------------------------------------------------------------------------------------------------------

    fn start(&mut self, dir: &Path) -> io::Result<()> {
        let spec = read_spec(dir)?.ok_or_else(|| io::Error::other("its spec is missing"))?;
        Bound::of(&spec).allows_start()?;
        let mut held = Held::new(spec, Cgroup::at(&self.pod.cgroup));
        held.group = launch::cgroup(&self.pod, &held.spec);
        // Clean up after an earlier attempt that was rejected.
        root::release(dir);
        let words = held.file(TERMINATION_LOG_FILE);
        File::create(&words)?.set_permissions(Permissions::from_mode(0o666))?;
        let _ = fs::remove_file(held.file(RESULT_FILE));
        let mut command = Command::new(EXECUTABLE);
        command.arg(Role::Launch.name()).arg(dir).env_clear().stdin(Stdio::null());
        if held.spec.tty {
            held.console = Some(listen_in(dir, CONSOLE_FILE)?);
            command.stdout(Stdio::null()).stderr(Stdio::null());
        } else {
            let ((stdout, out), (stderr, err)) = (io::pipe()?, io::pipe()?);
            command.stdout(out).stderr(err);
            held.stdout = Some(Source::new(stdout.into(), Stream::Stdout)?);
            held.stderr = Some(Source::new(stderr.into(), Stream::Stderr)?);
            if held.spec.stdin {
                let (stdin, input) = io::pipe()?;
                command.stdin(stdin);
                held.input = Some(input.into());
            }
        }
        let pid = creation_lock::spawn(&mut command, &creation_lock::acquire_both(dir)?)?.id().cast_signed();
        self.launches.push(Launch { pid, of: Of::Container(dir.to_owned()) });
        self.containers.insert(dir.to_owned(), held);
        Ok(())
    }

    /// Handles the result of a launch helper that has exited.
    fn launched(&mut self, of: Of) {
        let killed = || Launched::Failed("the launch helper was killed".to_owned());
        match of {
            Of::Exec(client, Reports { result, refusal }) => {
                match serde_json::from_str(&result.read()).unwrap_or_else(|_| killed()) {
                    Launched::Running { pid } => {
                        self.execs.push(Exec { client, pid, refusal });
                        if self.clients.iter().all(|known| known.id != client) {
                            end_session(pid);
                        }
                        self.recall(pid);
                    }
                    Launched::Refused(why) | Launched::Failed(why) | Launched::Unmade(why) => {
                        self.answer(client, &Answer::Failed(why), None);
                    }
                }
            }
            Of::Container(dir) => {
                let Some(held) = self.containers.get_mut(&dir) else { return };
                let running = match read_json(&dir.join(RESULT_FILE)).ok().flatten().unwrap_or_else(killed) {
                    Launched::Running { pid } => {
                        let main = Main { pid, started_at: Timestamp::now() };
                        let noted = held.take_terminal().and_then(|()| write_json(&dir.join(MAIN_FILE), &main));
                        noted.map(|_| main).map_err(|error| (error.to_string(), None))
                    }
                    Launched::Refused(why) => Err((why.clone(), Some(Answer::Refused(why)))),
                    Launched::Unmade(why) => Err((why.clone(), Some(Answer::Unmade(why)))),
                    Launched::Failed(why) => Err((why, None)),
                };
                match running {
                    Ok(main) => {
                        held.phase = Phase::Running(main.clone());
                        self.notify(&Wait::Start(dir), &Answer::Running(main.clone()));
                        self.recall(main.pid);
                    }
                    Err((why, refusal)) => {
                        let exit = ExitStatus::exited(START_ERROR_EXIT_CODE).because("StartError", why);
                        held.phase = Phase::Ending { exit, since: Instant::now(), refusal };
                    }
                }
            }
        }
    }

    /// Handles a process that exited before its launch helper reported the PID.
    fn recall(&mut self, pid: i32) {
        if let Some(at) = self.strays.iter().position(|(stray, _)| *stray == pid) {
            let (_, exit) = self.strays.swap_remove(at);
            self.ended(pid, exit);
        }
    }

    fn end(&mut self, dir: &Path) {
        let Some(held) = self.containers.get_mut(dir) else { return };
        held.killed_at.get_or_insert_with(Instant::now);
        held.group.kill();
        if let Some(pid) = held.main_pid() {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        for launch in &self.launches {
            if matches!(&launch.of, Of::Container(of) if of == dir) {
                let _ = kill(Pid::from_raw(launch.pid), Signal::SIGKILL);
            }
        }
    }

    /// Stops the containers if the shim is leaving.
    fn end_all(&mut self) {
        let Some(leaving) = self.leaving else { return };

        let mut due = Vec::new();
        for (dir, held) in &mut self.containers {
            let Some(pid) = held.main_pid().filter(|_| leaving == Leaving::Gracefully) else {
                due.push(dir.clone());
                continue;
            };
            let stops_by = held.stops_by.get_or_insert_with(|| {
                // It may have exited just now.
                let _ = signal::send(pid, grace::stop_signal(&held.spec));
                grace::deadline(dir)
            });
            if *stops_by <= Instant::now() {
                due.push(dir.clone());
            }
        }

        for dir in due {
            self.end(&dir);
        }
    }

    /// Kills fenced containers whose agent has died or whose lease has expired.
    fn enforce_fencing(&mut self) {
        let bound =
            self.containers.iter().filter(|(_, held)| matches!(held.phase, Phase::Starting | Phase::Running(_)));
        let over = bound.filter(|(_, held)| Bound::of(&held.spec).is_over());
        let over: Vec<PathBuf> = over.map(|(dir, _)| dir.clone()).collect();
        for dir in over {
            self.end(&dir);
        }
    }

    /// Aborts NFS requests after a timeout if killed processes are still blocked on an unresponsive server.
    fn abort_stuck_nfs(&mut self) {
        let volumes = &self.pod.nfs;
        let since = |held: &Held| Some(held.killed_at?.elapsed());
        let waited: Option<Vec<Duration>> = self.containers.values().map(since).collect();
        let Some(waited) = waited.and_then(|all| all.into_iter().min()) else { return };
        let lately = self.gave_up_at.is_some_and(|at| at.elapsed() < Duration::from_millis(STUCK_POLL_MS.into()));
        if volumes.is_empty() || waited < nfs::GIVE_UP_AFTER || lately {
            return;
        }
        self.gave_up_at = Some(Instant::now());
        if waited >= nfs::GIVE_UP_SHARED_AFTER || !nfs::is_shared(volumes) {
            nfs::give_up(volumes);
        }
    }

    /// Kills the remaining processes of exited containers, and reports each exit once none are left.
    fn finish_exited(&mut self, buffer: &mut [u8]) {
        let mut done = Vec::new();
        for (dir, held) in &mut self.containers {
            let Phase::Ending { since, .. } = &held.phase else { continue };
            let in_time = since.elapsed() < LEFTOVERS_TIMEOUT;
            // Check this first; see `end_group`.
            let made = creation_lock::is_idle(dir);
            if (held.group.kill() || !made) && in_time || held.awaits_client() {
                continue;
            }
            held.drain(buffer);
            let (killed_for_memory, memory_peak_bytes) = (held.group.oom_kills() > 0, held.group.memory_peak_bytes());
            if held.group.remove().is_err() && in_time {
                continue;
            }
            done.push((dir.clone(), killed_for_memory, memory_peak_bytes));
        }
        for (dir, killed_for_memory, memory_peak_bytes) in done {
            // A client that was dropped during the drain must learn that before the exit.
            self.check_followers();
            let Some(Held { phase: Phase::Ending { mut exit, refusal, .. }, .. }) = self.containers.remove(&dir) else {
                continue;
            };
            root::release(&dir);
            // Prefer the cgroup's value, which covers all processes.
            exit.memory_peak_bytes = memory_peak_bytes.or(exit.memory_peak_bytes);
            if killed_for_memory {
                exit.reason = Some("OOMKilled".to_owned());
            }
            if let Some(refusal) = refusal {
                self.notify(&Wait::Start(dir.clone()), &refusal);
                self.notify(&Wait::End(dir), &Answer::Unknown);
                continue;
            }
            if let Err(error) = write_json(&dir.join(EXIT_FILE), &exit) {
                // This write may fail on a full disk too, and must not take down the pod.
                let _ = writeln!(io::stderr(), "cannot write the exit of {}: {error}", dir.display());
                self.ended.insert(dir.clone(), exit.clone());
            }
            self.notify(&Wait::Start(dir.clone()), &Answer::Exited(exit.clone()));
            self.notify(&Wait::End(dir), &Answer::Exited(exit));
        }
    }

    // ---- processes ---------------------------------------------------------------------------------------------------------------

    fn reap(&mut self) {
        while let Child::Ended(pid, exit) = reap::next() {
            self.ended(pid, exit);
        }
        if self.launches.is_empty() {
            self.strays.clear();
        }
    }

    fn ended(&mut self, pid: i32, exit: ExitStatus) {
        if let Some(at) = self.launches.iter().position(|launch| launch.pid == pid) {
            let launch = self.launches.swap_remove(at);
            return self.launched(launch.of);
        }
        if let Some(held) = self.containers.values_mut().find(|held| held.main_pid() == Some(pid)) {
            // The container may have got the shutdown's signal before the shim could pass it on.
            let exit = if self.leaving == Some(Leaving::Gracefully) { grace::interrupted(exit) } else { exit };
            held.phase = Phase::Ending { exit, since: Instant::now(), refusal: None };
            return;
        }
        if let Some(at) = self.execs.iter().position(|exec| exec.pid == pid) {
            let exec = self.execs.swap_remove(at);
            let refusal = exec.refusal.read();
            let exit = if refusal.is_empty() { exit } else { exit.because("StartError", refusal) };
            return self.answer(exec.client, &Answer::Exited(exit), None);
        }
        if !self.launches.is_empty() {
            self.strays.push((pid, exit));
        }
    }

    fn exec(&mut self, client: u64, dir: &Path, exec: &wire::Exec, files: Vec<OwnedFd>) -> io::Result<()> {
        let running = self.containers.get(dir).filter(|held| held.main_pid().is_some());
        let held = running.ok_or_else(|| io::Error::other("the container is not running"))?;
        let (pid, reports) = exec::spawn(dir, &held.group, exec, files)?;
        self.launches.push(Launch { pid, of: Of::Exec(client, reports) });
        Ok(())
    }

    fn attach(&mut self, client: u64, dir: &Path, files: Vec<OwnedFd>) -> io::Result<Option<OwnedFd>> {
        let running = self.containers.get_mut(dir).filter(|held| held.main_pid().is_some() || held.awaits_client());
        let held = running.ok_or_else(|| io::Error::other("the container is not running"))?;
        let mut files = files.into_iter().map(|file| nonblocking(file).map(File::from));
        let (stdout, stderr) = (files.next().transpose()?, files.next().transpose()?);
        held.followers.push(Follower { client, stdout, stderr, behind_since: None });
        held.was_attached = true;
        if held.spec.stdin_once && !held.spec.tty {
            return Ok(held.input.take());
        }
        held.input.as_ref().map(OwnedFd::try_clone).transpose()
    }
}

/// Kills a command and its process group.
fn end_session(pid: i32) {
    let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
}

/// Binds a Unix socket in `dir`, even if the path exceeds the socket address limit.
fn listen_in(dir: &Path, name: &str) -> io::Result<UnixListener> {
    let back = std::env::current_dir()?;
    std::env::set_current_dir(dir)?;
    let _ = fs::remove_file(name);
    let listener = UnixListener::bind(name);
    std::env::set_current_dir(back)?;
    listener
}
