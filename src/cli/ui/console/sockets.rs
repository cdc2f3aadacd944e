//! Serves long-running requests over WebSockets: exec sessions, watches and followed logs.
//!
//! A browser allows only six HTTP connections per address across all tabs, but hundreds of WebSockets. It cannot set
//! `Authorization` on a WebSocket, so the token is sent as a subprotocol name, as Kubernetes' API servers also allow.

use std::sync::Arc;

use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{FromRequestParts, Request};
use axum::http::{HeaderMap, header};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures::{SinkExt, Stream, StreamExt};
use phalanx_api::Status;
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::{ACCEPT_TABLE, ApiClient};
use phalanx_cli_kubectl::proxy::forward::{Forwarder, Server};
use phalanx_runtime::attach::Channel;
use phalanx_sys::percent;
use serde_json::{Value, json};

use super::clusters::Clusters;
use super::pass::Pass;
use super::tunnel;

/// The subprotocol for a command in a container.
const COMMAND: &str = "v5.channel.k8s.io";
/// The subprotocol that streams a GET response as binary messages. An error is a text message with a `Status`.
const ANSWER: &str = "answer.phalanx";
const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";
/// Followed by the percent-encoded name of the page's context.
const CONTEXT_PROTOCOL: &str = "context.phalanx.";

/// Returns whether a request asks for a WebSocket upgrade.
pub fn is_asked(headers: &HeaderMap) -> bool {
    headers.get(header::UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Serves a WebSocket request.
///
/// # Errors
/// 401 without the token, or 400 for an invalid upgrade or an unknown context.
pub async fn serve(pass: &Pass, clusters: &Clusters, request: Request) -> Result<Response, Status> {
    let (mut head, _) = request.into_parts();
    let may = token(&head.headers).is_some_and(|token| pass.admits(&format!("Bearer {token}")));
    if !may {
        return Err(Status::unauthorized());
    }
    let context = protocol(&head.headers, CONTEXT_PROTOCOL).map(percent::decode);
    let cluster = Arc::clone(clusters.named(context.as_deref())?);
    let upgrade = WebSocketUpgrade::from_request_parts(&mut head, &()).await;
    let upgrade = upgrade.map_err(|_| Status::bad_request("Upgrade request required"))?;
    let upgrade = upgrade.protocols([COMMAND, ANSWER, tunnel::PROTOCOL]);
    if upgrade.selected_protocol().is_some_and(|chosen| chosen == tunnel::PROTOCOL) {
        return Ok(upgrade.on_upgrade(move |browser| async move { tunnel::serve(&cluster, browser).await }));
    }
    let is_command = upgrade.selected_protocol().is_some_and(|chosen| chosen == COMMAND);
    let path = head.uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
    Ok(upgrade.on_upgrade(move |mut browser| async move {
        let carried = match cluster.forwarder().await {
            Ok(forwarder) if is_command => command(&forwarder.now().await.client, &path, &mut browser).await,
            Ok(forwarder) => answer(&forwarder, &path, &mut browser).await,
            Err(error) => Err(error),
        };
        if let Err(error) = carried {
            let status = status(&error).to_string();
            let message = match is_command {
                // Use the channel on which a command reports its own exit.
                true => Message::Binary([&[Channel::Status as u8], status.as_bytes()].concat().into()),
                false => Message::Text(status.into()),
            };
            // The browser may already have disconnected.
            let _ = browser.send(message).await;
        }
        let _ = browser.send(Message::Close(None)).await;
    }))
}

fn status(error: &CliError) -> Value {
    match error {
        CliError::Server { code, reason, message } => json!({"code": code, "reason": reason, "message": message}),
        other => json!({"code": 503, "message": other.to_string()}),
    }
}

fn token(headers: &HeaderMap) -> Option<String> {
    String::from_utf8(URL_SAFE_NO_PAD.decode(protocol(headers, TOKEN_PROTOCOL)?).ok()?).ok()
}

/// Returns the rest of the subprotocol that starts with `prefix`.
fn protocol<'a>(headers: &'a HeaderMap, prefix: &str) -> Option<&'a str> {
    let values = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).find_map(|name| name.trim().strip_prefix(prefix))
}

/// Returns whether a message from the browser means that it has disconnected. It sends nothing else.
fn is_gone(message: Option<&Result<Message, axum::Error>>) -> bool {
    matches!(message, None | Some(Ok(Message::Close(_)) | Err(_)))
}

/// Starts a GET, and fails if its server is abandoned before the response begins.
async fn open(
    server: &Server,
    path: &str,
    accept: &str,
) -> Result<impl Stream<Item = Result<Bytes, CliError>> + Unpin + use<>, CliError> {
    tokio::select! {
        opened = server.client.stream(path, accept) => opened,
        () = server.left.cancelled() => {
            Err(CliError::Unreachable { server: server.client.server.clone(), why: "it is no longer available".into() })
        }
    }
}

/// Relays a GET response until it ends, its server is abandoned, or the browser disconnects.
async fn answer(forwarder: &Forwarder, path: &str, browser: &mut WebSocket) -> Result<(), CliError> {
    let accept = if path.contains("watch=1") { ACCEPT_TABLE } else { "*/*" };
    let mut server = forwarder.now().await;
    let mut opened = open(&server, path, accept).await;
    if matches!(opened, Err(CliError::Unreachable { .. })) {
        server = forwarder.another(&server).await?;
        opened = open(&server, path, accept).await;
    }
    let mut pieces = opened?;
    loop {
        tokio::select! {
            piece = pieces.next() => match piece {
                Some(piece) => {
                    if browser.send(Message::Binary(piece?)).await.is_err() {
                        return Ok(());
                    }
                }
                None => return Ok(()),
            },
            message = browser.next() => {
                if is_gone(message.as_ref()) {
                    return Ok(());
                }
            }
            () = server.left.cancelled() => return Ok(()),
        }
    }
}

/// Relays the streams of a command until either side closes.
async fn command(client: &ApiClient, path: &str, browser: &mut WebSocket) -> Result<(), CliError> {
    let (mut to, mut from) = client.websocket(path).await?.into_stream().split();
    loop {
        tokio::select! {
            message = browser.next() => match message {
                Some(Ok(Message::Binary(bytes))) => to.send(bytes.to_vec().into()).await.map_err(CliError::new)?,
                message if is_gone(message.as_ref()) => return Ok(()),
                _ => {}
            },
            message = from.next() => match message {
                Some(Ok(message)) if message.is_binary() => {
                    if browser.send(Message::Binary(message.into_data())).await.is_err() {
                        return Ok(());
                    }
                }
                Some(Ok(_)) => {}
                Some(Err(_)) | None => return Ok(()),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_found_among_the_websocket_subprotocols() {
        let mut headers = HeaderMap::new();
        assert_eq!(token(&headers), None);
        let value = format!("{COMMAND}, {TOKEN_PROTOCOL}{}", URL_SAFE_NO_PAD.encode("secret"));
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, value.parse().expect("a header"));
        assert_eq!(token(&headers).as_deref(), Some("secret"));
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, format!("{TOKEN_PROTOCOL}!").parse().expect("a header"));
        assert_eq!(token(&headers), None);
    }
}
