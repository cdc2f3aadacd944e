//! Generates ConfigMaps and Secrets from literals and files. Their names end in a hash of their contents, so pods that
//! use them are replaced when the contents change.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use phalanx_cli_base::CliError;
use phalanx_cli_base::text::name;
use serde_json::{Map, Value, json};

use super::file::{Generator, Options, Texts};
use super::files::{Folder, is_remote};
use super::item::Item;
use crate::manifest::{Document, Place};

/// Number of hash digits in a name.
const DIGITS: usize = 10;

/// Runs a generator, adding an object to `items` or modifying one. `kind` is ConfigMap or Secret; `file` is the
/// kustomization.
///
/// # Errors
/// A source cannot be read, a key is duplicated, or the object to modify does not exist.
pub fn generate(
    items: &mut Vec<Item>,
    generator: &Generator,
    kind: &str,
    global: &Options,
    folder: &Folder<'_>,
    file: &str,
) -> Result<(), CliError> {
    let failed = |what: String| CliError::new(format!("{file}: {kind} \"{}\": {what}", generator.name));
    if generator.name.is_empty() {
        return Err(failed("a generator needs a name".to_owned()));
    }
    let object = object(generator, kind, global, folder).map_err(|error| failed(error.to_string()))?;
    let place = Place { file: file.to_owned(), document: 1, line: 1 };
    let mut made = Item::new(Document { place, object });
    made.is_hashed = !(global.disable_name_suffix_hash || generator.options.disable_name_suffix_hash);
    let id = made.id();
    let mut same = (0..items.len()).filter(|at| {
        let item = &items[*at];
        item.kind() == kind && item.group().is_empty() && item.ids().any(|other| other.is(&id))
    });
    let (found, another) = (same.next(), same.next());
    match (found, generator.behavior.as_str()) {
        (_, other) if !["", "create", "merge", "replace"].contains(&other) => {
            Err(failed(format!("behavior must be create, merge or replace, not {other}")))
        }
        (_, "merge" | "replace") if another.is_some() => {
            Err(failed("several objects match this name; use a unique one".to_owned()))
        }
        (Some(_), "" | "create") => {
            Err(failed("it already exists; behavior must be merge or replace to change it".to_owned()))
        }
        (Some(at), behavior) => {
            let old = &mut items[at];
            old.object = changed(&old.object, made.object, behavior == "merge");
            old.is_hashed |= made.is_hashed;
            Ok(())
        }
        (None, "merge" | "replace") => Err(failed("there is no existing object to merge with or replace".to_owned())),
        (None, _) => {
            items.push(made);
            Ok(())
        }
    }
}

/// Returns the new object under the old one's name. It inherits the old labels and annotations and, if merged, the old
/// data.
fn changed(old: &Value, mut new: Value, is_merged: bool) -> Value {
    let mut metadata = old["metadata"].clone();
    for field in ["labels", "annotations"] {
        if let Some(own) = new["metadata"][field].as_object() {
            join(&mut metadata, field, own.clone());
        }
    }
    if is_merged {
        for field in ["data", "binaryData"] {
            let Some(before) = old[field].as_object() else { continue };
            let mut all = before.clone();
            all.extend(new[field].as_object().cloned().into_iter().flatten());
            new[field] = Value::Object(all);
        }
    }
    new["metadata"] = metadata;
    new
}

fn join(object: &mut Value, field: &str, entries: Map<String, Value>) {
    match object.get_mut(field).and_then(Value::as_object_mut) {
        Some(own) => own.extend(entries),
        None => object[field] = Value::Object(entries),
    }
}

fn object(generator: &Generator, kind: &str, global: &Options, folder: &Folder<'_>) -> Result<Value, CliError> {
    let (mut texts, mut bytes) = (Map::new(), Map::new());
    for (key, value) in entries(generator, folder)? {
        match String::from_utf8(value) {
            Ok(text) if kind == "ConfigMap" => drop(texts.insert(key, text.into())),
            Ok(text) => drop(texts.insert(key, STANDARD.encode(text).into())),
            Err(raw) if kind == "ConfigMap" => drop(bytes.insert(key, STANDARD.encode(raw.as_bytes()).into())),
            Err(raw) => drop(texts.insert(key, STANDARD.encode(raw.as_bytes()).into())),
        }
    }
    let mut object = json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": generator.name}});
    if !generator.namespace.is_empty() {
        object["metadata"]["namespace"] = generator.namespace.as_str().into();
    }
    let own = &generator.options;
    for (field, own, global) in
        [("labels", &own.labels, &global.labels), ("annotations", &own.annotations, &global.annotations)]
    {
        // A generator's own options take precedence.
        let all: Texts = global.iter().chain(own).map(|(key, value)| (key.clone(), value.clone())).collect();
        if !all.is_empty() {
            object["metadata"][field] = json!(all);
        }
    }
    for (field, entries) in [("data", texts), ("binaryData", bytes)] {
        if !entries.is_empty() {
            object[field] = Value::Object(entries);
        }
    }
    if own.immutable || global.immutable {
        object["immutable"] = true.into();
    }
    if kind == "Secret" {
        let secret_type = if generator.secret_type.is_empty() { "Opaque" } else { generator.secret_type.as_str() };
        object["type"] = secret_type.into();
    }
    Ok(object)
}

/// Keys and values, by key.
fn entries(generator: &Generator, folder: &Folder<'_>) -> Result<BTreeMap<String, Vec<u8>>, CliError> {
    let mut all = Vec::new();
    for file in generator.envs.iter().chain([&generator.env]).filter(|file| !file.is_empty()) {
        let text = folder.text(local(file)?)?;
        for line in text.lines().map(str::trim_start).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            // A name without a value takes its value from the environment.
            let (key, value) = match line.split_once('=') {
                Some((key, value)) => (key, value.to_owned()),
                None => (line, std::env::var(line).unwrap_or_default()),
            };
            all.push((key.to_owned(), value.into_bytes()));
        }
    }
    for literal in &generator.literals {
        let pair = literal.split_once('=').filter(|(key, _)| !key.is_empty());
        let (key, value) =
            pair.ok_or_else(|| CliError::new(format!("invalid literal {literal}, expected key=value")))?;
        all.push((key.to_owned(), value.trim_matches(['"', '\'']).as_bytes().to_vec()));
    }
    for source in &generator.files {
        let (key, file) = match source.split_once('=') {
            Some((key, file)) => (key, file),
            None => (source.rsplit('/').next().unwrap_or(source), source.as_str()),
        };
        if key.is_empty() || file.is_empty() {
            return Err(CliError::new(format!("invalid file {source}, expected a path or key=path")));
        }
        all.push((key.to_owned(), folder.read(local(file)?)?));
    }
    let mut entries = BTreeMap::new();
    for (key, value) in all {
        if !key.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) {
            return Err(CliError::new(format!("the key \"{key}\" may contain only letters, digits, -, _ and .")));
        }
        if entries.contains_key(&key) {
            return Err(CliError::new(format!("duplicate key {key}")));
        }
        entries.insert(key, value);
    }
    Ok(entries)
}

fn local(file: &str) -> Result<&str, CliError> {
    match is_remote(file) {
        true => {
            Err(CliError::new(format!("{file}: remote files are not supported; save it next to the kustomization")))
        }
        false => Ok(file),
    }
}

/// Appends the hash to the names of generated objects.
pub fn add_hashes(items: &mut [Item]) {
    for item in items.iter_mut().filter(|item| item.is_hashed) {
        let named = format!("{}-{}", name(&item.object), hash(&item.object));
        item.change(|object| object["metadata"]["name"] = named.into());
    }
}

/// Returns the hash of `kubectl create --append-hash`, which includes the name.
pub fn appended(object: &Value) -> String {
    let data = object.get("data").cloned().unwrap_or_else(|| json!({}));
    let name = object["metadata"]["name"].clone();
    let entries = [("data", data), ("kind", object["kind"].clone()), ("name", name)];
    let mut content: BTreeMap<_, _> = entries.into_iter().collect();
    for more in ["binaryData", "type"] {
        content.extend(object.get(more).map(|value| (more, value.clone())));
    }
    digits(content)
}

/// Returns Kustomize's hash, which covers only the contents.
pub fn hash(object: &Value) -> String {
    let is_secret = object["kind"] == "Secret";
    let text = |field: &str| object.get(field).cloned().unwrap_or_else(|| "".into());
    let entries = [("data", text("data")), ("kind", text("kind")), ("name", "".into())];
    let mut content: BTreeMap<_, _> = entries.into_iter().collect();
    if is_secret {
        content.insert("type", text("type"));
    }
    let more = if is_secret { "stringData" } else { "binaryData" };
    if let Some(entries) = object.get(more).filter(|entries| entries.is_object()) {
        content.insert(more, entries.clone());
    }
    digits(content)
}

/// Hashes Go's JSON encoding of the contents, and replaces characters that could form words.
fn digits(content: BTreeMap<&str, Value>) -> String {
    let sorted: BTreeMap<&str, Value> = content.into_iter().map(|(field, value)| (field, in_order(value))).collect();
    // Go escapes these characters for HTML.
    let text = json!(sorted)
        .to_string()
        .replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026")
        .replace('\u{2028}', "\\u2028")
        .replace('\u{2029}', "\\u2029");
    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    let digits = hex::encode(digest);
    let letter = |digit: char| match digit {
        '0' => 'g',
        '1' => 'h',
        '3' => 'k',
        'a' => 'm',
        'e' => 't',
        other => other,
    };
    digits.chars().take(DIGITS).map(letter).collect()
}

/// A map with its keys in order.
fn in_order(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let sorted: BTreeMap<String, Value> = fields.into_iter().collect();
            Value::Object(sorted.into_iter().collect())
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_are_those_of_kustomize() {
        // From the tests of Kustomize, and the pages of Kubernetes.
        for (data, hashed) in [
            (json!({"FOO": "Bar"}), "42cfbf598f"),
            (json!({"BAZ": "Qux", "FOO": "Bar"}), "892ghb99c8"),
            (json!({"application.properties": "FOO=Bar\n"}), "g4hk9g2ff8"),
            (json!({"foo": "bar"}), "798k5k7g9f"),
            (json!({"hello": "world"}), "dc6fm46dhm"),
        ] {
            assert_eq!(hash(&json!({"kind": "ConfigMap", "metadata": {"name": "a"}, "data": data})), hashed, "{data}");
        }
        let data = json!({"two": 2, "one": "", "three": 3});
        assert_eq!(hash(&json!({"kind": "ConfigMap", "data": data})), "7757f9kkct");
        assert_eq!(hash(&json!({"kind": "ConfigMap"})), "6ct58987ht");
        assert_eq!(hash(&json!({"kind": "ConfigMap", "binaryData": {"one": ""}})), "6mtk2m274t");
        assert_eq!(hash(&json!({"kind": "Secret", "type": "my-type", "data": data})), "4gf75c7476");
        let words = json!({"username": "YWRtaW4=", "password": "c2VjcmV0"});
        assert_eq!(hash(&json!({"kind": "Secret", "type": "Opaque", "data": words})), "8c5228dkb9");
    }

    #[test]
    fn appended_hashes_are_those_of_kubectl() {
        let named = json!({"name": ""});
        assert_eq!(appended(&json!({"kind": "ConfigMap", "metadata": named})), "42745tchd9");
        assert_eq!(appended(&json!({"kind": "ConfigMap", "metadata": named, "data": {"one": ""}})), "9g67k2htb6");
        let secret = json!({"kind": "Secret", "type": "my-type", "metadata": named, "data": {"one": ""}});
        assert_eq!(appended(&secret), "74bd68bm66");
    }
}
