//! Helpers that format cells as Kubernetes' printers do.

use serde_json::Value;

use crate::fields::{entries, items, text_or};
use crate::quantity::age;
use crate::{LabelSelector, Object, meta};

pub const NONE: &str = "<none>";
pub const UNKNOWN: &str = "<unknown>";
pub const UNSET: &str = "<unset>";
/// The maximum number of list items shown. The rest are counted.
const SHOWN_MAX: usize = 3;

/// An object to print, and the current time.
pub struct Row<'a> {
    pub object: &'a Object,
    pub now: jiff::Timestamp,
}

impl Row<'_> {
    pub fn name(&self) -> Value {
        meta::name(self.object).into()
    }

    pub fn age(&self) -> Value {
        age(meta::creation_timestamp(self.object), self.now).into()
    }

    /// The last cells of a workload's row: its age, containers, images and selector.
    pub fn end_of_workload(&self) -> [Value; 4] {
        let spec = &self.object["spec"];
        let [names, images] = containers(&spec["template"]);
        [self.age(), names, images, selector(&spec["selector"]).into()]
    }

    /// The creation time, for kinds whose table has no age column.
    pub fn created(&self) -> Value {
        self.object["metadata"]["creationTimestamp"].clone()
    }
}

/// The names of the containers of a template, and their images.
pub fn containers(template: &Value) -> [Value; 2] {
    let containers = items(&template["spec"]["containers"]);
    ["name", "image"]
        .map(|field| containers.iter().filter_map(|of| of[field].as_str()).collect::<Vec<_>>().join(",").into())
}

/// `a=b,c=d`.
pub fn labels(labels: &Value) -> String {
    let shown: Vec<String> =
        entries(labels).iter().map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect();
    if shown.is_empty() { NONE.to_owned() } else { shown.join(",") }
}

/// The size of a map.
pub fn count(map: &Value) -> usize {
    map.as_object().map_or(0, serde_json::Map::len)
}

pub fn number(value: &Value) -> i64 {
    value.as_i64().unwrap_or(0)
}

/// Formats a `metav1.LabelSelector` as a selector string.
pub fn selector(value: &Value) -> String {
    let text = LabelSelector::from_object(value).map(|selector| selector.to_string()).unwrap_or_default();
    if text.is_empty() { NONE.to_owned() } else { text }
}

/// The first few items and a count of the rest, or `empty` if there are none.
pub fn some(items: &[String], empty: &str) -> String {
    match items.len() {
        0 => empty.to_owned(),
        count if count > SHOWN_MAX => format!("{} + {} more...", items[..SHOWN_MAX].join(","), count - SHOWN_MAX),
        _ => items.join(","),
    }
}

/// The addresses in a load balancer status.
pub fn balancer(status: &Value) -> String {
    let mut addresses: Vec<&str> = items(&status["loadBalancer"]["ingress"])
        .iter()
        .map(|ingress| text_or(&ingress["ip"], text_or(&ingress["hostname"], "")))
        .filter(|address| !address.is_empty())
        .collect();
    addresses.sort();
    addresses.dedup();
    addresses.join(",")
}

/// `RWO,ROX`.
pub fn access_modes(modes: &Value) -> String {
    let short = |mode: &str| match mode {
        "ReadWriteOnce" => "RWO",
        "ReadOnlyMany" => "ROX",
        "ReadWriteMany" => "RWX",
        "ReadWriteOncePod" => "RWOP",
        _ => "",
    };
    let mut shown: Vec<&str> = Vec::new();
    for mode in items(modes).iter().filter_map(Value::as_str).map(short) {
        if !mode.is_empty() && !shown.contains(&mode) {
            shown.push(mode);
        }
    }
    shown.join(",")
}

pub fn phase(object: &Object) -> Value {
    if meta::is_terminating(object) { "Terminating".into() } else { text_or(&object["status"]["phase"], "").into() }
}
