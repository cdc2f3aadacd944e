//! Typed access to an embedded cluster's objects: apply, get, list, watch, delete and wait, with `k8s_openapi` types.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;

use super::apply::{self, DEFAULT_NAMESPACE, Intent};
use super::{Cluster, ClusterError, Watch, watch};
use phalanx_api::{FieldSelector, Kind, LabelSelector, Object, Status};
use phalanx_objects::{ApiObject, DeleteOptions, ListOptions, WatchOptions, from_object, to_object};

/// The maximum length of an object's state in an error message.
const STATE_CHARS_MAX: usize = 400;

impl Cluster {
    /// Creates or updates an object, like `kubectl apply`, and returns the result. Fields that are in neither this nor
    /// the previously applied version are left unchanged.
    ///
    /// # Errors
    /// Returns [`ClusterError::Api`] if the API rejects the object.
    pub async fn apply<K: ApiObject>(&self, object: &K) -> Result<K, ClusterError> {
        let intent = Intent::of(&self.inner.kinds(), to_object(object)?)?;
        Ok(from_object(&self.inner.apply(intent).await?)?)
    }

    /// Applies the documents of a YAML manifest in order, and returns the resulting objects. A CustomResourceDefinition
    /// may precede the objects of its kind.
    ///
    /// # Errors
    /// Syntax errors, unknown kinds and unknown fields are reported before anything is applied. Any other rejection
    /// stops at the offending document and returns [`ClusterError::Manifest`] with its number and line.
    pub async fn apply_yaml(&self, text: &str) -> Result<Vec<Object>, ClusterError> {
        let mut applied = Vec::new();
        for (document, line, intent) in apply::manifest(&self.inner.kinds(), text)? {
            applied.push(self.inner.apply(intent).await.map_err(|error| match error {
                ClusterError::Api(status) => ClusterError::Manifest { document, line, why: status.to_string() },
                other => other,
            })?);
        }
        Ok(applied)
    }

    /// Returns one object. The read reflects every write acknowledged before the call.
    pub async fn get<'a, K: ApiObject>(
        &self,
        namespace: impl Into<Option<&'a str>>,
        name: &str,
    ) -> Result<K, ClusterError> {
        let namespace = namespace.into().unwrap_or(DEFAULT_NAMESPACE).to_owned();
        let name = name.to_owned();
        let got = self.inner.call(move |registry| {
            let (namespace, name) = (namespace.clone(), name.clone());
            async move { registry.api::<K>().get(Some(&namespace), &name).await }
        });
        got.await
    }

    /// Lists the objects of a kind in one namespace, or in all namespaces if `namespace` is `None`.
    pub async fn list<'a, K: ApiObject>(&self, namespace: impl Into<Option<&'a str>>) -> Result<Vec<K>, ClusterError> {
        self.select(namespace, "").await
    }

    /// Lists the objects of a kind that match a label selector such as `app=web,tier!=test`.
    pub async fn select<'a, K: ApiObject>(
        &self,
        namespace: impl Into<Option<&'a str>>,
        selector: &str,
    ) -> Result<Vec<K>, ClusterError> {
        let namespace = namespace.into().map(str::to_owned);
        let options = ListOptions { label: LabelSelector::parse(selector)?, ..ListOptions::default() };
        let listed = self.inner.call(move |registry| {
            let (namespace, options) = (namespace.clone(), options.clone());
            async move { registry.api::<K>().list(namespace.as_deref(), &options).await }
        });
        listed.await
    }

    /// Deletes an object and its dependents. Pods terminate gracefully; use [`Cluster::wait_gone`] to wait for that.
    pub async fn delete<'a, K: ApiObject>(
        &self,
        namespace: impl Into<Option<&'a str>>,
        name: &str,
    ) -> Result<(), ClusterError> {
        let namespace = namespace.into().unwrap_or(DEFAULT_NAMESPACE).to_owned();
        let name = name.to_owned();
        let (unsure, deleted) = self
            .inner
            .attempt(move |registry| {
                let (namespace, name) = (namespace.clone(), name.clone());
                async move { registry.api::<K>().delete(Some(&namespace), &name, &DeleteOptions::default()).await }
            })
            .await;
        match deleted {
            // An earlier attempt probably deleted it, on a server that died before responding.
            Err(ClusterError::Api(status)) if unsure && status.http_code() == 404 => Ok(()),
            Err(error) => Err(error),
            Ok(_) => Ok(()),
        }
    }

    /// Watches the objects of a kind in one namespace, or in all namespaces if `namespace` is `None`.
    ///
    /// The stream yields the existing objects first, then every change. It survives the loss of a server, and ends when
    /// the cluster is shut down.
    pub async fn watch<'a, K: ApiObject>(
        &self,
        namespace: impl Into<Option<&'a str>>,
    ) -> Result<Watch<K>, ClusterError> {
        self.watch_with(namespace.into(), WatchOptions::default()).await
    }

    /// Like [`Cluster::watch`], but only for objects that match a label selector.
    pub async fn watch_selected<'a, K: ApiObject>(
        &self,
        namespace: impl Into<Option<&'a str>>,
        selector: &str,
    ) -> Result<Watch<K>, ClusterError> {
        let options = WatchOptions { label: LabelSelector::parse(selector)?, ..WatchOptions::default() };
        self.watch_with(namespace.into(), options).await
    }

    async fn watch_with<K: ApiObject>(
        &self,
        namespace: Option<&str>,
        options: WatchOptions,
    ) -> Result<Watch<K>, ClusterError> {
        let kind = self.kind::<K>()?;
        watch::watch(self.inner.clone(), kind, namespace.map(str::to_owned), options).await
    }

    async fn watch_one<K: ApiObject>(&self, namespace: &str, name: &str) -> Result<Watch<K>, ClusterError> {
        let field = FieldSelector::parse(&*self.kind::<K>()?, &format!("metadata.name={name}"))?;
        self.watch_with(Some(namespace), WatchOptions { field, ..WatchOptions::default() }).await
    }

    fn kind<K: ApiObject>(&self) -> Result<Arc<Kind>, ClusterError> {
        let kinds = self.inner.kinds();
        let kind = kinds.by_kind(K::GROUP, K::VERSION, K::KIND);
        Ok(kind.cloned().ok_or_else(Status::unknown_resource)?)
    }

    /// Waits until the object exists and `wanted` returns true for it, and returns the object.
    ///
    /// # Errors
    /// Returns [`ClusterError::TimedOut`], with the object's last state, after `timeout`.
    pub async fn wait_for<'a, K: ApiObject>(
        &self,
        namespace: impl Into<Option<&'a str>>,
        name: &str,
        mut wanted: impl FnMut(&K) -> bool,
        timeout: Duration,
    ) -> Result<K, ClusterError> {
        let namespace = namespace.into().unwrap_or(DEFAULT_NAMESPACE);
        let mut last = None;
        let waiting = async {
            let mut events = self.watch_one::<K>(namespace, name).await?;
            while let Some(event) = events.try_next().await? {
                last = event.into_existing();
                if let Some(object) = last.take_if(|object| wanted(object)) {
                    return Ok(object);
                }
            }
            Err(ClusterError::ShutDown)
        };
        match tokio::time::timeout(timeout, waiting).await {
            Ok(outcome) => outcome,
            Err(_) => Err(timed_out::<K>(namespace, name, timeout, last.as_ref())),
        }
    }

    /// Waits until the object no longer exists.
    ///
    /// # Errors
    /// Returns [`ClusterError::TimedOut`] after `timeout`.
    pub async fn wait_gone<'a, K: ApiObject>(
        &self,
        namespace: impl Into<Option<&'a str>>,
        name: &str,
        timeout: Duration,
    ) -> Result<(), ClusterError> {
        let namespace = namespace.into().unwrap_or(DEFAULT_NAMESPACE);
        let mut last = None;
        let waiting = async {
            let mut events = self.watch_one::<K>(namespace, name).await?;
            // The watch starts before this read, so it cannot miss a deletion that follows the read.
            match self.get::<K>(namespace, name).await {
                Err(ClusterError::Api(status)) if status.http_code() == 404 => return Ok(()),
                other => last = Some(other?),
            }
            while let Some(event) = events.try_next().await? {
                last = event.into_existing();
                if last.is_none() {
                    return Ok(());
                }
            }
            Err(ClusterError::ShutDown)
        };
        match tokio::time::timeout(timeout, waiting).await {
            Ok(outcome) => outcome,
            Err(_) => Err(timed_out::<K>(namespace, name, timeout, last.as_ref())),
        }
    }
}

fn timed_out<K: ApiObject>(namespace: &str, name: &str, after: Duration, last: Option<&K>) -> ClusterError {
    let last = match last.and_then(|object| serde_json::to_value(object).ok()) {
        None => "it does not exist".to_owned(),
        Some(object) => {
            let state = object.get("status").filter(|status| !status.is_null());
            let text = state.map_or_else(|| object.to_string(), |status| format!("its status is {status}"));
            match text.char_indices().nth(STATE_CHARS_MAX) {
                Some((end, _)) => format!("{}...", &text[..end]),
                None => text,
            }
        }
    };
    ClusterError::TimedOut { what: format!("{} {namespace}/{name}", K::KIND), after, last }
}
