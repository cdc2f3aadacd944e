//! Returns PostgreSQL to an earlier consistent state, without pausing the bank's clients.

use std::process::{Child, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Command;

use super::POLLER;
use crate::postgres::server::Server;

/// It only names a socket in the primary's directory.
const STANDBY_PORT: u16 = 5433;

#[derive(Clone, Copy)]
pub enum Rewind {
    /// The primary crashes, and a standby that has fallen behind is promoted.
    Failover,
    /// A dump is restored, and all connections stay open.
    Restore,
}

pub struct Database {
    pub primary: Server,
    standby: Option<Child>,
}

impl Database {
    /// Returns `None` if the test must be skipped.
    pub async fn new() -> Option<Self> {
        Some(Self { primary: Server::new().await?, standby: None })
    }

    pub fn url(&self) -> String {
        format!("{}&host={}&port={STANDBY_PORT}", self.primary.url("postgres"), self.primary.dir().display())
    }

    /// Copies the state to which [`Database::go_back`] returns.
    pub async fn copy(&mut self, rewind: Rewind) {
        match rewind {
            Rewind::Failover => self.start_standby().await,
            Rewind::Restore => self.run("pg_dump --format=custom --no-sync --file=dump").await.expect("dumped"),
        }
    }

    pub async fn go_back(&mut self, rewind: Rewind) {
        let line = match rewind {
            Rewind::Failover => {
                self.primary.crash();
                "pg_ctl promote --pgdata=standby"
            }
            Rewind::Restore => "pg_restore --dbname=postgres --clean --single-transaction dump",
        };
        self.run(line).await.expect(line);
    }

    async fn start_standby(&mut self) {
        let backup = "pg_basebackup --no-sync --checkpoint=fast --write-recovery-conf --pgdata=standby";
        self.run(backup).await.expect(backup);

        // Without the primary's address, it receives no further writes.
        let mut command = self.primary.command("postgres");
        command.args(["-D", "standby", "--primary_conninfo=", "-k"]).arg(self.primary.dir());
        command.args(["--listen_addresses=", "--fsync=off", "--dynamic_shared_memory_type=mmap"]);
        command.arg(format!("--port={STANDBY_PORT}")).stderr(Stdio::null());
        self.standby = Some(command.spawn().expect("postgres"));

        let probe = format!("pg_isready --port={STANDBY_PORT}");
        POLLER.until_async("the standby accepts connections", async || self.run(&probe).await).await;
    }

    /// Runs one of PostgreSQL's programs. The error is its output.
    async fn run(&self, line: &str) -> Result<(), String> {
        let mut words = line.split(' ');
        let mut command = Command::from(self.primary.command(words.next().expect("a program")));
        command.env("PGHOST", self.primary.dir()).env("PGUSER", "postgres");

        let output = command.args(words).output().await.expect(line);
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        if let Some(standby) = &mut self.standby {
            let _ = kill(Pid::from_raw(standby.id().cast_signed()), Signal::SIGQUIT);
            let _ = standby.wait();
        }
    }
}
