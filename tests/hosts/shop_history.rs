//! The history of the shop's instances: one file to which all nodes and the test append.
//!
//! The order of its lines is the order of the events on the host, so the checks need no clock, and nothing that the
//! cluster reports about itself.

use serde::Deserialize;

/// One line of the history.
///
/// Nodes log `started` and `stopped` for each instance. The test logs `halted` before it kills or freezes a node, and
/// then `restarted` or `resumed` before that node runs again.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Event {
    message: String,
    pub key: String,
    pub node: String,
    token: u64,
    /// The position of the line in the file.
    #[serde(skip)]
    offset: u64,
}

pub struct History {
    starts: Vec<Event>,
    /// The instances that are running.
    pub live: Vec<Event>,
    /// The instances that were halted with their node, and have not stopped.
    pub halted: Vec<Event>,
}

impl History {
    /// Fails if an instance started while another one of its key was live.
    pub fn replay(text: &str) -> Result<Self, String> {
        let mut history = Self { starts: Vec::new(), live: Vec::new(), halted: Vec::new() };
        let (mut offset, mut halted_node) = (0, None);
        for line in text.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
            let event = Event { offset, ..serde_json::from_str(line).map_err(|error| format!("{line}: {error}"))? };
            offset += line.len() as u64;
            match event.message.as_str() {
                "started" => {
                    if let Some(other) = history.live.iter().find(|other| other.key == event.key) {
                        return Err(format!("{event:?} while {other:?} was live"));
                    }
                    history.starts.push(event.clone());
                    let is_halted = halted_node.as_ref() == Some(&event.node);
                    if is_halted { history.halted.push(event) } else { history.live.push(event) }
                }
                "stopped" => {
                    let is_other =
                        |one: &Event| (&one.key, &one.node, one.token) != (&event.key, &event.node, event.token);
                    history.live.retain(is_other);
                    history.halted.retain(is_other);
                }
                "halted" => {
                    history.halted.extend(history.live.extract_if(.., |one| one.node == event.node));
                    halted_node = Some(event.node);
                }
                "restarted" => {
                    history.halted.retain(|one| one.node != event.node);
                    halted_node = None;
                }
                "resumed" => halted_node = None,
                _ => {}
            }
        }
        Ok(history)
    }

    /// Returns the node on which `key` last started.
    pub fn last_node(&self, key: &str) -> Option<&str> {
        self.starts.iter().rfind(|start| start.key == key).map(|start| start.node.as_str())
    }

    /// Returns whether an instance may acknowledge a request that was sent when the history had `sent_at` bytes: it
    /// must have had no successor by then.
    pub fn may_acknowledge(&self, key: &str, (node, token): (&str, u64), sent_at: u64) -> bool {
        let starts: Vec<&Event> = self.starts.iter().filter(|start| start.key == key).collect();
        let current = starts.iter().rposition(|start| start.offset < sent_at).unwrap_or(0);
        starts[current..].iter().any(|start| start.node == node && start.token == token)
    }
}

#[test]
fn history_detects_two_live_instances_and_a_late_acknowledgment() {
    let line = |message: &str, node: &str| format!("{}\n", serde_json::json!({"message": message, "node": node}));
    let (old, new) = (line("started", "h1"), line("started", "h2"));
    assert!(History::replay(&format!("{old}{new}")).is_err());
    assert!(History::replay(&format!("{old}{}{new}", line("stopped", "h1"))).is_ok());

    let before = format!("{old}{}", line("halted", "h1"));
    let history = History::replay(&format!("{before}{new}")).expect("the old instance is halted");
    let (early, late) = (before.len() as u64, (before.len() + new.len()) as u64);
    assert!(history.may_acknowledge("", ("h1", 0), early) && history.may_acknowledge("", ("h2", 0), early));
    assert!(!history.may_acknowledge("", ("h1", 0), late));
}
