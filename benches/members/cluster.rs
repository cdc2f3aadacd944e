//! Starts, observes and restarts the member processes of one cluster. Dropping it removes them and their directories.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::sleep;

use crate::process::{Process, free_addresses};
use crate::{Result, member};

const BALANCE_TIMEOUT: Duration = Duration::from_secs(60);
const BALANCE_POLL: Duration = Duration::from_millis(20);

pub struct Cluster {
    /// Declared before `dir`, so that the processes exit before it is removed.
    pub members: Vec<Process>,
    dir: TempDir,
    peers: Vec<String>,
    secret: String,
    lease: Duration,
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
        let peers = free_addresses(nodes)?.iter().map(SocketAddr::to_string).collect();
        let secret = format!("{:032x}", rand::random::<u128>());
        let mut cluster = Self { members: Vec::new(), dir: tempfile::tempdir()?, peers, secret, lease };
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
                .env(variable("ACTOR_LEASE_MS"), self.lease.as_millis().to_string()),
        )
    }
}
