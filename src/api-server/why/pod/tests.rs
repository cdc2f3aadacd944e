//! Findings for each pod problem, given the pod's status and events.

use serde_json::json;

use super::*;
use crate::container::speakers;
use crate::{Told, explain};

/// A pod on n1 with one container in this state.
fn pod(state: Value) -> Value {
    json!({
        "kind": "Pod", "metadata": {"name": "p", "namespace": "d", "uid": "u", "labels": {"app": "a"}},
        "spec": {"nodeName": "n1", "containers": [{
            "name": "c", "image": "web:1", "resources": {"limits": {"memory": "64Mi"}},
            "readinessProbe": {"httpGet": {"path": "/healthz", "port": 80}},
        }]},
        "status": {"phase": "Running", "containerStatuses": [state]},
    })
}

fn waiting(reason: &str, message: &str) -> Value {
    pod(json!({"name": "c", "state": {"waiting": {"reason": reason, "message": message}}}))
}

fn crashed(last: Value) -> Value {
    let state = json!({"waiting": {"reason": "CrashLoopBackOff", "message": "back-off"}});
    pod(json!({"name": "c", "restartCount": 3, "state": state, "lastState": {"terminated": last}}))
}

fn event(reason: &str, message: &str) -> Value {
    let whom = json!({"kind": "Pod", "name": "p", "uid": "u", "fieldPath": "spec.containers{c}"});
    json!({"type": "Warning", "reason": reason, "message": message, "involvedObject": whom})
}

fn said(facts: &Facts) -> String {
    explain(facts).iter().map(Told::line).collect::<Vec<_>>().join("\n")
}

fn why(object: Value, events: &[Value]) -> String {
    said(&Facts { object, events: events.to_vec(), ..Facts::default() })
}

#[test]
fn only_the_process_of_its_node_keeps_a_lone_task() {
    for (class, expected) in [("task", "while its node's process answers"), ("oci", "while it or its machine answers")]
    {
        let mut object = pod(json!({"name": "c", "ready": true, "state": {"running": {}}}));
        object["metadata"]["ownerReferences"] = json!([{"kind": "ReplicaSet", "uid": "web", "controller": true}]);
        object["spec"]["runtimeClassName"] = class.into();
        object["status"]["conditions"] =
            json!([{"type": "Ready", "status": "True"}, {"type": meta::SUSPECT, "status": "True"}]);

        let classes = HashMap::from([("web".to_owned(), Some(Reason::OneReplica))]);
        let said = said(&Facts { object, classes, ..Facts::default() });
        assert!(said.contains(expected), "{said}");
    }
}

#[test]
fn an_account_that_may_not_read_nodes_learns_of_a_silent_node_from_the_pod() {
    let mut pod = pod(json!({"name": "c", "ready": true, "state": {"running": {}}}));
    pod["status"]["conditions"] =
        json!([{"type": "Ready", "status": "True"}, {"type": meta::SUSPECT, "status": "True"}]);
    let said = why(pod, &[event("NodeSuspect", "Node n1 is lost")]);
    assert!(said.contains("It may still be running there") && !said.contains("cannot start"), "{said}");
}

#[test]
fn pod_on_unresponsive_node_reports_wait_reason_and_remedy() {
    let ready = json!({"type": "Ready", "status": "Unknown", "message": "Node stopped renewing its lease."});
    let node = json!({"metadata": {"name": "n2"}, "status": {"conditions": [ready]}});
    let proof = "`phalanx taint node n2 node.kubernetes.io/out-of-service:NoExecute`";
    for (owner, annotations, says, helps) in [
        (
            "StatefulSet",
            json!({meta::EXCLUSIVE_DEFAULT: "false"}),
            "not started elsewhere",
            vec![proof, meta::EXCLUSIVE],
        ),
        ("Job", json!({}), "until it is evicted", vec![proof]),
        ("ReplicaSet", json!({meta::DISPLACED: "true"}), "an extra replica", vec![]),
        ("StatefulSet", json!({meta::EXCLUSIVE: "10s"}), "It is fenced", vec![]),
    ] {
        let owners = json!([{"kind": owner, "controller": true}]);
        let metadata = json!({"name": "p", "ownerReferences": owners, "annotations": annotations});
        let pod = json!({"metadata": metadata, "spec": {"nodeName": "n2"}});
        let facts = Facts { nodes: vec![node.clone()], ..Facts::default() };
        let said = format!("{:?}", lost_node(&pod, &facts).expect("its node is silent"));
        assert!(said.contains(says) && helps.iter().all(|help| said.contains(help)), "{said}");
    }
}

#[test]
fn each_problem_has_a_message_and_remedy() {
    let unplaced = |message: &str| {
        let condition = json!({"type": "PodScheduled", "status": "False", "message": message});
        json!({"kind": "Pod", "metadata": {"name": "p"}, "spec": {}, "status": {"phase": "Pending", "conditions": [condition]}})
    };
    let mut gated = unplaced("");
    gated["spec"]["schedulingGates"] = json!([{"name": "x.org/later"}]);
    let unready = pod(json!({"name": "c", "ready": false, "started": true, "state": {"running": {}}}));
    let probe = event("Unhealthy", "Readiness probe failed: HTTP probe failed with statuscode: 503");
    let creating = waiting("ContainerCreating", "");
    let mount = event("FailedMount", "configmap \"conf\" not found [MissingObject]");
    let disk =
        event("FailedMount", "volume v has volumeMode Block, but is specified in volumeMounts [BlockVolumeMounted]");
    let evicted = |message: &str| {
        json!({"kind": "Pod", "metadata": {"name": "p"}, "spec": {},
            "status": {"phase": "Failed", "reason": "Evicted", "message": message}})
    };
    let mut ended = pod(json!({"name": "c", "state": {"terminated": {"exitCode": 0}}}));
    ended["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    let mounted =
        event("FailedUnMount", "CSI driver d: busy; if that driver is gone permanently, delete the pod with --force");
    for (object, events, obstacle, help) in [
        (ended, vec![mounted], "waiting for volume drivers: CSI driver d: busy", "with --force."),
        (
            unplaced("0/2 nodes are available: 2 Insufficient cpu. What would help: free 1 of cpu on n1."),
            vec![],
            "p: None of the 2 nodes can run it: 2 lack free cpu. What",
            "help: free 1 of cpu on n1.",
        ),
        (gated, vec![], "it is gated by x.org/later", "must remove them"),
        (
            waiting("ImagePullBackOff", "not found [ImageNotFound]"),
            vec![],
            "cannot get its image web:1: not found.",
            "correct the image name or tag, or if you built it here",
        ),
        (
            waiting(
                "ErrImagePull",
                "docker.io: failed to lookup address information: Temporary failure in name resolution [RegistryUnreachable]",
            ),
            vec![],
            "cannot get its image web:1: docker.io: failed to lookup",
            "check that the node can reach that host, or if you built it here, run `phalanx",
        ),
        (
            waiting("CreateContainerConfigError", "secret \"s\" not found [MissingObject]"),
            vec![],
            "secret \"s\" not found.",
            "create the missing object",
        ),
        (
            unready,
            vec![probe],
            "is running but not ready: Readiness probe failed: HTTP",
            "readinessProbe (httpGet /healthz)",
        ),
        (creating.clone(), vec![disk], "v has volumeMode Block", "list it in volumeDevices"),
        (creating, vec![mount], "cannot start on n1: configmap \"conf\" not found.", "create the missing object"),
        (
            crashed(json!({"exitCode": 127})),
            vec![],
            "its command was not found. It has been restarted 3 times",
            "correct its",
        ),
        (
            crashed(json!({"exitCode": 137, "reason": "OOMKilled"})),
            vec![],
            "exceeded its memory limit of 64Mi.",
            "raise",
        ),
        (
            evicted("The node was low on resource: memory [NodePressure]"),
            vec![],
            "It has failed permanently: The node was low on resource: memory.",
            "requests to match actual usage",
        ),
        (
            evicted("Usage of EmptyDir volume \"tmp\" exceeds the limit \"1Mi\". [EmptyDirLimit]"),
            vec![],
            "exceeds the limit \"1Mi\".",
            "raise the sizeLimit of that volume",
        ),
        (
            evicted("Container c exceeded its local ephemeral storage limit \"5Mi\". [EphemeralStorageLimit]"),
            vec![],
            "storage limit \"5Mi\".",
            "raise its ephemeral-storage limit",
        ),
    ] {
        let said = why(object, &events);
        assert!(said.contains(obstacle) && said.contains(help), "{said}\nlacks {obstacle:?} or {help:?}");
        assert_eq!(said.lines().count(), 1, "{said}");
    }
}

#[test]
fn a_memory_limit_is_blamed_only_if_there_is_one() {
    let mut killed = crashed(json!({"exitCode": 137, "reason": "OOMKilled"}));
    let resources = std::mem::replace(&mut killed["spec"]["containers"][0]["resources"], json!({}));
    let said = why(killed.clone(), &[]);
    assert!(said.contains("its node ran out of memory") && !said.contains("limit"), "{said}");

    killed["spec"]["resources"] = resources;
    assert!(why(killed, &[]).contains("its pod exceeded its memory limit of 64Mi"));
}

#[test]
fn image_is_named_once_before_its_error() {
    let unsigned = "image pull failed for web:1 because the signature validation failed: it has no signature";
    for (reason, message, expected, help) in [
        (
            "ErrImagePull",
            "cannot pull docker.io/library/web:1: r: gone [ImageNotFound]",
            "r: gone",
            "correct the image",
        ),
        ("SignatureValidationFailed", unsigned, "it has no signature", "sign the image"),
        ("ErrImagePull", "/d: full [DiskFull]", "/d: full", "free disk space"),
        ("ErrImagePull", "/d: fixed [DiskReadOnly]", "/d: fixed", "look for disk errors"),
        ("ErrImagePull", "r: untrusted [RegistryCertificate]", "r: untrusted", "give the registry a valid"),
    ] {
        let later = format!("Back-off pulling image \"web:1\": {reason}: {message}");
        for waits in [waiting(reason, message), waiting("ImagePullBackOff", &later)] {
            let said = why(waits, &[]);
            let begins = format!("pod/p: Container c cannot get its image web:1: {expected}. What would help: {help}");
            assert!(said.starts_with(&begins), "{said}");
        }
    }
    let said = why(waiting("ImagePullBackOff", "Back-off pulling image \"web:1\""), &[]);
    assert!(said.contains("its image web:1: Back-off pulling image \"web:1\"."), "others say no more: {said}");

    let of_volume = "Back-off pulling image \"r/data:1\": ErrImagePull: cannot pull r/data:1: r: gone";
    let said = why(waiting("ImagePullBackOff", of_volume), &[]);
    assert!(said.contains("cannot get the image r/data:1: r: gone."), "{said}");
}

#[test]
fn pod_waiting_for_volume_provisioning_reports_it() {
    let pod = |volume: Value| {
        let spec = json!({"volumes": [volume]});
        json!({"kind": "Pod", "metadata": {"name": "p", "namespace": "d"}, "spec": spec, "status": {"phase": "Pending"}})
    };
    let claim =
        |name: &str, phase: &str| json!({"metadata": {"name": name, "namespace": "d"}, "status": {"phase": phase}});
    let told = |volume: Value, claims: Vec<Value>| {
        said(&Facts { object: pod(volume), others: [("PersistentVolumeClaim", claims)].into(), ..Facts::default() })
    };
    let named = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
    let waits = told(named.clone(), vec![claim("data", "Pending")]);
    assert!(waits.contains("the volume for its claim data") && waits.contains("phalanx why pvc/data"), "{waits}");
    assert!(told(json!({"name": "v", "ephemeral": {}}), vec![claim("p-v", "Pending")]).contains("its claim p-v"));
    assert!(told(named.clone(), vec![claim("data", "Bound")]).contains("has not processed it yet"));

    // The claim was created after the pod, so the scheduler's message is stale.
    let message = "0/3 nodes are available: persistentvolumeclaim \"data\" not found.";
    let mut early = pod(named);
    early["status"]["conditions"] = json!([{"type": "PodScheduled", "status": "False", "message": message}]);
    for (claims, expected) in [
        (vec![claim("data", "Pending")], "the volume for its claim data"),
        (vec![claim("other", "Pending")], "create that claim, or use an existing one"),
    ] {
        let facts =
            Facts { object: early.clone(), others: [("PersistentVolumeClaim", claims)].into(), ..Facts::default() };
        assert!(said(&facts).contains(expected), "{}", said(&facts));
    }
}

#[test]
fn earlier_scheduling_failure_is_not_blamed_after_binding() {
    let unplaced = event("FailedScheduling", "0/3 nodes are available: persistentvolumeclaim \"data\" not found.");
    let creating = || waiting("ContainerCreating", "");
    assert_eq!(why(creating(), std::slice::from_ref(&unplaced)), "pod/p: It is starting on n1.");
    let mount = event("FailedMount", "configmap \"conf\" not found [MissingObject]");
    assert!(why(creating(), &[mount, unplaced]).contains("cannot start on n1: configmap \"conf\" not found."));
}

#[test]
fn earlier_mount_failure_is_not_blamed_during_a_pull() {
    let mount = event("FailedMount", "configmap \"conf\" not found [MissingObject]");
    let mut pull = event("Pulling", "Pulling image \"web\"");
    pull["type"] = json!("Normal");

    assert_eq!(why(waiting("ContainerCreating", ""), &[mount, pull]), "pod/p: It is pulling an image on n1.");
}

#[test]
fn crash_shows_exit_code_and_last_log_lines() {
    let object = crashed(json!({"exitCode": 3, "reason": "Error"}));
    assert_eq!(speakers(&object), [("c", false)]);
    let logs = [(("p".to_owned(), "c".to_owned()), "no database".to_owned())].into();
    let said = said(&Facts { object, logs, ..Facts::default() });
    let expected = "pod/p: Container c exited with code 3. It has been restarted 3 times, with increasing back-off. \
                    Last log output: \"no database\".";
    assert_eq!(said, expected);
}

#[test]
fn signal_exit_code_is_explained() {
    for (code, meaning) in [(139, "SIGSEGV: segmentation fault"), (143, "SIGTERM: termination requested")] {
        let said = why(crashed(json!({"exitCode": code})), &[]);
        assert!(said.contains(&format!("Container c exited with code {code} ({meaning}).")), "{said}");
    }
}

#[test]
fn container_stopped_by_probe_is_not_reported_as_killed() {
    let events = [
        event("Unhealthy", "Liveness probe failed: timeout"),
        event("Killing", "Container c failed liveness probe, will be restarted"),
    ];
    let killed = || crashed(json!({"exitCode": 137, "reason": "Error"}));
    assert!(why(killed(), &events).contains("stopped because a probe failed: Liveness probe failed: timeout."));
    assert!(why(killed(), &[]).contains("was killed (exit code 137)"));
    let silent = [event("Unhealthy", "Liveness probe failed: "), events[1].clone()];
    let said = why(killed(), &silent);
    assert!(said.contains("stopped because a probe failed: Liveness probe failed. It has"), "{said}");
}

#[test]
fn hook_failure_is_not_reported_as_external_termination() {
    let events = [event("Killing", "FailedPostStartHook")];
    let said = why(crashed(json!({"exitCode": 143, "reason": "Error"})), &events);
    assert!(said.contains("was stopped because its postStart hook failed.") && !said.contains("SIGTERM"), "{said}");
}

#[test]
fn exclusive_pod_stays_although_its_node_is_gone() {
    let of = |labels: Value| {
        let mut object = waiting("ContainerCreating", "");
        object["metadata"]["labels"] = labels;
        said(&Facts { object, knows_nodes: true, ..Facts::default() })
    };
    let stays = of(json!({"statefulset.kubernetes.io/pod-name": "p"}));
    assert!(
        stays.contains("There is no node n1. The pod is kept") && stays.contains("delete pod p -n d --force"),
        "{stays}"
    );
    assert!(of(json!({})).contains("There is no node n1: the pod will be deleted soon."));
}

#[test]
fn clean_exit_after_probe_kill_gets_no_advice_to_keep_running() {
    let mut killing = event("Killing", "Container c failed liveness probe, will be restarted");
    killing["lastTimestamp"] = json!("2026-01-01T00:01:00Z");
    let events = [event("Unhealthy", "Liveness probe failed: timeout"), killing];
    let ran = |code: i64, from: &str, until: &str| {
        let [from, until] = [from, until].map(|time| format!("2026-01-01T00:{time}Z"));
        why(crashed(json!({"exitCode": code, "startedAt": from, "finishedAt": until})), &events)
    };
    for (code, from, until, is_probes) in [
        (0, "00:00", "01:02", true),
        (2, "00:00", "01:00", true),
        (0, "01:10", "01:20", false),
        (2, "01:00", "01:01", false),
        (137, "01:10", "01:20", false),
    ] {
        let said = ran(code, from, until);
        assert_eq!(
            said.contains("stopped because a probe failed: Liveness probe failed: timeout."),
            is_probes,
            "{said}"
        );
    }
}

#[test]
fn running_init_container_is_reported_as_the_blocker() {
    let mut object = waiting("PodInitializing", "");
    object["status"]["initContainerStatuses"] = json!([{"name": "wait", "state": {"running": {}}}]);
    assert_eq!(speakers(&object), [("wait", false)]);
    assert_eq!(why(object, &[]), "pod/p: It is waiting for init container wait to finish.");
}

#[test]
fn pod_stuck_terminating_names_its_blocker() {
    let mut object = pod(json!({"name": "c", "state": {"terminated": {"exitCode": 0}}}));
    object["metadata"]["deletionTimestamp"] = json!("1970-01-01T00:00:00Z");
    let now = jiff::Timestamp::from_second(90).unwrap();
    let late = said(&Facts { object: object.clone(), now, ..Facts::default() });
    assert!(late.contains("It should have terminated 90s ago, but n1 has not confirmed it."), "{late}");
    object["metadata"]["finalizers"] = json!(["x.org/keep"]);
    object["metadata"]["managedFields"] =
        json!([{"manager": "keeper", "fieldsV1": {"f:metadata": {"f:finalizers": {"v:\"x.org/keep\"": {}}}}}]);
    let held = said(&Facts { object, now, ..Facts::default() });
    assert!(held.contains("x.org/keep is still among its finalizers, which keeper set."), "{held}");
}

#[test]
fn a_budget_that_keeps_a_pod_on_a_cordoned_node_is_named() {
    let ready = json!([{"type": "Ready", "status": "True"}]);
    let mut object = pod(json!({"name": "c", "ready": true, "state": {"running": {}}}));
    object["status"]["conditions"] = ready.clone();
    let node = |cordoned: bool| {
        let status = json!({"conditions": ready});
        json!({"kind": "Node", "metadata": {"name": "n1"}, "spec": {"unschedulable": cordoned}, "status": status})
    };
    let budget = |allowed: i64| {
        json!({
            "metadata": {"name": "b", "namespace": "d"}, "spec": {"selector": {"matchLabels": {"app": "a"}}},
            "status": {"disruptionsAllowed": allowed, "currentHealthy": 2, "desiredHealthy": 2},
        })
    };
    let facts = |cordoned, allowed| Facts {
        object: object.clone(),
        nodes: vec![node(cordoned)],
        budgets: vec![budget(allowed)],
        ..Facts::default()
    };
    assert!(said(&facts(true, 0)).contains("the PodDisruptionBudget b requires 2 healthy pods, and there are 2."));
    assert_eq!((said(&facts(true, 1)), said(&facts(false, 0))), (String::new(), String::new()));
    let drained = Facts { object: node(true), pods: vec![object.clone()], ..facts(true, 0) };
    assert_eq!(explain(&drained).len(), 2, "the node is cordoned, and its pod cannot leave");
}

#[test]
fn the_thread_limit_is_named_whether_or_not_the_pod_survives_it() {
    let events = vec![event("PIDLimitReached", "The pod has reached a limit")];
    let crash = why(crashed(json!({"exitCode": 1})), &events);
    assert!(crash.contains("exited with code 1") && crash.contains("pod/p: The pod has reached a limit."), "{crash}");

    let mut object = pod(json!({"name": "c", "ready": true, "state": {"running": {}}}));
    object["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    let facts = Facts { object, events, ..Facts::default() };
    assert_eq!(said(&facts), "");
    assert_eq!(well(&facts, "No problems found"), "It is running. The pod has reached a limit.");
}
