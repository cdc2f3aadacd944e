//! Deletes expired bootstrap tokens, as Kubernetes' token cleaner does. They are Secrets in `kube-system`.
//!
//! Authentication rejects an expired token whether or not its Secret still exists. Must never touch a token without an
//! expiration.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use parking_lot::Mutex;

use super::index::Index;
use super::ownership::key_of;
use super::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use super::watches::{Watches, feed};
use super::writer::{Writer, until};
use phalanx_objects::{BOOTSTRAP_TOKEN_EXPIRATION, DeleteOptions, InformerEvent, bootstrap_token_end};

/// The controller of bootstrap tokens.
pub struct BootstrapTokens {
    writer: Writer,
    watches: Watches,
    secrets: Mutex<Index<Secret>>,
}

impl BootstrapTokens {
    pub fn new(writer: Writer, watches: Watches) -> BootstrapTokens {
        BootstrapTokens { writer, watches, secrets: Mutex::default() }
    }

    fn on_secret(&self, event: &InformerEvent<Secret>, keys: &mut Vec<Key>) {
        let changed = self.secrets.lock().shown(event).map(|secret| key_of(&secret.metadata).into());
        keys.extend(changed);
    }
}

/// When a Secret's token expires; `None` if never, or if the Secret is already being deleted.
fn end(secret: &Secret) -> Option<Timestamp> {
    if secret.metadata.deletion_timestamp.is_some() {
        return None;
    }
    let expiration = secret.data.as_ref()?.get(BOOTSTRAP_TOKEN_EXPIRATION)?;
    bootstrap_token_end(&String::from_utf8_lossy(&expiration.0))
}

impl Reconciler for BootstrapTokens {
    const NAME: &'static str = "bootstraptokens";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let this = Arc::clone(self);
        vec![feed(self.watches.bootstrap_tokens.subscribe(), move |event, keys| this.on_secret(event, keys))]
    }

    fn exists(&self, key: &str) -> bool {
        self.secrets.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let Some(secret) = self.secrets.lock().get(&key).cloned() else { return Ok(Next::Gone) };
        let Some(end) = end(&secret) else { return Ok(Next::Settled) };
        let now = Timestamp::now();
        if end > now {
            return Ok(Next::After(until(end, now)));
        }
        // Keep a token that was extended meanwhile.
        let options =
            DeleteOptions { resource_version: secret.metadata.resource_version.clone(), ..DeleteOptions::default() };
        self.writer.delete(&*secret, options).await?;
        Ok(Next::Settled)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_token_expires_at_its_expiration_time() {
        let of = |data: Value| {
            let secret: Secret = serde_json::from_value(json!({"metadata": {"name": "t"}, "data": data})).unwrap();
            end(&secret)
        };
        assert_eq!(of(json!({})), None);
        // `1970-01-01T00:00:07Z` and `soon`, in base64.
        assert_eq!(of(json!({"expiration": "MTk3MC0wMS0wMVQwMDowMDowN1o="})), Timestamp::from_second(7).ok());
        assert_eq!(of(json!({"expiration": "c29vbg=="})), Some(Timestamp::MIN), "nobody can tell when");
    }
}
