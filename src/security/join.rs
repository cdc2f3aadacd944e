//! Joining: how a machine with a token gets its certificate.
//!
//! ```text
//!   machine                                              server (HTTPS)
//!     │  TLS: the chain must hold the root whose SHA-256 the token pins ◀─┤
//!     ├─ POST /phalanx/v1/join {token id, secret, node, role, CSR, clock} ▶│ admits, signs
//!     │◀─ {certificate, root, cluster, index, members, (root key)} ────────┤
//! ```
//! Must never: send the secret before the server has proven that it holds the pinned root, or let the machine choose
//! its own certificate's names. Called by `cluster` when a member starts.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use phalanx_sys::errors::{Cause, in_one_line};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use serde::{Deserialize, Serialize};

use super::renewal::{Clock, system_clock};
use super::{JoinToken, TokenRole, fingerprint};

/// The path of the endpoint.
pub const JOIN_PATH: &str = "/phalanx/v1/join";
/// Clocks of a machine and the cluster may differ by this much, in seconds. Certificates are backdated by more.
pub const CLOCK_SKEW_MAX_S: i64 = 300;
/// The whole exchange must end within this time.
const JOIN_DEADLINE: Duration = Duration::from_secs(20);
/// For how long is waited where it is only asked who answers there: a member waits for that as it starts.
const GREETING_DEADLINE: Duration = Duration::from_secs(3);
const RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// What the machine sends.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinRequest {
    /// Public part of the token.
    pub token_id: String,
    /// Secret part of the token.
    pub token_secret: String,
    /// The name it wants.
    pub node: String,
    /// What it wants to be.
    pub role: TokenRole,
    /// Signing request for its key, PEM.
    pub csr_pem: String,
    /// Addresses under which others will reach it: where its transport listens, and where its HTTPS face does or would. Who cannot say one of them
    /// leaves it out.
    pub addresses: Vec<std::net::IpAddr>,
    /// Its clock, in seconds since the epoch.
    pub clock_s: i64,
}

/// One member of the cluster, as every member knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberRecord {
    /// Unique; its name in certificates and in Kubernetes.
    pub name: String,
    /// Small number, no other member's: pod address ranges are derived from it.
    pub index: u32,
    /// Part of the control plane; by this number in Raft.
    pub server_id: Option<u64>,
    /// Runs pods.
    pub agent: bool,
    /// `host:port` of its transport; empty until it has said it for the first time.
    pub transport: String,
    /// `host:port` of its HTTPS face, servers only.
    pub api: Option<String>,
    /// A witness, no server and no agent: by this number in Raft.
    #[serde(default)]
    pub witness_id: Option<u64>,
}

impl MemberRecord {
    /// Its number in Raft, if it has one: servers and witnesses vote there.
    pub fn raft_id(&self) -> Option<u64> {
        self.server_id.or(self.witness_id)
    }

    /// What it is.
    pub fn role(&self) -> TokenRole {
        match (self.server_id, self.witness_id) {
            (Some(_), _) => TokenRole::Server,
            (None, Some(_)) => TokenRole::Witness,
            (None, None) => TokenRole::Agent,
        }
    }
}

/// What the cluster answers.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinResponse {
    /// Unique id of the cluster.
    pub cluster_id: String,
    /// Its name.
    pub cluster: String,
    /// Its ranges of addresses, as `network` writes them.
    #[serde(default)]
    pub network: serde_json::Value,
    /// The new member.
    pub member: MemberRecord,
    /// Its certificate and the root, PEM.
    pub chain_pem: String,
    /// The root, PEM.
    pub ca_pem: String,
    /// The root's key: to servers only.
    pub ca_key_pem: Option<String>,
    /// Everybody, the new member included.
    pub members: Vec<MemberRecord>,
    /// All roots that the cluster trusts, PEM; empty from versions that know of one alone.
    #[serde(default)]
    pub roots_pem: String,
    /// As of which revision of the cluster's store; 0 while there has been one alone, and from versions that do not say it.
    #[serde(default)]
    pub roots_as_of: u64,
}

/// What a machine sends beside its request that was a member and whose certificate has ended.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Returning {
    /// That certificate with its chain, PEM. The request is signed with its key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_pem: Option<String>,
}

/// Why a machine could not join. One line each, for the person at the machine.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// Nobody answers there.
    #[error("cannot reach the cluster at {address}: {}; is a server running there?{}", in_one_line(&**why), elsewhere(address))]
    Unreachable {
        /// Where the token points.
        address: String,
        /// What the network said.
        #[source]
        why: Cause,
    },
    /// Another cluster answers there.
    #[error(
        "the server at {address} belongs to another cluster than the join token, or has another root certificate since; make a new token with `phalanx token create` on a server"
    )]
    OtherCluster {
        /// Where the token points.
        address: String,
    },
    /// TLS failed because of time.
    #[error(
        "the certificate of the server at {address} is not valid by this machine's clock: {why}; set the clock and join again"
    )]
    Clock {
        /// Where the token points.
        address: String,
        /// What this machine takes for now, and by how much that is outside.
        why: String,
    },
    /// The cluster said no, and why.
    #[error("the cluster at {address} refuses: {message}")]
    Refused {
        /// Where the token points.
        address: String,
        /// Its words.
        message: String,
    },
    /// The answer makes no sense.
    #[error("the server at {address} gave an answer that is none: {why}")]
    Nonsense {
        /// Where the token points.
        address: String,
        /// What was wrong.
        #[source]
        why: Cause,
    },
}

/// What to do where a token that was made on another machine names this one.
fn elsewhere(address: &str) -> &'static str {
    match address.parse::<SocketAddr>() {
        Ok(at) if at.ip().is_loopback() => {
            " That is this machine: if the server is on another, start it again there with --listen ADDR:PORT --api ADDR:PORT, addresses that others reach, and make a new token"
        }
        _ => "",
    }
}

/// Says whether two clocks are near enough; the text is for the one who joins.
pub fn check_clock(theirs_s: i64, ours_s: i64) -> Result<(), String> {
    let ahead = theirs_s - ours_s;
    if ahead.abs() <= CLOCK_SKEW_MAX_S {
        return Ok(());
    }
    let direction = if ahead > 0 { "ahead of" } else { "behind" };
    Err(format!(
        "the clock of the joining machine is {} s {direction} the cluster's (allowed: {CLOCK_SKEW_MAX_S} s); set it and join again",
        ahead.abs()
    ))
}

/// Carries the request to the cluster that the token names.
pub async fn join(token: &JoinToken, request: &JoinRequest) -> Result<JoinResponse, JoinError> {
    join_by(token, request, &Returning::default(), &system_clock()).await
}

/// The same by another clock, and for a machine that comes back.
pub async fn join_by(
    token: &JoinToken,
    request: &JoinRequest,
    returning: &Returning,
    clock: &Clock,
) -> Result<JoinResponse, JoinError> {
    match tokio::time::timeout(JOIN_DEADLINE, exchange(token, request, returning, clock)).await {
        Ok(result) => result,
        Err(_) => Err(JoinError::Unreachable {
            address: token.address.clone(),
            why: format!("no answer within {} s", JOIN_DEADLINE.as_secs()).into(),
        }),
    }
}

/// Whether a server of the cluster that this token names answers where the token says. It hears neither who asks nor the token.
pub async fn answers(token: &JoinToken, clock: &Clock) -> bool {
    let connected = tokio::time::timeout(GREETING_DEADLINE, connect(token, clock)).await;
    connected.is_ok_and(|connected| connected.is_ok())
}

/// A connection to a server that has shown the root which the token names.
async fn connect(
    token: &JoinToken,
    clock: &Clock,
) -> Result<tokio_rustls::client::TlsStream<tokio::net::TcpStream>, JoinError> {
    let address = token.address.as_str();
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']).to_string();
    let name = ServerName::try_from(host).map_err(unreachable(address))?;

    let tcp = tokio::net::TcpStream::connect(address).await.map_err(unreachable(address))?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(pinned_config(token, clock).map_err(nonsense(address))?));
    connector.connect(name, tcp).await.map_err(|e| tls_error(address, e))
}

async fn exchange(
    token: &JoinToken,
    request: &JoinRequest,
    returning: &Returning,
    clock: &Clock,
) -> Result<JoinResponse, JoinError> {
    #[derive(Serialize)]
    struct Body<'a> {
        #[serde(flatten)]
        request: &'a JoinRequest,
        #[serde(flatten)]
        returning: &'a Returning,
    }
    let address = token.address.clone();
    let tls = connect(token, clock).await?;
    let stream = hyper_util::rt::TokioIo::new(tls);
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(stream).await.map_err(unreachable(&address))?;
    let driver = tokio::spawn(connection);
    let body = serde_json::to_vec(&Body { request, returning }).map_err(nonsense(&address))?;
    let http = hyper::Request::post(JOIN_PATH)
        .header("host", &address)
        .header("content-type", "application/json")
        .body(Full::new(Bytes::from(body)))
        .map_err(nonsense(&address))?;
    let response = sender.send_request(http).await.map_err(unreachable(&address))?;
    let status = response.status();
    let body =
        Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await.map_err(nonsense(&address))?.to_bytes();
    driver.abort();
    if !status.is_success() {
        let message = serde_json::from_slice::<serde_json::Value>(&body)
            .ok()
            .and_then(|v| v.get("message")?.as_str().map(str::to_string))
            .unwrap_or_else(|| format!("HTTP {status}"));
        return Err(JoinError::Refused { address, message });
    }
    serde_json::from_slice(&body).map_err(nonsense(&address))
}

fn unreachable<E: Into<Cause>>(address: &str) -> impl FnOnce(E) -> JoinError {
    move |why| JoinError::Unreachable { address: address.into(), why: why.into() }
}

fn nonsense<E: Into<Cause>>(address: &str) -> impl FnOnce(E) -> JoinError {
    move |why| JoinError::Nonsense { address: address.into(), why: why.into() }
}

fn tls_error(address: &str, error: std::io::Error) -> JoinError {
    let inner = error.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>());
    match inner {
        Some(rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)) => {
            JoinError::OtherCluster { address: address.into() }
        }
        Some(rustls::Error::InvalidCertificate(error)) if let Some(why) = clock_fault(error) => {
            JoinError::Clock { address: address.into(), why }
        }
        _ => unreachable(address)(error),
    }
}

/// What a certificate that is not valid now says of the clock.
fn clock_fault(error: &CertificateError) -> Option<String> {
    let date = |time: &UnixTime| {
        let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
        jiff::Timestamp::from_second(seconds).map_or_else(|_| format!("{seconds} s"), |t| t.to_string())
    };
    Some(match error {
        CertificateError::NotValidYetContext { time, not_before } => format!(
            "it is {} here, {} s before the certificate begins",
            date(time),
            not_before.as_secs().saturating_sub(time.as_secs())
        ),
        CertificateError::ExpiredContext { time, not_after } => format!(
            "it is {} here, {} s after the certificate ended",
            date(time),
            time.as_secs().saturating_sub(not_after.as_secs())
        ),
        CertificateError::NotValidYet | CertificateError::Expired => format!("it is {} here", date(&UnixTime::now())),
        _ => return None,
    })
}

fn pinned_config(token: &JoinToken, clock: &Clock) -> Result<rustls::ClientConfig, rustls::Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = Arc::new(PinnedRoot { token: token.clone(), provider: provider.clone() });
    Ok(rustls::ClientConfig::builder_with_details(provider, clock.clone())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth())
}

/// Trusts the roots that a token pins, known by their hashes only; then verifies as usual against it.
#[derive(Debug)]
struct PinnedRoot {
    token: JoinToken,
    provider: Arc<CryptoProvider>,
}

impl PinnedRoot {
    fn schemes(&self) -> &rustls::crypto::WebPkiSupportedAlgorithms {
        &self.provider.signature_verification_algorithms
    }
}

impl ServerCertVerifier for PinnedRoot {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let other = || rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure);
        let root = chain.iter().find(|cert| self.token.pins(&fingerprint(cert))).ok_or_else(other)?;
        let mut roots = RootCertStore::empty();
        roots.add(root.clone().into_owned()).map_err(|_| other())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone())
            .build()
            .map_err(|_| other())?;
        verifier.verify_server_cert(leaf, chain, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(message, cert, dss, self.schemes())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, cert, dss, self.schemes())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes().supported_schemes()
    }
}

#[cfg(test)]
mod tests;
