//! W3C Trace Context (level 1), propagated from sender to receiver with each message.
//!
//! Without a current trace, a sender pays for one thread-local read. [`crate::Ref`] captures the trace, the shell
//! enters it around each handler, and a transport carries it between machines.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::cell::Cell;
use std::fmt;
use std::future::Future;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::num::{NonZeroU64, NonZeroU128};
use std::pin::Pin;
use std::str::FromStr;
use std::task::{Context, Poll};

/// The length of a `traceparent` of version 00, in bytes.
pub const TRACEPARENT_LEN: usize = 55;
/// The only flag in version 00: the sender may have recorded the trace.
const SAMPLED: u8 = 1;

thread_local! {
    static CURRENT: Cell<Option<Trace>> = const { Cell::new(None) };
    /// Whether a trace is current. Most senders read only this.
    static ANY: Cell<bool> = const { Cell::new(false) };
    static IDS: Cell<u64> = Cell::new(RandomState::new().build_hasher().finish());
}

/// The context of one span in a trace (W3C `traceparent`). A message carries the span that was current when it was
/// sent, and its handler runs in a child of that span.
///
/// ```
/// use phalanx_actors::Trace;
///
/// let trace: Trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".parse()?;
/// assert_eq!(Trace::current(), None);
/// let header = trace.scope(|| Trace::current().map(|trace| trace.to_string()));
/// assert_eq!(header.as_deref(), Some("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"));
/// assert_eq!(trace.child().trace_id(), trace.trace_id());
/// # Ok::<(), phalanx_actors::TraceError>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Trace {
    trace_id: NonZeroU128,
    span_id: NonZeroU64,
    sampled: bool,
}

/// A string is not a valid `traceparent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "not a W3C traceparent: expected `00-<32 hex digits>-<16 hex digits>-<2 hex digits>`, \
     in lowercase, with non-zero ids"
)]
pub struct TraceError;

impl Trace {
    /// Starts a new, sampled trace and returns its root span.
    pub fn root() -> Self {
        let high = u128::from(random().get()) << 64;
        Trace { trace_id: NonZeroU128::from(random()) | high, span_id: random(), sampled: true }
    }

    /// Derives a trace from a UUID, so that all code that knows an object's UUID shares one trace. The UUID is the
    /// trace id, and its second half is the root span's id. Returns `None` unless `uuid` is a lowercase UUID.
    pub fn of_uuid(uuid: &str) -> Option<Self> {
        let digits: String = uuid.chars().filter(|letter| *letter != '-').collect();
        let id = if digits.len() == 32 { field(&digits, 0, 32).ok()? } else { return None };
        let half = u64::try_from(id & u128::from(u64::MAX)).ok()?;
        Some(Trace { trace_id: NonZeroU128::new(id)?, span_id: NonZeroU64::new(half)?, sampled: true })
    }

    /// Returns a new span in the same trace.
    pub fn child(&self) -> Self {
        Trace { span_id: random(), ..*self }
    }

    /// Returns the id of the trace that the span belongs to.
    pub fn trace_id(&self) -> u128 {
        self.trace_id.get()
    }

    /// Returns the span's id, which is the parent id of the messages sent from it.
    pub fn span_id(&self) -> u64 {
        self.span_id.get()
    }

    /// Returns whether the trace's originator records it. The flag is propagated unchanged.
    pub fn sampled(&self) -> bool {
        self.sampled
    }

    /// Returns the current span: that of the running handler, or of the enclosing [`Trace::scope`].
    pub fn current() -> Option<Trace> {
        CURRENT.with(Cell::get)
    }

    /// Returns whether a trace is current.
    #[inline]
    pub(crate) fn any() -> bool {
        ANY.get()
    }

    /// Runs `f` in this span. Messages that it sends, and futures and timers that it starts on its actor, inherit the
    /// span.
    pub fn scope<T>(self, f: impl FnOnce() -> T) -> T {
        let _entered = Scope::enter(Some(self));
        f()
    }

    /// Like [`Trace::scope`], applied to each poll of a future.
    pub fn scope_async<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        Self::replace_async(Some(self), future)
    }

    /// Like [`Trace::scope_async`], but with `None` the future runs outside of any trace.
    #[doc(hidden)]
    pub fn replace_async<F: Future>(trace: Option<Self>, future: F) -> impl Future<Output = F::Output> {
        Scoped { trace, future: Box::pin(future) }
    }
}

/// A guard that sets or clears the thread's current trace.
pub(crate) struct Scope(Option<Trace>);

impl Scope {
    pub(crate) fn enter(trace: Option<Trace>) -> Self {
        Scope(Scope::replace(trace))
    }

    fn replace(trace: Option<Trace>) -> Option<Trace> {
        ANY.with(|any| any.set(trace.is_some()));
        CURRENT.with(|current| current.replace(trace))
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        Scope::replace(self.0);
    }
}

struct Scoped<F> {
    trace: Option<Trace>,
    future: Pin<Box<F>>,
}

impl<F: Future> Future for Scoped<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let _entered = Scope::enter(self.trace);
        self.future.as_mut().poll(cx)
    }
}

/// Returns an id that is almost certainly unique but not secret: splitmix64, randomly seeded on each thread.
pub(crate) fn random() -> NonZeroU64 {
    IDS.with(|state| {
        loop {
            let next = state.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
            state.set(next);
            let mixed = (next ^ (next >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            if let Some(id) = NonZeroU64::new(mixed ^ (mixed >> 31)) {
                return id;
            }
        }
    })
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace_id, self.span_id, u8::from(self.sampled) * SAMPLED)
    }
}

impl FromStr for Trace {
    type Err = TraceError;

    /// Also accepts later versions and reads their version 00 fields, as the specification requires.
    fn from_str(text: &str) -> Result<Self, TraceError> {
        let version = field(text, 0, 2)?;
        let more = text.len() > TRACEPARENT_LEN;
        if version == 0xff || more && (version == 0 || text.as_bytes()[TRACEPARENT_LEN] != b'-') {
            return Err(TraceError);
        }
        for dash in [2, 35, 52] {
            if text.as_bytes().get(dash) != Some(&b'-') {
                return Err(TraceError);
            }
        }
        let span_id = u64::try_from(field(text, 36, 52)?).map_err(|_| TraceError)?;
        Ok(Trace {
            trace_id: NonZeroU128::new(field(text, 3, 35)?).ok_or(TraceError)?,
            span_id: NonZeroU64::new(span_id).ok_or(TraceError)?,
            sampled: field(text, 53, 55)? & u128::from(SAMPLED) != 0,
        })
    }
}

/// Parses a field of lowercase hexadecimal digits, and rejects anything else.
fn field(text: &str, from: usize, to: usize) -> Result<u128, TraceError> {
    let digits = text.get(from..to).ok_or(TraceError)?;
    if !digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')) {
        return Err(TraceError);
    }
    u128::from_str_radix(digits, 16).map_err(|_| TraceError)
}

impl Serialize for Trace {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Trace {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HEADER: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn traceparent_is_parsed_and_formatted_per_the_w3c_spec() {
        let trace: Trace = HEADER.parse().expect("the recommendation's own example");
        assert_eq!(trace.trace_id(), 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736);
        assert_eq!(trace.span_id(), 0x00f0_67aa_0ba9_02b7);
        assert!(trace.sampled());
        assert_eq!(trace.to_string(), HEADER);
        let unsampled = HEADER.replace("-01", "-00");
        assert_eq!(unsampled.parse::<Trace>().expect("unsampled").to_string(), unsampled);
        // Flags that version 00 does not define are not propagated.
        assert_eq!(HEADER.replace("-01", "-ff").parse::<Trace>(), Ok(trace));
        // A later version may append fields after a dash.
        assert_eq!(HEADER.replacen("00", "cc", 1).parse::<Trace>(), Ok(trace));
        assert_eq!(format!("{}-what-else", HEADER.replacen("00", "cc", 1)).parse::<Trace>(), Ok(trace));
    }

    #[test]
    fn an_invalid_traceparent_is_rejected() {
        let zero_trace = HEADER.replace("4bf92f3577b34da6a3ce929d0e0e4736", &"0".repeat(32));
        let zero_span = HEADER.replace("00f067aa0ba902b7", &"0".repeat(16));
        let upper = HEADER.to_uppercase();
        let long = format!("{HEADER}-more");
        let later_long = format!("cc{}.more", &HEADER[2..]);
        let forbidden = HEADER.replacen("00", "ff", 1);
        let signed = HEADER.replace("-4b", "-+b");
        let no_dash = HEADER.replace('-', "_");
        let short = &HEADER[..54];
        let wide = HEADER.replace("36-", "3é-");
        for text in
            ["", "00", short, &zero_trace, &zero_span, &upper, &long, &later_long, &forbidden, &signed, &no_dash, &wide]
        {
            assert_eq!(text.parse::<Trace>(), Err(TraceError), "{text}");
        }
    }

    #[test]
    fn a_trace_is_derived_deterministically_from_a_uuid() {
        let trace = Trace::of_uuid("4bf92f35-77b3-4da6-a3ce-929d0e0e4736").expect("a UUID");
        assert_eq!(trace.to_string(), "00-4bf92f3577b34da6a3ce929d0e0e4736-a3ce929d0e0e4736-01");
        for text in ["", "n1", "4BF92F35-77B3-4DA6-A3CE-929D0E0E4736", "00000000-0000-0000-0000-000000000000"] {
            assert_eq!(Trace::of_uuid(text), None, "{text}");
        }
    }

    #[test]
    fn a_scope_restores_the_outer_scope_even_on_panic() {
        let (outer, inner) = (Trace::root(), Trace::root());
        outer.scope(|| {
            assert!(std::panic::catch_unwind(|| inner.scope(|| std::panic::resume_unwind(Box::new("out")))).is_err());
            assert_eq!(Trace::current(), Some(outer));
        });
        assert_eq!(Trace::current(), None);
    }

    #[test]
    fn a_child_is_another_span_of_the_same_trace() {
        let root = Trace::root();
        let child = root.child();
        assert_eq!((child.trace_id(), child.sampled()), (root.trace_id(), root.sampled()));
        assert_ne!(child.span_id(), root.span_id());
        assert_ne!(Trace::root().trace_id(), root.trace_id());
    }

    proptest! {
        #[test]
        fn a_parsed_traceparent_round_trips(text in "[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}(-.*)?") {
            if let Ok(trace) = text.parse::<Trace>() {
                prop_assert_eq!(trace.to_string().parse::<Trace>(), Ok(trace));
            }
        }

        #[test]
        fn parsing_arbitrary_text_never_panics(text in "\\PC{0,80}") {
            let _ = text.parse::<Trace>();
        }
    }
}
