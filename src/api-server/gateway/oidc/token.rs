//! Verifies JSON Web Tokens against an issuer's key set (RFC 7515, 7517 and 7518). Pure.
//!
//! The algorithm in the token's header must suit the key's type, and equal the key's `alg` if it has one. Claims are
//! untrusted until the signature is verified.
//!
//! This calls ring directly. The `jsonwebtoken` crate verifies only through a process-wide crypto provider, which a
//! library cannot select without overriding or breaking the choice of the program that embeds it.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{self, EcdsaVerificationAlgorithm, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::Deserialize;
use serde_json::Value;

/// The algorithms of Kubernetes, except ES512: ring does not implement P-521.
const ALGORITHMS: &str = "RS256, RS384, RS512, PS256, PS384, PS512, ES256 or ES384";

#[derive(Deserialize)]
struct Header {
    alg: String,
    /// The ID of the signing key.
    #[serde(default)]
    kid: String,
    /// Extensions that the recipient must understand. None is supported.
    crit: Option<Value>,
}

/// A parsed but unverified token.
pub struct Token<'a> {
    header: Header,
    signed: &'a str,
    signature: Vec<u8>,
    pub claims: Value,
}

impl<'a> Token<'a> {
    /// # Errors
    /// The text is not a JWT.
    pub fn read(text: &'a str) -> Result<Token<'a>, &'static str> {
        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part).map_err(|_| "a part of it is not base64url");
        let (signed, signature) = text.rsplit_once('.').ok_or("it has no signature")?;
        let (header, claims) = signed.split_once('.').ok_or("it does not have three parts")?;
        let header = serde_json::from_slice(&decode(header)?).map_err(|_| "its header cannot be read")?;
        let claims = serde_json::from_slice(&decode(claims)?).map_err(|_| "its claims cannot be read")?;
        Ok(Token { header, signed, signature: decode(signature)?, claims })
    }
}

/// A public key of an issuer.
enum Key {
    /// An empty `algorithm` allows every RSA algorithm.
    Rsa { algorithm: String, modulus: Vec<u8>, exponent: Vec<u8> },
    /// `point` is uncompressed.
    Ec { algorithm: &'static str, curve: &'static EcdsaVerificationAlgorithm, point: Vec<u8> },
}

impl Key {
    /// Parses a JWK; `None` if it is not a supported signing key.
    fn of(key: &Value) -> Option<Key> {
        let text = |name: &str| key[name].as_str().unwrap_or_default();
        let number = |name: &str| URL_SAFE_NO_PAD.decode(text(name).trim_end_matches('=')).ok();
        if !matches!(text("use"), "" | "sig") {
            return None;
        }
        let ec = |algorithm: &'static str, curve: &'static EcdsaVerificationAlgorithm, coordinate_bytes: usize| {
            let (x, y) = (number("x")?, number("y")?);
            let whole = x.len() == coordinate_bytes && y.len() == coordinate_bytes;
            whole.then(|| Key::Ec { algorithm, curve, point: [vec![4], x, y].concat() })
        };
        match (text("kty"), text("crv"), text("alg")) {
            ("RSA", _, algorithm) if algorithm.is_empty() || rsa_parameters(algorithm).is_some() => {
                // Some issuers add leading zeros.
                let plain = |bytes: Vec<u8>| bytes.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<u8>>();
                let (modulus, exponent) = (plain(number("n")?), plain(number("e")?));
                Some(Key::Rsa { algorithm: algorithm.to_owned(), modulus, exponent })
            }
            ("EC", "P-256", "" | "ES256") => ec("ES256", &signature::ECDSA_P256_SHA256_FIXED, 32),
            ("EC", "P-384", "" | "ES384") => ec("ES384", &signature::ECDSA_P384_SHA384_FIXED, 48),
            _ => None,
        }
    }

    fn allows(&self, wanted: &str) -> bool {
        match self {
            Key::Rsa { algorithm, .. } if algorithm.is_empty() => rsa_parameters(wanted).is_some(),
            Key::Rsa { algorithm, .. } => algorithm == wanted,
            Key::Ec { algorithm, .. } => *algorithm == wanted,
        }
    }

    fn verifies(&self, token: &Token<'_>) -> bool {
        let (signed, signature) = (token.signed.as_bytes(), token.signature.as_slice());
        match self {
            Key::Rsa { modulus, exponent, .. } => {
                let key = RsaPublicKeyComponents { n: modulus, e: exponent };
                rsa_parameters(&token.header.alg).is_some_and(|kind| key.verify(kind, signed, signature).is_ok())
            }
            Key::Ec { curve, point, .. } => UnparsedPublicKey::new(*curve, point).verify(signed, signature).is_ok(),
        }
    }
}

fn rsa_parameters(algorithm: &str) -> Option<&'static RsaParameters> {
    match algorithm {
        "RS256" => Some(&signature::RSA_PKCS1_2048_8192_SHA256),
        "RS384" => Some(&signature::RSA_PKCS1_2048_8192_SHA384),
        "RS512" => Some(&signature::RSA_PKCS1_2048_8192_SHA512),
        "PS256" => Some(&signature::RSA_PSS_2048_8192_SHA256),
        "PS384" => Some(&signature::RSA_PSS_2048_8192_SHA384),
        "PS512" => Some(&signature::RSA_PSS_2048_8192_SHA512),
        _ => None,
    }
}

/// The result of verifying a token against a key set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verification {
    Good,
    Bad,
    /// No key matches. A refreshed key set may have one.
    Unknown,
}

/// An issuer's published keys, with their IDs.
#[derive(Default)]
pub struct KeySet(Vec<(String, Key)>);

impl KeySet {
    /// # Errors
    /// The document contains no supported key.
    pub fn of(document: &Value) -> Result<KeySet, String> {
        let keys = document["keys"].as_array().into_iter().flatten();
        let named = |key: &Value| Some((key["kid"].as_str().unwrap_or_default().to_owned(), Key::of(key)?));
        let keys: Vec<(String, Key)> = keys.filter_map(named).collect();
        if keys.is_empty() { Err(format!("it has no keys for {ALGORITHMS}")) } else { Ok(KeySet(keys)) }
    }

    pub fn verify_token(&self, token: &Token<'_>) -> Verification {
        let Header { alg, kid, crit } = &token.header;
        if crit.is_some() {
            return Verification::Bad;
        }
        let mut meant = self.0.iter().filter(|(name, key)| (kid.is_empty() || name == kid) && key.allows(alg));
        let Some((_, first)) = meant.next() else { return Verification::Unknown };
        if first.verifies(token) || meant.any(|(_, key)| key.verifies(token)) {
            return Verification::Good;
        }
        // A token without a key ID may be signed by a new key.
        if kid.is_empty() { Verification::Unknown } else { Verification::Bad }
    }
}
