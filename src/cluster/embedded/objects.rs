//! What a program does with the objects of its cluster, as types of `k8s_openapi`: applies, reads, follows and deletes them, and waits for them.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;

use super::apply::{self, DEFAULT_NAMESPACE, Intent};
use super::{Cluster, ClusterError, Watch, watch};
use phalanx_api::{FieldSelector, Kind, LabelSelector, Object, Status};
use phalanx_objects::{ApiObject, DeleteOptions, ListOptions, WatchOptions, from_object, to_object};

/// Most characters of an object's state in an error.
const STATE_CHARS_MAX: usize = 400;

impl Cluster {
    /// Makes an object, or changes it to what is declared; fields that are not mentioned, and were not mentioned the last
    /// time, are left to others. Answers with the object as it is then.
    ///
    /// # Errors
    /// [`ClusterError::Api`] in Kubernetes' words for an object that breaks a rule.
    pub async fn apply<K: ApiObject>(&self, object: &K) -> Result<K, ClusterError> {
        let intent = Intent::of(&self.inner.kinds(), to_object(object)?)?;
        Ok(from_object(&self.inner.apply(intent).await?)?)
    }

    /// Applies a manifest of any number of documents, in order. Answers with the objects. A CustomResourceDefinition may stand
    /// before the objects of its kind.
    ///
    /// # Errors
    /// A document that cannot be read, has an unknown kind or an unknown field is told before anything is applied; one that
    /// breaks another rule when its turn comes, with its number and line, and those behind it are not applied.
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

    /// One object; sees every write that was acknowledged before.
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

    /// All objects of a type, in one namespace or in all.
    pub async fn list<'a, K: ApiObject>(&self, namespace: impl Into<Option<&'a str>>) -> Result<Vec<K>, ClusterError> {
        self.select(namespace, "").await
    }

    /// The objects of a type whose labels match a selector such as `app=web,tier!=test`.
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

    /// Deletes an object, with everything that it owns. A pod gets its grace period to end in; see
    /// [`Cluster::wait_gone`].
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
            // By this very call, at a server that died before it could say so.
            Err(ClusterError::Api(status)) if unsure && status.http_code() == 404 => Ok(()),
            Err(error) => Err(error),
            Ok(_) => Ok(()),
        }
    }

    /// Follows the objects of a type, in one namespace or in all: first those that are there, then every change. The stream
    /// goes on when the server that it came from is killed, and ends when the cluster is shut down.
    pub async fn watch<'a, K: ApiObject>(
        &self,
        namespace: impl Into<Option<&'a str>>,
    ) -> Result<Watch<K>, ClusterError> {
        self.watch_with(namespace.into(), WatchOptions::default()).await
    }

    /// As [`Cluster::watch`], for the objects whose labels match a selector.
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

    /// Waits until an object exists and is as `wanted` says; answers with it.
    ///
    /// # Errors
    /// [`ClusterError::TimedOut`], which says how the object stood at the end.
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

    /// Waits until an object does not exist.
    ///
    /// # Errors
    /// [`ClusterError::TimedOut`].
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
            // The watch begins before this question, so that it hears of an end that comes after the answer.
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
