//! Kills the pods that use a claim and bars their containers from starting, before a replicated volume lets go of its
//! device. Frozen writes then report success without being stored, so no process may be left to act on that.
//!
//! It needs no actor and no control plane. A pod's assignment is saved before its first container starts, and is removed
//! only after its last process has ended.
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use phalanx_pods::volumes::claims_of;
use phalanx_runtime::RuntimeError;
use phalanx_runtime::blocking::blocking;
#[cfg(feature = "containers")]
use phalanx_runtime::oci::kill_for_certain;
use tokio::time::{Instant, sleep};

use super::Slot;
use crate::Agent;
use crate::pod_setup::{CREATING, has_own_images};

/// How long a start may take to fail after its sandbox has been killed.
const STARTS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The barred claims of a node, and the starts that are under way.
#[derive(Default)]
pub(super) struct Bars(Mutex<State>);

#[derive(Default)]
struct State {
    barred: Vec<Weak<Claim>>,
    starts: Vec<Weak<Start>>,
}

struct Claim {
    namespace: String,
    name: String,
}

/// Exists while the runtime starts a container of this pod.
pub(super) struct Start(Arc<Pod>);

/// No container of a pod that uses the claim starts until this is dropped.
pub struct Bar {
    agent: Weak<Agent>,
    claim: Arc<Claim>,
}

impl Agent {
    /// Returns once SIGKILL is pending for every process of every pod that uses a claim. Does not wait for their end.
    ///
    /// # Errors
    /// That cannot be verified, so some of them may still run.
    #[doc(hidden)]
    pub async fn kill_claim_users(self: &Arc<Self>, namespace: &str, claim: &str) -> io::Result<Bar> {
        let bars = &self.pauses.bars;
        let bar = Bar { agent: Arc::downgrade(self), claim: bars.bar(namespace, claim) };

        let give_up = Instant::now() + STARTS_TIMEOUT;
        loop {
            // Check this first: a start that is under way may still reach a new sandbox.
            let is_starting = bars.is_starting(&bar.claim);
            self.kill_sandboxes(&bar.claim).await?;
            if !is_starting {
                return Ok(bar);
            }

            if Instant::now() > give_up {
                let why = format!("a container of a pod with the claim {claim} is still being started");
                return Err(io::Error::new(io::ErrorKind::TimedOut, why));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Ends the back-off of the containers that wait for the volumes of a pod with this claim.
    #[doc(hidden)]
    pub fn retry_claim_users(&self, namespace: &str, claim: &str) {
        let claim = Claim { namespace: namespace.to_owned(), name: claim.to_owned() };
        for slot in self.pauses.slots().iter().filter(|slot| claim.is_used_by(&slot.pod)) {
            slot.volume_changed.notify_one();
        }
    }

    async fn kill_sandboxes(&self, claim: &Claim) -> io::Result<()> {
        let mut result = Ok(());
        for known in self.assignments.all().into_iter().filter(|known| claim.is_used_by(&known.pod)) {
            // Such a runtime starts no container with a replicated volume.
            if self.runtime_of(&known.pod).is_some_and(|runtime| has_own_images(&*runtime)) {
                continue;
            }

            let sandbox = self.layout.sandbox(known.uid());
            let killed = blocking(move || kill_for_certain(&sandbox)).await;
            let named =
                |error: io::Error| io::Error::new(error.kind(), format!("cannot kill pod {}: {error}", known.name()));
            result = result.and(killed.map_err(named));
        }
        result
    }
}

impl Slot {
    /// Announces the start of this container, unless a claim of its pod is barred.
    pub(super) fn announce_start(&self) -> Result<Arc<Start>, RuntimeError> {
        self.agent.pauses.bars.start(&self.pod).map_err(|claim| RuntimeError::Waiting {
            reason: CREATING,
            message: format!("this node is releasing the replicated volume of the claim {claim}"),
        })
    }
}

impl Bars {
    fn bar(&self, namespace: &str, claim: &str) -> Arc<Claim> {
        let claim = Arc::new(Claim { namespace: namespace.to_owned(), name: claim.to_owned() });
        let mut state = self.0.lock();
        state.barred.retain(|barred| barred.strong_count() > 0);
        state.barred.push(Arc::downgrade(&claim));
        claim
    }

    /// Fails with the name of a barred claim.
    fn start(&self, pod: &Arc<Pod>) -> Result<Arc<Start>, String> {
        let mut state = self.0.lock();
        if let Some(claim) = state.barred.iter().filter_map(Weak::upgrade).find(|claim| claim.is_used_by(pod)) {
            return Err(claim.name.clone());
        }

        let start = Arc::new(Start(pod.clone()));
        state.starts.retain(|start| start.strong_count() > 0);
        state.starts.push(Arc::downgrade(&start));
        Ok(start)
    }

    fn is_starting(&self, claim: &Claim) -> bool {
        self.0.lock().starts.iter().filter_map(Weak::upgrade).any(|start| claim.is_used_by(&start.0))
    }
}

impl Claim {
    fn is_used_by(&self, pod: &Pod) -> bool {
        pod.metadata.namespace.as_ref() == Some(&self.namespace) && claims_of(pod).any(|used| used == self.name)
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        let Some(agent) = self.agent.upgrade() else { return };
        let own = Arc::downgrade(&self.claim);
        agent.pauses.bars.0.lock().barred.retain(|barred| !barred.ptr_eq(&own));
        agent.retry_claim_users(&self.claim.namespace, &self.claim.name);
    }
}

#[cfg(not(feature = "containers"))]
fn kill_for_certain(_: &std::path::Path) -> io::Result<()> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "that requires the feature `containers`"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(namespace: &str, claim: &str) -> Arc<Pod> {
        let volumes = json!([{"name": "db", "persistentVolumeClaim": {"claimName": claim}}]);
        let pod = json!({"metadata": {"namespace": namespace}, "spec": {"containers": [], "volumes": volumes}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn a_start_is_either_seen_by_a_bar_or_refused() {
        let bars = Bars::default();
        let earlier = bars.start(&pod("shop", "data")).unwrap();

        let claim = bars.bar("shop", "data");
        assert!(bars.is_starting(&claim));
        assert_eq!(bars.start(&pod("shop", "data")).err().as_deref(), Some("data"));

        let _others = [pod("shop", "logs"), pod("bank", "data")].map(|pod| bars.start(&pod).unwrap());
        drop(earlier);
        assert!(!bars.is_starting(&claim));

        drop(claim);
        assert!(bars.start(&pod("shop", "data")).is_ok());
    }
}
