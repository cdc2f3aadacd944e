//! The discovery document and public keys of the service account issuer, with which other systems verify its tokens.
//!
//! Readable by service accounts, as with the ClusterRole `system:service-account-issuer-discovery`, and by users whose
//! roles name these paths.

use std::net::SocketAddr;

use axum::http::{HeaderValue, header};
use axum::response::Response;
use phalanx_api::Status;
use phalanx_security::service_account::{AccountKey, ISSUER};

use super::respond;
use super::routes::Gate;
use super::user::User;

const CONFIGURATION: &str = "/.well-known/openid-configuration";
const KEYS: &str = "/openid/v1/jwks";
/// The media type of a set of keys (RFC 7517, section 8.5.1).
const KEY_SET: &str = "application/jwk-set+json";
/// How long a response may be cached. The same as in kube-apiserver.
const CACHE: HeaderValue = HeaderValue::from_static("public, max-age=3600");

/// Returns `None` for any other path.
///
/// # Errors
/// 403 for other users.
pub async fn answer(gate: &Gate, user: &User, path: &str) -> Result<Option<Response>, Status> {
    if path != CONFIGURATION && path != KEYS {
        return Ok(None);
    }
    if !user.is_account() {
        gate.authorizer.path(user, "get", path).await?;
    }
    let (document, media_type) = match path {
        KEYS => (Box::pin(gate.registry.token_keys()).await?, KEY_SET),
        _ => (AccountKey::issuer(&keys_at(&gate.advertise)), respond::JSON),
    };
    let mut response = respond::of(200, media_type, document.to_string());
    response.headers_mut().insert(header::CACHE_CONTROL, CACHE);
    Ok(Some(response))
}

/// The URL of the keys. Pods cannot reach a loopback address, so the API's Service is used in its place.
fn keys_at(advertise: &str) -> String {
    let is_own = |at: SocketAddr| at.ip().is_loopback() || at.ip().is_unspecified();
    match advertise.parse::<SocketAddr>().is_ok_and(is_own) {
        true => format!("{ISSUER}{KEYS}"),
        false => format!("https://{advertise}{KEYS}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jwks_uri_uses_service_name_when_advertise_address_is_local() {
        for (advertise, host) in [
            ("192.0.2.1:6443", "192.0.2.1:6443"),
            ("api.example.com:6443", "api.example.com:6443"),
            ("127.0.0.1:6443", "kubernetes.default.svc"),
            ("0.0.0.0:6443", "kubernetes.default.svc"),
            ("[::]:6443", "kubernetes.default.svc"),
        ] {
            assert_eq!(keys_at(advertise), format!("https://{host}/openid/v1/jwks"));
        }
    }
}
