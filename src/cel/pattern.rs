//! Regular expressions in Go's syntax.
//!
//! Go's engine and the `regex` crate both derive from RE2 and agree on almost everything. The differences are
//! rewritten: in Go, classes such as `\d` are ASCII, a brace that is not a repetition is literal, and sets cannot be
//! nested. Pure. Used by `library` and by schema validation.

use regex::{Regex, RegexBuilder};

/// The maximum nesting depth of groups.
const NESTING_MAX: u32 = 100;

/// Why a pattern does not compile.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PatternError {
    #[error("expression is too large")]
    TooLarge,
    /// The parser's description of the error, in one line.
    #[error("{0}")]
    Syntax(String),
}

/// Compiles a pattern. `size_max` limits its compiled size in bytes, where Go limits repetitions to 1,000 instead.
///
/// # Errors
/// A one-line description of why the pattern is invalid.
pub fn pattern(text: &str, size_max: usize) -> Result<Regex, PatternError> {
    let read = RegexBuilder::new(&translate(text)).size_limit(size_max).nest_limit(NESTING_MAX).build();
    read.map_err(|error| match error {
        regex::Error::CompiledTooBig(_) => PatternError::TooLarge,
        // The last line has the error, and the earlier ones show its position.
        other => PatternError::Syntax(
            other.to_string().lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned(),
        ),
    })
}

/// Translates a Go pattern to the syntax of the `regex` crate.
fn translate(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 8);
    let mut rest = text;
    let mut in_set = false;
    while let Some(next) = rest.chars().next() {
        let after = &rest[next.len_utf8()..];
        match next {
            '\\' => {
                let Some(escaped) = after.chars().next() else {
                    out.push('\\');
                    break;
                };
                rest = &after[escaped.len_utf8()..];
                match escaped {
                    'Q' => {
                        let (literal, behind) = rest.split_once("\\E").unwrap_or((rest, ""));
                        out.push_str(&regex::escape(literal));
                        rest = behind;
                    }
                    'd' if in_set => out.push_str("0-9"),
                    'd' => out.push_str("[0-9]"),
                    'w' if in_set => out.push_str("0-9A-Za-z_"),
                    'w' => out.push_str("[0-9A-Za-z_]"),
                    's' if in_set => out.push_str("\\t\\n\\f\\r "),
                    's' => out.push_str("[\\t\\n\\f\\r ]"),
                    'b' if !in_set => out.push_str("(?-u:\\b)"),
                    'D' if !in_set => out.push_str("[^0-9]"),
                    'W' if !in_set => out.push_str("[^0-9A-Za-z_]"),
                    'S' if !in_set => out.push_str("[^\\t\\n\\f\\r ]"),
                    // In `\p{Greek}` and `\x{10FFFF}`, the braces are part of the escape.
                    'p' | 'P' | 'x' if rest.starts_with('{') => {
                        let end = rest.find('}').map_or(rest.len(), |at| at + 1);
                        out.extend(['\\', escaped]);
                        out.push_str(&rest[..end]);
                        rest = &rest[end..];
                    }
                    other => out.extend(['\\', other]),
                }
                continue;
            }
            '[' if !in_set => {
                in_set = true;
                out.push('[');
                rest = after;
                if let Some(behind) = rest.strip_prefix('^') {
                    out.push('^');
                    rest = behind;
                }
                // A leading `]` is a member of the set, not its end.
                if let Some(behind) = rest.strip_prefix(']') {
                    out.push_str("\\]");
                    rest = behind;
                }
                continue;
            }
            '[' => match after.strip_prefix(':').and_then(|class| class.split_once(":]")) {
                Some((class, behind)) if class.chars().all(|c| c == '^' || c.is_ascii_alphabetic()) => {
                    out.push_str(&format!("[:{class}:]"));
                    rest = behind;
                    continue;
                }
                _ => out.push_str("\\["),
            },
            ']' if in_set => {
                in_set = false;
                out.push(']');
            }
            '&' | '~' if in_set => out.extend(['\\', next]),
            // `--` would mean set difference.
            '-' if in_set && after.starts_with('-') => out.push_str("\\-"),
            '{' if !in_set && !repeats(after) => out.push_str("\\{"),
            other => out.push(other),
        }
        rest = after;
    }
    out
}

/// Whether the text after a brace forms a repetition: `{3}`, `{3,}`, `{3,5}`.
fn repeats(after: &str) -> bool {
    let Some((count, _)) = after.split_once('}') else { return false };
    let (least, most) = count.split_once(',').unwrap_or((count, ""));
    let number = |text: &str| text.bytes().all(|b| b.is_ascii_digit());
    !least.is_empty() && number(least) && number(most)
}

#[cfg(test)]
mod tests {
    #[test]
    fn regexes_match_as_in_go() {
        for (pattern, value, found) in [
            (r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", "web-1", true),
            (r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", "Web", false),
            (r"^\d+$", "123", true),
            (r"^\d+$", "\u{0661}", false),
            (r"\bweb\b", "\u{e4}web", true),
            (r"^[\d.]+$", "1.2", true),
            (r"^{foo}$", "{foo}", true),
            (r"^\$\{[a-z]+}$", "${a}", true),
            (r"^a{2,3}$", "aaa", true),
            (r"^[[&&~~]+$", "[&~", true),
            (r"^[]a]+$", "]a", true),
            (r"^[^]]+$", "]", false),
            (r"^[a--]+$", "-", true),
            (r"^[[:alpha:]]+$", "ab", true),
            (r"^\p{Lu}$", "A", true),
            (r"^\x{41}$", "A", true),
            (r"^\Qa.b\E$", "a.b", true),
            (r"^\Qa.b\E$", "axb", false),
            (r"^(?:https?|git)://.*$", "https://x", true),
            (r"^([0-9]+h)?([0-9]+m)?([0-9]+s)?([0-9]+ms)?$", "1h2m", true),
        ] {
            let regex = super::pattern(pattern, 1 << 20).unwrap_or_else(|why| panic!("{pattern}: {why}"));
            assert_eq!(regex.is_match(value), found, "{pattern} in {value}");
        }
    }
}
