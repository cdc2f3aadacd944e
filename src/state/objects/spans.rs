//! Trace spans for requests and object writes.
//!
//! An object's trace ID is its UID, so every component that handles the object can find its trace (see
//! [`Trace::of_uuid`]). If a request creates the object, that request is the trace's first span. An object that the
//! cluster creates links to its owner's trace.
use phalanx_actors::{Step, Trace};
use phalanx_api::{Kind, Object, meta};

/// Starts the span for a request, if tracing is enabled. A read-only request is traced only if its sender sampled it.
/// The handler should run within the span's trace. `sender` is the request's `traceparent`.
pub fn request_step(method: &str, path: &str, sender: Option<&str>) -> Option<Step> {
    if !Step::wanted() {
        return None;
    }
    // The sender is untrusted, so its trace is linked instead of continued.
    let sender = sender.and_then(|sender| sender.parse::<Trace>().ok()).filter(Trace::sampled);
    if ["GET", "HEAD", "OPTIONS"].contains(&method) && sender.is_none() {
        return None;
    }
    let trace = Trace::of_uuid(&uuid::Uuid::new_v4().to_string())?;
    Step::first(trace, method, path, sender)
}

/// The UID for the object that the current request creates, so that the object continues the request's trace. A request
/// creates at most one object.
pub fn requested_uid() -> Option<String> {
    let trace = Trace::current()?;
    let uid = uuid::Uuid::from_u128(trace.trace_id()).to_string();
    // Only the request's own span may supply a UID.
    (Trace::of_uuid(&uid) == Some(trace)).then_some(uid)
}

/// The span for an object's creation. `asked` means that a request creates it. Objects with neither a request nor an
/// owner are not traced.
pub(super) fn creation(kind: &Kind, namespace: &str, object: &Object, uid: &str, asked: bool) -> Option<Step> {
    if !Step::wanted() {
        return None;
    }
    let trace = Trace::of_uuid(uid)?;
    let about = format!("{} {namespace}/{}", kind.plural, meta::name(object));
    if asked {
        return Step::within(trace, "create", &about);
    }
    let owner = meta::controller(object)?["uid"].as_str()?;
    Step::first(trace, "create", &about, Trace::of_uuid(owner))
}

/// The span for a store write, in the trace `of` or else in the current trace.
pub(super) fn writing(of: Option<Trace>) -> Option<Step> {
    Step::within(of.or_else(Trace::current)?, "store", "")
}
