//! The console's operations have only their caller's permissions.

use serde_json::{Value, json};

use crate::gateway::fixture::{Answer, Client, Server};
use crate::gateway::roles::{RBAC, binding, make, token, until};

const JSON: &str = "content-type: application/json";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const WEB: &str = "/apis/apps/v1/namespaces/default/deployments/web";
const CRON_JOBS: &str = "/apis/batch/v1/namespaces/default/cronjobs";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
/// Appears in every object that only a permitted reader may see.
const PRIVATE: &str = "private-marker";

async fn ask(client: &mut Client, name: &str, headers: &[&str], body: &Value) -> Answer {
    let headers = [headers, &[JSON]].concat();
    client.send("POST", &format!("/phalanx/v1/operations/{name}"), &headers, body.to_string()).await
}

/// A Deployment with an earlier revision, a CronJob and a Secret.
async fn populate(admin: &mut Client) {
    let labels = json!({"app": "web"});
    let spec = |image: &str| {
        let pod = json!({"containers": [{"name": "c", "image": image}]});
        json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}})
    };
    make(admin, DEPLOYMENTS, json!({"metadata": {"name": "web"}, "spec": spec(PRIVATE)})).await;

    let uid = admin.get(WEB).await.json()["metadata"]["uid"].clone();
    let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": uid});
    let annotations = json!({"deployment.kubernetes.io/revision": "1"});
    let metadata = json!({"name": "web-1", "labels": labels, "annotations": annotations, "ownerReferences": [owner]});
    make(admin, "/apis/apps/v1/namespaces/default/replicasets", json!({"metadata": metadata, "spec": spec("old")}))
        .await;

    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": PRIVATE}]});
    let spec = json!({"schedule": "0 0 1 1 *", "jobTemplate": {"spec": {"template": {"spec": pod}}}});
    make(admin, CRON_JOBS, json!({"metadata": {"name": "tick"}, "spec": spec})).await;
    make(admin, SECRETS, json!({"metadata": {"name": "key", "labels": {"a": PRIVATE}}})).await;
}

async fn objects(admin: &mut Client) -> Vec<Value> {
    let mut objects = Vec::new();
    for path in [DEPLOYMENTS, SECRETS, "/apis/batch/v1/jobs", "/api/v1/nodes", "/api/v1/pods"] {
        objects.push(admin.get(path).await.json()["items"].take());
    }
    objects
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_operation_exceeds_the_permissions_of_its_caller() {
    let server = Server::start().await;
    server.node_and_pod().await;
    let mut admin = server.client().await;
    let mut other = server.connect(None, "http/1.1").await.unwrap();
    populate(&mut admin).await;

    let nobody = token(&server, &mut admin, "nobody").await;
    let viewer = token(&server, &mut admin, "viewer").await;
    let kinds = ["deployments", "replicasets", "cronjobs", "pods", "nodes"];
    let rules = json!([{"apiGroups": ["*"], "resources": kinds, "verbs": ["get", "list"]}]);
    make(&mut admin, &format!("{RBAC}/clusterroles"), json!({"metadata": {"name": "reader"}, "rules": rules})).await;
    let account = json!({"kind": "ServiceAccount", "name": "viewer", "namespace": "default"});
    make(&mut admin, &format!("{RBAC}/clusterrolebindings"), binding("reader", ("ClusterRole", "reader"), account))
        .await;
    until(&mut other, &[&viewer], WEB, 200).await;

    let shown = ask(&mut admin, "show", &[], &json!({"path": WEB})).await.json();
    let edited = shown["yaml"].as_str().unwrap().replace(PRIVATE, "edited");
    let generation = admin.get(WEB).await.json()["metadata"]["generation"].take();
    let pod = admin.get("/api/v1/namespaces/default/pods/p1").await.json()["metadata"]["uid"].take();
    let text = "{apiVersion: v1, kind: Secret, metadata: {name: key}, stringData: {a: b}}";
    let operations = [
        ("apply", json!({"text": text, "namespace": "default"}), false),
        ("apply", json!({"text": text.replace("key", "new"), "namespace": "default", "seen": [null]}), false),
        ("show", json!({"path": format!("{SECRETS}/key")}), false),
        ("show", json!({"path": WEB}), true),
        ("edit", json!({"path": WEB, "text": edited, "seen": shown["seen"], "dryRun": false}), false),
        ("history", json!({"path": format!("{SECRETS}/key")}), false),
        ("history", json!({"path": WEB}), true),
        ("rollout", json!({"path": WEB}), true),
        ("revisions", json!({"path": WEB}), true),
        ("undo", json!({"path": WEB, "generation": generation, "revision": 1}), false),
        ("restart", json!({"path": WEB, "generation": generation}), false),
        ("run", json!({"path": format!("{CRON_JOBS}/tick")}), false),
        ("drain-plan", json!({"node": "n1"}), true),
        ("drain", json!({"node": "n1", "confirmed": [pod]}), false),
    ];
    let before = objects(&mut admin).await;

    for (name, body, may_view) in &operations {
        let is_forbidden = |answer: Answer| {
            let is_refused = match *name {
                "apply" => answer.json()["documents"][0]["error"].as_str().is_some_and(|it| it.contains("(Forbidden)")),
                _ => answer.code == 403,
            };
            assert!(is_refused && !answer.text.contains(PRIVATE), "{name} {body}: {}", answer.text);
        };
        assert_eq!(ask(&mut other, name, &[], body).await.code, 401, "{name}");
        is_forbidden(ask(&mut other, name, &[&nobody], body).await);
        is_forbidden(ask(&mut admin, name, &["impersonate-user: eve"], body).await);
        match ask(&mut other, name, &[&viewer], body).await {
            answer if *may_view => assert_eq!(answer.code, 200, "{name}: {}", answer.text),
            answer => is_forbidden(answer),
        }

        // The browser would present the administrator's certificate for any page.
        for site in ["origin: https://evil.example", "origin: null", "sec-fetch-site: cross-site"] {
            assert_eq!(ask(&mut admin, name, &[site], body).await.code, 403, "{name} {site}");
        }
        let path = format!("/phalanx/v1/operations/{name}");
        assert_eq!(
            admin.send("POST", &path, &["content-type: text/plain"], body.to_string()).await.code,
            415,
            "{name}"
        );
        assert_eq!(admin.get(&path).await.code, 405, "{name}");
    }
    assert_eq!(objects(&mut admin).await, before);

    // The same requests work from the server's own page.
    for (name, mut body, _) in operations {
        if body["generation"].is_number() {
            body["generation"] = admin.get(WEB).await.json()["metadata"]["generation"].take();
        }
        let answer = ask(&mut admin, name, &["sec-fetch-site: same-origin"], &body).await;
        assert!(answer.code == 200 && answer.json()["documents"][0]["error"].is_null(), "{name}: {}", answer.text);
    }
    for (before, after) in before.iter().zip(objects(&mut admin).await) {
        assert_ne!(*before, after);
    }
    server.end().await;
}
