//! The keys that act on the selected object in a table, as in k9s.

use std::collections::BTreeMap;

use phalanx_cli_base::text::NONE;
use ratatui::crossterm::event::KeyCode;

use super::core::{Effect, Screen, Typing};
use super::page::{Page, Row, Source};
use super::probe::{Probe, port};

/// Types that have replicas.
const SCALED: [&str; 3] = ["deployments.apps", "replicasets.apps", "statefulsets.apps"];
/// The types that select pods, in addition to those in the `apps` group.
const WITH_PODS: [&str; 2] = ["jobs.batch", "services"];
/// The initial number of log lines.
const TAIL: &str = "1000";
/// The template that prints a Secret's decoded values.
const DECODED: &str =
    r#"go-template={{range $key, $value := .data}}{{$key}}: {{$value | base64decode}}{{"\n"}}{{end}}"#;

/// The log range for each digit key, starting at 0.
const SPANS: [[&str; 2]; 7] = [
    ["--tail", TAIL],
    ["--tail", "-1"],
    ["--since", "1m"],
    ["--since", "5m"],
    ["--since", "15m"],
    ["--since", "30m"],
    ["--since", "1h"],
];
const TIMES: &str = "--timestamps";

/// Returns the `logs` command with timestamps toggled or another range. Returns `None` for other keys and commands.
fn other_lines(call: &[String], code: KeyCode) -> Option<Vec<String>> {
    let (first, rest) = call.split_first().filter(|(first, _)| *first == "logs")?;
    let mut words = vec![first.clone()];
    match code {
        KeyCode::Char('t') => {
            words.extend(rest.iter().filter(|word| *word != TIMES).cloned());
            if words.len() == call.len() {
                words.push(TIMES.to_owned());
            }
        }
        KeyCode::Char(digit) => {
            let span = SPANS.get(usize::try_from(digit.to_digit(10)?).ok()?)?;
            let mut rest = rest.iter();
            while let Some(word) = rest.next() {
                if SPANS.iter().any(|[flag, _]| flag == word) {
                    // Skip the flag's value too.
                    rest.next();
                } else {
                    words.push(word.clone());
                }
            }
            words.extend(span.iter().map(|word| (*word).to_owned()));
        }
        _ => return None,
    }
    Some(words)
}

/// The column that a key sorts by.
pub(super) fn column(code: KeyCode) -> Option<&'static str> {
    Some(match code {
        KeyCode::Char('A') => "AGE",
        KeyCode::Char('C') => "CPU",
        KeyCode::Char('I') => "IP",
        KeyCode::Char('M') => "MEM",
        KeyCode::Char('N') => "NAME",
        KeyCode::Char('O') => "NODE",
        KeyCode::Char('P') => "NAMESPACE",
        KeyCode::Char('R') => "READY",
        KeyCode::Char('S') => "STATUS",
        KeyCode::Char('T') => "RESTARTS",
        _ => return None,
    })
}

impl Screen {
    /// Returns the selected object as `TYPE/NAME`, and its namespace.
    fn object(&self) -> Option<(String, String)> {
        let page = self.top();
        let row = page.shown().get(page.chosen).copied().filter(|_| !page.kind.is_empty())?;
        Some((format!("{}/{}", page.kind, row.name), row.namespace.clone()))
    }

    /// Handles the completed input for the selected object.
    pub(super) fn answered(&mut self, typing: Typing, text: &str) -> Vec<Effect> {
        let text = text.trim();
        let Some((object, namespace)) = self.object() else { return Vec::new() };
        let call = |words: &[&str]| call(words, &namespace);
        // A word that starts with a dash would be parsed as a flag.
        let is_word = !text.is_empty() && !text.split_whitespace().any(|word| word.starts_with('-'));
        match typing {
            Typing::Replicas if text.parse::<u32>().is_ok() => {
                return vec![Effect::Do(call(&["scale", &object, "--replicas", text]))];
            }
            Typing::Image if is_word => {
                let image = if text.contains('=') { text.to_owned() } else { format!("*={text}") };
                return vec![Effect::Do(call(&["set", "image", &object, &image]))];
            }
            Typing::Job if is_word => return vec![Effect::Do(call(&["create", "job", text, "--from", &object]))],
            Typing::Ports if is_word => {
                let words: Vec<&str> =
                    ["port-forward", object.as_str()].into_iter().chain(text.split_whitespace()).collect();
                // The forwarding runs while this page is open.
                return self.text(format!("Forwarding ports of {object} until you leave this page"), call(&words));
            }
            _ => self.notice = format!("invalid input {text:?}: nothing was done"),
        }
        Vec::new()
    }

    /// Handles a key on a text page.
    pub(super) fn on_text(&mut self, code: KeyCode) -> Vec<Effect> {
        let page = self.top_mut();
        let Source::Text(call) = &page.source else { return Vec::new() };
        if let Some(words) = other_lines(call, code) {
            let source = Source::Text(words);
            page.renew(source.clone());
            return vec![Effect::Feed(source)];
        }
        match code {
            KeyCode::Char('w') => page.wrap(),
            KeyCode::Char('C') => page.clear(),
            _ => {}
        }
        Vec::new()
    }

    /// Handles a key on a container.
    fn on_container(&mut self, code: KeyCode, pod: &str, container: &str, namespace: &str) -> Vec<Effect> {
        let call = |words: &[&str]| call(words, namespace);
        let title = format!("Logs of {pod}/{container}");
        match code {
            KeyCode::Enter | KeyCode::Char('l') => {
                self.text(title, call(&["logs", pod, "-c", container, "-f", "--tail", TAIL]))
            }
            KeyCode::Char('p') => {
                self.text(format!("{title} before"), call(&["logs", pod, "-c", container, "--previous"]))
            }
            KeyCode::Char('s') => vec![Effect::Take(shell(call(&["exec", "-it", pod, "-c", container])))],
            KeyCode::Char('a') => vec![Effect::Take(call(&["attach", "-it", pod, "-c", container]))],
            _ => Vec::new(),
        }
    }

    /// Opens the pods that an object selects.
    fn selected(&mut self, object: &str, namespace: String, labels: String) -> Vec<Effect> {
        let (resource, namespace) = ("pods".to_owned(), Some(namespace).filter(|name| !name.is_empty()));
        let source = Source::Table { resource, namespace, fields: String::new(), labels, wide: false };
        self.open(Page::new(format!("pods of {object}"), source))
    }

    /// Asks for confirmation to delete the marked objects, or else the selected one.
    fn deletes(&mut self, how: &str, flags: &[&str]) -> Vec<Effect> {
        let page = self.top();
        let (kind, meant) = (page.kind.as_str(), page.meant());
        let what = match meant.as_slice() {
            [one] => format!("{kind}/{}", one.name),
            all => format!("the {} marked {kind}", all.len()),
        };
        let mut spaces: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for row in meant {
            spaces.entry(&row.namespace).or_default().push(format!("{kind}/{}", row.name));
        }
        let effects = spaces.into_iter().map(|(namespace, objects)| {
            let words: Vec<&str> = ["delete"].into_iter().chain(objects.iter().map(String::as_str)).collect();
            Effect::Do(call(&[words.as_slice(), flags].concat(), namespace))
        });
        self.asked = Some((format!("{how} {what}?"), effects.collect()));
        Vec::new()
    }

    /// Opens a table with one object.
    fn one(&mut self, resource: &str, namespace: &str, name: &str) -> Vec<Effect> {
        let namespace = Some(namespace.to_owned()).filter(|namespace| !namespace.is_empty());
        let (resource, fields) = (resource.to_owned(), format!("metadata.name={name}"));
        let title = format!("{resource} {name}");
        self.open(Page::new(title, Source::Table { resource, namespace, fields, labels: String::new(), wide: false }))
    }

    fn asks(&mut self, typing: Typing, text: String) -> Vec<Effect> {
        self.typing = Some((typing, text));
        Vec::new()
    }

    /// Starts probing a Service, or stops if it is already being probed.
    fn probes(&mut self, namespace: &str, name: &str, port: Option<&str>) -> Vec<Effect> {
        let Some(port) = port else {
            self.notice = format!("{name} has no TCP port: nothing was done");
            return Vec::new();
        };
        let next = Probe::of(namespace, name, port);
        if self.probe.take().is_some_and(|known| known.path == next.path) {
            self.notice = format!("stopped probing {}", next.service);
            return vec![Effect::Ask(None)];
        }
        self.notice = format!("probing {} ten times a second: the wall shows the failures", next.service);
        let path = next.path.clone();
        self.probe = Some(next);
        vec![Effect::Ask(Some(path))]
    }

    pub(super) fn on_object(&mut self, code: KeyCode, ctrl: bool) -> Vec<Effect> {
        let page = self.top();
        let kind = page.kind.clone();
        let Some(row) = page.shown().get(page.chosen).map(|row| (*row).clone()).filter(|_| !kind.is_empty()) else {
            return Vec::new();
        };
        let (node, is_suspended) =
            (page.cell(&row, "NODE").to_owned(), page.cell(&row, "SUSPEND").eq_ignore_ascii_case("true"));
        let port = port(page.cell(&row, "PORT(S)")).map(str::to_owned);
        let Row { name, namespace, owner, selector, .. } = row;
        if let Source::Containers { pod, .. } = &page.source {
            let pod = pod.clone();
            return self.on_container(code, &pod, &name, &namespace);
        }
        let object = format!("{kind}/{name}");
        let (is_pod, is_cron_job) = (kind == "pods", kind == "cronjobs.batch");
        let has_pods = is_pod || kind.ends_with(".apps") || WITH_PODS.contains(&kind.as_str());
        let call = |words: &[&str]| call(words, &namespace);
        let (question, words) = match code {
            KeyCode::Enter => match kind.as_str() {
                "pods" => {
                    let title = format!("containers of {name}");
                    return self.open(Page::new(title, Source::Containers { namespace, pod: name }));
                }
                _ if !selector.is_empty() => return self.selected(&object, namespace, selector),
                "nodes" => return self.table("pods", &format!("spec.nodeName={name}"), ""),
                "namespaces" => {
                    self.select_namespace(Some(name));
                    return self.table("pods", "", "");
                }
                "deployments.apps" | "replicasets.apps" | "statefulsets.apps" | "daemonsets.apps" | "jobs.batch" => {
                    return self.table("pods", "", &format!("{name}-"));
                }
                _ => return self.text(object.clone(), call(&["describe", &object])),
            },
            KeyCode::Char('d') if !ctrl => return self.text(object.clone(), call(&["describe", &object])),
            KeyCode::Char('y') => return self.text(object.clone(), call(&["get", &object, "-o", "yaml"])),
            KeyCode::Char('w') => return self.text(format!("Why {object}"), call(&["why", &object])),
            KeyCode::Char('J') => match owner {
                Some((kind, name)) => return self.one(&kind, &namespace, &name),
                None => {
                    self.notice = format!("{object} has no owner");
                    return Vec::new();
                }
            },
            // Show the logs of all its pods, as k9s does.
            KeyCode::Char('l') if has_pods && !selector.is_empty() => {
                let words = call(&["logs", "-l", &selector, "-f", "--prefix", "--tail", TAIL]);
                return self.text(format!("Logs of {object}"), words);
            }
            KeyCode::Char('l') if has_pods => {
                return self.text(format!("Logs of {object}"), call(&["logs", &object, "-f", "--tail", TAIL]));
            }
            KeyCode::Char('F') if has_pods => return self.asks(Typing::Ports, String::new()),
            KeyCode::Char('b') if kind == "services" => return self.probes(&namespace, &name, port.as_deref()),
            KeyCode::Char('p') if is_pod => {
                return self.text(format!("Previous logs of {name}"), call(&["logs", &name, "--previous"]));
            }
            KeyCode::Char('o') if is_pod && !node.is_empty() && node != NONE => return self.one("nodes", "", &node),
            KeyCode::Char('a') if is_pod => return vec![Effect::Take(call(&["attach", "-it", &name]))],
            KeyCode::Char('s') if is_pod => return vec![Effect::Take(shell(call(&["exec", "-it", &name])))],
            KeyCode::Char('s') if SCALED.contains(&kind.as_str()) => return self.asks(Typing::Replicas, String::new()),
            KeyCode::Char('s') if is_cron_job => {
                let patch = format!(r#"{{"spec":{{"suspend":{}}}}}"#, !is_suspended);
                return vec![Effect::Do(call(&["patch", &object, "--type", "merge", "-p", &patch]))];
            }
            KeyCode::Char('t') if is_cron_job => return self.asks(Typing::Job, format!("{name}-manual")),
            KeyCode::Char('x') if kind == "secrets" => {
                return self.text(format!("Data of {object}"), call(&["get", &object, "-o", DECODED]));
            }
            KeyCode::Char('c') if kind != "nodes" => {
                self.notice = format!("copied {name} to the clipboard, if the terminal supports it");
                return vec![Effect::Copy(name)];
            }
            KeyCode::Char('c') => return vec![Effect::Do(call(&["cordon", &name]))],
            KeyCode::Char('u') if kind == "nodes" => return vec![Effect::Do(call(&["uncordon", &name]))],
            KeyCode::Char('r') if kind == "nodes" => {
                (format!("Drain {name}?"), call(&["drain", &name, "--ignore-daemonsets"]))
            }
            KeyCode::Char('u') if kind.ends_with(".apps") => {
                (format!("Roll {object} back to the previous revision?"), call(&["rollout", "undo", &object]))
            }
            KeyCode::Char('e') => return vec![Effect::Take(call(&["edit", &object]))],
            KeyCode::Char('i') if kind.ends_with(".apps") => return self.asks(Typing::Image, String::new()),
            KeyCode::Char('r') if kind.ends_with(".apps") => {
                (format!("Restart the pods of {object}?"), call(&["rollout", "restart", &object]))
            }
            KeyCode::Char('k') if ctrl && is_pod => {
                return self.deletes("Kill immediately", &["--now", "--wait=false"]);
            }
            KeyCode::Char('X') if is_pod => {
                (format!("Crash the containers of {name}?"), call(&["chaos", "crash", &name]))
            }
            KeyCode::Char('d') => return self.deletes("Delete", &["--wait=false"]),
            _ => return Vec::new(),
        };
        self.asked = Some((question, vec![Effect::Do(words)]));
        Vec::new()
    }
}

/// Appends the shell command after `--`.
fn shell(mut exec: Vec<String>) -> Vec<String> {
    exec.extend(["--".to_owned(), "sh".to_owned()]);
    exec
}

/// Builds a command's arguments, with the namespace unless the object is cluster-scoped.
pub(super) fn call(words: &[&str], namespace: &str) -> Vec<String> {
    let within: &[&str] = &["-n", namespace];
    let words = words.iter().chain(within.iter().filter(|_| !namespace.is_empty()));
    words.map(|word| (*word).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns the side effects of pressing these keys and then Enter in a table with one object.
    fn effects_of(kind: &str, row: Row, header: &[&str], keys: &str) -> Vec<Effect> {
        let (mut screen, _) = Screen::new(None, Some("any"));
        screen.top_mut().kind = kind.into();
        screen.top_mut().fill(header.iter().map(|title| (*title).to_owned()).collect(), vec![row]);
        let mut effects: Vec<Effect> =
            keys.chars().flat_map(|key| screen.key(KeyCode::Char(key), false, Duration::ZERO)).collect();
        if screen.typing.is_some() {
            effects.extend(screen.key(KeyCode::Enter, false, Duration::ZERO));
        }
        effects
    }

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    fn object(name: &str, cells: &[&str]) -> Row {
        let cells = cells.iter().map(|cell| (*cell).to_owned()).collect();
        let owner = Some(("replicaset.apps".to_owned(), "web-1".to_owned()));
        Row { namespace: "shop".into(), name: name.into(), cells, owner, ..Row::default() }
    }

    #[test]
    fn keys_of_a_pod_lead_to_its_node_its_owner_and_its_ports() {
        let pressed = |keys: &str| effects_of("pods", object("web-1-a", &["web-1-a", "n2"]), &["NAME", "NODE"], keys);
        let table = |resource: &str, namespace: Option<&str>, name: &str| {
            let (resource, namespace) = (resource.to_owned(), namespace.map(str::to_owned));
            let (fields, labels) = (format!("metadata.name={name}"), String::new());
            vec![Effect::Feed(Source::Table { resource, namespace, fields, labels, wide: false })]
        };
        assert_eq!(pressed("o"), table("nodes", None, "n2"));
        assert_eq!(pressed("J"), table("replicaset.apps", Some("shop"), "web-1"));
        let forward = words("port-forward pods/web-1-a 8080:80 -n shop");
        assert_eq!(pressed("F8080:80"), [Effect::Feed(Source::Text(forward))]);
        for flag in ["F--address=0.0.0.0", "F8080:80 --address=0.0.0.0"] {
            assert!(pressed(flag).is_empty(), "{flag}");
        }
        assert_eq!(pressed("a"), [Effect::Take(words("attach -it web-1-a -n shop"))]);
    }

    #[test]
    fn a_cron_job_is_started_by_hand_and_suspended() {
        let pressed = |keys: &str, is: &str| {
            effects_of("cronjobs.batch", object("night", &["night", is]), &["NAME", "SUSPEND"], keys)
        };
        let job = words("create job night-manual-2 --from cronjobs.batch/night -n shop");
        assert_eq!(pressed("t-2", "False"), [Effect::Do(job)]);
        for (is, then) in [("False", "true"), ("True", "false")] {
            let patch =
                format!(r#"patch cronjobs.batch/night --type merge -p {{"spec":{{"suspend":{then}}}}} -n shop"#);
            assert_eq!(pressed("s", is), [Effect::Do(words(&patch))]);
        }
    }

    #[test]
    fn a_service_is_probed_until_its_key_is_pressed_again() {
        let pressed = |keys: &str, ports: &str| {
            effects_of("services", object("web", &["web", ports]), &["NAME", "PORT(S)"], keys)
        };
        let begin = Effect::Ask(Some("/api/v1/namespaces/shop/services/web:80/proxy/".to_owned()));
        assert_eq!(pressed("bbb", "80:30080/TCP"), [begin.clone(), Effect::Ask(None), begin]);
        assert!(pressed("b", "53/UDP").is_empty());
    }

    #[test]
    fn an_image_is_set_for_all_containers_or_the_named_one() {
        let pressed = |keys: &str| effects_of("deployments.apps", object("web", &["web"]), &["NAME"], keys);
        let set = |image: &str| [Effect::Do(words(&format!("set image deployments.apps/web {image} -n shop")))];
        assert_eq!(pressed("inginx:2"), set("*=nginx:2"));
        assert_eq!(pressed("iapp=nginx:2"), set("app=nginx:2"));
    }
    #[test]
    fn a_pod_is_opened_and_each_of_its_containers_has_logs_and_a_shell() {
        let (mut screen, _) = Screen::new(None, Some("pods"));
        let press = |screen: &mut Screen, code| screen.key(code, false, Duration::ZERO);
        screen.top_mut().kind = "pods".into();
        screen.top_mut().fill(Vec::new(), vec![object("web", &["web"])]);
        let source = Source::Containers { namespace: "shop".into(), pod: "web".into() };
        assert_eq!(press(&mut screen, KeyCode::Enter), [Effect::Feed(source)]);
        screen.top_mut().kind = "containers".into();
        screen.top_mut().fill(Vec::new(), vec![object("proxy", &["proxy"])]);
        let take = |line: &str| [Effect::Take(words(line))];
        assert_eq!(press(&mut screen, KeyCode::Char('s')), take("exec -it web -c proxy -n shop -- sh"));
        assert_eq!(press(&mut screen, KeyCode::Char('a')), take("attach -it web -c proxy -n shop"));
        assert!(screen.key(KeyCode::Char('d'), true, Duration::ZERO).is_empty() && screen.asked.is_none());
        let mut log = |key| match &press(&mut screen, key)[..] {
            [Effect::Feed(Source::Text(words))] => words.join(" "),
            other => format!("{other:?}"),
        };
        assert_eq!(log(KeyCode::Char('l')), "logs web -c proxy -f --tail 1000 -n shop");
        assert_eq!(log(KeyCode::Char('t')), "logs web -c proxy -f --tail 1000 -n shop --timestamps");
        assert_eq!(log(KeyCode::Char('3')), "logs web -c proxy -f -n shop --timestamps --since 5m");
        assert_eq!(log(KeyCode::Char('t')), "logs web -c proxy -f -n shop --since 5m");
        assert_eq!(log(KeyCode::Char('w')), "[]");
        assert!(screen.top().wraps);
    }

    #[test]
    fn opening_an_object_with_a_selector_lists_its_pods() {
        let service = Row { selector: "app=web".into(), ..object("web", &["web"]) };
        let (mut screen, _) = Screen::new(None, Some("svc"));
        screen.top_mut().kind = "services".into();
        screen.top_mut().fill(Vec::new(), vec![service]);
        let effects = screen.key(KeyCode::Enter, false, Duration::ZERO);
        let [Effect::Feed(Source::Table { resource, namespace, labels, .. })] = &effects[..] else {
            panic!("{effects:?}")
        };
        assert_eq!((&**resource, namespace.as_deref(), &**labels), ("pods", Some("shop"), "app=web"));
        screen.key(KeyCode::Esc, false, Duration::ZERO);
        let log = words("logs -l app=web -f --prefix --tail 1000 -n shop");
        assert_eq!(screen.key(KeyCode::Char('l'), false, Duration::ZERO), [Effect::Feed(Source::Text(log))]);
    }

    #[test]
    fn marked_objects_are_deleted_per_namespace() {
        let (mut screen, _) = Screen::new(None, Some("pods"));
        let elsewhere = Row { namespace: "test".into(), ..object("c", &["c"]) };
        screen.top_mut().kind = "pods".into();
        screen.top_mut().fill(Vec::new(), vec![object("a", &["a"]), object("b", &["b"]), elsewhere]);
        let mut press = |keys: &[(char, bool)]| -> Vec<Effect> {
            keys.iter().flat_map(|(key, ctrl)| screen.key(KeyCode::Char(*key), *ctrl, Duration::ZERO)).collect()
        };
        let killed = |line: &str| Effect::Do(words(line));
        let one = killed("delete pods/a --now --wait=false -n shop");
        assert_eq!(press(&[('k', true), ('y', false)]), [one]);
        let all = ["delete pods/a pods/b --wait=false -n shop", "delete pods/c --wait=false -n test"].map(killed);
        assert_eq!(press(&[(' ', false), ('G', false), (' ', true), ('d', true), ('y', false)]), all);
        assert!(press(&[('d', true), ('n', false)]).is_empty());
    }
}
