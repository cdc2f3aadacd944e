//! Tests `phalanx check` on a real cluster. The rules have unit tests in `src/cli/check`.

use serde_json::Value;

use crate::cluster::support::{Cluster, text};

/// Returns the exit code and the report.
fn check(cluster: &Cluster, more: &[&str]) -> (Option<i32>, Value) {
    let output = cluster.run(&[&["check", "-o", "json"][..], more].concat());
    let report = serde_json::from_slice(&output.stdout);
    (output.status.code(), report.unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&output.stderr))))
}

fn checks(report: &Value) -> &[Value] {
    report["checks"].as_array().expect("checks")
}

fn findings(report: &Value) -> Vec<String> {
    let all = checks(report).iter().flat_map(|one| one["findings"].as_array().expect("findings"));
    all.map(|finding| text(&finding["id"])).collect()
}

#[test]
fn check_reports_what_a_new_cluster_lacks_and_passes_nothing_that_it_may_not_read() {
    let cluster = Cluster::with_nodes(1, 1);
    let token = cluster.must(&["token", "create", "--ttl", "1000"]);
    let (code, report) = check(&cluster, &[]);
    let mut found = findings(&report);
    let last = found.pop().expect("findings");
    let id = last.strip_prefix("tokens:join/").expect("the token");
    let lacks = [
        "encryption-at-rest:secrets",
        "audit-log:n1",
        "backups:schedule",
        "pod-security:runtimeclass/process",
        "pod-security:node/n1",
        "pod-security:default",
        "network-policies:default",
        "image-policy:n1",
    ];
    assert_eq!(code, Some(1));
    assert_eq!(found, lacks, "built-in roles and namespaces cause no findings");

    cluster.refused(&["token", "delete", id, "--as", "eve"]);
    cluster.must(&["token", "delete", token.trim()]);
    assert!(cluster.refused(&["token", "delete", id]).contains("there is no join token"));
    assert_eq!(check(&cluster, &["--skip", &lacks.join(",")]).0, Some(0));

    let (code, report) = check(&cluster, &["--as", "eve"]);
    assert_eq!(code, Some(3));
    assert!(checks(&report).iter().all(|one| one["status"] == "unknown"), "{report:#}");
    assert_eq!(cluster.run(&["check", "--skip", "typo"]).status.code(), Some(2));
}
