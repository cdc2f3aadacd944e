//! Joining: how a machine with a token gets its certificate.
//!
//! ```text
//!   machine                                              server (HTTPS)
//!     │  TLS: the chain must hold the root whose SHA-256 the token pins ◀─┤
//!     ├─ POST /phalanx/v1/join {token id, secret, node, role, CSR, clock} ▶│ admits, signs
//!     │◀─ {certificate, root, cluster, index, members, (root key)} ────────┤
//! ```
//! Must never send the secret before the server has proven that it holds the pinned root, nor let the machine choose
//! the names in its certificate. Called by `membership` when a member starts.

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
use super::{ClientIdentity, JoinToken, TokenRole, fingerprint, http};

/// The path of the endpoint.
pub const JOIN_PATH: &str = "/phalanx/v1/join";
/// Maximum clock skew between a joining machine and the cluster, in seconds. Certificates are backdated by more.
pub const CLOCK_SKEW_MAX_S: i64 = 300;
/// Timeout for the whole exchange.
const JOIN_DEADLINE: Duration = Duration::from_secs(20);
/// Timeout for [`answers`] and [`server_version`]. Short, because it delays a member's startup.
const GREETING_DEADLINE: Duration = Duration::from_secs(3);
const RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The request of a joining machine.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinRequest {
    /// Public part of the token.
    pub token_id: String,
    /// Secret part of the token.
    pub token_secret: String,
    /// The requested node name.
    pub node: String,
    /// The requested role.
    pub role: TokenRole,
    /// Signing request for its key, PEM.
    pub csr_pem: String,
    /// The addresses at which others will reach its transport and its API server, as far as they are known.
    pub addresses: Vec<std::net::IpAddr>,
    /// Its clock, in seconds since the epoch.
    pub clock_s: i64,
}

/// One member of the cluster. Every member has a copy of this record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberRecord {
    /// Unique; its name in certificates and in Kubernetes.
    pub name: String,
    /// A small unique number from which pod address ranges are derived.
    pub index: u32,
    /// Its Raft ID, if it is a server.
    pub server_id: Option<u64>,
    /// Whether the member runs pods.
    pub agent: bool,
    /// `host:port` of its transport; empty until the member first reports it.
    pub transport: String,
    /// `host:port` of its API server, for servers only.
    pub api: Option<String>,
    /// Its Raft ID, if it is a witness.
    #[serde(default)]
    pub witness_id: Option<u64>,
}

impl MemberRecord {
    /// Its Raft ID, if it is a server or a witness.
    pub fn raft_id(&self) -> Option<u64> {
        self.server_id.or(self.witness_id)
    }

    /// The member's role.
    pub fn role(&self) -> TokenRole {
        match (self.server_id, self.witness_id) {
            (Some(_), _) => TokenRole::Server,
            (None, Some(_)) => TokenRole::Witness,
            (None, None) => TokenRole::Agent,
        }
    }
}

/// The cluster's response to a join request.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinResponse {
    /// Unique id of the cluster.
    pub cluster_id: String,
    /// Its name.
    pub cluster: String,
    /// The cluster's address ranges, as serialized by `network`.
    #[serde(default)]
    pub network: serde_json::Value,
    /// The new member.
    pub member: MemberRecord,
    /// Its certificate and the root, PEM.
    pub chain_pem: String,
    /// The root, PEM.
    pub ca_pem: String,
    /// The root's private key, sent only to servers.
    pub ca_key_pem: Option<String>,
    /// All members, including the new one.
    pub members: Vec<MemberRecord>,
    /// All roots that the cluster trusts, PEM; empty from versions that support only one root.
    #[serde(default)]
    pub roots_pem: String,
    /// The store revision of `roots_pem`; 0 if the roots have never changed, and from versions that do not send it.
    #[serde(default)]
    pub roots_as_of: u64,
}

/// Sent with the join request by a former member whose certificate has expired.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Returning {
    /// The expired certificate with its chain, PEM. The request is signed with its key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_pem: Option<String>,
}

/// Why a machine could not join. Each message is one line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The server cannot be reached.
    #[error("cannot reach the cluster at {address}: {}; is a server running there?{}", in_one_line(&**why), elsewhere(address))]
    Unreachable {
        /// The address in the token.
        address: String,
        /// The network error.
        #[source]
        why: Cause,
    },
    /// The server belongs to another cluster.
    #[error(
        "the server at {address} belongs to another cluster than the join token, or its root certificate has changed; create a new token with `phalanx token create` on a server"
    )]
    OtherCluster {
        /// The address in the token.
        address: String,
    },
    /// The server's certificate is expired or not yet valid by this machine's clock.
    #[error(
        "the certificate of the server at {address} is not valid by this machine's clock: {why}; set the clock and join again"
    )]
    Clock {
        /// The address in the token.
        address: String,
        /// This machine's time, and how far it is outside the validity period.
        why: String,
    },
    /// The cluster rejected the request.
    #[error("the cluster at {address} rejected the request: {message}")]
    Refused {
        /// The address in the token.
        address: String,
        /// The server's reason.
        message: String,
    },
    /// The response is invalid.
    #[error("the server at {address} sent an invalid response: {why}")]
    Nonsense {
        /// The address in the token.
        address: String,
        /// What was wrong.
        #[source]
        why: Cause,
    },
}

/// Advice for a token that contains a loopback address, and may have been created on another machine.
fn elsewhere(address: &str) -> &'static str {
    match address.parse::<SocketAddr>() {
        Ok(at) if at.ip().is_loopback() => {
            " That address is this machine: if the server runs on another, restart it there with --listen ADDR:PORT --api ADDR:PORT, using addresses that other machines can reach, and create a new token"
        }
        _ => "",
    }
}

/// Checks the clock skew. The error message is for the operator of the joining machine.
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

/// Sends the request to the cluster that the token names.
pub async fn join(token: &JoinToken, request: &JoinRequest) -> Result<JoinResponse, JoinError> {
    join_by(token, request, &Returning::default(), &system_clock()).await
}

/// Like [`join`], but takes a clock and supports a returning member.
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

/// Whether a server of the token's cluster responds at the token's address. Sends neither an identity nor the token.
pub async fn answers(token: &JoinToken, clock: &Clock) -> bool {
    let connected = tokio::time::timeout(GREETING_DEADLINE, connect(token, None, clock)).await;
    connected.is_ok_and(|connected| connected.is_ok())
}

/// Returns the time on a server of the token's cluster, if it sends one. Sends neither an identity nor the token.
///
/// # Errors
/// The reason why a join would not reach that server.
pub async fn server_time(token: &JoinToken, clock: &Clock) -> Result<Option<jiff::Timestamp>, JoinError> {
    let address = token.address.as_str();
    let ask = async {
        let stream = connect(token, None, clock).await?;
        let request = hyper::Request::get("/livez").header("host", address).body(Full::new(Bytes::new()));
        let request = request.map_err(nonsense(address))?;
        let (response, _connection) = http::send(stream, request).await.map_err(unreachable(address))?;

        let date = response.headers().get("date").map(|date| date.as_bytes());
        Ok(date.and_then(|date| jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(date).ok()))
    };
    let late = format!("no answer within {} s", GREETING_DEADLINE.as_secs());
    tokio::time::timeout(GREETING_DEADLINE, ask).await.unwrap_or_else(|_| Err(unreachable(address)(late)))
}

/// Returns the `gitVersion` of the token's server, or `None` if it does not tell. No anonymous client may read it.
pub async fn server_version(token: &JoinToken, identity: &ClientIdentity, clock: &Clock) -> Option<String> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Version {
        git_version: String,
    }

    let ask = async {
        let stream = connect(token, Some(identity), clock).await.ok()?;
        let request = hyper::Request::get("/version").header("host", &token.address).body(Full::new(Bytes::new()));
        let (response, _connection) = http::send(stream, request.ok()?).await.ok()?;

        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await.ok()?.to_bytes();
        serde_json::from_slice::<Version>(&body).ok()
    };
    let version = tokio::time::timeout(GREETING_DEADLINE, ask).await.ok()??;
    Some(version.git_version)
}

/// Connects to a server and verifies it against the root that the token pins.
async fn connect(
    token: &JoinToken,
    identity: Option<&ClientIdentity>,
    clock: &Clock,
) -> Result<tokio_rustls::client::TlsStream<tokio::net::TcpStream>, JoinError> {
    let address = token.address.as_str();
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']).to_string();
    let name = ServerName::try_from(host).map_err(unreachable(address))?;

    let tcp = tokio::net::TcpStream::connect(address).await.map_err(unreachable(address))?;
    let config = pinned_config(token, identity, clock).map_err(nonsense(address))?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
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
        /// Without this, a server of 0.1.12 whose cluster has a domain of its own rejects the request.
        #[serde(rename = "readsDomain")]
        reads_domain: bool,
    }
    let address = token.address.clone();
    let tls = connect(token, None, clock).await?;
    let body = serde_json::to_vec(&Body { request, returning, reads_domain: true }).map_err(nonsense(&address))?;
    let post = hyper::Request::post(JOIN_PATH)
        .header("host", &address)
        .header("content-type", "application/json")
        .body(Full::new(Bytes::from(body)))
        .map_err(nonsense(&address))?;
    let (response, _connection) = http::send(tls, post).await.map_err(unreachable(&address))?;
    let status = response.status();
    let body =
        Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await.map_err(nonsense(&address))?.to_bytes();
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
        Some(rustls::Error::InvalidCertificate(invalid)) => match clock_fault(invalid) {
            Some(why) => JoinError::Clock { address: address.into(), why },
            None => unreachable(address)(error),
        },
        _ => unreachable(address)(error),
    }
}

/// Explains a certificate error that is caused by the time.
fn clock_fault(error: &CertificateError) -> Option<String> {
    let date = |time: &UnixTime| {
        let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
        jiff::Timestamp::from_second(seconds).map_or_else(|_| format!("{seconds} s"), |t| t.to_string())
    };
    Some(match error {
        CertificateError::NotValidYetContext { time, not_before } => format!(
            "the local time is {}, {} s before the certificate becomes valid",
            date(time),
            not_before.as_secs().saturating_sub(time.as_secs())
        ),
        CertificateError::ExpiredContext { time, not_after } => format!(
            "the local time is {}, {} s after the certificate expired",
            date(time),
            time.as_secs().saturating_sub(not_after.as_secs())
        ),
        CertificateError::NotValidYet | CertificateError::Expired => {
            format!("the local time is {}", date(&UnixTime::now()))
        }
        _ => return None,
    })
}

fn pinned_config(
    token: &JoinToken,
    identity: Option<&ClientIdentity>,
    clock: &Clock,
) -> Result<rustls::ClientConfig, Cause> {
    let provider = Arc::new(phalanx_sys::tls::provider());
    let verifier = Arc::new(PinnedRoot { token: token.clone(), provider: provider.clone() });
    let builder = rustls::ClientConfig::builder_with_details(provider, clock.clone())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(verifier);

    Ok(match identity {
        Some(identity) => builder.with_client_auth_cert(identity.chain()?, identity.key()?)?,
        None => builder.with_no_client_auth(),
    })
}

/// Finds a root that the token pins by its hash, then verifies the chain against it as usual.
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
