//! Reads what decides how long the pods on silent nodes wait.

use std::time::Duration;

use phalanx_api::failover::{SETTINGS_NAME, SETTINGS_NAMESPACE, is_suspect};
use phalanx_api::{meta, typed_of};
use phalanx_pods::class::{Listed, min_ready};
use phalanx_sys::percent;
use serde_json::Value;

use super::{Api, Seen, within};
use crate::facts::{Facts, is_responsive};
use crate::pod;
use crate::text::{self, str_at};
use crate::waits::Waits;

impl<A: Api> Seen<'_, A> {
    /// Returns [`Facts::waits`]. Few users may read the settings, so that is not reported as a gap.
    pub(super) async fn waits(&self, facts: &Facts) -> Waits {
        let is_silent = |pod: &Value| {
            is_suspect(pod) || facts.node(str_at(pod, "/spec/nodeName")).is_some_and(|node| !is_responsive(node))
        };
        let own = Some(&facts.object).filter(|object| object["kind"] == "Pod");
        let silent: Vec<&Value> = own.into_iter().chain(&facts.pods).filter(|pod| is_silent(pod)).collect();

        let mut waits = Waits::default();
        if silent.is_empty() {
            return waits;
        }

        let path = format!("/api/v1/namespaces/{SETTINGS_NAMESPACE}/configmaps/{SETTINGS_NAME}");
        waits.settings = match self.api.get(&path).await {
            Ok(settings) => Some(settings),
            Err(error) => (A::code(&error) == Some(404)).then_some(Value::Null),
        };

        for pod in silent {
            let is_wanted = |set: &&str| facts.classes.contains_key(*set) && !waits.min_ready.contains_key(*set);
            let Some(set) = pod::replica_set(pod).filter(is_wanted) else { continue };

            let wait = self.min_ready_of(pod).await.unwrap_or_default();
            waits.min_ready.insert(set.to_owned(), wait);
        }
        waits
    }

    async fn min_ready_of(&self, pod: &Value) -> Option<Duration> {
        let owner = meta::controller(pod)?;
        let within = within(text::namespace(pod));
        let name = percent::encode(str_at(owner, "/name"));
        let mut objects = Listed::default();

        if owner["kind"] == "ReplicaSet" {
            let set = self.api.get(&format!("/apis/apps/v1{within}/replicasets/{name}")).await.ok()?;
            objects.replica_sets.push(typed_of(&set).ok()?);
        } else {
            let set = self.api.get(&format!("/api/v1{within}/replicationcontrollers/{name}")).await.ok()?;
            objects.replication_controllers.push(typed_of(&set).ok()?);
        }
        Some(min_ready(&typed_of(pod).ok()?, &objects))
    }
}
