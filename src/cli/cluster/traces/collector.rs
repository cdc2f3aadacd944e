//! The exporter's HTTP client.
//!
//! Unlike the default one, it selects proxies and trusts certificates as Go does, sends a password in the URL as basic
//! authentication, keeps credentials from other origins on a redirect, and logs the cause of a failure.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use phalanx_image::redirects::{self, SendError};
use phalanx_security::proxy::Proxies;
use phalanx_security::trust::Trust;
use phalanx_sys::errors::in_one_line;
use reqwest::Url;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, USER_AGENT};
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::Env;

/// Default timeout of one request to the collector.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Collector {
    client: reqwest::Client,
    url: Url,
    is_failing: AtomicBool,
}

impl Collector {
    pub fn new(url: Url, env: Env<'_>) -> Result<Self, String> {
        let proxies = Proxies::from_env()?;
        let timeout_ms = setting(env, "TIMEOUT").and_then(|(_, value)| value.parse::<u64>().ok());
        let client = redirects::client_builder(Some(proxies))
            .tls_backend_preconfigured(tls(env)?)
            .timeout(timeout_ms.filter(|ms| *ms > 0).map_or(EXPORT_TIMEOUT, Duration::from_millis))
            .build();
        Ok(Self { client: client.map_err(|error| in_one_line(&error))?, url, is_failing: AtomicBool::new(false) })
    }
}

#[async_trait::async_trait]
impl HttpClient for Collector {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let (head, body) = request.into_parts();
        // Any configured header may be an API key, and a redirect removes only `Authorization`.
        let has_key = head.headers.keys().any(|name| ![AUTHORIZATION, CONTENT_TYPE, USER_AGENT].contains(name));
        let allow = move |first: &Url, next: &Url| match has_key && first.origin() != next.origin() {
            true => Err(SendError::Redirect(format!("refusing to send the configured headers to {next}"))),
            false => Ok(()),
        };
        let sent = redirects::send(self.client.post(self.url.clone()).headers(head.headers).body(body), allow).await;
        let failure = match &sent {
            Ok(response) => response.error_for_status_ref().err().map(|error| in_one_line(&error)),
            Err(error) => Some(in_one_line(error)),
        };
        // Log once per outage.
        if !self.is_failing.swap(failure.is_some(), Ordering::Relaxed)
            && let Some(error) = failure
        {
            tracing::warn!(%error, "cannot reach the trace collector; spans may be dropped");
        }
        // The exporter decides by the status and `Retry-After` whether to retry.
        let sent = sent?;
        let mut response = Response::new(Bytes::new());
        *response.status_mut() = sent.status();
        *response.headers_mut() = sent.headers().clone();
        Ok(response)
    }
}

/// The name and value of an exporter variable. The one for traces takes precedence.
fn setting(env: Env<'_>, suffix: &str) -> Option<(String, String)> {
    let names = [format!("OTEL_EXPORTER_OTLP_TRACES_{suffix}"), format!("OTEL_EXPORTER_OTLP_{suffix}")];
    names.into_iter().find_map(|name| env(&name).map(|value| (name, value)))
}

fn tls(env: Env<'_>) -> Result<ClientConfig, String> {
    let read = |suffix: &str| {
        let Some((name, path)) = setting(env, suffix) else { return Ok(None) };
        std::fs::read(&path).map(Some).map_err(|error| format!("cannot read {name} {path}: {error}"))
    };
    let trust = match read("CERTIFICATE")? {
        Some(pem) => Trust::none().with_bundle(&pem).map_err(|why| format!("OTEL_EXPORTER_OTLP_CERTIFICATE: {why}"))?,
        None => Trust::system(),
    };
    let mut config = trust.client_config()?;
    match (read("CLIENT_CERTIFICATE")?, read("CLIENT_KEY")?) {
        (Some(chain), Some(key)) => {
            let invalid = |why: String| format!("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE or its key is invalid: {why}");
            let chain = CertificateDer::pem_slice_iter(&chain).map_while(Result::ok).collect();
            let key = PrivateKeyDer::from_pem_slice(&key).map_err(|error| invalid(error.to_string()))?;
            let key = CertifiedKey::from_der(chain, key, config.crypto_provider());
            let key = key.map_err(|error| invalid(error.to_string()))?;
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
        }
        (None, None) => {}
        _ => return Err("set both OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY".to_owned()),
    }
    Ok(config)
}
