//! Deserializes configuration files and manifests from YAML, with error messages for the people who wrote them.
//!
//! [`text`] and [`file()`] decode UTF-8 and UTF-16. [`describe`] explains a parser error. Null in place of a list or a
//! map, such as `mirrors:` with nothing below it, is read as an empty one, as Kubernetes and other Go programs do.
//!
//! Must never interpret a document: the YAML rules of the Kubernetes API are in `api`.
#![forbid(unsafe_code)]

mod encoding;
mod errors;
mod limits;
mod null_as_empty;
mod numbers;

use serde::de::{DeserializeOwned, Error as _};
use serde_json::Value;
use serde_saphyr::{Error, Options};

pub use encoding::{NotText, file, plain, text};
pub use errors::{MESSAGE_BYTES_MAX, REPEATED, ReadError, cause, describe, shortened};
pub use limits::{ALIASES_REPEAT, REPEATED_BYTES_MAX, options};
use null_as_empty::NullAsEmpty;

/// The maximum number of strings in one text that look like numbers too large to represent.
const TOO_LARGE_NUMBERS_MAX: usize = 100;

/// Deserializes the text of a configuration file.
///
/// # Errors
/// The problem and its position. The surrounding lines are omitted, because they may contain a password.
pub fn read<T: DeserializeOwned>(text: &str) -> Result<T, ReadError> {
    let plain = plain(text);
    let text = numbers::respelled(&plain, numbers::wide_as_string);
    read_with(&text, options(&text)).map_err(|error| errors::describe_with_position(&error, &text))
}

/// Like [`read`], but takes adjusted [`options`] and returns the parser's own error.
///
/// # Errors
/// The text is not valid YAML, or does not match `T`.
pub fn read_with<T: DeserializeOwned>(text: &str, options: Options) -> Result<T, Error> {
    serde_saphyr::with_deserializer_from_str_with_options(text, options, |parser| T::deserialize(NullAsEmpty(parser)))
}

/// Calls `parse` so that numbers are read as in Go: one too large to represent, such as the commit hash `12e4567`, is a
/// string, and `08`, which is too large for an octal digit, is decimal.
///
/// # Errors
/// Any other error of `parse`.
pub fn with_large_numbers<T>(text: &str, parse: impl Fn(&str) -> Result<T, Error>) -> Result<T, Error> {
    let narrow = numbers::respelled(text, numbers::wide_as_string);
    let mut text = numbers::respelled(&narrow, numbers::not_octal_as_float);
    let mut parsed = parse(&text);
    for _ in 0..TOO_LARGE_NUMBERS_MAX {
        let Some(quoted) = parsed.as_ref().err().and_then(|error| with_quotes(&text, error)) else { break };
        text = quoted.into();
        parsed = parse(&text);
    }
    parsed
}

/// Quotes the number that the parser has found too large.
fn with_quotes(text: &str, error: &Error) -> Option<String> {
    let Error::NonFiniteFloat { value, location } = cause(error) else { return None };
    let start = usize::try_from(location.span().byte_offset()?).ok()?;
    let (before, rest) = text.split_at_checked(start)?;
    let after = rest.strip_prefix(value.as_str()).filter(|_| value.contains(|c: char| c.is_ascii_digit()))?;
    Some(format!("{before}\"{value}\"{after}"))
}

/// Like [`serde_json::from_value`], but reads null as an empty list or map, and never reads a struct from a list.
///
/// # Errors
/// The value does not match `T`.
pub fn of_value<T: DeserializeOwned>(value: Value) -> serde_json::Result<T> {
    T::deserialize(NullAsEmpty(value))
        .map_err(|error| serde_json::Error::custom(shortened(&error.to_string(), MESSAGE_BYTES_MAX)))
}

/// Estimates the bytes of memory that a value takes, for limits on expansion.
pub fn memory(value: &Value) -> usize {
    /// Even a map with one key allocates a whole node of its tree.
    const MAP_BYTES: usize = 512;
    let owned = match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(memory).sum(),
        Value::Object(map) => MAP_BYTES + map.iter().map(|(key, value)| key.len() + memory(value)).sum::<usize>(),
        _ => 0,
    };
    size_of::<Value>() + owned
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fmt::Debug;
    use std::path::PathBuf;

    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default, deny_unknown_fields, rename_all = "camelCase")]
    struct Setting {
        name: String,
        count: u32,
        below: i64,
        share: f64,
        is_on: bool,
        file: Option<PathBuf>,
        nothing: Option<String>,
        level: Option<Level>,
        parts: Vec<Part>,
        others: BTreeMap<String, Part>,
        any: Value,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    struct Part {
        must: String,
        pair: Option<(usize, String)>,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    struct Pair(u8, char);

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum Level {
        High,
        Low,
    }

    /// Reads `text`, and asserts that the parser without the adapter returns the same value or error.
    fn same<T: Debug + PartialEq + DeserializeOwned>(text: &str) -> Result<T, String> {
        let message = |error: Error| error.without_snippet().to_string();
        let found = read_with::<T>(text, Options::default()).map_err(message);
        let parser = serde_saphyr::from_str::<T>(text).map_err(message);
        assert_eq!(found, parser, "{text}");
        found
    }

    #[test]
    fn types_deserialize_as_with_the_parser() {
        let text = "
name: 'x'
count: 200
below: -3
share: 0.5
isOn: true
file: /etc/x
nothing: ~
level: high
parts:
- {must: a, more: [1]}
- must: 'b'
  pair: [7, c]
others:
  x:
    must: |
      long
any: {a: [1, 2.5, -1, ~, true, \"t\"], b: {}}
";
        let setting: Setting = same(text).expect("a setting");
        assert_eq!((setting.name.as_str(), setting.count, setting.level), ("x", 200, Some(Level::High)));
        assert_eq!(setting.parts[1].pair, Some((7, "c".to_owned())));
        assert_eq!((&*setting.others["x"].must, setting.any["a"][1].as_f64()), ("long\n", Some(2.5)));
        assert_eq!(same::<Vec<u32>>("- 1\n- 2\n"), Ok(vec![1, 2]));
        assert_eq!(same::<Level>("low"), Ok(Level::Low));
        assert_eq!(same::<Pair>("[1, 5]"), Ok(Pair(1, '5')));
        same::<Pair>("[1, 5, 6]").expect_err("one too many");
        for text in ["", "~", "name: x", "3"] {
            assert_eq!(same::<Option<Setting>>(text).is_ok(), text != "3", "{text}");
        }
    }

    #[test]
    fn errors_are_those_of_the_parser() {
        for text in [
            "name: x\nname: y\n",
            "count: many\n",
            "isOn: 3\n",
            "level: middle\n",
            "parts:\n- must: a\n- other: b\n",
            "parts: 3\n",
            "others: {x: {must: [a]}}\n",
            "others: {x: {must: a, pair: [1]}}\n",
            "name: [\n",
            "name: x\n---\nname: y\n",
            "*nobody",
        ] {
            same::<Setting>(text).expect_err(text);
        }
    }

    #[test]
    fn errors_are_explained_with_their_position() {
        for (text, expected) in [
            ("name:\n", "the value is missing; write a string, or \"\" for an empty one"),
            ("name: [a]\n", "this must be a string"),
            ("count: many\n", "this must be a whole number"),
            ("share: half\n", "this must be a number"),
            ("isOn: 3\n", "this must be true or false"),
            ("parts: 3\n", "this must be a list"),
            ("others: 3\n", "this must be a map"),
            ("level: middle\n", "unknown value \"middle\"; valid values: high, low"),
            ("level: [high]\n", "this must be a single word"),
            ("parts:\n- other: b\n", "the field \"must\" is missing"),
            ("count: 1\nnme: x\n", "line 2, column 1: unknown field \"nme\"; valid fields: name, count"),
            ("name: x\nname: y\n", "line 2, column 1: the key name is defined twice"),
            ("name: x\n---\nname: y\n", "only one document is allowed"),
            ("any: .inf\n", ".inf is not a supported number"),
            ("name: *nobody\n", "quote a string that begins with *"),
            ("name: */5\n", "quote"),
            ("name: @x\n", "a string that begins with this character must be quoted"),
            ("name: a: b\n", "quote a string that has a colon"),
            ("parts: [\n", "this bracket is not closed"),
            ("name: 'x\n", "this quote is not closed"),
            ("any:\n\ta: b\n", "tabs are not allowed here; indent with spaces"),
            ("any: {{ .Values.any }}\n", "{{ }} is template syntax"),
        ] {
            let why = read::<Setting>(text).expect_err(text).to_string();
            assert!(why.starts_with("line ") && why.contains(expected) && !why.contains('\n'), "{why:?} for {text:?}");
            // Terms that only Rust programmers or YAML experts know.
            for word in ["Option", "from_", "Policy", "struct", "scalar", "mapping", "sequence", "expected", "u32"] {
                assert!(!why.contains(word), "{why:?} for {text:?}");
            }
        }
        assert!(read::<Part>("# nothing\n").expect_err("empty").to_string().ends_with("the document is empty"));
    }

    #[test]
    fn aliases_are_limited_by_what_they_expand_to() {
        let remarks = "# a remark\n".repeat(100);
        let shared = format!("name: &a x\nany:\n{remarks}{}", "- *a\n".repeat(2_000));
        assert_eq!(read::<Setting>(&shared).expect("a small result").any[1_999], "x");

        let repeating = |value: &str| format!("any: [&a {value}, {}]", "*a,".repeat(2_000));
        for (text, expected) in [
            (repeating(&"x".repeat(10_000)), "repeat more than 16 MiB of text"),
            (repeating(&format!("[{}]", "x,".repeat(100))), "repeat more than 100000 values"),
        ] {
            let why = read::<Setting>(&text).expect_err(expected).to_string();
            assert!(why.contains(expected), "{why}");
        }
    }

    #[test]
    fn numbers_and_booleans_may_be_quoted() {
        let setting = read::<Setting>("count: '3'\nshare: \"0.5\"\nisOn: 'true'\nany: '3'\n").expect("a setting");
        assert_eq!((setting.count, setting.share, setting.is_on, setting.any), (3, 0.5, true, json!("3")));
    }

    #[test]
    fn integers_of_more_than_64_bits_are_read_as_in_go() {
        let text = "[100000000000000000000, -100000000000000000000, 0x10000000000000000]";
        assert_eq!(read::<Value>(text), Ok(json!([1e20, -1e20, "0x10000000000000000"])));
        assert_eq!(read::<u128>("100000000000000000001"), Ok(100_000_000_000_000_000_001));
    }

    #[test]
    fn errors_do_not_repeat_a_long_value() {
        let long = "é".repeat(100_000);
        let parsed = read::<Setting>(&format!("level: {long}")).expect_err("no level").to_string();
        assert!(parsed.ends_with("valid values: high, low"), "{parsed}");

        let converted = of_value::<Setting>(json!({"count": long})).expect_err("no number").to_string();
        for why in [parsed, converted] {
            assert!(why.len() < 2 * MESSAGE_BYTES_MAX && why.contains("bytes omitted"), "{}", why.len());
        }
    }

    #[test]
    fn blank_section_is_treated_as_empty() {
        let text = "parts:\nothers: null\nany: ~\nnothing:\n";
        assert_eq!(read::<Setting>(text), Ok(Setting::default()));
        let others = read::<Setting>("others:\n  x:\n").expect_err("a part has a field").to_string();
        assert!(others.ends_with("the field \"must\" is missing"), "{others}");
        assert_eq!(read::<BTreeMap<String, Vec<u32>>>("a:\n"), Ok(BTreeMap::from([("a".to_owned(), Vec::new())])));
        assert!(of_value::<Vec<u32>>(Value::Null).expect("empty").is_empty());
        let nulls = json!({"parts": null, "others": null});
        assert_eq!(of_value::<Setting>(nulls).expect("empty"), Setting::default());
        let nested = of_value::<Option<Vec<Choice>>>(json!([{"several": {"at": null, "share": 1}}]));
        assert_eq!(nested.expect("empty"), Some(vec![Choice::Several { at: Vec::new(), share: 1.0 }]));
        of_value::<Part>(json!(["a", null])).expect_err("a list is not a struct");
    }

    #[test]
    fn parsing_is_independent_of_how_the_file_was_saved() {
        let plain = "name: Zürich\nparts:\n- must: |\n    a\n    b\ncount: 3\n";
        let wanted = read::<Setting>(plain).expect("a setting");
        assert_eq!((&*wanted.name, &*wanted.parts[0].must, wanted.count), ("Zürich", "a\nb\n", 3));
        let marked = format!("\u{feff}{}", plain.replace('\n', "\r\n"));
        let utf16 = |unit: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
        for bytes in [
            plain.replace('\n', "\r").into_bytes(),
            plain.replace('\n', "\r\n").into_bytes(),
            marked.clone().into_bytes(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            assert_eq!(read::<Setting>(&text(&bytes).expect("text")).as_ref(), Ok(&wanted), "{bytes:?}");
        }
        let why = text(b"a: b\nc: Z\xfcrich\n").expect_err("Latin").to_string();
        assert_eq!(why, "line 2 is not UTF-8 text; save the file with the encoding UTF-8");
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(rename_all = "camelCase")]
    enum Choice {
        Name,
        One(Part),
        Two(u32, Option<bool>),
        Several { at: Vec<i64>, share: f64 },
    }

    #[test]
    fn values_are_read_as_serde_json_reads_them() {
        for value in [
            json!(["name", {"one": {"must": "a"}}, {"two": [1, null]}, {"several": {"at": [-1], "share": 1}}]),
            json!([{"one": {"must": null}}]),
            json!([{"one": {"must": 0.5}}]),
            json!([{"two": [1]}]),
            json!([{"two": [-1, true]}]),
            json!([{"several": {"at": []}}]),
            json!([{"name": 3}]),
            json!(["one"]),
            json!(["none"]),
            json!({}),
        ] {
            let found = of_value::<Vec<Choice>>(value.clone()).map_err(|error| error.to_string());
            let wanted = serde_json::from_value::<Vec<Choice>>(value.clone()).map_err(|error| error.to_string());
            assert_eq!(found, wanted, "{value}");
        }
        assert_eq!(of_value::<Vec<Choice>>(json!(["name"])).expect("a list"), [Choice::Name]);
    }

    #[test]
    fn an_endless_file_is_refused() {
        assert_eq!(file("/dev/zero".as_ref()).unwrap_err().to_string(), "larger than the limit of 64 MiB");
    }
}
