//! Records the requesting user in a CertificateSigningRequest, on which approvers base their decision.

use std::sync::Arc;

use super::Registry;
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
