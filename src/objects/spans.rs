//! What requests do and what becomes of objects, as steps of traces, for who records them.
//!
//! An object's trace has its uid as id, so that whoever works on it anywhere knows it (see [`Trace::of_uuid`]). Where a request makes it, that request
//! is the trace's first step. What the cluster makes leads back to its owner's trace.
use phalanx_actors::{Step, Trace};
use phalanx_api::{Kind, Object, meta};

/// The step that a request is, if somebody records it: one that only reads is recorded where its sender records it, too. Whoever answers it does so
/// within the step's trace. `sender`: the request's `traceparent`.
pub fn request_step(method: &str, path: &str, sender: Option<&str>) -> Option<Step> {
    if !Step::wanted() {
        return None;
    }
    // Of a stranger: his trace is named, and not gone on with.
    let sender = sender.and_then(|sender| sender.parse::<Trace>().ok()).filter(Trace::sampled);
    if ["GET", "HEAD", "OPTIONS"].contains(&method) && sender.is_none() {
        return None;
    }
    let trace = Trace::of_uuid(&uuid::Uuid::new_v4().to_string())?;
    Step::first(trace, method, path, sender)
}

/// The uid of what the request creates that is being answered, so that it goes on with its trace. A request creates one object at most.
pub fn requested_uid() -> Option<String> {
    let trace = Trace::current()?;
    let uid = uuid::Uuid::from_u128(trace.trace_id()).to_string();
    // Only the request's own step may give one away.
    (Trace::of_uuid(&uid) == Some(trace)).then_some(uid)
}

/// An object is made. `asked`: for a request. What nobody asked for, and belongs to nobody, is of no interest.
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

/// The store writes, as a step of `of`, or else of what is being worked on.
pub(super) fn writing(of: Option<Trace>) -> Option<Step> {
    Step::within(of.or_else(Trace::current)?, "store", "")
}
