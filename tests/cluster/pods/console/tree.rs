//! Tests the drawing of the supervision tree. `src/api-server/console/tree_test.mjs` tests its layout and the steps of its replay.

use serde_json::{Value, json};

use super::{PHONE_WIDTH, Session};

/// Records each line of the replay with the marks beside it, so that no test has to catch a step while it is shown.
const RECORD: &str = "globalThis.steps = new Set(), new MutationObserver(() => {
  const marks = [...document.querySelectorAll('.tree-box')].map(({ dataset }) => `${dataset.key}=${dataset.mark};`);
  steps.add(document.querySelector('.tree-story').textContent + marks.join(''));
}).observe(document.querySelector('.tree-story'), { childList: true })";

#[test]
fn console_crashes_an_actor_and_replays_what_its_supervisor_did() {
    let Some(mut session) = Session::start(1, &[]) else { return };
    let browser = &mut session.browser;
    browser.press("Break things");
    browser.go("#/tree");
    browser.shows("controlrest_for_one10 of 10 restarts left");
    browser.evaluate(RECORD);

    browser.click("Crash scheduler");
    browser.shows("scheduler was killed. control restarted it, controllers");
    browser.until("the exit", "[...steps].some((step) => /notices.*scheduler=exited;.*controllers=;/.test(step))");
    browser.until("the siblings", "[...steps].some((step) => /also stops.*nodes=;.*controllers=stopped;/.test(step))");

    browser.press("Crash reachability");
    browser.shows("reachability was killed. member restarted it.");

    // The page did not cause this one. The exit of a supervisor that an actor owns passes to that actor.
    session.cluster.must(&["chaos", "crash-actor", "n1", "member/leadership/control"]);
    browser.shows("leadership was killed. member restarted it.");
    session.assert_same_origin();
}

#[test]
fn console_links_a_pod_to_its_branch_and_crashes_nothing_unasked() {
    let Some(mut session) = Session::start(1, &[("web", 1)]) else { return };
    let browser = &mut session.browser;
    browser.go("#/pods");
    browser.until("a pod", "(document.querySelector('.page.pods tbody th a').click(), true)");
    // The diagnosis arrives later than the link, and moves it.
    browser.shows("No problems found");
    browser.click("Its branch of the tree");
    browser.shows("containersone_for_oneunlimited restarts");

    browser.click("Show reporter");
    browser.shows("agent/reporter · State: running");
    let anonymous = "fetch('/console/machines/n1/crash-actor/agent%2Freporter', { method: 'POST' })";
    assert_eq!(browser.evaluate(&format!("{anonymous}.then((answer) => answer.status)")), 401);
    for (path, code) in [("n9/crash-actor/agent", 404), ("n1/crash-actor/--help", 400), ("n1/crash-actor/", 400)] {
        let request = format!("api().then(({{ post }}) => post('/console/machines/{path}'))");
        assert_eq!(browser.evaluate(&format!("{request}.catch((error) => error.code)")), code, "{path}");
    }
    let tree = browser.evaluate("api().then(({ get }) => get('/phalanx/v1/tree?node=n1&path=agent/reporter'))");
    assert_eq!(tree["nodes"][0]["actors"][0]["last_exits"], json!([]));

    browser.set_screen(PHONE_WIDTH, "dark");
    assert_eq!(browser.evaluate("beside()"), json!([]), "the page is wider than a phone");
    assert_eq!(browser.nameless(), Vec::<Value>::new());
    session.assert_same_origin();
}
