//! Formats values as kubectl does: ages, times, label maps, JSON and YAML.
//!
//! Does no I/O; the caller passes in the current time.

use std::time::Duration;

use jiff::Timestamp;
use phalanx_api::quantity;
pub use phalanx_api::quantity::human_duration;
pub use phalanx_operations::text::{harmless, without_managed_fields};
pub use phalanx_why::text::{
    NONE, counted, int_at, list_at, name, namespace, pairs, parse_time, query, scalar, str_at,
};
use serde_json::Value;

use crate::CliError;

/// kubectl's placeholder for an unknown value.
pub const UNKNOWN: &str = "<unknown>";

/// The age of an RFC 3339 time.
pub fn age(time: &Value, now: Timestamp) -> String {
    quantity::age(parse_time(time), now)
}

/// Parses a [`span`] into whole seconds. A non-zero duration is at least one second.
///
/// # Errors
/// See [`span`].
pub fn span_s(text: &str) -> Result<u64, String> {
    let span = span(text)?;
    let rounded_s = span.as_secs() + u64::from(span.subsec_millis() >= 500);
    Ok(rounded_s.max(u64::from(!span.is_zero())))
}

/// Parses a duration as kubectl does (Go's `time.ParseDuration`), such as `30s`, `1h30m` or `1.5h`. A bare number is
/// seconds, and `d` is a day.
///
/// # Errors
/// The text is not a duration.
pub fn span(text: &str) -> Result<Duration, String> {
    let expected = || "expected a duration such as 30s, 5m or 1h30m".to_owned();
    if let Ok(seconds) = text.parse() {
        return Ok(Duration::from_secs(seconds));
    }

    let sum_s = phalanx_sys::durations::sum_s(text, &[("d", 86_400.0)]).map_err(|_| expected())?;
    // A thousand years, in seconds.
    match sum_s {
        0.0 if !text.is_empty() => Ok(Duration::ZERO),
        s if s > 0.0 && s < 3.2e10 => Ok(Duration::from_secs_f64(s).max(Duration::from_nanos(1))),
        _ => Err(expected()),
    }
}

/// A time as `describe` prints it (RFC 1123 with a numeric zone), in UTC.
pub fn long_time(time: &Value) -> String {
    match parse_time(time) {
        Some(t) => jiff::tz::TimeZone::UTC.to_datetime(t).strftime("%a, %d %b %Y %H:%M:%S +0000").to_string(),
        None => "<unset>".into(),
    }
}

/// `a=b,c=d`, or `<none>`.
pub fn labels(map: &Value) -> String {
    let pairs = pairs(map, "=");
    if pairs.is_empty() { NONE.into() } else { pairs.join(",") }
}

/// Splits a command such as `$KUBECTL_EXTERNAL_DIFF` at unquoted whitespace, without a shell.
pub fn words(command: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    for letter in command.chars() {
        match (quote, letter) {
            (Some(open), _) if open == letter => quote = None,
            (None, '"' | '\'') => {
                quote = Some(letter);
                word.get_or_insert_with(String::new);
            }
            (None, _) if letter.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_with(String::new).push(letter),
        }
    }
    words.extend(word);
    words
}

/// As JSON with four spaces and sorted keys, as kubectl prints it, with a line feed.
pub fn json(value: &Value) -> Result<String, CliError> {
    Ok(phalanx_operations::text::json(value)?)
}

/// As YAML with sorted keys, as kubectl prints it.
pub fn yaml(value: &Value) -> Result<String, CliError> {
    Ok(phalanx_operations::text::yaml(value)?)
}

/// Formats a duration as `843 ms` or `1.204 s`.
pub fn ms(span: Duration) -> String {
    match span.as_millis() {
        0..1000 => format!("{} ms", span.as_millis()),
        _ => format!("{:.3} s", span.as_secs_f64()),
    }
}

/// Quotes a path, if a shell needs that.
pub fn shell_word(path: &std::path::Path) -> String {
    let text = path.to_string_lossy();
    match text.chars().all(|c| c.is_alphanumeric() || "/._-+@,".contains(c)) {
        true => text.into_owned(),
        false => format!("'{}'", harmless(&text).replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use serde_json::json;

    use super::*;

    #[test]
    fn spans_are_gos() {
        for (text, seconds) in [
            ("0", 0),
            ("0s", 0),
            ("90", 90),
            ("5m", 300),
            ("1h30m", 5400),
            ("1.5h", 5400),
            ("100ms", 1),
            ("1d", 86_400),
        ] {
            assert_eq!(span_s(text), Ok(seconds), "{text}");
        }
        for (text, span_ns) in [("1ns", 1), ("100ms", 100_000_000), ("0.1ns", 1), ("0s", 0)] {
            assert_eq!(span(text), Ok(Duration::from_nanos(span_ns)), "{text}");
        }
        for text in ["", "5x", "m", "-5s", "1.2.3s", "5 m", "1e3", "99999999999999h", "5m3"] {
            assert!(span_s(text).is_err(), "{text}");
        }
    }

    #[test]
    fn times_are_formatted_as_in_kubectl_describe() {
        assert_eq!(long_time(&json!("2026-11-23T02:48:39Z")), "Mon, 23 Nov 2026 02:48:39 +0000");
        assert_eq!(long_time(&Value::Null), "<unset>");
    }

    #[test]
    fn json_has_four_spaces_and_sorted_keys() {
        let text = json(&json!({"b": [1], "a": {}})).expect("json");
        assert_eq!(text, "{\n    \"a\": {},\n    \"b\": [\n        1\n    ]\n}\n");
    }

    #[test]
    fn yaml_looks_like_kubectls_and_reads_back_as_the_same_value() {
        let value = json!({
            "kind": "ConfigMap",
            "data": {"port": "1", "t": "true", "lines": "a\nb\n", "empty": "", "long": "word ".repeat(60)},
            "items": [{"name": "x", "ports": [1, 2]}], "none": {}, "no": null, "date": "2026-11-23T02:48:39Z",
        });
        let text = yaml(&value).expect("yaml");
        assert!(text.contains("\nitems:\n- name: x\n  ports:\n  - 1\n  - 2\n"), "{text}");
        assert!(text.contains("  port: \"1\"\n"), "{text}");
        assert!(text.contains("lines: |\n    a\n    b\n"), "{text}");
        let back: Value = serde_saphyr::from_str(&text).expect("reads back");
        assert_eq!(back, value);
    }

    #[test]
    fn a_quoted_program_name_may_contain_spaces() {
        assert_eq!(words("code --wait"), ["code", "--wait"]);
        assert_eq!(words("  '/my editor/e' -c \"a 'b'\" '' x$(y)"), ["/my editor/e", "-c", "a 'b'", "", "x$(y)"]);
        assert!(words(" ").is_empty());
    }

    #[test]
    fn untrusted_text_cannot_send_terminal_escape_sequences() {
        assert_eq!(harmless("a\u{1b}[2Jb\rc"), "a^[[2Jb\\rc");
        assert!(matches!(harmless("a\tü\n"), Cow::Borrowed("a\tü\n")));
    }
}
