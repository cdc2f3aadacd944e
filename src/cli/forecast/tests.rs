//! Forecasts of small clusters, read through a mock of the API.

mod replication;
mod world;

use serde_json::{Value, json};

use self::world::World;
use crate::Outcome::{DownFor, DownUntilReturn, KeepsServing, Unknown};
use crate::{Cause, forecast};

fn memory(amount: &str) -> Value {
    json!({"containers": [{"name": "main", "resources": {"requests": {"memory": amount}}}]})
}

fn depends_on(services: &[&str]) -> Value {
    let entry = |service| json!({"service": service, "condition": "service_started", "required": true});
    json!({"phalanx.dev/compose-depends-on": Value::from_iter(services.iter().map(entry)).to_string()})
}

#[test]
fn the_class_decides_the_time_and_the_worst_comes_first() {
    let mut world = World::new();
    world.deploy("web", &["n1", "n2", "n3"], json!({}));
    world.deploy("crowded", &["n2", "n2"], json!({}));
    world.deploy("beat", &["n2"], json!({}));
    world.deploy("queue", &["n2"], json!({}));
    world.last("deployments")["spec"]["strategy"] = json!({"type": "Recreate"});

    let worst = forecast(&world.facts()).nodes.remove(0);
    let lines = worst.lines.iter().map(|line| format!("{}: {}", line.subject, line.outcome.text("n2")));
    let expected = [
        "shop/queue: down for about 6 min",
        "shop/beat: down for about 15 s",
        "shop/crowded: down for about 1 s",
        "control plane: keeps serving",
        "shop/web: keeps serving",
    ];
    assert_eq!(worst.name, "n2");
    assert_eq!(Vec::from_iter(lines), expected);

    world.set("phalanx-failover", json!({"data": {"replaceAfter": "4s", "evictAfter": "10s"}}));
    assert_eq!(world.outcome("n2", "beat"), DownFor { seconds: 4 });
    assert_eq!(world.outcome("n2", "queue"), DownFor { seconds: 60 });
}

#[test]
fn a_single_replica_also_waits_for_its_toleration_and_for_min_ready_seconds() {
    for (nodes, toleration, min_ready, seconds) in [
        (&["n2"][..], 5, 0, 15),
        (&["n2"][..], 3600, 0, 3600),
        (&["n2"][..], 5, 30, 45),
        (&["n2"][..], 60, 30, 90),
        // The eviction comes first.
        (&["n2"][..], 60, 600, 110),
        (&["n2", "n2"][..], 3600, 30, 1),
    ] {
        let mut world = World::new();
        let key = "node.kubernetes.io/unreachable";
        let toleration =
            json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": toleration});
        world.deploy("web", nodes, json!({"tolerations": [toleration]}));
        world.last("replicasets")["spec"]["minReadySeconds"] = min_ready.into();

        assert_eq!(world.outcome("n2", "web"), DownFor { seconds }, "{toleration} {min_ready}");

        let reason = world.line("n2", "web").reason;
        let is_single = nodes.len() == 1;
        assert_eq!(reason.contains("tolerationSeconds"), is_single && toleration["tolerationSeconds"] != 5, "{reason}");
        assert_eq!(reason.contains("minReadySeconds"), is_single && min_ready > 0, "{reason}");
    }
}

#[test]
fn a_replica_that_is_not_ready_does_not_count() {
    let mut world = World::new();
    world.deploy("web", &["n1", "n2"], json!({}));
    world.last("pods")["status"]["conditions"][0]["status"] = "False".into();

    assert_eq!(world.outcome("n1", "web"), DownFor { seconds: 1 });
    assert!(world.line("n1", "web").remedy.unwrap().command.is_empty(), "its only working pod must not be deleted");
    assert_eq!(world.outcome("n2", "web"), KeepsServing);
}

#[test]
fn without_a_quorum_lost_replicas_keep_their_requests_and_fenced_pods_stop() {
    let mut world = World::new();
    world.deploy("web", &["n1", "n2"], json!({}));
    world.expose("web", &["web-0", "web-1"]);
    world.deploy("worker", &["n1", "n2"], json!({}));
    world.deploy("fenced", &["n2"], json!({}));
    world.last("pods")["metadata"]["annotations"] = json!({"phalanx.dev/exclusive": "10s"});
    assert_eq!(world.outcome("n2", "fenced"), DownFor { seconds: 10 });

    world.get_mut("status")["servers"]["silent"] = json!(["n3"]);
    for name in ["control plane", "web", "fenced"] {
        assert_eq!(world.outcome("n1", name), DownUntilReturn, "{name}");
    }
    assert_eq!(world.outcome("n1", "worker"), KeepsServing);
}

#[test]
fn a_single_replica_of_two_machines_waits_for_its_eviction_unless_there_is_a_witness() {
    let mut world = World::new();
    world.deploy("beat", &["n2"], json!({}));
    world.deploy("crowded", &["n2", "n2"], json!({}));
    world.get_mut("status")["servers"]["voters"] = json!(["n1"]);
    // Like a simulated node, n3 is then no machine.
    world.last("nodes")["status"]["declaredFeatures"] = json!([]);

    assert_eq!(world.outcome("n2", "beat"), DownFor { seconds: 350 });
    assert!(world.line("n2", "beat").reason.contains("no majority"));
    assert_eq!(world.outcome("n2", "crowded"), DownFor { seconds: 1 });

    world.get_mut("status")["servers"] = json!({"voters": ["n1", "n2", "w"], "witnesses": ["w"]});
    assert_eq!(world.outcome("n2", "beat"), DownFor { seconds: 15 });
}

#[test]
fn a_replacement_needs_room_and_a_higher_priority_takes_it_from_others() {
    let mut world = World::new();
    world.deploy("other", &["n1"], memory("3Gi"));
    world.last("pods")["spec"]["priority"] = 9.into();
    world.deploy("batch", &["n3"], memory("3Gi"));
    world.deploy("search", &["n2"], memory("2Gi"));

    assert_eq!(world.outcome("n2", "search"), DownUntilReturn);
    assert_eq!(world.line("n2", "search").reason, "no other node has 2 GiB free");

    // An extra replica preempts nothing, so this happens only after the eviction.
    world.last("pods")["spec"]["priority"] = 5.into();
    assert_eq!(world.outcome("n2", "search"), DownFor { seconds: 350 });
    assert_eq!(world.outcome("n2", "batch"), DownUntilReturn);
}

#[test]
fn no_competitor_for_the_same_room_gets_a_promise() {
    let mut world = World::new();
    world.deploy("other", &["n1", "n3"], memory("3Gi"));
    world.deploy("small", &["n2"], json!({}));
    for name in ["a", "b", "c"] {
        world.deploy(name, &["n2"], memory("1Gi"));
    }

    assert_eq!(["a", "b", "c"].map(|name| world.outcome("n2", name)), [Unknown; 3]);
    assert_eq!(world.outcome("n2", "small"), DownFor { seconds: 15 });
}

#[test]
fn a_local_volume_waits_for_its_node_and_names_its_backup() {
    let mut world = World::new();
    let node = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n2"]}]});
    world.add("persistentvolumes", "", "pv", json!({"nodeAffinity": {"required": {"nodeSelectorTerms": [node]}}}));
    world.add("persistentvolumeclaims", "shop", "data", json!({"volumeName": "pv", "accessModes": ["ReadWriteOnce"]}));
    world.last("persistentvolumeclaims")["status"] = json!({"phase": "Bound"});
    world.deploy("db", &["n2"], json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}));

    assert_eq!(world.outcome("n2", "db"), DownUntilReturn);
    assert_eq!(world.line("n2", "db").reason, "its volume is there, no backup");

    let made_s = jiff::Timestamp::now().as_second() - 9 * 3600;
    let backup = json!({"madeS": made_s, "verifiedS": made_s}).to_string();
    world.last("persistentvolumeclaims")["metadata"]["annotations"] = json!({"phalanx.dev/backup-status": backup});
    assert_eq!(world.line("n2", "db").reason, "its volume is there, last verified backup 9h ago");
}

#[test]
fn an_image_of_one_node_is_missing_unless_a_registry_has_it() {
    let mut world = World::new();
    world.last("nodes")["status"]["images"] = json!([{"names": ["example.test/site:1"]}]);

    let cases = [("Never", DownUntilReturn), ("IfNotPresent", Unknown), ("Always", DownFor { seconds: 15 })];
    for (policy, outcome) in cases {
        let container = json!({"name": "main", "image": "example.test/site:1", "imagePullPolicy": policy});
        world.deploy(policy, &["n3"], json!({"containers": [container]}));
        assert_eq!(world.outcome("n3", policy), outcome, "{policy}");
    }
}

#[test]
fn a_lost_webhook_blocks_replacements_and_endpoints() {
    let mut world = World::new();
    world.deploy("beat", &["n2"], json!({}));
    world.deploy("web", &["n1", "n2"], json!({}));
    world.expose("web", &["web-0", "web-1"]);
    world.deploy("policy", &["n2"], json!({"nodeName": "n2"}));
    world.expose("policy", &["policy-0"]);

    for (resource, web) in [("pods", KeepsServing), ("*", DownUntilReturn)] {
        world.add("validatingwebhookconfigurations", "", resource, json!({}))["webhooks"] = json!([{
            "name": "policy.test",
            "clientConfig": {"service": {"namespace": "shop", "name": "policy"}},
            "rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": [resource]}],
        }]);

        assert_eq!(world.line("n2", "beat").cause, Cause::Webhook);
        assert_eq!(world.outcome("n2", "beat"), DownUntilReturn);
        assert_eq!(world.outcome("n2", "web"), web);
        assert_eq!(world.outcome("n1", "web"), KeepsServing);
    }
}

#[test]
fn the_primary_of_a_database_is_unknown_although_replicas_remain() {
    let mut world = World::new();
    world.deploy("db", &["n1", "n2"], json!({}));
    world.expose("primary", &["db-1"]);

    assert_eq!(world.outcome("n2", "primary"), Unknown);
}

#[test]
fn the_public_address_needs_another_server() {
    let mut world = World::new();
    world.get_mut("status")["publicAddress"] = json!({"address": "192.0.2.80", "holder": "n1"});
    assert_eq!(world.outcome("n1", "public address"), DownUntilReturn);

    world.get_mut("status")["nodes"] = json!([{"name": "n2", "answers": true, "api": "https://192.0.2.2"}]);
    assert_eq!(world.outcome("n1", "public address"), DownFor { seconds: 1 });
}

#[test]
fn whatever_a_user_may_not_read_is_named_and_voids_every_promise() {
    let mut world = World::new();
    world.deploy("web", &["n1", "n2"], json!({}));
    world.deploy("beat", &["n2"], json!({}));

    for (path, not_seen) in [
        ("/api/v1/pods", "namespaces other than shop"),
        ("/api/v1/nodes", "nodes"),
        ("/phalanx/v1/status", "/phalanx/v1/status"),
    ] {
        world.forbidden = path;
        assert_eq!(forecast(&world.facts()).not_seen, [not_seen]);
        assert_eq!(["web", "beat"].map(|name| world.outcome("n2", name)), [Unknown; 2]);
        assert!(!world.line("n2", "beat").reason.contains("until"), "what is hidden is not missing");
    }
}

#[test]
fn a_workload_that_is_down_already_never_passes() {
    let mut world = World::new();
    world.deploy("pending", &[""], json!({}));
    world.deploy("stopped", &[], json!({}));
    world.add("pods", "shop", "debug", json!({"nodeName": "n1", "restartPolicy": "Never"}));

    for loss in forecast(&world.facts()).nodes {
        let lines = loss.lines.iter().map(|line| (line.subject.name.as_str(), line.outcome));
        assert_eq!(Vec::from_iter(lines), [("pending", Unknown), ("control plane", KeepsServing)]);
    }
}

#[test]
fn clients_that_have_only_a_headless_service_keep_the_lost_address() {
    let mut world = World::new();
    world.deploy("db", &["n1", "n2"], json!({"hostname": "db", "subdomain": "peers"}));
    world.expose("peers", &["db-0", "db-1"]);
    world.last("services")["spec"]["clusterIP"] = "None".into();
    assert_eq!(world.outcome("n2", "db"), DownFor { seconds: 50 });

    world.last("services")["spec"]["publishNotReadyAddresses"] = true.into();
    assert_eq!(world.outcome("n2", "db"), DownUntilReturn);

    world.expose("clients", &["db-0", "db-1"]);
    assert_eq!(world.outcome("n2", "db"), KeepsServing);
}

#[test]
fn no_command_separates_a_pod_from_its_files_or_ties_it_to_the_only_server() {
    let mut world = World::new();
    let container = json!({"name": "main", "volumeMounts": [{"name": "v"}]});
    let volume = json!({"name": "v", "hostPath": {"path": "/srv"}});
    world.deploy("files", &["n2"], json!({"containers": [container], "volumes": [volume]}));
    world.deploy("queue", &["n2"], json!({}));
    world.last("deployments")["spec"]["strategy"] = json!({"type": "Recreate"});
    let has_command = |world: &World, name| !world.line("n2", name).remedy.unwrap().command.is_empty();

    assert!(!has_command(&world, "files"));
    assert!(has_command(&world, "queue"));

    world.get_mut("status")["servers"]["voters"] = json!(["n1"]);
    assert!(!has_command(&world, "queue"));
}

#[test]
fn a_stateful_set_keeps_serving_only_with_its_majority_and_within_its_budget() {
    let mut world = World::new();
    world.stateful("store", &["n1", "n1", "n2"]);
    assert_eq!(world.outcome("n1", "store"), Unknown);
    assert_eq!(world.line("n1", "store").reason, "1 of 3 replicas remains, but a majority needs 2");
    assert_eq!(world.outcome("n2", "store"), KeepsServing);

    world.stateful("pair", &["n2", "n3"]);
    assert_eq!(world.line("n3", "pair").cause, Cause::Majority);

    let selector = json!({"matchLabels": {"app": "pair"}});
    world.add("poddisruptionbudgets", "shop", "pair", json!({"minAvailable": 1, "selector": selector}));
    assert_eq!(world.outcome("n3", "pair"), KeepsServing);

    world.last("poddisruptionbudgets")["spec"]["minAvailable"] = "100%".into();
    assert_eq!(world.outcome("n3", "pair"), Unknown);
    assert_eq!(world.line("n3", "pair").cause, Cause::Budget);
}

#[test]
fn a_broken_budget_lasts_until_enough_replacements_are_ready() {
    let mut world = World::new();
    world.deploy("web", &["n1", "n1", "n2"], json!({}));
    world.add("poddisruptionbudgets", "shop", "all", json!({"maxUnavailable": 1, "selector": {}}));

    assert_eq!(world.outcome("n1", "web"), DownFor { seconds: 1 });
    assert_eq!(world.line("n1", "web").remedy.unwrap().text, "spread its replicas, so that no node has more than 1");
    assert_eq!(world.outcome("n2", "web"), KeepsServing);
}

#[test]
fn a_broken_budget_also_lasts_while_services_withhold_the_extra_replica() {
    for (nodes, is_exposed, delay, seconds) in [
        (&["n1", "n2"][..], true, 0, 15),
        (&["n1", "n2"][..], true, 10, 15),
        (&["n1", "n2"][..], true, 20, 20),
        (&["n1", "n2"][..], false, 0, 1),
        // Fewer than half remain.
        (&["n1", "n1", "n2"][..], true, 0, 1),
    ] {
        let mut world = World::new();
        let container = json!({"name": "main", "readinessProbe": {"initialDelaySeconds": delay}});
        world.deploy("pool", nodes, json!({"containers": [container]}));
        world.add("poddisruptionbudgets", "shop", "all", json!({"minAvailable": 2, "selector": {}}));
        if is_exposed {
            world.expose("pool", &["pool-0", "pool-1", "pool-2"][..nodes.len()]);
        }

        assert_eq!(world.outcome("n1", "pool"), DownFor { seconds }, "{nodes:?} {is_exposed} {delay}");
    }
}

#[test]
fn an_ordered_stateful_set_meets_its_budget_again_one_pod_at_a_time() {
    for (policy, seconds) in [("Parallel", 10), ("OrderedReady", 40)] {
        let mut world = World::new();
        world.stateful("store", &["n1", "n1", "n2", "n3", "n3"]);
        world.last("statefulsets")["spec"]["podManagementPolicy"] = policy.into();
        world.last("statefulsets")["spec"]["minReadySeconds"] = 30.into();
        world.add("poddisruptionbudgets", "shop", "all", json!({"minAvailable": 5, "selector": {}}));
        for pod in world.all("pods") {
            pod["metadata"]["annotations"] = json!({"phalanx.dev/exclusive": "10s"});
        }

        assert_eq!(world.outcome("n3", "store"), DownFor { seconds }, "{policy}");
        assert_eq!(world.outcome("n2", "store"), DownFor { seconds: 10 }, "{policy}");
    }
}

#[test]
fn a_declared_dependency_decides_and_any_other_stopped_neighbor_is_named() {
    let mut world = World::new();
    world.deploy("db", &["n2"], json!({"nodeName": "n2"}));
    world.deploy("cache", &["n3"], json!({}));
    world.deploy("blog", &["n1", "n2"], json!({}));
    for (name, needs) in [("api", ["db", "cache"]), ("web", ["api", "web"])] {
        world.deploy(name, &["n1"], json!({}));
        world.last("deployments")["metadata"]["annotations"] = depends_on(&needs);
    }

    assert_eq!(world.line("n2", "api").reason, "it depends on shop/db, which is down until n2 returns");
    assert_eq!(world.outcome("n2", "web"), Unknown);
    assert_eq!(world.outcome("n3", "web"), DownFor { seconds: 15 });

    assert_eq!(world.outcome("n2", "blog"), KeepsServing);
    assert_eq!(world.line("n2", "blog").reason, "1 of 2 replicas remains; fails if it needs api, db or web");
}

#[test]
fn a_field_that_helm_owns_is_changed_in_the_chart() {
    let mut world = World::new();
    world.deploy("beat", &["n2"], json!({}));
    assert_eq!(world.line("n2", "beat").remedy.unwrap().command[0], "scale");

    let metadata = &mut world.last("deployments")["metadata"];
    metadata["annotations"] = json!({"meta.helm.sh/release-name": "shop"});
    metadata["managedFields"] =
        json!([{"manager": "helm", "operation": "Apply", "fieldsV1": {"f:spec": {"f:replicas": {}}}}]);

    let remedy = world.line("n2", "beat").remedy.unwrap();
    assert!(remedy.command.is_empty() && remedy.text.contains("the Helm release shop"), "{remedy:?}");
}

#[test]
fn a_budget_expects_the_replicas_of_a_workload_that_has_no_scheduled_pod() {
    for spec in [json!({"maxUnavailable": 2, "selector": {}}), json!({"minAvailable": "50%", "selector": {}})] {
        let mut world = World::new();
        world.deploy("blue", &["n1", "n2", "n3"], json!({}));
        world.add("poddisruptionbudgets", "shop", "all", spec.clone());
        assert_eq!(world.outcome("n1", "blue"), KeepsServing, "{spec}");

        world.deploy("green", &["", ""], json!({}));
        assert_eq!(world.line("n1", "blue").reason, "2 of 5 replicas remain, but the disruption budget all needs 3");
    }
}

#[test]
fn a_budget_that_a_stateful_set_shares_does_not_excuse_its_majority() {
    let mut world = World::new();
    world.stateful("pair", &["n1", "n2"]);
    world.deploy("web", &["n1", "n2", "n3"], json!({}));
    world.add("poddisruptionbudgets", "shop", "all", json!({"minAvailable": 1, "selector": {}}));

    assert_eq!(world.line("n1", "pair").cause, Cause::Majority);
}

#[test]
fn each_link_of_a_chain_adds_the_period_of_a_health_check_that_has_failed() {
    for (node, failure_threshold, api, web) in [("n1", 1, 25, 35), ("n1", 3, 15, 15), ("n2", 3, 25, 35)] {
        let mut world = World::new();
        world.deploy("db", &["n2"], json!({}));

        let probe = json!({"periodSeconds": 10, "failureThreshold": failure_threshold});
        for (name, needs) in [("api", "db"), ("web", "api")] {
            world.deploy(name, &[node], json!({"containers": [{"name": "main", "readinessProbe": probe}]}));
            world.last("deployments")["metadata"]["annotations"] = depends_on(&[needs]);
        }

        let outcomes = ["api", "web"].map(|name| world.outcome("n2", name));
        assert_eq!(outcomes, [api, web].map(|seconds| DownFor { seconds }), "{node} {probe}");
    }
}

#[test]
fn outages_add_up_if_they_start_at_different_times() {
    let mut world = World::new();
    world.deploy("ballast", &["n1"], memory("3Gi"));
    world.last("pods")["spec"]["priority"] = 9.into();
    world.deploy("db", &["n2"], json!({}));

    // After its eviction, this takes the room of the cache, which then starts on n1.
    world.deploy("search", &["n2"], memory("4Gi"));
    world.last("pods")["spec"]["priority"] = 5.into();
    world.deploy("cache", &["n3"], memory("1Gi"));
    world.last("pods")["spec"]["containers"][0]["readinessProbe"] = json!({"initialDelaySeconds": 10});

    for (name, needs) in [("api", &["db", "cache"][..]), ("web", &["api", "db"][..])] {
        world.deploy(name, &["n1"], json!({}));
        world.last("deployments")["metadata"]["annotations"] = depends_on(needs);
    }

    let outcomes = ["db", "cache", "api", "web"].map(|name| world.outcome("n2", name));
    assert_eq!(outcomes, [15, 10, 25, 25].map(|seconds| DownFor { seconds }));
}

#[test]
fn a_global_service_has_dependencies_too_and_only_it_is_unknown_if_they_cannot_be_read() {
    let mut world = World::new();
    world.deploy("db", &["n2"], json!({}));
    world.add("daemonsets", "shop", "edge", json!({}))["metadata"]["annotations"] = depends_on(&["db"]);
    for node in ["n1", "n2"] {
        let pod = world.add("pods", "shop", &format!("edge-{node}"), json!({"nodeName": node}));
        pod["metadata"]["ownerReferences"] = json!([{"kind": "DaemonSet", "name": "edge", "controller": true}]);
        pod["status"] = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
    }
    for pod in world.all("pods") {
        pod["metadata"]["labels"] = json!({phalanx_api::meta::COMPOSE_PROJECT: "shop"});
    }
    assert_eq!(world.outcome("n2", "edge"), DownFor { seconds: 15 });

    world.forbidden = "/apis/apps/v1/daemonsets";
    assert_eq!(["edge", "db"].map(|name| world.outcome("n2", name)), [Unknown, DownFor { seconds: 15 }]);
    assert_eq!(world.outcome("n1", "edge"), KeepsServing);
}

#[test]
fn a_service_of_one_pod_waits_for_that_pod_and_for_its_turn() {
    for selector in
        [json!({"statefulset.kubernetes.io/pod-name": "store-1"}), json!({"apps.kubernetes.io/pod-index": "1"})]
    {
        let mut world = World::new();
        world.stateful("store", &["n1", "n1", "n2", "n2", "n3"]);
        world.all("pods")[1]["metadata"]["annotations"] = json!({"phalanx.dev/exclusive": "10s"});
        world.expose("second", &["store-1"]);
        world.last("services")["spec"]["selector"] = selector;
        assert_eq!(world.outcome("n1", "store"), KeepsServing);
        assert_eq!(world.outcome("n1", "second"), DownUntilReturn, "the first pod is not fenced");

        world.last("statefulsets")["spec"]["podManagementPolicy"] = "Parallel".into();
        assert_eq!(world.outcome("n1", "second"), DownFor { seconds: 10 });
    }
}

#[test]
fn a_service_of_one_pod_keeps_its_line_when_all_pods_are_lost() {
    let mut world = World::new();
    world.stateful("store", &["n1", "n1"]);
    world.all("pods")[0]["metadata"]["annotations"] = json!({"phalanx.dev/exclusive": "10s"});
    world.expose("second", &["store-1"]);
    world.last("services")["spec"]["selector"] = json!({"statefulset.kubernetes.io/pod-name": "store-1"});

    assert_eq!(["store", "second"].map(|name| world.outcome("n1", name)), [Unknown, DownUntilReturn]);
}

#[test]
fn a_fenced_pod_names_the_toleration_that_outlasts_its_lease() {
    for (tolerated, seconds) in [(5, 10), (3600, 3600)] {
        let mut world = World::new();
        world.deploy("db", &["n2"], json!({"tolerations": [{"operator": "Exists", "tolerationSeconds": tolerated}]}));
        world.last("pods")["metadata"]["annotations"] = json!({"phalanx.dev/exclusive": "10s"});

        let line = world.line("n2", "db");
        assert_eq!(line.outcome, DownFor { seconds });
        assert_eq!(line.remedy.is_some_and(|remedy| remedy.text.contains("tolerationSeconds")), tolerated > 10);
    }
}
