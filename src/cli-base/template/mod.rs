//! What a user writes behind `-o` to get just the fields wanted: `jsonpath=`, `custom-columns=`, `go-template=`, each also from a file
//! (`jsonpath-file=` and its like). They print what kubectl prints.
//!
//! Pure but for that file. A template comes from the command line, so it may be anything: each has a most depth, and what it does not know is an
//! error with its name.

mod columns;
mod go;
mod json_path;

use std::borrow::Cow;

pub use columns::parse as field_path;
use serde_json::Value;

use crate::{CliError, input, text};

/// Most blocks or brackets within each other: each is read and followed on the stack.
const DEPTH_MAX: usize = 32;

/// Which language a template is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Language {
    JsonPath,
    /// What each path finds, as a list of JSON.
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

/// How they are called on the command line, as kubectl lists them.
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

/// A template of the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Template {
    language: Language,
    is_file: bool,
    /// The template, or the name of its file.
    text: &'static str,
}

impl Template {
    /// Of `jsonpath=...` and its like; nothing if it is none of them.
    pub fn of(argument: &str) -> Option<Self> {
        let (name, text) = match argument {
            // As if of a file without a name: `get --template` says the rest, and for others that is refused.
            "go-template" | "template" => ("go-template-file", ""),
            _ => argument.split_once('=')?,
        };
        let is_file = name.ends_with("-file") || name == "templatefile";
        let name = name.strip_suffix("-file").unwrap_or(name);
        let (_, language) = LANGUAGES.into_iter().find(|(known, _)| *known == name)?;
        // One for each process: the form of an answer is copied about.
        Some(Self { language, is_file, text: Box::leak(text.to_owned().into_boxed_str()) })
    }

    /// Whether there is one: `-o go-template` alone only says which language.
    ///
    /// # Errors
    /// There is none; what to write.
    pub fn check(self) -> Result<(), CliError> {
        match self.is_file && self.text.is_empty() {
            true => Err(CliError::new("template format specified but no template given: -o go-template=TEMPLATE")),
            false => Ok(()),
        }
    }

    /// What it makes of an object or of a `List`. `headers` is for columns alone.
    ///
    /// # Errors
    /// What of the template cannot be read, or does not fit the object.
    pub fn render(self, object: &Value, headers: bool) -> Result<String, CliError> {
        self.check()?;
        let text = match self.is_file {
            true => Cow::Owned(input::read(self.text.as_ref())?),
            false => Cow::Borrowed(self.text),
        };
        let (name, rendered) = match self.language {
            // It says by itself whether the template or the object is to blame.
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

/// The text within Go's double quotes.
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
    fn a_template_is_told_from_a_word() {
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
    fn values_look_as_go_prints_them() {
        assert_eq!(go_text(&json!({"b": [1, "x"], "a": null})), "map[a:<nil> b:[1 x]]");
    }
}
