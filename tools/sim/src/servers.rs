//! Starts, crashes, restarts and replaces the servers of a simulated control plane.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_store::{
    ElectionTimings, QuicTransport, RaftTransport, ReplicatedStore, SECRET_KEY_BYTES, SecretKey, ServerId, StoreConfig,
    StoreFaults, WITNESS_IDS, is_witness,
};
use phalanx_transport::Transport;
use tempfile::TempDir;

use crate::chance::Chance;
use crate::members::{Cluster, End, Member};
use crate::nodes::{NODE_IDS, is_node};
use crate::packets::{Wires, addr};
use crate::plan::Plan;
use crate::weather::{FAR_ROUND_TRIP, Weather};

pub const CLUSTER: &str = "simulated";
/// The ID of the optional witness.
pub const WITNESS: ServerId = WITNESS_IDS + 1;
/// Entries between two snapshots: few, so that servers fall behind the log.
const SNAPSHOT_ENTRIES: u64 = 100;
/// The request timeout, which is longer than the retry interval of a forwarded request.
const REQUEST_DEADLINE: Duration = Duration::from_secs(3);

/// The write latency of a healthy disk. A crash within that time loses the write.
const DISK: Duration = Duration::from_millis(1);

/// One in this many runs keeps the servers' logs in files.
const WITH_FILES_ONE_IN: u64 = 8;

/// A tmpfs directory for a run's files, used if it has enough space.
const MEMORY_DIR: &str = "/dev/shm";
const MEMORY_BYTES_MIN: u64 = 1024 * 1024 * 1024;

pub struct Servers {
    dir: TempDir,
    pub weather: Weather,
    /// The real transport, if the run uses it.
    wires: Option<Wires>,
    /// What they share with nodes, if there are any.
    cluster: Option<Arc<Cluster>>,
    seed: u64,
    /// See [`Plan::far`].
    far: bool,
    all: Mutex<BTreeMap<ServerId, Server>>,
    /// Serializes starts and stops, so that a directory is never opened twice.
    hands: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Server {
    /// `None` while it is down.
    store: Option<ReplicatedStore>,
    transport: Option<Transport>,
    /// In a cluster with nodes.
    member: Option<Member>,
    disk: StoreFaults,
    boots: u64,
    /// The server's log is damaged, so it stays down until it is replaced.
    is_spoiled: bool,
}

impl Servers {
    pub fn new(
        plan: &Plan,
        weather: Weather,
        wires: Option<Wires>,
        cluster: Option<Arc<Cluster>>,
    ) -> io::Result<Servers> {
        let free = nix::sys::statvfs::statvfs(MEMORY_DIR).map_or(0, |at| at.blocks_available() * at.fragment_size());
        let place = if free >= MEMORY_BYTES_MIN { PathBuf::from(MEMORY_DIR) } else { std::env::temp_dir() };
        let dir = tempfile::Builder::new().prefix("phalanx-sim-").tempdir_in(place)?;
        Ok(Servers {
            dir,
            weather,
            wires,
            cluster,
            seed: plan.seed,
            far: plan.far,
            all: Mutex::default(),
            hands: tokio::sync::Mutex::default(),
        })
    }

    /// Starts a new server.
    pub async fn start(&self, id: ServerId) -> Result<(), String> {
        let server = Server::default();
        server.disk.virtual_time();
        server.disk.slow_disk(DISK);
        if !self.has_files() {
            server.disk.log_in_memory();
        }
        if let Some(cluster) = &self.cluster {
            cluster.enter(id);
        }
        self.all.lock().insert(id, server);
        self.start_again(id).await
    }

    /// Returns whether the logs are in files instead of memory.
    fn has_files(&self) -> bool {
        self.seed.is_multiple_of(WITH_FILES_ONE_IN)
    }

    /// Starts a stopped server. Does nothing if it is running or has been removed.
    pub async fn start_again(&self, id: ServerId) -> Result<(), String> {
        let _hands = self.hands.lock().await;
        let found = self.all.lock().get(&id).map(|server| (server.store.is_some(), server.boots, server.disk.clone()));
        let Some((false, boots, disk)) = found else { return Ok(()) };
        let failed = |error: &dyn Display| format!("server {id} failed to start: {error}");
        let (raft, transport) = self.wire(id, boots + 1).map_err(|error| failed(&error))?;
        let store = self.config(id, boots > 0, disk, raft).start().await;
        let store = store.map_err(|error| failed(&error))?;
        let member = self.cluster.as_ref().zip(transport.clone());
        let member = member.map(|(cluster, transport)| Member::start(cluster, id, transport, Some(store.clone())));
        if let Some(server) = self.all.lock().get_mut(&id) {
            (server.store, server.transport, server.member, server.boots) = (Some(store), transport, member, boots + 1);
        }
        Ok(())
    }

    /// Creates the transport for one boot of a server.
    fn wire(
        &self,
        id: ServerId,
        boot: u64,
    ) -> Result<(Arc<dyn RaftTransport>, Option<Transport>), phalanx_transport::StartError> {
        let Some(wires) = &self.wires else { return Ok((self.weather.transport(id), None)) };
        let transport = wires.start(id, boot)?;
        let raft: Arc<dyn RaftTransport> = QuicTransport::new(transport.clone(), |node| node.starts_with('s'));
        Ok((raft, Some(transport)))
    }

    fn config(&self, id: ServerId, known: bool, disk: StoreFaults, raft: Arc<dyn RaftTransport>) -> StoreConfig {
        let dir = self.dir.path().join(id.to_string());
        let mut config = StoreConfig::new(CLUSTER, id, name(id), addr(id).to_string(), dir, raft);
        config.known = known;
        config.faults = disk;
        config.snapshot_entries = SNAPSHOT_ENTRIES;
        config.request_deadline = REQUEST_DEADLINE;
        if self.far {
            config.timings = ElectionTimings::for_pace(DISK, FAR_ROUND_TRIP);
            // As in a real server.
            config.leader_silence_ms = Some(ElectionTimings::default().max_ms);
        }
        if !is_witness(id) {
            config.log_keys = vec![SecretKey::new([1; SECRET_KEY_BYTES])];
        }
        config
    }

    /// Simulates a power loss, which discards unfinished disk writes.
    pub async fn crash(&self, id: ServerId) {
        self.stop(id, End::PowerLoss).await;
    }

    /// Ends a server's process, if it runs. Without nodes every end is a power cut.
    pub async fn stop(&self, id: ServerId, how: End) {
        let _hands = self.hands.lock().await;
        let running = |server: &Server| Some((server.member.as_ref()?.boot.clone(), server.store.clone()));
        let running = self.all.lock().get(&id).and_then(running);
        if let Some((boot, store)) = running.filter(|_| how == End::Orderly) {
            boot.announce_restart(store.as_ref()).await;
        }
        self.end_process(id, how).await;
    }

    async fn end_process(&self, id: ServerId, how: End) {
        let take = |server: &mut Server| (server.store.take(), server.transport.take(), server.member.take());
        let taken = self.all.lock().get_mut(&id).map(take);
        let Some((store, transport, member)) = taken else { return };
        // Stop the network first, so that no further packet is sent.
        if let Some(member) = member {
            member.end(how).await;
        }
        if let Some(transport) = transport {
            transport.abort();
        }
        if let Some(cluster) = &self.cluster {
            cluster.ended(id, how);
        }
        if let Some(store) = store {
            store.abort().await;
        }
    }

    /// Crashes a server, flips a bit in its log, and checks that it refuses to start. At most one server is damaged at
    /// a time. Returns whether this one was.
    pub async fn spoil(&self, id: ServerId, which: u64) -> Result<bool, String> {
        if !self.may_lose(id) {
            return Ok(false);
        }
        self.crash(id).await;
        let disk = self.all.lock().get(&id).map(|server| server.disk.clone());
        if !disk.is_some_and(|disk| disk.damage_log(which)) {
            return Ok(false);
        }
        let started = self.start_again(id).await;
        let mut all = self.all.lock();
        // The server may have been replaced in the meantime.
        let Some(server) = all.get_mut(&id) else { return Ok(false) };
        if started.is_ok() {
            return Err(format!("server {id} has started with a damaged log"));
        }
        server.is_spoiled = true;
        Ok(true)
    }

    /// Returns whether the cluster can tolerate the loss of this server's log.
    fn may_lose(&self, id: ServerId) -> bool {
        let (whole, all) = (self.running(), self.all.lock());
        // A witness may lack entries that only this server has, and the newest server may still be joining.
        let is_needed = all.contains_key(&WITNESS) || whole.last().is_some_and(|(newest, _)| *newest == id);
        let is_one = all.values().any(|server| server.is_spoiled);
        // Any two of three full servers have every acknowledged write.
        whole.len() >= 3 && !is_one && !is_needed && !self.has_files() && self.wires.is_none()
    }

    /// Permanently stops a removed server.
    pub async fn retire(&self, id: ServerId) {
        let _hands = self.hands.lock().await;
        self.end_process(id, End::PowerLoss).await;
        self.all.lock().remove(&id);
        if let Some(cluster) = &self.cluster {
            cluster.leave(id);
        }
    }

    pub async fn end(&self) {
        let all: Vec<ServerId> = self.all.lock().keys().copied().collect();
        for id in all {
            self.crash(id).await;
        }
    }

    /// Sets the write latency of a server's disk.
    pub fn slow_disk(&self, id: ServerId, write: Duration) {
        if let Some(server) = self.all.lock().get(&id) {
            server.disk.slow_disk(write);
        }
    }

    /// Restores the normal latency of all disks.
    pub fn heal_disks(&self) {
        self.all.lock().values().for_each(|server| server.disk.slow_disk(DISK));
    }

    /// Returns the running servers, without the witness.
    pub fn running(&self) -> Vec<(ServerId, ReplicatedStore)> {
        let all = self.all.lock();
        let whole = all.iter().filter(|(id, _)| !is_witness(**id));
        whole.filter_map(|(id, server)| Some((*id, server.store.clone()?))).collect()
    }

    /// Returns the running servers, including the witness.
    pub fn voters(&self) -> Vec<ServerId> {
        self.all.lock().iter().filter(|(_, server)| server.store.is_some()).map(|(id, _)| *id).collect()
    }

    /// Returns the stopped servers that can be restarted.
    pub fn down(&self) -> Vec<ServerId> {
        let all = self.all.lock();
        all.iter().filter(|(_, server)| server.store.is_none() && !server.is_spoiled).map(|(id, _)| *id).collect()
    }

    /// Returns the next server to replace: one with a damaged log, or else the one with the lowest ID.
    pub fn oldest(&self) -> Option<ServerId> {
        let all = self.all.lock();
        let spoiled = all.iter().find(|(_, server)| server.is_spoiled);
        spoiled.or_else(|| all.first_key_value()).map(|(id, _)| *id)
    }

    /// Returns whether a server has a damaged log.
    pub fn is_one_spoiled(&self) -> bool {
        self.all.lock().values().any(|server| server.is_spoiled)
    }

    /// Returns a random running server, if any.
    pub fn any(&self, chance: &mut Chance) -> Option<ReplicatedStore> {
        chance.pick(&self.running()).map(|(_, store)| store)
    }
}

/// Returns the name of a server or node.
pub fn name(id: ServerId) -> String {
    match is_node(id) {
        true => format!("n{}", id - NODE_IDS),
        false => format!("s{id}"),
    }
}
