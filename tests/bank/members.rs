//! The processes of the bank, and requests to them.

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::ops::Range;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use phalanx::entities::BoxError;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::POLLER;
use super::program::{Request, Store};
use crate::embedded::member::{Peers, SECRET};

/// They are killed when this is dropped.
pub struct Members {
    peers: Peers,
    store: Store,
    processes: RefCell<Vec<Child>>,
    /// The member that got the latest request.
    turn: Cell<usize>,
}

impl Members {
    pub async fn start(count: usize, store: Store) -> Self {
        let members = Self { peers: Peers::new(count), store, processes: RefCell::default(), turn: Cell::new(0) };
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
        processes[member].wait().expect("the member exits");
        processes[member] = self.launch(member);
    }

    pub async fn until_all_serve(&self) {
        for member in self.all() {
            let serves = async || self.request_at::<u64>(member, Request::Balance(0)).await;
            POLLER.until_async("the member serves", serves).await;
        }
    }

    /// Sends a request to the next member.
    pub async fn request<T: DeserializeOwned>(&self, request: Request) -> Result<T, BoxError> {
        self.turn.set((self.turn.get() + 1) % self.all().len());
        self.request_at(self.turn.get(), request).await
    }

    pub async fn request_at<T: DeserializeOwned>(&self, member: usize, request: Request) -> Result<T, BoxError> {
        let mut stream = UnixStream::connect(self.path(member, "socket")).await?;
        stream.write_all(&serde_json::to_vec(&request)?).await?;
        stream.shutdown().await?;

        let mut reply = Vec::new();
        stream.read_to_end(&mut reply).await?;
        Ok(serde_json::from_slice::<Result<T, String>>(&reply)??)
    }

    fn launch(&self, member: usize) -> Child {
        let log = || File::options().create(true).append(true).open(self.path(member, "log")).expect("a log");
        Command::new(std::env::current_exe().expect("this binary"))
            .args(["--exact", "bank::program::member_process", "--ignored", "--nocapture"])
            .env_clear()
            .env("BANK_NAME", format!("m{member}"))
            .env("BANK_DIR", self.path(member, "state"))
            .env("BANK_SOCKET", self.path(member, "socket"))
            .env("BANK_LISTEN", &self.peers.addresses[member])
            .env("BANK_API", "127.0.0.1:0")
            .env("BANK_PEERS", self.peers.addresses.join(","))
            .env("BANK_SECRET", SECRET)
            .env("BANK_DATABASE", serde_json::to_string(&self.store).expect("JSON"))
            .stdin(Stdio::piped())
            .stdout(log())
            .stderr(log())
            .spawn()
            .expect("the member starts")
    }

    fn path(&self, member: usize, extension: &str) -> PathBuf {
        self.peers.dir.path().join(format!("m{member}.{extension}"))
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        for process in self.processes.get_mut() {
            let _ = process.kill();
            let _ = process.wait();
        }

        if std::thread::panicking() {
            for member in self.all() {
                eprintln!("m{member}:\n{}", fs::read_to_string(self.path(member, "log")).unwrap_or_default());
            }
        }
    }
}
