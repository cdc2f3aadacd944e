//! The output of `why`, `bench schedule` and `bench takeover`.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn why_reports_what_blocks_an_object() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    let pod = "apiVersion: v1\nkind: Pod\nmetadata: {name: later}\nspec:\n  schedulingGates: [{name: x.org/later}]\n  \
               containers: [{name: c, image: i}]\n";
    phalanx.file("pod.yaml", pod);
    phalanx.file("web.yaml", DEPLOYMENT);
    phalanx.file("cm.yaml", CONFIG_MAP);
    phalanx.ok("apply -f pod.yaml -f web.yaml -f cm.yaml").await;
    for line in ["why later", "why pod/later", "why pod later"] {
        let said = phalanx.ok(line).await;
        assert!(said.starts_with("pod/later: It cannot be scheduled yet: it is gated by x.org/later."), "{said}");
    }
    let all = phalanx.json("why pod/later cm/cm1 -o json").await;
    assert_eq!((&all[0]["object"], &all[0]["obstacles"][0]["objects"][0]), (&json!("pod/later"), &json!("pod/later")));
    assert_eq!((&all[1]["object"], &all[1]["obstacles"]), (&json!("configmap/cm1"), &json!([])));
    // No controller runs here, and this server reports a full disk.
    let full = "deployment/web: It cannot create new pods: the servers' disks are full. What would help: \
                free disk space on n1; see `phalanx status` for details.\n";
    phalanx.says("why deploy/web", full).await;
    phalanx.fails("why nope", "pods \"nope\" not found").await;
    phalanx.fails("why deploy/", "has no name").await;
    server.end().await;
}

#[tokio::test]
async fn scheduler_benchmark_needs_no_cluster_and_cleans_up() {
    let dir = tempfile::tempdir().unwrap();
    let rows = bench("schedule --nodes 9 --pods 200 --affinity --spread", dir.path()).await;
    assert_eq!((&rows["place"]["count"], &rows["create"]["count"]), (&json!(200), &json!(209)));
    assert!((1..=200).contains(&rows["bind"]["count"].as_u64().unwrap()), "{rows}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn takeover_benchmark_runs_with_and_without_warm_cache() {
    let dir = tempfile::tempdir().unwrap();
    let rows = bench("takeover --objects 220", dir.path()).await;
    for leader in ["cold", "warm"] {
        for figure in ["bound_ms", "replaced_ms"] {
            assert!(rows[leader][figure].as_f64().is_some_and(|ms| ms > 0.0), "{rows}");
        }
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn scale_benchmark_runs_all_steps_with_light_agents() {
    let dir = tempfile::tempdir().unwrap();
    let report = bench("scale --nodes 3 --pods 7 --services 2 --idle 1s --timeout 20s", dir.path()).await;
    let steps = report["steps"].as_object().unwrap();
    assert!(steps.len() == 7 && steps.values().all(|step| step["complete"] == true), "{report}");
    for figure in ["bytes_per_s", "memory_mib"] {
        assert!(steps["idle"]["leader"][figure].as_f64().is_some_and(|value| value > 0.0), "{report}");
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

/// Runs `phalanx bench` with its files in `dir`, and returns the results.
async fn bench(line: &str, dir: &std::path::Path) -> Value {
    let mut command = Command::new(env!("CARGO_BIN_EXE_phalanx"));
    command.arg("bench").args(line.split(' ')).args(["-o", "json"]);
    command.env("TMPDIR", dir).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(WAIT, command.output()).await.expect("it ends").unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}
