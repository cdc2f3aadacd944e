//! Serves stored objects as text. Only the `resourceVersion` is inserted, and nothing is decoded or encoded again.
//!
//! Stored text is canonical JSON (sorted keys, no whitespace), so one scan validates it and finds the insertion point.
//! Text in any other form is rejected, and the caller then decodes it. Used by the object registry for reads, and by
//! the gateway for the responses to writes.

mod scan;

use std::io::Write;
use std::ops::Range;

use memchr::memmem;
use serde::Deserialize;
use serde_json::Value;

pub(crate) use self::scan::Scan;
use crate::Kind;

const VERSION: &str = "resourceVersion";

/// A stored object that is valid and canonical JSON, and has no `resourceVersion`.
#[derive(Debug, Default)]
pub struct Canonical<'a> {
    text: &'a str,
    /// Where `apiVersion` and `kind` are, each with its comma.
    type_fields: [Range<usize>; 2],
    /// The JSON of `metadata.labels`, or empty.
    labels: &'a str,
    /// Where the value of `metadata.managedFields` is.
    managed_fields: Option<Range<usize>>,
    /// Where the `resourceVersion` belongs.
    version_at: usize,
}

impl<'a> Canonical<'a> {
    /// Returns `None` if the text must be decoded: it is not canonical, or [`Kind::read`] might change it.
    pub fn of(kind: &Kind, text: &'a [u8]) -> Option<Self> {
        let Some(custom) = &kind.custom else { return kind.is_served_as_stored().then(|| Self::parse(text))? };
        Self::parse(text).filter(|object| object.is_in_version(kind) && custom.schema().leaves_unchanged(object.text))
    }

    /// Like [`Canonical::of`], for an object of any kind and version.
    pub fn parse(text: &'a [u8]) -> Option<Self> {
        Self::scan(text, |_| ())
    }

    /// Like [`Canonical::parse`], for a text that was just encoded. Reads nothing after the metadata.
    pub fn of_encoded(text: &'a [u8]) -> Option<Self> {
        Self::scan(text, Scan::skip_to_last_byte)
    }

    fn scan(text: &'a [u8], after_metadata: fn(&mut Scan<'a>)) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        let mut found = Canonical { text, ..Canonical::default() };
        let (mut scan, mut last) = (Scan::new(text), None);
        scan.fields(|scan, name, from| {
            (last.replace(name) < Some(name)).then_some(())?;
            if name == "metadata" {
                return found.scan_metadata(scan).map(|()| after_metadata(scan));
            }
            scan.value()?;
            match name {
                "apiVersion" => found.type_fields[0] = from..scan.position() + 1,
                "kind" => found.type_fields[1] = from..scan.position() + 1,
                _ => {}
            }
            Some(())
        })?;
        (found.version_at != 0 && scan.peek().is_none()).then_some(found)
    }

    fn scan_metadata(&mut self, scan: &mut Scan<'a>) -> Option<()> {
        let (mut last, mut next_field) = (None, None);
        scan.fields(|scan, name, from| {
            (last.replace(name) < Some(name) && name != VERSION).then_some(())?;
            if name > VERSION {
                next_field.get_or_insert(from);
            }
            let value = scan.value()?;
            match name {
                "labels" => self.labels = value,
                "managedFields" => self.managed_fields = Some(scan.position() - value.len()..scan.position()),
                _ => {}
            }
            Some(())
        })?;
        self.version_at = next_field.unwrap_or(scan.position() - 1);
        Some(())
    }

    /// Whether the object has the `apiVersion` of this custom kind.
    pub fn is_in_version(&self, kind: &Kind) -> bool {
        let field = self.text[self.type_fields[0].clone()].strip_prefix("\"apiVersion\":\"");
        let value = field.and_then(|field| field.strip_suffix("\","));
        value.and_then(|value| value.split_once('/')) == Some((kind.group.as_str(), kind.version.as_str()))
    }

    /// The object's labels, or null if it has none.
    pub fn labels(&self) -> Value {
        match self.labels {
            "" => Value::Null,
            labels => serde_json::from_str(labels).unwrap_or_default(),
        }
    }

    /// Appends the object with this revision as its `resourceVersion`. `omit_type` omits `apiVersion` and `kind`.
    pub fn write(&self, revision: u64, omit_type: bool, out: &mut Vec<u8>) {
        let (before, after) = self.text.as_bytes().split_at(self.version_at);
        let mut from = 0;
        for omitted in self.type_fields.iter().filter(|field| omit_type && !field.is_empty()) {
            out.extend_from_slice(&before[from..omitted.start]);
            from = omitted.end;
        }
        out.extend_from_slice(&before[from..]);
        if !matches!(before.last(), Some(b'{' | b',')) {
            out.push(b',');
        }
        // Writing to a `Vec` never fails.
        let _ = write!(out, "\"resourceVersion\":\"{revision}\"");
        if after.first() != Some(&b'}') {
            out.push(b',');
        }
        out.extend_from_slice(after);
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Labelled {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    labels: Value,
}

/// The labels of a stored object, or null if it has none. Scans the whole text but keeps nothing else.
///
/// # Errors
/// The text is not JSON, or not an object.
pub fn labels(text: &[u8]) -> serde_json::Result<Value> {
    // serde_json does not check the UTF-8 of values that it skips.
    serde_json::from_str(crate::json::utf8(text)?).map(|Labelled { metadata }| metadata.labels)
}

/// The text with `null` as its `managedFields`, which take longer to decode than the rest. `None` if it has none, or
/// is not canonical.
pub fn without_managed_fields(text: &[u8]) -> Option<Vec<u8>> {
    let omitted = Canonical::of_encoded(text)?.managed_fields?;
    Some([&text[..omitted.start], b"null", &text[omitted.end..]].concat())
}

/// Whether the text may contain `name` as a string. This search is much faster than decoding the object.
pub fn may_say(text: &[u8], name: &str) -> bool {
    // Any other character could be written as an escape.
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'));
    name.is_empty() || !is_plain || memmem::find(text, format!("\"{name}\"").as_bytes()).is_some()
}

/// Appends an object to `out` with this revision as its `resourceVersion`. `in_list` omits `apiVersion` and `kind`,
/// which the list carries.
///
/// Returns false and leaves `out` unchanged if the text is not canonical or already has a `resourceVersion`.
#[must_use]
pub fn tell(text: &[u8], revision: u64, in_list: bool, out: &mut Vec<u8>) -> bool {
    Canonical::parse(text).map(|object| object.write(revision, in_list, out)).is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn told(text: &str, in_list: bool) -> Option<String> {
        let mut out = b"before".to_vec();
        let is_told = tell(text.as_bytes(), 12, in_list, &mut out);
        let out = String::from_utf8(out).expect("UTF-8");
        assert!(is_told || out == "before", "{out}");
        is_told.then(|| out["before".len()..].to_owned())
    }

    #[test]
    fn serving_stored_bytes_equals_parsing_and_reserializing() {
        let odd = "}]{[,:\\\"\n\u{1}ü\\";
        let inner = json!({"resourceVersion": "5", odd: [odd, [], {}, -1.5e3, null, true]});
        let all = json!({"name": odd, "managedFields": [inner], "uid": "u"});
        for metadata in [json!({}), json!({"name": "a"}), json!({"uid": "u"}), json!({"selfLink": 1}), all] {
            for before in [json!({}), json!({odd: odd}), inner.clone()] {
                let stored = json!({"apiVersion": "v1", "data": before, "immutable": true, "kind": "ConfigMap",
                    "metadata": metadata, "spec": inner});
                let mut shown = stored.clone();
                shown["metadata"]["resourceVersion"] = "12".into();
                assert_eq!(told(&stored.to_string(), false), Some(shown.to_string()));
                let fields = shown.as_object_mut().expect("a map");
                fields.remove("apiVersion");
                fields.remove("kind");
                assert_eq!(told(&stored.to_string(), true), Some(shown.to_string()));
            }
        }
    }

    #[test]
    fn only_the_objects_own_managed_fields_are_omitted() {
        let metadata = json!({"annotations": {"managedFields": "a"}, "managedFields": [{"b": "]"}], "name": "c"});
        for mut stored in [json!({"metadata": metadata}), json!({"metadata": metadata, "spec": {"metadata": metadata}})]
        {
            let text = without_managed_fields(stored.to_string().as_bytes());

            stored["metadata"]["managedFields"] = Value::Null;
            assert_eq!(text, Some(stored.to_string().into_bytes()));
        }
        for text in [r#"{"metadata":{}}"#, r#"{"metadata":{"managedFields":[]}"#, "{"] {
            assert_eq!(without_managed_fields(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn a_name_matches_only_a_complete_json_string() {
        let stored = json!({"metadata": {"name": "a"}, "spec": {"nodeName": "n1.x", "odd": "a\"b"}}).to_string();
        for (name, may_be) in [("n1.x", true), ("n1", false), ("1.x", false), ("a\"b", true), ("", true)] {
            assert_eq!(may_say(stored.as_bytes(), name), may_be, "{name}");
        }
    }

    #[test]
    fn non_canonical_json_is_not_handled_by_the_fast_path() {
        let known = r#"{"kind":"A","metadata":{"name":"a","resourceVersion":"1"}}"#;
        let unsorted = r#"{"kind":"A","apiVersion":"v1","metadata":{}}"#;
        let unsorted_within = r#"{"metadata":{"name":"a","labels":{}}}"#;
        let blank = r#"{"kind": "A", "metadata": {}}"#;
        for text in ["", "{", "{}", "[]", "null", r#"{"kind":"A"}"#, known, unsorted, unsorted_within, blank] {
            assert_eq!(told(text, false), None, "{text}");
        }
        let whole = json!({"kind": "A", "metadata": {"labels": {"a": "b"}, "name": "a"}}).to_string();
        for length in 0..whole.len() {
            assert!(labels(&whole.as_bytes()[..length]).is_err());
            assert_eq!(told(&whole[..length], true), None);
        }
        assert_eq!(told(&format!("{whole}}}"), true), None);
        assert_eq!(Canonical::parse(whole.as_bytes()).expect("whole").labels(), json!({"a": "b"}));
        assert_eq!(labels(whole.as_bytes()).expect("whole"), json!({"a": "b"}));
        assert_eq!(labels(br#"{"metadata":{}}"#).expect("whole"), Value::Null);
        assert!(labels(b"{\"metadata\":{},\"spec\":\"\xff\"}").is_err());
    }
}
