//! Authorization of nodes, pods and impersonated users over HTTPS, for both allowed and forbidden requests.

use serde_json::{Value, json};

use crate::gateway::fixture::{Answer, Client, Server, WAIT};

const DEFAULT: &str = "/api/v1/namespaces/default";

fn container() -> Value {
    json!([{"name": "c", "image": "i"}])
}

/// Creates the nodes `n1` and `n2`. The pod on `n1` references the Secret `key`, the ConfigMap `settings` and the claim
/// `data`. The pod on `n2` references only its ServiceAccount.
async fn two_nodes() -> Server {
    let server = Server::start().await;
    let secret = |name: &str| json!({"kind": "Secret", "metadata": {"name": name}, "stringData": {"a": "hush"}});
    let claim =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "volumeName": "disk"});
    let volume = |name: &str, claim: &str| {
        let reference = json!({"namespace": "default", "name": claim});
        let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/d"}, "claimRef": reference});
        json!({"kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec})
    };
    let volumes = json!([
        {"name": "a", "secret": {"secretName": "key"}},
        {"name": "b", "configMap": {"name": "settings"}},
        {"name": "c", "persistentVolumeClaim": {"claimName": "data"}},
    ]);
    let mut objects = vec![
        json!({"kind": "Node", "metadata": {"name": "n1"}}),
        json!({"kind": "Node", "metadata": {"name": "n2"}, "spec": {"taints": [{"key": "t", "effect": "NoSchedule"}]}}),
        json!({"kind": "ServiceAccount", "metadata": {"name": "default"}}),
        secret("key"),
        secret("other"),
        json!({"kind": "ConfigMap", "metadata": {"name": "settings"}}),
        json!({"kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": claim}),
        volume("disk", "data"),
        volume("spare", "data"),
    ];
    let spec = json!({"nodeName": "n1", "containers": container(), "volumes": volumes});
    objects.push(json!({"kind": "Pod", "metadata": {"name": "p1"}, "spec": spec}));
    let spec = json!({"nodeName": "n2", "containers": container()});
    objects.push(json!({"kind": "Pod", "metadata": {"name": "p2"}, "spec": spec}));
    for mut object in objects {
        object["apiVersion"] = "v1".into();
        let kind = server.registry.kind_of(&object).unwrap();
        let namespace = kind.namespaced.then_some("default");
        server.registry.create(&kind, namespace, object, &Default::default()).await.unwrap();
    }
    server
}

async fn node(server: &Server, name: &str) -> Client {
    server.connect(Some(&server.member(name)), "http/1.1").await.unwrap()
}

fn message(answer: &Answer) -> String {
    answer.json()["message"].as_str().unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_reads_only_objects_referenced_by_its_pods() {
    let server = two_nodes().await;
    let (mut n1, mut n2, mut n3) = (node(&server, "n1").await, node(&server, "n2").await, node(&server, "n3").await);
    let named = [
        "/secrets/key",
        "/secrets?fieldSelector=metadata.name%3Dkey",
        "/configmaps/settings",
        "/persistentvolumeclaims/data",
        "/pods/p1",
    ];
    let mut named: Vec<String> = named.iter().map(|path| format!("{DEFAULT}{path}")).collect();
    named.push("/api/v1/persistentvolumes/disk".to_owned());
    named.push("/api/v1/nodes/n1".to_owned());
    named.push("/api/v1/pods?fieldSelector=spec.nodeName%3Dn1".to_owned());
    for path in &named {
        assert_eq!(n1.get(path).await.code, 200, "{path}");
        for other in [&mut n2, &mut n3] {
            assert_eq!(other.get(path).await.code, 403, "{path}");
        }
    }
    assert_eq!(
        message(&n2.get(&format!("{DEFAULT}/secrets/key")).await),
        "secrets \"key\" is forbidden: User \"system:node:n2\" cannot get resource \"secrets\" in API group \"\" in the namespace \"default\": no relationship found between node 'n2' and this object"
    );
    for path in
        ["/secrets/other", "/secrets/missing", "/secrets", "/secrets?watch=1", "/pods", "/pods/p2", "/pods/p1/log"]
    {
        assert_eq!(n1.get(&format!("{DEFAULT}{path}")).await.code, 403, "{path}");
    }
    for path in ["/api/v1/secrets", "/api/v1/nodes", "/api/v1/persistentvolumes/spare", "/apis/apps/v1/deployments"] {
        assert_eq!(n1.get(path).await.code, 403, "{path}");
    }
    // Paths for every authenticated user, and paths for administrators only.
    for path in ["/version", "/api", "/apis", "/openapi/v3", "/healthz", "/api/v1/services"] {
        assert_eq!(n2.get(path).await.code, 200, "{path}");
    }
    for path in ["/metrics", "/debug/pprof", "/logs", "/phalanx/v1/status", "/phalanx/v1/tree", "/phalanx/v1/security"]
    {
        assert_eq!(n2.get(path).await.code, 403, "{path}");
    }
    // A witness has a node's name but no pods.
    let witness = server.authority.issue_client("system:node:n2", &["phalanx:witnesses".to_owned()]).unwrap();
    let mut witness = server.connect(Some(&witness), "http/1.1").await.unwrap();
    for path in ["/api/v1/services", "/api/v1/nodes/n2", &format!("{DEFAULT}/secrets/key")] {
        assert_eq!(witness.get(path).await.code, 403, "{path}");
    }
    assert_eq!(witness.post("/api/v1/nodes", &json!({"metadata": {"name": "n2"}})).await.code, 403);
    let watch = format!("{DEFAULT}/pods?watch=1&fieldSelector=spec.nodeName%3Dn1");
    assert_eq!(n2.get(&watch).await.code, 403);
    assert_eq!(n1.lines(&watch, &[]).await.next().await.unwrap()["object"]["metadata"]["name"], "p1");
    // A new pod gives its node access to the objects that it references.
    let mut admin = server.client().await;
    let from = json!([{"name": "c", "image": "i", "envFrom": [{"secretRef": {"name": "other"}}]}]);
    let pod = json!({"metadata": {"name": "late"}, "spec": {"nodeName": "n2", "containers": from}});
    assert_eq!(admin.post(&format!("{DEFAULT}/pods"), &pod).await.code, 201);
    let within_reach = async { while n2.get(&format!("{DEFAULT}/secrets/other")).await.code != 200 {} };
    tokio::time::timeout(WAIT, within_reach).await.expect("it is known in time");
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_writes_only_its_own_objects() {
    let server = two_nodes().await;
    let (mut n1, mut n2) = (node(&server, "n1").await, node(&server, "n2").await);
    let label = |label: &str| json!({"metadata": {"labels": {label: "x"}}});
    let own = "/api/v1/nodes/n2";
    assert_eq!(n2.patch(own, &label("team")).await.code, 200);
    assert_eq!(n2.patch(&format!("{own}/status"), &json!({"status": {"phase": "Running"}})).await.code, 200);
    for path in [own, "/api/v1/nodes/n2/status"] {
        assert_eq!(n2.patch(path, &label("phalanx.dev/ingress")).await.code, 403, "{path}");
    }
    let refused = n2.patch(own, &label("node-restriction.kubernetes.io/a")).await;
    assert_eq!(
        (refused.code, message(&refused).as_str()),
        (403, "nodes \"n2\" is forbidden: is not allowed to modify labels: node-restriction.kubernetes.io/a")
    );
    let refused = n2.patch(own, &json!({"spec": {"taints": null}})).await;
    assert_eq!(
        (refused.code, message(&refused).as_str()),
        (403, "nodes \"n2\" is forbidden: node \"n2\" is not allowed to modify taints")
    );
    assert_eq!(n2.send("DELETE", own, &[], "").await.code, 403);
    assert_eq!(n1.patch(own, &label("team")).await.code, 403);
    assert_eq!(n1.post("/api/v1/nodes", &json!({"metadata": {"name": "n4"}})).await.code, 403);

    let status = json!({"status": {"message": "here"}});
    let pod = format!("{DEFAULT}/pods/p2");
    assert_eq!(n1.patch(&format!("{pod}/status"), &status).await.code, 403);
    // A patch with only `test` operations would leak the object's contents.
    let test = json!([{"op": "test", "path": "/spec/nodeName", "value": "n1"}]).to_string();
    let probed = n1.send("PATCH", &format!("{pod}/status"), &["content-type: application/json-patch+json"], test).await;
    assert_eq!(probed.code, 403, "{}", probed.text);
    assert_eq!(n2.patch(&format!("{pod}/status"), &status).await.json()["status"]["message"], "here");
    assert_eq!(n2.patch(&pod, &label("team")).await.code, 403);
    let eviction = json!({"metadata": {"name": "p2"}});
    assert_eq!(n1.post(&format!("{pod}/eviction"), &eviction).await.code, 403);
    assert_eq!(n1.send("DELETE", &pod, &[], "").await.code, 403);
    assert_eq!(n1.send("DELETE", &format!("{DEFAULT}/pods"), &[], "").await.code, 403);
    assert_eq!(n2.post(&format!("{pod}/eviction"), &eviction).await.code, 201);

    let uid = n2.get(own).await.json()["metadata"]["uid"].clone();
    let owner = json!([{"apiVersion": "v1", "kind": "Node", "name": "n2", "uid": uid, "controller": true}]);
    let annotations = json!({"kubernetes.io/config.mirror": "x"});
    let mut mirror = json!({
        "metadata": {"name": "static", "annotations": annotations, "ownerReferences": owner},
        "spec": {"nodeName": "n2", "containers": container()},
    });
    let pods = format!("{DEFAULT}/pods");
    assert_eq!(n1.post(&pods, &mirror).await.code, 403);
    let made = n2.post(&pods, &mirror).await;
    assert_eq!(made.code, 201, "{}", made.text);
    mirror["metadata"]["name"] = "thief".into();
    mirror["spec"]["volumes"] = json!([{"name": "v", "secret": {"secretName": "key"}}]);
    let refused = n2.post(&pods, &mirror).await;
    assert_eq!(
        (refused.code, message(&refused).as_str()),
        (403, "pods \"thief\" is forbidden: node \"n2\" can not create pods that reference secret")
    );
    assert_eq!(n2.post(&pods, &json!({"metadata": {"name": "any"}, "spec": mirror["spec"]})).await.code, 403);

    let event =
        json!({"metadata": {"name": "e"}, "involvedObject": {"kind": "Pod", "name": "p2", "namespace": "default"}});
    assert_eq!(n2.post(&format!("{DEFAULT}/events"), &event).await.code, 201);
    for (path, body) in [
        ("secrets", json!({"metadata": {"name": "x"}})),
        ("configmaps", json!({"metadata": {"name": "x"}})),
        ("pods/p2/binding", json!({"target": {"name": "n2"}})),
    ] {
        assert_eq!(n2.post(&format!("{DEFAULT}/{path}"), &body).await.code, 403, "{path}");
    }
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_gets_tokens_only_for_its_pods_without_extra_access() {
    let server = two_nodes().await;
    let (mut n1, mut n2) = (node(&server, "n1").await, node(&server, "n2").await);
    let uid = n2.get(&format!("{DEFAULT}/pods/p2")).await.json()["metadata"]["uid"].clone();
    let path = format!("{DEFAULT}/serviceaccounts/default/token");
    let order = |spec: Value| json!({"kind": "TokenRequest", "apiVersion": "authentication.k8s.io/v1", "spec": spec});
    let bound = json!({"kind": "Pod", "apiVersion": "v1", "name": "p2", "uid": uid});
    let given = n2.post(&path, &order(json!({"boundObjectRef": bound}))).await;
    assert_eq!(given.code, 201, "{}", given.text);
    let refused = n1.post(&path, &order(json!({"boundObjectRef": bound}))).await;
    assert_eq!(
        (refused.code, message(&refused).as_str()),
        (
            403,
            "serviceaccounts \"default\" is forbidden: node requested token bound to a pod scheduled on a different node"
        )
    );
    for spec in [json!({}), json!({"boundObjectRef": bound, "audiences": ["bank"]})] {
        assert_eq!(n2.post(&path, &order(spec)).await.code, 403);
    }

    let token = given.json()["status"]["token"].as_str().unwrap().to_owned();
    let bearer = format!("authorization: Bearer {token}");
    let mut pod = server.connect(None, "http/1.1").await.unwrap();
    assert_eq!(pod.send("GET", "/version", &[&bearer], "").await.code, 200);
    for path in ["/secrets", "/secrets/key", "/configmaps", "/pods", "/serviceaccounts/default"] {
        let refused = pod.send("GET", &format!("{DEFAULT}{path}"), &[&bearer], "").await;
        assert_eq!(refused.code, 403, "{path}");
        assert!(message(&refused).contains("\"system:serviceaccount:default:default\" cannot"), "{}", refused.text);
    }
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impersonating_administrator_has_only_target_permissions() {
    let server = two_nodes().await;
    let secret = format!("{DEFAULT}/secrets/key");
    let as_node =
        |name: &str| [format!("impersonate-user: system:node:{name}"), "impersonate-group: system:nodes".to_owned()];
    let mut admin = server.client().await;
    for (name, code) in [("n1", 200), ("n2", 403)] {
        let headers = as_node(name);
        let headers: Vec<&str> = headers.iter().map(String::as_str).collect();
        assert_eq!(admin.send("GET", &secret, &headers, "").await.code, code, "{name}");
        assert_eq!(admin.send("GET", "/phalanx/v1/status", &headers, "").await.code, 403);
    }
    let masters = ["impersonate-user: admin", "impersonate-group: system:masters"];
    let refused = node(&server, "n2").await.send("GET", &secret, &masters, "").await;
    assert_eq!(
        (refused.code, message(&refused).as_str()),
        (
            403,
            "users \"admin\" is forbidden: User \"system:node:n2\" cannot impersonate resource \"users\" in API group \"\" at the cluster scope"
        )
    );
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_removal_closes_its_connections() {
    let server = two_nodes().await;
    let (mut n1, mut n2) = (node(&server, "n1").await, node(&server, "n2").await);
    assert_eq!((n1.get("/version").await.code, n2.get("/version").await.code), (200, 200));
    server.cast_out("n1");
    let cut = async { while n1.try_send("GET", "/version", &[], "").await.is_ok() {} };
    tokio::time::timeout(WAIT, cut).await.expect("it is cut off");
    assert_eq!(n2.get("/version").await.code, 200);
    // When the node reconnects, the error gives the reason.
    let refused = node(&server, "n1").await.get("/version").await;
    assert!(refused.code == 401 && message(&refused).contains("system:node:n1 was removed"), "{}", refused.text);
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_administrator_removes_members() {
    let server = two_nodes().await;
    let path = "/phalanx/v1/members/n2?force=true";
    let mut n1 = node(&server, "n1").await;
    assert_eq!(n1.send("DELETE", path, &[], "").await.code, 403);
    let mut nobody = server.connect(None, "http/1.1").await.unwrap();
    let order = phalanx_objects::TokenOrder::default();
    let token = server.registry.issue_token("default", "default", &order).await.unwrap().token;
    assert_eq!(nobody.send("DELETE", path, &[], "").await.code, 401);
    assert_eq!(nobody.send("DELETE", path, &[&format!("authorization: Bearer {token}")], "").await.code, 403);
    // This fixture has no members to remove.
    assert_eq!(server.client().await.send("DELETE", path, &[], "").await.code, 405);
    server.end().await;
}
