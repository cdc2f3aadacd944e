//! Stamps the objects that a release changes; see [`phalanx_api::release`].

use std::sync::Arc;

use phalanx_api::release::{self, KINDS, Membership};
use phalanx_api::{Kind, Object};

use super::{Registry, WriteOptions};

impl Registry {
    /// Returns a handle whose writes are part of a release.
    #[doc(hidden)]
    #[must_use]
    pub fn in_release(&self, membership: Membership) -> Registry {
        Registry { release: Some(Arc::new(membership)), ..self.clone() }
    }

    /// Runs after admission, so that the stamp describes what is stored. `old` is null for a create.
    pub(super) fn stamp_release(&self, kind: &Kind, options: &WriteOptions, old: &Object, new: &mut Object) {
        if options.by_user && !options.dry_run && KINDS.iter().any(|(group, name)| kind.is(group, name)) {
            release::stamp(self.release.as_deref(), old, new);
        }
    }
}
