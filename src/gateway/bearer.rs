//! Who bears a token: a ServiceAccount of this cluster, a machine that is to join it (a bootstrap token), or somebody whom an issuer knows that the
//! cluster believes (`oidc`).
//!
//! Called by `routes` for each request without a certificate, by `lasting` for those that go on for long, and by `reviews` for others who have been
//! shown a token.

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

/// The bearer of a token that is believed.
pub struct Bearer {
    pub user: User,
    /// Those of the audiences asked for that the token is for.
    pub audiences: Vec<String>,
}

/// With what a token ends before its time is over. One of another issuer ends with nothing here.
#[derive(Default)]
pub struct Bonds {
    pub objects: Vec<Tie>,
    /// The id of the key that has signed it, if it is an account's.
    pub key: Option<Arc<str>>,
}

/// Whose a token is, as who believes it says that.
enum Known {
    Account(phalanx_objects::Bearer),
    Machine(Bootstrapper),
    OfAnother(User),
}

/// The token that a request shows: in `Authorization`, or, from browsers, which cannot set that for a WebSocket, as the name of a protocol.
pub fn token(headers: &HeaderMap) -> Option<String> {
    let text = |name: HeaderName| headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    if let Some((scheme, token)) = text(header::AUTHORIZATION).next().and_then(|value| value.split_once(' ')) {
        return scheme.eq_ignore_ascii_case("bearer").then(|| token.trim().to_owned());
    }
    let mut protocols = text(header::SEC_WEBSOCKET_PROTOCOL).flat_map(|value| value.split(','));
    let encoded = protocols.find_map(|protocol| protocol.trim().strip_prefix(TOKEN_PROTOCOL))?;
    String::from_utf8(URL_SAFE_NO_PAD.decode(encoded.trim_end_matches('=')).ok()?).ok()
}

/// `audiences`: for any of these; without any, for the cluster's own API.
///
/// # Errors
/// 401 when the token does not count, or is for somebody else.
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

/// With what a token for the cluster's own API ends.
///
/// # Errors
/// 401 when the token does not count.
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
        issuers.tell_stranger(token);
    }
    bearer.map(Known::Account)
}

/// These tokens show somebody to the cluster's own API, and to nobody else.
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
    fn a_token_comes_in_its_header_or_from_a_browser_as_a_protocol() {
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
