//! Who makes an object, where it says so itself: a CertificateSigningRequest names its requester, by whom others judge it.

use std::sync::Arc;

use super::Registry;
use phalanx_api::{Kind, Object, meta};

/// What of a user a request names, as in Kubernetes' `UserInfo`.
const FIELDS: [&str; 4] = ["username", "uid", "groups", "extra"];

impl Registry {
    /// The same objects for one request of a user: `user` is Kubernetes' `UserInfo`. Policies and webhooks are told who it is; for what they warn of see
    /// [`Registry::warnings`].
    #[must_use]
    pub fn asked_by(&self, user: Object) -> Registry {
        Registry { user: Some(Arc::new(user)), notes: Some(Arc::default()), ..self.clone() }
    }

    /// What a new object says of its maker is not for the maker to say.
    pub(super) fn name_requester(&self, kind: &Kind, object: &mut Object) {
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
