//! Forecasts for a pod on n1, whose replicated volume has its standby on n2.

use phalanx_api::replication::{PROVISIONER, RECORD};
use phalanx_pods::volumes::PROVISIONED_BY;
use serde_json::json;

use super::memory;
use super::world::World;
use crate::Outcome::{DownFor, DownUntilReturn};
use crate::{Cause, forecast};

fn replicate(world: &mut World, state: &str) {
    world.last("pods")["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    let claim = json!({"volumeName": "pv", "accessModes": ["ReadWriteOnce"]});
    world.add("persistentvolumeclaims", "shop", "data", claim)["status"] = json!({"phase": "Bound"});

    let record = json!({
        "era": 0, "version": 1, "slot": 0, "bytes": 1, "state": state, "needsComparison": false, "leftovers": [],
        "primary": {"node": "n1", "id": "a"}, "standby": {"node": "n2", "id": "b"},
    });
    let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]});
    let spec = json!({"claimRef": {"name": "data"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
    world.add("persistentvolumes", "", "pv", spec)["metadata"]["annotations"] =
        json!({PROVISIONED_BY: PROVISIONER, RECORD: record.to_string()});
}

fn database(state: &str) -> World {
    let mut world = World::new();
    world.stateful("db", &["n1"]);
    replicate(&mut world, state);
    world
}

#[track_caller]
fn stays_down(world: &World, node: &str, why: &str) {
    let line = world.line(node, "db");
    assert!(line.outcome == DownUntilReturn && line.reason.contains(why) && line.remedy.is_some(), "{line:?}");
}

#[test]
fn the_standby_takes_over_after_its_link_or_a_longer_toleration() {
    let mut recreated = World::new();
    recreated.deploy("db", &["n1"], json!({}));
    recreated.last("deployments")["spec"]["strategy"] = json!({"type": "Recreate"});
    replicate(&mut recreated, "Paired");

    for mut world in [database("Paired"), recreated] {
        let line = world.line("n1", "db");
        assert_eq!((line.outcome, line.reason.as_str()), (DownFor { seconds: 7 }, "n2 takes over its volumes"));

        world.last("pods")["spec"]["tolerations"] = json!([{"operator": "Exists", "tolerationSeconds": 90}]);
        assert_eq!(world.outcome("n1", "db"), DownFor { seconds: 90 });

        world.last("pods")["spec"]["tolerations"] = json!([{"operator": "Exists"}]);
        stays_down(&world, "n1", "tolerates an unreachable node");
    }
}

#[test]
fn a_takeover_needs_a_current_copy_a_majority_and_room_on_that_node() {
    stays_down(&database("Alone"), "n1", "the claim data has no current copy on n2");

    let mut cordoned = database("Paired");
    cordoned.all("nodes")[1]["spec"]["unschedulable"] = json!(true);
    stays_down(&cordoned, "n1", "n2, which has the other copy");

    let mut full = database("Paired");
    full.last("pods")["spec"]["containers"] = memory("2Gi")["containers"].clone();
    full.deploy("big", &["n2"], memory("3Gi"));
    stays_down(&full, "n1", "Insufficient memory");

    let mut halved = database("Paired");
    halved.get_mut("status")["servers"]["voters"] = json!(["n2"]);
    halved.all("nodes")[2]["spec"]["taints"] =
        json!([{"key": "node.kubernetes.io/unreachable", "effect": "NoSchedule"}]);
    stays_down(&halved, "n1", "no majority");
}

#[test]
fn the_loss_of_a_current_standby_pauses_writes_until_a_quorum_records_it() {
    let mut world = database("Paired");
    let line = world.line("n2", "db");
    assert_eq!((line.outcome, line.cause), (DownFor { seconds: 3 }, Cause::Volume));

    world.get_mut("status")["servers"]["voters"] = json!(["n2"]);
    stays_down(&world, "n2", "only a quorum");

    let alone = forecast(&database("Alone").facts());
    let others = alone.nodes.iter().filter(|loss| loss.name != "n1");
    assert!(others.flat_map(|loss| &loss.lines).all(|line| line.subject.name != "db"));
}
