//! Follows HTTP redirects without passing credentials on to another origin.
//!
//! reqwest's own policy compares each hop only with the one before, and restores the headers of the first request at each hop: after
//! A → B → B, the second request to B carries A's `Authorization`. So clients start from [`client_builder`] and send
//! through [`send`].

use phalanx_security::proxy::Proxies;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, LOCATION};
use reqwest::{ClientBuilder, Method, Proxy, RequestBuilder, Response, Url};

/// As many as Go's client follows.
pub(super) const REDIRECTS_MAX: usize = 10;
const USER_AGENT: &str = concat!("phalanx/", env!("CARGO_PKG_VERSION"));

/// The reason why a request has no final response.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error(transparent)]
    Http(#[from] reqwest::Error),
    /// A redirect was rejected for this reason.
    #[error("{0}")]
    Redirect(String),
}

/// Starts a client that follows no redirect by itself, and uses only the given proxies. The caller sets its timeouts
/// and its TLS configuration.
pub fn client_builder(proxies: Option<Proxies>) -> ClientBuilder {
    // reqwest uses the process-wide crypto provider. This fails harmlessly if one is already installed.
    let _ = phalanx_sys::tls::provider().install_default();

    let builder = ClientBuilder::new().redirect(reqwest::redirect::Policy::none()).user_agent(USER_AGENT);
    match proxies {
        Some(proxies) => builder.proxy(Proxy::custom(move |url| proxies.select(url))),
        None => builder.no_proxy(),
    }
}

/// Sends a request and follows its redirects. `Authorization` is dropped permanently once a redirect changes the
/// scheme, the host or the port. `allow` receives the first URL and the next one, and may reject the redirect.
///
/// # Errors
/// A request fails, `allow` rejects a redirect, or there are too many.
pub async fn send(
    request: RequestBuilder,
    allow: impl Fn(&Url, &Url) -> Result<(), SendError>,
) -> Result<Response, SendError> {
    let (client, request) = request.build_split();
    let mut request = request?;
    let first = request.url().clone();
    for _ in 0..=REDIRECTS_MAX {
        // A streamed body cannot be sent twice.
        let again = request.try_clone();
        let response = client.execute(request).await?;
        let (Some(mut next), Some(url)) = (again, location(&response)) else { return Ok(response) };
        allow(&first, &url)?;
        if url.origin() != first.origin() {
            next.headers_mut().remove(AUTHORIZATION);
        }
        if response.status().as_u16() <= 303 && next.method() != Method::HEAD {
            *next.method_mut() = Method::GET;
            *next.body_mut() = None;
            next.headers_mut().remove(CONTENT_TYPE);
        }
        *next.url_mut() = url;
        request = next;
    }
    Err(SendError::Redirect(format!("more than {REDIRECTS_MAX} redirects")))
}

/// For [`send`]: allows every redirect.
pub fn anywhere(_first: &Url, _next: &Url) -> Result<(), SendError> {
    Ok(())
}

/// Returns the target of a redirect response.
pub(super) fn location(response: &Response) -> Option<Url> {
    let is_redirect = matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308);
    let location = response.headers().get(LOCATION).filter(|_| is_redirect)?;
    response.url().join(std::str::from_utf8(location.as_bytes()).ok()?).ok()
}
