//! Applies one object as kubectl's client-side apply does.
//!
//! A missing object is created with the last-applied annotation, and an existing one gets a three-way patch.

use phalanx_api::patch::three_way::{self, LAST_APPLIED};
use phalanx_api::patch::{MERGE_PATCH, STRATEGIC_MERGE_PATCH};
use phalanx_compose::live;
use serde::Serialize;
use serde_json::Value;

use crate::discovery::Resource;
use crate::manifest::{Intent, Place, at};
use crate::{Api, Error, text};

/// The default field manager.
pub const FIELD_MANAGER: &str = "phalanx-client-side-apply";

/// Metadata that only a server writes.
pub const SERVERS_METADATA: [&str; 8] = [
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "generation",
    "managedFields",
    "resourceVersion",
    "selfLink",
    "uid",
];

/// How to apply an object.
pub struct Options {
    /// The query of each write. It must agree with `mode`.
    pub parameters: String,
    pub mode: Mode,
    /// Whether a write fails with 409 if the object is no longer the one that was read.
    pub is_pinned: bool,
}

/// Whether the object is really written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Real,
    /// The server validates the write without storing it.
    ServerDryRun,
    /// No write is sent.
    ClientDryRun,
}

/// What applying does to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Action {
    Created,
    Configured,
    Unchanged,
}

impl Action {
    /// The word that kubectl prints after the object.
    pub fn word(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Configured => "configured",
            Self::Unchanged => "unchanged",
        }
    }
}

/// The step that failed.
#[derive(Debug)]
pub enum Failure {
    Create(Error),
    Patch(Error),
}

/// Creates the object, or patches `live`. Returns the result and which it did.
pub async fn client_side(
    api: &dyn Api,
    intent: &Intent,
    live: Option<Value>,
    options: &Options,
) -> Result<(Value, Action), Failure> {
    let wanted = Wanted::of(intent);
    let live = match live {
        Some(live) => live,
        None if options.mode == Mode::ClientDryRun => return Ok((wanted.object, Action::Created)),
        None => {
            let path = format!("{}{}", intent.list_path(), options.parameters);
            match api.write("POST", &path, &wanted.object).await {
                // The object was created concurrently, so patch it.
                Err(Error::Server { reason, .. }) if reason == "AlreadyExists" && !options.is_pinned => {
                    api.get(&intent.path()).await.map_err(Failure::Create)?
                }
                created => return Ok((created.map_err(Failure::Create)?, Action::Created)),
            }
        }
    };
    patch(api, intent, &wanted, live, options).await.map_err(Failure::Patch)
}

/// Rejects an object without a name, which could never be applied again.
pub fn check_name(intent: &Intent, place: &Place) -> Result<(), Error> {
    if !intent.name.is_empty() {
        return Ok(());
    }
    Err(explain(intent, place, Error::new("metadata.name is required by apply; `phalanx create -f` can generate one")))
}

/// Adds the document, the object and advice to the error of an apply.
pub fn explain(intent: &Intent, place: &Place, error: Error) -> Error {
    at(place, &format!("{} \"{}\"", intent.resource.kind, intent.name), explained(error))
}

/// Adds advice to errors that are caused by how `apply` works rather than by the manifest.
fn explained(error: Error) -> Error {
    match error {
        Error::Server { code, reason, message } if message.starts_with("Apply failed with ") => {
            let help = "use --force-conflicts to take ownership, or remove these fields from the manifest";
            Error::Server { code, reason, message: format!("{}; {help}", conflicts(&message)) }
        }
        Error::Server { code, reason, message } if message.contains("metadata.annotations: Too long") => {
            let help = "`apply` stores a copy of the object in an annotation; `phalanx apply --server-side` does not";
            Error::Server { code, reason, message: format!("{message}; {help}") }
        }
        other => other,
    }
}

/// Joins the server's multi-line list of conflicts into one line.
fn conflicts(message: &str) -> String {
    message.lines().fold(String::new(), |joined, line| match line.strip_prefix("- ") {
        _ if joined.is_empty() => line.to_owned(),
        Some(field) if joined.ends_with(':') => format!("{joined} {field}"),
        Some(field) => format!("{joined}, {field}"),
        None => format!("{joined}; {line}"),
    })
}

/// The desired state from a manifest, without server-managed fields.
struct Wanted {
    /// The object, with the last-applied annotation.
    object: Value,
    /// The manifest's `resourceVersion`, or empty. The live object must not be newer.
    version: String,
}

impl Wanted {
    /// Strips server-managed fields, so that the output of `get -o yaml` can be applied again, even after a deletion.
    fn of(intent: &Intent) -> Self {
        let mut object = intent.object.clone();
        let version = version(&object).to_owned();
        // kubectl keeps `null` and `{}` in the annotation, so drop those only after writing it.
        let is_meaningful = |value: &Value| !value.is_null() && value.as_object().is_none_or(|map| !map.is_empty());
        drop_servers_part(&mut object, &intent.resource, is_meaningful);
        // Such a copy is never updated, and may be larger than an annotation.
        if !live::is_copy(&object) {
            object = three_way::with_last_applied(&object);
        }
        drop_servers_part(&mut object, &intent.resource, |_| true);
        Self { object, version }
    }

    /// Adds a precondition to a patch, so that it fails if the manifest is older than the live object.
    fn checked(&self, mut change: Value, live: &Value, options: &Options) -> Value {
        if !self.version.is_empty() && self.version != version(live) {
            change["metadata"]["resourceVersion"] = self.version.as_str().into();
        } else if options.is_pinned {
            change["metadata"]["resourceVersion"] = version(live).into();
        }
        change
    }
}

/// Returns an object as `apply` creates it, with the last-applied annotation.
pub fn noted(intent: &Intent) -> Value {
    Wanted::of(intent).object
}

/// Removes the server-managed fields whose values satisfy `drops`.
fn drop_servers_part(object: &mut Value, resource: &Resource, drops: impl Fn(&Value) -> bool) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|name, value| !SERVERS_METADATA.contains(&name.as_str()) || !drops(value));
    }
    if resource.has_status()
        && let Some(object) = object.as_object_mut()
    {
        object.retain(|name, value| name != "status" || !drops(value));
    }
}

async fn patch(
    api: &dyn Api,
    intent: &Intent,
    wanted: &Wanted,
    live: Value,
    options: &Options,
) -> Result<(Value, Action), Error> {
    let mut last = three_way::last_applied(&live);
    if let Some(last) = &mut last {
        drop_servers_part(last, &intent.resource, |_| true);
    } else if options.mode == Mode::Real {
        api.warn(format!(
            "resource {}/{} is missing the {LAST_APPLIED} annotation, which apply needs to detect removed fields; it has been added",
            intent.resource.plural, intent.name
        ));
    }
    let Some(change) = three_way::strategic(last.as_ref(), &wanted.object, &live) else {
        return Ok((live, Action::Unchanged));
    };
    if !text::str_at(&live, "/metadata/deletionTimestamp").is_empty() {
        api.warn(format!(
            "Detected changes to resource {} which is currently being deleted.",
            intent.resource.display(&intent.name)
        ));
    }
    if options.mode == Mode::ClientDryRun {
        return Ok((wanted.object.clone(), Action::Configured));
    }
    let path = format!("{}{}", intent.path(), options.parameters);
    let changed = match api.patch(&path, STRATEGIC_MERGE_PATCH, &wanted.checked(change, &live, options)).await {
        // Custom resources have no merge keys (415 UnsupportedMediaType).
        Err(Error::Server { code: 415, .. }) => {
            let Some(change) = three_way::merge(last.as_ref(), &wanted.object, &live) else {
                return Ok((live, Action::Unchanged));
            };
            api.patch(&path, MERGE_PATCH, &wanted.checked(change, &live, options)).await?
        }
        other => other?,
    };
    // The server normalizes values such as `cpu: 0.5` and `hostNetwork: false`, so a patch may change nothing.
    let is_same = if options.mode == Mode::Real { version(&changed) == version(&live) } else { changed == live };
    Ok((changed, if is_same { Action::Unchanged } else { Action::Configured }))
}

pub(crate) fn version(object: &Value) -> &str {
    text::str_at(object, "/metadata/resourceVersion")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicts_are_reported_in_one_line() {
        let one = "Apply failed with 1 conflict: conflict with \"kubectl\" using v1: .data.a";
        assert_eq!(conflicts(one), one);
        let two = "Apply failed with 3 conflicts: conflicts with \"a\":\n- .data.x\n- .data.y\nconflicts with \"b\":\n- .data.z";
        let said =
            "Apply failed with 3 conflicts: conflicts with \"a\": .data.x, .data.y; conflicts with \"b\": .data.z";
        assert_eq!(conflicts(two), said);
    }
}
