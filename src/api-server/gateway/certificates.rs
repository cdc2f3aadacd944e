//! The API server's certificate and client CAs, which can be replaced at runtime for new connections.
//!
//! Connections are closed if their member is removed or their root is no longer trusted. Upgraded connections are
//! closed by `long_running`.
//!
//! A client with an expired or revoked certificate completes the handshake unauthenticated, so that it gets a readable
//! error instead of a TLS alert. Must never give such a client its former identity. Used by `server`; updated by
//! `membership` when a certificate is renewed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use phalanx_sys::errors::Cause;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use super::user::User;
use super::{Identity, StartError};
use phalanx_api::Status;
use phalanx_security::renewal::{Clock, Life, now_s};
use phalanx_security::{certificate_life, ended_advice, fingerprint};

/// A client whose certificate was valid when it connected.
#[derive(Debug)]
pub struct Client {
    pub user: Arc<User>,
    leaf: CertificateDer<'static>,
    life: Life,
    /// The verifier that last accepted it, so that the signature is checked once for all its requests.
    by: Mutex<Arc<Clients>>,
}

impl Client {
    /// Reads the leaf of a chain that `by` has verified; `None` if it names no user.
    pub(super) fn of(leaf: CertificateDer<'static>, by: Arc<Clients>) -> Option<Client> {
        let (identity, life) = (Identity::of_certificate(&leaf)?, certificate_life(&leaf).ok()?);
        let user = Arc::new(User::of_certificate(&identity, &fingerprint(&leaf)));
        Some(Client { user, leaf, life, by: Mutex::new(by) })
    }

    /// Whether one of these roots signed its certificate, which may have expired since.
    pub(super) fn is_known_to(&self, clients: &Arc<Clients>) -> bool {
        if Arc::ptr_eq(&self.by.lock(), clients) {
            return true;
        }
        let ends_s = u64::try_from(self.life.ends_s).unwrap_or_default();
        let then = UnixTime::since_unix_epoch(Duration::from_secs(ends_s));
        let is_known = clients.0.verify_client_cert(&self.leaf, &[], then).is_ok();
        if is_known {
            *self.by.lock() = Arc::clone(clients);
        }
        is_known
    }

    /// Whether [`Certificates::count_after`] revoked its certificate.
    pub(super) fn is_removed(&self, after: &BTreeMap<String, i64>) -> bool {
        is_revoked(after, &self.user.name, self.life.begins_s)
    }

    /// The error for a client whose certificate has expired since it connected.
    pub(super) fn ended(&self, now_s: i64) -> Option<Status> {
        self.life.has_ended(now_s).then(|| unknown(ended_advice(self.life)))
    }
}

/// The certificates of a running gateway. Any clone can update them.
#[derive(Clone)]
pub struct Certificates {
    tls: Arc<RwLock<TlsAcceptor>>,
    /// The current verifier of client certificates.
    clients: watch::Sender<Arc<Clients>>,
    /// For each removed member's user, the second after which a certificate must start to be accepted.
    after: watch::Sender<BTreeMap<String, i64>>,
    clock: Clock,
}

impl Certificates {
    /// Takes the server's chain (leaf first), its key, and the client CAs.
    ///
    /// # Errors
    /// The certificates or the key are invalid, or do not match.
    pub fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        client_ca: &[CertificateDer<'static>],
        clock: Clock,
    ) -> Result<Self, StartError> {
        let clients = Arc::new(Clients::of(client_ca)?);
        let tls = Arc::new(RwLock::new(acceptor(chain, key, clients.clone(), clock.clone())?));
        Ok(Self { tls, clients: watch::Sender::new(clients), after: watch::Sender::default(), clock })
    }

    /// Revokes the certificates of removed machines: those that start no later than the second given for their user.
    /// Closes their connections.
    pub fn count_after(&self, seconds: BTreeMap<String, i64>) {
        self.after.send_if_modified(|after| std::mem::replace(after, seconds) != *after);
    }

    /// Replaces the certificates for new connections. Open connections stay, unless none of the new roots signed their
    /// client certificate.
    ///
    /// # Errors
    /// The certificates or the key are invalid, or do not match. Nothing is changed.
    pub fn set(
        &self,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        client_ca: &[CertificateDer<'static>],
    ) -> Result<(), StartError> {
        let clients = Arc::new(Clients::of(client_ca)?);
        let tls = acceptor(chain, key, clients.clone(), self.clock.clone())?;
        *self.tls.write() = tls;
        self.clients.send_replace(clients);
        Ok(())
    }

    /// The acceptor for the next connection, its client verifier, and a receiver for later verifiers.
    pub(super) fn acceptor(&self) -> (TlsAcceptor, Arc<Clients>, watch::Receiver<Arc<Clients>>) {
        // Subscribe first, so that a concurrent change causes an extra verification rather than a missed one.
        let clients = self.clients.subscribe();
        let known = clients.borrow().clone();
        (self.tls.read().clone(), known, clients)
    }

    /// Subscribes to changes of the client verifier and of the revocations.
    pub(super) fn news(&self) -> (watch::Receiver<Arc<Clients>>, watch::Receiver<BTreeMap<String, i64>>) {
        (self.clients.subscribe(), self.after.subscribe())
    }

    /// The clock that validity periods are checked against.
    pub(super) fn clock(&self) -> Clock {
        self.clock.clone()
    }

    /// Whether a connected client is still trusted and not revoked. Expiry is not considered.
    pub(super) fn counts(&self, client: &Client) -> bool {
        let known = self.clients.borrow().clone();
        !client.is_removed(&self.after.borrow()) && client.is_known_to(&known)
    }

    /// Resolves when the connected member is removed, or the root of its certificate is no longer trusted. `clients` is
    /// the receiver that came with the connection's acceptor.
    pub(super) async fn removed(&self, client: Option<&Client>, mut clients: watch::Receiver<Arc<Clients>>) {
        let Some(client) = client else { return std::future::pending().await };
        let mut after = self.after.subscribe();
        // `self` owns the senders, so they outlive this future.
        let is_gone = async { drop(after.wait_for(|after| client.is_removed(after)).await) };
        let is_unknown = async {
            while clients.changed().await.is_ok() {
                let known = clients.borrow_and_update().clone();
                if !client.is_known_to(&known) {
                    return;
                }
            }
        };
        tokio::select! {
            () = is_gone => {}
            () = is_unknown => {}
        }
    }

    /// The error for an expired or revoked certificate; `None` if it is valid.
    pub(super) fn ended(&self, leaf: &CertificateDer<'_>) -> Option<Status> {
        let life = certificate_life(leaf).ok()?;
        if life.has_ended(now_s(&self.clock)) {
            return Some(unknown(ended_advice(life)));
        }
        let user = Identity::of_certificate(leaf)?.user;
        let is_removed = is_revoked(&self.after.borrow(), &user, life.begins_s);
        is_removed.then(|| {
            unknown(format!(
                "{user} was removed from this cluster, and its certificate is no longer valid; join again with a new token"
            ))
        })
    }
}

/// A 401 with this message.
fn unknown(why: String) -> Status {
    let mut status = Status::unauthorized();
    status.message = why;
    status
}

/// Whether [`Certificates::count_after`] revoked a user's certificate.
fn is_revoked(after: &BTreeMap<String, i64>, user: &str, begins_s: i64) -> bool {
    after.get(user).is_some_and(|after| begins_s <= *after)
}

fn acceptor(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    clients: Arc<Clients>,
    clock: Clock,
) -> Result<TlsAcceptor, StartError> {
    let provider = Arc::new(phalanx_sys::tls::provider());
    let mut tls = rustls::ServerConfig::builder_with_details(provider, clock)
        .with_safe_default_protocol_versions()
        .map_err(broken("TLS"))?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain, key)
        .map_err(broken("certificate and key"))?;
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(tls)))
}

fn broken<E: Into<Cause>>(what: &'static str) -> impl FnOnce(E) -> StartError {
    move |why| StartError::Certificates { what, why: why.into() }
}

/// A verifier that also accepts an expired but otherwise valid certificate. The code that accepts the connection must
/// check the expiry.
#[derive(Debug)]
pub(super) struct Clients(Arc<dyn ClientCertVerifier>);

impl Clients {
    fn of(client_ca: &[CertificateDer<'static>]) -> Result<Self, StartError> {
        let provider = Arc::new(phalanx_sys::tls::provider());
        let mut roots = RootCertStore::empty();
        for root in client_ca {
            roots.add(root.clone()).map_err(broken("the client CA"))?;
        }
        // A client without a certificate may still join or check health. Each request is authorized separately.
        let known = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).allow_unauthenticated();
        Ok(Self(known.build().map_err(broken("the client CA"))?))
    }
}

impl ClientCertVerifier for Clients {
    fn offer_client_auth(&self) -> bool {
        self.0.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let refused = match self.0.verify_client_cert(leaf, rest, now) {
            Err(rustls::Error::InvalidCertificate(
                why @ (CertificateError::Expired | CertificateError::ExpiredContext { .. }),
            )) => rustls::Error::InvalidCertificate(why),
            done => return done,
        };
        // Only the leaf may have expired, because the later check reads only the leaf.
        let ends_s = certificate_life(leaf).map_or(i64::MAX, |life| life.ends_s);
        match u64::try_from(ends_s) {
            Ok(ends_s) if ends_s < now.as_secs() => {
                let then = UnixTime::since_unix_epoch(Duration::from_secs(ends_s));
                self.0.verify_client_cert(leaf, rest, then)
            }
            _ => Err(refused),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use phalanx_security::renewal::system_clock;
    use phalanx_security::{Authority, ClientIdentity, NodeRequest};

    use super::*;

    #[tokio::test]
    async fn a_client_stays_connected_for_as_long_as_the_root_of_its_certificate_is_trusted() {
        let [old, new] = ["old", "new"].map(|name| Authority::create(name).expect("a root"));
        let server = |root: &Authority| {
            let request = NodeRequest::generate().expect("a key");
            let csr_pem = request.csr_pem().expect("a request");
            request.accept(root.sign_node(&csr_pem, "n1", &["localhost".into()], &[]).expect("signed"))
        };
        let shown = |identity: &ClientIdentity| (identity.chain().expect("a chain"), identity.key().expect("a key"));
        let roots = [&old, &new].map(|root| root.certificate().expect("a root"));
        let (chain, key) = shown(&server(&old));
        let certificates = Certificates::new(chain, key, &roots, system_clock()).expect("they fit");

        let connected = || {
            let (_, by, clients) = certificates.acceptor();
            (by, clients)
        };
        let [eve, adam] = [&old, &new].map(|root| {
            let (chain, _) = shown(&root.issue_client("eve", &[]).expect("a client"));
            Client::of(chain[0].clone(), connected().0).expect("it names somebody")
        });
        let mut of_old = Box::pin(certificates.removed(Some(&eve), connected().1));
        let mut of_new = Box::pin(certificates.removed(Some(&adam), connected().1));
        assert!((&mut of_old).now_or_never().is_none() && (&mut of_new).now_or_never().is_none());
        assert!(certificates.counts(&eve) && certificates.counts(&adam));
        let (chain, key) = shown(&server(&new));
        certificates.set(chain, key, &roots[1..]).expect("they fit");
        of_old.await;
        assert!(of_new.now_or_never().is_none());
        assert!(!certificates.counts(&eve) && certificates.counts(&adam));

        // Expiry is reported on each request, and does not close the connection.
        assert!(adam.ended(adam.life.ends_s).is_none());
        assert_eq!(adam.ended(adam.life.ends_s + 1).map(|status| status.http_code()), Some(401));
        certificates.count_after([("eve".to_owned(), adam.life.begins_s)].into());
        assert!(!certificates.counts(&adam), "its machine was removed");
    }
}
