//! Stores the deadline of each fenced pod where its shims and the next agent can read it.
//!
//! Each fenced pod has a file on a tmpfs: a link to the node's lease, its own deadline, or "forever" once its fence is
//! lifted. Without a tmpfs there are no files, and fenced containers end with their agent. Must never decide that a
//! lease is renewed.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::volumes::{Volumes, memory};
use phalanx_pods::failover::Fencing;
use phalanx_runtime::shim::bound::{Deadline, LeaseFile};

/// The name of the node's lease, and of each pod's.
const FILE: &str = "lease";

/// The leases of one agent's pods.
pub(crate) struct PodLeases {
    root: PathBuf,
    volumes: Arc<Volumes>,
    pub node: Arc<LeaseFile>,
    /// The deadlines of pods that have their own lease, by UID.
    own: Mutex<BTreeMap<String, Deadline>>,
}

impl PodLeases {
    /// Takes over the node's lease from the previous agent of this directory, if that is still held.
    pub fn new(root: PathBuf, volumes: Arc<Volumes>) -> Self {
        let node = Arc::new(LeaseFile::inherited(memory::directory(&root).join(FILE)));
        Self { root, volumes, node, own: Mutex::default() }
    }

    /// Returns the lease file for a new container of a pod.
    ///
    /// # Errors
    /// The lease has expired, or its file cannot be written.
    pub fn bind(&self, uid: &str, fencing: Fencing) -> io::Result<Option<PathBuf>> {
        match fencing {
            Fencing::Off => Ok(None),
            Fencing::NodeLease => {
                let place = || Ok(memory::in_memory(&self.root)?.map(|dir| dir.join(FILE)));
                let Some((node, own)) = self.node.open(place)?.zip(self.make_place(uid)?) else { return Ok(None) };
                match std::os::unix::fs::symlink(node, &own) {
                    Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
                    _ => Ok(Some(own)),
                }
            }
            Fencing::Lease(_) if self.left(uid).is_zero() => Err(io::Error::other("the pod's lease has ended")),
            Fencing::Lease(_) => self.make_place(uid),
        }
    }

    /// The remaining time of a pod's own lease.
    pub fn left(&self, uid: &str) -> Duration {
        let mut own = self.own.lock();
        own.entry(uid.to_owned()).or_insert_with(|| Deadline::read(&self.place(uid)).unwrap_or_default()).left()
    }

    /// Lets a pod run until `until`, regardless of the node's lease.
    pub fn extend(&self, uid: &str, until: Deadline) {
        let written = self.make_place(uid).and_then(|place| place.map_or(Ok(()), |place| until.write(&place)));
        match written {
            Ok(()) => drop(self.own.lock().insert(uid.to_owned(), until)),
            Err(error) => tracing::warn!(uid, %error, "cannot extend the lease of a pod"),
        }
    }

    /// Forgets a removed pod. Its file is removed with its volumes.
    pub fn forget(&self, uid: &str) {
        self.own.lock().remove(uid);
    }

    fn make_place(&self, uid: &str) -> io::Result<Option<PathBuf>> {
        if memory::in_memory(&self.root)?.is_none() {
            return Ok(None);
        }
        self.volumes.make_private(uid).map_err(io::Error::other)?;
        Ok(Some(self.place(uid)))
    }

    fn place(&self, uid: &str) -> PathBuf {
        memory::directory(&self.root).join(Path::new(uid).join(format!(".{FILE}")))
    }
}
