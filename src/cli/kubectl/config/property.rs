//! Sets or unsets a kubeconfig value by its path, such as `clusters.prod.server` or `current-context`.
//!
//! An unknown field is an error, so that a typo is not silently ignored.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use phalanx_cli_base::CliError;
use phalanx_cli_base::text::{list_at, str_at};
use serde_json::Value;

use super::{entry, set_context};

const CURRENT: &str = "current-context";
/// The lists of a kubeconfig, each with the key of an entry's contents and its fields.
const LISTS: [(&str, &str, &[&str]); 3] = [
    (
        "clusters",
        "cluster",
        &[
            "server",
            "certificate-authority",
            "certificate-authority-data",
            "insecure-skip-tls-verify",
            "tls-server-name",
            "proxy-url",
            "disable-compression",
        ],
    ),
    ("contexts", "context", &["cluster", "user", "namespace"]),
    (
        "users",
        "user",
        &[
            "token",
            "tokenFile",
            "client-certificate",
            "client-certificate-data",
            "client-key",
            "client-key-data",
            "username",
            "password",
            "as",
            "as-uid",
        ],
    ),
];
/// The boolean fields.
const SWITCHES: [&str; 2] = ["insecure-skip-tls-verify", "disable-compression"];

/// Sets a value, or unsets it if `value` is `None`. With `is_raw`, a base64 field is encoded first.
///
/// # Errors
/// The path is unknown or the value is invalid.
pub fn set(config: &mut Value, path: &str, value: Option<&str>, is_raw: bool) -> Result<(), CliError> {
    if path == CURRENT {
        config[CURRENT] = value.unwrap_or_default().into();
        return Ok(());
    }
    let (list, rest) = path.split_once('.').unwrap_or((path, ""));
    let Some((list, part, fields)) = LISTS.into_iter().find(|(known, ..)| *known == list && !rest.is_empty()) else {
        let lists = LISTS.map(|(list, ..)| format!("{list}.NAME.FIELD")).join(", ");
        return Err(CliError::new(format!("unknown kubeconfig property {path:?}; available: {CURRENT}, {lists}")));
    };
    // Names may contain dots, so match against the existing names.
    let names = list_at(config, &format!("/{list}")).iter().map(|one| str_at(one, "/name"));
    let known =
        names.filter(|name| rest.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('.')));
    let known = known.max_by_key(|name| name.len()).map(str::to_owned);
    let (name, field) = match &known {
        Some(name) => (name.as_str(), rest[name.len()..].trim_start_matches('.')),
        None => rest.rsplit_once('.').unwrap_or((rest, "")),
    };
    match value {
        None if known.is_none() => return Err(CliError::new(format!("there is no {part} {name:?}"))),
        None if field.is_empty() => {
            if let Some(all) = config[list].as_array_mut() {
                all.retain(|one| one["name"] != name);
            }
            return Ok(());
        }
        _ => {}
    }
    if !fields.contains(&field) {
        return Err(CliError::new(format!("a {part} has no field {field:?}; available: {}", fields.join(", "))));
    }
    let value = value.map(|value| read(field, value, is_raw)).transpose()?;
    let (of, _) = entry(config, part, name);
    match value {
        Some(value) => of[field] = value,
        None => drop(of.as_object_mut().and_then(|of| of.remove(field))),
    }
    if part == "context" {
        // Some fields of a context must be present even if empty.
        set_context(config, name, [("cluster", None), ("user", None), ("namespace", None)]);
    }
    Ok(())
}

fn read(field: &str, value: &str, is_raw: bool) -> Result<Value, CliError> {
    match value {
        "" => Err(CliError::new("you cannot use set to unset a property; use `phalanx config unset`")),
        "true" | "false" if SWITCHES.contains(&field) => Ok((value == "true").into()),
        _ if SWITCHES.contains(&field) => Err(CliError::new(format!("{field} must be true or false, not {value:?}"))),
        _ if !field.ends_with("-data") => Ok(value.into()),
        _ if is_raw => Ok(STANDARD.encode(value).into()),
        _ => match STANDARD.decode(value) {
            Ok(_) => Ok(value.into()),
            Err(why) => {
                Err(CliError::new(format!("{field} is not valid base64: {why}; use --set-raw-bytes to encode it")))
            }
        },
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn config() -> Value {
        json!({
            "clusters": [{"name": "a", "cluster": {"server": "s"}}, {"name": "a.b", "cluster": {}}],
            "contexts": [{"name": "c", "context": {"cluster": "a", "user": "u", "namespace": "n"}}],
        })
    }

    #[test]
    fn a_value_is_set_in_the_named_entry() {
        let mut config = config();
        for (path, value) in [
            ("clusters.a.b.server", "https://h"),
            ("clusters.a.insecure-skip-tls-verify", "true"),
            ("clusters.new.server", "n"),
            ("users.me@here.token", "t"),
            ("contexts.d.namespace", "shop"),
            ("current-context", "d"),
        ] {
            set(&mut config, path, Some(value), false).expect(path);
        }
        assert_eq!(config["clusters"][0]["cluster"], json!({"server": "s", "insecure-skip-tls-verify": true}));
        assert_eq!(config["clusters"][1]["cluster"], json!({"server": "https://h"}));
        assert_eq!(config["clusters"][2], json!({"name": "new", "cluster": {"server": "n"}}));
        assert_eq!(config["users"], json!([{"name": "me@here", "user": {"token": "t"}}]));
        assert_eq!(config["contexts"][1]["context"], json!({"cluster": "", "user": "", "namespace": "shop"}));
        assert_eq!(config["current-context"], "d");
        set(&mut config, "users.me@here.client-key-data", Some("x"), true).expect("as it is");
        assert_eq!(config["users"][0]["user"]["client-key-data"], "eA==");
    }

    #[test]
    fn a_value_or_an_entry_can_be_unset() {
        let mut config = config();
        for path in ["contexts.c.namespace", "contexts.c.user", "clusters.a.b", "current-context"] {
            set(&mut config, path, None, false).expect(path);
        }
        assert_eq!(config["contexts"][0]["context"], json!({"cluster": "a", "user": ""}));
        assert_eq!(config["clusters"], json!([{"name": "a", "cluster": {"server": "s"}}]));
        assert!(set(&mut config, "clusters.z.server", None, false).is_err());
    }

    #[test]
    fn unknown_properties_and_invalid_values_are_rejected() {
        let before = config();
        for (path, value) in [
            ("clusters.a.sever", "x"),
            ("clusters.a", "x"),
            ("clusters", "x"),
            ("colour", "x"),
            ("clusters.a.insecure-skip-tls-verify", "maybe"),
            ("clusters.a.certificate-authority-data", "no base64"),
            ("clusters.a.server", ""),
        ] {
            let mut config = config();
            assert!(set(&mut config, path, Some(value), false).is_err(), "{path}");
            assert_eq!(config, before, "{path}");
        }
    }
}
