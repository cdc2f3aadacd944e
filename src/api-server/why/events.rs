//! Sorts and formats events.
//!
//! Pure.

use jiff::Timestamp;
use phalanx_api::quantity::age;
use serde_json::Value;

use crate::text::{int_at, name, one_line, parse_time, str_at};

/// When the event was last seen: the series' time, else the event's own, else its creation time.
pub fn last_seen(event: &Value) -> Value {
    ["/series/lastObservedTime", "/lastTimestamp", "/eventTime", "/metadata/creationTimestamp"]
        .iter()
        .find_map(|p| event.pointer(p).filter(|t| t.is_string()))
        .cloned()
        .unwrap_or_default()
}

/// Sorts oldest first. Events within one second are ordered by their name suffix, which encodes a more precise time.
pub fn sort(events: &mut [Value]) {
    let made = |e: &Value| name(e).rsplit('.').next().unwrap_or_default().to_owned();
    events.sort_by_key(|e| (parse_time(&last_seen(e)), made(e)));
}

/// Formats an event as evidence: `event Unhealthy, 3 times, 28s ago: Readiness probe failed`.
pub fn describe(event: &Value, now: Timestamp) -> String {
    let count = int_at(event, "/series/count").max(int_at(event, "/count"));
    let times = if count > 1 { format!(", {count} times") } else { String::new() };
    let when = parse_time(&last_seen(event)).map(|at| format!(", {} ago", age(Some(at), now))).unwrap_or_default();
    let message = one_line(str_at(event, "/message"));
    let message = if message.is_empty() { message } else { format!(": {message}") };
    format!("event {}{times}{when}{message}", str_at(event, "/reason"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn events_are_sorted_by_when_they_were_seen_last() {
        let at = |t: &str| json!({"eventTime": t});
        let mut events = vec![at("2026-11-23T02:48:52Z"), at("2026-11-23T02:48:49.5Z"), json!({})];
        sort(&mut events);
        assert_eq!(events[2], at("2026-11-23T02:48:52Z"));
        let named = |name: &str| json!({"metadata": {"name": name}, "lastTimestamp": "2026-11-23T02:48:52Z"});
        let mut events = vec![named("a.18b2"), named("b.18b1")];
        sort(&mut events);
        assert_eq!(events[0], named("b.18b1"));
    }

    #[test]
    fn event_is_formatted_on_one_line() {
        let now: Timestamp = "2026-11-23T02:49:20Z".parse().unwrap();
        let event = json!({"reason": "R", "message": "a\n b", "count": 3, "lastTimestamp": "2026-11-23T02:48:52Z"});
        assert_eq!(describe(&event, now), "event R, 3 times, 28s ago: a b");
        assert_eq!(describe(&json!({"reason": "R", "message": "a"}), now), "event R: a");
        assert_eq!(describe(&json!({"reason": "R", "message": ""}), now), "event R");
    }
}
