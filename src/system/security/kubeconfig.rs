//! Renders a kubeconfig file, and updates an existing one while preserving the user's edits.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::authority::{AuthorityError, certificates};
use super::issued::GivenCertificate;
use super::renewal::Life;
use super::{ADMIN_GROUP, ADMIN_USER, ClientIdentity};

/// The contents of a new kubeconfig.
pub struct Kubeconfig<'a> {
    /// Names the cluster, the user and the context.
    pub cluster: &'a str,
    /// `https://host:port`.
    pub server: &'a str,
    /// The root certificate, PEM; several while the root is replaced.
    pub ca_pem: &'a str,
    /// The client's certificate and key.
    pub identity: &'a ClientIdentity,
}

/// Renders the file as JSON, which is valid YAML without its quoting pitfalls. kubectl, kube-rs and client-go read it.
pub fn render(config: &Kubeconfig<'_>) -> String {
    let name = config.cluster;
    let user = format!("{name}-admin");
    let value = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": name, "cluster": {
            "server": config.server,
            "certificate-authority-data": STANDARD.encode(config.ca_pem),
        }}],
        "users": [{"name": user, "user": {
            "client-certificate-data": STANDARD.encode(&config.identity.chain_pem),
            "client-key-data": STANDARD.encode(&config.identity.key_pem),
        }}],
        "contexts": [{"name": name, "context": {"cluster": name, "user": user, "namespace": "default"}}],
        "current-context": name,
    });
    text_of(&value)
}

/// The fields that a cluster manages in its kubeconfig besides its address. The per-server contexts share them.
const OWNED: [(&str, &str); 3] = [
    ("clusters", "/cluster/certificate-authority-data"),
    ("users", "/user/client-certificate-data"),
    ("users", "/user/client-key-data"),
];

/// Merges a freshly [rendered](render) kubeconfig `new` into the existing `text`. The cluster's address, roots and
/// client certificate are taken from `new`, and missing entries are added.
///
/// The cluster becomes the current context if it was not in the file before, or if the current context is one of the
/// clusters `beside` it in the same directory. All other edits are preserved, including a token or a file that replaced
/// the certificate.
///
/// # Errors
/// The text is not a kubeconfig.
pub fn renewed_by(text: &str, new: &str, beside: &[String]) -> Result<String, String> {
    if text.trim().is_empty() {
        return Ok(new.to_owned());
    }
    let read = |text: &str| phalanx_yaml::read::<Value>(text).map_err(|error| error.to_string());
    let (mut config, new) = (read(text)?, read(new)?);
    if !config.is_object() {
        return Err("it is not a kubeconfig".to_owned());
    }
    let is_new = entries(&mut config, "clusters").all(|entry| entry["name"] != new["clusters"][0]["name"]);
    for list in ["clusters", "users", "contexts"] {
        let (known, own) = (&mut config[list], &new[list][0]);
        if known.is_null() {
            *known = json!([]);
        }
        match known.as_array_mut() {
            Some(known) if known.iter().any(|entry| entry["name"] == own["name"]) => {}
            Some(known) => known.push(own.clone()),
            None => return Err(format!("{list} is not a list")),
        }
    }
    for (list, field) in OWNED {
        let own = &new[list][0];
        let Some(next) = own.pointer(field) else { continue };
        let before = entries(&mut config, list).find(|entry| entry["name"] == own["name"]);
        let Some(before) = before.and_then(|entry| entry.pointer(field)).cloned() else { continue };
        let same = entries(&mut config, list).filter_map(|entry| entry.pointer_mut(field));
        same.filter(|known| **known == before).for_each(|known| known.clone_from(next));
    }
    let own = &new["clusters"][0];
    for entry in entries(&mut config, "clusters").filter(|entry| entry["name"] == own["name"]) {
        if let Some(server) = entry.pointer_mut("/cluster/server") {
            server.clone_from(&own["cluster"]["server"]);
        }
    }
    let current = &config["current-context"];
    if is_new || beside.iter().any(|name| *current == name.as_str()) || !has_context(&config, current) {
        config["current-context"] = new["current-context"].clone();
    }
    Ok(text_of(&config))
}

/// Advice for a user whose certificate has expired, most likely in a copy of the kubeconfig, which is never renewed.
pub fn ended_advice(life: Life) -> String {
    let date = jiff::Timestamp::from_second(life.ends_s).map(|at| at.strftime("%Y-%m-%d").to_string());
    format!(
        "your certificate expired on {}; copy the kubeconfig again from the cluster's directory on a server, where it is renewed automatically",
        date.unwrap_or_default()
    )
}

/// Replaces the administrator's certificates in a kubeconfig if they are due for renewal or the cluster's roots have
/// changed. Returns `None` if there is nothing to renew. All other edits are preserved.
///
/// `roots_pem` holds the trusted roots, `is_due` decides whether a certificate needs renewal, and `issue` issues the
/// new one.
///
/// # Errors
/// A new certificate cannot be issued.
pub fn renewed(
    text: &str,
    roots_pem: &str,
    is_due: impl Fn(&GivenCertificate) -> bool,
    issue: impl Fn() -> Result<ClientIdentity, AuthorityError>,
) -> Result<Option<String>, AuthorityError> {
    // Other tools rewrite the file as YAML. A file that cannot be parsed is left alone.
    let Ok(mut config) = phalanx_yaml::read::<Value>(text) else { return Ok(None) };
    let roots = certificates(roots_pem)?;
    let mut changed = false;
    for cluster in entries(&mut config, "clusters") {
        let Some(known) = cluster.pointer_mut("/cluster/certificate-authority-data") else { continue };
        let Some(pem) = pem_of(known) else { continue };
        let ours = certificates(&pem).is_ok_and(|known| known.iter().any(|root| roots.contains(root)));
        if ours && pem != roots_pem {
            *known = STANDARD.encode(roots_pem).into();
            changed = true;
        }
    }
    for user in entries(&mut config, "users") {
        let Some(user) = user.get_mut("user").filter(|user| user.is_object()) else { continue };
        let given =
            pem_of(&user["client-certificate-data"]).and_then(|pem| GivenCertificate::read(&pem, roots_pem).ok());
        if given.is_some_and(|given| given.user == ADMIN_USER && given.groups == [ADMIN_GROUP] && is_due(&given)) {
            let identity = issue()?;
            user["client-certificate-data"] = STANDARD.encode(identity.chain_pem).into();
            user["client-key-data"] = STANDARD.encode(identity.key_pem).into();
            changed = true;
        }
    }
    Ok(changed.then(|| text_of(&config)))
}

/// Updates the kubeconfig of `cluster` to have a context `CLUSTER@SERVER` for each of `servers` (name to URL). Contexts
/// of other servers are removed; if one was current, the cluster's main context becomes current. Returns `None` if
/// nothing changes or the text is not a kubeconfig. All other edits are preserved.
pub fn with_servers(text: &str, cluster: &str, servers: &BTreeMap<String, String>) -> Option<String> {
    let before = phalanx_yaml::read::<Value>(text).ok()?;
    let mut config = before.clone();
    let own = |list: &str| before[list].as_array()?.iter().find(|entry| entry["name"] == cluster).cloned();
    for (list, own) in [("clusters", own("clusters")?), ("contexts", own("contexts")?)] {
        let entries = config[list].as_array_mut()?;
        let server_of = |entry: &Value| {
            let name = entry["name"].as_str()?.strip_prefix(cluster)?;
            name.strip_prefix('@').map(str::to_owned)
        };
        // A context with such a name that points to another cluster belongs to the user.
        let is_ours = |entry: &Value| list == "clusters" || entry["context"]["cluster"] == entry["name"];
        entries.retain(|entry| {
            let server = server_of(entry).filter(|_| is_ours(entry));
            server.is_none_or(|server| servers.contains_key(&server))
        });
        for (server, url) in servers {
            let name = format!("{cluster}@{server}");
            let place = entries.iter().position(|entry| entry["name"] == name.as_str()).unwrap_or_else(|| {
                let mut new = own.clone();
                new["name"] = name.as_str().into();
                entries.push(new);
                entries.len() - 1
            });
            let (within, field, value) = match list {
                "clusters" => ("cluster", "server", url),
                _ => ("context", "cluster", &name),
            };
            if let Some(known) = entries[place].get_mut(within).and_then(Value::as_object_mut) {
                known.insert(field.to_owned(), value.as_str().into());
            }
        }
    }
    let current = &before["current-context"];
    if has_context(&before, current) && !has_context(&config, current) {
        config["current-context"] = cluster.into();
    }
    (config != before).then(|| text_of(&config))
}

fn has_context(config: &Value, name: &Value) -> bool {
    config["contexts"].as_array().into_iter().flatten().any(|one| one["name"] == *name)
}

fn entries<'a>(config: &'a mut Value, list: &str) -> impl Iterator<Item = &'a mut Value> {
    config.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten()
}

fn pem_of(data: &Value) -> Option<String> {
    String::from_utf8(STANDARD.decode(data.as_str()?).ok()?).ok()
}

fn text_of(config: &Value) -> String {
    let mut text = serde_json::to_string_pretty(config).unwrap_or_default();
    text.push('\n');
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Authority;

    #[test]
    fn the_administrators_certificate_is_renewed_and_all_else_stays() {
        let ca = Authority::create("t").expect("ca");
        let issue = |user: &str, group: &str| ca.issue_client(user, &[group.into()]).expect("client");
        let identity = issue(ADMIN_USER, ADMIN_GROUP);
        let (server, cluster) = ("https://127.0.0.1:1", "t");
        let text = render(&Kubeconfig { cluster, server, ca_pem: ca.cert_pem(), identity: &identity });
        let next = || ca.issue_client(ADMIN_USER, &[ADMIN_GROUP.into()]);
        assert_eq!(renewed(&text, ca.cert_pem(), |_| false, next).expect("read"), None);

        // The user has since added a namespace and another user.
        let mut edited: Value = serde_json::from_str(&text).expect("JSON");
        edited["contexts"][0]["context"]["namespace"] = "shop".into();
        let other = issue("anna", "viewers");
        let anna = json!({"name": "anna", "user": {"client-certificate-data": STANDARD.encode(&other.chain_pem)}});
        edited["users"].as_array_mut().expect("users").push(anna.clone());
        let new = renewed(&text_of(&edited), ca.cert_pem(), |_| true, next).expect("read").expect("renewed");
        let new: Value = serde_json::from_str(&new).expect("JSON");
        assert_eq!((&new["contexts"], &new["clusters"]), (&edited["contexts"], &edited["clusters"]));
        assert_eq!(new["users"][1], anna);
        let mine = pem_of(&new["users"][0]["user"]["client-certificate-data"]).expect("PEM");
        assert_ne!(mine, identity.chain_pem);
        assert!(GivenCertificate::read(&mine, ca.cert_pem()).is_ok_and(|given| given.user == ADMIN_USER));

        // A root is added: the file trusts both from now on.
        let second = Authority::create("t two").expect("ca");
        let both = format!("{}{}", ca.cert_pem(), second.cert_pem());
        let new = renewed(&text, &both, |_| false, next).expect("read").expect("changed");
        let new: Value = serde_json::from_str(&new).expect("JSON");
        assert_eq!(pem_of(&new["clusters"][0]["cluster"]["certificate-authority-data"]), Some(both));
    }

    #[test]
    fn startup_renews_own_entries_and_keeps_user_edits() {
        let (old, new) = (Authority::create("t").expect("ca"), Authority::create("t").expect("ca"));
        let identity = |ca: &Authority| ca.issue_client(ADMIN_USER, &[ADMIN_GROUP.into()]).expect("client");
        let text = |ca: &Authority, server: &str, identity: &ClientIdentity| {
            render(&Kubeconfig { cluster: "t", server, ca_pem: ca.cert_pem(), identity })
        };
        let before = text(&old, "https://n1:1", &identity(&old));
        let next = text(&new, "https://n1:2", &identity(&new));
        let next_value: Value = serde_json::from_str(&next).expect("JSON");
        assert_eq!(renewed_by("", &next, &[]).as_ref(), Ok(&next));
        assert_eq!(renewed_by(&before, &next, &[]).as_ref(), Ok(&next), "nobody has changed it");

        let others = BTreeMap::from([("n2".to_owned(), "https://n2:1".to_owned())]);
        let several = with_servers(&before, "t", &others).expect("another server");
        let mut edited: Value = serde_json::from_str(&several).expect("JSON");
        edited["contexts"][0]["context"]["namespace"] = "shop".into();
        let own = [
            ("clusters", json!({"name": "far", "cluster": {"server": "https://far:1"}})),
            ("users", json!({"name": "anna", "user": {"token": "secret"}})),
            ("contexts", json!({"name": "far", "context": {"cluster": "far", "user": "anna"}})),
        ];
        for (list, entry) in &own {
            edited[*list].as_array_mut().expect(list).push(entry.clone());
        }
        edited["current-context"] = "far".into();
        let renewed = renewed_by(&text_of(&edited), &next, &[]).expect("a kubeconfig");
        let renewed: Value = serde_json::from_str(&renewed).expect("JSON");
        assert_eq!((&renewed["contexts"], &renewed["current-context"]), (&edited["contexts"], &json!("far")));
        assert_eq!((&renewed["clusters"][0], &renewed["clusters"][2]), (&next_value["clusters"][0], &own[0].1));
        assert_eq!((&renewed["users"][0], &renewed["users"][1]), (&next_value["users"][0], &own[1].1));
        let second = &renewed["clusters"][1]["cluster"];
        assert_eq!(second["server"], "https://n2:1");
        let root = "certificate-authority-data";
        assert_eq!(second[root], next_value["clusters"][0]["cluster"][root], "all servers have one root");
    }

    #[test]
    fn missing_kubeconfig_entries_are_added_and_replaced_ones_kept() {
        let ca = Authority::create("t").expect("ca");
        let identity = ca.issue_client(ADMIN_USER, &[ADMIN_GROUP.into()]).expect("client");
        let config = Kubeconfig { cluster: "t", server: "https://n1:1", ca_pem: ca.cert_pem(), identity: &identity };
        let new = render(&config);
        let value: Value = serde_json::from_str(&new).expect("JSON");
        // As written by kubectl: TLS verification is off, and the certificate is in a separate file.
        let text = "
kind: Config
current-context: gone
contexts: null
clusters: [{name: t, cluster: {server: 'https://n1:7', insecure-skip-tls-verify: true}}]
users: [{name: t-admin, user: {client-certificate: me.crt, client-key: me.key}}]
";
        let renewed = renewed_by(text, &new, &[]).expect("a kubeconfig");
        let renewed: Value = serde_json::from_str(&renewed).expect("JSON");
        assert_eq!((&renewed["contexts"], &renewed["current-context"]), (&value["contexts"], &json!("t")));
        let cluster = json!({"server": "https://n1:1", "insecure-skip-tls-verify": true});
        assert_eq!(renewed["clusters"][0]["cluster"], cluster);
        assert_eq!(renewed["users"][0]["user"], json!({"client-certificate": "me.crt", "client-key": "me.key"}));
        let other = "{contexts: [{name: other, context: {}}], current-context: other}";
        let renewed: Value = serde_json::from_str(&renewed_by(other, &new, &[]).expect("a kubeconfig")).expect("JSON");
        assert_eq!((&renewed["contexts"][0]["name"], &renewed["current-context"]), (&json!("other"), &json!("t")));
        for text in ["clusters: ]", "- a", "users: 7"] {
            assert!(renewed_by(text, &new, &[]).is_err(), "{text}");
        }
    }

    #[test]
    fn each_current_server_has_a_context() {
        let ca = Authority::create("t").expect("ca");
        let identity = ca.issue_client(ADMIN_USER, &[ADMIN_GROUP.into()]).expect("client");
        let config = Kubeconfig { cluster: "t", server: "https://n1:1", ca_pem: ca.cert_pem(), identity: &identity };
        let alone = render(&config);
        let servers = |all: &[(&str, &str)]| -> BTreeMap<String, String> {
            all.iter().map(|(name, url)| ((*name).to_owned(), (*url).to_owned())).collect()
        };
        assert_eq!(with_servers(&alone, "t", &servers(&[])), None);
        let text = with_servers(&alone, "t", &servers(&[("n2", "https://n2:1"), ("n3", "https://n3:1")])).expect("new");
        let value: Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!((&value["current-context"], &value["clusters"][0]["name"]), (&json!("t"), &json!("t")));
        assert_eq!(value["clusters"][2]["cluster"]["server"], "https://n3:1");
        let context =
            json!({"name": "t@n2", "context": {"cluster": "t@n2", "user": "t-admin", "namespace": "default"}});
        assert_eq!(value["contexts"][1], context);
        let moved = servers(&[("n3", "https://n3:2")]);
        let used = text.replace(r#""current-context": "t""#, r#""current-context": "t@n2""#);
        let text = with_servers(&used, "t", &moved).expect("changed");
        let value: Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(value["current-context"], "t", "the one that was used is gone");
        assert_eq!(value["clusters"].as_array().map(Vec::len), Some(2));
        assert_eq!(value["clusters"][1]["cluster"]["server"], "https://n3:2");
        assert_eq!((with_servers(&text, "t", &moved), with_servers(&text, "other", &moved)), (None, None));
        assert_eq!(with_servers(&text, "t", &servers(&[])), Some(alone));
        assert_eq!(with_servers("users: 7", "t", &moved), None);
    }

    #[test]
    fn user_context_is_kept_regardless_of_name() {
        let own = json!({"name": "t@dev", "context": {"cluster": "t", "user": "anna"}});
        let config = json!({
            "clusters": [{"name": "t", "cluster": {"server": "https://n1:1"}}],
            "contexts": [{"name": "t", "context": {"cluster": "t", "user": "t-admin"}}, own],
            "current-context": "t@dev",
        });
        assert_eq!(with_servers(&config.to_string(), "t", &BTreeMap::new()), None);
    }

    #[test]
    fn foreign_or_invalid_file_is_left_unchanged() {
        let (ours, theirs) = (Authority::create("t").expect("ca"), Authority::create("t").expect("ca"));
        let identity = theirs.issue_client(ADMIN_USER, &[ADMIN_GROUP.into()]).expect("client");
        let config = Kubeconfig { cluster: "t", server: "https://h:1", ca_pem: theirs.cert_pem(), identity: &identity };
        let issue = || ours.issue_client(ADMIN_USER, &[ADMIN_GROUP.into()]);
        for text in [render(&config).as_str(), "", "{", "users: 7", "- a"] {
            assert_eq!(renewed(text, ours.cert_pem(), |_| true, issue).expect("read"), None, "{text}");
        }
    }
}
