//! The decisions about lost claims, on the planner's clusters. A volume has the name of its claim.

use phalanx_api::volume_data::{BACKUP_STATUS, DATA_STATUS};
use phalanx_pods::volumes::{LOCAL_PATH, MADE, PROVISIONED_BY};
use serde_json::{Value, json};

use super::*;
use crate::plan::Facts;
use crate::plan::tests::{cluster, file};

const NOW_S: i64 = 100_000;

/// A claim with its volume.
struct Claim {
    volume: Value,
    claim: Value,
}

impl Claim {
    /// Its last backup is three hours old.
    fn on(node: &str, name: &str) -> Self {
        let term = json!({"matchExpressions": [{"values": [node]}]});
        let volume = json!({
            "kind": "PersistentVolume",
            "metadata": {"name": name, "annotations": {PROVISIONED_BY: LOCAL_PATH, MADE: "true"}},
            "spec": {"local": {"path": format!("/{name}")}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}},
        });
        let backup = json!({"madeS": NOW_S - 3 * 3600}).to_string();
        let claim = json!({
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": name, "namespace": "shop", "annotations": {BACKUP_STATUS: backup}},
            "spec": {"volumeName": name},
            "status": {"phase": "Bound"},
        });
        Self { volume, claim }
    }

    fn unsaved(mut self) -> Self {
        self.claim["metadata"]["annotations"][BACKUP_STATUS] = "{}".into();
        self
    }

    fn missing(mut self) -> Self {
        self.claim["metadata"]["annotations"][DATA_STATUS] = r#"{"state": "Missing", "message": "gone"}"#.into();
        self
    }

    fn given_up(mut self, to: &str) -> Self {
        let loss = json!({"path": self.volume["spec"]["local"]["path"], "to": to});
        self.volume["metadata"]["annotations"][LOSS] = loss.to_string().into();
        self
    }

    fn restored(self) -> Self {
        let mut restored = self.given_up("a3");
        restored.volume["spec"]["local"]["path"] = "/new".into();
        restored
    }
}

fn scene(claims: &[Claim], others: &[Value]) -> Scene {
    let items: Vec<&Value> = claims.iter().flat_map(|one| [&one.volume, &one.claim]).chain(others).collect();
    Scene::of(&json!({"items": items}))
}

/// Plans for the file with `hosts`. The machines that are asked have the directories `existing`.
fn planned(hosts: &str, mut facts: Facts, claims: &[Claim], existing: &[&str]) -> Plan {
    let file = file(hosts, "");
    let scene = scene(claims, &[]);
    for volume in &scene.volumes {
        facts.volumes.entry(volume.node.clone()).or_default().push(volume.claim.to_string());
    }

    let mut plan = crate::plan::plan(&file, &facts).expect("a plan");
    let asked = survey::doubtful_directories(&scene, &facts, &plan).into_values().flatten();
    let present = asked.filter(|path| existing.contains(path)).collect();
    Survey { file: &file, facts: &facts, scene: &scene, present, to: None, now_s: NOW_S }.add_to(&mut plan);
    plan
}

fn targets(plan: &Plan) -> Vec<String> {
    plan.lost.restores.iter().map(|restore| format!("{}: {}", restore.volume, restore.nodes.join(" "))).collect()
}

fn pod(name: &str, claim: &str, node: &str, is_ready: bool) -> Value {
    json!({
        "kind": "Pod",
        "metadata": {"name": name, "namespace": "shop"},
        "spec": {"nodeName": node, "volumes": [{"persistentVolumeClaim": {"claimName": claim}}]},
        "status": {"conditions": [{"type": "Ready", "status": if is_ready { "True" } else { "False" }}]},
    })
}

#[test]
fn the_plan_shows_the_age_of_each_backup_and_names_a_claim_without_one() {
    let claims = [Claim::on("a2", "db"), Claim::on("a2", "cache").unsaved(), Claim::on("s1", "site")];
    let plan = planned("s1 a3", cluster("s1 a2").with_dead("a2").with_fresh("a3"), &claims, &[]);

    let steps: Vec<String> = plan.lost.steps().collect();
    assert_eq!(steps, ["restore shop/db of a2 from its backup of 3h ago, on a3 or where its pods can run"]);
    assert_eq!(plan.lost.restores[0].loss, Loss { path: "/db".into(), to: Some("a3".into()) });
    assert!(plan.lost.leaves_missing && plan.lost.unsaved.contains("shop/cache"));

    let warnings = plan.warnings.concat();
    assert!(warnings.contains("shop/cache of a2 has no recorded backup") && !warnings.contains("shop/db"));
    let shown =
        json!([{"claim": "shop/db", "volume": "db", "from": "a2", "backupAgeSeconds": 10800, "nodes": ["a3", "s1"]}]);
    assert_eq!(serde_json::to_value(&plan).expect("JSON")["restores"], shown);
}

#[test]
fn each_dead_host_has_its_own_successor() {
    let facts = cluster("s1 s2 s3 a4 a5").with_dead("s3").with_dead("a4").with_dead("a5").with_fresh("a6 a7 s8");
    let claims = [Claim::on("s3", "a"), Claim::on("a4", "b"), Claim::on("a5", "c"), Claim::on("s1", "d")];

    let plan = planned("s1 s2 a6 a7 s8", facts, &claims, &[]);
    assert_eq!(targets(&plan), ["a: s8 s2 a6 a7 s1", "b: a6 s2 a7 s8 s1", "c: a7 s2 a6 s8 s1"]);
}

#[test]
fn a_new_machine_with_the_old_name_gets_what_its_disk_lacks() {
    let facts = cluster("s1 a2").with_dead("a2").with_fresh("a2");
    let plan = planned("s1 a2", facts, &[Claim::on("a2", "db"), Claim::on("a2", "kept")], &["/kept"]);

    assert_eq!(targets(&plan), ["db: a2"]);
    assert!(plan.warnings.is_empty() && !plan.lost.leaves_missing, "{:?}", plan.warnings);
}

#[test]
fn data_that_may_still_exist_is_not_restored() {
    let db = || [Claim::on("a2", "db").missing()];
    let stopped = planned("s1", cluster("s1 a2").with_down("a2", true), &db(), &["/db"]);
    assert!(stopped.warnings.concat().contains("the disk of a2 still has its data"));

    let left_behind = planned("s1", cluster("s1"), &db(), &[]);
    let unmounted = planned("s1 a2", cluster("s1 a2"), &db(), &[]);
    for plan in [stopped, left_behind, unmounted] {
        assert!(plan.lost.restores.is_empty() && plan.lost.leaves_missing, "{plan:?}");
    }

    let drained = planned("s1", cluster("s1 a2"), &[Claim::on("a2", "db")], &[]);
    assert!(drained.lost.restores.is_empty());
}

#[test]
fn only_local_claims_that_want_their_data_are_restored() {
    let mut claims = ["replicated", "ephemeral", "deleted", "unused"].map(|name| Claim::on("a2", name));
    claims[0].volume["metadata"]["annotations"][PROVISIONED_BY] = phalanx_api::replication::PROVISIONER.into();
    claims[1].claim["metadata"]["ownerReferences"] = json!([{"kind": "Pod"}]);
    claims[2].claim["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    claims[3].volume["metadata"]["annotations"] = json!({PROVISIONED_BY: LOCAL_PATH});

    assert!(!planned("s1", cluster("s1 a2").with_dead("a2"), &claims, &[]).lost.is_open());
}

#[test]
fn an_interrupted_run_continues() {
    let claims = [Claim::on("a2", "db").given_up("a4").missing(), Claim::on("a4", "done").restored()];
    let plan = planned("s1 a3 a4", cluster("s1 a3 a4"), &claims, &["/new"]);
    assert_eq!(targets(&plan), ["db: a4 s1 a3"]);
    assert_eq!(plan.lost.awaited_volumes(), ["db", "done"]);

    let same_name = planned("s1 a2", cluster("s1 a2"), &[Claim::on("a2", "db").given_up("a2")], &[]);
    assert_eq!(targets(&same_name), ["db: a2"]);
}

#[test]
fn a_machine_that_returns_ends_the_loss() {
    let db = || [Claim::on("a2", "db").given_up("a3")];
    let mut unreachable = cluster("s1 a2");
    unreachable.machines.remove("a2");

    for plan in [planned("s1 a2", cluster("s1 a2"), &db(), &["/db"]), planned("s1", unreachable, &db(), &[])] {
        assert!(!plan.lost.is_open() && plan.lost.returned == ["db"], "{plan:?}");
    }
}

#[test]
fn a_node_is_judged_only_with_the_pods_that_compete_for_it() {
    let can_place = |own_node: &str, freed_node: &str| {
        let claims = [Claim::on("a2", "db").missing(), Claim::on("a3", "done").restored()];
        let scene = scene(&claims, &[pod("db", "db", own_node, false), pod("done", "done", freed_node, false)]);
        scene.can_place(&scene.volumes[0], false)
    };

    assert!(can_place("", "a3"));
    assert!(!can_place("a2", "a3"), "its pod has not been replaced");
    assert!(!can_place("", ""), "another pod is about to take room");
}

#[test]
fn the_wait_includes_a_replica_that_does_not_exist_yet() {
    let set = json!({
        "kind": "StatefulSet",
        "metadata": {"name": "db", "namespace": "shop"},
        "spec": {"replicas": 2, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]},
    });
    let unready = |pods: &[Value]| {
        let names = ["data-db-0", "data-db-1", "data-db-2"];
        let others = [pods, &[set.clone(), pod("other", "other", "", false)]].concat();
        scene(&names.map(|name| Claim::on("a3", name)), &others).unready_pod(&names).map(|pod| pod.name)
    };
    let replica = |ordinal: u8, is_ready| pod(&format!("db-{ordinal}"), &format!("data-db-{ordinal}"), "a3", is_ready);

    assert_eq!(unready(&[replica(0, false)]).as_deref(), Some("db-0"));
    assert_eq!(unready(&[replica(0, true)]).as_deref(), Some("db-1"));
    assert_eq!(unready(&[replica(0, true), replica(1, true)]), None);
}

#[test]
fn the_plan_warns_about_the_only_current_copy_of_a_replicated_volume() {
    let warns = |state: &str, standby: &str| {
        let copy = |node: &str| json!({"node": node, "id": "0-0"});
        let record = json!({
            "era": 0, "version": 1, "slot": 0, "bytes": 1, "primary": copy("a2"), "standby": copy(standby),
            "state": state, "needsComparison": false, "leftovers": [],
        });
        let mut claim = Claim::on("a2", "db");
        claim.volume["metadata"]["annotations"] = json!({phalanx_api::replication::RECORD: record.to_string()});
        claim.volume["spec"]["claimRef"] = json!({"namespace": "shop", "name": "db"});

        let facts = cluster("s1 a2 a4").with_dead("a2").with_dead("a4").with_fresh("a3");
        let plan = planned("s1 a3", facts, &[claim], &[]);
        plan.warnings.concat().contains("a2 may have the only current copy of shop/db")
    };

    assert!(warns("Alone", "s1") && !warns("Paired", "s1"));
    assert!(warns("Paired", "a4"), "both copies are on dead machines");
}
