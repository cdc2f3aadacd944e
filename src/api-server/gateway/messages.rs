//! Sends a streaming response as WebSocket messages, so that browsers can read it incrementally.
//!
//! The protocols are those of kube-apiserver's `wsstream`. Must never accept anything from the client except a close.

use std::future::ready;
use std::pin::pin;

use axum::extract::FromRequestParts;
use axum::extract::ws::{Message, WebSocketUpgrade};
use axum::http::header;
use axum::http::request::Parts;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{SinkExt, Stream, StreamExt};

use super::connect::{good_bye, unspoken};
use phalanx_api::Status;

const WEB_SOCKET: &[u8] = b"websocket";
const BINARY: &str = "binary.k8s.io";
const BASE64: &str = "base64.binary.k8s.io";

/// How the response's chunks become messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Binary,
    Base64,
    /// A message for each line.
    Lines,
}

/// A client that requested a WebSocket.
pub struct Messages {
    upgrade: WebSocketUpgrade,
    form: Form,
}

impl Messages {
    /// Negotiates a WebSocket for a byte stream. Returns `None` if the client wants plain HTTP.
    ///
    /// # Errors
    /// 400 if the client supports none of the protocols, or the upgrade request is invalid.
    pub async fn of_bytes(head: &mut Parts) -> Result<Option<Messages>, Status> {
        let Some(upgrade) = upgrade(head).await? else { return Ok(None) };
        let upgrade = upgrade.protocols([BINARY, BASE64]);
        let form = match upgrade.selected_protocol() {
            Some(name) if name == BASE64 => Form::Base64,
            Some(_) => Form::Binary,
            None if upgrade.requested_protocols().next().is_none() => Form::Binary,
            None => return Err(unspoken(&head.headers, &header::SEC_WEBSOCKET_PROTOCOL, &[BINARY, BASE64])),
        };
        Ok(Some(Messages { upgrade, form }))
    }

    /// Negotiates a WebSocket for a stream of lines, accepting any subprotocol name. Returns `None` if the client wants
    /// plain HTTP.
    ///
    /// # Errors
    /// 400 if the upgrade request is invalid.
    pub async fn of_lines(head: &mut Parts) -> Result<Option<Messages>, Status> {
        let Some(mut upgrade) = upgrade(head).await? else { return Ok(None) };
        let first = upgrade.requested_protocols().next().cloned();
        if let Some(first) = first {
            upgrade.set_selected_protocol(first);
        }
        Ok(Some(Messages { upgrade, form: Form::Lines }))
    }

    /// Sends the chunks until they end or the client disconnects.
    pub fn answer(self, pieces: impl Stream<Item = Bytes> + Send + 'static) -> Response {
        let form = self.form;
        // An empty first message signals that the response has started.
        let pieces = futures::stream::once(ready(Bytes::new())).chain(pieces);
        let messages = pieces.flat_map(move |piece| futures::stream::iter(messages(form, &piece)));
        self.upgrade.on_upgrade(|socket| async move {
            let (mut to, mut from) = socket.split();
            let mut messages = pin!(messages);
            let finished = loop {
                tokio::select! {
                    message = messages.next() => match message {
                        Some(message) => {
                            if to.send(message).await.is_err() {
                                break false;
                            }
                        }
                        None => break true,
                    },
                    received = from.next() => match received {
                        Some(Ok(Message::Close(_)) | Err(_)) | None => break false,
                        Some(Ok(_)) => {}
                    },
                }
            };
            if finished {
                good_bye(to, from).await;
            }
        })
    }
}

/// The requested WebSocket upgrade, if any.
async fn upgrade(head: &mut Parts) -> Result<Option<WebSocketUpgrade>, Status> {
    if !head.headers.get(header::UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(WEB_SOCKET)) {
        return Ok(None);
    }
    let upgrade = WebSocketUpgrade::from_request_parts(head, &()).await;
    upgrade.map(Some).map_err(|why| Status::bad_request(format!("invalid WebSocket request: {}", why.body_text())))
}

fn messages(form: Form, piece: &Bytes) -> Vec<Message> {
    let text = |text: String| Message::Text(text.into());
    match form {
        Form::Binary => vec![Message::Binary(piece.clone())],
        Form::Base64 => vec![text(STANDARD.encode(piece))],
        Form::Lines => {
            let lines = piece.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
            lines.map(|line| text(String::from_utf8_lossy(line).into_owned())).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_become_protocol_messages() {
        let text = |text: &str| Message::Text(text.to_owned().into());
        let piece = Bytes::from_static(b"{\"a\":1}\n{}\n");
        assert_eq!(messages(Form::Binary, &piece), [Message::Binary(piece.clone())]);
        assert_eq!(messages(Form::Base64, &piece), [text("eyJhIjoxfQp7fQo=")]);
        assert_eq!(messages(Form::Lines, &piece), [text("{\"a\":1}"), text("{}")]);
        assert_eq!(messages(Form::Lines, &Bytes::new()), []);
    }
}
