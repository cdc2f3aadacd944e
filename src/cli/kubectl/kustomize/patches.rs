//! Applies a kustomization's strategic merge patches and JSON patches (RFC 6902).

use phalanx_api::patch::JSON_PATCH;
use phalanx_api::{Kind, Kinds, apply_patch, parse_patch, yaml};
use phalanx_cli_base::CliError;
use phalanx_cli_base::text::{name, namespace, str_at};
use serde_json::{Map, Value};

use super::file::Patch;
use super::files::{Folder, is_remote};
use super::item::{Chooser, Id, Item};

/// The key of a patch directive, such as `$patch: delete`.
const DIRECTIVE: &str = "$patch";

/// Applies patches in order. `file` is the kustomization.
///
/// # Errors
/// A patch is unreadable, has no target, or cannot be applied.
pub fn patch(
    items: &mut Vec<Item>,
    patches: &[Patch],
    folder: &Folder<'_>,
    file: &str,
    kinds: &Kinds,
) -> Result<(), CliError> {
    for patch in patches {
        let (text, shown) = match (patch.path.as_str(), patch.patch.as_str()) {
            ("", "") => return Err(CliError::new(format!("{file}: a patch needs `path` or `patch`"))),
            ("", text) => (text.to_owned(), format!("{file}: patch")),
            (path, "") if is_remote(path) => {
                return Err(CliError::new(format!(
                    "{file}: the patch {path} is remote, which is not supported; save it next to this file"
                )));
            }
            (path, "") => (folder.text(path)?, folder.shown(path)),
            _ => return Err(CliError::new(format!("{file}: a patch has either `path` or `patch`, not both"))),
        };
        let failed = |error: CliError| match error {
            CliError::Message(what) => CliError::Message(format!("{shown}: {what}")),
            other => other,
        };
        one(items, &text, patch, kinds).map_err(failed)?;
    }
    Ok(())
}

/// Converts the entries of `patchesStrategicMerge`, which are file names or inline patches.
pub fn strategic(entries: &[String]) -> Vec<Patch> {
    let patch = |entry: &String| match entry.contains('\n') || entry.starts_with('{') {
        true => Patch { patch: entry.clone(), ..Patch::default() },
        false => Patch { path: entry.clone(), ..Patch::default() },
    };
    entries.iter().map(patch).collect()
}

fn one(items: &mut Vec<Item>, text: &str, patch: &Patch, kinds: &Kinds) -> Result<(), CliError> {
    let documents = yaml::documents(text).map_err(CliError::new)?;
    if documents.is_empty() {
        return Err(CliError::new("the patch is empty"));
    }
    let chooser = patch.target.as_ref().map(Chooser::new).transpose()?;
    for (document, _) in documents {
        let chosen: Vec<usize> = match (&chooser, &document) {
            // A target may match nothing: components patch objects that not every overlay has.
            (Some(chooser), _) => (0..items.len()).filter(|at| chooser.chooses(&items[*at])).collect(),
            (None, Value::Object(_)) => vec![named(items, &document)?],
            (None, _) => return Err(CliError::new("a list of operations needs a `target`")),
        };
        let mut deleted = Vec::new();
        for at in chosen {
            let item = &mut items[at];
            let stays = match &document {
                Value::Array(operations) => operate(item, operations, kinds).map(|()| true),
                Value::Object(fields) => merge(item, fields, patch, kinds),
                _ => Err(CliError::new("expected a partial object or a list of operations")),
            };
            if !stays? {
                deleted.push(at);
            }
        }
        let mut at = 0;
        items.retain(|_| {
            at += 1;
            !deleted.contains(&(at - 1))
        });
    }
    Ok(())
}

/// Finds the object that a patch names, by any of its past names.
fn named(items: &[Item], patch: &Value) -> Result<usize, CliError> {
    let id = Id { namespace: namespace(patch).to_owned(), name: name(patch).to_owned() };
    let (api_version, kind) = (str_at(patch, "/apiVersion"), str_at(patch, "/kind"));
    if kind.is_empty() || id.name.is_empty() {
        return Err(CliError::new("a patch needs apiVersion, kind and metadata.name of its object, or a `target`"));
    }
    let is_kind = |item: &Item| item.kind() == kind && str_at(&item.object, "/apiVersion") == api_version;
    let found: Vec<usize> =
        (0..items.len()).filter(|at| is_kind(&items[*at]) && items[*at].ids().any(|other| other.is(&id))).collect();
    match found.as_slice() {
        [at] => Ok(*at),
        [] => {
            // Point out the usual causes: a different version or namespace.
            let like = items.iter().find(|item| item.kind() == kind && item.ids().any(|other| other.name == id.name));
            let other = like.map(|item| {
                let (version, within) = (str_at(&item.object, "/apiVersion"), item.id());
                format!("; there is one of {version} in namespace {}", within.whole_namespace())
            });
            Err(CliError::new(format!(
                "there is no {kind} \"{}\" of {api_version} in namespace {} to patch{}",
                id.name,
                id.whole_namespace(),
                other.unwrap_or_default()
            )))
        }
        _ => Err(CliError::new(format!("several objects match the {kind} \"{}\"; use a unique name", id.name))),
    }
}

/// Merges fields into an object; false if the patch deletes it.
fn merge(item: &mut Item, fields: &Map<String, Value>, patch: &Patch, kinds: &Kinds) -> Result<bool, CliError> {
    if fields.get(DIRECTIVE).is_some_and(|directive| directive == "delete") {
        return Ok(false);
    }
    // Lists of an older version are merged by the same keys.
    let another = || kinds.iter().find(|kind| kind.is(item.group(), item.kind()));
    let merged = match kinds.of(&item.object).or_else(another) {
        Some(kind) => {
            let fields = phalanx_api::Patch::Strategic(Value::Object(fields.clone()));
            apply_patch(kind, &item.object, &fields).map_err(|status| CliError::new(status.message))?
        }
        // The merge keys of its lists are unknown.
        None => {
            let mut merged = item.object.clone();
            merge_plainly(&mut merged, fields);
            merged
        }
    };
    let may = |option: &str| patch.options.get(option).copied().unwrap_or_default();
    let (keeps_name, keeps_kind) = (!may("allowNameChange"), !may("allowKindChange"));
    item.change(|object| {
        let before = std::mem::replace(object, merged);
        let kept = [
            ("/metadata", "name", keeps_name),
            ("/metadata", "namespace", true),
            ("", "apiVersion", keeps_kind),
            ("", "kind", keeps_kind),
        ];
        for (within, field, _) in kept.into_iter().filter(|(.., keeps)| *keeps) {
            let old = before.pointer(within).and_then(|fields| fields.get(field)).cloned();
            let Some(fields) = object.pointer_mut(within).and_then(Value::as_object_mut) else { continue };
            match old {
                Some(old) => drop(fields.insert(field.to_owned(), old)),
                None => drop(fields.remove(field)),
            }
        }
    });
    whole(item)?;
    Ok(true)
}

/// Checks that a patched object still has its metadata.
fn whole(item: &Item) -> Result<(), CliError> {
    match item.object["metadata"].is_object() {
        true => Ok(()),
        false => Err(CliError::new(format!("the patch leaves {} at {} without metadata", item.kind(), item.place))),
    }
}

/// RFC 7386, with `$patch` in maps.
fn merge_plainly(object: &mut Value, patch: &Map<String, Value>) {
    if !object.is_object() || patch.get(DIRECTIVE).is_some_and(|directive| directive == "replace") {
        *object = Value::Object(Map::new());
    }
    let Some(fields) = object.as_object_mut() else { return };
    for (name, value) in patch.iter().filter(|(name, _)| *name != DIRECTIVE) {
        match value {
            Value::Null => drop(fields.remove(name)),
            Value::Object(inner) if inner.get(DIRECTIVE).is_some_and(|directive| directive == "delete") => {
                fields.remove(name);
            }
            Value::Object(inner) => merge_plainly(fields.entry(name.clone()).or_insert(Value::Null), inner),
            other => drop(fields.insert(name.clone(), other.clone())),
        }
    }
}

/// Applies the operations one by one, so that an error can name the one that fails.
fn operate(item: &mut Item, operations: &[Value], kinds: &Kinds) -> Result<(), CliError> {
    // JSON patches are independent of the kind, so any kind works for an unknown one.
    let any = || kinds.iter().next();
    let Some(kind): Option<&Kind> = kinds.of(&item.object).or_else(any).map(|kind| &**kind) else { return Ok(()) };
    for (at, operation) in operations.iter().enumerate() {
        let text = serde_json::to_vec(&[operation])?;
        let patched = parse_patch(JSON_PATCH, &text).and_then(|patch| apply_patch(kind, &item.object, &patch));
        let patched = patched.map_err(|_| {
            let (operation, path) = (str_at(operation, "/op"), str_at(operation, "/path"));
            CliError::new(format!("operation {} ({operation} {path}) cannot be applied to {}", at + 1, item.shown()))
        })?;
        item.change(|object| *object = patched);
    }
    whole(item)
}
