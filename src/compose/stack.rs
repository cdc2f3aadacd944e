//! What Swarm does and Compose does not: templates such as `{{.Task.Slot}}`, and a stable address for each service.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::key::Key;
use crate::project::{Project, Service};
use crate::{Error, workload};

/// How Swarm's templates start. Programs have templates of their own, which must stay as they are.
const SUBJECTS: [&str; 3] = [".Service.", ".Node.", ".Task."];
/// The templates that only the node can fill in, with their variables and the pod's fields.
const FROM_POD: [(&str, &str, &str); 3] = [
    (".Node.Hostname", "PHALANX_NODE_NAME", "spec.nodeName"),
    (".Task.ID", "PHALANX_POD_UID", "metadata.uid"),
    (".Task.Name", "PHALANX_POD_NAME", "metadata.name"),
];

/// Swarm's templates in a text, with their braces.
pub(crate) fn templates(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = text;
    let all = std::iter::from_fn(move || {
        let from = &rest[rest.find("{{")?..];
        let (template, after) = from.split_at(from.find("}}")? + 2);
        rest = after;
        Some(template)
    });
    all.filter(|template| SUBJECTS.iter().any(|subject| template.contains(subject)))
}

/// Whether a name differs from replica to replica.
pub(crate) fn is_per_replica(name: &str) -> bool {
    templates(name).any(|template| template.contains(".Task."))
}

/// Warns of a template that stays as it is.
pub(crate) fn warn_of_template(key: &Key, text: &str) {
    if let Some(template) = templates(text).next() {
        key.warn(format!("the template {template} is not filled in"));
    }
}

/// Checks a template in the name or path of storage. It stays as it is, so those that it should keep apart would
/// share the storage.
pub(crate) fn check_storage(key: &Key, text: &str, is_alone: bool) -> Result<(), Error> {
    match templates(text).next() {
        Some(template) if !is_alone => Err(key.error(format!(
            "the template {template} is not filled in, so several containers would share this storage; use a volume \
             for each service, with {{{{.Task.Slot}}}} in its `name` if each replica needs its own"
        ))),
        _ => {
            warn_of_template(key, text);
            Ok(())
        }
    }
}

/// Fills in the templates of a container's `env`, and adds the variables that it then refers to.
pub(crate) fn fill_environment(project: &Project, service: &Service, env: &mut Vec<Value>) -> Result<(), Error> {
    let is_single = workload::replicas(&service.key)? == Some(1);
    let mut needed = BTreeMap::new();
    for variable in env.iter_mut() {
        let Some(mut rest) = variable["value"].as_str().filter(|text| text.contains("{{")) else { continue };
        let key = service.key.get("environment").get(variable["name"].as_str().unwrap_or_default());

        let mut filled = String::new();
        for template in templates(rest) {
            let field = template.trim_matches(['{', '}']).trim();
            let value = match FROM_POD.iter().find(|(known, ..)| *known == field) {
                Some((_, name, path)) => {
                    needed.insert(*name, *path);
                    format!("$({name})")
                }
                None if field == ".Service.Name" => format!("{}_{}", project.name, service.written),
                None if field == ".Task.Slot" && is_single => "1".to_owned(),
                None => {
                    warn_of_template(&key, template);
                    template.to_owned()
                }
            };
            let (before, after) = rest.split_once(template).unwrap_or((rest, ""));
            filled.extend([before, &value]);
            rest = after;
        }
        filled.push_str(rest);
        variable["value"] = filled.into();
    }

    // A variable can refer only to earlier ones.
    let from_pod =
        |(name, path)| json!({"name": name, "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": path}}});
    env.splice(..0, needed.into_iter().map(from_pod));
    Ok(())
}

/// Whether a project has keys that only Swarm acts on. A constraint on the hostname is no such sign, because it also
/// keeps a Compose service with its data.
pub(crate) fn is_stack(project: &Project) -> bool {
    let is_swarms = |service: &Service| {
        let deploy = &service.key.value["deploy"];
        let mut constraints = deploy["placement"]["constraints"].as_array().into_iter().flatten();
        ["update_config", "rollback_config", "endpoint_mode", "labels"].iter().any(|key| deploy.get(key).is_some())
            || deploy["mode"] == "global"
            || constraints.any(|constraint| constraint.as_str().is_some_and(|text| !text.contains("node.hostname")))
    };
    let mut networks = project.root.value["networks"].as_object().into_iter().flat_map(|all| all.values());
    networks.any(|network| network["driver"] == "overlay") || project.services.iter().any(is_swarms)
}

/// What a service's names resolve to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Address {
    /// Its pods, also unhealthy ones, as with Compose.
    Pods,
    HealthyPods,
    /// One address in front of its healthy pods.
    Stable,
}

impl Address {
    pub fn of(service: &Service, is_stack: bool) -> Result<Self, Error> {
        let mode = service.key.get("deploy").get("endpoint_mode");
        match mode.word()?.as_deref() {
            Some("dnsrr") => Ok(Self::HealthyPods),
            Some(other) if other != "vip" => Err(mode.error("expected vip or dnsrr")),
            _ if !is_stack || service.key.value["network_mode"] == "host" => Ok(Self::Pods),
            None if uses_own_name(service) => {
                service.key.warn(
                    "the service seems to listen or check its health at its own name, so that name resolves to its \
                     pods; for a stable address as in Swarm, set `deploy.endpoint_mode: vip`",
                );
                Ok(Self::Pods)
            }
            _ => Ok(Self::Stable),
        }
    }
}

/// A container cannot listen on a stable address, and does not reach itself there before it is healthy.
fn uses_own_name(service: &Service) -> bool {
    let keys = service.key.value;
    let environment = keys["environment"].as_object().into_iter().flatten();
    let listeners = environment.filter(|(name, _)| name.contains("LISTEN") || name.contains("BIND"));
    let places = [&keys["command"], &keys["entrypoint"], &keys["healthcheck"]["test"]];

    let is_host = |text: &str| {
        let is_in_name = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        text.match_indices(service.written).any(|(at, name)| {
            let (before, after) = (&text[..at], &text[at + name.len()..]);
            let option = before.trim_end_matches([' ', '=', '"', ',']);
            let has_port = after.strip_prefix(':').is_some_and(|port| port.starts_with(|c: char| c.is_ascii_digit()));
            let is_address = has_port || ["//", "-h", "host", "bind"].iter().any(|end| option.ends_with(end));
            is_address && !before.ends_with(is_in_name) && !after.starts_with(is_in_name)
        })
    };
    places.into_iter().any(|value| is_host(&value.to_string()))
        || listeners.filter_map(|(_, value)| value.as_str()).any(|value| value == service.written || is_host(value))
}
