//! The `:` prompt, which opens tables with k9s's syntax, and its history.

use super::core::{Effect, Screen};
use super::help::Reading;
use super::page::{Page, Source};

/// k9s's aliases for resource types, in addition to the server's.
const ALIASES: [(&str, &str); 8] = [
    ("dp", "deployments"),
    ("sec", "secrets"),
    ("jo", "jobs"),
    ("cr", "clusterroles"),
    ("crb", "clusterrolebindings"),
    ("ro", "roles"),
    ("rb", "rolebindings"),
    ("np", "networkpolicies"),
];
/// Number of recent namespaces that get a digit key.
const SPACES_MAX: usize = 9;
/// Size of the history.
const LINES_MAX: usize = 100;

/// The history and completions of the prompt.
#[derive(Clone, Debug, Default)]
pub struct Lines {
    /// The server's resource names, most common first.
    pub types: Vec<String>,
    /// Recent namespaces, for the keys 1 to 9.
    pub spaces: Vec<String>,
    /// The history, oldest first.
    past: Vec<String>,
    /// The indices of the current and the previously shown history entry.
    at: usize,
    before: usize,
}

impl Lines {
    /// Returns the completion of a line, or an empty string.
    pub fn rest(&self, line: &str) -> &str {
        let (known, begun) = match line.split_once(' ') {
            None => (&self.types, line),
            Some((_, begun)) => (&self.spaces, begun),
        };
        let mut fitting = known.iter().filter(|_| !begun.is_empty()).filter_map(|name| name.strip_prefix(begun));
        fitting.next().unwrap_or_default()
    }

    fn keep(&mut self, line: &str) {
        if self.past.get(self.at).is_some_and(|shown| shown == line) {
            return;
        }
        self.past.truncate(self.at + 1);
        self.past.push(line.to_owned());
        let over = self.past.len().saturating_sub(LINES_MAX);
        self.past.drain(..over);
        (self.before, self.at) = (self.past.len().saturating_sub(2), self.past.len() - 1);
    }

    fn go(&mut self, to: Option<usize>) -> Option<String> {
        let to = to?;
        let line = self.past.get(to).filter(|_| to != self.at)?.clone();
        (self.before, self.at) = (self.at, to);
        Some(line)
    }
}

/// The arguments that follow the resource type.
#[derive(Debug, Default)]
struct Asked<'a> {
    namespace: Option<&'a str>,
    labels: &'a str,
    filter: &'a str,
}

impl<'a> Asked<'a> {
    /// `shop`, `app=web`, `/text`, in any order.
    fn of(words: impl Iterator<Item = &'a str>) -> Self {
        let mut asked = Self::default();
        for word in words {
            match word.strip_prefix('/') {
                Some(filter) => asked.filter = filter,
                None if word.contains('=') => asked.labels = word,
                None => asked.namespace = Some(word),
            }
        }
        asked
    }
}

impl Screen {
    /// `:pods`, `:deploy shop`, `:po app=web /text`, `:wall`, `:q`.
    pub(super) fn command(&mut self, text: &str) -> Vec<Effect> {
        let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let effects = self.run_line(&line);
        if !(line.is_empty() || matches!(effects[..], [Effect::Quit])) {
            self.lines.keep(&line);
        }
        effects
    }

    /// Navigates the history: `[` goes back, `]` forward, and `-` to the previously shown entry.
    pub(super) fn again(&mut self, key: char) -> Vec<Effect> {
        let lines = &mut self.lines;
        let to = match key {
            '[' => lines.at.checked_sub(1),
            ']' => Some(lines.at + 1),
            _ => Some(lines.before),
        };
        lines.go(to).map(|line| self.run_line(&line)).unwrap_or_default()
    }

    fn run_line(&mut self, line: &str) -> Vec<Effect> {
        let mut words = line.split(' ').filter(|word| !word.is_empty());
        let Some(first) = words.next() else { return Vec::new() };
        let text = |screen: &mut Self, title: &str, call: &str| {
            screen.pages.truncate(1);
            screen.text(title.to_owned(), vec![call.to_owned()])
        };
        match first {
            "q" | "q!" | "qa" | "Q" | "quit" | "exit" => vec![Effect::Quit],
            "h" | "help" | "?" => {
                self.help = Some(Reading::default());
                Vec::new()
            }
            "wall" | "pu" | "pulse" | "pulses" => {
                self.pages.truncate(1);
                vec![Effect::Feed(Source::Wall)]
            }
            "a" | "alias" | "aliases" => text(self, "All types", "api-resources"),
            "tree" => text(self, "Supervision", "tree"),
            _ => {
                let asked = Asked::of(words);
                if let Some(namespace) = asked.namespace {
                    self.select_namespace(Some(namespace.to_owned()).filter(|name| name != "all"));
                }
                let is_known = self.lines.types.iter().any(|known| known == first);
                let alias = ALIASES.iter().find(|(alias, _)| *alias == first && !is_known);
                let resource = alias.map_or(first, |(_, resource)| resource);
                self.pages.truncate(1);
                let source = Source::Table {
                    resource: resource.to_owned(),
                    namespace: self.namespace.clone(),
                    fields: String::new(),
                    labels: asked.labels.to_owned(),
                    wide: false,
                };
                let mut page = Page::new(resource, source);
                page.filter = asked.filter.to_owned();
                self.open(page)
            }
        }
    }

    /// Selects a namespace, or all, and adds it to the recent ones.
    pub(super) fn select_namespace(&mut self, namespace: Option<String>) {
        let spaces = &mut self.lines.spaces;
        if let Some(name) = namespace.as_ref().filter(|name| !spaces.contains(name)) {
            if spaces.len() == SPACES_MAX {
                spaces.remove(0);
            }
            spaces.push(name.clone());
        }
        self.namespace = namespace;
    }

    /// Handles a digit key: `0` selects all namespaces, and the others a recent one.
    pub(super) fn space(&mut self, digit: usize) -> Vec<Effect> {
        if !matches!(self.top().source, Source::Table { .. }) {
            return Vec::new();
        }
        let chosen = match digit.checked_sub(1) {
            None => None,
            Some(at) => match self.lines.spaces.get(at) {
                Some(name) => Some(name.clone()),
                None => return Vec::new(),
            },
        };
        self.namespace.clone_from(&chosen);
        if let Source::Table { namespace, .. } = &mut self.top_mut().source {
            *namespace = chosen;
        }
        vec![Effect::Feed(self.top().source.clone())]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the current table's type, namespace, labels and filter.
    fn shown(screen: &Screen) -> [&str; 4] {
        let Source::Table { resource, namespace, labels, .. } = &screen.top().source else { return [""; 4] };
        [resource, namespace.as_deref().unwrap_or("all"), labels, &screen.top().filter]
    }

    #[test]
    fn a_command_line_takes_a_k9s_alias_namespace_selector_and_filter() {
        let (mut screen, _) = Screen::new(None, None);
        for (line, expected) in [
            ("po", ["po", "all", "", ""]),
            ("dp shop", ["deployments", "shop", "", ""]),
            (" pods  app=web,tier!=x  /err ", ["pods", "shop", "app=web,tier!=x", "err"]),
            ("np all", ["networkpolicies", "all", "", ""]),
        ] {
            assert_eq!(screen.command(line), [Effect::Feed(screen.top().source.clone())], "{line}");
            assert_eq!(shown(&screen), expected, "{line}");
            assert_eq!(screen.pages.len(), 2, "one table at a time");
        }
        screen.lines.types = vec!["np".into()];
        screen.command("np");
        assert_eq!(shown(&screen)[0], "np", "a kind of the cluster's own");
        assert_eq!(screen.command("tree"), [Effect::Feed(Source::Text(vec!["tree".into()]))]);
        assert!(screen.command("").is_empty() && screen.command("?").is_empty() && screen.help.is_some());
        assert_eq!(screen.command("q!"), [Effect::Quit]);
    }

    #[test]
    fn command_history_recalls_earlier_lines() {
        let (mut screen, _) = Screen::new(None, None);
        for line in ["pods", "nodes", "nodes", "svc"] {
            screen.command(line);
        }
        let mut seen = |key| {
            let moved = !screen.again(key).is_empty();
            (moved, shown(&screen)[0].to_owned())
        };
        for (key, expected) in
            [('-', "nodes"), ('-', "svc"), ('[', "nodes"), ('[', "pods"), ('-', "nodes"), (']', "svc")]
        {
            assert_eq!(seen(key), (true, expected.to_owned()));
        }
        assert_eq!(seen(']'), (false, "svc".to_owned()));
    }

    #[test]
    fn a_visited_namespace_gets_a_number_shortcut() {
        let (mut screen, _) = Screen::new(Some("shop".into()), None);
        screen.command("pods test");
        assert_eq!(screen.lines.spaces, ["shop", "test"]);
        assert_eq!(screen.space(1).len(), 1);
        assert_eq!(shown(&screen)[1], "shop");
        screen.space(0);
        assert_eq!(shown(&screen)[1], "all");
        assert!(screen.space(7).is_empty());
        screen.open(Page::new("containers", Source::Containers { namespace: "test".into(), pod: "web".into() }));
        assert!(screen.space(1).is_empty() && screen.namespace.is_none(), "a pod stays where it is");
    }

    #[test]
    fn partial_words_are_completed() {
        let [types, spaces] =
            [["pods", "poddisruptionbudgets"], ["shop", "test"]].map(|all| all.map(str::to_owned).to_vec());
        let lines = Lines { types, spaces, ..Lines::default() };
        for (line, rest) in
            [("po", "ds"), ("podd", "isruptionbudgets"), ("x", ""), ("", ""), ("po te", "st"), ("po ", "")]
        {
            assert_eq!(lines.rest(line), rest, "{line}");
        }
    }
}
