//! Service account tokens: JWTs that identify pods, signed with a key that all servers share.
//!
//! The claims are those of Kubernetes, so that clients and other systems can read them. This module never checks
//! whether an account or a pod still exists; the caller must. Key rotation is in `account_keys`. Called by `objects`.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use phalanx_sys::errors::Cause;
use rcgen::{KeyPair, PublicKeyData};
use ring::digest::{SHA256, digest};
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _, UnparsedPublicKey,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::account_keys::EARLIER_KEYS_MAX;
use super::keys;

/// The issuer of tokens, and their default audience: the cluster's own API.
pub const ISSUER: &str = "https://kubernetes.default.svc";
/// The issuer of tokens that are stored in Secrets.
const SECRET_ISSUER: &str = "kubernetes/serviceaccount";
/// The only supported algorithm (RFC 7518).
const ALGORITHM: &str = "ES256";
/// The length of one coordinate of a P-256 point.
const COORDINATE_BYTES: usize = 32;
/// Tolerated clock skew between servers, in seconds. The same as in kube-apiserver.
const LEEWAY_S: i64 = 60;

/// The claims of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenClaims {
    /// The audiences that the token is valid for.
    pub aud: Vec<String>,
    /// The expiration time. All times in the claims are in seconds since the Unix epoch.
    pub exp: i64,
    /// The time at which the token was issued.
    pub iat: i64,
    /// The issuer, which must be [`ISSUER`].
    pub iss: String,
    /// The token's unique ID.
    pub jti: String,
    #[serde(rename = "kubernetes.io")]
    pub about: TokenSubject,
    /// The time before which the token is not valid.
    pub nbf: i64,
    /// `system:serviceaccount:NAMESPACE:NAME`.
    pub sub: String,
}

/// The token's service account, and the objects that the token is bound to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSubject {
    pub namespace: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NamedUid>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<NamedUid>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<NamedUid>,
    pub serviceaccount: NamedUid,
}

/// The claims of a token that is stored in a Secret. It is valid as long as the Secret and the account exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretClaims {
    iss: String,
    /// `system:serviceaccount:NAMESPACE:NAME`.
    sub: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    pub namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    pub secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    pub account: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    pub account_uid: String,
}

impl SecretClaims {
    pub fn new(namespace: &str, secret: &str, account: &NamedUid) -> SecretClaims {
        SecretClaims {
            iss: SECRET_ISSUER.to_owned(),
            sub: format!("system:serviceaccount:{namespace}:{}", account.name),
            namespace: namespace.to_owned(),
            secret: secret.to_owned(),
            account: account.name.clone(),
            account_uid: account.uid.clone(),
        }
    }
}

/// An object's name and UID.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NamedUid {
    pub name: String,
    pub uid: String,
}

/// Why a token cannot be issued or is rejected.
#[derive(Debug, thiserror::Error)]
pub enum AccountTokenError {
    #[error("the key for service account tokens is damaged: {0}")]
    Key(#[source] Cause),
    #[error("cannot sign a token: {0}")]
    Sign(#[source] Cause),
    #[error("the token is not valid: {0}")]
    Invalid(#[source] Cause),
    #[error(
        "{} earlier token keys are still trusted; wait until one expires, or revoke all of them with --now",
        EARLIER_KEYS_MAX
    )]
    TooMany,
}

/// The JOSE header.
#[derive(Serialize, Deserialize)]
struct Header {
    #[serde(default)]
    typ: String,
    alg: String,
    /// The ID of the signing key.
    #[serde(default)]
    kid: String,
}

/// Signs and verifies tokens: compact JSON Web Signatures with ECDSA P-256 and SHA-256 (RFC 7515 and RFC 7518, section
/// 3.4).
pub struct AccountKey {
    signing: EcdsaKeyPair,
    public: PublicKey,
    /// The encoded JOSE header. Every token that this key signs starts with it.
    header: String,
}

/// The public key that verifies tokens.
pub(super) struct PublicKey {
    /// The key ID (`kid`).
    pub id: String,
    verifier: UnparsedPublicKey<Vec<u8>>,
}

impl AccountKey {
    /// Generates an ECDSA P-256 private key and returns it as PEM.
    ///
    /// # Errors
    /// The system's random number generator fails.
    pub fn generate_pem() -> Result<String, AccountTokenError> {
        keys::generate().map(|key| key.serialize_pem()).map_err(|e| AccountTokenError::Key(e.into()))
    }

    /// Returns whether the text is an intact P-384 key. Version 0.1.0 generates one if it is built with rcgen 0.14.12,
    /// and can sign no token with it.
    pub fn is_p384(pem: &str) -> bool {
        KeyPair::from_pem(pem).is_ok_and(|key| key.is_compatible(&rcgen::PKCS_ECDSA_P384_SHA384))
    }

    /// Parses a private key.
    ///
    /// # Errors
    /// The text is not an ECDSA P-256 private key.
    pub fn from_pem(pem: &str) -> Result<AccountKey, AccountTokenError> {
        let pair = KeyPair::from_pem(pem).map_err(|e| AccountTokenError::Key(e.into()))?;
        let (algorithm, der) = (&ECDSA_P256_SHA256_FIXED_SIGNING, pair.serialize_der());
        let signing = EcdsaKeyPair::from_pkcs8(algorithm, &der, &SystemRandom::new());
        // ring's errors do not implement `std::error::Error`.
        let signing = signing.map_err(|e| AccountTokenError::Key(e.to_string().into()))?;
        // As in Kubernetes, the key ID is the digest of the SubjectPublicKeyInfo.
        let id = URL_SAFE_NO_PAD.encode(digest(&SHA256, &pair.subject_public_key_info()));
        let header = Header { typ: "JWT".to_owned(), alg: ALGORITHM.to_owned(), kid: id.clone() };
        let header = serde_json::to_vec(&header).map_err(|e| AccountTokenError::Key(e.into()))?;
        let public = PublicKey::new(id, signing.public_key().as_ref().to_vec())?;
        Ok(AccountKey { signing, public, header: URL_SAFE_NO_PAD.encode(header) })
    }

    /// The public key as a JSON Web Key Set (RFC 7517, and RFC 7518, section 6.2), for external verifiers.
    pub fn published(&self) -> Value {
        json!({"keys": [self.public.published()]})
    }

    /// The issuer's discovery document (OpenID Connect Discovery 1.0). `keys` is the URL of the key set.
    pub fn issuer(keys: &str) -> Value {
        json!({
            "issuer": ISSUER,
            "jwks_uri": keys,
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": [ALGORITHM],
        })
    }

    pub(super) fn public(&self) -> &PublicKey {
        &self.public
    }

    /// The prefix of every token that this key signs. It identifies the key without decoding the token.
    pub fn beginning(&self) -> &str {
        &self.header
    }

    /// Signs a token with these claims.
    ///
    /// # Errors
    /// When signing fails.
    pub fn sign(&self, claims: &TokenClaims) -> Result<String, AccountTokenError> {
        self.sign_claims(claims)
    }

    /// Signs a token that outlives its requested expiration, which the claim `warnafter` records.
    ///
    /// # Errors
    /// When signing fails.
    pub fn sign_extended(&self, claims: &TokenClaims, extended_exp: i64) -> Result<String, AccountTokenError> {
        // Only other systems read this claim.
        let mut extended = json!(claims);
        extended["exp"] = extended_exp.into();
        extended["kubernetes.io"]["warnafter"] = claims.exp.into();
        self.sign_claims(&extended)
    }

    /// Signs a token to be stored in a Secret.
    ///
    /// # Errors
    /// When signing fails.
    pub fn sign_for_secret(&self, claims: &SecretClaims) -> Result<String, AccountTokenError> {
        self.sign_claims(claims)
    }

    fn sign_claims(&self, claims: &impl Serialize) -> Result<String, AccountTokenError> {
        let claims = serde_json::to_vec(claims).map_err(|e| AccountTokenError::Sign(e.into()))?;
        let signed = format!("{}.{}", self.header, URL_SAFE_NO_PAD.encode(claims));
        let signature = self.signing.sign(&SystemRandom::new(), signed.as_bytes());
        let signature = signature.map_err(|_| AccountTokenError::Sign("the random number generator failed".into()))?;
        Ok(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Returns `true` if the token has exactly these claims but was not signed by this key. Does not authenticate the
    /// token.
    pub fn has_not_signed(&self, token: &str, claims: &SecretClaims) -> bool {
        let claimed = token.split('.').nth(1).and_then(|part| URL_SAFE_NO_PAD.decode(part).ok());
        let claimed = claimed.and_then(|json| serde_json::from_slice::<SecretClaims>(&json).ok());
        claimed.as_ref() == Some(claims) && verify_signature(&self.public.verifier, token).is_err()
    }

    /// Verifies a token and returns its claims.
    ///
    /// # Errors
    /// The token was not issued with this key, is not for `audience`, or is outside its validity period.
    pub fn read(&self, token: &str, audience: &str) -> Result<TokenClaims, AccountTokenError> {
        self.read_at(token, audience, jiff::Timestamp::now().as_second())
    }

    /// Like [`read`](Self::read), but accepts any audience. The caller must check `aud`.
    ///
    /// # Errors
    /// The token was not issued with this key, or is outside its validity period.
    pub fn read_for_anybody(&self, token: &str) -> Result<TokenClaims, AccountTokenError> {
        self.public.read_for_anybody(token, jiff::Timestamp::now().as_second())
    }

    /// Verifies a token that is stored in a Secret. The caller must compare it with the Secret.
    ///
    /// # Errors
    /// The token was not signed by this key, or is not the kind of token that is stored in a Secret.
    pub fn read_for_secret(&self, token: &str) -> Result<SecretClaims, AccountTokenError> {
        self.public.read_for_secret(token)
    }

    /// Like [`read`](Self::read), at `now` seconds since the epoch.
    fn read_at(&self, token: &str, audience: &str, now: i64) -> Result<TokenClaims, AccountTokenError> {
        let claims = self.public.read_for_anybody(token, now)?;
        match claims.aud.iter().any(|aud| aud == audience) {
            true => Ok(claims),
            false => Err(AccountTokenError::Invalid("it is for another audience".into())),
        }
    }
}

impl PublicKey {
    /// # Errors
    /// `point` is not an uncompressed P-256 point.
    pub fn new(id: String, point: Vec<u8>) -> Result<PublicKey, AccountTokenError> {
        // The byte 4, followed by both coordinates.
        if point.len() != 1 + 2 * COORDINATE_BYTES || point[0] != 4 {
            return Err(AccountTokenError::Key("the public key is not an uncompressed P-256 point".into()));
        }
        Ok(PublicKey { id, verifier: UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point) })
    }

    pub fn point(&self) -> &[u8] {
        self.verifier.as_ref()
    }

    /// Returns the key as a JSON Web Key.
    pub fn published(&self) -> Value {
        let (x, y) = self.point()[1..].split_at(COORDINATE_BYTES);
        let [x, y] = [x, y].map(|coordinate| URL_SAFE_NO_PAD.encode(coordinate));
        json!({"use": "sig", "kty": "EC", "kid": self.id, "crv": "P-256", "alg": ALGORITHM, "x": x, "y": y})
    }

    pub fn read_for_secret(&self, token: &str) -> Result<SecretClaims, AccountTokenError> {
        let invalid = |why: &str| AccountTokenError::Invalid(why.into());
        let claims: SecretClaims = serde_json::from_slice(&verify_signature(&self.verifier, token).map_err(invalid)?)
            .map_err(|e| AccountTokenError::Invalid(e.into()))?;
        let account = NamedUid { name: claims.account.clone(), uid: claims.account_uid.clone() };
        match claims == SecretClaims::new(&claims.namespace, &claims.secret, &account) {
            true => Ok(claims),
            false => Err(invalid("it has the wrong issuer, or its subject does not match its service account")),
        }
    }

    pub fn read_for_anybody(&self, token: &str, now: i64) -> Result<TokenClaims, AccountTokenError> {
        let invalid = |why: &str| AccountTokenError::Invalid(why.into());
        let claims: TokenClaims = serde_json::from_slice(&verify_signature(&self.verifier, token).map_err(invalid)?)
            .map_err(|e| AccountTokenError::Invalid(e.into()))?;
        if claims.iss != ISSUER {
            return Err(invalid("it has the wrong issuer"));
        }
        if claims.exp < now - LEEWAY_S {
            return Err(invalid("it has expired"));
        }
        if claims.nbf > now + LEEWAY_S {
            return Err(invalid("it is not valid yet"));
        }
        Ok(claims)
    }
}

/// Returns a token's key ID without verifying the token. The result is empty if the token has no key ID, as in tokens
/// issued by early versions of Phalanx.
pub(super) fn key_id_of(token: &str) -> String {
    let header = URL_SAFE_NO_PAD.decode(token.split('.').next().unwrap_or_default()).ok();
    let header = header.and_then(|header| serde_json::from_slice::<Header>(&header).ok());
    header.map(|header| header.kid).unwrap_or_default()
}

/// A digest of a token, for places where the token itself must not be stored.
pub fn mark_of(token: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(digest(&SHA256, token))
}

/// Verifies the signature and returns the payload. The algorithm is fixed, so a token cannot choose how it is verified.
fn verify_signature(key: &UnparsedPublicKey<Vec<u8>>, token: &str) -> Result<Vec<u8>, &'static str> {
    let decode = |part: &str| URL_SAFE_NO_PAD.decode(part).map_err(|_| "one of its parts is not valid base64url");
    let (signed, signature) = token.rsplit_once('.').ok_or("it has no signature")?;
    let (header, claims) = signed.split_once('.').ok_or("it does not have three parts")?;
    let header: Header = serde_json::from_slice(&decode(header)?).map_err(|_| "its header cannot be parsed")?;
    if header.alg != ALGORITHM {
        return Err("it is signed with an unsupported algorithm");
    }
    key.verify(signed.as_bytes(), &decode(signature)?).map_err(|_| "it was not signed by this cluster")?;
    decode(claims)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claims(exp: i64) -> TokenClaims {
        let named = |name: &str| NamedUid { name: name.to_owned(), uid: "u".to_owned() };
        TokenClaims {
            aud: vec![ISSUER.to_owned()],
            exp,
            iat: 0,
            iss: ISSUER.to_owned(),
            jti: "j".to_owned(),
            about: TokenSubject {
                namespace: "default".to_owned(),
                node: None,
                pod: Some(named("p")),
                secret: None,
                serviceaccount: named("robot"),
            },
            nbf: 0,
            sub: "system:serviceaccount:default:robot".to_owned(),
        }
    }

    #[test]
    fn token_is_accepted_by_its_own_cluster_until_expiry() {
        let key = AccountKey::from_pem(&AccountKey::generate_pem().expect("a key")).expect("a key");
        let later = jiff::Timestamp::now().as_second() + 600;
        let token = key.sign(&claims(later)).expect("signed");
        assert_eq!(key.read(&token, ISSUER).expect("valid"), claims(later));
        assert!(key.read(&token, "https://elsewhere").is_err(), "for another audience");
        let other = AccountKey::from_pem(&AccountKey::generate_pem().expect("a key")).expect("a key");
        assert!(other.read(&token, ISSUER).is_err(), "signed by another cluster");
        assert!(key.read_at(&token, ISSUER, later + LEEWAY_S).is_ok(), "a server's clock may be a little ahead");
        assert!(key.read_at(&token, ISSUER, later + LEEWAY_S + 1).is_err(), "expired");
        assert!(key.read_at(&token, ISSUER, -LEEWAY_S - 1).is_err(), "not valid yet");
        let (head, signature) = token.rsplit_once('.').expect("three parts");
        let forged = format!("{}x.{signature}", &head[..head.len() - 1]);
        assert!(key.read(&forged, ISSUER).is_err(), "tampered with");
    }

    #[test]
    fn secret_token_is_a_distinct_kind_and_published_key_verifies_both() {
        let key = AccountKey::from_pem(&AccountKey::generate_pem().expect("a key")).expect("a key");
        let account = NamedUid { name: "robot".to_owned(), uid: "u".to_owned() };
        let given = SecretClaims::new("default", "robot-token", &account);
        let token = key.sign_for_secret(&given).expect("signed");
        assert_eq!(key.read_for_secret(&token).expect("valid"), given);
        assert!(key.read(&token, ISSUER).is_err(), "a Secret token has no expiry");
        let other = key.sign(&claims(i64::MAX)).expect("signed");
        assert!(key.read_for_secret(&other).is_err(), "as a Secret token, it would never expire");

        // Verify as a third party would, with only the published key.
        let keys = key.published();
        let published = &keys["keys"][0];
        let decode = |text: &str| URL_SAFE_NO_PAD.decode(text).expect("base64url");
        let coordinate = |name: &str| decode(published[name].as_str().expect("a text"));
        let public = [vec![4], coordinate("x"), coordinate("y")].concat();
        let public = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, public);
        for token in [&token, &other] {
            let header: Value =
                serde_json::from_slice(&decode(token.split('.').next().expect("a part"))).expect("JSON");
            assert_eq!(header["kid"], published["kid"]);
            assert!(verify_signature(&public, token).is_ok());
        }
    }

    /// The example in RFC 7515, appendix A.3, which shows interoperability with other implementations.
    #[test]
    fn signatures_match_the_standard() {
        let decode = |text: &str| URL_SAFE_NO_PAD.decode(text).expect("base64url");
        let (x, y) = ("f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU", "x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0");
        let public = [vec![4], decode(x), decode(y)].concat();
        let token = "eyJhbGciOiJFUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ\
                     .DtEhU3ljbEg8L38VWAfUAqOyKAM6-Xx-F4GawxaepmXFCgfTjDxw5djxLa8ISlSApmWQxfKTUJqPP3-Kg6NU1Q";
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, public);
        let claims = verify_signature(&key, token).expect("a good signature");
        assert!(claims.starts_with(b"{\"iss\":\"joe\""));
        let unsigned = format!("{}.", URL_SAFE_NO_PAD.encode(r#"{"typ":"JWT","alg":"none"}"#));
        assert!(
            verify_signature(&key, &format!("{unsigned}e30.")).is_err(),
            "a token does not choose how it is checked"
        );
    }

    /// Secrets store the marks of their earlier tokens.
    #[test]
    fn the_mark_of_a_token_never_changes() {
        assert_eq!(mark_of(b"a.b.c"), "hF4wRIgJ4ryJWOsCW_x5UjXROwd6U9DDq70jhRcNybg");
    }
}
