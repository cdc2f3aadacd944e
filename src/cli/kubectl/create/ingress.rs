//! The rules of an Ingress, from flags.

use phalanx_cli_base::CliError;
use serde_json::{Value, json};

/// Builds an Ingress spec from `HOST/PATH=SERVICE:PORT[,tls=SECRET]` rules and an optional default backend.
pub fn ingress(rules: &[String], default_backend: Option<&str>) -> Result<Value, CliError> {
    let (mut by_host, mut tls): (Vec<(String, Vec<Value>)>, Vec<Value>) = (Vec::new(), Vec::new());
    for text in rules {
        let invalid = || CliError::new(format!("rule {text} is invalid, expected host/path=service:port[,tls=secret]"));
        let (rule, secret) = match text.split_once(",tls") {
            Some((rule, secret)) => (rule, Some(secret.trim_start_matches('='))),
            None => (text.as_str(), None),
        };
        let (place, backend) = rule.split_once('=').ok_or_else(invalid)?;
        let (host, path) = place.split_once('/').ok_or_else(invalid)?;
        let backend = service(backend).ok_or_else(invalid)?;
        // A trailing `*` selects prefix matching.
        let (path, path_type) = match path.strip_suffix('*') {
            Some(path) => (path, "Prefix"),
            None => (path, "Exact"),
        };
        let served = json!({
            "path": format!("/{path}"), "pathType": path_type, "backend": backend,
        });
        match by_host.iter_mut().find(|(known, _)| known == host) {
            Some((_, paths)) => paths.push(served),
            None => by_host.push((host.to_owned(), vec![served])),
        }
        if let Some(secret) = secret {
            let mut entry = json!({});
            if !host.is_empty() {
                entry["hosts"] = json!([host]);
            }
            if !secret.is_empty() {
                entry["secretName"] = secret.into();
            }
            if !tls.contains(&entry) {
                tls.push(entry);
            }
        }
    }
    let rule = |(host, paths): (String, Vec<Value>)| {
        let mut rule = json!({"http": {"paths": paths}});
        if !host.is_empty() {
            rule["host"] = host.into();
        }
        rule
    };
    let mut spec = json!({});
    if !by_host.is_empty() {
        spec["rules"] = by_host.into_iter().map(rule).collect();
    }
    if let Some(backend) = default_backend {
        let invalid = || CliError::new(format!("default backend {backend} is invalid, expected service:port"));
        spec["defaultBackend"] = service(backend).ok_or_else(invalid)?;
    }
    if !tls.is_empty() {
        spec["tls"] = tls.into();
    }
    Ok(spec)
}

/// `SERVICE:PORT`; the port by number or name.
fn service(text: &str) -> Option<Value> {
    let (name, port) = text.split_once(':').filter(|(name, port)| !name.is_empty() && !port.is_empty())?;
    let port = match port.parse::<u16>() {
        Ok(number) => json!({"number": number}),
        Err(_) => json!({"name": port}),
    };
    Some(json!({"service": {"name": name, "port": port}}))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn ingress_rules_are_grouped_by_host() {
        let spec = ingress(&texts(&["a.b/x*=s:80,tls=t", "a.b/y=s:http", "/=s:80"]), None).expect("made");
        assert_eq!(spec["rules"][0]["http"]["paths"][0]["pathType"], "Prefix");
        assert_eq!(spec["rules"][0]["http"]["paths"][1]["backend"]["service"]["port"], json!({"name": "http"}));
        assert!(spec["rules"][1]["host"].is_null());
        assert_eq!(spec["tls"], json!([{"hosts": ["a.b"], "secretName": "t"}]));
        for rule in ["a.b=s:80", "a.b/x=s", "x"] {
            assert!(ingress(&texts(&[rule]), None).is_err(), "{rule}");
        }
        let spec = ingress(&[], Some("s:http")).expect("made");
        assert_eq!(spec, json!({"defaultBackend": {"service": {"name": "s", "port": {"name": "http"}}}}));
        assert!(ingress(&[], Some("s")).is_err());
    }
}
