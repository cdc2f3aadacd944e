//! Detects that a rollout was rolled back automatically. The workload's status then describes the restored revision,
//! which looks like a success.

use std::time::Duration;

use crate::text::{list_at, query, str_at};
use phalanx_api::meta;
use phalanx_api::release::{Change, Stamp};
use phalanx_api::rollback::AUTO_ROLLBACK;
use serde_json::Value;

use super::status::{condition, is_unseen};
use crate::Api;

/// The event is recorded after the template is restored, so it is looked for several times.
const TRIES: u32 = 25;
const PAUSE: Duration = Duration::from_millis(200);

/// Whether a workload asks for automatic rollback.
pub fn is_wanted(workload: &Value) -> bool {
    meta::annotation(workload, AUTO_ROLLBACK) == Some("true")
}

/// Why a Deployment's last new revision was rolled back, if it was.
pub fn last(deployment: &Value) -> Option<&str> {
    condition(deployment, "RolledBack", "True").map(|condition| str_at(condition, "/message"))
}

/// Why a workload was rolled back between two of its states, if it was.
pub async fn between(api: &dyn Api, before: &Value, now: &Value) -> Option<String> {
    let stamp = Stamp::of(now).filter(|stamp| Stamp::of(before).as_ref() != Some(stamp));
    if let Some(Change::Returned(report) | Change::Stayed(report)) = stamp.map(|stamp| stamp.change) {
        return Some(report);
    }

    let kind = meta::kind(now);
    if kind == "Deployment" {
        return last(now).filter(|why| Some(*why) != last(before)).map(str::to_owned);
    }
    if !is_wanted(now) || before["spec"]["template"] == now["spec"]["template"] {
        return None;
    }

    // The other kinds have no such condition.
    let path = events_path(now);
    let is_new = |event: &&Value| meta::resource_version(event) > meta::resource_version(before);
    for _ in 0..TRIES {
        let events = match api.get(&path).await {
            Ok(events) => events,
            Err(error) => return Some(format!("its template was replaced, and the cause cannot be read: {error}")),
        };
        if let Some(event) = list_at(&events, "/items").iter().find(is_new) {
            return Some(str_at(event, "/message").to_owned());
        }
        tokio::time::sleep(PAUSE).await;
    }
    None
}

/// Why a workload's newest rollout was rolled back, if it was. `pods` are those of its current revision.
pub async fn newest(api: &dyn Api, workload: &Value, pods: &[Value]) -> Option<String> {
    if meta::kind(workload) == "Deployment" {
        return last(workload).filter(|_| !is_unseen(workload)).map(str::to_owned);
    }
    match Stamp::of(workload).map(|stamp| stamp.change) {
        Some(Change::Returned(report) | Change::Stayed(report)) => return Some(report),
        Some(Change::Replaced) | None if is_wanted(workload) => {}
        _ => return None,
    }

    let events = api.get(&events_path(workload)).await.ok()?;
    let mut events = list_at(&events, "/items").to_vec();
    events.sort_by_key(meta::resource_version);
    phalanx_why::own_rollback(workload, &events, pods).map(str::to_owned)
}

/// The error of a rollout that was rolled back.
pub fn message(workload: &Value, why: &str) -> String {
    format!("{} was rolled back: {why}", phalanx_why::named(workload))
}

fn events_path(workload: &Value) -> String {
    let fields = format!("involvedObject.uid={},reason={}Rollback", meta::uid(workload), meta::kind(workload));
    format!("/api/v1/namespaces/{}/events{}", meta::namespace(workload), query(&[("fieldSelector", &fields)]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::Fake;

    #[tokio::test(start_paused = true)]
    async fn only_a_rollback_during_the_wait_counts() {
        let events = json!({"items": [{"metadata": {"resourceVersion": "7"}, "message": "crashed"}]});
        let api = Fake::new(move |_| Ok(events.clone()));

        let set = |version: &str, image: &str| {
            json!({"kind": "StatefulSet", "spec": {"template": image},
                "metadata": {"namespace": "a", "resourceVersion": version, "annotations": {AUTO_ROLLBACK: "true"}}})
        };
        assert_eq!(between(&api, &set("5", "b"), &set("6", "a")).await.as_deref(), Some("crashed"));
        assert_eq!(between(&api, &set("6", "a"), &set("8", "a")).await, None);
        assert_eq!(between(&api, &set("8", "a"), &set("9", "c")).await, None, "a user's change");

        let web = |why: &str| {
            let conditions = json!([{"type": "RolledBack", "status": "True", "message": why}]);
            json!({"kind": "Deployment", "status": {"conditions": conditions}})
        };
        assert_eq!(between(&api, &web("2 to 1"), &web("2 to 1")).await, None);
        assert_eq!(between(&api, &web("2 to 1"), &web("4 to 3")).await.as_deref(), Some("4 to 3"));
    }
}
