//! Records the events that a node reports.

use jiff::{SignedDuration, Timestamp};

use super::Desk;
use crate::server::pod_history;
use crate::session::AgentEvent;
use phalanx_agent_api::EventType;
use phalanx_objects::{self as registry, ObjectRef, Occurrences, ReportedEvent};
use phalanx_pods::probes::ProbeKind;

/// An event is dated back by at most this, so that it does not expire before anybody can read it.
const AGE_MAX: SignedDuration = SignedDuration::from_mins(30);

impl Desk {
    pub(super) fn record(&self, node: &str, events: &[AgentEvent]) {
        let is_by_probe =
            |event: &&AgentEvent| event.reason == "Killing" && ProbeKind::of_killing(&event.message).is_some();
        for event in events.iter().filter(is_by_probe) {
            let pods = self.assignments.pods(node);
            if let Some(pod) = pods.iter().find(|pod| pod.metadata.uid.as_ref() == Some(&event.uid)) {
                let message = pod_history::of_probe(pod, &event.message);
                self.recorder.remember(&**pod, pod_history::UNHEALTHY, &message, "kubelet");
            }
        }

        let now = Timestamp::now();
        let events = events.iter().map(|event| reported(node, event, now)).collect();
        self.recorder.record_reported(events, "kubelet", node);
    }
}

fn reported<'a>(node: &str, event: &'a AgentEvent, now: Timestamp) -> ReportedEvent<'a> {
    let (kind, name) = match event.kind.as_str() {
        "Node" => ("Node", node),
        "Service" => ("Service", event.name.as_str()),
        _ => ("Pod", event.name.as_str()),
    };
    let about = ObjectRef {
        api_version: "v1".to_owned(),
        kind: kind.to_owned(),
        namespace: event.namespace.clone(),
        name: name.to_owned(),
        uid: event.uid.clone(),
        field_path: event.field_path.clone().unwrap_or_default(),
        ..ObjectRef::default()
    };
    let event_type = match event.event_type {
        EventType::Normal => registry::EventType::Normal,
        EventType::Warning => registry::EventType::Warning,
    };

    let ago = |ms: u32| now.checked_sub(SignedDuration::from_millis(ms.into()).min(AGE_MAX)).unwrap_or(now);
    let occurrences = Occurrences {
        count: event.count.max(1),
        first_at: ago(event.first_age_ms.max(event.last_age_ms)),
        last_at: ago(event.last_age_ms),
    };
    ReportedEvent { about, event_type, reason: &event.reason, message: &event.message, occurrences }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_report_keeps_its_count_and_is_dated_back_by_its_age() {
        let now = Timestamp::from_second(1_800_000_000).unwrap();
        let ago = |seconds| now - SignedDuration::from_secs(seconds);
        let mut event = json!({"kind": "Pod", "namespace": "d", "name": "web", "uid": "u", "fieldPath": null,
            "eventType": EventType::Warning, "reason": "Unhealthy", "message": "refused", "count": 600});
        let occurrences = |event| reported("n1", &serde_json::from_value(event).unwrap(), now).occurrences;
        assert_eq!(occurrences(event.clone()), Occurrences { count: 600, first_at: now, last_at: now });

        event["firstAgeMs"] = u32::MAX.into();
        event["lastAgeMs"] = 7_000.into();
        assert_eq!(occurrences(event), Occurrences { count: 600, first_at: ago(1_800), last_at: ago(7) });
    }
}
