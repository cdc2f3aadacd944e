//! [`SavedState`], and the rule that a state is read whole or refused. Pure.
//!
//! | Saved with | A field that the code does not read |
//! |---|---|
//! | a lower version | is refused, unless the entity's own `migrate` drops it |
//! | the same version | is kept for the newer code that has added it; but if the state also lacks a field, it is refused |

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::comparison::{Comparison, Omitted, Unread};
use super::{BoxError, encoding};

/// State that an earlier version of an entity has saved. See [`Entity::migrate`](super::Entity::migrate).
#[derive(Clone, Debug)]
pub struct SavedState {
    pub(super) version: u32,
    pub(super) state: Bytes,
    pub(super) omitted: Omitted,
}

impl SavedState {
    /// Returns the [`Entity::VERSION`](super::Entity::VERSION) that saved it, or 0 if it was saved through an
    /// [`Instance`](crate::Instance).
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Decodes the fields that `T` has, and ignores all others. `T` is usually a copy of the entity's former definition.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, BoxError> {
        encoding::decode(&self.state).map_err(|error| match error {
            // Serde has no other way to tell this error.
            rmp_serde::decode::Error::Syntax(text) if text.starts_with("duplicate field") => {
                ReadError::Duplicate(text).into()
            }
            other => other.into(),
        })
    }

    /// Decodes the state without the fields that have these names, at any depth. Fails if `T` leaves any other unread.
    ///
    /// ```
    /// # use phalanx_sharding::{BoxError, Entity, SavedState};
    /// # #[derive(Default, serde::Serialize, serde::Deserialize)]
    /// # struct Cart { items: Vec<String> }
    /// # phalanx_sharding::handles!(Cart {});
    /// impl Entity for Cart {
    ///     const NAME: &'static str = "cart";
    ///     const VERSION: u32 = 2;
    ///
    ///     fn migrate(saved: SavedState) -> Result<Self, BoxError> {
    ///         saved.decode_without(&["coupon"])
    ///     }
    /// }
    /// ```
    pub fn decode_without<T: Serialize + DeserializeOwned>(&self, removed: &[&str]) -> Result<T, BoxError> {
        let value: T = self.decode()?;
        let comparison = Comparison::of::<T>(&self.state, &self.omitted, &encoding::encode(&value)?);

        match comparison.unread.into_iter().find(|field| !removed.contains(&field.name.as_str())) {
            Some(field) => Err(ReadError::Unread(field).into()),
            None => Ok(value),
        }
    }
}

/// Fails if a state of the code's own version looks as if a field was renamed. Adding fields leaves either unread or
/// missing ones, never both.
pub(super) fn refuse_renames(comparison: &Comparison) -> Result<(), ReadError> {
    match comparison.unread.first() {
        Some(field) if !comparison.missing.is_empty() => {
            Err(ReadError::Replaced { field: field.clone(), missing: comparison.missing.join("` or `") })
        }
        _ => Ok(()),
    }
}

/// Why a state is not read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error(
        "the code does not read the saved field `{path}`; if it was renamed, add `#[serde(alias = {name:?})]`, and if it \
         was removed, return `saved.decode_without(&[{name:?}])` from `Entity::migrate`",
        path = .0.path,
        name = .0.name
    )]
    Unread(Unread),
    #[error(
        "the code does not read the saved field `{path}`, and finds no `{missing}`; if it was renamed, add \
         `#[serde(alias = {name:?})]`; otherwise keep it, or raise `VERSION` and drop it in `Entity::migrate`",
        path = .field.path,
        name = .field.name
    )]
    Replaced { field: Unread, missing: String },
    #[error(
        "{0}: it is saved under its name and under an `alias`; raise `VERSION`, and combine both in `Entity::migrate`"
    )]
    Duplicate(String),
}

#[cfg(test)]
mod tests;
