//! Parses YAML as kubectl and Kubernetes do, which is YAML 1.1: `yes`, `no`, `on` and `off` are booleans, `010` is
//! eight, and duplicate keys are rejected.
//!
//! A string such as `no` must be quoted, or `conform` reports a type error for its field. A number without a
//! fraction is an integer, however it is written (`3.0`, `1e2`). Used by the CLI for manifests, and by the server for
//! `application/yaml` bodies.

use std::panic::resume_unwind;

use phalanx_yaml::{ALIASES_REPEAT, REPEATED, REPEATED_BYTES_MAX, describe, memory, plain, with_large_numbers};
pub use phalanx_yaml::{NotText, text};
use serde::de::{Error as _, IgnoredAny};
use serde_json::{Number, Value};
use serde_saphyr::{Error, Options};

use super::{Object, json};

/// The maximum memory that aliases may add to all documents of a manifest.
const EXPANDED_BYTES_MAX: usize = 128 * 1024 * 1024;
/// The memory that a byte of text may take without counting as expansion.
const BYTES_PER_TEXT_BYTE: usize = 16;
/// The maximum nesting depth of lists and maps, the same as for JSON ([`json::parse`]).
const DEPTH_MAX: usize = 128;
/// From this number of opening brackets, or this indentation, a text may be deep enough to need [its own
/// stack](STACK_BYTES).
const SHALLOW_MAX: usize = 24;
/// Enough for [`DEPTH_MAX`] in any build. Server threads have less, and a stack overflow aborts the process.
const STACK_BYTES: usize = 32 * 1024 * 1024;

/// A YAML parse error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("document {document}, line {line}, column {column}: {message}")]
pub struct YamlError {
    /// The 1-based line in the whole text, or 0 if unknown.
    pub line: usize,
    /// The 1-based column, or 0 if unknown.
    pub column: usize,
    /// The 1-based document number, counting only non-empty documents.
    pub document: usize,
    pub message: String,
}

impl YamlError {
    /// The duplicate key, if that is the error.
    pub(super) fn repeated_key(&self) -> Option<&str> {
        self.message.strip_prefix(REPEATED[0])?.strip_suffix(REPEATED[1])
    }
}

/// One document of a manifest.
struct Chunk<'a> {
    text: &'a str,
    /// The number of lines before it in the whole text.
    lines_before: usize,
}

/// The documents of a manifest, each with the line on which it begins (from 1). JSON is read too. Documents that are
/// empty, or hold only comments, are left out.
///
/// # Errors
/// The first document that cannot be parsed. Use [`documents_each`] to get the others as well.
pub fn documents(text: &str) -> Result<Vec<(Object, usize)>, YamlError> {
    documents_each(text).into_iter().collect()
}

/// As [`documents`], but one result for each document: a bad one does not hide the others, unless the aliases of
/// all documents together expand too much.
pub fn documents_each(text: &str) -> Vec<Result<(Object, usize), YamlError>> {
    let text = plain(text);
    let (mut results, mut expanded) = (Vec::new(), 0);
    for chunk in chunks(&text) {
        let Some(first) = first_content_line(chunk.text) else {
            continue;
        };
        let document = results.len() + 1;
        if chunk.text.trim_start().starts_with('{')
            && let Some(values) = json_stream(chunk.text)
        {
            results.extend(values.into_iter().map(|value| Ok((whole(value), chunk.lines_before + first))));
            continue;
        }
        let result = value(chunk.text).map(|value| (value, chunk.lines_before + first)).map_err(|error| YamlError {
            line: if error.line == 0 { 0 } else { error.line + chunk.lines_before },
            document,
            ..error
        });
        // JSON has no aliases, but may be dense enough to look expanded.
        if may_have_aliases(chunk.text) && serde_json::from_str::<IgnoredAny>(chunk.text).is_err() {
            expanded += match &result {
                Ok((value, _)) => memory(value).saturating_sub(BYTES_PER_TEXT_BYTE * chunk.text.len()),
                Err(error) if error.message.starts_with(ALIASES_REPEAT) => REPEATED_BYTES_MAX,
                Err(_) => 0,
            };
        }
        if expanded > EXPANDED_BYTES_MAX {
            let most = EXPANDED_BYTES_MAX >> 20;
            let message = format!("the aliases (*name) up to here expand to more than {most} MiB; split the file");
            results.push(Err(YamlError { line: chunk.lines_before + first, column: 1, document, message }));
            break;
        }
        // An explicit `null` is an empty document too.
        if !matches!(result, Ok((Value::Null, _))) {
            results.push(result);
        }
    }
    results
}

/// Parses a text that holds one document.
///
/// # Errors
/// The error, with its line and column in this text.
pub fn value(text: &str) -> Result<Object, YamlError> {
    let text = plain(text);
    with_large_numbers(&text, parse).map(whole).map_err(|error| {
        let location = error.location();
        YamlError {
            line: location.map_or(0, |at| at.line() as usize),
            column: location.map_or(0, |at| at.column() as usize),
            document: 1,
            message: describe(&error, &text),
        }
    })
}

fn options(text: &str) -> Options {
    let mut options = phalanx_yaml::options(text);
    options.legacy_octal_numbers = true;

    // A list may hold any number of objects, and its text is already in memory.
    if let Some(budget) = &mut options.budget {
        budget.max_nodes = usize::MAX;
        budget.max_events = usize::MAX;
        budget.max_depth = DEPTH_MAX;
    }
    options
}

fn parse(text: &str) -> Result<Value, Error> {
    let read = || phalanx_yaml::read_with(text, options(text));
    if !may_be_deep(text) {
        return read();
    }
    std::thread::scope(|scope| {
        let reader = std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, read);
        let reader = reader.map_err(|error| Error::custom(format!("cannot start a thread to parse it: {error}")))?;
        reader.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Whether the text could be deeply nested. Each level needs a bracket or a column of indentation, and aliases can nest
/// levels within levels.
fn may_be_deep(text: &str) -> bool {
    may_have_aliases(text)
        || text.bytes().filter(|byte| matches!(byte, b'[' | b'{')).nth(SHALLOW_MAX).is_some()
        || text.lines().any(|line| line.bytes().take_while(|byte| b" \t-?:".contains(byte)).nth(SHALLOW_MAX).is_some())
}

fn may_have_aliases(text: &str) -> bool {
    text.contains('&') && text.contains('*')
}

/// Converts numbers without a fraction to integers, as a round trip through Go does.
pub(super) fn whole(mut value: Value) -> Value {
    match &mut value {
        Value::Number(number) => {
            // From 2^63 on, the number does not fit any API integer.
            let float = number.as_f64().filter(|float| number.is_f64() && float.fract() == 0.0);
            if let Some(float) = float.filter(|float| float.abs() < 9_223_372_036_854_775_808.0) {
                *number = Number::from(float as i64);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| *item = whole(item.take())),
        Value::Object(map) => map.values_mut().for_each(|item| *item = whole(item.take())),
        _ => {}
    }
    value
}

/// Parses a text that consists only of JSON objects. Returns `None` otherwise.
fn json_stream(text: &str) -> Option<Vec<Value>> {
    if let Ok((value, duplicates)) = json::parse(text.as_bytes()) {
        return duplicates.is_empty().then(|| vec![value]);
    }
    serde_json::Deserializer::from_str(text).into_iter::<Value>().collect::<Result<_, _>>().ok()
}

/// Splits at lines that start with `---`, which in YAML is always a document marker. The marker stays with the document
/// that follows it.
fn chunks(text: &str) -> Vec<Chunk<'_>> {
    let mut chunks = Vec::new();
    let (mut start, mut start_line) = (0, 0);
    let mut at = 0;
    let mut directive = false;
    for (number, line) in text.split_inclusive('\n').enumerate() {
        let is_marker =
            line.strip_prefix("---").is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n']));
        if is_marker && !directive {
            chunks.push(Chunk { text: &text[start..at], lines_before: start_line });
            (start, start_line) = (at, number);
        }
        // A directive belongs to the document whose marker follows it.
        directive = line.starts_with('%') || (directive && !is_marker);
        at += line.len();
    }
    chunks.push(Chunk { text: &text[start..], lines_before: start_line });
    chunks
}

/// The line (from 1) of the first content, if there is any.
fn first_content_line(text: &str) -> Option<usize> {
    text.lines()
        .position(|line| {
            let line = line.strip_prefix("---").unwrap_or(line).trim();
            !line.is_empty() && !line.starts_with(['#', '%']) && line != "..."
        })
        .map(|at| at + 1)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn documents_are_split_with_their_line_numbers() {
        let text = "# first\n\napiVersion: v1\nkind: A\n---\n# nothing\n---\n\nkind: B\ntext: |\n  ---\n  x\n--- \n{\"kind\": \"C\"}\n";
        let documents = documents(text).expect("good YAML");
        let kinds: Vec<_> = documents.iter().map(|(doc, line)| (doc["kind"].clone(), *line)).collect();
        assert_eq!(kinds, [(json!("A"), 3), (json!("B"), 9), (json!("C"), 14)]);
        assert_eq!(documents[1].0["text"], "---\nx\n");
    }

    #[test]
    fn errors_report_the_absolute_line_and_the_document() {
        let error =
            documents("kind: A\n---\nkind: B\nmetadata:\n  name: x\n   labels: {}\n").expect_err("bad indentation");
        assert_eq!(error.document, 2);
        assert!((5..=6).contains(&error.line), "{error:?}");
        assert!(error.column > 0 && !error.message.contains('\n'), "{error:?}");
        let each = documents_each("kind: A\n---\nkind: [\n---\nkind: C\n");
        assert!(each[0].is_ok() && each[1].is_err() && each[2].is_ok());
    }

    #[test]
    fn the_usual_mistakes_come_with_advice() {
        for (text, line, says) in [
            ("a:\n\tb: c\n", 2, "indent with spaces"),
            ("a: b: c\n", 1, "quote a string that has a colon"),
            ("a:\n  b: {{ .Values.b }}\n", 2, "is template syntax"),
            ("a: b\n-----\na: c\n", 2, "a line that separates documents must contain only ---"),
            ("a: .inf\n", 1, ".inf is not a supported number; if it is a string, quote it"),
            ("a: {b: c, b: d}\n", 1, "the key b is defined twice"),
            ("```yaml\na: b\n```\n", 1, "remove such lines"),
            ("a: b\nc:\u{a0}d\ne: f\n", 2, "contains a no-break space"),
        ] {
            let error = value(text).expect_err(text);
            assert!(error.line == line && error.message.contains(says), "{error}");
        }
    }

    #[test]
    fn duplicate_keys_are_refused() {
        let error = documents("metadata:\n  name: a\n  name: b\n").expect_err("a duplicate");
        assert!(error.message.contains("name"), "{error}");
        assert_eq!(error.line, 3);
    }

    #[test]
    fn scalars_are_those_of_yaml_1_1_as_kubectl_reads_them() {
        let value =
            value("a: yes\nb: no\nc: on\nd: 010\ne: 0x10\nf: \"no\"\ng: 1.5\nh: ~\ni: 10\nj: 2001-01-01\nk: 1e3\n")
                .expect("good YAML");
        assert_eq!(value["a"], true);
        assert_eq!(value["b"], false);
        assert_eq!(value["c"], true);
        assert_eq!(value["d"], 8);
        assert_eq!(value["e"], 16);
        assert_eq!(value["f"], "no");
        assert_eq!(value["g"], 1.5);
        assert_eq!(value["h"], Value::Null);
        assert_eq!(value["i"], 10);
        assert_eq!(value["j"], "2001-01-01");
    }

    #[test]
    fn all_value_notations_parse_as_in_kubectl() {
        for (text, means) in [
            ("!!str 123", json!("123")),
            ("!!int \"3\"", json!(3)),
            ("!!binary aGk=", json!("hi")),
            ("12:30:45", json!("12:30:45")),
            ("22:22", json!("22:22")),
            ("1.2.3", json!("1.2.3")),
            ("0o14", json!(12)),
            ("0b11", json!(3)),
            ("-0x10", json!(-16)),
            (".5", json!(0.5)),
            ("+1", json!(1)),
            ("-0", json!(0)),
            ("1e-3", json!(0.001)),
            ("9223372036854775807", json!(i64::MAX)),
            ("18446744073709551615", json!(u64::MAX)),
            ("100000000000000000000", json!(1e20)),
            ("0x10000000000000000", json!("0x10000000000000000")),
            ("2001-01-01T00:00:00Z", json!("2001-01-01T00:00:00Z")),
            ("NULL", Value::Null),
            ("nulls", json!("nulls")),
            ("Off", json!(false)),
            ("'on'", json!("on")),
            ("b#c # d", json!("b#c")),
            ("b\n  c\n\n  d", json!("b c\nd")),
            ("'it''s'", json!("it's")),
            ("\"\\u00e9\\x41\\n\\U0001F600\"", json!("éA\n😀")),
            ("\"x \\\n    y\"", json!("x y")),
            ("|\n  x  \n\n  y\n\n", json!("x  \n\ny\n")),
            ("|+\n  x\n", json!("x\n\n")),
            ("|-\n  #x\n  y", json!("#x\ny")),
            ("|2\n    x\n", json!("  x\n")),
            (">\n  x\n  y\n\n  z\n", json!("x y\nz\n")),
            ("\tx", json!("x")),
            ("[1, 2,]", json!([1, 2])),
            ("{x: 1, y,}", json!({"x": 1, "y": null})),
            ("\n- x\n-\n- - z", json!(["x", null, ["z"]])),
        ] {
            let read = value(&format!("a: {text}\n"));
            assert_eq!(read.map(|value| value["a"].clone()), Ok(means), "{text:?}");
        }
    }

    #[test]
    fn json_manifests_are_read_too() {
        let documents = documents("{\"kind\": \"A\",\n\t\"x\": [1]}\n{\"kind\": \"B\"}\n").expect("JSON");
        assert_eq!(documents.len(), 2);
        assert_eq!(documents[0].0["x"], json!([1]));
    }

    #[test]
    fn anchors_and_merge_keys_work() {
        let value = value("base: &b {x: 1}\nuse:\n  <<: *b\n  y: 2\n").expect("good YAML");
        assert_eq!(value["use"], json!({"x": 1, "y": 2}));
        let text = "a: &a {x: 1, y: 1}\nb: &b {x: 2, z: 2}\nuse:\n  y: 3\n  <<: [*a, *b]\n";
        assert_eq!(super::value(text).expect("good YAML")["use"], json!({"x": 1, "y": 3, "z": 2}));
    }

    #[test]
    fn numbers_without_a_fraction_are_integers() {
        let text = "a: 3.0\nb: 1e2\nc: -2.\nd: 1.50\ne: 1_000\nf: 08\ng: '3.0'\nh: 1e300\n";
        let numbers = json!({"a": 3, "b": 100, "c": -2, "d": 1.5, "e": 1000, "f": 8, "g": "3.0", "h": 1e300});
        assert_eq!(value(text).expect("good YAML"), numbers);
        let commits = value("a: 12e4567\nb: [é, -1e999, 7e777]\n").expect("texts to Go");
        assert_eq!(commits, json!({"a": "12e4567", "b": ["é", "-1e999", "7e777"]}));
        assert!(value("a: .inf\n").is_err());
        assert_eq!(documents(r#"{"a": [3.0, 1E2, 0.5]}"#).expect("JSON")[0].0, json!({"a": [3, 100, 0.5]}));
    }

    #[test]
    fn windows_files_are_parsed() {
        let plain = "kind: A\ntext: |\n  Zürich\n  x\n---\nkind: B\n";
        let wanted = documents(plain).expect("good YAML");
        let windows = plain.replace('\n', "\r\n");
        let utf16 = |text: &str, unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
        let marked = format!("\u{feff}{windows}");
        for bytes in [
            plain.replace('\n', "\r").into_bytes(),
            windows.clone().into_bytes(),
            marked.clone().into_bytes(),
            utf16(&marked, u16::to_le_bytes),
            utf16(&marked, u16::to_be_bytes),
            // Concatenated files, each with its byte order mark.
            marked.replace("---\r\n", "\u{feff}---\r\n").into_bytes(),
            marked.replace("---\r\n", "---\r\n\u{feff}").into_bytes(),
        ] {
            let text = text(&bytes).expect("text");
            assert_eq!(documents(&text).as_ref(), Ok(&wanted), "{text:?}");
        }
        assert_eq!(text(b"a: b\nc: Z\xfcrich\n"), Err(NotText { line: 2 }));
        assert_eq!(text(&[0xff, 0xfe, b'a', 0, 0]), Err(NotText { line: 1 }));
        assert_eq!(text(b""), Ok("".into()));
    }

    #[test]
    fn large_lists_are_parsed_and_alias_bombs_are_rejected() {
        // A short text with more values than the 250,000 that a configuration file may have.
        let item = format!("- {{kind: A, data: [{}]}}\n", ["a"; 97].join(","));
        let many = documents(&format!("kind: List\nitems:\n{}", item.repeat(2_500))).expect("much, but good");
        assert_eq!(many[0].0["items"].as_array().map(Vec::len), Some(2_500));
        assert_eq!(many[0].0["items"][2_499]["data"].as_array().map(Vec::len), Some(97));
        let shared = format!("a: &a {{x: z}}\nb:\n{}", "- *a\n".repeat(2_000));
        assert_eq!(value(&shared).expect("good YAML")["b"][1_999], json!({"x": "z"}));

        let mut bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..9 {
            bomb += &format!("a{level}: &a{level} [{}]\n", vec![format!("*a{}", level - 1); 10].join(", "));
        }
        let refused = value(&bomb).expect_err("a thousand million values");
        assert!(refused.message.starts_with("its aliases (*name) repeat more than"), "{refused}");
        let chain: String = (1..60).map(|n| format!("a{n}: &a{n}\n  - - - - *a{}\n", n - 1)).collect();
        assert!(value(&format!("a0: &a0 x\n{chain}")).is_err(), "four levels in each");
        let deep = format!("a: {}{}", "[".repeat(DEPTH_MAX), "]".repeat(DEPTH_MAX));
        assert_eq!(value(&deep).expect_err("deep").message, "lists and maps are nested deeper than 128");
    }

    #[test]
    fn comments_and_commented_document_markers_are_not_content() {
        let remarks = "# a remark\n".repeat(100);
        let text = format!(
            "{remarks}---   # the first\n{remarks}a:\n{remarks}  b: c\n--- # nothing\n{remarks}...\n---\na: d\n"
        );
        let documents = documents(&text).expect("good YAML");
        assert_eq!(
            documents.iter().map(|(value, _)| value.clone()).collect::<Vec<_>>(),
            [json!({"a": {"b": "c"}}), json!({"a": "d"})]
        );
    }

    #[test]
    fn aliases_of_long_strings_are_limited_in_a_document_and_in_a_manifest() {
        let text = |copies: usize| {
            let (long, ten, tens) = ("x".repeat(10_000), "*a,".repeat(10), "*b,".repeat(copies / 10));
            format!("---\na: &a {long}\nb: &b [{ten}]\nc: [{tens}]\n")
        };
        let refused = value(&text(2_000)).expect_err("20 MB");
        assert!(refused.message.contains("more than 16 MiB of text"), "{refused}");
        let results = documents_each(&text(1_500).repeat(100));
        let (last, before) = results.split_last().expect("some");
        assert!(before.len() < 10 && before.iter().all(Result::is_ok));
        assert!(last.as_ref().is_err_and(|error| error.message.contains("more than 128 MiB")));
    }
}
