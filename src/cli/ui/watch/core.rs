//! The state of the screen and its key handling. Does no I/O: side effects are returned as [`Effect`] values.
//!
//! Pages form a stack: the wall at the bottom, then tables, then command output. The keys follow k9s.

use std::time::Duration;

use ratatui::crossterm::event::KeyCode;

use super::help::Reading;
use super::keys::{call, column};
use super::page::{Page, Source};
use super::probe::Probe;
use super::typed::Lines;
use super::wall::{Wall, cause_of};

/// A side effect for the caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    Quit,
    /// Load the content of the top page.
    Feed(Source),
    /// Run a `phalanx` command in the foreground, with the terminal.
    Take(Vec<String>),
    /// Run a `phalanx` command and show its result.
    Do(Vec<String>),
    /// Inject or heal a fault, as `phalanx chaos` does.
    Fault {
        machine: String,
        fault: &'static str,
    },
    /// Start probing the Service at this path instead of the previous one. `None` stops probing.
    Ask(Option<String>),
    /// Copy this text to the clipboard.
    Copy(String),
}

/// What the input line is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Typing {
    Command,
    Filter,
    /// The new replica count of the selected object.
    Replicas,
    /// The new image.
    Image,
    /// The ports to forward.
    Ports,
    /// The name of a Job to create from a CronJob.
    Job,
}

/// Everything on the screen.
#[derive(Clone, Debug)]
pub struct Screen {
    pub wall: Wall,
    /// The page stack. The wall is always at the bottom.
    pub pages: Vec<Page>,
    pub typing: Option<(Typing, String)>,
    /// The history and completions of the `:` prompt.
    pub lines: Lines,
    /// A pending confirmation, and the actions to perform on `y`.
    pub asked: Option<(String, Vec<Effect>)>,
    pub notice: String,
    /// The scroll position of the help, while it is open.
    pub help: Option<Reading>,
    /// The selected namespace, or `None` for all.
    pub namespace: Option<String>,
    /// Number of panels per row on the wall.
    pub columns: usize,
    /// The Service that is being probed.
    pub probe: Option<Probe>,
}

impl Screen {
    /// Creates the screen with the wall and, optionally, a table of `resource` on top.
    pub fn new(namespace: Option<String>, resource: Option<&str>) -> (Self, Vec<Effect>) {
        let mut screen = Self {
            wall: Wall::default(),
            pages: vec![Page::new("Wall", Source::Wall)],
            typing: None,
            lines: Lines::default(),
            asked: None,
            notice: String::new(),
            help: None,
            namespace: None,
            columns: 1,
            probe: None,
        };
        screen.select_namespace(namespace);
        let effects = resource.map(|resource| screen.command(resource)).unwrap_or_default();
        (screen, effects)
    }

    /// Returns the visible page.
    pub fn top(&self) -> &Page {
        // The wall is never removed.
        &self.pages[self.pages.len() - 1]
    }

    /// Returns the visible page for modification.
    pub fn top_mut(&mut self) -> &mut Page {
        let last = self.pages.len() - 1;
        &mut self.pages[last]
    }

    /// Returns the node that is selected on the wall.
    pub fn machine(&self) -> Option<&str> {
        self.wall.machines().get(self.pages[0].chosen).copied()
    }

    pub(super) fn open(&mut self, page: Page) -> Vec<Effect> {
        let feed = Effect::Feed(page.source.clone());
        self.pages.push(page);
        vec![feed]
    }

    pub(super) fn table(&mut self, resource: &str, fields: &str, filter: &str) -> Vec<Effect> {
        // A node's pods are listed across all namespaces.
        let namespace = self.namespace.clone().filter(|_| fields.is_empty());
        let title = match fields.split_once('=') {
            Some((_, of)) => format!("{resource} of {of}"),
            None => resource.to_owned(),
        };
        let (resource, fields) = (resource.to_owned(), fields.to_owned());
        let source = Source::Table { resource, namespace, fields, labels: String::new(), wide: false };
        let mut page = Page::new(title, source);
        page.filter = filter.to_owned();
        self.open(page)
    }

    pub(super) fn text(&mut self, title: String, words: Vec<String>) -> Vec<Effect> {
        self.open(Page::new(title, Source::Text(words)))
    }

    fn back(&mut self) -> Vec<Effect> {
        if self.pages.len() == 1 {
            return Vec::new();
        }
        self.pages.pop();
        vec![Effect::Feed(self.top().source.clone())]
    }

    /// Handles a key press.
    pub fn key(&mut self, code: KeyCode, ctrl: bool, now: Duration) -> Vec<Effect> {
        if ctrl && code == KeyCode::Char('c') {
            return vec![Effect::Quit];
        }
        self.notice.clear();
        if let Some((_, effects)) = self.asked.take() {
            if code != KeyCode::Char('y') {
                return Vec::new();
            }
            for effect in &effects {
                if let Effect::Fault { machine, fault } = effect
                    && let Some(cause) = cause_of(fault)
                {
                    self.wall.died(machine, cause, now);
                }
            }
            return effects;
        }
        if self.typing.is_some() {
            return self.typed(code);
        }
        if let Some(help) = &mut self.help {
            if !help.key(code) {
                self.help = None;
            }
            return Vec::new();
        }
        match code {
            KeyCode::Char('?') => self.help = Some(Reading::default()),
            KeyCode::Char(':') => self.typing = Some((Typing::Command, String::new())),
            KeyCode::Char('/') => self.typing = Some((Typing::Filter, String::new())),
            KeyCode::Esc if !self.top().filter.is_empty() => {
                self.top_mut().filter.clear();
                return self.select();
            }
            KeyCode::Char('a') if ctrl => return self.command("aliases"),
            KeyCode::Char(key @ ('[' | ']' | '-')) => return self.again(key),
            KeyCode::Esc => return self.back(),
            KeyCode::Char('q') if self.pages.len() == 1 => return vec![Effect::Quit],
            KeyCode::Char('q') => return self.back(),
            _ if self.pages.len() == 1 => return self.on_wall(code, ctrl),
            _ => return self.on_page(code, ctrl),
        }
        Vec::new()
    }

    fn typed(&mut self, code: KeyCode) -> Vec<Effect> {
        let Some((typing, mut text)) = self.typing.take() else { return Vec::new() };
        match code {
            KeyCode::Esc => {
                if typing == Typing::Filter {
                    self.top_mut().filter.clear();
                    return self.select();
                }
                return Vec::new();
            }
            KeyCode::Enter if typing == Typing::Command => return self.command(&text),
            KeyCode::Enter if typing == Typing::Filter => return self.select(),
            KeyCode::Tab | KeyCode::Right if typing == Typing::Command => {
                let rest = self.lines.rest(&text).to_owned();
                text.push_str(&rest);
            }
            KeyCode::Enter => return self.answered(typing, &text),
            KeyCode::Backspace => {
                text.pop();
            }
            KeyCode::Char(letter) => text.push(letter),
            _ => {}
        }
        if typing == Typing::Filter {
            self.top_mut().filter.clone_from(&text);
            self.top_mut().go(0);
        }
        self.typing = Some((typing, text));
        Vec::new()
    }

    /// Reloads the table if the filter is a new label selector.
    fn select(&mut self) -> Vec<Effect> {
        self.top_mut().select().map(Effect::Feed).into_iter().collect()
    }

    fn on_wall(&mut self, code: KeyCode, ctrl: bool) -> Vec<Effect> {
        let (count, columns) = (self.wall.machines().len(), self.columns.max(1));
        let chosen = self.pages[0].chosen;
        let to = match code {
            KeyCode::Left => chosen.saturating_sub(1),
            KeyCode::Right => chosen + 1,
            KeyCode::Up | KeyCode::Char('k') if !ctrl => chosen.checked_sub(columns).unwrap_or(chosen),
            KeyCode::Down | KeyCode::Char('j') => chosen + columns,
            _ => return self.on_machine(code, ctrl),
        };
        if to < count {
            self.pages[0].chosen = to;
        }
        Vec::new()
    }

    fn on_machine(&mut self, code: KeyCode, ctrl: bool) -> Vec<Effect> {
        let Some(machine) = self.machine().map(str::to_owned) else { return Vec::new() };
        let (fault, question) = match code {
            KeyCode::Enter => return self.table("pods", &format!("spec.nodeName={machine}"), ""),
            KeyCode::Char('d') if ctrl => ("stop", format!("Stop {machine} gracefully?")),
            KeyCode::Char('l') if ctrl && !self.wall.leader.is_empty() => {
                let leader = self.wall.leader.clone();
                let question = format!("Kill the leader {leader}?");
                self.asked = Some((question, vec![Effect::Fault { machine: leader, fault: "kill" }]));
                return Vec::new();
            }
            KeyCode::Char('d') => {
                let words = call(&["describe", &format!("nodes/{machine}")], "");
                return self.text(machine, words);
            }
            KeyCode::Char('k') if ctrl => ("kill", format!("Kill {machine} and its containers?")),
            KeyCode::Char('u') => ("unplug", format!("Unplug {machine}, as in a power failure?")),
            KeyCode::Char('x') => ("partition", format!("Partition {machine} from all other nodes?")),
            KeyCode::Char('z') => return vec![Effect::Fault { machine, fault: "delay" }],
            KeyCode::Char('h') => return vec![Effect::Fault { machine, fault: "heal" }],
            KeyCode::Char('s') => return vec![Effect::Fault { machine, fault: "start" }],
            _ => return Vec::new(),
        };
        self.asked = Some((question, vec![Effect::Fault { machine, fault }]));
        Vec::new()
    }

    fn on_page(&mut self, code: KeyCode, ctrl: bool) -> Vec<Effect> {
        let (chosen, jump) = (self.top().chosen, self.top().jump());
        let to = match code {
            KeyCode::Up => chosen.saturating_sub(1),
            KeyCode::Char('k') if !ctrl => chosen.saturating_sub(1),
            KeyCode::Down | KeyCode::Char('j') => chosen + 1,
            KeyCode::PageUp => chosen.saturating_sub(jump),
            KeyCode::PageDown => chosen + jump,
            KeyCode::Char('b') if ctrl => chosen.saturating_sub(jump),
            KeyCode::Char('f') if ctrl => chosen + jump,
            KeyCode::Home | KeyCode::Char('g') => 0,
            KeyCode::End | KeyCode::Char('G') => usize::MAX,
            // Reloading most text pages would only repeat them.
            _ if matches!(self.top().source, Source::Text(_)) => return self.on_text(code),
            KeyCode::Char(digit @ '0'..='9') if !ctrl => return self.space(digit as usize - '0' as usize),
            KeyCode::Char(' ') => {
                match ctrl {
                    true => self.top_mut().mark_range(),
                    false => self.top_mut().mark(),
                }
                return Vec::new();
            }
            // Older terminals send Ctrl-4 for Ctrl-\.
            KeyCode::Char('\\' | '4') if ctrl => {
                self.top_mut().unmark();
                return Vec::new();
            }
            KeyCode::Char('w') if ctrl => {
                if let Source::Table { wide, .. } = &mut self.top_mut().source {
                    *wide = !*wide;
                }
                return vec![Effect::Feed(self.top().source.clone())];
            }
            KeyCode::Char('r') if ctrl => return vec![Effect::Feed(self.top().source.clone())],
            KeyCode::Char('z') if ctrl => {
                let page = self.top_mut();
                page.troubled = !page.troubled;
                0
            }
            _ => match column(code) {
                Some(column) => {
                    self.top_mut().sort_by(column);
                    return Vec::new();
                }
                None => return self.on_object(code, ctrl),
            },
        };
        self.top_mut().go(to);
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::super::page::{ROWS_MAX, Row};
    use super::*;
    use crate::failover::board::Change;

    fn press(screen: &mut Screen, keys: &str) -> Vec<Effect> {
        keys.chars().flat_map(|key| screen.key(KeyCode::Char(key), false, Duration::ZERO)).collect()
    }

    fn enter(screen: &mut Screen) -> Vec<Effect> {
        screen.key(KeyCode::Enter, false, Duration::ZERO)
    }

    fn ctrl(screen: &mut Screen, key: char) -> Vec<Effect> {
        screen.key(KeyCode::Char(key), true, Duration::ZERO)
    }

    fn row(name: &str) -> Row {
        let cells = vec![name.into(), "Running".into()];
        Row { namespace: "shop".into(), name: name.into(), cells, ..Row::default() }
    }

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn typing_a_resource_opens_a_table_whose_selection_follows_its_object() {
        let (mut screen, effects) = Screen::new(Some("shop".into()), None);
        assert!(effects.is_empty());
        assert!(press(&mut screen, ":pods").is_empty());
        let (resource, namespace, fields, labels) = ("pods".into(), Some("shop".into()), String::new(), String::new());
        let source = Source::Table { resource, namespace, fields, labels, wide: false };
        assert_eq!(enter(&mut screen), [Effect::Feed(source)]);
        screen.top_mut().kind = "pods".into();
        screen.top_mut().fill(Vec::new(), vec![row("a"), row("c")]);
        press(&mut screen, "j");
        screen.top_mut().fill(Vec::new(), vec![row("a"), row("b"), row("c")]);
        assert_eq!(screen.top().chosen, 2);
        assert_eq!(press(&mut screen, "s"), [Effect::Take(words("exec -it c -n shop -- sh"))]);
        assert!(press(&mut screen, "/B").is_empty());
        assert!(enter(&mut screen).is_empty());
        assert_eq!((screen.top().shown().len(), screen.top().chosen), (1, 0));
        assert_eq!(press(&mut screen, "y"), [Effect::Feed(Source::Text(words("get pods/b -o yaml -n shop")))]);
        assert!(matches!(press(&mut screen, "q")[..], [Effect::Feed(Source::Table { .. })]));
        assert!(press(&mut screen, "?q").is_empty(), "any key ends the help");
        screen.key(KeyCode::Esc, false, Duration::ZERO);
        assert_eq!(screen.top().shown().len(), 3, "the filter goes first");
        press(&mut screen, "q");
        assert_eq!(press(&mut screen, "q"), [Effect::Quit]);
    }

    #[test]
    fn scaling_a_workload_accepts_only_a_number() {
        let (mut screen, _) = Screen::new(None, Some("deploy"));
        screen.top_mut().kind = "deployments.apps".into();
        screen.top_mut().fill(Vec::new(), vec![row("web")]);
        assert!(press(&mut screen, "s5").is_empty());
        let effect = Effect::Do(words("scale deployments.apps/web --replicas 5 -n shop"));
        assert_eq!(enter(&mut screen), [effect]);
        assert!(press(&mut screen, "s-1").is_empty());
        assert!(enter(&mut screen).is_empty() && screen.notice.contains("nothing was done"));
        assert!(press(&mut screen, "u").is_empty());
        assert_eq!(press(&mut screen, "y"), [Effect::Do(words("rollout undo deployments.apps/web -n shop"))]);
    }

    #[test]
    fn destructive_actions_ask_for_confirmation() {
        let (mut screen, _) = Screen::new(None, None);
        for (name, version) in [("n1", 1), ("n2", 2)] {
            screen.wall.change(Change::Node { name: name.into(), ready: true, version }, Duration::ZERO);
        }
        screen.key(KeyCode::Right, false, Duration::ZERO);
        assert_eq!(screen.machine(), Some("n2"));
        assert!(ctrl(&mut screen, 'k').is_empty());
        assert!(press(&mut screen, "n").is_empty());
        assert!(screen.wall.runs.is_empty());
        ctrl(&mut screen, 'k');
        assert_eq!(press(&mut screen, "y"), [Effect::Fault { machine: "n2".into(), fault: "kill" }]);
        assert_eq!(screen.wall.runs[0].machine, "n2");
        screen.wall.leader = "n1".into();
        ctrl(&mut screen, 'l');
        assert_eq!(press(&mut screen, "y"), [Effect::Fault { machine: "n1".into(), fault: "kill" }]);
        assert_eq!(press(&mut screen, "z"), [Effect::Fault { machine: "n2".into(), fault: "delay" }]);
        ctrl(&mut screen, 'd');
        assert_eq!(press(&mut screen, "y"), [Effect::Fault { machine: "n2".into(), fault: "stop" }]);
        assert_eq!(ctrl(&mut screen, 'c'), [Effect::Quit]);
    }

    #[test]
    fn unplugging_a_node_starts_the_stopwatch() {
        let (mut screen, _) = Screen::new(None, None);
        screen.wall.change(Change::Node { name: "n1".into(), ready: true, version: 1 }, Duration::ZERO);

        assert!(press(&mut screen, "u").is_empty());
        assert_eq!(press(&mut screen, "y"), [Effect::Fault { machine: "n1".into(), fault: "unplug" }]);
        assert_eq!(screen.wall.runs[0].how, "unplugged");
    }

    #[test]
    fn text_is_followed_until_the_user_scrolls_up() {
        let (mut screen, _) = Screen::new(None, Some("pods"));
        let page = screen.top_mut();
        page.append(vec!["1".into(), "2".into()]);
        assert_eq!(page.chosen, 1);
        page.go(0);
        page.append(vec!["3".into()]);
        assert_eq!(page.chosen, 0);
        page.go(usize::MAX);
        page.append(vec!["x".into(); ROWS_MAX]);
        assert_eq!((page.chosen, page.rows.len()), (ROWS_MAX - 1, ROWS_MAX));
    }
}
