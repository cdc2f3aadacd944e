//! `matchConditions` of a webhook: expressions over the request, all of which must hold for it to be asked.

use serde_json::Value;

use crate::Guard;
use crate::admission::Rights;
use phalanx_api::policy::Facts;
use phalanx_api::webhook::{Asked, Hook, review};
use phalanx_api::{Kind, Object};

/// Whether the webhook is to be asked. `new`, `old`: in the version that it wants to see, `seen`. `namespace`: null for what is in none. `guard`: knows
/// what others may do.
///
/// # Errors
/// Why an expression has no answer: then `failurePolicy` decides, as for a webhook that cannot be reached.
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
