//! Tests the console in a real browser on a real cluster. Cheaper tests that need no browser are in
//! `src/console/pages_test.mjs`.
//!
//! `PHALANX_PICTURES=1` regenerates the screenshots in the manual. `PHALANX_FRAMES=1` with `--nocapture` prints the
//! load time of a wall of 1,000 machines and its frame rate with 50,000 pods.

mod browser;

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use self::browser::{Browser, LOST, WIDTH};
use crate::support::{Cluster, PHALANX, text};

/// Markup that a user could put into any text field.
const MARKUP: &str = "<img src=x onerror=alert(1)>";
const MACHINES: u32 = 5;
/// Enough machines for small panels (48 or more, see `MANY` in `wall.js`) and for most rows to be off screen.
/// `pages_test.mjs` tests paginated lists.
const SIMULATED: u32 = 200;
/// The screen width of a small phone, in pixels.
const PHONE_WIDTH: u32 = 360;
/// The minimum text contrast for readers with low vision (WCAG 2.2, 1.4.3).
const CONTRAST_MIN: f64 = 4.5;

/// A running `phalanx console`, stopped on drop.
struct Console(Child);

impl Console {
    /// Starts the console and returns it with its URL.
    fn of(cluster: &Cluster) -> (Self, String) {
        let mut command = Command::new(PHALANX);
        command.args(["console", "-o", "json", "--dir"]).arg(cluster.dir());
        let mut console = Console(command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("run"));
        let mut line = String::new();
        let said = console.0.stdout.take().expect("piped");
        BufReader::new(said).read_line(&mut line).expect("its address");
        let said: Value = serde_json::from_str(&line).expect("its address");
        (console, text(&said["url"]))
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn console_shows_live_cluster_state_and_escapes_user_text() {
    let Some(mut browser) = Browser::start() else { return };
    let cluster = Cluster::with_nodes(MACHINES, 1);
    let workloads = [("web", 5), ("shop", 4), ("api", 3)];
    cluster.apply(&workloads.map(|(name, pods)| super::deployment(pods).replace("web", name)).join("\n---\n"));
    let (console, address) = Console::of(&cluster);
    browser.open(&address);
    a_machine_dies_by_a_click(&mut browser);
    assert_eq!(browser.lost.len(), LOST.len(), "it came in spite of these: {:?}", browser.lost);
    a_container_dies_by_a_click(&mut browser);
    faults_are_told_by_the_machines_themselves(&mut browser, &cluster);
    a_log_is_followed_and_markup_stays_text(&mut browser, &cluster);
    a_terminal_answers_what_is_typed(&mut browser);
    an_edit_is_refused_in_clear_words(&mut browser);
    a_phone_shows_all_by_day_and_by_night(&mut browser);
    many_machines_are_drawn(&mut browser);

    let (origin, _) = address.split_once("/console/").expect("its address");
    let (_, host) = origin.split_once("://").expect("its address");
    let own = [format!("http://{host}/"), format!("ws://{host}/")];
    let elsewhere = browser.addresses.iter().filter(|asked| !own.iter().any(|own| asked.starts_with(own)));
    assert_eq!(elsewhere.collect::<Vec<_>>(), Vec::<&String>::new(), "asked of others");
    assert!(browser.addresses.iter().any(|asked| asked.starts_with(&own[1])), "the pages follow nothing");
    assert_eq!(browser.evaluate("forbidden"), json!([]));
    // Check that a violation would have been detected.
    assert_eq!(browser.evaluate("trespass().then(() => forbidden.length)"), 1);
    if std::env::var_os("PHALANX_FRAMES").is_some_and(|asked| asked == "1") {
        // Stop the console to free the CPU. The page has already loaded everything it needs.
        drop(console);
        drop(cluster);
        browser.evaluate(include_str!("smoothness.js"));
        println!("{}", text(&browser.evaluate("smoothness(1_000, 50_000, 500, 5)")));
    }
}

fn a_machine_dies_by_a_click(browser: &mut Browser) {
    browser.shows("12/12pods Ready");
    browser.press("Break things");
    browser.until("its links", "machine('n1').textContent.includes('4 of 4 links')");
    browser.picture("wall");
    let pods = browser.until("pods on n4", "machine('n4').querySelectorAll('.cell').length");
    browser.click("Kill n4");
    browser.shows("n4 was killed with");
    browser.picture("wall-broken");
    browser.until(
        "its pods on others",
        "shows('All pods are Ready again.') && shows('12/12pods Ready') && !machine('n4').querySelector('.cell')",
    );
    let death = browser.evaluate("death()");
    let death: Vec<String> = serde_json::from_value(death).expect("words");
    let [clock, machine, how, lost, times @ .., _requests, _when] = &death[..] else { panic!("{death:?}") };
    assert_eq!((machine.as_str(), how.as_str(), lost), ("n4", "killed", &pods.to_string()));
    assert!(times.len() == 3 && times.iter().all(|time| time.ends_with(" ms") || time.ends_with(" s")), "{death:?}");
    assert_eq!(
        (Some(clock), browser.evaluate("Boolean(document.querySelector('.clock.runs'))")),
        (times.last(), json!(false))
    );
    let heard = text(&browser.evaluate("document.querySelector('#page [role=status]').textContent"));
    assert!(heard.starts_with("n4 was killed with") && heard.contains(clock), "{heard}");
    // Keyboard focus moves to the next action.
    browser.until("the way back", "document.activeElement.getAttribute('aria-label') === 'Start n4'");
    browser.picture("wall-healed");
}

fn a_container_dies_by_a_click(browser: &mut Browser) {
    browser.click("Kill a container on n1");
    browser.until(
        "its way back",
        "/was Ready again .* after its container was killed/.test(document.getElementById('said').textContent)",
    );
}

fn faults_are_told_by_the_machines_themselves(browser: &mut Browser, cluster: &Cluster) {
    cluster.must(&["chaos", "delay", "n2", "--ms", "20"]);
    browser.until("slowed", "machine('n2').textContent.includes('slowed by 20 ms')");
    cluster.must(&["chaos", "heal", "n2"]);
    browser.until("healed", "!machine('n2').textContent.includes('slowed')");
}

fn a_log_is_followed_and_markup_stays_text(browser: &mut Browser, cluster: &Cluster) {
    let says = "echo \"$SAID\"; while sleep 0.1; do date +%s%N; done";
    let container =
        json!({"name": "c", "image": "x", "env": [{"name": "SAID", "value": MARKUP}], "command": ["sh", "-c", says]});
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "markup", "annotations": {"note": MARKUP}},
        "spec": {"runtimeClassName": "process", "terminationGracePeriodSeconds": 1, "containers": [container]},
    });
    cluster.apply(&pod.to_string());
    browser.go("#/object/core/pods/default/markup");
    let markup = json!(MARKUP);
    browser.until("its first line", &format!("logs()?.textContent.includes({markup})"));
    let line = browser.until("a line", "Number(logs().lastElementChild.textContent)");
    browser.until("a later line", &format!("Number(logs().lastElementChild.textContent) > {line}"));
    browser.press("YAML");
    browser.until("its note", &format!("document.querySelector('pre.yaml')?.textContent.includes({markup})"));
    assert_eq!(browser.evaluate("document.querySelectorAll('main img, [onerror]').length"), 0);

    browser.evaluate(&format!("location.hash = '#/object/core/pods/default/' + encodeURIComponent({markup})"));
    browser.until(
        "what there is not",
        &format!("document.querySelector('#page .trouble')?.textContent.includes({markup})"),
    );
    assert_eq!(browser.evaluate("document.querySelectorAll('main img, [onerror]').length"), 0);
}

fn a_terminal_answers_what_is_typed(browser: &mut Browser) {
    browser.go("#/object/core/pods/default/markup");
    browser.press("Open a terminal");
    browser.until("a prompt", "terminal().trim()");
    browser.write("", "echo \"answer-$((6 * 7)) rows-$(stty size)\"\n");
    // The process sees the size of the displayed terminal.
    browser.until("an answer", "terminal().includes(`answer-42 rows-${terminalRows()} `)");
    browser.write("", "exit\n");
    browser.until(
        "its end",
        "[...document.querySelectorAll('#page [role=status]')].some((said) => said.textContent === 'Done.')",
    );
}

fn an_edit_is_refused_in_clear_words(browser: &mut Browser) {
    browser.go("#/object/apps/deployments/default/web");
    browser.press("YAML");
    browser.press("Edit");
    browser.write("replicas: 5", "replicas: -5");
    browser.press("Check");
    browser.shows("spec.replicas: Invalid value: -5: must be greater than or equal to 0");
    assert_eq!(browser.evaluate("Boolean(control('Save'))"), false, "what is refused cannot be saved");
    browser.write("replicas: -5", "replicas: 6");
    browser.press("Check");
    browser.shows("+   replicas: 6");
    browser.press("Save");
    browser.until("saved", "document.getElementById('said').textContent === 'Saved.'");
}

fn a_phone_shows_all_by_day_and_by_night(browser: &mut Browser) {
    browser.look(PHONE_WIDTH, "dark");
    for (page, is_there) in [
        ("#/wall", "control('Kill n1')"),
        ("#/pods", "document.querySelector('#page tbody th a')"),
        ("#/object/core/pods/default/markup", "control('Open a terminal') && logs().textContent"),
        (
            "#/object/apps/deployments/default/web",
            "control('Undo rollout') && document.querySelector('#page tbody th a')",
        ),
    ] {
        browser.go(page);
        if page == "#/wall" {
            browser.press("Break things");
            browser.until("who died before this page was opened", "death()[1] === 'n4'");
        }
        browser.until(page, &format!("Boolean({is_there})"));
        assert_eq!(browser.evaluate("beside()"), json!([]), "{page} is wider than a phone");
        assert_eq!(browser.evaluate("unreachable()"), json!([]), "{page} has what nobody can click");
        assert_eq!(browser.nameless(), Vec::<Value>::new(), "{page} has what a screen reader cannot name");
    }
    let by_night = browser.evaluate("contrast()").as_f64().expect("a number");
    assert!(by_night >= CONTRAST_MIN, "light text on dark ground: {by_night}");
    browser.look(WIDTH, "light");
    let by_day = browser.evaluate("contrast()").as_f64().expect("a number");
    assert!(by_day <= 1.0 / CONTRAST_MIN, "dark text on light ground: {by_day}");
}

fn many_machines_are_drawn(browser: &mut Browser) {
    browser.evaluate(&format!("simulate({SIMULATED})"));
    let drawn = browser.evaluate(&format!("drawn({SIMULATED} + {MACHINES})"));
    let told = browser.evaluate("told('newcomer')");
    println!("a wall of {SIMULATED} machines: there after {drawn} ms, one more after {told} ms");
    // Small panels show only problems.
    browser.until("a link that is missing", "machine('n1').textContent.includes('none to n4')");
}
