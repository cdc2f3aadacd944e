//! Verifies cosign image signatures. A small JSON payload names the digest, and a key signs the payload.
//!
//! ```text
//! up to version 2   "simple signing": the signature covers the payload itself
//! from version 3    a Sigstore bundle: an in-toto statement signed with its type (DSSE), or the signed manifest
//! ```
//! Does no I/O. Nothing in a payload is trusted before its signature is verified. Called by `policy`, on data that
//! `pull` fetches.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use oci_spec::image::Digest;
use ring::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P384_SHA256_ASN1, ECDSA_P384_SHA384_ASN1, ED25519, RSA_PKCS1_2048_8192_SHA256,
    UnparsedPublicKey, VerificationAlgorithm,
};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

use super::digest_of;

/// Object identifiers: id-ecPublicKey with its curves P-256 and P-384 (RFC 5480), rsaEncryption (RFC 8017), Ed25519 (RFC 8410).
const EC: &str = "1.2.840.10045.2.1";
const P256: &str = "1.2.840.10045.3.1.7";
const P384: &str = "1.3.132.0.34";
const RSA: &str = "1.2.840.113549.1.1.1";
const ED: &str = "1.3.101.112";
/// The required type of a simple signing payload.
const TYPE: &str = "cosign container image signature";
/// The payload type of a statement, and the predicate type that marks an image as signed. Other predicates describe how
/// it was built or what it contains.
const STATEMENT: &str = "application/vnd.in-toto+json";
pub(super) const SIGNED: &str = "https://sigstore.dev/cosign/sign/v1";

/// A trusted public key, with every algorithm that cosign uses for its key type.
#[derive(Clone, Debug)]
pub(super) struct PublicKey(Vec<UnparsedPublicKey<Vec<u8>>>);

/// A payload and its signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Signature {
    /// The payload, exactly as it was signed.
    pub text: String,
    /// In base64.
    pub signature: String,
    /// The payload type, if it is part of the signed message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
}

/// The verifiable content of a bundle.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Bundle {
    /// Signed statements, which name their own subjects.
    Statements(Vec<Signature>),
    /// A base64 signature over the exact bytes of the manifest that the bundle is attached to.
    OfSubject(String),
    /// Neither.
    Other,
}

/// The fields of a bundle that verification needs (Sigstore's `sigstore_bundle.proto`). One of them is set.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Written {
    dsse_envelope: Option<Envelope>,
    message_signature: Option<MessageSignature>,
}

/// The digest next to the signature is ignored, because it is only an untrusted hint.
#[derive(Deserialize)]
struct MessageSignature {
    signature: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Envelope {
    payload: String,
    payload_type: String,
    signatures: Vec<Signed>,
}

#[derive(Deserialize)]
struct Signed {
    sig: String,
}

/// in-toto's `Statement`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Statement {
    predicate_type: String,
    subject: Vec<Subject>,
}

#[derive(Deserialize)]
struct Subject {
    /// Digests by algorithm name.
    digest: BTreeMap<String, String>,
}

impl Bundle {
    pub(super) fn parse(bundle: &[u8]) -> Self {
        let envelope = match serde_json::from_slice(bundle) {
            Ok(Written { dsse_envelope: Some(envelope), .. }) => envelope,
            Ok(Written { message_signature: Some(message), .. }) => return Bundle::OfSubject(message.signature),
            _ => return Bundle::Other,
        };
        let text = BASE64_STANDARD.decode(envelope.payload.trim()).ok().and_then(|text| String::from_utf8(text).ok());
        let Some(text) = text else { return Bundle::Other };
        let of = |one: Signed| Signature {
            text: text.clone(),
            signature: one.sig,
            payload: Some(envelope.payload_type.clone()),
        };
        Bundle::Statements(envelope.signatures.into_iter().map(of).collect())
    }
}

impl Signature {
    /// Returns the signed message.
    fn message(&self) -> Vec<u8> {
        match &self.payload {
            None => self.text.as_bytes().to_vec(),
            // DSSE, protocol: "PAE".
            Some(kind) => format!("DSSEv1 {} {kind} {} {}", kind.len(), self.text.len(), self.text).into_bytes(),
        }
    }

    /// Whether the payload declares one of these digests as signed.
    fn means(&self, digests: &[&Digest]) -> bool {
        match self.payload.as_deref() {
            None => match serde_json::from_str(&self.text) {
                Ok(Text { critical, .. }) => {
                    critical.r#type == TYPE && digests.iter().any(|digest| critical.image.digest == digest.as_ref())
                }
                // The image's own manifest, or its index.
                Err(_) => digest_of(self.text.as_bytes()).is_ok_and(|own| digests.contains(&&own)),
            },
            Some(STATEMENT) => serde_json::from_str(&self.text).is_ok_and(|statement: Statement| {
                let is_meant = |subject: &Subject| {
                    let known = |digest: &&Digest| subject.digest.get(digest.algorithm().as_ref());
                    digests.iter().any(|digest| known(digest).is_some_and(|digits| digits == digest.digest()))
                };
                statement.predicate_type == SIGNED && statement.subject.iter().any(is_meant)
            }),
            Some(_) => false,
        }
    }
}

/// Unknown fields are rejected. Otherwise a signed manifest could double as a payload for another image.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Text {
    critical: Critical,
    #[serde(rename = "optional")]
    _optional: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Critical {
    image: Meant,
    r#type: String,
}

#[derive(Deserialize)]
struct Meant {
    #[serde(rename = "docker-manifest-digest")]
    digest: String,
}

impl PublicKey {
    /// Parses a PEM key, as `cosign generate-key-pair` writes it to `cosign.pub`.
    pub(super) fn parse(pem: &str) -> Result<Self, String> {
        let wrong = || "a key must be a PEM `PUBLIC KEY` of type ECDSA P-256 or P-384, RSA or Ed25519".to_owned();
        let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).map_err(|_| wrong())?;
        let (_, info) = SubjectPublicKeyInfo::from_der(&pem.contents).map_err(|_| wrong())?;
        let curve = info.algorithm.parameters.as_ref().and_then(|any| any.as_oid().ok()).map(|oid| oid.to_id_string());
        let algorithms: &[&'static dyn VerificationAlgorithm] =
            match (info.algorithm.algorithm.to_id_string().as_str(), curve.as_deref()) {
                (EC, Some(P256)) => &[&ECDSA_P256_SHA256_ASN1],
                // cosign uses SHA-384 since version 3.
                (EC, Some(P384)) => &[&ECDSA_P384_SHA256_ASN1, &ECDSA_P384_SHA384_ASN1],
                (RSA, _) => &[&RSA_PKCS1_2048_8192_SHA256],
                (ED, None) => &[&ED25519],
                _ => return Err(wrong()),
            };
        let key = info.subject_public_key.data.to_vec();
        Ok(Self(algorithms.iter().map(|algorithm| UnparsedPublicKey::new(*algorithm, key.clone())).collect()))
    }

    /// Whether this key has signed one of these digests.
    pub(super) fn has_signed(&self, signature: &Signature, digests: &[&Digest]) -> bool {
        let Ok(bytes) = BASE64_STANDARD.decode(signature.signature.trim()) else { return false };
        let message = signature.message();
        self.0.iter().any(|key| key.verify(&message, &bytes).is_ok()) && signature.means(digests)
    }
}

/// Key pairs and signatures for tests.
#[cfg(test)]
pub(super) mod signer {
    use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair};
    use serde_json::json;

    use super::*;

    pub(in super::super) enum Signer {
        P256(EcdsaKeyPair),
        Ed25519(Ed25519KeyPair),
    }

    impl Signer {
        pub(in super::super) fn p256() -> Self {
            let random = ring::rand::SystemRandom::new();
            let key = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &random).expect("random");
            Self::P256(EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, key.as_ref(), &random).expect("a key"))
        }

        pub(in super::super) fn ed25519() -> Self {
            let key = Ed25519KeyPair::generate_pkcs8(&ring::rand::SystemRandom::new()).expect("random");
            Self::Ed25519(Ed25519KeyPair::from_pkcs8(key.as_ref()).expect("a key"))
        }

        /// Returns the public key as cosign writes it. The DER prefix is the same for all keys of a type.
        pub(in super::super) fn pem(&self) -> String {
            let (begin, key): (&[u8], &[u8]) = match self {
                Self::P256(key) => (
                    &[
                        0x30, 0x59, 0x30, 0x13, 6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1, 6, 8, 0x2a, 0x86, 0x48, 0xce,
                        0x3d, 3, 1, 7, 3, 0x42, 0,
                    ],
                    key.public_key().as_ref(),
                ),
                Self::Ed25519(key) => {
                    (&[0x30, 0x2a, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 0x21, 0], key.public_key().as_ref())
                }
            };
            let text = BASE64_STANDARD.encode([begin, key].concat());
            format!(
                "-----BEGIN PUBLIC KEY-----\n{}\n{}\n-----END PUBLIC KEY-----\n",
                &text[..64.min(text.len())],
                &text[64.min(text.len())..]
            )
        }

        pub(in super::super) fn sign(&self, digest: &str) -> Signature {
            let text = format!(
                r#"{{"critical":{{"identity":{{"docker-reference":"r.example/web"}},"image":{{"docker-manifest-digest":"{digest}"}},"type":"{TYPE}"}},"optional":null}}"#
            );
            self.sign_text(text)
        }

        pub(in super::super) fn sign_text(&self, text: String) -> Signature {
            let signature = self.sign_bytes(text.as_bytes());
            Signature { text, signature, payload: None }
        }

        fn sign_bytes(&self, bytes: &[u8]) -> String {
            match self {
                Self::P256(key) => {
                    BASE64_STANDARD.encode(key.sign(&ring::rand::SystemRandom::new(), bytes).expect("random"))
                }
                Self::Ed25519(key) => BASE64_STANDARD.encode(key.sign(bytes)),
            }
        }

        /// A bundle as cosign 3 writes it, about an image.
        pub(in super::super) fn bundle(&self, digest: &Digest, predicate: &str) -> String {
            let text = json!({"_type": "https://in-toto.io/Statement/v1", "predicateType": predicate, "predicate": {},
                "subject": [{"digest": {"sha256": digest.digest()}}]})
            .to_string();
            let signed = format!("DSSEv1 28 application/vnd.in-toto+json {} {text}", text.len());
            let sig = self.sign_bytes(signed.as_bytes());
            json!({"mediaType": "application/vnd.dev.sigstore.bundle.v0.3+json",
                "verificationMaterial": {"publicKey": {"hint": "abc"}, "tlogEntries": []},
                "dsseEnvelope": {"payload": BASE64_STANDARD.encode(text), "payloadType": "application/vnd.in-toto+json",
                    "signatures": [{"sig": sig}]}})
            .to_string()
        }

        /// A bundle that signs the manifest to which it is attached.
        pub(in super::super) fn bundle_of_subject(&self, subject: &[u8]) -> String {
            let digest = BASE64_STANDARD.encode(ring::digest::digest(&ring::digest::SHA256, subject));
            json!({"mediaType": "application/vnd.dev.sigstore.bundle.v0.3+json",
                "verificationMaterial": {"publicKey": {"hint": "abc"}, "tlogEntries": []},
                "messageSignature": {"messageDigest": {"algorithm": "SHA2_256", "digest": digest},
                    "signature": self.sign_bytes(subject)}})
            .to_string()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::signer::Signer;
    use super::*;
    use crate::digest_of;

    #[test]
    fn signature_verifies_only_for_its_digest_and_key() {
        let (ours, other) = (digest_of(b"ours").expect("SHA-256"), digest_of(b"other").expect("SHA-256"));
        for (signer, untrusted) in [(Signer::p256(), Signer::ed25519()), (Signer::ed25519(), Signer::p256())] {
            let key = PublicKey::parse(&signer.pem()).expect("a key");
            let signature = signer.sign(ours.as_ref());
            assert!(key.has_signed(&signature, &[&other, &ours]));
            assert!(!key.has_signed(&signature, &[&other]));
            assert!(!key.has_signed(&untrusted.sign(ours.as_ref()), &[&ours]));
            let forged = Signature { text: signature.text.replace(ours.digest(), other.digest()), ..signature.clone() };
            assert!(!key.has_signed(&forged, &[&other]));
            assert!(!key.has_signed(&Signature { signature: "?".into(), ..signature.clone() }, &[&ours]));
            // Signed by the right key, but for another purpose.
            let text = signature.text.replace(TYPE, "atomic container signature");
            assert!(!key.has_signed(&signer.sign_text(text), &[&ours]));
        }
    }

    #[test]
    fn bundle_verifies_only_for_its_digest_and_key_and_signature_type() {
        let (ours, other) = (digest_of(b"ours").expect("SHA-256"), digest_of(b"other").expect("SHA-256"));
        let one = |bundle: String| match Bundle::parse(bundle.as_bytes()) {
            Bundle::Statements(mut signatures) => signatures.remove(0),
            other => panic!("{other:?}"),
        };
        for (signer, untrusted) in [(Signer::p256(), Signer::ed25519()), (Signer::ed25519(), Signer::p256())] {
            let key = PublicKey::parse(&signer.pem()).expect("a key");
            let signature = one(signer.bundle(&ours, SIGNED));
            assert!(key.has_signed(&signature, &[&other, &ours]));
            assert!(!key.has_signed(&signature, &[&other]));
            assert!(!key.has_signed(&one(untrusted.bundle(&ours, SIGNED)), &[&ours]));
            // A provenance attestation by the same key is not a signature.
            assert!(!key.has_signed(&one(signer.bundle(&ours, "https://slsa.dev/provenance/v1")), &[&ours]));
            let forged = Signature { text: signature.text.replace(ours.digest(), other.digest()), ..signature.clone() };
            assert!(!key.has_signed(&forged, &[&other]));
            // A statement is not a valid simple signing payload.
            assert!(!key.has_signed(&Signature { payload: None, ..signature.clone() }, &[&ours]));
            // It survives serialization, and records from before bundles still parse.
            let kept = serde_json::to_string(&signature).expect("JSON");
            assert_eq!(serde_json::from_str::<Signature>(&kept).ok(), Some(signature));
            let older = r#"{"text": "t", "signature": "s"}"#;
            assert!(serde_json::from_str::<Signature>(older).is_ok_and(|older| older.payload.is_none()));
        }
        for none in [
            "",
            "{}",
            r#"{"messageSignature": {}}"#,
            r#"{"messageSignature": null, "dsseEnvelope": null}"#,
            r#"{"dsseEnvelope": {"payload": "?", "payloadType": "", "signatures": []}}"#,
        ] {
            assert_eq!(Bundle::parse(none.as_bytes()), Bundle::Other);
        }
    }

    #[test]
    fn bundle_may_sign_the_manifest_but_covers_no_other_image() {
        let other = digest_of(b"other").expect("SHA-256");
        // A manifest that also looks like a simple signing payload for another image.
        let text = Signer::p256().sign(other.as_ref()).text.replacen('{', r#"{"schemaVersion": 2, "layers": [], "#, 1);
        let ours = digest_of(text.as_bytes()).expect("SHA-256");
        for signer in [Signer::p256(), Signer::ed25519()] {
            let key = PublicKey::parse(&signer.pem()).expect("a key");
            let Bundle::OfSubject(signature) = Bundle::parse(signer.bundle_of_subject(text.as_bytes()).as_bytes())
            else {
                panic!("no signature of the subject");
            };
            let signature = Signature { text: text.clone(), signature, payload: None };
            assert!(key.has_signed(&signature, &[&other, &ours]));
            assert!(!key.has_signed(&signature, &[&other]));
            assert!(!PublicKey::parse(&Signer::p256().pem()).expect("a key").has_signed(&signature, &[&ours]));
            assert!(!key.has_signed(&Signature { text: text.replace("2", "3"), ..signature }, &[&ours]));
        }
    }

    /// Made with OpenSSL: `openssl dgst -sha256 -sign`.
    #[test]
    fn rsa_keys_are_supported() {
        let key = "-----BEGIN PUBLIC KEY-----
MIIBIjANBgkqhkiG9w0BAQEFAAOCAQ8AMIIBCgKCAQEArupGARZGYoIB93CVBKT8
x6MJDkTmjhdjjUTDzLJ4fjUKlfFy6GiT55FArP0eAgC0rFjJZtTGLt2GIn0c/ICD
VU2xHmkMf0z07l5N3i0taqyFM1GIQFVU6XUGpwhXu/EOzu2Orz80xOu1nCOyDPt1
11CXGe/LhH4oW4JPHv94RUB/7cJfkOUdTrA5nv3e1RXhPKxT5QYWb2eY08NJruXa
8FmK6verdLQQbGOqp8gmLF29qSueksyeFmmmgm0ak5OLvduVd/rTzO7ARNq2KT0/
36f5lbk4pI15hePfq0NIfczyPQISoc3y/Mnt6CW70jR0YDvHvCD80NEyM12fJB/L
lwIDAQAB
-----END PUBLIC KEY-----
";
        let signature = "PaBj97U/RQkFVmz40o2/CarQfOcAqVrt6izSk7PnekQx4jnu3RDrnBsdhaJEPNW5fcnEcpiVv0H+gLq33qq5ICr/Tp61G+lW\
            Hnzjs+ogTxzlR4fGsF7K4eR51O8puNtcKYuS/+UP4osn5swRiHnCBOwSTd5Vxb8TQOdAYKzoDNKjljfLmzipil5F3KNkJ5QPrE+W3LYM4uM9mDC0zuCa\
            52fkh0BesAC+U6ETvY83XBDKtAznxK5XsVkSd+5nrw0kySE2/Uvx3eJ5Pt4+01o09iFYMmEAUBI1SlCtZLg6h5XM1JDwQQwOSA7HpFP7CQe++Y8sVFOO\
            Wq+IrMpkb82xpw==";
        let (ours, other) = (digest_of(b"ours").expect("SHA-256"), digest_of(b"other").expect("SHA-256"));
        let signature = Signature { signature: signature.into(), ..Signer::p256().sign(ours.as_ref()) };
        let key = PublicKey::parse(key).expect("a key");
        assert!(key.has_signed(&signature, &[&ours]) && !key.has_signed(&signature, &[&other]));
    }

    #[test]
    fn p384_keys_are_supported() {
        use ring::signature::{ECDSA_P384_SHA384_ASN1_SIGNING, EcdsaKeyPair, KeyPair};
        let random = ring::rand::SystemRandom::new();
        let pair = EcdsaKeyPair::generate_pkcs8(&ECDSA_P384_SHA384_ASN1_SIGNING, &random).expect("random");
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P384_SHA384_ASN1_SIGNING, pair.as_ref(), &random).expect("a key");
        // The DER prefix is the same for all keys of a type.
        let begin = [
            0x30, 0x76, 0x30, 0x10, 6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1, 6, 5, 0x2b, 0x81, 4, 0, 0x22, 3, 0x62, 0,
        ];
        let pem = BASE64_STANDARD.encode([&begin, pair.public_key().as_ref()].concat());
        let key =
            PublicKey::parse(&format!("-----BEGIN PUBLIC KEY-----\n{pem}\n-----END PUBLIC KEY-----\n")).expect("a key");
        let ours = digest_of(b"ours").expect("SHA-256");
        let signed = Signer::p256().sign(ours.as_ref());
        assert!(!key.has_signed(&signed, &[&ours]));
        let signature = BASE64_STANDARD.encode(pair.sign(&random, signed.text.as_bytes()).expect("random"));
        assert!(key.has_signed(&Signature { signature, ..signed }, &[&ours]));
    }

    #[test]
    fn invalid_key_error_describes_the_expected_format() {
        let pem = Signer::p256().pem();
        let cut = pem.replacen("MFk", "MFo", 1);
        for wrong in ["", "ssh-ed25519 AAAA", &cut, "-----BEGIN PUBLIC KEY-----\nAAAA\n-----END PUBLIC KEY-----\n"] {
            assert!(PublicKey::parse(wrong).is_err_and(|why| why.contains("RSA or Ed25519")), "{wrong}");
        }
    }
}
