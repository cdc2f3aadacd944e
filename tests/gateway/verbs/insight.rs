//! The output of `why`, `bench api`, `bench schedule` and `bench takeover`.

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
    phalanx.says("why web", full).await;
    assert!(phalanx.ok("why").await.contains("deployment/web: It cannot create new pods"));
    assert!(phalanx.ok("why -A").await.contains("deployment/web -n default: It cannot create new pods"));
    phalanx.fails("why nope", "pods \"nope\" not found").await;
    phalanx.fails("why deploy/", "has no name").await;
    server.end().await;
}

/// Accepts the names of the benchmark's CRD once it exists, as the CRD controller would.
async fn establish(server: &Server) {
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/databases.bench.phalanx.dev";
    let mut admin = server.client().await;
    while admin.get(path).await.code == 404 {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    let names = admin.get(path).await.json()["spec"]["names"].clone();
    let status = json!({"acceptedNames": names, "conditions": [{"type": "Established", "status": "True"}]});
    let accepted = admin.patch(&format!("{path}/status"), &json!({"status": status})).await;
    assert_eq!(accepted.code, 200, "{}", accepted.text);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_benchmark_measures_other_kinds_one_request_at_a_time() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    phalanx.fails("bench api --keep", "name a namespace with -n").await;
    let bench = "bench api --keep -n default --objects 3 --watchers 1 -o json";
    phalanx.fails(&format!("{bench} --only get"), "not found").await;
    let (pods, custom) = (format!("{bench} --kind pods"), format!("{bench} --kind custom"));
    let (pods, custom, ()) = tokio::join!(phalanx.json(&pods), phalanx.json(&custom), establish(&server));
    for rows in [pods, custom] {
        assert_eq!((&rows["patch"]["count"], &rows["event"]["count"]), (&json!(3), &json!(20)), "{rows}");
    }
    // A timeout needs the ordinary client instead of a direct connection.
    let rows = phalanx.json(&format!("{bench} --kind pods --only get --repeat 2 --request-timeout 1m")).await;
    assert_eq!((&rows["get"]["count"], &rows["create"]), (&json!(6), &Value::Null), "{rows}");
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_benchmark_acts_as_an_operator_only_with_its_pod_and_role() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    // No controller publishes the bundle here.
    phalanx.file("ca.crt", server.authority.cert_pem());
    phalanx.ok("create configmap kube-root-ca.crt --from-file ca.crt").await;
    let create = "bench api --keep -n default --objects 3 -o json --only operator-create";
    let get = "bench api --keep -n default --objects 3 -o json --only operator-get --repeat 2";

    assert_eq!(phalanx.json(create).await["operator-create"]["count"], 3);
    assert_eq!(phalanx.json(get).await["operator-get"]["count"], 6);
    let last = phalanx.json("get configmap operator-0000002 -o json").await;
    assert_eq!(last["data"]["value"], "x".repeat(256));
    phalanx.fails(&format!("{get} --kind pods"), "only with --kind configmaps").await;

    phalanx.ok("delete rolebinding phalanx-bench").await;
    phalanx.fails(get, "User \"system:serviceaccount:default:phalanx-bench\" cannot get").await;

    phalanx.ok("delete pod phalanx-bench").await;
    phalanx.fails(get, "pods \"phalanx-bench\" not found").await;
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
    assert!(steps.len() == 8 && steps.values().all(|step| step["complete"] == true), "{report}");
    for figure in ["bytes_per_s", "memory_mib"] {
        assert!(steps["idle"]["leader"][figure].as_f64().is_some_and(|value| value > 0.0), "{report}");
    }
    for figure in ["idle_leader_packets_per_node_s", "death_server_mb", "leader_sessions_s"] {
        assert!(report["summary"][figure].as_f64().is_some_and(|value| value > 0.0), "{report}");
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn scale_benchmark_does_not_kill_its_only_server() {
    let dir = tempfile::tempdir().unwrap();
    let report = bench("scale --servers 1 --nodes 3 --pods 7 --services 2 --idle 1s --timeout 20s", dir.path()).await;
    let steps = report["steps"].as_object().unwrap();
    assert!(steps.len() == 6 && steps["node_failover"]["complete"] == true, "{report}");
}

/// Runs `phalanx bench` with its files in `dir`, and returns the results.
async fn bench(line: &str, dir: &std::path::Path) -> Value {
    let mut command = Command::new(env!("CARGO_BIN_EXE_phalanx"));
    command.arg("bench").args(line.split(' ')).args(["-o", "json"]);
    command.env("TMPDIR", dir).stdin(Stdio::null()).kill_on_drop(true);
    // `scale` starts a cluster, and then waits for each of its eight steps.
    let output = tokio::time::timeout(10 * WAIT, command.output()).await.expect("it ends").unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}
