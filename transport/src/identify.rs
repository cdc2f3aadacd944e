//! Finds out which node listens at an address, with one TLS handshake and no hello.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use quinn::VarInt;
use rustls::{
    DigitallySignedStruct, Error, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
};

use crate::{
    Transport,
    endpoint::presented,
    event::NodeName,
    link::CloseCode,
    tls::{Side, node_of, server_name},
};

impl Transport {
    /// Returns the name of the node that listens at `addr`, for example to pass it to [`Transport::set_peer`].
    ///
    /// Returns `None` if nothing responds, or if the certificate is not valid for a node of this cluster. Existing
    /// connections are not affected.
    pub async fn identify(&self, addr: SocketAddr) -> Option<NodeName> {
        let node = &self.node;
        let cluster = &node.me.cluster;
        let mut config = quinn::ClientConfig::new(node.credentials.tls().client_of_any_node(cluster)?);
        config.transport_config(node.quiet.for_dialing(&node.me.node));

        let connecting = node.endpoint.connect_with(config, addr, &server_name(cluster, "any")).ok()?;
        let within = Duration::from_millis(node.timings.connect_timeout_ms);
        let connected = tokio::time::timeout(within, connecting).await.ok()?;
        let connection =
            connected.inspect_err(|error| tracing::debug!(%addr, %error, "cannot identify a node")).ok()?;
        let chain = presented(&connection);
        connection.close(VarInt::from_u32(CloseCode::Duplicate as u32), b"only the certificate was needed");

        let name = node_of(chain.first()?, cluster).ok()?;
        node.credentials.admit(cluster, &name, &chain, Side::Acceptor).ok()?;
        Some(name.as_str().into())
    }
}

/// Verifies a certificate for the node that it names.
#[derive(Debug)]
pub(crate) struct AnyNode {
    pub(crate) cluster: String,
    pub(crate) verifier: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for AnyNode {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let node = node_of(leaf, &self.cluster).map_err(|refusal| Error::General(refusal.to_string()))?;
        let name = ServerName::try_from(server_name(&self.cluster, &node)).map_err(|_| Error::UnsupportedNameType)?;
        self.verifier.verify_server_cert(leaf, intermediates, &name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
