//! The HTTP client that `object_store` uses, in place of its own.
//!
//! It never follows a redirect, so credentials reach only the configured host. It limits the size of every response
//! except a backup, and turns an error response into a one-line [`Failure`].

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use futures::TryStreamExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use phalanx_security::proxy::Proxies;
use phalanx_security::trust::Trust;
use phalanx_sys::errors::root_cause;
use reqwest::header::{CONTENT_LENGTH, HeaderMap};
use reqwest::{Client, Method, Proxy, StatusCode, Url, redirect};

/// Limit for a response that is not a backup. A page of 1,000 object names is smaller.
pub const RESPONSE_BYTES_MAX: usize = 4 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Long, because the service sends nothing while a part is being uploaded.
const READ_TIMEOUT: Duration = Duration::from_secs(300);
const REGION_CHARS_MAX: usize = 64;
/// Error codes that are retried whatever the status. `RequestTimeout` has 400, and a failed completion has 200.
const TRANSIENT_CODES: [&str; 7] = [
    "InternalError",
    "RequestTimeout",
    "RequestTimeoutException",
    "ServiceUnavailable",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
];

/// A failed request. It is the root cause of the error that `object_store` returns.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Failure {
    reason: String,
    /// Whether a retry may succeed.
    pub transient: bool,
    /// Whether the object does not exist.
    pub missing: bool,
}

#[derive(Clone)]
pub struct Transport {
    client: Client,
    proxies: Option<Proxies>,
    for_credentials: bool,
    /// The region for which the requests to a bucket are signed.
    region: Option<String>,
}

impl Transport {
    /// With `tls`, the client accepts only HTTPS and trusts `ca_bundle` in addition to the system's CAs. With
    /// `proxy`, it honors the proxy variables of the environment.
    pub fn new(tls: bool, proxy: bool, ca_bundle: &[u8]) -> Result<Self, String> {
        // reqwest uses the process-wide provider. This fails harmlessly if one is already installed.
        let _ = phalanx_sys::tls::provider().install_default();
        let failed = |error: reqwest::Error| root_cause(&error).to_string();
        let builder = Client::builder()
            .redirect(redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .user_agent(concat!("phalanx/", env!("CARGO_PKG_VERSION")));
        let builder = match tls {
            true => {
                let trust = Trust::system_reloaded().with_bundle(ca_bundle)?;
                builder.https_only(true).tls_backend_preconfigured(trust.client_config()?)
            }
            // Skips loading the system's CAs, which a minimal machine may not have.
            false => builder.tls_certs_only(Vec::new()),
        };
        let proxies = proxy.then(Proxies::from_env).transpose()?;
        let builder = match proxies.clone() {
            Some(proxies) => builder.proxy(Proxy::custom(move |url| proxies.select(url))),
            None => builder.no_proxy(),
        };
        Ok(Self { client: builder.build().map_err(failed)?, proxies, for_credentials: false, region: None })
    }

    /// Marks the client as one whose requests are signed for `region`.
    pub fn for_region(self, region: &str) -> Self {
        Self { region: Some(region.to_owned()), ..self }
    }

    /// Marks the client as one that fetches credentials, and never a backup.
    pub fn for_credentials(self) -> Self {
        Self { for_credentials: true, ..self }
    }

    fn failure(&self, reason: String, transient: bool) -> HttpError {
        let reason = if self.for_credentials { format!("cannot get role credentials: {reason}") } else { reason };
        HttpError::new(HttpErrorKind::Unknown, Failure { reason, transient, missing: false })
    }

    fn network_failure(&self, host: &str, error: &HttpError) -> HttpError {
        let request_error = std::error::Error::source(error).and_then(|source| source.downcast_ref::<reqwest::Error>());
        let transient = !request_error.is_some_and(reqwest::Error::is_builder);
        self.failure(format!("the request to {host} failed: {}", root_cause(error)), transient)
    }

    /// Names the host of a request, and its proxy, because a failed connection may be the fault of either.
    fn route(&self, host: &str, url: &str) -> String {
        let proxy = self.proxies.as_ref().and_then(|proxies| proxies.select(&Url::parse(url).ok()?));
        proxy.map_or_else(|| host.to_owned(), |proxy| format!("{host} through the proxy {}", host_of(&proxy)))
    }

    /// Returns advice if an error response shows that the request was meant for another region.
    fn region_advice(&self, status: StatusCode, headers: &HeaderMap, body: &str) -> Option<String> {
        let signed_for = self.region.as_ref()?;
        let in_header = headers.get("x-amz-bucket-region").and_then(|value| value.to_str().ok());
        let region =
            in_header.map(str::to_owned).or_else(|| elements(body, "Region").next()).filter(|it| is_region(it))?;

        // Some services name the region in every response.
        match status.as_u16() {
            301 | 307 | 400 if region != *signed_for => Some(format!(
                "; the bucket is in the region {region}, not {signed_for}: set AWS_REGION={region}, and if you set an \
                 endpoint, use that region's"
            )),
            301 | 307 => Some(format!(
                "; the bucket is in the region {region}, as AWS_REGION says, but the endpoint does not serve it"
            )),
            _ => None,
        }
    }

    async fn read_limited(&self, host: &str, body: HttpResponseBody) -> Result<Vec<u8>, HttpError> {
        let (mut chunks, mut bytes) = (body.bytes_stream(), Vec::new());
        while let Some(chunk) = chunks.try_next().await.map_err(|error| self.network_failure(host, &error))? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > RESPONSE_BYTES_MAX {
                return Err(self.failure(format!("the response from {host} is too large"), false));
            }
        }
        Ok(bytes)
    }
}

/// Omits the proxies, whose URLs may contain a password.
impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport").field("region", &self.region).finish_non_exhaustive()
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (method, uri) = (request.method().clone(), request.uri());
        let port = uri.port_u16().map(|port| format!(":{port}")).unwrap_or_default();
        let host = format!("{}{port}", uri.host().unwrap_or_default());
        let route = self.route(&host, &uri.to_string());
        let is_download = !self.for_credentials && method == Method::GET && uri.query().is_none();
        if !matches!(method, Method::GET | Method::HEAD) {
            // reqwest omits it for an empty body. Google Cloud Storage requires it for POST, and AWS for PUT.
            let length = request.body().content_length();
            request.headers_mut().insert(CONTENT_LENGTH, length.into());
        }
        let response = self.client.call(request).await.map_err(|error| self.network_failure(&route, &error))?;
        let status = response.status();
        if status.is_success() && is_download {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = self.read_limited(&host, body).await;
        let body = if status.is_success() { body? } else { body.unwrap_or_default() };
        let text = String::from_utf8_lossy(&body);
        // CompleteMultipartUpload sends its status before it knows the result, so a 200 can contain an error.
        if status.is_success() && !(method == Method::POST && text.contains("<Error>")) {
            return Ok(HttpResponse::from_parts(head, body.into()));
        }
        let details: Vec<String> = ["Code", "Message"].iter().filter_map(|name| elements(&text, name).next()).collect();
        let lacks_checksum = text.contains("Content-MD5") && text.contains("Object Lock");
        let advice = if lacks_checksum { "; set AWS_REQUEST_CHECKSUM_CALCULATION=when_supported" } else { "" };
        let advice = self.region_advice(status, &head.headers, &text).unwrap_or_else(|| advice.to_owned());
        let reason = match details.join(": ").lines().next() {
            Some(details) => format!("{host} rejected the request: {details}{advice}"),
            None => format!("{host} returned {status}{advice}"),
        };
        if status == StatusCode::NOT_FOUND && !self.for_credentials && !text.contains("NoSuchBucket") {
            return Err(HttpError::new(HttpErrorKind::Unknown, Failure { reason, transient: false, missing: true }));
        }
        Err(self.failure(reason, is_transient(status.as_u16(), &text)))
    }
}

/// The host and port of a URL, without its credentials.
pub fn host_of(url: &Url) -> String {
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    format!("{}{port}", url.host_str().unwrap_or_default())
}

/// Whether a service's text may be shown as a region, and pasted into a shell.
fn is_region(text: &str) -> bool {
    (1..=REGION_CHARS_MAX).contains(&text.len())
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter))
}

/// Whether a request with this error response may succeed if it is repeated.
pub fn is_transient(status: u16, body: &str) -> bool {
    matches!(status, 408 | 429 | 500..) || elements(body, "Code").any(|code| TRANSIENT_CODES.contains(&code.as_str()))
}

/// The content of each XML element called `name`. The elements that are read have no attributes and do not nest.
pub fn elements<'a>(xml: &'a str, name: &str) -> impl Iterator<Item = String> + use<'a> {
    let (start, end) = (format!("<{name}>"), format!("</{name}>"));
    let mut rest = xml;
    std::iter::from_fn(move || {
        let (text, after) = rest.split_once(&start)?.1.split_once(&end)?;
        rest = after;
        let entities = [("&quot;", "\""), ("&apos;", "'"), ("&lt;", "<"), ("&gt;", ">"), ("&amp;", "&")];
        Some(entities.iter().fold(text.to_owned(), |text, (entity, plain)| text.replace(entity, plain)))
    })
}
