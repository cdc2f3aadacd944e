//! Maintains the ServiceAccount `default` and the ConfigMap with the cluster's CA certificate in every namespace.
//!
//! Both are restored when they are deleted or changed, and the ConfigMap is updated when the CA changes. Must never
//! touch another account or ConfigMap. Token Secrets have their own controller ([`AccountTokens`]).

mod tokens;

use std::sync::Arc;

use futures::StreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, ServiceAccount};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::watch;

use super::index::Index;
use super::ownership::key_of;
use super::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use super::watches::{Watches, feed};
use super::writer::{Writer, is_namespace_terminating};
use phalanx_api::Status;
use phalanx_objects::{ApiObject, InformerEvent};

pub use phalanx_api::names::{ACCOUNT_TOKEN_TYPE as SECRET_TYPE, DEFAULT_ACCOUNT as DEFAULT, ROOT_CERTIFICATE};
pub use tokens::AccountTokens;

/// The controller of default ServiceAccounts and CA ConfigMaps.
pub struct ServiceAccounts {
    writer: Writer,
    watches: Watches,
    /// The CA certificates as PEM; several during a CA rotation.
    root: watch::Receiver<Arc<str>>,
    namespaces: Mutex<Index<Namespace>>,
}

impl ServiceAccounts {
    pub fn new(writer: Writer, watches: Watches, root: watch::Receiver<Arc<str>>) -> ServiceAccounts {
        ServiceAccounts { writer, watches, root, namespaces: Mutex::default() }
    }

    fn on_namespace(&self, event: &InformerEvent<Namespace>, keys: &mut Vec<Key>) {
        self.namespaces.lock().follow(event, keys);
    }

    async fn write(&self, namespace: &str) -> Result<(), Status> {
        let account: ServiceAccount = typed(&json!({"metadata": {"name": DEFAULT, "namespace": namespace}}))?;
        // Users may add pull secrets and the like, so leave an existing account alone.
        self.writer.ensure(&account, |_, _| true).await?;
        let pem = self.root.borrow().clone();
        if pem.is_empty() {
            return Ok(());
        }
        let root: ConfigMap = typed(&json!({
            "metadata": {"name": ROOT_CERTIFICATE, "namespace": namespace},
            "data": {"ca.crt": &*pem},
        }))?;
        self.writer.ensure(&root, |known, wanted| known.data == wanted.data).await
    }
}

fn typed<K: ApiObject>(value: &serde_json::Value) -> Result<K, Status> {
    phalanx_api::typed_of(value).map_err(Status::internal)
}

/// Adds the namespace of a deleted or changed object.
fn namespace_of<K: ApiObject>(event: &InformerEvent<K>, keys: &mut Vec<Key>) {
    let object = match event {
        InformerEvent::Applied { new, old: Some(_) } => new,
        InformerEvent::Deleted(old) => old,
        _ => return,
    };
    keys.extend(object.metadata().namespace.as_deref().map(Key::from));
}

impl Reconciler for ServiceAccounts {
    const NAME: &'static str = "serviceaccounts";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let this = Arc::clone(self);
        let roots = futures::stream::unfold((self.root.clone(), Arc::clone(self)), |(mut root, this)| async move {
            // Once the sender is gone, no more changes can come.
            if root.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
            let keys = this.namespaces.lock().all().map(|namespace| key_of(&namespace.metadata).into()).collect();
            Some((keys, (root, this)))
        });
        vec![
            roots.boxed_local(),
            feed(self.watches.namespaces.subscribe(), move |event, keys| this.on_namespace(event, keys)),
            feed(self.watches.default_accounts.subscribe(), namespace_of),
            feed(self.watches.root_certificates.subscribe(), namespace_of),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.namespaces.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let Some(namespace) = self.namespaces.lock().get(&key).cloned() else { return Ok(Next::Gone) };
        if namespace.metadata.deletion_timestamp.is_none() {
            match self.write(&key).await {
                Err(status) if is_namespace_terminating(&status) => {}
                result => result?,
            }
        }
        Ok(Next::Settled)
    }
}
