//! Builds the HTTP clients for registries, with their CA certificates and this machine's proxy settings.
//!
//! This reads files, so it must not run on an async thread. Called by `remote`.

use std::time::Duration;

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
    let unusable = |error: reqwest::Error| ImageError::Setting {
        what: format!("registry {}", endpoint.host),
        why: root_cause(&error),
    };
    let client = |alone: bool| -> reqwest::Result<reqwest::Client> {
        let authorities: Vec<reqwest::Certificate> =
            authorities(endpoint).map(|der| reqwest::Certificate::from_der(&der)).collect::<Result<_, _>>()?;
        let builder = reqwest::Client::builder();
        let mut builder = match alone {
            true => builder.tls_certs_only(authorities),
            false => builder.tls_certs_merge(authorities),
        }
        .danger_accept_invalid_certs(endpoint.unverified)
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .user_agent(USER_AGENT);
        let but = || proxy("NO_PROXY").and_then(|hosts| reqwest::NoProxy::from_string(&hosts));
        if let Some(url) = proxy("HTTPS_PROXY") {
            builder = builder.proxy(reqwest::Proxy::https(url)?.no_proxy(but()));
        }
        if let Some(url) = proxy("HTTP_PROXY") {
            builder = builder.proxy(reqwest::Proxy::http(url)?.no_proxy(but()));
        }
        builder.build()
    };
    match client(false) {
        // Plain HTTP needs no root certificates, and a minimal machine may have none.
        Err(_) if endpoint.plain => client(true),
        made => made,
    }
    .map_err(unusable)
}

/// Splits the CA bundle into single certificates, because the client reads only the first one of a file.
fn authorities(endpoint: &Endpoint) -> impl Iterator<Item = Vec<u8>> {
    endpoint.authorities.iter().flat_map(|pem| {
        let all = x509_parser::pem::Pem::iter_from_buffer(pem).flatten();
        all.filter(|pem| pem.label == "CERTIFICATE").map(|pem| pem.contents)
    })
}

/// Reads a proxy environment variable in upper or lower case.
fn proxy(name: &str) -> Option<String> {
    [name.to_owned(), name.to_lowercase()]
        .iter()
        .find_map(|name| std::env::var(name).ok())
        .filter(|url| !url.is_empty())
}
