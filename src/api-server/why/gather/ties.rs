//! Finds what ties the pods on silent nodes to them. A pod is left out if an object that decides it cannot be read.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, PodSpec};
use phalanx_api::{meta, typed_of};
use phalanx_pods::class::{Class, Reason};
use phalanx_pods::ties::{Surroundings, Tie, tie};
use phalanx_sys::percent;
use serde_json::Value;

use super::classes::on_silent_nodes;
use super::{Api, Seen, within};
use crate::facts::Facts;
use crate::pod;
use crate::text::{self, list_at, str_at};

impl<A: Api> Seen<'_, A> {
    /// Returns [`Facts::ties`]. It needs [`Facts::classes`].
    pub(super) async fn ties(&self, facts: &Facts) -> HashMap<String, Option<Tie>> {
        let mut ties = HashMap::new();
        let pods = on_silent_nodes(facts);
        if pods.is_empty() {
            return ties;
        }
        let Some(nodes) = self.all_nodes().await else { return ties };

        // Replicas share their template.
        let mut templates: HashMap<String, Option<PodSpec>> = HashMap::new();
        for pod in pods {
            let owner = meta::controller(pod).map_or("", |owner| str_at(owner, "/uid"));
            let template = match templates.get(owner) {
                Some(known) => known.clone(),
                None => self.template_of(pod).await,
            };
            templates.insert(owner.to_owned(), template.clone());

            let Some(volumes) = self.bound_volumes(pod).await else { continue };
            let Ok(typed) = typed_of::<Pod>(pod) else { continue };
            let reason = pod::replica_set(pod).and_then(|set| *facts.classes.get(set)?);
            let surroundings = Surroundings {
                nodes: &nodes,
                volumes: volumes.iter().map(|(claim, volume)| (claim, volume)).collect(),
                template: template.as_ref(),
                class: reason.map_or(Class::Stationary, Reason::class),
                now: facts.now,
            };
            ties.insert(text::name(pod).to_owned(), tie(&typed, &surroundings));
        }
        ties
    }

    async fn all_nodes(&self) -> Option<Vec<Arc<Node>>> {
        let list = self.api.get("/api/v1/nodes").await.ok()?;
        list_at(&list, "/items").iter().map(|node| typed_of::<Node>(node).ok().map(Arc::new)).collect()
    }

    async fn template_of(&self, pod: &Value) -> Option<PodSpec> {
        let owner = meta::controller(pod)?;
        let (root, resource) = match str_at(owner, "/kind") {
            "ReplicaSet" => ("/apis/apps/v1", "replicasets"),
            "StatefulSet" => ("/apis/apps/v1", "statefulsets"),
            "Job" => ("/apis/batch/v1", "jobs"),
            "ReplicationController" => ("/api/v1", "replicationcontrollers"),
            _ => return None,
        };

        let name = percent::encode(str_at(owner, "/name"));
        let path = format!("{root}{}/{resource}/{name}", within(text::namespace(pod)));
        let controller = self.api.get(&path).await.ok()?;
        typed_of(&controller["spec"]["template"]["spec"]).ok()
    }

    async fn bound_volumes(&self, pod: &Value) -> Option<Vec<(PersistentVolumeClaim, PersistentVolume)>> {
        let within = within(text::namespace(pod));
        let mut bound = Vec::new();

        for volume in list_at(pod, "/spec/volumes") {
            let Some(name) = volume["persistentVolumeClaim"]["claimName"].as_str() else { continue };
            let path = format!("/api/v1{within}/persistentvolumeclaims/{}", percent::encode(name));
            let claim: PersistentVolumeClaim = self.typed(&path).await?;

            let Some(name) = claim.spec.as_ref().and_then(|spec| spec.volume_name.clone()) else { continue };
            let path = format!("/api/v1/persistentvolumes/{}", percent::encode(&name));
            let volume: PersistentVolume = self.typed(&path).await?;
            bound.push((claim, volume));
        }
        Some(bound)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::said;
    use super::*;

    /// A StatefulSet's pod on the lost node n1. Only n3 has the label `disk`.
    fn cluster(spec: Value) -> Value {
        let lost = json!({"conditions": [{"type": "Ready", "status": "Unknown"}]});
        let owner = json!({"kind": "StatefulSet", "name": "db", "controller": true});
        let mut pod = json!({"kind": "Pod", "metadata": {"name": "db-0", "ownerReferences": [owner]}});
        pod["metadata"]["annotations"] = json!({meta::EXCLUSIVE_DEFAULT: "false"});
        pod["spec"] = spec;
        pod["spec"]["nodeName"] = "n1".into();

        json!({
            "/own": pod,
            "/api/v1/nodes": {"items": [
                {"metadata": {"name": "n1"}, "status": lost},
                {"metadata": {"name": "n2"}},
                {"metadata": {"name": "n3", "labels": {"disk": "ssd"}}},
            ]},
        })
    }

    #[test]
    fn proof_of_death_is_advised_only_if_another_node_admits_the_pod() {
        let why = |disk: &str| said(cluster(json!({"nodeSelector": {"disk": disk}})));

        assert!(why("ssd").contains(meta::OUT_OF_SERVICE), "{}", why("ssd"));
        assert!(!why("tape").contains(meta::OUT_OF_SERVICE) && why("tape").contains("labels"), "{}", why("tape"));
    }

    #[test]
    fn a_local_volume_is_named_with_its_backup_and_a_restore_to_a_node_that_fits() {
        let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
        let mut paths = cluster(json!({"nodeSelector": {"disk": "ssd"}, "volumes": [volume]}));
        let backup = json!({"phalanx.dev/backup-status": r#"{"madeS":1,"verifiedS":1}"#});
        paths["/api/v1/persistentvolumeclaims/data"] =
            json!({"metadata": {"name": "data", "annotations": backup}, "spec": {"volumeName": "pv"}});

        let forbidden = said(paths.clone());
        assert!(forbidden.contains("Whether another node can use its claim data was not checked"), "{forbidden}");

        let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]});
        paths["/api/v1/persistentvolumes/pv"] = json!({
            "metadata": {"annotations": {"pv.kubernetes.io/provisioned-by": "phalanx.dev/local-path"}},
            "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}},
        });
        let told = said(paths);
        assert!(told.contains("its volume is there, last verified backup"), "{told}");
        assert!(told.contains("`phalanx volume restore data --node n3`"), "{told}");
        assert!(!told.contains(meta::OUT_OF_SERVICE), "{told}");
    }
}
