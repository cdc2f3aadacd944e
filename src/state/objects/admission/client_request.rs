//! CertificateSubjectRestriction: restricts the subject of a requested client certificate.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use phalanx_api::{Kind, Object, Status, meta};
use phalanx_security::{ADMIN_GROUP, subject_of_request};

const SIGNER: &str = "kubernetes.io/kube-apiserver-client";

/// # Errors
/// 403 if the certificate would make its holder an administrator, because approvers often look only at a request's
/// name.
pub(super) fn admit(kind: &Kind, request: &Object) -> Result<(), Status> {
    let spec = &request["spec"];
    if spec["signerName"] != SIGNER {
        return Ok(());
    }
    let pem = spec["request"].as_str().and_then(|text| STANDARD.decode(text).ok()).unwrap_or_default();
    match subject_of_request(&String::from_utf8_lossy(&pem)) {
        Ok((_, groups)) if groups.iter().any(|group| group == ADMIN_GROUP) => {
            let why = format!("use of {SIGNER} signer with {ADMIN_GROUP} group is not allowed");
            Err(Status::forbidden(kind, meta::name(request), &why))
        }
        // A malformed request is reported by the signer.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::Cluster;

    /// Requests for the subjects `/O=devs/O=system:masters` and `/O=devs/CN=eve`.
    const MASTER: &str = "-----BEGIN CERTIFICATE REQUEST-----
MIGnMFsCAQAwKDENMAsGA1UECgwEZGV2czEXMBUGA1UECgwOc3lzdGVtOm1hc3Rl
cnMwKjAFBgMrZXADIQB2X0JyDUbdgnZx2QhM+wk+Aelc1x7siKWnOZ5to/1lIqAA
MAUGAytlcANBAKVSADbSl5dIL9vXTwfZfYp8GZ/mnMHCZHWRLVT4WTDQRWeY4c3C
Jltm4m2TUCrDtipf3SeWp5I/nPgkgBNgQA4=
-----END CERTIFICATE REQUEST-----
";
    const EVE: &str = "-----BEGIN CERTIFICATE REQUEST-----
MIGcMFACAQAwHTENMAsGA1UECgwEZGV2czEMMAoGA1UEAwwDZXZlMCowBQYDK2Vw
AyEAdl9Ccg1G3YJ2cdkITPsJPgHpXNce7IilpzmebaP9ZSKgADAFBgMrZXADQQAU
IZedctbblvaoWG9RGQWRau+IEGMR8VQkcXjATbNz5WbAiRR2inPYjlnjQ1mkHH+b
NnjJW/g1JtAXTGpVROwE
-----END CERTIFICATE REQUEST-----
";

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn requesting_an_admin_certificate_is_rejected() {
        let cluster = Cluster::start().await;
        let why = "certificatesigningrequests.certificates.k8s.io \"a\" is forbidden: use of kubernetes.io/kube-apiserver-client signer with system:masters group is not allowed";
        for (name, signer, pem, refused) in
            [("a", SIGNER, MASTER, Some(why)), ("b", SIGNER, EVE, None), ("c", "example.org/own", MASTER, None)]
        {
            let spec = json!({"signerName": signer, "request": STANDARD.encode(pem), "usages": ["client auth"]});
            let request = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
                "metadata": {"name": name}, "spec": spec});
            let told = cluster.create(request).await.err();
            assert_eq!(told.as_ref().map(|status| status.message.as_str()), refused, "{name}");
            assert!(told.is_none_or(|status| status.http_code() == 403));
        }
        cluster.end().await;
    }
}
