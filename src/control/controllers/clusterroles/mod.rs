//! Keeps the rules of aggregated ClusterRoles (`aggregationRule`), such as `admin`, `edit` and `view`, up to date.
//!
//! `phalanx_api::rbac` computes the rules. Must never touch a role that is not aggregated.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::rbac::v1::ClusterRole;
use parking_lot::Mutex;
use phalanx_api::rbac::aggregated;
use phalanx_api::{Object, Status};
use phalanx_objects::InformerEvent;

use super::index::Index;
use super::ownership::key_of;
use super::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use super::watches::{Synced, Watches, feed};
use super::writer::Writer;

/// The ClusterRole aggregation controller.
pub struct ClusterRoles {
    writer: Writer,
    watches: Watches,
    roles: Mutex<Index<ClusterRole>>,
    gathering: Mutex<BTreeSet<Key>>,
    synced: Synced,
}

impl ClusterRoles {
    pub fn new(writer: Writer, watches: Watches) -> ClusterRoles {
        ClusterRoles { writer, watches, roles: Mutex::default(), gathering: Mutex::default(), synced: Synced::of(1) }
    }

    /// Any role may be aggregated into others.
    fn on_role(&self, event: &InformerEvent<ClusterRole>, keys: &mut Vec<Key>) {
        let mut gathering = self.gathering.lock();
        match event {
            InformerEvent::Applied { new, .. } => {
                self.roles.lock().applied(new);
                let key: Key = key_of(&new.metadata).into();
                if new.aggregation_rule.is_some() {
                    gathering.insert(key);
                } else if gathering.remove(&key) {
                    keys.push(key);
                }
            }
            InformerEvent::Deleted(old) => {
                self.roles.lock().deleted(old);
                let key: Key = key_of(&old.metadata).into();
                if gathering.remove(&key) {
                    keys.push(key);
                }
            }
            InformerEvent::Resynced => self.synced.mark(0),
        }
        keys.extend(gathering.iter().cloned());
    }
}

fn object(role: &ClusterRole) -> Result<Object, Status> {
    serde_json::to_value(role).map_err(Status::internal)
}

impl Reconciler for ClusterRoles {
    const NAME: &'static str = "clusterroles";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let this = Arc::clone(self);
        vec![feed(self.watches.of::<ClusterRole>().subscribe(), move |event, keys| this.on_role(event, keys))]
    }

    fn exists(&self, key: &str) -> bool {
        self.gathering.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        // With an incomplete cache, aggregation would revoke permissions.
        self.synced.wait().await;
        if !self.exists(&key) {
            return Ok(Next::Gone);
        }
        let (role, all) = {
            let roles = self.roles.lock();
            let Some(role) = roles.get(&key).cloned() else { return Ok(Next::Gone) };
            let all = roles.all().map(|role| object(role)).collect::<Result<Vec<_>, _>>()?;
            (role, all)
        };
        let mut next = object(&role)?;
        let Some(rules) = aggregated(&next, &all) else { return Ok(Next::Gone) };
        if role.metadata.deletion_timestamp.is_none()
            && next["rules"].as_array().map_or(&[][..], Vec::as_slice) != rules
        {
            next["rules"] = rules.into();
            let next: ClusterRole = phalanx_api::typed_of(&next).map_err(Status::internal)?;
            self.writer.update(&next).await?;
        }
        Ok(Next::Settled)
    }
}
