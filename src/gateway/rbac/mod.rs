//! What users may by roles (RBAC): all roles and bindings in memory on every server, followed from when somebody first writes, or a user asks who is
//! neither an administrator nor a node.
//!
//! ```text
//! four informers ──▶ index (pure) ──▶ authorize   each request
//!                                 └─▶ guard       what is written: nobody gives rights that they do not have
//! ```
//! Until the roles have been read once nobody has any rights by them: whoever asks waits, and is told to come back. What was written a moment
//! ago may be missing, as in Kubernetes; a refusal to give rights goes by the newest state.

mod guard;
mod index;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use parking_lot::RwLock;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;

use phalanx_api::{Status, rbac};
use phalanx_controllers::watches::Synced;
use phalanx_objects::{ApiObject, Informer, InformerEvent, InformerOptions, ListOptions, Registry};

pub use guard::{RoleGuard, Trusted};
pub use index::Index;

/// How long who asks waits until the roles are known.
const KNOWN_WITHIN: Duration = Duration::from_secs(10);
/// All kinds of this group.
const KINDS: [&str; 4] = ["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"];

/// The roles of a cluster.
#[derive(Default)]
pub struct Roles(OnceCell<Followed>);

struct Followed {
    index: Arc<RwLock<Index>>,
    synced: Arc<Synced>,
    /// Ends with it.
    tasks: JoinSet<()>,
}

impl Roles {
    /// # Errors
    /// 503 as long as they have not been read.
    pub async fn known(&self, registry: &Registry) -> Result<&Arc<RwLock<Index>>, Status> {
        let followed = self.0.get_or_init(|| std::future::ready(Followed::start(registry))).await;
        let synced = tokio::time::timeout(KNOWN_WITHIN, followed.synced.wait()).await;
        synced.map_err(|_| Status::service_unavailable("the roles of the cluster are not known yet", 1))?;
        Ok(&followed.index)
    }

    /// The same for who does not depend on them and must not wait.
    pub async fn now(&self, registry: &Registry) -> Option<&Arc<RwLock<Index>>> {
        let followed = self.0.get_or_init(|| std::future::ready(Followed::start(registry))).await;
        followed.synced.wait().now_or_never().map(|()| &followed.index)
    }
}

impl Followed {
    fn start(registry: &Registry) -> Followed {
        let mut followed =
            Followed { index: Arc::default(), synced: Arc::new(Synced::of(KINDS.len() as u32)), tasks: JoinSet::new() };
        followed.follow::<ClusterRole>(registry, 0);
        followed.follow::<ClusterRoleBinding>(registry, 1);
        followed.follow::<Role>(registry, 2);
        followed.follow::<RoleBinding>(registry, 3);
        followed
    }

    fn follow<K: ApiObject>(&mut self, registry: &Registry, feed: u32) {
        let (informer, mut events) = Informer::<K>::start(registry, InformerOptions::default());
        let (index, synced) = (Arc::clone(&self.index), Arc::clone(&self.synced));
        self.tasks.spawn(async move {
            // It goes on for as long as this holds it.
            let _informer = informer;
            let object = |object: &K| serde_json::to_value(object).unwrap_or_default();
            while let Some(event) = events.recv().await {
                match event {
                    InformerEvent::Applied { new, .. } => index.write().applied(&object(&new)),
                    InformerEvent::Deleted(old) => index.write().deleted(&object(&old)),
                    InformerEvent::Resynced => synced.mark(feed),
                }
            }
        });
    }
}

/// The roles as they are at this moment, by a majority's word.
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
