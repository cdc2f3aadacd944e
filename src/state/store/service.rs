//! Handles requests from peers: Raft's own, and those that are forwarded to the leader.

use std::sync::{Arc, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use openraft::storage::Snapshot;
use phalanx_sys::errors::in_one_line;
use tokio::time::{Instant, timeout};

use super::lost_entries::LACKS_ENTRIES;
use super::network::{
    Answer, ELECTION_RUNNING, HAS_ALL, KEPT_TIMEOUT, Proposed, RaftService, Request, SnapshotBody, SnapshotHeader,
    decode, encode,
};
use super::raft::Inner;
use super::snapshot::SnapshotFile;
use super::state::Response;
use super::wire::AppendResponse;

const SILENT: &str = "this server has just started, and cannot vote yet";

/// Does not keep the server alive, because a transport may hold this for longer.
pub struct Service {
    pub inner: Weak<Inner>,
}

impl Service {
    fn inner(&self) -> Result<Arc<Inner>, String> {
        self.inner.upgrade().ok_or_else(|| "the store has stopped".to_owned())
    }
}

#[async_trait]
impl RaftService for Service {
    fn is_member(&self, name: &str) -> bool {
        self.inner.upgrade().is_some_and(|inner| inner.is_member(name))
    }

    /// A witness may vote and replicate its log. It may not forward requests to the leader or send a snapshot.
    fn objection(&self, name: &str, request: Option<&Bytes>) -> Option<String> {
        if !self.inner.upgrade()?.has_witness(name) {
            return None;
        }
        let is_for_servers = |request: &Bytes| decode::<Request>(request).is_ok_and(|asked| asked.refused().is_some());
        request
            .is_none_or(is_for_servers)
            .then(|| format!("{name} is a witness, and only servers may make this request"))
    }

    async fn call(&self, request: Bytes) -> Result<Bytes, String> {
        let inner = self.inner()?;
        let request: Request = decode(&request)?;
        if let Some(refused) = request.refused().filter(|_| inner.is_witness()) {
            return encode(&refused);
        }
        let came = Instant::now();
        let leader = if let Request::Append(rpc) = &request { Some(rpc.vote) } else { None };
        if leader.is_some() {
            *inner.last_word.lock() = Some(came);
        }
        let answer = match request {
            Request::Append(rpc) if rpc.entries.is_empty() => {
                Answer::Append(inner.heard(rpc).await.map_err(|e| in_one_line(&e))?.into())
            }
            Request::Append(mut rpc) => {
                if !inner.is_witness() {
                    inner.log_keys.open(&mut rpc.entries, inner.last_applied())?;
                }
                Answer::Append(inner.raft.append_entries(rpc).await.map_err(|e| in_one_line(&e))?.into())
            }
            // An election that the leader itself requested cannot violate its lease.
            Request::Vote(rpc) if !rpc.leadership_transfer && !inner.has_vote() => return Err(SILENT.to_owned()),
            Request::PreVote(_) if !inner.has_vote() => return Err(SILENT.to_owned()),
            Request::Vote(rpc) | Request::PreVote(rpc) if inner.lost.rules_out(rpc.last_log_id) => {
                return Err(LACKS_ENTRIES.to_owned());
            }
            Request::Vote(rpc) => {
                let current = match rpc.leadership_transfer {
                    true => inner.raft.with_raft_state(|state| *state.vote_ref()).await.ok(),
                    false => None,
                };
                Answer::Vote(inner.raft.vote(rpc.into_request(current)).await.map_err(|e| in_one_line(&e))?)
            }
            Request::PreVote(rpc) => {
                let has = rpc.last_log_id;
                let answer = inner.raft.pre_vote(rpc.into_request(None)).await.map_err(|e| in_one_line(&e))?;
                // Checked afterward, because Raft may have cast a vote while this request was queued.
                if answer.vote_granted && inner.log.awaits_election() {
                    return Err(ELECTION_RUNNING.to_owned());
                }
                inner.heed(has, &answer);
                Answer::Vote(answer)
            }
            Request::TransferLeader(request) => {
                inner.expect_election(*request.from_leader());
                inner.inherit(&request);
                Answer::TransferLeader(inner.raft.handle_transfer_leader(request).await.map_err(|e| in_one_line(&e))?)
            }
            Request::Propose(command) => {
                let proposed = inner.propose_here(command, None).await;
                Answer::Proposed(proposed.map(|proposed| match proposed.response {
                    Response::Txns(_) => Proposed { response: Response::Nothing, ..proposed },
                    _ => proposed,
                }))
            }
            Request::ReadIndex => Answer::ReadIndex(inner.read_index_here().await),
            Request::Admin(admin) => Answer::Admin(inner.admin_here(admin).await),
            Request::SnapshotKept(meta) => {
                // Wait for a running installation, so that a sender that lost the response learns the outcome.
                let taken = timeout(KEPT_TIMEOUT, inner.snapshots.taking.lock()).await.map(drop);
                taken.map_err(|_| "a snapshot is still being installed".to_owned())?;
                let snapshots = inner.snapshots.clone();
                let kept = match inner.has_applied(&meta) {
                    true => Ok(HAS_ALL),
                    false => inner.snapshots.faults.blocking(move || snapshots.kept(&meta)).await,
                };
                Answer::SnapshotKept(kept.map_err(|error| error.to_string())?)
            }
            Request::SnapshotRoom { last, bytes } => {
                let snapshots = inner.snapshots.clone();
                let takes = inner.snapshots.faults.blocking(move || snapshots.takes(last, bytes)).await;
                Answer::SnapshotRoom(takes.map_err(|error| error.to_string())?)
            }
            Request::Fitness => Answer::Fitness(inner.fitness_now().await),
            Request::IsNear => Answer::IsNear(inner.is_near_quorum().await),
            Request::Lost(last) => {
                inner.lost.lose(last);
                Answer::Lost
            }
        };
        if let (Some(leader), Answer::Append(AppendResponse::Success)) = (leader, &answer) {
            inner.note_followed(leader, came);
        }
        encode(&answer)
    }

    async fn snapshot(&self, header: Bytes, mut body: SnapshotBody) -> Result<Bytes, String> {
        let inner = self.inner()?;
        let SnapshotHeader { vote, meta, from } = decode(&header)?;
        let (path, faults) = (inner.snapshots.temporary(), &inner.snapshots.faults);
        // A witness needs only the position, which is in the header. A server that has everything just reports that.
        let is_needed = !inner.is_witness() && !inner.has_applied(&meta);
        let came = match is_needed {
            false => tokio::io::copy(&mut body, &mut tokio::io::sink()).await.map(drop),
            // The received part is kept, and the next attempt resumes from there.
            true => faults.receive(&inner.snapshots.part(&meta), from, &mut body, &path).await,
        };
        let failed = |error: std::io::Error| {
            inner.snapshots.note_failed(&error);
            format!("cannot receive a snapshot: {error}")
        };
        came.map_err(failed)?;
        let _taking = inner.snapshots.taking.lock().await;
        let received = async {
            if !is_needed {
                return Ok(());
            }
            // Verify it first, because Raft stops if a snapshot differs from its announcement.
            let (snapshots, whole) = (inner.snapshots.clone(), path.clone());
            let found = faults.blocking(move || snapshots.secure(&whole)).await??;
            match found == meta {
                true => Ok(()),
                false => Err(std::io::Error::other("it is not the one that was announced")),
            }
        };
        let installed = match received.await {
            Ok(()) => {
                let file = SnapshotFile { meta: meta.clone(), path: path.clone() };
                let installed = inner.raft.install_full_snapshot(vote, Snapshot { meta, snapshot: file }).await;
                installed.map_err(|error| in_one_line(&error))
            }
            Err(error) => Err(failed(error)),
        };
        // The file remains if it was incomplete, or older than this server's state.
        let _ = faults.blocking(move || std::fs::remove_file(path)).await;
        encode(&installed?)
    }
}
