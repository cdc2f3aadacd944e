//! Reads a certificate that this cluster issued, even an expired one. A node presents it to request a renewal.
//!
//! Must never accept a certificate that no root of the cluster signed, nor treat having a certificate as proof of
//! having its key. Called by `membership` and `kubeconfig`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use phalanx_sys::errors::Cause;
use rcgen::{CertificateSigningRequestParams, PublicKeyData};
use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::{CertificateDer, UnixTime};
use x509_parser::extensions::GeneralName;

use super::authority::{
    Authority, AuthorityError, IssuedCertificate, NODES, WITNESSES, beginning_after, certificate_life, certificates,
    fingerprint, last_beginning_s,
};
use super::renewal::{Life, now_s};

/// A certificate that one of the cluster's roots has signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GivenCertificate {
    /// Its common name.
    pub user: String,
    /// Its organizations.
    pub groups: Vec<String>,
    /// Its validity period.
    pub life: Life,
    /// The SHA-256 of the root that signed it, hexadecimal.
    pub root_sha256: String,
    dns: Vec<String>,
    ips: Vec<IpAddr>,
    key: Vec<u8>,
}

impl GivenCertificate {
    /// Parses a chain, leaf first, and verifies it against the roots as of a time when it was valid.
    ///
    /// # Errors
    /// The chain cannot be parsed or verified.
    pub fn read(chain_pem: &str, roots_pem: &str) -> Result<Self, AuthorityError> {
        let chain = certificates(chain_pem)?;
        let (leaf, rest) = chain.split_first().ok_or_else(|| AuthorityError::Foreign("the chain is empty".into()))?;
        let life = certificate_life(leaf)?;
        let trusted = certificates(roots_pem)?;
        verify(leaf, rest, &trusted, life).map_err(AuthorityError::Foreign)?;
        let signed = |root: &&CertificateDer<'static>| verify(leaf, rest, std::slice::from_ref(*root), life).is_ok();
        let root_sha256 = trusted.iter().find(signed).map(|root| fingerprint(root)).unwrap_or_default();
        let (_, cert) = x509_parser::parse_x509_certificate(leaf).map_err(|e| AuthorityError::Foreign(e.into()))?;
        let subject = cert.subject();
        let (mut dns, mut ips) = (Vec::new(), Vec::new());
        if let Ok(Some(names)) = cert.subject_alternative_name() {
            for name in &names.value.general_names {
                match name {
                    GeneralName::DNSName(name) => dns.push((*name).to_owned()),
                    GeneralName::IPAddress(bytes) => ips.extend(address(bytes)),
                    _ => {}
                }
            }
        }
        Ok(Self {
            user: subject
                .iter_common_name()
                .filter_map(|n| n.as_str().ok())
                .map(str::to_owned)
                .next()
                .unwrap_or_default(),
            groups: subject.iter_organization().filter_map(|o| o.as_str().ok()).map(str::to_owned).collect(),
            life,
            root_sha256,
            dns,
            ips,
            key: cert.public_key().subject_public_key.data.to_vec(),
        })
    }

    /// The member's name, if this is the certificate of a node or a witness.
    pub fn node(&self) -> Option<&str> {
        self.group().and_then(|_| self.user.strip_prefix("system:node:"))
    }

    fn group(&self) -> Option<&'static str> {
        [NODES, WITNESSES].into_iter().find(|known| self.groups.iter().any(|group| group == known))
    }

    /// Whether the signing request was signed with this certificate's key.
    pub fn is_asked_by_its_holder(&self, csr_pem: &str) -> bool {
        // Parsing verifies the request's signature.
        CertificateSigningRequestParams::from_pem(csr_pem).is_ok_and(|csr| csr.public_key.der_bytes() == self.key)
    }

    /// Issues the node's next certificate for the key in a signing request, with exactly the same names and addresses.
    /// It starts and expires no earlier than this one, unless this one was signed by a clock that was ahead.
    ///
    /// # Errors
    /// The certificate does not belong to `node`, the request is invalid, or the CA is not valid yet by its clock.
    pub fn renew(&self, authority: &Authority, node: &str, csr_pem: &str) -> Result<IssuedCertificate, AuthorityError> {
        if now_s(&authority.clock) < authority.life().begins_s {
            let why = "the CA certificate is not valid yet by this machine's clock; set the clock";
            return Err(AuthorityError::Sign(why.into()));
        }
        self.renew_at(authority, node, csr_pem, &[])
    }

    /// Like [`renew`](Self::renew), with additional addresses for a node that has moved. If the clock is behind, the
    /// certificate becomes valid once the clock is corrected.
    ///
    /// # Errors
    /// The certificate does not belong to `node`, or the request is invalid.
    pub fn renew_at(
        &self,
        authority: &Authority,
        node: &str,
        csr_pem: &str,
        more: &[IpAddr],
    ) -> Result<IssuedCertificate, AuthorityError> {
        let Some(group) = self.group().filter(|_| self.node() == Some(node)) else {
            return Err(AuthorityError::OfAnother { user: self.user.clone(), node: node.to_owned() });
        };
        let (ips, now_s) = ([&self.ips, more].concat(), now_s(&authority.clock));
        let least = match self.life.is_ahead(authority.life(), now_s) {
            true => beginning_after(last_beginning_s(now_s)),
            // With a clock that is behind, it would expire before it starts.
            false => self.life,
        };
        authority.sign_member(group, least, csr_pem, node, &self.dns, &ips)
    }

    /// Its subject alternative names: DNS names and addresses.
    pub fn names(&self) -> Vec<String> {
        self.dns.iter().cloned().chain(self.ips.iter().map(IpAddr::to_string)).collect()
    }

    /// Replaces the subject alternative names, for a [renewal](Self::renew_at).
    #[must_use]
    pub fn with_names(mut self, names: &[String]) -> Self {
        self.ips = names.iter().filter_map(|name| name.parse().ok()).collect();
        self.dns = names.iter().filter(|name| name.parse::<IpAddr>().is_err()).cloned().collect();
        self
    }

    /// Whether the certificate is valid for this address.
    pub fn is_for(&self, address: IpAddr) -> bool {
        self.ips.contains(&address)
    }
}

/// The SHA-256 of a signing request's public key, hexadecimal. It identifies a machine that retries a request.
///
/// # Errors
/// The request cannot be parsed, or its signature is invalid.
pub fn key_of_request(csr_pem: &str) -> Result<String, AuthorityError> {
    let csr = CertificateSigningRequestParams::from_pem(csr_pem).map_err(AuthorityError::Request)?;
    Ok(fingerprint(csr.public_key.der_bytes()))
}

fn verify(
    leaf: &CertificateDer<'_>,
    rest: &[CertificateDer<'_>],
    trusted: &[CertificateDer<'static>],
    life: Life,
) -> Result<(), Cause> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted.iter().cloned());
    let provider = Arc::new(phalanx_sys::tls::provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
    let then = UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(life.ends_s).unwrap_or_default()));
    verifier.verify_client_cert(leaf, rest, then)?;
    Ok(())
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        16 => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rustls::time_provider::TimeProvider;

    use super::*;
    use crate::NodeRequest;

    /// A clock that was never set.
    #[derive(Debug)]
    struct Unset;

    impl TimeProvider for Unset {
        fn current_time(&self) -> Option<UnixTime> {
            Some(UnixTime::since_unix_epoch(Duration::ZERO))
        }
    }

    fn node(ca: &Authority, name: &str) -> (NodeRequest, String) {
        let request = NodeRequest::generate().expect("key");
        let csr = request.csr_pem().expect("csr");
        let ips = ["10.0.0.7".parse().expect("ip"), "::1".parse().expect("ip")];
        let issued = ca.sign_node(&csr, name, &[format!("{name}.node.t.phalanx")], &ips).expect("signed");
        (request, issued.chain_pem)
    }

    #[test]
    fn renewed_certificate_keeps_names_and_is_only_for_its_node() {
        let ca = Authority::create("t").expect("ca");
        let (_, chain) = node(&ca, "w1");
        let given = GivenCertificate::read(&chain, ca.cert_pem()).expect("ours");
        let csr = NodeRequest::generate().and_then(|request| request.csr_pem()).expect("csr");
        let next = given.renew(&ca, "w1", &csr).expect("renewed");
        let next = GivenCertificate::read(&next.chain_pem, ca.cert_pem()).expect("ours");
        assert_eq!((&next.dns, &next.ips, next.node()), (&given.dns, &given.ips, Some("w1")));
        assert_eq!((next.dns.len(), next.ips.len()), (1, 2));
        assert!(next.key != given.key);
        let moved: IpAddr = "10.0.0.8".parse().expect("ip");
        let there = given.renew_at(&ca, "w1", &csr, &[moved]).expect("renewed");
        let there = GivenCertificate::read(&there.chain_pem, ca.cert_pem()).expect("ours");
        assert!(there.is_for(moved) && there.ips.len() == 3 && !given.is_for(moved));
        let error = given.renew(&ca, "w2", &csr).expect_err("another's").to_string();
        assert_eq!(error, "the certificate belongs to system:node:w1, not to node w2");
        let admin = ca.issue_client("kubernetes-admin", &["system:masters".into()]).expect("client");
        let admin = GivenCertificate::read(&admin.chain_pem, ca.cert_pem()).expect("ours");
        assert!(admin.renew(&ca, "kubernetes-admin", &csr).is_err(), "not a node");
    }

    #[test]
    fn server_moved_with_clock_behind_gets_certificate_that_is_valid_later() {
        let ca = Authority::create("t").expect("ca").by_clock(Arc::new(Unset));
        let (_, chain) = node(&Authority::from_pem(ca.cert_pem(), ca.key_pem()).expect("ca"), "n1");
        let given = GivenCertificate::read(&chain, ca.cert_pem()).expect("ours");
        let csr = NodeRequest::generate().and_then(|request| request.csr_pem()).expect("csr");
        let moved: IpAddr = "10.0.0.8".parse().expect("ip");
        let there = given.renew_at(&ca, "n1", &csr, &[moved]).expect("signed");
        let there = GivenCertificate::read(&there.chain_pem, ca.cert_pem()).expect("another can follow it");
        assert!(there.is_for(moved) && there.life == given.life);
        let refused = given.renew(&ca, "n1", &csr).expect_err("nobody here would take it").to_string();
        assert!(refused.ends_with("set the clock"), "{refused}");
    }

    #[test]
    fn witness_never_gets_the_nodes_group() {
        let ca = Authority::create("t").expect("ca");
        let csr = NodeRequest::generate().and_then(|request| request.csr_pem()).expect("csr");
        let first = ca.sign_witness_after(0, &csr, "w", &["w.node.t.phalanx".into()]).expect("signed");
        let given = GivenCertificate::read(&first.chain_pem, ca.cert_pem()).expect("ours");
        let next = given.renew(&ca, "w", &csr).expect("renewed");
        for given in [given, GivenCertificate::read(&next.chain_pem, ca.cert_pem()).expect("ours")] {
            assert_eq!(given.node(), Some("w"));
            assert_eq!(given.groups, ["phalanx:witnesses"]);
        }
    }

    #[test]
    fn certificate_of_another_cluster_with_same_name_is_rejected() {
        let (ours, theirs) = (Authority::create("t").expect("ca"), Authority::create("t").expect("ca"));
        let (_, chain) = node(&theirs, "w1");
        let error = GivenCertificate::read(&chain, ours.cert_pem()).expect_err("foreign").to_string();
        assert!(error.starts_with("the certificate was not issued by this cluster: "), "{error}");
        let both = format!("{}{}", ours.cert_pem(), theirs.cert_pem());
        let given = GivenCertificate::read(&chain, &both).expect("one of two roots");
        assert_eq!(given.root_sha256, fingerprint(&theirs.certificate().expect("a root")));
        assert!(GivenCertificate::read("", ours.cert_pem()).is_err());
    }

    #[test]
    fn certificate_without_its_key_does_not_authenticate() {
        let ca = Authority::create("t").expect("ca");
        let (request, chain) = node(&ca, "w1");
        let given = GivenCertificate::read(&chain, ca.cert_pem()).expect("ours");
        assert!(given.is_asked_by_its_holder(&request.csr_pem().expect("csr")));
        let other = NodeRequest::generate().and_then(|request| request.csr_pem()).expect("csr");
        assert!(!given.is_asked_by_its_holder(&other) && !given.is_asked_by_its_holder("nonsense"));
    }
}
