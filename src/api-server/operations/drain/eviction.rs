//! Requests the eviction of one pod, and interprets the response.

use phalanx_api::meta;
use phalanx_sys::percent;
use serde_json::{Value, json};

use crate::text::{self, list_at, query, str_at};
use crate::{Api, Error};

/// How to remove a pod.
#[derive(Clone, Copy, Debug, Default)]
pub struct Removal {
    /// `None` uses the pod's own.
    pub grace_period_s: Option<u64>,
    /// Whether to delete it, which bypasses disruption budgets.
    pub deletes: bool,
}

/// The outcome of an eviction that has not failed for good.
#[derive(Debug)]
pub enum Outcome {
    /// The pod is terminating or gone.
    Ends,
    /// A disruption budget blocks the eviction for now.
    Blocked(Error),
    /// The pod was modified concurrently, so the request must be repeated.
    Changed(Error),
}

/// Asks once to remove this pod, and never a successor with the same name.
pub async fn request(api: &dyn Api, pod: &Value, removal: Removal) -> Result<Outcome, Error> {
    let path = format!("{}/{}", neighbours_path(pod), percent::encode(text::name(pod)));
    let mut options = json!({"preconditions": {"uid": pod["metadata"]["uid"]}});
    if let Some(seconds) = removal.grace_period_s {
        options["gracePeriodSeconds"] = seconds.into();
    }
    let eviction = json!({
        "apiVersion": "policy/v1", "kind": "Eviction",
        "metadata": {"name": text::name(pod), "namespace": text::namespace(pod)}, "deleteOptions": options,
    });

    let answer = match removal.deletes {
        true => api.write("DELETE", &path, &options).await,
        false => api.write("POST", &format!("{path}/eviction"), &eviction).await,
    };
    match (answer_of(&answer), answer) {
        (Answer::Ends, _) | (_, Ok(_)) => Ok(Outcome::Ends),
        (Answer::Failed, Err(error)) => Err(error),
        (Answer::Later, Err(error)) => Ok(Outcome::Blocked(error)),
        (Answer::Changed, Err(error)) => {
            let is_gone = api.find(&path).await?.is_none_or(|now| meta::uid(&now) != meta::uid(pod));
            Ok(if is_gone { Outcome::Ends } else { Outcome::Changed(error) })
        }
    }
}

/// The path of the pods in this pod's namespace.
fn neighbours_path(pod: &Value) -> String {
    format!("/api/v1/namespaces/{}/pods", percent::encode(text::namespace(pod)))
}

/// What a response means for the pod.
#[derive(Debug, PartialEq, Eq)]
enum Answer {
    /// The pod is terminating.
    Ends,
    /// A disruption budget blocks the eviction for now.
    Later,
    /// The pod was replaced or modified concurrently, and must be read again.
    Changed,
    Failed,
}

fn answer_of(answer: &Result<Value, Error>) -> Answer {
    match answer {
        Ok(_) | Err(Error::Server { code: 404, .. }) => Answer::Ends,
        Err(Error::Server { code: 429, .. }) => Answer::Later,
        Err(Error::Server { code: 409, .. }) => Answer::Changed,
        // A terminating namespace rejects evictions, but deletes its pods anyway.
        Err(Error::Server { code: 403, message, .. }) if message.contains("being terminated") => Answer::Ends,
        Err(_) => Answer::Failed,
    }
}

/// Returns whether `waiting` has the same controller as `pod` and can only start on its node, because of a local
/// volume.
fn is_tied(waiting: &Value, pod: &Value) -> bool {
    let makers = meta::controller(waiting).zip(meta::controller(pod));
    makers.is_some_and(|(one, other)| one["uid"] == other["uid"])
        && list_at(waiting, "/spec/volumes").iter().any(|volume| !volume["persistentVolumeClaim"].is_null())
        && phalanx_why::tied_to(waiting) == Some(str_at(pod, "/spec/nodeName"))
}

/// Returns a warning if the disruption budget that blocks a pod appears to do so permanently.
pub async fn deadlock(api: &dyn Api, pod: &Value) -> Option<String> {
    let pending = query(&[("fieldSelector", "status.phase=Pending")]);
    let list = api.get(&format!("{}{pending}", neighbours_path(pod))).await.ok()?;
    let tied = text::name(list_at(&list, "/items").iter().find(|waiting| is_tied(waiting, pod))?);
    let node = str_at(pod, "/spec/nodeName");
    Some(format!(
        "{node} cannot be drained while {tied} has its volume there: {tied} cannot start elsewhere, \
         so the disruption budget blocks the eviction; relax the budget"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_that_can_only_run_on_the_drained_node_is_detected() {
        let pod = |maker: &str, volume: &str, message: &str| {
            let maker = json!({"kind": "StatefulSet", "uid": maker, "controller": true});
            let scheduled = json!({"type": "PodScheduled", "status": "False", "message": message});
            json!({"metadata": {"ownerReferences": [maker]}, "spec": {"volumes": [{"name": "v", volume: {}}]},
                "status": {"conditions": [scheduled]}})
        };
        let left = json!({"metadata": pod("db", "", "")["metadata"], "spec": {"nodeName": "n2"}});
        let tied_to = |node: &str| {
            format!("0/3 nodes are available: 3 Too many pods. It is tied to {node}: node(s) were unschedulable.")
        };
        let (claim, tied, elsewhere) = ("persistentVolumeClaim", tied_to("n2"), tied_to("n20"));
        assert!(is_tied(&pod("db", claim, &tied), &left));
        for (maker, volume, message) in [
            ("web", claim, tied.as_str()),
            ("db", "emptyDir", tied.as_str()),
            ("db", claim, "0/3 nodes are available: 3 Insufficient cpu."),
            ("db", claim, elsewhere.as_str()),
        ] {
            assert!(!is_tied(&pod(maker, volume, message), &left), "{maker} {volume} {message}");
        }
    }

    #[test]
    fn only_a_deleted_or_terminating_pod_counts_as_evicted() {
        let refused = |code: u16, message: &str| {
            answer_of(&Err(Error::Server { code, reason: String::new(), message: message.to_owned() }))
        };
        assert_eq!(answer_of(&Ok(json!({}))), Answer::Ends);
        assert_eq!(refused(404, "not found"), Answer::Ends);
        assert_eq!(refused(429, "Cannot evict pod as it would violate the pod's disruption budget."), Answer::Later);
        assert_eq!(refused(409, "the object has been modified"), Answer::Changed);
        assert_eq!(refused(403, "... because it is being terminated"), Answer::Ends);
        assert_eq!(refused(403, "may not"), Answer::Failed);
        assert_eq!(refused(500, "This pod has more than one PodDisruptionBudget"), Answer::Failed);
    }
}
