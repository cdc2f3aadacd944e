//! Generates the certificates that Phalanx's transport requires, in the run's directory.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use phalanx_transport::{Identity, Transport, TransportConfig, server_name};
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

/// The cluster name of all nodes.
pub const CLUSTER: &str = "bench";

type Failure = Box<dyn std::error::Error>;

/// Writes the CA certificate, and each node's certificate and key.
pub fn write(folder: &Path, nodes: &[String]) -> Result<(), String> {
    let made = || -> Result<(), Failure> {
        std::fs::create_dir_all(folder)?;
        let mut params = CertificateParams::new(vec![])?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        std::fs::write(folder.join("ca.der"), params.self_signed(&key)?.der())?;
        let issuer = Issuer::new(params, key);
        for node in nodes {
            let mut params = CertificateParams::new(vec![server_name(CLUSTER, node)])?;
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
            std::fs::write(folder.join(format!("{node}.der")), params.signed_by(&key, &issuer)?.der())?;
            std::fs::write(folder.join(format!("{node}.key")), key.serialize_der())?;
        }
        Ok(())
    };
    made().map_err(|error| format!("cannot generate certificates: {error}"))
}

/// Returns a node's listen address. Port 0 is an ephemeral port.
pub fn at(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// Starts a node's transport. `start` must increase with each start. Must be called within a tokio runtime.
pub fn transport(folder: &Path, node: &str, start: u64, port: u16) -> Result<Transport, String> {
    let started = || -> Result<Transport, Failure> {
        let key = std::fs::read(folder.join(format!("{node}.key")))?;
        let identity = Identity {
            cert_chain: vec![CertificateDer::from(std::fs::read(folder.join(format!("{node}.der")))?)],
            key: PrivateKeyDer::try_from(key)?,
        };
        let trust = vec![CertificateDer::from(std::fs::read(folder.join("ca.der"))?)];
        Ok(Transport::start(TransportConfig::new(CLUSTER, node, start, at(port), identity, trust))?)
    };
    started().map_err(|error| format!("cannot start the transport of {node}: {error}"))
}
