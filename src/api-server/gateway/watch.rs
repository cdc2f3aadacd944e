//! Watches: events as lines of JSON, as messages of a WebSocket, or as protobuf, each sent as soon as it happens.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::request::Parts;
use axum::response::Response;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use rand::RngExt;
use serde_json::{Value, json};
use tokio::time::{Instant, Sleep, sleep_until};

use super::flow::Place;
use super::messages::Messages;
use super::negotiate::{Form, View, form};
use super::request::{self, Query, ResourceRequest};
use super::routes::Gate;
use super::{protobuf, respond, stale};
use phalanx_api::{Cause, Status};
use phalanx_objects::{ObjectEvent, ObjectWatch, VersionMatch, WatchOptions};

/// A watch without `timeoutSeconds` ends after a random time between once and twice this, so that clients rebalance
/// across servers. The same as in Kubernetes.
const TIMEOUT_MIN_S: u64 = 1_800;
/// How many bytes of ready events are batched into one chunk.
const CHUNK_BYTES: usize = 64 * 1024;

struct Stream {
    watch: Option<ObjectWatch>,
    first: Option<Value>,
    request: ResourceRequest,
    form: Form,
    timeout: Pin<Box<Sleep>>,
    /// Each ends the watch. They are polled only when they are woken, not for each event.
    ends: FuturesUnordered<BoxFuture<'static, ()>>,
    bookmarks: bool,
    /// An object has been sent, and with it a table's column definitions.
    has_columns: bool,
    ended: bool,
    _permit: Place,
}

/// The next event of a watch.
enum Next {
    /// Already in the requested form.
    Line(Vec<u8>),
    Event(ObjectEvent),
}

pub async fn serve(
    gate: Arc<Gate>,
    wanted: ResourceRequest,
    head: &mut Parts,
    query: &Query,
    permit: Place,
) -> Result<Response, Status> {
    let form = form(&head.headers, query)?;
    // Of a custom kind, only the metadata has a protobuf schema.
    let has_schema = wanted.kind.custom.is_none() || matches!(form.view, View::Metadata { .. });
    let as_protobuf = protobuf::is_wanted(&head.headers) && has_schema;
    let options = options(&gate, &wanted, query)?;
    let seconds = match query.number("timeoutSeconds")? {
        // A negative timeout expires at once, as in Kubernetes.
        Some(seconds) if seconds != 0 => u64::try_from(seconds).unwrap_or(0),
        _ => rand::rng().random_range(TIMEOUT_MIN_S..=2 * TIMEOUT_MIN_S),
    };
    let until = Instant::now() + Duration::from_secs(seconds.min(u64::from(u32::MAX)));
    let bookmarks = options.bookmarks;
    let stale = stale::until_stale(&**gate.registry.store())?;
    let (watch, first) = match gate.registry.watch(&wanted.kind, wanted.namespace.as_deref(), &options).await {
        Ok(watch) => (Some(watch), None),
        // Clients expect a 410 as an event, after which they list again.
        Err(status) if status.http_code() == 410 => (None, Some(error(&status))),
        Err(status) => return Err(status),
    };
    let messages = Messages::of_lines(head).await?;
    let stopping = permit.end(&gate.stopping);
    // Boxed, because it is moved for each chunk.
    let stream = Box::new(Stream {
        watch,
        first,
        request: wanted,
        form,
        timeout: Box::pin(sleep_until(until)),
        ends: FuturesUnordered::from_iter([stopping.cancelled_owned().boxed(), stale]),
        bookmarks,
        has_columns: false,
        ended: false,
        _permit: permit,
    });
    let lines = futures::stream::unfold(stream, |mut stream| async move {
        let chunk = stream.chunk().await?;
        Some((chunk, stream))
    });
    Ok(match messages {
        Some(messages) => messages.answer(lines),
        None if as_protobuf => {
            let events = lines.map(|lines| Ok::<_, std::convert::Infallible>(protobuf::events(&lines)));
            respond::of(200, protobuf::EVENTS, Body::from_stream(events))
        }
        None => respond::of(200, respond::JSON, Body::from_stream(lines.map(Ok::<_, std::convert::Infallible>))),
    })
}

fn options(gate: &Gate, wanted: &ResourceRequest, query: &Query) -> Result<WatchOptions, Status> {
    let list = request::list_options(&wanted.kind, query)?;
    let initial = query.flag("sendInitialEvents");
    if query.has("sendInitialEvents") && list.version_match != Some(VersionMatch::NotOlderThan) {
        return Err(forbidden("sendInitialEvents requires setting resourceVersionMatch to NotOlderThan"));
    }
    if !query.has("sendInitialEvents") && list.version_match.is_some() {
        return Err(forbidden("resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided"));
    }
    let mut resource_version = list.resource_version;
    if query.has("sendInitialEvents") && !initial && matches!(resource_version.as_str(), "" | "0") {
        // The client declined initial events, so start at the current revision.
        resource_version = gate.registry.store().revision().max(1).to_string();
    }
    Ok(WatchOptions {
        label: list.label,
        field: list.field,
        resource_version,
        send_initial_events: initial,
        bookmarks: query.flag("allowWatchBookmarks"),
    })
}

fn forbidden(why: &str) -> Status {
    let cause = Cause {
        reason: "FieldValueForbidden".to_owned(),
        message: format!("Forbidden: {why}"),
        field: "resourceVersionMatch".to_owned(),
    };
    Status::invalid_kind("meta.k8s.io", "ListOptions", "", vec![cause])
}

fn error(status: &Status) -> Value {
    json!({ "type": "ERROR", "object": status.to_value() })
}

impl Stream {
    /// The next lines; `None` ends the answer cleanly.
    async fn chunk(&mut self) -> Option<Bytes> {
        if self.ended {
            return None;
        }
        let mut lines = Vec::new();
        if let Some(first) = self.first.take() {
            self.line(&mut lines, &first);
            self.ended = true;
            return Some(lines.into());
        }
        let is_text = self.form.is_text(&self.request.kind);
        let watch = self.watch.as_mut()?;
        let next = async {
            match is_text {
                true => watch.next_line().await.map(Next::Line),
                false => watch.next().await.map(Next::Event),
            }
        };
        let mut next = tokio::select! {
            biased;
            _ = self.ends.next() => {
                self.ended = true;
                None
            }
            next = next => next,
            () = &mut self.timeout => {
                self.ended = true;
                // The client resumes from here without missing or repeating anything.
                let progress = watch.progress();
                self.bookmarks.then_some(Next::Event(ObjectEvent::Bookmark(progress)))
            }
        };
        while let Some(event) = next {
            match event {
                Next::Line(line) if lines.is_empty() => lines = line,
                Next::Line(line) => lines.extend_from_slice(&line),
                Next::Event(event) => self.push(&mut lines, event),
            }
            // Batch the events that are ready now.
            next = match self.watch.as_mut().filter(|_| lines.len() < CHUNK_BYTES && !self.ended) {
                Some(watch) if is_text => watch.try_next_line().map(Next::Line),
                Some(watch) => watch.try_next().map(Next::Event),
                None => None,
            };
        }
        (!lines.is_empty()).then(|| lines.into())
    }

    fn push(&mut self, lines: &mut Vec<u8>, event: ObjectEvent) {
        self.form.now = jiff::Timestamp::now();
        let kind = &self.request.kind;
        let (word, mut object) = match event {
            ObjectEvent::Added(object) => ("ADDED", self.form.object(kind, object)),
            ObjectEvent::Modified(object) => ("MODIFIED", self.form.object(kind, object)),
            ObjectEvent::Deleted(object) => ("DELETED", self.form.object(kind, object)),
            ObjectEvent::Bookmark(object) => ("BOOKMARK", self.form.bookmark(kind, object)),
            ObjectEvent::Error(status) => {
                self.ended = true;
                ("ERROR", status.to_value())
            }
        };
        if matches!(self.form.view, View::Table { .. }) && word != "ERROR" {
            if self.has_columns {
                object["columnDefinitions"] = Value::Null;
            }
            self.has_columns |= word != "BOOKMARK";
        }
        let mut event = json!({ "type": word });
        event["object"] = object;
        self.line(lines, &event);
    }

    fn line(&self, lines: &mut Vec<u8>, event: &Value) {
        // Serializing a JSON value to memory cannot fail.
        if serde_json::to_writer(&mut *lines, event).is_ok() {
            lines.push(b'\n');
        }
    }
}
