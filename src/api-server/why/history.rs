//! An object's history: events that outlive the pods, nodes and leaders involved.
//!
//! Pure. History events have the label [`HISTORY`]. Their `involvedObject` is the pod's owner, and `related` names the
//! pod.

use jiff::Timestamp;
use phalanx_api::quantity::age;
pub use phalanx_objects::HISTORY;
use serde_json::{Value, json};

use crate::events;
use crate::facts::{Facts, Finding};
use crate::text::{self, counted, parse_time, sentence, str_at};

/// Reasons of events that do not end a pod.
const SURVIVED: [&str; 2] = ["ContainerRestarted", "ContainerUnhealthy"];
/// The number of history lines in text output. JSON output has all of them.
const SHOWN_MAX: usize = 5;

/// Selects the events that involve the object or name it as `related`, oldest first.
pub fn of(object: &Value, mut remembered: Vec<Value>) -> Vec<Value> {
    let is_it = |whom: &Value| whom["kind"] == object["kind"] && whom["name"] == text::name(object);
    remembered.retain(|event| is_it(&event["involvedObject"]) || is_it(&event["related"]));
    events::sort(&mut remembered);
    remembered
}

/// Formats the newest events, one line each.
pub fn lines(past: &[Value], now: Timestamp) -> Vec<String> {
    let left_out = past.len().saturating_sub(SHOWN_MAX);
    let line = |event: &Value| {
        let message = str_at(event, "/message").split_whitespace().collect::<Vec<_>>().join(" ");
        format!("{} ago: {message}", age(parse_time(&event["lastTimestamp"]), now))
    };
    let older = (left_out > 0).then(|| {
        let are = if left_out == 1 { "is" } else { "are" };
        format!("{} {are} in `-o yaml`", counted(left_out, "older event"))
    });
    older.into_iter().chain(past[left_out..].iter().map(line)).collect()
}

/// The finding for an object that no longer exists. Includes its last event, unless the object survived that event.
pub fn gone(facts: &Facts) -> Finding {
    let last = facts.past.last().filter(|last| !SURVIVED.contains(&str_at(last, "/reason")));
    let last = last.map(|last| sentence(str_at(last, "/message"))).filter(|last| !last.is_empty());
    let last = last.map_or_else(String::new, |last| format!(" {last}"));
    Finding::new(format!("It no longer exists.{last}"))
}

/// The history as JSON.
pub fn json(past: &[Value]) -> Value {
    let each = past
        .iter()
        .map(|event| json!({"at": event["lastTimestamp"], "reason": event["reason"], "message": event["message"]}));
    each.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(second: usize, about: &str, pod: &str) -> Value {
        json!({
            "metadata": {"name": format!("{about}.{second:016x}")},
            "involvedObject": {"kind": "Deployment", "name": about}, "related": {"kind": "Pod", "name": pod},
            "reason": "PodLeft", "message": format!("{pod} left"),
            "lastTimestamp": format!("2026-01-01T03:00:{second:02}Z"),
        })
    }

    #[test]
    fn survived_incident_is_not_blamed_for_pod_removal() {
        let said = |reason: &str| {
            let last = json!({"reason": reason, "message": "Pod a left"});
            gone(&Facts { past: vec![last], ..Facts::default() }).obstacle
        };
        assert_eq!(said("PodLeft"), "It no longer exists. Pod a left.");
        assert_eq!(said("ContainerRestarted"), "It no longer exists.");
    }

    #[test]
    fn history_of_object_and_its_pods_is_available_the_next_day() {
        let remembered = vec![event(9, "web", "web-2"), event(1, "web", "web-1"), event(5, "db", "db-0")];
        let named = |kind: &str, name: &str| json!({"kind": kind, "metadata": {"name": name}});
        let now = "2026-01-01T08:00:09Z".parse().unwrap();
        let said = |object: &Value| lines(&of(object, remembered.clone()), now);
        assert_eq!(said(&named("Deployment", "web")), ["5h ago: web-1 left", "5h ago: web-2 left"]);
        assert_eq!(said(&named("Pod", "db-0")), ["5h ago: db-0 left"]);
        assert!(said(&named("Deployment", "db-0")).is_empty());
        let many: Vec<Value> = (0..8).map(|second| event(second, "web", "web-1")).collect();
        assert_eq!((lines(&many, now).len(), &*lines(&many, now)[0]), (6, "3 older events are in `-o yaml`"));
        assert_eq!(lines(&many[..6], now)[0], "1 older event is in `-o yaml`");
        assert_eq!(
            json(&many[..1]),
            json!([{"at": "2026-01-01T03:00:00Z", "reason": "PodLeft", "message": "web-1 left"}])
        );
    }
}
