//! Verifies RS256 and ES256 JSON Web Tokens against an issuer's key set (RFC 7515, 7517 and 7518). Pure.
//!
//! The key determines the algorithm, and the token's header must match it. Claims are untrusted until the signature is
//! verified.
//!
//! This calls ring directly. The `jsonwebtoken` crate verifies only through a process-wide crypto provider, which a
//! library cannot select without overriding or breaking the choice of the program that embeds it.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{ECDSA_P256_SHA256_FIXED, RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::Deserialize;
use serde_json::Value;

/// Bytes of one coordinate of a point on P-256.
const COORDINATE_BYTES: usize = 32;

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
    Rsa {
        modulus: Vec<u8>,
        exponent: Vec<u8>,
    },
    /// An uncompressed point of P-256.
    Ec(Vec<u8>),
}

impl Key {
    /// Parses a JWK; `None` if it is not a supported signing key.
    fn of(key: &Value) -> Option<Key> {
        let text = |name: &str| key[name].as_str().unwrap_or_default();
        let number = |name: &str| URL_SAFE_NO_PAD.decode(text(name).trim_end_matches('=')).ok();
        if !matches!(text("use"), "" | "sig") {
            return None;
        }
        match (text("kty"), text("alg")) {
            ("RSA", "" | "RS256") => {
                // Some issuers add leading zeros.
                let plain = |bytes: Vec<u8>| bytes.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<u8>>();
                Some(Key::Rsa { modulus: plain(number("n")?), exponent: plain(number("e")?) })
            }
            ("EC", "" | "ES256") if text("crv") == "P-256" => {
                let (x, y) = (number("x")?, number("y")?);
                let whole = x.len() == COORDINATE_BYTES && y.len() == COORDINATE_BYTES;
                whole.then(|| Key::Ec([vec![4], x, y].concat()))
            }
            _ => None,
        }
    }

    fn algorithm(&self) -> &'static str {
        match self {
            Key::Rsa { .. } => "RS256",
            Key::Ec(_) => "ES256",
        }
    }

    fn verifies(&self, token: &Token<'_>) -> bool {
        let (signed, signature) = (token.signed.as_bytes(), token.signature.as_slice());
        match self {
            Key::Rsa { modulus, exponent } => {
                let key = RsaPublicKeyComponents { n: modulus, e: exponent };
                key.verify(&RSA_PKCS1_2048_8192_SHA256, signed, signature).is_ok()
            }
            Key::Ec(point) => UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point).verify(signed, signature).is_ok(),
        }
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
        if keys.is_empty() { Err("it has no keys for RS256 or ES256".to_owned()) } else { Ok(KeySet(keys)) }
    }

    pub fn verify_token(&self, token: &Token<'_>) -> Verification {
        let Header { alg, kid, crit } = &token.header;
        if crit.is_some() {
            return Verification::Bad;
        }
        let mut meant = self.0.iter().filter(|(name, key)| (kid.is_empty() || name == kid) && key.algorithm() == alg);
        let Some((_, first)) = meant.next() else { return Verification::Unknown };
        if first.verifies(token) || meant.any(|(_, key)| key.verifies(token)) {
            return Verification::Good;
        }
        // A token without a key ID may be signed by a new key.
        if kid.is_empty() { Verification::Unknown } else { Verification::Bad }
    }
}
