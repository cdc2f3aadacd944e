//! Deallocates ResourceClaims whose pods have ended, and deletes the claims that were generated for such pods.

use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference};
use parking_lot::Mutex;

use super::core;
use crate::index::Index;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::watches::{Synced, Watches, feed};
use crate::writer::Writer;
use phalanx_api::Status;
use phalanx_objects::{DeleteOptions, InformerEvent};
use phalanx_pods::devices::device_claims;

/// The ResourceClaim controller.
pub struct DeviceClaims {
    writer: Writer,
    watches: Watches,
    claims: Mutex<Index<ResourceClaim>>,
    synced: Synced,
}

impl DeviceClaims {
    pub fn new(writer: Writer, watches: Watches) -> DeviceClaims {
        DeviceClaims { writer, watches, claims: Mutex::default(), synced: Synced::of(1) }
    }

    fn on_claim(&self, event: &InformerEvent<ResourceClaim>, keys: &mut Vec<Key>) {
        if self.claims.lock().follow(event, keys) {
            self.synced.mark(0);
        }
    }

    /// A pod matters to its claims when it ends.
    fn on_pod(event: &InformerEvent<Pod>, keys: &mut Vec<Key>) {
        let pod = match event {
            InformerEvent::Applied { new, .. } if core::is_done(new) => new,
            InformerEvent::Deleted(old) => old,
            InformerEvent::Applied { .. } | InformerEvent::Resynced => return,
        };
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let named = device_claims(pod).filter_map(|(_, claim)| claim);
        keys.extend(named.map(|claim| Key::from(format!("{namespace}/{claim}"))));
    }

    /// Whether a pod exists that uses the claim, or will. Reads the store, because a new pod may not be cached yet and
    /// would lose its devices.
    async fn is_used(&self, namespace: Option<&str>, name: &str, uid: &str) -> Result<bool, Status> {
        match self.writer.registry().api::<Pod>().get(namespace, name).await {
            Ok(pod) => Ok(pod.metadata.uid.as_deref() == Some(uid) && !core::is_done(&pod)),
            Err(status) if status.http_code() == 404 => Ok(false),
            Err(status) => Err(status),
        }
    }

    async fn users(&self, claim: &ResourceClaim) -> Result<Vec<ResourceClaimConsumerReference>, Status> {
        let reserved = claim.status.as_ref().and_then(|status| status.reserved_for.clone()).unwrap_or_default();
        let mut users = Vec::with_capacity(reserved.len());
        for user in reserved {
            // Consumers other than pods manage their own reservations.
            let is_pod = user.resource == "pods" && user.api_group.as_deref().is_none_or(str::is_empty);
            if !is_pod || self.is_used(claim.metadata.namespace.as_deref(), &user.name, &user.uid).await? {
                users.push(user);
            }
        }
        Ok(users)
    }

    fn keep(&self, claim: ResourceClaim) -> Arc<ResourceClaim> {
        let claim = Arc::new(claim);
        self.claims.lock().wrote(Arc::clone(&claim), Instant::now());
        claim
    }
}

impl Reconciler for DeviceClaims {
    const NAME: &'static str = "deviceclaims";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let claims = Arc::clone(self);
        vec![
            feed(self.watches.device_claims.subscribe(), move |event, keys| claims.on_claim(event, keys)),
            feed(self.watches.pods.subscribe(), DeviceClaims::on_pod),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.claims.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        let Some(mut claim) = self.claims.lock().get(&key).cloned() else { return Ok(Next::Gone) };
        let users = self.users(&claim).await?;
        let is_free = users.is_empty();
        if let Some(freed) = core::freed(&claim, users) {
            claim = self.keep(self.writer.update_status(&freed).await?);
        }
        if let Some(open) = core::unprotected(&claim) {
            self.writer.update(&open).await?;
            return Ok(Next::Settled);
        }
        if let Some((pod, uid)) = core::made_for(&claim).filter(|_| is_free)
            && claim.metadata.deletion_timestamp.is_none()
            && !self.is_used(claim.metadata.namespace.as_deref(), pod, uid).await?
        {
            self.writer.delete(&*claim, DeleteOptions::default()).await?;
        }
        Ok(Next::Settled)
    }
}
