//! Signs the approved certificate signing requests of API clients.
//!
//! This module must never issue a certificate for a reserved name (`system:...`), because such names identify nodes and
//! administrators. Everything in a request other than its subject and key, such as alternative names, is ignored.

use std::time::Duration;

use phalanx_sys::errors::Cause;
use rcgen::{CertificateSigningRequestParams, KeyUsagePurpose};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;

use super::authority::{Authority, AuthorityError, IssuedCertificate};
use super::renewal::now_s;

/// The prefix of names that only the cluster itself assigns.
const RESERVED_PREFIX: &str = "system:";
/// The Kubernetes names of key usages. Every client certificate requires `client auth`.
const CLIENT_AUTH: &str = "client auth";
const DIGITAL_SIGNATURE: &str = "digital signature";
const KEY_ENCIPHERMENT: &str = "key encipherment";
/// How long before its issue a requested certificate becomes valid, as in Kubernetes.
const BACKDATE: Duration = Duration::from_secs(300);

impl Authority {
    /// Issues a client certificate with the request's public key, user and group, and the given Kubernetes key usages.
    /// The certificate is valid for at most `life_s` seconds, and never longer than other client certificates.
    ///
    /// # Errors
    /// The request is invalid, has no user, has more than one group, or uses a reserved name; or the usages are not
    /// valid for a client certificate.
    pub fn sign_client_for(
        &self,
        usages: &[impl AsRef<str>],
        csr_pem: &str,
        life_s: Option<u64>,
    ) -> Result<IssuedCertificate, AuthorityError> {
        let key_usages = key_usages(usages)?;
        // Parsing verifies the request's signature.
        let mut request = CertificateSigningRequestParams::from_pem(csr_pem).map_err(AuthorityError::Request)?;
        let (user, groups) = subject_of_request(csr_pem).map_err(AuthorityError::Sign)?;
        if user.is_empty() {
            return Err(AuthorityError::Sign("the request has no common name".into()));
        }
        let reserved = std::iter::once(&user).chain(&groups).find(|name| name.starts_with(RESERVED_PREFIX));
        if let Some(reserved) = reserved {
            return Err(AuthorityError::Sign(format!("the name {reserved:?} is reserved for the cluster").into()));
        }
        let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now_s(&self.clock).unsigned_abs());
        request.params = self.leaf(&user, &groups, &[], &[])?;
        request.params.key_usages = key_usages;
        request.params.not_before = now - BACKDATE;
        if let Some(life_s) = life_s {
            request.params.not_after = request.params.not_after.min(now + Duration::from_secs(life_s));
        }
        let cert = request.signed_by(&self.issuer).map_err(|error| AuthorityError::Sign(error.into()))?;
        Ok(IssuedCertificate { chain_pem: cert.pem() })
    }
}

/// Validates and converts key usages, with the rules and messages of the Kubernetes signer `kube-apiserver-client`.
fn key_usages(usages: &[impl AsRef<str>]) -> Result<Vec<KeyUsagePurpose>, AuthorityError> {
    let (mut allowed, mut is_client) = (Vec::new(), false);
    for usage in usages {
        match usage.as_ref() {
            CLIENT_AUTH => is_client = true,
            DIGITAL_SIGNATURE => allowed.push(KeyUsagePurpose::DigitalSignature),
            KEY_ENCIPHERMENT => allowed.push(KeyUsagePurpose::KeyEncipherment),
            other => return Err(AuthorityError::Usage(format!("invalid usage for client certificate: {other}"))),
        }
    }
    match is_client {
        true => Ok(allowed),
        false => Err(AuthorityError::Usage(format!("missing required usage for client certificate: {CLIENT_AUTH}"))),
    }
}

/// Returns the subject of a signing request: its common name, which may be empty, and its organizations.
///
/// # Errors
/// The request cannot be parsed.
pub fn subject_of_request(csr_pem: &str) -> Result<(String, Vec<String>), Cause> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(csr_pem.as_bytes())?;
    let (_, csr) = X509CertificationRequest::from_der(&pem.contents)?;
    let subject = &csr.certification_request_info.subject;
    let user = subject.iter_common_name().next().map_or(Ok(""), |name| name.as_str())?.to_owned();
    let groups = subject.iter_organization().map(|group| -> Result<String, Cause> { Ok(group.as_str()?.to_owned()) });
    Ok((user, groups.collect::<Result<_, _>>()?))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;
    use crate::{GivenCertificate, certificate_life, certificates};

    fn request(user: &str, group: &str) -> String {
        let mut params = CertificateParams::new(vec!["evil.example".to_owned()]).expect("params");
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, user);
        if !group.is_empty() {
            params.distinguished_name.push(DnType::OrganizationName, group);
        }
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("key");
        params.serialize_request(&key).and_then(|csr| csr.pem()).expect("csr")
    }

    #[test]
    fn client_gets_requested_identity_and_lifetime_but_no_system_identity() {
        let ca = Authority::create("t").expect("authority");
        let usages = [CLIENT_AUTH, DIGITAL_SIGNATURE];
        let issued = ca.sign_client_for(&usages, &request("eve", "devs"), Some(3_600)).expect("signed");
        let given = GivenCertificate::read(&issued.chain_pem, ca.cert_pem()).expect("issued by this CA");
        assert_eq!((given.user.as_str(), given.groups.as_slice()), ("eve", &["devs".to_owned()][..]));
        let leaf = &certificates(&issued.chain_pem).expect("a chain")[0];
        let left_s = certificate_life(leaf).expect("a validity period").ends_s - jiff::Timestamp::now().as_second();
        assert!((3_000..=3_600).contains(&left_s), "{left_s}");
        let life = certificate_life(leaf).expect("a validity period");
        assert_eq!(life.ends_s - life.begins_s, 3_900);
        let (_, leaf) = x509_parser::parse_x509_certificate(leaf).expect("a certificate");
        assert!(leaf.subject_alternative_name().expect("parsed").is_none(), "alternative names are ignored");
        for (user, group) in
            [("system:node:n1", "system:nodes"), ("eve", "system:masters"), ("system:admin", ""), ("", "")]
        {
            assert!(ca.sign_client_for(&usages, &request(user, group), None).is_err(), "{user} {group}");
        }
        assert!(ca.sign_client_for(&usages, "nonsense", None).is_err());
    }

    #[test]
    fn client_certificate_has_only_requested_usages_and_others_are_rejected() {
        let (ca, csr) = (Authority::create("t").expect("authority"), request("eve", ""));
        for (usages, signs, enciphers) in [
            (&["client auth"][..], false, false),
            (&["digital signature", "client auth"][..], true, false),
            (&["client auth", "key encipherment", "digital signature"][..], true, true),
        ] {
            let issued = ca.sign_client_for(usages, &csr, None).expect("signed");
            let chain = certificates(&issued.chain_pem).expect("a chain");
            let (_, leaf) = x509_parser::parse_x509_certificate(&chain[0]).expect("a certificate");
            let key = leaf.key_usage().expect("parsed").map(|usage| usage.value);
            let actual = key.map(|key| (key.digital_signature(), key.key_encipherment()));
            assert_eq!(actual, (signs || enciphers).then_some((signs, enciphers)), "{usages:?}");
            let extended = leaf.extended_key_usage().expect("parsed").expect("present").value;
            assert!(extended.client_auth && !extended.server_auth, "{usages:?}");
        }
        for (usages, why) in [
            (&["server auth"][..], "invalid usage for client certificate: server auth"),
            (&["client auth", "any"][..], "invalid usage for client certificate: any"),
            (&["digital signature"][..], "missing required usage for client certificate: client auth"),
        ] {
            let refused = ca.sign_client_for(usages, &csr, None).expect_err("invalid usages for a client");
            assert_eq!(refused.to_string(), why);
        }
    }
}
