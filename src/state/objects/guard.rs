//! Admission checks that depend on the requesting user.
//!
//! This crate must never know who the user is. The code that hands out a [`Registry`] supplies its own [`Guard`].
use std::sync::Arc;

use super::{Registry, TokenOrder};
use phalanx_api::{Kind, Object, Status, meta};
use phalanx_cel::{Decision, Question};

/// One write, with the exact state that it replaces.
#[derive(Clone, Copy, Debug)]
pub struct Write<'a> {
    pub kind: &'a Kind,
    /// Empty for the object itself.
    pub subresource: &'a str,
    /// `None` for a create. `new` is then the object as it was sent.
    pub old: Option<&'a Object>,
    /// `None` for a delete. The same as `old` if the result is not known yet.
    pub new: Option<&'a Object>,
}

/// Authorizes writes. An error message is returned to the client with status 403.
pub trait Guard: Send + Sync {
    /// Checks one write.
    ///
    /// # Errors
    /// The reason why the write is forbidden.
    fn write(&self, write: &Write<'_>) -> Result<(), String>;

    /// Checks a token request. `pod` is the pod that the token is bound to.
    ///
    /// # Errors
    /// The reason why the caller may not have this token.
    fn token(&self, order: &TokenOrder, pod: Option<&Object>) -> Result<(), String>;

    /// Answers an authorization check from a policy expression.
    fn decide(&self, _question: &Question) -> Decision {
        Decision { error: Some("permissions cannot be checked here".to_owned()), ..Decision::default() }
    }

    /// Whether a rule allows this by naming its verb, and not through the wildcard.
    fn names_verb(&self, _question: &Question) -> bool {
        false
    }
}

impl Registry {
    /// Returns a handle whose writes are checked by `guard`. Bulk bindings and status reports are internal and are not
    /// checked.
    #[must_use]
    pub fn guarded(&self, guard: Arc<dyn Guard>) -> Registry {
        self.clone().guarded_by(guard)
    }

    /// Like [`Registry::guarded`], but consumes `self`.
    #[must_use]
    pub fn guarded_by(self, guard: Arc<dyn Guard>) -> Registry {
        Registry { guard: Some(guard), ..self }
    }

    /// # Errors
    /// 403 with the guard's message.
    pub(super) fn ask_guard(&self, write: &Write<'_>) -> Result<(), Status> {
        let Some(guard) = &self.guard else { return Ok(()) };
        let name = write.old.or(write.new).map(meta::name).unwrap_or_default();
        guard.write(write).map_err(|why| Status::forbidden(write.kind, name, &why))
    }
}
