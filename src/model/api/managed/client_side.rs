//! Migration from client-side `kubectl apply` to server-side apply, using the last-applied annotation.

use serde_json::Value;

use super::schema::Schema;
use super::set::FieldSet;
use super::{Author, Intent, walk};
use crate::patch::three_way::{LAST_APPLIED, with_last_applied};
use crate::{FieldValidation, Kind, Object, conform_object, meta};

/// The field managers that also write that annotation.
const MANAGERS: [&str; 2] = ["kubectl", "phalanx"];

/// Whether every conflicting field was last applied by this client and is unchanged since. If so, the apply may take
/// those fields over.
pub fn may_take(kind: &Kind, schema: &dyn Schema, live: &Object, author: &Author<'_>, lost: &[FieldSet]) -> bool {
    if !MANAGERS.contains(&author.manager) {
        return false;
    }
    let last = meta::annotation(live, LAST_APPLIED).and_then(|text| serde_json::from_str::<Value>(text).ok());
    let last = last.filter(|last| meta::api_version(last) == kind.api_version());
    let last = last.and_then(|last| conform_object(kind, last, FieldValidation::Ignore).ok());
    let Some(last) = last.map(|last| last.object) else { return false };
    let mut own = walk::extract(schema, &last);
    let since = walk::compare(schema, &last, live);
    own.subtract(&since.written);
    own.subtract(&since.removed);
    lost.iter().all(|lost| {
        let mut lost = lost.clone();
        lost.subtract(&own);
        lost.is_empty()
    })
}

/// Updates the last-applied annotation if there is one, so that the client can return to client-side apply.
pub fn keep_up(object: &mut Object, intent: &Intent, author: &Author<'_>) {
    if !MANAGERS.contains(&author.manager) || meta::annotation(object, LAST_APPLIED).is_none() {
        return;
    }
    // Write exactly what the client would, so that applying the same file changes nothing.
    let last = with_last_applied(intent.object());
    object["metadata"]["annotations"][LAST_APPLIED] = last["metadata"]["annotations"][LAST_APPLIED].clone();
}
