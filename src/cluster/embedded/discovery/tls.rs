//! Mutual TLS 1.3 between holders of the same secret.
//!
//! Both sides derive the same Ed25519 key from the secret, and trust only the certificate that it signs for itself.
//! Anybody who connects sees the public key and can test guesses offline, so the secret must be random.

use std::error::Error;
use std::io;
use std::num::NonZeroU32;
use std::sync::Arc;

use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ED25519};
use ring::pbkdf2;
use rustls::client::Resumption;
use rustls::pki_types::{PrivatePkcs8KeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

/// The certificate's subject, and the prefix of the salt. Like [`ITERATIONS`], it must be the same in all versions.
const NAME: &str = "discovery.phalanx";
/// Some milliseconds of every start.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(20_000).expect("not zero");
/// What precedes the 32-byte seed in the PKCS #8 encoding of an Ed25519 key (RFC 8410, section 10.3).
const PKCS8_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

pub(super) struct Tls {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

impl Tls {
    /// Derives the key. Blocks.
    pub fn derive(secret: &str, cluster: &str) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let seed = derive_seed(secret, cluster);
        let key = PrivatePkcs8KeyDer::from([&PKCS8_PREFIX[..], &seed[..]].concat());

        let mut params = CertificateParams::new([NAME.to_owned()])?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, NAME);
        let certificate = params.self_signed(&KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ED25519)?)?;
        let mut roots = RootCertStore::empty();
        roots.add(certificate.der().clone())?;
        let (roots, chain) = (Arc::new(roots), vec![certificate.der().clone()]);

        let provider = Arc::new(phalanx_sys::tls::provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key.clone_key().into())?;
        server.send_tls13_tickets = 0;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key.into())?;
        client.resumption = Resumption::disabled();
        Ok(Self { client: Arc::new(client), server: Arc::new(server) })
    }

    pub async fn connect(&self, stream: TcpStream) -> io::Result<client::TlsStream<TcpStream>> {
        let name = ServerName::try_from(NAME).map_err(io::Error::other)?;
        TlsConnector::from(self.client.clone()).connect(name, stream).await
    }

    pub async fn accept(&self, stream: TcpStream) -> io::Result<server::TlsStream<TcpStream>> {
        TlsAcceptor::from(self.server.clone()).accept(stream).await
    }

    #[cfg(test)]
    pub fn without_client_key(&self) -> Self {
        let anonymous = ClientConfig::builder_with_provider(self.client.crypto_provider().clone())
            .with_protocol_versions(&[&TLS13])
            .expect("supported")
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        let mut client = ClientConfig::clone(&self.client);
        client.client_auth_cert_resolver = anonymous.client_auth_cert_resolver;
        Self { client: Arc::new(client), server: self.server.clone() }
    }
}

fn derive_seed(secret: &str, cluster: &str) -> [u8; 32] {
    let salt = format!("{NAME}/{cluster}");
    let mut seed = [0; 32];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ITERATIONS, salt.as_bytes(), secret.as_bytes(), &mut seed);
    seed
}

/// Returns whether a connection failed because the server has another key.
pub(super) fn is_other_key(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    matches!(cause, Some(rustls::Error::InvalidCertificate(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members of different versions must find each other.
    #[test]
    fn the_key_of_a_secret_never_changes() {
        let seed = derive_seed("0123456789abcdef", "shop");
        assert_eq!(hex::encode(seed), "968d6c2f9832946488c8d613c749d2031627f4610d45fc21d53c00b5682cb0d6");
    }
}
