//! Reads what a forecast needs, with the caller's permissions. It sends only GET requests, and reads no Secret.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use futures::FutureExt;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Service,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use phalanx_api::Object;
use phalanx_api::failover::{SETTINGS_NAME, SETTINGS_NAMESPACE};
use phalanx_image::loaded::Listing;
use phalanx_local::status::ClusterStatus;
use phalanx_scheduler::profiles::{CONFIG, CONFIG_NAMESPACE};
use phalanx_why::text::query;
use phalanx_why::{Api, STATUS_PATH};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

const CORE: &str = "/api/v1";
const APPS: &str = "/apis/apps/v1";
const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const IMAGES_PATH: &str = "/phalanx/v1/images";
const PAGE_OBJECTS: &str = "1000";

/// The state of a cluster at one moment.
pub struct Facts {
    pub(crate) now: Timestamp,
    /// The same moment, from which the timers of a failure count.
    pub(crate) instant: Instant,
    pub(crate) not_seen: Vec<String>,

    pub(crate) status: ClusterStatus,
    pub(crate) images: Listing,
    /// The ConfigMap with the failover settings, or null.
    pub(crate) settings: Object,
    /// The ConfigMap with the scheduler's profiles, or null.
    pub(crate) profiles: Object,
    pub(crate) webhooks: Vec<Arc<Object>>,
    pub(crate) has_ingress: bool,

    pub(crate) nodes: Vec<Arc<Node>>,
    pub(crate) namespaces: Vec<Arc<Namespace>>,
    pub(crate) volumes: Vec<Arc<PersistentVolume>>,
    pub(crate) claims: Vec<Arc<PersistentVolumeClaim>>,
    pub(crate) pods: Vec<Arc<Pod>>,
    pub(crate) services: Vec<Arc<Service>>,
    pub(crate) slices: Vec<Arc<EndpointSlice>>,
    /// Empty if they may not be read, which affects only the global services of Compose.
    pub(crate) daemon_sets: Vec<Arc<DaemonSet>>,
    pub(crate) deployments: Vec<Arc<Deployment>>,
    pub(crate) replica_sets: Vec<Arc<ReplicaSet>>,
    pub(crate) replication_controllers: Vec<Arc<ReplicationController>>,
    pub(crate) stateful_sets: Vec<Arc<StatefulSet>>,
    pub(crate) autoscalers: Vec<Arc<HorizontalPodAutoscaler>>,
    pub(crate) budgets: Vec<Arc<PodDisruptionBudget>>,
}

impl Facts {
    /// Whether a namespace is known not to exist.
    pub fn lacks_namespace(&self, name: &str) -> bool {
        !self.namespaces.is_empty() && self.namespaces.iter().all(|one| one.metadata.name.as_deref() != Some(name))
    }
}

/// Why the facts could not be read. A missing permission is not an error.
#[derive(Debug, thiserror::Error)]
pub enum GatherError<E> {
    #[error("{0}")]
    Request(E),
    #[error("cannot parse the response from {path}: {cause}")]
    Response { path: String, cause: serde_json::Error },
}

/// Reads the facts. Of a kind that the caller may not list everywhere, it reads the objects in `namespace`.
pub async fn gather<A: Api>(api: &A, namespace: &str) -> Result<Facts, GatherError<A::Error>> {
    let reader = Reader { api, not_seen: Mutex::default() };
    let own = Some(namespace);

    // The status waits for silent nodes, and the pods are most of the data.
    let (status, pods) = futures::try_join!(reader.status().boxed(), reader.list(CORE, "pods", own).boxed())?;

    let mut webhooks = reader.list(ADMISSION, "mutatingwebhookconfigurations", None).await?;
    webhooks.extend(reader.list(ADMISSION, "validatingwebhookconfigurations", None).await?);

    Ok(Facts {
        status,
        pods,
        webhooks,
        images: reader.find(IMAGES_PATH, IMAGES_PATH).await?,
        settings: reader.config_map(SETTINGS_NAMESPACE, SETTINGS_NAME).await?,
        profiles: reader.config_map(CONFIG_NAMESPACE, CONFIG).await?,
        has_ingress: !reader.list::<IgnoredAny>("/apis/networking.k8s.io/v1", "ingresses", own).await?.is_empty(),
        nodes: reader.list(CORE, "nodes", None).await?,
        namespaces: reader.list(CORE, "namespaces", None).await?,
        volumes: reader.list(CORE, "persistentvolumes", None).await?,
        claims: reader.list(CORE, "persistentvolumeclaims", own).await?,
        services: reader.list(CORE, "services", own).await?,
        slices: reader.list("/apis/discovery.k8s.io/v1", "endpointslices", own).await?,
        daemon_sets: reader.pages(&format!("{APPS}/daemonsets")).await?.unwrap_or_default(),
        deployments: reader.list(APPS, "deployments", own).await?,
        replica_sets: reader.list(APPS, "replicasets", own).await?,
        replication_controllers: reader.list(CORE, "replicationcontrollers", own).await?,
        stateful_sets: reader.list(APPS, "statefulsets", own).await?,
        autoscalers: reader.list("/apis/autoscaling/v2", "horizontalpodautoscalers", own).await?,
        budgets: reader.list("/apis/policy/v1", "poddisruptionbudgets", own).await?,
        not_seen: reader.not_seen.into_inner().unwrap_or_else(PoisonError::into_inner).into_iter().collect(),
        now: Timestamp::now(),
        instant: Instant::now(),
    })
}

struct Reader<'a, A> {
    api: &'a A,
    not_seen: Mutex<BTreeSet<String>>,
}

#[derive(Deserialize)]
struct Page<T> {
    metadata: ListMeta,
    items: Vec<T>,
}

impl<A: Api> Reader<'_, A> {
    async fn status(&self) -> Result<ClusterStatus, GatherError<A::Error>> {
        let status = match self.find(STATUS_PATH, STATUS_PATH).await? {
            Object::Null => ClusterStatus::default(),
            json => ClusterStatus::read(&json)
                .map_err(|cause| GatherError::Response { path: STATUS_PATH.to_owned(), cause })?,
        };

        if status.servers.is_none() {
            self.miss(STATUS_PATH);
        }
        Ok(status)
    }

    async fn config_map(&self, namespace: &str, name: &str) -> Result<Object, GatherError<A::Error>> {
        let path = format!("{CORE}/namespaces/{namespace}/configmaps/{name}");
        self.find(&path, &format!("configmap {namespace}/{name}")).await
    }

    /// Returns the default for what does not exist or may not be read.
    async fn find<T: DeserializeOwned + Default>(&self, path: &str, what: &str) -> Result<T, GatherError<A::Error>> {
        match self.get(path).await {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => self.miss(what),
            Err(GatherError::Request(error)) if A::code(&error) == Some(404) => {}
            Err(error) => return Err(error),
        }
        Ok(T::default())
    }

    async fn list<T: DeserializeOwned>(
        &self,
        root: &str,
        resource: &str,
        namespace: Option<&str>,
    ) -> Result<Vec<Arc<T>>, GatherError<A::Error>> {
        if let Some(all) = self.pages(&format!("{root}/{resource}")).await? {
            return Ok(all);
        }

        if let Some(namespace) = namespace
            && let Some(own) = self.pages(&format!("{root}/namespaces/{namespace}/{resource}")).await?
        {
            self.miss(&format!("namespaces other than {namespace}"));
            return Ok(own);
        }

        self.miss(resource);
        Ok(Vec::new())
    }

    async fn pages<T: DeserializeOwned>(&self, path: &str) -> Result<Option<Vec<Arc<T>>>, GatherError<A::Error>> {
        let mut all = Vec::new();
        let mut next = String::new();

        loop {
            let path = format!("{path}{}", query(&[("limit", PAGE_OBJECTS), ("continue", &next)]));
            let Some(page) = self.get::<Page<T>>(&path).await? else { return Ok(None) };

            all.extend(page.items.into_iter().map(Arc::new));
            next = page.metadata.continue_.unwrap_or_default();
            if next.is_empty() {
                return Ok(Some(all));
            }
        }
    }

    /// Returns `None` if the request is forbidden.
    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, GatherError<A::Error>> {
        match self.api.text(path).await {
            Ok(text) => phalanx_api::typed(text.as_bytes())
                .map(Some)
                .map_err(|cause| GatherError::Response { path: path.to_owned(), cause }),
            Err(error) if A::code(&error) == Some(403) => Ok(None),
            Err(error) => Err(GatherError::Request(error)),
        }
    }

    fn miss(&self, what: &str) {
        self.not_seen.lock().unwrap_or_else(PoisonError::into_inner).insert(what.to_owned());
    }
}
