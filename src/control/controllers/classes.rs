//! Lets [`classify`](crate::pods::class::classify) read the controllers' caches.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, ReplicationController};

use crate::pods::class::Objects;
use crate::watches::Watches;

impl Watches {
    /// Waits until the caches that decide a pod's class are complete.
    pub(crate) async fn classes_synced(&self) {
        self.replica_sets.informer().synced().await;
        self.replication_controllers.informer().synced().await;
        self.deployments.informer().synced().await;
        self.claims.informer().synced().await;
        self.autoscalers.informer().synced().await;
    }
}

impl Objects for Watches {
    fn replica_set(&self, namespace: &str, name: &str) -> Option<Arc<ReplicaSet>> {
        self.replica_sets.informer().get(&format!("{namespace}/{name}"))
    }

    fn replication_controller(&self, namespace: &str, name: &str) -> Option<Arc<ReplicationController>> {
        self.replication_controllers.informer().get(&format!("{namespace}/{name}"))
    }

    fn deployment(&self, namespace: &str, name: &str) -> Option<Arc<Deployment>> {
        self.deployments.informer().get(&format!("{namespace}/{name}"))
    }

    fn claim(&self, namespace: &str, name: &str) -> Option<Arc<PersistentVolumeClaim>> {
        self.claims.informer().get(&format!("{namespace}/{name}"))
    }

    fn has_autoscaler(&self, namespace: &str, matches: &dyn Fn(&HorizontalPodAutoscaler) -> bool) -> bool {
        self.autoscalers.informer().any(&format!("{namespace}/"), matches)
    }
}
