//! The replicated volumes of a drain: whether their pods can continue at the standby, and the wait until they are there.
//!
//! The leader hands a volume over by itself, once its node is cordoned and no pod there uses it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use phalanx_api::kinds::pod_has_ended;
use phalanx_api::replication::Record;
use phalanx_api::{meta, typed_of};
use phalanx_pods::replication::{Obstacle, refuge};
use phalanx_why::copies::{self, Copies};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::text::{self, harmless, list_at, query, str_at};
use crate::volumes::{LocalVolume, VOLUMES_PATH, some_of};
use crate::{Api, Error};

const NODES_PATH: &str = "/api/v1/nodes";
const POLL: Duration = Duration::from_millis(500);

/// The handover of the volumes whose primary is on one node.
#[derive(Debug, Default)]
pub struct Handover {
    /// The volumes of the evicted pods, which are down until those have moved. `None` if nothing can be handed over.
    required: Option<BTreeSet<String>>,
}

/// How far a handover is.
pub enum Stage {
    /// Names the volumes that have yet to move.
    Awaits(String),
    /// Holds a warning about the volumes that cannot move, and that no evicted pod needs.
    Done(Option<String>),
}

/// The volumes whose primary is still on the node.
#[derive(Debug, Default)]
struct Left {
    awaited: Vec<String>,
    staying: Vec<String>,
}

impl Handover {
    /// Fails if one of the pods to be evicted could not follow its replicated volumes.
    pub async fn plan(api: &dyn Api, node: &str, going: &[&Value]) -> Result<Self, Error> {
        let volumes = match api.get(VOLUMES_PATH).await {
            // A user who may not read volumes can still drain.
            Err(Error::Server { code: 403, .. }) => return Ok(Self::default()),
            volumes => volumes?,
        };
        let volumes = list_at(&volumes, "/items");
        if primaries(volumes, node).next().is_none() {
            return Ok(Self::default());
        }

        let nodes: Vec<Node> = typed_of(&api.get(NODES_PATH).await?["items"])?;
        let nodes: Vec<Arc<Node>> = nodes.into_iter().map(Arc::new).collect();
        let mut required = BTreeSet::new();
        let mut refusals = Vec::new();
        for pod in going {
            let used: Vec<&Value> = volumes.iter().filter(|volume| uses(pod, volume)).collect();
            refusals.extend(refusal(pod, &used, node, &nodes)?);
            required.extend(used.iter().map(|volume| text::name(volume).to_owned()));
        }

        if refusals.is_empty() {
            return Ok(Self { required: Some(required) });
        }
        let message = format!("unable to drain node \"{node}\": {}", harmless(&refusals.join(". ")));
        Err(Error::Conflict(Error::new(message).to_string()))
    }

    /// For a caller that no longer knows the evicted pods: a volume is required if a pod that is not on the node uses it.
    pub async fn resume(api: &dyn Api, node: &str) -> Result<Self, Error> {
        let volumes = match api.get(VOLUMES_PATH).await {
            Err(Error::Server { code: 403, .. }) => return Ok(Self::default()),
            volumes => volumes?,
        };
        let volumes: Vec<&Value> = primaries(list_at(&volumes, "/items"), node).map(|(volume, _)| volume).collect();
        if volumes.is_empty() {
            return Ok(Self::default());
        }

        // Such a pod cannot be scheduled before the handover.
        let pods = api.get(&format!("/api/v1/pods{}", query(&[("fieldSelector", "status.phase=Pending")]))).await?;
        let is_awaited = |volume: &&Value| {
            list_at(&pods, "/items").iter().any(|pod| str_at(pod, "/spec/nodeName") != node && uses(pod, volume))
        };
        let required = volumes.into_iter().filter(is_awaited).map(|volume| text::name(volume).to_owned());
        Ok(Self { required: Some(required.collect()) })
    }

    /// Whether the node has anything to hand over.
    pub fn is_needed(&self) -> bool {
        self.required.is_some()
    }

    /// Reads which volumes are still on the node.
    pub async fn stage(&self, api: &dyn Api, node: &str) -> Result<Stage, Error> {
        let Some(required) = &self.required else { return Ok(Stage::Done(None)) };
        let volumes = api.get(VOLUMES_PATH).await?;
        let nodes = api.get(NODES_PATH).await?;
        let pods = api.get(&super::pods_path(node, "")).await?;
        let [volumes, nodes, pods] = [&volumes, &nodes, &pods].map(|list| list_at(list, "/items"));
        let Left { awaited, staying } = Left::of(node, required, volumes, nodes, pods);

        if !awaited.is_empty() {
            return Ok(Stage::Awaits(some_of(&awaited)));
        }
        Ok(Stage::Done((!staying.is_empty()).then(|| {
            format!(
                "Warning: these replicated volumes stay on {node}, because a pod there uses them, or their \
                 standby is cordoned or has no usable copy: {}",
                some_of(&staying)
            )
        })))
    }

    /// Waits until the volumes have left the node, and returns the warning of [`Stage::Done`]. `report` receives the
    /// names of the awaited ones.
    pub async fn wait(
        &self,
        api: &dyn Api,
        node: &str,
        deadline: Option<Instant>,
        report: impl Fn(&str),
    ) -> Result<Option<String>, Error> {
        loop {
            let awaited = match self.stage(api, node).await? {
                Stage::Awaits(awaited) => awaited,
                Stage::Done(warning) => return Ok(warning),
            };
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Err(Error::new(format!(
                    "unable to drain node \"{node}\": these replicated volumes were not handed over in time: {awaited}; \
                     `phalanx why pvc/NAME` shows their state, and `phalanx uncordon {node}` lets their pods return"
                )));
            }
            report(&awaited);
            sleep(POLL).await;
        }
    }
}

impl Left {
    fn of(node: &str, required: &BTreeSet<String>, volumes: &[Value], nodes: &[Value], pods: &[Value]) -> Self {
        let mut left = Self::default();

        for (volume, record) in primaries(volumes, node) {
            let is_cordoned =
                nodes.iter().any(|one| text::name(one) == record.standby.node && one["spec"]["unschedulable"] == true);
            let is_free = !is_cordoned && !pods.iter().any(|pod| uses(pod, volume));
            let can_move = is_free && Copies::new(record, Some(nodes)).usable() == 2;

            let name = text::name(volume);
            let list = if can_move || required.contains(name) { &mut left.awaited } else { &mut left.staying };
            list.push(LocalVolume::of(volume).map_or_else(|| name.to_owned(), |volume| volume.label()));
        }
        left
    }
}

/// Why a pod cannot leave with the volumes that it uses, and what to do.
fn refusal(pod: &Value, used: &[&Value], node: &str, nodes: &[Arc<Node>]) -> Result<Option<String>, Error> {
    let replicated = used.iter().filter(|volume| Record::of_object(volume).is_some());
    let claims: Vec<&str> = replicated.map(|volume| str_at(volume, "/spec/claimRef/name")).collect();
    if claims.is_empty() {
        return Ok(None);
    }

    let volumes: Vec<PersistentVolume> = used.iter().map(|volume| typed_of(volume)).collect::<Result<_, _>>()?;
    let obstacle: Option<Obstacle> = refuge(&typed_of::<Pod>(pod)?, node, &Vec::from_iter(&volumes), nodes).err();
    let namespace = text::namespace(pod);
    Ok(obstacle.map(|obstacle| {
        format!(
            "{namespace}/{} cannot leave with its replicated data ({}): {obstacle}; {}",
            text::name(pod),
            claims.join(", "),
            copies::remedy(&obstacle, namespace)
        )
    }))
}

/// The replicated volumes with data whose primary is on a node.
fn primaries<'a>(volumes: &'a [Value], node: &'a str) -> impl Iterator<Item = (&'a Value, Record)> {
    let lasting = volumes.iter().filter(|volume| !meta::is_terminating(volume));
    let records = lasting.filter_map(|volume| Some((volume, Record::of_object(volume)?)));
    records.filter(move |(_, record)| record.primary.node == node && !record.is_new())
}

/// An ephemeral volume does not count, because a replacement gets a new one.
fn uses(pod: &Value, volume: &Value) -> bool {
    let claim = &volume["spec"]["claimRef"];
    let is_claim = |own: &Value| own["persistentVolumeClaim"]["claimName"] == claim["name"];

    str_at(volume, "/status/phase") == "Bound"
        && claim["namespace"] == text::namespace(pod)
        && !pod_has_ended(str_at(pod, "/status/phase"))
        && list_at(pod, "/spec/volumes").iter().any(is_claim)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use phalanx_api::replication::{PROVISIONER, RECORD};
    use phalanx_pods::volumes::PROVISIONED_BY;
    use serde_json::json;

    use super::*;
    use crate::tests::Fake;

    fn volume(state: &str, primary: &str, standby: &str) -> Value {
        let record = json!({
            "era": 0, "version": 1, "slot": 0, "bytes": 1, "state": state, "needsComparison": false, "leftovers": [],
            "primary": {"node": primary, "id": "a"}, "standby": {"node": standby, "id": "b"},
        });
        json!({
            "metadata": {"name": "pv", "annotations": {PROVISIONED_BY: PROVISIONER, RECORD: record.to_string()}},
            "spec": {"claimRef": {"namespace": "shop", "name": "data"}},
            "status": {"phase": "Bound"},
        })
    }

    fn pod() -> Value {
        let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
        json!({"metadata": {"namespace": "shop", "name": "db-0"}, "spec": {"volumes": [volume]}})
    }

    fn nodes() -> [Value; 3] {
        ["n1", "n2", "n3"].map(|name| json!({"metadata": {"name": name}, "spec": {"unschedulable": name != "n2"}}))
    }

    /// A server without pods. It answers each request for volumes with the next version, or the last.
    fn server(versions: Vec<Value>) -> Fake {
        let asked = Arc::new(AtomicU32::new(0));
        Fake::new(move |request| {
            let items = match request.path {
                VOLUMES_PATH => {
                    json!([versions.get(asked.fetch_add(1, Ordering::Relaxed) as usize).or(versions.last())])
                }
                NODES_PATH => json!(nodes()),
                _ => json!([]),
            };
            Ok(json!({"items": items}))
        })
    }

    #[tokio::test]
    async fn a_pod_that_cannot_follow_its_volume_refuses_the_drain() {
        for (volume, why) in [
            (volume("Alone", "n1", "n2"), "the claim data has no current copy on n2; wait for"),
            (volume("Paired", "n1", "n3"), "uncordon n3"),
        ] {
            let api = server(vec![volume]);
            let error = Handover::plan(&api, "n1", &[&pod()]).await.unwrap_err().to_string();
            assert!(error.contains("shop/db-0 cannot leave with its replicated data (data)"), "{error}");
            assert!(error.contains(why), "{error}");

            let without_pod = Handover::plan(&api, "n1", &[]).await.unwrap();
            assert!(without_pod.wait(&api, "n1", None, |_| {}).await.unwrap().unwrap().ends_with(": shop/data"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_drain_waits_for_the_handover_and_fails_without_it() {
        let before = volume("Paired", "n1", "n2");
        let moved = volume("Alone", "n2", "n1");
        let unpaired = volume("Alone", "n1", "n2");

        for (after, has_pod, is_drained) in
            [(&moved, true, true), (&moved, false, true), (&before, false, false), (&unpaired, true, false)]
        {
            let api = server(vec![before.clone(), before.clone(), after.clone()]);
            let pod = pod();
            let handover = Handover::plan(&api, "n1", has_pod.then_some(&pod).as_slice()).await.unwrap();

            match handover.wait(&api, "n1", Some(Instant::now() + POLL * 10), |_| {}).await {
                Ok(warning) => assert!(is_drained && warning.is_none(), "{after}"),
                Err(error) => assert!(!is_drained && error.to_string().contains("in time: shop/data"), "{error}"),
            }
        }
    }

    #[tokio::test]
    async fn a_resumed_handover_awaits_a_volume_only_if_a_pod_waits_for_it() {
        for waiting in [vec![pod()], Vec::new()] {
            let is_awaited = !waiting.is_empty();
            let api = Fake::new(move |request| {
                Ok(json!({"items": match request.path {
                    VOLUMES_PATH => json!([volume("Alone", "n1", "n2")]),
                    NODES_PATH => json!(nodes()),
                    path if path.contains("Pending") => json!(waiting),
                    _ => json!([]),
                }}))
            });
            let stage = Handover::resume(&api, "n1").await.unwrap().stage(&api, "n1").await.unwrap();
            assert_eq!(matches!(stage, Stage::Awaits(_)), is_awaited);
        }
    }

    #[test]
    fn a_volume_stays_with_a_pod_that_is_not_evicted() {
        let left = Left::of("n1", &BTreeSet::new(), &[volume("Paired", "n1", "n2")], &nodes(), &[pod()]);
        assert!(left.awaited.is_empty() && left.staying == ["shop/data"], "{left:?}");
    }
}
