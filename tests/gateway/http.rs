//! Raw HTTP tests of the behavior that Kubernetes guarantees to every client.

use std::time::Duration;

use phalanx_gateway::{Extras, Listen, Patience};
use phalanx_security::Authority;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::gateway::fixture::{Server, WAIT, tls};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn config_map(name: &str, data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn anonymous_clients_reach_only_health_and_join() {
    let server = Server::start().await;
    let mut nobody = server.connect(None, "http/1.1").await.unwrap();
    for path in [
        "/api/v1/pods",
        "/version",
        "/api",
        "/nope",
        "/metrics",
        "/metrics/state",
        "/api/v1/nodes/n1/proxy/metrics/cadvisor",
        "/phalanx/v1/status",
        "/phalanx/v1/tree",
        "/phalanx/v1/security",
        "/phalanx/v1/why/api/v1/namespaces/default/pods/p",
        "/phalanx/v1/at/1/api/v1/pods",
        "/phalanx/v1/history/api/v1/namespaces/default/pods/p",
    ] {
        let answer = nobody.get(path).await;
        assert_eq!((answer.code, answer.json()["message"].as_str()), (401, Some("Unauthorized")), "{path}");
    }
    assert_eq!(nobody.get("/livez").await.text, "ok");
    assert_eq!(nobody.get("/readyz").await.text, "ok");
    assert_eq!(nobody.get("/readyz?verbose").await.text, "[+]ping ok\n[+]store ok\nreadyz check passed\n");
    assert_eq!(nobody.send("POST", "/phalanx/v1/join", &[], "please").await.json()["welcome"], true);
    assert_eq!(nobody.send("POST", "/phalanx/v1/join", &[], "now").await.code, 401);

    let user = server.authority.issue_client("eve", &["devs".to_owned()]).unwrap();
    let mut user = server.connect(Some(&user), "http/1.1").await.unwrap();
    assert_eq!(user.get("/version").await.code, 200);
    let refused = user.get("/api/v1/namespaces/default/pods").await;
    assert_eq!(refused.code, 403);
    assert_eq!(
        refused.json()["message"],
        "pods is forbidden: User \"eve\" cannot list resource \"pods\" in API group \"\" in the namespace \"default\""
    );
    assert_eq!(user.get("/phalanx/v1/status").await.code, 403);
    assert_eq!(user.get("/phalanx/v1/status?node=n1").await.code, 403);
    assert_eq!(user.get("/").await.code, 403);

    let stranger = Authority::create("other").unwrap().issue_client("admin", &["system:masters".to_owned()]).unwrap();
    let stranger = server.connect(Some(&stranger), "http/1.1").await;
    let refused = match stranger {
        // With TLS 1.3, the client sees the rejection only when it reads the first response.
        Ok(mut client) => client.try_send("GET", "/version", &[], "").await.is_err(),
        Err(_) => true,
    };
    assert!(refused, "another authority's certificate");

    let mut admin = server.client().await;
    assert_eq!(admin.get("/phalanx/v1/status").await.json()["cluster"], "test");
    let paths = admin.get("/").await.json()["paths"].clone();
    assert!(paths.as_array().unwrap().contains(&json!("/apis/apps/v1")), "{paths}");
    assert_eq!(admin.send("GET", "/version", &["audit-id: mine"], "").await.header("audit-id"), "mine");
    assert_eq!(admin.get("/phalanx/v1/tree?path=a%2Fb").await.json()["path"], "a/b");
    assert_eq!(admin.get("/phalanx/v1/tree?node=n2").await.json()["nodes"][0]["actors"]["node"], "n2");
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn why_reports_full_server_disks_for_missing_pods() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let sets = "/apis/apps/v1/namespaces/default/statefulsets";
    let labels = json!({"app": "db"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let spec = json!({"serviceName": "db", "selector": {"matchLabels": labels}, "template": template});
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"}, "spec": spec});
    let created = client.post(sets, &set).await;
    assert_eq!(created.code, 201, "{}", created.text);
    let told = client.get(&format!("/phalanx/v1/why{sets}/db")).await;
    assert!(told.text.contains("It cannot create new pods: the servers' disks are full."), "{}", told.text);
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn object_lifecycle_works_over_http1_and_http2() {
    let server = Server::start().await;
    for alpn in ["http/1.1", "h2"] {
        let mut client = server.connect(Some(&server.admin()), alpn).await.unwrap();
        let created = client.post(CONFIG_MAPS, &config_map("a", json!({"x": "1"}))).await;
        assert_eq!(created.code, 201, "{}", created.text);
        let path = format!("{CONFIG_MAPS}/a");
        assert_eq!(client.get(&path).await.json(), created.json());
        // A missing Content-Type defaults to JSON.
        let mut changed = created.json();
        changed["data"]["x"] = "2".into();
        let updated = client.send("PUT", &path, &[], changed.to_string()).await;
        assert_eq!((updated.code, &updated.json()["data"]["x"]), (200, &json!("2")));
        assert_eq!(client.send("PUT", &path, &[], changed.to_string()).await.code, 409);
        let patched = client.patch(&path, &json!({"data": {"y": "3"}})).await;
        assert_eq!(patched.json()["data"], json!({"x": "2", "y": "3"}));
        let list = client.get(CONFIG_MAPS).await.json();
        assert_eq!((&list["kind"], list["items"].as_array().unwrap().len()), (&json!("ConfigMapList"), 1));
        let wrong = client.send("DELETE", &path, &[], json!({"preconditions": {"uid": "x"}}).to_string()).await;
        assert_eq!(wrong.code, 409);
        let gone = client.send("DELETE", &path, &[], "").await.json();
        assert_eq!((&gone["status"], &gone["details"]["uid"]), (&json!("Success"), &created.json()["metadata"]["uid"]));
        assert_eq!(client.get(&path).await.code, 404);
    }
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_errors_match_kubernetes() {
    let server = Server::start().await;
    let mut client = server.client().await;
    client.post(CONFIG_MAPS, &config_map("a", json!({}))).await;
    let cases = [
        ("GET", "/api/v1/namespaces/default/pods/nope", "", 404, "pods \"nope\" not found"),
        ("GET", "/apis/apps/v1/namespaces/default/deployments/nope", "", 404, "deployments.apps \"nope\" not found"),
        ("GET", "/api/v1/namespaces/default/nopes", "", 404, "the server could not find the requested resource"),
        ("GET", "/api/v1/pods?limit=x", "", 400, "strconv.ParseInt: parsing \"x\": invalid syntax"),
        ("GET", "/api/v1/pods?fieldSelector=spec.nope%3Dx", "", 400, "field label not supported: spec.nope"),
        (
            "GET",
            "/api/v1/pods?labelSelector=a+in+(b",
            "",
            400,
            "unable to parse requirement: found '', expected: ',' or ')'",
        ),
        (
            "GET",
            "/api/v1/pods?resourceVersionMatch=Exact",
            "",
            422,
            "ListOptions.meta.k8s.io \"\" is invalid: resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden unless resourceVersion is provided",
        ),
        (
            "GET",
            "/api/v1/pods?watch=1&sendInitialEvents=true",
            "",
            422,
            "ListOptions.meta.k8s.io \"\" is invalid: resourceVersionMatch: Forbidden: sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
        ),
        (
            "GET",
            "/api/v1/pods?resourceVersion=abc",
            "",
            400,
            "invalid resource version: resourceVersion: Invalid value: \"abc\": strconv.ParseUint: parsing \"abc\": invalid syntax",
        ),
        (
            "GET",
            "/api/v1/pods?continue=xx",
            "",
            400,
            "invalid continue token: continue key is not valid: invalid character 'Ç' looking for beginning of value",
        ),
        (
            "POST",
            CONFIG_MAPS,
            r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"a"}}"#,
            409,
            "configmaps \"a\" already exists",
        ),
        (
            "POST",
            CONFIG_MAPS,
            r#"{"metadata":{"name":"b","namespace":"other"}}"#,
            400,
            "the namespace of the provided object does not match the namespace sent on the request",
        ),
        (
            "POST",
            "/api/v1/namespaces/default/configmaps?fieldValidation=Strict",
            r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"b"},"dataa":{}}"#,
            400,
            "ConfigMap in version \"v1\" cannot be handled as a ConfigMap: strict decoding error: unknown field \"dataa\"",
        ),
        (
            "PUT",
            "/api/v1/namespaces/default/configmaps/a",
            r#"{"metadata":{"name":"other"}}"#,
            400,
            "the name of the object (other) does not match the name on the URL (a)",
        ),
        (
            "DELETE",
            "/api/v1/namespaces/default/configmaps/a",
            r#"{"propagationPolicy":"Sideways"}"#,
            422,
            "DeleteOptions.meta.k8s.io \"\" is invalid: propagationPolicy: Unsupported value: \"Sideways\": supported values: \"Foreground\", \"Background\", \"Orphan\", \"nil\"",
        ),
        (
            "POST",
            "/api/v1/namespaces/default/pods/x",
            "{}",
            405,
            "the server does not allow this method on the requested resource",
        ),
        (
            "DELETE",
            "/api/v1/namespaces/default",
            "",
            403,
            "namespaces \"default\" is forbidden: this namespace may not be deleted",
        ),
    ];
    for (method, path, body, code, message) in cases {
        let answer = client.send(method, path, &["content-type: application/json"], body).await;
        let json = answer.json();
        assert_eq!((answer.code, json["message"].as_str().unwrap()), (code, message), "{method} {path}");
        assert_eq!((&json["kind"], &json["code"]), (&json!("Status"), &json!(code)));
    }
    let unknown = client.get("/apis/nope.io/v1/things").await;
    assert_eq!((unknown.code, unknown.text.as_str()), (404, "404 page not found\n"));
    let warned = client
        .post("/api/v1/namespaces/default/configmaps?dryRun=All", &json!({"metadata": {"name": "w"}, "nope": 1}))
        .await;
    assert_eq!((warned.code, warned.header("warning")), (201, "299 - \"unknown field \\\"nope\\\"\""));
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subresource_body_must_match_object_in_url() {
    let server = Server::start().await;
    server.node_and_pod().await;
    let mut client = server.client().await;
    let path = |part: &str| format!("/api/v1/namespaces/default/{part}");
    assert_eq!(client.post(&path("serviceaccounts"), &json!({"metadata": {"name": "robot"}})).await.code, 201);
    let named = "TokenRequest.authentication.k8s.io \"robot\" is invalid: metadata.name: Invalid value: \"other\": must match the service account name if specified";
    for (part, code, message) in [
        ("pods/p1/eviction", 400, "name in URL does not match name in Eviction object"),
        ("pods/p1/binding", 400, "name in URL does not match name in Binding object"),
        ("serviceaccounts/robot/token", 422, named),
    ] {
        let order = |metadata: Value| json!({"metadata": metadata, "target": {"name": "n1"}});
        let refused = client.post(&path(part), &order(json!({"name": "other"}))).await;
        assert_eq!((refused.code, refused.json()["message"].as_str()), (code, Some(message)), "{part}");
        let elsewhere = client.post(&path(part), &order(json!({"namespace": "kube-system"}))).await;
        assert!(elsewhere.code == 400 && elsewhere.text.contains("does not match the namespace"), "{}", elsewhere.text);
    }
    assert_eq!(client.get(&path("pods/p1")).await.json()["metadata"]["deletionTimestamp"], Value::Null);
    let meant = json!({"metadata": {"name": "p1", "namespace": "default"}});
    assert_eq!(client.post(&path("pods/p1/eviction"), &meant).await.code, 201);
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn negative_parameters_behave_as_in_kubernetes() {
    let server = Server::start().await;
    server.node_and_pod().await;
    let mut client = server.client().await;
    let mut version = String::new();
    for name in ["a", "b"] {
        let made = client.post(CONFIG_MAPS, &config_map(name, json!({}))).await.json();
        version = made["metadata"]["resourceVersion"].as_str().unwrap().to_owned();
    }
    // The server waits for a future revision before it rejects the request.
    let mut early = server.client().await;
    let future = tokio::spawn(async move { early.get(&format!("{CONFIG_MAPS}/a?resourceVersion=99999999")).await });
    let seen = client.get(&format!("{CONFIG_MAPS}/a?resourceVersion={version}")).await;
    assert_eq!((seen.code, client.get(&format!("{CONFIG_MAPS}/a?resourceVersion=x")).await.code), (200, 400));

    let all = client.get(&format!("{CONFIG_MAPS}?limit=-1")).await.json();
    assert_eq!(all["items"].as_array().map(Vec::len), Some(2));
    let watch = format!("{CONFIG_MAPS}?watch=1&resourceVersion={version}&timeoutSeconds=-1");
    assert_eq!(server.client().await.lines(&watch, &[]).await.next().await, None);

    let pods = "/api/v1/namespaces/default/pods";
    let spec = json!({"nodeName": "n1", "containers": [{"name": "c", "image": "i"}]});
    assert_eq!(client.post(pods, &json!({"metadata": {"name": "p2"}, "spec": spec})).await.code, 201);
    for (name, message) in [
        ("tailLines", "tailLines: Invalid value: -1: must be greater than or equal to 0"),
        ("sinceSeconds", "sinceSeconds: Invalid value: -1: must be greater than 0"),
    ] {
        let refused = client.get(&format!("{pods}/p1/log?{name}=-1")).await;
        let message = format!("PodLogOptions \"p1\" is invalid: {message}");
        assert_eq!((refused.code, refused.json()["message"].as_str()), (422, Some(message.as_str())));
    }
    for (pod, body) in [("p1?gracePeriodSeconds=-5", ""), ("p2", r#"{"gracePeriodSeconds":-5}"#)] {
        let deleted = client.send("DELETE", &format!("{pods}/{pod}"), &[], body).await.json();
        assert_eq!(deleted["metadata"]["deletionGracePeriodSeconds"], 1, "{deleted}");
    }
    let refused = future.await.unwrap();
    let said = refused.json()["message"].as_str().unwrap_or_default().to_owned();
    assert!(refused.code == 504 && said.contains("Too large resource version: 99999999"), "{}", refused.text);
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deprecated_kind_returns_warning() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let (all, one) = ("/api/v1/namespaces/default/endpoints", "/api/v1/namespaces/default/endpoints/e");
    let told = "299 - \"v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice\"";
    let made = client.post(all, &json!({"metadata": {"name": "e"}})).await;
    assert_eq!((made.code, made.header("warning")), (201, told), "{}", made.text);
    for path in [all, one, "/api/v1/endpoints"] {
        assert_eq!(client.get(path).await.header("warning"), told, "{path}");
    }
    let watch = hyper::Request::get(format!("{all}?watch=1")).header("host", "localhost");
    let watch = server.client().await.open(watch.body(http_body_util::Full::default()).unwrap()).await.unwrap();
    assert_eq!(watch.headers()["warning"], told);
    drop(watch);
    let parts = client.get("/api/v1/componentstatuses").await;
    assert_eq!(parts.header("warning"), "299 - \"v1 ComponentStatus is deprecated in v1.19+\"");
    assert_eq!(client.get("/apis/discovery.k8s.io/v1/endpointslices").await.header("warning"), "");
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn built_in_flow_control_objects_are_restored_after_deletion() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let all = |plural: &str| format!("/apis/flowcontrol.apiserver.k8s.io/v1/{plural}");
    let named = |plural: &str, name: &str| format!("{}?watch=1&fieldSelector=metadata.name%3D{name}", all(plural));
    // This holds even if the server has not read them yet.
    for (plural, name) in [("prioritylevelconfigurations", "catch-all"), ("flowschemas", "exempt")] {
        let mut watch = server.client().await.lines(&named(plural, name), &[]).await;
        let before = watch.next().await.unwrap()["object"].take();
        let deleted = client.send("DELETE", &format!("{}/{name}", all(plural)), &[], "").await;
        assert_eq!(deleted.code, 200, "{}", deleted.text);
        let after = loop {
            let mut event = watch.next().await.unwrap();
            if event["type"] == "ADDED" {
                break event["object"].take();
            }
        };
        assert_eq!(after["spec"], before["spec"]);
        assert_ne!(after["metadata"]["uid"], before["metadata"]["uid"]);
    }
    // A FlowSchema that names a missing priority level reports that in its status.
    let dangling = json!({"metadata": {"name": "mine"}, "spec": {"priorityLevelConfiguration": {"name": "none"}}});
    let made = client.post(&all("flowschemas"), &dangling).await;
    assert_eq!(made.code, 201, "{}", made.text);
    let mut watch = server.client().await.lines(&named("flowschemas", "mine"), &[]).await;
    while watch.next().await.unwrap()["object"]["status"]["conditions"][0]["status"] != "True" {}
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_side_apply_creates_merges_and_detects_conflicts() {
    const APPLY: &[&str] = &["content-type: application/apply-patch+yaml"];
    let server = Server::start().await;
    let mut client = server.client().await;
    let body = config_map("a", json!({"k": "1"})).to_string();
    let path = |query: &str| format!("{CONFIG_MAPS}/a?{query}");
    let dry = client.send("PATCH", &path("fieldManager=one&dryRun=All"), APPLY, body.clone()).await;
    assert_eq!((dry.code, client.get(&path("")).await.code), (201, 404));
    let made = client.send("PATCH", &path("fieldManager=one"), APPLY, body.clone()).await;
    assert_eq!(
        (made.code, &made.json()["metadata"]["managedFields"][0]["manager"]),
        (201, &json!("one")),
        "{}",
        made.text
    );
    let again = client.send("PATCH", &path("fieldManager=one"), APPLY, body.clone()).await;
    assert_eq!((again.code, again.json()), (200, made.json()));

    // The field manager defaults to the program name in User-Agent.
    let agent = &["content-type: application/merge-patch+json", "user-agent: tool/1.2 (linux)"];
    let patched = client.send("PATCH", &path(""), agent, r#"{"data":{"m":"1"}}"#).await.json();
    assert_eq!(patched["metadata"]["managedFields"][1]["manager"], "tool");

    let other = body.replace("\"1\"", "\"2\"");
    let stale = other.replace("\"name\"", "\"resourceVersion\":\"1\",\"name\"");
    for (query, media, body, code, message) in [
        ("fieldManager=two", "yaml", &other, 409, "Apply failed with 1 conflict: conflict with \"one\": .data.k"),
        ("fieldManager=two&force=true", "yaml", &stale, 409, "the object has been modified"),
        ("", "yaml", &other, 422, "fieldManager: Required value: is required for apply patch"),
        ("fieldManager=a%01", "yaml", &other, 422, "invalid character U+0001 (at position 1)"),
        ("fieldManager=two", "cbor", &other, 415, "media type"),
    ] {
        let media = format!("content-type: application/apply-patch+{media}");
        let answer = client.send("PATCH", &path(query), &[&media], body.clone()).await;
        assert!(answer.code == code && answer.text.contains(&message.replace('"', "\\\"")), "{query}: {}", answer.text);
    }
    let forced = client.send("PATCH", &path("force=true"), agent, "{}").await;
    assert!(forced.code == 422 && forced.text.contains("may not be specified for non-apply patch"), "{}", forced.text);
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_use_the_requested_format() {
    let server = Server::start().await;
    let mut client = server.client().await;
    client.post(CONFIG_MAPS, &config_map("a", json!({"x": "1"}))).await;
    let table = "accept: application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
    let rows = client.send("GET", CONFIG_MAPS, &[table], "").await.json();
    assert_eq!((&rows["kind"], &rows["rows"][0]["cells"][0]), (&json!("Table"), &json!("a")));
    assert_eq!(rows["rows"][0]["object"]["kind"], "PartialObjectMetadata");
    let row = client.send("GET", &format!("{CONFIG_MAPS}/a?includeObject=Object"), &[table], "").await.json();
    assert_eq!(row["rows"][0]["object"]["data"]["x"], "1");
    let partial = "accept: application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
    let metadata = client.send("GET", CONFIG_MAPS, &[partial], "").await.json();
    assert_eq!(metadata["kind"], "PartialObjectMetadataList");
    assert_eq!(metadata["items"][0]["data"], Value::Null);
    let protobuf = "accept: application/vnd.kubernetes.protobuf,application/json";
    assert_eq!(client.send("GET", CONFIG_MAPS, &[protobuf], "").await.json()["kind"], "ConfigMapList");
    let yaml = client.send("GET", CONFIG_MAPS, &["accept: application/yaml"], "").await;
    assert!(yaml.text.contains("kind: ConfigMapList"), "{}", yaml.text);
    assert_eq!(client.send("GET", CONFIG_MAPS, &["accept: application/x-nope"], "").await.code, 406);
    let group = client.send("GET", "/apis/apps", &["accept: application/vnd.kubernetes.protobuf"], "").await;
    assert!(group.text.starts_with("k8s\0") && group.header("content-type").ends_with("protobuf"), "{}", group.text);
    client.post(CONFIG_MAPS, &config_map("long", json!({"x": "long".repeat(50_000)}))).await;
    let curl = client.send("GET", "/version", &["user-agent: curl/8.5.0"], "").await;
    assert!(curl.text.starts_with("{\n  \"") && curl.json()["major"] == "1", "{}", curl.text);
    assert_eq!(curl.header("cache-control"), "no-cache, private");
    let packed = client.send("GET", CONFIG_MAPS, &["accept-encoding: gzip"], "").await;
    assert_eq!((packed.code, packed.header("content-encoding")), (200, "gzip"));
    assert_eq!(client.get(CONFIG_MAPS).await.json()["kind"], "ConfigMapList", "who does not ask for it reads text");
    // Request bodies may also be YAML.
    let body = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: fromyaml}\ndata: {a: \"1\"}\n";
    let made = client.send("POST", CONFIG_MAPS, &["content-type: application/yaml"], body).await;
    assert_eq!(made.code, 201, "{}", made.text);
    let nope = client.send("PATCH", &format!("{CONFIG_MAPS}/a"), &["content-type: application/nope"], "{}").await;
    assert_eq!((nope.code, &nope.json()["message"]), (415, &json!("415: Unsupported Media Type")));
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_streams_events_immediately_and_honors_timeout() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let version = client.get(CONFIG_MAPS).await.json()["metadata"]["resourceVersion"].clone();
    let url = format!("{CONFIG_MAPS}?watch=true&resourceVersion={}", version.as_str().unwrap());
    let mut watch = server.client().await.lines(&url, &[]).await;
    let table = "accept: application/json;as=Table;v=v1;g=meta.k8s.io";
    let mut tables = server.client().await.lines(&url, &[table]).await;
    let created = client.post(CONFIG_MAPS, &config_map("a", json!({}))).await.json();
    assert_eq!(watch.next().await.unwrap(), json!({"type": "ADDED", "object": created}));
    let row = tables.next().await.unwrap();
    assert_eq!((&row["type"], &row["object"]["kind"]), (&json!("ADDED"), &json!("Table")));
    assert_eq!(row["object"]["rows"][0]["cells"][0], "a");
    client.patch(&format!("{CONFIG_MAPS}/a"), &json!({"data": {"x": "1"}})).await;
    assert_eq!(watch.next().await.unwrap()["type"], "MODIFIED");
    client.send("DELETE", &format!("{CONFIG_MAPS}/a"), &[], "").await;
    let deleted = watch.next().await.unwrap();
    assert_eq!((&deleted["type"], &deleted["object"]["data"]["x"]), (&json!("DELETED"), &json!("1")));

    client.post(CONFIG_MAPS, &config_map("b", json!({}))).await;
    let list = "&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&timeoutSeconds=1";
    let mut watch = server.client().await.lines(&format!("{CONFIG_MAPS}?watch=1{list}"), &[]).await;
    assert_eq!(watch.next().await.unwrap()["object"]["metadata"]["name"], "b");
    let bookmark = watch.next().await.unwrap();
    assert_eq!(bookmark["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    let last = watch.next().await.unwrap();
    assert_eq!((&last["type"], &last["object"]["kind"]), (&json!("BOOKMARK"), &json!("ConfigMap")));
    assert_eq!(watch.next().await, None, "a clean end after timeoutSeconds");

    let store = server.registry.store().clone();
    store.compact(store.revision()).await.unwrap();
    let mut old = server.client().await.lines(&url, &[]).await;
    let gone = old.next().await.unwrap();
    assert_eq!((&gone["type"], &gone["object"]["code"]), (&json!("ERROR"), &json!(410)));
    assert_eq!(old.next().await, None);
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_ends_watches_and_followed_logs() {
    let server = Server::start().await;
    server.node_and_pod().await;
    // The legacy watch path, which Ruby clients use.
    let mut watch = server.client().await.lines("/api/v1/watch/namespaces", &[]).await;
    assert_eq!(watch.next().await.unwrap()["type"], "ADDED");
    let follow = "/api/v1/namespaces/default/pods/p1/log?follow=true&tailLines=5";
    let mut logs = server.client().await.lines(follow, &[]).await;
    assert_eq!(logs.next_text().await.unwrap(), "n1 p1 c Some(5)");
    tokio::time::timeout(WAIT, server.end()).await.unwrap();
    while watch.next().await.is_some() {}
    assert_eq!(logs.next_text().await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_come_from_the_node_of_the_pod() {
    let server = Server::start().await;
    server.node_and_pod().await;
    let mut client = server.client().await;
    let log = "/api/v1/namespaces/default/pods/p1/log";
    let text = client.get(log).await;
    assert_eq!((text.code, text.text.as_str()), (200, "n1 p1 c None\n"));
    assert_eq!(text.header("content-type"), "text/plain");
    let broken = client.get(&format!("{log}?previous=true")).await;
    assert_eq!(broken.text, "n1 p1 c None\nthe node is gone\n");
    let wrong = client.get(&format!("{log}?container=nope")).await;
    assert_eq!((wrong.code, &wrong.json()["message"]), (400, &json!("container nope is not valid for pod p1")));
    assert_eq!(client.get("/api/v1/namespaces/default/pods/none/log").await.code, 404);
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_and_oversized_requests_are_rejected() {
    let server = Server::start().await;
    let mut client = server.client().await;
    // The client gets the error even while it is still sending. A broken pipe would hide the reason.
    for bytes in [3 * 1024 * 1024 + 1, 10 * 1024 * 1024, 64 * 1024 * 1024] {
        let answer = client.send("POST", CONFIG_MAPS, &[], vec![b' '; bytes]).await;
        assert_eq!((answer.code, &answer.json()["reason"]), (413, &json!("RequestEntityTooLarge")));
    }
    let mut client = server.client().await;
    for (media_type, body) in [
        ("application/json", "{"),
        ("application/json", "[1]"),
        ("application/json", ""),
        ("application/yaml", "a: [1"),
        ("application/vnd.kubernetes.protobuf", "k8s\0\u{1}\u{7f}\u{7f}"),
    ] {
        let answer = client.send("POST", CONFIG_MAPS, &[&format!("content-type: {media_type}")], body).await;
        assert_eq!(answer.code, 400, "{media_type} {body:?}: {}", answer.text);
    }
    assert_eq!(client.send("POST", CONFIG_MAPS, &["content-type: text/html"], "<p>").await.code, 415);
    // Kubernetes does not limit the number of labels.
    let mut labelled = config_map("labelled", json!({}));
    labelled["metadata"]["labels"] = (0..10_000).map(|n| (format!("l{n}"), n.to_string())).collect();
    assert_eq!(client.post(CONFIG_MAPS, &labelled).await.code, 201);
    let found = client.get(&format!("{CONFIG_MAPS}?labelSelector=l9999%3D9999")).await.json();
    assert_eq!(found["items"].as_array().map(Vec::len), Some(1));
    // Not TLS at all.
    let mut raw = tokio::net::TcpStream::connect(server.address).await.unwrap();
    tokio::io::AsyncWriteExt::write_all(&mut raw, b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let mut rest = Vec::new();
    let _ = tokio::io::AsyncReadExt::read_to_end(&mut raw, &mut rest).await;
    assert_eq!(client.get("/readyz").await.text, "ok");
    server.end().await;
}

/// Reads HTTP/2 frames (RFC 9113, 4.1) until the response on `stream` ends. Panics on a reset or a frame of another
/// stream.
async fn answered(io: &mut (impl AsyncReadExt + Unpin), stream: u8) {
    const RESET: u8 = 3;
    loop {
        let mut head = [0; 9];
        tokio::time::timeout(WAIT, io.read_exact(&mut head)).await.expect("in time").unwrap();
        let mut rest = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
        io.read_exact(&mut rest).await.unwrap();
        let (kind, flags, of) = (head[3], head[4], head[8]);
        // Frames on stream 0 apply to the whole connection.
        if of != 0 {
            assert!(of == stream && kind != RESET, "a frame of type {kind} on stream {of}");
            if flags & 1 == 1 {
                return;
            }
        }
    }
}

/// Uses raw frames, because client libraries hide what breaks curl: a reset after the response.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http2_rejection_is_immediate_and_does_not_reset_stream() {
    let server = Server::start().await;
    let mut io = tls(server.address, server.authority.cert_pem()).await;
    let length = |of: &[u8]| u8::try_from(of.len()).unwrap();
    let frame = |kind: u8, flags: u8, stream: u8, of: &[u8]| {
        [&[0, 0, length(of), kind, flags, 0, 0, 0, stream][..], of].concat()
    };
    // The method and scheme come from the HPACK static table, followed by `:authority` and `:path`.
    let asks = |method: u8, path: &str| {
        [&[method, 0x87, 1, 9][..], b"localhost", &[4, length(path.as_bytes())], path.as_bytes()].concat()
    };
    let begin = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    // Anonymous clients may not make this request, whatever its body.
    let refused = frame(1, 4, 1, &asks(0x83, "/api/v1/namespaces"));
    io.write_all(&[begin, frame(4, 0, 0, b""), refused].concat()).await.unwrap();
    answered(&mut io, 1).await;
    let rest = frame(0, 1, 1, b"{}");
    io.write_all(&[rest, frame(1, 5, 3, &asks(0x82, "/livez"))].concat()).await.unwrap();
    // A reset of the first stream would arrive before this response.
    answered(&mut io, 3).await;
    server.end().await;
}

/// Python's clients write the body separately from the head, so it often arrives after a rejection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http1_connection_survives_a_rejection() {
    let server = Server::start().await;
    let mut io = tls(server.address, server.authority.cert_pem()).await;
    io.write_all(b"POST /api/v1/namespaces HTTP/1.1\r\nhost: localhost\r\ncontent-length: 2\r\n\r\n").await.unwrap();
    let mut status = [0; 12];
    tokio::time::timeout(WAIT, io.read_exact(&mut status)).await.expect("in time").unwrap();
    assert_eq!(&status, b"HTTP/1.1 401");
    io.write_all(b"{}GET /livez HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut rest = Vec::new();
    let _ = tokio::time::timeout(WAIT, io.read_to_end(&mut rest)).await.expect("it is closed");
    let rest = String::from_utf8_lossy(&rest);
    assert!(rest.contains("HTTP/1.1 200"), "{rest}");
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_unauthenticated_clients_are_disconnected() {
    // Use one server per timeout, with all other timeouts long enough for a busy machine.
    let (long, short) = (2 * WAIT, Duration::from_millis(100));
    let patient = Patience { handshake: long, join: long, stranger: long };
    let with = |patience| {
        let extras = Extras { patience, ..Extras::default() };
        Server::with("127.0.0.1:0".parse().unwrap(), extras)
    };
    let server = with(Patience { handshake: short, ..patient }).await;
    let mut without_handshake = tokio::net::TcpStream::connect(server.address).await.unwrap();
    // Any kind of close is acceptable.
    let _ = tokio::time::timeout(WAIT, without_handshake.read_to_end(&mut Vec::new())).await.expect("it is closed");
    server.end().await;

    let server = with(Patience { join: short, ..patient }).await;
    let mut in_its_body = tls(server.address, server.authority.cert_pem()).await;
    let joins = b"POST /phalanx/v1/join HTTP/1.1\r\nhost: localhost\r\ncontent-length: 100\r\n\r\n{";
    in_its_body.write_all(joins).await.unwrap();
    let mut answer = [0; 12];
    tokio::time::timeout(WAIT, in_its_body.read_exact(&mut answer)).await.expect("in time").unwrap();
    assert_eq!(&answer, b"HTTP/1.1 400");
    drop(in_its_body);
    server.end().await;

    let server = with(Patience { stranger: short, ..patient }).await;
    let root = server.authority.cert_pem();
    let mut known = server.client().await;
    let without_request = tls(server.address, root).await;
    let mut in_its_head = tls(server.address, root).await;
    // The connection may already be closed.
    let _ = in_its_head.write_all(b"GET /readyz HTTP/1.1\r\nhost: local").await;
    let mut nothing = Vec::new();
    for mut stream in [without_request, in_its_head] {
        let _ = tokio::time::timeout(WAIT, stream.read_to_end(&mut nothing)).await.expect("it is closed");
    }
    assert!(nothing.is_empty(), "{nothing:?}");
    // An authenticated client may stay idle for longer.
    assert_eq!(known.get("/readyz").await.text, "ok");
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_in_use_gives_one_line_error() {
    let server = Server::start().await;
    let taken = server.address;
    let identity = server.admin();
    let refused = phalanx_gateway::Gateway::start(server.config(Listen::Address(taken), &identity)).await;
    let error = refused.err().expect("the port is taken");
    let text = error.to_string();
    assert!(text.contains(&format!("port {}", taken.port())) && text.contains("in use"), "{text}");
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discovery_is_served_aggregated_and_per_group() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let v2 = "accept: application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json";
    let whole = client.send("GET", "/apis", &[v2], "").await;
    assert_eq!(whole.json()["kind"], "APIGroupDiscoveryList");
    assert!(whole.header("content-type").contains("as=APIGroupDiscoveryList"));
    assert_eq!(whole.header("vary"), "Accept");
    let etag = format!("if-none-match: {}", whole.header("etag"));
    assert_eq!(client.send("GET", "/apis", &[v2, &etag], "").await.code, 304);
    assert_eq!(client.get("/apis").await.json()["kind"], "APIGroupList");
    assert_eq!(client.get("/api/v1").await.json()["kind"], "APIResourceList");
    assert_eq!(client.get("/apis/apps/v1").await.json()["groupVersion"], "apps/v1");
    assert_eq!(client.get("/openapi/v2").await.json()["swagger"], "2.0");
    let protobuf = "accept: application/com.github.proto-openapi.spec.v2@v1.0+protobuf";
    let old = client.send("GET", "/openapi/v2", &[protobuf], "").await;
    assert!(old.header("content-type").ends_with("protobuf") && old.text.contains("io.k8s.api.apps.v1.Deployment"));
    let index = client.get("/openapi/v3").await.json();
    let url = index["paths"]["apis/apps/v1"]["serverRelativeURL"].as_str().unwrap().to_owned();
    let document = client.get(&url).await;
    assert!(document.json()["paths"].is_object());
    // Go clients refetch a response that has no max-age.
    assert_eq!(document.header("cache-control"), "public, max-age=31536000, immutable");
    // A URL without this document's hash must not be cached for a year.
    for other in ["/openapi/v3/apis/apps/v1?hash=0", "/openapi/v3/apis/apps/v1"] {
        let document = client.get(other).await;
        assert_eq!((document.code, document.header("cache-control")), (200, "public"), "{other}");
    }
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unavailable_store_asks_client_to_retry() {
    let server = Server::start().await;
    let mut client = server.client().await;
    server.stop_store().await;
    for answer in
        [client.post(CONFIG_MAPS, &config_map("a", json!({}))).await, client.get("/api/v1/namespaces/default").await]
    {
        assert_eq!((answer.code, answer.header("retry-after")), (503, "1"), "{}", answer.text);
        assert_eq!(answer.json()["reason"], "ServiceUnavailable");
    }
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_metrics_cover_only_responsive_nodes() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let groups = client.get("/apis").await.json();
    assert!(groups["groups"].as_array().unwrap().iter().any(|group| group["name"] == "metrics.k8s.io"), "{groups}");
    for name in ["n1", "silent"] {
        let labels = json!({"of": name});
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}});
        assert_eq!(client.post("/api/v1/nodes", &node).await.code, 201);
    }
    let path = "/apis/metrics.k8s.io/v1beta1/nodes";
    let list = client.get(path).await.json();
    assert_eq!((&list["kind"], list["items"].as_array().unwrap().len()), (&json!("NodeMetricsList"), 1));
    let metrics = &list["items"][0];
    assert_eq!(metrics["usage"], json!({"cpu": "1500000n", "memory": "3072Ki"}));
    assert_eq!((&metrics["window"], &metrics["timestamp"]), (&json!("10.500s"), &json!("1970-01-01T00:16:40Z")));
    assert_eq!(client.get(&format!("{path}/n1")).await.json()["kind"], "NodeMetrics");
    let past = json!([{"timestamp": "1970-01-01T00:16:10Z", "usage": {"cpu": "7n", "memory": "1Ki"}}]);
    assert_eq!(client.get(&format!("{path}/n1?past=true")).await.json()["past"], past);
    assert_eq!(client.get(&format!("{path}/silent")).await.code, 404);
    let none = client.get(&format!("{path}?labelSelector=of%3Dsilent")).await.json();
    assert_eq!(none["items"], json!([]));
    assert_eq!(client.get("/apis/metrics.k8s.io/v1beta1/namespaces/default/pods").await.json()["items"], json!([]));
    // The proxy serves the kubelet's statistics and metrics, and none of its other endpoints.
    for (path, code, said) in [
        ("n1/proxy/stats/summary", 200, "\"nodeName\":\"n1\""),
        ("n1/proxy/metrics/cadvisor", 200, "# TYPE container_cpu_usage_seconds_total counter\n"),
        ("n1/proxy/metrics/resource", 200, "\nnode_cpu_usage_seconds_total 2 "),
        ("n1/proxy/metrics/probes", 200, ""),
        ("n1/proxy/metrics/slis", 200, ""),
        ("n1/proxy/metrics", 200, "kubelet_node_name{node=\"n1\"} 1"),
        ("n1/proxy/pods", 200, "\"kind\":\"PodList\""),
        ("n1/proxy/", 404, "404 page not found"),
        ("n1/proxy/exec/default/web", 404, "404 page not found"),
        ("nobody/proxy/stats/summary", 404, "nodes \\\"nobody\\\" not found"),
    ] {
        let answer = client.get(&format!("/api/v1/nodes/{path}")).await;
        assert!(answer.code == code && answer.text.contains(said), "{path}: {} {}", answer.code, answer.text);
    }
    assert_eq!(client.post(path, &json!({})).await.code, 405);
    server.end().await;
}
