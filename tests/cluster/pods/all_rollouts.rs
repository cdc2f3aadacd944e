//! A node dies while every kind of workload is being updated or is running.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::support::{Cluster, is_ready, text};

const NODES: usize = 4;
const INDEXES: usize = 6;

/// Returns a workload whose pods carry its name as a label and its version in the image.
fn workload(kind: &str, name: &str, version: u32, command: &str, more: &Value) -> String {
    let own_name = json!({"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}});
    let container =
        json!({"name": "c", "image": format!("x:{version}"), "command": ["sh", "-c", command], "env": [own_name]});
    let mut object = json!({
        "apiVersion": if kind == "Job" { "batch/v1" } else { "apps/v1" },
        "kind": kind,
        "metadata": {"name": name},
        "spec": {"template": {
            "metadata": {"labels": {"app": name}},
            "spec": {"terminationGracePeriodSeconds": 1, "containers": [container]},
        }},
    });
    if kind == "Job" {
        object["spec"]["template"]["spec"]["restartPolicy"] = "Never".into();
    } else {
        object["spec"]["selector"] = json!({"matchLabels": {"app": name}});
    }
    for (field, value) in more.as_object().expect("fields") {
        object["spec"][field] = value.clone();
    }
    object.to_string()
}

fn fenced(workload: &str) -> String {
    let mut workload: Value = serde_json::from_str(workload).expect("JSON");
    workload["spec"]["template"]["metadata"]["annotations"] = json!({"phalanx.dev/exclusive": "true"});
    workload.to_string()
}

fn of<'a>(pods: &'a [Value], app: &'a str) -> impl Iterator<Item = &'a Value> {
    pods.iter().filter(move |pod| pod["metadata"]["labels"]["app"] == app)
}

/// Returns whether each workload has the wanted number of ready pods at `version`, and no other pods except on the lost
/// node.
fn run(pods: &[Value], version: u32, wanted: &[(&str, usize)], lost: &str) -> bool {
    let image = format!("x:{version}");
    wanted.iter().all(|(app, count)| {
        let near: Vec<_> = of(pods, app).filter(|pod| pod["spec"]["nodeName"] != lost).collect();
        near.len() == *count
            && near.iter().all(|pod| is_ready(pod) && pod["spec"]["containers"][0]["image"] == image.as_str())
    })
}

#[test]
fn node_death_blocks_no_rollout_and_duplicates_no_exclusive_pod() {
    let cluster = Cluster::with_nodes(u32::try_from(NODES).expect("few"), 1);
    let locks = cluster.dir().join("locks");
    std::fs::create_dir(&locks).expect("made");
    let locks = locks.display();
    // Each pod holds a lock for as long as its process runs.
    let exclusive =
        format!("exec 9>>{locks}/$POD; flock -n 9 || echo $POD >>{locks}/twice; echo >>{locks}/began; exec sleep 1000");
    let all = |version| {
        let sleeps = "exec sleep 1000";
        [
            workload("Deployment", "web", version, sleeps, &json!({"replicas": 4})),
            fenced(&workload("StatefulSet", "db", version, &exclusive, &json!({"replicas": 3, "serviceName": "db"}))),
            workload("DaemonSet", "eye", version, sleeps, &json!({})),
        ]
        .join("\n---\n")
    };
    cluster.apply(&all(1));
    let whole = [("web", 4), ("db", 3), ("eye", NODES)];
    cluster.wait_for("all run", || run(&cluster.list("pods").unwrap_or_default(), 1, &whole, ""));

    let spec = json!({"completions": INDEXES, "parallelism": 3, "completionMode": "Indexed"});
    cluster.apply(&format!("{}\n---\n{}", all(2), workload("Job", "sum", 2, "sleep 0.3", &spec)));
    let mut victim = String::new();
    cluster.wait_for("the updates have begun", || {
        let pods = cluster.list("pods").unwrap_or_default();
        // The server must survive. The first of these pods is updated last.
        let mut stateful: Vec<_> = of(&pods, "db").filter(|pod| pod["spec"]["nodeName"] != "n1").collect();
        stateful.sort_by_key(|pod| text(&pod["metadata"]["name"]));
        victim = stateful.first().map(|pod| text(&pod["spec"]["nodeName"])).unwrap_or_default();
        !victim.is_empty() && pods.iter().any(|pod| pod["spec"]["containers"][0]["image"] == "x:2")
    });
    // Kill only the node's process. Its containers keep running, except for exclusive ones.
    cluster.kill_process(&victim);
    let left = [("web", 4), ("db", 3), ("eye", NODES - 1)];
    cluster
        .wait_for("all are updated without it", || run(&cluster.list("pods").unwrap_or_default(), 2, &left, &victim));
    // A Job's pod may still be running there, so it is replaced only after the node is marked out of service.
    let taint = "node.kubernetes.io/out-of-service:NoSchedule";
    cluster.must(&["taint", "node", &victim, taint]);
    cluster.wait_for("the job is complete", || {
        let jobs = cluster.list("jobs.batch").unwrap_or_default();
        let mut conditions = jobs.iter().flat_map(|job| job["status"]["conditions"].as_array().into_iter().flatten());
        conditions.any(|told| told["type"] == "Complete" && told["status"] == "True")
    });
    let jobs = cluster.listed("jobs.batch");
    let status = &jobs[0]["status"];
    assert_eq!((&status["completedIndexes"], &status["succeeded"]), (&json!("0-5"), &json!(INDEXES)), "{status}");
    let pods = cluster.listed("pods");
    let succeeded = of(&pods, "sum").filter(|pod| pod["status"]["phase"] == "Succeeded");
    let indexes: Vec<String> =
        succeeded.map(|pod| text(&pod["metadata"]["labels"]["batch.kubernetes.io/job-completion-index"])).collect();
    assert_eq!((indexes.len(), indexes.iter().collect::<BTreeSet<_>>().len()), (INDEXES, INDEXES), "{indexes:?}");

    // The node returns with its old pods, which are replaced or stopped.
    cluster.must(&["taint", "node", &victim, &format!("{taint}-")]);
    cluster.must(&["chaos", "start", &victim]);
    cluster.must(&["delete", "job", "sum"]);
    cluster.wait_for("its daemon is updated, too", || run(&cluster.list("pods").unwrap_or_default(), 2, &whole, ""));
    cluster.settled(4 + 3 + NODES);
    let began = std::fs::read_to_string(cluster.dir().join("locks/began")).expect("they ran");
    assert!(began.lines().count() >= 6, "three pods, each of two versions: {began:?}");
    let twice = std::fs::read_to_string(cluster.dir().join("locks/twice")).unwrap_or_default();
    assert_eq!(twice, "", "ran while an earlier one of its name did");
}
