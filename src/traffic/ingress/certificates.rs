//! The server certificates of Ingresses, selected by SNI.
//!
//! Keys are kept only in memory, so after a restart the routes are there first. A handshake waits for a Secret that is
//! still on its way, instead of getting the self-signed stand-in, which is for the names that have no certificate.
//!
//! Must never write or log a private key. The agent loads them from Secrets of type `kubernetes.io/tls`.
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::RwLock;
use phalanx_api::ingress::secrets::SecretRef;
use phalanx_security::tls_secret::stand_in;
use rustls::client::verify_server_name;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert, ServerSessionMemoryCache};
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::sync::Notify;
use tokio_rustls::TlsAcceptor;

use super::Shared;
use super::buffers::TLS_SESSIONS_MAX;

/// How long a handshake waits for its Secret before it gets the next best certificate. Below the handshake's timeout.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(8);

/// The certificates from the Secrets that Ingresses name.
#[derive(Default)]
pub struct Certificates {
    /// `None` for a Secret that is missing or has no valid certificate. One that is still on its way has no entry.
    known: RwLock<BTreeMap<SecretRef, Option<Arc<CertifiedKey>>>>,
    arrivals: Notify,
    /// Generated when it is first needed.
    stand_in: OnceLock<Option<Arc<CertifiedKey>>>,
}

impl Certificates {
    /// Sets or removes the certificate for new connections.
    pub fn set(&self, secret: SecretRef, key: Option<CertifiedKey>) {
        self.known.write().insert(secret, key.map(Arc::new));
        self.arrivals.notify_waiters();
    }

    /// Records that a Secret has arrived without a valid certificate. Its previous one stays in use.
    pub(super) fn set_invalid(&self, secret: SecretRef) {
        self.known.write().entry(secret).or_default();
        self.arrivals.notify_waiters();
    }

    /// Returns the first certificate of each chain.
    pub(super) fn leaves(&self) -> Vec<(SecretRef, CertificateDer<'static>)> {
        let known = self.known.read();
        known.iter().filter_map(|(secret, key)| Some((secret.clone(), key.as_ref()?.cert.first()?.clone()))).collect()
    }

    /// Removes the certificates of all other Secrets.
    pub fn retain(&self, named: &BTreeSet<SecretRef>) {
        self.known.write().retain(|secret, _| named.contains(secret));
    }

    fn get(&self, secret: &SecretRef) -> Option<Arc<CertifiedKey>> {
        self.known.read().get(secret)?.clone()
    }

    fn stand_in(&self) -> Option<Arc<CertifiedKey>> {
        let generate = || {
            tracing::debug!("generating the stand-in certificate");
            let made =
                stand_in().inspect_err(|error| tracing::warn!(%error, "cannot generate the stand-in certificate"));
            made.ok().map(Arc::new)
        };
        self.stand_in.get_or_init(generate).clone()
    }
}

impl Shared {
    /// Waits while the best certificate for a name is still on its way.
    pub async fn await_certificate(&self, name: Option<&str>) {
        let arrived = async {
            loop {
                let arrival = self.certificates.arrivals.notified();
                if !self.is_certificate_pending(name) {
                    return;
                }
                arrival.await;
            }
        };
        let _ = tokio::time::timeout(ARRIVAL_TIMEOUT, arrived).await;
    }

    fn is_certificate_pending(&self, name: Option<&str>) -> bool {
        let table = self.table();
        let known = self.certificates.known.read();
        let spare = name.and_then(|name| table.routes.spare_certificate(name));
        let mut all = table.routes.certificates(name).chain(spare);
        let best = all.find(|secret| known.get(*secret).is_none_or(Option::is_some));
        best.is_some_and(|secret| !known.contains_key(secret))
    }

    /// The certificate for a name, unless that gets the stand-in. The name is empty if the client sent none.
    pub fn certificate(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let table = self.table();
        let listed = table.routes.certificates(Some(name)).find_map(|secret| self.certificates.get(secret));
        let spare =
            || self.certificates.get(table.routes.spare_certificate(name)?).filter(|key| is_valid_for(key, name));
        listed.or_else(spare)
    }
}

/// The TLS settings of the HTTPS listeners.
pub fn acceptor(shared: &Arc<Shared>) -> Result<TlsAcceptor, rustls::Error> {
    let provider = Arc::new(phalanx_sys::tls::provider());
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
        let name = hello.server_name().unwrap_or_default().to_ascii_lowercase();
        self.certificate(&name).or_else(|| self.certificates.stand_in())
    }
}

fn is_valid_for(key: &CertifiedKey, name: &str) -> bool {
    let Some(Ok(leaf)) = key.cert.first().map(ParsedCertificate::try_from) else { return false };
    ServerName::try_from(name).is_ok_and(|name| verify_server_name(&leaf, &name).is_ok())
}
