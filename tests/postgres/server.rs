//! A PostgreSQL server in a temporary directory, with a Unix socket there. It runs as `nobody` if the test is root.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use phalanx::Postgres;
use phalanx_test_support::skip;
use tempfile::TempDir;
use tokio_postgres::{Client, NoTls};

use super::POLLER;

const NOBODY: u32 = 65534;

pub struct Server {
    programs: PathBuf,
    dir: TempDir,
    process: Option<Child>,
    /// It is also in the name of the socket.
    pub port: u16,
}

impl Server {
    /// Creates a database and starts its server. Returns `None` if the test must be skipped.
    pub async fn new() -> Option<Self> {
        let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
        let Some(programs) = versions.map(|version| version.path().join("bin")).find(|bin| bin.join("initdb").exists())
        else {
            skip("postgresql");
            return None;
        };

        let mut server = Self { programs, dir: tempfile::tempdir().expect("tempdir"), process: None, port: 5432 };
        if geteuid().is_root() {
            chown(server.dir.path(), Some(NOBODY), Some(NOBODY)).expect("chown");
        }
        let arguments = ["--username=postgres", "--auth-local=trust", "--auth-host=scram-sha-256", "--no-sync"];
        let output = server.command("initdb").args(arguments).output().expect("initdb");
        assert!(output.status.success(), "{output:?}");

        server.start(&[]).await;
        Some(server)
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Runs a program such as `pg_dump` as the superuser. Spaces separate the arguments.
    pub fn run_client(&self, line: &str) {
        let mut words = line.split(' ');
        let mut command = self.command(words.next().expect("a program"));
        command.env("PGHOST", self.dir()).env("PGPORT", self.port.to_string()).env("PGUSER", "postgres");

        let output = command.args(words).output().expect(line);
        assert!(output.status.success(), "{output:?}");
    }

    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.current_dir(self.dir.path()).env_clear().env("PGDATA", self.dir.path().join("data"));
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    /// Writes a file in the data directory that only the server and the test can read, and returns its path.
    pub fn add_file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.dir.path().join("data").join(name);
        fs::write(&path, text).expect("written");
        fs::set_permissions(&path, Permissions::from_mode(0o600)).expect("chmod");
        if geteuid().is_root() {
            chown(&path, Some(NOBODY), Some(NOBODY)).expect("chown");
        }
        path
    }

    /// Starts the server with settings of the form `name=value`, and waits until it accepts connections.
    pub async fn start(&mut self, settings: &[&str]) {
        let log = self.dir.path().join("log");
        let mut command = self.command("postgres");
        command.arg("-k").arg(self.dir.path()).arg(format!("--port={}", self.port));
        command.args(["--listen_addresses=", "--fsync=off", "--dynamic_shared_memory_type=mmap"]);
        command.args(settings.iter().map(|setting| format!("--{setting}")));
        self.process = Some(command.stderr(File::create(&log).expect("a log")).spawn().expect("postgres"));

        let url = self.url("postgres");
        let connects = async || {
            let connected = tokio_postgres::connect(&url, NoTls).await;
            connected.map(drop).map_err(|_| fs::read_to_string(&log).unwrap_or_default())
        };
        POLLER.until_async("PostgreSQL accepts connections", connects).await;
    }

    /// Stops the server without a checkpoint, so that it must recover as after a crash.
    pub fn crash(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = kill(Pid::from_raw(process.id().cast_signed()), Signal::SIGQUIT);
            let _ = process.wait();
        }
    }

    pub fn url(&self, role: &str) -> String {
        format!("postgres://{role}@/postgres?host={}&port={}", self.dir.path().display(), self.port)
    }

    pub async fn storage(&self) -> Postgres {
        Postgres::connect(self.url("postgres")).await.expect("connected")
    }

    /// Opens a session of the superuser.
    pub async fn session(&self) -> Client {
        let (client, driver) = tokio_postgres::connect(&self.url("postgres"), NoTls).await.expect("connected");
        tokio::spawn(driver);
        client
    }

    pub async fn execute(&self, sql: &str) {
        self.session().await.batch_execute(sql).await.expect(sql);
    }

    /// Returns the single text that a query selects.
    pub async fn select(&self, sql: &str) -> String {
        self.session().await.query_one(sql, &[]).await.expect(sql).get(0)
    }

    pub async fn wait_for_blocked_sessions(&self, count: usize) {
        let sql = "SELECT count(*)::text FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
        POLLER.until_async("sessions wait for locks", async || self.select(sql).await == count.to_string()).await;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.crash();
    }
}
