//! Lets only one pod in the cluster use a `ReadWriteOncePod` claim at a time.
//!
//! [`Users`] is the plugin's part of the snapshot: which bound pods use which claims. A pod of higher priority can
//! preempt the user of its claim.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use phalanx_pods::unschedulable::Reason;

use super::{Bearing, Event, NodeIndex, Plugin, PodInfo, Say, Snapshot};

pub const PLUGIN: Plugin = Plugin {
    name: "VolumeRestrictions",
    filter: Some(filter),
    explain,
    remedy,
    bearing: |_, pod| if pod.volumes.exclusive.is_empty() { Bearing::Alone } else { Bearing::All },
    eased_by: |event| matches!(event, Event::PodGone(had) if !had.claims.is_empty()),
    ..Plugin::SILENT
};

/// The UIDs of the pods that use each claim.
#[derive(Debug, Default)]
pub struct Users(HashMap<Arc<str>, BTreeSet<Arc<str>>>);

impl Users {
    pub fn add(&mut self, claims: &[Arc<str>], uid: &Arc<str>) {
        for claim in claims {
            self.0.entry(Arc::clone(claim)).or_default().insert(Arc::clone(uid));
        }
    }

    pub fn remove(&mut self, claims: &[Arc<str>], uid: &str) {
        for claim in claims {
            if let Some(users) = self.0.get_mut(claim) {
                users.remove(uid);
                if users.is_empty() {
                    self.0.remove(claim);
                }
            }
        }
    }

    /// The other pods that use this pod's exclusive claims, each with the claim.
    pub fn beside<'a>(&'a self, pod: &'a PodInfo) -> impl Iterator<Item = (&'a Arc<str>, &'a Arc<str>)> {
        let users = move |claim: &'a Arc<str>| self.0.get(claim).into_iter().flatten().map(move |user| (claim, user));
        pod.volumes.exclusive.iter().flat_map(users).filter(move |(_, user)| **user != pod.uid)
    }
}

fn is_free(snapshot: &Snapshot, pod: &PodInfo) -> bool {
    let wanted = &pod.volumes.exclusive;
    wanted.is_empty()
        || (snapshot.users.beside(pod).next().is_none()
            // The claim is reserved for another pod, which has preempted its user.
            && !snapshot.promised_anywhere(pod).any(|other| other.claims.iter().any(|claim| wanted.contains(claim))))
}

fn filter(snapshot: &Snapshot, pod: &PodInfo, left: &mut Vec<NodeIndex>) {
    if !is_free(snapshot, pod) {
        left.clear();
    }
}

fn explain(snapshot: &Snapshot, pod: &PodInfo, _: NodeIndex, add_reason: Say<'_>) {
    if !is_free(snapshot, pod) {
        add_reason(&Reason::ClaimInUse.text());
    }
}

fn remedy(snapshot: &Snapshot, pod: &PodInfo, _: &mut Vec<NodeIndex>) -> Option<String> {
    let (claim, user) = snapshot.users.beside(pod).next()?;
    let user = &snapshot.pods.get(user)?.name;
    Some(format!("delete the pod {user}, which has exclusive use of the claim {claim}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::core::tests::{cluster, node, pod, with};
    use crate::volumes::VolumeView;

    fn using(name: &str, priority: i32) -> Value {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        pod(name, json!({"volumes": volumes, "priority": priority}))
    }

    /// A pending pod with a claim of this access mode.
    fn waiting(pod: &Value, mode: &str) -> PodInfo {
        let mut view = VolumeView::default();
        let claim = json!({"metadata": {"name": "data", "namespace": "default"}, "status": {"phase": "Bound"},
            "spec": {"accessModes": [mode], "volumeName": "pv"}});
        view.upsert_claim(&serde_json::from_value(claim).unwrap());
        view.upsert_volume(&serde_json::from_value(json!({"metadata": {"name": "pv"}})).unwrap());
        let pod = serde_json::from_value(pod.clone()).unwrap();
        PodInfo::of(&pod).with_volumes(view.needs(&pod))
    }

    #[test]
    fn read_write_once_pod_claim_has_one_user_cluster_wide() {
        let mut snapshot = cluster(&[node("a", "4", 9), node("b", "4", 9)]);
        let running = with(using("first", 0), "/spec/nodeName", json!("a"));
        snapshot.upsert_pod(&serde_json::from_value(running).unwrap());
        assert!(snapshot.place(&waiting(&using("p", 0), "ReadWriteOnce")).is_ok());
        let second = waiting(&using("second", 0), "ReadWriteOncePod");
        let why = snapshot.place(&second).unwrap_err();
        let reason = "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode";
        assert_eq!(why.to_string(), format!("0/2 nodes are available: 2 {reason}."));
        let help = " What would help: delete the pod first, which has exclusive use of the claim default/data.";
        assert_eq!(why.advice(), help);
        assert!(snapshot.preempt(&second).is_err(), "it is worth no more");
        assert!(snapshot.remove_pod("first").meets(why.causes));
        assert!(snapshot.place(&second).is_ok());
    }

    #[test]
    fn higher_priority_pod_preempts_claim_user_and_keeps_the_claim() {
        let mut snapshot = cluster(&[node("a", "4", 9), node("b", "4", 9)]);
        for (name, on) in [("user", "b"), ("other", "a")] {
            let pod = if name == "user" { using(name, 1) } else { pod(name, json!({})) };
            snapshot.upsert_pod(&serde_json::from_value(with(pod, "/spec/nodeName", json!(on))).unwrap());
        }
        let high = waiting(&using("high", 9), "ReadWriteOncePod");
        assert!(snapshot.place(&high).is_err());
        let plan = snapshot.preempt(&high).expect("a way");
        assert_eq!((&**snapshot.node_name(plan.node), &*plan.victims[0].name, plan.victims.len()), ("b", "user", 1));
        snapshot.remove_pod("user");
        assert!(snapshot.place(&waiting(&using("late", 5), "ReadWriteOncePod")).is_err());
        assert!(snapshot.place(&high).is_ok());
    }
}
