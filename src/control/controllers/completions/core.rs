//! Counts the replicas of one revision in which a task has completed, and passes that on to new pods. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx_failover::surge::original;

use crate::daemonset::placement::target;
use crate::deployment::template::{annotate, annotation};
use crate::ownership::controller_of;
use crate::pods::completion::{COMPLETED_TASKS, has_completed, is_inherited, tasks};
use crate::pods::{is_active, is_leaving};

/// What is known about the tasks of one revision, by [`place`] and container.
#[derive(Default)]
pub(crate) struct Completions(BTreeMap<(String, String), Task>);

/// The sets hold the names of replicas, which a pod shares with its extra pods.
#[derive(Default)]
struct Task {
    /// The number of replicas that have completed, including those that have no pod now.
    count: usize,
    /// The replicas that have a pod.
    present: BTreeSet<String>,
    /// Those of them that have completed.
    completed: BTreeSet<String>,
    /// The replicas that completed in a pod which is ending or has ended.
    departed: BTreeSet<String>,
}

impl Completions {
    /// Combines a revision's record with its pods. `wanted` returns the number of replicas for a [`place`]; those that
    /// were scaled away are forgotten.
    pub fn of(revision: &ObjectMeta, pods: &[Arc<Pod>], wanted: impl Fn(&str) -> usize) -> Self {
        let mut all = Self::default();
        let entries = annotation(revision, COMPLETED_TASKS).unwrap_or_default().split(',');
        for (place, name, count) in entries.filter_map(parse) {
            all.task(place, name).count = count;
        }

        for pod in pods {
            for name in tasks(pod) {
                all.task(place(pod), name).observe(pod, name);
            }
        }

        for ((place, _), task) in &mut all.0 {
            let running = task.present.len() - task.completed.len();
            let known = task.count.max(task.completed.len()).max(task.departed.len());
            task.count = known.min(wanted(place).saturating_sub(running));
        }
        all
    }

    /// Marks the tasks of a new pod that have completed in the pod which it replaces.
    pub fn pass_on(&mut self, pod: &mut Pod) {
        let inherited: Vec<&str> = tasks(pod).filter(|name| self.task(place(pod), name).take(original(pod))).collect();
        let inherited = inherited.join(",");

        if !inherited.is_empty() {
            annotate(&mut pod.metadata, COMPLETED_TASKS, inherited);
        }
    }

    /// The revision's record: `PLACE/CONTAINER=COUNT`, separated by commas.
    pub fn record(&self) -> String {
        let completed = self.0.iter().filter(|(_, task)| task.count > 0);
        let entries = completed.map(|((place, name), task)| format!("{place}/{name}={}", task.count));
        entries.collect::<Vec<_>>().join(",")
    }

    fn task(&mut self, place: &str, name: &str) -> &mut Task {
        self.0.entry((place.to_owned(), name.to_owned())).or_default()
    }
}

impl Task {
    fn observe(&mut self, pod: &Pod, name: &str) {
        let replica = original(pod).to_owned();

        if is_active(pod) && !is_leaving(pod) {
            self.completed.extend(has_completed(pod, name).then(|| replica.clone()));
            self.present.insert(replica);
        } else if has_completed(pod, name) && !is_inherited(pod, name) {
            self.departed.insert(replica);
        }
    }

    /// Whether a new pod inherits a completion: that of its replica, or else one whose pod is gone.
    fn take(&mut self, replica: &str) -> bool {
        if self.present.contains(replica) {
            return self.completed.contains(replica);
        }

        let is_left = self.count > self.completed.len();
        self.count -= usize::from(is_left);
        is_left
    }
}

/// What a pod shares with its replacement. The pods of a ReplicaSet are interchangeable.
fn place(pod: &Pod) -> &str {
    match controller_of(&pod.metadata).map(|owner| owner.kind.as_str()) {
        Some("StatefulSet") => original(pod).rsplit('-').next().unwrap_or_default(),
        Some("DaemonSet") => target(pod).unwrap_or_default(),
        _ => "",
    }
}

fn parse(entry: &str) -> Option<(&str, &str, usize)> {
    let (place, rest) = entry.split_once('/')?;
    let (name, count) = rest.split_once('=')?;
    Some((place, name, count.parse().ok()?))
}
