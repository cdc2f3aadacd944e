//! Handles owners that wrote in another version of a kind, where fields may have other names. An apply's changes are
//! compared in each owner's version, following Kubernetes' `structured-merge-diff`.
//!
//! The objects may need a conversion webhook, and this module never waits for one. It records the missing conversions
//! and fails the apply. The caller performs them and applies again.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::entries::Entry;
use super::schema_of;
use super::set::FieldSet;
use super::walk::{self, Changes};
use crate::fields::replace;
use crate::{Kind, Object, Status, meta};

/// An object converted to another version, with the kind of that version. `None` if the version is not served.
type View = Option<(Arc<Kind>, Object)>;

/// The converted objects for one apply.
#[derive(Debug, Default)]
pub struct Views {
    /// The source object, the target `apiVersion`, and the result.
    made: Vec<(Object, String, View)>,
    missing: Vec<(Object, String)>,
}

/// An apply's changes, in each owner's version.
pub struct Seen {
    here: Changes,
    elsewhere: BTreeMap<String, Changes>,
}

impl Seen {
    /// The changes in this owner's version, or in the applied version if the owner's is no longer served.
    pub fn by(&self, entry: &Entry) -> &Changes {
        self.elsewhere.get(&entry.api_version).unwrap_or(&self.here)
    }
}

/// Whether an entry uses another version's field names. Without a webhook, all versions of a custom kind have the same
/// names.
fn is_foreign(kind: &Kind, entry: &Entry) -> bool {
    let renames = kind.custom.as_ref().is_none_or(|custom| custom.conversion.is_some());
    renames && entry.api_version != kind.api_version()
}

/// The owned fields for each other version.
fn owned_elsewhere(kind: &Kind, entries: &[Entry]) -> BTreeMap<String, FieldSet> {
    let mut owned: BTreeMap<String, FieldSet> = BTreeMap::new();
    for entry in entries.iter().filter(|entry| is_foreign(kind, entry)) {
        owned.entry(entry.api_version.clone()).or_default().add(&entry.fields);
    }
    owned
}

impl Views {
    /// The objects that the caller must convert before it applies again, each with its target `apiVersion`.
    pub fn take_missing(&mut self) -> Vec<(Object, String)> {
        std::mem::take(&mut self.missing)
    }

    /// Supplies the result of one conversion, or `None` if the version is not served.
    pub fn learn(&mut self, object: Object, api_version: String, view: Option<(Arc<Kind>, Object)>) {
        self.made.push((object, api_version, view));
    }

    fn of(&mut self, object: &Object, api_version: &str) -> Result<View, Status> {
        let mut object = object.clone();
        meta::metadata_mut(&mut object).remove("managedFields");
        if let Some((.., view)) = self.made.iter().find(|(of, version, _)| version == api_version && *of == object) {
            return Ok(view.clone());
        }
        self.missing.push((object, api_version.to_owned()));
        Err(Status::internal(format!(
            "the object must first be converted to {api_version}, in which a manager owns fields"
        )))
    }

    /// The changes from `live` to `next` in each owner's version. `here` are the changes in the applied version.
    ///
    /// # Errors
    /// A conversion is missing.
    pub(super) fn compare(
        &mut self,
        kind: &Kind,
        live: &Object,
        next: &Object,
        here: Changes,
        entries: &[Entry],
    ) -> Result<Seen, Status> {
        let mut elsewhere = BTreeMap::new();
        if here.is_empty() {
            return Ok(Seen { here, elsewhere });
        }
        // Request all conversions before failing, so that one retry is enough.
        let mut pairs = Vec::new();
        for version in owned_elsewhere(kind, entries).into_keys() {
            let (old, new) = (self.of(live, &version), self.of(next, &version));
            pairs.push((version, old, new));
        }
        for (version, old, new) in pairs {
            if let (Some((theirs, old)), Some((_, new))) = (old?, new?) {
                elsewhere.insert(version, walk::compare(schema_of(&theirs), &old, &new));
            }
        }
        Ok(Seen { here, elsewhere })
    }

    /// Removes the fields in `before` that no manager claims any more. Fields that others own in their versions stay,
    /// whatever they are called there.
    ///
    /// # Errors
    /// A conversion is missing.
    pub(super) fn give_up(
        &mut self,
        kind: &Kind,
        object: &mut Object,
        before: &Entry,
        claimed: &FieldSet,
        entries: &[Entry],
    ) -> Result<(), Status> {
        if before.fields.is_empty() {
            return Ok(());
        }
        let without = |kind: &Kind, object: &mut Object| {
            let schema = schema_of(kind);
            walk::remove(schema, object, &walk::given_up(schema, &before.fields, claimed));
        };
        let last = if is_foreign(kind, before) { self.of(object, &before.api_version)? } else { None };
        let mut owned = owned_elsewhere(kind, entries);
        if last.is_none() && owned.is_empty() {
            without(kind, object);
            return Ok(());
        }
        let whole = object.clone();
        match last {
            None => without(kind, object),
            Some((theirs, seen)) => {
                let mut less = seen.clone();
                without(&theirs, &mut less);
                if less != seen {
                    *object = self.back(kind, &less, &whole)?;
                    // The manager may now claim the same fields under this version's names.
                    owned.insert(kind.api_version(), claimed.clone());
                }
            }
        }
        if *object == whole {
            return Ok(());
        }
        for (version, owned) in owned {
            let (old, new) = (self.of(&whole, &version), self.of(object, &version));
            let (Some((theirs, mut kept)), Some((_, new))) = (old?, new?) else { continue };
            let schema = schema_of(&theirs);
            let Changes { written, mut removed } = walk::compare(schema, &kept, &new);
            if owned.shared_with(&written).is_empty() && owned.shared_with(&removed).is_empty() {
                continue;
            }
            removed.subtract(&owned);
            walk::remove(schema, &mut kept, &removed);
            *object = self.back(kind, &kept, &whole)?;
        }
        Ok(())
    }

    /// Converts the remainder of `whole` back to its own version.
    fn back(&mut self, kind: &Kind, less: &Object, whole: &Object) -> Result<Object, Status> {
        let made = self.of(less, &kind.api_version())?;
        let mut object = made.map_or_else(|| whole.clone(), |(_, object)| object);
        replace(&mut object["metadata"], "managedFields", whole["metadata"]["managedFields"].clone());
        Ok(object)
    }
}
