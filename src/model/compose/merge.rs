//! Compose's rules for overriding one definition with another.

use std::collections::HashSet;

use serde_json::{Value, json};

/// The lists that replace an earlier one, instead of being appended to it.
const REPLACED: [&str; 3] = ["command", "entrypoint", "test"];
/// The maps in which a name without a value replaces an earlier value.
const FLAT: [&str; 3] = ["environment", "labels", "annotations"];
/// The lists in which a later item beats an earlier one for the same path or port.
const LAST_WINS: [&str; 4] = ["volumes", "secrets", "configs", "ports"];

/// Merges a document into an earlier one. The names of services and volumes select no rule.
pub(crate) fn documents(base: &mut Value, over: Value) {
    let Value::Object(over) = over else { return };

    for (section, members) in over {
        let base = &mut base[section];
        match members {
            Value::Object(members) if base.is_object() => {
                for (name, member) in members {
                    values(&mut base[name], member, "");
                }
            }
            other => values(base, other, ""),
        }
    }
}

/// Merges the values of `key`: maps by their keys, and lists by appending.
pub(crate) fn values(base: &mut Value, mut over: Value, key: &str) {
    if key == "extra_hosts" && !base.is_null() {
        list_hosts(base);
        list_hosts(&mut over);
    }

    match (base, over) {
        (base, over) if REPLACED.contains(&key) => *base = over,
        (_, Value::Null) => {}
        (Value::Object(base), Value::Object(over)) if FLAT.contains(&key) => base.extend(over),
        (Value::Object(base), Value::Object(over)) => {
            for (name, value) in over {
                values(base.entry(&name).or_insert(Value::Null), value, &name);
            }
        }
        (Value::Array(base), Value::Array(over)) => {
            base.extend(over);
            remove_repeated(base, key);
        }
        (base, over) => *base = over,
    }
}

fn remove_repeated(items: &mut Vec<Value>, key: &str) {
    let last_wins = LAST_WINS.contains(&key);
    let mut seen = HashSet::new();

    if last_wins {
        items.reverse();
    }
    items.retain(|item| seen.insert(if key == "ports" { port_identity(item) } else { item.to_string() }));
    if last_wins {
        items.reverse();
    }
}

/// The same text for the short and the long form of a port, whatever its `mode`.
fn port_identity(port: &Value) -> String {
    let text = |value: &Value| match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };

    let short = if port.is_object() {
        let [address, published, target, protocol] =
            ["host_ip", "published", "target", "protocol"].map(|field| text(&port[field]));
        format!("{address}:{published}:{target}/{protocol}")
    } else {
        text(port)
    };
    short.trim_start_matches("0.0.0.0").trim_start_matches(':').trim_end_matches("/tcp").trim_end_matches('/').into()
}

/// Turns `{db: 10.0.0.1}` into `[db=10.0.0.1]`, because a host keeps its earlier addresses.
fn list_hosts(hosts: &mut Value) {
    let Some(map) = hosts.as_object() else { return };

    let mut pairs = Vec::new();
    for (host, addresses) in map {
        for address in list(addresses) {
            pairs.push(address.as_str().map_or_else(|| address.clone(), |address| json!(format!("{host}={address}"))));
        }
    }
    *hosts = pairs.into();
}

/// The items of a list. A single value counts as a list of one.
pub(crate) fn list(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(items) => items,
        one => std::slice::from_ref(one),
    }
}
