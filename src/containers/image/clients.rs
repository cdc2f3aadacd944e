//! Builds the HTTP clients for registries, with their certificates and this machine's proxy settings.
//!
//! This reads files, so it must not run on an async thread. Called by `remote`.

use std::sync::Arc;
use std::time::Duration;

use phalanx_security::proxy::Proxies;
use phalanx_security::trust::Trust;
use reqwest::Url;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::ImageError;
use super::failure::root_cause;
use super::redirects::client_builder;
use super::registries::Endpoint;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The read timeout, after which a request is retried.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Builds the client for an endpoint. It follows no redirects.
pub(super) fn client(endpoint: &Endpoint) -> Result<reqwest::Client, ImageError> {
    let unusable = |why: String| ImageError::Setting { what: format!("registry {}", endpoint.host), why };
    let proxies = Proxies::from_env().map_err(unusable)?;
    let builder = client_builder(Some(proxies)).connect_timeout(CONNECT_TIMEOUT).read_timeout(READ_TIMEOUT);
    let trust = match endpoint.unverified {
        true => Ok(Trust::none()),
        false => Trust::system_reloaded().with_bundle(endpoint.authorities.as_deref().unwrap_or_default()),
    };
    let trust = trust.map_err(|why| ImageError::Registries(unusable(format!("ca_file: {why}")).into()))?;
    let mut tls = trust.client_config().map_err(unusable)?;
    if endpoint.unverified {
        tls.dangerous().set_certificate_verifier(phalanx_security::unverified::verifier());
    }
    if let Some(identity) = &endpoint.identity {
        tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity.clone()));
    }
    builder.tls_backend_preconfigured(tls).build().map_err(|error| unusable(root_cause(&error)))
}

/// Reads a client certificate and its key from PEM files. The certificate is not parsed, because rustls rejects X.509
/// version 1, which `openssl x509 -req` writes and registries accept.
pub(super) fn identity(cert_file: &str, key_file: &str) -> Result<Arc<CertifiedKey>, String> {
    let read = |file: &str| std::fs::read(file).map_err(|error| format!("{file}: {error}"));
    let chain: Vec<_> = CertificateDer::pem_slice_iter(&read(cert_file)?).map_while(Result::ok).collect();
    if chain.is_empty() {
        return Err(format!("{cert_file} has no PEM certificate"));
    }
    // The parser's error may quote the file.
    let key = PrivateKeyDer::from_pem_slice(&read(key_file)?);
    let key = key.map_err(|_| format!("{key_file} has no unencrypted PEM key"))?;
    let key = any_supported_type(&key).map_err(|error| format!("{key_file}: {error}"))?;
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

/// Names the host of a URL in an error, with its proxy if it has one, because the response may be the proxy's.
pub(super) fn route(url: &Url) -> String {
    let host = host_and_port(url);
    match Proxies::from_env().ok().and_then(|proxies| proxies.select(url)) {
        Some(proxy) => format!("{host} through the proxy {}", proxy.host_str().unwrap_or_default()),
        None => host,
    }
}

/// Returns the host of a URL, with the port unless that is the default.
pub(super) fn host_and_port(url: &Url) -> String {
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    format!("{}{port}", url.host_str().unwrap_or_default())
}
