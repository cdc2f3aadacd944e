//! Kubernetes' bootstrap tokens, which authenticate a joining machine before it has a certificate.
//!
//! A token has the form `ID.SECRET`. The Secret `bootstrap-token-ID` in `kube-system` holds its allowed usages and its
//! expiration. RBAC decides what the bearer may do, and the bootstrap token controller deletes expired tokens. Must
//! never accept a token without the `authentication` usage.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;

use super::Registry;
use super::tokens::Tie;
use phalanx_api::{Object, Status, meta};
use phalanx_security::fingerprint;
use phalanx_security::service_account::NamedUid;

/// The type and the namespace of bootstrap token Secrets.
pub const BOOTSTRAP_TOKEN_TYPE: &str = "bootstrap.kubernetes.io/token";
pub const BOOTSTRAP_TOKEN_NAMESPACE: &str = "kube-system";
/// The Secret key that holds the token's expiration, in RFC 3339 format.
pub const BOOTSTRAP_TOKEN_EXPIRATION: &str = "expiration";

/// The group of all bearers. Extra groups in a Secret must start with this name and a colon.
const GROUP: &str = "system:bootstrappers";
const GROUP_CHARS_MAX: usize = 256;
const ID_CHARS: usize = 6;
const SECRET_CHARS: usize = 16;

/// The authenticated bearer of a bootstrap token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bootstrapper {
    /// The public part of the token.
    pub id: String,
    pub groups: Vec<String>,
    /// The token's Secret. Deleting it revokes the token.
    pub tie: Tie,
}

/// Parses an `expiration` value. `None` means that the token never expires. An invalid value counts as expired, as in
/// Kubernetes.
pub fn bootstrap_token_end(expiration: &str) -> Option<Timestamp> {
    (!expiration.is_empty()).then(|| expiration.parse().unwrap_or(Timestamp::MIN))
}

fn is_word(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit()
}

/// Splits a well-formed token into its ID and secret.
fn parts(token: &str) -> Option<(&str, &str)> {
    let is = |part: &str, chars: usize| part.len() == chars && part.bytes().all(is_word);
    token.split_once('.').filter(|(id, secret)| is(id, ID_CHARS) && is(secret, SECRET_CHARS))
}

fn is_extra_group(name: &str) -> bool {
    let Some(rest) = name.strip_prefix(GROUP).and_then(|rest| rest.strip_prefix(':')) else { return false };
    rest.len() <= GROUP_CHARS_MAX
        && rest.bytes().next_back().is_some_and(is_word)
        && rest.bytes().all(|byte| is_word(byte) || matches!(byte, b':' | b'-'))
}

/// Checks the token `id.given` against its Secret, and returns the bearer's groups.
fn groups(secret: &Object, id: &str, given: &str, now: Timestamp) -> Result<Vec<String>, &'static str> {
    let text = |key: &str| {
        let value = secret["data"][key].as_str().and_then(|value| STANDARD.decode(value).ok());
        value.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default()
    };
    if secret["type"] != BOOTSTRAP_TOKEN_TYPE || meta::is_terminating(secret) {
        return Err("its Secret has the wrong type or is being deleted");
    }
    // Compare hashes, so that the timing reveals nothing about the secret.
    if fingerprint(text("token-secret").as_bytes()) != fingerprint(given.as_bytes()) || text("token-id") != id {
        return Err("it does not match its Secret");
    }
    if bootstrap_token_end(&text(BOOTSTRAP_TOKEN_EXPIRATION)).is_some_and(|end| end <= now) {
        return Err("it has expired");
    }
    if text("usage-bootstrap-authentication") != "true" {
        return Err("it lacks the authentication usage");
    }
    let mut groups = BTreeSet::new();
    groups.insert(GROUP.to_owned());
    let extra = text("auth-extra-groups");
    for group in extra.split(',').filter(|_| !extra.is_empty()) {
        if !is_extra_group(group) {
            return Err("its Secret lists a group outside system:bootstrappers");
        }
        groups.insert(group.to_owned());
    }
    Ok(groups.into_iter().collect())
}

impl Registry {
    /// Authenticates a bootstrap token. Returns `None` if `token` does not have that format.
    ///
    /// # Errors
    /// 401 if the token is unknown or invalid.
    pub async fn bootstrapper(&self, token: &str) -> Result<Option<Bootstrapper>, Status> {
        let Some((id, given)) = parts(token) else { return Ok(None) };
        let refused = |why: &str| {
            tracing::debug!(id, why, "rejected a bootstrap token");
            Status::unauthorized()
        };
        let kind = self.kinds.by_kind("", "v1", "Secret").ok_or_else(Status::unknown_resource)?;
        let name = format!("bootstrap-token-{id}");
        let secret = match self.get_local(kind, Some(BOOTSTRAP_TOKEN_NAMESPACE), &name).await {
            Err(status) if status.http_code() == 404 => return Err(refused("there is no Secret for it")),
            found => found?,
        };
        let groups = groups(&secret, id, given, Timestamp::now()).map_err(refused)?;
        let object = NamedUid { uid: meta::uid(&secret).to_owned(), name };
        let tie = Tie { kind: "Secret", namespace: BOOTSTRAP_TOKEN_NAMESPACE.to_owned(), object };
        Ok(Some(Bootstrapper { id: id.to_owned(), groups, tie }))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn secret(data: &[(&str, &str)]) -> Value {
        let whole = [("token-id", "abcdef"), ("token-secret", "0123456789abcdef")];
        let whole = whole.into_iter().chain([("usage-bootstrap-authentication", "true")]).chain(data.iter().copied());
        let data: serde_json::Map<String, Value> =
            whole.map(|(key, text)| (key.to_owned(), STANDARD.encode(text).into())).collect();
        json!({"metadata": {"name": "bootstrap-token-abcdef"}, "type": BOOTSTRAP_TOKEN_TYPE, "data": data})
    }

    #[test]
    fn only_well_formed_tokens_are_looked_up() {
        assert_eq!(parts("abcdef.0123456789abcdef"), Some(("abcdef", "0123456789abcdef")));
        for other in ["", "abcdef", "abcdef.0123", "ABCDEF.0123456789abcdef", "a/../f.0123456789abcdef", "a.b.c"] {
            assert_eq!(parts(other), None, "{other}");
        }
    }

    #[test]
    fn token_is_valid_for_its_usages_until_expiry() {
        let now = Timestamp::from_second(1_000_000_000).unwrap();
        let of = |data: &[(&str, &str)]| groups(&secret(data), "abcdef", "0123456789abcdef", now);
        assert_eq!(of(&[]).unwrap(), ["system:bootstrappers"]);
        let extra = "system:bootstrappers:workers,system:bootstrappers:a-b:c";
        let all = ["system:bootstrappers", "system:bootstrappers:a-b:c", "system:bootstrappers:workers"];
        assert_eq!(of(&[("auth-extra-groups", extra), ("expiration", "2001-09-09T01:46:41Z")]).unwrap(), all);
        for refused in [
            ("expiration", "2001-09-09T01:46:40Z"),
            ("expiration", "tomorrow"),
            ("usage-bootstrap-authentication", "yes"),
            ("auth-extra-groups", "system:masters"),
            ("auth-extra-groups", "system:bootstrappers:a,"),
            ("auth-extra-groups", "system:bootstrappers:"),
            ("token-secret", "0123456789abcdee"),
            ("token-secret", ""),
            ("token-id", "abcdee"),
        ] {
            assert!(of(&[refused]).is_err(), "{refused:?}");
        }
        let mut other = secret(&[]);
        other["type"] = "Opaque".into();
        assert!(groups(&other, "abcdef", "0123456789abcdef", now).is_err(), "of another type");
    }
}
