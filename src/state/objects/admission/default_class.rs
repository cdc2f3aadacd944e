//! DefaultStorageClass and DefaultIngressClass: an object that specifies no class gets the default class, if there is
//! one. The rules are in [`phalanx_api::default_class`].

use crate::Registry;
use phalanx_api::default_class::Classes;
pub(super) use phalanx_api::default_class::{INGRESS, STORAGE};
use phalanx_api::{Object, Status, meta};

pub(super) async fn admit(registry: &Registry, classes: &Classes, object: &mut Object) -> Result<(), Status> {
    if classes.chosen_by(object).is_some() {
        return Ok(());
    }

    let Some(kind) = registry.kinds.by_kind(classes.group, "v1", classes.kind) else { return Ok(()) };
    let found = registry.consult_all(kind, None).await?;
    if let Some(name) = classes.default_among(&found) {
        meta::child_mut(object, "spec").insert(classes.field.to_owned(), name.into());
    }
    Ok(())
}
