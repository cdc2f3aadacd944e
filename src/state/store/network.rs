//! The requests between a store's servers, and the transport trait that carries them.
//!
//! The store encodes its requests. A transport moves bytes to a named peer and back, and streams snapshots: in memory
//! for tests, and over phalanx-transport in a real server. Input that does not decode is rejected. A connection looks
//! up its peer's address for each request (see [`AddressBook`]).

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt, stream};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::storage::Snapshot;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncRead;

use super::agreement::Ends;
use super::disk::Room;
use super::log::LogStore;
use super::lost_entries::{LACKS_ENTRIES, LostEntries};
use super::snapshot::{SnapshotDir, SnapshotFile};
use super::state::{Command, Response};
use super::types::{
    CommittedLeaderId, LogId, Membership, Peer, SnapshotMeta, TypeConfig, Vote, encoded_bytes, log_index,
};
use super::wire::{AppendResponse, Candidacy};
use super::witness_log::LogKeys;
use super::{ServerId, StoreError, StoreFaults, is_witness};

/// The streamed body of a snapshot.
pub type SnapshotBody = Box<dyn AsyncRead + Send + Unpin>;

/// A request to a peer failed in transit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// It was certainly not delivered: there is no connection.
    #[error("{peer} cannot be reached: {reason}")]
    Unreachable { peer: String, reason: String },
    /// It may have been delivered.
    #[error("{peer} did not answer: {reason}")]
    Lost { peer: String, reason: String },
}

/// Moves the store's requests between servers.
#[async_trait]
pub trait RaftTransport: Send + Sync + 'static {
    /// Starts passing peers' requests to `service`. The store calls this once when it starts.
    fn serve(&self, service: Arc<dyn RaftService>);

    /// Drops the service, so that this server no longer responds. Called when the store stops.
    fn stop(&self);

    /// Sends a request and waits up to `deadline` for the response.
    async fn call(&self, peer: &Peer, request: Bytes, deadline: Duration) -> Result<Bytes, TransportError>;

    /// Send a request with a large body, to [`RaftService::snapshot`] of the peer.
    async fn send_snapshot(
        &self,
        peer: &Peer,
        header: Bytes,
        body: SnapshotBody,
        deadline: Duration,
    ) -> Result<Bytes, TransportError>;

    /// The measured round-trip time to the peer; `None` if it is unknown.
    fn round_trip(&self, _peer: &Peer) -> Option<Duration> {
        None
    }

    /// Whether nothing listens at the peer's address, which suggests that its process has exited. False if that cannot
    /// be determined at once. The result is only a hint.
    async fn is_gone(&self, _peer: &Peer) -> bool {
        false
    }
}

/// Handles requests from peers; the store implements it. An `Err` is a message for the sender's log.
#[async_trait]
pub trait RaftService: Send + Sync + 'static {
    /// Whether Raft knows a server of this name as a member.
    fn is_member(&self, name: &str) -> bool;
    /// Why the member `name` may not send this request, if so. `None` as the request stands for a snapshot.
    fn objection(&self, _name: &str, _request: Option<&Bytes>) -> Option<String> {
        None
    }
    async fn call(&self, request: Bytes) -> Result<Bytes, String>;
    async fn snapshot(&self, header: Bytes, body: SnapshotBody) -> Result<Bytes, String>;
}

#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
pub enum Request {
    Append(AppendEntriesRequest<TypeConfig>),
    Vote(Candidacy),
    PreVote(Candidacy),
    TransferLeader(TransferLeaderRequest<TypeConfig>),
    /// Forwarded to the leader.
    Propose(Command),
    ReadIndex,
    Admin(Admin),
    /// How much of this snapshot the peer has received.
    SnapshotKept(SnapshotMeta),
    /// Whether the peer has space for this many more bytes of the snapshot that ends at this entry.
    SnapshotRoom {
        last: u64,
        bytes: u64,
    },
    /// How fit the server is to lead.
    Fitness,
    /// The server has lost entries up to this one.
    Lost(LogId),
    /// Whether a quorum is near the server.
    IsNear,
}

impl Request {
    /// The approximate encoded size of its entries and commands.
    fn encoded_bytes(&self) -> usize {
        match self {
            Request::Append(rpc) => rpc.entries.iter().map(encoded_bytes).sum(),
            Request::Propose(command) => command.encoded_bytes(),
            _ => 0,
        }
    }

    /// The response of a server that is not acting as the leader; `None` for Raft's own requests.
    pub fn refused(&self) -> Option<Answer> {
        let refusal = Refusal::NotLeader { leader: None };
        match self {
            Request::Propose(_) => Some(Answer::Proposed(Err(refusal))),
            Request::ReadIndex => Some(Answer::ReadIndex(Err(refusal))),
            Request::Admin(_) => Some(Answer::Admin(Err(refusal))),
            Request::Append(_)
            | Request::Vote(_)
            | Request::PreVote(_)
            | Request::TransferLeader(_)
            | Request::SnapshotKept(_)
            | Request::SnapshotRoom { .. }
            | Request::Fitness
            | Request::Lost(_)
            | Request::IsNear => None,
        }
    }
}

/// Membership changes, which the leader performs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Admin {
    AddServer(Peer),
    RemoveServer(ServerId),
    TransferLeadership(ServerId),
    TakeVote(ServerId),
}

#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
pub enum Answer {
    Append(AppendResponse),
    Vote(VoteResponse<TypeConfig>),
    TransferLeader(TransferLeaderResponse<TypeConfig>),
    Proposed(Result<Proposed, Refusal>),
    ReadIndex(Result<u64, Refusal>),
    Admin(Result<(), Refusal>),
    /// In bytes, or [`HAS_ALL`] once it is installed.
    SnapshotKept(u64),
    SnapshotRoom(bool),
    Fitness(Fitness),
    Lost,
    IsNear(bool),
}

/// How suitable a server is as the leader. Greater is better, and earlier fields weigh more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fitness {
    /// Its log accepts writes.
    pub writes: bool,
    /// It can read and write encrypted values.
    pub has_key: bool,
    pub room: Room,
    /// Its disk is not slow.
    pub is_quick: bool,
}

/// Larger than any snapshot.
pub const HAS_ALL: u64 = u64::MAX;

/// A command that the leader applied at this log index. Transaction results are not sent, because they may exceed a
/// frame, and the requesting server has them once it applies the entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Proposed {
    pub index: u64,
    pub response: Response,
}

/// Why the presumed leader did not carry out a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The request had no effect.
    #[error("the contacted server is not the leader")]
    NotLeader { leader: Option<ServerId> },
    /// The leader lost leadership with the entry in its log. The next leader may or may not commit it.
    #[error("the leader changed")]
    Undecided,
    #[error("{0}")]
    Final(StoreError),
}

#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
pub struct SnapshotHeader {
    pub vote: Vote,
    pub meta: SnapshotMeta,
    /// The number of bytes to skip, because the receiver already has them.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub from: u64,
}

fn is_zero(bytes: &u64) -> bool {
    *bytes == 0
}

pub fn encode(value: &impl Serialize) -> Result<Bytes, String> {
    encode_sized(value, 0)
}

/// Like [`encode`], with a size hint that avoids reallocations.
fn encode_sized(value: &impl Serialize, bytes: usize) -> Result<Bytes, String> {
    let mut encoded = Vec::with_capacity(bytes + MESSAGE_OVERHEAD_BYTES);
    let written = rmp_serde::encode::write(&mut encoded, value);
    written.map(|()| Bytes::from(encoded)).map_err(|error| format!("cannot encode: {error}"))
}

/// The size of a message without its entries and commands. Most messages have neither.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

pub fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    rmp_serde::from_slice(bytes).map_err(|error| format!("cannot decode what a peer sent: {error}"))
}

/// Sends a request to a peer and decodes the response.
pub async fn ask(
    transport: &dyn RaftTransport,
    peer: &Peer,
    request: &Request,
    deadline: Duration,
) -> Result<Answer, TransportError> {
    let lost = |reason| TransportError::Lost { peer: peer.name.clone(), reason };
    let request = encode_sized(request, request.encoded_bytes()).map_err(lost)?;
    let answer = tokio::time::timeout(deadline, transport.call(peer, request, deadline)).await;
    let answer = answer.map_err(|_| lost(format!("no answer within {} ms", deadline.as_millis())))??;
    decode(&answer).map_err(lost)
}

/// The latest known address of each server. openraft learns of a new address through a membership change, for which
/// the leader may first need that server's acknowledgment.
#[derive(Clone, Default)]
pub struct AddressBook(Arc<Mutex<HashMap<ServerId, Peer>>>);

impl AddressBook {
    /// Records a server's latest address.
    pub fn note(&self, peer: Peer) {
        self.0.lock().insert(peer.id, peer);
    }

    fn find(&self, id: ServerId) -> Option<Peer> {
        self.0.lock().get(&id).cloned()
    }
}

/// openraft's network factory: creates a connection for each peer and purpose.
pub struct Network {
    pub transport: Arc<dyn RaftTransport>,
    pub addresses: AddressBook,
    /// This server is a witness, which has no state to send.
    pub of_witness: bool,
    /// The delay before retrying an unreachable peer.
    pub backoff_ms: u64,
    pub faults: StoreFaults,
    pub log_keys: Arc<LogKeys>,
    /// This server's log.
    pub log: LogStore,
    pub snapshots: SnapshotDir,
    pub ends: Ends,
    pub lost: LostEntries,
}

pub struct Connection {
    transport: Arc<dyn RaftTransport>,
    /// The peer as of when the connection was created.
    first: Peer,
    addresses: AddressBook,
    of_witness: bool,
    backoff_ms: u64,
    faults: StoreFaults,
    log_keys: Arc<LogKeys>,
    log: LogStore,
    snapshots: SnapshotDir,
    ends: Ends,
    lost: LostEntries,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: ServerId, node: &Peer) -> Connection {
        let peer = Peer { id: target, ..node.clone() };
        self.addresses.note(peer.clone());
        Connection {
            transport: self.transport.clone(),
            first: peer,
            addresses: self.addresses.clone(),
            of_witness: self.of_witness,
            backoff_ms: self.backoff_ms,
            faults: self.faults.clone(),
            log_keys: self.log_keys.clone(),
            log: self.log.clone(),
            snapshots: self.snapshots.clone(),
            ends: self.ends.clone(),
            lost: self.lost.clone(),
        }
    }
}

impl Connection {
    fn peer(&self) -> Peer {
        self.addresses.find(self.first.id).unwrap_or_else(|| self.first.clone())
    }

    async fn ask(&self, request: &Request, option: &RPCOption) -> Result<Answer, RPCError<TypeConfig>> {
        ask(&*self.transport, &self.peer(), request, option.hard_ttl()).await.map_err(rpc_error)
    }

    /// For votes: a response is useful until the candidate starts a new election, however late it is.
    async fn ask_with_long_timeout(
        &self,
        request: &Request,
        option: &RPCOption,
    ) -> Result<Answer, RPCError<TypeConfig>> {
        self.ask(request, &RPCOption::new(option.hard_ttl().max(RESPONSE_TIMEOUT))).await
    }

    /// Resends a heartbeat while it is unanswered, and returns the first response, because one may be lost or late.
    /// Raft dates it from the first request, so the leader's lease is never too long.
    async fn beat(&self, request: &Request, pause: Duration) -> Result<Answer, RPCError<TypeConfig>> {
        let peer = self.peer();
        let deadline = pause.max(self.transport.round_trip(&peer).unwrap_or_default()) * BEATS;
        let mut first = ask(&*self.transport, &peer, request, deadline).boxed();
        // Usually the response arrives in time, and no set of requests is needed.
        if let Ok(answer) = tokio::time::timeout(pause, &mut first).await {
            return answer.map_err(rpc_error);
        }
        let mut asked = FuturesUnordered::from_iter([first]);
        // This loop ends by the first request's deadline.
        loop {
            asked.push(ask(&*self.transport, &peer, request, deadline).boxed());
            if let Ok(Some(answer)) = tokio::time::timeout(pause, asked.next()).await {
                return answer.map_err(rpc_error);
            }
        }
    }

    /// Sends a heartbeat or entries.
    async fn append(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResponse, RPCError<TypeConfig>> {
        if rpc.entries.is_empty() {
            return match self.beat(&Request::Append(rpc), option.hard_ttl()).await? {
                Answer::Append(answer) => Ok(answer),
                _ => Err(self.unexpected()),
            };
        }
        if self.log.withholds(rpc.prev_log_id) {
            // openraft retains the log for any follower that is reading it, however slowly. An error makes it
            // reevaluate what the follower needs.
            let text = format!("{} is too far behind for the log, and needs a snapshot", self.first.name);
            return Err(RPCError::Network(NetworkError::from_string(text)));
        }
        // Send entries only once: a retry would add to the load of a slow disk.
        let option = RPCOption::new(option.hard_ttl().max(APPEND_TIMEOUT));
        match self.send_entries(rpc, &option).await? {
            Answer::Append(answer) => Ok(answer),
            _ => Err(self.unexpected()),
        }
    }

    /// Tells the peer that it has lost entries up to `last`. Raft must not send them again before the peer knows.
    async fn report_loss(&mut self, last: LogId) -> Result<(), RPCError<TypeConfig>> {
        self.ask_before(&Request::Lost(last)).await?;
        tracing::warn!(server = self.first.name, index = last.index, "a server has lost entries; sending them again");
        self.lost.forget(self.first.id);
        Ok(())
    }

    /// Sends entries. A witness gets them encrypted.
    async fn send_entries(
        &self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: &RPCOption,
    ) -> Result<Answer, RPCError<TypeConfig>> {
        let closed = if is_witness(self.first.id) { self.log_keys.close(&rpc) } else { None };
        self.ask(&Request::Append(closed.unwrap_or(rpc)), option).await
    }

    /// Sends a request that precedes a snapshot or a repair.
    async fn ask_before(&self, request: &Request) -> Result<Answer, RPCError<TypeConfig>> {
        let answer = ask(&*self.transport, &self.peer(), request, KEPT_TIMEOUT).await;
        // The peer may still be installing an earlier snapshot. Send nothing, and do not suspect the snapshot.
        answer.map_err(|error| RPCError::Unreachable(Unreachable::new(&error)))
    }

    /// How much of a snapshot the peer has already, in bytes.
    async fn kept(&self, meta: &SnapshotMeta) -> Result<u64, RPCError<TypeConfig>> {
        match self.ask_before(&Request::SnapshotKept(meta.clone())).await? {
            Answer::SnapshotKept(bytes) => Ok(bytes),
            _ => Ok(0),
        }
    }

    /// Whether the peer has space for this many more bytes of a snapshot.
    async fn has_room(&self, meta: &SnapshotMeta, bytes: u64) -> Result<bool, RPCError<TypeConfig>> {
        let last = log_index(meta.last_log_id).unwrap_or(0);
        let answer = self.ask_before(&Request::SnapshotRoom { last, bytes }).await?;
        Ok(!matches!(answer, Answer::SnapshotRoom(false)))
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot<CommittedLeaderId, Membership, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + Send,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let broken = |reason: String| StreamingError::Network(NetworkError::from_string(reason));
        if self.of_witness {
            return Err(broken(format!("{} needs a snapshot, but a witness has no state", self.first.name)));
        }
        let unreadable = |error: io::Error| broken(format!("cannot open the snapshot: {error}"));
        let (path, mut bytes, mut from) = (snapshot.snapshot.path, 0, 0);
        let body: SnapshotBody = if is_witness(self.first.id) {
            // A witness would discard the state.
            Box::new(tokio::io::empty())
        } else {
            let of = path.clone();
            let size = self.faults.blocking(move || std::fs::metadata(of)).await;
            bytes = size.map_err(io::Error::from).flatten().map_err(unreadable)?.len();
            from = self.kept(&snapshot.meta).await?.min(bytes);
            if from < bytes && !self.has_room(&snapshot.meta, bytes - from).await? {
                // Do not retain the log for it either, because this disk may fill up too.
                self.snapshots.note_lost(self.first.id);
                tokio::select! {
                    biased;
                    closed = cancel => return Err(StreamingError::Closed(closed)),
                    () = tokio::time::sleep(ROOM_PAUSE) => {}
                }
                let reason = format!("{} has no disk space for a snapshot", self.first.name);
                return Err(StreamingError::Unreachable(Unreachable::from_string(reason)));
            }
            self.faults.read(&path, from).await.map_err(unreadable)?
        };
        let header = encode(&SnapshotHeader { vote, meta: snapshot.meta, from }).map_err(broken)?;
        let peer = self.peer();
        let deadline = snapshot_timeout(bytes - from);
        let send = self.transport.send_snapshot(&peer, header, body, deadline);
        let answer = tokio::select! {
            biased;
            answer = tokio::time::timeout(deadline, send) => answer,
            closed = cancel => return Err(StreamingError::Closed(closed)),
        };
        let answer = answer.map_err(|_| broken(format!("sending a snapshot to {} took too long", self.first.name)))?;
        decode(&answer.map_err(|error| StreamingError::from(rpc_error(error)))?).map_err(broken)
    }

    fn unexpected(&self) -> RPCError<TypeConfig> {
        let text = format!("{} sent an unexpected response", self.first.name);
        RPCError::Network(NetworkError::from_string(text))
    }
}

fn rpc_error(error: TransportError) -> RPCError<TypeConfig> {
    match error {
        TransportError::Unreachable { .. } => RPCError::Unreachable(Unreachable::new(&error)),
        TransportError::Lost { .. } => RPCError::Network(NetworkError::new(&error)),
    }
}

/// The responses of a [`Connection`] to a stream of appends.
type Appended<'s> = BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>;

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = SnapshotFile;

    // Sequential, as in openraft. But a follower's response may tell the leader that entries are committed. The next
    // request must carry that, or a client that wrote through this follower waits for one more disk write.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<Appended<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let requests = stream::unfold((input, false), |(mut input, has_written)| async move {
            let turns = if has_written { ANSWER_TURNS } else { 0 };
            for _ in 0..turns {
                tokio::task::yield_now().await;
            }
            let request: AppendEntriesRequest<TypeConfig> = input.next().await?;
            let writes = !request.entries.is_empty();
            Some((request, (input, writes)))
        });
        stream_append_sequential(self, Box::pin(requests), option)
    }

    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let leader = rpc.vote;
        let prev = rpc.prev_log_id;
        let last = rpc.last_log_id();
        // Read before sending, because responses can overtake each other.
        let confirmed = self.lost.confirmed(self.first.id, leader);

        // A restarted leader announces no commit until a quorum has its whole log. A lagging follower would then apply
        // its backlog as one range, which openraft loads into memory.
        let committed = last.filter(|last| self.log.is_committed(leader, *last));
        rpc.leader_commit = rpc.leader_commit.max(committed);

        let answer = self.append(rpc, option).await?;
        match (&answer, last, confirmed) {
            (AppendResponse::Success, Some(last), _) => self.lost.confirm(self.first.id, leader, last),
            (AppendResponse::Conflict, _, Some(lost)) if prev <= confirmed => self.report_loss(lost).await?,
            _ => {}
        }
        answer
            .into_result(prev, last, |missing| self.ends.hint(self.first.id, leader, missing))
            .ok_or_else(|| self.unexpected())
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if self.lost.rules_out(rpc.last_log_id) {
            return Err(RPCError::Network(NetworkError::from_string(LACKS_ENTRIES)));
        }
        let candidate = rpc.vote;
        match self.ask_with_long_timeout(&Request::Vote(rpc.into()), &option).await? {
            Answer::Vote(answer) => {
                if let Some(last) = answer.last_log_id {
                    self.ends.note(self.first.id, candidate, last);
                }
                Ok(answer)
            }
            _ => Err(self.unexpected()),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if self.log.awaits_election() {
            return Err(RPCError::Network(NetworkError::from_string(ELECTION_RUNNING)));
        }
        // Ask anyway, because that prompts a witness with the lost entries to lead.
        let is_ruled_out = self.lost.rules_out(rpc.last_log_id);
        match self.ask_with_long_timeout(&Request::PreVote(rpc.into()), &option).await? {
            _ if is_ruled_out => Err(RPCError::Network(NetworkError::from_string(LACKS_ENTRIES))),
            Answer::Vote(answer) => Ok(answer),
            _ => Err(self.unexpected()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<CommittedLeaderId, Membership, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let (to, path) = (self.first.id, snapshot.snapshot.path.clone());
        self.snapshots.note_sent(to, log_index(snapshot.meta.last_log_id).unwrap_or(0));
        let sent = self.send_snapshot(vote, snapshot, cancel).await;
        if sent.is_err() {
            self.snapshots.note_lost(to);
        }
        let has_state = !self.of_witness && !is_witness(to);
        if has_state && matches!(sent, Err(StreamingError::Network(_))) {
            let snapshots = self.snapshots.clone();
            // An error means that the runtime is shutting down.
            let _ = self.faults.blocking(move || snapshots.doubt(&path)).await;
        }
        sent
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.ask_with_long_timeout(&Request::TransferLeader(request), &option).await? {
            Answer::TransferLeader(answer) => Ok(answer),
            _ => Err(self.unexpected()),
        }
    }

    // The delay is constant, so that a returning peer is found within one election timeout.
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(Duration::from_millis(self.backoff_ms))))
    }
}

/// Why a pre-vote is neither sent nor granted; see [`LogStore::awaits_election`].
pub const ELECTION_RUNNING: &str = "the previous election is still waiting for slow disks";

/// The number of intervals, or of round trips if they are longer, after which a heartbeat counts as lost. A later
/// response would be older than the leader's lease.
pub const BEATS: u32 = 3;
/// The minimum timeout for votes and transfers. On an overloaded machine, every response is later than Raft suggests.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to yield to Raft so that it processes a response before the next request is built.
const ANSWER_TURNS: usize = 2;
/// Timeout for a follower to write entries to disk.
pub const APPEND_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the queries that precede a snapshot.
pub const KEPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before retrying a follower that has no space for a snapshot.
const ROOM_PAUSE: Duration = Duration::from_secs(10);
/// A slower snapshot transfer is aborted, and later resumed where it stopped.
const SNAPSHOT_BYTES_PER_S_MIN: u64 = 256 * 1024;
/// Additional time for the follower to install a snapshot. Short, because a new server has no state until a lost
/// snapshot is resent.
const SNAPSHOT_TAKING: Duration = Duration::from_secs(5);

/// The timeout for sending this many bytes of a snapshot.
fn snapshot_timeout(bytes: u64) -> Duration {
    SNAPSHOT_TAKING + Duration::from_secs(bytes / SNAPSHOT_BYTES_PER_S_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records the destination addresses, and never responds.
    #[derive(Default)]
    struct Recorder(Mutex<Vec<String>>);

    #[async_trait]
    impl RaftTransport for Recorder {
        fn serve(&self, _: Arc<dyn RaftService>) {}
        fn stop(&self) {}
        async fn call(&self, peer: &Peer, _: Bytes, _: Duration) -> Result<Bytes, TransportError> {
            self.0.lock().push(peer.addr.clone());
            Err(TransportError::Unreachable { peer: peer.name.clone(), reason: "a test".to_owned() })
        }
        async fn send_snapshot(
            &self,
            peer: &Peer,
            header: Bytes,
            _: SnapshotBody,
            deadline: Duration,
        ) -> Result<Bytes, TransportError> {
            self.call(peer, header, deadline).await
        }
    }

    #[test]
    fn snapshot_resend_timeout_scales_with_size() {
        let seconds = |bytes| snapshot_timeout(bytes).as_secs();
        assert_eq!([0, 1 << 20, 1 << 30].map(seconds), [5, 9, 4_101]);
    }

    #[tokio::test]
    async fn a_connection_follows_its_server_to_another_address() {
        let recorder = Arc::new(Recorder::default());
        let addresses = AddressBook::default();
        let (transport, faults, of_witness) = (recorder.clone(), StoreFaults::default(), false);
        let (known, log_keys, ends) = (addresses.clone(), Arc::default(), Ends::default());
        let dir = tempfile::tempdir().unwrap();
        let log = LogStore::open(&dir.path().join("log"), faults.clone()).unwrap();
        let snapshots = SnapshotDir::open(&dir.path().join("snapshots"), faults.clone()).unwrap();
        let lost = LostEntries::default();
        let mut network = Network {
            transport,
            addresses: known,
            of_witness,
            backoff_ms: 1,
            faults,
            log_keys,
            log,
            snapshots,
            ends,
            lost,
        };
        let at = |addr: &str| Peer { id: 3, name: "s3".to_owned(), addr: addr.to_owned() };
        let mut connection = network.new_client(3, &at("old")).await;
        let vote = || VoteRequest::new(Vote::new(1, 1), None);
        let option = || RPCOption::new(Duration::from_secs(1));
        assert!(connection.vote(vote(), option()).await.is_err());
        addresses.note(at("new"));
        assert!(connection.vote(vote(), option()).await.is_err());
        assert_eq!(*recorder.0.lock(), ["old", "new"]);
    }
}
