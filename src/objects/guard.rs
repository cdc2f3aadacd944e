//! Whether a write is let through, depending on the user: what Kubernetes' admission plugins decide from the user of a request.
//!
//! Must never know who that is: whoever lends out a registry gives it its own [`Guard`].
use std::sync::Arc;

use super::{Registry, TokenOrder};
use phalanx_api::{Kind, Object, Status, meta};
use phalanx_cel::{Decision, Question};

/// One write, with the very state that it replaces.
#[derive(Clone, Copy, Debug)]
pub struct Write<'a> {
    pub kind: &'a Kind,
    /// Empty for the object itself.
    pub subresource: &'a str,
    /// `None`: it is new, and as it was sent.
    pub old: Option<&'a Object>,
    /// `None`: it is deleted. The same as `old` when it is not known yet what it will be.
    pub new: Option<&'a Object>,
}

/// Decides about writes. An error says why not, for people; the client is told with 403.
pub trait Guard: Send + Sync {
    /// # Errors
    /// Why this may not be written.
    fn write(&self, write: &Write<'_>) -> Result<(), String>;

    /// `pod`: the one that the token ends with.
    ///
    /// # Errors
    /// Why there is no such token for who asks.
    fn token(&self, order: &TokenOrder, pod: Option<&Object>) -> Result<(), String>;

    /// What somebody may do, for the expressions of policies.
    fn decide(&self, _question: &Question) -> Decision {
        Decision { error: Some("rights are not known here".to_owned()), ..Decision::default() }
    }
}

impl Registry {
    /// The same objects for somebody who may not write all of them. Bindings and reports in bulk are the cluster's own and ask nobody.
    #[must_use]
    pub fn guarded(&self, guard: Arc<dyn Guard>) -> Registry {
        self.clone().guarded_by(guard)
    }

    /// As [`Registry::guarded`], for who has a registry of his own.
    #[must_use]
    pub fn guarded_by(self, guard: Arc<dyn Guard>) -> Registry {
        Registry { guard: Some(guard), ..self }
    }

    /// # Errors
    /// 403 with what the guard says.
    pub(super) fn ask_guard(&self, write: &Write<'_>) -> Result<(), Status> {
        let Some(guard) = &self.guard else { return Ok(()) };
        let name = write.old.or(write.new).map(meta::name).unwrap_or_default();
        guard.write(write).map_err(|why| Status::forbidden(write.kind, name, &why))
    }
}
