//! A minimal driver for Debian's Chromium. It uses the DevTools pipes, so it opens no port that other processes could
//! use.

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
use phalanx_test_support::skip;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::support::{TIMEOUT, text};

const CHROMIUM: &str = "/usr/bin/chromium";
/// Chromium reads commands from descriptor 3 and responds on descriptor 4.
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
    // Connect only to this machine.
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-default-apps",
    "--disable-sync",
    "--disable-features=DialMediaRouteProvider,MediaRouter,OptimizationHints,Translate",
];
/// Longer than any wait inside the page, so that the page times out first and reports its contents.
const SILENCE_MAX: Duration = TIMEOUT.saturating_add(Duration::from_secs(10));
/// The page width of screenshots, in pixels.
pub const WIDTH: u32 = 1_280;
const HEIGHT: u32 = 800;
/// The accessibility roles of interactive elements.
const CONTROLS: [&str; 7] = ["button", "checkbox", "combobox", "link", "searchbox", "spinbutton", "textbox"];
/// Paths whose first response is aborted, as happens when the machine's network changes.
pub const LOST: [&str; 4] = ["/console/all.js", "/console/session", "/console/style.css", "/version"];
/// The directory for screenshots, which `PHALANX_PICTURES=1` enables.
const PICTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/images");
/// The delay between attempts to remove the profile. Chromium's child processes keep writing to it briefly after it
/// exits.
const REMOVAL_PAUSE: Duration = Duration::from_millis(10);

/// A browser with one page. Dropping it kills the browser and removes its files.
pub struct Browser {
    process: Child,
    to: ChildStdin,
    from: Receiver<Value>,
    profile: TempDir,
    /// The DevTools session of the page, once one is open.
    session: Option<String>,
    calls: u64,
    /// Documents that have been loaded.
    documents: BTreeSet<String>,
    /// All URLs that pages have requested.
    pub addresses: Vec<String>,
    /// URLs whose response was aborted.
    pub lost: BTreeSet<String>,
}

impl Browser {
    /// Returns `None` and logs a skip if Chromium is missing. Panics instead if `PHALANX_REQUIRE_ALL=1`.
    pub fn start() -> Option<Self> {
        if !Path::new(CHROMIUM).exists() {
            skip(format_args!("{CHROMIUM}, of the package chromium"));
            return None;
        }
        let profile = tempfile::tempdir().expect("tempdir");
        let stderr = File::create(profile.path().join("stderr")).expect("a file");
        let mut command = Command::new("sh");
        command.args(["-c", START, CHROMIUM]).args(FLAGS).arg(format!("--user-data-dir={}", profile.path().display()));
        if geteuid().is_root() {
            // Chromium's sandbox does not work as root.
            command.arg("--no-sandbox");
        }
        command.env("HOME", profile.path()).env("TMPDIR", profile.path());
        for name in ["XDG_CONFIG_HOME", "XDG_CACHE_HOME", "XDG_DATA_HOME"] {
            command.env_remove(name);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(stderr).process_group(0);
        let mut process = command.spawn().expect("run");
        let (to, from) = (process.stdin.take().expect("piped"), process.stdout.take().expect("piped"));
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            for message in BufReader::new(from).split(0).map_while(Result::ok) {
                let Ok(message) = serde_json::from_slice(&message) else { return };
                if sender.send(message).is_err() {
                    return;
                }
            }
        });
        let (documents, addresses, lost) = (BTreeSet::new(), Vec::new(), BTreeSet::new());
        Some(Self { process, to, from: receiver, profile, session: None, calls: 0, documents, addresses, lost })
    }

    /// Opens `url` in a fresh page.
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
            ("Page.addScriptToEvaluateOnNewDocument", json!({"source": include_str!("compare.js")})),
            // A server's certificate is from the cluster's own CA.
            ("Security.setIgnoreCertificateErrors", json!({"ignore": true})),
        ] {
            self.call(method, parameters);
        }
        let document = text(&self.call("Page.navigate", json!({"url": url}))["loaderId"]);
        while !self.documents.contains(&document) {
            self.receive();
        }
    }

    /// Sets the viewport width and the preferred color scheme, `light` or `dark`.
    pub fn set_screen(&mut self, width: u32, colours: &str) {
        self.call("Emulation.setDeviceMetricsOverride", screen(width));
        let wanted = json!([{"name": "prefers-color-scheme", "value": colours}]);
        self.call("Emulation.setEmulatedMedia", json!({"features": wanted}));
    }

    /// Returns the interactive elements that have no accessible name.
    pub fn nameless(&mut self) -> Vec<Value> {
        let tree = self.call("Accessibility.getFullAXTree", json!({}));
        let nodes = tree["nodes"].as_array().expect("a tree").iter();
        let mut used = nodes
            .filter(|node| node["ignored"] != true)
            .filter(|node| node["role"]["value"].as_str().is_some_and(|role| CONTROLS.contains(&role)))
            .peekable();
        assert!(used.peek().is_some(), "the page has no controls");
        used.filter(|node| node["name"]["value"].as_str().is_none_or(|name| name.trim().is_empty())).cloned().collect()
    }

    /// Navigates to a URL fragment.
    pub fn go(&mut self, hash: &str) {
        self.evaluate(&format!("location.hash = {}", json!(hash)));
    }

    /// Runs a statement that loads another document, and waits for that document.
    pub fn leave(&mut self, statement: &str) {
        let before = self.documents.len();
        self.send("Runtime.evaluate", json!({"expression": statement}));
        while self.documents.len() == before {
            self.receive();
        }
    }

    /// Evaluates an expression and awaits its result. The helpers in `page.js` and `compare.js` are in scope.
    pub fn evaluate(&mut self, expression: &str) -> Value {
        let asked = json!({"expression": expression, "awaitPromise": true, "returnByValue": true});
        let mut answer = self.call("Runtime.evaluate", asked);
        let thrown = &answer["exceptionDetails"];
        let why = thrown["exception"]["description"].as_str().or(thrown["text"].as_str());
        assert!(thrown.is_null(), "{expression}: {}", why.unwrap_or_default());
        answer["result"]["value"].take()
    }

    /// Waits until an expression is truthy, and returns its value.
    pub fn until(&mut self, what: &str, expression: &str) -> Value {
        self.evaluate(&format!("until({}, () => {expression})", json!(what)))
    }

    /// Waits until the page contains `words`.
    pub fn shows(&mut self, words: &str) {
        self.until(words, &format!("shows({})", json!(words)));
    }

    /// Clicks the control with this name.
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

    /// Activates the control with this name using only the keyboard.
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

    /// Presses a key: a character, or a name such as `Enter`.
    pub fn key(&mut self, key: &str) {
        let typed = if key.len() == 1 { key } else { "" };
        self.call("Input.dispatchKeyEvent", json!({"type": "keyDown", "key": key, "text": typed}));
        self.call("Input.dispatchKeyEvent", json!({"type": "keyUp", "key": key}));
    }

    /// Replaces the first occurrence of `old` in the focused editor with `new`.
    pub fn write(&mut self, old: &str, new: &str) {
        self.until(old, &format!("select({})", json!(old)));
        self.call("Input.insertText", json!({"text": new}));
    }

    /// Saves a screenshot for the manual if `PHALANX_PICTURES=1`.
    pub fn picture(&mut self, name: &str) {
        if std::env::var_os("PHALANX_PICTURES").is_none_or(|asked| asked != "1") {
            return;
        }
        // Capture from the top, where the menu covers nothing.
        let height =
            self.evaluate("(scrollTo(0, 0), document.getElementById('page').getBoundingClientRect().bottom + scrollY)");
        let clip = json!({"x": 0, "y": 0, "width": WIDTH, "height": height, "scale": 1});
        let taken = json!({"format": "png", "clip": clip, "captureBeyondViewport": true});
        let picture = text(&self.call("Page.captureScreenshot", taken)["data"]);
        let picture = STANDARD.decode(picture).expect("a picture");
        std::fs::write(Path::new(PICTURES).join(name).with_extension("png"), picture).expect("written");
    }

    fn call(&mut self, method: &str, parameters: Value) -> Value {
        let id = self.send(method, parameters);
        loop {
            let mut message = self.receive();
            if message["id"] == id {
                assert!(message["error"].is_null(), "{method}: {}", message["error"]);
                return message["result"].take();
            }
        }
    }

    /// Sends a command and returns its id.
    fn send(&mut self, method: &str, parameters: Value) -> u64 {
        self.calls += 1;
        let mut message = json!({"id": self.calls, "method": method, "params": parameters});
        if let Some(session) = &self.session {
            message["sessionId"] = session.as_str().into();
        }
        // If the browser has exited, a later read reports that, along with its error output.
        let _ = self.to.write_all(format!("{message}\0").as_bytes());
        self.calls
    }

    fn receive(&mut self) -> Value {
        let message = self.from.recv_timeout(SILENCE_MAX).unwrap_or_else(|_| {
            let stderr = std::fs::read_to_string(self.profile.path().join("stderr"));
            panic!("the browser stopped responding; its error output: {}", stderr.unwrap_or_default());
        });
        let parameters = &message["params"];
        match message["method"].as_str().unwrap_or_default() {
            "Page.javascriptDialogOpening" => panic!("a page opened a dialog: {}", parameters["message"]),
            "Page.lifecycleEvent" if parameters["name"] == "DOMContentLoaded" => {
                self.documents.insert(text(&parameters["loaderId"]));
            }
            "Network.requestWillBeSent" => self.addresses.push(text(&parameters["request"]["url"])),
            "Network.webSocketCreated" => self.addresses.push(text(&parameters["url"])),
            "Fetch.requestPaused" => {
                let mut answer = json!({"requestId": parameters["requestId"]});
                let address = text(&parameters["request"]["url"]);
                if self.lost.insert(address.split('?').next().unwrap_or_default().to_owned()) {
                    answer["errorReason"] = "ConnectionAborted".into();
                    self.send("Fetch.failRequest", answer);
                } else {
                    self.send("Fetch.continueRequest", answer);
                }
            }
            _ => {}
        }
        message
    }
}

/// Returns the settings for a screen of this width.
fn screen(width: u32) -> Value {
    json!({"width": width, "height": HEIGHT, "deviceScaleFactor": 1, "mobile": false})
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Chromium's child processes are in its process group.
        if let Ok(group) = i32::try_from(self.process.id()) {
            let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
        }
        let _ = self.process.wait();
        let begun = Instant::now();
        while std::fs::remove_dir_all(self.profile.path()).is_err() && begun.elapsed() < TIMEOUT {
            std::thread::sleep(REMOVAL_PAUSE);
        }
    }
}
