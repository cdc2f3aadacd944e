//! Join tokens, with which a machine finds a cluster, authenticates it, and is admitted to it.
//!
//! A token is `phx1.` and base64url of JSON: the server's API address, the SHA-256 of the cluster's root certificate,
//! and an ID with a secret. The cluster stores only a hash of the secret and the expiry, in a [`TokenRecord`].

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

/// The default lifetime of a token, in hours. The same as in kubeadm.
pub const TOKEN_TTL_HOURS_DEFAULT: u64 = 24;
const PREFIX: &str = "phx1.";
const ID_BYTES: usize = 6;
const SECRET_BYTES: usize = 24;
/// Longer input is rejected without parsing.
const TOKEN_CHARS_MAX: usize = 2048;

/// The role that a token grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TokenRole {
    /// A machine that runs pods.
    Agent,
    /// A machine that is also part of the control plane. It receives the CA key.
    Server,
    /// A machine that only votes in Raft. It receives no key, and cannot read the stored data.
    Witness,
}

/// Why a token is rejected. Each message is one line for the operator.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text cannot be parsed as a token.
    #[error("the join token is not valid ({0}); create one with `phalanx token create` on a server")]
    Malformed(&'static str),
    /// The token ID is unknown, or the secret is wrong.
    #[error("the cluster does not know this join token; create one with `phalanx token create` on a server")]
    Unknown,
    /// The token has expired.
    #[error("the join token expired {ago_s} s ago; create a new one with `phalanx token create` on a server")]
    Expired {
        /// Seconds since it expired.
        ago_s: i64,
    },
    /// An agent token cannot admit a server.
    #[error("this join token is for an agent; a server needs one from `phalanx token create --role server`")]
    Role,
    /// An agent token cannot admit a witness.
    #[error("this join token is for an agent; a witness needs one from `phalanx token create --role witness`")]
    NoWitness,
    /// A witness token admits only a witness.
    #[error(
        "this join token is only for a witness (`phalanx server --witness`); other roles need another token from `phalanx token create`"
    )]
    OnlyWitness,
}

/// A token as its holder sees it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// `host:port` of an API server.
    #[serde(rename = "a")]
    pub address: String,
    /// SHA-256 of the root certificate, hexadecimal.
    #[serde(rename = "c")]
    pub ca_sha256: String,
    /// The hashes of the cluster's other trusted roots, during a rotation.
    #[serde(rename = "r", default, skip_serializing_if = "Vec::is_empty")]
    pub roots_sha256: Vec<String>,
    /// Public part.
    #[serde(rename = "i")]
    pub id: String,
    /// Secret part.
    #[serde(rename = "s")]
    pub secret: String,
}

/// A token as the cluster keeps it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// The public part.
    pub id: String,
    /// SHA-256 of the secret, hexadecimal.
    pub secret_sha256: String,
    /// The role that the token grants.
    pub role: TokenRole,
    /// The expiry, in seconds since the epoch.
    pub expires_s: i64,
}

impl JoinToken {
    /// Creates a token and the record that the cluster stores for it.
    pub fn create(address: &str, ca_sha256: &str, role: TokenRole, expires_s: i64) -> (Self, TokenRecord) {
        let token = Self {
            address: address.into(),
            ca_sha256: ca_sha256.into(),
            roots_sha256: Vec::new(),
            id: random(ID_BYTES),
            secret: random(SECRET_BYTES),
        };
        let record = TokenRecord { id: token.id.clone(), secret_sha256: hash(&token.secret), role, expires_s };
        (token, record)
    }

    /// Whether a root with this hash is the cluster's.
    pub fn pins(&self, fingerprint: &str) -> bool {
        self.ca_sha256 == fingerprint || self.roots_sha256.iter().any(|root| root == fingerprint)
    }

    /// The token's text form.
    pub fn render(&self) -> String {
        let json = serde_json::to_vec(self).unwrap_or_default();
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(json))
    }

    /// Parses the text form, ignoring surrounding whitespace.
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        if text.len() > TOKEN_CHARS_MAX {
            return Err(TokenError::Malformed("too long"));
        }
        let body = text.strip_prefix(PREFIX).ok_or(TokenError::Malformed("it must begin with phx1."))?;
        let json = URL_SAFE_NO_PAD.decode(body).map_err(|_| TokenError::Malformed("truncated or mistyped"))?;
        serde_json::from_slice(&json).map_err(|_| TokenError::Malformed("truncated or mistyped"))
    }
}

// Omits the secret, so that `{:?}` never logs it.
impl std::fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinToken").field("address", &self.address).field("id", &self.id).finish_non_exhaustive()
    }
}

impl TokenRecord {
    /// Checks that `secret` matches this record and admits `role` at `now_s` (seconds since the epoch). A server token
    /// also admits an agent or a witness.
    pub fn admit(&self, secret: &str, role: TokenRole, now_s: i64) -> Result<(), TokenError> {
        // Both sides are hashes, so the comparison's timing reveals nothing about the secret.
        if hash(secret) != self.secret_sha256 {
            return Err(TokenError::Unknown);
        }
        if now_s >= self.expires_s {
            return Err(TokenError::Expired { ago_s: now_s - self.expires_s });
        }
        match (self.role, role) {
            (TokenRole::Server, _)
            | (TokenRole::Agent, TokenRole::Agent)
            | (TokenRole::Witness, TokenRole::Witness) => Ok(()),
            (TokenRole::Agent, TokenRole::Server) => Err(TokenError::Role),
            (TokenRole::Agent, TokenRole::Witness) => Err(TokenError::NoWitness),
            (TokenRole::Witness, _) => Err(TokenError::OnlyWitness),
        }
    }
}

fn random(bytes: usize) -> String {
    let mut raw = vec![0u8; bytes];
    rand::fill(&mut raw[..]);
    hex::encode(raw)
}

fn hash(secret: &str) -> String {
    super::authority::fingerprint(secret.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_survives_being_copied() {
        let (token, _) = JoinToken::create("127.0.0.1:6443", &"ab".repeat(32), TokenRole::Agent, 100);
        assert_eq!(JoinToken::parse(&format!("  {}\n", token.render())), Ok(token));
    }

    #[test]
    fn truncated_or_foreign_token_is_reported_as_such() {
        let (token, _) = JoinToken::create("127.0.0.1:6443", "ab", TokenRole::Agent, 100);
        let text = token.render();
        assert_eq!(JoinToken::parse(&text[..text.len() - 3]), Err(TokenError::Malformed("truncated or mistyped")));
        assert!(matches!(JoinToken::parse("K10abc::server:x"), Err(TokenError::Malformed(_))));
        assert!(matches!(JoinToken::parse(&"x".repeat(1 << 20)), Err(TokenError::Malformed("too long"))));
    }

    #[test]
    fn forged_expired_or_weaker_token_is_rejected() {
        let (token, record) = JoinToken::create("h:1", "ab", TokenRole::Agent, 100);
        assert_eq!(record.admit(&token.secret, TokenRole::Agent, 99), Ok(()));
        assert_eq!(record.admit("guess", TokenRole::Agent, 99), Err(TokenError::Unknown));
        assert_eq!(record.admit(&token.secret, TokenRole::Agent, 130), Err(TokenError::Expired { ago_s: 30 }));
        assert_eq!(record.admit(&token.secret, TokenRole::Server, 99), Err(TokenError::Role));
        assert_eq!(record.admit(&token.secret, TokenRole::Witness, 99), Err(TokenError::NoWitness));
        let record = TokenRecord { role: TokenRole::Witness, ..record };
        assert_eq!(record.admit(&token.secret, TokenRole::Witness, 99), Ok(()));
        for role in [TokenRole::Agent, TokenRole::Server] {
            assert_eq!(record.admit(&token.secret, role, 99), Err(TokenError::OnlyWitness));
        }
        assert!(!format!("{token:?}{record:?}").contains(&token.secret), "the secret stays out of logs");
    }
}
