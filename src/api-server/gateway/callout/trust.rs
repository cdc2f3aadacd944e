//! Verifies a webhook's certificate against its `caBundle`, or against the system's CAs if it has none.

use std::sync::Arc;

use phalanx_security::trust::Trust;
use rustls::{CertificateError, Error};
use tokio_rustls::TlsConnector;

/// A connector that trusts these CAs (PEM).
///
/// # Errors
/// The bundle contains no certificate.
pub fn connector(authorities: &[u8]) -> Result<TlsConnector, String> {
    let trust = if authorities.is_empty() { Trust::system() } else { Trust::none().with_bundle(authorities)? };
    Ok(TlsConnector::from(Arc::new(trust.client_config()?)))
}

/// Describes a failed handshake with the same messages as Go's TLS client.
pub fn in_words(error: &std::io::Error, name: &str) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    let Some(Error::InvalidCertificate(why)) = inner else { return error.to_string() };
    let why = match why {
        CertificateError::UnknownIssuer => "certificate signed by unknown authority".to_owned(),
        CertificateError::Expired
        | CertificateError::ExpiredContext { .. }
        | CertificateError::NotValidYet
        | CertificateError::NotValidYetContext { .. } => "certificate has expired or is not yet valid".to_owned(),
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!("certificate is not valid for any names, but wanted to match {name}")
        }
        other => other.to_string(),
    };
    format!("tls: failed to verify certificate: x509: {why}")
}
