//! Builds the HTTP clients for registries, with their CA certificates and this machine's proxy settings.
//!
//! This reads files, so it must not run on an async thread. Called by `remote`.

use std::time::Duration;

use phalanx_security::proxy::Proxies;
use phalanx_security::trust::Trust;

use super::ImageError;
use super::failure::root_cause;
use super::registries::Endpoint;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The read timeout, after which a request is retried.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
const USER_AGENT: &str = concat!("phalanx/", env!("CARGO_PKG_VERSION"));

/// Builds the client for an endpoint. Redirects are left to [`crate::redirects::send`].
pub(super) fn client(endpoint: &Endpoint) -> Result<reqwest::Client, ImageError> {
    // reqwest uses the process-wide crypto provider, and this program has only one.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let unusable = |why: String| ImageError::Setting { what: format!("registry {}", endpoint.host), why };
    let proxies = Proxies::from_env().map_err(unusable)?;
    let builder = reqwest::Client::builder()
        .proxy(reqwest::Proxy::custom(move |url| proxies.select(url)))
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .user_agent(USER_AGENT);
    let builder = match endpoint.unverified {
        true => builder.danger_accept_invalid_certs(true),
        false => {
            let trust = Trust::system_reloaded().with_bundle(endpoint.authorities.as_deref().unwrap_or_default());
            let trust = trust.map_err(|why| unusable(format!("ca_file: {why}")))?;
            builder.tls_backend_preconfigured(trust.client_config().map_err(unusable)?)
        }
    };
    builder.build().map_err(|error| unusable(root_cause(&error)))
}

/// Names an endpoint in an error, with its proxy if it has one, because the response may be the proxy's.
pub(super) fn route(endpoint: &Endpoint) -> String {
    let Endpoint { host, plain, .. } = endpoint;
    let url = reqwest::Url::parse(&format!("{}://{host}", if *plain { "http" } else { "https" })).ok();
    match url.and_then(|url| Proxies::from_env().ok()?.select(&url)) {
        Some(proxy) => format!("{host} through the proxy {}", proxy.host_str().unwrap_or_default()),
        None => host.clone(),
    }
}
