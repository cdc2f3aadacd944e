//! Tests renewal with complete in-process members, over years of a simulated certificate clock.

use std::future::Future;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use phalanx_test_support::Poller;
use phalanx_transport::{LossReason, PeerEvent, Refusal};
use rustls_pki_types::{ServerName, UnixTime};
use serde_json::Value;
use tempfile::TempDir;

use super::*;
use crate::api_server::logs;
use crate::api_server::{SummaryRequest, TreeRequest};
use crate::layout::NodeDir;
use crate::member::containers::Containers;
use crate::member::server::AddServer;
use crate::member::{Member, MemberConfig};
use phalanx_gateway::LogRequest;
use phalanx_runtime::Runtimes;
use phalanx_runtime::task::{TaskRegistry, TaskRuntime};
use phalanx_security::renewal::Clock;
use phalanx_security::{ClientIdentity, JoinToken, NODE_CERT_DAYS, TokenRole, certificates, write_secret};

/// Midnight UTC of 1 January 2030.
const NEW_YEAR_2030: u64 = 1_893_456_000;
const DAY: u64 = 86_400;
const DEADLINE: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct TestClock(AtomicU64);

impl rustls::time_provider::TimeProvider for TestClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(self.0.load(Ordering::SeqCst))))
    }
}

pub struct World {
    clock: Arc<TestClock>,
    dir: TempDir,
}

impl World {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        Self { clock: Arc::new(TestClock(AtomicU64::new(NEW_YEAR_2030))), dir }
    }

    pub fn clock(&self) -> Clock {
        self.clock.clone()
    }

    fn now(&self) -> u64 {
        self.clock.0.load(Ordering::SeqCst)
    }

    /// Advances the clock by `days`, plus a few seconds so that short timers fire.
    fn pass(&self, days: u64) {
        self.clock.0.fetch_add(days * DAY + 5, Ordering::SeqCst);
    }

    pub fn config(&self, path: &str, role: TokenRole, token: Option<&str>) -> MemberConfig {
        let tasks = TaskRuntime::new(TaskRegistry::new(), tokio::runtime::Handle::current());
        let name = path.rsplit('/').next().unwrap_or_default().into();
        let containers = Containers::Given(Runtimes::new(Arc::new(tasks)));
        MemberConfig {
            join: token.map(|token| JoinToken::parse(token).expect("a token")),
            cluster: "years".into(),
            clock: self.clock(),
            ..MemberConfig::new(name, NodeDir(self.dir.path().join(path)), role, containers)
        }
    }

    pub async fn start(&self, path: &str, role: TokenRole, token: Option<&str>) -> Result<Member, MemberError> {
        let member = Member::start(self.config(path, role, token)).await?;
        eventually("it is granted its lease", || async { !member.shared().leases.status().borrow().fenced }).await;
        Ok(member)
    }

    /// Starts a server that creates a cluster and writes a kubeconfig, as `phalanx server` does.
    pub async fn found(&self, path: &str) -> Member {
        let server = self.start(path, TokenRole::Server, None).await.expect("a new cluster");
        server.shared().write_kubeconfig().expect("written");
        server
    }

    /// Advances the clock, and waits until every due certificate has been renewed and saved.
    pub async fn live(&self, days: u64, members: &[&Member]) {
        self.pass(days);
        for member in members {
            check(member);
        }
        // A certificate that is renewed in time has at least this much validity left.
        let least = NODE_CERT_DAYS.unsigned_abs() * DAY / 2;
        for member in members {
            let shared = member.shared();
            let renewed = || async {
                // Advance the clock, so that failed renewals are retried.
                self.clock.0.fetch_add(1, Ordering::SeqCst);
                let ends = shared.transport.identity_expires_secs();
                let kept = ClientIdentity::load(&shared.me.dir.pki()).expect("whole").life().expect("a certificate");
                ends > self.now() + least && i64::try_from(ends) == Ok(kept.ends_s)
            };
            eventually(&format!("{} has a new certificate on day {}", shared.name(), self.now() / DAY), renewed).await;
        }
    }

    /// Sends a request with the kubeconfig in `dir`, as kubectl does.
    pub async fn ask(&self, dir: &Path, method: &str, path: &str, body: Value) -> Result<(u16, Value), String> {
        let text = std::fs::read_to_string(dir.join("kubeconfig")).expect("a kubeconfig");
        self.ask_by(&text, method, path, body).await
    }

    /// Sends a request with the kubeconfig text `config`.
    pub async fn ask_by(&self, config: &str, method: &str, path: &str, body: Value) -> Result<(u16, Value), String> {
        use base64::Engine;
        let config: Value = serde_json::from_str(config).expect("JSON");
        let pem = |at: &str| {
            let data = config.pointer(at).and_then(Value::as_str).expect(at);
            String::from_utf8(base64::engine::general_purpose::STANDARD.decode(data).expect("base64")).expect("PEM")
        };
        let user = "/users/0/user";
        let identity = ClientIdentity {
            chain_pem: pem(&format!("{user}/client-certificate-data")),
            key_pem: pem(&format!("{user}/client-key-data")),
        };
        let mut roots = rustls::RootCertStore::empty();
        roots.add_parsable_certificates(
            certificates(&pem("/clusters/0/cluster/certificate-authority-data")).expect("roots"),
        );
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = rustls::ClientConfig::builder_with_details(provider, self.clock.clone())
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_root_certificates(roots)
            .with_client_auth_cert(identity.chain().expect("chain"), identity.key().expect("key"))
            .expect("a client");
        let address = config["clusters"][0]["cluster"]["server"].as_str().expect("a server").replace("https://", "");
        let tcp = tokio::net::TcpStream::connect(&address).await.map_err(|e| e.to_string())?;
        let name = ServerName::try_from("127.0.0.1").expect("a name");
        let tls =
            tokio_rustls::TlsConnector::from(Arc::new(tls)).connect(name, tcp).await.map_err(|e| e.to_string())?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(tls))
            .await
            .map_err(|e| e.to_string())?;
        let driver = tokio::spawn(connection);
        let request = hyper::Request::builder()
            .method(method)
            .uri(path)
            .header("host", &address)
            .header("content-type", "application/json")
            .body(Full::new(Bytes::from(if body.is_null() { String::new() } else { body.to_string() })))
            .expect("a request");
        let answer = sender.send_request(request).await.map_err(|e| e.to_string())?;
        let status = answer.status().as_u16();
        let body = answer.into_body().collect().await.map_err(|e| e.to_string())?.to_bytes();
        driver.abort();
        Ok((status, serde_json::from_slice(&body).unwrap_or_default()))
    }
}

/// Makes a member check for due renewals now.
fn check(member: &Member) {
    member.shared().transport.check_certificates();
    // A restarting actor checks on its own.
    let _ = member.system().named::<Renewal>("member/renewal").tell(Check);
}

#[track_caller]
pub fn eventually(what: &str, check: impl AsyncFnMut() -> bool) -> impl Future<Output = ()> {
    Poller::new(DEADLINE, 2).until_async(what, check)
}

/// Returns whether a connection failed because of a certificate. Under load, connections may fail for other reasons.
pub fn is_of_certificates(event: &PeerEvent) -> bool {
    matches!(
        event,
        PeerEvent::Refused { reason: Refusal::Tls(_), .. }
            | PeerEvent::Down {
                reason: LossReason::Untrusted(_) | LossReason::Revoked | LossReason::ClosedByPeer(_),
                ..
            }
    )
}

pub async fn token(server: &Member, role: TokenRole, days: u64) -> String {
    let member = server.shared();
    member.as_server().expect("a server").create_token(&member.me.credentials, role, days * DAY).await.expect("a token")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_offline_for_too_long_gets_rejoin_instructions_and_keeps_its_name() {
    let world = World::new();
    let server = world.found("n1").await;
    let join = token(&server, TokenRole::Agent, 1).await;
    let worker = world.start("away/w1", TokenRole::Agent, Some(&join)).await.expect("joins");
    let index = worker.record().index;
    worker.stop(true).await;
    // After less than half a year, it returns without a token and is renewed at once.
    world.live(160, &[&server]).await;
    world.pass(23);
    let worker = world.start("away/w1", TokenRole::Agent, None).await.expect("comes back");
    world.live(0, &[&server, &worker]).await;
    worker.stop(true).await;

    for _ in 0..4 {
        world.live(100, &[&server]).await;
    }
    let error = world.start("away/w1", TokenRole::Agent, None).await.err().expect("refused").to_string();
    let says = "the certificate of node w1 expired on 2031-07-03, while it was down; join again, and it keeps its name: `phalanx agent --dir ";
    assert!(error.starts_with(says) && error.contains("--join TOKEN") && !error.contains('\n'), "{error}");
    // Another machine with a token cannot take the name, even with a copy of the certificate.
    let join = token(&server, TokenRole::Agent, 1).await;
    let error = world.start("other/w1", TokenRole::Agent, Some(&join)).await.err().expect("refused").to_string();
    assert!(error.contains("a node named w1 is a member already"), "{error}");
    let (own, stolen) = (world.dir.path().join("away/w1"), world.dir.path().join("stolen/w1"));
    std::fs::create_dir_all(stolen.join("pki")).expect("made");
    for file in ["node.json", "pki/node.crt", "pki/roots.crt"] {
        std::fs::copy(own.join(file), stolen.join(file)).expect("copied");
    }
    let key = NodeRequest::generate().expect("key").accept(IssuedCertificate { chain_pem: String::new() });
    write_secret(&stolen.join("pki/node.key"), key.key_pem.as_bytes()).expect("written");
    let error = world.start("stolen/w1", TokenRole::Agent, Some(&join)).await.err().expect("refused").to_string();
    assert!(error.contains("this machine cannot prove that it is the node w1"), "{error}");

    let worker = world.start("away/w1", TokenRole::Agent, Some(&join)).await.expect("comes back");
    assert_eq!(worker.record().index, index);
    world.live(0, &[&server, &worker]).await;
    worker.stop(true).await;
    server.stop(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_key_is_reissued_where_the_ca_is_and_otherwise_instructions_are_given() {
    let world = World::new();
    let server = world.found("n1").await;
    let join = token(&server, TokenRole::Agent, 1).await;
    world.start("w1", TokenRole::Agent, Some(&join)).await.expect("joins").stop(true).await;
    server.stop(true).await;
    let pki = |node: &str| world.dir.path().join(node).join("pki");
    std::fs::remove_file(pki("w1").join("node.key")).expect("removed");
    let why = world.start("w1", TokenRole::Agent, Some(&join)).await.err().expect("refused").to_string();
    assert!(why.contains("/node.key is damaged (it is missing); restore a copy of node.key and node.crt"), "{why}");

    for damage in [None, Some("")] {
        let key = pki("n1").join("node.key");
        let damaged = damage.map_or_else(|| std::fs::remove_file(&key), |text| std::fs::write(&key, text));
        damaged.expect("changed");
        world.start("n1", TokenRole::Server, None).await.expect("comes back").stop(true).await;
    }
    std::fs::remove_file(pki("n1").join("ca.key")).expect("removed");
    let why = world.start("n1", TokenRole::Server, None).await.err().expect("refused").to_string();
    assert!(why.contains("/ca.key is damaged (it is missing); restore a copy of ca.key and ca.crt"), "{why}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_machine_cluster_restarts_after_any_downtime() {
    let world = World::new();
    let server = world.found("nodes/n1").await;
    let join = token(&server, TokenRole::Agent, 1).await;
    let mut members = vec![server, world.start("nodes/w1", TokenRole::Agent, Some(&join)).await.expect("joins")];
    // The kubeconfig that `up` writes.
    let (all, own) = (world.dir.path().join("kubeconfig"), members[0].shared().me.dir.0.join("kubeconfig"));
    std::fs::copy(&own, &all).expect("copied");
    for _ in 0..3 {
        let before = std::fs::read_to_string(&all).expect("a kubeconfig");
        world.live(170, &members.iter().collect::<Vec<_>>()).await;
        eventually("the cluster's kubeconfig is renewed", || async {
            std::fs::read_to_string(&all).expect("a kubeconfig") != before
        })
        .await;
        let (status, _) =
            world.ask(world.dir.path(), "GET", "/api/v1/namespaces", Value::Null).await.expect("answered");
        assert_eq!(status, 200);
    }
    // First outlast a certificate, then the CA.
    for years in [2, 12] {
        for member in members.drain(..).rev() {
            member.stop(true).await;
        }
        let text = std::fs::read_to_string(&own).expect("a kubeconfig");
        let edited = text.replace(r#""namespace": "default""#, r#""namespace": "shop""#);
        std::fs::write(&own, edited).expect("written");
        world.pass(years * 365);
        let server = world.found("nodes/n1").await;
        members = vec![server, world.start("nodes/w1", TokenRole::Agent, None).await.expect("comes back")];
        world.live(0, &members.iter().collect::<Vec<_>>()).await;
        let dir = members[0].shared().me.dir.0.clone();
        let (status, _) = world.ask(&dir, "GET", "/api/v1/namespaces", Value::Null).await.expect("answered");
        assert_eq!(status, 200);
        let text = std::fs::read_to_string(&own).expect("a kubeconfig");
        assert!(text.contains(r#""namespace": "shop""#), "what people have written there stays: {text}");
        let root = members[0].shared().me.credentials.authority().expect("a server").life();
        assert!(!root.has_ended(now_s(&members[0].shared().me.credentials.clock)));
    }
    for member in members.into_iter().rev() {
        member.stop(true).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_temporary_forward_clock_jump_locks_no_member_out() {
    let world = World::new();
    let dir = world.config("nodes/n1", TokenRole::Server, None).dir.0;
    // The clock is ahead by a time zone, by more than a certificate's lifetime, and by more than the CA's.
    for (ahead_s, is_running) in [(14 * 3_600, true), (2 * 365 * DAY, true), (12 * 365 * DAY, false)] {
        world.clock.0.fetch_add(ahead_s, Ordering::SeqCst);
        let set_right = || world.clock.0.fetch_sub(ahead_s, Ordering::SeqCst);
        let mut server = world.found("nodes/n1").await;
        if is_running {
            set_right();
        } else {
            let join = token(&server, TokenRole::Agent, 1).await;
            world.start("nodes/w1", TokenRole::Agent, Some(&join)).await.expect("joins").stop(true).await;
            server.stop(true).await;
            set_right();
            server = world.start("nodes/n1", TokenRole::Server, None).await.expect("comes back");
        }
        eventually("clients take its certificate, and it takes theirs", || async {
            // Advance the clock, so that failed renewals are retried.
            world.clock.0.fetch_add(1, Ordering::SeqCst);
            check(&server);
            let answer = world.ask(&dir, "GET", "/api/v1/namespaces", Value::Null).await;
            answer.is_ok_and(|(status, _)| status == 200)
        })
        .await;
        if !is_running {
            world.start("nodes/w1", TokenRole::Agent, None).await.expect("is let in").stop(true).await;
        }
        server.stop(true).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_gets_a_certificate_only_for_itself_and_none_after_removal() {
    let world = World::new();
    let server = world.found("n1").await;
    let join = token(&server, TokenRole::Agent, 1).await;
    let worker = world.start("w1", TokenRole::Agent, Some(&join)).await.expect("joins");
    let csr_pem = NodeRequest::generate().and_then(|key| key.csr_pem()).expect("csr");
    let ask = |present: &Member| {
        let request = NextCertificate {
            csr_pem: csr_pem.clone(),
            present_pem: present.shared().me.credentials.identity().chain_pem,
        };
        let transport = worker.shared().transport.clone();
        async move { transport.ask("n1", MEMBERSHIP_PATH, &request, SIGN_DEADLINE).await.map(|s| s.chain_pem) }
    };
    let chain = ask(&worker).await.expect("signed");
    let given = GivenCertificate::read(&chain, &server.shared().me.credentials.trusted().borrow()).expect("ours");
    assert_eq!(given.node(), Some("w1"));
    assert!(!given.is_for([127, 0, 0, 1].into()), "clients look for servers by address");
    let error = ask(&server).await.expect_err("another's").to_string();
    assert!(error.contains("the certificate belongs to system:node:n1, not to node w1"), "{error}");
    let transport = &worker.shared().transport;
    let tree = transport.ask("n1", MEMBERSHIP_PATH, &TreeRequest, SIGN_DEADLINE).await;
    let summary = transport.ask("n1", MEMBERSHIP_PATH, &SummaryRequest, SIGN_DEADLINE).await;
    for refused in [tree, summary] {
        let error = refused.expect_err("it names pods of another node").to_string();
        assert!(error.contains("w1 is not a server"), "{error}");
    }
    let raft = AddServer { transport: "127.0.0.1:1".into() };
    let error = transport.ask("n1", MEMBERSHIP_PATH, &raft, SIGN_DEADLINE).await.expect_err("no vote").to_string();
    assert!(error.contains("w1 did not join as a server"), "{error}");
    // A server learns that the pod does not exist; an agent's request is rejected.
    for (asks, code) in [(&server, 400), (&worker, 503)] {
        let log = LogRequest { namespace: "default".into(), pod: "p".into(), ..LogRequest::default() };
        let refused = logs::open(&asks.shared().transport, "n1", &log).await.err().expect("refused");
        assert_eq!(refused.http_code(), code, "{}", refused.message);
    }

    let store = &server.shared().as_server().expect("a server").store;
    store.txn(phalanx_store::Txn::delete("/phalanx/members/w1")).await.expect("removed");
    let error = ask(&worker).await.expect_err("removed").to_string();
    assert!(error.contains("w1 is not a member of this cluster"), "{error}");
    // Close to expiry, the user gets a warning.
    world.pass(280);
    check(&worker);
    world.live(0, &[&server]).await;
    let dir = server.shared().me.dir.0.clone();
    eventually("an event says that the certificate ends", || async {
        let (_, events) = world.ask(&dir, "GET", "/api/v1/events", Value::Null).await.expect("answered");
        let mut events = events["items"].as_array().into_iter().flatten();
        events.any(|event| event["reason"] == "CertificateNotRenewed" && event["involvedObject"]["name"] == "w1")
    })
    .await;
    worker.stop(true).await;
    server.stop(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_kubeconfig_copy_gets_instructions_and_the_original_is_renewed() {
    use std::os::unix::fs::PermissionsExt;
    let world = World::new();
    let server = world.found("n1").await;
    let dir = server.shared().me.dir.0.clone();
    let copy = std::fs::read_to_string(dir.join("kubeconfig")).expect("a kubeconfig");
    let path = "/api/v1/namespaces";
    for _ in 0..4 {
        assert_eq!(world.ask_by(&copy, "GET", path, Value::Null).await.expect("answered").0, 200);
        world.live(95, &[&server]).await;
    }
    let (status, answer) = world.ask_by(&copy, "GET", path, Value::Null).await.expect("answered");
    assert_eq!(status, 401, "{answer}");
    let says = "your certificate expired on 2031-01-01; copy the kubeconfig again from the cluster's directory";
    assert!(answer["message"].as_str().is_some_and(|message| message.starts_with(says)), "{answer}");
    assert_eq!(world.ask(&dir, "GET", path, Value::Null).await.expect("answered").0, 200);
    let mode = |name: &str| std::fs::metadata(dir.join(name)).expect(name).permissions().mode();
    assert_eq!(mode("kubeconfig") & 0o777, 0o600);
    for place in ["store", "agent"] {
        assert_eq!(mode(place) & 0o077, 0, "{place}: other users of this machine see nothing of it");
    }
    server.stop(true).await;
}
