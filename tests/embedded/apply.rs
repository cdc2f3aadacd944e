//! `apply --progress` and `rollout status` against real controllers.

use std::path::Path;
use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use super::*;

#[tokio::test]
async fn a_release_that_is_rolled_back_fails_apply_and_rollout_status() {
    tokio::join!(releases("Deployment"), releases("StatefulSet"), releases("DaemonSet"));
}

#[tokio::test]
async fn version_fails_only_for_a_cluster_that_was_named() {
    let home = tempfile::tempdir().expect("a directory");
    ends(start(home.path(), "version"), 0, "`phalanx up` starts one").await;
    ends(start(home.path(), "version --kubeconfig missing"), 1, "there is no kubeconfig").await;
}

async fn releases(kind: &str) {
    // The bad release crashes only once both commands are watching it.
    let (allow_crash, may_crash) = tokio::sync::watch::channel(false);
    let crash = move |_: TaskContext| {
        let mut may_crash = may_crash.clone();
        async move {
            let _ = may_crash.wait_for(|may| *may).await;
            Err::<(), String>("no database".to_owned())
        }
    };
    let cluster = Cluster::builder().task("serve", serve).task("crash", crash).start().await.expect("started");
    let home = tempfile::tempdir().expect("a directory");
    std::fs::write(home.path().join("config"), cluster.kubeconfig().await.expect("credentials")).expect("written");

    let phalanx = |line: &str| start(home.path(), &format!("{line} --kubeconfig config"));
    let apply = |task: &str, monitor_s: u32| {
        let asks = format!("{{phalanx.dev/auto-rollback: 'true', phalanx.dev/rollback-monitor: '{monitor_s}'}}");
        let manifest = deployment("web", task, 1).replace("Deployment", kind).replace("replicas: 1, ", "");
        let manifest = manifest.replace("name: web", &format!("name: web, annotations: {asks}"));
        std::fs::write(home.path().join("web.yaml"), manifest).expect("written");
        phalanx("apply -f web.yaml --progress")
    };
    ends(apply("serve", 1), 0, "/web is up").await;
    ends(phalanx("logs web"), 0, " serves").await;

    let applying = has_printed(apply("crash", 120)).await;
    let watching = has_printed(phalanx("rollout status -f web.yaml")).await;
    allow_crash.send_replace(true);
    ends(applying, 1, "was rolled back: ").await;
    ends(watching, 1, "was rolled back: ").await;

    ends(apply("serve", 1), 0, "/web is up").await;
    cluster.shutdown().await.expect("shut down");
}

fn start(home: &Path, line: &str) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_phalanx"));
    command.args(line.split_whitespace()).current_dir(home).env("HOME", home);
    command.env_remove("KUBECONFIG").env("PHALANX_DIR", home.join("cluster"));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.kill_on_drop(true).spawn().expect("started")
}

async fn has_printed(mut child: Child) -> Child {
    let mut lines = BufReader::new(child.stdout.as_mut().expect("piped")).lines();
    tokio::time::timeout(WITHIN, lines.next_line()).await.expect("in time").expect("a line");
    child
}

async fn ends(child: Child, code: i32, expected: &str) {
    let output = tokio::time::timeout(WITHIN, child.wait_with_output()).await.expect("in time").expect("ended");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.code() == Some(code) && text.contains(expected), "expected {code}, {expected:?}: {text}");
}
