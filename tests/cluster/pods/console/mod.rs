//! Tests the console in a real browser on a real cluster. Cheaper tests that need no browser are in
//! `src/api-server/console/pages_test.mjs`. Each test has its own browser, and the smallest cluster that it needs.
//!
//! `PHALANX_PICTURES=1` regenerates the screenshots in the manual. `PHALANX_FRAMES=1` with `--nocapture` prints the
//! load time of a wall of 1,000 machines and its frame rate with 50,000 pods.

mod accounts;
mod apply;
mod browser;
mod changes;
mod objects;
mod tree;

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use self::browser::{Browser, LOST, WIDTH};
use crate::cluster::support::{Cluster, PHALANX, text};

/// Markup that a user could put into any text field.
const MARKUP: &str = "<img src=x onerror=alert(1)>";
const MACHINES: u32 = 5;
/// The Deployments in the manual's screenshots: twelve pods in all.
const WORKLOADS: [(&str, u32); 3] = [("web", 5), ("shop", 4), ("api", 3)];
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
    fn start(cluster: &Cluster) -> (Self, String) {
        Self::of(Command::new(PHALANX).arg("--dir").arg(cluster.dir()))
    }

    /// Like [`Self::start`], for a command that selects the kubeconfig.
    fn of(command: &mut Command) -> (Self, String) {
        command.args(["console", "-o", "json"]);
        let mut console = Console(command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("run"));
        let mut line = String::new();
        let stdout = console.0.stdout.take().expect("piped");
        BufReader::new(stdout).read_line(&mut line).expect("its address");
        let printed: Value = serde_json::from_str(&line).expect("its address");
        (console, text(&printed["url"]))
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A cluster, its console, and a browser that is signed in to it.
struct Session {
    console: Console,
    cluster: Cluster,
    browser: Browser,
    /// The console's URL.
    address: String,
}

impl Session {
    /// Starts a cluster with a Deployment for each of `workloads` (name and replicas), and opens the wall once their
    /// pods are Ready. Returns `None` if the test is skipped for lack of a browser.
    fn start(nodes: u32, workloads: &[(&str, u32)]) -> Option<Self> {
        Self::with_servers(nodes, 1, workloads)
    }

    /// Like [`Self::start`], with this many of the nodes as servers.
    fn with_servers(nodes: u32, servers: u32, workloads: &[(&str, u32)]) -> Option<Self> {
        let mut browser = Browser::start()?;
        let cluster = Cluster::with_nodes(nodes, servers);
        for (name, replicas) in workloads {
            cluster.apply(&super::deployment(*replicas).replace("web", name));
        }
        cluster.settled(workloads.iter().map(|(_, replicas)| *replicas as usize).sum());
        let (console, address) = Console::start(&cluster);
        browser.open(&address);
        browser.until("the wall", "Boolean(machine('n1'))");
        Some(Self { console, cluster, browser, address })
    }

    /// Asserts that the pages contacted only the console, and never violated their content security policy. Every test
    /// ends with this.
    fn assert_same_origin(&mut self) {
        let browser = &mut self.browser;
        let (origin, _) = self.address.split_once("/console/").expect("a console URL");
        let (_, host) = origin.split_once("://").expect("a console URL");
        let own = [format!("http://{host}/"), format!("ws://{host}/")];
        let foreign = browser.addresses.iter().filter(|url| !own.iter().any(|own| url.starts_with(own)));
        assert_eq!(foreign.collect::<Vec<_>>(), Vec::<&String>::new(), "requests to other origins");
        assert!(browser.addresses.iter().any(|url| url.starts_with(&own[1])), "the pages opened no WebSocket");
        assert_eq!(browser.evaluate("forbidden"), json!([]));
        // Check that a violation would have been detected.
        assert_eq!(browser.evaluate("trespass().then(() => forbidden.length)"), 1);
    }
}

/// Returns the pod `markup`, which has [`MARKUP`] in an annotation and in its first log line, and then logs the time.
fn markup_pod() -> String {
    let script = "echo \"$LINE\"; while sleep 0.1; do date +%s%N; done";
    // A terminal's shell would add to the history of whoever runs the tests.
    let env = json!([{"name": "LINE", "value": MARKUP}, {"name": "HISTFILE", "value": ""}]);
    let container = json!({"name": "c", "image": "x", "env": env, "command": ["sh", "-c", script]});
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "markup", "annotations": {"note": MARKUP}},
        "spec": {"runtimeClassName": "process", "terminationGracePeriodSeconds": 1, "containers": [container]},
    });
    pod.to_string()
}

/// Waits until the wall shows that the pods of [`WORKLOADS`] have recovered from the failure of `n4`.
fn wait_for_recovery(browser: &mut Browser) {
    browser.until(
        "the pods of n4 on other nodes",
        "shows('All pods are Ready again.') && shows('12/12pods Ready') && !machine('n4').querySelector('.cell')",
    );
}

/// Leaves the wall, so that the next visit renders it from scratch.
fn leave_wall(browser: &mut Browser) {
    browser.go("#/pods");
    browser.until("another page", "!machine('n1')");
}

#[test]
fn console_kills_a_node_and_times_the_recovery() {
    let Some(mut session) = Session::start(MACHINES, &WORKLOADS) else { return };
    let browser = &mut session.browser;
    browser.shows("12/12pods Ready");
    browser.press("Break things");
    browser.until("its links", "machine('n1').textContent.includes('4 of 4 links')");
    browser.picture("wall");
    let pods = browser.until("pods on n4", "machine('n4').querySelectorAll('.cell').length");
    browser.click("Kill n4");
    browser.shows("n4 was killed with");
    browser.picture("wall-broken");
    wait_for_recovery(browser);
    let failure = browser.evaluate("failure()");
    let failure: Vec<String> = serde_json::from_value(failure).expect("strings");
    let [clock, machine, how, lost, times @ .., _requests, _when] = &failure[..] else { panic!("{failure:?}") };
    assert_eq!((machine.as_str(), how.as_str(), lost), ("n4", "killed", &pods.to_string()));
    assert!(times.len() == 3 && times.iter().all(|time| time.ends_with(" ms") || time.ends_with(" s")), "{failure:?}");
    assert_eq!(
        (Some(clock), browser.evaluate("Boolean(document.querySelector('.clock.runs'))")),
        (times.last(), json!(false))
    );
    let announced = text(&browser.evaluate("document.querySelector('#page [role=status]').textContent"));
    assert!(announced.starts_with("n4 was killed with") && announced.contains(clock), "{announced}");
    // Keyboard focus moves to the next action.
    browser.until("focus on the start button", "document.activeElement.getAttribute('aria-label') === 'Start n4'");
    browser.until(
        "the pods at rest",
        "document.getAnimations().every(each => each.playState !== 'running' || each.effect.getTiming().iterations > 1)",
    );
    browser.picture("wall-healed");
    assert_eq!(browser.lost.len(), LOST.len(), "the console loads despite aborted responses: {:?}", browser.lost);
    session.assert_same_origin();
}

#[test]
fn console_fits_a_projector_without_a_quorum_and_recovers_with_the_cluster() {
    let Some(mut session) = Session::with_servers(MACHINES, 3, &[("web", 5)]) else { return };
    let browser = &mut session.browser;
    // Show all that can take up room: the demo's requests, a pod without a node, the buttons and the advice.
    let requests = json!({"sent": 900, "failed": 0, "repeated": 0, "slowestMs": 41.3});
    std::fs::write(session.cluster.dir().join("requests.json"), requests.to_string()).expect("written");
    let spec = json!({"nodeSelector": {"disk": "none"}, "containers": [{"name": "c", "image": "x"}]});
    let waiting = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db"}, "spec": spec});
    session.cluster.apply(&waiting.to_string());
    browser.shows("900requests sent");
    browser.shows("5/6pods Ready");
    browser.press("Break things");

    // Nobody is left to detect the second death.
    session.cluster.must(&["chaos", "kill", "n1"]);
    browser.press("Kill n2");
    browser.until("no stale state", "control('Start n2') && shows('pods: no quorum') && !shows('pods Ready')");
    browser.until("the advice", "shows('nothing can be written') && !document.getElementById('banner').hidden");
    browser.until("a marked fault", "Boolean(document.querySelector('.plot line'))");
    assert_eq!(browser.evaluate("offScreen()"), json!([]));

    browser.press("Start n2");
    session.cluster.must(&["chaos", "start", "n1"]);
    browser.until("the recovery", "shows('5/6pods Ready5/5machines up') && !document.querySelector('.clock.runs')");
    session.assert_same_origin();
}

#[test]
fn console_kills_a_container_and_reports_its_restart() {
    let Some(mut session) = Session::start(1, &[("web", 1)]) else { return };
    let browser = &mut session.browser;
    browser.shows("1/1pods Ready");
    browser.press("Break things");
    browser.click("Kill a container on n1");
    browser.until(
        "the restart notice",
        "/was Ready again .* after its container was killed/.test(document.getElementById('notice').textContent)",
    );
    session.assert_same_origin();
}

#[test]
fn console_shows_a_delay_injected_from_the_command_line() {
    let Some(mut session) = Session::start(2, &[]) else { return };
    let browser = &mut session.browser;
    session.cluster.must(&["chaos", "delay", "n2", "--ms", "20"]);
    browser.until("delayed", "machine('n2').textContent.includes('delayed by 20 ms')");
    session.cluster.must(&["chaos", "heal", "n2"]);
    browser.until("healed", "!machine('n2').textContent.includes('delayed')");
    session.assert_same_origin();
}

#[test]
fn console_follows_a_log_and_shows_markup_as_text() {
    let Some(mut session) = Session::start(1, &[]) else { return };
    let browser = &mut session.browser;
    session.cluster.apply(&markup_pod());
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
        "the not-found error",
        &format!("document.querySelector('#page .trouble')?.textContent.includes({markup})"),
    );
    assert_eq!(browser.evaluate("document.querySelectorAll('main img, [onerror]').length"), 0);
    session.assert_same_origin();
}

#[test]
fn console_terminal_runs_a_shell_at_the_displayed_size() {
    let Some(mut session) = Session::start(1, &[]) else { return };
    let browser = &mut session.browser;
    session.cluster.apply(&markup_pod());
    session.cluster.settled(1);
    browser.go("#/object/core/pods/default/markup");
    browser.press("Open a terminal");
    browser.until("a prompt", "terminal().trim()");
    browser.write("", "echo \"answer-$((6 * 7)) rows-$(stty size)\"\n");
    // The process sees the size of the displayed terminal.
    browser.until("an answer", "terminal().includes(`answer-42 rows-${terminalRows()} `)");
    // xterm.js colors text with a style element and with an attribute, both of which the policy forbids.
    browser.write("", "printf '\\033[38;5;196mindexed\\033[38;2;1;2;3mtrue\\033[m\\n'\n");
    browser.until("an indexed color", "terminalColour('indexed') === 'rgb(255, 0, 0)'");
    browser.until("a true color", "terminalColour('true') === 'rgb(1, 2, 3)'");
    browser.write("", "exit\n");
    browser.until(
        "its end",
        "[...document.querySelectorAll('#page [role=status]')].some((notice) => notice.textContent === 'Done.')",
    );
    session.assert_same_origin();
}

#[test]
fn console_editor_rejects_an_invalid_change_and_saves_a_valid_one() {
    let Some(mut session) = Session::start(1, &[("web", 5)]) else { return };
    let browser = &mut session.browser;
    browser.go("#/object/apps/deployments/default/web");
    browser.press("YAML");
    browser.press("Edit");
    browser.write("replicas: 5", "replicas: -5");
    browser.press("Check");
    browser.shows("spec.replicas: Invalid value: -5: must be greater than or equal to 0");
    assert_eq!(browser.evaluate("Boolean(control('Save'))"), false, "a rejected change cannot be saved");
    browser.go("#/pods");
    browser.until("another page", "!document.querySelector('textarea')");
    browser.go("#/object/apps/deployments/default/web");
    browser.write("replicas: -5", "replicas: 6");
    browser.press("Check");
    browser.shows("+   replicas: 6");
    browser.press("Save");
    browser.until("saved", "document.getElementById('notice').textContent === 'Saved.'");
    session.assert_same_origin();
}

#[test]
fn console_is_accessible_on_a_phone_in_both_themes() {
    let Some(mut session) = Session::start(MACHINES, &WORKLOADS) else { return };
    let browser = &mut session.browser;
    // The failure list must fit the screen too.
    browser.shows("12/12pods Ready");
    browser.press("Break things");
    browser.click("Kill n4");
    wait_for_recovery(browser);
    leave_wall(browser);
    session.cluster.apply(&markup_pod());

    browser.set_screen(PHONE_WIDTH, "dark");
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
            browser.until("the switch, which is still on", "control('Break things').control.checked");
            browser.until("the failure from before this page was opened", "failure()[1] === 'n4'");
        }
        browser.until(page, &format!("Boolean({is_there})"));
        assert_eq!(browser.evaluate("beside()"), json!([]), "{page} is wider than a phone");
        assert_eq!(browser.evaluate("unreachable()"), json!([]), "{page} has controls that cannot be clicked");
        assert_eq!(browser.nameless(), Vec::<Value>::new(), "{page} has controls without an accessible name");
    }
    let dark = browser.evaluate("contrast()").as_f64().expect("a number");
    assert!(dark >= CONTRAST_MIN, "light text on a dark background: {dark}");
    browser.set_screen(WIDTH, "light");
    let light = browser.evaluate("contrast()").as_f64().expect("a number");
    assert!(light <= 1.0 / CONTRAST_MIN, "dark text on a light background: {light}");
    session.assert_same_origin();
}

#[test]
fn console_shows_several_clusters_and_acts_only_on_the_chosen_one() {
    let Some(browser) = Browser::start() else { return };
    let (first, second) = (Cluster::with_nodes(1, 1), Cluster::with_nodes(2, 1));
    // It accepts connections and never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let server = format!("http://{}", silent.local_addr().expect("its address"));
    let hanging = format!("hanging/../{MARKUP} é&#");
    let plugin = json!({"apiVersion": "client.authentication.k8s.io/v1", "command": "/nowhere/login"});
    let others = json!({
        "clusters": [{"name": "silent", "cluster": {"server": server}}],
        "users": [{"name": "sso", "user": {"exec": plugin}}],
        "contexts": [
            {"name": hanging, "context": {"cluster": "silent"}},
            {"name": "broken", "context": {"cluster": "silent", "user": "sso"}},
        ],
    });
    // Both clusters use the same names in their kubeconfigs.
    let others = first.file("others.json", &others.to_string());
    let files = std::env::join_paths([first.dir().join("kubeconfig"), second.dir().join("kubeconfig"), others]);
    let (console, address) = Console::of(Command::new(PHALANX).env("KUBECONFIG", files.expect("a list")));
    let mut session = Session { console, cluster: first, browser, address };
    let browser = &mut session.browser;
    browser.open(&session.address);
    browser.until("the first cluster", "/Healthy.*1.1 nodes/.test(cluster('phalanx'))");
    browser.until("the second cluster", "/Healthy.*2.2 nodes/.test(cluster('phalanx ('))");
    browser.until("the plugin's error", "cluster('broken').includes('/nowhere/login was not found')");
    browser.shows(&hanging);
    assert_eq!(browser.evaluate("document.querySelectorAll('main img, [onerror]').length"), 0);
    browser.set_screen(PHONE_WIDTH, "dark");
    assert_eq!(browser.evaluate("beside()"), json!([]), "the overview is wider than a phone");
    browser.set_screen(WIDTH, "light");

    browser.leave("document.querySelectorAll('.cluster a')[2].click()");
    browser.shows(&format!("Connecting to {hanging}"));
    assert_eq!(browser.evaluate("crowd()"), 0, "the console responds while requests to a cluster hang");
    browser.leave("switchTo('phalanx (')");
    browser.until("the second cluster's wall", "Boolean(machine('n2'))");
    let map = json!({"metadata": {"name": "here"}});
    browser.evaluate(&format!("api().then(({{ post }}) => post('/api/v1/namespaces/default/configmaps', {map}))"));
    second.must(&["get", "configmap", "here"]);
    session.cluster.refused(&["get", "configmap", "here"]);

    let token = "'base64url.bearer.authorization.k8s.io.' + btoa(sessionStorage['phalanx-token']).replaceAll('=', '')";
    for (protocols, is_accepted) in [
        (format!("'context.phalanx.broken', {token}"), true),
        (format!("'context.phalanx.unknown', {token}"), false),
        ("'context.phalanx.broken'".to_owned(), false),
    ] {
        assert_eq!(
            browser.evaluate(&format!("accepts(['requests.phalanx', {protocols}])")),
            is_accepted,
            "{protocols}"
        );
    }
    for path in ["/console/contexts", "/console/health"] {
        assert_eq!(browser.evaluate(&format!("fetch('{path}').then((answer) => answer.status)")), 401, "{path}");
    }
    session.assert_same_origin();
}

#[test]
fn console_draws_many_nodes_as_small_panels() {
    let Some(mut session) = Session::start(MACHINES, &[]) else { return };
    let browser = &mut session.browser;
    leave_wall(browser);
    session.cluster.must(&["chaos", "kill", "n4"]);
    browser.evaluate(&format!("simulate({SIMULATED})"));
    let drawn = browser.evaluate(&format!("drawn({SIMULATED} + {MACHINES})"));
    let added = browser.evaluate("timeToAdd('newcomer')");
    println!("a wall of {SIMULATED} machines: drawn after {drawn} ms, one more after {added} ms");
    // Small panels show only problems.
    browser.until("a link that is missing", "machine('n1').textContent.includes('none to n4')");
    session.assert_same_origin();

    if std::env::var_os("PHALANX_FRAMES").is_some_and(|value| value == "1") {
        let Session { console, cluster, mut browser, .. } = session;
        // Stop the console to free the CPU. The page has already loaded everything it needs.
        drop(console);
        drop(cluster);
        browser.evaluate(include_str!("smoothness.js"));
        println!("{}", text(&browser.evaluate("smoothness(1_000, 50_000, 500, 5)")));
    }
}
