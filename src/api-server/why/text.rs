//! Helpers that read fields of JSON objects, and format values as text and query strings.
//!
//! Pure. The CLI uses them too.

use jiff::Timestamp;
use phalanx_api::cause::Cause;
pub use phalanx_api::meta::{name, namespace};
use phalanx_sys::percent;
use serde_json::Value;

/// What kubectl prints for an unset value.
pub const NONE: &str = "<none>";

/// Parses an RFC 3339 timestamp.
pub fn parse_time(time: &Value) -> Option<Timestamp> {
    time.as_str()?.parse().ok()
}

/// The string at a JSON pointer, or `""`.
pub fn str_at<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// The integer at a JSON pointer, or 0.
pub fn int_at(value: &Value, pointer: &str) -> i64 {
    value.pointer(pointer).and_then(Value::as_i64).unwrap_or_default()
}

/// The array at a JSON pointer, or an empty slice.
pub fn list_at<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    value.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Formats a string without quotes, null as `<none>`, and any other value as JSON.
pub fn scalar(value: &Value) -> String {
    match value {
        Value::Null => NONE.into(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Formats each map entry as key, `between` and value, in sorted order.
pub fn pairs(map: &Value, between: &str) -> Vec<String> {
    let Some(map) = map.as_object() else { return Vec::new() };
    let mut pairs: Vec<String> = map.iter().map(|(k, v)| format!("{k}{between}{}", scalar(v))).collect();
    pairs.sort();
    pairs
}

/// Formats a `metav1.LabelSelector`, or the plain label map of older kinds, as a selector string. Returns `None` if the
/// selector is absent or empty.
pub fn selector_text(selector: &Value) -> Option<String> {
    let map = selector.as_object()?;
    if !map.contains_key("matchLabels") && !map.contains_key("matchExpressions") {
        return Some(pairs(selector, "=").join(",")).filter(|s| !s.is_empty());
    }
    let mut parts = pairs(&selector["matchLabels"], "=");
    for e in list_at(selector, "/matchExpressions") {
        let key = str_at(e, "/key");
        let values: Vec<&str> = list_at(e, "/values").iter().filter_map(Value::as_str).collect();
        parts.push(match str_at(e, "/operator") {
            "In" => format!("{key} in ({})", values.join(",")),
            "NotIn" => format!("{key} notin ({})", values.join(",")),
            "Exists" => key.to_owned(),
            _ => format!("!{key}"),
        });
    }
    Some(parts.join(",")).filter(|s| !s.is_empty())
}

/// Builds a query string, including the leading `?`. Empty values are omitted.
pub fn query(parameters: &[(&str, &str)]) -> String {
    let set: Vec<String> =
        parameters.iter().filter(|(_, v)| !v.is_empty()).map(|(k, v)| format!("{k}={}", percent::encode(v))).collect();
    if set.is_empty() { String::new() } else { format!("?{}", set.join("&")) }
}

/// Quotes a word for a shell, if it needs that.
pub(crate) fn quoted(word: &str) -> String {
    match word.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./:@=".contains(letter)) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', "'\\''")),
    }
}

/// Replaces each control character with its JSON escape.
pub fn escaped(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        if is_control(letter) {
            escaped.push_str(&format!("\\u{:04x}", u32::from(letter)));
        } else {
            escaped.push(letter);
        }
    }
    escaped
}

/// True for control characters, and for those that are invisible, separate lines or change the direction of text.
pub fn is_control(letter: char) -> bool {
    letter.is_control()
        || matches!(letter, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

/// Collapses a message into one line, and removes its mark and a trailing colon.
pub fn one_line(text: &str) -> String {
    let (text, _) = Cause::split(text);
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    line.trim_end_matches([':', ' ']).to_owned()
}

/// Like [`one_line`], but adds a final period if needed. An empty message stays empty.
pub fn sentence(text: &str) -> String {
    let mut line = one_line(text);
    if !line.is_empty() && !line.ends_with(['.', '!', '?']) {
        line.push('.');
    }
    line
}

/// Joins a statement and its cause: `It cannot start: no room.`, or `It cannot start.` if `why` is empty.
pub fn because(what: &str, why: &str) -> String {
    let why = sentence(why);
    if why.is_empty() { format!("{what}.") } else { format!("{what}: {why}") }
}

/// Formats a list as `a`, `a and b`, or `a, b and c`.
pub fn listed<S: AsRef<str>>(all: &[S]) -> String {
    match all {
        [] => String::new(),
        [one] => one.as_ref().to_owned(),
        [first @ .., last] => {
            let first: Vec<&str> = first.iter().map(AsRef::as_ref).collect();
            format!("{} and {}", first.join(", "), last.as_ref())
        }
    }
}

/// Formats a count with its noun: `1 pod`, `2 pods`.
pub fn counted(count: impl TryInto<usize>, what: &str) -> String {
    let count = count.try_into().unwrap_or(0);
    if count == 1 { format!("1 {what}") } else { format!("{count} {what}s") }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn selectors_of_all_forms_become_text() {
        assert_eq!(selector_text(&json!({"app": "web"})).as_deref(), Some("app=web"));
        let full = json!({"matchLabels": {"a": "b"}, "matchExpressions": [
            {"key": "c", "operator": "In", "values": ["d", "e"]}, {"key": "f", "operator": "DoesNotExist"}]});
        assert_eq!(selector_text(&full).as_deref(), Some("a=b,c in (d,e),!f"));
        assert_eq!(selector_text(&Value::Null), None);
    }

    #[test]
    fn queries_are_escaped() {
        assert_eq!(query(&[("a", ""), ("l", "x=y,z"), ("w", "1")]), "?l=x%3Dy%2Cz&w=1");
        assert_eq!(query(&[("a", "")]), "");
    }

    #[test]
    fn empty_reason_leaves_no_gap_in_message() {
        assert_eq!(because("It cannot start", "no\n room"), "It cannot start: no room.");
        assert_eq!(because("It cannot start", " \n"), "It cannot start.");
        assert_eq!(because("It is not ready", "Readiness probe failed: "), "It is not ready: Readiness probe failed.");
        assert_eq!([sentence(""), sentence("Why?"), one_line("a:\n b : ")], ["", "Why?", "a: b"]);
    }

    #[test]
    fn lists_are_joined_as_prose() {
        assert_eq!(listed::<&str>(&[]), "");
        assert_eq!([listed(&["a"]), listed(&["a", "b"]), listed(&["a", "b", "c"])], ["a", "a and b", "a, b and c"]);
        assert_eq!([counted(1_i64, "pod"), counted(0_usize, "pod")], ["1 pod", "0 pods"]);
    }
}
