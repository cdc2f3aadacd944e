//! The expected sentence for each kind of problem. `docs/reference/why.md` lists the same sentences in a table.

use phalanx_pods::ties::{LocalData, Tie};
use serde_json::{Value, json};

use crate::{Facts, Told, explain, lines, well};

const NOW: &str = "2026-01-01T12:00:00Z";
/// The less specific findings that a user with fewer permissions gets.
const WEAKER: [&str; 9] = [
    "It is starting on m5.",
    "Container app was killed (exit code 137). It has been restarted 2 times, with increasing back-off.",
    "It no longer exists.",
    "It has no volume yet.",
    "Its claim data has no volume yet.",
    "It cannot be scheduled yet: pod has unbound immediate PersistentVolumeClaims.",
    "None of the 2 nodes can run it: 2 have no pod network.",
    "It has no pods: no node matches it.",
    "It has no pods yet.",
];

fn of(object: Value) -> Facts {
    Facts { object, now: NOW.parse().unwrap(), ..Facts::default() }
}

fn object(kind: &str, name: &str, spec: Value, status: Value) -> Value {
    let metadata = json!({"name": name, "namespace": "shop", "uid": "u", "labels": {"app": "web"}});
    json!({"kind": kind, "metadata": metadata, "spec": spec, "status": status})
}

fn condition(kind: &str, status: &str, reason: &str, message: &str) -> Value {
    json!({"type": kind, "status": status, "reason": reason, "message": message})
}

fn event(about: &Value, reason: &str, message: &str) -> Value {
    let whom = json!({"kind": about["kind"], "name": about["metadata"]["name"], "uid": "u"});
    json!({"type": "Warning", "reason": reason, "message": message, "involvedObject": whom, "lastTimestamp": "2026-01-01T11:58:00Z"})
}

fn ready() -> Value {
    json!([{"type": "Ready", "status": "True"}])
}

fn serving() -> Value {
    let containers = json!([{"name": "app", "ports": [{"name": "web", "containerPort": 8080}]}]);
    let status = json!({"phase": "Running", "conditions": ready()});
    object("Pod", "web-1", json!({"nodeName": "n1", "containers": containers}), status)
}

/// A pod whose container has restarted twice. `ended` sets the fields of its last terminated state.
fn crashing(ended: Value) -> Value {
    let mut last = json!({"startedAt": "2026-01-01T11:55:00Z", "finishedAt": "2026-01-01T11:58:00Z"});
    last.as_object_mut().unwrap().extend(ended.as_object().unwrap().clone());
    let waits = json!({"waiting": {"reason": "CrashLoopBackOff", "message": "back-off"}});
    let status = json!({"name": "app", "restartCount": 2, "state": waits, "lastState": {"terminated": last}});
    let containers = json!([{"name": "app", "image": "web:1", "resources": {"limits": {"memory": "64Mi"}}}]);
    let status = json!({"phase": "Running", "containerStatuses": [status]});
    object("Pod", "web-1", json!({"nodeName": "n1", "containers": containers}), status)
}

fn service(target: Value) -> Value {
    object(
        "Service",
        "web",
        json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": target}]}),
        json!({}),
    )
}

fn policy(ingress: Value) -> Value {
    object(
        "NetworkPolicy",
        "deny",
        json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": ingress}),
        json!({}),
    )
}

fn deleted(kind: &str, name: &str, finalizer: &str, conditions: Value) -> Value {
    let set = json!({"manager": "keeper", "fieldsV1": {"f:metadata": {"f:finalizers": {"v:\"x.org/keep\"": {}}}}});
    let since = "2026-01-01T11:00:00Z";
    let metadata = json!({"name": name, "deletionTimestamp": since, "finalizers": [finalizer], "managedFields": [set]});
    json!({"kind": kind, "metadata": metadata, "status": {"conditions": conditions}})
}

fn webhook() -> Value {
    let service = json!({"namespace": "shop", "name": "guard"});
    let hook = json!({"name": "guard.example.org", "failurePolicy": "Fail", "clientConfig": {"service": service}});
    json!({"kind": "ValidatingWebhookConfiguration", "metadata": {"name": "guard"}, "webhooks": [hook]})
}

/// A claim whose StorageClass does not exist, and its event.
fn unbound() -> (Value, Value) {
    let claim =
        object("PersistentVolumeClaim", "data", json!({"storageClassName": "fast"}), json!({"phase": "Pending"}));
    let unmade =
        event(&claim, "ProvisioningFailed", "storageclass.storage.k8s.io \"fast\" not found [MissingStorageClass]");
    (claim, unmade)
}

/// A pod that is waiting for the claim that `unbound` returns.
fn unbound_pod() -> Facts {
    let message = "0/3 nodes are available: pod has unbound immediate PersistentVolumeClaims.";
    let status =
        json!({"phase": "Pending", "conditions": [condition("PodScheduled", "False", "Unschedulable", message)]});
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
    let (claim, unmade) = unbound();
    Facts {
        events: vec![unmade],
        others: [("PersistentVolumeClaim", vec![claim])].into(),
        ..of(object("Pod", "db-0", json!({"volumes": [volume]}), status))
    }
}

/// A pod on a machine that does not have the data of its claim.
fn bereft_pod() -> (Value, &'static str) {
    let message = "MountVolume.SetUp failed for volume \"data\" : the data of the claim data-db-0 is not on this machine: there is no \
                   /disk/pvc-1. What would help: mount the disk that has it, or delete the claim and the pod to begin with an empty \
                   volume [VolumeDataMissing]";
    let waits = json!({"waiting": {"reason": "ContainerCreating", "message": message}});
    let status = json!({"phase": "Pending", "containerStatuses": [{"name": "app", "state": waits}]});
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data-db-0"}});
    (object("Pod", "db-0", json!({"nodeName": "m5", "volumes": [volume]}), status), message)
}

/// A claim whose volume is on the disk of m5. `nodes` are the nodes with that hostname.
fn claim_on_m5(nodes: Vec<Value>) -> Facts {
    let host = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["m5"]});
    let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [host]}]}});
    let volume = object("PersistentVolume", "pvc-1", json!({"nodeAffinity": affinity}), json!({}));
    Facts {
        others: [("PersistentVolume", vec![volume]), ("Node", nodes)].into(),
        ..of(object("PersistentVolumeClaim", "data-db-0", json!({"volumeName": "pvc-1"}), json!({"phase": "Bound"})))
    }
}

/// A pod that does not exist because its StatefulSet is waiting for an earlier one.
fn later_pod() -> Facts {
    let pod = |name: &str, status: Value| object("Pod", name, json!({}), status);
    let first = pod("db-0", json!({"phase": "Running", "conditions": ready()}));
    Facts {
        is_gone: true,
        pods: vec![first, pod("db-1", json!({"phase": "Pending"}))],
        others: [("StatefulSet", vec![object("StatefulSet", "db", json!({"replicas": 5}), json!({}))])].into(),
        ..of(pod("db-4", json!({})))
    }
}

/// Pods that are pending, restarting, missing their image, or gone.
fn pods() -> Vec<(Facts, Vec<&'static str>)> {
    let message = "0/3 nodes are available: 1 node(s) had untolerated taint {dedicated: db}, 2 Insufficient memory. \
                   What would help: free 300Mi of memory on n1, or tolerate the taint dedicated=db.";
    let unplaced = condition("PodScheduled", "False", "Unschedulable", message);
    let pending = object("Pod", "web-1", json!({}), json!({"phase": "Pending", "conditions": [unplaced]}));
    let message = "0/4 nodes are available: 1 node(s) had untolerated taint {dedicated: db}, 3 node(s) didn't match Pod's node \
                   affinity/selector. It is tied to n4: node(s) had untolerated taint {dedicated: db}; Insufficient cpu. \
                   What would help: tolerate the taint dedicated=db and free 500m of cpu on n4.";
    let unplaced = condition("PodScheduled", "False", "Unschedulable", message);
    let tied = object("Pod", "log-1", json!({}), json!({"phase": "Pending", "conditions": [unplaced]}));
    let message = "0/4 nodes are available: 1 node(s) had untolerated taint {node.kubernetes.io/unreachable: }, 3 node(s) didn't \
                   match PersistentVolume's node affinity. It is tied to m5: node(s) had untolerated taint \
                   {node.kubernetes.io/unreachable: }; node(s) were not ready.";
    let unplaced = condition("PodScheduled", "False", "Unschedulable", message);
    let cut_off = object("Pod", "db-0", json!({}), json!({"phase": "Pending", "conditions": [unplaced]}));
    let data = LocalData {
        claim: "data-db-0".to_owned(),
        has_backup: true,
        backup: "last verified backup 9h ago".to_owned(),
        restore_to: Some("m1".to_owned()),
        lacks_room: false,
    };
    let message = "0/4 nodes are available: 4 node(s) didn't match PersistentVolume's node affinity. It is tied to m5, which has \
                   its volume and is not in the cluster. What would help: join a machine with that disk as m5, or delete the \
                   claim data-db-0 and the pod to begin with an empty volume.";
    let unplaced = condition("PodScheduled", "False", "Unschedulable", message);
    let deserted = object("Pod", "db-0", json!({}), json!({"phase": "Pending", "conditions": [unplaced]}));
    let message =
        "0/2 nodes are available: 2 node(s) had untolerated taint {node.kubernetes.io/network-unavailable: }.";
    let unplaced = condition("PodScheduled", "False", "Unschedulable", message);
    let kept_away = object("Pod", "web-1", json!({}), json!({"phase": "Pending", "conditions": [unplaced]}));
    let message = "pods cannot be isolated as before: the machine allows no more user namespaces";
    let idle = json!({"conditions": [condition("NetworkUnavailable", "True", "PodsNotIsolated", message)]});
    let idle = object("Node", "n1", json!({}), idle);
    let killed = crashing(json!({"exitCode": 137, "signal": 9, "reason": "Error"}));
    let probed = vec![
        event(&killed, "Unhealthy", "Liveness probe failed: HTTP probe failed with statuscode: 500"),
        event(&killed, "Killing", "Container app failed liveness probe, will be restarted"),
    ];
    let words = [(("web-1".to_owned(), "app".to_owned()), "no database".to_owned())].into();
    let mut unpulled = crashing(json!({}));
    let message = "Back-off pulling image \"web:1\": ErrImagePull: cannot pull docker.io/library/web:1: docker.io: \
                   it has no such image [ImageNotFound]";
    unpulled["status"]["containerStatuses"][0]["state"] =
        json!({"waiting": {"reason": "ImagePullBackOff", "message": message}});
    let left = json!({"message": "Pod web-1 on node n2 was removed because the node was lost", "lastTimestamp": "2026-01-01T03:00:00Z"});
    let gone = json!({"kind": "Pod", "metadata": {"name": "web-1", "namespace": "shop"}});
    let (bereft, message) = bereft_pod();
    vec![
        (
            Facts { events: vec![event(&bereft, "FailedMount", message)], ..of(bereft) },
            vec![
                "pod/db-0: It cannot start on m5: the data of the claim data-db-0 is not on this machine: there is no /disk/pvc-1. \
                 What would help: mount the disk that has it, or delete the claim and the pod to begin with an empty volume.",
            ],
        ),
        (
            of(pending),
            vec![
                "pod/web-1: None of the 3 nodes can run it: 1 has the taint dedicated=db, which the pod does not tolerate, \
                 2 lack free memory. What would help: free 300Mi of memory on n1, or tolerate the taint dedicated=db.",
            ],
        ),
        (
            Facts { events: probed, ..of(killed) },
            vec![
                "pod/web-1: Container app was stopped because a probe failed: Liveness probe failed: HTTP probe failed with \
                 statuscode: 500. It has been restarted 2 times, with increasing back-off. What would help: make the container \
                 pass the probe, or correct the probe.",
            ],
        ),
        (
            Facts { logs: words, ..of(crashing(json!({"exitCode": 3, "reason": "Error"}))) },
            vec![
                "pod/web-1: Container app exited with code 3. It has been restarted 2 times, with increasing back-off. \
                 Last log output: \"no database\".",
            ],
        ),
        (
            of(crashing(json!({"exitCode": 137, "reason": "OOMKilled"}))),
            vec![
                "pod/web-1: Container app was killed because it exceeded its memory limit of 64Mi. It has been restarted \
                 2 times, with increasing back-off. What would help: raise its memory limit, or reduce its memory usage.",
            ],
        ),
        (
            unbound_pod(),
            vec![
                "pod/db-0: Its claim data has no volume yet: there is no StorageClass fast. \
                 What would help: create that StorageClass, or use an existing one.",
            ],
        ),
        (
            Facts {
                knows_nodes: true,
                ..of(object("Pod", "web-1", json!({"nodeName": "n7"}), json!({"phase": "Pending"})))
            },
            vec![
                "pod/web-1: There is no node n7: the pod will be deleted soon. What would help: create it again with another nodeName, \
                 or without one.",
            ],
        ),
        (
            of(unpulled),
            vec![
                "pod/web-1: Container app cannot get its image web:1: docker.io: it has no such image. \
                 What would help: correct the image name or tag, or if you built it here, run `phalanx image load web:1`.",
            ],
        ),
        (
            Facts { is_gone: true, past: vec![left], ..of(gone) },
            vec!["pod/web-1: It no longer exists. Pod web-1 on node n2 was removed because the node was lost."],
        ),
        (
            later_pod(),
            vec![
                "pod/db-4: It has not been created yet: statefulset/db starts its next pod when pod/db-1 is ready. \
                 What would help: run `phalanx why pod/db-1 -n shop`.",
            ],
        ),
        (
            of(tied),
            vec![
                "pod/log-1: It is tied to n4, which has the taint dedicated=db, which the pod does not tolerate, and lacks free cpu. \
                 What would help: tolerate the taint dedicated=db and free 500m of cpu on n4.",
            ],
        ),
        (
            Facts { ties: [("db-0".to_owned(), Some(Tie::Volume(data)))].into(), ..of(cut_off) },
            vec![
                "pod/db-0: It is tied to m5, which is lost, and is not ready. It cannot move to another node: its volume is there, last \
                 verified backup 9h ago. What would help: start m5 again. If it will not return, run `phalanx node remove m5`, and \
                 then `phalanx volume restore data-db-0 -n shop --node m1`, which loses the changes since the backup.",
            ],
        ),
        (
            of(deserted),
            vec![
                "pod/db-0: It is tied to m5, which has its volume and is not in the cluster. What would help: join a machine with that \
                 disk as m5, or delete the claim data-db-0 and the pod to begin with an empty volume.",
            ],
        ),
        (
            Facts { nodes: vec![idle], ..of(kept_away) },
            vec![
                "pod/web-1: None of the 2 nodes can run it: 2 have no pod network. n1 reports: pods cannot be isolated as \
                 before: the machine allows no more user namespaces.",
            ],
        ),
    ]
}

/// Unreachable Services and Ingresses.
fn services() -> Vec<(Facts, Vec<&'static str>)> {
    let closed = [("NetworkPolicy", vec![policy(json!([{"ports": [{"port": 443}]}]))])].into();
    let mut unready = serving();
    unready["status"]["conditions"] = json!([]);
    let mut deserted = ingress(80, vec![service(json!(80))]);
    deserted.others.insert("EndpointSlice", Vec::new());
    let class = object("IngressClass", "phalanx", json!({"controller": "phalanx.dev/ingress"}), json!({}));
    let classes = [("IngressClass", vec![class])].into();
    let shop = object("Ingress", "shop", json!({}), json!({}));
    let uncertified = event(&shop, "BadCertificate", "the TLS Secret \"web-tls\" does not exist");
    vec![
        (
            of(service(json!(8080))),
            vec![
                "service/web: It has no ready endpoints: no pod has the labels app=web. \
                 What would help: correct its selector or the pod labels.",
            ],
        ),
        (
            Facts { pods: vec![unready], ..of(service(json!(8080))) },
            vec![
                "service/web: It has no ready endpoints: its only pod is not ready.",
                "pod/web-1: It is starting on n1.",
            ],
        ),
        (
            Facts { pods: vec![serving()], ..of(service(json!("http"))) },
            vec![
                "service/web: Its port 80 does not work: no container of its pods has a port named http. \
                 What would help: correct its targetPort; the containers have web.",
            ],
        ),
        (
            Facts { pods: vec![serving()], ..of(service(json!(80))) },
            vec![
                "service/web: Its port 80 targets port 80 of its pods, which declare only 8080: connections fail unless they also \
                 listen on the target port. What would help: correct its targetPort.",
            ],
        ),
        (
            Facts { pods: vec![serving()], others: closed, ..of(service(json!("web"))) },
            vec![
                "service/web: No pod can connect to its port 80: the NetworkPolicy deny allows no traffic to it. \
                 What would help: allow the port in a NetworkPolicy for these pods.",
            ],
        ),
        (
            no_service("wbe", "shop"),
            vec![
                "service/wbe: There is no Service wbe in the namespace shop. What would help: use the name web, or create it.",
            ],
        ),
        (
            no_service("web", "default"),
            vec![
                "service/web: There is no Service web in the namespace default, but there is one in shop. \
                 What would help: use the name web.shop, or create it in default.",
            ],
        ),
        (
            ingress(80, Vec::new()),
            vec![
                "ingress/shop: Its route shop.example.org/ does not work: there is no Service web. \
                 What would help: create that Service, or correct the name.",
            ],
        ),
        (
            ingress(8080, vec![service(json!(80))]),
            vec![
                "ingress/shop: Its route shop.example.org/ does not work: the Service web has no port 8080. \
                 What would help: correct the port; that Service has 80.",
            ],
        ),
        (
            deserted,
            vec![
                "ingress/shop: Its route shop.example.org/ does not work: there are no ready endpoints for the Service web. \
                 What would help: run `phalanx why service/web -n shop`.",
            ],
        ),
        (
            Facts { others: classes, ..of(object("Ingress", "shop", json!({"ingressClassName": "nginx"}), json!({}))) },
            vec![
                "ingress/shop: No known controller serves it: there is no IngressClass nginx. What would help: create that IngressClass and \
                 its controller, or use another (available: phalanx).",
            ],
        ),
        (
            Facts { events: vec![uncertified], ..of(shop) },
            vec![
                "ingress/shop: It has no usable certificate: the TLS Secret \"web-tls\" does not exist. \
                 What would help: put the certificate and key in that Secret, or use another Secret.",
            ],
        ),
    ]
}

/// A request for a missing Service. The only Service is web in the namespace shop.
fn no_service(name: &str, namespace: &str) -> Facts {
    let others = [("Service", vec![service(json!(80))])].into();
    Facts {
        is_gone: true,
        others,
        ..of(json!({"kind": "Service", "metadata": {"name": name, "namespace": namespace}}))
    }
}

/// An Ingress that routes to `port` of the Service web, in a cluster that has `services`.
fn ingress(port: u16, services: Vec<Value>) -> Facts {
    let backend = json!({"service": {"name": "web", "port": {"number": port}}});
    let rule = json!({"host": "shop.example.org", "http": {"paths": [{"path": "/", "backend": backend}]}});
    let others = [("Service", services)].into();
    Facts { others, ..of(object("Ingress", "shop", json!({"rules": [rule]}), json!({}))) }
}

/// Workloads.
fn workloads() -> Vec<(Facts, Vec<&'static str>)> {
    let message = "ReplicaSet \"web-2\" has timed out progressing.";
    let late = condition("Progressing", "False", "ProgressDeadlineExceeded", message);
    let status = json!({"updatedReplicas": 1, "availableReplicas": 3, "conditions": [late]});
    let message = "admission webhook \"guard.example.org\" denied the request: no latest [WebhookDenied]";
    let refused = json!({"conditions": [condition("ReplicaFailure", "True", "FailedCreate", message)]});
    let message = "Job has reached the specified backoff limit";
    let failed = json!({"conditions": [condition("Failed", "True", "BackoffLimitExceeded", message)]});
    let spec = json!({"schedule": "*/10 * * * *", "concurrencyPolicy": "Forbid"});
    let running = json!({"active": [{"kind": "Job", "name": "nightly-1"}], "lastScheduleTime": "2026-01-01T11:30:00Z"});
    let message = "the HPA controller was unable to get the target's current scale: deployments.apps \"web\" not found";
    let unable = json!({"conditions": [condition("AbleToScale", "False", "FailedGetScale", message)]});
    let target = json!({"scaleTargetRef": {"kind": "Deployment", "name": "web"}, "maxReplicas": 3});
    let drivers = json!({"template": {"spec": {"nodeSelector": {"gpu": "yes"}}}});
    let nodes = [("Node", vec![object("Node", "n1", json!({}), json!({"conditions": ready()}))])].into();
    let servers = serde_json::from_value(json!({"spare": 1, "stuck": [], "full": "n1"})).unwrap();
    vec![
        (
            of(object("Deployment", "web", json!({"replicas": 3}), status)),
            vec![
                "deployment/web: Its rollout has stalled: 1 of 3 pods has the new template, and 3 are available. \
                 What would help: fix the new pods' problems, or `phalanx rollout undo deployment/web -n shop`.",
            ],
        ),
        (
            of(object("Deployment", "web", json!({"replicas": 3}), refused)),
            vec![
                "deployment/web: Its pods are rejected: admission webhook \"guard.example.org\" denied the request: no latest. \
                 What would help: comply with this webhook's rule, or change it.",
            ],
        ),
        (
            Facts { writers: servers, ..of(object("StatefulSet", "db", json!({"replicas": 3}), json!({}))) },
            vec![
                "statefulset/db: It cannot create new pods: the servers' disks are full. \
                 What would help: free disk space on n1; see `phalanx status` for details.",
            ],
        ),
        (
            Facts { others: nodes, ..of(object("DaemonSet", "gpus", drivers, json!({"desiredNumberScheduled": 0}))) },
            vec![
                "daemonset/gpus: It has no pods: no node has the labels gpu=yes. \
                 What would help: correct its nodeSelector or the node labels.",
            ],
        ),
        (
            of(object("Job", "import", json!({"backoffLimit": 0}), failed)),
            vec![
                "job/import: It has failed permanently: its pods have failed more often than its backoffLimit of 0 allows. \
                 What would help: fix the pods' problems, then delete it and create it again.",
            ],
        ),
        (
            of(object("CronJob", "nightly", spec, running)),
            vec![
                "cronjob/nightly: Its next job waits until job/nightly-1 has finished: concurrent jobs are not allowed \
                 (concurrencyPolicy Forbid). What would help: check why job/nightly-1 is taking so long, or allow concurrent jobs.",
            ],
        ),
        (
            of(object("HorizontalPodAutoscaler", "web", target, unable)),
            vec![
                "horizontalpodautoscaler/web: It cannot scale deployment/web: deployments.apps \"web\" not found. \
                 What would help: create deployment/web, or correct its scaleTargetRef.",
            ],
        ),
    ]
}

/// All other kinds.
fn others() -> Vec<(Facts, Vec<&'static str>)> {
    let message = "Some content in the namespace has finalizers remaining: x.org/keep in 1 resource instances";
    let remaining = json!([condition("NamespaceFinalizersRemaining", "True", "SomeFinalizersRemain", message)]);
    let silent = json!([condition("Ready", "Unknown", "NodeStatusUnknown", "Node stopped renewing its lease.")]);
    let mut of_up = object("Node", "n4", json!({}), json!({"conditions": silent}));
    of_up["metadata"]["labels"]["phalanx.dev/started-by"] = "up".into();
    let ending = json!([condition("Ready", "False", "KubeletNotReady", "node is shutting down")]);
    let (claim, unmade) = unbound();
    let error = condition("ModifyVolumeError", "True", "InvalidArgument", "9000 iops are too many");
    let change = json!({"status": "Infeasible", "targetVolumeAttributesClassName": "gold"});
    let refused = json!({"phase": "Bound", "modifyVolumeStatus": change, "conditions": [error]});
    let full = json!({"hard": {"pods": "2", "requests.cpu": "4"}, "used": {"pods": "2", "requests.cpu": "1500m"}});
    let counts = json!({"expectedPods": 2, "currentHealthy": 2, "desiredHealthy": 2, "disruptionsAllowed": 0});
    let budget = object("PodDisruptionBudget", "web", json!({"selector": {"matchLabels": {"app": "web"}}}), counts);
    let cordoned = object("Node", "n1", json!({"unschedulable": true}), json!({"conditions": ready()}));
    let taints = json!([
        {"key": "dedicated", "value": "db", "effect": "NoSchedule"},
        {"key": "node.kubernetes.io/disk-pressure", "effect": "NoSchedule"},
    ]);
    let tainted = object("Node", "n1", json!({"taints": taints}), json!({"conditions": ready()}));
    let nobody = [("Service", vec![]), ("EndpointSlice", vec![])].into();
    vec![
        (
            of(deleted("ConfigMap", "x", "x.org/keep", json!([]))),
            vec![
                "configmap/x: Its deletion is pending: x.org/keep is still among its finalizers, which keeper set. \
                 What would help: check that the controller for x.org/keep is running; if it was uninstalled, remove the finalizer with \
                 `phalanx edit configmap/x`.",
            ],
        ),
        (
            of(deleted("Namespace", "shop", "kubernetes", remaining)),
            vec![
                "namespace/shop: Its deletion is pending: Some content in the namespace has finalizers remaining: \
                 x.org/keep in 1 resource instances. What would help: check that the controllers for these finalizers are running; \
                 if they were uninstalled, remove the finalizers from those objects.",
            ],
        ),
        (
            of(object("Node", "n2", json!({}), json!({"conditions": silent}))),
            vec![
                "node/n2: It is lost: Node stopped renewing its lease. What would help: check that its machine and agent are \
                 running and can reach the servers, or `phalanx node remove n2` if it will not return.",
            ],
        ),
        (
            of(of_up),
            vec![
                "node/n4: It is lost: Node stopped renewing its lease. What would help: `phalanx chaos start n4`, \
                 or `phalanx chaos heal n4` if you partitioned it.",
            ],
        ),
        (
            of(object("Node", "n2", json!({}), json!({"conditions": ending}))),
            vec![
                "node/n2: It is not ready: node is shutting down. What would help: power off its machine, or restart the node to \
                 accept pods again.",
            ],
        ),
        (
            of(tainted),
            vec![
                "node/n1: It has the taint dedicated=db: only pods that tolerate it are scheduled on it. \
                 What would help: `phalanx taint node n1 dedicated:NoSchedule-` to allow other pods.",
            ],
        ),
        (
            Facts { events: vec![unmade], ..of(claim) },
            vec![
                "persistentvolumeclaim/data: It has no volume yet: there is no StorageClass fast. \
                 What would help: create that StorageClass, or use an existing one.",
            ],
        ),
        (
            Facts {
                pods: vec![bereft_pod().0],
                ..of(object("PersistentVolumeClaim", "data-db-0", json!({}), json!({"phase": "Bound"})))
            },
            vec![
                "persistentvolumeclaim/data-db-0: Its data is not on m5, where pod/db-0 is scheduled. What would help: mount the disk \
                 that has it, or delete the claim and the pod to begin with an empty volume.",
            ],
        ),
        (
            claim_on_m5(vec![object("Node", "m5", json!({}), json!({"conditions": silent}))]),
            vec![
                "persistentvolumeclaim/data-db-0: Its data is unreachable: its volume is on m5, which is lost. What would help: \
                 start m5 again, or `phalanx node remove m5` if it will not return.",
            ],
        ),
        (
            claim_on_m5(Vec::new()),
            vec![
                "persistentvolumeclaim/data-db-0: Its volume is on m5, which is not in the cluster. What would help: join a machine \
                 with that disk as m5, or delete this claim and its pods to start with an empty volume.",
            ],
        ),
        (
            of(object("PersistentVolumeClaim", "data", json!({"volumeAttributesClassName": "gold"}), refused)),
            vec![
                "persistentvolumeclaim/data: Its volume cannot be changed to the VolumeAttributesClass gold: \
                 9000 iops are too many. What would help: use another class.",
            ],
        ),
        (
            Facts { others: nobody, ..of(webhook()) },
            vec![
                "validatingwebhookconfiguration/guard: The API server cannot reach its webhook guard.example.org: there is no Service \
                 shop/guard. Matching requests are rejected. What would help: start the webhook server, or delete this configuration.",
            ],
        ),
        (
            of(object("ResourceQuota", "small", json!({}), full)),
            vec![
                "resourcequota/small: It is exhausted (2 of 2 pods): requests for more are rejected. \
                 What would help: raise it, or delete what is no longer needed.",
            ],
        ),
        (
            Facts {
                pods: vec![serving()],
                nodes: vec![cordoned.clone()],
                budgets: vec![budget.clone()],
                ..of(cordoned)
            },
            vec![
                "node/n1: It is cordoned: no new pods are scheduled on it. What would help: `phalanx uncordon n1` to accept pods again.",
                "pod/web-1: It cannot be evicted from the cordoned node n1: the PodDisruptionBudget web requires 2 healthy pods, and there \
                 are 2. What would help: add replicas, or relax the budget web.",
            ],
        ),
        (
            Facts { pods: vec![serving()], ..of(budget) },
            vec![
                "poddisruptionbudget/web: It allows no evictions, which blocks drains: it requires 2 healthy pods, and there are 2. \
                 What would help: add replicas, or relax the budget.",
            ],
        ),
    ]
}

/// Healthy objects.
fn healthy() -> Vec<(Facts, Vec<&'static str>)> {
    let open = [("NetworkPolicy", vec![policy(json!([{"from": [{"podSelector": {}}]}]))])].into();
    let done = json!({"conditions": [condition("Complete", "True", "CompletionsReached", "done")]});
    let slice = json!({"metadata": {"namespace": "shop", "labels": {"kubernetes.io/service-name": "guard"}},
        "endpoints": [{"conditions": {"ready": true}}]});
    let guarded =
        [("Service", vec![object("Service", "guard", json!({}), json!({}))]), ("EndpointSlice", vec![slice])].into();
    let all = vec![
        of(serving()),
        Facts { pods: vec![serving()], others: open, ..of(service(json!("web"))) },
        Facts { pods: vec![serving()], ..of(object("Deployment", "web", json!({"replicas": 1}), json!({}))) },
        of(object("Node", "n1", json!({}), json!({"conditions": ready()}))),
        of(object("PersistentVolumeClaim", "data", json!({}), json!({"phase": "Bound"}))),
        claim_on_m5(vec![object("Node", "m5", json!({}), json!({}))]),
        of(object("Job", "import", json!({}), done)),
        of(object("CronJob", "nightly", json!({"schedule": "0 13 * * *"}), json!({}))),
        Facts { others: guarded, ..of(webhook()) },
        ingress(80, vec![service(json!(80))]),
        of(object("ConfigMap", "x", Value::Null, Value::Null)),
    ];
    all.into_iter().map(|facts| (facts, Vec::new())).collect()
}

fn all() -> Vec<(Facts, Vec<&'static str>)> {
    [pods(), services(), workloads(), others(), healthy()].into_iter().flatten().collect()
}

#[test]
fn each_problem_has_its_message() {
    for (facts, expected) in all() {
        let told: Vec<String> = explain(&facts).iter().map(Told::line).collect();
        assert_eq!(told, expected);
    }
}

/// A user with fewer permissions may get a less specific finding, but never a wrong one.
#[test]
fn unobserved_object_is_never_reported_missing() {
    type Hide = fn(&mut Facts);
    let hide: [Hide; 6] = [
        |facts| {
            facts.others.clear();
            facts.writers = None;
        },
        |facts| facts.events.clear(),
        |facts| facts.nodes.clear(),
        |facts| facts.budgets.clear(),
        |facts| facts.logs.clear(),
        |facts| facts.past.clear(),
    ];
    let obstacles =
        |facts: &Facts| -> Vec<String> { explain(facts).into_iter().map(|told| told.finding.obstacle).collect() };
    for hidden in 1..1_u32 << hide.len() {
        for (mut facts, _) in all() {
            let whole = obstacles(&facts);
            for (_, hide) in hide.iter().enumerate().filter(|(at, _)| hidden & (1 << at) != 0) {
                hide(&mut facts);
            }
            for said in obstacles(&facts) {
                let is_weaker = !whole.is_empty() && WEAKER.contains(&&*said);
                assert!(whole.contains(&said) || is_weaker, "{said}\nis said of {}\nthough {whole:?}", facts.object);
            }
        }
    }
}

#[test]
fn removal_is_not_suggested_for_lost_node_started_by_up() {
    let removes = |facts: &Facts| explain(facts).iter().any(|told| told.line().contains("`phalanx node remove "));
    let label = |node: &mut Value| node["metadata"]["labels"]["phalanx.dev/started-by"] = "up".into();
    let mut lost = object("Node", "m5", json!({}), json!({}));
    label(&mut lost);
    let advised: Vec<Facts> = all().into_iter().map(|(facts, _)| facts).filter(removes).collect();
    assert!(advised.len() > 2, "of a node, a pod and a claim");
    for mut facts in advised {
        label(&mut facts.object);
        facts.others.get_mut("Node").into_iter().flatten().for_each(label);
        facts.nodes.push(lost.clone());
        assert!(!removes(&facts), "{}", facts.object);
    }
}

#[test]
fn only_similar_names_are_suggested() {
    let is_meant = |name: &str| crate::service::absent(&no_service(name, "shop")).is_some();
    assert_eq!(["wbe", "we", "webs", "db", "w", "redis"].map(is_meant), [true, true, true, false, false, false]);
}

#[test]
fn evidence_and_history_appear_below_the_message() {
    let (facts, _) = pods().into_iter().find(|(facts, _)| facts.events.len() == 2).unwrap();
    let before = json!({"message": "Pod web-0 left", "lastTimestamp": "2026-01-01T03:00:00Z"});
    let told = lines(&Facts { past: vec![before], ..facts });
    assert_eq!(
        told[1..],
        [
            "  container app ended 2m ago after 3m: exit code 137, signal 9, Error",
            "  event Unhealthy, 2m ago: Liveness probe failed: HTTP probe failed with statuscode: 500",
            "  event Killing, 2m ago: Container app failed liveness probe, will be restarted",
            "  9h ago: Pod web-0 left",
        ]
    );
}

#[test]
fn healthy_object_shows_useful_details() {
    let said: Vec<String> = healthy().iter().map(|(facts, _)| well(facts)).collect();
    let service =
        "No problems found; its pod is healthy. It accepts only connections that the NetworkPolicy deny allows.";
    assert_eq!(said[1], service);
    assert!(said.iter().any(|said| said == "No known problems. Its next job starts in 60m."), "{said:?}");
    let mut again = crashing(json!({"exitCode": 139, "signal": 11, "reason": "Error"}));
    again["status"]["conditions"] = ready();
    again["status"]["containerStatuses"][0]["state"] = json!({"running": {}});
    let restarted = "It is running after 2 restarts. Container app exited with code 139 (SIGSEGV: segmentation fault).";
    assert_eq!(well(&of(again.clone())), restarted);
    again["status"]["containerStatuses"][0]["lastState"] =
        json!({"terminated": {"exitCode": 0, "reason": "NodeStopped"}});
    assert_eq!(well(&of(again.clone())), "It is running after 2 restarts. Container app was stopped with its node.");
    for (code, end) in [(0, ""), (143, ""), (137, ", and killed after its grace period")] {
        again["status"]["containerStatuses"][0]["lastState"] =
            json!({"terminated": {"exitCode": code, "reason": "StoppedForBackup"}});
        let text = well(&of(again.clone()));
        assert!(text.contains(&format!("Container app was stopped for a backup of its volumes{end}.")), "{text}");
    }
    let message = "the node could not reach a leader";
    again["status"]["containerStatuses"][0]["lastState"] =
        json!({"terminated": {"exitCode": 137, "signal": 9, "reason": "NodeStopped", "message": message}});
    let cut_off = format!("It is running after 2 restarts. Container app was stopped: {message}.");
    assert_eq!(well(&of(again.clone())), cut_off);
    let message = "killed together with its node";
    again["status"]["containerStatuses"][0]["lastState"] =
        json!({"terminated": {"exitCode": 137, "signal": 9, "reason": "Error", "message": message}});
    assert_eq!(well(&of(again)), format!("It is running after 2 restarts. Container app was {message}."));
    let blind = Facts { unseen: vec!["nodes".to_owned()], ..of(serving()) };
    assert_eq!(well(&blind), "No known problems; it is running.");
}

#[test]
fn manual_lists_every_message() {
    let manual = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/why.md"));
    let manual = manual.expect("the manual is in the repository");
    for sentence in all().iter().filter_map(|(_, expected)| expected.first()?.split_once(": ")).map(|(_, says)| says) {
        assert!(manual.contains(&format!("| {sentence} |")), "docs/reference/why.md lacks: {sentence}");
    }
}

#[test]
fn a_claim_is_out_of_reach_as_soon_as_its_node_is_suspect() {
    let conditions = [condition("Ready", "True", "", ""), condition(phalanx_api::meta::SUSPECT, "True", "", "")];
    let facts = claim_on_m5(vec![object("Node", "m5", json!({}), json!({"conditions": conditions}))]);

    let told = crate::lines(&facts).concat();
    assert!(told.contains("its volume is on m5, which is not responding"), "{told}");
}
