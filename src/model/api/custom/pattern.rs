//! `pattern`: regular expressions in Go's syntax.

use std::sync::OnceLock;

use phalanx_cel::{PatternError, pattern, pattern_for};
use regex::Regex;

/// The maximum size of one compiled expression, in bytes.
const SIZE_MAX_BYTES: usize = 4 << 20;

/// An expression that is compiled on first use. Most patterns in a cluster are never used.
#[derive(Debug)]
pub struct Pattern {
    pub text: String,
    compiled: OnceLock<Result<Regex, PatternError>>,
    /// For ASCII values, if the whole expression is too large.
    ascii: OnceLock<Option<Regex>>,
}

impl Pattern {
    pub fn new(text: &str) -> Pattern {
        Pattern { text: text.to_owned(), compiled: OnceLock::new(), ascii: OnceLock::new() }
    }

    /// Whether the pattern occurs in `value`. A pattern that does not compile here matches everything, because the
    /// server that accepted its definition could compile it.
    pub fn matches(&self, value: &str) -> bool {
        match self.compiled.get_or_init(|| pattern(&self.text, SIZE_MAX_BYTES)) {
            Ok(regex) => regex.is_match(value),
            Err(PatternError::TooLarge) if value.is_ascii() => {
                let ascii = self.ascii.get_or_init(|| compile(&self.text).ok());
                ascii.as_ref().is_none_or(|regex| regex.is_match(value))
            }
            // A value with too many different characters to be checked is rejected.
            Err(PatternError::TooLarge) => {
                pattern_for(&self.text, value, SIZE_MAX_BYTES).is_ok_and(|regex| regex.is_match(value))
            }
            Err(_) => true,
        }
    }
}

/// Compiles a pattern for ASCII values, which is enough to validate it.
///
/// # Errors
/// A one-line description of why it is invalid.
pub fn compile(text: &str) -> Result<Regex, String> {
    pattern_for(text, "", SIZE_MAX_BYTES).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_regex_gives_a_one_line_error() {
        let why = compile("a(").expect_err("not closed");
        assert_eq!(why, "unclosed group");
        assert!(Pattern::new("a(").matches("anything"));
    }

    #[test]
    fn a_long_repetition_of_unicode_classes_is_accepted_and_enforced() {
        let text = r"^[\p{L}\p{Z}\p{N}_.:/=+\-@]{0,256}$";
        compile(text).expect("valid in Go");
        let tag = Pattern::new(text);
        assert!(tag.matches("cost center") && tag.matches("Z\u{fc}rich"));
        assert!(!tag.matches("a!") && !tag.matches("\u{20ac}") && !tag.matches(&"a".repeat(257)));
    }
}
