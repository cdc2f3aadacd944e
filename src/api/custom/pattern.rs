//! `pattern`: regular expressions in Go's syntax.

use std::sync::OnceLock;

use regex::Regex;

/// The maximum size of one compiled expression, in bytes.
const SIZE_MAX_BYTES: usize = 4 << 20;

/// An expression that is compiled on first use. Most patterns in a cluster are never used.
#[derive(Debug)]
pub struct Pattern {
    pub text: String,
    compiled: OnceLock<Option<Regex>>,
}

impl Pattern {
    pub fn new(text: &str) -> Pattern {
        Pattern { text: text.to_owned(), compiled: OnceLock::new() }
    }

    /// Whether the pattern occurs in `value`. A pattern that does not compile here matches everything, because the
    /// server that accepted its definition could compile it.
    pub fn matches(&self, value: &str) -> bool {
        let compiled = self.compiled.get_or_init(|| compile(&self.text).ok());
        compiled.as_ref().is_none_or(|regex| regex.is_match(value))
    }
}

/// Compiles a pattern.
///
/// # Errors
/// A one-line description of why it is invalid.
pub fn compile(text: &str) -> Result<Regex, String> {
    phalanx_cel::pattern(text, SIZE_MAX_BYTES).map_err(|error| error.to_string())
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
}
