//! Runs three servers of one store as local processes.
//!
//! The servers are killed on drop, or by the kernel when this program's main thread exits (`setpriv`).

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use crate::client::{Client, State};
use crate::table::Column;

/// The number of servers per store.
pub const SERVERS: usize = 3;
/// The range to search for free ports. It is below the ephemeral range, so that no connection takes a server's port
/// during a restart.
const PORTS: std::ops::Range<u16> = 20_000..32_000;
/// The timeout for the servers to agree on a leader.
const AGREE_TIMEOUT: Duration = Duration::from_secs(60);
const ANSWER_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Builds a server's command line from its index (from 0) and a unique start number (from 1).
pub type Launch = Box<dyn Fn(usize, u64) -> Vec<OsString>>;

pub struct Cluster {
    pub title: String,
    pub client: Arc<dyn Client>,
    /// Writes so far.
    pub written: Arc<AtomicU64>,
    pub results: BTreeMap<String, f64>,
    launch: Launch,
    /// The directory of the servers' logs.
    logs: PathBuf,
    starts: u64,
    servers: [Option<Running>; SERVERS],
}

/// A process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // Both fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A server's memory usage.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Memory {
    /// Anonymous memory, without mapped files.
    pub own_mib: f64,
    pub resident_mib: f64,
}

/// Returns `count` free ports.
pub fn ports(count: usize) -> Result<Vec<u16>, String> {
    let is_free = |port: &u16| {
        let at = (Ipv4Addr::LOCALHOST, *port);
        TcpListener::bind(at).is_ok() && UdpSocket::bind(at).is_ok()
    };
    let free: Vec<u16> = PORTS.filter(is_free).take(count).collect();
    if free.len() < count { Err("this machine has no free ports".to_owned()) } else { Ok(free) }
}

/// Returns a server's name.
pub fn name(server: usize) -> String {
    format!("s{}", server + 1)
}

impl Cluster {
    /// Creates a cluster that logs to `folder`. [`Cluster::start_all`] starts its servers.
    pub fn new(title: String, folder: &Path, client: Arc<dyn Client>, launch: Launch) -> Cluster {
        Cluster {
            title,
            client,
            written: Arc::default(),
            results: BTreeMap::new(),
            launch,
            logs: folder.to_owned(),
            starts: 0,
            servers: Default::default(),
        }
    }

    pub fn start_all(&mut self) -> Result<(), String> {
        (0..SERVERS).try_for_each(|server| self.start(server))
    }

    /// Starts or restarts a server. Call only on the main thread, because the server dies with the calling thread.
    pub fn start(&mut self, server: usize) -> Result<(), String> {
        // Wait until the previous process has released its files and port.
        self.servers[server] = None;
        self.starts += 1;
        let log = File::options().create(true).append(true).open(self.log(server));
        let log = log.map_err(|error| format!("cannot write {}: {error}", self.log(server).display()))?;
        let errors = log.try_clone().map_err(|error| error.to_string())?;
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--"]).args((self.launch)(server, self.starts));
        let started = command.stdin(Stdio::null()).stdout(log).stderr(errors).spawn();
        let started = started.map_err(|error| format!("cannot run setpriv (from util-linux): {error}"))?;
        self.servers[server] = Some(Running(started));
        Ok(())
    }

    /// Sends SIGKILL, without waiting for the exit.
    pub fn kill(&mut self, server: usize) -> Result<(), String> {
        let running = self.servers[server].as_mut().ok_or("the server is not running")?;
        running.0.kill().map_err(|error| format!("cannot kill {}: {error}", name(server)))
    }

    fn log(&self, server: usize) -> PathBuf {
        self.logs.join(format!("{}.log", name(server)))
    }

    /// Waits until all servers follow one leader and have applied the same entries. Returns the leader.
    pub async fn whole(&mut self) -> Result<usize, String> {
        let begun = Instant::now();
        loop {
            if let Some(leader) = self.agreed().await {
                return Ok(leader);
            }
            for server in 0..SERVERS {
                let ended = self.servers[server].as_mut().map(|running| running.0.try_wait());
                if let Some(Ok(Some(status))) = ended {
                    return Err(format!(
                        "{}: {} exited: {status}{}",
                        self.title,
                        name(server),
                        self.last_log_line(server)
                    ));
                }
            }
            if begun.elapsed() > AGREE_TIMEOUT {
                let (title, waited, last_line) = (&self.title, AGREE_TIMEOUT.as_secs(), self.last_log_line(0));
                return Err(format!("{title}: the servers did not agree on a leader within {waited} s{last_line}"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn agreed(&self) -> Option<usize> {
        let mut states = Vec::new();
        for server in 0..SERVERS {
            let state = tokio::time::timeout(ANSWER_MAX, self.client.state(server)).await;
            states.push(state.ok()?.ok()?);
        }
        leader(&states)
    }

    /// Returns a server's last log line, for an error message.
    fn last_log_line(&self, server: usize) -> String {
        let log = std::fs::read(self.log(server)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        log.lines().last().map(|line| format!("; last log line: {line}")).unwrap_or_default()
    }

    /// Returns the mean memory usage of the servers.
    pub fn memory(&self) -> Result<Memory, String> {
        let mut sum = Memory { own_mib: 0.0, resident_mib: 0.0 };
        for running in self.servers.iter().flatten() {
            let path = format!("/proc/{}/status", running.0.id());
            let status = std::fs::read_to_string(&path).map_err(|error| format!("cannot read {path}: {error}"))?;
            let of = memory(&status).ok_or_else(|| format!("cannot find the memory usage in {path}"))?;
            sum.own_mib += of.own_mib / SERVERS as f64;
            sum.resident_mib += of.resident_mib / SERVERS as f64;
        }
        Ok(sum)
    }

    /// Stops the servers and returns the results.
    pub fn end(self) -> Column {
        Column { title: self.title, results: self.results }
    }
}

/// Returns the leader, if all servers agree on it and none lags.
fn leader(states: &[State]) -> Option<usize> {
    let first = states.first()?;
    let is_one = states.iter().all(|state| (state.leader, state.applied) == (first.leader, first.applied));
    let leader = first.leader.filter(|_| is_one)?;
    states.iter().position(|state| state.id == leader)
}

/// From `/proc/PID/status`.
fn memory(status: &str) -> Option<Memory> {
    let mib = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        Some(line.split_whitespace().next()?.parse::<f64>().ok()? / 1_024.0)
    };
    Some(Memory { own_mib: mib("RssAnon:")?, resident_mib: mib("VmRSS:")? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_healthy_when_all_follow_one_leader_and_none_lags() {
        let state = |id, leader, applied| State { id, leader, applied };
        let whole = [state(7, Some(9), 4), state(8, Some(9), 4), state(9, Some(9), 4)];
        assert_eq!(leader(&whole), Some(2));
        for wrong in [state(8, Some(9), 3), state(8, Some(7), 4), state(8, None, 4)] {
            assert_eq!(leader(&[whole[0], wrong, whole[2]]), None);
        }
        assert_eq!(leader(&[state(7, None, 0); 3]), None);
        assert_eq!(leader(&[]), None);
    }

    #[test]
    fn own_memory_is_distinguished_from_mapped_files() {
        let status = "VmPeak:\t  99 kB\nVmRSS:\t    3072 kB\nRssAnon:\t    1024 kB\nRssFile:\t    2048 kB\n";
        assert_eq!(memory(status), Some(Memory { own_mib: 1.0, resident_mib: 3.0 }));
        assert_eq!(memory("Name:\tkthreadd\n"), None);
    }

    #[test]
    fn ports_are_free_and_all_different() {
        let found = ports(9).unwrap();
        assert!(found.len() == 9 && found.is_sorted_by(|a, b| a < b));
    }
}
