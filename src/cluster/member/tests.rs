//! The tests of `phalanx_membership` and `phalanx_backup` that need complete members. [`World`] starts members in
//! this process, with a simulated certificate clock, for these and for the other tests of this crate.

mod addresses;
mod ages;
mod backup;
mod backup_schedule;
mod ca_rotation;
mod deleted;
mod follow;
mod join_retry;
mod removal;
mod renewal;
mod roster;
mod takeover;
mod token_key;
#[cfg(feature = "containers")]
mod volume_backups;

use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use phalanx_backup::BackupError;
use phalanx_local::layout::NodeDir;
use phalanx_membership::pki::renewal::{Check, Renewal};
use phalanx_runtime::Runtimes;
use phalanx_runtime::task::{TaskRegistry, TaskRuntime};
use phalanx_security::renewal::Clock;
use phalanx_security::{ClientIdentity, JoinToken, NODE_CERT_DAYS, TokenRole, certificates};
use phalanx_test_support::Poller;
use phalanx_transport::{LossReason, PeerEvent, Refusal};
use rustls_pki_types::{ServerName, UnixTime};
use serde_json::Value;
use tempfile::TempDir;

use crate::containers::Containers;
use crate::{Member, MemberConfig, MemberError, Shared};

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
        let provider = Arc::new(phalanx_sys::tls::provider());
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
    match event {
        PeerEvent::Refused { reason: Refusal::Tls(_), .. }
        | PeerEvent::Down { reason: LossReason::Untrusted(_) | LossReason::Revoked, .. } => true,
        // A peer whose idle timeout has passed first answers with a stateless reset, like one that has restarted.
        PeerEvent::Down { reason: LossReason::ClosedByPeer(why), .. } => why != "restarted",
        _ => false,
    }
}

pub async fn token(server: &Member, role: TokenRole, days: u64) -> String {
    let member = server.shared();
    member.as_server().expect("a server").create_token(&member.me.credentials, role, days * DAY).await.expect("a token")
}

/// Writes a backup to a file in the server's directory.
pub async fn take(server: &Shared) -> Result<Value, BackupError> {
    phalanx_backup::take(&server.backup_source().expect("a server")).await
}

/// Polls `work` for `steps` steps and then drops it, which simulates a crash at that point.
pub async fn for_steps<T>(steps: usize, work: impl Future<Output = T>) -> Option<T> {
    let mut work = std::pin::pin!(work);
    let mut done = 0;
    std::future::poll_fn(|context| {
        done += 1;
        if done > steps { Poll::Ready(None) } else { work.as_mut().poll(context).map(Some) }
    })
    .await
}
