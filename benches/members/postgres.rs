//! Debian's PostgreSQL as a primary and two standbys in quorum commit. They listen only on sockets in a private
//! directory, and otherwise have the default settings.

use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use nix::unistd::geteuid;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::sleep;

use crate::Result;
use crate::process::Process;

/// Has a directory for each installed release.
const RELEASES: &str = "/usr/lib/postgresql";
/// PostgreSQL refuses to run as root, which uses this user and group instead.
const NOBODY: u32 = 65534;
/// Runs its arguments. The server does not exit when its stdin closes, so the shell stops it.
const SERVER: &str = "\"$@\" >>server.log 2>&1 & pid=$!; \
                      trap 'kill -QUIT $pid; wait; exit' INT TERM HUP; cat >/dev/null; kill -QUIT $pid; wait";
/// The primary's, and then those of the standbys. They only name the sockets.
const PORTS: [&str; 3] = ["5432", "5433", "5434"];
const SCRIPT: &str = "update.sql";
const WARM_UP_REPORTS: usize = 2;
/// pgbench is killed when it has reported enough, long before this.
const RUN_S_MAX: usize = 120;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const START_POLL: Duration = Duration::from_millis(100);

pub struct Postgres {
    pub release: u32,
    /// Declared before `dir`, so that the processes exit before it is removed.
    servers: Vec<Process>,
    dir: TempDir,
}

impl Postgres {
    /// Runs `create`, and keeps `script` for pgbench. Returns `None` if PostgreSQL is not installed.
    pub async fn start(clients: usize, create: &str, script: &str) -> Result<Option<Self>> {
        let installed = std::fs::read_dir(RELEASES).into_iter().flatten().flatten();
        let releases = installed.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        let Some(release) = releases.filter(|release| program(*release, "postgres").exists()).max() else {
            return Ok(None);
        };

        let mut postgres = Self { release, servers: Vec::new(), dir: tempfile::tempdir()? };
        if geteuid().is_root() {
            chown(postgres.dir.path(), Some(NOBODY), Some(NOBODY))?;
        }

        let [primary, standbys @ ..] = PORTS;
        postgres.run("initdb", &["-D", primary, "-U", "postgres", "-A", "trust", "--locale=C"]).await?;
        postgres.serve(primary, clients)?;
        postgres.until("select 1", "1").await?;

        for standby in standbys {
            postgres.run("pg_basebackup", &["-D", standby, "--write-recovery-conf", "--checkpoint=fast"]).await?;
            postgres.serve(standby, clients)?;
        }
        postgres.until("select count(*) from pg_stat_replication where sync_state = 'quorum'", "2").await?;

        postgres.query(create).await?;
        postgres.write_script(script)?;
        Ok(Some(postgres))
    }

    /// Runs pgbench. Its own total would include the time in which the new sessions fill their caches, so this uses its
    /// report for each second.
    pub async fn transactions_per_second(&self, clients: usize, seconds: usize) -> Result<f64> {
        let threads = std::thread::available_parallelism()?;
        let flags =
            format!("--no-vacuum --protocol=prepared -f {SCRIPT} -c {clients} -j {threads} -P 1 -T {RUN_S_MAX}");
        let mut command = self.command(&program(self.release, "pgbench"));
        command.args(flags.split(' ')).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);

        let mut pgbench = command.spawn()?;
        let mut reports = BufReader::new(pgbench.stderr.take().ok_or("stderr is not piped")?).lines();
        let mut rates = Vec::new();
        while rates.len() < WARM_UP_REPORTS + seconds {
            let line = reports.next_line().await?.ok_or("pgbench has ended early")?;
            let rate = line.strip_prefix("progress: ").and_then(|report| report.split(' ').nth(2)?.parse::<f64>().ok());
            rates.push(rate.ok_or_else(|| format!("pgbench: {line}"))?);
        }

        pgbench.kill().await?;
        Ok(rates[WARM_UP_REPORTS..].iter().sum::<f64>() / seconds as f64)
    }

    /// Starts the server whose data directory is named after its port.
    fn serve(&mut self, port: &str, clients: usize) -> Result<()> {
        let mut command = self.command(Path::new("/bin/sh"));
        command.args(["-c", SERVER, "sh"]).arg(program(self.release, "postgres"));
        command.args(["-D", port, "-p", port, "-c", "listen_addresses=", "-k"]).arg(self.dir.path());
        command.args(["-c", "synchronous_standby_names=ANY 1 (*)"]);
        // The sessions of the previous run may still be ending.
        command.args(["-N", &(2 * clients).to_string()]);

        self.servers.push(Process::spawn(&mut command)?);
        Ok(())
    }

    fn write_script(&self, text: &str) -> Result<()> {
        let script = self.dir.path().join(SCRIPT);
        std::fs::write(&script, text)?;
        if geteuid().is_root() {
            chown(script, Some(NOBODY), Some(NOBODY))?;
        }
        Ok(())
    }

    async fn until(&self, query: &str, expected: &str) -> Result<()> {
        let begun = Instant::now();
        loop {
            match self.query(query).await {
                Ok(answer) if answer.trim() == expected => return Ok(()),
                last if begun.elapsed() > START_TIMEOUT => {
                    let log = std::fs::read_to_string(self.dir.path().join("server.log")).unwrap_or_default();
                    return Err(format!("PostgreSQL did not start; `{query}` returned {last:?}; its log: {log}").into());
                }
                _ => sleep(START_POLL).await,
            }
        }
    }

    async fn query(&self, query: &str) -> Result<String> {
        self.run("psql", &["--no-psqlrc", "--no-align", "--tuples-only", "-c", query]).await
    }

    /// Runs one of PostgreSQL's programs against the primary, and returns its output.
    async fn run(&self, name: &str, args: &[&str]) -> Result<String> {
        let output = self.command(&program(self.release, name)).args(args).kill_on_drop(true).output().await;
        let output = output.map_err(|error| format!("cannot start {name} in {:?}: {error}", self.dir.path()))?;
        if !output.status.success() {
            return Err(format!("{name}: {}", String::from_utf8_lossy(&output.stderr).trim()).into());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        // The user's variables could point a client at another server.
        command.current_dir(self.dir.path()).env_clear().env("PATH", "/usr/bin:/bin");
        command.env("PGHOST", self.dir.path()).env("PGPORT", PORTS[0]).env("PGUSER", "postgres");
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }
}

fn program(release: u32, name: &str) -> PathBuf {
    Path::new(RELEASES).join(release.to_string()).join("bin").join(name)
}
