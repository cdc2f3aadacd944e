//! [`ReplicatedStore`]: one server of the store. Starting and stopping, the loop that carries a request to whoever leads, and the
//! [`Store`] trait on top of both.
//!
//! ```text
//!   txn ─► together with others ─► ticket (request id) ─► who leads? ── this server ─► raft.client_write ─► applied here ─► answer
//!                                     ▲                      │ another: forward, then wait until it is applied here too
//!                                     └── not decided: again with the same id, until the deadline
//! ```
//! Pre-vote keeps a server that only itself stood still from disturbing the others. Nothing new is written while less than 32 MiB of the disk are
//! free, before it is full: a log that cannot be written holds up its server. `upkeep` looks after that, and `fitness` has another server lead.

mod batching;
mod changes;
mod clock;
mod crash;
mod fitness;
mod handover;
mod heartbeat;
mod members;
mod rewrite;
mod succession;
mod term;
mod upkeep;
mod witness;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{Config, Instant as _, ReadPolicy, ServerState, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub use self::rewrite::Encryption;
pub use self::witness::Witness;
use super::agreement::Ends;
use super::check::check;
use super::copy::StoreCopy;
use super::disk::{self, Room};
use super::encryption;
use super::encryption::envelope::SecretKey;
use super::log::LogStore;
use super::machine::Machine;
use super::network::{self, AddressBook, Answer, Network, Proposed, RaftTransport, Refusal, Request, TransportError};
use super::requests::Requests;
use super::retry::{Miss, Tries};
use super::service::Service;
use super::start::{self, StartError, StoreConfig};
use super::state::{Command, Response, State};
use super::types::{Peer, SnapshotMeta, TypeConfig, log_index, position, votes_alone};
use super::watch::{Replica, Watch};
use super::witness_log::LogKeys;
use super::{
    Consistency, KeyValue, Leadership, Member, RangeRequest, RangeResult, Revision, Role, ServerId, Store, StoreError,
    StoreStatus, Txn, TxnResult, is_witness,
};

/// Bytes that one log entry carries at most; [`Store::txn_many`] takes several entries for more.
const ENTRY_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Transactions that one log entry carries at most.
const ENTRY_TXNS_MAX: usize = 4_096;
/// Pause before asking again when nobody leads or the leader refused.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// How long an orderly end waits for another server to take over.
const HANDOVER_DEADLINE: Duration = Duration::from_secs(1);
/// How long a server whose own log takes nothing waits for what it needs to answer a read.
const STUCK_READ_DEADLINE: Duration = Duration::from_secs(1);
/// Servers make their snapshots after different numbers of entries: in so many steps, of a part of the usual number.
const SNAPSHOT_STEPS: u64 = 4;
const SNAPSHOT_STEP_PART: u64 = 16;

pub(super) type Raft = openraft::Raft<TypeConfig, Machine>;

/// One server of the store. Clones are handles of the same server; end it with [`ReplicatedStore::shutdown`].
#[derive(Clone)]
pub struct ReplicatedStore {
    inner: Arc<Inner>,
    /// See [`ReplicatedStore::in_term`].
    term: Option<u64>,
    /// Of this term.
    groups: Arc<batching::Groups>,
}

pub(super) struct Inner {
    me: Peer,
    pub raft: Raft,
    pub replica: Arc<Replica>,
    pub snapshots: super::snapshot::SnapshotDir,
    log: LogStore,
    pub log_keys: Arc<LogKeys>,
    /// Where the store's own tasks run.
    runtime: Handle,
    applied: watch::Receiver<u64>,
    leadership: watch::Receiver<Leadership>,
    requests: Requests,
    transport: Arc<dyn RaftTransport>,
    addresses: AddressBook,
    request_deadline: Duration,
    lease: Duration,
    room: Mutex<Room>,
    /// On its disk; the most there is when nobody could say.
    free_bytes: AtomicU64,
    /// The disk is being asked for that.
    looking: tokio::sync::Mutex<Option<JoinHandle<Option<u64>>>>,
    /// This leader looks for a server that is fitter, see `fitness`: writes that there is no room for wait until it is known whether there is one.
    seeks_heir: AtomicBool,
    /// Another server is being asked to lead: from now on this one does nothing that only the leader may do.
    handing_over: AtomicBool,
    /// The term in which it was last asked. Whatever came of that, in this term Raft writes nothing more here, and the others do not wait for this
    /// server's silence before they elect one.
    given_away_in: AtomicU64,
    /// See [`ReplicatedStore::before_handover`].
    before_handover: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// A witness was asked to let a server lead that lacks some of its log.
    called: Mutex<Option<witness::Call>>,
    dir: std::path::PathBuf,
    stopped: AtomicBool,
    /// See `crash`.
    ended: AtomicBool,
    /// Until then this server votes for nobody. Before it was started again it may have answered a leader, who counts on that for as long, and
    /// Raft does not remember it.
    silent_until: Instant,
    /// When a leader was last heard.
    pub last_word: Mutex<Option<Instant>>,
    /// What Raft's clock goes by.
    led: Mutex<clock::Led>,
    changes: Mutex<changes::Changes>,
    /// This server leads, hears from no quorum, and gives the others time to elect another one.
    keeps_quiet: AtomicBool,
}

impl ReplicatedStore {
    /// Open the directory and start. A new server belongs to no cluster until [`ReplicatedStore::bootstrap`] here or
    /// [`ReplicatedStore::add_server`] on a member; an old one takes its place again by itself.
    pub async fn start(config: StoreConfig) -> Result<ReplicatedStore, StartError> {
        let timings = config.timings;
        let raft_config = Config {
            cluster_name: config.cluster.clone(),
            heartbeat_interval: timings.heartbeat_ms,
            election_timeout_min: timings.min_ms,
            election_timeout_max: timings.max_ms,
            enable_pre_vote: Some(true),
            // See `Inner::silent_until`. A witness leads only when it is called, see there.
            enable_elect: !config.known && !is_witness(config.server_id),
            // A leader that restarts must be elected again: its first entry of the new term is what a linearizable read waits
            // for. Restored without one it would read at the commit position on its disk, which may be behind what it acknowledged.
            enable_leader_restore: Some(false),
            // `clock` sends the signs of life, and keeps quiet where nobody answers them.
            quorum_loss_probe_interval: None,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(
                config.snapshot_entries
                    + config.server_id % SNAPSHOT_STEPS * (config.snapshot_entries / SNAPSHOT_STEP_PART),
            ),
            // `upkeep` says what is purged: between two snapshots are more entries where more is stored.
            max_in_snapshot_log_to_keep: u64::MAX,
            replication_lag_threshold: 2 * config.snapshot_entries,
            max_payload_entries: 1_024,
            ..Config::default()
        };
        let raft_config = raft_config.validate().map_err(|error| StartError::Timings(error.into()))?;

        let silence = if config.known { timings.max_ms } else { 0 };
        let silent_until = Instant::now() + Duration::from_millis(silence);
        let opening = config.clone();
        let opened = config.faults.blocking(move || start::open(&opening)).await;
        let (log, snapshots) = opened.map_err(|error| StartError::Raft(error.into()))??;
        let replica = Replica::new(State::new(config.history));
        let (applied_to, applied) = watch::channel(0);
        let machine = Machine {
            is_witness: is_witness(config.server_id),
            replica: replica.clone(),
            snapshots: snapshots.clone(),
            log: log.clone(),
            last_applied: None,
            membership: Default::default(),
            applied: applied_to,
        };
        let (transport, addresses, faults) = (config.transport.clone(), AddressBook::default(), config.faults.clone());
        let (of_witness, backoff_ms) = (is_witness(config.server_id), timings.heartbeat_ms);
        let log_keys = Arc::new(LogKeys::new(config.log_keys));
        let network = Network {
            transport,
            addresses: addresses.clone(),
            of_witness,
            backoff_ms,
            faults,
            log_keys: log_keys.clone(),
            log: log.clone(),
            snapshots: snapshots.clone(),
            ends: Ends::default(),
        };
        let raft = Raft::new(config.server_id, Arc::new(raft_config), network, log.clone(), machine).await;
        let raft = match raft {
            Ok(raft) => raft,
            Err(error) => return Err(start::give_up(log, &config.dir, error.into()).await),
        };
        // Raft's own task tells its metrics once it runs, and answers after that. Without them a server looks like one that nobody has let in.
        if let Err(error) = raft.is_initialized().await {
            return Err(start::give_up(log, &config.dir, error.into()).await);
        }
        let alone = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            votes_alone(&metrics.membership_config, config.server_id)
        };
        if alone {
            // Nobody else can lead, so there is nothing to wait for. Should it fail, the election timer does the same.
            let _ = raft.trigger().elect(false).await;
        }
        let (leadership_to, leadership) = watch::channel(Leadership::default());
        let inner = Arc::new(Inner {
            me: Peer { id: config.server_id, name: config.name, addr: config.addr },
            raft,
            replica,
            snapshots,
            log,
            log_keys,
            runtime: Handle::current(),
            applied,
            leadership,
            requests: Requests::new(rand::random()),
            transport: config.transport,
            addresses,
            request_deadline: config.request_deadline,
            lease: Duration::from_millis(config.leader_silence_ms.unwrap_or(timings.max_ms)),
            room: Mutex::default(),
            free_bytes: AtomicU64::new(u64::MAX),
            looking: tokio::sync::Mutex::default(),
            seeks_heir: AtomicBool::new(false),
            handing_over: AtomicBool::new(false),
            given_away_in: AtomicU64::new(u64::MAX),
            before_handover: OnceLock::new(),
            called: Mutex::default(),
            dir: config.dir,
            stopped: AtomicBool::new(false),
            ended: AtomicBool::new(false),
            silent_until,
            last_word: Mutex::default(),
            led: Mutex::default(),
            changes: Mutex::default(),
            keeps_quiet: AtomicBool::new(false),
        });
        inner.transport.serve(Arc::new(Service { inner: Arc::downgrade(&inner) }));
        tokio::spawn(upkeep::supervise(inner.clone(), leadership_to, timings));
        tokio::spawn(inner.log.panics().monitor(clock::drive(inner.clone(), timings)));
        Ok(ReplicatedStore { inner, term: None, groups: Arc::default() })
    }

    /// Whether this server is in office and its quorum has answered lately, now and not as of the last change: what only the
    /// leader may do without asking anybody depends on it.
    pub fn is_heard(&self) -> bool {
        self.inner.leadership_now().is_self
    }

    /// How long ago that was sent which the quorum answered last, where [`ReplicatedStore::is_heard`]. Nobody else is elected for
    /// [`StoreConfig::leader_silence_ms`] after it was sent.
    pub fn heard_ago(&self) -> Option<Duration> {
        let ago = {
            let metrics = self.inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            let alone = votes_alone(&metrics.membership_config, self.inner.me.id);
            let acked = metrics.last_quorum_acked.as_ref().map(|at| at.elapsed());
            if alone { Some(Duration::ZERO) } else { acked }
        };
        // In this order: an answer that comes in between makes it seem older, and not newer.
        ago.filter(|_| self.is_heard())
    }

    /// From now on these are the keys for what witnesses get, see [`StoreConfig::log_keys`].
    pub fn hold_log_keys(&self, keys: Vec<SecretKey>) {
        self.inner.log_keys.hold(keys);
    }

    /// All that is stored now, as of one revision.
    pub async fn copy(&self) -> Result<StoreCopy, StoreError> {
        self.inner.linearize().await?;
        let (term, index) = {
            let metrics = self.inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.current_term, log_index(metrics.last_applied).unwrap_or(0))
        };
        Ok(StoreCopy::new(self.inner.replica.state().image(), term, index))
    }

    /// Wait until a leader is known here that accepted an entry of its term (`Unavailable` after `deadline`).
    pub async fn wait_for_leader(&self, deadline: Duration) -> Result<ServerId, StoreError> {
        let mut leadership = self.inner.leadership.clone();
        let leads =
            leadership.wait_for(|now| now.leader.is_some() && (now.leader != Some(self.inner.me.id) || now.is_self));
        match tokio::time::timeout(deadline, leads).await {
            Ok(Ok(now)) => Ok(now.leader.unwrap_or(self.inner.me.id)),
            Ok(Err(_)) => Err(StoreError::Closed),
            Err(_) => Err(StoreError::Unavailable { reason: format!("none within {} ms", deadline.as_millis()) }),
        }
    }

    /// Resolves once this server's own log takes nothing more, with why. It can neither lead nor catch up then, and who waits for that would learn
    /// only that it takes long.
    pub async fn takes_nothing(&self) -> StoreError {
        loop {
            if let Some(why) = self.inner.refusal() {
                return why;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Has one entry of the log carry these. The answers have values as they are stored.
    async fn write(&self, txns: Arc<[Txn]>) -> Result<Vec<TxnResult>, StoreError> {
        let ticket = tokio::time::timeout(self.inner.request_deadline, self.inner.requests.begin()).await;
        let ticket =
            ticket.map_err(|_| StoreError::Unavailable { reason: "too many writes are waiting".to_owned() })?;
        let command = Command::Txns { request: ticket.id, txns };
        match self.inner.propose(command, self.term).await?.response {
            Response::Txns(results) => Ok(results),
            _ => Err(self.inner.unknown()),
        }
    }

    /// End in order: hand over the leadership, write what is pending, close the files.
    pub async fn shutdown(&self) {
        self.hand_over().await;
        self.inner.stop(false).await;
    }

    /// End as if the process had died: nothing more is written or sent, nothing is handed over.
    pub async fn abort(&self) {
        self.inner.stop(true).await;
    }
}

impl Inner {
    async fn stop(&self, abruptly: bool) {
        self.stopped.store(true, Ordering::SeqCst);
        self.transport.stop();
        // Raft may be waiting for the log, and that for room.
        self.log.hurry();
        if abruptly {
            self.log.kill().await;
        }
        // An error means that its task had panicked, which it has logged itself.
        let _ = self.raft.shutdown().await;
        if !abruptly {
            start::close(&self.log, &self.dir).await;
        }
        self.replica.close();
    }

    fn leader(&self) -> Option<ServerId> {
        self.raft.server_metrics().borrow_watched().current_leader
    }

    fn peer(&self, id: ServerId) -> Option<Peer> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let node = metrics.membership_config.membership().get_node(&id)?;
        Some(Peer { id, ..node.clone() })
    }

    /// Whether this server may vote: see [`Inner::silent_until`].
    pub fn has_vote(&self) -> bool {
        Instant::now() >= self.silent_until
    }

    /// Whether a server of this name belongs to the cluster, as far as this one knows.
    pub fn is_member(&self, name: &str) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().nodes().any(|(_, peer)| peer.name == name)
    }

    fn read_only(&self, why: &str) -> StoreError {
        let reason = format!("the store of {} is read-only: {why}", self.me.name);
        StoreError::DiskFull { server: self.me.id, reason }
    }

    fn broken(&self, why: &str) -> StoreError {
        let reason = format!("the store of {} stopped: {why}", self.me.name);
        StoreError::Corrupt { server: self.me.id, reason }
    }

    /// Why this server takes no part any more, or no writes.
    fn refusal(&self) -> Option<StoreError> {
        if let Some(failure) = self.log.failure() {
            return Some(match failure.disk_full {
                true => self.read_only(&failure.reason),
                false => self.broken(&failure.reason),
            });
        }
        if self.stopped.load(Ordering::SeqCst) {
            return Some(StoreError::Closed);
        }
        self.end_of_raft().map(|why| self.broken(&why))
    }

    /// Opens what a transaction has answered.
    fn reveal_answer(&self, result: &mut TxnResult) {
        for kv in encryption::answered(result) {
            // It is done. Who reads what was there before without its key finds it closed.
            let _ = self.replica.reveal([kv]);
        }
    }

    fn unknown(&self) -> StoreError {
        StoreError::Unknown { deadline_ms: self.request_deadline.as_millis() as u64 }
    }

    fn low_disk_reason(&self) -> String {
        let (reserve, dir) = (disk::RESERVE_BYTES >> 20, self.dir.display());
        format!("less than {reserve} MiB are free on the disk of {dir}; make room there, and writes go on")
    }

    /// Why this server does not do `request`. What it reads may be had from others, or from memory, while its own log takes nothing.
    fn refusal_of(&self, request: &Request) -> Option<StoreError> {
        let reads = matches!(request, Request::ReadIndex);
        self.refusal().filter(|why| !(reads && matches!(why, StoreError::DiskFull { .. })))
    }

    /// Propose as the leader, if need be of this term alone.
    pub async fn propose_here(&self, command: Command, term: Option<u64>) -> Result<Proposed, Refusal> {
        if self.refusal().is_some() {
            // It leads no more, whatever others still believe: one of them takes over.
            return Err(Refusal::NotLeader { leader: None });
        }
        let room = *self.room.lock();
        if room != Room::Enough && !room.takes(&command, &self.replica.state()) {
            let leads = self.leadership_now().leader == Some(self.me.id);
            return Err(match leads && !self.seeks_heir.load(Ordering::SeqCst) {
                true => Refusal::Final(self.read_only(&self.low_disk_reason())),
                // The next one may have room, or the one that leads by now.
                false => Refusal::NotLeader { leader: None },
            });
        }
        let written = match term {
            None => self.write_here(command).await?,
            Some(term) => self.write_in(term, command).await?,
        };
        Ok(Proposed { index: written.log_id.index, response: written.data })
    }

    /// Have Raft take a command. It takes none while no quorum has answered this leader lately, and a new one has its first answer a moment after it is
    /// known to lead. Whoever comes before that waits for the answer, and not for [`RETRY_PAUSE`].
    async fn write_here(&self, command: Command) -> Result<ClientWriteResponse<TypeConfig>, Refusal> {
        let written = self.raft.client_write(command.clone()).await;
        let is_early = matches!(
            &written,
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) if to.reason == ForwardReason::LeaseExpired
        );
        if is_early {
            let (mut metrics, lease) = (self.raft.metrics(), self.lease);
            let answered =
                metrics.wait_until(|now| now.last_quorum_acked.as_ref().is_some_and(|at| at.elapsed() < lease));
            if matches!(tokio::time::timeout(RETRY_PAUSE, answered).await, Ok(Ok(_))) {
                return self.raft.client_write(command).await.map_err(refused);
            }
        }
        written.map_err(refused)
    }

    /// Carry a command to the leader until it is applied here or the deadline ends. It may be sent more than once: its request id,
    /// or its nature (a compaction), makes that harmless. What counts for one term alone is carried nowhere.
    async fn propose(&self, command: Command, term: Option<u64>) -> Result<Proposed, StoreError> {
        let deadline = Instant::now() + self.request_deadline;
        let (tries, request) = (Tries::of_write(self.unknown()), Request::Propose(command.clone()));
        let read = |answer| match answer {
            Answer::Proposed(done) => Some(done),
            _ => None,
        };
        let here = || self.propose_here(command.clone(), None);
        let proposed = match term {
            None => self.by_leader(deadline, tries, &request, here, read).await?,
            Some(term) => self.propose_in(term, command.clone(), deadline).await?,
        };
        let applied = tokio::time::timeout_at(deadline, self.wait_applied(proposed.index)).await;
        let (Command::Txns { request, .. }, Response::Nothing) = (&command, &proposed.response) else {
            return Ok(proposed);
        };
        // Another server leads, and does not send the results: they are here, too, once it is applied here.
        let results = if matches!(applied, Ok(Ok(()))) { self.replica.state().answer(request) } else { None };
        Ok(Proposed { response: results.ok_or_else(|| self.unknown())?, ..proposed })
    }

    /// Have the leader do it, be it this server or another, until one of the tries ends it. `here` does it as the leader, `read` finds in
    /// another server's answer what became of `request`.
    async fn by_leader<T, Doing: Future<Output = Result<T, Refusal>>>(
        &self,
        deadline: Instant,
        mut tries: Tries,
        request: &Request,
        here: impl Fn() -> Doing,
        read: impl Fn(Answer) -> Option<Result<T, Refusal>>,
    ) -> Result<T, StoreError> {
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            tries.again(left, self.refusal_of(request))?;
            let known = self.leader();
            // A witness that leads does nothing of this, and is not to read what clients write.
            let tried = match known.filter(|leader| !is_witness(*leader)) {
                None => Err(Miss::NoLeader),
                Some(leader) if leader == self.me.id => match tokio::time::timeout(left, here()).await {
                    Ok(done) => done.map_err(Miss::Refused),
                    Err(_) => Err(Miss::Alone),
                },
                Some(leader) => match self.forward(leader, request, left, tries.patience(left)).await {
                    Ok(answer) => read(answer).ok_or(Miss::WrongAnswer).and_then(|done| done.map_err(Miss::Refused)),
                    Err(error) => Err(Miss::Transport(error)),
                },
            };
            match tried {
                Ok(done) => return Ok(done),
                Err(miss) => tries.missed(miss)?,
            }
            self.pause(known, left).await;
        }
    }

    /// Rests until somebody else leads than `known`, or for [`RETRY_PAUSE`]: hundreds of requests may be waiting for an
    /// election, which needs the processor more than they do.
    async fn pause(&self, known: Option<ServerId>, left: Duration) {
        let mut metrics = self.raft.server_metrics();
        let changed = metrics.wait_until(|now| now.current_leader != known);
        // The next round sees it.
        if let Ok(Err(_)) = tokio::time::timeout(RETRY_PAUSE.min(left), changed).await {
            self.note_end();
        }
    }

    /// Ask the leader. Gives up at once when another server leads: the answer would never come.
    async fn forward(
        &self,
        leader: ServerId,
        request: &Request,
        left: Duration,
        patience: Duration,
    ) -> Result<Answer, TransportError> {
        let Some(peer) = self.peer(leader) else {
            return Err(TransportError::Unreachable {
                peer: format!("server {leader}"),
                reason: "its address is not known yet".to_owned(),
            });
        };
        let attempt = match request {
            // Catching up takes its time.
            Request::Admin(_) => left,
            _ => patience,
        };
        // These change with the leader and the members alone, and end with Raft: hundreds may wait here, and be woken by each entry otherwise.
        let mut metrics = self.raft.server_metrics();
        let replaced = metrics.wait_until(|now| now.current_leader.is_some_and(|now| now != leader));
        tokio::select! {
            biased;
            answer = network::ask(&*self.transport, &peer, request, attempt) => answer,
            _ = replaced => {
                Err(TransportError::Lost { peer: peer.name.clone(), reason: "it does not lead any more".to_owned() })
            }
        }
    }

    async fn wait_applied(&self, index: u64) -> Result<(), StoreError> {
        let mut applied = self.applied.clone();
        applied.wait_for(|applied| *applied >= index).await.map(|_| ()).map_err(|_| StoreError::Closed)
    }

    /// The index of the last entry that is applied here; 0 before any is.
    pub fn last_applied(&self) -> u64 {
        *self.applied.borrow()
    }

    /// Whether all that a snapshot has is applied here.
    pub fn has_applied(&self, meta: &SnapshotMeta) -> bool {
        // It is 0 before anything is.
        let last = log_index(meta.last_log_id).filter(|last| *last > 0);
        last.is_some_and(|last| last <= *self.applied.borrow())
    }

    /// The log position that a linearizable read must have applied, as the leader (Raft thesis 6.4).
    pub async fn read_index_here(&self) -> Result<u64, Refusal> {
        if self.keeps_quiet.load(Ordering::Relaxed) {
            // It would ask the others, who would go on waiting for this one.
            return Err(Refusal::NotLeader { leader: None });
        }
        match self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(linearizer) => Ok(linearizer.read_log_id().index()),
            // Where Raft has ended, too: another server leads soon. Whoever asked on this one is told why by `refusal_of`.
            Err(error) => Err(Refusal::NotLeader { leader: error.forward_to_leader().and_then(|to| to.leader_id) }),
        }
    }

    /// Wait until this server has applied everything that was acknowledged before the call.
    async fn linearize(&self) -> Result<(), StoreError> {
        let patience = match self.log.failure() {
            Some(_) => self.request_deadline.min(STUCK_READ_DEADLINE),
            None => self.request_deadline,
        };
        let deadline = Instant::now() + patience;
        let read = |answer| match answer {
            Answer::ReadIndex(index) => Some(index),
            _ => None,
        };
        let (tries, request) = (Tries::of_repeatable(), Request::ReadIndex);
        let index = self.by_leader(deadline, tries, &request, || self.read_index_here(), read).await?;
        let applied = tokio::time::timeout_at(deadline, self.wait_applied(index)).await;
        applied.unwrap_or_else(|_| Err(StoreError::Unavailable { reason: "this server is far behind".to_owned() }))
    }

    fn leadership_now(&self) -> Leadership {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let is_over = [&self.stopped, &self.ended].iter().any(|flag| flag.load(Ordering::SeqCst));
        if is_over || metrics.running_state.is_err() {
            return Leadership { leader: None, term: metrics.current_term, in_office: false, is_self: false };
        }
        let own = metrics.last_applied.is_some_and(|applied| {
            let leader = applied.committed_leader_id();
            leader.term == metrics.current_term && leader.node_id == self.me.id
        });
        let alone = votes_alone(&metrics.membership_config, self.me.id);
        let heard = alone || metrics.last_quorum_acked.as_ref().is_some_and(|at| at.elapsed() < self.lease);
        // Raft cannot say that it was replaced while it waits for the log. Nobody replaces a server that is alone.
        let gives_away = self.handing_over.load(Ordering::SeqCst)
            || self.given_away_in.load(Ordering::SeqCst) == metrics.current_term;
        let able = alone || (self.log.failure().is_none() && !gives_away);
        let able = able && !self.is_witness();
        let in_office = metrics.state == ServerState::Leader && own && able;
        Leadership {
            leader: metrics.current_leader.filter(|leader| able || *leader != self.me.id),
            term: metrics.current_term,
            in_office,
            is_self: in_office && heard,
        }
    }
}

fn refused(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Refusal {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(to)) => Refusal::NotLeader { leader: to.leader_id },
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) | RaftError::Fatal(_) => Refusal::Undecided,
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            openraft::errors::ChangeMembershipError::InProgress(_)
            | openraft::errors::ChangeMembershipError::UncommittedLeaderLog(_),
        )) => Refusal::Undecided,
        RaftError::APIError(error) => Refusal::Final(StoreError::Invalid { reason: error.to_string() }),
    }
}

#[async_trait]
impl Store for ReplicatedStore {
    async fn get(&self, key: &str, consistency: Consistency) -> Result<(Option<KeyValue>, Revision), StoreError> {
        if consistency == Consistency::Linearizable {
            Box::pin(self.inner.linearize()).await?;
        }
        let (mut found, revision) = {
            let state = self.inner.replica.state();
            (state.get(key).map(KeyValue::from), state.revision())
        };
        self.inner.replica.reveal(&mut found)?;
        Ok((found, revision))
    }

    async fn range(&self, request: RangeRequest, consistency: Consistency) -> Result<RangeResult, StoreError> {
        if consistency == Consistency::Linearizable {
            Box::pin(self.inner.linearize()).await?;
        }
        let mut found = self.inner.replica.state().range(&request)?;
        self.inner.replica.reveal(&mut found.kvs)?;
        Ok(found)
    }

    async fn txn(&self, mut txn: Txn) -> Result<TxnResult, StoreError> {
        let size = check(&txn)?;
        self.inner.replica.keys().seal_all(&mut txn)?;
        let mut result = self.write_with_others(txn, size).await?;
        self.inner.reveal_answer(&mut result);
        Ok(result)
    }

    async fn txn_many(&self, txns: Vec<Txn>) -> Result<Vec<TxnResult>, StoreError> {
        let mut batches: Vec<Vec<Txn>> = Vec::new();
        let mut bytes = usize::MAX;
        let (total, keys) = (txns.len(), self.inner.replica.keys());
        for mut txn in txns {
            let size = check(&txn)?;
            keys.seal_all(&mut txn)?;
            match batches.last_mut() {
                Some(batch) if bytes + size <= ENTRY_BYTES_MAX && batch.len() < ENTRY_TXNS_MAX => {
                    batch.push(txn);
                    bytes += size;
                }
                _ => {
                    batches.push(vec![txn]);
                    bytes = size;
                }
            }
        }
        let mut results = Vec::with_capacity(total);
        for batch in batches {
            results.extend(self.write(batch.into()).await?);
        }
        results.iter_mut().for_each(|result| self.inner.reveal_answer(result));
        Ok(results)
    }

    fn watch(&self, start: String, end: String, from: Revision) -> Result<Watch, StoreError> {
        self.inner.replica.watch(start, end, from)
    }

    async fn compact(&self, upto: Revision) -> Result<(), StoreError> {
        match self.inner.propose(Command::Compact { upto }, self.term).await?.response {
            Response::Compacted(result) => result,
            _ => Err(self.inner.unknown()),
        }
    }

    fn revision(&self) -> Revision {
        self.inner.replica.state().revision()
    }

    fn status(&self) -> StoreStatus {
        let inner = &self.inner;
        let leadership = inner.leadership_now();
        let (refusal, is_over) = (inner.refusal(), inner.end_of_raft().is_some());
        // A copy: whoever borrows the metrics twice at a time waits for Raft, which waits for the first to end.
        let metrics = inner.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<ServerId> = membership.voter_ids().collect();
        let members: Vec<Member> = membership
            .nodes()
            .map(|(id, peer)| Member {
                id: *id,
                name: peer.name.clone(),
                addr: peer.addr.clone(),
                voter: voters.contains(id),
            })
            .collect();
        let role = match metrics.state {
            _ if matches!(refusal, Some(StoreError::Closed)) || is_over => Role::Stopped,
            ServerState::Leader => Role::Leader,
            ServerState::Candidate => Role::Candidate,
            ServerState::Follower => Role::Follower,
            ServerState::Learner if members.is_empty() => Role::Uninitialized,
            ServerState::Learner => Role::Learner,
            ServerState::Shutdown => Role::Stopped,
        };
        let low_disk = (*inner.room.lock() != Room::Enough).then(|| inner.low_disk_reason());
        let applied_index = *inner.applied.borrow();
        let behind = inner.snapshots.lacks_room(applied_index);
        let is_stuck = refusal.is_some() || behind.is_some();
        // The reason alone, where there is one: this server is named already.
        let failure = inner.log.failure().map(|failure| failure.reason);
        let failure = failure.or_else(|| refusal.map(|refusal| refusal.to_string()));
        let [log_begins, log_ends] = inner.log.ends().map(position);
        let state = inner.replica.state();
        StoreStatus {
            server_id: inner.me.id,
            name: inner.me.name.clone(),
            role,
            term: metrics.current_term,
            leader: leadership.leader,
            applied_index,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            snapshot_index: log_index(metrics.snapshot).unwrap_or(0),
            revision: state.revision(),
            oldest_revision: state.oldest_revision(),
            keys: state.keys(),
            bytes: state.bytes(),
            members,
            read_only: failure.or(low_disk).or(behind),
            is_stuck,
            free_bytes: Some(inner.free_bytes.load(Ordering::Relaxed)).filter(|free| *free < u64::MAX),
            log_begins,
            log_ends,
        }
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }
}

#[cfg(test)]
mod tests;
