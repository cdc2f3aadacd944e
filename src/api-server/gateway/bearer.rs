//! Authenticates bearer tokens: service account tokens, bootstrap tokens, and tokens of a trusted OIDC issuer (`oidc`).
//!
//! Called by `routes` for each request without a certificate, by `long_running`, and by `reviews` for TokenReviews.

use std::sync::Arc;

use axum::http::{HeaderMap, HeaderName, header};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use phalanx_api::Status;
use phalanx_objects::{Bootstrapper, Registry, Tie};
use phalanx_security::service_account::ISSUER;

use super::oidc::Issuers;
use super::proxy::TOKEN_PROTOCOL;
use super::user::User;

/// The user of a valid token.
pub struct Bearer {
    pub user: User,
    /// The requested audiences for which the token is valid.
    pub audiences: Vec<String>,
}

/// The dependencies that can revoke a token before it expires. Empty for an OIDC token.
#[derive(Default)]
pub struct Bonds {
    pub objects: Vec<Tie>,
    /// The ID of the signing key, for a service account token.
    pub key: Option<Arc<str>>,
}

/// The result of the authenticator that accepted a token.
enum Known {
    Account(phalanx_objects::Bearer),
    Machine(Bootstrapper),
    OfAnother(User),
}

/// The request's token, from `Authorization` or from a WebSocket subprotocol, because browsers cannot set that header
/// for a WebSocket.
pub fn token(headers: &HeaderMap) -> Option<String> {
    let text = |name: HeaderName| headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    if let Some((scheme, token)) = text(header::AUTHORIZATION).next().and_then(|value| value.split_once(' ')) {
        return scheme.eq_ignore_ascii_case("bearer").then(|| token.trim().to_owned());
    }
    let mut protocols = text(header::SEC_WEBSOCKET_PROTOCOL).flat_map(|value| value.split(','));
    let encoded = protocols.find_map(|protocol| protocol.trim().strip_prefix(TOKEN_PROTOCOL))?;
    String::from_utf8(URL_SAFE_NO_PAD.decode(encoded.trim_end_matches('=')).ok()?).ok()
}

/// Authenticates a token for any of `audiences`, or for the cluster's own API if that is empty.
///
/// # Errors
/// 401 if the token is invalid or for another audience.
pub async fn of(
    registry: &Registry,
    issuers: Option<&Issuers>,
    token: &str,
    audiences: &[String],
) -> Result<Bearer, Status> {
    match known(registry, issuers, token, audiences).await? {
        Known::Account(bearer) => Ok(Bearer { user: User::of_bearer(&bearer), audiences: bearer.audiences }),
        Known::Machine(bootstrapper) => for_the_api(User::of_bootstrapper(bootstrapper), audiences),
        Known::OfAnother(user) => for_the_api(user, audiences),
    }
}

/// What can revoke a token for the cluster's own API.
///
/// # Errors
/// 401 if the token is invalid.
pub async fn bonds(registry: &Registry, issuers: Option<&Issuers>, token: &str) -> Result<Bonds, Status> {
    Ok(match known(registry, issuers, token, &[]).await? {
        Known::Account(bearer) => Bonds { objects: bearer.ties(), key: Some(bearer.key) },
        Known::Machine(bootstrapper) => Bonds { objects: vec![bootstrapper.tie], key: None },
        Known::OfAnother(_) => Bonds::default(),
    })
}

async fn known(
    registry: &Registry,
    issuers: Option<&Issuers>,
    token: &str,
    audiences: &[String],
) -> Result<Known, Status> {
    if let Some(bootstrapper) = registry.bootstrapper(token).await? {
        return Ok(Known::Machine(bootstrapper));
    }
    if let Some(issuers) = issuers
        && let Some(user) = issuers.user(token).await?
    {
        return Ok(Known::OfAnother(user));
    }
    let bearer = registry.bearer(token, audiences).await;
    if let (Err(status), Some(issuers)) = (&bearer, issuers)
        && status.http_code() == 401
    {
        issuers.log_unknown_issuer(token);
    }
    bearer.map(Known::Account)
}

/// For tokens that are valid only for the cluster's own API.
fn for_the_api(user: User, audiences: &[String]) -> Result<Bearer, Status> {
    match audiences.is_empty() || audiences.iter().any(|audience| audience == ISSUER) {
        true => Ok(Bearer { user, audiences: vec![ISSUER.to_owned()] }),
        false => Err(Status::unauthorized()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_read_from_header_or_websocket_subprotocol() {
        let of = |name: HeaderName, value: &str| {
            let headers: HeaderMap = [(name, value.parse().expect("a value"))].into_iter().collect();
            token(&headers)
        };
        assert_eq!(of(header::AUTHORIZATION, "bearer abc").as_deref(), Some("abc"));
        assert_eq!(of(header::AUTHORIZATION, "Basic abc"), None);
        let protocols = format!("v5.channel.k8s.io, {TOKEN_PROTOCOL}{}", URL_SAFE_NO_PAD.encode("abc"));
        assert_eq!(of(header::SEC_WEBSOCKET_PROTOCOL, &protocols).as_deref(), Some("abc"));
        assert_eq!(of(header::SEC_WEBSOCKET_PROTOCOL, "v5.channel.k8s.io"), None);
    }
}
