//! Lean pods: the form in which servers cache all pods of a cluster, in about half the memory of a decoded pod.
//!
//! A lean pod lacks two parts that neither the scheduler nor any controller reads:
//!
//! - *`managedFields`*, which are larger than the rest of the pod. Writing the pod back cannot lose them, because an
//!   update by a component keeps the stored ones.
//! - *The standard token volume*, which differs between pods only in its name. The mounts still have that name, so
//!   [`whole_pod`] restores it for agents. A status write ignores the spec, and validation rejects any other write of a
//!   spec without it. Only pods whose controller never writes their spec lose it.
//!
//! Pure.

use std::sync::{Arc, LazyLock};

use k8s_openapi::api::core::v1::{Pod, PodSpec, Volume};

use super::admission::service_account::{TOKEN_VOLUME, token_volume};

/// The controllers that change their pods only with patches.
const PATCHING_OWNERS: [&str; 3] = ["ReplicaSet", "DaemonSet", "Job"];

/// The token volume without a name.
static STANDARD: LazyLock<Volume> =
    LazyLock::new(|| phalanx_api::typed_of(&token_volume("")).expect("invariant: a constant volume"));

/// Returns the lean form of a pod for a cache. It is a copy, whose lists have no spare capacity.
pub fn lean_pod(pod: Pod) -> Arc<Pod> {
    Arc::new(Pod::clone(&lean(pod)))
}

/// Returns the lean form of a pod.
pub(super) fn lean(mut pod: Pod) -> Pod {
    pod.metadata.managed_fields = None;

    let mut owners = pod.metadata.owner_references.iter().flatten();
    let is_patched = owners.any(|owner| owner.controller == Some(true) && PATCHING_OWNERS.contains(&&*owner.kind));
    if let Some(spec) = pod.spec.as_mut().filter(|_| is_patched) {
        omit_token_volume(spec);
    }
    pod
}

/// Removes the last volume if [`whole_pod`] would restore exactly that one.
fn omit_token_volume(spec: &mut PodSpec) {
    let Some(last) = spec.volumes.as_mut().and_then(Vec::pop) else { return };
    if omitted_volume(spec).as_ref() != Some(&last) {
        spec.volumes.get_or_insert_default().push(last);
    }
}

/// The token volume that a container mounts, if the spec lacks it. A valid pod has all volumes that it mounts.
fn omitted_volume(spec: &PodSpec) -> Option<Volume> {
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let mut mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    let is_missing = |name: &str| spec.volumes.iter().flatten().all(|volume| volume.name != name);
    let mount = mounts.find(|mount| mount.name.starts_with(TOKEN_VOLUME) && is_missing(&mount.name))?;
    Some(Volume { name: mount.name.clone(), ..STANDARD.clone() })
}

/// Returns a pod with the spec that is stored, whether it is lean or not.
pub fn whole_pod(pod: &Arc<Pod>) -> Arc<Pod> {
    let Some(volume) = pod.spec.as_ref().and_then(omitted_volume) else { return Arc::clone(pod) };
    let mut whole = Pod::clone(pod);
    let volumes = whole.spec.get_or_insert_default().volumes.get_or_insert_default();
    volumes.reserve_exact(1);
    volumes.push(volume);
    Arc::new(whole)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tokio::runtime::Handle;

    use super::*;
    use crate::tests::Cluster;
    use crate::{Hub, Informer, InformerOptions, ReadAhead, Registry, WriteOptions};

    /// Creates a pod as a user, so that it has `managedFields`.
    async fn create(registry: &Registry, name: &str, owner_kind: &str, volumes: Value) -> Pod {
        let owner = json!({"apiVersion": "apps/v1", "kind": owner_kind, "name": "o", "uid": "o", "controller": true});
        let spec = json!({"containers": [{"name": "c", "image": "web"}], "volumes": volumes});
        let pod = json!({"metadata": {"name": name, "ownerReferences": [owner]}, "spec": spec});
        let options = WriteOptions { by_user: true, field_manager: Some("user".to_owned()), ..WriteOptions::default() };
        registry.api().create(Some("default"), &serde_json::from_value(pod).unwrap(), &options).await.unwrap()
    }

    async fn cached(registry: &Registry, name: &str) -> Arc<Pod> {
        let hub = Hub::lean_pods(registry, &Handle::current());
        hub.informer().synced().await;
        hub.informer().get(&format!("default/{name}")).unwrap()
    }

    fn volumes(pod: &Pod) -> &Vec<Volume> {
        pod.spec.as_ref().unwrap().volumes.as_ref().unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn only_a_standard_token_volume_is_omitted_and_it_is_restored_exactly() {
        let cluster = Cluster::start().await;
        let scratch = json!({"name": "scratch", "emptyDir": {}});
        let mut longer = token_volume("kube-api-access-own");
        longer["projected"]["sources"][0]["serviceAccountToken"]["expirationSeconds"] = 7_200.into();

        for (name, owner_kind, given, kept) in [
            ("plain", "ReplicaSet", json!(null), 0),
            ("two", "DaemonSet", json!([scratch]), 1),
            ("updated", "StatefulSet", json!(null), 1),
            ("custom", "ReplicaSet", json!([longer]), 1),
            ("first", "ReplicaSet", json!([token_volume("kube-api-access-own"), scratch]), 2),
        ] {
            let mut stored = create(&cluster.registry, name, owner_kind, given).await;
            let pod = cached(&cluster.registry, name).await;
            assert_eq!((volumes(&pod).len(), volumes(&pod).capacity()), (kept, kept), "{name}");

            assert!(stored.metadata.managed_fields.take().is_some());
            assert_eq!(*whole_pod(&pod), stored);
            assert_eq!(*whole_pod(&Arc::new(stored.clone())), stored);
        }
        cluster.end().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn writing_a_lean_pod_back_loses_nothing() {
        let cluster = Cluster::start().await;
        let pods = cluster.registry.api::<Pod>();
        let options = WriteOptions::default();

        let stored = create(&cluster.registry, "replica", "ReplicaSet", json!(null)).await;
        let mut pod = Pod::clone(&*cached(&cluster.registry, "replica").await);
        assert_eq!(pods.update(&pod, &options).await.unwrap_err().http_code(), 422);
        pod.status.get_or_insert_default().message = Some("changed".to_owned());
        let written = pods.update_status(&pod, &options).await.unwrap();
        assert_eq!(written.status, pod.status);
        assert_eq!((written.spec, written.metadata.managed_fields), (stored.spec, stored.metadata.managed_fields));

        let stored = create(&cluster.registry, "stateful", "StatefulSet", json!(null)).await;
        let mut pod = Pod::clone(&*cached(&cluster.registry, "stateful").await);
        pod.metadata.labels = Some([("changed".to_owned(), "yes".to_owned())].into());
        let written = pods.update(&pod, &options).await.unwrap();
        assert_eq!(written.spec, stored.spec);
        assert!(written.metadata.managed_fields.unwrap().contains(&stored.metadata.managed_fields.unwrap()[0]));
        cluster.end().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn other_informers_get_whole_pods_without_spare_capacity() {
        let cluster = Cluster::start().await;
        let stored = create(&cluster.registry, "replica", "ReplicaSet", json!(null)).await;
        let ahead = ReadAhead::default().and_lean_pods();
        ahead.read(&cluster.registry).await;
        let registry = cluster.registry.clone().with_read_ahead(ahead.clone());

        let (informer, _events) = Informer::<Pod>::start(&registry, InformerOptions::default());
        informer.synced().await;
        let pod = informer.get("default/replica").unwrap();
        assert_eq!(*pod, stored);
        assert_eq!(pod.metadata.owner_references.as_ref().map(Vec::capacity), Some(1));

        assert_eq!(ahead.len(), 1);
        cached(&registry, "replica").await;
        assert!(ahead.is_empty(), "the hub of lean pods takes them over");
        cluster.end().await;
    }
}
