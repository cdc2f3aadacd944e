//! Who makes a request. That decides which of Phalanx's own keys it may write, and is recorded in a
//! CertificateSigningRequest, on which approvers base their decision.

use std::sync::Arc;

use super::Registry;
use phalanx_api::own_keys::{self, Writer};
use phalanx_api::{Kind, Object, meta};

/// The fields of Kubernetes' `UserInfo` that a request records.
const FIELDS: [&str; 4] = ["username", "uid", "groups", "extra"];

impl Registry {
    /// Returns a handle for one request by `user`, a Kubernetes `UserInfo`. Policies and webhooks receive this user,
    /// and [`Registry::warnings`] returns their warnings.
    #[must_use]
    pub fn asked_by(&self, user: Object) -> Registry {
        Registry { user: Some(Arc::new(user)), notes: Some(Arc::default()), ..self.clone() }
    }

    /// Who writes through this handle.
    pub(super) fn writer(&self, by_user: bool) -> Writer {
        match &self.user {
            Some(user) if is_node(user) => Writer::Node,
            Some(_) => Writer::User,
            None if by_user => Writer::User,
            // Only an agent's session has a guard but no user.
            None if self.guard.is_some() => Writer::Node,
            None => Writer::Cluster,
        }
    }

    /// Undoes the changes to Phalanx's own keys that the writer may not make, and warns about them.
    pub(super) fn protect_keys(&self, kind: &Kind, by_user: bool, old: &Object, new: &mut Object) {
        for warning in own_keys::enforce(kind, self.writer(by_user), old, new) {
            self.warn(warning);
        }
    }

    /// Overwrites the requester fields of a new object, so that the client cannot forge them.
    pub(super) fn set_requester(&self, kind: &Kind, object: &mut Object) {
        if !kind.is("certificates.k8s.io", "CertificateSigningRequest") {
            return;
        }
        let spec = meta::child_mut(object, "spec");
        for field in FIELDS {
            spec.remove(field);
            if let Some(known) = self.user.as_ref().and_then(|user| user.get(field)) {
                spec.insert(field.to_owned(), known.clone());
            }
        }
    }
}

fn is_node(user: &Object) -> bool {
    let mut groups = user["groups"].as_array().into_iter().flatten();
    user["username"].as_str().is_some_and(|name| name.starts_with("system:node:"))
        && groups.any(|group| group == "system:nodes")
}
