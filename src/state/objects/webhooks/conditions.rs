//! A webhook's `matchConditions`: expressions on the request that must all be true for the webhook to be called.

use serde_json::Value;

use crate::Guard;
use crate::admission::Rights;
use phalanx_api::policy::Facts;
use phalanx_api::webhook::{Asked, Hook, review};
use phalanx_api::{Kind, Object};

/// Whether to call the webhook. `new` and `old` are in the version `seen` that it matches. `namespace` is null for
/// cluster-scoped objects. `guard` answers authorization checks.
///
/// # Errors
/// An expression failed to evaluate. `failurePolicy` then applies, as for an unreachable webhook.
pub(super) fn hold(
    hook: &Hook,
    asked: &Asked<'_>,
    seen: &Kind,
    (new, old): (&Object, &Object),
    namespace: &Object,
    guard: Option<&dyn Guard>,
) -> Result<bool, String> {
    let (request, rights) = (review::request(asked, seen), Rights(guard));
    hook.conditions.hold(Facts {
        object: new,
        old,
        request: &request,
        parameters: &Value::Null,
        namespace,
        authorizer: &rights,
    })
}
