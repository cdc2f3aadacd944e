//! The certificates that a client of an outside service trusts: a webhook, a registry, an object store.
//!
//! As in Go and curl, a server's certificate that is itself trusted is accepted even if it is marked as a CA, as those
//! from `openssl req -x509` are. rustls alone rejects it. Its names and validity period are still checked.
//!
//! With reqwest: `builder.tls_backend_preconfigured(Trust::system().with_bundle(pem)?.client_config()?)`.

use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate};

/// The error for a bundle without a certificate.
const EMPTY_BUNDLE: &str = "unable to load root certificates: unable to parse bytes as PEM block";

/// A set of trusted certificates.
#[derive(Clone, Debug)]
pub struct Trust {
    trusted: Vec<CertificateDer<'static>>,
}

impl Trust {
    /// Trusts no server.
    pub fn none() -> Self {
        Self { trusted: Vec::new() }
    }

    /// Trusts the system's CAs, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`. Reads them once per process.
    pub fn system() -> Self {
        static SYSTEM: OnceLock<Trust> = OnceLock::new();
        SYSTEM.get_or_init(Self::system_reloaded).clone()
    }

    /// Like [`Self::system`], but reads the files again, so that a newly installed CA needs no restart.
    pub fn system_reloaded() -> Self {
        Self { trusted: rustls_native_certs::load_native_certs().certs }
    }

    /// Also trusts the certificates in a PEM bundle. Zero bytes add nothing.
    ///
    /// # Errors
    /// The bundle is not empty and contains no certificate.
    pub fn with_bundle(mut self, pem: &[u8]) -> Result<Self, String> {
        let added: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(pem).map_while(Result::ok).collect();
        let (usable, _) = RootCertStore::empty().add_parsable_certificates(added.iter().cloned());
        if usable == 0 && !pem.is_empty() {
            return Err(EMPTY_BUNDLE.to_owned());
        }
        self.trusted.extend(added);
        Ok(self)
    }

    /// Returns the configuration of an HTTP/1.1 client. If nothing is trusted, every handshake fails.
    ///
    /// # Errors
    /// The crypto provider supports no safe TLS version.
    pub fn client_config(self) -> Result<ClientConfig, String> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.trusted.iter().cloned());
        let provider = Arc::new(phalanx_sys::tls::provider());
        let webpki = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build().ok();
        let verifier = Arc::new(BundleVerifier { trusted: self.trusted, webpki, provider: provider.clone() });
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| error.to_string())?;
        let mut config = builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(config)
    }
}

#[derive(Debug)]
struct BundleVerifier {
    trusted: Vec<CertificateDer<'static>>,
    /// `None` if there are no roots.
    webpki: Option<Arc<WebPkiServerVerifier>>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for BundleVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let webpki = self.webpki.as_ref().ok_or(Error::InvalidCertificate(CertificateError::UnknownIssuer))?;
        let verified = webpki.verify_server_cert(leaf, chain, name, ocsp, now);
        if verified.is_ok() {
            return verified;
        }
        let bad = |_| Error::InvalidCertificate(CertificateError::BadEncoding);
        let (_, certificate) = X509Certificate::from_der(leaf.as_ref()).map_err(bad)?;
        if !self.trusted.iter().any(|trusted| trusted == leaf) {
            // webpki objects to the CA flag first, but the remedy is to trust the certificate.
            let is_self_signed_ca = certificate.is_ca() && certificate.subject() == certificate.issuer();
            return if is_self_signed_ca { Err(CertificateError::UnknownIssuer.into()) } else { verified };
        }
        verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        let now = i64::try_from(now.as_secs()).ok().and_then(|now| ASN1Time::from_timestamp(now).ok());
        match now.is_some_and(|now| certificate.validity().is_valid_at(now)) {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(Error::InvalidCertificate(CertificateError::Expired)),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
