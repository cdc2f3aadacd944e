//! The server certificates of Ingresses, selected by SNI.
//!
//! Must never write or log a private key. The agent loads them from Secrets of type `kubernetes.io/tls`.
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::server::{ClientHello, ResolvesServerCert, ServerSessionMemoryCache};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

use super::Shared;
use super::buffers::TLS_SESSIONS_MAX;
use super::routes::SecretRef;

/// Why a Secret does not contain a usable certificate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    #[error("it has no {0}")]
    Missing(&'static str),
    #[error("its {what} cannot be read: {why}")]
    Unreadable { what: &'static str, why: String },
    #[error("its key does not match its certificate")]
    Mismatch,
}

/// The certificates from the Secrets that Ingresses name.
#[derive(Default)]
pub struct Certificates(RwLock<BTreeMap<SecretRef, Arc<CertifiedKey>>>);

impl Certificates {
    /// Sets or removes the certificate for new connections.
    pub fn set(&self, secret: SecretRef, key: Option<CertifiedKey>) {
        match key {
            Some(key) => drop(self.0.write().insert(secret, Arc::new(key))),
            None => drop(self.0.write().remove(&secret)),
        }
    }

    /// Returns the first certificate of each chain.
    pub(super) fn leaves(&self) -> Vec<(SecretRef, CertificateDer<'static>)> {
        self.0.read().iter().filter_map(|(secret, key)| Some((secret.clone(), key.cert.first()?.clone()))).collect()
    }

    /// Removes the certificates of all other Secrets.
    pub fn retain(&self, named: &BTreeSet<SecretRef>) {
        self.0.write().retain(|secret, _| named.contains(secret));
    }
}

impl Shared {
    /// Whether there is a certificate specifically for this name.
    pub fn has_certificate(&self, name: &str) -> bool {
        let (table, known) = (self.table(), self.certificates.0.read());
        table.routes.own_certificates(name).any(|secret| known.contains_key(secret))
    }

    /// Whether the cluster's setting redirects a name to HTTPS. Another namespace cannot cause that with a certificate.
    pub fn redirects_by_default(&self, name: &str) -> bool {
        let table = self.table.read();
        let is_usable = |secret: &SecretRef| {
            table.routes.expects_certificate_of(name, &secret.0) && self.certificates.0.read().contains_key(secret)
        };
        table.settings.ssl_redirect && table.routes.own_certificates(name).any(is_usable)
    }
}

/// The TLS settings of the HTTPS listeners.
pub fn acceptor(shared: &Arc<Shared>) -> Result<TlsAcceptor, rustls::Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let mut config = config.with_no_client_auth().with_cert_resolver(shared.clone());
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config.session_storage = ServerSessionMemoryCache::new(TLS_SESSIONS_MAX);
    Ok(TlsAcceptor::from(Arc::new(config)))
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ingress").finish_non_exhaustive()
    }
}

impl ResolvesServerCert for Shared {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name().map(str::to_ascii_lowercase);
        let (table, known) = (self.table(), self.certificates.0.read());
        table.routes.certificates(name.as_deref()).find_map(|secret| known.get(secret).cloned())
    }
}

/// Parses the certificate and key of a Secret.
///
/// # Errors
/// One is missing or invalid, or they do not match.
pub fn certified(certificate: &[u8], key: &[u8]) -> Result<CertifiedKey, CertificateError> {
    let unreadable = |what, why: &dyn std::fmt::Display| CertificateError::Unreadable { what, why: why.to_string() };
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificate).collect();
    let chain = chain.map_err(|e| unreadable("tls.crt", &e))?;
    if chain.is_empty() {
        return Err(CertificateError::Missing("certificate in tls.crt"));
    }
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|e| unreadable("tls.key", &e))?;
    let key = rustls::crypto::ring::sign::any_supported_type(&key).map_err(|e| unreadable("tls.key", &e))?;
    let certified = CertifiedKey::new(chain, key);
    match certified.keys_match() {
        Err(rustls::Error::InconsistentKeys(rustls::InconsistentKeys::KeyMismatch)) => Err(CertificateError::Mismatch),
        Err(rustls::Error::InvalidCertificate(why)) => Err(unreadable("tls.crt", &format_args!("{why:?}"))),
        // If the key cannot be compared, a mismatch shows in the handshake.
        _ => Ok(certified),
    }
}

/// When a certificate expires. Returns `None` if it cannot be read.
pub fn expiry(certified: &CertifiedKey) -> Option<jiff::Timestamp> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certified.cert.first()?).ok()?;
    jiff::Timestamp::from_second(certificate.validity().not_after.timestamp()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_tls_secret_reports_the_reason() {
        let made = || rcgen::generate_simple_self_signed(vec!["a.example".to_owned()]).expect("made");
        let (one, other) = (made(), made());
        let (chain, key) = (one.cert.pem(), one.signing_key.serialize_pem());
        assert_eq!(certified(chain.as_bytes(), key.as_bytes()).expect("whole").cert.len(), 1);
        let wrong =
            |chain: &str, key: &str| certified(chain.as_bytes(), key.as_bytes()).expect_err("wrong").to_string();
        assert_eq!(wrong(&chain, &other.signing_key.serialize_pem()), "its key does not match its certificate");
        assert_eq!(wrong("", &key), "it has no certificate in tls.crt");
        assert!(wrong(&chain, "nothing").starts_with("its tls.key cannot be read: "));
    }
}
