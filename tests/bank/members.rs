//! The processes of the bank, and requests to them.

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::ops::Range;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use phalanx::entities::BoxError;
use phalanx_test_support::skip;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::planted::Fault;
use super::program::{FAULT, Request};
use super::socket::{DATABASE, SOCKET};
use super::{MEMBERS, POLLER};
use crate::embedded::member::{Peers, SECRET};
use crate::hosts::world::World;

/// How long a client waits before it also tries another member. Each further attempt waits that much longer.
pub const GIVE_UP_AFTER: Duration = Duration::from_millis(500);
/// Many times the timeout of a call, so a member that takes longer hangs.
const SILENCE_MAX: Duration = Duration::from_secs(90);

pub enum Store {
    BuiltIn,
    Postgres(String),
    Faulty(String, Fault),
}

#[derive(Clone)]
pub enum Program {
    /// An ignored test of this binary.
    Test(&'static str),
    File(PathBuf),
}

/// They are killed when this is dropped.
pub struct Members {
    peers: Peers,
    /// If it is set, each member is in the network of its own machine. Unix sockets still reach all of them.
    world: Option<World>,
    store: Store,
    /// What a member runs from its next start.
    program: RefCell<Program>,
    processes: RefCell<Vec<Child>>,
    /// The member that got the latest request.
    turn: Cell<usize>,
}

impl Members {
    /// Starts the bank's program on loopback.
    pub async fn start(count: usize, store: Store) -> Self {
        Self::found(Peers::new(count), None, store, Program::Test("bank::program::member_process")).await
    }

    /// Starts members that can be partitioned, and whose clocks can move. Returns `None` if the test must be skipped.
    pub async fn on_machines(store: Store, program: Program) -> Option<Self> {
        if !faketime().exists() {
            skip("libfaketime");
            return None;
        }

        let world = World::of(MEMBERS)?;
        let addresses = world.machines.iter().map(|machine| format!("{}:7443", machine.address)).collect();
        let peers = Peers { addresses, ..Peers::new(0) };
        Some(Self::found(peers, Some(world), store, program).await)
    }

    async fn found(peers: Peers, world: Option<World>, store: Store, program: Program) -> Self {
        let members = Self {
            peers,
            world,
            store,
            program: RefCell::new(program),
            processes: RefCell::default(),
            turn: Cell::new(0),
        };
        members.set_clocks_ahead(Duration::ZERO);
        members.processes.borrow_mut().extend(members.all().map(|member| members.launch(member)));

        members.until_all_serve().await;
        members
    }

    pub fn all(&self) -> Range<usize> {
        0..self.peers.addresses.len()
    }

    pub fn signal(&self, member: usize, signal: Signal) {
        let id = self.processes.borrow()[member].id();
        kill(Pid::from_raw(id.cast_signed()), signal).expect("the member exists");
    }

    /// Starts a member that was killed.
    pub fn restart(&self, member: usize) {
        let mut processes = self.processes.borrow_mut();
        reap(&mut processes[member]);
        processes[member] = self.launch(member);
    }

    pub fn crash_all(&self) {
        self.all().for_each(|member| self.signal(member, Signal::SIGKILL));
        self.all().for_each(|member| self.restart(member));
    }

    /// Members on machines follow within a second.
    pub fn set_clocks_ahead(&self, offset: Duration) {
        let draft = self.clock().with_extension("new");
        fs::write(&draft, format!("+{}", offset.as_secs())).expect("written");
        fs::rename(draft, self.clock()).expect("renamed");
    }

    /// Shuts a member down, and starts `program` in its place.
    pub async fn upgrade(&self, member: usize, program: &Program) {
        self.signal(member, Signal::SIGTERM);
        let has_exited = || self.processes.borrow_mut()[member].try_wait().expect("a child");
        let status = POLLER.until("the member shuts down", has_exited).await;
        assert!(status.success(), "m{member}: {status}");

        self.program.replace(program.clone());
        self.restart(member);
    }

    /// Disconnects a member from the others, but not from its clients or PostgreSQL, while `events` run.
    pub async fn partitioned(&self, member: usize, events: impl Future<Output = ()>) {
        let world = self.world.as_ref().expect("members on machines");
        world.cable(member, false);
        events.await;
        world.cable(member, true);
    }

    pub async fn until_all_serve(&self) {
        for member in self.all() {
            // Both programs have this request.
            let serves = async || {
                let answer = timeout(SILENCE_MAX, self.request_at::<u64>(member, Request::Balance(0))).await;
                answer.unwrap_or_else(|_| panic!("m{member} has accepted a request, and does not answer"))
            };
            POLLER.until_async(&format!("m{member} serves"), serves).await;
        }
    }

    /// Repeats a request at one member after another, until it has an answer.
    pub async fn until_answered<T: DeserializeOwned>(&self, request: impl Serialize) -> T {
        let mut member = rand::random_range(self.all());
        let mut limit = Duration::ZERO;
        let attempt = async || -> Result<T, BoxError> {
            member = (member + 1) % self.all().len();
            limit += GIVE_UP_AFTER;
            timeout(limit, self.request_at(member, &request)).await?
        };
        POLLER.until_async("the request has an answer", attempt).await
    }

    /// Sends a request to the next member.
    pub async fn request<T: DeserializeOwned>(&self, request: impl Serialize) -> Result<T, BoxError> {
        self.turn.set((self.turn.get() + 1) % self.all().len());
        self.request_at(self.turn.get(), request).await
    }

    pub async fn request_at<T: DeserializeOwned>(&self, member: usize, request: impl Serialize) -> Result<T, BoxError> {
        let mut stream = UnixStream::connect(self.path(member, "socket")).await?;
        stream.write_all(&serde_json::to_vec(&request)?).await?;
        stream.shutdown().await?;

        let mut reply = Vec::new();
        stream.read_to_end(&mut reply).await?;
        Ok(serde_json::from_slice::<Result<T, String>>(&reply)??)
    }

    fn launch(&self, member: usize) -> Child {
        let mut command = self.command(member);
        let enter = self.world.as_ref().map(|world| world.machines[member].network());

        // A process inherits the network of the thread that starts it.
        let spawn = move || {
            if let Some(enter) = enter {
                enter();
            }
            command.spawn().expect("the member starts")
        };
        std::thread::spawn(spawn).join().expect("the member starts")
    }

    fn command(&self, member: usize) -> Command {
        let mut command = match &*self.program.borrow() {
            Program::File(path) => Command::new(path),
            Program::Test(name) => {
                let mut test = Command::new(std::env::current_exe().expect("this binary"));
                test.args(["--exact", name, "--ignored", "--nocapture"]);
                test
            }
        };

        let log = || File::options().create(true).append(true).open(self.path(member, "log")).expect("a log");
        command
            .env_clear()
            .env("BANK_NAME", format!("m{member}"))
            .env("BANK_DIR", self.path(member, "state"))
            .env(SOCKET, self.path(member, "socket"))
            .env("BANK_LISTEN", &self.peers.addresses[member])
            .env("BANK_PEERS", self.peers.addresses.join(","))
            .env("BANK_SECRET", SECRET)
            .stdin(Stdio::piped())
            .stdout(log())
            .stderr(log());

        if let Store::Postgres(url) | Store::Faulty(url, _) = &self.store {
            command.env(DATABASE, url);
        }
        if let Store::Faulty(_, fault) = &self.store {
            command.env(FAULT, serde_json::to_string(fault).expect("JSON"));
        }
        if self.world.is_some() {
            command.env("LD_PRELOAD", faketime()).env("FAKETIME_TIMESTAMP_FILE", self.clock());
            command.env("FAKETIME_CACHE_DURATION", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        } else {
            command.env("BANK_API", "127.0.0.1:0");
        }
        command
    }

    fn clock(&self) -> PathBuf {
        self.peers.dir.path().join("clock")
    }

    fn path(&self, member: usize, extension: &str) -> PathBuf {
        self.peers.dir.path().join(format!("m{member}.{extension}"))
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        for (member, process) in self.processes.get_mut().iter_mut().enumerate() {
            if let Ok(Some(status)) = process.try_wait() {
                eprintln!("m{member} had ended with {status}");
            }
            let _ = process.kill();
            reap(process);
        }

        if std::thread::panicking() {
            for member in self.all() {
                eprintln!("m{member}:\n{}", fs::read_to_string(self.path(member, "log")).unwrap_or_default());
            }
        }
    }
}

/// Waits for a process, and removes what libfaketime leaves behind after a kill.
fn reap(process: &mut Child) {
    let _ = process.wait();
    for file in ["faketime_shm", "sem.faketime_sem"] {
        let _ = fs::remove_file(format!("/dev/shm/{file}_{}", process.id()));
    }
}

fn faketime() -> PathBuf {
    format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH).into()
}
