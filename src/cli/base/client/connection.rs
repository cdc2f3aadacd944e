//! A connection for one request at a time, for load generators.
//!
//! A load generator shares the CPU with the server that it measures. So with a client certificate, requests go straight
//! to hyper, without the pool, queue, timers and retries of [`ApiClient`]. Any other configuration uses that client.

use std::sync::Arc;

use axum::http::{HeaderValue, Request, Uri, header};
use bytes::Bytes;
use futures::StreamExt;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::client::legacy::connect::HttpConnector;
use kube::client::ConfigExt;
use tower::ServiceExt;

use super::{ApiClient, CONNECT_TIMEOUT, JSON, Payload, Pieces};
use crate::CliError;

/// A connection to the current server of an [`ApiClient`].
pub struct Connection {
    client: ApiClient,
    direct: Option<Direct>,
}

struct Direct {
    sender: SendRequest<Full<Bytes>>,
    /// The index of the server.
    at: usize,
    host: HeaderValue,
}

impl Connection {
    /// Connects to the client's current server.
    pub async fn open(client: &ApiClient) -> Result<Self, CliError> {
        let is_plain = client.timeout.is_none() && client.root.is_empty();
        let Some(config) = client.config.as_deref().filter(|config| is_plain && needs_only_tls(config)) else {
            return Ok(Self { client: client.clone(), direct: None });
        };
        let at = client.servers.asked().0;
        let url: Uri = client.servers.url().parse().map_err(CliError::new)?;
        let host = url.authority().map_or("", |authority| authority.as_str());
        let host = HeaderValue::from_str(host).map_err(CliError::new)?;
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let tls = config.rustls_https_connector_with_connector(tcp).map_err(CliError::new)?;
        let stream = tls.oneshot(url).await.map_err(|e| client.servers.truncated(at, &*e))?;
        let (sender, connection) = handshake(stream).await.map_err(|e| client.servers.truncated(at, &e))?;
        // The task ends when the sender and the last response are dropped. Its errors reach them too.
        tokio::spawn(connection);
        Ok(Self { client: client.clone(), direct: Some(Direct { sender, at, host }) })
    }

    /// Sends a request and returns the JSON body unparsed. A non-success status is an error. Read the body to its end
    /// before the next request.
    pub async fn send(&mut self, method: &str, path: &str, payload: Payload<'_>) -> Result<Pieces, CliError> {
        let servers = Arc::clone(&self.client.servers);
        let Some(direct) = &mut self.direct else {
            // Boxed, so that direct requests do not carry this large future.
            let (at, response) = tokio::select! {
                sent = Box::pin(self.client.send(method, path, JSON, payload)) => sent?,
                late = self.client.too_long(method) => return Err(late),
            };
            let pieces = response.into_body().into_data_stream();
            return Ok(pieces.map(move |piece| piece.map_err(|e| servers.truncated(at, &e))).boxed());
        };
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, direct.host.clone())
            .header(header::ACCEPT, HeaderValue::from_static(JSON));
        if !payload.media_type.is_empty() {
            request = request.header(header::CONTENT_TYPE, payload.media_type);
        }
        let request = request.body(Full::new(Bytes::from(payload.body))).map_err(CliError::new)?;
        let at = direct.at;
        let lost = move |error: hyper::Error| servers.truncated(at, &error);
        direct.sender.ready().await.map_err(&lost)?;
        let response = direct.sender.send_request(request).await.map_err(&lost)?;
        let status = response.status();
        if !status.is_success() {
            let body = response.into_body().collect().await.map_err(&lost)?.to_bytes();
            return Err(CliError::from_answer(status.as_u16(), &body));
        }
        Ok(response.into_body().into_data_stream().map(move |piece| piece.map_err(&lost)).boxed())
    }
}

/// Returns whether requests need no proxy, path prefix or further header.
fn needs_only_tls(config: &kube::Config) -> bool {
    let user = &config.auth_info;
    let has_token = user.token.is_some() || user.token_file.is_some() || user.password.is_some();
    let has_plugin = user.exec.is_some() || user.auth_provider.is_some();
    let impersonates = user.impersonate.is_some() || user.impersonate_groups.is_some();
    let is_relayed = config.proxy_url.is_some() || !config.cluster_url.path().trim_matches('/').is_empty();
    !(has_token || has_plugin || impersonates || is_relayed) && config.headers.is_empty()
}
