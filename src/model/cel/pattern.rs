//! Regular expressions in Go's syntax.
//!
//! Go's engine and the `regex` crate both derive from RE2 and agree on almost everything. The differences are
//! rewritten: in Go, classes such as `\d` are ASCII, a brace that is not a repetition is literal, and sets cannot be
//! nested. Pure. Used by `library` and by schema validation.

use std::collections::BTreeSet;

use regex::{Regex, RegexBuilder};

/// The maximum nesting depth of groups.
const NESTING_MAX: u32 = 100;
/// The largest count of a repetition that Go accepts.
const REPEATS_MAX: u32 = 1000;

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

/// Compiles a pattern. `size_max` limits its compiled size in bytes.
///
/// # Errors
/// A one-line description of why the pattern is invalid.
pub fn pattern(text: &str, size_max: usize) -> Result<Regex, PatternError> {
    build(&translate(text, None)?, size_max)
}

/// Like [`pattern`], but the result is exact only for text that consists of ASCII and the characters of `sample`.
///
/// The `regex` crate expands a set into its UTF-8 sequences once for each repetition, so `\p{L}{0,256}`, which is small
/// in Go, takes megabytes. Limited to a few characters, it is small here too.
///
/// # Errors
/// As [`pattern`].
pub fn pattern_for(text: &str, sample: &str, size_max: usize) -> Result<Regex, PatternError> {
    let others: BTreeSet<char> = sample.chars().filter(|c| !c.is_ascii()).collect();
    let alphabet: String = r"\x00-\x7F".chars().chain(others).collect();
    build(&translate(text, Some((&alphabet, size_max)))?, size_max)
}

fn build(translated: &str, size_max: usize) -> Result<Regex, PatternError> {
    let read = RegexBuilder::new(translated).size_limit(size_max).nest_limit(NESTING_MAX).build();
    read.map_err(|error| match error {
        regex::Error::CompiledTooBig(_) => PatternError::TooLarge,
        // The last line has the error, and the earlier ones show its position.
        other => PatternError::Syntax(
            other.to_string().lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned(),
        ),
    })
}

/// Translates a Go pattern to the syntax of the `regex` crate. `within` has the members to which every set is limited,
/// and the maximum length of the result.
fn translate(text: &str, within: Option<(&str, usize)>) -> Result<String, PatternError> {
    let (open, close) = within.map_or(("", String::new()), |(alphabet, _)| ("[", format!("&&[{alphabet}]]")));
    let mut out = String::with_capacity(text.len() + 8);
    let mut rest = text;
    let mut in_set = false;
    while let Some(next) = rest.chars().next() {
        if within.is_some_and(|(_, len_max)| out.len() > len_max) {
            return Err(PatternError::TooLarge);
        }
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
                    'd' => out.push_str("[0-9]"),
                    'w' => out.push_str("[0-9A-Za-z_]"),
                    's' => out.push_str("[\\t\\n\\f\\r ]"),
                    'b' if !in_set => out.push_str("(?-u:\\b)"),
                    'D' => out.push_str("[^0-9]"),
                    'W' => out.push_str("[^0-9A-Za-z_]"),
                    'S' => out.push_str("[^\\t\\n\\f\\r ]"),
                    // These would be word boundaries.
                    '<' | '>' => out.push(escaped),
                    // A single digit other than 0 would be a backreference.
                    '0'..='7' if escaped == '0' || rest.starts_with(|c: char| c.is_digit(8)) => {
                        let (digits, behind) =
                            rest.split_at(rest.chars().take(2).take_while(|c| c.is_digit(8)).count());
                        let code = u32::from_str_radix(&format!("{escaped}{digits}"), 8).unwrap_or_default();
                        out.push_str(&format!("\\x{{{code:X}}}"));
                        rest = behind;
                    }
                    // In `\p{Greek}` and `\x{10FFFF}`, the braces are part of the escape.
                    'p' | 'P' | 'x' => {
                        let end = match rest.chars().next() {
                            Some('{') => rest.find('}').map_or(rest.len(), |at| at + 1),
                            first => first.map_or(0, char::len_utf8),
                        };
                        let escape = match (escaped, rest[..end].strip_prefix("{^")) {
                            ('p', Some(name)) => format!("\\P{{{name}"),
                            ('P', Some(name)) => format!("\\p{{{name}"),
                            _ => format!("\\{escaped}{}", &rest[..end]),
                        };
                        if in_set || escaped == 'x' {
                            out.push_str(&escape);
                        } else {
                            out.extend([open, escape.as_str(), close.as_str()]);
                        }
                        rest = &rest[end..];
                    }
                    other => out.extend(['\\', other]),
                }
                if in_set && "dDwWsSpP".contains(escaped) {
                    rest = literal_dash(rest, &mut out);
                }
                continue;
            }
            '[' if !in_set => {
                in_set = true;
                out.push_str(open);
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
                    rest = literal_dash(behind, &mut out);
                    continue;
                }
                _ => out.push_str("\\["),
            },
            ']' if in_set => {
                in_set = false;
                out.push(']');
                out.push_str(&close);
            }
            '&' | '~' if in_set => out.extend(['\\', next]),
            // `--` would mean set difference.
            '-' if in_set && after.starts_with('-') => out.push_str("\\-"),
            '{' if !in_set && !repeats(after)? => out.push_str("\\{"),
            other => out.push(other),
        }
        rest = after;
    }
    Ok(out)
}

/// Handles the text after a class in a set. A class cannot start a range, so in `[\w-.]` the dash is a member.
fn literal_dash<'a>(rest: &'a str, out: &mut String) -> &'a str {
    let Some(behind) = rest.strip_prefix('-') else { return rest };
    out.push_str("\\-");
    behind
}

/// Whether the text after a brace forms a repetition: `{3}`, `{3,}`, `{3,5}`.
fn repeats(after: &str) -> Result<bool, PatternError> {
    let Some((count, _)) = after.split_once('}') else { return Ok(false) };
    let (least, most) = count.split_once(',').unwrap_or((count, ""));
    let number = |text: &str| text.bytes().all(|b| b.is_ascii_digit());
    let is_repetition = !least.is_empty() && number(least) && number(most);
    if is_repetition && [least, most].iter().any(|bound| bound.parse::<u32>().is_ok_and(|n| n > REPEATS_MAX)) {
        return Err(PatternError::Syntax(format!("invalid repeat count: `{{{count}}}`")));
    }
    Ok(is_repetition)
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
            (r"^[\w-.]+$", "a-b.c", true),
            (r"^[\w-~]+$", "{", false),
            (r"^[\p{L}-.\s-_]+$", "\u{e4}- _", true),
            (r"^[[:alpha:]-.]+$", "a-.", true),
            (r"^[^\W\d]$", "\u{e4}", false),
            (r"^\<[\<\>]\>$", "<<>", true),
            (r"^[^\000-\037]\101$", "aA", true),
            (r"^\p{^Lu}\pL$", "a\u{e4}", true),
            (r"^\p{Lu}$", "A", true),
            (r"^\x{41}$", "A", true),
            (r"^\Qa.b\E$", "a.b", true),
            (r"^\Qa.b\E$", "axb", false),
            (r"^(?:https?|git)://.*$", "https://x", true),
            (r"^([0-9]+h)?([0-9]+m)?([0-9]+s)?([0-9]+ms)?$", "1h2m", true),
        ] {
            let regex = super::pattern(pattern, 1 << 20).unwrap_or_else(|why| panic!("{pattern}: {why}"));
            assert_eq!(regex.is_match(value), found, "{pattern} in {value}");
            let limited = super::pattern_for(pattern, value, 1 << 20).unwrap_or_else(|why| panic!("{pattern}: {why}"));
            assert_eq!(limited.is_match(value), found, "{pattern} for {value}");
        }
        assert!(super::pattern("a{1001}", 1 << 20).is_err());
    }
}
