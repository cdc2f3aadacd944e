//! A write, as policies see it.

use serde_json::Value;

use crate::webhook::{Asked, Operation, review};
use crate::{Kind, Object};

/// The attributes of a write. The new object is passed separately, because mutations change it.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    pub kind: &'a Kind,
    /// Empty for the object itself.
    pub subresource: &'a str,
    pub operation: Operation,
    /// Empty for cluster-scoped objects.
    pub namespace: &'a str,
    pub name: &'a str,
    /// The current object, or null for a create.
    pub old: &'a Object,
    /// The Namespace object, or null for cluster-scoped objects.
    pub place: &'a Object,
    /// Kubernetes' `UserInfo`.
    pub user: &'a Value,
    pub dry_run: bool,
}

impl Call<'_> {
    /// The variable `request`: an `AdmissionRequest` without the objects. `seen` is the version that the policy
    /// matches.
    pub fn request(&self, seen: &Kind) -> Value {
        let Call { kind, subresource, operation, namespace, name, user, dry_run, .. } = *self;
        let asked = Asked { kind, subresource, operation, namespace, name, old: None, manager: "", dry_run, user };
        review::request(&asked, seen)
    }
}
