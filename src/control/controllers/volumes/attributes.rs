//! Keeps each VolumeAttributesClass until no claim or volume references it, as in Kubernetes.
//!
//! The CSI driver's sidecars apply a class's parameters when they create or modify a volume. This controller never
//! does.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use parking_lot::Mutex;

use super::core::released;
use crate::index::Index;
use crate::ownership::key_of;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::watches::{Watches, feed};
use crate::writer::Writer;
use phalanx_api::Status;
use phalanx_api::lifecycle::VAC_PROTECTION;
use phalanx_objects::{ApiObject, InformerEvent, ListOptions};

/// The retry interval for a terminating class that is referenced by an object not yet in the cache.
const CHECK_AGAIN: Duration = Duration::from_secs(1);

/// The controller of these classes.
pub struct AttributesClasses {
    writer: Writer,
    watches: Watches,
    classes: Mutex<Index<VolumeAttributesClass>>,
    users: Mutex<Users>,
}

impl AttributesClasses {
    pub fn new(writer: Writer, watches: Watches) -> AttributesClasses {
        AttributesClasses { writer, watches, classes: Mutex::default(), users: Mutex::default() }
    }

    fn on_user<K: ApiObject>(&self, event: &InformerEvent<K>, names: fn(&K) -> Vec<&str>, keys: &mut Vec<Key>) {
        let (user, named) = match event {
            InformerEvent::Applied { new, .. } => (new, names(new)),
            InformerEvent::Deleted(old) => (old, Vec::new()),
            InformerEvent::Resynced => return,
        };
        let user: Key = key_of(user.metadata()).into();
        keys.extend(self.users.lock().note(&user, &named));
    }

    /// Reads the store, because a claim that is not in the cache yet would lose its class.
    async fn is_named(&self, class: &str) -> Result<bool, Status> {
        let (registry, all) = (self.writer.registry(), ListOptions::default());
        let volumes = registry.api::<PersistentVolume>().list(None, &all).await?;
        let claims = registry.api::<PersistentVolumeClaim>().list(None, &all).await?;
        Ok(volumes.iter().any(|volume| named_by_volume(volume).contains(&class))
            || claims.iter().any(|claim| named_by_claim(claim).contains(&class)))
    }
}

/// For each class, the claims (`namespace/name`) and volumes (`name`) that reference it.
#[derive(Debug, Default)]
struct Users(HashMap<Key, HashSet<Key>>);

impl Users {
    /// Records the classes that an object references now. Returns the classes that have no references left.
    fn note(&mut self, user: &Key, named: &[&str]) -> Vec<Key> {
        for class in named {
            self.0.entry(Key::from(*class)).or_default().insert(Arc::clone(user));
        }
        let mut free = Vec::new();
        self.0.retain(|class, users| {
            if !named.contains(&&**class) {
                users.remove(user);
            }
            if users.is_empty() {
                free.push(Arc::clone(class));
            }
            !users.is_empty()
        });
        free
    }
}

/// The classes that a claim references: the requested one, the current one, and the target of a modification.
fn named_by_claim(claim: &PersistentVolumeClaim) -> Vec<&str> {
    let (spec, status) = (claim.spec.as_ref(), claim.status.as_ref());
    let change = status.and_then(|status| status.modify_volume_status.as_ref());
    let named = [
        spec.and_then(|spec| spec.volume_attributes_class_name.as_deref()),
        status.and_then(|status| status.current_volume_attributes_class_name.as_deref()),
        change.and_then(|change| change.target_volume_attributes_class_name.as_deref()),
    ];
    named.into_iter().flatten().filter(|name| !name.is_empty()).collect()
}

fn named_by_volume(volume: &PersistentVolume) -> Vec<&str> {
    volume.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_deref()).into_iter().collect()
}

impl Reconciler for AttributesClasses {
    const NAME: &'static str = "volumeattributesclasses";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (this, of_claims, of_volumes) = (Arc::clone(self), Arc::clone(self), Arc::clone(self));
        vec![
            feed(self.watches.of::<VolumeAttributesClass>().subscribe(), move |event, keys| {
                this.classes.lock().follow(event, keys);
            }),
            feed(self.watches.claims.subscribe(), move |event, keys| of_claims.on_user(event, named_by_claim, keys)),
            feed(self.watches.volumes.subscribe(), move |event, keys| of_volumes.on_user(event, named_by_volume, keys)),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.classes.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let Some(class) = self.classes.lock().get(&key).cloned() else { return Ok(Next::Gone) };
        let mut metadata = class.metadata.clone();
        let is_held = metadata.finalizers.iter().flatten().any(|own| own == VAC_PROTECTION);
        match (metadata.deletion_timestamp.is_some(), is_held) {
            // The class was created before classes had this finalizer.
            (false, false) => metadata.finalizers.get_or_insert_default().push(VAC_PROTECTION.to_owned()),
            (true, true) => {
                if self.users.lock().0.contains_key(&key) {
                    return Ok(Next::Settled);
                }
                if self.is_named(&key).await? {
                    return Ok(Next::After(CHECK_AGAIN));
                }
                metadata = released(&metadata, VAC_PROTECTION);
            }
            _ => return Ok(Next::Settled),
        }
        self.writer.update(&VolumeAttributesClass { metadata, ..(*class).clone() }).await?;
        Ok(Next::Settled)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_class_is_released_when_its_last_user_switches_to_another() {
        let mut users = Users::default();
        let (claim, volume) = (Key::from("default/data"), Key::from("pv"));
        assert!(users.note(&claim, &["silver", "gold"]).is_empty() && users.note(&volume, &["silver"]).is_empty());
        assert!(users.note(&claim, &["gold"]).is_empty(), "the volume still has the other one");
        assert_eq!(users.note(&volume, &["gold"]), [Key::from("silver")]);
        assert!(users.note(&volume, &[]).is_empty());
        assert_eq!(users.note(&claim, &[]), [Key::from("gold")]);
        assert!(users.note(&claim, &[]).is_empty() && users.0.is_empty());
    }

    #[test]
    fn a_claim_references_its_desired_current_and_target_attributes_classes() {
        let status = json!({"currentVolumeAttributesClassName": "silver",
            "modifyVolumeStatus": {"status": "InProgress", "targetVolumeAttributesClassName": "gold"}});
        let claim = json!({"spec": {"volumeAttributesClassName": "bronze"}, "status": status});
        let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
        assert_eq!(named_by_claim(&claim), ["bronze", "silver", "gold"]);
    }
}
