//! Checks a CronJob's time zone against this machine's time zone database.

use super::Request;
use phalanx_api::{Cause, Object, Status, meta};

/// # Errors
/// 422 for an unknown zone.
pub(super) fn admit(request: &Request<'_>, object: &Object) -> Result<(), Status> {
    let Some(zone) = object["spec"]["timeZone"].as_str() else { return Ok(()) };
    let zones = jiff::tz::db();
    // The lookup ignores case, but Kubernetes does not.
    let has_other_case = |name: &str| name != zone && name.eq_ignore_ascii_case(zone);
    // Without the database, accept any zone.
    if zones.available().next().is_none()
        || zones.get(zone).is_ok_and(|found| !found.iana_name().is_some_and(has_other_case))
    {
        return Ok(());
    }
    let cause = Cause {
        reason: "FieldValueInvalid".to_owned(),
        message: format!("Invalid value: {zone:?}: unknown time zone {zone}"),
        field: "spec.timeZone".to_owned(),
    };
    Err(Status::invalid(request.kind, meta::name(object), vec![cause]))
}
