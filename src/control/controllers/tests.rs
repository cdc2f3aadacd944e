//! The scheduler and all controllers together, on a real registry and a single-server store. Only the nodes are
//! simulated: a bound pod becomes Ready at once, and a terminating one is removed at once.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Event, Namespace, NamespaceCondition, Node, PersistentVolume, PersistentVolumeClaim, Pod,
    Secret, Service, ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::ClusterRole;
use phalanx_actors::{Exit, Strategy, SupervisorRef, SupervisorSpec, System};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::*;
use phalanx_api::failover::CONFIRMS_FEATURE;
use phalanx_api::{Kinds, Patch};
use phalanx_objects::{
    ApiObject, BOOTSTRAP_TOKEN_NAMESPACE, BOOTSTRAP_TOKEN_TYPE, DeleteOptions, Informer, InformerEvent,
    InformerOptions, ListOptions, Propagation, StatusReport, WriteOptions,
};
use phalanx_store::{ReplicatedStore, Store, store_of_one};

mod attachments;
mod autoscaler;
mod definitions;
mod dns;
mod failover;
mod false_alarm;
mod garbage;
mod job;
mod load_balancers;
mod policies;
mod ranges;
mod rollback;
mod taken_over;
mod workloads;

const WITHIN: Duration = Duration::from_secs(30);

/// The test cluster, also used by the tests in other modules.
pub(crate) struct Cluster {
    pub(crate) registry: Registry,
    store: ReplicatedStore,
    system: System,
    control: SupervisorRef,
    watches: Watches,
    servers: watch::Sender<BTreeSet<SocketAddr>>,
    kubelet: JoinHandle<()>,
    _dir: tempfile::TempDir,
}

impl Cluster {
    pub(crate) async fn start(nodes: usize) -> Cluster {
        Cluster::start_with(nodes, None).await
    }

    async fn start_with(nodes: usize, fault: Option<Fault>) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        for n in 0..nodes {
            let node: Node = serde_json::from_value(json!({"metadata": {
                "name": format!("node-{n}"),
                "labels": {"kubernetes.io/hostname": format!("node-{n}")},
            }}))
            .unwrap();
            let mut node = registry.api::<Node>().create(None, &node, &WriteOptions::default()).await.unwrap();
            node.status = serde_json::from_value(json!({
                "allocatable": {"cpu": "4", "memory": "8Gi", "pods": "110"},
                "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": Timestamp::now()}],
                "declaredFeatures": [CONFIRMS_FEATURE],
            }))
            .unwrap();
            registry.api::<Node>().update_status(&node, &WriteOptions::default()).await.unwrap();
        }
        let servers = watch::Sender::default();
        let deps = ControlDeps {
            registry: registry.clone(),
            recorder: Recorder::start(registry.clone()),
            runtime: Handle::current(),
            servers: servers.subscribe(),
            root: watch::Sender::new("root".into()).subscribe(),
            meter: autoscaler::meter(&registry),
            adapters: autoscaler::adapters(),
            ports: None,
            ingress_checks: phalanx_ingress::CHECKS,
            profiles: Vec::new(),
            fault,
        };
        let (children, watches) = lean_control_children(&deps);
        let system = System::builder("n1").build().unwrap();
        let control =
            children.into_iter().fold(SupervisorSpec::new("control", Strategy::RestForOne), SupervisorSpec::child);
        let control = system.start(control).await.unwrap();
        let kubelet = tokio::spawn(kubelet(registry.clone()));
        Cluster { registry, store, system, control, watches, servers, kubelet, _dir: dir }
    }

    /// Starts all controllers again, as a new leader does. They run for as long as the returned watches live.
    async fn next_term(&self) -> Watches {
        let deps = ControlDeps {
            registry: self.registry.clone(),
            recorder: Recorder::start(self.registry.clone()),
            runtime: Handle::current(),
            servers: self.servers.subscribe(),
            root: watch::Sender::new("root".into()).subscribe(),
            meter: autoscaler::meter(&self.registry),
            adapters: autoscaler::adapters(),
            ports: None,
            ingress_checks: phalanx_ingress::CHECKS,
            profiles: Vec::new(),
            fault: None,
        };
        let (children, watches) = lean_control_children(&deps);
        let control =
            children.into_iter().fold(SupervisorSpec::new("control", Strategy::RestForOne), SupervisorSpec::child);
        self.system.start(control).await.unwrap();
        watches
    }

    pub(crate) async fn stop(self) {
        self.kubelet.abort();
        self.system.shutdown().await;
        self.store.shutdown().await;
    }

    pub(crate) async fn create<K: ApiObject>(&self, value: Value) -> K {
        let object = serde_json::from_value(value).unwrap();
        self.registry.api::<K>().create(Some("default"), &object, &WriteOptions::default()).await.unwrap()
    }

    pub(crate) async fn list<K: ApiObject>(&self) -> Vec<K> {
        self.registry.api::<K>().list(None, &ListOptions::default()).await.unwrap()
    }

    pub(crate) async fn get<K: ApiObject>(&self, name: &str) -> K {
        self.registry.api::<K>().get(Some("default"), name).await.unwrap()
    }

    pub(crate) async fn patch<K: ApiObject>(&self, name: &str, patch: Value) -> K {
        let api = self.registry.api::<K>();
        api.patch(Some("default"), name, None, &Patch::Merge(patch), &WriteOptions::default()).await.unwrap()
    }

    pub(crate) async fn delete<K: ApiObject>(&self, name: &str, propagation: Option<Propagation>) {
        let options = DeleteOptions { propagation, ..DeleteOptions::default() };
        self.registry.api::<K>().delete(Some("default"), name, &options).await.unwrap();
    }

    /// Waits until the objects of a kind satisfy `holds`, checking after every write to the store.
    pub(crate) async fn until<K: ApiObject>(&self, what: &str, mut holds: impl FnMut(&[K]) -> bool) -> Vec<K> {
        let mut watch = self.store.watch("/registry/".to_owned(), String::new(), 0).unwrap();
        let deadline = Instant::now() + WITHIN;
        loop {
            let all = self.list::<K>().await;
            if holds(&all) {
                return all;
            }
            if Instant::now() > deadline {
                let names: Vec<Value> = all.iter().map(|object| serde_json::to_value(object).unwrap()).collect();
                panic!("never: {what}; there is {}", serde_json::to_string_pretty(&names).unwrap());
            }
            // A write in between ends this wait; the timeout is for conditions that depend only on time.
            let _ = tokio::time::timeout(Duration::from_millis(200), watch.next()).await;
        }
    }

    pub(crate) async fn ready_pods(&self, count: usize) -> Vec<Pod> {
        let ready = |pods: &[Pod]| {
            let active: Vec<_> = pods.iter().filter(|pod| pods::is_active(pod)).collect();
            active.len() == count && active.iter().all(|pod| pods::is_ready(pod))
        };
        let all = self.until(&format!("{count} ready pods"), ready).await;
        all.into_iter().filter(pods::is_active).collect()
    }

    async fn rolled_out(&self, name: &str, image: &str) -> Deployment {
        let done = |all: &[Deployment]| {
            all.iter().any(|d| {
                let (spec, status) = (d.spec.as_ref().unwrap(), d.status.clone().unwrap_or_default());
                let template = spec.template.spec.as_ref().unwrap();
                let wanted = spec.replicas;
                d.metadata.name.as_deref() == Some(name)
                    && template.containers[0].image.as_deref() == Some(image)
                    && status.observed_generation == d.metadata.generation
                    && status.updated_replicas == wanted
                    && status.replicas == wanted
                    && status.available_replicas == wanted
                    && status.conditions.iter().flatten().any(|c| c.reason.as_deref() == Some("NewReplicaSetAvailable"))
            })
        };
        self.until::<Deployment>(&format!("{name} rolled out to {image}"), done).await;
        self.get(name).await
    }

    pub(crate) async fn event(&self, reason: &str, message: &str) {
        let said = |events: &[Event]| {
            events.iter().any(|event| {
                event.reason.as_deref() == Some(reason)
                    && event.message.as_deref().is_some_and(|text| text.contains(message))
            })
        };
        self.until::<Event>(&format!("{reason}: {message}"), said).await;
    }
}

/// Simulates all nodes: runs bound pods, reports them again on request, and removes terminating ones.
async fn kubelet(registry: Registry) {
    let (_informer, events) = Informer::<Pod>::start(&registry, InformerOptions::default());
    let (mut events, mut batch, mut addresses) = (events.untyped(), Vec::new(), 0);
    while events.recv_many(&mut batch, 256).await > 0 {
        let mut reports = Vec::new();
        for event in batch.drain(..) {
            let InformerEvent::Applied { new: pod, .. } = event.typed::<Pod>() else { continue };
            let (namespace, name) = (pod.metadata.namespace.clone().unwrap(), pod.metadata.name.clone().unwrap());
            if pods::node_name(&pod).is_none() || pods::is_finished(&pod) {
                continue;
            }

            let is_starting = !pods::is_ready(&pod)
                // A lost node sends no reports.
                && pods::condition(&pod, "Ready").is_none_or(|told| told.reason.as_deref() != Some("NodeNotReady"))
                && pod.metadata.labels.as_ref().is_none_or(|l| !l.contains_key("never-ready"));
            if pods::is_terminating(&pod) {
                let now = DeleteOptions {
                    grace_period_seconds: Some(0),
                    uid: pod.metadata.uid.clone(),
                    ..DeleteOptions::default()
                };
                // The pod may already be gone.
                let _ = registry.api::<Pod>().delete(Some(&namespace), &name, &now).await;
            } else if is_starting || pods::failover::awaits_report(&pod) {
                let mut status = serde_json::to_value(pod.status.clone().unwrap_or_default()).unwrap();
                status["phase"] = json!("Running");
                addresses += 1;
                status["podIP"] = json!(format!("10.244.{}.{}", addresses / 250, addresses % 250 + 1));
                status["conditions"] = json!([
                    {"type": "PodScheduled", "status": "True"},
                    {"type": "Ready", "status": "True", "lastTransitionTime": Timestamp::now()},
                ]);
                reports.push(StatusReport { namespace, name, uid: pod.metadata.uid.clone().unwrap(), status });
            }
        }
        if !reports.is_empty() {
            let kind = registry.kinds().by_kind("", "v1", "Pod").cloned().unwrap();
            registry.update_status_many(&kind, reports).await;
        }
    }
}

fn deployment(name: &str, replicas: i32) -> Value {
    json!({
        "metadata": {"name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"containers": [{"name": "c", "image": "nginx:1"}]},
            },
        },
    })
}

fn by_node(pods: &[Pod]) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for pod in pods {
        *counts.entry(pods::node_name(pod).unwrap().to_owned()).or_default() += 1;
    }
    counts
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_becomes_ready_pods_spread_over_the_nodes() {
    let cluster = Cluster::start(3).await;
    cluster.create::<Deployment>(deployment("web", 6)).await;
    let pods = cluster.ready_pods(6).await;
    assert_eq!(by_node(&pods).into_values().collect::<Vec<_>>(), [2, 2, 2]);
    let done = cluster.rolled_out("web", "nginx:1").await;
    assert_eq!(done.metadata.annotations.unwrap()["deployment.kubernetes.io/revision"], "1");
    cluster.event("ScalingReplicaSet", "Scaled up replica set web-").await;
    cluster.event("SuccessfulCreate", "Created pod: web-").await;
    cluster.event("Scheduled", "Successfully assigned default/web-").await;
    let tree: HashSet<String> = cluster.system.tree().iter().map(|info| info.path.to_string()).collect();
    assert!(tree.contains("control/controllers/deployments/objects/default_web"), "{tree:?}");
    assert!(tree.contains("control/scheduler"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollout_undo_and_scaling_reach_the_desired_state() {
    let cluster = Cluster::start(3).await;
    cluster.create::<Deployment>(deployment("web", 4)).await;
    cluster.rolled_out("web", "nginx:1").await;
    let image = |image: &str| json!({"spec": {"template": {"spec": {"containers": [{"name": "c", "image": image}]}}}});
    cluster.patch::<Deployment>("web", image("nginx:2")).await;
    cluster.rolled_out("web", "nginx:2").await;
    cluster.patch::<Deployment>("web", image("nginx:1")).await;
    let back = cluster.rolled_out("web", "nginx:1").await;
    assert_eq!(back.metadata.annotations.unwrap()["deployment.kubernetes.io/revision"], "3");
    assert_eq!(cluster.list::<ReplicaSet>().await.len(), 2, "undo reuses the old set");
    cluster.patch::<Deployment>("web", json!({"spec": {"replicas": 7}})).await;
    cluster.ready_pods(7).await;
    cluster.patch::<Deployment>("web", json!({"spec": {"replicas": 1}})).await;
    cluster.ready_pods(1).await;
    cluster.rolled_out("web", "nginx:1").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recreate_terminates_all_old_pods_before_the_first_new_one() {
    let cluster = Cluster::start(2).await;
    let mut manifest = deployment("web", 3);
    manifest["spec"]["strategy"] = json!({"type": "Recreate"});
    cluster.create::<Deployment>(manifest).await;
    cluster.rolled_out("web", "nginx:1").await;
    let image = json!({"spec": {"template": {"spec": {"containers": [{"name": "c", "image": "nginx:2"}]}}}});
    cluster.patch::<Deployment>("web", image).await;
    cluster.rolled_out("web", "nginx:2").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_pod_is_replaced_and_never_twice() {
    let cluster = Cluster::start(3).await;
    cluster.create::<Deployment>(deployment("web", 5)).await;
    let pods = cluster.ready_pods(5).await;
    let mut ever: HashSet<String> = pods.iter().map(|pod| pod.metadata.uid.clone().unwrap()).collect();
    for round in 0..10 {
        let victim = cluster.ready_pods(5).await.remove(round % 5);
        cluster.delete::<Pod>(victim.metadata.name.as_deref().unwrap(), None).await;
        let gone = |pods: &[Pod]| pods.iter().all(|pod| pod.metadata.uid != victim.metadata.uid);
        cluster.until::<Pod>("the victim is gone", gone).await;
        for pod in cluster.ready_pods(5).await {
            ever.insert(pod.metadata.uid.unwrap());
        }
    }
    assert_eq!(ever.len(), 15, "one new pod for each deleted one");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pods_of_a_dead_node_are_replaced_on_others_and_it_can_come_back() {
    let cluster = Cluster::start(3).await;
    cluster.create::<Deployment>(deployment("web", 9)).await;
    let there = cluster.ready_pods(9).await.into_iter().filter(|pod| pods::node_name(pod) == Some("node-1"));
    let loss = nodes::node_lost(&cluster.registry, "node-1", there.map(Arc::new).collect()).await.unwrap();
    assert_eq!(loss, nodes::Loss { marked: true, evicted: 0 });
    assert!(nodes::node_dead(&cluster.registry, "node-1", || true).await.unwrap());
    let replaced = |pods: &[Pod]| {
        pods.len() == 9 && pods.iter().all(|pod| pods::is_ready(pod) && pods::node_name(pod) != Some("node-1"))
    };
    let nine = cluster.until::<Pod>("nine pods ready on the other nodes", replaced).await;
    let is_tainted = |nodes: &[Node]| nodes[1].spec.as_ref().unwrap().taints.as_ref().unwrap().len() == 4;
    cluster.until::<Node>("the proof has made the node not Ready", is_tainted).await;
    assert!(nodes::node_back(&cluster.registry, "node-1").await.unwrap());
    assert!(!nodes::node_back(&cluster.registry, "node-1").await.unwrap(), "said once");
    // The scheduler watches nodes and pods separately. Once it has placed this pod, it has seen the node return.
    let spec =
        json!({"containers": [{"name": "c", "image": "x"}], "nodeSelector": {"kubernetes.io/hostname": "node-1"}});
    cluster.create::<Pod>(json!({"metadata": {"name": "probe"}, "spec": spec})).await;
    cluster.ready_pods(10).await;
    cluster.delete::<Pod>("probe", None).await;
    cluster.patch::<Deployment>("web", json!({"spec": {"replicas": 12}})).await;
    let pods = cluster.ready_pods(12).await;
    let is_kept = |old: &Pod| pods.iter().any(|pod| pod.metadata.uid == old.metadata.uid);
    assert!(nine.iter().all(is_kept), "a ready pod was deleted");
    assert_eq!(by_node(&pods)["node-1"], 3, "a node that is back takes pods again");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unschedulable_pod_reports_why_and_is_scheduled_when_possible() {
    let cluster = Cluster::start(2).await;
    let pod = json!({
        "metadata": {"name": "picky"},
        "spec": {"containers": [{"name": "c", "image": "x"}], "nodeSelector": {"disk": "ssd"}},
    });
    cluster.create::<Pod>(pod).await;
    let message = "0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector. \
                   What would help: label one of 2 nodes disk=ssd.";
    let said = |pods: &[Pod]| {
        let condition = pods.first().and_then(|pod| pods::condition(pod, "PodScheduled"));
        condition.is_some_and(|c| c.status == "False" && c.message.as_deref() == Some(message))
    };
    cluster.event("FailedScheduling", message).await;
    assert!(said(&cluster.list::<Pod>().await), "who sees the event finds the same in the pod's status");
    let api = cluster.registry.api::<Node>();
    let label = Patch::Merge(json!({"metadata": {"labels": {"disk": "ssd"}}}));
    api.patch(None, "node-1", None, &label, &WriteOptions::default()).await.unwrap();
    let pods = cluster.ready_pods(1).await;
    assert_eq!(pods::node_name(&pods[0]), Some("node-1"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_higher_priority_pod_preempts_one_whose_disruption_budget_allows_it() {
    let cluster = Cluster::start(1).await;
    let pod = |name: &str, priority: i32| {
        let containers = json!([{"name": "c", "image": "x", "resources": {"requests": {"cpu": "2"}}}]);
        let meta = json!({"name": name, "labels": {"app": name}});
        json!({"metadata": meta, "spec": {"priority": priority, "containers": containers}})
    };
    let selector = json!({"matchLabels": {"app": "kept"}});
    let budget = json!({"metadata": {"name": "b"}, "spec": {"minAvailable": 1, "selector": selector}});
    cluster.create::<PodDisruptionBudget>(budget).await;
    cluster.create::<Pod>(pod("kept", 0)).await;
    cluster.create::<Pod>(pod("low", 0)).await;
    cluster.ready_pods(2).await;
    cluster.create::<Pod>(pod("high", 10)).await;
    let replaced = |pods: &[Pod]| {
        let ready = pods.iter().filter(|pod| pods::is_ready(pod));
        ready.filter_map(|pod| pod.metadata.name.as_deref()).collect::<BTreeSet<_>>()
            == BTreeSet::from(["high", "kept"])
    };
    cluster.until::<Pod>("high in the place of low", replaced).await;
    cluster.event("Preempted", "on node node-0").await;
    let mut critical = pod("critical", 2_000_001_000);
    critical["spec"]["containers"][0]["resources"]["requests"]["cpu"] = "3".into();
    cluster.create::<Pod>(critical).await;
    cluster.until::<Pod>("the critical pod alone", |all: &[Pod]| all.len() == 1 && pods::is_ready(&all[0])).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_preempts_no_more_pods_while_earlier_victims_terminate() {
    // More nodes than one preemption search compares, and no pod ever terminates.
    let cluster = Cluster::start(40).await;
    assert_eq!(cluster.control.stop().await, Exit::Shutdown);
    cluster.kubelet.abort();
    let pod = |name: &str, priority: i32| {
        let containers = json!([{"name": "c", "image": "x", "resources": {"requests": {"cpu": "3"}}}]);
        json!({"metadata": {"name": name}, "spec": {"priority": priority, "containers": containers}})
    };
    for n in 0..40 {
        let mut low = pod(&format!("low-{n}"), 0);
        low["spec"]["nodeName"] = json!(format!("node-{n}"));
        cluster.create::<Pod>(low).await;
    }
    cluster.delete::<Pod>("low-39", None).await;
    let mut high: Pod = cluster.create(pod("high", 10)).await;
    high.status.get_or_insert_default().nominated_node_name = Some("node-39".to_owned());
    cluster.registry.api::<Pod>().update_status(&high, &WriteOptions::default()).await.unwrap();
    let _watches = cluster.next_term().await;
    let is_refused = |pod: &Pod| pods::condition(pod, "PodScheduled").is_some_and(|told| told.status == "False");
    cluster.until::<Pod>("it was tried", |pods| pods.iter().any(is_refused)).await;
    let status = cluster.get::<Pod>("high").await.status.unwrap();
    assert_eq!(status.nominated_node_name.as_deref(), Some("node-39"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_no_execute_taint_evicts_pods_when_their_toleration_expires() {
    let cluster = Cluster::start(1).await;
    let pod = |name: &str, tolerations: Value| json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "x"}], "tolerations": tolerations}});
    cluster.create::<Pod>(pod("plain", json!([]))).await;
    cluster
        .create::<Pod>(pod(
            "brief",
            json!([{"key": "k", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1}]),
        ))
        .await;
    cluster.create::<Pod>(pod("stays", json!([{"key": "k", "operator": "Exists"}]))).await;
    cluster.ready_pods(3).await;
    let taint = Patch::Merge(json!({"spec": {"taints": [{"key": "k", "effect": "NoExecute"}]}}));
    cluster.registry.api::<Node>().patch(None, "node-0", None, &taint, &WriteOptions::default()).await.unwrap();
    let names = |pods: &[Pod]| pods.iter().map(|pod| pod.metadata.name.clone().unwrap()).collect::<Vec<_>>();
    cluster.until::<Pod>("plain leaves", |pods| names(pods) == ["brief", "stays"]).await;
    cluster.until::<Pod>("brief leaves", |pods| names(pods) == ["stays"]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_whose_reconciler_panics_is_retried_and_others_are_not_disturbed() {
    let attempts = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&attempts);
    let fault: Fault = Arc::new(move |key| {
        if key == "default/cursed" && seen.fetch_add(1, Ordering::SeqCst) < 3 {
            panic!("injected fault");
        }
    });
    let cluster = Cluster::start_with(2, Some(fault)).await;
    cluster.create::<Deployment>(deployment("cursed", 2)).await;
    cluster.create::<Deployment>(deployment("fine", 2)).await;
    cluster.rolled_out("fine", "nginx:1").await;
    cluster.rolled_out("cursed", "nginx:1").await;
    assert!(attempts.load(Ordering::SeqCst) > 3);
    let restarts = |name: &str| {
        let path = reconcile::object_path("control/controllers/deployments", name);
        cluster.system.tree().into_iter().find(|info| *info.path == *path).unwrap().restarts
    };
    assert_eq!((restarts("default/cursed"), restarts("default/fine")), (3, 0));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn losing_leadership_stops_all_controllers_promptly_and_a_new_term_resumes() {
    let cluster = Cluster::start(3).await;
    cluster.create::<Deployment>(deployment("web", 4)).await;
    cluster.ready_pods(4).await;
    cluster.patch::<Deployment>("web", json!({"spec": {"replicas": 30}})).await;
    let began = Instant::now();
    assert_eq!(cluster.control.stop().await, Exit::Shutdown);
    assert!(began.elapsed() < WITHIN, "took {:?}", began.elapsed());
    assert!(cluster.system.tree().is_empty());
    let _watches = cluster.next_term().await;
    cluster.ready_pods(30).await;
    assert!(cluster.watches.pods.informer().is_synced());
    cluster.stop().await;
}

fn ready_endpoints(slices: &[EndpointSlice], service: &str) -> Vec<String> {
    let of = |slice: &&EndpointSlice| ownership::controller_of(&slice.metadata).is_some_and(|o| o.name == service);
    let all = slices.iter().filter(of).flat_map(|slice| slice.endpoints.iter().flatten());
    let ready = all.filter(|endpoint| endpoint.conditions.as_ref().is_some_and(|c| c.ready == Some(true)));
    ready.map(|endpoint| endpoint.addresses[0].clone()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_services_endpoints_follow_its_pods() {
    let cluster = Cluster::start(2).await;
    let service = json!({"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
    cluster.create::<Service>(service).await;
    cluster.until::<EndpointSlice>("an empty slice", |all| all.len() == 1).await;
    cluster.create::<Deployment>(deployment("web", 3)).await;
    cluster.until::<EndpointSlice>("three endpoints", |all| ready_endpoints(all, "web").len() == 3).await;
    let listed = |all: &[Endpoints]| {
        let subsets = all.iter().flat_map(|endpoints| endpoints.subsets.iter().flatten());
        subsets.flat_map(|subset| subset.addresses.iter().flatten()).count()
    };
    cluster.until::<Endpoints>("the older form", |all| listed(all) == 3).await;
    // A terminating pod is out of service at once.
    let victim = cluster.ready_pods(3).await.remove(0);
    let address = victim.status.as_ref().unwrap().pod_ip.clone().unwrap();
    let began = Instant::now();
    cluster.delete::<Pod>(victim.metadata.name.as_deref().unwrap(), None).await;
    cluster.until::<EndpointSlice>("it leaves", |all| !ready_endpoints(all, "web").contains(&address)).await;
    println!("out of service after {:?}", began.elapsed());
    cluster.until::<EndpointSlice>("its successor comes", |all| ready_endpoints(all, "web").len() == 3).await;
    // A Service without a selector uses the Endpoints that a user writes.
    cluster.create::<Service>(json!({"metadata": {"name": "db"}, "spec": {"ports": [{"port": 5432}]}})).await;
    let by_hand = json!({"metadata": {"name": "db"}, "subsets": [{"addresses": [{"ip": "192.0.2.9"}], "ports": [{"port": 5432}]}]});
    cluster.create::<Endpoints>(by_hand).await;
    let copied = |all: &[EndpointSlice]| ready_endpoints(all, "db") == ["192.0.2.9"];
    cluster.until::<EndpointSlice>("hand-written endpoints", copied).await;
    cluster.delete::<Endpoints>("db", None).await;
    cluster.delete::<Service>("web", Some(Propagation::Background)).await;
    cluster.until::<EndpointSlice>("no slices", <[EndpointSlice]>::is_empty).await;
    cluster.until::<Endpoints>("no endpoints", <[Endpoints]>::is_empty).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_find_the_api_and_its_certificate_in_every_namespace() {
    let cluster = Cluster::start(1).await;
    let servers = |list: &[&str]| list.iter().map(|server| server.parse().unwrap()).collect::<BTreeSet<SocketAddr>>();
    cluster.servers.send_replace(servers(&["192.0.2.1:6443", "192.0.2.2:6443"]));
    cluster.until::<EndpointSlice>("both servers", |all| ready_endpoints(all, "kubernetes").len() == 2).await;
    assert_eq!(cluster.get::<Service>("kubernetes").await.spec.unwrap().cluster_ip.as_deref(), Some("10.96.0.1"));
    cluster.servers.send_replace(servers(&["192.0.2.2:6443"]));
    cluster.until::<EndpointSlice>("one server", |all| ready_endpoints(all, "kubernetes") == ["192.0.2.2"]).await;
    cluster.delete::<Service>("kubernetes", None).await;
    let is_api = |service: &Service| service.metadata.name.as_deref() == Some("kubernetes");
    cluster.until::<Service>("it is made again", |all| all.iter().any(is_api)).await;
    cluster.until::<ServiceAccount>("an account each", |all| all.len() == 4).await;
    let whole = |all: &[ConfigMap]| {
        let roots = all.iter().filter(|map| map.metadata.name.as_deref() == Some("kube-root-ca.crt"));
        roots.map(|map| &map.data.as_ref().unwrap()["ca.crt"]).eq(["root"; 4])
    };
    cluster.until::<ConfigMap>("a certificate each", whole).await;
    cluster.delete::<ConfigMap>("kube-root-ca.crt", None).await;
    cluster.until::<ConfigMap>("it comes back", whole).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ingress_problem_is_reported_once() {
    let cluster = Cluster::start(1).await;
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let tls = json!([{"hosts": ["a.example"], "secretName": "web-tls"}]);
    let annotations = json!({"nginx.ingress.kubernetes.io/ssl-redirect": "yes"});
    let meta = json!({"name": "web", "annotations": annotations});
    let ingress = json!({"metadata": meta, "spec": {"defaultBackend": backend, "tls": tls}});
    cluster.create::<Ingress>(ingress).await;
    cluster.event("BadAnnotation", "ssl-redirect: \"yes\" is neither true nor false").await;
    cluster.event("BadCertificate", "the TLS Secret \"web-tls\" does not exist").await;
    let made = || rcgen::generate_simple_self_signed(vec!["a.example".to_owned()]).unwrap();
    let (one, other) = (made(), made());
    let data = json!({"tls.crt": one.cert.pem(), "tls.key": other.signing_key.serialize_pem()});
    let secret = json!({"metadata": {"name": "web-tls"}, "type": "kubernetes.io/tls", "stringData": data});
    cluster.create::<Secret>(secret).await;
    cluster.event("BadCertificate", "its key does not match its certificate").await;
    // The Ingress has been reconciled more than once by now.
    let events = cluster.list::<Event>().await;
    let counts: Vec<_> = events
        .iter()
        .filter(|event| event.reason.as_deref() == Some("BadCertificate"))
        .map(|event| event.count)
        .collect();
    assert_eq!(counts, [Some(1), Some(1)]);
    // The resolution is reported too.
    let key = json!({"tls.key": one.signing_key.serialize_pem()});
    cluster.patch::<Secret>("web-tls", json!({"stringData": key})).await;
    cluster.event("GoodCertificate", "its key does not match its certificate").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ingress_fixed_while_leaderless_is_reported_resolved_by_the_next_leader() {
    let cluster = Cluster::start(1).await;
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let annotations = json!({"nginx.ingress.kubernetes.io/ssl-redirect": "yes"});
    let ingress = json!({"metadata": {"name": "web", "annotations": annotations}, "spec": {"defaultBackend": backend}});
    cluster.create::<Ingress>(ingress).await;
    let wrong = "ssl-redirect: \"yes\" is neither true nor false";
    cluster.event("BadAnnotation", wrong).await;
    assert_eq!(cluster.control.stop().await, Exit::Shutdown);
    let mended = json!({"metadata": {"annotations": {"nginx.ingress.kubernetes.io/ssl-redirect": "true"}}});
    cluster.patch::<Ingress>("web", mended).await;
    let _watches = cluster.next_term().await;
    cluster.event("GoodAnnotation", wrong).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_waits_for_its_claim_and_follows_its_volume() {
    let cluster = Cluster::start(3).await;
    let pod = |name: &str| {
        json!({"metadata": {"name": name}, "spec": {
            "containers": [{"name": "c", "image": "x"}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}],
        }})
    };
    cluster.create::<Pod>(pod("first")).await;
    cluster.event("FailedScheduling", "persistentvolumeclaim \"data\" not found").await;
    let claim = json!({
        "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    });
    let claim: PersistentVolumeClaim = cluster.create(claim).await;
    assert_eq!(claim.spec.unwrap().storage_class_name.as_deref(), Some("local-path"), "the default class");
    let first = cluster.ready_pods(1).await.remove(0);
    let node = pods::node_name(&first).unwrap().to_owned();
    let bound =
        |all: &[PersistentVolume]| all.iter().any(|v| v.status.as_ref().unwrap().phase.as_deref() == Some("Bound"));
    cluster.until::<PersistentVolume>("a volume", bound).await;
    for name in ["second", "third"] {
        cluster.create::<Pod>(pod(name)).await;
    }
    let pods = cluster.ready_pods(3).await;
    assert!(pods.iter().all(|pod| pods::node_name(pod) == Some(&node)), "where the volume lies");
    // The volume grows when its claim requests more.
    let more = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    cluster.patch::<PersistentVolumeClaim>("data", more).await;
    let has_grown = |all: &[PersistentVolumeClaim]| {
        let holds = all[0].status.as_ref().and_then(|status| status.capacity.as_ref()?.get("storage"));
        holds.is_some_and(|size| size.0 == "2Gi")
    };
    cluster.until::<PersistentVolumeClaim>("a larger volume", has_grown).await;
    // The claim outlives its deletion while pods hold it, and the volume goes with it.
    cluster.delete::<PersistentVolumeClaim>("data", None).await;
    assert!(cluster.get::<PersistentVolumeClaim>("data").await.metadata.deletion_timestamp.is_some());
    for name in ["first", "second", "third"] {
        cluster.delete::<Pod>(name, None).await;
    }
    cluster.until::<PersistentVolumeClaim>("no claim", <[PersistentVolumeClaim]>::is_empty).await;
    cluster.until::<PersistentVolume>("no volume", <[PersistentVolume]>::is_empty).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_account_token_secret_is_populated_and_deleted_with_the_account() {
    let cluster = Cluster::start(0).await;
    cluster.create::<ServiceAccount>(json!({"metadata": {"name": "robot"}})).await;
    for (name, account) in [("key", "robot"), ("lost", "nobody")] {
        let metadata = json!({"name": name, "annotations": {"kubernetes.io/service-account.name": account}});
        cluster.create::<Secret>(json!({"metadata": metadata, "type": serviceaccounts::SECRET_TYPE})).await;
    }
    let filled = |all: &[Secret]| all.len() == 1 && all[0].data.as_ref().is_some_and(|data| data.len() == 3);
    let secrets = cluster.until::<Secret>("one, with all that it needs", filled).await;
    let token_of = |all: &[Secret]| String::from_utf8(all[0].data.as_ref().unwrap()["token"].0.clone()).unwrap();
    let first = token_of(&secrets);
    assert_eq!(cluster.registry.authenticate(&first).await.unwrap().name, "robot");

    // After a key rotation, old tokens stay valid as long as their key.
    cluster.registry.replace_token_key(3_600).await.unwrap();
    let second = token_of(&cluster.until::<Secret>("another token", |all| token_of(all) != first).await);
    for token in [&first, &second] {
        assert_eq!(cluster.registry.authenticate(token).await.unwrap().name, "robot");
    }
    cluster.registry.replace_token_key(0).await.unwrap();
    let third = token_of(&cluster.until::<Secret>("yet another", |all| token_of(all) != second).await);
    assert_eq!(cluster.registry.authenticate(&third).await.unwrap().name, "robot");
    for token in [&first, &second] {
        assert_eq!(cluster.registry.authenticate(token).await.unwrap_err().http_code(), 401, "its key has ended");
    }
    cluster.delete::<ServiceAccount>("robot", None).await;
    cluster.until::<Secret>("none", <[Secret]>::is_empty).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_expired_bootstrap_tokens_are_deleted() {
    let cluster = Cluster::start(0).await;
    for (id, end) in [("bbbbbb", "9001-01-01T00:00:00Z"), ("aaaaaa", "2001-01-01T00:00:00Z")] {
        let secret = json!({"metadata": {"name": id}, "type": BOOTSTRAP_TOKEN_TYPE, "stringData": {"expiration": end}});
        let secret: Secret = serde_json::from_value(secret).unwrap();
        let api = cluster.registry.api::<Secret>();
        api.create(Some(BOOTSTRAP_TOKEN_NAMESPACE), &secret, &WriteOptions::default()).await.unwrap();
    }
    let one = |all: &[Secret]| all.len() == 1 && all[0].metadata.name.as_deref() == Some("bbbbbb");
    cluster.until::<Secret>("the one that counts", one).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_aggregated_role_has_the_rules_of_its_sources_while_they_exist() {
    let cluster = Cluster::start(0).await;
    let label = "rbac.authorization.k8s.io/aggregate-to-view";
    let rules = json!([{"apiGroups": ["example.com"], "resources": ["things"], "verbs": ["get"]}]);
    let things: ClusterRole =
        serde_json::from_value(json!({"metadata": {"name": "things", "labels": {label: "true"}}, "rules": rules}))
            .unwrap();
    let api = cluster.registry.api::<ClusterRole>();
    api.create(None, &things, &WriteOptions::default()).await.unwrap();
    // `view` is aggregated into `edit`, and `edit` into `admin`.
    let gathered = |all: &[ClusterRole]| {
        let has = |role: &&ClusterRole| {
            role.rules.iter().flatten().any(|rule| things.rules.iter().flatten().any(|r| r == rule))
        };
        all.iter().filter(has).count()
    };
    cluster.until::<ClusterRole>("itself, view, edit and admin", |all| gathered(all) == 4).await;
    api.delete(None, "things", &DeleteOptions::default()).await.unwrap();
    cluster.until::<ClusterRole>("nobody", |all| gathered(all) == 0).await;
    cluster.stop().await;
}
