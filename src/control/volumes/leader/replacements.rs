//! Checks, before a move or a restore evicts pods, that their replacements would be admitted and could start.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Secret};
use phalanx_api::replication::Record;
use phalanx_api::volume_data::Controller;
use phalanx_api::{Object, Status, meta};
use phalanx_objects::{from_object, to_object};
use phalanx_pods::node_name;
use phalanx_pods::volumes::claims_of;
use serde_json::{Value, json};

use super::error::Failure;
use super::records::{Subject, name, namespace};
use super::{VolumeData, placement};
use crate::jobs::Job;

/// The controllers whose pods are their template. Others add to it, so their pod stands for its own replacement.
const TEMPLATED: [&str; 3] = ["ReplicaSet", "ReplicationController", "StatefulSet"];

impl VolumeData {
    /// Fails unless the claim's pods would return once the volumes with the names `moving` are on `target`.
    pub(super) async fn check_replacements(
        &self,
        claim: &PersistentVolumeClaim,
        moving: Vec<String>,
        target: &str,
    ) -> Result<(), Failure> {
        let mut pods = self.pods_of(claim);
        for pod in pods.iter_mut().filter(|pod| node_name(pod).is_some() && pod.metadata.deletion_timestamp.is_none()) {
            let refused = |reason| Failure::WouldNotReturn { pod: name(&**pod).to_owned(), reason };
            *pod = Arc::new(self.replacement(pod, target).await?.map_err(refused)?);
        }

        self.check_placement(claim, pods, moving, target, placement::check).await
    }

    /// Fails unless the pods of a claim that has lost its data could be scheduled once `volume` is on `target`. They
    /// are down already, so a missing Secret or image is no reason to withhold the data.
    pub(super) async fn check_arrival(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &str,
        target: &str,
    ) -> Result<(), Failure> {
        self.watches.pods.informer().synced().await;
        let mut pods = self.pods_of(claim);
        // Until its controller has replaced it, a pod of a removed node stands for its successor.
        if pods.iter().all(|pod| node_name(pod).is_some_and(|node| !self.nodes.exists(node))) {
            for pod in &mut pods {
                Arc::make_mut(pod).metadata.deletion_timestamp = None;
            }
        }

        // The other lost claims of these pods may be restored later.
        let others =
            pods.iter().flat_map(|pod| claims_of(pod)).filter_map(|other| self.volume_of(namespace(claim), &other));
        let lost = others.filter(|other| other.place().is_ok_and(|place| !self.nodes.exists(&place.node)));
        // A replicated one can only go to its standby.
        let lost = lost.filter(|other| Record::of(&other.volume).is_none_or(|record| record.standby.node == target));
        let moving: Vec<String> = lost.map(|other| other.name().to_owned()).chain([volume.to_owned()]).collect();

        match self.check_placement(claim, pods, moving, target, placement::check_arrival).await {
            Err(why @ Failure::DoesNotFit { .. }) => Err(Failure::RestoreWouldStrand(Box::new(why))),
            checked => checked,
        }
    }

    async fn check_placement(
        &self,
        claim: &PersistentVolumeClaim,
        pods: Vec<Arc<Pod>>,
        mut moving: Vec<String>,
        target: &str,
        check: placement::Check,
    ) -> Result<(), Failure> {
        // The replacement of a pod gets new ephemeral volumes, wherever it runs.
        let others =
            pods.iter().flat_map(|pod| claims_of(pod)).filter_map(|other| self.volume_of(namespace(claim), &other));
        moving.extend(others.filter(Subject::is_ephemeral).map(|other| other.name().to_owned()));

        let watches = &self.watches;
        let objects = placement::Objects {
            namespaces: watches.namespaces.informer().objects(),
            nodes: watches.nodes.informer().objects(),
            pods: watches.pods.informer().objects(),
            budgets: watches.budgets.informer().objects(),
            claims: watches.claims.informer().some(|other| namespace(other) == namespace(claim)),
            volumes: watches.volumes.informer().some(|volume| {
                let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.namespace.as_deref());
                owner == Some(namespace(claim))
            }),
        };
        let target = target.to_owned();
        let checked = phalanx_sys::spawn_blocking(move || check(&objects, &pods, &moving, &target));
        checked.await.map_err(Status::internal)?
    }

    /// Returns the pod with the spec of its replacement, or why that could not start on `target`.
    async fn replacement(&self, pod: &Pod, target: &str) -> Result<Result<Pod, String>, Failure> {
        let old = to_object(pod)?;
        let controller = match Controller::of(&pod.metadata).filter(|of| TEMPLATED.contains(&of.kind.as_str())) {
            Some(controller) => self.controller(namespace(pod), &controller).await?,
            None => None,
        };

        let pods = self.evictions.api::<Pod>();
        let new = match self.evictions.try_replacement(pods.kind()?, &old, successor(&old, controller.as_ref())).await {
            Ok(new) => new,
            Err(status) => return Ok(Err(status.message)),
        };
        if let Some(reason) = tie(&new["spec"], node_name(pod).unwrap_or_default(), target) {
            return Ok(Err(reason));
        }
        if let Some(reason) = self.missing_source(namespace(pod), &new["spec"]).await? {
            return Ok(Err(reason));
        }

        let containers = ["initContainers", "containers"].map(|list| new["spec"][list].as_array());
        let images = containers.into_iter().flatten().flatten().filter_map(|of| of["image"].as_str());
        match self.nodes.ask(target, &Job::CheckImages(images.map(str::to_owned).collect())).await {
            Err(failure @ Failure::OnNode { .. }) => return Ok(Err(failure.to_string())),
            answer => answer?,
        };

        let mut spec = from_object::<Pod>(&new)?.spec.unwrap_or_default();
        spec.node_name = node_name(pod).map(str::to_owned);
        Ok(Ok(Pod { spec: Some(spec), ..pod.clone() }))
    }

    /// Names a Secret or ConfigMap that a pod needs, and that has been deleted since the old pod started.
    async fn missing_source(&self, namespace: &str, spec: &Value) -> Result<Option<String>, Status> {
        let mut needed = BTreeSet::new();
        collect_sources(spec, &mut needed);

        let registry = self.writer.registry();
        for (kind, name) in needed {
            let exists = match kind {
                "Secret" => Status::found(registry.api::<Secret>().get(Some(namespace), name).await)?.is_some(),
                _ => Status::found(registry.api::<ConfigMap>().get(Some(namespace), name).await)?.is_some(),
            };
            if !exists {
                return Ok(Some(format!("there is no {kind} {name}")));
            }
        }
        Ok(None)
    }
}

/// The pod that a controller would create in place of `old`.
fn successor(old: &Object, controller: Option<&Object>) -> Object {
    let mut new = controller.map_or(old, |controller| &controller["spec"]["template"]).clone();
    let own = new["metadata"].take();
    new["metadata"] = json!({
        "name": meta::name(old),
        "namespace": meta::namespace(old),
        "labels": own["labels"],
        "annotations": own["annotations"],
        "ownerReferences": old["metadata"]["ownerReferences"],
    });
    if let Some(metadata) = new["metadata"].as_object_mut() {
        metadata.retain(|_, value| !value.is_null());
    }

    let mut spec = new["spec"].as_object().cloned().unwrap_or_default();
    let Some(controller) = controller else {
        spec.retain(|field, _| !matches!(field.as_str(), "nodeName" | "ephemeralContainers"));
        return json!({"apiVersion": "v1", "kind": "Pod", "metadata": new["metadata"], "spec": spec});
    };

    // A StatefulSet adds a volume for each of its claim templates.
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let templates = list(&controller["spec"]["volumeClaimTemplates"]);
    let is_templated = |volume: &Value| templates.iter().any(|template| volume["name"] == meta::name(template));
    let mut volumes: Vec<Value> = list(&old["spec"]["volumes"]).into_iter().filter(is_templated).collect();
    volumes.extend(list(&new["spec"]["volumes"]).into_iter().filter(|volume| !is_templated(volume)));
    spec.insert("volumes".to_owned(), volumes.into());

    json!({"apiVersion": "v1", "kind": "Pod", "metadata": new["metadata"], "spec": spec})
}

/// What keeps a pod with this spec from leaving `source` for `target`, although the scheduler would not object.
fn tie(spec: &Value, source: &str, target: &str) -> Option<String> {
    if let Some(node) = spec["nodeName"].as_str().filter(|node| !node.is_empty() && *node != target) {
        return Some(format!("its template has `nodeName: {node}`"));
    }

    let containers = ["initContainers", "containers"].map(|list| spec[list].as_array());
    let mounts = containers.into_iter().flatten().flatten().filter_map(|of| of["volumeMounts"].as_array()).flatten();
    let written: Vec<&Value> = mounts.filter(|mount| mount["readOnly"] != true).map(|mount| &mount["name"]).collect();

    // These hold no data.
    let is_special = |of: &Value| matches!(of["type"].as_str(), Some("Socket" | "CharDevice" | "BlockDevice"));
    let mut volumes = spec["volumes"].as_array().into_iter().flatten().filter(|_| source != target);
    volumes.find_map(|volume| {
        let path = volume["hostPath"]["path"].as_str()?;
        (written.contains(&&volume["name"]) && !is_special(&volume["hostPath"])).then(|| {
            format!(
                "it would leave its writable hostPath {path} behind. Make that mount read-only, or scale the workload \
                 to zero, copy that path, and move the claim then"
            )
        })
    })
}

fn collect_sources<'a>(spec: &'a Value, needed: &mut BTreeSet<(&'static str, &'a str)>) {
    for (field, value) in spec.as_object().into_iter().flatten() {
        let kind = match field.as_str() {
            "secret" | "secretRef" | "secretKeyRef" => "Secret",
            "configMap" | "configMapRef" | "configMapKeyRef" => "ConfigMap",
            _ => {
                let parts = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
                parts.iter().for_each(|part| collect_sources(part, needed));
                continue;
            }
        };

        let name = value["secretName"].as_str().or(value["name"].as_str());
        needed.extend(name.filter(|_| value["optional"] != true).map(|name| (kind, name)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_successor_has_the_current_template_and_the_claims_of_the_old_pod() {
        let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data-db-0"}});
        let old = json!({"metadata": {"name": "db-0"}, "spec": {"nodeName": "a", "volumes": [claim, {"name": "old"}]}});
        let template = json!({"spec": {"volumes": [{"name": "new"}]}});
        let set = json!({"spec": {"template": template, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]}});

        assert_eq!(successor(&old, Some(&set))["spec"], json!({"volumes": [claim, {"name": "new"}]}));
        assert_eq!(successor(&old, None)["spec"], json!({"volumes": old["spec"]["volumes"]}));
    }

    #[test]
    fn a_node_name_and_a_writable_host_path_tie_a_pod_to_its_node() {
        assert!(tie(&json!({"nodeName": "a"}), "a", "b").is_some_and(|reason| reason.contains("nodeName: a")));
        assert_eq!(tie(&json!({"nodeName": "a"}), "a", "a"), None);

        let with_path = |read_only: bool| {
            let container = json!({"volumeMounts": [{"name": "uploads", "readOnly": read_only}]});
            json!({"containers": [container], "volumes": [{"name": "uploads", "hostPath": {"path": "/srv"}}]})
        };
        assert!(tie(&with_path(false), "a", "b").is_some_and(|reason| reason.contains("/srv")));
        assert_eq!(tie(&with_path(false), "a", "a").or(tie(&with_path(true), "a", "b")), None);
    }

    #[test]
    fn only_required_sources_are_needed() {
        let env = json!([{"valueFrom": {"secretKeyRef": {"name": "password"}}}]);
        let volumes = json!([{"secret": {"secretName": "tls", "optional": true}}, {"configMap": {"name": "settings"}}]);
        let spec = json!({"containers": [{"env": env}], "volumes": volumes});

        let mut needed = BTreeSet::new();
        collect_sources(&spec, &mut needed);
        assert_eq!(Vec::from_iter(needed), [("ConfigMap", "settings"), ("Secret", "password")]);
    }
}
