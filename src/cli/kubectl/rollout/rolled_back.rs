//! Detects that a rollout was rolled back automatically. The workload's status then describes the restored revision,
//! which looks like a success.

use std::time::Duration;

use phalanx_api::meta;
use phalanx_api::release::{Change, Stamp};
use phalanx_api::rollback::AUTO_ROLLBACK;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::text::{list_at, query, str_at};
use serde_json::Value;

use super::status::condition;

/// The event is recorded after the template is restored, so it is looked for several times.
const TRIES: u32 = 25;
const PAUSE: Duration = Duration::from_millis(200);

/// Whether a workload asks for automatic rollback.
pub(crate) fn is_wanted(workload: &Value) -> bool {
    meta::annotation(workload, AUTO_ROLLBACK) == Some("true")
}

/// Why a Deployment's last new revision was rolled back, if it was.
pub(crate) fn last(deployment: &Value) -> Option<&str> {
    condition(deployment, "RolledBack", "True").map(|condition| str_at(condition, "/message"))
}

/// Why a workload was rolled back between two of its states, if it was.
pub(crate) async fn between(client: &ApiClient, before: &Value, now: &Value) -> Option<String> {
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
    let fields = format!("involvedObject.uid={},reason={kind}Rollback", meta::uid(now));
    let path = format!("/api/v1/namespaces/{}/events{}", meta::namespace(now), query(&[("fieldSelector", &fields)]));
    let is_new = |event: &&Value| meta::resource_version(event) > meta::resource_version(before);
    for _ in 0..TRIES {
        let events = match client.get(&path).await {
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_rollback_during_the_wait_counts() {
        let events = json!({"items": [{"metadata": {"resourceVersion": "7"}, "message": "crashed"}]});
        let client = ApiClient::in_memory(axum::Router::new().fallback(move || std::future::ready(events.to_string())));

        let set = |version: &str, image: &str| {
            json!({"kind": "StatefulSet", "spec": {"template": image},
                "metadata": {"namespace": "a", "resourceVersion": version, "annotations": {AUTO_ROLLBACK: "true"}}})
        };
        assert_eq!(between(&client, &set("5", "b"), &set("6", "a")).await.as_deref(), Some("crashed"));
        assert_eq!(between(&client, &set("6", "a"), &set("8", "a")).await, None);
        assert_eq!(between(&client, &set("8", "a"), &set("9", "c")).await, None, "a user's change");

        let web = |why: &str| {
            let conditions = json!([{"type": "RolledBack", "status": "True", "message": why}]);
            json!({"kind": "Deployment", "status": {"conditions": conditions}})
        };
        assert_eq!(between(&client, &web("2 to 1"), &web("2 to 1")).await, None);
        assert_eq!(between(&client, &web("2 to 1"), &web("4 to 3")).await.as_deref(), Some("4 to 3"));
    }
}
