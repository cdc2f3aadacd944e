//! The output templates of `-o`: `jsonpath=`, `custom-columns=` and `go-template=`, and their `-file=` variants. The
//! output matches kubectl's.
//!
//! Templates are arbitrary user input, so nesting and work are limited, and unsupported constructs are reported by
//! name.

pub(crate) mod columns;
pub(crate) mod go;
pub(crate) mod json_path;

use std::borrow::Cow;
use std::cell::Cell;

pub use columns::parse as field_path;
use serde_json::Value;

use crate::{CliError, input, text};

/// Maximum nesting depth. Parsing and execution are recursive.
const DEPTH_MAX: usize = 32;
/// The work that any template may do, in bytes of text, and what it may do for each byte of the template and of the
/// object's memory. That allows two nested ranges over a thousand small objects, but not exponential growth. Tests
/// reach the limit sooner.
const WORK_BYTES_MIN: usize = if cfg!(any(test, feature = "fuzzing")) { 1 << 20 } else { 256 << 20 };
const WORK_PER_INPUT_BYTE: usize = 32;
/// The cost of a step that produces no text.
const STEP_BYTES: usize = 8;

/// The work that a template may still do.
struct Budget(Cell<usize>);

impl Budget {
    fn new(template: &str, object: &Value) -> Self {
        Self(Cell::new(WORK_BYTES_MIN + WORK_PER_INPUT_BYTE * (template.len() + phalanx_yaml::memory(object))))
    }

    /// Accounts for one step that produces `bytes` of text.
    fn spend(&self, bytes: usize) -> Result<(), String> {
        let left = self.0.get().checked_sub(STEP_BYTES + bytes);
        self.0.set(left.ok_or("it takes too many steps or produces too much text; nest fewer ranges")?);
        Ok(())
    }
}

/// Which language a template is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Language {
    JsonPath,
    /// JSONPath with the matches printed as a JSON list.
    JsonPathAsJson,
    Columns,
    Go,
}

const LANGUAGES: [(&str, Language); 6] = [
    ("jsonpath", Language::JsonPath),
    ("jsonpath-as-json", Language::JsonPathAsJson),
    ("custom-columns", Language::Columns),
    ("go-template", Language::Go),
    ("template", Language::Go),
    ("templatefile", Language::Go),
];

/// The format names, as kubectl lists them.
pub const FORMATS: [&str; 9] = [
    "custom-columns",
    "custom-columns-file",
    "go-template",
    "go-template-file",
    "jsonpath",
    "jsonpath-as-json",
    "jsonpath-file",
    "template",
    "templatefile",
];

/// An output template from the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Template {
    language: Language,
    is_file: bool,
    /// The template, or the name of its file.
    text: &'static str,
}

impl Template {
    /// Parses `FORMAT=TEMPLATE`. Returns `None` if the format is not a template format.
    pub fn of(argument: &str) -> Option<Self> {
        let (name, text) = match argument {
            // Treated as a file without a name: `get --template` supplies the template, and other commands reject it.
            "go-template" | "template" => ("go-template-file", ""),
            _ => argument.split_once('=')?,
        };
        let is_file = name.ends_with("-file") || name == "templatefile";
        let name = name.strip_suffix("-file").unwrap_or(name);
        let (_, language) = LANGUAGES.into_iter().find(|(known, _)| *known == name)?;
        // Leaked once per process, so that `Output` can be `Copy`.
        Some(Self { language, is_file, text: Box::leak(text.to_owned().into_boxed_str()) })
    }

    /// Checks that a template was given, not just `-o go-template`.
    ///
    /// # Errors
    /// The template is missing.
    pub fn check(self) -> Result<(), CliError> {
        match self.is_file && self.text.is_empty() {
            true => Err(CliError::new("template format specified but no template given: -o go-template=TEMPLATE")),
            false => Ok(()),
        }
    }

    /// Renders an object or a `List`. `headers` applies only to custom columns.
    ///
    /// # Errors
    /// The template is invalid or does not fit the object.
    pub fn render(self, object: &Value, headers: bool) -> Result<String, CliError> {
        self.check()?;
        let text = match self.is_file {
            true => Cow::Owned(input::read(self.text.as_ref())?),
            false => Cow::Borrowed(self.text),
        };
        let (name, rendered) = match self.language {
            // These errors already say whether parsing or execution failed.
            Language::JsonPath => return json_path::render(&text, object, false).map_err(CliError::new),
            Language::JsonPathAsJson => return json_path::render(&text, object, true).map_err(CliError::new),
            Language::Columns if self.is_file => {
                ("custom-columns", columns::of_file(&text).and_then(|spec| columns::render(&spec, object, headers)))
            }
            Language::Columns => ("custom-columns", columns::render(&text, object, headers)),
            Language::Go => ("go-template", go::render(&text, object)),
        };
        rendered.map_err(|why| CliError::new(format!("error parsing {name} {text}: {why}")))
    }
}

/// A value as Go prints it: `map[a:b]`, `[a b]`.
fn go_text(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::Array(items) => format!("[{}]", items.iter().map(go_text).collect::<Vec<_>>().join(" ")),
        Value::Object(map) => {
            let mut pairs: Vec<String> = map.iter().map(|(key, value)| format!("{key}:{}", go_text(value))).collect();
            pairs.sort();
            format!("map[{}]", pairs.join(" "))
        }
        scalar => text::scalar(scalar),
    }
}

/// Unescapes the contents of a Go string literal.
fn unquoted(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        plain.push(match letter {
            '\\' => match letters.next() {
                Some('n') => '\n',
                Some('t') => '\t',
                Some('r') => '\r',
                Some(other) => other,
                None => '\\',
            },
            other => other,
        });
    }
    plain
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_template_is_distinguished_from_a_plain_format_name() {
        assert!(Template::of("json").is_none() && Template::of("yaml=x").is_none());
        let template = Template::of("jsonpath={.a}={.b}").expect("a template");
        assert_eq!(template.render(&json!({"a": 1, "b": 2}), true).expect("rendered"), "1=2");
        let empty = Template::of("go-template").expect("a template").render(&json!({}), true);
        assert!(empty.is_err_and(|error| error.to_string().contains("no template given")));
        let nothing = Template::of("go-template=").expect("a template").render(&json!({}), true);
        assert_eq!(nothing.expect("rendered"), "");
        let missing = Template::of("go-template-file=/nowhere/at/all").expect("a template");
        let error = missing.render(&json!({}), true).expect_err("no such file").to_string();
        assert!(error.starts_with("/nowhere/at/all: "), "{error}");
    }

    #[test]
    fn values_are_formatted_as_in_go() {
        assert_eq!(go_text(&json!({"b": [1, "x"], "a": null})), "map[a:<nil> b:[1 x]]");
    }

    #[test]
    fn exponential_templates_are_stopped() {
        let object = serde_json::json!({"a": 1, "b": 2});
        let nested = |range: &str, end: &str| range.repeat(30) + &end.repeat(30);
        for rendered in [
            json_path::render(&nested("{range $.*}", "{end}"), &object, false),
            go::render(&nested("{{range $}}", "{{end}}"), &object),
            go::render(&format!("{{{{$a := 1}}}}{}", "{{$a = print $a $a}}".repeat(60)), &object),
        ] {
            assert!(rendered.is_err_and(|why| why.contains("too many steps")));
        }
    }
}
