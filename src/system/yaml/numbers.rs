//! Respells the integers that the parser would read differently from Go, on which Kubernetes and Compose are built.

use std::borrow::Cow;
use std::num::IntErrorKind;

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

/// Returns another spelling for a plain value, or `None` to keep it.
type Rule = fn(&str) -> Option<String>;

/// Applies `rule` to the plain, untagged values of a text. Syntax errors are left for the caller's parser to report.
pub(crate) fn respelled(text: &str, rule: Rule) -> Cow<'_, str> {
    // Few texts have such a word, and the others need not be parsed twice.
    let mut words = text.split(|c: char| c.is_ascii_whitespace() || ",[]{}".contains(c));
    if !words.any(|word| rule(word).is_some()) {
        return text.into();
    }

    let mut result = String::new();
    let mut copied = 0;
    // For each open map, whether a key comes next. `None` for a list.
    let mut open: Vec<Option<bool>> = Vec::new();
    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        match event {
            Event::MappingStart { .. } => {
                open.push(Some(true));
                continue;
            }
            Event::SequenceStart { .. } => {
                open.push(None);
                continue;
            }
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                open.pop();
            }
            Event::Scalar { value, style: ScalarStyle::Plain { .. }, tag: None, .. } => {
                if open.last() != Some(&Some(true))
                    && let Some(spelling) = rule(&value)
                    && let Some(at) = span.byte_range()
                    && text.get(at.clone()) == Some(&*value)
                {
                    result.push_str(&text[copied..at.start]);
                    result.push_str(&spelling);
                    copied = at.end;
                }
            }
            Event::Scalar { .. } | Event::Alias { .. } => {}
            _ => continue,
        }

        if let Some(Some(is_key)) = open.last_mut() {
            *is_key = !*is_key;
        }
    }
    result.push_str(&text[copied..]);
    result.into()
}

/// Quotes a number with a prefix and more than 64 bits, such as a key in hexadecimal. It is a string.
pub(crate) fn wide_as_string(word: &str) -> Option<String> {
    let (prefix, digits) = unsigned(word).split_at_checked(2)?;
    let radix = match prefix {
        "0x" | "0X" => 16,
        "0o" | "0O" => 8,
        "0b" | "0B" => 2,
        _ => return None,
    };

    let digits = digits.replace('_', "");
    let is_wide = u64::from_str_radix(&digits, radix).is_err_and(|error| *error.kind() == IntErrorKind::PosOverflow);
    (is_wide && digits.chars().all(|c| c.is_digit(radix))).then(|| format!("\"{word}\""))
}

/// Makes a float of digits that start with 0 but are no octal integer, such as `08`. They are decimal.
pub(crate) fn not_octal_as_float(word: &str) -> Option<String> {
    let digits = unsigned(word);
    let looks_octal = digits.starts_with('0') && digits.bytes().all(|byte| byte.is_ascii_digit());
    (looks_octal && u64::from_str_radix(digits, 8).is_err()).then(|| format!("{word}.0"))
}

fn unsigned(word: &str) -> &str {
    word.strip_prefix(['+', '-']).unwrap_or(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_values_are_respelled() {
        let text = "é: 08\n09: [010, -09, '08', !!str 08, {08: 08}]\nb: |\n  08\nc: at 08 # 08\nd: &d 08\n";
        let wanted = "é: 08.0\n09: [010, -09.0, '08', !!str 08, {08: 08.0}]\nb: |\n  08\nc: at 08 # 08\nd: &d 08.0\n";
        assert_eq!(respelled(text, not_octal_as_float), wanted);
    }
}
