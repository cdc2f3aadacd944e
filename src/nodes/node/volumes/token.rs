//! Service account tokens for volumes. They are stored next to the volumes, and rotated before they expire or when the
//! signing key changes.
//!
//! [`Tokens::current`] and [`Tokens::is_due`] are pure functions of the stored tokens, the time, and the prefix of new
//! tokens (`beginning`), which differs for each key. Must never log a token.
use std::collections::BTreeMap;
use std::path::Path;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ServiceAccountTokenProjection;
use phalanx_pods::clock::is_ahead_s;
use serde::{Deserialize, Serialize};

use crate::control_plane::IssuedToken;

/// Kubernetes' default for `expirationSeconds`.
const EXPIRATION_SECONDS: i64 = 3600;
/// Like the kubelet, rotate a token after this share of its lifetime, and after a day at the latest.
const ROTATE_AT_PERCENT: i64 = 80;
const ROTATE_AFTER_SECONDS: i64 = 24 * 3600;
/// The age at which a token from a server whose clock was ahead is replaced. Not zero, because it may still be ahead.
const AHEAD_RETRY_SECONDS: i64 = 60;

/// Identifies one of the tokens that a pod can request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenKey {
    /// `None`: the API server.
    pub audience: Option<String>,
    pub expiration_seconds: i64,
}

impl TokenKey {
    pub fn of(source: &ServiceAccountTokenProjection) -> Self {
        Self {
            audience: source.audience.clone().filter(|audience| !audience.is_empty()),
            expiration_seconds: source.expiration_seconds.unwrap_or(EXPIRATION_SECONDS),
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Kept {
    key: TokenKey,
    token: String,
    #[serde(with = "phalanx_runtime::rfc3339")]
    issued_at: Timestamp,
    #[serde(with = "phalanx_runtime::rfc3339")]
    expires_at: Timestamp,
}

/// The tokens of a pod.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Tokens(Vec<Kept>);

impl Tokens {
    /// Reads the stored tokens, including those of an earlier agent.
    pub fn read(path: &Path) -> Self {
        std::fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
    }

    /// Whether any token is due for rotation.
    pub fn any_due(&self, now: Timestamp, beginning: Option<&str>) -> bool {
        self.0.iter().any(|kept| self.is_due(&kept.key, now, beginning))
    }

    /// Whether a new token must be requested.
    pub fn is_due(&self, key: &TokenKey, now: Timestamp, beginning: Option<&str>) -> bool {
        self.0.iter().find(|kept| kept.key == *key).is_none_or(|kept| {
            let (issued, age) = (kept.issued_at.as_second(), now.as_second() - kept.issued_at.as_second());
            let life = kept.expires_at.as_second() - issued;
            let is_of_key = beginning.is_none_or(|beginning| kept.token.starts_with(beginning));
            // The token was issued while a clock was ahead, and servers reject it until its issue time.
            let signed = kept.expires_at.as_second().saturating_sub(key.expiration_seconds);
            let is_early = age < 0 || (age >= AHEAD_RETRY_SECONDS && is_ahead_s(signed, now.as_second()));
            !is_of_key || is_early || age * 100 >= life * ROTATE_AT_PERCENT || age >= ROTATE_AFTER_SECONDS
        })
    }

    pub fn put(&mut self, key: TokenKey, issued: IssuedToken, now: Timestamp) {
        self.0.retain(|kept| kept.key != key);
        self.0.push(Kept { key, token: issued.token, issued_at: now, expires_at: issued.expires_at });
    }

    /// The tokens that are still valid.
    pub fn current(&self, now: Timestamp) -> BTreeMap<TokenKey, String> {
        let holds = self.0.iter().filter(|kept| now < kept.expires_at);
        holds.map(|kept| (kept.key.clone(), kept.token.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_refreshed_at_80_percent_of_lifetime_and_used_until_expiry() {
        let at = |second: i64| Timestamp::from_second(1_800_000_000 + second).unwrap();
        let key = |seconds| TokenKey { audience: None, expiration_seconds: seconds };
        let mut tokens = Tokens::default();
        assert!(tokens.is_due(&key(3600), at(0), None) && !tokens.any_due(at(0), None));
        tokens.put(key(3600), IssuedToken { token: "one".into(), expires_at: at(3600) }, at(0));
        tokens.put(key(90 * 24 * 3600), IssuedToken { token: "long".into(), expires_at: at(90 * 24 * 3600) }, at(0));
        assert!(!tokens.any_due(at(2879), None) && tokens.any_due(at(2880), None));
        // The signing key changes.
        assert!(!tokens.is_due(&key(3600), at(1), Some("on")) && tokens.is_due(&key(3600), at(1), Some("tw")));
        assert_eq!(tokens.current(at(3599)).len(), 2);
        assert_eq!(tokens.current(at(3600)).into_values().collect::<Vec<_>>(), ["long"]);
        tokens.put(key(3600), IssuedToken { token: "two".into(), expires_at: at(7000) }, at(3000));
        assert_eq!(tokens.current(at(3600))[&key(3600)], "two");
        let long = key(90 * 24 * 3600);
        assert!(!tokens.is_due(&long, at(86_399), None) && tokens.is_due(&long, at(86_400), None));
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tokens.json");
        std::fs::write(&path, serde_json::to_vec(&tokens).unwrap()).unwrap();
        assert_eq!(Tokens::read(&path).current(at(3600)), tokens.current(at(3600)));
    }

    #[test]
    fn token_issued_with_clock_ahead_is_refreshed_after_clock_is_corrected() {
        let at = |hour: i64| Timestamp::from_second(1_800_000_000 + hour * 3_600).unwrap();
        let key = TokenKey { audience: None, expiration_seconds: 3_600 };
        let mut tokens = Tokens::default();
        tokens.put(key.clone(), IssuedToken { token: "early".into(), expires_at: at(9) }, at(8));
        assert!(!tokens.any_due(at(8), None) && tokens.any_due(at(0), None));
        tokens.put(key, IssuedToken { token: "next".into(), expires_at: at(1) }, at(0));
        assert!(!tokens.any_due(at(0), None));
    }

    #[test]
    fn a_token_from_a_server_whose_clock_was_ahead_is_replaced_after_a_minute() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let key = TokenKey { audience: None, expiration_seconds: 3_607 };
        let mut tokens = Tokens::default();
        tokens.put(key, IssuedToken { token: "t".to_owned(), expires_at: at(90_000) }, at(0));

        assert!(!tokens.any_due(at(59), None));
        assert!(tokens.any_due(at(60), None));
    }
}
