//! Runs Helm through the lifecycle of the chart in `tests/clients/shop`, which has many kinds and a hook. `.ci/run`
//! installs Helm.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use phalanx_test_support::skip;
use tokio::process::Command;

use super::*;

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/shop");

/// Runs helm and returns whether it succeeded, and its output. Returns `None` if helm is missing.
async fn helm(home: &Path, line: &str) -> Option<(bool, String)> {
    let mut command = Command::new("helm");
    command.args(line.split_whitespace()).env("HOME", home).env("KUBECONFIG", home.join("kubeconfig"));
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(WITHIN, output).await.expect("it ends in time").ok()?;
    let said = [output.stdout, output.stderr].concat();
    Some((output.status.success(), String::from_utf8_lossy(&said).into_owned()))
}

#[tokio::test]
async fn a_chart_is_installed_upgraded_rolled_back_and_removed() {
    let dir = tempfile::tempdir().expect("tempdir");
    if helm(dir.path(), "version").await.is_none() {
        return skip("helm on the PATH; see .ci/run");
    }
    let migrations = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&migrations);
    let builder = Cluster::builder().task("serve", serve).task("migrate", move |_: TaskContext| {
        counter.fetch_add(1, Ordering::SeqCst);
        async { Ok::<(), String>(()) }
    });
    let cluster = builder.start().await.expect("started");
    let kubeconfig = cluster.kubeconfig().await.expect("credentials");
    std::fs::write(dir.path().join("kubeconfig"), kubeconfig).expect("written");
    for (line, succeeds, says, replicas) in [
        (format!("install shop {CHART} --wait --timeout 55s"), true, "STATUS: deployed", 1),
        (format!("upgrade shop {CHART} --set replicas=2 --wait --timeout 55s"), true, "STATUS: deployed", 2),
        (format!("upgrade shop {CHART} --set replicas=-1"), false, "must be greater than or equal to 0", 2),
        ("rollback shop 1 --wait --timeout 55s".to_owned(), true, "Rollback was a success", 1),
    ] {
        let (succeeded, said) = helm(dir.path(), &line).await.expect("it runs");
        assert!(succeeded == succeeds && said.contains(says), "helm {line}: {said}");
        cluster.wait_for("default", "web", ready(replicas), WITHIN).await.expect("as many as the release has");
    }
    assert_eq!(migrations.load(Ordering::SeqCst), 1, "the hook is for the installation alone");
    let (succeeded, said) = helm(dir.path(), "uninstall shop").await.expect("it runs");
    assert!(succeeded, "{said}");
    cluster.wait_gone::<Deployment>("default", "web", WITHIN).await.expect("gone");
    cluster.shutdown().await.expect("shut down");
}
