//! Details of Kubernetes' API that kubectl hides, but on which client libraries depend.

use phalanx_objects::DeleteOptions;
use serde_json::{Value, json};

use crate::gateway::fixture::{Server, WAIT};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_orphans_its_pods_only_if_a_client_names_no_policy() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let pod = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
    for (name, finalizers) in [("a", vec![]), ("b", vec![]), ("c", vec![]), ("d", vec!["foregroundDeletion"])] {
        let job = json!({"metadata": {"name": name, "finalizers": finalizers}, "spec": {"template": pod}});
        assert_eq!(client.post(JOBS, &job).await.code, 201);
    }
    let orphaning = client.send("DELETE", &format!("{JOBS}/a"), &[], "").await;
    assert_eq!(orphaning.json()["metadata"]["finalizers"], json!(["orphan"]));
    assert!(orphaning.header("warning").contains("child pods are preserved"));
    client.send("DELETE", &format!("{JOBS}/b?propagationPolicy=Background"), &[], "").await;
    let jobs = server.registry.kinds().by_any_name("jobs").unwrap();
    server.registry.delete(jobs, Some("default"), "c", &DeleteOptions::default()).await.unwrap();
    for name in ["b", "c"] {
        assert_eq!(client.get(&format!("{JOBS}/{name}")).await.code, 404, "{name}");
    }
    let waiting = client.send("DELETE", &format!("{JOBS}/d"), &[], "").await;
    assert_eq!(waiting.json()["metadata"]["finalizers"], json!(["foregroundDeletion"]));
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_takes_options_and_responds_as_in_kubernetes() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let mut event = named("a");
    event["involvedObject"] = json!({"kind": "Pod", "name": "p", "namespace": "default"});
    for (resource, object, query, body, kind) in [
        ("serviceaccounts", named("a"), "", "", "ServiceAccount"),
        ("resourcequotas", named("a"), "", "", "ResourceQuota"),
        ("configmaps", named("a"), "", "null", "Status"),
        ("events", event, "propagationPolicy=Foreground", "", "Status"),
    ] {
        let list = format!("/api/v1/namespaces/default/{resource}");
        assert_eq!(client.post(&list, &object).await.code, 201, "{resource}");
        for stale in ["uid=other", "resourceVersion=99999999"] {
            assert_eq!(client.send("DELETE", &format!("{list}/a?{stale}"), &[], "").await.code, 409, "{stale}");
        }
        let deleted = client.send("DELETE", &format!("{list}/a?{query}"), &[], body).await;
        assert_eq!((deleted.code, deleted.json()["kind"].as_str()), (200, Some(kind)), "{}", deleted.text);
        assert_eq!(client.get(&format!("{list}/a")).await.code, 404, "{resource}");
    }
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pending_pod_has_no_log_and_accepts_older_bindings_and_evictions() {
    const PODS: &str = "/api/v1/namespaces/default/pods";
    const BINDINGS: &str = "/api/v1/namespaces/default/bindings";
    let server = Server::start().await;
    let mut admin = server.client().await;
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    assert_eq!(admin.post(PODS, &pod).await.code, 201);
    assert_eq!(admin.get(&format!("{PODS}/p/log")).await.code, 204);

    let binding = |pod: &str| json!({"metadata": {"name": pod}, "target": {"name": "n1"}});
    let identity = server.authority.issue_client("eve", &[]).unwrap();
    let mut eve = server.connect(Some(&identity), "h2").await.unwrap();
    assert_eq!(eve.post(BINDINGS, &binding("p")).await.code, 403);
    for (pod, code) in [("", 400), ("missing", 404), ("p", 201), ("p", 409)] {
        let answer = admin.post(BINDINGS, &binding(pod)).await;
        assert_eq!(answer.code, code, "{}", answer.text);
    }
    assert_eq!(admin.get(BINDINGS).await.code, 405);
    assert_eq!(admin.get(&format!("{PODS}/p")).await.json()["spec"]["nodeName"], "n1");

    let eviction = json!({"apiVersion": "policy/v1beta1", "kind": "Eviction", "metadata": {"name": "p"}});
    assert_eq!(admin.post(&format!("{PODS}/p/eviction"), &eviction).await.code, 201);
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_creates_some_kinds_for_users_who_may_create() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    for (list, metadata, code) in [
        (LEASES, json!({"name": "a", "uid": "deleted"}), 409),
        (LEASES, json!({"name": "a", "resourceVersion": "5"}), 201),
        (MAPS, json!({"name": "a"}), 404),
    ] {
        let answer = admin.send("PUT", &format!("{list}/a"), &[], json!({"metadata": metadata}).to_string()).await;
        assert_eq!(answer.code, code, "{}", answer.text);
    }
    let (mut role, mut binding) = (named("r"), named("r"));
    role["rules"] = json!([{"apiGroups": ["*"], "resources": ["leases"], "verbs": ["get", "update"]}]);
    binding["roleRef"] = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"});
    binding["subjects"] = json!([{"kind": "User", "name": "eve"}]);
    for (resource, object) in [("roles", role), ("rolebindings", binding)] {
        assert_eq!(admin.send("PUT", &format!("{RBAC}/{resource}/r"), &[], object.to_string()).await.code, 201);
    }
    let identity = server.authority.issue_client("eve", &[]).unwrap();
    let mut eve = server.connect(Some(&identity), "http/1.1").await.unwrap();
    let known = async { while eve.get(&format!("{LEASES}/a")).await.code != 200 {} };
    tokio::time::timeout(WAIT, known).await.expect("her role counts");
    let refused = eve.send("PUT", &format!("{LEASES}/b"), &[], named("b").to_string()).await;
    assert!(refused.code == 403 && refused.text.contains("cannot create"), "{}", refused.text);
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parameters_tables_and_documents_match_kubernetes() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let first = client.post(MAPS, &named("a")).await.json();
    client.post(MAPS, &named("b")).await;
    let version = first["metadata"]["resourceVersion"].as_str().unwrap();
    for (limit, has_later) in [(0, true), (50, false)] {
        let list = client.get(&format!("{MAPS}?limit={limit}&resourceVersion={version}")).await;
        assert_eq!((list.code, list.text.contains("\"name\":\"b\"")), (200, has_later), "{}", list.text);
    }
    for (timeout, code) in [("5", 400), ("soon", 400), ("1m30s", 200), ("0s", 200)] {
        assert_eq!(client.get(&format!("/version?timeout={timeout}")).await.code, code, "{timeout}");
    }
    for (name, code) in [("Invalid", 422), ("c", 500)] {
        let versioned = json!({"metadata": {"name": name, "resourceVersion": "5"}});
        assert_eq!(client.post(MAPS, &versioned).await.code, code, "{name}");
    }
    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    client.post(slices, &json!({"metadata": {"name": "a"}, "addressType": "IPv4", "endpoints": []})).await;
    let labeled = client.patch(&format!("{slices}/a"), &json!({"metadata": {"labels": {"a": "b"}}})).await;
    assert_eq!(labeled.json()["metadata"]["generation"], 2, "{}", labeled.text);
    assert!(client.get("/api/v1").await.text.contains("\"storageVersionHash\":\"xPOwRZ+Yhw8=\""), "that of pods");
    let checks = client.get("/metrics/slis").await.text;
    assert!(checks.contains("\nkubernetes_healthcheck{name=\"ping\",type=\"readyz\"} 1\n"), "{checks}");

    let initial = "watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let table = ["accept: application/json;as=Table;v=v1;g=meta.k8s.io"];
    let mut watch = client.lines(&format!("{MAPS}?{initial}"), &table).await;
    assert!(watch.next().await.unwrap()["object"]["columnDefinitions"].is_array());
    let end = loop {
        let event = watch.next().await.unwrap();
        assert!(event["object"]["columnDefinitions"].is_null(), "{event}");
        if event["type"] == "BOOKMARK" {
            break event;
        }
    };
    assert_eq!(end["object"]["rows"][0]["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    drop(watch);
    server.end().await;
}
