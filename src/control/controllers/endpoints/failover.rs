//! Which of a Service's pods get no traffic during a failover although they are Ready, and whose connections may end.
//!
//! Pure.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use phalanx_failover::surge::{self, Slot};

use crate::ownership::controller_of;
use crate::pods::class::{Class, Objects, classify};
use crate::pods::clock::is_ahead;
use crate::pods::failover::{Doubt, is_displaced, is_reachable};
use crate::pods::{is_active, is_leaving, is_terminating};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// An extra replica that gets no new connections, because they would end with it.
    Standby,
    /// The replacement of a single replica that has not been deleted yet.
    Successor,
    /// A single replica that was deleted while it was displaced. It never serves again.
    Retired,
    /// The same beside its replacement, or a pod that was [taken over](super::taken_over). Its connections must end
    /// even if it answers.
    Replaced,
    /// An interchangeable replica that does not answer.
    Silent,
}

/// The roles by UID, because the successor of a StatefulSet's pod has the same name. Most pods have none.
#[derive(Debug, Default)]
pub(super) struct Roles(HashMap<String, Role>);

impl Roles {
    /// `false_alarm` is how long a silence is likely to be one.
    pub fn new(pods: &[Arc<Pod>], objects: &dyn Objects, false_alarm: Duration, now: Timestamp) -> Self {
        let mut roles = Self::default();

        for pod in pods.iter().filter(|pod| is_displaced(pod) || Doubt::of(pod).is_some()) {
            match classify(pod, objects).class() {
                Class::Interchangeable if Doubt::of(pod).is_some() => roles.set(pod, Role::Silent),
                Class::Single if is_displaced(pod) && is_terminating(pod) => {
                    let succeeds =
                        |other: &Arc<Pod>| is_active(other) && surge::original(other) == surge::original(pod);
                    roles.set(pod, if pods.iter().any(succeeds) { Role::Replaced } else { Role::Retired });
                }
                _ => {}
            }
        }

        if surge::is_under_way(pods) {
            let mut sets: HashMap<_, Vec<Arc<Pod>>> = HashMap::new();
            for pod in pods.iter().filter(|pod| is_active(pod) && !is_leaving(pod)) {
                sets.entry(controller_of(&pod.metadata).map(|owner| &owner.uid)).or_default().push(pod.clone());
            }
            for set in sets.values() {
                roles.withhold_extras(&Slot::all(set), objects, now.checked_sub(false_alarm).unwrap_or(now));
            }
        }
        roles
    }

    pub fn of(&self, pod: &Pod) -> Option<Role> {
        self.0.get(pod.metadata.uid.as_ref()?).copied()
    }

    /// Whether time, or a change of a workload, may give a pod its traffic.
    pub fn is_provisional(&self) -> bool {
        self.0.values().any(|role| matches!(role, Role::Standby | Role::Successor))
    }

    /// Takes the slots of one set. An extra replica is new if it was created after `new_since`.
    fn withhold_extras(&mut self, slots: &[Slot], objects: &dyn Objects, new_since: Timestamp) {
        let reachable = slots.iter().filter(|slot| is_reachable(slot.first())).count();

        for slot in slots.iter().filter(|slot| slot.pods().len() > 1) {
            let original = slot.first();
            let class = classify(original, objects).class();
            let can_wait = surge::can_wait(reachable, slots.len()) && Doubt::of(original) == Some(Doubt::NodeSuspect);

            for extra in &slot.pods()[1..] {
                let created = extra.metadata.creation_timestamp.as_ref();
                let is_new = created.is_some_and(|at| at.0 > new_since && !is_ahead(at.0, new_since));
                if class == Class::Single {
                    self.set(extra, Role::Successor);
                } else if is_reachable(original) || can_wait && is_new {
                    self.set(extra, Role::Standby);
                }
            }
        }
    }

    /// A pod keeps its first role.
    pub fn set(&mut self, pod: &Pod, role: Role) {
        self.0.entry(pod.metadata.uid.clone().unwrap_or_default()).or_insert(role);
    }
}
