//! The cluster's certificate authority: one self-signed root for nodes (QUIC), servers (HTTPS) and clients (kubeconfig).

use std::net::IpAddr;
use std::path::Path;

use phalanx_sys::errors::{Cause, in_one_line};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use ring::hmac;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::files::{self, FileError};
use super::join::CLOCK_SKEW_MAX_S;
use super::keys;
use super::renewal::{Clock, Life, now_s, system_clock};

/// Lifetime of a node or client certificate, in days. Nodes renew theirs after 40% of it (see `renewal`), so a cluster
/// may be powered off for half a year. A shorter lifetime would lock out such a cluster, copies of a kubeconfig (which
/// are never renewed), and versions of Phalanx without renewal.
pub const NODE_CERT_DAYS: i64 = 365;
/// Lifetime of a CA certificate, in days.
pub(super) const CA_DAYS: i64 = 3650;
/// Certificates are backdated by this many minutes, to tolerate clock skew.
const BACKDATE_MINUTES: i64 = 60;
const DAY_S: i64 = 86_400;
/// Kubernetes' group of nodes.
pub(super) const NODES: &str = "system:nodes";
/// The group of witnesses. No role is bound to it, so it has none of a node's permissions.
pub(super) const WITNESSES: &str = "phalanx:witnesses";

/// The base name of `ca.crt` and `ca.key`.
const CA: &str = "ca";
/// The base name of `node.crt` and `node.key`.
const NODE: &str = "node";

/// Why the CA could not be created, loaded or used.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// A file is missing or unreadable.
    #[error("{}", in_one_line(.0))]
    File(#[from] FileError),
    /// A key or certificate cannot be parsed.
    #[error("{what} is damaged: {why}")]
    Damaged {
        /// Which part.
        what: String,
        /// The parser's error.
        #[source]
        why: Cause,
    },
    /// The request of a node is not a valid signing request.
    #[error("the certificate signing request is not valid: {0}")]
    Request(#[source] rcgen::Error),
    /// The certificate that came with a request does not chain to a root of this cluster.
    #[error("the certificate was not issued by this cluster: {0}")]
    Foreign(#[source] Cause),
    /// The certificate was issued to someone other than the requester.
    #[error("the certificate belongs to {user}, not to node {node}")]
    OfAnother {
        /// The certificate's user.
        user: String,
        /// The requesting node.
        node: String,
    },
    /// The requested usages include one that a client certificate cannot have, or lack a required one.
    #[error("{0}")]
    Usage(String),
    /// Signing failed.
    #[error("cannot sign a certificate: {0}")]
    Sign(#[source] Cause),
}

/// A certificate with the chain up to the root, PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuedCertificate {
    /// Leaf first, then the CA.
    pub chain_pem: String,
}

/// A key with its certificate chain, as PEM.
#[derive(Clone)]
pub struct ClientIdentity {
    /// Leaf first, then the CA.
    pub chain_pem: String,
    /// PKCS#8.
    pub key_pem: String,
}

impl ClientIdentity {
    /// Reads `node.crt` and `node.key` of a directory.
    pub fn load(dir: &Path) -> Result<Self, FileError> {
        let (chain_pem, key_pem) = files::read_pair(dir, NODE, key_fits)?;
        Ok(Self { chain_pem, key_pem })
    }

    /// Writes `node.crt` and `node.key` into a directory, so that a matching pair survives a crash at any point. Only
    /// the owner can read the key.
    pub fn save(&self, dir: &Path) -> Result<(), FileError> {
        files::write_pair(dir, NODE, &self.chain_pem, &self.key_pem)
    }

    /// The certificate's validity period.
    pub fn life(&self) -> Result<Life, AuthorityError> {
        certificate_life(&first_certificate(&self.chain_pem)?)
    }

    /// The chain in the form that rustls and the transport take.
    pub fn chain(&self) -> Result<Vec<CertificateDer<'static>>, AuthorityError> {
        certificates(&self.chain_pem)
    }

    /// The private key in the form that rustls takes.
    pub fn key(&self) -> Result<PrivateKeyDer<'static>, AuthorityError> {
        PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes()).map_err(damaged("the private key"))
    }
}

/// The key for which a joining node requests a certificate. The private key stays on the node.
pub struct NodeRequest {
    key: KeyPair,
}

impl NodeRequest {
    /// A fresh key (ECDSA P-256).
    pub fn generate() -> Result<Self, AuthorityError> {
        Ok(Self { key: keys::generate().map_err(sign)? })
    }

    /// Uses an existing key, which proves that an earlier certificate was issued to this node.
    pub fn with_key(key_pem: &str) -> Result<Self, AuthorityError> {
        Ok(Self { key: KeyPair::from_pem(key_pem).map_err(damaged("the private key"))? })
    }

    /// Reuses the key that an earlier attempt left in `dir`, or generates one and stores it there until its certificate
    /// arrives. The cluster recognizes an interrupted join by this key.
    pub fn kept(dir: &Path) -> Result<Self, AuthorityError> {
        let left = files::kept_keys(dir, NODE);
        if let Some(request) = left.iter().find_map(|key_pem| Self::with_key(key_pem).ok()) {
            return Ok(request);
        }
        let request = Self::generate()?;
        files::keep_key(dir, NODE, &request.key.serialize_pem())?;
        Ok(request)
    }

    /// The signing request, PEM. It contains only the public key, because the CA assigns the names.
    pub fn csr_pem(&self) -> Result<String, AuthorityError> {
        let params = CertificateParams::default();
        params.serialize_request(&self.key).and_then(|csr| csr.pem()).map_err(sign)
    }

    /// Combines the key with the issued certificate.
    pub fn accept(self, issued: IssuedCertificate) -> ClientIdentity {
        ClientIdentity { chain_pem: issued.chain_pem, key_pem: self.key.serialize_pem() }
    }
}

/// The organization in the name of every root.
const ORGANIZATION: &str = "phalanx";

/// The root of trust of one cluster.
pub struct Authority {
    cert_pem: String,
    key_pem: String,
    pub(super) issuer: Issuer<'static, KeyPair>,
    life: Life,
    pub(super) clock: Clock,
}

impl Authority {
    /// A new root, named after the cluster.
    pub fn create(cluster: &str) -> Result<Self, AuthorityError> {
        Self::create_by_clock(cluster, system_clock())
    }

    /// Like [`create`](Self::create), but uses `clock`, also for signing.
    pub fn create_by_clock(cluster: &str, clock: Clock) -> Result<Self, AuthorityError> {
        Self::create_by(&format!("phalanx-ca {cluster}"), clock)
    }

    /// Creates a root that is backdated by a day. Just after boot a clock may be a time zone ahead, and certificates
    /// signed then can be reissued only if the root is valid at the correct time.
    pub(super) fn create_by(name: &str, clock: Clock) -> Result<Self, AuthorityError> {
        let begins_s = now_s(&clock).saturating_sub(DAY_S).max(0);
        Self::self_signed(name, keys::generate().map_err(sign)?, clock, begins_s)
    }

    fn self_signed(name: &str, key: KeyPair, clock: Clock, begins_s: i64) -> Result<Self, AuthorityError> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.distinguished_name.push(DnType::OrganizationName, ORGANIZATION);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages =
            vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
        validity(&mut params, now_s(&clock), CA_DAYS);
        params.not_before = rcgen::date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs(begins_s.unsigned_abs());
        let cert_pem = params.self_signed(&key).map_err(sign)?.pem();
        Ok(Self::from_pem(&cert_pem, &key.serialize_pem())?.by_clock(clock))
    }

    /// Reissues the root with a later expiry and the same name and key, so that existing trust continues. The start of
    /// validity is kept, because this clock may be ahead.
    pub fn prolonged(&self) -> Result<Self, AuthorityError> {
        let certificate = "the CA certificate";
        let der = self.certificate()?;
        let (_, cert) = x509_parser::parse_x509_certificate(&der).map_err(damaged(certificate))?;
        let name = cert.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let name = name.ok_or("it has no name").map_err(damaged(certificate))?;
        let key = KeyPair::from_pem(&self.key_pem).map_err(damaged("the CA key"))?;
        Self::self_signed(name, key, self.clock.clone(), self.life.begins_s)
    }

    /// Loads a CA from its certificate and key, both PEM.
    pub fn from_pem(cert_pem: &str, key_pem: &str) -> Result<Self, AuthorityError> {
        let key = KeyPair::from_pem(key_pem).map_err(damaged("the CA key"))?;
        let issuer = Issuer::from_ca_cert_pem(cert_pem, key).map_err(damaged("the CA certificate"))?;
        let life = certificate_life(&first_certificate(cert_pem)?)?;
        Ok(Self { cert_pem: cert_pem.into(), key_pem: key_pem.into(), issuer, life, clock: system_clock() })
    }

    /// Uses `clock` for signing from now on.
    pub fn by_clock(self, clock: Clock) -> Self {
        Self { clock, ..self }
    }

    /// Reads `ca.crt` and `ca.key` of a directory.
    pub fn load(dir: &Path) -> Result<Self, AuthorityError> {
        let (cert, key) = files::read_pair(dir, CA, key_fits)?;
        Self::from_pem(&cert, &key)
    }

    /// Writes `ca.crt` and `ca.key` into a directory; the key is readable by its owner only.
    pub fn save(&self, dir: &Path) -> Result<(), AuthorityError> {
        Ok(files::write_pair(dir, CA, &self.cert_pem, &self.key_pem)?)
    }

    /// The root certificate, DER.
    pub fn certificate(&self) -> Result<CertificateDer<'static>, AuthorityError> {
        first_certificate(&self.cert_pem)
    }

    /// The root's validity period. No certificate that it signs outlives it.
    pub fn life(&self) -> Life {
        self.life
    }

    /// The root certificate, PEM.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// The root's private key, PEM: for handing over to another server that joins, over an authenticated channel.
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// Derives a secret for `purpose` from the root's private key. The secret reveals nothing about that key.
    ///
    /// # Errors
    /// The key is damaged.
    pub fn secret(&self, purpose: &str) -> Result<[u8; 32], AuthorityError> {
        let key = PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes()).map_err(damaged("the CA key"))?;
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.secret_der()), purpose.as_bytes());
        let mut secret = [0; 32];
        secret.copy_from_slice(tag.as_ref());
        Ok(secret)
    }

    /// Signs the public key of a node's request with names that the CA assigns: `dns` and `ips` as subject
    /// alternative names, user `system:node:<node>` in group `system:nodes` (Kubernetes' node identity). Usable as
    /// server and as client, since each side of a QUIC connection presents it.
    pub fn sign_node(
        &self,
        csr_pem: &str,
        node: &str,
        dns: &[String],
        ips: &[IpAddr],
    ) -> Result<IssuedCertificate, AuthorityError> {
        self.sign_node_after(0, csr_pem, node, dns, ips)
    }

    /// Like [`sign_node`](Self::sign_node), but validity starts after the given second since the epoch. Certificates
    /// that start earlier may belong to a previous machine with the same name.
    pub fn sign_node_after(
        &self,
        after_s: i64,
        csr_pem: &str,
        node: &str,
        dns: &[String],
        ips: &[IpAddr],
    ) -> Result<IssuedCertificate, AuthorityError> {
        self.sign_member(NODES, beginning_after(after_s), csr_pem, node, dns, ips)
    }

    /// Like [`sign_node_after`](Self::sign_node_after), for a witness. The certificate grants no API permissions.
    pub fn sign_witness_after(
        &self,
        after_s: i64,
        csr_pem: &str,
        node: &str,
        dns: &[String],
    ) -> Result<IssuedCertificate, AuthorityError> {
        self.sign_member(WITNESSES, beginning_after(after_s), csr_pem, node, dns, &[])
    }

    /// The certificate starts and expires no earlier than `least`, regardless of the clock.
    pub(super) fn sign_member(
        &self,
        group: &str,
        least: Life,
        csr_pem: &str,
        node: &str,
        dns: &[String],
        ips: &[IpAddr],
    ) -> Result<IssuedCertificate, AuthorityError> {
        let mut request = CertificateSigningRequestParams::from_pem(csr_pem).map_err(AuthorityError::Request)?;
        request.params = self.leaf(&node_user(node), &[group.into()], dns, ips)?;
        let [begins, ends] = [least.begins_s, least.ends_s]
            .map(|second| std::time::Duration::from_secs(u64::try_from(second).unwrap_or_default()))
            .map(|second| rcgen::date_time_ymd(1970, 1, 1) + second);
        request.params.not_before = request.params.not_before.max(begins);
        request.params.not_after = request.params.not_after.max(ends);
        let cert = request.signed_by(&self.issuer).map_err(sign)?;
        Ok(IssuedCertificate { chain_pem: format!("{}{}", cert.pem(), self.cert_pem) })
    }

    /// Issues a key and certificate for an HTTPS client: `user` is its common name, `groups` its organizations.
    pub fn issue_client(&self, user: &str, groups: &[String]) -> Result<ClientIdentity, AuthorityError> {
        let key = keys::generate().map_err(sign)?;
        let cert = self.leaf(user, groups, &[], &[])?.signed_by(&key, &self.issuer).map_err(sign)?;
        Ok(ClientIdentity { chain_pem: format!("{}{}", cert.pem(), self.cert_pem), key_pem: key.serialize_pem() })
    }

    pub(super) fn leaf(
        &self,
        user: &str,
        groups: &[String],
        dns: &[String],
        ips: &[IpAddr],
    ) -> Result<CertificateParams, AuthorityError> {
        let now_s = now_s(&self.clock);
        let left_days = self.life.ends_s.saturating_sub(now_s) / DAY_S;
        if left_days <= 0 {
            return Err(AuthorityError::Sign("the CA certificate has expired".into()));
        }
        let mut params = leaf(user, groups, dns, ips)?;
        validity(&mut params, now_s, NODE_CERT_DAYS.min(left_days));
        Ok(params)
    }
}

/// The user name of a node: `system:node:<name>`.
pub fn node_user(node: &str) -> String {
    format!("system:node:{node}")
}

/// The latest start of validity of any certificate signed up to `now_s`, allowing for the maximum clock skew.
/// Certificates of a node that is removed now start no later. Those of the next machine with its name start after it,
/// and are still valid immediately.
pub fn last_beginning_s(now_s: i64) -> i64 {
    now_s.saturating_sub(BACKDATE_MINUTES * 60).saturating_add(CLOCK_SKEW_MAX_S)
}

/// The lower bound for a certificate that must start after `second` and may expire at any time.
pub(super) fn beginning_after(second: i64) -> Life {
    Life { begins_s: second.saturating_add(1), ends_s: 0 }
}

/// SHA-256 of a certificate's DER, hexadecimal: what a join token pins.
pub fn fingerprint(der: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, der))
}

/// A certificate's validity period.
pub fn certificate_life(der: &[u8]) -> Result<Life, AuthorityError> {
    let (_, cert) = x509_parser::parse_x509_certificate(der).map_err(damaged("a certificate"))?;
    let validity = cert.validity();
    Ok(Life { begins_s: validity.not_before.timestamp(), ends_s: validity.not_after.timestamp() })
}

/// Returns whether Phalanx created this root. Such a root belongs to exactly one cluster.
pub fn is_cluster_root(der: &[u8]) -> bool {
    x509_parser::parse_x509_certificate(der).is_ok_and(|(_, cert)| {
        cert.subject().iter_organization().any(|name| name.as_str().is_ok_and(|name| name == ORGANIZATION))
    })
}

/// The certificates of a PEM text, leaf first in a chain.
pub fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, AuthorityError> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().map_err(damaged("a certificate"))
}

fn first_certificate(pem: &str) -> Result<CertificateDer<'static>, AuthorityError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(damaged("a certificate"))
}

fn damaged<E: Into<Cause>>(what: &str) -> impl FnOnce(E) -> AuthorityError {
    move |why| AuthorityError::Damaged { what: what.into(), why: why.into() }
}

/// Whether the key matches the first certificate.
pub(super) fn key_fits(cert_pem: &str, key_pem: &str) -> bool {
    let Ok((der, key)) = first_certificate(cert_pem).and_then(|der| Ok((der, NodeRequest::with_key(key_pem)?.key)))
    else {
        return false;
    };
    x509_parser::parse_x509_certificate(&der)
        .is_ok_and(|(_, cert)| *cert.public_key().subject_public_key.data == *key.public_key_raw())
}

fn leaf(user: &str, groups: &[String], dns: &[String], ips: &[IpAddr]) -> Result<CertificateParams, AuthorityError> {
    let mut params = CertificateParams::new(dns.to_vec()).map_err(sign)?;
    params.subject_alt_names.extend(ips.iter().map(|ip| SanType::IpAddress(*ip)));
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, user);
    // rcgen keeps one value per attribute type, so further groups would be lost silently.
    if let [group] = groups {
        params.distinguished_name.push(DnType::OrganizationName, group.as_str());
    } else if !groups.is_empty() {
        return Err(AuthorityError::Sign("a certificate can have only one group".into()));
    }
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // Clients that enforce RFC 5280 (section 4.2.1.1), such as Python 3.13 and later, require this extension.
    params.use_authority_key_identifier_extension = true;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if !dns.is_empty() || !ips.is_empty() {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    Ok(params)
}

fn validity(params: &mut CertificateParams, now_s: i64, days: i64) {
    // rcgen takes a `time::OffsetDateTime` but does not re-export the crate; its own default value gives us one to
    // move by std durations.
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let now = std::time::Duration::from_secs(now_s.unsigned_abs());
    let minute = std::time::Duration::from_secs(60);
    params.not_before = epoch + now.saturating_sub(minute * BACKDATE_MINUTES as u32);
    params.not_after = epoch + now + minute * (days * 24 * 60) as u32;
}

fn sign(error: rcgen::Error) -> AuthorityError {
    AuthorityError::Sign(error.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subject(der: &[u8]) -> (String, String) {
        let (_, cert) = x509_parser::parse_x509_certificate(der).expect("a certificate");
        let text = |mut it: Box<dyn Iterator<Item = &x509_parser::x509::AttributeTypeAndValue<'_>>>| {
            it.next().and_then(|a| a.as_str().ok()).unwrap_or_default().to_string()
        };
        (text(Box::new(cert.subject().iter_common_name())), text(Box::new(cert.subject().iter_organization())))
    }

    #[test]
    fn a_client_certificate_carries_user_and_group() {
        let ca = Authority::create("t").expect("authority");
        let id = ca.issue_client("kubernetes-admin", &["system:masters".into()]).expect("client");
        let chain = id.chain().expect("chain");
        assert_eq!(chain.len(), 2, "leaf and root");
        assert_eq!(subject(&chain[0]), ("kubernetes-admin".into(), "system:masters".into()));
        assert!(id.key().is_ok());
    }

    #[test]
    fn a_node_cannot_choose_its_own_name() {
        let ca = Authority::create("t").expect("authority");
        let request = NodeRequest::generate().expect("request");
        let mut params = CertificateParams::new(vec!["evil.example".to_string()]).expect("params");
        params.distinguished_name.push(DnType::CommonName, "system:node:other");
        let csr = params.serialize_request(&request.key).and_then(|c| c.pem()).expect("csr");
        let issued = ca.sign_node(&csr, "n1", &["n1.node.t.phalanx".into()], &[]).expect("signed");
        let chain = request.accept(issued).chain().expect("chain");
        assert_eq!(subject(&chain[0]), ("system:node:n1".into(), "system:nodes".into()));
        let (_, cert) = x509_parser::parse_x509_certificate(&chain[0]).expect("leaf");
        let san = cert.subject_alternative_name().expect("parsed").expect("present");
        assert_eq!(format!("{:?}", san.value.general_names), "[DNSName(\"n1.node.t.phalanx\")]");
    }

    #[test]
    fn each_certificate_names_the_key_that_signed_it() {
        use x509_parser::extensions::ParsedExtension;
        let ca = Authority::create("t").expect("authority");
        let csr = NodeRequest::generate().and_then(|request| request.csr_pem()).expect("csr");
        let node = ca.sign_node(&csr, "n1", &["localhost".into()], &[]).expect("signed").chain_pem;
        for chain_pem in [node, ca.issue_client("u", &[]).expect("client").chain_pem] {
            let chain = certificates(&chain_pem).expect("a chain");
            let [leaf, root] =
                [0, 1].map(|at| x509_parser::parse_x509_certificate(&chain[at]).expect("a certificate").1);
            let signer = leaf.extensions().iter().find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(signer) => {
                    signer.key_identifier.as_ref().map(|id| id.0.to_vec())
                }
                _ => None,
            });
            let key = root.extensions().iter().find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
                _ => None,
            });
            assert!(signer.is_some() && signer == key, "{signer:?} {key:?}");
        }
    }

    #[test]
    fn reused_node_name_gets_certificate_starting_after_all_previous_ones() {
        let ca = Authority::create("t").expect("authority");
        let csr = NodeRequest::generate().and_then(|request| request.csr_pem()).expect("csr");
        let begins_s = |issued: IssuedCertificate| {
            certificate_life(&first_certificate(&issued.chain_pem).expect("a certificate")).expect("a life").begins_s
        };
        let first_s = begins_s(ca.sign_node(&csr, "n1", &[], &[]).expect("signed"));
        let now_s = jiff::Timestamp::now().as_second();
        let removed_s = last_beginning_s(now_s);
        let next_s = begins_s(ca.sign_node_after(removed_s, &csr, "n1", &[], &[]).expect("signed"));
        assert!(first_s <= removed_s && next_s > removed_s && next_s < now_s, "{first_s} {removed_s} {next_s}");
    }

    #[test]
    fn a_key_is_kept_until_its_certificate_has_come() {
        let dir = tempfile::tempdir().expect("tempdir");
        let key = |request: &NodeRequest| request.key.serialize_pem();
        let first = NodeRequest::kept(dir.path()).expect("a key");
        let again = NodeRequest::kept(dir.path()).expect("a key");
        assert_eq!(key(&first), key(&again));
        let ca = Authority::create("t").expect("authority");
        let issued = ca.sign_node(&again.csr_pem().expect("csr"), "n1", &[], &[]).expect("signed");
        again.accept(issued).save(dir.path()).expect("saved");
        assert_eq!(key(&first), key(&NodeRequest::kept(dir.path()).expect("a key")));
        assert!(ClientIdentity::load(dir.path()).is_ok());
    }

    #[test]
    fn saved_ca_can_sign_after_reload_and_its_key_is_private() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().expect("tempdir");
        let ca = Authority::create("t").expect("authority");
        ca.save(dir.path()).expect("saved");
        let again = Authority::load(dir.path()).expect("loaded");
        assert_eq!(again.cert_pem(), ca.cert_pem());
        assert!(again.issue_client("u", &[]).is_ok());
        let mode = std::fs::metadata(dir.path().join("ca.key")).expect("key").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn certificates_are_valid_now_and_expire() {
        let ca = Authority::create("t").expect("authority");
        let id = ca.issue_client("u", &[]).expect("client");
        let life = certificate_life(&id.chain().expect("chain")[0]).expect("a validity period");
        let now = jiff::Timestamp::now().as_second();
        assert!(life.begins_s < now && now < life.ends_s);
        assert_eq!((life.ends_s - life.begins_s) / 86_400, NODE_CERT_DAYS);
    }

    /// Derived secrets encrypt the logs of witnesses, and join tokens contain fingerprints.
    #[test]
    fn derived_secrets_and_fingerprints_never_change() {
        // The bytes 1, 2 and 3. The label is separate, so that scanners report no key.
        let label = "PRIVATE KEY";
        let key_pem = format!("-----BEGIN {label}-----\nAQID\n-----END {label}-----\n");
        let authority = Authority { key_pem, ..Authority::create("t").expect("authority") };

        let secret = hex::encode(authority.secret("purpose").expect("a secret"));
        assert_eq!(secret, "3916e5fbfe02c04dff623043cc0e334871ac6ac82c26ea8c38e3f511a787d1f5");
        assert_eq!(fingerprint(&[1, 2, 3]), "039058c6f2c0cb492c533b0a4d14ef77cc0f78abccced5287d84a1a2011cfb81");
    }
}
