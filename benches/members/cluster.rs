//! Starts, observes and restarts the member processes of one cluster. Dropping it removes them and their directories.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use phalanx::actors::LEASE_DEFAULT;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::sleep;

use crate::process::{Process, free_addresses};
use crate::{Result, member};

const BALANCE_TIMEOUT: Duration = Duration::from_secs(60);
const BALANCE_POLL: Duration = Duration::from_millis(20);
/// The unit of the CPU times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

pub struct Cluster {
    /// Declared before `dir`, so that the processes exit before it is removed.
    pub members: Vec<Process>,
    dir: TempDir,
    peers: Vec<String>,
    secret: String,
    lease: Duration,
    /// The environment variable that adds an `Entity` to the app, and its value.
    entity: Option<(&'static str, String)>,
}

/// What all members agree on.
pub struct View {
    pub leader: usize,
    /// The number of singletons on each member.
    pub singletons: Vec<usize>,
}

impl Cluster {
    /// Spawns all members at once, and returns when each one has started.
    pub async fn start(nodes: usize, lease: Duration) -> Result<Self> {
        Self::start_with(nodes, lease, None).await
    }

    /// Like [`Cluster::start`] with the default lease, and adds an `Entity` to the app.
    pub async fn start_durable(nodes: usize, idle_timeout: Duration) -> Result<Self> {
        Self::start_with(nodes, LEASE_DEFAULT, Some((member::DURABLE_IDLE_MS, idle_timeout.as_millis().to_string())))
            .await
    }

    /// Like [`Cluster::start`] with the default lease, and adds accounts to the app.
    pub async fn start_bank(nodes: usize) -> Result<Self> {
        Self::start_with(nodes, LEASE_DEFAULT, Some((member::BANK, "1".into()))).await
    }

    async fn start_with(nodes: usize, lease: Duration, entity: Option<(&'static str, String)>) -> Result<Self> {
        let peers = free_addresses(nodes)?.iter().map(SocketAddr::to_string).collect();
        let secret = format!("{:032x}", rand::random::<u128>());
        let mut cluster = Self { members: Vec::new(), dir: tempfile::tempdir()?, peers, secret, lease, entity };
        for at in 0..nodes {
            let process = cluster.spawn(at)?;
            cluster.members.push(process);
        }
        try_join_all(cluster.members.iter_mut().map(Process::reply)).await?;
        Ok(cluster)
    }

    /// Starts a member again from its directory.
    pub async fn restart(&mut self, at: usize) -> Result<()> {
        self.members[at].stop();
        self.members[at] = self.spawn(at)?;
        self.members[at].reply().await.map(drop)
    }

    /// Waits until all members report the same leader and the same balanced assignment.
    pub async fn balanced(&mut self) -> Result<View> {
        let (begun, command) = (Instant::now(), format!("view {}", self.members.len()));
        loop {
            let views = try_join_all(self.members.iter_mut().map(|member| member.ask(&command))).await?;
            if let [leader, _tokens, singletons @ ..] = views[0].as_slice()
                && views.iter().all(|view| *view == views[0])
            {
                let singletons = singletons.iter().map(|count| *count as usize).collect();
                return Ok(View { leader: *leader as usize, singletons });
            }
            if begun.elapsed() > BALANCE_TIMEOUT {
                return Err(format!("not balanced within {BALANCE_TIMEOUT:?}; the members report {views:?}").into());
            }
            sleep(BALANCE_POLL).await;
        }
    }

    /// Sends each member its command at once, and returns the replies.
    pub async fn ask_each<const N: usize>(&mut self, command: impl Fn(usize) -> String) -> Result<Vec<[f64; N]>> {
        let commands: Vec<String> = (0..self.members.len()).map(command).collect();
        try_join_all(self.members.iter_mut().zip(&commands).map(|(member, command)| member.numbers(command))).await
    }

    /// Returns the CPU time that all members have used.
    pub fn cpu_seconds(&self) -> Result<f64> {
        let mut ticks = 0.0;
        for member in &self.members {
            let path = format!("/proc/{}/stat", member.id()?);
            let stat = std::fs::read_to_string(&path).map_err(|error| format!("cannot read {path}: {error}"))?;

            // `utime` and `stime` are the twelfth and thirteenth fields after the program's name.
            let (_, fields) = stat.rsplit_once(')').ok_or_else(|| format!("{path} has no name"))?;
            for field in fields.split_whitespace().skip(11).take(2) {
                ticks += field.parse::<f64>()?;
            }
        }
        Ok(ticks / TICKS_PER_SECOND)
    }

    /// Returns a field of each member's `/proc/PID/status`, in bytes.
    pub fn memory(&self, field: &str) -> Result<Vec<f64>> {
        let read = |member: &Process| -> Result<f64> {
            let path = format!("/proc/{}/status", member.id()?);
            let status = std::fs::read_to_string(&path).map_err(|error| format!("cannot read {path}: {error}"))?;
            let kib = status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().nth(1));
            Ok(kib.ok_or_else(|| format!("{path} has no {field}"))?.parse::<f64>()? * 1024.0)
        };
        self.members.iter().map(read).collect()
    }

    fn spawn(&self, at: usize) -> Result<Process> {
        let variable = |field: &str| format!("{}_{field}", member::PREFIX);
        Process::spawn(
            Command::new(std::env::current_exe()?)
                .arg(member::FLAG)
                .env(variable("NAME"), member::name(at))
                .env(variable("DIR"), self.dir.path().join(member::name(at)))
                .env(variable("LISTEN"), &self.peers[at])
                .env(variable("API"), "127.0.0.1:0")
                .env(variable("PEERS"), self.peers.join(","))
                .env(variable("SECRET"), &self.secret)
                .env(variable("ACTOR_LEASE_MS"), self.lease.as_millis().to_string())
                .envs(self.entity.clone()),
        )
    }
}
