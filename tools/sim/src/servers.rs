//! The servers of one simulated control plane: started, crashed, started again with what their disks have, and replaced.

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
/// The one that there may be.
pub const WITNESS: ServerId = WITNESS_IDS + 1;
/// Entries between two snapshots: few, so that servers fall behind the log.
const SNAPSHOT_ENTRIES: u64 = 100;
/// How long a request waits for an answer. Longer than a forwarded one is repeated after.
const REQUEST_DEADLINE: Duration = Duration::from_secs(3);

/// What a healthy disk takes for a write: a server that crashes within it has lost that.
const DISK: Duration = Duration::from_millis(1);

/// So many runs have one among them whose servers keep their logs in files.
const WITH_FILES_ONE_IN: u64 = 8;

/// In memory, if there is room for the files of a run: nobody has to wait for a disk then.
const MEMORY_DIR: &str = "/dev/shm";
const MEMORY_BYTES_MIN: u64 = 1024 * 1024 * 1024;

pub struct Servers {
    dir: TempDir,
    pub weather: Weather,
    /// The real transport, if the servers talk over it.
    wires: Option<Wires>,
    /// What they share with nodes, if there are any.
    cluster: Option<Arc<Cluster>>,
    seed: u64,
    /// See [`Plan::far`].
    far: bool,
    all: Mutex<BTreeMap<ServerId, Server>>,
    /// Held by whoever starts or stops one: the same directory must not be opened twice.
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
    /// Its log is damaged: it stays down until another one takes its place.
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

    /// Whether the logs lie in files, and not in memory.
    fn has_files(&self) -> bool {
        self.seed.is_multiple_of(WITH_FILES_ONE_IN)
    }

    /// Starts a server that is down. Does nothing to one that runs, or was taken out meanwhile.
    pub async fn start_again(&self, id: ServerId) -> Result<(), String> {
        let _hands = self.hands.lock().await;
        let found = self.all.lock().get(&id).map(|server| (server.store.is_some(), server.boots, server.disk.clone()));
        let Some((false, boots, disk)) = found else { return Ok(()) };
        let failed = |error: &dyn Display| format!("server {id} does not start: {error}");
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

    /// What a boot of a server talks to the others with.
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
            // As servers have it.
            config.leader_silence_ms = Some(ElectionTimings::default().max_ms);
        }
        if !is_witness(id) {
            config.log_keys = vec![SecretKey::new([1; SECRET_KEY_BYTES])];
        }
        config
    }

    /// Ends a server as a power cut does: what its disk has not taken is lost.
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
        // First of all, so that not one packet more leaves it.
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

    /// Ends a server as a power cut does, and changes a bit of its log, with which it must not start. At most one is so at a time. False if this one
    /// is not.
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
        // Somebody may have taken its place already.
        let Some(server) = all.get_mut(&id) else { return Ok(false) };
        if started.is_ok() {
            return Err(format!("server {id} has started with a damaged log"));
        }
        server.is_spoiled = true;
        Ok(true)
    }

    /// Whether the others go on without this one's log.
    fn may_lose(&self, id: ServerId) -> bool {
        let (whole, all) = (self.running(), self.all.lock());
        // A witness may lack what only this one has, and the newest may be on its way in: nobody would get it there.
        let is_needed = all.contains_key(&WITNESS) || whole.last().is_some_and(|(newest, _)| *newest == id);
        let is_one = all.values().any(|server| server.is_spoiled);
        // Two of three that are whole have all that was acknowledged.
        whole.len() >= 3 && !is_one && !is_needed && !self.has_files() && self.wires.is_none()
    }

    /// Ends a server that was taken out, for good.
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

    /// From now on the disk of a server takes so long for a write.
    pub fn slow_disk(&self, id: ServerId, write: Duration) {
        if let Some(server) = self.all.lock().get(&id) {
            server.disk.slow_disk(write);
        }
    }

    /// All disks are as quick as usual again.
    pub fn mend_disks(&self) {
        self.all.lock().values().for_each(|server| server.disk.slow_disk(DISK));
    }

    /// Those that run and have a state.
    pub fn running(&self) -> Vec<(ServerId, ReplicatedStore)> {
        let all = self.all.lock();
        let whole = all.iter().filter(|(id, _)| !is_witness(**id));
        whole.filter_map(|(id, server)| Some((*id, server.store.clone()?))).collect()
    }

    /// All that run, the witness, too.
    pub fn voters(&self) -> Vec<ServerId> {
        self.all.lock().iter().filter(|(_, server)| server.store.is_some()).map(|(id, _)| *id).collect()
    }

    /// Those that are down, and may start again.
    pub fn down(&self) -> Vec<ServerId> {
        let all = self.all.lock();
        all.iter().filter(|(_, server)| server.store.is_none() && !server.is_spoiled).map(|(id, _)| *id).collect()
    }

    /// The one that is to be replaced next: one whose log is damaged, or else the one with the lowest number, whether it runs or not.
    pub fn oldest(&self) -> Option<ServerId> {
        let all = self.all.lock();
        let spoiled = all.iter().find(|(_, server)| server.is_spoiled);
        spoiled.or_else(|| all.first_key_value()).map(|(id, _)| *id)
    }

    /// Whether one is down for good, until another takes its place.
    pub fn is_one_spoiled(&self) -> bool {
        self.all.lock().values().any(|server| server.is_spoiled)
    }

    /// One that runs, if any does.
    pub fn any(&self, chance: &mut Chance) -> Option<ReplicatedStore> {
        chance.pick(&self.running()).map(|(_, store)| store)
    }
}

/// By which the others know it, a server or a node.
pub fn name(id: ServerId) -> String {
    match is_node(id) {
        true => format!("n{}", id - NODE_IDS),
        false => format!("s{id}"),
    }
}
