//! RBAC for users and ServiceAccount tokens, for both allowed and forbidden requests.

use std::time::Instant;

use phalanx_api::Kind;
use phalanx_objects::TokenOrder;
use phalanx_test_support::Poller;
use serde_json::{Value, json};

use crate::gateway::fixture::{Answer, Client, Server, WAIT};

pub const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const DEFAULT: &str = "/api/v1/namespaces/default";

fn message(answer: &Answer) -> String {
    answer.json()["message"].as_str().unwrap_or_default().to_owned()
}

/// Creates an object and asserts that it succeeds.
pub async fn make(client: &mut Client, path: &str, object: Value) {
    let made = client.post(path, &object).await;
    assert_eq!(made.code, 201, "{path}: {}", made.text);
}

pub fn binding(name: &str, role: (&str, &str), subject: Value) -> Value {
    json!({"metadata": {"name": name}, "roleRef": {"kind": role.0, "name": role.1}, "subjects": [subject]})
}

/// Returns a ServiceAccount's token as an Authorization header.
pub async fn token(server: &Server, admin: &mut Client, name: &str) -> String {
    make(admin, &format!("{DEFAULT}/serviceaccounts"), json!({"metadata": {"name": name}})).await;
    let token = server.registry.issue_token("default", name, &TokenOrder::default()).await.unwrap().token;
    format!("authorization: Bearer {token}")
}

/// Retries until the response has this code, because the gateway picks up new roles asynchronously.
pub async fn until(client: &mut Client, headers: &[&str], path: &str, code: u16) {
    let answered = async || {
        let answer = client.send("GET", path, headers, "").await;
        if answer.code == code { Ok(()) } else { Err(answer.text) }
    };
    Poller::new(WAIT, 1).until_async(&format!("{path} answers with {code}"), answered).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_account_is_limited_to_its_role() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let bearer = token(&server, &mut admin, "robot").await;
    let bearer = [bearer.as_str()];
    let mut robot = server.connect(None, "http/1.1").await.unwrap();
    let maps = format!("{DEFAULT}/configmaps");
    assert_eq!(robot.send("GET", &maps, &bearer, "").await.code, 403);

    let rules = json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get", "list", "create"]},
                       {"nonResourceURLs": ["/phalanx/v1/status"], "verbs": ["get"]}]);
    make(&mut admin, &format!("{RBAC}/clusterroles"), json!({"metadata": {"name": "keeper"}, "rules": rules})).await;
    let account = json!({"kind": "ServiceAccount", "name": "robot", "namespace": "default"});
    let here = binding("keeper", ("ClusterRole", "keeper"), account.clone());
    make(&mut admin, &format!("{RBAC}/namespaces/default/rolebindings"), here).await;
    until(&mut robot, &bearer, &maps, 200).await;
    let map = json!({"metadata": {"name": "m"}}).to_string();
    let json = [bearer[0], "content-type: application/json"];
    assert_eq!(robot.send("POST", &maps, &json, map).await.code, 201);
    let one = format!("{maps}/m");
    for (method, path) in [
        ("DELETE", one.as_str()),
        ("GET", &format!("{DEFAULT}/secrets")),
        ("GET", "/api/v1/namespaces/kube-system/configmaps"),
        ("GET", "/api/v1/configmaps"),
        ("GET", &format!("{RBAC}/clusterroles")),
        // A RoleBinding grants no cluster-scoped access.
        ("GET", "/phalanx/v1/status"),
        ("GET", "/phalanx/v1/tree"),
        ("GET", "/phalanx/v1/security"),
        ("DELETE", "/phalanx/v1/members/n2"),
        ("DELETE", "/phalanx/v1/tokens/a"),
        // History is as protected as the current state.
        ("GET", "/phalanx/v1/at/1/api/v1/namespaces/default/secrets"),
        ("GET", "/phalanx/v1/history/api/v1/namespaces/default/secrets/s"),
        ("DELETE", "/phalanx/v1/history/api/v1/namespaces/default/configmaps/m"),
        // `why` does not read objects that the caller cannot read.
        ("GET", "/phalanx/v1/why/api/v1/namespaces/default/secrets/s"),
        ("GET", "/phalanx/v1/ports/default/pods/web"),
        ("GET", "/phalanx/v1/ports/default/services/web"),
        ("GET", "/metrics"),
        ("GET", "/metrics/state"),
        ("GET", "/api/v1/nodes/n1/proxy/metrics"),
        ("GET", "/api/v1/nodes/n1/proxy/metrics/cadvisor"),
        ("GET", "/api/v1/nodes/n1/proxy/metrics/slis"),
        ("GET", "/api/v1/nodes/n1/proxy/stats/summary"),
        ("GET", "/apis/metrics.k8s.io/v1beta1/nodes/n1?past=true"),
        ("GET", "/api/v1/namespaces/default/pods/web/proxy/"),
        ("GET", "/api/v1/namespaces/default/services/web/proxy/"),
    ] {
        let refused = robot.send(method, path, &bearer, "").await;
        assert_eq!(refused.code, 403, "{method} {path}: {}", refused.text);
        assert!(message(&refused).contains("User \"system:serviceaccount:default:robot\" cannot"), "{}", refused.text);
    }
    // The account may create but not patch, and cannot create through a patch either.
    let apply = [bearer[0], "content-type: application/apply-patch+yaml"];
    assert_eq!(robot.send("PATCH", &format!("{one}?fieldManager=a"), &apply, "{}").await.code, 403);

    make(&mut admin, &format!("{RBAC}/clusterrolebindings"), binding("keeper", ("ClusterRole", "keeper"), account))
        .await;
    until(&mut robot, &bearer, "/phalanx/v1/status", 200).await;
    assert_eq!(robot.send("GET", "/phalanx/v1/tree", &bearer, "").await.code, 403);
    assert_eq!(robot.send("GET", "/phalanx/v1/tree?node=n1", &bearer, "").await.code, 403);

    // Prometheus sees only the resources that it may list.
    let rules = json!([{"apiGroups": [""], "resources": ["nodes"], "verbs": ["list"]},
                       {"apiGroups": [""], "resources": ["nodes/metrics"], "verbs": ["get"]}]);
    make(&mut admin, &format!("{RBAC}/clusterroles"), json!({"metadata": {"name": "counter"}, "rules": rules})).await;
    let account = json!({"kind": "ServiceAccount", "name": "robot", "namespace": "default"});
    make(&mut admin, &format!("{RBAC}/clusterrolebindings"), binding("counter", ("ClusterRole", "counter"), account))
        .await;
    for path in ["/api/v1/nodes", "/api/v1/namespaces"] {
        let name = json!({"metadata": {"name": "counted"}});
        make(&mut admin, path, name).await;
    }
    until(&mut robot, &bearer, "/metrics/state", 200).await;
    let kubelet = "/api/v1/nodes/counted/proxy";
    assert_ne!(robot.send("GET", &format!("{kubelet}/metrics/cadvisor"), &bearer, "").await.code, 403);
    assert_eq!(robot.send("GET", &format!("{kubelet}/pods"), &bearer, "").await.code, 403, "pods are no metrics");
    let seen = robot.send("GET", "/metrics/state", &bearer, "").await.text;
    let all = admin.get("/metrics/state").await.text;
    let (node, namespace) = ("kube_node_spec_unschedulable{node=\"counted\"} 0\n", "{namespace=\"counted\",");
    assert!(seen.contains(node) && !seen.contains(namespace) && seen.starts_with("# Left out"), "{seen}");
    assert!(all.contains(node) && all.contains(namespace) && all.starts_with("# TYPE"), "{all}");
    assert_eq!(admin.send("DELETE", &format!("{RBAC}/clusterroles/keeper"), &[], "").await.code, 200);
    until(&mut robot, &bearer, &maps, 403).await;
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn namespace_access_excludes_history_of_earlier_namesake() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let shop = admin.post("/api/v1/namespaces", &json!({"metadata": {"name": "shop"}})).await.json();
    let made: u64 = shop["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap();
    let eve = binding("eve", ("ClusterRole", "admin"), json!({"kind": "User", "name": "eve"}));
    make(&mut admin, &format!("{RBAC}/namespaces/shop/rolebindings"), eve).await;
    let identity = server.authority.issue_client("eve", &[]).unwrap();
    let mut eve = server.connect(Some(&identity), "http/1.1").await.unwrap();
    let secrets = |at: u64| format!("/phalanx/v1/at/{at}/api/v1/namespaces/shop/secrets");
    until(&mut eve, &[], &secrets(made), 200).await;
    let refused = eve.get(&secrets(made - 1)).await;
    assert!(refused.code == 403 && message(&refused).contains("its namespace was created later"), "{}", refused.text);
    assert_eq!(admin.get(&secrets(made - 1)).await.code, 200);

    let mut node = server.connect(Some(&server.member("n2")), "http/1.1").await.unwrap();
    let refused = node.get(&format!("/phalanx/v1/at/{made}/api/v1/services")).await;
    assert!(
        refused.code == 403 && message(&refused).ends_with("cannot read the history of objects"),
        "{}",
        refused.text
    );
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn namespace_admin_cannot_escalate_privileges() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let own = |role: &str| format!("{RBAC}/namespaces/default/{role}");
    let eve = json!({"kind": "User", "name": "eve"});
    make(&mut admin, &own("rolebindings"), binding("eve", ("ClusterRole", "admin"), eve)).await;
    let identity = server.authority.issue_client("eve", &[]).unwrap();
    let mut eve = server.connect(Some(&identity), "http/1.1").await.unwrap();
    until(&mut eve, &[], &format!("{DEFAULT}/secrets"), 200).await;
    assert_eq!(eve.get(DEFAULT).await.code, 200, "her namespace, too");
    assert_eq!(eve.get("/api/v1/namespaces").await.code, 403);

    // Create a role and immediately bind it.
    let role = |verb: &str, resource: &str| {
        let rule = json!({"apiGroups": [""], "resources": [resource], "verbs": [verb]});
        json!({"metadata": {"name": format!("{verb}-{resource}")}, "rules": [rule]})
    };
    let bob = || json!({"kind": "User", "name": "bob"});
    make(&mut eve, &own("roles"), role("get", "secrets")).await;
    make(&mut eve, &own("rolebindings"), binding("bob", ("Role", "get-secrets"), bob())).await;
    let refused = eve.post(&own("roles"), &role("create", "resourcequotas")).await;
    let words = "roles.rbac.authorization.k8s.io \"create-resourcequotas\" is forbidden: user \"eve\" (groups=[\"system:authenticated\"]) is attempting to grant RBAC permissions not currently held:\n{APIGroups:[\"\"], Resources:[\"resourcequotas\"], Verbs:[\"create\"]}";
    assert_eq!((refused.code, message(&refused).as_str()), (403, words));
    let greedy = binding("all", ("ClusterRole", "cluster-admin"), bob());
    let refused = eve.post(&own("rolebindings"), &greedy).await;
    assert!(refused.code == 403 && message(&refused).contains("{APIGroups:[\"*\"]"), "{}", refused.text);
    assert_eq!(eve.post(&format!("{RBAC}/clusterrolebindings"), &greedy).await.code, 403);
    let wider = json!({"rules": [{"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}]});
    assert_eq!(eve.patch(&own("roles/get-secrets"), &wider).await.code, 403);

    // The user may impersonate only the ServiceAccounts of her namespace.
    let account = ["impersonate-user: system:serviceaccount:default:any"];
    assert_eq!(eve.send("GET", "/version", &account, "").await.code, 200);
    assert_eq!(eve.send("GET", &format!("{DEFAULT}/secrets"), &account, "").await.code, 403);
    for headers in [
        &["impersonate-user: system:serviceaccount:kube-system:any"][..],
        &["impersonate-user: bob"],
        &["impersonate-user: system:serviceaccount:default:any", "impersonate-group: system:masters"],
    ] {
        let refused = eve.send("GET", "/version", headers, "").await;
        assert!(refused.code == 403 && message(&refused).contains("cannot impersonate resource"), "{}", refused.text);
    }
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reviews_report_identity_and_permissions() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let bearer = token(&server, &mut admin, "robot").await;
    let bob = json!({"kind": "Group", "name": "devs"});
    make(&mut admin, &format!("{RBAC}/namespaces/default/rolebindings"), binding("v", ("ClusterRole", "view"), bob))
        .await;

    let access = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    let ask = |namespace: &str, resource: &str| {
        let of = json!({"verb": "list", "resource": resource, "namespace": namespace});
        json!({"spec": {"user": "bob", "groups": ["devs"], "resourceAttributes": of}})
    };
    let deadline = Instant::now() + WAIT;
    let status = loop {
        let answer = admin.post(access, &ask("default", "pods")).await;
        assert_eq!(answer.code, 201, "{}", answer.text);
        let status = answer.json()["status"].clone();
        if status["allowed"] == true {
            break status;
        }
        assert!(Instant::now() < deadline, "never: {status}");
    };
    assert_eq!(status["reason"], r#"RBAC: allowed by RoleBinding "v/default" of ClusterRole "view" to Group "devs""#);
    for (namespace, resource) in [("default", "secrets"), ("kube-system", "pods"), ("", "pods")] {
        let answer = admin.post(access, &ask(namespace, resource)).await.json();
        assert_eq!(answer["status"], json!({"allowed": false}), "{namespace} {resource}");
    }
    let nothing = admin.post(access, &json!({"spec": {"user": "bob"}})).await;
    assert_eq!((nothing.code, nothing.json()["reason"].as_str()), (422, Some("Invalid")), "{}", nothing.text);

    // Reviewing another user requires permission. Every user may review their own access.
    let mut robot = server.connect(None, "http/1.1").await.unwrap();
    let headers = [bearer.as_str(), "content-type: application/json"];
    let token = json!({"spec": {"token": bearer.split(' ').next_back()}}).to_string();
    for (path, body) in
        [(access, ask("default", "pods").to_string()), ("/apis/authentication.k8s.io/v1/tokenreviews", token.clone())]
    {
        assert_eq!(robot.send("POST", path, &headers, body).await.code, 403, "{path}");
    }
    let me = robot.send("POST", "/apis/authentication.k8s.io/v1/selfsubjectreviews", &headers, "{}").await;
    assert_eq!(me.json()["status"]["userInfo"]["username"], "system:serviceaccount:default:robot", "{}", me.text);
    let identity = server.admin();
    let mut shown = server.connect(Some(&identity), "http/1.1").await.unwrap();
    let me = shown.post("/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({})).await.json();
    let id = format!("X509SHA256={}", phalanx_security::fingerprint(&identity.chain().unwrap()[0]));
    let known = json!({"authentication.kubernetes.io/credential-id": [id]});
    assert_eq!(me["status"]["userInfo"]["extra"], known, "which certificate it was");
    let as_table = [bearer.as_str(), "accept: application/json;as=Table;v=v1;g=meta.k8s.io"];
    let table = robot.send("POST", "/apis/authentication.k8s.io/v1/selfsubjectreviews", &as_table, "{}").await;
    assert_eq!(table.code, 406, "a review has no columns: {}", table.text);
    let rules = json!({"spec": {"namespace": "default"}}).to_string();
    let rules = robot.send("POST", "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews", &headers, rules).await;
    assert!(rules.text.contains("selfsubjectaccessreviews") && !rules.text.contains("pods"), "{}", rules.text);

    let path = "/apis/authentication.k8s.io/v1/tokenreviews";
    let known = admin.send("POST", path, &headers[1..], token).await.json();
    assert_eq!(known["status"]["authenticated"], true, "{known}");
    assert_eq!(known["status"]["user"]["username"], "system:serviceaccount:default:robot");
    assert_eq!(known["status"]["audiences"], json!(["https://kubernetes.default.svc"]));
    let outsider = admin.post(path, &json!({"spec": {"token": "a.b.c"}})).await.json();
    assert_eq!(outsider["status"], json!({"error": "invalid bearer token"}));
    // Reviews are not stored.
    assert_eq!(admin.get(path).await.code, 405);
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_token_authenticates_while_it_exists() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let secrets = "/api/v1/namespaces/kube-system/secrets";
    let (id, secret) = ("abcdef", "0123456789abcdef");
    let data = json!({"token-id": id, "token-secret": secret, "usage-bootstrap-authentication": "true"});
    let name = json!({"name": "bootstrap-token-abcdef"});
    let object = json!({"metadata": name, "type": "bootstrap.kubernetes.io/token", "stringData": data});
    make(&mut admin, secrets, object).await;
    let mut machine = server.connect(None, "http/1.1").await.unwrap();
    let bearer = ["authorization: Bearer abcdef.0123456789abcdef", "content-type: application/json"];
    let whoami = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let me = machine.send("POST", whoami, &bearer, "{}").await;
    let groups = ["system:bootstrappers", "system:authenticated"];
    let user = json!({"username": "system:bootstrap:abcdef", "groups": groups});
    assert_eq!(me.json()["status"]["userInfo"], user, "{}", me.text);
    for path in [secrets, "/metrics", "/metrics/slis", "/api/v1/nodes/n1/proxy/metrics"] {
        assert_eq!(machine.send("GET", path, &bearer, "").await.code, 403, "{path}");
    }
    let counted = admin.get("/metrics").await.text;
    assert!(counted.contains("\nprocess_cpu_seconds_total "), "{counted}");
    let refused = "resource=\"secrets\",subresource=\"\",scope=\"namespace\",dry_run=\"\",code=\"403\"} 1\n";
    assert!(counted.contains(refused), "{counted}");
    let other = ["authorization: Bearer abcdef.0123456789abcdee"];
    assert_eq!(machine.send("GET", "/version", &other, "").await.code, 401);
    assert_eq!(admin.send("DELETE", &format!("{secrets}/bootstrap-token-abcdef"), &[], "").await.code, 200);
    assert_eq!(machine.send("POST", whoami, &bearer, "{}").await.code, 401);
    server.end().await;
}

/// Returns the method and path of every request that a kind supports.
fn requests(kind: &Kind) -> Vec<(&'static str, String)> {
    let root = if kind.group.is_empty() { "/api/v1".to_owned() } else { format!("/apis/{}", kind.api_version()) };
    let place = if kind.namespaced { "/namespaces/default" } else { "" };
    let all = format!("{root}{place}/{}", kind.plural);
    let one = format!("{all}/x");
    let of = |verb: &str, of: &str| match verb {
        "get" => ("GET", of.to_owned()),
        "create" => ("POST", of.to_owned()),
        "update" => ("PUT", of.to_owned()),
        "patch" => ("PATCH", of.to_owned()),
        "delete" => ("DELETE", of.to_owned()),
        "deletecollection" => ("DELETE", all.clone()),
        "list" => ("GET", all.clone()),
        "watch" => ("GET", format!("{all}?watch=1")),
        _ => panic!("{} has the verb {verb}", kind.kind),
    };
    let whole = kind.verbs.iter().map(|verb| of(verb, if verb == "create" { &all } else { &one }));
    let parts = kind.subresources.iter().flat_map(|part| part.verbs.iter().map(move |verb| (verb, &part.name)));
    whole.chain(parts.map(|(verb, part)| of(verb, &format!("{one}/{part}")))).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_without_role_is_forbidden_for_every_kind() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let bearer = token(&server, &mut admin, "robot").await;
    let identity = server.authority.issue_client("eve", &["devs".to_owned()]).unwrap();
    let mut eve = server.connect(Some(&identity), "http/1.1").await.unwrap();
    let mut robot = server.connect(None, "http/1.1").await.unwrap();
    let mut asked = 0;
    for kind in server.registry.kinds().iter().filter(|kind| !kind.plural.starts_with("selfsubject")) {
        for (method, path) in requests(kind) {
            for (client, headers) in [(&mut eve, &[][..]), (&mut robot, &[bearer.as_str()])] {
                let refused = client.send(method, &path, headers, "{}").await;
                assert_eq!(refused.code, 403, "{method} {path}: {}", refused.text);
                asked += 1;
            }
        }
    }
    assert!(asked > 300, "only {asked} requests");
    server.end().await;
}
