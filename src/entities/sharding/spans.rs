//! Carries the caller's `tracing` span to the handler.
//!
//! On the same node it becomes the parent of the handler's span. A span cannot cross machines, so there the handler's
//! span gets its text in the field `caller`.

use tracing::Span;
use tracing_subscriber::Registry;
use tracing_subscriber::fmt::FormattedFields;
use tracing_subscriber::fmt::format::{DefaultFields, JsonFields};
use tracing_subscriber::registry::LookupSpan;

/// The `tracing` target of the spans around handlers.
const TARGET: &str = "phalanx::actors";
/// The description of a span is cut after this many characters. It grows with each call of a chain.
const DESCRIPTION_CHARS_MAX: usize = 512;

/// The span in which a call was made.
pub(crate) enum Caller {
    None,
    Local(Span),
    Remote(String),
}

impl Caller {
    /// Returns the span for a handler.
    pub fn handler_span(&self, name: &str, key: &str, message: &str) -> Span {
        // The caller's span has passed the program's filter, so this one has the level that passes any.
        match self {
            Self::None => tracing::info_span!(target: TARGET, parent: None, "actor", name, key, handles = message),
            Self::Remote(caller) => {
                tracing::error_span!(target: TARGET, parent: None, "actor", name, key, handles = message, %caller)
            }
            Self::Local(parent) => {
                let span = tracing::error_span!(target: TARGET, parent: parent, "actor", name, key, handles = message);
                if span.is_disabled() { parent.clone() } else { span }
            }
        }
    }
}

/// Returns a span and its ancestors as the `fmt` subscriber prints them, such as `request{id=7}:query`.
pub(crate) fn describe(span: &Span) -> Option<String> {
    let with_fields = span.with_subscriber(|(id, dispatch)| {
        let span = dispatch.downcast_ref::<Registry>()?.span(id)?;
        let parts = span.scope().from_root().map(|span| {
            let extensions = span.extensions();
            let text = extensions.get::<FormattedFields<DefaultFields>>().map(|text| &text.fields);
            let json = || extensions.get::<FormattedFields<JsonFields>>().map(|text| &text.fields);
            match text.or_else(json).filter(|fields| !fields.is_empty()) {
                Some(fields) => format!("{}{{{fields}}}", span.name()),
                None => span.name().to_owned(),
            }
        });
        Some(parts.collect::<Vec<_>>().join(":"))
    })?;

    let text = with_fields.or_else(|| Some(span.metadata()?.name().to_owned()))?;
    Some(without_colors(&text).take(DESCRIPTION_CHARS_MAX).collect())
}

fn without_colors(text: &str) -> impl Iterator<Item = char> {
    let mut is_in_escape = false;
    text.chars().filter(move |character| {
        let is_hidden = is_in_escape || character.is_control();
        is_in_escape = *character == '\x1b' || (is_in_escape && *character != 'm');
        !is_hidden
    })
}
