//! Tests of the server on loopback.
mod forwarding;

use super::*;
use crate::catalog::Catalog;
use crate::catalog::testing::{applied, removed, service};
use crate::objects::Change;
use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::RecordType;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

struct Node {
    catalog: Catalog,
    zone: Arc<RwLock<Zone>>,
    server: DnsServer,
}

impl Node {
    async fn start(upstreams: Vec<SocketAddr>, changes: impl IntoIterator<Item = Change>) -> Self {
        let zone = Arc::new(RwLock::new(Zone::new("cluster.local").unwrap()));
        let addr = "127.0.0.1:0".parse().unwrap();
        let server = DnsServer::start(addr, zone.clone(), Upstreams::These(upstreams), Vec::new()).await.unwrap();
        let mut node = Self { catalog: Catalog::default(), zone, server };
        node.change(changes);
        node
    }

    fn change(&mut self, changes: impl IntoIterator<Item = Change>) {
        let touched = self.catalog.apply(changes);
        self.zone.write().update(&self.catalog, &touched.services, |_| None);
    }

    async fn udp(&self, name: &str, kind: RecordType, payload: Option<u16>) -> Message {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.send_to(&question(name, kind, payload), self.server.addr()).await.unwrap();
        let mut buffer = [0; 4096];
        let read = timeout(Duration::from_secs(60), socket.recv(&mut buffer)).await.expect("an answer").unwrap();
        if let Some(payload) = payload {
            assert!(read <= usize::from(payload.max(512)));
        }
        Message::from_vec(&buffer[..read]).unwrap()
    }

    async fn tcp(&self, name: &str, kind: RecordType) -> Message {
        let mut stream = tokio::net::TcpStream::connect(self.server.addr()).await.unwrap();
        let question = question(name, kind, None);
        stream.write_u16(question.len() as u16).await.unwrap();
        stream.write_all(&question).await.unwrap();
        let mut answer = vec![0; usize::from(stream.read_u16().await.unwrap())];
        stream.read_exact(&mut answer).await.unwrap();
        Message::from_vec(&answer).unwrap()
    }
}

fn question(name: &str, kind: RecordType, payload: Option<u16>) -> Vec<u8> {
    let mut message = Message::query();
    message.add_query(Query::query(super::super::zone::absolute(name).unwrap(), kind));
    message.metadata.recursion_desired = true;
    if let Some(payload) = payload {
        let mut edns = Edns::new();
        edns.set_max_payload(payload);
        message.edns = Some(edns);
    }
    message.to_vec().unwrap()
}

fn said(message: &Message) -> (ResponseCode, Vec<String>) {
    let mut data: Vec<String> = message.answers.iter().map(|record| record.data.to_string()).collect();
    data.sort_unstable();
    (message.metadata.response_code, data)
}

fn web(ip: &str) -> Change {
    service("web", json!({"clusterIP": ip, "clusterIPs": [ip], "ports": [{"name": "http", "port": 80}]}))
}

#[tokio::test]
async fn it_answers_over_udp_and_tcp_and_follows_changes_at_once() {
    let mut node = Node::start(Vec::new(), [web("10.96.0.20")]).await;
    let name = "Web.shop.svc.cluster.local";
    let answer = node.udp(name, RecordType::A, None).await;
    assert_eq!(said(&answer), (ResponseCode::NoError, vec!["10.96.0.20".into()]));
    assert!(answer.metadata.authoritative && answer.metadata.recursion_available);
    assert_eq!(answer.answers[0].name.to_string(), "Web.shop.svc.cluster.local.", "spelled as it was asked");
    assert_eq!(said(&node.tcp(name, RecordType::A).await).1, ["10.96.0.20"]);
    let none = node.udp(name, RecordType::AAAA, Some(1232)).await;
    assert_eq!((said(&none), none.authorities.len()), ((ResponseCode::NoError, vec![]), 1));
    let no = node.udp("nope.shop.svc.cluster.local", RecordType::A, None).await;
    assert_eq!((said(&no).0, no.authorities.len()), (ResponseCode::NXDomain, 1));
    // Zone records are not cached, so a change shows at once.
    node.change([web("10.96.0.21")]);
    assert_eq!(said(&node.udp(name, RecordType::A, None).await).1, ["10.96.0.21"]);
}

#[tokio::test]
async fn long_response_is_truncated_over_udp_and_complete_over_tcp() {
    let endpoints: Vec<_> = (1..=200).map(|n| json!({"addresses": [format!("10.244.0.{n}")]})).collect();
    let slice = json!({"metadata": {"name": "s", "namespace": "shop", "labels": {"kubernetes.io/service-name": "many"}},
        "addressType": "IPv4", "endpoints": endpoints, "ports": []});
    let headless = service("many", json!({"clusterIP": "None", "clusterIPs": ["None"]}));
    let node = Node::start(Vec::new(), [headless, applied("EndpointSlice", slice)]).await;
    for payload in [None, Some(512), Some(4096)] {
        let short = node.udp("many.shop.svc.cluster.local", RecordType::A, payload).await;
        assert!(short.metadata.truncation && short.answers.len() < 200, "{payload:?}");
    }
    let whole = node.tcp("many.shop.svc.cluster.local", RecordType::A).await;
    assert!(!whole.metadata.truncation);
    assert_eq!(whole.answers.len(), 200);
}

#[tokio::test]
async fn srv_answers_carry_the_addresses_of_their_targets_if_these_fit() {
    let endpoints: Vec<_> = (1..=7).map(|n| json!({"addresses": [format!("10.244.0.{n}")]})).collect();
    let slice = json!({"metadata": {"name": "s", "namespace": "shop", "labels": {"kubernetes.io/service-name": "db"}},
        "addressType": "IPv4", "endpoints": endpoints, "ports": [{"name": "sql", "port": 5432}]});
    let headless = service("db", json!({"clusterIP": "None", "clusterIPs": ["None"]}));
    let node = Node::start(Vec::new(), [web("10.96.0.20"), headless, applied("EndpointSlice", slice)]).await;
    let targets = |message: &Message| -> Vec<String> {
        message.additionals.iter().map(|record| format!("{} {}", record.name, record.data)).collect()
    };
    let answer = node.udp("_http._tcp.web.shop.svc.cluster.local", RecordType::SRV, None).await;
    assert_eq!(targets(&answer), ["web.shop.svc.cluster.local. 10.96.0.20"]);
    let name = "_sql._tcp.db.shop.svc.cluster.local";
    for whole in [node.tcp(name, RecordType::SRV).await, node.udp(name, RecordType::SRV, Some(1232)).await] {
        assert_eq!(targets(&whole).len(), 7);
        assert_eq!(targets(&whole)[0], "10-244-0-1.db.shop.svc.cluster.local. 10.244.0.1");
    }
    let short = node.udp(name, RecordType::SRV, None).await;
    assert_eq!((short.metadata.truncation, short.answers.len(), short.additionals.len()), (false, 7, 0));
}

#[tokio::test]
async fn external_names_are_forwarded_and_cached() {
    // The upstream is another instance of this server, with its own domain.
    let outside = Arc::new(RwLock::new(Zone::new("example.org").unwrap()));
    let none = || Upstreams::These(Vec::new());
    let addr = "127.0.0.1:0".parse().unwrap();
    let upstream = DnsServer::start(addr, outside.clone(), none(), Vec::new()).await.unwrap();
    let mut catalog = Catalog::default();
    let touched = catalog.apply([web("192.0.2.80")]);
    outside.write().update(&catalog, &touched.services, |_| None);

    let target = "web.shop.svc.example.org";
    let alias = service("mirror", json!({"type": "ExternalName", "externalName": target}));
    let node = Node::start(vec![upstream.addr()], [alias]).await;
    let answer = node.udp(target, RecordType::A, None).await;
    assert_eq!(said(&answer), (ResponseCode::NoError, vec!["192.0.2.80".into()]));
    assert!(!answer.metadata.authoritative);
    let alias = node.udp("mirror.shop.svc.cluster.local", RecordType::A, None).await;
    assert_eq!(said(&alias).1, ["192.0.2.80", "web.shop.svc.example.org."]);
    assert_eq!(said(&node.udp("no.shop.svc.example.org", RecordType::A, None).await).0, ResponseCode::NXDomain);
    assert_eq!(said(&node.udp(target, RecordType::AAAA, None).await), (ResponseCode::NoError, vec![]));

    // The response is cached: the upstream no longer has the name.
    let touched = catalog.apply([removed("Service", "web")]);
    outside.write().update(&catalog, &touched.services, |_| None);
    assert_eq!(said(&node.udp(target, RecordType::A, None).await).1, ["192.0.2.80"]);
    drop(upstream);
    assert_eq!(said(&node.udp("gone.test", RecordType::A, None).await).0, ResponseCode::ServFail);
    assert_eq!(
        said(&node.udp("mirror.shop.svc.cluster.local", RecordType::CNAME, None).await).1,
        [format!("{target}.")]
    );
}

#[tokio::test]
async fn cname_loop_terminates() {
    let alias = |name: &str, to: &str| {
        let to = format!("{to}.shop.svc.cluster.local");
        service(name, json!({"type": "ExternalName", "externalName": to}))
    };
    let node = Node::start(Vec::new(), [alias("a", "b"), alias("b", "a")]).await;
    assert_eq!(said(&node.udp("a.shop.svc.cluster.local", RecordType::A, None).await).0, ResponseCode::ServFail);
}

#[tokio::test]
async fn tcp_connections_beyond_the_limit_wait_until_one_closes() {
    async fn connect_and_send(addr: SocketAddr, query: &[u8]) -> tokio::net::TcpStream {
        let mut stream = tokio::net::TcpStream::connect(addr).await.unwrap();
        stream.write_u16(query.len() as u16).await.unwrap();
        stream.write_all(query).await.unwrap();
        stream
    }
    async fn response_code(stream: &mut tokio::net::TcpStream) -> ResponseCode {
        let mut response = vec![0; usize::from(stream.read_u16().await.unwrap())];
        stream.read_exact(&mut response).await.unwrap();
        Message::from_vec(&response).unwrap().metadata.response_code
    }
    let listener = Arc::new(TcpListener::bind("127.0.0.1:0").await.unwrap());
    let addr = listener.local_addr().unwrap();
    let zone = Arc::new(RwLock::new(Zone::new("cluster.local").unwrap()));
    let forwarder = Forwarder::new(Upstreams::These(Vec::new()), Vec::new());
    let _server =
        tokio::spawn(tcp::accept(listener, Arc::new(Handler { zone, forwarder }), 2, CancellationToken::new()));

    let query = question("nope.shop.svc.cluster.local", RecordType::A, None);
    let mut first = connect_and_send(addr, &query).await;
    assert_eq!(response_code(&mut first).await, ResponseCode::NXDomain);
    let mut truncated = connect_and_send(addr, &query[..query.len() - 3]).await;
    assert_eq!(response_code(&mut truncated).await, ResponseCode::FormErr);
    let mut third = connect_and_send(addr, &query).await;
    assert!(timeout(Duration::from_millis(100), third.peek(&mut [0; 1])).await.is_err(), "the limit is two");
    drop(first);
    assert_eq!(response_code(&mut third).await, ResponseCode::NXDomain);
}

/// A server for `example.org` in which the Service `web` has this address, if any.
async fn upstream(address: Option<&str>) -> DnsServer {
    let (mut zone, mut catalog) = (Zone::new("example.org").unwrap(), Catalog::default());
    let touched = catalog.apply(address.map(web));
    zone.update(&catalog, &touched.services, |_| None);
    let (addr, zone) = ("127.0.0.1:0".parse().unwrap(), Arc::new(RwLock::new(zone)));
    DnsServer::start(addr, zone, Upstreams::These(Vec::new()), Vec::new()).await.unwrap()
}

#[tokio::test]
async fn a_later_name_server_is_asked_only_if_the_earlier_ones_fail() {
    let (name, knows) = ("web.shop.svc.example.org", upstream(Some("192.0.2.80")).await);
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    silent.set_nonblocking(true).unwrap();
    let node = Node::start(vec![knows.addr(), silent.local_addr().unwrap()], []).await;
    assert_eq!(said(&node.udp(name, RecordType::A, None).await).1, ["192.0.2.80"]);
    assert_eq!(said(&node.udp("no.example.org", RecordType::A, None).await).0, ResponseCode::NXDomain);
    assert!(silent.recv(&mut [0; 512]).is_err(), "a name has leaked");

    let fails = Node::start(Vec::new(), []).await;
    let node = Node::start(vec![silent.local_addr().unwrap(), fails.server.addr(), knows.addr()], []).await;
    assert_eq!(said(&node.udp(name, RecordType::A, None).await).1, ["192.0.2.80"]);
}

#[tokio::test]
async fn settings_select_upstreams_stub_domains_and_host_entries() {
    let (machine, chosen) = (upstream(None).await, upstream(Some("192.0.2.1")).await);
    let stub = upstream(Some("192.0.2.2")).await;
    let mut node = Node::start(vec![machine.addr()], []).await;
    let settings = |namespace: &str, data: serde_json::Value| {
        let annotations = json!({crate::dns::settings::ANNOTATION: data.to_string()});
        let metadata = json!({"name": "kube-dns", "namespace": namespace, "annotations": annotations});
        applied("Service", json!({"metadata": metadata, "spec": {}}))
    };
    let (name, upstreams) = ("web.shop.svc.example.org", json!([chosen.addr()]).to_string());
    let stubs = json!({"org": [chosen.addr()], "Svc.Example.org.": [stub.addr()]}).to_string();
    let hosts = json!({"hosts": format!("192.0.2.3 {name} # pinned")});
    for (namespace, data, expected) in [
        ("shop", hosts.clone(), ""),
        ("kube-system", json!({"upstreamNameservers": upstreams}), "192.0.2.1"),
        ("kube-system", json!({"upstreamNameservers": upstreams, "stubDomains": stubs}), "192.0.2.2"),
        ("kube-system", json!({}), ""),
        ("kube-system", hosts, "192.0.2.3"),
    ] {
        node.change([settings(namespace, data)]);
        assert_eq!(said(&node.udp(name, RecordType::A, None).await).1.concat(), expected);
    }
    assert_eq!(said(&node.udp(name, RecordType::AAAA, None).await), (ResponseCode::NoError, vec![]));
    assert_eq!(said(&node.udp("3.2.0.192.in-addr.arpa", RecordType::PTR, None).await).1, [format!("{name}.")]);
}
