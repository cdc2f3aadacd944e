//! Verifies client certificates, and describes them to pods as nginx does.
//!
//! The handshake only proves that the client has the key. Requests check the chain against the current CA, so that a
//! new CA, a revocation or an expiry also applies to open connections.
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use phalanx_api::ingress::secrets::SecretError;
use phalanx_sys::percent;
use rustls::DistinguishedName;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, TrustAnchor, UnixTime};
use tokio::time::Instant;
use webpki::{CertRevocationList, EndEntityCert, ExpirationPolicy, KeyUsage, RevocationOptionsBuilder, VerifiedPath};
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// How long a connection reuses the result for an unchanged CA. An expiry takes effect that much later.
const REUSE: Duration = Duration::from_secs(10);
/// The limit of further certificates from a client. The work of finding a path grows with their factorial.
const INTERMEDIATES_MAX: usize = 5;
/// OpenSSL's names of attributes.
const ATTRIBUTES: [(&str, &str); 14] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.4", "SN"),
    ("2.5.4.5", "serialNumber"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "street"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.12", "title"),
    ("2.5.4.42", "GN"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("1.2.840.113549.1.9.1", "emailAddress"),
];

/// The CAs of one Secret.
pub struct Authority {
    /// Each with its validity in seconds since the epoch, which an anchor lacks.
    roots: Vec<(TrustAnchor<'static>, RangeInclusive<i64>)>,
    intermediates: Vec<CertificateDer<'static>>,
    revocations: Vec<CertRevocationList<'static>>,
    /// They help a client to choose a certificate.
    pub names: Vec<DistinguishedName>,
}

/// The result of a handshake that asked for a certificate.
pub struct Identity {
    /// The client's SNI.
    name: Option<String>,
    pub(super) presented: Option<Presented>,
}

/// A certificate whose key the client has.
pub struct Presented {
    leaf: CertificateDer<'static>,
    intermediates: Vec<CertificateDer<'static>>,
    pub subject: String,
    issuer: String,
    verdicts: Mutex<Vec<Verdict>>,
}

struct Verdict {
    authority: Weak<Authority>,
    depth: usize,
    until: Instant,
    is_trusted: bool,
}

impl Authority {
    pub fn parse(certificates: &[u8], revocations: Option<&[u8]>) -> Result<Self, SecretError> {
        let mut authority = Self::of_certificates(certificates).ok_or(SecretError::Authority)?;
        if let Some(pem) = revocations {
            let lists = CertificateRevocationListDer::pem_slice_iter(pem);
            let lists: Option<Vec<CertRevocationList<'static>>> =
                lists.map(|der| Some(webpki::OwnedCertRevocationList::from_der(&der.ok()?).ok()?.into())).collect();
            authority.revocations = lists.filter(|lists| !lists.is_empty()).ok_or(SecretError::Revocations)?;
        }
        Ok(authority)
    }

    fn of_certificates(pem: &[u8]) -> Option<Self> {
        let mut roots = Vec::new();
        let mut intermediates = Vec::new();
        let mut names = Vec::new();
        for certificate in CertificateDer::pem_slice_iter(pem) {
            let certificate = certificate.ok()?;
            let (_, parsed) = x509_parser::parse_x509_certificate(&certificate).ok()?;
            names.push(DistinguishedName::from(parsed.subject().as_raw().to_vec()));

            // An intermediate is no anchor, so that its root can revoke it.
            let list = if parsed.subject() == parsed.issuer() { &mut roots } else { &mut intermediates };
            list.push(certificate.clone());
        }
        if roots.is_empty() {
            roots = std::mem::take(&mut intermediates);
        }

        let anchors = roots.iter().map(|root| {
            let validity = x509_parser::parse_x509_certificate(root).ok()?.1.validity().clone();
            let anchor = webpki::anchor_from_trusted_cert(root).ok()?.to_owned();
            Some((anchor, validity.not_before.timestamp()..=validity.not_after.timestamp()))
        });
        let roots = anchors.collect::<Option<Vec<_>>>().filter(|roots| !roots.is_empty())?;
        Some(Self { roots, intermediates, revocations: Vec::new(), names })
    }

    /// With revocation lists, each issuer in the chain needs a current one, as in nginx.
    fn verify(&self, presented: &Presented, depth: usize) -> Result<(), webpki::Error> {
        if presented.intermediates.len() > INTERMEDIATES_MAX {
            return Err(webpki::Error::MaximumPathDepthExceeded);
        }

        let lists: Vec<_> = self.revocations.iter().collect();
        let revocation = RevocationOptionsBuilder::new(&lists).ok();
        let revocation = revocation.map(|options| options.with_expiration_policy(ExpirationPolicy::Enforce).build());
        let check_depth = |path: &VerifiedPath<'_>| {
            let is_short = path.intermediate_certificates().count() <= depth;
            if is_short { Ok(()) } else { Err(webpki::Error::MaximumPathDepthExceeded) }
        };

        let intermediates = [&self.intermediates[..], &presented.intermediates[..]].concat();
        let algorithms = phalanx_sys::tls::provider().signature_verification_algorithms.all;
        let leaf = EndEntityCert::try_from(&presented.leaf)?;
        let usage = KeyUsage::client_auth();
        let now = UnixTime::now();
        let valid = self.roots.iter().filter(|(_, validity)| validity.contains(&now.as_secs().cast_signed()));
        let roots: Vec<TrustAnchor<'_>> = valid.map(|(anchor, _)| anchor.clone()).collect();
        leaf.verify_for_usage(algorithms, &roots, &intermediates, now, usage, revocation, Some(&check_depth))?;
        Ok(())
    }
}

impl Identity {
    pub(super) fn new(name: Option<String>, chain: &[CertificateDer<'static>]) -> Self {
        Self { name, presented: Presented::of(chain) }
    }

    /// Whether the handshake counts for this host.
    pub(super) fn is_for(&self, host: &str) -> bool {
        self.name.as_ref().is_none_or(|name| name == host)
    }
}

impl Presented {
    fn of(chain: &[CertificateDer<'static>]) -> Option<Self> {
        let (leaf, intermediates) = chain.split_first()?;
        let (_, parsed) = x509_parser::parse_x509_certificate(leaf).ok()?;
        Some(Self {
            leaf: leaf.clone(),
            intermediates: intermediates.to_vec(),
            subject: spell(parsed.subject()),
            issuer: spell(parsed.issuer()),
            verdicts: Mutex::default(),
        })
    }

    pub fn is_trusted(&self, authority: &Arc<Authority>, depth: usize) -> bool {
        let now = Instant::now();
        let weak = Arc::downgrade(authority);
        let mut verdicts = self.verdicts.lock();
        verdicts.retain(|verdict| verdict.until > now);
        if let Some(known) = verdicts.iter().find(|known| known.authority.ptr_eq(&weak) && known.depth == depth) {
            return known.is_trusted;
        }

        let verified = authority.verify(self, depth);
        if let Err(error) = &verified {
            tracing::debug!(subject = self.subject, %error, "a client certificate is not valid");
        }
        verdicts.push(Verdict { authority: weak, depth, until: now + REUSE, is_trusted: verified.is_ok() });
        verified.is_ok()
    }

    fn pem(&self) -> String {
        let lines: Vec<String> = self.leaf.chunks(48).map(|line| STANDARD.encode(line)).collect();
        format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
    }
}

/// Sets the headers about a verified certificate, or about its absence. The client's own were removed before.
pub fn describe(presented: Option<&Presented>, is_passed_on: bool, headers: &mut HeaderMap) {
    let mut set = |name: &'static str, text: &str| {
        if let Ok(value) = HeaderValue::from_str(text) {
            headers.insert(name, value);
        }
    };
    let Some(presented) = presented else { return set("ssl-client-verify", "NONE") };

    set("ssl-client-verify", "SUCCESS");
    set("ssl-client-subject-dn", &presented.subject);
    set("ssl-client-issuer-dn", &presented.issuer);
    if is_passed_on {
        set("ssl-client-cert", &percent::encode(&presented.pem()));
    }
}

/// Writes a name as in RFC 2253: the most specific part first, in ASCII.
fn spell(name: &X509Name<'_>) -> String {
    let mut parts: Vec<String> =
        name.iter().map(|part| part.iter().map(spell_attribute).collect::<Vec<_>>().join("+")).collect();
    parts.reverse();
    parts.join(",")
}

fn spell_attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let id = attribute.attr_type().to_id_string();
    let name = ATTRIBUTES.iter().find(|(known, _)| *known == id).map_or(id.as_str(), |(_, name)| name);

    let mut text = format!("{name}=");
    let value = attribute.as_slice();
    for (at, &byte) in value.iter().enumerate() {
        let is_edge = at == 0 && b" #".contains(&byte) || at + 1 == value.len() && byte == b' ';
        match byte {
            _ if is_edge || b",+\"\\<>;".contains(&byte) => text.extend(['\\', char::from(byte)]),
            b' '..=b'~' => text.push(char::from(byte)),
            _ => text.push_str(&format!("\\{byte:02X}")),
        }
    }
    text
}
