//! Reads the hosts and the lifetime of a certificate. Pure.

use instant_acme::CertificateIdentifier;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::extensions::GeneralName;

use crate::wishes::Hosts;

/// A certificate that was ordered. Times are in seconds since the epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificate {
    /// The directory URL of its CA.
    pub directory: String,
    pub hosts: Hosts,
    pub begins_s: i64,
    pub ends_s: i64,
    /// Its name in requests for renewal information (RFC 9773).
    pub id: Option<CertificateIdentifier<'static>>,
}

impl Certificate {
    /// Reads the first certificate of a PEM chain.
    pub fn parse(chain: &[u8], directory: &str) -> Option<Self> {
        let der = CertificateDer::from_pem_slice(chain).ok()?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&der).ok()?;
        let names = parsed.subject_alternative_name().ok()??;
        let hosts = names.value.general_names.iter().filter_map(|name| match name {
            GeneralName::DNSName(host) => Some(host.to_ascii_lowercase()),
            _ => None,
        });

        Some(Self {
            directory: directory.to_owned(),
            hosts: hosts.collect(),
            begins_s: parsed.validity().not_before.timestamp(),
            ends_s: parsed.validity().not_after.timestamp(),
            id: CertificateIdentifier::try_from(&der).ok().map(CertificateIdentifier::into_owned),
        })
    }

    /// When to renew it: when the CA suggests, or else after two thirds of its lifetime.
    pub fn renewal_s(&self, suggested_s: Option<i64>) -> i64 {
        let usual_s = self.ends_s - (self.ends_s - self.begins_s) / 3;
        suggested_s.map_or(usual_s, |suggested_s| suggested_s.min(self.urgent_s()))
    }

    /// When the last tenth of its lifetime begins.
    pub fn urgent_s(&self) -> i64 {
        self.ends_s - (self.ends_s - self.begins_s) / 10
    }
}
