//! Type-checks the expressions of ValidatingAdmissionPolicies against the kinds that they match, and writes
//! `status.typeChecking` once per change.
//!
//! `phalanx_api::policy` does the checking. The result is informational: a policy is enforced as soon as it is written.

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

/// The controller that type-checks policies.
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
        // Null if there are no warnings, because a merge patch keeps the fields that it omits.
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
