//! The cluster of the outage tests, its workloads, and the check that none of them was harmed.
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use serde_json::{Value, json};

use super::client::Client;
use crate::hosts::world::{Machine, World, condition};
use crate::hosts::{faults, ready};

pub const MACHINES: usize = 6;
pub const SERVERS: usize = 3;
/// The agent that runs one pod of every kind, including the only database pod.
pub const VICTIM: usize = 3;
const HOSTNAME: &str = "kubernetes.io/hostname";
const PORT: u16 = 5432;

pub struct Cluster {
    pub world: World,
    /// The pods that must survive: names by uid.
    originals: BTreeMap<String, String>,
    database: SocketAddr,
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// A pod that writes its starts and each SIGTERM to a ledger outside the cluster, and a file to its volume when it first starts.
fn template(world: &World, app: &str, mut spec: Value) -> Value {
    let script = format!(
        "trap 'echo $POD_UID SIGTERM >> /ledger/all; exit 0' TERM; echo $POD_UID start >> /ledger/all; \
         echo $POD_UID >> /data/owner; nc -ll -p {PORT} -e cat & wait"
    );
    spec["containers"] = json!([{
        "name": "c", "image": "busybox", "imagePullPolicy": "Never", "command": ["sh", "-c", script],
        "env": [{"name": "POD_UID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}}],
        "volumeMounts": [{"name": "ledger", "mountPath": "/ledger"}, {"name": "data", "mountPath": "/data"}],
    }]);
    let ledger =
        json!({"name": "ledger", "hostPath": {"path": world.dir().join("ledger"), "type": "DirectoryOrCreate"}});
    spec["volumes"] = json!([ledger, {"name": "data", "emptyDir": {}}]);
    json!({"metadata": {"name": app, "labels": {"app": app}}, "spec": spec})
}

fn workload(world: &World, kind: &str, app: &str, replicas: usize, spec: Value) -> Value {
    let mut object = json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": app}, "spec": {
        "replicas": replicas, "selector": {"matchLabels": {"app": app}}, "template": template(world, app, spec),
    }});
    if kind == "StatefulSet" {
        object["spec"]["serviceName"] = app.into();
        object["spec"]["podManagementPolicy"] = "Parallel".into();
    }
    object
}

/// Returns workloads of one pod each. None sets a node name, so all could be replaced elsewhere, except for the
/// database with its claim.
fn victims(world: &World) -> Vec<Value> {
    let mut bare = template(world, "bare", json!({}));
    (bare["apiVersion"], bare["kind"]) = ("v1".into(), "Pod".into());
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "job"},
        "spec": {"template": template(world, "job", json!({"restartPolicy": "Never"}))}});
    let mut recreate = workload(world, "Deployment", "recreate", 1, json!({}));
    recreate["spec"]["strategy"] = json!({"type": "Recreate"});
    let mut db = workload(world, "StatefulSet", "db", 1, json!({}));
    db["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "disk", "resources": {"requests": {"storage": "16Mi"}}}}]);
    let spec = &mut db["spec"]["template"]["spec"];
    spec["volumes"].as_array_mut().expect("a list").pop();
    spec["containers"][0]["readinessProbe"] =
        json!({"tcpSocket": {"port": PORT}, "periodSeconds": 1, "timeoutSeconds": 30});
    // The ledger is a writable `hostPath`.
    let mut web = workload(world, "Deployment", "web", 1, json!({}));
    web["metadata"]["annotations"] = json!({"phalanx.dev/extra-replica": "true"});
    vec![bare, job, recreate, db, web]
}

impl Cluster {
    /// Creates the cluster and waits until all workloads run.
    pub fn start(mut world: World, settings: &Value) -> Self {
        world.found(SERVERS);
        faults::configure(&world, settings);
        world.load_busybox();

        let others = world.machines.iter().map(|machine| machine.name.as_str());
        let others: Vec<&str> = others.filter(|name| *name != world.machines[VICTIM].name).collect();
        others.iter().for_each(|node| drop(world.phalanx(0, &["cordon", node])));
        let mut objects = victims(&world);
        let pods = objects.len();
        objects.push(json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "db"},
            "spec": {"selector": {"app": "db"}, "ports": [{"port": PORT}]}}));
        world.add_storage_class();
        world.apply(&objects.iter().map(Value::to_string).collect::<Vec<_>>().join("\n---\n"));
        world.wait_for("the victim's pods", |world| ready(world).len() == pods);
        others.iter().for_each(|node| drop(world.phalanx(0, &["uncordon", node])));

        // A StatefulSet pod without a volume on every machine.
        let term = json!({"labelSelector": {"matchLabels": {"app": "ring"}}, "topologyKey": HOSTNAME});
        let spread =
            json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
        world.apply(&workload(&world, "StatefulSet", "ring", MACHINES, spread).to_string());
        let mut originals = BTreeMap::new();
        world.wait_for("all pods", |world| {
            let all = ready(world).into_iter().filter(|pod| !is_extra(pod)).map(|pod| pod["metadata"].clone());
            originals = all.map(|pod| (text(&pod["uid"]).to_owned(), text(&pod["name"]).to_owned())).collect();
            let ledger = ledger(world);
            originals.len() == pods + MACHINES && originals.keys().all(|uid| ledger.contains(uid))
        });

        let services = world.list("services");
        let service = services.iter().find(|service| service["metadata"]["name"] == "db").expect("the Service");
        let database = SocketAddr::new(text(&service["spec"]["clusterIP"]).parse().expect("an address"), PORT);
        Self { world, originals, database }
    }

    /// Runs a fault, waits until the cluster has recovered, and fails if anything was harmed.
    ///
    /// No request of the `reaching` machines may fail: the fault leaves their path to the database intact. The `cut_off` machines only hold a
    /// connection open, which must outlast the fault.
    pub fn survives(&mut self, name: &str, reaching: &[usize], cut_off: &[usize], fault: impl FnOnce(&mut Self)) {
        println!("{name}");
        let began = Instant::now();
        let machines = reaching.iter().chain(cut_off);
        let clients = machines.map(|machine| self.client(*machine, reaching.contains(machine))).collect();
        fault(self);
        self.world.wait_until_gone(&format!("recovered from {name}"), |_| {
            self.assert_unharmed(name);
            self.unsettled()
        });
        let failures = Client::finish_all(clients, &self.world);
        assert!(failures.is_empty(), "{name}: {failures:#?}\n{}", self.logs());
        self.assert_unharmed(name);
        for (uid, pod) in self.originals.iter().filter(|(_, pod)| pod.starts_with("web") || *pod == "db-0") {
            let mut data = Vec::new();
            self.world.wait_for("exec into a pod", |world| {
                let output = world.run(0, &["exec", pod, "--", "sh", "-c", "cat /data/owner; true"]);
                data = output.stdout;
                output.status.success()
            });
            assert_eq!(String::from_utf8_lossy(&data).trim(), uid, "{name}: {pod} has lost its data");
        }
        println!("  no harm, {:.1?}", began.elapsed());
    }

    fn client(&self, machine: usize, also_connects: bool) -> Client {
        let (host, ip) = (&self.world.machines[machine], self.database.ip());
        let connects =
            || host.command("timeout").args(["5", "bash", "-c", &format!(": <> /dev/tcp/{ip}/{PORT}")]).output();
        self.world.wait_for("the database's Service", |_| connects().is_ok_and(|output| output.status.success()));
        Client::start(host, self.database, also_connects)
    }

    /// Checks only for irreversible harm, so it can be called at any time.
    pub fn assert_unharmed(&self, name: &str) {
        let (pods, ledger, mut harm) = (self.world.list("pods"), ledger(&self.world), Vec::new());
        for (uid, pod) in &self.originals {
            let events: Vec<&str> = ledger.lines().filter_map(|line| line.strip_prefix(uid.as_str())).collect();
            if events != [" start"] {
                harm.push(format!("the container of {pod} has logged {events:?}"));
            }
            let found = pods.iter().find(|pod| pod["metadata"]["uid"] == **uid);
            let Some(status) =
                found.filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()).map(|pod| &pod["status"])
            else {
                harm.push(format!("{pod} was deleted"));
                continue;
            };
            let container = &status["containerStatuses"][0];
            if status["phase"] != "Running"
                || container["restartCount"] != 0
                || !container["state"]["running"].is_object()
            {
                harm.push(format!("{pod} has the status {status}"));
            }
        }
        for pod in pods.iter().filter(|pod| !self.is_original(pod) && pod["metadata"]["labels"]["app"] != "web") {
            harm.push(format!("{} is a second copy of a pod that must have none", pod["metadata"]["name"]));
        }
        for job in self.world.list("jobs.batch").iter().filter(|job| job["status"]["failed"].as_u64() > Some(0)) {
            harm.push(format!("the Job has counted a failure: {}", job["status"]));
        }
        assert!(harm.is_empty(), "{name}: {harm:#?}\n{}", self.logs());
    }

    /// Describes what still differs from the state before any fault.
    fn unsettled(&self) -> String {
        let nodes = self.world.list("nodes").into_iter().filter(|node| !condition(node, "Ready") || is_suspect(node));
        let pods = self.world.list("pods").into_iter().filter(|pod| !self.is_original(pod) || !condition(pod, "Ready"));
        let left: String = nodes.chain(pods).map(|object| format!("{} ", object["metadata"]["name"])).collect();
        if !left.is_empty() {
            return left;
        }
        let count = |machine: &Machine| machine.must("pgrep -f '[p]od-shim'; true").lines().count();
        let sandboxes: usize = self.world.machines.iter().map(count).sum();
        if sandboxes == self.originals.len() { String::new() } else { format!("{sandboxes} sandboxes run") }
    }

    fn is_original(&self, pod: &Value) -> bool {
        self.originals.contains_key(text(&pod["metadata"]["uid"]))
    }

    fn logs(&self) -> String {
        (0..MACHINES).map(|machine| format!("--- h{}\n{}", machine + 1, self.world.log(machine))).collect()
    }

    pub fn wait_until_suspect(&self, machines: &[usize]) {
        self.world.wait_for("suspect nodes", |world| {
            let suspects: Vec<Value> = world.list("nodes").into_iter().filter(is_suspect).collect();
            let is_listed = |name: &str| suspects.iter().any(|node| node["metadata"]["name"] == name);
            machines.iter().all(|machine| is_listed(&world.machines[*machine].name))
        });
    }

    /// Waits until a new pod of `app` is ready on a machine other than the victim.
    pub fn wait_for_replacement(&self, app: &str) {
        self.world.wait_for(&format!("a replacement of {app}"), |world| {
            let is_new = |pod: &Value| pod["metadata"]["labels"]["app"] == app && !self.is_original(pod);
            ready(world).iter().any(|pod| is_new(pod) && pod["spec"]["nodeName"] != *world.machines[VICTIM].name)
        });
    }

    /// Runs a new pod on the victim, and deletes it again.
    pub fn runs_a_new_pod(&self) {
        let world = &self.world;
        let mut pod = template(world, "new", json!({"nodeSelector": {HOSTNAME: world.machines[VICTIM].name}}));
        (pod["apiVersion"], pod["kind"]) = ("v1".into(), "Pod".into());
        world.apply(&pod.to_string());
        world.wait_for("a new pod on the victim", |world| {
            ready(world).iter().any(|pod| pod["metadata"]["name"] == "new")
        });
        world.phalanx(0, &["delete", "pod", "new"]);
    }
}

fn ledger(world: &World) -> String {
    let all = std::fs::read_to_string(world.dir().join("ledger/all")).unwrap_or_default();
    all.split_inclusive('\n').filter(|line| line.ends_with('\n')).collect()
}

fn is_extra(pod: &Value) -> bool {
    pod["metadata"]["annotations"]["phalanx.dev/replaces"].is_string()
}

fn is_suspect(node: &Value) -> bool {
    node["spec"]["taints"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|taint| taint["key"] == "node.kubernetes.io/unreachable")
}
