//! Whole diagnoses against a fake server: what nodes observe, the list of a namespace's problems, and rollbacks.

use std::sync::mpsc;

use async_trait::async_trait;
use futures::FutureExt;
use phalanx_api::reports::{BindError, FailedBind, PodPorts, Protocol, Socket};
use serde_json::{Value, json};

use crate::{Api, Reachability, Round, ask, failing_pods, lines, survey};

const SERVICE: &str = "/api/v1/namespaces/shop/services/web";
const DEPLOYMENT: &str = "/apis/apps/v1/namespaces/shop/deployments/web";
const PODS: &str = "/api/v1/namespaces/shop/pods";
const POD_REPORT: &str = "/phalanx/v1/ports/shop/pods/web-1";
const SERVICE_REPORT: &str = "/phalanx/v1/ports/shop/services/web";

/// Serves these paths, whatever the query. A number is an error.
struct Server(Value);

impl Server {
    /// A Service whose port 80 leads to port 8000 of a ready pod.
    fn new(listening: &[&str]) -> Self {
        let metadata = json!({"name": "web", "namespace": "shop", "uid": "u"});
        let spec = json!({
            "type": "LoadBalancer", "loadBalancerClass": "phalanx.dev/nodes",
            "selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8000}],
        });
        let service = json!({"kind": "Service", "metadata": metadata, "spec": spec});
        let deployment = json!({"kind": "Deployment", "metadata": metadata, "spec": {"selector": {"app": "web"}}});
        let ready = pod(1, json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}));

        let mut report = PodPorts { is_complete: true, ..PodPorts::default() };
        report.listening.extend(listening.iter().map(|address| tcp(address)));
        let list = if listening.contains(&"0.0.0.0:8000") { &mut report.open } else { &mut report.closed };
        list.push(tcp("10.0.0.1:8000"));

        Self(json!({
            "/api/v1/namespaces/shop": {"kind": "Namespace", "metadata": {"name": "shop"}},
            "/api/v1/namespaces/shop/services": {"items": [service]},
            "/apis/apps/v1/namespaces/shop/deployments": {"items": [deployment]},
            SERVICE: service, DEPLOYMENT: deployment, PODS: {"items": [ready]}, POD_REPORT: report, SERVICE_REPORT: [],
        }))
    }

    fn with(mut self, path: &str, answer: Value) -> Self {
        self.0[path] = answer;
        self
    }

    fn why(&self, path: &str) -> String {
        lines(&ask(self, path).now_or_never().unwrap().unwrap()).join("\n")
    }

    fn reachability(&self) -> Reachability {
        Round::new(self).reachability(&self.0[SERVICE], &[]).now_or_never().unwrap().unwrap()
    }

    fn problems(&self) -> Vec<String> {
        let facts = survey(self, Some("shop")).now_or_never().unwrap().unwrap();
        facts.inside.iter().map(crate::Told::line).collect()
    }
}

#[async_trait]
impl Api for Server {
    type Error = u16;

    async fn get(&self, path: &str) -> Result<Value, u16> {
        let answer = self.0.get(path.split('?').next().unwrap()).ok_or(404_u16)?;
        answer.as_u64().map_or_else(|| Ok(answer.clone()), |code| Err(code.try_into().unwrap()))
    }

    async fn text(&self, _: &str) -> Result<String, u16> {
        Err(404)
    }

    fn code(error: &u16) -> Option<u16> {
        Some(*error)
    }
}

/// Sends the path of each request.
struct Recorded(Server, mpsc::Sender<String>);

#[async_trait]
impl Api for Recorded {
    type Error = u16;

    async fn get(&self, path: &str) -> Result<Value, u16> {
        self.1.send(path.to_owned()).unwrap();
        self.0.get(path).await
    }

    async fn text(&self, path: &str) -> Result<String, u16> {
        self.0.text(path).await
    }

    fn code(error: &u16) -> Option<u16> {
        Server::code(error)
    }
}

fn tcp(address: &str) -> Socket {
    Socket { protocol: Protocol::Tcp, address: address.parse().unwrap() }
}

fn pod(number: usize, status: Value) -> Value {
    let metadata = json!({
        "name": format!("web-{number}"), "namespace": "shop", "labels": {"app": "web", "pod-template-hash": "h"},
        "ownerReferences": [{"kind": "ReplicaSet", "name": "web-h", "controller": true}],
    });
    json!({"metadata": metadata, "spec": {"nodeName": "n1"}, "status": status})
}

#[test]
fn a_round_lists_the_services_of_a_namespace_once_for_its_workloads_and_once_for_its_ingresses() {
    let (requests, paths) = mpsc::channel();
    let server = Server::new(&["0.0.0.0:8000"]).with("/api/v1/namespaces/empty/services", json!({"items": []}));
    let api = Recorded(server, requests);
    let mut round = Round::new(&api);

    for _ in 0..3 {
        let reachability = round.reachability(&api.0.0[DEPLOYMENT], &[]).now_or_never().unwrap();
        assert_eq!(reachability, Ok(Reachability::Answers));

        for (namespace, service, exists) in [("shop", "web", true), ("empty", "web", false), ("shop", "cart", false)] {
            let spec = json!({"defaultBackend": {"service": {"name": service, "port": {"number": 80}}}});
            let ingress =
                json!({"kind": "Ingress", "metadata": {"name": service, "namespace": namespace}, "spec": spec});

            let problems = round.problems_of_ingress(&ingress).now_or_never().unwrap().unwrap().join(" ");
            assert_eq!(problems.contains("there is no Service"), !exists, "{namespace}/{service}: {problems}");
        }
    }
    assert_eq!(paths.try_iter().filter(|path| path == "/api/v1/namespaces/shop/services").count(), 2);
}

#[test]
fn a_refused_port_is_explained_once_by_where_the_pod_listens() {
    for (listening, expected) in [
        ("127.0.0.1:8000", "listens only on 127.0.0.1. What would help: make the program listen on 0.0.0.0."),
        ("[::]:8000", "listens only on ::."),
        ("0.0.0.0:3000", "to 3000 in your file, or run `phalanx patch service/web -n shop --type json"),
        ("127.0.0.1:3000", "listens on 3000. What would help: correct or remove"),
    ] {
        let server = Server::new(&[listening]);
        for path in [SERVICE, DEPLOYMENT, "/api/v1/namespaces/shop"] {
            assert_eq!(server.why(path).matches(expected).count(), 1, "{}", server.why(path));
        }
        assert!(matches!(server.reachability(), Reachability::Fails(_)));
    }

    assert!(matches!(Server::new(&[]).reachability(), Reachability::Silent(_)));
    let good = Server::new(&["0.0.0.0:8000", "127.0.0.1:9000"]);
    assert_eq!((good.reachability(), good.problems()), (Reachability::Answers, Vec::new()));
}

#[test]
fn a_failed_bind_is_a_problem() {
    let denied = FailedBind { socket: tcp("0.0.0.0:80"), error: BindError::Denied };
    let server = Server::new(&["0.0.0.0:8000"]).with(SERVICE_REPORT, json!([denied]));

    assert!(server.why(SERVICE).contains("No node has opened port 80 for the Service web: permission denied"));
    assert!(matches!(server.reachability(), Reachability::Fails(_)));
}

#[test]
fn a_missing_or_malformed_report_never_counts_as_an_answer() {
    for path in [POD_REPORT, SERVICE_REPORT] {
        for answer in [json!(403), json!(404), json!(500), json!({"renamed": []}), json!(PodPorts::default())] {
            let server = Server::new(&["0.0.0.0:8000"]).with(path, answer);
            assert!(server.why(SERVICE).ends_with("Its ports could not be checked."), "{}", server.why(SERVICE));
            assert!(matches!(server.reachability(), Reachability::Unknown(_)));
        }
    }

    let renamed = json!({"servers": {"spare": 0, "stuck": [], "renamed": "n1"}});
    let server = Server::new(&[]).with(PODS, json!({"items": []})).with(crate::STATUS_PATH, renamed);
    assert!(server.why(DEPLOYMENT).contains("The status of the servers cannot be read"));
}

#[test]
fn a_pod_that_returns_with_its_node_is_not_failing() {
    let is_failing_after = |reason: &str, message: &str| {
        let ended = json!({
            "exitCode": 137, "reason": reason, "message": message,
            "startedAt": "2026-01-01T00:00:00Z", "finishedAt": "2026-01-01T00:00:20Z",
        });
        let container = json!({
            "name": "c", "restartCount": 2,
            "state": {"running": {"startedAt": "2026-01-01T00:00:21Z"}}, "lastState": {"terminated": ended},
        });
        let conditions = json!([{"type": "Ready", "status": "True"}]);
        let status = json!({"phase": "Running", "conditions": conditions, "containerStatuses": [container]});

        crate::suspects::is_failing(&pod(1, status), "2026-01-01T00:00:22Z".parse().unwrap())
    };

    assert!(is_failing_after("Error", ""));
    assert!(!is_failing_after("Error", "killed together with its node"));
    assert!(!is_failing_after("NodeStopped", ""));
}

#[test]
fn crashing_replicas_are_one_entry() {
    let crashing = |number| {
        let status = json!({
            "name": "c", "restartCount": number,
            "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": {"exitCode": 3}},
        });
        pod(number, json!({"phase": "Running", "containerStatuses": [status]}))
    };
    let pods = json!({"items": Vec::from_iter((0..20).map(crashing))});
    let server = Server::new(&[]).with(PODS, pods.clone()).with("/api/v1/pods", pods);

    let problems = server.problems();
    assert!(matches!(&problems[..], [one] if one.starts_with("20 objects, such as pod/web-0: ")), "{problems:?}");
    let failing = failing_pods(&server).now_or_never().unwrap().unwrap();
    assert_eq!(failing.unwrap(), "20 of 20 pods are failing; run `phalanx why -A`");
}

#[test]
fn a_rollback_is_a_problem_until_a_template_is_applied() {
    let event = json!({
        "reason": "DeploymentRollback", "message": "it crashes", "lastTimestamp": "2026-01-02T00:00:00Z",
        "involvedObject": {"kind": "Deployment", "name": "web", "uid": "u"},
    });
    let mut server = Server::new(&["0.0.0.0:8000"]).with("/api/v1/namespaces/shop/events", json!({"items": [event]}));
    server.0[DEPLOYMENT]["status"]["conditions"] = json!([{"type": "RolledBack", "status": "True", "message": "it crashes"},
 {"type": "Progressing", "status": "False", "reason": "ProgressDeadlineExceeded"}]);
    assert!(!server.why(DEPLOYMENT).contains("rollout undo"));
    assert!(server.why(DEPLOYMENT).contains("Its latest release was rolled back: it crashes."));

    let edit = json!({"time": "2026-01-03T00:00:00Z", "fieldsV1": {"f:spec": {"f:template": {}}}});
    server.0[DEPLOYMENT]["metadata"]["managedFields"] = json!([edit]);
    assert!(server.why(DEPLOYMENT).contains("No problems found"));
}

#[test]
fn a_node_needs_no_ingress_ports_while_another_on_its_machine_has_them() {
    let node = |address: &str, status: &str| {
        let addresses = json!([{"type": "InternalIP", "address": address}]);
        json!({"status": {"addresses": addresses, "conditions": [{"type": "IngressReady", "status": status}]}})
    };
    let is_problem = |peer: Value| crate::node::ingress(&node("192.0.2.1", "False"), [&peer]).is_some();

    assert!(!is_problem(node("192.0.2.1", "True")));
    assert!(is_problem(node("192.0.2.2", "True")) && is_problem(node("192.0.2.1", "False")));
}

#[test]
fn a_claim_reports_that_its_directory_cannot_be_created() {
    let message = r#"MountVolume.SetUp failed for volume "v" : /disk/pvc-1_shop_data: denied [DirectoryNotWritable]"#;
    let waiting = json!({"state": {"waiting": {"reason": "ContainerCreating", "message": message}}});
    let mut pods = vec![pod(1, json!({"phase": "Pending", "containerStatuses": [waiting]}))];
    pods[0]["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    let object = json!({"kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "status": {"phase": "Bound"}});

    let said = lines(&crate::Facts { object, pods, ..Default::default() }).concat();
    assert!(said.contains("cannot be created on n1: /disk/pvc-1") && said.contains("make the parent"), "{said}");
}

#[test]
fn a_pod_that_is_reached_by_name_must_not_listen_only_on_loopback() {
    let problems = |listening: &[&str]| {
        let name = json!({"spec": {"clusterIP": "None", "selector": {"app": "web"}}});
        let mut server = Server::new(listening).with("/api/v1/namespaces/shop/services", json!({"items": [name]}));
        server.0[PODS]["items"][0]["spec"]["containers"] = json!([{"ports": [{"containerPort": 8000}]}]);
        server.problems().concat()
    };

    assert!(problems(&["127.0.0.1:8000"]).contains("listens only on 127.0.0.1"));
    assert_eq!(problems(&[]) + &problems(&["127.0.0.1:8000", "0.0.0.0:8443"]) + &problems(&["127.0.0.1:9229"]), "");
}
