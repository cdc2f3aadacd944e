//! Keeps containers from starting without their NetworkPolicies or Compose networks: before the node knows the
//! policies, in a runtime whose pods share the machine's network, or on a CNI network that avoids the packet filter. As
//! in Kubernetes, policies do not apply to a pod with `hostNetwork: true`.
use std::collections::BTreeSet;
use std::time::Duration;

use phalanx_network::policies::applies_to;
use phalanx_runtime::RuntimeError;
use tokio::time::timeout;

use super::Services;
use crate::control_plane::EventType;
use crate::disk::Assignment;
use crate::pod_setup::CREATING;

/// How long a container's start waits for the node's first catalog before it is retried.
const FIRST_CATALOG: Duration = Duration::from_secs(5);
const POLICY_REMEDY: &str = "run the pod as a container, exclude it from the policy, or set hostNetwork: true";
const NETWORKS_REMEDY: &str = "run the pod as a container, or give all services one network that is not internal";

impl Services {
    /// Fails if a container of this pod could start without a policy that selects it, or outside its networks.
    pub(crate) async fn check_policies(&self, known: &Assignment) -> Result<(), RuntimeError> {
        let Some(ip) = known.ip else { return Ok(()) };
        let is_shared = self.addresses.is_shared(ip);
        // A local cluster is for development, and its user may be unable to isolate pods. Static pods must not depend
        // on the control plane.
        let is_local = self.config.host_ip.is_loopback();
        if (is_shared && is_local) || known.manifest.is_some() {
            return Ok(());
        }

        // An agent that is not part of a member may have a control plane without a feed.
        let expects_catalog = self.listeners.get().is_some();
        let mut changed = self.changed.subscribe();
        let loaded = async { while !self.has_catalog() && changed.changed().await.is_ok() {} };
        if expects_catalog && timeout(FIRST_CATALOG, loaded).await.is_err() {
            let message = "the node has not received the cluster's NetworkPolicies yet".to_owned();
            return Err(RuntimeError::Waiting { reason: CREATING, message });
        }

        match self.unenforced(known).await {
            Some(why) => Err(RuntimeError::Config(why)),
            None => Ok(()),
        }
    }

    /// Records an event for each pod whose policies have no effect. `reported` has the UIDs of those that have one.
    pub(super) async fn report_unenforced(&self, reported: &mut BTreeSet<String>) {
        let before = std::mem::take(reported);
        for known in self.addresses.assigned() {
            let Some(why) = self.unenforced(&known).await else { continue };
            if !before.contains(known.uid()) {
                self.recorder.pod(&known.pod, None, EventType::Warning, "NetworkPolicyNotEnforced", why);
            }
            reported.insert(known.uid().to_owned());
        }
    }

    /// Whether the catalog came from the control plane or from disk. If not, its lack of policies means nothing.
    pub(super) fn has_catalog(&self) -> bool {
        *self.revision.lock() > 0
    }

    /// Names a policy or Compose networks that should isolate this pod and have no effect on it, with the reason.
    async fn unenforced(&self, known: &Assignment) -> Option<String> {
        let is_shared = self.addresses.is_shared(known.ip?);
        let plugins = if is_shared { None } else { Some(self.config.plugins()?) };
        let (what, remedy) =
            self.look(|catalog| match catalog.policies.iter().find(|(_, policy)| applies_to(policy, &known.pod)) {
                Some(((_, name), _)) => Some((format!("the NetworkPolicy {name}"), POLICY_REMEDY)),
                None => catalog.is_isolated(&known.pod).then(|| ("the Compose networks".to_owned(), NETWORKS_REMEDY)),
            })?;

        let why = match plugins {
            Some(plugins) => plugins.bypass(known.uid()).await?.to_string(),
            None => format!("this pod's runtime shares the machine's network; {remedy}"),
        };
        Some(format!("{what} cannot be enforced, because {why}"))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use phalanx_runtime::Runtimes;
    use phalanx_runtime::sim::SimRuntime;
    use serde_json::json;

    use super::*;
    use crate::services::tests::applied;
    use crate::volumes::tests::Objects;
    use crate::{Agent, AgentConfig};

    #[tokio::test(start_paused = true)]
    async fn only_a_local_cluster_starts_a_process_without_its_policy_or_networks() {
        let metadata = json!({"name": "web", "namespace": "shop", "uid": "u1", "labels": {"app": "web"}});
        let process = Assignment {
            pod: Arc::new(serde_json::from_value(json!({"metadata": metadata})).unwrap()),
            ip: Some([127, 1, 0, 1].into()),
            plugin_ips: Vec::new(),
            accepted_at: jiff::Timestamp::UNIX_EPOCH,
            stop: None,
            resize: None,
            manifest: None,
        };
        let container = Assignment { ip: Some([10, 244, 1, 2].into()), ..process.clone() };
        let on_host = Assignment { ip: None, ..process.clone() };

        for (host_ip, is_local) in [([127, 0, 0, 1], true), ([192, 0, 2, 1], false)] {
            let dir = tempfile::tempdir().unwrap();
            let config = AgentConfig { host_ip: host_ip.into(), ..AgentConfig::new("n1", dir.path()) };
            let runtimes = Runtimes::new(Arc::new(SimRuntime::default()));
            let agent = Agent::new(config, runtimes, Arc::new(Objects::default())).unwrap();
            let services = &agent.services;
            services.reserve(BTreeSet::new);
            assert!(services.check_policies(&container).await.is_err(), "the policies are unknown");

            *services.revision.lock() = 1;
            services.check_policies(&process).await.unwrap();

            for is_isolated in [true, false] {
                let mut service = json!({"metadata": metadata, "spec": {"selector": {"app": "web"}}});
                service["metadata"]["annotations"] = json!({phalanx_api::meta::ISOLATED: is_isolated.to_string()});
                services.catalog.write().apply([applied("Service", service)]);
                assert_eq!(services.check_policies(&process).await.is_ok(), is_local || !is_isolated);
                services.check_policies(&container).await.unwrap();
            }

            let policy = json!({"metadata": metadata, "spec": {"podSelector": {}}});
            services.catalog.write().apply([applied("NetworkPolicy", policy)]);
            assert_eq!(services.check_policies(&process).await.is_ok(), is_local);
            services.check_policies(&container).await.unwrap();
            services.check_policies(&on_host).await.unwrap();

            agent.assignments.put(process.clone());
            let mut reported = BTreeSet::new();
            services.report_unenforced(&mut reported).await;
            assert!(reported.contains("u1"));

            // A later write would create the temporary directory again.
            agent.assignments.layout().flush();
        }
    }
}
