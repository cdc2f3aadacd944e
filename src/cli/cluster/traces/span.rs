//! Converts the `tracing` spans of `phalanx_actors` to OpenTelemetry spans.
//!
//! These spans carry their own IDs as fields: a trace ID is the UID of an object, so every node can add to a trace
//! without receiving a context. `tracing-opentelemetry` generates IDs itself and cannot do this.

use std::fmt::Debug;
use std::time::SystemTime;

use opentelemetry::trace::{Link, SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};
use tracing::field::{Field, Visit};

/// The fields recorded so far for an open span.
#[derive(Debug)]
pub struct OpenSpan {
    name: String,
    trace_id: String,
    span_id: String,
    parent_id: String,
    /// The span in another trace that caused this one, as a `traceparent`.
    cause: String,
    error: String,
    attributes: Vec<KeyValue>,
    start_time: SystemTime,
}

impl OpenSpan {
    /// Starts a span now.
    pub fn start(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            trace_id: String::new(),
            span_id: String::new(),
            parent_id: String::new(),
            cause: String::new(),
            error: String::new(),
            attributes: Vec::new(),
            start_time: SystemTime::now(),
        }
    }

    /// Ends the span now. Returns `None` if it belongs to no trace.
    pub fn end(self) -> Option<SpanData> {
        let span_context = context(&self.trace_id, &self.span_id)?;
        let mut links = SpanLinks::default();
        if let [_, trace_id, span_id, _] = self.cause.split('-').collect::<Vec<_>>()[..] {
            links.links.extend(context(trace_id, span_id).map(Link::with_context));
        }
        Some(SpanData {
            span_context,
            parent_span_id: SpanId::from_hex(&self.parent_id).unwrap_or(SpanId::INVALID),
            parent_span_is_remote: false,
            span_kind: SpanKind::Internal,
            name: self.name.into(),
            start_time: self.start_time,
            end_time: SystemTime::now(),
            attributes: self.attributes,
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links,
            status: if self.error.is_empty() { Status::Unset } else { Status::error(self.error) },
            instrumentation_scope: InstrumentationScope::builder("phalanx")
                .with_version(env!("CARGO_PKG_VERSION"))
                .build(),
        })
    }

    fn set(&mut self, field: &Field, value: String) {
        match field.name() {
            // The span of an actor message is named after the message type.
            "name" | "message" => self.name = value,
            "trace_id" => self.trace_id = value,
            "span_id" => self.span_id = value,
            "parent_id" => self.parent_id = value,
            "cause" => self.cause = value,
            "error" => self.error = value,
            name if !value.is_empty() => self.attributes.push(KeyValue::new(name, value)),
            _ => {}
        }
    }
}

impl Visit for OpenSpan {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.set(field, value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.set(field, format!("{value:?}"));
    }
}

fn context(trace_id: &str, span_id: &str) -> Option<SpanContext> {
    let (trace_id, span_id) = (TraceId::from_hex(trace_id).ok()?, SpanId::from_hex(span_id).ok()?);
    Some(SpanContext::new(trace_id, span_id, TraceFlags::SAMPLED, false, TraceState::NONE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_takes_its_ids_and_its_link_from_its_fields() {
        let span = OpenSpan {
            trace_id: "4bf92f3577b34da6a3ce929d0e0e4736".to_owned(),
            span_id: "00f067aa0ba902b7".to_owned(),
            parent_id: "a3ce929d0e0e4736".to_owned(),
            cause: "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".to_owned(),
            error: "disk full".to_owned(),
            ..OpenSpan::start("create")
        };
        let span = span.end().expect("it has a trace");
        let ids = |context: &SpanContext| format!("{} {}", context.trace_id(), context.span_id());
        assert_eq!(ids(&span.span_context), "4bf92f3577b34da6a3ce929d0e0e4736 00f067aa0ba902b7");
        assert_eq!(span.parent_span_id.to_string(), "a3ce929d0e0e4736");
        assert_eq!(ids(&span.links[0].span_context), "0af7651916cd43dd8448eb211c80319c b7ad6b7169203331");
        assert_eq!(span.status, Status::error("disk full"));
        assert!(OpenSpan::start("outside any trace").end().is_none());
    }
}
