//! The operations `drain-plan` and `drain`. A drain is a series of rounds that the page requests, so it ends with them.

use phalanx_api::patch::MERGE_PATCH;
use phalanx_api::{Status, meta};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::path::check_name;
use crate::drain::eviction::{self, Outcome, Removal};
use crate::drain::handover::{Handover, Stage};
use crate::drain::{Fate, Loss, is_cordoned, left_behind, node_path, pods_path};
use crate::text::{counted, list_at};
use crate::volumes::some_of;
use crate::{Api, Error};

/// Concurrent evictions of one round.
const EVICTIONS_MAX: usize = 8;

#[derive(Deserialize)]
pub struct AskPlan {
    node: String,
}

#[derive(Serialize)]
pub struct Plan {
    evicted: Vec<Pod>,
    staying: Vec<Pod>,
    warnings: Vec<String>,
    /// What no confirmation can override.
    refusal: Option<String>,
}

#[derive(Serialize)]
struct Pod {
    namespace: String,
    name: String,
    uid: String,
    #[serde(flatten)]
    loss: Loss,
}

#[derive(Deserialize)]
pub struct AskRound {
    node: String,
    /// The UIDs of the pods whose [`Loss`] the user has accepted.
    confirmed: Vec<String>,
    /// From the previous [`Round`]. Without it, this is the first, which cordons the node.
    left: Option<Vec<String>>,
}

#[derive(Serialize)]
pub struct Round {
    state: State,
    /// The UIDs of the pods that have yet to leave. As in the command, one that arrives after the cordon stays.
    left: Vec<String>,
    message: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
enum State {
    Draining,
    Drained,
    Uncordoned,
}

pub async fn plan(api: &dyn Api, ask: AskPlan) -> Result<Plan, Status> {
    let node = ask.node.as_str();
    check_name("node", node)?;
    api.get(&node_path(node)).await?;
    let pods = Pods::on(api, node).await?;

    Ok(Plan {
        refusal: refusal(api, node, &pods.to_evict()).await?,
        warnings: Vec::from_iter(left_behind(api, node).await),
        evicted: pods.going.iter().map(|(pod, loss)| Pod::new(pod, *loss)).collect(),
        staying: pods.staying.iter().map(|pod| Pod::new(pod, Loss::default())).collect(),
    })
}

pub async fn round(api: &dyn Api, ask: AskRound) -> Result<Round, Status> {
    let node = ask.node.as_str();
    check_name("node", node)?;
    let was_cordoned = is_cordoned(api, node).await?;
    if ask.left.is_none() {
        let pods = Pods::on(api, node).await?;
        pods.check_confirmed(&ask.confirmed)?;
        Handover::plan(api, node, &pods.to_evict()).await?;
        if !was_cordoned {
            let path = format!("{}?fieldManager=phalanx-cordon", node_path(node));
            api.patch(&path, MERGE_PATCH, &json!({"spec": {"unschedulable": true}})).await?;
        }
    }

    // A pod may have arrived just before the cordon.
    let mut pods = Pods::on(api, node).await?;
    pods.going.retain(|(pod, _)| ask.left.as_ref().is_none_or(|left| left.iter().any(|uid| uid == meta::uid(pod))));
    let left: Vec<String> = pods.going.iter().map(|(pod, _)| meta::uid(pod).to_owned()).collect();
    if ask.left.is_some() && !was_cordoned {
        return Ok(Round {
            state: State::Uncordoned,
            left,
            message: format!("{node} was uncordoned, so its drain has ended."),
        });
    }
    pods.check_confirmed(&ask.confirmed)?;

    let (state, message) = if !left.is_empty() {
        let awaited = evict(api, node, &pods.to_evict()).await?;
        (State::Draining, awaited.unwrap_or_else(|| format!("waiting for {} to terminate", counted(left.len(), "pod"))))
    } else {
        match Handover::resume(api, node).await?.stage(api, node).await? {
            Stage::Awaits(volumes) => (State::Draining, format!("handing over the replicated volumes {volumes}")),
            Stage::Done(None) => (State::Drained, format!("{node} is drained.")),
            Stage::Done(Some(warning)) => (State::Drained, format!("{node} is drained. {warning}")),
        }
    };
    Ok(Round { state, left, message })
}

/// Asks once to evict each pod. Returns what holds one of them back.
async fn evict(api: &dyn Api, node: &str, pods: &[&Value]) -> Result<Option<String>, Error> {
    // A standby may have failed while a budget held its pod back.
    if let Some(refusal) = refusal(api, node, pods).await? {
        return Ok(Some(refusal));
    }

    let mut blocked = None;
    for batch in pods.chunks(EVICTIONS_MAX) {
        if !is_cordoned(api, node).await? {
            return Ok(None);
        }
        let requests: Vec<_> = batch.iter().map(|pod| eviction::request(api, pod, Removal::default())).collect();
        for (pod, outcome) in batch.iter().zip(futures::future::join_all(requests).await) {
            if let Outcome::Blocked(error) = outcome? {
                blocked.get_or_insert((*pod, Status::from(error).message));
            }
        }
    }

    let Some((pod, why)) = blocked else { return Ok(None) };
    let deadlock = eviction::deadlock(api, pod).await;
    Ok(Some(deadlock.unwrap_or_else(|| format!("waiting to evict {}: {why}", shown(pod)))))
}

/// Why one of these pods could not follow its replicated volumes.
async fn refusal(api: &dyn Api, node: &str, pods: &[&Value]) -> Result<Option<String>, Error> {
    if pods.is_empty() {
        return Ok(None);
    }
    match Handover::plan(api, node, pods).await {
        Err(Error::Conflict(refusal)) => Ok(Some(refusal)),
        planned => planned.map(|_| None),
    }
}

/// The pods of a node.
#[derive(Default)]
struct Pods {
    going: Vec<(Value, Loss)>,
    staying: Vec<Value>,
}

impl Pods {
    async fn on(api: &dyn Api, node: &str) -> Result<Self, Error> {
        let list = api.get(&pods_path(node, "")).await?;
        let mut pods = Self::default();
        for pod in list_at(&list, "/items") {
            match Fate::of(pod) {
                Fate::Goes(loss) => pods.going.push((pod.clone(), loss)),
                Fate::Mirror | Fate::Daemon => pods.staying.push(pod.clone()),
            }
        }
        Ok(pods)
    }

    /// Those that must go and are not terminating yet.
    fn to_evict(&self) -> Vec<&Value> {
        self.going.iter().map(|(pod, _)| pod).filter(|pod| !meta::is_terminating(pod)).collect()
    }

    /// No pod is evicted unless all can be.
    fn check_confirmed(&self, confirmed: &[String]) -> Result<(), Error> {
        let at_risk = self.going.iter().filter(|(pod, loss)| *loss != Loss::default() && !meta::is_terminating(pod));
        let unconfirmed = at_risk.filter(|(pod, _)| !confirmed.iter().any(|uid| uid == meta::uid(pod)));
        let names: Vec<String> = unconfirmed.map(|(pod, _)| shown(pod)).collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(Error::Conflict(format!(
            "these pods would lose their emptyDir data or not be replaced, and were not confirmed: {}; start the drain \
             again to review them",
            some_of(&names)
        )))
    }
}

impl Pod {
    fn new(pod: &Value, loss: Loss) -> Self {
        Self {
            namespace: meta::namespace(pod).to_owned(),
            name: meta::name(pod).to_owned(),
            uid: meta::uid(pod).to_owned(),
            loss,
        }
    }
}

fn shown(pod: &Value) -> String {
    format!("{}/{}", meta::namespace(pod), meta::name(pod))
}
