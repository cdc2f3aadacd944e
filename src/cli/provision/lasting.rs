//! The settings that a restart with a new configuration does not change: a node's taints and labels, and what it
//! remembers. Does no I/O.

use std::collections::BTreeMap;

use phalanx_cli_base::text::{list_at, str_at};
use phalanx_cli_cluster::config::{Role, Settings};
use serde_json::Value;

pub const TAINT: &str = "node-taint";
pub const LABEL: &str = "node-label";
/// The settings that outlive their deletion, each with the value that ends its effect.
const REMEMBERED: [(&str, &str); 8] = [
    ("advertise-address", "none"),
    ("advertise-api", "none"),
    ("encrypt-pod-traffic", "false"),
    ("mtu", "auto"),
    ("overlay", "auto"),
    ("tls-san", "none"),
    ("virtual-ip", "none"),
    ("warm-image-budget", "5Gi"),
];

/// Values by their key, and for taints their `:EFFECT`.
type Marks = BTreeMap<(String, String), String>;

/// How a Node's taints or labels differ from a setting, as arguments of `taint` or `label`.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Difference {
    /// What the file has changed.
    pub changes: Vec<String>,
    /// What somebody else has changed. It is not undone, because controllers remove the taints that a node starts with.
    pub drift: Vec<String>,
}

/// Compares the `node` object with the `wanted` value of [`TAINT`] or [`LABEL`].
pub fn difference(setting: &str, current: &Settings, wanted: &Settings, node: &Value) -> Difference {
    let actual = if setting == TAINT { taints(node) } else { labels(node) };
    let current = marks(setting, current);
    let wanted = marks(setting, wanted);

    let mut difference = Difference::default();
    for (mark @ (key, effect), value) in wanted.iter().filter(|(mark, value)| actual.get(*mark) != Some(*value)) {
        let list = if current.get(mark) == Some(value) { &mut difference.drift } else { &mut difference.changes };
        list.push(format!("{key}={value}{effect}"));
    }
    let dropped = current.keys().filter(|mark| !wanted.contains_key(*mark) && actual.contains_key(*mark));
    difference.changes.extend(dropped.map(|(key, effect)| format!("{key}{effect}-")));
    difference
}

/// Returns whether the settings keep ordinary pods off their node.
pub fn repels_pods(settings: &Settings) -> bool {
    marks(TAINT, settings).keys().any(|(_, effect)| effect != ":PreferNoSchedule")
}

/// Returns a warning for each setting that stays in effect although it is deleted.
pub fn remembered(current: &Settings, wanted: &Settings) -> Vec<String> {
    let stays = |(key, neutral): &(&str, &str)| {
        let is_neutral = |value: &Value| value == neutral || value == false;
        wanted.get(key).is_none() && current.get(key).is_some_and(|value| !is_neutral(value))
    };
    let warning = |(key, neutral)| format!("{key} stays in effect after its deletion; `{key}: {neutral}` resets it");
    REMEMBERED.into_iter().filter(stays).map(warning).collect()
}

fn marks(setting: &str, settings: &Settings) -> Marks {
    let mut alone = Settings::default();
    alone.set(setting, settings.get(setting).cloned().unwrap_or_default());
    let arguments = alone.arguments(Role::Agent).unwrap_or_default();

    let mark = |item: &str| {
        let (pair, effect) = item.split_at(item.find(':').unwrap_or(item.len()));
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        ((key.trim().to_owned(), effect.trim().to_owned()), value.trim().to_owned())
    };
    let lists = arguments.iter().filter_map(|argument| Some(argument.split_once('=')?.1));
    lists.flat_map(|list| list.split(',')).map(mark).collect()
}

fn taints(node: &Value) -> Marks {
    let mark = |taint: &Value| {
        let effect = format!(":{}", str_at(taint, "/effect"));
        ((str_at(taint, "/key").to_owned(), effect), str_at(taint, "/value").to_owned())
    };
    list_at(node, "/spec/taints").iter().map(mark).collect()
}

fn labels(node: &Value) -> Marks {
    let labels = node["metadata"]["labels"].as_object().into_iter().flatten();
    labels.map(|(key, value)| ((key.clone(), String::new()), value.as_str().unwrap_or_default().to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn settings(text: &str) -> Settings {
        Settings::parse(text).expect("valid")
    }

    #[test]
    fn only_what_the_file_has_changed_is_applied() {
        let taint = |key: &str| json!({"key": key, "effect": "NoSchedule"});
        let labels = json!({"disk": "hdd", "rack": "1", "own": "x"});
        let node = json!({"metadata": {"labels": labels}, "spec": {"taints": [taint("old"), taint("own")]}});
        let current = settings("{node-taint: 'old:NoSchedule,boot:NoExecute', node-label: {disk: hdd, rack: '1'}}");
        let wanted = settings("{node-taint: ['boot:NoExecute', 'use=db:NoSchedule'], node-label: disk=ssd}");

        let taints = difference(TAINT, &current, &wanted, &node);
        assert_eq!(taints.changes, ["use=db:NoSchedule", "old:NoSchedule-"]);
        assert_eq!(taints.drift, ["boot=:NoExecute"]);
        assert_eq!(difference(LABEL, &current, &wanted, &node).changes, ["disk=ssd", "rack-"]);
        assert!(repels_pods(&wanted) && !repels_pods(&settings("node-taint: a:PreferNoSchedule")));
    }

    #[test]
    fn a_deleted_setting_that_stays_in_effect_is_named() {
        let current = settings("{tls-san: api.example, virtual-ip: none, encrypt-pod-traffic: false, mtu: 1400}");
        let expected = ["tls-san stays in effect after its deletion; `tls-san: none` resets it"];
        assert_eq!(remembered(&current, &settings("mtu: 1300")), expected);
    }
}
