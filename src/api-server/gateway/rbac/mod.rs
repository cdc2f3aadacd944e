//! Role-based access control. Every server keeps all roles and bindings in memory, from the first write, or the first
//! request by a user who is neither an administrator nor a node.
//!
//! ```text
//! four informers ──▶ index (pure) ──▶ authorize   each request
//!                                 └─▶ guard       writes to roles: prevents privilege escalation
//! ```
//! Roles grant nothing until they have synced: a request waits, and then gets 503. As in Kubernetes, a very recent
//! write may be missing, but a denied escalation is confirmed with a consistent read.

mod guard;
mod index;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use phalanx_api::{Status, rbac};
use phalanx_objects::{ApiObject, Informer, InformerEvent, InformerOptions, ListOptions, Registry, Synced};

pub use guard::{RoleGuard, Trusted};
pub use index::Index;

/// How long a request waits for the roles to sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// All kinds of this group.
const KINDS: [&str; 4] = ["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"];

/// The roles of a cluster.
#[derive(Default)]
pub struct Roles {
    /// Cancelled by the first request that needs roles.
    wanted: CancellationToken,
    /// `None` until [`Roles::follow`] has read them all, and while it is not running.
    current: watch::Sender<Option<Arc<RwLock<Index>>>>,
}

impl Roles {
    /// # Errors
    /// 503 if the roles have not synced yet.
    pub async fn known(&self) -> Result<Arc<RwLock<Index>>, Status> {
        if let Some(index) = self.now() {
            return Ok(index);
        }
        let mut current = self.current.subscribe();
        let known = async { current.wait_for(Option::is_some).await.ok()?.clone() };
        let known = tokio::time::timeout(SYNC_TIMEOUT, known).await.ok().flatten();
        known.ok_or_else(|| Status::service_unavailable("the roles of the cluster are not known yet", 1))
    }

    /// Like [`Roles::known`], but does not wait.
    pub fn now(&self) -> Option<Arc<RwLock<Index>>> {
        let index = self.current.borrow().clone();
        if index.is_none() {
            self.wanted.cancel();
        }
        index
    }

    /// Keeps the index up to date once a request has needed it. Returns if an informer ends.
    pub async fn follow(&self, registry: &Registry) {
        self.wanted.cancelled().await;
        let (index, synced) = (Arc::<RwLock<Index>>::default(), Synced::of(KINDS.len() as u32));
        let publish = async {
            synced.wait().await;
            let _withdraw = Withdraw(self);
            self.current.send_replace(Some(Arc::clone(&index)));
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = follow_kind::<ClusterRole>(registry, &index, &synced, 0) => {}
            () = follow_kind::<ClusterRoleBinding>(registry, &index, &synced, 1) => {}
            () = follow_kind::<Role>(registry, &index, &synced, 2) => {}
            () = follow_kind::<RoleBinding>(registry, &index, &synced, 3) => {}
            () = publish => {}
        }
    }
}

/// Withdraws an index that is no longer updated: it could grant permissions that have been revoked.
struct Withdraw<'a>(&'a Roles);

impl Drop for Withdraw<'_> {
    fn drop(&mut self) {
        self.0.current.send_replace(None);
    }
}

async fn follow_kind<K: ApiObject>(registry: &Registry, index: &RwLock<Index>, synced: &Synced, feed: u32) {
    let (_informer, mut events) = Informer::<K>::start(registry, InformerOptions::default());
    let object = |object: &K| serde_json::to_value(object).unwrap_or_default();
    while let Some(event) = events.recv().await {
        match event {
            InformerEvent::Applied { new, .. } => index.write().applied(&object(&new)),
            InformerEvent::Deleted(old) => index.write().deleted(&object(&old)),
            InformerEvent::Resynced => synced.mark(feed),
        }
    }
}

/// Reads the current roles with a linearizable read.
///
/// # Errors
/// When the store cannot be read.
async fn newest(registry: &Registry) -> Result<Index, Status> {
    let mut index = Index::default();
    for kind in KINDS {
        let kind = registry.kinds().by_kind(rbac::GROUP, "v1", kind).cloned().ok_or_else(Status::unknown_resource)?;
        for object in registry.list(&kind, None, &ListOptions::default()).await?.items {
            index.applied(&object);
        }
    }
    Ok(index)
}
