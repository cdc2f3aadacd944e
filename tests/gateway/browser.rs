//! API features for browsers and external systems: responses over WebSocket, and discovery of the token issuer.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http_body_util::Full;
use hyper::Request;
use hyper_util::rt::TokioIo;
use phalanx_objects::TokenOrder;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::gateway::fixture::{Client, Server, WAIT};
use crate::gateway::roles::{RBAC, binding, make, token, until};

const TEXT: u8 = 1;
const BINARY: u8 = 2;
pub const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

/// A minimal WebSocket client (RFC 6455).
pub struct WebSocket {
    pub io: TokioIo<hyper::upgrade::Upgraded>,
    protocol: String,
}

impl WebSocket {
    /// Opens a WebSocket. Returns the HTTP status as the error if the upgrade is rejected.
    async fn open(server: &Server, path: &str, protocols: &str) -> Result<WebSocket, u16> {
        WebSocket::of(server.client().await, path, protocols, "").await
    }

    /// Opens a WebSocket on behalf of a page from `origin`.
    pub async fn of(client: Client, path: &str, protocols: &str, origin: &str) -> Result<WebSocket, u16> {
        WebSocket::with_header(client, path, protocols, ("origin", origin)).await
    }

    async fn with_header(
        mut client: Client,
        path: &str,
        protocols: &str,
        header: (&str, &str),
    ) -> Result<WebSocket, u16> {
        let mut request = Request::builder().uri(path).header("host", "localhost");
        let headers = [
            ("connection", "keep-alive, Upgrade"),
            ("upgrade", "websocket"),
            ("sec-websocket-version", "13"),
            ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
            ("sec-websocket-protocol", protocols),
            header,
        ];
        for (name, value) in headers.into_iter().filter(|(_, value)| !value.is_empty()) {
            request = request.header(name, value);
        }
        let response = client.open(request.body(Full::default()).unwrap()).await.unwrap();
        if response.status() != 101 {
            return Err(response.status().as_u16());
        }
        let protocol = response.headers().get("sec-websocket-protocol");
        let protocol = protocol.map_or_else(String::new, |name| name.to_str().unwrap().to_owned());
        let io = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
        Ok(WebSocket { io, protocol })
    }

    /// Sends a message of at most 125 bytes, with an all-zero mask.
    async fn say(&mut self, message: &str) {
        let head = [0x80 | BINARY, 0x80 | message.len() as u8, 0, 0, 0, 0];
        self.io.write_all(&[&head[..], message.as_bytes()].concat()).await.unwrap();
    }

    /// Returns the opcode and payload of the next message.
    pub async fn next(&mut self) -> (u8, String) {
        let read = async {
            let mut head = [0; 2];
            self.io.read_exact(&mut head).await.unwrap();
            let length = match head[1] {
                126 => u64::from(self.io.read_u16().await.unwrap()),
                127 => self.io.read_u64().await.unwrap(),
                short => u64::from(short),
            };
            let mut content = vec![0; length as usize];
            self.io.read_exact(&mut content).await.unwrap();
            if head[0] & 15 == CLOSE {
                // Reply with a close frame, with an all-zero mask.
                self.io.write_all(&[0x80 | CLOSE, 0x80, 0, 0, 0, 0]).await.unwrap();
                return (CLOSE, String::new());
            }
            (head[0] & 15, String::from_utf8(content).unwrap())
        };
        tokio::time::timeout(WAIT, read).await.expect("a message in time")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_and_events_come_over_a_websocket() {
    let server = Server::start().await;
    server.node_and_pod().await;
    let log = "/api/v1/namespaces/default/pods/p1/log";
    let said = |kind: u8, text: &str| (kind, text.to_owned());
    for (asked, chosen, expected) in [
        ("", "", said(BINARY, "n1 p1 c None\n")),
        ("binary.k8s.io", "binary.k8s.io", said(BINARY, "n1 p1 c None\n")),
        ("other, base64.binary.k8s.io", "base64.binary.k8s.io", said(TEXT, "bjEgcDEgYyBOb25lCg==")),
    ] {
        let mut socket = WebSocket::open(&server, log, asked).await.unwrap();
        assert_eq!(socket.protocol, chosen);
        assert_eq!(socket.next().await, said(expected.0, ""), "{asked}: it has begun");
        assert_eq!(socket.next().await, expected, "{asked}");
        assert_eq!(socket.next().await, said(CLOSE, ""), "{asked}");
    }
    assert_eq!(WebSocket::open(&server, log, "channel.k8s.io").await.err(), Some(400));
    assert_eq!(WebSocket::open(&server, "/api/v1/namespaces/default/pods/none/log", "").await.err(), Some(404));

    let mut events = WebSocket::open(&server, "/api/v1/nodes?watch=1", "").await.unwrap();
    let (kind, event) = events.next().await;
    let event: Value = serde_json::from_str(&event).unwrap();
    assert_eq!((kind, &event["type"], &event["object"]["metadata"]["name"]), (TEXT, &json!("ADDED"), &json!("n1")));
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_issuer_discovery_is_served_to_accounts_and_administrators() {
    let server = Server::start().await;
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "robot"}});
    let kind = server.registry.kind_of(&account).unwrap();
    server.registry.create(&kind, Some("default"), account, &Default::default()).await.unwrap();
    let token = server.registry.issue_token("default", "robot", &TokenOrder::default()).await.unwrap().token;
    let bearer = format!("authorization: Bearer {token}");
    let (mut nobody, mut admin) = (server.connect(None, "http/1.1").await.unwrap(), server.client().await);
    let mut node = server.connect(Some(&server.member("n1")), "http/1.1").await.unwrap();
    // As in Kubernetes, every authenticated user can discover where the keys are.
    for (path, others) in [("/.well-known/openid-configuration", 200), ("/openid/v1/jwks", 403)] {
        assert_eq!(nobody.get(path).await.code, 401, "{path}");
        assert_eq!(node.get(path).await.code, others, "{path}");
        assert_eq!(admin.get(path).await.code, 200, "{path}");
        let told = nobody.send("GET", path, &[&bearer], "").await;
        assert_eq!((told.code, told.header("cache-control")), (200, "public, max-age=3600"), "{path}");
    }
    let issuer = admin.get("/.well-known/openid-configuration").await.json();
    assert_eq!(issuer["issuer"], "https://kubernetes.default.svc");
    assert!(issuer["jwks_uri"].as_str().unwrap().ends_with("/openid/v1/jwks"));
    let keys = admin.get("/openid/v1/jwks").await;
    assert_eq!(keys.header("content-type"), "application/jwk-set+json");
    assert_eq!(keys.json()["keys"][0]["alg"], "ES256");
    server.end().await;
}

/// Clients send the terminal size first, and some programs query it as soon as they start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_starts_with_initial_terminal_size() {
    let server = Server::start().await;
    server.node_and_pod().await;
    let exec = "/api/v1/namespaces/default/pods/p1/exec?command=look&command=0&stdout=true&tty=true";
    let mut socket = WebSocket::open(&server, exec, "v5.channel.k8s.io").await.unwrap();
    socket.say("\u{4}{\"Width\":97,\"Height\":31}").await;
    assert_eq!(socket.next().await, (BINARY, "\u{1}look 0\n97x31\n".to_owned()));
    while socket.next().await.0 != CLOSE {}
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_requires_permission_and_rejects_cross_origin_pages() {
    let server = Server::start().await;
    server.node_and_pod().await;
    let exec = "/api/v1/namespaces/default/pods/p1/exec?command=greet&command=0&stdout=true";
    let protocol = "v5.channel.k8s.io";
    for (origin, refused) in [("https://evil.example", true), ("null", true), ("https://localhost", false)] {
        let opened = WebSocket::of(server.client().await, exec, protocol, origin).await;
        assert_eq!(opened.err(), refused.then_some(403), "a page of {origin}, with its reader's certificate");
    }
    let mut unnamed = WebSocket::open(&server, exec, "").await.unwrap();
    assert_eq!(unnamed.next().await, (BINARY, "\u{1}greet 0\n".to_owned()), "who names no protocol");
    let mut admin = server.client().await;
    let (maps, evil) = ("/api/v1/namespaces/default/configmaps", ["origin: https://evil.example"]);
    let map = json!({"metadata": {"name": "m"}}).to_string();
    assert_eq!(server.client().await.send("POST", maps, &evil, map).await.code, 403, "a form of another site");
    assert_eq!(admin.send("GET", maps, &evil, "").await.code, 200, "which sees no answer");

    let bearer = token(&server, &mut admin, "robot").await;
    let secret = bearer.strip_prefix("authorization: Bearer ").unwrap();
    let protocols = format!("{protocol}, base64url.bearer.authorization.k8s.io.{}", URL_SAFE_NO_PAD.encode(secret));
    let mut robot = server.connect(None, "http/1.1").await.unwrap();
    let role = |name: &str, verb: &str| {
        let rules = json!([{"apiGroups": [""], "resources": ["pods", "pods/exec"], "verbs": [verb]}]);
        json!({"metadata": {"name": name}, "rules": rules})
    };
    let account = json!({"kind": "ServiceAccount", "name": "robot", "namespace": "default"});
    let (roles, bindings) =
        (format!("{RBAC}/namespaces/default/roles"), format!("{RBAC}/namespaces/default/rolebindings"));
    // The role is in effect once its account can do what it grants.
    for (name, verb, may) in [("lister", "list", "pods"), ("reader", "get", "pods/p1")] {
        make(&mut admin, &roles, role(name, verb)).await;
        make(&mut admin, &bindings, binding(name, ("Role", name), account.clone())).await;
        until(&mut robot, &[&bearer], &format!("/api/v1/namespaces/default/{may}"), 200).await;
        let outsider = server.connect(None, "http/1.1").await.unwrap();
        assert_eq!(WebSocket::of(outsider, exec, &protocols, "").await.err(), Some(403), "a {name}");
    }
    make(&mut admin, &roles, role("runner", "create")).await;
    make(&mut admin, &bindings, binding("runner", ("Role", "runner"), account)).await;
    // Without a WebSocket, the error says that one is required.
    until(&mut robot, &[&bearer], exec, 400).await;
    let robot = server.connect(None, "http/1.1").await.unwrap();
    let mut socket = WebSocket::of(robot, exec, &protocols, "https://portal.example").await.unwrap();
    assert_eq!(socket.next().await, (BINARY, "\u{1}greet 0\n".to_owned()), "a token is known to its own page alone");
    server.end().await;
}

/// kubectl 1.30 to 1.33 discards what arrives while it creates its streams.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_kubectl_gets_time_to_create_its_streams() {
    let server = Server::start().await;
    server.node_and_pod().await;
    let agent = ("user-agent", "kubectl/v1.32.4 (linux/amd64) kubernetes/0123abc");

    for request in ["exec?command=greet&command=0&stdout=true", "attach?stdout=true"] {
        let path = format!("/api/v1/namespaces/default/pods/p1/{request}");
        let client = server.client().await;
        let start = Instant::now();
        let mut socket = WebSocket::with_header(client, &path, "v5.channel.k8s.io", agent).await.unwrap();
        assert_eq!(socket.next().await.0, PING, "{request}");

        socket.io.write_all(&[0x80 | PONG, 0x80, 0, 0, 0, 0]).await.unwrap();
        assert_eq!(socket.next().await.0, BINARY, "{request}");
        assert!(start.elapsed() >= Duration::from_millis(100), "{request}");
    }
    server.end().await;
}
