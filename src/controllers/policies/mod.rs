//! ValidatingAdmissionPolicies whose expressions do not fit the kinds that they are for: `status.typeChecking` says so, once for each change of a policy.
//!
//! What fits is decided in `api::policy`. Nothing depends on it: policies are asked from the moment at which they are written.

use std::sync::Arc;

use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicy;
use parking_lot::Mutex;
use phalanx_api::policy::type_check;
use phalanx_api::{Patch, Status};
use phalanx_objects::InformerEvent;
use serde_json::json;

use super::index::Index;
use super::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use super::watches::{Watches, feed};
use super::writer::Writer;

/// The controller.
pub struct PolicyTypes {
    writer: Writer,
    watches: Watches,
    policies: Mutex<Index<ValidatingAdmissionPolicy>>,
}

impl PolicyTypes {
    pub fn new(writer: Writer, watches: Watches) -> PolicyTypes {
        PolicyTypes { writer, watches, policies: Mutex::default() }
    }

    fn on_policy(&self, event: &InformerEvent<ValidatingAdmissionPolicy>, keys: &mut Vec<Key>) {
        self.policies.lock().follow(event, keys);
    }
}

impl Reconciler for PolicyTypes {
    const NAME: &'static str = "admissionpolicies";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let this = Arc::clone(self);
        let policies = self.watches.of::<ValidatingAdmissionPolicy>();
        vec![feed(policies.subscribe(), move |event, keys| this.on_policy(event, keys))]
    }

    fn exists(&self, key: &str) -> bool {
        self.policies.lock().get(key).is_some()
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let Some(policy) = self.policies.lock().get(&key).cloned() else { return Ok(Next::Gone) };
        let generation = policy.metadata.generation.unwrap_or_default();
        let seen = policy.status.as_ref().and_then(|status| status.observed_generation).unwrap_or_default();
        if seen >= generation {
            return Ok(Next::Settled);
        }
        let object = serde_json::to_value(&*policy).map_err(Status::internal)?;
        let registry = self.writer.registry();
        let mut types = type_check(&object, &registry.served());
        // Null where there are none: a merge keeps what it does not name.
        let warnings = types["expressionWarnings"].take();
        let patch = Patch::Merge(json!({
            "metadata": {"resourceVersion": policy.metadata.resource_version},
            "status": {"observedGeneration": generation, "typeChecking": {"expressionWarnings": warnings}},
        }));
        let api = registry.api::<ValidatingAdmissionPolicy>();
        api.patch(None, &key, Some("status"), &patch, &self.writer.options()).await?;
        Ok(Next::Settled)
    }
}
