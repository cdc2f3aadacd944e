//! The explanations that `why` gives in a cluster with many deliberate problems.

use axum::http::Request;
use phalanx::k8s_openapi::api::batch::v1::Job;
use phalanx::k8s_openapi::api::core::v1::Namespace;
use phalanx::kube::{Api, Client};
use serde_json::Value;

use super::*;

/// Each problem is one document, or a group of related documents.
const TROUBLES: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: held}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: small}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: kept, finalizers: [x.org/keep]}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: kept, namespace: held, finalizers: [x.org/keep]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: big}, spec: {containers: [{name: c, image: task/serve, resources: {requests: {cpu: '1000'}}}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: crash}, spec: {containers: [{name: c, image: task/crash}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: silent}
spec: {containers: [{name: c, image: task/serve, livenessProbe: {tcpSocket: {port: 1}, periodSeconds: 1, failureThreshold: 1}}]}
---
apiVersion: v1
kind: Pod
metadata: {name: unready, labels: {app: unready}}
spec: {containers: [{name: c, image: task/serve, readinessProbe: {tcpSocket: {port: 1}, periodSeconds: 1}}]}
---
{apiVersion: v1, kind: Service, metadata: {name: unready}, spec: {selector: {app: unready}, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: misnumbered}, spec: {selector: {app: web}, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: unknown}, spec: {containers: [{name: c, image: task/unknown}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: forced}, spec: {nodeName: n1, containers: [{name: c, image: task/unknown}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: mover}, spec: {nodeName: n2, containers: [{name: c, image: task/serve}]}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: forever}
spec:
  template:
    spec: {restartPolicy: Never, nodeSelector: {kubernetes.io/hostname: n2}, containers: [{name: c, image: task/serve}]}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: gpus}
spec:
  selector: {matchLabels: {app: gpus}}
  template:
    metadata: {labels: {app: gpus}}
    spec: {nodeSelector: {gpu: 'yes'}, containers: [{name: c, image: task/serve}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {nodeName: n1, containers: [{name: c, image: task/serve, ports: [{name: web, containerPort: 8080}]}]}
---
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: web}, spec: {minAvailable: 1, selector: {matchLabels: {app: web}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: refused}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: 1}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: nobody}, spec: {selector: {app: wbe}, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: misnamed}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: http}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: closed}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: web}]}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {}, policyTypes: [Ingress]}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: late}
spec:
  progressDeadlineSeconds: 1
  selector: {matchLabels: {app: late}}
  template:
    metadata: {labels: {app: late}}
    spec: {containers: [{name: c, image: task/serve, resources: {requests: {cpu: '1000'}}}]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: guard}
webhooks:
- name: guard.example.org
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: {service: {namespace: default, name: guard}}
  objectSelector: {matchLabels: {app: guarded}}
  rules: [{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: guarded}
spec:
  selector: {matchLabels: {app: guarded}}
  template:
    metadata: {labels: {app: guarded}}
    spec: {containers: [{name: c, image: task/serve}]}
---
{apiVersion: v1, kind: ResourceQuota, metadata: {name: none, namespace: small}, spec: {hard: {pods: '0'}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: full, namespace: small}
spec:
  selector: {matchLabels: {app: full}}
  template:
    metadata: {labels: {app: full}}
    spec: {containers: [{name: c, image: task/serve}]}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {storageClassName: fast, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: twice}
spec: {storageClassName: replicated, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: twice}
spec: {containers: [{name: c, image: task/serve}], volumes: [{name: v, persistentVolumeClaim: {claimName: twice}}]}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: left}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  local: {path: /left}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [n9]}]}]}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: left}
spec: {storageClassName: '', volumeName: left, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: import}
spec:
  backoffLimit: 0
  template: {spec: {restartPolicy: Never, containers: [{name: c, image: task/crash}]}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: nightly}
spec:
  schedule: '0 3 * * *'
  suspend: true
  jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: task/serve}]}}}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web}
spec: {maxReplicas: 3, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: absent}}
";

/// Object paths and the text expected in their explanations.
const SENTENCES: [(&str, &str); 29] = [
    (
        "/api/v1/namespaces/default/pods/big",
        "None of the 2 nodes can run it: 2 lack free cpu. What would help: add a node",
    ),
    ("/api/v1/namespaces/default/pods/crash", "Container c exited with code 1."),
    ("/api/v1/namespaces/default/pods/crash", "Last log output: \"no database\"."),
    (
        "/api/v1/namespaces/default/pods/unknown",
        "2 didn't have the task unknown. What would help: start a node whose program registers the task unknown",
    ),
    ("/api/v1/namespaces/default/pods/forced", "Container c cannot start: "),
    (
        "/api/v1/namespaces/default/pods/silent",
        "Container c was stopped because a probe failed: Liveness probe failed: ",
    ),
    ("/api/v1/namespaces/default/pods/unready", "Container c is running but not ready: Readiness probe failed: "),
    ("/api/v1/namespaces/default/services/unready", "It has no ready endpoints: its only pod is not ready."),
    (
        "/api/v1/namespaces/default/services/misnumbered",
        "Its port 80 targets port 80 of its pods, which declare only 8080:",
    ),
    ("/api/v1/namespaces/default/services/nobody", "It has no ready endpoints: no pod has the labels app=wbe."),
    ("/api/v1/namespaces/default/services/misnamed", "no container of its pods has a port named http."),
    (
        "/api/v1/namespaces/default/services/closed",
        "No pod can connect to its port 80: the NetworkPolicy deny allows no traffic to it.",
    ),
    (
        "/api/v1/namespaces/default/services/closd",
        "There is no Service closd in the namespace default. What would help: use the name closed",
    ),
    ("/apis/apps/v1/namespaces/default/daemonsets/gpus", "It has no pods: no node has the labels gpu=yes."),
    ("/apis/apps/v1/namespaces/default/deployments/guarded", "failed calling webhook \"guard.example.org\""),
    (
        "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations/guard",
        "The API server cannot reach its webhook guard.example.org: there is no Service default/guard.",
    ),
    (
        "/apis/apps/v1/namespaces/small/deployments/full",
        "What would help: raise the ResourceQuota none, or request less.",
    ),
    ("/api/v1/namespaces/small/resourcequotas/none", "It is exhausted (0 of 0 pods): requests for more are rejected."),
    ("/api/v1/namespaces/default/persistentvolumeclaims/data", "It has no volume yet: there is no StorageClass fast."),
    ("/api/v1/namespaces/default/persistentvolumeclaims/twice", "n1: its loss would leave no server that can lead"),
    ("/api/v1/namespaces/default/pods/twice", "n2: its loss would leave no majority of the machines"),
    ("/api/v1/namespaces/default/persistentvolumeclaims/left", "Its volume is on n9, which is not in the cluster."),
    (
        "/apis/batch/v1/namespaces/default/jobs/import",
        "It has failed permanently: its pods have failed more often than its backoffLimit of 0 allows.",
    ),
    ("/apis/batch/v1/namespaces/default/cronjobs/nightly", "It is suspended and starts no jobs."),
    (
        "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers/web",
        "It cannot scale deployment/absent: deployments.apps \"absent\" not found.",
    ),
    ("/api/v1/namespaces/default/configmaps/kept", "Its deletion is pending: x.org/keep is still among its finalizers"),
    ("/api/v1/namespaces/held", "What would help: check that the controllers for these finalizers are running"),
    ("/apis/apps/v1/namespaces/default/deployments/late", "Its rollout has stalled: "),
    (
        "/api/v1/namespaces/small/services/closed",
        "There is no Service closed in the namespace small, but there is one in default.",
    ),
];

/// Polls until the explanation contains `expected`.
async fn says(client: &Client, path: &str, expected: &str) {
    // Escape the text as it appears in JSON.
    let escaped = expected.replace('"', "\\\"");
    let explained = async || {
        let request = Request::get(format!("/phalanx/v1/why{path}")).body(Vec::new()).expect("a request");
        let told =
            client.request::<Value>(request).await.map_or_else(|error| error.to_string(), |told| told.to_string());
        if told.contains(&escaped) { Ok(()) } else { Err(told) }
    };
    super::POLLER.until_async(&format!("the explanation of {path} contains {expected:?}"), explained).await;
}

#[tokio::test]
async fn why_explains_each_injected_problem() {
    let crash = |context: TaskContext| async move {
        context.log_error("no database");
        Err::<(), _>("no database")
    };
    let cluster = Cluster::builder().nodes(2).servers(1).task("serve", serve).task("crash", crash);
    let cluster = cluster.start().await.expect("started");
    let client = cluster.client().await.expect("client");
    cluster.apply_yaml(TROUBLES).await.expect("applied");
    let maps: Api<ConfigMap> = Api::default_namespaced(client.clone());
    maps.delete("kept", &Default::default()).await.expect("to be deleted");
    let namespaces: Api<Namespace> = Api::all(client.clone());
    namespaces.delete("held", &Default::default()).await.expect("to be deleted");
    // A new autoscaler reports no failure for 15 s, so it is checked last.
    let is_late = |(path, _): &&(&str, &str)| path.contains("/horizontalpodautoscalers/");
    for (path, expected) in SENTENCES.iter().filter(|sentence| !is_late(sentence)) {
        says(&client, path, expected).await;
    }

    says(&client, "/api/v1/namespaces/small", "raise the ResourceQuota none").await;
    if cfg!(target_os = "linux") {
        let refused = "sends port 80 to the pod's port 1, where it is refused";
        says(&client, "/api/v1/namespaces/default/services/refused", refused).await;
    }

    let running = |pod: &Pod| container(pod).is_some_and(|c| c.ready);
    cluster.wait_for::<Pod>(None, "mover", running, WITHIN).await.expect("running");
    let works = |job: &Job| job.status.as_ref().and_then(|status| status.ready) == Some(1);
    cluster.wait_for::<Job>(None, "forever", works, WITHIN).await.expect("running");
    cluster.kill_node("n2").await.expect("killed");
    says(&client, "/api/v1/nodes/n2", "It is lost: Node stopped renewing its lease.").await;
    let moved = "It no longer exists. Pod mover on node n2 was removed because the node was lost.";
    says(&client, "/api/v1/namespaces/default/pods/mover", moved).await;
    // A Job's pods stay until they have been counted.
    let lost = "on node n2 was removed because the node was lost";
    says(&client, "/apis/batch/v1/namespaces/default/jobs/forever", lost).await;

    let nodes: Api<Node> = Api::all(client.clone());
    nodes.cordon("n1").await.expect("cordoned");
    let held = "It cannot be evicted from the cordoned node n1: the PodDisruptionBudget web requires 1 healthy pod, and there is 1.";
    says(&client, "/api/v1/nodes/n1", held).await;

    for (path, expected) in SENTENCES.iter().filter(is_late) {
        says(&client, path, expected).await;
    }
    cluster.shutdown().await.expect("shut down");
}
