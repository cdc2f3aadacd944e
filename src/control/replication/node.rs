//! The copies on one node. Each volume has a loop of its own, so that a hanging disk delays no other.
//!
//! A node without copies does nothing, and does not load the kernel's module until the leader asks for a site.

mod attempts;
mod client;
mod steps;
#[cfg(test)]
mod tests;
mod volume;

use std::any::Any;
use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::PersistentVolume;
use parking_lot::Mutex;
use phalanx_transport::{Peer, Transport};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use self::client::Client;
use self::volume::Volume;
pub use crate::driver::DriverError;
use crate::driver::file::{self, CopyFile};
use crate::driver::file_system::FileSystem;
use crate::driver::{blocking, drbd};
use crate::protocol::{Inquire, Offer, PATH, Recall, Wake};

/// How long a machine that shuts down has for handovers, and then for a clean unmount.
const HANDOVER_WITHIN: Duration = Duration::from_secs(10);
const UNMOUNT_WITHIN: Duration = Duration::from_secs(5);
/// Its peers are frozen until they have recorded its leaving, and it may be a server that they need for that.
const PEERS_RECORD_WITHIN: Duration = Duration::from_secs(1);
const LIST_RETRY: Duration = Duration::from_secs(5);

/// What the copies need from their node.
#[async_trait]
pub trait Machine: Send + Sync + 'static {
    fn servers(&self) -> Vec<String>;

    /// The directory of the node's volumes.
    fn directory(&self) -> Option<PathBuf>;

    /// The space that can be taken there without evicting pods. It blocks.
    fn free_bytes(&self, directory: &Path) -> io::Result<u64>;

    /// Makes sure that the node has the first address of its pod range, and that no pod reaches the ports there.
    async fn guard_ports(&self) -> io::Result<()>;

    /// Whether a pod on this node may still use a claim.
    fn is_used(&self, namespace: &str, claim: &str) -> bool;

    /// Kills all processes that use a claim, without waiting for their end. None starts until the result is dropped.
    async fn kill_users(&self, namespace: &str, claim: &str) -> io::Result<Box<dyn Any + Send>>;

    /// Lets the pods that wait for a claim try again.
    fn mounted(&self, namespace: &str, claim: &str);

    /// Keeps the data of a deleted claim, whose volume is still mounted. It blocks.
    fn keep_deleted(&self, volume: &PersistentVolume) -> io::Result<()>;
}

/// The copies on this node. Clones share them.
#[derive(Clone)]
pub struct Copies(Arc<Shared>);

struct Shared {
    name: String,
    machine: Arc<dyn Machine>,
    client: Client,
    /// The volumes that have or need a loop, each with the signal that its record has changed.
    wakes: Mutex<HashMap<String, Arc<Notify>>>,
    /// Notified when a volume is added to `wakes`.
    added: Notify,
    is_stopping: watch::Sender<bool>,
    /// The number of loops that have work to do before the machine may shut down.
    working: watch::Sender<usize>,
}

impl Copies {
    /// Registers the handlers for the leader's requests.
    pub fn new(name: String, transport: Transport, machine: Arc<dyn Machine>) -> Self {
        let copies = Self(Arc::new(Shared {
            name,
            machine,
            client: Client::new(transport.clone()),
            wakes: Mutex::default(),
            added: Notify::new(),
            is_stopping: watch::Sender::new(false),
            working: watch::Sender::new(0),
        }));

        // Weak, because the copies hold the transport, which holds the handlers.
        let shared = Arc::downgrade(&copies.0);
        let for_server = move |peer: Peer| {
            let shared = shared.upgrade().ok_or("the node is stopping")?;
            let is_server = shared.machine.servers().iter().any(|server| *server == *peer.node);
            is_server.then_some(shared).ok_or("only servers may ask about replicated volumes")
        };

        let admit = for_server.clone();
        transport.serve(PATH, move |peer, Wake(volume)| {
            let woken = admit(peer).map(|shared| shared.wake(volume));
            async move { Ok(woken?) }
        });
        let admit = for_server.clone();
        transport.serve(PATH, move |peer, Inquire| {
            let shared = admit(peer);
            async move { Ok(shared?.offer().await.map_err(|error| error.to_string())) }
        });
        transport.serve(PATH, move |peer, recall: Recall| {
            let shared = for_server(peer);
            async move {
                let directory = shared?.directory().map_err(|error| error.to_string())?;
                CopyFile::new(&directory, &recall.volume, &recall.copy).lead().await.map_err(|error| error.to_string())
            }
        });
        copies
    }

    /// Never returns. Dropping the future leaves all devices running.
    pub async fn run(self) {
        let shared = self.0;
        let Ok(directory) = shared.directory() else { return std::future::pending().await };
        loop {
            let listed = directory.clone();
            match blocking(move || file::list(&listed)).await {
                Ok(files) => break files.into_iter().for_each(|file| shared.wake(file.volume)),
                Err(error) => tracing::warn!(%error, "cannot list the copies of replicated volumes"),
            }
            sleep(LIST_RETRY).await;
        }

        let mut running: Vec<String> = Vec::new();
        let mut loops = FuturesUnordered::new();
        loop {
            let wakes = shared.wakes.lock().clone();
            for (name, wake) in wakes {
                if !running.contains(&name) {
                    running.push(name.clone());
                    loops.push(Box::pin(Volume::new(shared.clone(), directory.clone(), name, wake).run()));
                }
            }

            tokio::select! {
                () = shared.added.notified() => {}
                Some(name) = loops.next() => {
                    running.retain(|other| *other != name);
                    shared.wakes.lock().remove(&name);
                }
            }
        }
    }

    /// Hands over what it can, and releases the rest. Call it when the machine shuts down and its pods have stopped.
    pub async fn stop(&self) {
        let shared = &self.0;
        shared.is_stopping.send_replace(true);
        let has_copies = !shared.wakes.lock().is_empty();

        // Whatever is left then is released without the record.
        let _ = timeout(HANDOVER_WITHIN, shared.working.subscribe().wait_for(|working| *working == 0)).await;
        if has_copies {
            sleep(PEERS_RECORD_WITHIN).await;
        }
        if let Some(directory) = shared.machine.directory()
            && let Err(error) = release_all(&directory).await
        {
            tracing::warn!(%error, "cannot release a replicated volume");
        }
    }
}

impl Shared {
    fn wake(&self, volume: String) {
        self.wakes.lock().entry(volume).or_default().notify_one();
        self.added.notify_one();
    }

    async fn offer(&self) -> Result<Offer, DriverError> {
        self.machine.guard_ports().await.map_err(DriverError::Machine)?;
        drbd::prepare().await?;

        let slots = drbd::resources().await?.iter().filter_map(|resource| resource.slot).collect();
        Ok(Offer { free_bytes: self.free_bytes().await?, slots })
    }

    async fn free_bytes(&self) -> Result<u64, DriverError> {
        let directory = self.directory()?;
        let machine = self.machine.clone();
        blocking(move || {
            let free = std::fs::create_dir_all(&directory).and_then(|()| machine.free_bytes(&directory));
            free.map_err(DriverError::at(&directory))
        })
        .await
    }

    fn directory(&self) -> Result<PathBuf, DriverError> {
        let missing = || DriverError::Machine(io::Error::other("the node has no directory for volumes"));
        self.machine.directory().ok_or_else(missing)
    }
}

/// Unmounts and detaches the copies whose files are in a directory, and keeps the files. No pod may use them any more.
///
/// # Errors
/// One of them is still in use.
pub async fn release_all(directory: &Path) -> Result<(), DriverError> {
    let files = file::list(directory)?;
    if files.is_empty() {
        return Ok(());
    }

    let resources = drbd::resources().await?;
    let release = async |file: &CopyFile| {
        let own = resources.iter().find(|resource| resource.volume == file.volume && resource.copy == file.id);
        let Some(resource) = own else { return Ok(()) };

        // If this fails, the file system is left as after a power cut.
        let _ = timeout(UNMOUNT_WITHIN, FileSystem::of(&file.volume).unmount()).await;
        resource.disconnect().await?;
        steps::release(resource, file).await
    };
    join_all(files.iter().map(release)).await.into_iter().collect()
}
