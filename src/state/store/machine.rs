//! openraft's state machine: feeds committed entries to the [`Replica`] and makes and installs its snapshots.
//!
//! The state is in memory, and the disk holds snapshots and the log after them. At startup, openraft installs the
//! newest snapshot and replays the log. A witness tracks only the applied position and the membership.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::watch;

use super::interval;
use super::log::LogStore;
use super::packed::Packed;
use super::snapshot::{KEY_OVERHEAD_BYTES, SnapshotDir, SnapshotFile};
use super::state::{Command, Response};
use super::types::{CommittedLeaderId, LogId, Membership, SnapshotMeta, StoredMembership, TypeConfig, log_index};
use super::watch::{Copying, Replica};

pub struct Machine {
    /// A witness keeps no state, so `replica` stays empty.
    pub is_witness: bool,
    pub replica: Arc<Replica>,
    pub snapshots: SnapshotDir,
    /// Made read-only if a snapshot cannot be installed.
    pub log: LogStore,
    pub last_applied: Option<LogId>,
    pub membership: StoredMembership,
    /// The index of the last applied entry, for reads that wait for it.
    pub applied: watch::Sender<u64>,
}

pub struct Builder {
    is_witness: bool,
    meta: SnapshotMeta,
    copy: Option<Copying>,
    snapshots: SnapshotDir,
}

type RaftSnapshot = Snapshot<CommittedLeaderId, Membership, SnapshotFile>;

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        let Some(copy) = self.copy.take() else {
            return Err(io::Error::other("this snapshot was already built"));
        };
        let (snapshots, meta, is_witness) = (self.snapshots.clone(), self.meta.clone(), self.is_witness);
        let write = move || {
            if is_witness {
                return snapshots.write_position(meta);
            }
            let image = copy.finish().ok_or_else(|| io::Error::other("the state was replaced by a newer one"))?;
            snapshots.write(meta, &image)
        };
        let written = blocking(&self.snapshots, write).await;
        let file = written.unwrap_or_else(|error| {
            // Not fatal, because the log has everything. Raft keeps the previous snapshot, and requests another after
            // the same number of entries.
            tracing::warn!(%error, "cannot write a snapshot; the log grows until one succeeds");
            let nothing = SnapshotMeta { last_log_id: None, last_membership: StoredMembership::default() };
            self.snapshots.current().unwrap_or(SnapshotFile { meta: nothing, path: PathBuf::new() })
        });
        Ok(Snapshot { meta: file.meta.clone(), snapshot: file })
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let response = match &entry.payload {
                EntryPayload::Blank => Response::Nothing,
                EntryPayload::Normal(_) if self.is_witness => Response::Nothing,
                EntryPayload::Normal(Command::Closed { by, .. }) => {
                    // Other servers apply this entry, so skipping it would make the states diverge.
                    return Err(io::Error::other(format!("the log has an entry that is encrypted with the key {by}")));
                }
                EntryPayload::Normal(command) => self.replica.apply(command),
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                    Response::Nothing
                }
            };
            self.last_applied = Some(entry.log_id);
            // Publish before responding, so that the client can read its own write here.
            self.applied.send_replace(entry.log_id.index);
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        let (stored, bytes) = {
            let state = self.replica.state();
            (state.bytes(), state.bytes() + state.keys() * KEY_OVERHEAD_BYTES)
        };
        if interval::is_worthwhile(stored, self.log.grown_bytes()) {
            self.snapshots.need();
        }
        if !force && !self.snapshots.is_needed() {
            return None;
        }

        let snapshots = self.snapshots.clone();
        if !force && !blocking(&self.snapshots, move || Ok(snapshots.has_room(bytes))).await.unwrap_or(true) {
            tracing::warn!(bytes, "no disk space for a snapshot; the log grows until space is freed");
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let meta = SnapshotMeta { last_log_id: self.last_applied, last_membership: self.membership.clone() };
        self.log.reset_growth();

        // The copy is incremental, so applying entries waits only briefly, however large the state is.
        let copy = Some(self.replica.begin_copy());
        Builder { is_witness: self.is_witness, meta, copy, snapshots: self.snapshots.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, file: SnapshotFile) -> io::Result<()> {
        let (snapshots, wanted, is_witness) = (self.snapshots.clone(), meta.clone(), self.is_witness);
        let replica = self.replica.clone();
        let installed = blocking(&self.snapshots, move || {
            if is_witness {
                let is_known = snapshots.current().is_some_and(|current| current.meta == wanted);
                return if is_known { Ok(None) } else { snapshots.write_position(wanted).map(|_| None) };
            }
            let received = snapshots.current().is_none_or(|current| current.path != file.path);
            let known = |kv: &Packed| replica.state().same(kv);
            let (found, image) =
                if received { snapshots.adopt(&file.path, known)? } else { snapshots.load(&file.path)? };
            if found != wanted {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the snapshot is not the one announced"));
            }
            Ok(Some(image))
        });
        let image = installed.await.inspect_err(|error| self.log.fail("installing a snapshot", error))?;
        if let Some(image) = image {
            self.replica.install(image);
        }
        self.last_applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.applied.send_replace(log_index(meta.last_log_id).unwrap_or(0));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        Ok(self.snapshots.current().map(|file| Snapshot { meta: file.meta.clone(), snapshot: file }))
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // Raft would notice the end of this task only with the next entry, and report it as a storage error.
        if std::thread::panicking() {
            self.replica.abandon();
        }
    }
}

async fn blocking<T: Send + 'static>(
    snapshots: &SnapshotDir,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    snapshots.faults.blocking(work).await.map_err(|_| io::Error::other("the runtime is shutting down"))?
}
