//! A Deployment and a DaemonSet under the real cores of their controllers, of the node controller, the disruption
//! controller and the autoscaler. Only the store, the agents and placement are a model. One step is one second.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use phalanx_agent_api::usage::{ContainerUsage, NodeUsage, Usage};
use phalanx_api::failover::Settings;
use phalanx_failover::outage::Outages;
use phalanx_failover::taints::{is_marked, is_silent, judged, marked_back, marked_suspect};
use phalanx_failover::verdict::{Action, verdict};
use serde_json::{Value, from_value, json};

use crate::autoscaler::metrics::{Tolerance, Usages, propose};
use crate::autoscaler::pairs::counted_once;
use crate::pods::class::{Class, Listed, classify};
use crate::pods::failover::{awaits_report, is_displaced, one_each, replaces};
use crate::pods::{condition, is_ready, node_name};
use crate::{daemonset, deployment, disruption, replicaset};

pub const NODES: usize = 4;
/// The autoscaler's target, in bytes for each pod. The total load is this much for each initial replica.
const LOAD: u64 = 6_000;

#[derive(Clone, Copy, Debug)]
pub enum Image {
    First,
    Working,
    /// Never becomes Ready.
    Broken,
}

/// What happens to a cluster whose pods are all Ready.
#[derive(Clone, Debug)]
pub struct Change {
    pub replicas: i32,
    /// `maxSurge` and `maxUnavailable`.
    pub strategy: (i32, i32),
    pub image: Image,
    /// How many pods beyond `replicas` a quota allows.
    pub quota_room: Option<usize>,
    /// The node to drain, and how far below `replicas` the disruption budget is.
    pub drain: Option<(usize, i32)>,
    pub is_autoscaled: bool,
}

pub struct World {
    change: Change,
    not_ready_after: Duration,
    instant: Instant,
    now: Timestamp,
    outages: Outages,
    nodes: Vec<Arc<Node>>,
    deployment: Deployment,
    sets: Vec<Arc<ReplicaSet>>,
    pods: Vec<Arc<Pod>>,
    created: usize,
}

impl World {
    pub fn after(change: &Change, not_ready_after: Duration) -> World {
        let node = |index: usize| Arc::new(from_value(json!({"metadata": {"name": index.to_string()}})).unwrap());
        let mut manifest = workload("web", Image::First);
        manifest["spec"]["replicas"] = change.replicas.into();
        let rolling = json!({"maxSurge": change.strategy.0, "maxUnavailable": change.strategy.1});
        manifest["spec"]["strategy"] = json!({"type": "RollingUpdate", "rollingUpdate": rolling});

        let mut world = World {
            change: Change { image: Image::First, drain: None, is_autoscaled: false, ..*change },
            not_ready_after,
            instant: Instant::now(),
            now: Timestamp::from_second(1_800_000_000).unwrap(),
            outages: Outages::new(Instant::now()),
            nodes: (0..NODES).map(node).collect(),
            deployment: from_value(manifest).unwrap(),
            sets: Vec::new(),
            pods: Vec::new(),
            created: 0,
        };
        world.run(6, &BTreeSet::new());
        assert_eq!(world.ready_pods().len(), NODES + change.replicas as usize);

        world.change = change.clone();
        let template = workload("web", change.image)["spec"]["template"].take();
        world.deployment.spec.as_mut().unwrap().template = from_value(template).unwrap();
        world
    }

    pub fn ready_pods(&self) -> BTreeSet<String> {
        self.pods.iter().filter(|pod| is_ready(pod)).filter_map(|pod| pod.metadata.name.clone()).collect()
    }

    pub fn has_marked_pods(&self) -> bool {
        self.pods.iter().any(|pod| is_marked(pod))
    }

    pub fn run(&mut self, seconds: usize, silent: &BTreeSet<usize>) {
        for _ in 0..seconds {
            self.instant += Duration::from_secs(1);
            self.now += Duration::from_secs(1);
            self.mark_nodes(silent);
            self.report_pods();
            self.judge_pods();
            self.start_pods();
            self.reconcile_replica_sets();
            self.reconcile_deployment();
            self.reconcile_daemon_set();
            self.drain();
            self.autoscale();
        }
    }

    fn mark_nodes(&mut self, silent: &BTreeSet<usize>) {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            let marked = if silent.contains(&index) {
                marked_suspect(node, true, self.now)
            } else {
                marked_back(node, self.now)
            };
            if let Some(marked) = marked {
                *node = Arc::new(marked);
            }
            self.outages.observe(node, self.instant);
        }
    }

    /// A node that is back reports its pods a second after the leader has asked. They have been Ready all along.
    fn report_pods(&mut self) {
        for pod in &mut self.pods {
            if awaits_report(pod) && !is_silent(&self.nodes[node_of(pod).unwrap()]) {
                let since = condition(pod, "Ready").unwrap().last_transition_time.clone();
                let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": since});
                Arc::make_mut(pod).status = from_value(json!({"phase": "Running", "conditions": [ready]})).unwrap();
            }
        }
    }

    fn judge_pods(&mut self) {
        let replica_sets = self.sets.iter().map(|set| (**set).clone()).collect();
        let objects = Listed { replica_sets, deployments: vec![self.deployment.clone()], ..Listed::default() };
        self.pods.retain_mut(|pod| {
            let Some(node) = node_name(pod) else { return true };
            let contact = self.outages.contact(node);
            let mut verdict = verdict(pod, &contact, &Settings::default(), self.not_ready_after, self.instant);
            verdict.marks.is_displaced &=
                is_displaced(pod) || classify(pod, &objects).class() == Class::Interchangeable;
            if let Some(judged) = judged(pod, verdict.marks, self.now) {
                *pod = Arc::new(judged);
            }
            verdict.action == Action::Keep
        });
    }

    /// Binds each new pod to the emptiest node, which starts it a second later.
    fn start_pods(&mut self) {
        for index in 0..self.pods.len() {
            if self.pods[index].status.is_some() {
                continue;
            }
            let mut pod = (*self.pods[index]).clone();
            match node_of(&pod) {
                None => pod.spec.as_mut().unwrap().node_name = self.place(&pod).map(|node| node.to_string()),
                Some(node) if is_silent(&self.nodes[node]) => {}
                Some(_) => {
                    let is_broken = pod.spec.as_ref().unwrap().containers[0].image.as_deref() == Some("Broken");
                    let status = if is_broken { "False" } else { "True" };
                    let ready = json!({"type": "Ready", "status": status, "lastTransitionTime": self.now});
                    pod.status = from_value(json!({"phase": "Running", "conditions": [ready]})).unwrap();
                }
            }
            self.pods[index] = Arc::new(pod);
        }
    }

    fn place(&self, pod: &Pod) -> Option<usize> {
        let fits = |node: &usize| match daemonset::placement::target(pod).filter(|_| is_of(pod, "daemon")) {
            Some(target) => target == node.to_string(),
            None => self.change.drain.is_none_or(|(drained, _)| drained != *node),
        };
        let open = (0..NODES).filter(|node| !is_silent(&self.nodes[*node])).filter(fits);
        open.min_by_key(|node| self.pods_of("web").iter().filter(|pod| node_of(pod) == Some(*node)).count())
    }

    fn reconcile_replica_sets(&mut self) {
        for index in 0..self.sets.len() {
            let set = self.sets[index].clone();
            let pods = self.pods_of("web");
            let plan = replicaset::core::plan(&set, &pods, &pods, self.now);
            self.delete(&plan.delete);

            let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "controller": true,
                "name": set.metadata.name, "uid": set.metadata.uid});
            let new = || replicaset::core::new_pod(&set, from_value(owner.clone()).unwrap());
            for pod in (0..plan.create).map(|_| new()).chain(plan.extras.iter().map(|extra| extra.apply(new()))) {
                let used = one_each(&self.pods_of("web"), is_ready).len();
                let has_room = self.change.quota_room.is_none_or(|room| used < self.change.replicas as usize + room);
                if has_room || replaces(&pod).is_some() {
                    self.create(pod);
                }
            }

            let owned = replicaset::core::plan(&set, &self.pods_of("web"), &[], self.now).owned;
            Arc::make_mut(&mut self.sets[index]).status =
                Some(replicaset::core::status(&set, &owned, None, self.now).0);
        }
    }

    fn reconcile_deployment(&mut self) {
        let plan = deployment::core::plan(&self.deployment, &self.sets, &self.pods_of("web"), (self.now, self.now));
        for set in plan.update {
            let index = self.sets.iter().position(|known| known.metadata.uid == set.metadata.uid).unwrap();
            self.sets[index] = Arc::new(set);
        }
        if let Some(mut set) = plan.create {
            self.admit(&mut set.metadata);
            self.sets.push(Arc::new(set));
        }
        self.deployment.status = plan.status.or(self.deployment.status.take());
    }

    fn reconcile_daemon_set(&mut self) {
        let set: DaemonSet = from_value(workload("daemon", self.change.image)).unwrap();
        let hash = format!("{:?}", self.change.image);
        let plan = daemonset::core::plan(&daemonset::core::View {
            set: &set,
            hash: &hash,
            pods: &self.pods_of("daemon"),
            nodes: &self.nodes,
            way: None,
            collisions: 0,
            since: self.now,
            now: self.now,
        });
        self.delete(&plan.delete);
        for node in plan.create {
            self.create(daemonset::placement::new_pod(&set, &hash, &node));
        }
    }

    /// Evicts one pod, as the policy `AlwaysAllow` permits.
    fn drain(&mut self) {
        let Some((node, slack)) = self.change.drain else { return };
        let budget = json!({"metadata": {}, "spec": {"minAvailable": self.change.replicas - slack, "selector": {}}});
        let pods = self.pods_of("web");
        let status = disruption::core::plan(&from_value(budget).unwrap(), &pods, 0, self.now).status;
        let is_allowed = json!(status)["disruptionsAllowed"].as_i64() > Some(0);
        let evicted = pods.into_iter().find(|pod| node_of(pod) == Some(node) && (is_allowed || !is_ready(pod)));
        self.delete(evicted.as_slice());
    }

    /// All Ready pods share a constant load. The autoscaler follows each proposal at once, up to the initial size.
    fn autoscale(&mut self) {
        let pods = self.pods_of("web");
        let serving = pods.iter().filter(|pod| is_ready(pod));
        if !self.change.is_autoscaled || serving.clone().count() == 0 {
            return;
        }
        let memory_bytes = LOAD * self.change.replicas as u64 / serving.clone().count() as u64;
        let usage = Usage { cpu_nanocores: 0, memory_bytes };
        let measured = serving.filter(|pod| !is_silent(&self.nodes[node_of(pod).unwrap()]));
        let containers = measured
            .map(|pod| ContainerUsage { pod_uid: pod.metadata.uid.clone().unwrap(), container: "c".to_owned(), usage })
            .collect();
        let usages = Usages::of([NodeUsage { at: self.now, window_ms: 0, machine: usage, containers }]);

        let target = json!({"type": "AverageValue", "averageValue": LOAD.to_string()});
        let metric = from_value(json!({"type": "Resource", "resource": {"name": "memory", "target": target}})).unwrap();
        let replicas = self.deployment.spec.as_mut().unwrap().replicas.as_mut().unwrap();
        let state = (*replicas, Tolerance { up: 0.1, down: 0.1 }, self.now);
        if let Ok(proposal) = counted_once(&pods, *replicas, |pods| propose(&metric, pods, &usages, state)) {
            *replicas = proposal.replicas.clamp(1, self.change.replicas);
        }
    }

    fn pods_of(&self, app: &str) -> Vec<Arc<Pod>> {
        self.pods.iter().filter(|pod| is_of(pod, app)).cloned().collect()
    }

    fn create(&mut self, mut pod: Pod) {
        self.admit(&mut pod.metadata);
        self.pods.push(Arc::new(pod));
    }

    fn admit(&mut self, metadata: &mut ObjectMeta) {
        self.created += 1;
        let uid = format!("{:03}", self.created);
        metadata.name.get_or_insert(format!("{}{uid}", metadata.generate_name.as_deref().unwrap_or_default()));
        metadata.uid = Some(uid);
        metadata.creation_timestamp = Some(Time(self.now));
    }

    fn delete(&mut self, pods: &[Arc<Pod>]) {
        self.pods.retain(|pod| pods.iter().all(|deleted| deleted.metadata.uid != pod.metadata.uid));
    }
}

/// A workload whose pods tolerate an unreachable node for only five seconds.
fn workload(app: &str, image: Image) -> Value {
    let toleration = json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "tolerationSeconds": 5});
    let spec = json!({"containers": [{"name": "c", "image": format!("{image:?}")}], "tolerations": [toleration]});
    json!({
        "metadata": {"name": app, "namespace": "default", "uid": app},
        "spec": {"selector": {"matchLabels": {"app": app}}, "template": {"metadata": {"labels": {"app": app}}, "spec": spec}},
    })
}

fn is_of(pod: &Pod, app: &str) -> bool {
    pod.metadata.labels.as_ref().unwrap()["app"] == app
}

fn node_of(pod: &Pod) -> Option<usize> {
    node_name(pod).map(|name| name.parse().unwrap())
}
