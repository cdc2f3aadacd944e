//! A watch that resumes on another server when its own is lost, without missing or repeating events.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use serde_json::Value;
use tokio::time::Instant;

use super::ApiClient;
use crate::CliError;

/// Longest line of a watch, in bytes. The server's limit for an object is far below.
const EVENT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Requests periodic bookmarks. Without them, an idle watch would resume from a version that the next server has
/// compacted, and miss events.
pub const BOOKMARKS: (&str, &str) = ("allowWatchBookmarks", "true");
/// Delay before resuming, so that a server that drops every watch is not flooded.
const PAUSE: Duration = Duration::from_millis(50);

/// A streamed response body.
pub type Pieces = BoxStream<'static, Result<Bytes, CliError>>;

/// A watch in progress.
pub struct Watch {
    client: ApiClient,
    path: String,
    accept: String,
    pieces: Pieces,
    lines: Lines,
    /// The resource version of the last event; empty before the first.
    version: String,
    /// When the request timeout ends the watch.
    until: Option<Instant>,
}

impl Watch {
    /// # Errors
    /// The request fails.
    pub(super) async fn start(client: ApiClient, path: &str, accept: &str) -> Result<Self, CliError> {
        let until = client.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let pieces = client.pieces(path, accept).await?;
        let (path, accept) = (path.to_owned(), accept.to_owned());
        Ok(Self { client, path, accept, pieces, lines: Lines::default(), version: String::new(), until })
    }

    /// Returns the next event: its type (`ADDED`, `MODIFIED`, `DELETED`, `BOOKMARK`) and object. Returns `None` when
    /// the watch ends or [times out](Self::is_over). An `ERROR` event becomes an error, such as 410 Gone for a
    /// compacted version.
    pub async fn next(&mut self) -> Option<Result<(String, Value), CliError>> {
        match self.until {
            Some(until) => tokio::time::timeout_at(until, self.event()).await.ok()?,
            None => self.event().await,
        }
    }

    /// Returns whether the request timeout has elapsed. As in kubectl, `wait` then starts a new watch and `get -w`
    /// ends.
    pub fn is_over(&self) -> bool {
        self.until.is_some_and(|until| until <= Instant::now())
    }

    async fn event(&mut self) -> Option<Result<(String, Value), CliError>> {
        loop {
            if let Some(line) = self.lines.next() {
                let event = parse_event(&line);
                if let Ok((_, object)) = &event {
                    self.version = version(object).unwrap_or(&self.version).to_owned();
                }
                return Some(event);
            }
            let Some(piece) = self.pieces.next().await else {
                match self.resume_after_end().await? {
                    Ok(()) => continue,
                    Err(error) => return Some(Err(error)),
                }
            };
            let lost = match piece {
                Ok(piece) if self.lines.push(&piece) => continue,
                Ok(_) => return Some(Err(CliError::new("the server sent an event that is too long"))),
                Err(lost) => lost,
            };
            let path = from(&self.path, &self.version).filter(|_| self.client.servers.goes_on());
            let Some(path) = path else { return Some(Err(lost)) };
            tokio::time::sleep(PAUSE).await;
            tracing::debug!(error = %lost, %path, "resuming the watch on another server");
            match self.client.pieces(&path, &self.accept).await {
                Ok(pieces) => (self.pieces, self.lines) = (pieces, Lines::default()),
                Err(error) => return Some(Err(error)),
            }
        }
    }

    /// Resumes a watch that its server has ended, as a stale one does. Waits out a lost quorum, during which all
    /// servers refuse watches. Returns `None` if the watch is meant to end, or cannot be resumed.
    async fn resume_after_end(&mut self) -> Option<Result<(), CliError>> {
        let path = from(&self.path, &self.version).filter(|path| !path.contains("timeoutSeconds="))?;
        let mut is_reported = false;
        loop {
            tokio::time::sleep(PAUSE).await;
            match self.client.pieces(&path, &self.accept).await {
                Ok(pieces) => {
                    self.pieces = pieces;
                    self.lines = Lines::default();
                    return Some(Ok(()));
                }
                Err(CliError::Server { code: 503, message, .. }) => {
                    if !std::mem::replace(&mut is_reported, true) {
                        self.client.servers.notify(&format!("{message}; waiting ..."));
                    }
                }
                Err(error) => return Some(Err(error)),
            }
        }
    }
}

/// Returns the path that resumes a watch after `version`, or after its initial version if `version` is empty. A watch
/// that started without a version cannot be resumed, because its first events are unordered.
fn from(path: &str, version: &str) -> Option<String> {
    let (resource, parameters) = path.split_once('?')?;
    let is_version = |parameter: &&str| parameter.starts_with("resourceVersion=");
    let own = parameters.split('&').find(is_version)?;
    if version.is_empty() {
        return Some(path.to_owned());
    }
    let others = parameters.split('&').filter(|parameter| *parameter != own);
    let all: Vec<String> = others.map(str::to_owned).chain([format!("resourceVersion={version}")]).collect();
    Some(format!("{resource}?{}", all.join("&")))
}

/// Returns the resource version of an event's object, or of the object in its table row.
fn version(object: &Value) -> Option<&str> {
    let of = |path: &str| object.pointer(path)?.as_str().filter(|version| !version.is_empty());
    of("/rows/0/object/metadata/resourceVersion").or_else(|| of("/metadata/resourceVersion"))
}

/// Splits bytes into lines.
#[derive(Default)]
struct Lines {
    buffer: Vec<u8>,
    scanned: usize,
}

impl Lines {
    /// False when a line is too long.
    fn push(&mut self, piece: &[u8]) -> bool {
        self.buffer.extend_from_slice(piece);
        self.buffer.len() <= EVENT_BYTES_MAX
    }

    /// Returns the next complete, non-empty line.
    fn next(&mut self) -> Option<Vec<u8>> {
        while let Some(end) = self.buffer[self.scanned..].iter().position(|b| *b == b'\n') {
            let line: Vec<u8> = self.buffer.drain(..=self.scanned + end).collect();
            self.scanned = 0;
            if !line.iter().all(u8::is_ascii_whitespace) {
                return Some(line);
            }
        }
        self.scanned = self.buffer.len();
        None
    }
}

fn parse_event(line: &[u8]) -> Result<(String, Value), CliError> {
    let mut event: Value = serde_json::from_slice(line)?;
    let object = event["object"].take();
    match event["type"].as_str() {
        Some("ERROR") => {
            let body = serde_json::to_vec(&object)?;
            Err(CliError::from_answer(500, &body))
        }
        Some(kind) => Ok((kind.to_owned(), object)),
        None => Err(CliError::new("the server sent an event without a type")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_watch_is_split_at_newlines_across_chunk_boundaries() {
        let mut lines = Lines::default();
        assert!(lines.push(b"{\"type\":\"ADDED\",") && lines.next().is_none());
        assert!(lines.push(b"\"object\":{\"a\":1}}\n{\"type\":\"DELETED\",\"object\":"));
        let event = |line: Option<Vec<u8>>| parse_event(&line.expect("a line")).expect("an event");
        assert_eq!(event(lines.next()), ("ADDED".to_owned(), json!({"a": 1})));
        assert!(lines.next().is_none() && lines.push(b"{}}\n\n"));
        assert_eq!(event(lines.next()).0, "DELETED");
        assert!(lines.next().is_none());
    }

    #[test]
    fn an_error_event_is_an_error() {
        let error = parse_event(
            br#"{"type":"ERROR","object":{"kind":"Status","code":410,"reason":"Expired","message":"too old"}}"#,
        );
        assert_eq!(error.expect_err("error").to_string(), "Error from server (Expired): too old");
    }

    #[test]
    fn a_watch_resumes_after_its_last_event() {
        let path = "/api/v1/pods?watch=1&resourceVersion=5&labelSelector=a%3Db";
        assert_eq!(from(path, "").as_deref(), Some(path));
        assert_eq!(from(path, "9").as_deref(), Some("/api/v1/pods?watch=1&labelSelector=a%3Db&resourceVersion=9"));
        assert_eq!((from("/api/v1/pods?watch=1", "9"), from("/api/v1/pods", "9")), (None, None));
        let object = json!({"metadata": {"resourceVersion": "7"}});
        assert_eq!(version(&object), Some("7"));
        assert_eq!(version(&json!({"metadata": {"resourceVersion": ""}, "rows": [{"object": object}]})), Some("7"));
        assert_eq!(version(&json!({"rows": []})), None);
    }
}
