//! Debian's Chromium, as far as tests need it. It is driven over the pipes of its DevTools, so there is no port that others could use.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, geteuid};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{PATIENCE, text};

const CHROMIUM: &str = "/usr/bin/chromium";
/// It takes commands from descriptor 3, and answers on 4.
const START: &str = r#"exec "$0" "$@" 3<&0 4>&1 </dev/null >/dev/null"#;
const FLAGS: [&str; 17] = [
    "--headless",
    "--remote-debugging-pipe",
    "--no-startup-window",
    "--no-first-run",
    "--hide-scrollbars",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-breakpad",
    "--disable-crash-reporter",
    "--password-store=basic",
    // It asks this machine, and nobody else.
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-default-apps",
    "--disable-sync",
    "--disable-features=DialMediaRouteProvider,MediaRouter,OptimizationHints,Translate",
];
/// Longer than a page waits for anything: it then says what it shows instead.
const SILENCE_MAX: Duration = PATIENCE.saturating_add(Duration::from_secs(10));
/// What a picture shows: the width of a page in pixels.
pub const WIDTH: u32 = 1_280;
const HEIGHT: u32 = 800;
/// What people use, in the words of the accessibility tree.
const CONTROLS: [&str; 7] = ["button", "checkbox", "combobox", "link", "searchbox", "spinbutton", "textbox"];
/// Answers that break off the first time, as when a network comes or goes on the machine.
pub const LOST: [&str; 4] = ["/console/all.js", "/console/session", "/console/style.css", "/version"];
/// Where pictures go that are asked for by `PHALANX_PICTURES=1`.
const PICTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/images");
/// Between two tries to remove its profile: its own processes end a moment after it, and write until then.
const REMOVAL_PAUSE: Duration = Duration::from_millis(10);

/// One browser with one page, and all that it has written. Ends when it is dropped.
pub struct Browser {
    process: Child,
    to: ChildStdin,
    from: Receiver<Value>,
    profile: TempDir,
    /// Of the page, as soon as there is one.
    session: Option<String>,
    calls: u64,
    /// Documents that have been read.
    documents: BTreeSet<String>,
    /// All that pages asked for.
    pub addresses: Vec<String>,
    /// Addresses whose answer has broken off.
    pub lost: BTreeSet<String>,
}

impl Browser {
    /// `None` when there is none, said aloud; a failure where nothing may be skipped.
    pub fn start() -> Option<Self> {
        if !Path::new(CHROMIUM).exists() {
            let required = std::env::var_os("PHALANX_REQUIRE_ALL").is_some_and(|all| all == "1");
            assert!(!required, "there is no {CHROMIUM}; install the package chromium");
            eprintln!("SKIPPED: there is no {CHROMIUM}");
            return None;
        }
        let profile = tempfile::tempdir().expect("tempdir");
        let complaints = File::create(profile.path().join("complaints")).expect("a file");
        let mut command = Command::new("sh");
        command.args(["-c", START, CHROMIUM]).args(FLAGS).arg(format!("--user-data-dir={}", profile.path().display()));
        if geteuid().is_root() {
            // Its sandbox is for ordinary users.
            command.arg("--no-sandbox");
        }
        command.env("HOME", profile.path()).env("TMPDIR", profile.path());
        for name in ["XDG_CONFIG_HOME", "XDG_CACHE_HOME", "XDG_DATA_HOME"] {
            command.env_remove(name);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(complaints).process_group(0);
        let mut process = command.spawn().expect("run");
        let (to, from) = (process.stdin.take().expect("piped"), process.stdout.take().expect("piped"));
        let (heard, hears) = mpsc::channel();
        std::thread::spawn(move || {
            for message in BufReader::new(from).split(0).map_while(Result::ok) {
                let Ok(message) = serde_json::from_slice(&message) else { return };
                if heard.send(message).is_err() {
                    return;
                }
            }
        });
        let (documents, addresses, lost) = (BTreeSet::new(), Vec::new(), BTreeSet::new());
        Some(Self { process, to, from: hears, profile, session: None, calls: 0, documents, addresses, lost })
    }

    /// Opens a page that nobody has been on before.
    pub fn open(&mut self, url: &str) {
        let context = self.call("Target.createBrowserContext", json!({}));
        let blank = json!({"url": "about:blank", "browserContextId": context["browserContextId"]});
        let target = self.call("Target.createTarget", blank);
        let attach = json!({"targetId": target["targetId"], "flatten": true});
        self.session = Some(text(&self.call("Target.attachToTarget", attach)["sessionId"]));
        let lost = LOST.map(|path| json!({"urlPattern": format!("*{path}*"), "requestStage": "Response"}));
        for (method, parameters) in [
            ("Page.enable", json!({})),
            ("Page.setLifecycleEventsEnabled", json!({"enabled": true})),
            ("Network.enable", json!({})),
            ("Fetch.enable", json!({"patterns": lost})),
            ("Emulation.setFocusEmulationEnabled", json!({"enabled": true})),
            ("Emulation.setDeviceMetricsOverride", screen(WIDTH)),
            ("Page.addScriptToEvaluateOnNewDocument", json!({"source": include_str!("page.js")})),
        ] {
            self.call(method, parameters);
        }
        let document = text(&self.call("Page.navigate", json!({"url": url}))["loaderId"]);
        while !self.documents.contains(&document) {
            self.hear();
        }
    }

    /// Shows pages so many pixels wide, to somebody who wants `light` colours or `dark` ones.
    pub fn look(&mut self, width: u32, colours: &str) {
        self.call("Emulation.setDeviceMetricsOverride", screen(width));
        let wanted = json!([{"name": "prefers-color-scheme", "value": colours}]);
        self.call("Emulation.setEmulatedMedia", json!({"features": wanted}));
    }

    /// What a screen reader finds on the page that can be used, and has no name.
    pub fn nameless(&mut self) -> Vec<Value> {
        let tree = self.call("Accessibility.getFullAXTree", json!({}));
        let nodes = tree["nodes"].as_array().expect("a tree").iter();
        let mut used = nodes
            .filter(|node| node["ignored"] != true)
            .filter(|node| node["role"]["value"].as_str().is_some_and(|role| CONTROLS.contains(&role)))
            .peekable();
        assert!(used.peek().is_some(), "there is nothing to use");
        used.filter(|node| node["name"]["value"].as_str().is_none_or(|name| name.trim().is_empty())).cloned().collect()
    }

    /// Goes to another place of the page.
    pub fn go(&mut self, hash: &str) {
        self.evaluate(&format!("location.hash = {}", json!(hash)));
    }

    /// What an expression is, in the end. `page.js` has words for it.
    pub fn evaluate(&mut self, expression: &str) -> Value {
        let asked = json!({"expression": expression, "awaitPromise": true, "returnByValue": true});
        let mut answer = self.call("Runtime.evaluate", asked);
        let thrown = &answer["exceptionDetails"];
        let why = thrown["exception"]["description"].as_str().or(thrown["text"].as_str());
        assert!(thrown.is_null(), "{expression}: {}", why.unwrap_or_default());
        answer["result"]["value"].take()
    }

    /// Waits until an expression is true, or something; gives what it is then.
    pub fn until(&mut self, what: &str, expression: &str) -> Value {
        self.evaluate(&format!("until({}, () => {expression})", json!(what)))
    }

    /// Waits until the page has these words.
    pub fn shows(&mut self, words: &str) {
        self.until(words, &format!("shows({})", json!(words)));
    }

    /// Clicks what has this name.
    pub fn click(&mut self, name: &str) {
        let at = self.evaluate(&format!("place({})", json!(name)));
        for kind in ["mouseMoved", "mousePressed", "mouseReleased"] {
            let pressed = kind != "mouseMoved";
            let button = if pressed { "left" } else { "none" };
            let event =
                json!({"type": kind, "x": at["x"], "y": at["y"], "button": button, "clickCount": u8::from(pressed)});
            self.call("Input.dispatchMouseEvent", event);
        }
    }

    /// Uses what has this name by the keyboard alone.
    pub fn press(&mut self, name: &str) {
        self.until(name, &format!("hold({})", json!(name)));
        for kind in ["keyDown", "keyUp"] {
            let mut event = json!({"type": kind, "key": " ", "code": "Space", "windowsVirtualKeyCode": 32});
            if kind == "keyDown" {
                event["text"] = " ".into();
            }
            self.call("Input.dispatchKeyEvent", event);
        }
    }

    /// Writes over the first such words in what is being edited.
    pub fn write(&mut self, old: &str, new: &str) {
        self.until(old, &format!("select({})", json!(old)));
        self.call("Input.insertText", json!({"text": new}));
    }

    /// Puts a picture of the page into the manual, if somebody has asked for that.
    pub fn picture(&mut self, name: &str) {
        if std::env::var_os("PHALANX_PICTURES").is_none_or(|asked| asked != "1") {
            return;
        }
        // From the top, where the menu hides nothing.
        let height =
            self.evaluate("(scrollTo(0, 0), document.getElementById('page').getBoundingClientRect().bottom + scrollY)");
        let clip = json!({"x": 0, "y": 0, "width": WIDTH, "height": height, "scale": 1});
        let taken = json!({"format": "png", "clip": clip, "captureBeyondViewport": true});
        let picture = text(&self.call("Page.captureScreenshot", taken)["data"]);
        let picture = STANDARD.decode(picture).expect("a picture");
        std::fs::write(Path::new(PICTURES).join(name).with_extension("png"), picture).expect("written");
    }

    fn call(&mut self, method: &str, parameters: Value) -> Value {
        let id = self.tell(method, parameters);
        loop {
            let mut said = self.hear();
            if said["id"] == id {
                assert!(said["error"].is_null(), "{method}: {}", said["error"]);
                return said["result"].take();
            }
        }
    }

    /// Sends a command, whose answer has this number.
    fn tell(&mut self, method: &str, parameters: Value) -> u64 {
        self.calls += 1;
        let mut message = json!({"id": self.calls, "method": method, "params": parameters});
        if let Some(session) = &self.session {
            message["sessionId"] = session.as_str().into();
        }
        // When it has gone, that is heard later, with what it complained of.
        let _ = self.to.write_all(format!("{message}\0").as_bytes());
        self.calls
    }

    fn hear(&mut self) -> Value {
        let said = self.from.recv_timeout(SILENCE_MAX).unwrap_or_else(|_| {
            let complaints = std::fs::read_to_string(self.profile.path().join("complaints"));
            panic!("the browser says nothing more, but complained: {}", complaints.unwrap_or_default());
        });
        let told = &said["params"];
        match said["method"].as_str().unwrap_or_default() {
            "Page.javascriptDialogOpening" => panic!("a page opened a dialog: {}", told["message"]),
            "Page.lifecycleEvent" if told["name"] == "DOMContentLoaded" => {
                self.documents.insert(text(&told["loaderId"]));
            }
            "Network.requestWillBeSent" => self.addresses.push(text(&told["request"]["url"])),
            "Network.webSocketCreated" => self.addresses.push(text(&told["url"])),
            "Fetch.requestPaused" => {
                let mut answer = json!({"requestId": told["requestId"]});
                let address = text(&told["request"]["url"]);
                if self.lost.insert(address.split('?').next().unwrap_or_default().to_owned()) {
                    answer["errorReason"] = "ConnectionAborted".into();
                    self.tell("Fetch.failRequest", answer);
                } else {
                    self.tell("Fetch.continueRequest", answer);
                }
            }
            _ => {}
        }
        said
    }
}

/// A screen of so many pixels side by side.
fn screen(width: u32) -> Value {
    json!({"width": width, "height": HEIGHT, "deviceScaleFactor": 1, "mobile": false})
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Its own processes are in its group.
        if let Ok(group) = i32::try_from(self.process.id()) {
            let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
        }
        let _ = self.process.wait();
        let begun = Instant::now();
        while std::fs::remove_dir_all(self.profile.path()).is_err() && begun.elapsed() < PATIENCE {
            std::thread::sleep(REMOVAL_PAUSE);
        }
    }
}
