//! The limits on what aliases (`*name`) may expand to, which are the same for every YAML input.

use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::{Error, Options};

/// The maximum text that aliases may repeat in one document.
pub const REPEATED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The maximum number of values that aliases may repeat in one document.
const REPEATED_MAX: usize = 100_000;
/// The maximum number of values in a text.
const VALUES_MAX: usize = 250_000;
/// The start of the message for a document whose aliases exceed a limit.
pub const ALIASES_REPEAT: &str = "its aliases (*name) repeat more than";

/// The parser's options for a text. They limit the size of the result, not how many aliases share an anchor.
pub fn options(text: &str) -> Options {
    // An escape sequence may be shorter than its character.
    let scalar_bytes = 2 * text.len() + REPEATED_BYTES_MAX;

    serde_saphyr::options! {
        with_snippet: false,
        emit_comments: false,
        // Templates often quote every value.
        coerce_quoted_scalars: true,
        budget: serde_saphyr::budget! {
            max_nodes: VALUES_MAX,
            max_aliases: REPEATED_MAX,
            max_anchors: usize::MAX,
            max_recorded_anchor_bytes: scalar_bytes,
            max_merge_keys: REPEATED_MAX,
            max_total_scalar_bytes: scalar_bytes,
            enforce_alias_anchor_ratio: false,
        },
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: REPEATED_MAX },
    }
}

/// The message for an error that is caused by a limit.
pub(crate) fn exceeded(error: &Error) -> String {
    let breach = match error {
        Error::Budget { breach, .. } => Some(breach),
        _ => None,
    };

    match breach {
        Some(BudgetBreach::Depth { depth }) => {
            format!("lists and maps are nested deeper than {}", depth.saturating_sub(1))
        }
        Some(BudgetBreach::Nodes { .. } | BudgetBreach::Events { .. } | BudgetBreach::Documents { .. }) => {
            "the file has too many values; split it".to_owned()
        }
        Some(BudgetBreach::ScalarBytes { .. } | BudgetBreach::RecordedAnchorBytes { .. }) => {
            format!("{ALIASES_REPEAT} {} MiB of text; use fewer aliases", REPEATED_BYTES_MAX >> 20)
        }
        _ => format!("{ALIASES_REPEAT} {REPEATED_MAX} values; use fewer aliases"),
    }
}
