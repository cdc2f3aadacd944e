//! A digest of the object that a user has seen, so that a write never undoes somebody else's silently. Pure.

use phalanx_api::meta;
use ring::digest::{SHA256, digest};
use serde_json::Value;

use crate::Error;
use crate::discovery::Resource;
use crate::text::sorted;

/// The digest of an object or of its absence. It omits what a write to the object cannot overwrite.
pub fn of(resource: &Resource, live: Option<&Value>) -> String {
    let Some(live) = live else { return "absent".to_owned() };
    let fields: &[&str] = if resource.has_status() { &["status"] } else { &[] };
    let kept = sorted(&meta::without(live, fields, &["managedFields", "resourceVersion"]));
    hex::encode(digest(&SHA256, kept.to_string().as_bytes()))
}

/// The error for an object that is no longer what the user has seen.
pub fn changed(resource: &Resource, name: &str) -> Error {
    let display = resource.display(name);
    Error::Conflict(format!("{display} has changed since it was shown, so it was left as it is; review it again"))
}
