//! Tests the pages that act on an object, or follow it, while somebody else changes it too.

use serde_json::{Value, json};

use super::browser::Browser;
use super::{Session, markup_pod};
use crate::cluster::support::{Cluster, text};

const WEB: &str = "#/object/apps/deployments/default/web";

#[test]
fn console_has_the_commands_status_for_good_slow_and_failing_rollouts() {
    let Some(mut session) = Session::start(1, &[("web", 1)]) else { return };
    let Session { browser, cluster, .. } = &mut session;
    let roll_out = |container: Value| {
        let patch = json!({"spec": {"template": {"spec": {"containers": [container]}}}});
        cluster.must(&["patch", "deployment", "web", "-p", &patch.to_string()]);
    };
    browser.go(WEB);
    assert_rollout(browser, cluster, "Rollout complete");

    let gate = cluster.dir().join("gate");
    let probe = json!({"exec": {"command": ["test", "-e", gate]}, "periodSeconds": 1});
    roll_out(json!({"name": "web", "readinessProbe": probe}));
    assert_rollout(browser, cluster, "Rolling out");
    cluster.file("gate", "");
    assert_rollout(browser, cluster, "Rollout complete");

    // The old pod stays Ready, so the counts alone look complete.
    roll_out(json!({"name": "web", "command": ["/no/such/program"]}));
    assert_rollout(browser, cluster, "Rollout failing");
    cluster.must(&["patch", "deployment", "web", "-p", r#"{"spec":{"progressDeadlineSeconds":1}}"#]);
    assert_rollout(browser, cluster, "Rollout failed");

    browser.press("YAML");
    browser.shows("progressDeadlineSeconds: 1\n");
    cluster.must(&["patch", "deployment", "web", "-p", r#"{"spec":{"progressDeadlineSeconds":600}}"#]);
    browser.shows("progressDeadlineSeconds: 600");
    browser.press("Undo rollout");
    assert_rollout(browser, cluster, "Rollout complete");
    session.assert_same_origin();
}

#[test]
fn console_keeps_an_open_page_current_and_scales_only_from_the_count_that_it_showed() {
    let Some(mut session) = Session::start(1, &[("web", 1)]) else { return };
    let Session { browser, cluster, .. } = &mut session;
    let scale = |count: &str| cluster.must(&["scale", "deployment", "web", "--replicas", count]);
    let replicas = || cluster.must(&["get", "deployment", "web", "-o", "jsonpath={.spec.replicas}"]);
    browser.go(WEB);
    browser.press("YAML");
    browser.press("Revisions");
    browser.press("Earlier versions");
    browser.shows("  replicas: 1\n");
    let age = browser.until("its age", "fact('Age')");

    scale("2");
    cluster.must(&["set", "image", "deployment/web", "web=nginx:2"]);
    browser.until("the new count", "control('Replicas').value === '2' && shows('  replicas: 2\\n')");
    browser.until("the new revision", "control('Roll back to 1') && fact('Images') === 'nginx:2'");
    browser.shows("-   replicas: 1");
    browser.until("a later age", &format!("fact('Age') !== {age}"));

    browser.evaluate("enter(control('Replicas'), '1')");
    scale("3");
    browser.shows("  replicas: 3\n");
    browser.press("Scale");
    browser.until("the conflict", "notice().includes('has changed') && control('Replicas').value === '3'");
    assert_eq!(replicas(), "3");

    browser.evaluate("enter(control('Replicas'), '0')");
    browser.press("Scale");
    cluster.wait_for("scaled", || replicas() == "0");

    cluster.must(&["create", "namespace", "fresh"]);
    browser.until("the new namespace", "[...namespaces().options].some(({ value }) => value === 'fresh')");
    session.assert_same_origin();
}

#[test]
fn console_drain_names_the_data_that_goes_and_ends_when_cancelled_or_uncordoned() {
    let Some(mut session) = Session::start(1, &[]) else { return };
    let Session { browser, cluster, .. } = &mut session;
    let mut web: Value = serde_json::from_str(&super::super::deployment(1)).expect("JSON");
    web["spec"]["template"]["spec"]["volumes"] = json!([{"name": "cache", "emptyDir": {}}]);
    cluster.apply(&web.to_string());
    let pods = cluster.settled(1);
    cluster.must(&["create", "poddisruptionbudget", "web", "--selector", "app=web", "--min-available", "1"]);
    let pod = text(&cluster.listed("pods")[0]["metadata"]["name"]);
    let is_cordoned = || cluster.listed("nodes")[0]["spec"]["unschedulable"] == true;

    browser.go("#/object/core/nodes/-/n1");
    browser.press("Drain");
    let question = text(&browser.until("the plan", "document.querySelector('dialog[open]').textContent"));
    assert!(question.contains("emptyDir") && question.contains(&pod), "{question}");
    browser.press("Cancel");
    browser.until("no dialog", "!document.querySelector('dialog[open]')");
    assert!(!is_cordoned());

    let begin = |browser: &mut Browser| {
        browser.press("Drain");
        browser.press("Evict");
    };
    begin(browser);
    browser.until("the budget", "document.getElementById('drains').textContent.includes('budget')");
    cluster.must(&["uncordon", "n1"]);
    browser.until("its end", "notice().includes('was uncordoned') && !control('Cancel the drain')");
    assert!(!is_cordoned());

    begin(browser);
    browser.until("the budget", "document.getElementById('drains').textContent.includes('budget')");
    browser.go("#/pods");
    browser.press("Cancel the drain");
    browser.until("its end", "notice().includes('cancelled') && !control('Cancel the drain')");
    cluster.must(&["delete", "poddisruptionbudget", "web"]);
    assert_eq!(cluster.settled(1), pods);

    browser.go("#/object/core/nodes/-/n1");
    begin(browser);
    browser.until("its end", "notice().includes('is drained')");
    assert!(cluster.listed("pods").iter().all(|pod| pod["spec"]["nodeName"].is_null()));
    session.assert_same_origin();
}

#[test]
fn console_shows_every_line_of_a_log_once_while_each_server_dies() {
    let Some(mut session) = Session::with_servers(4, 3, &[]) else { return };
    let Session { browser, cluster, .. } = &mut session;
    let mut pod: Value = serde_json::from_str(&markup_pod()).expect("JSON");
    pod["spec"]["nodeName"] = "n4".into();
    pod["spec"]["containers"][0]["command"] = json!(["sh", "-c", "while sleep 0.05; do echo $((n += 1)); done"]);
    cluster.apply(&pod.to_string());
    browser.go("#/object/core/pods/default/markup");

    let later_lines = |browser: &mut Browser| {
        let last = browser.until("a line", "Number(logs().lastElementChild.textContent)");
        browser.until("later lines", &format!("Number(logs().lastElementChild.textContent) > {last} + 20"));
    };
    for server in ["n1", "n2", "n3"] {
        later_lines(browser);
        cluster.must(&["chaos", "kill", server]);
        later_lines(browser);
        cluster.must(&["chaos", "start", server]);
        cluster.all_ready();
    }

    let lines = browser.evaluate("[...logs().children].map((line) => line.textContent)");
    let lines: Vec<String> = serde_json::from_value(lines).expect("strings");
    let first: usize = lines[0].parse().expect("a number");
    assert_eq!(lines, Vec::from_iter((first..first + lines.len()).map(|number| number.to_string())));
    session.assert_same_origin();
}

/// `--nocapture` prints how long the page took for a frame.
#[test]
fn console_filters_a_list_of_2000_pods_while_they_change() {
    let Some(mut session) = Session::start(1, &[]) else { return };
    let Session { browser, cluster, .. } = &mut session;
    let mut web: Value = serde_json::from_str(&super::super::deployment(2_000)).expect("JSON");
    web["spec"]["template"]["spec"]["schedulerName"] = "none".into();
    browser.go("#/pods");
    cluster.apply(&web.to_string());
    cluster.apply(&markup_pod());
    browser.until("all pods", "document.querySelector('#page .count').textContent === '2001'");

    browser.evaluate("timeFrames()");
    cluster.must(&["scale", "deployment", "web", "--replicas", "1000"]);
    browser.until("fewer pods", "Number(document.querySelector('#page .count').textContent) < 2001");
    browser.evaluate("enter(control('Filter Pods'), 'markup')");
    browser.until("one row", "control('markup') && document.querySelectorAll('#page tbody tr').length === 1");
    browser.evaluate("enter(control('Filter Pods'), '')");
    browser.until("the remaining pods", "document.querySelector('#page .count').textContent === '1001'");

    println!("frames in ms, as median, 95th percentile and longest: {}", browser.evaluate("frameTimes()"));
    assert_eq!(browser.evaluate("document.querySelectorAll('#page tbody tr').length"), 300);
    session.assert_same_origin();
}

/// Waits until the page has this headline, and the line that the command prints at that time.
#[track_caller]
fn assert_rollout(browser: &mut Browser, cluster: &Cluster, headline: &str) {
    browser.until(headline, &format!("document.querySelector('.rollout strong').textContent === {}", json!(headline)));
    cluster.wait_for(&format!("the command's line beside {headline:?}"), || {
        let output = cluster.run(&["rollout", "status", "deployment/web", "--watch=false"]);
        let printed = String::from_utf8_lossy(if output.status.success() { &output.stdout } else { &output.stderr });
        let shown = browser
            .evaluate("['strong', '.message'].map((part) => document.querySelector(`.rollout ${part}`).textContent)");

        let line = printed.lines().last().unwrap_or_default().trim_start_matches("error: ");
        shown == json!([headline, line]) && output.status.success() != (headline == "Rollout failed")
    });
}
