//! TLS to pods without certificate verification, for probes, API proxying and Ingress backends. The kubelet,
//! kube-apiserver and ingress-nginx do the same.
//!
//! A pod is reached by its IP address, which no certificate names, over a path that leads only to that pod, and no
//! cluster secret is sent. The certificate is not even parsed, so it may be expired, X.509 v1 or otherwise unusual.
//! Must not be used for anything else.
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, OnceLock};

use rustls::client::danger::ServerCertVerifier;
use rustls::{ClientConfig, Error};
use rustls_pki_types::ServerName;
use tokio_rustls::TlsConnector;

/// The ALPN identifier of HTTP/2 (RFC 9113).
pub const HTTP2: &[u8] = b"h2";

/// A connector that offers HTTP/2 and HTTP/1.1.
///
/// # Errors
/// The crypto provider supports no TLS version, which does not happen in any build.
pub fn connector() -> Result<TlsConnector, Error> {
    static CONFIG: OnceLock<Result<Arc<ClientConfig>, Error>> = OnceLock::new();
    CONFIG.get_or_init(|| config(&[HTTP2, b"http/1.1"])).clone().map(TlsConnector::from)
}

/// A connector that offers only HTTP/1.1, so that the connection can be upgraded.
///
/// # Errors
/// See [`connector`].
pub fn http1_connector() -> Result<TlsConnector, Error> {
    static CONFIG: OnceLock<Result<Arc<ClientConfig>, Error>> = OnceLock::new();
    CONFIG.get_or_init(|| config(&[])).clone().map(TlsConnector::from)
}

/// The verifier that accepts any certificate, for callers that build their own TLS configuration.
pub fn verifier() -> Arc<dyn ServerCertVerifier> {
    phalanx_security::unverified::verifier()
}

fn config(protocols: &[&[u8]]) -> Result<Arc<ClientConfig>, Error> {
    let provider = Arc::new(phalanx_sys::tls::provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier());
    let mut config = builder.with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(Arc::new(config))
}

/// The server name for the handshake. No SNI is sent if `host` is an IP address or not a valid DNS name.
pub fn name(host: &str) -> ServerName<'static> {
    ServerName::try_from(host.to_owned()).unwrap_or_else(|_| IpAddr::V4(Ipv4Addr::UNSPECIFIED).into())
}
