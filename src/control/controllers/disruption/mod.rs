//! Maintains the status of PodDisruptionBudgets for users and the scheduler, and clears stale `DisruptionTarget`
//! conditions.
//!
//! Each eviction recounts by the same rules ([`phalanx_objects`]), so a stale status never allows an extra eviction.

pub mod core;
mod stale_conditions;

use std::sync::Arc;
use std::time::Instant;

use futures::{FutureExt, StreamExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use self::stale_conditions::SparedPods;
use super::index::Index;
use super::labels::{LabelledPods, Selectors};
use super::ownership::{controller_of, key_of};
use super::pods::is_finished;
use super::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use super::watches::{Synced, Watches, feed};
use super::writer::{Writer, until};
use phalanx_api::{Status, disruption};
use phalanx_objects::{EventType, InformerEvent, Owners};

/// The controller of PodDisruptionBudgets.
pub struct Budgets {
    writer: Writer,
    watches: Watches,
    budgets: Mutex<Index<PodDisruptionBudget>>,
    selectors: Mutex<Selectors>,
    pods: Mutex<LabelledPods>,
    /// Notified when there is a budget.
    begun: Notify,
    synced: Synced,
}

impl Budgets {
    pub fn new(writer: Writer, watches: Watches) -> Budgets {
        let (budgets, selectors, pods) = (Mutex::default(), Mutex::default(), Mutex::default());
        Budgets { writer, watches, budgets, selectors, pods, begun: Notify::new(), synced: Synced::of(2) }
    }

    /// The feed of pods, which starts with the first budget.
    fn of_pods(self: &Arc<Self>) -> Feed {
        let this = Arc::clone(self);
        let begin = async move {
            this.begun.notified().await;
            let pods = this.watches.pods.subscribe();
            feed(pods, move |event, keys| this.on_pod(event, keys))
        };
        begin.flatten_stream().boxed_local()
    }

    fn on_budget(&self, event: &InformerEvent<PodDisruptionBudget>, keys: &mut Vec<Key>) {
        if matches!(event, InformerEvent::Resynced) {
            self.synced.mark(0);
        }
        let mut budgets = self.budgets.lock();
        let Some(budget) = budgets.shown(event) else { return };
        self.begun.notify_one();
        let key = key_of(&budget.metadata);
        match budgets.get(&key) {
            Some(budget) => self.selectors.lock().insert(&budget.metadata, core::required(budget)),
            None => self.selectors.lock().remove(&key),
        }
        keys.push(key.into());
    }

    fn on_pod(&self, event: &InformerEvent<Pod>, keys: &mut Vec<Key>) {
        match event {
            InformerEvent::Applied { new, old } => {
                self.pods.lock().applied(new);
                if old.as_ref().is_none_or(|old| core::matters(old, new)) {
                    self.concerned(new, keys);
                    old.iter().for_each(|old| self.concerned(old, keys));
                }
            }
            InformerEvent::Deleted(old) => {
                self.pods.lock().deleted(old);
                self.concerned(old, keys);
            }
            InformerEvent::Resynced => self.synced.mark(1),
        }
    }

    fn concerned(&self, pod: &Pod, keys: &mut Vec<Key>) {
        let candidates = self.selectors.lock().candidates(&pod.metadata);
        let budgets = self.budgets.lock();
        keys.extend(candidates.into_iter().filter(|key| budgets.get(key).is_some_and(|of| core::is_for(of, pod))));
    }

    /// The expected number of pods, if the budget depends on it.
    async fn scale(&self, budget: &PodDisruptionBudget, pods: &[Arc<Pod>]) -> Result<i64, Status> {
        if !disruption::needs_scale(&core::untyped(budget)) {
            return Ok(0);
        }
        let mut owners = Owners::default();
        for pod in pods.iter().filter(|pod| !is_finished(pod)) {
            let owner = controller_of(&pod.metadata);
            let uid = owner.map(|owner| owner.uid.as_str()).unwrap_or_default();
            owners.add(uid, || serde_json::to_value(owner).unwrap_or_default());
        }
        let namespace = budget.metadata.namespace.as_deref().unwrap_or_default();
        self.writer.registry().wanted_pods(namespace, &owners).await
    }

    async fn write(&self, budget: &PodDisruptionBudget, status: PodDisruptionBudgetStatus) -> Result<(), Status> {
        let next = PodDisruptionBudget { status: Some(status), ..budget.clone() };
        let written = self.writer.update_status(&next).await?;
        self.budgets.lock().wrote(Arc::new(written), Instant::now());
        Ok(())
    }
}

impl Reconciler for Budgets {
    const NAME: &'static str = "disruptionbudgets";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let budgets = Arc::clone(self);
        vec![feed(self.watches.budgets.subscribe(), move |event, keys| budgets.on_budget(event, keys)), self.of_pods()]
    }

    fn exists(&self, key: &str) -> bool {
        self.budgets.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        let Some(budget) = self.budgets.lock().get(&key).cloned() else { return Ok(Next::Gone) };
        let mut pods = self.pods.lock().candidates(&budget.metadata, core::required(&budget));
        pods.retain(|pod| core::is_for(&budget, pod));
        let now = Timestamp::now();
        let scale = match self.scale(&budget, &pods).await {
            Ok(scale) => scale,
            Err(status) => {
                if let Some(uncounted) = core::uncounted(&budget, &status.message, now) {
                    self.write(&budget, uncounted).await?;
                }
                return Err(status.into());
            }
        };
        let plan = core::plan(&budget, &pods, scale, now);
        if let Some(status) = plan.status {
            self.write(&budget, status).await?;
            if pods.is_empty() {
                self.writer.note(&*budget, EventType::Normal, "NoPods", "No matching pods found");
            }
        }
        for pod in &plan.overdue {
            let message = format!("Pod was expected by PDB {key} to be deleted but it wasn't");
            self.writer.note(&**pod, EventType::Warning, "NotDeleted", &message);
        }
        Ok(plan.again_at.map_or(Next::Settled, |at| Next::After(until(at, now))))
    }
}
