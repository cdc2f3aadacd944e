//! Everyday commands with the real kubectl, if it is installed.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use phalanx_objects::{EventType, ObjectRef};
use phalanx_test_support::skip;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::gateway::fixture::{Server, WAIT};

pub const DEPLOYMENT: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, labels: {app: web}}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - {name: c, image: 'nginx:1', ports: [{containerPort: 80}]}
";

/// A kubectl configured for one server.
pub struct Kubectl {
    program: PathBuf,
    config: PathBuf,
    dir: PathBuf,
}

impl Kubectl {
    /// Returns `None` and logs a skip if kubectl is missing. Panics instead if `PHALANX_REQUIRE_ALL=1`.
    pub async fn of(server: &Server) -> Option<Kubectl> {
        let found = Command::new("kubectl").args(["version", "--client"]).output().await;
        if found.is_ok_and(|output| output.status.success()) {
            return Some(Kubectl::at("kubectl", server));
        }
        skip("kubectl on the PATH");
        None
    }

    pub fn at(program: impl Into<PathBuf>, server: &Server) -> Kubectl {
        Kubectl { program: program.into(), config: server.kubeconfig(), dir: server.dir.path().to_owned() }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command
            .arg(format!("--kubeconfig={}", self.config.display()))
            .arg(format!("--cache-dir={}", self.dir.join("cache").display()))
            .args(arguments)
            // ApplySets are still opt-in.
            .env("KUBECTL_APPLYSET", "true")
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }

    async fn output(&self, line: &str) -> (bool, String) {
        let arguments: Vec<&str> = line.split_whitespace().collect();
        let output = tokio::time::timeout(WAIT, self.command(&arguments).output());
        let output = output.await.unwrap_or_else(|_| panic!("kubectl {line} hangs")).unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8(text).unwrap())
    }

    /// Runs a command, split at spaces, and asserts that it succeeds.
    pub async fn run(&self, line: &str) -> String {
        let (success, text) = self.output(line).await;
        assert!(success, "kubectl {line}: {text}");
        text
    }

    pub async fn says(&self, line: &str, expected: &str) {
        let text = self.run(line).await;
        assert!(text.contains(expected), "kubectl {line} says {text:?}, not {expected:?}");
    }

    async fn fails(&self, line: &str, expected: &str) {
        let (success, text) = self.output(line).await;
        assert!(!success && text.contains(expected), "kubectl {line} says {text:?}, not {expected:?}");
    }

    pub fn file(&self, name: &str, text: &str) -> String {
        let path: PathBuf = Path::new(&self.dir).join(name);
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kubectl_creates_shows_and_updates_objects() {
    let server = Server::start().await;
    let Some(kubectl) = Kubectl::of(&server).await else { return server.end().await };
    let manifest = kubectl.file("web.yaml", DEPLOYMENT);
    let changed = kubectl.file("web2.yaml", &DEPLOYMENT.replace("nginx:1", "nginx:2"));
    let wrong = kubectl.file("bad.yaml", "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: bad}\ndataa: {a: b}\n");
    let mixed = kubectl.file(
        "mixed.yaml",
"kind: ConfigMap\napiVersion: v1\nmetadata: {name: good}\n---\nkind: ConfigMapp\napiVersion: v1\nmetadata: {name: bad}\n",
    );

    kubectl.says("version", "Server Version: v1.").await;
    let resources = kubectl.run("api-resources").await;
    for resource in ["configmaps", "nodes", "pods", "deployments", "replicasets", "leases", "events"] {
        assert!(resources.contains(resource), "{resources}");
    }
    // kubectl sends typed creates as protobuf.
    kubectl.says("create configmap cm --from-literal=a=b", "configmap/cm created").await;
    kubectl.fails("create configmap cm --from-literal=a=b", "configmaps \"cm\" already exists").await;
    kubectl.says("create secret generic s --from-literal=p=q", "secret/s created").await;
    kubectl.says("create deployment d --image=nginx --replicas=1", "deployment.apps/d created").await;
    kubectl.says("create namespace more", "namespace/more created").await;

    kubectl.says(&format!("apply -f {manifest}"), "deployment.apps/web created").await;
    kubectl.says(&format!("apply -f {manifest}"), "deployment.apps/web unchanged").await;
    kubectl.says(&format!("apply --dry-run=server -f {changed}"), "configured (server dry run)").await;
    kubectl.says(&format!("apply -f {changed}"), "deployment.apps/web configured").await;
    kubectl.fails(&format!("create -f {wrong}"), "strict decoding error: unknown field \"dataa\"").await;
    let (success, text) = kubectl.output(&format!("apply -f {mixed}")).await;
    assert!(
        !success && text.contains("configmap/good created") && text.contains("no matches for kind \"ConfigMapp\""),
        "{text}"
    );

    kubectl.says("get deployments", "UP-TO-DATE").await;
    kubectl.says("get deployment web -o wide", "nginx:2").await;
    kubectl.says("get deployment web -o yaml", "progressDeadlineSeconds: 600").await;
    let web: Value = serde_json::from_str(&kubectl.run("get deployment web -o json").await).unwrap();
    assert_eq!(web["spec"]["strategy"]["rollingUpdate"]["maxSurge"], "25%");
    kubectl.says("get cm,secrets -A --show-labels", "secret/s").await;
    kubectl.says("get ns --chunk-size=1 --no-headers", "kube-node-lease").await;
    kubectl.says("get cm -l x=y", "No resources found").await;
    kubectl.says("get cm --field-selector=metadata.name=cm -o name", "configmap/cm").await;
    kubectl.fails("get pod nope", "pods \"nope\" not found").await;
    kubectl.says("describe deployment web", "25% max unavailable").await;
    kubectl.says("explain deployment.spec.replicas", "FIELD: replicas").await;
    kubectl.says("explain pod.spec.dnsPolicy", "ClusterFirstWithHostNet").await;

    kubectl.says("label cm cm x=y", "labeled").await;
    kubectl.says("label cm cm x-", "unlabeled").await;
    kubectl.says("annotate cm cm note=1", "annotated").await;
    kubectl.says("scale deployment web --replicas=4", "scaled").await;
    kubectl.says("scale deployment web --current-replicas=4 --replicas=3", "scaled").await;
    kubectl.says("set image deployment/web c=nginx:3", "image updated").await;
    kubectl.says("rollout pause deployment/web", "paused").await;
    kubectl.says("rollout resume deployment/web", "resumed").await;
    kubectl.says("rollout restart deployment/web", "restarted").await;
    kubectl.says("wait --for=jsonpath={.spec.replicas}=3 deployment/web --timeout=10s", "condition met").await;
    kubectl.says("get deployment web --subresource=scale -o yaml", "kind: Scale").await;

    kubectl.says("delete cm cm", "deleted").await;
    kubectl.says("delete deployment web d", "\"web\" deleted").await;
    kubectl.says("delete cm --all", "\"good\" deleted").await;
    kubectl.fails(&format!("delete -f {manifest}"), "deployments.apps \"web\" not found").await;
    kubectl.says("delete ns more --wait=false", "\"more\" deleted").await;
    kubectl.says("get ns more", "Terminating").await;
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kubectl_server_side_apply_works() {
    let server = Server::start().await;
    let Some(kubectl) = Kubectl::of(&server).await else { return server.end().await };
    let first = kubectl.file("web.yaml", DEPLOYMENT);
    let second = kubectl.file("web2.yaml", &DEPLOYMENT.replace("nginx:1", "nginx:2"));
    let version = "get deployment web -o jsonpath={.metadata.resourceVersion}";

    kubectl.says(&format!("apply --server-side -f {first}"), "deployment.apps/web serverside-applied").await;
    let made = kubectl.run(version).await;
    kubectl.run(&format!("apply --server-side -f {first}")).await;
    assert_eq!(kubectl.run(version).await, made, "the same again is no write");
    kubectl.run(&format!("diff --server-side -f {first}")).await;

    let other = format!("apply --server-side --field-manager=other -f {second}");
    kubectl.fails(&other, "conflict with \"kubectl\": .spec.template.spec.containers[name=\"c\"].image").await;
    kubectl.run(&format!("{other} --force-conflicts")).await;
    kubectl.fails(&format!("apply --server-side -f {first}"), "conflict with \"other\"").await;
    kubectl.run("scale deployment web --replicas=5").await;
    kubectl.says("get deployment web -o yaml --show-managed-fields", "subresource: scale").await;
    assert!(!kubectl.run("get deployment web -o yaml").await.contains("managedFields"));

    // Switch to client-side apply, then back to server-side apply.
    kubectl.run(&format!("apply -f {second}")).await;
    kubectl.run(&format!("diff -f {second}")).await;
    kubectl.run(&format!("apply --server-side --force-conflicts -f {second}")).await;
    kubectl.run(&format!("apply -f {second}")).await;
    kubectl.says(&format!("apply -f {second}"), "deployment.apps/web unchanged").await;
    let (same, difference) = kubectl.output(&format!("diff --server-side -f {first} --force-conflicts")).await;
    assert!(!same && difference.contains("+      - image: nginx:1"), "{difference}");
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kubectl_shows_nodes_pods_logs_and_events() {
    let server = Server::start().await;
    let Some(kubectl) = Kubectl::of(&server).await else { return server.end().await };
    server.node_and_pod().await;
    let pods = server.registry.kinds().by_any_name("pods").unwrap().clone();
    let pod = server.registry.get(&pods, Some("default"), "p1").await.unwrap();
    let about = ObjectRef::of(&pod);
    server.recorder.record(&about, EventType::Normal, "Scheduled", "assigned to n1", "default-scheduler");

    let mut watching = kubectl.command(&["get", "pods", "--watch"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watching.stdout.take().unwrap()).lines();
    let mut shown = async |expected: &str| loop {
        let line = tokio::time::timeout(WAIT, lines.next_line()).await.expect("a line in time").unwrap().unwrap();
        if line.contains(expected) {
            return;
        }
    };
    shown("p1").await;
    kubectl.says("label pod p1 seen=yes", "labeled").await;
    shown("p1").await;

    kubectl.says("get nodes -o wide", "CONTAINER-RUNTIME").await;
    kubectl.says("cordon n1", "node/n1 cordoned").await;
    kubectl.says("get nodes", "SchedulingDisabled").await;
    kubectl.says("uncordon n1", "node/n1 uncordoned").await;
    kubectl.says("describe node n1", "p1").await;
    kubectl.says("logs p1 --tail=3", "n1 p1 c Some(3)").await;
    kubectl.fails("logs p1 -c nope", "container nope is not valid for pod p1").await;
    kubectl.says("get events --field-selector=involvedObject.name=p1", "assigned to n1").await;
    kubectl.says("events", "Scheduled").await;
    kubectl.says("describe pod p1", "default-scheduler").await;
    kubectl.says("delete pod p1 --grace-period=0 --force", "force deleted").await;
    kubectl.says("get pods", "No resources found").await;
    watching.kill().await.unwrap();
    server.end().await;
}

const NETWORK_AND_STORAGE: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: np}
spec: {podSelector: {matchLabels: {app: web}}, ingress: [{from: [{podSelector: {}}], ports: [{port: 80, protocol: TCP}]}]}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: proxy}
spec: {controller: phalanx.dev/proxy}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: pv}
spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /x}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: fast}
handler: process
---
apiVersion: v1
kind: Endpoints
metadata: {name: by-hand}
subsets: [{addresses: [{ip: 10.1.2.3}], ports: [{port: 80, protocol: TCP}]}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: by-hand-1}
addressType: IPv4
endpoints: [{addresses: [10.1.2.3], conditions: {}}]
ports: [{name: '', port: 80, protocol: TCP}]
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn services_storage_and_accounts_are_used_with_kubectl() {
    let server = Server::start().await;
    let Some(kubectl) = Kubectl::of(&server).await else { return server.end().await };
    let resources = kubectl.run("api-resources").await;
    for (name, short) in [
        ("services", "svc"),
        ("endpointslices", "discovery.k8s.io/v1"),
        ("persistentvolumeclaims", "pvc"),
        ("storageclasses", "sc"),
        ("networkpolicies", "netpol"),
        ("ingresses", "ing"),
        ("runtimeclasses", "node.k8s.io/v1"),
        ("serviceaccounts", "sa"),
    ] {
        let listed = |line: &str| line.split_whitespace().take(2).eq([name, short]);
        assert!(resources.lines().any(listed), "{name} is not in\n{resources}");
    }
    kubectl.run("create deployment web --image=nginx --port=80").await;
    kubectl.says("expose deployment web", "service/web exposed").await;
    kubectl.fails("expose deployment web", "services \"web\" already exists").await;
    kubectl.says("get service web -o wide", "app=web").await;
    kubectl.says("get svc web -o jsonpath={.spec.clusterIP}", "10.").await;
    kubectl.says("create service nodeport open --tcp=80:8080", "service/open created").await;
    kubectl.says("create service nodeport wished --tcp=80 --node-port=30123", "service/wished created").await;
    kubectl
        .fails("create service nodeport again --tcp=80 --node-port=30123", "provided port is already allocated")
        .await;
    kubectl.says("get svc wished", "80:30123/TCP").await;
    kubectl.says("create service externalname far --external-name=example.com", "service/far created").await;
    kubectl.says("create service clusterip each --clusterip=None --tcp=80", "service/each created").await;
    kubectl.says("get svc --field-selector=spec.type=ExternalName", "example.com").await;
    kubectl.says("describe service open", "NodePort:").await;
    kubectl.says("get all", "service/far").await;

    let manifest = kubectl.file("more.yaml", NETWORK_AND_STORAGE);
    kubectl.says(&format!("apply -f {manifest}"), "networkpolicy.networking.k8s.io/np created").await;
    let again = kubectl.run(&format!("apply -f {manifest}")).await;
    assert_eq!(again.matches("unchanged").count(), 7, "defaults are no change: {again}");
    kubectl.says("create ingress web --class=proxy --rule=a.b/x*=web:80", "created").await;
    for (line, expected) in [
        ("get netpol", "app=web"),
        ("describe netpol np", "To Port: 80/TCP"),
        ("get ingress", "a.b"),
        ("describe ingress web", "web:80"),
        ("get ingressclass", "phalanx.dev/proxy"),
        ("get pv", "Retain"),
        ("describe pv pv", "HostPath"),
        ("get pvc", "local-path"),
        ("describe pvc data", "local-path"),
        ("get storageclass", "local-path (default)"),
        ("describe sc local-path", "phalanx.dev/local-path"),
        ("get runtimeclass", "process"),
        ("get endpoints by-hand", "10.1.2.3:80"),
        ("get endpointslices", "10.1.2.3"),
        ("describe endpointslice by-hand-1", "10.1.2.3"),
        ("explain service.spec.clusterIP", "FIELD: clusterIP"),
        ("explain ingress.spec.rules.http.paths", "backend"),
        ("explain pvc.spec.resources", "requests"),
    ] {
        kubectl.says(line, expected).await;
    }

    kubectl.says("create serviceaccount robot", "serviceaccount/robot created").await;
    kubectl.says("describe sa robot", "robot").await;
    let token = kubectl.run("create token robot --duration=20m").await;
    let authorization = format!("authorization: Bearer {}", token.trim());
    let mut pod = server.connect(None, "http/1.1").await.unwrap();
    assert_eq!(pod.send("GET", "/api/v1", &[&authorization], "").await.code, 200);
    let refused = pod.send("GET", "/api/v1/namespaces/default/pods", &[&authorization], "").await;
    assert!(refused.text.contains("User \\\"system:serviceaccount:default:robot\\\" cannot list"), "{refused:?}");
    assert_eq!(pod.send("GET", "/api/v1", &["authorization: Bearer x.y.z"], "").await.code, 401);
    kubectl.run("delete sa robot").await;
    assert_eq!(pod.send("GET", "/api/v1", &[&authorization], "").await.code, 401, "its account is gone");
    server.end().await;
}

const ROLE: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: reader, namespace: default}
rules: [{apiGroups: [''], resources: [pods], verbs: [delete]}]
";

/// The review from the Kubernetes documentation.
const REVIEW: &str = "
apiVersion: authorization.k8s.io/v1
kind: SelfSubjectAccessReview
spec: {resourceAttributes: {verb: delete, resource: nodes}}
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kubectl_creates_roles_and_checks_access() {
    let server = Server::start().await;
    let Some(kubectl) = Kubectl::of(&server).await else { return server.end().await };
    kubectl.run("create serviceaccount robot").await;
    kubectl.says("create role reader --verb=get,list --resource=pods,deployments.apps", "role.rbac").await;
    kubectl.says("create rolebinding robot --role=reader --serviceaccount=default:robot", "created").await;
    kubectl.says("create clusterrole health --verb=get --non-resource-url=/metrics", "created").await;
    kubectl.says("create clusterrolebinding devs --clusterrole=view --group=devs", "created").await;
    while !kubectl.output("auth can-i get pods --as=bob --as-group=devs").await.0 {}
    for (line, expected) in [
        ("get rolebinding -o wide", "default/robot"),
        ("get role", "CREATED AT"),
        ("get clusterrolebindings", "ClusterRole/cluster-admin"),
        ("describe role reader", "deployments.apps"),
        ("describe clusterrole view", "pods/log"),
        ("describe rolebinding robot", "ServiceAccount  robot"),
        ("auth whoami", "system:masters"),
        ("auth can-i delete nodes", "yes"),
        ("auth can-i --list", "*.*"),
        ("auth can-i --list --as=system:serviceaccount:default:robot", "deployments.apps"),
        ("auth can-i list pods --as=system:serviceaccount:default:robot", "yes"),
        ("auth can-i get pods/log -n kube-system --as=bob --as-group=devs", "yes"),
        ("auth can-i get /healthz --as=bob", "yes"),
        ("get pods --as=system:serviceaccount:default:robot", "No resources found"),
    ] {
        kubectl.says(line, expected).await;
    }
    for line in [
        "auth can-i delete pods --as=system:serviceaccount:default:robot",
        "auth can-i list pods -n kube-system --as=system:serviceaccount:default:robot",
        "auth can-i get secrets --as=bob --as-group=devs",
        "auth can-i get /metrics --as=bob",
    ] {
        kubectl.fails(line, "no").await;
    }
    kubectl.fails("get secrets --as=system:serviceaccount:default:robot", "Forbidden").await;
    let review = kubectl.file("review.yaml", REVIEW);
    kubectl.says(&format!("create -f {review} -o yaml"), "allowed: true").await;
    let more = kubectl.file("role.yaml", ROLE);
    kubectl.says(&format!("auth reconcile -f {more}"), "missing rules added").await;
    // The server picks up the change asynchronously.
    while !kubectl.output("auth can-i delete pods --as=system:serviceaccount:default:robot").await.0 {}
    kubectl
        .fails(
            "create rolebinding x --clusterrole=view --user=bob --as=system:serviceaccount:default:robot",
            "forbidden",
        )
        .await;
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_are_debugged_and_evicted_with_kubectl() {
    let server = Server::start().await;
    let Some(kubectl) = Kubectl::of(&server).await else { return server.end().await };
    server.node_and_pod().await;
    kubectl.run("debug p1 --image=busybox --container=look --profile=general").await;
    kubectl.says("get pod p1 -o jsonpath={.spec.ephemeralContainers[*].name}", "look").await;
    kubectl.says("drain n1 --force --grace-period=0", "evicting pod default/p1").await;
    kubectl.says("get pods", "No resources found").await;
    server.end().await;
}

/// Verifies strictly according to RFC 5280, as Python does since 3.13.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strict_tls_client_accepts_server_certificate() {
    const ASK: &str = "
import http.client, ssl, sys
context = ssl.create_default_context(cafile=sys.argv[1])
context.verify_flags |= ssl.VERIFY_X509_STRICT
connection = http.client.HTTPSConnection('127.0.0.1', int(sys.argv[2]), context=context)
connection.request('GET', '/readyz')
print(connection.getresponse().read().decode())";
    let server = Server::start().await;
    let root = server.dir.path().join("root.crt");
    std::fs::write(&root, server.authority.cert_pem()).unwrap();
    let mut ask = Command::new("python3");
    ask.args(["-c", ASK]).arg(&root).arg(server.address.port().to_string()).kill_on_drop(true);
    match tokio::time::timeout(WAIT, ask.output()).await.expect("an answer in time") {
        Ok(output) => {
            assert_eq!(String::from_utf8_lossy(&output.stdout), "ok\n", "{}", String::from_utf8_lossy(&output.stderr));
        }
        Err(error) => skip(format_args!("python3 ({error})")),
    }
    server.end().await;
}
