//! What a node advertises, and what a task gets: an API client, its volumes, and a way to report readiness.

use phalanx::kube::{self, Api};
use phalanx::{ClusterBuilder, TaskContext};
use phalanx_runtime::task::{ClientError, REPORTS_READINESS};
use tokio::sync::mpsc;

use super::*;

/// Starts a cluster whose task `lend` hands its context to the test.
async fn lending(builder: ClusterBuilder) -> (Cluster, mpsc::Receiver<TaskContext>) {
    let (lent, contexts) = mpsc::channel(4);
    let builder = builder.task("lend", move |context: TaskContext| {
        let lent = lent.clone();
        async move {
            lent.send(context.clone()).await.map_err(|_| "the test has ended")?;
            context.stopped().await;
            Ok::<(), &str>(())
        }
    });
    (builder.start().await.expect("started"), contexts)
}

async fn started(contexts: &mut mpsc::Receiver<TaskContext>) -> TaskContext {
    tokio::time::timeout(WITHIN, contexts.recv()).await.expect("a task in time").expect("the cluster lives")
}

#[tokio::test]
async fn pending_pod_starts_when_the_program_returns_with_its_task() {
    let dir = tempfile::tempdir().expect("a directory");
    let builder = || Cluster::builder().dir(dir.path());
    let tasks = |node: &Node| node.metadata.annotations.as_ref()?.get("phalanx.dev/tasks").cloned();

    let cluster = builder().task("old", serve).start().await.expect("started");
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {containers: [{name: c, image: task/new}]}}";
    cluster.apply_yaml(pod).await.expect("applied");
    let waits = |pod: &Pod| {
        let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|c| c.message.as_ref().is_some_and(|message| message.contains("didn't have the task new")))
    };
    cluster.wait_for::<Pod>(None, "p", waits, WITHIN).await.expect("pending");
    cluster.shutdown().await.expect("shut down");

    let cluster = builder().task("new", serve).start().await.expect("resumed");
    cluster.wait_for::<Pod>(None, "p", |pod| container(pod).is_some_and(|c| c.ready), WITHIN).await.expect("running");
    let node = cluster.get::<Node>(None, "n1").await.expect("read");
    assert_eq!(tasks(&node).as_deref(), Some("new"));
    cluster.shutdown().await.expect("shut down");
}

#[tokio::test]
async fn client_has_only_the_rights_of_its_service_account_and_survives_a_server() {
    const MANIFEST: &str = "
{apiVersion: v1, kind: ServiceAccount, metadata: {name: reader}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: reader}
rules: [{apiGroups: [''], resources: [pods], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: reader}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: reader}
subjects: [{kind: ServiceAccount, name: reader, namespace: default}]
---
apiVersion: v1
kind: Pod
metadata: {name: p}
spec: {nodeName: n4, serviceAccountName: reader, containers: [{name: c, image: task/lend}]}
";
    let (cluster, mut contexts) = lending(Cluster::builder().nodes(4).servers(3)).await;
    cluster.apply_yaml(MANIFEST).await.expect("applied");
    let client = started(&mut contexts).await.client().expect("a client");
    let pods: Api<Pod> = Api::default_namespaced(client.clone());
    pods.get("p").await.expect("allowed");
    let refused = Api::<Secret>::default_namespaced(client).get("any").await.expect_err("forbidden");
    assert!(matches!(&refused, kube::Error::Api(status) if status.code == 403), "{refused}");
    assert!(refused.to_string().contains("system:serviceaccount:default:reader"), "{refused}");

    // The client uses one of these two at some point, in whichever order the node lists the servers.
    for server in ["n1", "n2"] {
        cluster.kill_node(server).await.expect("killed");
        pods.get("p").await.expect("another server responds");
        cluster.start_node(server).await.expect("restarted");
    }
    cluster.shutdown().await.expect("shut down");
}

#[tokio::test]
async fn task_reads_its_volumes_and_reports_readiness() {
    let manifest = format!(
        "
{{apiVersion: v1, kind: Secret, metadata: {{name: keys}}, stringData: {{key: hush}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: p, annotations: {{{REPORTS_READINESS}: 'true'}}}}
spec:
  automountServiceAccountToken: false
  volumes: [{{name: config, configMap: {{name: config}}}}, {{name: keys, secret: {{secretName: keys}}}}]
  containers:
  - name: c
    image: task/lend
    volumeMounts: [{{name: config, mountPath: /etc/app}}, {{name: keys, mountPath: /etc/keys}}]
"
    );
    let (cluster, mut contexts) = lending(Cluster::builder()).await;
    cluster.apply(&config_map("config", &[("word", "one")])).await.expect("applied");
    cluster.apply_yaml(&manifest).await.expect("applied");
    let context = started(&mut contexts).await;
    let read = |path: &str| std::fs::read_to_string(context.path(path).expect("mounted")).expect("readable");
    assert_eq!([read("/etc/app/word"), read("/etc/keys/key")], ["one", "hush"]);
    assert_eq!(context.path("/etc/other"), None);
    assert!(matches!(context.client(), Err(ClientError::NoToken { .. })));

    let runs = |pod: &Pod| container(pod).is_some_and(|c| c.started == Some(true));
    let pod = cluster.wait_for::<Pod>(None, "p", runs, WITHIN).await.expect("running");
    assert_eq!(container(&pod).map(|c| c.ready), Some(false));
    for ready in [true, false] {
        context.set_ready(ready);
        let follows = |pod: &Pod| container(pod).is_some_and(|c| c.ready == ready);
        cluster.wait_for::<Pod>(None, "p", follows, WITHIN).await.expect("the status follows");
    }

    cluster.apply(&config_map("config", &[("word", "two")])).await.expect("applied");
    let updated = async {
        while read("/etc/app/word") != "two" {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(WITHIN, updated).await.expect("the file follows its ConfigMap");
    cluster.shutdown().await.expect("shut down");
}
