//! Finds what ties the pods on silent nodes to them. A pod is left out if an object that decides it cannot be read.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, PodSpec};
use phalanx_api::{meta, typed_of};
use phalanx_pods::class::{Class, Reason};
use phalanx_pods::replication::refuge;
use phalanx_pods::room::Room;
use phalanx_pods::ties::{Surroundings, Tie, candidates, tie};
use phalanx_sys::percent;
use serde_json::Value;

use super::classes::on_silent_nodes;
use super::{Api, Seen, within};
use crate::facts::Facts;
use crate::text::{self, list_at, query, str_at};
use crate::{placement, pod};

/// The maximum number of nodes whose pods are read to find room for one pod.
const CANDIDATES_MAX: usize = 32;

impl<A: Api> Seen<'_, A> {
    /// Returns [`Facts::ties`]. It needs [`Facts::classes`].
    pub(super) async fn ties(&self, facts: &Facts) -> HashMap<String, Option<Tie>> {
        let mut ties = HashMap::new();
        let mut pods = on_silent_nodes(facts);
        let own = Some(&facts.object).filter(|object| object["kind"] == "Pod");
        pods.extend(own.into_iter().chain(&facts.pods).filter(|pod| placement::waits_for(pod).is_some()));
        if pods.is_empty() {
            return ties;
        }
        let Some(nodes) = self.all_nodes().await else { return ties };

        // Replicas share their template.
        let mut templates: HashMap<String, Option<PodSpec>> = HashMap::new();
        let mut residents = HashMap::new();
        for pod in pods {
            let owner = meta::controller(pod).map_or("", |owner| str_at(owner, "/uid"));
            let template = match templates.get(owner) {
                Some(known) => known.clone(),
                None => self.template_of(pod).await,
            };
            templates.insert(owner.to_owned(), template.clone());

            let Some(volumes) = self.bound_volumes(pod).await else { continue };
            let Ok(mut typed) = typed_of::<Pod>(pod) else { continue };
            // A replacement that only the silent node could run has the ties of the pod before it.
            if let Some(node) = placement::waits_for(pod) {
                typed.spec.get_or_insert_default().node_name = Some(node.to_owned());
            }

            let reason = pod::replica_set(pod).and_then(|set| *facts.classes.get(set)?);
            // Replicated volumes leave only one node open.
            let bound = Vec::from_iter(volumes.iter().map(|(_, volume)| volume));
            let refuge = refuge(&typed, phalanx_pods::node_name(&typed).unwrap_or_default(), &bound, &nodes);
            let open = refuge.ok().map(|node| vec![Arc::new(node.clone())]);
            let room = self.room(&typed, open.as_deref().unwrap_or(&nodes), &mut residents).await;
            let surroundings = Surroundings {
                nodes: &nodes,
                volumes: volumes.iter().map(|(claim, volume)| (claim, volume)).collect(),
                template: template.as_ref(),
                class: reason.map_or(Class::Stationary, Reason::class),
                room: &room,
                now: facts.now,
            };
            ties.insert(text::name(pod).to_owned(), tie(&typed, &surroundings));
        }
        ties
    }

    /// Stops at the first node with room. `residents` keeps the pods of each node, or `None` if they cannot be read.
    async fn room(
        &self,
        pod: &Pod,
        nodes: &[Arc<Node>],
        residents: &mut HashMap<String, Option<Vec<Pod>>>,
    ) -> BTreeMap<String, Room> {
        let mut found = BTreeMap::new();

        for node in Vec::from_iter(candidates(pod, nodes).take(CANDIDATES_MAX)) {
            let name = node.metadata.name.clone().unwrap_or_default();
            let pods = match residents.entry(name.clone()) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => unknown.insert(self.pods_on(&name).await),
            };

            match pods.as_ref().map(|pods| Room::on(node, pods, pod)) {
                None | Some(Room::Free) => break,
                Some(room) => found.insert(name, room),
            };
        }
        found
    }

    async fn pods_on(&self, node: &str) -> Option<Vec<Pod>> {
        let path = format!("/api/v1/pods{}", query(&[("fieldSelector", &format!("spec.nodeName={node}"))]));
        typed_of(&self.api.get(&path).await.ok()?["items"]).ok()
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

    pub(super) async fn bound_volumes(&self, pod: &Value) -> Option<Vec<(PersistentVolumeClaim, PersistentVolume)>> {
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

    fn local_volume() -> Value {
        let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]});
        json!({
            "metadata": {"annotations": {"pv.kubernetes.io/provisioned-by": "phalanx.dev/local-path"}},
            "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}},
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

        paths["/api/v1/persistentvolumes/pv"] = local_volume();
        let told = said(paths);
        assert!(told.contains("its volume is there, last verified backup"), "{told}");
        assert!(told.contains("`phalanx volume restore data --node n3`"), "{told}");
        assert!(!told.contains(meta::OUT_OF_SERVICE), "{told}");
    }

    /// Gives n2 and n3 2 GiB each, and a pod with this spec to those that are named.
    fn occupy(paths: &mut Value, names: &[&str], spec: &Value) {
        for node in &mut paths["/api/v1/nodes"]["items"].as_array_mut().unwrap()[1..] {
            node["status"]["allocatable"] = json!({"memory": "2Gi", "pods": "10"});
            node["metadata"]["labels"]["host"] = node["metadata"]["name"].clone();
        }

        paths["/api/v1/pods"] = json!({"items": []});
        for name in names {
            let path = format!("/api/v1/pods{}", query(&[("fieldSelector", &format!("spec.nodeName={name}"))]));
            paths[path] = json!({"items": [{"metadata": {"labels": {"app": "other"}}, "spec": spec}]});
        }
    }

    fn asking(memory: &str) -> Value {
        json!({"containers": [{"name": "main", "resources": {"requests": {"memory": memory}}}]})
    }

    #[test]
    fn proof_of_death_is_advised_only_if_another_node_has_room() {
        let with = |mut spec: Value, field: &str, value: Value| {
            spec[field] = value;
            spec
        };
        let port = json!({"containers": [{"name": "main", "ports": [{"containerPort": 80, "hostPort": 80}]}]});
        let term = json!({"labelSelector": {"matchLabels": {"app": "other"}}, "topologyKey": "host"});
        let apart = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
        let urgent = with(asking("2Gi"), "priority", 5.into());

        for (own, other, occupied, has_room) in [
            (asking("1Gi"), asking("1Gi"), &["n2", "n3"][..], true),
            (asking("2Gi"), asking("1Gi"), &["n2", "n3"][..], false),
            (asking("2Gi"), asking("1Gi"), &["n2"][..], true),
            (urgent.clone(), asking("1Gi"), &["n2", "n3"][..], true),
            (with(urgent, "preemptionPolicy", "Never".into()), asking("1Gi"), &["n2", "n3"][..], false),
            (port.clone(), port, &["n2", "n3"][..], false),
            (with(asking("0"), "affinity", apart), asking("0"), &["n2", "n3"][..], false),
        ] {
            let mut paths = cluster(own.clone());
            occupy(&mut paths, occupied, &other);

            let told = said(paths);
            assert_eq!(told.contains(meta::OUT_OF_SERVICE), has_room, "{own}: {told}");
            assert_eq!(told.contains("leave no room"), !has_room, "{own}: {told}");
        }
    }

    #[test]
    fn a_restore_goes_to_a_node_with_room_and_otherwise_waits_for_it() {
        let why = |priority: i32, occupied: &[&str]| {
            let mut spec = asking("2Gi");
            spec["priority"] = priority.into();
            spec["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);

            let mut paths = cluster(spec);
            paths["/api/v1/persistentvolumeclaims/data"] =
                json!({"metadata": {"name": "data"}, "spec": {"volumeName": "pv"}});
            paths["/api/v1/persistentvolumes/pv"] = local_volume();
            occupy(&mut paths, occupied, &asking("1Gi"));
            said(paths)
        };

        for (priority, occupied, target, lacks_room) in
            [(0, &["n2"][..], "n3", false), (5, &["n2"][..], "n3", false), (0, &["n2", "n3"][..], "n2", true)]
        {
            let told = why(priority, occupied);
            assert!(told.contains(&format!("--node {target}")), "{told}");
            assert_eq!(told.contains("make room for the pod on n2"), lacks_room, "{told}");
        }
    }

    #[test]
    fn a_pod_that_tolerates_the_proof_of_death_must_also_be_deleted() {
        for (toleration, is_deleted) in [
            (json!({"operator": "Exists"}), true),
            (json!({"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 3600}), false),
            (json!({"operator": "Exists", "key": "node.kubernetes.io/unreachable"}), false),
        ] {
            for fencing in ["false", "10s"] {
                let mut paths = cluster(json!({"tolerations": [toleration]}));
                paths["/own"]["metadata"]["annotations"] = json!({meta::EXCLUSIVE: fencing});

                let told = said(paths);
                assert!(told.contains(meta::OUT_OF_SERVICE), "{told}");
                assert_eq!(told.contains("`phalanx delete pod db-0`"), is_deleted, "{told}");
            }
        }
    }

    #[test]
    fn a_replacement_that_waits_for_the_node_of_its_volume_names_the_restore() {
        for taint in ["node.kubernetes.io/unreachable", meta::OUT_OF_SERVICE] {
            let mut paths =
                cluster(json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}));
            paths["/api/v1/persistentvolumeclaims/data"] =
                json!({"metadata": {"name": "data"}, "spec": {"volumeName": "pv"}});
            paths["/api/v1/persistentvolumes/pv"] = local_volume();

            let refusal = format!("node(s) had untolerated taint {{{taint}: }}");
            let message =
                format!("0/3 nodes are available: 1 {refusal}. It is tied to n1: {refusal}; node(s) were not ready.");
            let unscheduled = json!({"type": "PodScheduled", "status": "False", "message": message});
            paths["/own"]["spec"]["nodeName"] = Value::Null;
            paths["/own"]["status"] = json!({"phase": "Pending", "conditions": [unscheduled]});

            let told = said(paths);
            assert!(told.contains("its volume is there, no backup"), "{told}");
            assert!(
                told.contains("`phalanx node remove n1`, and then `phalanx volume restore data --node n2"),
                "{told}"
            );
        }
    }
}
