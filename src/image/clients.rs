//! What speaks to registries over HTTP, with their certificates and through this machine's proxies. It reads files: never made on an async
//! thread. Called by `remote`.

use std::time::Duration;

use super::ImageError;
use super::failure::root_cause;
use super::registries::Endpoint;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A registry that says nothing for so long is asked again.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const USER_AGENT: &str = concat!("phalanx/", env!("CARGO_PKG_VERSION"));

/// What asks an endpoint. It leaves redirects to [`crate::redirects::send`].
pub(super) fn client(endpoint: &Endpoint) -> Result<reqwest::Client, ImageError> {
    // It takes the provider of the process; there is one in this program.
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
        .read_timeout(SILENCE_MAX)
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
        // Without TLS no certificates are needed, and a small machine may have none.
        Err(_) if endpoint.plain => client(true),
        made => made,
    }
    .map_err(unusable)
}

/// Each by itself: the client reads the first of a file.
fn authorities(endpoint: &Endpoint) -> impl Iterator<Item = Vec<u8>> {
    endpoint.authorities.iter().flat_map(|pem| {
        let all = x509_parser::pem::Pem::iter_from_buffer(pem).flatten();
        all.filter(|pem| pem.label == "CERTIFICATE").map(|pem| pem.contents)
    })
}

/// What everybody reads it from, in capitals or not.
fn proxy(name: &str) -> Option<String> {
    [name.to_owned(), name.to_lowercase()]
        .iter()
        .find_map(|name| std::env::var(name).ok())
        .filter(|url| !url.is_empty())
}
