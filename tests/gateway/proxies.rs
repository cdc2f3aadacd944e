//! HTTP requests to pods through the API server's proxy.

use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use http_body_util::Full;
use hyper::Request;
use hyper_util::rt::TokioIo;
use phalanx_api::Status;
use phalanx_controllers::autoscaler::Question;
use phalanx_gateway::{
    ByteStream, Destination, Gateway, GatewayHandle, Listen, LogRequest, MetricsReader, NodeAccess, Streams, Way,
};
use phalanx_node::usage::NodeUsage;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::gateway::fixture::{Client, Nodes, Server, WAIT};

/// Starts a server with the pod `web` and a Service `web` with two ports.
async fn server() -> Server {
    let server = Server::start().await;
    server.node_and_pod().await;
    let make = async |object: Value| {
        let kind = server.registry.kind_of(&object).unwrap();
        server.registry.create(&kind, Some("default"), object, &Default::default()).await.unwrap()
    };
    let ports = json!([{"containerPort": 8080}]);
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "namespace": "default"},
                     "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "nginx", "ports": ports}]}});
    let uid = make(pod).await["metadata"]["uid"].clone();
    let ports = json!([{"name": "http", "port": 80}, {"name": "tls", "port": 443}]);
    make(json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": "default"},
                "spec": {"ports": ports}}))
    .await;
    make(json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "web", "namespace": "default", "labels": {"kubernetes.io/service-name": "web"}},
        "ports": [{"name": "http", "port": 8080}, {"name": "tls", "port": 8443}],
        "endpoints": [{"addresses": ["10.1.0.7"],
                       "targetRef": {"kind": "Pod", "namespace": "default", "name": "web", "uid": uid}}],
    }))
    .await;
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_forwards_any_method_to_pods_and_services() {
    let server = server().await;
    let mut client = server.client().await;
    let root = "/api/v1/namespaces/default";
    for (method, path, wanted) in [
        ("GET", "pods/web/proxy/", "8080 GET / \"\" false"),
        ("PUT", "pods/web:81/proxy/a%2Fb/?c=d&watch=1", "81 PUT /a%2Fb/?c=d&watch=1 \"body\" false"),
        ("POST", "pods/web/proxy", "8080 POST / \"body\" false"),
        ("PATCH", "services/web:http/proxy/x", "8080 PATCH /x \"body\" false"),
        ("DELETE", "services/http:web:80/proxy/x", "8080 DELETE /x \"body\" false"),
        ("OPTIONS", "services/https:web:tls/proxy/x", "8443 OPTIONS /x \"body\" false"),
    ] {
        let body = if method == "GET" { "" } else { "body" };
        let answer = client.send(method, &format!("{root}/{path}"), &["authorization: Basic YTpi"], body).await;
        assert_eq!((answer.code, answer.text.as_str()), (200, wanted), "{method} {path}");
        assert_eq!(answer.header("content-security-policy"), "sandbox", "{method} {path}");
    }
    assert_eq!(client.send("HEAD", &format!("{root}/pods/web/proxy/x"), &[], "").await.code, 200);

    let page = client.get(&format!("{root}/pods/web:8080/proxy/page")).await;
    assert_eq!(page.text, format!("<a href=\"{root}/pods/web:8080/proxy/rewriteme\">test</a>"));
    for (path, code, to) in [("proxy?a=b", 301, "proxy/?a=b"), ("proxy/moved", 302, "proxy/there")] {
        let answer = client.get(&format!("{root}/services/web:http/{path}")).await;
        assert_eq!((answer.code, answer.header("location")), (code, &*format!("{root}/services/web:http/{to}")));
    }
    for (path, code, why) in [
        ("pods/ftp:web:21/proxy/", 400, "invalid pod request \\\"ftp:web:21\\\""),
        ("pods/p1/proxy/", 503, "error trying to reach service: node n1 does not run pod p1"),
        ("pods/nobody/proxy/", 404, "not found"),
        ("services/web:81/proxy/", 503, "no service port 81 found for service \\\"web\\\""),
        ("services/web:nope/proxy/", 503, "no endpoints available for service \\\"web\\\""),
    ] {
        let answer = client.get(&format!("{root}/{path}")).await;
        assert!(answer.code == code && answer.text.contains(why), "{path}: {} {}", answer.code, answer.text);
    }

    // A user without any role.
    let jane = server.authority.issue_client("jane", &[]).unwrap();
    let mut jane = server.connect(Some(&jane), "http/1.1").await.unwrap();
    for path in ["pods/web/proxy/", "services/web:http/proxy/"] {
        assert_eq!(jane.get(&format!("{root}/{path}")).await.code, 403, "{path}");
    }
    server.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_forwards_upgraded_connections() {
    let server = server().await;
    let mut client = server.client().await;
    let request = Request::builder()
        .uri("/api/v1/namespaces/default/pods/web/proxy/echo")
        .header("host", "localhost")
        .header("connection", "Upgrade")
        .header("upgrade", "echo")
        .body(Full::default())
        .unwrap();
    let answer = client.open(request).await.unwrap();
    assert_eq!((answer.status().as_u16(), &answer.headers()["upgrade"]), (101, &"echo".parse().unwrap()));
    let mut stream = TokioIo::new(hyper::upgrade::on(answer).await.unwrap());
    stream.write_all(b"hello").await.unwrap();
    let mut said = [0; 5];
    stream.read_exact(&mut said).await.unwrap();
    assert_eq!(&said, b"hello");
    drop(stream);
    server.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn extension_auth_config_exists_before_any_apiservice() {
    let server = Server::start().await;
    let root = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"ca.crt": "the cluster's"},
                      "metadata": {"name": "kube-root-ca.crt", "namespace": "kube-system"}});
    let kind = server.registry.kind_of(&root).unwrap();
    server.registry.create(&kind, Some("kube-system"), root, &Default::default()).await.unwrap();
    // A gateway that starts now finds the cluster's CA immediately.
    let config = server.config(Listen::Address("127.0.0.1:0".parse().unwrap()), &server.member("s2"));
    let gateway = Gateway::start(config).await.unwrap();
    let mut client = server.client().await;
    let known = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let deadline = Instant::now() + WAIT;
    while client.get(known).await.code != 200 {
        assert!(Instant::now() < deadline, "never there");
        tokio::task::yield_now().await;
    }
    let data = client.get(known).await.json()["data"].take();
    assert_eq!(data["client-ca-file"], "the cluster's");
    assert_eq!(data["requestheader-allowed-names"], "[\"front-proxy-client\"]");
    let secrets = client.get("/api/v1/namespaces/kube-system/secrets").await.json();
    assert_eq!(secrets["items"], json!([]), "who reads Secrets must not come by that name");
    gateway.shutdown().await;
    server.end().await;
}

/// Fake nodes that accept connections only on port 8443. Any other attempt triggers the notification and hangs.
struct Slow(Arc<Notify>);

#[async_trait]
impl NodeAccess for Slow {
    async fn logs(&self, _: &str, _: LogRequest) -> Result<ByteStream, Status> {
        Err(Status::method_not_allowed())
    }

    async fn open(&self, node: &str, way: Way) -> Result<Streams, Status> {
        if matches!(way.to, Destination::Address(8443)) {
            return Nodes.open(node, way).await;
        }
        self.0.notify_one();
        std::future::pending().await
    }

    async fn usage(&self, _: &str) -> Result<NodeUsage, Status> {
        Err(Status::method_not_allowed())
    }

    async fn summary(&self, _: &str) -> Result<Value, Status> {
        Err(Status::method_not_allowed())
    }

    async fn tree(&self, _: &str, _: &str) -> Result<Value, Status> {
        Err(Status::method_not_allowed())
    }
}

const FLUNDERS: &str = "/apis/wardle.example/v1/namespaces/default/flunders";

/// Starts a gateway with [`Slow`] nodes and connects a client. Flunders are served at `port` of the Service `web`.
async fn gateway_to_flunders(server: &Server, port: u16) -> (GatewayHandle, Client, Arc<Notify>) {
    let behind = json!({"namespace": "default", "name": "web", "port": port});
    let spec = json!({"group": "wardle.example", "version": "v1", "groupPriorityMinimum": 1000, "versionPriority": 10,
                      "insecureSkipTLSVerify": true, "service": behind});
    let service = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
                         "metadata": {"name": "v1.wardle.example"}, "spec": spec});
    let kind = server.registry.kind_of(&service).unwrap();
    server.registry.create(&kind, None, service, &Default::default()).await.unwrap();

    let asked = Arc::new(Notify::new());
    let mut config = server.config(Listen::Address("127.0.0.1:0".parse().unwrap()), &server.member("s2"));
    config.node_access = Arc::new(Slow(Arc::clone(&asked)));
    let gateway = Gateway::start(config).await.unwrap();
    let (root, admin) = (server.authority.cert_pem(), server.admin());
    let client = Client::connect(gateway.local_addr(), root, Some(&admin), "http/1.1").await.unwrap();
    (gateway, client, asked)
}

#[tokio::test(flavor = "multi_thread")]
async fn starting_server_does_not_deny_aggregated_kinds_before_discovery() {
    let server = server().await;
    let (gateway, mut client, asked) = gateway_to_flunders(&server, 80).await;
    tokio::time::timeout(WAIT, asked.notified()).await.expect("it asks them");
    let answer = client.get(FLUNDERS).await;
    assert_eq!(answer.code, 503, "{}", answer.text);
    gateway.shutdown().await;
    server.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn aggregated_kinds_stay_served_while_apiservice_change_is_probed() {
    let server = server().await;
    let (gateway, mut client, asked) = gateway_to_flunders(&server, 443).await;
    let deadline = Instant::now() + WAIT;
    while client.get(FLUNDERS).await.code != 200 {
        assert!(Instant::now() < deadline, "never served");
        tokio::task::yield_now().await;
    }
    let service = "/apis/apiregistration.k8s.io/v1/apiservices/v1.wardle.example";
    let changed = client.patch(service, &json!({"spec": {"service": {"port": 80}}})).await;
    assert_eq!(changed.code, 200, "{}", changed.text);
    tokio::time::timeout(WAIT, asked.notified()).await.expect("it asks there");
    let answer = client.get(FLUNDERS).await;
    assert_eq!(answer.code, 200, "{}", answer.text);
    gateway.shutdown().await;
    server.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn aggregated_api_server_is_served_alongside_built_in_kinds() {
    let server = server().await;
    let mut client = server.client().await;
    let services = "/apis/apiregistration.k8s.io/v1/apiservices";
    let spec = json!({"group": "wardle.example", "version": "v1", "groupPriorityMinimum": 1000, "versionPriority": 10,
                      "insecureSkipTLSVerify": true, "service": {"namespace": "default", "name": "web"}});
    let made = client.post(services, &json!({"metadata": {"name": "v1.wardle.example"}, "spec": spec})).await;
    assert_eq!(made.code, 201, "{}", made.text);
    let deadline = Instant::now() + WAIT;
    loop {
        let service = client.get(&format!("{services}/v1.wardle.example")).await.json();
        if service["status"]["conditions"][0]["status"] == "True" {
            break;
        }
        assert!(Instant::now() < deadline, "never available: {service}");
        tokio::task::yield_now().await;
    }
    // Routing changes shortly after the status is written.
    let flunders = "/apis/wardle.example/v1/namespaces/default/flunders";
    while client.get(flunders).await.code != 200 {
        assert!(Instant::now() < deadline, "never served");
        tokio::task::yield_now().await;
    }
    assert_eq!(client.get(flunders).await.text, format!("8443 GET {flunders} \"\" falseadmin"));
    assert_eq!(client.get(flunders).await.header("content-security-policy"), "sandbox");
    let list = client.get("/apis/wardle.example/v1").await.json();
    assert_eq!(list["resources"][0]["kind"], "Flunder");
    // Resources that the aggregated server does not list are also forwarded, except for paths that it would parse
    // differently.
    let metric = "/apis/wardle.example/v1/namespaces/default/pods/*/requests";
    assert_eq!(client.get(metric).await.text, format!("8443 GET {metric} \"\" falseadmin"));
    assert_eq!(client.get(&format!("{flunders}/a%2Fstatus")).await.code, 404);
    let documents = client.get("/openapi/v3").await.json();
    let document = documents["paths"]["apis/wardle.example/v1"]["serverRelativeURL"].as_str().unwrap().to_owned();
    assert_eq!(client.get(&document).await.json(), json!({"openapi": "3.0.0"}));

    let jane = server.authority.issue_client("jane", &[]).unwrap();
    let mut jane = server.connect(Some(&jane), "http/1.1").await.unwrap();
    assert_eq!(jane.get(flunders).await.code, 403);

    // The cluster's autoscalers also query aggregated APIs.
    let spec = json!({"group": "custom.metrics.k8s.io", "version": "v1beta1", "groupPriorityMinimum": 100, "versionPriority": 100,
                      "insecureSkipTLSVerify": true, "service": {"namespace": "default", "name": "web"}});
    let made =
        client.post(services, &json!({"metadata": {"name": "v1beta1.custom.metrics.k8s.io"}, "spec": spec})).await;
    assert_eq!(made.code, 201, "{}", made.text);
    let adapters = Arc::new(MetricsReader::new(server.registry.clone(), Arc::new(Nodes))).adapters(&Handle::current());
    let ask = |group: &'static str| {
        let path = "namespaces/default/pods/*/requests".to_owned();
        adapters(Question { group, versions: &["v1beta2", "v1beta1"], path })
    };
    assert_eq!(ask("external.metrics.k8s.io").await, Ok(None));
    let said = ask("custom.metrics.k8s.io").await.unwrap().unwrap();
    let account = "system:serviceaccount:kube-system:horizontal-pod-autoscaler";
    assert_eq!(said["items"], json!([{"describedObject": {"name": account}, "value": "7"}]));
    server.end().await;
}
