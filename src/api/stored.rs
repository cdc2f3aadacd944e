//! Serves stored objects as text. Only the `resourceVersion` is inserted, and nothing is decoded or encoded again.
//!
//! Stored text is canonical JSON (sorted keys, no whitespace), so scanning a few keys finds the insertion point. Text
//! in any other form is rejected, and the caller then decodes it. Used by the object registry for lists, and by the
//! gateway for single objects.

use memchr::{memchr2, memmem};
use serde::Deserialize;
use serde_json::Value;

const VERSION: &[u8] = b"resourceVersion";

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
    let text = std::str::from_utf8(text).map_err(<serde_json::Error as serde::de::Error>::custom)?;
    serde_json::from_str(text).map(|Labelled { metadata }| metadata.labels)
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
    let before = out.len();
    let is_written = put(text, revision, in_list, out).is_some();
    if !is_written {
        out.truncate(before);
    }
    is_written
}

fn put(text: &[u8], revision: u64, in_list: bool, out: &mut Vec<u8>) -> Option<()> {
    let mut scan = Scan { text, at: 0 };
    scan.pass(b'{')?;
    out.push(b'{');
    let mut last = None;
    loop {
        let from = scan.at;
        let name = scan.name()?;
        if last >= Some(name) {
            return None;
        }
        last = Some(name);
        if name == b"metadata" {
            scan.pass(b'{')?;
            let (place, before, behind) = scan.place_of(VERSION)?;
            out.extend_from_slice(&text[from..place]);
            out.extend_from_slice(before.as_bytes());
            out.extend_from_slice(b"\"resourceVersion\":\"");
            out.extend_from_slice(revision.to_string().as_bytes());
            out.push(b'"');
            out.extend_from_slice(behind.as_bytes());
            out.extend_from_slice(&text[place..]);
            return Some(());
        }
        scan.value()?;
        scan.pass(b',')?;
        if !in_list || (name != b"apiVersion" && name != b"kind") {
            out.extend_from_slice(&text[from..scan.at]);
        }
    }
}

/// A scanner for JSON that is assumed to be complete and to have no whitespace.
struct Scan<'a> {
    text: &'a [u8],
    at: usize,
}

impl<'a> Scan<'a> {
    fn byte(&mut self) -> Option<u8> {
        let byte = *self.text.get(self.at)?;
        self.at += 1;
        Some(byte)
    }

    fn pass(&mut self, wanted: u8) -> Option<()> {
        (self.byte()? == wanted).then_some(())
    }

    /// Consumes the rest of a string after its opening quote.
    fn string(&mut self) -> Option<&'a [u8]> {
        let from = self.at;
        loop {
            let at = self.at + memchr2(b'"', b'\\', self.text.get(self.at..)?)?;
            if self.text[at] == b'"' {
                self.at = at + 1;
                return self.text.get(from..at);
            }
            // Skip the escaped character too.
            self.at = at + 2;
        }
    }

    /// Consumes a field name and its colon.
    fn name(&mut self) -> Option<&'a [u8]> {
        self.pass(b'"')?;
        let name = self.string()?;
        self.pass(b':')?;
        Some(name)
    }

    /// Consumes a whole value.
    fn value(&mut self) -> Option<()> {
        let mut depth = 0_usize;
        loop {
            match *self.text.get(self.at)? {
                b',' | b'}' | b']' if depth == 0 => return Some(()),
                b'}' | b']' => depth -= 1,
                b'{' | b'[' => depth += 1,
                b'"' => {
                    self.at += 1;
                    self.string()?;
                    continue;
                }
                _ => {}
            }
            self.at += 1;
        }
    }

    /// Finds where to insert a field in the map that the scanner has just entered, and the separators before and after
    /// it. Returns `None` if the field already exists.
    fn place_of(&mut self, field: &[u8]) -> Option<(usize, &'static str, &'static str)> {
        if *self.text.get(self.at)? == b'}' {
            return Some((self.at, "", ""));
        }
        let mut last = None;
        loop {
            let from = self.at;
            let name = self.name()?;
            if name == field || last >= Some(name) {
                return None;
            }
            if name > field {
                return Some((from, "", ","));
            }
            last = Some(name);
            self.value()?;
            match self.byte()? {
                b',' => {}
                b'}' => return Some((self.at - 1, ",", "")),
                _ => return None,
            }
        }
    }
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
            let _ = told(&whole[..length], true);
        }
        assert_eq!(labels(whole.as_bytes()).expect("whole"), json!({"a": "b"}));
        assert_eq!(labels(br#"{"metadata":{}}"#).expect("whole"), Value::Null);
        assert!(labels(b"{\"metadata\":{},\"spec\":\"\xff\"}").is_err());
    }
}
