//! When a CertificateSigningRequest expires: an hour after it was denied, failed or issued, or a day after its creation
//! if it is still pending. An approved request waits for its signer indefinitely. The times are those of Kubernetes'
//! `csrcleaner`.
//!
//! Pure.

use jiff::{SignedDuration, Timestamp};
use phalanx_api::{Object, meta};

use crate::reconcile::Key;
use crate::starts::Starts;

/// How long a denied, failed or issued request is kept.
const DECIDED_KEPT: SignedDuration = SignedDuration::from_hours(1);
/// How long a pending request is kept.
const PENDING_KEPT: SignedDuration = SignedDuration::from_hours(24);

/// Whether the request has expired. If its time lies in the future, its lifetime starts again.
pub(super) fn is_over(request: &Object, starts: &Starts, now: Timestamp) -> bool {
    let time = |text: &serde_json::Value| text.as_str()?.parse::<Timestamp>().ok();
    let made = time(&request["metadata"]["creationTimestamp"]);
    let conditions = request["status"]["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();
    let has = |kind: &str| conditions.iter().any(|condition| condition["type"] == kind);
    let is_issued = request["status"]["certificate"].as_str().is_some_and(|certificate| !certificate.is_empty());
    if has("Approved") && !has("Failed") && !is_issued {
        return false;
    }
    let last = conditions.iter().filter_map(|condition| time(&condition["lastUpdateTime"])).max();
    let (since, kept) = match conditions {
        [] => (made, PENDING_KEPT),
        _ => (last.or(made), DECIDED_KEPT),
    };

    let key = Key::from(meta::name(request));
    let since = starts.replacement(&key, since, now).or(since);
    let has_expired = since.is_some_and(|since| now.duration_since(since) > kept);
    if has_expired {
        starts.forget(&key);
    }
    has_expired
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn is_over(request: &Object, now: Timestamp) -> bool {
        super::is_over(request, &Starts::default(), now)
    }

    #[test]
    fn a_csr_is_deleted_an_hour_after_a_decision_or_after_a_day_pending() {
        let request = |conditions: Value, certificate: &str| {
            let metadata = json!({"creationTimestamp": "2026-01-01T00:00:00Z"});
            json!({"metadata": metadata, "status": {"conditions": conditions, "certificate": certificate}})
        };
        let over = |conditions: Value, now: &str| is_over(&request(conditions, "YQ=="), now.parse().unwrap());
        let approved = json!([{"type": "Approved", "status": "True", "lastUpdateTime": "2026-01-01T05:00:00Z"}]);
        assert!(!is_over(&request(approved, ""), Timestamp::MAX), "its signer may still come");
        assert!(!over(json!(null), "2026-01-02T00:00:00Z"));
        assert!(over(json!([]), "2026-01-02T00:00:01Z"));
        for decision in ["Approved", "Denied", "Failed"] {
            let decided = json!([{"type": decision, "status": "True", "lastUpdateTime": "2026-01-01T05:00:00Z"}]);
            assert!(!over(decided.clone(), "2026-01-01T06:00:00Z"), "{decision}");
            assert!(over(decided, "2026-01-01T06:00:01Z"), "{decision}");
        }
        assert!(!is_over(&json!({}), Timestamp::MAX), "nobody knows how old it is");
    }

    #[test]
    fn a_csr_from_the_future_gets_one_whole_lifetime() {
        let request = json!({"metadata": {"name": "r", "creationTimestamp": "2027-01-01T00:00:00Z"}});
        let starts = Starts::default();

        let sweeps = ["2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z", "2026-01-02T00:00:01Z"];
        assert_eq!(sweeps.map(|now| super::is_over(&request, &starts, now.parse().unwrap())), [false, false, true]);
    }
}
