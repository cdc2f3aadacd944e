//! Reads typed values from a Compose document, and records which keys were read.
//!
//! Numbers and booleans may be strings, because interpolation produces only strings.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;

use serde_json::Value;

use crate::Error;

/// The most memory that a conversion may fill with what it reads and copies. Variables, `include` and `extends` can
/// each multiply a few lines beyond any machine's memory.
const EXPANDED_BYTES_MAX: usize = 128 << 20;
/// The least that reading a file counts, which allows some thousand reads.
const FILE_BYTES_MIN: usize = 32 << 10;

/// The warnings of a conversion, the paths that it has read, and how much it has expanded.
pub(crate) struct Report {
    files: String,
    read: RefCell<BTreeSet<String>>,
    warnings: RefCell<Vec<String>>,
    /// The same warnings, for finding duplicates.
    warned: RefCell<BTreeSet<String>>,
    expanded_bytes: Cell<usize>,
}

impl Report {
    pub fn new(files: String) -> Self {
        Self {
            files,
            read: RefCell::default(),
            warnings: RefCell::default(),
            warned: RefCell::default(),
            expanded_bytes: Cell::new(0),
        }
    }

    pub fn root<'a>(&'a self, value: &'a Value) -> Key<'a> {
        Key { value, path: String::new(), report: self }
    }

    pub fn warn(&self, warning: String) {
        if self.warned.borrow_mut().insert(warning.clone()) {
            self.warnings.borrow_mut().push(warning);
        }
    }

    /// Counts bytes against [`EXPANDED_BYTES_MAX`].
    pub fn expand(&self, bytes: usize) -> Result<(), String> {
        self.expanded_bytes.set(self.expanded_bytes.get() + bytes);
        if self.expanded_bytes.get() > EXPANDED_BYTES_MAX {
            let most = EXPANDED_BYTES_MAX >> 20;
            return Err(format!(
                "the project expands to more than {most} MiB; check for variables, includes and files that are repeated"
            ));
        }
        Ok(())
    }

    /// Reads a text file, and counts it as expansion.
    pub fn file(&self, path: &Path) -> Result<String, String> {
        let text = phalanx_yaml::file(path).map_err(|error| error.to_string())?;
        self.expand(text.len().max(FILE_BYTES_MIN))?;
        Ok(text)
    }

    pub fn into_warnings(self) -> Vec<String> {
        self.warnings.into_inner()
    }
}

/// A value and its path. The value of a missing key is null.
#[derive(Clone)]
pub(crate) struct Key<'a> {
    pub value: &'a Value,
    path: String,
    report: &'a Report,
}

impl<'a> Key<'a> {
    pub fn get(&self, name: &str) -> Self {
        let child = self.child(name);
        self.report.read.borrow_mut().insert(child.path.clone());
        child
    }

    fn child(&self, name: &str) -> Self {
        let path = if self.path.is_empty() { name.to_owned() } else { format!("{}.{name}", self.path) };
        Self { value: &self.value[name], path, report: self.report }
    }

    fn item(&self, index: usize) -> Self {
        Self { value: &self.value[index], path: format!("{}[{index}]", self.path), report: self.report }
    }

    /// Another value at this place, such as a part of this one.
    pub fn with<'b>(&'b self, value: &'b Value) -> Key<'b> {
        Key { value, path: self.path.clone(), report: self.report }
    }

    pub fn report(&self) -> &'a Report {
        self.report
    }

    pub fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    /// This key if it is set, else the other.
    pub fn or(self, other: Self) -> Self {
        if self.is_set() { self } else { other }
    }

    /// Checks that this is a map or missing.
    pub fn map(self) -> Result<Self, Error> {
        if self.is_set() && !self.value.is_object() { Err(self.error("expected a map")) } else { Ok(self) }
    }

    pub fn entries(&self) -> Result<Vec<(&'a str, Self)>, Error> {
        let names = self.clone().map()?.value.as_object().into_iter().flat_map(|map| map.keys());
        Ok(names.map(|name| (name.as_str(), self.get(name))).collect())
    }

    /// The items of a list. A single value counts as a list of one.
    pub fn items(&self) -> Result<Vec<Self>, Error> {
        match self.value {
            Value::Null => Ok(Vec::new()),
            Value::Array(items) => Ok((0..items.len()).map(|index| self.item(index)).collect()),
            Value::Object(_) => Err(self.error("expected a list")),
            _ => Ok(vec![self.clone()]),
        }
    }

    pub fn text(&self) -> Result<Option<String>, Error> {
        match self.value {
            Value::Null => Ok(None),
            Value::String(text) => Ok(Some(text.clone())),
            Value::Array(_) | Value::Object(_) => Err(self.error("expected a string")),
            Value::Number(number) if number.is_f64() => Ok(number.as_f64().map(|number| number.to_string())),
            other => Ok(Some(other.to_string())),
        }
    }

    /// Like [`Self::text`], but an empty string, as an unset variable leaves it, counts as missing.
    pub fn word(&self) -> Result<Option<String>, Error> {
        Ok(self.text()?.filter(|text| !text.is_empty()))
    }

    pub fn required(&self) -> Result<String, Error> {
        self.word()?.ok_or_else(|| self.error("a value is required"))
    }

    pub fn texts(&self) -> Result<Vec<String>, Error> {
        self.items()?.iter().map(|item| Ok(item.text()?.unwrap_or_default())).collect()
    }

    pub fn parsed<T>(&self, expected: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Option<T>, Error> {
        let parse = |text: String| parse(&text).ok_or_else(|| self.error(format!("{text:?} is not {expected}")));
        self.word()?.map(parse).transpose()
    }

    pub fn flag(&self) -> Result<Option<bool>, Error> {
        self.parsed("true or false", |text| match text.to_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => Some(true),
            "false" | "no" | "n" | "off" => Some(false),
            _ => None,
        })
    }

    pub fn is_true(&self) -> Result<bool, Error> {
        Ok(self.flag()? == Some(true))
    }

    pub fn count(&self) -> Result<Option<u32>, Error> {
        self.parsed("a whole number", |text| text.parse().ok())
    }

    /// A duration such as `1m30s`, rounded up to seconds.
    pub fn seconds(&self) -> Result<Option<u32>, Error> {
        self.parsed("a duration such as 1m30s", |text| {
            let sum_s = phalanx_sys::durations::sum_s(text, &[("", 1.0)]).ok()?;
            Some(sum_s.ceil() as u32)
        })
    }

    /// A size such as `512m` as a quantity, or `None` for zero, which means no limit. Docker's units are binary.
    pub fn size(&self) -> Result<Option<String>, Error> {
        let bytes = self.parsed("a size such as 512m", |text| {
            let (number, unit) = number(text)?;
            let unit = unit.trim().to_lowercase();
            let power = ["", "k", "m", "g", "t"].iter().position(|name| *name == unit.trim_end_matches(['b', 'i']))?;
            Some((number * 1024_f64.powi(power as i32)) as u64)
        })?;
        Ok(bytes.filter(|bytes| *bytes > 0).map(|bytes| {
            let power = (bytes.trailing_zeros() / 10).min(4);
            format!("{}{}", bytes >> (10 * power), ["", "Ki", "Mi", "Gi", "Ti"][power as usize])
        }))
    }

    pub fn error(&self, message: impl Display) -> Error {
        Error::new(format!("{}: {}", self.report.files, self.path), message)
    }

    pub fn warn(&self, message: impl Display) {
        self.report.warn(self.error(message).to_string());
    }

    /// Marks everything below this key as read.
    pub fn skip(&self) {
        self.value.as_object().into_iter().flat_map(|map| map.keys()).for_each(|name| self.get(name).skip());
        (0..self.value.as_array().map_or(0, Vec::len)).for_each(|index| self.item(index).skip());
    }

    pub fn warn_of_unread(&self) {
        for name in self.value.as_object().into_iter().flat_map(|map| map.keys()) {
            let child = self.child(name);
            if self.report.read.borrow().contains(&child.path) {
                child.warn_of_unread();
            } else if !name.starts_with("x-") {
                child.warn("ignored: this key is unknown or has no equivalent here");
            }
        }
        (0..self.value.as_array().map_or(0, Vec::len)).for_each(|index| self.item(index).warn_of_unread());
    }
}

/// Splits off the number at the start.
fn number(text: &str) -> Option<(f64, &str)> {
    let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    Some((number.parse().ok()?, rest))
}
